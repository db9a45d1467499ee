//! The interface between a node and the program that drives it.
//!
//! A driver makes a node from its [`Config`]. It calls the node with the time and an [`Input`] for
//! each event, and executes the returned [`Effect`]s in their order. The node waits for none of
//! them: the result of an effect is a later input.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use conduct_model::runtime::{ComponentKind, Descriptor, RuntimeEvent, RuntimeOrder};
use conduct_model::{
    Answer, BundleId, Digest, InstanceId, NodeKey, RequestId, Resources, Roles, SortedSet, Span,
    SystemName, Time, Traffic, TunnelEnd, VolumeId, Wall,
};
use conduct_scheduler::{LoadSample, RoleMatching};
use conduct_state::codec;
use serde::{Deserialize, Serialize};

use crate::cluster::{Duty, Object};
use crate::event::{Event, QuarantineReason};
use crate::features::FEATURE_LEVEL;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The digest of the node's public key, which the transport proves to its peers.
    pub key: NodeKey,
    /// The address of its cluster port, for peers.
    pub address: SocketAddr,
    pub duty: Duty,
    /// The roles that it offers to bundles.
    pub roles: Roles,
    /// The resources that all its instances can use together.
    pub capacity: Resources,
    /// The kinds of components that it can run.
    pub kinds: SortedSet<ComponentKind>,
    pub role_matching: RoleMatching,
    pub profile: Profile,
    /// How many core nodes should have each archive.
    pub nr_of_replicas: u32,
    /// How long an instance may take to signal that it is ready, unless its bundle says otherwise.
    pub start_timeout: Span,
    /// How long an instance may take to end after SIGTERM, unless its bundle says otherwise.
    pub stop_grace: Span,
    /// How long an archive stays on disk after the last bundle that needs it was unloaded.
    pub retain: Span,
    /// Where to look for the cluster if the disk has no members. Empty on the node that begins a
    /// cluster.
    pub seeds: Vec<SocketAddr>,
    /// Whether the cluster of this node's key does not exist yet. Otherwise a node with an empty
    /// disk and no seeds waits for a member, and begins no second cluster.
    pub may_bootstrap: bool,
    /// The program's version, as people see it.
    pub build: String,
    /// How many features the program knows. Tests lower it to play an older version.
    pub feature_level: u16,
    /// How other nodes reach its containers, if they can.
    pub tunnel: Option<TunnelEnd>,
    /// As images name it, such as `linux/amd64`.
    pub platform: String,
}

/// The timing of membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Profile {
    /// Round trips up to some 50 ms.
    #[default]
    Lan,
    Wan,
}

impl Config {
    /// A node that keeps state and runs instances, on a local network, with four processors, 8 GiB
    /// of memory and 64 GiB of disk: the default in simulations and tests.
    pub fn local(key: NodeKey, address: SocketAddr) -> Config {
        Config {
            key,
            address,
            duty: Duty::Both,
            roles: Roles::new(),
            capacity: Resources { cpu_millis: 4_000, memory_bytes: 8 << 30, disk_bytes: 64 << 30 },
            kinds: SortedSet::from([ComponentKind::Universal]),
            role_matching: RoleMatching::Off,
            profile: Profile::Lan,
            nr_of_replicas: 3,
            start_timeout: Span::secs(60),
            stop_grace: Span::secs(8),
            retain: Span::secs(60),
            seeds: Vec::new(),
            may_bootstrap: true,
            build: String::new(),
            feature_level: FEATURE_LEVEL,
            platform: String::new(),
            tunnel: None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// The first input; it comes only once.
    Start,
    /// The time of the last [`Effect::Arm`] has come. An early call does no harm. After a late one
    /// the node assumes that it was paused.
    Timer,
    /// May be lost, doubled, late or out of order.
    Datagram {
        /// The sender; the transport has proven it.
        from: NodeKey,
        /// Its certificate is that of a core node.
        is_from_core: bool,
        bytes: Bytes,
    },
    /// From a stream: complete, and in the sender's order during one connection.
    Frame {
        /// The sender; the transport has proven it.
        from: NodeKey,
        /// Its certificate is that of a core node.
        is_from_core: bool,
        bytes: Bytes,
    },
    Link {
        peer: NodeKey,
        event: LinkEvent,
    },
    /// No node could be reached at the address of a [`LinkOrder::Dial`].
    DialFailed {
        address: SocketAddr,
    },
    Request(Request),
    Runtime(RuntimeEvent),
    Archive(ArchiveEvent),
    /// All writes up to and including this number are synced to disk.
    Stored(u64),
    /// The writes from this number on may not be on disk. The node writes them again under later
    /// numbers.
    StoreFailed {
        n: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkEvent {
    /// The peer has proven its key.
    Connected {
        /// The address of the peer's packets or, if this node dialled, the dialled address.
        address: SocketAddr,
    },
    Connecting,
    /// Frames without an answer may be lost.
    Lost,
    /// The host of the peer is up, and the port of its daemon is closed.
    PortClosed,
}

/// The node itself holds back effects that need a write on disk: a driver never delays an effect
/// because of another one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send at most `DATAGRAM_BYTES_MAX` bytes over the connection to a
    /// peer. Lost if there is none.
    Datagram {
        to: NodeKey,
        bytes: Bytes,
    },
    /// Send at most `FRAME_BYTES_MAX` bytes on a stream, over a connection
    /// that is made if there is none.
    Frame {
        to: NodeKey,
        bytes: Bytes,
    },
    Link(LinkOrder),
    /// Write all entries to disk or none, and sync. Numbers rise by one, writes reach the disk in
    /// that order, and one [`Input::Stored`] may answer several of them.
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
    /// Call the node with [`Input::Timer`] at this time; replaces the previous time.
    Arm(Time),
    /// Execute the previous effects, then end the daemon. The node gets no further input.
    End(End),
    /// This node has got, renewed or lost a lease that it has asked for with [`Command::WishLease`].
    Lease {
        name: String,
        held: Option<HeldLease>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldLease {
    /// What the lease guards must end by then, also if the daemon does not run any more.
    /// [`Time::NEVER`] on the only node of a cluster.
    pub until: Time,
    /// An eager candidate waits for it.
    pub has_rival: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum LeaseWish {
    Eager,
    /// Only if no eager candidate takes it, as for a drained node.
    Reluctant,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// The node left the cluster, as requested. Its state folder is not needed any more.
    Left,
    /// The daemon stopped, as requested, and will start again.
    Stopped,
    /// The cluster will never accept it, for this reason.
    Refused(String),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkOrder {
    /// The address of a peer, from now on.
    Address { peer: NodeKey, address: SocketAddr },
    /// Keep a connection, and make it again whenever it is lost. An `Address` came before.
    Keep { peer: NodeKey },
    /// Close the connection when it has been idle for a while.
    Release { peer: NodeKey },
    /// Connect to an address without knowing which node has it; [`LinkEvent::Connected`] has its
    /// key.
    Dial { address: SocketAddr },
    /// Ask the kernel, with a connected socket, whether the peer's port is closed. The answer is a
    /// [`LinkEvent::PortClosed`], or none.
    AskKernel { peer: NodeKey },
}

/// One entry of the disk. Only the node knows the meaning of the key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    pub key: Bytes,
    /// `None` removes the entry.
    pub value: Option<Bytes>,
}

/// For the store of archives. An order may come twice, and must then have no second effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArchiveOrder {
    /// Get an archive from a peer, resumable, and verify it before it is visible. Answered by
    /// [`ArchiveEvent::Verified`] or [`ArchiveEvent::FetchFailed`].
    Fetch { digest: Digest, bytes: u64, from: NodeKey },
    /// Stop fetching it.
    Cancel { digest: Digest },
    /// Forward an archive to a peer while it arrives here. The peer's own store reports it there
    /// once it is verified.
    Forward { digest: Digest, to: NodeKey },
    /// Delete an archive, unless it arrives again before that. For the node it is gone at once,
    /// without an answer.
    Delete { digest: Digest },
}

/// From the store of archives.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArchiveEvent {
    /// After a start of the daemon: all archives on the disk that were verified when they were
    /// written.
    Holdings {
        /// With their sizes.
        archives: Vec<(Digest, u64)>,
    },
    /// An upload has begun. The node may answer with [`ArchiveOrder::Forward`], so that the second
    /// copy is made at the same time.
    Arriving {
        /// The digest that the client claims.
        digest: Digest,
        /// The size that the client claims, if known.
        bytes: Option<u64>,
    },
    /// The upload ended without a complete archive. The received part is deleted.
    Aborted {
        digest: Digest,
    },
    /// The archive is complete, verified and synced to disk, whatever its source.
    Verified {
        digest: Digest,
        bytes: u64,
    },
    FetchFailed {
        digest: Digest,
        from: NodeKey,
        why: FetchFailure,
    },
    /// The archive is no longer on this disk.
    Gone {
        digest: Digest,
        why: GoneWhy,
    },
    /// The free space for archives.
    Space {
        free_bytes: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum FetchFailure {
    /// The peer cannot be reached or stopped sending.
    Unreachable,
    /// The peer does not have it.
    Absent,
    /// The received bytes do not have the digest.
    Damaged,
    /// This node has no room for it.
    NoSpace,
    /// The disk of this node failed.
    Disk,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum GoneWhy {
    Deleted,
    /// A check found that the bytes do not have the digest.
    Damaged,
    /// It is missing, for an unknown reason.
    Lost,
}

impl fmt::Display for FetchFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FetchFailure::Unreachable => "it cannot be reached",
            FetchFailure::Absent => "it does not have it",
            FetchFailure::Damaged => "what it sent is damaged",
            FetchFailure::NoSpace => "there is no room here",
            FetchFailure::Disk => "the disk here failed",
        })
    }
}

// Commands of clients.

/// The driver's handle for a client that waits for a reply. Every command gets exactly one, within
/// 10 s. A load may take longer, until its archive is on a second disk; leaving and shutting down
/// take as long as the drain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientHandle(pub u64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub client: ClientHandle,
    /// From the client, or a random one of the driver. A change that is repeated with the same id
    /// has one effect.
    pub id: RequestId,
    pub command: Command,
}

/// Those up to `Set` change the replicated state, and a quorum of the voters acknowledges them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Make a bundle known to the cluster. Its archives are on this node's disk, verified.
    Load(Box<Load>),
    /// Remove a bundle from the cluster. Refused while it has instances.
    Unload { bundle: BundleId },
    /// Set the desired number of instances; 0 stops all.
    Scale {
        bundle: BundleId,
        scale: u32,
        /// Only on nodes where that bundle runs.
        affinity: Option<BundleId>,
    },
    /// Change the desired number of instances.
    Offset { bundle: BundleId, by: i32 },
    /// Give the service names, paths and ports of a bundle to its system.
    Claim {
        bundle: BundleId,
        /// Also those that belong to other systems.
        takes_over: bool,
    },
    /// Give a member one of the subnet numbers below `subnets`. The reply is `Done` if it has one.
    /// After a refusal, repeat the command with a new request id.
    GrantSubnet { node: NodeKey, subnets: u16 },
    /// Move the instances of a node to other nodes, and give it no new ones.
    Drain {
        node: NodeKey,
        /// Also stop the instances that can run nowhere else.
        is_forced: bool,
    },
    /// End a drain.
    Undrain { node: NodeKey },
    /// Revoke the key of another node. Members ignore the node from now on, so they declare it down
    /// and replace its instances like those of any lost node.
    RemoveNode { node: NodeKey },
    /// Set an [`Object`], or delete it: see [`Command::set`] and [`Command::delete`].
    Set { kind: String, name: String, value: Option<Vec<u8>> },
    /// Give a secret the same value in another encryption, if it still has this version. The version
    /// stays, so no instance restarts. The reply `Done` comes at once: the write is confirmed with the
    /// next change through this node.
    Reencrypt { name: String, version: RequestId, encrypted: Vec<u8> },
    /// Get the records of a quorum. After the reply `Done`, the view has every change that any node
    /// acknowledged before this command.
    ReadQuorum,
    /// Drain this node, give up its vote, and leave the cluster. The reply `Done` comes after that,
    /// then [`Effect::End`].
    Leave,
    /// The machine shuts down: drain this node, keep its vote, and inform the others that it will
    /// return. Instances stop before those that they depend on, also without an owner or a quorum. The
    /// reply `Done` comes when all have ended, then the end.
    Shutdown,
    /// The daemon stops, and will start again. Instances continue under their leases. The reply
    /// `Done` comes at once, then the end.
    StopDaemon,
    /// Set the voters without a quorum, because the other voters are lost for good.
    ForceMajority(ForceMajority),
    /// Look for the cluster at these addresses.
    Join { seeds: Vec<SocketAddr> },
    /// An instance is ready. The client has proven that it belongs to the instance.
    SignalStarted { instance: InstanceId },
    /// The machine of a node says that its daemon still restarts. `Done`: this node is a voter of that
    /// epoch, has not voted the node down, and waits longer. [`Refusal::NodeSilent`]: it is too late.
    AwaitRestart { node: NodeKey, voters_epoch: u64 },
    /// The proxy on this node has applied the view of this `routing_version`.
    RoutingApplied { version: u64 },
    /// This core node wants to hold a lease from now on. `None` gives it up: what it guards has ended.
    WishLease { name: String, wish: Option<LeaseWish> },
    /// A proxy on this node reports the requests since its last report, for rollouts and autoscaling.
    Traffic(Vec<(BundleId, Traffic)>),
    /// This node has measured the load of an autoscaled bundle.
    ReportLoad { bundle: BundleId, sample: LoadSample },
    /// The latest time of a schedule that has come. Each core node repeats it until its view shows
    /// that the owner has handled it.
    ReportDue { system: SystemName, name: String, at: Wall },
    /// Get the archives and layers of a bundle before an instance needs them. The reply is `Done` if all
    /// are here, and [`Refusal::ArchiveMissing`] while some are on their way.
    Fetch { bundle: BundleId },
    /// A proxy on this node reports a problem of a bundle.
    Note { bundle: BundleId, what: String },
    /// This node has taken a snapshot, or failed to. Both texts are for people.
    ReportSnapshot { volume: VolumeId, bundle: Option<BundleId>, outcome: Result<String, String> },
}

impl Command {
    /// Gives a named object a value, in place of the one that it has.
    pub fn set<T: Object>(name: &str, value: &T) -> Command {
        let value = Some(codec::encode(value));
        Command::Set { kind: T::KIND.to_owned(), name: name.to_owned(), value }
    }

    /// Deletes a named object, if it is there.
    pub fn delete<T: Object>(name: &str) -> Command {
        Command::Set { kind: T::KIND.to_owned(), name: name.to_owned(), value: None }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Load {
    pub bundle: BundleId,
    pub descriptor: Arc<Descriptor>,
    pub bundle_bytes: u64,
    /// 0 without a configuration.
    pub configuration_bytes: u64,
}

/// Needs two confirmations of the operator: the epoch that they saw, and the future voters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForceMajority {
    /// The epoch of the voters.
    pub epoch: u64,
    pub survivors: Vec<NodeKey>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The change is on the disks of a quorum of voters, and will not be lost.
    Acknowledged {
        /// How many disks have it.
        durability: u32,
    },
    /// Done on this node; it needed no confirmation of others.
    Done,
    /// This node has no quorum and accepts no changes. Nothing was changed.
    Quarantined(Quarantined),
    /// The change is on some disks, but no quorum confirmed it in time: it may take effect or not.
    /// Repeating it with the same request id has no second effect.
    Unknown {
        /// How many disks have it, this node's included.
        durability: u32,
    },
    /// The change has no effect, now or later.
    Refused(Refusal),
}

impl From<&Reply> for Answer {
    fn from(reply: &Reply) -> Answer {
        match reply {
            Reply::Acknowledged { .. } => Answer::Acknowledged,
            Reply::Done => Answer::Done,
            Reply::Quarantined(_) => Answer::Quarantined,
            Reply::Unknown { .. } => Answer::Unknown,
            Reply::Refused(_) => Answer::Refused,
        }
    }
}

/// Why a node accepts no changes, and which members may accept them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Quarantined {
    pub reason: QuarantineReason,
    /// How many voters the node reaches, itself included.
    pub reached: u32,
    /// How many voters there are.
    pub voters: u32,
    /// Members that the client can ask instead.
    pub ask: Vec<NodeKey>,
}

/// Why a command has no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("bundle {} is not loaded", .0.short())]
    NotLoaded(BundleId),
    #[error("bundle {} that affinity names is not loaded", .0.short())]
    AffinityNotLoaded(BundleId),
    #[error("bundle {} still has instances ({instances}), stop them first", bundle.short())]
    StillRunning { bundle: BundleId, instances: u32 },
    #[error("the archive of bundle {} is not on this node", .0.short())]
    ArchiveMissing(BundleId),
    /// A load needs two copies of its archives.
    #[error("no second node has room for the archive of {}", .0.short())]
    NoRoomForArchive(BundleId),
    /// `exclusive = true` with `on-quarantine = keep`: it could run twice.
    #[error("a bundle that is exclusive or has volumes cannot keep running in quarantine")]
    ExclusiveKept,
    #[error(
        "the volume {0} is on this node\nmove all volumes first: conduct node drain NODE --move-volumes"
    )]
    HasVolume(VolumeId),
    #[error("the value takes {bytes} bytes, at most {max} fit into a record")]
    RecordSize { bytes: usize, max: usize },
    #[error("a service has at most {max} instances, {wanted} were asked for")]
    ScaleSize { wanted: u32, max: u32 },
    #[error("node {} is no member", .0.short())]
    NoSuchNode(NodeKey),
    #[error("node {} does not answer", .0.short())]
    NodeSilent(NodeKey),
    #[error("a node cannot remove itself\nask another node, or run on this one: conductd leave")]
    RemovesItself,
    #[error(
        "without node {} too few voters answer for a quorum\nlet it give up its vote first: run \
         conductd leave on that node",
        .0.short()
    )]
    NeededForQuorum(NodeKey),
    #[error("no quorum of the voters answered in time, try again")]
    QuorumSilent,
    #[error(
        "{0}\nchoose another one, or remove what has it; an administrator can take it with: \
         conduct run --take-over"
    )]
    NameTaken(String),
    #[error("another node is getting subnet {0}, try again")]
    SubnetContested(u16),
    #[error(
        "all {0} subnets of the address range are taken\nremove a node that is gone for good, or \
         choose a larger range"
    )]
    NoSubnetLeft(u16),
    #[error("the request id was used for another command")]
    RequestIdReused,
    #[error("{waiting} commands wait for their acknowledgement, try again later")]
    Busy { waiting: usize },
    #[error("this node cannot write its state")]
    DiskFailed,
    #[error("instance {} is not on this node", .0.short())]
    NoSuchInstance(InstanceId),
    #[error("instance {} was given up before it signalled", .0.short())]
    SignalLate(InstanceId),
    /// The confirmations do not match this node's state.
    #[error("the voters are of epoch {epoch}, and the survivors must be among them")]
    NotConfirmed { epoch: u64 },
    #[error("this node reaches a majority, nothing has to be forced")]
    MajorityPresent,
    #[error("this node is already leaving")]
    Departing,
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("a name has 1 to {max} characters")]
    NameSize { max: usize },
    /// A limit that keeps the replicated state small.
    #[error("there are {max} {what} already, which is the most")]
    Full { what: String, max: usize },
    /// With the address of a core node, if one answers.
    #[error(
        "this node is an agent and accepts no changes\nask a core node{}",
        .0.map(|core| format!(": --host {core}")).unwrap_or_default()
    )]
    NoCore(Option<IpAddr>),
    /// A member has not reported a feature that the bundle needs.
    #[error("{0}")]
    NodeTooOld(String),
}
