//! The `GET /status` endpoint of a proxy, which reports its readiness and errors.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::{Method, Request, Response, StatusCode};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::listener::accept::{Listener, OverflowPolicy};
use crate::listener::http::{HttpSettings, serve_http};

const CONNECTIONS_MAX: usize = 512;
const SETTINGS: HttpSettings = HttpSettings {
    session_protocol: None,
    head_bytes_max: 16 * 1024,
    headers_max: 64,
    head_timeout: Duration::from_secs(5),
    stall_timeout: Duration::from_secs(5),
    shutdown_timeout: Duration::from_secs(1),
};

/// Serves `GET /status` for load balancer health checks until shutdown. `status` returns whether
/// the proxy is ready (200, otherwise 503) and the JSON response body.
///
/// `lookup` returns the JSON response for any other path, or `None` for a 404.
pub async fn serve_status_page<F, L, R>(
    socket: TcpListener,
    shutdown: CancellationToken,
    status: F,
    lookup: L,
) where
    F: Fn() -> (bool, Vec<u8>) + Clone + Send + Sync + 'static,
    L: Fn(String) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Option<Vec<u8>>> + Send + 'static,
{
    let listener = Listener {
        socket,
        connections_max: CONNECTIONS_MAX,
        overflow_policy: OverflowPolicy::Close,
        tasks: TaskTracker::new(),
        shutdown: shutdown.clone(),
    };

    let serve = |socket, _| {
        let status = status.clone();
        let lookup = lookup.clone();
        let shutdown = shutdown.clone();
        async move {
            let handler = |request| respond(request, status.clone(), lookup.clone());
            serve_http(socket, &SETTINGS, shutdown, handler).await
        }
    };
    listener.run(serve).await;
}

async fn respond<R: Future<Output = Option<Vec<u8>>>>(
    request: Request<Incoming>,
    status: impl Fn() -> (bool, Vec<u8>),
    lookup: impl Fn(String) -> R,
) -> Response<Full<Bytes>> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let (code, content_type, body) = match request.uri().path() {
        _ if !is_read => {
            (StatusCode::METHOD_NOT_ALLOWED, "text/plain", Bytes::from_static(b"use GET\n"))
        }
        "/status" => {
            let (is_ready, json) = status();
            let ready = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK];
            (ready[usize::from(is_ready)], "application/json", Bytes::from(json))
        }
        path => match lookup(path.to_owned()).await {
            Some(json) => (StatusCode::OK, "application/json", Bytes::from(json)),
            None => (
                StatusCode::NOT_FOUND,
                "text/plain",
                Bytes::from_static(b"not found; try /status\n"),
            ),
        },
    };

    let mut response = Response::new(Full::new(body));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
