//! A Compose file without settings of ours, on nodes with default settings, while daemons, links and
//! machines fail.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use conduct_tests::images::{self, Registry};
use conduct_tests::tools::have;
use conduct_tests::{
    Cluster, Instance, Load, Node, Ran, Tally, eventually, holds, http, is_alive, kill, run,
    runs_long_tests, within,
};

/// `/cgi-bin/db` succeeds if PostgreSQL declines to speak TLS, which is its shortest answer.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: busybox
    command: [sh, -c, 'mkdir -p /www/cgi-bin && cd /www && cp /ask cgi-bin/db && chmod +x cgi-bin/db && echo up | tee index.html && exec httpd -f']
    configs: [ask]
    secrets: [password]
    ports: ['${PORT}:80']
    stop_signal: KILL
    depends_on: [db]
    deploy: {replicas: 3}
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ['data:/var/lib/postgresql/data']
configs:
  ask:
    content: |
      #!/bin/sh
      answer=$$(printf '\0\0\0\10\4\322\26\57' | timeout 2 nc db 5432 2>&1)
      [ "$$answer" = N ] || printf 'Status: 500 No database\r\n'
      printf '\r\n%s' "$$answer"
secrets:
  password: {environment: PASSWORD}
volumes:
  data:
"#;

const PAGE: &str = "/";
const QUERY: &str = "/cgi-bin/db";

/// Pages and queries per second.
const FULL_RATES: [u32; 2] = [100, 10];

struct Shop {
    cluster: Cluster,
    port: u16,
    _registry: Registry,
}

impl Shop {
    fn start(nodes: u8, settings: &[&str]) -> Option<Shop> {
        if !images::available() || !have("runc", "runc") {
            return None;
        }
        let settings = [&["conduct.ingress.enabled=on"], settings].concat();
        let (registry, cluster) = (images::registry(), Cluster::with(nodes, &settings));
        // The addresses belong to this cluster, but another program may listen on all addresses.
        let port =
            (8080..9000).find(|it| TcpListener::bind((cluster[0].ip(), *it)).is_ok()).unwrap();
        apply(&cluster, &registry, SHOP, &[&format!("PORT={port}"), "PASSWORD=secret"]).ok();
        let shop = Shop { cluster, port, _registry: registry };
        shop.wait_until_whole();
        Some(shop)
    }

    fn address(&self, node: usize) -> SocketAddr {
        (self.cluster[node].ip(), self.port).into()
    }

    fn database_node(&self) -> usize {
        self.cluster.number_of(&ready(&self.cluster[0], "shop-db")[0])
    }

    /// Returns the processes of all instances.
    #[track_caller]
    fn wait_until_whole(&self) -> BTreeSet<u64> {
        self.cluster.settle();
        let nodes = self.cluster.nodes();
        let all = eventually("each node has a replica, and all nodes know them", || {
            let seen = |node| [ready(node, "shop-web"), ready(node, "shop-db")];
            let [web, db] = seen(&nodes[0]);
            let is_whole = web.len() == 3 && hosts(&web).len() == nodes.len() && db.len() == 1;
            let all = [web, db];
            holds(is_whole && nodes.iter().all(|node| seen(node) == all), &all).map(|()| all)
        });
        (0..nodes.len()).for_each(|node| self.wait_until_served(node));
        all.iter().flatten().map(|it| it.pid).collect()
    }

    #[track_caller]
    fn wait_until_served(&self, node: usize) {
        eventually("all replicas reach the database", || {
            (0..6).try_for_each(|_| {
                let response = http::request(self.address(node), "GET", QUERY, &[], b"")?;
                holds(response.status == 200, response.text())
            })
        });
    }

    /// Asks a node for pages, and for queries that need the database, while a fault lasts.
    fn measure(
        &mut self,
        node: usize,
        (time, [page_rate, query_rate]): (Duration, [u32; 2]),
        fault: impl FnOnce(&mut Cluster),
    ) -> [Tally; 2] {
        let loads = [(PAGE, page_rate), (QUERY, query_rate)];
        let loads =
            loads.map(|(path, rate)| Load::with_new_connections(self.address(node), path, rate));
        fault(&mut self.cluster);
        let end = loads[0].elapsed() + time;
        within(time * 2, "the fault has lasted", || holds(loads[0].elapsed() >= end, "not yet"));
        let [pages, queries] = loads.map(Load::end);
        println!("pages: {}\nqueries: {} {:?}", pages.line(), queries.line(), queries.failures);
        [pages, queries]
    }
}

pub(crate) fn apply(cluster: &Cluster, registry: &Registry, text: &str, variables: &[&str]) -> Ran {
    let file = cluster.folder().join("compose.yaml");
    fs::write(&file, text).unwrap();
    let mut command = cluster[0].conduct(&["apply"]);
    command.arg(file).args(variables.iter().flat_map(|it| ["--env", it]));
    run(command.envs([registry.variable()]))
}

/// The ready instances of all releases of a service.
fn ready(node: &Node, name: &str) -> Vec<Instance> {
    let bundles = node.json("/v2/bundles").unwrap_or_default();
    let all = bundles.as_array().into_iter().flatten();
    let named = all.filter(|it| it["attributes"]["bundleName"] == name);
    let instances = named.flat_map(|it| node.instances(it["bundleId"].as_str().unwrap()));
    instances.flatten().filter(|it| it.is_ready).collect()
}

fn hosts(instances: &[Instance]) -> BTreeSet<&str> {
    instances.iter().map(|it| it.host.as_str()).collect()
}

/// The time of a fault that is longer than a lease, and the rates meanwhile. Each request starts
/// processes, so only long tests send all.
fn long_fault() -> (Duration, [u32; 2]) {
    match runs_long_tests() {
        true => (Duration::from_secs(60), FULL_RATES),
        false => (Duration::from_secs(17), FULL_RATES.map(|rate| rate / 3)),
    }
}

#[track_caller]
fn assert_none_failed(tally: &Tally) {
    assert!(tally.failed == 0 && tally.succeeded > 0, "{} {:?}", tally.line(), tally.failures);
}

#[test]
fn a_project_serves_while_daemons_links_and_a_machine_fail() {
    let cut_file = tempfile::NamedTempFile::new().unwrap();
    let setting = format!("conduct.testing.cut-file={}", cut_file.path().display());
    let Some(mut shop) = Shop::start(3, &[&setting]) else { return };
    let (home, processes) = (shop.database_node(), shop.wait_until_whole());
    let others = [(home + 1) % 3, (home + 2) % 3];

    println!("two daemons are killed");
    let tallies =
        shop.measure(home, long_fault(), |it| others.iter().for_each(|node| it[*node].kill()));
    tallies.iter().for_each(assert_none_failed);
    let refused = run(&mut shop.cluster[home].conduct(&["stop", "shop-web"]));
    assert_ne!(refused.code, 0, "{refused:?}");
    others.iter().for_each(|node| shop.cluster.start_node(*node));
    assert_eq!(shop.wait_until_whole(), processes);

    println!("the daemon of the database is killed");
    shop.measure(others[0], long_fault(), |it| it[home].kill()).iter().for_each(assert_none_failed);
    assert!(processes.iter().all(|pid| is_alive(*pid)));
    shop.cluster.start_node(home);
    assert_eq!(shop.wait_until_whole(), processes);

    println!("all links are down");
    let peers = shop.cluster.nodes().iter().map(|it| format!("{}:9004\n", it.ip()));
    let peers: String = peers.collect();
    let tallies = shop.measure(home, long_fault(), |_| fs::write(&cut_file, peers).unwrap());
    assert_none_failed(&tallies[0]);
    fs::write(&cut_file, "").unwrap();
    assert_eq!(shop.wait_until_whole(), processes);

    println!("a machine without the database is off");
    let short_fault = (Duration::from_secs(5), FULL_RATES);
    for tally in shop.measure(home, short_fault, |it| it[others[0]].kill_all()) {
        let is_short = tally.failures.iter().all(|(at, _)| *at < Duration::from_secs(4));
        assert!(is_short && tally.failed <= tally.succeeded / 4, "{:?}", tally.failures);
    }

    println!("the last machine restarts what crashes, and everything after a reboot");
    shop.cluster[others[1]].kill_all();
    let host = shop.cluster[home].ip().to_string();
    let own = |node: &Node| ready(node, "shop-web").into_iter().find(|it| it.host == host);
    let crashed = own(&shop.cluster[home]).unwrap();
    kill(crashed.pid, "KILL");
    eventually("the replica runs again", || {
        let now = own(&shop.cluster[home]);
        holds(now.as_ref().is_some_and(|it| it.pid != crashed.pid), now)
    });
    let output = run(&mut shop.cluster[home].conduct(&["logs", "shop-web", "--grep", "up"]));
    assert!(output.stdout.lines().filter(|it| it.ends_with(" up")).count() >= 2, "{output:?}");
    shop.cluster[home].kill_all();
    shop.cluster.start_node(home);
    shop.wait_until_served(home);
    let database = ready(&shop.cluster[home], "shop-db");
    others.iter().for_each(|node| shop.cluster.start_node(*node));
    shop.cluster.settle();
    eventually("all replicas run", || holds(ready(&shop.cluster[home], "shop-web").len() >= 3, ()));
    assert_eq!(ready(&shop.cluster[home], "shop-db"), database);
}

#[test]
#[ignore = "long: cargo xtask soak runs it"]
fn either_of_two_nodes_serves_without_the_other() {
    for is_database_lost in [false, true] {
        let Some(mut shop) = Shop::start(2, &[]) else { return };
        let lost = (shop.database_node() + usize::from(!is_database_lost)) % 2;
        let [pages, queries] = shop.measure(1 - lost, long_fault(), |it| it[lost].kill_all());
        // Requests that the lost machine had begun to answer are lost with it.
        for tally in [Some(pages), Some(queries).filter(|_| !is_database_lost)].iter().flatten() {
            let is_at_once = tally.failures.iter().all(|(at, _)| *at < Duration::from_secs(3));
            assert!(is_at_once && tally.failed <= 2, "{:?}", tally.failures);
        }
    }
}
