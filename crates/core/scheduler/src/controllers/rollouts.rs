//! The rollout controller, which replaces one spec with another and rolls back if the new one
//! fails.
//!
//! A [`Rollout`] does not start or stop instances directly. It computes replica counts for both
//! specs ([`Rollout::scales`]), and the scheduler applies them as if a user had set them. The
//! stored counts change only once, after the rollout succeeds. A rollback therefore has nothing to
//! restore, and another node can resume the rollout from the assignment alone.

use std::cmp::Reverse;

use conduct_model::{
    InstanceId, NodeKey, RequestCounts, RequestId, RolloutPlan, SortedMap, SpecId, Strategy, Time,
    TimeSpan, Traffic,
};

use super::global;
use super::interface::{Controller, Effect, Notification};
use crate::assignment::{
    AssignedInstance, Assignment, Cause, Deployment, DesiredState, Outcome, Phase, Rollout,
    RolloutFailure, RolloutRequest, RolloutResult, SlotId, SpecAssignment, Stage, StopReason,
    Termination, Version,
};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Requests, RolloutAction, RolloutCommand, RolloutEnd, RolloutRequests};
use crate::slots::{RESEND_INTERVAL, Slots};

/// Minimum number of requests that a rollout stage needs for its traffic metrics to be meaningful.
/// With fewer requests, the new spec is only rejected if most of them fail.
const REQUESTS_MIN: u64 = 20;

/// Minimum number of failed requests before a rollout can fail early, without waiting for its
/// current stage to finish. With fewer, the error rate may be noise.
const ERRORS_EARLY: u64 = 5;
const ERRORS_MIN: u64 = 2;

/// Latency from which a failed request is taken as a sign of a hung instance.
const HANG_THRESHOLD: TimeSpan = TimeSpan::secs(4);

/// How long a rollout waits for its spec to appear. The rollout request can reach this node before
/// the spec does.
const LOAD_TIMEOUT: TimeSpan = TimeSpan::secs(10);

/// Instance counts for the old or the new spec in a rollout.
#[derive(Clone, Copy, Debug, Default)]
struct InstanceCounts {
    ready: u32,
    /// Running instances, including those on unresponsive nodes, which may still receive requests.
    running: u32,
    /// All instances, including those that are stopping.
    total: u32,
}

impl Rollout {
    /// Returns whether the instance is one of the rollout's new instances, rather than one that is
    /// being replaced.
    pub(crate) fn is_new(&self, id: SlotId, assigned: &AssignedInstance) -> bool {
        id.spec == self.new && (!self.is_restart() || assigned.since > self.since)
    }

    fn is_old(&self, id: SlotId, assigned: &AssignedInstance) -> bool {
        Some(id.spec) == self.old && !self.is_new(id, assigned)
    }

    /// Returns the instance counts of the old and new specs.
    fn count_instances(
        &self,
        cluster: &ClusterView,
        assignment: &Assignment,
    ) -> (InstanceCounts, InstanceCounts) {
        let mut old = InstanceCounts::default();
        let mut new = InstanceCounts::default();
        for (id, assigned) in assignment.instances() {
            let side = if self.is_new(id, assigned) {
                &mut new
            } else if self.is_old(id, assigned) {
                &mut old
            } else {
                continue;
            };
            side.total += 1;
            side.running += u32::from(assigned.phase == Phase::Running);
            side.ready += u32::from(cluster.is_ready(assigned));
        }
        (old, new)
    }

    /// Returns the number of instances that must stay ready throughout the rollout.
    pub const fn min_available(&self) -> u32 {
        self.capacity.saturating_sub(self.plan.max_unavailable)
    }

    /// Returns the number of new instances that the current rollout stage requires.
    pub fn required_instances(&self) -> u32 {
        match self.stage {
            Stage::Canary { .. } => {
                (self.capacity.max(1) * u32::from(self.new_percent().unwrap_or(0))).div_ceil(100)
            }
            _ => self.goal,
        }
    }

    /// Returns the replica counts that the old and new specs should have at this point in the
    /// rollout. `requested` is the old spec's configured count.
    fn scales(&self, requested: u32, old: InstanceCounts, new: InstanceCounts) -> (u32, u32) {
        let RolloutPlan { max_surge, max_unavailable, pause_after, .. } = self.plan;
        // Without surge, an instance can start only after one from the other spec has exited.
        let headroom = |others: InstanceCounts| match max_surge {
            0 => self.goal.saturating_sub(others.total),
            _ => u32::MAX,
        };
        // Keep the last old instance for as long as the new spec may still fail.
        let last = u32::from(max_surge > 0 && self.capacity > 0);

        match &self.stage {
            Stage::Canary { .. } => (requested, self.required_instances()),
            Stage::Standby => (requested, self.scale),
            Stage::Rolling if self.is_paused => {
                (self.capacity.saturating_sub(self.replaced).max(last), self.replaced)
            }
            Stage::Rolling => {
                let next = self.replaced.saturating_add(max_surge).saturating_add(max_unavailable);
                let next = next.min(self.scale).min(pause_after.unwrap_or(u32::MAX));
                (
                    self.min_available().saturating_sub(self.replaced).max(last),
                    next.min(headroom(old)),
                )
            }
            Stage::Monitoring if self.plan.strategy == Strategy::BlueGreen => {
                (requested, self.scale)
            }
            Stage::Monitoring => (last, self.scale),
            Stage::RollingBack(_) => {
                let missing = self.min_available().min(requested).saturating_sub(old.ready);
                (requested.min(headroom(new)), new.running.min(missing))
            }
            Stage::Ended(_) => (requested, 0),
        }
    }

    /// Moves on to the next stage if this one is over. `stable` counts the new instances that have
    /// stayed ready, `is_complete` says whether those are enough, and `is_due` whether a timed stage
    /// has ended.
    fn advance_stage(&mut self, stable: u32, is_complete: bool, is_due: bool) {
        match self.stage {
            Stage::Rolling if !self.is_paused => {
                self.replaced = self.replaced.max(stable);
                if is_complete {
                    self.stage = Stage::Monitoring;
                } else if self.plan.pause_after.take_if(|count| *count <= self.replaced).is_some() {
                    self.is_paused = true;
                }
            }
            _ if !is_due => {}
            Stage::Canary { step } => {
                self.stage = Stage::Canary { step: step.saturating_add(1) };
                if self.new_percent().is_none() {
                    self.is_paused = self.plan.pause_after.take_if(|count| *count == 0).is_some();
                    self.stage =
                        if self.is_paused { Stage::Canary { step } } else { Stage::Rolling };
                }
            }
            Stage::Standby if self.plan.pause_after.take().is_some() => self.is_paused = true,
            Stage::Standby => self.stage = Stage::Monitoring,
            Stage::Monitoring => self.stage = Stage::Ended(RolloutResult::Succeeded),
            Stage::Rolling | Stage::RollingBack(_) | Stage::Ended(_) => {}
        }
    }

    /// Replaces the requested replica counts of both specs with those that the rollout needs now.
    fn apply_scales(
        &self,
        cluster: &ClusterView,
        assignment: &Assignment,
        desired: &mut DesiredState,
    ) {
        let (old_counts, new_counts) = self.count_instances(cluster, assignment);
        if self.is_restart() {
            let is_rolling = self.stage == Stage::Rolling && !self.is_paused;
            if is_rolling && let Some(spec) = desired.get_mut(&self.new) {
                let surge = self.plan.max_surge.min(old_counts.total);
                spec.scale = spec.scale.saturating_add(surge);
                spec.is_surging = surge > 0;
            }
            return;
        }

        let old = self.old.and_then(|id| desired.get_mut(&id));
        let affinity = old.as_ref().and_then(|spec| spec.affinity);
        let requested = old.as_ref().map_or(old_counts.running, |spec| spec.scale);
        let (old_scale, new_scale) = self.scales(requested, old_counts, new_counts);
        if let Some(spec) = old {
            spec.scale = spec.scale.min(old_scale);
        }
        if let Some(spec) = desired.get_mut(&self.new) {
            // Instances that a user requested explicitly survive a rollback.
            spec.scale = spec.scale.max(new_scale);
            spec.affinity = spec.affinity.or(affinity);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Rollouts {
    requests: RolloutRequests,
    trackers: SortedMap<RequestId, RolloutTracker>,
    step_commands: SortedMap<RequestId, RolloutCommand>,
    /// Sequence number of the scheduler's last update to the rollout. The rollout's result is
    /// written only after a quorum has persisted that update.
    last_decision: u64,
    /// Time of the last attempt to write rollout results.
    results_written_at: Option<Time>,
}

impl Controller for Rollouts {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.requests.clone_from(&requests.rollouts);
        self.step_commands.clone_from(&requests.step_commands);
        self.results_written_at = None;
    }

    fn notify(&mut self, slots: &mut Slots, notice: &Notification<'_>) {
        match *notice {
            Notification::Traffic(spec, traffic) => {
                for rollout in slots.assignment.active_rollouts() {
                    self.tracker(rollout.id).add_traffic(rollout, spec, traffic);
                }
            }
            Notification::Unhealthy(id, assigned @ AssignedInstance { instance, node, .. }) => {
                let failure = RolloutFailure::Unhealthy { instance, node };
                self.fail_rollout(slots, id, &assigned, failure);
            }
            _ => {}
        }
    }

    /// Advances the rollouts and computes the effective scales.
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.sync_project_steps(&slots.assignment);
        let counts = |desired: &DesiredState| {
            Vec::from_iter(
                desired.values().map(|spec| (spec.scale, spec.affinity, spec.is_surging)),
            )
        };
        let before = counts(&slots.desired);
        slots.assignment.apply_scales(&mut slots.desired);
        if slots.skipped.is_empty() {
            self.advance_all(slots, cluster);
        }

        let Slots { assignment, desired, .. } = slots;
        let rollouts = &mut assignment.rollouts;
        let last = rollouts.last().map(|rollout| rollout.id);
        rollouts.retain(|rollout| self.is_active(rollout) || Some(rollout.id) == last);
        self.trackers.retain(|id, _| rollouts.iter().any(|rollout| rollout.id == *id));

        for rollout in assignment.active_rollouts() {
            rollout.apply_scales(cluster, assignment, desired);
        }
        slots.replan |= counts(&slots.desired) != before;
    }

    fn handle_termination(
        &mut self,
        slots: &mut Slots,
        id: SlotId,
        assigned: AssignedInstance,
        termination: &Termination,
    ) -> bool {
        let is_spec_fault = termination.outcome(slots.restart_policy(id.spec))
            != Outcome::Interrupted
            && termination.cause != Cause::ArchiveDamaged;
        if is_spec_fault && !assigned.is_stopping() {
            let AssignedInstance { instance, node, .. } = assigned;
            let termination = termination.clone().truncated();
            let failure = RolloutFailure::Ended { instance, node, termination };
            self.fail_rollout(slots, id, &assigned, failure);
        }
        false
    }

    fn collect_effects(
        &mut self,
        slots: &Slots,
        _: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        if !slots.skipped.is_empty()
            || self.last_decision > confirmed.sequence
            || self.results_written_at.is_some_and(|at| slots.now.since(at) < RESEND_INTERVAL)
        {
            return Vec::new();
        }
        let results = self.pending_results(&slots.assignment);
        self.results_written_at = (!results.is_empty()).then_some(slots.now);
        results.into_iter().map(Effect::EndRollout).collect()
    }

    /// A rollout that a client has requested must finish, and its result must be recorded.
    fn delays_release(&self, slots: &Slots) -> bool {
        let last = slots.assignment.rollouts.last();
        let request = last.and_then(|rollout| self.requests.get(&rollout.id));
        request.is_some_and(|(request, _)| !request.is_step)
    }

    fn next_due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        // Deployments resume at the same time as rollouts.
        let has_updates = !self.requests.is_empty() || slots.assignment.is_applying();
        let resume = has_updates
            .then(|| cluster.updates_paused_until(slots.now, &slots.assignment))
            .flatten();
        let repeat = self.results_written_at.map(|at| at + RESEND_INTERVAL);
        let deadlines = slots
            .assignment
            .active_rollouts()
            .filter_map(|rollout| Some(self.trackers.get(&rollout.id)?.deadlines(rollout)));
        slots.next_deadline(deadlines.flatten().chain(repeat).chain(resume))
    }
}

impl Rollouts {
    /// Advances the rollouts in progress, and starts the pending ones that can start.
    fn advance_all(&mut self, slots: &mut Slots, cluster: &ClusterView) {
        let active = slots.assignment.rollouts.iter().filter(|rollout| self.is_active(rollout));
        for rollout in active.cloned().collect::<Vec<_>>() {
            self.advance(slots, cluster, rollout);
        }
        while let Some(rollout) = self.start_next(slots, cluster) {
            self.advance(slots, cluster, rollout);
        }
    }

    /// Adds the current deployment's active rollouts to the pending rollout requests.
    fn sync_project_steps(&mut self, assignment: &Assignment) {
        self.requests.retain(|_, (request, _)| !request.is_step);
        let promotion = assignment
            .deployment
            .as_ref()
            .and_then(|deployment| self.step_commands.get(&deployment.release.record))
            .filter(|command| command.action == RolloutAction::Promote)
            .map(|command| RolloutCommand { number: u32::MAX - 1, ..*command });
        for step in assignment.deployment.iter().flat_map(Deployment::active_steps) {
            let abort = RolloutCommand { number: u32::MAX, action: RolloutAction::Abort };
            let own = self.step_commands.get(&step.id);
            let is_aborted =
                step.is_aborted || own.is_some_and(|own| own.action == RolloutAction::Abort);
            let command = if is_aborted { Some(&abort) } else { promotion.as_ref().or(own) };
            self.requests.insert(step.id, (step.request.clone(), command.copied()));
        }
    }

    fn tracker(&mut self, id: RequestId) -> &mut RolloutTracker {
        self.trackers.entry(id).or_default()
    }

    fn advance(&mut self, slots: &mut Slots, cluster: &ClusterView, mut rollout: Rollout) {
        let was_finished = rollout.is_finished();
        let command = self.requests.get(&rollout.id).and_then(|(_, command)| *command);
        let tracker = self.tracker(rollout.id);
        tracker.command = command;
        tracker.advance(slots.now, cluster, &slots.desired, &slots.assignment, &mut rollout);

        let stops = restart_stops(cluster, &slots.assignment, &rollout);
        self.set_rollout(slots, rollout.clone());
        if !was_finished && rollout.stage == Stage::Ended(RolloutResult::Succeeded) {
            transfer_scale(slots, &rollout);
        }
        for id in stops {
            slots.stop(id, StopReason::Restarted);
        }
    }

    /// Returns whether the rollout is unfinished, or its result has yet to be recorded.
    fn is_active(&self, rollout: &Rollout) -> bool {
        !rollout.is_finished() || self.requests.contains_key(&rollout.id)
    }

    /// Creates the next rollout that can start. The steps of a deployment run in parallel, and all
    /// other rollouts one at a time.
    fn start_next(&self, slots: &Slots, cluster: &ClusterView) -> Option<Rollout> {
        let Slots { assignment, desired: requested, .. } = slots;
        let is_busy = assignment.is_applying()
            || assignment.rollouts.iter().any(|rollout| self.is_active(rollout))
            || cluster.updates_paused_until(slots.now, assignment).is_some();
        let last = assignment.rollouts.last();
        let mut earlier =
            last.map_or_else(Vec::new, |previous| [&previous.earlier[..], &[previous.id]].concat());
        let waiting = self.requests.iter().filter(|(id, (request, _))| {
            assignment.rollout(**id).is_none()
                && !earlier.contains(id)
                && (request.is_step || !is_busy)
        });
        let (id, (request, _)) =
            waiting.min_by_key(|(id, (request, _))| (!request.is_step, request.number, **id))?;
        earlier.drain(..earlier.len().saturating_sub(Rollout::EARLIER_MAX));

        let runs = |spec: &SpecId| requested.get(spec).is_some_and(|desired| desired.scale > 0);
        let old = request.old.iter().chain(&request.successors).copied().find(runs);
        let new =
            if request.old == Some(request.new) { old.unwrap_or(request.new) } else { request.new };
        let old_scale = old.map_or(0, |old| requested[&old].scale);
        let scale = request.scale.unwrap_or(old_scale).max(1);
        let ready = assignment
            .instances()
            .filter(|(id, assigned)| Some(id.spec) == old && cluster.is_ready(assigned));
        let capacity = scale.min(ready.count() as u32);
        let goal = (capacity + scale.saturating_sub(old_scale)).clamp(1, scale);

        let stage = match request.plan.strategy {
            // Without a working old spec, there is no baseline to compare against.
            _ if capacity == 0 || old == Some(new) => Stage::Rolling,
            Strategy::Rolling => Stage::Rolling,
            Strategy::BlueGreen => Stage::Standby,
            Strategy::Canary { .. } => Stage::Canary { step: 0 },
        };

        let mut rollout = Rollout {
            id: *id,
            service: request.service.clone(),
            old,
            new,
            scale,
            capacity,
            goal,
            plan: request.plan.clone(),
            stage,
            replaced: 0,
            is_paused: false,
            since: slots.highest_since,
            commands: 0,
            revisions: [None; 2],
            earlier,
        };
        rollout.revisions = scale_revisions(&rollout, assignment);
        if rollout.stage == Stage::Rolling {
            rollout.plan.strategy = Strategy::Rolling;
            rollout.plan.pause_after.take_if(|count| *count == 0);
        }
        if request.old.is_some() && old.is_none() {
            rollout.stage = Stage::Ended(RolloutResult::RolledBack(RolloutFailure::ScaleChanged));
        }
        Some(rollout)
    }

    /// Returns the rollout results to record once a quorum has persisted the assignment.
    fn pending_results(&self, assignment: &Assignment) -> Vec<RolloutEnd> {
        let end =
            |(id, (request, command)): (&RequestId, &(RolloutRequest, Option<RolloutCommand>))| {
                let is_aborted =
                    command.is_some_and(|command| command.action == RolloutAction::Abort);
                let aborted = RolloutResult::RolledBack(RolloutFailure::Aborted);
                // With no previous rollout, the request can only be waiting for a deployment.
                let Some(rollout) = assignment.rollouts.last() else {
                    let has_ended = is_aborted && !request.is_step && assignment.is_applying();
                    return has_ended.then_some(RolloutEnd { id: *id, result: aborted });
                };

                let result = match &rollout.stage {
                    _ if request.is_step => return None,
                    Stage::Ended(result) if *id == rollout.id => result.clone(),
                    _ if *id == rollout.id || rollout.earlier.contains(id) => return None,
                    _ if is_aborted => aborted,
                    Stage::Ended(_) => return None,
                    _ if request.is_queued => return None,
                    _ => RolloutResult::Rejected { running: rollout.id },
                };

                Some(RolloutEnd { id: *id, result })
            };
        self.requests.iter().filter_map(end).collect()
    }

    fn set_rollout(&mut self, slots: &mut Slots, rollout: Rollout) {
        let rollouts = &mut slots.assignment.rollouts;
        let stored = rollouts.iter_mut().find(|stored| stored.id == rollout.id);
        let before = stored.map(|stored| std::mem::replace(stored, rollout.clone()));
        if before.is_none() {
            rollouts.push(rollout.clone());
        }
        if before.as_ref() == Some(&rollout) {
            return;
        }

        slots.has_changed = true;
        self.last_decision = slots.next_version.sequence;
        // Reset the backoff in case this spec has failed before.
        if before.is_none() && slots.desired.contains_key(&rollout.new) {
            slots.reset_spec(rollout.new);
        }

        let progress = |state: &Rollout| (state.stage.clone(), state.replaced, state.is_paused);
        if before.as_ref().map(progress) != Some(progress(&rollout)) {
            slots.publish_spec_event(rollout.new, Decision::Rollout(Box::new(rollout)));
        }
    }

    /// Starts a rollback if the failed instance is one of the rollout's new instances.
    fn fail_rollout(
        &mut self,
        slots: &mut Slots,
        id: SlotId,
        assigned: &AssignedInstance,
        failure: RolloutFailure,
    ) {
        let found = slots.assignment.active_rollouts().find(|rollout| rollout.is_new(id, assigned));
        if slots.skipped.is_empty()
            && let Some(mut rollout) = found.cloned()
        {
            rollout.fail(failure);
            if found != Some(&rollout) {
                self.tracker(rollout.id).reset_timers();
            }
            self.set_rollout(slots, rollout);
        }
    }
}

/// In-memory rollout state. Not replicated: a new owner restarts all timers and measurements.
#[derive(Clone, Debug, Default)]
struct RolloutTracker {
    /// The latest operator command for the rollout.
    command: Option<RolloutCommand>,
    /// Time at which the rollout last made progress.
    progress_at: Option<Time>,
    /// Time at which the current rollout stage reached its required instance count.
    complete_at: Option<Time>,
    ready_at: SortedMap<InstanceId, Time>,
    /// Traffic metrics of the old and new specs in the current stage.
    old_traffic: Traffic,
    new_traffic: Traffic,
}

impl RolloutTracker {
    /// Advances the rollout as far as possible.
    fn advance(
        &mut self,
        now: Time,
        cluster: &ClusterView,
        requested: &DesiredState,
        assignment: &Assignment,
        rollout: &mut Rollout,
    ) {
        loop {
            let before = rollout.clone();
            self.step(now, cluster, requested, assignment, rollout);
            if *rollout == before {
                return;
            }
            self.progress_at = Some(now);
            if rollout.stage != before.stage || rollout.is_paused != before.is_paused {
                self.complete_at = None;
            }
            // Metrics accumulate until the traffic split changes, so a rolling update is evaluated
            // as a whole.
            if rollout.new_percent() != before.new_percent() {
                self.old_traffic = Traffic::default();
                self.new_traffic = Traffic::default();
            }
        }
    }

    fn step(
        &mut self,
        now: Time,
        cluster: &ClusterView,
        requested: &DesiredState,
        assignment: &Assignment,
        rollout: &mut Rollout,
    ) {
        // Waiting out a stage's duration does not count against the progress deadline.
        if self.complete_at.is_some() {
            self.progress_at = Some(now);
        }
        let idle = now.since(*self.progress_at.get_or_insert(now));
        let (old, new) = rollout.count_instances(cluster, assignment);

        // A global service is limited by the number of eligible nodes, which can drop during the
        // rollout.
        if !rollout.is_finished()
            && let Some(desired) = requested.get(&rollout.new)
            && let Some(limit) = global::scale_of(cluster, rollout.new, desired)
        {
            for number in [&mut rollout.scale, &mut rollout.capacity, &mut rollout.goal] {
                *number = limit.min(*number);
            }
        }

        match &rollout.stage {
            Stage::Ended(_) => return,
            Stage::RollingBack(failure) => {
                let scale = rollout
                    .old
                    .and_then(|spec| requested.get(&spec))
                    .map_or(0, |entry| entry.scale);
                let old_entry = rollout.old.and_then(|spec| assignment.specs.get(&spec));
                let is_rolled_back = old.ready >= rollout.capacity.min(scale) && new.total == 0;
                let is_stuck = old_entry.is_some_and(SpecAssignment::is_crash_loop)
                    || idle >= rollout.plan.deadline;
                if is_rolled_back || is_stuck || rollout.is_restart() {
                    rollout.stage = Stage::Ended(RolloutResult::RolledBack(failure.clone()));
                }
                return;
            }
            _ => self.apply_command(rollout),
        }

        let stable = self.count_stable(now, cluster, assignment, rollout);
        // In a restart, scaling does not stop the old instances, so wait for them explicitly.
        let is_complete =
            stable >= rollout.required_instances() && !(rollout.is_restart() && old.ready > 0);
        self.complete_at = is_complete.then_some(self.complete_at.unwrap_or(now));
        let is_due = self.stage_end(rollout).is_some_and(|at| at <= now);

        let failure = if scale_revisions(rollout, assignment) != rollout.revisions {
            Some(RolloutFailure::ScaleChanged)
        } else if !requested.contains_key(&rollout.new) && idle >= LOAD_TIMEOUT {
            Some(RolloutFailure::Unloaded)
        } else if !rollout.is_paused && !is_complete && idle >= rollout.plan.deadline {
            Some(RolloutFailure::Deadline)
        } else {
            check_traffic(&rollout.plan, &self.old_traffic, &self.new_traffic, is_due)
        };
        if let Some(failure) = failure {
            return rollout.fail(failure);
        }

        rollout.advance_stage(stable, is_complete, is_due);
    }

    fn apply_command(&self, rollout: &mut Rollout) {
        let Some(command) = self.command.filter(|command| command.number > rollout.commands) else {
            return;
        };
        rollout.commands = command.number;
        rollout.is_paused = command.action == RolloutAction::Pause;

        match command.action {
            RolloutAction::Pause | RolloutAction::Resume => {}
            RolloutAction::Abort => rollout.fail(RolloutFailure::Aborted),
            RolloutAction::Promote => {
                rollout.plan.pause_after = None;
                if matches!(rollout.stage, Stage::Canary { .. }) {
                    rollout.stage = Stage::Rolling;
                }
            }
        }
    }

    /// Counts the new instances that have been ready for at least `min_ready`.
    fn count_stable(
        &mut self,
        now: Time,
        cluster: &ClusterView,
        assignment: &Assignment,
        rollout: &Rollout,
    ) -> u32 {
        let ready = assignment
            .instances()
            .filter(|(id, assigned)| rollout.is_new(*id, assigned) && cluster.is_ready(assigned));
        let since = |id| self.ready_at.get(&id).copied().unwrap_or(now);
        self.ready_at =
            ready.map(|(_, assigned)| (assigned.instance, since(assigned.instance))).collect();
        self.ready_at.values().filter(|at| now.since(**at) >= rollout.plan.min_ready).count() as u32
    }

    /// Returns when the rollout's current timed stage ends, or `None` if the rollout is paused or
    /// still waiting for new instances.
    fn stage_end(&self, rollout: &Rollout) -> Option<Time> {
        let duration = match (&rollout.stage, &rollout.plan.strategy) {
            _ if rollout.is_paused => return None,
            (Stage::Canary { .. }, Strategy::Canary { interval, .. }) => *interval,
            (Stage::Monitoring, _) => rollout.plan.monitor,
            (Stage::Standby, _) => TimeSpan::ZERO,
            _ => return None,
        };
        Some(self.complete_at? + duration)
    }

    /// Resets the rollout's timers after its stage was changed outside of
    /// [`RolloutTracker::advance`].
    fn reset_timers(&mut self) {
        self.progress_at = None;
        self.complete_at = None;
    }

    fn add_traffic(&mut self, rollout: &Rollout, spec: SpecId, traffic: &Traffic) {
        if Some(spec) == rollout.old {
            self.old_traffic.add(traffic);
        } else if spec == rollout.new {
            self.new_traffic.add(traffic);
        }
    }

    fn deadlines(&self, rollout: &Rollout) -> impl Iterator<Item = Time> {
        let waits =
            [rollout.plan.deadline, LOAD_TIMEOUT].map(|span| Some(self.progress_at? + span));
        let stable = self.ready_at.values().map(|at| *at + rollout.plan.min_ready);
        waits.into_iter().chain([self.stage_end(rollout)]).flatten().chain(stable)
    }
}

/// Returns the old instances that a restart can stop now without dropping below the minimum
/// availability.
fn restart_stops(cluster: &ClusterView, assignment: &Assignment, rollout: &Rollout) -> Vec<SlotId> {
    if !rollout.is_restart() || rollout.stage != Stage::Rolling || rollout.is_paused {
        return Vec::new();
    }

    let (old, new) = rollout.count_instances(cluster, assignment);
    let mut spare =
        (old.ready + new.ready.min(rollout.replaced)).saturating_sub(rollout.min_available());
    // An instance that never becomes ready would hold up its replacement until the start timeout.
    let old = assignment.instances().filter(|(id, assigned)| {
        rollout.is_old(*id, assigned) && matches!(assigned.phase, Phase::Running | Phase::HoldsGate)
    });
    let may_stop = |(_, assigned): &(SlotId, &AssignedInstance)| {
        if cluster.is_ready(assigned) {
            spare.checked_sub(1).map(|left| spare = left).is_some()
        } else {
            cluster.is_reachable(&assigned.node)
        }
    };

    let mut old: Vec<_> = old.collect();
    // Prefer instances that have a replacement, and then those whose node already runs one.
    let number = |assigned: &AssignedInstance| assigned.replica.map(|replica| replica.number);
    let new = assignment.instances().filter(|(id, assigned)| rollout.is_new(*id, assigned));
    let replaced: Vec<_> = new.map(|(_, assigned)| number(assigned)).collect();
    old.sort_by_key(|(id, assigned)| {
        Reverse((
            replaced.contains(&number(assigned)),
            count_on(assignment, id.spec, assigned.node),
        ))
    });
    old.into_iter().filter(may_stop).map(|(id, _)| id).collect()
}

/// Returns the node for the next new instance in a rolling restart. Each new instance is placed on
/// the node of an old one, which preserves the distribution across nodes.
pub(crate) fn restart_node(assignment: &Assignment, spec: SpecId) -> Option<NodeKey> {
    let rollout = assignment.active_rollouts().find(|rollout| {
        rollout.is_restart() && rollout.new == spec && rollout.stage == Stage::Rolling
    })?;
    let old = assignment
        .instances()
        .filter(|(id, assigned)| rollout.is_old(*id, assigned) && assigned.phase == Phase::Running);
    old.map(|(_, assigned)| assigned.node).min_by_key(|node| count_on(assignment, spec, *node))
}

fn count_on(assignment: &Assignment, spec: SpecId, node: NodeKey) -> usize {
    assignment
        .instances()
        .filter(|(id, assigned)| {
            id.spec == spec && assigned.node == node && !assigned.is_stopping()
        })
        .count()
}

fn scale_revisions(rollout: &Rollout, assignment: &Assignment) -> [Option<u64>; 2] {
    [rollout.old, Some(rollout.new)].map(|spec| Some(assignment.specs.get(&spec?)?.scale?.revision))
}

/// Gives the count, the affinity and the autoscaler's decision of the old spec to the new one, after
/// a rollout has succeeded.
fn transfer_scale(slots: &mut Slots, rollout: &Rollout) {
    let Some(new) = slots.desired.get(&rollout.new) else { return };
    if rollout.is_restart() {
        return;
    }

    let steps = slots.assignment.deployment.as_ref().map_or(&[][..], |state| &state.steps);
    let step = steps.iter().find(|step| step.id == rollout.id);
    let count = step.map_or(rollout.scale.max(new.requested), |step| step.scale);
    let old = rollout.old.and_then(|old| slots.desired.get(&old));
    let affinity = new.affinity.or(old.and_then(|old| old.affinity));
    let autoscaled = rollout.old.and_then(|old| slots.assignment.autoscaled(old));

    if let Some(old) = rollout.old {
        slots.set_scale(old, 0, None);
    }
    slots.set_scale(rollout.new, count, affinity);
    slots.spec_mut(rollout.new).autoscaled = autoscaled;
    slots.assignment.apply_scales(&mut slots.desired);
}

/// Returns a failure if the new spec's error rate or latency is unacceptable. Problems that also
/// affect the old spec do not cause a rollback. `is_due` is true at the end of the rollout stage.
fn check_traffic(
    plan: &RolloutPlan,
    old: &Traffic,
    new: &Traffic,
    is_due: bool,
) -> Option<RolloutFailure> {
    let has_enough = new.requests >= REQUESTS_MIN;
    let errors_min = if is_due {
        if new.success_rate() == 0 && new.p99() >= Some(HANG_THRESHOLD) {
            // A client that is blocked on a hung instance sends no second request.
            1
        } else {
            ERRORS_MIN
        }
    } else {
        ERRORS_EARLY
    };

    let counts = |&Traffic { requests, errors, .. }: &Traffic| RequestCounts { requests, errors };
    let tolerance = f64::from(10_000_u32.saturating_sub(plan.min_success)) / 10_000.0;
    if new.errors >= errors_min
        && (has_enough || new.success_rate() < 5_000)
        && new.success_rate() < plan.min_success
        && counts(new).is_worse_than(counts(old), tolerance)
    {
        let requests = new.requests;
        let success = new.success_rate();
        let old_success = (old.requests > 0).then(|| old.success_rate());
        return Some(RolloutFailure::Errors { requests, success, old_success });
    }

    let p99 = new.p99()?;
    let old_p99 = old.p99();
    (is_due && has_enough && p99 > plan.max_p99? && Some(p99) > old_p99)
        .then_some(RolloutFailure::Slow { p99, old_p99 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(requests: u64, errors: u64, millis: u64) -> Traffic {
        Traffic {
            requests,
            errors,
            latencies: [(Traffic::bucket(TimeSpan::millis(millis)), requests)].into(),
            ..Traffic::default()
        }
    }

    #[test]
    fn new_spec_fails_only_with_enough_requests_and_a_better_baseline() {
        let plan = RolloutPlan { max_p99: Some(TimeSpan::millis(500)), ..RolloutPlan::default() };
        let good = traffic(1_000, 0, 10);
        let bad = traffic(1_000, 100, 900);

        for (old, new, is_due, fails) in [
            (&good, traffic(19, 9, 900), true, false),
            (&good, traffic(5, 5, 10), false, true),
            (&good, traffic(1, 1, 10), true, false),
            (&good, traffic(1, 1, 5_000), false, false),
            (&good, traffic(1, 1, 5_000), true, true),
            (&good, traffic(20, 5, 10), false, true),
            (&good, traffic(100, 2, 10), false, false),
            (&good, traffic(100, 2, 10), true, true),
            (&good, traffic(1_000, 10, 10), true, false),
            (&good, traffic(100, 0, 900), false, false),
            (&good, traffic(100, 0, 900), true, true),
            (&bad, traffic(100, 12, 900), true, false),
            (&bad, traffic(100, 50, 10), false, true),
        ] {
            let failure = check_traffic(&plan, old, &new, is_due);
            assert_eq!(failure.is_some(), fails, "{old:?} {new:?} {is_due}");
        }
    }
}
