//! Tests the request and error counts that the ingress reports for rollouts.

use std::net::SocketAddr;
use std::time::Duration;

use conduct_model::Traffic;
use conduct_routing::Share;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::client::{connect_when_open, get, read_head, with_timeout};
use crate::instance::Instance;
use crate::proxy::{TestIngress, free_port, settings, start_ingress};
use crate::samples::endpoint;

/// Starts an ingress that counts requests to `instance`. Also returns the address of its TCP port.
async fn start_counting_ingress(instance: SocketAddr) -> (TestIngress, SocketAddr) {
    let port = free_port();
    let mut shop = endpoint("shop", &["path-beg=/", &format!("tcp={}", port.port())], &[instance]);
    shop.share = Some(Share::default());
    let mut settings = settings();
    settings.limits.silence_max = Duration::from_secs(1);
    (start_ingress(&[shop], settings).await, port)
}

/// Waits until `requests` more requests have been counted, and returns how many of them failed.
async fn count_errors(ingress: &TestIngress, requests: u64) -> u64 {
    let mut sum = Traffic::default();
    while sum.requests < requests {
        with_timeout(ingress.ingress.traffic().take())
            .await
            .values()
            .for_each(|traffic| sum.add(traffic));
    }
    assert_eq!(sum.requests, requests);
    sum.errors
}

#[tokio::test]
async fn missing_tcp_response_is_a_failure_only_if_the_service_used_to_respond() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (ingress, port) = start_counting_ingress(listener.local_addr().unwrap()).await;
    let send_request = async || {
        let mut client = connect_when_open(port).await;
        client.write_all(b"?").await.unwrap();
        let (mut instance, _) = listener.accept().await.unwrap();
        instance.read_u8().await.unwrap();
        (client, instance)
    };

    let one_way = send_request().await;
    // Exceeding the hang timeout must not count as a failure yet.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    drop(one_way);
    assert_eq!(count_errors(&ingress, 1).await, 0);

    let (mut client, mut instance) = send_request().await;
    for status in [200, 404, 500, 200, 503, 200, 200, 200] {
        instance.write_all(format!("HTTP/1.1 {status} A\r\n\r\n").as_bytes()).await.unwrap();
        read_head(&mut client).await;
        client.write_all(b"?").await.unwrap();
        instance.read_u8().await.unwrap();
    }
    assert_eq!(count_errors(&ingress, 8).await, 2);

    let (_client, closed) = send_request().await;
    drop(closed);
    assert_eq!(count_errors(&ingress, 1).await, 1);

    let _hanging = send_request().await;
    assert_eq!(count_errors(&ingress, 1).await, 1);

    drop(listener);
    let _rejected = connect_when_open(port).await;
    assert_eq!(count_errors(&ingress, 2).await, 2, "the connection should be attempted twice");
}

#[tokio::test]
async fn truncated_or_stalled_body_is_a_failure_of_its_route() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (ingress, _) = start_counting_ingress(listener.local_addr().unwrap()).await;
    for stalls in [false, true] {
        let mut client = connect_when_open(ingress.http).await;
        client.write_all(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n").await.unwrap();
        let (mut instance, _) = listener.accept().await.unwrap();
        read_head(&mut instance).await;
        instance.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n").await.unwrap();
        read_head(&mut client).await;
        assert_eq!(count_errors(&ingress, 1).await, 0);

        if stalls {
            // The client gives up after the hang timeout.
            tokio::time::sleep(Duration::from_millis(1200)).await;
            drop(client);
        } else {
            drop(instance);
        }
        let report = with_timeout(ingress.ingress.traffic().take()).await;
        assert_eq!(report.values().next().unwrap().routes["/…"].errors, 1);
    }
}

#[tokio::test]
async fn slow_request_is_a_failure_only_if_the_instance_responds_to_nothing_else() {
    let shop = Instance::start("shop").await;
    let (ingress, _) = start_counting_ingress(shop.address).await;

    let slow = tokio::spawn(get(ingress.http, "/long"));
    let mut requests = 1;
    while !slow.is_finished() || requests < 20 {
        get(ingress.http, "/").await;
        requests += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(count_errors(&ingress, requests).await, 0);

    assert_eq!(get(ingress.http, "/long").await.status, 200);
    assert_eq!(count_errors(&ingress, 1).await, 1);
}

#[tokio::test]
async fn an_instance_that_hangs_or_truncates_its_responses_is_ejected() {
    for hangs in [false, true] {
        let [one, two] = [Instance::start("one").await, Instance::start("two").await];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [one.address, two.address, listener.local_addr().unwrap()];
        let mut shop = endpoint("shop", &["path-beg=/"], &addresses);
        shop.share = Some(Share::default());
        let mut settings = settings();
        settings.limits.silence_max = Duration::from_secs(1);
        let ingress = start_ingress(&[shop], settings).await;

        // Sends 30 requests, and returns the connections of those that reach the bad instance.
        let send_requests = async || {
            let mut held = Vec::new();
            for _ in 0..30 {
                let mut client = connect_when_open(ingress.http).await;
                client.write_all(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n").await.unwrap();
                let mut instance = tokio::select! {
                    _ = read_head(&mut client) => continue,
                    accepted = listener.accept() => accepted.unwrap().0,
                };
                read_head(&mut instance).await;
                if !hangs {
                    let head = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n";
                    instance.write_all(head).await.unwrap();
                    instance.shutdown().await.unwrap();
                    client.read_to_end(&mut Vec::new()).await.unwrap();
                }
                held.push((client, instance));
            }
            held
        };

        let held = send_requests().await;
        let mut errors = 0;
        while errors < held.len() as u64 {
            let report = with_timeout(ingress.ingress.traffic().take()).await;
            errors += report.values().map(|traffic| traffic.errors).sum::<u64>();
        }
        assert!(held.len() >= 8 && send_requests().await.len() <= 1, "hangs: {hangs}");
    }
}
