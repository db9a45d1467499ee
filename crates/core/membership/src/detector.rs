//! The failure detector: how a member becomes suspect, unreachable and down. See "Noticing a dead
//! node" in `docs/protocol.md`.
//!
//! A probe without an ack is sent again, then through three other members. If that brings no ack
//! either, the member is a suspect. It can refute; the more members suspect it, the less time it
//! has. Then it is unreachable. Only a quorum of the voters declares it down.

use conduct_model::{NodeKey, Span, Time};

use crate::members::{Failures, Missing, OwnVote, Status, Suspicion};
use crate::membership::{
    Detector, DiskRecord, Effect, IndirectProbe, Membership, Notice, Probe, Purpose, Then,
};
use crate::messages::{
    Body, ContactAge, Delivery, DownVote, Header, IndirectAck, ShortKey, State, tag,
};
use crate::peers::{LinkChange, Peer, ProbeContext, Topic};
use crate::timing::Timing;

/// At most this many probes of a node are under way at one moment.
const PROBES_MAX: usize = 256;
/// At most this many indirect probes of a node are under way at one moment.
const INDIRECT_PROBES_MAX: usize = 256;
/// An unhealthy node waits up to this many times longer for acks, and once more.
const HEALTH_SCORE_MAX: u64 = 8;
/// A node that is slowed down more does not probe all its peers at once.
const ZONE_PROBES_SLOWDOWN_MAX: u64 = 2;
/// After this many late acks in a row the timing profile does not fit the network.
const LATE_ACKS_MAX: u32 = 20;
/// At most this many reporters of a suspicion are remembered.
const REPORTERS_MAX: usize = 3;
/// A member that suspected this many others falsely within [`FALSE_SUSPICIONS_WITHIN`] is ignored
/// as a reporter for the rest of that span.
const FALSE_SUSPICIONS_MAX: u32 = 8;
const FALSE_SUSPICIONS_WITHIN: Span = Span::secs(10);
/// If no second member confirms within this span that a member is gone, a voter is asked.
const CONFIRMED_WITHIN: Span = Span::millis(200);
/// A suspect is probed by stream once more this long before the suspicion ends.
const LAST_PROBE_BEFORE: Span = Span::millis(600);
/// At most this many votes, and this many pre-votes, are in one message: they fit into a datagram.
const VOTES_PER_MESSAGE: usize = 32;
/// At most this many messages with votes go to one voter at one moment.
const VOTE_MESSAGES_MAX: usize = 16;

impl Detector {
    fn probe(&mut self, seq: u16) -> Option<&mut Probe> {
        self.probes.iter_mut().find(|probe| probe.seq == seq)
    }

    fn end_probe(&mut self, seq: u16) -> Option<Probe> {
        let at = self.probes.iter().position(|probe| probe.seq == seq)?;
        Some(self.probes.swap_remove(at))
    }

    pub(crate) fn is_probing(&self, target: &NodeKey, purpose: Purpose) -> bool {
        let mut probes = self.probes.iter();
        probes.any(|probe| probe.target == *target && probe.purpose == purpose)
    }

    fn next_seq(&mut self) -> u16 {
        self.last_seq = self.last_seq.wrapping_add(1);
        self.last_seq
    }

    /// A failure may be the fault of this node itself: it waits longer for acks from now on.
    pub(crate) fn raise_health_score(&mut self) {
        self.health_score = (self.health_score + 1).min(HEALTH_SCORE_MAX);
    }

    /// Counts an ack that took this long. Returns whether the network is too slow for the timing
    /// profile.
    fn count_ack(&mut self, took: Span, timeout_factor: u64, timing: &Timing) -> bool {
        self.failures_in_a_row = 0;
        let is_in_time = took <= timing.probe_fails_after.times(timeout_factor);
        self.health_score = self.health_score.saturating_sub(u64::from(is_in_time));
        // Without the factor: a late ack means a slow network however long this node waited for it.
        self.late_acks_in_a_row = match took <= timing.probe_fails_after {
            true => 0,
            false => self.late_acks_in_a_row + 1,
        };
        let is_slow = self.late_acks_in_a_row == LATE_ACKS_MAX;
        if is_slow {
            self.late_acks_in_a_row = 0;
        }
        is_slow
    }
}

/// What a voter says to a machine whose daemon restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestartAnswer {
    Waits,
    /// This node is no voter of that epoch, or is about to vote.
    Abstains,
    /// The member is down, or this voter has voted for that.
    Down,
}

impl Membership {
    // Probes.

    pub(crate) fn choose_peers(&mut self) {
        let mut wanted = self.voters.all();
        let every = self.timing.probe_every;
        self.peers.choose(self.now, &self.members, &self.me, &wanted, every, &mut self.random);
        wanted.remove(&self.me);
        wanted.extend(self.peers.iter().filter(|peer| peer.is_chosen).map(|peer| peer.key));
        let (connect, disconnect) = self.links.want(&wanted, self.now);
        self.effects.extend(connect.into_iter().map(Effect::Connect));
        self.effects.extend(disconnect.into_iter().map(Effect::Disconnect));
    }

    /// Probes one peer per period.
    pub(crate) fn probe_next_peer(&mut self) {
        let (now, every) = (self.now, self.timing.probe_every);
        self.timers.probe = self.timers.probe.max(now.before(every)) + every;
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
            self.begin_probe(peer.key, Purpose::Regular, self.timeout_factor(), peer.is_chosen);
        }
    }

    fn timeout_factor(&self) -> u64 {
        self.slowdown().min(HEALTH_SCORE_MAX) + self.detector.health_score
    }

    /// Probes one missing member per period, so that two halves of a cluster find each other again.
    pub(crate) fn probe_next_missing(&mut self) {
        let missing = self.failures.iter().filter(|(_, failures)| failures.missing.is_some());
        let mut missing = missing.map(|(key, _)| *key);
        let Some(first) = missing.next() else {
            return;
        };
        let is_after_last = |key: &NodeKey| Some(*key) > self.detector.last_missing;
        let next = match is_after_last(&first) {
            true => first,
            false => missing.find(is_after_last).unwrap_or(first),
        };
        self.timers.probe_missing = self.now + self.timing.missing_probe_every;
        self.detector.last_missing = Some(next);
        self.probe(next, Purpose::Missing);
    }

    pub(crate) fn probe(&mut self, target: NodeKey, purpose: Purpose) {
        self.begin_probe(target, purpose, 1, false);
    }

    fn begin_probe(
        &mut self,
        target: NodeKey,
        purpose: Purpose,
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
            purpose,
            sent: self.now,
            next_step: self.now,
            steps: 0,
            timeout_factor,
            wants_probes,
            relays: Vec::new(),
            relay_results: 0,
            reporters: Vec::new(),
        });
        self.continue_probe(seq);
    }

    pub(crate) fn next_probe_step(&self) -> Time {
        let probes = self.detector.probes.iter().map(|probe| probe.next_step);
        let indirect_probes = self.detector.indirect_probes.iter().map(|probe| probe.until);
        probes.chain(indirect_probes).min().unwrap_or(Time::NEVER)
    }

    pub(crate) fn continue_probes(&mut self) {
        let now = self.now;
        let is_due = |probe: &&Probe| probe.next_step <= now;
        while let Some(seq) = self.detector.probes.iter().find(is_due).map(|probe| probe.seq) {
            self.continue_probe(seq);
        }
    }

    /// Takes the next step of a probe. Each purpose has its own steps, and the last one ends the
    /// probe.
    fn continue_probe(&mut self, seq: u16) {
        let (now, timing) = (self.now, self.timing);
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };
        let step = probe.steps;
        probe.steps += 1;
        let (target, sent, factor) = (probe.target, probe.sent, probe.timeout_factor);
        let late_ack_counts_until = sent.max(probe.next_step) + timing.late_ack_within;
        match probe.purpose {
            Purpose::Regular if step <= timing.resends => {
                probe.next_step = match step {
                    0 => sent + timing.ack_within.times(factor),
                    step if step < timing.resends => now + timing.resend_every.times(factor),
                    _ => sent + timing.probe_fails_after.times(factor),
                };
                let is_connected = self.links.is_up(&target);
                if is_connected {
                    self.send_probe(seq, Delivery::Datagram);
                }
                // Other members may still have a connection where this node has none.
                if step == 1 || (step == 0 && !is_connected) {
                    self.request_indirect_probes(seq);
                }
                if step == 2 {
                    self.effects.push(Effect::AskKernel(target));
                }
            }
            Purpose::Regular if step == timing.resends + 1 => {
                probe.next_step = late_ack_counts_until;
                self.handle_failed_probe(seq);
            }
            Purpose::Suspect if step == 0 => {
                probe.next_step = late_ack_counts_until;
                self.send_probe(seq, Delivery::Stream);
            }
            Purpose::Missing if step == 0 => {
                probe.next_step = late_ack_counts_until;
                self.send_probe(seq, Delivery::Datagram);
            }
            Purpose::ClosedPort if step < timing.closed_port_probes => {
                probe.next_step = now + timing.closed_port_probe_every;
                self.send_probe(seq, Delivery::Datagram);
            }
            Purpose::Quorum if step == 0 => {
                probe.next_step = sent + timing.quorum_check_resend_after;
                self.send_probe(seq, Delivery::Datagram);
            }
            Purpose::Quorum if step == 1 => {
                probe.next_step = sent + timing.quorum_check_within;
                self.send_probe(seq, Delivery::Datagram);
                self.send_probe(seq, Delivery::Stream);
                let relays = self.draw_voters_that_answered();
                self.send_probe_requests(seq, relays);
            }
            purpose => {
                self.detector.end_probe(seq);
                if purpose == Purpose::ClosedPort && now >= self.detector.grace_ends {
                    self.mark_restarting(target);
                }
            }
        }
    }

    fn send_probe(&mut self, seq: u16, delivery: Delivery) {
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };
        let (target, wants_probes) = (probe.target, probe.wants_probes);
        let state = self.members.get(&target).map_or(State::Remembered, |member| member.state);
        // Updates to a member that may be gone may be lost.
        let updates = match state.is_present() && state != State::Suspect {
            true => self.take_updates(&target),
            false => Vec::new(),
        };
        self.send(target, delivery, Body::Probe { seq, wants_probes, updates });
    }

    /// No ack came in time. That means nothing while the connection is being made, or after a
    /// pause.
    fn handle_failed_probe(&mut self, seq: u16) {
        let (now, within) = (self.now, self.timing.connect_within);
        let Some(probe) = self.detector.probe(seq) else {
            return;
        };
        let (target, has_relay_results) = (probe.target, probe.relay_results > 0);
        let reporters = probe.reporters.clone();
        let is_connecting = self.links.is_connecting_within(&target, now, within);
        if is_connecting || now < self.detector.grace_ends {
            return;
        }
        if !has_relay_results {
            self.detector.raise_health_score();
        }
        self.detector.failures_in_a_row += 1;
        if self.detector.failures_in_a_row >= 2 {
            self.check_quorum();
        }
        let suspects = self.own_suspect_count();
        for reporter in [self.me].into_iter().chain(reporters) {
            self.suspect(target, reporter);
        }
        match (suspects, self.own_suspect_count()) {
            _ if self.slowdown() > ZONE_PROBES_SLOWDOWN_MAX => {}
            (0, 1) if self.voters.counts(&target) => self.probe_other_peers(|it| it.is_voter),
            (1, 2) => self.probe_other_peers(|_| true),
            _ => {}
        }
        self.stop_waiting_for_suspects();
    }

    /// A suspect cannot confirm that another one is gone. If too few members are left to do that,
    /// the suspicions are as short as in a small cluster.
    fn stop_waiting_for_suspects(&mut self) {
        let (present, wanted) = (self.members.present(), self.timing.confirmations);
        if present > self.own_suspect_count() + wanted {
            return;
        }
        let shortest = suspicion_span(&self.timing, present, wanted);
        let suspicions = self.failures.values_mut().filter_map(|it| it.suspicion.as_mut());
        for suspicion in suspicions.filter(|it| it.own_probe_failed && it.put_off.is_none()) {
            suspicion.ends = suspicion.ends.min(suspicion.began + shortest);
        }
    }

    /// Whether a member is a suspect, and has missed a probe of this node.
    pub(crate) fn is_own_suspect(&self, key: &NodeKey) -> bool {
        let suspicion = self.failures.get(key).and_then(|failures| failures.suspicion.as_ref());
        suspicion.is_some_and(|suspicion| suspicion.own_probe_failed)
    }

    fn own_suspect_count(&self) -> usize {
        self.failures.keys().filter(|key| self.is_own_suspect(key)).count()
    }

    /// Two peers that fail together may be part of a rack or a zone, so the others do not wait for
    /// their turn. Voters are few, so one of them is enough to check the others.
    fn probe_other_peers(&mut self, is_wanted: fn(&Peer) -> bool) {
        let is_unchecked = |key: &NodeKey| {
            self.members.is_present(key)
                && !self.detector.is_probing(key, Purpose::Regular)
                && !self.is_own_suspect(key)
        };
        let peers = self.peers.iter().filter(|peer| is_wanted(peer) && is_unchecked(&peer.key));
        for peer in peers.copied().collect::<Vec<_>>() {
            self.begin_probe(peer.key, Purpose::Regular, self.timeout_factor(), peer.is_chosen);
        }
    }

    pub(crate) fn answer_probe(&mut self, from: NodeKey, seq: u16, wants_probes: bool) {
        if wants_probes {
            self.peers.set_chosen_by(from, self.now);
        }
        let contact = self.contact_age();
        let updates = self.take_updates(&from);
        self.send(from, Delivery::Datagram, Body::Ack { seq, contact, updates });
    }

    pub(crate) fn handle_ack(&mut self, from: NodeKey, seq: u16, epoch: u64, contact: ContactAge) {
        if self.detector.probe(seq).is_some_and(|probe| probe.target == from) {
            self.end_acked_probe(seq, epoch, contact);
        }
    }

    /// The target sent an ack, directly or through a relay.
    fn end_acked_probe(&mut self, seq: u16, epoch: u64, contact: ContactAge) {
        let Some(probe) = self.detector.end_probe(seq) else {
            return;
        };
        let took = self.now.since(probe.sent);
        self.end_mute_refutations(&probe.target);
        if probe.purpose == Purpose::Regular {
            // A resend waits longer with the slowdown. If that wait counted, lost packets would raise
            // the slowdown without end.
            let delay = if probe.steps > 1 { took.min(self.timing.ack_within) } else { took };
            self.detector.backlog.add_ack(probe.target, delay, &self.timing);
            if self.detector.count_ack(took, probe.timeout_factor, &self.timing) {
                self.notice(Notice::SlowNetwork);
            }
        }
        // A node that has forgotten may be one of the later voters, and learns those first.
        if self.quorum.has_forgotten && epoch > self.voters.epoch() {
            return;
        }
        self.handle_voter_answer(&probe.target, probe.sent, epoch, contact);
        if probe.purpose == Purpose::Quorum {
            self.count_in_quorum_check(probe.target, probe.sent);
        }
    }

    // Indirect probes.

    /// Asks core nodes to probe the target too: voters first, because all nodes are connected to
    /// them. An agent could make up an ack.
    fn request_indirect_probes(&mut self, seq: u16) {
        let Some(probe) = self.detector.probe(seq).filter(|probe| probe.relays.is_empty()) else {
            return;
        };
        let target = probe.target;
        let count = self.timing.relays;
        let fit = |is_voter: bool| -> Vec<NodeKey> {
            let peers = self.peers.iter().filter(|peer| peer.is_voter == is_voter);
            let is_fit = |key: &NodeKey| {
                *key != target
                    && self.is_core(key)
                    && self.members.is_present(key)
                    && self.links.is_up(key)
            };
            peers.map(|peer| peer.key).filter(is_fit).collect()
        };
        let (mut relays, mut others) = (fit(true), fit(false));
        self.random.draw(&mut relays, count);
        self.random.draw(&mut others, count - relays.len());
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
        let has_room = self.detector.indirect_probes.len() < INDIRECT_PROBES_MAX;
        let Some(target) = target.filter(|key| *key != self.me && has_room) else {
            return;
        };
        let seq = self.detector.next_seq();
        let until = self.now + self.timing.relay_gives_up_after;
        let probe = IndirectProbe { seq, target, requester, requester_seq, until };
        self.detector.indirect_probes.push(probe);
        let generation = self.members.get(&requester).map_or(0, |member| member.generation.number);
        let requester = ShortKey::of(&requester);
        let body = Body::IndirectProbe { seq, requester, generation };
        self.send(target, Delivery::Datagram, body);
    }

    pub(crate) fn answer_indirect_probe(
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
        if let Some(at) = probes.position(|probe| probe.seq == seq && probe.target == from) {
            self.end_indirect_probe(at, Some(ack));
        }
    }

    /// Reports indirect probes without an ack. The report shows the requester that this node is
    /// there.
    pub(crate) fn end_indirect_probes(&mut self) {
        let now = self.now;
        let is_over = |probe: &IndirectProbe| probe.until <= now;
        while let Some(at) = self.detector.indirect_probes.iter().position(is_over) {
            self.end_indirect_probe(at, None);
        }
    }

    fn end_indirect_probe(&mut self, at: usize, ack: Option<IndirectAck>) {
        let probe = self.detector.indirect_probes.swap_remove(at);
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
        if claim.incarnation > member.incarnation && claim.state.is_present() {
            claim.state = claim.state.min(State::Leaving);
            self.handle_claim(Some(relay), target, claim);
        }
        if ack.requester_is_down {
            self.handle_vote_against_self(target);
            self.detector.end_probe(seq);
            return;
        }
        self.handle_standing(target, &ack.header);
        self.handle_epoch(relay, target, epoch);
        self.end_acked_probe(seq, epoch, ack.contact);
    }

    // Suspicion.

    /// A probe of `reporter` failed.
    pub(crate) fn suspect(&mut self, key: NodeKey, reporter: NodeKey) {
        let (now, is_own) = (self.now, reporter == self.me);
        let present = self.members.present();
        let Some(member) = self.members.get(&key).filter(|member| member.state.is_present()) else {
            return;
        };
        if key == self.me || (!is_own && self.is_unreliable(&reporter)) {
            return;
        }
        let (before, claim) = (member.state, member.claim());
        let failures = self.failures.entry(key).or_default();
        let is_new = failures.suspicion.is_none();
        let suspicion = failures.suspicion.get_or_insert_with(|| Suspicion {
            before,
            began: now,
            ..Suspicion::default()
        });
        let counts =
            suspicion.reporters.len() < REPORTERS_MAX && !suspicion.reporters.contains(&reporter);
        if counts {
            suspicion.reporters.push(reporter);
        }
        let is_first_own = is_own && !suspicion.own_probe_failed;
        if !counts && !is_first_own {
            return;
        }
        suspicion.own_probe_failed |= is_own;
        let own_probe_failed = suspicion.own_probe_failed;
        let confirmations = suspicion.reporters.len().saturating_sub(1);
        suspicion.ends = suspicion.began + suspicion_span(&self.timing, present, confirmations);
        if is_new {
            self.apply(key, claim.with(State::Suspect));
        }
        if counts {
            self.updates.add(Topic::Suspicion { member: key, reporter });
        }
        if is_first_own {
            self.restart_flap_quiet(&key);
            self.probe(key, Purpose::Suspect);
            if !self.own().is_core {
                self.report_suspect_to_voters(key);
            }
        } else if !own_probe_failed {
            self.peers.probe_soon(key);
        }
    }

    fn is_unreliable(&self, reporter: &NodeKey) -> bool {
        let mistakes = self.failures.get(reporter).and_then(|failures| failures.false_suspicions);
        mistakes.is_some_and(|(since, count)| {
            count >= FALSE_SUSPICIONS_MAX && self.now.since(since) < FALSE_SUSPICIONS_WITHIN
        })
    }

    /// The member is no suspect any more. If it refuted, its reporters were wrong.
    pub(crate) fn end_suspicion(&mut self, key: &NodeKey, is_refuted: bool) {
        let failures = self.failures.get_mut(key);
        let Some(suspicion) = failures.and_then(|failures| failures.suspicion.take()) else {
            return;
        };
        if is_refuted && suspicion.own_probe_failed {
            self.count_mute_refutation(*key);
        }
        for reporter in suspicion.reporters {
            if !is_refuted || reporter == self.me {
                continue;
            }
            let mistakes = &mut self.failures.entry(reporter).or_default().false_suspicions;
            let (since, count) = mistakes.get_or_insert((self.now, 0));
            if self.now.since(*since) >= FALSE_SUSPICIONS_WITHIN {
                (*since, *count) = (self.now, 0);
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

    /// Ends the suspicion when its time is over. If this node's own probe failed, the member is
    /// unreachable then, and otherwise what it was before.
    fn review_suspicion(&mut self, key: NodeKey) {
        let (now, timing) = (self.now, self.timing);
        let longest = suspicion_span(&timing, self.members.present(), 0);
        let failures = self.failures.get_mut(&key);
        let suspicion = failures.and_then(|failures| failures.suspicion.as_mut());
        let (Some(suspicion), Some(member)) = (suspicion, self.members.get(&key)) else {
            return;
        };
        let claim = member.claim();
        let ends = if suspicion.own_probe_failed {
            suspicion.ends
        } else {
            suspicion.began + longest.times(2)
        };
        if let Some((reporter, asked)) = &mut suspicion.unconfirmed
            && now < ends
            && now.since(*asked) >= CONFIRMED_WITHIN
        {
            *asked = now;
            let reporter = *reporter;
            return self.ask_voter_about(key, reporter);
        }
        if !suspicion.own_probe_failed {
            if now >= ends {
                let before = suspicion.before;
                self.failures.entry(key).or_default().suspicion = None;
                self.apply(key, claim.with(before));
            }
            return;
        }
        if now < suspicion.ends {
            if !suspicion.last_probe_sent && suspicion.ends <= now + LAST_PROBE_BEFORE {
                suspicion.last_probe_sent = true;
                self.probe(key, Purpose::Suspect);
            }
            return;
        }
        if member.was_active_within(now, timing.active_within)
            && now.since(*suspicion.put_off.get_or_insert(now)) < timing.refute_within
        {
            suspicion.ends = now + timing.probe_every;
            return self.notify_suspect(key, claim.incarnation);
        }
        self.apply(key, claim.with(State::Unreachable));
    }

    /// Lets a member know that it is suspected, so that it can refute.
    pub(crate) fn notify_suspect(&mut self, key: NodeKey, incarnation: u32) {
        self.send(key, Delivery::Datagram, Body::YouAreSuspect { incarnation });
    }

    /// Only `reporter` says that a member is gone. Asks a voter for its record of the member.
    fn ask_voter_about(&mut self, member: NodeKey, reporter: NodeKey) {
        let mut voters = self.other_voters();
        voters.retain(|key| *key != member && *key != reporter && self.links.is_up(key));
        self.random.draw(&mut voters, 1);
        if let Some(voter) = voters.pop() {
            let members = vec![ShortKey::of(&member)];
            self.send(voter, Delivery::Datagram, Body::MembersRequest(members));
        }
    }

    // Connections and closed ports.

    pub(crate) fn handle_link_change(&mut self, peer: NodeKey, change: LinkChange) {
        self.links.change(peer, change, self.now);
        match change {
            // A new connection is a chance to join, or to find a missing member again.
            LinkChange::Connected if self.is_joining() || self.lacks_members() => {
                self.send_hello(peer);
            }
            LinkChange::Connected => {
                let is_missing = self.missing(&peer).is_some();
                if self.is_member()
                    && is_missing
                    && !self.detector.is_probing(&peer, Purpose::Missing)
                {
                    self.probe(peer, Purpose::Missing);
                }
            }
            // A node that nobody admits cannot probe, but the instances of the member can get its
            // requests. Only the status changes, so no other node learns of it.
            LinkChange::PortClosed if self.is_joining() && self.is_only_remembered(&peer) => {
                self.change_status(peer, Status::Restarting);
            }
            // The report can be wrong. Some probes confirm it.
            LinkChange::PortClosed => {
                if self.is_member()
                    && peer != self.me
                    && self.may_be_restarting(&peer)
                    && !self.detector.is_probing(&peer, Purpose::ClosedPort)
                {
                    self.probe(peer, Purpose::ClosedPort);
                }
            }
            LinkChange::Connecting | LinkChange::Lost => {}
        }
    }

    fn may_be_restarting(&self, key: &NodeKey) -> bool {
        let is_known = self.missing(key).is_some_and(|missing| missing.port_closed.is_some());
        !is_known && self.members.get(key).is_some_and(|member| !member.state.is_final())
    }

    /// The daemon gets time to restart before a quorum may declare its node down.
    fn mark_restarting(&mut self, key: NodeKey) {
        if let Some(member) = self.members.get(&key)
            && self.may_be_restarting(&key)
        {
            self.apply(key, member.claim().with(State::Restarting));
        }
    }

    /// The machine of a member says that its daemon still restarts, so this voter waits anew before
    /// it votes the member down. `epoch` is that of the voters that the machine asks.
    ///
    /// The answer means the same as the ack of a probe: a member that a quorum waits for was not
    /// down when it asked, and may renew its leases.
    pub fn await_restart(&mut self, now: Time, key: &NodeKey, epoch: u64) -> RestartAnswer {
        if self.is_declared_down(key) {
            return RestartAnswer::Down;
        }
        let is_asked = !self.abstains(&self.me) && self.is_voter() && self.voters.epoch() == epoch;
        if !is_asked || self.members.get(key).is_none() {
            return RestartAnswer::Abstains;
        }
        match self.failures.get_mut(key) {
            Some(failures) if failures.own_vote != OwnVote::None => return RestartAnswer::Abstains,
            Some(Failures { missing: Some(missing), pre_votes, .. }) => {
                missing.port_closed = Some(now);
                pre_votes.remove(&self.me);
            }
            _ => {}
        }
        RestartAnswer::Waits
    }

    pub(crate) fn missing(&self, key: &NodeKey) -> Option<Missing> {
        self.failures.get(key)?.missing
    }

    // From unreachable to down. A vote is final, so a voter first sends a pre-vote, and votes only
    // while a quorum has the same pre-vote. A member that returns at that moment may still have
    // some votes against it. The voters that cast them never count it again, so after a while the
    // other voters follow, and the member begins the next generation.

    pub(crate) fn review_missing(&mut self) {
        if !self.is_voter() {
            return;
        }
        let missing = self.failures.keys().filter(|key| self.may_be_declared_down(key));
        let missing: Vec<NodeKey> = missing.copied().collect();
        let mut is_new = false;
        for key in &missing {
            let pre_votes = &mut self.failures.entry(*key).or_default().pre_votes;
            is_new |= pre_votes.insert(self.me, self.now).is_none();
        }
        let mut failures = self.failures.values();
        let has_voted = failures.any(|failures| matches!(failures.own_vote, OwnVote::Cast(_)));
        let repeats = self.now >= self.timers.repeat_votes && (has_voted || !missing.is_empty());
        if is_new || repeats {
            self.send_down_votes(&missing);
        }
        for key in missing {
            self.vote_down_with_quorum(key);
        }
    }

    /// Whether a member was missing for long enough, while this node could have received its
    /// messages.
    fn may_be_declared_down(&self, key: &NodeKey) -> bool {
        let Some(free_since) = self.quorum.free_since() else {
            return false;
        };
        let is_missing = self.members.get(key).is_some_and(|member| member.state.is_missing());
        let Some(missing) = self.missing(key).filter(|_| is_missing) else {
            return false;
        };
        let began = missing.since.max(free_since).max(self.detector.grace_ends);
        let due = began + self.timing.down_after;
        // A closed port makes the wait longer, never shorter.
        let restart_due = missing.port_closed.map(|at| at + self.timing.restart_within);
        self.now >= restart_due.map_or(due, |restart_due| due.max(restart_due))
    }

    /// Sends the other voters this node's pre-votes against `missing`, and all its votes.
    fn send_down_votes(&mut self, missing: &[NodeKey]) {
        self.timers.repeat_votes = self.now + self.timing.repeat_votes_every;
        let generation = |key: &NodeKey| {
            let member = self.members.get(key);
            (ShortKey::of(key), member.map_or(0, |member| member.generation.number))
        };
        let pre_votes: Vec<(ShortKey, u64)> = missing.iter().map(generation).collect();
        let mut votes = Vec::new();
        for (key, failures) in &self.failures {
            if let OwnVote::Cast(cast) = failures.own_vote {
                let (member, generation) = generation(key);
                let age = u16::try_from(self.now.since(cast).as_millis()).unwrap_or(u16::MAX);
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
        if !self.is_voter() || !self.voters.counts(&voter) || too_many {
            return;
        }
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
                let is_old = Span::millis(vote.age.into()) >= self.timing.follow_vote_after;
                if is_old && !self.is_quarantined() {
                    self.write_down_vote(key);
                }
                self.count_down_votes(key);
            }
        }
    }

    /// Another member with its state, if this is its generation and the state is not final.
    fn find_generation(&self, member: ShortKey, generation: u64) -> Option<(NodeKey, State)> {
        let member = self.members.find(member).filter(|member| member.key != self.me)?;
        let is_current = member.generation.number == generation && !member.state.is_final();
        is_current.then_some((member.key, member.state))
    }

    /// Votes against a member if this voter and a quorum with it have a pre-vote against it now.
    fn vote_down_with_quorum(&mut self, key: NodeKey) {
        let Some(failures) = self.failures.get(&key) else {
            return;
        };
        let agrees = |voter: &NodeKey| {
            let pre_vote = failures.pre_votes.get(voter);
            pre_vote.is_some_and(|at| self.now.since(*at) < self.timing.pre_vote_valid_for)
        };
        if self.now >= self.detector.grace_ends && agrees(&self.me) && self.voters.is_quorum(agrees)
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
            let then = Then::CastDownVote { member: key, generation: record.generation.number };
            self.write(DiskRecord::Member { record, voted_down: true }, Some(then));
        }
    }

    /// The vote is on disk, and no other node knows it yet. If the member returned meanwhile, the
    /// vote is withdrawn.
    pub(crate) fn cast_down_vote(&mut self, key: NodeKey, generation: u64) {
        let current = self.find_generation(ShortKey::of(&key), generation);
        let failures = self.failures.get_mut(&key);
        let failures = failures.filter(|failures| failures.own_vote == OwnVote::Writing);
        let (Some((_, state)), Some(failures)) = (current, failures) else {
            return;
        };
        if state.is_present() && failures.votes.is_empty() {
            failures.own_vote = OwnVote::None;
            return self.write_member(&key);
        }
        failures.own_vote = OwnVote::Cast(self.now);
        self.send_down_votes(&[]);
        self.count_down_votes(key);
    }

    /// Declares a member down if a quorum voted for that.
    fn count_down_votes(&mut self, key: NodeKey) {
        let (Some(failures), Some(member)) = (self.failures.get(&key), self.members.get(&key))
        else {
            return;
        };
        let has_voted = matches!(failures.own_vote, OwnVote::Cast(_));
        let agrees =
            |voter: &NodeKey| failures.votes.contains(voter) || (has_voted && *voter == self.me);
        if self.voters.is_quorum(agrees) {
            self.apply(key, member.claim().with(State::Down));
        }
    }

    /// Whether this generation of a member is down or left, or this node voted it down.
    pub(crate) fn is_declared_down(&self, key: &NodeKey) -> bool {
        let vote = self.failures.get(key).map(|failures| failures.own_vote);
        self.members.get(key).is_some_and(|member| member.state.is_final())
            || matches!(vote, Some(OwnVote::Cast(_)))
    }

    /// `reporter` says that a member is down or left. Returns whether a quorum of the voters has
    /// said so: that is final even if the member still sends messages. This node counts as agreeing
    /// if it has forgotten, because it may have voted too.
    pub(crate) fn is_reported_down_by_quorum(&mut self, key: NodeKey, reporter: NodeKey) -> bool {
        let reported_by = &mut self.failures.entry(key).or_default().reported_down_by;
        if self.voters.counts(&reporter) {
            reported_by.insert(reporter);
        }
        let agrees = |voter: &NodeKey| reported_by.contains(voter) || *voter == self.me;
        self.voters.is_quorum(|voter| reported_by.contains(voter))
            || self.quorum.has_forgotten && self.voters.current().is_quorum_of(agrees)
    }

    /// The voters changed. All voters send their votes and pre-votes again.
    pub(crate) fn forget_votes_of_others(&mut self) {
        for failures in self.failures.values_mut() {
            failures.pre_votes.clear();
            failures.votes.clear();
        }
    }
}

/// How long a suspicion lasts with this many reporters beyond the first.
fn suspicion_span(timing: &Timing, members: usize, confirmations: usize) -> Span {
    let unit = timing.probe_every.as_millis() * timing.suspicion_factor;
    let shortest = unit * log10_milli(members).max(1_000) / 1_000;
    let wanted = timing.confirmations;
    // In such a small cluster no other member can confirm the suspicion.
    if members < wanted + 2 || confirmations >= wanted {
        return Span::millis(shortest);
    }
    let longest = shortest * timing.suspicion_stretch;
    let share = log10_milli(confirmations + 1) * 1_000 / log10_milli(wanted + 1);
    Span::millis(longest - (longest - shortest) * share / 1_000)
}

/// A thousand times the logarithm of `number` to the base ten. In whole numbers, so that it is the
/// same on every machine.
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
    fn logarithms_are_right_to_a_thousandth() {
        for (number, log) in [(1, 0), (2, 301), (3, 477), (10, 1_000), (11, 1_041), (1_000, 3_000)]
        {
            assert!(log10_milli(number).abs_diff(log) <= 1, "{number}: {}", log10_milli(number));
        }
    }

    #[test]
    fn more_reporters_and_fewer_members_make_a_suspicion_shorter() {
        let span = |members, reporters: usize| {
            suspicion_span(&Timing::LAN, members, reporters - 1).as_millis()
        };
        assert_eq!(span(3, 1), 1_200, "no other member can confirm it");
        assert_eq!(span(10, 3), 1_200);
        assert_eq!(span(10, 1), 4_800);
        assert!((2_500..2_600).contains(&span(10, 2)));
        assert_eq!(span(100, 3), 2_400);
        assert_eq!(span(1_000, 3), 3_600);
    }
}
