//! `GET /status` of a proxy: whether it can serve, and what it could not do.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::{Method, Request, Response, StatusCode};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::listener::accept::{Listener, WhenFull};
use crate::listener::http::{HttpSettings, serve_http};

const CONNECTIONS_MAX: usize = 64;
const SETTINGS: HttpSettings = HttpSettings {
    session_protocol: None,
    head_bytes_max: 16 * 1024,
    headers_max: 64,
    head_time_max: Duration::from_secs(5),
    stall_time_max: Duration::from_secs(5),
    shutdown_time_max: Duration::from_secs(1),
};

/// Serves the page until the shutdown begins. `status` returns whether the proxy is ready (200, else
/// 503), and the page as JSON. Load balancers ask for it before they send requests.
pub async fn serve_status_page<F>(socket: TcpListener, shutdown: CancellationToken, status: F)
where
    F: Fn() -> (bool, Vec<u8>) + Clone + Send + Sync + 'static,
{
    let listener = Listener {
        socket,
        connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        when_full: WhenFull::Wait,
        tasks: TaskTracker::new(),
        shutdown: shutdown.clone(),
    };
    let serve = |socket, _| {
        let (status, shutdown) = (status.clone(), shutdown.clone());
        async move {
            let handler = |request| std::future::ready(respond(&request, &status));
            serve_http(socket, &SETTINGS, shutdown, handler).await
        }
    };
    listener.run(serve).await;
}

fn respond<B>(
    request: &Request<B>,
    status: &impl Fn() -> (bool, Vec<u8>),
) -> Response<Full<Bytes>> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let (code, kind, text) = match request.uri().path() {
        "/status" if is_read => {
            let (is_ready, json) = status();
            let ready = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK];
            (ready[usize::from(is_ready)], "application/json", Bytes::from(json))
        }
        "/status" => {
            (StatusCode::METHOD_NOT_ALLOWED, "text/plain", Bytes::from_static(b"use GET\n"))
        }
        _ => (
            StatusCode::NOT_FOUND,
            "text/plain",
            Bytes::from_static(b"only /status is served here\n"),
        ),
    };
    let mut response = Response::new(Full::new(text));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
