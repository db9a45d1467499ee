//! Messages between states: the latest writes one by one, or all records that the receiver lacks if
//! it is further behind.

use std::collections::VecDeque;
use std::sync::Arc;

use conduct_model::{SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::clock::{Vector, WriteId, WriterId};
use crate::codec::{CodecError, malformed};
use crate::record::{Record, RecordKey, key_bytes};

/// This many of the latest writes are remembered one by one. Tests use a small number, so that
/// short histories exceed it.
const RECENT_MAX: usize = if cfg!(test) { 8 } else { 512 };

/// At most this many records are replaced or removed by one write.
pub(crate) const REMOVES_MAX: usize = 4096;

/// A member must know at most this many writes about forgotten writers.
pub(crate) const REQUIRED_MAX: usize = 64;

/// Size of an event without its record, and the largest size of each id in it.
const EVENT_BYTES: usize = 24;
const WRITE_ID_BYTES: usize = 18;

/// One write: at most one new record, and the records that it removes. A node can apply the write
/// when it knows the writer's earlier writes and all writes that this one removes. So nodes that
/// know the same writes have the same records.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) write: Write,
    pub(crate) removes: SortedSet<WriteId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Write {
    Record(Arc<Record>),
    Removal(WriteId),
}

/// The writes or records that a node sends to another one that lacks them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delta {
    /// Checksum of all records in it. It finds errors of the connection and of the sender's memory.
    pub(crate) checksum: u64,
    pub(crate) content: Content,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Content {
    /// In an order in which they can be applied.
    Events {
        events: Vec<Event>,
        more: bool,
    },
    Part(Part),
}

/// A part of all records that a node lacks, in the order of their keys. The receiver stores the
/// parts, but changes its version vector only after the last one: a record that one part lacks may
/// have been removed by a write that only the next part contains.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) forget_round: ForgetRound,
    /// The part begins after this record.
    pub(crate) after: Option<Cursor>,
    pub(crate) records: Vec<Arc<Record>>,
    pub(crate) end: End,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum End {
    /// More parts follow. The sender had this vector when it made the part.
    More(Vector),
    /// This was the last part. These are all writers that the sender knows.
    All(Vec<KnownWriter>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KnownWriter {
    pub(crate) last: WriteId,
    /// The writes that have a record which is not in the last part, each as the distance from the
    /// previous one.
    pub(crate) records: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Cursor {
    #[serde(with = "key_bytes")]
    pub(crate) key: RecordKey,
    pub(crate) id: WriteId,
}

/// Which records of an unfinished transfer have arrived.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// All records up to this one, of the writes in `of`, have arrived.
    pub(crate) upto: Option<Cursor>,
    pub(crate) of: Vector,
}

/// The parts of an unfinished transfer.
#[derive(Clone, Default)]
pub(crate) struct Held {
    pub(crate) records: SortedMap<WriteId, Arc<Record>>,
    pub(crate) progress: Progress,
}

/// The records about forgotten writers that a state has applied.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ForgetRound {
    /// The number of the last record.
    pub(crate) round: u64,
    /// The records that it replaced.
    pub(crate) required: Vec<WriteId>,
}

/// The version vector of a node. A peer that gets it answers with the writes that the node lacks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Digest {
    pub(crate) known: Vector,
    pub(crate) held: Progress,
    pub(crate) forget_round: ForgetRound,
    /// Whether the node knows no writes of others. Then it cannot bring back removed records.
    pub(crate) clean: bool,
}

/// Two hashes. Nodes compare them to find out whether they know the same writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    pub vector: u64,
    pub records: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    Same,
    Different,
    /// Both nodes know the same writes, but have different records. Only broken memory or code
    /// causes that.
    Diverged,
}

/// The latest events, in the order in which they were applied here.
#[derive(Clone, Default)]
pub(crate) struct Recent {
    pub(crate) events: VecDeque<Arc<Event>>,
    counts: SortedMap<WriterId, u64>,
}

impl Event {
    pub(crate) fn new(
        id: WriteId,
        record: Option<Arc<Record>>,
        removes: SortedSet<WriteId>,
    ) -> Event {
        let write = record.map_or(Write::Removal(id), Write::Record);
        Event { write, removes }
    }

    pub(crate) fn id(&self) -> WriteId {
        match &self.write {
            Write::Record(record) => record.id(),
            Write::Removal(id) => *id,
        }
    }

    pub(crate) fn record(&self) -> Option<&Arc<Record>> {
        match &self.write {
            Write::Record(record) => Some(record),
            Write::Removal(_) => None,
        }
    }

    /// An upper bound.
    pub(crate) fn bytes(&self) -> usize {
        let record = self.record().map_or(0, |record| record.as_bytes().len());
        EVENT_BYTES + record + self.removes.len() * WRITE_ID_BYTES
    }

    pub(crate) fn check(&self) -> Result<(), CodecError> {
        let id = self.id();
        let is_later =
            |removed: &WriteId| removed.writer == id.writer && removed.version >= id.version;
        match self.removes.len() > REMOVES_MAX || self.removes.iter().any(is_later) {
            true => Err(malformed("an event that cannot be")),
            false => Ok(()),
        }
    }
}

impl Recent {
    pub(crate) fn push(&mut self, event: Arc<Event>) {
        if self.events.len() == RECENT_MAX
            && let Some(oldest) = self.events.pop_front()
            && let Some(count) = self.counts.get_mut(&oldest.id().writer)
        {
            *count -= 1;
        }
        *self.counts.entry(event.id().writer).or_default() += 1;
        self.events.push_back(event);
    }

    /// Whether the last `missing` writes of a writer are all remembered.
    pub(crate) fn reaches(&self, writer: WriterId, missing: u64) -> bool {
        missing <= self.counts.get(&writer).copied().unwrap_or(0)
    }

    /// Some writes of these writers were skipped, so the remembered ones have gaps.
    pub(crate) fn forget(&mut self, skipped: &SortedSet<WriterId>) {
        self.events.retain(|e| !skipped.contains(&e.id().writer));
        self.counts.retain(|writer, _| !skipped.contains(writer));
    }
}

impl Progress {
    pub(crate) fn has(&self, record: &Record) -> bool {
        self.upto.as_ref().is_some_and(|upto| {
            (record.key(), record.id()) <= (&upto.key, upto.id) && self.of.covers(record.id())
        })
    }
}

impl ForgetRound {
    pub(crate) fn add(&mut self, other: &ForgetRound) {
        if other.round > self.round {
            self.clone_from(other);
        } else if other.round == self.round {
            self.required.extend(&other.required);
            self.required.truncate(REQUIRED_MAX);
        }
    }

    /// Whether this state lacks writes that a state at `later` must know. A state at the same or a
    /// later round may have forgotten the writers of an earlier record.
    pub(crate) fn is_short_of(&self, later: &ForgetRound, knows: impl Fn(WriteId) -> bool) -> bool {
        later.round > self.round && !later.required.iter().all(|id| knows(*id))
    }
}

impl Digest {
    pub fn vector(&self) -> &Vector {
        &self.known
    }
}

impl Summary {
    pub fn compare(&self, other: &Summary) -> Comparison {
        match (self.vector == other.vector, self.records == other.records) {
            (false, _) => Comparison::Different,
            (true, false) => Comparison::Diverged,
            (true, true) => Comparison::Same,
        }
    }
}

impl Delta {
    pub(crate) fn new(content: Content) -> Delta {
        let checksum = content.checksum();
        Delta { checksum, content }
    }

    /// Corrects the checksum, so that the changes of a fuzzer reach the code behind it.
    #[doc(hidden)]
    pub fn reseal(&mut self) {
        self.checksum = self.content.checksum();
    }
}

impl Content {
    pub(crate) fn checksum(&self) -> u64 {
        let sum = |sum: u64, record: &Arc<Record>| sum.wrapping_add(record.checksum());
        match self {
            Content::Events { events, .. } => events.iter().filter_map(Event::record).fold(0, sum),
            Content::Part(part) => part.records.iter().fold(0, sum),
        }
    }
}
