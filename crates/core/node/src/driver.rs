//! The interface between a node and its driver, which is either the daemon or the simulator.
//!
//! The driver creates a node from a [`Config`], calls it with the current time and an [`Input`] for
//! each event, and executes the returned [`Effect`]s in order. The node never blocks on an effect:
//! results arrive as later inputs.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use conduct_model::runtime::{ComponentKind, Descriptor, RuntimeEvent, RuntimeOrder};
use conduct_model::{
    Digest, InstanceId, NodeKey, ProjectName, RequestId, Resources, Roles, SortedMap, SortedSet,
    SpecId, Time, TimeSpan, TraceResponse, Traffic, TunnelEndpoint, VolumeId, VolumeName, WallTime,
};
use conduct_scheduler::{DataSource, LoadSample, RoleMatching};
use conduct_state::codec;
use serde::{Deserialize, Serialize};

use crate::cluster::{NodeType, Object};
use crate::event::{Event, QuarantineReason};
use crate::features::FEATURE_LEVEL;
use crate::requests::{AdmissionError, Edit};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// Digest of the node's public key, by which the transport authenticates the node to its peers.
    pub key: NodeKey,
    /// The address at which peers reach this node's cluster port.
    pub address: SocketAddr,
    pub node_type: NodeType,
    /// The node's roles, which specs can require for placement.
    pub roles: Roles,
    /// Total resources available to instances on this node.
    pub capacity: Resources,
    /// The kinds of components, such as containers or plain processes, that this node can
    /// run.
    pub kinds: SortedSet<ComponentKind>,
    pub role_matching: RoleMatching,
    pub profile: Profile,
    /// Number of core nodes that should store each archive.
    pub nr_of_replicas: u32,
    /// How long an instance may take to signal readiness, unless its spec overrides this.
    pub start_timeout: TimeSpan,
    /// How long an instance may take to exit after SIGTERM, unless its spec overrides this.
    pub stop_grace: TimeSpan,
    /// How long an archive stays on disk after the last spec that needs it was unloaded.
    pub archive_retention: TimeSpan,
    /// Addresses to contact when no members are stored on disk. Empty on the node that bootstraps a
    /// cluster.
    pub seeds: Vec<SocketAddr>,
    /// Whether this node may create a new cluster. If false, a node with an empty disk and no seeds
    /// waits to be contacted by a member instead of forming a second cluster.
    pub may_bootstrap: bool,
    /// Human-readable version of the binary.
    pub build: String,
    /// The feature level that the binary supports. Tests lower it to simulate an older version.
    pub feature_level: u16,
    /// The tunnel endpoint through which other nodes reach this node's containers, if any.
    pub tunnel: Option<TunnelEndpoint>,
    /// The node's platform in OCI notation, such as `linux/amd64`.
    pub platform: String,
    /// The devices that the node has, among those that loaded specs need.
    pub devices: SortedSet<String>,
    /// The nodes that are close enough for replication by default.
    pub nearby: SortedSet<NodeKey>,
}

/// Timing preset for the membership protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Profile {
    /// Tuned for round-trip times of up to about 50 ms.
    #[default]
    Lan,
    Wan,
}

impl Config {
    /// Returns the default configuration for simulations and tests: a core node on a LAN that also
    /// runs instances, with 4 CPUs, 8 GiB of memory and 64 GiB of disk.
    pub fn local(key: NodeKey, address: SocketAddr) -> Config {
        Config {
            key,
            address,
            node_type: NodeType::Both,
            roles: Roles::new(),
            capacity: Resources { cpu_millis: 4_000, memory_bytes: 8 << 30, disk_bytes: 64 << 30 },
            kinds: SortedSet::from([ComponentKind::Universal]),
            role_matching: RoleMatching::Off,
            profile: Profile::Lan,
            nr_of_replicas: 3,
            start_timeout: TimeSpan::secs(60),
            stop_grace: TimeSpan::secs(8),
            archive_retention: TimeSpan::secs(60),
            seeds: Vec::new(),
            may_bootstrap: true,
            build: String::new(),
            feature_level: FEATURE_LEVEL,
            platform: String::new(),
            devices: SortedSet::new(),
            nearby: SortedSet::new(),
            tunnel: None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// Starts the node. Must be sent exactly once, as the first input.
    Start,
    /// The timer set by the last [`Effect::Arm`] has fired. Firing early is harmless. If it fires
    /// late, the node assumes that its process was paused.
    Timer,
    /// A datagram from a peer. Datagrams may be lost, duplicated, delayed or reordered.
    Datagram {
        /// The sender, as authenticated by the transport.
        from: NodeKey,
        /// Whether the sender presented a core node certificate.
        is_from_core: bool,
        bytes: Bytes,
    },
    /// A complete frame from a peer's stream. Frames arrive in order within one connection.
    Frame {
        /// The sender, as authenticated by the transport.
        from: NodeKey,
        /// Whether the sender presented a core node certificate.
        is_from_core: bool,
        bytes: Bytes,
    },
    Link {
        peer: NodeKey,
        event: LinkEvent,
    },
    /// An attempt to connect to an address with [`LinkOrder::Dial`] reached no node.
    DialFailed {
        address: SocketAddr,
    },
    Request(Request),
    Runtime(RuntimeEvent),
    Archive(ArchiveEvent),
    /// All disk writes up to and including this sequence number have been fsynced.
    Stored(u64),
    /// A disk write failed, so writes with sequence number `n` and above may not have been
    /// persisted. The node retries them under new numbers.
    StoreFailed {
        n: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkEvent {
    /// The connection is established, and the peer is authenticated.
    Connected {
        /// The peer's source address, or the dialed address for an outgoing connection.
        address: SocketAddr,
    },
    Connecting,
    /// The connection was lost. Unacknowledged frames may not have been delivered.
    Lost,
    /// The peer's host is up, but its daemon's port is closed.
    PortClosed,
}

/// An action that the node's state machine asks its driver (the daemon or the simulator) to
/// perform. The node itself holds back actions that depend on a disk write, so the driver can
/// execute each one immediately.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send a datagram of at most `DATAGRAM_BYTES_MAX` bytes to a peer. The datagram is dropped if
    /// there is no connection.
    Datagram {
        to: NodeKey,
        bytes: Bytes,
    },
    /// Send a frame of at most `FRAME_BYTES_MAX` bytes on a stream, connecting to the peer first if
    /// necessary.
    Frame {
        to: NodeKey,
        bytes: Bytes,
    },
    Link(LinkOrder),
    /// Atomically write the entries to disk and fsync. Batches are numbered consecutively and must
    /// be persisted in order. One [`Input::Stored`] may acknowledge several batches.
    Persist {
        n: u64,
        writes: Vec<Write>,
    },
    Runtime(RuntimeOrder),
    Archive(ArchiveOrder),
    Publish(Box<Event>),
    Reply {
        client: ClientHandle,
        request: RequestId,
        reply: Reply,
    },
    /// Deliver [`Input::Timer`] at the given time, replacing any previous timer.
    Arm(Time),
    /// Exit the daemon after executing the preceding effects. The node receives no further input.
    Exit(ExitReason),
    /// This node acquired, renewed or lost a lease that it requested with
    /// [`Command::RequestLease`].
    Lease {
        name: String,
        held: Option<HeldLease>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldLease {
    /// When the lease expires. The node must give up the resource that the lease protects by then,
    /// even if the daemon is no longer running. [`Time::NEVER`] in a single-node cluster.
    pub expires_at: Time,
    /// Whether another node is waiting for the lease with normal rather than low priority.
    pub is_contended: bool,
}

/// The priority with which a node competes for a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum LeasePriority {
    Normal,
    /// Acquire the lease only if no candidate with normal priority does. Used by drained nodes, for
    /// example.
    Low,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExitReason {
    /// The node left the cluster on request. Its state directory is no longer needed.
    Left,
    /// The daemon was asked to stop, and is expected to restart.
    Stopped,
    /// The cluster permanently rejected the node, for the given reason.
    Rejected(String),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkOrder {
    /// Set or update a peer's address.
    Address { peer: NodeKey, address: SocketAddr },
    /// Maintain a connection to the peer, reconnecting whenever it drops. Always preceded by
    /// `Address`, which supplies the peer's address.
    Keep { peer: NodeKey },
    /// Stop maintaining the connection to the peer, and close it once it has been idle for a while.
    Release { peer: NodeKey },
    /// Connect to an address without knowing which node is there. [`LinkEvent::Connected`] then
    /// identifies the node.
    Dial { address: SocketAddr },
    /// Probe the peer's port with a connected socket. Produces [`LinkEvent::PortClosed`] if the
    /// kernel reports the port as closed, and no event otherwise.
    ProbePort { peer: NodeKey },
}

/// An update to one entry of the on-disk key-value store. Keys are opaque to the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    pub key: Bytes,
    /// The new value, or `None` to delete the entry.
    pub value: Option<Bytes>,
}

/// A command from the node to its archive store. Commands may be repeated and must be handled
/// idempotently.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArchiveOrder {
    /// Download an archive from a peer, resuming any partial transfer, and verify it before making
    /// it visible. Completes with [`ArchiveEvent::Verified`] or [`ArchiveEvent::FetchFailed`].
    Fetch { digest: Digest, bytes: u64, from: NodeKey },
    /// Cancel an archive download.
    Cancel { digest: Digest },
    /// Forward an archive to a peer while it is still being uploaded to this node. On the peer, the
    /// archive store verifies the archive and then notifies the state machine.
    Forward { digest: Digest, to: NodeKey },
    /// Delete an archive from disk, unless the same archive arrives again before the deletion runs.
    /// The node treats the archive as deleted immediately and expects no response.
    Delete { digest: Digest },
}

/// An event reported by the archive store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArchiveEvent {
    /// Lists the archives found on disk at startup. Each was verified when it was written.
    Inventory {
        /// Digest and size in bytes of each archive.
        archives: Vec<(Digest, u64)>,
    },
    /// A client has started uploading an archive. The node may respond with
    /// [`ArchiveOrder::Forward`] to copy the archive to a second node during the upload.
    UploadStarted {
        /// The archive digest that the uploading client declared. It has not been verified yet.
        digest: Digest,
    },
    /// An upload was aborted, and the partial data is discarded.
    Aborted {
        digest: Digest,
    },
    /// An uploaded or fetched archive is complete, verified and synced to disk.
    Verified {
        digest: Digest,
        bytes: u64,
    },
    FetchFailed {
        digest: Digest,
        from: NodeKey,
        reason: FetchFailure,
    },
    /// The archive is no longer on this disk.
    Gone {
        digest: Digest,
        reason: GoneReason,
    },
    /// Reports the free disk space available for archives.
    Space {
        free_bytes: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum FetchFailure {
    /// The peer cannot be reached or stopped sending.
    Unreachable,
    /// The peer does not have the archive.
    Absent,
    /// The downloaded data does not match the archive's digest.
    Damaged,
    /// The local disk has too little free space for the archive.
    NoSpace,
    /// The local disk failed.
    Disk,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum GoneReason {
    Deleted,
    /// An integrity check found that the archive does not match its digest.
    Damaged,
    /// The archive is missing for an unknown reason.
    Lost,
}

impl fmt::Display for FetchFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FetchFailure::Unreachable => "the peer is unreachable",
            FetchFailure::Absent => "the peer does not have the archive",
            FetchFailure::Damaged => "the received data is corrupt",
            FetchFailure::NoSpace => "not enough free space on this node",
            FetchFailure::Disk => "the local disk failed",
        })
    }
}

// Client commands.

/// Identifies a client that is waiting for the reply to a command.
///
/// Every command receives exactly one reply, normally within 10 s. Loading a spec can take longer,
/// because its archives must be copied to a second node. Leaving and shutting down take as long as
/// draining the node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientHandle(pub u64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub client: ClientHandle,
    /// Idempotency key, supplied by the client or generated randomly by the driver. A change that
    /// is retried with the same ID is applied only once.
    pub id: RequestId,
    pub command: Command,
}

/// A client command. The variants from `Load` to `Set` modify the replicated state, and are
/// acknowledged once a quorum of voters has persisted the change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Register a spec with the cluster. Its archives must already be stored and verified on this
    /// node.
    Load(Box<Load>),
    /// Remove a spec from the cluster. Rejected while it has instances.
    Unload { spec: SpecId },
    /// Create a release. Acknowledged once its deployment has started, and this node has its record.
    Edit { project: ProjectName, edit: Box<Edit> },
    /// Set the desired number of instances. A scale of 0 stops the spec.
    Scale {
        spec: SpecId,
        scale: u32,
        /// Restricts instances to nodes that also run the given spec.
        affinity: Option<SpecId>,
    },
    /// Adjust the desired number of instances by a relative amount. The affinity stays unless one is
    /// given.
    Offset { spec: SpecId, by: i32, affinity: Option<SpecId> },
    /// Reserve a spec's service names, paths and ports exclusively for the spec's project.
    Claim {
        spec: SpecId,
        /// Whether to take over service names, paths and ports that other projects own.
        takes_over: bool,
    },
    /// Allocate a subnet number in `0..subnets` to a member. Replies `Done` if the member already
    /// has one. After a rejection, retry with a new request ID.
    GrantSubnet { node: NodeKey, subnets: u16 },
    /// Move a node's instances to other nodes, and stop scheduling new ones on it.
    Drain {
        node: NodeKey,
        /// Whether to also stop instances that no other node can run.
        is_forced: bool,
    },
    /// Make a drained node schedulable again.
    Undrain { node: NodeKey },
    /// Revoke another node's key. Members then ignore the node, declare it down, and replace its
    /// instances as they would for any failed node.
    RemoveNode { node: NodeKey },
    /// Create, replace or delete a replicated [`Object`], such as an access token. See
    /// [`Command::set`] and [`Command::delete`].
    Set { kind: String, name: String, value: Option<Vec<u8>> },
    /// Replace a secret's ciphertext if the secret is still at `version`. The version is preserved,
    /// so no instances restart.
    ///
    /// Replies `Done` without waiting for a quorum. The write is only known to be durable once a
    /// quorum acknowledges this node's next change.
    Reencrypt { name: String, version: RequestId, encrypted: Vec<u8> },
    /// Fetch the latest state from a quorum of voters. Once the node replies `Done`, its cluster
    /// view includes every change that had been acknowledged, by any node, when this command was
    /// sent.
    ReadQuorum,
    /// Drain this node, remove it from the voters, and leave the cluster. Replies `Done` on
    /// completion, followed by [`Effect::Exit`].
    Leave,
    /// Prepare for a machine shutdown: drain this node and tell its peers that it will return. The
    /// node remains a voter.
    ///
    /// Instances stop before the services that they depend on, even if there is no quorum or the
    /// project has no owner node. Once all instances have exited, the node replies `Done` and
    /// exits.
    Shutdown,
    /// Stop the daemon for a restart. Instances keep running unless their leases expire. The node
    /// replies `Done` immediately and exits.
    StopDaemon,
    /// Force a new voter set without a quorum, after the other voters were permanently lost.
    ForceMajority(ForceMajority),
    /// Join the cluster through these seed addresses.
    Join { seeds: Vec<SocketAddr> },
    /// Signal that an instance is ready. The client must already be authenticated as that instance.
    SignalStarted { instance: InstanceId },
    /// Ask this voter to wait longer before declaring `node` down, because the daemon on `node` is
    /// reported to be still restarting.
    ///
    /// Replies `Done` if this node is a voter in `voters_epoch` and has not voted to declare `node`
    /// down. Replies [`CommandRejection::NodeUnresponsive`] if it has already voted that way or
    /// `node` is already down.
    AwaitRestart { node: NodeKey, voters_epoch: u64 },
    /// Report that the local proxy has applied the routes from the cluster view with this
    /// `routing_version`.
    RoutingApplied { version: u64 },
    /// Make this core node compete for a named, cluster-wide lease. A priority of `None` releases
    /// the lease. The caller must stop using the guarded resource before releasing it.
    RequestLease { name: String, priority: Option<LeasePriority> },
    /// Report the traffic that a local proxy has handled since its last report. Used by rollouts
    /// and autoscaling.
    Traffic(Vec<(SpecId, Traffic)>),
    /// Report a load sample for an autoscaled spec.
    ReportLoad { spec: SpecId, sample: LoadSample },
    /// Report the most recent time at which a scheduled job was due. Every core node keeps sending
    /// this until the node that schedules the project has handled it.
    ReportDue { project: ProjectName, name: String, at: WallTime },
    /// Prefetch a spec's archives and image layers. Replies `Done` once all are stored locally, and
    /// [`CommandRejection::ArchiveMissing`] while any are still downloading.
    Fetch { spec: SpecId },
    /// Publish an event about a problem that a local proxy detected with a spec.
    Note { spec: SpecId, message: String },
    /// Report the result of a volume snapshot. `outcome` holds a human-readable message for both
    /// success and failure.
    ReportSnapshot { volume: VolumeId, spec: Option<SpecId>, outcome: Result<String, String> },
    /// Record the snapshot that the release with the given record ID waits for.
    RecordSnapshot { project: ProjectName, record: RequestId, outcome: SnapshotOutcome },
}

/// The time of a snapshot and where each volume's data is stored, or why it has failed.
pub type SnapshotOutcome = Result<(WallTime, SortedMap<VolumeName, DataSource>), String>;

impl Command {
    /// Returns a command that creates or replaces a named object.
    pub fn set<T: Object>(name: &str, value: &T) -> Command {
        let value = Some(codec::encode(value));
        Command::Set { kind: T::KIND.to_owned(), name: name.to_owned(), value }
    }

    /// Returns a command that deletes a named object if it exists.
    pub fn delete<T: Object>(name: &str) -> Command {
        Command::Set { kind: T::KIND.to_owned(), name: name.to_owned(), value: None }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Load {
    pub spec: SpecId,
    pub descriptor: Arc<Descriptor>,
    pub archive_bytes: u64,
    /// Size of the configuration archive, or 0 if there is none.
    pub configuration_bytes: u64,
}

/// Parameters for forcing a new voter set. As a safeguard, the operator must confirm both the
/// current epoch and the surviving voters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForceMajority {
    /// Epoch of the current voter set, as seen by the operator who is forcing its replacement.
    pub epoch: u64,
    pub survivors: Vec<NodeKey>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// A quorum of voters has persisted the change, so it is durable.
    Acknowledged {
        /// Number of nodes that have persisted the change.
        durability: u32,
    },
    /// The change is durable, but this node cannot read a record of the project. The change is applied
    /// only once a voter can.
    OnHold(ProjectName),
    /// The command completed locally and needed no confirmation from other nodes.
    Done,
    /// This node has no quorum and accepts no changes. Nothing was changed.
    Quarantined(QuarantineStatus),
    /// No quorum confirmed the change in time, so it may or may not take effect. Retrying with the
    /// same request ID is safe.
    Unknown {
        /// Number of nodes known to have persisted the change, including this node.
        durability: u32,
    },
    /// The command was rejected and will never take effect.
    Rejected(CommandRejection),
}

impl From<&Reply> for TraceResponse {
    fn from(reply: &Reply) -> TraceResponse {
        match reply {
            Reply::Acknowledged { .. } => TraceResponse::Acknowledged,
            Reply::Done => TraceResponse::Done,
            Reply::Quarantined(_) => TraceResponse::Quarantined,
            Reply::OnHold(_) | Reply::Unknown { .. } => TraceResponse::Unknown,
            Reply::Rejected(_) => TraceResponse::Rejected,
        }
    }
}

/// Explains why a quarantined node rejects changes, and which members to try instead.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuarantineStatus {
    pub reason: QuarantineReason,
    /// Number of voters that the node can reach, including itself.
    pub reachable: u32,
    /// Total number of voters.
    pub voters: u32,
    /// Members that the client can contact instead of this quarantined node.
    pub alternatives: Vec<NodeKey>,
}

/// The reason why a command was rejected.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRejection {
    #[error(transparent)]
    Edit(AdmissionError),
    #[error("no node could take the change to {0} in time, so nothing was changed\ntry again")]
    NoOwner(ProjectName),
    #[error("spec {} is not loaded", .0.short())]
    NotLoaded(SpecId),
    #[error("affinity spec {} is not loaded", .0.short())]
    AffinityNotLoaded(SpecId),
    #[error("spec {} still has instances ({instances}), stop them first", spec.short())]
    StillRunning { spec: SpecId, instances: u32 },
    #[error("the archive of spec {} is not on this node", .0.short())]
    ArchiveMissing(SpecId),
    /// No other core node has enough free space for the required second copy of the archives.
    #[error("no second node has enough free space for the archive of {}", .0.short())]
    NoSpaceForArchive(SpecId),
    /// The spec combines `exclusive = true` with `on-quarantine = keep`. Its instance would keep
    /// running on a node without quorum, while the rest of the cluster could start a second one.
    #[error("a service that is exclusive or has volumes cannot keep running in quarantine")]
    ExclusiveKeepsRunning,
    #[error(
        "the volume {0} is on this node\nmove all volumes first: conduct node drain NODE --move-volumes"
    )]
    HasVolume(VolumeId),
    #[error(
        "no other available core node stores the release {0}\ncheck that one is reachable and has \
         free disk space, then try again\nto accept the loss, stop this daemon and run: conduct node \
         remove NODE"
    )]
    HasLastCopy(String),
    #[error("the value is {bytes} bytes, but a record holds at most {max}")]
    RecordTooLarge { bytes: usize, max: usize },
    #[error("a service can have at most {max} instances, but {wanted} were requested")]
    ScaleTooLarge { wanted: u32, max: u32 },
    #[error("node {} is not a member", .0.short())]
    NoSuchNode(NodeKey),
    #[error("node {} is not responding", .0.short())]
    NodeUnresponsive(NodeKey),
    #[error("a node cannot remove itself\nuse another node, or run on this one: conductd leave")]
    SelfRemoval,
    #[error(
        "without node {} too few voters are reachable for a quorum\n\
         remove it from the voters first: run conductd leave on that node",
        .0.short()
    )]
    NeededForQuorum(NodeKey),
    #[error("timed out waiting for a quorum of voters, try again")]
    QuorumTimeout,
    #[error(
        "{0}\nchoose another one, or remove its current owner; an administrator can take it with: \
         conduct run --take-over"
    )]
    NameTaken(String),
    #[error("subnet {0} is being allocated to another node, try again")]
    SubnetContested(u16),
    #[error(
        "all {0} subnets of the address range are taken\nremove a node that is permanently gone, or \
         choose a larger range"
    )]
    NoSubnetLeft(u16),
    #[error("the request ID was already used for another command")]
    RequestIdReused,
    #[error("{waiting} commands are awaiting acknowledgement, try again later")]
    Busy { waiting: usize },
    #[error("this node cannot write its state")]
    DiskFailed,
    #[error("instance {} is not on this node", .0.short())]
    NoSuchInstance(InstanceId),
    #[error("instance {} was stopped before it signaled readiness", .0.short())]
    SignalLate(InstanceId),
    /// The forced recovery was rejected. The epoch or the surviving nodes that the operator
    /// specified do not match this node's voter set.
    #[error("the current voter epoch is {epoch}, and the survivors must be voters in it")]
    NotConfirmed { epoch: u64 },
    #[error("this node can reach a majority, so there is nothing to force")]
    MajorityPresent,
    #[error("this node is already leaving")]
    Departing,
    #[error("a name must have 1 to {max} characters")]
    InvalidNameLength { max: usize },
    /// A limit on the size of the replicated state has been reached.
    #[error("the limit of {max} {what} has been reached")]
    Full { what: String, max: usize },
    /// This node is an agent and cannot accept changes. Contains the address of a reachable core
    /// node, if there is one.
    #[error(
        "this node is an agent and accepts no changes\nuse a core node{}",
        .0.map_or_default(|core| format!(": --host {core}"))
    )]
    NotCore(Option<IpAddr>),
    /// A member does not support a feature that the spec or its project requires.
    #[error("{0}")]
    NodeTooOld(String),
    #[error(
        "no majority has recorded that this node leaves, so it remains a member\n\
         try again once conduct status shows a majority\n\
         if the cluster is gone, stop the daemon and erase its state directory"
    )]
    DepartureUnconfirmed,
}
