//! Decides which [`Replica`] of its service a new instance is, and where that replica's files are.
//!
//! A replica outlives its instances. While it has none, it is an `IdleReplica`. The next instance
//! continues its container if the node and the spec are the same, and its anonymous volumes in any
//! case. Those are node-local, so the replica stays on its node for as long as that can run it.

use conduct_model::{BundleId, InstanceId, NodeKey, Replica, SortedMap, SortedSet};

use crate::assignment::{
    ApplyStage, Assignment, DesiredBundle, DesiredState, Recreate, SlotId, bundle_hash,
};
use crate::cluster_view::{ClosedReason, ClusterView};
use crate::placement::{NewInstance, is_suitable};

/// A replica that a new instance can become.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    number: u32,
    /// The replica's latest identity and node, unless it is new.
    previous: Option<(Replica, NodeKey)>,
    /// Whether the instance to be replaced has yet to exit.
    is_occupied: bool,
    /// The node that has a container which the instance can restart.
    pub(crate) container_node: Option<NodeKey>,
    /// The node on which the instance must run to find its anonymous volumes.
    pub(crate) volume_node: Option<NodeKey>,
}

/// Returns the replicas that the next instance in `slot` can become, best first. If there are none,
/// it must wait for another instance to exit. `planned` has the numbers that were just given out,
/// and `moves` the changes to `moving` that are not in the assignment yet.
///
/// Returns `None` for plain bundles, one-off jobs and cron jobs, whose instances keep nothing.
pub(crate) fn candidates(
    cluster: &ClusterView,
    desired: &DesiredState,
    assignment: &Assignment,
    slot: SlotId,
    planned: &SortedSet<u32>,
    moves: &[(SlotId, bool)],
) -> Option<Vec<Candidate>> {
    let own = &desired[&slot.bundle];
    let service = own.requirements.service().filter(|_| !own.requirements.is_one_off)?;
    if assignment.active_runs().any(|run| run.job == slot.bundle) {
        return None;
    }

    let rollout = assignment.active_rollouts().find(|rollout| rollout.involves(slot.bundle));
    let has_volumes = own.requirements.has_anonymous_volumes;
    let is_usable = |node: &NodeKey| can_return_to(cluster, assignment, slot.bundle, own, node);
    let idle = assignment.idle_replicas.get(service).map_or(&[][..], Vec::as_slice);

    let mut all = SortedMap::new();
    let mut taken = planned.clone();
    for (id, assigned, replica) in assignment.replicas_of(desired, service) {
        let is_replaced =
            rollout.is_some_and(|rollout| rollout.is_restart() && assigned.since <= rollout.since);
        let change = moves.iter().rfind(|(moved, _)| *moved == id);
        let is_moving = change.map_or(assigned.moving, |(_, moving)| *moving);
        if id.bundle == slot.bundle && !is_moving && !is_replaced {
            taken.insert(replica.number);
        }
        let candidate = all.entry(replica.number).or_insert(Candidate::new(replica.number));
        candidate.previous = Some((replica, assigned.node));
        candidate.is_occupied = true;
        if has_volumes && is_usable(&assigned.node) {
            candidate.volume_node = Some(assigned.node);
        }
    }

    // The replicas of a global service do not fail over.
    for last in
        idle.iter().filter(|last| !own.requirements.spread.is_global || is_usable(&last.node))
    {
        let is_renewed = recreate_request(assignment, slot.bundle).is_some_and(|recreate| {
            recreate.renews_volumes && recreate.release != last.replica.recreated_by
        });
        let is_pinned = (has_volumes || last.has_volumes) && !is_renewed && is_usable(&last.node);
        all.entry(last.replica.number).or_insert(Candidate {
            previous: Some((last.replica, last.node)),
            container_node: (last.spec == bundle_hash(slot.bundle)).then_some(last.node),
            volume_node: is_pinned.then_some(last.node),
            ..Candidate::new(last.replica.number)
        });
    }

    // The failed release may have moved the replica, or renewed its volumes.
    let is_old = rollout.is_some_and(|rollout| rollout.new != slot.bundle);
    let project = assignment
        .project
        .iter()
        .filter(|project| is_old || matches!(project.stage, ApplyStage::RollingBack(_)));
    for (name, original, node) in project.flat_map(|project| &project.previous_replicas) {
        if name == service
            && let Some(candidate) = all.get_mut(&original.number)
            && let Some((replica, _)) = &mut candidate.previous
        {
            replica.volumes = original.volumes;
            if has_volumes && is_usable(node) {
                candidate.volume_node = Some(*node);
            }
        }
    }

    // A rollout raises the scale step by step.
    let scale = match rollout {
        Some(rollout) if rollout.new == slot.bundle => rollout.scale as usize,
        Some(_) => all.len(),
        None => own.scale as usize,
    };
    let scale = scale.min(Assignment::SLOTS_MAX).max(taken.len() + 1);
    let last_of = |number: u32| idle.iter().find(|last| last.replica.number == number);
    let unused = (1..).filter(|number| !all.contains_key(number) && last_of(*number).is_none());
    let mut candidates: Vec<Candidate> = (all.values().copied().chain(unused.map(Candidate::new)))
        .filter(|candidate| !taken.contains(&candidate.number))
        .take(scale - taken.len())
        .filter(|candidate| !candidate.is_occupied || candidate.volume_node.is_none())
        .collect();

    let failed_on = assignment.bundles.get(&slot.bundle).map_or(&[][..], |entry| &entry.failed_on);
    candidates.sort_by_cached_key(|candidate| {
        let last = last_of(candidate.number);
        // The replica has completed in another slot, or waits there for its restart.
        let is_reserved = last.is_some_and(|last| {
            let other = assignment.slot(SlotId { number: last.slot, ..slot });
            candidate.container_node.is_some()
                && last.slot != slot.number
                && other.is_some_and(|other| other.assigned().is_none())
        });
        // A replica that cannot start must not get every attempt.
        let failure = last.and_then(|last| failed_on.iter().position(|node| *node == last.node));
        (is_reserved, last.is_none(), failure)
    });
    Some(candidates)
}

/// Returns the running replicas that have anonymous volumes, with their service and node.
pub(crate) fn with_volumes(
    desired: &DesiredState,
    assignment: &Assignment,
) -> Vec<(String, Replica, NodeKey)> {
    let counted = assignment.instances().filter(|(_, assigned)| assigned.counts_toward_scale());
    let replicas = counted.filter_map(|(id, assigned)| {
        let own = &desired.get(&id.bundle)?.requirements;
        let service = own.service().filter(|_| own.has_anonymous_volumes)?;
        Some((service.to_owned(), assigned.replica?, assigned.node))
    });
    replicas.collect()
}

/// Returns whether a replica can run on `node` again, now or once a temporary problem has passed.
fn can_return_to(
    cluster: &ClusterView,
    assignment: &Assignment,
    bundle: BundleId,
    desired: &DesiredBundle,
    key: &NodeKey,
) -> bool {
    let Some(node) = cluster.node(key).filter(|_| !cluster.is_gone(key)) else { return false };
    let others = assignment.bundles.get(&bundle).into_iter().flat_map(|entry| entry.slots.values());
    let others = others.filter(|slot| {
        slot.assigned().is_some_and(|other| other.node == *key && other.counts_toward_scale())
    });

    match node.closed_reason() {
        _ if cluster.drain_requests.contains(key) => false,
        Some(ClosedReason::Adopting | ClosedReason::Quarantined) => true,
        Some(_) => false,
        None => {
            !node.has_reported
                || is_suitable(cluster, node, &NewInstance::first(bundle, desired))
                    && others.count() < desired.requirements.max_per_node as usize
        }
    }
}

fn recreate_request(assignment: &Assignment, bundle: BundleId) -> Option<Recreate> {
    let project = assignment.project.as_ref()?;
    project.releases.get(&bundle)?.recreate.filter(|_| project.stage == ApplyStage::Applying)
}

/// Returns the identity of an instance that was placed on `node` as the first of `candidates`.
pub(crate) fn assign(
    assignment: &Assignment,
    candidates: &[Candidate],
    bundle: BundleId,
    instance: InstanceId,
    node: NodeKey,
) -> Option<Replica> {
    let first = candidates.first()?;
    // Replacing the instance on the same node keeps the service spread during a rollout.
    let is_local = |other: &&Candidate| {
        first.is_occupied && other.is_occupied && other.previous.is_some_and(|(_, on)| on == node)
    };
    let chosen = candidates.iter().find(is_local).unwrap_or(first);

    let recreate = recreate_request(assignment, bundle);
    let mut replica = Replica {
        number: chosen.number,
        container: instance,
        volumes: instance,
        recreated_by: recreate.map_or(0, |recreate| recreate.release),
    };

    if let Some((previous, _)) = chosen.previous {
        let recreate = recreate.filter(|recreate| recreate.release != previous.recreated_by);
        if recreate.is_none() && chosen.container_node == Some(node) {
            replica.container = previous.container;
        }
        if recreate.is_none_or(|recreate| !recreate.renews_volumes) {
            replica.volumes = previous.volumes;
        }
    }
    Some(replica)
}

/// Forgets the idle replicas by which running services exceed their scale, highest numbers first.
/// Returns whether there were any. Does nothing while a rollback could restore the scale.
pub(crate) fn remove_surplus(
    cluster: &ClusterView,
    desired: &DesiredState,
    assignment: &mut Assignment,
) -> bool {
    if assignment.is_applying() || assignment.active_rollouts().next().is_some() {
        return false;
    }

    let mut has_changed = false;
    let mut all = std::mem::take(&mut assignment.idle_replicas);
    for (service, idle) in &mut all {
        let releases = desired.values().filter(|own| own.requirements.service() == Some(service));
        let running = releases.filter(|own| own.scale > 0).max_by_key(|own| own.scale);
        let Some(running) = running else { continue };

        let before = idle.len();
        if running.requirements.spread.is_global {
            idle.retain(|last| cluster.node(&last.node).is_some());
        } else {
            let live = assignment.replicas_of(desired, service);
            let live = live.filter(|(_, assigned, _)| !assigned.is_stopping());
            let numbers: SortedSet<u32> = live.map(|(.., replica)| replica.number).collect();
            idle.truncate((running.scale as usize).saturating_sub(numbers.len()));
        }
        has_changed |= idle.len() < before;
    }
    assignment.idle_replicas = all;
    has_changed
}

impl Candidate {
    const fn new(number: u32) -> Candidate {
        Candidate {
            number,
            previous: None,
            is_occupied: false,
            container_node: None,
            volume_node: None,
        }
    }
}
