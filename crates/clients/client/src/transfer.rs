//! Files on their way: bundles to a cluster, and files from the web.

use std::io::SeekFrom;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use conduct_api::{Accepted, paths};
use futures_util::StreamExt as _;
use reqwest::{Body, Method, multipart};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};
use tokio_util::io::ReaderStream;

use crate::client::{Answer, Client, Failed, Request};
use crate::error::{ClientError, no_answer_within, reason};
use crate::target::Target;

/// What is read from a file at once.
pub(crate) const PIECE_BYTES: usize = 256 * 1024;
/// Until a file server answers, and between the pieces of the file.
pub(crate) const FILE_ANSWER_MAX: Duration = Duration::from_secs(30);
pub(crate) const FILE_BYTES_MAX: u64 = 64 << 30;

/// A bundle to load: its parts, in the order that the server needs.
#[derive(Debug, Clone, Default)]
pub struct Upload {
    pub parts: Vec<Part>,
    pub query: conduct_api::LoadQuery,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Field {
        name: &'static str,
        text: String,
    },
    Text {
        name: &'static str,
        file_name: String,
        text: String,
    },
    File {
        name: &'static str,
        /// Contains the digest.
        file_name: String,
        path: PathBuf,
        /// The size of the part of the file that is sent.
        bytes: u64,
    },
}

/// Counts the bytes of a transfer while it runs.
#[derive(Debug, Clone, Default)]
pub struct ByteCounter(Arc<AtomicU64>);

impl ByteCounter {
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns when nothing was added for `time`.
    pub(crate) async fn stalled(&self, time: Duration) {
        let (mut bytes, mut since) = (self.bytes(), Instant::now());
        while since.elapsed() < time {
            sleep(time.min(Duration::from_secs(1))).await;
            if self.bytes() != bytes {
                (bytes, since) = (self.bytes(), Instant::now());
            }
        }
    }
}

impl Upload {
    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        let files = self.parts.iter().map(|part| match part {
            Part::File { bytes, .. } => *bytes,
            Part::Field { .. } | Part::Text { .. } => 0,
        });
        files.sum()
    }

    async fn form(&self, counter: &ByteCounter) -> Result<multipart::Form, ClientError> {
        let mut form = multipart::Form::new();
        for part in &self.parts {
            form = match part.clone() {
                Part::Field { name, text } => form.text(name, text),
                Part::Text { name, file_name, text } => {
                    form.part(name, multipart::Part::text(text).file_name(file_name))
                }
                Part::File { name, file_name, path, bytes } => {
                    let body = file_body(&path, 0..bytes, counter).await?;
                    let part = multipart::Part::stream_with_length(body, bytes);
                    form.part(name, part.file_name(file_name))
                }
            };
        }
        Ok(form)
    }
}

/// A part of a file as the body of a request.
pub(crate) async fn file_body(
    path: &Path,
    bytes: Range<u64>,
    counter: &ByteCounter,
) -> Result<Body, ClientError> {
    let failed = |source| ClientError::File { path: path.to_owned(), action: "read", source };
    let mut file = File::open(path).await.map_err(failed)?;
    file.seek(SeekFrom::Start(bytes.start)).await.map_err(failed)?;
    let counter = counter.clone();
    let pieces = ReaderStream::with_capacity(file.take(bytes.end - bytes.start), PIECE_BYTES);
    Ok(Body::wrap_stream(pieces.inspect(move |piece| {
        counter.add(piece.as_ref().map_or(0, bytes::Bytes::len));
    })))
}

impl Client {
    /// Saves an archive of a bundle. `which` is [`paths::BUNDLE_ARCHIVE`] or
    /// [`paths::BUNDLE_CONFIGURATION`].
    pub async fn save_archive(
        &self,
        bundle: &str,
        which: &str,
        to: &Path,
    ) -> Result<(), ClientError> {
        // The node may have to fetch the archive first.
        let answer =
            self.send_within(&Request::get(self.path(which, bundle)?), self.limits.upload).await?;
        save(answer, to, FILE_BYTES_MAX, &ByteCounter::default(), &mut |_| ()).await.map(drop)
    }

    /// Loads a bundle.
    pub async fn load(
        &self,
        upload: &Upload,
        counter: &ByteCounter,
    ) -> Result<Accepted, ClientError> {
        let time_max = self.limits.upload;
        let conduct_api::LoadQuery { take_over, untrusted, scoped } = upload.query;
        let options = [("takeOver", take_over), ("untrusted", untrusted), ("scoped", scoped)];
        let options = options.iter().filter(|(_, is_on)| *is_on).enumerate();
        let query: String = options
            .map(|(at, (name, _))| format!("{}{name}=true", if at == 0 { '?' } else { '&' }))
            .collect();
        let path = format!("{}{query}", paths::BUNDLES);
        let answer = self.send_with(&Method::POST, &path, |builder| async move {
            let form = upload.form(counter).await.map_err(Failed::Request)?;
            let builder = builder.header("Accept", "application/json").multipart(form);
            tokio::select! {
                sent = builder.send() => sent.map_err(|error| Failed::Node(reason(&error))),
                () = counter.stalled(time_max) => Err(Failed::Node(no_answer_within(time_max))),
            }
        });
        let answer = match answer.await {
            Err(ClientError::Unreachable { tried })
                if counter.bytes() >= upload.bytes()
                    && tried.iter().all(|it| it.reason == no_answer_within(time_max)) =>
            {
                let url = tried.into_iter().next_back().map(|it| it.url);
                return Err(ClientError::NoResponse {
                    url: url.unwrap_or_default(),
                    after: time_max,
                });
            }
            answer => answer?,
        };
        answer.json("an acceptance").await
    }
}

/// Whether a URL leads to this machine over plain HTTP, where no proxy and no certificate is needed.
pub(crate) fn is_plain_loopback(url: &str) -> bool {
    let authority = url.strip_prefix("http://").and_then(|rest| rest.split(['/', '?', '#']).next());
    authority.is_some_and(|host| Target::new(host).is_ok_and(|target| target.is_loopback()))
}

/// Writes the body of an answer into a new file. `read` sees each piece.
pub(crate) async fn save(
    mut answer: Answer,
    path: &Path,
    bytes_max: u64,
    counter: &ByteCounter,
    read: &mut (dyn FnMut(&[u8]) + Send),
) -> Result<u64, ClientError> {
    let failed = |source| ClientError::File { path: path.to_owned(), action: "write", source };
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    options.mode(0o600);
    let mut file = options.open(path).await.map_err(failed)?;
    let mut bytes = 0;
    while let Some(piece) = answer.piece(FILE_ANSWER_MAX).await? {
        bytes += piece.len() as u64;
        if bytes > bytes_max {
            return Err(ClientError::TooLarge { url: answer.url, bytes_max });
        }
        read(&piece);
        file.write_all(&piece).await.map_err(failed)?;
        counter.add(piece.len());
    }
    file.flush().await.map_err(failed)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_http_on_this_machine_uses_no_proxy() {
        for url in ["http://127.0.0.1:5000/x", "http://localhost/"] {
            assert!(is_plain_loopback(url), "{url}");
        }
        for url in ["https://127.0.0.1/x", "http://example.org/127.0.0.1"] {
            assert!(!is_plain_loopback(url), "{url}");
        }
    }
}
