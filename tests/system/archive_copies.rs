//! Copies of archives on other nodes: interrupted, damaged, or deleted and needed again.

use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use conduct_tests::strace::Tracer;
use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, Node, eventually, holds, time_limit, within};

/// Larger than what a node copies while a test reacts.
const LARGE_BYTES: u64 = 16 * 1024 * 1024;

/// The path of the only archive on a node.
fn archive(node: &Node) -> Result<PathBuf, String> {
    let archives = fs::read_dir(node.folder().join("archives")).map_err(|it| it.to_string())?;
    let mut paths = archives.filter_map(|it| Some(it.ok()?.path()));
    paths.next().ok_or_else(|| "no archive".to_owned())
}

#[track_caller]
fn wait_content(path: &Path, expected: &[u8]) {
    eventually("the copy is complete and correct", || {
        let found = fs::read(path).map_err(|it| it.to_string())?;
        holds(found == expected, format!("{} bytes", found.len()))
    });
}

/// The number of bytes that a node has copied of an incomplete archive.
fn copied_bytes(node: &Node) -> Result<u64, String> {
    let incoming = fs::read_dir(node.folder().join("incoming")).map_err(|it| it.to_string())?;
    let is_copy = |it: &fs::DirEntry| it.file_name().to_string_lossy().starts_with("fetch-");
    let copy = incoming.filter_map(Result::ok).find(is_copy).ok_or("no copy has started")?;
    match copy.metadata().map_err(|it| it.to_string())?.len() {
        0 => Err("the copy is empty".to_owned()),
        bytes => Ok(bytes),
    }
}

/// Slows down the copying from a node.
fn slow_down(node: &Node) -> Tracer {
    Tracer::attach(node, "read", "delay_enter=200000")
}

#[test]
fn a_damaged_or_deleted_copy_is_detected_and_replaced() {
    let (mut cluster, id) = Cluster::with_app(3);
    let path = eventually("the node has a copy", || archive(&cluster[2]));
    let content = fs::read(&path).unwrap();
    cluster[2].kill();
    let middle = content.len() / 2;
    let mut file = File::options().write(true).open(&path).unwrap();
    file.seek(SeekFrom::Start(middle as u64)).unwrap();
    file.write_all(&[!content[middle]]).unwrap();
    drop(file);
    cluster.start_node(2);
    wait_content(&path, &content);
    cluster.settle();
    fs::remove_file(&path).unwrap();
    cluster.run(0, &id, 3);
    wait_content(&path, &content);
}

#[test]
fn an_interrupted_copy_continues_after_either_daemon_was_killed() {
    if !have("strace", "strace") {
        return;
    }
    let mut cluster = Cluster::start(1);
    let id = cluster.load(0, &Bundle::large(cluster.folder(), "large", LARGE_BYTES));
    let original = archive(&cluster[0]).unwrap();
    let content = fs::read(&original).unwrap();

    let slow = slow_down(&cluster[0]);
    let copying = cluster.add();
    cluster.start_node(copying);
    within(time_limit(), "a part is copied", || copied_bytes(&cluster[copying]));
    cluster[copying].kill();
    let before = copied_bytes(&cluster[copying]).unwrap();
    cluster.start_node(copying);
    within(time_limit(), "the copy continues", || {
        let now = copied_bytes(&cluster[copying])?;
        holds(now > before, now)
    });
    let copy = cluster[copying].folder().join("archives").join(original.file_name().unwrap());
    assert!(!copy.exists(), "an incomplete copy must not be among the archives");
    cluster[0].kill();
    drop(slow);
    cluster.start_node(0);
    cluster.settle();
    wait_content(&copy, &content);
    cluster.run(0, &id, 2);
}

#[test]
fn a_bundle_that_is_loaded_again_while_its_archive_is_deleted_can_run() {
    if !have("strace", "strace") {
        return;
    }
    let cluster = Cluster::with(1, &["conduct.archives.retain=100ms"]);
    let app = Bundle::ready(cluster.folder(), "app", "");
    let id = cluster.load(0, &app);
    let slow_deletion = Tracer::attach(&cluster[0], "?unlink,?unlinkat", "delay_enter=3000000");
    cluster[0].unload(&id);
    within(time_limit(), "the deletion has started", || {
        holds(cluster[0].log().contains("no release needs it"), "not yet")
    });
    assert_eq!(cluster.load(0, &app), id);
    drop(slow_deletion);
    cluster.run(0, &id, 1);
    archive(&cluster[0]).unwrap();
}

#[test]
fn a_bundle_that_is_loaded_again_while_its_incomplete_copy_is_deleted_is_copied_completely() {
    if !have("strace", "strace") {
        return;
    }
    let mut cluster = Cluster::with(1, &["conduct.archives.retain=1h"]);
    let large = Bundle::large(cluster.folder(), "large", LARGE_BYTES);
    let id = cluster.load(0, &large);
    let slow = slow_down(&cluster[0]);
    let copying = cluster.add();
    cluster.start_node(copying);
    within(time_limit(), "a part is copied", || copied_bytes(&cluster[copying]));

    let slow_deletion =
        Tracer::attach(&cluster[copying], "?unlink,?unlinkat", "delay_enter=6000000");
    cluster[0].unload(&id);
    within(time_limit(), "the other node knows that the bundle is unloaded", || {
        let bundles = cluster[copying].bundles()?;
        holds(bundles.is_empty(), &bundles)
    });
    assert_eq!(cluster.load(0, &large), id);
    drop((slow, slow_deletion));
    let log = cluster[copying].log();
    assert!(!log.contains("archive not fetched"), "{log}");
    cluster.run(0, &id, 2);
}
