//! Tells from the bytes of a tcp connection whether an instance answers.
//!
//! The protocol is unknown, so a connection counts as one request, which any byte of the instance answers.
//! If that answer is one of HTTP/1, each response on the connection counts, with its status.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::instances::{Instance, InstanceStream, Promptness, RequestUnderWay};
use crate::routes::Routes;
use crate::traffic::{Attempt, TrafficCounter};

/// The instance of a connection.
pub(crate) struct Target {
    pub(crate) instance: Arc<Instance>,
    /// Any open connection may carry a request, so the stop of the instance waits for it.
    pub(crate) _request: RequestUnderWay,
    pub(crate) promptness: Arc<Promptness>,
    pub(crate) traffic: Arc<TrafficCounter>,
    pub(crate) routes: watch::Receiver<Arc<Routes>>,
}

impl Target {
    /// `None` if the instance's requests are not counted. A rollout may begin during a connection.
    pub(crate) fn begin(&self, begun: Instant) -> Option<Attempt> {
        let routes = self.routes.borrow();
        let bundle = routes.release_at(self.instance.address)?;
        Some(self.traffic.begin(bundle, &self.instance, &self.promptness, begun))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The instance has sent nothing yet.
    Unanswered,
    /// It has closed the connection before either side sent anything.
    Closed,
    Http,
    /// Nothing more can be told.
    Done,
}

/// A connection to an instance, whose requests are counted.
pub(crate) struct Exchanges {
    stream: InstanceStream,
    target: Target,
    stage: Stage,
    /// When the caller began to send what has no answer yet.
    asked_at: Option<Instant>,
    has_caller_ended: bool,
    /// The first request while it waits, and when it may count as a hang.
    waiting: Option<(Attempt, Pin<Box<Sleep>>)>,
}

impl Exchanges {
    pub(crate) fn new(stream: InstanceStream, target: Target) -> Exchanges {
        let stage = Stage::Unanswered;
        Exchanges { stream, target, stage, asked_at: None, has_caller_ended: false, waiting: None }
    }

    fn note_request(&mut self) {
        if self.stage == Stage::Done {
            return;
        }
        let asked_at = *self.asked_at.get_or_insert_with(Instant::now);
        match (self.stage, &mut self.waiting) {
            (Stage::Closed, _) => self.note_end(false),
            // A caller that is still sending does not wait yet.
            (_, Some((attempt, timer))) => timer.as_mut().reset(attempt.begin_wait()),
            (Stage::Unanswered, None) => {
                self.waiting = self.target.begin(asked_at).map(|attempt| {
                    let timer = Box::pin(sleep_until(attempt.begin_wait()));
                    (attempt, timer)
                });
            }
            _ => {}
        }
    }

    fn note_answer(&mut self, bytes: &[u8]) {
        let is_http = bytes.starts_with(b"HTTP/1.");
        match self.stage {
            Stage::Unanswered => self.stage = if is_http { Stage::Http } else { Stage::Done },
            Stage::Http if is_http && self.asked_at.is_some() => {}
            _ => return,
        }
        if let Some(attempt) = self.take_attempt() {
            attempt.count_answer(is_http && bytes.get("HTTP/1.1 ".len()) == Some(&b'5'));
        }
        if let Some(asked_at) = self.asked_at.take() {
            self.target.promptness.add_answer(asked_at.elapsed());
        }
    }

    /// The instance has closed or reset the connection.
    fn note_end(&mut self, is_reset: bool) {
        if !matches!(self.stage, Stage::Unanswered | Stage::Closed) {
            return;
        }
        // Servers close unused connections, and load balancers only test whether the port is open.
        if self.asked_at.is_none() && (!is_reset || self.has_caller_ended) {
            self.stage = Stage::Closed;
            return;
        }
        self.stage = Stage::Done;
        let Some(attempt) = self.take_attempt() else { return };
        match (self.has_caller_ended, self.target.promptness.is_high()) {
            // The caller has given up.
            (true, true) => drop(attempt),
            (true, false) => attempt.count_end(false),
            (false, is_answer_usual) => attempt.count_end(is_reset || is_answer_usual),
        }
    }

    fn take_attempt(&mut self) -> Option<Attempt> {
        let waiting = self.waiting.take().map(|(attempt, _)| attempt);
        waiting.or_else(|| self.target.begin(self.asked_at.unwrap_or_else(Instant::now)))
    }

    fn poll_hang(&mut self, cx: &mut Context<'_>) {
        if let Some((attempt, timer)) = &mut self.waiting
            && timer.as_mut().poll(cx).is_ready()
        {
            attempt.count_hang();
        }
    }
}

impl AsyncRead for Exchanges {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        match (&read, &buffer.filled()[before..]) {
            (Poll::Pending, _) => self.poll_hang(cx),
            (Poll::Ready(Err(_)), _) => self.note_end(true),
            (Poll::Ready(Ok(())), []) => self.note_end(false),
            (Poll::Ready(Ok(())), bytes) => self.note_answer(bytes),
        }
        read
    }
}

impl AsyncWrite for Exchanges {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        match &written {
            Poll::Ready(Ok(_)) => self.note_request(),
            Poll::Ready(Err(_)) => self.note_end(true),
            Poll::Pending => {}
        }
        self.poll_hang(cx);
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_caller_ended = true;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
