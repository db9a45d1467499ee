//! How the owner of a system runs jobs on a schedule.
//!
//! Daemons evaluate the cron expression, and tell their nodes the latest time that is due. The owner
//! writes a [`Run`] for it into the assignment. So each time has at most one run, whichever nodes
//! fail. Each active run adds one to the scale of its job.

use std::mem::take;

use conduct_model::{SortedMap, Time, Wall};

use super::interface::{Controller, Notice};
use crate::assignment::{Assigned, Phase, Run, RunState, Runs, StopReason};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Requests, Schedule};
use crate::slots::Slots;

/// By name.
#[derive(Debug, Default)]
pub(crate) struct Schedules(SortedMap<String, Schedule>);

impl Controller for Schedules {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.0.clone_from(&requests.schedules);
    }

    fn notify(&mut self, slots: &mut Slots, notice: &Notice<'_>) {
        if let Notice::Due { schedule: name, at, is_late } = *notice
            && let Some(schedule) = self.0.get(name)
            && slots.requested.contains_key(&schedule.job)
        {
            let runs = slots.assignment.schedules.entry(name.to_owned()).or_default();
            if let Some(run) = runs.handle_due(schedule, at, is_late) {
                publish_run(slots, name.to_owned(), run);
            }
        }
    }

    /// Begins the runs that operators ask for, and stops those that are cancelled or take too long.
    fn step(&mut self, slots: &mut Slots, _: &mut ClusterView) {
        let (mut changed, mut stops) = (Vec::new(), Vec::new());
        for (name, schedule) in
            self.0.iter().filter(|(_, it)| slots.requested.contains_key(&it.job))
        {
            let runs = slots.assignment.schedules.entry(name.clone()).or_default();
            changed.extend(runs.handle_trigger(schedule).map(|run| (name.clone(), run)));
        }
        let mut all = take(&mut slots.assignment.schedules);
        // The history of a removed schedule stays as long as its jobs are loaded.
        all.retain(|name, it| {
            self.0.contains_key(name)
                || it.runs.iter().any(|run| slots.requested.contains_key(&run.job))
        });
        for (name, runs) in &mut all {
            let schedule = self.0.get(name);
            for run in runs.runs.iter_mut().filter(|it| it.is_active()) {
                let is_cancelled = schedule.is_some_and(|it| run.due <= it.cancelled_at)
                    || !slots.requested.contains_key(&run.job);
                match run.instance.and_then(|it| slots.assignment.find(it)) {
                    None if is_cancelled => {
                        run.state = RunState::Cancelled;
                        changed.push((name.clone(), run.clone()));
                    }
                    Some((_, assigned)) if assigned.is_stopping() => {}
                    Some((id, _)) if is_cancelled => stops.push((id, StopReason::Cancelled)),
                    Some((id, Assigned { phase: Phase::Running, .. })) => {
                        let limit = schedule.and_then(|it| it.time_limit);
                        let ends = &mut slots.memory.entry(id).or_default().time_limit;
                        *ends = limit.map(|limit| ends.unwrap_or(slots.now + limit));
                        stops.extend(
                            ends.filter(|at| *at <= slots.now).map(|_| (id, StopReason::TimeLimit)),
                        );
                    }
                    None | Some(_) => {}
                }
            }
        }
        slots.assignment.schedules = all;
        changed.into_iter().for_each(|(name, run)| publish_run(slots, name, run));
        stops.into_iter().for_each(|(id, reason)| slots.stop(id, reason));
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let instances = slots.assignment.instances();
        slots.next_of(instances.filter_map(|(id, _)| slots.memory.get(&id)?.time_limit))
    }
}

pub(crate) fn publish_run(slots: &mut Slots, name: String, run: Run) {
    slots.has_changed = true;
    slots.publish_about_bundle(run.job, Decision::Run(name, Box::new(run)));
}

impl Run {
    pub fn is_active(&self) -> bool {
        self.state == RunState::Active
    }

    /// The attempt is over. The run stays active if it has a retry left.
    pub(crate) fn end_attempt(&mut self, state: RunState, retries: u32) {
        let has_failed = matches!(state, RunState::Failed { .. } | RunState::TimedOut);
        self.failed_attempts = self.failed_attempts.saturating_add(has_failed.into());
        if !has_failed || self.failed_attempts > retries {
            self.state = state;
        }
    }
}

impl Runs {
    /// The length of the history.
    const COUNT_MAX: usize = 10;

    /// Adds the run for a time of the cron expression, unless that time has been handled.
    pub(crate) fn handle_due(
        &mut self,
        schedule: &Schedule,
        due: Wall,
        is_late: bool,
    ) -> Option<Run> {
        if schedule.is_paused || due <= self.last_due.max(schedule.since) {
            return None;
        }
        self.last_due = due;
        Some(self.add(schedule, due, is_late && !schedule.catches_up))
    }

    /// The same for the request of an operator.
    pub(crate) fn handle_trigger(&mut self, schedule: &Schedule) -> Option<Run> {
        (schedule.triggered_at > self.last_trigger).then(|| {
            self.last_trigger = schedule.triggered_at;
            self.add(schedule, schedule.triggered_at, false)
        })
    }

    fn add(&mut self, schedule: &Schedule, due: Wall, is_missed: bool) -> Run {
        let active_max = if schedule.may_overlap { Schedule::OVERLAP_MAX } else { 1 };
        let state = match () {
            () if is_missed => RunState::Missed,
            () if self.active().count() >= active_max => RunState::Skipped,
            () => RunState::Active,
        };
        let number = self.runs.last().map_or(0, |it| it.number).saturating_add(1);
        let run = Run { number, due, job: schedule.job, failed_attempts: 0, instance: None, state };
        let oldest = self.runs.iter().position(|it| !it.is_active());
        if let Some(oldest) = oldest.filter(|_| self.runs.len() >= Runs::COUNT_MAX) {
            self.runs.remove(oldest);
        }
        self.runs.push(run.clone());
        run
    }

    pub fn active(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|it| it.is_active())
    }
}
