//! Message framing for helper processes. Each message is one line of JSON on a Unix socket, with at
//! most one file descriptor attached. [`Channel`] is the asynchronous interface, and [`Connection`]
//! the synchronous one.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use conduct_io::tasks::lock;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::{Domain, Socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixListener;

use crate::socket::{self, SocketKind};

/// Default maximum size of a received message.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;
/// Size of the read buffer, which also limits the size of a packet.
const READ_BYTES_MAX: usize = 16 * 1024;
const FILE_BYTES_MAX: u64 = 256 << 20;

pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

#[derive(Default)]
struct Frame {
    line: Vec<u8>,
    file: Option<File>,
}

impl Frame {
    fn decode<T: DeserializeOwned>(self) -> io::Result<(T, Option<File>)> {
        Ok((serde_json::from_slice(&self.line)?, self.file))
    }
}

#[derive(Default)]
struct Inbox {
    complete: VecDeque<Frame>,
    partial: Frame,
    message_bytes_max: usize,
}

impl Inbox {
    fn read_from(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let mut buffer = [0; READ_BYTES_MAX];
        let (length, mut file) = socket::receive(socket, &mut buffer)?;
        if length == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the process has exited"));
        }

        let mut pieces = buffer[..length].split_inclusive(|byte| *byte == b'\n').peekable();
        while let Some(piece) = pieces.next() {
            if self.partial.line.len() + piece.len() > self.message_bytes_max {
                return Err(io::Error::other("a message exceeds the size limit"));
            }
            self.partial.line.extend_from_slice(piece);
            // A read can span several writes, but it stops at the one that carries a descriptor.
            if pieces.peek().is_none() && file.is_some() {
                self.partial.file = file.take();
            }
            if piece.ends_with(b"\n") {
                self.complete.push_back(std::mem::take(&mut self.partial));
            }
        }
        Ok(())
    }
}

pub struct Connection {
    socket: Socket,
    inbox: Mutex<Inbox>,
}

impl Connection {
    fn new(socket: Socket) -> Connection {
        let inbox = Inbox { message_bytes_max: MESSAGE_BYTES_MAX, ..Inbox::default() };
        Connection { socket, inbox: Mutex::new(inbox) }
    }

    /// Wraps a socket for use in a `poll` loop.
    pub fn nonblocking(socket: impl Into<OwnedFd>) -> io::Result<Connection> {
        let socket = Socket::from(socket.into());
        socket.set_nonblocking(true)?;
        Ok(Connection::new(socket))
    }

    /// Connects to the Unix stream socket at `path`. Each read and write blocks for at most
    /// `timeout`.
    pub fn connect(path: &Path, timeout: Duration) -> io::Result<Connection> {
        let stream = socket::connect(path)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Connection::new(stream.into()))
    }

    /// Sends a message with an optional file descriptor. Close the connection after any error,
    /// because the message may have been partially sent.
    pub fn send(
        &self,
        message: &impl Serialize,
        mut file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        self.write_rest(&mut encode(message)?.as_slice(), &mut file)
    }

    /// Writes the unsent bytes of a message and its attached file descriptor. Updates both
    /// arguments as data is sent, so the write can be resumed after `WouldBlock`.
    fn write_rest(&self, rest: &mut &[u8], file: &mut Option<BorrowedFd<'_>>) -> io::Result<()> {
        while !rest.is_empty() {
            let written = socket::send(self.as_fd(), rest, *file)?;
            *rest = &rest[written..];
            *file = None;
        }
        Ok(())
    }

    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Option<File>)> {
        self.next_frame()?.decode()
    }

    /// Handles all messages that have arrived, skipping unknown ones. Returns false if the peer has
    /// closed the connection or is flooding it.
    pub fn drain<T: DeserializeOwned>(&self, mut handle: impl FnMut(T, Option<File>)) -> bool {
        let mut total_bytes = 0;
        while total_bytes <= MESSAGE_BYTES_MAX {
            let frame = match self.next_frame() {
                Ok(frame) => frame,
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            };
            total_bytes += frame.line.len();
            if let Ok((message, file)) = frame.decode() {
                handle(message, file);
            }
        }
        false
    }

    /// Returns the next frame. Drains the buffer before reading from the socket again, because
    /// `poll` only watches the socket and would not wake the caller for frames left in the buffer.
    fn next_frame(&self) -> io::Result<Frame> {
        let mut inbox = lock(&self.inbox);
        loop {
            if let Some(frame) = inbox.complete.pop_front() {
                return Ok(frame);
            }
            inbox.read_from(self.as_fd())?;
        }
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for Connection {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

pub struct Channel(AsyncFd<Connection>);

impl Channel {
    pub fn new(socket: impl Into<OwnedFd>) -> io::Result<Channel> {
        let connection = Connection::nonblocking(socket)?;
        #[expect(unsafe_code, reason = "the descriptor must stay open while it is registered")]
        // SAFETY: a connection owns the same descriptor until it is dropped.
        Ok(Channel(unsafe { AsyncFd::register(connection) }?))
    }

    /// Connects to the Unix socket at `path`. Fails with `WouldBlock` if the listener's backlog is
    /// full.
    pub fn connect(path: &Path, kind: SocketKind) -> io::Result<Channel> {
        Channel::new(socket::connect_nonblocking(path, kind)?)
    }

    pub async fn accept(listener: &UnixListener) -> io::Result<Channel> {
        let (stream, _) = listener.accept().await?;
        Channel::new(stream.into_std()?)
    }

    /// Creates a socket pair. Returns one end as a channel, and the other as a descriptor for a
    /// child process.
    pub fn pair(kind: SocketKind) -> io::Result<(Channel, OwnedFd)> {
        let (local, remote) = Socket::pair(Domain::UNIX, kind.socket_type(), None)?;
        Ok((Channel::new(local)?, remote.into()))
    }

    /// Shuts down the write half, so that the peer reads EOF.
    pub fn close_write(&self) -> io::Result<()> {
        self.0.get_ref().socket.shutdown(Shutdown::Write)
    }

    /// Blocks the thread until the peer has closed its socket, or fails at `deadline`.
    pub fn block_until_closed(&self, deadline: Instant) -> io::Result<()> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        // `POLLHUP` is reported without being requested.
        let mut socket = [PollFd::new(self.as_fd(), PollFlags::empty())];
        match poll(&mut socket, PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)) {
            Ok(0) => Err(ErrorKind::TimedOut.into()),
            Err(Errno::EINTR) => self.block_until_closed(deadline),
            result => Ok(result.map(drop)?),
        }
    }

    /// Changes the size limit for received messages.
    pub fn with_limit(self, message_bytes_max: usize) -> Channel {
        lock(&self.0.get_ref().inbox).message_bytes_max = message_bytes_max;
        self
    }

    /// Sends a message, waiting while the socket buffer is full. On a stream socket, cancellation
    /// can truncate a large message.
    pub async fn send(
        &self,
        message: &impl Serialize,
        file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        self.send_line(&encode(message)?, file).await
    }

    /// Sends a message with a large payload attached as a memfd, which the receiver can [`unpack`]
    /// or forward unread.
    pub async fn send_with(
        &self,
        message: &impl Serialize,
        content: &impl Serialize,
    ) -> io::Result<()> {
        self.send(message, Some(pack(content)?.as_fd())).await
    }

    /// Sends a message without waiting. Fails if the socket buffer is full.
    pub fn try_send(
        &self,
        message: &impl Serialize,
        file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        self.0.get_ref().send(message, file)
    }

    async fn send_line(&self, mut line: &[u8], mut file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let write = |connection: &Connection| connection.write_rest(&mut line, &mut file);
        self.0.async_io(Interest::WRITABLE, write).await
    }

    /// Receives the next message. Fails if it is not a `T` or the peer has closed the channel.
    /// Cancel safe.
    pub async fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Option<File>)> {
        self.next_frame().await?.decode()
    }

    /// Receives the next message. Unlike [`Channel::receive`], skips unknown message types, which a
    /// peer running a newer version may send.
    pub async fn receive_known<T: DeserializeOwned>(&self) -> io::Result<(T, Option<File>)> {
        loop {
            if let Ok(received) = self.next_frame().await?.decode() {
                return Ok(received);
            }
        }
    }

    /// Discards messages until the peer closes the channel.
    pub async fn closed(&self) {
        while self.next_frame().await.is_ok() {}
    }

    async fn next_frame(&self) -> io::Result<Frame> {
        self.0.async_io(Interest::READABLE, Connection::next_frame).await
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

/// Serializes `value` into a sealed memfd.
pub fn pack(value: &impl Serialize) -> io::Result<File> {
    let mut file =
        File::from(memfd_create("conduct", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
    file.write_all(&serde_json::to_vec(value)?)?;
    let seals = SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SHRINK;
    fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
    Ok(file)
}

pub fn unpack<T: DeserializeOwned>(mut file: File) -> io::Result<T> {
    let mut bytes = vec![0; file.seek(SeekFrom::End(0))?.min(FILE_BYTES_MAX) as usize];
    // Use a positional read, because other processes share the file offset.
    file.read_exact_at(&mut bytes, 0)?;
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(kind: SocketKind) -> (Channel, Channel) {
        let (local, remote) = Channel::pair(kind).unwrap();
        (local, Channel::new(remote).unwrap())
    }

    #[tokio::test]
    async fn a_descriptor_stays_with_its_message_and_unknown_messages_are_skipped() {
        for kind in [SocketKind::Stream, SocketKind::Packets] {
            let (sender, receiver) = pair(kind);
            sender.send_with(&"unknown", &0).await.unwrap();
            sender.send(&1, None).await.unwrap();
            sender.send_with(&2, &20).await.unwrap();
            sender.send(&3, None).await.unwrap();
            drop(sender);

            let mut received = Vec::new();
            while let Ok((number, file)) = receiver.receive_known::<u8>().await {
                received.push((number, file.map(|file| unpack::<u8>(file).unwrap())));
            }
            assert_eq!(received, [(1, None), (2, Some(20)), (3, None)]);
        }
    }

    #[tokio::test]
    async fn a_message_can_exceed_the_socket_buffer_but_not_the_limit() {
        let text = "x".repeat(1 << 20);
        for limit in [2 << 20, 1 << 19] {
            let (sender, receiver) = pair(SocketKind::Stream);
            let receive = async { receiver.with_limit(limit).receive::<String>().await };
            let (_, received) = tokio::join!(sender.send_with(&text, &0), receive);
            let is_intact = received.is_ok_and(|(message, file)| message == text && file.is_some());
            assert_eq!(is_intact, limit > text.len());
        }
    }
}
