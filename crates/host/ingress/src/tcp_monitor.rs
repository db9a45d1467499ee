//! Infers from the bytes on a TCP connection whether an instance is responding.
//!
//! The protocol is unknown, so a connection counts as one request, and any byte from the instance
//! counts as the response. If that response looks like HTTP/1, every response on the connection is
//! counted, along with its status.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::instances::{InFlightRequest, Instance, InstanceStream, Responsiveness};
use crate::outliers::Choice;
use crate::routes::Routes;
use crate::traffic::{Attempt, TrafficCounter};

/// The upstream instance of a TCP connection.
pub(crate) struct Target {
    pub(crate) instance: Arc<Instance>,
    /// Counts this TCP connection as an in-flight request for as long as it is open, because the
    /// ingress cannot tell whether a raw TCP connection is idle. Draining the instance therefore
    /// waits for the connection to close.
    pub(crate) _request: InFlightRequest,
    pub(crate) route: Arc<str>,
    pub(crate) responsiveness: Arc<Responsiveness>,
    pub(crate) traffic: Arc<TrafficCounter>,
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
}

impl Target {
    /// Starts tracking a request for the traffic statistics. Returns `None` if statistics are
    /// disabled for the instance. A rollout can enable them while the connection is open, so each
    /// call checks the latest routing table.
    pub(crate) fn start_attempt(&self, started_at: Instant) -> Option<Attempt> {
        let routes = self.routes.borrow();
        let spec = routes.spec_at(self.instance.address)?;
        Some(self.traffic.start_attempt(
            spec,
            &self.route,
            &self.instance,
            &self.responsiveness,
            started_at,
        ))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The instance has not sent any data on this TCP connection yet.
    AwaitingResponse,
    /// The instance closed the connection before either side sent data.
    Closed,
    Http,
    /// This TCP connection is no longer monitored, because its remaining data cannot be parsed as
    /// requests and responses.
    Done,
}

/// An upstream TCP stream that counts the requests passing through it.
pub(crate) struct MonitoredStream {
    stream: InstanceStream,
    target: Target,
    state: State,
    /// When the client started sending the request that is awaiting a response.
    requested_at: Option<Instant>,
    /// When the client last sent a part of that request.
    sent_at: Instant,
    has_client_closed: bool,
    /// The connection's first request, and a timer that detects whether the instance hangs. Only
    /// set while that request awaits a response.
    pending: Option<(Attempt, Pin<Box<Sleep>>)>,
}

impl MonitoredStream {
    pub(crate) fn new(stream: InstanceStream, target: Target) -> MonitoredStream {
        let state = State::AwaitingResponse;
        MonitoredStream {
            stream,
            target,
            state,
            requested_at: None,
            sent_at: Instant::now(),
            has_client_closed: false,
            pending: None,
        }
    }

    fn record_request(&mut self) {
        if self.state == State::Done {
            return;
        }

        self.sent_at = Instant::now();
        let requested_at = *self.requested_at.get_or_insert(self.sent_at);
        match (self.state, &mut self.pending) {
            (State::Closed, _) => self.record_close(false),
            // The client is still sending, so restart the hang timer.
            (_, Some((attempt, timer))) => timer.as_mut().reset(attempt.mark_sent()),
            (State::AwaitingResponse, None) => {
                self.pending = self.target.start_attempt(requested_at).map(|attempt| {
                    let timer = Box::pin(sleep_until(attempt.mark_sent()));
                    (attempt, timer)
                });
            }
            _ => {}
        }
    }

    fn record_response(&mut self, bytes: &[u8]) {
        let is_http = bytes.starts_with(b"HTTP/1.");
        let choice = match self.state {
            State::AwaitingResponse => Choice::Balanced,
            State::Http if is_http && self.requested_at.is_some() => Choice::Pinned,
            _ => return,
        };
        self.state = if is_http { State::Http } else { State::Done };

        let is_error = is_http && bytes.get("HTTP/1.1 ".len()) == Some(&b'5');
        let mut has_hung = false;
        if let Some(mut attempt) = self.take_attempt() {
            has_hung = attempt.is_counted();
            attempt.record_response(is_error);
        }
        if let Some(latency) = self.requested_at.take().map(|at| at.elapsed()) {
            self.target.responsiveness.record_response(latency);
            if !has_hung {
                self.target.instance.record_request(choice, is_error, self.sent_at.elapsed());
            }
        }
    }

    /// Records that the instance closed or reset the connection.
    fn record_close(&mut self, is_reset: bool) {
        if !matches!(self.state, State::AwaitingResponse | State::Closed) {
            return;
        }

        // Not a failure: servers close idle connections, and load balancers connect just to probe
        // the port.
        if self.requested_at.is_none() && (!is_reset || self.has_client_closed) {
            self.state = State::Closed;
            return;
        }

        self.state = State::Done;
        let Some(attempt) = self.take_attempt().filter(|attempt| !attempt.is_counted()) else {
            return;
        };
        match (self.has_client_closed, self.target.responsiveness.is_high()) {
            // The client aborted the request.
            (true, true) => drop(attempt),
            (true, false) => attempt.record_no_response(false),
            (false, usually_responds) => {
                let is_error = is_reset || usually_responds;
                attempt.record_no_response(is_error);
                self.target.instance.record_request(
                    Choice::Balanced,
                    is_error,
                    self.sent_at.elapsed(),
                );
            }
        }
    }

    fn take_attempt(&mut self) -> Option<Attempt> {
        let pending = self.pending.take().map(|(attempt, _)| attempt);
        pending
            .or_else(|| self.target.start_attempt(self.requested_at.unwrap_or_else(Instant::now)))
    }

    fn poll_hang(&mut self, cx: &mut Context<'_>) {
        if let Some((attempt, timer)) = &mut self.pending
            && timer.as_mut().poll(cx).is_ready()
        {
            attempt.check_for_hang();
        }
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        match (&read, &buffer.filled()[before..]) {
            (Poll::Pending, _) => self.poll_hang(cx),
            (Poll::Ready(Err(_)), _) => self.record_close(true),
            (Poll::Ready(Ok(())), []) => self.record_close(false),
            (Poll::Ready(Ok(())), bytes) => self.record_response(bytes),
        }
        read
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        match &written {
            Poll::Ready(Ok(_)) => self.record_request(),
            Poll::Ready(Err(_)) => self.record_close(true),
            Poll::Pending => {}
        }
        self.poll_hang(cx);
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_client_closed = true;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
