//! How costs grow with the number of nodes, services and instances.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use conduct_tests::{eventually, holds, http};

use crate::sandbox::{Sandbox, metric};
use crate::testbed::{Cost, Idle, REST, wait_instances};
use crate::{median, report, size};

const INSTANCES_PER_NODE: usize = 10;
/// Each daemon learns of each instance, and all share this machine. So one service starts after the other.
const INSTANCES_PER_SERVICE: usize = 15;
/// Each of three nodes has 1,000 ports for instances.
const SERVICES_MAX: usize = 3_000;
/// So many services are timed at the beginning, in the middle and at the end.
const TIMED_SERVICES: usize = 10;
/// A node accepts no more uploads at once.
const UPLOADS_MAX: usize = 4;

pub(crate) fn nodes() {
    let (nodes, calm) = (size("CONDUCT_NODES", 150), size("CONDUCT_CALM", 600));
    let began = Instant::now();
    let sandbox = Sandbox::start(nodes);
    report(&format!("{nodes} nodes form a cluster"), &format!("{:.1?}", began.elapsed()), "");

    let (testbed, began) = (&sandbox.testbed, Instant::now());
    let services = (nodes * INSTANCES_PER_NODE).div_ceil(INSTANCES_PER_SERVICE);
    for number in 1..=services {
        sandbox.write_service(&format!("s{number}"), "");
        sandbox.wait_until_calm();
        let id = testbed.run(&format!("conduct load -q s{number}"));
        testbed.run(&format!(
            "conduct run -q {id} --scale {INSTANCES_PER_SERVICE} --wait-timeout 300"
        ));
        if number % 10 == 0 || number == services {
            let instances = number * INSTANCES_PER_SERVICE;
            let name = format!("{instances} instances of {number} services are ready");
            report(&name, &format!("{:.0?}", began.elapsed()), "");
        }
    }
    let instances = services * INSTANCES_PER_SERVICE;
    wait_instances(instances);

    let idle = testbed.idle(instances, &sandbox.daemons);
    let typical = Cost {
        core_percent: median(idle.daemons.iter().map(|it| it.core_percent).collect()),
        mebibytes: median(idle.daemons.iter().map(|it| it.mebibytes).collect()),
    };
    report_cost(&format!("idle daemon, median of {nodes}"), typical, "");
    report_helpers(&idle);

    let detection = sandbox.freeze_one(Duration::from_secs(calm as u64));
    report(&format!("false alarms in {calm} s"), &detection.false_alarms.to_string(), "0");
    let name = format!("{} nodes know of a frozen one", nodes - 1);
    report(&name, &format!("{:.2?}", detection.took), "4 s");
}

pub(crate) fn services() {
    let count = size("CONDUCT_SERVICES", 2_000);
    let possible = 4 * TIMED_SERVICES..=SERVICES_MAX;
    assert!(possible.contains(&count), "CONDUCT_SERVICES must be in {possible:?}");
    let sandbox = Sandbox::start(3);
    let (mut next, mut medians) = (1, Vec::new());
    for last in [15, count / 2 + TIMED_SERVICES / 2, count] {
        let first = last + 1 - TIMED_SERVICES;
        start_quickly(&sandbox, next..first);
        wait_instances(first - 1);
        sleep(REST);
        let took = median((first..=last).map(|number| time_start(&sandbox, number)).collect());
        let name = format!("load and run, median of services {first} to {last}");
        report(&name, &format!("{took:.1?}"), if last == count { "100 ms" } else { "" });
        medians.push(took);
        next = last + 1;
    }
    let growth = medians[2].div_duration_f64(medians[0]);
    report("the last services against the first", &format!("{growth:.2} times"), "1.5");

    let idle = sandbox.testbed.idle(count, &sandbox.daemons);
    for (number, cost) in (1..).zip(&idle.daemons) {
        report_cost(&format!("idle daemon {number} of 3, {count} services"), *cost, "1 %");
    }
    report_helpers(&idle);
}

/// Writes a service with a name and a path. It asks for so little that thousands fit on a node.
fn write_routed(sandbox: &Sandbox, number: usize) {
    let more = format!(
        r#"nr-of-cpus = 0.001, memory = 1 MiB
components.web.endpoints.web {{
  bind-protocol = http, bind-port = 0, service-name = s{number}
  acls = [{{ http.requests = [{{ path-beg = "/s{number}/" }}] }}]
}}"#
    );
    sandbox.write_service(&format!("s{number}"), &more);
}

fn time_start(sandbox: &Sandbox, number: usize) -> Duration {
    write_routed(sandbox, number);
    let began = Instant::now();
    let id = sandbox.testbed.run(&format!("conduct load -q s{number}"));
    sandbox.testbed.run(&format!("conduct run -q {id}"));
    began.elapsed()
}

fn start_quickly(sandbox: &Sandbox, numbers: Range<usize>) {
    let start = |number: usize| {
        write_routed(sandbox, number);
        let id = sandbox.testbed.run(&format!("conduct load -q --no-wait s{number}"));
        let path = format!("/v2/bundles/{id}?scale=1");
        eventually("the node accepts the scale", || {
            let response = http::request(sandbox.controls[0], "PUT", &path, &[], b"")?;
            holds(response.status == 200, response.text())
        });
    };
    std::thread::scope(|scope| {
        for client in 0..UPLOADS_MAX {
            let own = (numbers.start + client..numbers.end).step_by(UPLOADS_MAX);
            scope.spawn(move || own.for_each(start));
        }
    });
}

/// Twice as many starts should send twice as many bytes, not four times as many.
pub(crate) fn traffic() {
    let [smaller, larger] = [100, 200].map(|instances: u32| {
        let sandbox = Sandbox::start(3);
        sandbox.write_service("web", "");
        sandbox.testbed.run("conduct load -q web");
        sleep(REST);
        let before = sent_bytes(&sandbox);
        sandbox.testbed.run(&format!("conduct run -q web --scale {instances} --wait-timeout 300"));
        sleep(REST);
        let sent = sent_bytes(&sandbox) - before;
        let result = format!("{:.0} kB, {:.0} B each", sent / 1e3, sent / f64::from(instances));
        report(&format!("three nodes send for {instances} starts of one service"), &result, "");
        sent
    });
    report("200 starts against 100", &format!("{:.2} times", larger / smaller), "about 2");
}

fn sent_bytes(sandbox: &Sandbox) -> f64 {
    let sent = |control| metric(control, "conduct_gossip_sent_bytes_total");
    sandbox.controls.iter().map(sent).sum()
}

fn report_helpers(idle: &Idle) {
    let per_node = |part: fn(&Cost) -> f64| {
        (part(&idle.total) - idle.daemons.iter().map(part).sum::<f64>()) / idle.daemons.len() as f64
    };
    let helpers = Cost {
        core_percent: per_node(|it| it.core_percent),
        mebibytes: per_node(|it| it.mebibytes),
    };
    report_cost("shims, ingress and other helpers, per node", helpers, "");
}

fn report_cost(name: &str, cost: Cost, target: &str) {
    report(
        name,
        &format!("{:.0} MiB, {:.2} % of a core", cost.mebibytes, cost.core_percent),
        target,
    );
}
