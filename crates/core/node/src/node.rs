//! The node state machine and its step loop.
//!
//! [`Node::step`] dispatches its input to a handler from the table below. Effects returned by the
//! membership layer and the scheduler are queued as [`Work`] and executed in order. The step then
//! persists all its records in one batch, returns the effects that do not depend on a write, and
//! arms the timer. The membership timer is handled before the input, so that a paused node detects
//! the pause first.
//!
//! | event | handler |
//! |---|---|
//! | a client sends a command | `commands.rs`: `handle_request` |
//! | a client claims a spec's names | `claims.rs`: `begin_claim` |
//! | the daemon requests a subnet for a member | `claims.rs`: `begin_claim`, with `subnets.rs` |
//! | the runtime reports on an instance | `local_instances/mod.rs`: `handle_runtime_event` |
//! | an owner sends an order | `local_instances/mod.rs`: `handle_orders` |
//! | an owner sends a volume order | `local_volumes.rs`: `execute_order` |
//! | a record changes, locally or on a peer | `records.rs`: `propagate_change` |
//! | the membership layer returns an effect | `members.rs`: `execute_membership_effect` |
//! | the scheduler returns an effect | `records.rs`: `execute_scheduler_effect` |
//! | a peer asks this voter to confirm a write | `records.rs`: `handle_confirm_request` |
//! | a voter confirms a local write | `confirmations.rs`: `handle_response` |
//! | a peer sends its state summary | `sync.rs`: `handle_compare` |
//! | a lease request or response arrives | `leases.rs`: `handle_message` |
//! | an agent sends any message | `agents.rs`: `handle_agent_message` |
//! | an operator forces a new voter set | `recovery.rs`: `handle_voters_forced` |
//! | a write is persisted | this file: `execute_after_write` |

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use conduct_membership::{
    Boot, Delivery, DiskRecord, Input as MembershipInput, LinkChange, Member, Membership, Settings,
    Timing,
};
use conduct_model::{
    Digest, Generation, NodeKey, Now, ProjectName, RequestId, SortedMap, SortedSet, SpecId, Time,
    TimeSpan, Uid, ZONE, label,
};
use conduct_scheduler::{Scheduler, SchedulerInput, SchedulerMessage, Version};
use conduct_state::codec::{self, CodecError, DATAGRAM_BYTES_MAX};
use conduct_state::{Pool, State, WriterId};

use crate::agent_reports::{AgentRateLimiter, OwnReports};
use crate::archives::{self, ArchiveReplicator, Archives};
use crate::confirmations::{Confirmations, Requests};
use crate::driver::{
    ArchiveEvent, ClientHandle, CommandRejection, Config, Effect, ExitReason, Input, LinkEvent,
    Profile, Reply,
};
use crate::event::{EventKind, QuarantineReason};
use crate::leases::Leases;
use crate::local_instances::LocalInstances;
use crate::messages::Message;
use crate::persistence::{
    AfterWrite, CrashGuard, Entries, Fingerprint, PendingRecovery, Restored, SettledMember,
};
use crate::quorum_reads::QuorumReads;
use crate::requests::OwnerRequest;
use crate::shared::{Random, Shared, Work, is_live_status, mix, rendezvous_hash};
use crate::sync::{DELTA_BYTES_MAX, Sync};
use crate::watch::Watch;
use crate::withdrawals::{ExitAnnouncer, Withdrawals};

/// Minimum interval between events that report an unknown message type from a peer.
const UNKNOWN_MESSAGE_INTERVAL: TimeSpan = TimeSpan::secs(60);

/// The state machine of one cluster node. It consumes timestamped inputs and produces effects.
pub struct Node {
    pub(crate) shared: Shared,
    /// Data restored from disk, held until the node handles its first input.
    start: Option<Start>,
    pool: Option<Pool>,
    /// Whether this node must switch to a new writer ID for its replicated writes. This is needed
    /// if the local disk has lost writes that peers have already seen. Under the same ID, new
    /// writes would reuse the version numbers of the lost ones.
    pub(crate) needs_new_writer: bool,
    /// The disk entries of a corrupt replicated state, kept until the node has synced.
    pub(crate) damaged: Vec<(Bytes, Bytes)>,
    /// Counter that increases whenever a replicated record changes.
    pub(crate) revision: u64,
    pub(crate) instances: LocalInstances,
    pub(crate) archives: Archives,
    pub(crate) replicator: ArchiveReplicator,
    pub(crate) sync: Sync,
    pub(crate) watch: Watch,
    pub(crate) withdrawals: Withdrawals,
    pub(crate) own_records: OwnRecords,
    /// When to replicate the status changes that were postponed.
    pub(crate) report_due: Time,
    pub(crate) own_reports: OwnReports,
    pub(crate) exit_announcer: ExitAnnouncer,
    /// When the exits that each peer has announced stop overriding its instance list.
    pub(crate) exits_expire_at: SortedMap<NodeKey, Time>,
    pub(crate) report_limits: AgentRateLimiter,
    pub(crate) relay_limits: AgentRateLimiter,
    /// Source IP address of each peer's latest connection. A peer can advertise any address, but it
    /// cannot forge this one.
    pub(crate) link_ips: SortedMap<NodeKey, IpAddr>,
    /// Nodes whose status reports changed while handling the current input.
    pub(crate) changed_reports: SortedSet<NodeKey>,
    /// Projects for which this node must not make scheduling decisions, because it cannot interpret
    /// all their records.
    pub(crate) unsupported_projects: SortedSet<ProjectName>,
    /// Specs whose records this node skips, because they have crashed it repeatedly.
    pub(crate) skipped_specs: SortedSet<SpecId>,
    /// Events about unknown messages are suppressed until this time.
    suppress_unknown_until: Time,
    pub(crate) confirmations: Confirmations,
    pub(crate) reads: QuorumReads,
    pub(crate) edits: Edits,
    pub(crate) requests: Requests,
    pub(crate) claims: SortedMap<RequestId, ClaimAttempt>,
    pub(crate) leases: Leases,
    pub(crate) pending_recovery: Option<PendingRecovery>,
    pub(crate) quarantine: Option<QuarantineReason>,
    /// Whether this daemon process has received its generation number from the membership protocol.
    pub(crate) has_generation: bool,
    pub(crate) has_left_quarantine: bool,
    /// The peer addresses that this node has already passed to the network transport.
    pub(crate) addresses: SortedMap<NodeKey, SocketAddr>,
    pub(crate) departure: Option<Departure>,
    /// Clients that are waiting for a forced voter set to reach the disk.
    pub(crate) forcing_clients: Vec<(ClientHandle, RequestId)>,
    pub(crate) membership_timer: Time,
    /// When the timer that the node last requested with [`Effect::Arm`] is due.
    timer_deadline: Time,
    pub(crate) has_exited: bool,
}

struct Start {
    records: Vec<(Bytes, Bytes)>,
    unknown_entries: u32,
    is_first_start: bool,
}

/// Tracks which of this node's replicated status records are out of date and must be rewritten.
pub(crate) struct OwnRecords {
    pub(crate) report: ReportState,
    pub(crate) archives_changed: bool,
}

impl OwnRecords {
    pub(crate) const OUTDATED: OwnRecords =
        OwnRecords { report: ReportState::Outdated, archives_changed: true };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReportState {
    Outdated,
    /// This node's current instance list is visible to local clients only, because the node is not
    /// yet allowed to write it to the replicated state.
    LocalOnly,
    Written,
}

/// An in-progress reservation, and the client that is waiting for its result. It reserves either a
/// subnet, or the service names, paths and ports of a spec.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClaimAttempt {
    pub(crate) client: ClientHandle,
    pub(crate) subject: ClaimSubject,
    pub(crate) stage: ClaimStage,
    /// Deadline for the current stage of the reservation. The attempt fails if the deadline passes.
    pub(crate) deadline: Time,
    pub(crate) due: Time,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimSubject {
    Names { spec: SpecId, takes_over: bool },
    Subnet { node: NodeKey, subnets: u16 },
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ClaimStage {
    Reading,
    Writing(PendingRecord),
    CheckingConflicts(PendingRecord),
    Waiting(PendingRecord),
}

/// Identifies a tentative reservation, either of a subnet or of a spec's service names, paths and
/// ports.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PendingRecord {
    Names {
        spec: SpecId,
        epoch: u64,
    },
    /// A pending subnet reservation. The value is the random ID under which it is stored in the
    /// cluster state.
    Subnet(u64),
}

/// The edits that are on their way to a release. See `forwarding.rs`.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    /// The edits of this node's clients.
    pub(crate) outgoing: SortedMap<RequestId, OutgoingEdit>,
    /// The edits of the projects that this node owns, oldest first.
    pub(crate) incoming: Vec<IncomingEdit>,
}

#[derive(Debug)]
pub(crate) struct OutgoingEdit {
    pub(crate) clients: Vec<ClientHandle>,
    pub(crate) project: ProjectName,
    pub(crate) edit: OwnerRequest,
    pub(crate) deadline: Time,
    pub(crate) may_have_applied: bool,
    pub(crate) stage: OutgoingStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OutgoingStage {
    SendAt(Time),
    AtOwner(NodeKey),
    /// The client gets its reply once it can read the change from this node.
    Replicating(Version),
}

#[derive(Debug)]
pub(crate) struct IncomingEdit {
    pub(crate) from: NodeKey,
    pub(crate) request: RequestId,
    pub(crate) project: ProjectName,
    pub(crate) edit: OwnerRequest,
    pub(crate) deadline: Time,
    pub(crate) stage: IncomingStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IncomingStage {
    Reading,
    Queued,
    Committing(Version),
}

/// An operation in progress on this node: leaving the cluster, shutting down or stopping the
/// daemon. Also tracks the client that is waiting for the result.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) client: ClientHandle,
    pub(crate) request: RequestId,
    pub(crate) is_leaving: bool,
    pub(crate) stage: DepartureStage,
    /// Time allowed for stopping the instances that remain after the drain.
    pub(crate) stop_timeout: TimeSpan,
    /// Until when the node waits for an owner to start handing over its replicated volumes.
    pub(crate) handover_deadline: Time,
    pub(crate) next_check: Time,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DepartureStage {
    /// The node is waiting for its instances to move to other nodes, at most until the given
    /// deadline. A node that is leaving the cluster also has its archives copied to other nodes.
    Draining(Time),
    /// The departing node's instances have exited, and their final states are being persisted and
    /// reported.
    Reporting,
    /// The node is being removed from the voter set.
    Leaving,
    /// Waiting for the last message to reach the peers, because closing a connection discards the
    /// data in flight.
    Announcing,
    /// The departing node has queued its final messages, and exits after handling the current
    /// input.
    Done(ExitReason),
}

impl Node {
    /// Creates a node, whose first input must be [`Input::Start`]. `seed` is the node's only source
    /// of randomness. The daemon passes a fresh random value on each start, and simulations pass a
    /// fixed one.
    pub fn new(now: Now, config: Config, seed: u64, restored: Restored) -> Node {
        let mut random = Random::new(seed);
        let mut entries = Entries::read(restored.records);
        let is_first_start = entries.membership.is_empty() && restored.settled.is_none();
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
        let settings = membership_settings(&config, seed, random.next_u64());
        let membership = Membership::new(&settings, boot, now.time, &mut effects);
        let state = State::new(config.key, WriterId::from_u64(random.next_u64()));
        let rule = config.role_matching;
        let scheduler = Scheduler::new(now.time, config.key, generation, rule, entries.promises);
        let instances = LocalInstances::new(
            &config,
            generation,
            entries.instances,
            entries.unreadable_instances,
            entries.accepted_versions,
            is_first_start.then_some(now.time),
        );

        let crashes = CrashGuard::new(&restored.crashes);
        let mut shared = Shared::new(now, config, random, membership, scheduler, state, crashes);
        shared.work.extend(effects.into_iter().map(Work::Membership));
        shared.persistence.set_initial_write_count(entries.writes);

        Node {
            start: Some(Start {
                records: entries.records,
                unknown_entries: entries.unknown,
                is_first_start,
            }),
            pool: None,
            needs_new_writer: false,
            damaged: entries.damaged,
            revision: 0,
            instances,
            archives: Archives::default(),
            replicator: ArchiveReplicator::default(),
            sync: Sync::new(now.time),
            watch: Watch::default(),
            withdrawals: Withdrawals::default(),
            own_records: OwnRecords::OUTDATED,
            report_due: Time::NEVER,
            own_reports: OwnReports::default(),
            exit_announcer: ExitAnnouncer::default(),
            exits_expire_at: SortedMap::new(),
            report_limits: AgentRateLimiter::default(),
            relay_limits: AgentRateLimiter::default(),
            link_ips: SortedMap::new(),
            changed_reports: SortedSet::new(),
            unsupported_projects: SortedSet::new(),
            skipped_specs: SortedSet::new(),
            suppress_unknown_until: Time::ZERO,
            confirmations: Confirmations::default(),
            reads: QuorumReads::default(),
            edits: Edits::default(),
            requests: Requests::restore(entries.requests, &mut shared.persistence),
            claims: SortedMap::new(),
            leases: Leases::default(),
            pending_recovery: entries.recovery,
            quarantine: None,
            has_generation: false,
            has_left_quarantine: false,
            addresses: SortedMap::new(),
            departure: None,
            forcing_clients: Vec::new(),
            membership_timer: Time::NEVER,
            timer_deadline: Time::NEVER,
            has_exited: false,
            shared,
        }
    }

    /// Makes the node share identical replicated records with other nodes in the same process, to
    /// save memory. Only useful with many nodes per process. Must be called before the first input.
    #[must_use]
    pub fn with_pool(mut self, pool: Pool) -> Node {
        self.pool = Some(pool);
        self
    }

    /// Installs `known` as the node's replicated state, for simulations that start with thousands
    /// of idle nodes. `known` must contain this node's status report, and must have no unpersisted
    /// writes.
    pub fn preload_state(&mut self, known: &State) {
        self.shared.state = known.clone_for_node(self.shared.me, self.shared.state.writer());
        self.revision += 1;
        if self.shared.scheduler.is_voter() {
            self.populate_scheduler();
        }
    }

    /// Returns a hash of the input being handled. After a panic, the daemon saves the hash for
    /// [`Restored::crashes`], so that an input that keeps crashing the node can be skipped. Returns
    /// `None` for inputs that are never redelivered.
    pub fn current_input(&self) -> Option<Fingerprint> {
        self.shared.crashes.current_input()
    }

    /// Returns this node's copy of the replicated state.
    pub fn state(&self) -> &State {
        &self.shared.state
    }

    /// Returns the unique ID derived from the node's key and generation.
    pub fn uid(&self) -> Uid {
        self.shared.me.uid(self.shared.membership.generation())
    }

    /// Returns the factor by which gossip is slowed down because the cluster is overloaded.
    pub fn slowdown(&self) -> u32 {
        self.shared.membership.slowdown() as u32
    }

    /// Returns whether the node is leaving or shutting down.
    pub fn is_departing(&self) -> bool {
        self.departure.is_some()
    }

    /// Returns whether the voter set is being changed. Until the change completes, the previous
    /// voters still count toward quorum.
    pub fn are_voters_changing(&self) -> bool {
        self.shared.membership.are_voters_changing()
    }

    /// Returns the counter that increases whenever the routes change. Equals
    /// [`View::routing_version`](crate::View::routing_version), but avoids building a cluster view.
    pub fn routing_version(&self) -> u64 {
        self.watch.routing_version()
    }

    /// Handles one input and appends the resulting effects to `effects`. Never blocks, and is
    /// deterministic: the same node, times and inputs produce byte-identical effects.
    ///
    /// # Panics
    ///
    /// Panics if the first input is not [`Input::Start`], which indicates a bug in the driver.
    pub fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        if self.has_exited {
            return;
        }
        assert!(
            self.start.is_none() || input == Input::Start,
            "a node's first input must be `Start`, got {input:?}"
        );

        self.shared.now = now;
        if input == Input::Timer {
            self.timer_deadline = Time::NEVER;
        }

        // A paused node must detect the pause before it handles messages that queued up meanwhile.
        self.tick_membership();
        self.handle_input(input);
        self.run_timers();
        self.finish_step();
        effects.append(&mut self.shared.effects);
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Start => self.handle_start(),
            // Every step runs the due timers, and the membership layer redials automatically.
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
                for effect in self.shared.persistence.mark_stored(n) {
                    self.execute_after_write(effect);
                }
            }
            Input::StoreFailed { n } => {
                self.shared.persistence.mark_failed(self.shared.now.time, n);
                self.reject_unpersisted_requests();
                // Roll back the unpersisted local writes. No other node has seen them.
                let undone = self.shared.state.roll_back_pending();
                self.apply(undone);
                self.invalidate_own_records();
            }
        }
    }

    fn tick_membership(&mut self) {
        if self.membership_timer <= self.shared.now.time {
            self.membership_timer = Time::NEVER;
            self.shared.step_membership(MembershipInput::Timer);
            // The scheduler runs its due timers on any input, so it must learn of a quarantine
            // first.
            self.drain_work();
        }
    }

    /// Runs the due timers of all subsystems.
    fn run_timers(&mut self) {
        self.tick_membership();
        self.instances.tick(&mut self.shared);
        if self.shared.scheduler.due() <= self.shared.now.time {
            self.shared.step_scheduler(SchedulerInput::Timer);
        }

        if self.sync.tick(&mut self.shared) {
            self.shared.membership.set_removed(self.shared.cluster.objects.revoked_nodes());
            self.remove_records_of_revoked_nodes();
            self.update_scheduler_departed();
            self.prune_old_writers();
            self.continue_recovery();
            self.remove_abandoned_claims();
            for project in Vec::from_iter(self.shared.scheduler.owned_projects().cloned()) {
                self.forget_unloaded_scales(&project);
            }
        }

        if self.confirmations.due() <= self.shared.now.time {
            self.confirmations.advance_all(&mut self.shared, &self.archives);
        }

        let Node { instances, shared, .. } = self;
        self.archives.tick(shared, |archive| instances.needs_archive(archive));
        if self.replicator.tick(&mut self.shared, &mut self.archives) {
            self.remove_idle_assignments();
        }

        self.tick_claims();
        self.leases.tick(&mut self.shared);
        self.reads.tick(&mut self.shared);
        self.check_departure();
    }

    /// Finishes handling an input: runs the queued follow-up work, writes the changed records, and
    /// emits the effects that need not wait for the disk.
    fn finish_step(&mut self) {
        self.check_disk();
        self.expire_exits();
        loop {
            self.drain_work();
            self.advance_edits();
            self.report_instances();
            self.write_own_records();
            self.update_scheduler_reports();

            let Shared { persistence, effects, now, .. } = &mut self.shared;
            if self.departure.is_some() {
                persistence.expedite();
            }
            let released = persistence.flush(now.time, effects);
            let is_settled = self.shared.work.is_empty() && !self.instances.has_reports();
            if released.is_empty() && is_settled {
                break;
            }
            for effect in released {
                self.execute_after_write(effect);
            }
        }

        self.withdrawals.send(&mut self.shared);
        self.announce_exits();
        self.sync.send_fetch(&mut self.shared);
        self.sync.send_gossip(&mut self.shared);
        self.finish_departure();
        self.shared.outbox.flush(&mut self.shared.effects);
        self.arm_timer();
    }

    fn drain_work(&mut self) {
        while let Some(work) = self.shared.work.pop_front() {
            // A purge must be acknowledged before its effects end this node's ownership.
            self.advance_edits();
            match work {
                Work::Membership(effect) => self.execute_membership_effect(effect),
                Work::Scheduler(effect) => self.execute_scheduler_effect(effect),
                Work::RequestConfirmed(request, disks) => {
                    self.handle_request_confirmed(request, disks);
                }
                Work::Edit(request) => self.edits.handle_read(request),
                Work::Claim(request) => self.continue_claim(request),
                Work::Unload(client, request, spec) => {
                    if let Some(reply) = self.submit_unload(client, request, spec) {
                        self.shared.reply(client, request, reply);
                    }
                }
                Work::UnloadAgain(spec) => self.unload_again(spec),
                Work::RequestTimedOut(request, disks) => {
                    self.handle_request_timeout(request, disks);
                }
            }
        }
    }

    fn execute_after_write(&mut self, effect: AfterWrite) {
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
            AfterWrite::Start { instance, ordered_at, seeds } => {
                instances.launch(shared, instance, ordered_at, seeds);
            }
            AfterWrite::OwnRecords(version) => self.handle_local_writes_stored(version),
            AfterWrite::Synced(epoch) => shared.step_membership(MembershipInput::Synced { epoch }),
            AfterWrite::Requests(project) => self.update_scheduler_requests(project),
            AfterWrite::ForcedVoters => self.finish_forced_majority(&Reply::Done),
            AfterWrite::FinalReports => self.handle_final_reports_sent(),
            AfterWrite::Confirm(id) => self.confirmations.handle_stored(shared, archives, id),
        }
    }

    fn arm_timer(&mut self) {
        let deadlines = [
            self.membership_timer,
            self.shared.scheduler.due(),
            self.instances.due(),
            self.sync.due(&self.shared.state),
            self.confirmations.due(),
            self.reads.due(),
            self.edits.due(),
            self.claims_due(),
            self.leases.due(),
            self.withdrawals.due(),
            self.own_reports.due(),
            self.exit_announcer.due(),
            self.exits_expire_at.values().min().copied().unwrap_or(Time::NEVER),
            self.report_due,
            self.archives.due(),
            self.replicator.due(),
            self.shared.persistence.due(),
            self.departure.as_ref().map_or(Time::NEVER, |departure| departure.next_check),
        ];

        let next = deadlines.into_iter().min().unwrap_or(Time::NEVER);
        if next != self.timer_deadline && next != Time::NEVER {
            self.timer_deadline = next;
            self.shared.effects.push(Effect::Arm(next));
        }
    }

    /// Sends all buffered messages and requests that the daemon exit once the current input has
    /// been handled.
    pub(crate) fn exit(&mut self, reason: ExitReason) {
        self.shared.outbox.flush(&mut self.shared.effects);
        self.shared.effects.push(Effect::Exit(reason));
        self.has_exited = true;
    }

    /// Handles [`Input::Start`]. Persisted records are decoded here rather than in the constructor,
    /// so that a panic can be attributed to the record that caused it.
    fn handle_start(&mut self) {
        let Some(start) = self.start.take() else {
            return;
        };

        self.restore_state(&start.records);
        // Discard the changes, since no events precede the initial view.
        for node in self.shared.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            let is_agent = self.shared.is_other_agent(&node);
            self.shared.cluster.revalidate_instances(node, is_agent);
        }
        self.watch.init(&self.shared);
        if start.unknown_entries > 0 {
            self.shared.publish(EventKind::StateDamaged {
                entries: start.unknown_entries,
                reason: "not a format that this version writes".to_owned(),
            });
        }

        self.renew_writer_if_needed();
        self.update_drain_state();
        self.update_scheduler_drains();
        self.update_scheduler_assignments();
        self.update_scheduler_epoch_floor();
        let voters = self.shared.membership.voters().clone();
        if voters.epoch > 0 {
            self.update_scheduler_voters(voters);
        }

        let config = &self.shared.config;
        if start.is_first_start
            && config.may_bootstrap
            && config.seeds.is_empty()
            && config.node_type.is_core()
        {
            // Without seeds, this node bootstraps a new cluster.
            self.shared.step_membership(MembershipInput::Bootstrap);
        }
    }

    /// Creates an empty replicated state with `writer` as its writer ID. If this process has a
    /// record pool, the state shares records with other nodes through it.
    pub(crate) fn empty_state(&self, writer: WriterId) -> State {
        let mut state = State::new(self.shared.me, writer);
        if let Some(pool) = &self.pool {
            state.set_pool(pool.clone());
        }
        state
    }

    pub(crate) fn pool(&self) -> Option<Pool> {
        self.pool.clone()
    }

    /// Reacts to changes in disk health. A node with a failing disk stops making scheduling
    /// decisions and accepting instances, because it could not persist them and would forget them
    /// on restart. Other nodes take over that work.
    fn check_disk(&mut self) {
        let Some(is_failing) = self.shared.persistence.check_health(self.shared.now.time) else {
            return;
        };
        if is_failing {
            self.shared.publish(EventKind::DiskFailing);
            self.finish_forced_majority(&Reply::Rejected(CommandRejection::DiskFailed));
        } else {
            self.shared.publish(EventKind::DiskRecovered);
            self.invalidate_own_records();
        }
        self.update_scheduler_participation();
        self.instances.set_disk_failing(self.shared.now.time, is_failing);
    }

    fn handle_link_event(&mut self, peer: NodeKey, event: LinkEvent) {
        // A closed port would make a removed node look like it is restarting, and it would keep
        // receiving traffic.
        if event != LinkEvent::Lost && self.shared.cluster.is_revoked(&peer) {
            return;
        }

        let change = match event {
            LinkEvent::Connected { address } => {
                self.link_ips.insert(peer, address.ip().to_canonical());
                self.edits.handle_connected(peer, self.shared.now.time);
                LinkChange::Connected
            }
            LinkEvent::Connecting => LinkChange::Connecting,
            LinkEvent::Lost => {
                self.sync.cancel_pull(&peer);
                self.confirmations.handle_connection_lost(&peer);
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
                if self.sync.should_report(self.shared.now.time, from) {
                    let peer = from;
                    self.shared.publish(EventKind::UnknownVersion { peer, version });
                }
                return;
            }
            Err(_) => return,
        };

        for message in messages {
            if self.should_skip(&message) {
                continue;
            }
            self.shared.crashes.begin_message(&message);
            match codec::decode_any_version(&message) {
                Ok(message) if is_from_core => self.handle_message(from, message),
                Ok(message) => self.handle_agent_message(from, message),
                Err(_) if self.shared.now.time < self.suppress_unknown_until => {}
                Err(_) => {
                    self.suppress_unknown_until = self.shared.now.time + UNKNOWN_MESSAGE_INTERVAL;
                    self.shared.publish(EventKind::UnknownMessage { peer: from });
                }
            }
            self.shared.crashes.end_message();
        }
    }

    /// Returns whether an input has crashed this node repeatedly and must be skipped. Publishes an
    /// event the first time.
    pub(crate) fn should_skip(&mut self, input: &[u8]) -> bool {
        let Some(fingerprint) = self.shared.crashes.find_poison(input) else {
            return false;
        };
        if self.shared.crashes.mark_reported(fingerprint) {
            let fingerprint = fingerprint.0;
            self.shared.publish(EventKind::PoisonSkipped { fingerprint });
        }
        true
    }

    fn handle_message(&mut self, from: NodeKey, message: Message) {
        // Accept only membership messages from non-members and from nodes that are down.
        let status = self.shared.membership.status(&from);
        if !matches!(message, Message::Membership(_)) && !status.is_some_and(is_live_status) {
            return;
        }

        // A node with a core certificate may still be running as an agent.
        if !matches!(message, Message::Membership(_)) && self.shared.is_other_agent(&from) {
            return self.handle_agent_message(from, message);
        }

        // Any message shows that an owner is alive, so it keeps its projects.
        if self.shared.membership.voters().contains(&from) {
            self.shared.scheduler.message_received(self.shared.now.time, from);
        }

        match message {
            Message::Membership(message) => {
                self.shared.step_membership(MembershipInput::Message { from, message });
            }
            // This voter abstains. The senders will try other voters.
            Message::ConfirmRequest(_)
            | Message::Read { .. }
            | Message::Scheduling(SchedulerMessage::Claims { .. })
                if self.shared.membership.abstains(&self.shared.me) => {}
            // The response would have to wait for the failing disk. Peers retry on timeout.
            Message::Scheduling(_) if self.shared.persistence.is_backlog_full() => {}
            Message::Scheduling(message) => self.handle_scheduler_message(from, message),
            // The announcement that follows fills any gap.
            Message::Gossip(delta) => match self.shared.state.apply(delta) {
                Ok(applied) => self.apply(applied),
                Err(error) => self.handle_state_error(from, &error),
            },
            Message::Announce(latest) => self.sync.handle_announcement(&self.shared, from, &latest),
            Message::Fetch(first) => {
                let delta = self.shared.state.writes_from(&first, DELTA_BYTES_MAX);
                self.shared.send(from, Delivery::Stream, &Message::FetchResponse(delta));
            }
            Message::FetchResponse(delta) => {
                self.sync.finish_fetch(&mut self.shared, from);
                if delta.is_none_or(|delta| self.merge(from, delta)) {
                    self.sync.pull(&mut self.shared, from, None);
                }
            }
            Message::Compare { summary, wall } => {
                self.sync.handle_compare(&mut self.shared, from, summary, wall);
            }
            Message::Edit(request, message) => self.handle_edit_message(from, request, message),
            Message::Pull(number, digest) => {
                if let Err(error) = self.sync.handle_pull(&mut self.shared, from, number, &digest) {
                    self.handle_state_error(from, &error);
                }
            }
            Message::PullResponse(number, delta) => self.handle_pull_response(from, number, delta),
            Message::Read { read, known } => self.handle_read(from, read, &known),
            Message::ReadResponse { read, voters, delta } => {
                self.handle_read_response(from, read, voters, delta);
            }
            Message::Outdated => {
                self.reset_state();
                self.sync.pull(&mut self.shared, from, None);
            }
            Message::ConfirmRequest(confirm) => self.handle_confirm_request(from, confirm),
            Message::ConfirmResponse(response) => {
                let Node { shared, archives, .. } = self;
                let objection =
                    self.confirmations.handle_response(shared, archives, from, response);
                if let Some(objection) = objection {
                    self.handle_objection(from, &objection);
                }
            }
            Message::Copy(copy) => {
                archives::handle_copy_request(&mut self.shared, &mut self.archives, copy);
            }
            Message::Report { rank, report } if self.shared.config.node_type.is_core() => {
                self.write_peer_report(from, rank, report, true);
            }
            Message::Report { .. } => {}
            Message::Withdrawn(withdrawal) => self.handle_withdrawal(from, withdrawal),
            Message::Exited(host, exits) => self.handle_exits(host, &exits),
            Message::Lease(name, message) => {
                self.leases.handle_message(&mut self.shared, from, &name, message);
            }
            Message::Declined(spec) => {
                self.replicator.handle_declined(self.shared.now.time, from, spec);
            }
        }
    }

    /// Dispatches a scheduling message. Commands for this node's instances go to the local instance
    /// manager, and everything else goes to the scheduler.
    pub(crate) fn handle_scheduler_message(&mut self, from: NodeKey, message: SchedulerMessage) {
        match message {
            SchedulerMessage::Orders(orders) => {
                self.instances.handle_orders(&mut self.shared, from, orders);
            }
            SchedulerMessage::VolumeOrder(version, order) => {
                self.instances.handle_volume_order(&mut self.shared, from, version, order);
            }
            message => self.shared.deliver_to_scheduler(from, message),
        }
    }

    fn handle_archive_event(&mut self, event: ArchiveEvent) {
        let shared = &mut self.shared;
        match event {
            ArchiveEvent::Inventory { archives } => {
                for (digest, bytes) in archives {
                    self.add_archive(digest, bytes);
                }
                self.archives.handle_scan_complete();
            }
            ArchiveEvent::UploadStarted { digest } => self.archives.forward_upload(shared, digest),
            ArchiveEvent::Aborted { digest } => self.archives.handle_upload_aborted(&digest),
            ArchiveEvent::Verified { digest, bytes } => {
                if self.add_archive(digest, bytes) {
                    let verified = EventKind::ArchiveVerified { archive: digest };
                    archives::publish(&mut self.shared, &digest, verified);
                }
            }
            ArchiveEvent::FetchFailed { digest, from, reason } => {
                if self.archives.handle_fetch_failure(shared, digest, from, reason) {
                    self.replicator.decline(shared, &digest);
                }
            }
            ArchiveEvent::Gone { digest, reason } => {
                self.archives.handle_removal(shared, digest, reason);
            }
            ArchiveEvent::Space { free_bytes } => self.archives.set_free(free_bytes),
        }
    }

    fn add_archive(&mut self, digest: Digest, bytes: u64) -> bool {
        let Node { shared, archives, instances, .. } = self;
        let is_new = archives.add(shared, digest, bytes);
        if is_new {
            instances.prepare_waiting(shared, archives, None);
            archives.notify_waiters(shared);
        }
        is_new
    }
}

/// Returns the generation number that this daemon process puts in its instance reports.
///
/// Peers ignore reports from older generations as stale. The number is therefore higher than any in
/// the instance records on disk, even if the stored counter was lost. It may still be lower than
/// this node's generation in the peers' member lists.
fn next_generation(entries: &Entries) -> u64 {
    let generations = entries.membership.iter().filter_map(|record| match record {
        DiskRecord::Generation(number) => Some(*number),
        _ => None,
    });
    let instances = entries.instances.iter();
    let reported = instances.map(|record| record.instance.revision.generation);
    generations.chain(reported).max().unwrap_or(0) + 1
}

/// Derives the nonce that distinguishes two processes with the same generation number.
fn nonce(seed: u64) -> u64 {
    mix(&[seed, 0x6e6f_6e63_6521])
}

fn membership_settings(config: &Config, seed: u64, random_seed: u64) -> Settings {
    /// Size of a membership message without piggybacked updates, including the packet and message
    /// headers.
    const MEMBERSHIP_BYTES: usize = 100;
    Settings {
        key: config.key,
        address: config.address,
        is_core: config.node_type.is_core(),
        zone: label(&config.roles, ZONE)
            .map_or(0, |zone| rendezvous_hash([&Digest::of(zone.as_bytes())]) as u16),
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
    let is_core = settled.node_type.is_core();
    Member::settled(settled.key, generation, settled.address, is_core)
}
