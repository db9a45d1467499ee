//! What every command of `conduct` gets: the options that all commands share, the cluster, and the output.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use conduct_api::Login;
use conduct_client::terminal::is_stdout_terminal;
use conduct_client::{
    ApiVersion, Client, ClientError, Context, Contexts, Limits, RunningSandbox, Scheme, Settings,
    Target, machine_socket, settings_folder,
};
use serde::Serialize;
use serde_json::Value;

use crate::errors::Error;
use crate::{Exit, Failure, OrFail as _, Output, plain};

const THIS_MACHINE: &str = "127.0.0.1";

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct GlobalOptions {
    /// Project whose services are meant [env: COMPOSE_PROJECT_NAME] [default: that of compose.yaml]
    #[arg(
        long = "project",
        id = "project_name",
        alias = "project-name",
        value_parser = clap::builder::NonEmptyStringValueParser::new(),
        value_name = "NAME",
        global = true
    )]
    pub project: Option<String>,
    /// `-f` before a command that has no such option.
    #[arg(long = "compose-file", value_name = "FILE", global = true, hide = true)]
    pub compose_files: Vec<String>,
    /// File with variables for the Compose files [env: COMPOSE_ENV_FILES] [default: .env]
    #[arg(
        long = "env-file",
        id = "env_file",
        value_name = "FILE",
        global = true,
        hide_short_help = true
    )]
    pub env_files: Vec<PathBuf>,
    #[command(flatten)]
    pub cluster: ClusterOptions,
    #[command(flatten)]
    pub output: OutputOptions,
    /// Folder for settings and caches [env: CONDUCTR_CLI_SETTINGS_DIR] [default: ~/.conductr]
    #[arg(
        long,
        value_name = "DIR",
        global = true,
        hide_short_help = true,
        help_heading = "Settings"
    )]
    settings_dir: Option<PathBuf>,
    /// Settings file [env: CONDUCTR_CUSTOM_SETTINGS_FILE] [default: settings.conf in that folder]
    #[arg(
        long,
        value_name = "FILE",
        global = true,
        hide_short_help = true,
        help_heading = "Settings"
    )]
    custom_settings_file: Option<PathBuf>,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long, value_name = "DIR", global = true, hide = true)]
    custom_plugins_dir: Option<PathBuf>,
    #[arg(skip)]
    pub environment: Environment,
}

/// The environment variables that select a cluster and the credentials for it.
#[derive(Debug, Clone)]
pub struct Environment {
    /// `CONDUCTR_HOST`
    pub host: Option<String>,
    /// `CONDUCT_TOKEN`
    pub token: Option<String>,
    /// Overrides `CONDUCTR_CLI_SETTINGS_DIR`.
    pub settings_dir: Option<PathBuf>,
}

impl Default for Environment {
    /// The variables of this process.
    fn default() -> Environment {
        Environment {
            host: variable("CONDUCTR_HOST"),
            token: variable("CONDUCT_TOKEN"),
            settings_dir: None,
        }
    }
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Cluster")]
pub(crate) struct ClusterOptions {
    /// Node to ask, as HOST or HOST:PORT; repeat it to try several in turn [env: CONDUCTR_HOST]
    /// [default: the sandbox or cluster that was started or chosen last, else this machine]
    #[arg(long = "host", value_name = "HOST", global = true, value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// Cluster to use, by its name in `conduct context list` [env: CONDUCT_CONTEXT]
    #[arg(long, value_name = "NAME", global = true)]
    pub context: Option<String>,
    /// The same, as ConductR called it [env: CONDUCTR_IP]
    #[arg(short, long, value_name = "HOST", global = true, hide = true)]
    pub ip: Option<String>,
    /// Port of the control API [env: CONDUCTR_PORT] [default: 9005]
    #[arg(short, long, value_name = "PORT", global = true, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// http or https; with credentials always https [env: CONDUCTR_SCHEME] [default: http]
    #[arg(long, value_name = "SCHEME", global = true, hide_short_help = true)]
    pub scheme: Option<Scheme>,
    /// Prefix of all paths of the API [env: CONDUCTR_BASE_PATH] [default: /]
    #[arg(long, value_name = "PATH", global = true, hide_short_help = true)]
    pub base_path: Option<String>,
    /// Version of the control API, 1 or 2 [env: CONDUCTR_API_VERSION] [default: 2]
    #[arg(long, value_name = "VERSION", global = true, hide_short_help = true)]
    pub api_version: Option<ApiVersion>,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long, global = true, hide = true)]
    pub local_connection: bool,
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct OutputOptions {
    /// Format of the result [default: table on a terminal, else columns]
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        global = true,
        env = "CONDUCT_OUTPUT",
        hide_env_values = true
    )]
    pub output: Option<Format>,
    /// Print only ids and errors
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Also print the responses of the cluster
    #[arg(short, long, global = true, hide_short_help = true)]
    pub verbose: bool,
    /// Print ids in full
    #[arg(long, global = true, hide_short_help = true)]
    pub long_ids: bool,
    /// Do not suggest what to do next
    #[arg(long, global = true, hide_short_help = true)]
    pub disable_instructions: bool,
    /// Print errors, warnings and notes as lines of JSON
    #[arg(long, global = true, hide_short_help = true)]
    pub json_messages: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people
    Table,
    /// The columns of ConductR's client, which scripts cut
    Columns,
    /// One document, for programs
    Json,
    /// The same as YAML
    Yaml,
    /// Full ids, one a line
    Id,
}

/// Whether and how long a command waits for its effect.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct WaitOptions {
    /// Seconds to wait until the command has taken effect
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub wait_timeout: u32,
    /// Do not wait: return when the cluster has accepted the request
    #[arg(long)]
    pub no_wait: bool,
}

impl GlobalOptions {
    pub(crate) fn settings(&self) -> Result<Settings, Failure> {
        let named = self.custom_settings_file.clone();
        let named = named.or_else(|| variable("CONDUCTR_CUSTOM_SETTINGS_FILE").map(PathBuf::from));
        // Without its settings, a command would go to another cluster.
        if let Some(path) = named.as_ref().filter(|it| it.try_exists().is_ok_and(|found| !found)) {
            let message = format!("the settings file {} does not exist", path.display());
            return Err(Failure::new(Exit::Usage, message)
                .hint("Correct --custom-settings-file or CONDUCTR_CUSTOM_SETTINGS_FILE."));
        }
        let path = named.unwrap_or_else(|| self.folder().join("settings.conf"));
        Settings::read(&path).map_err(settings_failure)
    }

    fn folder(&self) -> PathBuf {
        let chosen = self.settings_dir.as_ref().or(self.environment.settings_dir.as_ref());
        chosen.cloned().unwrap_or_else(settings_folder)
    }
}

impl WaitOptions {
    pub(crate) fn limit(&self) -> Duration {
        Duration::from_secs(self.wait_timeout.into())
    }
}

#[derive(Debug)]
pub(crate) struct Session<'o> {
    pub output: &'o mut Output,
    pub options: GlobalOptions,
    cluster: Option<Cluster>,
    /// The project whose services a command has named.
    pub named_project: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    /// What messages call it: its context, or else where it is.
    pub name: String,
    pub client: Arc<Client>,
    pub api: ApiVersion,
    pub chosen_by: ChosenBy,
    /// Where requests from outside reach bundles, as far as this machine knows.
    pub ingress: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChosenBy {
    /// An option or a variable.
    Person,
    Settings,
    /// A login, now or before.
    Context,
    /// The socket of the daemon on this machine.
    Machine,
    /// The sandbox that this file names.
    Sandbox(PathBuf),
    Default,
}

impl<'o> Session<'o> {
    pub(crate) fn new(options: GlobalOptions, output: &'o mut Output) -> Session<'o> {
        (output.quiet, output.is_json) = (options.output.quiet, options.output.json_messages);
        Session { output, options, cluster: None, named_project: None }
    }

    /// The cluster that is meant: found on the first call, so that commands without one need no settings.
    pub(crate) fn cluster(&mut self) -> Result<Cluster, Failure> {
        if self.cluster.is_none() {
            self.cluster = Some(self.find_cluster()?);
        }
        Ok(self.cluster.clone().expect("it was found above"))
    }

    /// From now on talks to the cluster of a login, whatever options and variables say.
    pub(crate) fn switch_to(&mut self, name: &str) -> Result<(), Failure> {
        let contexts = self.contexts()?;
        let context = contexts.get(name).ok_or_else(|| unknown_context(name))?;
        let nodes =
            context.hosts.iter().map(|it| context.target(it)).collect::<Result<Vec<_>, _>>();
        let client = Arc::new(Client::new(
            nodes.map_err(|error| Failure::new(Exit::Usage, error))?,
            Limits::default(),
        ));
        self.cluster = Some(Cluster {
            name: plain(name),
            client,
            api: ApiVersion::Two,
            chosen_by: ChosenBy::Context,
            ingress: None,
        });
        self.options.cluster =
            ClusterOptions { context: Some(name.to_owned()), ..ClusterOptions::default() };
        Ok(())
    }

    pub(crate) fn client(&mut self) -> Result<Arc<Client>, Failure> {
        Ok(self.cluster()?.client)
    }

    /// After a rotation of the cluster's keys, stores the new fingerprint. Until then the owner of the
    /// old keys could pose as the cluster.
    pub(crate) fn follow_new_authority(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let Some((old, new)) = cluster.client.replaced_authority() else { return };
        let folder = self.folder();
        let stored = Contexts::read(&folder).and_then(|mut contexts| {
            if contexts.replace_authority(old, new) { contexts.write(&folder) } else { Ok(()) }
        });
        if let Err(error) = stored {
            self.output.warning(format_args!(
                "could not store the new fingerprint of the cluster in {}: {error}",
                folder.display()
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
                "the cluster has new keys; in CONDUCT_TOKEN, replace the part after # by {new}"
            ));
        }
    }

    /// Waits for an answer. `--verbose` prints it.
    pub(crate) async fn answer<T: Serialize>(
        &mut self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, Error> {
        let answer = call.await?;
        if self.options.output.verbose && self.is_for_people() {
            let value = serde_json::to_value(&answer).expect("answers are JSON");
            self.output.print(&json(&sorted(value)))?;
        }
        Ok(answer)
    }

    /// Waits for an answer to options that the cluster checks: a refusal of them is a wrong usage.
    /// `--verbose` does not print it, because it may contain a secret.
    pub(crate) async fn checked<T>(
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

    /// Prints one sentence about a change of the thing with this id.
    pub(crate) fn done(
        &mut self,
        id: &str,
        sentence: impl std::fmt::Display,
    ) -> Result<(), Failure> {
        let text = format!("{}\n", plain(&sentence.to_string()));
        self.show(if self.output.quiet { "" } else { &text }, &serde_json::json!({"id": id}))
    }

    /// A message for a person. When no node answers, it also says how to get one.
    pub(crate) fn explain(&self, error: impl Into<Error>) -> Failure {
        let error = error.into();
        let is_silent = error.is_unreachable();
        let failure = error.into_failure();
        match &self.cluster {
            Some(Cluster { chosen_by: ChosenBy::Sandbox(_), .. }) if is_silent => {
                failure.hint("Start the sandbox again: sandbox run")
            }
            Some(Cluster { chosen_by: ChosenBy::Default, .. }) if is_silent => failure
                .hint("Start a cluster on this machine: sandbox run")
                .hint("Or log in to one: conduct login"),
            _ => failure,
        }
    }

    pub(crate) fn format(&self) -> Format {
        let usual = || {
            if is_stdout_terminal() { Format::Table } else { Format::Columns }
        };
        self.options.output.output.unwrap_or_else(usual)
    }

    pub(crate) fn is_for_people(&self) -> bool {
        matches!(self.format(), Format::Table | Format::Columns)
    }

    /// Prints a result. Documents have the field `id` where commands can name the thing by it.
    pub(crate) fn show(&mut self, text: &str, document: &Value) -> Result<(), Failure> {
        match self.format() {
            Format::Table | Format::Columns => self.output.print(text),
            Format::Json => self.output.print(&json(document)),
            Format::Yaml => self.output.print(&yaml(document)),
            Format::Id => self.output.print(&ids(document)?),
        }
    }

    /// Prints the next of results that come one after the other: a document each, in JSON a line.
    pub(crate) fn show_next(&mut self, line: &str, document: &Value) -> Result<(), Failure> {
        match self.format() {
            Format::Json => self.output.print(&format!("{}\n", escaped(&document.to_string()))),
            Format::Yaml => self.output.print(&format!("---\n{}", yaml(document))),
            _ => self.show(&format!("{line}\n"), document),
        }
    }

    /// Says what will be lost, and fails unless `yes` is given or a person agrees.
    pub(crate) fn confirm(&mut self, yes: bool, loss: &str) -> Result<(), Failure> {
        if yes {
            return Ok(());
        }
        match self.output.ask(&format!("{loss} Go on? [y/N] "))? {
            Some(answer) if ["y", "yes"].contains(&answer.to_lowercase().as_str()) => Ok(()),
            Some(_) => Err(Failure::new(Exit::Failed, "nothing was changed")),
            None => Err(Failure::new(Exit::Usage, "nothing was changed without a confirmation")
                .detail(loss)
                .hint("To go on, add --yes.")),
        }
    }

    /// Suggests what to do next.
    pub(crate) fn hint(&mut self, text: impl std::fmt::Display) {
        if !self.options.output.disable_instructions && self.is_for_people() {
            self.output.note(text);
        }
    }

    /// A command line for the same cluster.
    pub(crate) fn command(&self, words: &str) -> String {
        let options = &self.options.cluster;
        let hosts = options.hosts.iter().chain(&options.ip).map(|host| ("host", host.clone()));
        let others = [
            ("project", self.options.project.clone()),
            ("context", options.context.clone()),
            ("port", options.port.map(|it| it.to_string())),
            ("scheme", options.scheme.map(|it| it.to_string())),
            ("base-path", options.base_path.clone()),
            ("api-version", options.api_version.map(|it| it.to_string())),
        ];
        let others = others.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let env_files =
            self.options.env_files.iter().map(|path| ("env-file", path.display().to_string()));
        let options =
            hosts.chain(others).chain(env_files).map(|(name, value)| format!(" --{name} {value}"));
        format!("conduct {words}{}", options.collect::<String>())
    }

    /// An id, in the length that was asked for.
    pub(crate) fn id(&self, id: &str) -> String {
        const DIGITS: usize = 7;
        if self.options.output.long_ids {
            return plain(id);
        }
        let halves = id.split('-').map(|half| half.chars().take(DIGITS).collect::<String>());
        plain(&halves.collect::<Vec<_>>().join("-"))
    }

    /// The id of an instance, in the length that was asked for.
    pub(crate) fn instance_id(&self, id: &str) -> String {
        self.id(id.split('-').next().filter(|_| !self.options.output.long_ids).unwrap_or(id))
    }

    /// The folder for settings and caches.
    pub(crate) fn folder(&self) -> PathBuf {
        self.options.folder()
    }

    fn find_cluster(&mut self) -> Result<Cluster, Failure> {
        let options = self.options.cluster.clone();
        let settings = self.options.settings()?;
        for warning in &settings.warnings {
            self.output.warning(warning);
        }
        let login = self.find_login(&options)?;
        let found = self.find_nodes(&options, &settings, login.as_ref())?;
        let Found { hosts, chosen_by, ingress } = found;
        let port = or_variable(options.port, "CONDUCTR_PORT")?;
        let scheme = or_variable(options.scheme, "CONDUCTR_SCHEME")?;
        let base_path = or_variable(options.base_path, "CONDUCTR_BASE_PATH")?;
        let api = or_variable(options.api_version, "CONDUCTR_API_VERSION")?.unwrap_or_default();
        let mut nodes = Vec::new();
        for host in &hosts {
            let mut target = Target::new(host).map_err(|error| Failure::new(Exit::Usage, error))?;
            match (port, settings.port) {
                // A port that a person gives now overrides one that was written down with the host.
                (Some(port), _) if chosen_by != ChosenBy::Person => target.port = port,
                (Some(port), _) => target = target.or_port(host, port),
                (None, Some(port)) if chosen_by != ChosenBy::Context => {
                    target = target.or_port(host, port);
                }
                (None, _) => {}
            }
            if let Some(base_path) = &base_path {
                target = target.below(base_path);
            }
            target.api = api;
            target.scheme = scheme.or(settings.scheme).unwrap_or_default();
            settings.add_credentials(&mut target).map_err(settings_failure)?;
            // A sandbox needs no login, and belongs to no cluster that a person has logged in to.
            let known = match &chosen_by {
                ChosenBy::Sandbox(_) => None,
                _ => login.clone().or_else(|| self.contexts_with(&target)),
            };
            if let Some(Context { token, authority, .. }) = known {
                target = target.with_token(&token, authority);
            }
            nodes.push(target);
        }
        if let (ChosenBy::Machine, Some(socket)) = (&chosen_by, machine_socket()) {
            nodes.push(Target { api, ..Target::socket(socket) });
        }
        if nodes.is_empty() {
            return Err(Failure::new(Exit::Usage, "no host is given"));
        }
        let name = plain(&self.cluster_name(&nodes[0], &chosen_by));
        let client = Arc::new(Client::new(nodes, Limits::default()));
        Ok(Cluster { name, client, api, chosen_by, ingress })
    }

    fn cluster_name(&self, node: &Target, chosen_by: &ChosenBy) -> String {
        let address = format!("{}:{}", node.host, node.port);
        let context_name = || {
            let contexts = self.contexts().ok()?;
            let chosen =
                self.options.cluster.context.clone().or_else(|| variable("CONDUCT_CONTEXT"));
            let (name, _) = contexts
                .current()
                .into_iter()
                .chain(contexts.iter())
                .filter(|(_, context)| context.hosts.contains(&address))
                .min_by_key(|(name, _)| chosen.as_deref() != Some(*name))?;
            Some(format!("{name} ({address})"))
        };
        match chosen_by {
            ChosenBy::Sandbox(_) => "sandbox".to_owned(),
            ChosenBy::Machine => "localhost".to_owned(),
            _ => context_name().unwrap_or(address),
        }
    }

    pub(crate) fn contexts(&self) -> Result<Contexts, Failure> {
        let folder = self.folder();
        Contexts::read(&folder).or_fail(
            Exit::Failed,
            format_args!("could not read the logins in {}", folder.display()),
        )
    }

    /// The login that a variable or an option names.
    fn find_login(&self, options: &ClusterOptions) -> Result<Option<Context>, Failure> {
        if let Some(text) = &self.options.environment.token {
            let Login { token, host, authority } =
                text.parse::<Login>().or_fail(Exit::Usage, "could not use CONDUCT_TOKEN")?;
            return Ok(Some(Context { hosts: host.into_iter().collect(), authority, token }));
        }
        let Some(name) = options.context.clone().or_else(|| variable("CONDUCT_CONTEXT")) else {
            return Ok(None);
        };
        match self.contexts()?.get(&name) {
            Some(context) => Ok(Some(context.clone())),
            None => Err(unknown_context(&name)),
        }
    }

    /// The context that has this node.
    fn contexts_with(&self, target: &Target) -> Option<Context> {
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
    ) -> Result<Found, Failure> {
        let found = |hosts: &[String], chosen_by| {
            Ok(Found { hosts: hosts.to_vec(), chosen_by, ingress: None })
        };
        if !options.hosts.is_empty() {
            return found(&options.hosts, ChosenBy::Person);
        }
        let one = options
            .ip
            .clone()
            .or_else(|| self.options.environment.host.clone())
            .or_else(|| variable("CONDUCTR_IP"));
        if let Some(one) = one {
            let hosts: Vec<String> = one.split(',').map(|host| host.trim().to_owned()).collect();
            // `sandbox env` sets both.
            let host = hosts.first().and_then(|host| Target::new(host).ok());
            let ingress = host
                .zip(variable("BUNDLE_HTTP_PORT"))
                .map(|(it, port)| format!("http://{}:{port}", it.host));
            return Ok(Found { hosts, chosen_by: ChosenBy::Person, ingress });
        }
        if let Some(login) = login.filter(|login| !login.hosts.is_empty()) {
            return found(&login.hosts, ChosenBy::Context);
        }
        if variable("CONDUCT_STATE_DIR").is_some() && machine_socket().is_some() {
            return found(&[], ChosenBy::Machine);
        }
        if !settings.hosts.is_empty() {
            return found(&settings.hosts, ChosenBy::Settings);
        }
        let file = RunningSandbox::path();
        let contexts = self.contexts()?;
        // Of a sandbox and a login the later one is meant.
        if let Some((_, context)) = contexts.current().filter(|_| contexts.is_chosen_after(&file)) {
            return found(&context.hosts, ChosenBy::Context);
        }
        let sandbox = RunningSandbox::read().unwrap_or_else(|error| {
            self.output.warning(format_args!("ignored {}: {error}", file.display()));
            None
        });
        if let Some(sandbox) = sandbox.filter(|sandbox| !sandbox.hosts.is_empty()) {
            let RunningSandbox { hosts, ingress, .. } = sandbox;
            return Ok(Found { hosts, chosen_by: ChosenBy::Sandbox(file), ingress });
        }
        if let Some((_, context)) = contexts.current() {
            return found(&context.hosts, ChosenBy::Context);
        }
        let has_port = options.port.is_some() || variable("CONDUCTR_PORT").is_some();
        if !has_port && machine_socket().is_some() {
            return found(&[], ChosenBy::Machine);
        }
        found(&[THIS_MACHINE.to_owned()], ChosenBy::Default)
    }
}

/// The nodes that a command asks, and why these.
struct Found {
    hosts: Vec<String>,
    chosen_by: ChosenBy,
    ingress: Option<String>,
}

pub(crate) fn unknown_context(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format_args!("there is no context {}", plain(name)))
        .hint("All contexts: conduct context list")
}

pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn or_variable<T>(option: Option<T>, name: &str) -> Result<Option<T>, Failure>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
{
    let Some(text) = variable(name).filter(|_| option.is_none()) else {
        return Ok(option);
    };
    let value = text.parse().map(Some);
    value.map_err(|why| Failure::new(Exit::Usage, format_args!("{name} is {text:?}: {why}")))
}

fn settings_failure(error: conduct_client::SettingsError) -> Failure {
    Failure::new(Exit::Failed, format_args!("{:#}", anyhow::Error::from(error)))
}

pub(crate) fn json(value: &Value) -> String {
    let text = serde_json::to_string_pretty(value).expect("a value is JSON");
    format!("{}\n", escaped(&text))
}

/// JSON allows some characters that a terminal takes for commands.
fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\u{7f}'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                safe += &format!("\\u{:04x}", u32::from(c));
            }
            c => safe.push(c),
        }
    }
    safe
}

fn sorted(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut fields: Vec<(String, Value)> = fields.into_iter().collect();
            fields.sort_by(|a, b| a.0.cmp(&b.0));
            Value::Object(fields.into_iter().map(|(key, field)| (key, sorted(field))).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(sorted).collect()),
        other => other,
    }
}

fn ids(value: &Value) -> Result<String, Failure> {
    let one = std::slice::from_ref(value);
    let all = value.as_array().map_or(one, Vec::as_slice);
    let ids: Option<Vec<&str>> = all.iter().map(|it| it.get("id")?.as_str()).collect();
    let ids = ids.ok_or_else(|| {
        Failure::new(Exit::Usage, "these results have no ids: use another --output")
    })?;
    Ok(ids.iter().map(|id| format!("{}\n", plain(id))).collect())
}

/// YAML in its plainest form: blocks, and texts in quotes unless they are words.
pub(crate) fn yaml(value: &Value) -> String {
    match value {
        Value::Array(items) if !items.is_empty() => {
            // The first line of an item stands behind its dash.
            let item = |item| format!("- {}\n", yaml(item).trim_end().replace('\n', "\n  "));
            items.iter().map(item).collect()
        }
        Value::Object(fields) if !fields.is_empty() => {
            let field = |(key, field): (&String, &Value)| {
                let text = yaml(field);
                let key = yaml_word(key);
                match field {
                    Value::Array(items) if !items.is_empty() => indented(&key, &text),
                    Value::Object(fields) if !fields.is_empty() => indented(&key, &text),
                    _ => format!("{key}: {text}"),
                }
            };
            fields.iter().map(field).collect()
        }
        Value::String(text) => format!("{}\n", yaml_word(text)),
        other => format!("{other}\n"),
    }
}

fn indented(key: &str, block: &str) -> String {
    format!("{key}:\n  {}\n", block.trim_end().replace('\n', "\n  "))
}

fn yaml_word(text: &str) -> String {
    const NO_TEXTS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(is_plain)
        && !NO_TEXTS.contains(&text.to_ascii_lowercase().as_str());
    // The quotes and escapes of JSON are valid in YAML.
    if is_word { text.to_owned() } else { escaped(&Value::from(text).to_string()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json as value;

    #[test]
    fn keys_are_sorted_and_controls_are_escaped() {
        let text = json(&sorted(value!({"b": {"d": 1, "c": "\u{9b}\u{1b}"}, "a": []})));
        let expected =
            "{\n  \"a\": [],\n  \"b\": {\n    \"c\": \"\\u009b\\u001b\",\n    \"d\": 1\n  }\n}\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn yaml_has_blocks_words_and_quotes() {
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
