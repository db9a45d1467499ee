//! Disks that are full, read-only, or fail to sync.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use conduct_tests::strace::Tracer;
use conduct_tests::tools::have;
use conduct_tests::{Addresses, Bundle, Cluster, Instance, Node, eventually, holds, is_alive, run};

/// A small file system for a state folder. Removed when it is dropped.
struct SmallDisk {
    folder: PathBuf,
    _addresses: Addresses,
}

impl SmallDisk {
    /// Creates a file system with these mount options and a node on it. `None` without root, so that
    /// the test is skipped.
    fn with_node(parent: &Path, options: &str) -> Option<(SmallDisk, Node)> {
        let folder = parent.join("n1");
        fs::create_dir_all(&folder).expect("a folder");
        let mut mount = Command::new("mount");
        let ran = run(mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&folder));
        if ran.code != 0 {
            conduct_tests::tools::skip(format!(
                "only root can mount file systems ({})",
                ran.stderr.trim()
            ));
            return None;
        }
        let addresses = Addresses::reserve();
        let node = Node::new(addresses.ip(1), &folder, &[]);
        node.init(None);
        Some((SmallDisk { folder, _addresses: addresses }, node))
    }

    /// Writes a file until the disk is full.
    fn fill(&self) -> PathBuf {
        let path = self.folder.join("ballast");
        let mut file = File::create(&path).expect("a file name needs no space");
        for size in [1 << 20, 1 << 12, 1] {
            let block = vec![0; size];
            while file.write_all(&block).is_ok() {}
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // `-l` also works while a process has open files there.
        let _ = Command::new("umount").arg("-l").arg(&self.folder).status();
    }
}

#[track_caller]
fn wait_ready(node: &Node, id: &str, count: usize) -> Vec<Instance> {
    eventually("all instances are ready", || {
        let found = node.instances(id)?;
        let are_ready = found.len() == count && found.iter().all(|it| it.is_ready);
        if are_ready { Ok(found) } else { Err(format!("{found:?}")) }
    })
}

fn scale_of(node: &Node, id: &str) -> u64 {
    node.bundle(id).expect("it is loaded")["bundleScale"]["scale"].as_u64().expect("a number")
}

#[test]
fn with_a_full_disk_a_node_refuses_changes_loses_nothing_and_recovers() {
    let folder = tempfile::tempdir().unwrap();
    let Some((disk, mut node)) = SmallDisk::with_node(folder.path(), "size=48m") else {
        return;
    };
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    let id = node.load(&Bundle::ready(folder.path(), "app", "max-per-node = 9"));
    node.scale(&id, 1);
    let first = wait_ready(&node, &id, 1).remove(0);

    // Small changes can still use reserved space, archives cannot.
    // The daemon is paused, or the ballast could take a reserve that it releases meanwhile.
    node.signal("STOP");
    let ballast = disk.fill();
    node.signal("CONT");
    let other = Bundle::ready(folder.path(), "other", "");
    let refused = other.load(node.control()).unwrap();
    assert_eq!(refused.status, 403, "{}", refused.text());
    let mut acknowledged = 1;
    for scale in (2..=4).cycle().take(60) {
        match node.put(&format!("/v2/bundles/{id}?scale={scale}")).status {
            200 => acknowledged = scale,
            status => assert_eq!(status, 503),
        }
    }
    assert!(is_alive(first.pid));
    assert_eq!(scale_of(&node, &id), acknowledged);
    assert!(node.log().contains("reserve released"));
    assert_eq!(other.load(node.control()).unwrap().status, 403);
    node.kill();
    node.start(&[]);
    eventually("the node is ready with a full disk", || node.ready());
    assert_eq!(scale_of(&node, &id), acknowledged);
    assert!(is_alive(first.pid));

    fs::remove_file(ballast).unwrap();
    eventually("archives are accepted", || {
        let response = other.load(node.control())?;
        holds(response.status == 200, response.text())
    });
    eventually("changes are accepted", || {
        let response = node.put(&format!("/v2/bundles/{id}?scale=4"));
        holds(response.status == 200, response.text())
    });
    let reserve = disk.folder.join("reserve");
    eventually("space is reserved again", || holds(reserve.exists(), "not yet"));
    node.kill();
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    assert!(wait_ready(&node, &id, 4).contains(&first));
    drop(node);
}

#[test]
fn without_free_inodes_a_node_refuses_bundles_and_recovers() {
    let folder = tempfile::tempdir().unwrap();
    let Some((disk, mut node)) = SmallDisk::with_node(folder.path(), "nr_inodes=200") else {
        return;
    };
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    let id = node.load(&Bundle::ready(folder.path(), "app", ""));
    node.scale(&id, 1);
    let first = wait_ready(&node, &id, 1).remove(0);

    let files = disk.folder.join("files");
    fs::create_dir(&files).unwrap();
    let count = (0..).take_while(|it| File::create(files.join(format!("{it}"))).is_ok()).count();
    assert!(count > 0);
    let other = Bundle::ready(folder.path(), "other", "");
    let refused = other.load(node.control()).unwrap();
    assert_eq!(refused.status, 403, "{}", refused.text());
    assert!(is_alive(first.pid));
    node.ready().unwrap();

    fs::remove_dir_all(&files).unwrap();
    node.load(&other);
    drop(node);
}

#[test]
fn a_daemon_does_not_start_on_a_read_only_disk() {
    let folder = tempfile::tempdir().unwrap();
    let Some((disk, node)) = SmallDisk::with_node(folder.path(), "size=48m") else {
        return;
    };
    run(Command::new("mount").args(["-o", "remount,ro"]).arg(&disk.folder)).ok();
    run(&mut node.conductd(&["run"])).failed(75, "Read-only file system");
}

#[test]
fn changes_are_refused_while_the_disk_does_not_sync() {
    if !have("strace", "strace") {
        return;
    }
    let (mut cluster, id) = Cluster::with_app(1);
    let tracer = Tracer::attach(&cluster[0], "?fsync,?fdatasync", "error=EIO");
    // A write can have started before the tracer.
    eventually("a change is refused", || {
        let status = cluster[0].put(&format!("/v2/bundles/{id}?scale=1")).status;
        holds(status == 503, status)
    });
    let other = Bundle::ready(cluster.folder(), "other", "");
    let refused = other.load(cluster[0].control()).unwrap();
    assert_eq!(refused.status, 503, "{}", refused.text());
    drop(tracer);

    // After repeated failures, a daemon does not use the disk until it is restarted.
    cluster[0].kill();
    cluster.start_node(0);
    cluster.settle();
    assert_eq!(cluster[0].bundles().unwrap(), [id.as_str()]);
    cluster.run(0, &id, 1);
}

#[test]
fn a_node_whose_disk_fails_raises_an_alert_and_still_reports_its_instances() {
    if !have("strace", "strace") {
        return;
    }
    let (cluster, id) = Cluster::running(3, 3);
    let _tracer = Tracer::attach(&cluster[0], "?fsync,?fdatasync", "error=EIO");
    eventually("the service is stopped", || {
        let status = cluster[1].put(&format!("/v2/bundles/{id}?scale=0")).status;
        holds(status == 200, status)
    });
    wait_ready(&cluster[1], &id, 0);
    eventually("an alert fires", || {
        let alerts = cluster[1].get("/v2/alerts")?.text();
        holds(alerts.contains("DiskFailing"), alerts)
    });
}

#[test]
fn instances_keep_running_when_the_disk_becomes_read_only() {
    if !have("strace", "strace") {
        return;
    }
    let (cluster, id) = Cluster::running(1, 1);
    let before = cluster[0].instances(&id).unwrap();
    // As if the kernel had remounted a damaged file system.
    let calls = "?pwrite64,?ftruncate,?fallocate,?fsync,?fdatasync";
    let tracer = Tracer::attach(&cluster[0], calls, "error=EROFS");
    let refused = cluster[0].put(&format!("/v2/bundles/{id}?scale=0"));
    assert_eq!(refused.status, 503, "{}", refused.text());
    assert_eq!(cluster[0].instances(&id).unwrap(), before);
    assert!(is_alive(before[0].pid));
    drop(tracer);
}
