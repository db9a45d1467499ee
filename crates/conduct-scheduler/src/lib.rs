//! Decides which node runs which instance, when each starts, and says why not elsewhere.
//!
//! `docs/protocol.md` lists the steps from a changed scale to the process, and from the end of a
//! process to the next one: "How an instance starts" and "How an instance restarts".
//!
//! For each system one voter is the *owner*: a quorum of voters promised it so (`ownership`). The
//! owner compares what users want with what it decided before and what nodes report, and changes the
//! *assignment* of the system (`reconcile`): which instances are missing or too many and which nodes
//! get them (`placement`), where volumes are (`volumes`), which release runs (`rollouts`), which scale
//! the load needs (`autoscaling`), which jobs are due (`schedules`), what quotas leave room for
//! (`quotas`), and one start at a time. Every change is on the disks of a quorum before a node is ordered anything. The node has the last word: it
//! takes no instance for which it has no room, and obeys no owner that was replaced (`conduct-node`,
//! `local_instances`).
//!
//! [`Scheduler`] is what a node drives. It is a state machine: inputs and time go in, effects come out.
//!
//! Instances have a lease and end by themselves on a node that lost the majority, unless their bundle
//! asks to keep running. Owners treat both alike: once a node is down its instances are replaced, so
//! of a bundle that keeps running more instances than desired may run until the cut heals. Of an
//! exclusive bundle an instance is replaced only when its lease has surely run out, which is why no
//! bundle can be exclusive and keep running.

mod assignment;
mod autoscaling;
mod cluster_view;
mod explain;
mod ownership;
mod placement;
mod quota_owner;
mod quotas;
mod reconcile;
mod rollouts;
mod scheduler;
mod schedules;
mod volume_access;
mod volumes;

pub use assignment::{
    Assigned, Assignment, Cause, ComponentKind, ComponentKinds, Content, Desired, DesiredState,
    Epoch, Location, Operation, OperationKind, Phase, Requirements, Rollout, RolloutFailure,
    RolloutResult, Run, RunState, Runs, Slot, SlotId, Stage, StopReason, Termination, Version,
    Volume, VolumeFailure,
};
pub use autoscaling::{Autoscaled, Autoscaling, LoadQuery, LoadSample};
pub use cluster_view::{
    Action, Closed, ClusterView, Copies, CopyState, InstanceReport, InstanceState, LEASE_SPAN_MAX,
    NodeStatus, Offer, Order, Rejection, ReportedInstance, Resource, Revision, RoleMatching, Seed,
    SeedEndpoint, Update, Updates, VolumeOrder, VolumeProblem, VolumeWait,
};
pub use explain::{Decision, DecisionEvent, Wait, Why, why};
pub use ownership::{
    Claim, Participation, Promise, PromiseWrites, PromisesStored, SchedulerMessage, StoredPromises,
};
pub use placement::{Move, Moves, NewInstance, place, rebalance, shortage};
pub use quota_owner::reserved;
pub use quotas::{Amounts, Excess, Ledger, Measure, Quota, QuotaState, covers, matches};
pub use reconcile::Requests;
pub use rollouts::{RolloutAction, RolloutCommand, RolloutEnd, RolloutRequest, RolloutRequests};
pub use scheduler::{Scheduler, SchedulerEffect, SchedulerInput};
pub use schedules::Schedule;
pub use volume_access::epochs;
pub use volumes::{VolumeAction, VolumeDecision, VolumeRequest, VolumeRequests};

#[cfg(test)]
mod tests;
