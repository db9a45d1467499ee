//! The sample bundles in other languages, with a simulated node and in a cluster.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use conduct_tests::tools::have;
use conduct_tests::{Bundle, Cluster, eventually, holds, http, program, root, run};

/// Checks a bundle with `bndl validate --strict`.
#[track_caller]
fn check_valid(folder: &Path) {
    let bndl = program("bndl");
    let ran =
        Command::new(bndl).args(["validate", "--strict"]).arg(folder).output().expect("bndl runs");
    let output = String::from_utf8_lossy(&ran.stderr).into_owned();
    assert!(ran.status.success(), "{}: {output}", folder.display());
}

/// Starts a program with a simulated status service. Returns the first line of its start signal.
fn signal_of(mut command: Command) -> (String, Running) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    command
        .env("BUNDLE_ID", "01dd0af")
        .env("BUNDLE_HOST_IP", "127.0.0.1")
        .env("CONDUCTR_STATUS", url)
        .env("HELLO_BIND_PORT", "0")
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let running = Running(command.spawn().expect("it runs"));
    let (stream, _) = listener.accept().expect("a signal");
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.read_line(&mut line).expect("a request");
    let response = b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n";
    reader.into_inner().write_all(response).expect("heard");
    (line, running)
}

struct Running(Child);

impl Running {
    /// Waits for a line in its output.
    fn wait_output(&mut self, part: &str) {
        let stdout = self.0.stdout.as_mut().expect("piped");
        let mut lines = BufReader::new(stdout).lines();
        let found = lines.find(|line| line.as_ref().is_ok_and(|line| line.contains(part)));
        assert!(found.is_some(), "it ended without the output {part:?}");
    }

    fn check_sigterm(mut self) {
        let pid = self.0.id().to_string();
        let sent = Command::new("kill").args(["-TERM", &pid]).status();
        assert!(sent.expect("kill runs").success());
        assert_eq!(self.0.wait().expect("started here").code(), Some(0));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

const SIGNAL: &str = "PUT /bundles/01dd0af?isStarted=true HTTP/1.1\r\n";

#[test]
fn the_shell_sample_signals_its_start_and_ends_on_sigterm() {
    let folder = root().join("bundles/hello-shell");
    check_valid(&folder);
    if !have("curl", "curl") {
        return;
    }
    let (line, mut running) = signal_of(Command::new(folder.join("hello/bin/hello")));
    assert_eq!(line, SIGNAL);
    running.wait_output("hello from 127.0.0.1; the others: none");
    running.check_sigterm();
}

#[test]
fn the_python_sample_signals_its_start_and_ends_on_sigterm() {
    let folder = root().join("bundles/hello-python");
    check_valid(&folder);
    if !have("python3", "python3") {
        return;
    }
    let (line, running) = signal_of(Command::new(folder.join("hello/bin/hello.py")));
    assert_eq!(line, SIGNAL);
    running.check_sigterm();
}

#[test]
fn the_image_sample_is_valid_with_its_reproducible_image() {
    if !have("busybox", "busybox-static") {
        return;
    }
    let sample = root().join("bundles/hello-image");
    let folder = tempfile::tempdir().expect("a folder");
    let make = |name: &str| {
        let ran = Command::new(sample.join("make-image"))
            .arg(folder.path().join(name).join("hello"))
            .status();
        assert!(ran.expect("it runs").success());
        std::fs::copy(sample.join("bundle.conf"), folder.path().join(name).join("bundle.conf"))
            .expect("copied");
        std::fs::read(folder.path().join(name).join("hello/index.json")).expect("written")
    };
    assert_eq!(make("one"), make("two"), "the image is not reproducible");
    check_valid(&folder.path().join("one"));
}

#[test]
fn the_descriptors_of_chirper_are_valid() {
    let bndl = program("bndl");
    for service in ["friend", "chirp", "activity", "front-end"] {
        let conf = root().join("bundles/chirper").join(service).join("bundle.conf");
        let ran = Command::new(&bndl).arg("validate").arg(&conf).output();
        let ran = ran.expect("bndl runs");
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert!(ran.status.success() && output.is_empty(), "{}: {output}", conf.display());
    }
}

fn cluster() -> Cluster {
    Cluster::with(2, &["conduct.ingress.enabled=on"])
}

/// Waits until the ingress has a route for this path. Returns the response.
fn wait_response(cluster: &Cluster, path: &str) -> String {
    let ingress = (cluster[1].ip(), 9000).into();
    eventually("the ingress reaches the service", || {
        let response = http::request(ingress, "GET", path, &[], b"")?;
        match response.status {
            200 => Ok(response.text()),
            status => Err(format!("{status}: {}", response.text())),
        }
    })
}

#[test]
fn an_instance_of_the_shell_sample_knows_the_other_one() {
    if !have("curl", "curl") {
        return;
    }
    let cluster = cluster();
    let id = cluster.load(0, &Bundle::sample(cluster.folder(), "hello-shell"));
    cluster.run(0, &id, 2);
    eventually("one instance knows the other", || {
        let logs = run(&mut cluster[1].conduct(&["logs", "hello-shell", "-n", "50"]));
        let lines = logs.ok();
        let alone = lines.contains("the others: none");
        let knows_other = lines.contains("the others: 127.");
        holds(alone && knows_other, lines.to_owned())
    });
    cluster.run(0, &id, 0);
}

#[test]
fn the_python_sample_responds_through_the_ingress_and_the_locator() {
    if !have("python3", "python3") || !have("curl", "curl") {
        return;
    }
    let cluster = cluster();
    let id = cluster.load(0, &Bundle::sample(cluster.folder(), "hello-python"));
    cluster.run(0, &id, 2);
    let greeting = wait_response(&cluster, "/hello");
    assert!(greeting.to_lowercase().contains("hello"), "{greeting}");
    let locator = format!("http://{}:9008/services/hello", cluster[1].ip());
    let located = run(Command::new("curl").args(["-sSfL", &locator]));
    assert!(located.ok().to_lowercase().contains("hello"), "{located:?}");
}

#[test]
fn the_image_sample_responds_through_the_ingress() {
    let tools = [("runc", "runc"), ("busybox", "busybox-static")];
    if !tools.iter().all(|(tool, package)| have(tool, package)) {
        return;
    }
    // The instance can be on the other node.
    let tunnel = std::fs::File::open("/dev/net/tun");
    if !conduct_tests::tools::have_that(tunnel.is_ok(), "it needs /dev/net/tun") {
        return;
    }
    let cluster = cluster();
    let id = cluster.load(0, &Bundle::sample(cluster.folder(), "hello-image"));
    cluster.run(0, &id, 1);
    let page = wait_response(&cluster, "/hello-image/");
    assert!(page.contains("<h1>Hello from an image</h1>"), "{page}");
}
