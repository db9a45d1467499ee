//! What the HTTP interfaces need of the daemon: the node itself, disks, logs, other nodes, settings.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Seek};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use conduct_api::{
    AuditEntry, AuditQuery, AuditVerification, ComposeRequest, ComposeResult, Forwarding,
    InstanceChecks, Knowledge, LogPage, LogRequest, NodeUsage, NodeVersion, SavedAuthority,
    SavedState, SessionRequest, SnapshotList, SnapshotReason, StateSnapshot, SupportFile,
    Timestamp, Upgrade, UpgradeRequest,
};
use conduct_listener::proxy_protocol::Ends;
use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, RequestId, SecretId, Span, VolumeId, Wall,
};
use conduct_node::{Command, Event, Move, Reply, View, Why};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use prometheus_client::registry::Registry;
use rand::TryRng;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};

use crate::instances::history::{History, HistoryRequest, Sample};
use crate::observe::alert_log::AlertLog;
use crate::observe::event_store::{EventRequest, EventStore};
use crate::services::external::ExternalAddress;

/// Requests that wait for the node. It answers within microseconds; when the queue is full, callers
/// wait.
const REQUESTS_MAX: usize = 1024;
/// Events that a slow receiver may be behind.
const EVENTS_MAX: usize = 4096;
/// How long requests wait after a start until the node has heard from all others.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(2);

/// Questions whose answers are computed at a time. Each has a copy of what the node knows of all nodes.
const QUESTIONS_MAX: usize = 4;

/// A request to the loop that runs the node.
#[derive(Debug)]
pub(crate) enum LoopRequest {
    Command {
        id: RequestId,
        command: Command,
        reply: oneshot::Sender<Reply>,
    },
    /// What the node knows now.
    View(oneshot::Sender<Arc<View>>),
    /// Why a bundle has fewer instances than requested; nothing when it has them.
    Why {
        bundle: BundleId,
        reply: oneshot::Sender<Option<Why>>,
    },
    Rebalance(oneshot::Sender<Vec<Move>>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node is shutting down")]
pub(crate) struct NodeGone;

/// The node, for everything outside its loop.
#[derive(Clone, Debug)]
pub(crate) struct NodeHandle {
    requests: mpsc::Sender<LoopRequest>,
    views: watch::Receiver<Arc<View>>,
    events: broadcast::Sender<Arc<Event>>,
    questions: Arc<Semaphore>,
}

/// The ends of a handle's channels that belong to the loop.
#[derive(Debug)]
pub(crate) struct LoopEnds {
    pub(crate) requests: mpsc::Receiver<LoopRequest>,
    pub(crate) views: watch::Sender<Arc<View>>,
    pub(crate) events: broadcast::Sender<Arc<Event>>,
}

impl NodeHandle {
    pub(crate) fn new(first_view: Arc<View>) -> (NodeHandle, LoopEnds) {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let (new_views, views) = watch::channel(first_view);
        let (events, _) = broadcast::channel(EVENTS_MAX);
        let questions = Arc::new(Semaphore::new(QUESTIONS_MAX));
        let handle = NodeHandle { requests, views, events: events.clone(), questions };
        (handle, LoopEnds { requests: received, views: new_views, events })
    }

    pub(crate) async fn command(&self, id: RequestId, command: Command) -> Result<Reply, NodeGone> {
        self.request(|reply| LoopRequest::Command { id, command, reply }).await
    }

    /// What the node knows now. It includes every command that was answered before.
    pub(crate) async fn view(&self) -> Result<Arc<View>, NodeGone> {
        self.request(LoopRequest::View).await
    }

    /// Why a bundle has fewer instances than requested; nothing when it has them.
    pub(crate) async fn why(&self, bundle: BundleId) -> Result<Option<Why>, NodeGone> {
        let _turn = self.questions.acquire().await;
        self.request(|reply| LoopRequest::Why { bundle, reply }).await
    }

    /// The moves that would even out the load of the nodes.
    pub(crate) async fn rebalance(&self) -> Result<Vec<Move>, NodeGone> {
        let _turn = self.questions.acquire().await;
        self.request(LoopRequest::Rebalance).await
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> LoopRequest,
    ) -> Result<T, NodeGone> {
        let (reply, response) = oneshot::channel();
        let sent = self.requests.send(request(reply)).await;
        sent.map_err(|_| NodeGone)?;
        response.await.map_err(|_| NodeGone)
    }

    /// The number of requests that wait for the node.
    pub(crate) fn waiting_requests(&self) -> usize {
        self.requests.max_capacity() - self.requests.capacity()
    }

    /// The newest view and all later ones. They may be a few milliseconds late.
    pub(crate) fn views(&self) -> watch::Receiver<Arc<View>> {
        self.views.clone()
    }

    /// Waits until the node knows after its start which instances are ready. Earlier it would say
    /// that there are none.
    pub(crate) async fn settled(&self) {
        let mut views = self.views.clone();
        let settled = views.wait_for(|view| view.is_settled());
        // When other nodes are late, or the daemon stops, the present view has to do.
        let _ = tokio::time::timeout(SETTLING_TIME_MAX, settled).await;
    }

    /// Events from now on.
    pub(crate) fn events(&self) -> broadcast::Receiver<Arc<Event>> {
        self.events.subscribe()
    }
}

/// An id for a command that has none from a client: a random UUID.
pub(crate) fn random_id() -> RequestId {
    let half = || {
        let half = rand::rngs::SysRng.try_next_u64();
        u128::from(half.expect("the kernel has randomness as soon as programs run"))
    };
    let random = half() << 64 | half();
    // Version 4 and variant 1 of RFC 9562.
    let fixed = 0xf << 76 | 0x3 << 62;
    RequestId::from_u128(random & !fixed | 0x4 << 76 | 0x2 << 62)
}

/// Everything that [`serve`](crate::serve) needs.
pub(crate) struct Services {
    pub(crate) node: NodeHandle,
    pub(crate) audit: Arc<dyn AuditLog>,
    /// Only core nodes have it.
    pub(crate) secrets_key: Option<Arc<dyn SecretCipher>>,
    pub(crate) keys: Arc<dyn KeyStore>,
    pub(crate) state_snapshots: Arc<dyn StateSnapshots>,
    pub(crate) uploads: Arc<dyn UploadStore>,
    pub(crate) archives: Arc<dyn ArchiveSource>,
    pub(crate) instances: Arc<dyn InstanceAccess>,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    pub(crate) programs: Arc<dyn Programs>,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) events: Arc<EventStore>,
    pub(crate) history: Arc<History>,
    pub(crate) compose: Arc<dyn ComposeRunner>,
    pub(crate) signals: Arc<dyn Signals>,
    /// Metrics of the rest of the daemon. `/metrics` reports them with those of HTTP.
    pub(crate) registry: Registry,
}

type BoxError = Box<dyn Error + Send + Sync>;

/// Who sent which request from where, as in an [`AuditEntry`].
#[derive(Clone, Debug)]
pub(crate) struct Author {
    pub(crate) by: String,
    pub(crate) from: String,
    pub(crate) request: String,
    pub(crate) request_id: RequestId,
}

impl Author {
    pub(crate) const ANYONE: &str = "anyone";
    pub(crate) const ROOT: &str = "root";
    pub(crate) const WEBHOOK: &str = "webhook";
    pub(crate) const TRIGGER: &str = "trigger";

    /// A caller without a valid token.
    pub(crate) fn anyone(from: impl Display, request: &str, request_id: RequestId) -> Author {
        let by = Author::ANYONE.to_owned();
        Author { by, from: from.to_string(), request: request.to_owned(), request_id }
    }

    /// A user of this machine.
    pub(crate) fn local(user: u32, request: &str, request_id: RequestId) -> Author {
        Author { by: user_name(user), ..Author::anyone("local", request, request_id) }
    }
}

pub(crate) fn user_name(user: u32) -> String {
    if user == 0 { Author::ROOT.to_owned() } else { format!("user {user}") }
}

/// Who changed what, and who was refused.
pub(crate) trait AuditLog: Send + Sync + 'static {
    /// Records a command, sends it to the node, and records the result. `change` describes it.
    fn change(
        &self,
        author: Author,
        change: String,
        bundle: Option<BundleId>,
        command: Command,
    ) -> BoxFuture<'_, Result<Reply, ChangeError>>;

    /// Records that a caller enters an instance or makes a backup. After an error, the caller must be refused.
    fn record_access(
        &self,
        author: Author,
        access: String,
    ) -> BoxFuture<'_, Result<(), ChangeError>>;

    /// Records that a caller has logged in, has learned something confidential, or influences decisions.
    /// It waits for no other node. Repetitions within some minutes have one entry.
    fn record_use(&self, author: Author, what: String) -> BoxFuture<'_, ()>;

    /// Adds entries of a backup, oldest first.
    fn import(&self, entries: Vec<AuditEntry>) -> BoxFuture<'_, Result<(), ChangeError>>;

    /// Never waits. Of many refusals with the same address and `code`, only the number is recorded.
    fn record_refusal(&self, author: Author, code: &'static str, reason: String);

    /// Who sent a recent command through this node.
    fn author(&self, request: RequestId) -> Option<Author>;

    fn read(&self, query: AuditQuery) -> BoxFuture<'_, Result<AuditEntries, SourceError>>;

    fn verify(&self) -> BoxFuture<'_, Result<AuditVerification, SourceError>>;
}

pub(crate) struct AuditEntries {
    /// This node has all entries that a quorum has.
    pub(crate) is_complete: bool,
    /// Oldest first.
    pub(crate) batches: BoxStream<'static, Result<Vec<AuditEntry>, SourceError>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("nothing was changed, because the audit log could not record it: {0}")]
    NotRecorded(String),
    #[error(transparent)]
    NodeGone(#[from] NodeGone),
}

pub(crate) trait SecretCipher: Send + Sync + 'static {
    fn encrypt(&self, id: &SecretId, value: &[u8]) -> Vec<u8>;

    /// `None` if the bytes were changed, or belong to another secret or cluster.
    fn decrypt(&self, id: &SecretId, encrypted: &[u8]) -> Option<Vec<u8>>;
}

/// What a node says of its keys.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct NodeKeys {
    /// It has signed the node's certificate. A core node encrypts with its key for secrets.
    pub(crate) authority: Digest,
    /// The authorities whose keys are on the node's disk.
    pub(crate) held: BTreeSet<Digest>,
}

/// The keys and certificates of each node, also of this one.
pub(crate) trait KeyStore: Send + Sync + 'static {
    /// The authority that has signed the certificate of this node, then those that it has replaced.
    fn authorities(&self) -> Vec<Authority>;

    /// The first of them with its private key. `None` on an agent.
    fn export_authority(&self) -> Option<SavedAuthority>;

    /// `None` if the node does not answer.
    fn keys_of(&self, node: NodeKey) -> BoxFuture<'_, Option<NodeKeys>>;
}

/// Earlier desired states, on the disk of this node.
pub(crate) trait StateSnapshots: Send + Sync + 'static {
    fn take(&self, state: SavedState) -> BoxFuture<'_, Result<StateSnapshot, SourceError>>;

    /// Oldest first.
    fn list(&self) -> BoxFuture<'_, Result<Vec<StateSnapshot>, SourceError>>;

    fn read(&self, time: Timestamp) -> BoxFuture<'_, Result<SavedState, SourceError>>;
}

/// Stores uploaded archives. Everything here may block.
pub(crate) trait UploadStore: Send + Sync + 'static {
    /// Begins an archive that should have the digest `expected`, and tells the node of it.
    fn begin(&self, expected: Digest) -> Result<Box<dyn Upload>, UploadError>;
}

/// An archive that is being uploaded. When it is dropped before [`finish`](Upload::finish), nothing
/// of it stays on the disk.
pub(crate) trait Upload: Send {
    fn write(&mut self, bytes: &[u8]) -> Result<(), UploadError>;

    /// The digest of the bytes so far.
    fn digest(&self) -> Digest;

    /// Reads the bytes so far.
    fn reader(&self) -> Result<Box<dyn ReadSeek>, UploadError>;

    /// Syncs the archive and makes it visible if its digest is right. Returns its length. The node
    /// has been told of the archive before this returns, so a command that follows finds it.
    fn finish(self: Box<Self>) -> Result<u64, UploadError>;
}

pub(crate) trait ReadSeek: Read + Seek + Send {}

impl<T: Read + Seek + Send> ReadSeek for T {}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UploadError {
    #[error("this node has no room left for the archive")]
    NoSpace,
    #[error("the archive has more than {max_bytes} bytes, which is the most")]
    TooLarge { max_bytes: u64 },
    #[error("the archive should be {expected}, its contents hash to {actual}")]
    Digest { expected: Digest, actual: Digest },
    #[error("this node could not write the archive")]
    Disk(#[source] BoxError),
}

pub(crate) trait ArchiveSource: Send + Sync + 'static {
    /// Opens an archive. When it is not on this node, it is fetched from one of these nodes.
    fn open(
        &self,
        digest: Digest,
        nodes: Vec<NodeKey>,
    ) -> BoxFuture<'_, Result<OpenArchive, SourceError>>;
}

/// An archive, opened at its start.
#[derive(Debug)]
pub(crate) struct OpenArchive {
    pub(crate) file: File,
    pub(crate) bytes: u64,
}

/// Why something could not be read on this or another node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error("no node that answers has it")]
    Absent,
    #[error("node {} does not answer", .0.short())]
    Silent(NodeKey),
    #[error("it could not be read")]
    Failed(#[source] BoxError),
}

/// The running instances of each node, also of this one.
pub(crate) trait InstanceAccess: Send + Sync + 'static {
    fn usage(&self, node: NodeKey) -> BoxFuture<'_, Result<NodeUsage, SourceError>>;

    fn history(
        &self,
        node: NodeKey,
        request: HistoryRequest,
    ) -> BoxFuture<'_, Result<Vec<(Wall, Sample)>, SourceError>>;

    /// The disk space of each instance on this node. It can take seconds.
    fn disk_use(&self) -> BoxFuture<'_, Result<BTreeMap<InstanceId, u64>, SourceError>>;

    fn open_session(
        &self,
        node: NodeKey,
        request: SessionRequest,
    ) -> BoxFuture<'_, Result<Box<dyn SessionStream>, SourceError>>;
}

/// Carries the frames of a session.
pub(crate) trait SessionStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> SessionStream for T {}

/// The snapshots of volumes. Errors are reasons for people.
pub(crate) trait SnapshotStore: Send + Sync + 'static {
    /// Lets the node of a volume take a snapshot. The stream has a line for each
    /// [`SnapshotEvent`](conduct_api::SnapshotEvent).
    fn take(
        &self,
        node: NodeKey,
        volume: VolumeId,
        reason: SnapshotReason,
    ) -> BoxFuture<'_, Result<Box<dyn SessionStream>, String>>;

    fn list(&self, volume: VolumeId) -> BoxFuture<'_, Result<SnapshotList, String>>;

    /// A cluster without a password gets one.
    fn password(&self) -> BoxFuture<'_, Result<String, String>>;
}

/// The program `conductd` of each node, also of this one.
pub(crate) trait Programs: Send + Sync + 'static {
    /// Without what the view has of the node.
    fn version(&self, node: NodeKey) -> BoxFuture<'_, Result<NodeVersion, SourceError>>;

    /// The outer error says why the node was not reached, the inner one why it refuses.
    fn upgrade(
        &self,
        node: NodeKey,
        request: UpgradeRequest,
        file: Box<dyn AsyncRead + Unpin + Send>,
    ) -> BoxFuture<'_, Result<Result<Option<Upgrade>, String>, String>>;
}

/// Logs and events of each node.
pub(crate) trait Journal: Send + Sync + 'static {
    /// Reads logs on `node`, which may be this one.
    fn logs(
        &self,
        node: NodeKey,
        request: LogRequest,
    ) -> BoxFuture<'_, Result<LogPage, SourceError>>;

    /// The health checks of instances on `node`, which may be this one.
    fn checks(
        &self,
        node: NodeKey,
        instances: Vec<InstanceId>,
    ) -> BoxFuture<'_, Result<Vec<InstanceChecks>, SourceError>>;

    /// The newest events on another node, oldest first, without those that every node has itself.
    fn events(
        &self,
        node: NodeKey,
        request: EventRequest,
    ) -> BoxFuture<'_, Result<Vec<Arc<Event>>, SourceError>>;

    /// How far a node is with each log target.
    fn forwarding(
        &self,
        node: NodeKey,
    ) -> BoxFuture<'_, Result<BTreeMap<String, Forwarding>, SourceError>>;

    /// The log, the metrics, the settings and the version of a daemon.
    fn diagnostics(&self, node: NodeKey) -> BoxFuture<'_, Result<Vec<SupportFile>, SourceError>>;

    /// Lets a voter record the alerts of this node.
    fn record_alerts(
        &self,
        voter: NodeKey,
        log: AlertLog,
    ) -> BoxFuture<'_, Result<(), SourceError>>;

    /// What another node knows of the cluster.
    fn knowledge(&self, node: NodeKey) -> BoxFuture<'_, Result<Knowledge, SourceError>>;

    /// Which of these ports the ingress of `node` cannot open, each with the program that holds it.
    fn held_ports(
        &self,
        node: NodeKey,
        ports: Vec<u16>,
    ) -> BoxFuture<'_, Result<Vec<(u16, String)>, SourceError>>;
}

/// Runs `conduct diff` or `conduct apply` against this node.
pub(crate) trait ComposeRunner: Send + Sync + 'static {
    /// An error says why the program could not run, or did not end in time.
    fn run(
        &self,
        request: ComposeRequest,
        token: Option<String>,
        limit: Span,
    ) -> BoxFuture<'_, Result<ComposeResult, String>>;
}

/// Start signals of instances.
pub(crate) trait Signals: Send + Sync + 'static {
    /// Which of these instances on this node opened a connection, as the kernel proves it.
    fn sender(&self, connection: Ends, instances: &[InstanceId]) -> Option<InstanceId>;

    /// Remembers, also after a restart of the daemon, that the node has accepted the signal.
    fn remember(&self, instance: InstanceId);
}

/// By what clients recognise the nodes of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Authority {
    /// Of the certificate.
    pub(crate) digest: Digest,
    pub(crate) certificate_pem: String,
}

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Host names by which clients may call the node, besides its address.
    pub(crate) names: Vec<String>,
    /// Callers of the control API may do everything without a token.
    pub(crate) is_anonymous: bool,
    /// `HOST:PORT` of the control API, for people who log in.
    pub(crate) login_host: String,
    /// The certificate of the control API is from files, and not from the cluster's authority.
    pub(crate) has_own_certificate: bool,
    pub(crate) conf_bytes_max: usize,
    pub(crate) archive_bytes_max: u64,
    /// Paths of the annotations that the cluster keeps.
    pub(crate) annotation_paths: Vec<String>,
    /// Services outside the cluster. They answer when no instance in the cluster does.
    pub(crate) external: BTreeMap<String, Vec<ExternalAddress>>,
    /// How long clients may cache an answer of the locator.
    pub(crate) locator_max_age: Duration,
    /// The folder of the archives, as clients see it.
    pub(crate) archive_folder: PathBuf,
    /// Ports of the node itself, which no bundle gets.
    pub(crate) reserved_ports: BTreeSet<NonZeroU16>,
    /// For the links of the console.
    pub(crate) ingress_port: Option<u16>,
    pub(crate) sessions_file: Option<PathBuf>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            names: Vec::new(),
            is_anonymous: false,
            login_host: "127.0.0.1:9005".to_owned(),
            has_own_certificate: false,
            conf_bytes_max: 32 * 1024,
            archive_bytes_max: 1024 * 1024 * 1024,
            annotation_paths: vec!["com.lightbend.conductr.application-ids".to_owned()],
            external: BTreeMap::new(),
            locator_max_age: Duration::from_secs(60),
            archive_folder: PathBuf::from("/var/lib/conduct/archives"),
            reserved_ports: BTreeSet::new(),
            ingress_port: None,
            sessions_file: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_ids_are_uuids_of_version_4() {
        let (one, other) = (random_id().to_string(), random_id().to_string());
        assert_ne!(one, other);
        assert_eq!(one.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&one.as_bytes()[19]), "{one}");
    }
}
