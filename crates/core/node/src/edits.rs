//! Derives a project's next release from its current one and an [`Edit`].
//!
//! [`View::edit`] is pure. The project's owner stores its result, and any node can call it to check
//! or preview a request. A release is complete: it starts as a copy of the current one, including
//! whatever that has not deployed yet. `docs/concepts/releases.md` states the rules.

use conduct_model::runtime::Descriptor;
use conduct_model::{
    DeployedService, ProjectName, ReplicaCount, RequestId, RolloutPlan, SecretId, SecretName,
    ServiceChange, SortedMap, SortedSet, SpecId, TargetService, WallTime, plan,
};
use conduct_scheduler::{
    DeploymentResult, ProjectService, Recreate, Release, ReleaseKind, Schedule, SnapshotState,
};

use crate::admission::{check_members, rollout_in_progress_error};
use crate::cluster::{ReleaseHistory, SCALE_MAX, is_initializing};
use crate::requests::{AdmissionError, Definition, Edit, ProjectChange};
use crate::view::{SpecView, View};

/// Maximum number of releases per project. Old ones are pruned only while no deployment is in
/// progress, so overlapping deployments could otherwise grow the history forever.
const RELEASES_MAX: usize = 30;

/// Maximum number of services per project. This bounds the size of the assignment.
const SERVICES_MAX: usize = 200;
const SECRETS_MAX: usize = 200;

impl SpecView {
    /// Returns whether instances have failed, and none will recover without a delay or a new request.
    pub fn has_failed(&self) -> bool {
        let is_ready = self.instances.values().any(|instance| instance.active);
        self.scale() > 0
            && self.last_failure.is_some()
            && (self.error.is_some() || !is_ready && self.completed == 0)
    }
}

impl View {
    /// Returns the release that `edit` would create. Does not check quotas.
    pub fn edit(
        &self,
        project: &ProjectName,
        request: RequestId,
        edit: &Edit,
    ) -> Result<Release, AdmissionError> {
        let mut draft = Draft::new(self, project, request, edit.by.clone(), edit.at)?;
        match &edit.change {
            ProjectChange::Up(definition) => draft.define(definition)?,
            ProjectChange::Deploy { service, spec, replaces } => {
                draft.deploy(service, *spec, *replaces)?;
            }
            ProjectChange::Scale(counts) => draft.scale(counts)?,
            ProjectChange::Run { service, scale, offset } => draft.run(service, *scale, *offset)?,
            ProjectChange::Stop(names) => draft.stop(names)?,
            ProjectChange::Start(names) => draft.start(ReleaseKind::Start, names)?,
            ProjectChange::Restart(names) => draft.start(ReleaseKind::Restart, names)?,
            ProjectChange::Rollback { service, to } => draft.roll_back(service.as_deref(), *to)?,
            ProjectChange::RollbackWithData { before } => draft.roll_back_with_data(*before)?,
            ProjectChange::Down => draft.remove_all(ReleaseKind::Down),
            ProjectChange::Purge => draft.remove_all(ReleaseKind::Purge),
        }

        draft.plan_snapshot(&edit.change);
        let mut release = draft.finish()?;
        if let Some(timeout) = edit.stop_timeout {
            let selected = release.services.keys().filter(|name| edit.change.selects(name));
            let names = selected.chain(&release.removed);
            release.stop_timeouts = names.map(|name| (name.clone(), timeout)).collect();
            release.deadline = release.deadline.max(timeout.times(2));
        }
        Ok(release)
    }

    /// Returns the value that distinguishes a project from purged ones with the same name.
    pub fn project_created_at(&self, project: &ProjectName) -> Option<WallTime> {
        let releases = self.objects.releases(project).0;
        releases.values().filter_map(|release| release.project_created_at).max()
    }
}

/// The next release of a project, while an edit is applied to it.
pub(crate) struct Draft<'v> {
    pub(crate) view: &'v View,
    pub(crate) project: &'v ProjectName,
    /// Excludes a release that is being rolled back.
    pub(crate) history: ReleaseHistory,
    is_rolling_back: bool,
    /// The release that the draft starts from. `None` if the project is new or down.
    pub(crate) base: Option<Release>,
    /// The spec that each service runs, or that a rollback in progress returns to.
    pub(crate) running: SortedMap<String, SpecId>,
    pub(crate) release: Release,
}

impl<'v> Draft<'v> {
    pub(crate) fn new(
        view: &'v View,
        project: &'v ProjectName,
        request: RequestId,
        by: String,
        at: WallTime,
    ) -> Result<Draft<'v>, AdmissionError> {
        let mut rollouts = view.objects.rollouts().into_iter();
        if let Some(open) =
            rollouts.find(|open| open.project == *project && open.finished.is_none())
        {
            return Err(rollout_in_progress_error(&open, "wait for it, or abort it"));
        }

        let mut history = view.objects.releases(project);
        if history.0.values().any(|open| open.finished.is_none() && open.restores.is_some()) {
            return Err(AdmissionError::InProgress(format!(
                "{project} is rolling back its data\nwait for it, or cancel it: conduct rollout abort"
            )));
        }
        let mut running = view.services(project);
        let deployment = view.deployments.get(project);
        let last = history.0.keys().last().max(deployment.map(|state| &state.release));
        let number = last.map_or(0, |id| id.number).saturating_add(1);
        let mut release = Release::empty(number, request, by, at);
        release.project_created_at = created_at(view, project, &history, at);

        let failed = deployment.filter(|state| state.is_rolling_back());
        history.0.retain(|id, _| failed.is_none_or(|state| state.release != *id));
        let base = history.current().map(|(_, base)| base.clone());
        let base = base.filter(|base| !base.kind.is_down());
        let is_rolling_back = failed.is_some();
        if is_rolling_back && let Some(base) = &base {
            let specs = base.services.iter().map(|(name, service)| (name.clone(), service.spec));
            running.extend(specs.filter(|(_, spec)| view.specs.contains_key(spec)));
        }

        let mut draft = Draft { view, project, history, is_rolling_back, base, running, release };
        draft.copy_base();
        Ok(draft)
    }

    fn copy_base(&mut self) {
        let Some(base) = &self.base else { return };
        let secrets =
            base.secrets.keys().filter_map(|name| Some((name.clone(), self.current_secret(name)?)));
        self.release.secrets = secrets.collect();
        self.release.env_files.clone_from(&base.env_files);

        if base.finished.is_some() {
            let services = base.services.iter().filter_map(|(name, service)| {
                Some((name.clone(), self.as_deployed(service, *self.running.get(name)?)))
            });
            self.release.services = services.collect();
            return;
        }

        let release = &mut self.release;
        release.services.clone_from(&base.services);
        release.removed.clone_from(&base.removed);
        release.secrets.extend(base.staged_secrets());
        release.commit.clone_from(&base.commit);
        release.changes_definition = base.changes_definition;
        release.is_monitored = base.is_monitored;
        release.rolls_back = base.rolls_back;
        release.deadline = base.deadline;
        release.reverts = base.reverts;
        release.snapshot.clone_from(&base.snapshot);
    }

    /// Returns a service of a finished release as it runs now, which can differ after a failure or a
    /// restore.
    fn as_deployed(&self, previous: &ProjectService, spec_id: SpecId) -> ProjectService {
        let spec = &self.view.specs[&spec_id];
        // Until a rollback has finished, the scales may be those of the release that failed.
        let is_running =
            spec.scale() > 0 && previous.policies.schedule.is_none() && !self.is_rolling_back;
        let has_fixed_scale = is_running && !is_global(spec) && spec.autoscaled.is_none();
        ProjectService {
            spec: spec_id,
            replicas: if has_fixed_scale { spec.scale() } else { previous.replicas },
            is_stopped: previous.is_stopped && !is_running,
            image: if spec_id == previous.spec { previous.image.clone() } else { None },
            ..previous.unchanged()
        }
    }

    pub(crate) fn current_secret(&self, name: &SecretName) -> Option<RequestId> {
        let id = SecretId { project: self.project.clone(), name: name.clone() };
        self.view.objects.secret_version(&id, None)
    }

    /// Returns the base release if it is still being deployed.
    pub(crate) fn unfinished(&self) -> Option<&Release> {
        self.base.as_ref().filter(|base| base.finished.is_none())
    }

    pub(crate) fn set_kind(&mut self, kind: ReleaseKind) {
        self.release.kind = kind;
        if kind.changes_definition() {
            self.release.changes_definition = true;
            self.release.is_monitored = matches!(kind, ReleaseKind::Files | ReleaseKind::Deploy);
        }
    }

    fn define(&mut self, definition: &Definition) -> Result<(), AdmissionError> {
        self.set_kind(ReleaseKind::Files);
        // A secret that the files no longer declare is external, and rollbacks leave it alone.
        let redefined = used_secrets(self.view, &definition.services);
        let release = &mut self.release;
        release.secrets.retain(|name, _| !redefined.contains(&name));
        release.rolls_back = definition.rolls_back;
        release.deadline = definition.deadline;
        release.commit.clone_from(&definition.commit);
        release.secrets.extend(definition.secrets.clone());
        if let Some(env_files) = &definition.env_files {
            release.env_files.clone_from(env_files);
        }
        if let Some(retained) = &definition.retained_services {
            release.services.retain(|name, _| retained.contains(name));
        }

        let number = release.number;
        for (name, service) in &definition.services {
            let mut service =
                ProjectService { declared_replicas: service.replicas, ..service.clone() };
            if service.restart > 0 || service.recreate.is_some() {
                service.restart = number;
            }
            if let Some(recreate) = &mut service.recreate {
                recreate.release_number = number;
            }
            self.set_service(name, service)?;
        }

        let names = Vec::from_iter(definition.services.keys().cloned());
        self.restart_dependents(&names);
        self.plan_pre_start_steps(&names);
        Ok(())
    }

    /// Adds or replaces a service, and plans its deployment.
    pub(crate) fn set_service(
        &mut self,
        name: &str,
        mut service: ProjectService,
    ) -> Result<(), AdmissionError> {
        self.check_service(name, &service)?;
        let previous = self.base.as_ref().and_then(|base| base.services.get(name));
        let is_scheduled = service.policies.schedule.is_some();
        let is_autoscaled = service.policies.autoscaling.is_some();
        if is_scheduled {
            service.replicas = 0;
            service.is_job = false;
        }
        // A different replica count would override the autoscaler's decision.
        if let Some(previous) = previous.filter(|previous| previous.scale() > 0)
            && is_autoscaled
            && service.scale() > 0
        {
            service.replicas = previous.replicas;
        }

        let deployed = self.running.get(name).map(|&id| {
            let spec = &self.view.specs[&id];
            DeployedService { spec: id, scale: spec.scale(), has_failed: spec.has_failed() }
        });
        let is_automatic = is_autoscaled || is_global(&self.view.specs[&service.spec]);
        let target = TargetService {
            spec: service.spec,
            count: ReplicaCount::new(service.scale(), is_automatic, is_scheduled),
            has_new_policies: previous.is_some_and(|previous| {
                previous.policies != service.policies
                    || is_scheduled && previous.is_stopped != service.is_stopped
            }),
        };

        service.change = plan(deployed, &target);
        service.is_kept = false;
        service.is_staged = service.change == ServiceChange::Replace
            && service.policies.rollout.is_some()
            && self.release.is_monitored;
        self.release.services.insert(name.to_owned(), service);
        Ok(())
    }

    fn check_service(&self, name: &str, service: &ProjectService) -> Result<(), AdmissionError> {
        let Draft { view, project, .. } = self;
        let spec = service.spec;
        if !view.specs.contains_key(&spec) {
            let text = format!("the cluster does not have the spec {} of {name}", spec.short());
            return Err(AdmissionError::Conflict(text));
        }

        let descriptor = view.require_descriptor(spec)?;
        if descriptor.project.name != **project || descriptor.service() != Some(name) {
            let text = format!("{} is not a release of {name} in {project}", spec.short());
            return Err(AdmissionError::Malformed(text));
        }
        check_members(name, view.specs[&spec].feature_level, view.members.values())
            .map_err(AdmissionError::Conflict)
    }

    /// Restarts those of `names` that ask for it when one of the others is replaced.
    pub(crate) fn restart_dependents(&mut self, names: &[String]) {
        let services = &mut self.release.services;
        let is_replaced = |name: &&String| {
            services[*name].change == ServiceChange::Replace || services[*name].recreate.is_some()
        };
        let replaced = Vec::from_iter(names.iter().filter(is_replaced));

        for (_, service) in services.iter_mut().filter(|(name, _)| names.contains(name)) {
            let spec = &self.view.specs[&service.spec];
            let info = spec.descriptor.iter().flat_map(|descriptor| &descriptor.service);
            if info.flat_map(|info| &info.restarts_with).any(|name| replaced.contains(&name))
                && !service.is_job
                && service.scale() > 0
                && spec.remaining_scale() > 0
            {
                service.restart = self.release.number;
            }
        }
    }

    /// Makes `pre_start` steps run exactly if their service is among `names` and gets a new version.
    fn plan_pre_start_steps(&mut self, names: &[String]) {
        let Some(base) = &self.base else { return };
        let number = self.release.number;
        let replaced = Vec::from_iter(names.iter().filter(|name| {
            base.services
                .get(*name)
                .is_some_and(|old| old.spec != self.release.services[*name].spec)
        }));

        for (name, step) in &mut self.release.services {
            let Some(parent) = &step.policies.pre_start_of else { continue };
            let was_skipped = base
                .services
                .get(name)
                .is_some_and(|old| (old.spec, old.replicas) == (step.spec, 0));
            match (replaced.contains(&parent), step.change) {
                (true, ServiceChange::Keep) => {
                    step.restart = number;
                    step.recreate = Some(Recreate { release_number: number, renews_volumes: true });
                    step.change = ServiceChange::Retry;
                }
                (false, _) if was_skipped => {
                    step.replicas = 0;
                    step.change = ServiceChange::Keep;
                }
                _ => {}
            }
        }
    }

    fn remove_all(&mut self, kind: ReleaseKind) {
        let Release { number, request, at, project_created_at, .. } = self.release;
        let empty = Release::empty(number, request, self.release.by.clone(), at);
        let removed = self.release.removed.iter().chain(self.running.keys()).cloned().collect();
        self.release = Release { removed, project_created_at, ..empty };
        self.set_kind(kind);
    }

    pub(crate) fn roll_back(
        &mut self,
        service: Option<&str>,
        to: Option<u64>,
    ) -> Result<(), AdmissionError> {
        if to.is_none() && self.is_rolling_back {
            return Err(AdmissionError::InProgress(format!(
                "{} is already rolling back a failed release\nsee its status: conduct history",
                self.project
            )));
        }

        let target = self.rollback_target(service, to).cloned().ok_or_else(|| {
            let subject = service.map_or_else(|| self.project.to_string(), str::to_owned);
            AdmissionError::Conflict(match to {
                Some(to) => {
                    format!("release {to} is not in the history of {subject}, or has not succeeded")
                }
                None => format!("{subject} has no earlier release to roll back to"),
            })
        })?;

        self.start_rollback(&target);
        if let Some(name) = service {
            self.release.commit = None;
            self.release.env_files =
                self.base.as_ref().map_or_default(|base| base.env_files.clone());
            return self.restore_one_service(name, &target);
        }

        self.release.secrets.clone_from(&target.secrets);
        let names = self.release.services.keys().chain(target.services.keys()).cloned();
        self.restore_services(&names.collect(), &target)
    }

    fn restore_one_service(&mut self, name: &str, target: &Release) -> Result<(), AdmissionError> {
        if !target.services[name].is_job {
            let all = self.release.services.iter().chain(&target.services);
            let steps = all.filter(|(_, step)| step.policies.pre_start_of.as_deref() == Some(name));
            let names = steps.map(|(step, _)| step.clone()).chain([name.to_owned()]);
            return self.restore_services(&names.collect(), target);
        }

        // The services that wait for the new job would take the old one's result for it.
        if self.unfinished().is_some() {
            return Err(AdmissionError::InProgress(format!(
                "{name} is a job, and a release is in progress\nroll back the whole project: conduct rollback"
            )));
        }
        self.set_service(name, self.restored(name, target))
    }

    pub(crate) fn start_rollback(&mut self, target: &Release) {
        self.set_kind(ReleaseKind::Rollback(target.number));
        self.release.rolls_back = true;
        self.release.snapshot = SnapshotState::None;
        self.release.deadline = target.deadline;
        self.release.commit.clone_from(&target.commit);
        self.release.env_files.clone_from(&target.env_files);
    }

    /// Returns services to their state in `target`, without running any job again.
    pub(crate) fn restore_services(
        &mut self,
        names: &SortedSet<String>,
        target: &Release,
    ) -> Result<(), AdmissionError> {
        let mut restored = Vec::new();
        for name in names {
            let Some(old) = target.services.get(name) else {
                self.release.services.remove(name);
                continue;
            };
            let job = if old.is_job { self.running.get(name) } else { None };
            if job == Some(&old.spec) {
                let drafted = self.release.services.get(name).filter(|job| job.spec == old.spec);
                let job = drafted.unwrap_or(old).unchanged();
                self.release.services.insert(name.clone(), job);
                continue;
            }

            let mut service = self.restored(name, target);
            if job.is_some() || old.policies.pre_start_of.is_some() {
                service.replicas = 0;
            }
            self.set_service(name, service)?;
            restored.push(name.clone());
        }
        self.restart_dependents(&restored);
        Ok(())
    }

    /// Returns a service as `target` defines it. Manual scales and stops are not rolled back, unless
    /// the client chose a release that only set those.
    fn restored(&self, name: &str, target: &Release) -> ProjectService {
        let old = &target.services[name];
        let monitor = old.plan.monitor.min(RolloutPlan::default().monitor);
        let mut service =
            ProjectService { plan: RolloutPlan { monitor, ..old.plan.clone() }, ..old.unchanged() };
        if !target.changes_definition {
            return service;
        }

        service.replicas = service.declared_replicas;
        service.is_scaled_manually = false;
        let mut earlier = self.history.succeeded().map(|(_, release)| release);
        let latest = self.base.as_ref().or_else(|| earlier.find(|old| !old.kind.is_down()));
        if let Some(latest) = latest.and_then(|release| release.services.get(name)) {
            service.is_stopped = latest.is_stopped;
            if latest.is_scaled_manually {
                service.scale_manually(latest.replicas);
            }
        }
        service
    }

    fn rollback_target(&self, service: Option<&str>, to: Option<u64>) -> Option<&Release> {
        let history = &self.history;
        let succeeded = history.succeeded().map(|(_, release)| release);
        let mut candidates = succeeded.filter(|release| {
            !release.kind.is_down()
                && service.is_none_or(|name| release.services.contains_key(name))
        });
        // Stopping or scaling after a failed deployment records specs that never finished deploying.
        let is_proven = |number: u64| {
            let mut earlier = history.0.values().filter(|other| other.number <= number);
            let origin = earlier.rfind(|other| other.changes_definition && other.is_in_effect());
            origin.is_some_and(|origin| {
                matches!(origin.finished, Some((_, DeploymentResult::Succeeded)))
            })
        };
        if let Some(to) = to {
            return candidates.find(|release| release.number == to && is_proven(to));
        }

        let is_latest_proven = is_proven(u64::MAX);
        candidates.filter(|old| old.changes_definition && !history.is_bad(old)).find(|old| {
            service.map_or_else(
                || !is_latest_proven || self.differs_from(old),
                |name| self.service_differs_from(name, old),
            )
        })
    }

    /// Returns whether `old` has other services, code, settings or secrets than the base release.
    fn differs_from(&self, old: &Release) -> bool {
        let mut services = old.services.iter().filter(|(_, service)| !service.is_job);
        self.base.is_none()
            || services.any(|(name, _)| self.service_differs_from(name, old))
            || self.running.keys().any(|name| !old.services.contains_key(name))
            || old.secrets.iter().any(|(name, version)| {
                self.release.secrets.get(name).is_some_and(|current| current != version)
            })
    }

    fn service_differs_from(&self, name: &str, old: &Release) -> bool {
        let old = &old.services[name];
        let current = self.base.as_ref().and_then(|base| base.services.get(name));
        let drafted = self.release.services.get(name);
        [current, drafted].into_iter().any(|service| {
            service
                .is_none_or(|service| service.spec != old.spec || service.policies != old.policies)
        })
    }

    /// Completes the release with what it removes and which secrets it changes, and checks its size.
    pub(crate) fn finish(mut self) -> Result<Release, AdmissionError> {
        let Draft { view, project, .. } = self;
        let used = used_secrets(view, &self.release.services);
        let mut secrets = std::mem::take(&mut self.release.secrets);
        let changed = secrets.iter().filter(|(name, new)| self.current_secret(name) != Some(**new));
        let changed_secrets = Vec::from_iter(changed.map(|(name, _)| name.clone()));
        secrets.retain(|name, _| used.contains(&name) || changed_secrets.contains(name));

        let mut release = Release { secrets, changed_secrets, ..self.release };
        if self.base.is_some() {
            release.removed.extend(self.running.into_keys());
        }
        release.removed.retain(|name| !release.services.contains_key(name));

        if !release.kind.is_down() {
            check_databases(view, project, &release)?;
        }

        if self.history.0.len() >= RELEASES_MAX * if release.kind.is_down() { 2 } else { 1 } {
            return Err(AdmissionError::InProgress(format!(
                "too many releases of {project} have superseded each other; wait for one to finish"
            )));
        }
        check_size(&release)?;
        Ok(release)
    }
}

/// Rejects a release that would remove, replace or restart a database that is initializing.
fn check_databases(
    view: &View,
    project: &ProjectName,
    release: &Release,
) -> Result<(), AdmissionError> {
    let Some(assignment) = view.assignments.get(project) else { return Ok(()) };
    let Some(deployment) = &assignment.deployment else { return Ok(()) };
    let keeps_secrets = |descriptor: &Descriptor| {
        let history = view.objects.releases(project);
        let mut names = descriptor.secrets.iter().map(|secret| &secret.id.name);
        history.0.get(&deployment.release).is_some_and(|current| {
            names.all(|name| release.secrets.get(name) == current.secrets.get(name))
        })
    };

    for &spec in assignment.specs.keys() {
        let Ok(descriptor) = view.require_descriptor(spec) else { continue };
        let Some(name) = descriptor.service() else { continue };
        if !is_initializing(assignment, spec, descriptor) {
            continue;
        }

        // An update that adds the database can only be aborted as a whole.
        let is_added = deployment.specs.get(&spec).is_some_and(|own| own.previous_scale == 0);
        let can_stop = !(is_added && assignment.is_applying() && deployment.has_served);
        let is_allowed = release.services.get(name).is_some_and(|service| {
            if service.is_stopped {
                return can_stop && release.kind == ReleaseKind::Stop;
            }
            service.spec == spec
                && service.replicas > 0
                && service.restart < release.number
                && keeps_secrets(descriptor)
        });
        if !is_allowed {
            let remedy = if can_stop { format!("stop {name}") } else { "rollout abort".to_owned() };
            return Err(AdmissionError::InProgress(format!(
                "this command would interrupt {name}, which may still be initializing its volume\n\
                 wait until it is ready, or stop it: conduct {remedy} --project {project}"
            )));
        }
    }
    Ok(())
}

fn used_secrets<'v>(
    view: &'v View,
    services: &SortedMap<String, ProjectService>,
) -> SortedSet<&'v SecretName> {
    let descriptors =
        services.values().filter_map(|service| view.require_descriptor(service.spec).ok());
    descriptors.flat_map(|descriptor| &descriptor.secrets).map(|secret| &secret.id.name).collect()
}

fn check_size(release: &Release) -> Result<(), AdmissionError> {
    let services = &release.services;
    if services.len() > SERVICES_MAX || release.secrets.len() > SECRETS_MAX {
        return Err(AdmissionError::Malformed(format!(
            "a project can have at most {SERVICES_MAX} services and {SECRETS_MAX} secrets"
        )));
    }
    if let Some((name, _)) = services.iter().find(|(_, service)| service.replicas > SCALE_MAX) {
        return Err(AdmissionError::Malformed(format!(
            "{name} has more than {SCALE_MAX} replicas"
        )));
    }

    let scheduled = services.values().filter(|service| service.policies.schedule.is_some());
    if scheduled.count() > Schedule::COUNT_MAX {
        let text = format!("a project can have at most {} cron jobs", Schedule::COUNT_MAX);
        return Err(AdmissionError::Conflict(text));
    }
    Ok(())
}

/// Returns the next release's [`Release::project_created_at`].
fn created_at(
    view: &View,
    project: &ProjectName,
    history: &ReleaseHistory,
    now: WallTime,
) -> Option<WallTime> {
    // A purge has taken effect once its services have stopped, even if its result is not known.
    let is_new = history.is_purged()
        || history.0.last_key_value().is_none_or(|(_, last)| {
            last.kind == ReleaseKind::Purge
                && view.services(project).values().all(|id| view.specs[id].scale() == 0)
        });
    let previous = view.project_created_at(project);
    if !is_new {
        return previous;
    }
    let earliest = previous.map_or(0, |at| at.as_millis().saturating_add(1));
    Some(now.max(WallTime::from_millis(earliest)))
}

pub(crate) fn is_global(spec: &SpecView) -> bool {
    spec.descriptor.as_ref().is_some_and(|descriptor| descriptor.placement.spread.is_global)
}
