//! Node selection for new instances ([`place`]).
//!
//! All functions are pure and deterministic, so every node computes the same result from the same
//! inputs.

use std::sync::Arc;

use conduct_model::runtime::{ComponentKind, Hardware};
use conduct_model::{
    CopyCount, Digest, NodeKey, Resources, SortedMap, SortedSet, SpecId, Spread, VolumeName, ZONE,
    label, mix,
};

use crate::assignment::{
    AssignedInstance, Assignment, DesiredSpec, DesiredState, Phase, Requirements, Rollout, SlotId,
    spec_hash,
};
use crate::cluster_view::{
    ClosedReason, ClusterView, InstanceState, LOAD_MAX, Node, NodeStatus, Rejection,
    ReportedInstance, Resource, RoleMatching, Standby,
};
use crate::volume_access::{declared_copies, own_node, specs_using};

/// A placement request for one instance.
#[derive(Clone, Copy, Debug)]
pub struct NewInstance<'a> {
    pub slot: SlotId,
    pub requirements: &'a Requirements,
    /// Whether a node may exceed [`Requirements::max_per_node`] by one.
    pub is_surging: bool,
    /// Restricts placement to nodes that run the given spec.
    pub affinity: Option<SpecId>,
    /// Restricts placement to the node that hosts the instance's volumes.
    pub volume_node: Option<NodeKey>,
    /// Node to place the instance on if that node is eligible, even if another node would spread
    /// the instances better.
    pub target: Option<NodeKey>,
    /// Node to prefer, unless another one spreads the instances better.
    pub prefer: Option<NodeKey>,
    pub neighbors: &'a Neighbors,
    /// Nodes on which the spec has failed, used only as a last resort.
    pub avoid: &'a [NodeKey],
    /// Nodes that recently rejected the spec, with the reason.
    pub rejected_by: &'a [(NodeKey, Rejection)],
}

impl<'a> NewInstance<'a> {
    /// Creates a placement request for a spec with no placement history and no existing volumes.
    pub(crate) fn first(spec: SpecId, desired: &'a DesiredSpec) -> NewInstance<'a> {
        NewInstance {
            slot: SlotId { spec, number: 0 },
            requirements: &desired.requirements,
            is_surging: desired.is_surging,
            affinity: desired.affinity,
            volume_node: None,
            target: None,
            prefer: None,
            neighbors: &NO_NEIGHBORS,
            avoid: &[],
            rejected_by: &[],
        }
    }
}

/// Load difference within which nodes count as equally loaded (10%).
const EQUAL_LOAD: u32 = LOAD_MAX / 10;

/// Largest cluster in which the scheduler compares all nodes when it places an instance. In larger
/// clusters, it stops searching once it has [`SAMPLE_SIZE`] eligible nodes. Nodes that run a
/// conflicting instance do not count toward that number, so replicas still get separate nodes where
/// possible.
const COMPARED_NODES_MAX: usize = 500;
const SAMPLE_SIZE: usize = 100;

/// Selects a node for a new instance. Among the nodes that pass all filters, it prefers, in order:
///
/// 1. Nodes on which the spec has not failed.
/// 2. Nodes with the fewest related instances nearby (see [`Neighbors`]).
/// 3. The node that ran the instance being replaced, because it has the archive cached.
/// 4. The least loaded nodes, measured by their scarcest resource.
///
/// Ties are broken by a hash of the slot and the node, so that the schedulers of different projects
/// do not all pick the same node.
pub fn place(cluster: &ClusterView, new: &NewInstance<'_>) -> Option<NodeKey> {
    let fits = |node: &&Node| rejection(cluster, node, new).is_none();
    if let Some(node) = new.target.and_then(|key| cluster.node(&key)).filter(fits) {
        return Some(node.key);
    }

    let slot = slot_hash(&new.slot);
    let mut remaining =
        if cluster.node_count() > COMPARED_NODES_MAX { SAMPLE_SIZE } else { usize::MAX };
    let first = NodeKey::from_digest(Digest::of(&slot.to_le_bytes()));
    let sample = cluster.nodes_from(first).filter(fits).take_while(|node| {
        let Neighbors { replicas, specs, anti_affinity, .. } = new.neighbors;
        let is_free =
            [replicas, specs, anti_affinity].iter().all(|counts| !counts.contains_key(&node.key));
        let is_wanted = remaining > 0;
        remaining =
            remaining.saturating_sub(usize::from(is_free && !new.avoid.contains(&node.key)));
        is_wanted
    });

    let preferred = new.prefer.and_then(|key| cluster.node(&key)).filter(fits);
    let (avoided, good): (Vec<&Node>, Vec<&Node>) =
        sample.chain(preferred).partition(|node| new.avoid.contains(&node.key));
    let mut candidates = if good.is_empty() { avoided } else { good };
    if *new.neighbors != NO_NEIGHBORS {
        let scorer = SpreadScorer::new(cluster, new.requirements, new.neighbors);
        let least = candidates.iter().map(|node| scorer.score(node)).min()?;
        candidates.retain(|node| scorer.score(node) == least);
    }

    if candidates.iter().any(|node| Some(node.key) == new.prefer) {
        return new.prefer;
    }

    let keeps_standby = |node: &&Node| standby_conflict(cluster, node, new, |_| true).is_none();
    if candidates.iter().any(keeps_standby) {
        candidates.retain(keeps_standby);
    }

    let lowest = candidates.iter().map(|node| node.load).min()?;
    let equal = candidates.iter().filter(|node| node.load <= lowest + EQUAL_LOAD);
    equal.map(|node| (mix(slot ^ node.hash), node.key)).max().map(|(_, key)| key)
}

/// Per-node counts of the instances that a new instance should not share a node with.
///
/// Placement first prefers nodes without a replica of the same service, so that each replica gets
/// its own node if possible. It then prefers nodes without anti-affinity conflicts, and finally the
/// zones with the fewest replicas and conflicts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Neighbors {
    pub(crate) replicas: SortedMap<NodeKey, u32>,
    /// Per-node instance counts of the service's other specs.
    pub(crate) specs: SortedMap<NodeKey, u32>,
    anti_affinity: SortedMap<NodeKey, u32>,
    /// Nodes that host the service's other numbered replicas, which must not share a node.
    siblings: SortedMap<NodeKey, Arc<str>>,
}

/// How strongly anti-affinity avoids an instance that has a volume, and therefore cannot move off
/// its node. Other instances have a weight of 1.
const PINNED_WEIGHT: u32 = 100;

pub(crate) static NO_NEIGHBORS: Neighbors = Neighbors {
    replicas: SortedMap::new(),
    specs: SortedMap::new(),
    anti_affinity: SortedMap::new(),
    siblings: SortedMap::new(),
};

impl Neighbors {
    /// Counts, per node, the instances that a new instance of `spec` should preferably not share
    /// a node with. Includes the `planned` instances, which are not in the assignment yet.
    pub(crate) fn of(
        desired: &DesiredState,
        assignment: &Assignment,
        spec: SpecId,
        planned: impl Iterator<Item = (SpecId, NodeKey)>,
    ) -> Neighbors {
        let mut neighbors = Neighbors::default();
        let Some(own) = desired.get(&spec).map(|entry| &entry.requirements) else {
            return neighbors;
        };
        let instances =
            assignment.instances().filter(|(_, assigned)| assigned.counts_toward_scale());
        let instances = instances.map(|(id, assigned)| (id.spec, assigned.node));
        // A service with a volume is pinned to that volume's node, even while it is not running.
        let volumes = desired.iter().filter_map(|(other, entry)| {
            let node = own_node(assignment, &entry.requirements)?;
            (entry.requirements.name != own.name).then_some((*other, node))
        });

        let mut placed = SortedSet::new();
        for (other, node) in instances.chain(planned).chain(volumes) {
            let (counts, weight) = match desired.get(&other).map(|entry| &entry.requirements) {
                _ if other == spec => (&mut neighbors.replicas, 1),
                Some(requirements) if requirements.name == own.name => (&mut neighbors.specs, 1),
                Some(requirements)
                    if own.has_anti_affinity_with(requirements)
                        && placed.insert((&requirements.name, node)) =>
                {
                    // A volume left over from a scale-down does not exclude its node.
                    if desired[&other].scale > 0
                        && own.placement.spread.is_numbered
                        && requirements.placement.spread.is_numbered
                        && own.placement.spread.group == requirements.placement.spread.group
                    {
                        neighbors.siblings.insert(node, requirements.display_name().into());
                    }
                    (
                        &mut neighbors.anti_affinity,
                        if requirements.volumes.local.is_empty() { 1 } else { PINNED_WEIGHT },
                    )
                }
                _ => continue,
            };
            *counts.entry(node).or_default() += weight;
        }
        neighbors
    }

    /// Decrements the replica count of `node`.
    pub(crate) fn remove_replica(&mut self, node: NodeKey) {
        self.replicas.entry(node).and_modify(|count| *count = count.saturating_sub(1));
    }
}

/// Number of topology levels for spreading: the spec's spread labels plus the zone.
const LEVELS: usize = Spread::LABELS_MAX + 1;

/// Rates how evenly instances would be spread if a node were chosen. Lower is better. Fields are
/// compared in declaration order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Crowding {
    replicas: u32,
    anti_affinity: u32,
    /// Two counts for each failure domain that contains the node, such as its zone: the replicas in
    /// that domain, and the anti-affinity conflicts there.
    zones: [(u32, u32); LEVELS],
    /// Number of instances on the node that belong to other specs of the same service. Always zero
    /// if old and new specs can run side by side.
    specs: u32,
}

/// Scores nodes so that instances spread across failure domains. [`Neighbors`] lists the existing
/// instances that a new instance should avoid. A node's score, [`Crowding`], counts how many of
/// them share a failure domain with that node.
pub(crate) struct SpreadScorer<'a> {
    requirements: &'a Requirements,
    neighbors: &'a Neighbors,
    zones: SortedMap<u64, (u32, u32)>,
}

impl<'a> SpreadScorer<'a> {
    pub(crate) fn new(
        cluster: &ClusterView,
        requirements: &'a Requirements,
        neighbors: &'a Neighbors,
    ) -> SpreadScorer<'a> {
        let mut zones: SortedMap<u64, (u32, u32)> = SortedMap::new();
        let replicas = neighbors.replicas.iter().map(|(node, count)| (node, (*count, 0)));
        let anti_affinity = neighbors.anti_affinity.iter().map(|(node, count)| (node, (0, *count)));
        for (node, (replicas, anti_affinity)) in replicas.chain(anti_affinity) {
            for zone in cluster.node(node).into_iter().flat_map(|node| zones_of(node, requirements))
            {
                let counts = zones.entry(zone).or_default();
                *counts = (counts.0 + replicas, counts.1 + anti_affinity);
            }
        }
        SpreadScorer { requirements, neighbors, zones }
    }

    pub(crate) fn score(&self, node: &Node) -> Crowding {
        let count = |counts: &SortedMap<NodeKey, u32>| counts.get(&node.key).copied().unwrap_or(0);
        let mut zones = [(0, 0); LEVELS];
        for (counts, zone) in zones.iter_mut().zip(zones_of(node, self.requirements)) {
            *counts = self.zones.get(&zone).copied().unwrap_or_default();
        }
        let Neighbors { replicas, specs, anti_affinity, .. } = self.neighbors;
        let specs = if self.requirements.lifecycle.can_overlap { 0 } else { count(specs) };
        Crowding { replicas: count(replicas), anti_affinity: count(anti_affinity), zones, specs }
    }
}

/// Returns the node's failure domain at each topology level, as a hash. Nodes that have no label
/// for a level are all in the same domain at that level.
fn zones_of(node: &Node, requirements: &Requirements) -> impl Iterator<Item = u64> {
    let names = requirements.placement.spread.labels.iter().map(String::as_str).chain([ZONE]);
    names.scan(0, |hash: &mut u64, name| {
        let value = label(&node.offer.roles, name).unwrap_or_default();
        *hash = value.bytes().fold(mix(*hash), |hash, byte| mix(hash ^ u64::from(byte)));
        Some(*hash)
    })
}

/// Returns whether the instance can be moved to another node. This requires that its replacement
/// can start while the instance is still running.
pub(crate) fn can_move(
    assignment: &Assignment,
    assigned: &AssignedInstance,
    desired: &DesiredSpec,
) -> bool {
    assigned.phase == Phase::Running
        && !assigned.moving
        && !desired.requirements.exclusive
        && !desired.requirements.has_anonymous_volumes
        && !desired.requirements.lifecycle.runs_once()
        && desired.affinity.is_none()
        && assignment.rollouts.iter().all(Rollout::is_finished)
}

/// Selects a node that has enough free space for new volumes and can run all specs that use them.
/// On failure, returns the rejection reason for each node.
///
/// `restrictions` holds the node requested by an operator, if any, and the nodes to exclude.
/// `planned` lists the other specs whose volumes are being created.
pub(crate) fn place_volumes(
    cluster: &ClusterView,
    project: (&DesiredState, &Assignment),
    sizes: &SortedMap<VolumeName, Option<u64>>,
    restrictions: (Option<NodeKey>, &[(NodeKey, Rejection)]),
    planned: &[(SpecId, NodeKey)],
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    let (desired, assignment) = project;
    let (requested, excluded) = restrictions;

    // A service that has not started yet may need a replica of these volumes.
    let mut declared = desired.values().flat_map(|user| &user.requirements.volumes.local);
    let may_replicate =
        declared.any(|volume| volume.copies == CopyCount::Two && sizes.contains_key(&volume.name));
    let is_automatic = sizes
        .keys()
        .all(|name| declared_copies(desired, name).unwrap_or_default() == CopyCount::Auto)
        && cluster.nodes().any(|node| !node.offer.nearby.is_empty());
    let lacks_peers = |node: &NodeKey| {
        may_replicate && !cluster.has_replication_peer(node)
            || is_automatic && !cluster.replicates_by_default(node)
    };
    let avoid = &Vec::from_iter(cluster.nodes().map(|node| node.key).filter(lacks_peers));
    let constraints = CopyConstraints { requested, excluded, primary: None, avoid };
    place_copies(cluster, desired, assignment, sizes, planned, constraints)
}

/// Selects a node for volume replicas, preferably in a different zone than `primary`. Nodes in
/// `avoided` are used only as a last resort.
pub(crate) fn place_volume_replica(
    cluster: &ClusterView,
    project: (&DesiredState, &Assignment),
    sizes: &SortedMap<VolumeName, Option<u64>>,
    requested: Option<NodeKey>,
    excluded: &[(NodeKey, Rejection)],
    primary: NodeKey,
    avoided: &[NodeKey],
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    let missing = [ComponentKind::Replica].into_iter().collect();
    let unable = cluster.nodes().filter(|node| !node.offer.kinds.has(ComponentKind::Replica));
    let unable = unable.map(|node| (node.key, Rejection::Kinds { missing }));
    let own = [(primary, Rejection::HasVolume)];
    let excluded: Vec<_> = own.iter().chain(excluded).cloned().chain(unable).collect();
    let (desired, assignment) = project;

    // Prefer a node that can run all of the volumes' instances at once.
    let users: SortedMap<_, _> = sizes.keys().flat_map(|name| specs_using(desired, name)).collect();
    let instances =
        users.values().flat_map(|user| (0..user.scale).map(|_| &user.requirements.resources));
    let needed = instances.fold(Resources::default(), |sum, one| sum.saturating_add(one));
    let small = cluster.nodes().filter(|node| !node.free.covers(&needed)).map(|node| node.key);
    // If a replica must be replaced, redundancy matters more than capacity.
    let avoid = &if avoided.is_empty() { small.collect() } else { avoided.to_vec() };
    let constraints =
        CopyConstraints { requested, excluded: &excluded, primary: Some(primary), avoid };
    place_copies(cluster, desired, assignment, sizes, &[], constraints)
}

#[derive(Clone, Copy)]
struct CopyConstraints<'a> {
    requested: Option<NodeKey>,
    excluded: &'a [(NodeKey, Rejection)],
    primary: Option<NodeKey>,
    avoid: &'a [NodeKey],
}

fn place_copies(
    cluster: &ClusterView,
    desired: &DesiredState,
    assignment: &Assignment,
    sizes: &SortedMap<VolumeName, Option<u64>>,
    planned: &[(SpecId, NodeKey)],
    constraints: CopyConstraints<'_>,
) -> Result<NodeKey, Vec<(NodeKey, Rejection)>> {
    let CopyConstraints { requested, excluded, primary, avoid } = constraints;
    let users: SortedMap<_, _> = sizes.keys().flat_map(|name| specs_using(desired, name)).collect();
    let mut rejected_by = excluded.to_vec();
    for (spec, desired) in &users {
        rejected_by.extend(rejections(cluster, &NewInstance::first(*spec, desired)));
    }

    let has_partner = |node: &NodeKey| match &primary {
        Some(primary) => cluster.can_pair(node, primary),
        None => cluster.has_replication_peer(node),
    };
    let mut declared = users.values().flat_map(|user| &user.requirements.volumes.local);
    if primary.is_some() || declared.any(|volume| volume.copies == CopyCount::Two) {
        let able = cluster.nodes().filter(|node| node.offer.kinds.has(ComponentKind::Replica));
        rejected_by.extend(
            able.filter(|node| !has_partner(&node.key))
                .map(|node| (node.key, Rejection::NodeTypeMismatch)),
        );
    }

    if let Some(primary) = primary
        && requested.is_none()
        && sizes.keys().all(|name| declared_copies(desired, name) != Some(CopyCount::Two))
        && let nearby = SortedSet::from_iter(cluster.nearby_peers(&primary).map(|node| node.key))
        && !nearby.is_empty()
    {
        let distant = cluster.nodes().filter(|node| !nearby.contains(&node.key));
        rejected_by.extend(distant.map(|node| (node.key, Rejection::TooFar)));
    }

    let crowded = cluster.nodes().filter(|node| node.offer.copies.is_full());
    rejected_by.extend(crowded.map(|node| (node.key, Rejection::TooManyVolumes)));
    let disk_bytes = sizes.values().flatten().fold(0, |sum: u64, size| sum.saturating_add(*size));
    let requirements =
        Requirements::from_resources(Resources { disk_bytes, ..Resources::default() });

    // The spec ID seeds the tie-breaking hash, which spreads volumes across equivalent nodes.
    let name = sizes.keys().next().map_or("", VolumeName::as_str);
    let spec = users.keys().next().copied();
    let spec = spec.unwrap_or_else(|| SpecId::plain(Digest::of(name.as_bytes())));
    let mut neighbors = Neighbors::of(desired, assignment, spec, planned.iter().copied());
    neighbors.replicas = primary.map(|node| (node, 1)).into_iter().collect();
    if primary.is_some() {
        neighbors.siblings.clear();
    }
    let new = NewInstance {
        slot: SlotId { spec, number: 0 },
        requirements: &requirements,
        is_surging: false,
        affinity: None,
        volume_node: None,
        target: requested,
        prefer: None,
        neighbors: &neighbors,
        avoid,
        rejected_by: &rejected_by,
    };

    let is_requested = |node: &NodeKey| requested.is_none_or(|key| key == *node);
    place(cluster, &new).filter(is_requested).ok_or_else(|| {
        rejections(cluster, &new).into_iter().filter(|(node, _)| is_requested(node)).collect()
    })
}

/// Returns, for each node, the first reason that it cannot run the new instance. Eligible nodes are
/// omitted.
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

/// Returns whether `node` meets the spec's static requirements, ignoring its current load.
pub(crate) fn is_suitable(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> bool {
    let filters: [Filter; 5] = [unreported, component_kinds, hardware, roles, constraints];
    filters.iter().all(|filter| filter(cluster, node, new).is_none())
        && node.offer.capacity.covers(&new.requirements.resources)
}

/// Placement filters in evaluation order. `conduct why` shows the first one that rejects a node.
const FILTERS: [Filter; 15] = [
    volume_elsewhere,
    recently_rejected,
    unreachable,
    flapping,
    unreported,
    closed,
    component_kinds,
    hardware,
    roles,
    constraints,
    max_per_node,
    sibling,
    affinity,
    resources,
    standby,
];

type Filter = fn(&ClusterView, &Node, &NewInstance<'_>) -> Option<Rejection>;

fn volume_elsewhere(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    new.volume_node.is_some_and(|key| key != node.key).then_some(Rejection::VolumeElsewhere)
}

fn recently_rejected(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let recent = new.rejected_by.iter().find(|(by, _)| *by == node.key);
    recent.map(|(_, rejection)| rejection.clone())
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

/// Rejects nodes that are closed to new instances. A draining node is still allowed if it hosts the
/// instance's volumes, because the instance cannot run anywhere else.
fn closed(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    node.closed_reason()
        .or_else(|| cluster.drain_requests.contains(&node.key).then_some(ClosedReason::Draining))
        .filter(|reason| *reason != ClosedReason::Draining || new.volume_node.is_none())
        .map(Rejection::Closed)
}

fn component_kinds(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let missing = node.offer.kinds.missing(new.requirements.kinds);
    (!missing.is_empty()).then_some(Rejection::Kinds { missing })
}

fn hardware(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let Hardware { devices, platforms } = &new.requirements.hardware;
    if platforms.as_ref().is_some_and(|supported| !supported.contains(&node.offer.platform)) {
        return Some(Rejection::Platform(node.offer.platform.as_str().into()));
    }
    let missing = devices.difference(&node.offer.devices).next()?;
    Some(Rejection::DeviceMissing(missing.as_str().into()))
}

fn roles(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let offered = &node.offer.roles;
    let needed = &new.requirements.placement.roles;
    let is_match = match cluster.role_matching() {
        RoleMatching::Off => true,
        RoleMatching::All => needed.is_subset(offered),
        RoleMatching::Any => needed.is_empty() || !needed.is_disjoint(offered),
    };
    (!is_match).then(|| Rejection::Roles { needed: needed.clone(), rule: cluster.role_matching() })
}

fn constraints(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let mut all = new.requirements.placement.constraints.iter();
    let violated = all.find(|constraint| !constraint.allows(node.offer.address, &node.offer.roles));
    violated.cloned().map(Rejection::Constraint)
}

fn max_per_node(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let max_per_node = new.requirements.max_per_node.saturating_add(new.is_surging.into());
    (count_on(node, new.slot.spec) >= max_per_node as usize).then(|| Rejection::MaxPerNode {
        name: new.requirements.display_name().into(),
        max_per_node,
    })
}

/// Keeps the numbered replicas of a service, such as `db-0` and `db-1`, apart by rejecting a node
/// that already hosts one. The exception is the node that holds the new instance's volume, for
/// example after a failover, because the instance must run there.
fn sibling(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let name = new.neighbors.siblings.get(&node.key)?;
    new.volume_node.is_none().then(|| Rejection::Sibling { name: Arc::clone(name) })
}

fn count_on(node: &Node, spec: SpecId) -> usize {
    let known = node
        .instances
        .values()
        .filter(|instance| instance.spec == spec && instance.state.uses_capacity());
    let reserved = node.reserved.values().filter(|(other, _)| *other == spec);
    known.count() + reserved.count()
}

fn affinity(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    let target = new.affinity?;
    let runs = |instance: &ReportedInstance| {
        instance.spec == target && instance.state == InstanceState::Ready
    };
    (!node.instances.values().any(runs))
        .then(|| Rejection::Affinity { name: target.short().into() })
}

fn resources(_: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    // An instance's own volume may be what fills the disk.
    let is_tied = new.requirements.local_volumes().next().is_some();
    let free = if is_tied { node.free } else { node.offer.limit_to_free_disk(node.free) };
    shortage(&new.requirements.resources, &free)
}

/// Protects the capacity that services with a replicated volume need for a failover. Does not apply
/// to an instance that can run nowhere else, or that restarts on its previous node.
///
/// Replication by default must not keep other services from starting, so its claims are binding only
/// while a failover may be under way. Otherwise [`place`] treats them as a preference.
fn standby(cluster: &ClusterView, node: &Node, new: &NewInstance<'_>) -> Option<Rejection> {
    standby_conflict(cluster, node, new, |claim| {
        claim.requirements.volumes.local.iter().any(|used| used.copies == CopyCount::Two)
            || cluster.may_fail_over(claim)
    })
}

fn standby_conflict(
    cluster: &ClusterView,
    node: &Node,
    new: &NewInstance<'_>,
    releases: impl Fn(&Standby) -> bool,
) -> Option<Rejection> {
    if new.volume_node.is_some() || new.prefer == Some(node.key) {
        return None;
    }

    let mut free = node.free;
    cluster.standby(&node.key).iter().find_map(|claim| {
        let other = &claim.requirements;
        let shares_volume = other.project.name == new.requirements.project.name
            && other.volumes.local.iter().any(|used| new.requirements.volume(&used.name).is_some());
        if shares_volume || !releases(claim) {
            return None;
        }
        for _ in count_on(node, claim.spec)..claim.instances {
            free = free.saturating_sub(&other.resources);
        }
        (!free.covers(&new.requirements.resources))
            .then(|| Rejection::Standby(other.display_name().into()))
    })
}

/// Returns a rejection for the first resource that has less free capacity than needed.
pub fn shortage(needed: &Resources, free: &Resources) -> Option<Rejection> {
    let table = [
        (Resource::Cpu, needed.cpu_millis, free.cpu_millis),
        (Resource::Memory, needed.memory_bytes, free.memory_bytes),
        (Resource::Disk, needed.disk_bytes, free.disk_bytes),
    ];
    let short = table.into_iter().find(|(_, needed, free)| needed > free);
    short.map(|(resource, needed, free)| Rejection::Insufficient { resource, needed, free })
}

/// Returns whether an instance must stay on a draining node. That is the case if the instance has
/// volumes, or if no other node can run it. Only called for instances that must stop before their
/// replacement starts.
pub(crate) fn must_stay(
    cluster: &ClusterView,
    id: SlotId,
    assigned: &AssignedInstance,
    desired: &DesiredSpec,
) -> bool {
    let has_no_node = || place(cluster, &NewInstance::first(id.spec, desired)).is_none();
    cluster.closed_reason(&assigned.node) == Some(ClosedReason::Draining)
        && (desired.requirements.local_volumes().next().is_some()
            || assigned.phase == Phase::Running && has_no_node())
}

fn slot_hash(slot: &SlotId) -> u64 {
    mix(spec_hash(slot.spec) ^ mix(u64::from(slot.number)))
}
