//! Human-readable explanations of scheduling: decision events, why instances are waiting, and why
//! nodes were rejected.

use std::fmt;

use conduct_model::{InstanceId, NodeKey, ProjectName, Role, Roles, SpecId, TimeSpan, VolumeId};
use serde::{Deserialize, Serialize};

use crate::assignment::{
    AssignedInstance, Assignment, AutoscaleDecision, Cause, DeploymentFailure, DeploymentResult,
    DeploymentStage, DesiredSpec, DesiredState, Load, Metric, OperationKind, Phase, Rollout,
    RolloutFailure, RolloutResult, Run, RunState, ServiceFailure, SlotContent, SlotId,
    SpecAssignment, Stage, StopReason, Termination, VolumeDecision, VolumeFailure,
};
use crate::cluster_view::{
    ClosedReason, ClusterView, InstanceState, Rejection, Resource, RoleMatching, VolumeProblem,
    VolumeWait,
};
use crate::placement::{NewInstance, must_stay, place_volumes, rejection, rejections};
use crate::quotas::{Bytes, Cpus};
use crate::volume_access;

/// A scheduling decision, with the spec and instance that it applies to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DecisionEvent {
    pub spec: Option<SpecId>,
    pub instance: Option<InstanceId>,
    pub decision: Decision,
}

/// A scheduling decision, as published in the event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Decision {
    // This node became the owner of the project.
    Owned {
        project: ProjectName,
        epoch: u64,
    },
    Disowned {
        project: ProjectName,
    },
    Placed {
        on: NodeKey,
    },
    // A node rejected the instance, so another node is tried.
    Rejected {
        on: NodeKey,
        reason: Rejection,
    },
    // Contains the first rejection reason for up to `REJECTIONS_MAX` nodes.
    Unplaced {
        missing: u32,
        rejections: Vec<(NodeKey, Rejection)>,
    },
    // All instances of the spec have been placed.
    AllPlaced,
    // The node was ordered to start the instance. `seeds` is the number of running instances that
    // it can join.
    StartOrdered {
        seeds: u32,
    },
    // `took` is the time from the start order to readiness.
    Started {
        took: TimeSpan,
    },
    // `attempt` is the number of consecutive failures.
    StartFailed {
        termination: Termination,
        attempt: u32,
    },
    CrashLoop {
        failed_starts: u32,
    },
    // A crash-looping spec is being retried.
    Retried,
    // The spec recovered from a crash loop.
    Recovered,
    // The instance failed after becoming ready.
    Failed {
        termination: Termination,
        restarts_in: TimeSpan,
    },
    // The instance was terminated externally and will restart.
    Interrupted(Termination),
    // The instance finished and will not restart.
    Completed(Termination),
    NodeDown,
    // The start timeout expired on an unresponsive node, so other instances may start.
    Overdue,
    Stopping(StopReason),
    Stopped,
    // The instance will stop once its replacement is ready.
    Moving,
    // The node is stopping an instance that is not in the assignment.
    Surplus,
    Volume(VolumeId, VolumeDecision),
    WaitsForVolume(VolumeWait),
    // A rollout started or made progress.
    Rollout(Box<Rollout>),
    Autoscaled(AutoscaleDecision),
    // A run of the named schedule started, or one of its attempts finished.
    Run(String, Box<Run>),
    // The instance kept running while its node was down, and counts toward the scale again.
    Returned,
    // A node without quorum restarted the instance without an owner.
    RestartedLocally,
    // A deployment started, began to roll back, or finished.
    Deployment {
        project: ProjectName,
        number: u64,
        rollback_to: Option<u64>,
        stage: Box<DeploymentStage>,
    },
    JobFailed(Termination),
    // The replica was placed away from the node that has the latest data of its anonymous volumes.
    LeftVolumes {
        on: NodeKey,
    },
}

impl Decision {
    /// Maximum number of nodes for which a scheduling event explains why they were rejected.
    /// `conduct why` shows the full list.
    pub(crate) const REJECTIONS_MAX: usize = 10;

    /// Returns the machine-readable event name.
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
            Decision::LeftVolumes { .. } => "leftVolumes",
            Decision::Volume(_, VolumeDecision::Failed(_)) => "volumeFailed",
            Decision::Volume(..) => "volumeChanged",
            Decision::WaitsForVolume(_) => "waitsForVolume",
            Decision::Rollout(rollout) => match &rollout.stage {
                Stage::RollingBack(_) => "rolloutFailed",
                Stage::Ended(RolloutResult::Succeeded) => "rolloutSucceeded",
                Stage::Ended(_) => "rolloutRolledBack",
                _ => "rolloutProgressed",
            },
            Decision::Deployment { stage, .. } => match **stage {
                DeploymentStage::Applying => "releaseStarted",
                DeploymentStage::Ended(DeploymentResult::Succeeded) => "releaseSucceeded",
                DeploymentStage::Ended(DeploymentResult::RolledBack(_)) => "releaseRolledBack",
                DeploymentStage::RollingBack(_) | DeploymentStage::Ended(_) => "releaseFailed",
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

    /// Describes the decision for users. `name` maps node keys to display names.
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            Decision::Owned { project, epoch } => {
                format!("is now the owner of {project}, epoch {epoch}")
            }
            Decision::Disowned { project } => format!("is no longer the owner of {project}"),
            Decision::Placed { on } => format!("placed on {}", name(*on)),
            Decision::Rejected { on, reason } => format!("rejected by {}: {reason}", name(*on)),
            Decision::Unplaced { missing, rejections } => {
                let reasons =
                    rejections.iter().map(|(node, reason)| format!("; {} {reason}", name(*node)));
                format!("no eligible node for {missing} more{}", reasons.collect::<String>())
            }
            Decision::AllPlaced => "all instances are placed".to_owned(),
            Decision::StartOrdered { seeds: 0 } => "starting as the first instance".to_owned(),
            Decision::StartOrdered { seeds } => {
                format!("starting alongside {seeds} running instances")
            }
            Decision::Started { took } => format!("ready after {took}"),
            Decision::StartFailed { termination, attempt } => {
                format!("start {attempt} failed: {termination}")
            }
            Decision::CrashLoop { failed_starts } => {
                format!("crash loop: {failed_starts} consecutive starts failed")
            }
            Decision::Retried => "retrying after failed starts".to_owned(),
            Decision::Recovered => "recovered from the crash loop".to_owned(),
            Decision::Failed { termination, restarts_in: TimeSpan::ZERO } => {
                format!("{termination}, restarts immediately")
            }
            Decision::Failed { termination, restarts_in } => {
                format!("{termination}, restarts in {restarts_in}")
            }
            Decision::Interrupted(termination) => format!("{termination}, restarts"),
            Decision::Completed(termination) => match termination.cause {
                Cause::Exited(0) => format!("completed: {termination}"),
                _ => format!("terminated: {termination}"),
            },
            Decision::JobFailed(termination) => format!("failed: {termination}"),
            Decision::LeftVolumes { on } => format!(
                "starts with empty or outdated anonymous volumes; their latest data is on {}",
                name(*on)
            ),
            Decision::Returned => "kept running while its node was down".to_owned(),
            Decision::RestartedLocally => {
                "restarted locally because its node has no quorum".to_owned()
            }
            Decision::NodeDown => "its node is down".to_owned(),
            Decision::Overdue => {
                "did not become ready in time, and its node is not responding".to_owned()
            }
            Decision::Stopping(reason) => format!("stopping: {reason}"),
            Decision::Stopped => "stopped".to_owned(),
            Decision::Moving => "relocating to another node".to_owned(),
            Decision::Surplus => "stopping because it is not assigned to this node".to_owned(),
            Decision::Volume(volume, decision) => decision.describe(volume, name),
            Decision::WaitsForVolume(wait) => wait.describe(name),
            Decision::Rollout(rollout) => {
                format!("rollout: {}", rollout.describe(name))
            }
            Decision::Deployment { project, number, rollback_to, stage } => {
                let kind = rollback_to.map_or_default(|to| format!(" (rollback to {to})"));
                format!("release {number} of {project}{kind}: {}", stage.describe(name))
            }
            Decision::Autoscaled(decision) => decision.to_string(),
            Decision::Run(schedule, run) => format!("run {} of {schedule} {run}", run.number),
        }
    }
}

impl fmt::Display for AutoscaleDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "scaled from {} to {}: ", self.from, self.scale)?;
        let Some(Load { metric, total, target }) = self.load else {
            let limit = if self.scale > self.from { "minimum" } else { "maximum" };
            return write!(f, "that is the {limit}");
        };

        let qualifier = if self.scale < self.from { "at most " } else { "" };
        match metric {
            Metric::Cpu => write!(f, "the instances used {qualifier}{}", Cpus(total)),
            Metric::Requests => {
                write!(
                    f,
                    "the service received {qualifier}{} requests per second",
                    total.div_ceil(1_000)
                )
            }
            Metric::Nodes => return f.write_str("that is the number of eligible nodes"),
        }?;
        write!(f, ", and the target is {} per instance", target as f64 / 1e3)
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.state {
            RunState::Active if self.failed_attempts > 0 => {
                write!(f, "is on attempt {}", self.failed_attempts.saturating_add(1))
            }
            RunState::Active => f.write_str("has started"),
            RunState::Succeeded { duration } => write!(f, "succeeded after {duration}"),
            RunState::Failed { cause, duration } => {
                let termination = Termination {
                    cause: cause.clone(),
                    was_ready: true,
                    daemon_was_down: false,
                    duration: *duration,
                };
                write!(f, "failed: {termination}")
            }
            RunState::TimedOut => f.write_str("failed: timed out"),
            RunState::Cancelled => f.write_str("was stopped"),
            RunState::Skipped => f.write_str("was skipped: an earlier run was still active"),
            RunState::Missed => f.write_str("was missed: the cluster could not start it in time"),
        }
    }
}

impl Rollout {
    /// Describes the rollout's current stage. `name` maps node keys to display names.
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let stage = match &self.stage {
            Stage::Canary { .. } => {
                format!("the new spec receives {}% of requests", self.new_percent().unwrap_or(0))
            }
            Stage::Standby => "the new spec is starting without traffic".to_owned(),
            Stage::Rolling => format!("{} of {} new instances ready", self.replaced, self.goal),
            Stage::Monitoring if self.new_percent().is_some() => {
                "the new spec receives all requests".to_owned()
            }
            Stage::Monitoring => "monitoring the new instances".to_owned(),
            Stage::RollingBack(failure) => format!("rolling back: {}", failure.describe(name)),
            Stage::Ended(result) => result.describe(name),
        };
        if self.is_paused { format!("paused, {stage}") } else { stage }
    }
}

impl DeploymentStage {
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let (state, failure) = match self {
            DeploymentStage::Applying => return "deploying".to_owned(),
            DeploymentStage::Ended(DeploymentResult::Succeeded) => return "succeeded".to_owned(),
            DeploymentStage::Ended(DeploymentResult::Superseded) => {
                return "superseded by a later release".to_owned();
            }
            DeploymentStage::RollingBack(failure) => ("rolling back", failure),
            DeploymentStage::Ended(DeploymentResult::RolledBack(failure)) => {
                ("rolled back", failure)
            }
            DeploymentStage::Ended(DeploymentResult::Failed(failure)) => ("failed", failure),
        };
        format!("{state}: {}", failure.describe(name))
    }
}

impl DeploymentFailure {
    pub fn describe(&self, node: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            DeploymentFailure::Service { name, cause, .. } => match &**cause {
                ServiceFailure::Rollout(failure) => format!("{name}: {}", failure.describe(node)),
                ServiceFailure::Ended(termination) => format!("{name} {termination}"),
                ServiceFailure::Crashes { count, last } => {
                    format!("{name} crashed {count} times: {}", last.describe(node))
                }
                ServiceFailure::VolumeNodeDown { volume, node: key } => {
                    format!("{name} needs the volume {volume}, whose node {} is down", node(*key))
                }
                ServiceFailure::VolumeUsedByJob(volume) => {
                    format!("a one-off copy of {name} uses the volume {volume}; see conduct ps")
                }
                ServiceFailure::NoCapacity => {
                    format!("not enough capacity for all instances of {name}")
                }
                ServiceFailure::VolumeInUse { volume, by } => format!(
                    "{name} cannot use the volume {volume} while {by} does. If {by} was \
                     renamed or removed, deploy with --prune, which stops it first. Otherwise, \
                     deploy both services"
                ),
            },
            DeploymentFailure::SecretLost(name) => {
                format!("the new value of the secret {name} is lost")
            }
            DeploymentFailure::Aborted => "the release was aborted".to_owned(),
            DeploymentFailure::Snapshot(reason) => format!(
                "the snapshot before the release failed: {reason}. To deploy without one: conduct \
                 up --no-snapshot"
            ),
            DeploymentFailure::Restore(volume, failure) => {
                format!("no volume was restored: {}", failure.describe(volume, node))
            }
            DeploymentFailure::Errors { route, before, after } => format!(
                "{} of {} requests to {route} failed (before the release: {} of {})",
                after.errors, after.requests, before.errors, before.requests
            ),
            DeploymentFailure::RecordLost => {
                "the request was lost because the nodes that stored it failed".to_owned()
            }
        }
    }
}

impl RolloutResult {
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            RolloutResult::Succeeded => "succeeded".to_owned(),
            RolloutResult::RolledBack(failure) => {
                format!("rolled back: {}", failure.describe(name))
            }
            RolloutResult::Rejected { .. } => "rejected: another rollout was running".to_owned(),
        }
    }
}

impl RolloutFailure {
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let percent = |rate: u32| format!("{}%", f64::from(rate / 10) / 10.0);
        let old =
            |value: Option<String>| value.map_or_default(|value| format!(" (old spec: {value})"));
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
                    "p99 latency was {p99} or more{}",
                    old(old_p99.map(|latency| latency.to_string()))
                )
            }
            RolloutFailure::Deadline => {
                "no new instance became ready within the deadline".to_owned()
            }
            RolloutFailure::Aborted => "it was aborted".to_owned(),
            RolloutFailure::ScaleChanged => "another command changed the scale".to_owned(),
            RolloutFailure::Unloaded => "the new spec is not loaded".to_owned(),
        }
    }
}

impl VolumeDecision {
    fn describe(&self, volume: &VolumeId, name: &dyn Fn(NodeKey) -> String) -> String {
        use OperationKind::{Create, Move, Restore, UseCopy};
        use VolumeDecision::{Finished, Started};
        let (what, node) = match self {
            Started(Create, node) => ("is being created on", node),
            Started(Move, node) => ("is being copied to", node),
            Started(Restore { .. } | UseCopy, node) => ("is being restored on", node),
            Finished(Create, node) => ("was created on", node),
            Finished(Move, node) => ("was moved to", node),
            Finished(Restore { .. } | UseCopy, node) => ("was restored on", node),
            VolumeDecision::Replicating(node) => ("is being replicated to", node),
            VolumeDecision::InSync(node) => ("has an in-sync replica on", node),
            VolumeDecision::Outdated(node) => ("continues without its replica on", node),
            VolumeDecision::Promoted(node) => ("is failing over to its replica on", node),
            VolumeDecision::Grown => return format!("the volume {volume} has grown"),
            VolumeDecision::ReplicationDisabled => {
                return format!("the volume {volume} is no longer replicated");
            }
            VolumeDecision::Failed(failure) => return failure.describe(volume, name),
            VolumeDecision::CopyDeleted(epoch) => {
                return format!("copy {epoch} of the volume {volume} was deleted");
            }
            VolumeDecision::Removed => return format!("the volume {volume} was removed"),
        };
        format!("the volume {volume} {what} {}", name(*node))
    }
}

impl VolumeFailure {
    /// Describes the failure for users. `name` maps node keys to display names.
    pub fn describe(&self, volume: &VolumeId, name: &dyn Fn(NodeKey) -> String) -> String {
        let reason = match self {
            VolumeFailure::Busy(other) => {
                format!("{}/{other} is being created, moved or restored", volume.project)
            }
            VolumeFailure::Locked(other) => format!(
                "{other} is being renamed; to abort that: conduct volume cancel {}/{other}",
                volume.project
            ),
            VolumeFailure::Exists => "it already exists".to_owned(),
            VolumeFailure::NotCreated => "it has no data yet".to_owned(),
            VolumeFailure::InUse(spec) => format!("{spec} uses it"),
            VolumeFailure::Stopping(spec) => format!(
                "{spec} is still stopping, which takes up to 20 s on a node that is down; try again"
            ),
            VolumeFailure::UnknownCopy(other) => format!(
                "{other} has a copy that is unknown to the cluster; use or delete that copy first"
            ),
            VolumeFailure::NoSuchCopy(epoch) => format!("no node has another copy {epoch}"),
            VolumeFailure::NoNode(rejections) => {
                let reasons =
                    rejections.iter().map(|(node, reason)| format!("; {} {reason}", name(*node)));
                format!("no node can host it{}", reasons.collect::<String>())
            }
            VolumeFailure::NodeDown(node) => format!("{} is down", name(*node)),
            VolumeFailure::Node(node, reason) => format!("{}: {reason}", name(*node)),
            VolumeFailure::CannotShrink(bytes) => format!(
                "a replicated volume cannot shrink below {} MiB; choose a larger size, or set \
                 copies: 1 until it is resized",
                bytes.div_ceil(1 << 20)
            ),
            VolumeFailure::Cancelled => "the operation was canceled".to_owned(),
        };
        format!("the volume {volume} is unchanged: {reason}")
    }
}

impl VolumeWait {
    /// Describes the volume problem and suggests commands to fix it. No command is suggested if the
    /// fix depends on which snapshots exist. `name` maps node keys to display names.
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let volume = &self.volume;
        let restore = format!("conduct volume restore {volume}");
        let problem = match &self.problem {
            VolumeProblem::NotCreated => "has not been created yet".to_owned(),
            VolumeProblem::Changing(node) => format!("is being prepared on {}", name(*node)),
            VolumeProblem::Stopping => "is in use by an instance that is stopping".to_owned(),
            VolumeProblem::InUse { by } => format!(
                "allows one writer, and {by} uses it. If the application supports several, declare it as shared or per-node"
            ),
            VolumeProblem::NodeDown(node) => format!("is on {}, which is down", name(*node)),
            VolumeProblem::Missing(node) => format!("is missing on the disk of {}", name(*node)),
            VolumeProblem::Locked => {
                format!("is being renamed. To use it again: conduct volume cancel {volume}")
            }
            VolumeProblem::NotShared => "was removed, so other projects cannot mount it".to_owned(),
            VolumeProblem::NotRestored => format!(
                "is not restored yet. Restore it: {restore}. Or start with an empty volume: conduct volume \
                 create {volume}"
            ),
            VolumeProblem::UnknownCopy(copy) => format!(
                "has a copy on {} that is unknown to the cluster. Use it: {restore} --copy {epoch}. \
                 Or delete it: conduct volume remove {volume} --copy {epoch}",
                name(copy.node),
                epoch = copy.epoch
            ),
            VolumeProblem::NotColocated { other } => format!(
                "is not on the same node as {}/{other}. Move both to one node: conduct volume move \
                 {volume} --to NODE",
                volume.project
            ),
            VolumeProblem::Outdated { primary, replica } => format!(
                "has lost its primary on {}, and the replica on {} may lack the latest \
                 writes. Bring the primary back online. Or discard those writes: {restore} \
                 --copy {}",
                name(*primary),
                name(replica.node),
                replica.epoch
            ),
            VolumeProblem::FailingOver(node) => format!(
                "is failing over to {}, which has all its data. No action is needed",
                name(*node)
            ),
            VolumeProblem::GroupBehind { other, node } => format!(
                "will fail over to {} once the replica of {}/{other} has caught up. To see its \
                 progress or its problem: conduct volume list",
                name(*node),
                volume.project
            ),
            VolumeProblem::Unverified { copy, other } => format!(
                "must wait for its copy on {}, which may be newer than the one on the rebooted {}. \
                 If that node is permanently lost: conduct volume recover {}. If only its disk is: \
                 {restore} --copy {}",
                name(*other),
                name(copy.node),
                name(*other),
                copy.epoch
            ),
            VolumeProblem::NewerReplica(copy) => format!(
                "has newer writes on {node} than on its primary, whose disk failed. Both copies are \
                 kept. If the kernel log of {node} says \"Resync aborted\", its copy lacks earlier \
                 writes: repair the primary's disk, and discard the newer writes with conduct volume \
                 remove {volume} --copy {epoch}. To use the newer one: {restore} --copy {epoch}",
                node = name(copy.node),
                epoch = copy.epoch
            ),
            VolumeProblem::NoDrbd { copy, is_primary, reason } => {
                let select = if *is_primary {
                    String::new()
                } else {
                    format!("run {restore} --copy {}, then ", copy.epoch)
                };
                format!(
                    "has its latest data on {}, where {reason}. To continue without a replica, \
                     {select}set x-conduct: {{copies: 1}} on the volume and run conduct up",
                    name(copy.node)
                )
            }
            VolumeProblem::Unusable(node, reason) => {
                format!("cannot be used on {}: {reason}", name(*node))
            }
            VolumeProblem::Replicating(node) => format!(
                "must wait for its replica on {}. If this persists: conduct volume show {volume}",
                name(*node)
            ),
            VolumeProblem::NoReplica(rejections)
                if let [(node, reason @ Rejection::NodeTypeMismatch)] = rejections.as_slice() =>
            {
                format!(
                    "needs a second copy, but {} {reason}. Add a node, or move the volume: \
                     conduct volume move {volume}",
                    name(*node)
                )
            }
            VolumeProblem::NoReplica(rejections) => {
                let each =
                    rejections.iter().map(|(node, reason)| format!("; {} {reason}", name(*node)));
                let each: String = each.collect();
                format!(
                    "needs a second node that has enough free space and can run its services{each}"
                )
            }
        };
        format!("the volume {volume} {problem}")
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StopReason::ScaledDown => "it was replaced, or the service was scaled down",
            StopReason::Unloaded => "its release was removed",
            StopReason::Moved => "it is moving to another node",
            StopReason::TimeLimit => "it exceeded its timeout",
            StopReason::Cancelled => "an operator stopped the run",
            StopReason::Outdated => "one of its secrets has changed",
            StopReason::VolumeChanges => "its volume is being moved or restored",
            StopReason::Restarted => "a rollout is restarting it",
            StopReason::Preempted => "it is not ready yet, and a working release is waiting for it",
            StopReason::Unhealthy => "its health check failed repeatedly",
            StopReason::CrashLoop => "its release is in a crash loop",
            StopReason::Ejected => "the ingress has kept it ejected for a minute",
            StopReason::Overdue => "it did not become ready in time",
        })
    }
}

/// Formats the termination as a phrase, such as `exited with 1 after 0.2 s`.
impl fmt::Display for Termination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let duration = self.duration;
        match &self.cause {
            Cause::Exited(code) => write!(f, "exited with status {code} after {duration}"),
            Cause::Killed(signal) => write!(f, "killed by signal {signal} after {duration}"),
            Cause::OutOfDisk => write!(f, "exceeded its disk-space after {duration}"),
            Cause::OutOfMemory => write!(f, "ran out of memory after {duration}"),
            Cause::StartTimedOut => write!(f, "did not become ready within {duration}"),
            Cause::NotLaunched(reason) => write!(f, "could not start: {reason}"),
            Cause::Stopped(_) => write!(f, "was stopped after {duration}"),
            Cause::LeaseExpired => write!(
                f,
                "was stopped because its lease expired: its daemon was down or had no quorum for 12 s"
            ),
            Cause::OrderExpired => {
                write!(f, "was not started: its node took more than 3 s to persist the start order")
            }
            Cause::DiskFailing => write!(f, "was abandoned: its node cannot write to its disk"),
            Cause::Shutdown => write!(f, "was stopped because its node shut down or left"),
            Cause::Lost => write!(f, "disappeared without an exit status"),
            Cause::ArchiveDamaged => {
                write!(f, "could not start: its archive is damaged on that node")
            }
        }
    }
}

/// Formats the reason that a node cannot run an instance, as a phrase that follows the node name.
impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Unreachable => f.write_str("is not responding"),
            Rejection::Restarting => f.write_str("is restarting its daemon"),
            Rejection::Down => f.write_str("is down"),
            Rejection::Flapping => f.write_str("is flapping: it must stay up for 10 s first"),
            Rejection::Unreported => f.write_str("has not reported its capacity yet"),
            Rejection::Closed(closed) => closed.fmt(f),
            Rejection::Kinds { missing } => write!(f, "has no {missing}"),
            Rejection::Platform(platform) => {
                write!(f, "is {platform}, which the image is not built for")
            }
            Rejection::Standby(name) => {
                write!(f, "reserves its free capacity for a failover of {name}")
            }
            Rejection::DeviceMissing(device) => write!(f, "does not have the device {device}"),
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
                write!(f, "does not run {name}, which the affinity rule requires")
            }
            Rejection::Insufficient { resource, needed, free } => match resource {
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
            Rejection::VolumeInUse(name) => {
                write!(f, "still has an instance writing to the volume {name}")
            }
            Rejection::VolumeFailed { reason } => write!(f, "could not create a volume: {reason}"),
            Rejection::TooManyVolumes => write!(
                f,
                "has reached a volume limit: 500 per node, or {} per project",
                Assignment::VOLUMES_MAX
            ),
            Rejection::NodeTypeMismatch => f.write_str(
                "has no suitable peer: replication needs two core nodes with DRBD, or two agents",
            ),
            Rejection::TooFar => {
                f.write_str("is more than 5 ms from the primary; to allow that, set copies: 2")
            }
            Rejection::HasVolume => f.write_str("already has the volume"),
            Rejection::TooOld => f.write_str("is too old for this release: upgrade the node"),
            Rejection::Full { instances } => {
                write!(f, "already runs {instances} instances, the maximum per node")
            }
            Rejection::ProjectFull => write!(
                f,
                "cannot run more of this project: the limit is {} instances per project",
                Assignment::SLOTS_MAX
            ),
        }
    }
}

impl fmt::Display for ClosedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ClosedReason::CoreOnly => "runs no instances",
            ClosedReason::Draining | ClosedReason::Emptying => "is being drained",
            ClosedReason::Quarantined => "is quarantined",
            ClosedReason::Adopting => "has just started and is still adopting its instances",
            ClosedReason::DiskFailing => "has a failing disk",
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

/// Explains why a spec has fewer running instances than desired. Shown by `conduct why`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Diagnosis {
    pub desired: u32,
    pub running: u32,
    /// Reasons that instances are not running. One entry may cover several instances.
    pub waits: Vec<WaitReason>,
    /// For each node, the first reason that it cannot run another instance. Eligible nodes are
    /// omitted.
    pub nodes: Vec<(NodeKey, Rejection)>,
    /// Draining nodes that still run an instance, with the reason.
    pub drain_blockers: Vec<(NodeKey, DrainBlocker)>,
}

/// The reason that an instance cannot leave a draining node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DrainBlocker {
    Volume(VolumeId),
    Job,
    NoNode,
    CrashLoop,
}

impl fmt::Display for DrainBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DrainBlocker::Volume(volume) => write!(f, "its volume {volume} is on this node"),
            DrainBlocker::Job => f.write_str("it is a job that has not finished yet"),
            DrainBlocker::NoNode => f.write_str("no other node can run it"),
            DrainBlocker::CrashLoop => f.write_str("its replacement fails to start"),
        }
    }
}

/// The reason that a desired instance is not running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WaitReason {
    /// The instance completed, and runs again only when a user sets the scale.
    Completed,
    /// The job failed, and runs again only when a user sets the scale.
    JobFailed(Termination),
    /// The instance is being prepared or is waiting for the start gate.
    Pending {
        on: NodeKey,
        /// Spec and node of the instance that holds the start gate.
        behind: Option<(SpecId, NodeKey)>,
    },
    Starting {
        on: NodeKey,
    },
    /// The previous instance in the slot has not exited yet.
    Stopping {
        on: NodeKey,
    },
    /// The previous instance failed, and the restart delay has not passed yet.
    BackOff {
        early_exits: u32,
    },
    CrashLoop {
        failed_starts: u32,
        last_failure: Option<Termination>,
    },
    /// No node is eligible to run the missing instances.
    NoNode {
        missing: u32,
    },
    /// The project's owner has not placed the missing instances yet.
    Unplaced {
        missing: u32,
    },
    Volume {
        missing: u32,
        wait: VolumeWait,
    },
}

/// Explains why a spec has fewer running instances than desired. Uses only replicated state, so it
/// works on any node.
pub fn diagnose(
    cluster: &ClusterView,
    desired_state: &DesiredState,
    assignment: &Assignment,
    spec: SpecId,
) -> Diagnosis {
    let Some(desired) = desired_state.get(&spec) else {
        return Diagnosis::default();
    };

    let mut diagnosis = Diagnosis { desired: desired.scale, ..Diagnosis::default() };
    let has_process = |assigned: &AssignedInstance| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        reported.is_some_and(|instance| instance.state == InstanceState::Starting)
    };
    let project = &desired.requirements.project;
    let mut instances = assignment.instances().filter(|(id, _)| {
        desired_state.get(&id.spec).is_none_or(|other| other.requirements.project == *project)
    });
    let gate =
        instances.find(|(_, assigned)| assigned.phase == Phase::HoldsGate && has_process(assigned));
    let gate = gate.map(|(id, assigned)| (id.spec, assigned.node));

    let assigned = assignment.specs.get(&spec);
    let requirements = &desired.requirements;
    let volume_wait = volume_access::check(cluster, assignment, requirements);
    for slot in assigned.into_iter().flat_map(|entry| entry.slots.values()) {
        match &slot.content {
            // An instance on a lost node keeps its slot until its lease expires.
            SlotContent::Assigned(instance)
                if volume_wait.is_some() && cluster.is_gone(&instance.node) => {}
            SlotContent::Assigned(assigned) => {
                let blocker = drain_blocker(cluster, assignment, spec, desired, assigned);
                diagnosis.drain_blockers.extend(blocker.map(|stay| (assigned.node, stay)));
                diagnosis.add_instance(assigned, has_process(assigned), gate);
            }
            SlotContent::Completed => {
                // For a service, the last failure predates the restart that completed successfully.
                let is_job = requirements.lifecycle.runs_once();
                let failure = assigned
                    .filter(|entry| is_job || entry.has_given_up)
                    .and_then(|entry| entry.last_failure.clone());
                diagnosis.waits.push(failure.map_or(WaitReason::Completed, WaitReason::JobFailed));
            }
            SlotContent::Empty { .. } if slot.early_exits > 1 => {
                let early_exits = slot.early_exits;
                diagnosis.waits.push(WaitReason::BackOff { early_exits });
            }
            SlotContent::Empty { .. } => {}
        }
    }

    let missing = desired.scale.saturating_sub(diagnosis.running + diagnosis.waits.len() as u32);

    let others = volume_access::possible_writers(desired_state, assignment, requirements);
    let others = others.map(|(id, instance)| (id.spec, instance.is_stopping()));
    let volume_wait = volume_wait
        .or_else(|| volume_access::check_writer_conflict(desired_state, requirements, others));
    let volume_node = volume_access::node_of(cluster, assignment, requirements);
    let nodes =
        || rejections(cluster, &NewInstance { volume_node, ..NewInstance::first(spec, desired) });

    match volume_wait {
        _ if missing == 0
            && diagnosis
                .drain_blockers
                .iter()
                .any(|(_, blocker)| *blocker == DrainBlocker::NoNode) =>
        {
            diagnosis.nodes = nodes();
        }
        _ if missing == 0 => {}
        Some(wait) if wait.problem != VolumeProblem::NotCreated => {
            diagnosis.waits.push(WaitReason::Volume { missing, wait });
        }
        uncreated => {
            diagnosis.waits.push(match assigned {
                Some(entry) if entry.is_crash_loop() => WaitReason::CrashLoop {
                    failed_starts: entry.failed_starts,
                    last_failure: entry.last_failure.clone(),
                },
                Some(SpecAssignment { missing: 1.., .. }) => WaitReason::NoNode { missing },
                _ => WaitReason::Unplaced { missing },
            });
            diagnosis.nodes = match uncreated {
                Some(_) => volume_rejections(cluster, desired_state, assignment, desired),
                None => nodes(),
            };
        }
    }
    diagnosis
}

/// Returns the reason that each node cannot host the spec's new volumes.
fn volume_rejections(
    cluster: &ClusterView,
    desired_state: &DesiredState,
    assignment: &Assignment,
    desired: &DesiredSpec,
) -> Vec<(NodeKey, Rejection)> {
    let sizes = volume_access::volumes_to_create(desired_state, assignment, &desired.requirements);
    let failures = sizes.keys().filter_map(|name| match &assignment.volumes.get(name)?.failure {
        Some(VolumeFailure::Node(node, reason)) => {
            Some((*node, Rejection::VolumeFailed { reason: reason.clone() }))
        }
        _ => None,
    });
    let failures: Vec<_> = failures.collect();

    let node = volume_access::node_of(cluster, assignment, &desired.requirements);
    place_volumes(cluster, (desired_state, assignment), &sizes, (node, &failures), &[])
        .err()
        .unwrap_or(failures)
}

fn drain_blocker(
    cluster: &ClusterView,
    assignment: &Assignment,
    spec: SpecId,
    desired: &DesiredSpec,
    assigned: &AssignedInstance,
) -> Option<DrainBlocker> {
    if assigned.phase != Phase::Running || !cluster.is_draining(&assigned.node) {
        return None;
    }

    let requirements = &desired.requirements;
    let entry = assignment.specs.get(&spec)?;
    let is_kept = must_stay(cluster, SlotId { spec, number: 0 }, assigned, desired);
    let can_fail_over = |used: &conduct_model::VolumeUse| {
        let replica =
            assignment.volumes.get(&used.name).and_then(|volume| volume.replica.as_ref()?.copy);
        let node = replica.and_then(|copy| cluster.node(&copy.node));
        node.is_some_and(|node| {
            // A node that is resyncing has often just returned, and accepts instances soon.
            matches!(
                rejection(cluster, node, &NewInstance::first(spec, desired)),
                None | Some(
                    Rejection::Flapping
                        | Rejection::Restarting
                        | Rejection::Closed(ClosedReason::Quarantined | ClosedReason::Adopting)
                )
            )
        })
    };

    match requirements.local_volumes().next() {
        _ if requirements.lifecycle.runs_once() => Some(DrainBlocker::Job),
        _ if cluster.closed_reason(&assigned.node) == Some(ClosedReason::Emptying) => None,
        Some(_)
            if requirements.volumes.external.is_empty()
                && requirements.volumes.local.iter().all(can_fail_over) =>
        {
            None
        }
        Some(name) => Some(DrainBlocker::Volume(requirements.volume_id(name))),
        None if requirements.exclusive => is_kept.then_some(DrainBlocker::NoNode),
        None if entry.is_crash_loop() => Some(DrainBlocker::CrashLoop),
        None => (is_kept && entry.missing > 0).then_some(DrainBlocker::NoNode),
    }
}

impl Diagnosis {
    fn add_instance(
        &mut self,
        assigned: &AssignedInstance,
        has_process: bool,
        gate: Option<(SpecId, NodeKey)>,
    ) {
        let on = assigned.node;
        self.waits.push(match assigned.phase {
            _ if assigned.moving => return,
            Phase::Running => {
                self.running += 1;
                return;
            }
            Phase::HoldsGate | Phase::Overdue if has_process => WaitReason::Starting { on },
            Phase::Pending | Phase::HoldsGate | Phase::Overdue => {
                WaitReason::Pending { on, behind: gate }
            }
            Phase::Stopping(_) => WaitReason::Stopping { on },
        });
    }

    pub const fn is_satisfied(&self) -> bool {
        self.running >= self.desired
    }

    /// Returns the number of instances that are blocked by a lack of eligible nodes or a persistent
    /// volume problem.
    pub fn unplaceable(&self) -> u32 {
        let waits = self.waits.iter().map(|wait| match wait {
            WaitReason::NoNode { missing } => *missing,
            WaitReason::Volume { missing, wait } if wait.problem.is_persistent() => *missing,
            _ => 0,
        });
        waits.sum()
    }

    /// Returns a one-line summary, such as `Running 2 of 4: not placed yet`. `name` maps node keys
    /// to display names.
    pub fn headline(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        let count = format!("Running {} of {}", self.running, self.desired);
        match self.waits.last() {
            Some(wait) if !self.is_satisfied() => format!("{count}: {}", wait.describe(name)),
            _ => count,
        }
    }
}

impl WaitReason {
    /// Describes the reason for users. `name` maps node keys to display names.
    pub fn describe(&self, name: &dyn Fn(NodeKey) -> String) -> String {
        match self {
            WaitReason::Completed => "completed, runs again when its scale is set".to_owned(),
            WaitReason::JobFailed(termination) => {
                format!("failed ({termination}), runs again when its scale is set")
            }
            WaitReason::Pending { on, behind: None } => format!("{} is preparing it", name(*on)),
            WaitReason::Pending { on, behind: Some((spec, node)) } => {
                let on = name(*on);
                let spec = spec.short();
                let node = name(*node);
                format!("{on} is waiting until {spec} on {node} is ready")
            }
            WaitReason::Starting { on } => {
                format!("{} started it, but it is not ready yet", name(*on))
            }
            WaitReason::Stopping { on } => {
                format!("{} is still stopping another instance", name(*on))
            }
            WaitReason::BackOff { early_exits } => {
                format!("exited {early_exits} times in a row, restarts after a delay")
            }
            WaitReason::CrashLoop { failed_starts, last_failure: None } => {
                format!("crash loop: {failed_starts} consecutive starts failed")
            }
            WaitReason::CrashLoop { failed_starts, last_failure: Some(last) } => {
                format!("crash loop: {failed_starts} consecutive starts failed, the last {last}")
            }
            WaitReason::NoNode { .. } => "no node can run another instance".to_owned(),
            WaitReason::Unplaced { .. } => "not placed yet".to_owned(),
            WaitReason::Volume { wait, .. } => wait.describe(name),
        }
    }
}
