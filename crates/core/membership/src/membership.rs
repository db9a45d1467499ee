//! The inputs, the effects and the state of [`Membership`], and the functions that all its rules
//! use.
//!
//! `step.rs` calls the rules for each input and timer. The rules of one subject are in one file:
//! `join.rs`, `detector.rs`, `dissemination.rs`, `quorum.rs`, `ballot.rs`.

use std::net::SocketAddr;

use conduct_model::{Generation, NodeKey, SortedMap, SortedSet, Span, Time, Voters};
use serde::{Deserialize, Serialize};

use crate::backlog::Backlog;
use crate::members::{Failures, Member, Members, Status};
use crate::messages::{
    Body, Delivery, DiskWrites, Header, MemberRecord, Message, Refusal, Standing, State, tag,
};
use crate::peers::{LinkChange, Links, Peers, UpdateQueue};
use crate::random::Random;
use crate::timing::Timing;
use crate::voters::{Acceptor, BallotMessage, Ballots, KnownVoters, VoterTable};

/// The same notice is given at most once within this span.
const NOTICE_AGAIN_AFTER: Span = Span::secs(10);
/// At most this many notices are given within [`NOTICE_AGAIN_AFTER`].
const NOTICES_MAX: usize = 32;
/// So few members cannot overload each other.
const UNBRAKED_MEMBERS_MAX: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    pub key: NodeKey,
    pub address: SocketAddr,
    /// Core nodes keep state and may vote.
    pub is_core: bool,
    /// A hash of the name of its zone. Voters are spread over the zones.
    pub zone: u16,
    pub timing: Timing,
    /// Nodes to ask for admission when no known member answers.
    pub seeds: Vec<SocketAddr>,
    /// A new random number for every start of the daemon.
    pub nonce: u64,
    pub random_seed: u64,
    /// Room for updates in one datagram.
    pub update_bytes_max: usize,
}

#[derive(Debug)]
pub enum Boot {
    Disk {
        /// All records on the disk; none on the first start.
        records: Vec<DiskRecord>,
        /// How many writes the disk has had.
        writes: u64,
        /// The disk is damaged or a copy, so it may lack some of them.
        is_incomplete: bool,
    },
    /// All members of a running cluster, the oldest first: for simulations.
    Settled(Vec<Member>),
}

#[derive(Debug)]
pub enum Input {
    /// The time of the last [`Effect::Arm`] has come.
    Timer,
    /// The transport has proved who sent the message, and that it is a core node.
    Message {
        from: NodeKey,
        message: Message,
    },
    /// The same from a node without the certificate of a core node.
    AgentMessage {
        from: NodeKey,
        message: Message,
    },
    Link {
        peer: NodeKey,
        change: LinkChange,
    },
    /// The [`Effect::Write`] with this `then` is on disk.
    Written(AfterWrite),
    /// The state of this voter was pulled, as [`Effect::PullState`] requested.
    StatePulled {
        attempt: SyncAttempt,
        from: NodeKey,
    },
    /// The node has dropped its state, and with it what it had pulled.
    StateDropped,
    /// This node has on disk what [`Membership::unsynced_epoch`] asked for.
    Synced {
        epoch: u64,
    },
    /// Whether any instance of this node has a lease, or is about to get one.
    NeedsLeases(bool),

    /// Make a cluster of this node alone, unless it belongs to one.
    Bootstrap,
    /// Ask for admission at these addresses too.
    Join(Vec<SocketAddr>),
    /// Give up the vote, then leave the cluster for good.
    Leave,
    /// The daemon stops, and will start again.
    Stop,
    /// Make these nodes the voters without a quorum, if [`Membership::may_force_voters`] allows it.
    /// Two halves of a cluster that both do this become two clusters.
    ForceVoters(SortedSet<NodeKey>),
}

#[derive(Debug)]
pub enum Effect {
    /// A datagram needs a connection. For a stream the transport makes one.
    Send {
        to: NodeKey,
        delivery: Delivery,
        message: Message,
    },
    /// Keep a connection to this peer from now on.
    Connect(NodeKey),
    /// The connection is not needed any more.
    Disconnect(NodeKey),
    /// Connect to the node at this address. Its key is not known.
    Dial(SocketAddr),
    /// Ask the kernel whether the peer's port is closed, with a connected socket.
    AskKernel(NodeKey),
    /// Write a record, or erase it if `record` is `None`. Writes reach the disk in order. Once this
    /// one is on disk, return `then` with [`Input::Written`].
    Write {
        key: DiskKey,
        record: Option<DiskRecord>,
        then: Option<AfterWrite>,
    },
    /// Pull the state of this voter, then return the attempt with [`Input::StatePulled`].
    PullState {
        attempt: SyncAttempt,
        from: NodeKey,
    },
    /// A new member joined, or a known one restarted.
    MemberJoined {
        key: NodeKey,
        generation: Generation,
    },
    MemberChanged {
        key: NodeKey,
        status: Status,
    },
    /// This node may have no quorum: it must change nothing.
    Quarantined(QuarantineReason),
    /// This node has a quorum, and the state of that quorum.
    Released,
    /// A quorum of the voters answered what this node sent at this time or later. The time only
    /// rises.
    QuorumContact(Time),
    VotersChanged(Voters),
    /// The previous voters do not count any more.
    VotersCommitted,
    /// An operator has forced voters after the epoch `before`, on this node or on another. They come
    /// with the next [`Effect::VotersChanged`].
    VotersForced {
        before: u64,
        is_own: bool,
    },
    /// This node runs under this generation from now on. The generation is on disk.
    GenerationBegan(Generation),
    /// No node admits this one, and none will: the daemon should end.
    Refused(Refusal),
    /// This node has left or stopped, and sends nothing more.
    Left,
    Notice(Notice),
    /// Call again with [`Input::Timer`] at this time. Replaces the previous time.
    Arm(Time),
}

/// What [`Membership`] does once a write is on disk.
#[derive(Debug)]
pub struct AfterWrite(pub(crate) Then);

#[derive(Debug)]
pub(crate) enum Then {
    BeginGeneration,
    SendVoters { epoch: u64 },
    CastDownVote { member: NodeKey, generation: u64 },
    SendBallot(NodeKey, Box<BallotMessage>),
}

/// Number of an attempt to leave quarantine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SyncAttempt(pub u64);

/// Why a node changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QuarantineReason {
    /// Its last contact with a quorum is too old.
    ContactLost,
    /// It probed all voters, and no quorum answered.
    QuorumCheckFailed,
    /// The node itself was paused.
    Paused,
    Starting,
    /// A quorum declared it down. It begins the next generation.
    DeclaredDown,
    /// No node admits it, for example because another node runs with its key.
    NotAdmitted,
}

/// Something that an operator may want to know.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    /// This node was paused for this span.
    Paused(Span),
    KeyUsedTwice(NodeKey),
    NotAdmitted {
        key: NodeKey,
        why: Refusal,
    },
    /// This peer sent impossible values, or suspects other members falsely again and again.
    Distrusted(NodeKey),
    /// Acks regularly take longer than the timing profile allows.
    SlowNetwork,
    /// This voter has forgotten, and waits for the others to take it in again.
    Abstains,
    VotersForced {
        epoch: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum DiskKey {
    Generation,
    Voters,
    Acceptor,
    Member(NodeKey),
    Forgotten,
}

/// What a node must know again when it restarts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DiskRecord {
    /// The number of the own generation.
    Generation(u64),
    Voters(KnownVoters),
    Acceptor(Acceptor),
    Member {
        record: MemberRecord,
        /// This node voted this generation down.
        voted_down: bool,
    },
    /// See [`Membership::has_forgotten`].
    Forgotten,
}

impl DiskRecord {
    fn key(&self) -> DiskKey {
        match self {
            DiskRecord::Generation(_) => DiskKey::Generation,
            DiskRecord::Voters(_) => DiskKey::Voters,
            DiskRecord::Forgotten => DiskKey::Forgotten,
            DiskRecord::Acceptor(_) => DiskKey::Acceptor,
            DiskRecord::Member { record, .. } => DiskKey::Member(record.key),
        }
    }
}

/// The membership of one node.
#[derive(Debug)]
pub struct Membership {
    pub(crate) me: NodeKey,
    pub(crate) timing: Timing,
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) update_bytes_max: usize,
    pub(crate) random: Random,
    pub(crate) now: Time,
    /// Effects of the present step.
    pub(crate) effects: Vec<Effect>,
    /// The time of the last [`Effect::Arm`].
    pub(crate) wake_at: Option<Time>,
    pub(crate) timers: Timers,
    /// Recent notices, and when they were given.
    pub(crate) notices: Vec<(Time, Notice)>,

    pub(crate) phase: Phase,
    pub(crate) admission: Admission,
    pub(crate) members: Members,
    /// See [`Membership::set_removed`].
    pub(crate) removed: SortedSet<NodeKey>,
    pub(crate) failures: SortedMap<NodeKey, Failures>,
    pub(crate) updates: UpdateQueue,
    pub(crate) peers: Peers,
    pub(crate) links: Links,
    pub(crate) detector: Detector,
    pub(crate) quorum: Quorum,
    pub(crate) voters: VoterTable,
    pub(crate) ballots: Ballots,
    pub(crate) agents: Agents,
    pub(crate) writes: DiskWrites,
}

/// The earliest time of the next action of each kind.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timers {
    pub(crate) probe: Time,
    pub(crate) probe_missing: Time,
    pub(crate) gossip: Time,
    pub(crate) review_failures: Time,
    pub(crate) repeat_votes: Time,
    pub(crate) chores: Time,
    pub(crate) compare_members: Time,
    pub(crate) request_voters: Time,
    pub(crate) request_members: Time,
}

/// Whether this node belongs to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// The number of this generation is not on disk yet. Nothing is sent before.
    Starting(Generation),
    Joining {
        next_try: Time,
        tries: u32,
    },
    Member,
    /// Still a member, until the others have removed it from the voters.
    Leaving {
        until: Time,
    },
    /// This node stopped, left, or is admitted by nobody. It sends nothing more.
    Ended,
}

/// What a node learns while it is not a member.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Members that sent something to this node: they know it and can admit it.
    pub(crate) senders: SortedSet<NodeKey>,
    /// When a member first reported that an earlier generation of this node is still alive.
    pub(crate) lingering_since: Option<Time>,
}

/// The probes of this node, and how reliable this node itself is.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    pub(crate) probes: Vec<Probe>,
    pub(crate) indirect_probes: Vec<IndirectProbe>,
    pub(crate) last_seq: u16,
    /// Missing members are probed in the order of their keys. This one was the last.
    pub(crate) last_missing: Option<NodeKey>,
    /// The health score of Lifeguard, 0 for a healthy node. It rises while this node's own network
    /// or CPU seems to cause the failures, and each point makes the node wait longer for acks.
    pub(crate) health_score: u64,
    pub(crate) failures_in_a_row: u32,
    pub(crate) late_acks_in_a_row: u32,
    pub(crate) backlog: Backlog,
    /// After a pause this node suspects nobody until this time: it missed the messages of others.
    pub(crate) grace_ends: Time,
}

/// A probe, from its first packet until an ack no longer counts.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) seq: u16,
    pub(crate) target: NodeKey,
    pub(crate) purpose: Purpose,
    /// When the first packet left. An ack proves contact since then.
    pub(crate) sent: Time,
    pub(crate) next_step: Time,
    pub(crate) steps: u8,
    /// Multiplies all timeouts.
    pub(crate) timeout_factor: u64,
    /// Asks the target to probe this node too.
    pub(crate) wants_probes: bool,
    /// Members that were asked to probe the target too.
    pub(crate) relays: Vec<NodeKey>,
    pub(crate) relay_results: usize,
    /// Agents that suspect the target.
    pub(crate) reporters: Vec<NodeKey>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// The probe of this period.
    Regular,
    /// A suspect gets another chance, by stream.
    Suspect,
    /// Has a missing member returned?
    Missing,
    /// Is the daemon gone, as the closed port of its host says?
    ClosedPort,
    /// Do the voters still answer this node?
    Quorum,
}

/// A probe for another member, the requester.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndirectProbe {
    pub(crate) seq: u16,
    pub(crate) target: NodeKey,
    pub(crate) requester: NodeKey,
    /// The number of the requester's own probe.
    pub(crate) requester_seq: u16,
    pub(crate) until: Time,
}

/// This node's contact with a quorum of the voters.
#[derive(Debug, Default)]
pub(crate) struct Quorum {
    /// A quorum answered what was sent at this time or later.
    pub(crate) contact: Option<Time>,
    /// The same without what a node without a vote hears from single voters. Only this renews leases:
    /// one voter may not know that a quorum has declared the node down.
    pub(crate) own_contact: Option<Time>,
    pub(crate) needs_leases: bool,
    pub(crate) reported_contact: Option<Time>,
    /// Voters that answered the quorum check under way.
    pub(crate) check: Option<SortedSet<NodeKey>>,
    /// When the last quorum check began.
    pub(crate) check_began: Option<Time>,
    /// When the last quorum check outside quarantine began.
    pub(crate) free_check_began: Option<Time>,
    pub(crate) quarantine: Quarantine,
    pub(crate) last_attempt: SyncAttempt,
    /// Voters that voted this generation down. Their votes are final.
    pub(crate) declared_down_by: SortedSet<NodeKey>,
    pub(crate) has_forgotten: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Quarantine {
    Outside { since: Time },
    Inside { reason: QuarantineReason, exit: Option<Exit> },
}

impl Default for Quarantine {
    fn default() -> Quarantine {
        Quarantine::Inside { reason: QuarantineReason::Starting, exit: None }
    }
}

/// An attempt to leave quarantine: a quorum answers, then the state of each of those voters is
/// pulled.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exit {
    /// Voters whose state was requested.
    pub(crate) requested: SortedSet<NodeKey>,
    /// Voters whose state was pulled.
    pub(crate) pulled: SortedSet<NodeKey>,
}

impl Membership {
    // Queries.

    /// This node's generation. While the next one is being written, the previous one.
    pub fn generation(&self) -> Generation {
        self.own().generation
    }

    /// All members in the order of their keys, this node among them.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter()
    }

    pub fn member(&self, key: &NodeKey) -> Option<&Member> {
        self.members.get(key)
    }

    pub fn status(&self, key: &NodeKey) -> Option<Status> {
        self.members.get(key).map(Member::status)
    }

    /// The voters of the highest epoch that this node knows; none while it belongs to no cluster.
    pub fn voters(&self) -> &Voters {
        self.voters.current()
    }

    /// Whether the voters that agree are a quorum: of the current voters, and of the previous ones
    /// until the change is committed.
    pub fn is_quorum(&self, agrees: impl Fn(&NodeKey) -> bool) -> bool {
        self.voters.is_quorum(agrees)
    }

    /// Whether this node must change nothing, because it may have no quorum.
    pub fn is_quarantined(&self) -> bool {
        matches!(self.quorum.quarantine, Quarantine::Inside { .. })
    }

    /// A quorum of the voters answered what this node sent at this time or later.
    pub fn quorum_contact(&self) -> Option<Time> {
        self.quorum.own_contact
    }

    /// Whether the disk was empty, damaged or older, and this node has not left quarantine since. It
    /// may have forgotten what it promised and confirmed.
    pub fn has_forgotten(&self) -> bool {
        self.quorum.has_forgotten
    }

    /// Whether a node must not promise, confirm or answer a quorum read. This node also waits until
    /// it is admitted: the node that admits it may know that it has forgotten.
    pub fn abstains(&self, key: &NodeKey) -> bool {
        match *key == self.me {
            true => self.quorum.has_forgotten || !self.is_member(),
            false => self.voters.has_forgotten(key),
        }
    }

    /// How many times longer this node waits between two rounds of gossip. It is 1 without overload.
    pub fn slowdown(&self) -> u64 {
        let slowdown = self.detector.backlog.slowdown();
        let mut members = self.members.iter().filter(|it| !it.state.is_final());
        if slowdown > 1 && members.nth(UNBRAKED_MEMBERS_MAX).is_some() { slowdown } else { 1 }
    }

    /// Whether the previous voters still count.
    pub fn are_voters_changing(&self) -> bool {
        self.voters.known().previous.is_some()
    }

    /// The epoch of the voters on this node's disk.
    pub fn written_epoch(&self) -> u64 {
        self.voters.written_epoch
    }

    /// While the voters change, a voter has to get the records of a quorum whose members all have
    /// this epoch on disk. Then [`Input::Synced`].
    pub fn unsynced_epoch(&self) -> Option<u64> {
        let epoch = self.voters.written_epoch;
        let is_open = self.are_voters_changing() && epoch == self.voters.epoch();
        (is_open && self.voters.synced_epoch < epoch && self.is_voter() && !self.abstains(&self.me))
            .then_some(epoch)
    }

    /// So many writes have reached the disk of this node.
    pub fn set_disk_writes(&mut self, writes: u64) {
        self.writes.latest = self.writes.latest.max(writes);
    }

    /// Sets the nodes that an operator has removed. Once down, they lose their votes and are
    /// eventually forgotten. Any other member that is down is expected to return.
    pub fn set_removed(&mut self, removed: SortedSet<NodeKey>) {
        self.removed = removed;
    }

    pub(crate) fn is_down(&self, key: &NodeKey) -> bool {
        self.members.get(key).is_some_and(|member| member.state == State::Down)
    }

    pub(crate) fn own(&self) -> &Member {
        self.members.get(&self.me).expect("the member table has this node")
    }

    /// Nothing is sent before the generation is on disk, nor after the end.
    pub(crate) fn may_send(&self) -> bool {
        !matches!(self.phase, Phase::Starting(_) | Phase::Ended)
    }

    pub(crate) fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }

    /// Whether the others have admitted the present generation of this node.
    pub fn is_member(&self) -> bool {
        matches!(self.phase, Phase::Member | Phase::Leaving { .. })
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.voters.contains(&self.me)
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.voters().keys.iter().eq([&self.me])
    }

    /// All voters but this node, the previous ones too until the change is committed.
    pub fn other_voters(&self) -> Vec<NodeKey> {
        self.voters.all().into_iter().filter(|key| *key != self.me).collect()
    }

    pub(crate) fn header(&self) -> Header {
        let (own, epoch) = (self.own(), self.voters.written_epoch);
        let standing = match () {
            () if self.quorum.has_forgotten => Standing::Forgotten,
            () if epoch == self.voters.epoch() && !self.are_voters_changing() => {
                Standing::Committed
            }
            () if epoch == self.voters.synced_epoch => Standing::Synced,
            () => Standing::Written,
        };
        let (claim, tag, members_hash) = (own.claim(), tag(own.generation), self.members.hash());
        let writes = if own.is_core { self.writes } else { DiskWrites::default() };
        Header { claim, tag, epoch, members_hash, standing, writes }
    }

    // Effects.

    /// Sends a message, if this node may. Without a connection a datagram becomes a stream, because
    /// the transport makes a connection for a stream.
    pub(crate) fn send(&mut self, to: NodeKey, delivery: Delivery, body: Body) {
        if !self.may_send() {
            return;
        }
        let delivery = match self.links.is_up(&to) {
            true => delivery,
            false => Delivery::Stream,
        };
        let message = Message { header: self.header(), body };
        self.effects.push(Effect::Send { to, delivery, message });
    }

    pub(crate) fn write(&mut self, record: DiskRecord, then: Option<Then>) {
        self.effects.push(Effect::Write {
            key: record.key(),
            record: Some(record),
            then: then.map(AfterWrite),
        });
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        let now = self.now;
        self.notices.retain(|(given, _)| now.since(*given) < NOTICE_AGAIN_AFTER);
        let is_repeated = self.notices.iter().any(|(_, other)| *other == notice);
        if !is_repeated && self.notices.len() < NOTICES_MAX {
            self.notices.push((now, notice));
            self.effects.push(Effect::Notice(notice));
        }
    }

    /// A peer sent an impossible value. `peer` is `None` if the value came from this node.
    pub(crate) fn report_invalid(&mut self, peer: impl Into<Option<NodeKey>>) {
        if let Some(peer) = peer.into() {
            self.notice(Notice::Distrusted(peer));
        }
    }
}

/// What a node remembers for agents.
#[derive(Debug, Default)]
pub(crate) struct Agents {
    /// Members whose changes this voter has not sent to the agents yet.
    pub(crate) changed: SortedSet<NodeKey>,
    /// The earliest time at which the suspicion of an agent raises this node's incarnation.
    pub(crate) next_refutation: Time,
}
