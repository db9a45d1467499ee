//! The messages between members, and the limits of the numbers in them.
//!
//! The transport proves which node sent a message. The header says which generation of the node.

use std::net::SocketAddr;

use conduct_model::{Generation, NodeKey};
use serde::{Deserialize, Serialize};

use crate::voters::{BallotMessage, KnownVoters};

// Nodes believe the highest of each of these numbers. So a peer that lies or is broken must not be
// able to send one that leaves no room above it. Numbers beyond a limit are refused when they
// arrive, and all other code may add to a number without a check.

pub(crate) const GENERATION_MAX: u64 = 1 << 48;
/// How far a generation may jump when another node reports it.
pub(crate) const GENERATION_JUMP_MAX: u64 = 1 << 20;
pub(crate) const INCARNATION_MAX: u32 = 1 << 30;
/// How far an incarnation may jump when another node reports it.
pub(crate) const INCARNATION_JUMP_MAX: u32 = 1_000;
/// All members that join after this many share the last place.
pub(crate) const JOIN_ORDER_MAX: u32 = 1 << 30;

/// Members that one message may request.
pub(crate) const REQUESTED_MEMBERS_MAX: usize = 32;
/// Records in one message.
pub(crate) const RECORDS_MAX: usize = 512;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Message {
    pub(crate) header: Header,
    pub(crate) body: Body,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// May be lost; fits into a datagram.
    Datagram,
    /// Sent again until it arrives or the connection is lost; may be long.
    Stream,
}

/// The first eight bytes of a node key, for members that both sides know. A receiver that does not
/// know one requests its record from the sender.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ShortKey(pub(crate) [u8; 8]);

/// State of a member. Of two claims with the same generation and incarnation the later in this
/// order wins.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub enum State {
    /// Loaded from this node's disk. Neither the member nor another one has sent its state since.
    #[default]
    Remembered,
    /// Present, but without the state of the cluster: it may not become a voter yet.
    Joining,
    Alive,
    /// Present, and giving up its vote.
    Leaving,
    /// A member got no ack from it. It can still refute.
    Suspect,
    Unreachable,
    /// Its host answers, its daemon does not: it probably restarts.
    Restarting,
    /// A quorum of the voters declared this generation down. That is final.
    Down,
    /// Left the cluster on request.
    Left,
}

/// The state of one generation of a member, as some node sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) generation: u64,
    /// Only the member itself raises it, to refute a suspicion.
    pub(crate) incarnation: u32,
    pub(crate) state: State,
}

/// Everything that members send each other about one of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberRecord {
    pub(crate) key: NodeKey,
    pub(crate) generation: Generation,
    pub(crate) incarnation: u32,
    pub(crate) state: State,
    /// Place in the order of joining; the oldest core nodes are the voters. 0 if not known yet.
    pub(crate) join_order: u32,
    pub(crate) address: SocketAddr,
    pub(crate) is_core: bool,
    /// See [`crate::Settings::zone`].
    pub(crate) zone: u16,
}

/// The sender's own state, in every message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) claim: Claim,
    /// Two bytes of the nonce: enough to notice a copied disk.
    pub(crate) tag: [u8; 2],
    /// The epoch of the voters that the sender has on disk.
    pub(crate) epoch: u64,
    /// Hash of the sender's member table.
    pub(crate) members_hash: [u8; 4],
    pub(crate) standing: Standing,
    pub(crate) writes: DiskWrites,
}

/// How far a node has come with the voters of the epoch in its header.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// Its disk may lack what it has promised or confirmed, so it counts for no quorum.
    Forgotten,
    /// It has the voters on disk.
    Written,
    /// It also has everything on disk that the previous voters have confirmed.
    Synced,
    /// It knows that the change is committed.
    Committed,
}

/// How many writes a node's disk has had. A generation that begins below the end of an earlier one
/// runs on an older disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DiskWrites {
    /// When the generation began.
    pub(crate) first: u64,
    pub(crate) latest: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    Probe {
        seq: u16,
        /// The sender chose the receiver as peer, and asks it to probe back.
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
        /// The target declared the requester down: this ack is no contact for the requester.
        requester_is_down: bool,
    },
    IndirectResult {
        seq: u16,
        ack: Option<IndirectAck>,
    },
    Gossip(Vec<Update>),
    /// No quorum answered the sender. The receiver should check whether it still has one.
    QuorumLost,

    /// The sender does not know this generation of the receiver, and requests a `Hello`.
    HelloRequest,
    /// Asks to become a member.
    Hello {
        /// The cluster that the sender belongs to; 0 for none.
        cluster: u64,
        record: Box<MemberRecord>,
        wants_members: bool,
    },
    Welcome {
        voters: KnownVoters,
        join_order: u32,
    },
    Refused {
        /// The refused generation, by number and tag: a copy of a node has the same key.
        generation: u64,
        tag: [u8; 2],
        why: Refusal,
    },
    /// The sender, or a quorum, declared this generation of the receiver down.
    YouAreDown {
        generation: u64,
    },
    /// The receiver is suspected under this incarnation, and should refute the suspicion.
    YouAreSuspect {
        incarnation: u32,
    },
    /// Another node uses the receiver's key.
    KeyUsedTwice,

    MembersRequest(Vec<ShortKey>),
    /// Hashes of all members by groups, to find the groups in which two member tables differ.
    Compare(Vec<[u8; 4]>),
    Members {
        records: Vec<MemberRecord>,
        /// Bit set of the groups whose members the receiver should send back.
        send_back: u32,
    },

    VotersRequest,
    Voters(KnownVoters),
    /// From voter to voter, about missing members.
    DownVotes {
        /// Members that the sender would vote down now, with their generations.
        pre_votes: Vec<(ShortKey, u64)>,
        /// Members that the sender voted down.
        votes: Vec<DownVote>,
    },
    Ballot(BallotMessage),
    /// The sender knows later writes of the receiver than this generation has found on its disk.
    YouForgot {
        generation: u64,
    },
}

/// How long ago, in milliseconds, the sender had contact with a quorum. Only voters send it.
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
    /// Milliseconds since the vote, at most 65,535.
    pub(crate) age: u16,
}

/// Why a node may not join.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// The asked node belongs to no cluster yet.
    NoCluster,
    OtherCluster,
    /// This generation of the key is known already, or a later one.
    Superseded {
        generation: u64,
    },
    /// An earlier generation of the key is alive at another address.
    Lingering,
    /// Another node runs with this key.
    Clone,
    /// The cluster has as many members as it can hold.
    Full,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Refusal::NoCluster => "the asked node belongs to no cluster yet",
            Refusal::OtherCluster => "its records are those of another cluster",
            Refusal::Superseded { .. } => "the cluster knows a later generation of it",
            Refusal::Lingering => "a node with the same key is still alive at another address",
            Refusal::Clone => {
                "another node runs with the same key; each machine needs its own, from: conductd join"
            }
            Refusal::Full => "the cluster has as many members as it can hold",
        })
    }
}

/// One change of a member, spread by gossip.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Update {
    State {
        member: ShortKey,
        claim: Claim,
    },
    /// A probe of the reporter failed.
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
    /// The member is probed, gets gossip, and counts for the size of the cluster.
    pub(crate) fn is_present(self) -> bool {
        (State::Joining..=State::Suspect).contains(&self)
    }

    /// The member does not answer, but may return with the same generation.
    pub(crate) fn is_missing(self) -> bool {
        !self.is_present() && !self.is_final()
    }

    /// This generation never returns.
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

/// The two bytes of a nonce that every header has.
pub(crate) fn tag(generation: Generation) -> [u8; 2] {
    let nonce = generation.nonce.to_be_bytes();
    [nonce[0], nonce[1]]
}

impl Update {
    /// No encoding of this update takes more bytes.
    pub(crate) fn bytes_max(&self) -> usize {
        // A number takes more bytes the larger it is.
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
        fn no_update_takes_more_bytes_than_it_is_counted_with(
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
