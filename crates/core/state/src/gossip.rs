//! The queue of writes that this node sends with the next gossip messages.

use std::sync::Arc;

use conduct_model::NodeKey;

use crate::clock::{WriteId, WriterId};
use crate::delta::Event;

/// At most this many writes are in the queue. Peers get the others when they compare states.
const QUEUE_MAX: usize = 512;

/// With more writes in the queue than this, the queue does not record which peers know them:
/// sending a write twice is cheaper.
const RECORDED_MAX: usize = 32;

/// Each write is sent this many times the logarithm of the cluster's size.
const COPIES_PER_DIGIT: u32 = 4;

#[derive(Clone, Default)]
pub(crate) struct GossipQueue(Vec<Item>);

#[derive(Clone)]
struct Item {
    event: Arc<Event>,
    /// How often it was sent, and how often it was left out because the receiver knew it.
    sent: u32,
    skipped: u32,
    /// Peers that sent it to this node.
    senders: Vec<NodeKey>,
    /// Peers that this node sent it to. The message may be lost, so they get it again after all
    /// other peers.
    receivers: Vec<NodeKey>,
}

/// How often each node sends a write: λ⌈log₁₀(N+1)⌉ times, and in a small cluster once for each
/// peer. There the logarithm is too low: if eight nodes send to four others each, one write in a
/// hundred does not reach all nodes.
pub fn gossip_copies(nodes: usize) -> u32 {
    let digits = nodes.max(1).ilog10() + 1;
    let peers = u32::try_from(nodes.saturating_sub(1)).unwrap_or(u32::MAX);
    let few = peers.clamp(COPIES_PER_DIGIT, 2 * COPIES_PER_DIGIT);
    (COPIES_PER_DIGIT * digits).max(few)
}

impl Item {
    fn is_known_to(&self, node: &NodeKey) -> bool {
        self.senders.contains(node) || self.receivers.contains(node)
    }
}

impl GossipQueue {
    /// Adds a write. If the queue is full, the write that was sent most often leaves it.
    pub(crate) fn push(&mut self, event: Arc<Event>) {
        if self.0.len() == QUEUE_MAX {
            let most = self.0.iter().map(|item| item.sent).max();
            if let Some(at) = self.0.iter().position(|item| Some(item.sent) == most) {
                self.0.remove(at);
            }
        }
        self.0.push(Item {
            event,
            sent: 0,
            skipped: 0,
            senders: Vec::new(),
            receivers: Vec::new(),
        });
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn forget(&mut self, writer: WriterId) {
        self.0.retain(|item| item.event.id().writer != writer);
    }

    /// `sender` sent this node a write.
    pub(crate) fn received(&mut self, id: WriteId, sender: NodeKey) {
        if self.0.len() > RECORDED_MAX {
            return;
        }
        let item = self.0.iter_mut().find(|item| item.event.id() == id);
        if let Some(item) = item.filter(|item| !item.senders.contains(&sender)) {
            item.senders.push(sender);
        }
    }

    pub(crate) fn has_any_for(&self, receiver: &NodeKey) -> bool {
        self.0.iter().any(|item| !item.is_known_to(receiver))
    }

    /// All peers got all writes once. Peers that did not send a write back get it again. Writes
    /// that all peers sent back leave the queue.
    pub(crate) fn begin_again(&mut self) {
        if self.0.iter().all(|item| item.receivers.is_empty()) {
            self.0.clear();
        }
        for item in &mut self.0 {
            item.receivers.clear();
        }
    }

    /// Offers `take` the writes that the first receiver lacks: those that were sent least first,
    /// then the oldest, so that no write comes before one that it depends on. A write leaves the
    /// queue after `copies` times.
    ///
    /// Returns how many of the receivers get the taken writes, from the first on: all that lack the
    /// same writes if all were taken, otherwise one.
    pub(crate) fn take_for(
        &mut self,
        receivers: &[NodeKey],
        copies: u32,
        mut take: impl FnMut(&Arc<Event>) -> bool,
    ) -> usize {
        let Some((first, others)) = receivers.split_first() else {
            return 0;
        };
        let lacks_the_same = |other: &&NodeKey| {
            let mut items = self.0.iter();
            items.all(|item| item.is_known_to(other) == item.is_known_to(first))
        };
        let alike = 1 + others.iter().take_while(lacks_the_same).count();
        let (known, mut lacking): (Vec<usize>, Vec<usize>) =
            (0..self.0.len()).partition(|at| self.0[*at].is_known_to(first));
        lacking.sort_by_key(|at| self.0[*at].sent);
        let all = lacking.len();
        lacking.retain(|at| take(&self.0[*at].event));
        let count = if lacking.len() == all { alike } else { 1 };
        let is_recorded = self.0.len() <= RECORDED_MAX;
        for at in lacking {
            self.0[at].sent += count as u32;
            if is_recorded {
                self.0[at].receivers.extend(&receivers[..count]);
            }
        }
        for at in known {
            self.0[at].skipped += count as u32;
        }
        self.0.retain(|item| item.sent < copies && item.skipped < 2 * copies);
        count
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::{Digest, SortedSet};

    use super::*;

    fn id(version: u64) -> WriteId {
        WriteId::new(WriterId::from_u64(1), version)
    }

    fn queue(versions: std::ops::RangeInclusive<u64>) -> GossipQueue {
        let mut queue = GossipQueue::default();
        for version in versions {
            queue.push(Arc::new(Event::new(id(version), None, SortedSet::new())));
        }
        queue
    }

    fn nodes<const N: usize>() -> [NodeKey; N] {
        std::array::from_fn(|n| NodeKey::from_digest(Digest::of(&[n as u8])))
    }

    #[test]
    fn a_write_is_sent_more_often_in_larger_clusters() {
        let copies = [1, 3, 9, 10, 100, 1_000, 5_000].map(gossip_copies);
        assert_eq!(copies, [4, 4, 8, 8, 12, 16, 16]);
    }

    #[test]
    fn writes_that_fit_go_to_all_peers_that_lack_them_and_otherwise_to_one() {
        let nodes = nodes::<3>();
        let mut queue = queue(1..=2);
        let only = |queue: &mut GossipQueue, nodes: &[NodeKey], version| {
            queue.take_for(nodes, 4, |event| event.id().version == version)
        };
        assert_eq!(only(&mut queue, &nodes, 1), 1);
        assert_eq!(only(&mut queue, &nodes, 2), 1, "the first lacks the second");
        assert_eq!(queue.take_for(&nodes[1..], 4, |_| true), 2);
    }

    #[test]
    fn no_peer_gets_its_own_write_back_or_a_write_twice_before_all_peers_got_it_once() {
        let nodes = nodes::<3>();
        let mut queue = queue(1..=1);
        queue.received(id(1), nodes[1]);
        let lack = |queue: &GossipQueue| nodes.map(|node| queue.has_any_for(&node));
        assert_eq!(lack(&queue), [true, false, true]);
        queue.take_for(&nodes[..1], 4, |_| true);
        queue.take_for(&nodes[2..], 4, |_| true);
        assert_eq!(lack(&queue), [false; 3]);
        queue.begin_again();
        assert_eq!(lack(&queue), [true, false, true]);
        queue.take_for(&nodes[..1], 4, |_| true);
        queue.take_for(&nodes[2..], 4, |_| true);
        assert_eq!(queue.len(), 0, "it was sent four times");
    }

    #[test]
    fn the_queue_has_a_limit_and_writes_that_all_peers_know_leave_it() {
        let mut full = queue(1..=QUEUE_MAX as u64 + 10);
        assert_eq!(full.len(), QUEUE_MAX);
        full.begin_again();
        assert_eq!(full.len(), 0);
    }
}
