//! Routes that change while requests are under way, and the word that they have changed.

use std::time::{Duration, Instant};

use conduct_ingress::{Ports, Settings};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::client::{ask, connect_when_open, get, head, within};
use crate::instance::Instance;
use crate::proxy::{embedded, embedded_without_routes, free_port, settings};
use crate::samples::endpoint;

#[tokio::test]
async fn a_new_instance_gets_requests_at_once_and_one_that_left_gets_none() {
    let (one, two) = (Instance::start("one").await, Instance::start("two").await);
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[one.at])], settings()).await;
    assert_eq!(get(ingress.http, "/").await.line("instance "), Some("one"));
    // What the machine does besides is not what is measured: of some changes the quickest counts.
    let mut quickest = Duration::MAX;
    for (version, instance) in (2..).zip([&two, &one, &two, &one, &two]) {
        let begun = Instant::now();
        ingress.publish(version, &[endpoint("shop", &["path-beg=/"], &[instance.at])]);
        ingress.wait_until_applied(version).await;
        quickest = quickest.min(begun.elapsed());
    }
    assert!(quickest < Duration::from_millis(200), "{quickest:?}");
    let before = one.seen().len();
    for _ in 0..10 {
        assert_eq!(get(ingress.http, "/").await.line("instance "), Some("two"));
    }
    assert_eq!(one.seen().len(), before);
}

#[tokio::test]
async fn callers_that_come_before_the_first_routing_wait_for_it() {
    let one = Instance::start("one").await;
    let port = free_port();
    let ingress = embedded_without_routes(settings());
    ingress.listen([port.port()]);
    assert_eq!(get(ingress.status, "/status").await.status, 503);
    let early = [ingress.http, port].map(|at| tokio::spawn(get(at, "/")));
    let tcp = format!("tcp={}", port.port());
    let rules = ["path-beg=/", &tcp];
    ingress.publish(1, &[endpoint("shop", &rules, &[one.at])]);
    for caller in early {
        assert_eq!(within(caller).await.unwrap().line("instance "), Some("one"));
    }
    assert_eq!(get(ingress.status, "/status").await.status, 200);
}

#[tokio::test]
async fn it_is_said_that_an_instance_is_out_once_its_last_request_is_answered() {
    let port = free_port();
    for rule in ["path-beg=/", &format!("tcp={}", port.port())] {
        let (one, two) = (Instance::start("one").await, Instance::start("two").await);
        let mut settings = settings();
        settings.limits.drain_time_max = Duration::from_secs(600);
        let ingress = embedded(&[endpoint("shop", &[rule], &[one.at])], settings).await;
        let at = if rule.starts_with("tcp") { port } else { ingress.http };
        let mut socket = connect_when_open(at).await;
        let half = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nConnection: close\r\n\r\n1";
        socket.write_all(half).await.unwrap();
        within(async {
            while one.seen().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        ingress.publish(2, &[endpoint("shop", &[rule], &[two.at])]);
        within(async { while get(at, "/").await.line("instance ") != Some("two") {} }).await;
        assert_eq!(
            *ingress.ingress.applied().borrow(),
            1,
            "{rule}: its request is not answered yet"
        );
        socket.write_all(b"2").await.unwrap();
        assert!(head(&mut socket).await.starts_with("HTTP/1.1 200"));
        drop(socket);
        ingress.wait_until_applied(2).await;
    }
}

#[tokio::test]
async fn a_stream_without_end_does_not_keep_an_instance_for_ever() {
    let (one, two) = (Instance::start("one").await, Instance::start("two").await);
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[one.at])], settings()).await;
    let mut socket = TcpStream::connect(ingress.http).await.unwrap();
    socket.write_all(b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    head(&mut socket).await;
    let begun = Instant::now();
    ingress.publish(2, &[endpoint("shop", &["path-beg=/"], &[two.at])]);
    ingress.wait_until_applied(2).await;
    let waited = begun.elapsed();
    assert!(waited > Duration::from_secs(1) && waited < Duration::from_secs(2), "{waited:?}");
}

#[tokio::test]
async fn no_request_fails_while_instances_come_and_go() {
    let mut instances = Vec::new();
    for name in ["a", "b", "c", "d"] {
        instances.push(Instance::start(name).await);
    }
    let ingress =
        embedded(&[endpoint("shop", &["path-beg=/"], &[instances[0].at])], settings()).await;
    let at = ingress.http;
    let callers = (0..4).map(|number| {
        tokio::spawn(async move {
            for _ in 0..300 {
                let method = if number % 2 == 0 { "GET" } else { "POST" };
                let answer = ask(at, method, "a", "/").await;
                assert_eq!(answer.status, 200, "{answer:?}");
            }
        })
    });
    let callers: Vec<_> = callers.collect();
    let mut version = 2;
    while !callers.iter().all(tokio::task::JoinHandle::is_finished) {
        let count = 1 + (version as usize) % 4;
        let from = (version as usize) % (5 - count);
        let servers: Vec<_> = instances[from..from + count].iter().map(|i| i.at).collect();
        ingress.publish(version, &[endpoint("shop", &["path-beg=/"], &servers)]);
        ingress.wait_until_applied(version).await;
        version += 1;
    }
    for caller in callers {
        caller.await.unwrap();
    }
    assert!(version > 10, "there were changes: {version}");
}

#[tokio::test]
async fn a_port_opens_and_closes_with_its_rule_and_one_that_is_taken_is_told_and_tried_again() {
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, rival) = (free_port(), taken.local_addr().unwrap());
    let one = Instance::start("one").await;
    let rules = [format!("tcp={}", port.port()), format!("tcp={}", rival.port())];
    let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
    let ingress = embedded(&[endpoint("raw", &rules, &[one.at])], settings()).await;
    assert_eq!(get(port, "/").await.line("instance "), Some("one"));
    let status = get(ingress.status, "/status").await;
    let failed = format!("\"failedPorts\":[{{\"port\":{}", rival.port());
    assert!(status.text.contains(&failed), "{status:?}");
    drop(taken);
    ingress.listen([port.port(), rival.port()]);
    within(async {
        while TcpStream::connect(rival).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    ingress.publish(2, &[endpoint("raw", &["path-beg=/"], &[one.at])]);
    within(async {
        while TcpStream::connect(port).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn the_status_tells_load_balancers_that_there_are_routes_and_what_clashes() {
    let one = Instance::start("one").await;
    let endpoints = [
        endpoint("early", &["path-beg=/a"], &[one.at]),
        endpoint("late", &["path-beg=/a"], &[one.at]),
    ];
    let ingress = embedded(&endpoints, settings()).await;
    let status = get(ingress.status, "/status").await;
    assert_eq!(status.status, 200);
    assert!(status.text.contains("\"configured\":true"), "{status:?}");
    assert!(status.text.contains("not to late/web"), "{status:?}");
    assert_eq!(get(ingress.status, "/").await.status, 404);
    assert_eq!(ask(ingress.status, "POST", "a", "/status").await.status, 405);
}

#[tokio::test]
async fn the_proxy_protocol_tells_who_called_and_passes_it_on_where_that_is_asked() {
    let one = Instance::start("one").await;
    let raw = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = free_port();
    let rule = format!("tcp={}", port.port());
    let endpoints = [
        endpoint("shop", &["path-beg=/"], &[one.at]),
        endpoint("raw", &[&rule], &[raw.local_addr().unwrap()]),
    ];
    let settings = Settings {
        accept_proxy: true,
        send_proxy: [port.port().try_into().unwrap()].into(),
        ..settings()
    };
    let ingress = embedded(&endpoints, settings).await;
    within(async {
        let header = b"PROXY TCP4 203.0.113.7 203.0.113.1 50000 443\r\n";
        let mut socket = TcpStream::connect(ingress.http).await.unwrap();
        socket.write_all(header).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        socket.write_all(request).await.unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.unwrap();
        assert!(answer.contains("x-forwarded-for: 203.0.113.7"), "{answer}");

        let mut without = TcpStream::connect(ingress.http).await.unwrap();
        without.write_all(request).await.unwrap();
        let mut nothing = Vec::new();
        // It may be cut off before it has read everything.
        let _ = without.read_to_end(&mut nothing).await;
        assert_eq!(nothing, b"", "who does not say who called is refused");

        let mut socket = connect_when_open(port).await;
        socket.write_all(header).await.unwrap();
        socket.write_all(b"hello").await.unwrap();
        let (mut instance, _) = raw.accept().await.unwrap();
        let mut seen = vec![0; 28 + 5];
        instance.read_exact(&mut seen).await.unwrap();
        let parsed = conduct_io::listener::proxy_protocol::parse(&seen).unwrap().unwrap();
        assert_eq!(parsed.ends.unwrap().source, "203.0.113.7:50000".parse().unwrap());
        assert_eq!(&seen[parsed.bytes..], b"hello");
    })
    .await;
}

#[tokio::test]
async fn without_ports_connections_go_on_until_they_are_told_to_close() {
    let one = Instance::start("one").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[one.at])], settings()).await;
    let mut socket = TcpStream::connect(ingress.http).await.unwrap();
    let mut ask_again = async || {
        socket.write_all(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
        within(head(&mut socket)).await
    };
    ask_again().await;
    *ingress.ports.lock().unwrap() = Ports::default();
    ingress.ingress.set_ports(Ports::default());
    within(async { while TcpStream::connect(ingress.http).await.is_ok() {} }).await;
    assert!(!ask_again().await.contains("connection: close"));
    ingress.ingress.close_connections();
    assert!(ask_again().await.contains("connection: close"));
    within(ingress.ingress.ended()).await;
}

#[tokio::test]
async fn callers_wait_for_an_instance_that_is_replaced_but_not_all_and_not_for_ever() {
    let (one, port) = (Instance::start("one").await, free_port());
    let rules = ["path-beg=/", &format!("tcp={}", port.port())];
    let mut awaited = endpoint("shop", &rules, &[]);
    (awaited.is_wanted, awaited.is_awaited) = (true, true);
    let mut few = settings();
    few.limits.waiting_max = 4;
    let ingress = embedded(std::slice::from_ref(&awaited), few).await;
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..5 {
        callers.spawn(ask(ingress.http, "POST", "a", "/"));
    }
    assert_eq!(callers.join_next().await.unwrap().unwrap().status, 503);
    ingress.publish(2, &[endpoint("shop", &rules, &[one.at])]);
    assert!(callers.join_all().await.iter().all(|it| it.status == 200));

    ingress.publish(3, std::slice::from_ref(&awaited));
    ingress.wait_until_applied(3).await;
    let mut socket = TcpStream::connect(port).await.unwrap();
    socket.write_all(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    // Nothing is to happen meanwhile.
    assert!(tokio::time::timeout(Duration::from_millis(200), socket.read_u8()).await.is_err());
    ingress.publish(4, &[endpoint("shop", &rules, &[one.at])]);
    assert!(within(head(&mut socket)).await.starts_with("HTTP/1.1 200"));

    let mut short = settings();
    short.limits.waiting_time_max = Duration::from_millis(100);
    assert_eq!(get(embedded(&[awaited], short).await.http, "/").await.status, 503);
}
