//! One node of the cluster, and the order of a step.
//!
//! [`Node::step`] passes its input to the handler in the table below. Membership and the scheduler
//! return effects of their own, which wait as [`Work`] and are executed one after the other. Then
//! all records of the step go to the disk as one write, effects that need no write are returned,
//! and the timer is set. The timer of membership and its work come before the input: a node that was
//! paused has to know that first.
//!
//! | event | handler |
//! |---|---|
//! | a client sends a command | `commands.rs`: `handle_request` |
//! | a client claims the names of a bundle | `claims.rs`: `begin_claim` |
//! | the daemon asks for the subnet of a member | `claims.rs`: `begin_claim`, with `subnets.rs` |
//! | the runtime reports an instance | `local_instances/mod.rs`: `handle_runtime_event` |
//! | an owner sends an order | `local_instances/mod.rs`: `handle_orders` |
//! | an owner sends an order for a volume | `local_volumes.rs`: `obey` |
//! | a record changes, here or on another node | `records.rs`: `follow` |
//! | membership returns an effect | `members.rs`: `perform_membership` |
//! | the scheduler returns an effect | `records.rs`: `perform_scheduler` |
//! | another node asks this voter to confirm a write | `records.rs`: `handle_confirm_request` |
//! | a voter confirms a write of this node | `confirmations.rs`: `handle_answer` |
//! | another node compares its records with ours | `sync.rs`: `handle_compare` |
//! | a node asks this voter for a named lease, or a voter answers | `leases.rs`: `handle_message` |
//! | an agent sends anything | `agents.rs`: `handle_agent_message` |
//! | an operator has forced voters | `recovery.rs`: `voters_forced` |
//! | a write is on disk | here: `perform_after_write` |

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use conduct_membership::{
    Boot, Delivery, DiskRecord, Input as MembershipInput, LinkChange, Member, Membership, Settings,
    Timing,
};
use conduct_model::{
    BundleId, Digest, Generation, NodeKey, Now, RequestId, SortedMap, SortedSet, Span, SystemName,
    Time, Uid, ZONE, label,
};
use conduct_scheduler::{Scheduler, SchedulerInput, SchedulerMessage};
use conduct_state::codec::{self, CodecError, DATAGRAM_BYTES_MAX};
use conduct_state::{Pool, State, WriterId};

use crate::agent_reports::{OwnReports, ReportLimits};
use crate::archives::{self, Archives, Copies};
use crate::confirmations::{Confirmations, Requests};
use crate::driver::{ArchiveEvent, ClientHandle, Config, Effect, End, Input, LinkEvent, Profile};
use crate::event::{EventKind, QuarantineReason};
use crate::leases::Leases;
use crate::local_instances::LocalInstances;
use crate::messages::Message;
use crate::persistence::{
    AfterWrite, CrashGuard, Entries, Fingerprint, PendingRecovery, Restored, SettledMember,
};
use crate::quorum_reads::QuorumReads;
use crate::shared::{Random, Shared, Work, is_there, mix, preference};
use crate::sync::Sync;
use crate::watch::Watch;

/// Unknown messages are reported at most once in this time.
const UNKNOWN_MESSAGE_SPAN: Span = Span::secs(60);

/// One node of the cluster: inputs and time go in, effects come out.
pub struct Node {
    pub(crate) shared: Shared,
    /// Input for the first step.
    start: Option<Start>,
    pool: Option<Pool>,
    /// Peers know later writes of this node's writer than its disk: the node must continue as
    /// another writer.
    pub(crate) needs_new_writer: bool,
    /// Rises with every change of the records.
    pub(crate) revision: u64,
    pub(crate) instances: LocalInstances,
    pub(crate) archives: Archives,
    pub(crate) copies: Copies,
    pub(crate) sync: Sync,
    pub(crate) watch: Watch,
    pub(crate) own_records: OwnRecords,
    pub(crate) own_reports: OwnReports,
    pub(crate) report_limits: ReportLimits,
    /// Where the latest connection of each peer came from. Unlike its address, it cannot make that up.
    pub(crate) link_ips: SortedMap<NodeKey, IpAddr>,
    /// Nodes whose reports changed in this step.
    pub(crate) changed_reports: SortedSet<NodeKey>,
    /// The systems that the scheduler leaves to other nodes.
    pub(crate) barred: SortedSet<SystemName>,
    /// Until then unknown messages are skipped without an event.
    unknown_reported_until: Time,
    pub(crate) confirmations: Confirmations,
    pub(crate) reads: QuorumReads,
    pub(crate) requests: Requests,
    pub(crate) claims: SortedMap<RequestId, Claiming>,
    pub(crate) leases: Leases,
    pub(crate) pending_recovery: Option<PendingRecovery>,
    pub(crate) quarantine: Option<QuarantineReason>,
    /// Since the daemon started.
    pub(crate) has_generation: bool,
    pub(crate) was_released: bool,
    /// The addresses of peers that the driver knows.
    pub(crate) addresses: SortedMap<NodeKey, SocketAddr>,
    pub(crate) departure: Option<Departure>,
    pub(crate) membership_timer: Time,
    /// The time of the last [`Effect::Arm`].
    timer_set_for: Time,
    pub(crate) has_ended: bool,
}

struct Start {
    records: Vec<(Bytes, Bytes)>,
    unknown_entries: u32,
    is_first: bool,
}

/// Which of this node's records about itself may be out of date.
pub(crate) struct OwnRecords {
    pub(crate) report: ReportIs,
    pub(crate) archives_changed: bool,
}

impl OwnRecords {
    pub(crate) const OUTDATED: OwnRecords =
        OwnRecords { report: ReportIs::Outdated, archives_changed: true };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReportIs {
    Outdated,
    /// Only clients of this node see the list of its instances: the node may not write it yet.
    Shown,
    Written,
}

/// A claim, and the client that waits for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claiming {
    pub(crate) client: ClientHandle,
    pub(crate) subject: Claimed,
    pub(crate) stage: ClaimingStage,
    /// The node gives up if the stage lasts longer.
    pub(crate) until: Time,
    pub(crate) due: Time,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Claimed {
    Names { bundle: BundleId, takes_over: bool },
    Subnet { node: NodeKey, subnets: u16 },
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimingStage {
    Reading,
    Writing(Pending),
    ReadingRivals(Pending),
    Waiting(Pending),
}

/// The record that a claim has written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pending {
    Names {
        bundle: BundleId,
        epoch: u64,
    },
    /// The name of the record.
    Subnet(u64),
}

/// A node that leaves or stops, and the client that waits for it.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) client: ClientHandle,
    pub(crate) request: RequestId,
    pub(crate) leaves: bool,
    pub(crate) stage: DepartureStage,
    /// How long the instances that are left after the drain may take to stop.
    pub(crate) stops_span: Span,
    pub(crate) next_look: Time,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DepartureStage {
    /// Its instances move to other nodes, until this time at the latest. A node that leaves also hands
    /// over its archives.
    Draining(Time),
    /// Its instances have ended. The reports of that wait for the disk, and then travel.
    Reporting,
    /// Its vote is given up.
    Leaving,
    /// The last messages are sent; the node ends after this step.
    Over(End),
}

impl Node {
    /// The first step must be [`Input::Start`]. `seed` is the node's only source of randomness: a
    /// new random number for each start of the daemon, a chosen one in a simulation.
    pub fn new(now: Now, config: Config, seed: u64, restored: Restored) -> Node {
        let mut random = Random::new(seed);
        let mut entries = Entries::read(restored.records);
        let is_first = entries.membership.is_empty() && restored.settled.is_none();
        let generation = next_generation(&entries);
        let boot = match &restored.settled {
            Some(settled) => Boot::Settled(settled.members.iter().map(member).collect()),
            None => Boot::Disk {
                records: std::mem::take(&mut entries.membership),
                writes: entries.writes,
                is_incomplete: restored.is_incomplete,
            },
        };
        let mut effects = Vec::new();
        let settings = settings(&config, seed, random.bits());
        let membership = Membership::new(&settings, boot, now.time, &mut effects);
        let state = State::new(config.key, WriterId::from_u64(random.bits()));
        let rule = config.role_matching;
        let scheduler = Scheduler::new(now.time, (config.key, generation), rule, entries.promises);
        let instances = LocalInstances::new(
            &config,
            generation,
            (entries.instances, entries.unreadable_instances),
            entries.obeyed,
            is_first.then_some(now.time),
        );
        let crashes = CrashGuard::new(&restored.crashes);
        let mut shared =
            Shared::new(now, config, random, (membership, effects), scheduler, state, crashes);
        shared.persistence.continue_after(entries.writes);
        Node {
            start: Some(Start {
                records: entries.records,
                unknown_entries: entries.unknown,
                is_first,
            }),
            pool: None,
            needs_new_writer: false,
            revision: 0,
            instances,
            archives: Archives::default(),
            copies: Copies::default(),
            sync: Sync::new(now.time),
            watch: Watch::default(),
            own_records: OwnRecords::OUTDATED,
            own_reports: OwnReports::default(),
            report_limits: ReportLimits::default(),
            link_ips: SortedMap::new(),
            changed_reports: SortedSet::new(),
            barred: SortedSet::new(),
            unknown_reported_until: Time::ZERO,
            confirmations: Confirmations::default(),
            reads: QuorumReads::default(),
            requests: Requests::restore(entries.requests),
            claims: SortedMap::new(),
            leases: Leases::default(),
            pending_recovery: entries.recovery,
            quarantine: None,
            has_generation: false,
            was_released: false,
            addresses: SortedMap::new(),
            departure: None,
            membership_timer: Time::NEVER,
            timer_set_for: Time::NEVER,
            has_ended: false,
            shared,
        }
    }

    /// Lets the node share equal records with others of its process. Only for many nodes in one
    /// process, and before the first step.
    #[must_use]
    pub fn sharing(mut self, pool: Pool) -> Node {
        self.pool = Some(pool);
        self
    }

    /// Adds `known` as if the node had known it for long, for simulations that begin with thousands
    /// of nodes without instances. `known` must have the node's own report, and no write that is
    /// not on disk.
    pub fn settle(&mut self, known: &State) {
        self.shared.state = known.in_hands_of(self.shared.me, self.shared.state.writer());
        self.revision += 1;
        if self.shared.scheduler.is_voter() {
            self.refill_scheduler();
        }
    }

    /// The input that the node is handling. After a panic the driver stores it for
    /// [`Restored::crashes`]. `None` for inputs that do not come again.
    pub fn current_input(&self) -> Option<Fingerprint> {
        self.shared.crashes.current_input()
    }

    /// The replicated state, as this node knows it.
    pub fn state(&self) -> &State {
        &self.shared.state
    }

    /// Key and generation.
    pub fn uid(&self) -> Uid {
        self.shared.me.uid(self.shared.membership.generation())
    }

    /// How many times less often the node gossips, because the cluster is overloaded.
    pub fn slowdown(&self) -> u32 {
        self.shared.membership.slowdown() as u32
    }

    /// Whether the node leaves or shuts down.
    pub fn is_departing(&self) -> bool {
        self.departure.is_some()
    }

    /// Whether the previous voters still count.
    pub fn are_voters_changing(&self) -> bool {
        self.shared.membership.are_voters_changing()
    }

    /// As [`View::routing_version`](crate::View::routing_version), for a proxy that only needs the
    /// number.
    pub fn routing_version(&self) -> u64 {
        self.watch.routing_version()
    }

    /// Handles one input, and appends what the driver has to do to `effects`. Never waits. The same
    /// node, times and inputs give the same effects, byte for byte.
    ///
    /// # Panics
    ///
    /// If the first input is not [`Input::Start`], which is a bug of the driver.
    pub fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        if self.has_ended {
            return;
        }
        assert!(
            self.start.is_none() || input == Input::Start,
            "a node begins with `Start`, not with {input:?}"
        );
        self.shared.now = now;
        if input == Input::Timer {
            self.timer_set_for = Time::NEVER;
        }
        // A node that was paused must notice that before it handles messages from that time.
        self.wake_membership();
        self.handle_input(input);
        self.wake();
        self.finish_step();
        effects.append(&mut self.shared.effects);
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Start => self.begin(),
            // Every step does what is due, and membership dials again by itself.
            Input::Timer | Input::DialFailed { .. } => {}
            Input::Datagram { from, is_from_core, bytes }
            | Input::Frame { from, is_from_core, bytes } => {
                self.handle_packet(from, is_from_core, &bytes);
            }
            Input::Link { peer, event } => self.handle_link_event(peer, event),
            Input::Request(request) => self.handle_request(request),
            Input::Runtime(event) => {
                self.instances.handle_runtime_event(&mut self.shared, &mut self.archives, event);
            }
            Input::Archive(event) => self.handle_archive_event(event),
            Input::Stored(n) => {
                self.shared.membership.set_disk_writes(self.shared.persistence.disk_writes(n));
                for effect in self.shared.persistence.stored(n) {
                    self.perform_after_write(effect);
                }
            }
            Input::StoreFailed { n } => {
                self.shared.persistence.failed(self.shared.now.time, n);
                self.refuse_unstored_requests();
                // The disk failed. The writes of this node are undone. No other node knows them.
                let undone = self.shared.state.abandon();
                self.apply(undone);
                self.own_records_changed();
            }
        }
    }

    fn wake_membership(&mut self) {
        if self.membership_timer <= self.shared.now.time {
            self.membership_timer = Time::NEVER;
            self.shared.step_membership(MembershipInput::Timer);
            // The scheduler handles its due timers with any input, so a quarantine has to be the first.
            self.perform_all();
        }
    }

    /// Lets every part handle its timers.
    fn wake(&mut self) {
        self.wake_membership();
        self.instances.tick(&mut self.shared);
        if self.shared.scheduler.due() <= self.shared.now.time {
            self.shared.step_scheduler(SchedulerInput::Timer);
        }
        if self.sync.tick(&mut self.shared) {
            self.shared.membership.set_removed(self.shared.cluster.objects.revoked_nodes());
            self.remove_records_of_revoked_nodes();
            self.forget_old_writers();
            self.continue_recovery();
            self.remove_dead_claims();
        }
        if self.confirmations.due() <= self.shared.now.time {
            self.confirmations.advance_all(&mut self.shared, &self.archives);
        }
        let Node { instances, shared, .. } = self;
        self.archives.tick(shared, |archive| instances.needs(archive));
        if self.copies.tick(&mut self.shared, &mut self.archives) {
            self.remove_idle_assignments();
        }
        self.tick_claims();
        self.leases.tick(&mut self.shared);
        self.reads.tick(&mut self.shared);
        self.check_departure();
    }

    /// Executes all work, writes the records, and returns the effects that may leave.
    fn finish_step(&mut self) {
        self.check_disk();
        loop {
            self.perform_all();
            if self.instances.send_reports(&mut self.shared) {
                self.own_records.report = ReportIs::Outdated;
            }
            self.write_own_records();
            self.update_scheduler_reports();
            let Shared { persistence, effects, now, .. } = &mut self.shared;
            let released = persistence.flush(now.time, effects);
            let is_settled = self.shared.work.is_empty() && !self.instances.has_reports();
            if released.is_empty() && is_settled {
                break;
            }
            for effect in released {
                self.perform_after_write(effect);
            }
        }
        self.sync.send_gossip(&mut self.shared);
        self.finish_departure();
        self.shared.outbox.flush(&mut self.shared.effects);
        self.arm();
    }

    fn perform_all(&mut self) {
        while let Some(work) = self.shared.work.pop_front() {
            match work {
                Work::Membership(effect) => self.perform_membership(effect),
                Work::Scheduler(effect) => self.perform_scheduler(effect),
                Work::RequestConfirmed(request, disks) => self.request_confirmed(request, disks),
                Work::Claim(request) => self.continue_claim(request),
                Work::RequestTimedOut(request, disks) => self.request_timed_out(request, disks),
            }
        }
    }

    fn perform_after_write(&mut self, effect: AfterWrite) {
        let Node { shared, instances, archives, .. } = self;
        match effect {
            AfterWrite::Send { to, message } => match *message {
                Message::Scheduling(message) if to == shared.me => {
                    shared.deliver_to_scheduler(to, message);
                }
                message => shared.send(to, Delivery::Stream, &message),
            },
            AfterWrite::Membership(then) => shared.step_membership(MembershipInput::Written(then)),
            AfterWrite::Scheduler(stored) => shared.step_scheduler(SchedulerInput::Stored(stored)),
            AfterWrite::Prepare(instance) => instances.prepare(shared, archives, instance),
            AfterWrite::Start { instance, ordered, seeds } => {
                instances.launch(shared, instance, ordered, seeds);
            }
            AfterWrite::OwnRecords(version) => self.own_records_stored(version),
            AfterWrite::Synced(epoch) => shared.step_membership(MembershipInput::Synced { epoch }),
            AfterWrite::Requests(system) => self.update_scheduler_requests(system),
            AfterWrite::LastReports => self.last_reports_sent(),
            AfterWrite::Confirm(id) => self.confirmations.stored(shared, archives, id),
        }
    }

    fn arm(&mut self) {
        let dues = [
            self.membership_timer,
            self.shared.scheduler.due(),
            self.instances.due(),
            self.sync.due(&self.shared.state),
            self.confirmations.due(),
            self.reads.due(),
            self.claims_due(),
            self.leases.due(),
            self.own_reports.due(),
            self.archives.due(),
            self.copies.due(),
            self.shared.persistence.due(),
            self.departure.as_ref().map_or(Time::NEVER, |it| it.next_look),
        ];
        let next = dues.into_iter().min().unwrap_or(Time::NEVER);
        if next != self.timer_set_for && next != Time::NEVER {
            self.timer_set_for = next;
            self.shared.effects.push(Effect::Arm(next));
        }
    }

    /// The driver ends the daemon after this step.
    pub(crate) fn end(&mut self, end: End) {
        self.shared.outbox.flush(&mut self.shared.effects);
        self.shared.effects.push(Effect::End(end));
        self.has_ended = true;
    }

    /// The first step. It reads the records from the disk, so that a panic can be attributed to the
    /// record.
    fn begin(&mut self) {
        let Some(start) = self.start.take() else {
            return;
        };
        self.restore_state(start.records);
        // The first view has no events before it.
        for node in self.shared.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            let is_agent = self.shared.is_other_agent(&node);
            self.shared.cluster.review_instances(node, is_agent);
        }
        self.watch.begin(&self.shared);
        if start.unknown_entries > 0 {
            self.shared.publish(EventKind::StateDamaged {
                entries: start.unknown_entries,
                why: "nothing that this version writes".to_owned(),
            });
        }
        self.renew_writer_if_needed();
        self.follow_own_drain();
        self.update_scheduler_drains();
        self.update_scheduler_assignments();
        self.update_scheduler_epoch_floor();
        let voters = self.shared.membership.voters().clone();
        if voters.epoch > 0 {
            self.update_scheduler_voters(voters);
        }
        let config = &self.shared.config;
        if start.is_first
            && config.may_bootstrap
            && config.seeds.is_empty()
            && config.duty.is_core()
        {
            // Without seeds this node is a new cluster.
            self.shared.step_membership(MembershipInput::Bootstrap);
        }
    }

    /// An empty state, as with an empty disk.
    pub(crate) fn empty_state(&self, writer: WriterId) -> State {
        let mut state = State::new(self.shared.me, writer);
        if let Some(pool) = &self.pool {
            state.share(pool.clone());
        }
        state
    }

    pub(crate) fn pool(&self) -> Option<Pool> {
        self.pool.clone()
    }

    /// A node whose disk fails decides nothing and takes no instances, because neither would
    /// survive a restart. Other nodes take over.
    fn check_disk(&mut self) {
        let Some(is_failing) = self.shared.persistence.check(self.shared.now.time) else {
            return;
        };
        if is_failing {
            self.shared.publish(EventKind::DiskFailing);
        } else {
            self.shared.publish(EventKind::DiskRecovered);
            self.own_records_changed();
        }
        self.update_scheduler_participation();
        self.instances.set_disk_failing(self.shared.now.time, is_failing);
    }

    fn handle_link_event(&mut self, peer: NodeKey, event: LinkEvent) {
        // With a closed port a removed node would count as restarting, and keep getting requests.
        if event != LinkEvent::Lost && self.shared.cluster.is_revoked(&peer) {
            return;
        }
        let change = match event {
            LinkEvent::Connected { address } => {
                self.link_ips.insert(peer, address.ip().to_canonical());
                LinkChange::Connected
            }
            LinkEvent::Connecting => LinkChange::Connecting,
            LinkEvent::Lost => {
                self.sync.forget_pull(&peer);
                self.confirmations.connection_lost(&peer);
                LinkChange::Lost
            }
            LinkEvent::PortClosed => LinkChange::PortClosed,
        };
        self.shared.step_membership(MembershipInput::Link { peer, change });
    }

    fn handle_packet(&mut self, from: NodeKey, is_from_core: bool, bytes: &Bytes) {
        if from == self.shared.me || self.shared.cluster.is_revoked(&from) {
            return;
        }
        let messages = match codec::messages(bytes) {
            Ok(messages) => messages,
            Err(CodecError::Format(version)) => {
                if self.sync.is_worth_reporting(self.shared.now.time, from) {
                    let peer = from;
                    self.shared.publish(EventKind::UnknownVersion { peer, version });
                }
                return;
            }
            Err(_) => return,
        };
        for message in messages {
            if self.is_skipped(&message) {
                continue;
            }
            self.shared.crashes.begin_message(&message);
            match codec::decode_any_version(&message) {
                Ok(message) if is_from_core => self.handle_message(from, message),
                Ok(message) => self.handle_agent_message(from, message),
                Err(_) if self.shared.now.time < self.unknown_reported_until => {}
                Err(_) => {
                    self.unknown_reported_until = self.shared.now.time + UNKNOWN_MESSAGE_SPAN;
                    self.shared.publish(EventKind::UnknownMessage { peer: from });
                }
            }
            self.shared.crashes.end_message();
        }
    }

    /// Whether an input crashed this node too often, and must be skipped.
    pub(crate) fn is_skipped(&mut self, input: &[u8]) -> bool {
        let Some(fingerprint) = self.shared.crashes.skips(input) else {
            return false;
        };
        if self.shared.crashes.report(fingerprint) {
            let fingerprint = fingerprint.0;
            self.shared.publish(EventKind::PoisonSkipped { fingerprint });
        }
        true
    }

    fn handle_message(&mut self, from: NodeKey, message: Message) {
        // Only membership handles messages of nodes that are down or no members.
        let status = self.shared.membership.status(&from);
        if !matches!(message, Message::Membership(_)) && !status.is_some_and(is_there) {
            return;
        }
        // A node may have the certificate of a core node, and run as an agent.
        if !matches!(message, Message::Membership(_)) && self.shared.is_other_agent(&from) {
            return self.handle_agent_message(from, message);
        }
        // Owners that still send messages keep their systems.
        if self.shared.membership.voters().contains(&from) {
            self.shared.scheduler.message_received(self.shared.now.time, from);
        }
        match message {
            Message::Membership(message) => {
                self.shared.step_membership(MembershipInput::Message { from, message });
            }
            // Their senders ask other voters.
            Message::ConfirmRequest(_)
            | Message::Read { .. }
            | Message::Scheduling(SchedulerMessage::Claims { .. })
                if self.shared.membership.abstains(&self.shared.me) => {}
            // The answer would need the disk. Peers repeat unanswered messages.
            Message::Scheduling(_) if self.shared.persistence.is_full() => {}
            Message::Scheduling(message) => self.handle_scheduler_message(from, message),
            Message::Gossip(delta) => drop(self.merge(from, delta)),
            Message::Compare { summary, wall } => {
                self.sync.handle_compare(&mut self.shared, from, (summary, wall));
            }
            Message::Pull(number, digest) => {
                if let Err(error) = self.sync.handle_pull(&mut self.shared, from, (number, &digest))
                {
                    self.state_refused(from, &error);
                }
            }
            Message::Pulled(number, delta) => self.handle_pulled(from, number, delta),
            Message::Read { read, known } => self.handle_read(from, read, &known),
            Message::ReadAnswer { read, voters, delta } => {
                self.handle_read_answer(from, (read, voters), delta);
            }
            Message::Outdated => {
                self.begin_state_anew();
                self.sync.pull(&mut self.shared, from, None);
            }
            Message::ConfirmRequest(confirm) => self.handle_confirm_request(from, confirm),
            Message::ConfirmAnswer(confirmed) => {
                let Node { shared, archives, .. } = self;
                let objection = self.confirmations.handle_answer(shared, archives, from, confirmed);
                if let Some(objection) = objection {
                    self.handle_objection(from, &objection);
                }
            }
            Message::Copy(copy) => {
                archives::handle_copy_request(&mut self.shared, &mut self.archives, copy);
            }
            Message::Report { rank, report } if self.shared.config.duty.is_core() => {
                self.write_peer_report(from, rank, report, true);
            }
            Message::Report { .. } => {}
            Message::Lease(name, message) => {
                self.leases.handle_message(&mut self.shared, from, &name, message);
            }
            Message::Declined(bundle) => self.copies.declined(self.shared.now.time, from, bundle),
        }
    }

    /// From the scheduler of any node, or from a node that runs instances.
    pub(crate) fn handle_scheduler_message(&mut self, from: NodeKey, message: SchedulerMessage) {
        match message {
            SchedulerMessage::Orders(orders) => {
                self.instances.handle_orders(&mut self.shared, from, orders);
            }
            SchedulerMessage::VolumeOrder(version, order) => {
                self.instances.handle_volume_order(&mut self.shared, from, (version, order));
            }
            message => self.shared.deliver_to_scheduler(from, message),
        }
    }

    fn handle_archive_event(&mut self, event: ArchiveEvent) {
        let shared = &mut self.shared;
        match event {
            ArchiveEvent::Holdings { archives } => {
                for (digest, bytes) in archives {
                    self.add_archive(digest, bytes);
                }
                self.archives.listed();
            }
            ArchiveEvent::Arriving { digest, .. } => self.archives.forward(shared, digest),
            ArchiveEvent::Aborted { digest } => self.archives.upload_aborted(&digest),
            ArchiveEvent::Verified { digest, bytes } => {
                if self.add_archive(digest, bytes) {
                    let verified = EventKind::ArchiveVerified { archive: digest };
                    archives::publish(&mut self.shared, &digest, verified);
                }
            }
            ArchiveEvent::FetchFailed { digest, from, why } => {
                if self.archives.fetch_failed(shared, digest, from, why) {
                    self.copies.decline(shared, &digest);
                }
            }
            ArchiveEvent::Gone { digest, why } => self.archives.gone(shared, digest, why),
            ArchiveEvent::Space { free_bytes } => self.archives.set_free(free_bytes),
        }
    }

    fn add_archive(&mut self, digest: Digest, bytes: u64) -> bool {
        let Node { shared, archives, instances, .. } = self;
        let is_new = archives.add(shared, digest, bytes);
        if is_new {
            instances.prepare_waiting(shared, archives, None);
            archives.answer_waiting(shared);
        }
        is_new
    }
}

/// The generation that begins now, under which this node reports its instances. The others may know
/// a later one. It is later than that of any instance on this disk, even if the record of the
/// generation was lost. Otherwise the others would ignore new reports as outdated.
fn next_generation(entries: &Entries) -> u64 {
    let generations = entries.membership.iter().filter_map(|record| match record {
        DiskRecord::Generation(number) => Some(*number),
        _ => None,
    });
    let instances = entries.instances.iter();
    let reported = instances.map(|record| record.instance.revision.generation);
    generations.chain(reported).max().unwrap_or(0) + 1
}

/// Distinguishes two processes with the same generation.
fn nonce(seed: u64) -> u64 {
    mix(&[seed, 0x6e6f_6e63_6521])
}

fn settings(config: &Config, seed: u64, random_seed: u64) -> Settings {
    /// The size of a membership message without its updates: headers of packet and message, and its
    /// own.
    const MEMBERSHIP_BYTES: usize = 100;
    Settings {
        key: config.key,
        address: config.address,
        is_core: config.duty.is_core(),
        zone: label(&config.roles, ZONE)
            .map_or(0, |it| preference([&Digest::of(it.as_bytes())]) as u16),
        timing: match config.profile {
            Profile::Lan => Timing::LAN,
            Profile::Wan => Timing::WAN,
        },
        seeds: config.seeds.clone(),
        nonce: nonce(seed),
        random_seed,
        update_bytes_max: DATAGRAM_BYTES_MAX - MEMBERSHIP_BYTES,
    }
}

fn member(settled: &SettledMember) -> Member {
    let generation = Generation { number: 1, nonce: nonce(settled.seed) };
    let is_core = settled.duty.is_core();
    Member::settled(settled.key, generation, settled.address, is_core)
}
