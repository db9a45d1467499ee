//! SWIM-style failure detector, which marks members as suspect, unreachable and finally down. See
//! "Failure detection" in `docs/internals/protocol.md`.
//!
//! An unacknowledged probe is retried, both directly and through three other members. If there is
//! still no ack, the member becomes suspect. It must then show that it is alive before a timeout,
//! or it is marked unreachable. The more members suspect it, the shorter the timeout. Only a quorum
//! of voters can declare a member down.

use conduct_model::{NodeKey, Time, TimeSpan};

use crate::members::{Failures, Member, Missing, OwnVote, Status, Suspicion};
use crate::membership::{
    Continuation, Detector, DiskRecord, Effect, IndirectProbe, Membership, Notice, Probe, ProbeKind,
};
use crate::messages::{
    Body, ContactAge, Delivery, DownVote, Header, IndirectAck, ShortKey, State, tag,
};
use crate::peers::{LinkChange, Peer, ProbeContext, Topic};
use crate::timing::Timing;

/// Maximum number of probes in flight.
const PROBES_MAX: usize = 256;
/// Maximum number of probes in flight on behalf of other members.
const INDIRECT_PROBES_MAX: usize = 256;
/// Upper limit of the local health score. Higher is worse: the score rises when failed probes seem
/// to be this node's own fault. Probe timeouts are multiplied by the score plus one.
const HEALTH_SCORE_MAX: u64 = 8;
/// Highest overload level (gossip slowdown factor) at which a node still probes all peers at once
/// when it suspects a zone outage. Above this level, it skips the extra probes.
const ZONE_PROBES_SLOWDOWN_MAX: u64 = 2;
/// Gossip slowdown factor from which a node retries probes less, and delays declaring members down.
const OVERLOADED_SLOWDOWN_MIN: u64 = 6;
/// A mass failure affects at least this many members, and at least this share of the cluster.
const MASS_FAILURE_MEMBERS_MIN: usize = 3;
const MASS_FAILURE_PERCENT_MIN: usize = 25;
/// Factor by which overload or a mass failure lengthens [`Timing::down_timeout`].
const DOWN_TIMEOUT_FACTOR: u64 = 4;
/// Number of consecutive late probe acks after which the node warns that the network is too slow
/// for the configured timeouts.
const LATE_ACKS_MAX: u32 = 20;
/// Maximum number of members that are recorded as having failed to reach one suspect.
const REPORTERS_MAX: usize = 3;
/// Number of times that a member may wrongly report others as suspect within
/// [`FALSE_SUSPICION_WINDOW`]. After that, its reports are ignored for the rest of the window.
const FALSE_SUSPICIONS_MAX: u32 = 8;
const FALSE_SUSPICION_WINDOW: TimeSpan = TimeSpan::secs(10);
/// How long to wait for a second member to confirm a reported node failure, before asking a voter
/// for confirmation.
const CONFIRMATION_TIMEOUT: TimeSpan = TimeSpan::millis(200);
/// Time between the final probe of a suspect member and marking it unreachable. That probe is sent
/// over a reliable stream.
const LAST_PROBE_LEAD_TIME: TimeSpan = TimeSpan::millis(600);
/// Maximum number of votes in one message, chosen so that it fits in a datagram. Each vote is for
/// declaring one member down. A message can carry the same number of pre-votes in addition.
const VOTES_PER_MESSAGE: usize = 32;
/// Maximum number of vote messages sent to one voter in a batch.
const VOTE_MESSAGES_MAX: usize = 16;

impl Detector {
    fn probe(&mut self, seq: u16) -> Option<&mut Probe> {
        self.probes.iter_mut().find(|probe| probe.seq == seq)
    }

    fn remove_probe(&mut self, seq: u16) -> Option<Probe> {
        let index = self.probes.iter().position(|probe| probe.seq == seq)?;
        Some(self.probes.swap_remove(index))
    }

    pub(crate) fn is_probing(&self, target: &NodeKey, kind: ProbeKind) -> bool {
        let mut probes = self.probes.iter();
        probes.any(|probe| probe.target == *target && probe.kind == kind)
    }

    fn next_seq(&mut self) -> u16 {
        self.last_seq = self.last_seq.wrapping_add(1);
        self.last_seq
    }

    /// Raises the local health score (higher is worse), which lengthens probe timeouts. Called when
    /// this node itself may have caused a probe to fail.
    pub(crate) fn raise_health_score(&mut self) {
        self.health_score = (self.health_score + 1).min(HEALTH_SCORE_MAX);
    }

    /// Records the latency of a probe ack. Returns whether the network is too slow for the
    /// configured timeouts.
    fn record_ack(&mut self, latency: TimeSpan, timeout_factor: u64, timing: &Timing) -> bool {
        self.consecutive_failures = 0;
        let is_in_time = latency <= timing.probe_timeout.times(timeout_factor);
        self.health_score = self.health_score.saturating_sub(u64::from(is_in_time));

        // Ignore the timeout factor: a late ack indicates a slow network even if this node was
        // willing to wait for it.
        self.consecutive_late_acks =
            if latency <= timing.probe_timeout { 0 } else { self.consecutive_late_acks + 1 };

        let is_slow = self.consecutive_late_acks == LATE_ACKS_MAX;
        if is_slow {
            self.consecutive_late_acks = 0;
        }
        is_slow
    }
}

/// A voter's response when asked to wait for a member's daemon to restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestartResponse {
    Waits,
    /// This node does not promise to wait for the restarting member before voting to declare it
    /// down. Either it is about to cast that vote, or it cannot vote in the requested epoch.
    Abstains,
    /// This voter will not wait for the member to restart, because the member is already down or
    /// this voter has voted to declare it down.
    Down,
}

impl Membership {
    // Probes.

    pub(crate) fn choose_peers(&mut self) {
        let mut wanted = self.voters.all();
        let interval = self.timing.probe_interval;
        self.peers.choose(self.now, &self.members, &self.me, &wanted, interval, &mut self.random);

        wanted.remove(&self.me);
        wanted.extend(self.peers.iter().filter(|peer| peer.is_chosen).map(|peer| peer.key));
        let (connect, disconnect) = self.links.set_wanted(&wanted, self.now);
        self.effects.extend(connect.into_iter().map(Effect::Connect));
        self.effects.extend(disconnect.into_iter().map(Effect::Disconnect));
    }

    /// Probes the next peer. Called once per probe interval.
    pub(crate) fn probe_next_peer(&mut self) {
        let now = self.now;
        let interval = self.timing.probe_interval;
        self.timers.probe = self.timers.probe.max(now.before(interval)) + interval;
        if self.peers.is_stale {
            self.choose_peers();
        }

        let context = ProbeContext {
            now,
            is_voter: self.is_voter(),
            contact: self.quorum.contact,
            timing: &self.timing,
            members: &self.members,
        };
        if let Some(peer) = self.peers.next_to_probe(context) {
            self.begin_probe(peer.key, ProbeKind::Regular, self.timeout_factor(), peer.is_chosen);
        }
    }

    fn is_overloaded(&self) -> bool {
        self.slowdown() >= OVERLOADED_SLOWDOWN_MIN
    }

    fn timeout_factor(&self) -> u64 {
        self.overload_factor() + self.detector.health_score
    }

    /// Probes the next unresponsive member in round-robin order, so that the cluster reconnects
    /// after a network partition heals.
    pub(crate) fn probe_next_missing(&mut self) {
        let missing = self.failures.iter().filter(|(_, failures)| failures.missing.is_some());
        let mut missing = missing.map(|(key, _)| *key);
        let Some(first) = missing.next() else {
            return;
        };

        let is_after_last = |key: &NodeKey| Some(*key) > self.detector.last_missing;
        let next = if is_after_last(&first) {
            first
        } else {
            missing.find(is_after_last).unwrap_or(first)
        };

        self.timers.probe_missing =
            self.now + self.timing.missing_probe_interval.times(self.overload_factor());
        self.detector.last_missing = Some(next);
        // Handshakes from the whole cluster would keep a starved member from ever catching up.
        let is_essential = self.is_voter() || self.voters.is_current_or_previous(&next);
        if is_essential || self.links.is_up(&next) || !self.is_overloaded() {
            self.probe(next, ProbeKind::Missing);
        }
    }

    pub(crate) fn probe(&mut self, target: NodeKey, kind: ProbeKind) {
        self.begin_probe(target, kind, self.overload_factor(), false);
    }

    fn begin_probe(
        &mut self,
        target: NodeKey,
        kind: ProbeKind,
        timeout_factor: u64,
        wants_probes: bool,
    ) {
        if self.detector.probes.len() == PROBES_MAX {
            self.detector.probes.remove(0);
        }

        let seq = self.detector.next_seq();
        self.detector.probes.push(Probe {
            seq,
            target,
            kind,
            sent_at: self.now,
            next_step: self.now,
            steps: 0,
            timeout_factor,
            wants_probes,
            relays: Vec::new(),
            relay_results: 0,
            reporters: Vec::new(),
        });
        self.advance_probe(seq);
    }

    pub(crate) fn next_probe_step(&self) -> Time {
        let probes = self.detector.probes.iter().map(|probe| probe.next_step);
        let indirect_probes = self.detector.indirect_probes.iter().map(|probe| probe.deadline);
        probes.chain(indirect_probes).min().unwrap_or(Time::NEVER)
    }

    pub(crate) fn advance_probes(&mut self) {
        let now = self.now;
        let is_due = |probe: &&Probe| probe.next_step <= now;
        while let Some(seq) = self.detector.probes.iter().find(is_due).map(|probe| probe.seq) {
            self.advance_probe(seq);
        }
    }

    /// Advances an in-flight probe to its next stage, such as a resend or a timeout. The stages
    /// depend on the probe's purpose, and the last stage removes the probe.
    fn advance_probe(&mut self, seq: u16) {
        let now = self.now;
        let timing = self.timing;
        let overload_factor = self.overload_factor();
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };

        let step = probe.steps;
        probe.steps += 1;
        let target = probe.target;
        let sent_at = probe.sent_at;
        let factor = probe.timeout_factor;
        let late_ack_deadline =
            sent_at.max(probe.next_step) + timing.late_ack_window.times(overload_factor);

        match probe.kind {
            ProbeKind::Regular if step <= timing.resends => {
                probe.next_step = match step {
                    0 => sent_at + timing.ack_timeout.times(factor),
                    step if step < timing.resends => now + timing.resend_interval.times(factor),
                    _ => sent_at + timing.probe_timeout.times(factor),
                };
                let is_connected = self.links.is_up(&target);
                // Under overload, the ack is probably just late.
                if is_connected && (step <= 1 || !self.is_overloaded()) {
                    self.send_probe(seq, Delivery::Datagram);
                }
                // Other members may still be connected to the target even if this node is not.
                if step == 1 || (step == 0 && !is_connected) {
                    self.request_indirect_probes(seq);
                }
                if step == 2 {
                    self.effects.push(Effect::CheckPort(target));
                }
            }
            ProbeKind::Regular if step == timing.resends + 1 => {
                probe.next_step = late_ack_deadline;
                self.handle_failed_probe(seq);
            }
            ProbeKind::Suspect if step == 0 => {
                probe.next_step = late_ack_deadline;
                self.send_probe(seq, Delivery::Stream);
            }
            ProbeKind::Missing if step == 0 => {
                probe.next_step = late_ack_deadline;
                self.send_probe(seq, Delivery::Datagram);
            }
            ProbeKind::ClosedPort if step < timing.closed_port_probes => {
                probe.next_step = now + timing.closed_port_probe_interval;
                self.send_probe(seq, Delivery::Datagram);
            }
            ProbeKind::Quorum if step == 0 => {
                probe.next_step = sent_at + timing.quorum_check_resend_delay.times(factor);
                self.send_probe(seq, Delivery::Datagram);
            }
            ProbeKind::Quorum if step == 1 => {
                probe.next_step = sent_at + timing.quorum_check_timeout.times(factor);
                self.send_probe(seq, Delivery::Datagram);
                self.send_probe(seq, Delivery::Stream);
                let relays = self.sample_responsive_voters();
                self.send_probe_requests(seq, relays);
            }
            kind => {
                self.detector.remove_probe(seq);
                if kind == ProbeKind::ClosedPort && now >= self.detector.grace_until {
                    self.mark_restarting(target);
                }
            }
        }
    }

    fn send_probe(&mut self, seq: u16, delivery: Delivery) {
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };

        let target = probe.target;
        let wants_probes = probe.wants_probes;
        let state = self.members.get(&target).map_or(State::Remembered, |member| member.state);
        // Do not waste retransmissions of updates on a member that may have failed.
        let updates = if state.is_live() && state != State::Suspect {
            self.take_updates(&target)
        } else {
            Vec::new()
        };
        self.send(target, delivery, Body::Probe { seq, wants_probes, updates });
    }

    /// Marks a member as suspect after a probe of it timed out. Timeouts are ignored while the
    /// connection is being established, and shortly after this process was paused.
    fn handle_failed_probe(&mut self, seq: u16) {
        let now = self.now;
        let timeout = self.timing.connect_timeout;
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };

        let target = probe.target;
        let relay_failures = probe.relay_results;
        let reporters = probe.reporters.clone();
        let is_connecting = self.links.is_connecting_within(&target, now, timeout);
        if is_connecting || now < self.detector.grace_until {
            return;
        }

        if relay_failures == 0 {
            self.detector.raise_health_score();
        }
        self.detector.consecutive_failures += 1;
        // A check that succeeded before these failures began says nothing about them.
        if self.detector.consecutive_failures == 2 && self.slowdown() <= ZONE_PROBES_SLOWDOWN_MAX {
            self.quorum.unquarantined_check_at = None;
        }
        if self.detector.consecutive_failures >= 2 {
            self.check_quorum();
        }

        // Members that have just started know the target only from their disk, and never confirm a
        // suspicion. Their failed probes on this node's behalf take the place of that.
        if relay_failures >= self.timing.confirmations && self.is_own_suspect(&target) {
            self.shorten_suspicions(|key| *key == target);
        }

        let suspects = self.own_suspect_count();
        for reporter in [self.me].into_iter().chain(reporters) {
            self.suspect(target, reporter);
        }
        match (suspects, self.own_suspect_count()) {
            _ if self.slowdown() > ZONE_PROBES_SLOWDOWN_MAX => {}
            (0, 1) if self.voters.is_current_or_previous(&target) => {
                self.probe_other_peers(|peer| peer.is_voter);
            }
            (1, 2) => self.probe_other_peers(|_| true),
            _ => {}
        }
        self.shorten_unconfirmable_suspicions();
    }

    /// Shortens suspicion timeouts to the minimum if too few members are left to confirm a failure.
    /// A timeout normally shrinks as other members confirm the failure, but those confirmations
    /// would never arrive. Members that are suspect themselves are not counted.
    fn shorten_unconfirmable_suspicions(&mut self) {
        if self.members.live_count() <= self.own_suspect_count() + self.timing.confirmations {
            self.shorten_suspicions(|_| true);
        }
    }

    fn shorten_suspicions(&mut self, is_selected: impl Fn(&NodeKey) -> bool) {
        let shortest =
            suspicion_timeout(&self.timing, self.members.live_count(), self.timing.confirmations);
        let selected = self.failures.iter_mut().filter(|(key, _)| is_selected(key));
        for suspicion in selected
            .filter_map(|(_, failures)| failures.suspicion.as_mut())
            .filter(|suspicion| suspicion.own_probe_failed && suspicion.extended_at.is_none())
        {
            suspicion.deadline = suspicion.deadline.min(suspicion.started_at + shortest);
        }
    }

    /// Returns whether a member is suspect and has failed a probe from this node.
    pub(crate) fn is_own_suspect(&self, key: &NodeKey) -> bool {
        let suspicion = self.failures.get(key).and_then(|failures| failures.suspicion.as_ref());
        suspicion.is_some_and(|suspicion| suspicion.own_probe_failed)
    }

    fn own_suspect_count(&self) -> usize {
        self.failures.keys().filter(|key| self.is_own_suspect(key)).count()
    }

    /// Immediately probes all peers that match `is_wanted`, to detect a rack or zone outage
    /// quickly. When two peers fail together, all peers are probed. When one voter fails, only the
    /// other voters are probed, which is cheap because there are few.
    fn probe_other_peers(&mut self, is_wanted: fn(&Peer) -> bool) {
        let is_unchecked = |key: &NodeKey| {
            self.members.is_live(key)
                && !self.detector.is_probing(key, ProbeKind::Regular)
                && !self.is_own_suspect(key)
        };
        let peers = self.peers.iter().filter(|peer| is_wanted(peer) && is_unchecked(&peer.key));
        for peer in peers.copied().collect::<Vec<_>>() {
            self.begin_probe(peer.key, ProbeKind::Regular, self.timeout_factor(), peer.is_chosen);
        }
    }

    pub(crate) fn ack_probe(&mut self, from: NodeKey, seq: u16, wants_probes: bool) {
        if wants_probes {
            self.peers.set_chosen_by(from, self.now);
        }
        let contact = self.contact_age();
        let updates = self.take_updates(&from);
        self.send(from, Delivery::Datagram, Body::Ack { seq, contact, updates });
    }

    pub(crate) fn handle_ack(&mut self, from: NodeKey, seq: u16, epoch: u64, contact: ContactAge) {
        if self.detector.probe(seq).is_some_and(|probe| probe.target == from) {
            self.complete_probe(seq, epoch, contact);
        }
    }

    /// Completes a probe that the target has acknowledged, directly or through a relay.
    fn complete_probe(&mut self, seq: u16, epoch: u64, contact: ContactAge) {
        let Some(probe) = self.detector.remove_probe(seq) else {
            return;
        };

        let latency = self.now.since(probe.sent_at);
        self.reset_refutations_without_ack(&probe.target);
        if probe.kind == ProbeKind::Regular {
            // The resend delay grows with the slowdown. Counting it as latency would let packet
            // loss raise the slowdown in a feedback loop.
            let delay =
                if probe.steps > 1 { latency.min(self.timing.ack_timeout) } else { latency };
            if self.is_core(&probe.target) {
                self.detector.overload.add_ack(probe.target, delay, &self.timing);
            } else {
                self.detector.overload.add_agent_ack(probe.target, delay, &self.timing);
            }
            if self.detector.record_ack(latency, probe.timeout_factor, &self.timing) {
                self.emit_notice(Notice::SlowNetwork);
            }
        }

        // A node that has lost its state may belong to the newer voter set, so it must fetch that
        // set first.
        if self.quorum.has_lost_state && epoch > self.voters.epoch() {
            return;
        }

        self.handle_voter_ack(&probe.target, probe.sent_at, epoch, contact);
        if probe.kind == ProbeKind::Quorum {
            self.count_in_quorum_check(probe.target, probe.sent_at);
        }
    }

    // Indirect probes.

    /// Asks other core nodes to probe an unresponsive member on this node's behalf. Prefers voters,
    /// because every node is connected to them. Agents are excluded because they could forge an
    /// ack.
    fn request_indirect_probes(&mut self, seq: u16) {
        let Some(probe) = self.detector.probe(seq).filter(|probe| probe.relays.is_empty()) else {
            return;
        };

        let target = probe.target;
        let count = if self.is_overloaded() { 1 } else { self.timing.relays };
        let candidates = |is_voter: bool| -> Vec<NodeKey> {
            let peers = self.peers.iter().filter(|peer| peer.is_voter == is_voter);
            let is_eligible = |key: &NodeKey| {
                *key != target
                    && self.is_core(key)
                    && self.members.is_live(key)
                    && self.links.is_up(key)
            };
            peers.map(|peer| peer.key).filter(is_eligible).collect()
        };

        let mut relays = candidates(true);
        let mut others = candidates(false);
        self.random.sample(&mut relays, count);
        self.random.sample(&mut others, count - relays.len());
        relays.extend(others);
        self.send_probe_requests(seq, relays);
    }

    fn send_probe_requests(&mut self, seq: u16, relays: Vec<NodeKey>) {
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };
        probe.relays.clone_from(&relays);
        let target = ShortKey::of(&probe.target);
        for relay in relays {
            self.send(relay, Delivery::Datagram, Body::ProbeRequest { seq, target });
        }
    }

    pub(crate) fn handle_probe_request(
        &mut self,
        requester: NodeKey,
        requester_seq: u16,
        target: ShortKey,
    ) {
        let target = self.members.find(target).map(|member| member.key);
        let has_capacity = self.detector.indirect_probes.len() < INDIRECT_PROBES_MAX;
        let Some(target) = target.filter(|key| *key != self.me && has_capacity) else {
            return;
        };

        let seq = self.detector.next_seq();
        let deadline = self.now + self.timing.relay_timeout;
        let probe = IndirectProbe { seq, target, requester, requester_seq, deadline };
        self.detector.indirect_probes.push(probe);

        let generation = self.members.get(&requester).map_or(0, |member| member.generation.number);
        let requester = ShortKey::of(&requester);
        let body = Body::IndirectProbe { seq, requester, generation };
        self.send(target, Delivery::Datagram, body);
    }

    pub(crate) fn ack_indirect_probe(
        &mut self,
        relay: NodeKey,
        seq: u16,
        requester: ShortKey,
        generation: u64,
    ) {
        let requester_is_down = self.members.find(requester).is_some_and(|member| {
            let known = member.generation.number;
            known > generation || (known == generation && self.is_declared_down(&member.key))
        });
        let body = Body::IndirectAck { seq, contact: self.contact_age(), requester_is_down };
        self.send(relay, Delivery::Datagram, body);
    }

    pub(crate) fn handle_indirect_ack(&mut self, from: NodeKey, seq: u16, ack: IndirectAck) {
        let mut probes = self.detector.indirect_probes.iter();
        if let Some(index) = probes.position(|probe| probe.seq == seq && probe.target == from) {
            self.finish_indirect_probe(index, Some(ack));
        }
    }

    /// Handles timeouts of the probes that this node sent on behalf of other members, and notifies
    /// each requester. The notification is useful even though the probe failed: it shows the
    /// requester that its own network connection works.
    pub(crate) fn expire_indirect_probes(&mut self) {
        let now = self.now;
        let is_expired = |probe: &IndirectProbe| probe.deadline <= now;
        while let Some(index) = self.detector.indirect_probes.iter().position(is_expired) {
            self.finish_indirect_probe(index, None);
        }
    }

    fn finish_indirect_probe(&mut self, index: usize, ack: Option<IndirectAck>) {
        let probe = self.detector.indirect_probes.swap_remove(index);
        let body = Body::IndirectResult { seq: probe.requester_seq, ack };
        self.send(probe.requester, Delivery::Datagram, body);
    }

    pub(crate) fn handle_indirect_result(
        &mut self,
        relay: NodeKey,
        seq: u16,
        ack: Option<IndirectAck>,
    ) {
        let probe = self.detector.probe(seq).filter(|probe| probe.relays.contains(&relay));
        let Some(probe) = probe else {
            return;
        };

        probe.relay_results += 1;
        let target = probe.target;
        let (Some(ack), Some(member)) = (ack, self.members.get(&target)) else {
            return;
        };

        let Header { mut claim, tag: generation_tag, epoch, .. } = ack.header;
        if claim.generation != member.generation.number || generation_tag != tag(member.generation)
        {
            return;
        }

        if claim.incarnation > member.incarnation && claim.state.is_live() {
            claim.state = claim.state.min(State::Leaving);
            self.handle_claim(Some(relay), target, claim);
        }

        if ack.requester_is_down {
            self.handle_vote_against_self(target);
            self.detector.remove_probe(seq);
            return;
        }

        self.handle_sync_state(target, &ack.header);
        self.handle_epoch(relay, target, epoch);
        self.complete_probe(seq, epoch, ack.contact);
    }

    // Suspicion.

    /// Marks the member `key` as suspect after `reporter` failed to reach it. If the member is
    /// already suspect, records that `reporter` confirms the suspicion.
    pub(crate) fn suspect(&mut self, key: NodeKey, reporter: NodeKey) {
        let now = self.now;
        let is_own = reporter == self.me;
        let live_count = self.members.live_count();
        let Some(member) = self.members.get(&key).filter(|member| member.state.is_live()) else {
            return;
        };
        if key == self.me || (!is_own && self.is_unreliable(&reporter)) {
            return;
        }

        let previous_state = member.state;
        let claim = member.claim();
        let failures = self.failures.entry(key).or_default();
        let is_new = failures.suspicion.is_none();
        let suspicion = failures.suspicion.get_or_insert_with(|| Suspicion {
            previous_state,
            started_at: now,
            deadline: Time::NEVER,
            ..Suspicion::default()
        });

        let is_new_reporter =
            suspicion.reporters.len() < REPORTERS_MAX && !suspicion.reporters.contains(&reporter);
        if is_new_reporter {
            suspicion.reporters.push(reporter);
        }
        let is_first_own = is_own && !suspicion.own_probe_failed;
        if !is_new_reporter && !is_first_own {
            return;
        }

        suspicion.own_probe_failed |= is_own;
        let own_probe_failed = suspicion.own_probe_failed;
        let mut confirmations = suspicion.reporters.len().saturating_sub(1);
        // Agents do not learn of suspicions, so they may never confirm one.
        let mut cores = self.members.iter().filter(|other| other.is_core && other.state.is_live());
        if confirmations > 0
            && cores.all(|core| core.key == key || suspicion.reporters.contains(&core.key))
        {
            confirmations = self.timing.confirmations;
        }
        // A confirmation never postpones the verdict, even if the cluster has grown meanwhile.
        let timeout = suspicion_timeout(&self.timing, live_count, confirmations);
        suspicion.deadline = suspicion.deadline.min(suspicion.started_at + timeout);

        if is_new {
            self.apply_claim(key, claim.with(State::Suspect));
        }
        if is_new_reporter {
            self.updates.add(Topic::Suspicion { member: key, reporter });
        }

        if is_first_own {
            self.restart_flap_cooldown(&key);
            self.probe(key, ProbeKind::Suspect);
            if !self.local_member().is_core {
                self.report_suspect_to_voters(key);
            }
        } else if !own_probe_failed {
            self.peers.probe_soon(key);
        }
    }

    fn is_unreliable(&self, reporter: &NodeKey) -> bool {
        let false_suspicions =
            self.failures.get(reporter).and_then(|failures| failures.false_suspicions);
        false_suspicions.is_some_and(|(since, count)| {
            count >= FALSE_SUSPICIONS_MAX && self.now.since(since) < FALSE_SUSPICION_WINDOW
        })
    }

    /// Stops suspecting that a member has failed. If the member proved to be alive, increments the
    /// false report count of each node that reported the failure.
    pub(crate) fn clear_suspicion(&mut self, key: &NodeKey, is_refuted: bool) {
        let failures = self.failures.get_mut(key);
        let Some(suspicion) = failures.and_then(|failures| failures.suspicion.take()) else {
            return;
        };
        if is_refuted && suspicion.own_probe_failed {
            self.count_refutation_without_ack(*key);
        }

        for reporter in suspicion.reporters {
            if !is_refuted || reporter == self.me {
                continue;
            }
            let false_suspicions = &mut self.failures.entry(reporter).or_default().false_suspicions;
            let (since, count) = false_suspicions.get_or_insert((self.now, 0));
            if self.now.since(*since) >= FALSE_SUSPICION_WINDOW {
                *since = self.now;
                *count = 0;
            }
            *count += 1;
            if *count == FALSE_SUSPICIONS_MAX {
                self.report_invalid(reporter);
            }
        }
    }

    pub(crate) fn review_suspicions(&mut self) {
        let suspects = self.failures.iter().filter(|(_, failures)| failures.suspicion.is_some());
        for key in suspects.map(|(key, _)| *key).collect::<Vec<NodeKey>>() {
            self.review_suspicion(key);
        }
    }

    /// Decides a suspect member's state once the suspicion has timed out. The member becomes
    /// unreachable if it also failed a probe from this node. Otherwise it returns to its previous
    /// state.
    fn review_suspicion(&mut self, key: NodeKey) {
        let now = self.now;
        let timing = self.timing;
        let longest = suspicion_timeout(&timing, self.members.live_count(), 0);
        let failures = self.failures.get_mut(&key);
        let suspicion = failures.and_then(|failures| failures.suspicion.as_mut());
        let (Some(suspicion), Some(member)) = (suspicion, self.members.get(&key)) else {
            return;
        };

        let claim = member.claim();
        let deadline = if suspicion.own_probe_failed {
            suspicion.deadline
        } else {
            suspicion.started_at + longest.times(2)
        };

        if let Some((reporter, requested_at)) = &mut suspicion.unconfirmed
            && now < deadline
            && now.since(*requested_at) >= CONFIRMATION_TIMEOUT
        {
            *requested_at = now;
            let reporter = *reporter;
            return self.request_confirmation(key, reporter);
        }

        if !suspicion.own_probe_failed {
            if now >= deadline {
                let previous_state = suspicion.previous_state;
                self.failures.entry(key).or_default().suspicion = None;
                self.apply_claim(key, claim.with(previous_state));
            }
            return;
        }

        if now < suspicion.deadline {
            if !suspicion.last_probe_sent && suspicion.deadline <= now + LAST_PROBE_LEAD_TIME {
                suspicion.last_probe_sent = true;
                self.probe(key, ProbeKind::Suspect);
            }
            return;
        }

        if member.was_active_within(now, timing.active_window)
            && now.since(*suspicion.extended_at.get_or_insert(now)) < timing.refute_timeout
        {
            suspicion.deadline = now + timing.probe_interval;
            return self.notify_suspect(key, claim.incarnation);
        }

        self.apply_claim(key, claim.with(State::Unreachable));
    }

    /// Notifies a member that it is suspected, so that it can refute the suspicion.
    ///
    /// Repetitions are rate limited. If two nodes suspect each other, each notification causes both a
    /// refutation and another notification. The flood would delay their probes permanently.
    pub(crate) fn notify_suspect(&mut self, key: NodeKey, incarnation: u32) {
        let last = &mut self.failures.entry(key).or_default().last_notification;
        let is_recent = |at| self.now.since(at) < self.timing.gossip_interval;
        if last.is_some_and(|(notified, at)| notified == incarnation && is_recent(at)) {
            return;
        }

        *last = Some((incarnation, self.now));
        self.send(key, Delivery::Datagram, Body::YouAreSuspect { incarnation });
    }

    /// Asks a random voter for the state of `member`, to confirm a failure that only `reporter` has
    /// reported.
    fn request_confirmation(&mut self, member: NodeKey, reporter: NodeKey) {
        let mut voters = self.other_voters();
        voters.retain(|key| *key != member && *key != reporter && self.links.is_up(key));
        self.random.sample(&mut voters, 1);
        if let Some(voter) = voters.pop() {
            let members = vec![ShortKey::of(&member)];
            self.send(voter, Delivery::Datagram, Body::MembersRequest(members));
        }
    }

    // Connections and closed ports.

    pub(crate) fn handle_link_change(&mut self, peer: NodeKey, change: LinkChange) {
        self.links.apply_change(peer, change, self.now);
        match change {
            // A new connection is a chance to join, or to find a missing member again.
            LinkChange::Connected if self.is_joining() || self.lacks_members() => {
                self.send_hello(peer);
            }
            LinkChange::Connected => {
                let is_missing = self.missing(&peer).is_some();
                if self.is_member()
                    && is_missing
                    && !self.detector.is_probing(&peer, ProbeKind::Missing)
                {
                    self.probe(peer, ProbeKind::Missing);
                }
            }
            // A node cannot probe until it is admitted, but it can already route requests to the
            // member's instances. Only the local status changes, so nothing is gossiped.
            LinkChange::PortClosed if self.is_joining() && self.is_only_remembered(&peer) => {
                self.change_status(peer, Status::Restarting);
            }
            // The report may be wrong, so confirm it with a few probes.
            LinkChange::PortClosed => {
                if self.is_member()
                    && peer != self.me
                    && self.may_be_restarting(&peer)
                    && !self.detector.is_probing(&peer, ProbeKind::ClosedPort)
                {
                    self.probe(peer, ProbeKind::ClosedPort);
                }
            }
            LinkChange::Connecting | LinkChange::Lost => {}
        }
    }

    fn may_be_restarting(&self, key: &NodeKey) -> bool {
        let is_known = self.missing(key).is_some_and(|missing| missing.port_closed.is_some());
        !is_known && self.members.get(key).is_some_and(|member| !member.state.is_final())
    }

    /// Marks a member as restarting, which gives its daemon a grace period before a quorum may
    /// declare it down.
    fn mark_restarting(&mut self, key: NodeKey) {
        if let Some(member) = self.members.get(&key)
            && self.may_be_restarting(&key)
        {
            self.apply_claim(key, member.claim().with(State::Restarting));
        }
    }

    /// Handles a member's request for more time to restart its daemon. If this voter agrees, it
    /// resets its timeout for declaring the member down. `epoch` identifies the voter set that the
    /// request was sent to.
    ///
    /// For the member, agreement counts like a probe ack. Agreement from a quorum proves that the
    /// member had not been declared down at the time of the request, so it may renew its instances'
    /// leases.
    pub fn await_restart(&mut self, now: Time, key: &NodeKey, epoch: u64) -> RestartResponse {
        if self.is_declared_down(key) {
            return RestartResponse::Down;
        }

        let can_respond =
            !self.abstains(&self.me) && self.is_voter() && self.voters.epoch() == epoch;
        if !can_respond || self.members.get(key).is_none() {
            return RestartResponse::Abstains;
        }

        match self.failures.get_mut(key) {
            Some(failures) if failures.own_vote != OwnVote::None => {
                return RestartResponse::Abstains;
            }
            Some(Failures { missing: Some(missing), pre_votes, .. }) => {
                missing.port_closed = Some(now);
                pre_votes.remove(&self.me);
            }
            _ => {}
        }
        RestartResponse::Waits
    }

    pub(crate) fn missing(&self, key: &NodeKey) -> Option<Missing> {
        self.failures.get(key)?.missing
    }

    // Declaring members down. A vote is final, so a voter first sends a pre-vote, and votes only
    // while a quorum has matching pre-votes. A member that recovers at that moment may still get a
    // minority of votes. Those voters never accept its generation again, so the others follow after
    // a delay and the member starts a new generation.

    pub(crate) fn review_missing(&mut self) {
        if !self.is_voter() {
            return;
        }

        if self.is_overloaded() {
            self.detector.overloaded_until = self.now + self.timing.down_timeout;
        }
        let timeout = self.down_timeout();
        let missing = self.failures.keys().filter(|key| self.may_be_declared_down(key, timeout));
        let missing: Vec<NodeKey> = missing.copied().collect();
        let mut is_new = false;
        for key in &missing {
            let pre_votes = &mut self.failures.entry(*key).or_default().pre_votes;
            is_new |= pre_votes.insert(self.me, self.now).is_none();
        }

        let mut failures = self.failures.values();
        let has_voted = failures.any(|failures| matches!(failures.own_vote, OwnVote::Cast(_)));
        let should_resend =
            self.now >= self.timers.repeat_votes && (has_voted || !missing.is_empty());
        if is_new || should_resend {
            self.send_down_votes(&missing);
        }

        for key in missing {
            self.vote_down_with_quorum(key);
        }
    }

    /// Returns how long a member must be unreachable before this node votes to declare it down. If
    /// many look dead at once, or this node is overloaded, they are more likely to be alive, and
    /// replacing their instances would add to the load.
    fn down_timeout(&self) -> TimeSpan {
        let members = self.failures.keys().filter_map(|key| self.members.get(key));
        let missing = members.filter(|member| member.state.is_missing()).count();
        let is_mass_failure = missing >= MASS_FAILURE_MEMBERS_MIN
            && missing * 100 >= (missing + self.members.live_count()) * MASS_FAILURE_PERCENT_MIN;
        let is_doubtful = is_mass_failure || self.now < self.detector.overloaded_until;
        let factor = if is_doubtful { DOWN_TIMEOUT_FACTOR } else { 1 };
        self.timing.down_timeout.times(factor)
    }

    /// Returns whether a member has been unresponsive for so long that this node should vote to
    /// declare it down. The timer restarts after this node is quarantined or paused, because the
    /// member may not have been at fault.
    fn may_be_declared_down(&self, key: &NodeKey, timeout: TimeSpan) -> bool {
        let Some(released_at) = self.quorum.released_at() else {
            return false;
        };
        if !self.members.get(key).is_some_and(|member| member.state.is_missing()) {
            return false;
        }
        let Some(missing) = self.missing(key) else {
            return false;
        };

        let mut started_at = missing.since.max(released_at).max(self.detector.grace_until);
        if self.now < self.detector.overloaded_until {
            // Failed probes prove little under overload, so the member must also be silent.
            let last_message = self.members.get(key).and_then(Member::last_message);
            started_at = started_at.max(last_message.unwrap_or_default());
        }
        let due = started_at + timeout;
        // A closed port makes the wait longer, never shorter.
        let restart_due = missing.port_closed.map(|at| at + self.timing.restart_timeout);
        self.now >= restart_due.map_or(due, |restart_due| due.max(restart_due))
    }

    /// Tells the other voters which members this node wants to declare down. Sends non-binding
    /// pre-votes for the members in `missing`, and all binding votes that this node has cast.
    fn send_down_votes(&mut self, missing: &[NodeKey]) {
        self.timers.repeat_votes = self.now + self.timing.vote_resend_interval;
        let generation = |key: &NodeKey| {
            let member = self.members.get(key);
            (ShortKey::of(key), member.map_or(0, |member| member.generation.number))
        };
        let pre_votes: Vec<(ShortKey, u64)> = missing.iter().map(generation).collect();

        let mut votes = Vec::new();
        for (key, failures) in &self.failures {
            if let OwnVote::Cast(cast_at) = failures.own_vote {
                let (member, generation) = generation(key);
                let age = u16::try_from(self.now.since(cast_at).as_millis()).unwrap_or(u16::MAX);
                votes.push(DownVote { member, generation, age });
            }
        }

        let messages = pre_votes.len().max(votes.len()).div_ceil(VOTES_PER_MESSAGE);
        let voters = self.other_voters();
        for part in 0..messages.min(VOTE_MESSAGES_MAX) {
            let skipped = part * VOTES_PER_MESSAGE;
            for voter in &voters {
                let pre_votes = pre_votes.iter().skip(skipped).take(VOTES_PER_MESSAGE);
                let votes = votes.iter().skip(skipped).take(VOTES_PER_MESSAGE);
                let body = Body::DownVotes {
                    pre_votes: pre_votes.copied().collect(),
                    votes: votes.copied().collect(),
                };
                self.send(*voter, Delivery::Datagram, body);
            }
        }
    }

    pub(crate) fn handle_down_votes(
        &mut self,
        voter: NodeKey,
        pre_votes: &[(ShortKey, u64)],
        votes: &[DownVote],
    ) {
        let too_many = pre_votes.len() + votes.len() > 2 * VOTES_PER_MESSAGE;
        if !self.is_voter() || !self.voters.is_current_or_previous(&voter) || too_many {
            return;
        }

        // After an outage, the sender may be the only node that remembers a member's last generation.
        let unknown = pre_votes
            .iter()
            .filter(|(member, generation)| self.resolve_short_key(*member, *generation).is_none());
        self.request_members(voter, unknown.map(|(member, _)| *member).collect());

        for (member, generation) in pre_votes {
            if let Some((key, state)) = self.find_generation(*member, *generation)
                && state.is_missing()
            {
                self.failures.entry(key).or_default().pre_votes.insert(voter, self.now);
                self.vote_down_with_quorum(key);
            }
        }

        for vote in votes {
            if let Some((key, _)) = self.find_generation(vote.member, vote.generation) {
                self.failures.entry(key).or_default().votes.insert(voter);
                let is_old = TimeSpan::millis(vote.age.into()) >= self.timing.follow_vote_delay;
                if is_old && !self.is_quarantined() {
                    self.write_down_vote(key);
                }
                self.count_down_votes(key);
            }
        }
    }

    /// Looks up another member by its short key, and returns its full key and state. Returns `None`
    /// if the member is down, has left, or is not in the given `generation`.
    fn find_generation(&self, member: ShortKey, generation: u64) -> Option<(NodeKey, State)> {
        let member = self.members.find(member).filter(|member| member.key != self.me)?;
        let is_current = member.generation.number == generation && !member.state.is_final();
        is_current.then_some((member.key, member.state))
    }

    /// Casts this node's final vote to declare a member down, but only if a quorum has recently
    /// agreed in a pre-vote. That quorum must include this node.
    fn vote_down_with_quorum(&mut self, key: NodeKey) {
        let Some(failures) = self.failures.get(&key) else {
            return;
        };
        let agrees = |voter: &NodeKey| {
            let pre_vote = failures.pre_votes.get(voter);
            pre_vote.is_some_and(|at| self.now.since(*at) < self.timing.pre_vote_ttl)
        };
        if self.now >= self.detector.grace_until
            && agrees(&self.me)
            && self.voters.is_quorum(agrees)
        {
            self.write_down_vote(key);
        }
    }

    fn write_down_vote(&mut self, key: NodeKey) {
        let (Some(failures), Some(member)) = (self.failures.get_mut(&key), self.members.get(&key))
        else {
            return;
        };
        if failures.own_vote == OwnVote::None {
            failures.own_vote = OwnVote::Writing;
            let record = member.record();
            let then =
                Continuation::CastDownVote { member: key, generation: record.generation.number };
            self.write(DiskRecord::Member { record, voted_down: true }, Some(then));
        }
    }

    /// Publishes this node's vote to declare a member down, once the vote has been persisted. If
    /// the member has since recovered and no other voter has voted, withdraws the vote instead.
    /// That is safe because no other node has seen the vote.
    pub(crate) fn cast_down_vote(&mut self, key: NodeKey, generation: u64) {
        let current = self.find_generation(ShortKey::of(&key), generation);
        let failures = self.failures.get_mut(&key);
        let failures = failures.filter(|failures| failures.own_vote == OwnVote::Writing);
        let (Some((_, state)), Some(failures)) = (current, failures) else {
            return;
        };

        if state.is_live() && failures.votes.is_empty() {
            failures.own_vote = OwnVote::None;
            return self.write_member(&key);
        }

        failures.own_vote = OwnVote::Cast(self.now);
        self.send_down_votes(&[]);
        self.count_down_votes(key);
    }

    /// Declares a member down if a quorum has voted against it.
    fn count_down_votes(&mut self, key: NodeKey) {
        let (Some(failures), Some(member)) = (self.failures.get(&key), self.members.get(&key))
        else {
            return;
        };
        let has_voted = matches!(failures.own_vote, OwnVote::Cast(_));
        let agrees =
            |voter: &NodeKey| failures.votes.contains(voter) || (has_voted && *voter == self.me);
        if self.voters.is_quorum(agrees) {
            self.apply_claim(key, member.claim().with(State::Down));
        }
    }

    /// Returns whether a member is down or has left. Also true once this node has voted to declare
    /// it down.
    pub(crate) fn is_declared_down(&self, key: &NodeKey) -> bool {
        let vote = self.failures.get(key).map(|failures| failures.own_vote);
        self.members.get(key).is_some_and(|member| member.state.is_final())
            || matches!(vote, Some(OwnVote::Cast(_)))
    }

    /// Records that `reporter` says a member is down or has left. Returns whether a quorum of
    /// voters has now said so, which is final even if the member still sends messages.
    ///
    /// If this node has lost its persisted state, it counts itself toward that quorum, because it
    /// may have cast such a vote and forgotten it.
    pub(crate) fn is_reported_down_by_quorum(&mut self, key: NodeKey, reporter: NodeKey) -> bool {
        let reported_by = &mut self.failures.entry(key).or_default().reported_down_by;
        if self.voters.is_current_or_previous(&reporter) {
            reported_by.insert(reporter);
        }
        let agrees = |voter: &NodeKey| reported_by.contains(voter) || *voter == self.me;
        self.voters.is_quorum(|voter| reported_by.contains(voter))
            || self.quorum.has_lost_state && self.voters.current().is_quorum_of(agrees)
    }

    /// Discards the votes and pre-votes that other voters have sent to declare members down. Called
    /// after the voter set changes. Votes that still apply will arrive again, because voters resend
    /// them periodically.
    pub(crate) fn clear_received_votes(&mut self) {
        for failures in self.failures.values_mut() {
            failures.pre_votes.clear();
            failures.votes.clear();
        }
    }
}

/// Returns how long a member stays suspect before it is marked unreachable, in a cluster of the
/// given size. `confirmations` is the number of additional members that reported the failure.
fn suspicion_timeout(timing: &Timing, members: usize, confirmations: usize) -> TimeSpan {
    let unit = timing.probe_interval.as_millis() * timing.suspicion_factor;
    let shortest = unit * log10_milli(members).max(1_000) / 1_000;
    let wanted = timing.confirmations;
    // Very small clusters have too few members to confirm a suspicion.
    if members < wanted + 2 || confirmations >= wanted {
        return TimeSpan::millis(shortest);
    }

    let longest = shortest * timing.suspicion_max_factor;
    let share = log10_milli(confirmations + 1) * 1_000 / log10_milli(wanted + 1);
    TimeSpan::millis(longest - (longest - shortest) * share / 1_000)
}

/// Returns `1000 * log10(number)`. Uses integer arithmetic, so the result is identical on every
/// platform.
fn log10_milli(number: usize) -> u64 {
    let number = number.max(1) as u64;
    let whole = number.ilog2();
    let mut rest = number << (31 - whole);
    let mut log = u64::from(whole);

    for _ in 0..16 {
        rest = (rest * rest) >> 31;
        log <<= 1;
        if rest >= 2 << 31 {
            rest >>= 1;
            log |= 1;
        }
    }
    (log * 30_103 + (100 << 15)) / (100 << 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log10_is_accurate_to_a_thousandth() {
        for (number, log) in [(1, 0), (2, 301), (3, 477), (10, 1_000), (11, 1_041), (1_000, 3_000)]
        {
            assert!(log10_milli(number).abs_diff(log) <= 1, "{number}: {}", log10_milli(number));
        }
    }

    #[test]
    fn suspicion_timeout_shrinks_with_more_reporters_and_fewer_members() {
        let timeout = |members, reporters: usize| {
            suspicion_timeout(&Timing::LAN, members, reporters - 1).as_millis()
        };
        assert_eq!(timeout(3, 1), 1_200, "no other member can confirm it");
        assert_eq!(timeout(10, 3), 1_200);
        assert_eq!(timeout(10, 1), 4_800);
        assert!((2_500..2_600).contains(&timeout(10, 2)));
        assert_eq!(timeout(100, 3), 2_400);
        assert_eq!(timeout(1_000, 3), 3_600);
    }
}
