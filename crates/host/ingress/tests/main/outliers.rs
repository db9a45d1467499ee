//! Tests that only an instance that is worse than its replicas is ejected.

use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use crate::client::get;
use crate::proxy::{settings, start_ingress};
use crate::samples::endpoint;

/// Starts an instance that responds with its number, and fails the paths that begin with `failing`.
async fn start_instance(number: u16, failing: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let mut socket = BufReader::new(socket);
            let mut head = String::new();
            while socket.read_line(&mut head).await.unwrap() > 2 {}
            let status = number + if head[4..].starts_with(failing) { 500 } else { 200 };
            let response =
                format!("HTTP/1.1 {status} A\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

/// Sends `paths` repeatedly, and returns how many requests each of three instances has received.
async fn count_requests(failing: [&'static str; 3], paths: &[&'static str]) -> [usize; 3] {
    let mut addresses = Vec::new();
    for (number, failing) in (0..).zip(failing) {
        addresses.push(start_instance(number, failing).await);
    }
    let ingress = start_ingress(&[endpoint("shop", &["path-beg=/"], &addresses)], settings()).await;
    let mut counts = [0; 3];
    for path in paths.iter().cycle().take(180) {
        counts[usize::from(get(ingress.http, path).await.status.as_u16() % 100)] += 1;
    }
    counts
}

#[tokio::test]
async fn a_failing_replica_is_ejected_and_the_others_share_its_requests() {
    let [first, broken, last] = count_requests(["/bad", "/", "/bad"], &["/"]).await;
    assert!(broken <= 10 && first.abs_diff(last) <= 10, "{:?}", [first, broken, last]);
}

#[tokio::test]
async fn neither_a_bad_request_nor_a_general_outage_ejects_a_replica() {
    for paths in [&["/", "/", "/bad"][..], &["/", "/bad"], &["/bad"]] {
        assert_eq!(count_requests(["/bad"; 3], paths).await, [60; 3], "{paths:?}");
    }
}
