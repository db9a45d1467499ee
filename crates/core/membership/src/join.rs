//! Node lifecycle: starting, joining, restarting and leaving. See "Joining" in
//! `docs/internals/protocol.md`.
//!
//! After a full cluster shutdown, there is no running member to join through. A node that has a
//! voter set on disk therefore accepts join requests even while it is still joining, so the nodes
//! can start in any order.

use std::cmp::Ordering;
use std::mem::take;
use std::net::SocketAddr;

use conduct_model::{Generation, NodeKey, SortedSet, Time, TimeSpan, Voters};

use crate::members::{MEMBERS_MAX, Member, Members, Missing, OwnVote, Status};
use crate::membership::{
    Admission, Continuation, Detector, DiskRecord, Effect, Membership, Notice, Phase, Quarantine,
    QuarantineReason, Quorum, Settings, Timers,
};
use crate::messages::{
    Body, Delivery, GENERATION_JUMP_MAX, GENERATION_MAX, Header, INCARNATION_MAX, JOIN_ORDER_MAX,
    MemberRecord, Rejection, State, tag,
};
use crate::peers::Topic;
use crate::voters::{FORCED_EPOCHS, KnownVoters, VOTERS_MAX};

/// Maximum number of members to contact in one join attempt. The limit applies separately to each
/// category, such as voters or other core nodes.
const JOIN_FAN_OUT: usize = 4;
/// After this many join attempts, the node also checks the port of each member that it has not
/// heard from, to see whether the port is closed.
const ATTEMPTS_BEFORE_PORT_CHECK: u32 = 3;
/// Number of join attempts before a node backs off to a longer interval.
const ATTEMPTS_BEFORE_BACKOFF: u32 = 20;
/// Number of unanswered join attempts after which a node admits itself to the cluster. Applies only
/// if the node forms a quorum on its own.
const ATTEMPTS_BEFORE_SELF_ADMISSION: u32 = 2;
/// Factor by which the interval between join attempts grows after the first attempts have failed.
/// Seed nodes are dialed at this slower rate from the start.
const BACKOFF_FACTOR: u32 = 3;
/// How long a joining node waits if the cluster reports it as already alive at another address.
/// That may just be a stale entry from before the node restarted. If the entry is still alive after
/// this time, the node concludes that another machine is using its identity.
const LINGER_TIMEOUT: TimeSpan = TimeSpan::secs(10);
const SEEDS_MAX: usize = 64;
/// Minimum number of bytes available for gossip updates in a datagram. Must be enough for one full
/// member record.
const UPDATE_BYTES_MIN: usize = 256;

impl Membership {
    // Starting.

    pub(crate) fn start_from_disk(
        &mut self,
        records: Vec<DiskRecord>,
        settings: &Settings,
        is_incomplete: bool,
    ) {
        let Settings { address, is_core, zone, nonce, .. } = *settings;
        assert!(
            self.update_bytes_max >= UPDATE_BYTES_MIN,
            "a datagram must fit at least one member record"
        );

        let mut own = MemberRecord {
            key: self.me,
            generation: Generation::default(),
            incarnation: 0,
            state: State::Joining,
            join_order: 0,
            address,
            is_core,
            zone,
        };

        let mut members = Vec::new();
        for record in records {
            match record {
                DiskRecord::Generation(number) => own.generation.number = number,
                DiskRecord::Voters(voters) => {
                    self.voters.written_epoch = voters.current.epoch;
                    self.voters.adopt(voters);
                }
                DiskRecord::StateLost => self.quorum.has_lost_state = true,
                DiskRecord::Acceptor(acceptor) => self.ballots.acceptor = Some(acceptor),
                DiskRecord::Member { record, .. } if record.key == self.me => {
                    own.join_order = record.join_order;
                }
                DiskRecord::Member { mut record, voted_down } => {
                    // The persisted state may be stale.
                    if !record.state.is_final() {
                        record.state = State::Remembered;
                        record.incarnation = 0;
                    }
                    if record.state != State::Left {
                        let failures = self.failures.entry(record.key).or_default();
                        failures.missing = Some(Missing { since: self.now, port_closed: None });
                        if voted_down {
                            failures.own_vote = OwnVote::Cast(self.now);
                        }
                    }
                    members.push(Member::from(&record));
                }
            }
        }

        members.push(Member::from(&own));
        self.members = Members::new(members);

        if self.voters.is_initialized() {
            self.effects.push(Effect::VotersChanged(self.voters().clone()));
        }
        if is_incomplete || !self.voters.is_initialized() || self.quorum.has_lost_state {
            self.set_state_lost(true);
        }

        self.effects.push(Effect::Quarantined(QuarantineReason::Starting));
        let number = own.generation.number.saturating_add(1);
        self.write_generation(Generation { number, nonce });
    }

    pub(crate) fn start_settled(&mut self, mut members: Vec<Member>) {
        for (order, member) in (1..).zip(&mut members) {
            member.join_order = order;
        }

        let cores = members.iter().filter(|member| member.is_core).map(|member| member.key);
        let current = Voters { epoch: 1, keys: cores.take(VOTERS_MAX).collect() };
        self.members = Members::new(members);
        self.voters.written_epoch = current.epoch;
        self.effects.push(Effect::VotersChanged(current.clone()));
        self.voters.adopt(KnownVoters { cluster: 1, current, previous: None });

        self.quorum.advance_contact(Some(self.now));
        self.quorum.quarantine = Quarantine::Outside { since: self.now };
        self.phase = Phase::Member;
        self.start_timers();

        self.effects.push(Effect::GenerationStarted(self.generation()));
        self.effects.push(Effect::Released);
    }

    fn write_generation(&mut self, generation: Generation) {
        self.writes.first = self.writes.latest;
        self.phase = Phase::Starting(generation);
        self.write(DiskRecord::Generation(generation.number), Some(Continuation::BeginGeneration));
    }

    /// Starts joining the cluster under this node's new generation number. Called once that number
    /// has been persisted.
    pub(crate) fn begin_generation(&mut self) {
        let Phase::Starting(generation) = self.phase else {
            return;
        };

        assert!(generation.number >= self.generation().number, "generations never decrease");
        self.members.update(&self.me, |member| {
            member.generation = generation;
            member.incarnation = 0;
            member.state = State::Joining;
        });
        self.phase = Phase::Joining { next_attempt: self.now, attempts: 0 };
        self.effects.push(Effect::GenerationStarted(generation));
    }

    /// Rejoins the cluster under the next generation number, typically because the voters have
    /// declared this node's current generation down.
    pub(crate) fn begin_next_generation(&mut self) {
        self.begin_generation_after(self.generation().number);
    }

    fn begin_generation_after(&mut self, number: u64) {
        if self.is_member() {
            self.quarantine(QuarantineReason::DeclaredDown);
        }
        let nonce = self.random.next();
        if let Phase::Leaving { .. } = self.phase {
            return self.depart();
        }

        self.forget_generation();
        let number = number + 1;
        self.write_generation(Generation { number, nonce });
    }

    /// Discards what this generation has observed, as a restart would. Only the fields named here
    /// carry over: counters that must not repeat, and facts about the machine.
    fn forget_generation(&mut self) {
        let Detector { last_seq, overload, overloaded_until, .. } = take(&mut self.detector);
        self.detector = Detector { last_seq, overload, overloaded_until, ..Detector::default() };

        let old = take(&mut self.quorum);
        self.quorum = Quorum {
            needs_leases: old.needs_leases,
            reported_contact: old.reported_contact,
            quarantine: old.quarantine,
            last_attempt: old.last_attempt,
            has_lost_state: old.has_lost_state,
            ..Quorum::default()
        };
        self.restart_quarantine_exit();
        self.voters.clear_round_trips();

        // Peers ignore the probes of a node that is down, which says nothing about their health.
        for key in Vec::from_iter(self.failures.keys().copied()) {
            self.reset_refutations_without_ack(&key);
        }
    }

    fn start_timers(&mut self) {
        let now = self.now;
        let timing = self.timing;
        let mut jittered = |interval| now + self.random.jitter(interval);
        self.timers = Timers {
            probe: jittered(timing.probe_interval),
            probe_missing: jittered(timing.missing_probe_interval),
            gossip: jittered(timing.gossip_interval),
            maintenance: jittered(timing.maintenance_interval),
            ..Timers::default()
        };
        self.choose_peers();
    }

    // Requesting admission.

    /// Makes one attempt to join the cluster. Members that this node has heard from are contacted
    /// first, followed by voters, other core nodes and the seed addresses.
    pub(crate) fn request_admission(&mut self) {
        let Phase::Joining { attempts, .. } = self.phase else {
            return;
        };

        // Only other nodes can tell whether this node's disk is stale, so try them first.
        let has_tried_peers = attempts >= ATTEMPTS_BEFORE_SELF_ADMISSION
            || !self.members.iter().any(|member| {
                member.key != self.me && member.is_core && member.state != State::Left
            });
        if has_tried_peers && (self.is_only_voter() || self.voters.is_quorum(|key| *key == self.me))
        {
            return self.become_member();
        }

        let is_eager = attempts < ATTEMPTS_BEFORE_BACKOFF;
        let interval = self.timing.join_interval;
        self.phase = Phase::Joining {
            next_attempt: self.now
                + interval.times(if is_eager { 1 } else { BACKOFF_FACTOR.into() }),
            attempts: attempts.saturating_add(1),
        };

        for sender in take(&mut self.admission.senders) {
            self.send_hello(sender);
        }

        let others = self.members.iter().filter(|member| member.is_core).map(|member| member.key);
        let mut members: Vec<NodeKey> = others.filter(|key| *key != self.me).collect();
        let mut targets = members.clone();
        targets.retain(|key| self.voters.contains(key));
        self.random.sample(&mut targets, JOIN_FAN_OUT);
        self.random.sample(&mut members, JOIN_FAN_OUT - targets.len() / 2);
        targets.extend(members);
        for key in targets.into_iter().collect::<SortedSet<NodeKey>>() {
            self.send_hello(key);
            if attempts >= ATTEMPTS_BEFORE_PORT_CHECK && self.is_only_remembered(&key) {
                self.effects.push(Effect::CheckPort(key));
            }
        }

        let turn = if is_eager { attempts / BACKOFF_FACTOR } else { attempts };
        if !self.seeds.is_empty() && (!is_eager || attempts.is_multiple_of(BACKOFF_FACTOR)) {
            self.effects.push(Effect::Dial(self.seeds[turn as usize % self.seeds.len()]));
        }
    }

    /// Remembers a member that contacted this node while it was still joining, as a target for the
    /// next join attempt.
    ///
    /// This helps a node that has lost its disk and has no working seed addresses. It knows no
    /// members, but they still probe it, so it can rejoin through them.
    pub(crate) fn remember_sender(&mut self, from: NodeKey) {
        if self.admission.senders.len() < JOIN_FAN_OUT {
            self.admission.senders.insert(from);
        }
    }

    /// Returns whether this node started with an empty disk and some voters are still missing from
    /// its member table. This happens if the node that admitted it exited before sending the member
    /// list.
    pub(crate) fn lacks_members(&self) -> bool {
        self.quorum.has_lost_state
            && self.voters().keys.iter().any(|voter| self.members.get(voter).is_none())
    }

    pub(crate) fn dial_any_seed(&mut self) {
        let index = self.random.next() as usize % self.seeds.len().max(1);
        self.effects.extend(self.seeds.get(index).map(|seed| Effect::Dial(*seed)));
    }

    /// Returns whether this node knows a member only from its saved member list, and has heard
    /// nothing about that member since startup.
    pub(crate) fn is_only_remembered(&self, key: &NodeKey) -> bool {
        let member = self.members.get(key).filter(|member| member.state == State::Remembered);
        member.is_some_and(|member| member.status() == Status::Unreachable)
    }

    pub(crate) fn send_hello(&mut self, to: NodeKey) {
        let body = Body::Hello {
            cluster: self.voters.known().cluster,
            record: Box::new(self.local_member().record()),
            wants_members: self.quorum.has_lost_state || !self.is_member(),
        };
        self.send(to, Delivery::Stream, body);
    }

    pub(crate) fn handle_welcome(&mut self, from: NodeKey, voters: KnownVoters, join_order: u32) {
        let cluster = self.voters.known().cluster;
        if cluster != 0 && voters.cluster != cluster {
            return;
        }
        if join_order > JOIN_ORDER_MAX {
            return self.report_invalid(from);
        }

        self.handle_voters(from, voters);
        if !self.voters.is_initialized() {
            return;
        }

        if self.local_member().join_order == 0 {
            self.members.update(&self.me, |member| member.join_order = join_order);
        }
        if self.is_joining() {
            self.become_member();
        }
    }

    fn become_member(&mut self) {
        self.phase = Phase::Member;
        self.admission = Admission::default();
        let me = self.me;
        self.write_member(&me);
        self.updates.add(Topic::Record(me));
        self.start_timers();
    }

    pub(crate) fn handle_rejected(
        &mut self,
        from: NodeKey,
        target: (u64, [u8; 2]),
        reason: Rejection,
    ) {
        let own = self.generation();
        if target != (own.number, tag(own)) {
            return;
        }

        let is_member = self.is_member();
        let own = own.number;
        let is_authoritative = !is_member || self.voters.contains(&from);
        match reason {
            // This node has lost track of its later generations. It may already be a member, if the
            // nodes that admitted it did not know them either.
            Rejection::Superseded { generation } if generation >= own && is_authoritative => {
                // Cap the jump so that one response cannot exhaust the generation numbers. If the
                // value is genuine, the next response repeats it.
                let limit = own.saturating_add(GENERATION_JUMP_MAX).min(GENERATION_MAX);
                if generation >= limit {
                    self.report_invalid(from);
                    if is_member {
                        return;
                    }
                }
                self.set_state_lost(true);
                self.begin_generation_after(generation.min(limit - 1));
            }
            Rejection::Clone if is_authoritative => self.terminate_after_rejection(reason),
            Rejection::OtherCluster if !is_member && !self.voters.is_initialized() => {
                self.terminate_after_rejection(reason);
            }
            Rejection::Lingering if !is_member => {
                let since = *self.admission.lingering_since.get_or_insert(self.now);
                if self.now.since(since) >= LINGER_TIMEOUT {
                    self.terminate_after_rejection(Rejection::Clone);
                }
            }
            _ => {}
        }
    }

    /// Handles a peer's report that this node has lost writes that it had already persisted.
    pub(crate) fn handle_you_lost_state(&mut self) {
        if self.quorum.has_lost_state {
            return;
        }
        self.set_state_lost(true);
        // The node must be in the joining state, or it would be re-added as a voter immediately.
        match self.local_member().state {
            State::Joining => self.restart_quarantine_exit(),
            _ => self.begin_next_generation(),
        }
    }

    /// Terminates this node's membership after a permanent rejection.
    pub(crate) fn terminate_after_rejection(&mut self, reason: Rejection) {
        self.quarantine(QuarantineReason::NotAdmitted);
        self.phase = Phase::Terminated;
        self.effects.push(Effect::Rejected(reason));
    }

    /// Handles a report that this node, in its current generation, was declared down. A joining
    /// node starts a new generation right away. A member counts only reports from voters, so if the
    /// sender knows a newer voter set, it requests that set first.
    pub(crate) fn handle_you_are_down(&mut self, from: NodeKey, generation: u64, epoch: u64) {
        if generation != self.generation().number {
            return;
        }
        if self.is_joining() {
            self.begin_next_generation();
        } else if epoch > self.voters.epoch() {
            self.send(from, Delivery::Stream, Body::VotersRequest);
        } else {
            self.handle_vote_against_self(from);
        }
    }

    // Admitting other nodes.

    pub(crate) fn handle_hello(
        &mut self,
        from: NodeKey,
        cluster: u64,
        mut record: MemberRecord,
        wants_members: bool,
    ) {
        if record.key != from || !record.state.is_live() || !record.is_valid() {
            return self.report_invalid(from);
        }

        let generation = record.generation.number;
        let mut verdict = self.check_admission(cluster, &record, wants_members);
        // Only this agent knows the later generation. Rejections from agents are always ignored, so
        // accept the generation that the core nodes have admitted.
        if matches!(verdict, Err(Rejection::Superseded { .. }))
            && !self.local_member().is_core
            && record.state != State::Joining
        {
            self.replace_generation(&record);
            verdict = Ok(());
        }

        if let Err(reason) = verdict {
            if !matches!(reason, Rejection::NoCluster | Rejection::Superseded { .. }) {
                self.emit_notice(Notice::NotAdmitted { key: from, reason });
            }
            if let Rejection::Clone | Rejection::Lingering = reason {
                self.send(from, Delivery::Datagram, Body::DuplicateKey);
            }
            let tag = tag(record.generation);
            let body = Body::Rejected { generation, tag, reason };
            return self.send(from, Delivery::Stream, body);
        }

        let known = self.members.get(&from);
        if known.is_some_and(|known| known.generation.number == generation)
            && self.is_declared_down(&from)
        {
            return self.send(from, Delivery::Stream, Body::YouAreDown { generation });
        }

        if record.join_order == 0 {
            record.join_order = known.map_or(0, |known| known.join_order);
        }
        if record.join_order == 0 {
            let last = self.members.iter().map(|member| member.join_order).max();
            record.join_order = (last.unwrap_or(0) + 1).min(JOIN_ORDER_MAX);
        }

        self.handle_record(None, &record);
        let Some(join_order) = self.members.get(&from).map(|member| member.join_order) else {
            return;
        };
        self.members.set_last_message(&from, self.now);

        // Agents cannot admit nodes. They only record the sender's own state.
        if !self.local_member().is_core {
            return;
        }

        let voters = self.voters.known().clone();
        self.send(from, Delivery::Stream, Body::Welcome { voters, join_order });
        if wants_members {
            self.send_groups(from, u32::MAX, 0);
        }
    }

    /// Checks whether the node described by `record` may join the cluster, or remain a member,
    /// under the generation that it reports.
    fn check_admission(
        &self,
        cluster: u64,
        record: &MemberRecord,
        is_new: bool,
    ) -> Result<(), Rejection> {
        if !self.voters.is_initialized() {
            return Err(Rejection::NoCluster);
        }
        if cluster != 0 && cluster != self.voters.known().cluster {
            return Err(Rejection::OtherCluster);
        }

        let Some(known) = self.members.get(&record.key) else {
            let is_full =
                self.members.len() == MEMBERS_MAX && self.final_members().next().is_none();
            return if is_full { Err(Rejection::Full) } else { Ok(()) };
        };

        let is_alive = known.state.is_live() && known.state != State::Suspect;
        // Two nodes cannot share an address.
        let is_other_node = is_alive && known.address() != record.address;
        let generation = known.generation.number;
        match generation.cmp(&record.generation.number) {
            // The node was admitted on the other side of a partition.
            Ordering::Greater if is_other_node && !is_new => Err(Rejection::Clone),
            Ordering::Equal if known.generation == record.generation => Ok(()),
            Ordering::Equal if is_other_node => Err(Rejection::Clone),
            // The node's disk is damaged or stale, so it does not know that it has already used
            // this generation.
            Ordering::Greater | Ordering::Equal => Err(Rejection::Superseded { generation }),
            // A restarted node keeps its address. A different address may indicate a clone of a
            // running member, so wait for the failure detector to decide.
            Ordering::Less if is_other_node => Err(Rejection::Lingering),
            Ordering::Less => Ok(()),
        }
    }

    // Operator requests.

    /// Creates a single-node cluster, unless this node already belongs to a cluster. The node
    /// becomes a member once it has written its generation number to disk.
    pub(crate) fn bootstrap(&mut self) {
        if self.voters.is_initialized() {
            return;
        }

        let cluster = self.random.next() | 1;
        self.members.update(&self.me, |member| member.join_order = 1);
        let current = Voters { epoch: 1, keys: SortedSet::from([self.me]) };
        self.adopt_voters(KnownVoters { cluster, current, previous: None });
        if self.is_joining() {
            self.become_member();
        }
    }

    pub(crate) fn add_seeds(&mut self, seeds: Vec<SocketAddr>) {
        for seed in seeds {
            if self.seeds.len() < SEEDS_MAX && !self.seeds.contains(&seed) {
                self.seeds.push(seed);
            }
        }
    }

    pub(crate) fn leave(&mut self) {
        match self.phase {
            Phase::Member => {}
            _ if self.must_commit_departure() => return self.effects.push(Effect::DepartureFailed),
            _ => return self.terminate(),
        }

        self.members.update(&self.me, |member| {
            member.state = State::Leaving;
            member.incarnation = (member.incarnation + 1).min(INCARNATION_MAX);
        });
        self.updates.add(Topic::State(self.me));
        self.phase = Phase::Leaving { deadline: self.now + self.timing.leave_timeout };
        self.depart_if_no_voter();
    }

    /// Finishes leaving the cluster once this node is no longer a voter. If this node is the only
    /// voter, it leaves anyway, because there is no other voter to hand over to.
    pub(crate) fn depart_if_no_voter(&mut self) {
        if self.is_only_voter() || !self.voters.is_current_or_previous(&self.me) {
            self.depart();
        }
    }

    pub(crate) fn depart(&mut self) {
        self.members.update(&self.me, |member| member.state = State::Left);
        self.announce_shutdown(State::Left);
        if !self.must_commit_departure() {
            return self.terminate();
        }

        self.quarantine(QuarantineReason::Departing);
        self.request_departure(self.now + self.timing.leave_timeout);
    }

    /// Returns whether the cluster would otherwise expect this node to return, and to vote again.
    pub fn must_commit_departure(&self) -> bool {
        self.local_member().is_core && self.voters.is_initialized() && !self.is_only_voter()
    }

    pub(crate) fn request_departure(&mut self, deadline: Time) {
        let next_attempt = self.now + self.timing.join_interval;
        self.phase = Phase::Departing { deadline, next_attempt };
        for voter in self.other_voters() {
            if !self.quorum.departure_stored_by.contains(&voter) {
                self.send(voter, Delivery::Stream, Body::Departure);
            }
        }
    }

    pub(crate) fn store_departure(&mut self, member: NodeKey, header: &Header) {
        let generation = header.claim.generation;
        let is_sender = |known: &Member| {
            known.generation.number == generation && tag(known.generation) == header.tag
        };
        if !self.is_member() || !self.members.get(&member).is_some_and(is_sender) {
            return;
        }

        self.handle_claim(Some(member), member, header.claim.with(State::Left));
        if self.members.get(&member).is_some_and(|known| known.state == State::Left) {
            let confirm = Continuation::ConfirmDeparture { member, generation };
            self.write_member_then(&member, Some(confirm));
        }
    }

    pub(crate) fn handle_departure_response(&mut self, from: NodeKey, body: &Body) {
        if *body != (Body::DepartureStored { generation: self.generation().number }) {
            return;
        }
        self.quorum.departure_stored_by.insert(from);
        if self.is_quorum(|voter| self.quorum.departure_stored_by.contains(voter)) {
            self.terminate();
        }
    }

    /// Rejoins under a new generation, because some members may have stored that this one has left.
    pub(crate) fn cancel_departure(&mut self) {
        self.effects.push(Effect::DepartureFailed);
        self.quarantine(QuarantineReason::Starting);
        self.begin_next_generation();
    }

    pub(crate) fn stop(&mut self) {
        if self.voters.is_initialized() {
            self.announce_shutdown(State::Restarting);
        }
        self.terminate();
    }

    /// Tells all connected voters and peers that this node is shutting down, by sending them its
    /// final member state.
    fn announce_shutdown(&mut self, state: State) {
        let update = self.own_state(state);
        let mut receivers = self.voters.all();
        receivers.extend(self.peers.iter().map(|peer| peer.key));
        receivers.retain(|key| self.links.is_up(key));
        for key in receivers {
            // The datagram is faster, the stream is reliable.
            for delivery in [Delivery::Datagram, Delivery::Stream] {
                self.send(key, delivery, Body::Gossip(vec![update.clone()]));
            }
        }
    }

    fn terminate(&mut self) {
        self.phase = Phase::Terminated;
        self.effects.push(Effect::Left);
    }

    /// Returns whether an operator may force `keys` as the voter set. All keys must be known core
    /// nodes, and this node must be one of them.
    pub fn may_force_voters(&self, keys: &SortedSet<NodeKey>) -> bool {
        let is_core = |key| self.members.get(key).is_some_and(|member| member.is_core);
        keys.len() <= VOTERS_MAX && keys.contains(&self.me) && keys.iter().all(is_core)
    }

    /// Replaces the voter set without a quorum, to recover from the permanent loss of a majority.
    /// A node that has lost its voter set has lost the cluster ID too, and chooses a new one.
    pub(crate) fn force_voters(&mut self, keys: SortedSet<NodeKey>) {
        if !self.may_force_voters(&keys) {
            return;
        }

        let mut cluster = self.voters.known().cluster;
        if !self.voters.is_initialized() {
            cluster = self.random.next() | 1;
            self.members.update(&self.me, |member| member.join_order = member.join_order.max(1));
        }

        let jump = FORCED_EPOCHS + self.random.next() % FORCED_EPOCHS;
        let epoch = self.voters.epoch() + jump;
        self.set_state_lost(false);
        self.emit_notice(Notice::VotersForced { epoch });
        self.effects.push(Effect::VotersForced { before: self.voters.epoch(), is_own: true });
        self.adopt_voters(KnownVoters { cluster, current: Voters { epoch, keys }, previous: None });
    }
}
