//! The content of requests and responses, passed on as it comes.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::oneshot;
use tokio::time::Sleep;

/// A request without content can be sent again.
pub(crate) type RequestBody = Either<Empty<Bytes>, RequestContent>;

pub(crate) type ContentError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type ContentFrame = Poll<Option<Result<Frame<Bytes>, ContentError>>>;

#[derive(Debug, thiserror::Error)]
#[error("no content came for {} s", .0.as_secs())]
pub(crate) struct ContentIdle(Duration);

/// Content that fails if its next piece takes too long.
#[derive(Debug)]
pub(crate) struct TimedContent {
    pub(crate) content: Incoming,
    idle_max: Duration,
    idle: Option<Pin<Box<Sleep>>>,
}

impl TimedContent {
    pub(crate) fn new(content: Incoming, idle_max: Duration) -> TimedContent {
        TimedContent { content, idle_max, idle: None }
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> ContentFrame {
        if let Poll::Ready(frame) = Pin::new(&mut self.content).poll_frame(cx) {
            self.idle = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(ContentError::from)));
        }
        let idle_max = self.idle_max;
        let idle = self.idle.get_or_insert_with(|| Box::pin(tokio::time::sleep(idle_max)));
        ready!(idle.as_mut().poll(cx));
        Poll::Ready(Some(Err(ContentIdle(idle_max).into())))
    }
}

/// Content for an instance.
#[derive(Debug)]
pub(crate) struct RequestContent {
    timed: TimedContent,
    /// Dropped when all content was sent.
    unsent: Option<oneshot::Sender<()>>,
}

impl RequestContent {
    /// The receiver completes when all content was sent.
    pub(crate) fn new(content: Incoming, idle_max: Duration) -> (Self, oneshot::Receiver<()>) {
        let (unsent, sent) = oneshot::channel();
        let timed = TimedContent::new(content, idle_max);
        (RequestContent { timed, unsent: Some(unsent) }, sent)
    }
}

impl Body for RequestContent {
    type Data = Bytes;
    type Error = ContentError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> ContentFrame {
        let this = self.get_mut();
        let frame = ready!(this.timed.poll_frame(cx));
        if frame.is_none() || this.timed.content.is_end_stream() {
            this.unsent = None;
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
