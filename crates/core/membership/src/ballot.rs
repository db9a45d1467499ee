//! How the voters change: each epoch adds or removes one voter, by single-decree Paxos. See "The
//! three agreements" in `docs/protocol.md`.
//!
//! A proposer needs promises from a quorum of the current voters, then acceptances from a quorum of
//! the current voters and a quorum of the new ones. An acceptor writes both to disk before it sends
//! them.

use conduct_model::{NodeKey, SortedSet, Span, Time, Voters};

use crate::members::Member;
use crate::membership::{DiskRecord, Effect, Membership, Notice, QuarantineReason, Then};
use crate::messages::{Body, Delivery, Header, Standing, State};
use crate::voters::{
    Accepted, Acceptor, BALLOT_ROUND_MAX, Ballot, BallotMessage, BallotStep, Ballots, KnownVoters,
    Proposal, VOTERS_MAX, VOTERS_MIN, is_forced_between, is_likely_epoch, is_next,
};

/// At most this many responses to proposers wait for the disk. A proposer without a response asks
/// again.
const UNSYNCED_RESPONSES_MAX: u32 = 64;
/// After this many failures in a row the wait before the next proposal grows no more.
const FAILURES_MAX: u64 = 8;

impl Ballots {
    /// What this node promised and accepted for an epoch.
    fn acceptor_of(&self, epoch: u64) -> Option<&Acceptor> {
        self.acceptor.as_ref().filter(|acceptor| acceptor.epoch == epoch)
    }

    fn proposal_of(&mut self, epoch: u64, ballot: Ballot) -> Option<&mut Proposal> {
        let proposal = self.proposal.as_mut();
        proposal.filter(|proposal| proposal.ballot == ballot && proposal.voters.epoch == epoch)
    }
}

impl Membership {
    // The voters that this node knows.

    /// Sends a node the voters that this one has on disk.
    pub(crate) fn send_voters(&mut self, to: NodeKey) {
        let known = self.voters.known();
        if self.voters.exist() && known.current.epoch == self.voters.written_epoch && to != self.me
        {
            self.send(to, Delivery::Stream, Body::Voters(known.clone()));
        }
    }

    pub(crate) fn handle_voters(&mut self, from: NodeKey, voters: KnownVoters) {
        let known = self.voters.known();
        let epoch = known.current.epoch;
        if !voters.is_valid(epoch) {
            return self.report_invalid(from);
        }
        if (known.cluster != 0 && voters.cluster != known.cluster) || voters.current.epoch < epoch {
            return;
        }
        if voters.current.epoch > epoch {
            if is_forced_between(epoch, voters.current.epoch) {
                self.step_down();
            }
            return self.adopt_voters(voters);
        }
        if voters.previous.is_none() && voters.current == known.current {
            self.commit();
        }
    }

    /// An operator has given up the voters that this node knows. Their quorum counts no longer, nor does
    /// what they decided about members: they may have declared the survivors down.
    fn step_down(&mut self) {
        self.effects.push(Effect::VotersForced { before: self.voters.epoch(), is_own: false });
        self.quarantine(QuarantineReason::ContactLost);
        self.quorum.forget_contact();
        self.quorum.declared_down_by.clear();
        self.forget_failures();
    }

    /// Nodes on two sides of a recovery exchange nothing but the forced voters, whatever they think of
    /// each other. Returns whether the sender is on the other side.
    pub(crate) fn bridge_recovery(&mut self, from: NodeKey, epoch: u64) -> bool {
        let own = self.voters.epoch();
        if is_forced_between(epoch, own) {
            self.send_voters(from);
        } else if is_forced_between(own, epoch) && is_likely_epoch(epoch, own) {
            self.send(from, Delivery::Stream, Body::VotersRequest);
        } else {
            return false;
        }
        true
    }

    pub(crate) fn adopt_voters(&mut self, voters: KnownVoters) {
        self.effects.push(Effect::VotersChanged(voters.current.clone()));
        self.voters.adopt(voters);
        self.show_own_standing();
        let epoch = self.voters.epoch();
        self.ballots.acceptor.take_if(|acceptor| acceptor.epoch <= epoch);
        self.drop_proposal();
        self.forget_votes_of_others();
        self.peers.is_stale = true;
        self.write_voters();
        self.restart_quarantine_exit();
        if self.is_member() && self.is_voter() {
            // Earlier round trips no longer count, so this node needs new ones soon.
            self.cancel_quorum_check();
            self.probe_all_voters();
        }
    }

    fn write_voters(&mut self) {
        let epoch = self.voters.epoch();
        let record = DiskRecord::Voters(self.voters.known().clone());
        self.write(record, Some(Then::SendVoters { epoch }));
    }

    /// The voters are on disk. From now on every header has their epoch.
    pub(crate) fn handle_written_voters(&mut self, epoch: u64) {
        if epoch <= self.voters.written_epoch {
            return;
        }
        self.voters.written_epoch = epoch;
        self.voters.set_written(&self.me, epoch);
        self.commit_voters();
        self.spread_header();
        for voter in self.other_voters() {
            self.send_voters(voter);
        }
    }

    /// `from` reports that `owner` has the voters of this epoch on disk. If the epoch is new here,
    /// this node requests the voters.
    pub(crate) fn handle_epoch(&mut self, from: NodeKey, owner: NodeKey, epoch: u64) {
        if !is_likely_epoch(epoch, self.voters.epoch()) {
            return self.report_invalid(from);
        }
        self.voters.set_written(&owner, epoch);
        self.commit_voters();
        if epoch > self.voters.epoch() && self.now >= self.timers.request_voters {
            self.timers.request_voters = self.now + self.timing.ack_within.times(2);
            self.send(from, Delivery::Stream, Body::VotersRequest);
        }
    }

    /// What a member says of its disk, in a message to this node or through a relay.
    pub(crate) fn handle_standing(&mut self, from: NodeKey, header: &Header) {
        let writes = (header.claim.generation, header.writes.first, header.writes.latest);
        let knows = header.standing == Standing::Forgotten;
        let is_older = self.own().is_core && self.voters.has_older_disk(&from, writes, knows);
        self.voters.set_forgotten(&from, is_older || knows);
        if is_older {
            let generation = header.claim.generation;
            self.send(from, Delivery::Stream, Body::YouForgot { generation });
        } else if header.epoch == self.voters.epoch() {
            match header.standing {
                Standing::Synced => self.voters.set_synced(&from, header.epoch),
                Standing::Committed => self.commit(),
                Standing::Forgotten | Standing::Written => {}
            }
        }
    }

    /// Keeps this node from counting itself while it has forgotten.
    pub(crate) fn show_own_standing(&mut self) {
        self.voters.set_forgotten(&self.me, self.quorum.has_forgotten);
        if self.voters.has_forgotten(&self.me) && !self.is_only_voter() {
            self.notice(Notice::Abstains);
        }
    }

    pub(crate) fn handle_synced(&mut self, epoch: u64) {
        if self.unsynced_epoch() == Some(epoch) {
            self.voters.synced_epoch = epoch;
            self.voters.set_synced(&self.me, epoch);
            self.voters.set_written(&self.me, epoch);
            self.commit_voters();
            self.greet_voters();
        }
    }

    /// Sends the other voters the header of this node.
    fn greet_voters(&mut self) {
        for voter in self.other_voters() {
            self.send(voter, Delivery::Datagram, Body::Gossip(Vec::new()));
        }
    }

    pub(crate) fn commit_voters(&mut self) {
        // A leaving node exits after the commit, so it waits to hear of it from another node. The
        // remaining voters may need it for a quorum of the previous ones until then.
        let would_exit = self.own().state == State::Leaving && !self.is_voter();
        if self.voters.is_ready_to_commit() && !would_exit {
            self.commit();
        }
    }

    fn commit(&mut self) {
        if !self.are_voters_changing() {
            return;
        }
        self.voters.commit();
        self.effects.push(Effect::VotersCommitted);
        self.cancel_quorum_check();
        self.restart_quarantine_exit();
        self.forget_votes_of_others();
        self.peers.is_stale = true;
        self.write_voters();
    }

    // Messages.

    pub(crate) fn handle_own_ballots(&mut self) {
        while let Some(message) = self.ballots.own_messages.pop_front() {
            self.handle_ballot(self.me, message);
        }
    }

    fn send_ballot(&mut self, to: NodeKey, epoch: u64, ballot: Ballot, step: BallotStep) {
        let message = BallotMessage { epoch, ballot, step };
        if to != self.me {
            self.send(to, Delivery::Stream, Body::Ballot(message));
        } else if self.may_send() {
            self.ballots.own_messages.push_back(message);
        }
    }

    pub(crate) fn handle_ballot(&mut self, from: NodeKey, message: BallotMessage) {
        if !message.is_valid() {
            return self.report_invalid(from);
        }
        let BallotMessage { epoch, ballot, step } = message;
        match step {
            BallotStep::Prepare => self.handle_prepare(from, epoch, ballot),
            BallotStep::Accept { voters, is_inherited } => {
                self.handle_accept(from, epoch, ballot, voters, is_inherited);
            }
            BallotStep::Promise(accepted) => self.handle_promise(from, epoch, ballot, accepted),
            BallotStep::Accepted => self.handle_accepted(from, epoch, ballot),
            BallotStep::Declined(promised) => self.handle_declined(epoch, ballot, promised),
        }
    }

    // Acceptors.

    /// Whether a proposer may propose the next epoch. If the proposer is behind, this node sends it
    /// the voters. If the proposer is ahead, this node requests them.
    fn is_for_next_epoch(&mut self, from: NodeKey, epoch: u64, ballot: Ballot) -> bool {
        let own = self.voters.epoch();
        if epoch <= own {
            self.send_voters(from);
        } else if epoch > own + 1 && from != self.me {
            self.send(from, Delivery::Stream, Body::VotersRequest);
        }
        let is_proposer = self.voters.contains(&from) && ballot.proposer == from;
        own > 0 && epoch == own + 1 && is_proposer && self.is_member()
    }

    fn handle_prepare(&mut self, from: NodeKey, epoch: u64, ballot: Ballot) {
        if !self.is_for_next_epoch(from, epoch, ballot)
            || !self.is_voter()
            || self.abstains(&self.me)
        {
            return;
        }
        let acceptor = self.ballots.acceptor_of(epoch);
        let promised = acceptor.map(|acceptor| acceptor.promised);
        if promised > Some(ballot) {
            return self.send_ballot(from, epoch, ballot, BallotStep::Declined(promised));
        }
        let accepted = acceptor.and_then(|acceptor| acceptor.accepted.clone());
        let step = BallotStep::Promise(accepted.clone());
        self.write_then_respond(from, Acceptor { epoch, promised: ballot, accepted }, step);
    }

    fn handle_accept(
        &mut self,
        from: NodeKey,
        epoch: u64,
        ballot: Ballot,
        voters: Voters,
        is_inherited: bool,
    ) {
        if !self.is_for_next_epoch(from, epoch, ballot)
            || !is_next(self.voters.current(), &voters)
            || !(self.is_voter() && !self.abstains(&self.me) || voters.contains(&self.me))
        {
            return;
        }
        let promised = self.ballots.acceptor_of(epoch).map(|acceptor| acceptor.promised);
        let higher = promised.filter(|promised| *promised > ballot);
        if higher.is_some() || self.objects_to(&voters, is_inherited) {
            return self.send_ballot(from, epoch, ballot, BallotStep::Declined(higher));
        }
        let accepted = Some(Accepted { ballot, voters });
        let acceptor = Acceptor { epoch, promised: ballot, accepted };
        self.write_then_respond(from, acceptor, BallotStep::Accepted);
    }

    /// Whether these voters are wrong as far as this node knows: they leave out a voter that is
    /// active and wants to stay, or add a member that cannot vote.
    fn objects_to(&self, voters: &Voters, is_inherited: bool) -> bool {
        let current = &self.voters.current().keys;
        let is_well = |key: &NodeKey| {
            let within = self.timing.voter_active_within;
            let member = self.members.get(key);
            let is_active = member.is_some_and(|member| member.was_active_within(self.now, within));
            (is_active || *key == self.me)
                && !self.is_down(key)
                && !self.must_give_up_vote(key)
                && self.surplus_voter() != Some(*key)
        };
        // The proposer may not know yet that a member is down. This node itself cannot vote without
        // state.
        let cannot_vote = |key: &NodeKey| {
            (*key == self.me && self.quorum.is_new_generation())
                || self.members.get(key).is_some_and(|member| member.state.is_final())
        };
        // An inherited removal comes back with every ballot, and the voter can be added again.
        !is_inherited && current.difference(&voters.keys).any(is_well)
            || voters.keys.difference(current).any(cannot_vote)
    }

    fn write_then_respond(&mut self, to: NodeKey, acceptor: Acceptor, step: BallotStep) {
        if self.ballots.unsynced_responses == UNSYNCED_RESPONSES_MAX {
            return;
        }
        self.ballots.unsynced_responses += 1;
        let message = BallotMessage { epoch: acceptor.epoch, ballot: acceptor.promised, step };
        self.ballots.acceptor = Some(acceptor.clone());
        self.write(DiskRecord::Acceptor(acceptor), Some(Then::SendBallot(to, Box::new(message))));
    }

    /// The promise or acceptance is on disk.
    pub(crate) fn send_synced_response(&mut self, to: NodeKey, message: BallotMessage) {
        self.ballots.unsynced_responses -= 1;
        self.send_ballot(to, message.epoch, message.ballot, message.step);
    }

    // Proposers.

    /// The voters that this node would propose: those of a proposal that it accepted before, or the
    /// current ones without a voter that is gone, or with one more.
    fn desired_voters(&self) -> Option<Voters> {
        let known = self.voters.known();
        let epoch = known.current.epoch + 1;
        if known.previous.is_some() {
            return None;
        }
        let accepted = self.ballots.acceptor_of(epoch).and_then(|it| it.accepted.as_ref());
        if let Some(accepted) = accepted {
            return Some(accepted.voters.clone());
        }
        let mut keys = known.current.keys.clone();
        if let Some(gone) = self.voter_to_remove().filter(|_| keys.len() > 1) {
            keys.remove(&gone);
            return Some(Voters { epoch, keys });
        }
        if keys.len() == VOTERS_MAX {
            return None;
        }
        keys.insert(self.next_voter()?.key);
        Some(Voters { epoch, keys })
    }

    /// The next voter to remove. One that is merely down stays if it is among the last
    /// [`VOTERS_MIN`], so its replacement is added first.
    fn voter_to_remove(&self) -> Option<NodeKey> {
        let voters = self.voters();
        let down = voters.keys.iter().copied().find(|key| self.is_down(key));
        let Some(leaving) = voters.keys.iter().copied().find(|key| self.must_give_up_vote(key))
        else {
            return down
                .filter(|_| voters.keys.len() > VOTERS_MIN)
                .or_else(|| self.surplus_voter());
        };

        // A quorum of the remaining voters must accept the change. If that would need a dead voter,
        // the dead one goes first.
        let mut remaining = voters.clone();
        remaining.keys.remove(&leaving);
        if remaining.is_quorum_of(|key| !self.is_down(key)) { Some(leaving) } else { down }
    }

    /// Whether a voter has to be removed however few remain. One that has lost its state is added
    /// again once it has synced.
    fn must_give_up_vote(&self, key: &NodeKey) -> bool {
        match self.members.get(key) {
            Some(member)
                if !member.is_core || matches!(member.state, State::Leaving | State::Left) =>
            {
                true
            }
            Some(member) if member.state == State::Down => self.removed.contains(key),
            _ => self.voters.has_forgotten(key),
        }
    }

    /// Of the members that may vote and do not, the oldest in the zones with the fewest voters.
    fn next_voter(&self) -> Option<&Member> {
        let may_vote = self.members.iter().filter(|member| {
            member.is_core && member.state == State::Alive && !self.voters.contains(&member.key)
        });
        may_vote.min_by_key(|it| (self.voters_beside(it), it.join_order, it.key))
    }

    /// The voter that makes room for one in a zone with at least two voters fewer.
    fn surplus_voter(&self) -> Option<NodeKey> {
        let keys = Some(&self.voters().keys).filter(|keys| keys.len() == VOTERS_MAX)?;
        let voters = keys.iter().filter_map(|key| self.members.get(key));
        let (most, _, key) =
            voters.map(|it| (self.voters_beside(it), it.join_order, it.key)).max()?;
        (self.voters_beside(self.next_voter()?) + 2 <= most).then_some(key)
    }

    /// How many voters are in the zone of a member.
    fn voters_beside(&self, member: &Member) -> usize {
        let voters = self.voters().keys.iter().filter_map(|key| self.members.get(key));
        voters.filter(|it| it.zone == member.zone).count()
    }

    /// Proposes the desired voters. The first of the current voters may begin at once, each other
    /// one a step later than the one before, so that they seldom compete.
    pub(crate) fn propose_desired_voters(&mut self) {
        if self.is_quarantined() || !self.is_voter() || self.ballots.proposal.is_some() {
            return;
        }
        let Some(desired) = self.desired_voters() else {
            self.ballots.desired = None;
            return;
        };
        let epoch = desired.epoch;
        let since = match &self.ballots.desired {
            Some((known, since)) if known.epoch == epoch => *since,
            _ => self.now,
        };
        self.ballots.desired = Some((desired.clone(), since));
        let voters = self.voters().keys.clone();
        let before = voters.iter().take_while(|key| **key != self.me);
        let well = before
            .filter_map(|key| self.members.get(key))
            .filter(|member| member.state.is_present() && member.state != State::Suspect)
            .filter(|member| !self.voters.has_forgotten(&member.key));
        let head_start = self.timing.proposer_step.times(well.count() as u64);
        if self.now < (since + head_start).max(self.ballots.retry_at) {
            return;
        }
        let promised =
            self.ballots.acceptor_of(epoch).map_or(0, |acceptor| acceptor.promised.round);
        self.ballots.round = (self.ballots.round.max(promised) + 1).min(BALLOT_ROUND_MAX);
        let ballot = Ballot { round: self.ballots.round, proposer: self.me };
        self.ballots.proposal = Some(Proposal {
            ballot,
            voters: desired,
            until: self.now + self.timing.ballot_within,
            accepted_before: None,
            is_inherited: false,
            is_promised: false,
            agreed: SortedSet::new(),
        });
        for voter in voters {
            self.send_ballot(voter, epoch, ballot, BallotStep::Prepare);
        }
    }

    pub(crate) fn proposal_ends(&self) -> Time {
        self.ballots.proposal.as_ref().map_or(Time::NEVER, |proposal| proposal.until)
    }

    pub(crate) fn end_proposal(&mut self) {
        if self.proposal_ends() <= self.now {
            self.handle_failed_proposal();
        }
    }

    /// Proposals begin again, with the next epoch.
    pub(crate) fn drop_proposal(&mut self) {
        self.ballots.proposal = None;
        self.ballots.desired = None;
        self.ballots.round = 0;
    }

    /// Waits before the next proposal: longer after each failure, and no two nodes for the same
    /// time.
    fn handle_failed_proposal(&mut self) {
        self.ballots.proposal = None;
        self.ballots.failures = (self.ballots.failures + 1).min(FAILURES_MAX);
        let longest = self.timing.ballot_within.times(self.ballots.failures);
        let half = Span::millis(longest.as_millis() / 2);
        self.ballots.retry_at = self.now + half + self.random.span(longest);
    }

    fn handle_promise(
        &mut self,
        from: NodeKey,
        epoch: u64,
        ballot: Ballot,
        accepted: Option<Accepted>,
    ) {
        let (me, current) = (self.me, self.voters().clone());
        let is_valid = accepted.as_ref().is_none_or(|it| is_next(&current, &it.voters));
        let proposal =
            self.ballots.proposal_of(epoch, ballot).filter(|proposal| !proposal.is_promised);
        let Some(proposal) = proposal.filter(|_| is_valid) else {
            return;
        };
        // A quorum may have accepted these voters already: then no others may replace them.
        if let Some(accepted) = accepted
            && Some(accepted.ballot) > proposal.accepted_before
        {
            proposal.accepted_before = Some(accepted.ballot);
            proposal.is_inherited = from != me;
            proposal.voters = accepted.voters;
        }
        proposal.agreed.insert(from);
        // This node's own promise must be on disk. Otherwise the node could use the same ballot
        // again after a restart, for other voters.
        let agreed = &proposal.agreed;
        if !agreed.contains(&me) || !current.is_quorum_of(|key| agreed.contains(key)) {
            return;
        }
        proposal.is_promised = true;
        proposal.agreed.clear();
        let (voters, is_inherited) = (proposal.voters.clone(), proposal.is_inherited);
        let all: SortedSet<NodeKey> = current.keys.union(&voters.keys).copied().collect();
        for voter in all {
            let step = BallotStep::Accept { voters: voters.clone(), is_inherited };
            self.send_ballot(voter, epoch, ballot, step);
        }
    }

    fn handle_accepted(&mut self, from: NodeKey, epoch: u64, ballot: Ballot) {
        let (known, table) = (self.voters.known().clone(), &self.voters);
        let proposal =
            self.ballots.proposal_of(epoch, ballot).filter(|proposal| proposal.is_promised);
        let Some(proposal) = proposal else {
            return;
        };
        proposal.agreed.insert(from);
        let agreed = |key: &NodeKey| proposal.agreed.contains(key);
        // A voter that has forgotten shows that the new voters answer, and decides nothing.
        let decides = |key: &NodeKey| agreed(key) && !table.has_forgotten(key);
        if known.current.is_quorum_of(decides) && proposal.voters.is_quorum_of(agreed) {
            let voters = KnownVoters {
                cluster: known.cluster,
                current: proposal.voters.clone(),
                previous: Some(known.current),
            };
            self.ballots.failures = 0;
            self.ballots.retry_at = self.now;
            self.adopt_voters(voters);
        }
    }

    fn handle_declined(&mut self, epoch: u64, ballot: Ballot, promised: Option<Ballot>) {
        if self.ballots.proposal_of(epoch, ballot).is_some() {
            let promised = promised.map_or(0, |promised| promised.round);
            self.ballots.round = self.ballots.round.max(promised);
            self.handle_failed_proposal();
        }
    }
}
