//! Archives on their way: from clients, from and to peers. And whether they are still intact.
//!
//! A client's upload is offered to a second node while it arrives, so both have it at the same time.
//!
//! Volumes are copied elsewhere: `conduct-volumes`, `transfer.rs`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use bytes::Bytes;
use conduct_base::app::App;
use conduct_base::error::{ApiError, BoxError, SourceError};
use conduct_base::peer_access::{Need, PeerAccess};
use conduct_base::peers::{self, PeerRequest};
use conduct_base::state_dir::DiskError;
use conduct_io::tasks::{spawn_blocking, spawn_once};
use conduct_model::{Blob, Digest, NodeKey, SortedMap, SortedSet};
use conduct_net::{ArchiveBytes, ArchiveSource, Net, NetError, Sender};
use conduct_node::{ArchiveEvent, ArchiveOrder, FetchFailure, GoneWhy};
use futures_util::future::BoxFuture;
use futures_util::stream;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;
use tokio::sync::{mpsc, watch};
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use crate::archives::{Archives, Incoming, Integrity};

const CHUNK_BYTES: u64 = 256 * 1024;

const VERIFY_INTERVAL: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// After each archive the disk is left alone for so many times as long as reading it took.
const VERIFY_PAUSE_FACTOR: u32 = 9;

const REMEMBERED_SENDS_MAX: usize = 1024;

/// Clones share everything.
#[derive(Clone)]
pub struct Transfers(Arc<Inner>);

struct Inner {
    archives: Archives,
    /// Set when the network is open.
    net: OnceLock<Net>,
    /// To the node.
    events: mpsc::Sender<ArchiveEvent>,
    uploads: Mutex<SortedMap<Digest, Arc<Progress>>>,
    /// Which peer has lately begun to fetch which archive.
    sent: Mutex<SortedSet<(NodeKey, Digest)>>,
    fetches: Mutex<SortedMap<Digest, Fetch>>,
}

impl Transfers {
    pub fn new(archives: Archives, events: mpsc::Sender<ArchiveEvent>) -> Transfers {
        Transfers(Arc::new(Inner {
            archives,
            net: OnceLock::new(),
            events,
            uploads: Mutex::default(),
            sent: Mutex::default(),
            fetches: Mutex::default(),
        }))
    }

    pub fn connect(&self, net: Net) {
        assert!(self.0.net.set(net).is_ok(), "a node has one network");
    }

    pub fn archives(&self) -> &Archives {
        &self.0.archives
    }

    /// Tells the node of a layer that is on its disk, and returns whether it is. It blocks.
    pub fn adopt(&self, layer: Blob) -> Result<bool, UploadError> {
        let is_here = self.0.archives.adopt(layer).map_err(upload_error)?;
        if is_here {
            let Blob { digest, bytes } = layer;
            // Fails only when the daemon ends.
            let _ = self.0.events.blocking_send(ArchiveEvent::Verified { digest, bytes });
        }
        Ok(is_here)
    }

    /// Tells the node how much room there is. It blocks.
    pub(crate) fn report_room(&self) -> Result<(), DiskError> {
        let free_bytes = self.0.archives.free_bytes()?;
        let _ = self.0.events.blocking_send(ArchiveEvent::Space { free_bytes });
        Ok(())
    }

    fn net(&self) -> &Net {
        self.0.net.get().expect("it is set before anybody asks")
    }

    fn uploads(&self) -> MutexGuard<'_, SortedMap<Digest, Arc<Progress>>> {
        self.0.uploads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fetches(&self) -> MutexGuard<'_, SortedMap<Digest, Fetch>> {
        self.0.fetches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries out what the node has decided about an archive. Never waits.
    pub fn perform(&self, order: &ArchiveOrder) {
        match *order {
            ArchiveOrder::Fetch { digest, from, bytes } => self.fetch(digest, (from, bytes)),
            ArchiveOrder::Cancel { digest } => self.cancel_fetch(digest),
            ArchiveOrder::Delete { digest } => self.delete(digest),
            ArchiveOrder::Forward { digest, to } => self.offer(digest, to),
        }
    }

    /// The node learns of this event next, so its orders after that know of the archive.
    pub fn confirm(&self, event: &ArchiveEvent) {
        if let ArchiveEvent::Verified { digest, .. } = event {
            self.0.archives.confirm_arrival(*digest);
        }
    }

    fn delete(&self, digest: Digest) {
        self.0.archives.order_delete(digest);
        let shared = Arc::clone(&self.0);
        spawn_blocking(move || match shared.archives.delete(digest) {
            Ok(true) => {}
            Ok(false) => {
                tracing::info!(archive = %digest.short(), "archive kept: it has arrived again");
            }
            Err(error) => {
                tracing::warn!(archive = %digest.short(), %error, "archive not deleted");
            }
        });
    }
}

/// An archive that is being fetched, or whose remains are being removed.
struct Fetch {
    /// The node wants it. Otherwise a peer has offered it.
    is_ordered: bool,
    cancel: CancellationToken,
    /// Wanted again from this peer, as soon as the remains of the cancelled fetch are removed.
    next: Option<Source>,
}

/// A peer, and the size of its archive if that is known.
type Source = (NodeKey, u64);

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Net(#[from] NetError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the task that writes it panicked")]
    Panicked(#[from] tokio::task::JoinError),
    #[error("it was cancelled")]
    Cancelled,
}

impl FetchError {
    /// What the node is told. Nothing when it has cancelled the fetch itself.
    fn failure(&self) -> Option<FetchFailure> {
        Some(match self {
            FetchError::Cancelled => return None,
            FetchError::Net(NetError::NoArchive) => FetchFailure::Absent,
            FetchError::Net(_) => FetchFailure::Unreachable,
            FetchError::Disk(DiskError::WrongDigest { .. } | DiskError::TooLarge { .. }) => {
                FetchFailure::Damaged
            }
            FetchError::Disk(DiskError::Full(_)) => FetchFailure::NoSpace,
            FetchError::Disk(_) | FetchError::Panicked(_) => FetchFailure::Disk,
        })
    }
}

/// Fetching from peers. There is one task for each digest at a time, because they share a file.
impl Transfers {
    fn fetch(&self, digest: Digest, from: Source) {
        let mut fetches = self.fetches();
        match fetches.get_mut(&digest) {
            Some(fetch) if fetch.cancel.is_cancelled() => fetch.next = Some(from),
            Some(fetch) => fetch.is_ordered = true,
            None => {
                fetches.insert(digest, self.start_fetch(digest, Some(from)));
            }
        }
    }

    fn cancel_fetch(&self, digest: Digest) {
        let mut fetches = self.fetches();
        // Remains of a fetch before the last restart have to be removed, too.
        let fetch = fetches.entry(digest).or_insert_with(|| self.start_fetch(digest, None));
        fetch.cancel.cancel();
        fetch.next = None;
    }

    /// Fetches an archive that is arriving at a peer, if it is not here.
    fn accept_offer(&self, digest: Digest, from: NodeKey) {
        let mut fetches = self.fetches();
        if self.0.archives.path(digest).is_none() && self.0.net.get().is_some() {
            fetches.entry(digest).or_insert_with(|| Fetch {
                is_ordered: false,
                ..self.start_fetch(digest, Some((from, 0)))
            });
        }
    }

    fn start_fetch(&self, digest: Digest, from: Option<Source>) -> Fetch {
        let cancel = CancellationToken::new();
        let (transfers, cancelled) = (self.clone(), cancel.clone());
        spawn_once("archive-fetch", async move {
            let received = match from {
                Some(from) => Some((from.0, transfers.receive(digest, from, &cancelled).await)),
                None => None,
            };
            // One blocking task, which nobody can abort between moving the file and telling the node.
            let ending = spawn_blocking(move || transfers.end_fetch(digest, received));
            if let Err(error) = ending.await {
                tracing::error!(%error, "fetch of an archive panicked");
            }
        });
        Fetch { is_ordered: true, cancel, next: None }
    }

    /// Receives an archive to its last byte, from where the last fetch has stopped.
    async fn receive(
        &self,
        digest: Digest,
        (from, bytes): Source,
        cancel: &CancellationToken,
    ) -> Result<Incoming, FetchError> {
        let shared = Arc::clone(&self.0);
        let mut incoming =
            spawn_blocking(move || shared.archives.begin_fetch(digest, bytes)).await??;
        let fetch = self.net().fetch(from, digest, incoming.length_bytes());
        let mut reader = unless_cancelled(cancel, fetch).await?;
        while let Some(bytes) = unless_cancelled(cancel, reader.next()).await? {
            incoming = spawn_blocking(move || incoming.write(&bytes).map(|()| incoming)).await??;
        }
        Ok(incoming)
    }

    fn end_fetch(&self, digest: Digest, received: Option<(NodeKey, Result<Incoming, FetchError>)>) {
        let mut event = received.and_then(|(from, incoming)| {
            let finished = incoming.and_then(|incoming| Ok(incoming.finish(digest)?));
            fetch_event(digest, from, finished)
        });
        let is_here = matches!(event, Some(ArchiveEvent::Verified { .. }));
        let mut fetches = self.fetches();
        let is_unwanted = |fetch: &&Fetch| !fetch.is_ordered || fetch.cancel.is_cancelled();
        if !is_here && let Some(fetch) = fetches.get(&digest).filter(is_unwanted) {
            event = None;
            // An order that comes now waits until the remains are removed.
            fetch.cancel.cancel();
            drop(fetches);
            if let Err(error) = self.0.archives.discard_fetch(digest) {
                tracing::warn!(archive = %digest.short(), %error, "incomplete archive not removed");
            }
            fetches = self.fetches();
        }
        let next = fetches.remove(&digest).and_then(|fetch| fetch.next);
        if let Some(from) = next.filter(|_| !is_here) {
            fetches.insert(digest, self.start_fetch(digest, Some(from)));
        }
        drop(fetches);
        if let Some(event) = event {
            // Fails only when the daemon ends. After the next start the node decides anew.
            let _ = self.0.events.blocking_send(event);
        }
    }

    /// Lets a peer fetch an archive while it arrives here.
    fn offer(&self, digest: Digest, to: NodeKey) {
        let transfers = self.clone();
        spawn_once("archive-offer", async move {
            let request = TakeArchive { digest };
            if let Err(error) = peers::ask(transfers.net(), to, &request).await {
                tracing::info!(peer = %to.short(), %error, "upload is copied when it is complete");
            }
        });
    }
}

async fn unless_cancelled<T>(
    cancel: &CancellationToken,
    next: impl Future<Output = Result<T, NetError>>,
) -> Result<T, FetchError> {
    tokio::select! {
        () = cancel.cancelled() => Err(FetchError::Cancelled),
        next = next => Ok(next?),
    }
}

fn fetch_event(
    digest: Digest,
    from: NodeKey,
    finished: Result<u64, FetchError>,
) -> Option<ArchiveEvent> {
    match finished {
        Ok(bytes) => Some(ArchiveEvent::Verified { digest, bytes }),
        Err(error) => {
            let why = error.failure()?;
            tracing::info!(archive = %digest.short(), peer = %from.short(), %error,
                "archive not fetched");
            Some(ArchiveEvent::FetchFailed { digest, from, why })
        }
    }
}

/// How much of an upload has been written. Peers read it up to there.
struct Progress {
    file: File,
    written: watch::Sender<Written>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Written {
    bytes: u64,
    is_complete: bool,
}

impl Progress {
    /// Reads on from an offset, as soon as there is more.
    async fn read(self: Arc<Self>, offset: u64) -> io::Result<Option<(Bytes, u64)>> {
        let mut written = self.written.subscribe();
        let has_more = |written: &Written| written.is_complete || written.bytes > offset;
        let written = written.wait_for(has_more).await.map(|it| *it);
        let written = written.map_err(io::Error::other)?;
        let count = written.bytes.saturating_sub(offset).min(CHUNK_BYTES);
        if count == 0 {
            return Ok(None);
        }
        let read = spawn_blocking(move || {
            let mut bytes = vec![0; count as usize];
            self.file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        });
        let bytes = Bytes::from(read.await.map_err(io::Error::other)??);
        Ok(Some((bytes, offset + count)))
    }
}

impl Transfers {
    /// Reads an upload while it arrives. `None` when there is none.
    fn read_upload(&self, digest: Digest, offset: u64) -> Option<impl AsyncRead + Send + use<>> {
        let progress = Arc::clone(self.uploads().get(&digest)?);
        let chunks = stream::try_unfold(offset, move |offset| Arc::clone(&progress).read(offset));
        Some(StreamReader::new(Box::pin(chunks)))
    }
}

impl Transfers {
    async fn open_for_peer(
        &self,
        archive: Digest,
        offset: u64,
    ) -> io::Result<Option<ArchiveBytes>> {
        // Uploads first: one that ends in between has become an archive.
        if let Some(upload) = self.read_upload(archive, offset) {
            return Ok(Some(Box::pin(upload)));
        }
        let shared = Arc::clone(&self.0);
        let opened = spawn_blocking(move || shared.archives.read(archive, offset)).await;
        let opened = opened.map_err(io::Error::other)?.map_err(io::Error::other)?;
        Ok(opened.map(|(file, _)| Box::pin(tokio::fs::File::from_std(file)) as _))
    }
}

/// For clients that load a bundle.
impl Transfers {
    /// Begins an archive that should have the digest `expected`, and tells the node of it. It blocks.
    pub fn begin(&self, expected: Digest) -> Result<Upload, UploadError> {
        let incoming = self.0.archives.begin_upload().map_err(upload_error)?;
        let file =
            File::open(incoming.path()).map_err(|error| UploadError::Disk(Box::new(error)))?;
        let progress = Arc::new(Progress { file, written: watch::Sender::default() });
        self.uploads().insert(expected, Arc::clone(&progress));
        let begun = ArchiveEvent::Arriving { digest: expected, bytes: None };
        // Fails only when the daemon ends.
        let _ = self.0.events.blocking_send(begun);
        Ok(Upload { incoming: Some(incoming), progress, expected, transfers: self.clone() })
    }
}

/// An archive that is being uploaded. Its methods block. When it is dropped before
/// [`finish`](Upload::finish), nothing of it stays on the disk.
pub struct Upload {
    /// `None` when it is finished.
    incoming: Option<Incoming>,
    progress: Arc<Progress>,
    expected: Digest,
    transfers: Transfers,
}

const UNFINISHED: &str = "only `finish` takes it, and that consumes the upload";

impl Upload {
    fn incoming(&self) -> &Incoming {
        self.incoming.as_ref().expect(UNFINISHED)
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), UploadError> {
        let incoming = self.incoming.as_mut().expect(UNFINISHED);
        incoming.write(bytes).map_err(upload_error)?;
        let length = incoming.length_bytes();
        self.progress.written.send_modify(|it| it.bytes = length);
        Ok(())
    }

    /// The digest of the bytes so far.
    pub fn digest(&self) -> Digest {
        self.incoming().digest()
    }

    /// The file with the bytes received so far.
    pub fn path(&self) -> PathBuf {
        self.incoming().path().to_owned()
    }

    /// Syncs the archive and makes it visible if its digest is right. Returns its length. The node
    /// has been told of the archive before this returns, so a command that follows finds it.
    pub fn finish(mut self) -> Result<u64, UploadError> {
        let incoming = self.incoming.take().expect(UNFINISHED);
        // Peers can sync their copies at the same time.
        self.progress.written.send_modify(|it| it.is_complete = true);
        let digest = self.expected;
        let finished = incoming.finish(digest);
        let event = match finished {
            Ok(bytes) => ArchiveEvent::Verified { digest, bytes },
            Err(_) => ArchiveEvent::Aborted { digest },
        };
        let _ = self.transfers.0.events.blocking_send(event);
        finished.map_err(upload_error)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.progress.written.send_modify(|it| it.is_complete = true);
        let mut uploads = self.transfers.uploads();
        // Another client may be uploading the same archive.
        if uploads.get(&self.expected).is_some_and(|it| Arc::ptr_eq(it, &self.progress)) {
            uploads.remove(&self.expected);
        }
        if self.incoming.is_some() {
            // This may be an async task, which must not wait. If the queue is full, the node notices
            // that no command follows.
            let _ =
                self.transfers.0.events.try_send(ArchiveEvent::Aborted { digest: self.expected });
        }
    }
}

pub(crate) fn upload_error(error: DiskError) -> UploadError {
    match error {
        DiskError::TooLarge { max_bytes } => UploadError::TooLarge { max_bytes },
        DiskError::WrongDigest { expected, actual } => UploadError::Digest { expected, actual },
        DiskError::Full(_) => UploadError::NoSpace,
        error => UploadError::Disk(Box::new(error)),
    }
}

/// For clients that download a bundle.
impl Transfers {
    /// Opens an archive. When it is not on this node, it is fetched from one of these nodes.
    pub async fn open(
        &self,
        digest: Digest,
        nodes: Vec<NodeKey>,
    ) -> Result<OpenArchive, SourceError> {
        if let Some(open) = self.open_here(digest).await? {
            return Ok(open);
        }
        let mut failed = None;
        for node in nodes {
            match self.copy_from(node, digest).await {
                Ok(()) => {
                    if let Some(open) = self.open_here(digest).await? {
                        return Ok(open);
                    }
                }
                Err(error) => {
                    tracing::info!(archive = %digest.short(), peer = %node.short(),
                            error = format!("{error:#}"), "archive not copied");
                    failed = Some(node);
                }
            }
        }
        Err(failed.map_or(SourceError::Absent, SourceError::Silent))
    }

    async fn open_here(&self, digest: Digest) -> Result<Option<OpenArchive>, SourceError> {
        let shared = Arc::clone(&self.0);
        let opened = spawn_blocking(move || shared.archives.read(digest, 0)).await;
        let opened = opened.map_err(|error| SourceError::Failed(Box::new(error)))?;
        let opened = opened.map_err(|error| SourceError::Failed(Box::new(error)))?;
        Ok(opened.map(|(file, bytes)| OpenArchive { file, bytes }))
    }

    async fn copy_from(&self, node: NodeKey, digest: Digest) -> anyhow::Result<()> {
        let mut reader = self.net().fetch(node, digest, 0).await?;
        let shared = Arc::clone(&self.0);
        let mut incoming = spawn_blocking(move || shared.archives.begin_copy(u64::MAX)).await??;
        while let Some(bytes) = reader.next().await? {
            incoming = spawn_blocking(move || incoming.write(&bytes).map(|()| incoming)).await??;
        }
        let events = self.0.events.clone();
        // One blocking task, which nobody can abort between moving the file and telling the node.
        let ending = spawn_blocking(move || -> anyhow::Result<()> {
            let bytes = incoming.finish(digest)?;
            events.blocking_send(ArchiveEvent::Verified { digest, bytes })?;
            Ok(())
        });
        ending.await?
    }
}

/// Verification: before an archive is run, after the daemon has started, and once a week. Copies from
/// peers are verified when they arrive.
impl Transfers {
    /// The path of an archive if it is here and intact. Reads all of it and waits for the disk.
    pub fn verified_path(&self, digest: Digest) -> Option<PathBuf> {
        match self.0.archives.verify(digest) {
            Ok(Integrity::Intact) => self.0.archives.path(digest),
            Ok(Integrity::Absent) => {
                // The node counts it as a copy if somebody else has deleted the file.
                let tell = |event| _ = self.0.events.blocking_send(event);
                tell(ArchiveEvent::Gone { digest, why: GoneWhy::Lost });
                // It has arrived just now, and that news may have come first.
                let path = self.0.archives.path(digest)?;
                tell(ArchiveEvent::Verified { digest, bytes: path.metadata().ok()?.len() });
                Some(path)
            }
            Ok(Integrity::Damaged) => {
                // Fails only when the daemon ends. After the next start it is missing.
                let _ = self.0.events.blocking_send(damaged(digest));
                None
            }
            Err(error) => {
                tracing::error!(archive = %digest.short(), %error, "archive not verified");
                None
            }
        }
    }

    /// A peer that begins a second time may have got damaged bytes.
    fn verify_if_asked_again(&self, peer: NodeKey, digest: Digest) {
        let mut sent = self.0.sent.lock().unwrap_or_else(PoisonError::into_inner);
        if sent.len() >= REMEMBERED_SENDS_MAX {
            sent.clear();
        }
        if !sent.insert((peer, digest)) {
            sent.remove(&(peer, digest));
            let transfers = self.clone();
            spawn_blocking(move || transfers.verified_path(digest));
        }
    }

    pub async fn verify_regularly(self) {
        let mut interval = tokio::time::interval(VERIFY_INTERVAL);
        loop {
            interval.tick().await;
            let archives = match self.0.archives.list() {
                Ok(archives) => archives,
                Err(error) => {
                    tracing::error!(%error, "archives not verified");
                    continue;
                }
            };
            for (digest, _) in archives {
                let begun = Instant::now();
                let transfers = self.clone();
                let verified = spawn_blocking(move || transfers.verified_path(digest)).await;
                if let Err(error) = verified {
                    tracing::error!(archive = %digest.short(), %error, "verification panicked");
                }
                tokio::time::sleep(begun.elapsed() * VERIFY_PAUSE_FACTOR).await;
            }
        }
    }
}

fn damaged(digest: Digest) -> ArchiveEvent {
    tracing::error!(archive = %digest.short(), "archive damaged on disk and removed");
    let why = GoneWhy::Damaged;
    ArchiveEvent::Gone { digest, why }
}

#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error("this node has no room left for the upload; conduct node df shows what takes it")]
    NoSpace,
    #[error("the archive has more than {max_bytes} bytes, which is the most")]
    TooLarge { max_bytes: u64 },
    #[error("the archive should be {expected}, its contents hash to {actual}")]
    Digest { expected: Digest, actual: Digest },
    #[error("this node could not write the archive")]
    Disk(#[source] BoxError),
}

/// An archive, opened at its start.
#[derive(Debug)]
pub struct OpenArchive {
    pub file: File,
    pub bytes: u64,
}

impl From<UploadError> for ApiError {
    fn from(error: UploadError) -> ApiError {
        let (status, code) = match error {
            UploadError::NoSpace => (StatusCode::FORBIDDEN, "no-room"),
            UploadError::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "too-large"),
            UploadError::Digest { .. } => (StatusCode::BAD_REQUEST, "digest"),
            UploadError::Disk(_) => (StatusCode::SERVICE_UNAVAILABLE, "disk-failed"),
        };
        ApiError::of(status, code, &error)
    }
}

/// The archives of this node, for peers.
pub struct PeerArchives(pub PeerAccess, pub Transfers);

impl ArchiveSource for PeerArchives {
    fn open(
        &self,
        from: Sender,
        archive: Digest,
        offset: u64,
    ) -> BoxFuture<'_, io::Result<Option<ArchiveBytes>>> {
        Box::pin(async move {
            match self.0.check(from, &Need::Archive(archive), 0).await {
                Ok(()) => {
                    if offset == 0 {
                        self.1.verify_if_asked_again(from.key, archive);
                    }
                    self.1.open_for_peer(archive, offset).await
                }
                Err(_) => Ok(None),
            }
        })
    }
}

/// Asks a node to fetch an archive that is arriving at the sender.
#[derive(Serialize, Deserialize)]
pub struct TakeArchive {
    digest: Digest,
}

impl PeerRequest for TakeArchive {
    const NAME: &'static str = "takeArchive";
    type Response = ();

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, from: Sender) -> anyhow::Result<Self::Response> {
        app.part::<Transfers>().accept_offer(self.digest, from.key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use conduct_base::state_dir::StateDir;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn an_upload_is_read_while_it_arrives_and_to_its_end() {
        let folder = tempfile::tempdir().unwrap();
        let folder = StateDir::lock(folder.path()).unwrap();
        let (events, _received) = mpsc::channel(10);
        let archives = Archives::open(&folder, 1 << 20).unwrap();
        let transfers = Transfers::new(archives, events);
        let digest = Digest::of(b"onetwo");
        assert!(transfers.read_upload(digest, 0).is_none());
        let store = transfers.clone();
        let begun = spawn_blocking(move || store.begin(digest)).await.unwrap();
        let mut upload = begun.ok().unwrap();
        let mut reader = transfers.read_upload(digest, 1).unwrap();

        upload.write(b"one").unwrap();
        let mut read = [0; 2];
        reader.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"ne");

        upload.write(b"two").unwrap();
        // The file is moved while it is read.
        let finished = spawn_blocking(move || upload.finish()).await.unwrap();
        assert_eq!(finished.ok(), Some(6));
        let mut rest = String::new();
        reader.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "two");
        assert!(transfers.read_upload(digest, 0).is_none());
    }
}
