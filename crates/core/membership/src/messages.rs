//! Wire messages of the membership protocol, and limits on their values.
//!
//! The transport authenticates the sending node, and the message header identifies its generation.

use std::net::SocketAddr;

use conduct_model::{Generation, NodeKey};
use serde::{Deserialize, Serialize};

use crate::voters::{BallotMessage, KnownVoters};

// The highest value of each of these counters wins, so a malicious or faulty peer must not be able
// to exhaust one. Values beyond a limit are rejected on receipt, which lets all other code
// increment them without overflow checks.

pub(crate) const GENERATION_MAX: u64 = 1 << 48;
/// Maximum increase in a member's generation number that is accepted from a third party.
pub(crate) const GENERATION_JUMP_MAX: u64 = 1 << 20;
pub(crate) const INCARNATION_MAX: u32 = 1 << 30;
/// Maximum increase in a member's incarnation number that is accepted from a node other than the
/// member itself.
pub(crate) const INCARNATION_JUMP_MAX: u32 = 1_000;
/// Maximum join sequence number. Members are numbered in the order in which they join. Once the
/// limit is reached, all new members get this number.
pub(crate) const JOIN_ORDER_MAX: u32 = 1 << 30;

/// Maximum number of member records that one message may request.
pub(crate) const REQUESTED_MEMBERS_MAX: usize = 32;
/// Maximum number of member records in one message.
pub(crate) const RECORDS_MAX: usize = 512;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Message {
    pub(crate) header: Header,
    pub(crate) body: Body,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// Unreliable delivery. The message must fit in one datagram.
    Datagram,
    /// Reliable delivery for as long as the connection lasts. The message may be large.
    Stream,
}

/// A compact member ID for use in messages: the first eight bytes of the full node ID. If the
/// receiver knows no such member, it asks the sender for the member's record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ShortKey(pub(crate) [u8; 8]);

/// State of a member in the membership protocol. If two reports about a member have the same
/// generation and incarnation, the state that is declared later in this enum wins.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub enum State {
    /// The member was loaded from disk, and no update about it has been received since.
    #[default]
    Remembered,
    /// The member is live but has not synced the cluster state, so it cannot become a voter yet.
    Joining,
    Alive,
    /// The member is live and is stepping down as a voter before it leaves.
    Leaving,
    /// The member failed a probe, but can still refute the suspicion.
    Suspect,
    Unreachable,
    /// The member's host responds but its daemon does not, so the daemon is probably restarting.
    Restarting,
    /// A quorum of voters declared this generation of the member down. The decision is final.
    Down,
    /// The member left the cluster gracefully.
    Left,
}

/// A node's assertion about the state of a member in a given generation and incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) generation: u64,
    /// SWIM incarnation number. Only the member itself increments it, to refute a suspicion.
    pub(crate) incarnation: u32,
    pub(crate) state: State,
}

/// The full description of a member, as exchanged between nodes and persisted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberRecord {
    pub(crate) key: NodeKey,
    pub(crate) generation: Generation,
    pub(crate) incarnation: u32,
    pub(crate) state: State,
    /// Position in the order in which members joined, or 0 if not yet known. The oldest core nodes
    /// are preferred as voters.
    pub(crate) join_order: u32,
    pub(crate) address: SocketAddr,
    pub(crate) is_core: bool,
    /// Hash of the member's zone name. See [`crate::Settings::zone`].
    pub(crate) zone: u16,
}

/// Header of every membership message, describing the sender's own state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) claim: Claim,
    /// First two bytes of a random number that the sender's daemon chose at startup. Daemons that
    /// run from clones of one disk have the same identity, and this value tells them apart.
    pub(crate) tag: [u8; 2],
    /// Epoch of the voter set that the sender has persisted.
    pub(crate) epoch: u64,
    /// Hash of the sender's member table.
    pub(crate) members_hash: [u8; 4],
    pub(crate) sync_state: SyncState,
    pub(crate) writes: DiskWrites,
}

/// A node's progress in applying a change to the voter set. The epoch in the same message header
/// identifies that voter set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum SyncState {
    /// The node may have lost Paxos promises or writes that it had acknowledged, so it does not
    /// count toward any quorum.
    Lost,
    /// The node has persisted the voter set.
    Written,
    /// The node has persisted the new voter set and has caught up: its disk holds every write that
    /// the previous voters acknowledged.
    Synced,
    /// The node knows that the voter set change is committed.
    Committed,
}

/// A node's disk write counters, used to detect a disk that has lost writes. The disk is stale if
/// the node restarts with a lower count than it reported before.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DiskWrites {
    /// Total number of writes on the node's disk when its current generation started.
    pub(crate) first: u64,
    pub(crate) latest: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    Probe {
        seq: u16,
        /// Whether the sender probes the receiver regularly and wants to be probed in return.
        wants_probes: bool,
        updates: Vec<Update>,
    },
    Ack {
        seq: u16,
        contact: ContactAge,
        updates: Vec<Update>,
    },
    /// Asks the receiver to probe the target (`ping-req` in SWIM). The receiver sends the target an
    /// `IndirectProbe`, gets an `IndirectAck`, and reports with an `IndirectResult`.
    ProbeRequest {
        seq: u16,
        target: ShortKey,
    },
    IndirectProbe {
        seq: u16,
        /// The member that sent the `ProbeRequest`, and its generation.
        requester: ShortKey,
        generation: u64,
    },
    IndirectAck {
        seq: u16,
        contact: ContactAge,
        /// Whether the probed member believes that the probe's requester is down. If so, the
        /// requester must ignore this ack when checking whether it can reach a quorum.
        requester_is_down: bool,
    },
    IndirectResult {
        seq: u16,
        ack: Option<IndirectAck>,
    },
    Gossip(Vec<Update>),
    /// The sender failed to reach a quorum of voters. The receiver should check whether it can
    /// still reach one.
    QuorumLost,

    /// Asks the receiver to introduce itself with a `Hello` message, because the sender does not
    /// know the receiver's current generation.
    HelloRequest,
    /// Requests admission to the cluster.
    Hello {
        /// ID of the sender's cluster, or 0 if it has not joined one.
        cluster: u64,
        record: Box<MemberRecord>,
        wants_members: bool,
    },
    Welcome {
        voters: KnownVoters,
        join_order: u32,
    },
    Rejected {
        /// Generation number from the rejected join request. Cloned nodes share a node ID, so the
        /// receiver uses this and `tag` to check that the rejection is meant for it.
        generation: u64,
        tag: [u8; 2],
        reason: Rejection,
    },
    /// Tells the receiver that it has been declared down, either by the sender or by a quorum.
    /// `generation` identifies which run of the receiver's daemon this applies to.
    YouAreDown {
        generation: u64,
    },
    /// Tells the receiver that it is suspected of having failed, so that it can refute the
    /// suspicion. Carries the incarnation number that the suspicion applies to.
    YouAreSuspect {
        incarnation: u32,
    },
    /// Tells the receiver that another node is running with the same node key.
    DuplicateKey,

    MembersRequest(Vec<ShortKey>),
    /// One hash per group of members in the sender's member table. The receiver compares them with
    /// its own hashes to find the groups that differ.
    Compare(Vec<[u8; 4]>),
    Members {
        records: Vec<MemberRecord>,
        /// Bit set that selects which groups of its member table the receiver should send back.
        send_back: u32,
    },

    VotersRequest,
    Voters(KnownVoters),
    /// Votes to declare missing members down, exchanged between voters.
    DownVotes {
        /// Non-binding votes: the members that the sender is prepared to declare down, with their
        /// generations.
        pre_votes: Vec<(ShortKey, u64)>,
        /// The sender's binding votes to declare members down.
        votes: Vec<DownVote>,
    },
    Ballot(BallotMessage),
    /// Tells a node that its disk has lost writes. The sender detects this when the node reports a
    /// lower disk write count after a restart than before.
    YouLostState {
        generation: u64,
    },
    /// Asks a voter to store that the sender has left the cluster.
    Departure,
    DepartureStored {
        generation: u64,
    },
}

/// Milliseconds since the sender last heard from a quorum of voters. Set only if the sender is a
/// voter.
pub(crate) type ContactAge = Option<u16>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct IndirectAck {
    pub(crate) header: Header,
    pub(crate) contact: ContactAge,
    pub(crate) requester_is_down: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DownVote {
    pub(crate) member: ShortKey,
    pub(crate) generation: u64,
    /// Milliseconds since the sender voted to declare the member down, capped at 65,535.
    pub(crate) age: u16,
}

/// The reason why a join request was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Rejection {
    /// The contacted node does not belong to a cluster yet.
    NoCluster,
    OtherCluster,
    /// The joining node's generation, which must increase with every restart, is too low. The
    /// cluster has already seen this node with the same or a higher generation.
    Superseded {
        generation: u64,
    },
    /// An earlier generation of the joining node is still alive at another address.
    Lingering,
    /// Another node is running with the same key.
    Clone,
    /// The cluster has reached its member limit.
    Full,
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Rejection::NoCluster => "the contacted node has not joined a cluster yet",
            Rejection::OtherCluster => "its state belongs to another cluster",
            Rejection::Superseded { .. } => "the cluster has seen a newer generation of this node",
            Rejection::Lingering => "a node with the same key is still alive at another address",
            Rejection::Clone => {
                "another node is using the same key; each machine needs its own, from: conductd join"
            }
            Rejection::Full => "the cluster has reached its member limit",
        })
    }
}

/// A change to one member, disseminated by gossip.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Update {
    State {
        member: ShortKey,
        claim: Claim,
    },
    /// `member` failed a probe sent by `reporter`.
    Suspicion {
        member: ShortKey,
        generation: u64,
        incarnation: u32,
        reporter: ShortKey,
    },
    Full(Box<MemberRecord>),
}

impl ShortKey {
    pub fn of(key: &NodeKey) -> ShortKey {
        let mut short = [0; 8];
        short.copy_from_slice(&key.digest().as_bytes()[..8]);
        ShortKey(short)
    }
}

impl State {
    /// Returns whether the member is joining, alive, leaving or suspect. Live members are probed,
    /// receive gossip and count toward the cluster size.
    pub(crate) fn is_live(self) -> bool {
        (State::Joining..=State::Suspect).contains(&self)
    }

    /// Returns whether the member is unresponsive, but has neither left nor been declared down.
    pub(crate) fn is_missing(self) -> bool {
        !self.is_live() && !self.is_final()
    }

    /// Returns whether the state is terminal for this generation: down or left.
    pub(crate) fn is_final(self) -> bool {
        self >= State::Down
    }
}

impl Claim {
    pub(crate) fn with(self, state: State) -> Claim {
        Claim { state, ..self }
    }
}

impl MemberRecord {
    pub(crate) fn claim(&self) -> Claim {
        Claim {
            generation: self.generation.number,
            incarnation: self.incarnation,
            state: self.state,
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.state != State::Remembered
            && (1..=GENERATION_MAX).contains(&self.generation.number)
            && self.incarnation <= INCARNATION_MAX
            && self.join_order <= JOIN_ORDER_MAX
    }
}

/// Returns the first two bytes of a generation's random nonce. Every message header carries them. A
/// cloned node has the same identity as the original but a different nonce, so peers can detect it.
pub(crate) fn tag(generation: Generation) -> [u8; 2] {
    let nonce = generation.nonce.to_be_bytes();
    [nonce[0], nonce[1]]
}

impl Update {
    /// Returns an upper bound on the encoded size of this update, in bytes.
    pub(crate) fn bytes_max(&self) -> usize {
        // Size of a bincode varint.
        let bytes = |number: u64| match number {
            0..251 => 1,
            251..0x1_0000 => 3,
            0x1_0000..0x1_0000_0000 => 5,
            _ => 9,
        };

        match self {
            Update::State { claim, .. } => {
                10 + bytes(claim.generation) + bytes(claim.incarnation.into())
            }
            Update::Suspicion { generation, incarnation, .. } => {
                17 + bytes(*generation) + bytes((*incarnation).into())
            }
            Update::Full(record) => {
                let numbers = bytes(record.generation.number)
                    + bytes(record.incarnation.into())
                    + bytes(record.join_order.into())
                    + bytes(record.zone.into());
                let address = if record.address.is_ipv4() { 8 } else { 20 };
                45 + numbers + address
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn encoded_update_never_exceeds_bytes_max(
            number: u64, nonce: u64, incarnation: u32, join_order: u32, port: u16, v6: bool,
        ) {
            let key = NodeKey::from_digest(Digest::of(&number.to_be_bytes()));
            let member = ShortKey::of(&key);
            let ip = if v6 { [9_u16; 8].into() } else { std::net::IpAddr::from([10, 0, 0, 1]) };
            let record = MemberRecord {
                key,
                generation: Generation { number, nonce },
                incarnation,
                state: State::Left,
                join_order,
                address: SocketAddr::new(ip, port),
                is_core: true,
                zone: u16::MAX,
            };
            for update in [
                Update::State { member, claim: record.claim() },
                Update::Suspicion { member, generation: number, incarnation, reporter: member },
                Update::Full(Box::new(record)),
            ] {
                let bytes = bincode::serde::encode_to_vec(&update, bincode::config::standard());
                prop_assert!(bytes.unwrap().len() <= update.bytes_max());
            }
        }
    }
}
