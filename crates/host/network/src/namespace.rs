//! Enters network namespaces, and changes them with the programs `ip` and `nft`.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;

use conduct_helper::programs::{find_program, memory_file};
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::unistd::geteuid;
use tokio::sync::oneshot;

/// The namespaces that a process joins to be in an own network.
pub struct Namespaces(Vec<File>);

impl Namespaces {
    pub fn of_process(pid: u32) -> io::Result<Namespaces> {
        // The user namespace comes first: it gives the right to join the other.
        let kinds = (!geteuid().is_root()).then_some("user").into_iter().chain(["net"]);
        kinds.map(|kind| namespace_of(pid, kind)).collect::<io::Result<_>>().map(Namespaces)
    }

    /// Only for a process with one thread. It allocates nothing, so it can run between fork and exec.
    pub fn enter(&self) -> io::Result<()> {
        Ok(self.0.iter().try_for_each(|namespace| setns(namespace, CloneFlags::empty()))?)
    }
}

pub(crate) fn namespace_of(pid: u32, kind: &str) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/{kind}"))
}

/// Sockets and programs belong to the network of the thread that has created them.
pub fn within<T: Send>(
    network: &File,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let enter =
        || setns(network, CloneFlags::CLONE_NEWNET).map_err(Into::into).and_then(|()| work());
    std::thread::scope(|scope| {
        let done = std::thread::Builder::new().spawn_scoped(scope, enter)?.join();
        done.map_err(|_| io::Error::other("a thread has panicked"))?
    })
}

/// A thread that stays in the node's network. Without root, no thread could return there.
#[derive(Clone)]
pub(crate) struct Outside(mpsc::Sender<Box<dyn FnOnce() + Send>>);

impl Outside {
    pub(crate) fn start() -> io::Result<Outside> {
        let (orders, received) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        std::thread::Builder::new().spawn(move || received.into_iter().for_each(|work| work()))?;
        Ok(Outside(orders))
    }

    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (reply, result) = oneshot::channel();
        // The reply fails only if the caller has given up.
        let order = Box::new(move || _ = reply.send(work()));
        self.0.send(order).map_err(|_| io::Error::other("a thread has panicked"))?;
        result.await.map_err(io::Error::other)?
    }
}

/// Sets a value such as `net.ipv4.ip_forward` in the network of this thread.
pub(crate) fn sysctl(name: &str, value: &str) -> io::Result<()> {
    fs::write(Path::new("/proc/sys").join(name.replace('.', "/")), value).map_err(|why| {
        io::Error::new(why.kind(), format!("could not set {name} to {value}: {why}"))
    })
}

/// The settings that a new namespace must not inherit from the node.
pub(crate) fn reset_settings(is_node_on_loopback: bool) -> io::Result<()> {
    for interface in ["all", "default"] {
        let set = |name, value| sysctl(&format!("net.ipv4.conf.{interface}.{name}"), value);
        set("rp_filter", "0")?;
        set("send_redirects", "0")?;
        // The locator of such a node hands out loopback addresses.
        set("route_localnet", if is_node_on_loopback { "1" } else { "0" })?;
    }
    sysctl("net.ipv4.ip_unprivileged_port_start", "0")?;
    // A link-local address would lead past all rules. Loopback keeps IPv6.
    match sysctl("net.ipv6.conf.default.disable_ipv6", "1") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

/// Runs commands of `ip`, one in each line.
pub(crate) fn ip(commands: &str) -> io::Result<String> {
    let mut command = tool("ip", "iproute2")?;
    command.args(["-batch", "-"]);
    run(as_administrator(command), commands)
}

/// Runs commands of `nft` as one transaction.
pub(crate) fn nft(commands: &str) -> io::Result<String> {
    let mut command = tool("nft", "nftables")?;
    command.args(["-f", "-"]);
    run(as_administrator(command), commands)
}

/// The `PATH` of users often lacks the folders of these programs.
pub(crate) fn tool(name: &str, package: &str) -> io::Result<Command> {
    let mut folders = ["", "/usr/sbin", "/sbin"].into_iter();
    let found = folders.find_map(|folder| find_program(&Path::new(folder).join(name)));
    let missing = || io::Error::other(format!("{name} is not installed (package {package})"));
    found.map(Command::new).ok_or_else(missing)
}

pub(crate) fn run(mut command: Command, input: &str) -> io::Result<String> {
    let output = command.env_clear().stdin(memory_file(input.as_bytes())?).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    let why = why.lines().next().map_or_else(|| output.status.to_string(), str::to_owned);
    Err(io::Error::other(format!("{} failed: {why}", command.get_program().display())))
}

/// Lets a program keep `CAP_NET_ADMIN` of a user namespace, which `exec` takes from all users but root.
#[expect(unsafe_code, reason = "nix has no calls for capabilities")]
pub(crate) fn as_administrator(mut command: Command) -> Command {
    const VERSION_3: u32 = 0x2008_0522;
    const NET_ADMIN: libc::c_ulong = 12;
    const NONE: libc::c_ulong = 0;
    let keep = || {
        let (mut header, bit) = ([VERSION_3, 0], 1u32 << NET_ADMIN);
        // Effective, permitted and inheritable: first the low words, then the high ones.
        let sets = [bit, bit, bit, 0, 0, 0];
        // SAFETY: both arrays have the layout of version 3, and outlive the call.
        Errno::result(unsafe {
            libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr())
        })?;
        let raise = libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong;
        // SAFETY: the call takes only numbers.
        Errno::result(unsafe { libc::prctl(libc::PR_CAP_AMBIENT, raise, NET_ADMIN, NONE, NONE) })?;
        Ok(())
    };
    if !geteuid().is_root() {
        // SAFETY: the closure makes only system calls.
        unsafe { command.pre_exec(keep) };
    }
    command
}
