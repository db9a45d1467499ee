//! Which nodes are members, which of them do not answer, and whether this node has a quorum.
//!
//! [`Membership::step`] takes the time and an [`Input`] and returns [`Effect`]s. It has no clock,
//! socket, file or thread.
//!
//! `step.rs` passes each input to the rules, which are in `join.rs`, `detector.rs`,
//! `dissemination.rs`, `quorum.rs`, `ballot.rs` and `agents.rs`. Below the rules `membership.rs` has
//! the inputs, the effects and the state, with tables from `members.rs`, `voters.rs` and `peers.rs`.
//! `backlog.rs` notices overload.

mod agents;
mod backlog;
mod ballot;
mod detector;
mod dissemination;
#[doc(hidden)]
mod hostile;
mod join;
mod members;
mod membership;
mod messages;
mod peers;
mod quorum;
mod random;
mod step;
#[cfg(test)]
mod tests;
mod timing;
mod voters;

pub use detector::RestartAnswer;
pub use members::{Member, Status};
pub use membership::{
    AfterWrite, Boot, DiskKey, DiskRecord, Effect, Input, Membership, Notice, QuarantineReason,
    Settings, SyncAttempt,
};
pub use messages::{Delivery, Message, Refusal, ShortKey};
pub use peers::LinkChange;
pub use timing::Timing;
