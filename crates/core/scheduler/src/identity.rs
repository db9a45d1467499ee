//! Decides which [`Replica`] of its service a new instance is, and where that replica's files are.
//!
//! A replica outlives its instances. While it has none, it is an `IdleReplica`. The next instance
//! continues its container if the node and the spec are the same, and its anonymous volumes in any
//! case. Those are node-local, so the replica stays on its node for as long as that can run it.

use conduct_model::{InstanceId, NodeKey, Replica, SortedMap, SortedSet, SpecId};

use crate::assignment::{
    Assignment, DeploymentStage, DesiredSpec, DesiredState, IdleReplica, Recreate, Rollout, SlotId,
    spec_hash,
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
    let own = &desired[&slot.spec];
    let service = own.requirements.service()?;
    if own.requirements.lifecycle.is_one_off
        || assignment.active_runs().any(|run| run.job == slot.spec)
    {
        return None;
    }

    let search = CandidateSearch {
        cluster,
        desired,
        assignment,
        slot,
        own,
        service,
        rollout: assignment.active_rollouts().find(|rollout| rollout.involves(slot.spec)),
        idle: assignment.idle_replicas.get(service).map_or(&[][..], Vec::as_slice),
    };
    let mut known = search.occupied_replicas();
    search.add_idle_replicas(&mut known);
    search.restore_previous_volumes(&mut known);

    let mut candidates = search.select(&known, &search.taken_numbers(planned, moves));
    search.sort(&mut candidates);
    Some(candidates)
}

/// The facts from which [`candidates`] are chosen for one slot.
struct CandidateSearch<'a> {
    cluster: &'a ClusterView,
    desired: &'a DesiredState,
    assignment: &'a Assignment,
    slot: SlotId,
    own: &'a DesiredSpec,
    service: &'a str,
    /// The rollout in which the slot's spec is the old or the new one.
    rollout: Option<&'a Rollout>,
    idle: &'a [IdleReplica],
}

impl CandidateSearch<'_> {
    fn is_usable(&self, node: &NodeKey) -> bool {
        can_return_to(self.cluster, self.assignment, self.slot.spec, self.own, node)
    }

    fn idle_replica(&self, number: u32) -> Option<&IdleReplica> {
        self.idle.iter().find(|last| last.replica.number == number)
    }

    /// Returns the numbers of the replicas that need no new instance.
    fn taken_numbers(&self, planned: &SortedSet<u32>, moves: &[(SlotId, bool)]) -> SortedSet<u32> {
        let mut taken = planned.clone();
        for (id, assigned, replica) in self.assignment.replicas_of(self.desired, self.service) {
            let is_replaced = self
                .rollout
                .is_some_and(|rollout| rollout.is_restart() && assigned.since <= rollout.since);
            let change = moves.iter().rfind(|(moved, _)| *moved == id);
            let is_moving = change.map_or(assigned.moving, |(_, moving)| *moving);
            if id.spec == self.slot.spec && !is_moving && !is_replaced {
                taken.insert(replica.number);
            }
        }
        taken
    }

    /// Returns the replicas that have an instance, keyed by number.
    fn occupied_replicas(&self) -> SortedMap<u32, Candidate> {
        let mut known: SortedMap<u32, Candidate> = SortedMap::new();
        for (_, assigned, replica) in self.assignment.replicas_of(self.desired, self.service) {
            let candidate = known.entry(replica.number).or_insert(Candidate::new(replica.number));
            candidate.previous = Some((replica, assigned.node));
            candidate.is_occupied = true;
            if self.own.requirements.has_anonymous_volumes && self.is_usable(&assigned.node) {
                candidate.volume_node = Some(assigned.node);
            }
        }
        known
    }

    fn add_idle_replicas(&self, known: &mut SortedMap<u32, Candidate>) {
        let requirements = &self.own.requirements;
        let recreate = recreate_request(self.assignment, self.slot.spec);
        for last in self.idle {
            // The replicas of a global service do not fail over.
            if requirements.placement.spread.is_global && !self.is_usable(&last.node) {
                continue;
            }

            let is_renewed = recreate.is_some_and(|recreate| {
                recreate.renews_volumes && recreate.release_number != last.replica.recreated_by
            });
            let has_volumes = requirements.has_anonymous_volumes || last.has_volumes;
            let is_pinned = has_volumes && !is_renewed && self.is_usable(&last.node);
            known.entry(last.replica.number).or_insert(Candidate {
                previous: Some((last.replica, last.node)),
                container_node: (last.spec == spec_hash(self.slot.spec)).then_some(last.node),
                volume_node: is_pinned.then_some(last.node),
                ..Candidate::new(last.replica.number)
            });
        }
    }

    /// Gives the replicas of an old spec their volumes back, because the failed spec may have moved
    /// a replica or renewed its volumes.
    fn restore_previous_volumes(&self, known: &mut SortedMap<u32, Candidate>) {
        let Some(deployment) = &self.assignment.deployment else { return };
        let is_old = self.rollout.is_some_and(|rollout| rollout.new != self.slot.spec);
        if !is_old && !matches!(deployment.stage, DeploymentStage::RollingBack(_)) {
            return;
        }

        for (name, original, node) in &deployment.previous_replicas {
            if name == self.service
                && let Some(candidate) = known.get_mut(&original.number)
                && let Some((replica, _)) = &mut candidate.previous
            {
                replica.volumes = original.volumes;
                if self.own.requirements.has_anonymous_volumes && self.is_usable(node) {
                    candidate.volume_node = Some(*node);
                }
            }
        }
    }

    /// Returns the replicas that are missing from the service's scale and can start now. Known
    /// replicas come before new ones.
    fn select(&self, known: &SortedMap<u32, Candidate>, taken: &SortedSet<u32>) -> Vec<Candidate> {
        // A rollout raises the scale step by step.
        let scale = match self.rollout {
            Some(rollout) if rollout.new == self.slot.spec => rollout.scale as usize,
            Some(_) => known.len(),
            None => self.own.scale as usize,
        };
        let scale = scale.min(Assignment::SLOTS_MAX).max(taken.len() + 1);
        let is_unused =
            |number: &u32| !known.contains_key(number) && self.idle_replica(*number).is_none();
        let new = (1..).filter(is_unused).map(Candidate::new);
        let all = known.values().copied().chain(new);
        all.filter(|candidate| !taken.contains(&candidate.number))
            .take(scale - taken.len())
            .filter(|candidate| !candidate.is_occupied || candidate.volume_node.is_none())
            .collect()
    }

    /// Puts the best candidate first.
    fn sort(&self, candidates: &mut [Candidate]) {
        let entry = self.assignment.specs.get(&self.slot.spec);
        let failed_on = entry.map_or(&[][..], |entry| &entry.failed_on);
        candidates.sort_by_cached_key(|candidate| {
            let last = self.idle_replica(candidate.number);
            // The replica has completed in another slot, or waits there for its restart.
            let is_reserved = last.is_some_and(|last| {
                let other = self.assignment.slot(SlotId { number: last.slot, ..self.slot });
                candidate.container_node.is_some()
                    && last.slot != self.slot.number
                    && other.is_some_and(|other| other.assigned().is_none())
            });
            // A replica that cannot start must not get every attempt.
            let failure =
                last.and_then(|last| failed_on.iter().position(|node| *node == last.node));
            (is_reserved, last.is_none(), failure)
        });
    }
}

/// Returns the running replicas that have anonymous volumes, with their service and node.
pub(crate) fn with_volumes(
    desired: &DesiredState,
    assignment: &Assignment,
) -> Vec<(String, Replica, NodeKey)> {
    let counted = assignment.instances().filter(|(_, assigned)| assigned.counts_toward_scale());
    let replicas = counted.filter_map(|(id, assigned)| {
        let own = &desired.get(&id.spec)?.requirements;
        if !own.has_anonymous_volumes {
            return None;
        }
        Some((own.service()?.to_owned(), assigned.replica?, assigned.node))
    });
    replicas.collect()
}

/// Returns whether a replica can run on `node` again, now or once a temporary problem has passed.
fn can_return_to(
    cluster: &ClusterView,
    assignment: &Assignment,
    spec: SpecId,
    desired: &DesiredSpec,
    key: &NodeKey,
) -> bool {
    let Some(node) = cluster.node(key) else { return false };
    let others = assignment.specs.get(&spec).into_iter().flat_map(|entry| entry.slots.values());
    let others = others.filter(|slot| {
        slot.assigned().is_some_and(|other| other.node == *key && other.counts_toward_scale())
    });

    match node.closed_reason() {
        _ if cluster.is_gone(key) || cluster.drain_requests.contains(key) => false,
        Some(ClosedReason::Adopting | ClosedReason::Quarantined) => true,
        Some(_) => false,
        None => {
            !node.has_reported
                || is_suitable(cluster, node, &NewInstance::first(spec, desired))
                    && others.count() < desired.max_per_node() as usize
        }
    }
}

fn recreate_request(assignment: &Assignment, spec: SpecId) -> Option<Recreate> {
    let deployment = assignment
        .deployment
        .as_ref()
        .filter(|deployment| deployment.stage == DeploymentStage::Applying)?;
    deployment.specs.get(&spec)?.recreate
}

/// Returns the identity of an instance that was placed on `node` as the first of `candidates`.
pub(crate) fn assign(
    assignment: &Assignment,
    candidates: &[Candidate],
    spec: SpecId,
    instance: InstanceId,
    node: NodeKey,
) -> Option<Replica> {
    let first = candidates.first()?;
    // Replacing the instance on the same node keeps the service spread during a rollout.
    let is_local = |other: &&Candidate| {
        first.is_occupied && other.is_occupied && other.previous.is_some_and(|(_, on)| on == node)
    };
    let chosen = candidates.iter().find(is_local).unwrap_or(first);

    let recreate = recreate_request(assignment, spec);
    let mut replica = Replica {
        number: chosen.number,
        container: instance,
        volumes: instance,
        recreated_by: recreate.map_or(0, |recreate| recreate.release_number),
    };

    if let Some((previous, _)) = chosen.previous {
        let recreate = recreate.filter(|recreate| recreate.release_number != previous.recreated_by);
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
        let specs = desired.values().filter(|own| own.requirements.service() == Some(service));
        let running = specs.filter(|own| own.scale > 0).max_by_key(|own| own.scale);
        let Some(running) = running else { continue };

        let before = idle.len();
        if running.requirements.placement.spread.is_global {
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
