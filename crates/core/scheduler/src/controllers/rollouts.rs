//! How the owner of a system replaces one release by another, and goes back if the new one fails.
//!
//! A [`Rollout`] starts and stops no instance by itself. It says which scales the two releases have at
//! each moment ([`Rollout::scales`]), and the owner treats them like the scales of a user. The records of
//! the scales change only once, when the rollout has succeeded. So going back needs no write of a client,
//! and a new owner continues from the assignment alone.

use std::cmp::Reverse;
use std::sync::Arc;

use conduct_model::{
    BundleId, InstanceId, NodeKey, RequestId, RolloutPlan, SortedMap, Span, Strategy, Time, Traffic,
};

use super::global;
use super::interface::{Controller, Effect, Notice};
use crate::assignment::{
    Assigned, Assignment, BundleAssignment, Cause, Desired, DesiredState, Outcome, Phase, Project,
    Requirements, Rollout, RolloutFailure, RolloutRequest, RolloutResult, SlotId, Stage,
    StopReason, Termination, Version,
};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Requests, RolloutAction, RolloutCommand, RolloutEnd, RolloutRequests};
use crate::slots::{REPEAT_SPAN, Slots};

/// With fewer requests in a stage, a release fails only if most of them fail.
const REQUESTS_MIN: u64 = 20;

/// So many errors end a stage before its time. With fewer, the rate may still be chance.
const ERRORS_EARLY: u64 = 5;
const ERRORS_MIN: u64 = 2;

/// A request that has failed after so long has met an instance that hangs.
const HANG_SPAN: Span = Span::secs(4);

/// A node may learn of a request before it learns of the bundle.
const LOAD_SPAN_MAX: Span = Span::secs(10);

/// The instances of one side of a rollout.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    ready: u32,
    /// Also those whose node is silent. They may still get requests.
    running: u32,
    /// Also those that stop.
    all: u32,
}

impl Rollout {
    /// Whether an instance is one of those that the rollout starts.
    pub(crate) fn is_new(&self, id: SlotId, assigned: &Assigned) -> bool {
        id.bundle == self.new && (!self.is_restart() || assigned.since > self.since)
    }

    fn is_old(&self, id: SlotId, assigned: &Assigned) -> bool {
        Some(id.bundle) == self.old && !self.is_new(id, assigned)
    }

    /// Of the old and of the new release.
    fn count(&self, cluster: &ClusterView, assignment: &Assignment) -> (Count, Count) {
        let (mut old, mut new) = (Count::default(), Count::default());
        for (id, assigned) in assignment.instances() {
            let side = match () {
                () if self.is_new(id, assigned) => &mut new,
                () if self.is_old(id, assigned) => &mut old,
                () => continue,
            };
            side.all += 1;
            side.running += u32::from(assigned.phase == Phase::Running);
            side.ready += u32::from(cluster.is_ready(assigned));
        }
        (old, new)
    }

    /// How many instances must be ready at all times.
    pub const fn minimum(&self) -> u32 {
        self.capacity.saturating_sub(self.plan.max_unavailable)
    }

    /// How many new instances the present stage waits for.
    pub fn needed(&self) -> u32 {
        match self.stage {
            Stage::Canary { .. } => {
                (self.capacity.max(1) * u32::from(self.new_percent().unwrap_or(0))).div_ceil(100)
            }
            _ => self.goal,
        }
    }

    /// The scales of the old and of the new release now. `requested` is the old one's record.
    fn scales(&self, requested: u32, (old, new): (Count, Count)) -> (u32, u32) {
        let RolloutPlan { max_surge, max_unavailable, pause_after, .. } = self.plan;
        // Without a surge, an instance starts only when one of the other release has ended.
        let beside = |others: Count| match max_surge {
            0 => self.goal.saturating_sub(others.all),
            _ => u32::MAX,
        };
        // The last old instance stays as long as the new release may fail.
        let last = u32::from(max_surge > 0 && self.capacity > 0);
        match &self.stage {
            Stage::Canary { .. } => (requested, self.needed()),
            Stage::Standby => (requested, self.scale),
            Stage::Rolling if self.is_paused => {
                (self.capacity.saturating_sub(self.replaced).max(last), self.replaced)
            }
            Stage::Rolling => {
                let next = self.replaced.saturating_add(max_surge).saturating_add(max_unavailable);
                let next = next.min(self.scale).min(pause_after.unwrap_or(u32::MAX));
                (self.minimum().saturating_sub(self.replaced).max(last), next.min(beside(old)))
            }
            Stage::Monitoring if self.plan.strategy == Strategy::BlueGreen => {
                (requested, self.scale)
            }
            Stage::Monitoring => (last, self.scale),
            Stage::RollingBack(_) => {
                let missing = self.minimum().min(requested).saturating_sub(old.ready);
                (requested.min(beside(new)), new.running.min(missing))
            }
            Stage::Ended(RolloutResult::Succeeded) => (0, self.scale),
            Stage::Ended(_) => (requested, 0),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Rollouts {
    owner: RolloutOwner,
    step_commands: SortedMap<RequestId, RolloutCommand>,
    /// The number of the decision that last changed the rollout: its end is written once that is
    /// confirmed.
    last_decision: u64,
    /// When the records of an end were last asked for.
    ends_asked_at: Option<Time>,
}

impl Controller for Rollouts {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.owner.requests.clone_from(&requests.rollouts);
        self.step_commands.clone_from(&requests.step_commands);
        self.ends_asked_at = None;
    }

    fn notify(&mut self, slots: &mut Slots, notice: &Notice<'_>) {
        match (*notice, &slots.assignment.rollout) {
            (Notice::Traffic(bundle, traffic), Some(rollout)) => {
                self.owner.add_traffic(rollout, bundle, traffic);
            }
            (Notice::Unhealthy(id, assigned @ Assigned { instance, node, .. }), _) => {
                let failure = RolloutFailure::Unhealthy { instance, node };
                self.fail_rollout(slots, (id, &assigned), failure);
            }
            _ => {}
        }
    }

    /// Computes the scales to act on.
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.follow_project(&slots.assignment);
        let scale =
            |bundle: &BundleId, it: &Desired| slots.assignment.scale(*bundle, it.scale, it.request);
        let has_rollout = slots.assignment.rollout.is_some() || !self.owner.requests.is_empty();
        let mut pairs = slots.requested.iter().zip(slots.desired.values());
        if !has_rollout && pairs.all(|((bundle, it), desired)| scale(bundle, it) == desired.scale) {
            return;
        }
        let mut requested = slots.requested.clone();
        requested.iter_mut().for_each(|(bundle, it)| it.scale = scale(bundle, it));
        let time = (slots.now, slots.highest_since);
        if let Some(rollout) = self.owner.advance(time, cluster, &requested, &slots.assignment) {
            self.set_rollout(slots, rollout);
        }
        for id in restart_stops(cluster, &slots.assignment) {
            slots.stop(id, StopReason::Restarted);
        }
        let desired = self.owner.desired(cluster, &requested, &slots.assignment);
        slots.replan |= desired != slots.desired;
        slots.desired = desired;
    }

    fn handle_end(
        &mut self,
        slots: &mut Slots,
        (id, assigned): (SlotId, Assigned),
        termination: &Termination,
    ) -> bool {
        let is_to_blame = termination.outcome(slots.restart_policy(id.bundle))
            != Outcome::Interrupted
            && termination.cause != Cause::ArchiveDamaged;
        if is_to_blame && !assigned.is_stopping() {
            let Assigned { instance, node, .. } = assigned;
            let termination = termination.clone().shortened();
            let failure = RolloutFailure::Ended { instance, node, termination };
            self.fail_rollout(slots, (id, &assigned), failure);
        }
        false
    }

    fn act(&mut self, slots: &Slots, _: &ClusterView, confirmed: Version) -> Vec<Effect> {
        if self.last_decision > confirmed.sequence
            || self.ends_asked_at.is_some_and(|at| slots.now.since(at) < REPEAT_SPAN)
        {
            return Vec::new();
        }
        let ends = self.owner.ends(&slots.desired, &slots.assignment);
        self.ends_asked_at = (!ends.is_empty()).then_some(slots.now);
        ends.into_iter().map(Effect::EndRollout).collect()
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let repeat = self.ends_asked_at.map(|at| at + REPEAT_SPAN);
        slots.next_of(self.owner.due(&slots.assignment).chain(repeat))
    }
}

impl Rollouts {
    /// The step of an apply counts as one more request.
    fn follow_project(&mut self, assignment: &Assignment) {
        self.owner.requests.retain(|_, (request, _)| !request.is_step);
        if let Some(step) = assignment.project.as_ref().and_then(Project::step) {
            let abort = RolloutCommand { number: u32::MAX, action: RolloutAction::Abort };
            let command =
                if step.is_aborted { Some(&abort) } else { self.step_commands.get(&step.id) };
            self.owner.requests.insert(step.id, (step.request.clone(), command.copied()));
        }
    }

    fn set_rollout(&mut self, slots: &mut Slots, rollout: Rollout) {
        let before = slots.assignment.rollout.replace(rollout.clone());
        if before.as_ref() == Some(&rollout) {
            return;
        }
        slots.has_changed = true;
        self.last_decision = slots.next_version.sequence;
        let before = before.filter(|it| it.id == rollout.id);
        // A release that failed earlier gets a new chance.
        if let Some(new) = slots.requested.get(&rollout.new).filter(|_| before.is_none()) {
            slots.begin_anew(rollout.new, new.request);
        }
        let progress = |it: &Rollout| (it.stage.clone(), it.replaced, it.is_paused);
        if before.as_ref().map(progress) != Some(progress(&rollout)) {
            slots.publish_about_bundle(rollout.new, Decision::Rollout(Box::new(rollout)));
        }
    }

    /// An instance failed. A rollout that has started it goes back.
    fn fail_rollout(
        &mut self,
        slots: &mut Slots,
        (id, assigned): (SlotId, &Assigned),
        failure: RolloutFailure,
    ) {
        if let Some(mut rollout) =
            slots.assignment.rollout.clone().filter(|it| it.is_new(id, assigned))
        {
            rollout.fail(failure);
            if slots.assignment.rollout.as_ref() != Some(&rollout) {
                self.owner.restart_waits();
            }
            self.set_rollout(slots, rollout);
        }
    }
}

/// What an owner remembers of rollouts beyond the assignment. A new owner begins each wait and each
/// measurement again.
#[derive(Clone, Debug, Default)]
struct RolloutOwner {
    requests: RolloutRequests,
    /// When the rollout last changed.
    progress_at: Option<Time>,
    /// When the stage had all instances that it needs.
    complete_at: Option<Time>,
    ready_at: SortedMap<InstanceId, Time>,
    /// Of the old and of the new release, in the present stage.
    traffic: (Traffic, Traffic),
}

impl RolloutOwner {
    /// Begins the next rollout, or advances the present one. `since` is the highest
    /// [`Assigned::since`]. Returns the rollout as it is now.
    fn advance(
        &mut self,
        (now, since): (Time, u64),
        cluster: &ClusterView,
        requested: &DesiredState,
        assignment: &Assignment,
    ) -> Option<Rollout> {
        let before = assignment.rollout.as_ref();
        let mut rollout = match before.filter(|it| self.is_open(it)) {
            Some(rollout) => rollout.clone(),
            None => match self.begin(since, cluster, requested, assignment) {
                Some(rollout) => rollout,
                None => return before.cloned(),
            },
        };
        if before.is_none_or(|before| before.id != rollout.id) {
            *self =
                RolloutOwner { requests: std::mem::take(&mut self.requests), ..Default::default() };
        }
        loop {
            let before = rollout.clone();
            self.step(now, cluster, requested, assignment, &mut rollout);
            if rollout == before {
                return Some(rollout);
            }
            self.progress_at = Some(now);
            if rollout.stage != before.stage || rollout.is_paused != before.is_paused {
                self.complete_at = None;
            }
            // The instances of a rolling update are judged together, until it has ended.
            if rollout.new_percent() != before.new_percent() {
                self.traffic = Default::default();
            }
        }
    }

    /// Whether it decides the scales: it has not ended, or the records do not show its end yet.
    fn is_open(&self, rollout: &Rollout) -> bool {
        !rollout.has_ended() || self.requests.contains_key(&rollout.id)
    }

    fn begin(
        &self,
        since: u64,
        cluster: &ClusterView,
        requested: &DesiredState,
        assignment: &Assignment,
    ) -> Option<Rollout> {
        let last = assignment.rollout.as_ref();
        let mut earlier = last.map_or_else(Vec::new, |it| [&it.earlier[..], &[it.id]].concat());
        let waiting = self.requests.iter().filter(|(id, (request, _))| {
            !earlier.contains(id) && (request.is_step || !assignment.is_applying())
        });
        let (id, (request, _)) =
            waiting.min_by_key(|(id, (request, _))| (!request.is_step, request.number, **id))?;
        earlier.drain(..earlier.len().saturating_sub(Rollout::EARLIER_MAX));
        let runs = |bundle: &BundleId| requested.get(bundle).is_some_and(|it| it.scale > 0);
        let old = request.old.iter().chain(&request.successors).copied().find(runs);
        let new =
            if request.old == Some(request.new) { old.unwrap_or(request.new) } else { request.new };
        let old_scale = old.map_or(0, |old| requested[&old].scale);
        let scale = request.scale.unwrap_or(old_scale).max(1);
        let ready = assignment
            .instances()
            .filter(|(id, it)| Some(id.bundle) == old && cluster.is_ready(it));
        let capacity = scale.min(ready.count() as u32);
        let goal = (capacity + scale.saturating_sub(old_scale)).clamp(1, scale);
        let stage = match request.plan.strategy {
            // Without a working old release there is nothing to compare with.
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
            since,
            commands: 0,
            requests: [0; 2],
            earlier,
        };
        rollout.requests = scale_requests(&rollout, requested);
        if rollout.stage == Stage::Rolling {
            rollout.plan.strategy = Strategy::Rolling;
        }
        if request.old.is_some() && old.is_none() {
            rollout.stage = Stage::Ended(RolloutResult::RolledBack(RolloutFailure::ScaleChanged));
        }
        Some(rollout)
    }

    fn step(
        &mut self,
        now: Time,
        cluster: &ClusterView,
        requested: &DesiredState,
        assignment: &Assignment,
        rollout: &mut Rollout,
    ) {
        // Waiting for the end of a stage is no lack of progress.
        if self.complete_at.is_some() {
            self.progress_at = Some(now);
        }
        let idle = now.since(*self.progress_at.get_or_insert(now));
        let (old, new) = rollout.count(cluster, assignment);
        // A global service cannot have more instances than nodes, which may fail or no longer suit.
        let desired = requested.get(&rollout.new).filter(|_| !rollout.has_ended());
        if let Some(most) = desired.and_then(|it| global::scale_of(cluster, rollout.new, it)) {
            for number in [&mut rollout.scale, &mut rollout.capacity, &mut rollout.goal] {
                *number = most.min(*number);
            }
        }
        match &rollout.stage {
            Stage::Ended(_) => return,
            Stage::RollingBack(failure) => {
                let scale = rollout.old.and_then(|it| requested.get(&it)).map_or(0, |it| it.scale);
                let problems = rollout.old.and_then(|it| assignment.bundles.get(&it));
                let is_back = old.ready >= rollout.capacity.min(scale) && new.all == 0;
                let is_hopeless = problems.is_some_and(BundleAssignment::is_crash_loop)
                    || idle >= rollout.plan.deadline;
                if is_back || is_hopeless || rollout.is_restart() {
                    rollout.stage = Stage::Ended(RolloutResult::RolledBack(failure.clone()));
                }
                return;
            }
            _ => self.obey(rollout),
        }
        let stable = self.count_stable(now, cluster, assignment, rollout);
        // Old instances of a restart are not stopped by their scale.
        let is_complete = stable >= rollout.needed() && !(rollout.is_restart() && old.ready > 0);
        self.complete_at = self.complete_at.or(Some(now)).filter(|_| is_complete);
        let is_due = self.stage_ends(rollout).is_some_and(|at| at <= now);
        let failure = match () {
            () if scale_requests(rollout, requested) != rollout.requests => {
                Some(RolloutFailure::ScaleChanged)
            }
            () if !requested.contains_key(&rollout.new) && idle >= LOAD_SPAN_MAX => {
                Some(RolloutFailure::Unloaded)
            }
            () if !rollout.is_paused && !is_complete && idle >= rollout.plan.deadline => {
                Some(RolloutFailure::Deadline)
            }
            () => judge(&rollout.plan, &self.traffic, is_due),
        };
        if let Some(failure) = failure {
            return rollout.fail(failure);
        }
        match rollout.stage {
            Stage::Rolling if !rollout.is_paused => {
                rollout.replaced = rollout.replaced.max(stable);
                if is_complete {
                    rollout.stage = Stage::Monitoring;
                } else if rollout.plan.pause_after.take_if(|it| *it <= rollout.replaced).is_some() {
                    rollout.is_paused = true;
                }
            }
            _ if !is_due => {}
            Stage::Canary { step } => {
                rollout.stage = Stage::Canary { step: step.saturating_add(1) };
                if rollout.new_percent().is_none() {
                    rollout.stage = Stage::Rolling;
                }
            }
            Stage::Standby if rollout.plan.pause_after.take().is_some() => rollout.is_paused = true,
            Stage::Standby => rollout.stage = Stage::Monitoring,
            Stage::Monitoring => rollout.stage = Stage::Ended(RolloutResult::Succeeded),
            Stage::Rolling | Stage::RollingBack(_) | Stage::Ended(_) => {}
        }
    }

    fn obey(&self, rollout: &mut Rollout) {
        let command = self.requests.get(&rollout.id).and_then(|(_, command)| *command);
        let Some(command) = command.filter(|it| it.number > rollout.commands) else { return };
        (rollout.commands, rollout.is_paused) =
            (command.number, command.action == RolloutAction::Pause);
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

    /// The new instances that have been ready for long enough.
    fn count_stable(
        &mut self,
        now: Time,
        cluster: &ClusterView,
        assignment: &Assignment,
        rollout: &Rollout,
    ) -> u32 {
        let ready = assignment
            .instances()
            .filter(|(id, it)| rollout.is_new(*id, it) && cluster.is_ready(it));
        let since = |id| self.ready_at.get(&id).copied().unwrap_or(now);
        self.ready_at = ready.map(|(_, it)| (it.instance, since(it.instance))).collect();
        self.ready_at.values().filter(|at| now.since(**at) >= rollout.plan.min_ready).count() as u32
    }

    /// When the present stage has lasted long enough, once it has its instances.
    fn stage_ends(&self, rollout: &Rollout) -> Option<Time> {
        let span = match (&rollout.stage, &rollout.plan.strategy) {
            _ if rollout.is_paused => return None,
            (Stage::Canary { .. }, Strategy::Canary { interval, .. }) => *interval,
            (Stage::Monitoring, _) => rollout.plan.monitor,
            (Stage::Standby, _) => Span::ZERO,
            _ => return None,
        };
        Some(self.complete_at? + span)
    }

    /// The stage has changed outside of [`RolloutOwner::advance`].
    fn restart_waits(&mut self) {
        (self.progress_at, self.complete_at) = (None, None);
    }

    fn add_traffic(&mut self, rollout: &Rollout, bundle: BundleId, traffic: &Traffic) {
        if Some(bundle) == rollout.old {
            self.traffic.0.add(traffic);
        } else if bundle == rollout.new {
            self.traffic.1.add(traffic);
        }
    }

    /// What the owner acts on: `requested`, with the scales of the rollout.
    fn desired(
        &self,
        cluster: &ClusterView,
        requested: &DesiredState,
        assignment: &Assignment,
    ) -> DesiredState {
        let mut desired = requested.clone();
        let Some(rollout) = assignment.rollout.as_ref().filter(|it| self.is_open(it)) else {
            return desired;
        };
        let counts = rollout.count(cluster, assignment);
        let old = rollout.old.and_then(|it| requested.get(&it));
        if rollout.is_restart() {
            let is_rolling = rollout.stage == Stage::Rolling && !rollout.is_paused;
            if let Some(bundle) = desired.get_mut(&rollout.new).filter(|_| is_rolling) {
                let surge = rollout.plan.max_surge.min(counts.0.all);
                let max_per_node = bundle.requirements.max_per_node.saturating_add(surge.min(1));
                bundle.scale = bundle.scale.saturating_add(surge);
                bundle.requirements =
                    Arc::new(Requirements { max_per_node, ..(*bundle.requirements).clone() });
            }
            return desired;
        }
        let (old_scale, new_scale) = rollout.scales(old.map_or(0, |it| it.scale), counts);
        if let Some(bundle) = rollout.old.and_then(|it| desired.get_mut(&it)) {
            bundle.scale = bundle.scale.min(old_scale);
        }
        if let Some(bundle) = desired.get_mut(&rollout.new) {
            // Instances that a user has asked for stay when the rollout goes back.
            bundle.scale = bundle.scale.max(new_scale);
            bundle.affinity = bundle.affinity.or(old.and_then(|it| it.affinity));
        }
        desired
    }

    /// The records to write, once a quorum has the assignment.
    fn ends(&self, desired: &DesiredState, assignment: &Assignment) -> Vec<RolloutEnd> {
        let end =
            |(id, (request, command)): (&RequestId, &(RolloutRequest, Option<RolloutCommand>))| {
                let is_aborted = command.is_some_and(|it| it.action == RolloutAction::Abort);
                let aborted = RolloutResult::RolledBack(RolloutFailure::Aborted);
                // Without a rollout before, it waits only for an apply.
                let Some(rollout) = &assignment.rollout else {
                    let has_ended = is_aborted && !request.is_step && assignment.is_applying();
                    return has_ended.then(|| RolloutEnd {
                        id: *id,
                        scales: Vec::new(),
                        result: aborted,
                    });
                };
                let result = match &rollout.stage {
                    _ if request.is_step => return None,
                    Stage::Ended(result) if *id == rollout.id => result.clone(),
                    _ if *id == rollout.id || rollout.earlier.contains(id) => return None,
                    _ if is_aborted => aborted,
                    Stage::Ended(_) => return None,
                    _ if request.is_queued => return None,
                    _ => RolloutResult::Refused { running: rollout.id },
                };
                let changed = [Some(rollout.new), rollout.old].into_iter().flatten();
                let changed =
                    changed.filter(|_| result == RolloutResult::Succeeded && !rollout.is_restart());
                let scales =
                    changed.filter_map(|it| desired.get(&it).map(|to| (it, to.scale, to.affinity)));
                Some(RolloutEnd { id: *id, scales: scales.collect(), result })
            };
        self.requests.iter().filter_map(end).collect()
    }

    fn due(&self, assignment: &Assignment) -> impl Iterator<Item = Time> {
        let rollout = assignment.rollout.iter().filter(|it| !it.has_ended());
        rollout.flat_map(|rollout| {
            let waits =
                [rollout.plan.deadline, LOAD_SPAN_MAX].map(|span| Some(self.progress_at? + span));
            let stable = self.ready_at.values().map(|at| *at + rollout.plan.min_ready);
            waits.into_iter().chain([self.stage_ends(rollout)]).flatten().chain(stable)
        })
    }
}

/// The old instances that a restart stops now: as many as the others can stand in for.
fn restart_stops(cluster: &ClusterView, assignment: &Assignment) -> Vec<SlotId> {
    let rollout = assignment.rollout.as_ref();
    let Some(rollout) =
        rollout.filter(|it| it.is_restart() && it.stage == Stage::Rolling && !it.is_paused)
    else {
        return Vec::new();
    };
    let (old, new) = rollout.count(cluster, assignment);
    let mut spare = (old.ready + new.ready.min(rollout.replaced)).saturating_sub(rollout.minimum());
    let old = assignment
        .instances()
        .filter(|(id, it)| rollout.is_old(*id, it) && it.phase == Phase::Running);
    let may_stop = |(_, assigned): &(SlotId, &Assigned)| match cluster.is_ready(assigned) {
        true => spare.checked_sub(1).map(|left| spare = left).is_some(),
        false => cluster.is_reachable(&assigned.node),
    };
    let mut old: Vec<_> = old.collect();
    // Those go first that have a new instance beside them.
    old.sort_by_key(|(id, it)| Reverse(count_on(assignment, id.bundle, it.node)));
    old.into_iter().filter(may_stop).map(|(id, _)| id).collect()
}

/// A restart puts each new instance beside an old one, so that no node ends up with too many.
pub(crate) fn restart_node(assignment: &Assignment, bundle: BundleId) -> Option<NodeKey> {
    let rollout = assignment
        .rollout
        .as_ref()
        .filter(|it| it.is_restart() && it.new == bundle && it.stage == Stage::Rolling)?;
    let old = assignment
        .instances()
        .filter(|(id, it)| rollout.is_old(*id, it) && it.phase == Phase::Running);
    old.map(|(_, it)| it.node).min_by_key(|node| count_on(assignment, bundle, *node))
}

fn count_on(assignment: &Assignment, bundle: BundleId, node: NodeKey) -> usize {
    assignment
        .instances()
        .filter(|(id, it)| id.bundle == bundle && it.node == node && !it.is_stopping())
        .count()
}

/// Changes when somebody sets the scale of either release.
fn scale_requests(rollout: &Rollout, requested: &DesiredState) -> [u64; 2] {
    [rollout.old, Some(rollout.new)]
        .map(|it| it.and_then(|it| requested.get(&it)).map_or(0, |it| it.request))
}

/// Why the new release answers too badly, if it does. A problem that the old release has too is no
/// reason to go back. `is_due` says that the stage is over.
fn judge(
    plan: &RolloutPlan,
    (old, new): &(Traffic, Traffic),
    is_due: bool,
) -> Option<RolloutFailure> {
    let has_enough = new.requests >= REQUESTS_MIN;
    let errors_min = match is_due {
        // A caller that waits for an instance that hangs sends no second request.
        true if new.success() == 0 && new.p99() >= Some(HANG_SPAN) => 1,
        true => ERRORS_MIN,
        false => ERRORS_EARLY,
    };
    let failed = |traffic: &Traffic| 10_000 - traffic.success();
    if new.errors >= errors_min
        && (has_enough || failed(new) > 5_000)
        && new.success() < plan.min_success
        && failed(new) * 2 > failed(old) * 3
    {
        let (requests, success) = (new.requests, new.success());
        let old_success = (old.requests > 0).then(|| old.success());
        return Some(RolloutFailure::Errors { requests, success, old_success });
    }
    let (p99, old_p99) = (new.p99()?, old.p99());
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
            latencies: [(Traffic::bucket(Span::millis(millis)), requests)].into(),
        }
    }

    #[test]
    fn a_release_fails_only_with_enough_requests_and_only_if_the_old_one_is_better() {
        let plan = RolloutPlan { max_p99: Some(Span::millis(500)), ..RolloutPlan::default() };
        let (good, bad) = (traffic(1_000, 0, 10), traffic(1_000, 100, 900));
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
            let failure = judge(&plan, &(old.clone(), new.clone()), is_due);
            assert_eq!(failure.is_some(), fails, "{old:?} {new:?} {is_due}");
        }
    }
}
