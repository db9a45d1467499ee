//! `conduct run --once`: loads a service or an image as a job, shows its output, and removes it again. Schedules
//! load their jobs in the same way.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{IsTerminal as _, Write as _};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use conduct_api::{Bundle, LoadQuery, LogLine, LogQuery, LogStream, paths};
use conduct_bundle::archive as zip;
use conduct_bundle::archive::{CONF_NAME, Limits, Mode, Packing, Stamp};
use conduct_client::{Client, ClientError};
use conduct_hocon::{Object, Value, nearest_name};
use conduct_model::{Check, SecretName, SortedMap, SortedSet};
use tokio::io::AsyncReadExt as _;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use crate::archive::{Archive, open, pack};
use crate::bndl::{self, ConfOptions, Format};
use crate::compose::{FileOptions, changed_secrets, pack_service};
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::sources::{Fetched, Kind, SourceOptions, Sources};
use crate::upload::{self, download};
use crate::{Exit, Failure, OrFail as _, plain, seconds};

const PAUSE: Duration = Duration::from_millis(200);
/// After this time without output, the state of the job is read.
const QUIET: Duration = Duration::from_secs(2);
/// A node that restarts, or a job that stops, can take so long.
const PATIENCE: Duration = Duration::from_secs(30);

/// A pipe that stays open and has nothing for so long is not meant for the job.
const PIPE_WAIT: Duration = Duration::from_secs(1);

const FOR_SCALES: [&str; 4] = ["scale", "affinity", "take_over", "no_wait"];

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Jobs", mut_group("JobSettings", |it| it.conflicts_with_all(FOR_SCALES)))]
pub(crate) struct JobOptions {
    /// Run it once as a job, show its output, and exit with its status
    #[arg(long, alias = "rm", overrides_with = "once", conflicts_with_all = FOR_SCALES)]
    pub once: bool,
    /// Parsed only to be rejected with a remedy.
    #[arg(short = 't', long, alias = "tty", overrides_with = "interactive", hide = true)]
    interactive: bool,
    #[command(flatten)]
    settings: JobSettings,
    #[command(flatten)]
    sources: SourceOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct JobSettings {
    /// Command of the job, with its options [default: that of the image]
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
    /// Variable for the job
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = bndl::variable)]
    env: Vec<(String, String)>,
    /// Project whose host names and secrets the job can use
    #[arg(long, value_name = "NAME")]
    system: Option<String>,
    /// Secret of that project, as for conduct load
    #[arg(long, value_name = "NAME[,KEY=VALUE…]", value_parser = bndl::secret, requires = "system")]
    secret: Vec<(SecretName, Value)>,
    /// Memory for the job, such as 2GiB
    #[arg(long, value_name = "SIZE", value_parser = bndl::size)]
    memory: Option<Value>,
}

impl JobOptions {
    /// As with Docker Compose, a service with a command is a job.
    pub(crate) fn is_job(&self) -> bool {
        let JobSettings { command, env, system, secret, memory } = &self.settings;
        let has_settings =
            !env.is_empty() || system.is_some() || !secret.is_empty() || memory.is_some();
        self.once || self.interactive || !command.is_empty() || has_settings
    }
}

/// A migration that gets none of its script would succeed without doing anything.
async fn refuse_input(source: &str, session: &Session<'_>) -> Result<(), Failure> {
    let (mut stdin, mut byte) = (tokio::io::stdin(), [0]);
    let is_file = std::fs::metadata("/dev/stdin").is_ok_and(|it| it.is_file());
    let wait = if is_file { PATIENCE } else { PIPE_WAIT };
    if source == "-"
        || std::io::stdin().is_terminal()
        || !matches!(timeout(wait, stdin.read(&mut byte)).await, Ok(Ok(1..)))
    {
        return Ok(());
    }
    Err(Failure::new(Exit::Usage, "a job cannot read standard input")
        .hint(format_args!(
            "A command in a running instance can: {}",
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
        .hint(format_args!("Use a running instance: {exec} {} COMMAND", plain(source)))
        .hint("If the command needs neither, remove the option.")
        .into());
    }
    let service = service(source, &options.sources, session).await?;
    refuse_input(source, session).await?;
    let id = match service {
        Some(service) => load_service(source, service, &options.settings, session).await?,
        None if !options.once => {
            let text = format!(
                "{} is no service; a job from an image or a file needs --once",
                plain(source)
            );
            return Err(Failure::new(Exit::Usage, text).into());
        }
        None => load(source, None, &options.settings, &options.sources, session).await?,
    };
    let client = session.client()?;
    let interrupted = interruption()?;
    let ended = tokio::select! {
        ended = follow(&id, wait.limit(), session) => ended,
        exit = interrupted => Ok(exit),
    };
    let short = session.id(&id);
    if matches!(&ended, Err(Error::Client(error)) if error.is_connection()) {
        let logs = session.command(&format!("logs {short}"));
        session.output.warning(format_args!("the job may still run; see: {logs}"));
    } else if let Err(error) = remove(&client, &id).await {
        let unload = session.command(&format!("unload {short}"));
        session.output.warning(format_args!("could not remove the job: {error}; run: {unload}"));
    }
    ended
}

/// Catches Ctrl-C and SIGTERM from now on, for a command that has to clean up. The future gives the
/// exit code that a shell would report.
pub(crate) fn interruption() -> Result<impl Future<Output = Exit>, Failure> {
    #[cfg(unix)]
    let (interrupt, terminate) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    #[cfg(windows)]
    let (interrupt, terminate) =
        (tokio::signal::windows::ctrl_c(), tokio::signal::windows::ctrl_close());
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

/// A service with its project, its archive and its configuration.
type PackedService = (String, Rc<Archive>, Archive);

/// The service with this name in the Compose file of this folder, or else in the cluster.
async fn service(
    name: &str,
    sources: &SourceOptions,
    session: &mut Session<'_>,
) -> Result<Option<PackedService>, Error> {
    let (files, named) = (FileOptions::default(), [name.to_owned()]);
    let declared =
        if session.has_compose_file() { files.declared(session).await? } else { Vec::new() };
    if declared.iter().any(|it| it == name) {
        let mut project = files.read(&named, session).await?.project;
        project.keep_only(&named, false);
        if project.is_numbered(name) {
            let text = format!("{} is numbered, and a job would be one more replica", plain(name));
            let exec = session.command(&format!("exec {}-0 COMMAND", plain(name)));
            return Err(Failure::new(Exit::Usage, text)
                .hint(format_args!("Run the command in a replica: {exec}"))
                .into());
        } else if project.services[0].name != name {
            let text =
                format!("{} is a sidecar, and a job would not have its network", plain(name));
            let exec = session.command(&format!("exec {} COMMAND", plain(name)));
            return Err(Failure::new(Exit::Usage, text)
                .hint(format_args!("Run the command in an instance: {exec}"))
                .into());
        }
        // Another value would restart the running users of a secret, with no way back.
        if let Some(secret) =
            changed_secrets(&project.name, &project.services, session).await?.keys().next()
        {
            let text = format!("the cluster does not have this value of the secret {secret} yet");
            let failure = Failure::new(Exit::Refused, text);
            return Err(failure
                .hint(format_args!("Bring it there: {}", session.command("apply")))
                .into());
        }
        project.services[0].is_job = true;
        project.services[0].sidecars.clear();
        let (bundle, configuration) =
            pack_service(&project.name, &project.services[0], sources, session).await?;
        return Ok(Some((project.name, bundle, configuration)));
    }
    reject_env_file(name, session)?;
    let qualified = match session.options.project {
        Some(_) => session.qualify(name).await?,
        None => name.to_owned(),
    };
    // A name with a tag or a folder is that of an image or a file.
    let all = if name.contains([':', '/']) { Vec::new() } else { session.bundles().await? };
    let is_service = |it: &Bundle| it.name() == qualified && it.service().is_some();
    let Some(release) = all
        .iter()
        .filter(|it| is_service(it) && it.configuration_digest.is_some())
        .min_by_key(|it| it.is_spare)
    else {
        refuse_mistyped(name, &declared)?;
        return Ok(None);
    };
    let bundle = open(download(release, paths::BUNDLE_ARCHIVE, session).await?, None)?;
    let configuration = open(download(release, paths::BUNDLE_CONFIGURATION, session).await?, None)?;
    Ok(Some((release.attributes.system.clone(), Rc::new(bundle), configuration)))
}

/// `--env-file` only sets the variables of Compose files, so other jobs would silently lack them.
fn reject_env_file(name: &str, session: &Session<'_>) -> Result<(), Failure> {
    if !session.options.env_files.is_empty() {
        let text =
            format!("--env-file has no effect: {} is not read from a Compose file", plain(name));
        return Err(Failure::new(Exit::Usage, text).hint("Set variables with: --env NAME=VALUE"));
    }
    Ok(())
}

/// Anybody can publish an image under a mistyped name, and the job would run it.
fn refuse_mistyped(name: &str, services: &[String]) -> Result<(), Failure> {
    let is_source = name.contains(['/', ':', '.']) || Path::new(name).exists();
    let near = nearest_name(name, services.iter().map(String::as_str));
    let Some(near) = near.filter(|_| !is_source) else { return Ok(()) };
    let name = plain(name);
    Err(Failure::new(Exit::NotFound, format_args!("the project has no service {name}"))
        .hint(format_args!("Did you mean {}?", plain(near)))
        .hint(format_args!("For an image, add its tag: {name}:latest")))
}

fn mounted_secrets(conf: &Value) -> SortedSet<String> {
    fn values(of: Option<&Value>) -> impl Iterator<Item = &Value> {
        of.and_then(|it| it.as_object().ok())
            .into_iter()
            .flat_map(Object::entries)
            .map(|it| it.value)
    }
    let mounts = values(conf.get("components")).flat_map(|it| values(it.at("container.mounts")));
    let secrets = mounts.filter(|it| it.get("type") == Some(&"secret".into()));
    secrets.filter_map(|it| Some(it.get("source")?.as_str().ok()?.to_owned())).collect()
}

/// Removes the volume mounts of a service. Its single-writer bind mounts become read-only, and so do its remote
/// volumes while it runs. Returns their targets.
fn restrict_mounts(conf: &mut Value, is_running: bool) -> Vec<String> {
    fn entries(object: Option<&Value>) -> impl Iterator<Item = (&str, &Value)> {
        let object = object.and_then(|value| value.as_object().ok());
        object.into_iter().flat_map(Object::entries).map(|entry| (entry.key, entry.value))
    }

    let original = conf.clone();
    let is_remote_writer = is_running && conf.remove(&["remote-volumes"]).is_some();
    let mut read_only = Vec::new();
    for (name, component) in entries(original.get("components")) {
        for (target, mount) in entries(component.at("container.mounts")) {
            let path = ["components", name, "container", "mounts", target];
            let text =
                |key| mount.get(key).and_then(|value| value.as_str().ok()).unwrap_or_default();
            let has_writer = match text("type") {
                "volume" => {
                    conf.remove(&path);
                    continue;
                }
                "host" => Path::new(text("source")).ancestors().any(|directory| {
                    let volume = conduct_bundle::conf::host_volume_name(directory);
                    component
                        .get("volumes")
                        .and_then(|all| all.get(&volume)?.get("shared-with"))
                        .is_some()
                }),
                "cifs" | "nfs" | "nfs4" => is_remote_writer,
                _ => false,
            };
            if has_writer && mount.get("read-only") != Some(&true.into()) {
                conf.set(&[&path[..], &["read-only"]].concat(), true);
                read_only.push(target.to_owned());
            }
        }
    }
    read_only
}

async fn load_service(
    name: &str,
    (project, bundle, configuration): PackedService,
    options: &JobSettings,
    session: &mut Session<'_>,
) -> Result<String, Error> {
    let mut conf = configuration.conf.clone().unwrap_or_else(Value::object);
    let components = conf.get("components").and_then(|it| it.as_object().ok());
    let mut volumes = components
        .iter()
        .flat_map(|it| it.entries())
        .filter_map(|it| it.value.get("volumes")?.as_object().ok());
    if volumes.any(|it| it.entries().any(|it| !it.value.is_null())) {
        let exec = session.command(&format!("exec {}", plain(name)));
        session.output.warning(format_args!(
            "the job does not get the volumes of the service; to work on them: {exec}"
        ));
    }
    drop(volumes);
    let is_running = session.bundles().await?.iter().any(|release| {
        conf.get("name") == Some(&release.name().into()) && release.scale() > release.completed
    });
    for target in restrict_mounts(&mut conf, is_running) {
        session.output.warning(plain(&format!(
            "{target} is read-only in the job, because only {name} may write to it"
        )));
    }
    conf.overlay(overlay(&bundle, (None, Some(&project)), options));
    conf.remove(&["annotations", conduct_compose::ANNOTATION]);
    let sidecars = conf.remove(&["annotations", conduct_compose::SIDECARS_ANNOTATION]);
    for name in sidecars.iter().filter_map(|it| it.as_object().ok()).flat_map(Object::keys) {
        let before = mounted_secrets(&conf);
        conf.set(&["components", &conduct_compose::sidecar_component(name)], Value::null());
        // A secret that no component mounts would be there for all.
        for secret in before.difference(&mounted_secrets(&conf)) {
            conf.remove(&["secrets", secret]);
        }
    }
    for key in ["apart-from", "apart-group"] {
        conf.remove(&[key]);
    }
    let failed = "could not pack the settings of the job";
    let file = File::open(&configuration.path).or_fail(Exit::Failed, failed)?;
    let files = zip::Archive::open(file, Limits::default()).or_fail(Exit::Failed, failed)?;
    let mut packing =
        Packing::new("configuration", Stamp::EARLIEST).or_fail(Exit::Failed, failed)?;
    packing.archive(&files).or_fail(Exit::Failed, failed)?;
    packing.remove(CONF_NAME);
    packing.bytes(CONF_NAME, Mode::FILE, conf.to_hocon()).or_fail(Exit::Failed, failed)?;
    let configuration = Archive::of_configuration(&packing, name, session.output)?;
    send(&bundle, &configuration, session).await
}

async fn send(
    bundle: &Archive,
    configuration: &Archive,
    session: &mut Session<'_>,
) -> Result<String, Error> {
    let (archives, label) = ((bundle, Some(configuration)), &bundle.file_name.label);
    Ok(upload::load(archives, LoadQuery::default(), label, session).await?.0.bundle_id)
}

/// Returns the id of the job.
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
    let bundle = Archive::of_bundle(fetched, conf, session.output)?;

    let overlay = overlay(&bundle, (schedule, options.system.as_ref()), options).to_hocon();
    let folder = tempfile::tempdir()
        .and_then(|it| std::fs::write(it.path().join("bundle.conf"), overlay).map(|()| it));
    let folder = folder.or_fail(Exit::Failed, "could not write the settings of the job")?;
    let settings = Fetched::file(folder.path(), "the settings of the job");
    let configuration =
        pack(settings, Some(Format::Configuration), &ConfOptions::default(), session.output)?;
    send(&bundle, &configuration, session).await
}

/// Makes a job of a bundle. It gets a name and a start gate of its own, no callers and no volumes, so
/// that it cannot disturb a running instance of the same image.
fn overlay(
    bundle: &Archive,
    (schedule, project): (Option<&str>, Option<&String>),
    options: &JobSettings,
) -> Value {
    let own_system =
        schedule.map_or_else(|| format!("{}-job", bundle.file_name.label), str::to_owned);
    let system = project.unwrap_or(&own_system).as_str();
    let job = schedule.map_or_else(
        || format!("{:08x}", RandomState::new().hash_one(()) as u32),
        |it| format!("job-{it}"),
    );
    let name = schedule.map_or_else(
        || format!("{}-job-{job}", project.unwrap_or(&bundle.file_name.label)),
        str::to_owned,
    );
    let mut conf = Value::object();
    if schedule.is_some() {
        // The next run waits until one on a lost node has surely ended. Runs that overlap may share a node.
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
    let components = bundle.conf.as_ref().and_then(|it| it.get("components")?.as_object().ok());
    for component in components.iter().flat_map(|it| it.entries()) {
        let mut set = |keys: &[&str], value: Value| {
            conf.set(&[&["components", component.key], keys].concat(), value);
        };
        let words = component.value.get("start-command").and_then(|it| it.as_strings().ok());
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
            match component.value.get("file-system-type").and_then(|it| it.as_str().ok()) {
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

/// Starts the job and shows its output until it ends. `limit` is the time to find a node.
async fn follow(id: &str, limit: Duration, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    client.scale(id, 1, None, false).await?;
    let begin = Instant::now();
    let mut answered = begin;
    let mut output = JobOutput::default();
    let dropped_bytes: u64 = 'connect: loop {
        let mut stream =
            match client.follow_logs(id, &LogQuery { job: true, ..LogQuery::default() }).await {
                Err(error) if error.is_connection() && answered.elapsed() < PATIENCE => {
                    sleep(PAUSE).await;
                    continue;
                }
                stream => stream?,
            };
        loop {
            let next = timeout(QUIET, stream.next()).await;
            answered = Instant::now();
            match next {
                Ok(Ok(Some(frame))) => match frame.event.as_deref() {
                    Some("end") => {
                        break 'connect serde_json::from_str(&frame.data)
                            .or_fail(Exit::Failed, "could not read the output of the job")?;
                    }
                    // The line numbers tell whether anything new was skipped.
                    Some("lagged") => {}
                    _ => output.show(&frame.data, session)?,
                },
                Ok(_) => break sleep(PAUSE).await,
                Err(_) => match check_progress(&client, id, begin.elapsed(), limit).await {
                    Err(Error::Client(error)) if error.is_connection() => break,
                    checked => checked?,
                },
            }
        }
    };
    let exit = result(client.bundles().await?.iter().find(|it| it.bundle_id == id))?;
    if output.dropped_lines > 0 {
        let text = format!(
            "the job succeeded, but {} lines of its output were dropped",
            output.dropped_lines
        );
        return Err(Failure::new(Exit::Failed, text)
            .detail("The output of a job passes through its log, which has a rate limit.")
            .hint(format_args!(
                "For large output such as a dump, use: {} -T SERVICE COMMAND",
                session.command("exec")
            ))
            .into());
    }
    // No later line reveals a loss at the end of the output.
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

/// Reproduces the output of a job from its log.
#[derive(Default)]
struct JobOutput {
    /// The last line shown of each instance. After a reconnect, the log starts again from the beginning.
    shown: SortedMap<String, u64>,
    dropped_lines: u64,
}

impl JobOutput {
    fn show(&mut self, json: &str, session: &mut Session<'_>) -> Result<(), Failure> {
        let line: LogLine = serde_json::from_str(json)
            .or_fail(Exit::Failed, "could not read the output of the job")?;
        let shown = self.shown.entry(line.instance.clone()).or_default();
        let Some(dropped) = line.sequence.checked_sub(*shown + 1) else { return Ok(()) };
        *shown = line.sequence;
        if dropped > 0 && self.dropped_lines == 0 {
            session.output.warning("the output is incomplete from here on");
        }
        self.dropped_lines += dropped;

        if !session.is_for_people() {
            return session.show_next(&line.message, &serde_json::json!(line));
        }
        let bytes = if line.raw.is_empty() { (line.message + "\n").into_bytes() } else { line.raw };
        match line.stream {
            LogStream::Stdout => session.output.print_bytes(&bytes),
            LogStream::Stderr => std::io::stderr()
                .write_all(&bytes)
                .or_fail(Exit::Failed, "could not write the output of the job"),
        }
    }
}

/// Fails if the job cannot be prepared, or has found no node in time.
async fn check_progress(
    client: &Client,
    id: &str,
    waited: Duration,
    limit: Duration,
) -> Result<(), Error> {
    let all = client.bundles().await?;
    let Some(job) = all.iter().find(|it| it.bundle_id == id && it.has_error && it.completed == 0)
    else {
        return Ok(());
    };
    if job.last_failure.is_some() {
        return result(Some(job)).map(drop);
    }
    if waited < limit {
        return Ok(());
    }
    let failure = Failure::new(
        Exit::Timeout,
        format_args!("no node had room for the job within {}", seconds(limit)),
    );
    let nodes = client.why(id).await?.nodes.into_iter();
    Err(nodes
        .fold(failure, |all, it| all.detail(plain(&format!("{}  {}", it.host, it.reason))))
        .into())
}

fn result(job: Option<&Bundle>) -> Result<Exit, Error> {
    let (exit, reason) = match job {
        Some(Bundle { last_failure: Some(failure), .. }) => {
            let status = failure.exit_status.and_then(|it| u8::try_from(it).ok());
            (status.map_or(Exit::Failed, Exit::Remote), plain(&failure.reason))
        }
        Some(Bundle { completed: 1.., .. }) => return Ok(Exit::Done),
        _ => (Exit::Failed, "was stopped by another request".to_owned()),
    };
    Err(Failure::new(exit, format_args!("the job {reason}")).into())
}

async fn remove(client: &Client, id: &str) -> Result<(), ClientError> {
    client.scale(id, 0, None, false).await?;
    let begin = Instant::now();
    loop {
        match client.unload(id).await {
            Err(error) if error.code() == Some("still-running") && begin.elapsed() < PATIENCE => {
                sleep(PAUSE).await;
            }
            removed => return removed.map(drop),
        }
    }
}
