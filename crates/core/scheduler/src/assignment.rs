//! What is desired of a system, and what its owner decided for it.
//!
//! One owner at a time writes the assignment of a system, as a whole, and a later version replaces
//! an earlier one. It says what should run where; what does run is in the reports of the nodes.

use std::fmt;
use std::sync::Arc;

use conduct_model::runtime::{ComponentKind, Standing};
use conduct_model::{
    BundleId, Constraint, Digest, InstanceId, NodeKey, RequestId, Resources, Restart, Roles,
    RolloutPlan, SecretName, SortedMap, SortedSet, Span, Spread, Strategy, System, VolumeEpoch,
    VolumeName, VolumeUse, Wall,
};
use serde::{Deserialize, Serialize};

use crate::quotas::{Excess, QuotaState};

/// What one instance of a bundle needs and how it is treated. Fixed with the bundle.
///
/// Orders carry it. A node of another version does not understand an order if a field was added or
/// removed here, so such a change needs a new variant of `Action`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Requirements {
    /// What people call the bundle.
    pub name: Arc<str>,
    /// One owner decides for all versions of a system, but each has its own start gate.
    pub system: System,
    /// What one instance takes.
    pub resources: Resources,
    pub roles: Roles,
    /// The kinds of all its components.
    pub kinds: ComponentKinds,
    pub max_per_node: u32,
    /// Never more instances than desired, not even across a cut. True for all bundles with volumes.
    pub exclusive: bool,
    /// From the start of its process to its start signal.
    pub start_timeout: Span,
    /// From SIGTERM to SIGKILL.
    pub stop_grace: Span,
    pub restart: Restart,
    pub constraints: Vec<Constraint>,
    pub volumes: Vec<VolumeUse>,
    /// NFS and CIFS volumes whose writers the scheduler limits. They tie no instance to a node.
    pub remote_volumes: Vec<VolumeUse>,
    /// Its instances have no lease: a node without a quorum keeps them running, and restarts them.
    pub keeps_running: bool,
    /// Whether its instances have no files or ports that tie them to their node.
    pub can_overlap: bool,
    pub spread: Spread,
}

/// A set of [`ComponentKind`]s.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct ComponentKinds(u8);

/// What users want of one loaded bundle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Desired {
    pub requirements: Arc<Requirements>,
    /// How many instances, with all offsets counted.
    pub scale: u32,
    /// Only on nodes where this bundle runs.
    pub affinity: Option<BundleId>,
    /// Differs whenever somebody sets the scale: then failures are forgiven, and completed
    /// instances run again.
    pub request: u64,
    /// Differs whenever somebody sets one of its secrets: then failed starts are forgiven.
    pub secrets: u64,
    /// What an instance may use beyond its reservation. Quotas count it.
    pub burst: Resources,
    /// The services of its project that it calls.
    pub depends_on: Arc<[String]>,
    /// Those of them that need not be ready before it starts.
    pub starts_after: Arc<[String]>,
}

/// The desired state of one system: an entry for each of its loaded bundles.
pub type DesiredState = SortedMap<BundleId, Desired>;

/// One term of ownership of one system. Orders of earlier epochs are refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Epoch {
    /// One more than the highest that the owner had seen when it claimed the system.
    pub number: u64,
    /// Tells apart two nodes that claimed the same number.
    pub owner: NodeKey,
}

/// A decision of an owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Version {
    pub epoch: Epoch,
    /// Counts the owner's decisions from 1.
    pub sequence: u64,
}

/// A place for one instance of a bundle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SlotId {
    pub bundle: BundleId,
    /// The lowest free number is taken first.
    pub number: u32,
}

/// Everything decided for one system.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    pub version: Version,
    pub bundles: SortedMap<BundleId, BundleAssignment>,
    pub volumes: SortedMap<VolumeName, Volume>,
    /// The present rollout, or the last one.
    pub rollout: Option<Rollout>,
    /// By the name of the schedule.
    pub schedules: SortedMap<String, Runs>,
    /// `None` unless a quota limits the system.
    pub quota: Option<QuotaState>,
    pub stranded: Vec<Stranded>,
    /// The instances that this decision stops or gives up. It may reach a node although no quorum ever
    /// gets it, so nodes stop these instances only on an order, or on a later decision.
    pub unconfirmed: Vec<InstanceId>,
    /// From the first apply until the project is removed.
    pub project: Option<Project>,
}

/// How far the present or last apply of a project is, and the scales that applies have set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Project {
    pub apply: ApplyId,
    pub stage: ApplyStage,
    pub releases: SortedMap<BundleId, Planned>,
    /// The versions to go back to. `None` for a new secret.
    pub secrets_before: SortedMap<SecretName, Option<RequestId>>,
    /// The latest rollouts, oldest first. Only the last one can be without a result.
    pub steps: Vec<ProjectStep>,
    /// Counts the scales and rollouts, which get their ids from it.
    pub changes: u64,
}

/// Orders the applies of a project.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ApplyId {
    pub number: u64,
    pub request: RequestId,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApplyStage {
    Applying,
    RollingBack(ApplyFailure),
    Ended(ApplyResult),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApplyResult {
    Succeeded,
    RolledBack(ApplyFailure),
    /// The project has not gone back: the client did not want that, or an old release fails too.
    Failed(ApplyFailure),
    /// A later apply has taken over.
    Superseded,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApplyFailure {
    Service {
        name: String,
        release: BundleId,
        cause: Box<ServiceFailure>,
    },
    SecretLost(SecretName),
    /// The nodes that had the request failed before a quorum had it.
    RecordLost,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServiceFailure {
    Rollout(RolloutFailure),
    Ended(Termination),
    NoRoom,
    /// The service `by`, which the release leaves running, cannot share this volume.
    VolumeInUse {
        volume: VolumeName,
        by: String,
    },
}

/// One release of a project.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Planned {
    /// It counts in place of the record of the scale, until a client sets that again.
    pub scale: u32,
    /// [`Desired::request`] of that record, and what counts in its place.
    pub based_on: u64,
    pub request: u64,
    /// When the apply began.
    pub scale_before: u32,
    /// [`Desired::secrets`] that its instances have.
    pub secrets: u64,
    /// The apply has replaced its instances for the sake of a secret.
    pub is_restarted: bool,
    pub progress: Progress,
    /// Rollouts to it that have failed on the way back.
    pub failed_tries: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Progress {
    /// For the services that it depends on, or for another rollout.
    Waiting,
    /// By a rollout.
    Replacing,
    Starting,
    /// Others may begin. It is watched for a moment longer.
    Ready,
    Done,
}

/// A rollout that is part of an apply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProjectStep {
    pub id: RequestId,
    /// The apply that it was begun for.
    pub apply: ApplyId,
    pub request: RolloutRequest,
    /// Of the new release afterwards, before autoscaling.
    pub scale: u32,
    /// The project no longer wants it.
    pub is_aborted: bool,
    pub result: Option<RolloutResult>,
}

/// What a client asks for. It stays as the history of the service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RolloutRequest {
    /// The name of both bundles.
    pub service: String,
    /// `None` if no release runs. Equal to `new` for a restart.
    pub old: Option<BundleId>,
    pub new: BundleId,
    /// The releases that earlier rollouts may put in the place of `old`.
    pub successors: Vec<BundleId>,
    /// `None` keeps the scale of the old release.
    pub scale: Option<u32>,
    pub plan: RolloutPlan,
    /// It waits for other rollouts of its system. Otherwise they make it fail.
    pub is_queued: bool,
    /// Orders the requests of a system.
    pub number: u64,
    pub by: String,
    pub at: Wall,
    /// It is part of an apply, and has no records.
    pub is_step: bool,
}

/// An instance that was replaced because its node is down, and that may still run there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stranded {
    pub bundle: BundleId,
    pub assigned: Assigned,
    /// Of its node, when that was declared down.
    pub generation: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rollout {
    /// Of its request.
    pub id: RequestId,
    pub service: String,
    /// `None` if no release ran. Equal to `new` for a restart.
    pub old: Option<BundleId>,
    pub new: BundleId,
    /// Of the new release at the end.
    pub scale: u32,
    /// How many instances were ready at the beginning, at most `scale`.
    pub capacity: u32,
    /// How many new instances must become ready: `scale`, less those that the old release lacked too.
    pub goal: u32,
    pub plan: RolloutPlan,
    pub stage: Stage,
    /// The most new instances that were ready together in the stage `Rolling`.
    pub replaced: u32,
    pub is_paused: bool,
    /// The highest [`Assigned::since`] at the beginning.
    pub since: u64,
    /// The number of the last command that it has obeyed.
    pub commands: u32,
    /// As in [`Desired::request`], of the old and of the new release at the beginning.
    pub requests: [u64; 2],
    /// The rollouts before it. A new owner may not know their results yet.
    pub earlier: Vec<RequestId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// Steps count from 0.
    Canary {
        step: u8,
    },
    /// The new instances start, and get no requests.
    Standby,
    Rolling,
    /// All new instances are ready, and the old release can still take over at once.
    Monitoring,
    RollingBack(RolloutFailure),
    Ended(RolloutResult),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutResult {
    Succeeded,
    RolledBack(RolloutFailure),
    /// It never began.
    Refused {
        running: RequestId,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutFailure {
    Ended {
        instance: InstanceId,
        node: NodeKey,
        termination: Termination,
    },
    Unhealthy {
        instance: InstanceId,
        node: NodeKey,
    },
    /// Rates are in hundredths of a percent.
    Errors {
        requests: u64,
        success: u32,
        old_success: Option<u32>,
    },
    Slow {
        p99: Span,
        old_p99: Option<Span>,
    },
    Deadline,
    Aborted,
    ScaleChanged,
    Unloaded,
}

/// What is decided for one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Volume {
    /// The copy that instances use. `None` before the volume was created, and after its removal.
    pub present: Option<Location>,
    pub size_bytes: Option<u64>,
    pub operation: Option<Operation>,
    /// Changes with each request that is handled.
    pub revision: u64,
    /// The last request that was handled.
    pub request: Option<RequestId>,
    /// Why the last request or operation had no effect.
    pub failure: Option<VolumeFailure>,
    /// Its first restore has not succeeded yet, so it must not be created empty.
    pub awaits_restore: bool,
    /// The highest number of an epoch that an owner has made or accepted.
    pub last_number: u32,
    /// Copies that nodes have to delete, the oldest first.
    pub obsolete: Vec<VolumeEpoch>,
    pub mirror: Option<Mirror>,
    /// Only its first start waits for a mirror. One after a restore does not, since nodes may be lost.
    pub has_had_mirror: bool,
}

/// The second copy of a mirrored volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Mirror {
    /// `None` while no node can take it.
    pub copy: Option<Location>,
    pub standing: Standing,
    /// Changes whenever the connection of the copies must begin anew. 0 while there is none.
    pub link: u64,
    /// The first mirror of a volume needs only the blocks that the primary has ever written. Both copies
    /// get this number when they are set up. It is dropped when that mirror is current, or given up.
    pub seed: Option<u64>,
    pub switch: Option<Switch>,
    pub next_size_bytes: Option<u64>,
    /// The last node that could not keep the copy, and why.
    pub failure: Option<(NodeKey, Arc<str>)>,
}

/// The primary of a mirrored volume is on its way to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Switch {
    pub to: NodeKey,
    /// The mirror is there and current: instances are stopped, and none starts.
    pub is_final: bool,
    /// All have ended, and the primary is told to write out what they have not synced, and to step down.
    pub is_unmounting: bool,
}

/// Where a copy of a volume is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Location {
    pub node: NodeKey,
    pub epoch: VolumeEpoch,
}

/// The way to another present copy. Volumes that move together have the same target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Operation {
    pub kind: OperationKind,
    pub target: Location,
    pub size_bytes: Option<u64>,
    /// The first pass is over: instances are stopped, and none starts.
    pub is_final: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OperationKind {
    Create,
    Move,
    Restore { snapshot: Arc<str> },
    UseCopy,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeFailure {
    /// An operation of this volume is under way.
    Busy(VolumeName),
    Exists,
    NotCreated,
    /// By the bundle with this name.
    InUse(Arc<str>),
    /// The bundle with this name is stopped, and an instance may still run.
    Stopping(Arc<str>),
    NoSuchCopy(VolumeEpoch),
    /// With the reasons against the first few nodes.
    NoNode(Vec<(NodeKey, Arc<str>)>),
    NodeDown(NodeKey),
    /// The node could not do its part, for this reason.
    Node(NodeKey, Arc<str>),
    Cancelled,
    /// This volume has a copy that may be newer than the present one.
    UnknownCopy(VolumeName),
    Quota(Excess),
    /// A mirrored volume cannot become smaller.
    Shrinks,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeDecision {
    Began(OperationKind, NodeKey),
    /// The new copy is the present one.
    Finished(OperationKind, NodeKey),
    Failed(VolumeFailure),
    CopyDeleted(VolumeEpoch),
    Removed,
    /// This node gets a new mirror.
    Mirroring(NodeKey),
    /// The mirror on this node is current.
    InSync(NodeKey),
    Outdated(NodeKey),
    /// The mirror on this node is the primary now.
    Promoted(NodeKey),
    Grown,
    Unmirrored,
}

/// What is decided for one bundle, and what went wrong with it lately.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BundleAssignment {
    /// By number.
    pub slots: SortedMap<u32, Slot>,
    /// As in [`Desired::request`]: another one begins anew.
    pub request: u64,
    /// Since the last start that succeeded.
    pub failed_starts: u32,
    /// Where the last of them failed, the latest last.
    pub failed_on: Vec<NodeKey>,
    pub last_failure: Option<Termination>,
    /// How many instances fit on no node.
    pub missing: u32,
    /// How many instances were started in place of one that failed.
    pub restarts: u64,
    /// Whether any instance has become ready.
    pub is_established: bool,
    /// It counts until somebody sets the scale.
    pub autoscaled: Option<Autoscaled>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Slot {
    pub content: Content,
    /// How many instances of this slot in a row became ready and ended soon after their start. It
    /// decides the restart delay, and whether another node is tried.
    pub quick_ends: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Content {
    /// The next instance waits for its restart delay or for a node.
    Empty {
        /// Where the last instance of this slot ran: the archive is on its disk.
        last_node: NodeKey,
        /// How long the next instance waits after this decision. If another owner takes over
        /// meanwhile, it waits for the whole time once more.
        delay: Span,
    },
    Assigned(Assigned),
    /// Its instance finished its work, or was a job and ended in any way. It runs again when somebody
    /// sets the scale.
    Completed,
}

/// An instance and its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assigned {
    pub node: NodeKey,
    pub instance: InstanceId,
    pub phase: Phase,
    /// Rises with the decisions that place an instance or let it start: the newest instance is
    /// stopped first.
    pub since: u64,
    /// An instance on another node takes its place: it no longer counts, and ends when enough others
    /// are ready.
    pub moving: bool,
}

/// How far an owner has let an instance go.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// Its node prepares it.
    Pending,
    /// It holds the start gate of its system: no other instance may start. It may not have a
    /// process yet.
    HoldsGate,
    /// Its time to start is over and its node is silent: it counts, without the start gate.
    Overdue,
    /// It signalled that it is ready.
    Running,
    Stopping(StopReason),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StopReason {
    ScaledDown,
    Unloaded,
    /// Its node is drained, or the cluster is rebalanced.
    Moved,
    /// Its health check failed too often; another takes its place.
    Unhealthy,
    /// It waited to start when its bundle was found in a crash loop.
    CrashLoop,
    /// It did not signal in time, and its node did not say so.
    Overdue,
    /// One of its secrets has changed; another takes its place.
    Outdated,
    /// One of its volumes is moved or restored; another takes its place afterwards.
    VolumeChanges,
    /// A rollout restarts its bundle.
    Restarted,
    /// It was slow to start, and an instance of a working release needs the start gate.
    Preempted,
    /// It is a scheduled job that has run for too long.
    TimeLimit,
    /// It is a scheduled job that an operator stops.
    Cancelled,
}

/// The last decision of the autoscaler.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Autoscaled {
    pub from: u32,
    pub scale: u32,
    /// `None` if the scale was outside of the limits.
    pub load: Option<Load>,
}

/// Both numbers are thousandths.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Load {
    pub metric: Metric,
    pub total: u64,
    /// For each instance.
    pub target: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Metric {
    Cpu,
    Requests,
    Query,
    /// The nodes that can run a global service.
    Nodes,
}

/// What is decided for one schedule.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Runs {
    /// The latest time of the cron expression that was handled.
    pub last_due: Wall,
    /// The same for `Schedule::triggered_at`.
    pub last_trigger: Wall,
    /// Oldest first.
    pub runs: Vec<Run>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Counts from 1.
    pub number: u32,
    pub due: Wall,
    pub job: BundleId,
    pub failed_attempts: u32,
    /// Of the present or last attempt.
    pub instance: Option<InstanceId>,
    pub state: RunState,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RunState {
    Active,
    Succeeded {
        lasted: Span,
    },
    Failed {
        cause: Cause,
        lasted: Span,
    },
    TimedOut,
    Cancelled,
    /// An earlier run had not ended.
    Skipped,
    /// The cluster could not start it in time.
    Missed,
}

/// How an instance ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Termination {
    pub cause: Cause,
    /// Whether it had signalled that it is ready.
    pub was_ready: bool,
    /// Whether its daemon was away for a part of its start: a signal may have been lost.
    pub daemon_away: bool,
    /// From the start of its process to its end.
    pub lasted: Span,
}

/// What ended an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Cause {
    Exited(i32),
    /// A signal that this node did not send.
    Killed(i32),
    OutOfMemory,
    /// It did not signal in time, and was killed for that.
    StartTimedOut,
    /// It could not be fetched, unpacked or launched.
    NotLaunched(Arc<str>),
    Stopped,
    /// Its daemon was away, or had no quorum, for the time of a lease.
    LeaseEnded,
    /// It is gone and nobody knows how, as after a reboot.
    Lost,
    /// Its archive was damaged on its node, which fetches another copy.
    ArchiveDamaged,
    /// It was killed because it exceeded its `disk-space`.
    OutOfDisk,
    /// Its node was paused or slow between the order and the start, so the order may be out of date.
    OrderExpired,
    /// Its machine shut down.
    Shutdown,
    /// The disk of its node failed during its start, so no other node could learn that it is ready.
    DiskFailing,
}

/// What follows from a [`Termination`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// It did its work and is left alone.
    Completed,
    FailedStart,
    /// It failed after it had been ready, or through no fault of its bundle.
    Failed,
    /// It is not to blame: it starts again at once. This is a restart, but no failure.
    Interrupted,
}

impl Requirements {
    /// Of something that needs only room.
    pub(crate) fn only(resources: Resources) -> Requirements {
        let name = || "volume".parse().expect("it is a name");
        Requirements {
            name: "volume".into(),
            system: System { name: name(), version: name() },
            resources,
            roles: Roles::new(),
            kinds: ComponentKinds::default(),
            max_per_node: u32::MAX,
            exclusive: false,
            start_timeout: Span::ZERO,
            stop_grace: Span::ZERO,
            restart: Restart::default(),
            constraints: Vec::new(),
            volumes: Vec::new(),
            remote_volumes: Vec::new(),
            keeps_running: false,
            can_overlap: true,
            spread: Spread::default(),
        }
    }

    /// Its name in its project, if it is named as the services of a project are.
    pub fn service(&self) -> Option<&str> {
        self.system.service_of(&self.name)
    }

    /// Whether the instances of two services should be on different nodes.
    pub(crate) fn is_apart_from(&self, other: &Requirements) -> bool {
        let names = |one: &Requirements, other: &Requirements| {
            one.spread.apart_from.iter().any(|name| **name == *other.name)
        };
        let is_same_group = self.spread.group.is_some() && self.spread.group == other.spread.group;
        self.name != other.name && (is_same_group || names(self, other) || names(other, self))
    }

    pub fn volume(&self, name: &VolumeName) -> Option<&VolumeUse> {
        self.volumes.iter().find(|it| it.name == *name)
    }

    /// A volume that keeps instances of the two bundles from running at the same time.
    pub fn conflict(&self, other: &Requirements) -> Option<&VolumeName> {
        let conflicts = |own: &VolumeUse, others: &[VolumeUse]| {
            others.iter().any(|used| {
                used.name == own.name
                    && !own.access.is_compatible(&self.name, &used.access, &other.name)
            })
        };
        let local = self.volumes.iter().find(|own| conflicts(own, &other.volumes));
        let remote =
            || self.remote_volumes.iter().find(|own| conflicts(own, &other.remote_volumes));
        let found = local.or_else(remote);
        found.filter(|_| self.system.name == other.system.name).map(|it| &it.name)
    }
}

impl Project {
    pub(crate) const STEPS_MAX: usize = 4;

    pub(crate) const fn new(apply: ApplyId) -> Project {
        Project {
            apply,
            stage: ApplyStage::Applying,
            releases: SortedMap::new(),
            secrets_before: SortedMap::new(),
            steps: Vec::new(),
            changes: 0,
        }
    }

    /// The rollout that is under way.
    pub fn step(&self) -> Option<&ProjectStep> {
        self.steps.last().filter(|it| it.result.is_none())
    }

    /// A release or a secret takes half the bytes of a slot, a step those of four.
    fn slots_taken(&self) -> usize {
        (self.releases.len() + self.secrets_before.len()).div_ceil(2) + 4 * (self.steps.len() + 1)
    }
}

impl Planned {
    /// It changes nothing yet. `recorded` is [`Desired::request`] of the record.
    pub(crate) const fn new(desired: &Desired, recorded: u64) -> Planned {
        Planned {
            scale: desired.scale,
            based_on: recorded,
            request: desired.request,
            scale_before: desired.scale,
            secrets: desired.secrets,
            is_restarted: false,
            progress: Progress::Waiting,
            failed_tries: 0,
        }
    }

    /// A node without any record of the scale may only lack it so far.
    pub(crate) const fn is_in_force(&self, recorded: u64) -> bool {
        recorded == self.based_on || recorded == 0
    }
}

impl Rollout {
    pub(crate) const EARLIER_MAX: usize = 8;

    /// Plans have at most so many steps.
    pub const STEPS_MAX: usize = 20;

    pub const fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended(_))
    }

    pub fn is_restart(&self) -> bool {
        self.old == Some(self.new)
    }

    /// The share of the requests that the new release gets. `None`: all instances get equal shares.
    pub fn new_percent(&self) -> Option<u8> {
        match (&self.stage, &self.plan.strategy) {
            (Stage::Canary { step }, Strategy::Canary { steps, .. }) => {
                steps.get(usize::from(*step)).copied()
            }
            (Stage::Monitoring, Strategy::BlueGreen) => Some(100),
            (
                Stage::Standby
                | Stage::RollingBack(RolloutFailure::Errors { .. } | RolloutFailure::Slow { .. }),
                _,
            ) => Some(0),
            // Until the rolling update, the old release has all its instances.
            (Stage::RollingBack(_), _) if self.replaced == 0 && !self.is_restart() => Some(0),
            _ => None,
        }
    }

    /// Goes back, unless it does so already or has ended.
    pub(crate) fn fail(&mut self, failure: RolloutFailure) {
        if !matches!(self.stage, Stage::RollingBack(_) | Stage::Ended(_)) {
            (self.stage, self.is_paused) = (Stage::RollingBack(failure), false);
        }
    }
}

impl Volume {
    pub(crate) const OBSOLETE_MAX: usize = 8;

    /// Where the volume is once its operation has finished.
    pub fn future(&self) -> Option<Location> {
        self.operation.as_ref().map(|it| it.target).or(self.present)
    }

    /// The node that sends the volume, while it moves.
    pub(crate) fn source(&self) -> Option<NodeKey> {
        let is_moving = self.operation.as_ref().is_some_and(|it| it.kind == OperationKind::Move);
        self.present.filter(|_| is_moving).map(|it| it.node)
    }

    /// Whether the entry is only kept until the copies are deleted.
    pub const fn is_removed(&self) -> bool {
        self.present.is_none()
            && self.operation.is_none()
            && self.failure.is_none()
            && !self.awaits_restore
    }
}

impl Mirror {
    pub(crate) const WHY_BYTES_MAX: usize = 120;

    /// A primary that has lost its mirror meanwhile keeps its place: it may have written more.
    pub(crate) fn is_unmounting(&self) -> bool {
        self.standing == Standing::Current && self.switch.is_some_and(|it| it.is_unmounting)
    }

    /// The primary goes on alone, until a node gets a new copy.
    pub(crate) fn take_copy(&mut self) -> Option<Location> {
        // The primary no longer knows what an empty copy lacks, once it has sent anything.
        self.seed = self.seed.filter(|_| self.standing == Standing::Blank);
        (self.standing, self.link) = (Standing::Blank, 0);
        self.copy.take()
    }
}

impl VolumeFailure {
    pub(crate) fn no_node(rejections: Vec<(NodeKey, impl fmt::Display)>) -> VolumeFailure {
        const NODES_MAX: usize = 3;
        const BYTES_MAX: usize = 80;
        let first = rejections.into_iter().take(NODES_MAX);
        let texts = first.map(|(node, why)| (node, shortened(&why.to_string(), BYTES_MAX)));
        VolumeFailure::NoNode(texts.collect())
    }
}

/// Reasons travel in every report and every assignment.
pub(crate) const WHY_BYTES_MAX: usize = 200;

pub(crate) fn shortened(text: &str, bytes_max: usize) -> Arc<str> {
    const CUT: &str = " …";
    match text.len() > bytes_max {
        true => format!("{}{CUT}", &text[..text.floor_char_boundary(bytes_max - CUT.len())]).into(),
        false => text.into(),
    }
}

impl ComponentKinds {
    pub const fn has(self, kind: ComponentKind) -> bool {
        self.0 & (1 << kind as u8) != 0
    }

    /// Those of `needed` that are not in this set.
    pub const fn lacking(self, needed: ComponentKinds) -> ComponentKinds {
        ComponentKinds(needed.0 & !self.0)
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl FromIterator<ComponentKind> for ComponentKinds {
    fn from_iter<I: IntoIterator<Item = ComponentKind>>(kinds: I) -> ComponentKinds {
        let bits = kinds.into_iter().map(|kind| 1 << kind as u8);
        ComponentKinds(bits.fold(0, |all, bit| all | bit))
    }
}

impl fmt::Debug for ComponentKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = ComponentKind::ALL.iter().filter(|kind| self.has(**kind));
        f.debug_set().entries(kinds).finish()
    }
}

/// The tools that these kinds need: `runc and no Docker engine`, after "has no".
impl fmt::Display for ComponentKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = ComponentKind::ALL.into_iter().filter(|kind| self.has(*kind));
        let mut tools: Vec<&str> = kinds.map(ComponentKind::tool).collect();
        tools.dedup();
        f.write_str(&tools.join(" and no "))
    }
}

impl Epoch {
    /// Records are ordered by it and a part of the owner's key, in one word.
    pub const NUMBER_MAX: u64 = (1 << 40) - 1;

    /// A number further above what is known was made up, to leave none for later owners.
    pub const JUMP_MAX: u64 = 1 << 20;

    /// How far the word of one voter or node takes a candidate at once. Less than a voter accepts,
    /// so what one of them made up does not take it beyond what the others promise.
    pub(crate) const FOLLOW_MAX: u64 = Epoch::JUMP_MAX / 2;

    /// The epoch that `owner` claims when `highest` is the highest that it has seen.
    pub(crate) fn after(highest: Option<Epoch>, owner: NodeKey) -> Epoch {
        Epoch { number: highest.map_or(0, |epoch| epoch.number).saturating_add(1), owner }
    }

    /// This epoch if it is likely, else one of `me` as far as is followed at once: that one is
    /// nobody's and keeps nobody waiting.
    pub(crate) fn followed(self, known: Option<Epoch>, me: NodeKey) -> Epoch {
        match self.is_likely(known, Epoch::FOLLOW_MAX) {
            true => self,
            false => Epoch::furthest(known, Epoch::FOLLOW_MAX, me),
        }
    }

    /// The furthest that `owner` gets at once. Whoever claims more and asks again gets there in a
    /// few steps, as an honest node must that followed a lie.
    pub fn furthest(known: Option<Epoch>, jump: u64, owner: NodeKey) -> Epoch {
        let known = known.map_or(0, |epoch| epoch.number);
        let number = known.saturating_add(jump).min(Epoch::NUMBER_MAX);
        Epoch { number, owner }
    }

    /// Whether this may come after `known` by at most `jump` owners.
    pub fn is_likely(&self, known: Option<Epoch>, jump: u64) -> bool {
        let known = known.map_or(0, |epoch| epoch.number);
        self.number <= Epoch::NUMBER_MAX && self.number.saturating_sub(known) <= jump
    }
}

impl Version {
    /// One decision a millisecond for thousands of years.
    const SEQUENCE_MAX: u64 = 1 << 48;

    /// Whether an owner can have come this far.
    pub const fn is_sound(&self) -> bool {
        self.epoch.number <= Epoch::NUMBER_MAX && self.sequence <= Version::SEQUENCE_MAX
    }

    /// The next decision of the same owner.
    pub(crate) const fn next(self) -> Version {
        Version { epoch: self.epoch, sequence: self.sequence.saturating_add(1) }
    }
}

impl Assigned {
    /// Whether it counts towards the scale.
    pub const fn counts(&self) -> bool {
        !self.moving && !self.is_stopping()
    }

    pub const fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping(_))
    }
}

impl Slot {
    pub const fn assigned(&self) -> Option<&Assigned> {
        match &self.content {
            Content::Assigned(assigned) => Some(assigned),
            Content::Empty { .. } | Content::Completed => None,
        }
    }
}

impl BundleAssignment {
    /// After this many failed starts in a row a bundle is in a crash loop.
    pub(crate) const FAILED_STARTS_MAX: u32 = 3;

    /// The entry of a bundle without its slots takes as many bytes as this many slots.
    pub(crate) const OVERHEAD_SLOTS: usize = 2;

    /// Whether the bundle is started only now and then, because its starts failed.
    pub const fn is_crash_loop(&self) -> bool {
        self.failed_starts >= BundleAssignment::FAILED_STARTS_MAX
    }

    /// All nodes show such an error, until an owner takes it back.
    pub(crate) const fn has_error(&self) -> bool {
        self.is_crash_loop() || self.missing > 0
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &Assigned> {
        self.slots.values().filter_map(Slot::assigned)
    }

    /// Whether nothing would be lost without it.
    pub(crate) fn is_void(&self) -> bool {
        self.slots.is_empty()
            && self.missing == 0
            && self.restarts == 0
            && self.autoscaled.is_none()
    }
}

impl Assignment {
    /// At most this many slots per system, and each bundle counts as two more. The assignment has to
    /// fit into one record, whatever happens to its instances.
    pub const SLOTS_MAX: usize = 1_024;

    /// At most this many volumes per system, for the same reason.
    pub const VOLUMES_MAX: usize = 64;

    pub const fn empty(version: Version) -> Assignment {
        Assignment {
            version,
            bundles: SortedMap::new(),
            volumes: SortedMap::new(),
            rollout: None,
            schedules: SortedMap::new(),
            quota: None,
            stranded: Vec::new(),
            unconfirmed: Vec::new(),
            project: None,
        }
    }

    /// The scale that an apply has given a bundle, with its [`Desired::request`], unless a client has
    /// set another one since. `recorded` is the request of the record.
    pub fn planned(&self, bundle: BundleId, recorded: u64) -> Option<(u32, u64)> {
        let planned = self.project.as_ref()?.releases.get(&bundle)?;
        planned.is_in_force(recorded).then_some((planned.scale, planned.request))
    }

    /// What the records say, with the scales of applies.
    pub fn requested(&self, mut recorded: DesiredState) -> DesiredState {
        for (bundle, it) in recorded.iter_mut().filter(|_| self.project.is_some()) {
            (it.scale, it.request) =
                self.planned(*bundle, it.request).unwrap_or((it.scale, it.request));
        }
        recorded
    }

    pub fn is_applying(&self) -> bool {
        self.project.as_ref().is_some_and(|it| !matches!(it.stage, ApplyStage::Ended(_)))
    }

    /// The scale of a bundle after autoscaling, with the active runs of schedules. The arguments are
    /// those of [`Desired`].
    pub fn scale(&self, bundle: BundleId, scale: u32, request: u64) -> u32 {
        let runs = self.active_runs().filter(|it| it.job == bundle).count() as u32;
        let autoscaled = self.autoscaled(bundle, request).filter(|_| scale > 0);
        autoscaled.map_or(scale, |it| it.scale).saturating_add(runs)
    }

    /// The last decision of the autoscaler since this request for a scale.
    pub fn autoscaled(&self, bundle: BundleId, request: u64) -> Option<Autoscaled> {
        self.bundles.get(&bundle).filter(|it| it.request == request)?.autoscaled
    }

    /// Whether a rollout of this service is under way.
    pub(crate) fn rolls_out(&self, service: &str) -> bool {
        self.rollout.as_ref().is_some_and(|it| it.service == service && !it.has_ended())
    }

    pub(crate) fn active_runs(&self) -> impl Iterator<Item = &Run> {
        self.schedules.values().flat_map(Runs::active)
    }

    /// Whether it has slots, an error, volumes, a project, a share of a quota, or a rollout or run that has not
    /// ended. Then it needs an owner, and must not be removed.
    pub fn is_in_use(&self) -> bool {
        self.rollout.as_ref().is_some_and(|it| !it.has_ended())
            || !self.volumes.is_empty()
            || self.project.is_some()
            || !self.stranded.is_empty()
            || !self.unconfirmed.is_empty()
            || self.active_runs().next().is_some()
            || self.quota.as_ref().is_some_and(|it| *it != QuotaState::default())
            || self.bundles.values().any(|bundle| !bundle.slots.is_empty() || bundle.has_error())
    }

    /// How many of [`Assignment::SLOTS_MAX`] are taken. The run of a job takes as many bytes as two slots.
    pub(crate) fn slots_taken(&self) -> usize {
        let bundles = self.bundles.values();
        let runs = self.schedules.values().map(|it| 2 * it.runs.len());
        bundles
            .map(|bundle| BundleAssignment::OVERHEAD_SLOTS + bundle.slots.len())
            .chain(runs)
            .chain([self.stranded.len()])
            .chain(self.quota.as_ref().map(QuotaState::slots_taken))
            .chain(self.project.as_ref().map(Project::slots_taken))
            .sum()
    }

    pub(crate) fn slot(&self, id: SlotId) -> Option<&Slot> {
        self.bundles.get(&id.bundle)?.slots.get(&id.number)
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = (SlotId, &Slot)> {
        self.bundles.iter().flat_map(|(bundle, it)| {
            let slots = it.slots.iter();
            slots.map(|(number, slot)| (SlotId { bundle: *bundle, number: *number }, slot))
        })
    }

    /// Every instance, with its slot.
    pub fn instances(&self) -> impl Iterator<Item = (SlotId, &Assigned)> {
        self.slots().filter_map(|(id, slot)| Some((id, slot.assigned()?)))
    }

    pub fn find(&self, instance: InstanceId) -> Option<(SlotId, &Assigned)> {
        self.instances().find(|(_, assigned)| assigned.instance == instance)
    }

    /// The instances that may run if this decision holds.
    pub(crate) fn wanted(&self) -> SortedSet<InstanceId> {
        let assigned = self.instances().map(|(_, it)| it).filter(|it| !it.is_stopping());
        let all = assigned.chain(self.stranded.iter().map(|it| &it.assigned));
        all.map(|it| it.instance).collect()
    }

    /// The bundle and the node of an instance, also of one whose node is down.
    pub fn home_of(&self, instance: InstanceId) -> Option<(BundleId, NodeKey)> {
        let in_slot = self.find(instance).map(|(id, it)| (id.bundle, it.node));
        let stranded = || self.stranded.iter().find(|it| it.assigned.instance == instance);
        in_slot.or_else(|| stranded().map(|it| (it.bundle, it.assigned.node)))
    }

    /// The instances that may run, whether this decision holds or not. A node ends all others.
    pub fn tolerated(&self) -> SortedSet<InstanceId> {
        let mut all = self.wanted();
        all.extend(&self.unconfirmed);
        all
    }
}

impl Cause {
    /// The same with a reason of at most [`WHY_BYTES_MAX`].
    pub fn shortened(self) -> Cause {
        match self {
            Cause::NotLaunched(why) => Cause::NotLaunched(shortened(&why, WHY_BYTES_MAX)),
            cause => cause,
        }
    }
}

impl Termination {
    pub(crate) const fn outcome(&self, restart: Restart) -> Outcome {
        match self.cause {
            Cause::Stopped
            | Cause::LeaseEnded
            | Cause::OrderExpired
            | Cause::DiskFailing
            | Cause::Lost
            | Cause::Shutdown => Outcome::Interrupted,
            Cause::ArchiveDamaged => Outcome::Failed,
            _ if self.daemon_away && !self.was_ready => Outcome::Interrupted,
            Cause::Exited(0 | 143) | Cause::Killed(15)
                if self.was_ready && !matches!(restart, Restart::Always) =>
            {
                Outcome::Completed
            }
            _ if self.was_ready => Outcome::Failed,
            _ => Outcome::FailedStart,
        }
    }

    /// Whether the instance has done its work, and is not started again.
    pub const fn is_completion(&self, restart: Restart) -> bool {
        matches!(self.outcome(restart), Outcome::Completed)
    }

    pub(crate) fn shortened(self) -> Termination {
        Termination { cause: self.cause.shortened(), ..self }
    }
}

/// Spreads a number over all 64 bits (the finalizer of splitmix64). Ties are broken by hashes and
/// not by chance, so that every node computes the same.
pub(crate) const fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Numbers that follow from a seed, and that another seed does not repeat.
#[derive(Clone, Debug)]
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) const fn draw(&mut self) -> u64 {
        self.0 = mix(self.0);
        self.0
    }
}

/// A key is a digest already.
pub(crate) fn hash_of_node(node: &NodeKey) -> u64 {
    first_bytes(node.digest())
}

pub(crate) fn first_bytes(digest: &Digest) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_bytes()[..8]);
    u64::from_be_bytes(first)
}
