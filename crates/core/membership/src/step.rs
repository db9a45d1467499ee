//! Entry point of the membership state machine, which dispatches inputs, messages and timers.

use conduct_model::{NodeKey, Time, TimeSpan};

use crate::members::Failures;
use crate::membership::{
    AfterWrite, Boot, Continuation, Effect, Input, Membership, Notice, Phase, QuarantineReason,
    Settings,
};
use crate::messages::{Body, Delivery, Header, IndirectAck, Message, State, tag};
use crate::random::Random;

impl Membership {
    pub fn new(
        settings: &Settings,
        boot: Boot,
        now: Time,
        effects: &mut Vec<Effect>,
    ) -> Membership {
        let mut membership = Membership {
            me: settings.key,
            timing: settings.timing,
            seeds: settings.seeds.clone(),
            writes: Default::default(),
            update_bytes_max: settings.update_bytes_max,
            random: Random::new(settings.random_seed),
            now,
            effects: std::mem::take(effects),
            wake_at: None,
            timers: Default::default(),
            notices: Vec::new(),
            phase: Phase::Terminated,
            admission: Default::default(),
            members: Default::default(),
            removed: Default::default(),
            failures: Default::default(),
            updates: Default::default(),
            peers: Default::default(),
            links: Default::default(),
            detector: Default::default(),
            quorum: Default::default(),
            voters: Default::default(),
            ballots: Default::default(),
            agents: Default::default(),
        };

        match boot {
            Boot::Disk { records, writes, is_incomplete } => {
                membership.set_disk_writes(writes);
                membership.start_from_disk(records, settings, is_incomplete);
            }
            Boot::Settled(members) => membership.start_settled(members),
        }

        membership.arm_timer();
        std::mem::swap(&mut membership.effects, effects);
        membership
    }

    /// Handles one input and appends the resulting effects, which the caller must execute, to
    /// `effects`.
    pub fn step(&mut self, now: Time, input: Input, effects: &mut Vec<Effect>) {
        std::mem::swap(&mut self.effects, effects);
        self.now = self.now.max(now);
        self.detect_pause();
        self.handle_input(input);
        if self.wake_at.is_none_or(|at| at <= self.now) {
            self.handle_timers();
        }
        self.handle_own_ballots();
        self.arm_timer();
        std::mem::swap(&mut self.effects, effects);
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            _ if self.phase == Phase::Terminated => {}
            Input::Timer => {}
            Input::Message { from, message } => self.handle_message(from, message),
            Input::AgentMessage { from, message } => self.handle_agent_message(from, message),
            Input::Link { peer, change } => self.handle_link_change(peer, change),
            Input::Written(AfterWrite(then)) => match then {
                Continuation::BeginGeneration => self.begin_generation(),
                Continuation::SendVoters { epoch } => self.handle_written_voters(epoch),
                Continuation::CastDownVote { member, generation } => {
                    self.cast_down_vote(member, generation);
                }
                Continuation::SendBallot(to, message) => self.send_synced_response(to, *message),
                Continuation::ConfirmDeparture { member, generation } => {
                    self.send(member, Delivery::Stream, Body::DepartureStored { generation });
                }
            },
            Input::StatePulled { attempt, from } => self.handle_pulled_state(attempt, from),
            Input::StateLost => self.set_state_lost(true),
            Input::StateDropped if self.is_quarantined() => self.restart_quarantine_exit(),
            Input::StateDropped => self.quarantine(QuarantineReason::StateDropped),
            Input::Synced { epoch } => self.handle_synced(epoch),
            Input::NeedsLeases(needs) => {
                self.quorum.needs_leases = needs;
                if self.is_member() {
                    self.check_contact();
                }
            }
            Input::Bootstrap => self.bootstrap(),
            Input::Join(seeds) => self.add_seeds(seeds),
            Input::Leave => self.leave(),
            Input::Stop => self.stop(),
            Input::ForceVoters(keys) => self.force_voters(keys),
        }
    }

    // Timers.

    fn handle_timers(&mut self) {
        let now = self.now;
        match self.phase {
            Phase::Terminated | Phase::Starting(_) => return,
            Phase::Joining { next_attempt, .. } => {
                if next_attempt <= now {
                    self.request_admission();
                }
                return;
            }
            Phase::Departing { deadline, .. } if deadline <= now => return self.cancel_departure(),
            Phase::Departing { deadline, next_attempt } => {
                if next_attempt <= now {
                    self.request_departure(deadline);
                }
                return;
            }
            Phase::Leaving { deadline } if deadline <= now => return self.depart(),
            Phase::Member | Phase::Leaving { .. } => {}
        }

        self.advance_probes();
        self.expire_indirect_probes();
        if self.timers.probe <= now {
            self.probe_next_peer();
        }
        if self.timers.probe_missing <= now {
            self.probe_next_missing();
        }

        if self.timers.review_failures <= now {
            self.timers.review_failures = now + self.timing.gossip_interval;
            self.expire_flap_cooldowns();
            if now >= self.detector.grace_until {
                self.review_suspicions();
                self.review_missing();
            }
        }

        self.finish_quorum_check();
        self.check_contact();
        self.try_to_leave_quarantine();

        if self.timers.maintenance <= now {
            self.timers.maintenance = now + self.timing.maintenance_interval;
            self.commit_voters();
            self.propose_desired_voters();
            self.prune_members();
            if let Phase::Leaving { .. } = self.phase {
                self.depart_if_no_voter();
            }
        }

        self.expire_proposal();
        if self.timers.gossip <= now && self.has_gossip() {
            self.gossip();
        }
    }

    /// Returns the earliest timer deadline. Periodic maintenance is not included, because it runs
    /// along with the next probe.
    fn next_timer(&self) -> Time {
        match self.phase {
            Phase::Terminated | Phase::Starting(_) => return Time::NEVER,
            Phase::Joining { next_attempt, .. } | Phase::Departing { next_attempt, .. } => {
                return next_attempt;
            }
            Phase::Member | Phase::Leaving { .. } => {}
        }

        let only_if = |needed: bool, time: Time| if needed { time } else { Time::NEVER };
        let any_missing = self.failures.values().any(|failures| failures.missing.is_some());
        let needs_review = self.failures.values().any(Failures::needs_review);
        let times = [
            self.timers.probe,
            only_if(any_missing, self.timers.probe_missing),
            only_if(needs_review, self.timers.review_failures),
            only_if(self.has_gossip(), self.timers.gossip),
            self.quorum_check_deadline(),
            self.contact_due(),
            self.quarantine_exit_due(),
            self.proposal_deadline(),
            self.next_probe_step(),
        ];
        times.into_iter().min().unwrap_or(Time::NEVER)
    }

    fn arm_timer(&mut self) {
        // Clamp overdue deadlines to now, so that they are not mistaken for a process pause.
        let due = self.next_timer().max(self.now);
        // A timer that has fired must be rearmed, even for the same deadline.
        if self.wake_at != Some(due) || due <= self.now {
            self.wake_at = Some(due);
            if due != Time::NEVER {
                self.effects.push(Effect::Arm(due));
            }
        }
    }

    /// Detects that this process was paused, by checking whether a timer fired late. The node may
    /// have missed messages during the pause, so it marks no peers as suspect for a grace period.
    fn detect_pause(&mut self) {
        let timing = self.timing;
        let lag = self.wake_at.map_or(TimeSpan::ZERO, |at| self.now.since(at));
        if self.wake_at.is_some_and(|at| at <= self.now) {
            self.detector.overload.add_timer(lag, &timing);
        }
        if lag < timing.pause_threshold || !self.is_member() {
            return;
        }

        let grace = timing.probe_interval.times(timing.pause_grace_intervals);
        self.detector.grace_until = self.now + grace;
        self.detector.consecutive_failures = 0;
        self.detector.probes.clear();
        self.cancel_quorum_check();
        self.restart_quarantine_exit();

        for failures in self.failures.values_mut() {
            if let Some(suspicion) = &mut failures.suspicion {
                suspicion.started_at += lag + grace;
                suspicion.deadline += lag + grace;
                suspicion.extended_at = suspicion.extended_at.map(|since| since + lag + grace);
            }
            if let Some(missing) = &mut failures.missing {
                missing.since += lag;
            }
        }

        if lag >= timing.pause_quarantine_threshold {
            self.emit_notice(Notice::Paused(lag));
            self.quarantine(QuarantineReason::Paused);
        }
    }

    // Messages.

    fn handle_message(&mut self, from: NodeKey, message: Message) {
        if from == self.me || !self.may_send() {
            return;
        }

        let Message { header, body } = message;
        if self.is_departing() {
            return self.handle_departure_response(from, &body);
        }
        if self.handle_recovery_gap(from, header.epoch, &body) {
            return;
        }

        // The sender of these messages need not be a member.
        let body = match body {
            Body::Hello { cluster, record, wants_members } => {
                let generation = record.generation;
                self.handle_hello(from, cluster, *record, wants_members);
                if self.members.get(&from).is_some_and(|member| member.generation == generation) {
                    self.handle_sync_state(from, &header);
                }
                return;
            }
            Body::Welcome { voters, join_order } => {
                return self.handle_welcome(from, voters, join_order);
            }
            Body::Rejected { generation, tag, reason } => {
                return self.handle_rejected(from, (generation, tag), reason);
            }
            Body::HelloRequest => return self.send_hello(from),
            Body::YouAreDown { generation } => {
                return self.handle_you_are_down(from, generation, header.epoch);
            }
            Body::YouLostState { generation } if generation == self.generation().number => {
                return self.handle_you_lost_state();
            }
            Body::VotersRequest => return self.send_voters(from),
            Body::Voters(voters) => return self.handle_voters(from, voters),
            Body::Members { records, send_back } => {
                return self.handle_records(from, &records, send_back);
            }
            Body::Departure => return self.store_departure(from, &header),
            Body::DuplicateKey => return self.emit_notice(Notice::DuplicateKey(self.me)),
            body => body,
        };

        if !self.is_member() {
            return self.remember_sender(from);
        }
        if self.is_current_generation(from, &header) {
            self.handle_sender_claim(from, &header);
            self.handle_member_message(from, header, body);
        }
    }

    /// Returns whether a message comes from the sender's current generation. If the generation is
    /// not the one that this node knows, responds with `HelloRequest` and returns `false`. If it
    /// has been declared down, responds with `YouAreDown` and returns `false`.
    pub(crate) fn is_current_generation(&mut self, from: NodeKey, header: &Header) -> bool {
        let generation = header.claim.generation;
        let known = self.members.get(&from).map(|member| member.generation);
        if known.is_none_or(|known| known.number != generation || tag(known) != header.tag) {
            // The sender has restarted, is a clone, or has a stale disk. The address in its `Hello`
            // tells these cases apart.
            self.send(from, Delivery::Datagram, Body::HelloRequest);
            return false;
        }

        let is_down = self.is_declared_down(&from);
        if is_down {
            self.send(from, Delivery::Datagram, Body::YouAreDown { generation });
        }
        !is_down
    }

    /// Updates the sender's member state from its message header. A member's own report takes
    /// precedence over what other nodes report about it.
    pub(crate) fn handle_sender_claim(&mut self, from: NodeKey, header: &Header) {
        self.members.set_last_message(&from, self.now);
        self.handle_sync_state(from, header);
        self.handle_epoch(from, from, header.epoch);

        let Some(known) = self.members.get(&from) else {
            return;
        };
        let known = known.claim();
        let claim = header.claim;
        match claim.state {
            State::Joining | State::Alive | State::Leaving => {}
            // The final message of a leaving node. The body carries the same state.
            State::Left => return,
            _ => return self.report_invalid(from),
        }

        let refutes = claim.incarnation > known.incarnation || known.state == State::Remembered;
        if !refutes && known.state >= State::Suspect {
            return self.notify_suspect(from, known.incarnation);
        }
        if refutes || (claim.incarnation == known.incarnation && claim.state > known.state) {
            self.handle_claim(Some(from), from, claim);
        }
    }

    pub(crate) fn handle_member_message(&mut self, from: NodeKey, header: Header, body: Body) {
        match body {
            Body::Probe { seq, wants_probes, updates } => {
                self.handle_updates(from, &updates);
                self.ack_probe(from, seq, wants_probes);
                self.compare_members(from, header.members_hash);
            }
            Body::Ack { seq, contact, updates } => {
                self.handle_updates(from, &updates);
                self.handle_ack(from, seq, header.epoch, contact);
                self.compare_members(from, header.members_hash);
            }
            Body::ProbeRequest { seq, target } => self.handle_probe_request(from, seq, target),
            Body::IndirectProbe { seq, requester, generation } => {
                self.ack_indirect_probe(from, seq, requester, generation);
            }
            Body::IndirectAck { seq, contact, requester_is_down } => {
                let ack = IndirectAck { header, contact, requester_is_down };
                self.handle_indirect_ack(from, seq, ack);
            }
            Body::IndirectResult { seq, ack } => self.handle_indirect_result(from, seq, ack),
            Body::Gossip(updates) => self.handle_updates(from, &updates),
            Body::QuorumLost => self.check_quorum(),
            Body::YouAreSuspect { incarnation } => self.refute(Some(from), incarnation),
            Body::MembersRequest(members) => self.send_members(from, &members),
            Body::Compare(hashes) => self.handle_compare(from, &hashes),
            Body::DownVotes { pre_votes, votes } => {
                self.handle_down_votes(from, &pre_votes, &votes);
            }
            Body::Ballot(message) => self.handle_ballot(from, message),
            // `handle_message` has handled the others.
            _ => {}
        }
    }
}
