//! The start gate, which lets only one instance of each system version start at a time.
//! A Compose service can allow more during an update, with `update_config.parallelism`.

use conduct_model::runtime::Seed;
use conduct_model::{BundleId, Restart, SortedSet, SystemName, Time, TimeSpan};

use crate::assignment::{AssignedInstance, DesiredBundle, Phase, Project, SlotId, StopReason};
use crate::cluster_view::{Action, ClusterView, InstanceState, NodeStatus};
use crate::explain::Decision;
use crate::slots::Slots;

/// Start timeout used for bundles that are no longer loaded.
const START_TIMEOUT: TimeSpan = TimeSpan::secs(60);

/// Minimum start timeout of a service that may have to recover its volume from a crash.
const RECOVERY_TIMEOUT: TimeSpan = TimeSpan::secs(3600);

/// How long a starting instance may block other instances, which start one at a time. This limit
/// applies only to releases that have never had a ready instance.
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

    let bundles = slots.assignment.bundles.keys();
    let gates: SortedSet<&SystemName> =
        bundles.filter_map(|bundle| gate_of(slots, *bundle)).collect();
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
    start_limit.release(&slots.system, |instance| {
        let found = slots.assignment.find(instance);
        found.is_none_or(|(_, assigned)| assigned.phase != Phase::HoldsGate)
    });
    for (id, instance, phase) in changes {
        if phase == Phase::Pending
            || start_limit.admit(slots.now, *overload_factor, &slots.system, instance)
        {
            slots.set_phase(id, phase);
        }
    }
}

/// Returns how many of the instances that use `gate` may start at the same time.
fn parallelism(slots: &Slots, gate: &SystemName) -> usize {
    let mut steps = slots.assignment.project.iter().flat_map(Project::active_steps);
    let step = steps.find(|step| gate_of(slots, step.request.new) == Some(gate));
    let plan = step.map(|step| &step.request.plan);
    plan.map_or(1, |plan| plan.max_surge.max(plan.max_unavailable) as usize)
}

/// Returns the instances that use `gate` and have not been ordered to start yet.
fn waiting_instances<'s>(
    slots: &'s Slots,
    gate: &SystemName,
) -> impl Iterator<Item = (SlotId, &'s AssignedInstance)> {
    let instances = slots.assignment.instances();
    instances.filter(|(id, assigned)| {
        !slots.may_have_started(*id, assigned) && uses_gate(slots, *id, gate)
    })
}

/// Returns the starting instances that should be stopped to let others start, and when to stop
/// each. Instances start one at a time, so a stuck one blocks the rest.
///
/// An instance is preempted if its release has never been ready and a waiting instance is more
/// likely to succeed. Jobs and instances with volumes are never preempted, because they may be
/// modifying data.
fn preemptions(slots: &Slots, cluster: &ClusterView) -> Vec<(SlotId, Time)> {
    let preempted = gate_holders(slots).filter_map(|id| {
        let own = &slots.assignment.bundles[&id.bundle];
        if own.is_established
            || slots.has_volumes(id.bundle)
            || slots.restart_policy(id.bundle) == Restart::Never
        {
            return None;
        }

        let ordered = slots.memory.get(&id)?.start_ordered?;
        let gate = gate_of(slots, id.bundle)?;
        let has_priority = |(other, assigned): (SlotId, &AssignedInstance)| {
            let bundle = &slots.assignment.bundles[&other.bundle];
            let reported = cluster.instance(&assigned.node, assigned.instance);
            assigned.phase == Phase::Pending
                && uses_gate(slots, other, gate)
                && may_start(slots, cluster, other, assigned)
                && reported.is_some_and(|instance| instance.state == InstanceState::Prepared)
                && !slots.assignment.is_failing(other)
                && (bundle.is_established
                    || slots.has_volumes(other.bundle)
                    || own.failed_starts > 0)
        };
        slots.assignment.instances().any(has_priority).then_some((id, ordered + PREEMPTION_DELAY))
    });
    preempted.collect()
}

/// Returns the first pending instance of each bundle that waits for another bundle's start. Only a
/// prepared instance can preempt that start, so these are prepared without delay.
pub(crate) fn blocked_by_other_bundles(slots: &Slots) -> SortedSet<SlotId> {
    let holders: SortedSet<BundleId> = gate_holders(slots).map(|id| id.bundle).collect();
    let mut seen = holders.clone();
    let pending = slots.assignment.instances().filter(|(id, assigned)| {
        assigned.phase == Phase::Pending
            && seen.insert(id.bundle)
            && holders.iter().any(|holder| gate_of(slots, *holder) == gate_of(slots, id.bundle))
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
        && (!cluster.is_draining(&assigned.node) || slots.has_volumes(id.bundle))
        && !slots.is_backing_off(id.bundle)
        && (is_established(slots, id.bundle)
            || !reservations(slots).any(|(gate, _)| uses_gate(slots, id, gate)))
}

fn is_established(slots: &Slots, bundle: BundleId) -> bool {
    slots.assignment.bundles.get(&bundle).is_some_and(|entry| entry.is_established)
}

/// Returns the gates that are reserved for an interrupted service with volumes, and until when. A
/// release that has never been ready must not take such a gate during the volume failover, because
/// it could hold the gate until its start timeout.
fn reservations(slots: &Slots) -> impl Iterator<Item = (&SystemName, Time)> {
    slots.interrupted.iter().filter_map(|(bundle, since)| {
        let until = *since + RESERVATION_PERIOD;
        let is_reserved =
            until > slots.now && slots.has_volumes(*bundle) && is_established(slots, *bundle);
        gate_of(slots, *bundle).filter(|_| is_reserved).map(|gate| (gate, until))
    })
}

/// Returns the system version that identifies the bundle's start gate.
fn gate_of(slots: &Slots, bundle: BundleId) -> Option<&SystemName> {
    slots.desired.get(&bundle).map(|desired| &desired.requirements.system.version)
}

/// Returns whether an instance uses `gate`, a lock that lets only one instance start at a time.
/// Bundles share a gate if they declare the same system version. An unloaded bundle's version is
/// unknown, so its instances are assumed to use every gate.
fn uses_gate(slots: &Slots, id: SlotId, gate: &SystemName) -> bool {
    gate_of(slots, id.bundle).is_none_or(|own| own == gate)
}

fn gate_holders(slots: &Slots) -> impl Iterator<Item = SlotId> {
    let instances = slots.assignment.instances();
    instances.filter(|(_, assigned)| assigned.phase == Phase::HoldsGate).map(|(id, _)| id)
}

/// Returns the deadline for an instance to finish starting. `reported` is when its node reported it
/// as prepared. The node can launch it at any point until the start command expires, so the
/// deadline allows for that time plus the start timeout.
pub(crate) fn start_deadline(slots: &Slots, reported: Time, id: SlotId) -> Time {
    reported + Action::PREPARED_AGE_MAX + start_timeout(slots, id.bundle) + SLACK
}

/// Returns how long an instance may take to become ready. Outside a deployment, a database that
/// used to work gets much longer, because each attempt would start its crash recovery over.
pub(crate) fn start_timeout(slots: &Slots, bundle: BundleId) -> TimeSpan {
    let Some(DesiredBundle { requirements, .. }) = slots.desired.get(&bundle) else {
        return START_TIMEOUT;
    };
    let may_recover = requirements.service().is_some()
        && requirements.restart != Restart::Never
        && requirements.volumes.iter().any(|used| !used.access.allows_replicas())
        && slots.assignment.bundles.get(&bundle).is_some_and(|entry| entry.is_established)
        && !slots.assignment.is_applying();
    requirements.start_timeout.max(if may_recover { RECOVERY_TIMEOUT } else { TimeSpan::ZERO })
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
fn count_starting(slots: &Slots, cluster: &ClusterView, gate: &SystemName) -> usize {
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
/// - belongs to a bundle with fewer failed starts
/// - belongs to a release that has been ready before
/// - has a lower slot number
/// - has waited longer
fn next_to_start(
    slots: &Slots,
    cluster: &ClusterView,
    gate: &SystemName,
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
        let bundle = slots.assignment.bundles.get(&id.bundle);
        let failed_starts = bundle.map_or(0, |bundle| bundle.failed_starts);
        let is_new = !is_established(slots, id.bundle);
        (!is_prepared, !has_gate, failed_starts, is_new, id.number, assigned.since, id.bundle)
    });
    instances.into_iter().take(count).map(|(id, _)| id).collect()
}

/// Returns the addresses of the running instances that have the same system name and version as the
/// bundle, oldest first.
///
/// Clustered applications, such as those built on Akka, use them as seed nodes. An instance that
/// gets no seeds forms its own cluster, causing a split brain. The list therefore includes even the
/// instances on unresponsive nodes.
///
/// After a scheduler failover, some addresses may not be known yet. This then returns `None` until
/// they arrive or the wait times out.
pub(crate) fn seeds(slots: &Slots, cluster: &ClusterView, bundle: BundleId) -> Option<Vec<Seed>> {
    let gate = gate_of(slots, bundle)?;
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
