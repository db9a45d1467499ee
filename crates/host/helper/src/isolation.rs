//! Isolates the processes of an instance from the node and from other instances. [`IsolationSpec`]
//! says what they see, [`Isolation`] creates the namespaces and starts programs in them, and
//! [`test_isolation`] finds out whether this machine allows that.
//!
//! ```text
//! shim ─┬─ init         process 1 of the namespaces: builds the root, reaps orphans
//!       └─ components   join the namespaces, then give up all privileges
//! ```
//!
//! The shim stays outside, so instances cannot see or signal it. When the shim ends, init ends, and
//! the kernel kills everything inside. The root file system starts empty and gets only the listed
//! paths, each under the name that it has on the node. The network is the shim's.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use conduct_model::SortedMap;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigHandler, Signal};
use nix::sys::stat::{Mode, mkdirat, umask};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{self, ForkResult, Pid, getegid, geteuid};
use nix::{NixPath, libc};
use serde::{Deserialize, Serialize};

use crate::process::switch_user;
use crate::seccomp;

/// Programs, libraries and settings of the node. Every instance can read those that exist.
const SYSTEM_PATHS: &[&str] = &[
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/etc",
    "/opt",
    "/nix/store",
    "/sys",
    // Often a link into /run.
    "/etc/resolv.conf",
];

const DEVICES: &[&str] =
    &["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty"];

const LINKS: &[(&str, &str)] = &[
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/ptmx", "pts/ptmx"),
    ("/var/run", "/run"),
];

/// Where the node's files are while the root is built.
const NODE_ROOT: &str = "/.node";

/// Name of an instance's user and group, as the instance sees them.
pub const USER_NAME: &str = "bundle";

const NONE: Option<&str> = None;

/// What an instance sees besides the system.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IsolationSpec {
    /// `None`: the daemon's user, in a user namespace.
    pub user: Option<u32>,
    /// Folder that becomes `/tmp` and `/var/tmp`.
    pub temporary: Option<PathBuf>,
    /// Paths of the node that the operator shares.
    pub shared: Vec<(PathBuf, Access)>,
    /// The state folder. It appears empty even if it lies below a visible path.
    pub hidden: Option<PathBuf>,
    /// The instance's own files, which can lie in the hidden folder.
    pub own: Vec<(PathBuf, Access)>,
    /// Paths that the bundle has chosen, each with the one of its own folders that also appears there.
    #[serde(default)]
    pub volumes: SortedMap<PathBuf, PathBuf>,
    pub home: PathBuf,
    /// Files of the system, each with the file that the instance sees in its place.
    #[serde(default)]
    pub replaced: Vec<(PathBuf, PathBuf)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Access {
    Read,
    Write,
    Device,
}

/// The namespaces of one instance. Only a subreaper with a single thread may use this type.
pub struct Isolation {
    init: u32,
    /// Init ends when this connection closes.
    connection: UnixStream,
    pub entrance: Entrance,
}

/// Starts programs in the namespaces of an instance. Only for a subreaper with a single thread.
pub struct Entrance {
    user: Option<u32>,
    namespaces: Vec<File>,
}

impl Isolation {
    pub fn create(spec: &IsolationSpec) -> io::Result<Isolation> {
        let (connection, inside) = UnixStream::pair()?;
        let mut outside = Some(connection);
        let init = in_child(|| {
            outside.take();
            create_namespaces(spec)?;
            Ok(fork(|| run_init(spec, &inside))?.as_raw() as u32)
        })?;
        drop(inside);
        let connection = outside.expect("only the child has closed its copy");
        receive_result(&connection)?;
        Ok(Isolation { init, connection, entrance: Entrance::open(init, spec.user)? })
    }

    /// Init is a child of the caller, but no process of the bundle.
    pub fn init_pid(&self) -> u32 {
        self.init
    }

    /// Kills all processes inside and waits for their end. Other children of the caller that end
    /// meanwhile are reaped too, because init waits for that.
    pub fn end(self) {
        drop(self.connection);
        let init = Some(Pid::from_raw(self.init as i32));
        while waitpid(None, None).is_ok_and(|status| status.pid() != init) {}
    }
}

impl Entrance {
    pub fn open(init: u32, user: Option<u32>) -> io::Result<Entrance> {
        // The user namespace comes first: it gives the right to join the others.
        let kinds = user.is_none().then_some("user").into_iter().chain(["pid", "ipc", "mnt"]);
        let namespaces = kinds.map(|kind| File::open(format!("/proc/{init}/ns/{kind}")));
        let namespaces = step("open the namespaces", namespaces.collect::<io::Result<_>>())?;
        Ok(Entrance { user, namespaces })
    }

    /// Starts a program inside, as a child of the caller. `prepare` runs before with the caller's
    /// rights and files, in a process from which the program inherits.
    pub fn spawn(
        &self,
        mut command: Command,
        prepare: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<u32> {
        // Joining a process namespace affects only children, so it takes a process in between.
        in_child(|| {
            prepare()?;
            for namespace in &self.namespaces {
                step("join the namespaces", setns(namespace, CloneFlags::empty()))?;
            }
            drop_privileges(self.user)?;
            Ok(command.spawn()?.id())
        })
    }
}

/// The process keeps its ids, and gets all capabilities over the namespaces that it creates next.
pub fn enter_user_namespace() -> io::Result<()> {
    let (user, group) = (geteuid(), getegid());
    step("create a user namespace", unshare(CloneFlags::CLONE_NEWUSER))?;
    let mapped = fs::write("/proc/self/setgroups", "deny")
        .and_then(|()| fs::write("/proc/self/uid_map", format!("{user} {user} 1")))
        .and_then(|()| fs::write("/proc/self/gid_map", format!("{group} {group} 1")));
    step("map the user into a user namespace", mapped)
}

/// Creates a user namespace with this map of ids, and `others` in it. Returns the namespace of one
/// `kind`. This process stays outside, so a child creates them.
pub fn create_user_namespace(map: &str, others: CloneFlags, kind: &str) -> io::Result<File> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", "read -r end"]).env_clear().stdin(Stdio::piped());
    #[expect(unsafe_code, reason = "the namespaces are created between fork and exec")]
    // SAFETY: the closure makes one system call.
    unsafe {
        command.pre_exec(move || Ok(unshare(CloneFlags::CLONE_NEWUSER | others)?))
    };
    let mut child = command.spawn()?;
    let path = |file: &str| format!("/proc/{}/{file}", child.id());
    let namespace = fs::write(path("uid_map"), map)
        .and_then(|()| fs::write(path("gid_map"), map))
        .and_then(|()| File::open(path(&format!("ns/{kind}"))));
    child.wait()?;
    namespace
}

fn create_namespaces(spec: &IsolationSpec) -> io::Result<()> {
    if spec.user.is_none() {
        enter_user_namespace()?;
    }
    let kinds = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWIPC;
    step("create namespaces", unshare(kinds))
}

/// Init keeps its capabilities. That is why processes of the instance cannot read its memory or
/// environment, even where they have the same user.
fn run_init(spec: &IsolationSpec, mut shim: &UnixStream) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the kernel reaps orphans if their signal is ignored")]
    // SAFETY: no handler is installed.
    unsafe { nix::sys::signal::signal(Signal::SIGCHLD, SigHandler::SigIgn) }?;
    send_result(shim, build_root(spec).map(|()| 0))?;
    shim.read_to_end(&mut Vec::new()).map(drop)
}

/// A path of the node that an instance sees.
struct Visible<'a> {
    name: &'a Path,
    /// The same without links.
    real: PathBuf,
    access: Access,
}

fn resolve(paths: &[(PathBuf, Access)]) -> io::Result<Vec<Visible<'_>>> {
    let paths = paths.iter();
    paths.map(|(name, access)| Ok(Visible { name, real: real(name)?, access: *access })).collect()
}

fn real(path: &Path) -> io::Result<PathBuf> {
    step(&format!("find {}", path.display()), path.canonicalize())
}

fn build_root(spec: &IsolationSpec) -> io::Result<()> {
    let system = SYSTEM_PATHS.iter().map(|path| (PathBuf::from(path), Access::Read));
    let devices = DEVICES.iter().map(|path| (PathBuf::from(path), Access::Device));
    let existing = system.chain(devices).filter(|(path, _)| path.exists());
    let of_node: Vec<_> = existing.chain(spec.shared.iter().cloned()).collect();
    let (of_node, own) = (resolve(&of_node)?, resolve(&spec.own)?);
    let temporary = spec.temporary.as_deref().map(real).transpose()?;
    let hidden = spec.hidden.as_deref().map(real).transpose()?;
    let replaced = spec.replaced.iter().filter(|(file, _)| file.exists());
    let replaced: Vec<_> =
        replaced.map(|(file, own)| Ok((file, real(own)?))).collect::<io::Result<_>>()?;

    umask(Mode::from_bits_truncate(0o022));
    step("create a root file system", enter_empty_root())?;
    mount_new("proc", "/proc".as_ref(), "hidepid=2")?;
    mount_new("devpts", "/dev/pts".as_ref(), "newinstance,ptmxmode=0666")?;
    mount_new("tmpfs", "/dev/shm".as_ref(), "mode=1777")?;
    for folder in ["/run", "/var"] {
        fs::create_dir(folder)?;
    }
    for (link, target) in LINKS {
        symlink(target, link)?;
    }
    if let Some(folder) = &temporary {
        for target in ["/tmp", "/var/tmp"] {
            bind(&on_node(folder), target.as_ref(), Access::Write)?;
        }
    }
    of_node.iter().try_for_each(show)?;
    if let Some(folder) = &hidden {
        mount_new("tmpfs", folder, "mode=755")?;
    }
    own.iter().try_for_each(show)?;
    replaced.iter().try_for_each(|(file, own)| bind(&on_node(own), file, Access::Read))?;
    // Many programs fail if their user has no name, and Java takes the home folder from here.
    let (user, group) = spec.user.map_or((geteuid().as_raw(), getegid().as_raw()), |id| (id, id));
    let home = spec.home.display();
    add_line("/etc/passwd", &format!("{USER_NAME}:x:{user}:{group}::{home}:/bin/sh"))?;
    add_line("/etc/group", &format!("{USER_NAME}:x:{group}:"))?;
    step("hide the node's files", umount2(NODE_ROOT, MntFlags::MNT_DETACH))?;
    fs::remove_dir(NODE_ROOT)?;
    hidden.iter().try_for_each(|folder| restrict(folder, Access::Read, 0))?;
    // Last, because nothing above may read what a bundle has written.
    for (path, folder) in &spec.volumes {
        let mut names = hidden.iter().chain(&spec.hidden);
        let mounted = match names.any(|it| it.starts_with(path) || path.starts_with(it)) {
            true => Err(io::Error::other("the instance needs the files there")),
            false => mount_volume(folder, path),
        };
        let hint = |error| io::Error::other(format!("{error}; choose another path, such as /data"));
        step(&format!("mount a volume at {}", path.display()), mounted.map_err(hint))?;
    }
    restrict(Path::new("/"), Access::Read, 0)
}

/// Follows no link: the path can lead through another volume, and this process is still root.
fn mount_volume(folder: &Path, path: &Path) -> io::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let mut target = open("/", flags, Mode::empty())?;
    for name in path.iter().skip(1) {
        if openat(&target, name, flags, Mode::empty()).is_err_and(|it| it == Errno::ENOENT) {
            mkdirat(&target, name, Mode::from_bits_truncate(0o755))?;
        }
        target = openat(&target, name, flags, Mode::empty())?;
    }
    let target = format!("/proc/self/fd/{}", target.as_raw_fd());
    Ok(mount(Some(folder), target.as_str(), NONE, MsFlags::MS_BIND, NONE)?)
}

/// Leaves this process a root file system with only these paths of the node, without `/proc` and
/// devices. The process must have one thread.
pub fn confine(paths: &[(PathBuf, Access)]) -> io::Result<()> {
    let paths = resolve(paths)?;
    if !geteuid().is_root() {
        enter_user_namespace()?;
    }
    step("create a mount namespace", unshare(CloneFlags::CLONE_NEWNS))?;
    step("create a root file system", enter_empty_root())?;
    paths.iter().try_for_each(|path| bind(&on_node(&path.real), path.name, path.access))?;
    step("hide the node's files", umount2(NODE_ROOT, MntFlags::MNT_DETACH))?;
    fs::remove_dir(NODE_ROOT)?;
    restrict(Path::new("/"), Access::Read, 0)
}

fn enter_empty_root() -> io::Result<()> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    // Any folder will do: it is uncovered again when this mount becomes the root.
    mount_new("tmpfs", "/tmp".as_ref(), "mode=755")?;
    let node_root = format!("/tmp{NODE_ROOT}");
    fs::create_dir(&node_root)?;
    unistd::pivot_root("/tmp", node_root.as_str())?;
    Ok(unistd::chdir("/")?)
}

fn on_node(path: &Path) -> PathBuf {
    Path::new(NODE_ROOT).join(path.strip_prefix("/").unwrap_or(path))
}

fn show(path: &Visible<'_>) -> io::Result<()> {
    let is_in_system = |folder: &&str| path.real.parent().is_some_and(|it| it.starts_with(folder));
    let is_shown =
        path.access == Access::Read && SYSTEM_PATHS.iter().any(is_in_system) && path.real.exists();
    if !is_shown {
        bind(&on_node(&path.real), &path.real, path.access)?;
    }
    create_parent(path.name)?;
    if path.name.symlink_metadata().is_err() {
        step(&format!("link {}", path.name.display()), symlink(&path.real, path.name))?;
    }
    Ok(())
}

fn create_parent(path: &Path) -> io::Result<()> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    step(&format!("create the folder of {}", path.display()), created)
}

fn bind(source: &Path, target: &Path, access: Access) -> io::Result<()> {
    let what = format!("mount {}", target.display());
    if !target.exists() {
        create_parent(target)?;
        step(&what, if source.is_dir() { fs::create_dir(target) } else { fs::write(target, "") })?;
    }
    step(&what, mount(Some(source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE))?;
    restrict(target, access, libc::AT_RECURSIVE)
}

fn mount_new(kind: &str, target: &Path, options: &str) -> io::Result<()> {
    let what = format!("mount {}", target.display());
    step(&what, fs::create_dir_all(target))?;
    let flags = match kind {
        "proc" => MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
        _ => MsFlags::MS_NOSUID,
    };
    step(&what, mount(Some(kind), target, Some(kind), flags, Some(options)))
}

/// Covers a file of the node with a copy that has a new first line.
fn add_line(file: &str, line: &str) -> io::Result<()> {
    let file = Path::new(file);
    let text = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => [line.as_bytes(), b"\n", &text?].concat(),
    };
    let copy = Path::new("/run").join(file.file_name().unwrap_or_default());
    fs::write(&copy, text)?;
    bind(&copy, file, Access::Read)
}

fn restrict(mount_point: &Path, access: Access, flags: libc::c_int) -> io::Result<()> {
    let attr_set = libc::MOUNT_ATTR_NOSUID
        | match access {
            Access::Read => libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_RDONLY,
            Access::Write => libc::MOUNT_ATTR_NODEV,
            Access::Device => libc::MOUNT_ATTR_RDONLY,
        };
    let change = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let (call, size) = (libc::SYS_mount_setattr, size_of_val(&change));
    #[expect(unsafe_code, reason = "nix has no mount_setattr, which also changes mounts below")]
    // SAFETY: the kernel only reads the path and `size` bytes of `change`; both outlive the call.
    let result = mount_point.with_nix_path(|path| unsafe {
        libc::syscall(call, libc::AT_FDCWD, path.as_ptr(), flags, &raw const change, size)
    })?;
    step(&format!("restrict {}", mount_point.display()), Errno::result(result).map(drop))
}

/// Closes all but the standard streams. The process must not have opened any other file itself.
#[expect(unsafe_code, reason = "nix has no close_range")]
pub fn close_inherited_files() -> io::Result<()> {
    // SAFETY: the call takes only numbers, and nothing in this process owns these descriptors.
    let closed = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) };
    step("close the daemon's files", Errno::result(closed).map(drop))
}

/// Capabilities of a user namespace remain until the next `exec`, which clears them.
#[expect(unsafe_code, reason = "nix has neither close_range nor the bounding set")]
fn drop_privileges(user: Option<u32>) -> io::Result<()> {
    // A file that the daemon has inherited could lead out of the root.
    // SAFETY: the call takes only numbers, and closes nothing before `exec`.
    let marked =
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    step("close the daemon's files", Errno::result(marked))?;
    for capability in 0..libc::c_ulong::from(u64::BITS) {
        // SAFETY: the call takes only numbers.
        match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) }) {
            // The kernel has no more capabilities.
            Err(Errno::EINVAL) => break,
            dropped => step("drop capabilities", dropped)?,
        };
    }
    if let Some(id) = user {
        step(&format!("change to user {id}"), switch_user(id))?;
    }
    // Other components already run. They must not look into the new process before its `exec`.
    nix::sys::prctl::set_dumpable(false)?;
    step("filter system calls", seccomp::apply().map_err(io::Error::other))
}

/// Runs `work` in a copy of this process, and returns its result when the copy has ended.
fn in_child(work: impl FnOnce() -> io::Result<u32>) -> io::Result<u32> {
    let (parent_end, child_end) = UnixStream::pair()?;
    let child = fork(|| send_result(&child_end, work()))?;
    waitpid(child, None)?;
    // A process that the child has left may have this socket open, too.
    child_end.shutdown(Shutdown::Write)?;
    receive_result(&parent_end)
}

#[expect(unsafe_code, reason = "namespaces are set up between fork and exec")]
fn fork(work: impl FnOnce() -> io::Result<()>) -> io::Result<Pid> {
    // SAFETY: this process has one thread, so no lock is held in the copy.
    match unsafe { unistd::fork() }? {
        ForkResult::Parent { child } => Ok(child),
        ForkResult::Child => {
            let code = i32::from(work().is_err());
            // SAFETY: the copy ends without running the parent's destructors.
            unsafe { libc::_exit(code) }
        }
    }
}

fn send_result(mut socket: &UnixStream, result: io::Result<u32>) -> io::Result<()> {
    socket.write_all(&serde_json::to_vec(&result.map_err(|error| error.to_string()))?)?;
    socket.shutdown(Shutdown::Write)
}

fn receive_result(socket: &UnixStream) -> io::Result<u32> {
    let result: Result<u32, String> = serde_json::from_str(&io::read_to_string(socket)?)
        .map_err(|_| io::Error::other("the process that sets up the isolation was killed"))?;
    result.map_err(io::Error::other)
}

/// Adds to an error what was tried.
pub fn step<T>(what: &str, result: Result<T, impl Into<io::Error>>) -> io::Result<T> {
    result.map_err(|error| io::Error::other(format!("could not {what}: {}", error.into())))
}

/// Isolates a process that does nothing. The error says what this machine lacks. `program` is the
/// daemon's binary.
pub fn test_isolation(program: &Path) -> Result<(), String> {
    let output = Command::new(program).arg("test-isolation").stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("could not run {}: {error}", program.display()))?;
    if output.status.success() {
        return Ok(());
    }
    let needed = if geteuid().is_root() {
        "the capability SYS_ADMIN, which a container has only if it is privileged"
    } else {
        "root or user namespaces (sysctl user.max_user_namespaces above 0, \
         kernel.apparmor_restrict_unprivileged_userns = 0)"
    };
    let why = String::from_utf8_lossy(&output.stderr);
    Err(format!("{}; isolation needs Linux 5.12 or newer, and {needed}", why.trim()))
}

/// The process behind [`test_isolation`]. As root, it runs the isolated shell as `user`.
#[expect(clippy::print_stderr, reason = "test_isolation reads it")]
pub fn test_isolation_main(user: u32) -> ExitCode {
    let test = || {
        nix::sys::prctl::set_child_subreaper(true)?;
        let user = geteuid().is_root().then_some(user);
        let isolation = Isolation::create(&IsolationSpec { user, ..IsolationSpec::default() })?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", ":"]).env_clear();
        let pid = isolation.entrance.spawn(command, || Ok(()))?;
        let status = waitpid(Pid::from_raw(pid as i32), None)?;
        isolation.end();
        match status {
            WaitStatus::Exited(_, 0) => Ok(()),
            status => Err(io::Error::other(format!("an isolated shell failed: {status:?}"))),
        }
    };
    test().map_or_else(
        |why| {
            eprintln!("{why}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
