//! Inputs, effects and state of the [`Membership`] state machine, and shared helpers.
//!
//! `step.rs` dispatches inputs and timers to the protocol logic, which has one file per topic:
//! `join.rs`, `detector.rs`, `dissemination.rs`, `quorum.rs` and `ballot.rs`.

use std::net::SocketAddr;

use conduct_model::{Generation, NodeKey, SortedMap, SortedSet, Time, TimeSpan, Voters};
use serde::{Deserialize, Serialize};

use crate::members::{Failures, Member, Members, Status};
use crate::messages::{
    Body, Delivery, DiskWrites, Header, MemberRecord, Message, Rejection, State, SyncState, tag,
};
use crate::overload::OverloadDetector;
use crate::peers::{LinkChange, Links, Peers, UpdateQueue};
use crate::random::Random;
use crate::timing::Timing;
use crate::voters::{Acceptor, BallotMessage, Ballots, KnownVoters, VoterTable};

/// Time window in which identical diagnostic notices to the operator are deduplicated.
const NOTICE_WINDOW: TimeSpan = TimeSpan::secs(10);
/// Maximum number of diagnostic notices reported to the operator within [`NOTICE_WINDOW`].
const NOTICES_MAX: usize = 32;
/// Clusters with at most this many members slow down only if they are starved of CPU. They gossip
/// too little to overload a network.
const SMALL_CLUSTER_MEMBERS_MAX: usize = 16;
/// Limits how much overload lengthens timeouts and retry intervals.
const OVERLOAD_FACTOR_MAX: u64 = 8;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    pub key: NodeKey,
    pub address: SocketAddr,
    /// Whether this is a core node. Core nodes store the cluster state and may vote.
    pub is_core: bool,
    /// Hash of the node's zone name, used to spread voters across zones.
    pub zone: u16,
    pub timing: Timing,
    /// Addresses to join through when no known member responds.
    pub seeds: Vec<SocketAddr>,
    /// Random number that is regenerated each time the daemon starts.
    pub nonce: u64,
    pub random_seed: u64,
    /// Maximum total size of the gossip updates in one datagram.
    pub update_bytes_max: usize,
}

#[derive(Debug)]
pub enum Boot {
    Disk {
        /// All persisted membership records. Empty on the first start.
        records: Vec<DiskRecord>,
        /// Total number of writes persisted to this disk.
        writes: u64,
        /// Whether persisted writes may be missing, because the node's disk is damaged or was
        /// restored from a copy.
        is_incomplete: bool,
    },
    /// Skip joining, and start as part of an already running cluster. Lists the cluster's members,
    /// oldest first. Used by simulations.
    Settled(Vec<Member>),
}

#[derive(Debug)]
pub enum Input {
    /// The timer set by the last [`Effect::Arm`] has fired.
    Timer,
    /// A message from a peer that the transport has authenticated as a core node.
    Message {
        from: NodeKey,
        message: Message,
    },
    /// A message from an authenticated peer that has no core node certificate.
    AgentMessage {
        from: NodeKey,
        message: Message,
    },
    Link {
        peer: NodeKey,
        change: LinkChange,
    },
    /// A disk write requested with [`Effect::Write`] has been persisted. Carries the follow-up
    /// action that was attached to the write.
    Written(AfterWrite),
    /// The state transfer requested by [`Effect::PullState`] has completed.
    StatePulled {
        attempt: SyncAttempt,
        from: NodeKey,
    },
    /// The node has discarded its replicated state, including anything pulled from voters.
    StateDropped,
    /// The replicated state on disk is corrupt. Only valid during startup.
    StateLost,
    /// This node has fetched and persisted the replicated records that it needs for a voter set
    /// change. See [`Membership::unsynced_epoch`].
    Synced {
        epoch: u64,
    },
    /// Whether any instance on this node holds a lease or is about to acquire one.
    NeedsLeases(bool),

    /// Create a single-node cluster, unless this node already belongs to a cluster.
    Bootstrap,
    /// Add seed addresses to join through.
    Join(Vec<SocketAddr>),
    /// Step down as a voter, then leave the cluster permanently.
    Leave,
    /// The daemon is shutting down and is expected to restart.
    Stop,
    /// Replace the voter set without a quorum, if [`Membership::may_force_voters`] allows it. Doing
    /// this on both sides of a partition causes split brain.
    ForceVoters(SortedSet<NodeKey>),
}

#[derive(Debug)]
pub enum Effect {
    /// Send a message to a peer. Datagrams require an existing connection, while streams connect on
    /// demand.
    Send {
        to: NodeKey,
        delivery: Delivery,
        message: Message,
    },
    /// Open and maintain a connection to this peer.
    Connect(NodeKey),
    /// Stop maintaining the connection to this peer.
    Disconnect(NodeKey),
    /// Connect to a node by address, without knowing its key.
    Dial(SocketAddr),
    /// Check whether the peer's port is closed, using a connected UDP socket.
    CheckPort(NodeKey),
    /// Persist a record, or delete it if `record` is `None`. Writes must be persisted in order.
    /// Once this write is durable, pass `then` back in [`Input::Written`].
    Write {
        key: DiskKey,
        record: Option<DiskRecord>,
        then: Option<AfterWrite>,
    },
    /// Pull the replicated state from a voter, then pass `attempt` back in [`Input::StatePulled`].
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
    /// This node may have lost quorum and must not make changes.
    Quarantined(QuarantineReason),
    /// This node has left quarantine, because it has reached a quorum of voters and synced the
    /// cluster state from them.
    Released,
    /// When this node last reached a quorum of voters. Based on when the probes were sent, not when
    /// their acks arrived. Never decreases.
    QuorumContact(Time),
    VotersChanged(Voters),
    /// The voter set change is committed, so quorums no longer require the previous voters.
    VotersCommitted,
    /// An operator has forced a new voter set, through this node or another one. `before` is the
    /// epoch of the replaced set. The new set follows in the next [`Effect::VotersChanged`].
    VotersForced {
        before: u64,
        is_own: bool,
    },
    /// This node has persisted a new generation number and now uses it to identify itself to peers.
    GenerationStarted(Generation),
    /// The cluster has permanently rejected this node. The daemon should exit.
    Rejected(Rejection),
    /// This node has left or stopped, and sends no more messages.
    Left,
    /// No quorum has stored this node's departure, so it remains a member.
    DepartureFailed,
    Notice(Notice),
    /// Deliver [`Input::Timer`] at this time. Replaces the previous timer.
    Arm(Time),
}

/// An opaque follow-up action that [`Membership`] runs once a disk write has been persisted.
#[derive(Debug)]
pub struct AfterWrite(pub(crate) Continuation);

#[derive(Debug)]
pub(crate) enum Continuation {
    BeginGeneration,
    SendVoters { epoch: u64 },
    CastDownVote { member: NodeKey, generation: u64 },
    SendBallot(NodeKey, Box<BallotMessage>),
    ConfirmDeparture { member: NodeKey, generation: u64 },
}

/// Sequence number of an attempt to leave quarantine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SyncAttempt(pub u64);

/// The reason why a node is quarantined.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QuarantineReason {
    /// The node has not heard from a quorum of voters for too long.
    ContactLost,
    /// The node probed all voters, and too few responded to form a quorum.
    QuorumCheckFailed,
    /// The node's process was paused for too long.
    Paused,
    /// The node discarded its replicated state.
    StateDropped,
    Starting,
    /// A quorum declared the node down, so it is starting a new generation.
    DeclaredDown,
    /// The cluster rejected the node, for example because another node is using its key.
    NotAdmitted,
    Departing,
}

/// A diagnostic event to report to the operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Notice {
    /// This node's process was paused for the given duration.
    Paused(TimeSpan),
    DuplicateKey(NodeKey),
    NotAdmitted {
        key: NodeKey,
        reason: Rejection,
    },
    /// A peer sent invalid values, or repeatedly reported healthy members as suspect.
    Distrusted(NodeKey),
    /// The network is too slow: probe acks regularly take longer than the configured timeouts
    /// allow.
    SlowNetwork,
    /// This voter has lost its persisted state. It does not vote until the other voters add it to
    /// the voter set again.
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
    StateLost,
}

/// Membership state that is persisted across restarts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DiskRecord {
    /// This node's generation number.
    Generation(u64),
    Voters(KnownVoters),
    Acceptor(Acceptor),
    Member {
        record: MemberRecord,
        /// Whether this node has voted to declare this generation of the member down.
        voted_down: bool,
    },
    /// Marks that this node may have lost persisted data, because its disk was empty, damaged or
    /// stale. See [`Membership::has_lost_state`].
    StateLost,
}

impl DiskRecord {
    fn key(&self) -> DiskKey {
        match self {
            DiskRecord::Generation(_) => DiskKey::Generation,
            DiskRecord::Voters(_) => DiskKey::Voters,
            DiskRecord::StateLost => DiskKey::StateLost,
            DiskRecord::Acceptor(_) => DiskKey::Acceptor,
            DiskRecord::Member { record, .. } => DiskKey::Member(record.key),
        }
    }
}

/// The membership state machine of one node.
#[derive(Debug)]
pub struct Membership {
    pub(crate) me: NodeKey,
    pub(crate) timing: Timing,
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) update_bytes_max: usize,
    pub(crate) random: Random,
    pub(crate) now: Time,
    /// Effects that the state machine has produced while handling the current input.
    pub(crate) effects: Vec<Effect>,
    /// Deadline of the timer set by the last [`Effect::Arm`].
    pub(crate) wake_at: Option<Time>,
    pub(crate) timers: Timers,
    /// Recent diagnostic notices and their timestamps, kept for rate limiting.
    pub(crate) notices: Vec<(Time, Notice)>,

    pub(crate) phase: Phase,
    pub(crate) admission: Admission,
    pub(crate) members: Members,
    /// Nodes that an operator has removed. See [`Membership::set_removed`].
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

/// Earliest time at which each periodic or rate-limited action may run next.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timers {
    pub(crate) probe: Time,
    pub(crate) probe_missing: Time,
    pub(crate) gossip: Time,
    pub(crate) review_failures: Time,
    pub(crate) repeat_votes: Time,
    pub(crate) maintenance: Time,
    pub(crate) compare_members: Time,
    pub(crate) request_voters: Time,
    pub(crate) request_members: Time,
}

/// Lifecycle phase of this node's cluster membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// The node is starting and is persisting its new generation number. It sends no messages until
    /// that write is durable.
    Starting(Generation),
    Joining {
        next_attempt: Time,
        attempts: u32,
    },
    Member,
    /// The node is leaving, but remains a member until it has been removed from the voter set.
    Leaving {
        deadline: Time,
    },
    /// The node has announced that it has left, and waits for a quorum to store that.
    Departing {
        deadline: Time,
        next_attempt: Time,
    },
    /// The node has stopped, left or been rejected, and sends no more messages.
    Terminated,
}

/// State that a node tracks while it waits to be admitted to the cluster.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Members that have contacted this joining node. They already know the node, so they can admit
    /// it to the cluster.
    pub(crate) senders: SortedSet<NodeKey>,
    /// When a member first reported that an earlier generation of this node is still alive.
    pub(crate) lingering_since: Option<Time>,
}

/// Failure detector state: in-flight probes and this node's local health.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    pub(crate) probes: Vec<Probe>,
    pub(crate) indirect_probes: Vec<IndirectProbe>,
    pub(crate) last_seq: u16,
    /// The unresponsive member that was probed last. Used to probe these members round-robin,
    /// sorted by node ID.
    pub(crate) last_missing: Option<NodeKey>,
    /// Local health score from the Lifeguard paper, where 0 is healthy. The score rises when this
    /// node's own network or CPU appears to cause probe failures, and each point lengthens ack
    /// timeouts.
    pub(crate) health_score: u64,
    pub(crate) consecutive_failures: u32,
    pub(crate) consecutive_late_acks: u32,
    pub(crate) overload: OverloadDetector,
    /// Until when recent overload delays votes to declare members down. The estimate fluctuates.
    pub(crate) overloaded_until: Time,
    /// End of the grace period after a process pause. Until then this node marks no member as
    /// suspect, because it may have missed their messages.
    pub(crate) grace_until: Time,
}

/// An in-flight probe, tracked until it is acknowledged or late acks are no longer accepted.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    pub(crate) seq: u16,
    pub(crate) target: NodeKey,
    pub(crate) kind: ProbeKind,
    /// When the probe's first packet was sent. An ack proves that the probed member was reachable
    /// at or after this time.
    pub(crate) sent_at: Time,
    pub(crate) next_step: Time,
    pub(crate) steps: u8,
    /// Multiplier applied to this probe's timeouts.
    pub(crate) timeout_factor: u64,
    /// Whether the probed member is asked to probe this node in return.
    pub(crate) wants_probes: bool,
    /// Members that were asked to repeat this probe on this node's behalf.
    pub(crate) relays: Vec<NodeKey>,
    pub(crate) relay_results: usize,
    /// Agents that have reported the probed member as suspect.
    pub(crate) reporters: Vec<NodeKey>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProbeKind {
    /// A periodic liveness probe.
    Regular,
    /// An additional probe of a suspect, sent over a reliable stream.
    Suspect,
    /// A probe that checks whether an unresponsive member has recovered.
    Missing,
    /// A probe sent after a member's port was reported closed, to confirm that its daemon has
    /// stopped.
    ClosedPort,
    /// A probe of a voter, sent to check whether this node can still reach a quorum.
    Quorum,
}

/// A probe sent on behalf of another member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndirectProbe {
    pub(crate) seq: u16,
    pub(crate) target: NodeKey,
    pub(crate) requester: NodeKey,
    /// Sequence number of the requester's own probe, which triggered this indirect probe.
    pub(crate) requester_seq: u16,
    pub(crate) deadline: Time,
}

/// Tracks when this node last reached a quorum of voters, and whether it is quarantined.
#[derive(Debug, Default)]
pub(crate) struct Quorum {
    /// When this node last reached a quorum. This is the time at which its probes were sent, not
    /// when they were acknowledged.
    pub(crate) contact: Option<Time>,
    /// When this node last heard directly from a quorum of voters. Used to renew leases.
    ///
    /// `contact` is not safe for that purpose, because a non-voter also updates it when a single
    /// voter reports having a quorum. That voter may not know yet that this node has been declared
    /// down.
    pub(crate) direct_contact: Option<Time>,
    pub(crate) needs_leases: bool,
    pub(crate) reported_contact: Option<Time>,
    /// Voters that have responded to the quorum check in progress, if there is one.
    pub(crate) check: Option<SortedSet<NodeKey>>,
    /// When this node last started probing all voters to check for a quorum.
    pub(crate) check_started_at: Option<Time>,
    /// When this node last started a quorum check, not counting checks during quarantine. Used to
    /// rate limit the checks.
    pub(crate) unquarantined_check_at: Option<Time>,
    pub(crate) quarantine: Quarantine,
    pub(crate) last_attempt: SyncAttempt,
    /// Voters that have voted to declare this node's current generation down. Their votes are
    /// final.
    pub(crate) declared_down_by: SortedSet<NodeKey>,
    pub(crate) has_lost_state: bool,
    pub(crate) departure_stored_by: SortedSet<NodeKey>,
}

#[derive(Clone, Debug)]
pub(crate) enum Quarantine {
    Outside { since: Time },
    Inside { reason: QuarantineReason, exit: Option<ExitAttempt> },
}

impl Default for Quarantine {
    fn default() -> Quarantine {
        Quarantine::Inside { reason: QuarantineReason::Starting, exit: None }
    }
}

/// Progress of an attempt to leave quarantine. The node waits for a quorum of voters to respond,
/// then pulls the cluster state from each voter that responded.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExitAttempt {
    /// Voters from which this node has requested the cluster state.
    pub(crate) requested: SortedSet<NodeKey>,
    /// Voters from which this node has finished pulling the cluster state.
    pub(crate) pulled: SortedSet<NodeKey>,
}

impl Membership {
    // Queries.

    /// Returns this node's generation. A new generation takes effect only once it has been
    /// persisted.
    pub fn generation(&self) -> Generation {
        self.local_member().generation
    }

    /// Returns all members in key order, including this node.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter()
    }

    pub fn member(&self, key: &NodeKey) -> Option<&Member> {
        self.members.get(key)
    }

    pub fn is_connected(&self, key: &NodeKey) -> bool {
        self.links.is_up(key)
    }

    pub fn status(&self, key: &NodeKey) -> Option<Status> {
        self.members.get(key).map(Member::status)
    }

    /// Returns the latest known voter set, which is empty until this node belongs to a cluster.
    pub fn voters(&self) -> &Voters {
        self.voters.current()
    }

    /// Returns whether the voters that match `agrees` form a quorum. While a voter set change is
    /// uncommitted, this requires a quorum of both the current and the previous set.
    pub fn is_quorum(&self, agrees: impl Fn(&NodeKey) -> bool) -> bool {
        self.voters.is_quorum(agrees)
    }

    /// Returns whether this node is quarantined, meaning that it may lack a quorum and must not
    /// make changes.
    pub fn is_quarantined(&self) -> bool {
        matches!(self.quorum.quarantine, Quarantine::Inside { .. })
    }

    /// Returns when this node last reached a quorum of voters directly. This is the time at which
    /// its probes were sent, not when they were acknowledged.
    pub fn quorum_contact(&self) -> Option<Time> {
        self.quorum.direct_contact
    }

    /// Returns whether this node found its disk empty, damaged or stale. If so, it may have
    /// forgotten Paxos promises that it made and writes that it acknowledged. The flag is cleared
    /// when the node leaves quarantine.
    pub fn has_lost_state(&self) -> bool {
        self.quorum.has_lost_state
    }

    /// Returns whether a node must abstain from quorums because it has lost its persisted state.
    /// Such a node makes no Paxos promises, acknowledges no writes and serves no quorum reads.
    ///
    /// The local node also abstains until it is admitted to the cluster, since admission may reveal
    /// that its disk is stale.
    pub fn abstains(&self, key: &NodeKey) -> bool {
        if *key == self.me {
            self.quorum.has_lost_state || !self.is_member()
        } else {
            self.voters.has_lost_state(key)
        }
    }

    /// Returns the factor by which overload lengthens the gossip interval, or 1 if there is no
    /// overload.
    pub fn slowdown(&self) -> u64 {
        let slowdown = self.detector.overload.slowdown();
        let mut members = self.members.iter().filter(|member| !member.state.is_final());
        let applies = slowdown > 1
            && (self.detector.overload.is_starved()
                || members.nth(SMALL_CLUSTER_MEMBERS_MAX).is_some());
        if applies { slowdown } else { 1 }
    }

    /// Reports how long a request over a stream took. Probes bypass the queue of such messages, so
    /// they do not reveal its backlog.
    pub fn record_stream_latency(&mut self, peer: NodeKey, latency: TimeSpan) {
        // The cap keeps a timeout, which grows with the estimate, from raising it in a feedback loop.
        self.detector.overload.add_ack(peer, latency.min(self.timing.ack_timeout), &self.timing);
    }

    /// Returns the factor by which overload lengthens timeouts and retry intervals. A late response
    /// is then more likely than a lost one, and each retry would delay it further.
    pub fn overload_factor(&self) -> u64 {
        self.slowdown().min(OVERLOAD_FACTOR_MAX)
    }

    /// Returns whether a voter set change is uncommitted, so that quorums still require the
    /// previous voters.
    pub fn are_voters_changing(&self) -> bool {
        self.voters.known().previous.is_some()
    }

    /// Returns the voters before an uncommitted change, if there is one.
    pub fn previous_voters(&self) -> impl Iterator<Item = NodeKey> {
        self.voters.known().previous.iter().flat_map(|voters| &voters.keys).copied()
    }

    /// Returns the epoch of the voter set that this node has persisted.
    pub fn written_epoch(&self) -> u64 {
        self.voters.written_epoch
    }

    /// Returns the epoch of the new voter set if a voter set change is in progress and this voter
    /// still has to sync its state.
    ///
    /// The caller must then fetch the replicated records from a quorum of voters and deliver
    /// [`Input::Synced`]. Only voters that have persisted the new epoch count toward that quorum.
    pub fn unsynced_epoch(&self) -> Option<u64> {
        let epoch = self.voters.written_epoch;
        let is_pending = self.are_voters_changing() && epoch == self.voters.epoch();
        (is_pending
            && self.voters.synced_epoch < epoch
            && self.is_voter()
            && !self.abstains(&self.me))
        .then_some(epoch)
    }

    /// Updates the total number of writes that this node has persisted.
    pub fn set_disk_writes(&mut self, writes: u64) {
        self.writes.latest = self.writes.latest.max(writes);
    }

    /// Sets the list of nodes that an operator has removed from the cluster. A member that is down
    /// is normally expected to return, but these nodes are not. They are never promoted. Once they
    /// are down, they stop being voters and are eventually deleted from the member table.
    pub fn set_removed(&mut self, removed: SortedSet<NodeKey>) {
        self.removed = removed;
    }

    pub(crate) fn is_down(&self, key: &NodeKey) -> bool {
        self.members.get(key).is_some_and(|member| member.state == State::Down)
    }

    pub(crate) fn local_member(&self) -> &Member {
        self.members.get(&self.me).expect("the member table contains this node")
    }

    /// Returns whether this node may send messages. It may from the time that it has persisted its
    /// generation number at startup until it terminates.
    pub(crate) fn may_send(&self) -> bool {
        !matches!(self.phase, Phase::Starting(_) | Phase::Terminated)
    }

    pub(crate) fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }

    pub(crate) fn is_departing(&self) -> bool {
        matches!(self.phase, Phase::Departing { .. })
    }

    /// Returns whether this node's current generation has been admitted to the cluster.
    pub fn is_member(&self) -> bool {
        matches!(self.phase, Phase::Member | Phase::Leaving { .. })
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.voters.contains(&self.me)
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.voters().keys.iter().eq([&self.me])
    }

    /// Returns all voters except this node. While a voter set change is uncommitted, the previous
    /// voters are included.
    pub fn other_voters(&self) -> Vec<NodeKey> {
        self.voters.all().into_iter().filter(|key| *key != self.me).collect()
    }

    pub(crate) fn header(&self) -> Header {
        let own = self.local_member();
        let epoch = self.voters.written_epoch;
        let sync_state = if self.quorum.has_lost_state {
            SyncState::Lost
        } else if epoch == self.voters.epoch() && !self.are_voters_changing() {
            SyncState::Committed
        } else if epoch == self.voters.synced_epoch {
            SyncState::Synced
        } else {
            SyncState::Written
        };

        let claim = own.claim();
        let tag = tag(own.generation);
        let members_hash = self.members.hash();
        let writes = if own.is_core { self.writes } else { DiskWrites::default() };
        Header { claim, tag, epoch, members_hash, sync_state, writes }
    }

    // Effects.

    /// Sends a message, unless this node is starting or has terminated. If the peer is not
    /// connected, uses a stream instead of a datagram, because only sending on a stream opens a
    /// connection.
    pub(crate) fn send(&mut self, to: NodeKey, delivery: Delivery, body: Body) {
        if !self.may_send() {
            return;
        }

        let delivery = if self.links.is_up(&to) { delivery } else { Delivery::Stream };
        let message = Message { header: self.header(), body };
        self.effects.push(Effect::Send { to, delivery, message });
    }

    pub(crate) fn write(&mut self, record: DiskRecord, then: Option<Continuation>) {
        self.effects.push(Effect::Write {
            key: record.key(),
            record: Some(record),
            then: then.map(AfterWrite),
        });
    }

    pub(crate) fn emit_notice(&mut self, notice: Notice) {
        let now = self.now;
        self.notices.retain(|(emitted_at, _)| now.since(*emitted_at) < NOTICE_WINDOW);
        let is_repeated = self.notices.iter().any(|(_, other)| *other == notice);
        if !is_repeated && self.notices.len() < NOTICES_MAX {
            self.notices.push((now, notice));
            self.effects.push(Effect::Notice(notice));
        }
    }

    /// Reports that `peer` sent an invalid value. Does nothing if `peer` is `None`, which means
    /// that the value originated locally.
    pub(crate) fn report_invalid(&mut self, peer: impl Into<Option<NodeKey>>) {
        if let Some(peer) = peer.into() {
            self.emit_notice(Notice::Distrusted(peer));
        }
    }
}

/// State for dealing with agents: membership changes that they have yet to be sent, and a rate
/// limit on reacting to their failure reports.
#[derive(Debug, Default)]
pub(crate) struct Agents {
    /// Members whose state changes this voter has not sent to the agents yet.
    pub(crate) changed: SortedSet<NodeKey>,
    /// Earliest time at which this node responds again when an agent suspects it of having failed.
    /// Each such refutation increments the node's incarnation number, so the rate is limited to
    /// keep agents from driving that number up.
    pub(crate) next_refutation: Time,
}
