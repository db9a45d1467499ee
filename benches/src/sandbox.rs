//! A cluster as its user starts it: `sandbox run` with default settings.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use conduct_model::SortedMap;
use conduct_tests::http::{self, Events};
use conduct_tests::{holds, kill, within};
use serde_json::Value;

use crate::say;
use crate::testbed::{SECONDS, Testbed};

const CONTROL_PORT: u16 = 9005;
const DETECTION_TIME_MAX: Duration = Duration::from_secs(60);
const CALMING_TIME_MAX: Duration = Duration::from_secs(120);
const CALM_SLOWDOWN_MAX: f64 = 4.0;

pub(crate) struct Sandbox {
    pub testbed: Testbed,
    /// The control API of each node.
    pub controls: Vec<SocketAddr>,
    pub daemons: Vec<u32>,
}

pub(crate) struct Detection {
    /// How often a node has reported a running one as unreachable.
    pub false_alarms: usize,
    /// Until the last node knew of the frozen one.
    pub took: Duration,
}

impl Sandbox {
    pub(crate) fn start(nodes: usize) -> Sandbox {
        Sandbox::start_with(&format!("-n {nodes}"))
    }

    pub(crate) fn start_with(options: &str) -> Sandbox {
        let testbed = Testbed::new();
        let started = testbed.run(&format!("sandbox run {options} --wait-timeout 120 -o json"));
        let mut sandbox = Sandbox { testbed, controls: Vec::new(), daemons: Vec::new() };
        let started: Value = serde_json::from_str(&started).expect("JSON");
        for node in started["nodes"].as_array().expect("a list") {
            let ip = node["ip"].as_str().and_then(|it| it.parse().ok()).expect("an address");
            sandbox.controls.push(SocketAddr::new(ip, CONTROL_PORT));
            sandbox.daemons.push(node["pid"].as_u64().expect("the daemon runs") as u32);
        }
        sandbox
    }

    /// Writes the folder `name`: a service of one process. `more` is added to its `bundle.conf`.
    pub(crate) fn write_service(&self, name: &str, more: &str) {
        let seconds = SECONDS.as_str();
        let conf = format!(
            r#"version = 1, name = {name}, compatibility-version = 1
system = {name}, system-version = 1, roles = [web], max-per-node = 1000
nr-of-cpus = 0.01, memory = 32 MiB, disk-space = 1 MB
components.web {{
  description = "It sleeps"
  file-system-type = universal
  start-command = [busybox, sleep, "{seconds}"]
  health.start.type = none
  endpoints {{}}
}}
{more}
"#
        );
        self.testbed.write(&format!("{name}/bundle.conf"), &conf);
    }

    /// Waits until the last nodes are hardly slowed down any more.
    pub(crate) fn wait_until_calm(&self) {
        within(CALMING_TIME_MAX, "the overload has ended", || {
            std::thread::sleep(Duration::from_millis(200));
            let last = self.controls.iter().rev().take(3);
            let sum: f64 = last.map(|it| metric(it, "conduct_gossip_slowdown")).sum();
            holds(sum <= CALM_SLOWDOWN_MAX * 3.0, format!("the slowdowns add up to {sum}"))
        });
    }

    /// Listens to the events of all nodes, and freezes the last daemon after `calm`.
    pub(crate) fn freeze_one(&self, calm: Duration) -> Detection {
        let (sender, alarms) = mpsc::channel();
        for (node, control) in self.controls.iter().enumerate() {
            let mut events = Events::open(*control, "/v2/members/events", &[]).expect("a stream");
            let sender = sender.clone();
            // The thread ends with the daemon.
            std::thread::spawn(move || {
                let end = loop {
                    match events.next_of_any_kind() {
                        Ok(event) if event.name == "memberUnreachable" => {
                            // Nobody listens after the measurement.
                            let _ = sender.send((node, Instant::now(), Ok(event.data)));
                        }
                        Ok(_) => {}
                        Err(error) => break error,
                    }
                };
                let _ = sender.send((node, Instant::now(), Err(end)));
            });
        }
        std::thread::sleep(calm);

        let frozen = self.daemons.len() - 1;
        let address = format!("@{}:", self.controls[frozen].ip());
        let frozen_at = Instant::now();
        kill(self.daemons[frozen], "STOP");
        let (mut false_alarms, mut known) = (0, SortedMap::new());
        while known.len() < frozen {
            let left = DETECTION_TIME_MAX.saturating_sub(frozen_at.elapsed());
            let Ok((node, at, alarm)) = alarms.recv_timeout(left) else {
                let count = known.len();
                panic!("{count} of {frozen} know of the frozen node; {false_alarms} false alarms");
            };
            match alarm {
                Ok(member) if at > frozen_at && member.contains(&address) => {
                    known.entry(node).or_insert(at - frozen_at);
                }
                Ok(_) => false_alarms += 1,
                Err(error) => assert!(node == frozen, "the events of node {}: {error}", node + 1),
            }
        }
        Detection { false_alarms, took: known.into_values().max().expect("two nodes or more") }
    }
}

pub(crate) fn metric(control: &SocketAddr, name: &str) -> f64 {
    let metrics = http::request(*control, "GET", "/metrics", &[], b"").expect("metrics").text();
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|it| it.parse().ok()).expect("a number")
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // Unlike a kill, this also removes control groups and networks.
        if let Err(output) = self.testbed.run_reaping("sandbox stop") {
            say(&format!("warning: sandbox stop failed: {output}"));
        }
    }
}
