//! What own networks cost: service addresses against a plain veth pair, and veth against pasta.

use std::net::SocketAddr;
use std::process::Command;

use conduct_tests::networks::{Outside, PROGRAM, address, bundle, evaluate};
use conduct_tests::{Cluster, eventually, holds};

use crate::report;

/// Blocks of 128 KiB.
const BLOCKS: u32 = 2048;

struct Speed {
    connect_millis: f64,
    round_trip_millis: f64,
    mebibytes_per_second: f64,
}

fn start(cluster: &Cluster, name: &str, more: &str) -> SocketAddr {
    let id = cluster.load(0, &bundle(cluster.folder(), name, more));
    cluster.run(0, &id, 1);
    address(&cluster[0], &id, "web")
}

fn measure(name: &str, from: SocketAddr, host: &str, port: u16) -> Speed {
    let to = format!("'{}', {port}", evaluate(from, &format!("socket.gethostbyname('{host}')")));
    let seconds = |work: &str, times: u32| -> f64 {
        let median = evaluate(from, &format!("median_seconds(lambda: {work}, {times})"));
        median.parse().unwrap_or_else(|_| panic!("{name}: {work}: {median}"))
    };
    eventually("the service answers", || {
        holds(evaluate(from, &format!("keep({to})[:0]")).is_empty(), name)
    });
    let speed = Speed {
        connect_millis: seconds(&format!("call({to})"), 300) * 1000.0,
        round_trip_millis: seconds("ask(kept[-1], '1')", 5000) * 1000.0,
        mebibytes_per_second: f64::from(BLOCKS / 8)
            / seconds(&format!("upload({to}, {BLOCKS})"), 5),
    };
    let result = format!(
        "{:.2} ms, {:.3} ms, {:.0} MiB/s",
        speed.connect_millis, speed.round_trip_millis, speed.mebibytes_per_second
    );
    report(&format!("{name}: connect, round trip, throughput"), &result, "");
    speed
}

pub(crate) fn service_address() {
    // The thread leaves the machine's network.
    let measured = std::thread::spawn(|| match Outside::start() {
        Some(_outside) => compare_with_veth(),
        None => report("service addresses", "needs root", ""),
    });
    measured.join().expect("the measurement works");
}

fn compare_with_veth() {
    let mut plain = Command::new("python3").args(["-c", PROGRAM]).spawn().expect("Python starts");
    let from = SocketAddr::from(([127, 0, 0, 1], 8080));
    eventually("the program listens", || holds(evaluate(from, "1") == "1", "not yet"));
    let direct = measure("plain veth pair", from, Outside::IP, 8080);
    plain.kill().and_then(|()| plain.wait()).expect("it ends");
    let mut cluster = Cluster::with(1, &["conduct.match-roles=all"]);
    let client = start(&cluster, "client", "");
    start(&cluster, "near", "");
    let near = measure("same node", client, "near", 8080);
    let delay = near.round_trip_millis - direct.round_trip_millis;
    report("a service address adds to a round trip", &format!("{delay:.3} ms"), "0.02 ms");
    let loss = 100.0 * (1.0 - near.mebibytes_per_second / direct.mebibytes_per_second);
    report("a service address takes of the throughput", &format!("{loss:.0} %"), "10 %");

    let second = cluster.add();
    cluster.start_node_with(second, &["conduct.roles=[far]"]);
    cluster.settle();
    start(&cluster, "far", "roles = [far]");
    measure("other node", client, "far", 8080);
}

pub(crate) fn uplinks() {
    // The thread leaves the machine's network.
    let measured = std::thread::spawn(|| {
        let Some(_outside) = Outside::start() else {
            return report("veth against pasta", "needs root", "");
        };
        for mode in ["veth", "pasta"] {
            let cluster = Cluster::with(1, &[&format!("conduct.network.mode={mode}")]);
            measure(mode, start(&cluster, "client", ""), Outside::IP, 8080);
        }
    });
    measured.join().expect("the measurement works");
}
