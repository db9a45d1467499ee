//! The volume transfer protocol between two nodes, and [`Wire`], a blocking transport for the
//! thread that performs the file I/O.
//!
//! ```text
//! sender     Begin            Enter … File Data … FileEnd … Leave
//! receiver          Ready                                          Done
//! ```

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use conduct_model::VolumeCopy;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufStream};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::xattrs::Xattr;

/// How long a volume transfer may make no progress before the other node is considered failed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between keepalive messages while one side of a volume transfer is busy and sends no
/// data. The keepalives stop after [`BUSY_TIMEOUT`].
const BUSY_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Maximum size of a volume transfer message. The largest messages are directory listings.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// Random ID of one pass of an incremental volume transfer. The next pass sends only changes, so it
/// first uses this ID to check that the receiver still has the earlier data.
pub(crate) type PassId = u128;

/// A message of the volume transfer protocol. Entry names are relative to the most recently entered
/// directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Starts one pass of an incremental volume transfer. `after` identifies the previous pass, so
    /// that only the changes since then need to be sent.
    Begin {
        copy: VolumeCopy,
        size_bytes: Option<u64>,
        /// Lets the receiver allocate a large enough image up front.
        used_bytes: u64,
        is_final: bool,
        pass: PassId,
        after: Option<PassId>,
    },
    /// The receiver's response to `Begin`. If `continues` is false, the receiver has no data from
    /// the previous pass, so the transfer starts from an empty directory.
    Ready {
        continues: bool,
    },
    /// Starts transferring a directory. The receiver deletes everything in that directory that is
    /// not in the sorted list `entries`. `name` is `None` for the volume's root.
    Enter {
        name: Option<OsString>,
        entries: Vec<OsString>,
    },
    Leave(Attributes),
    /// Starts transferring a file. If `is_known` is set, the receiver already has the file from an
    /// earlier pass and updates it. Otherwise it creates the file, replacing any entry with the
    /// same name.
    File {
        name: OsString,
        is_known: bool,
    },
    /// A block of file data. The `length` raw bytes follow the message.
    Data {
        offset: u64,
        length: u32,
    },
    Hole {
        offset: u64,
        length: u64,
    },
    FileEnd {
        length: u64,
        attributes: Attributes,
    },
    /// Tells the receiver to create a hard link. The target `to` is relative to the volume's root.
    HardLink {
        name: OsString,
        to: OsString,
    },
    Symlink {
        name: OsString,
        to: OsString,
        attributes: Attributes,
    },
    Fifo {
        name: OsString,
        attributes: Attributes,
    },
    Gone {
        name: OsString,
    },
    /// The receiver has written all data of this transfer pass to disk. Also sent in response to
    /// `Begin` if the receiver already has the complete volume.
    Done,
    Busy,
    Failed(String),
    /// The extended attributes for the `Leave`, `FileEnd` or `Fifo` that follows. Omitted if there
    /// are none.
    Xattrs(Vec<Xattr>),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u32,
    /// The file's last access time (atime), as seconds and nanoseconds.
    pub(crate) accessed: (i64, i64),
    pub(crate) modified: (i64, i64),
}

/// A byte stream to another node's volume store.
pub trait VolumeStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> VolumeStream for T {}

/// Blocking message transport over a [`VolumeStream`]. Calls fail if the transfer is canceled, or
/// if the peer times out or reports a failure.
pub(crate) struct Wire {
    stream: BufStream<Box<dyn VolumeStream>>,
    runtime: Handle,
    pub(crate) cancel: CancellationToken,
    flushed_at: Instant,
}

impl Wire {
    pub(crate) fn new(stream: Box<dyn VolumeStream>, cancel: CancellationToken) -> Wire {
        let stream = BufStream::with_capacity(BUFFER_BYTES, BUFFER_BYTES, stream);
        Wire { stream, runtime: Handle::current(), cancel, flushed_at: Instant::now() }
    }

    fn wait<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut BufStream<Box<dyn VolumeStream>>) -> io::Result<T>,
    ) -> io::Result<T> {
        let call = async { timeout(IDLE_TIMEOUT, call(&mut self.stream)).await };
        match self.runtime.block_on(self.cancel.run_until_cancelled(call)) {
            None => Err(canceled_error()),
            Some(Err(_)) => Err(io::Error::new(
                ErrorKind::TimedOut,
                format!("the other node made no progress for {} s", IDLE_TIMEOUT.as_secs()),
            )),
            Some(Ok(Err(error))) => Err(io::Error::new(
                ErrorKind::ConnectionAborted,
                match error.kind() {
                    ErrorKind::UnexpectedEof => "the other node closed the connection".to_owned(),
                    _ => format!("lost the connection to the other node: {error}"),
                },
            )),
            Some(Ok(Ok(value))) => Ok(value),
        }
    }

    pub(crate) fn send(&mut self, message: &Message) -> io::Result<()> {
        let bytes = bincode::serde::encode_to_vec(message, bincode::config::standard());
        let bytes = bytes.map_err(io::Error::other)?;
        self.send_bytes(&[&(bytes.len() as u32).to_be_bytes(), bytes.as_slice()].concat())
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        let sent = self.wait(async |stream| stream.write_all(bytes).await);
        sent.map_err(|error| self.with_reason(error))
    }

    pub(crate) fn send_now(&mut self, message: &Message) -> io::Result<()> {
        self.send(message)?;
        self.flushed_at = Instant::now();
        self.wait(async |stream| stream.flush().await).map_err(|error| self.with_reason(error))
    }

    /// Replaces a connection error with the peer's own error message, which it sends before closing
    /// the stream.
    fn with_reason(&mut self, error: io::Error) -> io::Error {
        match error.kind() {
            ErrorKind::ConnectionAborted => self.receive().err().unwrap_or(error),
            _ => error,
        }
    }

    pub(crate) fn receive(&mut self) -> io::Result<Message> {
        loop {
            let length = self.wait(async |stream| stream.read_u32().await)? as usize;
            if length > MESSAGE_BYTES_MAX {
                return Err(protocol_error());
            }

            let mut bytes = vec![0; length];
            self.receive_bytes(&mut bytes)?;
            let format = bincode::config::standard().with_limit::<MESSAGE_BYTES_MAX>();
            match bincode::serde::decode_from_slice(&bytes, format).map_err(|_| protocol_error())?.0
            {
                Message::Busy => {}
                Message::Failed(reason) => return Err(io::Error::other(reason)),
                message => return Ok(message),
            }
        }
    }

    pub(crate) fn receive_bytes(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.wait(async |stream| stream.read_exact(bytes).await.map(drop))
    }

    /// Sends a keepalive if one is due, and checks whether the volume transfer was canceled. Call
    /// this regularly during long work that sends no data, or the transfer will time out.
    pub(crate) fn keep_alive(&mut self) -> io::Result<()> {
        if self.flushed_at.elapsed() >= BUSY_INTERVAL || self.cancel.is_cancelled() {
            self.send_now(&Message::Busy)?;
        }
        Ok(())
    }

    /// Runs uninterruptible work, such as an fsync, on another thread. Meanwhile, sends keepalives
    /// so that the volume transfer does not time out.
    pub(crate) fn while_busy<T: Send>(
        &mut self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let (sender, result) = channel();
        let started_at = Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(move || drop(sender.send(work())));
            loop {
                match result.recv_timeout(BUSY_INTERVAL) {
                    Ok(result) => return result,
                    Err(RecvTimeoutError::Timeout) if started_at.elapsed() < BUSY_TIMEOUT => {
                        self.send_now(&Message::Busy)?;
                    }
                    Err(_) => return Err(io::Error::other("the disk is not responding")),
                }
            }
        })
    }
}

pub(crate) fn canceled_error() -> io::Error {
    io::Error::other("the copy is being deleted")
}

pub(crate) fn protocol_error() -> io::Error {
    io::Error::other("the other node sent an unsupported message")
}

#[cfg(test)]
mod tests {
    use conduct_state::golden::{Golden, Rules};
    use rustix::fs::{XattrFlags, getxattr, setxattr};

    use super::*;
    use crate::fuzz::{receive, send};

    #[test]
    fn messages_match_their_golden_bytes() {
        let mut golden = Golden::for_crate(env!("CARGO_MANIFEST_DIR"), Rules::default());
        // The receiver does not default missing fields, so fields cannot be added to a message.
        golden.add::<[Message; 1]>("volume message");
        golden.check();
    }

    #[test]
    fn a_transfer_keeps_extended_attributes() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let source = tempfile::tempdir().unwrap();
        let target = tempfile::tempdir().unwrap();
        std::fs::create_dir(source.path().join("dir")).unwrap();
        for name in ["dir/file", "dir/plain"] {
            std::fs::write(source.path().join(name), "data").unwrap();
        }
        let names = [".", "dir", "dir/file"];
        for name in names {
            let path = source.path().join(name);
            setxattr(path, "user.id", name.as_bytes(), XattrFlags::empty()).unwrap();
        }

        receive(&send(source.path()).unwrap(), target.path()).unwrap();

        let read_id = |name: &str| {
            let mut value = [0_u8; 16];
            let length = getxattr(target.path().join(name), "user.id", &mut value).ok()?;
            String::from_utf8(value[..length].to_vec()).ok()
        };
        assert_eq!(names.map(read_id), names.map(|name| Some(name.to_owned())));
        assert_eq!(read_id("dir/plain"), None);
    }

    #[test]
    fn golden_directory_transfer_round_trips() {
        // Enter, File, Data with its bytes, FileEnd, Leave.
        let golden = b"\0\0\0\x06\x02\0\x01\0\x01a\
            \0\0\0\x05\x04\0\x01a\0\
            \0\0\0\x05\x05\xfb\xe8\x03\x02hi\
            \0\0\0\x0d\x07\xfb\xea\x03\0\0\xfb\x80\x01\0\0\x02\0\
            \0\0\0\x0a\x03\0\0\xfb\xc0\x01\0\0\x02\0";
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let first = tempfile::tempdir().unwrap();
        let second = tempfile::tempdir().unwrap();

        receive(golden, first.path()).unwrap();
        receive(&send(first.path()).unwrap(), second.path()).unwrap();

        let file = std::fs::read(second.path().join("a")).unwrap();
        assert_eq!(file, [&[0_u8; 1000][..], b"hi"].concat());
    }
}
