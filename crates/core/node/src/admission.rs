//! Admission control: validates rollout and deployment requests and turns them into replicated
//! records.
//!
//! Callers read from a quorum first, so that validation sees earlier requests. Two conflicting
//! requests can still both pass if they reach different nodes at the same time. The project's owner
//! node resolves this later: of two rollouts, one fails, and of two deployments, one is
//! rejected.

use conduct_membership::Status;
use conduct_model::runtime::Descriptor;
use conduct_model::{
    BundleId, RequestId, RolloutPlan, SecretId, SecretName, SortedMap, SortedSet, Strategy,
    SystemName, TimeSpan, WallTime,
};
use conduct_scheduler::{
    Amounts, Apply, ApplyId, ApplyKind, ApplyResult, ApplyStage, Excess, ProjectService,
    RolloutRequest, ServiceChange,
};

use crate::cluster::{ApplyHistory, RolloutHistoryEntry, SCALE_MAX, Secret};
use crate::features::feature_name;
use crate::view::{MemberView, View};

/// Maximum number of unfinished rollouts per project.
const QUEUE_MAX: usize = 8;

/// How long a rolling update watches for errors after it starts the last new instance. Applies to
/// releases that serve ingress traffic. Must exceed the five seconds that the ingress needs to
/// detect a hung instance.
const PUBLIC_MONITOR_MILLIS: u64 = 8_000;

/// Maximum number of deployment records per project. Old records are pruned only while no
/// deployment is in progress, so without this limit, overlapping deployments could grow the history
/// forever.
const APPLIES_MAX: usize = 30;

/// Maximum number of services per project. This bounds the size of the record that assigns the
/// project's instances to nodes.
const SERVICES_MAX: usize = 200;
const SECRETS_MAX: usize = 200;

/// The client-supplied parameters of a rollout, except the plan for how instances are replaced.
#[derive(Clone, Debug)]
pub struct RolloutParams {
    pub id: RequestId,
    pub new: BundleId,
    /// The release to replace. Defaults to the running release with the same name and compatibility
    /// version.
    pub replace: Option<BundleId>,
    pub scale: Option<u32>,
    pub is_queued: bool,
    /// Whether the client explicitly set how long the rollout monitors the new release.
    pub has_monitor: bool,
    pub by: String,
    pub at: WallTime,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdmittedRollout {
    /// The request duplicates the existing rollout with this ID.
    Existing(RequestId),
    New(Box<RolloutRequest>),
}

/// A client's request to deploy, roll back or remove a project.
#[derive(Clone, Debug)]
pub struct ApplyRequest {
    pub kind: ApplyKind,
    pub services: SortedMap<String, ProjectService>,
    /// Existing services to keep even though they are not in `services`. `None` keeps all of them.
    pub retained_services: Option<SortedSet<String>>,
    pub secrets: SortedMap<SecretName, RequestId>,
    pub rolls_back: bool,
    pub deadline: TimeSpan,
    pub by: String,
    pub at: WallTime,
    pub commit: Option<String>,
    /// `None` keeps the env files of the current release.
    pub env_files: Option<Vec<String>>,
    /// Overrides the grace period of the services that the request lists or removes.
    pub stop_timeout: Option<TimeSpan>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdmissionError {
    Malformed(String),
    Conflict(String),
    /// Another rollout or deployment in the same project must finish first.
    InProgress(String),
    Unchanged(String),
    /// The project is rolling back. The request can be repeated when it has finished.
    RollingBack(String),
    /// More than one running release with this name is a candidate for replacement.
    Ambiguous(String, Vec<BundleId>),
    /// The request would exceed a quota. Carries an optional hint for the user.
    OverQuota(Excess, Option<&'static str>),
}

impl View {
    /// Validates a rollout request and builds the record to replicate. The `plan` callback is told
    /// whether old and new instances may run concurrently.
    pub fn admit_rollout(
        &self,
        params: RolloutParams,
        plan: impl FnOnce(bool) -> Result<RolloutPlan, &'static str>,
    ) -> Result<AdmittedRollout, AdmissionError> {
        let new = params.new;
        let descriptor = self.require_descriptor(params.new)?;
        let service = &descriptor.name;
        let system = &descriptor.system.name;
        let rollouts = self.objects.rollouts();
        let unfinished: Vec<_> = rollouts
            .iter()
            .filter(|rollout| rollout.system == *system && rollout.finished.is_none())
            .collect();

        let duplicate = rollouts.iter().find(|rollout| rollout.id == params.id);
        let is_same = |rollout: &&&RolloutHistoryEntry| {
            rollout.request.new == new && rollout.request.old != Some(new)
        };
        if let Some(same) = duplicate.or(unfinished.last().filter(is_same).copied()) {
            return Ok(AdmittedRollout::Existing(same.id));
        }

        if let Some(other) =
            unfinished.first().filter(|_| !params.is_queued || unfinished.len() >= QUEUE_MAX)
        {
            let hint =
                if params.is_queued { "the queue is full" } else { "to wait for it, add --queue" };
            return Err(rollout_in_progress_error(other, hint));
        }
        if self.objects.applies(system).0.values().any(|apply| apply.finished.is_none())
            && !params.is_queued
        {
            return Err(AdmissionError::InProgress(format!(
                "a deployment of project {system} is in progress\nto wait for it, add --queue"
            )));
        }

        let old = params
            .replace
            .map_or_else(|| self.unique_predecessor(descriptor), |release| Ok(Some(release)))?;
        if let Some((project, name)) =
            old.into_iter().chain([new]).find_map(|id| self.project_service(id))
        {
            return Err(AdmissionError::Conflict(format!(
                "{name} is a service of {project}, so only a release of that project can change it\n\
                 use conduct up, conduct restart, or conduct deploy IMAGE --replace {project}/{name}"
            )));
        }
        let mut can_overlap = descriptor.can_overlap;
        if let Some(old) = old {
            can_overlap &= self.check_predecessor(old, descriptor)?.can_overlap;
        }

        let is_restart = old == Some(new) && unfinished.is_empty();
        if is_restart && params.replace.is_none() {
            return Err(AdmissionError::Unchanged(format!(
                "{service} {} is already running",
                new.short()
            )));
        }

        let mut plan =
            plan(can_overlap).map_err(|message| AdmissionError::Malformed(message.to_owned()))?;
        if is_restart && (params.scale.is_some() || plan.strategy != Strategy::Rolling) {
            let text = "a restart cannot change the scale, and supports only the rolling strategy";
            return Err(AdmissionError::Malformed(text.to_owned()));
        }

        // Skip the extended monitoring for rollbacks, so that the bad release is removed quickly.
        let has_served = rollouts
            .iter()
            .any(|rollout| rollout.has_succeeded() && rollout.old_release() == Some(new));
        if !params.has_monitor && old.is_some_and(|old| old != new) && !has_served {
            extend_monitoring_if_public(descriptor, &mut plan);
        }

        let is_successor = |id: &BundleId| {
            self.require_descriptor(*id).is_ok_and(|candidate| is_compatible(candidate, descriptor))
        };
        let request = RolloutRequest {
            service: service.clone(),
            old,
            new,
            successors: unfinished
                .iter()
                .map(|rollout| rollout.request.new)
                .filter(is_successor)
                .collect(),
            scale: params.scale,
            plan,
            is_queued: params.is_queued,
            number: rollouts
                .iter()
                .map(|rollout| rollout.request.number.saturating_add(1))
                .max()
                .unwrap_or(0),
            by: params.by,
            at: params.at,
            is_step: false,
        };

        // The resource needs of a queued rollout are unknown until it starts.
        if unfinished.is_empty() {
            self.check_rollout_quota(&request)?;
        }
        Ok(AdmittedRollout::New(Box::new(request)))
    }

    /// Returns the value that distinguishes a project from purged ones with the same name. `None`
    /// if it has no release or an older version created it.
    pub fn project_created_at(&self, project: &SystemName) -> Option<WallTime> {
        let mut applies = self.objects.applies(project).0;
        // Of two releases with the same number, the owner is about to reject one.
        if let Some(state) = self.projects.get(project)
            && applies.contains_key(&state.apply)
        {
            applies.retain(|id, _| *id == state.apply || id.number != state.apply.number);
        }
        applies.values().filter_map(|apply| apply.project_created_at).max()
    }

    /// Validates a deployment request and builds the record to replicate. The record describes the
    /// whole project, so it also includes existing services that the request leaves in place
    /// without listing them.
    pub fn admit_apply(
        &self,
        project: &SystemName,
        request: ApplyRequest,
    ) -> Result<Apply, AdmissionError> {
        let rollouts = self.objects.rollouts();
        if let Some(open) =
            rollouts.iter().find(|rollout| rollout.system == *project && rollout.finished.is_none())
        {
            return Err(rollout_in_progress_error(open, "wait for it, or abort it"));
        }

        let mut applies = self.objects.applies(project);
        let mut running = self.services(project);
        let is_down = request.kind.is_down();
        if applies.0.len() >= APPLIES_MAX * if is_down { 2 } else { 1 } {
            let text = format!(
                "too many releases of {project} have superseded each other; wait for one to finish"
            );
            return Err(AdmissionError::InProgress(text));
        }

        // A purge has taken effect once its services have stopped, even if its result is not known.
        let is_new = applies.is_purged()
            || applies.0.last_key_value().is_none_or(|(_, last)| {
                last.kind == ApplyKind::Purge
                    && running.values().all(|id| self.bundles[id].scale() == 0)
            });
        let mut project_created_at = self.project_created_at(project);
        if is_new {
            let earliest = project_created_at.map_or(0, |at| at.as_millis().saturating_add(1));
            project_created_at = Some(request.at.max(WallTime::from_millis(earliest)));
        }

        let number = self.next_release_number(project, &applies);
        // Build on the release that the project is returning to, not on the one that failed.
        let failed = self.rolling_back(project).and_then(|id| applies.0.remove(&id));
        let current =
            applies.current().map(|(_, apply)| apply).filter(|apply| !apply.kind.is_down());
        if let Some(current) = current.filter(|_| failed.is_some()) {
            let loaded = current
                .services
                .iter()
                .filter(|(_, spec)| self.bundles.contains_key(&spec.release));
            running.extend(loaded.map(|(name, spec)| (name.clone(), spec.release)));
        }

        let inherited = applies.current().filter(|(_, apply)| apply.finished.is_none() && !is_down);
        let mut apply = Apply {
            number,
            kind: request.kind,
            inherits: inherited.map(|(id, _)| *id),
            changes_definition: request.kind.changes_definition()
                || inherited.is_some_and(|(_, apply)| apply.changes_definition),
            services: SortedMap::new(),
            removed: SortedSet::new(),
            secrets: request.secrets,
            changed_secrets: Vec::new(),
            rolls_back: request.rolls_back,
            deadline: request
                .stop_timeout
                .map_or(request.deadline, |timeout| request.deadline.max(timeout.times(2))),
            by: request.by,
            at: request.at,
            commit: request.commit,
            env_files: request
                .env_files
                .or_else(|| Some(current?.env_files.clone()))
                .unwrap_or_default(),
            stop_timeouts: SortedMap::new(),
            finished: None,
            verdict: None,
            reverts: None,
            project_created_at,
        };

        let with_timeout = |name: String| Some((name, request.stop_timeout?));
        apply.stop_timeouts.extend(request.services.keys().cloned().filter_map(with_timeout));
        for (name, mut service) in request.services {
            self.check_service(project, &name, &service)?;
            service.change = match running.get(&name).map(|id| (*id, &self.bundles[id])) {
                _ if !request.kind.changes_definition() => service.change,
                Some((release, bundle)) if release == service.release => match bundle.scale() {
                    _ if bundle.last_failure.is_some() && bundle.error.is_some() => {
                        ServiceChange::Retry
                    }
                    1.. if bundle.autoscaled.is_some() && service.replicas > 0 => {
                        ServiceChange::Keep
                    }
                    scale if scale == service.scale() => ServiceChange::Keep,
                    _ => ServiceChange::Scale,
                },
                Some((_, bundle)) if bundle.scale() > 0 => ServiceChange::Replace,
                _ => ServiceChange::Create,
            };
            if request.kind == ApplyKind::Files && service.restart > 0 {
                service.restart = number;
            }
            if let Some(recreate) =
                service.recreate.as_mut().filter(|recreate| recreate.release == 0)
            {
                recreate.release = number;
                service.restart = number;
            }
            apply.services.insert(name, service);
        }
        self.restart_dependents(&mut apply)?;

        // A deployment inherits the remaining work of the unfinished one that it supersedes.
        let is_unfinished = current.is_some_and(|apply| apply.finished.is_none());
        for (name, service) in current.iter().flat_map(|current| self.carry_over(current, &running))
        {
            if request.retained_services.as_ref().is_none_or(|names| names.contains(&name)) {
                apply.services.entry(name).or_insert(service);
            }
        }

        if let Some(open) = current.filter(|_| is_unfinished) {
            apply.removed.clone_from(&open.removed);
            for (name, version) in &open.secrets {
                apply.secrets.entry(name.clone()).or_insert(*version);
            }
        }

        let changed = apply.secrets.iter().filter(|(name, version)| {
            let id = SecretId { system: project.clone(), name: (*name).clone() };
            self.objects.version::<Secret>(&id.to_string()) != Some(**version)
        });
        apply.changed_secrets = changed.map(|(name, _)| name.clone()).collect();

        apply.removed.extend(running.into_keys().filter(|_| current.is_some() || is_down));
        apply.removed.retain(|name| !apply.services.contains_key(name));
        apply.stop_timeouts.extend(apply.removed.iter().cloned().filter_map(with_timeout));

        if apply.services.len() > SERVICES_MAX || apply.secrets.len() > SECRETS_MAX {
            return Err(AdmissionError::Malformed(format!(
                "a project can have at most {SERVICES_MAX} services and {SECRETS_MAX} secrets"
            )));
        }
        crate::policies::admit(&mut apply, current).map_err(AdmissionError::Conflict)?;
        self.check_apply_quota(project, &apply)?;
        Ok(apply)
    }

    /// Restarts the unchanged services that ask for it when the release replaces their dependency.
    fn restart_dependents(&self, apply: &mut Apply) -> Result<(), AdmissionError> {
        let replaced = apply.services.iter().filter(|(_, service)| {
            service.change == ServiceChange::Replace || service.recreate.is_some()
        });
        let replaced = Vec::from_iter(replaced.map(|(name, _)| name.clone()));

        for service in apply.services.values_mut().filter(|_| !apply.kind.is_operation()) {
            let info = self.require_descriptor(service.release)?.service.iter();
            if info.flat_map(|info| &info.restarts_with).any(|name| replaced.contains(name))
                && !service.is_job
                && service.scale() > 0
                && self.bundles[&service.release].remaining_scale() > 0
            {
                service.restart = apply.number;
            }
        }
        Ok(())
    }

    pub(crate) fn next_release_number(&self, project: &SystemName, applies: &ApplyHistory) -> u64 {
        let last =
            applies.0.keys().last().max(self.projects.get(project).map(|state| &state.apply));
        last.map_or(0, |id| id.number).saturating_add(1)
    }

    /// Returns the release that has failed and is being rolled back, if any.
    pub(crate) fn rolling_back(&self, project: &SystemName) -> Option<ApplyId> {
        let state = self.projects.get(project)?;
        matches!(state.stage, ApplyStage::RollingBack(_)).then_some(state.apply)
    }

    /// Returns the services of the release `current` as its successor lists them if it does not
    /// change them. After a failed release or a restore, what runs can differ from `current`.
    pub(crate) fn carry_over(
        &self,
        current: &Apply,
        running: &SortedMap<String, BundleId>,
    ) -> SortedMap<String, ProjectService> {
        if current.finished.is_none() {
            return current.services.clone();
        }

        let keep = |(name, previous): (&String, &ProjectService)| {
            let release = *running.get(name)?;
            let bundle = &self.bundles[&release];
            let is_running = bundle.scale() > 0 && previous.policies.schedule.is_none();
            let is_global = bundle.descriptor.as_ref().is_some_and(|spec| spec.spread.is_global);
            let has_fixed_scale = is_running && !is_global && bundle.autoscaled.is_none();
            let service = ProjectService {
                release,
                replicas: if has_fixed_scale { bundle.scale() } else { previous.replicas },
                is_stopped: previous.is_stopped && !is_running,
                restart: 0,
                recreate: None,
                is_kept: true,
                image: previous.image.clone().filter(|_| release == previous.release),
                change: ServiceChange::Keep,
                changes: Vec::new(),
                ..previous.clone()
            };
            Some((name.clone(), service))
        };
        current.services.iter().filter_map(keep).collect()
    }

    /// Builds the request that rolls a project, or one of its services, back to deployment number
    /// `to`. The default target is the latest successful deployment that differs from what is
    /// running.
    ///
    /// Jobs that have already run are not rerun. The request references the secret versions that
    /// the target deployment used, even if those versions have since been deleted.
    pub fn rollback_request(
        &self,
        project: &SystemName,
        service: Option<&str>,
        to: Option<u64>,
        by: String,
        at: WallTime,
    ) -> Result<ApplyRequest, AdmissionError> {
        let applies = self.objects.applies(project);
        let running = self.services(project);
        let target = rollback_target(&applies, &running, service, to).ok_or_else(|| {
            let subject = service.map_or_else(|| project.to_string(), str::to_owned);
            AdmissionError::Conflict(match to {
                Some(to) => {
                    format!("release {to} is not in the history of {subject}, or has not succeeded")
                }
                None => format!("{subject} has no earlier release to roll back to"),
            })
        })?;

        // Manual scales and stops are kept, unless the client chose a release that only set those.
        let mut latest =
            applies.current().into_iter().chain(applies.succeeded()).map(|entry| entry.1);
        let latest =
            latest.find(|apply| !apply.kind.is_down()).filter(|_| target.changes_definition);
        // A release that changes individual services may list no secrets.
        let mut earlier =
            applies.succeeded().map(|entry| entry.1).filter(|apply| apply.number <= target.number);
        let with_secrets = earlier
            .find(|apply| apply.kind == ApplyKind::Files || !apply.secrets.is_empty())
            .unwrap_or(target);

        let mut services = SortedMap::new();
        let mut retained = SortedSet::new();
        for (name, spec) in
            target.services.iter().filter(|entry| service.is_none_or(|name| name == entry.0))
        {
            let has_run = spec.is_job && service.is_none() && running.contains_key(name);
            if has_run && running[name] == spec.release {
                retained.insert(name.clone());
                continue;
            }

            let monitor = spec.plan.monitor.min(RolloutPlan::default().monitor);
            let plan = RolloutPlan { monitor, ..spec.plan.clone() };
            let last = latest.and_then(|apply| apply.services.get(name)).unwrap_or(spec);
            let scaled = if last.is_scaled { last } else { spec };
            let replicas = if has_run { 0 } else { scaled.replicas };
            let changes = Vec::new();
            let restored = ProjectService {
                is_kept: false,
                is_scaled: scaled.is_scaled,
                is_stopped: last.is_stopped,
                restart: 0,
                recreate: None,
                plan,
                replicas,
                changes,
                ..spec.clone()
            };
            services.insert(name.clone(), restored);
        }

        Ok(ApplyRequest {
            kind: ApplyKind::Rollback(target.number),
            services,
            retained_services: Some(retained).filter(|_| service.is_none()),
            secrets: if service.is_none() {
                with_secrets.secrets.clone()
            } else {
                SortedMap::new()
            },
            rolls_back: true,
            deadline: target.deadline,
            commit: target.commit.clone().filter(|_| service.is_none()),
            env_files: service.is_none().then(|| target.env_files.clone()),
            stop_timeout: None,
            by,
            at,
        })
    }

    /// Returns the running releases that have the same name and compatibility version as `new`.
    pub fn predecessors<'v>(
        &'v self,
        new: &'v Descriptor,
    ) -> impl Iterator<Item = (BundleId, &'v Descriptor)> {
        let running = self.bundles.iter().filter(|(_, bundle)| bundle.scale() > 0);
        let running = running.filter_map(|(id, bundle)| Some((*id, bundle.descriptor.as_deref()?)));
        running.filter(|(_, descriptor)| is_compatible(descriptor, new))
    }

    pub(crate) fn require_descriptor(
        &self,
        bundle: BundleId,
    ) -> Result<&Descriptor, AdmissionError> {
        let descriptor = self.bundles.get(&bundle).and_then(|view| view.descriptor.as_deref());
        descriptor.ok_or_else(|| {
            AdmissionError::Conflict(format!(
                "this node cannot read the record of {}",
                bundle.short()
            ))
        })
    }

    fn unique_predecessor(&self, new: &Descriptor) -> Result<Option<BundleId>, AdmissionError> {
        let candidates: Vec<BundleId> = self.predecessors(new).map(|(id, _)| id).collect();
        match candidates[..] {
            [] | [_] => Ok(candidates.first().copied()),
            _ => Err(AdmissionError::Ambiguous(new.name.clone(), candidates)),
        }
    }

    fn check_predecessor(
        &self,
        id: BundleId,
        new: &Descriptor,
    ) -> Result<&Descriptor, AdmissionError> {
        let old = self.require_descriptor(id)?;
        let problem = match () {
            () if self.bundles[&id].scale() == 0 => {
                format!("is not running\nstart it: conduct run {}", id.short())
            }
            () if old.name != new.name => {
                format!("cannot be replaced by a bundle named {}", new.name)
            }
            () if old.system.name != new.system.name => format!(
                "belongs to the system {}, and the new release to {}\nkeep the system, or run the new release and stop the old one",
                old.system.name, new.system.name
            ),
            () => return Ok(old),
        };
        Err(AdmissionError::Conflict(format!("{} {} {problem}", old.name, id.short())))
    }

    fn check_service(
        &self,
        project: &SystemName,
        name: &str,
        service: &ProjectService,
    ) -> Result<&Descriptor, AdmissionError> {
        let release = service.release;
        if !self.bundles.contains_key(&release) {
            let text =
                format!("the cluster does not have the release {} of {name}", release.short());
            return Err(AdmissionError::Conflict(text));
        }

        let descriptor = self.require_descriptor(release)?;
        if descriptor.system.name != *project || descriptor.service() != Some(name) {
            let text = format!("{} is not a release of {name} in {project}", release.short());
            return Err(AdmissionError::Malformed(text));
        }
        if service.replicas > SCALE_MAX {
            return Err(AdmissionError::Malformed(format!(
                "{name} has more than {SCALE_MAX} replicas"
            )));
        }

        check_members(name, self.bundles[&release].feature_level, self.members.values())
            .map_err(AdmissionError::Conflict)?;
        Ok(descriptor)
    }

    /// Rejects a rollout that would exceed a quota, either in its final state or while both
    /// releases are running.
    fn check_rollout_quota(&self, request: &RolloutRequest) -> Result<(), AdmissionError> {
        let new = self.require_descriptor(request.new)?;
        let (old_cost, old_scale) = match request.old {
            Some(old) => {
                (Amounts::of_descriptor(self.require_descriptor(old)?), self.bundles[&old].scale())
            }
            None => Default::default(),
        };
        let scale = request.scale.unwrap_or(old_scale).max(1);
        let before = old_cost.times(old_scale);
        let after = Amounts::of_descriptor(new).times(scale);
        let system = &new.system.name;
        let volumes = self.additional_volume_usage(new);
        self.check_quota(system, after.minus(before).plus(volumes), None)?;

        let surge = match &request.plan.strategy {
            Strategy::Rolling => 0,
            Strategy::BlueGreen => scale,
            Strategy::Canary { steps, .. } => {
                scale.saturating_mul(steps.last().copied().unwrap_or(0).into()).div_ceil(100)
            }
        };
        let surge = surge.max(request.plan.max_surge).min(scale);

        // Usage peaks when the first new instances run alongside all old ones, or when the last old
        // instance runs alongside all new ones.
        let last_old = old_cost.times(surge.min(1));
        let peak_increase =
            Amounts::of_descriptor(new).times(surge).at_least(after.plus(last_old).minus(before));
        let hint =
            "old and new instances run side by side; to stop an old one first, add --max-surge 0";
        self.check_quota(system, peak_increase.plus(volumes), Some(hint))
    }

    /// Rejects a deployment if the project would exceed a quota once the deployment is complete.
    /// Intermediate steps are not checked here. If one of them exceeds the quota, the deployment
    /// rolls back later.
    fn check_apply_quota(&self, project: &SystemName, apply: &Apply) -> Result<(), AdmissionError> {
        let mut before = Amounts::default();
        let mut after = Amounts::default();
        let mut volumes = SortedMap::new();
        for (name, release) in self.services(project) {
            if apply.services.get(&name).is_none_or(|service| !service.is_kept) {
                let cost = Amounts::of_descriptor(self.require_descriptor(release)?);
                before = before.plus(cost.times(self.bundles[&release].remaining_scale()));
            }
        }

        for service in
            apply.services.values().filter(|service| !service.is_kept && service.scale() > 0)
        {
            let descriptor = self.require_descriptor(service.release)?;
            after = after.plus(Amounts::of_descriptor(descriptor).times(if service.is_job {
                0
            } else {
                service.replicas
            }));
            // Count volumes that several services share only once.
            let names: Vec<_> = descriptor.volumes.iter().map(|volume| &volume.name).collect();
            volumes.insert(names, self.additional_volume_usage(descriptor));
        }

        self.check_quota(project, after.minus(before).plus(volumes.into_values().sum()), None)
    }

    fn check_quota(
        &self,
        system: &SystemName,
        additional: Amounts,
        hint: Option<&'static str>,
    ) -> Result<(), AdmissionError> {
        self.quota_excess(system, additional)
            .map_or(Ok(()), |excess| Err(AdmissionError::OverQuota(excess, hint)))
    }
}

/// Rejects a release that needs features that some member's `conductd` has not reported as
/// supported. Members that are down are checked too, because they may return, unless they have
/// never reported their features.
pub(crate) fn check_members<'m>(
    release: &str,
    level: u16,
    mut members: impl Iterator<Item = &'m MemberView>,
) -> Result<(), String> {
    let lacks_feature = |member: &&MemberView| match (member.status, member.feature_level) {
        (Status::Left, _) | (Status::Down, None) => false,
        (_, known) => known.unwrap_or(0) < level,
    };
    let Some(member) = members.find(lacks_feature) else { return Ok(()) };

    let node =
        member.address.map_or_else(|| member.uid.to_string(), |address| address.ip().to_string());
    let problem = match member.feature_level {
        None => "has not reported its version yet\ntry again in a moment".to_owned(),
        Some(_) => format!(
            "is too old for that (version {})\n\
             upgrade it: conduct cluster upgrade {node} --to RELEASE",
            member.build
        ),
    };
    Err(format!(
        "{release} needs {}, and the node {node} {problem}\n\
         if the node is permanently gone: conduct node remove {node}",
        feature_name(level)
    ))
}

fn rollback_target<'a>(
    applies: &'a ApplyHistory,
    running: &SortedMap<String, BundleId>,
    service: Option<&str>,
    to: Option<u64>,
) -> Option<&'a Apply> {
    let (current_id, current) =
        applies.0.iter().rfind(|(_, apply)| apply.changes_definition && apply.is_in_effect())?;
    let with_secrets = applies.succeeded().find(|(_, apply)| !apply.secrets.is_empty());
    let secrets = with_secrets.map(|(_, apply)| &apply.secrets);
    let is_unfinished = Some(current_id) != applies.definitions().next().map(|entry| entry.0);
    let differs = |apply: &Apply| {
        let is_different = |(name, spec): (&String, &ProjectService)| {
            running.get(name) != Some(&spec.release)
                || current.services.get(name).is_some_and(|now| now.policies != spec.policies)
        };
        match service {
            Some(service) => apply.services.get_key_value(service).is_some_and(is_different),
            None => {
                is_unfinished
                    || apply.services.iter().filter(|(_, spec)| !spec.is_job).any(is_different)
                    || running.keys().any(|name| !apply.services.contains_key(name))
                    || secrets.is_some_and(|all| {
                        apply
                            .secrets
                            .iter()
                            .any(|(name, version)| all.get(name).is_some_and(|now| now != version))
                    })
            }
        }
    };

    let succeeded =
        applies.succeeded().map(|(_, apply)| apply).filter(|apply| !apply.kind.is_down());
    let mut candidates =
        succeeded.filter(|apply| service.is_none_or(|name| apply.services.contains_key(name)));
    // Stopping or scaling after a failed deployment records specs that never finished deploying.
    let was_deployed = |apply: &Apply| {
        let mut earlier = applies.0.values().filter(|other| other.number <= apply.number);
        let origin = earlier.rfind(|other| other.changes_definition && other.is_in_effect());
        origin.is_some_and(|origin| matches!(origin.finished, Some((_, ApplyResult::Succeeded))))
    };
    candidates.find(|apply| {
        to.map_or_else(
            || apply.changes_definition && !applies.is_bad(apply) && differs(apply),
            |to| apply.number == to && was_deployed(apply),
        )
    })
}

fn rollout_in_progress_error(other: &RolloutHistoryEntry, hint: &str) -> AdmissionError {
    let service = &other.request.service;
    let system = &other.system;
    AdmissionError::InProgress(format!(
        "a rollout of {service} is running in {system}\n{hint}\nsee it: conduct rollout show {service}"
    ))
}

fn is_compatible(one: &Descriptor, other: &Descriptor) -> bool {
    one.name == other.name && one.compatibility_version == other.compatibility_version
}

fn extend_monitoring_if_public(release: &Descriptor, plan: &mut RolloutPlan) {
    if plan.strategy == Strategy::Rolling
        && release.endpoints.values().any(|endpoint| !endpoint.acls.is_empty())
    {
        let remaining = PUBLIC_MONITOR_MILLIS.saturating_sub(plan.min_ready.as_millis());
        plan.monitor = plan.monitor.max(TimeSpan::millis(remaining));
    }
}
