//! `--table`: measures the promised times and sizes in many worlds without checkers.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, bail};
use conduct_model::BundleId;
use conduct_node::Node;
use conduct_sim::checkers::state_bytes;
use conduct_sim::run::run;
use conduct_sim::{
    Conditions, Dice, Moment, PerMillion, Plan, Program, Recording, Request, Views, World,
    descriptor, millis, mins, secs,
};

use crate::cores::{CpuTime, on_all_cores};

type Part = (&'static str, fn(&mut Table));

const PARTS: [Part; 9] = [
    ("detection", detection),
    ("majority", majority),
    ("false-downs", false_downs),
    ("traffic", traffic),
    ("spread", spread),
    ("large", large),
    ("joiner", joiner),
    ("cycles", cycles),
    ("size", size),
];

struct Table {
    samples: u64,
    holds: bool,
}

/// Measures these parts and prints each line at once. Returns whether all promises hold.
pub(crate) fn print(parts: &[String], samples: u64) -> Result<bool> {
    let is_known = |part: &String| part == "all" || PARTS.iter().any(|(name, _)| part == name);
    if let Some(part) = parts.iter().find(|part| !is_known(part)) {
        let names = PARTS.map(|(name, _)| name).join(", ");
        bail!("no part is called {part:?}; there are all, {names}");
    }
    println!("{samples} worlds for each p99; measured and promised:");
    let holds = true;
    let mut table = Table { samples, holds };
    for (name, measure) in PARTS {
        if parts.iter().any(|part| part == name || part == "all") {
            measure(&mut table);
        }
    }
    Ok(table.holds)
}

impl Table {
    fn row(&mut self, what: &str, measured: f64, limit: f64) {
        let verdict = if measured <= limit { "" } else { "  MISSED" };
        self.holds &= measured <= limit;
        println!("{what:<64} {measured:>10.2} ≤ {limit}{verdict}");
    }

    /// The value that 99 of 100 clusters do not exceed, in seconds.
    fn p99(&mut self, what: &str, limit: f64, nodes: usize, measure: fn(&mut World, u64) -> f64) {
        let measured = measure_many(self.samples, |seed| measure(&mut cluster(seed, nodes), seed));
        self.row(&format!("{what}, {nodes} nodes, p99, s"), p99(measured), limit);
    }
}

fn p99(mut measured: Vec<f64>) -> f64 {
    measured.sort_by(f64::total_cmp);
    let place = (measured.len() * 99).div_ceil(100).max(1) - 1;
    measured.get(place).copied().unwrap_or(f64::NAN)
}

fn measure_many(samples: u64, measure: impl Fn(u64) -> f64 + Sync) -> Vec<f64> {
    let results = Mutex::new(Vec::new());
    on_all_cores(1, samples + 1, |seed| {
        let result = measure(seed);
        results.lock().unwrap_or_else(PoisonError::into_inner).push(result);
        true
    });
    results.into_inner().unwrap_or_else(PoisonError::into_inner)
}

// Clusters to measure.

/// A running cluster, at a random point of its probe periods.
fn cluster(seed: u64, nodes: usize) -> World {
    let mut world = World::new(seed, nodes, Vec::new());
    world.start_settled();
    world.run_until(secs(4) + millis(Dice::of(seed, "table", 0).below(2_000)));
    world
}

fn small_bundle(world: &mut World, name: &str) -> BundleId {
    let program = Program { archive_bytes: 1_000, ..Program::default() };
    world.publish(descriptor(name, name), program)
}

fn wait(world: &mut World, long: Moment) {
    world.run_until(world.now + long);
}

/// How long it takes until `is_so` returns true, in seconds.
fn seconds_until(world: &mut World, limit: Moment, is_so: impl FnMut(&World) -> bool) -> f64 {
    let begun = world.now;
    match world.run_until_fact(begun + limit, is_so) {
        true => (world.now - begun).as_secs_f64(),
        false => f64::INFINITY,
    }
}

/// Whether every other node reports this one as unreachable.
fn is_missed(world: &World, lost: usize) -> bool {
    let mut views = world.views.iter().filter(|(node, _)| *node != lost);
    views.all(|(_, view)| !view.is_reachable(lost))
}

/// Whether all nodes reach each other and accept changes.
fn is_well(world: &World) -> bool {
    let nodes = world.machines.len();
    let is_well = |view: &conduct_sim::NodeView| {
        let reachable = view.members.keys().filter(|member| view.is_reachable(**member)).count();
        !view.quarantined && reachable >= nodes && reachable == view.members.len()
    };
    world.views.iter().all(|(_, view)| is_well(view))
}

fn sent_bytes(world: &World) -> u64 {
    world.machines.iter().map(|machine| machine.sent_bytes).sum()
}

// The measurements.

/// A node fails: how soon all others know, and how soon its instances are replaced.
fn detection(table: &mut Table) {
    for (nodes, limit) in [(3, 3.0), (10, 3.0), (100, 4.5)] {
        table.p99("lost node → unreachable everywhere", limit, nodes, lose_one);
    }
    for nodes in [3, 10] {
        table.p99("lost node → replacement starting", 8.0, nodes, replace_one);
    }
}

fn lose_one(world: &mut World, seed: u64) -> f64 {
    let nodes = world.machines.len() as u64;
    let lost = Dice::of(seed, "victim", 0).below(nodes) as usize;
    world.power_off(lost);
    let took = seconds_until(world, secs(20), |world| is_missed(world, lost));
    world.power_on(lost);
    took
}

fn replace_one(world: &mut World, seed: u64) -> f64 {
    let web = small_bundle(world, "web");
    world.request(0, web, Request::Load);
    seconds_until(world, secs(10), |world| world.good_archives(web) >= 3);
    world.request(0, web, Request::Scale(1));
    seconds_until(world, secs(20), |world| world.ready(web) > 0);
    wait(world, millis(Dice::of(seed, "pause", 0).below(2_000)));
    let node = world.running().map(|(_, instance)| instance.node).next();
    node.map_or(f64::INFINITY, |node| {
        world.power_off(node);
        seconds_until(world, secs(30), |world| world.running().next().is_some())
    })
}

/// How soon a minority refuses changes, and how soon all nodes work again after a cut.
fn majority(table: &mut Table) {
    for nodes in [3, 5, 10, 100] {
        table.p99("one cut off → refuses changes", 4.0, nodes, refuse_alone);
        table.p99("a third cut off → refuses changes", 4.0, nodes, refuse_in_a_third);
    }
    for (nodes, limit) in [(3, 5.0), (10, 5.0), (100, 8.0)] {
        table.p99("a cut heals → one view again", limit, nodes, |world, seed| {
            cut_off(world, seed, world.machines.len() / 3);
            wait(world, secs(Dice::of(seed, "cut", 0).within(5..40)));
            world.heal();
            seconds_until(world, secs(60), is_well)
        });
    }
}

/// Cuts this many machines off, but never a majority of the voters. Returns them.
fn cut_off(world: &mut World, seed: u64, many: usize) -> Vec<usize> {
    let mut nodes = world.everyone();
    let voters = nodes.len().min(9);
    Dice::of(seed, "side", 0).shuffle(&mut nodes);
    let (mut side, mut voting) = (Vec::new(), 0);
    for node in nodes {
        let votes = usize::from(node < voters);
        if side.len() < many.max(1) && (voting + votes) * 2 < voters {
            voting += votes;
            side.push(node);
        }
    }
    world.cut(&side, &world.others(&side));
    side
}

fn refuse_alone(world: &mut World, seed: u64) -> f64 {
    refuse(world, seed, 1)
}

fn refuse_in_a_third(world: &mut World, seed: u64) -> f64 {
    refuse(world, seed, world.machines.len() / 3)
}

fn refuse(world: &mut World, seed: u64, many: usize) -> f64 {
    let side = cut_off(world, seed, many);
    seconds_until(world, secs(20), |world| {
        side.iter().all(|node| world.views.of(*node).quarantined)
    })
}

/// Working nodes that are declared down, on a network that loses packets.
fn false_downs(table: &mut Table) {
    const MINUTES: u64 = 12;
    for (percent, limit) in [(5, 0.0), (20, 0.01)] {
        let node_minutes = AtomicU64::new(0);
        let downs = measure_many(table.samples, |seed| {
            let nodes = [3, 10][seed as usize % 2];
            node_minutes.fetch_add(nodes as u64 * MINUTES, Ordering::Relaxed);
            let mut world = cluster(seed, nodes);
            world.set_conditions(Conditions::losing(PerMillion::percent(percent)));
            wait(&mut world, mins(MINUTES));
            // Every other node publishes the same event.
            world.coverage.times("memberDown").div_ceil(nodes as u64 - 1) as f64
        });
        let node_hours = node_minutes.into_inner() as f64 / 60.0;
        let what = format!("false downs a node-hour at {percent} % loss, of {node_hours:.0}");
        table.row(&what, downs.iter().sum::<f64>() / node_hours, limit);
    }
}

/// Bytes on the wire of an idle cluster, with the overhead of the transport.
fn traffic(table: &mut Table) {
    for nodes in [3, 10, 100, 1_000] {
        let mut world = cluster(1, nodes);
        wait(&mut world, secs(30));
        let (mean, most) = bytes_per_second(&mut world, if nodes > 100 { 30 } else { 120 });
        table.row(&format!("idle, {nodes} nodes, B/s a node"), mean, 1_000.0);
        if nodes <= 10 {
            table.row(&format!("idle, {nodes} nodes, B/s of the busiest"), most, 1_000.0);
        }
    }
    let mut world = cluster(1, 100);
    for number in 0..20 {
        let bundle = small_bundle(&mut world, &format!("web{number}"));
        world.request(number % 9, bundle, Request::Load);
        wait(&mut world, secs(2));
        world.request(number % 9, bundle, Request::Scale(5));
    }
    wait(&mut world, secs(60));
    let (mean, _) = bytes_per_second(&mut world, 60);
    table.row("idle, 100 nodes with 100 instances, B/s a node", mean, 2_000.0);
}

/// Bytes per second and node: the average, and the highest.
fn bytes_per_second(world: &mut World, seconds: u64) -> (f64, f64) {
    let sent = |world: &World| -> Vec<u64> {
        world.machines.iter().map(|machine| machine.sent_bytes).collect()
    };
    let before = sent(world);
    wait(world, secs(seconds));
    let rates = sent(world).into_iter().zip(before);
    let rates: Vec<f64> = rates.map(|(now, then)| (now - then) as f64 / seconds as f64).collect();
    let mean = rates.iter().sum::<f64>() / rates.len() as f64;
    (mean, rates.into_iter().fold(0.0, f64::max))
}

/// How soon all nodes know a change.
fn spread(table: &mut Table) {
    for nodes in [10, 100] {
        table.p99("a change → known to all, 1 % loss", 1.0, nodes, spread_one);
    }
}

/// The time from the acknowledgement of a load to the last node that knows the bundle.
fn spread_one(world: &mut World, seed: u64) -> f64 {
    world.set_conditions(Conditions::losing(PerMillion::percent(1)));
    let web = small_bundle(world, &format!("web{seed}"));
    let voters = world.machines.len().min(9) as u64;
    let node = Dice::of(seed, "host", 0).below(voters) as usize;
    let load = world.request(node, web, Request::Load);
    seconds_until(world, secs(20), |world| world.history.get(load).is_ok());
    let took = seconds_until(world, secs(20), |world| {
        world.views.iter().all(|(_, view)| view.bundles.contains(&web))
    });
    world.set_conditions(Conditions::LAN);
    took
}

/// The same with a thousand nodes, several times in one world: making such a cluster takes longer
/// than all measurements in it.
fn large(table: &mut Table) {
    const NODES: usize = 1_000;
    let mut world = cluster(1, NODES);
    let settle = |world: &mut World| {
        seconds_until(world, secs(60), is_well);
        wait(world, secs(2));
    };
    let mut rounds: [Vec<f64>; 5] = Default::default();
    for round in 1..=(table.samples / 20).max(1) {
        rounds[0].push(lose_one(&mut world, round));
        settle(&mut world);
        rounds[1].push(spread_one(&mut world, round));
        settle(&mut world);
        rounds[2].push(refuse_alone(&mut world, round));
        world.heal();
        settle(&mut world);
        rounds[3].push(refuse_in_a_third(&mut world, round));
        // Long enough for the others to declare the cut off nodes down.
        wait(&mut world, secs(10));
        world.heal();
        rounds[4].push(seconds_until(&mut world, secs(60), is_well));
        settle(&mut world);
    }
    let rows = [
        ("lost node → unreachable everywhere", 6.0),
        ("a change → known to all, 1 % loss", 2.0),
        ("one cut off → refuses changes", 4.0),
        ("a third cut off → refuses changes", 4.0),
        ("a cut heals → one view again", 12.0),
    ];
    for ((what, limit), measured) in rows.into_iter().zip(rounds) {
        let what = format!("{what}, {NODES} nodes, worst of {}, s", measured.len());
        table.row(&what, p99(measured), limit);
    }
}

const MEGABYTE: f64 = 1_048_576.0;

/// A node joins a cluster with ten thousand instances of ten thousand bundles.
fn joiner(table: &mut Table) {
    const BUNDLES: usize = 10_000;
    const NODES: usize = 10;
    let mut world = World::new(3, NODES, Vec::new());
    for machine in &mut world.machines {
        machine.config.capacity.cpu_millis = 10_000_000;
        machine.config.capacity.memory_bytes = 1 << 50;
        machine.config.capacity.disk_bytes = 1 << 50;
    }
    world.start_settled();
    world.run_until(secs(5));
    let names = (0..BUNDLES).map(|number| format!("web{number}"));
    let bundles: Vec<BundleId> = names.map(|name| small_bundle(&mut world, &name)).collect();
    for request in [Request::Load, Request::Scale(1)] {
        for (number, bundle) in bundles.iter().enumerate() {
            world.request(number % NODES, *bundle, request);
            wait(&mut world, millis(20));
        }
    }
    seconds_until(&mut world, mins(20), |world| world.running().count() >= BUNDLES);
    wait(&mut world, secs(30));
    let running = world.running().count();

    let (before, begun) = (sent_bytes(&world), world.now);
    let newcomer = world.join_by(&[0, 1, 2]);
    let took = seconds_until(&mut world, mins(1), |world| {
        let view = world.views.of(newcomer);
        view.bundles.len() >= BUNDLES && view.instances.len() >= running
    });
    let sent = (sent_bytes(&world) - before) as f64;
    let long = (world.now - begun).as_secs_f64();
    // The usual traffic of the cluster in that time.
    wait(&mut world, secs(20));
    let (idle, _) = bytes_per_second(&mut world, 20);
    let sent = sent - idle * long * world.machines.len() as f64;
    let what = format!("a joiner gets {BUNDLES} bundles and {running} instances, s");
    table.row(&what, took, 5.0);
    table.row("… for so much on the wire, MB", sent.max(0.0) / MEGABYTE, 4.0);
}

/// A bundle is loaded and unloaded a hundred thousand times while a node is away.
fn cycles(table: &mut Table) {
    const CYCLES: u64 = 100_000;
    let mut world = cluster(2, 3);
    let web = small_bundle(&mut world, "web");
    world.power_off(2);
    wait(&mut world, secs(12));
    let mut done = 0;
    for cycle in 0..CYCLES {
        for request in [Request::Load, Request::Unload] {
            let asked = world.request((cycle % 2) as usize, web, request);
            let is_done = |world: &World| world.history.get(asked).settled <= world.now;
            seconds_until(&mut world, secs(30), is_done);
            done += u64::from(world.history.get(asked).is_ok());
        }
    }
    world.power_on(2);
    wait(&mut world, secs(30));
    let states = (0..3).filter_map(|node| world.node(node).map(Node::state));
    let (records, digests): (Vec<_>, Vec<_>) = states.map(state_bytes).unzip();
    let most = |bytes: Vec<usize>| bytes.into_iter().max().unwrap_or(0) as f64;
    let is_known = (0..3).any(|node| world.views.of(node).bundles.contains(&web));
    let missing = (2 * CYCLES - done) as f64;
    table.row("loads and unloads that were not acknowledged", missing, 0.0);
    table.row("… state afterwards, MB", most(records) / MEGABYTE, 5.0);
    table.row("… digest afterwards, B", most(digests), 2_048.0);
    let back = f64::from(u8::from(is_known));
    table.row("… brought back by a node that was away", back, 0.0);
}

/// How fast simulations are, and how large one may be.
fn size(table: &mut Table) {
    let cpu = CpuTime::start();
    let mut lived = Duration::ZERO;
    for seed in 1..=20 {
        let plan = Plan::draw(seed, 3 + (seed % 5) as usize, mins(4), None);
        lived += run(&plan, Recording::Nothing, None).node_time;
    }
    let cost = 60.0 / cpu.node_hours_per_minute(lived);
    table.row("a node-hour of 3 to 7 nodes with all checkers, CPU-s", cost, 0.3);

    const NODES: usize = 5_000;
    let mut world = World::new(1, NODES, Vec::new());
    world.views = Views::default();
    world.start_settled();
    world.run_until(secs(8));
    world.power_off(NODES - 1);
    world.run_until(secs(20));
    table.row(&format!("memory for {NODES} nodes, GB"), peak_bytes() / 1e9, 4.0);
}

/// The highest memory use of this process.
fn peak_bytes() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    kilobytes.map_or(f64::INFINITY, |kilobytes| kilobytes * 1_024.0)
}
