//! Tests for simulated machine and network failures that do not require root.

use conduct_tests::SandboxHome;

use super::wait_until;

/// Returns whether a node is ready and how many members it can reach.
pub(crate) fn node_status(home: &SandboxHome, number: usize) -> (bool, Option<u64>) {
    let status = home.json("sandbox status");
    let node = &status["nodes"][number - 1];
    (node["ready"] == true, node["reachable"].as_u64())
}

#[test]
fn partition_isolates_a_node_until_it_is_healed() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run");

    let partitioned = home.run_ok("sandbox partition 3");
    assert!(partitioned.stderr.contains("The network is partitioned: 1 2 | 3"), "{partitioned:#?}");
    wait_until("the minority rejects changes", || !node_status(&home, 3).0);
    wait_until("the majority stays available", || {
        let (ready, reachable) = node_status(&home, 1);
        ready && reachable == Some(2)
    });

    let healed = home.run_ok("sandbox heal");
    assert!(healed.stderr.contains("The network has no partitions."), "{healed:#?}");
    wait_until("the cluster converges", || {
        (1..=3).all(|number| node_status(&home, number) == (true, Some(3)))
    });
}

#[test]
fn killed_node_is_revived_from_its_state() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run");

    let killed = home.run_ok(&format!("sandbox kill {}", home.ip(2)));
    assert!(killed.stderr.contains("revive 2"), "{killed:#?}");
    assert_eq!(home.json("sandbox status")["nodes"][1]["state"], "killed");
    assert_eq!(home.run("sandbox kill 2").code, 5);
    assert_eq!(home.run("sandbox kill 9").code, 3);

    home.run_ok("sandbox revive");
    home.run_ok("sandbox kill 2 --with-instances");
    home.run_ok("sandbox revive");
    assert_eq!(node_status(&home, 2), (true, Some(3)));
    assert_eq!(home.run_ok("sandbox ps -q").stdout.lines().count(), 3);
}

#[test]
fn paused_node_is_unreachable_until_it_is_resumed() {
    let home = SandboxHome::default();
    home.run_ok("sandbox run");

    home.run_ok("sandbox pause 3");
    assert!(home.run_ok("sandbox ps").stdout.contains("paused"));
    wait_until("the paused node is unreachable", || node_status(&home, 1).1 == Some(2));

    home.run_ok("sandbox resume");
    wait_until("the resumed node rejoins", || {
        (1..=3).all(|number| node_status(&home, number) == (true, Some(3)))
    });

    // Stopping must also work for a paused daemon, which cannot handle SIGTERM.
    home.run_ok("sandbox pause 1");
    home.run_ok("sandbox stop");
    home.assert_cleaned_up();
}
