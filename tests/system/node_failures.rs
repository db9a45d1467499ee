//! Nodes that are dead, frozen, cut off or overloaded.

use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use conduct_tests::tools::have;
use conduct_tests::{
    Bundle, Cluster, Instance, Node, Ran, eventually, holds, program, run, runs_long_tests,
    time_limit, wait_ended, within,
};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use serde_json::Value;

/// The time from the last contact with the majority to the end of all instances, and a second for a
/// busy machine.
const LEASE_MAX: Duration = Duration::from_secs(16);

/// Waits until other nodes run two instances of the bundle.
fn wait_replaced(cluster: &Cluster, watcher: usize, id: &str, lost: &Instance) {
    eventually("the other nodes have replaced the instance", || {
        let now = cluster[watcher].instances(id)?;
        let is_replaced = now.iter().all(|it| it.is_ready && it.host != lost.host);
        holds(now.len() == 2 && is_replaced, &now)
    });
}

#[test]
fn instances_of_a_killed_daemon_end_and_are_replaced_until_it_returns() {
    let (mut cluster, id) = Cluster::running(3, 2);
    let lost = cluster[0].instances(&id).unwrap()[0].clone();
    let killed = cluster.number_of(&lost);
    let watcher = (killed + 1) % 3;
    cluster[killed].kill();
    wait_replaced(&cluster, watcher, &id, &lost);
    wait_ended(lost.pid);
    cluster.start_node(killed);
    cluster.settle();
    cluster.wait_running(killed, &id, 2);
    cluster.wait_running(watcher, &id, 2);
}

#[test]
fn instances_of_a_frozen_daemon_end_in_time_and_are_replaced_until_it_returns() {
    let (cluster, id) = Cluster::running(3, 2);
    let lost = cluster[0].instances(&id).unwrap()[0].clone();
    let frozen = cluster.number_of(&lost);
    let watcher = (frozen + 1) % 3;

    cluster[frozen].signal("STOP");
    let frozen_at = Instant::now();
    wait_ended(lost.pid);
    let ended = frozen_at.elapsed();
    assert!(ended <= LEASE_MAX, "ended after {ended:?}");
    wait_replaced(&cluster, watcher, &id, &lost);
    println!("ended after {ended:?}, replaced within {:?}", frozen_at.elapsed());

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
    within(time_limit(), "the others see it as unreachable", || {
        let members = cluster[0].json("/v2/members")?;
        let is_unreachable = members["unreachable"].as_array().is_some_and(|it| !it.is_empty());
        holds(is_unreachable, &members)
    });
    cluster[2].signal("CONT");
    cluster.settle();
    cluster[2].wait_instances(&id, &before);
}

/// Processes that use one core without a pause.
struct Spinners(Vec<Child>);

impl Spinners {
    /// Starts them on the first core, and moves the daemons there. Other tests keep the other cores.
    fn start(nodes: &[Node]) -> Spinners {
        let available = sched_getaffinity(Pid::from_raw(0)).expect("every process has cores");
        let first = (0..CpuSet::count()).find(|core| available.is_set(*core).unwrap_or(false));
        let mut core = CpuSet::new();
        core.set(first.expect("every process has cores")).expect("a valid core");
        let pin = |task: i32| {
            // A thread can end meanwhile.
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
            // Errors mean that it has ended already.
            let _ = spinner.kill();
            let _ = spinner.wait();
        }
    }
}

#[test]
fn no_node_is_seen_as_dead_because_its_processor_is_busy() {
    let (cluster, id) = Cluster::running(3, 3);
    let before = cluster[0].instances(&id).unwrap();
    let spinners = Spinners::start(cluster.nodes());
    let started_at = Instant::now();
    let time = Duration::from_secs(if runs_long_tests() { 600 } else { 8 });
    within(time * 2, "the processor was busy for long enough", || {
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

/// A network with a namespace for each node and one for the bridge between them.
struct Network {
    name: String,
    nodes: usize,
}

impl Network {
    /// `None` without root, so that the test is skipped.
    fn create(nodes: usize) -> Option<Network> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("conduct{}-{number}", std::process::id());
        let hub = format!("{name}-hub");
        let made = run(Command::new("ip").args(["netns", "add", &hub]));
        if made.code != 0 {
            conduct_tests::tools::skip(format!(
                "only root can create networks ({})",
                made.stderr.trim()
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

    /// Connects or disconnects a node.
    fn connect(&self, number: usize, connected: bool) {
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

/// A node in its own namespace. Its control API listens on the loopback address of this namespace.
struct NetworkNode<'a> {
    network: &'a Network,
    number: usize,
    node: Node,
}

impl<'a> NetworkNode<'a> {
    fn new(network: &'a Network, number: usize, folder: &Path) -> NetworkNode<'a> {
        let ip = [10, 77, 0, number as u8].into();
        let folder = folder.join(format!("n{number}"));
        let settings = ["conduct.control.ip=127.0.0.1".to_owned()];
        let mut node = Node::new(ip, &folder, &settings);
        node.enter(&network.namespace(number));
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
        let ran = run(curl.args(["-m", "10", "-X", method, "-w", "\n%{http_code}", &url]));
        let (body, status) = ran.stdout.rsplit_once('\n').unwrap_or_default();
        match status.parse() {
            Ok(0) | Err(_) => Err(format!("no response: {ran:?}")),
            Ok(status) => Ok((status, body.to_owned())),
        }
    }

    fn ready(&self) -> Result<(), String> {
        match self.request("GET", "/readyz")? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    fn conduct(&self, arguments: &[&str]) -> Ran {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.network.namespace(self.number)])
            .arg(program("conduct"))
            .args(arguments)
            .env("CONDUCTR_HOST", "127.0.0.1");
        run(&mut command)
    }

    /// Host and process id of each ready instance.
    fn instances(&self) -> Result<Vec<(String, u64)>, String> {
        let (_, body) = self.request("GET", "/v2/bundles")?;
        let list: Value = serde_json::from_str(&body).map_err(|it| format!("{it}: {body}"))?;
        let bundles = list.as_array().into_iter().flatten();
        let executions = bundles.flat_map(|it| it["bundleExecutions"].as_array().cloned());
        let ready = executions.flatten().filter(|it| it["isStarted"] == true);
        let found = ready.filter_map(|it| {
            let host = it["host"].as_str()?.to_owned();
            Some((host, it["pid"].as_u64()?))
        });
        Ok(found.collect())
    }
}

#[test]
fn a_node_without_contact_to_the_majority_refuses_changes_and_loses_its_instances() {
    if !have("ip", "iproute2") || !have("curl", "curl") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let Some(network) = Network::create(3) else {
        return;
    };
    let mut nodes: Vec<NetworkNode<'_>> = Vec::new();
    for number in 1..=3 {
        let mut added = NetworkNode::new(&network, number, folder.path());
        let first = nodes.first().map(|it| it.node.folder().to_owned());
        added.node.init(first.as_deref());
        let seeds: &[String] = match number {
            1 => &[],
            _ => &["conduct.seeds=[\"10.77.0.1:9004\"]".to_owned()],
        };
        added.node.start(seeds);
        eventually("the node is ready", || added.ready());
        nodes.push(added);
    }
    // With two voters, one of them alone would be the majority.
    eventually("all three nodes are voters", || {
        let (_, body) = nodes[0].request("GET", "/v2/members")?;
        let members: Value = serde_json::from_str(&body).map_err(|it| format!("{it}: {body}"))?;
        let all = members["members"].as_array().into_iter().flatten();
        holds(all.filter(|it| it["voter"] == true).count() == 3, &body)
    });
    let app = Bundle::ready(folder.path(), "app", "max-per-node = 2");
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
    let cut_off = nodes.iter().position(|it| it.host() == host).unwrap();
    let other = if cut_off == 1 { 2 } else { 1 };

    network.connect(cut_off + 1, false);
    let cut_at = Instant::now();
    let scale = format!("/v2/bundles/{id}?scale=4");
    let refusal = within(time_limit(), "the minority refuses changes", || {
        match nodes[cut_off].request("PUT", &scale)? {
            (503, body) => Ok(body),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(refusal.contains("quarantined"), "{refusal}");
    wait_ended(pid);
    let ended = cut_at.elapsed();
    assert!(ended <= LEASE_MAX + Duration::from_secs(1), "ended after {ended:?}");
    eventually("the majority has replaced the instance", || instances(0, 3, Some(&host)));
    println!("ended after {ended:?}, replaced within {:?}", cut_at.elapsed());
    let (status, body) = nodes[other].request("PUT", &scale).unwrap();
    assert_eq!(status, 200, "{body}");
    eventually("the majority accepts changes", || instances(other, 4, Some(&host)));

    network.connect(cut_off + 1, true);
    eventually("the node is ready again", || nodes[cut_off].ready());
    for from in 0..3 {
        eventually("all nodes show four instances", || instances(from, 4, None));
    }
}
