//! `sandbox run` and `exec`: from nothing to a cluster that is ready.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use conduct_client::terminal::{Exit, Failure, OrFail as _, Table, seconds};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::addresses::{self, Range, claim};
use crate::daemon;
use crate::logs::Logs;
use crate::network::{self, Networks};
use crate::place::{Folder, Lock, point_to};
use crate::plan::{LOGGING, NodeOptions, VISUALIZATION};
use crate::process::Process;
use crate::record::{CONTROL_PORT, DEFAULT_NAME, LOCATOR_PORT, Phase, Record};
use crate::session::{Ended, Format, Session};
use crate::status::{sandbox_document, variables};

/// All nodes work for each one that joins, and they share this machine. So a large sandbox grows in steps.
const JOINING_MAX: usize = 3;

/// Start a sandbox; a running one of the same name is stopped first
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Example: sandbox run -n 5")]
// `exec` has the same options beside its own, and groups need different names.
#[group(skip)]
pub(crate) struct Args {
    /// Version of ConductR, which scripts give; without effect
    #[arg(value_parser = version, hide = true)]
    version: Option<String>,
    #[command(flatten)]
    nodes: NodeOptions,
    /// Addresses of the nodes [default: the first free one of 127.0.10.0/24, 127.0.11.0/24, …]
    #[arg(long, value_name = "RANGE", env = "CONDUCTR_SANDBOX_ADDR_RANGE", hide_env_values = true)]
    addr_range: Option<Range>,
    /// Give each node a network namespace, with real links between them (needs root)
    #[arg(long)]
    netns: bool,
    /// Print the logs until Ctrl-C, then stop the sandbox
    #[arg(long)]
    foreground: bool,
    /// Return as soon as the daemons run
    #[arg(long)]
    no_wait: bool,
    /// Seconds to wait until all nodes are ready
    #[arg(long, value_name = "SECONDS", default_value = "60")]
    wait_timeout: u64,
    #[command(flatten)]
    ignored: IgnoredOptions,
}

/// Scripts for ConductR pass these.
#[derive(Debug, Clone, clap::Args)]
struct IgnoredOptions {
    #[arg(short, long = "port", hide = true)]
    ports: Vec<u16>,
    #[arg(long, hide = true)]
    offline: bool,
    #[arg(short, long, hide = true)]
    image: Option<String>,
    #[arg(short, long, hide = true, conflicts_with = "foreground")]
    detach: bool,
    #[arg(long, hide = true, conflicts_with = "no_wait")]
    wait: bool,
}

fn version(text: &str) -> Result<String, String> {
    let number = text.split('-').next().unwrap_or_default();
    let parts: Vec<_> = number.split('.').map(str::parse::<u32>).collect();
    match parts.as_slice() {
        [Ok(_), Ok(_), Ok(_)] => Ok(text.to_owned()),
        _ => Err("only a version such as 2.1.4 can stand here, and it has no effect".to_owned()),
    }
}

/// Start a sandbox, run a command with it, and remove the sandbox
///
/// The command finds the cluster by CONDUCTR_HOST, and conduct, bndl and the others on its PATH. Its exit
/// code is that of sandbox.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox exec -n 3 -- ./test.sh")]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    run: Args,
    /// Command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
    /// Keep the sandbox's folder, for its logs
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    /// Until it is stopped.
    UntilStopped,
    /// As long as this program.
    Program,
    /// The same, and its folder is removed.
    Temporary,
}

/// A sandbox that this command has started, or the signal that came before it was ready.
type Started = Result<(Folder, Record), u8>;

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    run_with(args, words.collect(), session).await
}

/// `words` are the arguments that `restart` will read.
pub(crate) async fn run_with(
    args: &Args,
    words: Vec<String>,
    session: &mut Session<'_>,
) -> Result<Ended, Failure> {
    let begin = Instant::now();
    let lifetime = if args.foreground { Lifetime::Program } else { Lifetime::UntilStopped };
    let (folder, record) = match start(args, words, lifetime, session).await? {
        Ok(started) => started,
        Err(signal) => return Ok(Ended::Signal(signal)),
    };
    show_started(args, &folder, &record, begin.elapsed(), session)?;
    if args.foreground { stay(&folder, &record, session).await } else { Ok(Ended::Done) }
}

fn show_started(
    args: &Args,
    folder: &Folder,
    record: &Record,
    took: Duration,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let mut table =
        Table::new(&[">NODE", "ADDRESS", "TYPE", "ROLES", "CONTROL API", "SERVICE LOCATOR"]);
    for node in &record.nodes {
        table.row([
            node.number.to_string(),
            node.address.to_string(),
            node.duty.to_string(),
            if node.roles.is_empty() { "any".to_owned() } else { node.roles.join(", ") },
            format!("http://{}", node.at(CONTROL_PORT)),
            format!("http://{}/services", node.at(LOCATOR_PORT)),
        ]);
    }
    let mut document = sandbox_document(folder, record);
    document["tookMs"] = (took.as_millis() as u64).into();
    session.show(&table.text(), &document)?;
    if session.format == Format::Json {
        return Ok(());
    }
    let count = conduct_client::terminal::count(record.nodes.len(), "node", "nodes");
    let state = if args.no_wait { "started" } else { "ready" };
    session.output.note(format_args!("{count} {state} after {}", seconds(took)));
    if let Some(ingress) = record.ingress() {
        session.output.note(format_args!("Requests from outside reach services at {ingress}"));
    }
    if record.has_networks {
        let namespace = network::namespace(&record.nodes[0]);
        session.output.note(format_args!(
            "Run a command in the network of node 1: ip netns exec {namespace} COMMAND"
        ));
    }
    session.output.note("Try next, in the folder of a Compose file: conduct up");
    Ok(())
}

/// Starts a sandbox. After a failure or a signal nothing of it is left.
async fn start(
    args: &Args,
    words: Vec<String>,
    lifetime: Lifetime,
    session: &mut Session<'_>,
) -> Result<Started, Failure> {
    for note in args.nodes.feature_notes()? {
        session.output.note(note);
    }
    if args.version.is_some() || args.ignored.image.is_some() {
        session
            .output
            .note("Ignored the version and the image: nodes are processes of this version.");
    }
    let program = daemon::program()?;
    let folder = session.place.new_folder()?;
    check(args, &program, &folder).await?;
    folder.create()?;
    stop_previous(session).await?;
    let lock = folder.lock(session.output)?;
    folder.empty()?;
    let mut record = Record::new(&session.place.name, words);
    record.ingress_port = args.nodes.ingress_port();
    record.owner = Process::of(std::process::id()).filter(|_| lifetime != Lifetime::UntilStopped);
    record.is_temporary = lifetime == Lifetime::Temporary;
    record.has_networks = args.netns;
    folder.write(&record)?;
    let others = session.place.all()?;
    let others = others.iter().filter(|(_, other)| other.phase != Phase::Stopped);
    let taken: Vec<_> =
        others.flat_map(|(_, other)| other.nodes.iter().map(|node| node.address)).collect();
    let starting = async {
        let count = args.nodes.shape.duties().len();
        // Held until the daemons have bound their ports.
        let claim = claim(args.addr_range, count, record.ingress_port, &taken)?;
        record.nodes = args.nodes.nodes(&folder, &claim.addresses);
        // Written before anything runs, so that a later command knows what to clean up.
        folder.write(&record)?;
        if args.netns {
            Networks { record: &record, lock: &lock }.make()?;
        }
        std::fs::create_dir(folder.home())
            .or_fail(Exit::Failed, "could not create the home of instances")?;
        let limit = Duration::from_secs(args.wait_timeout);
        for at in 0..record.nodes.len() {
            if at >= daemon::VOTERS_MAX && at % JOINING_MAX == 0 && !args.no_wait {
                daemon::wait_until_ready(&folder, &record, &[at - 1], limit).await?;
            }
            daemon::make_keys(&program, &folder, &record.nodes[at]).await?;
            record.nodes[at].process = Some(daemon::start(&program, &folder, &record, at)?);
        }
        folder.write(&record)?;
        if !args.no_wait || [LOGGING, VISUALIZATION].iter().any(|it| args.nodes.has_feature(it)) {
            let all: Vec<usize> = (0..record.nodes.len()).collect();
            daemon::wait_until_ready(&folder, &record, &all, limit).await?;
        }
        if args.nodes.has_feature(LOGGING) {
            start_bundle("conduct-logstore", &program, &folder, &record).await?;
            let locator = record.nodes[0].at(LOCATOR_PORT);
            session
                .output
                .note(format_args!("Search all logs at http://{locator}/services/elastic-search"));
        }
        if args.nodes.has_feature(VISUALIZATION) {
            start_bundle("conduct-visualizer", &program, &folder, &record).await?;
            let address = record.nodes[0].at(if record.ingress_port.is_some() {
                VISUALIZER_PORT
            } else {
                CONTROL_PORT
            });
            session.output.note(format_args!("See the cluster at http://{address}/"));
        }
        record.phase = Phase::Running;
        folder.write(&record)?;
        if record.is_temporary { Ok(()) } else { point_to(&folder, &record) }
    };
    let outcome = tokio::select! {
        biased;
        signal = session.interrupts.next() => Ok(Err(signal)),
        started = starting => started.map(Ok),
    };
    if let Ok(Ok(())) = outcome {
        if let Err(why) = conduct_helper::isolation::test_isolation(&program) {
            session
                .output
                .warning(format_args!("bundles are not isolated and have your rights: {why}"));
        }
        return Ok(Ok((folder, record)));
    }
    daemon::stop_all(&folder, &mut record, &lock).await?;
    if record.is_temporary {
        folder.remove()?;
    }
    outcome.map(|interrupted| Err(interrupted.expect_err("a success has returned above")))
}

/// Refuses wrong options while a running sandbox is still untouched.
async fn check(args: &Args, program: &Path, folder: &Folder) -> Result<(), Failure> {
    let count = args.nodes.shape.duties().len();
    let addresses = addresses::check(args.addr_range, count, args.nodes.ingress_port())?;
    if args.netns {
        network::check(&addresses)?;
    }
    let mut kinds = Vec::new();
    for node in args.nodes.nodes(folder, &addresses) {
        let kind = (node.duty, node.roles.clone());
        if !kinds.contains(&kind) {
            daemon::check_settings(program, &node).await?;
            kinds.push(kind);
        }
    }
    Ok(())
}

/// As in the `bundle.conf` of `conduct-visualizer`.
const VISUALIZER_PORT: u16 = 9999;

/// Runs a program that writes its own bundle, and deploys that.
async fn start_bundle(
    program: &str,
    daemon: &Path,
    folder: &Folder,
    record: &Record,
) -> Result<(), Failure> {
    let bundle = folder.path().join(program);
    let steps = [(program, &[][..]), ("conduct", &["deploy", "--quiet", "--monitor", "0"])];
    for (name, arguments) in steps {
        let mut command = tokio::process::Command::new(daemon.with_file_name(name));
        command
            .args(arguments)
            .arg(&bundle)
            .env_clear()
            .envs(variables(record))
            .env("HOME", folder.home())
            .kill_on_drop(true);
        let done = command.output().await.or_fail(
            Exit::Failed,
            format_args!("could not run {name} beside {}", daemon.display()),
        )?;
        if !done.status.success() {
            return Err(Failure::new(Exit::Failed, format_args!("could not start {program}"))
                .detail(String::from_utf8_lossy(&done.stderr).trim()));
        }
    }
    Ok(())
}

async fn stop_previous(session: &mut Session<'_>) -> Result<(), Failure> {
    let folder = session.place.folder()?;
    if folder.has_record() {
        let lock = folder.lock(session.output)?;
        if let Some(mut record) = folder.read()?.filter(|record| record.phase != Phase::Stopped) {
            session
                .output
                .note(format_args!("Stopping the running sandbox {} first.", record.name));
            daemon::stop_all(&folder, &mut record, &lock).await?;
        }
    }
    Ok(())
}

/// Prints the logs until a signal comes, then stops the sandbox.
async fn stay(
    folder: &Folder,
    record: &Record,
    session: &mut Session<'_>,
) -> Result<Ended, Failure> {
    session.output.note("Ctrl-C stops the sandbox.");
    let mut logs = Logs::new(folder, record, &[])?;
    let ended = loop {
        if let Err(failure) = logs.print_new(session) {
            break Err(failure);
        }
        let Some(record) = folder.read()?.filter(|record| record.phase != Phase::Stopped) else {
            // Another command has stopped it.
            return Ok(Ended::Done);
        };
        if record.has_crashed() && record.phase == Phase::Running {
            break Err(Failure::new(Exit::Failed, "all daemons have ended"));
        }
        tokio::select! {
            signal = session.interrupts.next() => break Ok(Ended::Signal(signal)),
            () = tokio::time::sleep(Logs::POLL) => {}
        }
    };
    end(folder, session).await?;
    ended
}

async fn end(folder: &Folder, session: &mut Session<'_>) -> Result<(), Failure> {
    let lock: Lock = folder.lock(session.output)?;
    match folder.read()?.filter(|record| record.phase != Phase::Stopped) {
        Some(mut record) => daemon::stop_all(folder, &mut record, &lock).await,
        None => Ok(()),
    }
}

pub(crate) async fn exec(args: &ExecArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    if session.place.name == DEFAULT_NAME {
        session.place.name = format!("exec-{}", std::process::id());
    } else if session.place.running().is_ok() {
        let name = &session.place.name;
        return Err(Failure::new(Exit::Refused, format_args!("sandbox {name} is running"))
            .detail("exec starts a sandbox of its own")
            .hint(format_args!(
                "Use the running one with: eval \"$(sandbox env --name {name})\""
            )));
    }
    let lifetime = if args.keep { Lifetime::Program } else { Lifetime::Temporary };
    let (folder, record) = match start(&args.run, Vec::new(), lifetime, session).await? {
        Ok(started) => started,
        Err(signal) => return Ok(Ended::Signal(signal)),
    };
    let ended = run_command(&args.command, &record, session).await;
    // The command may have stopped the sandbox, or removed it.
    if folder.has_record() {
        end(&folder, session).await?;
        if args.keep {
            session.output.note(format_args!("The logs are in {}", folder.path().display()));
        } else {
            folder.remove()?;
        }
    }
    ended
}

async fn run_command(
    words: &[String],
    record: &Record,
    session: &mut Session<'_>,
) -> Result<Ended, Failure> {
    let (program, arguments) = words.split_first().expect("the parser requires one");
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).envs(variables(record));
    if let Some(path) = path_with_programs() {
        command.env("PATH", path);
    }
    let mut child =
        command.spawn().or_fail(Exit::NotFound, format_args!("could not run {program}"))?;
    loop {
        tokio::select! {
            status = child.wait() => {
                let status = status.or_fail(Exit::Failed, format_args!("could not wait for {program}"))?;
                return Ok(ended(status));
            }
            signal = session.interrupts.next() => {
                let signal = Signal::try_from(i32::from(signal));
                // The terminal sends Ctrl-C to the command, too.
                if let (Ok(signal), Some(pid)) = (signal, child.id()) && signal != Signal::SIGINT {
                    // It may have ended in this moment.
                    let _ = kill(Pid::from_raw(pid as i32), signal);
                }
            }
        }
    }
}

fn ended(status: ExitStatus) -> Ended {
    match status.code() {
        Some(code) => Ended::Code(code as u8),
        None => Ended::Signal(status.signal().unwrap_or_default() as u8),
    }
}

fn path_with_programs() -> Option<OsString> {
    let folder = std::env::current_exe().ok()?.parent()?.to_owned();
    let usual = std::env::var_os("PATH").unwrap_or_default();
    std::env::join_paths(std::iter::once(folder).chain(std::env::split_paths(&usual))).ok()
}
