//! Replicated records for operator requests: loaded specs and named objects.

use std::sync::Arc;

use conduct_model::{SortedSet, SpecId};
use serde::Serialize;

use crate::StateError;
use crate::clock::{ClockReading, Stamp, WriteId};
use crate::record::{Draft, Rank, Record, RecordKey};
use crate::state::{State, Written};

/// Number of load records per spec at which each new load evicts one.
pub(crate) const LOADS_MAX: usize = 32;

impl State {
    /// Returns the records that mark a spec as loaded, one for each load request.
    pub fn loads(&self, spec: SpecId) -> &[Arc<Record>] {
        self.store.records_for(&RecordKey::Spec(spec))
    }

    /// Marks a spec as loaded. Each load request writes a separate record. An unload only deletes
    /// the records that it has seen, so a concurrent load keeps the spec loaded.
    pub fn load<T: Serialize + Send + Sync + 'static>(
        &mut self,
        clock: ClockReading,
        spec: SpecId,
        details: T,
    ) -> Result<Written, StateError> {
        let key = RecordKey::Spec(spec);
        let evicted = self.load_to_evict(spec);
        let rank = self.next_rank(clock, &key);
        let draft = Draft::new(key, rank, details);
        self.write(Some(draft), evicted.into_iter().collect())
    }

    /// Picks a load record to evict if the spec has too many. It is the one in the middle, because
    /// a replica count refers to the spec's oldest load, and retries are recognized by the newest
    /// ones.
    fn load_to_evict(&self, spec: SpecId) -> Option<WriteId> {
        let mut loads = Vec::from_iter(self.loads(spec));
        if loads.len() < LOADS_MAX {
            return None;
        }

        loads.sort_by_key(|load| (load.rank(), load.id()));
        Some(loads[loads.len() / 2].id())
    }

    /// Unloads a spec by deleting all of its load records that this node knows of.
    pub fn unload(&mut self, spec: SpecId) -> Result<Written, StateError> {
        self.remove(&RecordKey::Spec(spec))?.ok_or(StateError::NotLoaded(spec))
    }

    /// Returns whether `record` is the current record of its key.
    pub fn is_in_effect(&self, record: &Record) -> bool {
        self.get(record.key()).is_some_and(|current| **current == *record)
    }

    /// Sets the value of a key in the replicated state. The last write wins, regardless of which
    /// node made it.
    pub fn set<T: Serialize + Send + Sync + 'static>(
        &mut self,
        clock: ClockReading,
        key: RecordKey,
        value: T,
    ) -> Result<Written, StateError> {
        // A peer's clock only corrects the timestamp of the current record.
        let base = self.get(&key).and_then(|current| match clock {
            ClockReading::Own(_) => current.stamp().max(current.base()),
            ClockReading::Peer(_) => current.base(),
        });
        let rank = self.next_rank(clock, &key);
        self.put(Draft { base, ..Draft::new(key, rank, value) })
    }

    /// Rewrites a key's current record with an equivalent value in a new encoding. The timestamp is
    /// preserved, so a concurrent update on another node wins. Returns `None` if the key has no
    /// record.
    pub fn reencode<T: Serialize + Send + Sync + 'static>(
        &mut self,
        key: RecordKey,
        value: T,
    ) -> Result<Option<Written>, StateError> {
        let Some(current) = self.get(&key) else { return Ok(None) };
        let draft = Draft { base: current.base(), ..Draft::new(key, current.rank(), value) };
        self.put(draft).map(Some)
    }

    /// Deletes the request `lost`, which was overridden by the conflicting request `winner`. If it
    /// were kept, it could take effect again: a node with a slow clock might replace `winner` with
    /// a request that looks older than `lost`. Returns `None` if either record no longer exists.
    pub fn withdraw(
        &mut self,
        lost: WriteId,
        winner: WriteId,
    ) -> Result<Option<Written>, StateError> {
        if !self.store.contains(lost) || !self.store.contains(winner) {
            return Ok(None);
        }
        self.write(None, SortedSet::from([lost])).map(Some)
    }

    /// Returns the rank for a new write to `key`. When writes conflict, the highest rank wins, so
    /// the new rank gets a timestamp later than all known writes to that key.
    fn next_rank(&mut self, clock: ClockReading, key: &RecordKey) -> Rank {
        let known = self.store.records_for(key).iter();
        let replaces = known.filter_map(|record| record.stamp()).map(|stamp| stamp.hlc).max();
        let salt = self.version() + 1;
        let hlc = self.clock.issue(clock, replaces, salt);
        Rank::Stamped(Stamp { hlc, node: self.me })
    }
}
