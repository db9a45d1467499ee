//! Operator requests to a project's owner, and the records that hold their results.

use std::sync::Arc;

use conduct_model::{
    LogRetention, NodeKey, RateLimit, RequestId, RolloutPlan, SecretName, ServiceChange, SortedMap,
    SortedSet, SpecId, TimeSpan, VolumeEpoch, VolumeName, WallTime,
};
use serde::{Deserialize, Serialize};

use crate::assignment::{
    DataSource, DeploymentFailure, DeploymentResult, Recreate, ReleaseId, RolloutRequest,
    RolloutResult, Verdict,
};

/// The pending operator requests for one project.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requests {
    pub volumes: VolumeRequests,
    pub rollouts: RolloutRequests,
    /// Operator commands for the rollouts that run as steps of a deployment. They are stored
    /// separately because such rollouts have no entry in `rollouts`. A command under the ID of the
    /// deployment itself applies to all its steps.
    pub step_commands: SortedMap<RequestId, RolloutCommand>,
    pub project: ProjectRequests,
    /// Autoscaling policies, keyed by service name.
    pub autoscaling: SortedMap<String, Autoscaling>,
    /// Job schedules, keyed by name.
    pub schedules: SortedMap<String, Schedule>,
}

// Projects.

/// One version of a whole project. Only the project's owner writes it, and afterward adds nothing but
/// `finished`, `verdict` and the result of `snapshot`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    /// Release number, starting at 1. A higher number supersedes a lower one.
    pub number: u64,
    /// The client's request that created the release.
    pub request: RequestId,
    pub kind: ReleaseKind,
    /// False if the release only scales, stops, starts or restarts services, and continues no
    /// deployment that does more.
    pub changes_definition: bool,
    /// Whether the release deploys new code or settings, as opposed to returning to earlier ones.
    pub is_monitored: bool,
    pub services: SortedMap<String, ProjectService>,
    /// Services to remove from the project.
    pub removed: SortedSet<String>,
    /// The version of every secret that the project files declare.
    pub secrets: SortedMap<SecretName, RequestId>,
    /// Secrets whose value this deployment changes.
    pub changed_secrets: Vec<SecretName>,
    pub rolls_back: bool,
    /// How long each service has to become ready before the deployment fails.
    pub deadline: TimeSpan,
    pub by: String,
    pub at: WallTime,
    /// Git commit of the project files, or its URL, if they are in a repository.
    pub commit: Option<String>,
    /// The `--env-file` options that the project files were read with.
    pub env_files: Vec<String>,
    /// Grace periods that replace those of the named services during this deployment.
    pub stop_timeouts: SortedMap<String, TimeSpan>,
    /// The deployment's finish time and result, written by the project's owner.
    pub finished: Option<(WallTime, DeploymentResult)>,
    /// When monitoring of the deployed release finished, and its result.
    pub verdict: Option<(WallTime, Verdict)>,
    /// The release that failed monitoring, if this one rolls it back or continues that rollback.
    pub reverts: Option<u64>,
    /// Distinguishes the project from a purged one with the same name. Each release inherits it.
    pub project_created_at: Option<WallTime>,
    pub snapshot: SnapshotState,
    /// For a rollback with data, the number of the release whose snapshot it restores, and that
    /// snapshot.
    pub restores: Option<(u64, DataSnapshot)>,
}

/// The snapshot of a project's volumes that precedes a release.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum SnapshotState {
    #[default]
    None,
    /// The deployment waits for the snapshot. Unless it is required, it leaves out the volumes that
    /// cannot be captured instantly.
    Pending {
        is_required: bool,
    },
    Taken(DataSnapshot),
    Failed(Arc<str>),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataSnapshot {
    /// The last release that had succeeded, whose code belongs to this data.
    pub release: u64,
    pub at: WallTime,
    pub volumes: SortedMap<VolumeName, DataSource>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReleaseKind {
    Files,
    /// A rollback to the release with the given number.
    Rollback(u64),
    /// Removes all services, but keeps the history.
    Down,
    /// Removes all services, and then the history.
    Purge,
    /// Replaces the specs of individual services.
    Deploy,
    Scale,
    Stop,
    Start,
    Restart,
}

impl ReleaseKind {
    pub const fn is_down(self) -> bool {
        matches!(self, ReleaseKind::Down | ReleaseKind::Purge)
    }

    /// Returns whether the release is derived from the current one by changing some services.
    pub const fn is_operation(self) -> bool {
        matches!(self, ReleaseKind::Deploy) || !self.changes_definition()
    }

    /// Returns whether the release can change code or configuration.
    pub const fn changes_definition(self) -> bool {
        !matches!(
            self,
            ReleaseKind::Scale | ReleaseKind::Stop | ReleaseKind::Start | ReleaseKind::Restart
        )
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProjectService {
    pub spec: SpecId,
    pub replicas: u32,
    /// The count in the project files, to which a rollback returns.
    pub declared_replicas: u32,
    /// Whether `replicas` was set by scaling the service, and not by the project files.
    pub is_scaled_manually: bool,
    /// A stopped service has no instances, but keeps `replicas` for its next start.
    pub is_stopped: bool,
    /// Number of the release that asked to restart the service or rerun the job, or 0. A release
    /// that continues the deployment does not repeat it.
    pub restart: u64,
    pub recreate: Option<Recreate>,
    /// Whether the service is a job that must complete before its dependents start.
    pub is_job: bool,
    /// Whether the deployment leaves the service untouched. If so, `spec` and `replicas` only
    /// record the service's state at the time of the deployment.
    pub is_kept: bool,
    pub plan: RolloutPlan,
    /// Whether the deployment uses the canary or blue-green plan in `policies`.
    pub is_staged: bool,
    pub image: Option<String>,
    /// How the service differs from the previous release.
    pub change: ServiceChange,
    pub changes: Vec<String>,
    pub policies: Policies,
    /// How long a release that changes this service is monitored after its deployment.
    pub monitor: TimeSpan,
}

impl ProjectService {
    /// Returns the number of instances that the release asks for.
    pub const fn scale(&self) -> u32 {
        if self.is_stopped { 0 } else { self.replicas }
    }

    pub const fn scale_manually(&mut self, replicas: u32) {
        self.replicas = replicas;
        self.is_scaled_manually = true;
    }

    /// Returns the service as a release lists it that has nothing to do for it.
    #[must_use]
    pub fn unchanged(&self) -> ProjectService {
        ProjectService {
            restart: 0,
            recreate: None,
            is_kept: true,
            is_staged: false,
            change: ServiceChange::Keep,
            changes: Vec::new(),
            ..self.clone()
        }
    }
}

/// The settings of a service that the cluster applies around its instances. They belong to the
/// release instead of the service's spec, so changing them restarts nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Policies {
    /// Makes the service a cron job. It has no replicas, and each run adds an instance.
    pub schedule: Option<CronPolicy>,
    pub autoscaling: Option<Autoscaling>,
    pub rate_limit: Option<RateLimit>,
    /// The canary or blue-green plan. Rollbacks and restarts ignore it.
    pub rollout: Option<RolloutPlan>,
    /// The service whose `pre_start` step this job is.
    pub pre_start_of: Option<String>,
    /// The log retention that the project declared when this service was deployed.
    pub logs: Option<LogRetention>,
}

/// The replicated records that the owner needs to deploy one project.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProjectRequests {
    /// Deployments that have no result yet.
    pub releases: SortedMap<ReleaseId, Release>,
    pub has_history: bool,
    /// Whether old deployment records and specs are waiting to be pruned.
    pub needs_pruning: bool,
    /// Current version of each secret. Populated only while a deployment is pending.
    pub secrets: SortedMap<SecretName, RequestId>,
    /// The secret versions whose values are still stored, and that a deployment can therefore
    /// switch to. Populated only while a deployment is pending.
    pub kept_secrets: SortedSet<(SecretName, RequestId)>,
    /// Releases that await a [`Verdict`], including those that are still being deployed.
    pub watches: SortedMap<ReleaseId, WatchRequest>,
    /// Whether a release has failed monitoring, and its rollback has yet to be written.
    pub needs_rollback: bool,
}

/// What to monitor for one release.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchRequest {
    pub period: TimeSpan,
    /// The services whose crashes count against the release, with their names.
    pub services: SortedMap<SpecId, String>,
    /// False if errors are more likely due to a later release that is not being monitored.
    pub checks_routes: bool,
    /// Why an earlier release with the same code and secrets failed monitoring.
    pub earlier_failure: Option<DeploymentFailure>,
    /// Whether a service has been stopped or removed since, so that others are expected to fail.
    pub has_stopped_service: bool,
    /// Whether later releases have replaced everything that this one changed.
    pub is_replaced: bool,
    /// Whether a later release may still be rolled back, which can restore the replaced changes.
    pub may_return: bool,
}

/// A request from the scheduler to update a project's records in the cluster state. The scheduler
/// repeats the request until it sees the update.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProjectWrite {
    /// Make the given version of the secret the current one.
    Secret(SecretName, RequestId),
    Result(RequestId, DeploymentResult),
    /// Delete a release that an earlier owner stored, but did not get a quorum for.
    Discard(RequestId),
    /// Prune records and specs that have dropped out of the project's deployment history.
    Prune,
    Verdict(RequestId, Verdict),
    /// Write the release that rolls back one that has failed monitoring.
    Rollback,
}

impl Release {
    /// Default for [`ProjectService::monitor`].
    pub const MONITOR: TimeSpan = TimeSpan::secs(120);
    pub const DEADLINE: TimeSpan = TimeSpan::secs(300);

    /// Creates a release without services.
    pub fn empty(number: u64, request: RequestId, by: String, at: WallTime) -> Release {
        Release {
            number,
            request,
            kind: ReleaseKind::Down,
            changes_definition: false,
            is_monitored: false,
            services: SortedMap::new(),
            removed: SortedSet::new(),
            secrets: SortedMap::new(),
            changed_secrets: Vec::new(),
            rolls_back: false,
            deadline: Release::DEADLINE,
            by,
            at,
            commit: None,
            env_files: Vec::new(),
            stop_timeouts: SortedMap::new(),
            finished: None,
            verdict: None,
            reverts: None,
            project_created_at: None,
            snapshot: SnapshotState::None,
            restores: None,
        }
    }

    /// Returns the secret versions that the deployment switches to.
    pub fn staged_secrets(&self) -> SortedMap<SecretName, RequestId> {
        let mut secrets = self.secrets.clone();
        secrets.retain(|name, _| self.changed_secrets.contains(name));
        secrets
    }

    /// Returns whether the release was neither rolled back nor superseded before it finished.
    pub const fn is_in_effect(&self) -> bool {
        matches!(
            self.finished,
            None | Some((_, DeploymentResult::Succeeded | DeploymentResult::Failed(_)))
        )
    }
}

// Rollouts.

/// The latest operator command for a rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RolloutCommand {
    /// Sequence number, starting at 1. Ensures that each command is applied only once.
    pub number: u32,
    pub action: RolloutAction,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutAction {
    Pause,
    Resume,
    Abort,
    /// Skips the remaining canary steps and all pauses.
    Promote,
}

/// A project's rollout requests that have no result yet, each with its latest command.
pub type RolloutRequests = SortedMap<RequestId, (RolloutRequest, Option<RolloutCommand>)>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RolloutEnd {
    pub id: RequestId,
    pub result: RolloutResult,
}

// Volumes.

/// An operator's request to change a volume. The scheduler handles each request at most once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// Volume revision that the request is based on, or `None` for a new volume. The request is
    /// ignored unless this matches the current revision, so a stale request never overwrites newer
    /// data.
    pub based_on: Option<u64>,
    pub action: VolumeAction,
}

/// An operation on a volume. If `node` is `None`, the scheduler selects a node. If `size_bytes` is
/// `None`, the volume's current or declared size is used.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeAction {
    Create {
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    },
    /// Moves the volume, along with any volumes that specs use together with it.
    Move {
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    },
    /// Restores a snapshot into a new copy of the volume. The previous copy is kept on its node.
    Restore {
        snapshot: Arc<str>,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    },
    /// Switches the volume to another of its existing copies. The previously used copy is kept.
    UseCopy(VolumeEpoch),
    DeleteCopy(VolumeEpoch),
    /// Removes the volume from the cluster. Deletes the active copy of its data if that copy's node
    /// is reachable. All other copies are kept.
    Remove,
    /// Removes the volume from the cluster. Unlike `Remove`, this never deletes the data, even if
    /// the volume's node is reachable.
    Abandon,
    /// Cancels the volume operation that is in progress, and unlocks the volume.
    Cancel,
    /// Marks the volume as waiting to be restored from another cluster. This prevents an empty
    /// volume from being created in its place, unless an operator asks for one.
    AwaitRestore,
    /// Restores the volume and `others` in one operation, so that no instance sees a mix of old and
    /// restored data. `snapshot` must identify a snapshot of each.
    RestoreTogether {
        snapshot: Arc<str>,
        others: Vec<VolumeName>,
        node: Option<NodeKey>,
    },
    /// Keeps the data of an unused volume from changing until a `Cancel` or its removal.
    Lock,
}

/// The latest operator request for each volume of a project.
pub type VolumeRequests = SortedMap<VolumeName, (RequestId, VolumeRequest)>;

// Autoscaling.

/// The autoscaling policy of a service. With multiple targets, the one that requires the most
/// instances wins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Autoscaling {
    pub min: u32,
    pub max: u32,
    /// Target CPU usage, as a percentage of an instance's CPU reservation.
    pub cpu_percent: Option<u32>,
    /// Target request rate per instance, in thousandths of a request per second.
    pub request_millis: Option<u64>,
    /// How long the load must stay low before the service is scaled down.
    pub cooldown: TimeSpan,
}

/// A node's load measurement for one spec, used for autoscaling. Request rates are not included,
/// because they are already part of the traffic metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LoadSample {
    /// Combined CPU usage of the node's ready instances, in millicores.
    pub cpu_millis: u64,
    pub instances: u32,
}

// Schedules.

/// A cron schedule for a job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule {
    /// The spec to run. Its restart policy must be `Never`.
    pub job: SpecId,
    pub policy: CronPolicy,
    pub control: ScheduleControl,
}

/// When and how a scheduled job runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CronPolicy {
    pub cron: String,
    pub time_zone: String,
    pub may_overlap: bool,
    /// Whether the job catches up after an outage by running its most recent missed cron
    /// occurrence.
    pub catches_up: bool,
    pub retries: u32,
    /// Timeout for each attempt to run the job.
    pub timeout: Option<TimeSpan>,
}

/// The effect of operator commands on a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScheduleControl {
    /// Start of the schedule. Earlier cron occurrences are ignored.
    pub since: WallTime,
    pub is_paused: bool,
    /// Time at which an operator last triggered a run manually.
    pub triggered_at: WallTime,
    /// Time at which an operator last canceled the job. Runs that were due at or before this time
    /// are stopped.
    pub cancelled_at: WallTime,
}

impl ScheduleControl {
    /// The state of a stopped service's schedule, which cancels all runs.
    pub const STOPPED: ScheduleControl = ScheduleControl {
        since: WallTime::from_millis(0),
        is_paused: true,
        triggered_at: WallTime::from_millis(0),
        cancelled_at: WallTime::from_millis(u64::MAX),
    };
}

impl Schedule {
    /// Maximum number of schedules per project.
    pub const COUNT_MAX: usize = 16;

    /// Maximum number of concurrent runs when [`CronPolicy::may_overlap`] is set.
    pub const OVERLAP_MAX: usize = 4;

    /// How late a cron occurrence can be handled before it counts as missed.
    pub const LATENESS_MAX: TimeSpan = TimeSpan::secs(60);
}
