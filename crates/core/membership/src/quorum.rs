//! How a node knows that it has a quorum of the voters, and how it enters and leaves quarantine.
//! See "Quorum and quarantine" in `docs/protocol.md`.
//!
//! Every ack of a voter proves contact. When the last contact with a quorum gets old, or something
//! else suggests that the quorum is lost, the node checks its quorum: it probes all voters at once.
//! Without a quorum it goes into quarantine. There it changes nothing until a quorum answers and
//! the state of those voters was pulled.

use conduct_model::{NodeKey, SortedSet, Span, Time};

use crate::members::Status;
use crate::membership::{
    DiskKey, DiskRecord, Effect, Exit, Membership, Phase, Purpose, Quarantine, QuarantineReason,
    Quorum, SyncAttempt,
};
use crate::messages::{Body, ContactAge, Delivery, State};
use crate::peers::Topic;

/// Later contact is reported only if it is later by this much.
const CONTACT_REPORTED_EVERY: Span = Span::millis(200);
/// At most this many members are informed of a failed quorum check.
const INFORMED_MAX: usize = 24;

impl Quorum {
    /// Since when this node has been out of quarantine, if it is.
    pub(crate) fn free_since(&self) -> Option<Time> {
        match self.quarantine {
            Quarantine::Outside { since } => Some(since),
            Quarantine::Inside { .. } => None,
        }
    }

    /// Whether this generation has not been out of quarantine yet.
    pub(crate) fn is_new_generation(&self) -> bool {
        use QuarantineReason::{DeclaredDown, NotAdmitted, Starting};
        matches!(
            self.quarantine,
            Quarantine::Inside { reason: Starting | DeclaredDown | NotAdmitted, .. }
        )
    }

    fn exit(&mut self) -> Option<&mut Exit> {
        match &mut self.quarantine {
            Quarantine::Inside { exit, .. } => exit.as_mut(),
            Quarantine::Outside { .. } => None,
        }
    }

    pub(crate) fn raise_contact(&mut self, contact: Option<Time>) {
        self.contact = self.contact.max(contact);
        self.own_contact = self.own_contact.max(contact);
    }

    pub(crate) fn forget_contact(&mut self) {
        (self.contact, self.own_contact) = (None, None);
    }

    fn has_contact_within(&self, now: Time, span: Span) -> bool {
        self.contact.is_some_and(|contact| now.since(contact) < span)
    }
}

impl Membership {
    /// Whether this voter answers this node: the last quorum check if this node votes, otherwise
    /// probes.
    pub fn voter_answers(&self, voter: &NodeKey) -> bool {
        if *voter == self.me {
            return true;
        }
        // Probes take longer than a quorum check to find an unreachable voter. With them a voter
        // that has just gone into quarantine would still count all others as alive.
        match self.is_voter() {
            true => {
                let answered = self.voters.last_round_trip(voter);
                answered.is_some() && answered >= self.quorum.check_began
            }
            false => self.status(voter) == Some(Status::Alive),
        }
    }

    // Contact with a quorum.

    /// A voter answered what this node sent at `sent`.
    pub(crate) fn handle_voter_answer(
        &mut self,
        voter: &NodeKey,
        sent: Time,
        epoch: u64,
        age: ContactAge,
    ) {
        if !self.voters.counts(voter) || self.voters.has_forgotten(voter) {
            return;
        }
        self.voters.add_round_trip(voter, sent);
        let own = self.voters.contact(&self.me).map(|contact| contact.min(self.now));
        self.quorum.raise_contact(own);
        // A node without a vote has contact through any voter that has it. The voter measured the
        // age after `sent`, so the contact is at least as recent as `sent` minus the age.
        if let Some(age) = age
            && !self.is_voter()
            && self.voters.contains(voter)
            && epoch >= self.voters.epoch()
        {
            let contact = sent.before(Span::millis(age.into()));
            self.quorum.contact = self.quorum.contact.max(Some(contact));
        }
        self.report_contact();
        self.leave_quarantine_if_synced();
    }

    /// The age of this voter's own contact, for nodes without a vote.
    pub(crate) fn contact_age(&self) -> ContactAge {
        let age = self.now.since(self.quorum.contact.filter(|_| self.is_voter())?);
        let is_fresh = age < self.timing.contact_window;
        u16::try_from(age.as_millis()).ok().filter(|_| is_fresh)
    }

    /// A new generation reports no contact until it leaves quarantine: the instances of the
    /// previous generation may run elsewhere by now.
    fn report_contact(&mut self) {
        let quorum = &mut self.quorum;
        let Some(contact) = quorum.own_contact.filter(|_| !quorum.is_new_generation()) else {
            return;
        };
        let reported = quorum.reported_contact;
        if reported.is_none_or(|reported| contact >= reported + CONTACT_REPORTED_EVERY) {
            quorum.reported_contact = Some(contact);
            self.effects.push(Effect::QuorumContact(contact));
        }
    }

    /// Whether this node is a quorum by itself. Every step asks this, so the common case is fast.
    pub(crate) fn is_quorum_alone(&self) -> bool {
        self.voters().keys.len() < 3 && self.voters.is_quorum(|key| *key == self.me)
    }

    fn is_quorum_with_own(&self, others: &SortedSet<NodeKey>) -> bool {
        self.voters.is_quorum(|key| *key == self.me || others.contains(key))
    }

    pub(crate) fn check_contact(&mut self) {
        if self.is_quorum_alone() {
            self.quorum.raise_contact(Some(self.now));
            self.report_contact();
        }
        if self.is_quarantined() {
            return;
        }
        let Quorum { contact, own_contact, needs_leases, .. } = self.quorum;
        let needed = if needs_leases { own_contact } else { contact };
        if !self.quorum.has_contact_within(self.now, self.timing.contact_window) {
            self.quarantine(QuarantineReason::ContactLost);
        } else if needed.is_none_or(|at| self.now.since(at) >= self.timing.contact_check_after) {
            self.check_quorum();
        }
    }

    pub(crate) fn contact_due(&self) -> Time {
        let Some(contact) = self.quorum.contact.filter(|_| !self.is_quarantined()) else {
            return Time::NEVER;
        };
        let check_due = contact + self.timing.contact_check_after;
        match check_due > self.now && !self.is_quorum_alone() {
            true => check_due,
            false => contact + self.timing.contact_window,
        }
    }

    // The quorum check. Outside quarantine it ends after a second. In quarantine it goes on until a
    // quorum has answered.

    /// Checks the quorum because it may be lost.
    pub(crate) fn check_quorum(&mut self) {
        let (now, every) = (self.now, self.timing.quorum_check_every);
        let is_early = self.quorum.free_check_began.is_some_and(|last| now.since(last) < every);
        if !is_early && !self.is_quarantined() && self.quorum.check.is_none() {
            self.quorum.free_check_began = Some(now);
            self.begin_quorum_check();
        }
    }

    fn begin_quorum_check(&mut self) {
        self.cancel_quorum_check();
        self.quorum.check_began = Some(self.now);
        self.quorum.check = Some(SortedSet::new());
        self.probe_all_voters();
    }

    pub(crate) fn probe_all_voters(&mut self) {
        for voter in self.other_voters() {
            if self.members.get(&voter).is_some() {
                self.probe(voter, Purpose::Quorum);
            }
        }
    }

    /// Ends the check without a result.
    pub(crate) fn cancel_quorum_check(&mut self) {
        self.quorum.check = None;
        self.detector.probes.retain(|probe| probe.purpose != Purpose::Quorum);
    }

    /// Some of the voters that answered, to probe one that did not.
    pub(crate) fn draw_voters_that_answered(&mut self) -> Vec<NodeKey> {
        let mut voters: Vec<NodeKey> = self.quorum.check.iter().flatten().copied().collect();
        self.random.draw(&mut voters, self.timing.relays);
        voters
    }

    pub(crate) fn count_in_quorum_check(&mut self, voter: NodeKey, sent: Time) {
        let counts = Some(sent) >= self.quorum.check_began && self.voters.counts(&voter);
        if let Some(answered) = self.quorum.check.as_mut().filter(|_| counts) {
            answered.insert(voter);
            self.pull_state_of_quorum();
        }
    }

    pub(crate) fn quorum_check_ends(&self) -> Time {
        match self.quorum.check_began {
            Some(began) if self.quorum.check.is_some() && !self.is_quarantined() => {
                began + self.timing.quorum_check_within
            }
            _ => Time::NEVER,
        }
    }

    pub(crate) fn end_quorum_check(&mut self) {
        if self.now < self.quorum_check_ends() {
            return;
        }
        let Some(answered) = self.quorum.check.take() else {
            return;
        };
        self.cancel_quorum_check();
        // For a node without a vote one voter with contact is enough.
        let window = self.timing.contact_window;
        let has_contact_through_voter = !self.is_voter()
            && !answered.is_empty()
            && self.quorum.has_contact_within(self.now, window);
        if self.is_quorum_with_own(&answered) || has_contact_through_voter {
            // Later voters may have missed the verdict of earlier ones, who never take it back.
            let is_declared_down =
                self.quorum.declared_down_by.iter().any(|it| self.voters.counts(it));
            if is_declared_down && self.phase == Phase::Member {
                self.begin_next_generation();
            }
            return;
        }
        self.quarantine(QuarantineReason::QuorumCheckFailed);
        // Other nodes on this side of a cut may so far have probed only each other.
        let mut informed: Vec<NodeKey> = self.peers.iter().map(|peer| peer.key).collect();
        informed.retain(|key| self.members.is_present(key));
        self.random.draw(&mut informed, INFORMED_MAX);
        for key in informed {
            self.send(key, Delivery::Datagram, Body::QuorumLost);
        }
    }

    // Quarantine.

    /// Enters quarantine, or changes its reason. An attempt to leave it begins again.
    pub(crate) fn quarantine(&mut self, reason: QuarantineReason) {
        self.cancel_quorum_check();
        let before = match &self.quorum.quarantine {
            Quarantine::Outside { .. } => None,
            Quarantine::Inside { reason, .. } => Some(*reason),
        };
        // A new generation keeps its reason, because other rules depend on it.
        let stays = self.quorum.is_new_generation() && reason < QuarantineReason::DeclaredDown;
        let reason = before.filter(|_| stays).unwrap_or(reason);
        if before != Some(reason) {
            self.effects.push(Effect::Quarantined(reason));
        }
        self.quorum.quarantine = Quarantine::Inside { reason, exit: None };
        self.drop_proposal();
    }

    /// Begins the attempt to leave quarantine again. Earlier answers no longer count.
    pub(crate) fn restart_quarantine_exit(&mut self) {
        if let Quarantine::Inside { exit, .. } = &mut self.quorum.quarantine {
            *exit = None;
            self.cancel_quorum_check();
        }
    }

    /// When this node next tries to leave quarantine.
    pub(crate) fn quarantine_exit_due(&self) -> Time {
        let Quarantine::Inside { exit, .. } = &self.quorum.quarantine else {
            return Time::NEVER;
        };
        let within = match exit {
            _ if !self.voters.exist() => return Time::NEVER,
            None => return self.detector.grace_ends,
            Some(exit) if exit.requested.is_empty() => self.timing.quorum_check_within,
            Some(_) => self.timing.sync_within,
        };
        self.quorum.check_began.unwrap_or_default() + within
    }

    /// Checks the quorum again and again until one answers.
    pub(crate) fn try_to_leave_quarantine(&mut self) {
        if self.now < self.quarantine_exit_due() {
            return;
        }
        let Quarantine::Inside { exit, .. } = &mut self.quorum.quarantine else {
            return;
        };
        let last = exit.replace(Exit::default());
        if last.is_some() && self.needs_new_generation() {
            return self.begin_next_generation();
        }
        if last.is_some() && self.lacks_members() {
            self.dial_any_seed();
        }
        let SyncAttempt(last) = self.quorum.last_attempt;
        self.quorum.last_attempt = SyncAttempt(last + 1);
        self.begin_quorum_check();
        self.pull_state_of_quorum();
    }

    /// Whether there is a quorum only with voters that declared this generation down.
    fn needs_new_generation(&self) -> bool {
        let Quorum { check, declared_down_by, .. } = &self.quorum;
        check.as_ref().is_some_and(|answered| {
            let is_present = |key: &NodeKey| {
                *key == self.me || answered.contains(key) || declared_down_by.contains(key)
            };
            !self.is_quorum_with_own(answered) && self.voters.is_quorum(is_present)
        })
    }

    /// Once a quorum answered a node in quarantine, the node pulls the state of each of those
    /// voters.
    fn pull_state_of_quorum(&mut self) {
        let Some(answered) = self.quorum.check.clone() else {
            return;
        };
        if !self.is_quorum_with_own(&answered) && !self.is_all_that_is_left(&answered) {
            return;
        }
        let Some(exit) = self.quorum.exit() else {
            return;
        };
        let new: Vec<NodeKey> = answered.difference(&exit.requested).copied().collect();
        exit.requested.extend(&new);
        let attempt = self.quorum.last_attempt;
        for from in new {
            if self.quorum.has_forgotten {
                // The voter knows which members are down. The node that admitted this one may not.
                self.send_hello(from);
            }
            self.effects.push(Effect::PullState { attempt, from });
        }
        self.leave_quarantine_if_synced();
    }

    pub(crate) fn handle_pulled_state(&mut self, attempt: SyncAttempt, from: NodeKey) {
        let is_current = attempt == self.quorum.last_attempt;
        if let Some(exit) = self.quorum.exit()
            && is_current
            && exit.requested.contains(&from)
        {
            exit.pulled.insert(from);
            self.leave_quarantine_if_synced();
        }
    }

    fn leave_quarantine_if_synced(&mut self) {
        let Quarantine::Inside { exit: Some(exit), .. } = &self.quorum.quarantine else {
            return;
        };
        let is_alone = self.voters.is_quorum(|key| *key == self.me);
        let is_synced = !exit.pulled.is_empty()
            && self.is_quorum_with_own(&exit.pulled)
            && self.quorum.has_contact_within(self.now, self.timing.contact_window);
        let has_all = self.is_all_that_is_left(&exit.pulled);
        // A voter that has forgotten waits until the others have removed it.
        if !has_all && (self.voters.has_forgotten(&self.me) || !is_alone && !is_synced) {
            return;
        }
        if has_all {
            self.quorum.raise_contact(self.quorum.check_began);
        }
        self.cancel_quorum_check();
        self.quorum.quarantine = Quarantine::Outside { since: self.now };
        if self.quorum.has_forgotten {
            self.set_forgotten(false);
        }
        // The failures were those of the lost quorum. With the high score a member that fails now
        // would be found late.
        self.detector.health_score = 0;
        self.detector.failures_in_a_row = 0;
        if is_alone {
            self.quorum.raise_contact(Some(self.now));
        }
        self.effects.push(Effect::Released);
        self.report_contact();
        if self.own().state == State::Joining {
            self.members.change(&self.me, |member| member.state = State::Alive);
            self.updates.add(Topic::State(self.me));
        }
    }

    // When this node has forgotten.

    pub(crate) fn set_forgotten(&mut self, has_forgotten: bool) {
        self.quorum.has_forgotten = has_forgotten;
        self.show_own_standing();
        let record = has_forgotten.then_some(DiskRecord::Forgotten);
        self.effects.push(Effect::Write { key: DiskKey::Forgotten, record, then: None });
    }

    /// Whether so many voters have forgotten, this one among them, that the rest is no quorum, and
    /// `others` are all other voters. Then nobody can take this node in, and nobody knows more.
    fn is_all_that_is_left(&self, others: &SortedSet<NodeKey>) -> bool {
        self.voters.has_forgotten(&self.me)
            && !self.voters.is_quorum(|_| true)
            && self.other_voters().iter().all(|key| others.contains(key))
    }

    // When voters have declared this node down.

    /// The votes of a quorum end a generation at once. Fewer end it after a quorum check, if that
    /// shows that the node is not cut off.
    pub(crate) fn handle_vote_against_self(&mut self, voter: NodeKey) {
        if !self.is_member() {
            return;
        }
        if self.voters.counts(&voter) {
            self.quorum.declared_down_by.insert(voter);
        }
        match self.voters.is_quorum(|voter| self.quorum.declared_down_by.contains(voter)) {
            true => self.begin_next_generation(),
            false => self.check_quorum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contact_only_rises_and_is_over_exactly_at_the_end_of_its_window() {
        let (mut quorum, at, window) = (Quorum::default(), Time::from_millis, Span::millis(100));
        quorum.raise_contact(Some(at(50)));
        quorum.raise_contact(Some(at(20)));
        assert_eq!(quorum.own_contact, Some(at(50)));
        assert_eq!([149, 150].map(|now| quorum.has_contact_within(at(now), window)), [true, false]);
        quorum.forget_contact();
        assert!(!quorum.has_contact_within(at(50), window));
    }
}
