//! The `enter` helper process, which runs a `conduct exec` or `conduct cp` session inside an
//! instance. The user's command gets no more privileges than the application itself could have.
//!
//! An instance cannot exit until all of its processes have been reaped, including this command. The
//! helper therefore stays outside the instance, where it survives the instance's shutdown and can
//! reap the command.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use conduct_api::{ExecOptions, SessionAction, SessionRequest, TerminalSize};
use conduct_helper::isolation::NamespaceSpawner;
use conduct_helper::subprocess::allow_reopening;
use conduct_image::copy::{pack, unpack};
use conduct_network::Namespaces;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{self, Gid, Uid, alarm, geteuid};
use rustix::process::{self, WaitOptions};

use crate::cgroup::Cgroups;
use crate::container::{Plan, exec_process};
use crate::hangup::{GRACE_SECONDS, hang_up};
use crate::processes::{is_shim, listed_children, parse_signal, signal_by_number, supervised_pids};
use crate::protocol::{ComponentSpec, ContainerSpec, Engine, ShimSpec, ToShim};
use crate::run_directory::{RunDir, read_json};
use crate::shim::limit_process;
use crate::usage::read_field;

/// Environment variable that carries the [`SessionRequest`] as JSON. A command-line argument would
/// be visible to every user on the node.
pub(crate) const REQUEST_VARIABLE: &str = "CONDUCT_SESSION";

/// Authorizes a `conduct exec` or `conduct cp` session. Only administrators may enter an instance
/// that has host access.
pub(crate) fn check_role(dir: &RunDir, request: &SessionRequest) -> io::Result<()> {
    let spec: ShimSpec = read(&dir.shim_spec())?;
    let mut has_host_access = spec.isolation.is_none();
    for component in &spec.components {
        if let Some(ContainerSpec { engine: Engine::Runc(_), .. }) = component.container {
            has_host_access |=
                read::<Plan>(&dir.container_plan(&component.name))?.options.needs_admin;
        }
    }

    if has_host_access && !request.is_admin {
        return Err(io::Error::other(
            "the instance has host access, so entering it requires the admin role",
        ));
    }
    Ok(())
}

/// Records the client of a one-off job for the helper that creates its container.
pub(crate) fn prepare_attach(dir: &RunDir, terminal: Option<TerminalSize>) -> io::Result<()> {
    if !read::<ShimSpec>(&dir.shim_spec())?.waits_for_client || dir.attached_client().exists() {
        return Err(io::Error::other("the instance is not waiting for a client"));
    }
    fs::write(dir.attached_client(), serde_json::to_vec(&terminal)?)
}

pub(crate) fn kill_message(
    dir: RunDir,
    request: &SessionRequest,
    name: &str,
) -> io::Result<ToShim> {
    let signal = parse_signal(name).ok_or_else(|| {
        io::Error::other(format!("{name:.32} is not a signal; use one such as HUP or 15"))
    })?;
    Ok(ToShim::Kill { component: Target::find(dir, request)?.component.name, signal })
}

pub(crate) fn enter_main(dir: PathBuf) -> ExitCode {
    finish(
        read_request().and_then(|request| Target::find(RunDir::at(dir), &request)?.enter(&request)),
    )
}

/// Entry point of the `copy` helper process, which serves `conduct cp` from inside the sandbox of a
/// non-container component.
pub(crate) fn copy_main() -> ExitCode {
    finish(read_request().and_then(|request| copy(&request.action)))
}

/// Serves `conduct top`. Reading a command line can block, so the daemon must not do it.
fn print_processes(dir: &RunDir) -> io::Result<u8> {
    const COMMAND_BYTES_MAX: u64 = 4096;
    let describe = |pid: u32| {
        let field = |key| read_field(format!("/proc/{pid}/status"), key);
        let mut bytes = Vec::new();
        File::open(format!("/proc/{pid}/cmdline"))
            .ok()?
            .take(COMMAND_BYTES_MAX)
            .read_to_end(&mut bytes)
            .ok()?;
        let command = String::from_utf8_lossy(&bytes).trim_end_matches('\0').replace('\0', " ");
        Some((field("Uid:")?, pid, field("PPid:")?, command))
    };
    let processes: Vec<_> = supervised_pids(dir)
        .into_iter()
        .filter(|pid| !is_shim(*pid, dir.path()))
        .filter_map(describe)
        .collect();
    writeln!(io::stdout(), "{}", serde_json::to_string(&processes)?).map(|()| 0)
}

fn read_request() -> io::Result<SessionRequest> {
    Ok(serde_json::from_str(&std::env::var(REQUEST_VARIABLE).map_err(io::Error::other)?)?)
}

#[expect(clippy::print_stderr, reason = "stderr is forwarded to the client")]
fn finish(status: io::Result<u8>) -> ExitCode {
    ExitCode::from(status.unwrap_or_else(|error| {
        eprintln!("error: {}", error.to_string().split(" (os error").next().unwrap_or_default());
        1
    }))
}

/// The container or process of a running instance that `conduct exec` or `conduct cp` enters.
struct Target {
    dir: RunDir,
    spec: ShimSpec,
    component: ComponentSpec,
}

impl Target {
    fn find(dir: RunDir, request: &SessionRequest) -> io::Result<Target> {
        if supervised_pids(&dir).is_empty() {
            return Err(not_running_error());
        }

        let spec: ShimSpec = read(&dir.shim_spec())?;
        let components = || spec.components.iter().filter(|component| component.main);
        let is_requested = |component: &&ComponentSpec| {
            request.component.as_ref().is_none_or(|name| *name == component.name)
        };
        let Some(component) = components().find(is_requested).cloned() else {
            let names: Vec<&str> = components().map(|component| component.name.as_str()).collect();
            return Err(io::Error::other(format!(
                "the instance's components are: {}",
                names.join(", ")
            )));
        };
        Ok(Target { dir, spec, component })
    }

    fn enter(&self, request: &SessionRequest) -> io::Result<u8> {
        if request.action == SessionAction::Processes {
            return print_processes(&self.dir);
        }
        self.wait_for_container()?;
        let _client_fds = self.keep_client_fds_open(&request.action)?;
        if self.spec.network.is_some() {
            Namespaces::of_process(read(&self.dir.shim_pid())?)?.enter()?;
        }

        match (&request.action, &self.component.container) {
            (
                SessionAction::Exec { options, .. },
                None | Some(ContainerSpec { engine: Engine::Docker(_), .. }),
            ) if *options != ExecOptions::default() => Err(io::Error::other(
                "--detach, --user, --workdir and --env need a component with an image",
            )),
            (SessionAction::Exec { command, terminal, options }, Some(container)) => {
                self.run_in_container(container, command, options, terminal.is_some())
            }
            (SessionAction::Exec { command, terminal, .. }, None) => {
                let mut script = self.script();
                script.args(command).envs(terminal.map(|_| ("TERM", "xterm")));
                self.run_as_process(script, terminal.is_some())
            }
            (_, None) => {
                let mut script = self.script();
                script.arg(fs::read_link(self.dir.bin().join("check"))?).arg("copy");
                script.env(REQUEST_VARIABLE, serde_json::to_string(request)?);
                self.run_as_process(script, false)
            }
            (action, Some(ContainerSpec { engine: Engine::Runc(_), .. })) => {
                self.enter_container_as_root()?;
                copy(action)
            }
            (_, Some(_)) => Err(io::Error::other(
                "cp does not support components of type docker; use conduct exec with cat or tar",
            )),
        }
    }

    /// Waits for a container that is still being created, such as a sidecar that starts after its
    /// service.
    fn wait_for_container(&self) -> io::Result<()> {
        const TIMEOUT: Duration = Duration::from_secs(60);
        const POLL_INTERVAL: Duration = Duration::from_millis(50);

        let deadline = Instant::now() + TIMEOUT;
        while self.is_oci() && !self.dir.container_pid(&self.component.name).exists() {
            if self.dir.exit().exists() || Instant::now() >= deadline {
                return Err(not_running_error());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn is_oci(&self) -> bool {
        matches!(self.component.container, Some(ContainerSpec { engine: Engine::Runc(_), .. }))
    }

    /// Duplicates the daemon's end of an exec session's terminal or output pipes, so that it stays
    /// open if the daemon disconnects. Otherwise the OCI runtime would send SIGHUP or SIGPIPE to
    /// the command before [`hang_up`] can terminate it cleanly.
    ///
    /// In a terminal session, the daemon's end (the PTY master) arrives as stdin. This function
    /// replaces stdin with the PTY slave.
    fn keep_client_fds_open(&self, action: &SessionAction) -> io::Result<Vec<OwnedFd>> {
        let is_oci = self.is_oci();
        match action {
            SessionAction::Exec { terminal: Some(_), .. } => {
                let master = io::stdin().as_fd().try_clone_to_owned()?;
                unistd::dup2_stdin(io::stdout())?;
                Ok(if is_oci { vec![master] } else { Vec::new() })
            }
            SessionAction::Exec { .. } if is_oci => Ok(vec![
                File::open("/proc/self/fd/1")?.into(),
                File::open("/proc/self/fd/2")?.into(),
            ]),
            _ => Ok(Vec::new()),
        }
    }

    fn script(&self) -> Command {
        let mut script = Command::new("bash");
        script
            .arg(self.dir.exec_script(&self.component.name))
            .env_clear()
            .envs(&self.spec.environment);
        script
    }

    #[expect(unsafe_code, reason = "the child must join its cgroups before exec")]
    fn run_as_process(&self, mut script: Command, has_terminal: bool) -> io::Result<u8> {
        let signals = detach(&mut script, has_terminal)?;
        let groups = self.groups();
        let limit = move || limit_process(&groups);
        let pid = match &self.spec.isolation {
            Some(isolation) => {
                let entrance =
                    NamespaceSpawner::open(self.read_pid(&self.dir.init_pid())?, isolation.user)?;
                match entrance.spawn(script, limit) {
                    Ok(pid) => pid,
                    // If the instance exits just then, the command can run although its PID was
                    // never reported. It must still be reaped.
                    Err(error) => listed_children(std::process::id()).pop().ok_or(error)?,
                }
            }
            // SAFETY: this process has one thread, so no lock is held in the child.
            None => unsafe { script.pre_exec(limit) }.spawn()?.id(),
        };
        wait(&signals, pid, || None)
    }

    fn run_in_container(
        &self,
        container: &ContainerSpec,
        command: &[String],
        options: &ExecOptions,
        has_terminal: bool,
    ) -> io::Result<u8> {
        let pid_file = tempfile::NamedTempFile::new_in(self.dir.path())?;
        let (mut engine, _process);
        match &container.engine {
            Engine::Runc(runc) => {
                let name = &self.component.name;
                let plan: Plan = read(&self.dir.container_plan(name))?;
                let config = read(&self.dir.container_bundle(name).join("config.json"))?;
                let process = exec_process(&plan, config, command, options, has_terminal)?;
                (engine, _process) = runc.exec(&process)?;
                engine.args(options.detach.then_some("--detach"));
                engine.arg("--pid-file").arg(pid_file.path()).args(["--", &container.id]);
            }
            Engine::Docker(docker) => {
                engine = Command::new(docker);
                engine.args(["exec", "--interactive"]);
                if has_terminal {
                    engine.args(["--tty", "--env", "TERM=xterm"]);
                }
                engine.args(["--", &container.id]).args(command);
            }
        }

        if !has_terminal {
            allow_reopening(io::stdin())?;
            allow_reopening(io::stdout())?;
            allow_reopening(io::stderr())?;
        }

        engine.env_remove("NOTIFY_SOCKET");
        if options.detach {
            return run_in_background(engine);
        }
        let signals = detach(&mut engine, has_terminal)?;
        let pid = engine.spawn()?.id();
        // After the command exits, runc keeps waiting for processes that hold its output open.
        let command = || {
            read(pid_file.path())
                .ok()
                .filter(|command_pid| crate::processes::children(pid).contains(command_pid))
        };
        let status = wait(&signals, pid, command);

        // crun leaves a zombie in the container's PID namespace, which would delay the container's exit.
        while let Ok(Some(_)) = process::wait(WaitOptions::NOHANG) {}

        // Docker exits with 126 if the command could not be started.
        let has_failed = self.is_oci() && read::<u32>(pid_file.path()).is_err();
        status.map(|status| if has_failed && status != 0 { 126 } else { status })
    }

    /// Enters the container's user and mount namespaces as root. From then on, symlinks in the
    /// container cannot resolve to host paths. Does not enter the PID namespace, so the container
    /// cannot see this process.
    fn enter_container_as_root(&self) -> io::Result<()> {
        let pid = self.read_pid(&self.dir.container_pid(&self.component.name))?;
        let plan: Plan = read(&self.dir.container_plan(&self.component.name))?;
        let [user, mounts] =
            ["user", "mnt"].map(|kind| File::open(format!("/proc/{pid}/ns/{kind}")));

        limit_process(&self.groups())?;
        if geteuid().is_root() {
            unistd::setgroups(&[])?;
        }
        if !plan.root.has_node_users {
            setns(user?, CloneFlags::CLONE_NEWUSER)?;
        }
        setns(mounts?, CloneFlags::CLONE_NEWNS)?;

        // A rootless container has only one user, which this process already is.
        if plan.ids.count > 1 {
            unistd::setgid(Gid::from_raw(0))?;
            unistd::setuid(Uid::from_raw(0))?;
        }

        umask(Mode::from_bits_truncate(0o022));
        std::env::set_current_dir(Path::new("/").join(plan.root.working_dir))
    }

    fn groups(&self) -> Cgroups {
        Cgroups::from_paths(self.spec.cgroups.clone(), Vec::new())
    }

    /// Reads a PID file. Fails if the process no longer belongs to the instance.
    fn read_pid(&self, file: &Path) -> io::Result<u32> {
        let pid = read(file)?;
        // Retry, because the kernel's list of children can skip an entry while other children exit.
        (0..3)
            .any(|_| supervised_pids(&self.dir).contains(&pid))
            .then_some(pid)
            .ok_or_else(not_running_error)
    }
}

fn read<T: serde::de::DeserializeOwned>(file: &Path) -> io::Result<T> {
    read_json(file)?.ok_or_else(not_running_error)
}

pub(crate) fn not_running_error() -> io::Error {
    io::Error::other("the instance has exited, or has not started yet")
}

/// Starts a detached command, closes stderr to report success, and stays to reap the command.
fn run_in_background(mut engine: Command) -> io::Result<u8> {
    nix::sys::prctl::set_child_subreaper(true)?;
    unistd::setsid()?;
    if !engine.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()?.success()
    {
        return Err(io::Error::other(
            "could not start the command; run it without --detach to see why",
        ));
    }
    unistd::dup2_stderr(File::open("/dev/null")?)?;
    while process::wait(WaitOptions::empty()).is_ok() {}
    Ok(0)
}

fn copy(action: &SessionAction) -> io::Result<u8> {
    let (verb, path, copied) = match action {
        SessionAction::Download { path } => {
            ("read", path, pack(Path::new(path), BufWriter::new(io::stdout().lock())))
        }
        SessionAction::Upload { path, name } => {
            ("write", path, unpack(io::stdin().lock(), Path::new(path), name))
        }
        _ => return Err(io::Error::other("the session is not a copy")),
    };
    copied.map(|()| 0).map_err(|error| {
        io::Error::other(format!("could not {verb} {path} in the instance: {error}"))
    })
}

/// Configures `command` to run in a new Unix session (`setsid`). Also blocks the signals that
/// [`wait`] handles, and returns them for the caller to pass to that function.
#[expect(unsafe_code, reason = "a session and its terminal are set between fork and exec")]
fn detach(command: &mut Command, has_terminal: bool) -> io::Result<SigSet> {
    nix::sys::prctl::set_child_subreaper(true)?;
    let signals =
        Signal::SIGCHLD | Signal::SIGHUP | Signal::SIGINT | Signal::SIGTERM | Signal::SIGALRM;
    signals.thread_block()?;
    // Treat the daemon's death as a hangup.
    nix::sys::prctl::set_pdeathsig(Signal::SIGHUP)?;

    let in_child = move || {
        SigSet::empty().thread_set_mask()?;
        unistd::setsid()?;
        // SAFETY: this `ioctl` takes no pointers.
        if has_terminal && unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) } != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(())
    };
    // SAFETY: this process has one thread, so no lock is held in the child.
    unsafe { command.pre_exec(in_child) };
    Ok(signals)
}

/// Waits for the child process of an exec session and returns its exit status. On SIGHUP, first
/// terminates the user's command inside the container, if any, and then the child's process group.
fn wait(
    signals: &SigSet,
    child: u32,
    container_command: impl Fn() -> Option<u32>,
) -> io::Result<u8> {
    loop {
        let pid = process::Pid::from_raw(child as i32);
        if let Some((_, status)) = process::waitpid(pid, WaitOptions::NOHANG)? {
            let signaled = status.terminating_signal().map(|signal| 128 + signal);
            return Ok(status.exit_status().or(signaled).expect("the child terminated") as u8);
        }

        let signal = match signals.wait()? {
            Signal::SIGCHLD => continue,
            Signal::SIGALRM => Signal::SIGKILL,
            _ => Signal::SIGHUP,
        };
        if let Some(command) = container_command() {
            hang_up(command);
        }
        signal_by_number(-(child as i32), signal as i32);
        alarm::set(GRACE_SECONDS);
    }
}
