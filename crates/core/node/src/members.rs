//! Handles membership effects: member status changes, quarantine, and this node's departure from
//! the cluster.

use conduct_membership::QuarantineReason as Reason;
use conduct_membership::{Effect as MembershipEffect, Input, Member, Notice, Status};
use conduct_model::runtime::{Peer, SyncState};
use conduct_model::{Generation, NodeKey, RequestId, Time, TimeSpan, VolumeId, Voters};
use conduct_scheduler::{
    ClosedReason, Copies, Location, Participation, SchedulerInput, VolumeReplica,
};

use crate::archives::{Archives, find_last_copy, hand_over};
use crate::cluster::node_record_keys;
use crate::driver::{
    ClientHandle, Command, CommandRejection, Effect, ExitReason, ForceMajority, LinkOrder,
    QuarantineStatus, Reply,
};
use crate::event::{EventKind, QuarantineReason};
use crate::local_instances::LocalInstances;
use crate::messages::Message;
use crate::node::{Departure, DepartureStage, Node};
use crate::persistence::{AfterWrite, Entry};
use crate::shared::Shared;

/// Maximum number of alternative nodes that a quarantined node suggests to a client.
const ALTERNATIVES_MAX: usize = 3;

/// How long a node waits for its instances to move to other nodes before it leaves the cluster or
/// shuts down. On timeout it stops the remaining instances itself.
const DRAIN_TIMEOUT: TimeSpan = TimeSpan::secs(60);

/// How long a node that is shutting down waits for a planned failover to start. None starts if the
/// replica's node cannot run the volume's services.
const HANDOVER_TIMEOUT: TimeSpan = TimeSpan::secs(5);

/// Interval at which a departing node checks whether its drain is complete.
const POLL_INTERVAL: TimeSpan = TimeSpan::millis(200);

/// How long a node that is leaving or shutting down waits for its final instance states to be
/// written to disk. This is long enough to detect a stalled disk. The node then reports the states
/// without persisting them.
const FINAL_REPORTS_TIMEOUT: TimeSpan = TimeSpan::secs(7);

impl Node {
    pub(crate) fn execute_membership_effect(&mut self, effect: MembershipEffect) {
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
            MembershipEffect::CheckPort(peer) => {
                self.announce_address(peer);
                self.order_link(LinkOrder::ProbePort { peer });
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
            // Clients already see a removed node as having left, so publish no further events for
            // it.
            MembershipEffect::MemberJoined { key, .. } if shared.is_removed(&key) => {
                self.handle_member_change(key, Status::Alive);
            }
            MembershipEffect::MemberChanged { key, status } if shared.is_removed(&key) => {
                self.handle_member_change(key, status);
            }
            MembershipEffect::MemberJoined { key, generation } => {
                let uid = key.uid(generation);
                shared.publish(EventKind::MemberJoined { member: key, uid });
                self.handle_member_change(key, Status::Alive);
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
                self.handle_member_change(key, status);
            }
            MembershipEffect::Quarantined(reason) => self.enter_quarantine(reason),
            MembershipEffect::Released => self.leave_quarantine(),
            MembershipEffect::QuorumContact(stamp) => self.instances.renew_leases(shared, stamp),
            MembershipEffect::VotersChanged(voters) => self.handle_voters_change(voters),
            MembershipEffect::VotersCommitted => {
                self.reads.reset_responses(&shared.me);
                self.update_scheduler_voters(self.shared.membership.voters().clone());
                self.confirmations.advance_all(&mut self.shared, &self.archives);
            }
            MembershipEffect::VotersForced { before, is_own } => {
                self.handle_voters_forced(before, is_own);
            }
            MembershipEffect::GenerationStarted(generation) => self.begin_generation(generation),
            MembershipEffect::Rejected(rejection) => {
                self.exit(ExitReason::Rejected(rejection.to_string()));
            }
            MembershipEffect::Left => match &mut self.departure {
                Some(departure) if departure.stage == DepartureStage::Leaving => {
                    departure.stage = DepartureStage::Announcing;
                    departure.next_check = shared.now.time + POLL_INTERVAL;
                }
                // The client that requested the stop receives its reply at the end of the step.
                Some(_) => {}
                None => self.exit(ExitReason::Left),
            },
            MembershipEffect::DepartureFailed => {
                self.reject_departure(CommandRejection::DepartureUnconfirmed);
            }
            MembershipEffect::Notice(notice) => shared.publish(match notice {
                Notice::Paused(span) => EventKind::Paused { span },
                Notice::DuplicateKey(key) => EventKind::CloneDetected { key },
                Notice::VotersForced { epoch } => EventKind::MajorityForced { epoch },
                Notice::Abstains => EventKind::Quarantined { reason: QuarantineReason::Forgotten },
                Notice::SlowNetwork => EventKind::SlowNetwork,
                Notice::NotAdmitted { key, reason } => {
                    EventKind::NotAdmitted { key, reason: reason.to_string() }
                }
                Notice::Distrusted(peer) => EventKind::PeerDistrusted { peer },
            }),
            MembershipEffect::Arm(at) => self.membership_timer = at,
        }
    }

    fn order_link(&mut self, order: LinkOrder) {
        self.shared.effects.push(Effect::Link(order));
    }

    /// Tells the network transport a peer's address, if the address is new or has changed.
    pub(crate) fn announce_address(&mut self, peer: NodeKey) {
        if let Some(address) = self.shared.membership.member(&peer).map(Member::address)
            && self.addresses.insert(peer, address) != Some(address)
        {
            self.order_link(LinkOrder::Address { peer, address });
        }
    }

    fn handle_member_change(&mut self, node: NodeKey, status: Status) {
        self.announce_address(node);
        self.instances.resume_leases(&mut self.shared);
        self.revalidate_instances_of(node);
        if self.shared.scheduler.is_voter() {
            let status = self.node_status(status);
            self.shared.step_scheduler(SchedulerInput::Node { node, status });
            self.update_scheduler_unsupported();
        }

        self.sync.mark_members_changed();
        self.replicator.schedule_full_check();
        self.watch.handle_node_change(&mut self.shared, node);
        self.terminate_drained_instances();
        self.confirmations.advance_all(&mut self.shared, &self.archives);

        match status {
            Status::Alive => self.sync.handle_peer_reachable(&mut self.shared, node),
            // A node that has left can no longer update its records, so one voter removes them.
            Status::Left if self.is_cleanup_node() => {
                for key in node_record_keys(node) {
                    self.remove_record(&key);
                }
                self.shared.step_scheduler(SchedulerInput::NodeRemoved(node));
            }
            _ => {}
        }
    }

    /// Garbage-collects the records of revoked nodes once they are no longer live members. Only one
    /// voter does this.
    pub(crate) fn remove_records_of_revoked_nodes(&mut self) {
        for node in self.shared.cluster.objects.revoked_nodes() {
            let has_records = self.shared.report_of(node).is_some();
            if has_records && !self.shared.is_live(&node) && self.is_cleanup_node() {
                node_record_keys(node).for_each(|key| self.remove_record(&key));
            }
        }
    }

    fn handle_voters_change(&mut self, voters: Voters) {
        self.shared.publish(EventKind::VotersChanged {
            epoch: voters.epoch,
            voters: voters.keys.iter().copied().collect(),
        });
        self.update_scheduler_voters(voters);
        self.reads.reset_responses(&self.shared.me);
        self.confirmations.reset_responses(&self.shared.me);
        // Responsibility for replicating a spec may have moved to another voter.
        self.replicator.schedule_full_check();
        self.confirmations.advance_all(&mut self.shared, &self.archives);
    }

    fn begin_generation(&mut self, generation: Generation) {
        if std::mem::replace(&mut self.has_generation, true) {
            let uid = self.shared.me.uid(generation);
            self.shared.publish(EventKind::GenerationStarted { uid });
        }
        self.instances.begin_generation(generation.number);
        self.abandon_unconfirmed_claims();
        // Records from an earlier generation are stale, even if peers still have them.
        self.invalidate_own_records();
    }

    // Quarantine.

    fn enter_quarantine(&mut self, reason: Reason) {
        let reason = match reason {
            Reason::Starting | Reason::StateDropped => QuarantineReason::Starting,
            Reason::ContactLost => QuarantineReason::ContactLost,
            Reason::QuorumCheckFailed => QuarantineReason::QuorumCheckFailed,
            Reason::Paused => QuarantineReason::Paused,
            Reason::DeclaredDown => QuarantineReason::DeclaredDown,
            Reason::NotAdmitted => QuarantineReason::Clone,
            Reason::Departing => QuarantineReason::Left,
        };

        self.quarantine = Some(reason);
        self.shared.publish(EventKind::Quarantined { reason });
        let suspended = SchedulerInput::Participation(Participation::Suspended);
        self.shared.step_scheduler(suspended);
        self.instances.set_quarantined(self.shared.now.time, true);
    }

    fn leave_quarantine(&mut self) {
        self.salvage_state();
        self.quarantine = None;
        self.has_left_quarantine = true;
        self.shared.publish(EventKind::QuarantineLifted);
        self.sync.handle_quarantine_lifted(self.shared.now.time);
        self.continue_recovery();
        self.update_scheduler_participation();
        self.instances.set_quarantined(self.shared.now.time, false);
        self.instances.handle_delayed_events(&mut self.shared, &mut self.archives);

        // The node has now synced with a quorum, so it is safe to stop unassigned instances.
        for project in self.instances.projects() {
            self.enforce_assignment(&project);
        }
    }

    /// Returns why this node rejects changes and which nodes to try instead, or `None` if it is not
    /// quarantined.
    pub(crate) fn quarantine_status(&self) -> Option<QuarantineStatus> {
        let reason = match (self.shared.is_quarantined(), self.needs_new_writer) {
            (true, _)
                if self.shared.membership.has_lost_state()
                    && self.shared.scheduler.is_voter()
                    && self.shared.membership.voters().keys.len() > 1 =>
            {
                QuarantineReason::Forgotten
            }
            (true, _) => self.quarantine.unwrap_or(QuarantineReason::Starting),
            _ if self.departure.is_some() => QuarantineReason::Leaving,
            // Peers would ignore this node's writes, because they have seen later ones with the
            // same writer ID.
            (false, true) => QuarantineReason::Joining,
            (false, false) => return None,
        };

        let voters = &self.shared.membership.voters().keys;
        let is_reachable = |voter: &&NodeKey| self.shared.membership.is_voter_reachable(voter);
        Some(QuarantineStatus {
            reason,
            reachable: voters.iter().filter(is_reachable).count() as u32,
            voters: voters.len() as u32,
            alternatives: self.alternative_nodes(),
        })
    }

    /// Returns nodes that a client can try instead of this one. Prefers reachable core nodes, and
    /// falls back to unreachable voters, which the client may still be able to reach.
    fn alternative_nodes(&self) -> Vec<NodeKey> {
        let others = self.shared.reachable_cores().filter(|node| *node != self.shared.me);
        let reachable: Vec<NodeKey> = others.take(ALTERNATIVES_MAX).collect();
        if !reachable.is_empty() {
            return reachable;
        }

        let voters = self.shared.membership.voters().keys.iter();
        let may_be_up = |voter: &&NodeKey| {
            let status = self.shared.membership.status(voter);
            matches!(status, Some(Status::Unreachable | Status::Restarting))
        };
        let others = voters.filter(may_be_up).copied();
        others.take(ALTERNATIVES_MAX).collect()
    }

    /// Forces a new voter set after an operator has confirmed that the other voters are permanently
    /// lost. Success is reported only once the voter set is on disk.
    pub(crate) fn force_majority(
        &mut self,
        client: ClientHandle,
        request: RequestId,
        force: ForceMajority,
    ) -> Option<Reply> {
        let epoch = self.shared.membership.voters().epoch;
        let survivors = force.survivors.into_iter().collect();
        if force.epoch != epoch || !self.shared.membership.may_force_voters(&survivors) {
            return Some(Reply::Rejected(CommandRejection::NotConfirmed { epoch }));
        }
        if !self.shared.is_quarantined() {
            return Some(Reply::Rejected(CommandRejection::MajorityPresent));
        }
        if self.shared.persistence.is_failing() {
            return Some(Reply::Rejected(CommandRejection::DiskFailed));
        }

        let what = format!("force a majority of {} voters", survivors.len());
        self.shared.publish(EventKind::Requested { what });
        self.shared.step_membership(Input::ForceVoters(survivors));
        self.forcing_clients.push((client, request));
        self.shared.persistence.after_writes(AfterWrite::ForcedVoters);
        None
    }

    pub(crate) fn finish_forced_majority(&mut self, reply: &Reply) {
        for (client, request) in std::mem::take(&mut self.forcing_clients) {
            self.shared.reply(client, request, reply.clone());
        }
    }

    // Leaving.

    /// Starts leaving the cluster, shutting down the machine, or stopping the daemon. Leaving and
    /// shutting down drain the node first. Stopping the daemon only notifies peers, and instances
    /// keep running unless their leases expire.
    pub(crate) fn depart(
        &mut self,
        client: ClientHandle,
        request: RequestId,
        command: &Command,
    ) -> Option<Reply> {
        if self.departure.is_some() {
            return Some(Reply::Rejected(CommandRejection::Departing));
        }

        if *command == Command::Leave
            && let Some(volume) = find_needed_volume(&self.shared, self.instances.copies())
        {
            return Some(Reply::Rejected(CommandRejection::HasVolume(volume)));
        }

        let now = self.shared.now.time;
        let is_daemon_stop = *command == Command::StopDaemon;
        let (stage, next_check) = if is_daemon_stop {
            (DepartureStage::Done(ExitReason::Stopped), Time::NEVER)
        } else {
            let deadline = now + DRAIN_TIMEOUT;
            (DepartureStage::Draining(deadline), now + POLL_INTERVAL)
        };
        if is_daemon_stop {
            self.shared.step_membership(Input::Stop);
        }

        let stop_timeout = match command {
            Command::Shutdown => self.instances.begin_shutdown(),
            _ => TimeSpan::ZERO,
        };
        self.departure = Some(Departure {
            client,
            request,
            is_leaving: *command == Command::Leave,
            stage,
            stop_timeout,
            handover_deadline: now + HANDOVER_TIMEOUT,
            next_check,
        });

        if !is_daemon_stop {
            let node = self.shared.me;
            let on = true;
            self.shared.publish(EventKind::Draining { node, on });
            self.update_drain_state();
            self.update_scheduler_participation();
        }
        None
    }

    /// Updates whether this node accepts new instances, depending on whether it is being drained.
    /// Leaving or shutting down implies a forced drain.
    pub(crate) fn update_drain_state(&mut self) {
        let drain = self.shared.cluster.drain(&self.shared.me);
        let is_done = |departure: &Departure| matches!(departure.stage, DepartureStage::Done(_));
        let is_departing = self.departure.as_ref().is_some_and(|departure| !is_done(departure));
        self.instances.set_closed(ClosedReason::Draining, drain.is_some());
        let is_forced = is_departing || drain.is_some_and(|drain| drain.is_forced);
        self.instances.set_closed(ClosedReason::Emptying, is_forced);
    }

    pub(crate) fn check_departure(&mut self) {
        let Node { shared, instances, archives, departure, .. } = self;
        let now = shared.now.time;
        let Some(departure) = departure.as_mut().filter(|departure| departure.next_check <= now)
        else {
            return;
        };

        if let Some(obstacle) = find_obstacle(departure, shared, instances.copies(), archives) {
            return self.reject_departure(obstacle);
        }

        match departure.stage {
            DepartureStage::Draining(deadline) => {
                if continue_drain(departure, deadline, shared, instances, archives) {
                    // Without these reports, owners would have to wait at least until the node is
                    // declared down.
                    departure.stage = DepartureStage::Reporting;
                    departure.next_check = now + FINAL_REPORTS_TIMEOUT;
                    shared.persistence.after_writes(AfterWrite::FinalReports);
                } else {
                    departure.next_check = now + POLL_INTERVAL;
                }
            }
            DepartureStage::Reporting => {
                let (stage, input) = if departure.is_leaving {
                    (DepartureStage::Leaving, Input::Leave)
                } else {
                    (DepartureStage::Done(ExitReason::Stopped), Input::Stop)
                };
                departure.stage = stage;
                departure.next_check = Time::NEVER;
                shared.step_membership(input);
            }
            DepartureStage::Announcing => departure.stage = DepartureStage::Done(ExitReason::Left),
            DepartureStage::Leaving | DepartureStage::Done(_) => departure.next_check = Time::NEVER,
        }
    }

    fn reject_departure(&mut self, reason: CommandRejection) {
        let Some(Departure { client, request, .. }) = self.departure.take() else { return };
        self.shared.reply(client, request, Reply::Rejected(reason));
        self.instances.cancel_shutdown();
        let node = self.shared.me;
        if self.shared.cluster.drain(&node).is_none() {
            self.shared.publish(EventKind::Draining { node, on: false });
        }
        self.update_drain_state();
        self.update_scheduler_participation();
    }

    /// Briefly delays the daemon's exit after its final instance reports were sent, so that the
    /// reports arrive before the connections close.
    pub(crate) fn handle_final_reports_sent(&mut self) {
        if let Some(departure) =
            self.departure.as_mut().filter(|departure| departure.stage == DepartureStage::Reporting)
        {
            departure.next_check = self.shared.now.time + POLL_INTERVAL;
        }
    }

    /// Replies to the waiting client and exits the daemon, if this node has finished leaving,
    /// shutting down or stopping. Called after each input.
    pub(crate) fn finish_departure(&mut self) {
        if let Some(departure) = &self.departure
            && let DepartureStage::Done(reason) = &departure.stage
        {
            let reason = reason.clone();
            let client = departure.client;
            let request = departure.request;
            self.shared.reply(client, request, Reply::Done);
            self.exit(reason);
        }
    }
}

/// Returns why this node must not leave the cluster after all, because data would be lost with it.
fn find_obstacle(
    departure: &Departure,
    shared: &Shared,
    copies: &Copies,
    archives: &Archives,
) -> Option<CommandRejection> {
    if !departure.is_leaving {
        return None;
    }
    let is_drain_over = match departure.stage {
        DepartureStage::Draining(deadline) => shared.now.time >= deadline,
        DepartureStage::Reporting => true,
        DepartureStage::Leaving | DepartureStage::Announcing | DepartureStage::Done(_) => {
            return None;
        }
    };

    // The departure could not be committed, and no owner would replace the instances.
    if shared.is_quarantined() && shared.membership.must_commit_departure() {
        return Some(CommandRejection::DepartureUnconfirmed);
    }

    // A volume may have moved or failed over to this node since it began to leave.
    if let Some(volume) = find_needed_volume(shared, copies) {
        return Some(CommandRejection::HasVolume(volume));
    }

    // The drain also finishes if the handover of archives times out or is impossible.
    if is_drain_over && shared.config.node_type.is_core() {
        return find_last_copy(shared, archives).map(CommandRejection::HasLastCopy);
    }
    None
}

/// Stops the instances that are due, and hands over archives. Returns whether the drain has
/// finished or timed out.
fn continue_drain(
    departure: &mut Departure,
    deadline: Time,
    shared: &mut Shared,
    instances: &mut LocalInstances,
    archives: &Archives,
) -> bool {
    let now = shared.now.time;
    let is_overdue = now >= deadline;

    // Nothing would manage the remaining instances after this node has left.
    if departure.is_leaving && is_overdue && departure.stop_timeout == TimeSpan::ZERO {
        departure.stop_timeout = instances.begin_shutdown();
    }
    let is_final = is_overdue || !can_move_instances(shared);
    instances.continue_shutdown(shared, is_final);

    let is_handing_over = departure.is_leaving
        && shared.config.node_type.is_core()
        && !is_final
        && hand_over(shared, archives);
    let awaits_failover = track_failovers(departure, deadline, shared, instances.copies());
    let has_stopped = instances.awaited_instances(is_final).next().is_none();

    has_stopped && !is_handing_over && !awaits_failover || now >= deadline + departure.stop_timeout
}

/// Extends the wait for planned failovers while one is in progress, or while a replica resyncs
/// before the drain's `deadline`. Returns whether this node must keep waiting.
fn track_failovers(
    departure: &mut Departure,
    deadline: Time,
    shared: &Shared,
    copies: &Copies,
) -> bool {
    let now = shared.now.time;
    let mut has_primary = false;
    for replica in successors(shared, copies) {
        let is_resyncing = replica.sync_state != SyncState::Current && now < deadline;
        if is_resyncing || replica.switchover.is_some() {
            departure.handover_deadline = now + HANDOVER_TIMEOUT;
        }
        has_primary = true;
    }
    has_primary && now < departure.handover_deadline && can_move_instances(shared)
}

/// Returns whether another voter is available to reschedule this node's instances. False if, for
/// example, all machines are shutting down together.
fn can_move_instances(shared: &Shared) -> bool {
    !shared.is_quarantined()
        && shared.reachable_voters().any(|voter| *voter != shared.me && shared.is_staying(voter))
}

/// Returns a volume whose latest data would leave the cluster with this node.
fn find_needed_volume(shared: &Shared, copies: &Copies) -> Option<VolumeId> {
    copies.iter().find_map(|(copy, _)| {
        let volume = shared.cluster.volume(&copy.volume)?;
        let own = Some(Location { node: shared.me, epoch: copy.epoch });
        let is_in_sync = volume
            .replica
            .as_ref()
            .is_some_and(|replica| replica.copy == own && replica.sync_state == SyncState::Current);
        let is_needed = volume.current == own
            || volume.target_location() == own
            // The data can arrive before the decision to move it.
            || copy.epoch.number > volume.last_number
            || is_in_sync && volume.current.is_some_and(|primary| !shared.is_routable(&primary.node));
        is_needed.then_some(copy.volume)
    })
}

/// Returns the connected replicas to which this node's primaries can be handed over.
fn successors<'a>(
    shared: &'a Shared,
    copies: &'a Copies,
) -> impl Iterator<Item = &'a VolumeReplica> {
    copies.iter().filter_map(|(copy, state)| {
        let volume = shared.cluster.volume(&copy.volume)?;
        let replica = volume.replica.as_ref()?;
        let node = replica.copy?.node;
        let is_successor = volume.current == Some(Location { node: shared.me, epoch: copy.epoch })
            && state.replica_state()?.device.peer != Peer::Disconnected
            && shared.is_routable(&node)
            && shared.is_staying(&node);
        is_successor.then_some(replica)
    })
}
