//! Tests for concurrent and malicious bundle uploads.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use conduct_tests::bundle::{BOUNDARY, upload};
use conduct_tests::http::{Connection, Response};
use conduct_tests::{Bundle, Cluster, Node, TIMEOUT, eventually, holds, run};

/// Starts a bundle upload, but sends only the first `bytes` bytes of the body.
fn start_upload(node: &Node, body: &[u8], bytes: usize) -> Connection {
    let content_type = format!("multipart/form-data; boundary={BOUNDARY}");
    let length = body.len().to_string();
    let headers = [("Content-Type", content_type.as_str()), ("Content-Length", &length)];
    let mut connection = Connection::open(node.control()).expect("a connection");
    connection.request("POST", "/v2/bundles", &headers, &body[..bytes]).expect("sent");
    connection
}

/// Returns the sizes of the files in a subdirectory of the node's state directory.
fn sizes(node: &Node, dir: &str) -> Vec<u64> {
    let files = fs::read_dir(node.dir().join(dir)).expect("every node has this directory");
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).collect()
}

/// Waits until `node` stores no complete or partial archives.
#[track_caller]
fn wait_until_no_archives(node: &Node) {
    eventually("no archive is left on the disk", || {
        let left = [sizes(node, "incoming"), sizes(node, "archives")].concat();
        holds(left.is_empty(), &left)
    });
}

#[test]
fn an_upload_beyond_the_limit_is_rejected() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let web = Bundle::web(cluster.dir(), "web");
    let body = web.form();

    // Withhold the end of the archive to keep the uploads in flight.
    let sent = body.len() - 200;
    let mut uploads: Vec<Connection> = (0..13).map(|_| start_upload(node, &body, sent)).collect();
    let rejected = eventually("one upload is rejected", || {
        let rejected = uploads.iter_mut().position(|upload| {
            upload.socket().set_read_timeout(Some(Duration::from_millis(50))).unwrap();
            upload.has_response().is_ok()
        });
        rejected.ok_or_else(|| "no response".to_owned())
    });
    let response = uploads.remove(rejected).response().unwrap();
    response.check_error(429, "uploads-busy", "");
    assert!(response.header("retry-after").is_some(), "{response:?}");

    for upload in &mut uploads {
        upload.send(&body[sent..]).unwrap();
        upload.socket().set_read_timeout(Some(TIMEOUT)).unwrap();
        let response = upload.response().unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
    node.load(&web);
}

/// Maximum time that rejecting an upload may take. The target is 2 s on an idle machine.
const REJECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// Python script that writes malicious archives to the directory `argv[2]`, using the descriptor in
/// `argv[1]`.
const WRITE_ARCHIVES: &str = r#"
import os, struct, sys, zipfile
conf, directory = open(sys.argv[1], "rb").read(), sys.argv[2]

def archive(name, entry, content, mode=0o100644, pack=zipfile.ZIP_STORED):
    path = os.path.join(directory, name + ".zip")
    with zipfile.ZipFile(path, "w", pack) as out:
        for name, content, mode in [
            ("app/bundle.conf", conf, 0o100644), ("app/ready/README", b"x", 0o100644), (entry, content, mode)
        ]:
            info = zipfile.ZipInfo(name)
            info.create_system, info.external_attr, info.compress_type = 3, mode << 16, pack
            out.writestr(info, content)
    return path

archive("outside", "../evil", b"x")
archive("link", "app/link", b"/etc", 0o120777)
archive("bomb", "app/bomb", bytes(300_000_000), pack=zipfile.ZIP_DEFLATED)
archive("setuid", "app/ready/setuid", b"x", 0o104755)
# A harmless descriptor comes first, and another one is at the top.
archive("two-confs", "bundle.conf", conf + b"\nsystem = bank")
# The stated size is too small.
path = archive("wrong-size", "app/wrong-size", bytes(5_000_000), pack=zipfile.ZIP_DEFLATED)
data = open(path, "rb").read()
open(path, "wb").write(data.replace(struct.pack("<I", 5_000_000), struct.pack("<I", 5)))
"#;

/// Uploads an archive as a bundle, declaring its correct digest.
fn load_archive(node: &Node, conf: &str, archive: &Path) -> Response {
    let digest = run(Command::new("sha256sum").arg(archive));
    let digest = digest.ok().split_whitespace().next().expect("a digest").to_owned();
    let name = format!("app-{digest}.zip");
    let bytes = fs::read(archive).expect("an archive");
    upload_within_limit(node, conf, &name, &bytes)
}

fn upload_within_limit(node: &Node, conf: &str, name: &str, bytes: &[u8]) -> Response {
    let parts =
        [("bundleConf", Some("bundle.conf"), conf.as_bytes()), ("bundle", Some(name), bytes)];
    let started_at = Instant::now();
    let response = upload(node.control(), &parts, &[]).expect("a response");
    assert!(started_at.elapsed() < REJECTION_TIME_MAX, "{name}: {:?}", started_at.elapsed());
    response
}

/// Checks a sample of malicious archives end to end. The `conduct-bundle` tests cover all kinds.
#[test]
fn hostile_archives_are_rejected_or_cannot_run() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let app = Bundle::ready(cluster.dir(), "app", "");
    let dir = cluster.dir().join("hostile");
    fs::create_dir(&dir).unwrap();
    let mut python = Command::new("python3");
    python.args(["-c", WRITE_ARCHIVES]).arg(app.dir().join("bundle.conf")).arg(&dir);
    run(&mut python).ok();

    let load = |name: &str| load_archive(node, app.conf(), &dir.join(format!("{name}.zip")));
    for (name, entry) in [
        ("outside", "../evil"),
        ("link", "app/link"),
        ("bomb", "app/bomb"),
        ("two-confs", "app/bundle.conf"),
    ] {
        load(name).check_error(400, "malformed", entry);
    }

    let two_confs = dir.join("two-confs.zip");
    let mut bndl = Command::new(conduct_tests::binary("bndl"));
    run(bndl.arg("validate").arg(&two_confs)).failed(1, "remove one of the two");
    let name = app.file_name();
    let digest = run(Command::new("sha256sum").arg(&two_confs));
    let as_configuration = format!("config-{}.zip", &digest.ok()[..64]);
    let parts = [
        ("bundleConf", None, app.conf().as_bytes()),
        ("bundle", Some(name.as_str()), &app.bytes()[..]),
        ("configuration", Some(&as_configuration), &fs::read(two_confs).unwrap()),
    ];
    upload(node.control(), &parts, &[]).unwrap().check_error(400, "malformed", "remove one of");
    wait_until_no_archives(node);

    // Only unpacking detects a wrong size.
    let id = load("wrong-size").json()["bundleId"].as_str().unwrap().to_owned();
    node.scale(&id, 1);
    eventually("the events contain the reason", || {
        let events = node.events(&id)?;
        holds(events.iter().any(|event| event.contains("app/wrong-size")), &events)
    });
    node.scale(&id, 0);
    eventually("the bundle is unloaded", || {
        let response = node.delete(&format!("/v2/bundles/{id}"));
        holds(response.status == 200, response.text())
    });

    // Setuid bits are dropped.
    let id = load("setuid").json()["bundleId"].as_str().unwrap().to_owned();
    cluster.run(0, &id, 1);
    let mut find = Command::new("find");
    let mode = run(find.arg(node.dir().join("runs")).args(["-name", "setuid", "-printf", "%m\n"]));
    assert_eq!(mode.ok(), "755\n");
}

#[test]
fn hostile_descriptors_are_rejected_and_cannot_read_files_or_the_environment() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let app = Bundle::ready(cluster.dir(), "app", "");
    let name = app.file_name();
    let bytes = app.bytes();
    let secret = node.dir().join("keys/node.pem");
    let nested = format!("name = {}1{}", "[".repeat(10_000), "]".repeat(10_000));
    let large = format!("{}\n# {}", app.conf(), "x".repeat(10 << 20));
    let growing: String =
        (1..40).map(|n| format!("a{n} = ${{a{}}}${{a{}}}\n", n - 1, n - 1)).collect();
    let with = |more: &str| format!("{}\n{more}", app.conf());

    for (case, conf) in [
        ("a cycle", with("a = ${b}\nb = ${a}")),
        ("deep nesting", nested),
        ("ten megabytes", large),
        ("growing values", with(&format!("a0 = xxxxxxxxxx\n{growing}"))),
        ("a file", with(&format!("include file(\"{}\")", secret.display()))),
        ("a URL", with("include url(\"http://127.0.0.1:9005/v2/members\")")),
        ("a resource", with("include classpath(\"application\")")),
        ("control characters", "\u{0}\u{1}".to_owned()),
    ] {
        let response = upload_within_limit(node, &conf, &name, &bytes);
        assert!([400, 413].contains(&response.status), "{case}: {}", response.text());
        assert!(!response.text().contains("CERTIFICATE"), "{case}");
    }
    wait_until_no_archives(node);

    let conf = with("annotations { com.example.home = ${?PATH} }");
    let response = upload_within_limit(node, &conf, &name, &bytes);
    let list = node.get("/v2/bundles").unwrap().text();
    assert!(!list.contains("/bin"), "{} {list}", response.text());
}
