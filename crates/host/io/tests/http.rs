//! Tests of request rejection, connection limits, slow clients and graceful shutdown over real
//! sockets.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use conduct_io::listener::{HttpSettings, Listener, OverflowPolicy, bind, serve_http};
use http_body_util::Full;
use hyper::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

const SETTINGS: HttpSettings = HttpSettings {
    session_protocol: None,
    head_bytes_max: 16 * 1024,
    headers_max: 64,
    head_timeout: Duration::from_secs(20),
    stall_timeout: Duration::from_millis(200),
    shutdown_timeout: Duration::from_secs(20),
};

/// Starts a server that allows one connection at a time and echoes each request's path after
/// `response_delay`.
fn serve(
    settings: HttpSettings,
    response_delay: Duration,
    body_bytes: usize,
) -> (SocketAddr, DropGuard) {
    let shutdown = CancellationToken::new();
    let socket = TcpListener::from_std(bind(([127, 0, 0, 1], 0).into()).unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let listener = Listener {
        socket,
        connections_max: 1,
        overflow_policy: OverflowPolicy::Reject,
        tasks: TaskTracker::new(),
        shutdown: shutdown.clone(),
    };

    let stop = shutdown.clone();
    tokio::spawn(listener.run(move |socket, _| {
        let stop = stop.clone();
        async move {
            let handler = |request: hyper::Request<_>| async move {
                tokio::time::sleep(response_delay).await;
                let mut body = request.uri().path().as_bytes().to_vec();
                body.resize(body.len().max(body_bytes), b' ');
                Response::new(Full::new(Bytes::from(body)))
            };
            serve_http(socket, &settings, stop, handler).await
        }
    }));

    (address, shutdown.drop_guard())
}

/// Sends `request` on a new connection and returns everything received until the connection closes.
async fn exchange(address: SocketAddr, request: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    read_to_end(&mut socket).await
}

async fn read_to_end(socket: &mut TcpStream) -> String {
    let mut responses = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(20), socket.read_to_end(&mut responses));
    // The server may reset a connection that still has unread data.
    let _ = read.await.expect("the connection was not closed in time");
    String::from_utf8(responses).unwrap()
}

#[tokio::test]
async fn upgrade_request_cannot_smuggle_another_request() {
    let ambiguous = "POST /2 HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\
                     Transfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /3 HTTP/1.1\r\nHost: a\r\n\r\n";
    let request = format!("GET /1 HTTP/1.1\r\nHost: a\r\nUpgrade: x\r\n\r\n{ambiguous}");

    let (address, _running) = serve(SETTINGS, Duration::ZERO, 0);
    let responses = exchange(address, &request).await;
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 1, "{responses}");
    assert_eq!(responses.matches("HTTP/1.1 400").count(), 1, "{responses}");

    let sessions = HttpSettings { session_protocol: Some("session"), ..SETTINGS };
    let (address, _running) = serve(sessions, Duration::ZERO, 0);
    let upgrade_responses = exchange(address, &request).await;
    assert_eq!(upgrade_responses.matches("HTTP/1.1 ").count(), 1, "{upgrade_responses}");
    assert!(upgrade_responses.contains("Connection: close"), "{upgrade_responses}");
}

#[tokio::test]
async fn clients_over_the_limit_get_503_with_retry_after() {
    let (address, _running) = serve(SETTINGS, Duration::ZERO, 0);
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    first.read_u8().await.unwrap();

    let response = exchange(address, "GET /2 HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(response.contains("retry-after: 1"), "{response}");
}

#[tokio::test]
async fn stalled_client_is_disconnected() {
    let (address, _running) = serve(SETTINGS, Duration::ZERO, 64 << 20);
    let mut idle = TcpStream::connect(address).await.unwrap();
    idle.write_all(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();

    // Disconnecting the stalled client releases its permit.
    let served = async {
        while exchange(address, "HEAD /2 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 503")
        {}
    };
    tokio::time::timeout(Duration::from_secs(20), served)
        .await
        .expect("the stalled client was not disconnected");
}

#[tokio::test]
async fn in_flight_request_completes_on_shutdown_and_closes_connection() {
    let (address, running) = serve(SETTINGS, Duration::from_millis(700), 0);
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;

    drop(running);
    let response = read_to_end(&mut socket).await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("Connection: close"),
        "{response}"
    );
}
