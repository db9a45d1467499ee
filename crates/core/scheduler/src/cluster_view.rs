//! Node reports, and the cluster view that is built from them: the reachability, capacity and
//! instances of each node.

use std::net::IpAddr;
use std::sync::Arc;

use conduct_model::errors::shorten;
use conduct_model::runtime::{ComponentKind, Disk, ReplicationState, Seed};
use conduct_model::{
    Constraint, InstanceId, NodeKey, ProjectName, Replica, Resources, Roles, SortedMap, SortedSet,
    SpecId, Time, TimeSpan, VolumeCopy, VolumeEpoch, VolumeId, VolumeName,
};
use serde::{Deserialize, Serialize};

use crate::assignment::{
    AssignedInstance, Assignment, ComponentKinds, DesiredState, Location, Phase, REASON_BYTES_MAX,
    ReleaseId, Requirements, SlotContent, Termination, Version, Volume, node_hash,
};
use crate::start_limit::{PREPARATIONS_MAX, STARTS_MAX, StartLimit};

/// The state of an instance as reported by its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportedInstance {
    pub id: InstanceId,
    pub spec: SpecId,
    pub state: InstanceState,
    pub revision: Revision,
    /// Network address of the instance, known once it has started.
    pub address: Option<Arc<Seed>>,
    /// Whether the instance uses a stale secret value and must restart to pick up the current one.
    pub is_outdated: bool,
}

/// Logical timestamp that orders the reports from one node. The highest revision wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Revision {
    /// Generation of the reporting node.
    pub generation: u64,
    /// Counter of the changes that the node has reported in its current generation.
    pub change: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstanceState {
    /// The archives are being fetched and unpacked. No process exists yet.
    Preparing,
    /// The instance is waiting for the start gate. No process exists yet.
    Prepared,
    /// The process is running but has not signaled readiness yet.
    Starting,
    /// The instance has signaled readiness.
    Ready,
    /// The instance was ready, but has reached its spec's limit of failed health checks.
    Unhealthy,
    /// The instance is removed from load balancing and then receives SIGTERM.
    Stopping,
    /// All of the instance's processes have exited.
    Ended(Termination),
}

/// The capacity and capabilities that a node advertises to the scheduler.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Offer {
    pub revision: Revision,
    /// Reason that the node accepts no new instances, or `None` if it accepts them.
    pub closed: Option<ClosedReason>,
    /// Whether the daemon has just started and is still reattaching to running instances. If so,
    /// the node's list of instances may be incomplete.
    pub adopting: bool,
    pub roles: Roles,
    pub kinds: ComponentKinds,
    /// Total resources available for instances.
    pub capacity: Resources,
    /// Capacity that is neither used nor reserved.
    pub free: Resources,
    /// The measured free disk space, which also reflects volumes and images.
    pub free_disk_bytes: Option<u64>,
    /// IP address matched against placement constraints. `None` until the node has reported.
    pub address: Option<IpAddr>,
    pub copies: Copies,
    /// Whether the node is an agent. Set by the voter that stores the agent's report.
    pub is_agent: bool,
    /// The node's platform in OCI notation, such as `linux/amd64`.
    pub platform: String,
    /// The devices that the node has, among those that loaded specs need.
    pub devices: SortedSet<String>,
    /// Up to [`NEARBY_MAX`] nodes that are close enough for replication by default.
    pub nearby: SortedSet<NodeKey>,
}

impl Offer {
    /// Limits unreserved resources to the disk space that is actually free.
    pub fn limit_to_free_disk(&self, free: Resources) -> Resources {
        Resources {
            disk_bytes: free.disk_bytes.min(self.free_disk_bytes.unwrap_or(u64::MAX)),
            ..free
        }
    }

    /// Whether volumes can no longer grow, which they do until 512 MiB or 5% of the disk is left.
    pub fn is_disk_full(&self) -> bool {
        let limit = (self.capacity.disk_bytes / 16).min(576 << 20);
        self.free_disk_bytes.is_some_and(|bytes| bytes < limit)
    }
}

pub const NEARBY_MAX: usize = 32;

/// The volume copies that a node stores or is transferring.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Copies(Arc<SortedMap<ProjectName, SortedMap<VolumeName, CopyStates>>>);

type CopyStates = SortedMap<VolumeEpoch, CopyState>;

/// State of one node's copy of a volume.
///
/// During a volume move, the source node also reports its sending progress with this type. It files
/// that report under the epoch that identifies the destination's copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyState {
    /// The node is still creating or receiving its copy of the volume.
    Incomplete,
    Complete {
        is_full: bool,
        /// Size of the data, rounded down, or 0 until it is measured.
        used_bytes: u64,
    },
    Sending {
        is_final: bool,
    },
    Sent {
        is_final: bool,
    },
    Failed(Arc<str>),
    Deleting,
    /// The copy is the primary or the replica of a replicated volume.
    Replicated(ReplicationState),
}

/// A volume that prevents instances from starting, and the reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeWait {
    pub volume: VolumeId,
    pub problem: VolumeProblem,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeProblem {
    NotCreated,
    /// The volume is being created on, moved to, or restored on the given node.
    Changing(NodeKey),
    /// The last instance that used the volume has not exited yet.
    Stopping,
    /// The volume is in use by the named spec.
    InUse {
        by: Arc<str>,
    },
    NodeDown(NodeKey),
    /// The node that should host the volume does not have the volume's current copy.
    Missing(NodeKey),
    NotRestored,
    /// The volume is being renamed.
    Locked,
    /// A node has a copy of the volume that is newer than any the scheduler knows about.
    UnknownCopy(Location),
    /// The spec also needs the volume `other`, which is on a different node.
    NotColocated {
        other: VolumeName,
    },
    /// The primary is lost, and the replica may be missing acknowledged writes.
    Outdated {
        primary: NodeKey,
        replica: Location,
    },
    /// The given node cannot use its copy of the volume. Includes the reason.
    Unusable(NodeKey, Arc<str>),
    /// The volume is new, and its replica on the given node is not in sync yet.
    Replicating(NodeKey),
    /// The volume is new, and no node can host its replica. Contains the rejection reasons for the
    /// first few nodes.
    NoReplica(Vec<(NodeKey, Rejection)>),
    /// The replica on the given node is being promoted to primary.
    FailingOver(NodeKey),
    /// The replica on `node` can be promoted only after that of `other`, which is in the same group,
    /// has caught up.
    GroupBehind {
        other: VolumeName,
        node: NodeKey,
    },
    /// The data in `copy` may be out of date, because its node has rebooted. This cannot be
    /// verified while `other`, the node with the second copy, is unavailable.
    Unverified {
        copy: Location,
        other: NodeKey,
    },
    /// DRBD reports that the replica has newer data than the primary, which contradicts the
    /// scheduler's records.
    NewerReplica(Location),
    /// `copy` has every acknowledged write, but its node can no longer run DRBD.
    NoDrbd {
        copy: Location,
        is_primary: bool,
        reason: Arc<str>,
    },
    /// The volume belongs to another project, which has removed it.
    NotShared,
}

/// The reason that a node accepts no new instances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ClosedReason {
    CoreOnly,
    /// The node is leaving, shutting down or being force-drained. Its instances stop even if they
    /// cannot run elsewhere.
    Emptying,
    /// The node is draining, so its instances are moved to other nodes where possible.
    Draining,
    Quarantined,
    /// The daemon is still adopting its instances after a restart. See [`Offer::adopting`].
    Adopting,
    DiskFailing,
}

/// The reason that an instance cannot be placed on a node. Only the first failed check is reported.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Rejection {
    Unreachable,
    /// The node's daemon is down but expected to restart.
    Restarting,
    Down,
    /// The node went down repeatedly. It must stay up for a while before instances are placed on it
    /// again.
    Flapping,
    /// The node has not sent a report yet.
    Unreported,
    Closed(ClosedReason),
    Kinds {
        missing: ComponentKinds,
    },
    Roles {
        needed: Roles,
        rule: RoleMatching,
    },
    /// The node already runs the spec's maximum number of instances per node.
    MaxPerNode {
        /// Human-readable spec name.
        name: Arc<str>,
        max_per_node: u32,
    },
    /// The node does not run the spec that the affinity rule requires.
    Affinity {
        name: Arc<str>,
    },
    Insufficient {
        resource: Resource,
        /// Required amount, in the unit of the resource.
        needed: u64,
        free: u64,
    },
    /// The node has reached its instance limit.
    Full {
        instances: u64,
    },
    /// The project has reached its cluster-wide instance limit.
    ProjectFull,
    Constraint(Constraint),
    /// The spec's volumes are on another node.
    VolumeElsewhere,
    /// The node does not have the current copy of the given volume.
    VolumeMissing(VolumeName),
    /// Another instance may still be writing to the given volume.
    VolumeInUse(VolumeName),
    /// The node failed to create a volume.
    VolumeFailed {
        reason: Arc<str>,
    },
    TooManyVolumes,
    /// The node has the wrong type. The two copies of a replicated volume must both be on core
    /// nodes or both be on agents.
    NodeTypeMismatch,
    /// The node already hosts another numbered replica of the same service.
    Sibling {
        name: Arc<str>,
    },
    /// The volume to be moved is already on the node.
    HasVolume,
    /// The node's version does not support a feature that the spec needs.
    TooOld,
    /// The spec's images are not built for the node's platform, which is given.
    Platform(Arc<str>),
    DeviceMissing(Arc<str>),
    /// The node's free capacity is reserved for the failover of the named service.
    Standby(Arc<str>),
    /// The node is too far from the primary of a volume that is replicated by default.
    TooFar,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Resource {
    /// CPU, measured in millicores.
    Cpu,
    /// Memory, measured in bytes.
    Memory,
    /// Disk space, measured in bytes.
    Disk,
}

/// Policy for matching spec roles against node roles.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum RoleMatching {
    /// Roles are informational and do not affect placement.
    #[default]
    Off,
    /// A node must have all of the spec's roles.
    All,
    /// A node must have at least one of the spec's roles.
    Any,
}

// Messages between a project's owner and the nodes that run its instances.

/// An idempotent command from the scheduler to the node that runs an instance. It is resent until
/// that node reports completion.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Order {
    pub project: ProjectName,
    /// Version of the committed assignment that this command is based on. A node rejects the
    /// command if it has seen a later version.
    pub version: Version,
    pub instance: InstanceId,
    pub action: Action,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Admit the instance, then fetch and unpack its archives.
    Prepare {
        spec: SpecId,
        requirements: Arc<Requirements>,
        /// The exact volume copies that the instance must use.
        volumes: SortedMap<VolumeName, VolumeEpoch>,
        replica: Option<Replica>,
    },
    /// Start the process of an instance that holds the start gate.
    Start {
        /// The timestamp that the node sent when it last reported the instance as prepared. The
        /// node compares it with its own clock to reject a start command that arrives too late.
        prepared_at: Time,
        /// The project's running instances, oldest first.
        seeds: Vec<Seed>,
        /// The release whose new secret values the instance gets, if any.
        secrets_release: Option<ReleaseId>,
    },
    /// Remove the instance from load balancing, then stop it.
    Stop {
        /// Overrides the grace period of the instance.
        grace: Option<TimeSpan>,
    },
    /// Report the instance's state without changing it.
    Report,
}

/// Instance status updates that a node sends directly to the node that schedules the project. This
/// is faster than waiting for the status to be replicated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Updates {
    pub revision: Revision,
    /// Node capacity that is neither used nor reserved.
    pub free: Resources,
    pub updates: Vec<Update>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Update {
    pub project: ProjectName,
    pub instance: InstanceId,
    pub report: InstanceReport,
}

/// A node's status report for one instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstanceReport {
    Admitted {
        instance: ReportedInstance,
        /// A timestamp from the node's clock, set while the instance is waiting for its turn to
        /// start. The scheduler echoes it in [`Action::Start`]. If it is too old by then, the
        /// command may have been delayed, so the node rejects it.
        prepared_at: Option<Time>,
        /// The ownership epoch that the node currently accepts scheduler commands from.
        epoch: u64,
    },
    Rejected(Rejection),
    /// The node does not know the instance. If a delayed command for the instance arrives later,
    /// the node will reject it.
    Unknown,
    /// The node has no record of the instance, but it has lost data, so it may have started the
    /// instance and forgotten it. Unlike with `Unknown`, the process may keep running until its
    /// lease expires.
    Orphaned,
    /// The node is still adopting its instances after a daemon restart.
    Adopting,
    /// The node rejected the scheduler's command because the command was based on an outdated
    /// assignment. Holds the newer version that the node has seen.
    Superseded(Version),
}

impl Action {
    /// How long an [`Action::Start`] is valid, counted from when the node reported the instance as
    /// prepared (`prepared_at`). Keeps a delayed command from starting a process much later.
    pub const PREPARED_AGE_MAX: TimeSpan = TimeSpan::secs(1);
}

/// Maximum time from the loss of a daemon until its lease has expired and its instances have
/// stopped.
pub const LEASE_TTL_MAX: TimeSpan = TimeSpan::secs(16);

impl Copies {
    /// Maximum number of volume copies per node. A node lists all of them in a status report, which
    /// must fit in one replicated record.
    const COUNT_MAX: usize = 500;

    pub fn get(&self, copy: &VolumeCopy) -> Option<&CopyState> {
        self.0.get(&copy.volume.project)?.get(&copy.volume.name)?.get(&copy.epoch)
    }

    /// Sets or removes the state of a volume copy. Returns whether the state changed.
    pub fn set(&mut self, copy: &VolumeCopy, state: Option<CopyState>) -> bool {
        if self.get(copy) == state.as_ref() {
            return false;
        }

        let projects = Arc::make_mut(&mut self.0);
        let volumes = projects.entry(copy.volume.project.clone()).or_default();
        let states = volumes.entry(copy.volume.name.clone()).or_default();
        match state {
            Some(state) => states.insert(copy.epoch, state),
            None => states.remove(&copy.epoch),
        };

        volumes.retain(|_, states| !states.is_empty());
        projects.retain(|_, volumes| !volumes.is_empty());
        true
    }

    pub fn iter(&self) -> impl Iterator<Item = (VolumeCopy, &CopyState)> {
        let volumes = self
            .0
            .iter()
            .flat_map(|(project, volumes)| volumes.iter().map(move |entry| (project, entry)));
        volumes.flat_map(|(project, (name, states))| {
            let volume = || VolumeId { project: project.clone(), name: name.clone() };
            states
                .iter()
                .map(move |(&epoch, state)| (VolumeCopy { volume: volume(), epoch }, state))
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.values().flat_map(SortedMap::values).map(SortedMap::len).sum::<usize>()
            >= Copies::COUNT_MAX
    }

    fn states_of(&self, project: &ProjectName, name: &VolumeName) -> Option<&CopyStates> {
        self.0.get(project)?.get(name)
    }

    /// Returns the projects whose volume copies differ between `self` and `other`.
    pub(crate) fn changed_projects(&self, other: &Copies) -> SortedSet<ProjectName> {
        let projects = self.0.keys().chain(other.0.keys());
        projects.filter(|project| self.0.get(*project) != other.0.get(*project)).cloned().collect()
    }
}

impl CopyState {
    pub fn failed(reason: &str) -> CopyState {
        CopyState::Failed(shorten(reason, REASON_BYTES_MAX).into())
    }

    /// Returns whether this copy of the volume is complete enough that an operator may switch the
    /// volume over to it.
    pub fn is_complete(&self) -> bool {
        match self {
            CopyState::Replicated(state) => state.device.disk != Disk::Incomplete,
            _ => self.is_intact(),
        }
    }

    /// Returns whether the volume copy is complete and has no known damage.
    pub fn is_intact(&self) -> bool {
        matches!(self, CopyState::Complete { .. })
            || self.replica_state().is_some_and(|state| state.device.disk == Disk::Whole)
    }

    pub fn is_unverified(&self) -> bool {
        self.replica_state().is_some_and(|state| state.device.disk == Disk::Unverified)
    }

    pub fn has_disk_fault(&self) -> bool {
        self.replica_state().is_some_and(|state| state.device.has_disk_fault())
    }

    pub fn is_full(&self) -> bool {
        matches!(self, CopyState::Complete { is_full: true, .. })
            || self.replica_state().is_some_and(|state| state.is_full)
    }

    pub const fn replica_state(&self) -> Option<&ReplicationState> {
        match self {
            CopyState::Replicated(state) => Some(state),
            _ => None,
        }
    }

    /// Truncates error messages to the length allowed in reports.
    pub fn truncated(self) -> CopyState {
        match self {
            CopyState::Failed(reason) => CopyState::failed(&reason),
            CopyState::Replicated(state) => {
                let [problem, growth_problem] = [state.problem, state.growth_problem]
                    .map(|reason| Some(shorten(&reason?, REASON_BYTES_MAX).into()));
                CopyState::Replicated(ReplicationState { problem, growth_problem, ..state })
            }
            other => other,
        }
    }
}

impl VolumeProblem {
    /// Returns whether the volume problem lasts until an operator intervenes or another node
    /// becomes available, rather than resolving automatically.
    pub const fn is_persistent(&self) -> bool {
        !matches!(
            self,
            VolumeProblem::NotCreated
                | VolumeProblem::Changing(_)
                | VolumeProblem::Stopping
                | VolumeProblem::Replicating(_)
                | VolumeProblem::FailingOver(_)
        )
    }
}

impl InstanceState {
    pub const fn has_process(&self) -> bool {
        !matches!(
            self,
            InstanceState::Preparing | InstanceState::Prepared | InstanceState::Ended(_)
        )
    }

    /// Returns whether the instance counts against its node's capacity.
    pub const fn uses_capacity(&self) -> bool {
        !matches!(self, InstanceState::Ended(_))
    }
}

/// The scheduler's view of all nodes: their reachability, free capacity and instances.
///
/// This node uses one view for all the projects that it schedules, so they never reserve the same
/// capacity twice. Schedulers on different nodes have separate views and can overbook a node. That
/// node then rejects the instance that does not fit.
#[derive(Clone, Debug)]
pub struct ClusterView {
    role_matching: RoleMatching,
    nodes: SortedMap<NodeKey, Node>,
    /// Flapping nodes, ordered by the time at which they become eligible for placement again.
    flapping: SortedSet<(Time, NodeKey)>,
    /// Nodes that an operator has asked to drain. Tracked separately because a node reports itself
    /// as draining only after a delay.
    pub(crate) drain_requests: SortedSet<NodeKey>,
    /// Nodes that have left the cluster or were removed from it.
    pub(crate) departed: SortedSet<NodeKey>,
    /// Factor by which orders are resent less often, because the cluster is overloaded.
    pub(crate) overload_factor: u64,
    pub(crate) start_limit: StartLimit,
    /// Limits the instances that are being prepared before their turn to start.
    pub(crate) prepare_limit: StartLimit,
    /// The last known assignments that have volumes, which other projects may mount.
    pub assignments: SortedMap<ProjectName, Arc<Assignment>>,
    /// For each node, the services that must be able to start there after a volume failover.
    standby: SortedMap<NodeKey, Vec<Standby>>,
    changes: u64,
    new_offers: u64,
    now: Time,
}

/// A claim on the capacity of a node that has a copy of a service's replicated volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Standby {
    pub(crate) spec: SpecId,
    pub(crate) requirements: Arc<Requirements>,
    pub(crate) instances: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeStatus {
    Reachable,
    /// The node is unreachable. It receives no new instances, but its existing instances still
    /// count toward the replica count.
    Unreachable,
    /// The daemon is down but its host responds. Treated like `Unreachable`.
    Restarting,
    /// The node left or was declared down by a quorum. Its instances no longer count as replicas of
    /// their services.
    Down {
        /// Local time at which the down status was first observed.
        since: Time,
    },
}

/// Whether an instance serves requests, as far as the owner can tell. Ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum InstanceStatus {
    Serving,
    /// It was last reported as ready, but its node is unresponsive and not down yet.
    Unknown,
    /// It has not become ready, is stopping or has exited, or its node is down.
    NotServing,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) key: NodeKey,
    pub(crate) hash: u64,
    pub(crate) status: NodeStatus,
    /// Time at which the node last went down.
    down_at: Option<Time>,
    /// Time until which a flapping node is excluded from placement. [`Time::NEVER`] while it is
    /// down.
    pub(crate) flapping_until: Option<Time>,
    /// Time since which the node has been continuously reachable and accepting instances.
    pub(crate) open_since: Option<Time>,
    /// Time at which the node last became reachable.
    pub(crate) returned_at: Option<Time>,
    /// Time since which the node has been neither reachable nor down.
    unresponsive_since: Option<Time>,
    pub(crate) has_reported: bool,
    pub(crate) offer: Offer,
    /// Revision of the last report that listed all of the node's instances.
    last_full_report: Revision,
    pub(crate) instances: SortedMap<InstanceId, ReportedInstance>,
    /// Resources reserved for instances that the node has not reported yet.
    pub(crate) reserved: SortedMap<InstanceId, (SpecId, Resources)>,
    /// Reported free capacity minus reservations.
    pub(crate) free: Resources,
    /// Utilization of the node's scarcest resource, from 0 to [`LOAD_MAX`].
    pub(crate) load: u32,
}

/// Load value of a node that has exhausted at least one resource.
pub(crate) const LOAD_MAX: u32 = 10_000;

/// A node that goes down twice within this window is considered to be flapping.
const FLAPPING_WINDOW: TimeSpan = TimeSpan::secs(60);

/// How long a flapping node must stay up before it receives instances again.
const FLAPPING_COOLDOWN: TimeSpan = TimeSpan::secs(10);

/// How long updates wait for an unresponsive node. A node behind a lossy link can stay unreachable
/// without ever being declared down.
const UPDATE_PAUSE_MAX: TimeSpan = TimeSpan::secs(20);

impl ClusterView {
    pub fn new(role_matching: RoleMatching) -> ClusterView {
        ClusterView {
            role_matching,
            nodes: SortedMap::new(),
            flapping: SortedSet::new(),
            drain_requests: SortedSet::new(),
            departed: SortedSet::new(),
            assignments: SortedMap::new(),
            standby: SortedMap::new(),
            overload_factor: 1,
            start_limit: StartLimit::new(STARTS_MAX),
            prepare_limit: StartLimit::new(PREPARATIONS_MAX),
            changes: 0,
            new_offers: 0,
            now: Time::ZERO,
        }
    }

    /// Returns a counter that increases whenever it is worth retrying instances that could not be
    /// placed.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a counter that increases when a node becomes schedulable or changes its
    /// capabilities. An increase means that failed starts are worth retrying. Changes in free
    /// capacity are not counted: a failed start frees capacity, so it would trigger its own retry.
    pub(crate) const fn new_offers(&self) -> u64 {
        self.new_offers
    }

    pub(crate) const fn role_matching(&self) -> RoleMatching {
        self.role_matching
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Iterates over all nodes, starting at `first` and wrapping around.
    pub(crate) fn nodes_from(&self, first: NodeKey) -> impl Iterator<Item = &Node> {
        self.nodes.range(first..).chain(self.nodes.range(..first)).map(|(_, node)| node)
    }

    pub(crate) fn node(&self, key: &NodeKey) -> Option<&Node> {
        self.nodes.get(key)
    }

    /// Returns the status of `node`, or `None` if the node is unknown.
    pub(crate) fn status(&self, node: &NodeKey) -> Option<NodeStatus> {
        self.nodes.get(node).map(|node| node.status)
    }

    pub(crate) fn is_reachable(&self, node: &NodeKey) -> bool {
        self.status(node) == Some(NodeStatus::Reachable)
    }

    /// Returns whether `node` is down or no longer a member.
    pub(crate) fn is_gone(&self, node: &NodeKey) -> bool {
        matches!(self.status(node), None | Some(NodeStatus::Down { .. }))
    }

    /// Returns whether `node` is being drained. Always false for an unreachable node.
    pub(crate) fn is_draining(&self, node: &NodeKey) -> bool {
        self.is_reachable(node)
            && matches!(
                self.closed_reason(node),
                Some(ClosedReason::Draining | ClosedReason::Emptying)
            )
    }

    pub(crate) fn closed_reason(&self, node: &NodeKey) -> Option<ClosedReason> {
        self.nodes.get(node)?.closed_reason()
    }

    pub(crate) fn instance(
        &self,
        node: &NodeKey,
        instance: InstanceId,
    ) -> Option<&ReportedInstance> {
        self.nodes.get(node)?.instances.get(&instance)
    }

    pub(crate) fn is_ready(&self, assigned: &AssignedInstance) -> bool {
        self.instance_status(assigned) == InstanceStatus::Serving
    }

    pub(crate) fn instance_status(&self, assigned: &AssignedInstance) -> InstanceStatus {
        let reported = self.instance(&assigned.node, assigned.instance);
        let was_ready = assigned.phase == Phase::Running
            && reported.is_some_and(|instance| instance.state == InstanceState::Ready);
        if !was_ready || self.is_gone(&assigned.node) {
            InstanceStatus::NotServing
        } else if self.is_reachable(&assigned.node) {
            InstanceStatus::Serving
        } else {
            InstanceStatus::Unknown
        }
    }

    /// Returns the time until which updates must wait, because a running instance is on a node that
    /// has stopped responding but is not down yet. The instance may still be serving requests, and
    /// an update would stop it before its replacement is ready.
    pub(crate) fn updates_paused_until(&self, now: Time, assignment: &Assignment) -> Option<Time> {
        let running =
            assignment.instances().filter(|(_, assigned)| assigned.phase == Phase::Running);
        let since =
            running.filter_map(|(_, assigned)| self.nodes.get(&assigned.node)?.unresponsive_since);
        since.map(|at| at + UPDATE_PAUSE_MAX).filter(|until| now < *until).max()
    }

    /// Returns all reported copies of a volume, including those on nodes that are down.
    pub(crate) fn copies<'a>(
        &'a self,
        project: &ProjectName,
        name: &VolumeName,
    ) -> impl Iterator<Item = (Location, &'a CopyState)> {
        self.nodes().flat_map(|node| {
            let states = node.offer.copies.states_of(project, name).into_iter().flatten();
            states.map(|(&epoch, state)| (Location { node: node.key, epoch }, state))
        })
    }

    /// Returns the copies of a volume that nodes have reported. Unlike [`ClusterView::copies`],
    /// this ignores an agent's report unless the volume is currently placed on that agent.
    /// Otherwise any agent could make a volume unusable by pretending to have newer data.
    pub(crate) fn trusted_copies<'a>(
        &'a self,
        project: &ProjectName,
        name: &VolumeName,
        current: Option<Location>,
    ) -> impl Iterator<Item = (Location, &'a CopyState)> {
        self.copies(project, name).filter(move |(copy, _)| {
            current.is_some_and(|location| location.node == copy.node) || !self.is_agent(&copy.node)
        })
    }

    pub(crate) fn offers(&self, node: &NodeKey, kind: ComponentKind) -> bool {
        self.nodes.get(node).is_some_and(|node| node.offer.kinds.has(kind))
    }

    pub(crate) fn is_agent(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|node| node.offer.is_agent)
    }

    /// Returns whether two nodes may hold the copies of one volume. They must have the same type,
    /// because after a failover one mounts a file system that the other wrote.
    pub(crate) fn can_pair(&self, one: &NodeKey, other: &NodeKey) -> bool {
        one != other && self.is_agent(one) == self.is_agent(other)
    }

    /// Returns whether another node could hold the replica of a volume on `node`.
    pub(crate) fn has_replication_peer(&self, node: &NodeKey) -> bool {
        self.nodes().any(|other| {
            self.can_pair(node, &other.key) && self.offers(&other.key, ComponentKind::Replica)
        })
    }

    /// Returns the core nodes with DRBD that are close to `node`, even if they are down. A report
    /// from either side is enough, because a restarted daemon has no measurements yet.
    pub(crate) fn nearby_peers(&self, node: &NodeKey) -> impl Iterator<Item = &Node> {
        let is_able =
            |node: &&Node| !node.offer.is_agent && node.offer.kinds.has(ComponentKind::Replica);
        self.nodes.get(node).filter(is_able).into_iter().flat_map(move |own| {
            self.nodes().filter(is_able).filter(move |other| {
                other.key != own.key
                    && !self.departed.contains(&other.key)
                    && (own.offer.nearby.contains(&other.key)
                        || other.offer.nearby.contains(&own.key))
            })
        })
    }

    /// Returns whether `node` has a peer for a replica, and another to replace either of them.
    pub(crate) fn replicates_by_default(&self, node: &NodeKey) -> bool {
        self.nearby_peers(node).nth(1).is_some()
    }

    pub(crate) fn copy(
        &self,
        location: Location,
        project: &ProjectName,
        name: &VolumeName,
    ) -> Option<&CopyState> {
        self.nodes.get(&location.node)?.offer.copies.states_of(project, name)?.get(&location.epoch)
    }

    /// Returns whether the volume copy is intact and its node is reachable.
    pub(crate) fn has_intact_copy(
        &self,
        location: Location,
        project: &ProjectName,
        name: &VolumeName,
    ) -> bool {
        self.is_reachable(&location.node)
            && self.copy(location, project, name).is_some_and(CopyState::is_intact)
    }

    /// Returns whether the volume copy is missing from its node's full report.
    pub(crate) fn is_copy_missing(
        &self,
        location: Location,
        project: &ProjectName,
        name: &VolumeName,
    ) -> bool {
        let node = self.nodes.get(&location.node);
        node.is_some_and(|node| node.has_reported && !node.offer.adopting)
            && self.copy(location, project, name).is_none()
    }

    pub fn set_status(&mut self, now: Time, key: NodeKey, status: NodeStatus) {
        self.update(key, |node| node.set_status(now, status));
        let until = self.nodes.get(&key).and_then(|node| node.flapping_until);
        self.flapping.extend(until.filter(|at| *at < Time::NEVER).map(|at| (at, key)));
    }

    pub(crate) fn external_volume(&self, id: &VolumeId) -> Option<&Volume> {
        self.assignments.get(&id.project)?.volumes.get(&id.name)
    }

    pub(crate) const fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    /// Returns the generation in the node's latest report, or 0 if the node is unknown.
    pub(crate) fn generation(&self, node: &NodeKey) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.offer.revision.generation)
    }

    /// Makes flapping nodes eligible again once their cooldown has expired.
    pub(crate) fn tick(&mut self, now: Time) {
        while self.flapping.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, key)) = self.flapping.pop_first() else {
                return;
            };
            if self.nodes.contains_key(&key) {
                self.update(key, |node| {
                    node.flapping_until = node.flapping_until.filter(|at| *at > now);
                });
            }
        }
    }

    /// Returns when [`ClusterView::tick`] must next be called.
    pub(crate) fn next_due(&self) -> Option<Time> {
        self.flapping.first().map(|(at, _)| *at)
    }

    /// Applies a node's report. Returns the specs whose instances changed.
    pub fn apply_report(
        &mut self,
        key: NodeKey,
        offer: &Offer,
        instances: &[ReportedInstance],
    ) -> SortedSet<SpecId> {
        let known = self.nodes.get(&key);
        if known.is_some_and(|node| offer.revision < node.offer.revision) {
            return SortedSet::new();
        }

        self.update(key, |node| {
            node.has_reported = true;
            node.offer.clone_from(offer);
            if !offer.adopting {
                node.last_full_report = offer.revision;
            }
        });

        let reported: SortedSet<InstanceId> =
            instances.iter().map(|instance| instance.id).collect();
        let known = self.nodes.get(&key).into_iter().flat_map(|node| node.instances.keys());
        // A node that is still adopting omits the instances that it has not found yet.
        let gone = known.filter(|id| !offer.adopting && !reported.contains(id));
        let mut changed = SortedSet::new();
        for id in gone.copied().collect::<Vec<_>>() {
            changed.extend(self.remove_instance(key, id));
        }

        for instance in instances {
            changed.extend(self.upsert_instance(key, instance));
        }
        changed
    }

    /// Applies the incremental updates that a node sends between full reports.
    pub(crate) fn update_instances(&mut self, key: NodeKey, updates: &Updates) {
        self.update(key, |node| {
            if updates.revision >= node.offer.revision {
                node.offer.revision = updates.revision;
                node.offer.free = updates.free;
            }
        });

        for update in &updates.updates {
            match &update.report {
                InstanceReport::Admitted { instance, .. } => {
                    // Ignore late updates for instances that a newer report dropped. Nothing would
                    // remove them again.
                    if !self.nodes.get(&key).is_some_and(|node| node.has_dropped(instance)) {
                        self.upsert_instance(key, instance);
                    }
                }
                InstanceReport::Unknown | InstanceReport::Orphaned => {
                    self.remove_instance(key, update.instance);
                }
                InstanceReport::Rejected(_)
                | InstanceReport::Adopting
                | InstanceReport::Superseded(_) => {}
            }
        }
    }

    pub(crate) fn standby(&self, node: &NodeKey) -> &[Standby] {
        self.standby.get(node).map_or(&[], Vec::as_slice)
    }

    /// Returns whether one of the two nodes that `claim` applies to is unreachable or draining.
    pub(crate) fn may_fail_over(&self, claim: &Standby) -> bool {
        self.standby.iter().any(|(node, claims)| {
            claims.iter().any(|other| other.spec == claim.spec)
                && (!self.is_reachable(node) || self.is_draining(node))
        })
    }

    /// Recomputes the capacity that a project reserves for failovers. Returns whether it changed.
    ///
    /// The primary's node is included. Otherwise other instances from a failed node could take the
    /// capacity while the replica is being promoted.
    pub fn update_standby(&mut self, project: &ProjectName, loaded: Option<&DesiredState>) -> bool {
        let mut before = Vec::new();
        self.standby.retain(|node, claims| {
            let own = claims.extract_if(.., |claim| claim.requirements.project.name == *project);
            before.extend(own.map(|claim| (*node, claim)));
            !claims.is_empty()
        });

        let mut after = Vec::new();
        if let Some((assignment, loaded)) = self.assignments.get(project).zip(loaded) {
            for (spec, desired) in loaded {
                let spec = *spec;
                let requirements = Arc::clone(&desired.requirements);
                let nodes = requirements.volumes.local.iter().find_map(|used| {
                    let volume = assignment.volumes.get(&used.name)?;
                    Some([volume.current?.node, volume.replica.as_ref()?.copy?.node])
                });
                let slots = assignment.specs.get(&spec).into_iter();
                let slots = slots.flat_map(|entry| entry.slots.values());
                let completed = slots.filter(|slot| slot.content == SlotContent::Completed).count();
                let count = assignment.requested(spec, &desired.loads).map_or(0, |own| own.count);
                let scale = count.min(requirements.max_per_node) as usize;
                let claim =
                    Standby { spec, requirements, instances: scale.saturating_sub(completed) };
                if claim.instances > 0 && !claim.requirements.lifecycle.runs_once() {
                    after.extend(nodes.into_iter().flatten().map(|node| (node, claim.clone())));
                }
            }
        }

        after.sort_by_key(|(node, _)| *node);
        let has_changed = before != after;
        self.changes += u64::from(has_changed);
        for (node, claim) in after {
            self.standby.entry(node).or_default().push(claim);
        }
        has_changed
    }

    pub(crate) fn set_drain_requests(&mut self, nodes: SortedSet<NodeKey>) {
        self.changes += u64::from(!self.drain_requests.is_subset(&nodes));
        self.drain_requests = nodes;
    }

    /// Removes a node that is no longer a member.
    pub(crate) fn remove_node(&mut self, key: &NodeKey) {
        if let Some(node) = self.nodes.remove(key) {
            self.changes += node.instances.len() as u64;
        }
    }

    /// Reserves capacity for an instance until the node's own report includes it.
    pub fn reserve(
        &mut self,
        key: NodeKey,
        instance: InstanceId,
        spec: SpecId,
        resources: Resources,
    ) {
        if let Some(node) = self.nodes.get_mut(&key)
            && !node.instances.contains_key(&instance)
        {
            node.reserved.entry(instance).or_insert((spec, resources));
            node.refresh();
        }
    }

    /// Releases the capacity reserved for an instance, if any.
    pub(crate) fn release(&mut self, key: &NodeKey, instance: InstanceId) {
        if let Some(node) = self.nodes.get_mut(key)
            && node.reserved.remove(&instance).is_some()
        {
            node.refresh();
            self.changes += 1;
        }
    }

    /// Stores an instance's reported status, unless the report is stale. Returns the instance's
    /// spec ID if the status was stored.
    fn upsert_instance(&mut self, key: NodeKey, instance: &ReportedInstance) -> Option<SpecId> {
        let node = self.nodes.get_mut(&key)?;
        let known = node.instances.get(&instance.id);
        if known.is_some_and(|known| known.revision >= instance.revision) {
            return None;
        }

        node.instances.insert(instance.id, instance.clone());
        self.release(&key, instance.id);
        self.changes += 1;
        Some(instance.spec)
    }

    fn remove_instance(&mut self, key: NodeKey, instance: InstanceId) -> Option<SpecId> {
        let removed = self.nodes.get_mut(&key)?.instances.remove(&instance)?;
        self.changes += 1;
        Some(removed.spec)
    }

    /// Applies `change` to a node, then updates its derived state and the change counters.
    fn update(&mut self, key: NodeKey, change: impl FnOnce(&mut Node)) {
        let node = self.nodes.entry(key).or_insert_with(|| Node::new(key));
        let offered = |node: &Node| {
            let Offer { kinds, capacity, roles, devices, nearby, .. } = &node.offer;
            node.is_schedulable()
                .then(|| (*kinds, *capacity, roles.clone(), devices.clone(), nearby.clone()))
        };

        let before = offered(node);
        change(node);
        node.refresh();
        let after = offered(node);

        node.open_since = after.is_some().then_some(node.open_since.unwrap_or(self.now));
        self.new_offers += u64::from(after.is_some() && after != before);
        self.changes += 1;
    }
}

impl Node {
    fn new(key: NodeKey) -> Node {
        Node {
            key,
            hash: node_hash(&key),
            status: NodeStatus::Reachable,
            down_at: None,
            flapping_until: None,
            open_since: None,
            returned_at: None,
            unresponsive_since: None,
            has_reported: false,
            offer: Offer::default(),
            last_full_report: Revision::default(),
            instances: SortedMap::new(),
            reserved: SortedMap::new(),
            free: Resources::default(),
            load: 0,
        }
    }

    /// Updates the node's status. A repeated `Down` keeps the original timestamp.
    fn set_status(&mut self, now: Time, status: NodeStatus) {
        let was_down = matches!(self.status, NodeStatus::Down { .. });
        if let NodeStatus::Down { since } = status {
            if was_down {
                return;
            }
            let is_flapping = self.down_at.is_some_and(|at| since.since(at) < FLAPPING_WINDOW);
            self.flapping_until = is_flapping.then_some(Time::NEVER);
            self.down_at = Some(since);
        } else if was_down && self.flapping_until.is_some() {
            self.flapping_until = Some(now + FLAPPING_COOLDOWN);
        }

        let is_new = self.returned_at.is_none() || self.status != status;
        if is_new && status == NodeStatus::Reachable {
            self.returned_at = Some(now);
        }
        let is_unresponsive = matches!(status, NodeStatus::Unreachable | NodeStatus::Restarting);
        self.unresponsive_since = is_unresponsive.then(|| self.unresponsive_since.unwrap_or(now));
        self.status = status;
    }

    pub(crate) fn closed_reason(&self) -> Option<ClosedReason> {
        let adopting = self.offer.adopting.then_some(ClosedReason::Adopting);
        self.offer.closed.or(adopting)
    }

    /// Returns whether the node currently accepts new instances.
    fn is_schedulable(&self) -> bool {
        self.has_reported
            && self.closed_reason().is_none()
            && self.flapping_until.is_none()
            && self.status == NodeStatus::Reachable
    }

    /// Returns whether the instance was already gone at the node's last full report.
    fn has_dropped(&self, instance: &ReportedInstance) -> bool {
        instance.revision <= self.last_full_report && !self.instances.contains_key(&instance.id)
    }

    /// Recomputes the node's free capacity and load from its reported capacity and the pending
    /// reservations.
    fn refresh(&mut self) {
        let reserved = self.reserved.values().map(|(_, resources)| resources);
        let reserved = reserved.fold(Resources::default(), |sum, one| sum.saturating_add(one));
        self.free = self.offer.free.saturating_sub(&reserved);
        self.load = self.compute_load();
    }

    /// Returns the utilization of the node's scarcest resource.
    fn compute_load(&self) -> u32 {
        let utilization = |capacity: u64, free: u64| {
            let unit = (capacity / u64::from(LOAD_MAX)).max(1);
            (capacity.saturating_sub(free) / unit).min(u64::from(LOAD_MAX)) as u32
        };
        let capacity = &self.offer.capacity;
        let free = &self.free;
        utilization(capacity.cpu_millis, free.cpu_millis)
            .max(utilization(capacity.memory_bytes, free.memory_bytes))
            .max(utilization(capacity.disk_bytes, free.disk_bytes))
    }
}
