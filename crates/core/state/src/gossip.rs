//! The queue of writes that this node has yet to announce to its peers.

use conduct_model::SortedMap;

use crate::clock::{VersionVector, WriteId, WriterId};

/// Holds only the latest write of each writer, because announcing it implies all earlier ones. The
/// queue is therefore no larger than the version vector, however fast the cluster writes.
#[derive(Clone, Default)]
pub(crate) struct GossipQueue(SortedMap<WriterId, Announcement>);

#[derive(Clone)]
struct Announcement {
    version: u64,
    rounds: u32,
}

impl GossipQueue {
    pub(crate) fn push(&mut self, id: WriteId) {
        self.0.insert(id.writer, Announcement { version: id.version, rounds: 0 });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn remove_writer(&mut self, writer: WriterId) {
        self.0.remove(&writer);
    }

    /// Returns the queued writes, and dequeues those that have now been returned `rounds` times.
    pub(crate) fn take(&mut self, rounds: u32) -> VersionVector {
        let latest = self.0.iter().map(|(writer, queued)| (*writer, queued.version)).collect();
        self.0.retain(|_, queued| {
            queued.rounds += 1;
            queued.rounds < rounds
        });
        latest
    }
}
