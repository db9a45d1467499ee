//! Fault injection. Each fault is a function that injects it and then heals it.
//!
//! A fault also declares which page requests may fail in the meantime, according to
//! `docs/concepts/high-availability.md` and `docs/limitations.md`. All other requests must succeed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use conduct_model::TraceEvent;
use conduct_sim::SimRng;
use conduct_tests::databases::cut_power;
use conduct_tests::{Node, kill, wait_exited};

use crate::clients::now;
use crate::network::{CORES, Delay, NODES, ip, shell};
use crate::site::{BUILDS, DISK_SIZE, Site, node_of, pause, wait};

/// The three durations of injected faults. The first is too short to be reliably detected, the
/// second is long enough for a node to be declared down, and the third exceeds the restart grace
/// period.
const FAULT_SECONDS: [u64; 3] = [3, 10, 20];
/// Time after which an unresponsive node no longer receives requests. Asymmetric partitions take
/// longer to detect.
const DETECTION_TIME: Duration = Duration::from_secs(3);
const ONE_WAY_DETECTION_TIME: Duration = Duration::from_secs(8);
/// How long a newly started daemon keeps routing to instances on unresponsive nodes.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Tolerance added to each documented time bound, to allow for a busy host.
const SLACK: Duration = Duration::from_secs(1);
/// How long the healthy majority of nodes may take to accept a change during a fault. Allows for
/// several attempts, each of which can take 10 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum round-trip time that the default timing profile is designed for.
const LAN_MILLIS_MAX: u64 = 50;

#[derive(Clone, Copy)]
pub(crate) struct Fault {
    pub name: &'static str,
    inject: fn(&mut Site, &mut Step),
    /// Whether the fault restarts the daemon. Such faults never target the last core node, so that
    /// its daemon runs for the whole test and resource leaks become visible.
    restarts_daemon: bool,
}

/// The faults that can overlap on two nodes, which leaves a quorum and a replica of the web service.
/// The others are operations that wait for a healthy cluster, or have no duration.
const OVERLAPPING: [&str; 9] = [
    "kill-daemon",
    "power-off",
    "freeze-daemon",
    "freeze-node",
    "partition",
    "one-way",
    "delay",
    "full-disk",
    "clock",
];

pub(crate) const FAULTS: &[Fault] = &[
    Fault { name: "kill-daemon", inject: kill_daemon, restarts_daemon: true },
    Fault { name: "kill-instance", inject: kill_instance, restarts_daemon: false },
    Fault { name: "power-off", inject: power_off, restarts_daemon: true },
    Fault { name: "freeze-daemon", inject: freeze_daemon, restarts_daemon: false },
    Fault { name: "freeze-node", inject: freeze_node, restarts_daemon: false },
    Fault { name: "partition", inject: partition, restarts_daemon: false },
    Fault { name: "one-way", inject: one_way, restarts_daemon: false },
    Fault { name: "delay", inject: delay, restarts_daemon: false },
    Fault { name: "full-disk", inject: full_disk, restarts_daemon: false },
    Fault { name: "clock", inject: clock, restarts_daemon: false },
    Fault { name: "deploy", inject: deploy, restarts_daemon: false },
    Fault { name: "drain", inject: drain, restarts_daemon: false },
    Fault { name: "upgrade", inject: upgrade, restarts_daemon: true },
    Fault { name: "replace", inject: replace, restarts_daemon: true },
];

impl Fault {
    fn can_overlap(&self, other: &Fault) -> bool {
        let names = [self.name, other.name];
        // The test network has only one delay device.
        names.iter().all(|name| OVERLAPPING.contains(name)) && names != ["delay"; 2]
    }

    fn pick_node(&self, rng: &mut SimRng, excluded: &[usize]) -> usize {
        let mut nodes = all_but(excluded);
        nodes.retain(|node| !self.restarts_daemon || *node != CORES - 1);
        *rng.pick(&nodes).unwrap()
    }

    /// Returns the reason why this fault cannot be injected in the current environment, if any.
    pub(crate) fn skip_reason(&self, site: &Site) -> Option<&'static str> {
        let has_library = |node: &Node| {
            fs::read_to_string(format!("/proc/{}/maps", node.pid())).unwrap().contains("/clock.so")
        };
        (self.name == "clock" && !site.nodes.iter().all(has_library))
            .then_some("a statically linked conductd cannot preload the clock skew library")
    }
}

/// A scheduled fault with its target node and duration.
pub(crate) struct Step {
    fault: Fault,
    node: usize,
    /// A core node that no fault affects.
    other: usize,
    duration: Duration,
    rng: SimRng,
    /// A second fault, which starts and is healed while this one is active.
    inner: Option<Box<Step>>,
    is_inner: bool,
}

impl Step {
    /// Generates the fault to inject in step `number`, deterministically from the random seed.
    /// Steps are grouped into rounds, each of which starts every fault exactly once. Half of the
    /// faults that can overlap get a second one.
    pub(crate) fn generate(seed: u64, faults: &[Fault], number: usize) -> Step {
        let mut round = faults.to_vec();
        SimRng::new(seed, "round", (number / faults.len()) as u64).shuffle(&mut round);
        let fault = round[number % faults.len()];
        let mut rng = SimRng::new(seed, "step", number as u64);
        let node = fault.pick_node(&mut rng, &[]);
        // Skip the predecessor of `node`, which `partition` may put in the minority.
        let mut healthy = all_but(&[node, (node + NODES - 1) % NODES]);
        healthy.retain(|node| *node < CORES);
        let other = *rng.pick(&healthy).unwrap();

        let create = |fault, node, is_inner| {
            let mut rng =
                SimRng::new(seed, if is_inner { "inner" } else { "outer" }, number as u64);
            let duration = Duration::from_secs(*rng.pick(&FAULT_SECONDS).unwrap());
            Step { fault, node, other, duration, rng, inner: None, is_inner }
        };
        let mut step = create(fault, node, false);
        round.retain(|second| fault.can_overlap(second));
        if rng.below(2) == 0
            && let Some(&second) = rng.pick(&round)
        {
            let node = second.pick_node(&mut rng, &[node, other]);
            step.inner = Some(Box::new(create(second, node, true)));
        }
        step
    }

    pub(crate) fn faults(&self) -> Vec<Fault> {
        [self].into_iter().chain(self.inner.as_deref()).map(|step| step.fault).collect()
    }

    pub(crate) fn run(&mut self, site: &mut Site) {
        (self.fault.inject)(site, self);
    }

    fn run_inner(&self, site: &mut Site, mut inner: Step) {
        // The kernel of a frozen node still accepts connections, so only a daemon reliably detects it.
        for (one, another) in [(self, &inner), (&inner, self)] {
            if matches!(
                (one.fault.name, another.fault.name),
                ("kill-daemon" | "freeze-daemon", "freeze-node")
            ) {
                allow_failures(site, &[one.node]);
            }
        }
        inner.run(site);
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *self.rng.pick(choices).unwrap()
    }

    /// Logs an injected fault and records it in the trace, so that the trace checker can allow for
    /// it. Shortly after a fault, instances that must normally start one at a time may start
    /// concurrently on different nodes.
    fn record_disturbance(&self, site: &mut Site, description: &str) {
        let text = format!("n{} {description}", self.node + 1);
        site.note(&text);
        site.mark(TraceEvent::FaultInjected { text });
    }

    /// Waits for the fault's duration, then sends two scale requests while the fault is still
    /// active: one to the affected node and one to a healthy node. The first is skipped if the
    /// affected node is unresponsive or an agent. An overlapping fault interrupts the wait.
    fn hold(&mut self, site: &mut Site, control: Control) {
        const WORKERS_MAX: u64 = 4;
        let head_start = self.duration * self.pick(&[0, 1, 2, 4]) / 4;
        pause(head_start);
        if let Some(inner) = self.inner.take() {
            self.run_inner(site, *inner);
        }
        pause(self.duration - head_start);

        if control != Control::Unresponsive && self.node < CORES {
            site.workers = site.workers % WORKERS_MAX + 1;
            let is_acknowledged = site.scale(self.node).is_ok();
            assert!(
                !is_acknowledged || control == Control::Responds,
                "a minority accepted a change"
            );
        }
        site.workers = site.workers % WORKERS_MAX + 1;
        wait(CHANGE_TIMEOUT, "the majority accepts a change", || site.scale(self.other));
    }
}

/// Expected behavior of the affected node's control API during a fault.
#[derive(Clone, Copy, PartialEq)]
enum Control {
    Responds,
    Rejects,
    Unresponsive,
}

/// Allows web requests through `nodes` to fail without failing the test, until the cluster has
/// converged.
fn allow_failures(site: &Site, nodes: &[usize]) {
    let windows = nodes.iter().map(|node| (*node, now()..Duration::MAX));
    site.clients.history().allowed_failures.extend(windows);
}

/// Runs `inject`, which makes `nodes` unreachable. Page requests to the remaining nodes may fail
/// until those nodes have detected the failure.
fn fail_nodes(site: &Site, nodes: &[usize], detection_time: Duration, inject: impl FnOnce()) {
    allow_failures(site, nodes);
    let start = now();
    inject();
    for (node, started_at) in site.daemon_starts.into_iter().enumerate() {
        let end = (now() + detection_time).max(started_at + STARTUP_GRACE_PERIOD) + SLACK;
        site.clients.history().allowed_failures.push((node, start..end));
    }
}

fn all_but(nodes: &[usize]) -> Vec<usize> {
    (0..NODES).filter(|node| !nodes.contains(node)).collect()
}

fn database_node(site: &Site) -> usize {
    node_of(&site.wait_for_view().db[0])
}

fn move_database(site: &mut Site, to: usize) {
    if database_node(site) != to {
        site.move_volume(to % CORES, to);
        site.converge();
    }
}

/// Simulates a power failure of `node`. The database volume loses all writes that were not fsynced.
pub(crate) fn switch_off(site: &mut Site, node: usize) {
    fail_nodes(site, &[node], DETECTION_TIME, || site.network.silence(node));
    cut_power(&mut site.nodes[node]);
}

fn kill_daemon(site: &mut Site, step: &mut Step) {
    step.record_disturbance(site, "loses its daemon");
    site.nodes[step.node].kill();
    step.hold(site, Control::Unresponsive);
    step.record_disturbance(site, "starts its daemon");
    site.start_daemon(step.node);
}

fn kill_instance(site: &mut Site, step: &mut Step) {
    let view = site.wait_for_view();
    let all = Vec::from_iter(
        view.web.iter().map(|instance| ("web", instance)).chain([("db", &view.db[0])]),
    );
    let (service, instance) = step.pick(&all);
    site.note(&format!("n{} loses an instance of {service}", node_of(instance) + 1));
    let start = now();
    kill(instance.pid, "KILL");
    wait_exited(instance.pid);
    if service == "web" {
        // Requests in flight on the killed instance are lost.
        let windows = (0..NODES).map(|node| (node, start..now() + SLACK));
        site.clients.history().allowed_failures.extend(windows);
    }
}

fn power_off(site: &mut Site, step: &mut Step) {
    if !step.is_inner && step.pick(&[false, true]) {
        move_database(site, step.node);
    }
    step.record_disturbance(site, "loses power");
    switch_off(site, step.node);
    step.hold(site, Control::Unresponsive);
    step.record_disturbance(site, "boots");
    site.network.heal(step.node);
    site.start_daemon(step.node);
}

fn freeze_daemon(site: &mut Site, step: &mut Step) {
    step.record_disturbance(site, "has a frozen daemon");
    site.nodes[step.node].signal("STOP");
    step.hold(site, Control::Unresponsive);
    step.record_disturbance(site, "resumes");
    site.nodes[step.node].signal("CONT");
}

fn freeze_node(site: &mut Site, step: &mut Step) {
    let signal = |node: &Node, name: &str| node.processes().iter().for_each(|pid| kill(*pid, name));
    step.record_disturbance(site, "is frozen with all its processes");
    fail_nodes(site, &[step.node], DETECTION_TIME, || signal(&site.nodes[step.node], "STOP"));
    step.hold(site, Control::Unresponsive);
    step.record_disturbance(site, "resumes");
    signal(&site.nodes[step.node], "CONT");
}

/// Partitions one or two nodes from the rest. The minority side may have no replica of the web
/// service, so web requests through it are allowed to fail.
fn partition(site: &mut Site, step: &mut Step) {
    let pair = [step.node, (step.node + NODES - 1) % NODES];
    let overlaps = step.is_inner || step.inner.is_some();
    let minority = &pair[..if overlaps { 1 } else { step.pick(&[1, 2]) }];
    let majority = all_but(minority);
    let numbers = Vec::from_iter(minority.iter().map(|node| node + 1));

    step.record_disturbance(site, &format!("is partitioned, in the minority {numbers:?}"));
    fail_nodes(site, minority, DETECTION_TIME, || {
        site.network.block(step.node, minority, &majority);
        site.network.block(step.node, &majority, minority);
    });
    step.hold(site, Control::Rejects);

    step.record_disturbance(site, "is connected again");
    site.network.heal(step.node);
}

fn one_way(site: &mut Site, step: &mut Step) {
    let own = vec![step.node];
    let others = all_but(&[step.node]);
    let (text, from, to) = step.pick(&[
        ("loses all outbound peer traffic", &own, &others),
        ("loses all inbound peer traffic", &others, &own),
    ]);
    step.record_disturbance(site, text);
    fail_nodes(site, &own, ONE_WAY_DETECTION_TIME, || site.network.block(step.node, from, to));
    step.hold(site, Control::Rejects);
    step.record_disturbance(site, "is connected again");
    site.network.heal(step.node);
}

fn delay(site: &mut Site, step: &mut Step) {
    let millis = step.pick(&[40, 400]);
    step.record_disturbance(site, &format!("sends with a delay of {millis} ms"));
    if millis > LAN_MILLIS_MAX {
        allow_failures(site, &all_but(&[]));
    }
    let delay = Delay::start(step.node, millis);
    step.hold(site, Control::Responds);
    step.record_disturbance(site, "sends without a delay");
    delay.stop();
}

fn full_disk(site: &mut Site, step: &mut Step) {
    let dir = site.nodes[step.node].dir().to_owned();
    step.record_disturbance(site, "has a full disk");
    // Shrink the tmpfs first, because the filler file consumes memory.
    shell(&format!(
        "used=$(df -k --output=used {dir:?} | tail -1)
        mount -o remount,size=$((used + 65536))k {dir:?}
        cat /dev/zero > {dir:?}/filler || test -s {dir:?}/filler"
    ));
    step.hold(site, Control::Responds);
    step.record_disturbance(site, "has free space again");
    shell(&format!("rm {dir:?}/filler; mount -o remount,size={DISK_SIZE} {dir:?}"));
}

fn clock(site: &mut Site, step: &mut Step) {
    let seconds: i64 = step.pick(&[3_600, -3_600, 60, -60, 4]);
    // The daemon has the file memory-mapped, so it must not be truncated.
    let path = site.nodes[step.node].dir().with_extension("clock");
    let file = File::options().write(true).open(path).unwrap();
    site.note(&format!("the clock of n{} jumps by {seconds} s", step.node + 1));
    file.write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    step.hold(site, Control::Responds);
    site.note("the clock jumps back");
    file.write_all_at(&0_i64.to_ne_bytes(), 0).unwrap();
}

fn deploy(site: &mut Site, step: &mut Step) {
    site.deploy(step.other);
}

fn drain(site: &mut Site, step: &mut Step) {
    site.conduct(step.other, &format!("node drain {} --move-volumes", ip(step.node)));
    step.hold(site, Control::Responds);
    site.conduct(step.other, &format!("node undrain {}", ip(step.node)));
}

/// Switches the node from one of the two `conductd` builds under test to the other. Sometimes rolls
/// back afterward, to test that the first build can read state written by the second.
fn upgrade(site: &mut Site, step: &mut Step) {
    for _ in 0..step.pick(&[1, 2]) {
        site.builds[step.node] ^= 1;
        let address = ip(step.node);
        let build = BUILDS[site.builds[step.node]];
        let line = format!("cluster upgrade {address} --allow-downgrade --to {build}");
        let output = site.conduct(step.other, &line);
        assert!(output.contains("healthy after"), "the node did not switch its binary: {output}");
        site.daemon_starts[step.node] = now();
        step.hold(site, Control::Responds);
    }
}

/// Destroys a node permanently and joins a new one at the same address.
fn replace(site: &mut Site, step: &mut Step) {
    if database_node(site) == step.node {
        move_database(site, step.other);
    }
    step.record_disturbance(site, "is lost permanently");
    switch_off(site, step.node);

    // Record the exits of the node's instances, because no daemon is left to trace them.
    let mut running = BTreeSet::new();
    for line in site.trace(step.node).iter().chain(&site.marks) {
        match line.what {
            TraceEvent::Forked { instance, .. } => _ = running.insert(instance),
            TraceEvent::Ended { instance } => _ = running.remove(&instance),
            _ => {}
        }
    }
    running.into_iter().for_each(|instance| site.mark(TraceEvent::Ended { instance }));

    step.hold(site, Control::Unresponsive);
    site.conduct(step.other, &format!("node remove {} --yes", ip(step.node)));
    step.record_disturbance(site, "joins as a new node");
    site.network.heal(step.node);
    site.join(step.node, step.other);
}
