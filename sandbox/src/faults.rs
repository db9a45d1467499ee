//! `sandbox kill`, `revive`, `pause` and `resume`: what happens to machines.

use std::time::Duration;

use conduct_client::terminal::{Exit, Failure, OrFail as _};
use nix::sys::signal::Signal;

use crate::place::LockedSandbox;
use crate::process::{State, started_with};
use crate::record::{Node, Record, command_for};
use crate::session::{Ended, Session};
use crate::status::sandbox_document;
use crate::{daemon, plan};

/// A signal takes effect within this, also on a busy machine.
const SIGNAL_PATIENCE: Duration = Duration::from_secs(5);

/// Kill daemons (SIGKILL)
///
/// Instances go on. Those with a lease end after 12 s, unless their node is revived.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox kill 2")]
pub(crate) struct KillArgs {
    /// Nodes by number or address
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Kill all instances too, as if the machine had lost its power
    #[arg(long)]
    with_instances: bool,
}

/// Start killed daemons again, with what is on their disks
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox revive")]
pub(crate) struct ReviveArgs {
    /// Nodes by number or address [default: all that have ended]
    nodes: Vec<String>,
    /// Do not wait until they are ready
    #[arg(long)]
    no_wait: bool,
    /// Seconds to wait
    #[arg(long, value_name = "SECONDS", default_value = "60")]
    wait_timeout: u64,
}

/// Freeze daemons (SIGSTOP)
///
/// Their instances end after 12 s, when their leases expire.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox pause 3")]
pub(crate) struct PauseArgs {
    /// Nodes by number or address
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Let frozen daemons go on (SIGCONT)
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox resume")]
pub(crate) struct ResumeArgs {
    /// Nodes by number or address [default: all that are paused]
    nodes: Vec<String>,
}

pub(crate) async fn kill(args: &KillArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let mut sandbox = session.place.lock(session.output)?;
    let killed = living(&sandbox.record, &args.nodes)?;
    if let Err(signal) = has_voters(session, &sandbox.record).await {
        return Ok(Ended::Signal(signal));
    }
    for at in killed {
        // Written first, so that it is never taken for a crash.
        sandbox.record.nodes[at].was_killed = true;
        sandbox.record.nodes[at].is_off = args.with_instances;
        sandbox.folder.write(&sandbox.record)?;
        sandbox.folder.write_cuts(&sandbox.record)?;
        let node = &sandbox.record.nodes[at];
        send(node, Signal::SIGKILL, State::Gone).await?;
        if args.with_instances {
            daemon::end_instances(&sandbox.folder, node, Duration::ZERO)?;
        }
        let revive = session.command(&format!("revive {}", node.number));
        session.output.note(format_args!("Killed {node}. Start it again with: {revive}"));
    }
    done(&sandbox, session)
}

pub(crate) async fn revive(args: &ReviveArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let mut sandbox = session.place.lock(session.output)?;
    let revived = find_or_all(&sandbox.record, &args.nodes, State::Gone)?;
    let program = daemon::program()?;
    for at in &revived {
        let node = &sandbox.record.nodes[*at];
        if node.process_state() != State::Gone {
            return Err(Failure::new(Exit::Refused, format_args!("{node} is {}", node.state())));
        }
        let mark = plan::mark(&sandbox.folder, node.number);
        sandbox.record.nodes[*at].is_off = false;
        sandbox.folder.write_cuts(&sandbox.record)?;
        // An interrupted command may have started it without writing it down.
        let process = match started_with(&mark).pop() {
            Some(process) => process,
            None => daemon::start(&program, &sandbox.folder, &sandbox.record, *at)?,
        };
        sandbox.record.nodes[*at].process = Some(process);
        sandbox.record.nodes[*at].was_killed = false;
        sandbox.folder.write(&sandbox.record)?;
    }
    if !args.no_wait {
        let limit = Duration::from_secs(args.wait_timeout);
        tokio::select! {
            signal = session.interrupts.next() => return Ok(Ended::Signal(signal)),
            ready = daemon::wait_until_ready(&sandbox.folder, &sandbox.record, &revived, limit) => ready?,
        }
    }
    for at in revived {
        session.output.note(format_args!("Started {} again.", sandbox.record.nodes[at]));
    }
    done(&sandbox, session)
}

pub(crate) async fn pause(args: &PauseArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let sandbox = session.place.lock(session.output)?;
    let paused = living(&sandbox.record, &args.nodes)?;
    if let Err(signal) = has_voters(session, &sandbox.record).await {
        return Ok(Ended::Signal(signal));
    }
    for at in paused {
        let node = &sandbox.record.nodes[at];
        send(node, Signal::SIGSTOP, State::Stopped).await?;
        let resume = session.command(&format!("resume {}", node.number));
        session.output.note(format_args!("Paused {node}. Resume it with: {resume}"));
    }
    done(&sandbox, session)
}

pub(crate) async fn resume(args: &ResumeArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let sandbox = session.place.lock(session.output)?;
    for at in find_or_all(&sandbox.record, &args.nodes, State::Stopped)? {
        let node = &sandbox.record.nodes[at];
        send(node, Signal::SIGCONT, State::Running).await?;
        session.output.note(format_args!("Resumed {node}."));
    }
    done(&sandbox, session)
}

/// Waits until the cluster can stand a fault; fails with the signal that came instead.
pub(crate) async fn has_voters(session: &mut Session<'_>, record: &Record) -> Result<(), u8> {
    tokio::select! {
        biased;
        signal = session.interrupts.next() => Err(signal),
        () = daemon::wait_for_voters(record) => Ok(()),
    }
}

fn living(record: &Record, names: &[String]) -> Result<Vec<usize>, Failure> {
    let found = record.find(names)?;
    let mut nodes = found.iter().map(|at| &record.nodes[*at]);
    match nodes.find(|node| node.process_state() == State::Gone) {
        Some(node) => {
            let revive = command_for(&record.name, &format!("revive {}", node.number));
            Err(Failure::new(Exit::Refused, format_args!("{node} does not run"))
                .hint(format_args!("Start it again: {revive}")))
        }
        None => Ok(found),
    }
}

fn find_or_all(record: &Record, names: &[String], state: State) -> Result<Vec<usize>, Failure> {
    if !names.is_empty() {
        return record.find(names);
    }
    let all = 0..record.nodes.len();
    Ok(all.filter(|at| record.nodes[*at].process_state() == state).collect())
}

/// Sends a signal and waits for its effect: the next command wants to see it.
async fn send(node: &Node, signal: Signal, state: State) -> Result<(), Failure> {
    let Some(process) = &node.process else {
        return Ok(());
    };
    process
        .signal(signal)
        .or_fail(Exit::Failed, format_args!("could not send {signal} to {node}"))?;
    match process.reaches(state, SIGNAL_PATIENCE).await {
        true => Ok(()),
        false => {
            Err(Failure::new(Exit::Timeout, format_args!("{node} does not react to {signal}")))
        }
    }
}

fn done(sandbox: &LockedSandbox, session: &mut Session<'_>) -> Result<Ended, Failure> {
    session.show("", &sandbox_document(&sandbox.folder, &sandbox.record))?;
    Ok(Ended::Done)
}
