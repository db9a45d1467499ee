//! Garbage collection of writers, which keeps the version vector bounded as nodes are restarted and
//! replaced.
//!
//! The version vector has an entry for every writer, that is, every daemon run that ever wrote. A
//! writer without records can be pruned ("forgotten") once every member knows all of its writes,
//! because no node can then resurrect its records. A garbage collection record lists the pruned
//! writers. While that record exists, all of their writes count as known.
//!
//! A node that was removed from the cluster could return with an old disk and resurrect the records
//! of pruned writers. To detect such a node, each garbage collection record replaces the previous
//! ones, and every member is required to have seen the replaced records.

use std::sync::Arc;

use conduct_model::{NodeKey, SortedSet, Time, TimeSpan};
use serde::{Deserialize, Serialize};

use crate::StateError;
use crate::clock::{VersionVector, WriteId, WriterId};
use crate::delta::{Digest, ForgetRound, REQUIRED_MAX};
use crate::record::{Draft, Rank, Record, RecordKey};
use crate::state::{GcState, State, Written};

/// Maximum number of writer IDs that one garbage collection round removes from the version vector.
const WRITERS_MAX: usize = 256;

/// Minimum duration of a garbage collection round. Long enough for in-flight messages to arrive and
/// for newly joined nodes to appear in the member list.
pub(crate) const ROUND_DURATION_MIN: TimeSpan = TimeSpan::secs(600);

/// Payload of the record that lists the writers pruned from the version vector.
#[derive(Serialize, Deserialize)]
pub(crate) struct PrunedWriters {
    writers: Vec<WriterId>,
    forget_round: ForgetRound,
}

impl State {
    /// Returns the writers that have no records left, excluding this node. Writer IDs that are
    /// still in use are never returned, because every node writes a status record at startup.
    fn writers_without_records(&self) -> Vec<(WriterId, u64)> {
        let others = self.store.vector.iter();
        let others = others.filter(|(writer, _)| *writer != self.writer);
        others
            .filter(|(writer, version)| {
                self.store.records_by_writer(*writer, 0, *version).is_empty()
            })
            .take(WRITERS_MAX)
            .collect()
    }

    fn prune_writers(&mut self, writers: Vec<WriterId>) -> Result<Written, StateError> {
        let known = self.store.records_for(&RecordKey::Forgotten).iter();
        let replaced: SortedSet<WriteId> = known.map(|record| record.id()).collect();
        if replaced.len() > REQUIRED_MAX {
            return Err(StateError::Full("records to replace", REQUIRED_MAX));
        }

        let forget_round = ForgetRound {
            round: self.gc.forget_round.round.saturating_add(1),
            required: replaced.iter().copied().collect(),
        };
        let rank = Rank::Counted(forget_round.round, 0);
        let forgotten = PrunedWriters { writers, forget_round };
        let draft = Draft::new(RecordKey::Forgotten, rank, forgotten);
        self.write(Some(draft), replaced)
    }

    /// Removes garbage-collected writer IDs from the version vector. The list of those IDs is
    /// cached, and is reloaded first if it has changed. Returns whether this node's own writer ID
    /// was garbage-collected.
    pub(crate) fn refresh_pruned_writers(&mut self) -> bool {
        // Pruning is irreversible, so a local record only takes effect once it is persisted.
        let is_durable = |record: &&Arc<Record>| {
            record.id().writer != self.writer || record.id().version <= self.stored
        };
        let records = self.store.records_for(&RecordKey::Forgotten).iter().filter(is_durable);
        let record_ids: Vec<WriteId> = records.clone().map(|record| record.id()).collect();

        if record_ids != self.gc.record_ids {
            let mut writers = SortedSet::new();
            let mut forget_round = ForgetRound::default();
            // Skip records in a newer format. Nodes that run that version handle them.
            for forgotten in records.filter_map(|record| record.read::<PrunedWriters>().ok()) {
                writers.extend(&forgotten.writers);
                forget_round.merge(&forgotten.forget_round);
            }
            self.gc = GcState { record_ids, forget_round };
            self.store.pruned = Arc::new(writers);
            self.drop_pruned_writers();
        }
        self.store.pruned.contains(&self.writer)
    }

    fn drop_pruned_writers(&mut self) {
        let mut pruned = SortedSet::clone(&self.store.pruned);
        pruned.remove(&self.writer);
        let mut removed = SortedSet::new();
        for writer in &pruned {
            let remaining = self.store.records_by_writer(*writer, 0, u64::MAX).iter();
            removed.extend(remaining.map(|record| record.id()));
            self.store.set_version(*writer, 0);
            self.gossip.remove_writer(*writer);
        }

        self.store.remove(&removed);
        self.mark_removed_by_peer(|id| pruned.contains(&id.writer));
        self.recent.remove_writers(&pruned);
        self.out_of_order.retain(|id, _| !pruned.contains(&id.writer));
    }
}

/// Garbage collector that removes unused writer IDs from the version vector. Normally runs on one
/// node at a time, but concurrent runs are harmless.
#[derive(Clone, Debug, Default)]
pub struct WriterGc {
    round: Option<Round>,
}

#[derive(Clone, Debug)]
struct Round {
    started_at: Time,
    /// The version vector that every member must reach before the garbage collection round can
    /// complete.
    known: VersionVector,
    writers: Vec<(WriterId, u64)>,
    /// Members that have caught up with the version vector of this garbage collection round.
    acked_by: SortedSet<NodeKey>,
}

impl WriterGc {
    /// Handles a member's summary of the writes that it has. If the member is up to date, this
    /// counts as acknowledging the current garbage collection round.
    pub fn handle_digest(&mut self, peer: NodeKey, digest: &Digest) {
        let Some(round) = &mut self.round else { return };
        let mut writers = round.writers.iter();
        let versions_match = writers.all(|(writer, version)| digest.known.get(*writer) == *version);
        if versions_match && digest.known.covers_all(&round.known) {
            round.acked_by.insert(peer);
        }
    }

    /// Records that `peer` knows the same writes as this node.
    pub fn mark_in_sync(&mut self, peer: NodeKey) {
        if let Some(round) = &mut self.round {
            round.acked_by.insert(peer);
        }
    }

    /// Advances garbage collection of the version vector. Starts a round if there are obsolete
    /// entries, and finishes it once every member has caught up.
    ///
    /// `members` must include every node that might sync with this one again, even nodes that are
    /// down. A dead node never catches up, so the round cannot finish until that node is removed
    /// from the cluster.
    pub fn step(
        &mut self,
        now: Time,
        state: &mut State,
        members: &SortedSet<NodeKey>,
    ) -> Result<Option<Written>, StateError> {
        let candidates = state.writers_without_records();
        let Some(round) = &self.round else {
            self.round = (!candidates.is_empty()).then(|| Round {
                started_at: now,
                known: state.digest().known,
                writers: candidates,
                acked_by: SortedSet::from([state.node()]),
            });
            return Ok(None);
        };

        if !round.writers.iter().all(|writer| candidates.contains(writer)) {
            self.round = None;
            return Ok(None);
        }
        if !members.is_subset(&round.acked_by) || now.since(round.started_at) < ROUND_DURATION_MIN {
            return Ok(None);
        }

        let writers = round.writers.iter().map(|(writer, _)| *writer).collect();
        self.round = None;
        state.prune_writers(writers).map(Some)
    }
}
