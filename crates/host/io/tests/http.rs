//! Callers that are refused, too many, too slow, or late, over real sockets.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conduct_io::listener::{HttpSettings, Listener, WhenFull, bind, serve_http};
use http_body_util::Full;
use hyper::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

const SETTINGS: HttpSettings = HttpSettings {
    session_protocol: None,
    head_bytes_max: 16 * 1024,
    headers_max: 64,
    head_time_max: Duration::from_secs(20),
    stall_time_max: Duration::from_millis(200),
    shutdown_time_max: Duration::from_secs(20),
};

/// Answers every request with its path in `answer_time`, to one caller at a time.
fn serve(
    settings: HttpSettings,
    answer_time: Duration,
    body_bytes: usize,
) -> (SocketAddr, DropGuard) {
    let shutdown = CancellationToken::new();
    let socket = TcpListener::from_std(bind(([127, 0, 0, 1], 0).into()).unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let listener = Listener {
        socket,
        connections: Arc::new(Semaphore::new(1)),
        when_full: WhenFull::Refuse,
        tasks: TaskTracker::new(),
        shutdown: shutdown.clone(),
    };
    let stop = shutdown.clone();
    tokio::spawn(listener.run(move |socket, _| {
        let stop = stop.clone();
        async move {
            let handler = |request: hyper::Request<_>| async move {
                tokio::time::sleep(answer_time).await;
                let mut body = request.uri().path().as_bytes().to_vec();
                body.resize(body.len().max(body_bytes), b' ');
                Response::new(Full::new(Bytes::from(body)))
            };
            serve_http(socket, &settings, stop, handler).await
        }
    }));
    (address, shutdown.drop_guard())
}

/// Everything that comes back until the connection ends.
async fn exchange(address: SocketAddr, request: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    read_to_end(&mut socket).await
}

async fn read_to_end(socket: &mut TcpStream) -> String {
    let mut answers = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(20), socket.read_to_end(&mut answers));
    // The server may reset a connection from which it did not read everything.
    let _ = read.await.expect("the connection ends");
    String::from_utf8(answers).unwrap()
}

#[tokio::test]
async fn a_request_to_switch_protocols_does_not_hide_the_request_behind_it() {
    let ambiguous = "POST /2 HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\
                     Transfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /3 HTTP/1.1\r\nHost: a\r\n\r\n";
    let request = format!("GET /1 HTTP/1.1\r\nHost: a\r\nUpgrade: x\r\n\r\n{ambiguous}");

    let (address, _running) = serve(SETTINGS, Duration::ZERO, 0);
    let answers = exchange(address, &request).await;
    assert_eq!(answers.matches("HTTP/1.1 200").count(), 1, "{answers}");
    assert_eq!(answers.matches("HTTP/1.1 400").count(), 1, "{answers}");

    let sessions = HttpSettings { session_protocol: Some("session"), ..SETTINGS };
    let (address, _running) = serve(sessions, Duration::ZERO, 0);
    let answers = exchange(address, &request).await;
    assert_eq!(answers.matches("HTTP/1.1 ").count(), 1, "{answers}");
    assert!(answers.contains("connection: close"), "{answers}");
}

#[tokio::test]
async fn callers_beyond_the_limit_are_told_to_come_back() {
    let (address, _running) = serve(SETTINGS, Duration::ZERO, 0);
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    first.read_u8().await.unwrap();
    let answer = exchange(address, "GET /2 HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(answer.contains("retry-after: 1"), "{answer}");
}

#[tokio::test]
async fn a_caller_that_does_not_read_is_given_up() {
    let (address, _running) = serve(SETTINGS, Duration::ZERO, 64 << 20);
    let mut idle = TcpStream::connect(address).await.unwrap();
    idle.write_all(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    // Its place is free again once it was given up.
    let answered = async {
        while exchange(address, "HEAD /2 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            .await
            .starts_with("HTTP/1.1 503")
        {}
    };
    tokio::time::timeout(Duration::from_secs(20), answered).await.expect("its place is free");
}

#[tokio::test]
async fn a_request_under_way_at_the_shutdown_is_answered_and_ends_its_connection() {
    let (address, running) = serve(SETTINGS, Duration::from_millis(700), 0);
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_millis(100)).await;
    drop(running);
    let answer = read_to_end(&mut socket).await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("connection: close"), "{answer}");
}
