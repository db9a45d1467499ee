//! How the owner of a project carries out an [`Apply`], and takes the whole project back if a service
//! fails.
//!
//! First the secrets get their values. Then each service gets its release and scale, as soon as the
//! services that it depends on have theirs: by a rollout if an old release serves, else at once. Last,
//! the services that have left the project stop. Going back is the same walk, to the releases and secrets
//! that the project had before.
//!
//! All progress is in [`Project`], a part of the assignment, and so are the scales. A new owner continues
//! from there, and an owner that was replaced can change nothing.

use conduct_model::{
    BundleId, Digest, RequestId, Restart, RolloutPlan, SecretName, SortedMap, SortedSet, Span,
    Time, Wall,
};

use super::interface::{Controller, Effect, Notice};
use crate::assignment::{
    ApplyFailure, ApplyId, ApplyResult, ApplyStage, Assigned, BundleAssignment, Content, Desired,
    Phase, Planned, Progress, Project, ProjectStep, RolloutFailure, RolloutRequest, RolloutResult,
    ServiceFailure, Stage, Version,
};
use crate::backoff::QUICK_END_SPAN;
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Apply, ProjectRequests, ProjectWrite, Requests};
use crate::slots::{REPEAT_SPAN, Slots};

/// A program without a check is ready as soon as it runs. Most wrong settings end it within this time.
const SETTLE_SPAN: Span = Span::secs(1);
/// A service that waits only for the start of another gives it so long to get ready, which spares
/// most programs a failed first call.
const HEAD_START_SPAN: Span = Span::secs(3);
/// The same for a program that has only one try.
const JOB_HEAD_START_SPAN: Span = Span::secs(20);
/// A node may have room in a moment.
const NO_ROOM_SPAN: Span = Span::secs(15);
/// A program that ends so often soon after its start has failed, although it is restarted for ever.
const QUICK_ENDS_MAX: u32 = 3;
/// If the old release of a service fails so often, the new one stays: it serves at least.
const TRIES_BACK_MAX: u8 = 3;

/// How one service should be.
#[derive(Debug)]
struct Goal {
    service: String,
    release: BundleId,
    scale: u32,
    is_job: bool,
    /// The apply asks for it, so it has to work.
    is_asked: bool,
    plan: RolloutPlan,
}

/// An apply may reach its owner before the loads and scales that came before it. So the owner reads a
/// quorum first.
#[derive(Clone, Copy, Debug)]
enum Reading {
    /// Once this decision is confirmed. With the time of the last try.
    After(Version, Option<Time>),
    Done,
}

/// A new owner begins each wait for a release again.
#[derive(Clone, Copy, Debug)]
struct Wait {
    began: Time,
    started_at: Option<Time>,
    ready_since: Option<Time>,
    no_room_since: Option<Time>,
}

/// A release that has crashed shows that it runs again: twice as long as the instance before.
#[derive(Clone, Copy, Debug)]
struct Trial {
    deadline: Time,
    /// [`BundleAssignment::restarts`] when it began.
    restarts: u64,
    /// How long it has to stay ready.
    proof: Span,
    passes_at: Option<Time>,
}

#[derive(Debug, Default)]
pub(crate) struct Projects {
    requests: ProjectRequests,
    /// The rollouts of clients that have no result yet.
    rollouts: SortedSet<RequestId>,
    reading: Option<(ApplyId, Reading)>,
    waits: SortedMap<BundleId, Wait>,
    trials: SortedMap<BundleId, Trial>,
    /// The releases that began before the services that they call were ready. One that has failed then
    /// (`true`) begins again when those are ready.
    early: SortedMap<BundleId, bool>,
    /// Since when only the ends of instances are missing.
    finished_at: Option<Time>,
    /// The decision that last changed the stage: records are written once it is confirmed.
    last_decision: u64,
    written_at: Option<Time>,
}

impl Controller for Projects {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        if self.requests != requests.project {
            (self.requests, self.written_at) = (requests.project.clone(), None);
        }
        self.rollouts = requests.rollouts.keys().copied().collect();
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notice<'_>) {
        if let (Notice::QuorumRead(version), Some((_, reading))) = (notice, &mut self.reading)
            && matches!(reading, Reading::After(own, Some(_)) if own == version)
        {
            *reading = Reading::Done;
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let present = slots.assignment.project.as_ref().map(|it| it.apply);
        let Some(latest) = self.requests.applies.keys().last().copied().max(present) else {
            self.reading = None;
            return;
        };
        if self.reading.is_none_or(|(read_for, _)| read_for < latest) {
            self.reading = Some((latest, Reading::After(slots.next_version, None)));
            slots.has_changed = true;
        }
        if !self.has_read() {
            return;
        }
        if present != Some(latest) && self.may_begin(slots) {
            self.begin(slots, latest);
        }
        // What one service has reached may let others begin.
        while slots.assignment.project.is_some() {
            let before = slots.assignment.project.clone();
            self.advance(slots, cluster);
            if slots.assignment.project == before {
                break;
            }
            slots.has_changed = true;
        }
    }

    fn act(&mut self, slots: &Slots, _: &ClusterView, confirmed: Version) -> Vec<Effect> {
        let is_due = |at: Option<Time>| at.is_none_or(|at| slots.now.since(at) >= REPEAT_SPAN);
        if let Some((_, Reading::After(version, tried_at))) = &mut self.reading {
            if *version > confirmed || !is_due(*tried_at) {
                return Vec::new();
            }
            *tried_at = Some(slots.now);
            return vec![Effect::ReadQuorum(*version)];
        }
        let is_ready = self.last_decision <= confirmed.sequence && is_due(self.written_at);
        let Some(project) = slots.assignment.project.as_ref().filter(|_| is_ready) else {
            return Vec::new();
        };
        let writes = self.writes(project);
        self.written_at = (!writes.is_empty()).then_some(slots.now);
        writes.into_iter().map(Effect::Project).collect()
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let tried_at = match self.reading? {
            (_, Reading::After(_, tried_at)) => tried_at,
            (_, Reading::Done) => self.written_at,
        };
        let deadline = self.deadline(slots);
        let waits = self.waits.values().flat_map(|it| {
            let settled = it.ready_since.map(|at| at + SETTLE_SPAN);
            let no_room = it.no_room_since.map(|at| at + NO_ROOM_SPAN);
            let [head_start, for_jobs] =
                [HEAD_START_SPAN, JOB_HEAD_START_SPAN].map(|span| Some(it.started_at? + span));
            [Some(it.began + deadline), settled, no_room, head_start, for_jobs]
        });
        let others =
            [tried_at.map(|at| at + REPEAT_SPAN), self.finished_at.map(|at| at + deadline)];
        let trials = self.trials.values().flat_map(|it| [Some(it.deadline), it.passes_at]);
        slots.next_of(waits.chain(trials).chain(others).flatten())
    }
}

fn project(slots: &mut Slots) -> &mut Project {
    slots.assignment.project.as_mut().expect("an apply has begun")
}

impl Projects {
    const fn has_read(&self) -> bool {
        matches!(self.reading, Some((_, Reading::Done)))
    }

    /// `None` if its record was lost before a quorum had it.
    fn apply(&self, slots: &Slots) -> Option<&Apply> {
        self.requests.applies.get(&slots.assignment.project.as_ref()?.apply)
    }

    fn deadline(&self, slots: &Slots) -> Span {
        self.apply(slots).map_or(Apply::DEADLINE, |it| it.deadline)
    }

    /// The result of the last apply is written first, and the rollout of a client ends first.
    fn may_begin(&self, slots: &Slots) -> bool {
        let last = slots.assignment.project.as_ref();
        let is_step = |id| last.is_some_and(|it| it.steps.iter().any(|it| it.id == id));
        let rollout = slots.assignment.rollout.as_ref().filter(|it| !is_step(it.id));
        (slots.assignment.is_applying() || self.apply(slots).is_none())
            && rollout.is_none_or(|it| it.has_ended() && !self.rollouts.contains(&it.id))
    }

    /// An apply that takes over goes back to where the unfinished one began.
    fn begin(&mut self, slots: &mut Slots, id: ApplyId) {
        let takes_over = slots.assignment.is_applying();
        let mut project = slots.assignment.project.take().unwrap_or_else(|| Project::new(id));
        let apply = &self.requests.applies[&id];
        project.apply = id;
        if !takes_over {
            project.secrets_before.clear();
            project.releases.retain(|release, _| slots.requested.contains_key(release));
        }
        for (release, desired) in &slots.requested {
            let is_named = desired
                .requirements
                .service()
                .is_some_and(|it| apply.services.contains_key(it) || apply.removed.contains(it));
            let is_known = project.releases.contains_key(release);
            if is_known && !takes_over || !is_known && is_named && desired.scale > 0 {
                let planned = Planned::new(desired, slots.recorded[release].request);
                project.releases.insert(*release, planned);
            }
        }
        for name in apply.secrets.keys() {
            let present = self.requests.secrets.get(name).copied();
            project.secrets_before.entry(name.clone()).or_insert(present);
        }
        slots.assignment.project = Some(project);
        self.set_stage(slots, ApplyStage::Applying);
    }

    fn set_stage(&mut self, slots: &mut Slots, stage: ApplyStage) {
        let project = project(slots);
        if !matches!(stage, ApplyStage::Ended(_)) {
            for planned in project.releases.values_mut() {
                (planned.progress, planned.failed_tries) = (Progress::Waiting, 0);
            }
        }
        project.stage = stage.clone();
        let (number, system) = (project.apply.number, slots.system.clone());
        slots.publish_about_system(Decision::Apply { system, number, stage: Box::new(stage) });
        (slots.has_changed, self.last_decision) = (true, slots.next_version.sequence);
        (self.finished_at, self.written_at) = (None, None);
        self.waits.clear();
        self.trials.clear();
        self.early.clear();
    }

    /// Takes the next steps that are possible now.
    fn advance(&mut self, slots: &mut Slots, cluster: &ClusterView) {
        let outcome = end_step(slots).and_then(|()| match slots.assignment.is_applying() {
            true => self.walk(slots, cluster),
            false => Ok(()),
        });
        match (outcome, project(slots).stage.clone()) {
            (Err(failure), ApplyStage::Applying) => {
                if self.apply(slots).is_none_or(|it| it.rolls_back) {
                    self.set_stage(slots, ApplyStage::RollingBack(failure));
                } else {
                    self.end(slots, ApplyResult::Failed(failure));
                }
            }
            (_, ApplyStage::Ended(_)) => self.forget(slots),
            _ => {}
        }
    }

    fn walk(&mut self, slots: &mut Slots, cluster: &ClusterView) -> Result<(), ApplyFailure> {
        let goals = self.goals(slots)?;
        check_volume_conflicts(slots, &goals)?;
        let are_secrets_set = self.secret_writes(project(slots)).is_empty();
        let step = project(slots).steps.last_mut().filter(|it| it.result.is_none());
        if let Some(step) = step {
            let is_wanted = goals.iter().any(|it| it.release == step.request.new);
            step.is_aborted |= !is_wanted || !are_secrets_set;
        }
        if !are_secrets_set {
            return Ok(());
        }
        for goal in &goals {
            planned(slots, goal.release);
        }
        note_starts_with_other_secrets(slots);
        let mut free = self.free_goals(slots, &goals);
        // A numbered replica that is down begins before the rollouts of the others, which wait for it.
        free.sort_by_key(|it| {
            let own = &slots.requested[&it.release].requirements;
            let mut releases =
                slots.requested.iter().filter(|(_, it)| it.requirements.name == own.name);
            own.spread.is_numbered && releases.any(|(id, _)| count_ready(slots, cluster, *id) > 0)
        });
        for goal in free {
            begin_service(slots, cluster, goal);
        }
        for goal in &goals {
            let watched = self.watch(slots, cluster, goal);
            let may_try_again = !goal.is_job && self.early.get(&goal.release) == Some(&false);
            match (watched, &project(slots).stage) {
                (Ok(()), _) => {}
                (Err(ServiceFailure::Ended(_)), _) if may_try_again => {
                    self.early.insert(goal.release, true);
                    self.waits.remove(&goal.release);
                    set_scale(slots, goal.release, 0);
                    planned(slots, goal.release).progress = Progress::Waiting;
                }
                (Err(cause), ApplyStage::Applying) => return Err(goal.failure(cause)),
                // It has its scale, and nothing more can be done for it.
                (Err(_), _) => planned(slots, goal.release).progress = Progress::Done,
            }
        }
        let mut are_done = goals.iter().all(|it| progress(slots, it.release) == Progress::Done);
        for goal in goals.iter().filter(move |_| are_done) {
            are_done &= self.has_recovered(slots, cluster, goal).map_err(|it| goal.failure(it))?;
        }
        let has_leftovers = stop_leftovers(slots, &goals, are_done);
        if !are_done || has_leftovers || project(slots).step().is_some() {
            return Ok(());
        }
        let waited = slots.now.since(*self.finished_at.get_or_insert(slots.now));
        if !is_any_ending(slots) || waited >= self.deadline(slots) {
            let project = project(slots);
            let is_back = project.releases.values().all(|it| it.failed_tries < TRIES_BACK_MAX);
            let result = match project.stage.clone() {
                ApplyStage::RollingBack(failure) if is_back => ApplyResult::RolledBack(failure),
                ApplyStage::RollingBack(failure) => ApplyResult::Failed(failure),
                _ => ApplyResult::Succeeded,
            };
            self.end(slots, result);
        }
        Ok(())
    }

    /// The waiting services whose dependencies are far enough.
    fn free_goals<'g>(&mut self, slots: &Slots, goals: &'g [Goal]) -> Vec<&'g Goal> {
        let progress = |goal: &Goal| progress(slots, goal.release);
        let is_ready = |goal: &Goal| matches!(progress(goal), Progress::Ready | Progress::Done);
        let mut waiting = goals.iter().filter(|it| progress(it) == Progress::Waiting);
        let mut free = Vec::new();
        for goal in waiting.clone() {
            let desired = &slots.requested[&goal.release];
            let has_one_try = goal.is_job || desired.requirements.restart == Restart::Never;
            let head_start = if has_one_try { JOB_HEAD_START_SPAN } else { HEAD_START_SPAN };
            let has_started = |other: &Goal| {
                let started_at = self.waits.get(&other.release).and_then(|it| it.started_at);
                desired.starts_after.contains(&other.service)
                    && started_at.is_some_and(|at| slots.now.since(at) >= head_start)
            };
            // While an old release serves, nothing is gained by replacing it early.
            let serves =
                |it: &Desired| it.scale > 0 && it.requirements.service() == Some(&goal.service);
            let needed = goals.iter().filter(|it| desired.depends_on.contains(&it.service));
            let mut unready = needed.filter(|it| !is_ready(it)).peekable();
            if unready.peek().is_none() {
                free.push(goal);
            } else if !self.early.contains_key(&goal.release)
                && (goal.is_job || !slots.requested.values().any(serves))
                && unready.all(has_started)
            {
                self.early.insert(goal.release, false);
                free.push(goal);
            }
        }
        // Releases of different applies may depend on each other in a circle.
        let is_stuck = free.is_empty()
            && goals.iter().all(|it| is_ready(it) || progress(it) == Progress::Waiting);
        if is_stuck { waiting.next().into_iter().collect() } else { free }
    }

    /// What the apply asks for; for the other services, and on the way back, what ran before.
    fn goals(&self, slots: &Slots) -> Result<Vec<Goal>, ApplyFailure> {
        let project = slots.assignment.project.as_ref().expect("an apply has begun");
        let (apply, is_forward) = (self.apply(slots), project.stage == ApplyStage::Applying);
        let mut goals = SortedMap::new();
        let mut before: Vec<_> =
            project.releases.iter().filter(|it| it.1.scale_before > 0).collect();
        before.sort_by_key(|(_, it)| it.scale_before);
        for (&release, planned) in before {
            let Some(service) =
                slots.requested.get(&release).and_then(|it| it.requirements.service())
            else {
                continue;
            };
            let named = apply.and_then(|it| it.services.get(service));
            let plan = named.map_or_else(RolloutPlan::default, |it| it.plan.clone());
            let goal = Goal {
                service: service.to_owned(),
                release,
                scale: planned.scale_before,
                is_job: named.is_some_and(|it| it.is_job),
                is_asked: false,
                // A release that has served needs no long watch.
                plan: RolloutPlan {
                    monitor: RolloutPlan::default().monitor.min(plan.monitor),
                    ..plan
                },
            };
            if !is_forward || named.is_some() {
                goals.insert(service, goal);
            }
        }
        if is_forward {
            let apply = apply.ok_or(ApplyFailure::RecordLost)?;
            let is_lost = |(name, version): &(&SecretName, &RequestId)| {
                self.requests.secrets.get(*name) != Some(*version)
                    && !self.requests.kept_secrets.contains(&((*name).clone(), **version))
            };
            if let Some((name, _)) = apply.secrets.iter().find(is_lost) {
                return Err(ApplyFailure::SecretLost(name.clone()));
            }
            for (service, it) in apply.services.iter().filter(|(_, it)| !it.is_kept) {
                let goal = Goal {
                    service: service.clone(),
                    release: it.release,
                    scale: it.replicas,
                    is_job: it.is_job,
                    is_asked: true,
                    plan: it.plan.clone(),
                };
                if !slots.requested.contains_key(&it.release) {
                    return Err(goal.failure(ServiceFailure::Rollout(RolloutFailure::Unloaded)));
                }
                goals.insert(service, goal);
            }
        }
        Ok(goals.into_values().collect())
    }

    /// Follows a release that was started without a rollout.
    fn watch(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
        goal: &Goal,
    ) -> Result<(), ServiceFailure> {
        let (release, now) = (goal.release, slots.now);
        if !matches!(progress(slots, release), Progress::Starting | Progress::Ready) {
            self.waits.remove(&release);
            return Ok(());
        }
        let (desired, deadline) = (&slots.requested[&release], self.deadline(slots));
        let assigned = slots.assignment.bundles.get(&release);
        if let Some(assigned) = assigned.filter(|it| has_failed(it, desired)) {
            return Err(last_failure(assigned));
        }
        let ready = if goal.is_job { 0 } else { count_ready(slots, cluster, release) };
        let scale = slots.assignment.scale(release, desired.scale, desired.request);
        let is_ready = ready + count_completed(slots, release) >= scale;
        let is_over_quota =
            slots.assignment.quota.as_ref().is_some_and(|it| it.waiting.contains_key(&release));
        let has_no_room =
            (is_over_quota || assigned.is_some_and(|it| it.missing > 0)) && !is_any_ending(slots);
        let is_started = |it: &Assigned| matches!(it.phase, Phase::HoldsGate | Phase::Running);
        let has_started = assigned.is_some_and(|it| it.instances().any(is_started));
        let new = Wait { began: now, started_at: None, ready_since: None, no_room_since: None };
        let wait = self.waits.entry(release).or_insert(new);
        wait.started_at = wait.started_at.or(has_started.then_some(now));
        wait.ready_since = wait.ready_since.or(Some(now)).filter(|_| is_ready);
        wait.no_room_since = wait.no_room_since.or(Some(now)).filter(|_| has_no_room);
        let has_lasted = |since: Option<Time>, span| since.is_some_and(|at| now.since(at) >= span);
        if is_ready {
            let is_settled = ready == 0 || has_lasted(wait.ready_since, SETTLE_SPAN);
            planned(slots, release).progress =
                if is_settled { Progress::Done } else { Progress::Ready };
        } else if has_lasted(wait.no_room_since, NO_ROOM_SPAN) {
            return Err(ServiceFailure::NoRoom);
        } else if has_lasted(Some(wait.began), deadline) {
            return Err(ServiceFailure::Rollout(RolloutFailure::Deadline));
        }
        Ok(())
    }

    /// Whether a changed service runs well again, if it has crashed since its turn. That is judged last,
    /// because it may have needed a service whose turn came later.
    fn has_recovered(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        goal: &Goal,
    ) -> Result<bool, ServiceFailure> {
        let (release, now, deadline) = (goal.release, slots.now, self.deadline(slots));
        let project =
            slots.assignment.project.as_ref().filter(|it| it.stage == ApplyStage::Applying);
        let is_changed = |it: &Planned| it.is_restarted || goal.is_asked && it.scale_before == 0;
        let is_judged = !goal.is_job
            && project.and_then(|it| it.releases.get(&release)).is_some_and(is_changed);
        let Some(assigned) = slots.assignment.bundles.get(&release).filter(|_| is_judged) else {
            return Ok(true);
        };
        let desired = &slots.requested[&release];
        if desired.requirements.restart == Restart::Never && has_failed(assigned, desired) {
            return Err(last_failure(assigned));
        }
        let mut crashed = assigned.slots.values().filter(|it| it.quick_ends > 0).peekable();
        if crashed.peek().is_none()
            && assigned.failed_starts == 0
            && !self.trials.contains_key(&release)
        {
            return Ok(true);
        }
        let trial = self.trials.entry(release).or_insert(Trial {
            deadline: now + deadline,
            restarts: assigned.restarts,
            proof: SETTLE_SPAN,
            passes_at: None,
        });
        let lasted =
            assigned.last_failure.as_ref().map(|it| it.lasted).filter(|it| *it < QUICK_END_SPAN);
        trial.proof = trial.proof.max(lasted.unwrap_or(Span::ZERO).times(2));
        let is_ready = assigned.failed_starts == 0
            && crashed.all(|it| it.assigned().is_some_and(|it| cluster.is_ready(it)));
        trial.passes_at = trial.passes_at.or(Some(now + trial.proof)).filter(|_| is_ready);
        let is_over = now >= trial.deadline;
        if is_over && !is_ready
            || assigned.restarts > trial.restarts && has_failed(assigned, desired)
        {
            return Err(last_failure(assigned));
        }
        Ok(is_over || trial.passes_at.is_some_and(|at| now >= at))
    }

    /// Releases that have completed keep their scale until here: going back must not run them again.
    fn end(&mut self, slots: &mut Slots, result: ApplyResult) {
        let goals = self.goals(slots).unwrap_or_default();
        let is_whole = !matches!(result, ApplyResult::Failed(_));
        let releases: Vec<BundleId> = project(slots).releases.keys().copied().collect();
        for release in releases {
            let Some(desired) = slots.requested.get(&release).filter(|it| it.scale > 0) else {
                continue;
            };
            let goal = goals.iter().find(|it| desired.requirements.service() == Some(&it.service));
            let is_replaced = goal.map_or(is_whole, |it| {
                it.release != release && progress(slots, it.release) != Progress::Waiting
            });
            if is_replaced && has_completed(slots, release) {
                set_scale(slots, release, 0);
            }
        }
        self.set_stage(slots, ApplyStage::Ended(result));
    }

    /// Drops the scales that say nothing any more, and the project when its history is gone.
    fn forget(&self, slots: &mut Slots) {
        let Slots { assignment, recorded, .. } = slots;
        let Some(project) = assignment.project.as_mut().filter(|it| it.step().is_none()) else {
            return;
        };
        project.releases.retain(|release, planned| {
            recorded.get(release).is_some_and(|it| {
                planned.is_in_force(it.request) && (planned.scale > 0 || it.scale > 0)
            })
        });
        if project.releases.is_empty() && !self.requests.has_history {
            assignment.project = None;
        }
    }

    /// A secret whose earlier value is lost keeps the present one.
    fn secret_writes(&self, project: &Project) -> Vec<ProjectWrite> {
        let apply = self.requests.applies.get(&project.apply);
        let (Some(apply), false) = (apply, matches!(project.stage, ApplyStage::Ended(_))) else {
            return Vec::new();
        };
        let write = |(name, before): (&SecretName, &Option<RequestId>)| {
            let asked = apply.secrets.get(name).filter(|_| project.stage == ApplyStage::Applying);
            let wanted = asked.copied().or(*before);
            let is_kept = |it| self.requests.kept_secrets.contains(&(name.clone(), it));
            (self.requests.secrets.get(name).copied() != wanted && wanted.is_none_or(is_kept))
                .then(|| ProjectWrite::Secret(name.clone(), wanted))
        };
        project.secrets_before.iter().filter_map(write).collect()
    }

    fn writes(&self, project: &Project) -> Vec<ProjectWrite> {
        let mut writes = self.secret_writes(project);
        for id in self.requests.applies.keys() {
            let result = match &project.stage {
                _ if *id < project.apply => ApplyResult::Superseded,
                ApplyStage::Ended(result) if *id == project.apply => result.clone(),
                _ => continue,
            };
            writes.push(ProjectWrite::Result(id.request, result));
        }
        if self.requests.is_untidy && self.requests.applies.is_empty() {
            writes.push(ProjectWrite::Tidy);
        }
        writes
    }
}

impl Goal {
    fn failure(&self, cause: ServiceFailure) -> ApplyFailure {
        ApplyFailure::Service {
            name: self.service.clone(),
            release: self.release,
            cause: Box::new(cause),
        }
    }
}

/// The entry of a loaded release.
fn planned(slots: &mut Slots, release: BundleId) -> &mut Planned {
    let new = Planned::new(&slots.requested[&release], slots.recorded[&release].request);
    project(slots).releases.entry(release).or_insert(new)
}

fn progress(slots: &Slots, release: BundleId) -> Progress {
    let planned = slots.assignment.project.as_ref().and_then(|it| it.releases.get(&release));
    planned.map_or(Progress::Waiting, |it| it.progress)
}

/// A number that no other change of this project has.
fn next_id(slots: &mut Slots) -> RequestId {
    let project = project(slots);
    project.changes = project.changes.wrapping_add(1);
    let text = format!("{} {}", project.apply.request, project.changes);
    let digest = Digest::of(text.as_bytes());
    RequestId::from_u128(u128::from_be_bytes(*digest.as_bytes().first_chunk().expect("32 bytes")))
}

/// Like a scale of a client, it forgives failures and lets completed instances run again.
fn set_scale(slots: &mut Slots, release: BundleId, scale: u32) {
    let Some(based_on) = slots.recorded.get(&release).map(|it| it.request) else { return };
    let request = next_id(slots).as_u128() as u64;
    let planned = planned(slots, release);
    (planned.scale, planned.based_on, planned.request) = (scale, based_on, request);
    slots.set_desired(slots.recorded.clone());
}

fn count_ready(slots: &Slots, cluster: &ClusterView, release: BundleId) -> u32 {
    let instances =
        slots.assignment.bundles.get(&release).into_iter().flat_map(BundleAssignment::instances);
    instances.filter(|it| cluster.is_ready(it)).count() as u32
}

fn count_completed(slots: &Slots, release: BundleId) -> u32 {
    let all = slots.assignment.bundles.get(&release).into_iter().flat_map(|it| it.slots.values());
    all.filter(|it| it.content == Content::Completed).count() as u32
}

fn has_completed(slots: &Slots, release: BundleId) -> bool {
    slots.requested.get(&release).is_some_and(|it| count_completed(slots, release) >= it.scale)
}

fn has_failed(assigned: &BundleAssignment, desired: &Desired) -> bool {
    let has_ended = assigned.slots.values().any(|it| it.content == Content::Completed);
    assigned.is_crash_loop()
        || assigned.slots.values().any(|it| it.quick_ends >= QUICK_ENDS_MAX)
        || desired.requirements.restart == Restart::Never
            && has_ended
            && assigned.last_failure.is_some()
}

fn last_failure(assigned: &BundleAssignment) -> ServiceFailure {
    let failure = assigned.last_failure.clone();
    failure.map_or(ServiceFailure::Rollout(RolloutFailure::Deadline), ServiceFailure::Ended)
}

/// An instance that starts before the turn of its service gets the new secrets. Going back replaces it.
fn note_starts_with_other_secrets(slots: &mut Slots) {
    let Slots { assignment, requested, .. } = slots;
    let Some(project) = &mut assignment.project else { return };
    for (release, planned) in &mut project.releases {
        let mut instances =
            assignment.bundles.get(release).into_iter().flat_map(BundleAssignment::instances);
        if requested.get(release).is_some_and(|it| it.secrets != planned.secrets)
            && instances.any(|it| matches!(it.phase, Phase::Pending | Phase::HoldsGate))
        {
            planned.secrets = 0;
        }
    }
}

/// Whether instances of the project stop, or have to.
fn is_any_ending(slots: &Slots) -> bool {
    let releases = slots.assignment.project.iter().flat_map(|it| it.releases.keys());
    releases.into_iter().any(|release| {
        let Some(assigned) = slots.assignment.bundles.get(release) else { return false };
        let scale = slots.requested.get(release);
        let scale = scale.map_or(0, |it| slots.assignment.scale(*release, it.scale, it.request));
        let is_rolling = slots.assignment.rollout.as_ref().filter(|it| !it.has_ended());
        let is_rolling = is_rolling.is_some_and(|it| it.new == *release);
        let counted = assigned.instances().filter(|it| it.counts()).count();
        assigned.instances().any(Assigned::is_stopping) || !is_rolling && counted > scale as usize
    })
}

/// Fails a release before it changes anything if a service would wait for a volume indefinitely, as
/// after a rename that leaves the old service running.
fn check_volume_conflicts(slots: &Slots, goals: &[Goal]) -> Result<(), ApplyFailure> {
    let is_running = |goal: &&Goal| {
        let assigned = slots.assignment.bundles.get(&goal.release);
        assigned.is_some_and(|bundle| bundle.instances().any(|instance| !instance.is_stopping()))
    };

    for kept in goals.iter().filter(|goal| !goal.is_asked && !goal.is_job).filter(is_running) {
        let running = &slots.requested[&kept.release].requirements;
        for goal in goals.iter().filter(|goal| goal.is_asked) {
            if let Some(volume) = slots.requested[&goal.release].requirements.conflict(running)
                && count_completed(slots, goal.release) < goal.scale
            {
                let cause = ServiceFailure::VolumeInUse {
                    volume: volume.clone(),
                    by: kept.service.clone(),
                };
                return Err(goal.failure(cause));
            }
        }
    }
    Ok(())
}

/// Does nothing while the service needs a rollout and another one runs.
fn begin_service(slots: &mut Slots, cluster: &ClusterView, goal: &Goal) {
    let (release, desired) = (goal.release, slots.requested[&goal.release].clone());
    let others = slots.requested.iter().filter(|(id, it)| {
        **id != release && it.scale > 0 && it.requirements.service() == Some(&goal.service)
    });
    let others: Vec<BundleId> = others.map(|(id, _)| *id).collect();
    let ready = |release: &BundleId| count_ready(slots, cluster, *release);
    let may_roll = goal.scale > 0 && !goal.is_job;
    let old = others.iter().copied().max_by_key(ready).filter(|it| may_roll && ready(it) > 0);
    let is_serving = ready(&release) > 0;
    let needs_restart = may_roll
        && is_serving
        && desired.requirements.restart != Restart::Never
        && planned(slots, release).secrets != desired.secrets;
    let rolled = old.or(needs_restart.then_some(release));
    if let Some(step) = project(slots).step()
        && (rolled.is_some() || step.request.service == *desired.requirements.name)
    {
        return;
    }
    // One that is missing and one that is replaced would cost three replicas their majority.
    let spread = &desired.requirements.spread;
    let is_awaited = |(id, it): (&BundleId, &Desired)| {
        it.requirements.name != desired.requirements.name
            && it.requirements.spread.group == spread.group
            && progress(slots, *id) == Progress::Starting
    };
    if rolled.is_some() && spread.is_numbered && slots.requested.iter().any(is_awaited) {
        return;
    }
    for other in others {
        if Some(other) != old && !has_completed(slots, other) {
            set_scale(slots, other, 0);
        }
    }
    let has_scale = match desired.requirements.spread.is_global {
        true => desired.scale.min(1) == goal.scale.min(1),
        false => desired.scale == goal.scale,
    };
    let is_failing = slots.assignment.bundles.get(&release).is_some_and(|it| {
        has_failed(it, &desired) && (!is_serving || desired.requirements.restart == Restart::Never)
    });
    let is_set = old.is_none() && (!has_scale || is_failing && goal.is_asked);
    if is_set {
        set_scale(slots, release, goal.scale);
    }
    let progress = match rolled {
        Some(old) => {
            begin_step(slots, goal, old);
            Progress::Replacing
        }
        None if is_set => Progress::Starting,
        // A service that does not change need not be complete: a node may be down.
        None if !goal.is_asked || is_serving && !goal.is_job => Progress::Done,
        None => Progress::Starting,
    };
    let planned = planned(slots, release);
    (planned.progress, planned.secrets) = (progress, desired.secrets);
    planned.is_restarted |= needs_restart;
}

/// Asks the controller of rollouts to replace `old`, which may be the release itself.
fn begin_step(slots: &mut Slots, goal: &Goal, old: BundleId) {
    let (before, new) = (&slots.requested[&old], &slots.requested[&goal.release]);
    let mut plan = goal.plan.clone();
    if !(before.requirements.can_overlap && new.requirements.can_overlap) {
        (plan.max_surge, plan.max_unavailable) = (0, plan.max_surge.max(plan.max_unavailable));
    }
    let is_autoscaled = slots.assignment.autoscaled(old, before.request).is_some();
    let request = RolloutRequest {
        service: new.requirements.name.to_string(),
        old: Some(old),
        new: goal.release,
        successors: Vec::new(),
        scale: Some(goal.scale).filter(|_| !is_autoscaled && old != goal.release),
        plan,
        is_queued: true,
        number: 0,
        by: String::new(),
        at: Wall::default(),
        is_step: true,
    };
    let (id, apply) = (next_id(slots), project(slots).apply);
    let steps = &mut project(slots).steps;
    steps.drain(..steps.len().saturating_sub(Project::STEPS_MAX - 1));
    steps.push(ProjectStep {
        id,
        apply,
        request,
        scale: goal.scale,
        is_aborted: false,
        result: None,
    });
}

/// Takes the result of the project's rollout, if that has ended.
fn end_step(slots: &mut Slots) -> Result<(), ApplyFailure> {
    let Some(step) = project(slots).step().cloned() else { return Ok(()) };
    let rollout = slots.assignment.rollout.as_ref().filter(|it| it.id == step.id);
    let Some(Stage::Ended(result)) = rollout.map(|it| it.stage.clone()) else { return Ok(()) };
    let (old, new) = (step.request.old.filter(|it| *it != step.request.new), step.request.new);
    project(slots).steps.last_mut().expect("it was found above").result = Some(result.clone());
    let Some(desired) = slots.requested.get(&new).cloned() else { return Ok(()) };
    if let (RolloutResult::Succeeded, Some(old)) = (&result, old) {
        let request = slots.requested.get(&old).map(|it| it.request);
        let autoscaled = request.and_then(|it| slots.assignment.autoscaled(old, it));
        set_scale(slots, old, 0);
        set_scale(slots, new, step.scale);
        slots.change_bundle(new).autoscaled = autoscaled;
    }
    let is_forward = project(slots).stage == ApplyStage::Applying;
    let planned = planned(slots, new);
    match result {
        RolloutResult::RolledBack(failure) if planned.progress == Progress::Replacing => {
            // Any instance may have the secrets of this try.
            (planned.progress, planned.secrets) = (Progress::Waiting, 0);
            if is_forward && !step.is_aborted {
                let name = desired.requirements.system.version.to_string();
                let cause = Box::new(ServiceFailure::Rollout(failure));
                return Err(ApplyFailure::Service { name, release: new, cause });
            }
            planned.failed_tries += u8::from(!step.is_aborted);
            if planned.failed_tries >= TRIES_BACK_MAX {
                planned.progress = Progress::Done;
            }
        }
        _ if planned.progress == Progress::Replacing => planned.progress = Progress::Done,
        // It was begun for an earlier apply, or before this one turned back.
        _ => {}
    }
    Ok(())
}

/// Stops the services that have no goal, each before those that it depends on. Old releases may still
/// call them, so that waits until `are_done`, unless they hold a volume or port that is needed. Returns
/// whether any is left.
fn stop_leftovers(slots: &mut Slots, goals: &[Goal], are_done: bool) -> bool {
    let releases = slots.assignment.project.iter().flat_map(|it| it.releases.keys());
    let runs = |release| {
        slots.assignment.bundles.get(release).is_some_and(|it| it.instances().next().is_some())
    };
    let leftovers: Vec<(BundleId, &Desired)> = releases
        .filter_map(|release| Some((release, slots.requested.get(release)?)))
        .filter(|(_, it)| {
            !goals.iter().any(|goal| it.requirements.service() == Some(&goal.service))
        })
        .filter(|(release, _)| runs(*release) || !has_completed(slots, **release))
        .map(|(release, it)| (*release, it))
        .collect();
    let is_called = |desired: &Desired| {
        let name = desired.requirements.system.version.as_str();
        leftovers.iter().any(|(_, it)| it.depends_on.iter().any(|it| it == name))
    };
    let is_in_the_way = |Desired { requirements: old, .. }: &Desired| {
        goals.iter().filter_map(|it| slots.requested.get(&it.release)).any(|new| {
            let new = &new.requirements;
            old.conflict(new).is_some()
                || !old.can_overlap && !new.can_overlap && old.volumes.is_empty()
        })
    };
    let running = leftovers.iter().filter(|(_, it)| it.scale > 0);
    let next = running.clone().filter(|(_, it)| is_in_the_way(it) || are_done && !is_called(it));
    let mut next: Vec<BundleId> = next.map(|(release, _)| *release).collect();
    let left = running.clone().count();
    if are_done && next.is_empty() && left == leftovers.len() {
        next.extend(running.map(|(release, _)| *release));
    }
    next.into_iter().for_each(|release| set_scale(slots, release, 0));
    left > 0
}
