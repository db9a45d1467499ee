//! Reads the requests of a connection: TLS, HTTP/1 and HTTP/2.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use conduct_tasks::spawn_once;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

use crate::caller::{Caller, Responder};
use crate::certificates::HTTP2;
use crate::content::Source;
use crate::head::{Head, REQUEST_FIELDS_MAX};
use crate::proxy::{
    CALLER_IDLE, Exchange, HEAD_TOO_LARGE, MALFORMED, Outcome, Proxy, Refusal, TOO_MANY,
};
use crate::stream::{Connection, Corked, Reader, Stream, tunnel};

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

pub(crate) async fn serve(
    proxy: Arc<Proxy>,
    caller: Caller,
    socket: TcpStream,
    tls: Arc<ServerConfig>,
) -> io::Result<()> {
    let head_time_max = proxy.settings.limits.head_time_max;
    let (stream, is_http2): (Stream, _) = match caller.has_tls() {
        false => (Box::new(socket), false),
        true => {
            let client = &caller.admitted.client;
            let handshake = async {
                let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
                let turn = client.handshakes.acquire().await;
                tokio::task::yield_now().await;
                // This call does the expensive part.
                let rest = hello.into_stream(tls);
                drop(turn);
                rest.await
            };
            let stream =
                Box::pin(timeout(head_time_max, client.unless_too_slow(handshake))).await?;
            let stream = stream.ok_or(io::ErrorKind::TimedOut)??;
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
            (Box::new(stream), is_http2)
        }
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
    match timeout(head_time_max, detect).await?? {
        true => Box::pin(serve_http2(proxy, caller, connection.into_stream())).await,
        false => serve_http1(&proxy, &caller, connection).await,
    }
}

async fn serve_http1(proxy: &Proxy, caller: &Caller, mut connection: Connection) -> io::Result<()> {
    let (limits, mut closing) = (&proxy.settings.limits, pin!(caller.closing.cancelled()));
    let (mut request, mut response) = (Head::default(), Head::default());
    let may_be_sending = loop {
        let Connection { reader, writer } = &mut connection;
        if reader.bytes().is_empty() {
            let last = async {
                closing.as_mut().await;
                sleep(LAST_REQUEST_TIME_MAX).await;
            };
            tokio::select! {
                biased;
                read = timeout(limits.keep_alive_time_max, reader.fill()) => match read {
                    Ok(Ok(1..)) => {}
                    Ok(ended) => return ended.map(drop),
                    Err(_) => break false,
                },
                () = last => break false,
            }
        }
        let refusal = match parse_head(reader, &mut request, limits.head_bytes_max) {
            Ok(false) => Box::pin(read_rest_of_head(proxy, caller, reader, &mut request)).await?,
            parsed => parsed.err(),
        };
        if refusal.is_some() {
            request.clear();
        }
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
            (Outcome::Broken, _) => return Ok(()),
            (Outcome::Switched(instance, idle_max), _) => {
                drop(exchange);
                return Box::pin(tunnel(
                    connection.into_stream(),
                    instance.into_stream(),
                    idle_max,
                ))
                .await;
            }
        }
    };
    let Connection { reader, writer } = &mut connection;
    let close = async {
        writer.shutdown().await?;
        let mut has_more = may_be_sending || !reader.bytes().is_empty();
        while has_more {
            reader.take(reader.bytes().len());
            has_more = reader.fill().await? > 0;
        }
        Ok(())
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
    loop {
        let accept = poll_fn(|cx| match connection.poll_accept(cx) {
            Poll::Pending => match stream.poll_send(cx) {
                Poll::Ready(Err(_)) => Poll::Ready(None),
                _ => Poll::Pending,
            },
            accepted => accepted,
        });
        let is_idle = tokio::select! {
            biased;
            accepted = accept => {
                let Some(Ok((request, response))) = accepted else { break };
                (requests, was_busy) = (requests + 1, true);
                let resets = shared.resets.load(Ordering::Relaxed);
                if resets > RESETS_MAX && resets > requests / 2 || Arc::strong_count(&shared) > 2 * RESETS_MAX {
                    connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                } else {
                    spawn_once("ingress-request", Box::pin(serve_stream(Arc::clone(&shared), request, response)));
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

async fn serve_stream(
    shared: Arc<Shared>,
    request: http::Request<RecvStream>,
    mut stream: SendResponse<Bytes>,
) {
    let Shared { proxy, caller, resets } = &*shared;
    // The caller may have given up before this task has run.
    if poll_fn(|cx| Poll::Ready(stream.poll_reset(cx).is_ready())).await {
        resets.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let (parts, content) = request.into_parts();
    let (content, counted) = (Source::http2(content), caller.admitted.client.count_request());
    let head = Head::of_http2_request(&parts, !content.is_done());
    let refusal = match () {
        () if counted.is_none() => Some(TOO_MANY),
        () if parts.headers.len() > 2 * REQUEST_FIELDS_MAX => Some(HEAD_TOO_LARGE),
        () => head.is_err().then_some(MALFORMED),
    };
    drop(parts);
    let (request, response) = (&mut head.unwrap_or_default(), &mut Head::default());
    let responder = Responder::Http2 { stream, request: counted.map(Arc::new) };
    let mut exchange = Exchange { proxy, caller, request, response, content, responder };
    if !matches!(exchange.run(refusal).await, Outcome::Complete) {
        resets.fetch_add(1, Ordering::Relaxed);
        // Otherwise the caller could take the part that it has for the whole.
        if let Responder::Http2 { stream, .. } = &mut exchange.responder {
            stream.send_reset(Reason::INTERNAL_ERROR);
        }
    } else if !exchange.content.is_done() {
        // Some callers drop an early response if a reset follows it at once.
        let _ = Box::pin(timeout(LINGER_TIME_MAX, exchange.content.skip())).await;
    }
}
