//! Messages between nodes. New variants go to the end: a node that does not know one skips it, and
//! reports that. New fields go to the end of a whole message.

use bytes::Bytes;
use conduct_membership::Delivery;
use conduct_model::{BundleId, Digest, NodeKey, Span, SystemName, Wall};
use conduct_scheduler::Epoch;
use conduct_state::codec::{DATAGRAM_BYTES_MAX, append_message, finish_packet, new_packet};
use conduct_state::{Delta, OfNode, Rank, Summary, WriteId};
use serde::{Deserialize, Serialize};

use crate::cluster::{ArchivePage, InstancePage, NodeReport};
use crate::driver::{Effect, LeaseWish};

/// The content of one record about an agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    Instances(u8, InstancePage),
    Archives(u8, ArchivePage),
    Node(Box<NodeReport>),
}

impl Report {
    pub(crate) const fn part(&self) -> OfNode {
        match self {
            Report::Instances(page, _) => OfNode::Instances(*page),
            Report::Archives(page, _) => OfNode::Archives(*page),
            Report::Node(_) => OfNode::Report,
        }
    }
}

/// How often a daemon has dropped its state.
pub(crate) type StateNumber = u32;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Membership(conduct_membership::Message),
    Scheduling(conduct_scheduler::SchedulerMessage),
    /// The latest writes.
    Gossip(Delta),
    /// Compares the states of two nodes. The sender's clock only serves to report wrong clocks.
    Compare {
        summary: Summary,
        wall: Wall,
    },
    /// Requests the writes that the sender lacks.
    Pull(StateNumber, conduct_state::Digest),
    /// A part of them; `None` if that state of the receiver lacks nothing.
    Pulled(StateNumber, Option<Delta>),
    /// The receiver's state is from before its node was removed. It must begin with an empty one.
    Outdated,
    /// Asks a voter to have a write on its disk.
    ConfirmRequest(ConfirmRequest),
    ConfirmAnswer(ConfirmAnswer),
    /// Asks a node to get copies of a bundle's archives, and to keep them.
    Copy(Copy),
    /// The sender has no room for the archives of a bundle.
    Declined(BundleId),
    /// As `Pull`, for a quorum read.
    Read {
        read: u64,
        known: conduct_state::Digest,
    },
    ReadAnswer {
        read: u64,
        /// As in [`ConfirmAnswer::voters`].
        voters: u64,
        delta: Option<Delta>,
    },
    /// Asks a voter to write a record about the sender, which is an agent or has a failing disk.
    Report {
        rank: Rank,
        report: Report,
    },
    /// About the lease with this name.
    Lease(String, LeaseMessage),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum LeaseMessage {
    Ask {
        round: Round,
        voters_epoch: u64,
        is_renewal: bool,
        wish: LeaseWish,
    },
    Granted {
        round: Round,
        has_rival: bool,
    },
    Refused {
        round: Round,
        free_in: Span,
    },
    /// The sender uses no grant of this round or an earlier one any more.
    Release(Round),
    /// The voter has refused the receiver before, and would not now.
    Free,
}

/// One attempt to get or to renew a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Round {
    /// Random for each start of the daemon.
    pub process: u64,
    pub number: u64,
}

/// Id of a write that waits for a quorum. Voters repeat it in their answers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmationId(pub(crate) u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmRequest {
    pub(crate) id: ConfirmationId,
    pub(crate) write: WriteId,
    /// The earlier writes that the voter probably lacks.
    pub(crate) delta: Option<Delta>,
    pub(crate) subject: Subject,
}

/// What a voter checks beside the write itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Subject {
    Nothing,
    /// The voter should keep these archives, too. The sender has them.
    Archives(Vec<(Digest, u64)>),
    /// A voter that promised a later epoch must not confirm the assignment.
    Assignment(SystemName, Epoch),
    /// A voter answers `Overtaken` if it knows that another request replaced this one, or that its
    /// loads were removed.
    Request(Option<(BundleId, Vec<WriteId>)>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmAnswer {
    pub(crate) id: ConfirmationId,
    pub(crate) write: WriteId,
    /// A second answer may follow when archives have arrived.
    pub(crate) answer: Answer,
    /// The epoch of the voters on the sender's disk. An answer does not count for a node that knows
    /// only earlier voters: the new ones may have got the sender's records before it.
    pub(crate) voters: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The write is on disk, with or without the archives.
    Stored {
        archives: bool,
    },
    /// The write is on disk, but there is no room for the archives.
    NoArchive,
    /// The voter lacks an earlier write. This is its version vector.
    Behind(conduct_state::Digest),
    /// The stamp is too far ahead of the voter's clock.
    Ahead(Wall),
    /// The voter promised a later epoch to another node.
    Outvoted(Epoch),
    DiskFailed,
    /// The write is on disk, but another request replaced it.
    Overtaken,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Copy {
    pub(crate) bundle: BundleId,
    pub(crate) archives: Vec<(Digest, u64)>,
    /// A node that has them.
    pub(crate) from: NodeKey,
}

/// Messages that are sent at the end of the step, in as few datagrams as possible.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Only the last datagram to a peer has room for more.
    datagrams: Vec<(NodeKey, Vec<u8>)>,
    frames: Vec<(NodeKey, Vec<u8>)>,
}

impl Outbox {
    /// A message that is too long for a datagram goes by stream.
    pub(crate) fn send(&mut self, to: NodeKey, delivery: Delivery, message: &Message) {
        if delivery == Delivery::Datagram {
            let mut packets = self.datagrams.iter_mut().rev();
            if let Some((_, packet)) = packets.find(|(peer, _)| *peer == to) {
                let before = packet.len();
                append_message(packet, message);
                if packet.len() <= DATAGRAM_BYTES_MAX {
                    return;
                }
                packet.truncate(before);
            }
        }
        let mut packet = new_packet();
        append_message(&mut packet, message);
        match delivery {
            Delivery::Datagram if packet.len() <= DATAGRAM_BYTES_MAX => {
                self.datagrams.push((to, packet));
            }
            Delivery::Datagram | Delivery::Stream => self.frames.push((to, packet)),
        }
    }

    /// The peers that get a datagram at the end of this step.
    pub(crate) fn datagram_peers(&self) -> impl Iterator<Item = NodeKey> {
        self.datagrams.iter().map(|(peer, _)| *peer)
    }

    pub(crate) fn flush(&mut self, effects: &mut Vec<Effect>) {
        self.datagrams.sort_by_key(|(to, _)| *to);
        let datagrams = self.datagrams.drain(..);
        effects.extend(
            datagrams.map(|(to, packet)| Effect::Datagram { to, bytes: Bytes::from(packet) }),
        );
        let frames = self.frames.drain(..);
        effects
            .extend(frames.map(|(to, packet)| Effect::Frame { to, bytes: finish_packet(packet) }));
    }
}
