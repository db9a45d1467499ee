//! The project controller, which executes a deployment ([`Apply`]) and rolls back the whole project
//! if a service fails.
//!
//! Each service switches to its new release, secret versions and replica count as
//! soon as its dependencies are deployed. The switch uses a rollout if an old release is serving,
//! and is immediate otherwise. Finally, services that were removed from the project are stopped. A
//! rollback follows the same steps with the previous releases and secrets.
//!
//! The new secret versions become the current ones only when the deployment has finished, so the
//! instances that it has not replaced yet keep the old values, even if they restart.
//!
//! All progress, including the replica counts, is stored in the [`Project`] part of the placement
//! record (assignment). If another node takes over the project, it resumes from that record, and
//! the previous node can no longer change anything.

use conduct_model::{
    BundleId, Digest, RequestId, Restart, RolloutPlan, SecretName, SortedMap, SortedSet, Time,
    TimeSpan, WallTime,
};

use super::interface::{Controller, Effect, Notification};
use crate::assignment::{
    ApplyFailure, ApplyId, ApplyResult, ApplyStage, AssignedInstance, BundleAssignment,
    DesiredBundle, Phase, PlannedRelease, Progress, Project, ProjectStep, Recreate, Requirements,
    RolloutFailure, RolloutRequest, RolloutResult, ServiceFailure, SlotContent, Stage, Version,
};
use crate::backoff::EARLY_EXIT_THRESHOLD;
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{
    Apply, ApplyKind, ProjectRequests, ProjectWrite, Requests, RolloutAction, ServiceChange,
};
use crate::slots::{RESEND_INTERVAL, Slots};

/// How long a service must stay ready before it counts as deployed. Without a health check, even a
/// misconfigured process is ready as soon as it starts. The delay catches most such processes,
/// because they exit within this time.
const SETTLE_DELAY: TimeSpan = TimeSpan::secs(1);
/// Maximum time to wait for a dependency to become ready when the service only requires it to have
/// started. Without this head start, the service could send its first request before the dependency
/// can handle it.
const HEAD_START_DELAY: TimeSpan = TimeSpan::secs(3);
/// Like [`HEAD_START_DELAY`], but for jobs and other processes that are never restarted. They wait
/// longer for a dependency to become ready, because they get no second attempt.
const JOB_HEAD_START_DELAY: TimeSpan = TimeSpan::secs(20);
/// How long a deployment waits for capacity before it fails.
const CAPACITY_TIMEOUT: TimeSpan = TimeSpan::secs(15);
/// A deployment fails once a service has exited shortly after startup this many times in a row.
/// This applies even if the restart policy would retry indefinitely.
const EARLY_EXITS_MAX: u32 = 3;
/// Maximum number of attempts to roll back a service. After that, the new release is kept so that
/// the service stays available.
const ROLLBACK_ATTEMPTS_MAX: u8 = 3;

/// The target release and scale of one service.
#[derive(Debug)]
struct Goal {
    service: String,
    release: BundleId,
    scale: u32,
    is_job: bool,
    /// Whether the deployment explicitly requests this service. If so, the deployment only succeeds
    /// once the service is ready.
    is_requested: bool,
    /// Whether the service is deployed from Compose files, rather than started, scaled or restored.
    is_from_files: bool,
    /// Whether the deployment sets the scale, and therefore waits for every instance.
    is_scaled: bool,
    is_stopped: bool,
    restart: u64,
    recreate: Option<Recreate>,
    plan: RolloutPlan,
    /// The canary or blue-green plan, if it applies to this deployment.
    staged_plan: Option<RolloutPlan>,
    pre_start_of: Option<String>,
}

/// The secret versions that a service should run with.
#[derive(Clone, Copy, Debug)]
struct TargetSecrets {
    fingerprint: u64,
    /// See [`PlannedRelease::secrets_release`].
    release: Option<ApplyId>,
}

/// State of the quorum read that runs before a deployment. Without the read, the project's owner
/// node could miss bundles that were loaded or scaled just before the deployment.
#[derive(Clone, Copy, Debug)]
enum QuorumRead {
    /// The quorum read is pending. It can start once a quorum has persisted the placement record
    /// version in the first field. The second field is the time of the last attempt.
    After(Version, Option<Time>),
    Done,
}

/// Readiness timers of one service. Not replicated: a new owner restarts them.
#[derive(Clone, Copy, Debug)]
struct ReadinessTimers {
    waiting_since: Time,
    started_at: Option<Time>,
    ready_since: Option<Time>,
    no_capacity_since: Option<Time>,
}

/// Tracks whether a release has recovered from a crash. It counts as recovered once it has stayed
/// ready for twice as long as the crashed instance ran.
#[derive(Clone, Copy, Debug)]
struct RecoveryCheck {
    deadline: Time,
    /// Value of the release's restart counter ([`BundleAssignment::restarts`]) at the start of this
    /// check.
    restarts: u64,
    /// How long the release must stay ready to count as recovered from a crash.
    required_uptime: TimeSpan,
    passes_at: Option<Time>,
}

#[derive(Debug, Default)]
pub(crate) struct Projects {
    requests: ProjectRequests,
    /// Client-requested rollouts that have no result yet.
    rollouts: SortedSet<RequestId>,
    /// Deployments that an operator has aborted.
    aborted: SortedSet<RequestId>,
    quorum_read: Option<(ApplyId, QuorumRead)>,
    timers: SortedMap<BundleId, ReadinessTimers>,
    recovery_checks: SortedMap<BundleId, RecoveryCheck>,
    /// Releases that started before their dependencies were ready. The value is `true` if the early
    /// start failed. Such a release is started again once its dependencies are ready.
    early_starts: SortedMap<BundleId, bool>,
    /// Services that have failed in a first deployment, in order. It has nothing to roll back to, so
    /// it starts as many of the other services as it can before it fails.
    failures: Vec<ApplyFailure>,
    /// Time since which the deployment has only been waiting for old instances to exit.
    finished_at: Option<Time>,
    /// Sequence number of the scheduling decision that moved the deployment to its current stage.
    /// The controller waits for a quorum to persist that decision before it writes the deployment's
    /// changes to the cluster state.
    last_decision: u64,
    written_at: Option<Time>,
}

impl Controller for Projects {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        if self.requests != requests.project {
            self.requests = requests.project.clone();
            self.written_at = None;
        }
        self.rollouts = requests.rollouts.keys().copied().collect();
        let commands = requests.step_commands.iter();
        let aborts = commands.filter(|(_, command)| command.action == RolloutAction::Abort);
        self.aborted = aborts.map(|(id, _)| *id).collect();
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notification<'_>) {
        if let (Notification::QuorumRead(version), Some((_, quorum_read))) =
            (notice, &mut self.quorum_read)
            && matches!(quorum_read, QuorumRead::After(own, Some(_)) if own == version)
        {
            *quorum_read = QuorumRead::Done;
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let current = slots.assignment.project.as_ref().map(|project| project.apply);
        let next = self.next_request(slots.assignment.project.as_ref());
        let Some(latest) = next.or(current) else {
            self.quorum_read = None;
            return;
        };

        if self.quorum_read.is_none_or(|(read_for, _)| next.is_some_and(|next| next != read_for)) {
            self.quorum_read = Some((latest, QuorumRead::After(slots.next_version, None)));
            slots.has_changed = true;
        }
        if !self.has_read_quorum() {
            return;
        }

        let project = slots.assignment.project.as_ref();
        let is_acceptable = |next| project.is_none_or(|project| self.can_follow(project, next));
        if next.is_some_and(is_acceptable) && self.can_start_deployment(slots) {
            self.start_deployment(slots, latest);
        }

        // Repeat until nothing changes, since progress in one service may unblock others.
        while slots.assignment.project.is_some() {
            let before = slots.assignment.project.clone();
            self.advance(slots, cluster);
            if slots.assignment.project == before {
                break;
            }
            slots.has_changed = true;
        }
    }

    fn collect_effects(
        &mut self,
        slots: &Slots,
        _: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        let is_due = |at: Option<Time>| at.is_none_or(|at| slots.now.since(at) >= RESEND_INTERVAL);
        if let Some((_, QuorumRead::After(version, tried_at))) = &mut self.quorum_read {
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
        let writes = self.pending_writes(project);
        self.written_at = (!writes.is_empty()).then_some(slots.now);
        writes.into_iter().map(Effect::Project).collect()
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let tried_at = match self.quorum_read? {
            (_, QuorumRead::After(_, tried_at)) => tried_at,
            (_, QuorumRead::Done) => self.written_at,
        };

        let deadline = self.deadline(slots);
        let timeouts = self.timers.values().flat_map(|timers| {
            let settled = timers.ready_since.map(|at| at + SETTLE_DELAY);
            let no_capacity = timers.no_capacity_since.map(|at| at + CAPACITY_TIMEOUT);
            let [head_start, for_jobs] = [HEAD_START_DELAY, JOB_HEAD_START_DELAY]
                .map(|span| Some(timers.started_at? + span));
            [Some(timers.waiting_since + deadline), settled, no_capacity, head_start, for_jobs]
        });
        let others =
            [tried_at.map(|at| at + RESEND_INTERVAL), self.finished_at.map(|at| at + deadline)];
        let checks =
            self.recovery_checks.values().flat_map(|check| [Some(check.deadline), check.passes_at]);
        slots.next_deadline(timeouts.chain(checks).chain(others).flatten())
    }
}

fn project(slots: &mut Slots) -> &mut Project {
    slots.assignment.project.as_mut().expect("a deployment has started")
}

impl Projects {
    const fn has_read_quorum(&self) -> bool {
        matches!(self.quorum_read, Some((_, QuorumRead::Done)))
    }

    /// Returns the current deployment request, or `None` if its record was lost before it reached a
    /// quorum.
    fn current_request(&self, slots: &Slots) -> Option<&Apply> {
        self.requests.applies.get(&slots.assignment.project.as_ref()?.apply)
    }

    fn deadline(&self, slots: &Slots) -> TimeSpan {
        self.current_request(slots).map_or(Apply::DEADLINE, |apply| apply.deadline)
    }

    /// Returns the first release that has been neither accepted nor rejected.
    fn next_request(&self, project: Option<&Project>) -> Option<ApplyId> {
        let mut pending = self.requests.applies.keys().copied();
        pending.find(|id| project.is_none_or(|project| !project.has_accepted(id.request)))
    }

    /// Returns whether a release may follow the current one. Two nodes can admit releases with the
    /// same number, and a release can inherit from one that has since failed or been rejected.
    fn can_follow(&self, project: &Project, id: ApplyId) -> bool {
        let is_in_progress = |base| base == project.apply && project.stage == ApplyStage::Applying;
        id.number > project.apply.number
            && self.requests.applies[&id].inherits.is_none_or(is_in_progress)
    }

    /// Returns whether a new deployment can start. The result of a finished deployment must be
    /// recorded first, and any client-requested rollout must finish.
    fn can_start_deployment(&self, slots: &Slots) -> bool {
        let last = slots.assignment.project.as_ref();
        let is_step =
            |id| last.is_some_and(|project| project.steps.iter().any(|step| step.id == id));
        let rollout = slots.assignment.rollouts.last().filter(|rollout| !is_step(rollout.id));
        (slots.assignment.is_applying() || self.current_request(slots).is_none())
            && rollout
                .is_none_or(|rollout| rollout.is_finished() && !self.rollouts.contains(&rollout.id))
    }

    /// Starts a deployment. If it supersedes an unfinished deployment, a rollback returns to the
    /// same state that the unfinished one would have rolled back to.
    fn start_deployment(&mut self, slots: &mut Slots, id: ApplyId) {
        let supersedes = slots.assignment.is_applying();
        // A project that was restored from a backup runs without having been deployed here.
        let mut running = slots.requested.values().filter(|desired| desired.scale > 0);
        let has_served = running.any(|desired| {
            desired.requirements.service().is_some() && !desired.requirements.is_one_off
        });
        let mut project =
            slots.assignment.project.take().unwrap_or(Project { has_served, ..Project::new(id) });
        let apply = &self.requests.applies[&id];
        if project.apply != id {
            project.earlier.drain(..project.earlier.len().saturating_sub(Project::EARLIER_MAX - 1));
            project.earlier.push(project.apply.request);
        }
        project.apply = id;
        project.commits_secrets = false;
        project.stop_timeouts.clone_from(&apply.stop_timeouts);
        if !supersedes {
            project.releases.retain(|release, _| slots.requested.contains_key(release));
            project.previous_replicas =
                crate::identity::with_volumes(&slots.requested, &slots.assignment);
        }

        for (release, desired) in &slots.requested {
            let is_named = desired.requirements.service().is_some_and(|service| {
                apply.services.contains_key(service) || apply.removed.contains(service)
            }) || desired.requirements.is_one_off && apply.kind.is_down();
            let is_known = project.releases.contains_key(release);
            if is_known && !supersedes || !is_known && is_named && desired.scale > 0 {
                let planned = PlannedRelease::new(desired, slots.recorded[release].request);
                project.releases.insert(*release, planned);
            }
        }

        slots.assignment.project = Some(project);
        self.set_stage(slots, ApplyStage::Applying);
    }

    fn set_stage(&mut self, slots: &mut Slots, stage: ApplyStage) {
        let project = project(slots);
        if !matches!(stage, ApplyStage::Ended(_)) {
            for planned in project.releases.values_mut() {
                planned.progress = Progress::Waiting;
                planned.failed_rollbacks = 0;
            }
        }

        project.stage = stage.clone();
        let number = project.apply.number;
        let system = slots.system.clone();
        let failed = match &stage {
            ApplyStage::RollingBack(failure)
            | ApplyStage::Ended(ApplyResult::RolledBack(failure) | ApplyResult::Failed(failure)) => {
                failure.release()
            }
            _ => None,
        };
        let rollback_to = self.current_request(slots).and_then(|apply| match apply.kind {
            ApplyKind::Rollback(to) => Some(to),
            _ => None,
        });
        let stage = Box::new(stage);
        slots.publish_project_event(failed, Decision::Apply { system, number, rollback_to, stage });

        slots.has_changed = true;
        self.last_decision = slots.next_version.sequence;
        self.finished_at = None;
        self.written_at = None;
        self.timers.clear();
        self.recovery_checks.clear();
        self.early_starts.clear();
        self.failures.clear();
    }

    /// Advances the deployment, and fails it or starts a rollback on error.
    fn advance(&mut self, slots: &mut Slots, cluster: &ClusterView) {
        let steps: Vec<_> = project(slots).active_steps().cloned().collect();
        let outcome = steps.iter().try_for_each(|step| finish_step(slots, step)).and_then(|()| {
            if slots.assignment.is_applying() {
                self.reconcile_services(slots, cluster)
            } else {
                Ok(())
            }
        });

        match (outcome, project(slots).stage.clone()) {
            (Err(ApplyFailure::Aborted), ApplyStage::Applying) => {
                self.set_stage(slots, ApplyStage::RollingBack(ApplyFailure::Aborted));
            }
            (Err(failure), ApplyStage::Applying) => {
                if project(slots).has_served
                    && self.current_request(slots).is_none_or(|apply| apply.rolls_back)
                {
                    self.set_stage(slots, ApplyStage::RollingBack(failure));
                } else {
                    self.finish_deployment(slots, ApplyResult::Failed(failure));
                }
            }
            (_, ApplyStage::Ended(_)) => self.prune_project(slots),
            _ => {}
        }
    }

    fn reconcile_services(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
    ) -> Result<(), ApplyFailure> {
        let goals = self.goals(slots)?;
        check_volume_conflicts(slots, &goals)?;

        self.abort_obsolete_steps(slots, &goals);
        for goal in &goals {
            planned_mut(slots, goal.release);
        }

        let is_pending =
            |goal: &Goal| goal.scale > 0 && progress(slots, goal.release) == Progress::Waiting;
        if goals.iter().any(is_pending)
            && !self.only_scales(slots)
            && cluster.updates_paused_until(slots.now, &slots.assignment).is_some()
        {
            return Ok(());
        }

        let mut unblocked = self.unblocked_goals(slots, cluster, &goals);
        // Start numbered replicas that are down first, because the rollouts of the other replicas
        // wait for them.
        unblocked.sort_by_key(|goal| {
            let own = &slots.requested[&goal.release].requirements;
            let mut releases =
                slots.requested.iter().filter(|(_, desired)| desired.requirements.name == own.name);
            own.spread.is_numbered && releases.any(|(id, _)| count_ready(slots, cluster, *id) > 0)
        });
        for goal in unblocked {
            let secrets = self.secrets_for(slots, goal.release);
            deploy_service(slots, cluster, goal, secrets);
        }

        let remaining = Vec::from_iter(goals.iter().filter(|goal| !self.has_goal_failed(goal)));
        let is_any = |state| remaining.iter().any(|goal| progress(slots, goal.release) == state);
        let can_start_more = is_any(Progress::Waiting)
            && (is_any(Progress::Starting) || is_any(Progress::Replacing));
        if let Some(failure) = self.failures.first().filter(|_| !can_start_more) {
            return Err(failure.clone());
        }

        let is_first = !project(slots).has_served;
        for goal in remaining {
            free_volumes_for_pre_start(slots, goal);
            let result = self.track_readiness(slots, cluster, goal);
            let can_retry = !goal.is_job
                && self.failures.is_empty()
                && self.early_starts.get(&goal.release) == Some(&false);
            match (result, &project(slots).stage) {
                (Ok(()), _) => {}
                (Err(ServiceFailure::Ended(_)), _) if can_retry => {
                    self.early_starts.insert(goal.release, true);
                    self.timers.remove(&goal.release);
                    set_scale(slots, goal.release, 0);
                    planned_mut(slots, goal.release).progress = Progress::Waiting;
                }
                (Err(cause), ApplyStage::Applying) if is_first => {
                    self.failures.push(goal.failure(cause));
                    planned_mut(slots, goal.release).progress = Progress::Starting;
                    return self.reconcile_services(slots, cluster);
                }
                (Err(cause), ApplyStage::Applying) => return Err(goal.failure(cause)),
                // The rollback has restored the scale and can do nothing more for this service.
                (Err(_), _) => planned_mut(slots, goal.release).progress = Progress::Done,
            }
        }

        let mut are_done = goals.iter().all(|goal| progress(slots, goal.release) == Progress::Done);
        for goal in goals.iter().filter(move |_| are_done) {
            are_done &=
                self.has_recovered(slots, cluster, goal).map_err(|cause| goal.failure(cause))?;
        }
        let has_leftovers = stop_removed_services(slots, &goals, are_done);
        if !are_done || has_leftovers || project(slots).active_steps().next().is_some() {
            return Ok(());
        }

        let waited = slots.now.since(*self.finished_at.get_or_insert(slots.now));
        if !is_any_stopping(slots) || waited >= self.deadline(slots) {
            let project = project(slots);
            let is_rolled_back = project
                .releases
                .values()
                .all(|planned| planned.failed_rollbacks < ROLLBACK_ATTEMPTS_MAX);
            let result = match project.stage.clone() {
                ApplyStage::RollingBack(failure) if is_rolled_back => {
                    ApplyResult::RolledBack(failure)
                }
                ApplyStage::RollingBack(failure) => ApplyResult::Failed(failure),
                _ => ApplyResult::Succeeded,
            };
            self.finish_deployment(slots, result);
        }
        Ok(())
    }

    fn only_scales(&self, slots: &Slots) -> bool {
        self.current_request(slots)
            .is_some_and(|apply| apply.kind == ApplyKind::Scale && !apply.changes_definition)
    }

    fn has_goal_failed(&self, goal: &Goal) -> bool {
        self.failures.iter().any(|failure| failure.release() == Some(goal.release))
    }

    /// Returns the waiting services whose dependencies are satisfied.
    fn unblocked_goals<'g>(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        goals: &'g [Goal],
    ) -> Vec<&'g Goal> {
        let progress = |goal: &Goal| progress(slots, goal.release);
        let is_ready = |goal: &Goal| matches!(progress(goal), Progress::Ready | Progress::Done);
        let mut waiting = goals.iter().filter(|goal| progress(goal) == Progress::Waiting);
        let mut unblocked = Vec::new();

        let needed_until_stopped = dependencies_of_stopping(slots, goals);
        let only_scales = self.only_scales(slots);

        for goal in waiting.clone() {
            let is_resized =
                only_scales && goal.is_scaled && slots.requested[&goal.release].scale > 0;
            if goal.is_stopped || is_resized {
                if !needed_until_stopped.contains(&goal.service) {
                    unblocked.push(goal);
                }
                continue;
            }

            let desired = &slots.requested[&goal.release];
            let runs_once = goal.is_job || desired.requirements.restart == Restart::Never;
            let head_start = if runs_once { JOB_HEAD_START_DELAY } else { HEAD_START_DELAY };
            let has_started = |other: &Goal| {
                let started_at =
                    self.timers.get(&other.release).and_then(|timers| timers.started_at);
                desired.starts_after.contains(&other.service)
                    && started_at.is_some_and(|at| {
                        slots.now.since(at) >= head_start
                            && !is_launching(slots, cluster, other.release)
                            || self.has_goal_failed(other)
                    })
            };
            // There is no benefit in starting early while an old release is still serving.
            let serves = |other: &DesiredBundle| {
                other.scale > 0 && other.requirements.service() == Some(&goal.service)
            };

            let needed = goals.iter().filter(|other| desired.depends_on.contains(&other.service));
            let mut unready = needed.filter(|dependency| !is_ready(dependency)).peekable();
            if unready.peek().is_none() {
                unblocked.push(goal);
            } else if !self.early_starts.contains_key(&goal.release)
                && (goal.is_job || !slots.requested.values().any(serves))
                && unready.all(has_started)
            {
                self.early_starts.insert(goal.release, false);
                unblocked.push(goal);
            }
        }

        // Releases from different deployments may form a dependency cycle.
        let is_stuck = unblocked.is_empty()
            && !is_any_stopping(slots)
            && goals.iter().all(|goal| is_ready(goal) || progress(goal) == Progress::Waiting);
        if is_stuck { waiting.next().into_iter().collect() } else { unblocked }
    }

    /// Returns the release and replica count that each service should run. This is normally the
    /// requested release. During a rollback, or if the deployment skips the service, it is the
    /// previous release.
    fn goals(&self, slots: &Slots) -> Result<Vec<Goal>, ApplyFailure> {
        let project = slots.assignment.project.as_ref().expect("a deployment has started");
        let apply = self.current_request(slots);
        let is_forward = project.stage == ApplyStage::Applying;
        let mut goals = SortedMap::new();
        let mut previous: Vec<_> =
            project.releases.iter().filter(|entry| entry.1.previous_scale > 0).collect();
        previous.sort_by_key(|(_, planned)| planned.previous_scale);
        for (&release, planned) in previous {
            let Some(service) =
                slots.requested.get(&release).and_then(|desired| desired.requirements.service())
            else {
                continue;
            };
            let named = apply.and_then(|apply| apply.services.get(service));
            let plan = named.map_or_else(RolloutPlan::default, |spec| spec.plan.clone());
            let goal = Goal {
                service: service.to_owned(),
                release,
                scale: planned.previous_scale,
                is_job: named.is_some_and(|spec| spec.is_job),
                is_requested: false,
                is_from_files: false,
                staged_plan: None,
                pre_start_of: None,
                is_scaled: false,
                is_stopped: false,
                restart: 0,
                recreate: None,
                // A release that has served before needs only a short monitoring period.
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
            if self.aborted.contains(&project.apply.request) {
                return Err(ApplyFailure::Aborted);
            }
            let is_lost = |(name, version): &(&SecretName, &RequestId)| {
                self.requests.secrets.get(*name) != Some(*version)
                    && !self.requests.kept_secrets.contains(&((*name).clone(), **version))
            };
            if let Some((name, _)) = apply.secrets.iter().find(is_lost) {
                return Err(ApplyFailure::SecretLost(name.clone()));
            }

            for (service, spec) in apply.services.iter().filter(|(_, spec)| !spec.is_kept) {
                let goal = Goal {
                    service: service.clone(),
                    release: spec.release,
                    scale: spec.scale(),
                    is_job: spec.is_job,
                    is_requested: true,
                    is_from_files: apply.kind == ApplyKind::Files,
                    staged_plan: spec
                        .policies
                        .rollout
                        .clone()
                        .filter(|_| !matches!(apply.kind, ApplyKind::Rollback(_))),
                    pre_start_of: spec.policies.pre_start_of.clone(),
                    is_scaled: spec.change == ServiceChange::Scale,
                    is_stopped: spec.is_stopped,
                    restart: spec.restart,
                    recreate: spec.recreate,
                    plan: spec.plan.clone(),
                };
                if !slots.requested.contains_key(&spec.release) {
                    return Err(goal.failure(ServiceFailure::Rollout(RolloutFailure::Unloaded)));
                }
                goals.insert(service, goal);
            }
        }

        Ok(goals.into_values().collect())
    }

    /// Tracks the readiness of a release that was started without a rollout.
    fn track_readiness(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
        goal: &Goal,
    ) -> Result<(), ServiceFailure> {
        let release = goal.release;
        let now = slots.now;
        if !matches!(progress(slots, release), Progress::Starting | Progress::Ready) {
            self.timers.remove(&release);
            return Ok(());
        }

        let desired = &slots.requested[&release];
        let deadline = self.deadline(slots);
        let assigned = slots.assignment.bundles.get(&release);
        if let Some(assigned) = assigned.filter(|entry| has_failed(entry, desired)) {
            return Err(last_failure(assigned));
        }

        let ready = if goal.is_job { 0 } else { count_ready(slots, cluster, release) };
        let scale = slots.assignment.scale(release, desired.scale, desired.request);
        let is_ready = ready + count_completed(slots, release) >= scale;
        let is_over_quota = slots
            .assignment
            .quota
            .as_ref()
            .is_some_and(|quota| quota.waiting.contains_key(&release));
        let lacks_capacity = (is_over_quota || assigned.is_some_and(|entry| entry.missing > 0))
            && !is_any_stopping(slots);
        let is_started = |instance: &AssignedInstance| {
            matches!(instance.phase, Phase::HoldsGate | Phase::Running)
        };
        let has_started = assigned.is_some_and(|entry| entry.instances().any(is_started));

        let new = ReadinessTimers {
            waiting_since: now,
            started_at: None,
            ready_since: None,
            no_capacity_since: None,
        };
        let timers = self.timers.entry(release).or_insert(new);
        timers.started_at = timers.started_at.or(has_started.then_some(now));
        timers.ready_since = timers.ready_since.or(Some(now)).filter(|_| is_ready);
        timers.no_capacity_since =
            timers.no_capacity_since.or(Some(now)).filter(|_| lacks_capacity);

        let has_elapsed = |since: Option<Time>, span| since.is_some_and(|at| now.since(at) >= span);
        if is_ready {
            let is_settled = ready == 0 || has_elapsed(timers.ready_since, SETTLE_DELAY);
            planned_mut(slots, release).progress =
                if is_settled { Progress::Done } else { Progress::Ready };
        } else if has_elapsed(timers.no_capacity_since, CAPACITY_TIMEOUT) {
            return Err(placement_failure(slots, cluster, release));
        } else if has_elapsed(Some(timers.waiting_since), deadline) {
            return Err(ServiceFailure::Rollout(RolloutFailure::Deadline));
        }
        Ok(())
    }

    /// Returns whether an updated service has recovered from any crashes since it was deployed. A
    /// service may crash simply because another service that it needs has not been deployed yet, so
    /// this is checked only at the end of the deployment.
    fn has_recovered(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        goal: &Goal,
    ) -> Result<bool, ServiceFailure> {
        let release = goal.release;
        let now = slots.now;
        let deadline = self.deadline(slots);
        let project = slots
            .assignment
            .project
            .as_ref()
            .filter(|project| project.stage == ApplyStage::Applying);
        let is_changed = |planned: &PlannedRelease| {
            planned.is_restarted || goal.is_requested && planned.previous_scale == 0
        };
        let needs_check = !goal.is_job
            && goal.scale > 0
            && project.and_then(|project| project.releases.get(&release)).is_some_and(is_changed);
        let Some(assigned) = slots.assignment.bundles.get(&release).filter(|_| needs_check) else {
            return Ok(true);
        };

        let desired = &slots.requested[&release];
        if assigned.has_given_up
            || desired.requirements.restart == Restart::Never && has_failed(assigned, desired)
        {
            return Err(last_failure(assigned));
        }
        let mut crashed = assigned.slots.values().filter(|slot| slot.early_exits > 0).peekable();
        if crashed.peek().is_none()
            && assigned.failed_starts == 0
            && !self.recovery_checks.contains_key(&release)
        {
            return Ok(true);
        }

        let check = self.recovery_checks.entry(release).or_insert(RecoveryCheck {
            deadline: now + deadline,
            restarts: assigned.restarts,
            required_uptime: SETTLE_DELAY,
            passes_at: None,
        });
        let uptime = assigned
            .last_failure
            .as_ref()
            .map(|failure| failure.duration)
            .filter(|duration| *duration < EARLY_EXIT_THRESHOLD);
        check.required_uptime =
            check.required_uptime.max(uptime.unwrap_or(TimeSpan::ZERO).times(2));
        let is_ready = assigned.failed_starts == 0
            && crashed
                .all(|slot| slot.assigned().is_some_and(|instance| cluster.is_ready(instance)));
        check.passes_at =
            check.passes_at.or(Some(now + check.required_uptime)).filter(|_| is_ready);

        let is_expired = now >= check.deadline;
        if is_expired && !is_ready
            || assigned.restarts > check.restarts && has_failed(assigned, desired)
        {
            return Err(last_failure(assigned));
        }
        Ok(is_expired || check.passes_at.is_some_and(|at| now >= at))
    }

    /// Finishes the deployment, and scales the completed jobs that it replaced to zero. If they
    /// were scaled down earlier, a rollback would scale them up again and so rerun them.
    fn finish_deployment(&mut self, slots: &mut Slots, result: ApplyResult) {
        let goals = self.goals(slots).unwrap_or_default();
        let is_consistent = !matches!(result, ApplyResult::Failed(_));
        let releases: Vec<BundleId> = project(slots).releases.keys().copied().collect();

        for release in releases {
            let Some(desired) = slots.requested.get(&release).filter(|desired| desired.scale > 0)
            else {
                continue;
            };
            let goal =
                goals.iter().find(|goal| desired.requirements.service() == Some(&goal.service));
            let is_replaced = goal.map_or(is_consistent, |goal| {
                goal.release != release && progress(slots, goal.release) != Progress::Waiting
            });
            if is_replaced && has_completed(slots, release) {
                set_scale(slots, release, 0);
            }
        }

        if let Some(apply) =
            self.current_request(slots).filter(|_| result == ApplyResult::Succeeded)
        {
            project(slots).has_served |= (apply.changes_definition
                || apply.kind == ApplyKind::Start)
                && goals.iter().any(|goal| !goal.is_stopped);
            project(slots).has_served &= !apply.services.is_empty();
            slots.retain_replicas(|name| {
                apply.services.get(name).is_some_and(|spec| spec.replicas > 0)
            });
        }
        project(slots).previous_replicas.clear();
        project(slots).commits_secrets = project(slots).stage == ApplyStage::Applying;
        self.set_stage(slots, ApplyStage::Ended(result));
    }

    /// Removes the replica counts left by earlier deployments once they no longer apply. If the
    /// project then has neither replica counts nor deployment history, removes its deployment state
    /// entirely.
    fn prune_project(&self, slots: &mut Slots) {
        let Slots { assignment, recorded, .. } = slots;
        let Some(project) =
            assignment.project.as_mut().filter(|project| project.active_steps().next().is_none())
        else {
            return;
        };

        if !self.requests.applies.contains_key(&project.apply) {
            project.releases.values_mut().for_each(|planned| planned.secrets_release = None);
        }
        project.releases.retain(|release, planned| {
            recorded.get(release).is_some_and(|desired| {
                planned.overrides_record(desired.request)
                    && (planned.scale > 0 || desired.scale > 0)
            })
        });
        if project.releases.is_empty() && !self.requests.has_history {
            assignment.project = None;
        }
    }

    fn secrets_for(&self, slots: &Slots, release: BundleId) -> TargetSecrets {
        let desired = &slots.requested[&release];
        let forward = slots
            .assignment
            .project
            .as_ref()
            .filter(|project| project.stage == ApplyStage::Applying);
        let apply = forward.and(self.current_request(slots));
        let fingerprint = desired.secrets_fingerprint(apply.map(|apply| &apply.secrets));
        let is_current = fingerprint == desired.secrets_fingerprint(None);
        TargetSecrets {
            fingerprint,
            release: forward.filter(|_| !is_current).map(|project| project.apply),
        }
    }

    /// Aborts the rollouts that lead to a release or to secret versions that are no longer wanted,
    /// because their deployment was superseded or is rolling back.
    fn abort_obsolete_steps(&self, slots: &mut Slots, goals: &[Goal]) {
        let mut targets: SortedSet<_> =
            project(slots).active_steps().map(|step| step.request.new).collect();
        targets
            .retain(|release| goals.iter().any(|goal| goal.release == *release && goal.scale > 0));
        targets.retain(|release| {
            let wanted = self.secrets_for(slots, *release).fingerprint;
            let planned = planned_mut(slots, *release);
            planned.progress == Progress::Replacing || planned.secrets == wanted
        });
        for step in project(slots).steps.iter_mut().filter(|step| step.result.is_none()) {
            step.is_aborted |= !targets.contains(&step.request.new);
        }
    }

    /// Returns the writes that make a finished deployment's secret versions the current ones. They
    /// precede its result, so a node that sees the result also has them.
    fn secret_writes(&self, project: &Project) -> Vec<ProjectWrite> {
        let apply = self.requests.applies.get(&project.apply).filter(|_| project.commits_secrets);
        let secrets = apply.into_iter().flat_map(|apply| &apply.secrets);
        let changed =
            secrets.filter(|(name, version)| self.requests.secrets.get(*name) != Some(*version));
        changed.map(|(name, version)| ProjectWrite::Secret(name.clone(), *version)).collect()
    }

    fn pending_writes(&self, project: &Project) -> Vec<ProjectWrite> {
        let mut writes = self.secret_writes(project);
        for id in self.requests.applies.keys() {
            let result = match &project.stage {
                _ if project.earlier.contains(&id.request) => ApplyResult::Superseded,
                ApplyStage::Ended(result) if *id == project.apply => result.clone(),
                _ => continue,
            };
            writes.push(ProjectWrite::Result(id.request, result));
        }

        // The quorum read for a release proves that no other owner has accepted it.
        if let Some((id, QuorumRead::Done)) = self.quorum_read
            && self.next_request(Some(project)) == Some(id)
            && !self.can_follow(project, id)
        {
            writes.push(ProjectWrite::Reject(id.request));
        }

        if self.requests.needs_pruning && self.requests.applies.is_empty() {
            writes.push(ProjectWrite::Prune);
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

/// Returns a mutable reference to a loaded release's deployment state, creating the entry if
/// needed.
fn planned_mut(slots: &mut Slots, release: BundleId) -> &mut PlannedRelease {
    let new = PlannedRelease::new(&slots.requested[&release], slots.recorded[&release].request);
    project(slots).releases.entry(release).or_insert(new)
}

fn progress(slots: &Slots, release: BundleId) -> Progress {
    let planned =
        slots.assignment.project.as_ref().and_then(|project| project.releases.get(&release));
    planned.map_or(Progress::Waiting, |planned| planned.progress)
}

/// Generates an ID that is unique among the project's changes.
fn next_id(slots: &mut Slots) -> RequestId {
    let project = project(slots);
    project.changes = project.changes.wrapping_add(1);
    let text = format!("{} {}", project.apply.request, project.changes);
    let digest = Digest::of(text.as_bytes());
    RequestId::from_u128(u128::from_be_bytes(*digest.as_bytes().first_chunk().expect("32 bytes")))
}

/// Sets a release's replica count. As with manual scaling, this resets the restart backoff and
/// reruns completed instances.
fn set_scale(slots: &mut Slots, release: BundleId, scale: u32) {
    let Some(based_on) = slots.recorded.get(&release).map(|desired| desired.request) else {
        return;
    };
    let request = next_id(slots).as_u128() as u64;
    let planned = planned_mut(slots, release);
    planned.scale = scale;
    planned.based_on = based_on;
    planned.request = request;
    slots.set_desired(slots.recorded.clone());
}

fn count_ready(slots: &Slots, cluster: &ClusterView, release: BundleId) -> u32 {
    let instances =
        slots.assignment.bundles.get(&release).into_iter().flat_map(BundleAssignment::instances);
    instances.filter(|instance| cluster.is_ready(instance)).count() as u32
}

/// Returns whether a release has instances, but none of them has a process yet.
fn is_launching(slots: &Slots, cluster: &ClusterView, release: BundleId) -> bool {
    let has_process = |assigned: &AssignedInstance| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        reported.is_some_and(|instance| instance.address.is_some())
    };
    let entry = slots.assignment.bundles.get(&release);
    entry.is_some_and(|entry| {
        entry.instances().next().is_some() && !entry.instances().any(has_process)
    })
}

fn count_completed(slots: &Slots, release: BundleId) -> u32 {
    let all =
        slots.assignment.bundles.get(&release).into_iter().flat_map(|entry| entry.slots.values());
    all.filter(|slot| slot.content == SlotContent::Completed).count() as u32
}

fn has_completed(slots: &Slots, release: BundleId) -> bool {
    slots
        .requested
        .get(&release)
        .is_some_and(|desired| count_completed(slots, release) >= desired.scale)
}

fn has_failed(assigned: &BundleAssignment, desired: &DesiredBundle) -> bool {
    let has_ended = assigned.slots.values().any(|slot| slot.content == SlotContent::Completed);
    assigned.is_crash_loop()
        || assigned.has_given_up
        || assigned.slots.values().any(|slot| slot.early_exits >= EARLY_EXITS_MAX)
        || desired.requirements.restart == Restart::Never
            && has_ended
            && assigned.last_failure.is_some()
}

/// Returns why no node can run the missing instances of `release`.
fn placement_failure(slots: &Slots, cluster: &ClusterView, release: BundleId) -> ServiceFailure {
    let lost = slots.requested[&release].requirements.volumes.iter().find_map(|volume| {
        let node = slots.assignment.volumes.get(&volume.name)?.current.as_ref()?.node;
        cluster
            .is_gone(&node)
            .then(|| ServiceFailure::VolumeNodeDown { volume: volume.name.clone(), node })
    });
    let used = slots.assignment.instances().find_map(|(id, _)| {
        let job = &slots.requested.get(&id.bundle)?.requirements;
        job.conflicting_volume(&slots.requested[&release].requirements).filter(|_| job.is_one_off)
    });
    lost.or(used.cloned().map(ServiceFailure::VolumeUsedByJob))
        .unwrap_or(ServiceFailure::NoCapacity)
}

fn last_failure(assigned: &BundleAssignment) -> ServiceFailure {
    let failure = assigned.last_failure.clone();
    failure.map_or(ServiceFailure::Rollout(RolloutFailure::Deadline), ServiceFailure::Ended)
}

/// Selects the secret versions for the instances of `release` that start from now on.
fn switch_secrets(slots: &mut Slots, release: BundleId, secrets: TargetSecrets) {
    let planned = planned_mut(slots, release);
    let has_changed = planned.secrets != secrets.fingerprint;
    planned.secrets = secrets.fingerprint;
    planned.secrets_release = secrets.release;
    // The other values may have caused the failures.
    if has_changed
        && slots.assignment.bundles.get(&release).is_some_and(|entry| entry.failed_starts > 0)
    {
        slots.reset_backoff(release);
    }
}

/// Returns the direct and indirect dependencies of the services that still have to stop.
fn dependencies_of_stopping<'s>(slots: &'s Slots, goals: &[Goal]) -> SortedSet<&'s String> {
    let has_instances = |goal: &&Goal| {
        let assigned = slots.assignment.bundles.get(&goal.release);
        assigned.is_some_and(|entry| entry.instances().next().is_some())
    };
    let mut pending: Vec<&Goal> =
        goals.iter().filter(|goal| goal.is_stopped).filter(has_instances).collect();
    let mut needed = SortedSet::new();
    while let Some(goal) = pending.pop() {
        for name in slots.requested[&goal.release].depends_on.iter() {
            if needed.insert(name) {
                pending.extend(goals.iter().find(|other| other.service == *name));
            }
        }
    }
    needed
}

/// Returns whether any of the project's instances are stopping or about to be stopped.
fn is_any_stopping(slots: &Slots) -> bool {
    let releases = slots.assignment.project.iter().flat_map(|project| project.releases.keys());
    releases.chain(slots.assignment.active_runs().map(|run| &run.job)).any(|release| {
        let Some(assigned) = slots.assignment.bundles.get(release) else { return false };
        let scale = slots.requested.get(release);
        let scale = scale
            .map_or(0, |desired| slots.assignment.scale(*release, desired.scale, desired.request));
        let is_rolling = slots.assignment.active_rollouts().any(|rollout| rollout.new == *release);
        let counted =
            assigned.instances().filter(|instance| instance.counts_toward_scale()).count();
        assigned.instances().any(AssignedInstance::is_stopping)
            || !is_rolling && counted > scale as usize
    })
}

/// Fails a deployment up front if one of its services would wait forever for a volume. For example,
/// a renamed service cannot get its volume while the service with the old name keeps using it.
fn check_volume_conflicts(slots: &Slots, goals: &[Goal]) -> Result<(), ApplyFailure> {
    let is_running = |goal: &&Goal| {
        let assigned = slots.assignment.bundles.get(&goal.release);
        assigned.is_some_and(|bundle| bundle.instances().any(|instance| !instance.is_stopping()))
    };

    for kept in goals.iter().filter(|goal| !goal.is_requested && !goal.is_job).filter(is_running) {
        let running = &slots.requested[&kept.release].requirements;
        for goal in goals.iter().filter(|goal| goal.is_requested) {
            if let Some(volume) =
                slots.requested[&goal.release].requirements.conflicting_volume(running)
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

/// Returns whether a rollout in progress must finish before a service can be deployed.
fn must_wait_for_step(slots: &Slots, service: &Requirements, needs_rollout: bool) -> bool {
    let steps = || slots.assignment.project.iter().flat_map(Project::active_steps);
    // Services that are kept on different nodes back each other up, like the members of a database
    // cluster, so only one of them is replaced at a time.
    let is_peer = |step: &ProjectStep| {
        let other = slots.requested.get(&step.request.new);
        other.is_some_and(|other| other.requirements.has_anti_affinity_with(service))
    };
    steps().any(|step| step.request.service == *service.name)
        || needs_rollout && (steps().count() >= Project::ACTIVE_STEPS_MAX || steps().any(is_peer))
}

/// Starts deploying one service, unless it must wait for another one.
fn deploy_service(slots: &mut Slots, cluster: &ClusterView, goal: &Goal, secrets: TargetSecrets) {
    let release = goal.release;
    let desired = slots.requested[&goal.release].clone();
    let others = slots.requested.iter().filter(|(id, other)| {
        **id != release && other.scale > 0 && other.requirements.service() == Some(&goal.service)
    });
    let others: Vec<BundleId> = others.map(|(id, _)| *id).collect();
    let ready = |release: &BundleId| count_ready(slots, cluster, *release);
    let may_roll = goal.scale > 0 && !goal.is_job;
    let old = others.iter().copied().max_by_key(ready).filter(|other| may_roll && ready(other) > 0);
    let is_serving = ready(&release) > 0;
    let needs_restart = may_roll
        && is_serving
        && desired.requirements.restart != Restart::Never
        && planned_mut(slots, release).secrets != secrets.fingerprint;
    let is_restart_due = goal.restart > planned_mut(slots, release).restart;
    let assigned = slots.assignment.bundles.get(&release);
    let is_running = is_serving
        || assigned.is_some_and(|entry| {
            entry.instances().any(AssignedInstance::counts_toward_scale)
                && !has_failed(entry, &desired)
        });
    let needs_restart = needs_restart || is_restart_due && may_roll && is_running;
    let to_replace = old.or(needs_restart.then_some(release));

    if must_wait_for_step(slots, &desired.requirements, to_replace.is_some()) {
        return;
    }

    // Replacing one of three replicas while another is missing would cost the group its majority.
    let spread = &desired.requirements.spread;
    let is_awaited = |(id, other): (&BundleId, &DesiredBundle)| {
        other.requirements.name != desired.requirements.name
            && other.requirements.spread.group == spread.group
            && progress(slots, *id) == Progress::Starting
    };
    if to_replace.is_some() && spread.is_numbered && slots.requested.iter().any(is_awaited) {
        return;
    }

    for other in others {
        if Some(other) != old && !has_completed(slots, other) {
            set_scale(slots, other, 0);
        }
    }

    let has_scale = if desired.requirements.spread.is_global {
        desired.scale.min(1) == goal.scale.min(1)
    } else {
        desired.scale == goal.scale
    };
    let is_failing = slots.assignment.bundles.get(&release).is_some_and(|entry| {
        has_failed(entry, &desired)
            && (!is_serving || entry.has_given_up || desired.requirements.restart == Restart::Never)
    });
    let may_run_once = goal.is_from_files || count_completed(slots, release) > 0;
    let needs_scaling = old.is_none()
        && (!has_scale || is_failing && goal.is_requested || is_restart_due && !needs_restart);
    if needs_scaling {
        set_scale(slots, release, goal.scale);
    }

    let now = slots.now;
    slots.first_runs.retain(|id, until| now < *until && (*id != release || to_replace.is_none()));
    if needs_scaling && may_run_once && !is_serving {
        slots.first_runs.insert(release, now + Apply::DEADLINE);
    }

    switch_secrets(slots, release, secrets);
    let progress = match to_replace {
        Some(old) => {
            let is_in_place = old == release && is_restart_due && goal.recreate.is_none();
            start_step(slots, goal, old, is_in_place);
            Progress::Replacing
        }
        // A deployment does not wait for the runs of a cron job.
        None if goal.scale == 0 => Progress::Done,
        None if needs_scaling || goal.is_scaled => Progress::Starting,
        // An unchanged service does not need all its instances to be ready, since a node may be
        // down.
        None if !goal.is_requested || is_serving && !goal.is_job => Progress::Done,
        None => Progress::Starting,
    };

    let planned = planned_mut(slots, release);
    planned.progress = progress;
    planned.is_restarted |= needs_restart;
    planned.restart = goal.restart;
    planned.recreate = goal.recreate;
}

/// Stops a service whose `pre_start` step needs a volume that allows only one writer. The service
/// starts again after its steps, or in the rollback.
fn free_volumes_for_pre_start(slots: &mut Slots, step: &Goal) {
    let Some(service) = step.pre_start_of.as_deref() else { return };
    if progress(slots, step.release) != Progress::Starting || has_completed(slots, step.release) {
        return;
    }

    let needs = &slots.requested[&step.release].requirements;
    let holders = slots.requested.iter().filter(|(_, other)| {
        other.scale > 0
            && other.requirements.service() == Some(service)
            && needs.conflicting_volume(&other.requirements).is_some()
    });
    for release in Vec::from_iter(holders.map(|(release, _)| *release)) {
        set_scale(slots, release, 0);
    }
}

/// Asks the rollout controller to replace the release `old` with the target release. For a restart,
/// both are the same release. A restart in place stops each container, and then starts it again.
fn start_step(slots: &mut Slots, goal: &Goal, old: BundleId, is_in_place: bool) {
    let before = &slots.requested[&old];
    let new = &slots.requested[&goal.release];
    let mut plan = goal.plan.clone();
    if is_in_place || !(before.requirements.can_overlap && new.requirements.can_overlap) {
        plan.max_unavailable = plan.max_surge.max(plan.max_unavailable);
        plan.max_surge = 0;
    } else if let Some(staged) = goal.staged_plan.clone().filter(|_| old != goal.release) {
        let RolloutPlan { strategy, pause_after, monitor, .. } = staged;
        plan = RolloutPlan {
            strategy,
            pause_after,
            monitor,
            max_surge: plan.max_surge.max(1),
            ..plan
        };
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
        at: WallTime::default(),
        is_step: true,
    };

    let id = next_id(slots);
    let apply = project(slots).apply;
    let steps = &mut project(slots).steps;
    let finished = steps.iter().filter(|step| step.result.is_some()).count();
    let surplus = finished.saturating_sub(Project::FINISHED_STEPS_MAX);
    steps.extract_if(.., |step| step.result.is_some()).take(surplus).for_each(drop);
    steps.push(ProjectStep {
        id,
        apply,
        request,
        scale: goal.scale,
        is_aborted: false,
        result: None,
    });
}

/// Applies the result of a rollout step, if it has finished.
fn finish_step(slots: &mut Slots, step: &ProjectStep) -> Result<(), ApplyFailure> {
    let rollout = slots.assignment.rollout(step.id);
    let Some(Stage::Ended(result)) = rollout.map(|rollout| rollout.stage.clone()) else {
        return Ok(());
    };

    let old = step.request.old.filter(|old| *old != step.request.new);
    let new = step.request.new;
    let stored = project(slots).steps.iter_mut().find(|stored| stored.id == step.id);
    stored.expect("the step belongs to the project").result = Some(result.clone());
    let Some(desired) = slots.requested.get(&new).cloned() else { return Ok(()) };
    if let (RolloutResult::Succeeded, Some(old)) = (&result, old) {
        let request = slots.requested.get(&old).map(|desired| desired.request);
        let autoscaled = request.and_then(|request| slots.assignment.autoscaled(old, request));
        set_scale(slots, old, 0);
        set_scale(slots, new, step.scale);
        slots.bundle_mut(new).autoscaled = autoscaled;
    }

    let is_forward = project(slots).stage == ApplyStage::Applying;
    let planned = planned_mut(slots, new);
    if result != RolloutResult::Succeeded {
        planned.restart = 0;
    }
    match result {
        RolloutResult::RolledBack(failure) if planned.progress == Progress::Replacing => {
            // Any instance may have picked up the secrets of the failed attempt.
            planned.progress = Progress::Waiting;
            planned.secrets = 0;
            if is_forward && !step.is_aborted {
                let name = desired.requirements.service().unwrap_or_default().to_owned();
                let cause = Box::new(ServiceFailure::Rollout(failure));
                return Err(ApplyFailure::Service { name, release: new, cause });
            }
            planned.failed_rollbacks += u8::from(!step.is_aborted);
            if planned.failed_rollbacks >= ROLLBACK_ATTEMPTS_MAX {
                planned.progress = Progress::Done;
            }
        }
        _ if planned.progress == Progress::Replacing => planned.progress = Progress::Done,
        // The step belongs to an earlier deployment, or started before this one began to roll back.
        _ => {}
    }
    Ok(())
}

/// Stops the services that were removed from the project, in reverse dependency order. Returns
/// whether any remain.
///
/// Old releases of other services may still call a removed service, so it keeps running until they
/// are updated (`are_done`). It stops earlier only if another service needs its volume or port.
fn stop_removed_services(slots: &mut Slots, goals: &[Goal], are_done: bool) -> bool {
    let releases = slots.assignment.project.iter().flat_map(|project| project.releases.keys());
    let runs = |release| {
        slots
            .assignment
            .bundles
            .get(release)
            .is_some_and(|entry| entry.instances().next().is_some())
    };
    let leftovers: Vec<(BundleId, &DesiredBundle)> = releases
        .filter_map(|release| Some((release, slots.requested.get(release)?)))
        .filter(|(_, desired)| {
            !goals.iter().any(|goal| desired.requirements.service() == Some(&goal.service))
        })
        .filter(|(release, _)| runs(*release) || !has_completed(slots, **release))
        .map(|(release, desired)| (*release, desired))
        .collect();

    let has_dependents = |desired: &DesiredBundle| {
        let name = desired.requirements.service().unwrap_or_default();
        leftovers
            .iter()
            .any(|(_, other)| other.depends_on.iter().any(|dependency| dependency == name))
    };
    let has_conflict = |DesiredBundle { requirements: old, .. }: &DesiredBundle| {
        goals.iter().filter_map(|goal| slots.requested.get(&goal.release)).any(|new| {
            let new = &new.requirements;
            old.conflicting_volume(new).is_some()
                || !old.can_overlap && !new.can_overlap && old.volumes.is_empty()
        })
    };

    let running = leftovers.iter().filter(|(_, desired)| desired.scale > 0);
    let next = running
        .clone()
        .filter(|(_, desired)| has_conflict(desired) || are_done && !has_dependents(desired));
    let mut next: Vec<BundleId> = next.map(|(release, _)| *release).collect();
    let remaining = running.clone().count();
    if are_done && next.is_empty() && remaining == leftovers.len() {
        next.extend(running.map(|(release, _)| *release));
    }

    next.into_iter().for_each(|release| set_scale(slots, release, 0));
    remaining > 0
}
