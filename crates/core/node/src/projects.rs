//! The records that a node writes as the owner of a project: secrets, results, and the removal of what
//! has left the history. The decisions are in `conduct-scheduler`, `controllers/projects.rs`.

use conduct_model::{BundleId, RequestId, SecretId, SortedSet, Span, SystemName};
use conduct_scheduler::{Apply, ProjectWrite, RolloutCommand};

use crate::cluster::{Applies, LoadedBundle, Secret, rollout_name};
use crate::node::Node;

/// For so long, a release that nothing names may belong to an apply that is still uploading.
const UPLOAD_SPAN: Span = Span::secs(30 * 60);

impl Node {
    pub(crate) fn write_for_project(&mut self, system: &SystemName, write: ProjectWrite) {
        if self.refuses_changes().is_some() || !self.shared.scheduler.owns(system) {
            return;
        }
        let objects = &self.shared.cluster.objects;
        match write {
            ProjectWrite::Secret(name, version) => {
                let id = SecretId { system: system.clone(), name };
                let Some(version) = version else {
                    return self.remove_object::<Secret>(&id.to_string());
                };
                if let Some(value) = objects.get::<Secret>(&Secret::kept_name(&id, version)) {
                    self.set_for_owner(version, &id.to_string(), &value);
                }
            }
            ProjectWrite::Result(request, result) => {
                let name = rollout_name(system, request);
                if let Some(apply) = objects.get::<Apply>(&name).filter(|it| it.ended.is_none()) {
                    // With the same request, a client that repeats it does not undo the result.
                    let ended = Some((self.shared.now.wall, result));
                    self.set_for_owner(request, &name, &Apply { ended, ..apply });
                    self.remove_step_commands(system);
                }
            }
            ProjectWrite::Tidy => self.tidy_project(system),
        }
    }

    fn remove_step_commands(&mut self, system: &SystemName) {
        let cluster = &self.shared.cluster;
        let project = cluster.assignments.get(system).and_then(|it| it.project.as_ref());
        let running = project.and_then(|it| it.step()).map(|it| it.id);
        for id in cluster.requests(system, |_| false).step_commands.into_keys() {
            if Some(id) != running {
                self.remove_object::<RolloutCommand>(&rollout_name(system, id));
            }
        }
    }

    fn is_just_loaded(&self, release: BundleId) -> bool {
        let records = self.shared.state.loads(release).iter();
        let mut loads = records.filter_map(|it| self.shared.payload::<LoadedBundle>(it));
        let now = self.shared.now.wall.as_millis();
        loads.any(|it| now.saturating_sub(it.at.as_millis()) < UPLOAD_SPAN.as_millis())
    }

    /// Removes the oldest applies, with the releases and the values of secrets that only they have used.
    /// The records of the applies go last, so that another owner can finish this.
    fn tidy_project(&mut self, system: &SystemName) {
        let cluster = &self.shared.cluster;
        let mut kept = cluster.objects.applies(system);
        let (is_down, surplus) = (kept.is_down(), kept.surplus());
        let removed = Applies(surplus.iter().filter_map(|it| kept.0.remove_entry(it)).collect());

        let mut unused: SortedSet<BundleId> = removed.releases().collect();
        let rollouts = cluster.objects.rollouts();
        let deployed =
            rollouts.iter().flat_map(|it| it.replaced().into_iter().chain([it.release()]));
        if is_down {
            let names: SortedSet<_> =
                removed.0.values().flat_map(|it| it.services.keys()).collect();
            let deployed: SortedSet<_> = deployed.collect();
            let loaded = cluster.systems.get(system).into_iter().flatten();
            unused.extend(loaded.filter(|it| {
                let service = cluster.descriptor(it).and_then(|it| it.service());
                names.iter().any(|name| service == Some(name.as_str()))
                    && (deployed.contains(*it) || !self.is_just_loaded(**it))
            }));
        } else {
            kept.releases().chain(deployed).for_each(|it| _ = unused.remove(&it));
        }
        unused.retain(|it| {
            cluster.is_loaded(it) && self.requested_scale(*it).is_none_or(|(scale, _)| scale == 0)
        });
        if unused.iter().any(|it| self.instances_of(*it) > 0) {
            return;
        }

        let versions = cluster.objects.secret_versions(system);
        let uses = |applies: &Applies, version: RequestId| {
            applies.0.values().any(|it| it.secrets.values().any(|it| *it == version))
        };
        let is_present = |version| versions.iter().any(|it| it.1 == version && !it.2);
        let values = versions.iter().filter(|(_, version, is_kept)| {
            let is_unused = uses(&removed, *version) && !uses(&kept, *version);
            *is_kept && (is_down || is_unused && !is_present(*version))
        });
        for (name, version, _) in values {
            let id = SecretId { system: system.clone(), name: name.clone() };
            self.remove_object::<Secret>(&Secret::kept_name(&id, *version));
        }
        unused.into_iter().for_each(|release| self.unload_for_owner(release));
        for id in surplus {
            self.remove_object::<Apply>(&rollout_name(system, id.request));
        }
    }
}
