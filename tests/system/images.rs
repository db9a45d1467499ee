//! Tests that images of real software run as they do in Docker.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

use conduct_tests::client::{WITH_AUTH, create_token};
use conduct_tests::tools::have;
use conduct_tests::{
    Addresses, Bundle, Cluster, Node, TIMEOUT, binary, eventually, holds, http, images, run,
};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use serde_json::{Value, json};

const NOBODY: u32 = 65_534;

fn has_tools() -> bool {
    images::available() && have("runc", "runc")
}

fn load(node: &Node, image: &str, options: &[&str]) -> Command {
    let mut conduct = node.conduct(&["load", "-q", "--name", image]);
    conduct.arg(images::layout(image)).args(options);
    conduct
}

fn start(node: &Node, image: &str, options: &[&str]) -> String {
    let id = run(&mut load(node, image, options)).ok().trim().to_owned();
    node.scale(&id, 1);
    id
}

#[track_caller]
fn wait_for_output(node: &Node, id: &str, text: &str) {
    eventually(&format!("the log has {text:?}"), || {
        let logs = |more: &[&str]| run(node.conduct(&["logs", id, "-n", "100"]).args(more));
        let logs = [logs(&[]), logs(&["--previous"])];
        holds(logs.iter().any(|log| log.stdout.contains(text)), &logs)
    });
}

/// Sends text to a service, and returns the first line of its response.
fn query_service(node: &Node, service: &str, text: &str) -> String {
    let address = eventually("the service is found", || {
        let found =
            http::request(node.locator(), "GET", &format!("/services/{service}"), &[], b"")?;
        let address = found.header("location").and_then(|url| url.split('/').nth(2));
        address.map(str::to_owned).ok_or_else(|| found.text())
    });
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}

#[test]
fn real_images_run_with_default_options_and_any_umask_and_keep_their_data() {
    if !has_tools() {
        return;
    }

    // Build the shared test artifacts before changing this thread's umask.
    let registry = images::registry();
    let _ = binary("conductd");
    unshare(CloneFlags::CLONE_FS).unwrap();
    umask(Mode::from_bits_truncate(0o077));
    let cluster = Cluster::with(1, &["conduct.start-timeout=300s"]);
    let node = &cluster[0];

    let app = |name, command| {
        [
            "--start-command",
            command,
            "--endpoint",
            "web",
            "--bind-port",
            "8080",
            "--service-name",
            name,
        ]
    };
    let script = r#"[node, "-e", "require('http').createServer((_, r) => r.end()).listen(8080)"]"#;
    let all: [(&str, &[&str]); 6] = [
        ("postgres", &["--env", "POSTGRES_PASSWORD=pa$$w0rd"]),
        ("redis", &[]),
        ("nginx", &[]),
        ("nats", &[]),
        ("python", &app("python", r#"[python, "-m", http.server, 8080]"#)),
        ("node", &app("node", script)),
    ];
    let [postgres, redis, nginx, ..] = all.map(|(image, options)| {
        let loaded = run(node.conduct(&["load", "-q", &registry.image(image)]).args(options));
        let id = loaded.ok().trim().to_owned();
        cluster.run(0, &id, 1);
        id
    });

    for service in ["nginx-tcp-80", "nats-tcp-8222", "python", "node"] {
        assert!(
            query_service(node, service, "GET / HTTP/1.0\r\n\r\n").ends_with(" 200 OK"),
            "{service}"
        );
    }
    wait_for_output(node, &nginx, "GET / HTTP/1.0");
    assert_eq!(query_service(node, "redis-tcp-6379", "INCR visits\r\n"), ":1");

    let stops = [(&nginx, "(SIGQUIT)"), (&redis, "DB saved"), (&postgres, "is shut down")];
    for (id, shutdown_message) in stops {
        cluster.run(0, id, 0);
        wait_for_output(node, id, shutdown_message);
    }
    cluster.run(0, &redis, 1);
    assert_eq!(query_service(node, "redis-tcp-6379", "INCR visits\r\n"), ":2");
}

#[test]
fn privileges_need_an_administrator_and_an_unhealthy_container_with_secrets_is_replaced() {
    if !has_tools() {
        return;
    }

    let cluster = Cluster::with(1, WITH_AUTH);
    let node = &cluster[0];
    let token = create_token(node, "ci", "deploy", "").replace("Bearer ", "");
    let credentials = format!("{token}@{}", node.credentials().unwrap().split_once('@').unwrap().1);
    let load_with = |overlay: &str, options: Value| {
        let bundle = Bundle::image(cluster.dir(), "busybox", overlay);
        let mut conduct = node.conduct(&["load", "-q"]);
        conduct.args(bundle.with_container("busybox", options).archives());
        conduct
    };
    let as_ci = |options: Value| run(load_with("", options).env("CONDUCT_TOKEN", &credentials));

    as_ci(json!({"privileged": true})).failed(5, "privileged needs the admin role");
    as_ci(json!({"cap_add": ["NET_ADMIN"]})).failed(5, "NET_ADMIN needs the admin role");
    as_ci(json!({"user": "0", "cap_drop": ["ALL"], "cap_add": ["CHOWN"]})).ok();
    run(&mut load_with("", json!({"cap_add": ["NET_ADMIN"]}))).ok();

    assert_eq!(node.request("PUT", "/v2/secrets/busybox/key", &[], b"k").unwrap().status, 200);
    let script = "cat /etc/key /run/secrets/key /run/secrets/other/name && test ! -e /ill";
    let check = format!(r#"type = command, command = [sh, "-c", "{script}"]"#);
    let overlay = format!(
        "secrets.key {{}}, stop-grace = 0s
        components.busybox.health {{ start {{ {check} }}, liveness {{ {check}, interval = 200ms }} }}"
    );
    let key = json!({"Secret": {"name": "key", "attributes": {"mode": 0o444}, "read_only": true}});
    let mounts = json!({"/etc/key": key, "/run/secrets/key": key, "/run/secrets/other/name": key});
    let options = json!({"user": "7", "command": ["sleep", "1000"], "mounts": mounts});
    let id = run(&mut load_with(&overlay, options)).ok().trim().to_owned();
    node.scale(&id, 1);
    cluster.wait_running(0, &id, 1);

    let pid = node.instances(&id).unwrap()[0].pid;
    fs::write(format!("/proc/{pid}/root/ill"), "").unwrap();
    wait_for_output(node, &id, "has failed: the command exited with status 1: kkk");
    eventually("another instance is ready", || {
        let now = node.instances(&id)?;
        holds(now.iter().any(|instance| instance.is_ready && instance.pid != pid), &now)
    });
}

#[test]
fn without_root_a_container_has_a_writable_layer_a_volume_and_a_health_command() {
    if !has_tools() {
        return;
    }

    let addresses = Addresses::reserve();
    let dir = tempfile::tempdir().unwrap();
    chown(dir.path(), Some(NOBODY), None).unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let mut node = Node::new(addresses.ip(1), &dir.path().join("state"), &[]);
    node.run_as(NOBODY);
    node.init(None);
    node.start(&["conduct.isolation.read-only-paths=[]".to_owned()]);
    eventually("the node is ready", || node.ready());

    let command =
        r#"[sh, "-c", "echo >> /etc/passwd && cp /proc/mounts /data && touch /done; sleep 1000"]"#;
    let options =
        ["--start-command", command, "--volume", "data=/data", "--health-cmd", "cat /done"];
    let id = start(&node, "busybox", &options);
    eventually("the instance is ready", || {
        holds(
            node.instances(&id)?.iter().any(|instance| instance.is_ready),
            (node.events(&id), node.output(&id)),
        )
    });

    let mut copies = fs::read_dir(node.dir().join("volumes/busybox/data")).unwrap();
    let mounts = fs::read_to_string(copies.next().unwrap().unwrap().path().join("data/mounts"));
    let mounts = mounts.unwrap();
    assert!(mounts.contains(" / overlay ") && !mounts.contains("volatile"), "no fsync: {mounts}");

    let registry = images::registry();
    crate::oci_runtimes::check_joined_namespaces(&node, &registry.image("busybox"));
}
