//! State synchronization: builds and applies gossip and anti-entropy messages.

use std::sync::Arc;

use conduct_model::SortedSet;

use crate::StateError;
use crate::clock::{VersionVector, WriteId, WriterId};
use crate::codec::malformed;
use crate::delta::{
    Content, Cursor, Delta, Digest, End, Event, ForgetRound, KnownWriter, Part, Summary,
    TransferBuffer, TransferProgress, Write,
};
use crate::record::Record;
use crate::state::{Applied, RECORDS_MAX, State};
use crate::store::Store;

/// Maximum number of out-of-order writes that are buffered until their dependencies arrive.
const OUT_OF_ORDER_MAX: usize = 256;

/// Encoded size of a delta message, excluding the writes or records that it carries.
const DELTA_BYTES: usize = 32;

/// Returns as many writes as fit in `budget` bytes, and whether any remain. The first write is
/// always included, because an oversized write would otherwise never be sent.
fn take_events<'a>(
    events: impl Iterator<Item = &'a Arc<Event>>,
    budget: usize,
) -> (Vec<Event>, bool) {
    let mut taken = Vec::new();
    let mut bytes = DELTA_BYTES;
    for event in events {
        bytes += event.bytes();
        if bytes > budget && !taken.is_empty() {
            return (taken, true);
        }
        taken.push(Event::clone(event));
    }
    (taken, false)
}

/// Methods that build messages for peers.
impl State {
    /// Returns the hashes that peers compare during periodic anti-entropy.
    pub fn summary(&self) -> Summary {
        let summarize = |store: &Store| Summary {
            vector: store.vector.hash(),
            records: (store.sum() >> 64) as u64 ^ store.sum() as u64,
        };
        if self.pending.is_empty() {
            summarize(&self.store)
        } else {
            summarize(&self.published_store())
        }
    }

    /// Returns the sync digest, which tells a peer which writes this node knows. Local writes are
    /// included only once they are persisted.
    pub fn digest(&self) -> Digest {
        let mut known = self.store.vector.clone();
        known.set(self.writer, self.stored);
        Digest {
            known,
            held: self.transfer.progress.clone(),
            forget_round: self.gc.forget_round.clone(),
            clean: self.is_clean(),
        }
    }

    fn is_clean(&self) -> bool {
        let mut writers = self.store.vector.iter();
        writers.all(|(writer, _)| writer == self.writer)
    }

    /// Returns whether a peer has writes that this node is missing. Fails if this node is missing
    /// its own writes, which means that its machine was reverted to a snapshot.
    pub fn is_behind(&self, theirs: &Digest) -> Result<bool, StateError> {
        self.check_own_version(self.writer, theirs.known.get(self.writer))?;
        let mut known = theirs.known.iter();
        Ok(known.any(|(writer, version)| !self.covers(WriteId::new(writer, version))))
    }

    /// Returns the writes or records that a peer is missing, limited to about `budget` bytes, or
    /// `None` if the peer is up to date. A record that exceeds the budget is sent on its own.
    pub fn delta(&self, theirs: &Digest, budget: usize) -> Result<Option<Delta>, StateError> {
        // Never merge a removed node's stale state with a member's, since that would resurrect the
        // records of pruned writers.
        if self.is_outdated(&theirs.forget_round) {
            return Err(StateError::Outdated);
        }
        let ours = &self.gc.forget_round;
        let known = |id| theirs.known.covers(id);
        if !theirs.clean && theirs.forget_round.lacks_required_writes(ours, known) {
            return Err(StateError::PeerOutdated);
        }

        let mut is_behind = false;
        let mut is_in_log = true;
        for (writer, version) in self.digest().known.iter() {
            let missing = version.saturating_sub(theirs.known.get(writer));
            is_behind |= missing > 0;
            is_in_log &= self.recent.contains_last(writer, missing);
        }
        if !is_behind {
            return Ok(None);
        }

        let content = if is_in_log {
            let events = self.recent.events.iter();
            let missing = events.filter(|event| !theirs.known.covers(event.id()));
            let (events, more) = take_events(missing, budget);
            Content::Events { events, more }
        } else {
            Content::Part(self.next_part(theirs, budget))
        };
        Ok(Some(Delta::new(content)))
    }

    /// Returns whether this node's state is too old to merge with a peer's. The peer's latest
    /// garbage collection round lists writes that every member must have seen. If this node lacks
    /// one, it must have been removed from the cluster in the meantime.
    fn is_outdated(&self, theirs: &ForgetRound) -> bool {
        let ours = &self.gc.forget_round;
        !self.is_clean() && ours.lacks_required_writes(theirs, |id| self.covers(id))
    }

    fn next_part(&self, theirs: &Digest, budget: usize) -> Part {
        let store = self.published_store();
        let lacks = |record: &Record| !theirs.known.covers(record.id()) && !theirs.held.has(record);
        let mut missing = store.records().iter().filter(|record| lacks(record)).peekable();
        let mut records = Vec::new();
        let mut bytes = DELTA_BYTES;
        while let Some(record) = missing.next_if(|record| {
            bytes += record.as_bytes().len() + 4;
            bytes <= budget || records.is_empty()
        }) {
            records.push(Arc::clone(record));
        }

        let others = store.len() - records.len();
        let fits = bytes + 2 * others <= budget || records.is_empty();
        let end = if missing.peek().is_none() && fits {
            End::All(known_writers(&store, |record| !lacks(record)))
        } else {
            End::More(store.vector.clone())
        };
        Part {
            forget_round: self.gc.forget_round.clone(),
            after: theirs.held.upto.clone(),
            records,
            end,
        }
    }

    /// Returns this node's persisted writes since version `after`, so that peers can store and
    /// acknowledge them. Returns `None` if there are none, or if they have been dropped from the
    /// log of recent writes.
    pub fn own_writes(&self, after: u64, budget: usize) -> Option<Delta> {
        let count = self.stored.saturating_sub(after);
        if count == 0 || !self.recent.contains_last(self.writer, count) {
            return None;
        }
        let own =
            |event: &&Arc<Event>| event.id().writer == self.writer && event.id().version > after;
        let (events, more) = take_events(self.recent.events.iter().filter(own), budget);
        Some(Delta::new(Content::Events { events, more }))
    }

    /// Returns the recent writes of the given writers, starting with the given IDs.
    pub fn writes_from(&self, first: &VersionVector, budget: usize) -> Option<Delta> {
        let is_wanted =
            |event: &&Arc<Event>| (1..=event.id().version).contains(&first.get(event.id().writer));
        let (events, more) = take_events(self.recent.events.iter().filter(is_wanted), budget);
        (!events.is_empty()).then(|| Delta::new(Content::Events { events, more }))
    }

    pub fn has_gossip(&self) -> bool {
        !self.gossip.is_empty()
    }

    /// Returns the latest versions of the writers that have written recently. Each is returned
    /// `rounds` times.
    pub fn take_gossip(&mut self, rounds: u32) -> VersionVector {
        self.gossip.take(rounds)
    }

    /// Returns whether any writes that arrived out of order are waiting for their dependencies.
    pub fn is_waiting(&self) -> bool {
        !self.out_of_order.is_empty()
    }
}

fn known_writers(store: &Store, listed: impl Fn(&Record) -> bool) -> Vec<KnownWriter> {
    let known = store.vector.iter().map(|(writer, version)| {
        let mut last = 0;
        let records = store.records_by_writer(writer, 0, version).iter();
        let records = records.filter(|record| listed(record)).map(|record| {
            let version = record.id().version;
            version - std::mem::replace(&mut last, version)
        });
        let records = records.collect();
        let last = WriteId::new(writer, version);
        KnownWriter { last, records }
    });
    known.collect()
}

/// Methods that apply messages from peers. Each delta is applied atomically.
impl State {
    /// Applies a delta received from a peer.
    pub fn apply(&mut self, delta: Delta) -> Result<Applied, StateError> {
        if delta.checksum != delta.content.checksum() {
            return Err(malformed("a record does not match its checksum").into());
        }

        match delta.content {
            Content::Events { events, more } => {
                for event in &events {
                    event.check()?;
                    self.check_own_version(event.id().writer, event.id().version)?;
                }

                Ok(Applied { has_more: more, ..self.apply_events(events) })
            }
            Content::Part(part) => self.apply_part(part),
        }
    }

    /// Fails if this node has forgotten one of its own writes, but a peer still has it. This only
    /// happens after the machine was reverted to a snapshot.
    fn check_own_version(&self, writer: WriterId, version: u64) -> Result<(), StateError> {
        if writer == self.writer && version > self.stored {
            Err(StateError::OwnWriterAhead { theirs: version, ours: self.stored })
        } else {
            Ok(())
        }
    }

    fn apply_events(&mut self, events: Vec<Event>) -> Applied {
        let mut waiting = Vec::new();
        for mut event in events {
            if self.covers(event.id()) {
                continue;
            }

            if let Write::Record(record) = &mut event.write {
                *record = self.intern(Arc::clone(record));
            }
            let event = Arc::new(event);
            if self.is_causally_ready(&event) {
                self.apply_event(event);
                self.apply_buffered();
            } else {
                waiting.push(event.id());
                if self.out_of_order.len() < OUT_OF_ORDER_MAX {
                    self.out_of_order.insert(event.id(), event);
                }
            }
        }

        let is_writer_pruned = self.refresh_pruned_writers();
        Applied {
            has_gap: waiting.iter().any(|id| !self.covers(*id)),
            is_writer_pruned,
            ..self.finish()
        }
    }

    fn is_causally_ready(&self, event: &Event) -> bool {
        let WriteId { writer, version } = event.id();
        let known = |id: &WriteId| {
            self.covers(*id) && self.check_own_version(id.writer, id.version).is_ok()
        };
        version - 1 == self.store.vector.get(writer) && event.removes.iter().all(known)
    }

    fn apply_event(&mut self, event: Arc<Event>) {
        let id = event.id();
        self.store.remove(&event.removes);
        self.mark_removed_by_peer(|id| event.removes.contains(&id));
        self.store.set_version(id.writer, id.version);
        self.store.insert(event.record().cloned());
        self.recent.push(event);
        self.gossip.push(id);
    }

    /// Applies buffered out-of-order writes whose dependencies have arrived.
    fn apply_buffered(&mut self) {
        loop {
            let store = &self.store;
            self.out_of_order.retain(|id, _| !store.covers(*id));
            let mut waiting = self.out_of_order.values();
            let ready = waiting.find(|event| self.is_causally_ready(event));
            let Some(event) = ready.cloned() else { return };
            self.apply_event(event);
        }
    }

    fn apply_part(&mut self, part: Part) -> Result<Applied, StateError> {
        if self.is_outdated(&part.forget_round) {
            return Err(StateError::Outdated);
        }
        let applied = match part.end {
            End::More(known) => self.buffer_part(part.after.as_ref(), part.records, known),
            End::All(writers) => self.complete_transfer(part.records, &writers),
        };
        if applied.is_err() {
            // The parts are inconsistent. The next digest restarts the transfer.
            self.transfer = TransferBuffer::default();
        }
        applied
    }

    /// Buffers a non-final part of a state transfer.
    fn buffer_part(
        &mut self,
        after: Option<&Cursor>,
        records: Vec<Arc<Record>>,
        known: VersionVector,
    ) -> Result<Applied, StateError> {
        self.check_own_version(self.writer, known.get(self.writer))?;

        let end =
            records.last().map(|record| Cursor { key: record.key().clone(), id: record.id() });
        let more = Applied { has_more: true, ..Applied::default() };
        if after > self.transfer.progress.upto.as_ref() {
            // The previous part was lost.
            return Ok(more);
        }

        // The response to the latest digest may also contain newer records that sort before the
        // cursor.
        if after == self.transfer.progress.upto.as_ref() || end > self.transfer.progress.upto {
            self.transfer.progress = TransferProgress { upto: end, of: known };
        }
        for record in records {
            if !self.covers(record.id()) {
                let record = self.intern(record);
                self.transfer.records.insert(record.id(), record);
            }
        }

        if self.transfer.records.len() > RECORDS_MAX {
            return Err(StateError::Full("buffered records", RECORDS_MAX));
        }
        Ok(more)
    }

    /// Handles the last part of a state transfer by atomically merging the sender's state into this
    /// one.
    fn complete_transfer(
        &mut self,
        records: Vec<Arc<Record>>,
        writers: &[KnownWriter],
    ) -> Result<Applied, StateError> {
        let mut known = VersionVector::default();
        let mut peer_records = SortedSet::new();
        for KnownWriter { last, records } in writers {
            self.check_own_version(last.writer, last.version)?;
            if self.store.pruned.contains(&last.writer) {
                continue;
            }
            known.raise(last.writer, last.version);
            let mut version = 0u64;
            for distance in records {
                version = version.saturating_add(*distance);
                if *distance == 0 || version > last.version {
                    return Err(malformed("version out of range").into());
                }
                peer_records.insert(WriteId::new(last.writer, version));
            }
        }

        let mut arrived = std::mem::take(&mut self.transfer.records);
        for record in records {
            if known.covers(record.id()) && peer_records.insert(record.id()) {
                arrived.insert(record.id(), record);
            }
        }

        let mut added = Vec::new();
        for id in peer_records.iter().filter(|id| !self.covers(**id)) {
            let record = arrived.remove(id).ok_or(StateError::Incomplete(*id))?;
            added.push(self.intern(record));
        }

        let is_removed_by_peer = |id: WriteId| known.covers(id) && !peer_records.contains(&id);
        let records = self.store.records().iter().map(|record| record.id());
        let removed = records.filter(|id| is_removed_by_peer(*id)).collect();
        self.store.remove(&removed);
        self.mark_removed_by_peer(is_removed_by_peer);

        let mut skipped = SortedSet::new();
        for (writer, version) in known.iter() {
            if version > self.store.vector.get(writer) {
                self.store.set_version(writer, version);
                skipped.insert(writer);
            }
        }
        self.recent.remove_writers(&skipped);

        self.store.insert(added);
        self.transfer = TransferBuffer::default();
        self.apply_buffered();
        let is_writer_pruned = self.refresh_pruned_writers();
        Ok(Applied { is_writer_pruned, ..self.finish() })
    }
}
