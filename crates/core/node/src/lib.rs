//! The deterministic state machine that makes all decisions for a cluster node.
//!
//! [`Node::step`] takes the current time and one [`Input`], and appends [`Effect`]s. The crate uses
//! no sockets, files, clocks, threads or system randomness, so the daemon and the simulator drive
//! the same code. A driver creates a node from a [`Config`], a seed and the contents of its disk
//! ([`Restored`]). The first input must be [`Input::Start`].
//!
//! "How an instance starts" and "How an instance restarts" in `docs/internals/protocol.md` trace the path
//! from a scale change to a running process, and from a process exit to its replacement. `node.rs`
//! has a table of all inputs and their handlers. Effects that other nodes could rely on are
//! deferred until the preceding writes are persisted (see `persistence.rs`).
//!
//! To add a kind of record that operators can set, implement [`Object`].

mod admission;
mod agent_reports;
mod agents;
mod archives;
mod claims;
mod cluster;
mod commands;
mod confirmations;
mod driver;
mod edits;
mod event;
mod exits;
mod features;
mod forwarding;
#[doc(hidden)]
pub mod hostile;
mod leases;
mod local_instances;
mod local_volumes;
mod members;
mod messages;
mod monitoring;
mod node;
mod operations;
mod persistence;
mod policies;
mod projects;
mod quorum_reads;
mod quotas;
mod records;
mod recovery;
mod requests;
mod restore;
mod scales;
mod secrets;
mod shared;
mod snapshots;
mod subnets;
mod sync;
mod view;
mod watch;
mod withdrawals;

pub use admission::{AdmittedRollout, RolloutParams};
pub use claims::NameOwners;
pub use cluster::{
    AccessToken, Claim, DeclaredNames, FinishedRollout, LateChange, LateChanges, LateOutcome,
    NodeType, Object, Objects, PendingClaim, Recovery, ReleaseHistory, RemovedVolume,
    RolloutHistoryEntry, Secret, SharedNetwork, rollout_name,
};
pub use conduct_membership::Status;
pub use conduct_model::ServiceChange;
pub use conduct_scheduler::{Amounts, Excess, Measure, Quota, Recreate, covers, matches};
pub use conduct_scheduler::{
    AutoscaleDecision, Autoscaling, Cause, CopyState, CronPolicy, DataSnapshot, DataSource,
    Decision, Deployment, DeploymentFailure, DeploymentResult, DeploymentStage, Initialization,
    InstanceState, LoadSample, Location, NEARBY_MAX, Operation, OperationKind, Policies, Progress,
    ProjectService, Release, ReleaseId, ReleaseKind, RestoreStage, RoleMatching, Rollout,
    RolloutAction, RolloutCommand, RolloutFailure, RolloutRequest, RolloutResult, Run, RunState,
    Runs, Schedule, ScheduleControl, ServiceFailure, SingleCopy, SnapshotState, Stage, StopReason,
    Verdict, Volume, VolumeAction, VolumeFailure, VolumeReplica, VolumeRequest,
};
pub use conduct_state::Pool;
pub use conduct_state::codec::{DATAGRAM_BYTES_MAX, FRAME_BYTES_MAX};
pub use driver::{
    ArchiveEvent, ArchiveOrder, ClientHandle, Command, CommandRejection, Config, Effect,
    ExitReason, FetchFailure, ForceMajority, GoneReason, HeldLease, Input, LeasePriority,
    LinkEvent, LinkOrder, Load, Profile, QuarantineStatus, Reply, Request, SnapshotOutcome, Write,
};
pub use event::{Event, EventKind, QuarantineReason};
pub use node::Node;
pub use persistence::{
    Crash, Fingerprint, Restored, Settled, SettledMember, instance_disk_key, state_disk_entries,
    state_on_disk,
};
pub use quotas::QuotaRequest;
pub use requests::{AdmissionError, Definition, Edit, ProjectChange, SnapshotChoice};
pub use scales::stored_scale;
pub use view::{
    DesiredView, InstanceView, MemberView, SpecDiagnosis, SpecView, View, ViewFingerprint,
    VolumeView,
};

#[cfg(test)]
mod tests;
