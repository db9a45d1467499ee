//! Tests routing changes with requests in flight, and when a change is reported as applied.

use std::time::{Duration, Instant};

use conduct_ingress::{Ports, Settings};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::client::{connect_when_open, fetch, get, read_head, with_timeout};
use crate::instance::Instance;
use crate::options::with_options;
use crate::proxy::{free_port, settings, start_ingress, start_ingress_without_routes};
use crate::samples::endpoint;

#[tokio::test]
async fn routing_changes_take_effect_immediately() {
    let one = Instance::start("one").await;
    let two = Instance::start("two").await;
    let ingress =
        start_ingress(&[endpoint("shop", &["path-beg=/"], &[one.address])], settings()).await;
    assert_eq!(get(ingress.http, "/").await.line("instance "), Some("one"));

    // Take the fastest of several changes, to filter out noise from other load on the host.
    let mut fastest = Duration::MAX;
    for (version, instance) in (2..).zip([&two, &one, &two, &one, &two]) {
        let started_at = Instant::now();
        ingress.publish(version, &[endpoint("shop", &["path-beg=/"], &[instance.address])]);
        ingress.wait_until_applied(version).await;
        fastest = fastest.min(started_at.elapsed());
    }
    assert!(fastest < Duration::from_millis(200), "{fastest:?}");

    let before = one.requests().len();
    for _ in 0..10 {
        assert_eq!(get(ingress.http, "/").await.line("instance "), Some("two"));
    }
    assert_eq!(one.requests().len(), before);
}

#[tokio::test]
async fn early_clients_wait_for_the_first_routing() {
    let one = Instance::start("one").await;
    let port = free_port();
    let ingress = start_ingress_without_routes(settings());
    ingress.listen([port.port()]);
    assert_eq!(get(ingress.status, "/status").await.status, 503);

    let early = [ingress.http, port].map(|address| tokio::spawn(get(address, "/")));
    let tcp = format!("tcp={}", port.port());
    let rules = ["path-beg=/", &tcp];
    ingress.publish(1, &[endpoint("shop", &rules, &[one.address])]);

    for client in early {
        assert_eq!(with_timeout(client).await.unwrap().line("instance "), Some("one"));
    }
    assert_eq!(get(ingress.status, "/status").await.status, 200);
}

#[tokio::test]
async fn routing_is_reported_as_applied_only_after_removed_instances_drain() {
    let port = free_port();
    for rule in ["path-beg=/", &format!("tcp={}", port.port())] {
        let one = Instance::start("one").await;
        let two = Instance::start("two").await;
        let mut settings = settings();
        settings.limits.drain_time_max = Duration::from_secs(600);
        let ingress = start_ingress(&[endpoint("shop", &[rule], &[one.address])], settings).await;
        let address = if rule.starts_with("tcp") { port } else { ingress.http };

        let mut socket = connect_when_open(address).await;
        let partial_request =
            b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nConnection: close\r\n\r\n1";
        socket.write_all(partial_request).await.unwrap();
        with_timeout(async {
            while one.requests().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;

        ingress.publish(2, &[endpoint("shop", &[rule], &[two.address])]);
        with_timeout(async { while get(address, "/").await.line("instance ") != Some("two") {} })
            .await;
        assert_eq!(
            *ingress.ingress.applied_version().borrow(),
            1,
            "{rule}: the request is still in flight"
        );

        socket.write_all(b"2").await.unwrap();
        assert!(read_head(&mut socket).await.starts_with("HTTP/1.1 200"));
        drop(socket);
        ingress.wait_until_applied(2).await;
    }
}

#[tokio::test]
async fn endless_stream_does_not_block_draining() {
    let one = Instance::start("one").await;
    let two = Instance::start("two").await;
    let ingress =
        start_ingress(&[endpoint("shop", &["path-beg=/"], &[one.address])], settings()).await;
    let mut socket = TcpStream::connect(ingress.http).await.unwrap();
    socket.write_all(b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    read_head(&mut socket).await;

    let started_at = Instant::now();
    ingress.publish(2, &[endpoint("shop", &["path-beg=/"], &[two.address])]);
    ingress.wait_until_applied(2).await;
    let waited = started_at.elapsed();
    assert!(waited > Duration::from_secs(1) && waited < Duration::from_secs(2), "{waited:?}");
}

#[tokio::test]
async fn no_request_fails_while_instances_are_added_and_removed() {
    let mut instances = Vec::new();
    for name in ["a", "b", "c", "d"] {
        instances.push(Instance::start(name).await);
    }
    let ingress =
        start_ingress(&[endpoint("shop", &["path-beg=/"], &[instances[0].address])], settings())
            .await;

    let address = ingress.http;
    let tasks = (0..4).map(|number| {
        tokio::spawn(async move {
            for _ in 0..300 {
                let method = if number % 2 == 0 { "GET" } else { "POST" };
                let response = fetch(address, method, "a", "/").await;
                assert_eq!(response.status, 200, "{response:?}");
            }
        })
    });
    let clients: Vec<_> = tasks.collect();

    let mut version = 2;
    while !clients.iter().all(tokio::task::JoinHandle::is_finished) {
        let count = 1 + (version as usize) % 4;
        let from = (version as usize) % (5 - count);
        let servers: Vec<_> =
            instances[from..from + count].iter().map(|instance| instance.address).collect();
        ingress.publish(version, &[endpoint("shop", &["path-beg=/"], &servers)]);
        ingress.wait_until_applied(version).await;
        version += 1;
    }

    for client in clients {
        client.await.unwrap();
    }
    assert!(version > 10, "too few routing changes: {version}");
}

#[tokio::test]
async fn tcp_ports_follow_their_rules_and_bind_failures_are_reported_and_retried() {
    let blocker = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = free_port();
    let busy_port = blocker.local_addr().unwrap();
    let one = Instance::start("one").await;
    let rules = [format!("tcp={}", port.port()), format!("tcp={}", busy_port.port())];
    let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
    let ingress = start_ingress(&[endpoint("raw", &rules, &[one.address])], settings()).await;

    assert_eq!(get(port, "/").await.line("instance "), Some("one"));
    let status = get(ingress.status, "/status").await;
    let failed = format!("\"failedPorts\":[{{\"port\":{}", busy_port.port());
    assert!(status.text.contains(&failed), "{status:?}");

    drop(blocker);
    ingress.listen([port.port(), busy_port.port()]);
    with_timeout(async {
        while TcpStream::connect(busy_port).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;

    ingress.publish(2, &[endpoint("raw", &["path-beg=/"], &[one.address])]);
    with_timeout(async {
        while TcpStream::connect(port).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn status_page_reports_readiness_and_route_conflicts() {
    let one = Instance::start("one").await;
    let endpoints = [
        endpoint("early", &["path-beg=/a"], &[one.address]),
        endpoint("late", &["path-beg=/a"], &[one.address]),
    ];
    let ingress = start_ingress(&endpoints, settings()).await;

    let status = get(ingress.status, "/status").await;
    assert_eq!(status.status, 200);
    assert!(status.text.contains("\"configured\":true"), "{status:?}");
    assert!(status.text.contains("not to late/web"), "{status:?}");
    assert_eq!(get(ingress.status, "/").await.status, 404);
    assert_eq!(fetch(ingress.status, "POST", "a", "/status").await.status, 405);
}

#[tokio::test]
async fn proxy_protocol_is_accepted_and_sent_when_configured() {
    let one = Instance::start("one").await;
    let raw = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = free_port();
    let rule = format!("tcp={}", port.port());
    let endpoints = [
        endpoint("shop", &["path-beg=/"], &[one.address]),
        endpoint("raw", &[&rule], &[raw.local_addr().unwrap()]),
    ];
    let settings = Settings {
        accept_proxy: vec!["127.0.0.1".parse().unwrap()],
        send_proxy: [port.port().try_into().unwrap()].into(),
        ..settings()
    };
    let ingress = start_ingress(&endpoints, settings).await;

    with_timeout(async {
        let header = b"PROXY TCP4 203.0.113.7 203.0.113.1 50000 443\r\n";
        let mut socket = TcpStream::connect(ingress.http).await.unwrap();
        socket.write_all(header).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        socket.write_all(request).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        assert!(response.contains("x-forwarded-for: 203.0.113.7"), "{response}");

        let mut headerless = TcpStream::connect(ingress.http).await.unwrap();
        headerless.write_all(request).await.unwrap();
        let mut output = Vec::new();
        // The read may fail with a connection reset.
        let _ = headerless.read_to_end(&mut output).await;
        assert_eq!(output, b"", "a connection without a PROXY header must be rejected");

        let mut socket = connect_when_open(port).await;
        socket.write_all(header).await.unwrap();
        socket.write_all(b"hello").await.unwrap();
        let (mut instance, _) = raw.accept().await.unwrap();
        let mut received = vec![0; 28 + 5];
        instance.read_exact(&mut received).await.unwrap();
        let parsed = conduct_io::listener::proxy_protocol::parse(&received).unwrap().unwrap();
        assert_eq!(parsed.addresses.unwrap().source, "203.0.113.7:50000".parse().unwrap());
        assert_eq!(&received[parsed.bytes..], b"hello");
    })
    .await;
}

#[tokio::test]
async fn connections_outlive_their_listener_until_closed_explicitly() {
    let one = Instance::start("one").await;
    let ingress =
        start_ingress(&[endpoint("shop", &["path-beg=/"], &[one.address])], settings()).await;
    let mut socket = TcpStream::connect(ingress.http).await.unwrap();
    let mut send_request = async || {
        socket.write_all(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        with_timeout(read_head(&mut socket)).await
    };
    send_request().await;

    *ingress.ports.lock().unwrap() = Ports::default();
    ingress.ingress.set_ports(Ports::default());
    with_timeout(async { while TcpStream::connect(ingress.http).await.is_ok() {} }).await;
    assert!(!send_request().await.contains("connection: close"));

    ingress.ingress.close_connections();
    assert!(send_request().await.contains("connection: close"));
    with_timeout(ingress.ingress.wait_until_drained()).await;
}

#[tokio::test]
async fn requests_are_queued_during_replacement_within_size_and_time_limits() {
    let one = Instance::start("one").await;
    let port = free_port();
    let rules = ["path-beg=/", &format!("tcp={}", port.port())];
    let mut awaited = endpoint("shop", &rules, &[]);
    awaited.is_wanted = true;
    awaited.is_awaited = true;
    let mut small_queue = settings();
    small_queue.limits.waiting_max = 4;
    let ingress = start_ingress(std::slice::from_ref(&awaited), small_queue).await;

    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..5 {
        clients.spawn(fetch(ingress.http, "POST", "a", "/"));
    }
    assert_eq!(clients.join_next().await.unwrap().unwrap().status, 503);

    ingress.publish(2, &[endpoint("shop", &rules, &[one.address])]);
    assert!(clients.join_all().await.iter().all(|response| response.status == 200));

    ingress.publish(3, std::slice::from_ref(&awaited));
    ingress.wait_until_applied(3).await;
    let mut socket = TcpStream::connect(port).await.unwrap();
    socket.write_all(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    // No response may arrive while the connection is queued.
    assert!(tokio::time::timeout(Duration::from_millis(200), socket.read_u8()).await.is_err());
    ingress.publish(4, &[endpoint("shop", &rules, &[one.address])]);
    assert!(with_timeout(read_head(&mut socket)).await.starts_with("HTTP/1.1 200"));

    let mut short_timeout = settings();
    short_timeout.limits.waiting_time_max = Duration::from_millis(100);
    assert_eq!(get(start_ingress(&[awaited], short_timeout).await.http, "/").await.status, 503);
}

#[tokio::test]
async fn a_request_that_outlives_the_only_instance_goes_to_its_replacement() {
    let old = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let new = Instance::start("new").await;
    let shop = |instances: &[_]| endpoint("shop", &["path-beg=/"], instances);
    let mut no_drain = settings();
    no_drain.limits.drain_time_max = Duration::ZERO;
    let ingress = start_ingress(&[shop(&[old.local_addr().unwrap()])], no_drain).await;

    let mut request = tokio::spawn(get(ingress.http, "/"));
    let (mut socket, _) = with_timeout(old.accept()).await.unwrap();
    with_timeout(read_head(&mut socket)).await;

    let mut awaited = shop(&[]);
    awaited.is_wanted = true;
    awaited.is_awaited = true;
    ingress.publish(2, &[awaited]);
    ingress.wait_until_applied(2).await;
    drop((old, socket));
    // No response may arrive while the request is queued.
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut request).await.is_err());

    ingress.publish(3, &[shop(&[new.address])]);
    assert_eq!(request.await.unwrap().line("instance "), Some("new"));
}

#[tokio::test]
async fn a_retry_does_not_bypass_protection_that_was_added_in_the_meantime() {
    let new = Instance::start("new").await;
    for path in ["/admin", "/ADMIN"] {
        let old = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = endpoint("shop", &["path-beg=/"], &[old.local_addr().unwrap()]);
        let mut no_drain = settings();
        no_drain.limits.drain_time_max = Duration::ZERO;
        let ingress = start_ingress(&[open], no_drain).await;
        let request = tokio::spawn(get(ingress.http, path));
        let socket = accept_request(&old).await;

        let rules =
            [("path-beg=/", json!({})), ("path-beg=/admin", json!({"allow": ["10.0.0.1"]}))];
        ingress.publish(2, &[with_options(&rules, &[new.address])]);
        ingress.wait_until_applied(2).await;
        drop((old, socket));
        assert_eq!(request.await.unwrap().status, 503);
    }
    assert_eq!(new.requests(), [""; 0]);
}

#[tokio::test]
async fn a_retry_reaches_a_replacement_at_the_same_address() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let shop = [endpoint("shop", &["path-beg=/"], &[listener.local_addr().unwrap()])];
    let mut no_drain = settings();
    no_drain.limits.drain_time_max = Duration::ZERO;
    let ingress = start_ingress(&shop, no_drain).await;
    let request = tokio::spawn(get(ingress.http, "/"));
    drop(accept_request(&listener).await);
    let last_attempt = accept_request(&listener).await;

    ingress.publish(2, &[]);
    ingress.wait_until_applied(2).await;
    ingress.publish(3, &shop);
    ingress.wait_until_applied(3).await;
    drop(last_attempt);

    let mut socket = accept_request(&listener).await;
    socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    assert_eq!(request.await.unwrap().status, 204);
}

/// Accepts a connection and reads its request. Skips reachability probes, which send nothing.
async fn accept_request(listener: &TcpListener) -> TcpStream {
    with_timeout(async {
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            if socket.read_u8().await.is_ok() {
                read_head(&mut socket).await;
                return socket;
            }
        }
    })
    .await
}
