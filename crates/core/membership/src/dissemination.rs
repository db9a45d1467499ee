//! How members learn each other's state: updates, records, refutation, and the status that the node
//! sees. See "Noticing a dead node" in `docs/protocol.md`.
//!
//! Of one generation of a member the highest incarnation is believed, and of one incarnation the
//! later [`State`]. One other member cannot make a member unreachable or down, except in the
//! smallest clusters: its report counts as a suspicion.

use std::cmp::Ordering;

use conduct_model::{NodeKey, Span, Time};

use crate::members::{Failures, Flaps, GROUPS, MEMBERS_MAX, Member, Missing, OwnVote, Status};
use crate::membership::{DiskKey, DiskRecord, Effect, Membership, Notice};
use crate::messages::{
    Body, Claim, Delivery, GENERATION_JUMP_MAX, INCARNATION_JUMP_MAX, INCARNATION_MAX,
    MemberRecord, RECORDS_MAX, REQUESTED_MEMBERS_MAX, Refusal, ShortKey, State, Update,
};
use crate::peers::Topic;
use crate::timing::Timing;

/// If more updates wait than this, a member gets several datagrams at once.
const UPDATES_PER_DATAGRAM: usize = 16;
/// At most this many datagrams go to one member at once.
const DATAGRAMS_MAX: usize = 8;
/// Two nodes compare their member tables only if these differ for this long: updates are on their
/// way.
const COMPARE_AFTER: Span = Span::millis(600);
/// After this span without a difference the next one is a new one.
const DIFFERENCE_FORGOTTEN_AFTER: Span = Span::secs(3);
/// In a cluster of up to this many core nodes one report is enough: there may be no second reporter.
const ONE_REPORTER_MEMBERS_MAX: usize = 3;
/// A member that refutes so often in a row, and answers no probe, is unreachable.
const MUTE_REFUTATIONS_MAX: u8 = 3;

impl Membership {
    // Sending updates.

    pub(crate) fn has_gossip(&self) -> bool {
        !self.updates.is_empty() || !self.agents.changed.is_empty()
    }

    pub(crate) fn gossip(&mut self) {
        let slowdown = self.slowdown();
        self.timers.gossip = self.now + self.timing.gossip_every.times(slowdown);
        self.send_changes_to_agents();
        let datagrams_max = if slowdown > 1 { 1 } else { DATAGRAMS_MAX };
        let datagrams = (self.updates.len() / UPDATES_PER_DATAGRAM).clamp(1, datagrams_max);
        for key in self.gossip_targets(self.timing.gossip_fan_out, |_| true) {
            for _ in 0..datagrams {
                let updates = self.take_updates(&key);
                self.send(key, Delivery::Datagram, Body::Gossip(updates));
            }
        }
    }

    /// Takes as many updates as one datagram holds. An agent gets none, because it would not pass them
    /// on, and sends only its own state.
    pub(crate) fn take_updates(&mut self, to: &NodeKey) -> Vec<Update> {
        if self.updates.is_empty() || !self.is_core(to) {
            return Vec::new();
        }
        let (own_state, is_agent) = (Topic::State(self.me), !self.own().is_core);
        let times = retransmits(&self.timing, self.members.present());
        let (members, failures) = (&self.members, &self.failures);
        let render = |topic| match topic {
            _ if is_agent && topic != own_state => None,
            Topic::State(key) => {
                let member = members.get(&key)?;
                let is_sent = !matches!(member.state, State::Remembered | State::Suspect);
                is_sent.then(|| Update::State { member: ShortKey::of(&key), claim: member.claim() })
            }
            Topic::Record(key) => {
                let member = members.get(&key)?;
                let is_sent = member.state != State::Remembered;
                is_sent.then(|| Update::Full(Box::new(member.record())))
            }
            Topic::Suspicion { member, reporter } => {
                let suspicion = failures.get(&member)?.suspicion.as_ref()?;
                let claim = members.get(&member)?.claim();
                suspicion.reporters.contains(&reporter).then(|| Update::Suspicion {
                    member: ShortKey::of(&member),
                    generation: claim.generation,
                    incarnation: claim.incarnation,
                    reporter: ShortKey::of(&reporter),
                })
            }
        };
        self.updates.take(self.update_bytes_max, times, render)
    }

    /// Up to `count` core nodes to send something to, of those that `lack` it.
    pub fn gossip_targets(
        &mut self,
        count: usize,
        lack: impl Fn(&NodeKey) -> bool,
    ) -> Vec<NodeKey> {
        let (members, links) = (&self.members, &self.links);
        let passes_on = |member: &Member| member.is_core && member.state.is_present();
        let is_fit = |key: &NodeKey| {
            links.is_up(key) && members.get(key).is_some_and(passes_on) && lack(key)
        };
        self.peers.next_for_gossip(count, is_fit, &mut self.random)
    }

    pub fn has_gossip_targets(&self) -> bool {
        let mut peers = self.peers.iter().map(|peer| &peer.key);
        peers.any(|key| self.members.is_present(key) && self.links.is_up(key))
    }

    /// Sends messages even without updates, because the header has changed.
    pub(crate) fn spread_header(&mut self) {
        self.updates.add_headers(retransmits(&self.timing, self.members.present()));
    }

    // Receiving updates.

    pub(crate) fn handle_updates(&mut self, from: NodeKey, updates: &[Update]) {
        let mut unknown = Vec::new();
        for update in updates {
            unknown.extend(self.handle_update(from, update));
        }
        unknown.truncate(REQUESTED_MEMBERS_MAX);
        if !unknown.is_empty() && self.now >= self.timers.request_members {
            self.timers.request_members = self.now + self.timing.gossip_every;
            self.send(from, Delivery::Stream, Body::MembersRequest(unknown));
        }
    }

    /// Returns the subject of the update if this node does not know the member or its generation.
    fn handle_update(&mut self, from: NodeKey, update: &Update) -> Option<ShortKey> {
        match *update {
            Update::State { member, claim } => {
                let Some(key) = self.known(member, claim.generation) else {
                    return Some(member);
                };
                self.updates.count_received(Topic::State(key));
                self.handle_claim(Some(from), key, claim);
            }
            Update::Suspicion { member, generation, incarnation, reporter } => {
                let Some(key) = self.known(member, generation) else {
                    return Some(member);
                };
                let reporter = self.members.find(reporter).map(|reporter| reporter.key);
                if let Some(reporter) = reporter {
                    self.updates.count_received(Topic::Suspicion { member: key, reporter });
                }
                let claim = Claim { generation, incarnation, state: State::Suspect };
                if key == self.me {
                    self.handle_claim(Some(from), key, claim);
                    return None;
                }
                let known = self.members.get(&key)?.claim();
                let is_current = (known.generation, known.incarnation) == (generation, incarnation);
                if let Some(reporter) = reporter.filter(|key| is_current && *key != self.me) {
                    self.suspect(key, reporter);
                }
            }
            Update::Full(ref record) => {
                self.updates.count_received(Topic::Record(record.key));
                self.handle_record_from(from, record);
            }
        }
        None
    }

    /// The member with this short key, unless the member or this generation of it is unknown.
    fn known(&self, member: ShortKey, generation: u64) -> Option<NodeKey> {
        let member = self.members.find(member)?;
        let is_known = member.key == self.me || generation <= member.generation.number;
        is_known.then_some(member.key)
    }

    /// `from` reports the state of a member; `None` if this node knows the state itself.
    pub(crate) fn handle_claim(&mut self, from: Option<NodeKey>, about: NodeKey, claim: Claim) {
        if about == self.me {
            return self.handle_claim_about_self(from, claim);
        }
        let Some(member) = self.members.get(&about) else {
            return;
        };
        let known = member.claim();
        if claim.generation != known.generation {
            return;
        }
        if known.state == State::Down
            && claim.state.is_present()
            && self.is_told_by_only_voter(from)
        {
            self.forget_failure(about);
            return self.handle_claim(from, about, claim);
        }
        if !overrides(&claim, &known) {
            // The last refutation of the member may have reached this node alone. Then the verdicts
            // of the others are too old to count, but they confirm its own suspicion.
            let confirms = claim.state == State::Unreachable && self.is_own_suspect(&about);
            if let Some(from) = from.filter(|_| confirms) {
                self.suspect(about, from);
            }
            return;
        }
        let jumps = claim.incarnation.saturating_sub(known.incarnation) > INCARNATION_JUMP_MAX;
        let jumps = jumps && known.state != State::Remembered && from != Some(about);
        if jumps || claim.incarnation > INCARNATION_MAX {
            return self.report_invalid(from);
        }
        if claim.state == State::Suspect {
            if let Some(from) = from {
                self.suspect(about, from);
            }
        } else if claim.state < State::Unreachable || self.believes_gone(from, about, claim) {
            self.apply(about, claim);
        }
    }

    /// Whether a member is unreachable, down or left because `from` says so. A recent message of
    /// the member itself counts more.
    fn believes_gone(&mut self, from: Option<NodeKey>, about: NodeKey, claim: Claim) -> bool {
        let (Some(from), Some(member)) = (from, self.members.get(&about)) else {
            return true;
        };
        // Only the member itself says that it has left, and its last message can be lost.
        if from == about || !member.state.is_present() || claim.state == State::Left {
            return true;
        }
        let is_active = member.was_active_within(self.now, self.timing.active_within);
        if claim.state.is_final() && self.is_reported_down_by_quorum(about, from) {
            return true;
        }
        if is_active && claim.state != State::Restarting {
            self.notify_suspect(about, claim.incarnation);
            return false;
        }
        let mut reporters = self.members.iter().filter(|it| it.is_core && it.state.is_present());
        if reporters.nth(ONE_REPORTER_MEMBERS_MAX).is_none() {
            return true;
        }
        let suspicion = |failures: &Failures| failures.suspicion.as_ref()?.unconfirmed;
        let unconfirmed = self.failures.get(&about).and_then(suspicion);
        if unconfirmed.is_some_and(|(first, _)| first != from) {
            return true;
        }
        self.suspect(about, from);
        let failures = self.failures.get_mut(&about);
        if let Some(suspicion) = failures.and_then(|failures| failures.suspicion.as_mut()) {
            suspicion.unconfirmed.get_or_insert((from, self.now));
        }
        false
    }

    /// Gives a member the state that a claim says, and spreads the claim.
    pub(crate) fn apply(&mut self, key: NodeKey, claim: Claim) {
        let Some(before) = self.members.get(&key).map(|member| member.state) else {
            return;
        };
        let state = claim.state;
        self.members.change(&key, |member| {
            member.incarnation = member.incarnation.max(claim.incarnation);
            member.state = state;
        });
        if state != State::Suspect {
            self.end_suspicion(&key, state.is_present());
            self.updates.add(Topic::State(key));
            self.note_change_for_agents(key);
        }
        self.note_presence(key, state);
        if before.is_present() != state.is_present() {
            self.reconsider_peer(&key);
        }
        if state.is_final() {
            self.failures.entry(key).or_default().forget_votes();
            self.write_member(&key);
        }
        self.report_status(&key);
    }

    /// Notes since when the member is missing, or that it is not.
    fn note_presence(&mut self, key: NodeKey, state: State) {
        let now = self.now;
        if state.is_present() {
            let Some(failures) = self.failures.get_mut(&key) else { return };
            failures.pre_votes.clear();
            // The first member is back after a cut, so this node was not slow. Other nodes reset the
            // score when they leave quarantine, which a quorum of one never enters.
            if failures.missing.take().is_some()
                && self.members.present() == 2
                && self.is_quorum_alone()
            {
                self.detector.health_score = 0;
            }
            return;
        }
        let failures = self.failures.entry(key).or_default();
        let missing = failures.missing.get_or_insert(Missing { since: now, port_closed: None });
        if state == State::Restarting {
            missing.port_closed.get_or_insert(now);
        }
        if state.is_final() {
            missing.since = now;
        }
    }

    /// A member appeared or disappeared: this node may have to choose other peers.
    fn reconsider_peer(&mut self, key: &NodeKey) {
        if self.members.is_present(key) {
            self.peers.consider(&self.members, &self.me, key);
            self.peers.is_stale |= self.voters.contains(key);
        } else {
            self.peers.is_stale |= self.peers.contains(key);
        }
    }

    pub(crate) fn write_member(&mut self, key: &NodeKey) {
        if let Some(member) = self.members.get(key) {
            let vote = self.failures.get(key).map(|failures| failures.own_vote);
            let record = DiskRecord::Member {
                record: member.record(),
                voted_down: vote.is_some_and(|vote| vote != OwnVote::None),
            };
            self.write(record, None);
        }
    }

    // Whole records: new members and new generations.

    fn handle_record_from(&mut self, from: NodeKey, record: &MemberRecord) {
        // Only the member itself may raise its generation far, or another node could use up the
        // numbers.
        let known = self.members.get(&record.key).map_or(0, |member| member.generation.number);
        if record.generation.number.saturating_sub(known) > GENERATION_JUMP_MAX {
            return self.report_invalid(from);
        }
        let source = self.members.get(&from).map(|member| member.key);
        self.handle_record(source, record);
    }

    pub(crate) fn handle_record(&mut self, from: Option<NodeKey>, record: &MemberRecord) {
        if !record.is_valid() {
            return self.report_invalid(from);
        }
        let key = record.key;
        let Some(member) = self.members.get(&key) else {
            return self.add_member(record);
        };
        let (known, is_final) = (member.generation, member.state.is_final());
        let known_order = member.join_order;
        let is_twin = record.generation.number == known.number && record.generation != known;
        if is_twin {
            self.notice(Notice::KeyUsedTwice(key));
        }
        // Two nodes with the same key and generation joined on different sides of a cut. All
        // members must keep the same one, and only the nonce differs.
        let twin_wins = is_twin && record.generation.nonce < known.nonce;
        if key == self.me {
            match is_twin {
                false => self.handle_claim_about_self(from, record.claim()),
                true if twin_wins && self.is_member() => self.end_refused(Refusal::Clone),
                true => {}
            }
            return;
        }
        match record.generation.number.cmp(&known.number) {
            Ordering::Less => {}
            Ordering::Greater => self.begin_generation_of(record),
            Ordering::Equal if is_twin => {
                if twin_wins && !is_final {
                    self.begin_generation_of(record);
                }
            }
            Ordering::Equal => {
                let order = record.join_order;
                if order != 0 && (known_order == 0 || order < known_order) {
                    self.members.change(&key, |member| member.join_order = order);
                }
                self.handle_claim(from, key, record.claim());
            }
        }
    }

    fn add_member(&mut self, record: &MemberRecord) {
        if !self.make_room() {
            return;
        }
        let mut member = Member::from(record);
        let (key, state, generation) = (record.key, member.state, record.generation);
        // Every member is reported as joined first, also one that is down or left.
        member.status = Status::Alive;
        self.members.insert(member);
        self.note_change_for_agents(key);
        self.write_member(&key);
        self.effects.push(Effect::MemberJoined { key, generation });
        self.note_presence(key, state);
        if !state.is_final() {
            self.updates.add(Topic::Record(key));
            self.reconsider_peer(&key);
        }
        self.report_status(&key);
    }

    /// A known member restarted.
    pub(crate) fn begin_generation_of(&mut self, record: &MemberRecord) {
        let (key, generation) = (record.key, record.generation);
        self.end_suspicion(&key, false);
        self.detector.probes.retain(|probe| probe.target != key);
        if let Some(failures) = self.failures.get_mut(&key) {
            let false_suspicions = failures.false_suspicions;
            let missing = failures.missing.filter(|_| record.state.is_present());
            *failures = Failures { false_suspicions, missing, ..Failures::default() };
        }
        let mut next = Member::from(record);
        let state = next.state;
        self.members.change(&key, |member| {
            next.status = if state.is_final() { member.status } else { Status::Alive };
            if member.join_order != 0 {
                next.join_order = member.join_order;
            }
            *member = next;
        });
        self.updates.add(Topic::Record(key));
        self.note_change_for_agents(key);
        self.write_member(&key);
        self.peers.is_stale = true;
        if !state.is_final() {
            self.effects.push(Effect::MemberJoined { key, generation });
        }
        self.note_presence(key, state);
        self.report_status(&key);
    }

    /// Forgets the member that has been down or left for longest, if there is no room for one more.
    fn make_room(&mut self) -> bool {
        if self.members.len() < MEMBERS_MAX {
            return true;
        }
        let oldest = self.final_members().min_by_key(|(_, since)| *since);
        let oldest = oldest.map(|(key, _)| key);
        if let Some(key) = oldest {
            self.forget_member(key);
        }
        oldest.is_some()
    }

    /// Members without a vote that are down or left, and since when.
    pub(crate) fn final_members(&self) -> impl Iterator<Item = (NodeKey, Time)> {
        let missing = self.failures.iter();
        let missing = missing.filter_map(|(key, failures)| Some((*key, failures.missing?.since)));
        missing
            .filter(|(key, _)| !self.voters.counts(key))
            .filter(|(key, _)| self.members.get(key).is_some_and(|member| member.state.is_final()))
    }

    /// Members that are missing or down become members of which nothing is known, as after a start.
    pub(crate) fn forget_failures(&mut self) {
        let failed =
            self.members.iter().filter(|it| !it.state.is_present() && it.state != State::Left);
        for key in failed.map(|member| member.key).collect::<Vec<_>>() {
            self.forget_failure(key);
        }
    }

    fn forget_failure(&mut self, key: NodeKey) {
        self.members.change(&key, |it| (it.state, it.incarnation) = (State::Remembered, 0));
        self.failures.remove(&key);
        self.note_presence(key, State::Remembered);
        self.write_member(&key);
        self.report_status(&key);
    }

    /// Members without a vote that have been down or left for [`Timing::forget_after`].
    pub fn long_absent_members(&self) -> impl Iterator<Item = NodeKey> {
        self.final_members()
            .filter(|(_, since)| self.now.since(*since) >= self.timing.forget_after)
            .map(|(key, _)| key)
    }

    /// A member that is down stays listed until it is removed, so that its alert keeps firing.
    pub(crate) fn forget_old_members(&mut self) {
        let (now, timing) = (self.now, self.timing);
        let old =
            self.long_absent_members().find(|key| !self.is_down(key) || self.removed.contains(key));
        if let Some(key) = old {
            self.forget_member(key);
        }
        self.failures.retain(|_, failures| !failures.is_obsolete(now, timing.flap_window));
    }

    fn forget_member(&mut self, key: NodeKey) {
        self.members.remove(&key);
        self.failures.remove(&key);
        self.detector.probes.retain(|probe| probe.target != key);
        self.effects.push(Effect::Write { key: DiskKey::Member(key), record: None, then: None });
    }

    // Comparing member tables (anti-entropy).

    pub(crate) fn send_members(&mut self, to: NodeKey, members: &[ShortKey]) {
        let members = members.iter().take(REQUESTED_MEMBERS_MAX);
        let known = members.filter_map(|member| self.members.find(*member));
        let known = known.filter(|member| member.state != State::Remembered);
        let records: Vec<MemberRecord> = known.map(Member::record).collect();
        if !records.is_empty() {
            self.send(to, Delivery::Stream, Body::Members { records, send_back: 0 });
        }
    }

    /// Compares this node's member table with the hash of the sender's. If they stay different, the
    /// two nodes compare the hashes of groups.
    pub(crate) fn compare_members(&mut self, from: NodeKey, members_hash: [u8; 4]) {
        let due = self.timers.compare_members;
        if members_hash == self.members.hash() || self.now < due || !self.updates.is_empty() {
            return;
        }
        let is_first = self.now.since(due) > DIFFERENCE_FORGOTTEN_AFTER;
        self.timers.compare_members = self.now + COMPARE_AFTER + self.random.span(COMPARE_AFTER);
        if !is_first {
            let hashes = self.members.group_hashes();
            self.send(from, Delivery::Stream, Body::Compare(hashes));
        }
    }

    pub(crate) fn handle_compare(&mut self, from: NodeKey, hashes: &[[u8; 4]]) {
        let own = self.members.group_hashes();
        if hashes.len() == GROUPS {
            let differ = (0..GROUPS).filter(|group| own[*group] != hashes[*group]);
            let differ = differ.fold(0, |all, group| all | 1 << group);
            self.send_groups(from, differ, differ);
        }
    }

    /// Sends all members of some groups, and asks for the receiver's members of others.
    pub(crate) fn send_groups(&mut self, to: NodeKey, groups: u32, send_back: u32) {
        let mut records = self.members.records_in(groups);
        while records.len() > RECORDS_MAX {
            let rest = records.split_off(RECORDS_MAX);
            self.send(to, Delivery::Stream, Body::Members { records, send_back: 0 });
            records = rest;
        }
        if !records.is_empty() || send_back != 0 {
            self.send(to, Delivery::Stream, Body::Members { records, send_back });
        }
    }

    pub(crate) fn handle_records(
        &mut self,
        from: NodeKey,
        records: &[MemberRecord],
        send_back: u32,
    ) {
        for record in records.iter().take(RECORDS_MAX) {
            self.handle_record_from(from, record);
        }
        if send_back != 0 {
            self.send_groups(from, send_back, 0);
        }
    }

    // The status of members in effects. A flapping member is alive only after some time without a
    // failed probe, so that instances do not move with every change.

    fn report_status(&mut self, key: &NodeKey) {
        let Some(member) = self.members.get(key) else {
            return;
        };
        let status = Status::from(member.state);
        if *key == self.me || status == member.status() {
            if let Some(flaps) = self.flaps(key) {
                flaps.alive_at = None;
            }
        } else if status != Status::Alive || self.is_alive_at_once(*key) {
            self.change_status(*key, status);
        }
    }

    pub(crate) fn change_status(&mut self, key: NodeKey, status: Status) {
        self.members.change(&key, |member| member.status = status);
        self.effects.push(Effect::MemberChanged { key, status });
    }

    fn flaps(&mut self, key: &NodeKey) -> Option<&mut Flaps> {
        self.failures.get_mut(key)?.flaps.as_mut()
    }

    /// Counts a return of a member. Returns whether the member is alive at once.
    fn is_alive_at_once(&mut self, key: NodeKey) -> bool {
        let (now, timing) = (self.now, &self.timing);
        let flaps = self.failures.entry(key).or_default().flaps.get_or_insert(Flaps {
            since: now,
            count: 0,
            alive_at: None,
        });
        if flaps.alive_at.is_some() {
            return false;
        }
        if now.since(flaps.since) >= timing.flap_window {
            (flaps.since, flaps.count) = (now, 0);
        }
        flaps.count = flaps.count.saturating_add(1);
        let is_alive = flaps.count <= timing.flaps_free;
        flaps.alive_at = (!is_alive).then_some(now + timing.flap_quiet);
        is_alive
    }

    /// Links that work in one direction can carry suspicions and refutations, and no probe. Then the
    /// member is alive, and unreachable for this node.
    pub(crate) fn count_mute_refutation(&mut self, key: NodeKey) {
        let (now, quiet) = (self.now, self.timing.flap_quiet);
        let failures = self.failures.entry(key).or_default();
        failures.mute_refutations = failures.mute_refutations.saturating_add(1);
        if failures.mute_refutations < MUTE_REFUTATIONS_MAX {
            return;
        }
        let flaps = failures.flaps.get_or_insert(Flaps { since: now, count: 0, alive_at: None });
        flaps.alive_at = Some(now + quiet);
        if self.status(&key) == Some(Status::Alive) {
            self.change_status(key, Status::Unreachable);
        }
    }

    /// The member has answered a probe.
    pub(crate) fn end_mute_refutations(&mut self, key: &NodeKey) {
        if let Some(failures) = self.failures.get_mut(key)
            && std::mem::take(&mut failures.mute_refutations) >= MUTE_REFUTATIONS_MAX
            && let Some(alive_at) = failures.flaps.as_mut().and_then(|it| it.alive_at.as_mut())
        {
            *alive_at = self.now;
            self.end_flapping();
        }
    }

    /// This node's own probe of the member failed. Failed probes of other members do not count
    /// here, because their own connections may be broken.
    pub(crate) fn restart_flap_quiet(&mut self, key: &NodeKey) {
        let alive_at = self.now + self.timing.flap_quiet;
        if let Some(flaps) = self.flaps(key).filter(|flaps| flaps.alive_at.is_some()) {
            flaps.alive_at = Some(alive_at);
        }
    }

    /// Reports flapping members as alive after they were quiet for long enough.
    pub(crate) fn end_flapping(&mut self) {
        let now = self.now;
        let mut quiet = Vec::new();
        for (key, failures) in &mut self.failures {
            if let Some(flaps) = &mut failures.flaps
                && flaps.alive_at.take_if(|at| *at <= now).is_some()
            {
                quiet.push(*key);
            }
        }
        for key in quiet {
            let member = self.members.get(&key);
            if member.is_some_and(|it| it.state.is_present() && it.status() != Status::Alive) {
                self.change_status(key, Status::Alive);
            }
        }
    }

    // Claims of other members about this node.

    fn handle_claim_about_self(&mut self, from: Option<NodeKey>, claim: Claim) {
        let own = self.own().claim();
        if claim.generation > own.generation {
            // Either a mistake, or another node took this one's place. This node asks the sender
            // for admission again, and the sender refuses if there is another node.
            if let Some(from) = from {
                self.send_hello(from);
            }
        } else if claim.generation == own.generation && claim.state.is_final() {
            self.check_quorum();
        } else if claim.generation == own.generation {
            let is_invented = claim.state < State::Suspect && claim.incarnation > own.incarnation;
            if is_invented {
                self.report_invalid(from);
            }
            if is_invented || claim.state >= State::Suspect {
                self.refute(from, claim.incarnation);
            }
        }
    }

    /// Raises the own incarnation above the suspected one, and spreads it.
    pub(crate) fn refute(&mut self, from: Option<NodeKey>, suspected: u32) {
        let own = self.own().incarnation;
        if suspected >= own {
            // Only this node raises its incarnation, and never so far. Following would use up the
            // numbers.
            if suspected - own > INCARNATION_JUMP_MAX || suspected >= INCARNATION_MAX {
                return self.report_invalid(from);
            }
            self.members.change(&self.me, |member| member.incarnation = suspected + 1);
            self.detector.raise_health_score();
            self.updates.add(Topic::State(self.me));
        }
        if let Some(from) = from.filter(|from| *from != self.me) {
            let update = self.own_state(self.own().state);
            self.send(from, Delivery::Datagram, Body::Gossip(vec![update]));
        }
    }

    pub(crate) fn own_state(&self, state: State) -> Update {
        Update::State { member: ShortKey::of(&self.me), claim: self.own().claim().with(state) }
    }
}

/// How often an update is sent.
fn retransmits(timing: &Timing, members: usize) -> u32 {
    timing.retransmit_factor * (members.max(1).ilog10() + 1)
}

/// Whether a claim replaces what is known.
fn overrides(claim: &Claim, known: &Claim) -> bool {
    if claim.state.is_final() || known.state.is_final() {
        return claim.state > known.state && claim.state.is_final();
    }
    (claim.incarnation, claim.state) > (known.incarnation, known.state)
        || (known.state == State::Remembered && claim.state != State::Remembered)
}
