//! The `--netns` mode, which gives each node a network namespace and connects the nodes with veth
//! pairs.
//!
//! Nodes keep the addresses that they would have without namespaces:
//!
//! * A namespace's loopback device has only 127.0.0.1. The node's address is on the `cluster`
//!   interface, and `route_localnet` allows routing 127/8 addresses through it.
//! * The `cluster` interfaces attach to bridges in a separate namespace. A partition moves them
//!   between bridges.
//! * A second interface, `user`, connects each node to the host. Partitions do not affect it, so
//!   clients can still reach all nodes.
//!
//! All names follow from the record, so a later command can clean up after one that was killed.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use conduct_client::terminal::{Exit, Failure, OrFail as _};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::Signal;

use crate::record::{Node, Record};
use crate::store::Lock;

/// Directory in which `ip netns` mounts named network namespaces.
const NETNS_DIR: &str = "/run/netns";

/// The host's IP address as seen from the sandbox nodes. It is the last host address in
/// 127.0.0.0/8, and no node uses it.
const HOST_IP: &str = "127.255.255.254";

/// Checks the prerequisites of `--netns` before anything is created: root privileges and IPv4
/// addresses.
pub(crate) fn check(addresses: &[IpAddr]) -> Result<(), Failure> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Failure::new(Exit::Rejected, "--netns needs root")
            .hint("Without --netns, sandbox partition drops the packets between daemons."));
    }
    if addresses.iter().any(IpAddr::is_ipv6) {
        return Err(Failure::new(Exit::Usage, "--netns works with IPv4 addresses only")
            .hint("Use a range such as 127.0.10.0/24"));
    }
    Ok(())
}

/// Builds a command that runs `binary` in a node's network namespace. `nsenter` does not fork, so
/// the binary keeps the child's PID.
pub(crate) fn command_in_namespace(node: &Node, binary: &Path) -> Command {
    let mut command = nsenter(&node.namespace);
    command.arg(binary);
    command
}

/// Manages a sandbox's network namespaces and links. Changing them requires the sandbox lock.
pub(crate) struct Networks<'a> {
    pub record: &'a Record,
    pub lock: &'a Lock,
}

impl Networks<'_> {
    /// Creates the namespaces, bridges and links. On failure, call [`Networks::remove`] to clean
    /// up.
    pub(crate) fn create(&self) -> Result<(), Failure> {
        let bridge_netns = bridge_namespace(self.record);
        self.add_namespace(&bridge_netns)?;

        let mut bridges = String::new();
        for node in &self.record.nodes {
            let bridge = bridge_name(node.number);
            bridges += &format!("link add {bridge} type bridge\nlink set {bridge} up\n");
        }
        self.run_ip(Some(&bridge_netns), &bridges)?;

        for node in &self.record.nodes {
            self.connect(node)?;
        }
        Ok(())
    }

    /// Creates a node's network namespace and connects it to the cluster bridge and the host.
    fn connect(&self, node: &Node) -> Result<(), Failure> {
        let node_netns = &node.namespace;
        self.add_namespace(node_netns)?;

        let port = bridge_port(node);
        let link = format!(
            "link add {port} type veth peer name cluster netns {node_netns}\n\
             link set {port} master {first} up\n",
            first = bridge_name(1)
        );
        self.run_ip(Some(&bridge_namespace(self.record)), &link)?;

        let user = user_link(node);
        self.run_ip(
            None,
            &format!("link add {user} type veth peer name user netns {node_netns}\n"),
        )?;
        self.enable_sysctl(Some(node_netns), "all", "route_localnet")?;
        self.run_ip(Some(node_netns), &node_setup_commands(node, &self.record.nodes))?;

        self.enable_sysctl(None, &user, "route_localnet")?;
        let address = node.address;
        let route = format!(
            "link set {user} up\n\
             route add {address}/32 dev {user} src {HOST_IP} table local\n"
        );
        self.run_ip(None, &route)
    }

    /// Attaches the nodes on each side of a partition to a separate bridge.
    pub(crate) fn assign_bridges(&self, sides: &[BTreeSet<usize>]) -> Result<(), Failure> {
        let mut lines = String::new();
        for (index, members) in sides.iter().enumerate() {
            let nodes = self.record.nodes.iter();
            for node in nodes.filter(|node| members.contains(&node.number)) {
                lines +=
                    &format!("link set {} master {}\n", bridge_port(node), bridge_name(index + 1));
            }
        }
        self.run_ip(Some(&bridge_namespace(self.record)), &lines)
    }

    /// Removes all of the sandbox's links and namespaces that exist. The processes in them must
    /// have exited.
    pub(crate) fn remove(&self) -> Result<(), Failure> {
        for node in &self.record.nodes {
            let link = user_link(node);
            // Delete the link to release the address immediately; the kernel destroys namespaces
            // asynchronously.
            if Path::new("/sys/class/net").join(&link).exists() {
                self.run_ip(None, &format!("link del {link}\n"))?;
            }
        }

        let namespaces = self.record.nodes.iter().map(|node| node.namespace.clone());
        for name in namespaces.chain([bridge_namespace(self.record)]) {
            if path(&name).exists() {
                self.run_ip(None, &format!("netns del {name}\n"))?;
            }
        }
        Ok(())
    }

    fn add_namespace(&self, name: &str) -> Result<(), Failure> {
        self.run_ip(None, &format!("netns add {name}\n"))
    }

    /// Runs `ip -batch` with `lines` as input, in `namespace` or on the host.
    fn run_ip(&self, namespace: Option<&str>, lines: &str) -> Result<(), Failure> {
        let mut command = Command::new("ip");
        if let Some(namespace) = namespace {
            command.args(["-n", namespace]);
        }
        command.args(["-batch", "-"]);
        run_with_input(command, lines, self.lock)
    }

    /// Enables an IPv4 sysctl for a network interface.
    fn enable_sysctl(
        &self,
        namespace: Option<&str>,
        link: &str,
        setting: &str,
    ) -> Result<(), Failure> {
        let mut command = match namespace {
            Some(namespace) => {
                let mut command = nsenter(namespace);
                command.arg("tee");
                command
            }
            None => Command::new("tee"),
        };
        // `/proc/sys/net` reflects the network namespace of the process that opens it.
        command.arg(format!("/proc/sys/net/ipv4/conf/{link}/{setting}"));
        run_with_input(command, "1\n", self.lock)
    }
}

/// Returns the `ip -batch` commands that configure the links and routes in a node's namespace.
fn node_setup_commands(node: &Node, all: &[Node]) -> String {
    let address = node.address;
    let mut lines = format!(
        "link set lo up\n\
         address del 127.0.0.1/8 dev lo\n\
         address add 127.0.0.1/32 dev lo\n\
         address add {address}/32 dev cluster\n\
         link set cluster up\n\
         link set user up\n\
         route add {HOST_IP}/32 dev user src {address}\n"
    );

    for other in all.iter().filter(|other| other.number != node.number) {
        let other = other.address;
        lines += &format!("route add {other}/32 dev cluster src {address}\n");
    }
    lines
}

/// Returns the name of the network namespace that contains the bridges.
fn bridge_namespace(record: &Record) -> String {
    let first = record.nodes.first().map_or("", |node| &node.namespace);
    format!("{first}-bridge")
}

fn bridge_name(number: usize) -> String {
    format!("side-{number}")
}

fn bridge_port(node: &Node) -> String {
    format!("node-{}", node.number)
}

/// Returns the name of the host's end of the `user` veth pair, which connects a node to the host.
/// The name contains the node's IP address, written in hex to fit the 15-character limit on
/// interface names.
fn user_link(node: &Node) -> String {
    let digits = match node.address {
        IpAddr::V4(address) => u32::from(address),
        IpAddr::V6(_) => unreachable!("IPv6 is rejected before any link is created"),
    };
    format!("sb-{digits:08x}")
}

fn path(namespace: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(namespace)
}

fn nsenter(namespace: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", path(namespace).display()));
    command.arg("--");
    command
}

/// Runs a command with `lines` on stdin and waits for it to exit.
fn run_with_input(mut command: Command, lines: &str, lock: &Lock) -> Result<(), Failure> {
    let command_line = format_command(&command);
    let lock_fd = lock.share().or_fail(Exit::Failed, "could not share the lock")?;
    command
        // Keep Ctrl-C from reaching the child; this process does the cleanup.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    kill_on_parent_exit(&mut command, lock_fd);

    let result = command.spawn().and_then(|mut child| {
        let mut stdin = child.stdin.take().expect("stdin is piped");
        // A child that fails early closes the pipe. Its stderr has the real error.
        let _ = stdin.write_all(lines.as_bytes());
        drop(stdin);
        child.wait_with_output()
    });
    let Output { status, stderr, .. } = match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err::<(), _>(error)
                .or_fail(Exit::Failed, format_args!("could not run {command_line}"))
                .map_err(|failure| {
                    failure.hint("Install them: apt-get install iproute2 util-linux")
                });
        }
        result => result.or_fail(Exit::Failed, format_args!("could not run {command_line}"))?,
    };

    if status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    let failure = Failure::new(Exit::Failed, format_args!("{command_line} failed"));
    Err(stderr.lines().fold(failure, Failure::detail))
}

/// Makes the kernel kill the child when this process dies. The child also inherits the sandbox
/// lock, so the lock stays held until the child is gone. Otherwise, an orphaned child could create
/// resources while the next sandbox command is cleaning up.
fn kill_on_parent_exit(command: &mut Command, lock: OwnedFd) {
    let pre_exec = move || -> std::io::Result<()> {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        fcntl(&lock, FcntlArg::F_SETFD(FdFlag::empty()))?;
        Ok(())
    };
    #[expect(unsafe_code, reason = "only prctl and fcntl are called between fork and exec")]
    // SAFETY: the closure makes two system calls and touches no memory of the parent.
    unsafe {
        command.pre_exec(pre_exec);
    }
}

fn format_command(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::node;

    #[test]
    fn peers_and_the_host_are_routed_over_separate_links() {
        let nodes: Vec<Node> = (1..=3).map(|number| node(number, None)).collect();
        let commands = node_setup_commands(&nodes[1], &nodes);
        let routes: Vec<&str> = commands.lines().filter(|line| line.starts_with("route")).collect();
        assert_eq!(
            routes,
            [
                "route add 127.255.255.254/32 dev user src 127.0.10.2",
                "route add 127.0.10.1/32 dev cluster src 127.0.10.2",
                "route add 127.0.10.3/32 dev cluster src 127.0.10.2",
            ]
        );
    }

    #[test]
    fn interface_names_fit_the_kernel_limit() {
        let mut widest = node(250, None);
        widest.address = "127.250.250.250".parse().expect("an address");
        assert_eq!(user_link(&widest), "sb-7ffafafa");
        for name in [user_link(&widest), bridge_port(&widest), bridge_name(250)] {
            assert!(name.len() < 16, "{name}");
        }
    }

    #[test]
    fn netns_requires_root_and_ipv4() {
        let ipv6: Vec<IpAddr> = vec!["::1".parse().expect("an address")];
        let failure = check(&ipv6).expect_err("rejected");
        let is_root = nix::unistd::geteuid().is_root();
        let expected = if is_root { Exit::Usage } else { Exit::Rejected };
        assert_eq!(failure.exit, expected);
    }
}
