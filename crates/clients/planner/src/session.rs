//! State shared by all `conduct` commands: global options, the cluster connection and output
//! formatting.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use conduct_api::LoginCredentials;
use conduct_client::cli::settings::{read_settings, settings_failure};
use conduct_client::terminal::{escape_controls, is_stdout_terminal, json};
use conduct_client::{
    ApiVersion, Client, ClientError, Context, Contexts, Limits, RunningSandbox, Scheme, Settings,
    Target, env_var, machine_socket, settings_dir,
};
use conduct_model::{display_name, split_display_name};
use serde::Serialize;
use serde_json::Value;

use crate::errors::Error;
use crate::{Exit, Failure, OrFail as _, Output, sanitize};

const LOCALHOST: &str = "127.0.0.1";

#[derive(Debug, Clone, Default, clap::Args)]
pub struct GlobalOptions {
    /// Project name [short: -p] [env: COMPOSE_PROJECT_NAME] [default: from compose.yaml]
    #[arg(
        long = "project",
        id = "project_name",
        alias = "project-name",
        value_parser = clap::builder::NonEmptyStringValueParser::new(),
        value_name = "NAME",
        global = true
    )]
    pub project: Option<String>,
    /// Compose files passed with `-f` before the subcommand, or after one that has no `-f` option.
    #[arg(long = "compose-file", value_name = "FILE", global = true, hide = true)]
    pub compose_files: Vec<String>,
    /// Read Compose variables from a file [env: COMPOSE_ENV_FILES] [default: .env]
    #[arg(
        long = "env-file",
        id = "env_file",
        value_name = "FILE",
        global = true,
        hide_short_help = true
    )]
    pub env_files: Vec<PathBuf>,
    /// Enable a Compose profile [env: COMPOSE_PROFILES]
    #[arg(long = "profile", value_name = "NAME", global = true, hide_short_help = true)]
    pub profiles: Vec<String>,
    /// Base directory for relative paths [default: the directory of the first Compose file]
    #[arg(long, value_name = "DIR", global = true, hide_short_help = true)]
    pub project_directory: Option<PathBuf>,
    #[command(flatten)]
    pub cluster: ClusterOptions,
    #[command(flatten)]
    pub output: OutputOptions,
    /// Directory for settings and caches [env: CONDUCTR_CLI_SETTINGS_DIR] [default: ~/.conductr]
    #[arg(
        long,
        value_name = "DIR",
        global = true,
        hide_short_help = true,
        help_heading = "Settings"
    )]
    settings_dir: Option<PathBuf>,
    /// Settings file [env: CONDUCTR_CUSTOM_SETTINGS_FILE] [default: settings.conf in the settings
    /// directory]
    #[arg(
        long,
        value_name = "FILE",
        global = true,
        hide_short_help = true,
        help_heading = "Settings"
    )]
    custom_settings_file: Option<PathBuf>,
    /// Ignored. Accepted for compatibility with ConductR scripts.
    #[arg(long, value_name = "DIR", global = true, hide = true)]
    custom_plugins_dir: Option<PathBuf>,
    #[arg(skip)]
    pub environment: Environment,
}

/// Commands and command groups that never act on a single project.
const COMMANDS_WITHOUT_PROJECT: &[&str] = &[
    "acls",
    "agents",
    "backup disable",
    "backup enable",
    "backup key",
    "backup now",
    "backup status",
    "cluster",
    "context",
    "domain",
    "floating-ip",
    "load",
    "login",
    "logout",
    "members",
    "monitor alerts",
    "monitor notifier",
    "monitor prometheus",
    "network",
    "node",
    "oidc",
    "quota",
    "registry",
    "restore",
    "service-names",
    "status",
    "token",
    "volume recover",
];

/// Returns whether `--project` applies to a command line that starts with `words`, such as
/// `node drain`.
pub fn accepts_project(words: &str) -> bool {
    !COMMANDS_WITHOUT_PROJECT.iter().any(|command| {
        words.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    })
}

/// The environment variables that select a cluster and the credentials for it.
#[derive(Debug, Clone)]
pub struct Environment {
    /// Hosts to connect to, from `CONDUCTR_HOST`.
    pub host: Option<String>,
    /// Cluster credentials, from `CONDUCT_TOKEN`.
    pub token: Option<String>,
    /// Settings directory. Overrides `CONDUCTR_CLI_SETTINGS_DIR`.
    pub settings_dir: Option<PathBuf>,
}

impl Default for Environment {
    /// Reads the cluster address and credentials from the process's environment variables.
    fn default() -> Environment {
        Environment {
            host: env_var("CONDUCTR_HOST"),
            token: env_var("CONDUCT_TOKEN"),
            settings_dir: None,
        }
    }
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Cluster")]
pub struct ClusterOptions {
    /// Node to connect to, as HOST or HOST:PORT; repeat to add fallbacks [env: CONDUCTR_HOST]
    /// [default: the most recently started sandbox or selected context, otherwise localhost]
    #[arg(long = "host", value_name = "HOST", global = true, value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// Cluster context to use, as shown by `conduct context list` [env: CONDUCT_CONTEXT]
    #[arg(long, value_name = "NAME", global = true)]
    pub context: Option<String>,
    /// ConductR's name for --host [env: CONDUCTR_IP]
    #[arg(short, long, value_name = "HOST", global = true, hide = true)]
    pub ip: Option<String>,
    /// Port of the control API [env: CONDUCTR_PORT] [default: 9005]
    #[arg(short, long, value_name = "PORT", global = true, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// URL scheme: http or https; always https when credentials are used [env: CONDUCTR_SCHEME]
    /// [default: http]
    #[arg(long, value_name = "SCHEME", global = true, hide_short_help = true)]
    pub scheme: Option<Scheme>,
    /// Path prefix for all API requests [env: CONDUCTR_BASE_PATH] [default: /]
    #[arg(long, value_name = "PATH", global = true, hide_short_help = true)]
    pub base_path: Option<String>,
    /// Version of the control API, 1 or 2 [env: CONDUCTR_API_VERSION] [default: 2]
    #[arg(long, value_name = "VERSION", global = true, hide_short_help = true)]
    pub api_version: Option<ApiVersion>,
    /// Ignored. Accepted for compatibility with ConductR scripts.
    #[arg(long, global = true, hide = true)]
    pub local_connection: bool,
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Output")]
pub struct OutputOptions {
    /// Output format [default: table on a terminal, otherwise columns]
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        global = true,
        env = "CONDUCT_OUTPUT",
        hide_env_values = true
    )]
    pub output: Option<Format>,
    /// Print only IDs and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Also print API responses
    #[arg(short, long, global = true, hide_short_help = true)]
    pub verbose: bool,
    /// Do not truncate IDs
    #[arg(long, alias = "no-trunc", global = true, hide_short_help = true)]
    pub long_ids: bool,
    /// Do not print hints about next steps
    #[arg(long, global = true, hide_short_help = true)]
    pub disable_instructions: bool,
    /// Whether to use colors and status lines on a terminal
    #[arg(long, value_name = "WHEN", global = true, hide = true, value_parser = ["auto", "never"])]
    pub ansi: Option<String>,
    /// How to report progress
    #[arg(long, value_name = "MODE", global = true, hide = true, value_parser = ["auto", "tty", "plain", "quiet"])]
    pub progress: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable table
    Table,
    /// ConductR-compatible columns, for scripts
    Columns,
    /// A single JSON document
    Json,
    /// A single YAML document
    Yaml,
    /// Full IDs, one per line
    Id,
}

/// Options that control whether and how long a command waits for its change to take effect.
#[derive(Debug, Clone, clap::Args)]
pub struct WaitOptions {
    /// Seconds to wait for the command to take effect
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub wait_timeout: u32,
    /// Return as soon as the cluster accepts the request
    #[arg(long)]
    pub no_wait: bool,
}

impl GlobalOptions {
    pub(crate) fn settings(&self) -> Result<Settings, Failure> {
        read_settings(self.custom_settings_file.clone(), &self.settings_directory())
    }

    fn settings_directory(&self) -> PathBuf {
        let chosen = self.settings_dir.as_ref().or(self.environment.settings_dir.as_ref());
        chosen.cloned().unwrap_or_else(settings_dir)
    }
}

impl WaitOptions {
    pub fn limit(&self) -> Duration {
        Duration::from_secs(self.wait_timeout.into())
    }
}

/// The context in which a command runs: its global options, output and lazily resolved cluster.
#[derive(Debug)]
pub struct Session<'o> {
    pub output: &'o mut Output,
    pub options: GlobalOptions,
    cluster: Option<Cluster>,
    /// The project that the services named on the command line belong to, if any.
    pub named_project: Option<String>,
    /// The preview that this command created, and removes again if it fails to deploy it.
    pub new_preview: Option<conduct_api::Preview>,
}

#[derive(Debug, Clone)]
pub struct Cluster {
    /// Display name of the cluster: its context name, or otherwise its address.
    pub name: String,
    pub client: Arc<Client>,
    pub api: ApiVersion,
    pub(crate) selected_by: SelectedBy,
    /// URL of the cluster's ingress, if it is known locally.
    pub ingress: Option<String>,
}

/// How the target cluster was selected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SelectedBy {
    /// The cluster was selected explicitly with a flag or environment variable.
    User,
    Settings,
    /// The cluster was selected by a saved context or by `CONDUCT_TOKEN`.
    Context,
    /// The cluster is reached through the local daemon's Unix socket.
    LocalSocket,
    /// The cluster is a running local sandbox, described by the given state file.
    Sandbox(PathBuf),
    Default,
}

impl<'o> Session<'o> {
    pub fn new(options: GlobalOptions, output: &'o mut Output) -> Session<'o> {
        let progress = options.output.progress.as_deref();
        output.quiet = options.output.quiet || progress == Some("quiet");
        output.is_plain =
            progress == Some("plain") || options.output.ansi.as_deref() == Some("never");
        Session { output, options, cluster: None, named_project: None, new_preview: None }
    }

    /// Returns the target cluster. It is resolved lazily, so commands that don't use a cluster need
    /// no settings.
    pub fn cluster(&mut self) -> Result<Cluster, Failure> {
        if self.cluster.is_none() {
            self.cluster = Some(self.find_cluster()?);
        }
        Ok(self.cluster.clone().expect("the cluster was resolved above"))
    }

    /// Switches to the cluster of the named context, overriding any flags and environment
    /// variables.
    pub fn switch_to(&mut self, name: &str) -> Result<(), Failure> {
        let client = self.context_client(name)?;
        self.cluster = Some(Cluster {
            name: name.to_owned(),
            client,
            api: ApiVersion::Two,
            selected_by: SelectedBy::Context,
            ingress: None,
        });
        self.options.cluster =
            ClusterOptions { context: Some(name.to_owned()), ..ClusterOptions::default() };
        Ok(())
    }

    pub(crate) fn context_client(&mut self, name: &str) -> Result<Arc<Client>, Failure> {
        let contexts = self.contexts()?;
        let context = contexts.get(name).ok_or_else(|| unknown_context(name))?;
        let nodes = context.hosts.iter().map(|host| context.target(host));
        let nodes = nodes
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| Failure::new(Exit::Usage, error))?;
        Ok(Arc::new(Client::new(nodes, Limits::default())))
    }

    pub fn client(&mut self) -> Result<Arc<Client>, Failure> {
        Ok(self.cluster()?.client)
    }

    /// Saves the new CA fingerprint after the cluster rotates its keys. Until it is saved, anyone
    /// holding the old keys could impersonate the cluster.
    pub fn save_rotated_ca(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let Some((old, new)) = cluster.client.rotated_ca() else { return };

        let dir = self.settings_directory();
        let stored = Contexts::read(&dir).and_then(|mut contexts| {
            if contexts.replace_ca(old, new) { contexts.write(&dir) } else { Ok(()) }
        });
        if let Err(error) = stored {
            self.output.warning(format_args!(
                "could not save the cluster's new fingerprint in {}: {error}",
                dir.display()
            ));
        }

        if self
            .options
            .environment
            .token
            .as_ref()
            .is_some_and(|token| token.contains(&old.to_string()))
        {
            self.output.warning(format_args!(
                "the cluster has new keys; in CONDUCT_TOKEN, replace the part after # with {new}"
            ));
        }
    }

    /// Awaits an API call and prints the response if `--verbose` is set.
    pub async fn request<T: Serialize>(
        &mut self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, Error> {
        let response = call.await?;
        if self.options.output.verbose && self.is_human_readable() {
            let value = serde_json::to_value(&response).expect("responses serialize to JSON");
            self.output.print(&json(&sort_keys(value)))?;
        }
        Ok(response)
    }

    /// Awaits an API call whose arguments are validated by the server, and reports HTTP 400 as a
    /// usage error. The response is not printed with `--verbose` because it may contain a secret.
    pub async fn request_checked<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, Error> {
        call.await.map_err(|error| match error.status() {
            Some(400) => {
                let mut failure = self.explain(error);
                failure.exit = Exit::Usage;
                failure.into()
            }
            _ => error.into(),
        })
    }

    /// Prints a one-line confirmation that the object with this ID was changed.
    pub fn report_done(
        &mut self,
        id: &str,
        message: impl std::fmt::Display,
    ) -> Result<(), Failure> {
        let text = format!("{message}\n");
        self.report(&text, &serde_json::json!({"id": id}))
    }

    /// Like [`Session::show`], but for the outcome of a change, whose text `--quiet` omits.
    pub fn report(&mut self, text: &str, document: &Value) -> Result<(), Failure> {
        self.show(if self.output.quiet { "" } else { text }, document)
    }

    /// Converts an error to a user-facing failure. If no node is reachable, adds hints on starting
    /// or logging in to a cluster.
    pub fn explain(&self, error: impl Into<Error>) -> Failure {
        let error = error.into();
        let is_unreachable = error.is_unreachable();
        let failure = error.into_failure();
        match &self.cluster {
            Some(Cluster { selected_by: SelectedBy::Sandbox(_), .. }) if is_unreachable => {
                failure.hint("Start the sandbox again: sandbox run")
            }
            Some(Cluster { selected_by: SelectedBy::Default, .. }) if is_unreachable => failure
                .hint("Start a cluster on this machine: sandbox run")
                .hint("Or log in to one: conduct login"),
            _ => failure,
        }
    }

    pub fn format(&self) -> Format {
        let default_format = || {
            if is_stdout_terminal() { Format::Table } else { Format::Columns }
        };
        self.options.output.output.unwrap_or_else(default_format)
    }

    pub fn is_human_readable(&self) -> bool {
        matches!(self.format(), Format::Table | Format::Columns)
    }

    /// Prints a command's result in the selected output format. `document` is the result as JSON.
    /// It should have an `id` field if other commands can refer to the result by ID.
    pub fn show(&mut self, text: &str, document: &Value) -> Result<(), Failure> {
        match self.format() {
            Format::Table | Format::Columns => self.output.print(text),
            Format::Json => self.output.print(&json(document)),
            Format::Yaml => self.output.print(&yaml(document)),
            Format::Id => self.output.print(&ids(document)?),
        }
    }

    /// Prints one result from a stream, as a line of text, a line of JSON or a YAML document.
    pub fn show_next(&mut self, line: &str, document: &Value) -> Result<(), Failure> {
        match self.format() {
            Format::Json => {
                self.output.print(&format!("{}\n", escape_controls(&document.to_string())))
            }
            Format::Yaml => self.output.print(&format!("---\n{}", yaml(document))),
            _ => self.show(&format!("{line}\n"), document),
        }
    }

    /// Asks the user to confirm a destructive action. `loss` describes what will be lost. Fails
    /// unless the user confirms or `yes` is set.
    pub fn confirm(&mut self, yes: bool, loss: &str) -> Result<(), Failure> {
        if yes {
            return Ok(());
        }
        let unconfirmed = Failure::new(Exit::Usage, "not confirmed, so nothing was changed")
            .detail(loss)
            .hint("To continue, add --yes.");
        self.output.confirm(&format!("{loss} Continue?"), unconfirmed)
    }

    /// Prints a suggested next step, unless hints are disabled or the output is machine-readable.
    pub fn hint(&mut self, text: impl std::fmt::Display) {
        if !self.options.output.disable_instructions && self.is_human_readable() {
            self.output.note(text);
        }
    }

    /// Formats a `conduct` command line for a hint, with the flags needed to target the same
    /// cluster and project.
    pub fn command(&self, words: &str) -> String {
        let options = &self.options.cluster;
        let hosts = options.hosts.iter().chain(&options.ip).map(|host| ("host", host.clone()));
        let project = if self.keeps_project(words) { self.options.project.clone() } else { None };
        let others = [
            ("project", project),
            ("context", options.context.clone()),
            (
                "project-directory",
                self.options.project_directory.as_ref().map(|dir| dir.display().to_string()),
            ),
            ("port", options.port.map(|port| port.to_string())),
            ("scheme", options.scheme.map(|scheme| scheme.to_string())),
            ("base-path", options.base_path.clone()),
            ("api-version", options.api_version.map(|version| version.to_string())),
        ];
        let others = others.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let files = self.options.compose_files.iter().map(|name| ("file", name.clone()));
        let env_files =
            self.options.env_files.iter().map(|path| ("env-file", path.display().to_string()));

        let options = hosts
            .chain(others)
            .chain(files)
            .chain(env_files)
            .map(|(name, value)| format!(" --{name} {value}"));
        format!("conduct {words}{}", options.collect::<String>())
    }

    /// Returns whether the suggested command `words` accepts this session's `--project`.
    fn keeps_project(&self, words: &str) -> bool {
        match words.split_once(' ') {
            Some(("schedule" | "secret" | "volume", rest)) if rest.contains('/') => {
                rest.split(' ').filter(|word| word.contains('/')).all(|id| self.includes(id))
            }
            _ => words != "info" && accepts_project(words),
        }
    }

    /// Returns whether `id`, as `PROJECT/NAME`, is in the `--project`. True without that option.
    pub fn includes(&self, id: &str) -> bool {
        let project = split_display_name(id).map(|(project, _)| project);
        self.options.project.is_none() || self.options.project.as_deref() == project
    }

    /// Parses the name of a volume, secret or schedule. With `--project`, a bare name belongs to
    /// that project, and a name in another project is rejected.
    pub fn resolve_name<T>(&self, name: &str) -> Result<T, Failure>
    where
        T: std::str::FromStr<Err: std::fmt::Display>,
    {
        let id = match &self.options.project {
            Some(project) if !name.contains('/') => display_name(project, name),
            Some(project) if !self.includes(name) => {
                let message = format!("{name} is not in the project {project}");
                return Err(Failure::new(Exit::Usage, message).hint("Omit --project."));
            }
            _ => name.to_owned(),
        };
        id.parse::<T>()
            .map_err(|error| Failure::new(Exit::Usage, format!("invalid name {id}: {error}")))
    }

    /// Formats an ID for display, truncating it unless `--long-ids` is set.
    pub fn id(&self, id: &str) -> String {
        const DIGITS: usize = 7;
        if self.options.output.long_ids {
            return id.to_owned();
        }
        let halves = id.split('-').map(|half| half.chars().take(DIGITS).collect::<String>());
        halves.collect::<Vec<_>>().join("-")
    }

    /// Formats an instance ID for display, truncating it unless `--long-ids` is set.
    pub fn instance_id(&self, id: &str) -> String {
        match id.split_once('-') {
            Some((first, _)) if !self.options.output.long_ids => self.id(first),
            _ => self.id(id),
        }
    }

    /// Returns the directory that stores settings and caches.
    pub fn settings_directory(&self) -> PathBuf {
        self.options.settings_directory()
    }

    fn find_cluster(&mut self) -> Result<Cluster, Failure> {
        let options = self.options.cluster.clone();
        let settings = self.options.settings()?;
        for warning in &settings.warnings {
            self.output.warning(warning);
        }

        let context = self.explicit_context(&options)?;
        let found = self.find_nodes(&options, &settings, context.as_ref())?;
        let SelectedHosts { hosts, selected_by, ingress } = found;
        let port = or_env_var(options.port, "CONDUCTR_PORT")?;
        let scheme = or_env_var(options.scheme, "CONDUCTR_SCHEME")?;
        let base_path = or_env_var(options.base_path, "CONDUCTR_BASE_PATH")?;
        let api = or_env_var(options.api_version, "CONDUCTR_API_VERSION")?.unwrap_or_default();

        let mut nodes = Vec::new();
        for host in &hosts {
            let mut target = Target::new(host).map_err(|error| Failure::new(Exit::Usage, error))?;
            match (port, settings.port) {
                // An explicit port overrides one that was saved with the host.
                (Some(port), _) if selected_by != SelectedBy::User => target.port = port,
                (Some(port), _) => target = target.or_port(host, port),
                (None, Some(port)) if selected_by != SelectedBy::Context => {
                    target = target.or_port(host, port);
                }
                (None, _) => {}
            }
            if let Some(base_path) = &base_path {
                target = target.with_base_path(base_path);
            }
            target.api = api;
            target.scheme = scheme.or(settings.scheme).unwrap_or_default();
            settings.add_credentials(&mut target).map_err(settings_failure)?;

            // Don't send saved credentials to a sandbox: it needs none, and they belong to other
            // clusters.
            let known = match &selected_by {
                SelectedBy::Sandbox(_) => None,
                _ => context.clone().or_else(|| self.context_for(&target)),
            };
            if let Some(Context { token, ca: authority, .. }) = known {
                target = target.with_token(&token, authority);
            }
            nodes.push(target);
        }

        if let (SelectedBy::LocalSocket, Some(socket)) = (&selected_by, machine_socket()) {
            nodes.push(Target { api, ..Target::socket(socket) });
        }
        if nodes.is_empty() {
            return Err(Failure::new(Exit::Usage, "no host specified"));
        }

        let name = self.cluster_name(&nodes[0], &selected_by);
        let client = Arc::new(Client::new(nodes, Limits::default()));
        Ok(Cluster { name, client, api, selected_by, ingress })
    }

    fn cluster_name(&self, node: &Target, selected_by: &SelectedBy) -> String {
        let address = format!("{}:{}", node.host, node.port);
        let context_name = || {
            let contexts = self.contexts().ok()?;
            let chosen =
                self.options.cluster.context.clone().or_else(|| env_var("CONDUCT_CONTEXT"));
            let (name, _) = contexts
                .current()
                .into_iter()
                .chain(contexts.iter())
                .filter(|(_, context)| context.hosts.contains(&address))
                .min_by_key(|(name, _)| chosen.as_deref() != Some(*name))?;
            Some(format!("{name} ({address})"))
        };

        match selected_by {
            SelectedBy::Sandbox(_) => "sandbox".to_owned(),
            SelectedBy::LocalSocket => "localhost".to_owned(),
            _ => context_name().unwrap_or(address),
        }
    }

    pub fn contexts(&self) -> Result<Contexts, Failure> {
        let dir = self.settings_directory();
        Contexts::read(&dir)
            .or_fail(Exit::Failed, format_args!("could not read the contexts in {}", dir.display()))
    }

    /// Returns the context selected by `CONDUCT_TOKEN`, `--context` or `CONDUCT_CONTEXT`.
    fn explicit_context(&self, options: &ClusterOptions) -> Result<Option<Context>, Failure> {
        if let Some(text) = &self.options.environment.token {
            let LoginCredentials { token, host, ca_fingerprint: authority } = text
                .parse::<LoginCredentials>()
                .or_fail(Exit::Usage, "could not use CONDUCT_TOKEN")?;
            return Ok(Some(Context { hosts: host.into_iter().collect(), ca: authority, token }));
        }
        let Some(name) = options.context.clone().or_else(|| env_var("CONDUCT_CONTEXT")) else {
            return Ok(None);
        };
        match self.contexts()?.get(&name) {
            Some(context) => Ok(Some(context.clone())),
            None => Err(unknown_context(&name)),
        }
    }

    /// Returns a saved cluster context that lists `target` as one of its hosts. Prefers the current
    /// context.
    fn context_for(&self, target: &Target) -> Option<Context> {
        let contexts = self.contexts().ok()?;
        let node = format!("{}:{}", target.host, target.port);
        let has_node = |context: &&Context| context.hosts.contains(&node);
        let current = contexts.current().map(|(_, context)| context);
        let mut all = current.into_iter().chain(contexts.iter().map(|(_, context)| context));
        all.find(has_node).cloned()
    }

    fn find_nodes(
        &mut self,
        options: &ClusterOptions,
        settings: &Settings,
        login: Option<&Context>,
    ) -> Result<SelectedHosts, Failure> {
        let found = |hosts: &[String], selected_by| {
            Ok(SelectedHosts { hosts: hosts.to_vec(), selected_by, ingress: None })
        };
        if !options.hosts.is_empty() {
            return found(&options.hosts, SelectedBy::User);
        }

        let host_list = options
            .ip
            .clone()
            .or_else(|| self.options.environment.host.clone())
            .or_else(|| env_var("CONDUCTR_IP"));
        if let Some(list) = host_list {
            let hosts: Vec<String> = list.split(',').map(|host| host.trim().to_owned()).collect();
            // `sandbox env` exports the ingress port along with the host.
            let host = hosts.first().and_then(|host| Target::new(host).ok());
            let ingress = host
                .zip(env_var("BUNDLE_HTTP_PORT"))
                .map(|(target, port)| format!("http://{}:{port}", target.host));
            return Ok(SelectedHosts { hosts, selected_by: SelectedBy::User, ingress });
        }

        if let Some(login) = login.filter(|login| !login.hosts.is_empty()) {
            return found(&login.hosts, SelectedBy::Context);
        }
        if env_var("CONDUCT_STATE_DIR").is_some() && machine_socket().is_some() {
            return found(&[], SelectedBy::LocalSocket);
        }
        if !settings.hosts.is_empty() {
            return found(&settings.hosts, SelectedBy::Settings);
        }

        let file = RunningSandbox::path();
        let contexts = self.contexts()?;
        // If there is both a sandbox and a current context, the more recent one wins.
        if let Some((_, context)) = contexts.current()
            && contexts.is_selected_after(&file)
        {
            return found(&context.hosts, SelectedBy::Context);
        }

        let sandbox = RunningSandbox::read().unwrap_or_else(|error| {
            self.output.warning(format_args!("ignored {}: {error}", file.display()));
            None
        });
        if let Some(sandbox) = sandbox.filter(|sandbox| !sandbox.hosts.is_empty()) {
            let RunningSandbox { hosts, ingress, .. } = sandbox;
            return Ok(SelectedHosts { hosts, selected_by: SelectedBy::Sandbox(file), ingress });
        }
        if let Some((_, context)) = contexts.current() {
            return found(&context.hosts, SelectedBy::Context);
        }

        let has_port = options.port.is_some() || env_var("CONDUCTR_PORT").is_some();
        if !has_port && machine_socket().is_some() {
            return found(&[], SelectedBy::LocalSocket);
        }
        found(&[LOCALHOST.to_owned()], SelectedBy::Default)
    }
}

/// The hosts that a command connects to, and how they were selected.
struct SelectedHosts {
    hosts: Vec<String>,
    selected_by: SelectedBy,
    ingress: Option<String>,
}

pub fn unknown_context(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format_args!("there is no context {name}"))
        .hint("All contexts: conduct context list")
}

fn or_env_var<T>(option: Option<T>, name: &str) -> Result<Option<T>, Failure>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
{
    if option.is_some() {
        return Ok(option);
    }
    let Some(text) = env_var(name) else { return Ok(None) };
    let value = text.parse().map(Some);
    value.map_err(|error| Failure::new(Exit::Usage, format_args!("{name} is {text:?}: {error}")))
}

fn sort_keys(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut fields: Vec<(String, Value)> = fields.into_iter().collect();
            fields.sort_by(|a, b| a.0.cmp(&b.0));
            Value::Object(fields.into_iter().map(|(key, field)| (key, sort_keys(field))).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(sort_keys).collect()),
        other => other,
    }
}

fn ids(value: &Value) -> Result<String, Failure> {
    let one = std::slice::from_ref(value);
    let all = value.as_array().map_or(one, Vec::as_slice);
    let ids: Option<Vec<&str>> = all.iter().map(|result| result.get("id")?.as_str()).collect();
    let ids = ids.ok_or_else(|| {
        Failure::new(Exit::Usage, "these results have no IDs: use another --output")
    })?;
    Ok(ids.iter().map(|id| format!("{}\n", sanitize(id))).collect())
}

/// Serializes `value` as block-style YAML, quoting all strings except simple words.
pub fn yaml(value: &Value) -> String {
    match value {
        Value::Array(items) if !items.is_empty() => {
            // An item's first line follows the dash, and the remaining lines are indented.
            let item = |item| format!("- {}\n", yaml(item).trim_end().replace('\n', "\n  "));
            items.iter().map(item).collect()
        }
        Value::Object(fields) if !fields.is_empty() => {
            let field = |(key, field): (&String, &Value)| {
                let text = yaml(field);
                let key = yaml_scalar(key);
                match field {
                    Value::Array(items) if !items.is_empty() => yaml_block(&key, &text),
                    Value::Object(fields) if !fields.is_empty() => yaml_block(&key, &text),
                    _ => format!("{key}: {text}"),
                }
            };
            fields.iter().map(field).collect()
        }
        Value::String(text) => format!("{}\n", yaml_scalar(text)),
        other => format!("{other}\n"),
    }
}

fn yaml_block(key: &str, block: &str) -> String {
    format!("{key}:\n  {}\n", block.trim_end().replace('\n', "\n  "))
}

fn yaml_scalar(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(is_plain)
        && !KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    // A JSON string is also a valid YAML string.
    if is_word { text.to_owned() } else { escape_controls(&Value::from(text).to_string()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json as value;

    #[test]
    fn keys_are_sorted_and_controls_are_escaped() {
        let text = json(&sort_keys(value!({"b": {"d": 1, "c": "\u{9b}\u{1b}"}, "a": []})));
        let expected =
            "{\n  \"a\": [],\n  \"b\": {\n    \"c\": \"\\u009b\\u001b\",\n    \"d\": 1\n  }\n}\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn yaml_uses_block_style_and_quotes_ambiguous_strings() {
        let value = value!([
            {"id": "0a1b", "name": "shop", "n": 2, "x": null, "on": true, "tags": [], "o": {},
             "list": [1, [2, 3], {"a": "no", "b": "12"}]},
            "a: b\n\u{9b}",
        ]);
        let expected = r#"- id: "0a1b"
  name: shop
  "n": 2
  x: null
  "on": true
  tags: []
  o: {}
  list:
    - 1
    - - 2
      - 3
    - a: "no"
      b: "12"
- "a: b\n\u009b"
"#;
        assert_eq!(yaml(&value), expected);
        assert_eq!(yaml(&value!([])), "[]\n");
    }
}
