//! The last node standing says what helps, recovers the cluster, and takes the lost nodes back.

use conduct_tests::{Bundle, eventually, holds, run};

use crate::harness::Cluster;

#[test]
fn the_last_node_recovers_the_cluster_and_lists_what_the_lost_nodes_bring_back() {
    let (mut cluster, app) = Cluster::running(3, 1);
    let conduct = |cluster: &Cluster, line: &str| {
        run(&mut cluster[2].conduct(&line.split(' ').collect::<Vec<_>>()))
    };
    assert_eq!(conduct(&cluster, "info").stderr, "");
    conduct(&cluster, "cluster recover --yes").failed(5, "has a quorum");

    // The survivor misses an acknowledged load.
    eventually("the survivor has the archive", || {
        let copies = cluster[2].bundle(&app)?["bundleInstallations"].as_array().map(Vec::len);
        holds(copies == Some(3), copies)
    });
    cluster[2].kill();
    let late = cluster[0].load(&Bundle::ready(cluster.folder(), "late", ""));
    for node in 0..3 {
        cluster[node].kill_all();
    }
    cluster.start_node(2);
    let lost = format!("{}, {}", cluster[0].ip(), cluster[1].ip());
    eventually("conduct info says what helps", || {
        let said = conduct(&cluster, "info").stderr;
        let parts = ["reaches 1 of 3 voters and accepts no changes", &lost, "cluster recover"];
        holds(parts.iter().all(|part| said.contains(part)), &said)
    });

    let shown = conduct(&cluster, "cluster recover");
    shown.failed(2, "--yes");
    assert_eq!(shown.stdout.matches("does not answer").count(), 2, "{shown:?}");
    assert!(cluster[2].ready().is_err());
    let recovered = conduct(&cluster, "cluster recover --yes");
    assert!(recovered.ok().contains("accepts changes again"), "{recovered:?}");
    cluster.wait_running(2, &app, 1);
    assert_eq!(cluster[2].bundles().unwrap(), [app.as_str()]);

    // These two are a quorum of the voters on their disks.
    cluster.start_node(0);
    cluster.start_node(1);
    cluster.settle();
    eventually("the late change is listed", || {
        let listed = conduct(&cluster, "cluster late-changes").stdout;
        let line = listed.lines().find(|it| it.contains(&format!("late {}: load", &late[..7])));
        holds(line.is_some_and(|it| it.contains("merged")) && !listed.contains("app "), &listed)
    });
    eventually("an event points to the list", || {
        let events = conduct(&cluster, "events -n 100").stdout;
        holds(events.contains("conduct cluster late-changes"), &events)
    });
    assert!(conduct(&cluster, "cluster audit").ok().contains("force majority"));
    cluster.run(0, &late, 1);
    cluster.wait_running(0, &app, 1);
}
