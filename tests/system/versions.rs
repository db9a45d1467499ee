//! Tests for mixed-version clusters. `next-version.patch` turns the sources into a simulated future
//! version.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use conduct_tests::tools::{have, have_that};
use conduct_tests::{Bundle, Cluster, eventually, holds, images, root, run};

use crate::upgrades::{ACCEPT_ANY, LONG_TIMEOUT, build, start, upgrade};

/// Compose file whose `next-version` label requires the feature that `next-version.patch` adds.
const PROJECT: &str = "
name: later
services:
  web:
    image: busybox
    command: sleep 100000
    stop_signal: KILL
    labels: {next-version: 'yes'}
    deploy: {replicas: 3}
";

#[test]
fn the_patch_for_the_next_version_still_applies() {
    if !have("git", "git") || !have_that(root().join(".git").exists(), "it needs a git checkout") {
        return;
    }
    let mut git = Command::new("git");
    run(git.args(["apply", "--check", "tests/next-version.patch"]).current_dir(root())).ok();
}

fn daemon_in(variable: &str) -> PathBuf {
    let dir = std::env::var_os(variable).expect("cargo xtask test-versions sets the variable");
    PathBuf::from(dir).join("conductd")
}

/// Waits until every node sees `count` members running the simulated future version built with
/// `next-version.patch`.
fn wait_for_patched(cluster: &Cluster, count: usize) {
    cluster.settle();
    for node in cluster.nodes() {
        eventually(&format!("{count} nodes have reported the next version"), || {
            let members = node.json("/v2/members")?.to_string();
            holds(members.matches("+next").count() == count, members)
        });
    }
}

/// Loads, starts and stops a new bundle through each node, to check that all of them accept
/// changes.
fn run_new_bundles(cluster: &Cluster, stage: &str) {
    for via in 0..3 {
        let bundle = Bundle::ready(cluster.dir(), &format!("{stage}-{via}"), "");
        let id = cluster.load(via, &bundle);
        cluster.run(via, &id, 3);
        cluster.run((via + 1) % 3, &id, 0);
    }
}

#[test]
#[ignore = "it needs the two builds of cargo xtask test-versions"]
fn new_feature_requires_all_nodes_upgraded_and_prevents_a_downgrade() {
    if !images::available() || !have("runc", "runc") {
        return;
    }

    let cluster =
        start(&daemon_in("CONDUCT_PINNED_BUILD"), &[ACCEPT_ANY, LONG_TIMEOUT], &[&[][..]; 3]);
    let old = cluster.dir().join("old");
    let next = build(&daemon_in("CONDUCT_NEXT_BUILD"), cluster.dir(), "next");
    let ip = |node: usize| cluster[node].ip().to_string();
    let registry = images::registry();
    let file = cluster.dir().join("compose.yaml");
    fs::write(&file, PROJECT).unwrap();
    let apply = || run(cluster[0].conduct(&["up", "-f"]).arg(&file).envs([registry.mirror_env()]));
    let too_old = format!("the node {} is too old", ip(2));
    let app = cluster.load(0, &Bundle::ready(cluster.dir(), "app", ""));
    cluster.run(0, &app, 3);
    let app_instances = cluster[0].instances(&app).unwrap();

    for node in [0, 1] {
        upgrade(&cluster[0], &ip(node), &next).ok();
    }
    wait_for_patched(&cluster, 2);
    run_new_bundles(&cluster, "mixed");
    eventually("the old node reports the new message", || {
        holds(cluster[2].log().contains("that this version does not support"), "no such line")
    });
    apply().failed(5, &too_old);

    let before = cluster[0].bundles().unwrap();
    upgrade(&cluster[0], &ip(2), &next).ok();
    wait_for_patched(&cluster, 3);
    apply().ok();
    let web = cluster[0].bundles().unwrap().into_iter().find(|id| !before.contains(id)).unwrap();
    cluster.wait_running(0, &web, 3);
    let web_instances = cluster[0].instances(&web).unwrap();

    upgrade(&cluster[0], &ip(2), &old).failed(1, "use features of a newer version: later");
    wait_for_patched(&cluster, 3);
    cluster[0].wait_instances(&web, &web_instances);

    run(&mut cluster[0].conduct(&["down", "--project", "later", "--purge"])).ok();
    eventually("the project's records are gone", || {
        let bundles = cluster[2].bundles()?;
        holds(!bundles.contains(&web), bundles)
    });
    for node in [2, 1, 0] {
        upgrade(&cluster[0], &ip(node), &old).ok();
    }
    wait_for_patched(&cluster, 0);
    run_new_bundles(&cluster, "back");
    cluster[0].wait_instances(&app, &app_instances);
}
