//! Messages between nodes. New variants must be appended: a node skips and reports variants that it
//! does not know. New fields must be appended to a top-level message.

use bytes::Bytes;
use conduct_membership::Delivery;
use conduct_model::{
    Digest, InstanceId, NodeKey, ProjectName, RequestId, SortedSet, SpecId, TimeSpan, WallTime,
};
use conduct_scheduler::Epoch;
use conduct_state::codec::{DATAGRAM_BYTES_MAX, append_message, finish_packet, new_packet};
use conduct_state::{Delta, NodeRecordKind, Rank, Summary, VersionVector, WriteId};
use serde::{Deserialize, Serialize};

use crate::cluster::{ArchivePage, InstancePage, NodeReport};
use crate::driver::CommandRejection;
use crate::driver::{Effect, LeasePriority};
use crate::requests::OwnerRequest;

/// A status report from an agent, which a voter stores as one replicated record on the agent's
/// behalf.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    Instances(u8, InstancePage),
    Archives(u8, ArchivePage),
    Node(Box<NodeReport>),
}

impl Report {
    pub(crate) const fn part(&self) -> NodeRecordKind {
        match self {
            Report::Instances(page, _) => NodeRecordKind::Instances(*page),
            Report::Archives(page, _) => NodeRecordKind::Archives(*page),
            Report::Node(_) => NodeRecordKind::Report,
        }
    }
}

/// Instances that have exited, each with its start time. That time distinguishes them from a later
/// restart under the same ID.
pub(crate) type Exits = SortedSet<(InstanceId, WallTime)>;

/// A counter that increases each time a daemon discards its replicated state. It lets the daemon
/// recognize and ignore sync responses that were meant for the discarded state.
pub(crate) type StateNumber = u32;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Membership(conduct_membership::Message),
    Scheduling(conduct_scheduler::SchedulerMessage),
    /// The sender's newest writes to the replicated state. An `Announce` follows.
    Gossip(Delta),
    /// Asks the receiver to compare its replicated state with a summary of the sender's. `wall` is
    /// the sender's wall-clock time, which is only used to detect clock skew.
    Compare {
        summary: Summary,
        wall: WallTime,
    },
    /// Requests the writes to the replicated state that the sender is missing.
    Pull(StateNumber, conduct_state::Digest),
    /// Response to a `Pull`, with the next batch of missing writes, or `None` if the requester is
    /// up to date.
    PullResponse(StateNumber, Option<Delta>),
    /// Tells a node that was removed from the cluster to discard its outdated replicated state.
    Outdated,
    /// Asks a voter to persist a write.
    ConfirmRequest(ConfirmRequest),
    ConfirmResponse(ConfirmResponse),
    /// Asks a node to fetch and store a spec's archives.
    Copy(CopyRequest),
    /// The sender has too little free space to store a spec's archives.
    Declined(SpecId),
    /// Requests the writes that the sender is missing, as part of a quorum read.
    Read {
        read: u64,
        known: conduct_state::Digest,
    },
    ReadResponse {
        read: u64,
        /// Epoch of the voter set that the sender has persisted. See [`ConfirmResponse::voters`].
        voters: u64,
        delta: Option<Delta>,
    },
    /// Asks a voter to write the sender's status report to the replicated state. The sender cannot
    /// write it, because it is an agent or has a failing disk.
    Report {
        rank: Rank,
        report: Report,
    },
    /// A message about acquiring, renewing or releasing the cluster-wide lease with the given name.
    Lease(String, LeaseMessage),
    Withdrawn(Withdrawal),
    /// The latest versions of the writers from which the sender has recently received writes.
    Announce(VersionVector),
    /// Requests announced writes. Holds the first missing version of each writer.
    Fetch(VersionVector),
    /// `None` if the writes are no longer in the log of recent writes.
    FetchResponse(Option<Delta>),
    /// Instances that have exited on a node whose instance list cannot be updated. The sender is that
    /// node, or a voter on behalf of an agent.
    Exited(NodeKey, Exits),
    Edit(RequestId, EditMessage),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum EditMessage {
    Request(ProjectName, OwnerRequest),
    /// A quorum has stored this version of the assignment, which includes the edit.
    Accepted(conduct_scheduler::Version),
    Rejected(CommandRejection),
    /// The sender is not the owner, or has given up.
    Retry {
        may_have_applied: bool,
    },
}

/// Confirms that the node `proxy` no longer routes to these stopping instances on `host`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Withdrawal {
    pub(crate) proxy: NodeKey,
    pub(crate) host: NodeKey,
    pub(crate) instances: Vec<InstanceId>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum LeaseMessage {
    Request {
        round: Round,
        voters_epoch: u64,
        is_renewal: bool,
        priority: LeasePriority,
    },
    Granted {
        round: Round,
        is_contended: bool,
    },
    Rejected {
        round: Round,
        free_in: TimeSpan,
    },
    /// The sender releases the lease. All votes for the sender up to and including the given round
    /// are cancelled.
    Release(Round),
    /// Tells a node that this voter can now grant the lease that it previously denied to that node.
    Free,
}

/// Identifies one attempt to acquire or renew a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Round {
    /// Random ID of the daemon process, regenerated on every start.
    pub process: u64,
    pub number: u64,
}

/// Identifies a write that awaits quorum confirmation. Voters echo the ID in their responses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmationId(pub(crate) u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmRequest {
    pub(crate) id: ConfirmationId,
    pub(crate) write: WriteId,
    /// Earlier writes that the voter is probably missing. The voter must apply them before it can
    /// acknowledge this write.
    pub(crate) delta: Option<Delta>,
    pub(crate) subject: ConfirmCondition,
}

/// An additional condition that a voter checks when it confirms a write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ConfirmCondition {
    Nothing,
    /// The voter should also store these archives, which it can fetch from the sender.
    Archives(Vec<(Digest, u64)>),
    /// The write is a project's assignment. Contains the epoch in which the writer was elected as
    /// the project's owner node. A voter that has since voted in a later election must reject the
    /// write. The voter must also have the listed writes, which load the specs that have a count.
    Assignment(ProjectName, Epoch, Vec<WriteId>),
    /// The write comes from a client request. The voter responds with `Superseded` if a concurrent
    /// request has overridden it.
    Request,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ConfirmResponse {
    pub(crate) id: ConfirmationId,
    pub(crate) write: WriteId,
    /// Whether the voter persisted the write, or why it did not. A second response may follow once
    /// the voter has downloaded any missing archives.
    pub(crate) result: ConfirmResult,
    /// Version (epoch) of the voter set on the responder's disk. The writer ignores this
    /// acknowledgment if the version is newer than the one it knows. In that case, new voters may
    /// have copied the responder's state before the write arrived, so they could be missing the
    /// write.
    pub(crate) voters: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ConfirmResult {
    /// The voter has persisted the write. `archives` indicates whether it also stores the spec
    /// archives that the write references.
    Stored {
        archives: bool,
    },
    /// The voter has persisted the write, but has too little free space for the spec archives that
    /// the write references.
    NoArchive,
    /// The voter is missing an earlier write. Contains the voter's version vector.
    Behind(conduct_state::Digest),
    /// The write's timestamp is too far ahead of the voter's clock.
    Ahead(WallTime),
    /// The voter rejects the placement update, because it has since voted for another node in a
    /// newer election for the project's owner.
    Outvoted(Epoch),
    DiskFailed,
    /// The write is persisted, but another request has superseded it.
    Superseded,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CopyRequest {
    pub(crate) spec: SpecId,
    pub(crate) archives: Vec<(Digest, u64)>,
    /// A node to fetch the archives from.
    pub(crate) from: NodeKey,
}

/// Maximum size of a frame that holds several messages.
const SHARED_FRAME_BYTES_MAX: usize = 16 << 10;

/// Buffers outgoing messages while the node handles one input, and packs them into as few packets
/// as possible.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Pending datagrams. New messages are only appended to the last datagram for each peer.
    datagrams: Vec<(NodeKey, Vec<u8>)>,
    frames: Vec<(NodeKey, Vec<u8>)>,
}

impl Outbox {
    /// Queues a message. Falls back to a stream if the message does not fit in a datagram.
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
            Delivery::Datagram | Delivery::Stream => {
                match self.frames.iter_mut().rfind(|(peer, _)| *peer == to) {
                    Some((_, last)) if last.len() + packet.len() <= SHARED_FRAME_BYTES_MAX => {
                        append_message(last, message);
                    }
                    _ => self.frames.push((to, packet)),
                }
            }
        }
    }

    /// Returns the peers for which a datagram has been queued while handling the current input.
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
