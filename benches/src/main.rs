//! Measures real daemons and prints each result with its target.
//!
//! `cargo xtask bench` builds optimized programs and runs this. With names it measures only those.
//!
//! | variable | changes |
//! |---|---|
//! | `CONDUCT_RUNS` | the runs of `peers` |
//! | `CONDUCT_PEERS` | the products of `peers`: `processes,nomad,containers,swarm,members,serf` |
//! | `CONDUCT_NODES` | the nodes of `nodes`, and the members of `peers` |
//! | `CONDUCT_CALM` | the seconds for which `nodes` counts false alarms |
//! | `CONDUCT_SERVICES` | the services of `services` |
//! | `CONDUCT_HOLD` | the seconds for which an idle cluster stays, for a profiler |

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use conduct_tests::{Bundle, Cluster, figures, run};

mod api;
mod bundles;
mod core;
mod images;
mod ingress;
mod monitoring;
mod networks;
mod outages;
mod peers;
mod sandbox;
mod scale;
mod snapshots;
mod testbed;
mod wrk;

/// The core of clients and instances, if the measured process has its own core.
const LOAD_CORE: &str = "1";
const MEBIBYTE: f64 = 1024.0 * 1024.0;

struct Figure {
    name: &'static str,
    measure: fn(),
}

const FIGURES: &[Figure] = &[
    Figure { name: "peers", measure: peers::peers },
    Figure { name: "nodes", measure: scale::nodes },
    Figure { name: "services", measure: scale::services },
    Figure { name: "traffic", measure: scale::traffic },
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

#[expect(clippy::print_stderr, reason = "the program reports wrong usage")]
fn main() -> ExitCode {
    let chosen: Vec<String> = std::env::args().skip(1).collect();
    let names: Vec<&str> = FIGURES.iter().map(|it| it.name).collect();
    if let Some(unknown) = chosen.iter().find(|name| !names.contains(&name.as_str())) {
        eprintln!("error: there is no figure {unknown}\n  figures: {}", names.join(", "));
        return ExitCode::from(2);
    }
    for figure in FIGURES {
        if chosen.is_empty() || chosen.iter().any(|name| name == figure.name) {
            (figure.measure)();
        }
    }
    ExitCode::SUCCESS
}

#[expect(clippy::print_stdout, reason = "the program prints its results")]
fn say(line: &str) {
    println!("{line}");
}

fn report(name: &str, result: &str, target: &str) {
    let target = if target.is_empty() { String::new() } else { format!("   target {target}") };
    say(&format!("{name:56} {result:>24}{target}"));
}

/// A number that a variable can change, for a shorter trial.
fn size(variable: &str, default: usize) -> usize {
    let Ok(text) = std::env::var(variable) else {
        return default;
    };
    text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}"))
}

fn median<T: Copy + PartialOrd>(mut values: Vec<T>) -> T {
    values.sort_by(|a, b| a.partial_cmp(b).expect("they are numbers"));
    values[values.len() / 2]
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
