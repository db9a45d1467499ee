//! The state of one node: its own writes, the changes of each step, and the encoding on disk.

use std::collections::VecDeque;
use std::sync::Arc;

use conduct_model::{Digest as Sha, NodeKey, SortedMap, SortedSet};
use serde::{Deserialize, Serialize};

use crate::StateError;
use crate::clock::{Clock, Hlc, VERSION_MAX, Vector, WriteId, WriterId};
use crate::codec::{self, CodecError, malformed};
use crate::delta::{Event, ForgetRound, Held, REMOVES_MAX, Recent};
use crate::gossip::GossipQueue;
use crate::record::{Draft, OfBundle, Pool, Rank, Record, RecordKey};
use crate::store::{Change, Store};

/// A node with more records adds no new ones, but still keeps the records of other nodes.
pub(crate) const RECORDS_MAX: usize = 200_000;

/// The replicated state, as one node knows it.
#[derive(Clone)]
pub struct State {
    pub(crate) me: NodeKey,
    pub(crate) writer: WriterId,
    /// The last own write that is on disk. Other nodes get writes up to this one.
    pub(crate) stored: u64,
    /// All records that this node knows, with its own writes that are not on disk yet.
    pub(crate) store: Store,
    /// Own writes that are not on disk yet.
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) recent: Recent,
    pub(crate) gossip: GossipQueue,
    /// Events that arrived before an event that they depend on.
    pub(crate) early: SortedMap<WriteId, Arc<Event>>,
    pub(crate) held: Held,
    pub(crate) forgetting: Forgetting,
    pub(crate) clock: Clock,
    pub(crate) pool: Option<Pool>,
}

/// An own write that other nodes do not know yet. It can be undone.
#[derive(Clone)]
pub(crate) struct Pending {
    pub(crate) event: Arc<Event>,
    /// The records that it removed. `None` where other nodes removed the record too.
    pub(crate) removed: SortedMap<WriteId, Option<Arc<Record>>>,
}

/// The content of the records about forgotten writers.
#[derive(Clone, Default)]
pub(crate) struct Forgetting {
    /// The records that were read.
    pub(crate) read: Vec<WriteId>,
    pub(crate) forget_round: ForgetRound,
}

/// Keys with the values to store under them, or none to delete them. One transaction.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The changes of one step.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Applied {
    /// In the order of the keys.
    pub changes: Vec<Change>,
    /// Requests through this node that no longer count.
    pub lost: Vec<Lost>,
    pub writes: Writes,
    /// This node lacks an event that a received one depends on: send the sender a digest.
    pub gap: bool,
    /// The sender has more: send it a new digest at once.
    pub more: bool,
    /// This node's writer was forgotten, because its node had no report. The node must go on as
    /// another ([`State::renew_writer`]) and write its report anew.
    pub writer_forgotten: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lost {
    pub record: Arc<Record>,
    pub to: LostTo,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LostTo {
    /// A later request replaced it without knowing it.
    Race(WriteId),
    /// All loads that it applied to were unloaded.
    Unload,
}

/// The result of an own write.
#[derive(Clone, Debug)]
pub struct Written {
    /// Pass its version to [`State::stored`] once the write is on disk.
    pub id: WriteId,
    pub applied: Applied,
}

impl State {
    /// An empty state. `writer` is a new random number for each run of the daemon: the disk may be
    /// an old copy, and other nodes may know later writes of its last writer.
    pub fn new(me: NodeKey, writer: WriterId) -> State {
        State {
            me,
            writer,
            stored: 0,
            store: Store::default(),
            pending: VecDeque::new(),
            recent: Recent::default(),
            gossip: GossipQueue::default(),
            early: SortedMap::new(),
            held: Held::default(),
            forgetting: Forgetting::default(),
            clock: Clock::default(),
            pool: None,
        }
    }

    /// Shares records with the other states of this process.
    pub fn share(&mut self, pool: Pool) {
        self.pool = Some(pool);
    }

    /// The same state for another node that writes as `writer`, for simulations that begin with
    /// thousands of nodes. All share the records until one changes them.
    #[must_use]
    pub fn in_hands_of(&self, me: NodeKey, writer: WriterId) -> State {
        State {
            stored: self.store.vector.get(writer),
            store: self.store.clone(),
            forgetting: self.forgetting.clone(),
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

    /// The last own write.
    pub fn version(&self) -> u64 {
        self.store.vector.get(self.writer)
    }

    /// The last own write that is on disk.
    pub fn stored_version(&self) -> u64 {
        self.stored
    }

    /// Whether this node knows a write, with or without a record.
    pub fn covers(&self, id: WriteId) -> bool {
        self.store.covers(id)
    }

    /// The version up to which each writer is known.
    pub fn vector(&self) -> &Vector {
        &self.store.vector
    }

    pub fn len(&self) -> usize {
        self.store.len()
    }

    pub fn is_empty(&self) -> bool {
        self.store.len() == 0
    }

    /// The record that counts for a key, if there is one.
    pub fn get(&self, key: &RecordKey) -> Option<&Arc<Record>> {
        self.store.read(key)
    }

    /// The record of a write, unless it was removed.
    pub fn record(&self, id: WriteId) -> Option<&Arc<Record>> {
        self.store.get(id)
    }

    /// Every record, in the order of the keys. A key has several records if nodes wrote
    /// concurrently, and one for each load of a bundle.
    pub fn records(&self) -> impl DoubleEndedIterator<Item = &Arc<Record>> {
        self.store.records().iter()
    }

    /// Writes a record that replaces all known records of its key.
    pub fn put(&mut self, draft: Draft) -> Result<Written, StateError> {
        let known = self.store.about(&draft.key);
        let best = known.iter().max_by_key(|record| record.rank());
        // A lower count than the known one would be ignored. Stamps may fall, because a peer may
        // have shown that this node's clock was wrong.
        if let Some(best) = best
            && matches!(draft.rank, Rank::Counted(..))
            && best.rank() >= draft.rank
        {
            return Err(StateError::Outranked(best.id()));
        }
        let removes = known.iter().map(|record| record.id()).collect();
        self.write(Some(draft), removes)
    }

    /// Removes all known records of a key. `None` if there are none.
    pub fn remove(&mut self, key: &RecordKey) -> Result<Option<Written>, StateError> {
        let known = self.store.about(key).iter();
        let removes: SortedSet<WriteId> = known.map(|record| record.id()).collect();
        match removes.is_empty() {
            true => Ok(None),
            false => self.write(None, removes).map(Some),
        }
    }

    /// Makes one write, which adds `draft` and removes `removes`.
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
        let record = draft.map(|draft| self.shared(Arc::new(draft.write(id))));
        let stamped = record.as_ref().is_some_and(|record| record.stamp().is_some());
        let mut removed = self.store.remove(&removes);
        self.store.set_version(id.writer, id.version);
        self.store.insert(record.clone());
        removed.extend(self.store.remove_void(removes.iter().copied().collect()));
        self.pending.push_back(Pending {
            event: Arc::new(Event::new(id, record, removes)),
            removed: removed.into_iter().map(|r| (r.id(), Some(r))).collect(),
        });
        let mut applied = self.finish();
        if stamped {
            applied.writes.push(clock_entry(self.clock.last));
        }
        Ok(Written { id, applied })
    }

    pub(crate) fn shared(&self, record: Arc<Record>) -> Arc<Record> {
        match &self.pool {
            Some(pool) => pool.share(record),
            None => record,
        }
    }

    /// The own writes up to `version` are on disk: other nodes get them from now on.
    pub fn stored(&mut self, version: u64) -> Applied {
        let on_disk = |pending: &mut Pending| pending.event.id().version <= version;
        while let Some(Pending { event, .. }) = self.pending.pop_front_if(on_disk) {
            self.stored = event.id().version;
            self.recent.push(Arc::clone(&event));
            self.gossip.push(event);
        }
        let writer_forgotten = self.refresh_forgotten();
        Applied { writer_forgotten, ..self.finish() }
    }

    /// The disk failed. Own writes that are not on disk are undone. No other node knows them.
    pub fn abandon(&mut self) -> Applied {
        self.store = self.shown();
        let mut applied = self.finish();
        for Pending { event, removed } in std::mem::take(&mut self.pending) {
            // Some of these writes may be on disk.
            for id in removed.into_keys().chain([event.id()]) {
                let record = self.store.get(id).map(|record| record.to_disk());
                applied.writes.push((record_key(id), record));
            }
        }
        applied
    }

    /// The state for other nodes: without own writes that are not on disk.
    pub(crate) fn shown(&self) -> Store {
        let mut store = self.store.clone();
        let mut returned = Vec::new();
        for Pending { event, removed } in self.pending.iter().rev() {
            store.remove(&SortedSet::from([event.id()]));
            store.insert(removed.values().flatten().cloned());
            returned.extend(removed.keys());
        }
        store.set_version(self.writer, self.stored);
        // Their loads may have been removed for another reason meanwhile.
        store.remove_void(returned);
        store
    }

    /// Other nodes removed records that an own write had removed, too. Undoing the own write must
    /// not restore them.
    pub(crate) fn forget_removed(&mut self, gone: impl Fn(WriteId) -> bool) {
        for pending in &mut self.pending {
            let removed = pending.removed.iter_mut();
            removed.filter(|(id, _)| gone(**id)).for_each(|(_, r)| *r = None);
        }
    }

    /// Removes records that became void because these writes were added or removed.
    pub(crate) fn remove_void(&mut self, changed: Vec<WriteId>) {
        let void = self.store.remove_void(changed);
        // Own writes alone may have caused that. Then undoing them restores the records.
        if let Some(last) = self.pending.back_mut() {
            let void = void.into_iter().map(|record| (record.id(), Some(record)));
            last.removed.extend(void);
        }
    }

    /// Continues as another, random writer.
    pub fn renew_writer(&mut self, writer: WriterId) -> Result<Writes, StateError> {
        if !self.pending.is_empty() {
            return Err(StateError::Unstored);
        }
        self.writer = writer;
        self.stored = self.store.vector.get(writer);
        // The previous writer counts as another node's writer now, and may itself be forgotten.
        self.forgetting = Forgetting::default();
        self.refresh_forgotten();
        Ok(self.finish().writes)
    }

    /// Sums up what has changed since the last step.
    pub(crate) fn finish(&mut self) -> Applied {
        let diff = self.store.take_diff();
        let mut applied = Applied::default();
        if diff.added.is_empty() && diff.removed.is_empty() && diff.writers.is_empty() {
            return applied;
        }
        let mine = |record: &&Arc<Record>| record.stamp().is_some_and(|s| s.node == self.me);
        let void = diff.void.iter().filter_map(|id| diff.removed.get(id));
        applied.lost = void.filter(mine).map(|r| lost(r, LostTo::Unload)).collect();
        applied.changes = self.store.changes(&diff);
        for change in &applied.changes {
            applied.lost.extend(self.lost_races(change));
        }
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

    /// Own requests that a later one replaced without knowing them. It removed those that it knew.
    fn lost_races(&self, change: &Change) -> Vec<Lost> {
        let before = change.before.as_ref();
        let Some(after) = change.after.as_ref().filter(|after| before != Some(*after)) else {
            return Vec::new();
        };
        let mine = |record: &&Arc<Record>| record.stamp().is_some_and(|s| s.node == self.me);
        let there = |record: &&Arc<Record>| self.store.contains(record.id());
        let mut losers: Vec<&Arc<Record>> = Vec::new();
        match change.key {
            RecordKey::Bundle(bundle, OfBundle::Scale) => {
                losers.extend(before.filter(there));
                let base = before.and_then(|before| before.stamp());
                losers.extend(self.offsets(bundle).filter(|offset| offset.base() == base));
            }
            RecordKey::Object(..) => losers.extend(before.filter(there)),
            _ => {}
        }
        let losers = losers.into_iter().filter(mine);
        losers.map(|r| lost(r, LostTo::Race(after.id()))).collect()
    }
}

fn lost(record: &Arc<Record>, to: LostTo) -> Lost {
    let record = Arc::clone(record);
    Lost { record, to }
}

// The state on disk: an entry for each record and for each writer of the vector, and a seal over
// all of them. Without the seal a lost record would look like a removed one.

const CLOCK: &[u8] = b"c";
const SEAL: &[u8] = b"s";
const VERSION: u8 = b'v';
const RECORD: u8 = b'r';

/// The result of [`State::restore`].
pub struct Restored {
    pub state: State,
    pub damage: Vec<Damage>,
    /// The readable entries of a damaged folder. The state starts empty and gets its records from
    /// peers, because a lost record looks like a removed one, and the removal would spread. Only a
    /// node without peers may [`adopt`](State::adopt) the salvage.
    pub salvage: Option<Salvage>,
}

/// An entry that is missing, or differs from the stored one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    pub key: Vec<u8>,
    pub why: CodecError,
}

#[derive(Default)]
pub struct Salvage {
    vector: Vector,
    records: Vec<Arc<Record>>,
}

#[derive(Default)]
struct Folder {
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

/// The key is part of the checksum, so a value under a wrong key is found.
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
        _ => Err(malformed("the checksum is wrong")),
    }
}

fn clock_entry(last: Hlc) -> Entry {
    entry(CLOCK.to_vec(), &last)
}

fn seal_entry(store: &Store) -> Entry {
    entry(SEAL.to_vec(), &Seal::of(store.sum(), &store.vector))
}

impl Seal {
    fn of(records: u128, vector: &Vector) -> Seal {
        let vector = vector.hash();
        Seal { records, vector }
    }
}

impl Folder {
    fn read(&mut self, key: &[u8], value: &[u8], pool: Option<&Pool>) -> Result<(), CodecError> {
        match key {
            CLOCK => self.clock = read_entry(key, value)?,
            SEAL => self.seal = Some(read_entry(key, value)?),
            [VERSION, writer @ ..] if writer.len() == 8 => {
                let writer = u64::from_be_bytes(writer.try_into().expect("it has eight bytes"));
                let version = read_entry(key, value)?;
                if version > VERSION_MAX {
                    return Err(malformed("a version that cannot be"));
                }
                let vector = &mut self.salvage.vector;
                vector.raise(WriterId::from_u64(writer), version);
            }
            [RECORD, ..] => {
                let record = Record::from_disk(value, pool)?;
                if key != record_key(record.id()) {
                    return Err(malformed("a record under another key"));
                }
                self.salvage.records.push(record);
            }
            _ => return Err(malformed("an unknown key")),
        }
        Ok(())
    }

    /// Finds damage that no single entry shows: a missing entry, or one of an earlier time.
    fn check_seal(&self) -> Result<(), Damage> {
        let Salvage { vector, records } = &self.salvage;
        let sum = records.iter().map(|record| record.fingerprint());
        let sum = sum.fold(0, u128::wrapping_add);
        let known = records.iter().all(|record| vector.covers(record.id()));
        match known && self.seal == Some(Seal::of(sum, vector)) {
            true => Ok(()),
            false => {
                Err(Damage { key: SEAL.to_vec(), why: malformed("entries are missing or old") })
            }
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

    /// Reads the state in a folder, and continues it as `writer`. If the folder is empty or
    /// damaged, [`State::snapshot`] must be on disk before any other write.
    pub fn restore<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        me: NodeKey,
        writer: WriterId,
        entries: impl IntoIterator<Item = (K, V)>,
        pool: Option<Pool>,
    ) -> Restored {
        let (mut folder, mut damage, mut empty) = (Folder::default(), Vec::new(), true);
        for (key, value) in entries {
            empty = false;
            if let Err(why) = folder.read(key.as_ref(), value.as_ref(), pool.as_ref()) {
                let key = key.as_ref().to_vec();
                damage.push(Damage { key, why });
            }
        }
        let mut state = State::new(me, writer);
        state.pool = pool;
        if empty {
            return Restored { state, damage, salvage: None };
        }
        damage.extend(folder.check_seal().err());
        // A stamp must not be used twice, even if the entry of the clock is lost.
        let stamps = folder.salvage.records.iter().filter_map(|r| r.stamp());
        let own = stamps.filter(|stamp| stamp.node == me).map(|s| s.hlc).max();
        state.clock.last = folder.clock.max(own.unwrap_or_default());
        let salvage = match damage.is_empty() {
            true => {
                // These entries are on disk already, and no reader has seen their changes yet.
                let _ = state.adopt(folder.salvage);
                None
            }
            false => Some(folder.salvage),
        };
        Restored { state, damage, salvage }
    }

    /// Continues an empty state with the entries of a damaged folder. Missing records count as
    /// removed.
    pub fn adopt(&mut self, salvage: Salvage) -> Applied {
        let Salvage { vector, records } = salvage;
        let records: SortedMap<WriteId, Arc<Record>> =
            records.into_iter().map(|r| (r.id(), r)).collect();
        for (writer, version) in vector.iter().chain(records.keys().map(|d| (d.writer, d.version)))
        {
            let version = version.max(self.store.vector.get(writer));
            self.store.set_version(writer, version);
        }
        self.store.insert(records.into_values());
        self.remove_void(self.store.loads_with_dependents());
        self.refresh_forgotten();
        self.finish()
    }

    /// All entries for an empty folder. Delete all other entries.
    pub fn snapshot(&self) -> Writes {
        let mut writes = self.common_snapshot();
        writes.push(clock_entry(self.clock.last));
        writes
    }

    /// The part of [`State::snapshot`] that is equal on all nodes that know the same writes.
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
