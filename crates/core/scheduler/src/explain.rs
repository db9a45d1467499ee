//! What people read of scheduling: decisions, why an instance waits, and what stands against a node.

use std::fmt;

use conduct_model::{
    BundleId, InstanceId, NodeKey, Restart, Role, Roles, Span, SystemName, VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::assignment::{
    ApplyFailure, ApplyResult, ApplyStage, Assigned, Assignment, Autoscaled, BundleAssignment,
    Cause, Content, Desired, DesiredState, Load, Metric, OperationKind, Phase, Rollout,
    RolloutFailure, RolloutResult, Run, RunState, ServiceFailure, SlotId, Stage, StopReason,
    Termination, VolumeDecision, VolumeFailure,
};
use crate::cluster_view::{
    Closed, ClusterView, InstanceState, Rejection, Resource, RoleMatching, VolumeProblem,
    VolumeWait,
};
use crate::placement::{NewInstance, place_volumes, rejection, rejections, stays};
use crate::quotas::{Bytes, Cpus, Excess};
use crate::volume_access;

/// A decision, and what it is about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DecisionEvent {
    pub bundle: Option<BundleId>,
    pub instance: Option<InstanceId>,
    pub decision: Decision,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Decision {
    // This node decides for the system from now on.
    Owned { system: SystemName, epoch: u64 },
    Disowned { system: SystemName },
    Placed { on: NodeKey },
    // Another node is asked.
    Rejected { on: NodeKey, why: Rejection },
    // With the first thing that stands against each node, at most `REJECTIONS_MAX` different ones.
    Unplaced { missing: u32, rejections: Vec<(NodeKey, Rejection)> },
    // No instance of the bundle is without a node any more.
    AllPlaced,
    // Its node is ordered to start it. It may join `seeds` running instances.
    StartOrdered { seeds: u32 },
    // `took` is the time from the order to start until it was ready.
    Started { took: Span },
    // `attempt` counts the failures in a row.
    StartFailed { termination: Termination, attempt: u32 },
    CrashLoop { failed_starts: u32 },
    // The bundle is started again although its starts failed.
    Retried,
    // The crash loop is over.
    Recovered,
    // It failed after it had been ready.
    Failed { termination: Termination, restarts_in: Span },
    // It ended without being to blame, and starts again.
    Interrupted(Termination),
    // It is not started again. A job ends like this also when it has failed.
    Completed(Termination),
    NodeDown,
    // Its node is silent and its time to start is over: others may start.
    Overdue,
    Stopping(StopReason),
    Stopped,
    // Another instance takes its place, then it ends.
    Moving,
    // The assignment does not name it, so its node ends it.
    Surplus,
    Volume(VolumeId, VolumeDecision),
    WaitsForVolume(VolumeWait),
    // It began, or is in another stage now.
    Rollout(Box<Rollout>),
    Autoscaled(Autoscaled),
    // A run of the schedule with this name began, or an attempt has ended.
    Run(String, Box<Run>),
    WaitsForQuota(Excess),
    // It has run on while its node was down, and counts again.
    Returned,
    // Its node has no quorum, and starts it again without an owner.
    RestartedLocally,
    // It began, turned back, or ended.
    Apply { system: SystemName, number: u64, stage: Box<ApplyStage> },
}

impl Decision {
    /// `conduct why` tells all of them.
    pub(crate) const REJECTIONS_MAX: usize = 10;

    /// The name by which programs know it.
    pub const fn name(&self) -> &'static str {
        match self {
            Decision::Owned { .. } => "owning",
            Decision::Disowned { .. } => "disowned",
            Decision::Placed { .. } => "placed",
            Decision::Rejected { .. } => "declined",
            Decision::Unplaced { .. } => "unplaced",
            Decision::Started { .. } => "started",
            Decision::StartFailed { .. } => "startFailed",
            Decision::CrashLoop { .. } => "crashLoop",
            Decision::Stopping(_) => "stopping",
            Decision::Surplus => "surplus",
            Decision::Volume(_, VolumeDecision::Failed(_)) => "volumeFailed",
            Decision::Volume(..) => "volumeChanged",
            Decision::WaitsForVolume(_) => "waitsForVolume",
            Decision::WaitsForQuota(_) => "waitsForQuota",
            Decision::Rollout(rollout) => match &rollout.stage {
                Stage::RollingBack(_) => "rolloutFailed",
                Stage::Ended(RolloutResult::Succeeded) => "rolloutSucceeded",
                Stage::Ended(_) => "rolloutRolledBack",
                _ => "rolloutProgressed",
            },
            Decision::Apply { stage, .. } => match **stage {
                ApplyStage::Applying => "applyStarted",
                ApplyStage::Ended(ApplyResult::Succeeded) => "applySucceeded",
                ApplyStage::Ended(ApplyResult::RolledBack(_)) => "applyRolledBack",
                ApplyStage::RollingBack(_) | ApplyStage::Ended(_) => "applyFailed",
            },
            Decision::Autoscaled(_) => "autoscaled",
            Decision::Run(_, run) => match run.state {
                RunState::Active => "jobDue",
                RunState::Succeeded { .. } => "jobSucceeded",
                RunState::Failed { .. } | RunState::TimedOut => "jobFailed",
                RunState::Cancelled | RunState::Skipped | RunState::Missed => "jobSkipped",
            },
            _ => "noted",
        }
    }

    /// `name` is how nodes are called.
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            Decision::Owned { system, epoch } => format!("decides for {system}, epoch {epoch}"),
            Decision::Disowned { system } => format!("does not decide for {system} any more"),
            Decision::Placed { on } => format!("placed on {}", name(*on)),
            Decision::Rejected { on, why } => format!("rejected by {}: {why}", name(*on)),
            Decision::Unplaced { missing, rejections } => {
                let each = rejections.iter().map(|(node, why)| format!("; {} {why}", name(*node)));
                format!("no node can take {missing} more{}", each.collect::<String>())
            }
            Decision::AllPlaced => "every instance has a node".to_owned(),
            Decision::StartOrdered { seeds: 0 } => "starts first".to_owned(),
            Decision::StartOrdered { seeds } => format!("starts beside {seeds} running instances"),
            Decision::Started { took } => format!("ready after {took}"),
            Decision::StartFailed { termination, attempt } => {
                format!("start {attempt} failed: {termination}")
            }
            Decision::CrashLoop { failed_starts } => {
                format!("crash loop: {failed_starts} starts in a row failed")
            }
            Decision::Retried => "is started again".to_owned(),
            Decision::Recovered => "the crash loop is over".to_owned(),
            Decision::Failed { termination, restarts_in: Span::ZERO } => {
                format!("{termination}, restarts at once")
            }
            Decision::Failed { termination, restarts_in } => {
                format!("{termination}, restarts in {restarts_in}")
            }
            Decision::Interrupted(termination) => format!("{termination}, restarts"),
            Decision::Completed(termination) => match termination.cause {
                Cause::Exited(0) => format!("completed: {termination}"),
                // SIGTERM completes a service and fails a job. The event does not say which it was.
                _ if termination.is_completion(Restart::Never) => format!("ended: {termination}"),
                _ => format!("failed: {termination}"),
            },
            Decision::Returned => "has kept running while its node was away".to_owned(),
            Decision::RestartedLocally => {
                "is restarted by its node, which has no quorum".to_owned()
            }
            Decision::NodeDown => "its node is down".to_owned(),
            Decision::Overdue => {
                "did not become ready in time, and its node does not answer".to_owned()
            }
            Decision::Stopping(reason) => format!("stopping: {reason}"),
            Decision::Stopped => "stopped".to_owned(),
            Decision::Moving => "gets a successor on another node".to_owned(),
            Decision::Surplus => "is not assigned to this node and stops".to_owned(),
            Decision::Volume(volume, decision) => decision.sentence(volume, name),
            Decision::WaitsForVolume(wait) => wait.sentence(name),
            Decision::WaitsForQuota(excess) => excess.to_string(),
            Decision::Rollout(it) => format!("rollout of {}: {}", it.service, it.sentence(name)),
            Decision::Apply { system, number, stage } => {
                format!("release {number} of {system}: {}", stage.sentence(name))
            }
            Decision::Autoscaled(it) => it.to_string(),
            Decision::Run(schedule, run) => format!("run {} of {schedule} {run}", run.number),
        }
    }
}

impl fmt::Display for Autoscaled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "scaled from {} to {}: ", self.from, self.scale)?;
        let Some(Load { metric, total, target }) = self.load else {
            let limit = if self.scale > self.from { "minimum" } else { "maximum" };
            return write!(f, "that is the {limit}");
        };
        let most = if self.scale < self.from { "at most " } else { "" };
        match metric {
            Metric::Cpu => write!(f, "the instances used {most}{}", Cpus(total)),
            Metric::Requests => {
                write!(f, "the service got {most}{} requests a second", total.div_ceil(1_000))
            }
            Metric::Nodes => return f.write_str("so many nodes can run it"),
            Metric::Query => write!(f, "the query returned {most}{}", total as f64 / 1e3),
        }?;
        write!(f, ", and the target is {} for each instance", target as f64 / 1e3)
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.state {
            RunState::Active if self.failed_attempts > 0 => {
                write!(f, "is in attempt {}", self.failed_attempts.saturating_add(1))
            }
            RunState::Active => f.write_str("has begun"),
            RunState::Succeeded { lasted } => write!(f, "succeeded after {lasted}"),
            RunState::Failed { cause, lasted } => {
                let end = Termination {
                    cause: cause.clone(),
                    was_ready: true,
                    daemon_away: false,
                    lasted: *lasted,
                };
                write!(f, "failed: {end}")
            }
            RunState::TimedOut => f.write_str("failed: its time limit was over"),
            RunState::Cancelled => f.write_str("was stopped"),
            RunState::Skipped => f.write_str("was skipped: an earlier run had not ended"),
            RunState::Missed => f.write_str("was missed: the cluster could not start it in time"),
        }
    }
}

impl Rollout {
    /// What it does at this moment. `name` is how nodes are called.
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let stage = match &self.stage {
            Stage::Canary { .. } => {
                format!(
                    "the new release gets {} % of the requests",
                    self.new_percent().unwrap_or(0)
                )
            }
            Stage::Standby => "the new release starts without requests".to_owned(),
            Stage::Rolling => format!("{} of {} new instances ready", self.replaced, self.goal),
            Stage::Monitoring if self.new_percent().is_some() => {
                "the new release gets all requests".to_owned()
            }
            Stage::Monitoring => "watching the new instances".to_owned(),
            Stage::RollingBack(failure) => format!("going back: {}", failure.sentence(name)),
            Stage::Ended(result) => result.sentence(name),
        };
        if self.is_paused { format!("paused, {stage}") } else { stage }
    }
}

impl ApplyStage {
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let (state, failure) = match self {
            ApplyStage::Applying => return "applying".to_owned(),
            ApplyStage::Ended(ApplyResult::Succeeded) => return "succeeded".to_owned(),
            ApplyStage::Ended(ApplyResult::Superseded) => {
                return "a later release took over".to_owned();
            }
            ApplyStage::RollingBack(failure) => ("going back", failure),
            ApplyStage::Ended(ApplyResult::RolledBack(failure)) => ("rolled back", failure),
            ApplyStage::Ended(ApplyResult::Failed(failure)) => ("failed", failure),
        };
        format!("{state}: {}", failure.sentence(name))
    }
}

impl ApplyFailure {
    pub fn sentence(&self, node: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            ApplyFailure::Service { name, cause, .. } => match &**cause {
                ServiceFailure::Rollout(failure) => format!("{name}: {}", failure.sentence(node)),
                ServiceFailure::Ended(termination) => format!("{name} {termination}"),
                ServiceFailure::NoRoom => format!("no node has room for all instances of {name}"),
                ServiceFailure::VolumeInUse { volume, by } => format!(
                    "{name} cannot use the volume {volume} while {by} does. If {by} was renamed or \
                     removed, apply with --prune, which stops it first. Otherwise, apply both services"
                ),
            },
            ApplyFailure::SecretLost(name) => format!("the new value of the secret {name} is lost"),
            ApplyFailure::RecordLost => {
                "the request was lost with the nodes that had it".to_owned()
            }
        }
    }
}

impl RolloutResult {
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            RolloutResult::Succeeded => "succeeded".to_owned(),
            RolloutResult::RolledBack(failure) => {
                format!("rolled back: {}", failure.sentence(name))
            }
            RolloutResult::Refused { .. } => "refused: another rollout was running".to_owned(),
        }
    }
}

impl RolloutFailure {
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let percent = |rate: u32| format!("{} %", f64::from(rate / 10) / 10.0);
        let old = |value: Option<String>| {
            value.map(|it| format!(" (old release: {it})")).unwrap_or_default()
        };
        match self {
            RolloutFailure::Ended { instance, node, termination } => {
                format!("instance {} on {} {termination}", instance.short(), name(*node))
            }
            RolloutFailure::Unhealthy { instance, node } => {
                format!(
                    "instance {} on {} failed its liveness check",
                    instance.short(),
                    name(*node)
                )
            }
            RolloutFailure::Errors { requests, success, old_success } => {
                format!(
                    "only {} of {requests} requests succeeded{}",
                    percent(*success),
                    old(old_success.map(percent))
                )
            }
            RolloutFailure::Slow { p99, old_p99 } => {
                format!(
                    "the slowest 1 % of the requests took {p99} or more{}",
                    old(old_p99.map(|it| it.to_string()))
                )
            }
            RolloutFailure::Deadline => {
                "no new instance became ready within the deadline".to_owned()
            }
            RolloutFailure::Aborted => "it was aborted".to_owned(),
            RolloutFailure::ScaleChanged => "another command changed the scale".to_owned(),
            RolloutFailure::Unloaded => "the new release is not loaded".to_owned(),
        }
    }
}

impl VolumeDecision {
    fn sentence(&self, volume: &VolumeId, name: &dyn Fn(NodeKey) -> String) -> String {
        use OperationKind::{Create, Move, Restore, UseCopy};
        use VolumeDecision::{Began, Finished};
        let (what, node) = match self {
            Began(Create, node) => ("is being created on", node),
            Began(Move, node) => ("is being copied to", node),
            Began(Restore { .. } | UseCopy, node) => ("is being restored on", node),
            Finished(Create, node) => ("was created on", node),
            Finished(Move, node) => ("was moved to", node),
            Finished(Restore { .. } | UseCopy, node) => ("was restored on", node),
            VolumeDecision::Mirroring(node) => ("gets a second copy on", node),
            VolumeDecision::InSync(node) => ("has a current second copy on", node),
            VolumeDecision::Outdated(node) => ("goes on without its copy on", node),
            VolumeDecision::Promoted(node) => ("switches to its copy on", node),
            VolumeDecision::Grown => return format!("the volume {volume} has grown"),
            VolumeDecision::Unmirrored => return format!("the volume {volume} has one copy now"),
            VolumeDecision::Failed(failure) => return failure.sentence(volume, name),
            VolumeDecision::CopyDeleted(epoch) => {
                return format!("the copy {epoch} of the volume {volume} is deleted");
            }
            VolumeDecision::Removed => return format!("the volume {volume} was removed"),
        };
        format!("the volume {volume} {what} {}", name(*node))
    }
}

impl VolumeFailure {
    /// `name` is how nodes are called.
    pub fn sentence(&self, volume: &VolumeId, name: &dyn Fn(NodeKey) -> String) -> String {
        let why = match self {
            VolumeFailure::Busy(other) => {
                format!("{}/{other} is being created, moved or restored", volume.system)
            }
            VolumeFailure::Exists => "it exists already".to_owned(),
            VolumeFailure::NotCreated => "it has no data yet".to_owned(),
            VolumeFailure::InUse(bundle) => format!("{bundle} uses it"),
            VolumeFailure::Stopping(bundle) => format!(
                "{bundle} is still stopping, which takes up to 20 s on a node that is down; try again"
            ),
            VolumeFailure::UnknownCopy(other) => format!(
                "{other} has a copy that the cluster does not know; use or delete that first"
            ),
            VolumeFailure::NoSuchCopy(epoch) => format!("no node has another copy {epoch}"),
            VolumeFailure::NoNode(rejections) => {
                let each = rejections.iter().map(|(node, why)| format!("; {} {why}", name(*node)));
                format!("no node can take it{}", each.collect::<String>())
            }
            VolumeFailure::NodeDown(node) => format!("{} is down", name(*node)),
            VolumeFailure::Node(node, why) => format!("{}: {why}", name(*node)),
            VolumeFailure::Quota(excess) => excess.to_string(),
            VolumeFailure::Shrinks => {
                "a mirrored volume only grows; apply it with copies: 1 first".to_owned()
            }
            VolumeFailure::Cancelled => "the operation was cancelled".to_owned(),
        };
        format!("the volume {volume} is unchanged: {why}")
    }
}

impl VolumeWait {
    /// Names the commands that help, unless that depends on snapshots. `name` is how nodes are called.
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let volume = &self.volume;
        let restore = format!("conduct volume restore {volume}");
        let problem = match &self.problem {
            VolumeProblem::NotCreated => "is not created yet".to_owned(),
            VolumeProblem::Changing(node) => format!("is being prepared on {}", name(*node)),
            VolumeProblem::Stopping => "is used by an instance that stops".to_owned(),
            VolumeProblem::InUse { by } => format!(
                "allows one writer, and {by} uses it. For several instances, declare it as shared or per-node"
            ),
            VolumeProblem::NodeDown(node) => format!("is on {}, which is down", name(*node)),
            VolumeProblem::Missing(node) => format!("is missing on the disk of {}", name(*node)),
            VolumeProblem::NotRestored => format!(
                "is not restored yet. Restore it: {restore}. Or begin without data: conduct volume \
                 create {volume}"
            ),
            VolumeProblem::UnknownCopy(copy) => format!(
                "has a copy on {} that the cluster does not know. Use it: {restore} --copy {epoch}. \
                 Or delete it: conduct volume remove {volume} --copy {epoch}",
                name(copy.node),
                epoch = copy.epoch
            ),
            VolumeProblem::Apart { other } => format!(
                "is not on the node of {}/{other}. Move both to one node: conduct volume move \
                 {volume} --to NODE",
                volume.system
            ),
            VolumeProblem::Outdated { primary, mirror } => format!(
                "has lost its copy on {}, and the one on {} may lack the latest writes. Bring the \
                 first back. Or give up those writes: {restore} --copy {}",
                name(*primary),
                name(mirror.node),
                mirror.epoch
            ),
            VolumeProblem::FailingOver(node) => format!(
                "is failing over to {}, which has all its data. No action is needed",
                name(*node)
            ),
            VolumeProblem::Unverified { copy, other } => format!(
                "waits for its copy on {}, which may be newer than the one on the rebooted {}. \
                 If that copy is permanently lost: {restore} --copy {}",
                name(*other),
                name(copy.node),
                copy.epoch
            ),
            VolumeProblem::NewerReplica(copy) => format!(
                "has newer data on {} than on its primary, whose disk failed. Both copies are kept. \
                 Use the newer one: {restore} --copy {}",
                name(copy.node),
                copy.epoch
            ),
            VolumeProblem::Unusable(node, why) => {
                format!("cannot be used on {}: {why}", name(*node))
            }
            VolumeProblem::Mirroring(node) => format!(
                "waits for its second copy on {}. If that lasts: conduct volume show {volume}",
                name(*node)
            ),
            VolumeProblem::NoMirror(rejections) => {
                let each = rejections.iter().map(|(node, why)| format!("; {} {why}", name(*node)));
                let each: String = each.collect();
                format!("needs a second node that has room for it and can run its services{each}")
            }
        };
        format!("the volume {volume} {problem}")
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StopReason::ScaledDown => "fewer instances are desired",
            StopReason::Unloaded => "its release was removed",
            StopReason::Moved => "it moves to another node",
            StopReason::TimeLimit => "its time limit is over",
            StopReason::Cancelled => "an operator has stopped the run",
            StopReason::Outdated => "one of its secrets has changed",
            StopReason::VolumeChanges => "its volume is moved or restored",
            StopReason::Restarted => "a rollout restarts it",
            StopReason::Preempted => {
                "it is not ready yet, and a working release needs the start gate"
            }
            StopReason::Unhealthy => "its health check failed too often",
            StopReason::CrashLoop => "its release is in a crash loop",
            StopReason::Overdue => "it did not become ready in time",
        })
    }
}

/// As in `exited with 1 after 0.2 s`.
impl fmt::Display for Termination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lasted = self.lasted;
        match &self.cause {
            Cause::Exited(code) => write!(f, "exited with {code} after {lasted}"),
            Cause::Killed(signal) => write!(f, "killed by signal {signal} after {lasted}"),
            Cause::OutOfDisk => write!(f, "exceeded its disk-space after {lasted}"),
            Cause::OutOfMemory => write!(f, "ran out of memory after {lasted}"),
            Cause::StartTimedOut => write!(f, "did not become ready within {lasted}"),
            Cause::NotLaunched(why) => write!(f, "could not start: {why}"),
            Cause::Stopped => write!(f, "was stopped after {lasted}"),
            Cause::LeaseEnded => write!(
                f,
                "was stopped because its lease ran out: its daemon was away or had no quorum for 12 s"
            ),
            Cause::OrderExpired => write!(
                f,
                "was not started: its node took more than 3 s to write the order to its disk"
            ),
            Cause::DiskFailing => write!(f, "was given up: its node cannot write to its disk"),
            Cause::Shutdown => write!(f, "was stopped because its node shut down"),
            Cause::Lost => write!(f, "is gone, and nobody knows how it ended"),
            Cause::ArchiveDamaged => {
                write!(f, "could not start: its archive is damaged on that node")
            }
        }
    }
}

/// As a sentence whose subject is the node.
impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Unreachable => f.write_str("does not answer"),
            Rejection::Restarting => f.write_str("its daemon restarts"),
            Rejection::Down => f.write_str("is down"),
            Rejection::Flapping => f.write_str("comes and goes: it has to stay for 10 s first"),
            Rejection::Unreported => f.write_str("has not reported yet what it offers"),
            Rejection::Closed(closed) => closed.fmt(f),
            Rejection::Kinds { lacking } => write!(f, "has no {lacking}"),
            Rejection::Roles { needed, rule } => write_roles(f, needed, *rule),
            Rejection::Constraint(constraint) => {
                write!(f, "does not meet the constraint {constraint}")
            }
            Rejection::MaxPerNode { name, max_per_node } => {
                write!(f, "already runs {name} (max-per-node = {max_per_node})")
            }
            Rejection::Sibling { name } => {
                write!(f, "has {name}, and each numbered replica needs a node of its own")
            }
            Rejection::Affinity { name } => {
                write!(f, "does not run {name}, beside which it has to run")
            }
            Rejection::Short { of, needed, free } => match of {
                Resource::Cpu => write!(f, "needs {}, {} free", Cpus(*needed), Cpus(*free)),
                Resource::Memory => {
                    write!(f, "needs {} of memory, {} free", Bytes(*needed), Bytes(*free))
                }
                Resource::Disk => {
                    write!(f, "needs {} of disk, {} free", Bytes(*needed), Bytes(*free))
                }
            },
            Rejection::VolumeElsewhere => f.write_str("does not have the volumes"),
            Rejection::VolumeMissing(name) => write!(f, "does not have the volume {name}"),
            Rejection::VolumeInUse(name) => write!(f, "still runs a writer of the volume {name}"),
            Rejection::VolumeFailed { why } => write!(f, "could not create a volume: {why}"),
            Rejection::TooManyVolumes => write!(
                f,
                "gets no more volumes: a node has at most 500, and a project {}",
                Assignment::VOLUMES_MAX
            ),
            Rejection::NoPartner => f.write_str(
                "has no partner: a mirror needs two core nodes with DRBD, or two agents",
            ),
            Rejection::HasVolume => f.write_str("has the volume now"),
            Rejection::TooOld => f.write_str("is too old for this release: upgrade the node"),
            Rejection::Full { instances } => {
                write!(f, "already runs {instances} instances, the most that a node may")
            }
            Rejection::SystemFull => write!(
                f,
                "gets no more of this project: it has {} instances, the most that a project may",
                Assignment::SLOTS_MAX
            ),
        }
    }
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Closed::CoreOnly => "runs no instances",
            Closed::Draining | Closed::Emptying => "is being drained",
            Closed::Quarantined => "is quarantined",
            Closed::Adopting => "has just started and still looks for its instances",
            Closed::DiskFailing => "has a failing disk",
        })
    }
}

fn write_roles(f: &mut fmt::Formatter<'_>, needed: &Roles, rule: RoleMatching) -> fmt::Result {
    let needed: Vec<&str> = needed.iter().map(Role::as_str).collect();
    match (needed.as_slice(), rule) {
        ([one], _) => write!(f, "does not have the role {one}"),
        (several, RoleMatching::Any) => write!(f, "has none of the roles {}", several.join(", ")),
        (several, _) => write!(f, "does not have the roles {}", several.join(", ")),
    }
}

/// Why fewer instances of a bundle run than desired.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Why {
    pub desired: u32,
    pub running: u32,
    /// One for each instance that does not run, or one for several.
    pub waits: Vec<Wait>,
    /// The first thing that stands against one more instance on each node; nodes that would take
    /// one are left out.
    pub nodes: Vec<(NodeKey, Rejection)>,
    /// Instances that keep running on these drained nodes.
    pub stays: Vec<(NodeKey, Stay)>,
}

/// Why an instance does not leave its drained node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stay {
    Volume(VolumeId),
    Job,
    NoNode,
    CrashLoop,
}

impl fmt::Display for Stay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stay::Volume(volume) => write!(f, "its volume {volume} is on this node"),
            Stay::Job => f.write_str("it is a job that has not ended yet"),
            Stay::NoNode => f.write_str("no other node can take it"),
            Stay::CrashLoop => f.write_str("its replacement does not start"),
        }
    }
}

/// What an instance waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wait {
    /// It did its work, and waits for somebody to set the scale.
    Completed,
    /// A job does not run again after a failure, until somebody sets the scale.
    JobFailed(Termination),
    /// Its node prepares it, or it waits for the start gate.
    Pending {
        on: NodeKey,
        /// The instance that holds the start gate.
        behind: Option<(BundleId, NodeKey)>,
    },
    Starting {
        on: NodeKey,
    },
    /// Another instance in its place has not ended yet.
    Stopping {
        on: NodeKey,
    },
    /// The one before it failed: it starts after a delay.
    BackOff {
        quick_ends: u32,
    },
    CrashLoop {
        failed_starts: u32,
        last_failure: Option<Termination>,
    },
    /// No node can take them.
    NoNode {
        missing: u32,
    },
    /// The owner of the system has not placed them yet.
    Unplaced {
        missing: u32,
    },
    Volume {
        missing: u32,
        wait: VolumeWait,
    },
    Quota {
        missing: u32,
        excess: Excess,
    },
}

/// Explains why fewer instances of a bundle run than desired. Any node can: it takes what every
/// node knows.
pub fn why(
    cluster: &ClusterView,
    desired_state: &DesiredState,
    assignment: &Assignment,
    bundle: BundleId,
) -> Why {
    let Some(desired) = desired_state.get(&bundle) else {
        return Why::default();
    };
    let mut why = Why { desired: desired.scale, ..Why::default() };
    let has_process = |assigned: &Assigned| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        reported.is_some_and(|instance| instance.state == InstanceState::Starting)
    };
    let system = &desired.requirements.system;
    let mut instances = assignment.instances().filter(|(id, _)| {
        desired_state.get(&id.bundle).is_none_or(|other| other.requirements.system == *system)
    });
    let gate = instances.find(|(_, it)| it.phase == Phase::HoldsGate && has_process(it));
    let gate = gate.map(|(id, assigned)| (id.bundle, assigned.node));
    let assigned = assignment.bundles.get(&bundle);
    let requirements = &desired.requirements;
    let volume_wait = volume_access::check(cluster, assignment, requirements);
    for slot in assigned.into_iter().flat_map(|it| it.slots.values()) {
        match &slot.content {
            // It keeps its slot until its lease is over.
            Content::Assigned(it) if volume_wait.is_some() && cluster.is_gone(&it.node) => {}
            Content::Assigned(assigned) => {
                let stay = stay(cluster, assignment, (bundle, desired), assigned);
                why.stays.extend(stay.map(|stay| (assigned.node, stay)));
                why.count(assigned, has_process(assigned), gate);
            }
            Content::Completed => {
                // The failure of a service is older: it was restarted, and has then completed.
                let is_job = requirements.restart == Restart::Never;
                let failure = assigned.filter(|_| is_job).and_then(|it| it.last_failure.clone());
                why.waits.push(failure.map_or(Wait::Completed, Wait::JobFailed));
            }
            Content::Empty { .. } if slot.quick_ends > 1 => {
                let quick_ends = slot.quick_ends;
                why.waits.push(Wait::BackOff { quick_ends });
            }
            Content::Empty { .. } => {}
        }
    }
    let missing = desired.scale.saturating_sub(why.running + why.waits.len() as u32);
    let over_quota = assignment.quota.as_ref().and_then(|it| it.waiting.get(&bundle));
    let over_quota =
        over_quota.filter(|_| missing > 0).map(|(count, it)| (missing.min(*count), it));
    let missing = missing - over_quota.map_or(0, |(count, _)| count);
    let others = assignment.instances().map(|(id, it)| (id.bundle, it.is_stopping()));
    let volume_wait =
        volume_wait.or_else(|| volume_access::other_writer(desired_state, requirements, others));
    let volume_node = volume_access::node_of(assignment, requirements);
    let nodes =
        || rejections(cluster, &NewInstance { volume_node, ..NewInstance::first(bundle, desired) });
    match volume_wait {
        _ if missing == 0 && why.stays.iter().any(|(_, stay)| *stay == Stay::NoNode) => {
            why.nodes = nodes();
        }
        _ if missing == 0 => {}
        Some(wait) if wait.problem != VolumeProblem::NotCreated => {
            why.waits.push(Wait::Volume { missing, wait });
        }
        uncreated => {
            why.waits.push(match assigned {
                Some(it) if it.is_crash_loop() => Wait::CrashLoop {
                    failed_starts: it.failed_starts,
                    last_failure: it.last_failure.clone(),
                },
                Some(BundleAssignment { missing: 1.., .. }) => Wait::NoNode { missing },
                _ => Wait::Unplaced { missing },
            });
            why.nodes = match uncreated {
                Some(_) => volume_rejections(cluster, desired_state, assignment, desired),
                None => nodes(),
            };
        }
    }
    why.waits.extend(over_quota.map(|(missing, it)| Wait::Quota { missing, excess: it.clone() }));
    why
}

/// Why the volumes of a bundle are not created on each node.
fn volume_rejections(
    cluster: &ClusterView,
    desired_state: &DesiredState,
    assignment: &Assignment,
    desired: &Desired,
) -> Vec<(NodeKey, Rejection)> {
    let sizes = volume_access::uncreated(desired_state, assignment, &desired.requirements);
    let failures = sizes.keys().filter_map(|name| match &assignment.volumes.get(name)?.failure {
        Some(VolumeFailure::Node(node, why)) => {
            Some((*node, Rejection::VolumeFailed { why: why.clone() }))
        }
        _ => None,
    });
    let failures: Vec<_> = failures.collect();
    let node = volume_access::node_of(assignment, &desired.requirements);
    place_volumes(cluster, (desired_state, assignment), &sizes, (node, &failures), &[])
        .err()
        .unwrap_or(failures)
}

fn stay(
    cluster: &ClusterView,
    assignment: &Assignment,
    (bundle, desired): (BundleId, &Desired),
    assigned: &Assigned,
) -> Option<Stay> {
    if assigned.phase != Phase::Running || !cluster.is_drained(&assigned.node) {
        return None;
    }
    let (requirements, problems) = (&desired.requirements, assignment.bundles.get(&bundle)?);
    let is_kept = stays(cluster, (SlotId { bundle, number: 0 }, assigned), desired);
    let can_switch = |used: &conduct_model::VolumeUse| {
        let mirror = assignment.volumes.get(&used.name).and_then(|it| it.mirror.as_ref()?.copy);
        let node = mirror.and_then(|it| cluster.node(&it.node));
        node.is_some_and(|it| {
            rejection(cluster, it, &NewInstance::first(bundle, desired)).is_none()
        })
    };
    match requirements.volumes.first() {
        _ if requirements.restart == Restart::Never => Some(Stay::Job),
        _ if cluster.closed(&assigned.node) == Some(Closed::Emptying) => None,
        Some(_) if requirements.volumes.iter().all(can_switch) => None,
        Some(volume) => {
            let (system, name) = (requirements.system.name.clone(), volume.name.clone());
            Some(Stay::Volume(VolumeId { system, name }))
        }
        None if requirements.exclusive => is_kept.then_some(Stay::NoNode),
        None if problems.is_crash_loop() => Some(Stay::CrashLoop),
        None => (is_kept && problems.missing > 0).then_some(Stay::NoNode),
    }
}

impl Why {
    fn count(&mut self, assigned: &Assigned, has_process: bool, gate: Option<(BundleId, NodeKey)>) {
        let on = assigned.node;
        self.waits.push(match assigned.phase {
            _ if assigned.moving => return,
            Phase::Running => {
                self.running += 1;
                return;
            }
            Phase::HoldsGate | Phase::Overdue if has_process => Wait::Starting { on },
            Phase::Pending | Phase::HoldsGate | Phase::Overdue => {
                Wait::Pending { on, behind: gate }
            }
            Phase::Stopping(_) => Wait::Stopping { on },
        });
    }

    pub const fn is_met(&self) -> bool {
        self.running >= self.desired
    }

    /// How many instances neither a node nor a quota has room for.
    pub fn unplaceable(&self) -> u32 {
        let waits = self.waits.iter().map(|wait| match wait {
            Wait::NoNode { missing } | Wait::Quota { missing, .. } => *missing,
            Wait::Volume { missing, wait } if wait.problem.lasts() => *missing,
            _ => 0,
        });
        waits.sum()
    }

    /// As in `Running 2 of 4: no node can take another`; `name` is how nodes are called.
    pub fn headline(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let count = format!("Running {} of {}", self.running, self.desired);
        match self.waits.last() {
            Some(wait) if !self.is_met() => format!("{count}: {}", wait.sentence(name)),
            _ => count,
        }
    }
}

impl Wait {
    /// `name` is how nodes are called.
    pub fn sentence(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            Wait::Completed => "completed, runs again when its scale is set".to_owned(),
            Wait::JobFailed(end) => format!("failed ({end}), runs again when its scale is set"),
            Wait::Pending { on, behind: None } => format!("{} prepares it", name(*on)),
            Wait::Pending { on, behind: Some((bundle, node)) } => {
                let (on, bundle, node) = (name(*on), bundle.short(), name(*node));
                format!("{on} waits until {bundle} on {node} is ready")
            }
            Wait::Starting { on } => format!("{} has started it, not ready yet", name(*on)),
            Wait::Stopping { on } => format!("{} still stops another instance", name(*on)),
            Wait::BackOff { quick_ends } => {
                format!("ended {quick_ends} times in a row, restarts after a delay")
            }
            Wait::CrashLoop { failed_starts, last_failure: None } => {
                format!("crash loop: {failed_starts} starts in a row failed")
            }
            Wait::CrashLoop { failed_starts, last_failure: Some(last) } => {
                format!("crash loop: {failed_starts} starts in a row failed, the last {last}")
            }
            Wait::NoNode { .. } => "no node can take another".to_owned(),
            Wait::Unplaced { .. } => "not placed yet".to_owned(),
            Wait::Volume { wait, .. } => wait.sentence(name),
            Wait::Quota { excess, .. } => excess.to_string(),
        }
    }
}
