//! Forgetting writers, so that a cluster whose nodes are replaced for ever does not grow.
//!
//! The version vector has an entry for every run of a daemon that ever wrote. A writer without
//! records can be removed once every member knows all of its writes: then no node can bring its
//! records back. A record lists the removed writers. While that record exists, all writes of these
//! writers count as known.
//!
//! A node that was removed from the cluster could return with an old disk, and bring back forgotten
//! records. So each such record replaces the previous ones, and every member must know those.

use std::sync::Arc;

use conduct_model::{NodeKey, SortedSet, Span, Time};
use serde::{Deserialize, Serialize};

use crate::StateError;
use crate::clock::{Vector, WriteId, WriterId};
use crate::delta::{Digest, ForgetRound, REQUIRED_MAX};
use crate::record::{Draft, Rank, Record, RecordKey};
use crate::state::{Forgetting, State, Written};

/// At most this many writers are forgotten at a time.
const WRITERS_MAX: usize = 256;

/// A round takes at least this long. By then all older messages have arrived, and all nodes that
/// joined during the round are known as members.
pub(crate) const ROUND_SPAN: Span = Span::secs(600);

/// The payload of a record about forgotten writers.
#[derive(Serialize, Deserialize)]
pub(crate) struct Forgotten {
    writers: Vec<WriterId>,
    forget_round: ForgetRound,
}

impl State {
    /// Writers without records, except this node. The first write of a node is its report, so no
    /// writer of a member is among them.
    fn writers_without_records(&self) -> Vec<(WriterId, u64)> {
        let others = self.store.vector.iter();
        let others = others.filter(|(writer, _)| *writer != self.writer);
        others
            .filter(|(writer, version)| self.store.of_writer(*writer, 0, *version).is_empty())
            .take(WRITERS_MAX)
            .collect()
    }

    fn forget(&mut self, writers: Vec<WriterId>) -> Result<Written, StateError> {
        let known = self.store.about(&RecordKey::Forgotten).iter();
        let replaced: SortedSet<WriteId> = known.map(|record| record.id()).collect();
        if replaced.len() > REQUIRED_MAX {
            return Err(StateError::Full("records to replace", REQUIRED_MAX));
        }
        let forget_round = ForgetRound {
            round: self.forgetting.forget_round.round.saturating_add(1),
            required: replaced.iter().copied().collect(),
        };
        let rank = Rank::Counted(forget_round.round, 0);
        let forgotten = Forgotten { writers, forget_round };
        let draft = Draft::new(RecordKey::Forgotten, rank, forgotten);
        self.write(Some(draft), replaced)
    }

    /// Reads the records about forgotten writers again if they changed, and removes those writers.
    /// Returns whether this node's own writer is among them.
    pub(crate) fn refresh_forgotten(&mut self) -> bool {
        // Forgetting cannot be undone, so an own record counts only after it is on disk.
        let counts = |record: &&Arc<Record>| {
            record.id().writer != self.writer || record.id().version <= self.stored
        };
        let records = self.store.about(&RecordKey::Forgotten).iter().filter(counts);
        let read: Vec<WriteId> = records.clone().map(|record| record.id()).collect();
        if read != self.forgetting.read {
            let mut writers = SortedSet::new();
            let mut forget_round = ForgetRound::default();
            // Records in the format of a newer version are left to the nodes of that version.
            for forgotten in records.filter_map(|record| record.read::<Forgotten>().ok()) {
                writers.extend(&forgotten.writers);
                forget_round.add(&forgotten.forget_round);
            }
            self.forgetting = Forgetting { read, forget_round };
            self.store.forgotten = Arc::new(writers);
            self.drop_forgotten();
        }
        self.store.forgotten.contains(&self.writer)
    }

    fn drop_forgotten(&mut self) {
        let mut forgotten = SortedSet::clone(&self.store.forgotten);
        forgotten.remove(&self.writer);
        let mut gone = SortedSet::new();
        for writer in &forgotten {
            let left = self.store.of_writer(*writer, 0, u64::MAX).iter();
            gone.extend(left.map(|record| record.id()));
            self.store.set_version(*writer, 0);
            self.gossip.forget(*writer);
        }
        self.store.remove(&gone);
        self.forget_removed(|id| forgotten.contains(&id.writer));
        self.remove_void(gone.into_iter().collect());
        self.recent.forget(&forgotten);
        self.early.retain(|id, _| !forgotten.contains(&id.writer));
    }
}

/// Forgets writers once that is safe. One node does it at a time; two at once do no harm.
#[derive(Clone, Debug, Default)]
pub struct Tidy {
    round: Option<Round>,
}

#[derive(Clone, Debug)]
struct Round {
    begun: Time,
    /// The vector that every member must know.
    known: Vector,
    writers: Vec<(WriterId, u64)>,
    /// Members that know it.
    agreed: SortedSet<NodeKey>,
}

impl Tidy {
    /// A member sent its version vector.
    pub fn received(&mut self, peer: NodeKey, digest: &Digest) {
        let Some(round) = &mut self.round else { return };
        let mut writers = round.writers.iter();
        let exactly = writers.all(|(writer, version)| digest.known.get(*writer) == *version);
        if exactly && digest.known.covers_all(&round.known) {
            round.agreed.insert(peer);
        }
    }

    /// A member knows the same writes as this node.
    pub fn is_the_same(&mut self, peer: NodeKey) {
        if let Some(round) = &mut self.round {
            round.agreed.insert(peer);
        }
    }

    /// Begins a round when there are writers to forget, and ends it when every member agrees.
    /// `members` are all nodes that may ever merge their state with this one, also those that are
    /// down. A node that never returns blocks the round until it is removed from the cluster.
    pub fn step(
        &mut self,
        now: Time,
        state: &mut State,
        members: &SortedSet<NodeKey>,
    ) -> Result<Option<Written>, StateError> {
        let left = state.writers_without_records();
        let Some(round) = &self.round else {
            self.round = (!left.is_empty()).then(|| Round {
                begun: now,
                known: state.digest().known,
                writers: left,
                agreed: SortedSet::from([state.node()]),
            });
            return Ok(None);
        };
        if !round.writers.iter().all(|writer| left.contains(writer)) {
            self.round = None;
            return Ok(None);
        }
        if !members.is_subset(&round.agreed) || now.since(round.begun) < ROUND_SPAN {
            return Ok(None);
        }
        let writers = round.writers.iter().map(|(writer, _)| *writer).collect();
        self.round = None;
        state.forget(writers).map(Some)
    }
}
