//! The start gate, which lets only one instance of each project version start at a time. A Compose
//! service can allow more during an update, with `update_config.parallelism`.

use conduct_model::runtime::Seed;
use conduct_model::{ProjectName, Restart, SortedSet, SpecId, Time, TimeSpan};

use crate::assignment::{AssignedInstance, Deployment, DesiredSpec, Phase, SlotId, StopReason};
use crate::cluster_view::{Action, ClusterView, InstanceState, NodeStatus};
use crate::explain::Decision;
use crate::slots::Slots;

/// Start timeout used for specs that are no longer loaded.
const START_TIMEOUT: TimeSpan = TimeSpan::secs(60);

/// Minimum start timeout of a service that may have to initialize, upgrade or recover its volume.
const DATABASE_TIMEOUT: TimeSpan = TimeSpan::secs(3600);

/// How long a starting instance may block other instances, which start one at a time. This limit
/// applies only to specs that have never had a ready instance.
const PREEMPTION_DELAY: TimeSpan = TimeSpan::secs(5);

/// How long the gate stays reserved for an interrupted service while its volumes become available.
const RESERVATION_PERIOD: TimeSpan = TimeSpan::secs(5);

/// Safety margin for clock drift and slow daemon reports.
const SLACK: TimeSpan = TimeSpan::secs(1);

/// How long a node that takes over scheduling a project waits to learn the addresses of the running
/// instances. It passes these addresses to new instances, which need them to join their
/// application's cluster.
const SEEDS_TIMEOUT: TimeSpan = TimeSpan::secs(5);

/// Chooses the next instance to start and gives it the start gate, a lock that makes instances
/// start one at a time. Once the holder may have begun starting, it keeps the gate until it is
/// ready, exits or times out.
///
/// If no instance is prepared yet, one gets the gate in advance. A single quorum write can then
/// record both its placement and its permission to start.
pub(crate) fn grant_start_gate(slots: &mut Slots, cluster: &mut ClusterView) {
    revoke_overdue_gates(slots, cluster);
    for (id, at) in preemptions(slots, cluster) {
        if at <= slots.now {
            slots.stop(id, StopReason::Preempted);
        }
    }

    let specs = slots.assignment.specs.keys();
    let gates: SortedSet<&ProjectName> = specs.filter_map(|spec| gate_of(slots, *spec)).collect();
    let mut changes = Vec::new();
    for gate in gates {
        let free = parallelism(slots, gate).saturating_sub(count_starting(slots, cluster, gate));
        if free == 0 {
            continue;
        }
        let next = next_to_start(slots, cluster, gate, free);
        for (id, assigned) in waiting_instances(slots, gate) {
            let phase = if next.contains(&id) { Phase::HoldsGate } else { Phase::Pending };
            changes.extend((phase != assigned.phase).then_some((id, assigned.instance, phase)));
        }
    }

    let ClusterView { start_limit, overload_factor, .. } = cluster;
    start_limit.release(&slots.project, |instance| {
        let found = slots.assignment.find(instance);
        found.is_none_or(|(_, assigned)| assigned.phase != Phase::HoldsGate)
    });
    for (id, instance, phase) in changes {
        if phase == Phase::Pending
            || start_limit.admit(slots.now, *overload_factor, &slots.project, instance)
        {
            slots.set_phase(id, phase);
        }
    }
}

/// Returns how many of the instances that use `gate` may start at the same time.
fn parallelism(slots: &Slots, gate: &ProjectName) -> usize {
    let mut steps = slots.assignment.deployment.iter().flat_map(Deployment::active_steps);
    let step = steps.find(|step| gate_of(slots, step.request.new) == Some(gate));
    let plan = step.map(|step| &step.request.plan);
    plan.map_or(1, |plan| plan.max_surge.max(plan.max_unavailable) as usize)
}

/// Returns the instances that use `gate` and have not been ordered to start yet.
fn waiting_instances<'s>(
    slots: &'s Slots,
    gate: &ProjectName,
) -> impl Iterator<Item = (SlotId, &'s AssignedInstance)> {
    let instances = slots.assignment.instances();
    instances.filter(|(id, assigned)| {
        !slots.may_have_started(*id, assigned) && uses_gate(slots, *id, gate)
    })
}

/// Returns the starting instances that should be stopped to let others start, and when to stop
/// each. Instances start one at a time, so a stuck one blocks the rest.
///
/// An instance is preempted if its spec has never been ready and a waiting instance is more likely
/// to succeed. Jobs and instances with volumes are never preempted, because they may be modifying
/// data.
fn preemptions(slots: &Slots, cluster: &ClusterView) -> Vec<(SlotId, Time)> {
    let preempted = gate_holders(slots).filter_map(|id| {
        let own = &slots.assignment.specs[&id.spec];
        if own.is_established
            || slots.has_volumes(id.spec)
            || slots.restart_policy(id.spec) == Restart::Never
        {
            return None;
        }

        let ordered = slots.memory.get(&id)?.start_ordered?;
        let gate = gate_of(slots, id.spec)?;
        let has_priority = |(other, assigned): (SlotId, &AssignedInstance)| {
            let spec = &slots.assignment.specs[&other.spec];
            let reported = cluster.instance(&assigned.node, assigned.instance);
            assigned.phase == Phase::Pending
                && uses_gate(slots, other, gate)
                && may_start(slots, cluster, other, assigned)
                && reported.is_some_and(|instance| instance.state == InstanceState::Prepared)
                && !slots.assignment.is_failing(other)
                && (spec.is_established || slots.has_volumes(other.spec) || own.failed_starts > 0)
        };
        slots.assignment.instances().any(has_priority).then_some((id, ordered + PREEMPTION_DELAY))
    });
    preempted.collect()
}

/// Returns the first pending instance of each spec that waits for another spec's start. Only a
/// prepared instance can preempt that start, so these are prepared without delay.
pub(crate) fn blocked_by_other_specs(slots: &Slots) -> SortedSet<SlotId> {
    let holders: SortedSet<SpecId> = gate_holders(slots).map(|id| id.spec).collect();
    let mut seen = holders.clone();
    let pending = slots.assignment.instances().filter(|(id, assigned)| {
        assigned.phase == Phase::Pending
            && seen.insert(id.spec)
            && holders.iter().any(|holder| gate_of(slots, *holder) == gate_of(slots, id.spec))
    });
    pending.map(|(id, _)| id).collect()
}

fn may_start(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    assigned: &AssignedInstance,
) -> bool {
    cluster.is_reachable(&assigned.node)
        && (!cluster.is_draining(&assigned.node) || slots.has_volumes(id.spec))
        && !slots.is_backing_off(id.spec)
        && (is_established(slots, id.spec)
            || !reservations(slots).any(|(gate, _)| uses_gate(slots, id, gate)))
}

fn is_established(slots: &Slots, spec: SpecId) -> bool {
    slots.assignment.specs.get(&spec).is_some_and(|entry| entry.is_established)
}

/// Returns the gates that are reserved for an interrupted service with volumes, and until when. A
/// spec that has never been ready must not take such a gate during the volume failover, because it
/// could hold the gate until its start timeout.
fn reservations(slots: &Slots) -> impl Iterator<Item = (&ProjectName, Time)> {
    slots.interrupted.iter().filter_map(|(spec, since)| {
        let until = *since + RESERVATION_PERIOD;
        let is_reserved =
            until > slots.now && slots.has_volumes(*spec) && is_established(slots, *spec);
        is_reserved.then_some((gate_of(slots, *spec)?, until))
    })
}

/// Returns the project version that identifies the spec's start gate.
fn gate_of(slots: &Slots, spec: SpecId) -> Option<&ProjectName> {
    slots.desired.get(&spec).map(|desired| &desired.requirements.project.version)
}

/// Returns whether an instance uses `gate`, a lock that lets only one instance start at a time.
/// Specs share a gate if they declare the same project version. An unloaded spec's version is
/// unknown, so its instances are assumed to use every gate.
fn uses_gate(slots: &Slots, id: SlotId, gate: &ProjectName) -> bool {
    gate_of(slots, id.spec).is_none_or(|own| own == gate)
}

fn gate_holders(slots: &Slots) -> impl Iterator<Item = SlotId> {
    let instances = slots.assignment.instances();
    instances.filter(|(_, assigned)| assigned.phase == Phase::HoldsGate).map(|(id, _)| id)
}

/// Returns the deadline for an instance to finish starting. `reported` is when its node reported it
/// as prepared. The node can launch it at any point until the start command expires, so the
/// deadline allows for that time plus the start timeout.
pub(crate) fn start_deadline(slots: &Slots, reported: Time, id: SlotId) -> Time {
    reported + Action::PREPARED_AGE_MAX + start_timeout(slots, id.spec) + SLACK
}

/// Returns how long an instance may take to become ready. A database gets much longer: another
/// attempt would start its crash recovery over, or take a partial initialization for a complete
/// one. Deployments do not wait that long, because they have their own deadline.
pub(crate) fn start_timeout(slots: &Slots, spec: SpecId) -> TimeSpan {
    let Some(DesiredSpec { requirements, .. }) = slots.desired.get(&spec) else {
        return START_TIMEOUT;
    };
    let minimum = if requirements.is_database() { DATABASE_TIMEOUT } else { TimeSpan::ZERO };
    requirements.start_timeout.max(minimum)
}

fn revoke_overdue_gates(slots: &mut Slots, cluster: &ClusterView) {
    let instances = slots.assignment.instances().map(|(id, assigned)| (id, *assigned));
    let starting = instances.filter(|(id, assigned)| {
        assigned.phase == Phase::HoldsGate && slots.may_have_started(*id, assigned)
    });

    for (id, assigned) in starting.collect::<Vec<_>>() {
        let status = cluster.status(&assigned.node);
        let is_down = matches!(status, Some(NodeStatus::Down { .. }));
        let until = slots.memory.get(&id).and_then(|memory| memory.starting_until);
        if until > Some(slots.now) && !is_down {
            continue;
        }

        slots.publish(id, &assigned, Decision::Overdue);
        match status {
            Some(NodeStatus::Reachable) => slots.stop(id, StopReason::Overdue),
            _ => slots.set_phase(id, Phase::Overdue),
        }
    }
}

/// Counts the instances that use the start gate `gate` and may still be starting. An instance
/// that has been told to stop can count too, because its start may still be in progress.
fn count_starting(slots: &Slots, cluster: &ClusterView, gate: &ProjectName) -> usize {
    let instances = slots.assignment.instances().filter(|(id, _)| uses_gate(slots, *id, gate));
    let starting = instances.filter(|&(id, assigned)| match assigned.phase {
        Phase::HoldsGate => slots.may_have_started(id, assigned),
        Phase::Stopping(_) => {
            let reported = cluster.instance(&assigned.node, assigned.instance);
            let state = reported.map(|instance| &instance.state);
            slots.memory.get(&id).is_some_and(|memory| memory.starting_until > Some(slots.now))
                && !matches!(state, Some(InstanceState::Ready | InstanceState::Stopping))
        }
        Phase::Pending | Phase::Overdue | Phase::Running => false,
    });
    starting.count()
}

/// Selects up to `count` instances to start next. In order of priority, it prefers an instance that:
///
/// - is prepared
/// - already has permission to start
/// - belongs to a spec with fewer failed starts
/// - belongs to a spec that has been ready before
/// - has a lower slot number
/// - has waited longer
fn next_to_start(
    slots: &Slots,
    cluster: &ClusterView,
    gate: &ProjectName,
    count: usize,
) -> Vec<SlotId> {
    let mut instances: Vec<_> = waiting_instances(slots, gate)
        .filter(|(id, assigned)| may_start(slots, cluster, *id, assigned))
        .collect();
    instances.sort_by_cached_key(|(id, assigned)| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        let is_prepared =
            reported.is_some_and(|instance| instance.state == InstanceState::Prepared);
        let has_gate = assigned.phase == Phase::HoldsGate;
        let spec = slots.assignment.specs.get(&id.spec);
        let failed_starts = spec.map_or(0, |spec| spec.failed_starts);
        let is_new = !is_established(slots, id.spec);
        (!is_prepared, !has_gate, failed_starts, is_new, id.number, assigned.since, id.spec)
    });
    instances.into_iter().take(count).map(|(id, _)| id).collect()
}

/// Returns the addresses of the running instances that have the same project name and version as
/// the spec, oldest first.
///
/// Clustered applications, such as those built on Akka, use them as seed nodes. An instance that
/// gets no seeds forms its own cluster, causing a split brain. The list therefore includes even the
/// instances on unresponsive nodes.
///
/// After a scheduler failover, some addresses may not be known yet. This then returns `None` until
/// they arrive or the wait times out.
pub(crate) fn seeds(slots: &Slots, cluster: &ClusterView, spec: SpecId) -> Option<Vec<Seed>> {
    let gate = gate_of(slots, spec)?;
    let instances = slots.assignment.instances().filter(|(id, _)| uses_gate(slots, *id, gate));
    let running = instances.filter(|(_, assigned)| assigned.phase == Phase::Running);
    let mut running: Vec<(SlotId, &AssignedInstance)> = running.collect();
    running.sort_unstable_by_key(|(id, assigned)| (assigned.since, *id));

    let mut seeds = Vec::with_capacity(running.len());
    for (_, assigned) in running {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        match reported.and_then(|instance| instance.address.as_ref()) {
            Some(seed) => seeds.push((**seed).clone()),
            None if slots.now.since(slots.owned_since) < SEEDS_TIMEOUT => return None,
            None => {}
        }
    }
    Some(seeds)
}

/// Treats every instance that has been cleared to start as already starting. Called when this node
/// takes over a project, because it cannot know whether the previous owner node has sent the start
/// command.
pub(crate) fn assume_started(slots: &mut Slots) {
    for id in gate_holders(slots).collect::<Vec<_>>() {
        let until = start_deadline(slots, slots.now, id);
        slots.memory_mut(id).starting_until = Some(until);
    }
}

pub(crate) fn next_due(slots: &Slots, cluster: &ClusterView) -> Option<Time> {
    let preemptions = preemptions(slots, cluster).into_iter().map(|(_, at)| at);
    let instances = slots.assignment.instances();
    let starts = instances.filter_map(|(id, _)| slots.memory.get(&id)?.starting_until);
    let reservations = reservations(slots).map(|(_, until)| until);
    // After the seeds timeout, instances start even if some addresses are unknown.
    let seeds = slots.owned_since + SEEDS_TIMEOUT;
    slots.next_deadline(preemptions.chain(starts).chain(reservations).chain([seeds]))
}
