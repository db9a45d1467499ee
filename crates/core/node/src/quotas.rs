//! Quota admission: compares the totals that projects have requested with their quotas.
//!
//! The scheduler knows nothing about quotas. Whatever can grow without a request therefore counts at
//! its maximum, and whatever a release stops or shrinks counts until that has happened. An automatic
//! rollback needs no admission, so what it would restore counts until monitoring has finished.

use conduct_membership::Status;
use conduct_model::runtime::Descriptor;
use conduct_model::{ProjectName, ServiceChange, SortedMap, SortedSet, SpecId, VolumeId, previews};
use conduct_scheduler::{
    Amounts, DeploymentStage, Excess, ProjectService, Quota, Release, ReleaseKind, RolloutRequest,
    Schedule, competes, covers,
};

use crate::cluster::{Object, ReleaseHistory, RolloutHistoryEntry, Secret};
use crate::view::{SpecView, View};

/// The number of instances that one preview, and all previews of a project, can have by default.
const PREVIEW_INSTANCES_MAX: u32 = 32;
const PREVIEWS_INSTANCES_MAX: u32 = 128;

/// Stores quotas as replicated objects, keyed by the name pattern of the projects that they apply
/// to.
impl Object for Quota {
    const KIND: &'static str = "quota";
}

/// A request that can increase what a project uses of its quotas.
#[derive(Clone, Copy, Debug)]
pub enum QuotaRequest<'a> {
    Release(&'a Release),
    Rollout(&'a RolloutRequest),
    /// Sets the scale of a spec.
    Scale(SpecId, u32),
    /// Changes the scale of a spec by this number.
    Offset(SpecId, i32),
    /// Creates or resizes a volume. The default is its current or declared size.
    Volume(&'a VolumeId, Option<u64>),
    /// Adds this many secrets.
    Secrets(u32),
}

impl SpecView {
    /// Returns the desired number of instances, excluding those that have completed.
    pub fn remaining_scale(&self) -> u32 {
        self.scale().saturating_sub(self.completed)
    }
}

impl View {
    /// Returns the requested total of all projects whose names match `pattern`.
    pub fn quota_usage(&self, pattern: &str) -> Amounts {
        Demand::of(self, |other| covers(pattern, other)).total()
    }

    /// Returns the first limit that `request` would exceed. A request that adds nothing to a total
    /// always passes, even if that total is over its limit.
    pub fn check_quotas(
        &self,
        project: &ProjectName,
        request: QuotaRequest<'_>,
    ) -> Result<(), Excess> {
        let excess = self.quotas_of(project).into_iter().find_map(|(pattern, quota)| {
            let mut demand = Demand::of(self, |other| competes(&pattern, project.as_str(), other));
            let before = demand.total();
            demand.add_request(project, request);
            quota.excess(&pattern, before, demand.total().minus(before))
        });
        excess.map_or(Ok(()), Err)
    }

    /// Returns whether `release` would pass [`View::check_quotas`] if what it stops or shrinks did
    /// not count.
    pub fn fits_quotas_once_finished(&self, project: &ProjectName, release: &Release) -> bool {
        self.quotas_of(project).into_iter().all(|(pattern, quota)| {
            let mut demand = Demand::of(self, |other| competes(&pattern, project.as_str(), other));
            let before = demand.total();
            demand.services.retain(|(owner, _), _| *owner != project);
            demand.add_release(release, &ReleaseHistory::default());
            quota.excess(&pattern, before, demand.total().minus(before)).is_none()
        })
    }

    /// Returns the quotas that apply to a project, with their patterns. For a preview, that includes
    /// the default quotas.
    pub fn quotas_of(&self, project: &ProjectName) -> Vec<(String, Quota)> {
        let project = project.as_str();
        let stored = self.objects.iter::<Quota>().filter(|(pattern, _)| covers(pattern, project));
        let mut quotas = Vec::from_iter(stored.map(|(pattern, quota)| (pattern.to_owned(), quota)));
        if let Some((parent, _)) = previews::split(project) {
            let own = quotas.iter().filter(|(pattern, _)| pattern.contains(previews::SEPARATOR));
            let replaced = Vec::from_iter(own.flat_map(|(_, quota)| quota.limits.keys().copied()));
            let all = previews::project_name(parent, "*");
            for (pattern, count) in
                [(project.to_owned(), PREVIEW_INSTANCES_MAX), (all, PREVIEWS_INSTANCES_MAX)]
            {
                let mut quota = Quota::for_previews(count);
                quota.limits.retain(|measure, _| !replaced.contains(measure));
                quotas.push((pattern, quota));
            }
        }
        quotas
    }

    /// Counts the secrets of all projects whose names satisfy `filter`, including those that
    /// deployments in progress add.
    pub fn count_secrets(&self, filter: impl Fn(&str) -> bool) -> u32 {
        let names = self.objects.encoded().filter(|(kind, ..)| *kind == Secret::KIND);
        let stored = names.filter_map(|(_, name, _)| Secret::parse_name(name));
        let (current, retained): (Vec<_>, Vec<_>) = stored
            .filter(|(id, _)| !id.is_internal() && filter(id.project.as_str()))
            .partition(|(_, version)| version.is_none());
        let mut unset: SortedSet<_> = retained.into_iter().map(|(id, _)| id).collect();
        unset.retain(|id| self.objects.secret_version(id, None).is_none());

        let mut reserved = SortedMap::new();
        let added = unset.iter().filter(|id| {
            let of_project = reserved
                .entry(id.project.clone())
                .or_insert_with(|| self.objects.reserved_secrets(&id.project));
            of_project.contains(&id.name)
        });
        (current.len() + added.count()) as u32
    }
}

/// The most that a service can need, over all its versions that run or can still run.
///
/// A release can apply the policies or the autoscaled count of one version to the spec of another,
/// while it is pending and after it has failed. The largest spec is therefore multiplied by the
/// highest count. The instances that run side by side during a rolling update are not added up.
#[derive(Default)]
struct ServiceDemand {
    instance: Amounts,
    count: u32,
    autoscale_max: u32,
}

impl ServiceDemand {
    fn total(&self) -> Amounts {
        // The autoscaler does not start a stopped service.
        let count = if self.count == 0 { 0 } else { self.count.max(self.autoscale_max) };
        self.instance.times(count)
    }
}

/// What a set of projects has requested.
struct Demand<'v> {
    view: &'v View,
    /// Keyed by project and name.
    services: SortedMap<(&'v ProjectName, &'v str), ServiceDemand>,
    /// The largest size of each volume in bytes, or 0 if it has no limit.
    volumes: SortedMap<VolumeId, u64>,
    /// Secrets, and the instances of specs that are not services.
    other: Amounts,
}

impl<'v> Demand<'v> {
    fn of(view: &'v View, includes: impl Fn(&str) -> bool) -> Demand<'v> {
        let mut demand = Demand {
            view,
            services: SortedMap::new(),
            volumes: SortedMap::new(),
            other: Amounts::SECRET.times(view.count_secrets(&includes)),
        };

        for (id, volume) in view.volumes.iter().filter(|(id, _)| includes(id.project.as_str())) {
            if let Some(volume) = &volume.decided
                && volume.target_location().is_some()
            {
                let moved = volume.operation.as_ref().and_then(|operation| operation.size_bytes);
                let grown = volume.replica.as_ref().and_then(|replica| replica.next_size_bytes);
                demand.add_volume(id.clone(), volume.size_bytes.max(moved).max(grown));
            }
        }

        for (id, spec) in &view.specs {
            if spec
                .descriptor
                .as_ref()
                .is_some_and(|descriptor| includes(descriptor.project.name.as_str()))
            {
                let count = demand.scale_max(*id, spec.remaining_scale());
                demand.add_instances(*id, count);
            }
        }

        for project in view.objects.projects() {
            if !includes(project.as_str()) {
                continue;
            }
            let releases = view.objects.releases(&project);
            let Some((_, current)) = releases.current() else { continue };
            demand.add_release(current, &releases);
            if current.finished.is_none() {
                demand.add_rollback(&project, &releases);
            }
            for target in releases.rollback_targets() {
                demand.add_release(target, &releases);
            }
        }

        let rollouts = view.objects.rollouts();
        for rollout in &rollouts {
            if rollout.finished.is_none() && includes(rollout.project.as_str()) {
                demand.add_rollout(&rollout.request, &rollouts);
            }
        }
        demand
    }

    fn total(&self) -> Amounts {
        let volumes = self.volumes.values().map(|size| Amounts::of_volume(*size));
        self.services.values().map(ServiceDemand::total).chain(volumes).chain([self.other]).sum()
    }

    fn add_request(&mut self, project: &ProjectName, request: QuotaRequest<'_>) {
        let view = self.view;
        match request {
            QuotaRequest::Release(release) => {
                self.add_release(release, &view.objects.releases(project));
            }
            QuotaRequest::Rollout(rollout) => self.add_rollout(rollout, &view.objects.rollouts()),
            QuotaRequest::Scale(spec, scale) => self.add_scale(spec, scale),
            QuotaRequest::Offset(spec, by) => {
                let scale = self.scale(spec).saturating_add_signed(by);
                self.add_scale(spec, scale);
            }
            QuotaRequest::Volume(id, size_bytes) => {
                let known = self.volumes.get(id).copied().filter(|size| *size > 0);
                let specs = view.specs.values().filter_map(|spec| spec.descriptor.as_deref());
                let declared = specs
                    .filter(|descriptor| descriptor.project.name == id.project)
                    .flat_map(|descriptor| &descriptor.volumes.local)
                    .filter(|volume| volume.name == id.name)
                    .filter_map(|volume| volume.size_bytes);
                self.add_volume(id.clone(), size_bytes.or(known).or(declared.max()));
            }
            QuotaRequest::Secrets(count) => {
                self.other = self.other.plus(Amounts::SECRET.times(count));
            }
        }
    }

    fn add_scale(&mut self, spec: SpecId, scale: u32) {
        let counted = self.scale_max(spec, self.remaining_scale(spec));
        let added = self.scale_max(spec, scale).saturating_sub(counted);
        self.add_instances(spec, added);

        // A queued rollout passes the added instances on to its new spec.
        let view = self.view;
        for rollout in view.objects.rollouts() {
            let request = &rollout.request;
            if rollout.finished.is_none()
                && request.scale.is_none()
                && (request.old == Some(spec) || request.successors.contains(&spec))
                && let Some(old) = self.descriptor(spec)
                && let Some(new) = self.descriptor(request.new)
            {
                self.other = self.other.plus(self.cost(new, added).minus(self.cost(old, added)));
            }
        }
    }

    fn add_release(&mut self, release: &Release, history: &ReleaseHistory) {
        let proven = history.succeeded().find(|(_, earlier)| earlier.changes_definition);
        for (name, service) in &release.services {
            let count = instances_max(release, service);
            self.add_instances(service.spec, count);

            // Stopping must be possible at the limit, and leaves completed jobs alone.
            if will_change(release, service) && release.kind != ReleaseKind::Stop {
                self.add_completed(service.spec);
            }

            if let Some(policy) = &service.policies.autoscaling
                && let Some(descriptor) = self.descriptor(service.spec)
                && let Some(demand) = self.service_mut(descriptor)
            {
                demand.autoscale_max = demand.autoscale_max.max(policy.max);
            }

            // If the release fails, its schedule runs the job of the last one that succeeded.
            if service.policies.schedule.is_some()
                && let Some(job) = proven.and_then(|(_, earlier)| earlier.services.get(name))
                && job.policies.schedule.is_some()
            {
                self.add_instances(job.spec, count);
            }
        }
    }

    /// Adds the completed instances of all versions of a service. A release that scales them down
    /// forgets that they have completed, so its rollback runs them again.
    fn add_completed(&mut self, version: SpecId) {
        let view = self.view;
        let Some(descriptor) = self.descriptor(version) else { return };
        let is_same_service = |other: &Descriptor| {
            other.project.name == descriptor.project.name && other.name == descriptor.name
        };
        for (id, spec) in &view.specs {
            if spec.completed > 0 && spec.descriptor.as_deref().is_some_and(is_same_service) {
                self.add_instances(*id, spec.scale());
            }
        }
    }

    /// Adds the policies and instances that an unfinished deployment restores if it rolls back,
    /// which needs no admission.
    fn add_rollback(&mut self, project: &ProjectName, history: &ReleaseHistory) {
        let mut finished = history.0.values().filter(|release| release.finished.is_some());
        if let Some(previous) = finished.rfind(|release| release.is_in_effect()) {
            self.add_release(previous, history);
        }

        let view = self.view;
        if let Some(state) = view.deployments.get(project)
            && !matches!(state.stage, DeploymentStage::Ended(_))
        {
            for (id, planned) in &state.specs {
                let completed = view.specs.get(id).map_or(0, |spec| spec.completed);
                self.add_instances(*id, planned.previous_scale.saturating_sub(completed));
            }
        }
    }

    /// Adds what the new spec needs beyond the one that it replaces.
    fn add_rollout(&mut self, rollout: &RolloutRequest, history: &[RolloutHistoryEntry]) {
        let Some(new) = self.descriptor(rollout.new) else { return };
        let old = rollout.old.iter().chain(&rollout.successors).chain([&rollout.new]);
        let old = old.copied().find(|id| self.scale(*id) > 0);
        let old_scale = old.map_or(0, |id| self.scale(id));
        let freed = old
            .and_then(|id| Some(self.cost(self.descriptor(id)?, self.remaining_scale(id))))
            .unwrap_or_default();

        // A queued rollout inherits the scale from those ahead of it.
        let ahead = history.iter().filter(|other| {
            other.finished.is_none() && rollout.successors.contains(&other.request.new)
        });
        let inherited = ahead.filter_map(|other| other.request.scale).max().unwrap_or(0);
        // The start of a rollout makes the completed instances of its new spec run again.
        let completed = self.scale(rollout.new) - self.remaining_scale(rollout.new);
        let scale = rollout.scale.unwrap_or(old_scale.max(inherited)).max(completed).max(1);

        self.other = self.other.plus(self.cost(new, scale).minus(freed));
        self.add_declared_volumes(new);
    }

    fn add_instances(&mut self, spec: SpecId, count: u32) {
        if count == 0 {
            return;
        }
        let Some(descriptor) = self.descriptor(spec) else { return };

        let count = self.count(descriptor, count);
        let instance = Amounts::of_descriptor(descriptor);
        if let Some(service) = self.service_mut(descriptor) {
            service.instance = service.instance.at_least(instance);
            service.count = service.count.max(count);
        } else {
            self.other = self.other.plus(instance.times(count));
        }
        self.add_declared_volumes(descriptor);
    }

    /// Returns `None` if `descriptor` is not a version of a service.
    fn service_mut(&mut self, descriptor: &'v Descriptor) -> Option<&mut ServiceDemand> {
        Some(self.services.entry((&descriptor.project.name, descriptor.service()?)).or_default())
    }

    fn add_declared_volumes(&mut self, descriptor: &Descriptor) {
        for volume in &descriptor.volumes.local {
            let id =
                VolumeId { project: descriptor.project.name.clone(), name: volume.name.clone() };
            self.add_volume(id, volume.size_bytes);
        }
    }

    fn add_volume(&mut self, id: VolumeId, size_bytes: Option<u64>) {
        let largest = self.volumes.entry(id).or_default();
        *largest = size_bytes.unwrap_or(0).max(*largest);
    }

    fn cost(&self, descriptor: &Descriptor, scale: u32) -> Amounts {
        Amounts::of_descriptor(descriptor).times(self.count(descriptor, scale))
    }

    /// Returns the number of instances at `scale`. A global service counts once per node.
    fn count(&self, descriptor: &Descriptor, scale: u32) -> u32 {
        let nodes = self.view.members.values().filter(|member| member.status != Status::Left);
        if descriptor.placement.spread.is_global { nodes.count() as u32 } else { scale }
    }

    fn descriptor(&self, spec: SpecId) -> Option<&'v Descriptor> {
        self.view.specs.get(&spec)?.descriptor.as_deref()
    }

    /// Returns how far the autoscaling policy in effect can raise `scale`.
    fn scale_max(&self, spec: SpecId, scale: u32) -> u32 {
        match self.descriptor(spec).and_then(|descriptor| self.view.objects.autoscaling(descriptor))
        {
            Some(policy) if scale > 0 => policy.max.max(scale),
            _ => scale,
        }
    }

    fn scale(&self, spec: SpecId) -> u32 {
        self.view.specs.get(&spec).map_or(0, |known| known.scale())
    }

    fn remaining_scale(&self, spec: SpecId) -> u32 {
        self.view.specs.get(&spec).map_or(0, |known| known.remaining_scale())
    }
}

/// Returns whether the release is pending and replaces, scales or restarts `service`.
fn will_change(release: &Release, service: &ProjectService) -> bool {
    release.finished.is_none() && (service.change != ServiceChange::Keep || service.restart > 0)
}

/// Returns how many instances of a service can run without another request, before autoscaling.
fn instances_max(release: &Release, service: &ProjectService) -> u32 {
    match &service.policies.schedule {
        _ if service.is_stopped => 0,
        Some(schedule) if schedule.may_overlap => Schedule::OVERLAP_MAX as u32,
        Some(_) => 1,
        None if service.is_job && !will_change(release, service) => 0,
        None => service.replicas,
    }
}
