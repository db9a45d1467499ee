//! `conduct run --once`: runs a service or image as a one-off job, streams its output and removes
//! it afterward. Scheduled jobs are loaded by the same code.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{IsTerminal as _, Write as _};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use conduct_api::{Bundle, LoadQuery, LogLine, LogQuery, LogStream, paths};
use conduct_bundle::conf::{Blocks, host_volume_name};
use conduct_client::{Client, ClientError};
use conduct_hocon::{Value, nearest_name};
use conduct_model::{
    Check, FileSystemType, Mount, OnQuarantine, Restart, SecretName, ServiceSpec, SortedMap,
    SortedSet, Spread, VolumeAccess,
};
use tokio::io::AsyncReadExt as _;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use crate::archive::{Archive, open, pack};
use crate::bndl::{self, ConfOptions, Format};
use crate::compose::{FileOptions, changed_secrets, pack_service};
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::sources::{FetchedSource, Kind, SourceOptions, Sources};
use crate::upload::{self, download};
use crate::{Exit, Failure, OrFail as _, format_seconds, sanitize};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a job can go without output before its state is polled.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to keep retrying while a node restarts or a job stops.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for data on an open stdin pipe before assuming that it is not intended for the
/// job.
const PIPE_TIMEOUT: Duration = Duration::from_secs(1);

const SCALE_ARGS: [&str; 4] = ["scale", "affinity", "take_over", "no_wait"];

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Jobs", mut_group("JobSettings", |group| group.conflicts_with_all(SCALE_ARGS)))]
pub(crate) struct JobOptions {
    /// Run as a one-off job, stream its output and exit with its status
    #[arg(long, alias = "rm", overrides_with = "once", conflicts_with_all = SCALE_ARGS)]
    pub once: bool,
    /// Unsupported. Parsed only so that the error can suggest `conduct exec`.
    #[arg(short = 't', long, alias = "tty", overrides_with = "interactive", hide = true)]
    interactive: bool,
    #[command(flatten)]
    settings: JobSettings,
    #[command(flatten)]
    sources: SourceOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct JobSettings {
    /// Command and arguments to run [default: the image's command]
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
    /// Set an environment variable for the job
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = bndl::parse_variable)]
    env: Vec<(String, String)>,
    /// The ConductR name for `--project`: the job can use its host names and secrets.
    #[arg(long, hide = true, value_name = "NAME")]
    system: Option<String>,
    /// Expose a secret of --project to the job, with the same syntax as conduct load
    #[arg(long, value_name = "NAME[,KEY=VALUE…]", value_parser = bndl::parse_secret)]
    secret: Vec<(SecretName, Value)>,
    /// Memory for the job, such as 2GiB
    #[arg(long, value_name = "SIZE", value_parser = bndl::parse_size)]
    memory: Option<Value>,
}

impl JobOptions {
    /// Returns whether `conduct run` should run a one-off job. As in Docker Compose, passing a
    /// command implies a one-off job.
    pub(crate) fn is_job(&self) -> bool {
        let JobSettings { command, env, system, secret, memory } = &self.settings;
        let has_settings =
            !env.is_empty() || system.is_some() || !secret.is_empty() || memory.is_some();
        self.once || self.interactive || !command.is_empty() || has_settings
    }
}

/// Fails if there is data on stdin, which jobs cannot read. Otherwise a migration whose script is
/// piped in would succeed without doing anything.
async fn reject_stdin(source: &str, session: &Session<'_>) -> Result<(), Failure> {
    let mut stdin = tokio::io::stdin();
    let mut byte = [0];
    let is_file = std::fs::metadata("/dev/stdin").is_ok_and(|metadata| metadata.is_file());
    let wait = if is_file { RETRY_TIMEOUT } else { PIPE_TIMEOUT };
    if source == "-"
        || std::io::stdin().is_terminal()
        || !matches!(timeout(wait, stdin.read(&mut byte)).await, Ok(Ok(1..)))
    {
        return Ok(());
    }
    Err(Failure::new(Exit::Usage, "a job cannot read standard input")
        .hint(format_args!(
            "Run the command in an existing instance instead: {}",
            session.command("exec SERVICE COMMAND")
        ))
        .hint("If the input is not meant for the job, add: < /dev/null"))
}

pub(crate) async fn run(
    source: &str,
    options: &JobOptions,
    wait: &WaitOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let exec = session.command("exec");
    if options.interactive {
        return Err(Failure::new(
            Exit::Usage,
            "-i and -t are unsupported: a job has no input and no terminal",
        )
        .hint(format_args!("Use a running instance: {exec} {} COMMAND", sanitize(source)))
        .hint("If the command needs neither, remove the option.")
        .into());
    }

    let service = find_service(source, &options.sources, session).await?;
    reject_stdin(source, session).await?;
    let id = match service {
        Some(service) => load_service(source, service, &options.settings, session).await?,
        None if !options.once => {
            let text = format!(
                "{} is not a service; running an image or file as a job requires --once",
                sanitize(source)
            );
            return Err(Failure::new(Exit::Usage, text).into());
        }
        None => load(source, None, &options.settings, &options.sources, session).await?,
    };

    let client = session.client()?;
    let interrupted = shutdown_signal()?;
    let outcome = tokio::select! {
        outcome = follow(&id, wait.limit(), session) => outcome,
        exit = interrupted => Ok(exit),
    };

    let short_id = session.id(&id);
    // The cluster removes a failed job later, so that it can still be inspected.
    let outcome = match outcome {
        Err(Error::Failure(failure)) if matches!(failure.exit, Exit::Remote(_)) => {
            let why = session.command(&format!("why {short_id}"));
            return Err(failure.hint(format_args!("Details: {why}")).into());
        }
        other => other,
    };
    if matches!(&outcome, Err(Error::Client(error)) if error.is_connection()) {
        let logs = session.command(&format!("logs {short_id}"));
        session.output.warning(format_args!("the job may still be running; see: {logs}"));
    } else if let Err(error) = remove(&client, &id).await {
        let unload = session.command(&format!("unload {short_id}"));
        session.output.warning(format_args!("could not remove the job: {error}; run: {unload}"));
    }
    outcome
}

/// Installs Ctrl-C and SIGTERM handlers so that a command can clean up. The returned future
/// resolves to the exit code that a shell would report for the signal.
pub(crate) fn shutdown_signal() -> Result<impl Future<Output = Exit>, Failure> {
    #[cfg(unix)]
    let interrupt = signal(SignalKind::interrupt());
    #[cfg(unix)]
    let terminate = signal(SignalKind::terminate());
    #[cfg(windows)]
    let interrupt = tokio::signal::windows::ctrl_c();
    #[cfg(windows)]
    let terminate = tokio::signal::windows::ctrl_close();
    let (mut interrupt, mut terminate) = interrupt
        .and_then(|interrupt| Ok((interrupt, terminate?)))
        .or_fail(Exit::Failed, "could not listen for signals")?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => Exit::Remote(130),
            _ = terminate.recv() => Exit::Remote(143),
        }
    })
}

struct PackedService {
    bundle: Rc<Archive>,
    configuration: Archive,
}

/// Returns the bundle and configuration archives of a service. Looks for the service in the local
/// Compose file first, and then in the cluster.
async fn find_service(
    name: &str,
    sources: &SourceOptions,
    session: &mut Session<'_>,
) -> Result<Option<PackedService>, Error> {
    let files = FileOptions::default();
    let named = [name.to_owned()];
    let declared = if session.has_compose_file() {
        files.declared_services(session).await?
    } else {
        Vec::new()
    };
    if declared.iter().any(|service| service == name) {
        let mut project = files.read(&named, session).await?.project;
        project.retain_services(&named, false);
        project.services.retain(|service| service.policies.pre_start_of.as_deref() != Some(name));
        if project.is_numbered(name) {
            let text = format!(
                "{} has numbered replicas, and a job would act as an extra replica",
                sanitize(name)
            );
            let exec = session.command(&format!("exec {}-0 COMMAND", sanitize(name)));
            return Err(Failure::new(Exit::Usage, text)
                .hint(format_args!("Run the command in a replica: {exec}"))
                .into());
        } else if project.services[0].name != name {
            let text =
                format!("{} is a sidecar, and a job would not have its network", sanitize(name));
            let exec = session.command(&format!("exec {} COMMAND", sanitize(name)));
            return Err(Failure::new(Exit::Usage, text)
                .hint(format_args!("Run the command in an instance: {exec}"))
                .into());
        }

        // Updating a secret here would restart the instances that use it, with no rollback.
        if let Some(secret) =
            changed_secrets(&project.name, &project.services, session).await?.keys().next()
        {
            let text = format!("the cluster does not have this value of the secret {secret} yet");
            let failure = Failure::new(Exit::Rejected, text);
            return Err(failure.hint(format_args!("Deploy it: {}", session.command("up"))).into());
        }

        project.services[0].is_job = true;
        project.services[0].sidecars.clear();
        let (bundle, configuration) =
            pack_service(&project.name, &project.services[0], sources, session).await?;
        return Ok(Some(PackedService { bundle, configuration }));
    }

    reject_env_file(name, session)?;
    // A name with a tag or a slash refers to an image or a file, unless it is `PROJECT/SERVICE`.
    let qualified = match session.options.project {
        Some(_) if !name.contains([':', '/']) => session.qualify(name).await?,
        _ => name.to_owned(),
    };
    let all = if name.contains(':') { Vec::new() } else { session.bundles().await? };
    let is_service = |bundle: &Bundle| {
        bundle.service().is_some() && (bundle.name() == qualified || bundle.display_name() == name)
    };
    let Some(release) = all
        .iter()
        .filter(|bundle| is_service(bundle) && bundle.configuration_digest.is_some())
        .min_by_key(|bundle| bundle.is_spare)
    else {
        reject_typo(name, &declared)?;
        return Ok(None);
    };

    let bundle = open(download(release, paths::BUNDLE_ARCHIVE, session).await?, None)?;
    let configuration = open(download(release, paths::BUNDLE_CONFIGURATION, session).await?, None)?;
    Ok(Some(PackedService { bundle: Rc::new(bundle), configuration }))
}

/// Rejects `--env-file` for jobs that don't come from a Compose file. The flag only sets Compose
/// variables, so it would be silently ignored.
fn reject_env_file(name: &str, session: &Session<'_>) -> Result<(), Failure> {
    if !session.options.env_files.is_empty() {
        let text =
            format!("--env-file has no effect: {} is not read from a Compose file", sanitize(name));
        return Err(Failure::new(Exit::Usage, text).hint("Set variables with: --env NAME=VALUE"));
    }
    Ok(())
}

/// Rejects a likely misspelling of a service name, which could otherwise run a typosquatted image.
fn reject_typo(name: &str, services: &[String]) -> Result<(), Failure> {
    let is_source = name.contains(['/', ':', '.']) || Path::new(name).exists();
    let suggestion = nearest_name(name, services.iter().map(String::as_str));
    let Some(suggestion) = suggestion.filter(|_| !is_source) else { return Ok(()) };
    let name = sanitize(name);
    Err(Failure::new(Exit::NotFound, format_args!("the project has no service {name}"))
        .hint(format_args!("Did you mean {}?", sanitize(suggestion)))
        .hint(format_args!("For an image, add its tag: {name}:latest")))
}

fn mounted_secrets(spec: &ServiceSpec) -> SortedSet<SecretName> {
    let mounts = spec.components.values().flat_map(|component| component.container.mounts.values());
    mounts
        .filter_map(
            |mount| if let Mount::Secret { name, .. } = mount { Some(name.clone()) } else { None },
        )
        .collect()
}

/// Restricts the mounts that a one-off job inherits from its service. Volume mounts are removed,
/// and bind mounts that allow only one writer become read-only. NFS and CIFS mounts also become
/// read-only if the service is running. Returns the mount targets that were made read-only.
fn restrict_mounts(spec: &mut ServiceSpec, is_running: bool) -> Vec<String> {
    let is_remote_writer = is_running && !std::mem::take(&mut spec.remote_volumes).is_empty();
    let mut restricted = Vec::new();
    for component in spec.components.values_mut() {
        let volumes = std::mem::take(&mut component.volumes);
        let has_writer = |directory: &Path| {
            let volume = volumes.get(&*host_volume_name(directory));
            volume.is_some_and(|volume| matches!(volume.access, VolumeAccess::SharedWith(_)))
        };
        component.container.mounts.retain(|_, mount| !matches!(mount, Mount::Volume { .. }));
        for (target, mount) in &mut component.container.mounts {
            let is_read_only = match mount {
                Mount::Host(bind) if Path::new(&bind.path).ancestors().any(has_writer) => {
                    &mut bind.read_only
                }
                Mount::Remote(share) if is_remote_writer => &mut share.read_only,
                _ => continue,
            };
            if !std::mem::replace(is_read_only, true) {
                restricted.push(target.to_string());
            }
        }
    }
    restricted
}

/// Turns the spec of a service into that of a one-off job, which has its own name, receives no
/// traffic and runs without sidecars.
fn convert_to_job(spec: &mut ServiceSpec, options: &JobSettings) -> anyhow::Result<()> {
    let before = mounted_secrets(spec);
    for name in spec.service.take().unwrap_or_default().sidecars.keys() {
        spec.components.remove(&*conduct_compose::sidecar_component(name));
    }
    // A secret that no component mounts would be exposed to all components.
    let after = mounted_secrets(spec);
    spec.secrets
        .retain(|secret| !before.contains(&secret.id.name) || after.contains(&secret.id.name));

    let id = random_job_id();
    spec.name = format!("{}-job-{id}", spec.system.name).parse()?;
    spec.system.version = id.parse()?;
    spec.restart = Restart::Never;
    spec.on_quarantine = OnQuarantine::Stop;
    spec.spread = Spread::default();
    spec.compose = None;
    spec.depends_on.clear();
    spec.starts_after.clear();
    spec.hostnames.clear();
    spec.networking.aliases.clear();
    spec.networking.container_name = None;
    spec.networking.ports.clear();
    spec.networking.addresses.clear();
    if let Some(memory) = &options.memory {
        spec.resources.memory_bytes = memory.as_bytes()?;
    }

    let mut settings = Value::object();
    for (name, usage) in &options.secret {
        settings.set(&["secrets", name.as_str()], usage.clone());
        spec.secrets.retain(|secret| secret.id.name != *name);
    }
    let mut problems = Vec::new();
    spec.secrets.extend(Blocks(|problem| problems.push(problem)).secrets(&settings, &spec.system));
    if let Some(problem) = problems.first() {
        anyhow::bail!("{}", problem.message());
    }

    let mut command = Some(&options.command).filter(|words| !words.is_empty());
    spec.components.retain(|_, component| component.check.is_none());
    for component in spec.components.values_mut() {
        component.endpoints.clear();
        component.health = None;
        component.environment.extend(options.env.iter().cloned());
        let Some(words) = command.take() else { continue };
        if matches!(
            component.file_system_type,
            FileSystemType::OciImage | FileSystemType::OciBundle
        ) {
            component.start_command.clear();
            component.container.command = Some(words.clone());
        } else {
            component.start_command =
                words.iter().map(|word| word.parse()).collect::<Result<_, _>>()?;
        }
    }
    Ok(())
}

fn random_job_id() -> String {
    format!("{:08x}", RandomState::new().hash_one(()) as u32)
}

async fn load_service(
    name: &str,
    service: PackedService,
    options: &JobSettings,
    session: &mut Session<'_>,
) -> Result<String, Error> {
    let PackedService { bundle, configuration } = service;
    let mut spec = configuration.read_spec()?;
    if !spec.volumes().is_empty() {
        spec.stop_grace.take_if(|grace| *grace == ServiceSpec::STOP_GRACE_WITH_VOLUMES);
        let exec = session.command(&format!("exec {}", sanitize(name)));
        session.output.warning(format_args!(
            "the job does not mount the service's volumes; to access them: {exec}"
        ));
    }

    let is_running =
        session.bundles().await?.iter().any(|release| {
            spec.name.as_str() == release.name() && release.scale() > release.completed
        });
    for target in restrict_mounts(&mut spec, is_running) {
        session.output.warning(sanitize(&format!(
            "{target} is read-only in the job, because only {name} may write to it"
        )));
    }

    convert_to_job(&mut spec, options).or_fail(Exit::Usage, "could not configure the job")?;
    let configuration = configuration.with_spec(&spec, session.output)?;
    upload_job(&bundle, &configuration, true, session).await
}

async fn upload_job(
    bundle: &Archive,
    configuration: &Archive,
    once: bool,
    session: &mut Session<'_>,
) -> Result<String, Error> {
    let label = &bundle.file_name.label;
    Ok(upload::load(
        bundle,
        Some(configuration),
        LoadQuery { once, ..LoadQuery::default() },
        label,
        session,
    )
    .await?
    .0
    .bundle_id)
}

/// Loads an image or bundle as a job and returns its bundle ID.
pub(crate) async fn load(
    source: &str,
    schedule: Option<&str>,
    options: &JobSettings,
    sources: &SourceOptions,
    session: &mut Session<'_>,
) -> Result<String, Error> {
    reject_env_file(source, session)?;
    let sources = Sources::new(sources, session)?;
    let fetched = sources.fetch(source, Kind::Bundle, None, session).await?;
    let mut conf = ConfOptions::default();
    conf.keys.name = fetched.image.as_ref().map(|image| image.short().to_owned());
    let bundle = Archive::from_bundle(fetched, conf, session.output)?;

    let project = options.system.as_ref().or(session.options.project.as_ref());
    if project.is_none() && !options.secret.is_empty() {
        return Err(Failure::new(Exit::Usage, "--secret requires --project").into());
    }
    let overlay = overlay(&bundle, schedule, project, options).to_hocon();
    let dir = tempfile::tempdir()
        .and_then(|dir| std::fs::write(dir.path().join("bundle.conf"), overlay).map(|()| dir));
    let dir = dir.or_fail(Exit::Failed, "could not write the job configuration")?;
    let settings = FetchedSource::file(dir.path(), "the job configuration");
    let configuration =
        pack(settings, Some(Format::Configuration), &ConfOptions::default(), session.output)?;
    upload_job(&bundle, &configuration, schedule.is_none(), session).await
}

/// Builds the configuration that turns a bundle into a one-off job. The job has its own name,
/// starts independently of other instances, and has no endpoints or volumes. It therefore cannot
/// interfere with running instances of the same image.
fn overlay(
    bundle: &Archive,
    schedule: Option<&str>,
    project: Option<&String>,
    options: &JobSettings,
) -> Value {
    let default_system =
        schedule.map_or_else(|| format!("{}-job", bundle.file_name.label), str::to_owned);
    let system = project.unwrap_or(&default_system).as_str();
    let job = schedule.map_or_else(random_job_id, |schedule| format!("job-{schedule}"));
    let name = schedule.map_or_else(
        || format!("{}-job-{job}", project.unwrap_or(&bundle.file_name.label)),
        str::to_owned,
    );

    let mut conf = Value::object();
    if schedule.is_some() {
        // Delay the next run until a run on a lost node is guaranteed to have stopped. Overlapping
        // runs may share a node.
        for (key, text) in [("exclusive", "true"), ("max-per-node", "4")] {
            conf.set(&[key], text);
        }
    }
    for (key, text) in
        [("name", &*name), ("system", system), ("system-version", &job), ("restart", "never")]
    {
        conf.set(&[key], text);
    }
    conf.set(&["on-quarantine"], "stop");
    conf.set(&["global"], Value::null());
    conf.set(&["hostnames"], Value::null());
    options.memory.iter().for_each(|memory| conf.set(&["memory"], memory.clone()));
    for (name, settings) in &options.secret {
        conf.set(&["secrets", name.as_str()], settings.clone());
    }

    let mut command = Some(&options.command).filter(|words| !words.is_empty());
    let components = bundle.conf.as_ref().and_then(|conf| conf.get("components")?.as_object().ok());
    for component in components.iter().flat_map(|object| object.entries()) {
        let mut set = |keys: &[&str], value: Value| {
            conf.set(&[&["components", component.key], keys].concat(), value);
        };
        let words = component.value.get("start-command").and_then(|value| value.as_strings().ok());
        if words.is_some_and(|words| words.first() == Some(&Check::COMMAND)) {
            set(&[], Value::null());
            continue;
        }

        for key in ["endpoints", "health", "volumes"] {
            set(&[key], Value::null());
        }
        for (name, value) in &options.env {
            set(&["environment", name], Value::string(value));
        }
        if let Some(words) =
            command.take().map(|words| Value::list(words.iter().map(Value::string)))
        {
            match component.value.get("file-system-type").and_then(|value| value.as_str().ok()) {
                Some("oci-image" | "oci-bundle") => {
                    set(&["start-command"], Value::list([]));
                    set(&["container", "command"], words);
                }
                _ => set(&["start-command"], words),
            }
        }
    }
    conf
}

/// Starts the job and streams its output until it exits. `limit` is the timeout for scheduling it
/// on a node.
async fn follow(id: &str, limit: Duration, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    client.scale(id, 1, None, false).await?;

    let started_at = Instant::now();
    let mut responded_at = started_at;
    let mut output = JobOutput::default();
    let dropped_bytes: u64 = 'connect: loop {
        let mut stream =
            match client.follow_logs(id, &LogQuery { job: true, ..LogQuery::default() }).await {
                Err(error) if error.is_connection() && responded_at.elapsed() < RETRY_TIMEOUT => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                stream => stream?,
            };
        loop {
            let next = timeout(IDLE_TIMEOUT, stream.next()).await;
            responded_at = Instant::now();
            match next {
                Ok(Ok(Some(frame))) => match frame.event.as_deref() {
                    Some("end") => {
                        break 'connect serde_json::from_str(&frame.data)
                            .or_fail(Exit::Failed, "could not read the job's output")?;
                    }
                    // Dropped lines are detected from gaps in the sequence numbers.
                    Some("lagged") => {}
                    _ => output.show(&frame.data, session)?,
                },
                Ok(_) => break sleep(RETRY_DELAY).await,
                Err(_) => match check_progress(&client, id, started_at.elapsed(), limit).await {
                    Err(Error::Client(error)) if error.is_connection() => break,
                    checked => checked?,
                },
            }
        }
    };

    let exit = job_result(client.bundles().await?.iter().find(|bundle| bundle.bundle_id == id))?;
    if output.dropped_lines > 0 {
        let text = format!(
            "the job succeeded, but {} lines of its output were dropped",
            output.dropped_lines
        );
        return Err(Failure::new(Exit::Failed, text)
            .detail("Job output passes through the log, which is rate limited.")
            .hint(format_args!(
                "For large output such as a dump, use: {} -T SERVICE COMMAND",
                session.command("exec")
            ))
            .into());
    }

    // Output lost at the very end leaves no gap in the sequence numbers.
    if dropped_bytes > 0 {
        let text = format!(
            "the job succeeded, but up to {dropped_bytes} bytes of its output were dropped"
        );
        return Err(Failure::new(Exit::Failed, text)
            .detail("Its node could not write the log; the disk may be full.")
            .into());
    }
    Ok(exit)
}

/// Reconstructs a job's stdout and stderr from its log.
#[derive(Default)]
struct JobOutput {
    /// Sequence number of the last line printed for each instance. Used to skip duplicates, since
    /// the log is replayed after a reconnect.
    last_sequence: SortedMap<String, u64>,
    dropped_lines: u64,
}

impl JobOutput {
    fn show(&mut self, json: &str, session: &mut Session<'_>) -> Result<(), Failure> {
        let line: LogLine =
            serde_json::from_str(json).or_fail(Exit::Failed, "could not read the job's output")?;
        let shown = self.last_sequence.entry(line.instance.clone()).or_default();
        let Some(dropped) = line.sequence.checked_sub(*shown + 1) else { return Ok(()) };
        *shown = line.sequence;
        if dropped > 0 && self.dropped_lines == 0 {
            session.output.warning("the remaining output is incomplete");
        }
        self.dropped_lines += dropped;

        if !session.is_human_readable() {
            return session.show_next(&line.message, &serde_json::json!(line));
        }
        let bytes = if line.raw.is_empty() { (line.message + "\n").into_bytes() } else { line.raw };
        match line.stream {
            LogStream::Stdout => session.output.print_bytes(&bytes),
            LogStream::Stderr => std::io::stderr()
                .write_all(&bytes)
                .or_fail(Exit::Failed, "could not write the job's output"),
        }
    }
}

/// Fails if the job could not be prepared, or was not scheduled within `limit`.
async fn check_progress(
    client: &Client,
    id: &str,
    waited: Duration,
    limit: Duration,
) -> Result<(), Error> {
    let all = client.bundles().await?;
    let Some(job) = all
        .iter()
        .find(|bundle| bundle.bundle_id == id && bundle.has_error && bundle.completed == 0)
    else {
        return Ok(());
    };
    if job.last_failure.is_some() {
        return job_result(Some(job)).map(drop);
    }
    if waited < limit {
        return Ok(());
    }

    let failure = Failure::new(
        Exit::Timeout,
        format_args!("no node had capacity for the job within {}", format_seconds(limit)),
    );
    let nodes = client.why(id).await?.nodes.into_iter();
    Err(nodes
        .fold(failure, |failure, node| {
            failure.detail(sanitize(&format!("{}  {}", node.host, node.reason)))
        })
        .into())
}

fn job_result(job: Option<&Bundle>) -> Result<Exit, Error> {
    let (exit, reason) = match job {
        Some(Bundle { last_failure: Some(failure), .. }) => {
            let status = failure.exit_status.and_then(|status| u8::try_from(status).ok());
            (status.map_or(Exit::Failed, Exit::Remote), sanitize(&failure.reason))
        }
        Some(Bundle { completed: 1.., .. }) => return Ok(Exit::Done),
        _ => (Exit::Failed, "was stopped by another request".to_owned()),
    };
    Err(Failure::new(exit, format_args!("the job {reason}")).into())
}

async fn remove(client: &Client, id: &str) -> Result<(), ClientError> {
    client.scale(id, 0, None, false).await?;
    let started_at = Instant::now();
    loop {
        match client.unload(id).await {
            Err(error)
                if error.code() == Some("still-running")
                    && started_at.elapsed() < RETRY_TIMEOUT =>
            {
                sleep(RETRY_DELAY).await;
            }
            removed => return removed.map(drop),
        }
    }
}
