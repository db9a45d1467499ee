//! Reads the requests of a connection: TLS, HTTP/1 and HTTP/2.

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

use crate::caller::{Caller, Responder};
use crate::certificates::HTTP2;
use crate::content::Source;
use crate::head::{Head, REQUEST_FIELDS_MAX};
use crate::http2::{Inbox, TABLE_ENTRY_BYTES};
use crate::memory::Charge;
use crate::proxy::{CALLER_IDLE, Exchange, HEAD_TOO_LARGE, MALFORMED, Outcome, Proxy, Refusal};
use crate::stream::{Connection, Corked, Reader, Stream, TLS_SESSION_BYTES, tunnel};

/// What a connection of HTTP/2 begins with.
const HTTP2_START: &[u8] = b"PRI * HTTP/2.0";
/// Requests at a time on one connection of HTTP/2.
const STREAMS_MAX: u32 = 128;
/// What a caller may send before the ingress has passed it on, for one request and for all of a connection.
const STREAM_WINDOW_BYTES: u32 = 512 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// What waits of one response for a caller that reads slowly.
const STREAM_BUFFER_BYTES: usize = 128 * 1024;
/// A connection ends if it has given up more requests than this, and more than half of all. Each costs an
/// instance a connection, and the caller nothing.
const RESETS_MAX: usize = 2 * STREAMS_MAX as usize;
/// How long a connection that should end stays open for one more request: it may be on its way.
const LAST_REQUEST_TIME_MAX: Duration = Duration::from_millis(400);
/// A socket that is closed with unread bytes resets the connection, and the caller would not see its response.
const LINGER_TIME_MAX: Duration = Duration::from_secs(2);
/// The task and the sockets of a connection.
const CONNECTION_BYTES: usize = 5 * 1024;
/// The state of one request, without its headers and buffers.
const EXCHANGE_BYTES: usize = 6 * 1024;
/// The read buffer of `rustls` grows in these steps, up to the size of a handshake message.
const TLS_READ_STEP_BYTES: usize = 4 * 1024;
const TLS_READ_BYTES_MAX: usize = 64 * 1024;

pub(crate) async fn serve(
    proxy: Arc<Proxy>,
    caller: Caller,
    socket: TcpStream,
    tls: Arc<ServerConfig>,
) -> io::Result<()> {
    let head_time_max = proxy.settings.limits.head_time_max;
    let _charge = Charge::new(CONNECTION_BYTES);
    caller.admitted.set_idle(true);
    let (stream, is_http2): (Stream, _) = if caller.has_tls() {
        let client = &caller.admitted.client;
        let handshake = Box::pin(accept_tls(&caller, socket, tls));
        let _charge = Charge::new(size_of_val(&*handshake));
        timeout(head_time_max, client.unless_too_slow(handshake))
            .await?
            .ok_or(io::ErrorKind::TimedOut)??
    } else {
        (Box::new(socket), false)
    };
    if is_http2 {
        return Box::pin(serve_http2(proxy, caller, stream)).await;
    }

    let mut connection = Connection::new(stream);
    let reader = &mut connection.reader;
    let detect = async {
        while HTTP2_START.starts_with(reader.bytes()) && reader.fill().await? > 0 {}
        io::Result::Ok(reader.bytes().starts_with(HTTP2_START))
    };
    if timeout(head_time_max, detect).await?? {
        let _first_bytes = Charge::new(connection.reader.bytes().len());
        return Box::pin(serve_http2(proxy, caller, connection.into_stream())).await;
    }

    // A WebSocket lasts long, so the request state is freed first.
    let upgrade = Box::pin(serve_http1(&proxy, &caller, &mut connection)).await?;
    match upgrade {
        Some((instance, idle_max)) => Box::pin(tunnel(connection, instance, idle_max)).await,
        None => Ok(()),
    }
}

/// Returns the decrypted stream, and whether the client chose HTTP/2.
async fn accept_tls(
    caller: &Caller,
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
    let turn = caller.admitted.client.handshakes.acquire().await;
    tokio::task::yield_now().await;
    // This call does the expensive part.
    let rest = hello.into_stream(tls);
    drop(turn);
    let stream = rest.await?;

    buffered.store(0, Ordering::Relaxed);
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
    let stream = InspectReader::new(stream, move |_: &[u8]| buffered.store(0, Ordering::Relaxed));
    Ok((Box::new(stream), is_http2))
}

/// After a protocol upgrade, returns the connection to the instance and its idle timeout.
async fn serve_http1(
    proxy: &Proxy,
    caller: &Caller,
    connection: &mut Connection,
) -> io::Result<Option<(Connection, Duration)>> {
    let _charge = Charge::new(EXCHANGE_BYTES);
    let (limits, mut closing) = (&proxy.settings.limits, pin!(caller.closing.cancelled()));
    let (mut request, mut response) = (Head::default(), Head::default());
    let may_be_sending = loop {
        let Connection { reader, writer } = &mut *connection;
        if reader.bytes().is_empty() {
            caller.admitted.set_idle(true);
            let last = async {
                closing.as_mut().await;
                sleep(LAST_REQUEST_TIME_MAX).await;
            };
            tokio::select! {
                biased;
                read = timeout(limits.keep_alive_time_max, reader.fill()) => match read {
                    Ok(Ok(1..)) => {}
                    Ok(ended) => return ended.map(|_| None),
                    Err(_) => break false,
                },
                () = last => break false,
            }
        }
        caller.admitted.set_idle(false);
        let refusal = match parse_head(reader, &mut request, limits.head_bytes_max) {
            Ok(false) => Box::pin(read_rest_of_head(proxy, caller, reader, &mut request)).await?,
            parsed => parsed.err(),
        };
        if refusal.is_some() {
            request.clear();
        }
        // The request may have to wait for an instance.
        reader.shrink_buffer();
        let (is_http10, is_last) = (request.is_http10, request.is_last || refusal.is_some());
        let mut exchange = Exchange {
            proxy,
            caller,
            content: Source::http1(reader, request.length, true),
            responder: Responder::Http1 { writer, is_http10, is_last },
            request: &mut request,
            response: &mut response,
        };
        match (exchange.run(refusal).await, &exchange.responder) {
            (Outcome::Complete, Responder::Http1 { is_last: false, .. }) => {}
            (Outcome::Complete, _) => break refusal.is_some() || !exchange.content.is_done(),
            // Without the orderly end of TLS, the caller can tell that the response was cut.
            (Outcome::Broken, _) => return Ok(None),
            (Outcome::Switched(instance, idle_max), _) => return Ok(Some((instance, idle_max))),
        }
    };
    let Connection { reader, writer } = &mut *connection;
    let close = async {
        writer.shutdown().await?;
        let mut has_more = may_be_sending || !reader.bytes().is_empty();
        while has_more {
            reader.take(reader.bytes().len());
            has_more = reader.fill().await? > 0;
        }
        Ok(None)
    };
    timeout(LINGER_TIME_MAX, close).await?
}

/// Returns whether the head is complete.
fn parse_head(reader: &mut Reader, request: &mut Head, bytes_max: usize) -> Result<bool, Refusal> {
    let bytes = &reader.bytes()[..reader.bytes().len().min(bytes_max)];
    match request.parse_request(bytes).map_err(|_| MALFORMED)? {
        Some(length) => {
            reader.take(length);
            Ok(true)
        }
        None if bytes.len() == bytes_max => Err(HEAD_TOO_LARGE),
        None => Ok(false),
    }
}

async fn read_rest_of_head(
    proxy: &Proxy,
    caller: &Caller,
    reader: &mut Reader,
    request: &mut Head,
) -> io::Result<Option<Refusal>> {
    let limits = &proxy.settings.limits;
    let read = async {
        loop {
            let new = match reader.fill().await? {
                0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
                count => &reader.bytes()[reader.bytes().len() - count..],
            };
            // A caller that sends byte by byte must not have its head parsed each time.
            if new.contains(&b'\n') || reader.bytes().len() >= limits.head_bytes_max {
                match parse_head(reader, request, limits.head_bytes_max) {
                    Ok(false) => {}
                    parsed => return Ok(parsed.err()),
                }
            }
        }
    };
    let read = timeout(limits.head_time_max, caller.admitted.client.unless_too_slow(read)).await;
    read.ok().flatten().unwrap_or(Ok(Some(CALLER_IDLE)))
}

/// What the requests of a connection of HTTP/2 share.
struct Shared {
    proxy: Arc<Proxy>,
    caller: Caller,
    resets: AtomicUsize,
}

async fn serve_http2(proxy: Arc<Proxy>, caller: Caller, stream: Stream) -> io::Result<()> {
    let (limits, stream) = (proxy.settings.limits, Corked::new(stream));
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
    let shared = Arc::new(Shared { proxy, caller, resets: AtomicUsize::new(0) });
    let (mut closing, mut look) =
        (pin!(shared.caller.closing.cancelled()), pin!(sleep(limits.head_time_max)));
    let (mut requests, mut was_busy, mut is_closing) = (0, false, false);
    let admitted = &shared.caller.admitted;
    let mut uploads: Vec<Weak<Mutex<Inbox>>> = Vec::new();
    let mut stream_table = Charge::default();
    loop {
        let accept = poll_fn(|cx| {
            if let Poll::Ready(accepted) = connection.poll_accept(cx) {
                return Poll::Ready(accepted);
            }
            uploads.retain(|inbox| inbox.upgrade().inspect(|inbox| lock(inbox).drain()).is_some());
            stream.note_drained();
            let sent = stream.poll_send(cx);
            admitted.set_idle(sent.is_ready() && !connection.has_streams());
            match sent {
                Poll::Ready(Err(_)) => Poll::Ready(None),
                _ => Poll::Pending,
            }
        });
        let is_idle = tokio::select! {
            biased;
            accepted = accept => {
                let Some(Ok((request, mut response))) = accepted else { break };
                (requests, was_busy) = (requests + 1, true);
                let resets = shared.resets.load(Ordering::Relaxed);
                if resets > RESETS_MAX && resets > requests / 2 || Arc::strong_count(&shared) > 2 * RESETS_MAX {
                    connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                } else if admitted.can_add_stream() {
                    uploads.extend(spawn_stream(&shared, request, response));
                    stream_table.raise_to(Arc::strong_count(&shared) * TABLE_ENTRY_BYTES);
                } else {
                    response.send_reset(Reason::REFUSED_STREAM);
                }
                continue;
            }
            () = &mut closing, if !is_closing => true,
            () = &mut look => {
                let is_busy = Arc::strong_count(&shared) > 1;
                look.as_mut().reset(Instant::now() + limits.keep_alive_time_max);
                !std::mem::replace(&mut was_busy, is_busy) && !is_busy
            }
        };
        if is_idle && std::mem::replace(&mut is_closing, true) {
            break;
        } else if is_idle {
            connection.graceful_shutdown();
            look.as_mut().reset(Instant::now() + LINGER_TIME_MAX);
        }
    }
    timeout(LINGER_TIME_MAX, poll_fn(|cx| stream.poll_send(cx))).await?
}

/// An HTTP/2 request that is charged to its connection before its task first runs.
struct StreamRequest {
    head: Result<Head, Refusal>,
    content: Source<'static>,
    charge: Charge,
}

/// Returns the inbox of the request body, if there is one.
fn spawn_stream(
    shared: &Arc<Shared>,
    request: http::Request<RecvStream>,
    response: SendResponse<Bytes>,
) -> Option<Weak<Mutex<Inbox>>> {
    let (parts, content) = request.into_parts();
    let content = Source::http2(content);
    let head = if parts.headers.len() > 2 * REQUEST_FIELDS_MAX {
        Err(HEAD_TOO_LARGE)
    } else {
        Head::of_http2_request(&parts, !content.is_done()).map_err(|_| MALFORMED)
    };
    let inbox = match &content {
        Source::Http2 { inbox, .. } => Some(Arc::downgrade(inbox)),
        _ => None,
    };

    let request = StreamRequest { head, content, charge: Charge::new(EXCHANGE_BYTES) };
    let serve = Box::pin(serve_stream(Arc::clone(shared), request, response));
    spawn_once("ingress-request", Arc::clone(&shared.caller.admitted).run(serve));
    inbox
}

async fn serve_stream(
    shared: Arc<Shared>,
    request: StreamRequest,
    mut stream: SendResponse<Bytes>,
) {
    let Shared { proxy, caller, resets } = &*shared;
    // The caller may have given up before this task has run.
    if poll_fn(|cx| Poll::Ready(stream.poll_reset(cx).is_ready())).await {
        resets.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let StreamRequest { head, content, charge: _charge } = request;
    let refusal = head.as_ref().err().copied();
    let (request, response) = (&mut head.unwrap_or_default(), &mut Head::default());
    let responder = Responder::Http2 { stream };
    let mut exchange = Exchange { proxy, caller, request, response, content, responder };
    if !matches!(exchange.run(refusal).await, Outcome::Complete) {
        resets.fetch_add(1, Ordering::Relaxed);
        // Otherwise the caller could take the part that it has for the whole.
        if let Responder::Http2 { stream } = &mut exchange.responder {
            stream.send_reset(Reason::INTERNAL_ERROR);
        }
    } else if !exchange.content.is_done() {
        // Some callers drop an early response if a reset follows it at once.
        let _ = Box::pin(timeout(LINGER_TIME_MAX, exchange.content.skip())).await;
    }
}
