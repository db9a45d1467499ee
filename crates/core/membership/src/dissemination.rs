//! Dissemination of member state: gossip, anti-entropy, refutation and status reporting. See
//! "Failure detection" in `docs/internals/protocol.md`.
//!
//! If reports about the same generation of a member conflict, the one with the highest incarnation
//! wins, and ties go to the greater [`State`]. Except in the smallest clusters, a single report
//! that a member is unreachable or down only makes the member suspect.

use std::cmp::Ordering;

use conduct_model::{NodeKey, Time, TimeSpan};

use crate::members::{Failures, Flaps, GROUPS, MEMBERS_MAX, Member, Missing, OwnVote, Status};
use crate::membership::{Continuation, DiskKey, DiskRecord, Effect, Membership, Notice};
use crate::messages::{
    Body, Claim, Delivery, GENERATION_JUMP_MAX, INCARNATION_JUMP_MAX, INCARNATION_MAX,
    MemberRecord, RECORDS_MAX, REQUESTED_MEMBERS_MAX, Rejection, ShortKey, State, Update,
};
use crate::peers::Topic;
use crate::timing::Timing;

/// Estimated number of updates per datagram, used to decide how many datagrams a gossip round sends
/// to each target.
const UPDATES_PER_DATAGRAM: usize = 16;
/// Maximum number of datagrams sent to one member per gossip round.
const DATAGRAMS_MAX: usize = 8;
/// How long this node's member table must differ from a peer's before the two are reconciled
/// (anti-entropy). The delay lets in-flight updates arrive.
const COMPARE_DELAY: TimeSpan = TimeSpan::millis(600);
/// How long this node remembers that a peer's member table differed from its own. Tables are only
/// reconciled if a mismatch persists for a while. Once a mismatch is forgotten, the next one starts
/// that wait over.
const MISMATCH_TTL: TimeSpan = TimeSpan::secs(3);
/// With at most this many live core nodes, one report is enough to establish that a member has
/// failed. Such a small cluster may have no second node to confirm the report.
const ONE_REPORTER_MEMBERS_MAX: usize = 3;
/// How many times in a row a suspected member may announce that it is alive while acknowledging no
/// probes. A member that reaches this limit is reported as unreachable despite its announcements.
const REFUTATIONS_WITHOUT_ACK_MAX: u8 = 3;

impl Membership {
    // Sending updates.

    pub(crate) fn has_gossip(&self) -> bool {
        !self.updates.is_empty() || !self.agents.changed.is_empty()
    }

    pub(crate) fn gossip(&mut self) {
        let slowdown = self.slowdown();
        self.timers.gossip = self.now + self.timing.gossip_interval.times(slowdown);
        self.send_changes_to_agents();

        let datagrams_max = if slowdown > 1 { 1 } else { DATAGRAMS_MAX };
        let datagrams = (self.updates.len() / UPDATES_PER_DATAGRAM).clamp(1, datagrams_max);
        for key in self.gossip_targets(self.timing.gossip_fan_out) {
            for _ in 0..datagrams {
                let updates = self.take_updates(&key);
                self.send(key, Delivery::Datagram, Body::Gossip(updates));
            }
        }
    }

    /// Takes as many queued gossip updates as fit in one datagram to the peer `to`. Agents do not
    /// forward gossip, so they receive no updates and send only updates about themselves.
    pub(crate) fn take_updates(&mut self, to: &NodeKey) -> Vec<Update> {
        if self.updates.is_empty() || !self.is_core(to) {
            return Vec::new();
        }

        let own_state = Topic::State(self.me);
        let is_agent = !self.local_member().is_core;
        let transmits_max = retransmits(&self.timing, self.members.live_count());
        let members = &self.members;
        let failures = &self.failures;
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

        self.updates.take(self.update_bytes_max, transmits_max, render)
    }

    /// Selects up to `count` connected core nodes to gossip to.
    pub fn gossip_targets(&mut self, count: usize) -> Vec<NodeKey> {
        let members = &self.members;
        let links = &self.links;
        let forwards_gossip = |member: &Member| member.is_core && member.state.is_live();
        let is_eligible =
            |key: &NodeKey| links.is_up(key) && members.get(key).is_some_and(forwards_gossip);
        self.peers.next_for_gossip(count, is_eligible, &mut self.random)
    }

    /// Announces a change to this node's own state. Every message header carries that state, so
    /// this just schedules gossip messages, even if there are no updates to put in them.
    pub(crate) fn gossip_header(&mut self) {
        self.updates.add_headers(retransmits(&self.timing, self.members.live_count()));
    }

    // Receiving updates.

    pub(crate) fn handle_updates(&mut self, from: NodeKey, updates: &[Update]) {
        let mut unknown = Vec::new();
        for update in updates {
            unknown.extend(self.handle_update(from, update));
        }
        self.request_members(from, unknown);
    }

    pub(crate) fn request_members(&mut self, from: NodeKey, mut unknown: Vec<ShortKey>) {
        unknown.truncate(REQUESTED_MEMBERS_MAX);
        if !unknown.is_empty() && self.now >= self.timers.request_members {
            self.timers.request_members = self.now + self.timing.gossip_interval;
            self.send(from, Delivery::Stream, Body::MembersRequest(unknown));
        }
    }

    /// Applies one gossip update. If this node does not know the member or its generation, returns
    /// the member's abbreviated node key. The caller uses it to request the member's details.
    fn handle_update(&mut self, from: NodeKey, update: &Update) -> Option<ShortKey> {
        match *update {
            Update::State { member, claim } => {
                let Some(key) = self.resolve_short_key(member, claim.generation) else {
                    return Some(member);
                };
                self.updates.count_received(Topic::State(key));
                self.handle_claim(Some(from), key, claim);
            }
            Update::Suspicion { member, generation, incarnation, reporter } => {
                let Some(key) = self.resolve_short_key(member, generation) else {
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

    /// Expands an abbreviated node ID to the full ID. Returns `None` if the member is unknown, or
    /// if `generation` is newer than the generation in the member table.
    pub(crate) fn resolve_short_key(&self, member: ShortKey, generation: u64) -> Option<NodeKey> {
        let member = self.members.find(member)?;
        let is_known = member.key == self.me || generation <= member.generation.number;
        is_known.then_some(member.key)
    }

    /// Validates a report of a member's state and merges it into the member table. `from` is the
    /// reporting node, or `None` if this node observed the state itself.
    pub(crate) fn handle_claim(&mut self, from: Option<NodeKey>, subject: NodeKey, claim: Claim) {
        if subject == self.me {
            return self.handle_claim_about_self(from, claim);
        }

        let Some(member) = self.members.get(&subject) else {
            return;
        };
        let known = member.claim();
        if claim.generation != known.generation {
            return;
        }

        if known.state == State::Down && claim.state.is_live() && self.may_revoke_verdict(from) {
            self.reset_failure(subject);
            return self.handle_claim(from, subject, claim);
        }

        if !overrides(&claim, &known) {
            // The member's last refutation may have reached only this node. Other nodes' verdicts
            // are then stale, but still confirm this node's own suspicion.
            let confirms = claim.state == State::Unreachable && self.is_own_suspect(&subject);
            if confirms && let Some(from) = from {
                self.suspect(subject, from);
            }
            return;
        }

        let jumps = claim.incarnation.saturating_sub(known.incarnation) > INCARNATION_JUMP_MAX;
        let jumps = jumps && known.state != State::Remembered && from != Some(subject);
        if jumps || claim.incarnation > INCARNATION_MAX {
            return self.report_invalid(from);
        }

        if claim.state == State::Suspect {
            if let Some(from) = from {
                self.suspect(subject, from);
            }
        } else if claim.state < State::Unreachable
            || self.accept_failure_report(from, subject, claim)
        {
            self.apply_claim(subject, claim);
        }
    }

    /// Returns whether to trust a peer's report that a member has failed or left.
    ///
    /// A failure report is normally ignored if this node has recently heard from the member. Except
    /// in small clusters, a second peer must also report the failure. Until then, the member is
    /// only marked as suspect.
    fn accept_failure_report(
        &mut self,
        from: Option<NodeKey>,
        subject: NodeKey,
        claim: Claim,
    ) -> bool {
        let (Some(from), Some(member)) = (from, self.members.get(&subject)) else {
            return true;
        };
        // `Left` always originates from the member itself, whose final message may have been lost.
        if from == subject || !member.state.is_live() || claim.state == State::Left {
            return true;
        }

        let is_active = member.was_active_within(self.now, self.timing.active_window);
        if claim.state.is_final() && self.is_reported_down_by_quorum(subject, from) {
            return true;
        }
        if is_active && claim.state != State::Restarting {
            self.notify_suspect(subject, claim.incarnation);
            return false;
        }

        let mut reporters =
            self.members.iter().filter(|member| member.is_core && member.state.is_live());
        if reporters.nth(ONE_REPORTER_MEMBERS_MAX).is_none() {
            return true;
        }

        let suspicion = |failures: &Failures| failures.suspicion.as_ref()?.unconfirmed;
        let unconfirmed = self.failures.get(&subject).and_then(suspicion);
        if unconfirmed.is_some_and(|(first, _)| first != from) {
            return true;
        }

        self.suspect(subject, from);
        let failures = self.failures.get_mut(&subject);
        if let Some(suspicion) = failures.and_then(|failures| failures.suspicion.as_mut()) {
            suspicion.unconfirmed.get_or_insert((from, self.now));
        }
        false
    }

    /// Stores a member's reported state in the member table and queues the change for gossip.
    pub(crate) fn apply_claim(&mut self, key: NodeKey, claim: Claim) {
        let Some(before) = self.members.get(&key).map(|member| member.state) else {
            return;
        };

        let state = claim.state;
        self.members.update(&key, |member| {
            member.incarnation = member.incarnation.max(claim.incarnation);
            member.state = state;
        });

        if state != State::Suspect {
            self.clear_suspicion(&key, state.is_live());
            self.updates.add(Topic::State(key));
            self.queue_change_for_agents(key);
        }

        self.update_missing(key, state);
        if before.is_live() != state.is_live() {
            self.reconsider_peer(&key);
        }

        if state.is_final() {
            self.failures.entry(key).or_default().clear_votes();
            self.write_member(&key);
        }
        self.report_status(&key);
    }

    /// Records when a member stopped responding, or clears that time if the member is live.
    fn update_missing(&mut self, key: NodeKey, state: State) {
        let now = self.now;
        if state.is_live() {
            let Some(failures) = self.failures.get_mut(&key) else { return };
            failures.pre_votes.clear();
            // The first member is back after a partition, so the failures were not this node's
            // fault. The score is normally reset on leaving quarantine, which a quorum of one never
            // enters.
            if failures.missing.take().is_some()
                && self.members.live_count() == 2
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

    /// Handles a member joining or leaving. If that affects which members this node should probe,
    /// marks the list of probe targets as stale.
    fn reconsider_peer(&mut self, key: &NodeKey) {
        if self.members.is_live(key) {
            self.peers.consider_member(&self.members, &self.me, key);
            self.peers.is_stale |= self.voters.contains(key);
        } else {
            self.peers.is_stale |= self.peers.contains(key);
        }
    }

    pub(crate) fn write_member(&mut self, key: &NodeKey) {
        self.write_member_then(key, None);
    }

    pub(crate) fn write_member_then(&mut self, key: &NodeKey, then: Option<Continuation>) {
        if let Some(member) = self.members.get(key) {
            let vote = self.failures.get(key).map(|failures| failures.own_vote);
            let record = DiskRecord::Member {
                record: member.record(),
                voted_down: vote.is_some_and(|vote| vote != OwnVote::None),
            };
            self.write(record, then);
        }
    }

    // Full records: new members and new generations.

    fn handle_record_from(&mut self, from: NodeKey, record: &MemberRecord) {
        // Only the member itself may make a large generation jump. Otherwise another node could
        // exhaust its generation numbers.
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

        let known = member.generation;
        let is_final = member.state.is_final();
        let known_order = member.join_order;
        let is_clone = record.generation.number == known.number && record.generation != known;
        if is_clone {
            self.emit_notice(Notice::DuplicateKey(key));
        }

        // Two nodes with the same key and generation joined on different sides of a partition. All
        // members must pick the same one, so the nonce breaks the tie.
        let clone_wins = is_clone && record.generation.nonce < known.nonce;
        if key == self.me {
            if is_clone {
                if clone_wins && self.is_member() {
                    self.terminate_after_rejection(Rejection::Clone);
                }
            } else {
                self.handle_claim_about_self(from, record.claim());
            }
            return;
        }

        match record.generation.number.cmp(&known.number) {
            Ordering::Less => {}
            Ordering::Greater => self.replace_generation(record),
            Ordering::Equal if is_clone => {
                if clone_wins && !is_final {
                    self.replace_generation(record);
                }
            }
            Ordering::Equal => {
                let order = record.join_order;
                if order != 0 && (known_order == 0 || order < known_order) {
                    self.members.update(&key, |member| member.join_order = order);
                }
                self.handle_claim(from, key, record.claim());
            }
        }
    }

    fn add_member(&mut self, record: &MemberRecord) {
        if !self.ensure_capacity() {
            return;
        }

        let mut member = Member::from(record);
        let key = record.key;
        let state = member.state;
        let generation = record.generation;
        // Every member is first reported as joined, even if it is already down or has left.
        member.status = Status::Alive;

        self.members.insert(member);
        self.queue_change_for_agents(key);
        self.write_member(&key);
        self.effects.push(Effect::MemberJoined { key, generation });

        self.update_missing(key, state);
        if !state.is_final() {
            self.updates.add(Topic::Record(key));
            self.reconsider_peer(&key);
        }
        self.report_status(&key);
    }

    /// Updates the member table with a restarted member's new generation, and resets the member's
    /// failure detection state.
    pub(crate) fn replace_generation(&mut self, record: &MemberRecord) {
        let key = record.key;
        let generation = record.generation;
        self.clear_suspicion(&key, false);
        self.detector.probes.retain(|probe| probe.target != key);
        if let Some(failures) = self.failures.get_mut(&key) {
            let false_suspicions = failures.false_suspicions;
            let missing = if record.state.is_live() { failures.missing } else { None };
            *failures = Failures { false_suspicions, missing, ..Failures::default() };
        }

        let mut next = Member::from(record);
        let state = next.state;
        self.members.update(&key, |member| {
            next.status = if state.is_final() { member.status } else { Status::Alive };
            if member.join_order != 0 {
                next.join_order = member.join_order;
            }
            *member = next;
        });

        self.updates.add(Topic::Record(key));
        self.queue_change_for_agents(key);
        self.write_member(&key);
        self.peers.is_stale = true;
        if !state.is_final() {
            self.effects.push(Effect::MemberJoined { key, generation });
        }

        self.update_missing(key, state);
        self.report_status(&key);
    }

    /// Ensures that the member table can hold another member, evicting the oldest down or departed
    /// one if it is full. Returns false if none can be evicted.
    fn ensure_capacity(&mut self) -> bool {
        if self.members.len() < MEMBERS_MAX {
            return true;
        }

        let oldest = self.final_members().min_by_key(|(_, since)| *since);
        let oldest = oldest.map(|(key, _)| key);
        if let Some(key) = oldest {
            self.evict_member(key);
        }
        oldest.is_some()
    }

    /// Returns the non-voters that are down or have left, each with the time it entered that state.
    pub(crate) fn final_members(&self) -> impl Iterator<Item = (NodeKey, Time)> {
        let missing = self.failures.iter();
        let missing = missing.filter_map(|(key, failures)| Some((*key, failures.missing?.since)));
        missing
            .filter(|(key, _)| !self.voters.is_current_or_previous(key))
            .filter(|(key, _)| self.members.get(key).is_some_and(|member| member.state.is_final()))
    }

    /// Forgets which members are unresponsive or down by resetting them to [`State::Remembered`],
    /// as if they had just been loaded from disk.
    pub(crate) fn reset_failures(&mut self) {
        let failed = self
            .members
            .iter()
            .filter(|member| !member.state.is_live() && member.state != State::Left);
        for key in failed.map(|member| member.key).collect::<Vec<_>>() {
            self.reset_failure(key);
        }
    }

    fn reset_failure(&mut self, key: NodeKey) {
        self.members
            .update(&key, |member| (member.state, member.incarnation) = (State::Remembered, 0));
        self.failures.remove(&key);
        self.update_missing(key, State::Remembered);
        self.write_member(&key);
        self.report_status(&key);
    }

    /// Returns the non-voters that went down or left at least [`Timing::tombstone_ttl`] ago.
    pub fn long_absent_members(&self) -> impl Iterator<Item = NodeKey> {
        self.final_members()
            .filter(|(_, since)| self.now.since(*since) >= self.timing.tombstone_ttl)
            .map(|(key, _)| key)
    }

    /// Removes one long-absent member from the member table, and drops obsolete failure detection
    /// state. A member that is down stays listed until an operator removes it, so that its alert
    /// keeps firing.
    pub(crate) fn prune_members(&mut self) {
        let now = self.now;
        let timing = self.timing;
        let old =
            self.long_absent_members().find(|key| !self.is_down(key) || self.removed.contains(key));
        if let Some(key) = old {
            self.evict_member(key);
        }
        self.failures.retain(|_, failures| !failures.is_obsolete(now, timing.flap_window));
    }

    fn evict_member(&mut self, key: NodeKey) {
        self.members.remove(&key);
        self.failures.remove(&key);
        self.detector.probes.retain(|probe| probe.target != key);
        self.effects.push(Effect::Write { key: DiskKey::Member(key), record: None, then: None });
    }

    // Comparing member tables (anti-entropy).

    pub(crate) fn send_members(&mut self, to: NodeKey, members: &[ShortKey]) {
        let members = members.iter().take(REQUESTED_MEMBERS_MAX);
        let known = members.filter_map(|member| self.members.find(*member));
        let has_pre_voted = |key| {
            self.failures.get(key).is_some_and(|failures| failures.pre_votes.contains_key(&self.me))
        };
        let records: Vec<MemberRecord> = known
            .filter_map(|member| match member.state {
                // The state from disk may be stale, but the member has since failed its probes.
                State::Remembered => has_pre_voted(&member.key)
                    .then(|| MemberRecord { state: State::Unreachable, ..member.record() }),
                _ => Some(member.record()),
            })
            .collect();
        if !records.is_empty() {
            self.send(to, Delivery::Stream, Body::Members { records, send_back: 0 });
        }
    }

    /// Compares the hash of the sender's member table with the local one. If a mismatch persists,
    /// starts anti-entropy by sending one hash per group of members, to find where the tables
    /// differ.
    pub(crate) fn compare_members(&mut self, from: NodeKey, members_hash: [u8; 4]) {
        let due = self.timers.compare_members;
        if members_hash == self.members.hash() || self.now < due || !self.updates.is_empty() {
            return;
        }

        let is_first = self.now.since(due) > MISMATCH_TTL;
        self.timers.compare_members = self.now + COMPARE_DELAY + self.random.jitter(COMPARE_DELAY);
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

    /// Exchanges parts of the member table with a peer. The table is divided into groups of
    /// members. This sends the groups in `groups`, and asks the peer for those in `send_back`. Both
    /// are bit sets with one bit per group.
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

    // Status reporting and flap damping. A flapping member is reported as alive only after a period
    // without failed probes, so that instances do not move on every change.

    fn report_status(&mut self, key: &NodeKey) {
        let Some(member) = self.members.get(key) else {
            return;
        };
        let status = Status::from(member.state);
        if *key == self.me || status == member.status() {
            if let Some(flaps) = self.flaps(key) {
                flaps.alive_at = None;
            }
        } else if status != Status::Alive || self.record_flap(*key) {
            self.change_status(*key, status);
        }
    }

    pub(crate) fn change_status(&mut self, key: NodeKey, status: Status) {
        self.members.update(&key, |member| member.status = status);
        self.effects.push(Effect::MemberChanged { key, status });
    }

    fn flaps(&mut self, key: &NodeKey) -> Option<&mut Flaps> {
        self.failures.get_mut(key)?.flaps.as_mut()
    }

    /// Counts a member's recovery from a failure, to detect flapping. Returns whether the member
    /// may be reported as alive immediately, without a cooldown.
    fn record_flap(&mut self, key: NodeKey) -> bool {
        let now = self.now;
        let timing = &self.timing;
        let flaps = self.failures.entry(key).or_default().flaps.get_or_insert(Flaps {
            since: now,
            count: 0,
            alive_at: None,
        });
        if flaps.alive_at.is_some() {
            return false;
        }

        if now.since(flaps.since) >= timing.flap_window {
            flaps.since = now;
            flaps.count = 0;
        }
        flaps.count = flaps.count.saturating_add(1);
        let is_alive = flaps.count <= timing.flaps_allowed;
        flaps.alive_at = (!is_alive).then_some(now + timing.flap_cooldown);
        is_alive
    }

    /// Counts how often a suspected member has announced that it is alive without responding to any
    /// probe. After too many times, reports the member as unreachable.
    ///
    /// This happens when network links work in only one direction: gossip still gets through, but
    /// every probe fails.
    pub(crate) fn count_refutation_without_ack(&mut self, key: NodeKey) {
        let now = self.now;
        let cooldown = self.timing.flap_cooldown;
        let failures = self.failures.entry(key).or_default();
        failures.refutations_without_ack = failures.refutations_without_ack.saturating_add(1);
        if failures.refutations_without_ack < REFUTATIONS_WITHOUT_ACK_MAX {
            return;
        }

        let flaps = failures.flaps.get_or_insert(Flaps { since: now, count: 0, alive_at: None });
        flaps.alive_at = Some(now + cooldown);
        if self.status(&key) == Some(Status::Alive) {
            self.change_status(key, Status::Unreachable);
        }
    }

    /// Called when a member acks a probe or this node rejoins. Resets the count of how often the
    /// member has announced that it is alive without acking. If the member was marked unreachable
    /// because that count reached its limit, it is marked alive again.
    pub(crate) fn reset_refutations_without_ack(&mut self, key: &NodeKey) {
        if let Some(failures) = self.failures.get_mut(key)
            && std::mem::take(&mut failures.refutations_without_ack) >= REFUTATIONS_WITHOUT_ACK_MAX
            && let Some(alive_at) =
                failures.flaps.as_mut().and_then(|flaps| flaps.alive_at.as_mut())
        {
            *alive_at = self.now;
            self.expire_flap_cooldowns();
        }
    }

    /// Restarts the cooldown that a flapping member must wait out before it counts as alive again.
    /// Called when the member fails a probe from this node. Failures reported by other nodes do not
    /// count, because the reporter's own connection may be at fault.
    pub(crate) fn restart_flap_cooldown(&mut self, key: &NodeKey) {
        let alive_at = self.now + self.timing.flap_cooldown;
        if let Some(flaps) = self.flaps(key).filter(|flaps| flaps.alive_at.is_some()) {
            flaps.alive_at = Some(alive_at);
        }
    }

    /// Reports flapping members as alive once their cooldown has expired.
    pub(crate) fn expire_flap_cooldowns(&mut self) {
        let now = self.now;
        let mut stable = Vec::new();
        for (key, failures) in &mut self.failures {
            if let Some(flaps) = &mut failures.flaps
                && flaps.alive_at.take_if(|at| *at <= now).is_some()
            {
                stable.push(*key);
            }
        }

        for key in stable {
            let member = self.members.get(&key);
            if member
                .is_some_and(|member| member.state.is_live() && member.status() != Status::Alive)
            {
                self.change_status(key, Status::Alive);
            }
        }
    }

    // Claims about this node.

    fn handle_claim_about_self(&mut self, from: Option<NodeKey>, claim: Claim) {
        let own = self.local_member().claim();
        if claim.generation > own.generation {
            // Either the claim is wrong or another node has replaced this one. Request admission
            // again: the sender rejects the request if there is another node.
            if let Some(from) = from {
                self.send_hello(from);
            }
        } else if claim.generation == own.generation && claim.state.is_final() {
            self.check_quorum();
        } else if claim.generation == own.generation {
            let is_forged = claim.state < State::Suspect && claim.incarnation > own.incarnation;
            if is_forged {
                self.report_invalid(from);
            }
            if is_forged || claim.state >= State::Suspect {
                self.refute(from, claim.incarnation);
            }
        }
    }

    /// Refutes the suspicion that this node has failed. The node gossips that it is alive with an
    /// incarnation number above `suspected`, which overrides the suspicion.
    pub(crate) fn refute(&mut self, from: Option<NodeKey>, suspected: u32) {
        let own = self.local_member().incarnation;
        if suspected >= own {
            // Only this node raises its incarnation, so such a high value is bogus. Adopting it
            // would exhaust the incarnation numbers.
            if suspected - own > INCARNATION_JUMP_MAX || suspected >= INCARNATION_MAX {
                return self.report_invalid(from);
            }
            self.members.update(&self.me, |member| member.incarnation = suspected + 1);
            self.detector.raise_health_score();
            self.updates.add(Topic::State(self.me));
        }

        if let Some(from) = from.filter(|from| *from != self.me) {
            let update = self.own_state(self.local_member().state);
            self.send(from, Delivery::Datagram, Body::Gossip(vec![update]));
        }
    }

    pub(crate) fn own_state(&self, state: State) -> Update {
        Update::State {
            member: ShortKey::of(&self.me),
            claim: self.local_member().claim().with(state),
        }
    }
}

/// Returns how many times each gossip update is transmitted in a cluster of the given size.
fn retransmits(timing: &Timing, members: usize) -> u32 {
    timing.retransmit_factor * (members.max(1).ilog10() + 1)
}

/// Returns whether a newly reported member state, `claim`, supersedes the `known` state.
fn overrides(claim: &Claim, known: &Claim) -> bool {
    if claim.state.is_final() || known.state.is_final() {
        return claim.state > known.state && claim.state.is_final();
    }
    (claim.incarnation, claim.state) > (known.incarnation, known.state)
        || (known.state == State::Remembered && claim.state != State::Remembered)
}
