//! Follows the README on three minimal Debian 13 servers, from `conduct node add` to HTTPS, then
//! cuts the power of each server under the application in `orders/`. The test thread plays the
//! user's laptop (10.0.0.254) and also hosts DNS, the CA and a registry.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use conduct_model::{SortedMap, SortedSet};
use conduct_tests::acme::TestCa;
use conduct_tests::images::{self, Registry};
use conduct_tests::{CommandOutput, holds, machines, root, run, within};
use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use tempfile::TempDir;

use crate::server::{SSH_OPTIONS, Server, build_image};

/// The packages in the servers' apt repository.
const PACKAGES: &[&str] = &[
    "runc",
    "nftables",
    "iproute2",
    "restic",
    "drbd-utils",
    "dmsetup",
    "e2fsprogs",
    "passt",
    "tini",
];
const DOMAIN: &str = "shop.example.com";
const CERTIFICATE_LIFETIME_SECONDS: u64 = 90 * 24 * 3600;
const TIMEOUT: Duration = Duration::from_secs(300);
/// Long enough for the first sync of all volumes, which can be as slow as 1 MB/s without KVM.
const POLL_TIMEOUT: Duration = Duration::from_secs(2700);
/// Number of orders to wait for before each power failure, and again after it.
const ORDERS: usize = 8;
/// How long a request may be pending before the next one starts. A request that hangs would
/// otherwise hide the end of an outage.
const REQUEST_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// How soon a dead server's DNS record must be gone.
const DNS_FAILOVER_MAX: Duration = Duration::from_secs(15);

struct Cluster {
    /// The cluster's server VMs. The one at index N has the address 10.0.0.N+1.
    servers: Vec<Server>,
    ca: TestCa,
    registry: Registry,
    home: TempDir,
    customers: Customers,
}

type Step = (&'static str, fn(&mut Cluster));

const STEPS: &[Step] = &[
    ("node add installs everything", add_nodes),
    ("every node serves HTTPS", serve_https),
    ("the DNS record of a dead server is removed until it serves again", fail_over_dns),
    ("flapping links and partitions never remove all DNS records", partition_under_dns),
    ("a plain Compose file gets two copies of each volume", deploy_orders),
    ("a rolling reboot loses no write and no stateless request", reboot_all),
    ("the site survives the loss of server 1", |cluster| cut_power(cluster, 0)),
    ("the site survives the loss of server 2", |cluster| cut_power(cluster, 1)),
    ("the site survives the loss of server 3", |cluster| cut_power(cluster, 2)),
    ("flushed nftables rules are restored", flush_firewall),
    ("workloads cannot starve the daemon", overload_primary),
];

/// Runs the steps of the cluster test and returns whether all passed. Afterward, the calling thread
/// is still in the servers' network namespace.
pub(crate) fn run_steps(should_hold: bool) -> bool {
    let mut cluster = Cluster::boot();
    let has_passed = STEPS.iter().all(|(name, step)| {
        let started_at = Instant::now();
        let has_passed = catch_unwind(AssertUnwindSafe(|| step(&mut cluster))).is_ok();
        let result = if has_passed { "ok" } else { "FAILED" };
        println!("  {result}  {name}, {:.0?}", started_at.elapsed());
        has_passed
    });

    if !has_passed {
        let state = cluster.on_laptop("set +e; conduct status; conduct volume list; conduct info");
        println!("{}{}", state.stdout, state.stderr);
        for (server, number) in cluster.servers.iter().zip(1..) {
            println!("server {number}:\n{}", server.logs());
        }
    }
    if should_hold {
        let ssh = cluster.servers[0].ssh("root");
        println!("The servers run until you press Enter. Log in with:");
        println!("nsenter -n -t {} {ssh:?}", std::process::id());
        std::io::stdin().read_line(&mut String::new()).unwrap();
    }
    has_passed
}

impl Cluster {
    fn boot() -> Cluster {
        // These builds need the host's network.
        let image = build_image("build-minimal.sh", PACKAGES);
        let release = machines::release();
        images::layout("nginx");

        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let home = tempfile::tempdir().unwrap();
        let setup = format!(
            r#"ip link set lo up
            ip link add switch address 02:00:00:00:00:fe up type bridge
            ip address add 10.0.0.254/24 dev switch
            for n in 1 2 3; do ip tuntap add port$n mode tap; ip link set port$n master switch up; done
            mkdir -p shop .local/bin
            ln -s "$0" release
            printf '#!/bin/sh\nexec %s {SSH_OPTIONS} -i "%s/key" "$@"\n' "$(command -v ssh)" "$1" > .local/bin/ssh
            chmod +x .local/bin/ssh"#
        );
        run(Command::new("sh").args(["-ec", &setup]).args([&release, &image]).current_dir(&home))
            .ok();

        Cluster {
            ca: TestCa::start([10, 0, 0, 254].into(), CERTIFICATE_LIFETIME_SECONDS),
            registry: images::registry(),
            servers: Server::boot_on_bridge(&image, 3),
            home,
            customers: Customers::default(),
        }
    }

    /// Runs a shell script on the simulated laptop, where `conduct` exists only after the README's
    /// commands have installed it.
    #[track_caller]
    fn on_laptop(&self, script: &str) -> CommandOutput {
        run(&mut self.laptop_shell(script))
    }

    fn laptop_shell(&self, script: &str) -> Command {
        let home = self.home.path();
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(home).env_clear();
        shell.env("HOME", home).env("PATH", format!("{}/.local/bin:/usr/bin", home.display()));
        shell.envs([self.registry.mirror_env()]);
        shell
    }

    /// Waits until each volume of the application can fail over. Returns the index of the server
    /// with the primary copy, by volume name.
    fn wait_for_replicas(&self) -> SortedMap<&'static str, usize> {
        poll("each volume has a current replica", || {
            let output = self.on_laptop("conduct volume list -o json");
            let volumes: Vec<Value> =
                serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
            let find_primary = |name| {
                let id = format!("orders/{name}");
                let volume = volumes.iter().find(|volume| volume["id"] == id).unwrap();
                let is_current = volume["replica"]["status"] == "current";
                holds(volume["state"] == "ready" && is_current, volume)?;
                Ok((name, (0..3).find(|index| volume["copy"]["host"] == address(*index)).unwrap()))
            };
            ["data", "queue", "uploads"].into_iter().map(find_primary).collect()
        })
    }
}

fn address(index: usize) -> String {
    format!("10.0.0.{}", index + 1)
}

/// Retries `check` until it succeeds, sleeping between attempts so that polling does not starve the
/// emulated CPUs.
#[track_caller]
fn poll<T>(condition: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    within(POLL_TIMEOUT, condition, || {
        check().inspect_err(|_| std::thread::sleep(Duration::from_secs(2)))
    })
}

/// Returns the README's first code block in the given language.
fn readme_block(language: &str) -> String {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    let (_, rest) = readme.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

fn add_nodes(cluster: &mut Cluster) {
    let count_tools = "command -v runc nft ip restic drbdsetup | wc -l";
    assert_eq!(cluster.servers[0].run(count_tools), "0");

    let added = cluster.on_laptop(&readme_block("sh"));
    assert!(added.ok().contains("Added 3 machines"), "{added:?}");
    for server in &cluster.servers {
        assert_eq!(server.run(count_tools), "5");
    }
}

fn serve_https(cluster: &mut Cluster) {
    cluster.ca.add_records(DOMAIN, (1..=3).map(|number| [10, 0, 0, number].into()));
    // The only step that is not in the README: Pebble replaces Let's Encrypt.
    cluster.on_laptop(&format!("conduct {}", cluster.ca.configure_args())).ok();

    fs::write(cluster.home.path().join("shop/compose.yaml"), readme_block("yaml")).unwrap();
    cluster.on_laptop("cd shop; conduct up --wait-timeout 800").ok();
    poll("the database accepts connections", || {
        let output = cluster.on_laptop("cd shop; conduct exec db -- pg_isready -h db");
        holds(output.code == 0, output)
    });
    // Leave the emulated CPUs to the later steps, which deploy their own database.
    cluster
        .on_laptop("cd shop; conduct stop db; conduct volume remove shop/data --no-snapshot --yes")
        .ok();

    for index in 0..3 {
        wait_for_https(&cluster.ca.file("root.pem"), index);
    }
}

fn wait_for_https(ca: &Path, index: usize) {
    poll("the node serves the domain with a trusted certificate", || request_https(ca, index));
}

fn request_https(ca: &Path, index: usize) -> Result<(), String> {
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--max-time", "20", "--noproxy", "*", "--cacert"]).arg(ca);
    curl.arg("--resolve").arg(format!("{DOMAIN}:443:{}", address(index)));
    let output = run(curl.arg(format!("https://{DOMAIN}")));
    holds(output.code == 0 && output.stdout.contains("nginx"), output)
}

/// Waits until the domain has the records of exactly these servers. Panics if it has none.
#[track_caller]
fn wait_for_records(servers: &[usize]) {
    let expected: SortedSet<String> = servers.iter().copied().map(address).collect();
    within(TIMEOUT, "the DNS records have changed", || {
        let found = records();
        holds(found == expected, found)
            .inspect_err(|_| std::thread::sleep(Duration::from_millis(250)))
    });
}

fn records() -> SortedSet<String> {
    let output = run(Command::new("dig").args(["+short", "@10.0.0.254", DOMAIN]));
    let found: SortedSet<String> = output.ok().lines().map(str::to_owned).collect();
    assert!(!found.is_empty(), "{DOMAIN} has no records");
    found
}

fn fail_over_dns(cluster: &mut Cluster) {
    let enable = format!(
        "conduct {} --rfc2136 10.0.0.254 --key-file {}
        conduct domain failover {DOMAIN} 10.0.0.1 10.0.0.2 10.0.0.3",
        cluster.ca.configure_args(),
        cluster.ca.file("update.key").display()
    );
    cluster.on_laptop(&enable).ok();

    let cut_at = Instant::now();
    cluster.servers[0].power_off();
    wait_for_records(&[1, 2]);
    let delay = cut_at.elapsed();
    println!("  the record was removed after {delay:.1?}");
    assert!(delay <= DNS_FAILOVER_MAX);

    cluster.servers[0].power_on();
    wait_for_records(&[0, 1, 2]);
    request_https(&cluster.ca.file("root.pem"), 0).unwrap();
}

fn partition_under_dns(cluster: &mut Cluster) {
    // An isolated port still reaches the DNS server, but no other isolated port.
    let isolate = |servers: &[usize]| {
        for index in 0..3 {
            let state = if servers.contains(&index) { "on" } else { "off" };
            let change = format!("link set port{} type bridge_slave isolated {state}", index + 1);
            run(Command::new("ip").args(change.split(' '))).ok();
        }
    };
    let link = |index: usize, state: &str| {
        run(Command::new("ip").args(["link", "set", &format!("port{}", index + 1), state])).ok();
    };

    // Each server disappears as soon as the one before it is back.
    for index in 0..3 {
        let others = Vec::from_iter((0..3).filter(|other| *other != index));
        link(index, "down");
        wait_for_records(&others);
        link(index, "up");
        wait_for_records(&[0, 1, 2]);
    }

    // Every server now sees both others as dead, and could remove their records.
    isolate(&[0, 1, 2]);
    for server in &cluster.servers {
        server.wait_until("the server has no quorum", "conduct status 2>&1 | grep -i quarantined");
    }
    wait_for_records(&[0, 1, 2]);
    isolate(&[]);
    wait_for_records(&[0, 1, 2]);
    for index in 0..3 {
        wait_for_https(&cluster.ca.file("root.pem"), index);
    }
}

/// Sends a request to the application through a server, and returns the response.
fn request(index: usize, action: &str) -> Result<String, String> {
    let url = format!("http://{}:8000/cgi-bin/orders.sh/{action}", address(index));
    let output = run(Command::new("curl").args(["-sS", "-m15", "--noproxy", "*", &url]));
    output.stdout.strip_suffix("ok\n").map(str::to_owned).ok_or_else(|| format!("{output:?}"))
}

/// The application's clients. Each order writes a row, an upload and a Redis list entry.
#[derive(Default)]
struct Customers {
    last_id: usize,
    acknowledged: Vec<usize>,
}

impl Customers {
    /// Places orders through `servers` before, during and after `fault`. Returns the longest time
    /// without an acknowledgment since the fault.
    fn order_during(&mut self, servers: [usize; 2], fault: impl FnOnce()) -> Duration {
        let (sender, responses) = mpsc::channel();
        let mut fault = Some(fault);
        let mut times = Vec::new();

        within(TIMEOUT, "the site accepts orders", || {
            self.last_id += 1;
            let id = self.last_id;
            let sender = sender.clone();
            std::thread::spawn(move || {
                let response = request(servers[id % 2], &format!("order?{id}"));
                sender.send(response.map(|_| (id, Instant::now()))).unwrap();
            });
            if let Some(fault) = fault.take_if(|_| times.len() >= ORDERS) {
                fault();
                times = vec![Instant::now()];
            }

            let first = responses.recv_timeout(REQUEST_INTERVAL_MAX).ok();
            let mut failure = None;
            for response in first.into_iter().chain(responses.try_iter()) {
                match response {
                    Ok((id, at)) => {
                        self.acknowledged.push(id);
                        times.push(at);
                    }
                    Err(reason) => failure = Some(reason),
                }
            }
            if let Some(reason) = failure {
                std::thread::sleep(Duration::from_secs(1));
                return Err(reason);
            }
            holds(fault.is_none() && times.len() > ORDERS, times.len())
        });

        drop(sender);
        self.acknowledged.extend(responses.iter().flatten().map(|(id, _)| id));
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    /// Checks through a server that each acknowledged order is stored and gets processed.
    fn check_orders(&self, index: usize) {
        let find_missing = |store: &str| {
            let response = poll("the site responds", || request(index, store));
            let stored: SortedSet<usize> = response.lines().flat_map(str::parse).collect();
            Vec::from_iter(self.acknowledged.iter().filter(|id| !stored.contains(*id)))
        };

        for store in ["rows", "queue", "uploads"] {
            let lost = find_missing(store);
            assert!(lost.is_empty(), "acknowledged orders are missing from the {store}: {lost:?}");
        }
        poll("the worker has processed each order", || {
            let pending = find_missing("receipts");
            holds(pending.is_empty(), pending)
        });
    }
}

fn deploy_orders(cluster: &mut Cluster) {
    let project = root().join("tests/server/orders");
    let deploy = format!("cd '{}'; conduct up --wait-timeout 800 2>&1", project.display());
    println!("{}", cluster.on_laptop(&deploy).ok());
    poll("the database responds", || request(0, "migrate"));

    // Unlike the official image, the test image runs `initdb --no-sync`.
    cluster.servers[cluster.wait_for_replicas()["data"]].run("sync");
}

/// Calls `send` in turn for each server that passes its health check, as a load balancer does, until
/// `is_done`. Returns the results.
fn balance<T>(is_done: impl Fn() -> bool, mut send: impl FnMut(usize) -> T) -> Vec<T> {
    let mut results = Vec::new();
    while !is_done() {
        let mut healthy = 0;
        for index in 0..3 {
            let url = format!("http://{}:9009/status", address(index));
            let options = ["-fsS", "-m15", "--connect-timeout", "3", "--noproxy", "*"];
            if run(Command::new("curl").args(options).arg(url)).code == 0 {
                healthy += 1;
                results.push(send(index));
            }
        }
        assert!(healthy > 0, "no server passes its health check");
        // Leave some of the emulated CPUs to the reboot.
        std::thread::sleep(Duration::from_secs(1));
    }
    results
}

fn reboot_all(cluster: &mut Cluster) {
    let boot_id = |server: &Server| server.run("cat /proc/sys/kernel/random/boot_id");
    let before: Vec<String> = cluster.servers.iter().map(boot_id).collect();
    let ca = cluster.ca.file("root.pem");
    let mut id = cluster.customers.last_id;
    let order = |index: usize| {
        id += 1;
        request(index, &format!("order?{id}")).map(|_| id)
    };

    cluster.wait_for_replicas();
    let page = |index: usize| {
        request_https(&ca, index).inspect_err(|error| println!("  {}: {error}", address(index)))
    };
    let has_exited = AtomicBool::new(false);
    let is_done = || has_exited.load(Ordering::Relaxed);
    let mut command = cluster.laptop_shell(
        "bash -o pipefail -c 'conduct node reboot --all --yes --wait-timeout 2700 2>&1 | tee log'",
    );
    let (status, pages, orders) = std::thread::scope(|scope| {
        let pages = scope.spawn(|| balance(is_done, page));
        let orders = scope.spawn(|| balance(is_done, order));
        // A panic here would leave the load running forever.
        let status = command.status();
        has_exited.store(true, Ordering::Relaxed);
        (status.unwrap(), pages.join().unwrap(), orders.join().unwrap())
    });
    let text = fs::read_to_string(cluster.home.path().join("log")).unwrap();
    assert!(status.success() && !text.contains("will be down"));
    for (server, before) in cluster.servers.iter().zip(before) {
        assert_ne!(boot_id(server), before);
    }

    let acknowledged = Vec::from_iter(orders.into_iter().flatten());
    println!("  {} requests, {} acknowledged orders", pages.len(), acknowledged.len());
    assert!(acknowledged.len() > ORDERS);
    cluster.customers.last_id = id;
    cluster.customers.acknowledged.extend(acknowledged);
    cluster.customers.check_orders(0);

    let failed = Vec::from_iter(pages.iter().filter(|page| page.is_err()));
    assert!(pages.len() > ORDERS && failed.is_empty(), "{} requests: {failed:?}", pages.len());
}

fn cut_power(cluster: &mut Cluster, index: usize) {
    let mut primaries = cluster.wait_for_replicas();
    primaries.retain(|_, primary| *primary == index);
    let survivors = [(index + 1) % 3, (index + 2) % 3];

    let outage = cluster.customers.order_during(survivors, || cluster.servers[index].power_off());
    println!("  outage: {outage:.1?}, failed over: {:?}", Vec::from_iter(primaries.keys()));
    cluster.customers.check_orders(survivors[0]);
    for survivor in survivors {
        wait_for_https(&cluster.ca.file("root.pem"), survivor);
    }

    cluster.servers[index].power_on();
    cluster.customers.check_orders(index);
}

fn flush_firewall(cluster: &mut Cluster) {
    let server = &cluster.servers[cluster.wait_for_replicas()["data"]];
    // The order of chains depends on which one was created first.
    let list = "nft list table ip conduct | sort";
    let before = server.run(list);
    for rule in ["masquerade", "\"eth0\"", "skuid"] {
        assert!(before.contains(rule), "{before}");
    }

    server.run("grep -x 'flush ruleset' /etc/nftables.conf; systemctl restart nftables");
    within(Duration::from_secs(20), "the rules are back", || {
        let after = server.run(list);
        holds(after == before, after)
    });
    let egress = format!("conduct exec orders-db -- busybox nslookup -type=a {DOMAIN} 10.0.0.254");
    assert!(cluster.on_laptop(&egress).ok().contains("10.0.0.1"));
}

fn overload_primary(cluster: &mut Cluster) {
    let primary = cluster.wait_for_replicas()["data"];
    let server = &cluster.servers[primary];
    let daemon_group = "cd /sys/fs/cgroup/conductd.service";
    let settings = format!("{daemon_group}; cat cpu.weight io.weight memory.min memory.low");
    assert_eq!(server.run(&settings), "500\ndefault 500\n134217728\n268435456");
    let protected = format!(
        "{daemon_group}; {{ systemctl show -P MainPID conductd; pgrep -x conduct-router; \
         pgrep -x conduct-ingress; }} | grep -xFf cgroup.procs"
    );
    let pids = server.run(&protected);
    assert_eq!(pids.lines().count(), 3, "{pids}");

    // The service has no limits of its own.
    let node_group = "cd /sys/fs/cgroup/conductd-instances.service/10.*";
    let cap = server.run(&format!("{node_group}; cat memory.max"));
    let overload = format!(
        r#"for n in 1 2 3 4; do (end=$(($(date +%s) + 15)); while [ $(date +%s) -lt $end ]; do :; done) & done
        busybox dd if=/dev/zero of=/dev/null bs={cap} count=1; echo $?; wait"#
    );
    let output = cluster.on_laptop(&format!("conduct exec orders-db -- sh -c '{overload}'"));
    assert_eq!(output.ok(), "137\n");

    // The cgroup limit must have triggered the OOM killer, not memory pressure on the host.
    server.run(&format!("{node_group}; grep '^oom [1-9]' memory.events.local"));
    assert_eq!(server.run(&protected), pids);
    cluster.customers.check_orders(primary);
}
