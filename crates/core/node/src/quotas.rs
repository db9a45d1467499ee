//! Quota accounting: supplies the scheduler with the data it needs to enforce quotas (see
//! `controllers/quotas.rs` in `conduct-scheduler`), and detects client requests that would exceed
//! one.

use conduct_model::runtime::Descriptor;
use conduct_model::{SortedMap, SortedSet, SystemName, VolumeId, previews};
use conduct_scheduler::{
    Amounts, Excess, Ledger, Quota, SchedulerInput, competes, covers, reserved_amounts,
};

use crate::cluster::{Object, Secret};
use crate::node::Node;
use crate::view::{BundleView, View};

/// The number of instances that one preview, and all previews of a project, can have by default.
const PREVIEW_INSTANCES_MAX: u32 = 32;
const PREVIEWS_INSTANCES_MAX: u32 = 128;

/// Stores quotas as replicated objects, keyed by the name pattern of the projects that they apply
/// to.
impl Object for Quota {
    const KIND: &'static str = "quota";
}

impl Node {
    pub(crate) fn update_scheduler_quotas(&mut self) {
        if !self.shared.scheduler.is_voter() {
            return;
        }
        let cluster = &self.shared.cluster;
        let quotas = cluster.objects.iter().map(|(pattern, quota)| (pattern.to_owned(), quota));
        let mut ledger = Ledger { quotas: quotas.collect(), reserved: SortedMap::new() };
        let limited =
            cluster.assignments.keys().filter(|system| ledger.quotas_of(system).next().is_some());
        let all = limited.filter_map(|system| Some((system.clone(), self.reserved_by(system)?)));
        ledger.reserved = all.collect();
        self.shared.step_scheduler(SchedulerInput::Quotas(ledger));
    }

    /// Tells the scheduler how many resources a project has reserved. Called when the project's
    /// assigned instances or bundles change.
    pub(crate) fn update_scheduler_reserved(&mut self, system: &SystemName) {
        if self.shared.scheduler.cluster().ledger().quotas_of(system).next().is_some() {
            let amounts = self.reserved_by(system);
            let system = system.clone();
            self.shared.step_scheduler(SchedulerInput::Reserved { system, amounts });
        }
    }

    fn reserved_by(&self, system: &SystemName) -> Option<Amounts> {
        let assignment = self.shared.cluster.assignments.get(system)?;
        Some(reserved_amounts(&self.desired_state(system), assignment))
    }
}

impl BundleView {
    /// Returns the desired number of instances, excluding those that have completed.
    pub fn remaining_scale(&self) -> u32 {
        self.scale().saturating_sub(self.completed)
    }
}

impl View {
    /// Returns the current resource usage of all projects whose names match `pattern`.
    pub fn quota_usage(&self, pattern: &str) -> Amounts {
        self.total_usage(|other| covers(pattern, other), |bundle| bundle.assigned.len() as u32)
    }

    /// Checks whether adding the resources in `additional` to those already requested would exceed
    /// a quota. Returns the first violation.
    pub fn quota_excess(&self, system: &SystemName, additional: Amounts) -> Option<Excess> {
        let system = system.as_str();
        let stored = self.objects.iter::<Quota>().filter(|(pattern, _)| covers(pattern, system));
        let mut quotas = Vec::from_iter(stored.map(|(pattern, quota)| (pattern.to_owned(), quota)));
        if let Some((parent, _)) = previews::split(system) {
            let own = quotas.iter().filter(|(pattern, _)| pattern.contains(previews::SEPARATOR));
            let replaced = Vec::from_iter(own.flat_map(|(_, quota)| quota.limits.keys().copied()));
            let all = previews::project_name(parent, "*");
            for (pattern, count) in
                [(system.to_owned(), PREVIEW_INSTANCES_MAX), (all, PREVIEWS_INSTANCES_MAX)]
            {
                let mut quota = Quota::for_previews(count);
                quota.limits.retain(|measure, _| !replaced.contains(measure));
                quotas.push((pattern, quota));
            }
        }

        quotas.iter().find_map(|(pattern, quota)| {
            let counts = |other: &str| competes(pattern, system, other);
            quota.excess(pattern, self.total_usage(counts, BundleView::remaining_scale), additional)
        })
    }

    /// Returns the additional quota needed to create or grow a bundle's volumes.
    pub fn additional_volume_usage(&self, bundle: &Descriptor) -> Amounts {
        let missing = bundle.volumes.iter().map(|volume| {
            let id = VolumeId { system: bundle.system.name.clone(), name: volume.name.clone() };
            Amounts::of_volume(volume.size_bytes.unwrap_or(0)).minus(self.volume_usage(&id))
        });
        missing.sum()
    }

    /// Counts the secrets of all projects whose names satisfy `filter`, including those that
    /// deployments in progress add.
    pub fn count_secrets(&self, filter: impl Fn(&str) -> bool) -> u32 {
        let names = self.objects.encoded().filter(|(kind, ..)| *kind == Secret::KIND);
        let stored = names.filter_map(|(_, name, _)| Secret::parse_name(name));
        let (current, retained): (Vec<_>, Vec<_>) = stored
            .filter(|(id, _)| !id.is_internal() && filter(id.system.as_str()))
            .partition(|(_, version)| version.is_none());
        let mut unset: SortedSet<_> = retained.into_iter().map(|(id, _)| id).collect();
        unset.retain(|id| self.objects.secret_version(id, None).is_none());

        let mut reserved = SortedMap::new();
        let added = unset.iter().filter(|id| {
            let of_project = reserved
                .entry(id.system.clone())
                .or_insert_with(|| self.objects.reserved_secrets(&id.system));
            of_project.contains(&id.name)
        });
        (current.len() + added.count()) as u32
    }

    pub fn volume_usage(&self, id: &VolumeId) -> Amounts {
        let volume = self.volumes.get(id).and_then(|view| view.decided.as_ref());
        let volume = volume.filter(|volume| volume.target_location().is_some());
        volume.map(|volume| Amounts::of_volume(volume.size_bytes.unwrap_or(0))).unwrap_or_default()
    }

    fn total_usage(&self, filter: impl Fn(&str) -> bool, count: fn(&BundleView) -> u32) -> Amounts {
        let is_covered = |system: &SystemName| filter(system.as_str());
        let instances = self.bundles.values().filter_map(|bundle| {
            let descriptor = bundle
                .descriptor
                .as_ref()
                .filter(|descriptor| is_covered(&descriptor.system.name))?;
            Some(Amounts::of_descriptor(descriptor).times(count(bundle)))
        });
        let volumes = self.volumes.keys().filter(|id| is_covered(&id.system));
        let secrets = Amounts::SECRET.times(self.count_secrets(&filter));
        instances.chain(volumes.map(|id| self.volume_usage(id))).chain([secrets]).sum()
    }
}
