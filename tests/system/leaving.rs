//! Tests for draining a node, shutting it down, and leaving the cluster.

use conduct_tests::{Cluster, eventually, holds, is_alive, run, wait_exited};

/// Checks the event log to verify that the replacement was ready before the old instance was
/// stopped.
fn check_start_before_stop(cluster: &Cluster, id: &str) {
    eventually("the events of the move are complete", || {
        let events: Vec<Vec<String>> =
            cluster.nodes().iter().filter_map(|node| node.events(id).ok()).collect();
        let last =
            |events: &[String], text: &str| events.iter().rposition(|event| event.contains(text));
        // Only the node that scheduled the move has all of these events.
        let is_moved = events.iter().any(|events| {
            let drained = last(events, "relocating to another node");
            let stopped = last(events, "stopping: it is moving");
            let ready = last(events, "ready after");
            drained.is_some() && ready.is_some() && ready < stopped
        });
        holds(is_moved, &events)
    });
}

#[test]
fn a_drained_node_hands_over_its_instances_and_gets_new_ones_after_undrain() {
    let (cluster, id) = Cluster::running(3, 2);
    let moved = cluster[0].instances(&id).unwrap()[0].clone();
    let drained = cluster.number_of(&moved);

    let output = run(&mut cluster[drained].conductd(&["drain"]));
    assert!(output.ok().contains("is drained and accepts no new instances"), "{output:?}");
    assert!(output.stderr.contains("1 instance left"), "{output:?}");
    wait_exited(moved.pid);
    cluster.wait_running(drained, &id, 2);
    let now = cluster[drained].instances(&id).unwrap();
    assert!(now.iter().all(|instance| instance.host != moved.host), "{now:?}");
    check_start_before_stop(&cluster, &id);

    // Each node runs at most one, so the third instance needs the drained node.
    cluster[0].scale(&id, 3);
    run(&mut cluster[drained].conductd(&["undrain"])).ok();
    cluster.wait_running(0, &id, 3);
}

#[test]
fn a_node_that_leaves_hands_over_its_instances_and_cannot_start_again() {
    let (mut cluster, id) = Cluster::running(4, 3);
    let all = cluster[0].instances(&id).unwrap();
    let moved = all.iter().find(|instance| cluster.number_of(instance) != 0).unwrap().clone();
    let leaving = cluster.number_of(&moved);

    let output = run(&mut cluster[leaving].conductd(&["leave"]));
    assert!(output.ok().contains("has left its cluster"), "{output:?}");
    assert_eq!(cluster[leaving].wait_exit(), 0);
    assert!(!is_alive(moved.pid), "its instance is still running");
    cluster.wait_running(0, &id, 3);
    check_start_before_stop(&cluster, &id);

    eventually("the others do not count it as a member", || {
        let members = cluster[0].json("/v2/members")?;
        let mut all = members["members"].as_array().into_iter().flatten();
        let ip = cluster[leaving].ip().to_string();
        let is_member = all.any(|member| {
            let is_gone = member["status"] == "Down" || member["status"] == "Removed";
            !is_gone && member["address"].as_str().is_some_and(|address| address.contains(&ip))
        });
        holds(!is_member, &members)
    });
    run(&mut cluster[leaving].conductd(&["run"])).failed(78, "has left its cluster");
}

#[test]
fn a_machine_that_is_shut_down_hands_over_its_instances_and_returns_as_the_same_node() {
    let (mut cluster, id) = Cluster::running(3, 2);
    let moved = cluster[0].instances(&id).unwrap()[0].clone();
    let stopped = cluster.number_of(&moved);

    let output = run(&mut cluster[stopped].conductd(&["drain", "--stop"]));
    assert!(output.ok().contains("remains a cluster member"), "{output:?}");
    assert_eq!(cluster[stopped].wait_exit(), 0);
    assert!(!is_alive(moved.pid), "its instance is still running");
    cluster.wait_running((stopped + 1) % 3, &id, 2);
    check_start_before_stop(&cluster, &id);

    cluster.start_node(stopped);
    cluster.settle();
    cluster.wait_running(stopped, &id, 2);
}

#[test]
fn a_daemon_that_is_not_the_system_service_rejects_a_reboot() {
    let cluster = Cluster::start(1);
    // Without --yes, not even a broken check can reboot the host.
    let mut command = cluster[0].conduct(&["node", "reboot", "--all"]);
    run(command.stdin(std::process::Stdio::null())).failed(5, "the machine's conductd.service");
}
