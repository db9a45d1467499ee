//! Tests for the distribution, access control and garbage collection of image layers.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use conduct_tests::images::{self, Registry};
use conduct_tests::tools::have;
use conduct_tests::{Cluster, Node, eventually, holds, http, run};

const LARGE_BYTES: u64 = 12 << 20;

fn have_tools() -> bool {
    images::available() && have("umoci", "umoci") && have("skopeo", "skopeo")
}

fn apply(node: &Node, project: &str, image: &str, replicas: usize) -> Command {
    let service = format!(
        "{{image: '{image}', command: sleep 9999, stop_signal: KILL, deploy: {{replicas: {replicas}, update_config: {{monitor: 0s}}}}}}"
    );
    let file = node.dir().join(format!("home/{project}.yaml"));
    let mut command = node.conduct(&["up", "--project", project, "-f"]);
    fs::write(&file, format!("services: {{one: {service}, two: {service}}}")).unwrap();
    command.arg(file);
    command
}

/// Finds all packed or unpacked copies of the test image's large layer in a subdirectory of the
/// node's state directory.
fn large_files(node: &Node, subdirectory: &str) -> Vec<PathBuf> {
    let size = format!("+{}c", LARGE_BYTES - 1);
    let mut find = Command::new("find");
    find.arg(node.dir().join(subdirectory)).args([
        "-ignore_readdir_race",
        "-type",
        "f",
        "-size",
        &size,
    ]);
    run(&mut find).stdout.lines().map(PathBuf::from).collect()
}

fn large_digest(layout: &Path) -> String {
    let blobs = fs::read_dir(layout.join("blobs/sha256")).unwrap().map(Result::unwrap);
    blobs
        .max_by_key(|blob| blob.metadata().unwrap().len())
        .unwrap()
        .file_name()
        .into_string()
        .unwrap()
}

/// A TCP proxy that counts response bytes and stalls once a limit is reached.
struct MeteringProxy {
    address: SocketAddr,
    /// Number of response bytes forwarded so far, and the limit at which the proxy stalls.
    state: Arc<(Mutex<(u64, u64)>, Condvar)>,
}

impl MeteringProxy {
    fn start(server: SocketAddr) -> MeteringProxy {
        let listener = TcpListener::bind((server.ip(), 0)).unwrap();
        let proxy = MeteringProxy {
            address: listener.local_addr().unwrap(),
            state: Arc::new((Mutex::new((0, u64::MAX)), Condvar::new())),
        };

        let state = Arc::clone(&proxy.state);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(server) else { continue };
                for (from, to, is_counted) in [(&client, &server, false), (&server, &client, true)]
                {
                    let from = from.try_clone().unwrap();
                    let to = to.try_clone().unwrap();
                    let state = Arc::clone(&state);
                    thread::spawn(move || {
                        // Either side may be killed.
                        let _ = MeteringProxy::forward(&from, &to, is_counted.then_some(&state));
                        let _ = to.shutdown(Shutdown::Both);
                    });
                }
            }
        });
        proxy
    }

    fn forward(
        mut from: &TcpStream,
        mut to: &TcpStream,
        state: Option<&(Mutex<(u64, u64)>, Condvar)>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        while let count @ 1.. = from.read(&mut buffer)? {
            if let Some((counts, changed)) = state {
                let mut counts = counts.lock().unwrap();
                if counts.0 >= counts.1 {
                    drop(changed.wait(counts));
                    return Ok(());
                }
                counts.0 += count as u64;
            }
            to.write_all(&buffer[..count])?;
        }
        Ok(())
    }

    fn forwarded_bytes(&self) -> u64 {
        self.state.0.lock().unwrap().0
    }

    /// Resets the byte counter, sets the limit to `bytes`, and closes stalled connections.
    fn allow(&self, bytes: u64) {
        *self.state.0.lock().unwrap() = (0, bytes);
        self.state.1.notify_all();
    }
}

#[test]
fn an_update_replaces_a_layer_whose_only_copy_is_corrupt() {
    deploy_corrupt_layer("shop");
}

#[test]
fn a_new_service_replaces_a_layer_whose_only_copy_is_corrupt() {
    deploy_corrupt_layer("new");
}

#[test]
fn a_stopped_service_replaces_a_layer_whose_only_copy_is_corrupt() {
    deploy_corrupt_layer("idle");
}

fn deploy_corrupt_layer(project: &str) {
    if !have_tools() {
        return;
    }

    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let registry = Registry::open();
    let layout = cluster.dir().join("layout");
    let [old, new] = [1, 2].map(|tag| format!("{}/shop/app:{tag}", registry.address()));
    images::with_layers(&layout, &[]);
    images::push(&layout, &old, None).ok();
    run(&mut apply(node, "shop", &old, 1)).ok();

    // Without replicas, the new layer is stored but not unpacked.
    images::add_layer(&layout, "large", LARGE_BYTES);
    images::push(&layout, &new, None).ok();
    run(&mut apply(node, "idle", &new, 0)).ok();
    let digest = large_digest(&layout);
    let blob =
        large_files(node, "archives").into_iter().find(|path| path.ends_with(&digest)).unwrap();
    let mut file = fs::File::options().write(true).open(&blob).unwrap();
    file.write_all(b"damage").unwrap();
    file.set_modified(SystemTime::now() - Duration::from_hours(1)).unwrap();

    run(&mut apply(node, project, &new, 1)).ok();
    assert!(!fs::read(&blob).unwrap().starts_with(b"damage"));
}

#[test]
fn a_layer_is_pulled_once_stored_once_repaired_and_removed_with_its_last_release() {
    if !have_tools() {
        return;
    }

    let mut cluster = Cluster::start(3);
    let registry = Registry::open();
    let layout = cluster.dir().join("layout");
    let proxy = MeteringProxy::start(registry.address());
    let push =
        || images::push(&layout, &format!("{}/shop/app", registry.address()), None).ok().to_owned();
    let image = format!("{}/shop/app", proxy.address);
    images::with_layers(&layout, &[("large", LARGE_BYTES)]);
    push();

    proxy.allow(LARGE_BYTES * 3 / 4);
    let mut client = apply(&cluster[0], "shop", &image, 3).stderr(Stdio::null()).spawn().unwrap();
    eventually("half of the layer has arrived", || {
        holds(staged_bytes(&cluster[0]) > LARGE_BYTES / 2, proxy.forwarded_bytes())
    });

    client.kill().unwrap();
    client.wait().unwrap();
    cluster[0].kill();
    proxy.allow(u64::MAX);
    cluster.start_node(0);
    cluster.settle();

    let first = run(&mut apply(&cluster[0], "shop", &image, 3));
    assert!(first.code == 0 && first.stderr.contains("the cluster has pulled"), "{first:?}");
    assert!(
        proxy.forwarded_bytes() < LARGE_BYTES * 2 / 3,
        "{} bytes were pulled after the restart",
        proxy.forwarded_bytes()
    );

    images::add_layer(&layout, "line", 100);
    push();
    proxy.allow(u64::MAX);
    run(&mut apply(&cluster[1], "shop", &image, 3)).ok();
    run(&mut apply(&cluster[2], "other", &image, 3)).ok();
    assert!(
        proxy.forwarded_bytes() < 100_000,
        "{} bytes were pulled for a one-line change",
        proxy.forwarded_bytes()
    );

    drop(registry);
    for node in cluster.nodes() {
        eventually("one packed and one unpacked copy", || {
            let counts = [large_files(node, ".").len(), large_files(node, "images").len()];
            holds(counts == [2, 1], counts)
        });
    }
    let disks = run(&mut cluster[0].conduct(&["node", "df"]));
    assert!(disks.ok().contains("shop/one"), "{disks:?}");

    let digest = large_digest(&layout);
    let victim = &cluster[1];
    let blob = large_files(victim, ".").into_iter().find(|path| path.ends_with(&digest)).unwrap();
    run(&mut victim.conduct(&["down", "--purge", "--project", "other"])).ok();
    run(&mut victim.conduct(&["--project", "shop", "stop"])).ok();
    cluster[1].stop();
    fs::File::options().write(true).open(&blob).unwrap().write_all(b"damage").unwrap();
    fs::remove_dir_all(cluster[1].dir().join("images")).unwrap();

    cluster.start_node(1);
    cluster.settle();
    run(&mut cluster[0].conduct(&["--project", "shop", "start"])).ok();
    eventually("the layer is fetched again", || {
        holds(fs::read(&blob).is_ok_and(|content| !content.starts_with(b"damage")), &blob)
    });

    // The daemon keeps running, so the missing layer is only detected when an instance starts.
    run(&mut cluster[0].conduct(&["--project", "shop", "stop"])).ok();
    fs::remove_file(&blob).unwrap();
    for unpacked in fs::read_dir(cluster[1].dir().join("images")).unwrap() {
        let path = unpacked.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "json") {
            fs::remove_file(path).unwrap();
        }
    }
    // The first start on that node fails.
    eventually("the project starts, and the deleted layer is back", || {
        let started = run(&mut cluster[0].conduct(&["--project", "shop", "start"]));
        holds(started.code == 0 && blob.exists(), started)
    });

    run(&mut cluster[0].conduct(&["down", "--purge", "--project", "shop"])).ok();
    if conduct_tests::runs_long_tests() {
        for node in cluster.nodes() {
            eventually("the layers are gone", || {
                holds(large_files(node, ".").is_empty(), large_files(node, "."))
            });
        }
    }
}

fn staged_bytes(node: &Node) -> u64 {
    let files = fs::read_dir(node.dir().join("staged")).into_iter().flatten().flatten();
    files.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[test]
fn a_team_pushes_to_a_node_with_its_token_and_cannot_probe_the_layers_of_another() {
    if !have_tools() {
        return;
    }

    let mut cluster = Cluster::with(1, &["conduct.control.anonymous=off"]);
    let [shop, bank] = ["shop", "bank"].map(|team| {
        let scope = format!("{team}-*");
        let created = run(&mut cluster[0]
            .conduct(&["token", "create", team, "--role", "deploy", "--scope", &scope]));
        created.ok().trim().to_owned()
    });
    let layout = cluster.dir().join("layout");
    let control = cluster[0].control();
    images::with_layers(&layout, &[("large", LARGE_BYTES)]);
    let image = format!("{control}/shop/app:1");

    assert_ne!(images::push(&layout, &image, None).code, 0);
    images::push(&layout, &image, Some(&format!("token:{shop}"))).ok();
    cluster[0].log_in(&shop);
    run(&mut apply(&cluster[0], "shop", &image, 1)).ok();

    let digest = large_digest(&layout);
    for (credentials, repository, status) in [(&shop, "shop", 200), (&bank, "bank", 404)] {
        cluster[0].log_in(credentials);
        let path = format!("/v2/{repository}/app/blobs/sha256:{digest}");
        assert_eq!(cluster[0].get(&path).unwrap().status, status);
        assert_eq!(http::request(control, "GET", &path, &[], b"").unwrap().status, 401);
    }
    assert_ne!(run(&mut apply(&cluster[0], "bank", &image, 1)).code, 0);
    images::push(&layout, &image, Some(&format!("token:{bank}"))).failed(1, "the project shop");
}
