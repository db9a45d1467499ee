//! Integration with the OCI runtime, `runc` or `crun`. [`Runc`] runs its commands with a timeout,
//! [`container_main`] creates and starts a component's container, and [`detect_component_support`]
//! detects which component types this machine can run.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::str::FromStr;
use std::time::Duration;

use conduct_api::{ExecOptions, TerminalSize};
use conduct_helper::subprocess::{PATH_DEFAULT, find_binary, wait};
use conduct_image::unpack::find_account;
use conduct_model::errors::with_causes;
use conduct_model::{FileSystemType, Hook, LimitPair, SortedMap, SortedSet, Ulimit};
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, raise};
use nix::unistd::{geteuid, seteuid};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::RuntimeError;
use crate::container::config::{Paths, Process, mounts, parse_variables, runtime_spec, user_spec};
use crate::container::joined::JoinedNamespaces;
use crate::container::oci_mounts::{prepare_for_runtime, verify_mounts};
use crate::container::plan::{CONTAINER_INIT, Plan};
use crate::container::rootfs::{mount_rootfs, mount_sys};
use crate::expansion::{Expansion, ExpansionError};
use crate::run_directory::{RunDir, read_json};
use crate::secrets::{CONTAINER_SECRETS, SECRETS_VARIABLE};

/// Timeout for each of `runc create` and `runc start`. The bundle's own `start-timeout` usually
/// expires first.
pub(crate) const CREATE_TIMEOUT: Duration = Duration::from_secs(300);

/// Timeout for `runc delete`.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

/// Socket in the OCI bundle directory on which the shim receives a container's terminal.
pub(crate) const CONSOLE_SOCKET: &str = "console.sock";
/// Environment variable with the number of the file descriptor that the `container` helper inherits
/// as its container's stdin. Its own stdin carries the start command.
pub(crate) const STDIN_VARIABLE: &str = "CONDUCT_STDIN";

/// Like [`STDIN_VARIABLE`], for a pipe to the instance's log. Set if a client gets the container's
/// output, which must not include that of hooks.
pub(crate) const LOG_VARIABLE: &str = "CONDUCT_HOOK_LOG";

/// Client for the `runc` CLI, bound to one instance's state directory (`--root`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Runc {
    pub(crate) program: PathBuf,
    pub(crate) states: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RuncError {
    #[error("could not run {program}")]
    Run { program: PathBuf, source: io::Error },
    #[error("runc {subcommand} took longer than {} s", .limit.as_secs())]
    TimedOut { subcommand: &'static str, limit: Duration },
    #[error("the container has no executable {0}; check the command and the entrypoint")]
    NoExecutable(String),
    #[error("runc {subcommand} failed: {reason}")]
    Failed { subcommand: &'static str, reason: String },
}

impl Runc {
    /// Creates a container from an OCI bundle directory, without starting its process. The
    /// container inherits the caller's stdout and stderr, unless the shim waits for its terminal.
    pub(crate) fn create(&self, id: &str, bundle: &Path, pid_file: &Path) -> Result<(), RuncError> {
        let log = bundle.join("runc.log");
        let mut command = self.command();
        command
            .arg("--log")
            .arg(&log)
            .args(["--log-format", "json", "create", "--bundle"])
            .arg(bundle)
            .arg("--pid-file")
            .arg(pid_file);
        if bundle.join(CONSOLE_SOCKET).exists() {
            // The absolute path can be too long for a socket address.
            command.current_dir(bundle).args(["--console-socket", CONSOLE_SOCKET]);
        }
        let stdin = take_descriptor(STDIN_VARIABLE)
            .map_err(|source| RuncError::Run { program: self.program.clone(), source })?;
        command.arg(id).stdin(stdin.map_or(Stdio::null(), Stdio::from));
        let status = run(&self.program, command, "create", CREATE_TIMEOUT)?;
        check_status(status, "create", &log)
    }

    /// Starts the process of a created container.
    pub(crate) fn start(&self, id: &str, bundle: &Path) -> Result<(), RuncError> {
        let log = bundle.join("runc.log");
        let mut command = self.command();
        command
            .arg("--log")
            .arg(&log)
            .args(["--log-format", "json", "start", id])
            .stdout(Stdio::null());
        let status = run(&self.program, command, "start", CREATE_TIMEOUT)?;
        check_status(status, "start", &log)
    }

    /// Builds a `runc exec` command, to which the caller appends further options and the container
    /// ID.
    ///
    /// The `process` spec is passed in the returned memfd, which must stay open until the command
    /// is spawned. Its environment may contain passwords, so it is kept off the disk and the
    /// command line.
    pub(crate) fn exec(&self, process: &Value) -> io::Result<(Command, File)> {
        let mut file = File::from(memfd_create(c"process", MFdFlags::empty())?);
        serde_json::to_writer(&mut file, process)?;
        let mut command = Command::new(&self.program);
        command.arg("--root").arg(&self.states).arg("exec");
        command.arg(format!("--process=/proc/self/fd/{}", file.as_raw_fd()));
        Ok((command, file))
    }

    /// Removes a container in any state. A missing container is not an error.
    pub(crate) fn delete(&self, id: &str) -> Result<(), RuncError> {
        let state = self.states.join(id);
        if !state.exists() {
            return Ok(());
        }
        // runc 1.1 briefly mounts its binary here for each command, and leaves it if it is killed.
        // All other entries fail to unmount.
        for entry in std::fs::read_dir(state).into_iter().flatten().flatten() {
            let _ = umount2(&entry.path(), MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
        }

        let mut command = self.command();
        command.args(["delete", "--force", id]).stdout(Stdio::null()).stderr(Stdio::null());
        let status = run(&self.program, command, "delete", DELETE_TIMEOUT)?;
        if status.success() {
            return Ok(());
        }
        Err(RuncError::Failed { subcommand: "delete", reason: status.to_string() })
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("--root").arg(&self.states).stdin(Stdio::null());
        command
    }
}

#[expect(unsafe_code, reason = "the descriptor is inherited")]
fn take_descriptor(variable: &str) -> io::Result<Option<OwnedFd>> {
    let Ok(number) = std::env::var(variable) else { return Ok(None) };
    let number = number.parse().map_err(io::Error::other)?;
    // SAFETY: the shim has left this descriptor open, and a helper creates only one container.
    let inherited = unsafe { OwnedFd::from_raw_fd(number) };
    // Unlike the original, the duplicate is closed on exec.
    inherited.try_clone().map(Some)
}

/// Runs a binary with a timeout and returns its stdout.
fn capture_output(program: &Path, args: &[&str], timeout: Duration) -> Result<String, RuncError> {
    let failed = |source| RuncError::Run { program: program.to_owned(), source };
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(failed)?;
    let output = child.stdout.take();

    let status = wait(&mut child, timeout).map_err(failed)?;
    match status {
        Some(status) if status.success() => {}
        Some(status) => {
            return Err(RuncError::Failed { subcommand: "--version", reason: status.to_string() });
        }
        None => {
            return Err(RuncError::TimedOut { subcommand: "--version", limit: timeout });
        }
    }

    let mut text = String::new();
    if let Some(output) = output {
        output.take(64 * 1024).read_to_string(&mut text).map_err(failed)?;
    }
    Ok(text)
}

fn run(
    program: &Path,
    mut command: Command,
    subcommand: &'static str,
    limit: Duration,
) -> Result<ExitStatus, RuncError> {
    let failed = |source| RuncError::Run { program: program.to_owned(), source };
    let mut child = command.spawn().map_err(failed)?;
    let status = wait(&mut child, limit).map_err(failed)?;
    status.ok_or(RuncError::TimedOut { subcommand, limit })
}

/// Converts a failed exit status into an error that carries the last error message in runc's log.
fn check_status(status: ExitStatus, subcommand: &'static str, log: &Path) -> Result<(), RuncError> {
    if status.success() {
        return Ok(());
    }
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let message = last_error(&text).unwrap_or_else(|| status.to_string());
    let reason = message.trim_start_matches(&format!("runc {subcommand} failed: ")).to_owned();
    Err(match missing_executable(&reason) {
        Some(name) => RuncError::NoExecutable(name.to_owned()),
        None => RuncError::Failed { subcommand, reason },
    })
}

/// Extracts the name from the message with which runc or crun rejects a container's command.
fn missing_executable(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("exec: \"").or(message.split_once("executable file `"))?;
    rest.split(['"', '`']).next()
}

#[derive(Deserialize)]
struct LogLine {
    level: String,
    msg: String,
}

fn last_error(log: &str) -> Option<String> {
    log.lines()
        .rev()
        .filter_map(|line| serde_json::from_str::<LogLine>(line).ok())
        .find(|line| matches!(line.level.as_str(), "error" | "fatal"))
        .map(|line| line.msg)
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CreateError {
    #[error(transparent)]
    Files(#[from] RuntimeError),
    #[error("neither the start command nor the image specifies a command to run")]
    NoCommand,
    #[error(transparent)]
    Expansion(#[from] ExpansionError),
    #[error("the working directory {0} is not allowed")]
    WorkingDir(String),
    #[error("could not mount the root file system for runc")]
    MountRootfs(#[source] io::Error),
    #[error("could not join the shared namespaces")]
    Namespaces(#[source] io::Error),
    #[error("could not mount /sys for runc")]
    MountSys(#[source] io::Error),
    #[error(transparent)]
    Mounts(io::Error),
    #[error("could not read the node's ulimits")]
    Ulimits(#[source] nix::Error),
    #[error("could not wait for the start gate")]
    Hold(#[source] nix::Error),
    #[error(transparent)]
    Runc(#[from] RuncError),
    #[error("could not set the sysctl {0}")]
    Sysctl(String, #[source] io::Error),
    #[error("the hook {0} failed")]
    Hook(String, #[source] io::Error),
}

/// Entry point of the `container` helper, which creates and starts a component's container.
///
/// The expanded start command is read from stdin. If it is empty, the image's command is used. If
/// `is_held` is set, the helper suspends itself between creating and starting the container, until
/// the shim resumes it.
pub(crate) fn container_main(dir: PathBuf, component: &str, is_held: bool) -> ExitCode {
    let dir = RunDir::at(dir);
    let create =
        || create_container(&dir, component, Expansion::read(io::stdin().lock())?, is_held);
    let Err(error) = create() else {
        return ExitCode::SUCCESS;
    };
    let reason = with_causes(&error);
    // The shim reports this file as the failure reason, or the exit status if the file is missing.
    let _ = std::fs::write(dir.container_failure(component), reason);
    ExitCode::FAILURE
}

pub(super) fn create_container(
    dir: &RunDir,
    component: &str,
    Expansion { args, variables }: Expansion,
    is_held: bool,
) -> Result<(), CreateError> {
    let mut plan: Plan = read_json(&dir.container_plan(component))?
        .ok_or_else(|| RuntimeError::Shim("the container plan is missing".to_owned()))?;

    // A sidecar may have run before.
    let runc = Runc { program: plan.runc.clone(), states: dir.container_states() };
    runc.delete(&plan.id)?;

    let node_hostname =
        || nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let host_name = plan.options.hostname.clone().unwrap_or_else(node_hostname);
    let environment = build_environment(&plan, variables, &host_name);
    let process = Process { args: command_line(args, &plan)?, environment, host_name };
    if plan.root.working_dir.is_empty() {
        "/".clone_into(&mut plan.root.working_dir);
    }
    check_working_dir(&plan.root.working_dir)?;
    clamp_ulimits(&mut plan.options.container.ulimits).map_err(CreateError::Ulimits)?;

    let bundle = dir.container_bundle(component);
    std::fs::create_dir_all(&bundle).map_err(RuntimeError::file("create", &bundle))?;
    let joined = JoinedNamespaces::open(&plan, dir).map_err(CreateError::Namespaces)?;
    if plan.ids.count == 1 {
        joined.enter_user_namespace().map_err(CreateError::MountRootfs)?;
    }
    let rootfs = mount_rootfs(&mut plan, dir, component).map_err(CreateError::MountRootfs)?;
    let sys = bundle.join("sys");
    mount_sys(&sys, plan.options.container.privileged && plan.root.has_node_users)
        .map_err(CreateError::MountSys)?;

    let namespaces = joined.mount(&mut plan, &bundle).map_err(CreateError::Namespaces)?;
    let mut mounts = mounts(&plan, &sys);
    prepare_for_runtime(&mut mounts, &plan, &bundle).map_err(CreateError::Mounts)?;
    let mut config = runtime_spec(&plan, &process, &Paths { rootfs, namespaces, mounts });
    let client: Option<Option<TerminalSize>> = read_json(&dir.attached_client())?;
    if let Some(size) = client.flatten() {
        config["process"]["consoleSize"] = json!({"height": size.rows, "width": size.columns});
    }
    let path = bundle.join("config.json");
    write_config(&plan, &path, &config.to_string()).map_err(RuntimeError::file("write", &path))?;

    let log =
        take_descriptor(LOG_VARIABLE).map_err(|error| RuntimeError::Shim(error.to_string()))?;
    let start = || {
        runc.create(&plan.id, &bundle, &dir.container_pid(component))?;
        let pid = read_json(&dir.container_pid(component))?.unwrap_or_default();
        verify_mounts(&plan, pid).map_err(CreateError::Mounts)?;
        set_sysctls(&plan, pid)?;
        if let Some(name) = &plan.options.container.domainname {
            set_domain_name(name.as_str(), pid)
                .map_err(|error| CreateError::Sysctl("kernel.domainname".to_owned(), error))?;
        }

        let mut must_wait = is_held;
        while must_wait {
            raise(Signal::SIGSTOP).map_err(CreateError::Hold)?;
            // SIGCONT can come from any process, so check that the daemon has released the hold.
            let spec: Option<Value> = read_json(&dir.shim_spec())?;
            must_wait = spec.is_none_or(|spec| !spec["hold"].is_null());
        }

        if let Some(log) = &log {
            nix::unistd::dup2_stdout(log)
                .and_then(|()| nix::unistd::dup2_stderr(log))
                .map_err(|errno| RuntimeError::Shim(errno.to_string()))?;
        }
        runc.start(&plan.id, &bundle)?;
        run_hooks(&runc, &plan, &config, &plan.options.container.post_start)
    };

    // Ignore cleanup errors, so that the original error is reported.
    start().inspect_err(|_| _ = runc.delete(&plan.id))
}

/// Applies the container's sysctls. Tries as host root first, which Linux before 6.9 requires. Then
/// tries as the container's root user, which newer kernels require.
fn set_sysctls(plan: &Plan, pid: u32) -> Result<(), CreateError> {
    plan.options.container.sysctls.iter().try_for_each(|(name, value)| {
        let write = || std::fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value);
        let set = || {
            setns(File::open(format!("/proc/{pid}/ns/ipc"))?, CloneFlags::CLONE_NEWIPC)?;
            write().or_else(|_| {
                let original_uid = geteuid();
                seteuid(plan.ids.first.into())?;
                let written = write();
                seteuid(original_uid)?;
                written
            })
        };
        set().map_err(|error| CreateError::Sysctl(name.clone(), error))
    })
}

/// Sets the container's NIS domain name, which runc 1.1 cannot do in a user namespace.
#[expect(unsafe_code, reason = "nix has no wrapper for setdomainname")]
fn set_domain_name(name: &str, pid: u32) -> io::Result<()> {
    setns(File::open(format!("/proc/{pid}/ns/uts"))?, CloneFlags::CLONE_NEWUTS)?;
    // SAFETY: the kernel only reads the bytes of `name`.
    nix::Error::result(unsafe { nix::libc::setdomainname(name.as_ptr().cast(), name.len()) })?;
    Ok(())
}

/// Runs lifecycle hooks in the container, in order. Their output goes to the instance's log.
fn run_hooks(runc: &Runc, plan: &Plan, config: &Value, hooks: &[Hook]) -> Result<(), CreateError> {
    hooks.iter().try_for_each(|hook| {
        let Hook { command, user, working_dir: workdir, environment: env } = hook.clone();
        let run = || {
            let options =
                ExecOptions { user, workdir, env: env.into_iter().collect(), detach: false };
            let process = exec_process(plan, config.clone(), &command, &options, false)?;
            let (mut exec, _process) = runc.exec(&process)?;
            let mut child = exec.args(["--", &plan.id]).stdin(Stdio::null()).spawn()?;
            match wait(&mut child, CREATE_TIMEOUT)? {
                Some(status) if status.success() => Ok(()),
                Some(status) => Err(io::Error::other(status.to_string())),
                None => Err(io::ErrorKind::TimedOut.into()),
            }
        };
        run().map_err(|error| CreateError::Hook(hook.command[0].clone(), error))
    })
}

/// Entry point of the helper that runs a container's `pre_stop` hooks before the stop signal is
/// sent.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
pub(crate) fn pre_stop_main(dir: PathBuf, component: &str) -> ExitCode {
    let dir = RunDir::at(dir);
    let run = || {
        let plan: Option<Plan> = read_json(&dir.container_plan(component))?;
        let config = read_json(&dir.container_bundle(component).join("config.json"))?;
        let Some((plan, config)) = plan.zip(config) else { return Ok(()) };
        let runc = Runc { program: plan.runc.clone(), states: dir.container_states() };
        run_hooks(&runc, &plan, &config, &plan.options.container.pre_stop)
    };
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("conduct: {}", with_causes(&error));
    ExitCode::FAILURE
}

/// Writes a container's `config.json`. If the container uses secrets, the file may contain their
/// values, and it cannot be deleted after the start because `runc exec` needs it. In that case it
/// is stored on the secrets tmpfs, and `path` is a symlink to it.
fn write_config(plan: &Plan, path: &Path, text: &str) -> io::Result<()> {
    let Some(secrets) = &plan.secrets else {
        return std::fs::write(path, text);
    };
    let file = secrets.with_extension("json");
    std::fs::write(&file, text)?;
    symlink(file, path)
}

const ULIMITS: &[(&str, Resource)] = &[
    ("as", Resource::RLIMIT_AS),
    ("core", Resource::RLIMIT_CORE),
    ("cpu", Resource::RLIMIT_CPU),
    ("data", Resource::RLIMIT_DATA),
    ("fsize", Resource::RLIMIT_FSIZE),
    ("locks", Resource::RLIMIT_LOCKS),
    ("memlock", Resource::RLIMIT_MEMLOCK),
    ("msgqueue", Resource::RLIMIT_MSGQUEUE),
    ("nice", Resource::RLIMIT_NICE),
    ("nofile", Resource::RLIMIT_NOFILE),
    ("nproc", Resource::RLIMIT_NPROC),
    ("rss", Resource::RLIMIT_RSS),
    ("rtprio", Resource::RLIMIT_RTPRIO),
    ("rttime", Resource::RLIMIT_RTTIME),
    ("sigpending", Resource::RLIMIT_SIGPENDING),
    ("stack", Resource::RLIMIT_STACK),
];

/// Caps a container's ulimits at the daemon's own. Otherwise a container could gain real-time
/// priority or write its secrets to a core dump. `nofile` and `memlock` may be higher, since open
/// files and locked memory already count toward the container's memory limit.
#[expect(clippy::print_stderr, reason = "standard error is the instance's log")]
fn clamp_ulimits(requested: &mut SortedMap<Ulimit, LimitPair>) -> nix::Result<()> {
    // Images expect more than the usual soft limit of 1,024.
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let key = |name: &str| name.parse::<Ulimit>().expect("the name is a known ulimit");
    requested.entry(key("nofile")).or_insert(LimitPair { soft: files_max, hard: files_max });

    for &(name, resource) in ULIMITS {
        let Some(LimitPair { soft, hard }) = requested.get_mut(&key(name)) else { continue };
        let (current, max) = getrlimit(resource)?;
        let can_raise = matches!(name, "nofile" | "memlock");
        if *hard > max && !(can_raise && setrlimit(resource, current, *hard).is_ok()) {
            eprintln!("conduct: the ulimit {name} is capped at {max}, the node's maximum");
            *soft = max.min(*soft);
            *hard = max;
        }
    }
    Ok(())
}

fn command_line(args: Vec<String>, plan: &Plan) -> Result<Vec<String>, CreateError> {
    let args = if args.is_empty() { plan.root.args.clone() } else { args };
    if args.is_empty() {
        return Err(CreateError::NoCommand);
    }
    if !plan.options.container.init {
        return Ok(args);
    }
    Ok([CONTAINER_INIT, "--"].into_iter().map(str::to_owned).chain(args).collect())
}

/// Builds the container's environment variables from these sources, with later ones taking
/// precedence:
///
/// 1. The image.
/// 2. Passed-through CDI devices.
/// 3. The start script, for the variables listed in `CONTAINER_ENV`.
/// 4. The component's `environment` setting.
fn build_environment(
    plan: &Plan,
    script_variables: SortedMap<String, String>,
    host_name: &str,
) -> SortedMap<String, String> {
    let mut env: SortedMap<String, String> = plan.root.environment.iter().cloned().collect();
    env.retain(|name, _| !plan.options.container.unset_variables.contains(name));
    env.entry("PATH".to_owned()).or_insert_with(|| PATH_DEFAULT.to_owned());
    env.entry("HOSTNAME".to_owned()).or_insert_with(|| host_name.to_owned());
    if plan.options.container.tty {
        env.entry("TERM".to_owned()).or_insert_with(|| "xterm".to_owned());
    }
    env.extend(parse_variables(&plan.devices.environment));
    env.extend(script_variables);
    env.extend(plan.options.environment.clone());
    if plan.secrets.is_some() {
        env.insert(SECRETS_VARIABLE.to_owned(), CONTAINER_SECRETS.to_owned());
    }
    env
}

/// Rejects working directories that could refer to runc's open file descriptors. In old runc
/// versions, such a directory allows a container escape (CVE-2024-21626).
fn check_working_dir(dir: &str) -> Result<(), CreateError> {
    let path = Path::new(dir);
    let is_unsafe = !path.is_absolute()
        || path.starts_with("/proc")
        || path.starts_with("/dev/fd")
        || path.components().any(|part| part.as_os_str() == "..");
    if is_unsafe { Err(CreateError::WorkingDir(dir.to_owned())) } else { Ok(()) }
}

/// Builds the process spec for `runc exec` by applying `command` and `options` to the process in
/// the container's `config`.
pub(crate) fn exec_process(
    plan: &Plan,
    mut config: Value,
    command: &[String],
    options: &ExecOptions,
    has_terminal: bool,
) -> io::Result<Value> {
    let mut process = config["process"].take();
    process["args"] = json!(command);
    process["terminal"] = json!(has_terminal);
    if let Some(fields) = process.as_object_mut() {
        fields.remove("consoleSize");
    }

    if let Some(dir) = &options.workdir {
        check_working_dir(dir).map_err(io::Error::other)?;
        process["cwd"] = json!(dir);
    }

    if let Some(name) = &options.user {
        // The audit log truncates longer names.
        let account = match find_account(&plan.root.layers, name) {
            Ok(account) if name.len() <= 64 => account,
            _ => return Err(io::Error::other(format!("the image has no user {name}"))),
        };
        if account.user.max(account.group) >= plan.ids.count {
            return Err(io::Error::other(format!(
                "the user {name} is outside the UID range of containers on this node"
            )));
        }
        process["user"] = user_spec(plan, &account);
    }

    let terminal = has_terminal.then(|| ("TERM".to_owned(), "xterm".to_owned()));
    let mut env: Vec<String> = serde_json::from_value(process["env"].take())?;
    for (name, value) in terminal.iter().chain(&options.env) {
        env.retain(|entry| entry.split('=').next() != Some(name));
        env.push(format!("{name}={value}"));
    }
    process["env"] = json!(env);
    Ok(process)
}

/// Timeout for querying the version of `runc` or `docker`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The types of components, such as OCI images or Docker builds, that this machine can run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ComponentSupport {
    pub kinds: SortedSet<FileSystemType>,
    /// Warnings about missing binaries and known vulnerabilities, one sentence each.
    pub warnings: Vec<String>,
}

/// Detects the supported component types by querying the versions of `runc` and `docker`. Takes a
/// few seconds at most. An unresponsive Docker engine counts as missing.
pub fn detect_component_support(runc: &Path, docker: &Path) -> ComponentSupport {
    let mut support = ComponentSupport::default();
    support.kinds.insert(FileSystemType::Universal);
    match detect_runc(runc) {
        Ok(warning) => {
            support.kinds.insert(FileSystemType::OciImage);
            support.kinds.insert(FileSystemType::OciBundle);
            support.warnings.extend(warning);
        }
        Err(reason) => support
            .warnings
            .push(format!("cannot run components of type oci-image and oci-bundle: {reason}")),
    }

    match detect_docker(docker) {
        Ok(()) => {
            support.kinds.insert(FileSystemType::Docker);
        }
        Err(reason) => {
            support.warnings.push(format!("cannot run components of type docker: {reason}"));
        }
    }

    support.warnings.extend(crate::port_guard::port_guard_warning());
    support
}

/// Returns whether this machine can run components of type `kind`, probing only the binary that
/// they need.
pub fn can_run(kind: FileSystemType, runc: &Path, docker: &Path) -> bool {
    match kind {
        FileSystemType::Universal => true,
        FileSystemType::OciImage | FileSystemType::OciBundle => detect_runc(runc).is_ok(),
        FileSystemType::Docker => detect_docker(docker).is_ok(),
    }
}

/// Finds the configured OCI runtime. With the default setting, a node without runc uses crun.
pub(super) fn find_runtime(configured: &Path) -> io::Result<PathBuf> {
    let mut binary = find_binary(configured);
    if binary.is_none() && configured == Path::new("runc") {
        binary = find_binary(Path::new("crun"));
    }
    binary.ok_or_else(|| io::Error::other(not_installed(configured)))
}

/// Checks that the OCI runtime is usable, and returns a warning if it is vulnerable or its version
/// is unknown.
fn detect_runc(runc: &Path) -> Result<Option<String>, String> {
    check_user_namespaces(Path::new("/proc"))?;
    let program = find_runtime(runc).map_err(|error| error.to_string())?;
    let text = match capture_output(&program, &["--version"], VERSION_TIMEOUT) {
        // A machine under heavy load during boot must still restart its containers.
        Err(error @ RuncError::TimedOut { .. }) => {
            return Ok(Some(format!("{error}; skipping the version check")));
        }
        text => text.map_err(|error| with_causes(&error))?,
    };

    let (version, version_min, warning) = match parse_version(&text) {
        Some(("runc", version)) => {
            if (RUNC_VERSION_MIN..ESCAPE_FIX).contains(&version) {
                check_escape_backport(&program)?;
            }
            (version, RUNC_VERSION_MIN, version.warning())
        }
        Some(("crun", version)) => (version, CRUN_VERSION_MIN, None),
        _ => return Err(format!("{} is neither runc nor crun", program.display())),
    };
    if version < version_min {
        return Err(format!(
            "{} has version {version}, at least {version_min} is required",
            program.display()
        ));
    }
    Ok(warning)
}

/// Fails unless a distribution has patched an old runc against CVE-2024-21626, which lets any image
/// reach the node's files through its working directory. The patch leaves the version unchanged, but
/// adds an error message.
fn check_escape_backport(runc: &Path) -> Result<(), String> {
    const MESSAGE: &[u8] = b"possible container breakout detected";

    let name = runc.display();
    let binary = std::fs::read(runc).map_err(|error| format!("could not read {name}: {error}"))?;
    memchr::memmem::find(&binary, MESSAGE).map(drop).ok_or_else(|| {
        format!(
            "{name} lets containers escape (CVE-2024-21626); install your distribution's security \
             updates, or runc {ESCAPE_FIX} or later"
        )
    })
}

fn detect_docker(docker: &Path) -> Result<(), String> {
    let program = find_binary(docker).ok_or_else(|| not_installed(docker))?;
    let version =
        capture_output(&program, &["version", "--format", "{{.Server.Version}}"], VERSION_TIMEOUT);
    match version {
        Ok(_) => Ok(()),
        Err(_) => Err(format!(
            "{} is installed, but the Docker engine does not respond",
            program.display()
        )),
    }
}

fn not_installed(program: &Path) -> String {
    format!("{} is not installed", program.display())
}

/// Fails if user namespaces are disabled. Without them, root in a container would be root on the
/// host.
fn check_user_namespaces(proc: &Path) -> Result<(), String> {
    let limit = std::fs::read_to_string(proc.join("sys/user/max_user_namespaces"));
    match limit.map(|text| text.trim().parse::<u64>()) {
        Ok(Ok(0)) => {
            Err("user namespaces are disabled (sysctl user.max_user_namespaces is 0)".to_owned())
        }
        Ok(Ok(_)) => Ok(()),
        _ => Err("the kernel does not support user namespaces".to_owned()),
    }
}

/// Version of an OCI runtime. Release candidates sort before their release.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Version {
    major: u32,
    minor: u32,
    patch: u32,
    /// Release candidate number, or `u32::MAX` for a final release.
    candidate: u32,
}

const RUNC_VERSION_MIN: Version = Version::new(1, 1, 0);
/// The first runc release without CVE-2024-21626.
const ESCAPE_FIX: Version = Version::new(1, 1, 12);
const CRUN_VERSION_MIN: Version = Version::new(1, 8, 0);

impl Version {
    const fn new(major: u32, minor: u32, patch: u32) -> Version {
        Version { major, minor, patch, candidate: u32::MAX }
    }

    const fn candidate(self, candidate: u32) -> Version {
        Version { candidate, ..self }
    }

    /// Returns the CVE IDs of the known vulnerabilities in this runc version.
    fn vulnerabilities(self) -> Vec<&'static str> {
        let is_same_minor =
            |fixed: &&Version| (fixed.major, fixed.minor) == (self.major, self.minor);
        let is_affected = |vulnerability: &&Vulnerability| {
            let newest = vulnerability.fixed.last();
            match vulnerability.fixed.iter().find(is_same_minor) {
                Some(fixed) => self < *fixed,
                // A minor version without any fix is vulnerable if it is older than the newest
                // fixed one.
                None => newest.is_some_and(|newest| self < *newest),
            }
        };
        VULNERABILITIES.iter().filter(is_affected).map(|vulnerability| vulnerability.name).collect()
    }

    fn warning(self) -> Option<String> {
        let vulnerabilities = self.vulnerabilities();
        if vulnerabilities.is_empty() {
            return None;
        }
        Some(format!(
            "runc {self} is vulnerable to {}, unless your distribution has patched it: update runc \
             (containers still run, isolated by user namespaces)",
            vulnerabilities.join(", ")
        ))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)?;
        if self.candidate != u32::MAX {
            write!(f, "-rc.{}", self.candidate)?;
        }
        Ok(())
    }
}

/// A container escape vulnerability in runc. `fixed` lists the first patched release of each minor
/// version, oldest first.
struct Vulnerability {
    name: &'static str,
    fixed: &'static [Version],
}

const VULNERABILITIES: &[Vulnerability] = &[
    Vulnerability {
        name: "CVE-2024-45310",
        fixed: &[Version::new(1, 1, 14), Version::new(1, 2, 0).candidate(3)],
    },
    Vulnerability { name: "CVE-2025-31133", fixed: MASK_FIXES },
    Vulnerability { name: "CVE-2025-52565", fixed: MASK_FIXES },
    Vulnerability { name: "CVE-2025-52881", fixed: MASK_FIXES },
];

const MASK_FIXES: &[Version] =
    &[Version::new(1, 2, 8), Version::new(1, 3, 3), Version::new(1, 4, 0).candidate(3)];

/// Parses the output of `--version`, such as `runc version 1.1.5+ds1`, into a name and a version.
fn parse_version(text: &str) -> Option<(&str, Version)> {
    let (name, version) = text.lines().next()?.split_once(" version ")?;
    Some((name, version.trim().parse().ok()?))
}

impl FromStr for Version {
    type Err = ();

    fn from_str(text: &str) -> Result<Version, ()> {
        // Distributions append their own version after `+`, `~` or a space.
        let text = text.split(['+', '~', ' ']).next().unwrap_or_default();
        let (numbers, rest) = text.split_once('-').unwrap_or((text, ""));
        let mut parts = numbers.split('.').map(|part| part.parse().map_err(drop));
        // crun omits a patch number of 0.
        let mut part = || parts.next().unwrap_or(Ok(0));
        let version = Version::new(part()?, part()?, part()?);

        match rest.strip_prefix("rc") {
            None => Ok(version),
            Some(number) => {
                let number = number.trim_start_matches('.').parse().map_err(drop)?;
                Ok(version.candidate(number))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn the_failure_reason_is_the_last_error_in_the_log() {
        let log = r#"{"level":"warning","msg":"a","time":"x"}
            {"level":"error","msg":"runc create failed: no such file","time":"x"}
            half a line"#;
        assert_eq!(last_error(log).as_deref(), Some("runc create failed: no such file"));
        assert_eq!(last_error(""), None);
    }

    #[test]
    fn a_missing_executable_is_recognized_for_both_runtimes() {
        let runc = r#"unable to start container process: exec: "web": executable file not found"#;
        assert_eq!(missing_executable(runc), Some("web"));
        assert_eq!(missing_executable("executable file `web` not found in $PATH"), Some("web"));
        assert_eq!(missing_executable("mount /data: no such file or directory"), None);
    }

    #[test]
    fn a_command_that_hangs_is_killed() {
        let started_at = Instant::now();
        let slow = capture_output(Path::new("sleep"), &["100"], Duration::from_millis(50));
        assert!(matches!(slow, Err(RuncError::TimedOut { .. })), "{slow:?}");
        assert!(started_at.elapsed() < Duration::from_secs(5));
    }

    fn version(text: &str) -> Version {
        text.parse().expect(text)
    }

    #[test]
    fn distribution_version_suffixes_are_ignored() {
        let text = "runc version 1.1.5+ds1\ncommit: 1.1.5+ds1-1+deb12u1\n";
        assert_eq!(parse_version(text), Some(("runc", Version::new(1, 1, 5))));
        assert!(version("1.4.0-rc.2") < version("1.4.0-rc.3"));
        assert!(version("1.4.0-rc.3") < version("1.4.0"));
        assert_eq!(version("1.0.0-rc93"), Version::new(1, 0, 0).candidate(93));
        assert_eq!(parse_version("runc version unknown"), None);
        assert_eq!(parse_version("crun version 1.8"), Some(("crun", Version::new(1, 8, 0))));
    }

    #[test]
    fn a_version_is_vulnerable_until_its_minor_version_is_fixed() {
        let all = ["CVE-2024-45310", "CVE-2025-31133", "CVE-2025-52565", "CVE-2025-52881"];
        assert_eq!(version("1.1.5").vulnerabilities(), all);
        assert_eq!(version("1.1.12").vulnerabilities(), all);
        assert_eq!(version("1.1.15").vulnerabilities(), all[1..]);
        assert_eq!(version("1.2.7").vulnerabilities(), all[1..]);
        for fixed in ["1.2.8", "1.3.3", "1.4.0-rc.3", "1.4.0", "1.5.1", "2.0.0"] {
            assert_eq!(version(fixed).vulnerabilities(), [""; 0], "{fixed}");
        }
        assert_eq!(version("1.3.0").vulnerabilities(), all[1..]);
        let warning = version("1.3.0").warning().unwrap();
        assert!(warning.contains("runc 1.3.0 is vulnerable to CVE-2025-31133, "), "{warning}");
    }
}
