//! How a node starts, joins, restarts and leaves. See "Joining" in `docs/protocol.md`.
//!
//! A node that knows voters from its disk admits others even before another node has admitted it.
//! So a cluster that was stopped altogether comes back in any order.

use std::cmp::Ordering;
use std::net::SocketAddr;

use conduct_model::{Generation, NodeKey, SortedSet, Span, Voters};

use crate::members::{MEMBERS_MAX, Member, Members, Missing, OwnVote, Status};
use crate::membership::{
    Admission, DiskRecord, Effect, Membership, Notice, Phase, Quarantine, QuarantineReason,
    Settings, Then, Timers,
};
use crate::messages::{
    Body, Delivery, GENERATION_JUMP_MAX, GENERATION_MAX, INCARNATION_MAX, JOIN_ORDER_MAX,
    MemberRecord, Refusal, State, tag,
};
use crate::peers::Topic;
use crate::voters::{FORCED_EPOCHS, KnownVoters, VOTERS_MAX};

/// At most this many known members are asked for admission at once.
const ASKED_AT_ONCE: usize = 4;
/// After this many tries a node asks whether the daemons of silent members are gone.
const SILENT_TRIES: u32 = 3;
/// After this many tries a node asks less often.
const EAGER_TRIES: u32 = 20;
/// A node that is a quorum by itself becomes a member after this many tries without an answer.
const TRIES_BEFORE_ALONE: u32 = 2;
/// A node dials a seed at every third of its eager tries. Later it tries a third as often, and
/// dials a seed each time.
const SLOWDOWN: u32 = 3;
/// If an earlier generation at another address is alive for this long, another node has this key.
const LINGERS_MAX: Span = Span::secs(10);
const SEEDS_MAX: usize = 64;
/// A datagram must have room for at least one whole record.
const UPDATE_BYTES_MIN: usize = 256;

impl Membership {
    // Starting.

    pub(crate) fn begin_from_disk(
        &mut self,
        records: Vec<DiskRecord>,
        settings: &Settings,
        is_incomplete: bool,
    ) {
        let Settings { address, is_core, zone, nonce, .. } = *settings;
        assert!(self.update_bytes_max >= UPDATE_BYTES_MIN, "updates need room");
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
                DiskRecord::Forgotten => self.quorum.has_forgotten = true,
                DiskRecord::Acceptor(acceptor) => self.ballots.acceptor = Some(acceptor),
                DiskRecord::Member { record, .. } if record.key == self.me => {
                    own.join_order = record.join_order;
                }
                DiskRecord::Member { mut record, voted_down } => {
                    // The member may be gone by now.
                    if !record.state.is_final() {
                        (record.state, record.incarnation) = (State::Remembered, 0);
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
        if self.voters.exist() {
            self.effects.push(Effect::VotersChanged(self.voters().clone()));
        }
        if is_incomplete || !self.voters.exist() || self.quorum.has_forgotten {
            self.set_forgotten(true);
        }
        self.effects.push(Effect::Quarantined(QuarantineReason::Starting));
        let number = own.generation.number.saturating_add(1);
        self.write_generation(Generation { number, nonce });
    }

    pub(crate) fn begin_settled(&mut self, mut members: Vec<Member>) {
        for (order, member) in (1..).zip(&mut members) {
            member.join_order = order;
        }
        let cores = members.iter().filter(|member| member.is_core).map(|member| member.key);
        let current = Voters { epoch: 1, keys: cores.take(VOTERS_MAX).collect() };
        self.members = Members::new(members);
        self.voters.written_epoch = current.epoch;
        self.effects.push(Effect::VotersChanged(current.clone()));
        self.voters.adopt(KnownVoters { cluster: 1, current, previous: None });
        self.quorum.raise_contact(Some(self.now));
        self.quorum.quarantine = Quarantine::Outside { since: self.now };
        self.phase = Phase::Member;
        self.start_timers();
        self.effects.push(Effect::GenerationBegan(self.generation()));
        self.effects.push(Effect::Released);
    }

    fn write_generation(&mut self, generation: Generation) {
        self.detector.probes.clear();
        self.writes.first = self.writes.latest;
        self.phase = Phase::Starting(generation);
        self.write(DiskRecord::Generation(generation.number), Some(Then::BeginGeneration));
    }

    /// The number of the new generation is on disk.
    pub(crate) fn begin_generation(&mut self) {
        let Phase::Starting(generation) = self.phase else {
            return;
        };
        assert!(generation.number >= self.generation().number, "generations never fall");
        self.members.change(&self.me, |member| {
            member.generation = generation;
            member.incarnation = 0;
            member.state = State::Joining;
        });
        self.phase = Phase::Joining { next_try: self.now, tries: 0 };
        self.effects.push(Effect::GenerationBegan(generation));
    }

    /// Voters declared this generation down: the next one begins.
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
        // Votes and answers were about the previous generation.
        self.quorum.declared_down_by.clear();
        self.quorum.forget_contact();
        self.voters.forget_round_trips();
        let number = number + 1;
        self.write_generation(Generation { number, nonce });
    }

    fn start_timers(&mut self) {
        let (now, timing) = (self.now, self.timing);
        let mut soon = |span| now + self.random.span(span);
        self.timers = Timers {
            probe: soon(timing.probe_every),
            probe_missing: soon(timing.missing_probe_every),
            gossip: soon(timing.gossip_every),
            chores: soon(timing.chores_every),
            ..Timers::default()
        };
        self.choose_peers();
    }

    // Asking for admission.

    /// Asks members that sent something to this node, voters, other core nodes, then the seeds.
    pub(crate) fn ask_for_admission(&mut self) {
        let Phase::Joining { tries, .. } = self.phase else {
            return;
        };
        // If its disk is older than it seems, the others know. So it asks them first.
        let has_asked = tries >= TRIES_BEFORE_ALONE
            || !self
                .members
                .iter()
                .any(|it| it.key != self.me && it.is_core && it.state != State::Left);
        if has_asked && (self.is_only_voter() || self.voters.is_quorum(|key| *key == self.me)) {
            return self.become_member();
        }
        let is_eager = tries < EAGER_TRIES;
        let every = self.timing.join_every;
        self.phase = Phase::Joining {
            next_try: self.now + every.times(if is_eager { 1 } else { SLOWDOWN.into() }),
            tries: tries.saturating_add(1),
        };
        for sender in std::mem::take(&mut self.admission.senders) {
            self.send_hello(sender);
        }
        let others = self.members.iter().filter(|member| member.is_core).map(|member| member.key);
        let mut members: Vec<NodeKey> = others.filter(|key| *key != self.me).collect();
        let mut asked = members.clone();
        asked.retain(|key| self.voters.contains(key));
        self.random.draw(&mut asked, ASKED_AT_ONCE);
        self.random.draw(&mut members, ASKED_AT_ONCE - asked.len() / 2);
        asked.extend(members);
        for key in asked.into_iter().collect::<SortedSet<NodeKey>>() {
            self.send_hello(key);
            if tries >= SILENT_TRIES && self.is_only_remembered(&key) {
                self.effects.push(Effect::AskKernel(key));
            }
        }
        let turn = if is_eager { tries / SLOWDOWN } else { tries };
        if !self.seeds.is_empty() && (!is_eager || tries.is_multiple_of(SLOWDOWN)) {
            self.effects.push(Effect::Dial(self.seeds[turn as usize % self.seeds.len()]));
        }
    }

    /// A member sends something to this node, which is no member. The node asks it for admission:
    /// its disk may be new and all its seeds gone, while members that remember the node still probe
    /// it.
    pub(crate) fn remember_sender(&mut self, from: NodeKey) {
        if self.admission.senders.len() < ASKED_AT_ONCE {
            self.admission.senders.insert(from);
        }
    }

    /// Whether this node is new and does not know all voters: the node that has admitted it may have
    /// ended before it sent the members.
    pub(crate) fn lacks_members(&self) -> bool {
        self.quorum.has_forgotten
            && self.voters().keys.iter().any(|it| self.members.get(it).is_none())
    }

    pub(crate) fn dial_any_seed(&mut self) {
        let turn = self.random.next() as usize % self.seeds.len().max(1);
        self.effects.extend(self.seeds.get(turn).map(|seed| Effect::Dial(*seed)));
    }

    /// Whether this node has learned nothing of a member since it started.
    pub(crate) fn is_only_remembered(&self, key: &NodeKey) -> bool {
        let member = self.members.get(key).filter(|it| it.state == State::Remembered);
        member.is_some_and(|it| it.status() == Status::Unreachable)
    }

    pub(crate) fn send_hello(&mut self, to: NodeKey) {
        let body = Body::Hello {
            cluster: self.voters.known().cluster,
            record: Box::new(self.own().record()),
            wants_members: self.quorum.has_forgotten || !self.is_member(),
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
        if !self.voters.exist() {
            return;
        }
        if self.own().join_order == 0 {
            self.members.change(&self.me, |member| member.join_order = join_order);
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

    pub(crate) fn handle_refused(&mut self, from: NodeKey, about: (u64, [u8; 2]), why: Refusal) {
        let own = self.generation();
        if about != (own.number, tag(own)) {
            return;
        }
        let (is_member, own) = (self.is_member(), own.number);
        let counts = !is_member || self.voters.contains(&from);
        match why {
            // This node forgot its later generations. It can be a member all the same, if the nodes
            // that admitted it did not know them either.
            Refusal::Superseded { generation } if generation >= own && counts => {
                // One response must not use up all numbers. If the generation is right, the next
                // response says so again.
                let furthest = own.saturating_add(GENERATION_JUMP_MAX).min(GENERATION_MAX);
                if generation >= furthest {
                    self.report_invalid(from);
                    if is_member {
                        return;
                    }
                }
                self.set_forgotten(true);
                self.begin_generation_after(generation.min(furthest - 1));
            }
            Refusal::Clone if counts => self.end_refused(why),
            Refusal::OtherCluster if !is_member && !self.voters.exist() => self.end_refused(why),
            Refusal::Lingering if !is_member => {
                let since = *self.admission.lingering_since.get_or_insert(self.now);
                if self.now.since(since) >= LINGERS_MAX {
                    self.end_refused(Refusal::Clone);
                }
            }
            _ => {}
        }
    }

    /// A member knows later writes of this node than its disk has.
    pub(crate) fn handle_you_forgot(&mut self) {
        if self.quorum.has_forgotten {
            return;
        }
        self.set_forgotten(true);
        // Only a member that is joining is not made a voter again at once.
        match self.own().state {
            State::Joining => self.restart_quarantine_exit(),
            _ => self.begin_next_generation(),
        }
    }

    /// No node admits this one.
    pub(crate) fn end_refused(&mut self, why: Refusal) {
        self.quarantine(QuarantineReason::NotAdmitted);
        self.phase = Phase::Ended;
        self.effects.push(Effect::Refused(why));
    }

    /// A member declared this generation down. If `from` has a later epoch, this node first
    /// requests the voters, because it does not know whose votes count.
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
        if record.key != from || !record.state.is_present() || !record.is_valid() {
            return self.report_invalid(from);
        }
        let generation = record.generation.number;
        let mut verdict = self.admits(cluster, &record, wants_members);
        // Only this agent remembers the later generation. Its refusal would be ignored for ever, so it
        // accepts the generation that the core nodes have admitted.
        if matches!(verdict, Err(Refusal::Superseded { .. }))
            && !self.own().is_core
            && record.state != State::Joining
        {
            self.begin_generation_of(&record);
            verdict = Ok(());
        }
        if let Err(why) = verdict {
            if !matches!(why, Refusal::NoCluster | Refusal::Superseded { .. }) {
                self.notice(Notice::NotAdmitted { key: from, why });
            }
            if let Refusal::Clone | Refusal::Lingering = why {
                self.send(from, Delivery::Datagram, Body::KeyUsedTwice);
            }
            let tag = tag(record.generation);
            let body = Body::Refused { generation, tag, why };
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
        // An agent admits nobody: it only notes what the sender says of itself.
        if !self.own().is_core {
            return;
        }
        let voters = self.voters.known().clone();
        self.send(from, Delivery::Stream, Body::Welcome { voters, join_order });
        if wants_members {
            self.send_groups(from, u32::MAX, 0);
        }
    }

    /// Whether this generation of a node may become a member, or is one.
    fn admits(&self, cluster: u64, record: &MemberRecord, is_new: bool) -> Result<(), Refusal> {
        if !self.voters.exist() {
            return Err(Refusal::NoCluster);
        }
        if cluster != 0 && cluster != self.voters.known().cluster {
            return Err(Refusal::OtherCluster);
        }
        let Some(known) = self.members.get(&record.key) else {
            let is_full =
                self.members.len() == MEMBERS_MAX && self.final_members().next().is_none();
            return if is_full { Err(Refusal::Full) } else { Ok(()) };
        };
        let is_alive = known.state.is_present() && known.state != State::Suspect;
        // Two nodes cannot have one address.
        let is_other = is_alive && known.address() != record.address;
        let generation = known.generation.number;
        match generation.cmp(&record.generation.number) {
            // The node was admitted on the other side of a cut.
            Ordering::Greater if is_other && !is_new => Err(Refusal::Clone),
            Ordering::Equal if known.generation == record.generation => Ok(()),
            Ordering::Equal if is_other => Err(Refusal::Clone),
            // The node's disk was damaged, or is an older copy: it forgot that it had this
            // generation.
            Ordering::Greater | Ordering::Equal => Err(Refusal::Superseded { generation }),
            // A node that restarts keeps its address. At another address it may be a copy, and the
            // member still alive. After a while this node knows.
            Ordering::Less if is_other => Err(Refusal::Lingering),
            Ordering::Less => Ok(()),
        }
    }

    // Requests of an operator.

    /// Makes a cluster of this node alone. If its generation is not on disk yet, the node becomes a
    /// member after that.
    pub(crate) fn bootstrap(&mut self) {
        if self.voters.exist() {
            return;
        }
        let cluster = self.random.next() | 1;
        self.members.change(&self.me, |member| member.join_order = 1);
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
        if self.phase != Phase::Member {
            return self.end();
        }
        self.members.change(&self.me, |member| {
            member.state = State::Leaving;
            member.incarnation = (member.incarnation + 1).min(INCARNATION_MAX);
        });
        self.updates.add(Topic::State(self.me));
        self.phase = Phase::Leaving { until: self.now + self.timing.leave_within };
        self.depart_if_no_voter();
    }

    /// Leaves once this node has no vote to give up, or no other voter could take over.
    pub(crate) fn depart_if_no_voter(&mut self) {
        if self.is_only_voter() || !self.voters.counts(&self.me) {
            self.depart();
        }
    }

    pub(crate) fn depart(&mut self) {
        self.members.change(&self.me, |member| member.state = State::Left);
        self.announce_end(State::Left);
        self.end();
    }

    pub(crate) fn stop(&mut self) {
        if self.voters.exist() {
            self.announce_end(State::Restarting);
        }
        self.end();
    }

    /// Sends this node's last state to all voters and peers.
    fn announce_end(&mut self, state: State) {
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

    fn end(&mut self) {
        self.phase = Phase::Ended;
        self.effects.push(Effect::Left);
    }

    /// Whether an operator may make these nodes the voters: core members that this node knows, and
    /// this node among them.
    pub fn may_force_voters(&self, keys: &SortedSet<NodeKey>) -> bool {
        let is_core = |key| self.members.get(key).is_some_and(|member| member.is_core);
        self.voters.exist()
            && keys.len() <= VOTERS_MAX
            && keys.contains(&self.me)
            && keys.iter().all(is_core)
    }

    /// Sets the voters without a quorum, after more than half of them were lost for good.
    pub(crate) fn force_voters(&mut self, keys: SortedSet<NodeKey>) {
        if !self.may_force_voters(&keys) {
            return;
        }
        let jump = FORCED_EPOCHS + self.random.next() % FORCED_EPOCHS;
        let epoch = self.voters.epoch() + jump;
        self.set_forgotten(false);
        self.notice(Notice::VotersForced { epoch });
        self.effects.push(Effect::VotersForced { before: self.voters.epoch(), is_own: true });
        self.adopt_voters(KnownVoters {
            cluster: self.voters.known().cluster,
            current: Voters { epoch, keys },
            previous: None,
        });
    }
}
