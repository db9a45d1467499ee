//! Instances that go away, and time that runs out.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use conduct_ingress::{Limits, Settings};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::client::{ask, connect_when_open, get, raw, within};
use crate::instance::Instance;
use crate::proxy::{both_proxies, embedded, embedded_proxy, free_port, settings};
use crate::samples::endpoint;

/// A socket that answers no packet, because its queue is full. It answers again when it is dropped.
async fn black_hole(at: SocketAddr) -> (TcpListener, Vec<TcpStream>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(at).unwrap();
    let listener = socket.listen(1).unwrap();
    let mut queue = Vec::new();
    for _ in 0..2 {
        queue.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    }
    (listener, queue)
}

#[tokio::test]
async fn the_status_fails_while_a_broken_link_hides_all_instances_of_a_service() {
    let far = Ipv4Addr::new(127, 0, 0, 2);
    let (hole, shop) = (black_hole((far, 0).into()).await, Instance::start("shop").await);
    let lost = hole.0.local_addr().unwrap();
    let mut settings = settings();
    settings.limits.connect_time_max = Duration::from_secs(1);
    let replicas = endpoint("shop", &["path-beg=/"], &[lost, shop.at]);
    let ingress = embedded(std::slice::from_ref(&replicas), settings).await;
    let status = async || get(ingress.status, "/status").await;
    let ask_shop =
        async || assert_eq!(get(ingress.http, "/").await.line("instance "), Some("shop"));
    for _ in 0..2 {
        ask_shop().await;
    }

    // So far only the instance is full: its machine refuses connections to other ports.
    ingress.publish(2, &[replicas, endpoint("db", &["path-beg=/db"], &[lost])]);
    ingress.wait_until_applied(2).await;
    for _ in 0..2 {
        assert!(get(ingress.http, "/db").await.status.is_server_error());
        assert_eq!(status().await.status, 200);
    }

    let machine = black_hole((far, ingress.status.port()).into()).await;
    let wait_for_status = async |code: u16| {
        within(async {
            while status().await.status != code {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
    };
    wait_for_status(503).await;
    assert!(status().await.text.contains("reaches no machine that runs db"));
    drop((hole, machine));
    wait_for_status(200).await;
}

/// A server that reads a request and goes away without an answer; and how many it has read.
async fn deserter() -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut head = [0; 2048];
            if socket.read(&mut head).await.is_ok_and(|bytes| bytes > 0) {
                counted.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    (at, count)
}

#[tokio::test]
async fn an_instance_that_takes_no_connection_costs_no_request_of_any_method() {
    let shop = Instance::start("shop").await;
    let nobody = free_port();
    for proxy in both_proxies(&[endpoint("shop", &["path-beg=/"], &[nobody, shop.at])]).await {
        for method in ["GET", "POST", "GET", "POST"] {
            let answer = ask(proxy.http, method, "a", "/").await;
            assert_eq!(answer.line("instance "), Some("shop"), "{} {answer:?}", proxy.name);
        }
    }
}

#[tokio::test]
async fn a_request_that_may_be_repeated_is_asked_of_another_instance_and_no_other_is() {
    let shop = Instance::start("shop").await;
    for kind in 0..2 {
        let (at, count) = deserter().await;
        let proxies = both_proxies(&[endpoint("shop", &["path-beg=/"], &[at, shop.at])]).await;
        let Some(proxy) = proxies.get(kind) else {
            continue;
        };
        for _ in 0..4 {
            let answer = get(proxy.http, "/").await;
            assert_eq!(answer.line("instance "), Some("shop"), "{} {answer:?}", proxy.name);
        }
        assert!(count.load(Ordering::SeqCst) > 0, "{}: it was tried", proxy.name);
        let mut statuses = Vec::new();
        for _ in 0..4 {
            let answer = ask(proxy.http, "POST", "a", "/").await;
            statuses.push(answer.status.as_u16());
        }
        statuses.sort_unstable();
        // The ingress leaves out an instance that has just failed.
        let failures = statuses.iter().filter(|it| **it == 502).count();
        assert!(failures == 2 || kind == 0 && failures < 2, "{} {statuses:?}", proxy.name);
    }
}

#[tokio::test]
async fn an_instance_that_resets_or_hangs_costs_one_request_and_is_then_left_out() {
    let shop = Instance::start("shop").await;
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (bad, status) in [(deserter().await.0, 502), (hanging.local_addr().unwrap(), 504)] {
        let mut settings = settings();
        settings.limits.answer_time_max = Duration::from_secs(1);
        let ingress =
            embedded(&[endpoint("shop", &["path-beg=/"], &[bad, shop.at])], settings).await;
        let mut failed = Vec::new();
        for _ in 0..8 {
            failed.push(ask(ingress.http, "POST", "a", "/").await.status.as_u16());
        }
        failed.retain(|it| *it != 200);
        assert_eq!(failed, [status]);
    }
}

#[tokio::test]
async fn with_nobody_left_callers_are_told_so_at_once() {
    let endpoints = [endpoint("shop", &["path-beg=/"], &[free_port(), free_port()])];
    for proxy in both_proxies(&endpoints).await {
        let answer = get(proxy.http, "/").await;
        assert_eq!(answer.status, 503, "{}", proxy.name);
    }
}

#[tokio::test]
async fn an_instance_that_closes_kept_connections_costs_no_request() {
    // It answers one request per connection and says nothing about that.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut head = [0; 2048];
            if socket.read(&mut head).await.is_ok() {
                let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
                socket.write_all(answer).await.unwrap();
            }
        }
    });
    let proxy = embedded_proxy(&[endpoint("shop", &["path-beg=/"], &[at])]).await;
    for number in 0..50 {
        let method = if number % 2 == 0 { "GET" } else { "DELETE" };
        let answer = ask(proxy.http, method, "a", "/").await;
        assert_eq!(answer.status, 200);
    }
}

#[tokio::test]
async fn what_waits_for_a_lost_machine_is_repeated_or_ended_but_not_if_only_its_daemon_is_silent() {
    let (shop, frozen) = (Instance::start("shop").await, Instance::start("frozen").await);
    let (ingress, port) = (embedded(&[], settings()).await, free_port());
    let (off, _status) = failing_machine(ingress.status.port()).await;
    let lost = off.local_addr().unwrap();
    let before = [
        endpoint("shop", &["path-beg=/"], &[lost, shop.at]),
        endpoint("raw", &[&format!("tcp={}", port.port())], &[lost]),
        endpoint("frozen", &["path-beg=/long"], &[frozen.at]),
    ];
    ingress.publish(2, &before);
    let mut tunnel = connect_when_open(port).await;
    let _accepted = off.accept().await.unwrap();
    let safe: Vec<_> = (0..10).map(|_| tokio::spawn(get(ingress.http, "/"))).collect();
    let long = tokio::spawn(ask(ingress.http, "POST", "a", "/long"));
    within(async {
        while shop.seen().len() < 5 || frozen.seen().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;

    let noticed_at = Instant::now();
    ingress.publish(3, &[endpoint("shop", &["path-beg=/"], &[shop.at])]);
    for answer in safe {
        assert_eq!(answer.await.unwrap().line("instance "), Some("shop"));
    }
    assert!(matches!(within(tunnel.read(&mut [0])).await, Ok(0) | Err(_)));
    assert!(noticed_at.elapsed() < Duration::from_secs(4), "before any connection times out");
    assert_eq!(long.await.unwrap().line("instance "), Some("frozen"));
}

/// A port that answers no packet once its queue is full, and a status port that answers none already.
async fn failing_machine(status_port: u16) -> (TcpListener, impl Sized) {
    let (ip, socket) = (Ipv4Addr::new(127, 0, 0, 3), TcpSocket::new_v4().unwrap());
    socket.set_reuseaddr(true).unwrap();
    socket.bind((ip, 0).into()).unwrap();
    (socket.listen(1).unwrap(), black_hole((ip, status_port).into()).await)
}

#[tokio::test]
async fn a_caller_does_not_wait_for_a_lost_machine_that_is_still_in_the_routes() {
    let (ingress, port) = (embedded(&[], settings()).await, free_port());
    let (off, _status) = failing_machine(ingress.status.port()).await;
    let lost = off.local_addr().unwrap();
    ingress.publish(2, &[endpoint("raw", &[&format!("tcp={}", port.port())], &[lost])]);
    let mut waiting = connect_when_open(port).await;
    let accepted = off.accept().await.unwrap();
    let queue = [TcpStream::connect(lost).await.unwrap(), TcpStream::connect(lost).await.unwrap()];
    waiting.write_all(b"request").await.unwrap();
    assert!(matches!(within(waiting.read(&mut [0])).await, Ok(0) | Err(_)));

    // The same instance is used again when its machine is back.
    drop((off, accepted, queue));
    let back = TcpSocket::new_v4().unwrap();
    back.set_reuseaddr(true).unwrap();
    back.bind(lost).unwrap();
    let back = back.listen(8).unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = back.accept().await {
            let _ = socket.write_all(b"!").await;
        }
    });
    assert_eq!(within(connect_when_open(port).await.read_u8()).await.unwrap(), b'!');
}

fn hasty() -> Settings {
    Settings {
        limits: Limits {
            answer_time_max: Duration::from_millis(200),
            content_idle_max: Duration::from_millis(200),
            head_time_max: Duration::from_millis(200),
            ..settings().limits
        },
        ..settings()
    }
}

#[tokio::test]
async fn an_instance_that_does_not_answer_is_given_up() {
    let shop = Instance::start("shop").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], hasty()).await;
    assert_eq!(get(ingress.http, "/slow").await.status, 504);
    assert_eq!(get(ingress.http, "/").await.status, 200);
}

#[tokio::test]
async fn a_caller_that_does_not_go_on_is_given_up() {
    let shop = Instance::start("shop").await;
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], hasty()).await;
    within(async {
        for beginning in ["", "G", "GET / HTTP/1.1\r\nHost:", "PRI * HTTP/2.0\r\n\r\n"] {
            let mut socket = TcpStream::connect(ingress.http).await.unwrap();
            socket.write_all(beginning.as_bytes()).await.unwrap();
            let mut answer = Vec::new();
            // Being cut off is an end, too.
            let _ = socket.read_to_end(&mut answer).await;
        }
    })
    .await;
    let stalled = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\nabc";
    let (answer, _) = within(raw(ingress.http, stalled)).await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
}

#[tokio::test]
async fn callers_beyond_the_bound_wait_for_a_place() {
    let shop = Instance::start("shop").await;
    let settings =
        Settings { limits: Limits { connections_max: 2, ..settings().limits }, ..settings() };
    let ingress = embedded(&[endpoint("shop", &["path-beg=/"], &[shop.at])], settings).await;
    let slow = (0..6).map(|_| get(ingress.http, "/slow"));
    let begun = Instant::now();
    let answers = futures_util::future::join_all(slow).await;
    assert!(answers.iter().all(|answer| answer.status == 200));
    assert!(begun.elapsed() >= Duration::from_millis(1700), "two at a time");
}
