//! The archive store of each machine. Archives are copied between disks, completely or not at all,
//! and can rot.

use conduct_model::Digest;
use conduct_node::{ArchiveEvent, ArchiveOrder, FetchFailure, GoneWhy, Input};

use crate::machine::{Archive, Machine, Transfer, index_of};
use crate::time::{Moment, micros, millis, secs};
use crate::world::{Needs, World};

/// What a transfer carries in a microsecond: 50 MB/s, the slower of disk and hash.
const BYTES_PER_MICROSECOND: u64 = 50;
/// A fetch from an unreachable machine fails after this.
const FETCH_TIMEOUT: Moment = secs(3);
/// A store reports its archives after this, before it has read their contents.
const OPENING: Moment = millis(10);

impl World {
    pub(crate) fn archive_order(&mut self, node: usize, order: &ArchiveOrder) {
        let machine = &mut self.machines[node];
        match *order {
            ArchiveOrder::Fetch { digest, bytes, from } => {
                if let Some(archive) = machine.archives.get(&digest) {
                    let bytes = archive.bytes;
                    return self.report_archive(node, ArchiveEvent::Verified { digest, bytes });
                }
                let from = index_of(from);
                let took = match self.can_fetch(from, node) {
                    true => duration(bytes),
                    false => FETCH_TIMEOUT,
                };
                self.transfer(node, digest, Some(from), took);
            }
            ArchiveOrder::Cancel { digest } => _ = machine.transfers.remove(&digest),
            // An archive that a client uploads is forwarded while it arrives.
            ArchiveOrder::Forward { digest, to } => {
                let to = index_of(to);
                let receiver = self.machines.get(to);
                if receiver.is_some_and(|to| !to.archives.contains_key(&digest)) {
                    let took = duration(self.history.archive_bytes(digest)) + millis(2);
                    self.transfer(to, digest, Some(node), took);
                }
            }
            ArchiveOrder::Delete { digest } => {
                machine.transfers.remove(&digest);
                machine.archives.remove(&digest);
                let why = GoneWhy::Deleted;
                self.report_archive(node, ArchiveEvent::Gone { digest, why });
            }
        }
    }

    /// A client uploads an archive. Returns when the archive will be complete.
    pub(crate) fn upload(&mut self, node: usize, digest: Digest) -> Moment {
        let bytes = self.history.archive_bytes(digest);
        let took = duration(bytes);
        if !self.machines[node].transfers.contains_key(&digest) {
            let bytes = Some(bytes);
            self.report_archive(node, ArchiveEvent::Arriving { digest, bytes });
        }
        self.transfer(node, digest, None, took);
        self.now + took + millis(5)
    }

    /// Plans the arrival of an archive, unless it is already under way.
    fn transfer(&mut self, node: usize, digest: Digest, from: Option<usize>, took: Moment) {
        self.transfers += 1;
        let id = self.transfers;
        if !self.machines[node].begin_transfer(digest, Transfer { id, from }) {
            return;
        }
        self.plan(self.now + took, node, Needs::Nothing, move |world, node| {
            let machine = &mut world.machines[node];
            let transfer = machine.transfers.get(&digest);
            if transfer.is_none_or(|transfer| transfer.id != id) {
                return;
            }
            machine.transfers.remove(&digest);
            if machine.daemon.is_none() {
                return;
            }
            let Some(from) = from else {
                let bytes = world.history.archive_bytes(digest);
                return world.store_archive(node, digest, bytes);
            };
            let archive = world.machines[from].archives.get(&digest).copied();
            let why = match archive {
                _ if !world.can_fetch(from, node) => FetchFailure::Unreachable,
                None => FetchFailure::Absent,
                Some(archive) if archive.is_damaged => {
                    world.find_damaged(from, digest);
                    FetchFailure::Damaged
                }
                Some(archive) => return world.store_archive(node, digest, archive.bytes),
            };
            let from = world.machines[from].key();
            world.report_archive(node, ArchiveEvent::FetchFailed { digest, from, why });
        });
    }

    fn store_archive(&mut self, node: usize, digest: Digest, bytes: u64) {
        let is_damaged = false;
        let archive = Archive { bytes, is_damaged };
        self.machines[node].archives.insert(digest, archive);
        self.report_archive(node, ArchiveEvent::Verified { digest, bytes });
    }

    pub(crate) fn can_fetch(&self, from: usize, to: usize) -> bool {
        let is_awake = self.machines.get(from).is_some_and(Machine::is_awake);
        is_awake && self.network.passes(from, to) && self.network.passes(to, from)
    }

    /// A check found that an archive is missing or does not have its digest.
    pub(crate) fn find_damaged(&mut self, node: usize, digest: Digest) {
        if self.machines[node].has_good_archive(digest) {
            return;
        }
        let why = match self.machines[node].archives.remove(&digest) {
            Some(_) => GoneWhy::Damaged,
            None => GoneWhy::Lost,
        };
        self.coverage.count("damaged archive found");
        self.report_archive(node, ArchiveEvent::Gone { digest, why });
    }

    /// All stores check all their archives.
    pub(crate) fn scrub_archives(&mut self) {
        for node in self.everyone() {
            let machine = &self.machines[node];
            let opened = machine.daemon.as_ref().map(|daemon| daemon.since);
            if opened.is_some_and(|opened| self.now.since(opened) >= OPENING) {
                let damaged = machine.archives.iter().filter(|(_, archive)| archive.is_damaged);
                let damaged: Vec<Digest> = damaged.map(|(digest, _)| *digest).collect();
                damaged.into_iter().for_each(|digest| self.find_damaged(node, digest));
            }
        }
    }

    /// An archive on this machine rots.
    pub fn rot_archive(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let victim = machine.dice.below(machine.archives.len() as u64) as usize;
        if let Some((&digest, archive)) = machine.archives.iter_mut().nth(victim) {
            archive.is_damaged = true;
            self.lose_copy(digest);
            self.disturb(node);
            self.coverage.count("archive rotted");
        }
    }

    /// Counts the loss of a good copy of an archive, perhaps the last one.
    pub(crate) fn lose_copy(&mut self, digest: Digest) {
        *self.lost_copies.entry(digest).or_default() += 1;
        if !self.machines.iter().any(|machine| machine.has_good_archive(digest)) {
            self.lost_archives.insert(digest);
        }
    }

    fn report_archive(&mut self, node: usize, event: ArchiveEvent) {
        if self.machines[node].daemon.is_some() {
            self.input_in(node, millis(1), Input::Archive(event));
        }
    }
}

fn duration(bytes: u64) -> Moment {
    micros(bytes / BYTES_PER_MICROSECOND) + millis(3)
}
