//! The replica controller, which keeps the desired number of instances running for each spec. It
//! plans which instances to start, stop, move or restart. See [`plan`].

use std::cmp::Reverse;
use std::mem::{discriminant, take};

use conduct_model::{
    InstanceId, NodeKey, Replica, Restart, SortedMap, SortedSet, SpecId, Time, TimeSpan,
};

use super::interface::Controller;
use super::rollouts::restart_node;
use crate::assignment::{
    AssignedInstance, Assignment, DesiredSpec, Phase, Requirements, SlotContent, SlotId,
    SpecAssignment, StopReason,
};
use crate::cluster_view::{
    ClosedReason, ClusterView, InstanceState, Rejection, VolumeProblem, VolumeWait,
};
use crate::explain::Decision;
use crate::placement::{
    Neighbors, NewInstance, SpreadScorer, can_move, is_suitable, must_stay, place, place_volumes,
    rejection, rejections,
};
use crate::slots::Slots;
use crate::{identity, volume_access};

/// Minimum interval between placement retries while instances remain unplaced.
const REPLAN_INTERVAL: TimeSpan = TimeSpan::secs(1);

#[derive(Debug, Default)]
pub(crate) struct Replicas {
    /// Number of unplaceable instances per spec.
    missing: SortedMap<SpecId, u32>,
    /// The most recently published volume problem of each spec, used to deduplicate events.
    volume_waits: SortedMap<SpecId, VolumeWait>,
    /// When the scheduler last failed to place some instances, and the value of
    /// [`ClusterView::changes`] at that time. `None` if all instances were placed.
    last_shortage: Option<(Time, u64)>,
}

impl Controller for Replicas {
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.missing.retain(|spec, _| slots.desired.contains_key(spec));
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
        let missing = assignment.specs.iter().filter(|(_, entry)| entry.missing > 0);
        let missing = missing.map(|(spec, entry)| (*spec, entry.missing)).collect();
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

        let plan = plan(cluster, slots);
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
    }

    fn publish_volume_waits(&mut self, slots: &mut Slots, waits: SortedMap<SpecId, VolumeWait>) {
        let before = std::mem::replace(&mut self.volume_waits, waits.clone());
        let is_resolved =
            |spec: &&SpecId| !waits.contains_key(spec) && !self.missing.contains_key(spec);
        for spec in before.keys().filter(is_resolved).copied().collect::<Vec<_>>() {
            slots.publish_spec_event(spec, Decision::AllPlaced);
        }
        for (spec, wait) in waits.into_iter().filter(|(spec, wait)| before.get(spec) != Some(wait))
        {
            slots.publish_spec_event(spec, Decision::WaitsForVolume(wait));
        }
    }

    /// Publishes an event for each spec whose number of unplaceable instances changed.
    fn publish_shortages(&mut self, slots: &mut Slots, shortages: SortedMap<SpecId, Shortage>) {
        let resolved = self.missing.keys().filter(|spec| !shortages.contains_key(spec));
        for spec in resolved.copied().collect::<Vec<_>>() {
            self.set_missing(slots, spec, 0);
            slots.publish_spec_event(spec, Decision::AllPlaced);
        }

        for (spec, Shortage { missing, rejections }) in shortages {
            slots.crash_loops.stop_retrying(spec);
            if self.set_missing(slots, spec, missing) && !self.volume_waits.contains_key(&spec) {
                let rejections = distinct_rejections(rejections);
                slots.publish_spec_event(spec, Decision::Unplaced { missing, rejections });
            }
        }
    }

    /// Records how many instances could not be scheduled, and returns whether the number changed.
    /// The number is also published to other nodes in the assignment, if that record has space.
    fn set_missing(&mut self, slots: &mut Slots, spec: SpecId, missing: u32) -> bool {
        let before = match missing {
            0 => self.missing.remove(&spec),
            _ => self.missing.insert(spec, missing),
        };
        if before.unwrap_or(0) == missing {
            return false;
        }

        let is_known = slots.assignment.specs.contains_key(&spec);
        let taken = slots.assignment.size_in_slots();
        if is_known || taken + SpecAssignment::OVERHEAD_SLOTS <= Assignment::SLOTS_MAX {
            slots.spec_mut(spec).missing = missing;
        }
        true
    }
}

/// Stops the instances that a crash loop keeps from starting, to free their capacity and volumes.
fn stop_pending_in_crash_loop(slots: &mut Slots) {
    for spec in slots.crash_looping() {
        let pending = slots.assignment.instances().filter(|(id, assigned)| {
            id.spec == spec && slots.is_backing_off(spec) && !slots.may_have_started(*id, assigned)
        });
        for id in pending.map(|(id, _)| id).collect::<Vec<_>>() {
            slots.stop(id, StopReason::CrashLoop);
        }
    }
}

/// Retries one instance of one crash-looping spec, if a retry is due.
fn retry_crash_loop(slots: &mut Slots, cluster: &ClusterView) {
    let looping = slots.crash_looping();
    let is_starting = slots.crash_loops.retrying.is_some_and(|spec| {
        let assigned = slots.assignment.specs.get(&spec);
        let mut instances = assigned.into_iter().flat_map(SpecAssignment::instances);
        instances.any(|instance| instance.counts_toward_scale() && instance.phase != Phase::Running)
    });
    if !is_starting {
        slots.crash_loops.retrying = None;
    }

    slots.crash_loops.record_offers(&slots.assignment, cluster.new_offers());
    if let Some(spec) = slots.crash_loops.retry(slots.now, &looping) {
        slots.replan = true;
        slots.publish_spec_event(spec, Decision::Retried);
    }
}

/// Restarts instances with stale secrets one at a time, and only while all instances of the spec
/// are ready. A bad secret value therefore takes down at most one instance.
fn restart_outdated(slots: &mut Slots, cluster: &ClusterView) {
    // A deployment restarts the affected services itself, in dependency order and with rollback.
    if slots.assignment.is_applying() {
        return;
    }

    let next = slots.assignment.specs.iter().filter_map(|(&spec, assigned)| {
        if slots.restart_policy(spec) == Restart::Never
            || assigned.failed_starts > 0
            || slots.obstacles.rejections.contains_key(&spec)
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
                outdated = outdated.or(Some(SlotId { spec, number }));
            }
        }
        outdated
    });
    for id in next.collect::<Vec<_>>() {
        slots.stop(id, StopReason::Outdated);
    }
}

/// Returns how many instances of a spec with failed starts may be starting at the same time.
fn starts_max(slots: &Slots, spec: SpecId) -> Option<usize> {
    if slots.is_backing_off(spec) {
        return Some(0);
    }
    (slots.assignment.specs.get(&spec)?.failed_starts > 0).then_some(1)
}

/// Returns the node that `instance` should move to, if any.
fn move_target(slots: &Slots, instance: InstanceId) -> Option<NodeKey> {
    slots.spread_move.and_then(|(moved, target)| (moved == instance).then_some(target))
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
    /// Specs whose lost instance is waiting for some of its volumes, and keeps the others
    /// meanwhile.
    pub(crate) returning_writers: SortedSet<SpecId>,
    /// Specs whose volumes must be created first, with the node chosen for each.
    pub(crate) creations: Vec<(SpecId, NodeKey)>,
    pub(crate) shortages: SortedMap<SpecId, Shortage>,
    /// Whether an instance remains on a draining node until another node has capacity.
    pub(crate) waits_for_capacity: bool,
    /// Specs that should run but are blocked by a persistent volume problem.
    pub(crate) volume_waits: SortedMap<SpecId, VolumeWait>,
}

/// Instances of one spec that cannot be placed on any node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shortage {
    pub(crate) missing: u32,
    /// For each node, the first reason that it cannot run the instances.
    pub(crate) rejections: Vec<(NodeKey, Rejection)>,
}

/// Computes the changes needed to reach the desired state, and reserves capacity for the new
/// instances.
pub(crate) fn plan(cluster: &mut ClusterView, slots: &Slots) -> Plan {
    let mut plan = Plan::default();
    let mut missing = Vec::new();
    let mut over_limit = Vec::new();
    let mut moving = Vec::new();
    for (spec, desired) in &slots.desired {
        let tally = Tally::reconcile(cluster, slots, *spec, desired, &mut plan);
        let wait = volume_access::check(cluster, &slots.assignment, &desired.requirements);
        let wait = wait.filter(|wait| desired.scale > 0 && wait.problem.is_persistent());
        plan.volume_waits.extend(wait.map(|wait| (*spec, wait)));
        let assigned = slots.assignment.specs.get(spec);
        let fails = assigned.is_some_and(|entry| entry.failed_starts > 0);
        // Place healthy specs first, and give each spec one instance before any gets a second. The
        // replacement of a lost writer must get its volumes back.
        let is_writer = |slot| {
            !desired.requirements.volumes.local.is_empty() && slots.assignment.slot(slot).is_some()
        };
        let was_interrupted = slots.interrupted.contains_key(spec);
        missing.extend(tally.free_slots(slots).map(|slot| {
            let priority = Reverse(is_writer(slot).then_some(was_interrupted));
            (fails, priority, slot.number, slot.spec)
        }));
        over_limit.extend(tally.count_over_limit(slots).map(|count| (*spec, count)));
        moving.extend((!tally.moving.is_empty()).then_some(tally));
    }
    stop_unloaded(slots, &mut plan);

    missing.sort_unstable();
    let taken = slots.assignment.size_in_slots() - plan.clears.len();
    let mut budget = SlotBudget {
        remaining: Assignment::SLOTS_MAX.saturating_sub(taken),
        charged_specs: SortedSet::new(),
    };
    for (.., number, spec) in missing {
        fill_slot(cluster, slots, SlotId { spec, number }, &mut budget, &mut plan);
    }

    for (spec, count) in over_limit {
        if let Some(shortage) = plan.shortages.get_mut(&spec) {
            shortage.missing = shortage.missing.saturating_add(count);
        }
    }
    for tally in moving {
        tally.finish_moves(cluster, slots, &mut plan);
    }
    plan
}

/// Selects a node for one missing instance. Skips the search if it has already failed for another
/// instance of the same spec.
fn fill_slot(
    cluster: &mut ClusterView,
    slots: &Slots,
    slot: SlotId,
    budget: &mut SlotBudget,
    plan: &mut Plan,
) {
    if let Some(shortage) = plan.shortages.get_mut(&slot.spec) {
        shortage.missing += 1;
        return;
    }

    let planned = plan.starts.iter().map(|(id, _, node)| (id.spec, *node));
    let planned = planned.chain(plan.creations.iter().copied());
    let neighbors = Neighbors::of(&slots.desired, &slots.assignment, slot.spec, planned);
    let recent = slots.obstacles.rejections.get(&slot.spec).into_iter().flatten();
    let rejected_by = Vec::from_iter(recent.map(|(node, reason, _)| (*node, reason.clone())));
    let mut new = new_instance(cluster, slots, slot, &neighbors, &rejected_by);

    let service = new.requirements.service();
    let planned = plan
        .replicas
        .iter()
        .filter(|(id, _)| slots.desired[&id.spec].requirements.service() == service);
    let planned = planned.map(|(_, replica)| replica.number).collect();
    let candidates = identity::candidates(
        cluster,
        &slots.desired,
        &slots.assignment,
        slot,
        &planned,
        &plan.moves,
    );
    if let Some(candidates) = &candidates {
        let Some(first) = candidates.first() else { return };
        new.volume_node = new.volume_node.or(first.volume_node);
        new.target = first.container_node.filter(|node| !new.avoid.contains(node)).or(new.target);
    }

    preempt_failing_writers(cluster, slots, &new, plan);
    if let Some(wait) = volume_wait(cluster, slots, new.requirements, plan) {
        if !wait.problem.is_persistent() && slots.assignment.slot(slot).is_some() {
            plan.returning_writers.insert(slot.spec);
        }
        return wait_for_volume(cluster, slots, &new, wait, plan);
    }

    let rejections = match place(cluster, &new) {
        Some(node) if budget.take(&slots.assignment, slot) => {
            let instance = slots.new_instance_id(slot);
            cluster.reserve(node, instance, slot.spec, new.requirements.resources);
            plan.starts.push((slot, instance, node));
            let replica = candidates.and_then(|all| {
                identity::assign(&slots.assignment, &all, slot.spec, instance, node)
            });
            plan.replicas.extend(replica.map(|replica| (slot, replica)));
            return;
        }
        Some(_) => cluster.nodes().map(|node| (node.key, Rejection::ProjectFull)).collect(),
        None => rejections(cluster, &new),
    };
    let shortage = Shortage { missing: 1, rejections };
    plan.shortages.insert(slot.spec, shortage);
}

/// Stops failing instances that hold the volumes of `new` while they wait for the start gate, if
/// nothing else keeps `new` from starting. They are last in line, so that wait can take minutes.
fn preempt_failing_writers(
    cluster: &ClusterView,
    slots: &Slots,
    new: &NewInstance<'_>,
    plan: &mut Plan,
) {
    let wait = volume_wait(cluster, slots, new.requirements, plan);
    if !wait.is_some_and(|wait| matches!(wait.problem, VolumeProblem::InUse { .. }))
        || slots.assignment.is_failing(new.slot)
    {
        return;
    }

    let writers = Vec::from_iter(slots.assignment.instances().filter(|(id, assigned)| {
        let other = slots.desired.get(&id.spec).map(|other| &other.requirements);
        other.is_some_and(|other| new.requirements.conflicting_volume(other).is_some())
            && !assigned.is_stopping()
            && plan.stops.iter().all(|(stopped, _)| stopped != id)
    }));
    let can_yield = writers.iter().all(|(id, assigned)| {
        id.spec != new.slot.spec
            && assigned.phase == Phase::Pending
            && slots.assignment.is_failing(*id)
    });
    if can_yield && place(cluster, new).is_some() {
        plan.stops.extend(writers.iter().map(|(id, _)| (*id, StopReason::Preempted)));
    }
}

fn volume_wait(
    cluster: &ClusterView,
    slots: &Slots,
    requirements: &Requirements,
    plan: &Plan,
) -> Option<VolumeWait> {
    let is_stopped = |id| plan.stops.iter().any(|(stopped, _)| *stopped == id);
    let assigned = volume_access::possible_writers(&slots.desired, &slots.assignment, requirements);
    let assigned =
        assigned.map(|(id, instance)| (id.spec, instance.is_stopping() || is_stopped(id)));
    let others = assigned.chain(plan.starts.iter().map(|(id, ..)| (id.spec, false)));
    let others = others.chain(plan.returning_writers.iter().map(|spec| (*spec, true)));
    let project = (&slots.desired, &slots.assignment);
    volume_access::check(cluster, &slots.assignment, requirements)
        .or_else(|| volume_access::check_replication_change(cluster, project, requirements))
        .or_else(|| volume_access::check_writer_conflict(&slots.desired, requirements, others))
}

/// Handles an instance whose volumes are not ready. Plans to create the missing volumes, or records
/// why the instance cannot start.
fn wait_for_volume(
    cluster: &ClusterView,
    slots: &Slots,
    new: &NewInstance<'_>,
    wait: VolumeWait,
    plan: &mut Plan,
) {
    let spec = new.slot.spec;
    let Slots { desired, assignment, .. } = slots;
    let sizes = volume_access::volumes_to_create(desired, assignment, new.requirements);
    let is_planned = |(other, _): &(SpecId, NodeKey)| {
        sizes.keys().any(|name| desired[other].requirements.volume(name).is_some())
    };

    let rejections = if wait.problem.is_persistent() {
        plan.volume_waits.insert(spec, wait);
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
            Ok(node) => return plan.creations.push((spec, node)),
            Err(rejections) => rejections,
        }
    };
    plan.shortages.insert(spec, Shortage { missing: 1, rejections });
}

/// Number of consecutive early exits after which the instance is tried on another node.
pub(super) const EARLY_EXITS_MAX: u32 = 3;

fn new_instance<'a>(
    cluster: &ClusterView,
    slots: &'a Slots,
    slot: SlotId,
    neighbors: &'a Neighbors,
    rejected_by: &'a [(NodeKey, Rejection)],
) -> NewInstance<'a> {
    let desired = &slots.desired[&slot.spec];
    let assigned = slots.assignment.specs.get(&slot.spec);
    let failed_on = assigned.map_or(&[][..], |entry| &entry.failed_on);
    let known = slots.assignment.slot(slot);
    let (prefer, avoid) = match known.map(|known| (&known.content, known.early_exits)) {
        Some((SlotContent::Empty { last_node, .. }, EARLY_EXITS_MAX..)) => {
            (None, std::slice::from_ref(last_node))
        }
        Some((SlotContent::Empty { last_node, .. }, _)) => (Some(*last_node), failed_on),
        _ => (None, failed_on),
    };

    let moving = assigned.into_iter().flat_map(SpecAssignment::instances);
    let mut moving = moving.filter(|instance| instance.moving && !instance.is_stopping());
    let target = match prefer {
        None => moving.find_map(|instance| move_target(slots, instance.instance)),
        Some(_) if desired.requirements.lifecycle.can_overlap => None,
        // An instance with node-local files restarts on the same node as its predecessor.
        Some(_) => prefer,
    };

    NewInstance {
        slot,
        requirements: &desired.requirements,
        is_surging: desired.is_surging,
        affinity: desired.affinity,
        volume_node: volume_access::node_of(cluster, &slots.assignment, &desired.requirements),
        target: restart_node(&slots.assignment, slot.spec)
            .or(target)
            .filter(|node| !avoid.contains(node)),
        prefer,
        neighbors,
        avoid,
        rejected_by,
    }
}

/// Tracks how many more instance slots fit within an assignment's size limit.
struct SlotBudget {
    remaining: usize,
    /// Specs whose fixed overhead has already been deducted from `remaining`. The assignment needs
    /// this space once per spec, regardless of the number of instances.
    charged_specs: SortedSet<SpecId>,
}

impl SlotBudget {
    fn take(&mut self, assignment: &Assignment, slot: SlotId) -> bool {
        if assignment.slot(slot).is_some() {
            return true;
        }
        let is_known = assignment.specs.contains_key(&slot.spec);
        let needed = if is_known || self.charged_specs.contains(&slot.spec) {
            1
        } else {
            1 + SpecAssignment::OVERHEAD_SLOTS
        };
        let fits = needed <= self.remaining;
        if fits {
            self.remaining -= needed;
            self.charged_specs.insert(slot.spec);
        }
        fits
    }
}

/// The slots of one spec, grouped by state.
struct Tally {
    spec: SpecId,
    /// Number of instances that should run: the desired count minus the completed instances.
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
    /// Counts a spec's slots and plans the necessary stops and moves.
    fn reconcile(
        cluster: &ClusterView,
        slots: &Slots,
        spec: SpecId,
        desired: &DesiredSpec,
        plan: &mut Plan,
    ) -> Tally {
        let mut tally = Tally::count(&slots.assignment, spec, desired);
        tally.release_external_volumes(cluster, desired, plan);
        tally.leave_drained_nodes(cluster, desired, plan);
        tally.cancel_obsolete_moves(cluster, slots, plan);
        tally.start_requested_move(cluster, slots, desired, plan);
        tally.stop_surplus(cluster, slots, desired, plan);
        tally.missing = tally.wanted.saturating_sub(tally.counted.len() + tally.stopping);
        let kept = tally.missing.min(tally.empty.len());
        plan.clears.extend(tally.empty.drain(kept..));
        tally
    }

    fn count(assignment: &Assignment, spec: SpecId, desired: &DesiredSpec) -> Tally {
        let mut tally = Tally {
            spec,
            wanted: desired.scale as usize,
            counted: Vec::new(),
            moving: Vec::new(),
            stopping: 0,
            empty: Vec::new(),
            missing: 0,
        };

        let slots = assignment.specs.get(&spec).into_iter().flat_map(|entry| &entry.slots);
        for (number, slot) in slots {
            let id = SlotId { spec, number: *number };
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
        tally
    }

    fn release_external_volumes(
        &mut self,
        cluster: &ClusterView,
        desired: &DesiredSpec,
        plan: &mut Plan,
    ) {
        let requirements = &desired.requirements;
        let must_stop = |(_, assigned): &mut (SlotId, AssignedInstance)| {
            // Stopping a job would run it twice.
            (!requirements.lifecycle.runs_once() || assigned.phase == Phase::Pending)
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
        desired: &DesiredSpec,
        plan: &mut Plan,
    ) {
        for (id, assigned) in take(&mut self.counted) {
            match assigned.phase {
                _ if !cluster.is_draining(&assigned.node) => self.counted.push((id, assigned)),
                // The instance keeps the start gate until it signals readiness or fails.
                Phase::HoldsGate | Phase::Overdue => self.counted.push((id, assigned)),
                // Moving a job would run it twice.
                Phase::Running if desired.requirements.lifecycle.runs_once() => {
                    self.counted.push((id, assigned));
                }
                Phase::Running if !desired.requirements.exclusive => {
                    plan.moves.push((id, true));
                    self.moving.push((id, assigned));
                }
                Phase::Running | Phase::Pending if must_stay(cluster, id, &assigned, desired) => {
                    plan.waits_for_capacity |= desired.requirements.volumes.local.is_empty();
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

    /// Starts one requested instance move if the spec is otherwise stable. The next planning pass
    /// places the replacement instance on the target node.
    fn start_requested_move(
        &self,
        cluster: &ClusterView,
        slots: &Slots,
        desired: &DesiredSpec,
        plan: &mut Plan,
    ) {
        if !self.moving.is_empty()
            || self.count_unstarted() > 0
            || self.counted.len() != self.wanted
        {
            return;
        }

        let next = self.counted.iter().find(|(id, assigned)| {
            let target = move_target(slots, assigned.instance).and_then(|key| cluster.node(&key));
            let fits =
                |node| rejection(cluster, node, &NewInstance::first(id.spec, desired)).is_none();
            target.is_some_and(fits) && can_move(&slots.assignment, assigned, desired)
        });
        plan.moves.extend(next.map(|(id, _)| (*id, true)));
    }

    /// Cancels instance moves that are no longer needed, unless the replacement instance is already
    /// starting.
    fn cancel_obsolete_moves(&mut self, cluster: &ClusterView, slots: &Slots, plan: &mut Plan) {
        for (id, assigned) in take(&mut self.moving) {
            let started = self.counted.iter().filter(|(_, other)| other.phase != Phase::Pending);
            let fits = started.count() + self.stopping < self.wanted;
            if fits
                && !cluster.is_draining(&assigned.node)
                && move_target(slots, assigned.instance).is_none()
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
    /// Crowding counts the instances of all specs of the service. During a rollout, each new
    /// instance makes its node more crowded, so an old instance on that node stops next.
    fn stop_surplus(
        &mut self,
        cluster: &ClusterView,
        slots: &Slots,
        desired: &DesiredSpec,
        plan: &mut Plan,
    ) {
        let is_restarting = slots
            .assignment
            .active_rollouts()
            .any(|rollout| rollout.is_restart() && rollout.new == self.spec);
        let mut numbers = SortedSet::new();
        let replicas = self.counted.iter().filter_map(|(_, assigned)| assigned.replica);
        let mut duplicates: SortedSet<u32> = replicas
            .map(|replica| replica.number)
            .filter(|number| !is_restarting && !numbers.insert(*number))
            .collect();
        if self.counted.len() <= self.wanted && duplicates.is_empty() {
            return;
        }

        let new = NewInstance::first(self.spec, desired);
        let mut neighbors =
            Neighbors::of(&slots.desired, &slots.assignment, self.spec, std::iter::empty());
        for (node, count) in take(&mut neighbors.specs) {
            *neighbors.replicas.entry(node).or_default() += count;
        }

        let service = desired.requirements.service().unwrap_or_default();
        let replaced: SortedMap<u32, bool> = slots
            .assignment
            .replicas_of(&slots.desired, service)
            .filter(|(id, other, _)| id.spec != self.spec && !other.is_stopping())
            .map(|(_, other, replica)| (replica.number, cluster.is_ready(other)))
            .collect();

        while self.counted.len() > self.wanted || !duplicates.is_empty() {
            let scorer = SpreadScorer::new(cluster, new.requirements, &neighbors);
            let ranks = self.counted.iter().enumerate().map(|(index, (id, assigned))| {
                // The order is irrelevant when all instances must stop.
                let node = if self.wanted > 0 { cluster.node(&assigned.node) } else { None };
                let number = assigned.replica.map_or(0, |replica| replica.number);
                // The older of two instances of a replica has the data.
                let scored = if desired.requirements.has_anonymous_volumes { None } else { node };
                (
                    duplicates.contains(&number),
                    assigned.phase == Phase::Pending,
                    cluster.instance_status(assigned),
                    assigned.ejection.is_some(),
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
    fn free_slots(&self, slots: &Slots) -> impl Iterator<Item = SlotId> {
        let spec = self.spec;
        let assigned = slots.assignment.specs.get(&spec);
        let at_most = match starts_max(slots, spec) {
            Some(limit) => limit.saturating_sub(self.count_unstarted()),
            None => self.missing.min(Assignment::SLOTS_MAX),
        };
        let is_new =
            move |number: &u32| assigned.is_none_or(|entry| !entry.slots.contains_key(number));
        let new = (0..).filter(is_new);
        let new = new.map(move |number| SlotId { spec, number });
        let is_due = move |slot: &SlotId| {
            slots.memory.get(slot).is_none_or(|memory| memory.restart_at <= slots.now)
        };
        self.empty.clone().into_iter().chain(new).take(self.missing).filter(is_due).take(at_most)
    }

    /// Returns how many instances cannot be added because the project would exceed
    /// [`Assignment::SLOTS_MAX`].
    fn count_over_limit(&self, slots: &Slots) -> Option<u32> {
        let beyond = self.missing.checked_sub(Assignment::SLOTS_MAX)?;
        let is_held = starts_max(slots, self.spec).is_some();
        if is_held { None } else { u32::try_from(beyond).ok() }
    }

    /// Stops each instance that is being moved once its replacement is ready. On a force-drained
    /// node, also stops instances for which no replacement can start.
    fn finish_moves(mut self, cluster: &ClusterView, slots: &Slots, plan: &mut Plan) {
        let assigned = slots.assignment.specs.get(&self.spec);
        let shortage = plan.shortages.get(&self.spec);
        let unplaced = shortage.map_or(0, |shortage| shortage.missing as usize);
        let awaited = if assigned.is_some_and(SpecAssignment::is_crash_loop) {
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

/// Stops the instances of unloaded specs. For a skipped spec, stops only those that are not ready.
fn stop_unloaded(slots: &Slots, plan: &mut Plan) {
    let all = slots.assignment.slots();
    for (id, slot) in all.filter(|(id, _)| !slots.desired.contains_key(&id.spec)) {
        let is_skipped = slots.skipped.contains(&id.spec);
        match &slot.content {
            SlotContent::Assigned(assigned)
                if assigned.is_stopping() || is_skipped && assigned.phase == Phase::Running => {}
            SlotContent::Assigned(_) => plan.stops.push((id, StopReason::Unloaded)),
            _ if is_skipped => {}
            SlotContent::Empty { .. } | SlotContent::Completed => plan.clears.push(id),
        }
    }
}
