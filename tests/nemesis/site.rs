//! The system under test: five core nodes, two agents, a project and its clients, along with the
//! convergence checks.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use conduct_model::{Digest, NodeKey, TraceEvent, TraceLine};
use conduct_tests::history::Scale;
use conduct_tests::{Instance, Node, binary, holds, images, is_alive, run, unmount_below, within};
use serde_json::Value;

use crate::clients::{Clients, connect, get_page, now, uptime_at_start};
use crate::network::{CORES, NODES, Network, ip, shell};

/// Timeout for the cluster to converge. Covers the maximum restart backoff (60 s) and the
/// rebalancing delay (30 s).
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const REPLICAS: usize = 3;
/// Size limit of each node's state directory, a tmpfs that allocates memory only as needed.
pub(crate) const DISK_SIZE: &str = "4g";
/// File names of the two `conductd` binaries in the run's directory.
pub(crate) const BUILDS: [&str; 2] = ["this-build", "other-build"];

/// Daemon settings on top of those from [`Node::new`]. All others keep their defaults.
const SETTINGS: [&str; 4] = [
    "conduct.control.ip=127.0.0.1",
    "conduct.ingress.enabled=on",
    "conduct.upgrade.accept=any",
    "conduct.upgrade.min-version=0.0.0",
];

/// Compose file template of the test project. The test scales `worker` during faults.
/// Monitoring is disabled, because injected crashes would roll back the latest release.
const PROJECT: &str = "
name: shop
services:
  db:
    image: redis:7
    command: redis-server --appendonly yes --appendfsync always
    ports: ['6379:6379']
    volumes: ['data:/data']
    deploy: {update_config: {monitor: 0s}}
  web:
    image: nginx:1
    configs: [{source: page, target: /usr/share/nginx/html/index.html}]
    ports: ['8080:80']
    deploy: {replicas: REPLICAS, update_config: {monitor: 0s}}
  worker:
    image: busybox:1
    command: [sleep, '9999999']
    stop_signal: KILL
    deploy: {replicas: WORKERS, update_config: {monitor: 0s}}
configs:
  page: {content: 'RELEASE'}
volumes:
  data: {x-conduct: {size: 256 MiB}}
";

pub(crate) static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Retries `check` until it succeeds or times out, as [`within`] does. Also panics on Ctrl-C, so
/// that unwinding cleans up the test run.
#[track_caller]
pub(crate) fn wait<T>(
    timeout: Duration,
    condition: &str,
    mut check: impl FnMut() -> Result<T, String>,
) -> T {
    within(timeout, condition, || {
        assert!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        check()
    })
}

pub(crate) fn pause(duration: Duration) {
    let end = now() + duration;
    wait(duration + CONVERGENCE_TIMEOUT, "the time has passed", || holds(now() >= end, ()));
}

/// The state of the project as reported by one node.
#[derive(PartialEq, Debug)]
pub(crate) struct View {
    pub web: Vec<Instance>,
    pub db: Vec<Instance>,
    workers: Vec<Instance>,
    /// ID and desired instance count of each release of the `worker` service that is not scaled to
    /// zero.
    scales: Vec<(String, u64)>,
}

pub(crate) fn node_of(instance: &Instance) -> usize {
    (0..NODES).find(|node| ip(*node).to_string() == instance.host).unwrap()
}

/// The cluster under test, with its network and clients.
pub(crate) struct Site {
    pub dir: PathBuf,
    pub network: Network,
    pub nodes: Vec<Node>,
    pub clients: Arc<Clients>,
    /// Index into [`BUILDS`] of the binary that each node runs.
    pub builds: [usize; NODES],
    pub daemon_starts: [Duration; NODES],
    /// Timestamped log of the actions taken by the fault injector.
    pub notes: Vec<(Duration, String)>,
    /// Trace events that no daemon can record itself, such as injected faults.
    pub marks: Vec<TraceLine>,
    /// The desired number of instances of the `worker` service.
    pub workers: u64,
    worker_id: String,
    release: u64,
}

impl Site {
    pub(crate) fn new(dir: &Path) -> Site {
        // Build before leaving the host network namespace, because builds need network access.
        let _ = (images::layout("redis"), binary("conductd"));
        Site {
            dir: dir.to_owned(),
            network: Network::create(),
            nodes: Vec::new(),
            clients: Arc::default(),
            builds: [0; NODES],
            daemon_starts: [Duration::ZERO; NODES],
            notes: Vec::new(),
            marks: Vec::new(),
            workers: 1,
            worker_id: String::new(),
            release: 0,
        }
    }

    /// Starts the cluster, deploys the project and starts the clients. `other_build` is the
    /// directory of a second `conductd` binary for upgrade tests. Without it, those tests use a
    /// copy of the current binary, modified so that its checksum differs.
    pub(crate) fn start(&mut self, other_build: Option<&Path>, with_clocks: bool) {
        let other =
            other_build.map_or_else(|| binary("conductd"), |directory| directory.join("conductd"));
        for (from, name) in [binary("conductd"), other].iter().zip(BUILDS) {
            let to = self.dir.join(name);
            shell(&format!("strip -o {to:?} {from:?}; echo {name} >> {to:?}"));
        }

        let library = self.dir.join("clock.so");
        if with_clocks {
            let source = conduct_tests::root().join("tests/nemesis/clock.c");
            shell(&format!("cc -shared -fPIC -o {library:?} {source:?} -ldl"));
        }

        for number in 0..NODES {
            self.note(&format!("n{} starts at {}", number + 1, ip(number)));
            let dir = self.dir.join(format!("n{}", number + 1));
            let mut settings = SETTINGS.map(str::to_owned).to_vec();
            settings.extend((number >= CORES).then(|| "conduct.node-type=agent".to_owned()));
            let mut node = Node::new(ip(number), &dir, &settings);
            self.builds[number] = other_build.map_or(0, |_| number % 2);
            node.install(&self.dir.join(BUILDS[self.builds[number]]));
            node.enable_trace();
            if with_clocks {
                fs::write(dir.with_extension("clock"), 0_i64.to_ne_bytes()).unwrap();
                node.set_variable("CLOCK_OFFSET_FILE", &dir.with_extension("clock"));
                node.set_variable("LD_PRELOAD", &library);
            }
            self.nodes.push(node);
            self.join(number, 0);
        }

        self.wait_for_members();
        self.deploy(0);
        self.converge();
        self.clients.start();
    }

    /// Starts `node` with an empty disk and joins it to the cluster via the node `through`. If
    /// `node` equals `through`, initializes a new cluster instead.
    pub(crate) fn join(&mut self, node: usize, through: usize) {
        let dir = self.nodes[node].dir();
        unmount_below(dir);
        shell(&format!(
            "rm -rf {dir:?}; mkdir {dir:?}
            mount -t tmpfs -o size={DISK_SIZE},mode=700 disk {dir:?}"
        ));

        if node == through {
            self.with_node(node, |daemon| daemon.init(None));
        } else {
            let token = self.with_node(through, Node::join_token);
            self.with_node(node, |daemon| daemon.join(ip(through), &token)).ok();
        }

        self.start_daemon(node);
        wait(CONVERGENCE_TIMEOUT, "the new node is ready", || self.with_node(node, Node::ready));
    }

    pub(crate) fn start_daemon(&mut self, node: usize) {
        self.network.run_on(node, || self.nodes[node].start(&[]));
        self.daemon_starts[node] = now();
    }

    /// Runs `work` in the node's network namespace, the only place from which its control API is
    /// reachable.
    pub(crate) fn with_node<T>(&self, node: usize, work: impl FnOnce(&Node) -> T) -> T {
        self.network.run_on(node, || work(&self.nodes[node]))
    }

    fn command(&self, node: usize, line: &str) -> Command {
        let mut command = self.nodes[node].conduct(&Vec::from_iter(line.split(' ')));
        command.current_dir(&self.dir);
        command
    }

    /// Runs `conduct` on a node, in the project directory, and returns its stdout. Panics on
    /// failure.
    #[track_caller]
    pub(crate) fn conduct(&mut self, node: usize, line: &str) -> String {
        self.note(&format!("on n{}: conduct {line}", node + 1));
        self.network.run_on(node, || run(&mut self.command(node, line))).ok().to_owned()
    }

    /// Moves the database volume. A node that was down twice in a row accepts it only after its
    /// cooldown of 10 s.
    pub(crate) fn move_volume(&mut self, node: usize, to: usize) {
        let line = format!("volume move shop/data --to {}", ip(to));
        self.note(&format!("on n{}: conduct {line}", node + 1));
        let output = wait(Duration::from_secs(15), "the target has stopped flapping", || {
            let output = self.network.run_on(node, || run(&mut self.command(node, &line)));
            holds(!output.stderr.contains("is flapping"), &output).map(|()| output)
        });
        output.ok();
    }

    /// Deploys the next release of the web service.
    pub(crate) fn deploy(&mut self, node: usize) {
        self.release += 1;
        self.note(&format!("on n{}: conduct up, with release {}", node + 1, self.release));
        let text = PROJECT.replace("RELEASE", &self.release.to_string());
        let text = text.replace("REPLICAS", &REPLICAS.to_string());
        let text = text.replace("WORKERS", &self.workers.to_string());
        fs::write(self.dir.join("compose.yaml"), text).unwrap();
        let output = self.network.run_on(node, || {
            let registry = images::registry();
            run(self.command(node, "up").envs([registry.mirror_env()]))
        });
        output.ok();
    }

    /// Sends a single request to `node` to scale `worker` to [`Site::workers`], and records the
    /// outcome.
    pub(crate) fn scale(&mut self, node: usize) -> Result<(), String> {
        let path = format!("/v2/bundles/{}?scale={}", self.worker_id, self.workers);
        let response = self.with_node(node, |daemon| daemon.request("PUT", &path, &[], b""));
        let outcome = response.and_then(|response| holds(response.status == 200, response.text()));
        let change = if outcome.is_ok() { Scale::Acknowledged } else { Scale::Unknown };
        self.clients.history().scales.push((now(), change(self.workers)));
        self.note(&format!("on n{}: scale worker to {}: {outcome:?}", node + 1, self.workers));
        outcome
    }

    pub(crate) fn view(&self, node: usize) -> Result<View, String> {
        let list = self.with_node(node, |daemon| daemon.json("/v2/bundles"))?;
        let releases = |name: &'static str| {
            items(&list).iter().filter(move |bundle| bundle["attributes"]["bundleName"] == name)
        };

        let [web, db, workers] = ["shop-web", "shop-db", "shop-worker"].map(|name| {
            let all = releases(name).flat_map(|bundle| items(&bundle["bundleExecutions"]));
            let mut all = Vec::from_iter(all.map(|execution| Instance {
                host: execution["host"].as_str().unwrap_or_default().to_owned(),
                pid: execution["pid"].as_u64().unwrap_or_default(),
                is_ready: execution["isStarted"] == true,
            }));
            all.sort();
            all
        });

        let scales = releases("shop-worker").filter_map(|bundle| {
            let scale = bundle["bundleScale"]["scale"].as_u64().filter(|scale| *scale > 0)?;
            Some((bundle["bundleId"].as_str()?.to_owned(), scale))
        });
        Ok(View { web, db, workers, scales: scales.collect() })
    }

    fn wait_for_members(&self) {
        for node in 0..NODES {
            let condition = format!("n{} is ready and reaches all members", node + 1);
            wait(CONVERGENCE_TIMEOUT, &condition, || {
                assert!(self.nodes[node].is_running(), "the daemon of n{} has exited", node + 1);
                self.with_node(node, Node::ready)?;
                // An agent has only a part of the cluster state.
                if node >= CORES {
                    return Ok(());
                }

                let members = self.with_node(node, |daemon| daemon.json("/v2/members"))?;
                let voters = items(&members["members"])
                    .iter()
                    .filter(|member| member["status"] == "Up" && member["voter"] == true);
                let is_complete =
                    voters.count() == CORES && items(&members["unreachable"]).is_empty();
                holds(is_complete, members.to_string())?;

                // This list has all nodes that run instances, including core nodes.
                let hosts = self.with_node(node, |daemon| daemon.json("/v2/agents"))?;
                let available = items(&hosts).iter().filter(|host| {
                    !items(&host["observedBy"]).is_empty() && host["draining"] == false
                });
                holds(available.count() == NODES, hosts.to_string())
            });
        }
    }

    /// Waits until the latest release has finished. A scale request is acknowledged when its
    /// release is stored, which is before the replica count changes.
    fn wait_for_release(&self) {
        for node in 0..CORES {
            let condition = format!("n{} shows the latest release as finished", node + 1);
            wait(CONVERGENCE_TIMEOUT, &condition, || {
                let project = self.with_node(node, |daemon| daemon.json("/v2/projects/shop"))?;
                let latest = items(&project["releases"]).last();
                holds(latest.is_some_and(|release| release["endedAt"].is_string()), latest)
            });
        }
    }

    /// Waits until all core nodes agree that every instance is ready and the web replicas are on
    /// distinct nodes. Returns the project state that they agree on.
    pub(crate) fn wait_for_view(&self) -> View {
        wait(CONVERGENCE_TIMEOUT, "all nodes show the whole project, with spread replicas", || {
            let view = self.view(0)?;
            let hosts = BTreeSet::from_iter(view.web.iter().map(node_of)).len();
            let mut all = view.web.iter().chain(&view.db).chain(&view.workers);
            let is_complete = (view.web.len(), hosts, view.db.len()) == (REPLICAS, REPLICAS, 1)
                && matches!(&view.scales[..], [(_, scale)] if *scale == view.workers.len() as u64)
                && all.all(|instance| instance.is_ready && is_alive(instance.pid));
            holds(is_complete, &view)?;

            for node in 1..CORES {
                let other = self.view(node)?;
                holds(other == view, (node + 1, &other, &view))?;
            }
            Ok(view)
        })
    }

    /// Waits until all services can be reached through every node. Then adds the database contents,
    /// the replica count and the current release to the test history.
    pub(crate) fn converge(&mut self) {
        self.wait_for_members();
        self.wait_for_release();
        let view = self.wait_for_view();

        for node in 0..NODES {
            let condition = format!("release {} responds through n{}", self.release, node + 1);
            wait(CONVERGENCE_TIMEOUT, &condition, || {
                (0..REPLICAS * 2).try_for_each(|_| {
                    get_page(node).and_then(|release| holds(release == self.release, release))
                })
            });
            let condition = format!("the database accepts a write through n{}", node + 1);
            wait(CONVERGENCE_TIMEOUT, &condition, || {
                self.clients.read_and_write(node, &mut connect(node)?)
            });
        }

        let stored = wait(CONVERGENCE_TIMEOUT, "the database can be read", || {
            let read_at = now();
            let list =
                connect(node_of(&view.db[0]))?.read_all().map_err(|error| error.to_string())?;
            Ok((read_at, list))
        });
        (self.worker_id, self.workers) = view.scales[0].clone();
        self.note("converged");

        let mut history = self.clients.history();
        history.stored = stored;
        history.scales.push((now(), Scale::Observed(self.workers)));
        history.releases.push((now(), self.release));
        history
            .allowed_failures
            .iter_mut()
            .for_each(|(_, during)| during.end = during.end.min(now()));
    }

    pub(crate) fn note(&mut self, text: &str) {
        println!("{:9.3}  {text}", now().as_secs_f64());
        self.notes.push((now(), text.to_owned()));
    }

    pub(crate) fn mark(&mut self, event: TraceEvent) {
        let at_ms = (uptime_at_start() + now()).as_millis() as u64;
        let node = NodeKey::from_digest(Digest::of(b"nemesis"));
        self.marks.push(TraceLine { at_ms, node, what: event });
    }

    /// Reads a node's trace, ignoring a partially written last line.
    pub(crate) fn trace(&self, node: usize) -> Vec<TraceLine> {
        // A daemon that could not start has no trace.
        let bytes = fs::read(self.nodes[node].trace_file()).unwrap_or_default();
        let lines =
            bytes.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
        lines.map(|line| serde_json::from_slice(line).expect("a valid trace line")).collect()
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

impl Drop for Site {
    fn drop(&mut self) {
        // In-flight requests fail when the nodes stop.
        let _ = self.clients.stop();
        self.nodes.clear();
        unmount_below(&self.dir);
    }
}
