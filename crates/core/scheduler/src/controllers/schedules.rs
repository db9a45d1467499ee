//! The schedule controller, which runs jobs on a cron schedule.
//!
//! Each daemon evaluates the cron expression and tells its state machine when the job was last due.
//! The project's owner node then adds a [`Run`] for that time to the assignment. That record is
//! replicated, so the run is not repeated even if the owner node fails. While a run is active, it
//! raises the job's replica count by one, which starts an instance.

use std::mem::take;

use conduct_model::{SortedMap, Time, WallTime};

use super::interface::{Controller, Notification};
use crate::assignment::{AssignedInstance, Phase, Run, RunState, Runs, StopReason};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Requests, Schedule};
use crate::slots::Slots;

/// The schedule controller. Holds the project's schedules, keyed by name.
#[derive(Debug, Default)]
pub(crate) struct Schedules(SortedMap<String, Schedule>);

impl Controller for Schedules {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.0.clone_from(&requests.schedules);
    }

    fn notify(&mut self, slots: &mut Slots, notice: &Notification<'_>) {
        if let Notification::Due { schedule: name, at, is_late } = *notice
            && let Some(schedule) = self.0.get(name)
            && slots.desired.contains_key(&schedule.job)
        {
            let runs = slots.assignment.schedules.entry(name.to_owned()).or_default();
            if let Some(run) = runs.handle_due(schedule, at, is_late) {
                publish_run(slots, name.to_owned(), run);
            }
        }
    }

    /// Starts manually triggered runs, and stops runs that were canceled or have timed out.
    fn step(&mut self, slots: &mut Slots, _: &mut ClusterView) {
        let mut changed = Vec::new();
        let mut stops = Vec::new();
        for (name, schedule) in
            self.0.iter().filter(|(_, schedule)| slots.desired.contains_key(&schedule.job))
        {
            let runs = slots.assignment.schedules.entry(name.clone()).or_default();
            changed.extend(runs.handle_trigger(schedule).map(|run| (name.clone(), run)));
        }

        let mut histories = take(&mut slots.assignment.schedules);
        let is_loaded = |job| slots.desired.contains_key(&job) || slots.skipped.contains(&job);
        // Keep the history of a removed schedule for as long as its jobs are loaded.
        histories.retain(|name, history| {
            self.0.contains_key(name) || history.runs.iter().any(|run| is_loaded(run.job))
        });

        for (name, runs) in &mut histories {
            let schedule = self.0.get(name);
            for run in runs.runs.iter_mut().filter(|run| run.is_active()) {
                let is_cancelled = schedule
                    .is_some_and(|schedule| run.due <= schedule.control.cancelled_at)
                    || !is_loaded(run.job);
                match run.instance.and_then(|instance| slots.assignment.find(instance)) {
                    None if is_cancelled => {
                        run.state = RunState::Cancelled;
                        changed.push((name.clone(), run.clone()));
                    }
                    Some((_, assigned)) if assigned.is_stopping() => {}
                    Some((id, _)) if is_cancelled => stops.push((id, StopReason::Cancelled)),
                    Some((id, AssignedInstance { phase: Phase::Running, .. })) => {
                        let limit = schedule.and_then(|schedule| schedule.policy.timeout);
                        let deadline = &mut slots.memory.entry(id).or_default().job_deadline;
                        *deadline = limit.map(|limit| deadline.unwrap_or(slots.now + limit));
                        stops.extend(
                            deadline
                                .filter(|at| *at <= slots.now)
                                .map(|_| (id, StopReason::TimeLimit)),
                        );
                    }
                    None | Some(_) => {}
                }
            }
        }

        slots.assignment.schedules = histories;
        changed.into_iter().for_each(|(name, run)| publish_run(slots, name, run));
        stops.into_iter().for_each(|(id, reason)| slots.stop(id, reason));
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let instances = slots.assignment.instances();
        slots.next_deadline(instances.filter_map(|(id, _)| slots.memory.get(&id)?.job_deadline))
    }
}

pub(crate) fn publish_run(slots: &mut Slots, name: String, run: Run) {
    slots.has_changed = true;
    slots.publish_spec_event(run.job, Decision::Run(name, Box::new(run)));
}

impl Run {
    pub fn is_active(&self) -> bool {
        self.state == RunState::Active
    }

    /// Records the result of a job attempt. After a failure, the job run stays active if it has
    /// retries left.
    pub(crate) fn finish_attempt(&mut self, state: RunState, retries: u32) {
        let has_failed = matches!(state, RunState::Failed { .. } | RunState::TimedOut);
        self.failed_attempts = self.failed_attempts.saturating_add(has_failed.into());
        if !has_failed || self.failed_attempts > retries {
            self.state = state;
        }
    }
}

impl Runs {
    /// Maximum number of job runs kept in a schedule's history.
    const COUNT_MAX: usize = 10;

    /// Adds a run for a cron occurrence, unless that occurrence has already been handled.
    pub(crate) fn handle_due(
        &mut self,
        schedule: &Schedule,
        due: WallTime,
        is_late: bool,
    ) -> Option<Run> {
        if schedule.control.is_paused || due <= self.last_due.max(schedule.control.since) {
            return None;
        }
        self.last_due = due;
        Some(self.add(schedule, due, is_late && !schedule.policy.catches_up))
    }

    /// Adds a run for a manual trigger, unless that trigger has already been handled.
    pub(crate) fn handle_trigger(&mut self, schedule: &Schedule) -> Option<Run> {
        (schedule.control.triggered_at > self.last_trigger).then(|| {
            self.last_trigger = schedule.control.triggered_at;
            self.add(schedule, schedule.control.triggered_at, false)
        })
    }

    fn add(&mut self, schedule: &Schedule, due: WallTime, is_missed: bool) -> Run {
        let active_max = if schedule.policy.may_overlap { Schedule::OVERLAP_MAX } else { 1 };
        let state = if is_missed {
            RunState::Missed
        } else if self.active().count() >= active_max {
            RunState::Skipped
        } else {
            RunState::Active
        };
        let number = self.runs.last().map_or(0, |last| last.number).saturating_add(1);
        let run = Run { number, due, job: schedule.job, failed_attempts: 0, instance: None, state };

        if self.runs.len() >= Runs::COUNT_MAX
            && let Some(oldest) = self.runs.iter().position(|earlier| !earlier.is_active())
        {
            self.runs.remove(oldest);
        }
        self.runs.push(run.clone());
        run
    }

    pub fn active(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.is_active())
    }
}
