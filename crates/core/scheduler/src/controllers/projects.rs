//! The project controller, which executes a deployment ([`Release`]) and rolls back the whole
//! project if a service fails.
//!
//! Each service switches to its new spec, secret versions and replica count as soon as its
//! dependencies are deployed. The switch uses a rollout if an old spec is serving, and is immediate
//! otherwise. Finally, services that were removed from the project are stopped. A rollback follows
//! the same steps with the previous specs and secrets.
//!
//! A job that has started runs to completion. A later deployment or a rollback waits for it, unless the
//! job times out, or the user aborts the release or stops the job. Likewise, a rollback stops a new
//! database only once it has initialized its volume.
//!
//! A release that may migrate data waits for a snapshot first. A rollback with data restores the volumes
//! first, and stops all services for the switch, so that no version sees the data of another.
//!
//! The new secret versions become the current ones only when the deployment has finished, so the
//! instances that it has not replaced yet keep the old values, even if they restart.
//!
//! All progress is stored in the [`Deployment`] part of the
//! assignment. If another node takes over the project, it resumes from there, and the previous node
//! can no longer change anything.

use conduct_model::{
    DeployedService, Digest, ReplicaCount, RequestId, RolloutPlan, SecretName, ServiceChange,
    SortedMap, SortedSet, SpecId, TargetService, Time, TimeSpan, VolumeId, WallTime, plan,
};

use super::interface::{Controller, Effect, Notification};
use crate::assignment::{
    AssignedInstance, DataRestore, Deployment, DeploymentFailure, DeploymentResult,
    DeploymentStage, DeploymentStep, DesiredSpec, Phase, PlannedSpec, Progress, Recreate,
    ReleaseId, Requirements, RestoreStage, RolloutFailure, RolloutRequest, RolloutResult,
    ServiceFailure, SlotContent, SpecAssignment, Stage, StartedJob, Version,
};
use crate::backoff::EARLY_EXIT_THRESHOLD;
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{
    ProjectRequests, ProjectWrite, Release, ReleaseKind, Requests, RolloutAction, SnapshotState,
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
/// Maximum number of attempts to roll back a service. After that, the new spec is kept so that the
/// service stays available.
const ROLLBACK_ATTEMPTS_MAX: u8 = 3;

/// The target spec and scale of one service.
#[derive(Debug)]
struct Goal {
    service: String,
    spec: SpecId,
    scale: u32,
    is_job: bool,
    /// Whether the deployment explicitly requests this service. If so, the deployment only succeeds
    /// once the service is ready.
    is_requested: bool,
    /// Whether the service is deployed from Compose files, rather than started, scaled or restored.
    is_from_files: bool,
    /// Whether the deployment sets the scale, and therefore waits for every instance.
    sets_scale: bool,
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
    /// See [`PlannedSpec::secrets_release`].
    release: Option<ReleaseId>,
}

/// State of the quorum read with which a new owner starts. Without it, the owner could miss releases,
/// results and specs.
#[derive(Clone, Copy, Debug)]
enum QuorumRead {
    /// The quorum read is pending. It can start once a quorum has persisted the assignment version
    /// in the first field. The second field is the time of the last attempt.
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

/// Tracks whether a spec has recovered from a crash. It counts as recovered once it has stayed
/// ready for twice as long as the crashed instance ran.
#[derive(Clone, Copy, Debug)]
struct RecoveryCheck {
    deadline: Time,
    /// Value of the spec's restart counter ([`SpecAssignment::restarts`]) at the start of this
    /// check.
    restarts: u64,
    /// How long the spec must stay ready to count as recovered from a crash.
    required_uptime: TimeSpan,
    passes_at: Option<Time>,
}

#[derive(Debug, Default)]
pub(crate) struct Projects {
    requests: ProjectRequests,
    /// The release to start as soon as it appears in `requests`.
    next: Option<ReleaseId>,
    /// Releases that an earlier owner stored without getting a quorum for them.
    orphans: SortedSet<ReleaseId>,
    /// Deployments that an operator has aborted.
    aborted: SortedSet<RequestId>,
    quorum_read: Option<QuorumRead>,
    /// When each running job times out. Not replicated: a new owner restarts the timeout.
    job_deadlines: SortedMap<SpecId, Time>,
    timers: SortedMap<SpecId, ReadinessTimers>,
    recovery_checks: SortedMap<SpecId, RecoveryCheck>,
    /// Specs that started before their dependencies were ready. The value is `true` if the early
    /// start failed. Such a spec is started again once its dependencies are ready.
    early_starts: SortedMap<SpecId, bool>,
    /// Services that have failed in a first deployment, in order. It has nothing to roll back to, so
    /// it starts as many of the other services as it can before it fails.
    failures: Vec<DeploymentFailure>,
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
        let commands = requests.step_commands.iter();
        let aborts = commands.filter(|(_, command)| command.action == RolloutAction::Abort);
        self.aborted = aborts.map(|(id, _)| *id).collect();
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notification<'_>) {
        match (*notice, self.quorum_read) {
            (Notification::Release(id), _) => self.next = Some(id),
            (Notification::QuorumRead(version), Some(QuorumRead::After(own, Some(_))))
                if own == version =>
            {
                self.quorum_read = Some(QuorumRead::Done);
            }
            _ => {}
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        if self.quorum_read.is_none()
            && (self.requests.has_history
                || slots.assignment.deployment.is_some()
                || slots.desired.values().any(|desired| desired.requirements.service().is_some()))
        {
            self.quorum_read = Some(QuorumRead::After(slots.next_version, None));
            slots.has_changed = true;
        }
        if !self.has_read_quorum() {
            return;
        }

        if let Some(id) = self.next.take_if(|id| self.requests.releases.contains_key(id)) {
            self.start_deployment(slots, id);
        }
        self.find_orphans(slots);
        self.job_deadlines = (slots.assignment.running_jobs())
            .map(|(spec, job)| {
                (spec, self.job_deadlines.get(&spec).copied().unwrap_or(slots.now + job.timeout))
            })
            .collect();

        // Repeat until nothing changes, since progress in one service may unblock others.
        while slots.assignment.deployment.is_some() {
            let before = slots.assignment.deployment.clone();
            self.advance(slots, cluster);
            if slots.assignment.deployment == before {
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
        if let Some(QuorumRead::After(version, tried_at)) = &mut self.quorum_read {
            if *version > confirmed || !is_due(*tried_at) {
                return Vec::new();
            }
            *tried_at = Some(slots.now);
            return vec![Effect::ReadQuorum(*version)];
        }

        if self.last_decision > confirmed.sequence || !is_due(self.written_at) {
            return Vec::new();
        }
        let writes = self.pending_writes(slots.assignment.deployment.as_ref());
        self.written_at = (!writes.is_empty()).then_some(slots.now);
        writes.into_iter().map(Effect::Project).collect()
    }

    fn delays_release(&self, slots: &Slots) -> bool {
        let is_in_progress = |id: &ReleaseId| {
            let deployment = slots.assignment.deployment.as_ref();
            slots.assignment.is_applying() && deployment.is_some_and(|state| state.release == *id)
        };
        !self.has_read_quorum() || !self.requests.releases.keys().all(is_in_progress)
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let tried_at = match self.quorum_read? {
            QuorumRead::After(_, tried_at) => tried_at,
            QuorumRead::Done => self.written_at,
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
        let jobs = self.job_deadlines.values().copied();
        slots.next_deadline(timeouts.chain(checks).chain(others).flatten().chain(jobs))
    }
}

fn deployment_mut(slots: &mut Slots) -> &mut Deployment {
    slots.assignment.deployment.as_mut().expect("a deployment has started")
}

impl Projects {
    const fn has_read_quorum(&self) -> bool {
        matches!(self.quorum_read, Some(QuorumRead::Done))
    }

    /// Returns the current deployment request, or `None` if its record was lost before it reached a
    /// quorum.
    fn current_request(&self, slots: &Slots) -> Option<&Release> {
        self.requests.releases.get(&slots.assignment.deployment.as_ref()?.release)
    }

    fn deadline(&self, slots: &Slots) -> TimeSpan {
        self.current_request(slots).map_or(Release::DEADLINE, |release| release.deadline)
    }

    /// Finds the releases that the assignment does not know. They are deleted only after another
    /// quorum has confirmed this owner, which proves that no later owner has written them.
    fn find_orphans(&mut self, slots: &mut Slots) {
        let deployment = slots.assignment.deployment.as_ref();
        let orphans = self.requests.releases.keys().copied().filter(|id| {
            deployment.is_none_or(|state| state.release != *id && state.result_of(*id).is_none())
        });
        let known = std::mem::replace(&mut self.orphans, orphans.collect());
        if self.orphans.difference(&known).next().is_some() {
            slots.has_changed = true;
            self.last_decision = slots.next_version.sequence;
        }
    }

    /// Starts a deployment. If it supersedes an unfinished deployment, a rollback returns to the
    /// same state that the unfinished one would have rolled back to.
    fn start_deployment(&mut self, slots: &mut Slots, id: ReleaseId) {
        let supersedes = slots.assignment.is_applying();
        let mut deployment = slots.assignment.deployment.take().unwrap_or_else(|| Deployment {
            // A project that was restored from a backup runs without having been deployed here.
            has_served: slots.desired.values().any(DesiredSpec::is_started_service),
            ..Deployment::new(id)
        });
        let release = &self.requests.releases[&id];
        if deployment.release != id {
            let result = match deployment.stage.clone() {
                DeploymentStage::Applying => DeploymentResult::Superseded,
                DeploymentStage::RollingBack(failure) => DeploymentResult::RolledBack(failure),
                DeploymentStage::Ended(result) => result,
            };
            deployment.earlier.push((deployment.release.record, result));
            deployment
                .earlier
                .drain(..deployment.earlier.len().saturating_sub(Deployment::EARLIER_MAX));
        }
        deployment.release = id;
        deployment.commits_secrets = false;
        deployment.restore = None;
        deployment.stop_timeouts.clone_from(&release.stop_timeouts);
        if !supersedes {
            deployment.specs.retain(|spec, _| slots.desired.contains_key(spec));
            deployment.previous_replicas =
                crate::identity::with_volumes(&slots.desired, &slots.assignment);
        }

        for (spec, desired) in &slots.desired {
            let is_named = desired.requirements.service().is_some_and(|service| {
                release.services.contains_key(service) || release.removed.contains(service)
            }) || desired.requirements.lifecycle.is_one_off
                && release.kind.is_down();
            let is_known = deployment.specs.contains_key(spec);
            if is_known && !supersedes || !is_known && is_named && desired.requested > 0 {
                let job = deployment.specs.get(spec).and_then(|planned| planned.job);
                deployment.specs.insert(*spec, PlannedSpec { job, ..PlannedSpec::new(desired) });
            }
        }

        slots.assignment.deployment = Some(deployment);
        self.set_stage(slots, DeploymentStage::Applying);
    }

    fn set_stage(&mut self, slots: &mut Slots, stage: DeploymentStage) {
        let deployment = deployment_mut(slots);
        if !matches!(stage, DeploymentStage::Ended(_)) {
            for planned in deployment.specs.values_mut() {
                planned.progress = Progress::Waiting;
                planned.failed_rollbacks = 0;
            }
        }

        deployment.stage = stage.clone();
        let number = deployment.release.number;
        let project = slots.project.clone();
        let failed = match &stage {
            DeploymentStage::RollingBack(failure)
            | DeploymentStage::Ended(
                DeploymentResult::RolledBack(failure) | DeploymentResult::Failed(failure),
            ) => failure.spec(),
            _ => None,
        };
        let rollback_to = self.current_request(slots).and_then(|release| match release.kind {
            ReleaseKind::Rollback(to) => Some(to),
            _ => None,
        });
        let stage = Box::new(stage);
        slots.publish_project_event(
            failed,
            Decision::Deployment { project, number, rollback_to, stage },
        );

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
        let steps: Vec<_> = deployment_mut(slots).active_steps().cloned().collect();
        let outcome = steps.iter().try_for_each(|step| finish_step(slots, step)).and_then(|()| {
            if slots.assignment.is_applying() {
                self.reconcile_services(slots, cluster)
            } else {
                Ok(())
            }
        });

        match (outcome, deployment_mut(slots).stage.clone()) {
            // The versions that ran before must not see the restored data.
            (Err(failure), DeploymentStage::Applying)
                if deployment_mut(slots).replaced_copies().is_some() =>
            {
                deployment_mut(slots).has_served = false;
                self.finish_deployment(slots, DeploymentResult::Failed(failure));
            }
            (
                Err(failure @ (DeploymentFailure::Aborted | DeploymentFailure::Snapshot(_))),
                DeploymentStage::Applying,
            ) => self.set_stage(slots, DeploymentStage::RollingBack(failure)),
            (Err(failure), DeploymentStage::Applying) => {
                if deployment_mut(slots).has_served
                    && self.current_request(slots).is_none_or(|release| release.rolls_back)
                {
                    self.set_stage(slots, DeploymentStage::RollingBack(failure));
                } else {
                    self.finish_deployment(slots, DeploymentResult::Failed(failure));
                }
            }
            (_, DeploymentStage::Ended(_)) => self.prune_project(slots),
            _ => {}
        }
    }

    fn reconcile_services(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
    ) -> Result<(), DeploymentFailure> {
        if self.aborted.contains(&deployment_mut(slots).release.record) {
            for (spec, _) in Vec::from_iter(slots.assignment.running_jobs()) {
                deployment_mut(slots).specs.entry(spec).and_modify(PlannedSpec::abandon_job);
            }
        }
        let goals = self.goals(slots)?;
        check_volume_conflicts(slots, &goals)?;

        self.abort_obsolete_steps(slots, &goals);
        for goal in &goals {
            planned_mut(slots, goal.spec);
        }
        if deployment_mut(slots).is_rolling_back() {
            self.track_new_databases(slots, &goals);
        }

        let is_pending =
            |goal: &Goal| goal.scale > 0 && progress(slots, goal.spec) == Progress::Waiting;
        let is_paused = goals.iter().any(is_pending)
            && !self.only_scales(slots)
            && cluster.updates_paused_until(slots.now, &slots.assignment).is_some();
        if self.wait_for_job(slots, &goals)? || is_paused || self.wait_for_data(slots)? {
            return Ok(());
        }

        // A job that an earlier release started may have failed meanwhile.
        if deployment_mut(slots).has_served {
            for goal in goals.iter().filter(|goal| goal.is_job && goal.is_requested) {
                self.track_readiness(slots, cluster, goal).map_err(|cause| goal.failure(cause))?;
            }
        }
        self.deploy_unblocked(slots, cluster, &goals);
        self.track_services(slots, cluster, &goals)?;

        let mut are_done = goals.iter().all(|goal| progress(slots, goal.spec) == Progress::Done);
        if are_done {
            for goal in &goals {
                are_done &= self
                    .has_recovered(slots, cluster, goal)
                    .map_err(|cause| goal.failure(cause))?;
            }
        }
        let has_leftovers = stop_removed_services(slots, &goals, are_done);
        if are_done && !has_leftovers && deployment_mut(slots).active_steps().next().is_none() {
            self.finish_once_stopped(slots);
        }
        Ok(())
    }

    /// Marks the databases that a rollback removes as starting, for as long as they may be
    /// initializing their volumes.
    fn track_new_databases(&self, slots: &mut Slots, goals: &[Goal]) {
        let is_aborted = self.aborted.contains(&deployment_mut(slots).release.record);
        for spec in Vec::from_iter(deployment_mut(slots).specs.keys().copied()) {
            let Some(DesiredSpec { requirements, requested, .. }) = slots.desired.get(&spec) else {
                continue;
            };
            if !requirements.is_database()
                || goals.iter().any(|goal| requirements.service() == Some(&goal.service))
            {
                continue;
            }

            let is_initializing =
                *requested > 0 && slots.assignment.is_initializing(spec, requirements);
            planned_mut(slots, spec).progress =
                if is_initializing && !is_aborted { Progress::Starting } else { Progress::Done };
        }
    }

    /// Returns whether the deployment must wait for a job that it did not start.
    fn wait_for_job(
        &mut self,
        slots: &mut Slots,
        goals: &[Goal],
    ) -> Result<bool, DeploymentFailure> {
        let is_down = self.current_request(slots).is_some_and(|release| release.kind.is_down());
        while let Some((spec, job)) = slots.assignment.awaited_job() {
            let Some(desired) = slots.desired.get(&spec) else { return Ok(true) };
            let service = desired.requirements.service();
            let goal = goals.iter().find(|goal| Some(goal.service.as_str()) == service);
            let now = slots.now;
            let planned = planned_mut(slots, spec);
            // The deployment takes over the result of a job that it would have started itself.
            let same = goal.filter(|goal| {
                goal.spec == spec
                    && goal.is_requested
                    && goal.scale > 0
                    && goal.restart <= planned.restart
            });

            let deadline = self.job_deadlines.entry(spec).or_insert(now + job.timeout);
            if let Some(goal) = same
                && planned.progress == Progress::Waiting
            {
                planned.progress = Progress::Starting;
                *deadline = (now + goal.plan.deadline).max(*deadline);
            }
            if !(*deadline <= now || is_down || goal.is_some_and(|goal| goal.is_stopped)) {
                return Ok(true);
            }
            planned.abandon_job();
            if let Some(goal) = same {
                return Err(goal.failure(ServiceFailure::Rollout(RolloutFailure::Deadline)));
            }
        }
        Ok(false)
    }

    /// Returns whether the deployment must wait for its snapshot, or for the restore of its volumes.
    fn wait_for_data(&self, slots: &mut Slots) -> Result<bool, DeploymentFailure> {
        let is_forward = deployment_mut(slots).stage == DeploymentStage::Applying;
        let Some(release) = self.current_request(slots) else { return Ok(false) };
        match (&release.snapshot, &release.restores) {
            _ if !is_forward => Ok(false),
            (_, Some((_, snapshot))) => {
                let sources = snapshot.volumes.clone();
                wait_for_restore(slots, DataRestore { sources, stage: RestoreStage::Requested })
            }
            (SnapshotState::Pending { .. }, _) => Ok(true),
            (SnapshotState::Failed(reason), _) => Err(DeploymentFailure::Snapshot(reason.clone())),
            (SnapshotState::None | SnapshotState::Taken(_), _) => Ok(false),
        }
    }

    fn deploy_unblocked(&mut self, slots: &mut Slots, cluster: &ClusterView, goals: &[Goal]) {
        let mut unblocked = self.unblocked_goals(slots, cluster, goals);
        // Start numbered replicas that are down first, because the rollouts of the other replicas
        // wait for them.
        unblocked.sort_by_key(|goal| {
            let own = &slots.desired[&goal.spec].requirements;
            let mut specs =
                slots.desired.iter().filter(|(_, desired)| desired.requirements.name == own.name);
            own.placement.spread.is_numbered
                && specs.any(|(id, _)| count_ready(slots, cluster, *id) > 0)
        });
        for goal in unblocked {
            let secrets = self.secrets_for(slots, goal.spec);
            deploy_service(slots, cluster, goal, secrets);
        }
    }

    /// Tracks the readiness of the services that have been started, and handles their failures.
    fn track_services(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
        goals: &[Goal],
    ) -> Result<(), DeploymentFailure> {
        let remaining = Vec::from_iter(goals.iter().filter(|goal| !self.has_goal_failed(goal)));
        let is_any = |state| remaining.iter().any(|goal| progress(slots, goal.spec) == state);
        let can_start_more = is_any(Progress::Waiting)
            && (is_any(Progress::Starting) || is_any(Progress::Replacing));
        if !can_start_more && let Some(failure) = self.failures.first() {
            return Err(failure.clone());
        }

        let is_first = !deployment_mut(slots).has_served;
        for goal in remaining {
            free_volumes_for_pre_start(slots, goal);
            let result = self.track_readiness(slots, cluster, goal);
            let can_retry = !goal.is_job
                && self.failures.is_empty()
                && self.early_starts.get(&goal.spec) == Some(&false);
            match (result, &deployment_mut(slots).stage) {
                (Ok(()), _) => {}
                (Err(ServiceFailure::Ended(_)), _) if can_retry => {
                    self.early_starts.insert(goal.spec, true);
                    self.timers.remove(&goal.spec);
                    set_scale(slots, goal.spec, 0);
                    planned_mut(slots, goal.spec).progress = Progress::Waiting;
                }
                (Err(cause), DeploymentStage::Applying) if is_first => {
                    self.failures.push(goal.failure(cause));
                    planned_mut(slots, goal.spec).progress = Progress::Starting;
                    self.deploy_unblocked(slots, cluster, goals);
                    return self.track_services(slots, cluster, goals);
                }
                (Err(cause), DeploymentStage::Applying) => return Err(goal.failure(cause)),
                // The rollback has restored the scale and can do nothing more for this service.
                (Err(_), _) => planned_mut(slots, goal.spec).progress = Progress::Done,
            }
        }
        Ok(())
    }

    /// Finishes the deployment once the instances that it has stopped have exited.
    fn finish_once_stopped(&mut self, slots: &mut Slots) {
        // The other controllers have yet to react to the release, such as by stopping cron jobs.
        if self.last_decision == slots.next_version.sequence {
            return;
        }

        let waited = slots.now.since(*self.finished_at.get_or_insert(slots.now));
        if !is_any_stopping(slots) || waited >= self.deadline(slots) {
            let deployment = deployment_mut(slots);
            let is_rolled_back = deployment
                .specs
                .values()
                .all(|planned| planned.failed_rollbacks < ROLLBACK_ATTEMPTS_MAX);
            let result = match deployment.stage.clone() {
                DeploymentStage::RollingBack(failure) if is_rolled_back => {
                    DeploymentResult::RolledBack(failure)
                }
                DeploymentStage::RollingBack(failure) => DeploymentResult::Failed(failure),
                _ => DeploymentResult::Succeeded,
            };
            self.finish_deployment(slots, result);
        }
    }

    fn only_scales(&self, slots: &Slots) -> bool {
        self.current_request(slots).is_some_and(|release| {
            release.kind == ReleaseKind::Scale && !release.changes_definition
        })
    }

    fn has_goal_failed(&self, goal: &Goal) -> bool {
        self.failures.iter().any(|failure| failure.spec() == Some(goal.spec))
    }

    /// Returns the waiting services whose dependencies are satisfied.
    fn unblocked_goals<'g>(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        goals: &'g [Goal],
    ) -> Vec<&'g Goal> {
        let progress = |goal: &Goal| progress(slots, goal.spec);
        let is_ready = |goal: &Goal| matches!(progress(goal), Progress::Ready | Progress::Done);
        let mut waiting = goals.iter().filter(|goal| progress(goal) == Progress::Waiting);
        let mut unblocked = Vec::new();

        let needed_until_stopped = dependencies_of_stopping(slots, goals);
        let only_scales = self.only_scales(slots);

        for goal in waiting.clone() {
            let is_resized =
                only_scales && goal.sets_scale && slots.desired[&goal.spec].requested > 0;
            if goal.is_stopped || is_resized {
                if !needed_until_stopped.contains(&goal.service) {
                    unblocked.push(goal);
                }
                continue;
            }

            let desired = &slots.desired[&goal.spec];
            let runs_once = goal.is_job || desired.requirements.lifecycle.runs_once();
            let head_start = if runs_once { JOB_HEAD_START_DELAY } else { HEAD_START_DELAY };
            let has_started = |other: &Goal| {
                let started_at = self.timers.get(&other.spec).and_then(|timers| timers.started_at);
                desired.starts_after.contains(&other.service)
                    && started_at.is_some_and(|at| {
                        slots.now.since(at) >= head_start
                            && !is_launching(slots, cluster, other.spec)
                            || self.has_goal_failed(other)
                    })
            };
            // There is no benefit in starting early while an old spec is still serving.
            let serves = |other: &DesiredSpec| {
                other.requested > 0 && other.requirements.service() == Some(&goal.service)
            };

            let needed = goals.iter().filter(|other| desired.depends_on.contains(&other.service));
            let mut unready = needed.filter(|dependency| !is_ready(dependency)).peekable();
            if unready.peek().is_none() {
                unblocked.push(goal);
            } else if !self.early_starts.contains_key(&goal.spec)
                && (goal.is_job || !slots.desired.values().any(serves))
                && unready.all(has_started)
            {
                self.early_starts.insert(goal.spec, false);
                unblocked.push(goal);
            }
        }

        // Specs from different deployments may form a dependency cycle.
        let is_stuck = unblocked.is_empty()
            && !is_any_stopping(slots)
            && goals.iter().all(|goal| is_ready(goal) || progress(goal) == Progress::Waiting);
        if is_stuck { waiting.next().into_iter().collect() } else { unblocked }
    }

    /// Returns the spec and replica count that each service should run. This is normally the
    /// requested spec. During a rollback, or if the deployment skips the service, it is the
    /// previous spec.
    fn goals(&self, slots: &Slots) -> Result<Vec<Goal>, DeploymentFailure> {
        let deployment = slots.assignment.deployment.as_ref().expect("a deployment has started");
        let release = self.current_request(slots);
        let is_forward = deployment.stage == DeploymentStage::Applying;
        let mut goals = SortedMap::new();
        let mut previous: Vec<_> =
            deployment.specs.iter().filter(|entry| entry.1.previous_scale > 0).collect();
        previous.sort_by_key(|(_, planned)| planned.previous_scale);
        for (&spec, planned) in previous {
            let Some(service) =
                slots.desired.get(&spec).and_then(|desired| desired.requirements.service())
            else {
                continue;
            };
            let named = release.and_then(|release| release.services.get(service));
            let plan = named.map_or_else(RolloutPlan::default, |entry| entry.plan.clone());
            let goal = Goal {
                service: service.to_owned(),
                spec,
                scale: planned.previous_scale,
                is_job: named.is_some_and(|entry| entry.is_job),
                is_requested: false,
                is_from_files: false,
                staged_plan: None,
                pre_start_of: None,
                sets_scale: false,
                is_stopped: false,
                restart: 0,
                recreate: None,
                // A spec that has served before needs only a short monitoring period.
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
            let release = release.ok_or(DeploymentFailure::RecordLost)?;
            if self.aborted.contains(&deployment.release.record) {
                return Err(DeploymentFailure::Aborted);
            }
            let is_lost = |(name, version): &(&SecretName, &RequestId)| {
                self.requests.secrets.get(*name) != Some(*version)
                    && !self.requests.kept_secrets.contains(&((*name).clone(), **version))
            };
            if let Some((name, _)) = release.staged_secrets().iter().find(is_lost) {
                return Err(DeploymentFailure::SecretLost(name.clone()));
            }

            for (service, entry) in release.services.iter().filter(|(_, entry)| !entry.is_kept) {
                let goal = Goal {
                    service: service.clone(),
                    spec: entry.spec,
                    scale: entry.scale(),
                    is_job: entry.is_job,
                    is_requested: true,
                    is_from_files: release.kind == ReleaseKind::Files,
                    staged_plan: if entry.is_staged {
                        entry.policies.rollout.clone()
                    } else {
                        None
                    },
                    pre_start_of: entry.policies.pre_start_of.clone(),
                    sets_scale: entry.change == ServiceChange::Scale,
                    is_stopped: entry.is_stopped,
                    restart: entry.restart,
                    recreate: entry.recreate,
                    plan: entry.plan.clone(),
                };
                if !slots.desired.contains_key(&entry.spec) {
                    return Err(goal.failure(ServiceFailure::Rollout(RolloutFailure::Unloaded)));
                }
                goals.insert(service, goal);
            }
        }

        Ok(goals.into_values().collect())
    }

    /// Tracks the readiness of a spec that was started without a rollout.
    fn track_readiness(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
        goal: &Goal,
    ) -> Result<(), ServiceFailure> {
        let spec = goal.spec;
        let now = slots.now;
        if !matches!(progress(slots, spec), Progress::Starting | Progress::Ready) {
            self.timers.remove(&spec);
            return Ok(());
        }

        let desired = &slots.desired[&spec];
        let deadline = self.deadline(slots);
        let assigned = slots.assignment.specs.get(&spec);
        if let Some(assigned) = assigned.filter(|entry| has_failed(entry, desired)) {
            return Err(last_failure(assigned));
        }

        let ready = if goal.is_job { 0 } else { count_ready(slots, cluster, spec) };
        let scale = slots.assignment.replica_count(spec, desired.requested);
        let is_ready = ready + count_completed(slots, spec) >= scale;
        let lacks_capacity =
            assigned.is_some_and(|entry| entry.missing > 0) && !is_any_stopping(slots);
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
        let timers = self.timers.entry(spec).or_insert(new);
        timers.started_at = timers.started_at.or(has_started.then_some(now));
        timers.ready_since = is_ready.then_some(timers.ready_since.unwrap_or(now));
        timers.no_capacity_since =
            lacks_capacity.then_some(timers.no_capacity_since.unwrap_or(now));

        let has_elapsed = |since: Option<Time>, span| since.is_some_and(|at| now.since(at) >= span);
        if is_ready {
            let is_settled = ready == 0 || has_elapsed(timers.ready_since, SETTLE_DELAY);
            planned_mut(slots, spec).progress =
                if is_settled { Progress::Done } else { Progress::Ready };
        } else if has_elapsed(timers.no_capacity_since, CAPACITY_TIMEOUT) {
            return Err(placement_failure(slots, cluster, spec));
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
        let spec = goal.spec;
        let now = slots.now;
        let deadline = self.deadline(slots);
        if !is_updated_service(slots, goal) {
            return Ok(true);
        }
        let Some(assigned) = slots.assignment.specs.get(&spec) else { return Ok(true) };

        let desired = &slots.desired[&spec];
        if assigned.has_given_up
            || desired.requirements.lifecycle.runs_once() && has_failed(assigned, desired)
        {
            return Err(last_failure(assigned));
        }
        let mut crashed = assigned.slots.values().filter(|slot| slot.early_exits > 0).peekable();
        if crashed.peek().is_none()
            && assigned.failed_starts == 0
            && !self.recovery_checks.contains_key(&spec)
        {
            return Ok(true);
        }

        let check = self.recovery_checks.entry(spec).or_insert(RecoveryCheck {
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
            is_ready.then_some(check.passes_at.unwrap_or(now + check.required_uptime));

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
    fn finish_deployment(&mut self, slots: &mut Slots, result: DeploymentResult) {
        let goals = self.goals(slots).unwrap_or_default();
        let is_consistent = !matches!(result, DeploymentResult::Failed(_));
        let specs: Vec<SpecId> = deployment_mut(slots).specs.keys().copied().collect();

        for spec in specs {
            let Some(desired) = slots.desired.get(&spec).filter(|desired| desired.requested > 0)
            else {
                continue;
            };
            let goal =
                goals.iter().find(|goal| desired.requirements.service() == Some(&goal.service));
            let is_replaced = goal.map_or(is_consistent, |goal| {
                goal.spec != spec && progress(slots, goal.spec) != Progress::Waiting
            });
            if is_replaced && has_completed(slots, spec) {
                set_scale(slots, spec, 0);
            }
        }

        if result == DeploymentResult::Succeeded
            && let Some(release) = self.current_request(slots)
        {
            deployment_mut(slots).has_served |= (release.changes_definition
                || release.kind == ReleaseKind::Start)
                && goals.iter().any(|goal| !goal.is_stopped);
            deployment_mut(slots).has_served &= !release.services.is_empty();
            slots.retain_replicas(|name| {
                release.services.get(name).is_some_and(|service| service.replicas > 0)
            });
        }
        deployment_mut(slots).previous_replicas.clear();
        deployment_mut(slots).commits_secrets =
            deployment_mut(slots).stage == DeploymentStage::Applying;
        self.set_stage(slots, DeploymentStage::Ended(result));
    }

    /// Forgets the specs that no longer run. If the project then has neither services nor a history,
    /// removes its deployment state entirely.
    fn prune_project(&self, slots: &mut Slots) {
        let Slots { assignment, desired, .. } = slots;
        let Some(deployment) = assignment
            .deployment
            .as_mut()
            .filter(|deployment| deployment.active_steps().next().is_none())
        else {
            return;
        };

        if !self.requests.releases.contains_key(&deployment.release) {
            deployment.specs.values_mut().for_each(|planned| planned.secrets_release = None);
        }
        deployment.specs.retain(|spec, _| desired.get(spec).is_some_and(|own| own.requested > 0));
        if deployment.specs.is_empty() && !self.requests.has_history {
            assignment.deployment = None;
        }
    }

    fn secrets_for(&self, slots: &Slots, spec: SpecId) -> TargetSecrets {
        let desired = &slots.desired[&spec];
        let forward = slots
            .assignment
            .deployment
            .as_ref()
            .filter(|deployment| deployment.stage == DeploymentStage::Applying);
        let release = forward.and(self.current_request(slots));
        let fingerprint =
            desired.secrets_fingerprint(release.map(Release::staged_secrets).as_ref());
        let is_current = fingerprint == desired.secrets_fingerprint(None);
        TargetSecrets {
            fingerprint,
            release: if is_current { None } else { forward.map(|deployment| deployment.release) },
        }
    }

    /// Aborts the rollouts that lead to a spec or to secret versions that are no longer wanted,
    /// because their deployment was superseded or is rolling back.
    fn abort_obsolete_steps(&self, slots: &mut Slots, goals: &[Goal]) {
        let mut targets: SortedSet<_> =
            deployment_mut(slots).active_steps().map(|step| step.request.new).collect();
        targets.retain(|spec| goals.iter().any(|goal| goal.spec == *spec && goal.scale > 0));
        targets.retain(|spec| {
            let wanted = self.secrets_for(slots, *spec).fingerprint;
            let planned = planned_mut(slots, *spec);
            planned.progress == Progress::Replacing || planned.secrets == wanted
        });
        for step in deployment_mut(slots).steps.iter_mut().filter(|step| step.result.is_none()) {
            step.is_aborted |= !targets.contains(&step.request.new);
        }
    }

    /// Returns the writes that make a finished deployment's secret versions the current ones. They
    /// precede its result, so a node that sees the result also has them.
    fn secret_writes(&self, deployment: &Deployment) -> Vec<ProjectWrite> {
        if !deployment.commits_secrets {
            return Vec::new();
        }

        let release = self.requests.releases.get(&deployment.release);
        let mut secrets = release.map_or_default(Release::staged_secrets);
        secrets.retain(|name, version| self.requests.secrets.get(name) != Some(&*version));
        secrets.into_iter().map(|(name, version)| ProjectWrite::Secret(name, version)).collect()
    }

    fn pending_writes(&self, deployment: Option<&Deployment>) -> Vec<ProjectWrite> {
        let mut writes = deployment.map_or_default(|deployment| self.secret_writes(deployment));
        writes.extend(self.requests.releases.keys().filter_map(|id| {
            Some(ProjectWrite::Result(id.record, deployment?.result_of(*id)?.clone()))
        }));
        writes.extend(self.orphans.iter().map(|id| ProjectWrite::Discard(id.record)));
        if self.requests.needs_pruning && self.requests.releases.is_empty() {
            writes.push(ProjectWrite::Prune);
        }
        writes
    }
}

impl Goal {
    fn failure(&self, cause: ServiceFailure) -> DeploymentFailure {
        DeploymentFailure::Service {
            name: self.service.clone(),
            spec: self.spec,
            cause: Box::new(cause),
        }
    }
}

/// Requests the restore of a rollback with data, and stops the services once the copies are ready.
/// Returns whether the volumes have yet to switch.
fn wait_for_restore(slots: &mut Slots, request: DataRestore) -> Result<bool, DeploymentFailure> {
    let deployment = deployment_mut(slots);
    // The rollouts of a superseded release would start instances again.
    if deployment.restore.is_none() && deployment.active_steps().next().is_some() {
        return Ok(true);
    }

    match deployment.restore.get_or_insert(request).stage.clone() {
        RestoreStage::Requested | RestoreStage::Copying | RestoreStage::Stopped => {}
        RestoreStage::Stopping => {
            // The services keep running for as long as the jobs take to stop.
            let is_job = |desired: &DesiredSpec| desired.requirements.lifecycle.runs_once();
            let mut running = slots.assignment.instances().map(|(id, _)| id.spec);
            let has_jobs = running.any(|spec| slots.desired.get(&spec).is_some_and(is_job));
            drop(running);
            let started = slots.desired.iter().filter(|(spec, desired)| {
                desired.is_started_service()
                    && !has_completed(slots, **spec)
                    && (!has_jobs || is_job(desired))
            });
            for spec in Vec::from_iter(started.map(|(spec, _)| *spec)) {
                set_scale(slots, spec, 0);
            }
            if !has_jobs
                && !is_any_stopping(slots)
                && let Some(restore) = &mut deployment_mut(slots).restore
            {
                restore.stage = RestoreStage::Stopped;
            }
        }
        RestoreStage::Done(_) => return Ok(false),
        RestoreStage::Failed(name, failure) => {
            let volume = VolumeId { project: slots.project.clone(), name };
            return Err(DeploymentFailure::Restore(volume, failure));
        }
    }
    Ok(true)
}

/// Returns a mutable reference to a loaded spec's deployment state, creating the entry if needed.
fn planned_mut(slots: &mut Slots, spec: SpecId) -> &mut PlannedSpec {
    let new = PlannedSpec::new(&slots.desired[&spec]);
    deployment_mut(slots).specs.entry(spec).or_insert(new)
}

fn progress(slots: &Slots, spec: SpecId) -> Progress {
    let planned =
        slots.assignment.deployment.as_ref().and_then(|deployment| deployment.specs.get(&spec));
    planned.map_or(Progress::Waiting, |planned| planned.progress)
}

/// Generates an ID that is unique among the project's changes.
fn next_id(slots: &mut Slots) -> RequestId {
    let deployment = deployment_mut(slots);
    deployment.changes = deployment.changes.wrapping_add(1);
    let text = format!("{} {}", deployment.release.record, deployment.changes);
    let digest = Digest::of(text.as_bytes());
    RequestId::from_u128(u128::from_be_bytes(*digest.as_bytes().first_chunk().expect("32 bytes")))
}

/// Sets a spec's count, after recording the one to which a rollback returns.
fn set_scale(slots: &mut Slots, spec: SpecId, scale: u32) {
    if slots.desired.contains_key(&spec) {
        planned_mut(slots, spec);
        slots.set_scale(spec, scale, None);
    }
}

/// Returns whether the deployment has started or restarted a long-running service.
fn is_updated_service(slots: &Slots, goal: &Goal) -> bool {
    let Some(deployment) = &slots.assignment.deployment else { return false };
    let Some(planned) = deployment.specs.get(&goal.spec) else { return false };
    deployment.stage == DeploymentStage::Applying
        && !goal.is_job
        && goal.scale > 0
        && (planned.is_restarted || goal.is_requested && planned.previous_scale == 0)
}

fn count_ready(slots: &Slots, cluster: &ClusterView, spec: SpecId) -> u32 {
    let instances =
        slots.assignment.specs.get(&spec).into_iter().flat_map(SpecAssignment::instances);
    instances.filter(|instance| cluster.is_ready(instance)).count() as u32
}

/// Returns whether a spec has instances, but none of them has a process yet.
fn is_launching(slots: &Slots, cluster: &ClusterView, spec: SpecId) -> bool {
    let has_process = |assigned: &AssignedInstance| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        reported.is_some_and(|instance| instance.address.is_some())
    };
    let entry = slots.assignment.specs.get(&spec);
    entry.is_some_and(|entry| {
        entry.instances().next().is_some() && !entry.instances().any(has_process)
    })
}

fn count_completed(slots: &Slots, spec: SpecId) -> u32 {
    let all = slots.assignment.specs.get(&spec).into_iter().flat_map(|entry| entry.slots.values());
    all.filter(|slot| slot.content == SlotContent::Completed).count() as u32
}

fn has_completed(slots: &Slots, spec: SpecId) -> bool {
    slots
        .desired
        .get(&spec)
        .is_some_and(|desired| count_completed(slots, spec) >= desired.requested)
}

fn has_failed(assigned: &SpecAssignment, desired: &DesiredSpec) -> bool {
    let has_ended = assigned.slots.values().any(|slot| slot.content == SlotContent::Completed);
    assigned.is_crash_loop()
        || assigned.has_given_up
        || assigned.slots.values().any(|slot| slot.early_exits >= EARLY_EXITS_MAX)
        || desired.requirements.lifecycle.runs_once()
            && has_ended
            && assigned.last_failure.is_some()
}

/// Returns why no node can run the missing instances of `spec`.
fn placement_failure(slots: &Slots, cluster: &ClusterView, spec: SpecId) -> ServiceFailure {
    let lost = slots.desired[&spec].requirements.volumes.local.iter().find_map(|volume| {
        let node = slots.assignment.volumes.get(&volume.name)?.current.as_ref()?.node;
        cluster
            .is_gone(&node)
            .then(|| ServiceFailure::VolumeNodeDown { volume: volume.name.clone(), node })
    });
    let used = slots.assignment.instances().find_map(|(id, _)| {
        let job = &slots.desired.get(&id.spec)?.requirements;
        let volume = job.conflicting_volume(&slots.desired[&spec].requirements)?;
        job.lifecycle.is_one_off.then_some(volume)
    });
    lost.or(used.cloned().map(ServiceFailure::VolumeUsedByJob))
        .unwrap_or(ServiceFailure::NoCapacity)
}

fn last_failure(assigned: &SpecAssignment) -> ServiceFailure {
    let failure = assigned.last_failure.clone();
    failure.map_or(ServiceFailure::Rollout(RolloutFailure::Deadline), ServiceFailure::Ended)
}

/// Selects the secret versions for the instances of `spec` that start from now on.
fn switch_secrets(slots: &mut Slots, spec: SpecId, secrets: TargetSecrets) {
    let planned = planned_mut(slots, spec);
    let has_changed = planned.secrets != secrets.fingerprint;
    planned.secrets = secrets.fingerprint;
    planned.secrets_release = secrets.release;
    // The other values may have caused the failures.
    if has_changed && slots.assignment.specs.get(&spec).is_some_and(|entry| entry.failed_starts > 0)
    {
        slots.reset_backoff(spec);
    }
}

/// Returns the direct and indirect dependencies of the services that still have to stop.
fn dependencies_of_stopping<'s>(slots: &'s Slots, goals: &[Goal]) -> SortedSet<&'s String> {
    let has_instances = |goal: &&Goal| {
        let assigned = slots.assignment.specs.get(&goal.spec);
        assigned.is_some_and(|entry| entry.instances().next().is_some())
    };
    let mut pending: Vec<&Goal> =
        goals.iter().filter(|goal| goal.is_stopped).filter(has_instances).collect();
    let mut needed = SortedSet::new();
    while let Some(goal) = pending.pop() {
        for name in slots.desired[&goal.spec].depends_on.iter() {
            if needed.insert(name) {
                pending.extend(goals.iter().find(|other| other.service == *name));
            }
        }
    }
    needed
}

/// Returns whether any of the project's instances are stopping or about to be stopped.
fn is_any_stopping(slots: &Slots) -> bool {
    let specs = slots.assignment.deployment.iter().flat_map(|deployment| deployment.specs.keys());
    specs.chain(slots.assignment.active_runs().map(|run| &run.job)).any(|spec| {
        let Some(assigned) = slots.assignment.specs.get(spec) else { return false };
        let requested = slots.desired.get(spec).map_or(0, |desired| desired.requested);
        let scale = slots.assignment.replica_count(*spec, requested);
        let is_rolling = slots.assignment.active_rollouts().any(|rollout| rollout.new == *spec);
        let counted =
            assigned.instances().filter(|instance| instance.counts_toward_scale()).count();
        assigned.instances().any(AssignedInstance::is_stopping)
            || !is_rolling && counted > scale as usize
    })
}

/// Fails a deployment up front if one of its services would wait forever for a volume. For example,
/// a renamed service cannot get its volume while the service with the old name keeps using it.
fn check_volume_conflicts(slots: &Slots, goals: &[Goal]) -> Result<(), DeploymentFailure> {
    let is_running = |goal: &&Goal| {
        let assigned = slots.assignment.specs.get(&goal.spec);
        assigned.is_some_and(|spec| spec.instances().any(|instance| !instance.is_stopping()))
    };

    for kept in goals.iter().filter(|goal| !goal.is_requested && !goal.is_job).filter(is_running) {
        let running = &slots.desired[&kept.spec].requirements;
        for goal in goals.iter().filter(|goal| goal.is_requested) {
            if let Some(volume) = slots.desired[&goal.spec].requirements.conflicting_volume(running)
                && count_completed(slots, goal.spec) < goal.scale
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
    let steps = || slots.assignment.deployment.iter().flat_map(Deployment::active_steps);
    // Services that are kept on different nodes back each other up, like the members of a database
    // cluster, so only one of them is replaced at a time.
    let is_peer = |step: &DeploymentStep| {
        let other = slots.desired.get(&step.request.new);
        other.is_some_and(|other| other.requirements.has_anti_affinity_with(service))
    };
    steps().any(|step| step.request.service == *service.name)
        || needs_rollout
            && (steps().count() >= Deployment::ACTIVE_STEPS_MAX || steps().any(is_peer))
}

/// How a deployment brings the instances of a service up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Update {
    /// A rollout replaces the instances of this serving spec.
    Replace(SpecId),
    /// A rollout restarts the instances. In place, they keep their containers.
    Restart {
        is_in_place: bool,
    },
    /// No instance is running that could be restarted, so new ones start.
    Rerun,
    Nothing,
}

fn choose_update(
    slots: &Slots,
    cluster: &ClusterView,
    goal: &Goal,
    planned: &PlannedSpec,
    secrets: TargetSecrets,
) -> Update {
    let is_restart_due = goal.restart > planned.restart;
    if goal.scale == 0 || goal.is_job {
        return if is_restart_due { Update::Rerun } else { Update::Nothing };
    }
    let ready = |spec: &SpecId| count_ready(slots, cluster, *spec);
    let old = other_versions(slots, goal).into_iter().max_by_key(ready);
    if let Some(old) = old.filter(|old| ready(old) > 0) {
        return Update::Replace(old);
    }

    let desired = &slots.desired[&goal.spec];
    let is_serving = ready(&goal.spec) > 0;
    let is_starting = slots.assignment.specs.get(&goal.spec).is_some_and(|entry| {
        entry.instances().any(AssignedInstance::counts_toward_scale) && !has_failed(entry, desired)
    });
    let has_old_secrets =
        planned.secrets != secrets.fingerprint && !desired.requirements.lifecycle.runs_once();
    match (is_restart_due, is_serving || is_starting) {
        (true, true) => Update::Restart { is_in_place: goal.recreate.is_none() },
        (true, false) => Update::Rerun,
        (false, true) if has_old_secrets => Update::Restart { is_in_place: false },
        (false, _) => Update::Nothing,
    }
}

/// Returns the other specs of a service that have a scale.
fn other_versions(slots: &Slots, goal: &Goal) -> Vec<SpecId> {
    let others = slots.desired.iter().filter(|(id, other)| {
        **id != goal.spec
            && other.requested > 0
            && other.requirements.service() == Some(&goal.service)
    });
    others.map(|(id, _)| *id).collect()
}

/// Returns whether the target spec needs a new scale, which also retries its failed instances.
fn needs_scale(slots: &Slots, cluster: &ClusterView, goal: &Goal) -> bool {
    let desired = &slots.desired[&goal.spec];
    let is_final = |entry: &SpecAssignment| {
        entry.has_given_up
            || desired.requirements.lifecycle.runs_once()
            || count_ready(slots, cluster, goal.spec) == 0
    };
    let assigned = slots.assignment.specs.get(&goal.spec);
    let has_failed = goal.is_requested
        && assigned.is_some_and(|entry| has_failed(entry, desired) && is_final(entry));

    let deployed = DeployedService { spec: goal.spec, scale: desired.requested, has_failed };
    let count =
        ReplicaCount::new(goal.scale, desired.requirements.placement.spread.is_global, false);
    let target = TargetService { spec: goal.spec, count, has_new_policies: false };
    plan(Some(deployed), &target) != ServiceChange::Keep
}

/// Returns whether another numbered replica of the same service is starting. Replacing one of three
/// replicas while another is missing would cost the group its majority.
fn is_peer_starting(slots: &Slots, own: &Requirements) -> bool {
    let leaving = slots.assignment.deployment.iter().flat_map(Deployment::initializing);
    let leaving = SortedSet::from_iter(leaving);
    own.placement.spread.is_numbered
        && slots.desired.iter().any(|(id, other)| {
            other.requirements.name != own.name
                && other.requirements.placement.spread.group == own.placement.spread.group
                && progress(slots, *id) == Progress::Starting
                && !leaving.contains(id)
        })
}

/// Returns whether an earlier run of a job has yet to exit.
fn would_overlap(slots: &Slots, job: &Goal) -> bool {
    slots.assignment.instances().any(|(id, assigned)| {
        let service = slots.desired.get(&id.spec).and_then(|other| other.requirements.service());
        service == Some(&job.service) && (id.spec != job.spec || assigned.is_stopping())
    })
}

/// Starts deploying one service, unless it must wait for another one.
fn deploy_service(slots: &mut Slots, cluster: &ClusterView, goal: &Goal, secrets: TargetSecrets) {
    let spec = goal.spec;
    let planned = *planned_mut(slots, spec);
    let update = choose_update(slots, cluster, goal, &planned, secrets);
    let requirements = &slots.desired[&spec].requirements;
    let needs_rollout = matches!(update, Update::Replace(_) | Update::Restart { .. });
    if must_wait_for_step(slots, requirements, needs_rollout)
        || needs_rollout && is_peer_starting(slots, requirements)
    {
        return;
    }

    for other in other_versions(slots, goal) {
        if update != Update::Replace(other) && !has_completed(slots, other) {
            set_scale(slots, other, 0);
        }
    }
    if goal.is_job && would_overlap(slots, goal) {
        return;
    }

    let is_scaled = match update {
        Update::Replace(_) => false,
        Update::Rerun => true,
        Update::Restart { .. } | Update::Nothing => needs_scale(slots, cluster, goal),
    };
    let now = slots.now;
    slots.first_runs.retain(|id, until| now < *until && (*id != spec || !needs_rollout));
    if is_scaled {
        start_instances(slots, cluster, goal);
    }
    switch_secrets(slots, spec, secrets);

    let progress = match update {
        Update::Replace(old) => {
            planned_mut(slots, old);
            start_step(slots, goal, old, false)
        }
        Update::Restart { is_in_place } => start_step(slots, goal, spec, is_in_place),
        // A deployment does not wait for the runs of a cron job.
        _ if goal.scale == 0 => Progress::Done,
        _ if is_scaled || goal.sets_scale => Progress::Starting,
        // An unchanged service does not need all its instances to be ready, since a node may be
        // down.
        _ if !goal.is_requested => Progress::Done,
        _ if !goal.is_job && count_ready(slots, cluster, spec) > 0 => Progress::Done,
        _ => Progress::Starting,
    };
    let planned = planned_mut(slots, spec);
    planned.progress = progress;
    planned.is_restarted |= matches!(update, Update::Restart { .. });
    planned.restart = goal.restart;
    planned.recreate = goal.recreate;
}

/// Sets the scale of a goal's spec, without a rollout.
fn start_instances(slots: &mut Slots, cluster: &ClusterView, goal: &Goal) {
    let may_run_once = goal.is_from_files || count_completed(slots, goal.spec) > 0;
    if may_run_once && count_ready(slots, cluster, goal.spec) == 0 {
        slots.first_runs.insert(goal.spec, slots.now + Release::DEADLINE);
    }
    set_scale(slots, goal.spec, goal.scale);

    if goal.is_job && goal.scale > 0 {
        let release = deployment_mut(slots).release.number;
        let job = StartedJob { release, timeout: goal.plan.deadline, is_abandoned: false };
        planned_mut(slots, goal.spec).job = Some(job);
    }
}

/// Stops a service whose `pre_start` step needs a volume that allows only one writer. The service
/// starts again after its steps, or in the rollback.
fn free_volumes_for_pre_start(slots: &mut Slots, step: &Goal) {
    let Some(service) = step.pre_start_of.as_deref() else { return };
    if progress(slots, step.spec) != Progress::Starting || has_completed(slots, step.spec) {
        return;
    }

    let needs = &slots.desired[&step.spec].requirements;
    let holders = slots.desired.iter().filter(|(_, other)| {
        other.requested > 0
            && other.requirements.service() == Some(service)
            && needs.conflicting_volume(&other.requirements).is_some()
    });
    for spec in Vec::from_iter(holders.map(|(spec, _)| *spec)) {
        set_scale(slots, spec, 0);
    }
}

/// Asks the rollout controller to replace the spec `old` with the target spec. For a restart, both
/// are the same spec. A restart in place stops each container, and then starts it again.
fn start_step(slots: &mut Slots, goal: &Goal, old: SpecId, is_in_place: bool) -> Progress {
    let before = &slots.desired[&old];
    let new = &slots.desired[&goal.spec];
    let mut plan = goal.plan.clone();
    if is_in_place
        || !(before.requirements.lifecycle.can_overlap && new.requirements.lifecycle.can_overlap)
    {
        plan.max_unavailable = plan.max_surge.max(plan.max_unavailable);
        plan.max_surge = 0;
    } else if old != goal.spec
        && let Some(staged) = goal.staged_plan.clone()
    {
        let RolloutPlan { strategy, pause_after, monitor, max_p99, .. } = staged;
        plan = RolloutPlan {
            strategy,
            pause_after,
            monitor,
            max_p99,
            max_surge: plan.max_surge.max(1),
            ..plan
        };
    }

    let is_autoscaled = slots.assignment.autoscaled(old).is_some();
    let request = RolloutRequest {
        service: new.requirements.name.to_string(),
        old: Some(old),
        new: goal.spec,
        successors: Vec::new(),
        scale: (!is_autoscaled && old != goal.spec).then_some(goal.scale),
        plan,
        is_queued: true,
        number: 0,
        by: String::new(),
        at: WallTime::default(),
        is_step: true,
    };

    let id = next_id(slots);
    let release = deployment_mut(slots).release;
    let steps = &mut deployment_mut(slots).steps;
    let finished = steps.iter().filter(|step| step.result.is_some()).count();
    let surplus = finished.saturating_sub(Deployment::FINISHED_STEPS_MAX);
    steps.extract_if(.., |step| step.result.is_some()).take(surplus).for_each(drop);
    steps.push(DeploymentStep {
        id,
        release,
        request,
        scale: goal.scale,
        is_aborted: false,
        result: None,
    });
    Progress::Replacing
}

/// Applies the result of a rollout step, if it has finished.
fn finish_step(slots: &mut Slots, step: &DeploymentStep) -> Result<(), DeploymentFailure> {
    let rollout = slots.assignment.rollout(step.id);
    let Some(Stage::Ended(result)) = rollout.map(|rollout| rollout.stage.clone()) else {
        return Ok(());
    };

    let new = step.request.new;
    let stored = deployment_mut(slots).steps.iter_mut().find(|stored| stored.id == step.id);
    stored.expect("the step belongs to the project").result = Some(result.clone());
    let Some(desired) = slots.desired.get(&new).cloned() else { return Ok(()) };
    let is_forward = deployment_mut(slots).stage == DeploymentStage::Applying;
    let planned = planned_mut(slots, new);
    if result != RolloutResult::Succeeded {
        planned.restart = 0;
        // Some instances may have the secrets of the failed attempt, and others the earlier ones.
        planned.secrets = 0;
    }
    match result {
        RolloutResult::RolledBack(failure) if planned.progress == Progress::Replacing => {
            planned.progress = Progress::Waiting;
            if is_forward && !step.is_aborted {
                let name = desired.requirements.service().unwrap_or_default().to_owned();
                let cause = Box::new(ServiceFailure::Rollout(failure));
                return Err(DeploymentFailure::Service { name, spec: new, cause });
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
/// Old specs of other services may still call a removed service, so it keeps running until they are
/// updated (`are_done`). It stops earlier only if another service needs its volume or port.
fn stop_removed_services(slots: &mut Slots, goals: &[Goal], are_done: bool) -> bool {
    let specs = slots.assignment.deployment.iter().flat_map(|deployment| deployment.specs.keys());
    let runs = |spec| {
        slots.assignment.specs.get(spec).is_some_and(|entry| entry.instances().next().is_some())
    };
    let leftovers: Vec<(SpecId, &DesiredSpec)> = specs
        .filter_map(|spec| Some((spec, slots.desired.get(spec)?)))
        .filter(|(_, desired)| {
            !goals.iter().any(|goal| desired.requirements.service() == Some(&goal.service))
        })
        .filter(|(spec, _)| runs(*spec) || !has_completed(slots, **spec))
        .map(|(spec, desired)| (*spec, desired))
        .collect();

    let has_dependents = |desired: &DesiredSpec| {
        let name = desired.requirements.service().unwrap_or_default();
        leftovers
            .iter()
            .any(|(_, other)| other.depends_on.iter().any(|dependency| dependency == name))
    };
    let has_conflict = |DesiredSpec { requirements: old, .. }: &DesiredSpec| {
        goals.iter().filter_map(|goal| slots.desired.get(&goal.spec)).any(|new| {
            let new = &new.requirements;
            old.conflicting_volume(new).is_some()
                || !old.lifecycle.can_overlap
                    && !new.lifecycle.can_overlap
                    && old.volumes.local.is_empty()
        })
    };

    let running = leftovers.iter().filter(|(_, desired)| desired.requested > 0);
    let is_starting = |spec: &SpecId| progress(slots, *spec) == Progress::Starting;
    let next = running.clone().filter(|(spec, desired)| {
        has_conflict(desired) || are_done && !has_dependents(desired) && !is_starting(spec)
    });
    let mut next: Vec<SpecId> = next.map(|(spec, _)| *spec).collect();
    let remaining = running.clone().count();
    let is_cycle = next.is_empty()
        && remaining == leftovers.len()
        && !leftovers.iter().any(|(spec, _)| is_starting(spec));
    if are_done && is_cycle {
        next.extend(running.map(|(spec, _)| *spec));
    }

    next.into_iter().for_each(|spec| set_scale(slots, spec, 0));
    remaining > 0
}
