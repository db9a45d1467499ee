//! The replica controller, which keeps the desired number of instances running for each bundle. It
//! plans which instances to start, stop, move or restart. See [`plan`].

use std::cmp::Reverse;
use std::mem::{discriminant, take};

use conduct_model::{
    BundleId, InstanceId, NodeKey, Replica, Restart, SortedMap, SortedSet, Time, TimeSpan,
};

use super::interface::Controller;
use super::rollouts::restart_node;
use crate::assignment::{
    AssignedInstance, Assignment, BundleAssignment, DesiredBundle, DesiredState, Phase,
    Requirements, SlotContent, SlotId, StopReason,
};
use crate::cluster_view::{
    ClosedReason, ClusterView, InstanceState, Rejection, VolumeProblem, VolumeWait,
};
use crate::explain::Decision;
use crate::placement::{
    Moves, Neighbors, NewInstance, SpreadScorer, can_move, is_suitable, must_stay, place,
    place_volumes, rejection, rejections,
};
use crate::requests::Requests;
use crate::slots::Slots;
use crate::{identity, volume_access};

/// Minimum interval between placement retries while instances remain unplaced.
const REPLAN_INTERVAL: TimeSpan = TimeSpan::secs(1);

#[derive(Debug, Default)]
pub(crate) struct Replicas {
    moves: Moves,
    /// Number of unplaceable instances per bundle.
    missing: SortedMap<BundleId, u32>,
    /// The most recently published volume problem of each bundle, used to deduplicate events.
    volume_waits: SortedMap<BundleId, VolumeWait>,
    /// When the scheduler last failed to place some instances, and the value of
    /// [`ClusterView::changes`] at that time. `None` if all instances were placed.
    last_shortage: Option<(Time, u64)>,
}

impl Controller for Replicas {
    fn set_requests(&mut self, slots: &mut Slots, requests: &Requests) {
        slots.replan |= self.moves != requests.moves;
        self.moves.clone_from(&requests.moves);
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.missing.retain(|bundle, _| slots.desired.contains_key(bundle));
        stop_pending_in_crash_loop(slots);
        retry_crash_loop(slots, cluster);
        self.adjust_scale(slots, cluster);
        slots.has_changed |=
            identity::remove_surplus(cluster, &slots.desired, &mut slots.assignment);
        restart_outdated(slots, cluster);
    }

    fn next_due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        let shortage = self.last_shortage.filter(|(_, changes)| *changes != cluster.changes());
        let retry = slots.crash_loops.next_due(slots.now, &slots.crash_looping());
        let rejections = slots.obstacles.rejections.values().flatten().map(|(.., until)| *until);
        let delay = slots
            .next_deadline(rejections.chain(slots.memory.values().map(|memory| memory.restart_at)));
        [shortage.map(|(at, _)| at + REPLAN_INTERVAL), retry, delay].into_iter().flatten().min()
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        self.last_shortage.is_some() || !slots.crash_looping().is_empty()
    }
}

impl Replicas {
    pub(crate) fn new(assignment: &Assignment) -> Replicas {
        let missing = assignment.bundles.iter().filter(|(_, entry)| entry.missing > 0);
        let missing = missing.map(|(bundle, entry)| (*bundle, entry.missing)).collect();
        Replicas { missing, ..Replicas::default() }
    }

    fn adjust_scale(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let may_fit = self.last_shortage.is_some_and(|(at, changes)| {
            slots.now.since(at) >= REPLAN_INTERVAL && changes != cluster.changes()
        });
        if !take(&mut slots.replan) && !may_fit {
            return;
        }

        for rejections in slots.obstacles.rejections.values_mut() {
            rejections.retain(|(.., until)| *until > slots.now);
        }
        slots.obstacles.rejections.retain(|_, rejections| !rejections.is_empty());

        let plan = plan(
            cluster,
            &PlanInput {
                desired: &slots.desired,
                assignment: &slots.assignment,
                restrictions: &start_restrictions(slots),
                moves: &self.moves.clone().into_iter().chain(slots.spread_move).collect(),
                instance_id: &|slot| slots.new_instance_id(slot),
            },
        );

        let is_short = !plan.shortages.is_empty() || plan.waits_for_capacity;
        self.last_shortage = is_short.then(|| (slots.now, cluster.changes()));
        plan.clears.into_iter().for_each(|id| slots.remove_slot(id));
        plan.moves.into_iter().for_each(|(id, moving)| slots.set_moving(id, moving));
        plan.stops.into_iter().for_each(|(id, reason)| slots.stop(id, reason));
        for (id, instance, node) in plan.starts {
            slots.place(id, instance, node, plan.replicas.get(&id).copied());
        }

        self.publish_volume_waits(slots, plan.volume_waits);
        self.publish_shortages(slots, plan.shortages);
        slots.obstacles.missing_volumes = plan.creations;
        slots.obstacles.unplaced =
            self.missing.keys().chain(self.volume_waits.keys()).copied().collect();
    }

    fn publish_volume_waits(&mut self, slots: &mut Slots, waits: SortedMap<BundleId, VolumeWait>) {
        let before = std::mem::replace(&mut self.volume_waits, waits.clone());
        let is_resolved =
            |bundle: &&BundleId| !waits.contains_key(bundle) && !self.missing.contains_key(bundle);
        for bundle in before.keys().filter(is_resolved).copied().collect::<Vec<_>>() {
            slots.publish_bundle_event(bundle, Decision::AllPlaced);
        }
        for (bundle, wait) in
            waits.into_iter().filter(|(bundle, wait)| before.get(bundle) != Some(wait))
        {
            slots.publish_bundle_event(bundle, Decision::WaitsForVolume(wait));
        }
    }

    /// Publishes an event for each bundle whose number of unplaceable instances changed.
    fn publish_shortages(&mut self, slots: &mut Slots, shortages: SortedMap<BundleId, Shortage>) {
        let resolved = self.missing.keys().filter(|bundle| !shortages.contains_key(bundle));
        for bundle in resolved.copied().collect::<Vec<_>>() {
            self.set_missing(slots, bundle, 0);
            slots.publish_bundle_event(bundle, Decision::AllPlaced);
        }

        for (bundle, Shortage { missing, rejections }) in shortages {
            slots.crash_loops.stop_retrying(bundle);
            if self.set_missing(slots, bundle, missing) && !self.volume_waits.contains_key(&bundle)
            {
                let rejections = distinct_rejections(rejections);
                slots.publish_bundle_event(bundle, Decision::Unplaced { missing, rejections });
            }
        }
    }

    /// Records how many instances could not be scheduled, and returns whether the number changed.
    /// The number is also published to other nodes in the placement record, if that record has
    /// space.
    fn set_missing(&mut self, slots: &mut Slots, bundle: BundleId, missing: u32) -> bool {
        let before = match missing {
            0 => self.missing.remove(&bundle),
            _ => self.missing.insert(bundle, missing),
        };
        if before.unwrap_or(0) == missing {
            return false;
        }

        let is_known = slots.assignment.bundles.contains_key(&bundle);
        let taken = slots.assignment.size_in_slots();
        if is_known || taken + BundleAssignment::OVERHEAD_SLOTS <= Assignment::SLOTS_MAX {
            slots.bundle_mut(bundle).missing = missing;
        }
        true
    }
}

/// Stops the instances that a crash loop keeps from starting, to free their capacity and volumes.
fn stop_pending_in_crash_loop(slots: &mut Slots) {
    for bundle in slots.crash_looping() {
        let pending = slots.assignment.instances().filter(|(id, assigned)| {
            id.bundle == bundle
                && slots.is_backing_off(bundle)
                && !slots.may_have_started(*id, assigned)
        });
        for id in pending.map(|(id, _)| id).collect::<Vec<_>>() {
            slots.stop(id, StopReason::CrashLoop);
        }
    }
}

/// Retries one instance of one crash-looping bundle, if a retry is due.
fn retry_crash_loop(slots: &mut Slots, cluster: &ClusterView) {
    let looping = slots.crash_looping();
    let is_starting = slots.crash_loops.retrying.is_some_and(|bundle| {
        let assigned = slots.assignment.bundles.get(&bundle);
        let mut instances = assigned.into_iter().flat_map(BundleAssignment::instances);
        instances.any(|instance| instance.counts_toward_scale() && instance.phase != Phase::Running)
    });
    if !is_starting {
        slots.crash_loops.retrying = None;
    }

    slots.crash_loops.record_offers(&slots.assignment, cluster.new_offers());
    if let Some(bundle) = slots.crash_loops.retry(slots.now, &looping) {
        slots.replan = true;
        slots.publish_bundle_event(bundle, Decision::Retried);
    }
}

/// Restarts instances with stale secrets one at a time, and only while all instances of the bundle
/// are ready. A bad secret value therefore takes down at most one instance.
fn restart_outdated(slots: &mut Slots, cluster: &ClusterView) {
    // A deployment restarts the affected services itself, in dependency order and with rollback.
    if slots.assignment.is_applying() {
        return;
    }

    let next = slots.assignment.bundles.iter().filter_map(|(&bundle, assigned)| {
        if slots.restart_policy(bundle) == Restart::Never
            || assigned.failed_starts > 0
            || slots.obstacles.rejections.contains_key(&bundle)
        {
            return None;
        }

        let mut outdated = None;
        for (&number, slot) in &assigned.slots {
            if slot.content == SlotContent::Completed {
                continue;
            }
            let running = slot.assigned().filter(|instance| {
                instance.phase == Phase::Running
                    && !instance.moving
                    && cluster.is_reachable(&instance.node)
            })?;
            let reported = cluster.instance(&running.node, running.instance);
            if reported.filter(|instance| instance.state == InstanceState::Ready)?.is_outdated {
                outdated = outdated.or(Some(SlotId { bundle, number }));
            }
        }
        outdated
    });
    for id in next.collect::<Vec<_>>() {
        slots.stop(id, StopReason::Outdated);
    }
}

/// Collects the current restrictions on starting new instances.
fn start_restrictions(slots: &Slots) -> StartRestrictions {
    let mut restrictions = StartRestrictions::default();
    let waits = slots.memory.iter().filter(|(_, memory)| memory.restart_at > slots.now);
    restrictions.slots.extend(waits.map(|(id, _)| *id));
    restrictions.skipped.clone_from(&slots.skipped);
    restrictions.interrupted.extend(slots.interrupted.keys().copied());

    for (bundle, assigned) in &slots.assignment.bundles {
        if slots.is_backing_off(*bundle) {
            restrictions.starts_max.insert(*bundle, 0);
        } else if assigned.failed_starts > 0 {
            restrictions.starts_max.insert(*bundle, 1);
        }
    }

    for (bundle, rejections) in &slots.obstacles.rejections {
        let rejections = rejections.iter().map(|(node, reason, _)| (*node, reason.clone()));
        restrictions.rejections.insert(*bundle, rejections.collect());
    }
    restrictions
}

/// Selects the reasons that a placement failure event gives for why nodes were unsuitable. If there
/// are too many to list, prefers one reason of each kind.
fn distinct_rejections(rejections: Vec<(NodeKey, Rejection)>) -> Vec<(NodeKey, Rejection)> {
    let mut kinds = Vec::new();
    let (mut first, mut others): (Vec<_>, Vec<_>) =
        rejections.into_iter().partition(|(_, reason)| {
            let is_new = !kinds.contains(&discriminant(reason));
            kinds.extend(is_new.then(|| discriminant(reason)));
            is_new
        });
    let known: SortedSet<Rejection> = first.iter().map(|(_, reason)| reason.clone()).collect();
    others.retain(|(_, reason)| !known.contains(reason));
    first.append(&mut others);
    first.truncate(Decision::REJECTIONS_MAX);
    first
}

/// The inputs from which [`plan`] decides which instances to start, stop and move. The cluster view
/// is passed separately.
pub(crate) struct PlanInput<'a> {
    pub(crate) desired: &'a DesiredState,
    pub(crate) assignment: &'a Assignment,
    pub(crate) restrictions: &'a StartRestrictions,
    pub(crate) moves: &'a Moves,
    /// Generates the ID of a new instance for the given slot.
    pub(crate) instance_id: &'a dyn Fn(SlotId) -> InstanceId,
}

impl PlanInput<'_> {
    fn neighbors(
        &self,
        bundle: BundleId,
        planned: impl Iterator<Item = (BundleId, NodeKey)>,
    ) -> Neighbors {
        Neighbors::of(self.desired, self.assignment, bundle, planned)
    }
}

/// Temporary restrictions on starting new instances.
#[derive(Clone, Debug, Default)]
pub(crate) struct StartRestrictions {
    /// Slots that are waiting for their restart delay.
    pub(crate) slots: SortedSet<SlotId>,
    /// Maximum number of concurrently starting instances for each bundle with failed starts.
    pub(crate) starts_max: SortedMap<BundleId, usize>,
    /// Bundles that get their volumes back before any other. See [`Slots::interrupted`].
    pub(crate) interrupted: SortedSet<BundleId>,
    /// See [`Slots::skipped`].
    pub(crate) skipped: SortedSet<BundleId>,
    /// Nodes that recently rejected each bundle, with the reason.
    pub(crate) rejections: SortedMap<BundleId, Vec<(NodeKey, Rejection)>>,
}

/// A set of changes to apply to the assignment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Plan {
    /// Unused slots to remove.
    pub(crate) clears: Vec<SlotId>,
    /// Instances to mark or unmark as moving to another node ([`AssignedInstance::moving`]).
    pub(crate) moves: Vec<(SlotId, bool)>,
    pub(crate) stops: Vec<(SlotId, StopReason)>,
    pub(crate) starts: Vec<(SlotId, InstanceId, NodeKey)>,
    /// The identities of the instances in `starts`.
    pub(crate) replicas: SortedMap<SlotId, Replica>,
    /// Bundles whose lost instance is waiting for some of its volumes, and keeps the others meanwhile.
    pub(crate) returning_writers: SortedSet<BundleId>,
    /// Bundles whose volumes must be created first, with the node chosen for each.
    pub(crate) creations: Vec<(BundleId, NodeKey)>,
    pub(crate) shortages: SortedMap<BundleId, Shortage>,
    /// Whether an instance remains on a draining node until another node has capacity.
    pub(crate) waits_for_capacity: bool,
    /// Bundles that should run but are blocked by a persistent volume problem.
    pub(crate) volume_waits: SortedMap<BundleId, VolumeWait>,
}

/// Instances of one bundle that cannot be placed on any node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shortage {
    pub(crate) missing: u32,
    /// For each node, the first reason that it cannot run the instances.
    pub(crate) rejections: Vec<(NodeKey, Rejection)>,
}

/// Computes the changes needed to reach the desired state, and reserves capacity for the new
/// instances.
pub(crate) fn plan(cluster: &mut ClusterView, input: &PlanInput<'_>) -> Plan {
    let mut plan = Plan::default();
    let mut missing = Vec::new();
    let mut over_limit = Vec::new();
    let mut moving = Vec::new();
    for (bundle, desired) in input.desired {
        let tally = Tally::reconcile(cluster, input, *bundle, desired, &mut plan);
        let wait = volume_access::check(cluster, input.assignment, &desired.requirements);
        let wait = wait.filter(|wait| desired.scale > 0 && wait.problem.is_persistent());
        plan.volume_waits.extend(wait.map(|wait| (*bundle, wait)));
        let assigned = input.assignment.bundles.get(bundle);
        let fails = assigned.is_some_and(|entry| entry.failed_starts > 0);
        // Place healthy bundles first, and give each bundle one instance before any gets a second.
        // The replacement of a lost writer must get its volumes back.
        let is_writer = |slot| {
            !desired.requirements.volumes.is_empty() && input.assignment.slot(slot).is_some()
        };
        let was_interrupted = input.restrictions.interrupted.contains(bundle);
        missing.extend(tally.free_slots(input).map(|slot| {
            let priority = Reverse(is_writer(slot).then_some(was_interrupted));
            (fails, priority, slot.number, slot.bundle)
        }));
        over_limit.extend(tally.count_over_limit(input).map(|count| (*bundle, count)));
        moving.extend((!tally.moving.is_empty()).then_some(tally));
    }
    stop_unloaded(input, &mut plan);

    missing.sort_unstable();
    let taken = input.assignment.size_in_slots() - plan.clears.len();
    let mut budget = SlotBudget {
        remaining: Assignment::SLOTS_MAX.saturating_sub(taken),
        charged_bundles: SortedSet::new(),
    };
    for (.., number, bundle) in missing {
        fill_slot(cluster, input, SlotId { bundle, number }, &mut budget, &mut plan);
    }

    for (bundle, count) in over_limit {
        if let Some(shortage) = plan.shortages.get_mut(&bundle) {
            shortage.missing = shortage.missing.saturating_add(count);
        }
    }
    for tally in moving {
        tally.finish_moves(cluster, input, &mut plan);
    }
    plan
}

/// Selects a node for one missing instance. Skips the search if it has already failed for another
/// instance of the same bundle.
fn fill_slot(
    cluster: &mut ClusterView,
    input: &PlanInput<'_>,
    slot: SlotId,
    budget: &mut SlotBudget,
    plan: &mut Plan,
) {
    if let Some(shortage) = plan.shortages.get_mut(&slot.bundle) {
        shortage.missing += 1;
        return;
    }

    let planned = plan.starts.iter().map(|(id, _, node)| (id.bundle, *node));
    let neighbors = input.neighbors(slot.bundle, planned.chain(plan.creations.iter().copied()));
    let mut new = new_instance(cluster, input, slot, &neighbors);

    let service = new.requirements.service();
    let planned = plan
        .replicas
        .iter()
        .filter(|(id, _)| input.desired[&id.bundle].requirements.service() == service);
    let planned = planned.map(|(_, replica)| replica.number).collect();
    let candidates =
        identity::candidates(cluster, input.desired, input.assignment, slot, &planned, &plan.moves);
    if let Some(candidates) = &candidates {
        let Some(first) = candidates.first() else { return };
        new.volume_node = new.volume_node.or(first.volume_node);
        new.target = first.container_node.filter(|node| !new.avoid.contains(node)).or(new.target);
    }

    preempt_failing_writers(cluster, input, &new, plan);
    if let Some(wait) = volume_wait(cluster, input, new.requirements, plan) {
        if !wait.problem.is_persistent() && input.assignment.slot(slot).is_some() {
            plan.returning_writers.insert(slot.bundle);
        }
        return wait_for_volume(cluster, input, &new, wait, plan);
    }

    let rejections = match place(cluster, &new) {
        Some(node) if budget.take(input.assignment, slot) => {
            let instance = (input.instance_id)(slot);
            cluster.reserve(node, instance, slot.bundle, new.requirements.resources);
            plan.starts.push((slot, instance, node));
            let replica = candidates.and_then(|all| {
                identity::assign(input.assignment, &all, slot.bundle, instance, node)
            });
            plan.replicas.extend(replica.map(|replica| (slot, replica)));
            return;
        }
        Some(_) => cluster.nodes().map(|node| (node.key, Rejection::SystemFull)).collect(),
        None => rejections(cluster, &new),
    };
    let shortage = Shortage { missing: 1, rejections };
    plan.shortages.insert(slot.bundle, shortage);
}

/// Stops failing instances that hold the volumes of `new` while they wait for the start gate, if
/// nothing else keeps `new` from starting. They are last in line, so that wait can take minutes.
fn preempt_failing_writers(
    cluster: &ClusterView,
    input: &PlanInput<'_>,
    new: &NewInstance<'_>,
    plan: &mut Plan,
) {
    let wait = volume_wait(cluster, input, new.requirements, plan);
    if !wait.is_some_and(|wait| matches!(wait.problem, VolumeProblem::InUse { .. }))
        || input.assignment.is_failing(new.slot)
    {
        return;
    }

    let writers = Vec::from_iter(input.assignment.instances().filter(|(id, assigned)| {
        let other = input.desired.get(&id.bundle).map(|other| &other.requirements);
        other.is_some_and(|other| new.requirements.conflicting_volume(other).is_some())
            && !assigned.is_stopping()
            && plan.stops.iter().all(|(stopped, _)| stopped != id)
    }));
    let can_yield = writers.iter().all(|(id, assigned)| {
        id.bundle != new.slot.bundle
            && assigned.phase == Phase::Pending
            && input.assignment.is_failing(*id)
    });
    if can_yield && place(cluster, new).is_some() {
        plan.stops.extend(writers.iter().map(|(id, _)| (*id, StopReason::Preempted)));
    }
}

fn volume_wait(
    cluster: &ClusterView,
    input: &PlanInput<'_>,
    requirements: &Requirements,
    plan: &Plan,
) -> Option<VolumeWait> {
    let is_stopped = |id| plan.stops.iter().any(|(stopped, _)| *stopped == id);
    let assigned = volume_access::possible_writers(input.desired, input.assignment, requirements);
    let assigned =
        assigned.map(|(id, instance)| (id.bundle, instance.is_stopping() || is_stopped(id)));
    let others = assigned.chain(plan.starts.iter().map(|(id, ..)| (id.bundle, false)));
    let others = others.chain(plan.returning_writers.iter().map(|bundle| (*bundle, true)));
    let system = (input.desired, input.assignment);
    volume_access::check(cluster, input.assignment, requirements)
        .or_else(|| volume_access::check_replication_change(cluster, system, requirements))
        .or_else(|| volume_access::check_writer_conflict(input.desired, requirements, others))
}

/// Handles an instance whose volumes are not ready. Plans to create the missing volumes, or records
/// why the instance cannot start.
fn wait_for_volume(
    cluster: &ClusterView,
    input: &PlanInput<'_>,
    new: &NewInstance<'_>,
    wait: VolumeWait,
    plan: &mut Plan,
) {
    let bundle = new.slot.bundle;
    let PlanInput { desired, assignment, .. } = input;
    let sizes = volume_access::volumes_to_create(desired, assignment, new.requirements);
    let is_planned = |(other, _): &(BundleId, NodeKey)| {
        sizes.keys().any(|name| desired[other].requirements.volume(name).is_some())
    };

    let rejections = if wait.problem.is_persistent() {
        plan.volume_waits.insert(bundle, wait);
        Vec::new()
    } else if wait.problem != VolumeProblem::NotCreated || plan.creations.iter().any(is_planned) {
        return;
    } else if assignment.volumes.len() + sizes.len() > Assignment::VOLUMES_MAX {
        cluster.nodes().map(|node| (node.key, Rejection::TooManyVolumes)).collect()
    } else {
        match place_volumes(
            cluster,
            (desired, assignment),
            &sizes,
            (new.volume_node, new.rejected_by),
            &plan.creations,
        ) {
            Ok(node) => return plan.creations.push((bundle, node)),
            Err(rejections) => rejections,
        }
    };
    plan.shortages.insert(bundle, Shortage { missing: 1, rejections });
}

/// Number of consecutive early exits after which the instance is tried on another node.
pub(super) const EARLY_EXITS_MAX: u32 = 3;

fn new_instance<'a>(
    cluster: &ClusterView,
    input: &PlanInput<'a>,
    slot: SlotId,
    neighbors: &'a Neighbors,
) -> NewInstance<'a> {
    let desired = &input.desired[&slot.bundle];
    let assigned = input.assignment.bundles.get(&slot.bundle);
    let failed_on = assigned.map_or(&[][..], |entry| &entry.failed_on);
    let known = input.assignment.slot(slot);
    let (prefer, avoid) = match known.map(|known| (&known.content, known.early_exits)) {
        Some((SlotContent::Empty { last_node, .. }, EARLY_EXITS_MAX..)) => {
            (None, std::slice::from_ref(last_node))
        }
        Some((SlotContent::Empty { last_node, .. }, _)) => (Some(*last_node), failed_on),
        _ => (None, failed_on),
    };

    let rejected_by = input.restrictions.rejections.get(&slot.bundle);
    let moving = assigned.into_iter().flat_map(BundleAssignment::instances);
    let mut moving = moving.filter(|instance| instance.moving && !instance.is_stopping());
    let target = moving.find_map(|instance| input.moves.get(&instance.instance).copied());

    NewInstance {
        slot,
        requirements: &desired.requirements,
        affinity: desired.affinity,
        volume_node: volume_access::node_of(cluster, input.assignment, &desired.requirements),
        // An instance with node-local files restarts on the same node as its predecessor.
        target: restart_node(input.assignment, slot.bundle)
            .or(prefer.filter(|_| !desired.requirements.can_overlap))
            .or(target.filter(|_| prefer.is_none()))
            .filter(|node| !avoid.contains(node)),
        prefer,
        neighbors,
        avoid,
        rejected_by: rejected_by.map_or(&[], Vec::as_slice),
    }
}

/// Tracks how many more instance slots fit within an assignment's size limit.
struct SlotBudget {
    remaining: usize,
    /// Bundles whose fixed overhead has already been deducted from `remaining`. The placement
    /// record needs this space once per bundle, regardless of the number of instances.
    charged_bundles: SortedSet<BundleId>,
}

impl SlotBudget {
    fn take(&mut self, assignment: &Assignment, slot: SlotId) -> bool {
        if assignment.slot(slot).is_some() {
            return true;
        }
        let is_known = assignment.bundles.contains_key(&slot.bundle);
        let needed = if is_known || self.charged_bundles.contains(&slot.bundle) {
            1
        } else {
            1 + BundleAssignment::OVERHEAD_SLOTS
        };
        let fits = needed <= self.remaining;
        if fits {
            self.remaining -= needed;
            self.charged_bundles.insert(slot.bundle);
        }
        fits
    }
}

/// The slots of one bundle, grouped by state.
struct Tally {
    bundle: BundleId,
    /// Number of instances that should run: the desired count minus the completed instances,
    /// limited by the bundle's quota.
    wanted: usize,
    counted: Vec<(SlotId, AssignedInstance)>,
    moving: Vec<(SlotId, AssignedInstance)>,
    /// Number of stopping instances. They count as replicas until they exit, so that the desired
    /// replica count is never exceeded.
    stopping: usize,
    empty: Vec<SlotId>,
    /// Number of missing instances, including those whose restart is delayed by a backoff.
    missing: usize,
}

impl Tally {
    /// Counts a bundle's slots and plans the necessary stops and moves.
    fn reconcile(
        cluster: &ClusterView,
        input: &PlanInput<'_>,
        bundle: BundleId,
        desired: &DesiredBundle,
        plan: &mut Plan,
    ) -> Tally {
        let mut tally = Tally::count(input.assignment, bundle, desired);
        tally.release_external_volumes(cluster, desired, plan);
        tally.leave_drained_nodes(cluster, desired, plan);
        tally.cancel_obsolete_moves(cluster, input, plan);
        tally.start_requested_move(cluster, input, desired, plan);
        tally.stop_surplus(cluster, input, desired, plan);
        tally.missing = tally.wanted.saturating_sub(tally.counted.len() + tally.stopping);
        let kept = tally.missing.min(tally.empty.len());
        plan.clears.extend(tally.empty.drain(kept..));
        tally
    }

    fn count(assignment: &Assignment, bundle: BundleId, desired: &DesiredBundle) -> Tally {
        let mut tally = Tally {
            bundle,
            wanted: desired.scale as usize,
            counted: Vec::new(),
            moving: Vec::new(),
            stopping: 0,
            empty: Vec::new(),
            missing: 0,
        };

        let slots = assignment.bundles.get(&bundle).into_iter().flat_map(|entry| &entry.slots);
        for (number, slot) in slots {
            let id = SlotId { bundle, number: *number };
            match &slot.content {
                SlotContent::Empty { .. } => tally.empty.push(id),
                SlotContent::Completed => tally.wanted = tally.wanted.saturating_sub(1),
                SlotContent::Assigned(assigned) if assigned.moving && assigned.is_stopping() => {}
                SlotContent::Assigned(assigned) if assigned.is_stopping() => tally.stopping += 1,
                SlotContent::Assigned(assigned) if assigned.moving => {
                    tally.moving.push((id, *assigned));
                }
                SlotContent::Assigned(assigned) => tally.counted.push((id, *assigned)),
            }
        }

        if let Some(quota) = &assignment.quota {
            tally.wanted = tally.wanted.min(quota.granted.instances_of(&bundle) as usize);
        }
        tally
    }

    fn release_external_volumes(
        &mut self,
        cluster: &ClusterView,
        desired: &DesiredBundle,
        plan: &mut Plan,
    ) {
        let requirements = &desired.requirements;
        let must_stop = |(_, assigned): &mut (SlotId, AssignedInstance)| {
            // Stopping a job would run it twice.
            (requirements.restart != Restart::Never || assigned.phase == Phase::Pending)
                && volume_access::must_release(cluster, requirements, assigned.node)
        };
        for (id, _) in self.counted.extract_if(.., must_stop) {
            plan.stops.push((id, StopReason::VolumeChanges));
            self.stopping += 1;
        }
    }

    fn leave_drained_nodes(
        &mut self,
        cluster: &ClusterView,
        desired: &DesiredBundle,
        plan: &mut Plan,
    ) {
        for (id, assigned) in take(&mut self.counted) {
            match assigned.phase {
                _ if !cluster.is_draining(&assigned.node) => self.counted.push((id, assigned)),
                // The instance keeps the start gate until it signals readiness or fails.
                Phase::HoldsGate | Phase::Overdue => self.counted.push((id, assigned)),
                // Moving a job would run it twice.
                Phase::Running if desired.requirements.restart == Restart::Never => {
                    self.counted.push((id, assigned));
                }
                Phase::Running if !desired.requirements.exclusive => {
                    plan.moves.push((id, true));
                    self.moving.push((id, assigned));
                }
                Phase::Running | Phase::Pending if must_stay(cluster, id, &assigned, desired) => {
                    plan.waits_for_capacity |= desired.requirements.volumes.is_empty();
                    self.counted.push((id, assigned));
                }
                // An exclusive instance must stop before its replacement starts, and a pending one
                // can be stopped at no cost.
                Phase::Running | Phase::Pending | Phase::Stopping(_) => {
                    plan.stops.push((id, StopReason::Moved));
                    self.stopping += 1;
                }
            }
        }
    }

    /// Starts one requested instance move if the bundle is otherwise stable. The next planning pass
    /// places the replacement instance on the target node.
    fn start_requested_move(
        &self,
        cluster: &ClusterView,
        input: &PlanInput<'_>,
        desired: &DesiredBundle,
        plan: &mut Plan,
    ) {
        if !self.moving.is_empty()
            || self.count_unstarted() > 0
            || self.counted.len() != self.wanted
        {
            return;
        }

        let next = self.counted.iter().find(|(id, assigned)| {
            let target = input.moves.get(&assigned.instance).and_then(|key| cluster.node(key));
            let fits =
                |node| rejection(cluster, node, &NewInstance::first(id.bundle, desired)).is_none();
            target.is_some_and(fits) && can_move(input.assignment, assigned, desired)
        });
        plan.moves.extend(next.map(|(id, _)| (*id, true)));
    }

    /// Cancels instance moves that are no longer needed, unless the replacement instance is already
    /// starting.
    fn cancel_obsolete_moves(
        &mut self,
        cluster: &ClusterView,
        input: &PlanInput<'_>,
        plan: &mut Plan,
    ) {
        for (id, assigned) in take(&mut self.moving) {
            let started = self.counted.iter().filter(|(_, other)| other.phase != Phase::Pending);
            let fits = started.count() + self.stopping < self.wanted;
            if fits
                && !cluster.is_draining(&assigned.node)
                && !input.moves.contains_key(&assigned.instance)
            {
                plan.moves.push((id, false));
                self.counted.push((id, assigned));
            } else {
                self.moving.push((id, assigned));
            }
        }
    }

    /// Stops surplus instances. Pending or unready instances stop first, then those on an
    /// unresponsive or ineligible node, then those on the most crowded node, then the newest.
    ///
    /// In a project, instances whose replacement exists stop before the others, and among the others
    /// the highest replica number counts instead of crowding. A replica that runs twice, because its
    /// node has returned, always loses one instance.
    ///
    /// Crowding counts the instances of all releases of the service. During a rollout, each new
    /// instance makes its node more crowded, so an old instance on that node stops next.
    fn stop_surplus(
        &mut self,
        cluster: &ClusterView,
        input: &PlanInput<'_>,
        desired: &DesiredBundle,
        plan: &mut Plan,
    ) {
        let is_restarting = input
            .assignment
            .active_rollouts()
            .any(|rollout| rollout.is_restart() && rollout.new == self.bundle);
        let mut numbers = SortedSet::new();
        let replicas = self.counted.iter().filter_map(|(_, assigned)| assigned.replica);
        let mut duplicates: SortedSet<u32> = replicas
            .map(|replica| replica.number)
            .filter(|number| !is_restarting && !numbers.insert(*number))
            .collect();
        if self.counted.len() <= self.wanted && duplicates.is_empty() {
            return;
        }

        let new = NewInstance::first(self.bundle, desired);
        let mut neighbors = input.neighbors(self.bundle, std::iter::empty());
        for (node, count) in take(&mut neighbors.releases) {
            *neighbors.replicas.entry(node).or_default() += count;
        }

        let service = desired.requirements.service().unwrap_or_default();
        let replaced: SortedMap<u32, bool> = input
            .assignment
            .replicas_of(input.desired, service)
            .filter(|(id, other, _)| id.bundle != self.bundle && !other.is_stopping())
            .map(|(_, other, replica)| (replica.number, cluster.is_ready(other)))
            .collect();

        while self.counted.len() > self.wanted || !duplicates.is_empty() {
            let scorer = SpreadScorer::new(cluster, new.requirements, &neighbors);
            let ranks = self.counted.iter().enumerate().map(|(index, (id, assigned))| {
                // The order is irrelevant when all instances must stop.
                let node = cluster.node(&assigned.node).filter(|_| self.wanted > 0);
                let number = assigned.replica.map_or(0, |replica| replica.number);
                // The older of two instances of a replica has the data.
                let scored = node.filter(|_| !desired.requirements.has_anonymous_volumes);
                (
                    duplicates.contains(&number),
                    assigned.phase == Phase::Pending,
                    !cluster.may_be_serving(assigned),
                    !cluster.is_ready(assigned),
                    node.map(|node| !is_suitable(cluster, node, &new)),
                    replaced.get(&number),
                    number,
                    scored.map(|node| scorer.score(node)),
                    assigned.since,
                    id.number,
                    index,
                )
            });
            let Some((.., index)) = ranks.max() else { return };
            let (id, assigned) = self.counted.swap_remove(index);
            neighbors.remove_replica(assigned.node);
            duplicates.remove(&assigned.replica.map_or(0, |replica| replica.number));
            plan.stops.push((id, StopReason::ScaledDown));
            self.stopping += 1;
        }
    }

    /// Returns a slot for each missing instance. A slot is a numbered position that holds one
    /// replica. Existing empty slots are used first, then new ones with the lowest unused numbers.
    fn free_slots(&self, input: &PlanInput<'_>) -> impl Iterator<Item = SlotId> {
        let bundle = self.bundle;
        let restrictions = input.restrictions;
        let assigned = input.assignment.bundles.get(&bundle);
        let at_most = match restrictions.starts_max.get(&bundle) {
            Some(starts_max) => starts_max.saturating_sub(self.count_unstarted()),
            None => self.missing.min(Assignment::SLOTS_MAX),
        };
        let is_new =
            move |number: &u32| assigned.is_none_or(|entry| !entry.slots.contains_key(number));
        let new = (0..).filter(is_new);
        let new = new.map(move |number| SlotId { bundle, number });
        let slots = self.empty.clone().into_iter().chain(new).take(self.missing);
        slots.filter(|slot| !restrictions.slots.contains(slot)).take(at_most)
    }

    /// Returns how many instances cannot be added because the project would exceed
    /// [`Assignment::SLOTS_MAX`].
    fn count_over_limit(&self, input: &PlanInput<'_>) -> Option<u32> {
        let beyond = self.missing.checked_sub(Assignment::SLOTS_MAX)?;
        let is_held = input.restrictions.starts_max.contains_key(&self.bundle);
        u32::try_from(beyond).ok().filter(|_| !is_held)
    }

    /// Stops each instance that is being moved once its replacement is ready. On a force-drained
    /// node, also stops instances for which no replacement can start.
    fn finish_moves(mut self, cluster: &ClusterView, input: &PlanInput<'_>, plan: &mut Plan) {
        let assigned = input.assignment.bundles.get(&self.bundle);
        let shortage = plan.shortages.get(&self.bundle);
        let unplaced = shortage.map_or(0, |shortage| shortage.missing as usize);
        let awaited = if assigned.is_some_and(BundleAssignment::is_crash_loop) {
            0
        } else {
            self.missing.saturating_sub(unplaced)
        };
        let running = self.counted.len() - self.count_unstarted();
        let needed = self.wanted.saturating_sub(running);
        let coming = self.count_unstarted() + awaited;

        let must_stop = |instance: &AssignedInstance| {
            cluster.closed_reason(&instance.node) == Some(ClosedReason::Emptying)
        };
        self.moving.sort_unstable_by_key(|(id, instance)| {
            (must_stop(instance), instance.since, id.number)
        });
        for (index, (id, assigned)) in self.moving.iter().enumerate() {
            if index >= needed || must_stop(assigned) && index >= coming {
                plan.stops.push((*id, StopReason::Moved));
            }
        }
    }

    fn count_unstarted(&self) -> usize {
        let counted = self.counted.iter();
        counted.filter(|(_, assigned)| assigned.phase != Phase::Running).count()
    }
}

/// Stops the instances of unloaded bundles. For a skipped bundle, stops only those that are not ready.
fn stop_unloaded(input: &PlanInput<'_>, plan: &mut Plan) {
    let slots = input.assignment.slots();
    for (id, slot) in slots.filter(|(id, _)| !input.desired.contains_key(&id.bundle)) {
        let is_skipped = input.restrictions.skipped.contains(&id.bundle);
        match &slot.content {
            SlotContent::Assigned(assigned)
                if assigned.is_stopping() || is_skipped && assigned.phase == Phase::Running => {}
            SlotContent::Assigned(_) => plan.stops.push((id, StopReason::Unloaded)),
            _ if is_skipped => {}
            SlotContent::Empty { .. } | SlotContent::Completed => plan.clears.push(id),
        }
    }
}
