//! Jobs: an instance that has started is never replaced, because that would run the job twice.
//!
//! This controller writes the attempts of the runs that [`super::schedules`] begins.

use std::mem::take;

use conduct_model::{Restart, SortedMap, SortedSet};

use super::interface::Controller;
use super::schedules::publish_run;
use crate::assignment::{Assigned, Cause, Phase, Run, RunState, SlotId, StopReason, Termination};
use crate::backoff::restart_delay;
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::Requests;
use crate::slots::Slots;

#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// By the name of the schedule.
    retries: SortedMap<String, u32>,
}

impl Controller for Jobs {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        let schedules = requests.schedules.iter();
        self.retries = schedules.map(|(name, it)| (name.clone(), it.retries)).collect();
    }

    fn follow_plan(&mut self, slots: &mut Slots, _: &mut ClusterView) {
        give_instances_to_runs(slots);
    }

    fn handle_end(
        &mut self,
        slots: &mut Slots,
        (id, assigned): (SlotId, Assigned),
        termination: &Termination,
    ) -> bool {
        let has_run =
            is_started_job(slots, id, &assigned) && termination.cause != Cause::ArchiveDamaged;
        if has_run {
            self.end_job(slots, (id, assigned), termination.clone());
        }
        has_run
    }
}

impl Jobs {
    fn end_job(
        &self,
        slots: &mut Slots,
        (id, assigned): (SlotId, Assigned),
        termination: Termination,
    ) {
        let failures = slots.change_bundle(id.bundle);
        if take(&mut failures.failed_starts) > 0 {
            failures.last_failure = None;
        }
        if termination.cause != Cause::Exited(0) {
            failures.last_failure = Some(termination.clone().shortened());
        }
        slots.publish(id, &assigned, Decision::Completed(termination.clone()));
        match self.end_attempt(slots, &assigned, termination) {
            None => slots.complete(id, &assigned),
            Some(run) if run.is_active() => {
                let delay = restart_delay(run.failed_attempts.saturating_add(1), assigned.instance);
                slots.empty_slot(id, assigned.node, delay);
            }
            Some(_) => slots.remove_slot(id),
        }
    }

    /// Returns the run that the instance belonged to, if a schedule has started it.
    fn end_attempt(
        &self,
        slots: &mut Slots,
        assigned: &Assigned,
        termination: Termination,
    ) -> Option<Run> {
        let (name, run) = slots.assignment.schedules.iter_mut().find_map(|(name, it)| {
            let mut runs = it.runs.iter_mut();
            Some((
                name.clone(),
                runs.find(|it| it.is_active() && it.instance == Some(assigned.instance))?,
            ))
        })?;
        let Termination { cause, lasted, .. } = termination.shortened();
        let state = match assigned.phase {
            _ if cause == Cause::Exited(0) => RunState::Succeeded { lasted },
            Phase::Stopping(StopReason::Cancelled) => RunState::Cancelled,
            Phase::Stopping(StopReason::TimeLimit) => RunState::TimedOut,
            _ => RunState::Failed { cause, lasted },
        };
        run.end_attempt(state, self.retries.get(&name).copied().unwrap_or(0));
        let run = run.clone();
        publish_run(slots, name, run.clone());
        Some(run)
    }
}

/// Whether another instance in its place could run a job for a second time.
fn is_started_job(slots: &Slots, id: SlotId, assigned: &Assigned) -> bool {
    slots.restart_policy(id.bundle) == Restart::Never
        && match assigned.phase {
            Phase::Stopping(why) => matches!(
                why,
                StopReason::Unhealthy
                    | StopReason::Overdue
                    | StopReason::TimeLimit
                    | StopReason::Cancelled
            ),
            _ => slots.may_have_started(id, assigned),
        }
}

/// Each active run without an instance gets a new instance of its job.
fn give_instances_to_runs(slots: &mut Slots) {
    if slots.assignment.active_runs().next().is_none() {
        return;
    }
    let taken: SortedSet<_> = slots.assignment.active_runs().filter_map(|it| it.instance).collect();
    let instances = slots.assignment.instances().map(|(id, it)| (id.bundle, *it));
    let (taken, mut free): (Vec<_>, Vec<_>) =
        instances.partition(|(_, it)| taken.contains(&it.instance));
    for run in slots.assignment.schedules.values_mut().flat_map(|it| &mut it.runs) {
        if run.is_active()
            && !taken.iter().any(|(_, it)| Some(it.instance) == run.instance)
            && let Some(place) = free.iter().position(|(job, it)| *job == run.job && it.counts())
        {
            run.instance = Some(free.remove(place).1.instance);
            slots.has_changed = true;
        }
    }
}
