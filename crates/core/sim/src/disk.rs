//! The disk with a node's state. A write is safe only after the sync. An unsynced write may be lost
//! in a crash. Safe records may rot.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use conduct_model::{SortedMap, SortedSet};
use conduct_node::Write;

use crate::time::{Dice, Moment, PerMillion, micros, millis};

pub(crate) type Records = SortedMap<Bytes, Bytes>;

#[derive(Clone, Debug, Default)]
pub struct Disk {
    synced: Records,
    /// Records that all disks of a large cluster have in common, in memory once, and those of them
    /// that were removed from this disk.
    common: Arc<Records>,
    removed: SortedSet<Bytes>,
    /// Writes that wait for their sync, by their numbers.
    unsynced: VecDeque<(u64, Vec<Write>)>,
    busy_until: Moment,
    pub fault: DiskFault,
    /// The store can tell that it is damaged or a copy, until it is written again.
    pub(crate) is_marked: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskFault {
    #[default]
    None,
    /// No sync returns before this moment.
    Stalled(Moment),
    /// Writes fail.
    Full,
    /// Syncs fail.
    Broken,
}

/// How a daemon ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Crash {
    /// The daemon was killed: writes that the kernel has may still reach the disk.
    Process,
    /// The machine lost power.
    Power,
}

impl Disk {
    /// The synced records, in the order of their keys.
    pub(crate) fn records(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let is_here = |key: &Bytes| !self.synced.contains_key(key) && !self.removed.contains(key);
        let common = self.common.iter().filter(move |(key, _)| is_here(key));
        let (mut common, mut own) = (common.peekable(), self.synced.iter().peekable());
        std::iter::from_fn(move || match (own.peek(), common.peek()) {
            (Some(one), Some(other)) if one.0 > other.0 => common.next(),
            (None, _) => common.next(),
            (Some(_), _) => own.next(),
        })
    }

    pub(crate) fn copy(&self) -> Records {
        let records = self.records();
        records.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// From now on the disk shares these records with all others.
    pub(crate) fn share(&mut self, common: &Arc<Records>) {
        self.synced.retain(|key, _| !common.contains_key(key));
        self.common = Arc::clone(common);
    }

    /// Breaks or repairs the disk. Writes that wait for a stalled disk still wait until its moment.
    pub(crate) fn set_fault(&mut self, now: Moment, fault: DiskFault) {
        if let DiskFault::Stalled(until) = fault {
            self.busy_until = self.busy_until.max(until);
        } else if matches!(self.fault, DiskFault::Stalled(_)) {
            self.busy_until = now;
        }
        self.fault = fault;
    }

    /// Adds a write. Returns when it will be synced, or when it fails.
    pub(crate) fn write(
        &mut self,
        now: Moment,
        n: u64,
        writes: Vec<Write>,
        dice: &mut Dice,
    ) -> Result<Moment, Moment> {
        let took = millis(1) + micros(dice.below(2_000));
        if matches!(self.fault, DiskFault::Full | DiskFault::Broken) {
            return Err(now + took);
        }
        // Writes that wait together share a sync, as in the group commit of a database.
        let at = self.busy_until.max(now) + took;
        if self.unsynced.is_empty() || self.busy_until <= now {
            self.busy_until = at;
        }
        self.unsynced.push_back((n, writes));
        Ok(at)
    }

    /// The end of a stall, if the disk syncs nothing now.
    pub(crate) fn stalled_until(&self, now: Moment) -> Option<Moment> {
        match self.fault {
            DiskFault::Stalled(until) if until > now => Some(until),
            _ => None,
        }
    }

    /// Syncs everything up to write `n`. Returns false if no write waited.
    pub(crate) fn sync(&mut self, n: u64) -> bool {
        let before = self.unsynced.len();
        while self.unsynced.front().is_some_and(|(first, _)| *first <= n) {
            self.sync_one();
        }
        self.unsynced.len() < before
    }

    pub(crate) fn is_writing(&self) -> bool {
        !self.unsynced.is_empty()
    }

    pub(crate) fn last_unsynced(&self) -> Option<u64> {
        self.unsynced.back().map(|(n, _)| *n)
    }

    /// Drops all unsynced writes. Returns the number of the first.
    pub(crate) fn drop_unsynced(&mut self) -> Option<u64> {
        let first = self.unsynced.front().map(|(n, _)| *n);
        self.unsynced.clear();
        first
    }

    /// Of the unsynced writes a random number survives, from the first on, each completely or not
    /// at all, as the database promises.
    pub(crate) fn crash(&mut self, crash: Crash, dice: &mut Dice) {
        let survives = match crash {
            Crash::Process => PerMillion::percent(70),
            Crash::Power => PerMillion::percent(30),
        };
        while self.is_writing() && dice.hits(survives) {
            self.sync_one();
        }
        self.unsynced.clear();
        self.busy_until = Moment::ZERO;
    }

    /// A record rots. The store's checksum finds that at the next start, and the record is ignored.
    pub(crate) fn rot(&mut self, dice: &mut Dice) -> bool {
        let mut records = self.copy();
        let victim = dice.below(records.len() as u64) as usize;
        let victim = records.keys().nth(victim).cloned();
        let rotted = victim.and_then(|key| records.remove(&key)).is_some();
        self.replace(records);
        self.is_marked |= rotted;
        rotted
    }

    /// Replaces this disk by a new, empty one.
    pub(crate) fn wipe(&mut self) {
        *self = Disk { fault: self.fault, ..Disk::default() };
    }

    /// Replaces all synced records.
    pub(crate) fn replace(&mut self, records: Records) {
        self.common = Arc::default();
        self.removed.clear();
        self.synced = records;
    }

    fn sync_one(&mut self) {
        self.is_marked = false;
        let (_, writes) = self.unsynced.pop_front().unwrap_or_default();
        for Write { key, value } in writes {
            if let Some(value) = value {
                self.synced.insert(key, value);
                continue;
            }
            self.synced.remove(&key);
            if self.common.contains_key(&key) {
                self.removed.insert(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> Vec<Write> {
        let value = Some(Bytes::from_static(b"value"));
        let key = Bytes::from_static(key.as_bytes());
        vec![Write { key, value }]
    }

    fn keys(disk: &Disk) -> Vec<&[u8]> {
        disk.records().map(|(key, _)| &key[..]).collect()
    }

    #[test]
    fn of_what_is_not_synced_only_the_first_writes_survive_a_crash() {
        for seed in 0..200 {
            let (mut disk, mut dice) = (Disk::default(), Dice::of(seed, "disk", 0));
            for (n, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
                let written = disk.write(Moment::ZERO, n as u64, put(key), &mut dice);
                assert!(written.is_ok());
            }
            assert!(disk.sync(1));
            disk.crash(Crash::Power, &mut dice);
            let found = keys(&disk).concat();
            let is_prefix = b"abcd".starts_with(&found[..]);
            assert!(is_prefix && found.len() >= 2, "{found:?}");
        }
    }

    #[test]
    fn records_that_disks_share_change_only_on_the_disk_that_is_written() {
        let record = |key: &'static str| (Bytes::from_static(key.as_bytes()), Bytes::new());
        let common = Arc::new(SortedMap::from(["b", "d", "e"].map(record)));
        let (mut one, mut other) = (Disk::default(), Disk::default());
        one.share(&common);
        other.share(&common);
        let mut writes = [put("a"), put("c"), put("d"), put("e")].concat();
        writes[3].value = None;
        let written = one.write(Moment::ZERO, 1, writes, &mut Dice::of(1, "disk", 0));
        assert!(written.is_ok() && one.sync(1));
        assert_eq!(keys(&one), [b"a", b"b", b"c", b"d"]);
        assert_eq!(one.copy()[&b"d"[..]], &b"value"[..]);
        assert_eq!(keys(&other), [b"b", b"d", b"e"]);
    }
}
