//! How states learn each other's writes: the content of messages, and how a state applies them.

use std::sync::Arc;

use conduct_model::{NodeKey, SortedSet};

use crate::StateError;
use crate::clock::{Vector, WriteId, WriterId};
use crate::codec::malformed;
use crate::delta::{
    Content, Cursor, Delta, Digest, End, Event, ForgetRound, Held, KnownWriter, Part, Progress,
    Summary, Write,
};
use crate::record::Record;
use crate::state::{Applied, RECORDS_MAX, State};
use crate::store::Store;

/// At most this many events wait for an earlier one.
const EARLY_MAX: usize = 256;

/// The size of a delta without its events or records.
const DELTA_BYTES: usize = 32;

/// Takes as many of `events` as fit. Returns whether there are more. Takes the first one in any
/// case, or it would never be sent.
fn take_events<'a>(
    events: impl Iterator<Item = &'a Arc<Event>>,
    budget: usize,
) -> (Vec<Event>, bool) {
    let (mut taken, mut bytes) = (Vec::new(), DELTA_BYTES);
    for event in events {
        bytes += event.bytes();
        if bytes > budget && !taken.is_empty() {
            return (taken, true);
        }
        taken.push(Event::clone(event));
    }
    (taken, false)
}

/// Sending.
impl State {
    /// For the regular comparison with a peer.
    pub fn summary(&self) -> Summary {
        let of = |store: &Store| Summary {
            vector: store.vector.hash(),
            records: (store.sum() >> 64) as u64 ^ store.sum() as u64,
        };
        match self.pending.is_empty() {
            true => of(&self.store),
            false => of(&self.shown()),
        }
    }

    /// The version up to which every writer is known; for own writes the last one on disk.
    pub fn digest(&self) -> Digest {
        let mut known = self.store.vector.clone();
        known.set(self.writer, self.stored);
        Digest {
            known,
            held: self.held.progress.clone(),
            forget_round: self.forgetting.forget_round.clone(),
            clean: self.is_clean(),
        }
    }

    fn is_clean(&self) -> bool {
        let mut writers = self.store.vector.iter();
        writers.all(|(writer, _)| writer == self.writer)
    }

    /// Whether a peer knows writes that this node lacks. Refuses a peer that knows more of this
    /// node's own writes than the node itself.
    pub fn lacks_any_of(&self, theirs: &Digest) -> Result<bool, StateError> {
        self.refuse_unknown_own(self.writer, theirs.known.get(self.writer))?;
        let mut known = theirs.known.iter();
        Ok(known.any(|(writer, version)| !self.covers(WriteId::new(writer, version))))
    }

    /// The writes or records that a peer lacks, in about `budget` bytes; `None` if it lacks
    /// nothing. A single larger record is sent alone.
    pub fn delta(&self, theirs: &Digest, budget: usize) -> Result<Option<Delta>, StateError> {
        // A state from before its node was removed must not be merged with that of a member: it
        // would bring back forgotten records.
        if self.is_outdated(&theirs.forget_round) {
            return Err(StateError::Outdated);
        }
        let ours = &self.forgetting.forget_round;
        let known = |id| theirs.known.covers(id);
        if !theirs.clean && theirs.forget_round.is_short_of(ours, known) {
            return Err(StateError::PeerOutdated);
        }
        let (mut behind, mut remembered) = (false, true);
        for (writer, version) in self.digest().known.iter() {
            let missing = version.saturating_sub(theirs.known.get(writer));
            behind |= missing > 0;
            remembered &= self.recent.reaches(writer, missing);
        }
        if !behind {
            return Ok(None);
        }
        let content = match remembered {
            true => {
                let events = self.recent.events.iter();
                let lacking = events.filter(|event| !theirs.known.covers(event.id()));
                let (events, more) = take_events(lacking, budget);
                Content::Events { events, more }
            }
            false => Content::Part(self.part(theirs, budget)),
        };
        Ok(Some(Delta::new(content)))
    }

    /// Whether this state is from before its node was removed, according to a member.
    fn is_outdated(&self, theirs: &ForgetRound) -> bool {
        let ours = &self.forgetting.forget_round;
        !self.is_clean() && ours.is_short_of(theirs, |id| self.covers(id))
    }

    fn part(&self, theirs: &Digest, budget: usize) -> Part {
        let store = self.shown();
        let lacks = |record: &Record| !theirs.known.covers(record.id()) && !theirs.held.has(record);
        let mut lacking = store.records().iter().filter(|record| lacks(record)).peekable();
        let (mut records, mut bytes) = (Vec::new(), DELTA_BYTES);
        while let Some(record) = lacking.next_if(|record| {
            bytes += record.as_bytes().len() + 4;
            bytes <= budget || records.is_empty()
        }) {
            records.push(Arc::clone(record));
        }
        let others = store.len() - records.len();
        let fits = bytes + 2 * others <= budget || records.is_empty();
        let end = match lacking.peek().is_none() && fits {
            true => End::All(known_writers(&store, |record| !lacks(record))),
            false => End::More(store.vector.clone()),
        };
        Part {
            forget_round: self.forgetting.forget_round.clone(),
            after: theirs.held.upto.clone(),
            records,
            end,
        }
    }

    /// The own writes above `after` that are on disk, for peers that are asked to confirm them.
    /// `None` if they are too old.
    pub fn own_writes(&self, after: u64, budget: usize) -> Option<Delta> {
        let count = self.stored.saturating_sub(after);
        if count == 0 || !self.recent.reaches(self.writer, count) {
            return None;
        }
        let own = |e: &&Arc<Event>| e.id().writer == self.writer && e.id().version > after;
        let (events, more) = take_events(self.recent.events.iter().filter(own), budget);
        Some(Delta::new(Content::Events { events, more }))
    }

    /// Whether a peer may lack a write in the gossip queue.
    pub fn has_gossip_for(&self, receiver: &NodeKey) -> bool {
        self.gossip.has_any_for(receiver)
    }

    /// How many writes are in the gossip queue.
    pub fn gossip_len(&self) -> usize {
        self.gossip.len()
    }

    /// Takes writes of at most `budget` bytes from the gossip queue. Returns them with the number
    /// of receivers that get them, from the first on: all that lack the same writes if all of these
    /// fit, otherwise one. A write that is larger than the budget stays in the queue.
    pub fn take_gossip(
        &mut self,
        receivers: &[NodeKey],
        budget: usize,
        copies: u32,
    ) -> Option<(Delta, usize)> {
        let (mut events, mut bytes) = (Vec::new(), DELTA_BYTES);
        let count = self.gossip.take_for(receivers, copies, |event| {
            let fits = bytes + event.bytes() <= budget;
            if fits {
                bytes += event.bytes();
                events.push(Event::clone(event));
            }
            fits
        });
        let content = Content::Events { events, more: false };
        (bytes > DELTA_BYTES).then(|| (Delta::new(content), count))
    }

    /// All peers that can get gossip got all of it once.
    pub fn repeat_gossip(&mut self) {
        self.gossip.begin_again();
    }

    /// Whether an event arrived before one that it depends on.
    pub fn is_waiting(&self) -> bool {
        !self.early.is_empty()
    }
}

fn known_writers(store: &Store, listed: impl Fn(&Record) -> bool) -> Vec<KnownWriter> {
    let known = store.vector.iter().map(|(writer, version)| {
        let mut last = 0;
        let records = store.of_writer(writer, 0, version).iter();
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

/// Receiving. A delta is applied completely, or not at all.
impl State {
    /// Applies a delta of `from`.
    pub fn apply(&mut self, from: NodeKey, delta: Delta) -> Result<Applied, StateError> {
        if delta.checksum != delta.content.checksum() {
            return Err(malformed("a record does not match its checksum").into());
        }
        match delta.content {
            Content::Events { events, more } => {
                for event in &events {
                    event.check()?;
                    self.refuse_unknown_own(event.id().writer, event.id().version)?;
                }
                let ids: Vec<WriteId> = events.iter().map(Event::id).collect();
                let mut applied = self.apply_events(events);
                ids.into_iter().for_each(|id| self.gossip.received(id, from));
                applied.more = more;
                Ok(applied)
            }
            Content::Part(part) => self.apply_part(part),
        }
    }

    /// No other node can know a write of this node that the node itself does not know, unless its
    /// machine was reset.
    fn refuse_unknown_own(&self, writer: WriterId, version: u64) -> Result<(), StateError> {
        match writer == self.writer && version > self.stored {
            true => Err(StateError::OwnWriterAhead { theirs: version, ours: self.stored }),
            false => Ok(()),
        }
    }

    fn apply_events(&mut self, events: Vec<Event>) -> Applied {
        let mut waiting = Vec::new();
        for mut event in events {
            if self.covers(event.id()) {
                continue;
            }
            if let Write::Record(record) = &mut event.write {
                *record = self.shared(Arc::clone(record));
            }
            let event = Arc::new(event);
            if self.builds_on_what_is_known(&event) {
                self.apply_event(event);
                self.apply_early();
            } else {
                waiting.push(event.id());
                if self.early.len() < EARLY_MAX {
                    self.early.insert(event.id(), event);
                }
            }
        }
        let writer_forgotten = self.refresh_forgotten();
        Applied {
            gap: waiting.iter().any(|id| !self.covers(*id)),
            writer_forgotten,
            ..self.finish()
        }
    }

    fn builds_on_what_is_known(&self, event: &Event) -> bool {
        let WriteId { writer, version } = event.id();
        let known = |id: &WriteId| {
            self.covers(*id) && self.refuse_unknown_own(id.writer, id.version).is_ok()
        };
        version - 1 == self.store.vector.get(writer) && event.removes.iter().all(known)
    }

    fn apply_event(&mut self, event: Arc<Event>) {
        let id = event.id();
        self.store.remove(&event.removes);
        self.forget_removed(|id| event.removes.contains(&id));
        self.store.set_version(id.writer, id.version);
        self.store.insert(event.record().cloned());
        self.remove_void(event.removes.iter().copied().chain([id]).collect());
        self.recent.push(Arc::clone(&event));
        self.gossip.push(event);
    }

    /// Applies waiting events whose dependencies have arrived.
    fn apply_early(&mut self) {
        loop {
            let store = &self.store;
            self.early.retain(|id, _| !store.covers(*id));
            let mut waiting = self.early.values();
            let ready = waiting.find(|event| self.builds_on_what_is_known(event));
            let Some(event) = ready.cloned() else { return };
            self.apply_event(event);
        }
    }

    fn apply_part(&mut self, part: Part) -> Result<Applied, StateError> {
        if self.is_outdated(&part.forget_round) {
            return Err(StateError::Outdated);
        }
        let applied = match part.end {
            End::More(known) => self.hold(part.after.as_ref(), part.records, known),
            End::All(writers) => self.complete(part.records, &writers),
        };
        if applied.is_err() {
            // The parts do not fit together. The next digest requests all of them again.
            self.held = Held::default();
        }
        applied
    }

    /// Keeps a part that is not the last one.
    fn hold(
        &mut self,
        after: Option<&Cursor>,
        records: Vec<Arc<Record>>,
        known: Vector,
    ) -> Result<Applied, StateError> {
        self.refuse_unknown_own(self.writer, known.get(self.writer))?;
        let end =
            records.last().map(|record| Cursor { key: record.key().clone(), id: record.id() });
        let more = Applied { more: true, ..Applied::default() };
        if after > self.held.progress.upto.as_ref() {
            // The previous part was lost.
            return Ok(more);
        }
        // The answer to the latest digest may also contain later records before that key.
        if after == self.held.progress.upto.as_ref() || end > self.held.progress.upto {
            self.held.progress = Progress { upto: end, of: known };
        }
        for record in records {
            if !self.covers(record.id()) {
                let record = self.shared(record);
                self.held.records.insert(record.id(), record);
            }
        }
        if self.held.records.len() > RECORDS_MAX {
            return Err(StateError::Full("records on their way", RECORDS_MAX));
        }
        Ok(more)
    }

    /// The last part: changes this state to all that it and the sender know, in one step.
    fn complete(
        &mut self,
        records: Vec<Arc<Record>>,
        writers: &[KnownWriter],
    ) -> Result<Applied, StateError> {
        let (mut known, mut there) = (Vector::default(), SortedSet::new());
        for KnownWriter { last, records } in writers {
            self.refuse_unknown_own(last.writer, last.version)?;
            if self.store.forgotten.contains(&last.writer) {
                continue;
            }
            known.raise(last.writer, last.version);
            let mut version = 0u64;
            for distance in records {
                version = version.saturating_add(*distance);
                if *distance == 0 || version > last.version {
                    return Err(malformed("a version that cannot be").into());
                }
                there.insert(WriteId::new(last.writer, version));
            }
        }
        let mut arrived = std::mem::take(&mut self.held.records);
        for record in records {
            if known.covers(record.id()) && there.insert(record.id()) {
                arrived.insert(record.id(), record);
            }
        }
        let mut added = Vec::new();
        for id in there.iter().filter(|id| !self.covers(**id)) {
            let record = arrived.remove(id).ok_or(StateError::Incomplete(*id))?;
            added.push(self.shared(record));
        }
        let removed_there = |id: WriteId| known.covers(id) && !there.contains(&id);
        let records = self.store.records().iter().map(|record| record.id());
        let removed = records.filter(|id| removed_there(*id)).collect();
        self.store.remove(&removed);
        self.forget_removed(removed_there);
        let mut skipped = SortedSet::new();
        for (writer, version) in known.iter() {
            if version > self.store.vector.get(writer) {
                self.store.set_version(writer, version);
                skipped.insert(writer);
            }
        }
        self.recent.forget(&skipped);
        self.store.insert(added);
        self.remove_void(self.store.loads_with_dependents());
        self.held = Held::default();
        self.apply_early();
        let writer_forgotten = self.refresh_forgotten();
        Ok(Applied { writer_forgotten, ..self.finish() })
    }
}
