//! The scheduler, which places instances on nodes, decides when they start, and explains its
//! decisions.
//!
//! [`Scheduler`] is the entry point. It is a state machine that takes inputs and the current time,
//! and returns effects. For a walkthrough, see "How an instance starts" and "How an instance
//! restarts" in `docs/internals/protocol.md`.
//!
//! Each project is scheduled by its *owner*, a voter elected by a quorum (`ownership`). The owner
//! maintains the *assignment*, which records the node that each instance runs on. To do so, it:
//!
//! - compares the desired state with its earlier decisions and with node reports (`reconcile`,
//!   `slots`)
//! - tracks instances until they terminate (`restarts`)
//! - chooses the replica count and spec (`controllers`)
//! - selects nodes (`placement`)
//! - starts one instance at a time (`gate`)
//!
//! A quorum persists every decision before the owner sends the command to a node. That node still
//! rejects the command if it lacks capacity, or if the sender is no longer the owner
//! (`local_instances` in `conduct-node`).
//!
//! When a node is declared down, its instances are replaced, although they may still be running
//! behind a network partition. Instances with a lease stop when it expires. Those without one may
//! run alongside their replacements until the partition heals. Two kinds of instances must never
//! run twice. An instance of an exclusive spec is replaced only after its lease is guaranteed to
//! have expired, and an instance with a volume but no lease is never replaced.

mod assignment;
mod backoff;
mod cluster_view;
mod controllers;
mod explain;
mod gate;
mod identity;
mod orders;
mod ownership;
mod placement;
mod quotas;
mod reconcile;
mod redundancy;
mod requests;
mod restarts;
mod scheduler;
mod slots;
mod start_limit;
mod volume_access;

pub use assignment::{
    AppliedScale, AssignedInstance, Assignment, AutoscaleDecision, Cause, ComponentKinds,
    DataRestore, DataSource, Deployment, DeploymentFailure, DeploymentResult, DeploymentStage,
    DeploymentStep, DesiredSpec, DesiredState, Epoch, Initialization, LoadId, Location, Operation,
    OperationKind, Phase, PlannedSpec, Progress, Recreate, ReleaseId, Requirements, RestoreStage,
    Rollout, RolloutFailure, RolloutRequest, RolloutResult, Run, RunState, Runs, Scale,
    ScaleChange, ServiceFailure, SingleCopy, Slot, SlotContent, SlotId, Stage, StartedJob,
    StopReason, Switchover, Termination, Verdict, Version, Volume, VolumeDecision, VolumeFailure,
    VolumeFilter, VolumeReplica, Watch, spec_hash,
};
pub use backoff::{EARLY_EXIT_THRESHOLD, restart_delay};
pub use cluster_view::{
    Action, ClosedReason, ClusterView, Copies, CopyState, InstanceReport, InstanceState,
    LEASE_TTL_MAX, NEARBY_MAX, NodeStatus, Offer, Order, Rejection, ReportedInstance, Resource,
    Revision, RoleMatching, Update, Updates, VolumeProblem, VolumeWait,
};
pub use explain::{Decision, DecisionEvent, Diagnosis, WaitReason, diagnose};
pub use ownership::{
    Claim, Participation, Promise, PromiseWrites, PromisesStored, SchedulerMessage, StoredPromises,
};
pub use placement::{Neighbors, NewInstance, place, shortage};
pub use quotas::{Amounts, Excess, Measure, Quota, competes, covers, matches};
pub use requests::{
    Autoscaling, CronPolicy, DataSnapshot, LoadSample, Policies, ProjectRequests, ProjectService,
    ProjectWrite, Release, ReleaseKind, Requests, RolloutAction, RolloutCommand, RolloutEnd,
    RolloutRequests, Schedule, ScheduleControl, SnapshotState, VolumeAction, VolumeRequest,
    VolumeRequests, WatchRequest,
};
pub use scheduler::{Scheduler, SchedulerEffect, SchedulerInput};
pub use volume_access::current_epochs;

#[cfg(test)]
mod tests;
