//! Quotas as a node sees them: what the scheduler needs to enforce them (`conduct-scheduler`,
//! `controllers/quotas.rs`), and which requests of clients cannot fit.

use conduct_model::runtime::Descriptor;
use conduct_model::{SortedMap, SystemName, VolumeId};
use conduct_scheduler::{Amounts, Excess, Ledger, Quota, SchedulerInput, covers, reserved};

use crate::cluster::{Object, Secret};
use crate::node::Node;
use crate::view::{BundleView, View};

/// Its name is the pattern of its systems.
impl Object for Quota {
    const KIND: &'static str = "quota";
}

impl Node {
    pub(crate) fn update_scheduler_quotas(&mut self) {
        if !self.shared.scheduler.is_voter() {
            return;
        }
        let cluster = &self.shared.cluster;
        let quotas = cluster.objects.iter().map(|(pattern, it)| (pattern.to_owned(), it));
        let mut ledger = Ledger { quotas: quotas.collect(), reserved: SortedMap::new() };
        let limited = cluster.assignments.keys().filter(|it| ledger.quotas_of(it).next().is_some());
        let all = limited.filter_map(|system| Some((system.clone(), self.reserved_by(system)?)));
        ledger.reserved = all.collect();
        self.shared.step_scheduler(SchedulerInput::Quotas(ledger));
    }

    /// The assignment or the bundles of a system have changed.
    pub(crate) fn update_scheduler_reserved(&mut self, system: &SystemName) {
        if self.shared.scheduler.cluster().ledger().quotas_of(system).next().is_some() {
            let (system, amounts) = (system.clone(), self.reserved_by(system));
            self.shared.step_scheduler(SchedulerInput::Reserved { system, amounts });
        }
    }

    fn reserved_by(&self, system: &SystemName) -> Option<Amounts> {
        let assignment = self.shared.cluster.assignments.get(system)?;
        Some(reserved(&self.desired_state(system), assignment))
    }
}

impl BundleView {
    /// The desired instances that have not completed.
    pub fn wanted(&self) -> u32 {
        self.scale().saturating_sub(self.completed)
    }
}

impl View {
    /// What the systems of a pattern have now.
    pub fn quota_use(&self, pattern: &str) -> Amounts {
        self.add_up(pattern, |bundle| bundle.assigned.len() as u32)
    }

    /// The first quota of a system that has no room for `more` beside what is requested already.
    pub fn quota_excess(&self, system: &SystemName, more: Amounts) -> Option<Excess> {
        let mut quotas = self.objects.iter::<Quota>().filter(|(it, _)| covers(it, system.as_str()));
        quotas.find_map(|(pattern, quota)| {
            quota.excess(pattern, self.add_up(pattern, BundleView::wanted), more)
        })
    }

    /// What the volumes of a bundle need beyond what they have.
    pub fn missing_volumes(&self, bundle: &Descriptor) -> Amounts {
        let missing = bundle.volumes.iter().map(|it| {
            let id = VolumeId { system: bundle.system.name.clone(), name: it.name.clone() };
            Amounts::of_volume(it.size_bytes.unwrap_or(0)).minus(self.volume_use(&id))
        });
        missing.sum()
    }

    /// The number of secrets of the systems for which `is_meant` is true.
    pub fn count_secrets(&self, is_meant: impl Fn(&str) -> bool) -> u32 {
        let names = self.objects.encoded().filter(|(kind, ..)| *kind == Secret::KIND);
        let ids = names.filter_map(|(_, name, _)| name.parse::<conduct_model::SecretId>().ok());
        ids.filter(|id| !id.is_of_cluster() && is_meant(id.system.as_str())).count() as u32
    }

    fn volume_use(&self, id: &VolumeId) -> Amounts {
        let volume = self.volumes.get(id).and_then(|it| it.decided.as_ref());
        let volume = volume.filter(|it| it.future().is_some());
        volume.map(|it| Amounts::of_volume(it.size_bytes.unwrap_or(0))).unwrap_or_default()
    }

    fn add_up(&self, pattern: &str, count: fn(&BundleView) -> u32) -> Amounts {
        let is_covered = |system: &SystemName| covers(pattern, system.as_str());
        let instances = self.bundles.values().filter_map(|bundle| {
            let descriptor = bundle.descriptor.as_ref().filter(|it| is_covered(&it.system.name))?;
            Some(Amounts::of_descriptor(descriptor).times(count(bundle)))
        });
        let volumes = self.volumes.keys().filter(|id| is_covered(&id.system));
        let secrets = Amounts::SECRET.times(self.count_secrets(|it| covers(pattern, it)));
        instances.chain(volumes.map(|id| self.volume_use(id))).chain([secrets]).sum()
    }
}
