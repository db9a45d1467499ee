//! Tests for nodes that are dead, frozen, partitioned or overloaded.

use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, CommandOutput, Instance, Node, binary, eventually, holds, run,
    runs_long_tests, test_timeout, wait_exited, within,
};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use serde_json::Value;

/// Maximum time from a node's last contact with the majority until its instances have exited.
/// Includes one second of slack for a busy machine.
const LEASE_MAX: Duration = Duration::from_secs(16);

/// Waits until the bundle has two ready instances, neither of them on the node that ran the
/// instance `lost`.
fn wait_until_replaced(cluster: &Cluster, watcher: usize, id: &str, lost: &Instance) {
    eventually("the other nodes have replaced the instance", || {
        let now = cluster[watcher].instances(id)?;
        let is_replaced =
            now.iter().all(|instance| instance.is_ready && instance.host != lost.host);
        holds(now.len() == 2 && is_replaced, &now)
    });
}

#[test]
fn instances_of_a_killed_daemon_are_stopped_and_replaced() {
    let (mut cluster, id) = Cluster::running(3, 2);
    let lost = cluster[0].instances(&id).unwrap()[0].clone();
    let killed = cluster.number_of(&lost);
    let watcher = (killed + 1) % 3;

    cluster[killed].kill();
    wait_until_replaced(&cluster, watcher, &id, &lost);
    wait_exited(lost.pid);

    cluster.start_node(killed);
    cluster.settle();
    cluster.wait_running(killed, &id, 2);
    cluster.wait_running(watcher, &id, 2);
}

#[test]
fn instances_of_a_frozen_daemon_are_stopped_within_the_lease_and_replaced() {
    let (cluster, id) = Cluster::running(3, 2);
    let lost = cluster[0].instances(&id).unwrap()[0].clone();
    let frozen = cluster.number_of(&lost);
    let watcher = (frozen + 1) % 3;

    cluster[frozen].signal("STOP");
    let frozen_at = Instant::now();
    wait_exited(lost.pid);
    let exited_after = frozen_at.elapsed();
    assert!(exited_after <= LEASE_MAX, "exited after {exited_after:?}");
    wait_until_replaced(&cluster, watcher, &id, &lost);
    println!("exited after {exited_after:?}, replaced within {:?}", frozen_at.elapsed());

    cluster[frozen].signal("CONT");
    cluster.settle();
    cluster.wait_running(frozen, &id, 2);
    cluster.wait_running(watcher, &id, 2);
}

#[test]
fn a_daemon_that_is_frozen_for_a_moment_keeps_its_instances() {
    let (cluster, id) = Cluster::running(3, 3);
    let before = cluster[0].instances(&id).unwrap();

    cluster[2].signal("STOP");
    within(test_timeout(), "the others see it as unreachable", || {
        let members = cluster[0].json("/v2/members")?;
        let is_unreachable =
            members["unreachable"].as_array().is_some_and(|nodes| !nodes.is_empty());
        holds(is_unreachable, &members)
    });

    cluster[2].signal("CONT");
    cluster.settle();
    cluster[2].wait_instances(&id, &before);
}

/// Busy-looping processes that saturate one CPU core. They are killed on drop.
struct Spinners(Vec<Child>);

impl Spinners {
    /// Starts busy-looping processes and pins them and the daemons to the first CPU core. The other
    /// cores stay free for other tests.
    fn start(nodes: &[Node]) -> Spinners {
        let available = sched_getaffinity(Pid::from_raw(0)).expect("every process has cores");
        let first = (0..CpuSet::count()).find(|core| available.is_set(*core).unwrap_or(false));
        let mut core = CpuSet::new();
        core.set(first.expect("every process has cores")).expect("a valid core");
        let pin = |task: i32| {
            // The thread may have exited in the meantime.
            let _ = sched_setaffinity(Pid::from_raw(task), &core);
        };

        for node in nodes {
            let tasks = std::fs::read_dir(format!("/proc/{}/task", node.pid()));
            let tasks = tasks.expect("the daemon runs").filter_map(Result::ok);
            tasks.filter_map(|task| task.file_name().to_str()?.parse().ok()).for_each(pin);
        }

        let spin = |_| {
            let mut shell = Command::new("sh");
            let child = shell.args(["-c", "while :; do :; done"]).spawn().expect("sh starts");
            pin(child.id() as i32);
            child
        };
        Spinners((0..4).map(spin).collect())
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        for spinner in &mut self.0 {
            // An error means that the process has already exited.
            let _ = spinner.kill();
            let _ = spinner.wait();
        }
    }
}

#[test]
fn cpu_starvation_does_not_mark_nodes_down() {
    let (cluster, id) = Cluster::running(3, 3);
    let before = cluster[0].instances(&id).unwrap();

    let spinners = Spinners::start(cluster.nodes());
    let started_at = Instant::now();
    let time = Duration::from_secs(if runs_long_tests() { 600 } else { 8 });
    within(time * 2, "the CPU has been busy for long enough", || {
        for node in cluster.nodes() {
            node.json("/v2/members")?;
        }
        holds(started_at.elapsed() >= time, "not yet")
    });
    drop(spinners);

    let events = cluster[0].json("/v2/events?count=100").unwrap();
    assert!(!events.to_string().contains("memberDown"), "{events}");
    cluster.settle();
    cluster[0].wait_instances(&id, &before);
}

/// A virtual network with one network namespace per node, plus one for the bridge that connects
/// them.
struct Network {
    name: String,
    nodes: usize,
}

impl Network {
    /// Creates the namespaces and links. Without root, marks the test as skipped and returns
    /// `None`.
    fn create(nodes: usize) -> Option<Network> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("conduct{}-{number}", std::process::id());
        let hub = format!("{name}-hub");
        let created = run(Command::new("ip").args(["netns", "add", &hub]));
        if created.code != 0 {
            conduct_tests::tools::skip(format!(
                "creating network namespaces requires root ({})",
                created.stderr.trim()
            ));
            return None;
        }

        let network = Network { name, nodes };
        ip(&format!("-n {hub} link add br0 type bridge"));
        ip(&format!("-n {hub} link set br0 up"));
        for number in 1..=nodes {
            let namespace = network.namespace(number);
            ip(&format!("netns add {namespace}"));
            ip(&format!("-n {hub} link add v{number} type veth peer name eth0 netns {namespace}"));
            ip(&format!("-n {hub} link set v{number} master br0"));
            ip(&format!("-n {hub} link set v{number} up"));
            ip(&format!("-n {namespace} addr add 10.77.0.{number}/24 dev eth0"));
            ip(&format!("-n {namespace} link set eth0 up"));
            ip(&format!("-n {namespace} link set lo up"));
        }
        Some(network)
    }

    fn namespace(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    /// Connects a node to the virtual test network or disconnects it.
    fn set_connected(&self, number: usize, connected: bool) {
        let state = if connected { "up" } else { "down" };
        ip(&format!("-n {}-hub link set v{number} {state}", self.name));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let namespaces = (1..=self.nodes).map(|number| self.namespace(number));
        for namespace in namespaces.chain([format!("{}-hub", self.name)]) {
            // Fails if the namespace was not created.
            let _ = Command::new("ip").args(["netns", "del", &namespace]).status();
        }
    }
}

fn ip(arguments: &str) {
    run(Command::new("ip").args(arguments.split(' '))).ok();
}

/// A node in its own network namespace. The control API listens on that namespace's loopback
/// address.
struct NetworkNode<'a> {
    network: &'a Network,
    number: usize,
    node: Node,
}

impl<'a> NetworkNode<'a> {
    fn new(network: &'a Network, number: usize, dir: &Path) -> NetworkNode<'a> {
        let ip = [10, 77, 0, number as u8].into();
        let dir = dir.join(format!("n{number}"));
        let settings = ["conduct.control.ip=127.0.0.1".to_owned()];
        let mut node = Node::new(ip, &dir, &settings);
        node.set_namespace(&network.namespace(number));
        NetworkNode { network, number, node }
    }

    fn host(&self) -> String {
        self.node.ip().to_string()
    }

    /// Sends a request to the control API. Returns status and body.
    fn request(&self, method: &str, path: &str) -> Result<(u16, String), String> {
        let url = format!("http://127.0.0.1:9005{path}");
        let mut curl = Command::new("ip");
        curl.args(["netns", "exec", &self.network.namespace(self.number), "curl", "-s"]);
        let output = run(curl.args(["-m", "10", "-X", method, "-w", "\n%{http_code}", &url]));
        let (body, status) = output.stdout.rsplit_once('\n').unwrap_or_default();
        match status.parse() {
            Ok(0) | Err(_) => Err(format!("no response: {output:?}")),
            Ok(status) => Ok((status, body.to_owned())),
        }
    }

    fn ready(&self) -> Result<(), String> {
        match self.request("GET", "/readyz")? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    fn conduct(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.network.namespace(self.number)])
            .arg(binary("conduct"))
            .args(arguments)
            .env("CONDUCTR_HOST", "127.0.0.1");
        run(&mut command)
    }

    /// Returns the host and PID of each ready instance.
    fn instances(&self) -> Result<Vec<(String, u64)>, String> {
        let (_, body) = self.request("GET", "/v2/bundles")?;
        let list: Value =
            serde_json::from_str(&body).map_err(|error| format!("{error}: {body}"))?;
        let bundles = list.as_array().into_iter().flatten();
        let executions = bundles.flat_map(|bundle| bundle["bundleExecutions"].as_array().cloned());
        let ready = executions.flatten().filter(|execution| execution["isStarted"] == true);
        let found = ready.filter_map(|execution| {
            let host = execution["host"].as_str()?.to_owned();
            Some((host, execution["pid"].as_u64()?))
        });
        Ok(found.collect())
    }
}

#[test]
fn partitioned_node_rejects_changes_and_loses_its_instances() {
    if !have("ip", "iproute2") || !have("curl", "curl") {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let Some(network) = Network::create(3) else {
        return;
    };
    let mut nodes: Vec<NetworkNode<'_>> = Vec::new();
    for number in 1..=3 {
        let mut added = NetworkNode::new(&network, number, dir.path());
        match nodes.first() {
            None => drop(added.node.init(None)),
            Some(first) => _ = added.node.join(first.node.ip(), &first.node.join_token()).ok(),
        }
        added.node.start(&[]);
        eventually("the node is ready", || added.ready());
        nodes.push(added);
    }

    // With only two voters, one of them could have quorum on its own.
    eventually("all three nodes are voters", || {
        let (_, body) = nodes[0].request("GET", "/v2/members")?;
        let members: Value =
            serde_json::from_str(&body).map_err(|error| format!("{error}: {body}"))?;
        let all = members["members"].as_array().into_iter().flatten();
        holds(all.filter(|member| member["voter"] == true).count() == 3, &body)
    });

    let app = Bundle::ready(dir.path(), "app", "max-per-node = 2");
    let archive = app.archive().to_str().unwrap().to_owned();
    let id = nodes[0].conduct(&["load", "-q", &archive]).ok().trim().to_owned();
    nodes[0].conduct(&["run", "-q", &id, "--scale", "3"]).ok();
    let instances = |from: usize, count: usize, except: Option<&str>| {
        let now = nodes[from].instances()?;
        let is_elsewhere = now.iter().all(|(host, _)| Some(host.as_str()) != except);
        (now.len() == count && is_elsewhere).then(|| now.clone()).ok_or(format!("{now:?}"))
    };
    let before = eventually("three instances are ready", || instances(2, 3, None));
    let lost = before.iter().find(|(host, _)| *host != nodes[0].host());
    let (host, pid) = lost.expect("a node runs at most two instances").clone();
    let isolated = nodes.iter().position(|node| node.host() == host).unwrap();
    let other = if isolated == 1 { 2 } else { 1 };

    network.set_connected(isolated + 1, false);
    let partitioned_at = Instant::now();
    let scale = format!("/v2/bundles/{id}?scale=4");
    let rejection = within(test_timeout(), "the minority rejects changes", || {
        match nodes[isolated].request("PUT", &scale)? {
            (503, body) => Ok(body),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(rejection.contains("quarantined"), "{rejection}");

    wait_exited(pid);
    let exited_after = partitioned_at.elapsed();
    assert!(exited_after <= LEASE_MAX + Duration::from_secs(1), "exited after {exited_after:?}");
    eventually("the majority has replaced the instance", || instances(0, 3, Some(&host)));
    println!("exited after {exited_after:?}, replaced within {:?}", partitioned_at.elapsed());

    let (status, body) = nodes[other].request("PUT", &scale).unwrap();
    assert_eq!(status, 200, "{body}");
    eventually("the majority accepts changes", || instances(other, 4, Some(&host)));

    network.set_connected(isolated + 1, true);
    eventually("the node is ready again", || nodes[isolated].ready());
    for from in 0..3 {
        eventually("all nodes show four instances", || instances(from, 4, None));
    }
}
