//! Keeps as many instances of each bundle as its scale says: which are missing or too many
//! ([`plan`]), and which have to move or restart.

use std::mem::{discriminant, take};

use conduct_model::{BundleId, InstanceId, NodeKey, Restart, SortedMap, SortedSet, Span, Time};

use super::interface::Controller;
use super::rollouts::restart_node;
use crate::assignment::{
    Assigned, Assignment, BundleAssignment, Content, Desired, DesiredState, Phase, Requirements,
    SlotId, StopReason,
};
use crate::cluster_view::{
    Closed, ClusterView, InstanceState, Rejection, VolumeProblem, VolumeWait,
};
use crate::explain::Decision;
use crate::placement::{
    Crowd, Moves, Neighbours, NewInstance, can_move, place, place_volumes, rejection, rejections,
    stays, suits,
};
use crate::requests::Requests;
use crate::slots::Slots;
use crate::volume_access;

/// The shortest time between two plans while something is unplaced.
const PLAN_SPAN: Span = Span::secs(1);

#[derive(Debug, Default)]
pub(crate) struct Replicas {
    moves: Moves,
    /// How many instances of a bundle no node can take.
    missing: SortedMap<BundleId, u32>,
    /// As they were published.
    volume_waits: SortedMap<BundleId, VolumeWait>,
    /// When the last plan was made and [`ClusterView::changes`] at that moment, if it found no node for
    /// some instance.
    last_shortage: Option<(Time, u64)>,
}

impl Controller for Replicas {
    fn set_requests(&mut self, slots: &mut Slots, requests: &Requests) {
        slots.replan |= self.moves != requests.moves;
        self.moves.clone_from(&requests.moves);
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.missing.retain(|bundle, _| slots.desired.contains_key(bundle));
        retry_crash_loop(slots, cluster);
        self.adjust_scale(slots, cluster);
        restart_outdated(slots, cluster);
    }

    fn due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        let shortage = self.last_shortage.filter(|(_, changes)| *changes != cluster.changes());
        let retry = slots.crash_loops.next_due(slots.now, &slots.crash_looping());
        let rejections = slots.obstacles.rejections.values().flatten().map(|(.., until)| *until);
        let delay = slots.next_of(rejections.chain(slots.memory.values().map(|it| it.restart_at)));
        [shortage.map(|(at, _)| at + PLAN_SPAN), retry, delay].into_iter().flatten().min()
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        self.last_shortage.is_some() || !slots.crash_looping().is_empty()
    }
}

impl Replicas {
    pub(crate) fn new(assignment: &Assignment) -> Replicas {
        let missing = assignment.bundles.iter().filter(|(_, it)| it.missing > 0);
        let missing = missing.map(|(bundle, it)| (*bundle, it.missing)).collect();
        Replicas { missing, ..Replicas::default() }
    }

    fn adjust_scale(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let may_fit = self.last_shortage.is_some_and(|(at, changes)| {
            slots.now.since(at) >= PLAN_SPAN && changes != cluster.changes()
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
            &Situation {
                desired: &slots.desired,
                assignment: &slots.assignment,
                holds: &holds(slots),
                moves: &self.moves.clone().into_iter().chain(slots.move_back).collect(),
                name: &|slot| slots.name_instance(slot),
            },
        );
        let is_short = !plan.shortages.is_empty() || plan.waits_for_room;
        self.last_shortage = is_short.then(|| (slots.now, cluster.changes()));
        plan.clears.into_iter().for_each(|id| slots.remove_slot(id));
        plan.moves.into_iter().for_each(|(id, moving)| slots.set_moving(id, moving));
        plan.stops.into_iter().for_each(|(id, reason)| slots.stop(id, reason));
        plan.starts.into_iter().for_each(|(id, instance, node)| slots.place(id, instance, node));
        self.note_volume_waits(slots, plan.volume_waits);
        self.note_shortages(slots, plan.shortages);
        slots.obstacles.missing_volumes = plan.creations;
        slots.obstacles.unplaced =
            self.missing.keys().chain(self.volume_waits.keys()).copied().collect();
    }

    fn note_volume_waits(&mut self, slots: &mut Slots, waits: SortedMap<BundleId, VolumeWait>) {
        let before = std::mem::replace(&mut self.volume_waits, waits.clone());
        let is_over = |it: &&BundleId| !waits.contains_key(it) && !self.missing.contains_key(it);
        for bundle in before.keys().filter(is_over).copied().collect::<Vec<_>>() {
            slots.publish_about_bundle(bundle, Decision::AllPlaced);
        }
        for (bundle, wait) in waits.into_iter().filter(|(it, wait)| before.get(it) != Some(wait)) {
            slots.publish_about_bundle(bundle, Decision::WaitsForVolume(wait));
        }
    }

    /// Tells whenever the number of instances changes that no node can take.
    fn note_shortages(&mut self, slots: &mut Slots, shortages: SortedMap<BundleId, Shortage>) {
        let over = self.missing.keys().filter(|bundle| !shortages.contains_key(bundle));
        for bundle in over.copied().collect::<Vec<_>>() {
            self.count_missing(slots, bundle, 0);
            slots.publish_about_bundle(bundle, Decision::AllPlaced);
        }
        for (bundle, Shortage { missing, rejections }) in shortages {
            slots.crash_loops.stop_retrying(bundle);
            if self.count_missing(slots, bundle, missing)
                && !self.volume_waits.contains_key(&bundle)
            {
                let rejections = distinct(rejections);
                slots.publish_about_bundle(bundle, Decision::Unplaced { missing, rejections });
            }
        }
    }

    /// Returns whether the number is another than before. The assignment shows it to other nodes,
    /// as long as there is room for it.
    fn count_missing(&mut self, slots: &mut Slots, bundle: BundleId, missing: u32) -> bool {
        let before = match missing {
            0 => self.missing.remove(&bundle),
            _ => self.missing.insert(bundle, missing),
        };
        if before.unwrap_or(0) == missing {
            return false;
        }
        let is_known = slots.assignment.bundles.contains_key(&bundle);
        let taken = slots.assignment.slots_taken();
        if is_known || taken + BundleAssignment::OVERHEAD_SLOTS <= Assignment::SLOTS_MAX {
            slots.change_bundle(bundle).missing = missing;
        }
        true
    }
}

/// Starts one instance of one bundle that is in a crash loop, if it is time.
fn retry_crash_loop(slots: &mut Slots, cluster: &ClusterView) {
    let looping = slots.crash_looping();
    let is_starting = slots.crash_loops.retrying.is_some_and(|bundle| {
        let assigned = slots.assignment.bundles.get(&bundle);
        let mut instances = assigned.into_iter().flat_map(BundleAssignment::instances);
        instances.any(|it| it.counts() && it.phase != Phase::Running)
    });
    if !is_starting {
        slots.crash_loops.retrying = None;
    }
    slots.crash_loops.note_offers(&slots.assignment, cluster.new_offers());
    if let Some(bundle) = slots.crash_loops.retry(slots.now, &looping) {
        slots.replan = true;
        slots.publish_about_bundle(bundle, Decision::Retried);
    }
}

/// Stops one instance with an old secret, while all instances of its bundle are ready. So a wrong
/// value costs one instance, and the others keep running.
fn restart_outdated(slots: &mut Slots, cluster: &ClusterView) {
    // An apply restarts the users of its secrets in order, and goes back if they fail.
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
        slots.stop(id, StopReason::Outdated);
    }
}

/// What holds new instances back at this moment.
fn holds(slots: &Slots) -> Holds {
    let mut holds = Holds::default();
    let waits = slots.memory.iter().filter(|(_, memory)| memory.restart_at > slots.now);
    holds.slots.extend(waits.map(|(id, _)| *id));
    for (bundle, assigned) in &slots.assignment.bundles {
        if slots.may_not_start(*bundle) {
            holds.starts_max.insert(*bundle, 0);
        } else if assigned.failed_starts > 0 {
            holds.starts_max.insert(*bundle, 1);
        }
    }
    for (bundle, rejections) in &slots.obstacles.rejections {
        let rejections = rejections.iter().map(|(node, why, _)| (*node, why.clone()));
        holds.rejections.insert(*bundle, rejections.collect());
    }
    holds
}

/// As many different rejections as an event holds: first one of each kind, then others.
fn distinct(rejections: Vec<(NodeKey, Rejection)>) -> Vec<(NodeKey, Rejection)> {
    let mut kinds = Vec::new();
    let (mut first, mut others): (Vec<_>, Vec<_>) = rejections.into_iter().partition(|(_, why)| {
        let is_new = !kinds.contains(&discriminant(why));
        kinds.extend(is_new.then(|| discriminant(why)));
        is_new
    });
    let known: SortedSet<Rejection> = first.iter().map(|(_, why)| why.clone()).collect();
    others.retain(|(_, why)| !known.contains(why));
    first.append(&mut others);
    first.truncate(Decision::REJECTIONS_MAX);
    first
}

/// What a plan is made from, beside the cluster.
pub(crate) struct Situation<'a> {
    pub(crate) desired: &'a DesiredState,
    pub(crate) assignment: &'a Assignment,
    pub(crate) holds: &'a Holds,
    pub(crate) moves: &'a Moves,
    /// Names the instance that this decision puts into a slot.
    pub(crate) name: &'a dyn Fn(SlotId) -> InstanceId,
}

impl Situation<'_> {
    fn neighbours(
        &self,
        bundle: BundleId,
        planned: impl Iterator<Item = (BundleId, NodeKey)>,
    ) -> Neighbours {
        Neighbours::of((self.desired, self.assignment), bundle, planned)
    }
}

/// What holds new instances back for a while.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holds {
    /// Slots that wait for their restart delay.
    pub(crate) slots: SortedSet<SlotId>,
    /// Bundles that failed to start: how many of their instances may be on their way up.
    pub(crate) starts_max: SortedMap<BundleId, usize>,
    /// Who rejected a bundle a moment ago, and why.
    pub(crate) rejections: SortedMap<BundleId, Vec<(NodeKey, Rejection)>>,
}

/// What an owner changes in its assignment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Plan {
    /// Slots in which nothing counts.
    pub(crate) clears: Vec<SlotId>,
    /// Instances of which [`Assigned::moving`] becomes this.
    pub(crate) moves: Vec<(SlotId, bool)>,
    pub(crate) stops: Vec<(SlotId, StopReason)>,
    pub(crate) starts: Vec<(SlotId, InstanceId, NodeKey)>,
    /// Bundles whose missing volumes are created on these nodes first.
    pub(crate) creations: Vec<(BundleId, NodeKey)>,
    pub(crate) shortages: SortedMap<BundleId, Shortage>,
    /// An instance stays on a drained node until another node has room.
    pub(crate) waits_for_room: bool,
    /// Bundles that should run, and whose volumes have a problem that lasts.
    pub(crate) volume_waits: SortedMap<BundleId, VolumeWait>,
}

/// Instances that no node can take.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shortage {
    pub(crate) missing: u32,
    /// The first thing that stands against each node.
    pub(crate) rejections: Vec<(NodeKey, Rejection)>,
}

/// Makes a plan, and reserves the room that it takes.
pub(crate) fn plan(cluster: &mut ClusterView, situation: &Situation<'_>) -> Plan {
    let mut plan = Plan::default();
    let (mut missing, mut beyond, mut moving) = (Vec::new(), Vec::new(), Vec::new());
    for (bundle, desired) in situation.desired {
        let tally = Tally::settle(cluster, situation, (*bundle, desired), &mut plan);
        let wait = volume_access::check(cluster, situation.assignment, &desired.requirements);
        let wait = wait.filter(|it| desired.scale > 0 && it.problem.lasts());
        plan.volume_waits.extend(wait.map(|wait| (*bundle, wait)));
        let assigned = situation.assignment.bundles.get(bundle);
        let fails = assigned.is_some_and(|it| it.failed_starts > 0);
        // Bundles that start well come first, and each gets its first before any gets its second.
        missing.extend(tally.free_slots(situation).map(|slot| (fails, slot.number, slot.bundle)));
        beyond.extend(tally.beyond_slots(situation).map(|count| (*bundle, count)));
        moving.extend((!tally.moving.is_empty()).then_some(tally));
    }
    stop_unloaded(situation, &mut plan);
    missing.sort_unstable();
    let taken = situation.assignment.slots_taken() - plan.clears.len();
    let mut room =
        SlotRoom { left: Assignment::SLOTS_MAX.saturating_sub(taken), begun: SortedSet::new() };
    for (_, number, bundle) in missing {
        fill_slot(cluster, situation, SlotId { bundle, number }, &mut room, &mut plan);
    }
    for (bundle, count) in beyond {
        if let Some(shortage) = plan.shortages.get_mut(&bundle) {
            shortage.missing = shortage.missing.saturating_add(count);
        }
    }
    for tally in moving {
        tally.end_moves(cluster, situation, &mut plan);
    }
    plan
}

/// Finds a node for the instance of one slot. Once a bundle found none, its others are not tried.
fn fill_slot(
    cluster: &mut ClusterView,
    situation: &Situation<'_>,
    slot: SlotId,
    room: &mut SlotRoom,
    plan: &mut Plan,
) {
    if let Some(shortage) = plan.shortages.get_mut(&slot.bundle) {
        shortage.missing += 1;
        return;
    }
    let planned = plan.starts.iter().map(|(id, _, node)| (id.bundle, *node));
    let neighbours =
        situation.neighbours(slot.bundle, planned.chain(plan.creations.iter().copied()));
    let new = new_instance(situation, slot, &neighbours);
    if let Some(wait) = volume_wait(cluster, situation, new.requirements, plan) {
        return wait_for_volume(cluster, situation, &new, wait, plan);
    }
    let rejections = match place(cluster, &new) {
        Some(node) if room.take(situation.assignment, slot) => {
            let instance = (situation.name)(slot);
            cluster.reserve(node, (instance, slot.bundle), new.requirements.resources);
            plan.starts.push((slot, instance, node));
            return;
        }
        Some(_) => cluster.nodes().map(|node| (node.key, Rejection::SystemFull)).collect(),
        None => rejections(cluster, &new),
    };
    let shortage = Shortage { missing: 1, rejections };
    plan.shortages.insert(slot.bundle, shortage);
}

fn volume_wait(
    cluster: &ClusterView,
    situation: &Situation<'_>,
    requirements: &Requirements,
    plan: &Plan,
) -> Option<VolumeWait> {
    let is_stopped = |id| plan.stops.iter().any(|(stopped, _)| *stopped == id);
    let assigned = situation.assignment.instances();
    let assigned = assigned.map(|(id, it)| (id.bundle, it.is_stopping() || is_stopped(id)));
    let others = assigned.chain(plan.starts.iter().map(|(id, ..)| (id.bundle, false)));
    let system = (situation.desired, situation.assignment);
    volume_access::check(cluster, situation.assignment, requirements)
        .or_else(|| volume_access::new_copies(cluster, system, requirements))
        .or_else(|| volume_access::other_writer(situation.desired, requirements, others))
}

/// Plans to create the volumes of an instance, if that is what it waits for.
fn wait_for_volume(
    cluster: &ClusterView,
    situation: &Situation<'_>,
    new: &NewInstance<'_>,
    wait: VolumeWait,
    plan: &mut Plan,
) {
    let (bundle, Situation { desired, assignment, .. }) = (new.slot.bundle, situation);
    let sizes = volume_access::uncreated(desired, assignment, new.requirements);
    let is_planned = |(other, _): &(BundleId, NodeKey)| {
        sizes.keys().any(|name| desired[other].requirements.volume(name).is_some())
    };
    let rejections = if wait.problem.lasts() {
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

/// After this many quick ends in a row another node is tried.
pub(super) const QUICK_ENDS_MAX: u32 = 3;

fn new_instance<'a>(
    situation: &Situation<'a>,
    slot: SlotId,
    neighbours: &'a Neighbours,
) -> NewInstance<'a> {
    let desired = &situation.desired[&slot.bundle];
    let assigned = situation.assignment.bundles.get(&slot.bundle);
    let failed_on = assigned.map_or(&[][..], |it| &it.failed_on);
    let known = situation.assignment.slot(slot);
    let (prefer, avoid) = match known.map(|known| (&known.content, known.quick_ends)) {
        Some((Content::Empty { last_node, .. }, QUICK_ENDS_MAX..)) => {
            (None, std::slice::from_ref(last_node))
        }
        Some((Content::Empty { last_node, .. }, _)) => (Some(*last_node), failed_on),
        _ => (None, failed_on),
    };
    let rejected_by = situation.holds.rejections.get(&slot.bundle);
    let moving = assigned.into_iter().flat_map(BundleAssignment::instances);
    let mut moving = moving.filter(|it| it.moving && !it.is_stopping());
    let target = moving.find_map(|it| situation.moves.get(&it.instance).copied());
    NewInstance {
        slot,
        requirements: &desired.requirements,
        affinity: desired.affinity,
        volume_node: volume_access::node_of(situation.assignment, &desired.requirements),
        // An instance with files on its node starts where the one before it ran.
        target: restart_node(situation.assignment, slot.bundle)
            .or(prefer.filter(|_| !desired.requirements.can_overlap))
            .or(target.filter(|_| prefer.is_none()))
            .filter(|node| !avoid.contains(node)),
        prefer,
        neighbours,
        avoid,
        rejected_by: rejected_by.map_or(&[], Vec::as_slice),
    }
}

/// The slots that an assignment has room for.
struct SlotRoom {
    left: usize,
    /// Bundles that got their first slot.
    begun: SortedSet<BundleId>,
}

impl SlotRoom {
    fn take(&mut self, assignment: &Assignment, slot: SlotId) -> bool {
        if assignment.slot(slot).is_some() {
            return true;
        }
        let is_known = assignment.bundles.contains_key(&slot.bundle);
        let needed = match is_known || self.begun.contains(&slot.bundle) {
            true => 1,
            false => 1 + BundleAssignment::OVERHEAD_SLOTS,
        };
        let fits = needed <= self.left;
        if fits {
            self.left -= needed;
            self.begun.insert(slot.bundle);
        }
        fits
    }
}

/// The slots of one bundle, sorted by what is in them.
struct Tally {
    bundle: BundleId,
    /// The scale, less what has completed, and at most the share of a quota.
    wanted: usize,
    counted: Vec<(SlotId, Assigned)>,
    moving: Vec<(SlotId, Assigned)>,
    /// They keep their slots until they are gone: else more instances would run than desired.
    stopping: usize,
    empty: Vec<SlotId>,
    /// How many slots have to be filled, now or later.
    missing: usize,
}

impl Tally {
    /// Counts, and plans what has to end.
    fn settle(
        cluster: &ClusterView,
        situation: &Situation<'_>,
        (bundle, desired): (BundleId, &Desired),
        plan: &mut Plan,
    ) -> Tally {
        let mut tally = Tally::count(situation.assignment, bundle, desired);
        tally.leave_drained_nodes(cluster, desired, plan);
        tally.stay_on_open_nodes(cluster, situation, plan);
        tally.begin_requested_move(cluster, situation, desired, plan);
        tally.stop_surplus(cluster, situation, desired, plan);
        tally.missing = tally.wanted.saturating_sub(tally.counted.len() + tally.stopping);
        let kept = tally.missing.min(tally.empty.len());
        plan.clears.extend(tally.empty.drain(kept..));
        tally
    }

    fn count(assignment: &Assignment, bundle: BundleId, desired: &Desired) -> Tally {
        let mut tally = Tally {
            bundle,
            wanted: desired.scale as usize,
            counted: Vec::new(),
            moving: Vec::new(),
            stopping: 0,
            empty: Vec::new(),
            missing: 0,
        };
        let slots = assignment.bundles.get(&bundle).into_iter().flat_map(|it| &it.slots);
        for (number, slot) in slots {
            let id = SlotId { bundle, number: *number };
            match &slot.content {
                Content::Empty { .. } => tally.empty.push(id),
                Content::Completed => tally.wanted = tally.wanted.saturating_sub(1),
                Content::Assigned(it) if it.moving && it.is_stopping() => {}
                Content::Assigned(it) if it.is_stopping() => tally.stopping += 1,
                Content::Assigned(it) if it.moving => tally.moving.push((id, *it)),
                Content::Assigned(it) => tally.counted.push((id, *it)),
            }
        }
        if let Some(quota) = &assignment.quota {
            tally.wanted = tally.wanted.min(quota.granted.instances_of(&bundle) as usize);
        }
        tally
    }

    fn leave_drained_nodes(&mut self, cluster: &ClusterView, desired: &Desired, plan: &mut Plan) {
        for (id, assigned) in take(&mut self.counted) {
            match assigned.phase {
                _ if !cluster.is_drained(&assigned.node) => self.counted.push((id, assigned)),
                // It keeps the start gate until it has signalled or failed.
                Phase::HoldsGate | Phase::Overdue => self.counted.push((id, assigned)),
                // A job that moved would run twice.
                Phase::Running if desired.requirements.restart == Restart::Never => {
                    self.counted.push((id, assigned));
                }
                Phase::Running if !desired.requirements.exclusive => {
                    plan.moves.push((id, true));
                    self.moving.push((id, assigned));
                }
                Phase::Running | Phase::Pending if stays(cluster, (id, &assigned), desired) => {
                    plan.waits_for_room |= desired.requirements.volumes.is_empty();
                    self.counted.push((id, assigned));
                }
                // An exclusive instance ends before its successor starts; one that has not started
                // has nothing to lose.
                Phase::Running | Phase::Pending | Phase::Stopping(_) => {
                    plan.stops.push((id, StopReason::Moved));
                    self.stopping += 1;
                }
            }
        }
    }

    /// Moves one instance at a time, while nothing else happens to the bundle. Its successor is placed
    /// by the next plan, which knows the target.
    fn begin_requested_move(
        &self,
        cluster: &ClusterView,
        situation: &Situation<'_>,
        desired: &Desired,
        plan: &mut Plan,
    ) {
        if !self.moving.is_empty() || self.unstarted() > 0 || self.counted.len() != self.wanted {
            return;
        }
        let next = self.counted.iter().find(|(id, assigned)| {
            let target = situation.moves.get(&assigned.instance).and_then(|it| cluster.node(it));
            let fits =
                |node| rejection(cluster, node, &NewInstance::first(id.bundle, desired)).is_none();
            target.is_some_and(fits) && can_move(situation.assignment, assigned, desired)
        });
        plan.moves.extend(next.map(|(id, _)| (*id, true)));
    }

    /// An instance that has no reason to move any more stays, unless its successor has begun to start.
    fn stay_on_open_nodes(
        &mut self,
        cluster: &ClusterView,
        situation: &Situation<'_>,
        plan: &mut Plan,
    ) {
        for (id, assigned) in take(&mut self.moving) {
            let begun = self.counted.iter().filter(|(_, other)| other.phase != Phase::Pending);
            let fits = begun.count() + self.stopping < self.wanted;
            if fits
                && !cluster.is_drained(&assigned.node)
                && !situation.moves.contains_key(&assigned.instance)
            {
                plan.moves.push((id, false));
                self.counted.push((id, assigned));
            } else {
                self.moving.push((id, assigned));
            }
        }
    }

    /// Ends what is too much: first what only waits or is not ready, then what is on a node that no longer suits, then
    /// what is most crowded, and then what is newest. All releases of the service count for that, so a
    /// rollout stops an old instance where a new one has started.
    fn stop_surplus(
        &mut self,
        cluster: &ClusterView,
        situation: &Situation<'_>,
        desired: &Desired,
        plan: &mut Plan,
    ) {
        if self.counted.len() <= self.wanted {
            return;
        }
        let new = NewInstance::first(self.bundle, desired);
        let mut neighbours = situation.neighbours(self.bundle, std::iter::empty());
        for (node, count) in take(&mut neighbours.releases) {
            *neighbours.replicas.entry(node).or_default() += count;
        }
        while self.counted.len() > self.wanted {
            let crowd = Crowd::new(cluster, new.requirements, &neighbours);
            let ranks = self.counted.iter().enumerate().map(|(place, (id, it))| {
                // If all have to end, their order does not matter.
                let node = cluster.node(&it.node).filter(|_| self.wanted > 0);
                let fit = node.map(|node| (!suits(cluster, node, &new), crowd.at(node)));
                (it.phase == Phase::Pending, !cluster.is_ready(it), fit, it.since, id.number, place)
            });
            let Some((.., place)) = ranks.max() else { return };
            let (id, assigned) = self.counted.swap_remove(place);
            neighbours.remove_replica(assigned.node);
            plan.stops.push((id, StopReason::ScaledDown));
            self.stopping += 1;
        }
    }

    /// The slots to fill now: those that are empty, then the lowest new numbers.
    fn free_slots(&self, situation: &Situation<'_>) -> impl Iterator<Item = SlotId> {
        let (bundle, holds) = (self.bundle, situation.holds);
        let assigned = situation.assignment.bundles.get(&bundle);
        let at_most = match holds.starts_max.get(&bundle) {
            Some(starts_max) => starts_max.saturating_sub(self.unstarted()),
            None => self.missing.min(Assignment::SLOTS_MAX),
        };
        let is_new = move |number: &u32| assigned.is_none_or(|it| !it.slots.contains_key(number));
        let new = (0..).filter(is_new);
        let new = new.map(move |number| SlotId { bundle, number });
        let slots = self.empty.clone().into_iter().chain(new).take(self.missing);
        slots.filter(|slot| !holds.slots.contains(slot)).take(at_most)
    }

    /// How many are missing beyond what any assignment has slots for.
    fn beyond_slots(&self, situation: &Situation<'_>) -> Option<u32> {
        let beyond = self.missing.checked_sub(Assignment::SLOTS_MAX)?;
        let is_held = situation.holds.starts_max.contains_key(&self.bundle);
        u32::try_from(beyond).ok().filter(|_| !is_held)
    }

    /// Ends moving instances as far as others are ready. On a node that is emptied, also as far as none
    /// can come.
    fn end_moves(mut self, cluster: &ClusterView, situation: &Situation<'_>, plan: &mut Plan) {
        let assigned = situation.assignment.bundles.get(&self.bundle);
        let shortage = plan.shortages.get(&self.bundle);
        let unplaced = shortage.map_or(0, |shortage| shortage.missing as usize);
        let awaited = match assigned.is_some_and(BundleAssignment::is_crash_loop) {
            true => 0,
            false => self.missing.saturating_sub(unplaced),
        };
        let running = self.counted.len() - self.unstarted();
        let (needed, coming) = (self.wanted.saturating_sub(running), self.unstarted() + awaited);
        let must_go = |it: &Assigned| cluster.closed(&it.node) == Some(Closed::Emptying);
        self.moving.sort_unstable_by_key(|(id, it)| (must_go(it), it.since, id.number));
        for (place, (id, assigned)) in self.moving.iter().enumerate() {
            if place >= needed || must_go(assigned) && place >= coming {
                plan.stops.push((*id, StopReason::Moved));
            }
        }
    }

    fn unstarted(&self) -> usize {
        let counted = self.counted.iter();
        counted.filter(|(_, assigned)| assigned.phase != Phase::Running).count()
    }
}

fn stop_unloaded(situation: &Situation<'_>, plan: &mut Plan) {
    let slots = situation.assignment.slots();
    for (id, slot) in slots.filter(|(id, _)| !situation.desired.contains_key(&id.bundle)) {
        match &slot.content {
            Content::Assigned(assigned) if assigned.is_stopping() => {}
            Content::Assigned(_) => plan.stops.push((id, StopReason::Unloaded)),
            Content::Empty { .. } | Content::Completed => plan.clears.push(id),
        }
    }
}
