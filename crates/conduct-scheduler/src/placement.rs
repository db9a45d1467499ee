//! Which node gets the next instance ([`place`]), and how many instances of a system are missing or
//! too many ([`plan`]), and which moves would spread the load evenly ([`rebalance`]).
//!
//! Pure: whoever decides from the same arguments comes to the same result. Nothing here waits or
//! remembers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use conduct_model::{BundleId, Digest, InstanceId, NodeKey, Resources, Restart, VolumeName};

use crate::assignment::{
    Assigned, Assignment, BundleAssignment, Content, Desired, DesiredState, Phase, Requirements,
    Rollout, SlotId, StopReason, first_bytes, mix,
};
use crate::cluster_view::{
    Closed, ClusterView, InstanceState, LOAD_MAX, Node, NodeStatus, Rejection, ReportedInstance,
    Resource, RoleMatching, VolumeProblem, VolumeWait,
};
use crate::rollouts::restart_node;
use crate::volume_access::{self, users};

/// An instance that needs a node.
#[derive(Clone, Copy, Debug)]
pub struct NewInstance<'a> {
    pub slot: SlotId,
    pub requirements: &'a Requirements,
    /// Only on a node where this bundle runs.
    pub affinity: Option<BundleId>,
    /// Only on this node, which has its volumes.
    pub volume_node: Option<NodeKey>,
    /// Taken if it fits, whatever its load.
    pub prefer: Option<NodeKey>,
    /// Taken only if no other fits: the bundle failed there.
    pub avoid: &'a [NodeKey],
    /// These nodes rejected the bundle a moment ago.
    pub rejected_by: &'a [(NodeKey, Rejection)],
}

impl<'a> NewInstance<'a> {
    /// Of a bundle without a past, and without volumes that exist.
    pub(crate) fn first(bundle: BundleId, desired: &'a Desired) -> NewInstance<'a> {
        NewInstance {
            slot: SlotId { bundle, number: 0 },
            requirements: &desired.requirements,
            affinity: desired.affinity,
            volume_node: None,
            prefer: None,
            avoid: &[],
            rejected_by: &[],
        }
    }
}

/// Nodes whose loads differ by at most 10 % count as equally loaded.
const EQUAL_LOAD: u32 = LOAD_MAX / 10;

/// Chooses the node for a new instance, among those that no filter rejects:
///
/// 1. for a replacement, the node where the instance before it ran: the archive is on its disk,
/// 2. a node where the bundle did not fail,
/// 3. the least loaded node; the load of a node is that of its scarcest resource,
/// 4. among equally loaded nodes the one with the highest hash of slot and node. Owners that do not
///    know of each other would otherwise all choose the same node.
pub fn place(cluster: &ClusterView, new: &NewInstance<'_>) -> Option<NodeKey> {
    let fits = |node: &&Node| rejection(cluster, node, new).is_none();
    let preferred = new.prefer.and_then(|key| cluster.node(&key));
    if let Some(node) = preferred.filter(fits) {
        return Some(node.key);
    }
    let fitting = cluster.nodes().filter(fits);
    let (avoided, good): (Vec<&Node>, Vec<&Node>) =
        fitting.partition(|node| new.avoid.contains(&node.key));
    let candidates = if good.is_empty() { avoided } else { good };
    let lowest = candidates.iter().map(|node| node.load).min()?;
    let slot = hash_of_slot(&new.slot);
    let equal = candidates.iter().filter(|node| node.load <= lowest + EQUAL_LOAD);
    equal.map(|node| (mix(slot ^ node.hash), node.key)).max().map(|(_, key)| key)
}

/// The nodes that an operator wants instances to move to.
pub type Moves = BTreeMap<InstanceId, NodeKey>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub bundle: BundleId,
    pub instance: InstanceId,
    pub from: NodeKey,
    pub to: NodeKey,
}

/// One plan has at most so many moves.
const MOVES_MAX: usize = 100;

/// The moves that even out the load of the nodes, beginning with the busiest node. Each leaves its
/// target less loaded than its source was, and does not gather the instances of a bundle.
pub fn rebalance(mut cluster: ClusterView, systems: &[(DesiredState, &Assignment)]) -> Vec<Move> {
    let all = systems.iter().flat_map(|(desired, _)| desired.values());
    let followed: BTreeSet<BundleId> = all.filter_map(|it| it.affinity).collect();
    let mut movable = Vec::new();
    for (desired, assignment) in systems {
        for (id, assigned) in
            assignment.instances().filter(|(id, _)| !followed.contains(&id.bundle))
        {
            let desired = desired.get(&id.bundle).filter(|it| can_move(assignment, assigned, it));
            movable.extend(desired.map(|desired| (id.bundle, assigned, desired)));
        }
    }
    let mut moves = Vec::new();
    while moves.len() < MOVES_MAX {
        movable.sort_by_key(|(_, it, _)| Reverse(cluster.node(&it.node).map(|it| it.load)));
        let next = movable.iter().enumerate().find_map(|(place, (bundle, assigned, desired))| {
            let from =
                cluster.node(&assigned.node).filter(|it| it.status == NodeStatus::Reachable)?;
            let (new, resources) =
                (NewInstance::first(*bundle, desired), &desired.requirements.resources);
            let better = cluster.nodes().filter(|to| {
                to.load_with(resources) < from.load
                    && count_on(to, *bundle) < count_on(from, *bundle)
                    && rejection(&cluster, to, &new).is_none()
            });
            Some((place, better.min_by_key(|it| it.load)?.key))
        });
        let Some((place, to)) = next else { break };
        let (bundle, &Assigned { instance, node: from, .. }, desired) = movable.remove(place);
        cluster.assume_ended(from, instance, &desired.requirements.resources);
        cluster.reserve(to, (instance, bundle), desired.requirements.resources);
        moves.push(Move { bundle, instance, from, to });
    }
    moves
}

/// Whether an instance can get a successor on any other node while it still runs.
fn can_move(assignment: &Assignment, assigned: &Assigned, desired: &Desired) -> bool {
    assigned.phase == Phase::Running
        && !assigned.moving
        && !desired.requirements.exclusive
        && desired.requirements.restart != Restart::Never
        && desired.affinity.is_none()
        && assignment.rollout.as_ref().is_none_or(Rollout::has_ended)
}

/// Chooses a node that has room for new copies and can run all their users. `excluded` has further
/// reasons against nodes. Fails with the reason against each node.
pub(crate) fn place_volumes(
    cluster: &ClusterView,
    desired: &DesiredState,
    sizes: &BTreeMap<VolumeName, Option<u64>>,
    (requested, excluded): (Option<NodeKey>, &[(NodeKey, Rejection)]),
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    let users: BTreeMap<_, _> = sizes.keys().flat_map(|name| users(desired, name)).collect();
    let mut rejected_by = excluded.to_vec();
    for (bundle, desired) in &users {
        rejected_by.extend(rejections(cluster, &NewInstance::first(*bundle, desired)));
    }
    let crowded = cluster.nodes().filter(|node| node.offer.copies.is_full());
    rejected_by.extend(crowded.map(|node| (node.key, Rejection::TooManyVolumes)));
    let disk_bytes = sizes.values().flatten().fold(0, |sum: u64, size| sum.saturating_add(*size));
    let requirements = Requirements::only(Resources { disk_bytes, ..Resources::default() });
    // Spreads volumes over equal nodes.
    let name = sizes.keys().next().map_or("", VolumeName::as_str);
    let bundle = users.keys().next().copied();
    let bundle = bundle.unwrap_or_else(|| BundleId::plain(Digest::of(name.as_bytes())));
    let new = NewInstance {
        slot: SlotId { bundle, number: 0 },
        requirements: &requirements,
        affinity: None,
        volume_node: None,
        prefer: requested,
        avoid: &[],
        rejected_by: &rejected_by,
    };
    let is_requested = |node: &NodeKey| requested.is_none_or(|it| it == *node);
    place(cluster, &new).filter(is_requested).ok_or_else(|| {
        rejections(cluster, &new).into_iter().filter(|(node, _)| is_requested(node)).collect()
    })
}

/// The first thing that stands against each node; nodes that would take the instance are left out.
pub(crate) fn rejections(
    cluster: &ClusterView,
    new: &NewInstance<'_>,
) -> Vec<(NodeKey, Rejection)> {
    let nodes = cluster.nodes();
    nodes.filter_map(|node| Some((node.key, rejection(cluster, node, new)?))).collect()
}

fn rejection(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    FILTERS.iter().find_map(|filter| filter(cluster, node, new))
}

/// What can stand against a node, in the order in which it is checked: the first that does is what
/// `conduct why` tells.
const FILTERS: [Filter; 12] = [
    volume_elsewhere,
    rejected_lately,
    unreachable,
    flapping,
    unreported,
    closed,
    component_kinds,
    roles,
    constraints,
    max_per_node,
    affinity,
    resources,
];

type Filter = fn(&ClusterView, &Node, &NewInstance<'_>) -> Option<Rejection>;

fn volume_elsewhere(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    new.volume_node.is_some_and(|it| it != node.key).then_some(Rejection::VolumeElsewhere)
}

fn rejected_lately(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let lately = new.rejected_by.iter().find(|(by, _)| *by == node.key);
    lately.map(|(_, rejection)| rejection.clone())
}

fn unreachable(_: &ClusterView, node: &Node, _: &NewInstance<'_>) -> Option<Rejection> {
    match node.status {
        NodeStatus::Reachable => None,
        NodeStatus::Unreachable => Some(Rejection::Unreachable),
        NodeStatus::Restarting => Some(Rejection::Restarting),
        NodeStatus::Down { .. } => Some(Rejection::Down),
    }
}

fn flapping(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    (node.flapping_until.is_some() && new.volume_node.is_none()).then_some(Rejection::Flapping)
}

fn unreported(_: &ClusterView, node: &Node, _: &NewInstance<'_>) -> Option<Rejection> {
    (!node.has_reported).then_some(Rejection::Unreported)
}

/// An instance restarts on a drained node if its volumes are there.
fn closed(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    node.closed()
        .or_else(|| cluster.drain_requests.contains(&node.key).then_some(Closed::Draining))
        .filter(|why| *why != Closed::Draining || new.volume_node.is_none())
        .map(Rejection::Closed)
}

fn component_kinds(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let lacking = node.offer.kinds.lacking(new.requirements.kinds);
    (!lacking.is_empty()).then_some(Rejection::Kinds { lacking })
}

fn roles(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let (offered, needed) = (&node.offer.roles, &new.requirements.roles);
    let suits = match cluster.role_matching() {
        RoleMatching::Off => true,
        RoleMatching::All => needed.is_subset(offered),
        RoleMatching::Any => needed.is_empty() || !needed.is_disjoint(offered),
    };
    (!suits).then(|| Rejection::Roles { needed: needed.clone(), rule: cluster.role_matching() })
}

fn constraints(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let mut all = new.requirements.constraints.iter();
    let broken = all.find(|it| !it.allows(node.offer.address, &node.offer.roles));
    broken.cloned().map(Rejection::Constraint)
}

fn max_per_node(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let Requirements { name, max_per_node, .. } = new.requirements;
    (count_on(node, new.slot.bundle) >= *max_per_node as usize)
        .then(|| Rejection::MaxPerNode { name: name.clone(), max_per_node: *max_per_node })
}

fn count_on(node: &Node, bundle: BundleId) -> usize {
    let known = node.instances.values().filter(|it| it.bundle == bundle && it.state.takes_room());
    let reserved = node.reserved.values().filter(|(of, _)| *of == bundle);
    known.count() + reserved.count()
}

fn affinity(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let beside = new.affinity?;
    let runs = |it: &ReportedInstance| it.bundle == beside && it.state == InstanceState::Ready;
    (!node.instances.values().any(runs))
        .then(|| Rejection::Affinity { name: beside.short().into() })
}

fn resources(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    shortage(&new.requirements.resources, &node.free)
}

/// The first resource of which less is free than needed.
pub fn shortage(needed: &Resources, free: &Resources) -> Option<Rejection> {
    let table = [
        (Resource::Cpu, needed.cpu_millis, free.cpu_millis),
        (Resource::Memory, needed.memory_bytes, free.memory_bytes),
        (Resource::Disk, needed.disk_bytes, free.disk_bytes),
    ];
    let short = table.into_iter().find(|(_, needed, free)| needed > free);
    short.map(|(of, needed, free)| Rejection::Short { of, needed, free })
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

/// What holds new instances back for a while.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holds {
    /// Slots that wait for their restart delay.
    pub(crate) slots: BTreeSet<SlotId>,
    /// Bundles that failed to start: how many of their instances may be on their way up.
    pub(crate) starts_max: BTreeMap<BundleId, usize>,
    /// Who rejected a bundle a moment ago, and why.
    pub(crate) rejections: BTreeMap<BundleId, Vec<(NodeKey, Rejection)>>,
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
    pub(crate) shortages: BTreeMap<BundleId, Shortage>,
    /// An instance stays on a drained node until another node has room.
    pub(crate) waits_for_room: bool,
    /// Bundles that should run, and whose volumes have a problem that lasts.
    pub(crate) volume_waits: BTreeMap<BundleId, VolumeWait>,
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
        SlotRoom { left: Assignment::SLOTS_MAX.saturating_sub(taken), begun: BTreeSet::new() };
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
    let new = new_instance(situation, slot);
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
    volume_access::check(cluster, situation.assignment, requirements)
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
        match place_volumes(cluster, desired, &sizes, (new.volume_node, new.rejected_by)) {
            Ok(node) => return plan.creations.push((bundle, node)),
            Err(rejections) => rejections,
        }
    };
    plan.shortages.insert(bundle, Shortage { missing: 1, rejections });
}

/// After this many quick ends in a row another node is tried.
const QUICK_ENDS_MAX: u32 = 3;

fn new_instance<'a>(situation: &Situation<'a>, slot: SlotId) -> NewInstance<'a> {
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
        prefer: restart_node(situation.assignment, slot.bundle)
            .or(prefer)
            .or(target)
            .filter(|node| !avoid.contains(node)),
        avoid,
        rejected_by: rejected_by.map_or(&[], Vec::as_slice),
    }
}

/// The slots that an assignment has room for.
struct SlotRoom {
    left: usize,
    /// Bundles that got their first slot.
    begun: BTreeSet<BundleId>,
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
        tally.stop_newest(plan);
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
        for (id, assigned) in std::mem::take(&mut self.counted) {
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
        for (id, assigned) in std::mem::take(&mut self.moving) {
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

    /// Ends what is too much: first what only waits, then what is newest.
    fn stop_newest(&mut self, plan: &mut Plan) {
        let too_many = self.counted.len().saturating_sub(self.wanted);
        self.counted.sort_unstable_by_key(|(id, assigned)| {
            Reverse((assigned.phase == Phase::Pending, assigned.since, id.number))
        });
        for (id, _) in self.counted.drain(..too_many) {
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

/// Whether an instance that cannot run beside a successor stays on its drained node.
pub(crate) fn stays(
    cluster: &ClusterView,
    (id, assigned): (SlotId, &Assigned),
    desired: &Desired,
) -> bool {
    let has_no_node = || place(cluster, &NewInstance::first(id.bundle, desired)).is_none();
    cluster.closed(&assigned.node) == Some(Closed::Draining)
        && (!desired.requirements.volumes.is_empty()
            || assigned.phase == Phase::Running && has_no_node())
}

fn hash_of_slot(slot: &SlotId) -> u64 {
    let configuration = slot.bundle.configuration.as_ref().map_or(0, first_bytes);
    let bundle = first_bytes(&slot.bundle.bundle) ^ mix(configuration);
    mix(bundle ^ mix(u64::from(slot.number)))
}
