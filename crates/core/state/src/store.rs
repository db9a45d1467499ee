//! In-memory record store. A single version vector tracks which writes the store has seen. If a
//! write has been seen but its record is absent, the record must have been removed or replaced.
//! Removals therefore need no tombstones.
//!
//! The indexes are sorted, copy-on-write vectors of shared records. Each index takes eight bytes
//! per record, and an unmodified clone is free, which matters when simulating thousands of nodes.

use std::sync::Arc;

use conduct_model::{SortedMap, SortedSet};
use crdts::{CvRDT, LWWReg};

use crate::clock::{VersionVector, WriteId, WriterId, insert_tight};
use crate::record::{Record, RecordKey};

/// Batch size at which rebuilding the store's sorted indexes once becomes cheaper than updating
/// them record by record.
const BULK_RECORDS_MIN: usize = 64;

#[derive(Clone, Default)]
pub(crate) struct Store {
    by_id: Arc<Vec<Arc<Record>>>,
    by_key: Arc<Vec<Arc<Record>>>,
    pub(crate) vector: VersionVector,
    /// Writers pruned from the version vector. All of their writes count as known.
    pub(crate) pruned: Arc<SortedSet<WriterId>>,
    /// Sum of all record fingerprints, which serves as an order-independent hash of the store.
    sum: u128,
    diff: Diff,
}

/// The changes that one operation made to the store.
#[derive(Clone, Default)]
pub(crate) struct Diff {
    pub(crate) added: SortedMap<WriteId, Arc<Record>>,
    pub(crate) removed: SortedMap<WriteId, Arc<Record>>,
    pub(crate) writers: SortedSet<WriterId>,
}

/// A change to one key of the replicated state: the record in effect before and after an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub key: RecordKey,
    pub before: Option<Arc<Record>>,
    pub after: Option<Arc<Record>>,
}

/// Picks the winner among concurrently written records. The highest rank wins, and the write ID
/// breaks ties. No two records have the same rank and write ID, so every node picks the same
/// winner.
fn latest<'a>(records: impl Iterator<Item = &'a Arc<Record>> + Clone) -> Option<&'a Arc<Record>> {
    // A re-encoded record keeps its timestamp, and loses to its replacement even if that is older.
    let replaced = Vec::from_iter(records.clone().filter_map(|record| record.base()));
    let is_current = |record: &Record| record.stamp().is_none_or(|own| !replaced.contains(&own));
    let registers = records.map(|record| LWWReg {
        val: record,
        marker: (is_current(record), record.rank(), record.id()),
    });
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

    /// Returns whether the store has seen a write, even if the record that the write created has
    /// since been removed.
    pub(crate) fn covers(&self, id: WriteId) -> bool {
        self.vector.covers(id) || self.pruned.contains(&id.writer)
    }

    pub(crate) fn get(&self, id: WriteId) -> Option<&Arc<Record>> {
        self.find(id).ok().map(|at| &self.by_id[at])
    }

    pub(crate) fn contains(&self, id: WriteId) -> bool {
        self.find(id).is_ok()
    }

    /// Returns all records in key order.
    pub(crate) fn records(&self) -> &[Arc<Record>] {
        &self.by_key
    }

    /// Returns the records of `writer` with versions in `(after, upto]`.
    pub(crate) fn records_by_writer(
        &self,
        writer: WriterId,
        after: u64,
        upto: u64,
    ) -> &[Arc<Record>] {
        let before =
            |version| move |record: &Arc<Record>| record.id() <= WriteId::new(writer, version);
        let rest = &self.by_id[self.by_id.partition_point(before(after))..];
        &rest[..rest.partition_point(before(upto))]
    }

    pub(crate) fn records_for(&self, key: &RecordKey) -> &[Arc<Record>] {
        let rest = &self.by_key[self.by_key.partition_point(|record| record.key() < key)..];
        &rest[..rest.iter().take_while(|record| record.key() == key).count()]
    }

    /// Returns the current record for a key. Among concurrent records, the one with the highest
    /// rank wins.
    pub(crate) fn read(&self, key: &RecordKey) -> Option<&Arc<Record>> {
        match self.records_for(key) {
            [one] => Some(one),
            records => latest(records.iter()),
        }
    }

    /// Sets a writer's entry in the version vector. Version 0 removes the entry.
    pub(crate) fn set_version(&mut self, writer: WriterId, version: u64) {
        if self.vector.get(writer) != version {
            self.vector.set(writer, version);
            self.diff.writers.insert(writer);
        }
    }

    /// Inserts records, which must not be in the store yet.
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
            if let Err(at) = self.find(record.id()) {
                insert_tight(Arc::make_mut(&mut self.by_id), at, record);
            }
        }
    }

    fn insert_many(&mut self, records: Vec<Arc<Record>>) {
        let keyed = Arc::make_mut(&mut self.by_key);
        keyed.extend(records.iter().cloned());
        keyed.sort_by(|a, b| by_key(a).cmp(&by_key(b)));

        let by_id = Arc::make_mut(&mut self.by_id);
        by_id.extend(records);
        by_id.sort_by_key(|record| record.id());
    }

    /// Removes and returns the records with the given IDs. Unknown IDs are ignored.
    pub(crate) fn remove(&mut self, ids: &SortedSet<WriteId>) -> Vec<Arc<Record>> {
        let existing = ids.iter().filter_map(|id| self.get(*id));
        let removed: Vec<Arc<Record>> = existing.cloned().collect();
        for record in &removed {
            self.sum = self.sum.wrapping_sub(record.fingerprint());
            if self.diff.added.remove(&record.id()).is_none() {
                self.diff.removed.insert(record.id(), Arc::clone(record));
            }
        }

        if removed.len() >= BULK_RECORDS_MIN {
            let is_kept = |record: &Arc<Record>| !ids.contains(&record.id());
            Arc::make_mut(&mut self.by_id).retain(is_kept);
            Arc::make_mut(&mut self.by_key).retain(is_kept);
            return removed;
        }

        for record in &removed {
            if let Ok(at) = self.find(record.id()) {
                Arc::make_mut(&mut self.by_id).remove(at);
            }
            if let Ok(at) = self.find_by_key(record) {
                Arc::make_mut(&mut self.by_key).remove(at);
            }
        }
        removed
    }

    /// Returns the changes made to the record store since the last call.
    pub(crate) fn take_diff(&mut self) -> Diff {
        std::mem::take(&mut self.diff)
    }

    /// Returns the keys whose value was changed by `diff`, in sorted order. A spec can have several
    /// load records, and adding or removing any of them counts as a change.
    pub(crate) fn changes(&self, diff: &Diff) -> Vec<Change> {
        let mut keys: SortedMap<&RecordKey, Vec<&Arc<Record>>> =
            diff.added.values().map(|record| (record.key(), Vec::new())).collect();
        for record in diff.removed.values() {
            keys.entry(record.key()).or_default().push(record);
        }

        let mut changes = Vec::new();
        for (key, removed) in keys {
            let current = self.records_for(key).iter();
            let kept = current.filter(|record| !diff.added.contains_key(&record.id()));
            let before = latest(kept.chain(removed)).cloned();
            let after = self.read(key).cloned();
            if before != after || matches!(key, RecordKey::Spec(_)) {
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
