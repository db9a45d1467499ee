//! The test network: one network namespace per node, connected by a router namespace that also
//! hosts the clients.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};

use conduct_tests::run;
use nix::sched::{CloneFlags, setns, unshare};

pub(crate) const NODES: usize = 7;
/// Number of core nodes, which come first. The others are agents.
pub(crate) const CORES: usize = 5;
/// Common prefix of all node IP addresses.
pub(crate) const PREFIX: &str = "10.78.";

pub(crate) fn ip(node: usize) -> Ipv4Addr {
    format!("{PREFIX}{}.1", node + 1).parse().unwrap()
}

#[track_caller]
pub(crate) fn shell(script: &str) {
    let output = run(Command::new("sh").args(["-ec", script]));
    assert!(output.code == 0, "{script}\nfailed: {}", output.stderr);
}

pub(crate) struct Network {
    router: File,
    nodes: Vec<File>,
}

impl Network {
    /// Creates the network, and moves the calling thread into the isolated router namespace and a
    /// private mount namespace.
    pub(crate) fn create() -> Network {
        let enter_new = |extra_flags: CloneFlags| {
            unshare(CloneFlags::CLONE_NEWNET | extra_flags).expect("root can create namespaces");
            shell("ip link set lo up");
            File::open("/proc/thread-self/ns/net").unwrap()
        };

        let router = enter_new(CloneFlags::CLONE_NEWNS);
        // Disable reverse path filtering, because delayed packets re-enter through another
        // interface.
        shell(
            "mount --make-rprivate /; cd /proc/sys/net/ipv4; echo 1 > ip_forward
            echo 0 | tee conf/all/rp_filter > conf/default/rp_filter
            nft add table ip faults",
        );

        let path = format!("/proc/{}/fd/{}", std::process::id(), router.as_raw_fd());
        let nodes = Vec::from_iter((1..=NODES).map(|n| {
            let node = enter_new(CloneFlags::empty());
            shell(&format!(
                "ip link add lan up type veth peer name n{n} netns {path}
                ip address add {PREFIX}{n}.1/24 dev lan; ip route add default via {PREFIX}{n}.254"
            ));
            setns(&router, CloneFlags::CLONE_NEWNET).unwrap();
            shell(&format!("ip address add {PREFIX}{n}.254/24 dev n{n}; ip link set n{n} up"));
            node
        }));
        for node in 0..NODES {
            shell(&format!(
                "nft 'add chain ip faults node{node} {{ type filter hook prerouting priority 0; }}'"
            ));
        }
        Network { router, nodes }
    }

    /// Runs `work` in the network namespace of `node`. Processes and connections that it creates
    /// stay there.
    pub(crate) fn run_on<T>(&self, node: usize, work: impl FnOnce() -> T) -> T {
        setns(&self.nodes[node], CloneFlags::CLONE_NEWNET).unwrap();
        let result = work();
        setns(&self.router, CloneFlags::CLONE_NEWNET).unwrap();
        result
    }

    /// Silently drops packets sent by the nodes in `from` to those in `to`. Clients can still reach
    /// all nodes. Lasts until `node` is healed.
    pub(crate) fn block(&self, node: usize, from: &[usize], to: &[usize]) {
        let [from, to] = [from, to]
            .map(|nodes| Vec::from_iter(nodes.iter().map(|node| ip(*node).to_string())).join(", "));
        shell(&format!(
            "nft 'add rule ip faults node{node} ip saddr {{ {from} }} ip daddr {{ {to} }} drop'"
        ));
    }

    /// Drops all packets from `node` to simulate a dead machine. Without this, its kernel would
    /// still respond with "connection refused", and peers would assume that only the daemon is
    /// restarting.
    pub(crate) fn silence(&self, node: usize) {
        shell(&format!("nft 'add rule ip faults node{node} ip saddr {} drop'", ip(node)));
    }

    /// Heals the network faults of `node`, but not those of other nodes.
    pub(crate) fn heal(&self, node: usize) {
        shell(&format!("nft flush chain ip faults node{node}"));
    }
}

/// Adds latency to the packets that one node sends to the others.
pub(crate) struct Delay {
    process: Child,
    rule: String,
}

impl Delay {
    pub(crate) fn start(node: usize, millis: u64) -> Delay {
        let mut python = Command::new("python3");
        python.args(["-ISc", include_str!("delay.py"), &millis.to_string()]).stdout(Stdio::piped());
        let rule = format!("iif n{} table 9", node + 1);
        let mut delay = Delay { process: python.spawn().unwrap(), rule };
        let output = BufReader::new(delay.process.stdout.take().unwrap());
        output.lines().next().expect("delay.py becomes ready").unwrap();
        shell("ip link set delay up; ip route add default dev delay table 9");
        shell(&format!("ip rule add {}", delay.rule));
        delay
    }

    pub(crate) fn stop(mut self) {
        assert!(self.process.try_wait().unwrap().is_none(), "delay.py exited early");
        shell(&format!("ip rule del {}", self.rule));
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
