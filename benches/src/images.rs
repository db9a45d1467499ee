//! The daily loop with a large image, and its first start beside Docker.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::images::{self, Registry};
use conduct_tests::tools::have;
use conduct_tests::{Cluster, figures, run};

use crate::{MEBIBYTE, report};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SERVICE: &str = "command: sleep 9999, stop_signal: KILL";

fn timed(command: &mut Command) -> Duration {
    let started_at = Instant::now();
    run(command).ok();
    started_at.elapsed()
}

/// Compressed, on one node.
fn stored_bytes(cluster: &Cluster) -> u64 {
    let mut du = Command::new("du");
    du.args(["-sb", "archives"]).current_dir(cluster[0].folder());
    let total = run(&mut du).ok().lines().last().and_then(|it| it.split('\t').next()?.parse().ok());
    total.expect("a total")
}

/// Three nodes, and an image of 500 MB. The time of the builder alone is taken off.
pub(crate) fn changed_line() {
    if !have("busybox", "busybox-static") || !have("buildah", "buildah") {
        return;
    }
    let cluster = Cluster::start(3);
    let folder = cluster.folder().join("app");
    fs::create_dir(&folder).expect("a folder");
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("a file");
    write("compose.yaml", &format!("services: {{app: {{build: ., {SERVICE}}}}}"));
    let storage = cluster.folder().join("builder");
    write(
        "../storage.conf",
        &format!("[storage]\ndriver = 'overlay'\ngraphroot = {storage:?}\nrunroot = {storage:?}\n"),
    );
    let in_folder = |mut command: Command| {
        command.current_dir(&folder).env("CONTAINERS_STORAGE_CONF", folder.join("../storage.conf"));
        command
    };
    let buildah = |words: &[&str]| {
        let mut command = in_folder(Command::new("buildah"));
        command.args(words);
        command
    };
    let fill = "cp $(command -v busybox) sleep && head -c 500000000 /dev/urandom > large";
    run(Command::new("sh").args(["-c", fill]).current_dir(&folder)).ok();
    write("Dockerfile", "FROM scratch\nCOPY sleep large /bin/\n");
    run(&mut buildah(&["build", "--format=docker", "--tag=base", "."])).ok();
    fs::remove_file(folder.join("large")).expect("it is removed");
    write("Dockerfile", "FROM localhost/base\nCOPY line /\n");
    let prepare = |line: &str| {
        write("line", line);
        let build = || timed(&mut buildah(&["build", "--layers", "--format=docker", "."]));
        build();
        build()
    };
    let apply = || timed(&mut in_folder(cluster[0].conduct(&["apply", "--builder=buildah"])));
    prepare("one");
    apply();
    let (before, old) = (stored_bytes(&cluster), cluster[0].bundles().expect("a list"));
    let has_new = || {
        let new = cluster[0].bundles().expect("a list").into_iter().filter(|it| !old.contains(it));
        new.flat_map(|it| cluster[0].instances(&it).unwrap_or_default()).any(|it| it.is_ready)
    };
    let (of_builder, started_at) = (prepare("two"), Instant::now());
    let (live, ended) = std::thread::scope(|scope| {
        let applying = scope.spawn(apply);
        while !has_new() && !applying.is_finished() {
            std::thread::sleep(POLL_INTERVAL);
        }
        (started_at.elapsed(), applying.join().expect("it succeeds"))
    });
    let own = |time: Duration| format!("{:.2?}", time.saturating_sub(of_builder));
    report("a changed line in a 500 MB image is ready", &own(live), "3 s");
    report("... and apply has watched it", &own(ended), "");
    let more = format!("{} kB", stored_bytes(&cluster).saturating_sub(before) / 1000);
    report("... more on a node's disk", &more, "1 MB");
    report("apply without changes", &own(apply()), "300 ms");
}

/// Four layers of random bytes, from a registry on this machine. `CONDUCT_IMAGE_GIB` sets their sum.
pub(crate) fn first_start() {
    if !images::available() || !have("skopeo", "skopeo") {
        return;
    }
    let gibibytes: u64 =
        std::env::var("CONDUCT_IMAGE_GIB").map_or(1, |it| it.parse().expect("a number"));
    let (cluster, registry) = (Cluster::start(3), Registry::open());
    let (layout, image) =
        (cluster.folder().join("layout"), format!("{}/large", registry.address()));
    images::with_layers(&layout, &["a", "b", "c", "d"].map(|it| (it, gibibytes << 28)));
    images::push(&layout, &image, None).ok();
    fs::remove_dir_all(layout).expect("it is removed");
    run(&mut Command::new("sync")).ok();

    let file = cluster.folder().join("compose.yaml");
    fs::write(&file, format!("services: {{app: {{image: '{image}', scale: 3, {SERVICE}}}}}"))
        .expect("a file");
    let peaks =
        || cluster.nodes().iter().map(|it| figures::peak_bytes(it.pid())).max().unwrap_or(0);
    let before = peaks();
    let ours = timed(cluster[0].conduct(&["apply", "--project=large", "-f"]).arg(file));
    let name = format!("first start of {gibibytes} GiB on three nodes");
    report(&name, &format!("{ours:.1?}, {:.1?} a node", ours / 3), "1.2 times Docker, a node");
    report(
        "more memory of a daemon",
        &format!("{:.0} MiB", (peaks() - before) as f64 / MEBIBYTE),
        "50 MiB",
    );

    let docker = |words: &[&str]| {
        let mut command = Command::new("docker");
        command.args(words);
        command
    };
    if docker(&["version"]).output().is_ok_and(|it| it.status.success()) {
        let theirs = timed(&mut docker(&["run", "--rm", "--network=none", &image, "true"]));
        run(&mut docker(&["rmi", &image])).ok();
        report("docker pull and run on one", &format!("{theirs:.1?}"), "");
    }
}
