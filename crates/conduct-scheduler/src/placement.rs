//! Which node gets the next instance ([`place`]), and which moves would spread the load evenly
//! ([`rebalance`]).
//!
//! Pure: whoever decides from the same arguments comes to the same result. Nothing here waits or
//! remembers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use conduct_model::{BundleId, Digest, InstanceId, NodeKey, Resources, Restart, VolumeName};

use crate::assignment::{
    Assigned, Assignment, Desired, DesiredState, Phase, Requirements, Rollout, SlotId, first_bytes,
    mix,
};
use crate::cluster_view::{
    Closed, ClusterView, InstanceState, LOAD_MAX, Node, NodeStatus, Rejection, ReportedInstance,
    Resource, RoleMatching,
};
use crate::volume_access::users;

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
pub(crate) fn can_move(assignment: &Assignment, assigned: &Assigned, desired: &Desired) -> bool {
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

pub(crate) fn rejection(
    cluster: &ClusterView,
    node: &Node,
    new: &NewInstance<'_>,
) -> Option<Rejection> {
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
