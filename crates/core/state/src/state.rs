//! One node's copy of the replicated cluster state: local writes, change tracking and the on-disk
//! format.

use std::collections::VecDeque;
use std::sync::Arc;

use conduct_model::{Digest as Sha, NodeKey, SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::StateError;
use crate::clock::{Clock, Hlc, VERSION_MAX, VersionVector, WriteId, WriterId};
use crate::codec::{self, CodecError, malformed};
use crate::delta::{Event, ForgetRound, REMOVES_MAX, RecentEvents, TransferBuffer};
use crate::gossip::GossipQueue;
use crate::record::{Draft, Pool, Rank, Record, RecordKey};
use crate::store::{Change, Store};

/// Limit on the number of replicated records. At the limit, a node creates no new records, but
/// still accepts records from peers.
pub(crate) const RECORDS_MAX: usize = 200_000;

/// One node's view of the replicated state.
#[derive(Clone)]
pub struct State {
    pub(crate) me: NodeKey,
    pub(crate) writer: WriterId,
    /// Version of the last persisted local write. Peers only receive writes up to this version.
    pub(crate) stored: u64,
    /// All known records, including local writes that are not persisted yet.
    pub(crate) store: Store,
    /// Local writes that are not persisted yet.
    pub(crate) pending: VecDeque<PendingWrite>,
    pub(crate) recent: RecentEvents,
    pub(crate) gossip: GossipQueue,
    /// Writes from peers that arrived out of order and are waiting for the writes that they depend
    /// on.
    pub(crate) out_of_order: SortedMap<WriteId, Arc<Event>>,
    pub(crate) transfer: TransferBuffer,
    pub(crate) gc: GcState,
    pub(crate) clock: Clock,
    pub(crate) pool: Option<Pool>,
}

/// A local write that is not yet visible to peers and can still be rolled back.
#[derive(Clone)]
pub(crate) struct PendingWrite {
    pub(crate) event: Arc<Event>,
    /// The records that this write removed, kept so that they can be restored if the write is
    /// rolled back. The value is `None` if a peer also removed the record, which must then stay
    /// removed.
    pub(crate) removed: SortedMap<WriteId, Option<Arc<Record>>>,
}

/// Cached contents of the records that list the writers pruned from the version vector.
#[derive(Clone, Default)]
pub(crate) struct GcState {
    /// IDs of the garbage collection records that the cached data was read from.
    pub(crate) record_ids: Vec<WriteId>,
    pub(crate) forget_round: ForgetRound,
}

/// Key-value updates to commit in one transaction. A value of `None` deletes the key.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The effects of one operation on the replicated state.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Applied {
    /// The changed records, sorted by key.
    pub changes: Vec<Change>,
    /// Object writes made through this node that lost to a concurrent write.
    pub lost: Vec<LostRequest>,
    pub writes: Writes,
    /// Whether a received write depends on a write that this node is missing. If so, the caller
    /// should send the peer a sync digest to request it.
    pub has_gap: bool,
    /// Whether the sending peer has more writes. If so, the caller should immediately request them
    /// by sending a new sync digest.
    pub has_more: bool,
    /// Whether the cluster has garbage-collected the ID under which this node writes records. This
    /// happens if the cluster has no status report from the node. The node must then get a new ID
    /// ([`State::renew_writer`]) and publish its report again.
    pub is_writer_pruned: bool,
}

/// An object write made through this node that a concurrent write superseded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostRequest {
    pub record: Arc<Record>,
    pub winner: WriteId,
}

/// The result of a local write.
#[derive(Clone, Debug)]
pub struct Written {
    /// ID of the write. Pass its version to [`State::mark_stored`] once the write is persisted.
    pub id: WriteId,
    pub applied: Applied,
}

impl State {
    /// Creates an empty replicated state. `writer` must be a new random ID for each daemon run.
    ///
    /// Writes are numbered per writer ID. If an ID were reused after the disk was restored from an
    /// old copy, new writes could get numbers that peers have already seen.
    pub fn new(me: NodeKey, writer: WriterId) -> State {
        State {
            me,
            writer,
            stored: 0,
            store: Store::default(),
            pending: VecDeque::new(),
            recent: RecentEvents::default(),
            gossip: GossipQueue::default(),
            out_of_order: SortedMap::new(),
            transfer: TransferBuffer::default(),
            gc: GcState::default(),
            clock: Clock::default(),
            pool: None,
        }
    }

    /// Sets the interning pool through which simulated nodes in this process share identical
    /// records.
    pub fn set_pool(&mut self, pool: Pool) {
        self.pool = Some(pool);
    }

    /// Clones the replicated state for another node, whose writer ID is `writer`. Records are
    /// shared copy-on-write, so a simulation can start with thousands of nodes.
    #[must_use]
    pub fn clone_for_node(&self, me: NodeKey, writer: WriterId) -> State {
        State {
            stored: self.store.vector.get(writer),
            store: self.store.clone(),
            gc: self.gc.clone(),
            pool: self.pool.clone(),
            ..State::new(me, writer)
        }
    }

    pub fn node(&self) -> NodeKey {
        self.me
    }

    pub fn writer(&self) -> WriterId {
        self.writer
    }

    /// Returns the version of the last local write.
    pub fn version(&self) -> u64 {
        self.store.vector.get(self.writer)
    }

    /// Returns the version of the last persisted local write.
    pub fn stored_version(&self) -> u64 {
        self.stored
    }

    /// Returns whether this node has seen a write, even if the record that the write created has
    /// since been removed.
    pub fn covers(&self, id: WriteId) -> bool {
        self.store.covers(id)
    }

    /// Returns the version vector of all known writes.
    pub fn vector(&self) -> &VersionVector {
        &self.store.vector
    }

    pub fn len(&self) -> usize {
        self.store.len()
    }

    pub fn is_empty(&self) -> bool {
        self.store.len() == 0
    }

    /// Returns the current record for a key, if any. Among concurrent records, the one with the
    /// highest rank wins.
    pub fn get(&self, key: &RecordKey) -> Option<&Arc<Record>> {
        self.store.read(key)
    }

    /// Returns the record created by a write, unless it has been removed.
    pub fn record(&self, id: WriteId) -> Option<&Arc<Record>> {
        self.store.get(id)
    }

    /// Iterates over all records in key order. A key has several records if it was written
    /// concurrently, or if it marks a spec as loaded and the spec was loaded more than once.
    pub fn records(&self) -> impl DoubleEndedIterator<Item = &Arc<Record>> {
        self.store.records().iter()
    }

    /// Writes a record, replacing all known records with the same key.
    pub fn put(&mut self, draft: Draft) -> Result<Written, StateError> {
        let known = self.store.records_for(&draft.key);
        let best = known.iter().max_by_key(|record| record.rank());
        // A counter rank below the current one would be ignored. Timestamps may decrease, because a
        // peer may have corrected this node's clock.
        if let Some(best) = best
            && matches!(draft.rank, Rank::Counted(..))
            && best.rank() >= draft.rank
        {
            return Err(StateError::Outranked(best.id()));
        }

        let removes = known.iter().map(|record| record.id()).collect();
        self.write(Some(draft), removes)
    }

    /// Removes all known records of a key. Returns `None` if there are none.
    pub fn remove(&mut self, key: &RecordKey) -> Result<Option<Written>, StateError> {
        let known = self.store.records_for(key).iter();
        let removes: SortedSet<WriteId> = known.map(|record| record.id()).collect();
        if removes.is_empty() { Ok(None) } else { self.write(None, removes).map(Some) }
    }

    /// Performs a single local write that adds `draft` and deletes the records in `removes`.
    pub(crate) fn write(
        &mut self,
        draft: Option<Draft>,
        removes: SortedSet<WriteId>,
    ) -> Result<Written, StateError> {
        if removes.len() > REMOVES_MAX {
            return Err(StateError::Full("records to replace", REMOVES_MAX));
        }
        if let Some(draft) = &draft {
            draft.check()?;
            if self.store.len() >= RECORDS_MAX {
                return Err(StateError::Full("records", RECORDS_MAX));
            }
        }

        let id = WriteId::new(self.writer, self.version() + 1);
        let record = draft.map(|draft| self.intern(Arc::new(draft.write(id))));
        let has_stamp = record.as_ref().is_some_and(|record| record.stamp().is_some());
        let removed = self.store.remove(&removes);
        self.store.set_version(id.writer, id.version);
        self.store.insert(record.clone());
        self.pending.push_back(PendingWrite {
            event: Arc::new(Event::new(id, record, removes)),
            removed: removed.into_iter().map(|record| (record.id(), Some(record))).collect(),
        });

        let mut applied = self.finish();
        if has_stamp {
            applied.writes.push(clock_entry(self.clock.last));
        }
        Ok(Written { id, applied })
    }

    pub(crate) fn intern(&self, record: Arc<Record>) -> Arc<Record> {
        match &self.pool {
            Some(pool) => pool.intern(record),
            None => record,
        }
    }

    /// Marks local writes up to `version` as persisted, which makes them visible to peers.
    pub fn mark_stored(&mut self, version: u64) -> Applied {
        let on_disk = |pending: &mut PendingWrite| pending.event.id().version <= version;
        while let Some(PendingWrite { event, .. }) = self.pending.pop_front_if(on_disk) {
            self.stored = event.id().version;
            self.gossip.push(event.id());
            self.recent.push(event);
        }
        let is_writer_pruned = self.refresh_pruned_writers();
        Applied { is_writer_pruned, ..self.finish() }
    }

    /// Rolls back all unpersisted local writes after a disk failure. This is safe because no peer
    /// has seen them.
    pub fn roll_back_pending(&mut self) -> Applied {
        self.store = self.published_store();
        let mut applied = self.finish();
        for PendingWrite { event, removed } in std::mem::take(&mut self.pending) {
            // Some of these writes may have reached the disk.
            for id in removed.into_keys().chain([event.id()]) {
                let record = self.store.get(id).map(|record| record.to_disk());
                applied.writes.push((record_key(id), record));
            }
        }
        applied
    }

    /// Returns the record store as peers see it, without local writes that are not persisted yet.
    pub(crate) fn published_store(&self) -> Store {
        let mut store = self.store.clone();
        for PendingWrite { event, removed } in self.pending.iter().rev() {
            store.remove(&SortedSet::from([event.id()]));
            store.insert(removed.values().flatten().cloned());
        }
        store.set_version(self.writer, self.stored);
        store
    }

    /// Marks the records that match `is_removed` as deleted by a peer. Rolling back a pending local
    /// write normally restores the records that it deleted, but these stay deleted.
    pub(crate) fn mark_removed_by_peer(&mut self, is_removed: impl Fn(WriteId) -> bool) {
        for pending in &mut self.pending {
            let removed = pending.removed.iter_mut();
            removed.filter(|(id, _)| is_removed(**id)).for_each(|(_, record)| *record = None);
        }
    }

    /// Switches to a new random writer ID. Fails while local writes are pending.
    pub fn renew_writer(&mut self, writer: WriterId) -> Result<Writes, StateError> {
        if !self.pending.is_empty() {
            return Err(StateError::Unstored);
        }
        self.writer = writer;
        self.stored = self.store.vector.get(writer);
        // The previous writer is now treated like a peer's and may itself have been pruned.
        self.gc = GcState::default();
        self.refresh_pruned_writers();
        Ok(self.finish().writes)
    }

    /// Collects the changes and disk writes accumulated since the last call.
    pub(crate) fn finish(&mut self) -> Applied {
        let diff = self.store.take_diff();
        let mut applied = Applied::default();
        if diff.added.is_empty() && diff.removed.is_empty() && diff.writers.is_empty() {
            return applied;
        }

        applied.changes = self.store.changes(&diff);
        applied.lost = applied.changes.iter().filter_map(|change| self.lost_race(change)).collect();

        let added = diff.added.values();
        let removed = diff.removed.keys();
        applied.writes = added
            .map(|record| (record_key(record.id()), Some(record.to_disk())))
            .chain(removed.map(|id| (record_key(*id), None)))
            .chain(diff.writers.iter().map(|writer| self.version_entry(*writer)))
            .chain([seal_entry(&self.store)])
            .collect();
        applied
    }

    /// Returns the object write that this node handled but that a concurrent write overrode in
    /// `change`. If the other writer had already seen it, the overwrite was deliberate and removed
    /// the record, so it is not returned.
    fn lost_race(&self, change: &Change) -> Option<LostRequest> {
        let Change { key: RecordKey::Object(..), before: Some(before), after: Some(after) } =
            change
        else {
            return None;
        };

        let is_local = before.stamp().is_some_and(|stamp| stamp.node == self.me);
        (is_local && self.store.contains(before.id()))
            .then(|| LostRequest { record: Arc::clone(before), winner: after.id() })
    }
}

// On-disk format: one entry per record, one per version vector entry, and a seal (checksum) over
// all of them. Without the seal, a lost record would look like a removed one.

const CLOCK: &[u8] = b"c";
const SEAL: &[u8] = b"s";
const VERSION: u8 = b'v';
const RECORD: u8 = b'r';

/// The result of [`State::restore`]: the replicated state loaded from disk. If the stored state was
/// corrupt, this also holds the entries that were still readable.
pub struct Restored {
    pub state: State,
    /// One error for each entry that is corrupt, and one if entries are missing or stale.
    pub damage: Vec<CodecError>,
    /// The entries that could still be read from disk. Set only if the stored state is corrupt.
    ///
    /// Peers would mistake the missing records for deletions and delete them too, so the node
    /// normally starts empty and resyncs. It may [`adopt`](State::adopt) these entries only if
    /// no peer has the state.
    pub salvage: Option<Salvage>,
}

#[derive(Default)]
pub struct Salvage {
    vector: VersionVector,
    records: Vec<Arc<Record>>,
}

#[derive(Default)]
struct StoredState {
    clock: Hlc,
    seal: Option<Seal>,
    salvage: Salvage,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seal {
    records: u128,
    vector: u64,
}

type Entry = (Vec<u8>, Option<Vec<u8>>);

fn record_key(id: WriteId) -> Vec<u8> {
    let writer = id.writer.as_u64().to_be_bytes();
    [&[RECORD][..], &writer, &id.version.to_be_bytes()].concat()
}

fn version_key(writer: WriterId) -> Vec<u8> {
    [&[VERSION][..], &writer.as_u64().to_be_bytes()].concat()
}

/// Computes the checksum of a disk entry. The key is included to detect values stored under the
/// wrong key.
fn checksum(key: &[u8], value: &[u8]) -> [u8; 8] {
    let mut checksum = [0; 8];
    checksum.copy_from_slice(&Sha::of(&[key, value].concat()).as_bytes()[..8]);
    checksum
}

fn entry(key: Vec<u8>, value: &impl Serialize) -> Entry {
    let mut bytes = codec::encode(value);
    bytes.extend(checksum(&key, &bytes));
    (key, Some(bytes))
}

fn read_entry<T: serde::de::DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.split_last_chunk() {
        Some((value, sum)) if checksum(key, value) == *sum => codec::decode_any_version(value),
        _ => Err(malformed("checksum mismatch")),
    }
}

fn clock_entry(last: Hlc) -> Entry {
    entry(CLOCK.to_vec(), &last)
}

fn seal_entry(store: &Store) -> Entry {
    entry(SEAL.to_vec(), &Seal::of(store.sum(), &store.vector))
}

impl Salvage {
    /// Returns whether `state` has seen none of the writes that created these records.
    pub fn is_unknown_to(&self, state: &State) -> bool {
        !self.records.iter().any(|record| state.covers(record.id()))
    }

    /// Counts the loss of records as a write by the unused ID `writer`. No delta can describe that
    /// write, so peers do a full sync, which removes their copies of the lost records.
    pub fn record_loss(mut self, writer: WriterId) -> Salvage {
        self.vector.raise(writer, 1);
        self
    }
}

impl Seal {
    fn of(records: u128, vector: &VersionVector) -> Seal {
        let vector = vector.hash();
        Seal { records, vector }
    }
}

impl StoredState {
    fn read(&mut self, key: &[u8], value: &[u8], pool: Option<&Pool>) -> Result<(), CodecError> {
        match key {
            CLOCK => self.clock = read_entry(key, value)?,
            SEAL => self.seal = Some(read_entry(key, value)?),
            [VERSION, writer @ ..] if writer.len() == 8 => {
                let writer =
                    u64::from_be_bytes(writer.try_into().expect("length was checked above"));
                let version = read_entry(key, value)?;
                if version > VERSION_MAX {
                    return Err(malformed("version out of range"));
                }
                let vector = &mut self.salvage.vector;
                vector.raise(WriterId::from_u64(writer), version);
            }
            [RECORD, ..] => {
                let record = Record::from_disk(value, pool)?;
                if key != record_key(record.id()) {
                    return Err(malformed("record stored under the wrong key"));
                }
                self.salvage.records.push(record);
            }
            _ => return Err(malformed("unknown key")),
        }
        Ok(())
    }

    /// Verifies a checksum over the entire on-disk state. Unlike the checksums of individual
    /// entries, this detects entries that are missing or stale.
    fn check_seal(&self) -> Result<(), CodecError> {
        let Salvage { vector, records } = &self.salvage;
        let sum = records.iter().map(|record| record.fingerprint());
        let sum = sum.fold(0, u128::wrapping_add);
        let known = records.iter().all(|record| vector.covers(record.id()));
        if known && self.seal == Some(Seal::of(sum, vector)) {
            Ok(())
        } else {
            Err(malformed("entries are missing or stale"))
        }
    }
}

impl State {
    fn version_entry(&self, writer: WriterId) -> Entry {
        match self.store.vector.get(writer) {
            0 => (version_key(writer), None),
            version => entry(version_key(writer), &version),
        }
    }

    /// Restores a state from its disk entries. `writer` is the writer ID for new writes. If there
    /// are no entries or some are corrupt, the caller must persist a full [`State::snapshot`]
    /// before writing anything else.
    pub fn restore<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        me: NodeKey,
        writer: WriterId,
        entries: impl IntoIterator<Item = (K, V)>,
        pool: Option<Pool>,
    ) -> Restored {
        let mut stored = StoredState::default();
        let mut damage = Vec::new();
        let mut is_empty = true;
        for (key, value) in entries {
            is_empty = false;
            if let Err(reason) = stored.read(key.as_ref(), value.as_ref(), pool.as_ref()) {
                damage.push(reason);
            }
        }

        let mut state = State::new(me, writer);
        state.pool = pool;
        if is_empty {
            return Restored { state, damage, salvage: None };
        }

        damage.extend(stored.check_seal().err());
        // Never reuse a timestamp, even if the clock entry was lost.
        let stamps = stored.salvage.records.iter().filter_map(|record| record.stamp());
        let own = stamps.filter(|stamp| stamp.node == me).map(|stamp| stamp.hlc).max();
        state.clock.last = stored.clock.max(own.unwrap_or_default());

        let salvage = if damage.is_empty() {
            // The result can be ignored: the entries are already on disk, and nothing observes
            // the state yet.
            let _ = state.adopt(stored.salvage);
            None
        } else {
            Some(stored.salvage)
        };
        Restored { state, damage, salvage }
    }

    /// Adds entries salvaged from a corrupt disk to a state that has seen none of them. Missing
    /// records are treated as removed.
    pub fn adopt(&mut self, salvage: Salvage) -> Applied {
        let Salvage { vector, records } = salvage;
        let records: SortedMap<WriteId, Arc<Record>> =
            records.into_iter().map(|record| (record.id(), record)).collect();
        for (writer, version) in
            vector.iter().chain(records.keys().map(|id| (id.writer, id.version)))
        {
            let version = version.max(self.store.vector.get(writer));
            self.store.set_version(writer, version);
        }

        self.store.insert(records.into_values());
        self.refresh_pruned_writers();
        self.finish()
    }

    /// Returns all key-value entries that represent this state on disk. The caller must delete any
    /// other stored entries.
    pub fn snapshot(&self) -> Writes {
        let mut writes = self.common_snapshot();
        writes.push(clock_entry(self.clock.last));
        writes
    }

    /// Like [`State::snapshot`], but omits node-specific entries. Nodes that have received the same
    /// writes return the same result.
    pub fn common_snapshot(&self) -> Writes {
        let records = self.store.records().iter();
        let versions = self.store.vector.iter();
        records
            .map(|record| (record_key(record.id()), Some(record.to_disk())))
            .chain(versions.map(|(writer, _)| self.version_entry(writer)))
            .chain([seal_entry(&self.store)])
            .collect()
    }
}
