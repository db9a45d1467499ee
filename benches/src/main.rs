//! Measures real daemons and prints each result with its target.
//!
//! `cargo figures` builds optimized programs and runs this. With names it measures only those.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::{Bundle, Cluster, figures, run};

mod api;
mod bundles;
mod containers;
mod core;
mod images;
mod ingress;
mod monitoring;
mod networks;
mod outages;
mod snapshots;
mod wrk;

/// The core of clients and instances, if the measured process has its own core.
const LOAD_CORE: &str = "1";
const MEBIBYTE: f64 = 1024.0 * 1024.0;

struct Figure {
    name: &'static str,
    measure: fn(),
}

const FIGURES: &[Figure] = &[
    Figure { name: "idle", measure: idle },
    Figure { name: "restart", measure: restart },
    Figure { name: "sequence", measure: sequence },
    Figure { name: "parallel", measure: parallel },
    Figure { name: "many", measure: many },
    Figure { name: "container", measure: containers::start },
    Figure { name: "line", measure: images::changed_line },
    Figure { name: "image", measure: images::first_start },
    Figure { name: "ingress", measure: ingress::ingress },
    Figure { name: "address", measure: networks::service_address },
    Figure { name: "uplink", measure: networks::uplinks },
    Figure { name: "outage", measure: outages::outages },
    Figure { name: "sandbox", measure: outages::sandbox },
    Figure { name: "locator", measure: api::locator },
    Figure { name: "list", measure: api::list },
    Figure { name: "token", measure: api::token },
    Figure { name: "change", measure: api::change },
    Figure { name: "streams", measure: api::streams },
    Figure { name: "connections", measure: api::connections },
    Figure { name: "upload", measure: api::upload },
    Figure { name: "cli", measure: api::cli },
    Figure { name: "adopt", measure: adopt },
    Figure { name: "archives", measure: archives },
    Figure { name: "bundle", measure: bundles::large_bundle },
    Figure { name: "snapshot", measure: snapshots::second_snapshot },
    Figure { name: "forward", measure: monitoring::forward },
    Figure { name: "scrape", measure: monitoring::scrape },
    Figure { name: "place", measure: core::place_instances },
    Figure { name: "state", measure: core::exchange_state },
];

fn main() {
    let chosen: Vec<String> = std::env::args().skip(1).collect();
    for figure in FIGURES {
        if chosen.is_empty() || chosen.iter().any(|name| name == figure.name) {
            (figure.measure)();
        }
    }
}

#[expect(clippy::print_stdout, reason = "the program prints its results")]
fn report(name: &str, result: &str, target: &str) {
    let target = if target.is_empty() { String::new() } else { format!("   target {target}") };
    println!("{name:56} {result:>24}{target}");
}

/// Three nodes with twenty bundles and one instance of each, without requests.
fn idle() {
    let cluster = Cluster::start(3);
    let ids = figures::load_systems(&cluster, 20);
    figures::start_in_parallel(&cluster, &ids);
    // Work after the starts ends within some seconds.
    figures::idle(&cluster, Duration::from_secs(10));
    for (number, cost) in figures::idle(&cluster, Duration::from_secs(60)).iter().enumerate() {
        let result = format!(
            "{:.1} MiB, {:.2} % of a core",
            cost.resident_bytes as f64 / MEBIBYTE,
            cost.core * 100.0
        );
        let name = format!("idle, 20 bundles, 20 instances, node {}", number + 1);
        report(&name, &result, "30 MiB, 0.5 %");
    }
}

fn restart() {
    let cluster = Cluster::start(1);
    let bundle = Bundle::ready(cluster.folder(), "ready", "");
    let id = cluster.load(0, &bundle);
    cluster.run(0, &id, 1);
    let restart = figures::restart(&cluster, &id);
    report("a killed instance disappears", &format!("{:?}", restart.seen), "50 ms");
    report("a killed instance is replaced", &format!("{:?}", restart.healthy), "500 ms");
}

fn sequence() {
    let cluster = Cluster::start(3);
    let took = figures::start_in_sequence(&cluster, 100);
    report("100 starts in sequence, one system", &format!("{took:.1?}"), "15 s");
}

fn parallel() {
    let cluster = Cluster::start(3);
    let ids = figures::load_systems(&cluster, 100);
    let took = figures::start_in_parallel(&cluster, &ids);
    report("100 starts in parallel, 100 systems", &format!("{took:.1?}"), "3 s");
}

fn many() {
    let cluster = Cluster::start(1);
    let took = figures::start_in_sequence(&cluster, 200);
    let resident = figures::resident_bytes(cluster[0].pid()) as f64 / MEBIBYTE;
    let result = format!("after {took:.1?}, {resident:.1} MiB");
    report("200 instances on one node", &result, "all ready");
}

/// A restarted daemon must find its instances again.
fn adopt() {
    let mut cluster = Cluster::start(1);
    figures::start_in_sequence(&cluster, 100);
    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        cluster[0].kill();
        cluster.start_node(0);
        let started_at = Instant::now();
        figures::wait_ready(&cluster, 100);
        slowest = slowest.max(started_at.elapsed());
    }
    report(
        "a killed daemon shows 100 instances again, slowest of 10",
        &format!("{slowest:.1?}"),
        "2 s",
    );
}

/// Copies 1 GiB to another node. The target is relative to hashing and writing alone.
fn archives() {
    let mut cluster = Cluster::with(1, &["conduct.archives.max-size=2GiB"]);
    let bundle = Bundle::large(cluster.folder(), "large", 1 << 30);
    let hashing = timed("sha256sum", &[bundle.archive()]);
    let written = cluster.folder().join("written");
    let writing = timed(
        "dd",
        &[
            Path::new("if=/dev/zero"),
            Path::new(&format!("of={}", written.display())),
            Path::new("bs=1M"),
            Path::new("count=1024"),
            Path::new("conv=fsync"),
        ],
    );
    cluster.load(0, &bundle);
    let second = cluster.add();
    cluster.start_node(second);
    let started_at = figures::copy_starts(&cluster[second]);
    figures::wait_copies(&cluster, 2);
    let took = started_at.elapsed();
    let share = hashing.max(writing).as_secs_f64() / took.as_secs_f64() * 100.0;
    let result = format!("{took:.1?}, {share:.0} % of the slower");
    let name = format!("1 GiB node to node (hash {hashing:.1?}, write {writing:.1?})");
    report(&name, &result, "60 %");
}

fn timed(program: &str, arguments: &[&Path]) -> Duration {
    let started_at = Instant::now();
    run(Command::new(program).args(arguments)).ok();
    started_at.elapsed()
}
