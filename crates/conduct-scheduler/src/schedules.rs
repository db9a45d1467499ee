//! How the owner of a system runs jobs on a schedule.
//!
//! Daemons evaluate the cron expression, and tell their nodes the latest time that is due. The owner
//! writes a [`Run`] for it into the assignment. So each time has at most one run, whichever nodes
//! fail. Each active run adds one to the scale of its job.

use std::collections::BTreeMap;

use conduct_model::{BundleId, Span, Wall};
use serde::{Deserialize, Serialize};

use crate::assignment::{Run, RunState, Runs};

/// What an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schedule {
    /// A bundle that never restarts.
    pub job: BundleId,
    pub cron: String,
    pub time_zone: String,
    /// Earlier times do not count.
    pub since: Wall,
    pub is_paused: bool,
    pub may_overlap: bool,
    /// Whether the last time that was missed during an outage runs afterwards.
    pub catches_up: bool,
    pub retries: u32,
    /// For each attempt.
    pub time_limit: Option<Span>,
    /// When an operator last asked for a run.
    pub triggered_at: Wall,
    /// Runs that were due until then are stopped.
    pub cancelled_at: Wall,
}

pub(crate) type Schedules = BTreeMap<String, Schedule>;

impl Schedule {
    /// Of one system.
    pub const COUNT_MAX: usize = 16;

    /// With [`Schedule::may_overlap`], so many runs are active at most.
    pub const OVERLAP_MAX: usize = 4;

    /// A time that is handled later than this was missed.
    pub const LATE_SPAN: Span = Span::secs(60);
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
