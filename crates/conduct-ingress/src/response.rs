//! What callers get, and its line in the access log.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use conduct_routing::EndpointId;
use http_body_util::{Either, Full};
use hyper::Method;
use hyper::body::{Body, Incoming, SizeHint};
use tokio::time::Instant;

use crate::body::{ContentError, ContentFrame, TimedContent};
use crate::instances::ReservedConnection;

/// A text of the proxy itself, or the content of an instance.
pub(crate) type ResponseBody = Either<Full<Bytes>, ResponseContent>;

/// Content of an instance for a caller.
#[derive(Debug)]
pub(crate) struct ResponseContent {
    timed: TimedContent,
    /// None once all content was read, or could not be.
    connection: Option<ReservedConnection>,
    log: Option<Box<LogEntry>>,
}

impl ResponseContent {
    pub(crate) fn new(
        content: Incoming,
        idle_max: Duration,
        connection: ReservedConnection,
        log: Option<Box<LogEntry>>,
    ) -> ResponseContent {
        let timed = TimedContent::new(content, idle_max);
        let mut content = ResponseContent { timed, connection: Some(connection), log };
        content.release_at_end();
        content
    }

    fn release_at_end(&mut self) {
        if self.timed.content.is_end_stream() {
            self.release();
        }
    }

    fn release(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.release();
        }
    }
}

impl Body for ResponseContent {
    type Data = Bytes;
    type Error = ContentError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> ContentFrame {
        let this = self.get_mut();
        let frame = ready!(this.timed.poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(log) = &mut this.log {
                    log.bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
                }
                this.release_at_end();
            }
            Some(Err(_)) => {
                if let Some(log) = &mut this.log {
                    log.is_complete = false;
                }
                this.connection = None;
            }
            None => this.release(),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.timed.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.timed.content.size_hint()
    }
}

/// One line of the access log, written when the response has ended.
#[derive(Debug)]
pub(crate) struct LogEntry {
    pub(crate) started: Instant,
    pub(crate) caller: SocketAddr,
    pub(crate) method: Method,
    pub(crate) host: String,
    /// Without the query, which may hold secrets.
    pub(crate) path: String,
    pub(crate) endpoint: Option<EndpointId>,
    pub(crate) instance: Option<SocketAddr>,
    pub(crate) status: u16,
    pub(crate) bytes: u64,
    pub(crate) is_complete: bool,
}

impl Drop for LogEntry {
    fn drop(&mut self) {
        let LogEntry { caller, method, host, path, status, bytes, is_complete, .. } = self;
        let duration_ms = self.started.elapsed().as_millis() as u64;
        let endpoint = self.endpoint.as_ref().map(tracing::field::display);
        let instance = self.instance.map(tracing::field::display);
        tracing::info!(
            target: "access",
            %caller, %method, host, path, status, bytes, duration_ms, endpoint, instance, is_complete,
        );
    }
}
