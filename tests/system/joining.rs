//! Nodes that join with tokens, and the renewal of their certificates.

use std::fs;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use conduct_tests::{Bundle, Cluster, Node, Ran, eventually, holds, run};
use serde_json::Value;

/// Time limit for a refusal.
const REFUSAL_MAX: Duration = Duration::from_secs(2);

fn create_token(cluster: &Cluster) -> String {
    run(&mut cluster[0].conductd(&["token", "--quiet"])).ok().trim().to_owned()
}

/// Lets a new node join the cluster with this token.
fn join(cluster: &Cluster, name: &str, token: &str) -> Ran {
    let node = Node::new(cluster[0].ip(), &cluster.folder().join(name), &[]);
    let mut command = node.conductd(&["join", &format!("{}:9004", cluster[0].ip())]);
    run(command.env("CONDUCT_JOIN_TOKEN", token))
}

#[test]
fn a_token_admits_one_node_and_is_refused_after_that_or_in_another_cluster() {
    let cluster = Cluster::start(1);
    let token = create_token(&cluster);
    let first = join(&cluster, "first", &token);
    assert!(first.ok().contains("cluster"));

    let started_at = Instant::now();
    join(&cluster, "second", &token).failed(78, "was used already");
    assert!(started_at.elapsed() < REFUSAL_MAX, "refused after {:?}", started_at.elapsed());

    let foreign = create_token(&Cluster::start(1));
    let started_at = Instant::now();
    join(&cluster, "third", &foreign).failed(78, "belongs to another cluster");
    assert!(started_at.elapsed() < REFUSAL_MAX, "refused after {:?}", started_at.elapsed());
}

#[test]
fn after_several_wrong_tokens_a_client_has_to_wait() {
    let cluster = Cluster::start(1);
    let token = create_token(&cluster);
    join(&cluster, "first", &token).ok();
    // A used token counts as wrong.
    for _ in 0..5 {
        join(&cluster, "other", &token).failed(78, "was used already");
    }
    join(&cluster, "other", &token).failed(78, "too many tries");
}

/// The time when a node's certificate expires, since 1970.
fn expiry(node: &Node) -> Result<Duration, String> {
    let metrics = node.get("/metrics")?.text();
    let mut lines = metrics.lines();
    let found = lines.find_map(|line| line.strip_prefix("conduct_certificate_end_seconds "));
    match found.and_then(|it| it.parse().ok()) {
        None | Some(0) => Err(metrics),
        Some(seconds) => Ok(Duration::from_secs(seconds)),
    }
}

/// What `conductd doctor` reports about a node's certificate: `ok`, `warning` or `error`.
fn certificate_state(node: &Node) -> String {
    let ran = run(&mut node.conductd(&["doctor", "--output", "json"]));
    let findings: Value = serde_json::from_str(&ran.stdout).expect("JSON");
    let mut all = findings.as_array().expect("a list").iter();
    let validity = all.find(|it| it["subject"] == "validity").expect("a check of the validity");
    validity["severity"].as_str().expect("a text").to_owned()
}

#[test]
fn certificates_are_renewed_before_they_expire_without_interruption() {
    // Long enough for a busy machine, which renews in the last third.
    let mut cluster = Cluster::with(2, &["conduct.certificates.life=15s"]);
    // Without the authority, a node gets its certificate from another one.
    let guest = cluster.add_by_token();
    cluster.start_node(guest);
    cluster.settle();
    let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
    cluster.run(0, &id, 3);
    let before = cluster[0].instances(&id).unwrap();

    let first = cluster.nodes().iter().map(|node| expiry(node).unwrap()).max().unwrap();
    eventually("the first certificates have expired and all nodes have new ones", || {
        let expiries: Result<Vec<Duration>, String> = cluster.nodes().iter().map(expiry).collect();
        let (expiries, now) = (expiries?, SystemTime::now().duration_since(UNIX_EPOCH).unwrap());
        let are_new = expiries.iter().all(|it| *it > first && *it > now);
        holds(now > first && are_new, format!("{expiries:?} at {now:?}, first {first:?}"))
    });
    for node in cluster.nodes() {
        let log = node.log();
        assert!(!log.contains("unreachable"), "{log}");
    }
    assert_eq!(cluster[0].instances(&id).unwrap(), before);

    cluster[guest].stop();
    cluster.start_node(guest);
    cluster.settle();
    cluster.wait_running(guest, &id, 3);
}

#[test]
fn a_node_whose_certificate_expired_while_it_was_down_joins_again_with_its_key() {
    let mut cluster = Cluster::with(1, &["conduct.certificates.life=1s"]);
    let guest = cluster.add_by_token();
    let key = fs::read(cluster[guest].folder().join("keys/node.key")).unwrap();
    cluster[0].kill();
    for number in [0, guest] {
        eventually("its certificate has expired", || {
            let state = certificate_state(&cluster[number]);
            holds(state == "error", &state)
        });
    }
    // The node with the authority renews its certificate itself.
    cluster.start_node_with(0, &["conduct.certificates.life=1h"]);
    eventually("the first node is ready", || cluster[0].ready());
    assert_eq!(certificate_state(&cluster[0]), "ok");

    cluster.join(&cluster[guest]).ok();
    assert_eq!(certificate_state(&cluster[guest]), "ok");
    cluster.start_node(guest);
    cluster.settle();
    let key_now = fs::read(cluster[guest].folder().join("keys/node.key")).unwrap();
    assert_eq!(key_now, key, "it has another key");
    cluster.join(&cluster[guest]).failed(78, "has the keys of a node already");
}
