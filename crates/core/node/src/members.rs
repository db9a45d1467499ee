//! Consequences of membership: the status of members, quarantine, and how this node leaves.

use conduct_membership::QuarantineReason as Reason;
use conduct_membership::{Effect as MembershipEffect, Input, Member, Notice, Status};
use conduct_model::{Generation, NodeKey, RequestId, Span, Time, VolumeCopy, Voters};
use conduct_scheduler::{Closed, Location, Participation, SchedulerInput};

use crate::archives::hand_over;
use crate::cluster::keys_of;
use crate::driver::{
    ClientHandle, Command, Effect, End, ForceMajority, LinkOrder, Quarantined, Refusal, Reply,
};
use crate::event::{EventKind, QuarantineReason};
use crate::messages::Message;
use crate::node::{Departure, DepartureStage, Node};
use crate::persistence::{AfterWrite, Entry};
use crate::shared::Shared;

/// A client of a node in quarantine gets the addresses of at most this many other nodes.
const OTHERS_NAMED_MAX: usize = 3;

/// How long owners may take to move instances. Then the node leaves anyway, or at a shutdown stops the
/// rest by itself.
const DRAIN_SPAN_MAX: Span = Span::secs(60);

/// How often the node checks whether its drain is done.
const LOOK_SPAN: Span = Span::millis(200);

/// How long a node that departs waits for its disk, so that it can report the ends of its instances.
/// Before this is over a silent disk counts as failing, and the reports leave without it.
const LAST_REPORTS_SPAN_MAX: Span = Span::secs(7);

impl Node {
    pub(crate) fn perform_membership(&mut self, effect: MembershipEffect) {
        let shared = &mut self.shared;
        match effect {
            MembershipEffect::Send { to, delivery, message } => {
                shared.send(to, delivery, &Message::Membership(message));
            }
            MembershipEffect::Connect(peer) => {
                self.announce_address(peer);
                self.order_link(LinkOrder::Keep { peer });
            }
            MembershipEffect::Disconnect(peer) => self.order_link(LinkOrder::Release { peer }),
            MembershipEffect::Dial(address) => self.order_link(LinkOrder::Dial { address }),
            MembershipEffect::AskKernel(peer) => {
                self.announce_address(peer);
                self.order_link(LinkOrder::AskKernel { peer });
            }
            MembershipEffect::Write { key, record, then } => {
                shared.persistence.write(Entry::Membership(&key), record.as_ref());
                if let Some(then) = then {
                    shared.persistence.after_writes(AfterWrite::Membership(then));
                }
            }
            MembershipEffect::PullState { attempt, from } => {
                self.sync.pull(shared, from, Some(attempt));
            }
            // For clients a removed node has left, whatever members still find out about it.
            MembershipEffect::MemberJoined { key, .. } if shared.is_removed(&key) => {
                self.member_changed(key, Status::Alive);
            }
            MembershipEffect::MemberChanged { key, status } if shared.is_removed(&key) => {
                self.member_changed(key, status);
            }
            MembershipEffect::MemberJoined { key, generation } => {
                let uid = key.uid(generation);
                shared.publish(EventKind::MemberJoined { member: key, uid });
                self.member_changed(key, Status::Alive);
            }
            MembershipEffect::MemberChanged { key, status } => {
                let member = key;
                shared.publish(match status {
                    Status::Alive => EventKind::MemberReachable { member },
                    Status::Unreachable => EventKind::MemberUnreachable { member },
                    Status::Restarting => EventKind::MemberRestarting { member },
                    Status::Down => EventKind::MemberDown { member },
                    Status::Left => EventKind::MemberLeft { member },
                });
                self.member_changed(key, status);
            }
            MembershipEffect::Quarantined(reason) => self.quarantined_for(reason),
            MembershipEffect::Released => self.released(),
            MembershipEffect::QuorumContact(stamp) => self.instances.renew_leases(shared, stamp),
            MembershipEffect::VotersChanged(voters) => self.voters_changed(voters),
            MembershipEffect::VotersCommitted => {
                self.reads.forget_answers(&shared.me);
                self.update_scheduler_voters(self.shared.membership.voters().clone());
                self.confirmations.advance_all(&mut self.shared, &self.archives);
            }
            MembershipEffect::VotersForced { before, is_own } => self.voters_forced(before, is_own),
            MembershipEffect::GenerationBegan(generation) => self.begin_generation(generation),
            MembershipEffect::Refused(refusal) => self.end(End::Refused(refusal.to_string())),
            MembershipEffect::Left => match &mut self.departure {
                Some(departure) if departure.stage == DepartureStage::Leaving => {
                    departure.stage = DepartureStage::Over(End::Left);
                }
                // The client of a stopping daemon gets its answer at the end of the step.
                Some(_) => {}
                None => self.end(End::Left),
            },
            MembershipEffect::Notice(notice) => shared.publish(match notice {
                Notice::Paused(span) => EventKind::Paused { span },
                Notice::KeyUsedTwice(key) => EventKind::CloneDetected { key },
                Notice::VotersForced { epoch } => EventKind::MajorityForced { epoch },
                Notice::Abstains => EventKind::Quarantined { reason: QuarantineReason::Forgotten },
                Notice::SlowNetwork => EventKind::SlowNetwork,
                Notice::NotAdmitted { key, why } => {
                    EventKind::NotAdmitted { key, why: why.to_string() }
                }
                Notice::Distrusted(peer) => EventKind::PeerDistrusted { peer },
            }),
            MembershipEffect::Arm(at) => self.membership_timer = at,
        }
    }

    fn order_link(&mut self, order: LinkOrder) {
        self.shared.effects.push(Effect::Link(order));
    }

    /// Gives the driver the address of a peer, once and after each change.
    fn announce_address(&mut self, peer: NodeKey) {
        if let Some(address) = self.shared.membership.member(&peer).map(Member::address)
            && self.addresses.insert(peer, address) != Some(address)
        {
            self.order_link(LinkOrder::Address { peer, address });
        }
    }

    fn member_changed(&mut self, node: NodeKey, status: Status) {
        self.announce_address(node);
        self.instances.resume_leases(&mut self.shared);
        self.review_instances_of(node);
        if self.shared.scheduler.is_voter() {
            let status = self.node_status(status);
            self.shared.step_scheduler(SchedulerInput::Node { node, status });
        }
        self.sync.members_changed();
        self.copies.nodes_changed();
        self.watch.node_changed(&mut self.shared, node);
        self.end_withdrawn_instances();
        self.confirmations.advance_all(&mut self.shared, &self.archives);
        match status {
            Status::Alive => self.sync.peer_returned(&mut self.shared, node),
            // Nobody may write the records of a node that left; one voter removes them.
            Status::Left if self.may_tidy() => {
                for key in keys_of(node) {
                    self.remove_record(&key);
                }
                self.shared.step_scheduler(SchedulerInput::Forgotten(node));
            }
            _ => {}
        }
    }

    /// One voter removes what revoked nodes have reported, once their instances no longer count.
    pub(crate) fn remove_records_of_revoked_nodes(&mut self) {
        for node in self.shared.cluster.objects.revoked_nodes() {
            let has_records = self.shared.report_of(node).is_some();
            if has_records && !self.shared.counts(&node) && self.may_tidy() {
                keys_of(node).for_each(|key| self.remove_record(&key));
            }
        }
    }

    fn voters_changed(&mut self, voters: Voters) {
        self.shared.publish(EventKind::VotersChanged {
            epoch: voters.epoch,
            voters: voters.keys.iter().copied().collect(),
        });
        self.update_scheduler_voters(voters);
        self.reads.forget_answers(&self.shared.me);
        self.confirmations.forget_answers(&self.shared.me);
        // Another node may be responsible for the copies of a bundle now.
        self.copies.nodes_changed();
        self.confirmations.advance_all(&mut self.shared, &self.archives);
    }

    fn begin_generation(&mut self, generation: Generation) {
        if std::mem::replace(&mut self.has_generation, true) {
            let uid = self.shared.me.uid(generation);
            self.shared.publish(EventKind::GenerationBegan { uid });
        }
        self.instances.begin_generation(generation.number);
        // The records of an earlier generation are outdated, whatever the others remember.
        self.own_records_changed();
    }

    // Quarantine.

    fn quarantined_for(&mut self, reason: Reason) {
        let reason = match reason {
            Reason::Starting => QuarantineReason::Starting,
            Reason::ContactLost => QuarantineReason::ContactLost,
            Reason::QuorumCheckFailed => QuarantineReason::QuorumCheckFailed,
            Reason::Paused => QuarantineReason::Paused,
            Reason::DeclaredDown => QuarantineReason::DeclaredDown,
            Reason::NotAdmitted => QuarantineReason::Clone,
        };
        self.quarantine = Some(reason);
        self.shared.publish(EventKind::Quarantined { reason });
        let suspended = SchedulerInput::Participation(Participation::Suspended);
        self.shared.step_scheduler(suspended);
        self.instances.set_quarantined(self.shared.now.time, true);
    }

    fn released(&mut self) {
        self.quarantine = None;
        self.was_released = true;
        self.shared.publish(EventKind::Released);
        self.sync.returned(self.shared.now.time);
        self.continue_recovery();
        self.update_scheduler_participation();
        self.instances.set_quarantined(self.shared.now.time, false);
        self.instances.handle_delayed_events(&mut self.shared, &mut self.archives);
        // This node has the state of a quorum now, so instances without an assignment are surplus.
        for system in self.instances.systems() {
            self.apply_present_assignment(&system);
        }
    }

    /// Why this node accepts no changes, if so, and which nodes may accept them.
    pub(crate) fn quarantined(&self) -> Option<Quarantined> {
        let reason = match (self.shared.is_quarantined(), self.needs_new_writer) {
            (true, _)
                if self.shared.membership.has_forgotten()
                    && self.shared.scheduler.is_voter()
                    && self.shared.membership.voters().keys.len() > 1 =>
            {
                QuarantineReason::Forgotten
            }
            (true, _) => self.quarantine.unwrap_or(QuarantineReason::Starting),
            _ if self.departure.is_some() => QuarantineReason::Leaving,
            // Other nodes would ignore its writes, because they know later ones of the same writer.
            (false, true) => QuarantineReason::Joining,
            (false, false) => return None,
        };
        let voters = &self.shared.membership.voters().keys;
        let answers = |voter: &&NodeKey| self.shared.membership.voter_answers(voter);
        Some(Quarantined {
            reason,
            reached: voters.iter().filter(answers).count() as u32,
            voters: voters.len() as u32,
            ask: self.others_to_ask(),
        })
    }

    /// Members that answer. If there are none, voters that this node cannot reach: perhaps the
    /// client can.
    fn others_to_ask(&self) -> Vec<NodeKey> {
        let others = self.shared.answering_cores().filter(|it| *it != self.shared.me);
        let answering: Vec<NodeKey> = others.take(OTHERS_NAMED_MAX).collect();
        if !answering.is_empty() {
            return answering;
        }
        let voters = self.shared.membership.voters().keys.iter();
        let may_answer = |voter: &&NodeKey| {
            let status = self.shared.membership.status(voter);
            matches!(status, Some(Status::Unreachable | Status::Restarting))
        };
        let others = voters.filter(may_answer).copied();
        others.take(OTHERS_NAMED_MAX).collect()
    }

    /// An operator confirms that the other voters are lost for good.
    pub(crate) fn force_majority(&mut self, force: ForceMajority) -> Reply {
        let epoch = self.shared.membership.voters().epoch;
        if epoch == 0 {
            return Reply::Refused(Refusal::NoCluster);
        }
        let survivors = force.survivors.into_iter().collect();
        if force.epoch != epoch || !self.shared.membership.may_force_voters(&survivors) {
            return Reply::Refused(Refusal::NotConfirmed { epoch });
        }
        if !self.shared.is_quarantined() {
            return Reply::Refused(Refusal::MajorityPresent);
        }
        let what = format!("force a majority of {} voters", survivors.len());
        self.shared.publish(EventKind::Requested { what });
        self.shared.step_membership(Input::ForceVoters(survivors));
        Reply::Done
    }

    // Leaving.

    /// Leaves for good, shuts down, or only stops the daemon. The first two move instances first. A
    /// daemon that only stops informs its peers, and its instances continue under their leases.
    pub(crate) fn depart(
        &mut self,
        client: ClientHandle,
        request: RequestId,
        command: &Command,
    ) -> Option<Reply> {
        if self.departure.is_some() {
            return Some(Reply::Refused(Refusal::Departing));
        }
        let mut copies = self.instances.copies().iter().map(|(copy, _)| copy);
        let is_present = |copy: &VolumeCopy| {
            let volume = self.shared.cluster.volume(&copy.volume);
            volume.and_then(|it| it.present)
                == Some(Location { node: self.shared.me, epoch: copy.epoch })
        };
        if let Some(copy) = copies.find(is_present).filter(|_| *command == Command::Leave) {
            return Some(Reply::Refused(Refusal::HasVolume(copy.volume)));
        }
        drop(copies);
        let now = self.shared.now.time;
        let only_stops = *command == Command::StopDaemon;
        let (stage, next_look) = match only_stops {
            true => (DepartureStage::Over(End::Stopped), Time::NEVER),
            false => {
                let deadline = now + DRAIN_SPAN_MAX;
                (DepartureStage::Draining(deadline), now + LOOK_SPAN)
            }
        };
        if only_stops {
            self.shared.step_membership(Input::Stop);
        }
        let stops_span = match command {
            Command::Shutdown => self.instances.begin_shutdown(),
            _ => Span::ZERO,
        };
        self.departure = Some(Departure {
            client,
            request,
            leaves: *command == Command::Leave,
            stage,
            stops_span,
            next_look,
        });
        if !only_stops {
            let (node, on) = (self.shared.me, true);
            self.shared.publish(EventKind::Draining { node, on });
            self.follow_own_drain();
            self.update_scheduler_participation();
        }
        None
    }

    /// A node that leaves or shuts down is drained by force.
    pub(crate) fn follow_own_drain(&mut self) {
        let drain = self.shared.cluster.drain(&self.shared.me);
        let is_over = |it: &Departure| matches!(it.stage, DepartureStage::Over(_));
        let is_departing = self.departure.as_ref().is_some_and(|it| !is_over(it));
        self.instances.set_closed(Closed::Draining, drain.is_some());
        let is_forced = is_departing || drain.is_some_and(|it| it.is_forced);
        self.instances.set_closed(Closed::Emptying, is_forced);
    }

    pub(crate) fn check_departure(&mut self) {
        let now = self.shared.now.time;
        let due = self.departure.as_mut().filter(|it| it.next_look <= now);
        let Some(departure) = due else {
            return;
        };
        match departure.stage {
            DepartureStage::Draining(deadline) => {
                departure.next_look = now + LOOK_SPAN;
                let is_final = now >= deadline || !can_move_instances(&self.shared);
                self.instances.continue_shutdown(&mut self.shared, is_final);
                let hands_over = departure.leaves
                    && self.shared.config.duty.is_core()
                    && !is_final
                    && hand_over(&mut self.shared, &self.archives);
                if !self.instances.is_busy() && !hands_over
                    || now >= deadline + departure.stops_span
                {
                    // Without these reports the owners would wait until the node is down, and longer.
                    departure.stage = DepartureStage::Reporting;
                    departure.next_look = now + LAST_REPORTS_SPAN_MAX;
                    self.shared.persistence.after_writes(AfterWrite::LastReports);
                }
            }
            DepartureStage::Reporting => {
                let (stage, input) = match departure.leaves {
                    true => (DepartureStage::Leaving, Input::Leave),
                    false => (DepartureStage::Over(End::Stopped), Input::Stop),
                };
                (departure.stage, departure.next_look) = (stage, Time::NEVER);
                self.shared.step_membership(input);
            }
            DepartureStage::Leaving | DepartureStage::Over(_) => departure.next_look = Time::NEVER,
        }
    }

    /// The connections end with the daemon, so it stays for a moment.
    pub(crate) fn last_reports_sent(&mut self) {
        if let Some(it) = self.departure.as_mut().filter(|it| it.stage == DepartureStage::Reporting)
        {
            it.next_look = self.shared.now.time + LOOK_SPAN;
        }
    }

    /// At the end of the last step: answers the client, and ends.
    pub(crate) fn finish_departure(&mut self) {
        if let Some(departure) = &self.departure
            && let DepartureStage::Over(end) = &departure.stage
        {
            let end = end.clone();
            let (client, request) = (departure.client, departure.request);
            self.shared.reply(client, request, Reply::Done);
            self.end(end);
        }
    }
}

/// Whether another voter can decide where the instances of this node go. When all machines shut down
/// together, none can.
fn can_move_instances(shared: &Shared) -> bool {
    !shared.is_quarantined()
        && shared.answering_voters().any(|it| *it != shared.me && shared.stays(it))
}
