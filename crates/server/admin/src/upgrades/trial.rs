//! Trial run of a new binary or new settings, with automatic rollback.
//!
//! The daemon stops and re-executes its own binary as a supervisor that holds only the listening
//! sockets. The supervisor starts the new daemon as a child, with the real state and real traffic.
//! If the child becomes healthy, the supervisor stops it and executes the new binary. Otherwise it
//! kills the child and executes the old binary with the old settings.
//!
//! The process that the service manager or container runtime watches therefore never exits, and
//! never runs a binary that is untested on this node. Meanwhile, clients wait in the listen
//! backlog.
//!
//! If the process does die during a trial, for example in a power loss, the next start rolls back.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::Context;
use conduct_api::{BinaryInfo, Upgrade, UpgradeState, paths};
use conduct_base::app::App;
use conduct_base::log;
use conduct_base::process::{Signals, notify_service_manager};
use conduct_base::settings::Settings;
use conduct_base::sockets::{SOCKETS_VARIABLE, get_from_daemon};
use conduct_base::state_dir::daemon_pid;
use conduct_client::file_digest;
use conduct_model::ProjectName;
use conduct_runtime::listed_children;
use nix::fcntl::Flock;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::files::{CURRENT_EXE, UpgradeDir, install, is_running, linked_state_dir};
use super::keeper::LeaseKeeper;
use super::versions;

/// Environment variable that passes the upgrade state (a [`Handover`]) across `exec` as JSON.
/// Normally the same daemon version writes and reads it. When rolling back after a crash, the new
/// version writes it for the old one.
pub const HANDOVER_VARIABLE: &str = "CONDUCT_HANDOVER";
/// Environment variable that marks the trial run of a new daemon during an upgrade. If startup
/// fails, the daemon writes the error to the file named by this variable. Must be stable across
/// versions.
pub const TRIAL_VARIABLE: &str = "CONDUCT_TRIAL";

/// Path of the liveness endpoint, which succeeds whenever the daemon is running, even without
/// quorum.
pub const LIVENESS_PATH: &str = "/healthz";

/// How long an upgraded daemon must keep running after it first becomes healthy, before the upgrade
/// is accepted.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);
/// An upgraded daemon is considered hung once it has been unresponsive for this long and has used
/// no CPU or disk. Kept short, because clients are blocked in the meantime.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the parts of an upgrade other than testing the new daemon: shutdowns, file
/// copies and restarts.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(600);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const INTERRUPTED: &str = "the daemon or its machine stopped during the upgrade";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Trial {
    /// Install path of the new binary.
    pub(super) program: PathBuf,
    pub(super) state_dir: PathBuf,
    /// Whether the new daemon must reach quorum to count as healthy. Set if the old daemon had
    /// quorum.
    pub(super) needs_quorum: bool,
    pub(super) start_time_max: Duration,
    /// Whether this upgrade replaces the daemon binary, as opposed to only changing the settings.
    pub(super) is_new_binary: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Stage {
    /// This process renews instance leases while the daemon is down. It is a child of the old
    /// daemon and runs for the whole upgrade.
    KeepLeases(LeaseKeeper),
    Supervise,
    /// This process is the child of the upgrade supervisor, and is about to execute the new daemon
    /// binary for its trial run.
    StartChild,
    /// This process is the old daemon version, restarted because the new one failed its trial run.
    Fallback,
}

/// State passed across `exec` to the next stage of an upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    /// PID of the daemon that this upgrade state is meant for. Other processes that inherit the
    /// state through the environment ignore it.
    pid: u32,
    stage: Stage,
    trial: Trial,
}

impl Handover {
    pub fn from_env() -> Option<Handover> {
        let handover: Handover =
            serde_json::from_str(&std::env::var(HANDOVER_VARIABLE).ok()?).ok()?;
        // Skip the PID check for child stages: an orphaned child must not start as a regular
        // daemon.
        let is_child = matches!(handover.stage, Stage::StartChild | Stage::KeepLeases(_));
        (is_child || handover.pid == std::process::id()).then_some(handover)
    }

    /// Returns the path of the last known good settings.
    pub fn settings_file(&self) -> PathBuf {
        self.trial.dir().fallback_settings()
    }

    pub fn binary(&self) -> &Path {
        &self.trial.program
    }

    /// Runs this upgrade stage. Returns the exit status, or `None` if the process should continue
    /// as a regular daemon.
    pub fn run_stage(&self) -> anyhow::Result<Option<ExitCode>> {
        match &self.stage {
            Stage::KeepLeases(keeper) => {
                let timeout = 2 * self.trial.start_time_max + HANDOVER_TIMEOUT;
                if let Err(error) = keeper.run(&self.trial.state_dir, self.pid, timeout) {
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

pub(super) fn is_trial_run() -> bool {
    std::env::var_os(TRIAL_VARIABLE).is_some()
}

/// Fails the trial run of a binary that cannot read all projects, unless it is a newer version and
/// therefore no worse than its predecessor. With such a binary on every voter, the affected projects
/// would not recover from failures.
pub(super) async fn check_downgrade(app: App) {
    let history = UpgradeDir::new(&app.settings.state_dir).history().unwrap_or_default();
    let version = |binary: &BinaryInfo| versions::parse(&binary.version).ok();
    let may_be_older =
        |last: &Upgrade| last.to != last.from && version(&last.to) <= version(&last.from);
    if !history.last.as_ref().is_some_and(may_be_older) {
        return;
    }

    let mut views = app.node.views();
    let Ok(view) = views.wait_for(|view| !view.projects_on_hold.is_empty()).await else { return };
    let projects = Vec::from_iter(view.projects_on_hold.iter().map(ProjectName::as_str)).join(", ");
    report_error(&anyhow::anyhow!(
        "these projects or their history use features of a newer version: {projects}\n\
         remove them with conduct down --purge, which keeps only named volumes, and redeploy them after the downgrade"
    ));
    log::flush();
    std::process::exit(1);
}

/// Returns the last upgrade if it is unfinished and no process is working on it.
fn lock_interrupted_upgrade(state_dir: &Path) -> anyhow::Result<Option<(Upgrade, Flock<File>)>> {
    let dir = UpgradeDir::new(state_dir);
    // An unreadable history must not prevent startup. The error is logged later.
    let last = dir.history().unwrap_or_default().last;
    let Some(last) =
        last.filter(|upgrade| upgrade.state == UpgradeState::Running && !is_trial_run())
    else {
        return Ok(None);
    };
    let (Some(lock), None) = (dir.lock_trial()?, daemon_pid(state_dir)?) else {
        return Ok(None);
    };
    Ok(Some((last, lock)))
}

/// Reinstalls the old binary at `binary` after an interrupted upgrade. The systemd unit runs this in
/// the old binary, because the new one may be unable to start. The daemon then records the failure.
pub fn restore_binary(binary: &Path) -> anyhow::Result<()> {
    let Some(state_dir) = linked_state_dir(binary) else { return Ok(()) };
    let Some((last, _lock)) = lock_interrupted_upgrade(&state_dir)? else { return Ok(()) };
    // The operator may have installed another binary since.
    if file_digest(binary)?.0.to_string() == last.to.digest {
        install(&UpgradeDir::new(&state_dir).fallback(), binary)?;
    }
    Ok(())
}

/// Returns the last known good settings file if [`restore_binary`] has just reinstalled this binary.
/// Nodes can share a binary, so the state directory must match, unless `configured` cannot tell it.
pub fn restored_settings(
    configured: impl FnOnce() -> Option<Settings>,
) -> anyhow::Result<Option<PathBuf>> {
    let binary = std::env::current_exe().context("could not locate the conductd binary")?;
    let is_own = |dir: &PathBuf| configured().is_none_or(|settings| settings.state_dir == *dir);
    let Some(state_dir) = linked_state_dir(&binary).filter(is_own) else { return Ok(None) };
    let Some((last, _lock)) = lock_interrupted_upgrade(&state_dir)? else { return Ok(None) };
    let is_restored = file_digest(&binary)?.0.to_string() == last.from.digest;
    Ok(is_restored.then(|| UpgradeDir::new(&state_dir).fallback_settings()))
}

/// Rolls back an upgrade if the previous daemon process died partway through it. The rollback
/// executes the old binary with the old settings.
pub fn roll_back_after_crash(binary: &Path, settings: &Settings) -> anyhow::Result<()> {
    let state_dir = settings.state_dir.clone();
    let dir = UpgradeDir::new(&settings.state_dir);
    let Some((last, _lock)) = lock_interrupted_upgrade(&state_dir)? else { return Ok(()) };

    let is_new_binary = last.to != last.from;
    // There is nothing to roll back if the new binary was never installed or the operator has since
    // replaced it.
    let is_installed = file_digest(binary)?.0.to_string() == last.to.digest;
    if !is_installed || !is_new_binary && last.settings.is_empty() {
        return Ok(());
    }

    let program = binary.to_owned();
    let start_time_max = settings.upgrade_start_timeout;
    let trial = Trial { program, state_dir, needs_quorum: false, start_time_max, is_new_binary };
    let old = trial.roll_back(INTERRUPTED, is_new_binary.then(|| dir.fallback()).as_deref());
    match exec(&mut trial.command(&old, Stage::Fallback))? {}
}

/// Returns whether any thread of the process or its descendants is runnable or blocked on disk I/O.
fn is_busy(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut stats =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    stats.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'D'])))
        || listed_children(pid).into_iter().any(is_busy)
}

/// Waits until the process has been idle for a total of [`IDLE_TIMEOUT`]. A slow but busy process
/// does not count as idle.
async fn wait_idle(pid: u32) {
    let mut idle = Duration::ZERO;
    while idle < IDLE_TIMEOUT {
        let before = Instant::now();
        sleep(PROBE_INTERVAL).await;
        if !is_busy(pid) {
            // Cap the increment: a longer gap means that this process, or the whole machine, was
            // stalled too.
            idle += before.elapsed().min(2 * PROBE_INTERVAL);
        }
    }
}

/// Reports a fatal error to the upgrade supervisor, if there is one.
pub fn report_error(error: &anyhow::Error) {
    if let Some(file) = std::env::var_os(TRIAL_VARIABLE) {
        // Best effort, since the error is also logged.
        let _ = std::fs::write(file, format!("{error:#}"));
    }
}

/// Builds a command that runs `binary` with the arguments of this process.
pub(super) fn reexec_command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.args(std::env::args_os().skip(1)).env_remove(HANDOVER_VARIABLE);
    command
}

/// Flushes the log and replaces the process image. The PID, child processes and open sockets are
/// preserved.
pub(super) fn exec(command: &mut Command) -> anyhow::Result<!> {
    log::flush();
    let error = command.exec();
    Err(error).with_context(|| format!("could not run {}", command.get_program().display()))
}

/// Returns whether the daemon running in `state_dir` responds to `GET path` with 200.
pub fn probe_daemon(state_dir: &Path, path: &str) -> bool {
    get_from_daemon(state_dir, path).is_ok()
}

impl Trial {
    fn dir(&self) -> UpgradeDir {
        UpgradeDir::new(&self.state_dir)
    }

    fn command(&self, binary: &Path, stage: Stage) -> Command {
        let handover = Handover { pid: std::process::id(), stage, trial: self.clone() };
        let handover =
            serde_json::to_string(&handover).expect("paths from the settings are valid UTF-8");
        let mut command = reexec_command(binary);
        command.arg0(&self.program).env(HANDOVER_VARIABLE, handover);
        command
    }

    pub(super) fn supervisor(&self) -> Command {
        self.command(CURRENT_EXE.as_ref(), Stage::Supervise)
    }

    /// Spawns the helper process that renews instance leases during the upgrade. The daemon reaps
    /// it after re-executing itself.
    pub(super) fn start_keeper(&self, keeper: LeaseKeeper) -> std::io::Result<()> {
        let mut command = self.command(CURRENT_EXE.as_ref(), Stage::KeepLeases(keeper));
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).spawn().map(drop)
    }

    fn start_child(&self, supervisor: u32) -> anyhow::Result<!> {
        // A daemon that outlives a killed supervisor would keep the next daemon from starting.
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        let parent = std::os::unix::process::parent_id();
        anyhow::ensure!(parent == supervisor, "the upgrade supervisor has exited");

        let sockets = std::env::var(SOCKETS_VARIABLE)?;
        let sockets = sockets.split_once(':').map_or("", |(_, sockets)| sockets);
        let sockets = format!("{}:{sockets}", std::process::id());
        exec(reexec_command(&self.program).env(SOCKETS_VARIABLE, sockets))
    }

    fn supervise(&self) -> anyhow::Result<ExitCode> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut is_stopped = false;
        let _lock = self.dir().lock_trial();

        let outcome = runtime.block_on(async {
            let mut signals = Signals::listen()?;
            // Without a handler, the SIGUSR2 of another upgrade request would terminate this
            // process.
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
            // `kill` also waits for the child to exit, which releases the state directory lock.
            child.kill().await.context("could not kill the new daemon").and(outcome)
        });
        runtime.shutdown_background();

        let error = match outcome {
            Ok(()) => {
                if let Err(error) = self.accept() {
                    tracing::error!(error = format!("{error:#}"), "failed to complete the upgrade");
                }
                let Err(error) = exec(&mut reexec_command(&self.program));
                error
            }
            Err(error) => error,
        };

        let old = (!is_running(&self.program)).then_some(CURRENT_EXE.as_ref());
        let old = self.roll_back(&format!("{error:#}"), old);
        if is_stopped {
            Ok(ExitCode::SUCCESS)
        } else {
            match exec(&mut self.command(&old, Stage::Fallback))? {}
        }
    }

    fn spawn_child(&self) -> anyhow::Result<Child> {
        let error_file = self.dir().trial_error();
        std::fs::write(&error_file, "")?;
        let mut command = self.command(CURRENT_EXE.as_ref(), Stage::StartChild);
        // Only this process may notify the service manager.
        command.env(TRIAL_VARIABLE, error_file).env_remove("NOTIFY_SOCKET");
        tokio::process::Command::from(command).spawn().context("could not start the new daemon")
    }

    /// Checks that the new daemon on trial becomes healthy, stays healthy, and exits cleanly on
    /// SIGTERM.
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
                let message = std::fs::read_to_string(self.dir().trial_error()).unwrap_or_default();
                let detail = if message.is_empty() { message } else { format!(": {message}") };
                anyhow::bail!("the new daemon exited with {}{detail}", status?);
            }
        }

        kill(pid, Signal::SIGTERM)?;
        let status = timeout(STOP_TIMEOUT, child.wait()).await;
        let status = status.ok().with_context(|| {
            format!("the new daemon did not stop within {STOP_TIMEOUT:?} after SIGTERM")
        })??;
        anyhow::ensure!(status.success(), "the new daemon exited with {status}");
        Ok(())
    }

    async fn wait_healthy(&self, pid: Pid) -> anyhow::Result<()> {
        let wait_for = async |path: &'static str| loop {
            let state_dir = self.state_dir.clone();
            if conduct_io::tasks::spawn_blocking(move || probe_daemon(&state_dir, path)).await? {
                return anyhow::Ok(());
            }
            sleep(PROBE_INTERVAL).await;
        };

        let healthy = async {
            tokio::select! {
                alive = wait_for(LIVENESS_PATH) => alive?,
                () = wait_idle(pid.as_raw() as u32) => anyhow::bail!(
                    "the new daemon hangs: it did not respond, and was idle for {IDLE_TIMEOUT:?}"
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
        let dir = self.dir();
        // Record success before moving the fallback binary, which is still needed after a crash up
        // to this point.
        dir.update_history(|history| {
            history.last.iter_mut().for_each(|last| last.state = UpgradeState::Done);
            history.previous.take_if(|_| self.is_new_binary);
        })?;
        if !self.is_new_binary {
            return Ok(());
        }

        let result = std::fs::rename(dir.fallback(), dir.previous());
        result.context("could not keep the previous binary")?;
        dir.update_history(|history| {
            history.previous = history.last.as_ref().map(|last| last.from.clone());
        })
    }

    /// Reinstalls the old binary from `old`, if given, and records the failure. Returns a path from
    /// which the old binary can be executed.
    fn roll_back(&self, reason: &str, old: Option<&Path>) -> PathBuf {
        tracing::error!(reason, "upgrade failed, rolling back");
        let dir = self.dir();
        let restored = old.map_or(Ok(()), |old| install(old, &self.program));
        let (reason, old) = match restored {
            Ok(()) => (reason.to_owned(), self.program.clone()),
            Err(error) => {
                let hint = format!("{error:#}; install a working version before the next start");
                tracing::error!(error = hint, "failed to restore the old binary");
                (format!("{reason}; {hint}"), dir.fallback())
            }
        };

        if let Err(error) = dir.record_failure(&reason) {
            tracing::error!(error = format!("{error:#}"), "could not record the failed upgrade");
        }
        old
    }
}
