//! How soon the network of containers lets go of what has died, and how soon a sandbox is up.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::networks::{address, bundle, evaluate};
use conduct_tests::{
    Addresses, Cluster, eventually, holds, kill, program, run, time_limit, variable_of, within,
};

use crate::report;

const NOBODY: u32 = 65_534;

/// Three nodes with an instance of `db` each, a caller on the first, and the process of `db` on the last.
/// The caller has a flow of UDP and a connection to that process.
fn start() -> (Cluster, SocketAddr, u64) {
    let mut cluster = Cluster::start(1);
    let load = |name: &str| {
        let more = format!("system = shop, hostnames = [{name}]");
        cluster.load(0, &bundle(cluster.folder(), name, &more))
    };
    let (front, db) = (load("front"), load("db"));
    cluster.run(0, &front, 1);
    for _ in 0..2 {
        let number = cluster.add();
        cluster.start_node(number);
    }
    cluster.settle();
    cluster.run(0, &db, 3);
    let (front, instances) = (address(&cluster[0], &front, "web"), cluster[0].instances(&db));
    let last = instances.into_iter().flatten().find(|it| cluster.number_of(it) == 2);
    let pid = last.expect("each node has an instance").pid;
    for call in ["flows.clear() or datagram('db')", "keep('db', 80)"] {
        eventually("the last node answers", || {
            holds(Some(evaluate(front, call)) == variable_of(pid, "CONDUCT_INSTANCE"), call)
        });
    }
    (cluster, front, pid)
}

/// The time from the end of `fault` until the expression is true in the caller.
fn measure(name: &str, target: &str, front: SocketAddr, fault: impl FnOnce(), expression: &str) {
    fault();
    let began = Instant::now();
    within(time_limit(), name, || holds(evaluate(front, expression) == "True", expression));
    report(name, &format!("{:.2?}", began.elapsed()), target);
}

pub(crate) fn outages() {
    for (name, target, is_node, has_daemons) in [
        ("a dead instance", "1 s", false, true),
        ("a silent node", "3 s", true, true),
        ("a silent node, no daemons,", "3 s", true, false),
    ] {
        let (mut cluster, front, pid) = start();
        let dead = variable_of(pid, "CONDUCT_INSTANCE").expect("it runs");
        (0..3).filter(|_| !has_daemons).for_each(|node| cluster[node].kill());
        let victims = match is_node {
            true => cluster[2].processes().into_iter().map(u64::from).collect(),
            false => vec![pid],
        };
        // A stopped process closes no socket.
        let fault =
            || victims.into_iter().for_each(|it| kill(it, if is_node { "STOP" } else { "KILL" }));
        let has_moved = format!(
            "datagram('db', seconds=0.05) != '{dead}' and all(attempt('db', 80, seconds=0.05) == 'open' for _ in range(6))"
        );
        measure(
            &format!("{name} loses its flows and new connections"),
            target,
            front,
            fault,
            &has_moved,
        );
    }

    let (mut cluster, front, _) = start();
    cluster[2].kill();
    let node = cluster[2].ip().to_string();
    let remove = || {
        eventually("the node is removed", || {
            let ran = run(&mut cluster[0].conduct(&["node", "remove", &node, "--yes"]));
            holds(ran.code == 0, ran)
        });
    };
    measure("a removed node is out", "5 s", front, remove, "is_silent(kept[-1])");
}

pub(crate) fn sandbox() {
    let (home, addresses) = (tempfile::tempdir().expect("a folder"), Addresses::reserve());
    for name in ["sandbox", "conduct", "conductd"] {
        fs::copy(program(name), home.path().join(name)).expect("there is room");
    }
    let is_root = chown(home.path(), Some(NOBODY), Some(NOBODY)).is_ok();
    let sandbox = |arguments: &[&str]| {
        let (mut command, began) = (Command::new(home.path().join("sandbox")), Instant::now());
        command.args(arguments).env_clear().env("HOME", home.path()).current_dir("/");
        if is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        run(command.env("PATH", "/usr/bin:/bin")).ok();
        began.elapsed()
    };
    let range = format!("{}/24", Ipv4Addr::from_bits(addresses.ip(1).to_bits() - 1));
    let mut times: [Duration; 5] = std::array::from_fn(|_| {
        let took = sandbox(&["run", "--addr-range", &range]);
        sandbox(&["stop", "--purge"]);
        took
    });
    times.sort();
    report("sandbox run without root, median of 5", &format!("{:.2?}", times[2]), "2 s");
}
