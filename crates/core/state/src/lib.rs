//! The replicated state: eventually consistent records that spread to all nodes without consensus.
//! See "Replicated state" in `docs/internals/protocol.md`.
//!
//! * All data is stored as [`Record`]s, each under a [`RecordKey`], and each write has a
//!   [`WriteId`]. A [`State`] holds the records and a version vector of all known writes. A known
//!   write without a record was removed, so removed records never reappear, no matter how long a
//!   node was offline.
//! * States that know the same writes hold the same records, whether the writes arrived through
//!   gossip ([`State::take_gossip`]) or anti-entropy ([`State::summary`], [`State::digest`],
//!   [`State::delta`]).
//! * Among concurrent records with the same key, the highest [`Rank`] wins.
//! * A node sees its own writes immediately. Peers receive a write only after it is persisted
//!   ([`State::mark_stored`]).
//!
//! [`codec`] defines the encoding of records, disk entries and packets.

mod clock;
pub mod codec;
mod delta;
#[doc(hidden)]
#[path = "tests/golden.rs"]
pub mod golden;
mod gossip;
mod record;
mod registers;
mod state;
mod store;
mod sync;
#[cfg(test)]
mod tests;
mod writer_gc;

pub use clock::{
    ClockReading, Hlc, STAMP_AHEAD_MAX, Stamp, VERSION_MAX, VersionVector, WriteId, WriterId,
};
pub use delta::{Comparison, Delta, Digest, Summary};
pub use record::{Draft, NodeRecordKind, PayloadError, Pool, Rank, Record, RecordKey};
pub use state::{Applied, LostRequest, Restored, Salvage, State, Writes, Written};
pub use store::Change;
pub use writer_gc::WriterGc;

/// The reason why a message, peer or write was rejected. The state is left unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    Malformed(#[from] codec::CodecError),
    /// This daemon has lost some of its own writes because its machine was reverted to a snapshot,
    /// but a peer still has them. New writes would reuse their version numbers, so the daemon must
    /// switch to a new writer ID ([`State::renew_writer`]).
    #[error("peers know version {theirs} of our writes, but this daemon is only at {ours}")]
    OwnWriterAhead { theirs: u64, ours: u64 },
    /// This node's state is too old to merge. While the node was not a member, the other nodes
    /// pruned version vector entries that the merge would need. The node must start over with an
    /// empty state and a new writer ID.
    #[error("the local state predates this node's removal from the cluster")]
    Outdated,
    #[error("the peer's state predates its removal from the cluster")]
    PeerOutdated,
    /// The last part of a state transfer refers to a record that was not received. The transfer
    /// must be restarted.
    #[error("state transfer is incomplete: record {0} was not received")]
    Incomplete(WriteId),
    #[error("spec {} is not loaded", .0.short())]
    NotLoaded(conduct_model::SpecId),
    #[error("a record with a higher rank already exists: {0}")]
    Outranked(WriteId),
    #[error("the limit of {1} {0} has been reached")]
    Full(&'static str, usize),
    #[error("payload of {bytes} bytes exceeds the limit of {max} bytes")]
    Payload { bytes: usize, max: usize },
    #[error("local writes have not been persisted yet")]
    Unstored,
}
