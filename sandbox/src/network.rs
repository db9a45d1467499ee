//! `--netns`: a network namespace for each node, with real links between them.
//!
//! Nodes keep the addresses that they have without it:
//!
//! * The loopback device of a namespace has 127.0.0.1 only. The node's address is on its link `cluster`,
//!   and `route_localnet` lets packets with such addresses leave the node.
//! * These links meet in bridges, which have a namespace of their own. A cut moves links from one bridge
//!   to another.
//! * Each node has a second link, `user`, to this machine. Cuts leave it alone, so a person still reaches
//!   all nodes.
//!
//! All names derive from addresses, so a later command can remove what a killed one has made.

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

use crate::place::Lock;
use crate::record::{Node, Record};

/// Where namespaces have their names.
const NAMES: &str = "/run/netns";

/// This machine, as nodes see it. No node has the last address of 127/8.
const MACHINE: &str = "127.255.255.254";

/// Fails before anything is made, where it cannot work.
pub(crate) fn check(addresses: &[IpAddr]) -> Result<(), Failure> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Failure::new(Exit::Refused, "--netns needs root")
            .hint("Without --netns, sandbox cut drops the packets between daemons."));
    }
    if addresses.iter().any(IpAddr::is_ipv6) {
        return Err(Failure::new(Exit::Usage, "--netns works with IPv4 addresses only")
            .hint("Use a range such as 127.0.10.0/24"));
    }
    Ok(())
}

/// The namespace of a node.
pub(crate) fn namespace(node: &Node) -> String {
    format!("conduct-{}", node.address)
}

/// A program that is to run in the network of a node, as its own process.
pub(crate) fn command_in(node: &Node, program: &Path) -> Command {
    let mut command = enter(&namespace(node));
    command.arg(program);
    command
}

/// The networks of a sandbox. Only a command that has the lock changes them.
pub(crate) struct Networks<'a> {
    pub record: &'a Record,
    pub lock: &'a Lock,
}

impl Networks<'_> {
    /// Makes namespaces, bridges and links. After a failure, [`Networks::remove`] removes what is there.
    pub(crate) fn make(&self) -> Result<(), Failure> {
        let middle = middle(self.record);
        self.add_namespace(&middle)?;
        let mut bridges = String::new();
        for node in &self.record.nodes {
            bridges += &format!(
                "link add {side} type bridge\nlink set {side} up\n",
                side = side(node.number)
            );
        }
        self.ip(Some(&middle), &bridges)?;
        for node in &self.record.nodes {
            self.connect(node)?;
        }
        Ok(())
    }

    /// Makes the network of a node, and its links to the others and to the machine.
    fn connect(&self, node: &Node) -> Result<(), Failure> {
        let inside = namespace(node);
        self.add_namespace(&inside)?;
        let port = port(node);
        let link = format!(
            "link add {port} type veth peer name cluster netns {inside}\n\
             link set {port} master {first} up\n",
            first = side(1)
        );
        self.ip(Some(&middle(self.record)), &link)?;
        let user = user_link(node);
        self.ip(None, &format!("link add {user} type veth peer name user netns {inside}\n"))?;
        self.set(Some(&inside), "all", "route_localnet")?;
        self.ip(Some(&inside), &node_lines(node, &self.record.nodes))?;
        self.set(None, &user, "route_localnet")?;
        let address = node.address;
        let route = format!(
            "link set {user} up\n\
             route add {address}/32 dev {user} src {MACHINE} table local\n"
        );
        self.ip(None, &route)
    }

    /// Moves the links of each side to a bridge of its own.
    pub(crate) fn join_sides(&self, sides: &[BTreeSet<usize>]) -> Result<(), Failure> {
        let mut lines = String::new();
        for (at, members) in sides.iter().enumerate() {
            let nodes = self.record.nodes.iter();
            for node in nodes.filter(|node| members.contains(&node.number)) {
                lines += &format!("link set {} master {}\n", port(node), side(at + 1));
            }
        }
        self.ip(Some(&middle(self.record)), &lines)
    }

    /// Removes everything that exists. No process runs in there any more.
    pub(crate) fn remove(&self) -> Result<(), Failure> {
        for node in &self.record.nodes {
            let link = user_link(node);
            // This gives the address back to the machine at once. The kernel removes namespaces later.
            if Path::new("/sys/class/net").join(&link).exists() {
                self.ip(None, &format!("link del {link}\n"))?;
            }
        }
        let namespaces = self.record.nodes.iter().map(namespace);
        for name in namespaces.chain([middle(self.record)]) {
            if path(&name).exists() {
                self.ip(None, &format!("netns del {name}\n"))?;
            }
        }
        Ok(())
    }

    fn add_namespace(&self, name: &str) -> Result<(), Failure> {
        self.ip(None, &format!("netns add {name}\n"))
    }

    /// Runs `ip` with these lines, in a namespace or on the machine.
    fn ip(&self, namespace: Option<&str>, lines: &str) -> Result<(), Failure> {
        let mut command = Command::new("ip");
        if let Some(namespace) = namespace {
            command.args(["-n", namespace]);
        }
        command.args(["-batch", "-"]);
        done(command, lines, self.lock)
    }

    /// Turns a kernel setting of a link on.
    fn set(&self, namespace: Option<&str>, link: &str, setting: &str) -> Result<(), Failure> {
        let mut command = match namespace {
            Some(namespace) => {
                let mut command = enter(namespace);
                command.arg("tee");
                command
            }
            None => Command::new("tee"),
        };
        // Each process sees the settings of its own network there.
        command.arg(format!("/proc/sys/net/ipv4/conf/{link}/{setting}"));
        done(command, "1\n", self.lock)
    }
}

/// The links and routes in the namespace of a node.
fn node_lines(node: &Node, all: &[Node]) -> String {
    let own = node.address;
    let mut lines = format!(
        "link set lo up\n\
         address del 127.0.0.1/8 dev lo\n\
         address add 127.0.0.1/32 dev lo\n\
         address add {own}/32 dev cluster\n\
         link set cluster up\n\
         link set user up\n\
         route add {MACHINE}/32 dev user src {own}\n"
    );
    for other in all.iter().filter(|other| other.number != node.number) {
        let other = other.address;
        lines += &format!("route add {other}/32 dev cluster src {own}\n");
    }
    lines
}

/// The namespace of the bridges.
fn middle(record: &Record) -> String {
    let first = record.nodes.first().map(namespace).unwrap_or_default();
    format!("{first}-bridge")
}

fn side(number: usize) -> String {
    format!("side-{number}")
}

fn port(node: &Node) -> String {
    format!("node-{}", node.number)
}

/// The name of a link has 15 characters at most; an address may have more.
fn user_link(node: &Node) -> String {
    let digits = match node.address {
        IpAddr::V4(address) => u32::from(address),
        IpAddr::V6(_) => unreachable!("refused before anything is made"),
    };
    format!("sb-{digits:08x}")
}

fn path(namespace: &str) -> PathBuf {
    Path::new(NAMES).join(namespace)
}

fn enter(namespace: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", path(namespace).display()));
    command.arg("--");
    command
}

/// Runs a program that reads these lines, and waits for its end.
fn done(mut command: Command, lines: &str, lock: &Lock) -> Result<(), Failure> {
    let words = command_words(&command);
    let share = lock.share().or_fail(Exit::Failed, "could not share the lock")?;
    command
        // On Ctrl-C, this program removes what was made.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    ends_with_us(&mut command, share);
    let ran = command.spawn().and_then(|mut child| {
        let mut stdin = child.stdin.take().expect("it is piped");
        // A program that fails early does not read to the end. Its stderr tells why.
        let _ = stdin.write_all(lines.as_bytes());
        drop(stdin);
        child.wait_with_output()
    });
    let Output { status, stderr, .. } = match ran {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err::<(), _>(error)
                .or_fail(Exit::Failed, format_args!("could not run {words}"))
                .map_err(|failure| {
                    failure.hint("Install them: apt-get install iproute2 util-linux")
                });
        }
        ran => ran.or_fail(Exit::Failed, format_args!("could not run {words}"))?,
    };
    if status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    let failure = Failure::new(Exit::Failed, format_args!("{words} failed"));
    Err(stderr.lines().fold(failure, Failure::detail))
}

/// When this program is killed, the child must not go on making things while the next command cleans up.
/// So the kernel kills it as well, and it shares the lock until it has ended.
fn ends_with_us(command: &mut Command, lock: OwnedFd) {
    let tie = move || -> std::io::Result<()> {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        fcntl(&lock, FcntlArg::F_SETFD(FdFlag::empty()))?;
        Ok(())
    };
    #[expect(unsafe_code, reason = "only prctl and fcntl are called between fork and exec")]
    // SAFETY: the closure makes two system calls and touches no memory of the parent.
    unsafe {
        command.pre_exec(tie);
    }
}

fn command_words(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::node;

    #[test]
    fn a_node_reaches_every_other_one_by_its_link_and_the_machine_by_another() {
        let nodes: Vec<Node> = (1..=3).map(|number| node(number, None)).collect();
        let commands = node_lines(&nodes[1], &nodes);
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
    fn names_fit_into_what_the_kernel_has_room_for() {
        let mut widest = node(250, None);
        widest.address = "127.250.250.250".parse().expect("an address");
        assert_eq!(user_link(&widest), "sb-7ffafafa");
        for name in [user_link(&widest), port(&widest), side(250)] {
            assert!(name.len() < 16, "{name}");
        }
    }

    #[test]
    fn a_network_is_for_root_and_for_addresses_of_four_parts() {
        let six: Vec<IpAddr> = vec!["::1".parse().expect("an address")];
        let refused = check(&six).expect_err("refused");
        let is_root = nix::unistd::geteuid().is_root();
        let expected = if is_root { Exit::Usage } else { Exit::Refused };
        assert_eq!(refused.exit, expected);
    }
}
