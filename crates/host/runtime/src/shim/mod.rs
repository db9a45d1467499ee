//! [`Shim`], the supervisor process of one instance. It must outlive the daemon, so it has one
//! thread, no async runtime, and needs only its run folder.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use checks::Checks;
use children::{Children, Ended, Starter};
use conduct_helper::channel::Connection;
use conduct_helper::isolation::Isolation;
use conduct_helper::process::{detach, report, set_oom_score};
use conduct_helper::socket::{self, SocketKind};
use conduct_model::runtime::{ExitStatus, Health, StopStage};
use conduct_model::{ReloadSignal, SortedSet};
use conduct_network::enter_own_network;
use conduct_volumes::{CopyLock, VolumeLock};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use output::Output;

use crate::cgroup::{Cgroups, MemoryAlarm};
use crate::error::RuntimeError;
use crate::folder::{RunFolder, read_json, write_json};
use crate::health::CheckKind;
use crate::lease::{Lease, Stamps, TERM_MILLIS};
use crate::pause::Paused;
use crate::processes::{listed_children, supervised};
use crate::protocol::{ComponentSpec, ExitRecord, FromShim, Hold, ShimSpec, ShimStart, ToShim};
use crate::secrets::remove_secrets;
use crate::shim::clock::{boot_millis, wall_millis};

mod checks;
mod children;
pub(crate) mod clock;
mod output;

pub use checks::read_checks;
pub(crate) use children::limit_process;

/// After an alarm of the kernel, its count of out-of-memory kills is checked this often, with this time
/// between two checks.
const MEMORY_CHECKS: u8 = 3;
const MEMORY_CHECK_MILLIS: u64 = 1000;

const SHIM_OOM_SCORE: i32 = -800;

/// Time between two SIGKILLs, until all processes have ended.
const KILL_RETRY_MILLIS: u64 = 50;

/// A stop in progress.
#[derive(Clone, Copy)]
struct Stopping {
    kill_at: u64,
    stage: StopStage,
}

/// Runs the instance in this folder to its end.
pub(crate) fn shim_main(folder: PathBuf) -> ExitCode {
    let folder = RunFolder::at(folder);
    match Shim::start(folder) {
        Ok(shim) => shim.run(),
        Err(why) => {
            report(&ShimStart::Failed(why.with_causes()));
            ExitCode::FAILURE
        }
    }
}

struct Shim {
    folder: RunFolder,
    groups: Cgroups,
    isolation: Option<Isolation>,
    volume_locks: Vec<CopyLock>,
    spec: ShimSpec,
    children: Children,
    /// The components that wait for others before they start.
    waiting: Vec<ComponentSpec>,
    checks: Checks,
    is_ready_without_signal: bool,
    output: Output,
    daemons: DaemonConnections,
    signals: SignalFd,
    lease: Option<Lease>,
    stopping: Option<Stopping>,
    paused: Option<Paused>,
    grace_millis: u64,
    started: bool,
    /// Whether the result of the start was reported.
    start_is_reported: bool,
    hold_is_reported: bool,
    by_lease: bool,
    by_shutdown: bool,
    is_out_of_disk: bool,
    memory_limit_bytes: Option<u64>,
    /// Exit status of the component that ended the instance, and when.
    first_exit: Option<(ExitStatus, u64)>,
    memory_kills: u64,
    last_memory_kills: Option<u64>,
    memory_checked_at: u64,
    memory_checks_left: u8,
    /// `None`: the checks never end.
    memory_alarm: Option<MemoryAlarm>,
}

impl Shim {
    fn start(folder: RunFolder) -> Result<Shim, RuntimeError> {
        let spec = read_spec(&folder)?;
        let failed = |what| RuntimeError::file(what, folder.path());
        detach().map_err(failed("detach the shim of"))?;
        let volume_locks =
            spec.volume_locks.iter().map(VolumeLock::take).collect::<Result<_, _>>()?;
        let signals = block_signals().map_err(failed("watch signals for"))?;
        nix::sys::prctl::set_child_subreaper(true)
            .map_err(|errno| failed("become the reaper of")(errno.into()))?;
        let _ = set_oom_score(SHIM_OOM_SCORE);
        let groups = Cgroups::from_paths(spec.cgroups.clone(), spec.cgroups_aside.clone());
        write_json(&folder.shim_pid(), &std::process::id())?;
        if let Some(network) = &spec.network {
            let runs = folder.path().parent().unwrap_or(folder.path());
            enter_own_network(runs, network).map_err(RuntimeError::Network)?;
            network.set_sysctls().map_err(RuntimeError::Shim)?;
        }
        // Init is a copy of this process. It must not inherit the socket and the log.
        let isolation = spec.isolation.as_ref().filter(|_| has_scripts(&spec));
        let isolation = isolation.map(Isolation::create).transpose();
        let isolation = isolation.map_err(RuntimeError::Isolation)?;
        if let Some(isolation) = &isolation {
            write_json(&folder.init_pid(), &isolation.init_pid())?;
        }
        let daemons = DaemonConnections::listen(&folder.socket())?;
        let mut shim = Shim {
            output: Output::open(&folder.logs())?,
            memory_kills: groups.out_of_memory_kills(),
            memory_alarm: groups.memory_alarm(),
            folder,
            groups,
            isolation,
            volume_locks,
            children: Children::default(),
            waiting: spec.components.iter().filter(|it| !it.after.is_empty()).cloned().collect(),
            checks: Checks::default(),
            is_ready_without_signal: spec.is_ready_without_signal,
            daemons,
            signals,
            lease: lease_of(&spec)?,
            stopping: None,
            paused: None,
            grace_millis: spec.grace_millis,
            started: false,
            start_is_reported: false,
            hold_is_reported: false,
            by_lease: false,
            by_shutdown: false,
            is_out_of_disk: false,
            memory_limit_bytes: spec.memory_limit_bytes,
            first_exit: None,
            last_memory_kills: None,
            memory_checked_at: 0,
            memory_checks_left: 0,
            spec,
        };
        if shim.spec.hold != Some(Hold::BeforeComponents) {
            shim.start_components()?;
        }
        Ok(shim)
    }

    fn start_components(&mut self) -> Result<(), RuntimeError> {
        let Shim { folder, spec, groups, isolation, output, .. } = self;
        let starter = Starter { folder, spec, groups, isolation: isolation.as_ref() };
        self.checks = Checks::start(&starter, output)
            .map_err(RuntimeError::file("start the checks of", folder.path()))?;
        self.children = Children::start(&starter, output)?;
        Ok(())
    }

    /// The instance has the start gate.
    fn end_hold(&mut self) -> Result<(), RuntimeError> {
        let hold = self.spec.hold;
        self.spec = ShimSpec { hold: None, ..read_spec(&self.folder)? };
        self.lease = lease_of(&self.spec)?;
        self.children.release();
        if hold == Some(Hold::BeforeComponents) { self.start_components() } else { Ok(()) }
    }

    const fn is_held(&self) -> bool {
        self.spec.hold.is_some()
    }

    fn run(mut self) -> ExitCode {
        self.report_ready();
        self.check_health(boot_millis());
        loop {
            self.wait();
            let now = boot_millis();
            self.output.read_pipes(now);
            self.reap(now);
            let (messages, has_closed) = self.daemons.receive();
            if has_closed {
                self.paused = None;
            }
            // Also report a start whose components have ended already.
            self.report_ready();
            if let Some((lease, stamps)) = self.lease.as_mut().zip(self.daemons.stamps.take()) {
                lease.follow(stamps);
            }
            for message in messages {
                self.handle(message, now);
            }
            // Only the daemon that has started this shim can end its hold.
            if self.is_held() && self.daemons.input.is_none() {
                self.stop(0, now);
            }
            self.continue_pause(now);
            self.check_health(now);
            // A new daemon must see the effect of messages that an earlier one sent.
            let status = self.status();
            if self.daemons.accept(&status) {
                if self.started && self.checks.health() == Health::Bad {
                    self.daemons.send(&FromShim::Health(Health::Bad));
                }
                if self.checks.passed_names() != 0 {
                    self.daemons.send(&FromShim::Names(self.checks.passed_names()));
                }
            }

            self.check_lease(now);
            self.check_memory(now);
            if self.continue_stop(now) {
                return self.finish();
            }
        }
    }

    /// Reports once that all components run.
    fn report_ready(&mut self) {
        if self.is_held() {
            if !self.hold_is_reported && self.stopping.is_none() && self.children.are_held() {
                self.hold_is_reported = true;
                report(&ShimStart::Held);
            }
        } else if !self.start_is_reported && self.children.containers_are_created() {
            self.start_is_reported = true;
            report(&ShimStart::Ready { pid: self.children.main_pid() });
        }
    }

    fn status(&self) -> FromShim {
        FromShim::Status { pid: self.children.main_pid(), started: self.started }
    }

    /// Waits for input, signals, or the next timer.
    fn wait(&mut self) {
        let due = self.due().saturating_sub(boot_millis());
        let mut fds = vec![PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        fds.extend(self.output.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        fds.extend(self.daemons.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        fds.extend(self.checks.fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let lease = self.lease.as_ref().filter(|_| !self.by_lease);
        let lease = lease.and_then(|it| it.alarm(boot_millis()));
        fds.extend(lease.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        let alarm = self.memory_alarm.as_ref().filter(|_| self.memory_checks_left == 0);
        fds.extend(alarm.map(MemoryAlarm::poll_fd));
        let timeout = PollTimeout::try_from(due.min(60_000)).unwrap_or(PollTimeout::MAX);
        // An interrupted call needs no special handling: all sources are read next.
        let _ = poll(&mut fds, timeout);
        if alarm.is_some() && fds.last().and_then(PollFd::any) != Some(false) {
            self.memory_checks_left = MEMORY_CHECKS;
        }
        drop(fds);
        while let Ok(Some(signal)) = self.signals.read_signal() {
            // As its last step, systemd sends SIGTERM to all processes. An instance that exits now
            // has not completed its work.
            if signal.ssi_signo == Signal::SIGTERM as u32 && signal.ssi_pid == 1 {
                self.handle(ToShim::Shutdown, boot_millis());
            }
        }
    }

    fn due(&self) -> u64 {
        let mut due = self.output.due().unwrap_or(u64::MAX);
        if self.needs_memory_check() {
            due = due.min(self.memory_checked_at + MEMORY_CHECK_MILLIS);
        }
        if let Some(lease) = self.lease.as_ref().filter(|_| !self.by_lease) {
            due = due.min(lease.due(boot_millis()));
        }
        if let Some(paused) = &self.paused {
            due = due.min(paused.due(boot_millis()));
        }
        if let Some(stopping) = self.stopping {
            due = due.min(match stopping.stage {
                StopStage::Terminating => stopping.kill_at,
                StopStage::Killing => boot_millis() + KILL_RETRY_MILLIS,
            });
        }
        due
    }

    fn reap(&mut self, now: u64) {
        for ended in self.children.reap(&self.folder, self.spec.hold.is_some()) {
            self.report_failure(&ended);
            // A check that fails before the start signal fails the start. Later its end does not
            // matter, unless it reports that the component is dead.
            let is_good = ended.status.is_success() && ended.failure.is_none();
            let failed = !self.started && !is_good;
            let decides = ended.main || failed || ended.status.reports_not_alive();
            if decides && self.first_exit.is_none() {
                self.first_exit = Some((ended.status.exit(), wall_millis()));
                self.stop(self.grace_millis, now);
            }
        }
    }

    /// Reports a component that could not start, also in the log.
    fn report_failure(&mut self, ended: &Ended) {
        let why = match &ended.failure {
            None => return,
            Some(_) if self.is_held() && self.stopping.is_some() => return,
            Some(_) if self.by_lease => format!(
                "its lease ran out while its container was created: the daemon reported no contact \
                 with a quorum for {} s",
                TERM_MILLIS / 1000
            ),
            Some(_) if self.stopping.is_some() && self.first_exit.is_none() => {
                "it was stopped while its container was created".to_owned()
            }
            Some(failure) => failure.with_causes(),
        };
        self.fail_start(why);
    }

    fn fail_start(&mut self, why: String) {
        self.output.log(&why);
        self.is_ready_without_signal = false;
        if !self.start_is_reported {
            self.start_is_reported = true;
            report(&ShimStart::Failed(why));
        }
    }

    fn handle(&mut self, message: ToShim, now: u64) {
        match message {
            ToShim::Lease(stamp) => {
                if let Some(lease) = &mut self.lease {
                    lease.renew(stamp);
                }
            }
            // `DaemonConnections` has kept the file.
            ToShim::Stamps => {}
            ToShim::Start if !self.is_held() || self.stopping.is_some() => {}
            ToShim::Start => match self.end_hold() {
                Ok(()) => self.report_ready(),
                Err(why) => {
                    self.fail_start(why.with_causes());
                    self.stop(0, now);
                }
            },
            ToShim::Stop(grace) => {
                self.checks.log_waiting(&mut self.output);
                self.stop(grace, now);
            }
            ToShim::Started => self.started = self.waiting.is_empty(),
            // An instance that is ending anyway keeps its grace period and its reason.
            ToShim::OutOfDisk(_) | ToShim::Pause(_) | ToShim::Shutdown
                if self.stopping.is_some() => {}
            ToShim::Shutdown => {
                self.by_shutdown = true;
                self.stop(self.grace_millis, now);
            }
            ToShim::OutOfDisk(why) => {
                self.output.log(&why);
                self.is_out_of_disk = true;
                self.stop(0, now);
            }
            ToShim::Reload(signal) => self.children.signal_programs(match signal {
                ReloadSignal::Hup => Signal::SIGHUP,
                ReloadSignal::Usr1 => Signal::SIGUSR1,
                ReloadSignal::Usr2 => Signal::SIGUSR2,
            }),
            ToShim::Pause(millis) => {
                self.checks.excuse_next_failure();
                self.paused = Some(Paused::new(now, millis));
            }
        }
    }

    fn continue_pause(&mut self, now: u64) {
        let Some(mut paused) = self.paused.take().filter(|it| now < it.until) else {
            return;
        };
        if !paused.is_complete {
            let all = || self.groups.pids().into_iter().chain(supervised(&self.folder));
            paused.advance(|| self.without_helpers(all()), now);
            if paused.is_complete {
                self.daemons.send(&FromShim::Paused);
            }
        }
        self.paused = Some(paused);
    }

    /// The stop signal now, SIGKILL after `grace` milliseconds. Another call can only shorten this.
    fn stop(&mut self, grace: u64, now: u64) {
        self.paused = None;
        let kill_at = now.saturating_add(if self.is_held() { 0 } else { grace });
        match &mut self.stopping {
            Some(stopping) => stopping.kill_at = stopping.kill_at.min(kill_at),
            None => {
                self.stopping = Some(Stopping { kill_at, stage: StopStage::Terminating });
                self.checks.end();
                let Shim { folder, spec, groups, isolation, .. } = self;
                let starter = Starter { folder, spec, groups, isolation: isolation.as_ref() };
                self.children.send_stop_signals(&starter, &mut self.output);
                self.daemons.send(&FromShim::Stopping(StopStage::Terminating));
            }
        }
    }

    /// A failed start check ends the instance. A failed liveness check is only reported, so that the
    /// scheduler can replace one instance at a time.
    fn check_health(&mut self, now: u64) {
        if self.is_held() || !self.children.containers_are_created() {
            return;
        }
        if !self.started && self.is_ready_without_signal {
            self.checks.run(CheckKind::Start, &self.waiting, &mut self.output, now);
            if self.waiting.is_empty() && self.checks.has_started() {
                self.started = true;
                self.daemons.send(&FromShim::Started);
            } else if self.checks.health() == Health::Bad && self.stopping.is_none() {
                // The status of a `check` component that gives up.
                self.first_exit = Some((ExitStatus::Code(1), wall_millis()));
                self.stop(self.grace_millis, now);
            } else if self.stopping.is_none() {
                self.start_waiting(now);
            }
        }
        if self.started && self.checks.run(CheckKind::Liveness, &[], &mut self.output, now) {
            self.daemons.send(&FromShim::Health(self.checks.health()));
        }
        if self.checks.run_names(&mut self.output, now) {
            self.daemons.send(&FromShim::Names(self.checks.passed_names()));
        }
        self.checks.save(&self.folder, &mut self.output);
    }

    /// Starts the next component whose wait is over.
    fn start_waiting(&mut self, now: u64) {
        let is_up = |name: &String| {
            self.waiting.iter().all(|it| it.name != *name) && self.checks.has_passed(name)
        };
        let Some(at) = self.waiting.iter().position(|it| it.after.iter().all(is_up)) else {
            return;
        };
        let component = self.waiting.remove(at);
        let starter = Starter {
            folder: &self.folder,
            spec: &self.spec,
            groups: &self.groups,
            isolation: self.isolation.as_ref(),
        };
        if let Err(why) = self.children.start_component(&starter, &component, &mut self.output) {
            self.output.log(&why.with_causes());
            self.is_ready_without_signal = false;
            self.first_exit = Some((ExitStatus::Code(1), wall_millis()));
            self.stop(self.grace_millis, now);
        }
    }

    fn check_lease(&mut self, now: u64) {
        let Some(lease) = &mut self.lease else { return };
        let (ends, kill_at) = (lease.has_ended(now), lease.kill_at());
        if ends && !self.by_lease {
            self.by_lease = true;
            self.stop(kill_at.saturating_sub(now), now);
        }
    }

    fn needs_memory_check(&self) -> bool {
        (self.memory_checks_left > 0 || self.memory_alarm.is_none())
            && !self.groups.paths.is_empty()
            && self.first_exit.is_none()
    }

    fn check_memory(&mut self, now: u64) {
        if !self.needs_memory_check() || now < self.memory_checked_at + MEMORY_CHECK_MILLIS {
            return;
        }
        self.memory_checked_at = now;
        self.memory_checks_left = match self.memory_alarm.as_ref().is_some_and(MemoryAlarm::reset) {
            true => MEMORY_CHECKS,
            false => self.memory_checks_left.saturating_sub(1),
        };
        // The kernel counts a kill before the process ends. Only if the main process still runs at
        // the next check was it a child.
        let kills = self.groups.out_of_memory_kills();
        if self.last_memory_kills.is_some_and(|last| last > self.memory_kills) {
            self.memory_kills = kills;
            self.daemons.send(&FromShim::ChildOutOfMemory);
        }
        self.last_memory_kills = Some(kills);
    }

    /// Continues a stop. Returns whether all processes have ended.
    fn continue_stop(&mut self, now: u64) -> bool {
        let Some(stopping) = self.stopping else {
            return false;
        };
        let remaining = self.remaining();
        if remaining.is_empty() && self.children.have_ended() {
            return true;
        }
        if now >= stopping.kill_at || self.children.have_ended() {
            if stopping.stage == StopStage::Terminating {
                self.stopping = Some(Stopping { stage: StopStage::Killing, ..stopping });
                self.daemons.send(&FromShim::Stopping(StopStage::Killing));
            }
            self.groups.kill();
            for pid in remaining {
                crate::processes::signal(pid, Signal::SIGKILL);
            }
        }
        false
    }

    /// All processes of the instance: those in its groups, and adopted ones.
    fn remaining(&self) -> SortedSet<u32> {
        let adopted = listed_children(std::process::id());
        self.without_helpers(self.groups.pids().into_iter().chain(adopted))
    }

    /// Leaves out the process that holds the isolation.
    fn without_helpers(&self, pids: impl Iterator<Item = u32>) -> SortedSet<u32> {
        let init = self.isolation.as_ref().map(Isolation::init_pid);
        pids.filter(|pid| Some(*pid) != init).collect()
    }

    /// Writes the exit record, where the daemon finds it now or later.
    fn finish(mut self) -> ExitCode {
        if let Some(isolation) = self.isolation.take() {
            isolation.end();
        }
        let (status, at_millis) = self.first_exit.unwrap_or((ExitStatus::Unknown, wall_millis()));
        let killed = matches!(status, ExitStatus::Signal(9) | ExitStatus::Code(137));
        let out_of_memory = killed && self.groups.out_of_memory_kills() > self.memory_kills;
        if out_of_memory {
            self.log_out_of_memory();
        }
        self.output.finish();
        let exit = ExitRecord {
            status,
            out_of_memory,
            out_of_disk: self.is_out_of_disk,
            at_millis,
            by_lease: self.by_lease,
            by_shutdown: self.by_shutdown,
            was_ready: self.started && self.is_ready_without_signal,
            output_dropped_bytes: self.output.dropped_bytes(),
        };
        self.children.delete_containers(&self.groups);
        self.volume_locks.clear();
        self.groups.remove();
        remove_secrets(&self.folder);
        let written = write_json(&self.folder.exit(), &exit);
        // The daemon reads the exit record when this connection ends.
        drop(self.daemons);
        let _ = std::fs::remove_file(self.folder.socket());
        match written {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        }
    }
}

impl Shim {
    /// Adds the reason to the instance's log.
    fn log_out_of_memory(&mut self) {
        let mebibytes = |bytes: u64| format!("{} MiB", bytes >> 20);
        let limit = match self.memory_limit_bytes {
            Some(bytes) => format!("its limit is {}", mebibytes(bytes)),
            None => "it had no limit".to_owned(),
        };
        let peak = self.groups.memory_peak_bytes();
        let peak = peak.map_or_else(String::new, |bytes| format!(", it used {}", mebibytes(bytes)));
        let text =
            format!("the instance ran out of memory and was killed by the kernel: {limit}{peak}");
        self.output.log(&text);
    }
}

fn lease_of(spec: &ShimSpec) -> Result<Option<Lease>, RuntimeError> {
    let lease = spec.lease_millis.map(Lease::new).transpose();
    lease.map_err(|why| RuntimeError::Shim(format!("could not create a timer: {why}")))
}

fn read_spec(folder: &RunFolder) -> Result<ShimSpec, RuntimeError> {
    read_json(&folder.shim_spec())?
        .ok_or_else(|| RuntimeError::Shim("shim.json is missing".to_owned()))
}

/// Containers have their own isolation, so an instance without scripts needs no other.
fn has_scripts(spec: &ShimSpec) -> bool {
    let has_script = |it: &ComponentSpec| {
        it.fixed_command.is_none() || it.probers.iter().any(|prober| prober.script.is_some())
    };
    spec.components.iter().any(has_script)
}

/// Turns signals into a readable file. SIGTERM and the like do not end the shim, which ends with its
/// instance.
fn block_signals() -> std::io::Result<SignalFd> {
    let mut mask = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
        mask.add(signal);
    }
    mask.thread_block()?;
    Ok(SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

/// Maximum number of connections: a daemon, its successor, and some reserve.
const CONNECTIONS_MAX: usize = 4;

pub(super) struct DaemonConnections {
    listener: UnixListener,
    connections: Vec<Connection>,
    /// Standard input. It has the renewals of the lease from before the
    /// daemon could connect.
    input: Option<Connection>,
    /// The latest lease file, until the lease takes it.
    stamps: Option<Stamps>,
}

impl DaemonConnections {
    pub(super) fn listen(path: &Path) -> Result<DaemonConnections, RuntimeError> {
        let failed = || RuntimeError::file("listen at", path);
        let listener = socket::listen(path, SocketKind::Stream).map_err(failed())?;
        let input = std::io::stdin().as_fd().try_clone_to_owned().and_then(Connection::nonblocking);
        let input = Some(input.map_err(failed())?);
        Ok(DaemonConnections { listener, connections: Vec::new(), input, stamps: None })
    }

    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let connections = self.connections.iter().chain(&self.input).map(AsFd::as_fd);
        std::iter::once(self.listener.as_fd()).chain(connections)
    }

    /// Also returns whether a connection has closed.
    pub(super) fn receive(&mut self) -> (Vec<ToShim>, bool) {
        let (mut messages, before) = (Vec::new(), self.connections.len());
        let mut collect = |message, file: Option<File>| match message {
            ToShim::Stamps => self.stamps = file.map(Stamps),
            message => messages.push(message),
        };
        self.input.take_if(|input| !input.drain(&mut collect));
        self.connections.retain(|connection| connection.drain(&mut collect));
        (messages, self.connections.len() < before)
    }

    /// Accepts new connections, and sends `status` as the first message. Returns whether there was one.
    pub(super) fn accept(&mut self, status: &FromShim) -> bool {
        let mut has_new = false;
        while let Ok((stream, _)) = self.listener.accept() {
            if self.connections.len() == CONNECTIONS_MAX {
                self.connections.remove(0);
            }
            if let Ok(connection) = Connection::nonblocking(stream)
                && connection.send(status, None).is_ok()
            {
                self.connections.push(connection);
                has_new = true;
            }
        }
        has_new
    }

    /// Sends a message to all daemons. A connection that does not accept it is closed.
    pub(super) fn send(&mut self, message: &FromShim) {
        self.connections.retain(|connection| connection.send(message, None).is_ok());
    }
}
