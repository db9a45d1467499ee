//! Benchmarks real daemons and prints each result next to its target.
//!
//! `cargo xtask bench` builds optimized binaries and runs all benchmarks, or only those named as
//! arguments.
//!
//! | variable | meaning |
//! |---|---|
//! | `CONDUCT_RUNS` | number of runs of `peers`, `deploy` and `preview` |
//! | `CONDUCT_PEERS` | products that `peers` compares: `processes,nomad,containers,swarm,members,serf` |
//! | `CONDUCT_NODES` | cluster size of `nodes`, `burst`, `throttle` and the membership comparison in `peers` |
//! | `CONDUCT_SETTLE_SECONDS` | seconds during which `nodes` counts false alarms |
//! | `CONDUCT_SERVICES` | number of services in `services` |
//! | `CONDUCT_HOG_SECONDS` | duration of `hogs` |
//! | `CONDUCT_HOLD` | seconds to keep an idle cluster running, for profiling |

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use conduct_tests::{Bundle, Cluster, measurements, run};

mod api;
mod bundles;
mod core;
mod deployments;
mod images;
mod ingress;
mod monitoring;
mod networks;
mod outages;
mod overload;
mod peers;
mod sandbox;
mod scale;
mod snapshots;
mod testbed;
mod wrk;

/// CPU core that runs the load generators and service instances, so that the measured process has
/// another core to itself.
const LOAD_CORE: &str = "1";
const MEBIBYTE: f64 = 1024.0 * 1024.0;

struct Benchmark {
    name: &'static str,
    measure: fn(),
}

const BENCHMARKS: &[Benchmark] = &[
    Benchmark { name: "peers", measure: peers::peers },
    Benchmark { name: "nodes", measure: scale::nodes },
    Benchmark { name: "services", measure: scale::services },
    Benchmark { name: "traffic", measure: scale::traffic },
    Benchmark { name: "cost", measure: overload::cost },
    Benchmark { name: "burst", measure: overload::burst },
    Benchmark { name: "throttle", measure: overload::throttle },
    Benchmark { name: "hogs", measure: overload::hogs },
    Benchmark { name: "deploy", measure: deployments::changed_services },
    Benchmark { name: "preview", measure: deployments::preview },
    Benchmark { name: "line", measure: images::changed_line },
    Benchmark { name: "image", measure: images::first_start },
    Benchmark { name: "ingress", measure: ingress::ingress },
    Benchmark { name: "address", measure: networks::service_address },
    Benchmark { name: "uplink", measure: networks::uplinks },
    Benchmark { name: "outage", measure: outages::outages },
    Benchmark { name: "sandbox", measure: outages::sandbox },
    Benchmark { name: "locator", measure: api::locator },
    Benchmark { name: "list", measure: api::list },
    Benchmark { name: "token", measure: api::token },
    Benchmark { name: "change", measure: api::change },
    Benchmark { name: "streams", measure: api::streams },
    Benchmark { name: "connections", measure: api::connections },
    Benchmark { name: "upload", measure: api::upload },
    Benchmark { name: "cli", measure: api::cli },
    Benchmark { name: "adopt", measure: adopt },
    Benchmark { name: "archives", measure: archives },
    Benchmark { name: "bundle", measure: bundles::large_bundle },
    Benchmark { name: "snapshot", measure: snapshots::second_snapshot },
    Benchmark { name: "forward", measure: monitoring::forward },
    Benchmark { name: "scrape", measure: monitoring::scrape },
    Benchmark { name: "place", measure: core::place_instances },
    Benchmark { name: "state", measure: core::exchange_state },
];

#[expect(clippy::print_stderr, reason = "usage errors go to stderr")]
fn main() -> ExitCode {
    let selected: Vec<String> = std::env::args().skip(1).collect();
    let names: Vec<&str> = BENCHMARKS.iter().map(|benchmark| benchmark.name).collect();
    if let Some(unknown) = selected.iter().find(|name| !names.contains(&name.as_str())) {
        eprintln!("error: unknown benchmark {unknown}\n  benchmarks: {}", names.join(", "));
        return ExitCode::from(2);
    }

    for benchmark in BENCHMARKS {
        if selected.is_empty() || selected.iter().any(|name| name == benchmark.name) {
            (benchmark.measure)();
        }
    }
    ExitCode::SUCCESS
}

#[expect(clippy::print_stdout, reason = "results go to stdout")]
fn print_line(line: &str) {
    println!("{line}");
}

fn report(name: &str, result: &str, target: &str) {
    let target = if target.is_empty() { String::new() } else { format!("   target {target}") };
    print_line(&format!("{name:56} {result:>24}{target}"));
}

/// Reads a number from an environment variable, falling back to `default`. Allows shorter benchmark
/// runs.
fn env_number(variable: &str, default: usize) -> usize {
    let Ok(text) = std::env::var(variable) else {
        return default;
    };
    text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}"))
}

fn median<T: Copy + PartialOrd>(mut values: Vec<T>) -> T {
    values.sort_by(|a, b| a.partial_cmp(b).expect("no value is NaN"));
    values[values.len() / 2]
}

/// Measures how long a restarted daemon takes to adopt its running instances.
fn adopt() {
    let mut cluster = Cluster::start(1);
    measurements::start_in_sequence(&cluster, 100);

    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        cluster[0].kill();
        cluster.start_node(0);
        let started_at = Instant::now();
        measurements::wait_ready(&cluster, 100);
        slowest = slowest.max(started_at.elapsed());
    }

    report(
        "a restarted daemon adopts 100 instances, slowest of 10",
        &format!("{slowest:.1?}"),
        "2 s",
    );
}

/// Measures copying a 1 GiB archive to another node, relative to just hashing or writing it.
fn archives() {
    let mut cluster = Cluster::with(1, &["conduct.archives.max-size=2GiB"]);
    let bundle = Bundle::large(cluster.dir(), "large", 1 << 30);
    let hashing = timed("sha256sum", &[bundle.archive()]);
    let written = cluster.dir().join("written");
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
    let started_at = measurements::wait_copy_start(&cluster[second]);
    measurements::wait_copies(&cluster, 2);
    let took = started_at.elapsed();

    let share = hashing.max(writing).as_secs_f64() / took.as_secs_f64() * 100.0;
    let result = format!("{took:.1?}, {share:.0}% of the slower");
    let name = format!("1 GiB node to node (hash {hashing:.1?}, write {writing:.1?})");
    report(&name, &result, "60%");
}

fn timed(program: &str, arguments: &[&Path]) -> Duration {
    let started_at = Instant::now();
    run(Command::new(program).args(arguments)).ok();
    started_at.elapsed()
}
