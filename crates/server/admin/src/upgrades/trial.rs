//! Tries a new program or new settings, and goes back if they do not work.
//!
//! The daemon stops and executes its own program again, as a supervisor that holds only the listening
//! sockets. The supervisor starts the new daemon as its child, on the real state and with the real
//! callers. If the child becomes healthy, the supervisor stops it and executes the new program.
//! Otherwise it kills the child and executes the old program with the old settings.
//!
//! So the process that a service manager or a container watches never ends, and never runs a program
//! that has not worked on this node. Callers wait in the queues of the sockets meanwhile.
//!
//! If the process does end during a trial, as in a power loss, the next start goes back.

use std::convert::Infallible;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context;
use conduct_api::{UpgradeState, paths};
use conduct_base::log;
use conduct_base::process::{Signals, notify_service_manager};
use conduct_base::settings::Settings;
use conduct_base::sockets::{SOCKETS_VARIABLE, get_from_daemon};
use conduct_base::state_dir::daemon_pid;
use conduct_client::file_digest;
use conduct_runtime::listed_children;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::files::{ProgramFolder, RUNNING, install, is_running};
use super::keeper::Keeper;

/// Contains a [`Handover`]. The program that has written it reads it. Only after a crash during an
/// upgrade, the new program writes it for the old one.
pub const HANDOVER_VARIABLE: &str = "CONDUCT_HANDOVER";
/// Tells a daemon of any version that it is on trial, and where it writes why it cannot start.
pub const TRIAL_VARIABLE: &str = "CONDUCT_TRIAL";

/// Succeeds while a daemon runs, also without a quorum.
pub const ALIVE: &str = "/healthz";

/// How long a new daemon has to keep running after it was healthy for the first time.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);
/// A new daemon that does not answer, and sleeps for so long, hangs. Callers wait meanwhile.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
const STOP_TIME_MAX: Duration = Duration::from_secs(60);
/// For the stops, copies and starts around a trial.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(600);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const INTERRUPTED: &str = "the daemon or its machine stopped during the upgrade";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Trial {
    /// Where the new program is installed.
    pub(super) program: PathBuf,
    pub(super) state_dir: PathBuf,
    /// The old daemon had a quorum, so the new one needs one too.
    pub(super) needs_quorum: bool,
    pub(super) start_time_max: Duration,
    /// `false` if only the settings are new.
    pub(super) is_new_program: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Stage {
    /// A child of the old daemon, beside all other stages.
    KeepLeases(Keeper),
    Supervise,
    /// The child of the supervisor, before it executes the new program.
    StartChild,
    /// The old daemon after a failed trial.
    Fallback,
}

/// What a process tells the program of its next stage.
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    /// Of the daemon. Other processes inherit the variable too.
    pid: u32,
    stage: Stage,
    trial: Trial,
}

impl Handover {
    pub fn received() -> Option<Handover> {
        let handover: Handover =
            serde_json::from_str(&std::env::var(HANDOVER_VARIABLE).ok()?).ok()?;
        // A child whose parent has ended already must not become a daemon.
        let is_child = matches!(handover.stage, Stage::StartChild | Stage::KeepLeases(_));
        (is_child || handover.pid == std::process::id()).then_some(handover)
    }

    /// The settings that have worked.
    pub fn settings_file(&self) -> PathBuf {
        self.trial.folder().fallback_settings()
    }

    pub fn program(&self) -> &Path {
        &self.trial.program
    }

    /// Does the work of this stage. `None`: this process goes on as a daemon.
    pub fn carry_out(&self) -> anyhow::Result<Option<ExitCode>> {
        match &self.stage {
            Stage::KeepLeases(keeper) => {
                let time_max = 2 * self.trial.start_time_max + HANDOVER_TIME_MAX;
                if let Err(error) = keeper.run(&self.trial.state_dir, self.pid, time_max) {
                    tracing::error!(
                        error = format!("{error:#}"),
                        "leases are no longer renewed during the upgrade"
                    );
                }
                Ok(Some(ExitCode::SUCCESS))
            }
            Stage::Supervise => self.trial.supervise().map(Some),
            Stage::StartChild => match self.trial.start_child(self.pid)? {},
            Stage::Fallback => Ok(None),
        }
    }
}

pub(super) fn is_on_trial() -> bool {
    std::env::var_os(TRIAL_VARIABLE).is_some()
}

/// Runs the old program with the old settings instead of this one, if the last process has ended in the
/// middle of an upgrade.
pub fn go_back_after_crash(program: &Path, settings: &Settings) -> anyhow::Result<()> {
    let (state_dir, folder) = (settings.state_dir.clone(), ProgramFolder::of(&settings.state_dir));
    // A history that cannot be read is logged later, and must not keep the daemon from starting.
    let last = folder.history().unwrap_or_default().last;
    let Some(last) = last.filter(|it| it.state == UpgradeState::Running && !is_on_trial()) else {
        return Ok(());
    };
    let (Some(_lock), None) = (folder.lock_trial()?, daemon_pid(&state_dir)?) else {
        return Ok(());
    };
    let is_new_program = last.to != last.from;
    // The upgrade had not installed its program yet, or the operator has installed another one since.
    let is_installed = file_digest(program)?.0.to_string() == last.to.digest;
    if !is_installed || !is_new_program && last.settings.is_empty() {
        return Ok(());
    }
    let (program, start_time_max) = (program.to_owned(), settings.upgrade_start_timeout);
    let trial = Trial { program, state_dir, needs_quorum: false, start_time_max, is_new_program };
    let old = trial.restore(INTERRUPTED, is_new_program.then(|| folder.fallback()).as_deref());
    match exec(&mut trial.command(&old, Stage::Fallback))? {}
}

/// Whether a thread of this process or of its descendants runs, or waits for a processor or a disk.
fn is_working(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut stats = threads.filter_map(|it| std::fs::read_to_string(it.path().join("stat")).ok());
    stats.any(|it| it.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'D'])))
        || listed_children(pid).into_iter().any(is_working)
}

/// Returns when the process has done nothing for [`IDLE_TIME_MAX`]. A slow one is not idle.
async fn wait_idle(pid: u32) {
    let mut idle = Duration::ZERO;
    while idle < IDLE_TIME_MAX {
        let before = Instant::now();
        sleep(PROBE_INTERVAL).await;
        if !is_working(pid) {
            // More means that this process, or the whole machine, has waited too.
            idle += before.elapsed().min(2 * PROBE_INTERVAL);
        }
    }
}

/// Tells the supervisor, if there is one, why this daemon ends.
pub fn report_error(error: &anyhow::Error) {
    if let Some(file) = std::env::var_os(TRIAL_VARIABLE) {
        // The log has the error too.
        let _ = std::fs::write(file, format!("{error:#}"));
    }
}

/// A program with the arguments of this process.
pub(super) fn same_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.args(std::env::args_os().skip(1)).env_remove(HANDOVER_VARIABLE);
    command
}

/// Replaces the program of this process. Its number, its children and its open sockets stay.
pub(super) fn exec(command: &mut Command) -> anyhow::Result<Infallible> {
    log::flush();
    let error = command.exec();
    Err(error).with_context(|| format!("could not run {}", command.get_program().display()))
}

/// Whether the daemon of a state folder answers a `GET` with 200.
pub fn answers(state_dir: &Path, path: &str) -> bool {
    get_from_daemon(state_dir, path).is_ok()
}

impl Trial {
    fn folder(&self) -> ProgramFolder {
        ProgramFolder::of(&self.state_dir)
    }

    fn command(&self, program: &Path, stage: Stage) -> Command {
        let handover = Handover { pid: std::process::id(), stage, trial: self.clone() };
        let handover = serde_json::to_string(&handover).expect("its paths come from settings");
        let mut command = same_command(program);
        command.arg0(&self.program).env(HANDOVER_VARIABLE, handover);
        command
    }

    pub(super) fn supervisor(&self) -> Command {
        self.command(RUNNING.as_ref(), Stage::Supervise)
    }

    /// The next daemon in this process waits for the child.
    pub(super) fn start_keeper(&self, keeper: Keeper) -> std::io::Result<()> {
        let mut command = self.command(RUNNING.as_ref(), Stage::KeepLeases(keeper));
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).spawn().map(drop)
    }

    fn start_child(&self, supervisor: u32) -> anyhow::Result<Infallible> {
        // A daemon that outlives a killed supervisor would keep the next daemon from starting.
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        let parent = std::os::unix::process::parent_id();
        anyhow::ensure!(parent == supervisor, "the supervisor of the upgrade has ended");
        let sockets = std::env::var(SOCKETS_VARIABLE)?;
        let sockets = sockets.split_once(':').map_or("", |(_, sockets)| sockets);
        let sockets = format!("{}:{sockets}", std::process::id());
        exec(same_command(&self.program).env(SOCKETS_VARIABLE, sockets))
    }

    fn supervise(&self) -> anyhow::Result<ExitCode> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut is_stopped = false;
        let _lock = self.folder().lock_trial();
        let outcome = runtime.block_on(async {
            let mut signals = Signals::listen()?;
            // Without a listener, the request for another upgrade would end this process.
            let _upgrades = signal(SignalKind::user_defined2())?;
            let feed_watchdog = async {
                loop {
                    notify_service_manager("WATCHDOG=1");
                    sleep(WATCHDOG_INTERVAL).await;
                }
            };
            let mut child = self.spawn_child()?;
            let outcome = tokio::select! {
                outcome = self.observe(&mut child) => outcome,
                never = feed_watchdog => never,
                () = signals.stop() => {
                    is_stopped = true;
                    Err(anyhow::anyhow!(INTERRUPTED))
                }
            };
            // Also waits until the child has released the state folder.
            child.kill().await.context("could not end the new daemon").and(outcome)
        });
        runtime.shutdown_background();
        let error = match outcome {
            Ok(()) => {
                if let Err(error) = self.accept() {
                    tracing::error!(error = format!("{error:#}"), "upgrade not completed");
                }
                let Err(error) = exec(&mut same_command(&self.program));
                error
            }
            Err(error) => error,
        };
        let old = (!is_running(&self.program)).then_some(RUNNING.as_ref());
        let old = self.restore(&format!("{error:#}"), old);
        match is_stopped {
            true => Ok(ExitCode::SUCCESS),
            false => match exec(&mut self.command(&old, Stage::Fallback))? {},
        }
    }

    fn spawn_child(&self) -> anyhow::Result<Child> {
        let error_file = self.folder().trial_error();
        std::fs::write(&error_file, "")?;
        let mut command = self.command(RUNNING.as_ref(), Stage::StartChild);
        // The service manager knows only this process.
        command.env(TRIAL_VARIABLE, error_file).env_remove("NOTIFY_SOCKET");
        tokio::process::Command::from(command).spawn().context("could not start the new daemon")
    }

    /// Succeeds when the child has worked, and has ended as it was told.
    async fn observe(&self, child: &mut Child) -> anyhow::Result<()> {
        let pid = Pid::from_raw(child.id().context("the new daemon has no process")? as i32);
        let stays_healthy = async {
            self.wait_healthy(pid).await?;
            sleep(OBSERVATION_TIME).await;
            self.wait_healthy(pid).await
        };
        tokio::select! {
            healthy = stays_healthy => healthy?,
            status = child.wait() => {
                let said = std::fs::read_to_string(self.folder().trial_error()).unwrap_or_default();
                let said = if said.is_empty() { said } else { format!(": {said}") };
                anyhow::bail!("the new daemon ended with {}{said}", status?);
            }
        }
        kill(pid, Signal::SIGTERM)?;
        let status = timeout(STOP_TIME_MAX, child.wait()).await;
        let status = status.ok().with_context(|| {
            format!("the new daemon did not stop within {STOP_TIME_MAX:?} after SIGTERM")
        })??;
        anyhow::ensure!(status.success(), "the new daemon ended with {status}");
        Ok(())
    }

    async fn wait_healthy(&self, pid: Pid) -> anyhow::Result<()> {
        let wait_for = async |path: &'static str| loop {
            let state_dir = self.state_dir.clone();
            if conduct_io::tasks::spawn_blocking(move || answers(&state_dir, path)).await? {
                return anyhow::Ok(());
            }
            sleep(PROBE_INTERVAL).await;
        };
        let healthy = async {
            tokio::select! {
                alive = wait_for(ALIVE) => alive?,
                () = wait_idle(pid.as_raw() as u32) => anyhow::bail!(
                    "the new daemon hangs: it did not answer, and was idle for {IDLE_TIME_MAX:?}"
                ),
            }
            if self.needs_quorum { wait_for(paths::READY).await } else { Ok(()) }
        };
        timeout(self.start_time_max, healthy).await.unwrap_or_else(|_| {
            anyhow::bail!(
                "the new daemon was not healthy within {} s (conduct.upgrade.start-timeout)",
                self.start_time_max.as_secs_f32()
            )
        })
    }

    fn accept(&self) -> anyhow::Result<()> {
        let folder = self.folder();
        // After a crash before this write, the next start needs the fallback.
        folder.change_history(|history| {
            history.last.iter_mut().for_each(|it| it.state = UpgradeState::Done);
            history.previous.take_if(|_| self.is_new_program);
        })?;
        if !self.is_new_program {
            return Ok(());
        }
        let kept = std::fs::rename(folder.fallback(), folder.previous());
        kept.context("could not keep the previous program")?;
        folder.change_history(|it| it.previous = it.last.as_ref().map(|last| last.from.clone()))
    }

    /// Puts the old program back from `old`, if it was replaced. Returns a path at which it can be run.
    fn restore(&self, reason: &str, old: Option<&Path>) -> PathBuf {
        tracing::error!(reason, "upgrade failed, daemon goes back");
        let folder = self.folder();
        let restored = old.map_or(Ok(()), |old| install(old, &self.program));
        let (reason, old) = match restored {
            Ok(()) => (reason.to_owned(), self.program.clone()),
            Err(error) => {
                let advice = format!("{error:#}; install a working version before the next start");
                tracing::error!(error = advice, "old program not restored");
                (format!("{reason}; {advice}"), folder.fallback())
            }
        };
        if let Err(error) = folder.record_failure(&reason) {
            tracing::error!(error = format!("{error:#}"), "failed upgrade not recorded");
        }
        old
    }
}
