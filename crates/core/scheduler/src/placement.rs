//! Which node gets the next instance ([`place`]), and which moves would spread the load evenly
//! ([`rebalance`]).
//!
//! Pure: whoever decides from the same arguments comes to the same result. Nothing here waits or
//! remembers.

use std::cmp::Reverse;
use std::sync::Arc;

use conduct_model::runtime::ComponentKind;
use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, Resources, Restart, SortedMap, SortedSet, Spread,
    VolumeName, ZONE, label,
};

use crate::assignment::{
    Assigned, Assignment, Desired, DesiredState, Phase, Requirements, Rollout, SlotId, first_bytes,
    mix,
};
use crate::cluster_view::{
    Closed, ClusterView, InstanceState, LOAD_MAX, Node, NodeStatus, Rejection, ReportedInstance,
    Resource, RoleMatching,
};
use crate::volume_access::{node_of, users};

/// An instance that needs a node.
#[derive(Clone, Copy, Debug)]
pub struct NewInstance<'a> {
    pub slot: SlotId,
    pub requirements: &'a Requirements,
    /// Only on a node where this bundle runs.
    pub affinity: Option<BundleId>,
    /// Only on this node, which has its volumes.
    pub volume_node: Option<NodeKey>,
    /// Taken if it fits, whatever runs there.
    pub target: Option<NodeKey>,
    /// Taken unless another node spreads the instances better.
    pub prefer: Option<NodeKey>,
    pub neighbours: &'a Neighbours,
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
            target: None,
            prefer: None,
            neighbours: &NO_NEIGHBOURS,
            avoid: &[],
            rejected_by: &[],
        }
    }
}

/// Nodes whose loads differ by at most 10 % count as equally loaded.
const EQUAL_LOAD: u32 = LOAD_MAX / 10;

/// In a larger cluster, the search for a node ends when it has found [`SAMPLE`] nodes that fit and have no
/// neighbour. So replicas still share no node while there are enough.
const COMPARED_NODES_MAX: usize = 500;
const SAMPLE: usize = 100;

/// Chooses the node for a new instance, among those that no filter rejects:
///
/// 1. a node where the bundle did not fail,
/// 2. the node with the least crowding (see [`Neighbours`]),
/// 3. for a replacement, the node where the instance before it ran: the archive is on its disk,
/// 4. the least loaded node; the load of a node is that of its scarcest resource,
/// 5. among equally loaded nodes the one with the highest hash of slot and node. Owners that do not
///    know of each other would otherwise all choose the same node.
pub fn place(cluster: &ClusterView, new: &NewInstance<'_>) -> Option<NodeKey> {
    let fits = |node: &&Node| rejection(cluster, node, new).is_none();
    if let Some(node) = new.target.and_then(|key| cluster.node(&key)).filter(fits) {
        return Some(node.key);
    }
    let slot = hash_of_slot(&new.slot);
    let mut left = if cluster.node_count() > COMPARED_NODES_MAX { SAMPLE } else { usize::MAX };
    let first = NodeKey::from_digest(Digest::of(&slot.to_le_bytes()));
    let sample = cluster.nodes_from(first).filter(fits).take_while(|node| {
        let Neighbours { replicas, releases, apart, .. } = new.neighbours;
        let is_free = [replicas, releases, apart].iter().all(|it| !it.contains_key(&node.key));
        let is_wanted = left > 0;
        left = left.saturating_sub(usize::from(is_free && !new.avoid.contains(&node.key)));
        is_wanted
    });
    let preferred = new.prefer.and_then(|key| cluster.node(&key)).filter(fits);
    let (avoided, good): (Vec<&Node>, Vec<&Node>) =
        sample.chain(preferred).partition(|node| new.avoid.contains(&node.key));
    let mut candidates = if good.is_empty() { avoided } else { good };
    if *new.neighbours != NO_NEIGHBOURS {
        let crowd = Crowd::new(cluster, new.requirements, new.neighbours);
        let least = candidates.iter().map(|node| crowd.at(node)).min()?;
        candidates.retain(|node| crowd.at(node) == least);
    }
    if candidates.iter().any(|node| Some(node.key) == new.prefer) {
        return new.prefer;
    }
    let lowest = candidates.iter().map(|node| node.load).min()?;
    let equal = candidates.iter().filter(|node| node.load <= lowest + EQUAL_LOAD);
    equal.map(|node| (mix(slot ^ node.hash), node.key)).max().map(|(_, key)| key)
}

/// The instances that another one should keep away from, counted by node.
///
/// A node without a replica always comes first, so that replicas share no node while there are enough.
/// Then come nodes without a service to stay apart from, and then the zones with the fewest of both.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Neighbours {
    pub(crate) replicas: SortedMap<NodeKey, u32>,
    /// Of other releases of the service.
    pub(crate) releases: SortedMap<NodeKey, u32>,
    apart: SortedMap<NodeKey, u32>,
    /// The other numbered replicas of its service. It never shares a node with one.
    siblings: SortedMap<NodeKey, Arc<str>>,
}

/// A neighbour with a volume counts so many times: one without can still move away.
const STAYS_WEIGHT: u32 = 100;

pub(crate) static NO_NEIGHBOURS: Neighbours = Neighbours {
    replicas: SortedMap::new(),
    releases: SortedMap::new(),
    apart: SortedMap::new(),
    siblings: SortedMap::new(),
};

impl Neighbours {
    /// `planned` are instances that the assignment does not have yet.
    pub(crate) fn of(
        (desired, assignment): (&DesiredState, &Assignment),
        bundle: BundleId,
        planned: impl Iterator<Item = (BundleId, NodeKey)>,
    ) -> Neighbours {
        let mut neighbours = Neighbours::default();
        let Some(own) = desired.get(&bundle).map(|it| &it.requirements) else { return neighbours };
        let instances = assignment.instances().filter(|(_, it)| it.counts());
        let instances = instances.map(|(id, it)| (id.bundle, it.node));
        // A service with a volume belongs to the node of that, also while it does not run.
        let volumes =
            desired.iter().filter(|(other, _)| **other != bundle).filter_map(|(other, it)| {
                Some((
                    *other,
                    node_of(assignment, &it.requirements)
                        .filter(|_| it.requirements.name != own.name)?,
                ))
            });
        let mut placed = SortedSet::new();
        for (other, node) in instances.chain(planned).chain(volumes) {
            let (counts, weight) = match desired.get(&other).map(|it| &it.requirements) {
                _ if other == bundle => (&mut neighbours.replicas, 1),
                Some(it) if it.name == own.name => (&mut neighbours.releases, 1),
                Some(it) if own.is_apart_from(it) && placed.insert((&it.name, node)) => {
                    // A volume that a lower scale has left behind takes no node away.
                    if desired[&other].scale > 0
                        && own.spread.is_numbered
                        && it.spread.is_numbered
                        && own.spread.group == it.spread.group
                    {
                        neighbours.siblings.insert(node, Arc::clone(&it.name));
                    }
                    (&mut neighbours.apart, if it.volumes.is_empty() { 1 } else { STAYS_WEIGHT })
                }
                _ => continue,
            };
            *counts.entry(node).or_default() += weight;
        }
        neighbours
    }

    /// One replica on this node does not count.
    pub(crate) fn remove_replica(&mut self, node: NodeKey) {
        self.replicas.entry(node).and_modify(|count| *count = count.saturating_sub(1));
    }
}

/// The labels that a bundle asks for, and the zone.
const LEVELS: usize = Spread::LABELS_MAX + 1;

/// The lower, the better for one more instance. Fields count in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Crowding {
    replicas: u32,
    apart: u32,
    /// Replicas and services to stay apart from, on all nodes that have the same labels up to each.
    zones: [(u32, u32); LEVELS],
    /// Only if they could get in each other's way.
    releases: u32,
}

/// [`Neighbours`], also counted by the labels of their nodes.
pub(crate) struct Crowd<'a> {
    requirements: &'a Requirements,
    neighbours: &'a Neighbours,
    zones: SortedMap<u64, (u32, u32)>,
}

impl<'a> Crowd<'a> {
    pub(crate) fn new(
        cluster: &ClusterView,
        requirements: &'a Requirements,
        neighbours: &'a Neighbours,
    ) -> Crowd<'a> {
        let mut zones: SortedMap<u64, (u32, u32)> = SortedMap::new();
        let replicas = neighbours.replicas.iter().map(|(node, count)| (node, (*count, 0)));
        let apart = neighbours.apart.iter().map(|(node, count)| (node, (0, *count)));
        for (node, (replicas, apart)) in replicas.chain(apart) {
            for zone in cluster.node(node).into_iter().flat_map(|it| zones_of(it, requirements)) {
                let counts = zones.entry(zone).or_default();
                *counts = (counts.0 + replicas, counts.1 + apart);
            }
        }
        Crowd { requirements, neighbours, zones }
    }

    pub(crate) fn at(&self, node: &Node) -> Crowding {
        let count = |counts: &SortedMap<NodeKey, u32>| counts.get(&node.key).copied().unwrap_or(0);
        let mut zones = [(0, 0); LEVELS];
        for (counts, zone) in zones.iter_mut().zip(zones_of(node, self.requirements)) {
            *counts = self.zones.get(&zone).copied().unwrap_or_default();
        }
        let Neighbours { replicas, releases, apart, .. } = self.neighbours;
        let releases = if self.requirements.can_overlap { 0 } else { count(releases) };
        Crowding { replicas: count(replicas), apart: count(apart), zones, releases }
    }
}

/// A hash of the values of a node's labels, up to each level. Nodes without a label are one zone.
fn zones_of(node: &Node, requirements: &Requirements) -> impl Iterator<Item = u64> {
    let names = requirements.spread.labels.iter().map(String::as_str).chain([ZONE]);
    names.scan(0, |hash: &mut u64, name| {
        let value = label(&node.offer.roles, name).unwrap_or_default();
        *hash = value.bytes().fold(mix(*hash), |hash, byte| mix(hash ^ u64::from(byte)));
        Some(*hash)
    })
}

/// The nodes that an operator wants instances to move to.
pub type Moves = SortedMap<InstanceId, NodeKey>;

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
/// target less loaded than its source was, and none spreads the instances of a bundle less.
pub fn rebalance(mut cluster: ClusterView, systems: &[(DesiredState, &Assignment)]) -> Vec<Move> {
    let all = systems.iter().flat_map(|(desired, _)| desired.values());
    let followed: SortedSet<BundleId> = all.filter_map(|it| it.affinity).collect();
    let mut movable = Vec::new();
    for (desired, assignment) in systems {
        for (id, assigned) in
            assignment.instances().filter(|(id, _)| !followed.contains(&id.bundle))
        {
            let own = desired.get(&id.bundle).filter(|it| can_move(assignment, assigned, it));
            movable.extend(own.map(|own| (id.bundle, assigned, own, (desired, *assignment))));
        }
    }
    let mut moves: Vec<Move> = Vec::new();
    while moves.len() < MOVES_MAX {
        movable.sort_by_key(|(_, it, ..)| Reverse(cluster.node(&it.node).map(|it| it.load)));
        let next =
            movable.iter().enumerate().find_map(|(place, (bundle, assigned, desired, system))| {
                let from =
                    cluster.node(&assigned.node).filter(|it| it.status == NodeStatus::Reachable)?;
                let (new, resources) =
                    (NewInstance::first(*bundle, desired), &desired.requirements.resources);
                let lighter = cluster.nodes().filter(|to| {
                    to.load_with(resources) < from.load && rejection(&cluster, to, &new).is_none()
                });
                let mut lighter = lighter.peekable();
                lighter.peek()?;
                let planned = moves.iter().filter(|it| it.bundle == *bundle);
                let mut neighbours =
                    Neighbours::of(*system, *bundle, planned.clone().map(|it| (it.bundle, it.to)));
                planned
                    .map(|it| it.from)
                    .chain([from.key])
                    .for_each(|it| neighbours.remove_replica(it));
                let crowd = Crowd::new(&cluster, &desired.requirements, &neighbours);
                let better = lighter.filter(|to| crowd.at(to) <= crowd.at(from));
                Some((place, better.min_by_key(|it| it.load)?.key))
            });
        let Some((place, to)) = next else { break };
        let (bundle, &Assigned { instance, node: from, .. }, desired, _) = movable.remove(place);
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

/// Chooses a node that has room for new copies and can run all their users. `wishes` has the node that an
/// operator wants and further reasons against nodes, and `planned` the bundles whose volumes are created with
/// these. Fails with the reason against each node.
pub(crate) fn place_volumes(
    cluster: &ClusterView,
    system: (&DesiredState, &Assignment),
    sizes: &SortedMap<VolumeName, Option<u64>>,
    wishes: (Option<NodeKey>, &[(NodeKey, Rejection)]),
    planned: &[(BundleId, NodeKey)],
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    place_copies(cluster, system, sizes, wishes, planned, (None, &[]))
}

/// The same for mirrors, in another zone than `primary` if there is one, and on an `avoided` node only if
/// no other fits.
pub(crate) fn place_mirror(
    cluster: &ClusterView,
    system: (&DesiredState, &Assignment),
    sizes: &SortedMap<VolumeName, Option<u64>>,
    (requested, excluded): (Option<NodeKey>, &[(NodeKey, Rejection)]),
    (primary, avoided): (NodeKey, &[NodeKey]),
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    let lacking = [ComponentKind::Mirror].into_iter().collect();
    let unable = cluster.nodes().filter(|it| !it.offer.kinds.has(ComponentKind::Mirror));
    let unable = unable.map(|it| (it.key, Rejection::Kinds { lacking }));
    let own = [(primary, Rejection::HasVolume)];
    let excluded: Vec<_> = own.iter().chain(excluded).cloned().chain(unable).collect();
    place_copies(cluster, system, sizes, (requested, &excluded), &[], (Some(primary), avoided))
}

fn place_copies(
    cluster: &ClusterView,
    (desired, assignment): (&DesiredState, &Assignment),
    sizes: &SortedMap<VolumeName, Option<u64>>,
    (requested, excluded): (Option<NodeKey>, &[(NodeKey, Rejection)]),
    planned: &[(BundleId, NodeKey)],
    (primary, avoid): (Option<NodeKey>, &[NodeKey]),
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    let users: SortedMap<_, _> = sizes.keys().flat_map(|name| users(desired, name)).collect();
    let mut rejected_by = excluded.to_vec();
    for (bundle, desired) in &users {
        rejected_by.extend(rejections(cluster, &NewInstance::first(*bundle, desired)));
    }
    // The node that takes over mounts a file system that the other has written.
    let can_pair = |one: &NodeKey, other: &NodeKey| {
        one != other && cluster.is_agent(one) == cluster.is_agent(other)
    };
    let has_partner = |node: &NodeKey| match &primary {
        Some(primary) => can_pair(node, primary),
        None => cluster
            .nodes()
            .any(|it| can_pair(node, &it.key) && cluster.offers(&it.key, ComponentKind::Mirror)),
    };
    let mut declared = users.values().flat_map(|it| &it.requirements.volumes);
    if primary.is_some() || declared.any(|it| it.is_mirrored) {
        let able = cluster.nodes().filter(|it| it.offer.kinds.has(ComponentKind::Mirror));
        rejected_by.extend(
            able.filter(|it| !has_partner(&it.key)).map(|it| (it.key, Rejection::NoPartner)),
        );
    }
    let crowded = cluster.nodes().filter(|node| node.offer.copies.is_full());
    rejected_by.extend(crowded.map(|node| (node.key, Rejection::TooManyVolumes)));
    let disk_bytes = sizes.values().flatten().fold(0, |sum: u64, size| sum.saturating_add(*size));
    let requirements = Requirements::only(Resources { disk_bytes, ..Resources::default() });
    // Spreads volumes over equal nodes.
    let name = sizes.keys().next().map_or("", VolumeName::as_str);
    let bundle = users.keys().next().copied();
    let bundle = bundle.unwrap_or_else(|| BundleId::plain(Digest::of(name.as_bytes())));
    let mut neighbours = Neighbours::of((desired, assignment), bundle, planned.iter().copied());
    neighbours.replicas = primary.map(|it| (it, 1)).into_iter().collect();
    neighbours.siblings.retain(|_, _| primary.is_none());
    let new = NewInstance {
        slot: SlotId { bundle, number: 0 },
        requirements: &requirements,
        affinity: None,
        volume_node: None,
        target: requested,
        prefer: None,
        neighbours: &neighbours,
        avoid,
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

/// Whether a node is of the kind that a bundle needs, whatever runs there now.
pub(crate) fn suits(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> bool {
    let filters: [Filter; 4] = [unreported, component_kinds, roles, constraints];
    filters.iter().all(|filter| filter(cluster, node, new).is_none())
        && node.offer.capacity.covers(&new.requirements.resources)
}

/// What can stand against a node, in the order in which it is checked: the first that does is what
/// `conduct why` tells.
const FILTERS: [Filter; 13] = [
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
    sibling,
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

/// A replica whose mirror has taken over runs where that is.
fn sibling(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let name = new.neighbours.siblings.get(&node.key).filter(|_| new.volume_node.is_none())?;
    Some(Rejection::Sibling { name: Arc::clone(name) })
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
