//! Compares the ingress with HAProxy: same instances, same load, one core for the proxy.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use conduct_tests::{Bundle, Cluster, Node, eventually, figures, holds, http, run, tools};

use crate::{LOAD_CORE, MEBIBYTE, report, wrk};

/// The core of the measured proxy.
const PROXY_CORE: &str = "0";
/// Both proxies are measured in turn. The median counts.
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(4);
const CONNECTIONS: u32 = 64;

#[derive(Debug, Clone, Copy)]
struct Round {
    per_second: f64,
    p99_millis: f64,
    /// Processor time of the proxy per request.
    cpu_micros: f64,
}

/// Also measures how much memory the ingress needs in an idle daemon.
pub(crate) fn ingress() {
    if !tools::have("haproxy", "haproxy") || !tools::have("wrk", "wrk") {
        return;
    }
    let mut cluster = Cluster::with(1, &["conduct.ingress.enabled=on", "conduct.roles=[web]"]);
    let second = cluster.add();
    let other = ["conduct.ingress.enabled=off", "conduct.roles=[web,haproxy]"];
    cluster.start_node_with(second, &other);
    cluster.settle();
    let resident = |node: &Node| figures::resident_bytes(node.pid()) as f64 / MEBIBYTE;
    let extra = resident(&cluster[0]) - resident(&cluster[1]);
    report("memory of an idle ingress", &format!("{extra:.1} MiB"), "15 MiB");

    let web = cluster.load(0, &Bundle::answerer(cluster.folder(), "web", "1.0.0"));
    let bundle = cluster.run(0, &web, 2);
    let haproxy = cluster.load(0, &Bundle::haproxy(cluster.folder()));
    cluster.run(0, &haproxy, 1);
    for execution in bundle["bundleExecutions"].as_array().into_iter().flatten() {
        pin(&execution["pid"].to_string(), LOAD_CORE);
    }
    let workers = haproxies(cluster.folder());
    let ours = [cluster[0].pid()];
    for pid in workers.iter().chain(&ours) {
        pin(&pid.to_string(), PROXY_CORE);
    }
    let (mut ingress, mut haproxy) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        ingress.push(round(&cluster[0], &ours));
        haproxy.push(round(&cluster[1], &workers));
    }
    let (ingress, haproxy) = (median(ingress), median(haproxy));
    for (name, round) in [("ingress", ingress), ("HAProxy", haproxy)] {
        let result = format!(
            "{:.0}/s, p99 {:.1} ms, {:.0} µs of CPU each",
            round.per_second, round.p99_millis, round.cpu_micros
        );
        report(&format!("requests through {name}"), &result, "-");
    }
    let share = ingress.per_second / haproxy.per_second * 100.0;
    report("requests, ingress to HAProxy", &format!("{share:.0} %"), "70 %");
    let times = ingress.p99_millis / haproxy.p99_millis;
    report("p99, ingress to HAProxy", &format!("{times:.1} ×"), "2 ×");
}

fn round(node: &Node, proxy: &[u32]) -> Round {
    let to = node.ingress();
    eventually("the proxy has the route", || {
        let response = http::request(to, "GET", "/web", &[], b"")?;
        holds(response.status == 200, response.text())
    });
    let cpu = || -> Duration { proxy.iter().map(|pid| figures::processor_time(*pid)).sum() };
    let before = cpu();
    let load = wrk::run_wrk(to, "/web", CONNECTIONS, ROUND);
    assert_eq!(load.failed, 0, "{load:?}");
    let used = cpu().saturating_sub(before);
    let requests = load.per_second * ROUND.as_secs_f64();
    Round {
        per_second: load.per_second,
        p99_millis: load.p99_millis,
        cpu_micros: used.as_secs_f64() * 1e6 / requests,
    }
}

fn median(mut rounds: Vec<Round>) -> Round {
    rounds.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
    rounds[rounds.len() / 2]
}

/// Binds all threads of a process to a core, also those that it starts later.
fn pin(pid: &str, core: &str) {
    run(Command::new("taskset").args(["-acp", core, pid])).ok();
}

/// The HAProxy processes with a working directory in this folder.
fn haproxies(folder: &Path) -> Vec<u32> {
    let entries = fs::read_dir("/proc").expect("/proc is there");
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let is_ours = |pid: &u32| {
        let process = Path::new("/proc").join(pid.to_string());
        let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
        let directory = fs::read_link(process.join("cwd")).unwrap_or_default();
        name.trim() == "haproxy" && directory.starts_with(folder)
    };
    pids.filter(is_ours).collect()
}
