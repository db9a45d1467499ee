//! The replicated state: records that all nodes have without any agreement, and how they spread.
//! See "Replicated state" in `docs/protocol.md`.
//!
//! * All data are [`Record`]s, each under a [`RecordKey`]. Each write has a [`WriteId`]. A [`State`] has the
//!   records, and a version vector with all known writes. If a write is known and has no record, the
//!   record was removed. So removed records never return, however long a node was away.
//! * States that know the same writes have the same records, whether the writes came by gossip
//!   ([`State::take_gossip`]), or because two nodes compared their states ([`State::summary`],
//!   [`State::digest`], [`State::delta`]).
//! * Of concurrent records with one key the one with the highest [`Rank`] counts.
//! * A node sees its own writes at once. Other nodes get a write after it is on disk
//!   ([`State::stored`]).
//!
//! [`codec`] is the one encoding, for records, disks and packets.

mod clock;
pub mod codec;
mod delta;
mod forget;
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

pub use clock::{Hlc, Reading, STAMP_AHEAD_MAX, Stamp, VERSION_MAX, Vector, WriteId, WriterId};
pub use delta::{Comparison, Delta, Digest, Summary};
pub use forget::Tidy;
pub use gossip::gossip_copies;
pub use record::{Draft, OfBundle, OfNode, Pool, Rank, Record, RecordKey, Unreadable};
pub use registers::Scale;
pub use state::{Applied, Damage, Lost, LostTo, Restored, Salvage, State, Writes, Written};
pub use store::Change;

/// Why the state refuses bytes, a peer, or a write. A refusal changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    Malformed(#[from] codec::CodecError),
    /// A peer knows more writes of this daemon than the daemon itself, because its machine was
    /// reset to an earlier moment. The daemon must continue as another writer
    /// ([`State::renew_writer`]).
    #[error("peers know version {theirs} of our writes, this daemon only {ours}")]
    OwnWriterAhead { theirs: u64, ours: u64 },
    /// Writers were forgotten while this node was not a member. The node must begin with an empty
    /// state and a new writer.
    #[error("this state is from before its node was removed from the cluster")]
    Outdated,
    #[error("the peer's state is from before its node was removed from the cluster")]
    PeerOutdated,
    /// The last part of a state refers to a record that did not arrive. Request all parts again.
    #[error("the last part of a state names record {0}, which did not arrive")]
    Incomplete(WriteId),
    #[error("bundle {} is not loaded", .0.short())]
    NotLoaded(conduct_model::BundleId),
    #[error("a record with a higher rank is there already: {0}")]
    Outranked(WriteId),
    #[error("there are {1} {0} already")]
    Full(&'static str, usize),
    #[error("a payload of this kind has at most {max} bytes, this has {bytes}")]
    Payload { bytes: usize, max: usize },
    #[error("own writes are still on their way to the disk")]
    Unstored,
}
