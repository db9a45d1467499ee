//! Connections with buffers. Only a connection that has bytes under way holds one.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, Cursor, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use conduct_tasks::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until};
use tokio_util::io::{InspectReader, InspectWriter};

const BUFFER_BYTES: usize = 64 * 1024;
const FREE_BUFFERS_MAX: usize = 64;
/// Shorter pieces are copied behind what waits, and written with it.
const GATHERED_BYTES_MAX: usize = 8 * 1024;

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Duplex for T {}

/// With or without TLS.
pub(crate) type Stream = Box<dyn Duplex>;

thread_local! {
    static FREE: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
struct Buffer {
    /// Empty while the buffer is not needed.
    space: Box<[u8]>,
    start: usize,
    end: usize,
}

impl Buffer {
    fn bytes(&self) -> &[u8] {
        &self.space[self.start..self.end]
    }

    /// Where more bytes go.
    fn room(&mut self) -> &mut [u8] {
        if self.space.is_empty() {
            self.space =
                FREE.with_borrow_mut(Vec::pop).unwrap_or_else(|| vec![0; BUFFER_BYTES].into());
        } else if self.start == self.end || self.end == BUFFER_BYTES {
            self.space.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.space[self.end..]
    }

    fn release_if_empty(&mut self) {
        if self.start == self.end && !self.space.is_empty() {
            let Buffer { space, .. } = std::mem::take(self);
            FREE.with_borrow_mut(|it| it.extend((it.len() < FREE_BUFFERS_MAX).then_some(space)));
        }
    }
}

/// Both directions of a connection of HTTP/1, which are used at the same time.
pub(crate) struct Connection {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
}

impl Connection {
    pub(crate) fn new(stream: Stream) -> Connection {
        let (input, output) = tokio::io::split(stream);
        let reader = Reader { input, buffer: Buffer::default() };
        Connection { reader, writer: Writer { output, waiting: Vec::new() } }
    }

    /// For another protocol. It begins with the bytes that were read and not used.
    pub(crate) fn into_stream(self) -> Stream {
        let Connection { reader: Reader { input, buffer }, writer } = self;
        Box::new(tokio::io::join(Cursor::new(buffer.bytes().to_vec()).chain(input), writer.output))
    }
}

pub(crate) struct Reader {
    input: ReadHalf<Stream>,
    buffer: Buffer,
}

impl Reader {
    pub(crate) fn bytes(&self) -> &[u8] {
        self.buffer.bytes()
    }

    pub(crate) fn take(&mut self, count: usize) -> &[u8] {
        self.buffer.start += count;
        &self.buffer.space[self.buffer.start - count..self.buffer.start]
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes().len() == BUFFER_BYTES
    }

    pub(crate) fn release_buffer(&mut self) {
        self.buffer.release_if_empty();
    }

    /// Reads more bytes. Returns 0 at the end of the stream, and if the buffer is full.
    pub(crate) fn fill(&mut self) -> impl Future<Output = io::Result<usize>> {
        poll_fn(|cx| self.poll_fill(cx))
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut room = ReadBuf::new(self.buffer.room());
        let read = Pin::new(&mut self.input).poll_read(cx, &mut room);
        let count = room.filled().len();
        self.buffer.end += count;
        self.buffer.release_if_empty();
        Poll::Ready(match ready!(read) {
            // Many programs close a connection without ending TLS.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(0),
            read => read.map(|()| count),
        })
    }

    /// Whether the other side has neither sent anything nor closed the connection.
    pub(crate) fn is_quiet(&mut self) -> bool {
        self.bytes().is_empty()
            && self.poll_fill(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Returns when the other side has closed the connection. What it sends before is kept.
    pub(crate) async fn closed(&mut self) {
        while !self.is_full() {
            if !matches!(self.fill().await, Ok(1..)) {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

pub(crate) struct Writer {
    output: WriteHalf<Stream>,
    /// Goes out with the next large piece, or with [`Writer::flush`].
    pub(crate) waiting: Vec<u8>,
}

impl Writer {
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if self.waiting.len() + bytes.len() <= GATHERED_BYTES_MAX {
            self.waiting.extend_from_slice(bytes);
            return Ok(());
        }
        while !bytes.is_empty() {
            let pieces = [IoSlice::new(&self.waiting), IoSlice::new(bytes)];
            let count = self.output.write_vectored(&pieces).await?;
            if count == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            let of_waiting = count.min(self.waiting.len());
            self.waiting.drain(..of_waiting);
            bytes = &bytes[count - of_waiting..];
        }
        Ok(())
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.output.write_all(&self.waiting).await?;
        self.waiting.clear();
        self.output.flush().await
    }

    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        self.output.shutdown().await
    }
}

/// Gathers writes until [`Corked::poll_send`]. HTTP/2 would otherwise write each frame by itself.
#[derive(Clone)]
pub(crate) struct Corked(Arc<Mutex<(Stream, Buffer)>>);

impl Corked {
    pub(crate) fn new(stream: Stream) -> Corked {
        Corked(Arc::new(Mutex::new((stream, Buffer::default()))))
    }

    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (stream, buffer) = &mut *lock(&self.0);
        while !buffer.bytes().is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, buffer.bytes()))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                count => buffer.start += count,
            }
        }
        buffer.release_if_empty();
        Pin::new(stream).poll_flush(cx)
    }
}

impl AsyncRead for Corked {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        room: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).0).poll_read(cx, room)
    }
}

impl AsyncWrite for Corked {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if lock(&self.0).1.end == BUFFER_BYTES {
            ready!(self.poll_send(cx))?;
        }
        let (_, buffer) = &mut *lock(&self.0);
        let room = buffer.room();
        let count = room.len().min(bytes.len());
        room[..count].copy_from_slice(&bytes[..count]);
        buffer.end += count;
        Poll::Ready(Ok(count))
    }

    /// Otherwise the frames of HTTP/2 would be copied once more.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut lock(&self.0).0).poll_shutdown(cx)
    }
}

/// Copies bytes in both directions until both sides have ended, or nothing came for too long.
pub(crate) async fn tunnel(
    caller: impl AsyncRead + AsyncWrite + Unpin,
    mut instance: impl AsyncRead + AsyncWrite + Unpin,
    idle_max: Duration,
) -> io::Result<()> {
    let started = Instant::now();
    let last_bytes_ms = AtomicU64::new(0);
    let note_bytes = |_: &[u8]| {
        last_bytes_ms.store(started.elapsed().as_millis() as u64, Ordering::Relaxed);
    };
    let mut caller = InspectWriter::new(InspectReader::new(caller, note_bytes), note_bytes);
    let idle = async {
        loop {
            let end =
                started + Duration::from_millis(last_bytes_ms.load(Ordering::Relaxed)) + idle_max;
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    };
    tokio::select! {
        copied = tokio::io::copy_bidirectional(&mut caller, &mut instance) => copied.map(drop),
        () = idle => Err(ErrorKind::TimedOut.into()),
    }
}
