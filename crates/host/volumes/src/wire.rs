//! The messages between the stores of two nodes, and [`Wire`], which carries them for a thread that
//! works with files.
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

/// A side that is silent for so long has failed.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A side that works without sending says so at this interval, for at most [`BUSY_TIME_MAX`].
const BUSY_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_TIME_MAX: Duration = Duration::from_secs(3600);

/// The longest message lists a folder.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// Tells the state that one pass has left on the target from every other state.
pub(crate) type PassId = u128;

/// Names are those of entries of the folder that was entered last.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// `after` is the pass whose result the sender remembers.
    Begin {
        copy: VolumeCopy,
        size_bytes: Option<u64>,
        is_final: bool,
        pass: PassId,
        after: Option<PassId>,
    },
    /// If the receiver does not continue after that pass, its folder is empty.
    Ready {
        continues: bool,
    },
    /// The receiver deletes all but `entries`, which are sorted. The top folder has no name.
    Enter {
        name: Option<OsString>,
        entries: Vec<OsString>,
    },
    Leave(Attributes),
    /// Changes the file that an earlier pass has sent, or replaces whatever has the name.
    File {
        name: OsString,
        is_known: bool,
    },
    /// The bytes follow the message.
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
    /// `to` begins at the top folder.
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
    /// All is on the disk of the receiver. It answers `Begin` so if its copy is complete already.
    Done,
    Busy,
    Failed(String),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) user: u32,
    pub(crate) group: u32,
    pub(crate) mode: u32,
    /// Seconds and nanoseconds.
    pub(crate) accessed: (i64, i64),
    pub(crate) modified: (i64, i64),
}

/// A byte stream to the store of volumes of another node.
pub trait VolumeStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> VolumeStream for T {}

/// Its calls block. They fail when the work is cancelled, or the other side is silent or has failed.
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
        let call = async { timeout(SILENCE_MAX, call(&mut self.stream)).await };
        match self.runtime.block_on(self.cancel.run_until_cancelled(call)) {
            None => Err(cancelled()),
            Some(Err(_)) => Err(io::Error::new(
                ErrorKind::TimedOut,
                format!("the other node made no progress for {} s", SILENCE_MAX.as_secs()),
            )),
            Some(Ok(Err(error))) => Err(io::Error::new(
                ErrorKind::ConnectionAborted,
                match error.kind() {
                    ErrorKind::UnexpectedEof => "the other node closed the connection".to_owned(),
                    _ => format!("the connection to the other node broke: {error}"),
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

    /// A side that fails says why before it closes the stream.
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
                return Err(unexpected());
            }
            let mut bytes = vec![0; length];
            self.receive_bytes(&mut bytes)?;
            let format = bincode::config::standard().with_limit::<MESSAGE_BYTES_MAX>();
            match bincode::serde::decode_from_slice(&bytes, format).map_err(|_| unexpected())?.0 {
                Message::Busy => {}
                Message::Failed(why) => return Err(io::Error::other(why)),
                message => return Ok(message),
            }
        }
    }

    pub(crate) fn receive_bytes(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.wait(async |stream| stream.read_exact(bytes).await.map(drop))
    }

    /// For each step of work that may send nothing.
    pub(crate) fn keep_alive(&mut self) -> io::Result<()> {
        if self.flushed_at.elapsed() >= BUSY_INTERVAL || self.cancel.is_cancelled() {
            self.send_now(&Message::Busy)?;
        }
        Ok(())
    }

    /// For work that cannot be interrupted, such as a sync.
    pub(crate) fn while_busy<T: Send>(
        &mut self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let ((sender, result), started_at) = (channel(), Instant::now());
        std::thread::scope(|scope| {
            scope.spawn(move || drop(sender.send(work())));
            loop {
                match result.recv_timeout(BUSY_INTERVAL) {
                    Ok(result) => return result,
                    Err(RecvTimeoutError::Timeout) if started_at.elapsed() < BUSY_TIME_MAX => {
                        self.send_now(&Message::Busy)?;
                    }
                    Err(_) => return Err(io::Error::other("the disk does not answer")),
                }
            }
        })
    }
}

pub(crate) fn cancelled() -> io::Error {
    io::Error::other("the copy is being deleted")
}

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("the other node sent a message that this one does not understand")
}

#[cfg(test)]
mod tests {
    use conduct_state::golden::{Golden, Rules};

    use super::*;
    use crate::fuzz::{receive, send};

    #[test]
    fn messages_have_their_golden_bytes() {
        let mut golden = Golden::of_crate(env!("CARGO_MANIFEST_DIR"), Rules::default());
        // A receiver does not make up missing fields, so a message cannot grow.
        golden.add::<[Message; 1]>("volume message");
        golden.check();
    }

    #[test]
    fn a_folder_is_received_from_its_golden_bytes_and_sent_on() {
        // Enter, File, Data with its bytes, FileEnd, Leave.
        let golden = b"\0\0\0\x06\x02\0\x01\0\x01a\
            \0\0\0\x05\x04\0\x01a\0\
            \0\0\0\x05\x05\xfb\xe8\x03\x02hi\
            \0\0\0\x0d\x07\xfb\xea\x03\0\0\xfb\x80\x01\0\0\x02\0\
            \0\0\0\x0a\x03\0\0\xfb\xc0\x01\0\0\x02\0";
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        receive(golden, first.path()).unwrap();
        receive(&send(first.path()).unwrap(), second.path()).unwrap();
        let file = std::fs::read(second.path().join("a")).unwrap();
        assert_eq!(file, [&[0_u8; 1000][..], b"hi"].concat());
    }
}
