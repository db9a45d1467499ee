//! Tests of corrupted and stale state directories.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use conduct_tests::client::{conduct, set_secret};
use conduct_tests::{Bundle, eventually, holds, run};

use crate::harness::Cluster;

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-a").arg(from).arg(to)).ok();
}

#[test]
fn a_node_with_truncated_records_gets_them_from_its_peers() {
    let (mut cluster, id) = Cluster::running(3, 1);
    cluster[2].kill();
    let records = cluster[2].dir().join("records.redb");
    // Truncate within the first data page. A later offset might remove only free pages and corrupt
    // nothing.
    File::options().write(true).open(&records).unwrap().set_len(5000).unwrap();

    cluster.start_node(2);
    cluster.settle();
    assert!(cluster[2].dir().join("records.damaged-1").exists(), "the damaged file is kept");
    assert_eq!(cluster[2].bundles().unwrap(), [id.as_str()]);
    cluster.wait_running(2, &id, 1);
    cluster.run(2, &id, 3);
}

#[test]
fn the_only_node_can_be_recovered_from_truncated_records() {
    let (mut cluster, id) = Cluster::running(1, 1);
    set_secret(&cluster[0], "shop/key", "value");
    conduct(&cluster[0], "cluster snapshot").ok();
    cluster[0].kill_all();
    let records = cluster[0].dir().join("records.redb");
    File::options().write(true).open(&records).unwrap().set_len(5000).unwrap();

    cluster[0].start(&[]);
    let node = &cluster[0];
    assert_eq!(eventually("the node responds", || node.json("/v2/voters"))["epoch"], 0);
    conduct(node, "cluster recover --yes").failed(5, "may still be joining");
    conduct(node, "cluster recover --yes --force-new-cluster").ok();
    // A relative date would use the real clock, which earlier tests may have left hours behind.
    conduct(node, "restore --undo 2999-01-01 --yes").ok();

    cluster.wait_running(0, &id, 1);
    assert_eq!(node.request("POST", "/v2/secrets/shop/key", &[], b"value").unwrap().status, 200);
}

#[test]
fn a_node_with_an_old_backup_of_its_directory_does_not_restore_unloaded_bundles() {
    let mut cluster = Cluster::start(3);
    let old = cluster.load(0, &Bundle::ready(cluster.dir(), "old", ""));
    cluster[2].stop();
    let dir = cluster[2].dir().to_owned();
    let backup = cluster.dir().join("backup");
    copy(&dir, &backup);
    cluster.start_node(2);
    cluster.settle();

    cluster[0].unload(&old);
    let new = cluster.load(0, &Bundle::ready(cluster.dir(), "new", ""));
    cluster[2].kill();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&backup, &dir).unwrap();
    cluster.start_node(2);
    cluster.settle();

    let check = || {
        for node in cluster.nodes() {
            eventually("only the new bundle is loaded", || {
                let bundles = node.bundles()?;
                holds(bundles == [new.as_str()], &bundles)
            });
        }
    };
    check();
    cluster.run(2, &new, 3);
    check();
}
