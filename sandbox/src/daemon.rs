//! The daemons of a sandbox: started, waited for, and ended with everything that they run.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use conduct_client::terminal::{Exit, Failure, OrFail as _};
use conduct_client::{Client, ClientError, Limits, Target};
use nix::sys::signal::Signal;

use crate::network::{self, Networks};
use crate::place::{Folder, Lock, remove_pointer, unless_missing};
use crate::plan;
use crate::process::{Process, State, started_with};
use crate::record::{CLUSTER_PORT, CONTROL_PORT, Node, Phase, Record, command_for};

/// The path of another program to start as the daemon.
const PROGRAM_VARIABLE: &str = "CONDUCTD";

/// Of the log of a daemon that does not start.
const SHOWN_LINES: usize = 10;
const SHOWN_BYTES: u64 = 8 * 1024;

const POLL: Duration = Duration::from_millis(30);

/// No cluster has more voters.
pub(crate) const VOTERS_MAX: usize = 9;
/// The voters work for all nodes. In a larger sandbox they would starve with an equal share of the processors,
/// so the other nodes give way to them.
const EQUAL_NODES_MAX: usize = 30;
const NICENESS: i32 = 10;
/// Each vote takes about a second.
const VOTES_PATIENCE: Duration = Duration::from_secs(12);

/// A daemon says goodbye to its peers before it ends.
const END_PATIENCE: Duration = Duration::from_secs(5);
/// Nothing outlives SIGKILL for so long.
const KILL_PATIENCE: Duration = Duration::from_secs(10);
/// Between SIGTERM and SIGKILL for instances.
const INSTANCE_GRACE: Duration = Duration::from_secs(3);

/// Nodes on this machine answer at once or not at all.
const LIMITS: Limits = Limits {
    connect: Duration::from_millis(500),
    answer: Duration::from_secs(2),
    change: Duration::from_secs(2),
    upload: Duration::from_secs(2),
    stream: Duration::from_secs(2),
    answer_bytes: 8 * 1024 * 1024,
};

/// The daemon's program: named by a variable, beside this one, or on the PATH.
pub(crate) fn program() -> Result<PathBuf, Failure> {
    if let Some(named) = std::env::var_os(PROGRAM_VARIABLE).filter(|value| !value.is_empty()) {
        return Ok(named.into());
    }
    let own = std::env::current_exe().ok().and_then(|own| Some(own.parent()?.to_owned()));
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let folders = own.into_iter().chain(std::env::split_paths(&paths));
    let found = folders.map(|folder| folder.join("conductd")).find(|program| program.is_file());
    found.ok_or_else(|| {
        Failure::new(Exit::Failed, "could not find conductd beside sandbox or on the PATH")
            .hint(format_args!("Name it: {PROGRAM_VARIABLE}=/path/to/conductd sandbox …"))
            .hint("In a source tree: cargo build -p conductd")
    })
}

/// Lets the daemon read the arguments and variables of a node, without starting it.
pub(crate) async fn check_settings(program: &Path, node: &Node) -> Result<(), Failure> {
    let mut command = tokio::process::Command::new(program);
    command.args(&node.words).arg("config").envs(&node.environment).stdin(Stdio::null());
    let done = command.kill_on_drop(true).output().await;
    let done = done.or_fail(Exit::Failed, format_args!("could not run {}", program.display()))?;
    if done.status.success() {
        return Ok(());
    }
    let failure =
        Failure::new(Exit::Failed, format_args!("node {} has wrong options", node.number));
    let said = String::from_utf8_lossy(&done.stderr);
    Err(said.trim_start_matches("error: ").lines().take(SHOWN_LINES).fold(failure, Failure::detail))
}

/// Makes the keys of a node. The authority of the first one signs for the others.
pub(crate) async fn make_keys(program: &Path, folder: &Folder, node: &Node) -> Result<(), Failure> {
    let mut command = tokio::process::Command::new(program);
    command.args(&node.words).arg("init").kill_on_drop(true).stdin(Stdio::null());
    if node.number > 1 {
        command.arg("--authority").arg(folder.state(1));
    }
    let done = command.output().await;
    let done = done.or_fail(Exit::Failed, format_args!("could not run {}", program.display()))?;
    match done.status.success() {
        true => Ok(()),
        false => Err(no_start(node, &String::from_utf8_lossy(&done.stderr))),
    }
}

/// Starts the daemon of a node in a session of its own, so that no signal for this terminal reaches it.
pub(crate) fn start(
    program: &Path,
    folder: &Folder,
    record: &Record,
    at: usize,
) -> Result<Process, Failure> {
    let node = &record.nodes[at];
    let path = folder.log(node.number);
    let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let log = log.and_then(|log| Ok((log.try_clone()?, log)));
    let (stdout, stderr) =
        log.or_fail(Exit::Failed, format_args!("could not write {}", path.display()))?;
    let mut command = match record.has_networks {
        true => network::command_in(node, program),
        false => Command::new(program),
    };
    command
        .args(&node.words)
        .arg("run")
        .envs(&node.environment)
        .current_dir(folder.path())
        .stdin(Stdio::null())
        .stdout(stdout)
        .stderr(stderr);
    let gives_way = record.nodes.len() > EQUAL_NODES_MAX && at >= VOTERS_MAX;
    #[expect(unsafe_code, reason = "only system calls are made between fork and exec")]
    // SAFETY: both calls are async-signal-safe and touch no memory of this process.
    unsafe {
        command.pre_exec(move || {
            if gives_way {
                nix::libc::nice(NICENESS);
            }
            nix::unistd::setsid().map(drop).map_err(io::Error::from)
        });
    }
    // Nobody waits for the child: it outlives this program.
    let child = command
        .spawn()
        .or_fail(Exit::Failed, format_args!("could not run {}", program.display()))?;
    if gives_way {
        lower_session_priority(child.id());
    }
    Process::of(child.id()).ok_or_else(|| no_start(node, &end_of(&path)))
}

/// Many kernels share the processors among sessions first. The others have no such file.
fn lower_session_priority(pid: u32) {
    let lower = || fs::write(format!("/proc/{pid}/autogroup"), NICENESS.to_string());
    if lower().is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock) {
        // Only root may do this more than ten times a second.
        std::thread::sleep(Duration::from_millis(110));
        let _ = lower();
    }
}

fn no_start(node: &Node, log: &str) -> Failure {
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    let newest = &lines[lines.len().saturating_sub(SHOWN_LINES)..];
    newest
        .iter()
        .fold(Failure::new(Exit::Failed, format_args!("{node} did not start")), Failure::detail)
}

fn end_of(path: &Path) -> String {
    let read = || -> io::Result<String> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(SHOWN_BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_default()
}

/// A client that asks this node only.
pub(crate) fn client(node: &Node) -> Client {
    let target = Target::new(&node.at(CONTROL_PORT));
    Client::new([target.expect("an address and a port are a target")], LIMITS)
}

/// Waits until these nodes accept changes and reach all nodes that run.
pub(crate) async fn wait_until_ready(
    folder: &Folder,
    record: &Record,
    waited: &[usize],
    limit: Duration,
) -> Result<(), Failure> {
    let mut at = waited.iter().map(|at| &record.nodes[*at]).peekable();
    let problem = std::cell::RefCell::new(String::new());
    let waiting = async {
        while let Some(node) = at.peek() {
            if node.process_state() == State::Gone {
                return Err(no_start(node, &end_of(&folder.log(node.number))));
            }
            match missing(record, node).await {
                None => drop(at.next()),
                Some(why) => {
                    *problem.borrow_mut() = why;
                    // The answers grow with the cluster.
                    tokio::time::sleep(POLL * (1 + record.nodes.len() as u32 / 20)).await;
                }
            }
        }
        Ok(())
    };
    match tokio::time::timeout(limit, waiting).await {
        Ok(done) => done,
        Err(_) => {
            let node = at.peek().expect("it waits for one");
            let message =
                format!("{node} is not ready after {} s: {}", limit.as_secs(), problem.borrow());
            Err(Failure::new(Exit::Timeout, message)
                .hint(format_args!(
                    "Its log: {}",
                    command_for(&record.name, &format!("logs {}", node.number))
                ))
                .hint("Wait longer: --wait-timeout SECONDS"))
        }
    }
}

/// What a node lacks to be ready.
async fn missing(record: &Record, node: &Node) -> Option<String> {
    let client = client(node);
    let seen = async {
        let (members, agents) = (client.members().await?, client.agents().await?);
        client.ready().await?;
        let up = members
            .members
            .iter()
            .filter(|it| it.status == "Up" && members.is_reachable(it))
            .count();
        Ok::<_, ClientError>((up, agents.iter().filter(|it| !it.observed_by.is_empty()).count()))
    };
    let running = record.nodes.iter().filter(|node| node.is_running());
    let cores = running.clone().filter(|node| node.duty.is_core()).count();
    let agents = running.filter(|node| node.duty.is_agent()).count();
    match seen.await {
        Err(error) => Some(format!("{:#}", anyhow::Error::from(error))),
        Ok((up, _)) if up < cores => Some(format!("it reaches {up} of {cores} core nodes")),
        Ok((_, observed)) if observed < agents => {
            Some(format!("it reaches {observed} of {agents} agent nodes"))
        }
        Ok(_) => None,
    }
}

/// Waits until every node that can be a voter is one: before that, a single failure may be one too many
/// for the quorum. Gives up after a while, since a broken cluster may never get there.
pub(crate) async fn wait_for_voters(record: &Record) {
    let running: Vec<&Node> = record.nodes.iter().filter(|node| node.is_running()).collect();
    let Some(client) = running.first().map(|node| client(node)) else {
        return;
    };
    let wanted = running.iter().filter(|node| node.duty.is_core()).count().min(VOTERS_MAX);
    let waiting = async {
        loop {
            let members = client.members().await.map(|members| members.members).unwrap_or_default();
            if members.iter().filter(|member| member.voter).count() >= wanted {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    // Without all voters the command goes on as well.
    let _ = tokio::time::timeout(VOTES_PATIENCE, waiting).await;
}

/// Ends everything of a sandbox: daemons, instances, control groups, networks. It goes by what is on
/// disk and what runs, so it does not matter how far a start had come.
pub(crate) async fn stop_all(
    folder: &Folder,
    record: &mut Record,
    lock: &Lock,
) -> Result<(), Failure> {
    record.phase = Phase::Changing;
    folder.write(record)?;
    remove_pointer(folder)?;
    // Daemons first: they would start instances again.
    end_daemons(folder, record).await?;
    let clearing = record.nodes.iter().map(|node| {
        let (folder, node) = (folder.clone(), node.clone());
        tokio::task::spawn_blocking(move || end_instances(&folder, &node, INSTANCE_GRACE))
    });
    for cleared in clearing.collect::<Vec<_>>() {
        cleared.await.or_fail(Exit::Failed, "could not end instances")??;
    }
    for node in &record.nodes {
        // A daemon that was killed leaves its sockets behind.
        for name in ["daemon.sock", "control.sock"] {
            let socket = folder.state(node.number).join(name);
            let removed = unless_missing(fs::remove_file(&socket));
            removed.or_fail(Exit::Failed, format_args!("could not remove {}", socket.display()))?;
        }
    }
    if record.has_networks {
        Networks { record, lock }.remove()?;
    }
    record.phase = Phase::Stopped;
    record.owner = None;
    for node in &mut record.nodes {
        node.process = None;
        (node.was_killed, node.is_off) = (false, false);
        node.cut_from.clear();
    }
    folder.write(record)
}

/// Ends the instances of a node whose daemon has ended, and unmounts its volumes.
pub(crate) fn end_instances(folder: &Folder, node: &Node, grace: Duration) -> Result<(), Failure> {
    let name = format!("{}-{CLUSTER_PORT}", node.address);
    let ended = conduct_runtime::stop_all(&folder.state(node.number).join("runs"), &name, grace);
    ended.or_fail(Exit::Failed, format_args!("could not end the instances of {node}"))?;
    let unmounted = conduct_runtime::unmount_volumes(&folder.state(node.number));
    unmounted.or_fail(Exit::Failed, format_args!("could not unmount the volumes of {node}"))
}

async fn end_daemons(folder: &Folder, record: &Record) -> Result<(), Failure> {
    let mut daemons: Vec<Process> = Vec::new();
    for node in &record.nodes {
        // A start that was killed may not have written down its daemons.
        daemons.extend(started_with(&plan::mark(folder, node.number)));
        daemons.extend(node.process.clone());
    }
    daemons.dedup();
    let signal = |daemon: &Process, signal: Signal| {
        let sent = daemon.signal(signal);
        sent.or_fail(
            Exit::Failed,
            format_args!("could not send {signal} to process {}", daemon.pid),
        )
    };
    for daemon in &daemons {
        signal(daemon, Signal::SIGTERM)?;
        // A paused process gets no other signal.
        signal(daemon, Signal::SIGCONT)?;
    }
    for daemon in &daemons {
        if !daemon.reaches(State::Gone, END_PATIENCE).await {
            signal(daemon, Signal::SIGKILL)?;
        }
    }
    for daemon in &daemons {
        if !daemon.reaches(State::Gone, KILL_PATIENCE).await {
            let message = format!("process {} does not end, not even by SIGKILL", daemon.pid);
            return Err(Failure::new(Exit::Failed, message));
        }
    }
    Ok(())
}
