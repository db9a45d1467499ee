//! A project's desired state, and its assignment: the record of which instances should run on which
//! nodes.
//!
//! Only the project's current owner node writes the assignment, and each version fully replaces the
//! previous one. What is actually running is tracked separately, in node reports.

use std::fmt;
use std::sync::Arc;

use conduct_model::errors::shorten;
pub use conduct_model::runtime::ReleaseId;
use conduct_model::runtime::{ComponentKind, Hardware, Holes, Lifecycle, SyncState, VolumeUses};
use conduct_model::{
    Digest, InstanceId, NodeKey, PlacementRules, Replica, RequestCounts, RequestId, Resources,
    Restart, RolloutPlan, SecretName, SortedMap, SortedSet, SpecId, Strategy, TimeSpan,
    VersionedProject, VolumeEpoch, VolumeId, VolumeName, VolumeUse, WallTime, mix,
};
use serde::{Deserialize, Serialize};

/// Resource requirements and scheduling policy for each instance of a spec. Immutable for a given
/// spec.
///
/// The scheduler sends this struct to nodes as part of its commands. Adding or removing a field
/// would break decoding on nodes that run another version, so such a change needs a new `Action`
/// variant. The embedded structs that are marked `extensible` can gain fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Requirements {
    /// Human-readable spec name.
    pub name: Arc<str>,
    /// The name and version of the spec's project. One node schedules all versions of a project.
    /// Instances of the same version start one at a time, but different versions can start in
    /// parallel.
    pub project: VersionedProject,
    /// Resources reserved per instance.
    pub resources: Resources,
    #[serde(with = "conduct_model::extensible")]
    pub placement: PlacementRules,
    /// Node capabilities, such as container runtimes, that the spec needs.
    pub kinds: ComponentKinds,
    pub max_per_node: u32,
    /// Whether the desired replica count must never be exceeded, even during a network partition.
    /// True for all specs with volumes.
    pub exclusive: bool,
    /// Maximum time between launching the process and its readiness signal.
    pub start_timeout: TimeSpan,
    /// Grace period between SIGTERM and SIGKILL.
    pub stop_grace: TimeSpan,
    #[serde(with = "conduct_model::extensible")]
    pub lifecycle: Lifecycle,
    #[serde(with = "conduct_model::extensible")]
    pub volumes: VolumeUses,
    /// Whether instances run without a lease, so that a node that loses quorum keeps running and
    /// restarting them.
    pub keeps_running: bool,
    /// The service name within the project. `None` for plain bundles and one-off jobs.
    pub service: Option<Arc<str>>,
    pub hardware: Hardware,
    /// Whether a replica must stay on its node to keep its anonymous volumes.
    pub has_anonymous_volumes: bool,
}

/// A set of node capabilities ([`ComponentKind`]s), such as container runtimes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct ComponentKinds(u8);

/// The desired state of one loaded spec.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DesiredSpec {
    pub requirements: Arc<Requirements>,
    /// The records that keep the spec loaded, oldest first.
    pub loads: Vec<LoadId>,
    /// The count that a client or a deployment has set. See [`Assignment::apply_scales`].
    pub requested: u32,
    /// How many instances should run now, given autoscaling, cron runs and rollouts.
    pub scale: u32,
    /// Restricts placement to nodes that run the given spec.
    pub affinity: Option<SpecId>,
    /// Whether a node may exceed [`Requirements::max_per_node`] by one, for a rolling restart.
    pub is_surging: bool,
    /// The spec's secrets, each with its current version if it is set. When a version changes, the
    /// count of failed starts is reset, because the new value may fix the failure.
    pub secrets: Vec<(SecretName, Option<RequestId>)>,
    /// Services in the same project that this spec depends on.
    pub depends_on: Arc<[String]>,
    /// Subset of `depends_on` that only has to be started, not ready, before this spec starts.
    pub starts_after: Arc<[String]>,
}

/// Identifies one load of a spec.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LoadId {
    pub writer: u64,
    pub version: u64,
}

/// The replica count that a client or a deployment has set for a spec.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scale {
    pub count: u32,
    pub affinity: Option<SpecId>,
    /// The oldest and the newest load of the spec. The count applies only while one of them exists, so
    /// a spec that is unloaded and loaded again starts without instances. Later loads never evict the
    /// oldest, and an earlier unload that arrives late does not remove the newest.
    pub loads: [LoadId; 2],
    /// Orders the changes to the project's counts.
    pub revision: u64,
}

/// A client's scale request that the owner has applied, kept to recognize retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AppliedScale {
    pub request: RequestId,
    pub at: WallTime,
    /// The [`spec_hash`] of the spec and of its affinity.
    pub spec: u64,
    pub affinity: Option<u64>,
    pub change: ScaleChange,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ScaleChange {
    To(u32),
    By(i32),
}

/// The desired state of one project: an entry for each of its loaded specs.
pub type DesiredState = SortedMap<SpecId, DesiredSpec>;

/// A period in which one node is in charge of scheduling a project, like a term in Raft. Nodes
/// reject scheduler commands from earlier epochs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Epoch {
    /// Epoch number. A node that runs for election as a project's owner uses the highest number it
    /// has seen, plus one.
    pub number: u64,
    /// The node that ran for election in this epoch. Breaks ties between epochs with the same
    /// number.
    pub owner: NodeKey,
}

/// Version of an assignment, which identifies one decision by an owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Version {
    pub epoch: Epoch,
    /// Sequence number of the scheduling decision within the owner's epoch, starting at 1.
    pub sequence: u64,
}

/// Identifies a slot, which holds at most one instance of a spec at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SlotId {
    pub spec: SpecId,
    /// Slot number within the spec. The lowest free number is allocated first.
    pub number: u32,
}

/// The replicated scheduling state of one project, as decided by its owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    pub version: Version,
    pub specs: SortedMap<SpecId, SpecAssignment>,
    pub volumes: SortedMap<VolumeName, Volume>,
    /// The rollouts in progress, at most one per service. The last entry is the most recently
    /// started rollout, which is kept after it finishes.
    pub rollouts: Vec<Rollout>,
    /// History of scheduled job runs, keyed by schedule name.
    pub schedules: SortedMap<String, Runs>,
    pub stranded: Vec<StrandedInstance>,
    /// Instances that are stopped or abandoned as of this version of the assignment. The decision
    /// is not final until a quorum has persisted the version. Nodes therefore keep these instances
    /// running until they receive a stop command or a later version.
    pub unconfirmed: Vec<InstanceId>,
    /// Deployment state. Set from the first deployment until the project is removed.
    pub deployment: Option<Deployment>,
    /// The replicas that have no instance, keyed by service name and sorted by number.
    pub idle_replicas: SortedMap<String, Vec<IdleReplica>>,
    /// Recent scale requests, oldest first.
    pub applied_scales: Vec<AppliedScale>,
}

/// What a replica's last instance has left behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IdleReplica {
    pub replica: Replica,
    pub node: NodeKey,
    /// Hash of the instance's spec ID.
    pub spec: u64,
    pub slot: u32,
    /// Whether the instance had anonymous volumes.
    pub has_volumes: bool,
    /// Exit status of the instance, if it was stopped on request.
    pub stop_status: Option<u8>,
}

/// A request to replace a service's containers instead of restarting them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recreate {
    /// Number of the release that made the request. Set when that release is admitted.
    pub release_number: u64,
    /// Whether to replace the anonymous volumes too.
    pub renews_volumes: bool,
}

/// Progress of a project's current or most recent deployment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Deployment {
    pub release: ReleaseId,
    /// The records and results of the latest releases before `release`, oldest first.
    pub earlier: Vec<(RequestId, DeploymentResult)>,
    pub stage: DeploymentStage,
    pub specs: SortedMap<SpecId, PlannedSpec>,
    /// Whether the deployment's secret versions become the current ones. Set when it finishes
    /// without having started a rollback.
    pub commits_secrets: bool,
    /// The rollouts in progress and the most recently finished ones, oldest first.
    pub steps: Vec<DeploymentStep>,
    /// Whether a deployment has succeeded since the project was created or last taken down. Until
    /// then, a failed deployment has nothing to roll back to.
    pub has_served: bool,
    /// Grace periods that replace those of the named services while the deployment is applied.
    pub stop_timeouts: SortedMap<String, TimeSpan>,
    /// Counter from which the IDs of rollouts are derived.
    pub changes: u64,
    /// The releases that are being monitored, or will be once they are deployed.
    pub watches: SortedMap<ReleaseId, Watch>,
    /// The replicas that had anonymous volumes when the deployment started, with their service and
    /// node. A rollback returns to those volumes.
    pub previous_replicas: Vec<(String, Replica, NodeKey)>,
    pub restore: Option<DataRestore>,
}

/// Where the earlier contents of a volume are stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DataSource {
    /// The volume's snapshot with this time.
    Snapshot(Arc<str>),
    /// A copy of the volume that a restore has replaced.
    Copy(VolumeEpoch),
}

/// The restore with which a rollback of code and data begins. The project controller and the volume
/// controller take turns to advance it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataRestore {
    pub sources: SortedMap<VolumeName, DataSource>,
    pub stage: RestoreStage,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RestoreStage {
    Requested,
    /// New copies of the volumes are being built, while the services keep running.
    Copying,
    Stopping,
    /// All services have stopped. The volumes switch together once nothing else uses them.
    Stopped,
    /// The volumes have switched. Contains the copies that they used before.
    Done(SortedMap<VolumeName, DataSource>),
    /// No volume has changed.
    Failed(VolumeName, VolumeFailure),
}

/// The monitoring state of one release.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Watch {
    /// Traffic before the deployment, keyed by a hash of the route's name.
    pub baseline: SortedMap<u32, RequestCounts>,
    pub crashes: SortedMap<SpecId, u32>,
    pub verdict: Option<Verdict>,
    /// The services that replaced a running version, and so are not expected to complete.
    pub long_running: SortedSet<SpecId>,
}

/// The result of monitoring a release after its deployment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Verdict {
    Passed,
    /// Monitoring was inconclusive, because later releases replaced all changes, a service was
    /// stopped, or an outage lasted too long.
    Cancelled,
    Failed {
        failure: DeploymentFailure,
        /// Why the release cannot be rolled back.
        obstacle: Option<String>,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DeploymentStage {
    Applying,
    RollingBack(DeploymentFailure),
    Ended(DeploymentResult),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DeploymentResult {
    Succeeded,
    RolledBack(DeploymentFailure),
    /// The deployment failed and was not rolled back, because it was the first one, the client
    /// disabled rollback, or an old spec failed too.
    Failed(DeploymentFailure),
    /// A later deployment replaced this one.
    Superseded,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DeploymentFailure {
    Service {
        name: String,
        spec: SpecId,
        cause: Box<ServiceFailure>,
    },
    SecretLost(SecretName),
    /// The deployment request was lost: the nodes that stored it failed before it was replicated to
    /// a quorum.
    RecordLost,
    Aborted,
    /// The error rate of a route rose after the deployment.
    Errors {
        route: String,
        before: RequestCounts,
        after: RequestCounts,
    },
    /// The snapshot before the release could not be taken, for the given reason.
    Snapshot(Arc<str>),
    Restore(VolumeId, VolumeFailure),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServiceFailure {
    Rollout(RolloutFailure),
    Ended(Termination),
    NoCapacity,
    /// The volume is in use by the service `by`, which cannot share it and is not stopped by this
    /// deployment.
    VolumeInUse {
        volume: VolumeName,
        by: String,
    },
    /// The service crashed repeatedly after the deployment.
    Crashes {
        count: u32,
        last: RolloutFailure,
    },
    VolumeNodeDown {
        volume: VolumeName,
        node: NodeKey,
    },
    /// A one-off copy of the service has the volume.
    VolumeUsedByJob(VolumeName),
}

/// Deployment progress of one spec.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedSpec {
    /// Scale at the start of the deployment, restored on rollback.
    pub previous_scale: u32,
    /// Fingerprint of the secret versions ([`DesiredSpec::secrets`]) that the running instances
    /// were started with.
    pub secrets: u64,
    /// The deployment whose secret versions new instances get, until those versions
    /// become the current ones. `None` if the instances get the current versions.
    pub secrets_release: Option<ReleaseId>,
    /// Whether the deployment restarted the instances because a secret changed.
    pub is_restarted: bool,
    /// The last restart request that was carried out (`ProjectService::restart`).
    pub restart: u64,
    pub recreate: Option<Recreate>,
    pub progress: Progress,
    /// Number of failed attempts to roll back to this spec.
    pub failed_rollbacks: u8,
    pub job: Option<StartedJob>,
}

/// A job, such as a migration, that deployments must not interrupt while it runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StartedJob {
    /// Number of the release that started the job.
    pub release: u64,
    pub timeout: TimeSpan,
    /// Whether the job has timed out or was aborted, so that deployments may stop it.
    pub is_abandoned: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Progress {
    /// The service is waiting for its dependencies or for another rollout.
    Waiting,
    /// A rollout is replacing the service's instances.
    Replacing,
    Starting,
    /// The service is ready and its dependents may start, but it is still monitored for early
    /// crashes.
    Ready,
    Done,
}

/// A rollout that is part of a deployment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeploymentStep {
    pub id: RequestId,
    /// The deployment that started this rollout.
    pub release: ReleaseId,
    pub request: RolloutRequest,
    /// Scale of the new spec after the rollout, before autoscaling.
    pub scale: u32,
    /// Whether the project controller has aborted this rollout.
    pub is_aborted: bool,
    pub result: Option<RolloutResult>,
}

/// A client's request for a rollout. Retained as part of the service's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RolloutRequest {
    /// Service name, shared by the old and new specs.
    pub service: String,
    /// Spec to replace, or `None` if none is running. Equal to `new` for a restart.
    pub old: Option<SpecId>,
    pub new: SpecId,
    /// Compatible specs of the rollouts queued ahead of this one. By the time this rollout starts,
    /// one of them may have replaced `old`, and this rollout must then replace that spec instead.
    pub successors: Vec<SpecId>,
    /// Target scale. `None` keeps the scale of the old spec.
    pub scale: Option<u32>,
    pub plan: RolloutPlan,
    /// Whether to wait for other rollouts in the same project instead of failing.
    pub is_queued: bool,
    /// Sequence number that orders the rollout requests of a project.
    pub number: u64,
    pub by: String,
    pub at: WallTime,
    /// Whether the rollout is a step of a deployment. Such a rollout has no replicated request
    /// record of its own.
    pub is_step: bool,
}

/// An instance that was replaced because its node is down, but that may still be running there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StrandedInstance {
    pub spec: SpecId,
    pub assigned: AssignedInstance,
    /// Generation of the node when it was declared down.
    pub generation: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rollout {
    /// ID of the rollout request.
    pub id: RequestId,
    pub service: String,
    /// Spec being replaced, or `None` if none was running. Equal to `new` for a restart.
    pub old: Option<SpecId>,
    pub new: SpecId,
    /// Target scale of the new spec.
    pub scale: u32,
    /// Number of instances that were ready when the rollout started, capped at `scale`.
    pub capacity: u32,
    /// Number of new instances that must become ready. Normally `scale`, but if the old spec was
    /// short of ready instances when the rollout started, that shortfall is subtracted.
    pub goal: u32,
    pub plan: RolloutPlan,
    pub stage: Stage,
    /// Peak number of new instances that were ready simultaneously during the `Rolling` stage.
    pub replaced: u32,
    pub is_paused: bool,
    /// Logical timestamp ([`AssignedInstance::since`]) of the newest instance that existed when the
    /// rollout started. A rolling restart treats instances with a later timestamp as already
    /// replaced.
    pub since: u64,
    /// Sequence number of the last rollout command that was applied.
    pub commands: u32,
    /// The [`Scale::revision`] of the old and the new spec when the rollout started. If either
    /// changes, the service was scaled during the rollout.
    pub revisions: [Option<u64>; 2],
    /// IDs of recently finished rollouts, which must not run again. After a scheduler failover, the
    /// new owner node may see their requests before their results, and would otherwise treat them
    /// as pending.
    pub earlier: Vec<RequestId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// The new spec receives a share of the traffic. `step` is the zero-based index of the canary
    /// step.
    Canary {
        step: u8,
    },
    /// The new instances are starting and receive no traffic.
    Standby,
    Rolling,
    /// All new instances are ready, and an immediate rollback to the old spec is still possible.
    Monitoring,
    RollingBack(RolloutFailure),
    Ended(RolloutResult),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutResult {
    Succeeded,
    RolledBack(RolloutFailure),
    /// The rollout never started because another one was running.
    Rejected {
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
    /// The success rate of the new spec was too low. Rates are in hundredths of a percent.
    Errors {
        requests: u64,
        success: u32,
        old_success: Option<u32>,
    },
    Slow {
        p99: TimeSpan,
        old_p99: Option<TimeSpan>,
    },
    Deadline,
    Aborted,
    ScaleChanged,
    Unloaded,
}

/// The state of one volume in an assignment.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Volume {
    /// The copy of the volume that instances use. `None` before the volume is created and after it
    /// is removed.
    pub current: Option<Location>,
    pub size_bytes: Option<u64>,
    pub operation: Option<Operation>,
    /// Revision that changes with every handled volume request.
    pub revision: u64,
    /// ID of the last handled volume request.
    pub request: Option<RequestId>,
    /// Reason that the last request or operation failed.
    pub failure: Option<VolumeFailure>,
    /// Whether the volume is still waiting for its initial restore. Until that succeeds, the volume
    /// must not be created empty.
    pub awaits_restore: bool,
    /// Whether the volume is being copied to a new name. No instance may start, because its writes
    /// would be lost.
    pub is_locked: bool,
    /// Highest volume epoch number that an owner has issued or accepted.
    pub last_number: u32,
    /// Volume copies that nodes must delete, oldest first.
    pub obsolete: Vec<VolumeEpoch>,
    pub replica: Option<VolumeReplica>,
    /// Whether the volume has ever had an in-sync replica. If so, instances can start without
    /// waiting for a replica. This also applies after a restore, when there may be no node left to
    /// host one.
    pub has_had_replica: bool,
    /// Epoch at which the volume was created. It distinguishes its snapshots from those of a removed
    /// volume with the same name. `None` if it began with a restore, and so continues that history.
    pub origin: Option<VolumeEpoch>,
    pub single_copy: Option<SingleCopy>,
    /// Whether the data originates from an import.
    pub is_imported: bool,
    pub initialization: Initialization,
}

/// Progress of a database's first start on a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Initialization {
    /// A database has become ready on the volume, or the volume was restored.
    #[default]
    Done,
    Pending,
    /// A database was stopped before it first became ready, so data may be missing.
    Interrupted,
}

/// The reason that a volume is not replicated by default.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SingleCopy {
    Declared,
    /// Numbered replicas replicate their own data.
    Numbered,
    NoDrbd,
    TooFewNodes,
    /// A service also mounts the given volume, which cannot fail over. This is recorded even if
    /// the volume got a replica before that service was deployed.
    Pinned(VolumeName),
    /// The replica's node, or else every nearby node, cannot run all services that use the volume.
    Constrained,
    /// The volume gets a replica the next time that all its services are stopped and started.
    InUse,
    /// The node could not set up DRBD. This is retried after a move or restore.
    Failed(Arc<str>),
}

/// The secondary copy of a replicated volume, and its replication state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeReplica {
    /// The first volume of the group that fails over together. It is kept while no service uses them.
    pub group: Option<VolumeName>,
    /// Location of the replica, or `None` while no node can host it.
    pub copy: Option<Location>,
    /// The copy that replaces the replica once it has reserved its disk space.
    pub next: Option<Location>,
    pub sync_state: SyncState,
    /// ID of the replication link, or 0 if there is none. Changing it forces the primary and the
    /// replica to reconnect.
    pub link: u64,
    pub switchover: Option<Switchover>,
    /// Size of the replica's disk image, or 0 until the primary has reported its own.
    pub size_bytes: u64,
    pub holes: Holes,
    /// The new size limit, while the volume is being resized.
    pub next_size_bytes: Option<u64>,
    /// The last node that failed to host the replica, and the reason.
    pub failure: Option<(NodeKey, Arc<str>)>,
}

/// A planned failover of a replicated volume's primary to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Switchover {
    pub to: NodeKey,
    /// Whether the planned failover is in its final phase, which begins once the target node has an
    /// in-sync replica. In this phase, the volume's instances are stopped and none may start.
    pub is_final: bool,
    /// Whether all instances have exited and the primary has been ordered to flush unsynced writes
    /// and step down.
    pub is_unmounting: bool,
}

/// Identifies a volume copy by its node and epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Location {
    pub node: NodeKey,
    pub epoch: VolumeEpoch,
}

/// An in-progress operation, such as a move or restore, that builds a new copy of a volume for
/// instances to use. Volumes that move together share the same target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Operation {
    pub kind: OperationKind,
    pub target: Location,
    pub size_bytes: Option<u64>,
    /// Whether the initial data transfer is done and the final sync is next. From then on, the
    /// volume's instances are stopped and none may start.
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
    /// Another operation is in progress on the given volume.
    Busy(VolumeName),
    Exists,
    NotCreated,
    /// The volume is in use by the named spec.
    InUse(Arc<str>),
    /// The named spec has been stopped, but one of its instances may still be running.
    Stopping(Arc<str>),
    NoSuchCopy(VolumeEpoch),
    /// No node is eligible. Contains the rejection reasons for the first few nodes.
    NoNode(Vec<(NodeKey, Arc<str>)>),
    NodeDown(NodeKey),
    /// The operation failed on the given node, with the given reason.
    Node(NodeKey, Arc<str>),
    Cancelled,
    /// The given volume has a copy that may be newer than the current one.
    UnknownCopy(VolumeName),
    /// A replicated volume cannot have a limit below this many bytes.
    CannotShrink(u64),
    /// The given volume is being renamed.
    Locked(VolumeName),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeDecision {
    Started(OperationKind, NodeKey),
    /// The volume operation finished, and instances now use the new copy of the volume.
    Finished(OperationKind, NodeKey),
    Failed(VolumeFailure),
    CopyDeleted(VolumeEpoch),
    Removed,
    /// A new replica is being created on the given node.
    Replicating(NodeKey),
    /// The replica on the given node is in sync.
    InSync(NodeKey),
    Outdated(NodeKey),
    /// The replica on the given node was promoted to primary.
    Promoted(NodeKey),
    Grown,
    ReplicationDisabled,
}

/// The slots and recent failures of one spec.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpecAssignment {
    /// Slots, keyed by slot number.
    pub slots: SortedMap<u32, Slot>,
    pub scale: Option<Scale>,
    /// Number of failed starts since the last successful one.
    pub failed_starts: u32,
    /// Nodes on which recent starts failed, oldest first.
    pub failed_on: Vec<NodeKey>,
    pub last_failure: Option<Termination>,
    /// Number of instances that could not be placed on any node.
    pub missing: u32,
    /// Number of instances that were started to replace a failed one.
    pub restarts: u64,
    /// Whether any instance of the spec has ever become ready.
    pub is_established: bool,
    /// The autoscaler's latest decision, which applies until a user sets the scale.
    pub autoscaled: Option<AutoscaleDecision>,
    /// Whether an instance of a service has failed, and its restart policy rules out a replacement.
    pub has_given_up: bool,
    /// Whether many of its requests have failed in the last seconds.
    pub has_failing_requests: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Slot {
    pub content: SlotContent,
    /// How many times in a row this replica became ready but exited soon after starting. The count
    /// determines the restart delay, and whether the replica moves to another node.
    pub early_exits: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SlotContent {
    /// The slot is waiting for its restart delay to pass or for an eligible node.
    Empty {
        /// Node that ran the slot's previous instance, and therefore has the archive cached.
        last_node: NodeKey,
        /// Restart delay, counted from when the previous instance was removed. It starts over if
        /// another node takes over scheduling the project.
        delay: TimeSpan,
    },
    Assigned(AssignedInstance),
    /// The instance has finished: it either exited successfully, or it was a job, for which any
    /// exit status counts. It is not replaced until a user sets the replica count again.
    Completed,
}

/// An instance that has been assigned to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AssignedInstance {
    pub node: NodeKey,
    pub instance: InstanceId,
    pub phase: Phase,
    /// Logical timestamp of the decision that placed or started the instance. Used to stop the
    /// newest instance first.
    pub since: u64,
    /// Whether the instance is being replaced by one on another node. If so, it does not count
    /// toward the desired replicas, and stops once enough other instances are ready.
    pub moving: bool,
    pub replica: Option<Replica>,
    pub volumes: VolumeFilter,
    /// Why an ingress avoids the instance, if one does.
    pub ejection: Option<conduct_model::Ejection>,
}

/// A Bloom filter of the volumes that an instance mounts. It stands in for the instance's
/// [`Requirements`] once its spec is unloaded or unreadable, and has a fixed size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VolumeFilter(u32);

/// Lifecycle phase of an instance, as decided by the owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// The node is preparing the instance.
    Pending,
    /// It is this instance's turn to start, although its process may not exist yet. The other
    /// instances of the same project must wait.
    HoldsGate,
    /// The start timeout expired while the node was unresponsive. The instance still counts as a
    /// replica, but no longer blocks other instances from starting.
    Overdue,
    /// The instance has signaled readiness.
    Running,
    Stopping(StopReason),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StopReason {
    ScaledDown,
    Unloaded,
    /// The instance's node is being drained, or its service is being spread more evenly.
    Moved,
    /// The instance failed too many health checks and will be replaced.
    Unhealthy,
    /// The instance was waiting to start when its spec entered a crash loop.
    CrashLoop,
    /// The instance missed its start timeout, and its node did not report the failure.
    Overdue,
    /// The instance will be replaced because one of its secrets changed.
    Outdated,
    /// One of the instance's volumes is being moved or restored. A replacement starts afterward.
    VolumeChanges,
    /// A rollout is restarting the spec.
    Restarted,
    /// The instance was stopped because it was slow to start. Instances start one at a time, so it
    /// was blocking an instance of a healthy spec.
    Preempted,
    /// A scheduled job exceeded its timeout.
    TimeLimit,
    /// An operator canceled a scheduled job.
    Cancelled,
    /// The instance has stayed ejected, and will be replaced with a fresh container.
    Ejected,
}

/// A scale change made by the autoscaler.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AutoscaleDecision {
    pub from: u32,
    pub scale: u32,
    /// Load that triggered the scaling. `None` if the replica count was only adjusted to the
    /// autoscaling policy's minimum or maximum.
    pub load: Option<Load>,
}

/// Measured and target load for one autoscaling metric, both in thousandths of the metric's unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Load {
    pub metric: Metric,
    pub total: u64,
    /// Target load per instance.
    pub target: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Metric {
    Cpu,
    Requests,
    /// Number of nodes that can run a global service.
    Nodes,
}

/// The run history of one schedule.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Runs {
    /// The most recent cron occurrence that was handled.
    pub last_due: WallTime,
    /// Time of the most recent manual trigger (`ScheduleControl::triggered_at`) that was handled.
    pub last_trigger: WallTime,
    /// Recent runs of the scheduled job, oldest first.
    pub runs: Vec<Run>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Sequence number of the job run, starting at 1.
    pub number: u32,
    pub due: WallTime,
    pub job: SpecId,
    pub failed_attempts: u32,
    /// The instance that runs the job's current or most recent attempt.
    pub instance: Option<InstanceId>,
    pub state: RunState,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RunState {
    Active,
    Succeeded {
        duration: TimeSpan,
    },
    Failed {
        cause: Cause,
        duration: TimeSpan,
    },
    TimedOut,
    Cancelled,
    /// The run was skipped because an earlier run was still active.
    Skipped,
    /// The cluster could not start the scheduled job run in time.
    Missed,
}

/// Describes how an instance terminated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Termination {
    pub cause: Cause,
    /// Whether the instance had signaled readiness.
    pub was_ready: bool,
    /// Whether the daemon was down at some point while the instance was starting. If so, it may
    /// have missed the instance's readiness signal.
    pub daemon_was_down: bool,
    /// How long the process ran.
    pub duration: TimeSpan,
}

/// The reason that an instance terminated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Cause {
    Exited(i32),
    /// The process was killed by a signal that the node did not send.
    Killed(i32),
    OutOfMemory,
    /// The instance was killed because it did not signal readiness in time.
    StartTimedOut,
    /// The spec could not be fetched, unpacked or launched.
    NotLaunched(Arc<str>),
    /// The instance was stopped on request. Has its exit status, if it had a process.
    Stopped(Option<u8>),
    /// The lease expired because the daemon was down or had no quorum.
    LeaseExpired,
    /// The instance disappeared without an exit status, for example after a reboot.
    Lost,
    /// The node's copy of the archive was corrupt. The node fetches it again.
    ArchiveDamaged,
    /// The instance was killed for exceeding its `disk-space` limit.
    OutOfDisk,
    /// The start command expired, because the node stalled after receiving it and did not launch
    /// the process in time.
    OrderExpired,
    /// The host shut down.
    Shutdown,
    /// The node's disk failed while the instance was starting, so its readiness could not be
    /// reported to other nodes.
    DiskFailing,
}

/// Classification of a [`Termination`] that determines whether and when to restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// The instance completed successfully and is not restarted.
    Completed,
    FailedStart,
    /// The instance failed after becoming ready, or for a reason unrelated to its spec.
    Failed,
    /// The instance was terminated externally and restarts immediately. Counts as a restart, but
    /// not as a failure.
    Interrupted,
}

impl Requirements {
    /// Creates placement requirements with no constraints other than `resources`. Used to select a
    /// node for a volume.
    pub(crate) fn from_resources(resources: Resources) -> Requirements {
        let name = || "volume".parse().expect("the literal is a valid name");
        Requirements {
            name: "volume".into(),
            service: None,
            project: VersionedProject { name: name(), version: name() },
            resources,
            placement: PlacementRules::default(),
            kinds: ComponentKinds::default(),
            max_per_node: u32::MAX,
            exclusive: false,
            start_timeout: TimeSpan::ZERO,
            stop_grace: TimeSpan::ZERO,
            lifecycle: Lifecycle::default(),
            volumes: VolumeUses::default(),
            keeps_running: false,
            hardware: Hardware::default(),
            has_anonymous_volumes: false,
        }
    }

    /// Returns the service name within the project, if the spec name follows the naming scheme
    /// for project services.
    pub fn service(&self) -> Option<&str> {
        self.service.as_deref()
    }

    /// Returns the name to show to users: `shop/web`, or the name of a plain bundle.
    pub fn display_name(&self) -> String {
        match self.service() {
            Some(service) => conduct_model::display_name(self.project.name.as_str(), service),
            None => self.name.to_string(),
        }
    }

    /// Returns whether instances of the two services should run on different nodes.
    pub(crate) fn has_anti_affinity_with(&self, other: &Requirements) -> bool {
        let avoids = |one: &Requirements, other: &Requirements| {
            one.placement.spread.apart_from.iter().any(|name| **name == *other.name)
        };
        let is_same_group = self.placement.spread.group.is_some()
            && self.placement.spread.group == other.placement.spread.group;
        self.name != other.name && (is_same_group || avoids(self, other) || avoids(other, self))
    }

    /// Resolves the name that the spec uses for a volume.
    pub fn volume_id(&self, name: &VolumeName) -> VolumeId {
        let own = || VolumeId { project: self.project.name.clone(), name: name.clone() };
        self.volumes.external.get(name).cloned().unwrap_or_else(own)
    }

    /// Iterates over the volumes that must be on an instance's node.
    pub fn local_volumes(&self) -> impl Iterator<Item = &VolumeName> {
        self.volumes.local.iter().map(|used| &used.name).chain(self.volumes.external.keys())
    }

    pub fn volume(&self, name: &VolumeName) -> Option<&VolumeUse> {
        self.volumes.local.iter().find(|volume| volume.name == *name)
    }

    /// Returns the names of the spec's local and remote volumes.
    pub(crate) fn volume_names(&self) -> impl Iterator<Item = &VolumeName> {
        self.volumes.local.iter().chain(&self.volumes.remote).map(|used| &used.name)
    }

    /// Returns the volumes of which this is the single writer, if it is a long-running service.
    pub(crate) fn database_volumes(&self) -> impl Iterator<Item = &VolumeName> {
        let is_long_running = self.service().is_some() && !self.lifecycle.runs_once();
        let local = self.volumes.local.iter();
        local
            .filter(move |used| is_long_running && !used.access.allows_replicas())
            .map(|used| &used.name)
    }

    pub(crate) fn is_database(&self) -> bool {
        self.database_volumes().next().is_some()
    }

    /// Returns a volume that prevents instances of the two specs from running concurrently.
    pub fn conflicting_volume(&self, other: &Requirements) -> Option<&VolumeName> {
        if self.project.name != other.project.name {
            return None;
        }

        // Backups and migrations need the volumes of a service while it runs.
        let [one, another] =
            [self, other].map(|own| own.lifecycle.copy_of.as_deref().unwrap_or(&own.name));
        if (self.lifecycle.is_one_off || other.lifecycle.is_one_off) && one != another {
            return None;
        }

        let conflicts = |own: &VolumeUse, others: &[VolumeUse]| {
            others.iter().any(|used| {
                used.name == own.name
                    && !own.access.is_compatible(&self.name, &used.access, &other.name)
            })
        };

        let local = self.volumes.local.iter().find(|own| conflicts(own, &other.volumes.local));
        let remote =
            || self.volumes.remote.iter().find(|own| conflicts(own, &other.volumes.remote));
        local.or_else(remote).map(|volume| &volume.name)
    }
}

impl Deployment {
    pub(crate) const EARLIER_MAX: usize = 3;
    /// Maximum number of services that are rolled out in parallel.
    pub(crate) const ACTIVE_STEPS_MAX: usize = 16;
    /// Number of finished rollouts that are kept when another one starts.
    pub(crate) const FINISHED_STEPS_MAX: usize = 3;

    pub(crate) const fn new(release: ReleaseId) -> Deployment {
        Deployment {
            release,
            earlier: Vec::new(),
            stage: DeploymentStage::Applying,
            specs: SortedMap::new(),
            commits_secrets: false,
            steps: Vec::new(),
            has_served: false,
            stop_timeouts: SortedMap::new(),
            changes: 0,
            watches: SortedMap::new(),
            previous_replicas: Vec::new(),
            restore: None,
        }
    }

    /// Returns the rollout steps that are in progress.
    pub fn active_steps(&self) -> impl Iterator<Item = &DeploymentStep> {
        self.steps.iter().filter(|step| step.result.is_none())
    }

    pub const fn is_rolling_back(&self) -> bool {
        matches!(self.stage, DeploymentStage::RollingBack(_))
    }

    /// Returns the new databases that a rollback cannot remove until they have initialized.
    pub fn initializing(&self) -> impl Iterator<Item = SpecId> {
        let starting = self.specs.iter().filter(|(_, planned)| {
            self.is_rolling_back()
                && planned.previous_scale == 0
                && planned.progress == Progress::Starting
        });
        starting.map(|(spec, _)| *spec)
    }

    /// Returns the copies that the release has replaced, once it has restored the volumes.
    pub fn replaced_copies(&self) -> Option<&SortedMap<VolumeName, DataSource>> {
        match &self.restore.as_ref()?.stage {
            RestoreStage::Done(copies) => Some(copies),
            _ => None,
        }
    }

    /// Returns the result of a recent release, or `None` if it is unfinished or unknown.
    pub(crate) fn result_of(&self, id: ReleaseId) -> Option<&DeploymentResult> {
        match &self.stage {
            DeploymentStage::Ended(result) if id == self.release => Some(result),
            _ => self.earlier.iter().find(|(record, _)| *record == id.record).map(|entry| &entry.1),
        }
    }

    /// Estimates the encoded size of the deployment state, in slots. One slot is the space that one
    /// instance takes in the assignment. A spec counts as half a slot, and a rollout step as four
    /// slots, or eight while it is in progress.
    fn size_in_slots(&self) -> usize {
        (self.specs.len() + self.previous_replicas.len()).div_ceil(2)
            + self.restore.as_ref().map_or(0, |restore| 2 * restore.sources.len())
            + 4 * (self.steps.len() + self.active_steps().count() + self.earlier.len() + 1)
    }
}

impl Watch {
    /// Maximum number of releases of one project that are monitored at the same time.
    pub(crate) const COUNT_MAX: usize = 8;

    fn size_in_slots(&self) -> usize {
        2 + self.baseline.len() / 8 + (self.crashes.len() + self.long_running.len()) / 2
    }
}

impl DeploymentFailure {
    /// Returns the spec of the service that failed, if the failure names one.
    pub const fn spec(&self) -> Option<SpecId> {
        match self {
            DeploymentFailure::Service { spec, .. } => Some(*spec),
            _ => None,
        }
    }
}

impl DesiredSpec {
    pub(crate) fn is_started_service(&self) -> bool {
        self.requested > 0 && self.requirements.service().is_some()
    }

    /// Returns how many instances one node may run.
    pub(crate) fn max_per_node(&self) -> u32 {
        self.requirements.max_per_node.saturating_add(self.is_surging.into())
    }

    /// Hashes the versions of the spec's secrets. Versions in `staged` replace the current ones.
    pub(crate) fn secrets_fingerprint(
        &self,
        staged: Option<&SortedMap<SecretName, RequestId>>,
    ) -> u64 {
        let versions = self.secrets.iter().filter_map(|(name, current)| {
            staged.and_then(|versions| versions.get(name).copied()).or(*current)
        });
        versions.fold(0, |all, version| mix(all ^ version.as_u128() as u64))
    }
}

impl PlannedSpec {
    pub(crate) fn new(desired: &DesiredSpec) -> PlannedSpec {
        PlannedSpec {
            previous_scale: desired.requested,
            secrets: desired.secrets_fingerprint(None),
            secrets_release: None,
            is_restarted: false,
            restart: 0,
            recreate: None,
            progress: Progress::Waiting,
            failed_rollbacks: 0,
            job: None,
        }
    }

    /// Lets deployments stop the running job, and keeps a rollback from continuing it.
    pub(crate) const fn abandon_job(&mut self) {
        if let Some(job) = &mut self.job {
            job.is_abandoned = true;
        }
        self.previous_scale = 0;
    }
}

impl AppliedScale {
    pub(crate) const COUNT_MAX: usize = 128;
}

impl Rollout {
    pub(crate) const EARLIER_MAX: usize = 8;

    /// Maximum number of steps in a rollout plan.
    pub const STEPS_MAX: usize = 20;

    pub const fn is_finished(&self) -> bool {
        matches!(self.stage, Stage::Ended(_))
    }

    /// Returns whether `spec` is the old or the new spec.
    pub fn involves(&self, spec: SpecId) -> bool {
        self.new == spec || self.old == Some(spec)
    }

    pub fn is_restart(&self) -> bool {
        self.old == Some(self.new)
    }

    /// Returns the percentage of traffic routed to the new spec, or `None` if traffic is spread
    /// evenly across all instances.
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
            // The old spec keeps all its instances until the rolling stage.
            (Stage::RollingBack(_), _) if self.replaced == 0 && !self.is_restart() => Some(0),
            _ => None,
        }
    }

    /// Starts a rollback, unless the rollout is already rolling back or has finished.
    pub(crate) fn fail(&mut self, failure: RolloutFailure) {
        if !matches!(self.stage, Stage::RollingBack(_) | Stage::Ended(_)) {
            self.stage = Stage::RollingBack(failure);
            self.is_paused = false;
        }
    }
}

impl Volume {
    pub(crate) const OBSOLETE_MAX: usize = 8;

    /// Returns the location that the volume will have after any pending operation.
    pub fn target_location(&self) -> Option<Location> {
        self.operation.as_ref().map(|operation| operation.target).or(self.current)
    }

    /// Returns the source node if the volume is being moved.
    pub(crate) fn source(&self) -> Option<NodeKey> {
        let operation = self.operation.as_ref()?;
        (operation.kind == OperationKind::Move).then_some(self.current?.node)
    }

    /// Returns whether the volume was removed. The scheduler keeps tracking a removed volume until
    /// all copies of its data are deleted.
    pub const fn is_removed(&self) -> bool {
        self.current.is_none()
            && self.operation.is_none()
            && self.failure.is_none()
            && !self.awaits_restore
    }
}

impl Switchover {
    pub(crate) const fn to(node: NodeKey) -> Switchover {
        Switchover { to: node, is_final: false, is_unmounting: false }
    }
}

impl VolumeReplica {
    pub(crate) const REASON_BYTES_MAX: usize = 120;

    /// Returns whether the primary should unmount the volume for a planned failover. False if the
    /// replica has fallen out of sync, because failing over to it could lose writes.
    pub(crate) fn is_unmounting(&self) -> bool {
        self.sync_state == SyncState::Current
            && self.switchover.is_some_and(|switchover| switchover.is_unmounting)
    }

    /// Detaches the replica and returns its location. The primary continues unreplicated until a
    /// new replica is placed.
    pub(crate) fn take_copy(&mut self) -> Option<Location> {
        self.sync_state = SyncState::Blank;
        self.link = 0;
        self.copy.take()
    }
}

impl VolumeFailure {
    pub(crate) fn no_node(rejections: Vec<(NodeKey, impl fmt::Display)>) -> VolumeFailure {
        const NODES_MAX: usize = 3;
        const BYTES_MAX: usize = 80;
        let first = rejections.into_iter().take(NODES_MAX);
        let reasons =
            first.map(|(node, reason)| (node, shorten(&reason.to_string(), BYTES_MAX).into()));
        VolumeFailure::NoNode(reasons.collect())
    }
}

/// Maximum length of a failure reason. Kept small because reasons are included in every report and
/// assignment.
pub(crate) const REASON_BYTES_MAX: usize = 200;

impl ComponentKinds {
    pub const fn has(self, kind: ComponentKind) -> bool {
        self.0 & (1 << kind as u8) != 0
    }

    /// Returns the node capabilities in `needed` that are not in this set.
    pub const fn missing(self, needed: ComponentKinds) -> ComponentKinds {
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

/// Formats the required runtimes for an error message. The result follows the words "has no", so
/// two runtimes are formatted as `runc and no Docker engine`.
impl fmt::Display for ComponentKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = ComponentKind::ALL.into_iter().filter(|kind| self.has(*kind));
        let mut tools: Vec<&str> = kinds.map(ComponentKind::prerequisite).collect();
        tools.dedup();
        f.write_str(&tools.join(" and no "))
    }
}

impl Epoch {
    /// Maximum epoch number. It must fit in 40 bits, because assignments are ordered by a 64-bit
    /// value whose other 24 bits identify the owner node.
    pub const NUMBER_MAX: u64 = (1 << 40) - 1;

    /// Maximum amount by which a received epoch number may exceed the highest known one. A larger
    /// jump is treated as a malicious attempt to use up the epoch numbers.
    pub const JUMP_MAX: u64 = 1 << 20;

    /// Maximum amount by which an election candidate raises its epoch when a peer reports a higher
    /// one. The peer may have forged its number, and voters reject jumps above [`Epoch::JUMP_MAX`].
    /// Staying below that limit keeps the candidate electable.
    pub(crate) const FOLLOW_MAX: u64 = Epoch::JUMP_MAX / 2;

    /// Caps the epoch number at `known` plus [`Epoch::FOLLOW_MAX`], in case it is forged.
    ///
    /// A capped epoch names this node (`me`) as its owner. No election took place in that epoch, so
    /// naming another node would make this node wait for an owner that does not exist.
    pub(crate) fn capped(self, known: Option<Epoch>, me: NodeKey) -> Epoch {
        if self.is_plausible(known, Epoch::FOLLOW_MAX) {
            self
        } else {
            Epoch::furthest(known, Epoch::FOLLOW_MAX, me)
        }
    }

    /// Returns the highest epoch that this node accepts from `owner`: `known` plus `jump`.
    ///
    /// The limit protects against forged epoch numbers. An honest peer can also exceed it, after
    /// adopting a forged number from another node. Such a peer is not locked out: each of its
    /// retries raises this node's known epoch by `jump`, until the peer's epoch is in range.
    pub fn furthest(known: Option<Epoch>, jump: u64, owner: NodeKey) -> Epoch {
        let known = known.map_or(0, |epoch| epoch.number);
        let number = known.saturating_add(jump).min(Epoch::NUMBER_MAX);
        Epoch { number, owner }
    }

    /// Returns whether the epoch number is in range and at most `jump` above `known`.
    pub fn is_plausible(&self, known: Option<Epoch>, jump: u64) -> bool {
        let known = known.map_or(0, |epoch| epoch.number);
        self.number <= Epoch::NUMBER_MAX && self.number.saturating_sub(known) <= jump
    }
}

impl Version {
    /// Maximum sequence number. Enough for one decision per millisecond for thousands of years.
    const SEQUENCE_MAX: u64 = 1 << 48;

    /// Returns whether the epoch and sequence numbers are within their limits.
    pub const fn is_valid(&self) -> bool {
        self.epoch.number <= Epoch::NUMBER_MAX && self.sequence <= Version::SEQUENCE_MAX
    }

    /// Returns the next version in the same epoch.
    pub(crate) const fn next(self) -> Version {
        Version { epoch: self.epoch, sequence: self.sequence.saturating_add(1) }
    }
}

impl VolumeFilter {
    pub(crate) fn of(requirements: &Requirements) -> VolumeFilter {
        let names = requirements.volume_names();
        VolumeFilter(names.fold(0, |bits, name| bits | VolumeFilter::bits(name)))
    }

    pub(crate) fn may_contain(self, name: &VolumeName) -> bool {
        let bits = VolumeFilter::bits(name);
        self.0 & bits == bits
    }

    fn bits(name: &VolumeName) -> u32 {
        let digest = Digest::of(name.as_str().as_bytes());
        digest.as_bytes()[..3].iter().fold(0, |bits, byte| bits | 1 << (byte % 32))
    }
}

impl AssignedInstance {
    /// Returns whether the instance counts toward the scale.
    pub const fn counts_toward_scale(&self) -> bool {
        !self.moving && !self.is_stopping()
    }

    pub const fn is_stopping(&self) -> bool {
        matches!(self.phase, Phase::Stopping(_))
    }
}

impl Slot {
    pub const fn assigned(&self) -> Option<&AssignedInstance> {
        match &self.content {
            SlotContent::Assigned(assigned) => Some(assigned),
            SlotContent::Empty { .. } | SlotContent::Completed => None,
        }
    }
}

impl SpecAssignment {
    /// Number of consecutive failed starts after which a spec is in a crash loop.
    pub(crate) const FAILED_STARTS_MAX: u32 = 3;

    /// Fixed overhead of each spec in the assignment. The record's size is measured in slots, where
    /// one slot is the space needed for one instance.
    pub(crate) const OVERHEAD_SLOTS: usize = 2;

    /// Returns whether the spec has failed to start so often that its retries are throttled.
    pub const fn is_crash_loop(&self) -> bool {
        self.failed_starts >= SpecAssignment::FAILED_STARTS_MAX
    }

    /// Returns whether the spec is in a crash loop or has unschedulable instances. Every node
    /// reports this as an error until the node that schedules the project clears the condition.
    pub(crate) const fn has_error(&self) -> bool {
        self.is_crash_loop() || self.missing > 0
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &AssignedInstance> {
        self.slots.values().filter_map(Slot::assigned)
    }

    /// Returns whether this spec's entry holds no information, so that it can be dropped from the
    /// assignment.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
            && self.scale.is_none()
            && self.missing == 0
            && self.restarts == 0
            && self.autoscaled.is_none()
    }
}

impl Assignment {
    /// Returns whether `spec` is a database on its first attempt to start on a new volume. If it were
    /// interrupted, its next start would not notice that data is missing.
    pub fn is_initializing(&self, spec: SpecId, requirements: &Requirements) -> bool {
        let is_new = |name| {
            self.volumes
                .get(name)
                .is_some_and(|volume| volume.initialization != Initialization::Done)
        };
        let is_starting = |instance: &AssignedInstance| {
            matches!(instance.phase, Phase::HoldsGate | Phase::Overdue)
        };
        requirements.database_volumes().any(is_new)
            && self.specs.get(&spec).is_some_and(|assigned| {
                assigned.failed_starts == 0 && assigned.instances().any(is_starting)
            })
    }

    /// Maximum number of instances per project. Ensures that the placement of all instances fits in
    /// one replicated record. Specs also take up space in that record, so each counts as two extra
    /// instances.
    pub const SLOTS_MAX: usize = 1_024;

    /// Maximum number of volumes per project. Ensures that the assignment fits in one record.
    pub const VOLUMES_MAX: usize = 64;

    pub const fn empty(version: Version) -> Assignment {
        Assignment {
            version,
            specs: SortedMap::new(),
            volumes: SortedMap::new(),
            rollouts: Vec::new(),
            schedules: SortedMap::new(),
            stranded: Vec::new(),
            unconfirmed: Vec::new(),
            deployment: None,
            idle_replicas: SortedMap::new(),
            applied_scales: Vec::new(),
        }
    }

    /// Returns the grace period that the current deployment sets for a service, if any.
    pub fn stop_timeout(&self, requirements: &Requirements) -> Option<TimeSpan> {
        let deployment = self
            .deployment
            .as_ref()
            .filter(|deployment| deployment.stage == DeploymentStage::Applying)?;
        deployment.stop_timeouts.get(requirements.service()?).copied()
    }

    /// Returns the count that was set for a spec, given the records that keep it loaded.
    pub fn requested(&self, spec: SpecId, loads: &[LoadId]) -> Option<Scale> {
        self.specs
            .get(&spec)?
            .scale
            .filter(|scale| scale.loads.iter().any(|own| loads.contains(own)))
    }

    /// Fills in the counts and affinities of a project's loaded specs, without regard to rollouts.
    pub fn apply_scales(&self, desired: &mut DesiredState) {
        for (spec, desired) in desired {
            let scale = self.requested(*spec, &desired.loads);
            desired.requested = scale.map_or(0, |scale| scale.count);
            desired.affinity = scale.and_then(|scale| scale.affinity);
            desired.scale = self.replica_count(*spec, desired.requested);
            desired.is_surging = false;
        }
    }

    pub fn is_applying(&self) -> bool {
        self.deployment
            .as_ref()
            .is_some_and(|deployment| !matches!(deployment.stage, DeploymentStage::Ended(_)))
    }

    /// Returns how many instances of a spec should run outside a rollout. The autoscaler's count, or
    /// for a global service the number of nodes, replaces `requested` unless the spec is stopped.
    /// Each active run of a cron job adds an instance.
    pub fn replica_count(&self, spec: SpecId, requested: u32) -> u32 {
        let runs = self.active_runs().filter(|run| run.job == spec).count() as u32;
        let replicas = match self.autoscaled(spec) {
            Some(decision) if requested > 0 => decision.scale,
            _ => requested,
        };
        replicas.saturating_add(runs)
    }

    pub fn autoscaled(&self, spec: SpecId) -> Option<AutoscaleDecision> {
        self.specs.get(&spec)?.autoscaled
    }

    /// Returns whether the record has space for a count of `spec`, and for one instance.
    pub fn has_space_for(&self, spec: SpecId) -> bool {
        self.specs.contains_key(&spec)
            || self.size_in_slots() + SpecAssignment::OVERHEAD_SLOTS < Assignment::SLOTS_MAX
    }

    /// See [`PlannedSpec::secrets_release`].
    pub fn secrets_release(&self, spec: SpecId) -> Option<ReleaseId> {
        self.deployment.as_ref()?.specs.get(&spec)?.secrets_release
    }

    /// Returns the jobs that deployments have started, and that are still running.
    pub fn running_jobs(&self) -> impl Iterator<Item = (SpecId, StartedJob)> {
        let has_started = |assigned: &AssignedInstance| {
            matches!(assigned.phase, Phase::HoldsGate | Phase::Overdue | Phase::Running)
        };
        let planned = self.deployment.iter().flat_map(|deployment| &deployment.specs);
        planned.filter_map(move |(spec, planned)| {
            let job = planned.job.filter(|job| !job.is_abandoned)?;
            self.specs.get(spec)?.instances().any(has_started).then_some((*spec, job))
        })
    }

    /// Returns a running job that must finish before the deployment or its rollback can proceed.
    pub fn awaited_job(&self) -> Option<(SpecId, StartedJob)> {
        let deployment = self.deployment.as_ref()?;
        self.running_jobs().find(|(_, job)| match deployment.stage {
            DeploymentStage::Applying => job.release != deployment.release.number,
            DeploymentStage::RollingBack(_) => true,
            DeploymentStage::Ended(_) => false,
        })
    }

    /// Returns whether a rollout of `service` is in progress.
    pub(crate) fn is_rolling_out(&self, service: &str) -> bool {
        self.active_rollouts().any(|rollout| rollout.service == service)
    }

    pub fn active_rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.rollouts.iter().filter(|rollout| !rollout.is_finished())
    }

    pub fn rollout(&self, id: RequestId) -> Option<&Rollout> {
        self.rollouts.iter().find(|rollout| rollout.id == id)
    }

    pub(crate) fn active_runs(&self) -> impl Iterator<Item = &Run> {
        self.schedules.values().flat_map(Runs::active)
    }

    /// Returns whether this assignment is still in use, in which case the project needs a node to
    /// schedule it. It is in use while it tracks any counts, instances, volumes, deployment state,
    /// or an unfinished rollout or job.
    pub fn is_in_use(&self) -> bool {
        self.active_rollouts().next().is_some()
            || !self.volumes.is_empty()
            || self.deployment.is_some()
            || !self.stranded.is_empty()
            || !self.unconfirmed.is_empty()
            || self.active_runs().next().is_some()
            || self
                .specs
                .values()
                .any(|spec| !spec.slots.is_empty() || spec.scale.is_some() || spec.has_error())
    }

    /// Returns the size of this record in slots. An instance takes one slot, and a job run takes
    /// two. The limit is [`Assignment::SLOTS_MAX`].
    pub(crate) fn size_in_slots(&self) -> usize {
        let specs = self.specs.values();
        let runs = self.schedules.values().map(|history| 2 * history.runs.len());
        specs
            .map(|spec| SpecAssignment::OVERHEAD_SLOTS + spec.slots.len())
            .chain(runs)
            .chain([self.stranded.len(), self.applied_scales.len().div_ceil(8)])
            .chain(self.idle_replicas.values().map(|idle| idle.len().div_ceil(2)))
            .chain(self.deployment.as_ref().map(Deployment::size_in_slots))
            .chain(
                self.deployment
                    .iter()
                    .flat_map(|deployment| deployment.watches.values())
                    .map(Watch::size_in_slots),
            )
            .sum()
    }

    pub(crate) fn slot(&self, id: SlotId) -> Option<&Slot> {
        self.specs.get(&id.spec)?.slots.get(&id.number)
    }

    /// Returns whether the slot's spec has failed to start, or its instances keep exiting early.
    pub(crate) fn is_failing(&self, id: SlotId) -> bool {
        self.specs.get(&id.spec).is_some_and(|entry| entry.failed_starts > 0)
            || self.slot(id).is_some_and(|slot| slot.early_exits > 1)
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = (SlotId, &Slot)> {
        self.specs.iter().flat_map(|(spec, entry)| {
            let slots = entry.slots.iter();
            slots.map(|(number, slot)| (SlotId { spec: *spec, number: *number }, slot))
        })
    }

    /// Returns all assigned instances with their slot IDs.
    pub fn instances(&self) -> impl Iterator<Item = (SlotId, &AssignedInstance)> {
        self.slots().filter_map(|(id, slot)| Some((id, slot.assigned()?)))
    }

    /// Returns the instances of all specs of a service.
    pub(crate) fn replicas_of(
        &self,
        desired: &DesiredState,
        service: &str,
    ) -> impl Iterator<Item = (SlotId, &AssignedInstance, Replica)> {
        self.instances().filter_map(move |(id, assigned)| {
            let replica = assigned.replica?;
            (desired.get(&id.spec)?.requirements.service()? == service)
                .then_some((id, assigned, replica))
        })
    }

    /// Returns every replica whose files the nodes must keep.
    pub fn replicas(&self) -> impl Iterator<Item = Replica> {
        let stranded = self.stranded.iter().map(|stranded| &stranded.assigned);
        let live = self.instances().map(|(_, assigned)| assigned).chain(stranded);
        let idle = self.idle_replicas.values().flatten().map(|last| last.replica);
        live.filter_map(|assigned| assigned.replica).chain(idle)
    }

    pub fn find(&self, instance: InstanceId) -> Option<(SlotId, &AssignedInstance)> {
        self.instances().find(|(_, assigned)| assigned.instance == instance)
    }

    /// Returns the instances that may run once a quorum has persisted this assignment.
    pub(crate) fn desired_instances(&self) -> SortedSet<InstanceId> {
        let assigned = self
            .instances()
            .map(|(_, assigned)| assigned)
            .filter(|assigned| !assigned.is_stopping());
        let all = assigned.chain(self.stranded.iter().map(|stranded| &stranded.assigned));
        all.map(|assigned| assigned.instance).collect()
    }

    /// Returns the spec and node of an instance, even if that node is down.
    pub fn locate_instance(&self, instance: InstanceId) -> Option<(SpecId, NodeKey)> {
        let in_slot = self.find(instance).map(|(id, assigned)| (id.spec, assigned.node));
        let stranded =
            || self.stranded.iter().find(|stranded| stranded.assigned.instance == instance);
        in_slot.or_else(|| stranded().map(|stranded| (stranded.spec, stranded.assigned.node)))
    }

    /// Returns the instances that nodes may keep running. Nodes stop all others.
    ///
    /// An instance that this version of the assignment stops is still included, because the
    /// decision is not final until a quorum has stored it.
    pub fn allowed_instances(&self) -> SortedSet<InstanceId> {
        let mut all = self.desired_instances();
        all.extend(&self.unconfirmed);
        all
    }
}

impl Cause {
    /// Returns the exit status as a shell reports it: 128 plus the number for a signal.
    pub const fn exit_status(&self) -> Option<u8> {
        match *self {
            Cause::Exited(status) => Some(status as u8),
            Cause::Killed(signal) => Some(128 | signal as u8),
            Cause::Stopped(status) => status,
            _ => None,
        }
    }

    /// Truncates the failure reason to [`REASON_BYTES_MAX`].
    pub fn truncated(self) -> Cause {
        match self {
            Cause::NotLaunched(reason) => {
                Cause::NotLaunched(shorten(&reason, REASON_BYTES_MAX).into())
            }
            cause => cause,
        }
    }
}

impl Termination {
    pub(crate) const fn outcome(&self, restart: Restart) -> Outcome {
        match self.cause {
            Cause::Stopped(_)
            | Cause::LeaseExpired
            | Cause::OrderExpired
            | Cause::DiskFailing
            | Cause::Lost
            | Cause::Shutdown => Outcome::Interrupted,
            Cause::ArchiveDamaged => Outcome::Failed,
            _ if self.daemon_was_down && !self.was_ready => Outcome::Interrupted,
            Cause::Exited(0 | 143) | Cause::Killed(15)
                if self.was_ready && !matches!(restart, Restart::Always) =>
            {
                Outcome::Completed
            }
            _ if self.was_ready => Outcome::Failed,
            _ => Outcome::FailedStart,
        }
    }

    /// Returns whether the instance completed successfully and will not be restarted.
    pub const fn is_completion(&self, restart: Restart) -> bool {
        matches!(self.outcome(restart), Outcome::Completed)
    }

    pub(crate) fn truncated(self) -> Termination {
        Termination { cause: self.cause.truncated(), ..self }
    }
}

/// A deterministic pseudorandom number generator. Different seeds produce distinct sequences.
#[derive(Clone, Debug)]
pub(crate) struct Prng(pub(crate) u64);

impl Prng {
    pub(crate) const fn next_u64(&mut self) -> u64 {
        self.0 = mix(self.0);
        self.0
    }
}

/// Returns a 64-bit hash of a node key. The key is already a digest, so a prefix is enough.
pub(crate) fn node_hash(node: &NodeKey) -> u64 {
    digest_prefix(node.digest())
}

pub fn spec_hash(spec: SpecId) -> u64 {
    digest_prefix(&spec.archive) ^ mix(spec.configuration.as_ref().map_or(0, digest_prefix))
}

pub(crate) fn digest_prefix(digest: &Digest) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_bytes()[..8]);
    u64::from_be_bytes(first)
}
