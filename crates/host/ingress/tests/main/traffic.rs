//! What the ingress counts for rollouts.

use std::net::SocketAddr;
use std::time::Duration;

use conduct_model::Traffic;
use conduct_routing::Share;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::client::{connect_when_open, get, head, within};
use crate::instance::Instance;
use crate::proxy::{Embedded, embedded, free_port, settings};
use crate::samples::endpoint;

/// An ingress that counts the requests to this instance, and the address of its tcp port.
async fn counting(instance: SocketAddr) -> (Embedded, SocketAddr) {
    let port = free_port();
    let mut shop = endpoint("shop", &["path-beg=/", &format!("tcp={}", port.port())], &[instance]);
    shop.share = Some(Share::default());
    let mut settings = settings();
    settings.limits.silence_max = Duration::from_secs(1);
    (embedded(&[shop], settings).await, port)
}

/// Waits until so many more requests are counted. Returns how many of them have failed.
async fn errors_of_next(ingress: &Embedded, requests: u64) -> u64 {
    let mut sum = Traffic::default();
    while sum.requests < requests {
        within(ingress.ingress.traffic().take()).await.values().for_each(|it| sum.add(it));
    }
    assert_eq!(sum.requests, requests);
    sum.errors
}

#[tokio::test]
async fn behind_a_port_silence_is_a_failure_only_if_the_service_has_been_answering() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (ingress, port) = counting(listener.local_addr().unwrap()).await;
    let ask = async || {
        let mut caller = connect_when_open(port).await;
        caller.write_all(b"?").await.unwrap();
        let (mut instance, _) = listener.accept().await.unwrap();
        instance.read_u8().await.unwrap();
        (caller, instance)
    };

    let collected = ask().await;
    // Nothing is to happen when the limit for silence has passed.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    drop(collected);
    assert_eq!(errors_of_next(&ingress, 1).await, 0);

    let (mut caller, mut instance) = ask().await;
    for status in [200, 404, 500, 200, 503, 200, 200, 200] {
        instance.write_all(format!("HTTP/1.1 {status} A\r\n\r\n").as_bytes()).await.unwrap();
        head(&mut caller).await;
        caller.write_all(b"?").await.unwrap();
        instance.read_u8().await.unwrap();
    }
    assert_eq!(errors_of_next(&ingress, 8).await, 2);

    let (_caller, closed) = ask().await;
    drop(closed);
    assert_eq!(errors_of_next(&ingress, 1).await, 1);
    let _hanging = ask().await;
    assert_eq!(errors_of_next(&ingress, 1).await, 1);
    drop(listener);
    let _refused = connect_when_open(port).await;
    assert_eq!(errors_of_next(&ingress, 2).await, 2, "it is tried twice");
}

#[tokio::test]
async fn a_slow_request_is_a_failure_only_while_its_instance_answers_no_other() {
    let shop = Instance::start("shop").await;
    let (ingress, _) = counting(shop.at).await;
    let slow = tokio::spawn(get(ingress.http, "/long"));
    let mut requests = 1;
    while !slow.is_finished() || requests < 20 {
        get(ingress.http, "/").await;
        requests += 1;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(errors_of_next(&ingress, requests).await, 0);
    assert_eq!(get(ingress.http, "/long").await.status, 200);
    assert_eq!(errors_of_next(&ingress, 1).await, 1);
}
