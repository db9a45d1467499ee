//! Decides which node runs which instance, when each starts, and says why not elsewhere.
//!
//! `docs/protocol.md` lists the steps from a changed scale to the process, and from the end of a
//! process to the next one: "How an instance starts" and "How an instance restarts".
//!
//! For each system one voter is the *owner*: a quorum of voters promised it so (`ownership`). The
//! owner compares what users want with what it decided before and what nodes report, and changes the
//! *assignment* of the system (`reconcile`, `slots`). It follows instances to their end (`restarts`),
//! lets the `controllers` decide how many instances run and which release, chooses their nodes
//! (`placement`), and starts one at a time (`gate`).
//!
//! Every change is on the disks of a quorum before a node is ordered anything. The node has the last word: it
//! takes no instance for which it has no room, and obeys no owner that was replaced (`conduct-node`,
//! `local_instances`).
//!
//! [`Scheduler`] is what a node drives. It is a state machine: inputs and time go in, effects come out.
//!
//! Once a node is down its instances are replaced. Those with a lease have ended by themselves. Those
//! of a bundle that keeps running may go on beside their replacements until the cut heals. Of an
//! exclusive bundle an instance is replaced only when its lease has surely run out, and one that keeps
//! running on a volume is not replaced at all.

mod assignment;
mod backoff;
mod cluster_view;
mod controllers;
mod explain;
mod gate;
mod orders;
mod ownership;
mod placement;
mod quotas;
mod reconcile;
mod requests;
mod restarts;
mod scheduler;
mod slots;
mod volume_access;

pub use assignment::{
    ApplyFailure, ApplyId, ApplyResult, ApplyStage, Assigned, Assignment, Autoscaled, Cause,
    ComponentKinds, Content, Desired, DesiredState, Epoch, Location, Mirror, Operation,
    OperationKind, Phase, Planned, Progress, Project, ProjectStep, Requirements, Rollout,
    RolloutFailure, RolloutRequest, RolloutResult, Run, RunState, Runs, ServiceFailure, Slot,
    SlotId, Stage, StopReason, Switch, Termination, Version, Volume, VolumeDecision, VolumeFailure,
};
pub use backoff::{QUICK_END_SPAN, restart_delay};
pub use cluster_view::{
    Action, Closed, ClusterView, Copies, CopyState, InstanceReport, InstanceState, LEASE_SPAN_MAX,
    NodeStatus, Offer, Order, Rejection, ReportedInstance, Resource, Revision, RoleMatching,
    Update, Updates, VolumeProblem, VolumeWait,
};
pub use controllers::quotas::reserved;
pub use explain::{Decision, DecisionEvent, Wait, Why, why};
pub use ownership::{
    Claim, Participation, Promise, PromiseWrites, PromisesStored, SchedulerMessage, StoredPromises,
};
pub use placement::{Move, Moves, Neighbours, NewInstance, place, rebalance, shortage};
pub use quotas::{Amounts, Excess, Ledger, Measure, Quota, QuotaState, covers, matches};
pub use requests::{
    Apply, ApplyKind, Autoscaling, LoadQuery, LoadSample, ProjectRequests, ProjectService,
    ProjectWrite, Requests, RolloutAction, RolloutCommand, RolloutEnd, RolloutRequests, Schedule,
    ServiceChange, VolumeAction, VolumeRequest, VolumeRequests,
};
pub use scheduler::{Scheduler, SchedulerEffect, SchedulerInput};
pub use volume_access::epochs;

#[cfg(test)]
mod tests;
