//! From the desired state of a system to its actual state, one small step at a time.
//!
//! The owner of a system compares what users want with what it assigned and with what nodes
//! report, changes the assignment, has the change confirmed by a quorum of voters, and only then
//! sends orders. So a new owner that reads the assignment knows everything that the owner before it
//! may have ordered. [`Reconciler::reconcile`] lists the steps.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{discriminant, take};
use std::sync::Arc;

use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, Restart, Span, SystemName, Time, Traffic, Wall,
};

use crate::assignment::{
    Assigned, Assignment, BundleAssignment, Cause, Content, Desired, DesiredState, Epoch, Outcome,
    Phase, Requirements, Rollout, RolloutFailure, Run, RunState, Slot, SlotId, StopReason,
    Termination, Version, hash_of_node, mix,
};
use crate::autoscaling::{Autoscaler, Autoscaling, LoadSample, Service};
use crate::cluster_view::{
    Action, ClusterView, InstanceReport, InstanceState, LEASE_SPAN_MAX, NodeStatus, Order,
    Rejection, Seed, Update, VolumeOrder, VolumeWait,
};
use crate::explain::{Decision, DecisionEvent};
use crate::placement::{Holds, Moves, Plan, Shortage, Situation, plan};
use crate::quota_owner::QuotaOwner;
use crate::quotas::QuotaState;
use crate::rollouts::{RolloutEnd, RolloutOwner, RolloutRequests, is_ready, restart_stops};
use crate::schedules::Schedules;
use crate::volume_access::epochs;
use crate::volumes::{VolumeChanges, VolumeOwner, VolumeRequests, VolumeStep};

/// How long the next instance waits after this many failures in a row: not at all after the first,
/// then 1 s, 2 s, 4 s … 60 s. Each delay is up to a fifth longer or shorter, so that many instances do
/// not start together.
fn restart_delay(failures_in_a_row: u32, instance: InstanceId) -> Span {
    const DELAY_MAX: Span = Span::secs(60);
    let Some(doublings) = failures_in_a_row.checked_sub(2) else {
        return Span::ZERO;
    };
    let millis = (1_000 << doublings.min(6)).min(DELAY_MAX.as_millis());
    let number = instance.as_u128();
    let spread = mix(number as u64 ^ (number >> 64) as u64) % 401;
    Span::millis(millis * (800 + spread) / 1_000)
}

/// An instance that ends within this time after its process was started ended quickly. If the daemon
/// of its node was restarted meanwhile, the time counts from then on.
const QUICK_END_SPAN: Span = Span::secs(60);

/// After this time an unconfirmed proposal is proposed again, and an order that was not obeyed is
/// sent again.
const REPEAT_SPAN: Span = Span::secs(1);

/// How long a node that rejected a bundle is not asked again.
const REJECTION_SPAN: Span = Span::secs(2);

/// How long a node that could not create a volume is not asked again.
const VOLUME_FAILURE_SPAN: Span = Span::secs(20);

/// How long a new owner waits to hear of a node that the assignment names and that is no member.
const UNKNOWN_NODE_SPAN: Span = Span::secs(30);

/// The shortest time between two plans while something is unplaced.
const PLAN_SPAN: Span = Span::secs(1);

/// The time to start where the bundle is not loaded any more.
const START_TIMEOUT: Span = Span::secs(60);

/// A release that has never been ready keeps the start gate for this long while others wait.
const PREEMPTION_SPAN: Span = Span::secs(5);

/// For clocks that drift and daemons that are slow to report.
const SLACK: Span = Span::secs(1);

/// How long a new owner waits to hear where the running instances are that others are to join.
const SEEDS_SPAN_MAX: Span = Span::secs(5);

/// The open requests of operators for one system.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requests {
    pub volumes: VolumeRequests,
    pub rollouts: RolloutRequests,
    /// By the name of the service.
    pub autoscaling: BTreeMap<String, Autoscaling>,
    pub schedules: Schedules,
    pub moves: Moves,
}

/// The owner's side of one system.
#[derive(Clone, Debug)]
pub(crate) struct Reconciler {
    system: SystemName,
    /// Makes the names of instances unique even where an epoch is used twice, because all nodes had
    /// forgotten it.
    salt: u64,
    began: Time,
    now: Time,
    /// What users have asked for.
    requested: DesiredState,
    /// The same with the scales that autoscaling, schedules and a rollout set.
    desired: DesiredState,
    /// As decided; confirmed up to `confirmed`.
    assignment: Assignment,
    /// The decision that changes now become part of.
    next_version: Version,
    /// The highest [`Assigned::since`].
    highest_since: u64,
    /// Whether there is something to propose.
    has_changed: bool,
    /// What waits for a quorum, and when it was proposed last.
    proposed: Option<(Arc<Assignment>, Time)>,
    confirmed: Option<Version>,
    memory: BTreeMap<SlotId, SlotMemory>,
    /// Who rejected a bundle, and until when it is not asked again.
    rejections: BTreeMap<BundleId, Vec<(NodeKey, Rejection, Time)>>,
    /// How many instances of a bundle no node can take.
    missing: BTreeMap<BundleId, u32>,
    crash_loops: CrashLoops,
    volumes: VolumeOwner,
    /// The number of the decision that last changed a volume: orders wait until that is confirmed.
    last_volume_decision: u64,
    rollouts: RolloutOwner,
    /// The same for the records that end a rollout.
    last_rollout_decision: u64,
    /// When such records were last asked for.
    ends_asked_at: Option<Time>,
    autoscaling: BTreeMap<String, Autoscaling>,
    autoscalers: BTreeMap<BundleId, Autoscaler>,
    schedules: Schedules,
    moves: Moves,
    quotas: QuotaOwner,
    /// As they were published.
    volume_waits: BTreeMap<BundleId, VolumeWait>,
    /// Whether another plan could differ from the last one.
    replan: bool,
    /// When the last plan was made and [`ClusterView::changes`] at that moment, if it found no node for
    /// some instance.
    last_shortage: Option<(Time, u64)>,
    /// Instances on nodes that no decision names.
    surplus: Vec<(NodeKey, InstanceId)>,
    decisions: Decisions,
}

/// What comes of one step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decisions {
    pub(crate) events: Vec<DecisionEvent>,
    /// To be put on the disks of a quorum of voters that promised no later epoch.
    pub(crate) proposal: Option<Arc<Assignment>>,
    pub(crate) orders: BTreeMap<NodeKey, Vec<Order>>,
    pub(crate) volume_orders: Vec<(NodeKey, Version, VolumeOrder)>,
    pub(crate) rollout_ends: Vec<RolloutEnd>,
    /// A quorum has to be read for the claim in this decision.
    pub(crate) quorum_read: Option<Version>,
    /// A node obeys an owner of this later epoch.
    pub(crate) later_epoch: Option<Epoch>,
    /// A node obeyed this epoch before this owner had it: it was forgotten and used again.
    pub(crate) epoch_reused: bool,
}

/// What an owner remembers of a slot beyond its record, by its own clock.
#[derive(Clone, Debug, Default)]
struct SlotMemory {
    /// The number of the decision that last changed it: orders wait until that is confirmed.
    last_decision: u64,
    /// The next instance waits until then.
    restart_at: Time,
    /// When the node last said that the instance was prepared, by the node's clock.
    prepared_at: Option<Time>,
    last_order: Option<(OrderKind, Time)>,
    /// When it was first ordered to start.
    start_ordered: Option<Time>,
    /// When the time limit of its job is over.
    time_limit: Option<Time>,
    /// Until then it may be starting, whatever its node says. `None` if no owner ordered it to start.
    starting_until: Option<Time>,
}

impl SlotMemory {
    /// What a new owner knows of a slot.
    fn restored(now: Time, slot: &Slot) -> SlotMemory {
        let delay = match &slot.content {
            Content::Empty { delay, .. } => *delay,
            Content::Assigned(_) | Content::Completed => Span::ZERO,
        };
        SlotMemory { restart_at: now + delay, ..SlotMemory::default() }
    }
}

/// An [`Action`] without what only the node needs to know: tells whether an order is repeated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OrderKind {
    Prepare,
    Start { prepared_at: Time },
    Stop,
    Report,
}

impl Reconciler {
    /// Begins with the latest assignment that a quorum knew. `generation` is that of this node.
    pub(crate) fn new(
        now: Time,
        generation: u64,
        (system, epoch): (SystemName, Epoch),
        assignment: Option<Arc<Assignment>>,
        desired: DesiredState,
    ) -> Reconciler {
        let empty = || Assignment::empty(Version { epoch, sequence: 0 });
        let assignment = assignment.map_or_else(empty, Arc::unwrap_or_clone);
        let missing = assignment.bundles.iter().filter(|(_, it)| it.missing > 0);
        let memory = assignment.slots().map(|(id, slot)| (id, SlotMemory::restored(now, slot)));
        let salt = mix(generation) ^ now.as_millis();
        let seed = salt ^ mix(epoch.number) ^ hash_of_node(&epoch.owner);
        let mut reconciler = Reconciler {
            volumes: VolumeOwner::new(system.clone(), seed),
            quotas: QuotaOwner::new(system.clone(), seed),
            last_volume_decision: 0,
            rollouts: RolloutOwner::default(),
            last_rollout_decision: 0,
            ends_asked_at: None,
            autoscaling: BTreeMap::new(),
            autoscalers: BTreeMap::new(),
            schedules: Schedules::new(),
            moves: Moves::new(),
            requested: DesiredState::new(),
            volume_waits: BTreeMap::new(),
            system,
            salt,
            began: now,
            now,
            desired: DesiredState::new(),
            next_version: Version { epoch, sequence: 1 },
            highest_since: assignment.instances().map(|(_, it)| it.since).max().unwrap_or(0),
            // Proposed even if nothing changes: so everybody learns who the owner is.
            has_changed: true,
            proposed: None,
            confirmed: None,
            memory: memory.collect(),
            rejections: BTreeMap::new(),
            missing: missing.map(|(bundle, it)| (*bundle, it.missing)).collect(),
            crash_loops: CrashLoops::new(now),
            replan: true,
            last_shortage: None,
            surplus: Vec::new(),
            decisions: Decisions::default(),
            assignment,
        };
        reconciler.set_desired(now, desired);
        // The last owner may have ordered it to start a moment ago.
        for id in reconciler.gate_holders().collect::<Vec<_>>() {
            let until = reconciler.start_ends(now, id);
            reconciler.memory_mut(id).starting_until = Some(until);
        }
        reconciler
    }

    /// Does whatever follows from what changed.
    pub(crate) fn reconcile(&mut self, now: Time, cluster: &mut ClusterView) -> Decisions {
        self.now = now;
        self.follow_instances(cluster);
        self.autoscale(cluster);
        self.advance_runs();
        self.derive_scales(cluster);
        self.share_quotas(cluster);
        self.change_volumes(cluster, &[]);
        self.retry_on_repaired_volumes(cluster);
        self.retry_crash_loop(cluster);
        let creations = self.adjust_scale(cluster);
        self.restart_outdated(cluster);
        if !creations.is_empty() {
            self.change_volumes(cluster, &creations);
        }
        self.give_instances_to_runs();
        self.give_start_gate(cluster);
        self.propose();
        self.send_orders(cluster);
        take(&mut self.decisions)
    }

    /// Nodes or instances changed, or a moment has come.
    pub(crate) const fn look_again(&mut self) {
        self.replan = true;
    }

    pub(crate) fn set_desired(&mut self, now: Time, desired: DesiredState) {
        self.now = now;
        let before = std::mem::replace(&mut self.requested, desired.clone());
        self.desired = desired;
        self.replan = true;
        for (bundle, desired) in self.desired.clone() {
            if before.get(&bundle) != Some(&desired) {
                self.crash_loops.note_change(&self.assignment, Some(bundle));
            }
            let has_new_secret =
                before.get(&bundle).is_some_and(|it| it.secrets != desired.secrets);
            if let Some(it) = self.assignment.bundles.get_mut(&bundle) {
                it.autoscaled.take_if(|_| it.request != desired.request);
            }
            if self.assignment.bundles.get(&bundle).is_some_and(|it| {
                it.request != desired.request || has_new_secret && it.failed_starts > 0
            }) {
                self.begin_anew(bundle, desired.request);
            }
        }
        self.missing.retain(|bundle, _| self.desired.contains_key(bundle));
        for (bundle, assigned) in &mut self.assignment.bundles {
            // Nothing is remembered of a bundle that is not loaded any more.
            if !self.desired.contains_key(bundle) && assigned.request != 0 {
                let slots = take(&mut assigned.slots);
                *assigned = BundleAssignment { slots, ..BundleAssignment::default() };
                self.has_changed = true;
            }
        }
    }

    pub(crate) fn set_requests(&mut self, requests: Requests) {
        let Requests { volumes, rollouts, autoscaling, schedules, moves } = requests;
        (self.volumes.requests, self.rollouts.requests) = (volumes, rollouts);
        self.replan |= self.moves != moves;
        (self.autoscaling, self.schedules, self.moves) = (autoscaling, schedules, moves);
        self.ends_asked_at = None;
    }

    pub(crate) fn add_traffic(&mut self, counts: &[(BundleId, Traffic)]) {
        for (bundle, traffic) in counts {
            if let Some(rollout) = &self.assignment.rollout {
                self.rollouts.add_traffic(rollout, *bundle, traffic);
            }
            if let Some(autoscaler) = self.autoscalers.get_mut(bundle) {
                autoscaler.add_requests(traffic.requests);
            }
        }
    }

    pub(crate) fn add_sample(&mut self, from: NodeKey, bundle: BundleId, sample: LoadSample) {
        if let Some(autoscaler) = self.autoscalers.get_mut(&bundle) {
            autoscaler.add_sample(from, sample);
        }
    }

    /// Somebody set the scale again: failures are forgiven, and completed instances run again.
    fn begin_anew(&mut self, bundle: BundleId, request: u64) {
        let assigned = self.change_bundle(bundle);
        assigned.slots.retain(|_, slot| slot.content != Content::Completed);
        assigned.request = request;
        self.forgive_failures(bundle);
    }

    /// Missing instances start at once, and the next failure counts as the first.
    fn forgive_failures(&mut self, bundle: BundleId) {
        self.crash_loops.end(bundle);
        let assigned = self.change_bundle(bundle);
        let was_crash_loop = assigned.is_crash_loop();
        for slot in assigned.slots.values_mut() {
            slot.quick_ends = 0;
        }
        *assigned = BundleAssignment {
            slots: take(&mut assigned.slots),
            request: assigned.request,
            missing: assigned.missing,
            restarts: assigned.restarts,
            is_established: assigned.is_established,
            autoscaled: assigned.autoscaled,
            ..BundleAssignment::default()
        };
        let all = |id: &SlotId| id.bundle == bundle;
        for (_, memory) in self.memory.iter_mut().filter(|(id, _)| all(id)) {
            memory.restart_at = self.now;
        }
        if was_crash_loop {
            self.publish_about_bundle(bundle, Decision::Retried);
        }
    }

    /// The proposal is on the disks of a quorum.
    pub(crate) fn handle_confirmed(&mut self, version: Version) {
        let is_it = |(proposal, _): &mut (Arc<Assignment>, Time)| proposal.version == version;
        if self.proposed.take_if(is_it).is_some() {
            self.confirmed = Some(version);
        }
    }

    /// A quorum was read after this decision had been confirmed.
    pub(crate) fn handle_quorum_read(&mut self, version: Version) {
        self.quotas.handle_read(version);
    }

    /// The voters changed: the new ones have to confirm what the old ones did.
    pub(crate) const fn propose_again(&mut self) {
        self.has_changed = true;
    }

    /// Whether something is unplaced or crashing that a change of the cluster may help.
    pub(crate) fn waits_for_change(&self) -> bool {
        self.last_shortage.is_some()
            || !self.crash_looping().is_empty()
            || !self.volumes.over_quota.is_empty()
            || self.assignment.quota.as_ref().is_some_and(|it| !it.waiting.is_empty())
    }

    /// Whether a decision of this owner's epoch is none of its own.
    pub(crate) fn has_not_decided(&self, version: Version) -> bool {
        version.epoch == self.next_version.epoch && version >= self.next_version
    }

    pub(crate) const fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    // What nodes report.

    /// A node says something of an instance. [`ClusterView`] knows it already.
    pub(crate) fn handle_update(
        &mut self,
        now: Time,
        cluster: &mut ClusterView,
        (from, update): (NodeKey, Update),
    ) {
        self.now = now;
        if let InstanceReport::Superseded(version) = update.report {
            if version.epoch > self.next_version.epoch {
                let later = &mut self.decisions.later_epoch;
                *later = (*later).max(Some(version.epoch));
            } else if self.has_not_decided(version) {
                self.decisions.epoch_reused = true;
            }
            return;
        }
        let found = self.assignment.find(update.instance);
        let found = found.map(|(id, assigned)| (id, *assigned));
        match (found.filter(|(_, assigned)| assigned.node == from), update.report) {
            (Some((id, _)), InstanceReport::Admitted { instance, prepared_at, epoch }) => {
                let until = self.start_ends(now, id);
                let obeys = epoch == self.next_version.epoch.number;
                let memory = self.memory_mut(id);
                memory.prepared_at = prepared_at.or(memory.prepared_at);
                let is_unstarted =
                    matches!(instance.state, InstanceState::Preparing | InstanceState::Prepared);
                if memory.starting_until.is_some() && is_unstarted {
                    match memory.start_ordered {
                        Some(_) => memory.starting_until = Some(until),
                        // Orders of the last owner are refused there from now on.
                        None if obeys => memory.starting_until = None,
                        None => {}
                    }
                }
            }
            (Some((id, assigned)), InstanceReport::Rejected(rejection)) => {
                self.place_elsewhere(cluster, (id, assigned), rejection);
            }
            // The order is repeated until the node is sure.
            (Some((id, _)), InstanceReport::Orphaned) if self.is_exclusive(id.bundle) => {}
            (Some((id, assigned)), InstanceReport::Unknown | InstanceReport::Orphaned) => {
                self.handle_unknown_instance(cluster, (id, assigned));
            }
            // An order that came late brought an instance that no decision names.
            (None, InstanceReport::Admitted { instance, .. })
                if !matches!(instance.state, InstanceState::Ended(_) | InstanceState::Stopping) =>
            {
                self.surplus.push((from, update.instance));
            }
            _ => {}
        }
    }

    /// The node does not have the instance and will not get it by any earlier order.
    fn handle_unknown_instance(
        &mut self,
        cluster: &mut ClusterView,
        (id, assigned): (SlotId, Assigned),
    ) {
        // If it could not have started its order has not arrived yet, and is sent again.
        if self.may_have_started(id, &assigned) {
            cluster.release(&assigned.node, assigned.instance);
            self.handle_end((id, assigned), lost(&assigned));
        }
    }

    /// Another node is asked at once: this counts as no start.
    fn place_elsewhere(
        &mut self,
        cluster: &mut ClusterView,
        (id, assigned): (SlotId, Assigned),
        rejection: Rejection,
    ) {
        cluster.release(&assigned.node, assigned.instance);
        if self.may_have_started(id, &assigned) {
            return self.handle_unknown_instance(cluster, (id, assigned));
        }
        self.publish(
            id,
            &assigned,
            Decision::Rejected { on: assigned.node, why: rejection.clone() },
        );
        let rejections = self.rejections.entry(id.bundle).or_default();
        rejections.retain(|(node, ..)| *node != assigned.node);
        rejections.push((assigned.node, rejection, self.now + REJECTION_SPAN));
        match self.assignment.slot(id).is_some_and(|slot| slot.quick_ends > 0) {
            true => self.empty_slot(id, assigned.node, Span::ZERO),
            false => self.remove_slot(id),
        }
    }

    /// Compares every instance with what its node reports.
    fn follow_instances(&mut self, cluster: &mut ClusterView) {
        let instances = self.assignment.instances().map(|(id, assigned)| (id, *assigned));
        for (id, assigned) in instances.collect::<Vec<_>>() {
            if self.lost_at(cluster, id, &assigned).is_some_and(|at| at <= self.now) {
                cluster.release(&assigned.node, assigned.instance);
                self.publish(id, &assigned, Decision::NodeDown);
                match assigned.counts() {
                    _ if self.is_started_job(id, &assigned) => {
                        self.end_job((id, assigned), lost(&assigned));
                    }
                    true => self.empty_slot(id, assigned.node, Span::ZERO),
                    false => self.remove_slot(id),
                }
                continue;
            }
            let reported = cluster.instance(&assigned.node, assigned.instance);
            match reported.map(|instance| instance.state.clone()) {
                None => {}
                Some(InstanceState::Ended(termination)) => {
                    self.handle_end((id, assigned), termination);
                }
                Some(state) => self.handle_progress(cluster, (id, assigned), &state),
            }
        }
    }

    /// When what runs on its node stops to count: once the node is down, and for an exclusive
    /// bundle not before the lease has surely ended it. A node of which nothing is known is waited
    /// for.
    fn lost_at(&self, cluster: &ClusterView, id: SlotId, assigned: &Assigned) -> Option<Time> {
        let since = match cluster.status(&assigned.node) {
            Some(NodeStatus::Down { since }) => since,
            Some(_) => return None,
            None => self.began + UNKNOWN_NODE_SPAN,
        };
        Some(if self.is_exclusive(id.bundle) { since + LEASE_SPAN_MAX } else { since })
    }

    /// Of a bundle that is not loaded any more nobody knows whether it is exclusive.
    fn is_exclusive(&self, bundle: BundleId) -> bool {
        self.desired.get(&bundle).is_none_or(|it| it.requirements.exclusive)
    }

    /// A node reports an instance that has not ended.
    fn handle_progress(
        &mut self,
        cluster: &ClusterView,
        (id, assigned): (SlotId, Assigned),
        state: &InstanceState,
    ) {
        match (assigned.phase, state) {
            (
                Phase::Pending | Phase::HoldsGate | Phase::Overdue,
                InstanceState::Ready | InstanceState::Unhealthy,
            ) => {
                let ordered = self.memory_mut(id).start_ordered;
                let took = self.now.since(ordered.unwrap_or(self.now));
                self.set_phase(id, Phase::Running);
                self.publish(id, &assigned, Decision::Started { took });
                self.handle_successful_start(id.bundle);
            }
            (Phase::Pending, InstanceState::Starting) => {
                let until = self.start_ends(self.now, id);
                self.memory_mut(id).starting_until = Some(until);
                self.set_phase(id, Phase::HoldsGate);
            }
            // It was not running when its daemon came back: through the start gate again.
            (Phase::Running, InstanceState::Preparing | InstanceState::Prepared) => {
                self.memory.insert(id, SlotMemory::default());
                self.set_phase(id, Phase::Pending);
            }
            (Phase::Overdue, _) if cluster.is_reachable(&assigned.node) => {
                self.stop(id, StopReason::Overdue);
            }
            (Phase::Running, InstanceState::Unhealthy)
                if !assigned.moving && self.may_stop_unhealthy(id.bundle) =>
            {
                let (instance, node) = (assigned.instance, assigned.node);
                self.fail_rollout((id, &assigned), RolloutFailure::Unhealthy { instance, node });
                self.stop(id, StopReason::Unhealthy);
            }
            _ => {}
        }
    }

    /// Of a bundle whose checks fail one instance is restarted at a time.
    fn may_stop_unhealthy(&self, bundle: BundleId) -> bool {
        let assigned = self.assignment.bundles.get(&bundle);
        assigned.into_iter().flat_map(|it| it.slots.values()).all(|slot| match &slot.content {
            Content::Assigned(other) => other.moving || other.phase == Phase::Running,
            Content::Empty { .. } => false,
            Content::Completed => true,
        })
    }

    /// Stops one instance with an old secret, while all instances of its bundle are ready. So a wrong
    /// value costs one instance, and the others keep running.
    fn restart_outdated(&mut self, cluster: &ClusterView) {
        let next = self.assignment.bundles.iter().filter_map(|(&bundle, assigned)| {
            if self.restart_policy(bundle) == Restart::Never
                || assigned.failed_starts > 0
                || self.rejections.contains_key(&bundle)
            {
                return None;
            }
            let mut outdated = None;
            for (&number, slot) in &assigned.slots {
                if slot.content == Content::Completed {
                    continue;
                }
                let running = slot.assigned().filter(|it| {
                    it.phase == Phase::Running && !it.moving && cluster.is_reachable(&it.node)
                })?;
                let reported = cluster.instance(&running.node, running.instance);
                if reported.filter(|it| it.state == InstanceState::Ready)?.is_outdated {
                    outdated = outdated.or(Some(SlotId { bundle, number }));
                }
            }
            outdated
        });
        for id in next.collect::<Vec<_>>() {
            self.stop(id, StopReason::Outdated);
        }
    }

    // How instances end, and when the next one starts.

    fn handle_end(&mut self, (id, assigned): (SlotId, Assigned), termination: Termination) {
        let outcome = termination.outcome(self.restart_policy(id.bundle));
        let is_to_blame =
            outcome != Outcome::Interrupted && termination.cause != Cause::ArchiveDamaged;
        let (instance, node) = (assigned.instance, assigned.node);
        if is_to_blame && !assigned.is_stopping() {
            let termination = termination.clone().shortened();
            self.fail_rollout(
                (id, &assigned),
                RolloutFailure::Ended { instance, node, termination },
            );
        }
        if self.is_started_job(id, &assigned) && termination.cause != Cause::ArchiveDamaged {
            return self.end_job((id, assigned), termination);
        }
        match (assigned.phase, outcome) {
            (Phase::Stopping(StopReason::Overdue), _) => {
                self.remove_slot(id);
                let cause = Cause::StartTimedOut;
                let timed_out = Termination { cause, ..termination };
                self.handle_failed_start((id, assigned), timed_out);
            }
            (Phase::Stopping(StopReason::Unhealthy), _) => {
                self.publish(id, &assigned, Decision::Stopped);
                self.restart_later((id, assigned), termination);
            }
            (Phase::Stopping(StopReason::Outdated), _) => {
                self.publish(id, &assigned, Decision::Stopped);
                self.refill_slot((id, assigned), Span::ZERO);
            }
            (Phase::Stopping(_), _) => {
                self.publish(id, &assigned, Decision::Stopped);
                self.remove_slot(id);
            }
            (_, Outcome::Completed) => {
                self.publish(id, &assigned, Decision::Completed(termination));
                self.complete(id, &assigned);
            }
            (_, Outcome::FailedStart) => {
                self.remove_slot(id);
                self.handle_failed_start((id, assigned), termination);
                self.stop_pending_of_crash_loop(id.bundle);
            }
            (_, Outcome::Failed) => self.restart_later((id, assigned), termination),
            (_, Outcome::Interrupted) => {
                self.publish(id, &assigned, Decision::Interrupted(termination));
                self.count_restart(id.bundle, None);
                self.refill_slot((id, assigned), Span::ZERO);
            }
        }
    }

    fn restart_policy(&self, bundle: BundleId) -> Restart {
        self.desired.get(&bundle).map(|it| it.requirements.restart).unwrap_or_default()
    }

    /// Whether another instance in its place could run a job for a second time.
    fn is_started_job(&self, id: SlotId, assigned: &Assigned) -> bool {
        self.restart_policy(id.bundle) == Restart::Never
            && match assigned.phase {
                Phase::Stopping(why) => matches!(
                    why,
                    StopReason::Unhealthy
                        | StopReason::Overdue
                        | StopReason::TimeLimit
                        | StopReason::Cancelled
                ),
                _ => self.may_have_started(id, assigned),
            }
    }

    fn end_job(&mut self, (id, assigned): (SlotId, Assigned), termination: Termination) {
        let failures = self.change_bundle(id.bundle);
        if take(&mut failures.failed_starts) > 0 {
            failures.last_failure = None;
        }
        if termination.cause != Cause::Exited(0) {
            failures.last_failure = Some(termination.clone().shortened());
        }
        self.publish(id, &assigned, Decision::Completed(termination.clone()));
        match self.end_attempt(&assigned, termination) {
            None => self.complete(id, &assigned),
            Some(run) if run.is_active() => {
                let delay = restart_delay(run.failed_attempts.saturating_add(1), assigned.instance);
                self.empty_slot(id, assigned.node, delay);
            }
            Some(_) => self.remove_slot(id),
        }
    }

    fn complete(&mut self, id: SlotId, assigned: &Assigned) {
        if assigned.moving || !self.desired.contains_key(&id.bundle) {
            self.remove_slot(id);
        } else if let Some(slot) = self.change_slot(id) {
            slot.content = Content::Completed;
            slot.quick_ends = 0;
        }
    }

    /// An instance that had been ready failed: another starts after the [`restart_delay`].
    fn restart_later(&mut self, (id, assigned): (SlotId, Assigned), termination: Termination) {
        let Some(slot) = self.change_slot(id) else {
            return;
        };
        let before = match termination.lasted < QUICK_END_SPAN {
            true => slot.quick_ends,
            false => 0,
        };
        slot.quick_ends = before.saturating_add(1);
        let restarts_in = restart_delay(slot.quick_ends, assigned.instance);
        let failed = Decision::Failed { termination: termination.clone(), restarts_in };
        self.publish(id, &assigned, failed);
        self.count_restart(id.bundle, Some(termination));
        self.refill_slot((id, assigned), restarts_in);
    }

    /// A moving instance has its successor already.
    fn refill_slot(&mut self, (id, assigned): (SlotId, Assigned), delay: Span) {
        match assigned.moving {
            true => self.remove_slot(id),
            false => self.empty_slot(id, assigned.node, delay),
        }
    }

    /// Pending instances of a bundle in a crash loop give their room back.
    fn stop_pending_of_crash_loop(&mut self, bundle: BundleId) {
        let Some(assigned) = self.assignment.bundles.get(&bundle).filter(|it| it.is_crash_loop())
        else {
            return;
        };
        let slots = assigned.slots.iter().filter(|(number, slot)| {
            let id = SlotId { bundle, number: **number };
            slot.assigned().is_some_and(|it| !self.may_have_started(id, it))
        });
        for number in slots.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.stop(SlotId { bundle, number }, StopReason::CrashLoop);
        }
    }

    /// An instance ended before it was ready.
    fn handle_failed_start(
        &mut self,
        (id, assigned): (SlotId, Assigned),
        termination: Termination,
    ) {
        let (bundle, termination) = (id.bundle, termination.shortened());
        let failures = self.change_bundle(bundle);
        failures.failed_starts = failures.failed_starts.saturating_add(1);
        failures.restarts = failures.restarts.saturating_add(1);
        failures.last_failure = Some(termination.clone());
        failures.failed_on.retain(|node| *node != assigned.node);
        failures.failed_on.push(assigned.node);
        if failures.failed_on.len() > BundleAssignment::FAILED_STARTS_MAX as usize {
            failures.failed_on.remove(0);
        }
        let (attempt, is_crash_loop) = (failures.failed_starts, failures.is_crash_loop());
        self.publish(id, &assigned, Decision::StartFailed { termination, attempt });
        if !is_crash_loop {
            let delay = restart_delay(attempt, assigned.instance);
            self.crash_loops.start_after(bundle, self.now + delay);
            return;
        }
        let is_new = attempt == BundleAssignment::FAILED_STARTS_MAX;
        self.crash_loops.begin(self.now, bundle, is_new);
        if is_new {
            self.publish_about_bundle(bundle, Decision::CrashLoop { failed_starts: attempt });
        }
    }

    /// An instance became ready: earlier failures are forgiven, and others may want to try again.
    fn handle_successful_start(&mut self, bundle: BundleId) {
        self.change_bundle(bundle).is_established = true;
        if self.assignment.bundles.get(&bundle).is_some_and(|it| it.failed_starts > 0) {
            let failures = self.change_bundle(bundle);
            let was_crash_loop = failures.is_crash_loop();
            failures.failed_starts = 0;
            failures.failed_on.clear();
            failures.last_failure = None;
            if was_crash_loop {
                self.publish_about_bundle(bundle, Decision::Recovered);
            }
        }
        self.crash_loops.end(bundle);
        self.crash_loops.note_change(&self.assignment, Some(bundle));
    }

    /// Counts an instance that starts in place of one whose start had not failed.
    fn count_restart(&mut self, bundle: BundleId, failure: Option<Termination>) {
        let failures = self.change_bundle(bundle);
        failures.restarts = failures.restarts.saturating_add(1);
        if let Some(termination) = failure {
            failures.last_failure = Some(termination.shortened());
        }
    }

    /// The desired bundles that are in a crash loop.
    fn crash_looping(&self) -> BTreeSet<BundleId> {
        let is_desired = |bundle| self.desired.get(bundle).is_some_and(|it| it.scale > 0);
        let problems = self.assignment.bundles.iter();
        let looping = problems.filter(|(bundle, it)| it.is_crash_loop() && is_desired(bundle));
        looping.map(|(bundle, _)| *bundle).collect()
    }

    /// Starts one instance of one bundle that is in a crash loop, if it is time.
    fn retry_crash_loop(&mut self, cluster: &ClusterView) {
        let looping = self.crash_looping();
        let is_starting = self.crash_loops.retrying.is_some_and(|bundle| {
            let assigned = self.assignment.bundles.get(&bundle);
            let mut instances = assigned.into_iter().flat_map(BundleAssignment::instances);
            instances.any(|it| it.counts() && it.phase != Phase::Running)
        });
        if !is_starting {
            self.crash_loops.retrying = None;
        }
        self.crash_loops.note_offers(&self.assignment, cluster.new_offers());
        if let Some(bundle) = self.crash_loops.retry(self.now, &looping) {
            self.replan = true;
            self.publish_about_bundle(bundle, Decision::Retried);
        }
    }

    // Scales that the owner chooses.

    /// Takes a step of [`crate::autoscaling`] for each running service that asks for it. Rollouts decide
    /// the scales of their services alone.
    fn autoscale(&mut self, cluster: &ClusterView) {
        if self.autoscaling.is_empty() && self.autoscalers.is_empty() {
            return;
        }
        let (mut before, mut decisions) = (take(&mut self.autoscalers), Vec::new());
        for (&bundle, desired) in self.requested.iter().filter(|(_, it)| it.scale > 0) {
            let Requirements { name, resources, .. } = &*desired.requirements;
            let policy = self.autoscaling.get(&**name);
            let Some(policy) = policy.filter(|_| !self.rollouts.replaces(&self.assignment, name))
            else {
                continue;
            };
            let ready = self
                .assignment
                .instances()
                .filter(|(id, it)| id.bundle == bundle && is_ready(cluster, it));
            let service = Service {
                scale: self.assignment.scale(bundle, desired.scale, desired.request),
                ready: ready.count() as u32,
                cpu_millis: resources.cpu_millis,
            };
            let mut autoscaler = before.remove(&bundle).unwrap_or(Autoscaler::new(self.now));
            decisions.extend(autoscaler.decide(self.now, policy, service).map(|it| (bundle, it)));
            self.autoscalers.insert(bundle, autoscaler);
        }
        for (bundle, autoscaled) in decisions {
            self.change_bundle(bundle).autoscaled = Some(autoscaled);
            self.publish_about_bundle(bundle, Decision::Autoscaled(autoscaled));
        }
    }

    /// A time of a schedule has come.
    pub(crate) fn handle_due(&mut self, name: &str, due: Wall, is_late: bool) {
        let schedule = self.schedules.get(name).filter(|it| self.requested.contains_key(&it.job));
        let Some(schedule) = schedule else { return };
        let runs = self.assignment.schedules.entry(name.to_owned()).or_default();
        if let Some(run) = runs.handle_due(schedule, due, is_late) {
            self.publish_run(name.to_owned(), run);
        }
    }

    /// Begins the runs that operators ask for, and stops those that are cancelled or take too long.
    fn advance_runs(&mut self) {
        let (mut changed, mut stops) = (Vec::new(), Vec::new());
        for (name, schedule) in
            self.schedules.iter().filter(|(_, it)| self.requested.contains_key(&it.job))
        {
            let runs = self.assignment.schedules.entry(name.clone()).or_default();
            changed.extend(runs.handle_trigger(schedule).map(|run| (name.clone(), run)));
        }
        let mut all = take(&mut self.assignment.schedules);
        // The history of a removed schedule stays as long as its jobs are loaded.
        all.retain(|name, it| {
            self.schedules.contains_key(name)
                || it.runs.iter().any(|run| self.requested.contains_key(&run.job))
        });
        for (name, runs) in &mut all {
            let schedule = self.schedules.get(name);
            for run in runs.runs.iter_mut().filter(|it| it.is_active()) {
                let is_cancelled = schedule.is_some_and(|it| run.due <= it.cancelled_at)
                    || !self.requested.contains_key(&run.job);
                match run.instance.and_then(|it| self.assignment.find(it)) {
                    None if is_cancelled => {
                        run.state = RunState::Cancelled;
                        changed.push((name.clone(), run.clone()));
                    }
                    Some((_, assigned)) if assigned.is_stopping() => {}
                    Some((id, _)) if is_cancelled => stops.push((id, StopReason::Cancelled)),
                    Some((id, Assigned { phase: Phase::Running, .. })) => {
                        let limit = schedule.and_then(|it| it.time_limit);
                        let ends = &mut self.memory.entry(id).or_default().time_limit;
                        *ends = limit.map(|limit| ends.unwrap_or(self.now + limit));
                        stops.extend(
                            ends.filter(|at| *at <= self.now).map(|_| (id, StopReason::TimeLimit)),
                        );
                    }
                    None | Some(_) => {}
                }
            }
        }
        self.assignment.schedules = all;
        changed.into_iter().for_each(|(name, run)| self.publish_run(name, run));
        stops.into_iter().for_each(|(id, reason)| self.stop(id, reason));
    }

    /// Each active run without an instance gets a new instance of its job.
    fn give_instances_to_runs(&mut self) {
        if self.assignment.active_runs().next().is_none() {
            return;
        }
        let taken: BTreeSet<_> =
            self.assignment.active_runs().filter_map(|it| it.instance).collect();
        let instances = self.assignment.instances().map(|(id, it)| (id.bundle, *it));
        let (taken, mut free): (Vec<_>, Vec<_>) =
            instances.partition(|(_, it)| taken.contains(&it.instance));
        for run in self.assignment.schedules.values_mut().flat_map(|it| &mut it.runs) {
            if run.is_active()
                && !taken.iter().any(|(_, it)| Some(it.instance) == run.instance)
                && let Some(place) =
                    free.iter().position(|(job, it)| *job == run.job && it.counts())
            {
                run.instance = Some(free.remove(place).1.instance);
                self.has_changed = true;
            }
        }
    }

    /// Returns the run that the instance belonged to, if a schedule has started it.
    fn end_attempt(&mut self, assigned: &Assigned, termination: Termination) -> Option<Run> {
        let (name, run) = self.assignment.schedules.iter_mut().find_map(|(name, it)| {
            let mut runs = it.runs.iter_mut();
            Some((
                name.clone(),
                runs.find(|it| it.is_active() && it.instance == Some(assigned.instance))?,
            ))
        })?;
        let Termination { cause, lasted, .. } = termination.shortened();
        let state = match assigned.phase {
            _ if cause == Cause::Exited(0) => RunState::Succeeded { lasted },
            Phase::Stopping(StopReason::Cancelled) => RunState::Cancelled,
            Phase::Stopping(StopReason::TimeLimit) => RunState::TimedOut,
            _ => RunState::Failed { cause, lasted },
        };
        run.end_attempt(state, self.schedules.get(&name).map_or(0, |it| it.retries));
        let run = run.clone();
        self.publish_run(name, run.clone());
        Some(run)
    }

    fn publish_run(&mut self, name: String, run: Run) {
        self.has_changed = true;
        self.publish_about_bundle(run.job, Decision::Run(name, Box::new(run)));
    }

    /// Computes the scales to act on, with a step of [`crate::rollouts`].
    fn derive_scales(&mut self, cluster: &ClusterView) {
        let scale =
            |bundle: &BundleId, it: &Desired| self.assignment.scale(*bundle, it.scale, it.request);
        let has_rollout = self.assignment.rollout.is_some() || !self.rollouts.requests.is_empty();
        let mut pairs = self.requested.iter().zip(self.desired.values());
        if !has_rollout && pairs.all(|((bundle, it), desired)| scale(bundle, it) == desired.scale) {
            return;
        }
        let mut requested = self.requested.clone();
        requested.iter_mut().for_each(|(bundle, it)| it.scale = scale(bundle, it));
        let time = (self.now, self.highest_since);
        if let Some(rollout) = self.rollouts.advance(time, cluster, &requested, &self.assignment) {
            self.set_rollout(rollout);
        }
        for id in restart_stops(cluster, &self.assignment) {
            self.stop(id, StopReason::Restarted);
        }
        let desired = self.rollouts.desired(cluster, &requested, &self.assignment);
        self.replan |= desired != self.desired;
        self.desired = desired;
    }

    /// Takes a step of [`crate::quota_owner`].
    fn share_quotas(&mut self, cluster: &ClusterView) {
        let before = self.assignment.quota.clone();
        let wanted = (&self.desired, self.volumes.requested_sizes(&self.desired, &self.assignment));
        let time = (self.now, self.next_version);
        self.volumes.over_quota =
            self.quotas.step(time, &cluster.ledger, wanted, &mut self.assignment);
        if self.assignment.quota == before {
            return;
        }
        (self.has_changed, self.replan) = (true, true);
        let waiting = |state: Option<QuotaState>| state.map(|it| it.waiting).unwrap_or_default();
        let (before, now) = (waiting(before), waiting(self.assignment.quota.clone()));
        for bundle in before.keys().filter(|it| !now.contains_key(it)) {
            if !self.missing.contains_key(bundle) && !self.volume_waits.contains_key(bundle) {
                self.publish_about_bundle(*bundle, Decision::AllPlaced);
            }
        }
        for (bundle, (_, excess)) in now.into_iter().filter(|(it, _)| !before.contains_key(it)) {
            self.publish_about_bundle(bundle, Decision::WaitsForQuota(excess));
        }
    }

    fn set_rollout(&mut self, rollout: Rollout) {
        let before = self.assignment.rollout.replace(rollout.clone());
        if before.as_ref() == Some(&rollout) {
            return;
        }
        self.has_changed = true;
        self.last_rollout_decision = self.next_version.sequence;
        let before = before.filter(|it| it.id == rollout.id);
        // A release that failed earlier gets a new chance.
        if let Some(new) = self.requested.get(&rollout.new).filter(|_| before.is_none()) {
            self.begin_anew(rollout.new, new.request);
        }
        let progress = |it: &Rollout| (it.stage.clone(), it.replaced, it.is_paused);
        if before.as_ref().map(progress) != Some(progress(&rollout)) {
            self.publish_about_bundle(rollout.new, Decision::Rollout(Box::new(rollout)));
        }
    }

    /// An instance failed. A rollout that has started it goes back.
    fn fail_rollout(&mut self, (id, assigned): (SlotId, &Assigned), failure: RolloutFailure) {
        if let Some(mut rollout) =
            self.assignment.rollout.clone().filter(|it| it.is_new(id, assigned))
        {
            rollout.fail(failure);
            if self.assignment.rollout.as_ref() != Some(&rollout) {
                self.rollouts.restart_waits();
            }
            self.set_rollout(rollout);
        }
    }

    /// A database that failed on a full or damaged volume must not stay down for minutes after an
    /// operator has made room or restored a snapshot.
    fn retry_on_repaired_volumes(&mut self, cluster: &ClusterView) {
        for name in self.volumes.find_repaired(cluster, &self.assignment) {
            let failing = self.assignment.bundles.iter().filter(|(bundle, it)| {
                let desired = self.desired.get(bundle);
                desired.is_some_and(|it| it.requirements.volume(&name).is_some())
                    && (it.failed_starts > 0 || it.slots.values().any(|slot| slot.quick_ends > 0))
            });
            for bundle in failing.map(|(bundle, _)| *bundle).collect::<Vec<_>>() {
                self.forgive_failures(bundle);
            }
        }
    }

    /// Takes a step of [`crate::volumes`], and does what follows for instances.
    fn change_volumes(&mut self, cluster: &mut ClusterView, creations: &[(BundleId, NodeKey)]) {
        let before = self.assignment.volumes.clone();
        let mut volumes = VolumeStep {
            owner: &mut self.volumes,
            cluster,
            desired: &self.desired,
            assignment: &mut self.assignment,
            changes: VolumeChanges::default(),
        };
        volumes.run(creations);
        let VolumeChanges { events, stops, rejections } = volumes.changes;
        if self.assignment.volumes != before {
            (self.has_changed, self.replan) = (true, true);
            self.last_volume_decision = self.next_version.sequence;
        }
        for (volume, decision) in events {
            // People look for it in the events of the bundle.
            let mut users = self
                .desired
                .iter()
                .filter(|(_, it)| it.requirements.volume(&volume.name).is_some());
            let running = users.clone().find(|(_, it)| it.scale > 0);
            let bundle = running.or(users.next()).map(|(bundle, _)| *bundle);
            let decision = Decision::Volume(volume, decision);
            self.decisions.events.push(DecisionEvent { bundle, instance: None, decision });
        }
        for id in stops {
            self.stop(id, StopReason::VolumeChanges);
        }
        for (bundle, node, why) in rejections {
            self.rejections.entry(bundle).or_default().push((
                node,
                why,
                self.now + VOLUME_FAILURE_SPAN,
            ));
        }
    }

    // How many instances run where.

    /// Returns the bundles whose volumes have to be created, with their nodes.
    fn adjust_scale(&mut self, cluster: &mut ClusterView) -> Vec<(BundleId, NodeKey)> {
        let may_fit = self.last_shortage.is_some_and(|(at, changes)| {
            self.now.since(at) >= PLAN_SPAN && changes != cluster.changes()
        });
        if !take(&mut self.replan) && !may_fit {
            return Vec::new();
        }
        for rejections in self.rejections.values_mut() {
            rejections.retain(|(.., until)| *until > self.now);
        }
        self.rejections.retain(|_, rejections| !rejections.is_empty());
        let mut plan = plan(
            cluster,
            &Situation {
                desired: &self.desired,
                assignment: &self.assignment,
                holds: &self.holds(),
                moves: &self.moves,
                name: &|slot| self.name_instance(slot),
            },
        );
        let is_short = !plan.shortages.is_empty() || plan.waits_for_room;
        self.last_shortage = is_short.then(|| (self.now, cluster.changes()));
        let creations = take(&mut plan.creations);
        self.apply(plan);
        creations
    }

    /// What holds new instances back at this moment.
    fn holds(&self) -> Holds {
        let mut holds = Holds::default();
        let waits = self.memory.iter().filter(|(_, memory)| memory.restart_at > self.now);
        holds.slots.extend(waits.map(|(id, _)| *id));
        for (bundle, assigned) in &self.assignment.bundles {
            if self.may_not_start(*bundle) {
                holds.starts_max.insert(*bundle, 0);
            } else if assigned.failed_starts > 0 {
                holds.starts_max.insert(*bundle, 1);
            }
        }
        for (bundle, rejections) in &self.rejections {
            let rejections = rejections.iter().map(|(node, why, _)| (*node, why.clone()));
            holds.rejections.insert(*bundle, rejections.collect());
        }
        holds
    }

    /// Whether a bundle waits because of its failed starts.
    fn may_not_start(&self, bundle: BundleId) -> bool {
        let assigned = self.assignment.bundles.get(&bundle);
        assigned.is_some_and(|assigned| match assigned.is_crash_loop() {
            true => self.crash_loops.retrying != Some(bundle),
            false => self.crash_loops.starts_at(bundle) > self.now,
        })
    }

    /// Nothing else ever gets this name, and nobody has to be asked.
    fn name_instance(&self, slot: SlotId) -> InstanceId {
        let (system, version) = (&self.system, self.next_version);
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(system.as_str().as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(&version.epoch.number.to_be_bytes());
        bytes.extend_from_slice(version.epoch.owner.digest().as_bytes());
        bytes.extend_from_slice(&version.sequence.to_be_bytes());
        bytes.extend_from_slice(&self.salt.to_be_bytes());
        bytes.extend_from_slice(slot.bundle.bundle.as_bytes());
        if let Some(configuration) = &slot.bundle.configuration {
            bytes.extend_from_slice(configuration.as_bytes());
        }
        bytes.extend_from_slice(&slot.number.to_be_bytes());
        let mut name = [0; 16];
        name.copy_from_slice(&Digest::of(&bytes).as_bytes()[..16]);
        InstanceId::from_u128(u128::from_be_bytes(name))
    }

    fn apply(&mut self, plan: Plan) {
        for id in plan.clears {
            self.remove_slot(id);
        }
        for (id, moving) in plan.moves {
            if let Some(Content::Assigned(assigned)) =
                self.change_slot(id).map(|it| &mut it.content)
            {
                assigned.moving = moving;
                let assigned = *assigned;
                if moving {
                    self.publish(id, &assigned, Decision::Moving);
                }
            }
        }
        for (id, reason) in plan.stops {
            self.stop(id, reason);
        }
        for (id, instance, node) in plan.starts {
            self.highest_since = self.highest_since.saturating_add(1);
            let assigned = Assigned {
                node,
                instance,
                phase: Phase::Pending,
                since: self.highest_since,
                moving: false,
            };
            let quick_ends = self.assignment.slot(id).map_or(0, |slot| slot.quick_ends);
            let slot = Slot { content: Content::Assigned(assigned), quick_ends };
            self.change_bundle(id.bundle).slots.insert(id.number, slot);
            self.memory.insert(id, SlotMemory::default());
            self.set_phase(id, Phase::Pending);
            self.publish(id, &assigned, Decision::Placed { on: node });
        }
        self.note_volume_waits(plan.volume_waits);
        self.note_shortages(plan.shortages);
    }

    fn note_volume_waits(&mut self, waits: BTreeMap<BundleId, VolumeWait>) {
        let before = std::mem::replace(&mut self.volume_waits, waits.clone());
        let is_over = |it: &&BundleId| !waits.contains_key(it) && !self.missing.contains_key(it);
        for bundle in before.keys().filter(is_over).copied().collect::<Vec<_>>() {
            self.publish_about_bundle(bundle, Decision::AllPlaced);
        }
        for (bundle, wait) in waits.into_iter().filter(|(it, wait)| before.get(it) != Some(wait)) {
            self.publish_about_bundle(bundle, Decision::WaitsForVolume(wait));
        }
    }

    /// Tells whenever the number of instances changes that no node can take.
    fn note_shortages(&mut self, shortages: BTreeMap<BundleId, Shortage>) {
        let over = self.missing.keys().filter(|bundle| !shortages.contains_key(bundle));
        for bundle in over.copied().collect::<Vec<_>>() {
            self.count_missing(bundle, 0);
            self.publish_about_bundle(bundle, Decision::AllPlaced);
        }
        for (bundle, Shortage { missing, rejections }) in shortages {
            self.crash_loops.stop_retrying(bundle);
            if self.count_missing(bundle, missing) && !self.volume_waits.contains_key(&bundle) {
                let rejections = distinct(rejections);
                self.publish_about_bundle(bundle, Decision::Unplaced { missing, rejections });
            }
        }
    }

    /// Returns whether the number is another than before. The assignment shows it to other nodes,
    /// as long as there is room for it.
    fn count_missing(&mut self, bundle: BundleId, missing: u32) -> bool {
        let before = match missing {
            0 => self.missing.remove(&bundle),
            _ => self.missing.insert(bundle, missing),
        };
        if before.unwrap_or(0) == missing {
            return false;
        }
        let is_known = self.assignment.bundles.contains_key(&bundle);
        let taken = self.assignment.slots_taken();
        if is_known || taken + BundleAssignment::OVERHEAD_SLOTS <= Assignment::SLOTS_MAX {
            self.change_bundle(bundle).missing = missing;
        }
        true
    }

    // The start gate: one instance of a version of a system starts at a time.

    /// Gives the start gate to the next instance, unless the one that has it may be starting. That
    /// one keeps it until it signals that it is ready, ends, or its time is over.
    ///
    /// An instance that is not prepared yet gets the gate in advance, if none is prepared. So the
    /// quorum that confirms where it runs also confirms that it may start.
    fn give_start_gate(&mut self, cluster: &ClusterView) {
        self.take_gate_from_overdue(cluster);
        for (id, at) in self.preemptions(cluster) {
            if at <= self.now {
                self.stop(id, StopReason::Preempted);
            }
        }
        let bundles = self.assignment.bundles.keys();
        let gates: BTreeSet<&SystemName> = bundles.filter_map(|it| self.gate_of(*it)).collect();
        let free = gates.into_iter().filter(|gate| !self.is_anything_starting(cluster, gate));
        let changes = free.map(|gate| {
            let holder = self.gate_holders().find(|id| self.uses_gate(*id, gate));
            (holder, self.next_to_start(cluster, gate))
        });
        for (holder, next) in changes.filter(|(holder, next)| holder != next).collect::<Vec<_>>() {
            holder.inspect(|id| self.set_phase(*id, Phase::Pending));
            next.inspect(|id| self.set_phase(*id, Phase::HoldsGate));
        }
    }

    /// Instances that have to give up the start gate, and when. Their release has never been ready, and
    /// an instance waits that is more likely to start. A start with volumes, or of a job, is never
    /// interrupted, because it may change data.
    fn preemptions(&self, cluster: &ClusterView) -> Vec<(SlotId, Time)> {
        let preempted = self.gate_holders().filter_map(|id| {
            let own = &self.assignment.bundles[&id.bundle];
            if own.is_established
                || self.has_volumes(id.bundle)
                || self.restart_policy(id.bundle) == Restart::Never
            {
                return None;
            }
            let (ordered, gate) = (self.memory.get(&id)?.start_ordered?, self.gate_of(id.bundle)?);
            let goes_first = |(other, assigned): (SlotId, &Assigned)| {
                let bundle = &self.assignment.bundles[&other.bundle];
                let reported = cluster.instance(&assigned.node, assigned.instance);
                assigned.phase == Phase::Pending
                    && self.uses_gate(other, gate)
                    && self.may_start(cluster, other, assigned)
                    && reported.is_some_and(|it| it.state == InstanceState::Prepared)
                    && bundle.failed_starts == 0
                    && bundle.slots[&other.number].quick_ends <= 1
                    && (bundle.is_established
                        || self.has_volumes(other.bundle)
                        || own.failed_starts > 0)
            };
            self.assignment.instances().any(goes_first).then_some((id, ordered + PREEMPTION_SPAN))
        });
        preempted.collect()
    }

    fn may_start(&self, cluster: &ClusterView, id: SlotId, assigned: &Assigned) -> bool {
        cluster.is_reachable(&assigned.node)
            && (!cluster.is_drained(&assigned.node) || self.has_volumes(id.bundle))
            && !self.may_not_start(id.bundle)
    }

    fn has_volumes(&self, bundle: BundleId) -> bool {
        self.desired.get(&bundle).is_some_and(|it| !it.requirements.volumes.is_empty())
    }

    /// The version of the system that a bundle belongs to.
    fn gate_of(&self, bundle: BundleId) -> Option<&SystemName> {
        self.desired.get(&bundle).map(|it| &it.requirements.system.version)
    }

    /// A bundle that is not loaded any more may belong to any version.
    fn uses_gate(&self, id: SlotId, gate: &SystemName) -> bool {
        self.gate_of(id.bundle).is_none_or(|own| own == gate)
    }

    fn gate_holders(&self) -> impl Iterator<Item = SlotId> {
        let instances = self.assignment.instances();
        instances.filter(|(_, it)| it.phase == Phase::HoldsGate).map(|(id, _)| id)
    }

    /// Whether its node may have started it: only before that it can be placed elsewhere.
    fn may_have_started(&self, id: SlotId, assigned: &Assigned) -> bool {
        match assigned.phase {
            Phase::Pending => false,
            Phase::HoldsGate => {
                self.memory.get(&id).is_some_and(|memory| memory.starting_until.is_some())
            }
            Phase::Overdue | Phase::Running | Phase::Stopping(_) => true,
        }
    }

    /// Until when an instance may be starting whose node reported at `reported` that it was prepared: an
    /// order to start is obeyed only for a moment after that, and then the time to start runs.
    fn start_ends(&self, reported: Time, id: SlotId) -> Time {
        let desired = self.desired.get(&id.bundle);
        let timeout = desired.map_or(START_TIMEOUT, |it| it.requirements.start_timeout);
        reported + Action::PREPARED_SPAN_MAX + timeout + SLACK
    }

    fn take_gate_from_overdue(&mut self, cluster: &ClusterView) {
        let instances = self.assignment.instances().map(|(id, assigned)| (id, *assigned));
        let starting = instances.filter(|(id, assigned)| {
            assigned.phase == Phase::HoldsGate && self.may_have_started(*id, assigned)
        });
        for (id, assigned) in starting.collect::<Vec<_>>() {
            let status = cluster.status(&assigned.node);
            let is_down = matches!(status, Some(NodeStatus::Down { .. }));
            let until = self.memory.get(&id).and_then(|memory| memory.starting_until);
            if until > Some(self.now) && !is_down {
                continue;
            }
            self.publish(id, &assigned, Decision::Overdue);
            match status {
                Some(NodeStatus::Reachable) => self.stop(id, StopReason::Overdue),
                _ => self.set_phase(id, Phase::Overdue),
            }
        }
    }

    /// An instance that was ordered to end counts as long as it could still be starting.
    fn is_anything_starting(&self, cluster: &ClusterView, gate: &SystemName) -> bool {
        let mut instances = self.assignment.instances().filter(|(id, _)| self.uses_gate(*id, gate));
        instances.any(|(id, assigned)| match assigned.phase {
            Phase::HoldsGate => self.may_have_started(id, assigned),
            Phase::Stopping(_) => {
                let reported = cluster.instance(&assigned.node, assigned.instance);
                let state = reported.map(|instance| &instance.state);
                self.memory.get(&id).is_some_and(|memory| memory.starting_until > Some(self.now))
                    && !matches!(state, Some(InstanceState::Ready | InstanceState::Stopping))
            }
            Phase::Pending | Phase::Overdue | Phase::Running => false,
        })
    }

    /// Prepared instances come first. Of those bundles that start well come before those that fail,
    /// releases that have been ready before new ones, the first instance of each bundle before any
    /// second, and then the one that waits longest.
    fn next_to_start(&self, cluster: &ClusterView, gate: &SystemName) -> Option<SlotId> {
        let instances = self.assignment.instances().filter(|(id, assigned)| {
            matches!(assigned.phase, Phase::Pending | Phase::HoldsGate)
                && self.uses_gate(*id, gate)
                && self.may_start(cluster, *id, assigned)
        });
        let next = instances.min_by_key(|(id, assigned)| {
            let reported = cluster.instance(&assigned.node, assigned.instance);
            let is_prepared = reported.is_some_and(|it| it.state == InstanceState::Prepared);
            let has_gate = assigned.phase == Phase::HoldsGate;
            let bundle = self.assignment.bundles.get(&id.bundle);
            let failed_starts = bundle.map_or(0, |bundle| bundle.failed_starts);
            let is_new = !bundle.is_some_and(|bundle| bundle.is_established);
            (!is_prepared, !has_gate, failed_starts, is_new, id.number, assigned.since, id.bundle)
        });
        next.map(|(id, _)| id)
    }

    /// The addresses of the running instances of one version, oldest first. Applications that form a
    /// cluster, as those with Akka do, use them to join it: an instance that gets none begins a
    /// cluster of its own, and the application is split in two. So instances on silent nodes are
    /// listed as well, and a new owner waits a while (`None`) until it knows the address of each.
    fn seeds(&self, cluster: &ClusterView, gate: &SystemName) -> Option<Vec<Seed>> {
        let instances = self.assignment.instances().filter(|(id, _)| self.uses_gate(*id, gate));
        let running = instances.filter(|(_, assigned)| assigned.phase == Phase::Running);
        let mut running: Vec<(SlotId, &Assigned)> = running.collect();
        running.sort_unstable_by_key(|(id, assigned)| (assigned.since, *id));
        let mut seeds = Vec::with_capacity(running.len());
        for (_, assigned) in running {
            let reported = cluster.instance(&assigned.node, assigned.instance);
            match reported.and_then(|instance| instance.address.as_ref()) {
                Some(seed) => seeds.push((**seed).clone()),
                None if self.now.since(self.began) < SEEDS_SPAN_MAX => return None,
                None => {}
            }
        }
        Some(seeds)
    }

    // Proposals and orders.

    /// One proposal at a time: what changes meanwhile is in the next.
    fn propose(&mut self) {
        if let Some((proposal, at)) = &mut self.proposed {
            if self.now.since(*at) >= REPEAT_SPAN {
                *at = self.now;
                self.decisions.proposal = Some(proposal.clone());
            }
        } else if take(&mut self.has_changed) {
            let desired = &self.desired;
            self.assignment.bundles.retain(|bundle, assigned| {
                !assigned.is_void() && (desired.contains_key(bundle) || !assigned.slots.is_empty())
            });
            self.assignment.version = self.next_version;
            self.next_version = self.next_version.next();
            let proposal = Arc::new(self.assignment.clone());
            self.proposed = Some((proposal.clone(), self.now));
            self.decisions.proposal = Some(proposal);
        }
    }

    /// Orders only what is confirmed, and only of nodes that answer, again until it is obeyed.
    fn send_orders(&mut self, cluster: &ClusterView) {
        let Some(confirmed) = self.confirmed else {
            return;
        };
        self.decisions.quorum_read = self.quotas.next_read(self.now, confirmed);
        if self.last_volume_decision <= confirmed.sequence {
            let orders = self.volumes.orders(self.now, cluster, (&self.desired, &self.assignment));
            let orders = orders.into_iter().map(|(node, order)| (node, confirmed, order));
            self.decisions.volume_orders.extend(orders);
        }
        if self.last_rollout_decision <= confirmed.sequence
            && self.ends_asked_at.is_none_or(|at| self.now.since(at) >= REPEAT_SPAN)
        {
            self.decisions.rollout_ends = self.rollouts.ends(&self.desired, &self.assignment);
            self.ends_asked_at = (!self.decisions.rollout_ends.is_empty()).then_some(self.now);
        }
        for (node, instance) in take(&mut self.surplus) {
            self.order(confirmed, node, instance, Action::Stop);
        }
        let due = self.assignment.instances().filter_map(|(id, assigned)| {
            let is_confirmed = self.memory.get(&id)?.last_decision <= confirmed.sequence;
            let kind = self.next_order(cluster, id, assigned).filter(|_| is_confirmed)?;
            Some((id, *assigned, kind))
        });
        for (id, assigned, kind) in due.collect::<Vec<_>>() {
            let is_too_early =
                |(last, at): (OrderKind, Time)| last == kind && self.now.since(at) < REPEAT_SPAN;
            if self.memory.get(&id).and_then(|it| it.last_order).is_some_and(is_too_early) {
                continue;
            }
            let Some(action) = self.action(cluster, id, kind) else {
                continue;
            };
            if let Action::Start { seeds, .. } = &action
                && self.memory_mut(id).start_ordered.is_none()
            {
                let until = self.start_ends(self.now, id);
                let now = Some(self.now);
                let memory = self.memory_mut(id);
                (memory.start_ordered, memory.starting_until) = (now, Some(until));
                let seeds = seeds.len() as u32;
                self.publish(id, &assigned, Decision::StartOrdered { seeds });
            }
            let now = self.now;
            self.memory_mut(id).last_order = Some((kind, now));
            self.order(confirmed, assigned.node, assigned.instance, action);
        }
    }

    /// What the node of an instance has to do next, if anything.
    fn next_order(
        &self,
        cluster: &ClusterView,
        id: SlotId,
        assigned: &Assigned,
    ) -> Option<OrderKind> {
        if !cluster.is_reachable(&assigned.node) {
            return None;
        }
        let reported = cluster.instance(&assigned.node, assigned.instance);
        let memory = self.memory.get(&id)?;
        let may_have_started = self.may_have_started(id, assigned);
        match (assigned.phase, reported.map(|instance| &instance.state)) {
            (Phase::Pending | Phase::HoldsGate, None) if !may_have_started => {
                Some(OrderKind::Prepare)
            }
            (Phase::HoldsGate | Phase::Overdue | Phase::Running, None) => Some(OrderKind::Report),
            (Phase::HoldsGate, Some(InstanceState::Prepared)) => {
                let start = |prepared_at| OrderKind::Start { prepared_at };
                Some(memory.prepared_at.map_or(OrderKind::Report, start))
            }
            // This owner is new, and an order of the last one may still start the instance. A node that
            // answers this order refuses those of the last owner from then on.
            (Phase::HoldsGate, Some(InstanceState::Preparing)) if may_have_started => {
                Some(OrderKind::Report)
            }
            (Phase::Stopping(_), Some(InstanceState::Stopping | InstanceState::Ended(_))) => None,
            (Phase::Stopping(_), _) => Some(OrderKind::Stop),
            _ => None,
        }
    }

    fn action(&self, cluster: &ClusterView, id: SlotId, kind: OrderKind) -> Option<Action> {
        Some(match kind {
            OrderKind::Prepare => {
                let requirements = self.desired.get(&id.bundle)?.requirements.clone();
                let volumes = epochs(&self.assignment, &requirements);
                Action::Prepare { bundle: id.bundle, requirements, volumes }
            }
            OrderKind::Start { prepared_at } => {
                Action::Start { prepared_at, seeds: self.seeds(cluster, self.gate_of(id.bundle)?)? }
            }
            OrderKind::Stop => Action::Stop,
            OrderKind::Report => Action::Report,
        })
    }

    fn order(&mut self, version: Version, node: NodeKey, instance: InstanceId, action: Action) {
        self.decisions.orders.entry(node).or_default().push(Order {
            system: self.system.clone(),
            version,
            instance,
            action,
        });
    }

    /// When something has to be done next, if nothing happens before.
    pub(crate) fn next_due(&self, cluster: &ClusterView) -> Option<Time> {
        let proposed = self.proposed.as_ref().map(|(_, at)| *at + REPEAT_SPAN);
        let shortage = self.last_shortage.filter(|(_, changes)| *changes != cluster.changes());
        let retry = self.crash_loops.next_due(self.now, &self.crash_looping());
        let mut due: Vec<Time> = proposed.into_iter().chain(retry).collect();
        due.extend(shortage.map(|(at, _)| at + PLAN_SPAN));
        let later = |at: &Time| *at > self.now;
        due.extend(self.rollouts.due(&self.assignment).filter(later));
        due.extend(self.ends_asked_at.map(|at| at + REPEAT_SPAN).filter(later));
        due.extend(self.preemptions(cluster).into_iter().map(|(_, at)| at).filter(later));
        due.extend(self.volumes.next_due().filter(later));
        due.extend(self.quotas.next_due().filter(later));
        due.extend(self.autoscalers.values().map(Autoscaler::due));
        due.extend(self.rejections.values().flatten().map(|(.., until)| *until).filter(later));
        // From then on instances start although the address of a running one is not known.
        due.extend(Some(self.began + SEEDS_SPAN_MAX).filter(later));
        due.extend(self.memory.values().map(|memory| memory.restart_at).filter(later));
        for (id, assigned) in self.assignment.instances() {
            due.extend(self.lost_at(cluster, id, assigned).filter(later));
            if let Some(memory) = self.memory.get(&id) {
                due.extend(memory.starting_until.filter(later));
                due.extend(memory.time_limit.filter(later));
                let unobeyed = memory
                    .last_order
                    .filter(|(kind, _)| self.next_order(cluster, id, assigned) == Some(*kind));
                // An order that is late and was not repeated waits for a change, not for time.
                due.extend(unobeyed.map(|(_, at)| at + REPEAT_SPAN).filter(later));
            }
        }
        due.into_iter().min().filter(|at| *at < Time::NEVER)
    }

    // Changes of the assignment.

    /// As [`Reconciler::change_bundle`], for one slot. Orders for it wait for the next proposal.
    fn change_slot(&mut self, id: SlotId) -> Option<&mut Slot> {
        self.assignment.slot(id)?;
        let sequence = self.next_version.sequence;
        self.memory_mut(id).last_decision = sequence;
        self.change_bundle(id.bundle).slots.get_mut(&id.number)
    }

    fn memory_mut(&mut self, id: SlotId) -> &mut SlotMemory {
        self.memory.entry(id).or_default()
    }

    fn set_phase(&mut self, id: SlotId, phase: Phase) {
        let since = self.highest_since.saturating_add(1);
        if let Some(Content::Assigned(assigned)) =
            self.change_slot(id).map(|slot| &mut slot.content)
        {
            assigned.phase = phase;
            if phase == Phase::HoldsGate {
                assigned.since = since;
                self.highest_since = since;
            }
        }
    }

    fn stop(&mut self, id: SlotId, reason: StopReason) {
        let assigned = self.assignment.slot(id).and_then(Slot::assigned).copied();
        if let Some(assigned) = assigned {
            self.publish(id, &assigned, Decision::Stopping(reason));
            self.set_phase(id, Phase::Stopping(reason));
        }
    }

    /// The next instance of the slot waits for `delay`.
    fn empty_slot(&mut self, id: SlotId, last_node: NodeKey, delay: Span) {
        let restart_at = self.now + delay;
        self.memory.insert(id, SlotMemory { restart_at, ..SlotMemory::default() });
        if let Some(slot) = self.change_slot(id) {
            slot.content = Content::Empty { last_node, delay };
        }
    }

    fn remove_slot(&mut self, id: SlotId) {
        self.memory.remove(&id);
        if self.assignment.slot(id).is_some() {
            self.change_bundle(id.bundle).slots.remove(&id.number);
        }
    }

    /// Whatever the caller changes is part of the next proposal.
    fn change_bundle(&mut self, bundle: BundleId) -> &mut BundleAssignment {
        let request = self.desired.get(&bundle).map_or(0, |desired| desired.request);
        (self.has_changed, self.replan) = (true, true);
        let new = || BundleAssignment { request, ..BundleAssignment::default() };
        self.assignment.bundles.entry(bundle).or_insert_with(new)
    }

    fn publish(&mut self, id: SlotId, assigned: &Assigned, decision: Decision) {
        let (bundle, instance) = (Some(id.bundle), Some(assigned.instance));
        self.decisions.events.push(DecisionEvent { bundle, instance, decision });
    }

    fn publish_about_bundle(&mut self, bundle: BundleId, decision: Decision) {
        let bundle = Some(bundle);
        self.decisions.events.push(DecisionEvent { bundle, instance: None, decision });
    }
}

/// The end of an instance that its node cannot report.
fn lost(assigned: &Assigned) -> Termination {
    let was_ready = assigned.phase == Phase::Running;
    Termination { cause: Cause::Lost, was_ready, daemon_away: true, lasted: Span::ZERO }
}

/// As many different rejections as an event holds: first one of each kind, then others.
fn distinct(rejections: Vec<(NodeKey, Rejection)>) -> Vec<(NodeKey, Rejection)> {
    let mut kinds = Vec::new();
    let (mut first, mut others): (Vec<_>, Vec<_>) = rejections.into_iter().partition(|(_, why)| {
        let is_new = !kinds.contains(&discriminant(why));
        kinds.extend(is_new.then(|| discriminant(why)));
        is_new
    });
    let known: BTreeSet<Rejection> = first.iter().map(|(_, why)| why.clone()).collect();
    others.retain(|(_, why)| !known.contains(why));
    first.append(&mut others);
    first.truncate(Decision::REJECTIONS_MAX);
    first
}

/// Bundles whose starts fail: when they are started again without standing in the way of others.
///
/// Of all bundles of a system that are in a crash loop one is started every five minutes, or sooner
/// if something changed that may help and is not its own doing.
#[derive(Clone, Debug)]
struct CrashLoops {
    /// When bundles may start again whose starts failed, but not often enough for a crash loop.
    starts_at: BTreeMap<BundleId, Time>,
    retrying: Option<BundleId>,
    /// When a bundle was last retried, or its crash loop began.
    last_retry: Time,
    not_before: Time,
    /// The next one after it is the next to be retried.
    last_retried: Option<BundleId>,
    /// Bundles that something changed for since their last start: they are worth an earlier retry.
    worth_retrying: BTreeSet<BundleId>,
    /// As in [`ClusterView::new_offers`].
    offers: Option<u64>,
}

const RETRY_SPAN: Span = Span::secs(300);

/// How soon after the last retry another is made because something changed.
const EARLY_RETRY_SPAN: Span = Span::secs(20);

/// How soon after the beginning of a crash loop anything is retried: its three starts were enough
/// for one minute.
const FIRST_RETRY_SPAN: Span = Span::secs(60);

impl CrashLoops {
    const fn new(now: Time) -> CrashLoops {
        CrashLoops {
            starts_at: BTreeMap::new(),
            retrying: None,
            last_retry: now,
            not_before: now,
            last_retried: None,
            worth_retrying: BTreeSet::new(),
            offers: None,
        }
    }

    fn starts_at(&self, bundle: BundleId) -> Time {
        self.starts_at.get(&bundle).copied().unwrap_or_default()
    }

    fn start_after(&mut self, bundle: BundleId, at: Time) {
        self.starts_at.insert(bundle, at);
    }

    /// A start failed of a bundle that is in a crash loop, since this failure if `is_new`.
    fn begin(&mut self, now: Time, bundle: BundleId, is_new: bool) {
        self.end(bundle);
        self.last_retry = now;
        if is_new {
            self.not_before = now + FIRST_RETRY_SPAN;
        }
    }

    fn end(&mut self, bundle: BundleId) {
        self.starts_at.remove(&bundle);
        self.worth_retrying.remove(&bundle);
        self.stop_retrying(bundle);
    }

    fn stop_retrying(&mut self, bundle: BundleId) {
        self.retrying.take_if(|retrying| *retrying == bundle);
    }

    /// Something changed that may help every bundle but `by`, whose own doing it is.
    fn note_change(&mut self, assignment: &Assignment, by: Option<BundleId>) {
        let looping = assignment.bundles.iter().filter(|(_, it)| it.is_crash_loop());
        let others = looping.map(|(bundle, _)| *bundle).filter(|bundle| Some(*bundle) != by);
        self.worth_retrying.extend(others);
    }

    fn note_offers(&mut self, assignment: &Assignment, offers: u64) {
        if self.offers.replace(offers) != Some(offers) {
            self.note_change(assignment, None);
        }
    }

    /// Chooses the bundle to retry now, if it is time for one.
    fn retry(&mut self, now: Time, looping: &BTreeSet<BundleId>) -> Option<BundleId> {
        self.worth_retrying.retain(|bundle| looping.contains(bundle));
        let waited = now.since(self.last_retry);
        if self.retrying.is_some() || waited < EARLY_RETRY_SPAN || now < self.not_before {
            return None;
        }
        let from = if waited >= RETRY_SPAN { looping } else { &self.worth_retrying };
        let next = from.iter().find(|bundle| Some(**bundle) > self.last_retried);
        let bundle = *next.or(from.first())?;
        (self.retrying, self.last_retried) = (Some(bundle), Some(bundle));
        self.last_retry = now;
        self.worth_retrying.remove(&bundle);
        Some(bundle)
    }

    fn next_due(&self, now: Time, looping: &BTreeSet<BundleId>) -> Option<Time> {
        let starts_at = self.starts_at.values().filter(|at| **at > now).min().copied();
        let retry_at = match self.worth_retrying.is_empty() {
            true => self.last_retry + RETRY_SPAN,
            false => (self.last_retry + EARLY_RETRY_SPAN).max(self.not_before),
        };
        let is_due = !looping.is_empty() && self.retrying.is_none();
        starts_at.into_iter().chain(is_due.then_some(retry_at)).min()
    }
}
