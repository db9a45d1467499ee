//! The start gate: one instance of a version of a system starts at a time.

use conduct_model::runtime::Seed;
use conduct_model::{BundleId, Restart, SortedSet, Span, SystemName, Time};

use crate::assignment::{Assigned, Phase, SlotId, StopReason};
use crate::cluster_view::{Action, ClusterView, InstanceState, NodeStatus};
use crate::explain::Decision;
use crate::slots::Slots;

/// The time to start where the bundle is not loaded any more.
const START_TIMEOUT: Span = Span::secs(60);

/// A release that has never been ready keeps the start gate for this long while others wait.
const PREEMPTION_SPAN: Span = Span::secs(5);

/// For clocks that drift and daemons that are slow to report.
const SLACK: Span = Span::secs(1);

/// How long a new owner waits to hear where the running instances are that others are to join.
const SEEDS_SPAN_MAX: Span = Span::secs(5);

/// Gives the start gate to the next instance, unless the one that has it may be starting. That
/// one keeps it until it signals that it is ready, ends, or its time is over.
///
/// An instance that is not prepared yet gets the gate in advance, if none is prepared. So the
/// quorum that confirms where it runs also confirms that it may start.
pub(crate) fn give_start_gate(slots: &mut Slots, cluster: &ClusterView) {
    take_gate_from_overdue(slots, cluster);
    for (id, at) in preemptions(slots, cluster) {
        if at <= slots.now {
            slots.stop(id, StopReason::Preempted);
        }
    }
    let bundles = slots.assignment.bundles.keys();
    let gates: SortedSet<&SystemName> = bundles.filter_map(|it| gate_of(slots, *it)).collect();
    let free = gates.into_iter().filter(|gate| !is_anything_starting(slots, cluster, gate));
    let changes = free.map(|gate| {
        let holder = gate_holders(slots).find(|id| uses_gate(slots, *id, gate));
        (holder, next_to_start(slots, cluster, gate))
    });
    for (holder, next) in changes.filter(|(holder, next)| holder != next).collect::<Vec<_>>() {
        holder.inspect(|id| slots.set_phase(*id, Phase::Pending));
        next.inspect(|id| slots.set_phase(*id, Phase::HoldsGate));
    }
}

/// Instances that have to give up the start gate, and when. Their release has never been ready, and
/// an instance waits that is more likely to start. A start with volumes, or of a job, is never
/// interrupted, because it may change data.
fn preemptions(slots: &Slots, cluster: &ClusterView) -> Vec<(SlotId, Time)> {
    let preempted = gate_holders(slots).filter_map(|id| {
        let own = &slots.assignment.bundles[&id.bundle];
        if own.is_established
            || slots.has_volumes(id.bundle)
            || slots.restart_policy(id.bundle) == Restart::Never
        {
            return None;
        }
        let (ordered, gate) = (slots.memory.get(&id)?.start_ordered?, gate_of(slots, id.bundle)?);
        let goes_first = |(other, assigned): (SlotId, &Assigned)| {
            let bundle = &slots.assignment.bundles[&other.bundle];
            let reported = cluster.instance(&assigned.node, assigned.instance);
            assigned.phase == Phase::Pending
                && uses_gate(slots, other, gate)
                && may_start(slots, cluster, other, assigned)
                && reported.is_some_and(|it| it.state == InstanceState::Prepared)
                && bundle.failed_starts == 0
                && bundle.slots[&other.number].quick_ends <= 1
                && (bundle.is_established
                    || slots.has_volumes(other.bundle)
                    || own.failed_starts > 0)
        };
        slots.assignment.instances().any(goes_first).then_some((id, ordered + PREEMPTION_SPAN))
    });
    preempted.collect()
}

fn may_start(slots: &Slots, cluster: &ClusterView, id: SlotId, assigned: &Assigned) -> bool {
    cluster.is_reachable(&assigned.node)
        && (!cluster.is_drained(&assigned.node) || slots.has_volumes(id.bundle))
        && !slots.may_not_start(id.bundle)
}

/// The version of the system that a bundle belongs to.
fn gate_of(slots: &Slots, bundle: BundleId) -> Option<&SystemName> {
    slots.desired.get(&bundle).map(|it| &it.requirements.system.version)
}

/// A bundle that is not loaded any more may belong to any version.
fn uses_gate(slots: &Slots, id: SlotId, gate: &SystemName) -> bool {
    gate_of(slots, id.bundle).is_none_or(|own| own == gate)
}

fn gate_holders(slots: &Slots) -> impl Iterator<Item = SlotId> {
    let instances = slots.assignment.instances();
    instances.filter(|(_, it)| it.phase == Phase::HoldsGate).map(|(id, _)| id)
}

/// Until when an instance may be starting whose node reported at `reported` that it was prepared: an
/// order to start is obeyed only for a moment after that, and then the time to start runs.
pub(crate) fn start_ends(slots: &Slots, reported: Time, id: SlotId) -> Time {
    let desired = slots.desired.get(&id.bundle);
    let timeout = desired.map_or(START_TIMEOUT, |it| it.requirements.start_timeout);
    reported + Action::PREPARED_SPAN_MAX + timeout + SLACK
}

fn take_gate_from_overdue(slots: &mut Slots, cluster: &ClusterView) {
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

/// An instance that was ordered to end counts as long as it could still be starting.
fn is_anything_starting(slots: &Slots, cluster: &ClusterView, gate: &SystemName) -> bool {
    let mut instances = slots.assignment.instances().filter(|(id, _)| uses_gate(slots, *id, gate));
    instances.any(|(id, assigned)| match assigned.phase {
        Phase::HoldsGate => slots.may_have_started(id, assigned),
        Phase::Stopping(_) => {
            let reported = cluster.instance(&assigned.node, assigned.instance);
            let state = reported.map(|instance| &instance.state);
            slots.memory.get(&id).is_some_and(|memory| memory.starting_until > Some(slots.now))
                && !matches!(state, Some(InstanceState::Ready | InstanceState::Stopping))
        }
        Phase::Pending | Phase::Overdue | Phase::Running => false,
    })
}

/// Prepared instances come first. Of those bundles that start well come before those that fail,
/// releases that have been ready before new ones, the first instance of each bundle before any
/// second, and then the one that waits longest.
fn next_to_start(slots: &Slots, cluster: &ClusterView, gate: &SystemName) -> Option<SlotId> {
    let instances = slots.assignment.instances().filter(|(id, assigned)| {
        matches!(assigned.phase, Phase::Pending | Phase::HoldsGate)
            && uses_gate(slots, *id, gate)
            && may_start(slots, cluster, *id, assigned)
    });
    let next = instances.min_by_key(|(id, assigned)| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        let is_prepared = reported.is_some_and(|it| it.state == InstanceState::Prepared);
        let has_gate = assigned.phase == Phase::HoldsGate;
        let bundle = slots.assignment.bundles.get(&id.bundle);
        let failed_starts = bundle.map_or(0, |bundle| bundle.failed_starts);
        let is_new = !bundle.is_some_and(|bundle| bundle.is_established);
        (!is_prepared, !has_gate, failed_starts, is_new, id.number, assigned.since, id.bundle)
    });
    next.map(|(id, _)| id)
}

/// The addresses of the running instances of one version, oldest first. Applications that form a
/// cluster, as those with Akka do, use them to join it: an instance that gets none begins a
/// cluster of its own, and the application is split in two. So instances on silent nodes are
/// listed as well, and a new owner waits a while (`None`) until it knows the address of each.
pub(crate) fn seeds(slots: &Slots, cluster: &ClusterView, bundle: BundleId) -> Option<Vec<Seed>> {
    let gate = gate_of(slots, bundle)?;
    let instances = slots.assignment.instances().filter(|(id, _)| uses_gate(slots, *id, gate));
    let running = instances.filter(|(_, assigned)| assigned.phase == Phase::Running);
    let mut running: Vec<(SlotId, &Assigned)> = running.collect();
    running.sort_unstable_by_key(|(id, assigned)| (assigned.since, *id));
    let mut seeds = Vec::with_capacity(running.len());
    for (_, assigned) in running {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        match reported.and_then(|instance| instance.address.as_ref()) {
            Some(seed) => seeds.push((**seed).clone()),
            None if slots.now.since(slots.began) < SEEDS_SPAN_MAX => return None,
            None => {}
        }
    }
    Some(seeds)
}

/// For a new owner: the last one may have ordered an instance to start a moment ago.
pub(crate) fn assume_started(slots: &mut Slots) {
    for id in gate_holders(slots).collect::<Vec<_>>() {
        let until = start_ends(slots, slots.now, id);
        slots.memory_mut(id).starting_until = Some(until);
    }
}

pub(crate) fn due(slots: &Slots, cluster: &ClusterView) -> Option<Time> {
    let preemptions = preemptions(slots, cluster).into_iter().map(|(_, at)| at);
    let instances = slots.assignment.instances();
    let starts = instances.filter_map(|(id, _)| slots.memory.get(&id)?.starting_until);
    // From then on instances start although the address of a running one is not known.
    slots.next_of(preemptions.chain(starts).chain([slots.began + SEEDS_SPAN_MAX]))
}
