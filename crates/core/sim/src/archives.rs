//! Simulates each machine's archive store. Transfers between disks are atomic, and stored archives
//! can suffer bit rot.

use conduct_model::Digest;
use conduct_node::{ArchiveEvent, ArchiveOrder, FetchFailure, GoneReason, Input};

use crate::machine::{Archive, Machine, Transfer, index_of};
use crate::time::{SimTime, micros, millis, secs};
use crate::world::{Requires, World};

/// Archive transfer rate of 50 MB/s, which models the slower of disk I/O and hashing.
const BYTES_PER_MICROSECOND: u64 = 50;
/// Timeout for fetching an archive from an unreachable machine.
const FETCH_TIMEOUT: SimTime = secs(3);
/// Time an archive store needs at startup to list its archives, before it verifies their contents.
const STORE_OPEN_DELAY: SimTime = millis(10);

impl World {
    pub(crate) fn execute_archive_order(&mut self, node: usize, order: &ArchiveOrder) {
        let machine = &mut self.machines[node];
        match *order {
            ArchiveOrder::Fetch { digest, bytes, from } => {
                if let Some(archive) = machine.archives.get(&digest) {
                    let bytes = archive.bytes;
                    return self.report_archive(node, ArchiveEvent::Verified { digest, bytes });
                }
                let from = index_of(from);
                let delay =
                    if self.can_fetch(from, node) { transfer_time(bytes) } else { FETCH_TIMEOUT };
                self.schedule_transfer(node, digest, Some(from), delay);
            }
            ArchiveOrder::Cancel { digest } => _ = machine.transfers.remove(&digest),
            // An uploaded archive is streamed to the peer while the upload is still in progress.
            ArchiveOrder::Forward { digest, to } => {
                let to = index_of(to);
                let receiver = self.machines.get(to);
                if receiver.is_some_and(|to| !to.archives.contains_key(&digest)) {
                    let delay = transfer_time(self.history.archive_bytes(digest)) + millis(2);
                    self.schedule_transfer(to, digest, Some(node), delay);
                }
            }
            ArchiveOrder::Delete { digest } => {
                machine.transfers.remove(&digest);
                machine.archives.remove(&digest);
                let reason = GoneReason::Deleted;
                self.report_archive(node, ArchiveEvent::Gone { digest, reason });
            }
        }
    }

    /// Starts a client upload of an archive and returns the time at which it will be complete.
    pub(crate) fn upload(&mut self, node: usize, digest: Digest) -> SimTime {
        let bytes = self.history.archive_bytes(digest);
        let delay = transfer_time(bytes);
        if !self.machines[node].transfers.contains_key(&digest) {
            self.report_archive(node, ArchiveEvent::UploadStarted { digest });
        }
        self.schedule_transfer(node, digest, None, delay);
        self.now + delay + millis(5)
    }

    /// Schedules the completion of an archive transfer, unless the archive is already in flight to
    /// `node`.
    fn schedule_transfer(
        &mut self,
        node: usize,
        digest: Digest,
        from: Option<usize>,
        delay: SimTime,
    ) {
        self.transfers += 1;
        let id = self.transfers;
        if !self.machines[node].begin_transfer(digest, Transfer { id, from }) {
            return;
        }

        self.schedule_event(self.now + delay, node, Requires::Nothing, move |world, node| {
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
            let reason = match archive {
                _ if !world.can_fetch(from, node) => FetchFailure::Unreachable,
                None => FetchFailure::Absent,
                Some(archive) if archive.is_corrupt => {
                    world.verify_archive(from, digest);
                    FetchFailure::Damaged
                }
                Some(archive) => return world.store_archive(node, digest, archive.bytes),
            };
            let from = world.machines[from].key();
            world.report_archive(node, ArchiveEvent::FetchFailed { digest, from, reason });
        });
    }

    fn store_archive(&mut self, node: usize, digest: Digest, bytes: u64) {
        let is_corrupt = false;
        let archive = Archive { bytes, is_corrupt };
        self.machines[node].archives.insert(digest, archive);
        self.report_archive(node, ArchiveEvent::Verified { digest, bytes });
    }

    pub(crate) fn can_fetch(&self, from: usize, to: usize) -> bool {
        let is_up = self.machines.get(from).is_some_and(Machine::is_up);
        is_up && self.network.can_deliver(from, to) && self.network.can_deliver(to, from)
    }

    /// Verifies an archive, and drops it and notifies the node if it is missing or corrupt.
    pub(crate) fn verify_archive(&mut self, node: usize, digest: Digest) {
        if self.machines[node].has_intact_archive(digest) {
            return;
        }
        let reason = match self.machines[node].archives.remove(&digest) {
            Some(_) => GoneReason::Damaged,
            None => GoneReason::Lost,
        };
        self.coverage.count("damaged archive found");
        self.report_archive(node, ArchiveEvent::Gone { digest, reason });
    }

    /// Verifies every archive in every open archive store.
    pub(crate) fn scrub_archives(&mut self) {
        for node in self.all_nodes() {
            let machine = &self.machines[node];
            let opened = machine.daemon.as_ref().map(|daemon| daemon.started_at);
            if opened.is_some_and(|opened| self.now.since(opened) >= STORE_OPEN_DELAY) {
                let corrupt = machine.archives.iter().filter(|(_, archive)| archive.is_corrupt);
                let corrupt: Vec<Digest> = corrupt.map(|(digest, _)| *digest).collect();
                corrupt.into_iter().for_each(|digest| self.verify_archive(node, digest));
            }
        }
    }

    /// Makes a machine report that it has no space for further archives.
    pub fn report_archives_full(&mut self, node: usize) {
        let full = Input::Archive(ArchiveEvent::Space { free_bytes: 0 });
        self.schedule_input(node, millis(1), full);
    }

    /// Corrupts a random archive on `node`.
    pub fn corrupt_archive(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let victim = machine.rng.below(machine.archives.len() as u64) as usize;
        if let Some((&digest, archive)) = machine.archives.iter_mut().nth(victim) {
            archive.is_corrupt = true;
            self.record_lost_copy(digest);
            self.record_disruption(node);
            self.coverage.count("archive rotted");
        }
    }

    /// Records the loss of an intact copy of an archive, and whether it was the last one.
    pub(crate) fn record_lost_copy(&mut self, digest: Digest) {
        *self.lost_copies.entry(digest).or_default() += 1;
        if !self.machines.iter().any(|machine| machine.has_intact_archive(digest)) {
            self.lost_archives.insert(digest);
        }
    }

    fn report_archive(&mut self, node: usize, event: ArchiveEvent) {
        if self.machines[node].daemon.is_some() {
            self.schedule_input(node, millis(1), Input::Archive(event));
        }
    }
}

fn transfer_time(bytes: u64) -> SimTime {
    micros(bytes / BYTES_PER_MICROSECOND) + millis(3)
}
