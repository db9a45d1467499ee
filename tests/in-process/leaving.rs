//! Tests of draining and removing nodes.

use std::time::Duration;

use conduct_tests::client::conduct;
use conduct_tests::{eventually, run};

use crate::harness::{Cluster, clock};

#[test]
fn the_only_node_of_a_cluster_cannot_be_drained_or_leave() {
    let cluster = Cluster::start(1);
    for command in ["drain", "leave"] {
        run(&mut cluster[0].conductd(&[command])).failed(78, "no other node");
    }
    cluster[0].ready().unwrap();
}

#[test]
fn a_drain_keeps_instances_that_no_other_node_can_take_unless_it_is_forced() {
    let (cluster, id) = Cluster::running(2, 2);
    let host = cluster[1].ip();
    let before = cluster[0].instances(&id).expect("a list");
    let output = conduct(&cluster[0], &format!("node drain {host}"));
    output.failed(4, "stays: no other node can run it");
    output.failed(4, "max-per-node = 1");
    assert_eq!(cluster[0].instances(&id).as_ref(), Ok(&before));
    conduct(&cluster[0], &format!("node drain {host} --force")).ok();
    assert_eq!(cluster[0].instances(&id).expect("a list").len(), 1);
}

#[test]
fn removing_an_agent_minutes_after_it_left_needs_no_key_rotation() {
    let mut cluster = Cluster::start(1);
    let agent = cluster.add_agent();
    cluster.start_node(agent);
    eventually("the agent has joined", || cluster[agent].ready());
    run(&mut cluster[agent].conductd(&["leave"])).ok();

    // Admissions are pruned once a minute, which the API does not show.
    clock::sleep(Duration::from_secs(125));
    conduct(&cluster[0], &format!("node remove {}", cluster[agent].ip())).ok();
    assert_eq!(cluster[0].json("/v2/keys").unwrap()["isExposed"], false);
}

#[test]
fn a_removed_node_no_longer_counts_toward_quorum_when_the_command_returns() {
    let mut cluster = Cluster::start(4);
    let key = |node: usize| {
        cluster[0].json(&format!("/v2/members/{}", cluster[node].ip())).unwrap()["key"].to_string()
    };
    // Two of four voters form a quorum only if they include the lowest key.
    let mut nodes = [0, 1, 2, 3];
    nodes.sort_by_key(|node| key(*node));
    let [failed, survivor, _, removed] = nodes;

    cluster[removed].kill_all();
    conduct(&cluster[survivor], &format!("node remove {} --yes", cluster[removed].ip())).ok();
    cluster[failed].kill_all();

    clock::sleep(Duration::from_secs(10));
    conduct(&cluster[survivor], "token create after-the-failure --role view").ok();
}
