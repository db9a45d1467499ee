//! [`Children`]: the processes of an instance's components, from their start to their exit.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use conduct_helper::isolation::Isolation;
use conduct_helper::process::set_oom_score;
use conduct_helper::programs::{allow_reopening, memory_file};
use conduct_model::runtime::ExitStatus;
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigHandler, SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::setsid;

use crate::cgroup::Cgroups;
use crate::check::EXIT_NOT_ALIVE;
use crate::error::RuntimeError;
use crate::expansion::fixed_expansion;
use crate::folder::RunFolder;
use crate::processes::{
    INSTANCE_OOM_SCORE, INSTANCE_VARIABLE, handles_signal, signal, signal_by_number,
};
use crate::protocol::{ComponentSpec, ContainerSpec, Engine, Hold, ProberSpec, ShimSpec};
use crate::shim::output::Output;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Runs the component's program.
    Program,
    /// Creates the component's container, then ends.
    ContainerSetup,
}

struct Child {
    pid: u32,
    name: String,
    main: bool,
    role: Role,
    stop_signal: i32,
    is_container: bool,
    has_pre_stop: bool,
    /// The process that runs those hooks. The stop signal follows its end.
    pre_stop_pid: Option<u32>,
    /// It has created its container, and waits for the start gate.
    is_held: bool,
}

impl Child {
    /// In a container the first process stops the others, as in Docker, unless it would ignore the
    /// signal, as a shell does.
    fn send_stop_signal(&self) {
        if self.role == Role::ContainerSetup {
            self.signal_group(Signal::SIGTERM as i32);
        } else if self.is_container && handles_signal(self.pid, self.stop_signal) {
            signal_by_number(self.pid as i32, self.stop_signal);
        } else {
            self.signal_group(self.stop_signal);
        }
    }

    fn signal_group(&self, number: i32) {
        if !signal_by_number(-(self.pid as i32), number) {
            signal_by_number(self.pid as i32, number);
        }
    }
}

/// A component that ended.
pub(super) struct Ended {
    pub(super) main: bool,
    pub(super) status: Status,
    /// Why the component never ran.
    pub(super) failure: Option<RuntimeError>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Exited(i32),
    Signaled(i32),
}

impl Status {
    pub(super) fn is_success(self) -> bool {
        matches!(self, Status::Exited(0))
    }

    pub(super) fn reports_not_alive(self) -> bool {
        matches!(self, Status::Exited(code) if code == i32::from(EXIT_NOT_ALIVE))
    }

    pub(super) fn exit(self) -> ExitStatus {
        match self {
            Status::Exited(code) => ExitStatus::Code(code),
            Status::Signaled(number) => ExitStatus::Signal(number),
        }
    }

    fn describe(self) -> String {
        match self {
            Status::Exited(code) => {
                format!("the process that creates its container exited with status {code}")
            }
            Status::Signaled(number) => {
                format!("the process that creates its container was killed by signal {number}")
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Children {
    main_pid: u32,
    alive: Vec<Child>,
    containers: Vec<ContainerSpec>,
    /// Exits of unknown processes. They can be first processes of containers that are still being
    /// created.
    unclaimed_exits: Vec<(u32, Status)>,
}

impl Children {
    /// Starts the components that wait for no other. After an error none of them runs.
    pub(super) fn start(
        starter: &Starter<'_>,
        output: &mut Output,
    ) -> Result<Children, RuntimeError> {
        let spec = starter.spec;
        let mut children = Children::default();
        for component in spec.components.iter().filter(|it| it.after.is_empty()) {
            if let Err(why) = children.start_component(starter, component, output) {
                children.alive.iter().for_each(|it| it.signal_group(Signal::SIGKILL as i32));
                return Err(why);
            }
        }
        Ok(children)
    }

    pub(super) fn start_component(
        &mut self,
        starter: &Starter<'_>,
        component: &ComponentSpec,
        output: &mut Output,
    ) -> Result<(), RuntimeError> {
        let pid = starter
            .start(component, output)
            .map_err(RuntimeError::file("start", &component.script))?;
        if component.main && self.main_pid == 0 {
            self.main_pid = pid;
        }
        self.containers.extend(component.container.clone());
        self.alive.push(Child {
            pid,
            name: component.name.clone(),
            main: component.main,
            role: if creates_container(component) { Role::ContainerSetup } else { Role::Program },
            stop_signal: component.stop_signal.unwrap_or(Signal::SIGTERM as i32),
            is_container: creates_container(component),
            has_pre_stop: component.has_pre_stop,
            pre_stop_pid: None,
            is_held: false,
        });
        Ok(())
    }

    /// Process of the first main component, which users see.
    pub(super) fn main_pid(&self) -> u32 {
        self.main_pid
    }

    /// Whether all containers have been created.
    pub(super) fn containers_are_created(&self) -> bool {
        self.alive.iter().all(|child| child.role == Role::Program)
    }

    pub(super) fn are_held(&self) -> bool {
        self.alive.iter().all(|child| child.is_held)
    }

    /// Lets the containers start that were created ahead.
    pub(super) fn release(&mut self) {
        for child in &mut self.alive {
            if std::mem::take(&mut child.is_held) {
                signal(child.pid, Signal::SIGCONT);
            }
        }
    }

    pub(super) fn have_ended(&self) -> bool {
        self.alive.is_empty()
    }

    /// Signals each component, or starts its hooks that come before.
    pub(super) fn send_stop_signals(&mut self, starter: &Starter<'_>, output: &mut Output) {
        for child in &mut self.alive {
            if child.has_pre_stop && child.role == Role::Program {
                let mut helper = starter.helper("pre-stop");
                helper.arg(starter.folder.path()).arg(&child.name).stdin(Stdio::null());
                match starter.spawn(helper, None, output) {
                    Ok(pid) => child.pre_stop_pid = Some(pid),
                    Err(why) => {
                        output.log(&format!("could not run the hooks before the stop: {why}"));
                    }
                }
            }
            if child.pre_stop_pid.is_none() {
                child.send_stop_signal();
            }
        }
    }

    /// Signals the first process of each main component, but not its children.
    pub(super) fn signal_programs(&self, number: Signal) {
        for child in self.alive.iter().filter(|child| child.main && child.role == Role::Program) {
            signal(child.pid, number);
        }
    }

    /// Collects the exits of components, and of processes that they left.
    pub(super) fn reap(&mut self, folder: &RunFolder, is_held: bool) -> Vec<Ended> {
        let (mut ended, mut flags) = (Vec::new(), WaitPidFlag::WNOHANG);
        flags.set(WaitPidFlag::WUNTRACED, is_held);
        loop {
            let (pid, status) = match waitpid(None, Some(flags)) {
                Ok(WaitStatus::Stopped(pid, _)) => {
                    let held = self.alive.iter_mut().filter(|it| it.pid == pid.as_raw() as u32);
                    held.for_each(|child| child.is_held = true);
                    continue;
                }
                Ok(WaitStatus::Exited(pid, code)) => (pid, Status::Exited(code)),
                Ok(WaitStatus::Signaled(pid, number, _)) => (pid, Status::Signaled(number as i32)),
                Ok(WaitStatus::StillAlive) | Err(Errno::ECHILD) => break,
                Ok(_) | Err(_) => continue,
            };
            let pid = pid.as_raw() as u32;
            self.alive
                .iter()
                .filter(|it| it.pre_stop_pid == Some(pid))
                .for_each(Child::send_stop_signal);
            match self.alive.iter().position(|child| child.pid == pid) {
                None if !self.containers_are_created() => self.unclaimed_exits.push((pid, status)),
                None => {}
                Some(at) => {
                    let child = self.alive.swap_remove(at);
                    match child.role {
                        Role::Program => {
                            ended.push(Ended { main: child.main, status, failure: None });
                        }
                        Role::ContainerSetup => {
                            ended.extend(self.container_created(child, status, folder));
                        }
                    }
                }
            }
        }
        ended
    }

    /// Handles the end of a process that creates a container. The container's first process then
    /// represents the component. It can have ended already.
    fn container_created(
        &mut self,
        setup: Child,
        status: Status,
        folder: &RunFolder,
    ) -> Option<Ended> {
        let pid = std::fs::read_to_string(folder.container_pid(&setup.name));
        let pid = pid.ok().and_then(|text| text.trim().parse().ok());
        let Some(pid) = pid.filter(|_| status.is_success()) else {
            let reason = std::fs::read_to_string(folder.container_failure(&setup.name));
            return Some(Ended {
                main: setup.main,
                status,
                failure: Some(RuntimeError::Component {
                    component: setup.name,
                    why: reason.unwrap_or_else(|_| status.describe()),
                }),
            });
        };
        if setup.pid == self.main_pid {
            self.main_pid = pid;
        }
        if let Some(at) = self.unclaimed_exits.iter().position(|(exited_pid, _)| *exited_pid == pid)
        {
            let (_, status) = self.unclaimed_exits.swap_remove(at);
            return Some(Ended { main: setup.main, status, failure: None });
        }
        self.alive.push(Child { pid, role: Role::Program, ..setup });
        None
    }

    /// Removes all containers. Their processes must have ended.
    pub(super) fn delete_containers(&self, groups: &Cgroups) {
        for container in &self.containers {
            match &container.engine {
                // Only files are left when the groups are those of the instance. A start of runc would
                // delay the replacement.
                Engine::Runc(runc)
                    if !groups.paths.is_empty()
                        && std::fs::remove_dir_all(runc.states.join(&container.id)).is_ok() => {}
                _ => container.delete(),
            }
        }
    }
}

/// Whether the component's first process creates a container and ends.
fn creates_container(component: &ComponentSpec) -> bool {
    let engine = component.container.as_ref().map(|container| &container.engine);
    matches!(engine, Some(Engine::Runc(_)))
}

/// Too small for a core dump, which would contain secrets. Unlike 0, this value also stops dumps that
/// the kernel would pass to a program.
const CORE_BYTES_MAX: u64 = 1;

/// Puts this process under the limits of an instance.
pub(crate) fn limit_process(groups: &Cgroups) -> io::Result<()> {
    groups.add_process(std::process::id())?;
    // Without the privilege to change the score, the child keeps its own.
    let _ = set_oom_score(INSTANCE_OOM_SCORE);
    let core_bytes = getrlimit(Resource::RLIMIT_CORE)?.1.min(CORE_BYTES_MAX);
    Ok(setrlimit(Resource::RLIMIT_CORE, core_bytes, core_bytes)?)
}

/// Starts the processes of components.
pub(super) struct Starter<'a> {
    pub(super) folder: &'a RunFolder,
    pub(super) spec: &'a ShimSpec,
    pub(super) groups: &'a Cgroups,
    pub(super) isolation: Option<&'a Isolation>,
}

impl Starter<'_> {
    fn start(&self, component: &ComponentSpec, output: &mut Output) -> io::Result<u32> {
        let mut script = self.script(&component.script);
        let Some(container) = &component.container else {
            script.stdin(Stdio::null());
            return self.spawn(script, self.isolation, output);
        };
        let expansion: Stdio = match &component.fixed_command {
            Some(args) => memory_file(&fixed_expansion(args, &self.spec.environment))?.into(),
            None => {
                let (from_script, to_helper) = io::pipe()?;
                script.stdin(to_helper);
                self.spawn(script, self.isolation, output)?;
                from_script.into()
            }
        };
        let mut helper = self.helper(match container.engine {
            Engine::Runc(_) if self.spec.hold == Some(Hold::AfterCreation) => "held-container",
            Engine::Runc(_) => "container",
            Engine::Docker(_) => "docker",
        });
        helper.arg(self.folder.path()).arg(&component.name).stdin(expansion);
        self.spawn(helper, None, output)
    }

    /// Returns the socket to the prober.
    pub(super) fn start_prober(
        &self,
        spec: &ProberSpec,
        output: &mut Output,
    ) -> io::Result<UnixStream> {
        let (mut command, isolation) = match &spec.script {
            Some(script) => (self.script(script), self.isolation),
            None => (self.helper("probe"), None),
        };
        let (own, of_prober) = UnixStream::pair()?;
        command.stdin(OwnedFd::from(of_prober));
        self.spawn(command, isolation, output).map(|_| own)
    }

    fn script(&self, path: &Path) -> Command {
        let mut script = Command::new("bash");
        script.arg(path).env_clear().envs(&self.spec.environment);
        script
    }

    /// A helper has the daemon's rights, so it gets no variable that a bundle can choose.
    fn helper(&self, mode: &str) -> Command {
        let is_safe = |name: &str| ["PATH", "HOME"].contains(&name);
        let variables = std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_safe));
        let mut helper = Command::new("/proc/self/exe");
        helper.arg(mode).env_clear().envs(variables);
        helper.envs(self.spec.environment.get_key_value(INSTANCE_VARIABLE));
        helper
    }

    #[expect(
        unsafe_code,
        reason = "a child must be in its groups before it runs a line of its own"
    )]
    fn spawn(
        &self,
        mut command: Command,
        isolation: Option<&Isolation>,
        output: &mut Output,
    ) -> io::Result<u32> {
        let (stdout, stderr) = output.pipes()?;
        allow_reopening(&stdout)?;
        allow_reopening(&stderr)?;
        command.stdout(stdout).stderr(stderr);
        let groups = self.groups.clone();
        let limit = move || limit_process(&groups);
        let detach = || {
            SigSet::empty().thread_set_mask()?;
            // A daemon that was started with `nohup` or `&` ignores these, but they can be stop signals.
            for number in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT] {
                // SAFETY: no handler is installed.
                unsafe { nix::sys::signal::signal(number, SigHandler::SigDfl) }?;
            }
            Ok(setsid().map(drop)?)
        };
        // SAFETY: the shim has one thread, so nothing can hold a lock that the child would wait for.
        unsafe { command.pre_exec(detach) };
        match isolation {
            Some(isolation) => isolation.entrance.spawn(command, limit),
            // SAFETY: as above.
            None => Ok(unsafe { command.pre_exec(limit) }.spawn()?.id()),
        }
    }
}
