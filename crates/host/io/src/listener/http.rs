//! Serves HTTP on one connection.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::listener::accept::ConnectionError;
use crate::listener::framing::Framing;
use crate::listener::guard::GuardedStream;

/// How long a connection stays open for one more request once the daemon stops.
const LAST_REQUEST_TIME_MAX: Duration = Duration::from_millis(500);

/// A caller began a request and did not complete its head in time. An idle connection ends with
/// another error.
#[derive(Debug, thiserror::Error)]
#[error("the request came too slowly")]
pub struct SlowRequest;

/// What a server speaks, and its limits for one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HttpSettings {
    /// The only protocol to which the server switches. After the switch a caller may
    /// pause reading for as long as it likes.
    pub session_protocol: Option<&'static str>,
    /// Size of a request's head.
    pub head_bytes_max: usize,
    /// Number of its headers.
    pub headers_max: usize,
    /// From when the connection waits for a request until the request's head is complete.
    pub head_time_max: Duration,
    /// How long a caller may read nothing of a response.
    pub stall_time_max: Duration,
    /// For responses that are under way when the daemon stops.
    pub shutdown_time_max: Duration,
}

/// Answers the requests of a connection until it ends, or the shutdown begins and the requests under
/// way are answered.
pub async fn serve_http<S, H, F, B>(
    socket: S,
    settings: &HttpSettings,
    shutdown: CancellationToken,
    handler: H,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Into<ConnectionError>> + Send + 'static,
{
    let session_protocol = settings.session_protocol;
    let can_switch = session_protocol.is_some();
    let socket = GuardedStream::new(socket, Framing::new(can_switch), settings.stall_time_max);
    let may_stall = socket.may_stall();
    let socket = TokioIo::new(socket);

    let service = service_fn(|request: Request<Incoming>| {
        let asks_to_switch = can_switch
            && (request.method() == Method::CONNECT || request.headers().contains_key(UPGRADE));
        let response = handler(request);
        let (shutdown, may_stall) = (shutdown.clone(), Arc::clone(&may_stall));
        async move {
            let mut response = response.await;
            if session_protocol
                .zip(response.headers().get(UPGRADE))
                .is_some_and(|(own, chosen)| chosen == own)
            {
                may_stall.store(true, Ordering::Relaxed);
            }
            // Bytes behind a request to switch protocols pass unchecked. If the protocol stays HTTP,
            // they must not be taken for a request.
            let is_last = asks_to_switch || shutdown.is_cancelled();
            if is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });

    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(settings.head_time_max)
        .max_headers(settings.headers_max)
        .max_buf_size(settings.head_bytes_max)
        .serve_connection(socket, service)
        .with_upgrades();
    tokio::select! {
        ended = &mut connection => {
            let is_slow = ended.as_ref().is_err_and(hyper::Error::is_timeout)
                && connection.into_parts().is_some_and(|it| it.io.inner().is_within_head());
            return if is_slow { Err(SlowRequest.into()) } else { Ok(ended?) };
        }
        () = shutdown.cancelled() => {}
    }
    let mut connection = pin!(connection);
    // A caller may be sending a request right now. A parser that is told to stop before it has read
    // anything would leave that caller without a response.
    if let Ok(ended) = timeout(LAST_REQUEST_TIME_MAX, connection.as_mut()).await {
        return Ok(ended?);
    }
    connection.as_mut().graceful_shutdown();
    Ok(timeout(settings.shutdown_time_max, connection).await??)
}
