//! How the owner follows what nodes report of instances: which are ready, how they end, and when the
//! next one starts.

use conduct_model::{BundleId, Span, Time};

use crate::assignment::{
    Assigned, BundleAssignment, Cause, Content, Desired, Outcome, Phase, SlotId, StopReason,
    Stranded, Termination,
};
use crate::backoff::{QUICK_END_SPAN, restart_delay};
use crate::cluster_view::{
    Closed, ClusterView, InstanceReport, InstanceState, LEASE_SPAN_MAX, NodeStatus, Rejection,
};
use crate::controllers::{Controllers, Notice};
use crate::explain::Decision;
use crate::gate::start_ends;
use crate::slots::Slots;

/// How long a node that rejected a bundle is not asked again.
const REJECTION_SPAN: Span = Span::secs(2);

/// A node that has returned has sent its present reports after this.
const LATE_REPORTS_SPAN: Span = Span::secs(2);

/// How long a new owner waits to hear of a node that the assignment names and that is no member.
const UNKNOWN_NODE_SPAN: Span = Span::secs(30);

/// A node says something of an instance that is assigned to it. [`ClusterView`] knows it already.
pub(crate) fn handle_report(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
    (id, assigned): (SlotId, Assigned),
    report: InstanceReport,
) {
    match report {
        InstanceReport::Admitted { instance, prepared_at, epoch } => {
            let until = start_ends(slots, slots.now, id);
            let obeys = epoch == slots.next_version.epoch.number;
            let memory = slots.memory_mut(id);
            memory.prepared_at = prepared_at.or(memory.prepared_at);
            let is_unstarted =
                matches!(instance.state, InstanceState::Preparing | InstanceState::Prepared);
            if memory.starting_until.is_some() && is_unstarted {
                match memory.start_ordered {
                    Some(_) => memory.starting_until = Some(until),
                    // Orders of the last owner are refused there from now on.
                    None if obeys => memory.starting_until = None,
                    None => {}
                }
            }
        }
        InstanceReport::Rejected(rejection) => {
            place_elsewhere(slots, controllers, cluster, (id, assigned), rejection);
        }
        // The order is repeated until the node is sure.
        InstanceReport::Orphaned if slots.is_exclusive(id.bundle) => {}
        InstanceReport::Unknown | InstanceReport::Orphaned => {
            handle_unknown_instance(slots, controllers, cluster, (id, assigned));
        }
        InstanceReport::Adopting | InstanceReport::Superseded(_) => {}
    }
}

/// The node does not have the instance and will not get it by any earlier order.
fn handle_unknown_instance(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
    (id, assigned): (SlotId, Assigned),
) {
    // If it could not have started its order has not arrived yet, and is sent again.
    if slots.may_have_started(id, &assigned) {
        cluster.release(&assigned.node, assigned.instance);
        handle_end(slots, controllers, (id, assigned), lost(&assigned));
    }
}

/// Another node is asked at once: this counts as no start.
fn place_elsewhere(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
    (id, assigned): (SlotId, Assigned),
    rejection: Rejection,
) {
    cluster.release(&assigned.node, assigned.instance);
    if slots.may_have_started(id, &assigned) {
        return handle_unknown_instance(slots, controllers, cluster, (id, assigned));
    }
    slots.publish(id, &assigned, Decision::Rejected { on: assigned.node, why: rejection.clone() });
    let rejections = slots.obstacles.rejections.entry(id.bundle).or_default();
    rejections.retain(|(node, ..)| *node != assigned.node);
    rejections.push((assigned.node, rejection, slots.now + REJECTION_SPAN));
    match slots.assignment.slot(id).is_some_and(|slot| slot.quick_ends > 0) {
        true => slots.empty_slot(id, assigned.node, Span::ZERO),
        false => slots.remove_slot(id),
    }
}

/// Compares every instance with what its node reports.
pub(crate) fn follow_instances(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
) {
    let instances = slots.assignment.instances().map(|(id, assigned)| (id, *assigned));
    for (id, assigned) in instances.collect::<Vec<_>>() {
        if lost_at(slots, cluster, id, &assigned).is_some_and(|at| at <= slots.now) {
            cluster.release(&assigned.node, assigned.instance);
            slots.publish(id, &assigned, Decision::NodeDown);
            let generation = cluster.generation(&assigned.node);
            let stranded = Stranded { bundle: id.bundle, assigned, generation };
            controllers.notify(slots, &Notice::NodeDown(stranded));
            match assigned.counts() {
                _ if controllers.handle_end(slots, (id, assigned), &lost(&assigned)) => {}
                true => slots.empty_slot(id, assigned.node, Span::ZERO),
                false => slots.remove_slot(id),
            }
            continue;
        }
        if believed_at(slots, cluster, id, &assigned).is_some_and(|at| at > slots.now) {
            continue;
        }
        let reported = cluster.instance(&assigned.node, assigned.instance);
        match reported.map(|instance| instance.state.clone()) {
            None => {}
            Some(InstanceState::Ended(termination)) => {
                handle_end(slots, controllers, (id, assigned), termination);
            }
            Some(state) => handle_progress(slots, controllers, cluster, (id, assigned), &state),
        }
    }
}

/// A node without a quorum restarts some instances by itself, and its reports of their ends arrive when it
/// returns. So this says when a report counts that such an instance is not running.
fn believed_at(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    assigned: &Assigned,
) -> Option<Time> {
    slots.desired.get(&id.bundle).filter(|it| it.requirements.keeps_running)?;
    let is_elsewhere = assigned.node != slots.next_version.epoch.owner;
    let node = cluster
        .node(&assigned.node)
        .filter(|_| is_elsewhere && assigned.phase == Phase::Running)?;
    let reported = cluster.instance(&assigned.node, assigned.instance)?;
    match reported.state {
        InstanceState::Ready | InstanceState::Unhealthy => None,
        _ if node.status != NodeStatus::Reachable || node.closed() == Some(Closed::Quarantined) => {
            Some(Time::NEVER)
        }
        _ => Some(node.returned_at? + LATE_REPORTS_SPAN),
    }
}

/// When what runs on its node stops to count: once the node is down, and for an exclusive
/// bundle not before the lease has surely ended it. A node of which nothing is known is waited
/// for.
fn lost_at(slots: &Slots, cluster: &ClusterView, id: SlotId, assigned: &Assigned) -> Option<Time> {
    // Nothing can take its place, and it may still serve. It stays until somebody stops it, or restores
    // its volume.
    let stays = |it: &Desired| it.requirements.keeps_running && it.requirements.exclusive;
    if assigned.phase == Phase::Running && slots.desired.get(&id.bundle).is_some_and(stays) {
        return None;
    }
    let since = match cluster.status(&assigned.node) {
        Some(NodeStatus::Down { since }) => since,
        Some(_) => return None,
        None => slots.began + UNKNOWN_NODE_SPAN,
    };
    Some(if slots.is_exclusive(id.bundle) { since + LEASE_SPAN_MAX } else { since })
}

/// A node reports an instance that has not ended.
fn handle_progress(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &ClusterView,
    (id, assigned): (SlotId, Assigned),
    state: &InstanceState,
) {
    match (assigned.phase, state) {
        (
            Phase::Pending | Phase::HoldsGate | Phase::Overdue,
            InstanceState::Ready | InstanceState::Unhealthy,
        ) => {
            let ordered = slots.memory_mut(id).start_ordered;
            let took = slots.now.since(ordered.unwrap_or(slots.now));
            slots.set_phase(id, Phase::Running);
            slots.publish(id, &assigned, Decision::Started { took });
            handle_successful_start(slots, id.bundle);
        }
        (Phase::Pending, InstanceState::Starting) => {
            let until = start_ends(slots, slots.now, id);
            slots.memory_mut(id).starting_until = Some(until);
            slots.set_phase(id, Phase::HoldsGate);
        }
        // It was not running when its daemon came back: through the start gate again.
        (Phase::Running, InstanceState::Preparing | InstanceState::Prepared) => {
            slots.reset(id);
        }
        (Phase::Overdue, _) if cluster.is_reachable(&assigned.node) => {
            slots.stop(id, StopReason::Overdue);
        }
        (Phase::Running, InstanceState::Unhealthy)
            if !assigned.moving && may_stop_unhealthy(slots, id.bundle) =>
        {
            controllers.notify(slots, &Notice::Unhealthy(id, assigned));
            slots.stop(id, StopReason::Unhealthy);
        }
        _ => {}
    }
}

/// Of a bundle whose checks fail one instance is restarted at a time.
fn may_stop_unhealthy(slots: &Slots, bundle: BundleId) -> bool {
    let assigned = slots.assignment.bundles.get(&bundle);
    assigned.into_iter().flat_map(|it| it.slots.values()).all(|slot| match &slot.content {
        Content::Assigned(other) => other.moving || other.phase == Phase::Running,
        Content::Empty { .. } => false,
        Content::Completed => true,
    })
}

fn handle_end(
    slots: &mut Slots,
    controllers: &mut Controllers,
    (id, assigned): (SlotId, Assigned),
    termination: Termination,
) {
    let outcome = termination.outcome(slots.restart_policy(id.bundle));
    if controllers.handle_end(slots, (id, assigned), &termination) {
        return;
    }
    match (assigned.phase, outcome) {
        (Phase::Stopping(StopReason::Overdue), _) => {
            slots.remove_slot(id);
            let cause = Cause::StartTimedOut;
            let timed_out = Termination { cause, ..termination };
            handle_failed_start(slots, (id, assigned), timed_out);
        }
        (Phase::Stopping(StopReason::Unhealthy), _) => {
            slots.publish(id, &assigned, Decision::Stopped);
            restart_later(slots, (id, assigned), termination);
        }
        (Phase::Stopping(StopReason::Outdated), _) => {
            slots.publish(id, &assigned, Decision::Stopped);
            refill_slot(slots, (id, assigned), Span::ZERO);
        }
        (Phase::Stopping(_), _) => {
            slots.publish(id, &assigned, Decision::Stopped);
            slots.remove_slot(id);
        }
        (_, Outcome::Completed) => {
            slots.publish(id, &assigned, Decision::Completed(termination));
            slots.complete(id, &assigned);
        }
        (_, Outcome::FailedStart) => {
            slots.remove_slot(id);
            handle_failed_start(slots, (id, assigned), termination);
            stop_pending_of_crash_loop(slots, id.bundle);
        }
        (_, Outcome::Failed) => restart_later(slots, (id, assigned), termination),
        (_, Outcome::Interrupted) => {
            slots.publish(id, &assigned, Decision::Interrupted(termination));
            count_restart(slots, id.bundle, None);
            refill_slot(slots, (id, assigned), Span::ZERO);
        }
    }
}

/// An instance that had been ready failed: another starts after the [`restart_delay`].
fn restart_later(slots: &mut Slots, (id, assigned): (SlotId, Assigned), termination: Termination) {
    let Some(quick_ends) = slots.count_end(id, termination.lasted < QUICK_END_SPAN) else {
        return;
    };
    let restarts_in = restart_delay(quick_ends, assigned.instance);
    let failed = Decision::Failed { termination: termination.clone(), restarts_in };
    slots.publish(id, &assigned, failed);
    count_restart(slots, id.bundle, Some(termination));
    refill_slot(slots, (id, assigned), restarts_in);
}

/// A moving instance has its successor already.
fn refill_slot(slots: &mut Slots, (id, assigned): (SlotId, Assigned), delay: Span) {
    match assigned.moving {
        true => slots.remove_slot(id),
        false => slots.empty_slot(id, assigned.node, delay),
    }
}

/// Pending instances of a bundle in a crash loop give their room back.
fn stop_pending_of_crash_loop(slots: &mut Slots, bundle: BundleId) {
    let Some(assigned) = slots.assignment.bundles.get(&bundle).filter(|it| it.is_crash_loop())
    else {
        return;
    };
    let pending = assigned.slots.iter().filter(|(number, slot)| {
        let id = SlotId { bundle, number: **number };
        slot.assigned().is_some_and(|it| !slots.may_have_started(id, it))
    });
    for number in pending.map(|(number, _)| *number).collect::<Vec<_>>() {
        slots.stop(SlotId { bundle, number }, StopReason::CrashLoop);
    }
}

/// An instance ended before it was ready.
fn handle_failed_start(
    slots: &mut Slots,
    (id, assigned): (SlotId, Assigned),
    termination: Termination,
) {
    let (bundle, termination) = (id.bundle, termination.shortened());
    let failures = slots.change_bundle(bundle);
    failures.failed_starts = failures.failed_starts.saturating_add(1);
    failures.restarts = failures.restarts.saturating_add(1);
    failures.last_failure = Some(termination.clone());
    failures.failed_on.retain(|node| *node != assigned.node);
    failures.failed_on.push(assigned.node);
    if failures.failed_on.len() > BundleAssignment::FAILED_STARTS_MAX as usize {
        failures.failed_on.remove(0);
    }
    let (attempt, is_crash_loop) = (failures.failed_starts, failures.is_crash_loop());
    slots.publish(id, &assigned, Decision::StartFailed { termination, attempt });
    if !is_crash_loop {
        let delay = restart_delay(attempt, assigned.instance);
        slots.crash_loops.start_after(bundle, slots.now + delay);
        return;
    }
    let is_new = attempt == BundleAssignment::FAILED_STARTS_MAX;
    slots.crash_loops.begin(slots.now, bundle, is_new);
    if is_new {
        slots.publish_about_bundle(bundle, Decision::CrashLoop { failed_starts: attempt });
    }
}

/// An instance became ready: earlier failures are forgiven, and others may want to try again.
fn handle_successful_start(slots: &mut Slots, bundle: BundleId) {
    slots.change_bundle(bundle).is_established = true;
    if slots.assignment.bundles.get(&bundle).is_some_and(|it| it.failed_starts > 0) {
        let failures = slots.change_bundle(bundle);
        let was_crash_loop = failures.is_crash_loop();
        failures.failed_starts = 0;
        failures.failed_on.clear();
        failures.last_failure = None;
        if was_crash_loop {
            slots.publish_about_bundle(bundle, Decision::Recovered);
        }
    }
    slots.crash_loops.end(bundle);
    slots.crash_loops.note_change(&slots.assignment, Some(bundle));
}

/// Counts an instance that starts in place of one whose start had not failed.
fn count_restart(slots: &mut Slots, bundle: BundleId, failure: Option<Termination>) {
    let failures = slots.change_bundle(bundle);
    failures.restarts = failures.restarts.saturating_add(1);
    if let Some(termination) = failure {
        failures.last_failure = Some(termination.shortened());
    }
}

pub(crate) fn due(slots: &Slots, cluster: &ClusterView) -> Option<Time> {
    let instances = slots.assignment.instances();
    let times = instances.flat_map(|(id, it)| {
        [lost_at(slots, cluster, id, it), believed_at(slots, cluster, id, it)]
    });
    slots.next_of(times.flatten().filter(|at| *at < Time::NEVER))
}

/// The end of an instance that its node cannot report.
fn lost(assigned: &Assigned) -> Termination {
    let was_ready = assigned.phase == Phase::Running;
    Termination { cause: Cause::Lost, was_ready, daemon_away: true, lasted: Span::ZERO }
}
