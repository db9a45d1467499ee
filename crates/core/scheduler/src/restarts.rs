//! Tracks instance readiness and termination from node reports, and schedules restarts.

use conduct_model::{Restart, SpecId, Time, TimeSpan};

use crate::assignment::{
    AssignedInstance, Cause, DesiredSpec, Initialization, Outcome, Phase, Slot, SlotContent,
    SlotId, SpecAssignment, StopReason, StrandedInstance, Termination,
};
use crate::backoff::{EARLY_EXIT_THRESHOLD, restart_delay};
use crate::cluster_view::{
    ClosedReason, ClusterView, InstanceReport, InstanceState, LEASE_TTL_MAX, NodeStatus, Rejection,
};
use crate::controllers::{Controllers, Notification};
use crate::explain::Decision;
use crate::gate::start_deadline;
use crate::slots::Slots;
use crate::volume_access::has_failed_over;

/// After a node rejects an instance, the scheduler avoids placing the same spec there for this
/// long.
const REJECTION_TTL: TimeSpan = TimeSpan::secs(2);

/// How long after a node becomes reachable again its reports may still be stale.
const STALE_REPORT_WINDOW: TimeSpan = TimeSpan::secs(2);

/// How long a newly elected scheduler waits for a node that has assigned instances but is not in
/// the member list yet. After that, the node is treated as down.
const UNKNOWN_NODE_TIMEOUT: TimeSpan = TimeSpan::secs(30);

/// How much earlier than the scheduler an application may notice that a service is down.
const OUTAGE_DETECTION_MAX: TimeSpan = TimeSpan::secs(30);

/// Handles a node's report on one of its assigned instances. The report has already been applied to
/// the [`ClusterView`].
pub(crate) fn handle_report(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
    id: SlotId,
    assigned: AssignedInstance,
    report: InstanceReport,
) {
    match report {
        InstanceReport::Admitted { instance, prepared_at, epoch } => {
            let until = start_deadline(slots, slots.now, id);
            let is_current_epoch = epoch == slots.next_version.epoch.number;
            let memory = slots.memory_mut(id);
            memory.prepared_at = prepared_at.or(memory.prepared_at);
            let is_unstarted =
                matches!(instance.state, InstanceState::Preparing | InstanceState::Prepared);
            if memory.starting_until.is_some() && is_unstarted {
                match memory.start_ordered {
                    Some(_) => memory.starting_until = Some(until),
                    // The node now rejects orders from the previous owner.
                    None if is_current_epoch => memory.starting_until = None,
                    None => {}
                }
            }
        }
        InstanceReport::Rejected(rejection) => {
            place_elsewhere(slots, controllers, cluster, id, assigned, rejection);
        }
        // Keep resending the order until the node can rule out an orphaned process. That process can
        // never become ready, so other instances need not wait for it.
        InstanceReport::Orphaned if slots.is_exclusive(id.spec) => {
            if assigned.phase == Phase::HoldsGate && slots.may_have_started(id, &assigned) {
                slots.set_phase(id, Phase::Overdue);
            } else if assigned.is_stopping() {
                slots.memory_mut(id).starting_until = None;
            }
        }
        InstanceReport::Unknown | InstanceReport::Orphaned => {
            handle_unknown_instance(slots, controllers, cluster, id, assigned);
        }
        InstanceReport::Adopting | InstanceReport::Superseded(_) => {}
    }
}

/// Handles a node's report that it does not know an instance assigned to it. If the instance may
/// have started, it is treated as lost. This is safe because the node will now reject any delayed
/// command to create it.
fn handle_unknown_instance(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
    id: SlotId,
    assigned: AssignedInstance,
) {
    // If the instance cannot have started, its order has not arrived yet and will be resent.
    if slots.may_have_started(id, &assigned) && !slots.is_held(id, &assigned) {
        cluster.release(&assigned.node, assigned.instance);
        handle_termination(slots, controllers, id, assigned, lost_termination(&assigned));
    }
}

/// Unassigns an instance after its node declined to run it, so that the scheduler can try another
/// node immediately. This does not count as a failed start.
fn place_elsewhere(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
    id: SlotId,
    assigned: AssignedInstance,
    rejection: Rejection,
) {
    cluster.release(&assigned.node, assigned.instance);
    if slots.may_have_started(id, &assigned) {
        return handle_unknown_instance(slots, controllers, cluster, id, assigned);
    }

    slots.publish(
        id,
        &assigned,
        Decision::Rejected { on: assigned.node, reason: rejection.clone() },
    );
    let rejections = slots.obstacles.rejections.entry(id.spec).or_default();
    rejections.retain(|(node, ..)| *node != assigned.node);
    rejections.push((assigned.node, rejection, slots.now + REJECTION_TTL));
    if slots.assignment.slot(id).is_some_and(|slot| slot.early_exits > 0) {
        slots.empty_slot(id, assigned.node, TimeSpan::ZERO);
    } else {
        slots.remove_slot(id);
    }
}

/// Reconciles every assigned instance with its node's report.
pub(crate) fn reconcile_instances(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &mut ClusterView,
) {
    let instances = slots.assignment.instances().map(|(id, assigned)| (id, *assigned));
    let instances = instances.filter(|(id, assigned)| !slots.is_held(*id, assigned));
    for (id, assigned) in instances.collect::<Vec<_>>() {
        if lost_at(slots, cluster, id, &assigned).is_some_and(|at| at <= slots.now) {
            cluster.release(&assigned.node, assigned.instance);
            slots.publish(id, &assigned, Decision::NodeDown);
            // Any service may crash because of the outage.
            slots.first_runs.clear();
            slots.interrupted.entry(id.spec).or_insert(slots.now);
            let generation = cluster.generation(&assigned.node);
            let stranded = StrandedInstance { spec: id.spec, assigned, generation };
            controllers.notify(slots, &Notification::NodeDown(stranded));
            if controllers.handle_termination(slots, id, assigned, &lost_termination(&assigned)) {
                continue;
            }
            if assigned.counts_toward_scale() {
                slots.empty_slot(id, assigned.node, TimeSpan::ZERO);
            } else {
                slots.remove_slot(id);
            }
            continue;
        }

        if report_trusted_at(slots, cluster, id, &assigned).is_some_and(|at| at > slots.now) {
            continue;
        }

        let reported = cluster.instance(&assigned.node, assigned.instance);
        match reported.map(|instance| instance.state.clone()) {
            None => {}
            Some(InstanceState::Ended(termination)) => {
                handle_termination(slots, controllers, id, assigned, termination);
            }
            Some(state) => handle_progress(slots, controllers, cluster, id, assigned, &state),
        }
    }
}

/// Returns when the scheduler may start trusting a report that an instance has stopped. Applies
/// only to instances that keep running without quorum. A partitioned node restarts those on its
/// own, so just after it reconnects, an instance reported as stopped may already be running again.
fn report_trusted_at(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    assigned: &AssignedInstance,
) -> Option<Time> {
    slots.desired.get(&id.spec).filter(|desired| desired.requirements.keeps_running)?;
    if assigned.node == slots.next_version.epoch.owner || assigned.phase != Phase::Running {
        return None;
    }

    let node = cluster.node(&assigned.node)?;
    let reported = cluster.instance(&assigned.node, assigned.instance)?;
    match reported.state {
        InstanceState::Ready | InstanceState::Unhealthy => None,
        _ if node.status != NodeStatus::Reachable
            || node.closed_reason() == Some(ClosedReason::Quarantined) =>
        {
            Some(Time::NEVER)
        }
        _ => Some(node.returned_at? + STALE_REPORT_WINDOW),
    }
}

/// Returns the time at which an instance is considered lost. Normally this is when its node is
/// declared down. An instance that must never run twice, and may have started, is only lost once its
/// lease has certainly expired. Instances on unknown nodes get a grace period.
fn lost_at(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    assigned: &AssignedInstance,
) -> Option<Time> {
    // DRBD has fenced an instance whose volume failed over, and its shim has frozen it.
    if cluster.is_gone(&assigned.node)
        && let Some(DesiredSpec { requirements, .. }) = slots.desired.get(&id.spec)
        && requirements.keeps_running
        && has_failed_over(&slots.assignment, requirements, assigned.node)
    {
        return Some(slots.now);
    }

    // An exclusive instance without a lease cannot be replaced and may still be serving. Keep it
    // until an operator stops it or restores its volume.
    let is_irreplaceable = |desired: &DesiredSpec| {
        desired.requirements.keeps_running && desired.requirements.exclusive
    };
    if assigned.phase == Phase::Running && slots.desired.get(&id.spec).is_some_and(is_irreplaceable)
    {
        return None;
    }

    let since = match cluster.status(&assigned.node) {
        Some(NodeStatus::Down { since }) => since,
        Some(_) => return None,
        None => slots.owned_since + UNKNOWN_NODE_TIMEOUT,
    };
    let has_never_run = slots.memory.get(&id).is_some_and(|memory| memory.is_new)
        && !slots.may_have_started(id, assigned);
    let has_lease = slots.is_exclusive(id.spec) && !has_never_run;
    Some(if has_lease { since + LEASE_TTL_MAX } else { since })
}

/// Updates the phase of a live instance from its reported state.
fn handle_progress(
    slots: &mut Slots,
    controllers: &mut Controllers,
    cluster: &ClusterView,
    id: SlotId,
    assigned: AssignedInstance,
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
            handle_successful_start(slots, id.spec);
        }
        (Phase::Pending, InstanceState::Starting) => {
            let until = start_deadline(slots, slots.now, id);
            slots.memory_mut(id).starting_until = Some(until);
            slots.set_phase(id, Phase::HoldsGate);
        }
        // The instance was not running after a daemon restart, so it must pass the start gate
        // again.
        (Phase::Running, InstanceState::Preparing | InstanceState::Prepared) => {
            slots.reset(id);
        }
        (Phase::Overdue, _) if cluster.is_reachable(&assigned.node) => {
            slots.stop(id, StopReason::Overdue);
        }
        (Phase::Running, InstanceState::Unhealthy)
            if !assigned.moving && may_stop_unhealthy(slots, id.spec) =>
        {
            controllers.notify(slots, &Notification::Unhealthy(id, assigned));
            slots.stop(id, StopReason::Unhealthy);
        }
        _ => {}
    }
}

/// Returns whether an unhealthy instance may be restarted now. Each spec restarts only one at a
/// time.
fn may_stop_unhealthy(slots: &Slots, spec: SpecId) -> bool {
    let assigned = slots.assignment.specs.get(&spec);
    assigned.into_iter().flat_map(|entry| entry.slots.values()).all(|slot| match &slot.content {
        SlotContent::Assigned(other) => other.moving || other.phase == Phase::Running,
        SlotContent::Empty { .. } => false,
        SlotContent::Completed => true,
    })
}

fn handle_termination(
    slots: &mut Slots,
    controllers: &mut Controllers,
    id: SlotId,
    assigned: AssignedInstance,
    termination: Termination,
) {
    let outcome = termination.outcome(slots.restart_policy(id.spec));
    if controllers.handle_termination(slots, id, assigned, &termination) {
        return;
    }

    match (assigned.phase, outcome) {
        (Phase::Stopping(StopReason::Overdue), _) => {
            slots.remove_slot(id);
            let cause = Cause::StartTimedOut;
            let timed_out = Termination { cause, ..termination };
            handle_failed_start(slots, id, assigned, timed_out);
        }
        (Phase::Stopping(StopReason::Unhealthy), _) => {
            slots.publish(id, &assigned, Decision::Stopped);
            schedule_restart(slots, id, assigned, termination);
        }
        (Phase::Stopping(StopReason::Outdated), _) => {
            slots.publish(id, &assigned, Decision::Stopped);
            refill_slot(slots, id, assigned, TimeSpan::ZERO);
        }
        (Phase::Stopping(reason), _) => {
            if reason == StopReason::VolumeChanges {
                slots.interrupted.entry(id.spec).or_insert(slots.now);
            } else if reason == StopReason::Ejected {
                count_restart(slots, id.spec, None);
            }
            slots.publish(id, &assigned, Decision::Stopped);
            slots.remove_slot(id);
            let mut idle = slots.assignment.idle_replicas.values_mut().flatten();
            if let Some(last) = idle.find(|last| Some(last.replica) == assigned.replica) {
                last.stop_status = termination.cause.exit_status();
                if reason == StopReason::Ejected {
                    // No spec has this hash, so no instance continues the container.
                    last.spec = 0;
                }
            }
        }
        (_, Outcome::Completed) => {
            if termination.duration >= EARLY_EXIT_THRESHOLD {
                record_final_exit(slots, id);
            }
            slots.publish(id, &assigned, Decision::Completed(termination));
            slots.complete(id, &assigned);
        }
        (_, Outcome::Failed | Outcome::FailedStart) if is_final(slots, id, &termination) => {
            if matches!(slots.restart_policy(id.spec), Restart::AtMost(_)) {
                record_final_exit(slots, id);
            }
            let entry = slots.spec_mut(id.spec);
            entry.has_given_up = true;
            entry.failed_starts = 0;
            entry.last_failure = Some(termination.clone());
            slots.publish(id, &assigned, Decision::JobFailed(termination));
            slots.complete(id, &assigned);
        }
        (_, Outcome::FailedStart) => {
            slots.remove_slot(id);
            handle_failed_start(slots, id, assigned, termination);
        }
        (_, Outcome::Failed) => schedule_restart(slots, id, assigned, termination),
        (_, Outcome::Interrupted) => {
            slots.publish(id, &assigned, Decision::Interrupted(termination));
            count_restart(slots, id.spec, None);
            refill_slot(slots, id, assigned, TimeSpan::ZERO);
        }
    }
}

/// Remembers an exit that [`retry_after_outage`] may undo.
fn record_final_exit(slots: &mut Slots, id: SlotId) {
    let is_service = slots.desired.get(&id.spec).is_some_and(|desired| {
        desired.requirements.service().is_some() && !desired.requirements.lifecycle.runs_once()
    });
    if is_service && slots.spec_mut(id.spec).is_established {
        slots.memory_mut(id).exited_at = Some(slots.now);
    }
}

/// Returns whether the restart policy gives up on an instance that has failed.
fn is_final(slots: &Slots, id: SlotId, termination: &Termination) -> bool {
    let Some(entry) = slots.assignment.specs.get(&id.spec) else { return false };
    let early_exits = slots.assignment.slot(id).map_or(0, |slot| slot.early_exits);
    match (slots.restart_policy(id.spec), &termination.cause) {
        _ if termination.duration >= EARLY_EXIT_THRESHOLD => false,
        (Restart::AtMost(limit), Cause::Exited(_) | Cause::Killed(_) | Cause::OutOfMemory) => {
            early_exits.saturating_add(entry.failed_starts) >= limit
        }
        // Shells and init processes report a fatal signal as 128 plus its number.
        (Restart::IfLongRunning, Cause::Exited(..=128 | 160..)) => {
            entry.restarts == 0
                && slots.first_runs.get(&id.spec).is_some_and(|until| slots.now < *until)
        }
        _ => false,
    }
}

/// Schedules a restart after [`restart_delay`] for an instance that failed after becoming ready.
fn schedule_restart(
    slots: &mut Slots,
    id: SlotId,
    assigned: AssignedInstance,
    termination: Termination,
) {
    let Some(early_exits) = slots.record_exit(id, termination.duration < EARLY_EXIT_THRESHOLD)
    else {
        return;
    };

    let restarts_in = restart_delay(early_exits, assigned.instance);
    let failed = Decision::Failed { termination: termination.clone(), restarts_in };
    slots.publish(id, &assigned, failed);
    count_restart(slots, id.spec, Some(termination));
    refill_slot(slots, id, assigned, restarts_in);
}

/// Frees an instance's slot so that the scheduler starts a replacement. If the instance was being
/// moved, it already has a replacement, so the slot is removed instead.
fn refill_slot(slots: &mut Slots, id: SlotId, assigned: AssignedInstance, delay: TimeSpan) {
    if assigned.moving { slots.remove_slot(id) } else { slots.empty_slot(id, assigned.node, delay) }
}

/// Handles an instance that terminated before becoming ready.
fn handle_failed_start(
    slots: &mut Slots,
    id: SlotId,
    assigned: AssignedInstance,
    termination: Termination,
) {
    let spec = id.spec;
    let termination = termination.truncated();
    let failures = slots.spec_mut(spec);
    failures.failed_starts = failures.failed_starts.saturating_add(1);
    failures.restarts = failures.restarts.saturating_add(1);
    failures.last_failure = Some(termination.clone());
    failures.failed_on.retain(|node| *node != assigned.node);
    failures.failed_on.push(assigned.node);
    if failures.failed_on.len() > SpecAssignment::FAILED_STARTS_MAX as usize {
        failures.failed_on.remove(0);
    }

    let attempt = failures.failed_starts;
    let is_crash_loop = failures.is_crash_loop();
    slots.publish(id, &assigned, Decision::StartFailed { termination, attempt });
    if !is_crash_loop {
        let delay = restart_delay(attempt, assigned.instance);
        slots.crash_loops.start_after(spec, slots.now + delay);
        return;
    }

    let is_new = attempt == SpecAssignment::FAILED_STARTS_MAX;
    slots.crash_loops.record_failure(slots.now, spec, is_new);
    if is_new {
        slots.publish_spec_event(spec, Decision::CrashLoop { failed_starts: attempt });
    }
}

/// Records that a ready database has initialized its volumes, unless it shares them with a writer
/// that has never been ready.
fn mark_initialized(slots: &mut Slots, spec: SpecId) {
    let Slots { assignment, desired, .. } = slots;
    for name in desired.get(&spec).iter().flat_map(|own| own.requirements.database_volumes()) {
        let awaits_writer = desired.iter().any(|(id, other)| {
            other.requested > 0
                && other.requirements.database_volumes().any(|written| written == name)
                && !assignment.specs.get(id).is_some_and(|assigned| assigned.is_established)
        });
        if !awaits_writer && let Some(volume) = assignment.volumes.get_mut(name) {
            volume.initialization = Initialization::Done;
        }
    }
}

/// Resets the spec's backoff after an instance becomes ready, and marks other crash-looping specs
/// for an early retry.
fn handle_successful_start(slots: &mut Slots, spec: SpecId) {
    slots.spec_mut(spec).is_established = true;
    mark_initialized(slots, spec);
    if slots.assignment.specs.get(&spec).is_some_and(|entry| entry.failed_starts > 0) {
        let failures = slots.spec_mut(spec);
        let was_crash_loop = failures.is_crash_loop();
        failures.failed_starts = 0;
        failures.failed_on.clear();
        failures.last_failure = None;
        if was_crash_loop {
            slots.publish_spec_event(spec, Decision::Recovered);
        }
    }

    slots.crash_loops.reset(spec);
    slots.crash_loops.record_change(&slots.assignment, Some(spec));
    // A deployment needs the failure counts for its verdict.
    if let Some(since) = slots.interrupted.remove(&spec)
        && !slots.assignment.is_applying()
    {
        retry_after_outage(slots, spec, since);
    }
}

/// Retries the services that used to work, and may have failed only because `returned` was down.
/// Many applications exit without their database, and their backoff would outlast its failover.
/// Some exit with status 0, or use up their restarts.
fn retry_after_outage(slots: &mut Slots, returned: SpecId, since: Time) {
    let exited = slots.memory.iter().filter(|(id, memory)| {
        memory.exited_at.is_some_and(|at| at + OUTAGE_DETECTION_MAX >= since)
            && slots
                .assignment
                .slot(**id)
                .is_some_and(|slot| slot.content == SlotContent::Completed)
    });
    for id in exited.map(|(id, _)| *id).collect::<Vec<_>>() {
        slots.remove_slot(id);
        slots.reset_backoff(id.spec);
    }

    let failing = slots.assignment.specs.iter().filter(|(spec, entry)| {
        let is_waiting = |slot: &Slot| slot.early_exits > 0 && slot.assigned().is_none();
        **spec != returned
            && entry.is_established
            && !entry.has_given_up
            && slots.restart_policy(**spec) != Restart::Never
            && (entry.failed_starts > 0 || entry.slots.values().any(is_waiting))
    });
    for spec in failing.map(|(spec, _)| *spec).collect::<Vec<_>>() {
        slots.reset_backoff(spec);
    }
}

/// Records a restart that was not caused by a failed start.
fn count_restart(slots: &mut Slots, spec: SpecId, failure: Option<Termination>) {
    let failures = slots.spec_mut(spec);
    failures.restarts = failures.restarts.saturating_add(1);
    if let Some(termination) = failure {
        failures.last_failure = Some(termination.truncated());
    }
}

pub(crate) fn next_due(slots: &Slots, cluster: &ClusterView) -> Option<Time> {
    let instances = slots.assignment.instances();
    let times = instances.flat_map(|(id, assigned)| {
        [lost_at(slots, cluster, id, assigned), report_trusted_at(slots, cluster, id, assigned)]
    });
    slots.next_deadline(times.flatten().filter(|at| *at < Time::NEVER))
}

/// Builds a termination record for an instance whose node cannot report how it exited.
fn lost_termination(assigned: &AssignedInstance) -> Termination {
    let was_ready = assigned.phase == Phase::Running;
    Termination { cause: Cause::Lost, was_ready, daemon_was_down: true, duration: TimeSpan::ZERO }
}
