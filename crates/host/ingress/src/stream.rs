//! Connections with buffers. Only a connection that has bytes under way holds one.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, Cursor, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use conduct_io::tasks::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until};

use crate::http2::InputMeter;
use crate::memory::Charge;

const BUFFER_BYTES: usize = 64 * 1024;
/// A connection that waits with at most this much input does not hold a whole buffer.
const SHRUNK_BYTES_MAX: usize = 4 * 1024;
const FREE_BUFFERS_MAX: usize = 64;
/// Shorter pieces are copied behind what waits, and written with it.
const GATHERED_BYTES_MAX: usize = 8 * 1024;
/// What `rustls` buffers before a write blocks.
const BLOCKED_WRITE_BYTES: usize = 64 * 1024;
/// The keys and the initial read buffer of a TLS session.
pub(crate) const TLS_SESSION_BYTES: usize = 8 * 1024;

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Duplex for T {}

/// With or without TLS.
pub(crate) type Stream = Box<dyn Duplex>;

thread_local! {
    static FREE: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
struct Buffer {
    /// Empty while the buffer is not needed, and no larger than its bytes after [`Buffer::shrink`].
    space: Box<[u8]>,
    start: usize,
    end: usize,
    charge: Charge,
}

impl Buffer {
    fn bytes(&self) -> &[u8] {
        &self.space[self.start..self.end]
    }

    /// Where more bytes go.
    fn room(&mut self) -> &mut [u8] {
        if self.space.len() < BUFFER_BYTES {
            let mut space =
                FREE.with_borrow_mut(Vec::pop).unwrap_or_else(|| vec![0; BUFFER_BYTES].into());
            let count = self.bytes().len();
            space[..count].copy_from_slice(self.bytes());
            (self.space, self.start, self.end) = (space, 0, count);
            self.charge.set(BUFFER_BYTES);
        } else if self.start == self.end || self.end == BUFFER_BYTES {
            self.space.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.space[self.end..]
    }

    /// Returns the space to the pool if little of it is in use.
    fn shrink(&mut self) {
        let count = self.bytes().len();
        if count > SHRUNK_BYTES_MAX || count == self.space.len() {
            return;
        }
        let small =
            Buffer { space: self.bytes().into(), start: 0, end: count, charge: Charge::new(count) };
        let Buffer { space, .. } = std::mem::replace(self, small);
        if space.len() == BUFFER_BYTES {
            FREE.with_borrow_mut(|free| {
                free.extend((free.len() < FREE_BUFFERS_MAX).then_some(space));
            });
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
        Connection {
            reader,
            writer: Writer { output, waiting: Vec::new(), charge: Charge::default() },
        }
    }

    /// Ends the charges of the current client, so that the connection can be pooled. Returns `false`
    /// if it has unread input and cannot be reused.
    pub(crate) fn detach(&mut self) -> bool {
        self.reader.buffer.shrink();
        self.writer.waiting.shrink_to(GATHERED_BYTES_MAX);
        self.writer.charge.set(0);
        self.reader.bytes().is_empty()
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

    pub(crate) fn shrink_buffer(&mut self) {
        self.buffer.shrink();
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
        if count == 0 {
            self.buffer.shrink();
        }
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
    charge: Charge,
}

impl Writer {
    pub(crate) async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if self.waiting.len() + bytes.len() <= GATHERED_BYTES_MAX {
            self.waiting.extend_from_slice(bytes);
            return Ok(());
        }
        while !bytes.is_empty() {
            let pieces = [IoSlice::new(&self.waiting), IoSlice::new(bytes)];
            self.charge.set(self.waiting.capacity() + BLOCKED_WRITE_BYTES);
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
        // This charge is billed only if the write blocks.
        self.charge.set(self.waiting.capacity() + BLOCKED_WRITE_BYTES);
        self.output.write_all(&self.waiting).await?;
        self.waiting.clear();
        self.output.flush().await?;
        self.charge.set(self.waiting.capacity());
        Ok(())
    }

    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        self.output.shutdown().await
    }
}

/// Gathers writes until [`Corked::poll_send`]. HTTP/2 would otherwise write each frame by itself.
#[derive(Clone)]
pub(crate) struct Corked(Arc<Mutex<CorkedState>>);

struct CorkedState {
    stream: Stream,
    buffer: Buffer,
    blocked_write: Charge,
    input: InputMeter,
}

impl Corked {
    pub(crate) fn new(stream: Stream) -> Corked {
        Corked(Arc::new(Mutex::new(CorkedState {
            stream,
            buffer: Buffer::default(),
            blocked_write: Charge::default(),
            input: InputMeter::new(),
        })))
    }

    /// Records that all received frames were taken out of `h2`.
    pub(crate) fn note_drained(&self) {
        lock(&self.0).input.note_drained();
    }

    pub(crate) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let CorkedState { stream, buffer, blocked_write, .. } = &mut *lock(&self.0);
        while !buffer.bytes().is_empty() {
            let written = Pin::new(&mut *stream).poll_write(cx, buffer.bytes());
            match ready!(blocked_write.set_if_pending(BLOCKED_WRITE_BYTES, written))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                count => buffer.start += count,
            }
        }
        buffer.shrink();
        blocked_write.set_if_pending(BLOCKED_WRITE_BYTES, Pin::new(stream).poll_flush(cx))
    }
}

impl AsyncRead for Corked {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        room: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let CorkedState { stream, input, .. } = &mut *lock(&self.0);
        let start = room.filled().len();
        ready!(Pin::new(stream).poll_read(cx, room))?;
        input.scan(&room.filled()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Corked {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if lock(&self.0).buffer.end == BUFFER_BYTES {
            ready!(self.poll_send(cx))?;
        }
        let buffer = &mut lock(&self.0).buffer;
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
        Pin::new(&mut lock(&self.0).stream).poll_shutdown(cx)
    }
}

/// Copies bytes in both directions until both sides have ended, or nothing came for too long.
pub(crate) async fn tunnel(
    mut client: Connection,
    mut instance: Connection,
    idle_max: Duration,
) -> io::Result<()> {
    let started = Instant::now();
    let last_bytes_ms = AtomicU64::new(0);
    let note_bytes = || {
        last_bytes_ms.store(started.elapsed().as_millis() as u64, Ordering::Relaxed);
    };
    let copy = async {
        tokio::try_join!(
            relay(&mut client.reader, &mut instance.writer, &note_bytes),
            relay(&mut instance.reader, &mut client.writer, &note_bytes),
        )
    };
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
        copied = copy => copied.map(drop),
        () = idle => Err(ErrorKind::TimedOut.into()),
    }
}

/// Copies one direction of a tunnel. It holds no buffer while it waits for input.
async fn relay(reader: &mut Reader, writer: &mut Writer, note_bytes: &impl Fn()) -> io::Result<()> {
    writer.flush().await?;
    writer.waiting = Vec::new();
    writer.charge.set(0);

    while !reader.bytes().is_empty() || reader.fill().await? > 0 {
        note_bytes();
        writer.charge.set(BLOCKED_WRITE_BYTES);
        writer.output.write_all(reader.take(reader.bytes().len())).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}
