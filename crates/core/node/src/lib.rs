//! Decides everything that a node of the cluster does.
//!
//! [`Node::step`] takes one [`Input`] with the time and appends [`Effect`]s. The crate has no
//! socket, file, clock, thread or randomness, so the daemon and the simulator drive the same code.
//! A driver makes a node from its [`Config`], a seed and the content of its disk ([`Restored`]).
//! The first input is [`Input::Start`].
//!
//! `docs/protocol.md` lists the steps from a changed scale to the process, and from the end of a
//! process to the next one: "How an instance starts" and "How an instance restarts". `node.rs` has
//! a table of all inputs and their handlers. Effects that others could rely on wait until the write
//! is on disk (`persistence.rs`).
//!
//! To add a record that operators set, implement [`Object`].

mod admission;
mod agent_reports;
mod agents;
mod archives;
mod claims;
mod cluster;
mod commands;
mod confirmations;
mod driver;
mod event;
mod features;
#[doc(hidden)]
pub mod hostile;
mod leases;
mod local_instances;
mod local_volumes;
mod members;
mod messages;
mod node;
mod persistence;
mod projects;
mod quorum_reads;
mod quotas;
mod records;
mod recovery;
mod shared;
mod subnets;
mod sync;
mod view;
mod watch;

pub use admission::{AdmittedRollout, ApplyAsk, NotAdmitted, RolloutAsk};
pub use claims::Owners;
pub use cluster::{
    AccessToken, Applies, Claim, Declared, Duty, EndedRollout, KeptRollout, LateChange,
    LateChanges, LateOutcome, Object, Objects, PendingClaim, Rebalancing, Recovery, RemovedVolume,
    Secret, SharedNetwork, rollout_name,
};
pub use conduct_membership::Status;
pub use conduct_scheduler::{Amounts, Excess, Measure, Quota, covers, matches};
pub use conduct_scheduler::{
    Apply, ApplyFailure, ApplyId, ApplyKind, ApplyResult, ApplyStage, Autoscaled, Autoscaling,
    Cause, CopyState, Decision, InstanceState, LoadQuery, LoadSample, Location, Mirror, Move,
    Operation, OperationKind, Progress, Project, ProjectService, RoleMatching, Rollout,
    RolloutAction, RolloutCommand, RolloutFailure, RolloutRequest, RolloutResult, Run, RunState,
    Runs, Schedule, ServiceChange, ServiceFailure, Stage, StopReason, Volume, VolumeAction,
    VolumeFailure, VolumeRequest,
};
pub use conduct_state::Pool;
pub use conduct_state::codec::{DATAGRAM_BYTES_MAX, FRAME_BYTES_MAX};
pub use driver::{
    ArchiveEvent, ArchiveOrder, ClientHandle, Command, Config, Effect, End, FetchFailure,
    ForceMajority, GoneWhy, HeldLease, Input, LeaseWish, LinkEvent, LinkOrder, Load, Profile,
    Quarantined, Refusal, Reply, Request, Write,
};
pub use event::{Event, EventKind, QuarantineReason};
pub use node::Node;
pub use persistence::{
    Crash, Fingerprint, Restored, Settled, SettledMember, entries_of, key_of, state_on_disk,
};
pub use view::{
    BundleView, DesiredView, InstanceView, MemberView, View, ViewMark, VolumeView, Why,
};

#[cfg(test)]
mod tests;
