//! The byte stream between a caller and the parser of its requests.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::listener::framing::Framing;

/// What the parser reads instead of refused bytes. No request, chunk size or end of a chunk can hold
/// the first byte, so it refuses them too; the rest completes a head that it may be waiting for.
const REFUSED_BYTES: &[u8] = b"\0\r\n\r\n";

/// Withholds ambiguous requests from the parser, and gives up callers that do not read.
pub(crate) struct GuardedStream<S> {
    socket: S,
    framing: Framing,
    /// The rest of [`REFUSED_BYTES`], once the connection is refused. It ends behind them.
    refused: Option<&'static [u8]>,
    stall_time_max: Duration,
    stall: Option<Pin<Box<Sleep>>>,
    may_stall: Arc<AtomicBool>,
}

impl<S> GuardedStream<S> {
    /// `stall_time_max` limits how long the caller may read nothing of a response. The body of a
    /// response is not polled meanwhile, so it cannot watch that itself.
    pub(crate) fn new(socket: S, framing: Framing, stall_time_max: Duration) -> GuardedStream<S> {
        GuardedStream {
            socket,
            framing,
            refused: None,
            stall_time_max,
            stall: None,
            may_stall: Arc::default(),
        }
    }

    /// Setting it ends the limit `stall_time_max`.
    pub(crate) fn may_stall(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.may_stall)
    }

    pub(crate) fn is_within_head(&self) -> bool {
        self.framing.is_within_head()
    }

    fn limit_stall<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() || self.may_stall.load(Ordering::Relaxed) {
            self.stall = None;
            return written;
        }
        let time_max = self.stall_time_max;
        let stall = self.stall.get_or_insert_with(|| Box::pin(tokio::time::sleep(time_max)));
        ready!(stall.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GuardedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.refused.is_none() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
            let read = &buf.filled()[before..];
            let accepted = self.framing.accept(read);
            if accepted == read.len() {
                return Poll::Ready(Ok(()));
            }
            buf.set_filled(before + accepted);
            self.refused = Some(REFUSED_BYTES);
        }
        if let Some(rest) = &mut self.refused {
            let (now, later) = rest.split_at(rest.len().min(buf.remaining()));
            buf.put_slice(now);
            *rest = later;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GuardedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(cx, bytes);
        self.limit_stall(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        self.limit_stall(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        self.limit_stall(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut_down = Pin::new(&mut self.socket).poll_shutdown(cx);
        self.limit_stall(cx, shut_down)
    }
}
