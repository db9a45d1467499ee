//! What operators ask of the owner of a system, and the records that answer them.

use std::sync::Arc;

use conduct_model::{
    BundleId, NodeKey, RequestId, RolloutPlan, SecretName, SortedMap, SortedSet, Span, VolumeEpoch,
    VolumeName, Wall,
};
use serde::{Deserialize, Serialize};

use crate::assignment::{ApplyId, ApplyResult, RolloutRequest, RolloutResult};
use crate::placement::Moves;

/// The open requests of operators for one system.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requests {
    pub volumes: VolumeRequests,
    pub rollouts: RolloutRequests,
    /// For the rollouts of an apply, which have no request among the records.
    pub step_commands: SortedMap<RequestId, RolloutCommand>,
    pub project: ProjectRequests,
    /// By the name of the service.
    pub autoscaling: SortedMap<String, Autoscaling>,
    /// By name.
    pub schedules: SortedMap<String, Schedule>,
    pub moves: Moves,
}

// Projects.

/// A whole project, as a client wants it. It stays as the history of the project.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Apply {
    /// Counts from 1. A higher number takes over from a lower one.
    pub number: u64,
    pub kind: ApplyKind,
    pub services: SortedMap<String, ProjectService>,
    /// The services that leave the project.
    pub removed: SortedSet<String>,
    /// The version that each secret of the project's files should have.
    pub secrets: SortedMap<SecretName, RequestId>,
    /// Those of them that had another value, for people.
    pub changed_secrets: Vec<SecretName>,
    pub rolls_back: bool,
    /// A service that is not ready after so long has failed.
    pub deadline: Span,
    pub by: String,
    pub at: Wall,
    /// Of the files, if they are in Git.
    pub commit: Option<String>,
    /// The owner writes it.
    pub ended: Option<(Wall, ApplyResult)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApplyKind {
    Files,
    /// To the apply with this number.
    Rollback(u64),
    Down,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProjectService {
    pub release: BundleId,
    pub replicas: u32,
    /// The services that depend on it wait until it has completed.
    pub is_job: bool,
    /// It stays as it runs. `release` and `replicas` only say how that was.
    pub is_kept: bool,
    pub plan: RolloutPlan,
    pub image: Option<String>,
    /// How it differs from what ran before, for people.
    pub change: ServiceChange,
    pub changes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ServiceChange {
    Create,
    Replace,
    Scale,
    Retry,
    #[default]
    Keep,
}

/// What the records say of one project.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProjectRequests {
    /// Those without a result.
    pub applies: SortedMap<ApplyId, Apply>,
    pub has_history: bool,
    /// Whether records and releases wait for their removal.
    pub is_untidy: bool,
    /// The version of each secret. Like the next, it is filled only while there is an open apply.
    pub secrets: SortedMap<SecretName, RequestId>,
    /// The versions whose values are kept.
    pub kept_secrets: SortedSet<(SecretName, RequestId)>,
}

/// A record that the node writes for the owner. Each is asked for again until the records show it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProjectWrite {
    /// Give the secret the value of this version, or remove it.
    Secret(SecretName, Option<RequestId>),
    Result(RequestId, ApplyResult),
    /// Remove what has left the history.
    Tidy,
}

impl Apply {
    pub const DEADLINE: Span = Span::secs(300);
}

// Rollouts.

/// The latest command of an operator for a rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RolloutCommand {
    /// Counts from 1, so that each command has its effect once.
    pub number: u32,
    pub action: RolloutAction,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutAction {
    Pause,
    Resume,
    Abort,
    /// Skips the remaining steps of a canary, and all pauses.
    Promote,
}

/// The requests of a system that have no result yet.
pub type RolloutRequests = SortedMap<RequestId, (RolloutRequest, Option<RolloutCommand>)>;

/// The records that end a request. The node writes the scales first: a node that knows the result
/// knows them too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RolloutEnd {
    pub id: RequestId,
    pub result: RolloutResult,
    /// With their affinities.
    pub scales: Vec<(BundleId, u32, Option<BundleId>)>,
}

// Volumes.

/// What an operator asks for. The owner handles each request at most once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// The revision of the volume that the operator saw; `None` for an unknown volume. Any other
    /// revision makes the request void, so an old request never replaces newer data.
    pub based_on: Option<u64>,
    pub action: VolumeAction,
}

/// The owner chooses a node that is `None`. A size that is `None` stays, or is that of the bundles.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeAction {
    Create {
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    },
    /// Also moves the volumes that bundles use together with this one.
    Move {
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    },
    /// The copy that was present stays on its node.
    Restore {
        snapshot: Arc<str>,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    },
    /// Makes another copy the present one, as `Restore` does with a new one.
    UseCopy(VolumeEpoch),
    DeleteCopy(VolumeEpoch),
    /// Deletes the present copy, if its node answers. All other copies stay.
    Remove,
    /// Removes the volume and deletes no copy, even if its node has returned meanwhile.
    Abandon,
    /// Ends the operation that is under way.
    Cancel,
    /// The volume has data in another cluster, so it must not be created empty unless an operator asks.
    AwaitRestore,
}

/// The latest request for each volume of a system.
pub type VolumeRequests = SortedMap<VolumeName, (RequestId, VolumeRequest)>;

// Autoscaling.

/// What an operator asks for a service. Of several targets, the one that needs the most instances counts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Autoscaling {
    pub min: u32,
    pub max: u32,
    /// Of the CPUs that an instance reserves.
    pub cpu_percent: Option<u32>,
    /// Thousandths of requests a second, for each instance.
    pub request_millis: Option<u64>,
    pub query: Option<LoadQuery>,
    /// The scale falls after the load has been lower for so long.
    pub calm: Span,
}

/// A query to Prometheus whose result is the load of the whole service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LoadQuery {
    pub url: String,
    pub text: String,
    /// Thousandths, for each instance.
    pub target_millis: u64,
}

/// What a node has measured of a bundle. Requests are counted as for rollouts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LoadSample {
    /// Thousandths of CPUs that the ready instances on this node use together.
    Cpu { millis: u64, instances: u32 },
    /// In thousandths.
    Query(u64),
}

// Schedules.

/// What an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schedule {
    /// A bundle that never restarts.
    pub job: BundleId,
    pub cron: String,
    pub time_zone: String,
    /// Earlier times do not count.
    pub since: Wall,
    pub is_paused: bool,
    pub may_overlap: bool,
    /// Whether the last time that was missed during an outage runs afterwards.
    pub catches_up: bool,
    pub retries: u32,
    /// For each attempt.
    pub time_limit: Option<Span>,
    /// When an operator last asked for a run.
    pub triggered_at: Wall,
    /// Runs that were due until then are stopped.
    pub cancelled_at: Wall,
}

impl Schedule {
    /// Of one system.
    pub const COUNT_MAX: usize = 16;

    /// With [`Schedule::may_overlap`], so many runs are active at most.
    pub const OVERLAP_MAX: usize = 4;

    /// A time that is handled later than this was missed.
    pub const LATE_SPAN: Span = Span::secs(60);
}
