//! Hostile requests: other origins, request smuggling, huge headers.

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use conduct_tests::http::{Connection, request};
use conduct_tests::tools::have;
use conduct_tests::{Addresses, Bundle, Cluster, Node, eventually, holds, run};

fn status(node: &Node, method: &str, path: &str, headers: &[(&str, &str)]) -> u16 {
    let response = request(node.control(), method, path, headers, b"");
    response.unwrap_or_else(|error| panic!("{error}")).status
}

#[test]
fn requests_of_web_pages_and_for_other_host_names_are_refused() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    cluster.load(0, &Bundle::web(cluster.folder(), "hello"));
    let own = node.control().to_string();
    let bare = node.ip().to_string();
    for host in [own.as_str(), &bare, "localhost:9005"] {
        assert_eq!(status(node, "GET", "/v2/bundles", &[("Host", host)]), 200, "{host}");
    }
    for host in ["evil.example", "evil.example:9005", "127.0.0.1.evil.example"] {
        for path in ["/v2/bundles", "/healthz", "/nothing"] {
            assert_eq!(status(node, "GET", path, &[("Host", host)]), 421, "{host} {path}");
        }
    }
    for headers in [
        [("Origin", "http://evil.example")],
        [("Origin", "null")],
        [("Sec-Fetch-Site", "cross-site")],
    ] {
        let path = "/v2/bundles/hello?scale=1";
        assert_eq!(status(node, "PUT", path, &headers), 403, "{headers:?}");
        assert_eq!(status(node, "DELETE", "/v2/bundles/hello", &headers), 403, "{headers:?}");
    }
    let form = [("Content-Type", "text/plain")];
    assert_eq!(status(node, "POST", "/v2/bundles", &form), 400);
    let list = node.get("/v2/bundles").expect("a response");
    assert_eq!(list.json()[0].get("bundleScale"), None, "a refused request had an effect");
    assert_eq!(list.header("access-control-allow-origin"), None);
    assert_eq!(list.header("x-content-type-options"), Some("nosniff"));
    let policy = list.header("content-security-policy").unwrap_or_default();
    assert!(policy.starts_with("default-src 'none'"), "{policy}");
}

#[test]
fn an_ambiguous_request_is_refused_and_nothing_after_it_is_read() {
    let cluster = Cluster::start(1);
    let control = cluster[0].control();
    let second = "GET /v2/members HTTP/1.1\r\nHost: localhost\r\n\r\n";
    for (what, head) in [
        ("two kinds of length", "Content-Length: 4\r\nTransfer-Encoding: chunked\r\n"),
        ("two lengths", "Content-Length: 4\r\nContent-Length: 5\r\n"),
        ("a signed length", "Content-Length: +5\r\n"),
        ("an unknown coding", "Transfer-Encoding: xchunked\r\n"),
        ("a folded header", "X-A: b\r\n c\r\n"),
        ("a blank before the colon", "Content-Length : 4\r\n"),
    ] {
        let mut connection = Connection::open(control).expect("a connection");
        let text =
            format!("POST /v2/bundles HTTP/1.1\r\nHost: localhost\r\n{head}\r\n0\r\n\r\n{second}");
        connection.send(text.as_bytes()).expect("sent");
        let response = connection.response().expect("a response");
        assert_eq!(response.status, 400, "{what}: {}", response.text());
        let mut rest = Vec::new();
        match connection.socket().read_to_end(&mut rest) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{what}"),
        }
        let rest = String::from_utf8_lossy(&rest);
        assert!(!rest.contains("HTTP/1.1"), "{what}: a second request was read: {rest}");
    }
}

#[test]
fn a_request_after_an_upgrade_header_is_checked_or_not_served() {
    let cluster = Cluster::start(1);
    let ip = cluster[0].ip();
    for port in [9005, 9007, 9008] {
        let mut connection = Connection::open((ip, port).into()).expect("a connection");
        let text = "GET /1 HTTP/1.1\r\nHost: localhost\r\nUpgrade: x\r\n\r\n\
                    POST /2 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\n\
                    Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
        connection.send(text.as_bytes()).expect("sent");
        let first = connection.response().expect("a response");
        assert_eq!(first.status, 404, "{port}: {}", first.text());
        // The control API can switch to a session, so it closes the connection when it does not.
        if port == 9005 {
            assert!(connection.response().is_err());
            continue;
        }
        let second = connection.response().expect("a response");
        assert_eq!(second.status, 400, "{port}: {}", second.text());
    }
}

#[test]
fn request_headers_have_limits_for_size_number_and_time() {
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let long = "x".repeat(20_000);
    assert_eq!(status(node, "GET", &format!("/v2/bundles/{long}"), &[]), 431);
    assert_eq!(status(node, "GET", "/v2/bundles", &[("X-Long", &long)]), 431);
    let many: Vec<(String, &str)> = (0..80).map(|at| (format!("X-{at}"), "1")).collect();
    let many: Vec<(&str, &str)> =
        many.iter().map(|(name, value)| (name.as_str(), *value)).collect();
    assert_eq!(status(node, "GET", "/v2/bundles", &many), 431);

    let begun = Instant::now();
    let mut slow: Vec<Connection> =
        (0..100).map(|_| Connection::open(node.control()).expect("a connection")).collect();
    for connection in &mut slow {
        connection.send(b"GET /v2/bundles HTTP/1.1\r\nHost: loc").expect("sent");
    }
    assert_eq!(status(node, "GET", "/v2/bundles", &[]), 200, "other requests are served");
    for connection in &slow {
        let mut rest = Vec::new();
        // There can be a response. Only the end matters.
        let ended = connection.socket().read_to_end(&mut rest);
        assert!(ended.is_ok_and(|_| begun.elapsed() < Duration::from_secs(25)));
    }
}

#[test]
fn output_of_instances_cannot_control_a_terminal_or_imitate_events() {
    let cluster = Cluster::start(1);
    let program = "import sys\nprint('a\\x1b[31mred\\x1b]0;title\\x07\\rb', flush=True)\n\
                   print('event: bundleErrorOccurred', flush=True)\nsys.exit(0)\n";
    let evil = Bundle::python(cluster.folder(), "evil", program, "");
    let id = cluster.load(0, &evil);
    let path = format!("/v2/bundles/{id}?scale=1");
    assert_eq!(status(&cluster[0], "PUT", &path, &[]), 200);
    let shown = eventually("the log has its lines", || {
        let ran = run(&mut cluster[0].conduct(&["logs", "evil"]));
        if ran.stdout.contains("red") { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    assert!(shown.chars().all(|c| c == '\n' || !c.is_control()), "{shown:?}");
    let path = "/v2/bundles/evil/logs?follow=true&count=10";
    let mut lines = conduct_tests::http::Events::open(cluster[0].control(), path, &[]);
    let lines = lines.as_mut().expect("a stream");
    for _ in 0..2 {
        let event = lines.next_event().expect("a line");
        assert_eq!(event.name, "line", "{event:?}");
    }
}

/// HAProxy in front of the control API of a node.
struct Proxy {
    address: std::net::SocketAddr,
    process: std::process::Child,
    _addresses: Addresses,
}

impl Proxy {
    fn start(node: &Node) -> Proxy {
        let addresses = Addresses::reserve();
        let address = (addresses.ip(1), 9005).into();
        let conf = format!(
            "defaults\n mode http\n timeout connect 5s\n timeout client 5s\n timeout server 5s\n\
             frontend all\n bind {address}\n default_backend node\n\
             backend node\n server node {}\n",
            node.control()
        );
        let file = node.folder().join("front.cfg");
        std::fs::write(&file, conf).expect("a file");
        let mut haproxy = std::process::Command::new("haproxy");
        let process = haproxy.arg("-db").arg("-f").arg(&file).spawn();
        let proxy = Proxy { address, process: process.expect("it starts"), _addresses: addresses };
        eventually("the proxy responds", || {
            let response = request(address, "GET", "/healthz", &[("Host", "localhost")], b"")?;
            holds(response.status == 200, response.text())
        });
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn no_request_can_be_smuggled_through_a_proxy() {
    if !have("haproxy", "haproxy") {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster[0];
    let id = cluster.load(0, &Bundle::web(cluster.folder(), "hello"));
    let proxy = Proxy::start(node);
    // One of the two programs could see the end of the first request here, and the other not.
    let smuggled = format!("PUT /v2/bundles/{id}?scale=1 HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let length = smuggled.len() + 5;
    for head in [
        format!("Content-Length: {length}\r\nTransfer-Encoding: chunked\r\n"),
        format!("Transfer-Encoding: chunked\r\nContent-Length: {length}\r\n"),
        format!("Content-Length: {length}\r\nTransfer-Encoding: xchunked\r\n"),
        format!("Content-Length: {length}\r\nTransfer-Encoding : chunked\r\n"),
        format!("Content-Length: {length}\r\nX: y\r\n Transfer-Encoding: chunked\r\n"),
        format!("Content-Length: {length}\r\nTransfer-Encoding: \x0bchunked\r\n"),
        format!("Content-Length: 0\r\nContent-Length: {length}\r\n"),
        "Content-Length: +0\r\n".to_owned(),
    ] {
        let mut connection = Connection::open(proxy.address).expect("a connection");
        let text = format!(
            "POST /v2/bundles HTTP/1.1\r\nHost: localhost\r\n{head}\r\n0\r\n\r\n{smuggled}"
        );
        connection.send(text.as_bytes()).expect("sent");
        let response = connection.response().expect("a response");
        assert!(response.status >= 400, "{head:?}: {}", response.text());
    }
    let list = node.json("/v2/bundles").expect("a list");
    assert_eq!(list[0].get("bundleScale"), None, "a smuggled request had an effect");
    // A normal request passes.
    let (path, host) = (format!("/v2/bundles/{id}?scale=0"), [("Host", "localhost")]);
    let response = request(proxy.address, "PUT", &path, &host, b"").expect("a response");
    assert_eq!(response.status, 200, "{}", response.text());
}
