//! The records, under one causal context: a write that the vector covers and that has no record was
//! removed or replaced. So a removal needs no tombstone.
//!
//! Sorted vectors of shared records take eight bytes for each record and index, and an unchanged
//! copy takes nothing: a simulation has the states of thousands of nodes.

use std::sync::Arc;

use conduct_model::{SortedMap, SortedSet};
use crdts::{CvRDT, LWWReg};

use crate::clock::{Vector, WriteId, WriterId, insert_tight};
use crate::record::{Record, RecordKey};

/// For at least this many records, sorting once is cheaper than making room for each.
const BULK_RECORDS_MIN: usize = 64;

#[derive(Clone, Default)]
pub(crate) struct Store {
    by_id: Arc<Vec<Arc<Record>>>,
    by_key: Arc<Vec<Arc<Record>>>,
    /// Each load, with a record that depends on it.
    dependents: Arc<Vec<(WriteId, WriteId)>>,
    pub(crate) vector: Vector,
    /// All writes of these writers count as known.
    pub(crate) forgotten: Arc<SortedSet<WriterId>>,
    /// The sum of all fingerprints: equal sets of records have equal sums.
    sum: u128,
    diff: Diff,
}

/// The changes of one step.
#[derive(Clone, Default)]
pub(crate) struct Diff {
    pub(crate) added: SortedMap<WriteId, Arc<Record>>,
    pub(crate) removed: SortedMap<WriteId, Arc<Record>>,
    /// Removed records that lost all their loads.
    pub(crate) void: SortedSet<WriteId>,
    pub(crate) writers: SortedSet<WriterId>,
}

/// The record that counts for one key, before and after a step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub key: RecordKey,
    pub before: Option<Arc<Record>>,
    pub after: Option<Arc<Record>>,
}

/// Of concurrent records the one that counts: the highest rank, then the highest id. No two records
/// have the same, as a last-writer-wins register needs.
fn latest<'a>(records: impl Iterator<Item = &'a Arc<Record>>) -> Option<&'a Arc<Record>> {
    let registers =
        records.map(|record| LWWReg { val: record, marker: (record.rank(), record.id()) });
    let latest = registers.reduce(|mut winner, other| {
        winner.merge(other);
        winner
    });
    latest.map(|register| register.val)
}

fn by_key(record: &Record) -> (&RecordKey, WriteId) {
    (record.key(), record.id())
}

impl Store {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn sum(&self) -> u128 {
        self.sum
    }

    /// Whether a write is known, with or without a record.
    pub(crate) fn covers(&self, id: WriteId) -> bool {
        self.vector.covers(id) || self.forgotten.contains(&id.writer)
    }

    pub(crate) fn get(&self, id: WriteId) -> Option<&Arc<Record>> {
        self.find(id).ok().map(|at| &self.by_id[at])
    }

    pub(crate) fn contains(&self, id: WriteId) -> bool {
        self.find(id).is_ok()
    }

    /// In the order of the keys.
    pub(crate) fn records(&self) -> &[Arc<Record>] {
        &self.by_key
    }

    /// Versions above `after`, up to `upto`.
    pub(crate) fn of_writer(&self, writer: WriterId, after: u64, upto: u64) -> &[Arc<Record>] {
        let before = |version| move |r: &Arc<Record>| r.id() <= WriteId::new(writer, version);
        let rest = &self.by_id[self.by_id.partition_point(before(after))..];
        &rest[..rest.partition_point(before(upto))]
    }

    pub(crate) fn about(&self, key: &RecordKey) -> &[Arc<Record>] {
        self.between(key, key)
    }

    pub(crate) fn between(&self, first: &RecordKey, last: &RecordKey) -> &[Arc<Record>] {
        let start = self.by_key.partition_point(|r| r.key() < first);
        let rest = &self.by_key[start..];
        &rest[..rest.partition_point(|r| r.key() <= last)]
    }

    /// The record that counts for a key.
    pub(crate) fn read(&self, key: &RecordKey) -> Option<&Arc<Record>> {
        match self.about(key) {
            [] => None,
            [one] => Some(one).filter(|record| self.counts(record)),
            several => latest(several.iter().filter(|record| self.counts(record))),
        }
    }

    /// Whether one of the record's loads exists. The record may arrive before the load.
    pub(crate) fn counts(&self, record: &Record) -> bool {
        let mut loads = record.loads().iter();
        record.loads().is_empty() || loads.any(|load| self.contains(*load))
    }

    /// Whether all loads of the record were removed. They never return, so every node can remove
    /// the record, in whatever order the writes arrived.
    fn is_void(&self, record: &Record) -> bool {
        let gone = |load: &WriteId| self.covers(*load) && !self.contains(*load);
        !record.loads().is_empty() && record.loads().iter().all(gone)
    }

    pub(crate) fn dependents(&self, load: WriteId) -> impl Iterator<Item = WriteId> + '_ {
        let start = self.dependents.partition_point(|pair| pair.0 < load);
        let pairs = self.dependents[start..].iter();
        pairs.take_while(move |pair| pair.0 == load).map(|pair| pair.1)
    }

    /// Every load that a record depends on.
    pub(crate) fn loads_with_dependents(&self) -> Vec<WriteId> {
        let mut loads: Vec<WriteId> = self.dependents.iter().map(|pair| pair.0).collect();
        loads.dedup();
        loads
    }

    /// 0 removes the writer from the vector.
    pub(crate) fn set_version(&mut self, writer: WriterId, version: u64) {
        if self.vector.get(writer) != version {
            self.vector.set(writer, version);
            self.diff.writers.insert(writer);
        }
    }

    /// Adds new records.
    pub(crate) fn insert(&mut self, records: impl IntoIterator<Item = Arc<Record>>) {
        let records: Vec<Arc<Record>> = records.into_iter().collect();
        for record in &records {
            self.sum = self.sum.wrapping_add(record.fingerprint());
            if self.diff.removed.remove(&record.id()).is_none() {
                self.diff.added.insert(record.id(), Arc::clone(record));
            }
        }
        if records.len() >= BULK_RECORDS_MIN {
            return self.insert_many(records);
        }
        for record in records {
            if let Err(at) = self.find_by_key(&record) {
                insert_tight(Arc::make_mut(&mut self.by_key), at, Arc::clone(&record));
            }
            for load in record.loads() {
                let pair = (*load, record.id());
                if let Err(at) = self.dependents.binary_search(&pair) {
                    insert_tight(Arc::make_mut(&mut self.dependents), at, pair);
                }
            }
            if let Err(at) = self.find(record.id()) {
                insert_tight(Arc::make_mut(&mut self.by_id), at, record);
            }
        }
    }

    fn insert_many(&mut self, records: Vec<Arc<Record>>) {
        let dependents = Arc::make_mut(&mut self.dependents);
        for record in &records {
            dependents.extend(record.loads().iter().map(|load| (*load, record.id())));
        }
        dependents.sort_unstable();
        dependents.dedup();
        let keyed = Arc::make_mut(&mut self.by_key);
        keyed.extend(records.iter().cloned());
        keyed.sort_by(|a, b| by_key(a).cmp(&by_key(b)));
        let named = Arc::make_mut(&mut self.by_id);
        named.extend(records);
        named.sort_by_key(|record| record.id());
    }

    /// Removes those of the records that exist.
    pub(crate) fn remove(&mut self, ids: &SortedSet<WriteId>) -> Vec<Arc<Record>> {
        let there = ids.iter().filter_map(|id| self.get(*id));
        let removed: Vec<Arc<Record>> = there.cloned().collect();
        for record in &removed {
            self.sum = self.sum.wrapping_sub(record.fingerprint());
            if self.diff.added.remove(&record.id()).is_none() {
                self.diff.removed.insert(record.id(), Arc::clone(record));
            }
        }
        if removed.len() >= BULK_RECORDS_MIN {
            let stays = |record: &Arc<Record>| !ids.contains(&record.id());
            Arc::make_mut(&mut self.by_id).retain(stays);
            Arc::make_mut(&mut self.by_key).retain(stays);
            Arc::make_mut(&mut self.dependents).retain(|pair| !ids.contains(&pair.1));
            return removed;
        }
        for record in &removed {
            if let Ok(at) = self.find(record.id()) {
                Arc::make_mut(&mut self.by_id).remove(at);
            }
            if let Ok(at) = self.find_by_key(record) {
                Arc::make_mut(&mut self.by_key).remove(at);
            }
            for load in record.loads() {
                if let Ok(at) = self.dependents.binary_search(&(*load, record.id())) {
                    Arc::make_mut(&mut self.dependents).remove(at);
                }
            }
        }
        removed
    }

    /// Removes records that became void because these writes were added or removed, then the
    /// records that depend on those, and so on.
    pub(crate) fn remove_void(&mut self, mut changed: Vec<WriteId>) -> Vec<Arc<Record>> {
        let mut removed = Vec::new();
        while let Some(id) = changed.pop() {
            let looked_at = self.dependents(id).chain([id]);
            let void = |id: &WriteId| self.get(*id).is_some_and(|record| self.is_void(record));
            let void: SortedSet<WriteId> = looked_at.filter(void).collect();
            if !void.is_empty() {
                removed.extend(self.remove(&void));
                self.diff.void.extend(&void);
                changed.extend(void);
            }
        }
        removed
    }

    /// The changes since the last call.
    pub(crate) fn take_diff(&mut self) -> Diff {
        std::mem::take(&mut self.diff)
    }

    /// The keys for which another record counts than before `diff`, in their order. For a load also
    /// keys with more or fewer records.
    pub(crate) fn changes(&self, diff: &Diff) -> Vec<Change> {
        let mut keys: SortedMap<&RecordKey, Vec<&Arc<Record>>> = SortedMap::new();
        for record in diff.added.values().chain(diff.removed.values()) {
            keys.entry(record.key()).or_default();
            let dependents = self.dependents(record.id());
            for dependent in dependents.filter_map(|id| self.get(id)) {
                keys.entry(dependent.key()).or_default();
            }
        }
        for record in diff.removed.values() {
            keys.entry(record.key()).or_default().push(record);
        }
        let was_there = |id: WriteId| {
            diff.removed.contains_key(&id) || self.contains(id) && !diff.added.contains_key(&id)
        };
        let counted = |record: &&Arc<Record>| {
            let mut loads = record.loads().iter();
            let counted = record.loads().is_empty() || loads.any(|load| was_there(*load));
            counted && was_there(record.id())
        };
        let mut changes = Vec::new();
        for (key, removed) in keys {
            let known = self.about(key).iter().chain(removed);
            let before = latest(known.filter(counted)).cloned();
            let after = self.read(key).cloned();
            if before != after || matches!(key, RecordKey::Bundle(_, crate::OfBundle::Load)) {
                let key = key.clone();
                changes.push(Change { key, before, after });
            }
        }
        changes
    }

    fn find_by_key(&self, record: &Record) -> Result<usize, usize> {
        let other = by_key(record);
        self.by_key.binary_search_by(|record| by_key(record).cmp(&other))
    }

    fn find(&self, id: WriteId) -> Result<usize, usize> {
        self.by_id.binary_search_by_key(&id, |record| record.id())
    }
}
