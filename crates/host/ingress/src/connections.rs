//! Serves client connections: performs the TLS handshake and reads HTTP/1 and HTTP/2 requests.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use conduct_io::tasks::{lock, spawn_once};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_util::io::InspectReader;

use crate::body::Source;
use crate::certificates::HTTP2;
use crate::client_connection::{ClientConnection, Responder};
use crate::exchange::{Exchange, Outcome};
use crate::head::{Head, REQUEST_FIELDS_MAX};
use crate::http2::{Inbox, TABLE_ENTRY_BYTES};
use crate::memory::Charge;
use crate::proxy::{CLIENT_TIMEOUT, HEAD_TOO_LARGE, MALFORMED, Proxy, Rejection};
use crate::stream::{Connection, Corked, Reader, Stream, TLS_SESSION_BYTES, tunnel};

/// Start of the HTTP/2 connection preface.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// Maximum number of concurrent streams per HTTP/2 connection.
const STREAMS_MAX: u32 = 128;
/// HTTP/2 flow control windows for request bodies, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 512 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// Maximum response data buffered per stream for a slow client.
const STREAM_BUFFER_BYTES: usize = 128 * 1024;
/// Threshold for detecting an HTTP/2 Rapid Reset attack. A connection is closed once the client has
/// reset more than this many streams, and more than half of all its streams. A reset is free for
/// the client but costs an upstream connection.
const RESETS_MAX: usize = 2 * STREAMS_MAX as usize;
/// How long a draining connection stays open for one more request, which may already be in flight.
const LAST_REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
/// How long to discard input before closing a socket. Closing with unread data sends a TCP reset,
/// which can make the client lose the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Estimated memory usage of a connection's task and sockets.
const CONNECTION_BYTES: usize = 5 * 1024;
/// Estimated memory usage of one request, excluding headers and buffers.
const EXCHANGE_BYTES: usize = 6 * 1024;
/// Increment by which the `rustls` read buffer grows, up to the maximum handshake message size.
const TLS_READ_STEP_BYTES: usize = 4 * 1024;
const TLS_READ_BYTES_MAX: usize = 64 * 1024;

pub(crate) async fn serve(
    proxy: Arc<Proxy>,
    client: ClientConnection,
    socket: TcpStream,
    tls: Arc<ServerConfig>,
) -> io::Result<()> {
    let head_timeout = proxy.settings.limits.head_time_max;
    let _charge = Charge::new(CONNECTION_BYTES);
    client.admission.set_idle(true);

    let (stream, is_http2): (Stream, _) = if client.has_tls() {
        let client_limits = &client.admission.client;
        let handshake = Box::pin(accept_tls(&client, socket, tls));
        let _charge = Charge::new(size_of_val(&*handshake));
        timeout(head_timeout, client_limits.limit_slow_read(handshake))
            .await?
            .ok_or(io::ErrorKind::TimedOut)??
    } else {
        (Box::new(socket), false)
    };
    if is_http2 {
        return Box::pin(serve_http2(proxy, client, stream)).await;
    }

    let mut connection = Connection::new(stream);
    let reader = &mut connection.reader;
    let detect = async {
        while HTTP2_PREFACE.starts_with(reader.bytes()) && reader.fill().await? > 0 {}
        io::Result::Ok(reader.bytes().starts_with(HTTP2_PREFACE))
    };
    if timeout(head_timeout, detect).await?? {
        let _first_bytes = Charge::new(connection.reader.bytes().len());
        return Box::pin(serve_http2(proxy, client, connection.into_stream())).await;
    }

    // WebSockets are long-lived, so free the request state before tunneling.
    let upgrade = Box::pin(serve_http1(&proxy, &client, &mut connection)).await?;
    match upgrade {
        Some((instance, idle_timeout)) => {
            Box::pin(tunnel(connection, instance, idle_timeout)).await
        }
        None => Ok(()),
    }
}

/// Returns the decrypted stream, and whether the client chose HTTP/2.
async fn accept_tls(
    client: &ClientConnection,
    socket: TcpStream,
    tls: Arc<ServerConfig>,
) -> io::Result<(Stream, bool)> {
    // `rustls` buffers whatever it has read since it last returned plaintext.
    let buffered = Arc::new(AtomicUsize::new(0));
    let received = Arc::clone(&buffered);
    let mut charge = Charge::new(TLS_SESSION_BYTES);
    let socket = InspectReader::new(socket, move |input: &[u8]| {
        let bytes = received.load(Ordering::Relaxed) + input.len();
        received.store(bytes, Ordering::Relaxed);
        if bytes >= TLS_READ_STEP_BYTES {
            charge.raise_to(TLS_SESSION_BYTES + bytes.next_power_of_two().min(TLS_READ_BYTES_MAX));
        }
    });

    let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let permit = client.admission.client.handshakes.acquire().await;
    tokio::task::yield_now().await;
    // This call does the expensive part.
    let handshake = hello.into_stream(tls);
    drop(permit);
    let stream = handshake.await?;

    buffered.store(0, Ordering::Relaxed);
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
    let stream = InspectReader::new(stream, move |_: &[u8]| buffered.store(0, Ordering::Relaxed));
    Ok((Box::new(stream), is_http2))
}

/// Serves HTTP/1 requests until the connection closes or is upgraded. After an upgrade, returns the
/// upstream connection and its idle timeout.
async fn serve_http1(
    proxy: &Proxy,
    client: &ClientConnection,
    connection: &mut Connection,
) -> io::Result<Option<(Connection, Duration)>> {
    let _charge = Charge::new(EXCHANGE_BYTES);
    let limits = &proxy.settings.limits;
    let mut closing = pin!(client.closing.cancelled());
    let mut request = Head::default();
    let mut response = Head::default();

    let may_be_sending = loop {
        let Connection { reader, writer } = &mut *connection;
        if reader.bytes().is_empty() {
            client.admission.set_idle(true);
            let drain_timeout = async {
                closing.as_mut().await;
                sleep(LAST_REQUEST_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                read = timeout(limits.keep_alive_time_max, reader.fill()) => match read {
                    Ok(Ok(1..)) => {}
                    Ok(result) => return result.map(|_| None),
                    Err(_) => break false,
                },
                () = drain_timeout => break false,
            }
        }

        client.admission.set_idle(false);
        let rejection = match parse_head(reader, &mut request, limits.head_bytes_max) {
            Ok(false) => Box::pin(read_rest_of_head(proxy, client, reader, &mut request)).await?,
            parsed => parsed.err(),
        };
        if rejection.is_some() {
            request.clear();
        }

        // The request may have to wait for an instance.
        reader.shrink_buffer();
        let is_http10 = request.is_http10;
        let is_last = request.is_last || rejection.is_some();
        let mut exchange = Exchange {
            proxy,
            client,
            body: Source::http1(reader, request.length, true),
            responder: Responder::Http1 { writer, is_http10, is_last },
            request: &mut request,
            response: &mut response,
        };
        match (exchange.run(rejection).await, &exchange.responder) {
            (Outcome::Complete, Responder::Http1 { is_last: false, .. }) => {}
            (Outcome::Complete, _) => break rejection.is_some() || !exchange.body.is_done(),
            // Omitting the TLS `close_notify` lets the client detect the truncated response.
            (Outcome::Aborted, _) => return Ok(None),
            (Outcome::Upgraded(instance, idle_timeout), _) => {
                return Ok(Some((instance, idle_timeout)));
            }
        }
    };

    let Connection { reader, writer } = &mut *connection;
    let close = async {
        writer.shutdown().await?;
        let mut has_more = may_be_sending || !reader.bytes().is_empty();
        while has_more {
            reader.consume(reader.bytes().len());
            has_more = reader.fill().await? > 0;
        }
        Ok(None)
    };
    timeout(LINGER_TIMEOUT, close).await?
}

/// Parses the HTTP request line and headers from the buffered input. Returns whether they have
/// arrived completely.
fn parse_head(
    reader: &mut Reader,
    request: &mut Head,
    bytes_max: usize,
) -> Result<bool, Rejection> {
    let bytes = &reader.bytes()[..reader.bytes().len().min(bytes_max)];
    match request.parse_request(bytes).map_err(|_| MALFORMED)? {
        Some(length) => {
            reader.consume(length);
            Ok(true)
        }
        None if bytes.len() == bytes_max => Err(HEAD_TOO_LARGE),
        None => Ok(false),
    }
}

async fn read_rest_of_head(
    proxy: &Proxy,
    client: &ClientConnection,
    reader: &mut Reader,
    request: &mut Head,
) -> io::Result<Option<Rejection>> {
    let limits = &proxy.settings.limits;
    let read = async {
        loop {
            let new = match reader.fill().await? {
                0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
                count => &reader.bytes()[reader.bytes().len() - count..],
            };
            // Avoid reparsing the head for every byte that a slow client sends.
            if new.contains(&b'\n') || reader.bytes().len() >= limits.head_bytes_max {
                match parse_head(reader, request, limits.head_bytes_max) {
                    Ok(false) => {}
                    parsed => return Ok(parsed.err()),
                }
            }
        }
    };

    let read = timeout(limits.head_time_max, client.admission.client.limit_slow_read(read)).await;
    read.ok().flatten().unwrap_or(Ok(Some(CLIENT_TIMEOUT)))
}

/// State shared by all streams of an HTTP/2 connection.
struct Shared {
    proxy: Arc<Proxy>,
    client: ClientConnection,
    resets: AtomicUsize,
}

async fn serve_http2(
    proxy: Arc<Proxy>,
    client: ClientConnection,
    stream: Stream,
) -> io::Result<()> {
    let limits = proxy.settings.limits;
    let stream = Corked::new(stream);
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(limits.head_bytes_max as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buffer_size(STREAM_BUFFER_BYTES)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .handshake(stream.clone());
    let mut connection =
        timeout(limits.head_time_max, handshake).await?.map_err(io::Error::other)?;

    let shared = Arc::new(Shared { proxy, client, resets: AtomicUsize::new(0) });
    let mut closing = pin!(shared.client.closing.cancelled());
    let mut idle_timer = pin!(sleep(limits.head_time_max));
    let mut requests = 0;
    let mut was_busy = false;
    let mut is_closing = false;
    let admission = &shared.client.admission;
    let mut uploads: Vec<Weak<Mutex<Inbox>>> = Vec::new();
    let mut stream_table = Charge::default();

    loop {
        let accept = poll_fn(|cx| {
            if let Poll::Ready(accepted) = connection.poll_accept(cx) {
                return Poll::Ready(accepted);
            }
            uploads.retain(|inbox| inbox.upgrade().inspect(|inbox| lock(inbox).drain()).is_some());
            stream.mark_drained();
            let sent = stream.poll_send(cx);
            admission.set_idle(sent.is_ready() && !connection.has_streams());
            match sent {
                Poll::Ready(Err(_)) => Poll::Ready(None),
                _ => Poll::Pending,
            }
        });
        let is_idle = tokio::select! {
            biased;
            accepted = accept => {
                let Some(Ok((request, mut response))) = accepted else { break };
                requests += 1;
                was_busy = true;
                let resets = shared.resets.load(Ordering::Relaxed);
                if resets > RESETS_MAX && resets > requests / 2 || Arc::strong_count(&shared) > 2 * RESETS_MAX {
                    connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                } else if admission.can_add_stream() {
                    uploads.extend(spawn_stream(&shared, request, response));
                    stream_table.raise_to(Arc::strong_count(&shared) * TABLE_ENTRY_BYTES);
                } else {
                    response.send_reset(Reason::REFUSED_STREAM);
                }
                continue;
            }
            () = &mut closing, if !is_closing => true,
            () = &mut idle_timer => {
                let is_busy = Arc::strong_count(&shared) > 1;
                idle_timer.as_mut().reset(Instant::now() + limits.keep_alive_time_max);
                !std::mem::replace(&mut was_busy, is_busy) && !is_busy
            }
        };

        if is_idle && std::mem::replace(&mut is_closing, true) {
            break;
        } else if is_idle {
            connection.graceful_shutdown();
            idle_timer.as_mut().reset(Instant::now() + LINGER_TIMEOUT);
        }
    }

    timeout(LINGER_TIMEOUT, poll_fn(|cx| stream.poll_send(cx))).await?
}

/// An HTTP/2 request that is waiting for its task to start. Its memory already counts toward the
/// connection's usage.
struct StreamRequest {
    head: Result<Head, Rejection>,
    body: Source<'static>,
    charge: Charge,
}

/// Spawns a task to serve an HTTP/2 stream. Returns the receive buffer of the request body, if
/// there is a body.
fn spawn_stream(
    shared: &Arc<Shared>,
    request: http::Request<RecvStream>,
    response: SendResponse<Bytes>,
) -> Option<Weak<Mutex<Inbox>>> {
    let (parts, body) = request.into_parts();
    let body = Source::http2(body);
    let head = if parts.headers.len() > 2 * REQUEST_FIELDS_MAX {
        Err(HEAD_TOO_LARGE)
    } else {
        Head::from_http2_request(&parts, !body.is_done()).map_err(|_| MALFORMED)
    };
    let inbox = match &body {
        Source::Http2 { inbox, .. } => Some(Arc::downgrade(inbox)),
        _ => None,
    };

    let request = StreamRequest { head, body, charge: Charge::new(EXCHANGE_BYTES) };
    let serve = Box::pin(serve_stream(Arc::clone(shared), request, response));
    spawn_once("ingress-request", Arc::clone(&shared.client.admission).run(serve));
    inbox
}

async fn serve_stream(
    shared: Arc<Shared>,
    request: StreamRequest,
    mut stream: SendResponse<Bytes>,
) {
    let Shared { proxy, client, resets } = &*shared;
    // The client may have reset the stream before this task started.
    if poll_fn(|cx| Poll::Ready(stream.poll_reset(cx).is_ready())).await {
        resets.fetch_add(1, Ordering::Relaxed);
        return;
    }

    let StreamRequest { head, body, charge: _charge } = request;
    let rejection = head.as_ref().err().copied();
    let request = &mut head.unwrap_or_default();
    let response = &mut Head::default();
    let responder = Responder::Http2 { stream };
    let mut exchange = Exchange { proxy, client, request, response, body, responder };

    if !matches!(exchange.run(rejection).await, Outcome::Complete) {
        resets.fetch_add(1, Ordering::Relaxed);
        // Without a reset, the client could treat the truncated response as complete.
        if let Responder::Http2 { stream } = &mut exchange.responder {
            stream.send_reset(Reason::INTERNAL_ERROR);
        }
    } else if !exchange.body.is_done() {
        // Some clients discard an early response that is immediately followed by a reset.
        let _ = Box::pin(timeout(LINGER_TIMEOUT, exchange.body.discard())).await;
    }
}
