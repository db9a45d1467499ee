//! HAProxy itself: checks and loads its configuration, and takes commands while it runs.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use conduct_api::RequestCount;
use conduct_haproxy::changes::{ServerCommand, ServerName};
use conduct_model::SortedMap;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

const CHECK_TIME_MAX: Duration = Duration::from_secs(10);
const SCRIPT_TIME_MAX: Duration = Duration::from_secs(30);
const COMMAND_TIME_MAX: Duration = Duration::from_secs(2);
/// For requests that are under way when HAProxy is stopped.
const STOP_TIME_MAX: Duration = Duration::from_secs(8);
const ANSWER_BYTES_MAX: u64 = 1024 * 1024;
/// What is kept of the output of a program.
const OUTPUT_CHARS_MAX: usize = 2_000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProcessError {
    #[error("could not run {program}")]
    Run { program: PathBuf, source: io::Error },
    #[error("HAProxy refuses the configuration: {output}")]
    RefusedConfiguration { output: String },
    #[error("{script} failed: {output}")]
    Script { script: PathBuf, output: String },
    #[error("sudo is not installed; install it, or set CONDUCTR_HAPROXY_USE_SUDO=false")]
    NoSudo,
    #[error("could not write {path}")]
    Write { path: PathBuf, source: io::Error },
    #[error("HAProxy did not load its file within {} s", .0.as_secs())]
    LoadTimeout(Duration),
    #[error("HAProxy ended while it loaded its file: {0}")]
    EndedInLoad(String),
    #[error("HAProxy does not answer at {socket}")]
    NoAnswer { socket: PathBuf, source: io::Error },
    #[error("HAProxy refused {command:?}: {answer}")]
    RefusedCommand { command: String, answer: String },
}

/// The master process of HAProxy, a child of this program. It keeps the listening sockets while
/// workers come and go with each load of the file.
#[derive(Debug)]
pub(crate) struct Master {
    child: Child,
}

impl Master {
    pub(crate) fn start(program: &Path, config: &Path) -> Result<Master, ProcessError> {
        let child = Command::new(program)
            .arg("-W")
            .arg("-f")
            .arg(config)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn();
        let child =
            child.map_err(|source| ProcessError::Run { program: program.to_owned(), source })?;
        Ok(Master { child })
    }

    /// Tells it to load its file again.
    pub(crate) fn reload(&self) -> io::Result<()> {
        self.signal(Signal::SIGUSR2)
    }

    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Ends it once the requests under way are answered.
    pub(crate) async fn stop(mut self) -> io::Result<()> {
        self.signal(Signal::SIGUSR1)?;
        if timeout(STOP_TIME_MAX, self.child.wait()).await.is_err() {
            self.signal(Signal::SIGTERM)?;
            self.child.wait().await?;
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = self.child.id().and_then(|pid| i32::try_from(pid).ok());
        let pid = pid.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        kill(Pid::from_raw(pid), signal).map_err(io::Error::from)
    }
}

/// Replaces the file at `config` if HAProxy accepts the new text.
pub(crate) async fn write_config(
    program: &Path,
    text: &str,
    config: &Path,
) -> Result<(), ProcessError> {
    let write_error = |source| ProcessError::Write { path: config.to_owned(), source };
    let mut file = tempfile::Builder::new()
        .prefix(".haproxy-")
        .suffix(".cfg")
        .tempfile_in(config.parent().unwrap_or(Path::new("/")))
        .map_err(write_error)?;
    file.write_all(text.as_bytes()).map_err(write_error)?;
    let mut check = Command::new(program);
    check.args(["-c", "-f"]).arg(file.path());
    if let Err(output) = run(check, program, CHECK_TIME_MAX).await? {
        return Err(ProcessError::RefusedConfiguration { output });
    }
    file.persist(config).map_err(|error| write_error(error.error))?;
    Ok(())
}

/// Runs the operator's script that has another HAProxy load the file.
pub(crate) async fn run_reload_script(
    script: &Path,
    with_sudo: bool,
    config: &Path,
) -> Result<(), ProcessError> {
    let program = if with_sudo { Path::new("sudo") } else { script };
    let mut command = Command::new(program);
    if with_sudo {
        command.arg("-n").arg(script);
    }
    command.env("HAPROXY_CONFIG_FILE", config);
    match run(command, script, SCRIPT_TIME_MAX).await {
        Err(ProcessError::Run { source, .. })
            if with_sudo && source.kind() == io::ErrorKind::NotFound =>
        {
            Err(ProcessError::NoSudo)
        }
        ran => ran?.map_err(|output| ProcessError::Script { script: script.to_owned(), output }),
    }
}

/// The inner error is what a program that failed wrote.
async fn run(
    mut command: Command,
    program: &Path,
    time_max: Duration,
) -> Result<Result<(), String>, ProcessError> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(time_max, command.output()).await;
    let output = output
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .map_err(|source| ProcessError::Run { program: program.to_owned(), source })?;
    if output.status.success() {
        return Ok(Ok(()));
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let lines = text.lines().filter(|line| !line.contains("[NOTICE]"));
    let joined = lines.map(str::trim).collect::<Vec<_>>().join("; ");
    Ok(Err(joined.chars().take(OUTPUT_CHARS_MAX).collect()))
}

/// The socket for commands to the running process.
#[derive(Clone, Debug)]
pub(crate) struct AdminSocket(pub(crate) PathBuf);

impl AdminSocket {
    /// The worker that answers.
    pub(crate) async fn pid(&self) -> Result<u32, ProcessError> {
        let command = "show info";
        let answer = self.ask(command).await?;
        let pid = answer.lines().find_map(|line| line.strip_prefix("Pid: "));
        pid.and_then(|pid| pid.trim().parse().ok()).ok_or_else(|| refused(command, &answer))
    }

    pub(crate) async fn apply(&self, command: &ServerCommand) -> Result<(), ProcessError> {
        let change = match command {
            ServerCommand::Add { server, options } => {
                let add = format!("add server {server} {options}");
                let answer = self.ask(&add).await?;
                // It may not have been deleted yet since it was removed.
                if !answer.contains("New server registered") && !answer.contains("Already exists") {
                    return Err(refused(&add, &answer));
                }
                format!("set server {server} state ready")
            }
            ServerCommand::Remove { server } => format!("set server {server} state maint"),
        };
        let answer = self.ask(&change).await?;
        // Silence means success.
        if answer.trim().is_empty() { Ok(()) } else { Err(refused(&change, &answer)) }
    }

    /// Deletes a removed server. That works once it has no connections.
    pub(crate) async fn delete(&self, server: &ServerName) -> bool {
        let answer = self.ask(&format!("del server {server}")).await;
        answer.is_ok_and(|text| text.contains("deleted") || text.contains("No such server"))
    }

    pub(crate) async fn servers_with_requests(&self) -> Result<Vec<ServerName>, ProcessError> {
        Ok(parse_servers_with_requests(&self.ask("show servers conn").await?))
    }

    /// The requests to each server since the file was loaded.
    pub(crate) async fn traffic(
        &self,
    ) -> Result<SortedMap<ServerName, RequestCount>, ProcessError> {
        // 4 selects servers.
        let answer = self.ask("show stat -1 4 -1").await?;
        let mut rows = answer.lines().map(|line| line.split(',').collect::<Vec<_>>());
        let columns = rows.next().unwrap_or_default();
        let server = |row: Vec<&str>| {
            let sum = |names: &[&str]| -> u64 {
                let cells = columns.iter().zip(&row).filter(|(name, _)| names.contains(name));
                cells.filter_map(|(_, cell)| cell.parse::<u64>().ok()).sum()
            };
            let errors = sum(&["hrsp_5xx", "eresp"]);
            let requests = errors + sum(&["hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx"]);
            let name =
                ServerName { backend: (*row.first()?).to_owned(), name: (*row.get(1)?).to_owned() };
            Some((name, RequestCount { requests, errors }))
        };
        Ok(rows.filter_map(server).collect())
    }

    async fn ask(&self, command: &str) -> Result<String, ProcessError> {
        let exchange = async {
            let mut stream = UnixStream::connect(&self.0).await?;
            stream.write_all(format!("{command}\n").as_bytes()).await?;
            let mut answer = String::new();
            stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer).await?;
            Ok(answer)
        };
        let answer = timeout(COMMAND_TIME_MAX, exchange).await;
        answer
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|source| ProcessError::NoAnswer { socket: self.0.clone(), source })
    }
}

fn refused(command: &str, answer: &str) -> ProcessError {
    ProcessError::RefusedCommand {
        command: command.to_owned(),
        answer: answer.trim().chars().take(OUTPUT_CHARS_MAX).collect(),
    }
}

/// A line that begins with `#` names the columns. The others are `backend/server …`.
fn parse_servers_with_requests(answer: &str) -> Vec<ServerName> {
    let mut lines = answer.lines();
    let columns = lines.find_map(|line| line.strip_prefix('#')).unwrap_or_default();
    let Some(used) = columns.split_whitespace().position(|column| column == "used_cur") else {
        return Vec::new();
    };
    let servers = lines.filter_map(|line| {
        let cells: Vec<&str> = line.split_whitespace().collect();
        let (backend, name) = cells.first()?.split_once('/')?;
        let requests: u64 = cells.get(used)?.parse().ok()?;
        let server = ServerName { backend: backend.to_owned(), name: name.to_owned() };
        (requests > 0).then_some(server)
    });
    servers.collect()
}
