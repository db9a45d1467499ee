//! Tests for nodes whose disk is full, is read-only, or fails to fsync.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use conduct_tests::strace::Tracer;
use conduct_tests::tools::have;
use conduct_tests::{Addresses, Bundle, Cluster, Instance, Node, eventually, holds, is_alive, run};

/// A small tmpfs that holds a node's state directory. The file system is unmounted on drop.
struct SmallDisk {
    dir: PathBuf,
    _addresses: Addresses,
}

impl SmallDisk {
    /// Mounts a tmpfs with the given options and initializes a node on it. Without root, marks the
    /// test as skipped and returns `None`.
    fn with_node(parent: &Path, options: &str) -> Option<(SmallDisk, Node)> {
        let dir = parent.join("n1");
        fs::create_dir_all(&dir).expect("a directory");
        let mut mount = Command::new("mount");
        let output = run(mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&dir));
        if output.code != 0 {
            conduct_tests::tools::skip(format!(
                "only root can mount file systems ({})",
                output.stderr.trim()
            ));
            return None;
        }

        let addresses = Addresses::reserve();
        let node = Node::new(addresses.ip(1), &dir, &[]);
        node.init(None);
        Some((SmallDisk { dir, _addresses: addresses }, node))
    }

    /// Fills the disk with a ballast file and returns its path.
    fn fill(&self) -> PathBuf {
        let path = self.dir.join("ballast");
        let mut file = File::create(&path).expect("an empty file needs no space");
        for size in [1 << 20, 1 << 12, 1] {
            let block = vec![0; size];
            while file.write_all(&block).is_ok() {}
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A lazy unmount works even if a process still has files open.
        let _ = Command::new("umount").arg("-l").arg(&self.dir).status();
    }
}

#[track_caller]
fn wait_until_ready(node: &Node, id: &str, count: usize) -> Vec<Instance> {
    eventually("all instances are ready", || {
        let found = node.instances(id)?;
        let are_ready = found.len() == count && found.iter().all(|instance| instance.is_ready);
        if are_ready { Ok(found) } else { Err(format!("{found:?}")) }
    })
}

fn scale_of(node: &Node, id: &str) -> u64 {
    node.bundle(id).expect("the bundle is loaded")["bundleScale"]["scale"]
        .as_u64()
        .expect("a number")
}

#[test]
fn a_volume_counts_against_the_disk_until_it_is_removed_and_status_names_it() {
    if let Err(reason) = conduct_volumes::check_volume_size_support() {
        return conduct_tests::tools::skip(reason);
    }
    let dir = tempfile::tempdir().unwrap();
    let Some((_disk, mut node)) = SmallDisk::with_node(dir.path(), "size=1g") else { return };
    node.start(&[]);
    let conduct = |line: &str| run(&mut node.conduct(&Vec::from_iter(line.split(' '))));
    let free_mib = || {
        let agents = node.json("/v2/agents")?;
        Ok::<_, String>(agents[0]["resourceAvailable"]["diskSpace"].as_u64().unwrap_or(0) >> 20)
    };
    eventually("the node offers its disk", || free_mib().and_then(|mib| holds(mib > 850, mib)));

    conduct("volume create shop/data --size 912MiB").ok();
    eventually("status and the volume list show where the space went", || {
        let [status, list] = ["status", "volume list"].map(conduct);
        // On tmpfs, mkfs frees the few blocks that it zeroes.
        let sizes = list.stdout.split_whitespace().filter_map(|word| word.parse::<f64>().ok());
        let is_shown = status.stdout.contains("the disk is full")
            && status.stderr.contains(": shop/data 9")
            && sizes.filter(|mib| (911.0..=912.0).contains(mib)).count() == 2;
        holds(is_shown && free_mib()? < 100, (&status, &list))
    });

    conduct("volume remove shop/data --no-snapshot --yes").ok();
    eventually("the space is offered again", || free_mib().and_then(|mib| holds(mib > 850, mib)));
    assert!(conduct("status").ok().contains("No problems"));
}

#[test]
fn with_a_full_disk_a_node_rejects_changes_loses_nothing_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, mut node)) = SmallDisk::with_node(dir.path(), "size=48m") else {
        return;
    };
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    let id = node.load(&Bundle::ready(dir.path(), "app", "max-per-node = 9"));
    node.scale(&id, 1);
    let first = wait_until_ready(&node, &id, 1).remove(0);

    // Small changes can still use the disk reserve, but archives cannot. Pause the daemon, or it
    // could release the reserve while the ballast is still growing.
    node.signal("STOP");
    let ballast = disk.fill();
    node.signal("CONT");
    let other = Bundle::ready(dir.path(), "other", "");
    let rejected = other.load(node.control()).unwrap();
    assert_eq!(rejected.status, 403, "{}", rejected.text());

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
    let reserve = disk.dir.join("reserve");
    eventually("space is reserved again", || holds(reserve.exists(), "not yet"));

    node.kill();
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    assert!(wait_until_ready(&node, &id, 4).contains(&first));
    drop(node);
}

#[test]
fn without_free_inodes_a_node_rejects_bundles_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, mut node)) = SmallDisk::with_node(dir.path(), "nr_inodes=200") else {
        return;
    };
    node.start(&[]);
    eventually("the node is ready", || node.ready());
    let id = node.load(&Bundle::ready(dir.path(), "app", ""));
    node.scale(&id, 1);
    let first = wait_until_ready(&node, &id, 1).remove(0);

    let files = disk.dir.join("files");
    fs::create_dir(&files).unwrap();
    let count =
        (0..).take_while(|number| File::create(files.join(format!("{number}"))).is_ok()).count();
    assert!(count > 0);
    let other = Bundle::ready(dir.path(), "other", "");
    let rejected = other.load(node.control()).unwrap();
    assert_eq!(rejected.status, 403, "{}", rejected.text());
    assert!(is_alive(first.pid));
    node.ready().unwrap();

    fs::remove_dir_all(&files).unwrap();
    node.load(&other);
    drop(node);
}

#[test]
fn a_daemon_does_not_start_on_a_read_only_disk() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, node)) = SmallDisk::with_node(dir.path(), "size=48m") else {
        return;
    };
    run(Command::new("mount").args(["-o", "remount,ro"]).arg(&disk.dir)).ok();
    run(&mut node.conductd(&["run"])).failed(75, "Read-only file system");
}

#[test]
fn changes_are_rejected_while_fsync_fails() {
    if !have("strace", "strace") {
        return;
    }

    let (mut cluster, id) = Cluster::with_app(1);
    let tracer = Tracer::attach(&cluster[0], "?fsync,?fdatasync", "error=EIO");
    // Retry, because a write may have started before the tracer attached.
    eventually("a change is rejected", || {
        let status = cluster[0].put(&format!("/v2/bundles/{id}?scale=1")).status;
        holds(status == 503, status)
    });
    let other = Bundle::ready(cluster.dir(), "other", "");
    let rejected = other.load(cluster[0].control()).unwrap();
    assert_eq!(rejected.status, 503, "{}", rejected.text());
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

    wait_until_ready(&cluster[1], &id, 0);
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
    // Simulate the kernel remounting a corrupt file system read-only.
    let calls = "?pwrite64,?ftruncate,?fallocate,?fsync,?fdatasync";
    let tracer = Tracer::attach(&cluster[0], calls, "error=EROFS");

    let rejected = cluster[0].put(&format!("/v2/bundles/{id}?scale=0"));
    assert_eq!(rejected.status, 503, "{}", rejected.text());
    assert_eq!(cluster[0].instances(&id).unwrap(), before);
    assert!(is_alive(before[0].pid));
    drop(tracer);
}
