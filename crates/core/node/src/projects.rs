//! Writes secrets and deployment results to the replicated state, and prunes the deployment
//! history. This runs on the node that schedules the project. What to write is decided by
//! `controllers/projects.rs` in `conduct-scheduler`.

use conduct_model::{BundleId, RequestId, SecretId, SortedSet, SystemName, TimeSpan};
use conduct_scheduler::{Apply, ApplyResult, ProjectWrite, RolloutCommand, ScheduleControl};

use crate::cluster::{ApplyHistory, Claim, LoadedBundle, Secret, rollout_name};
use crate::node::Node;

/// How long a newly loaded, unreferenced release is protected from pruning, since it may belong to
/// a deployment that is still uploading.
const UPLOAD_GRACE_PERIOD: TimeSpan = TimeSpan::secs(30 * 60);

impl Node {
    pub(crate) fn write_for_project(&mut self, system: &SystemName, write: ProjectWrite) {
        if self.write_rejection().is_some() || !self.shared.scheduler.owns(system) {
            return;
        }

        let objects = &self.shared.cluster.objects;
        match write {
            ProjectWrite::Secret(name, version) => {
                let id = SecretId { system: system.clone(), name };
                if let Some(value) = objects.get::<Secret>(&Secret::versioned_name(&id, version)) {
                    self.set_object_unconfirmed(version, &id.to_string(), &value);
                }
            }
            ProjectWrite::Result(request, result) => {
                let name = rollout_name(system, request);
                if let Some(apply) =
                    objects.get::<Apply>(&name).filter(|apply| apply.finished.is_none())
                {
                    if apply.kind.is_down() && result == ApplyResult::Succeeded {
                        self.remove_claims(system, request);
                    }
                    // Reuse the request ID, so that a client retry does not overwrite the result.
                    let ended = Some((self.shared.now.wall, result));
                    self.set_object_unconfirmed(
                        request,
                        &name,
                        &Apply { finished: ended, ..apply },
                    );
                    self.remove_step_commands(system);
                    self.remove_schedule_controls(system);
                }
            }
            ProjectWrite::Reject(request) => {
                self.remove_object::<Apply>(&rollout_name(system, request));
            }
            ProjectWrite::Verdict(request, verdict) => self.write_verdict(system, request, verdict),
            ProjectWrite::Rollback => self.write_automatic_rollback(system),
            ProjectWrite::Prune => self.prune_project(system),
        }
    }

    /// Frees the service names, routes and ports of a project that the release `down` has removed,
    /// unless a later release needs them again.
    fn remove_claims(&mut self, system: &SystemName, down: RequestId) {
        let cluster = &self.shared.cluster;
        if cluster.objects.applies(system).0.keys().last().is_some_and(|id| id.request != down) {
            return;
        }

        let loaded = cluster.systems.get(system).into_iter().flatten();
        let services =
            loaded.filter(|id| cluster.descriptor(id).is_some_and(|spec| spec.service().is_some()));
        for name in services.map(ToString::to_string).collect::<Vec<_>>() {
            self.remove_object::<Claim>(&name);
        }
    }

    fn remove_step_commands(&mut self, system: &SystemName) {
        let cluster = &self.shared.cluster;
        let project =
            cluster.assignments.get(system).and_then(|assignment| assignment.project.as_ref());
        let steps = project.into_iter().flat_map(conduct_scheduler::Project::active_steps);
        let running: Vec<_> = steps.map(|step| step.id).collect();
        let requests = cluster.requests(system, |_| false);
        for id in requests.step_commands.into_keys() {
            if !running.contains(&id)
                && requests.project.applies.keys().all(|apply| apply.request != id)
            {
                self.remove_object::<RolloutCommand>(&rollout_name(system, id));
            }
        }
    }

    /// Forgets the operator commands for removed cron jobs, so that a later job with the same name
    /// neither starts paused nor repeats a manual run.
    fn remove_schedule_controls(&mut self, system: &SystemName) {
        let objects = &self.shared.cluster.objects;
        let names = objects
            .of_system::<ScheduleControl>(system)
            .map(|(name, _)| format!("{system}/{name}"));
        let unused =
            names.filter(|name| objects.schedules().all(|(_, used, _)| used != name.as_str()));
        for name in Vec::from_iter(unused) {
            self.remove_object::<ScheduleControl>(&name);
        }
    }

    fn was_recently_loaded(&self, release: BundleId) -> bool {
        let records = self.shared.state.loads(release).iter();
        let mut loads = records.filter_map(|record| self.shared.payload::<LoadedBundle>(record));
        let now = self.shared.now.wall.as_millis();
        loads.any(|load| now.saturating_sub(load.at.as_millis()) < UPLOAD_GRACE_PERIOD.as_millis())
    }

    /// Prunes a project's oldest deployments, along with the releases and secret versions that no
    /// other deployment uses. The deployment records list what to delete, so they are removed last.
    /// If the cleanup is interrupted, the project's next owner node can then resume it.
    fn prune_project(&mut self, system: &SystemName) {
        let cluster = &self.shared.cluster;
        let mut retained = cluster.objects.applies(system);
        let is_purged = retained.is_purged();
        let prunable = retained.prunable();
        let removed =
            ApplyHistory(prunable.iter().filter_map(|id| retained.0.remove_entry(id)).collect());

        let mut unused: SortedSet<BundleId> = removed.releases().collect();
        let rollouts = cluster.objects.rollouts();
        let deployed = rollouts
            .iter()
            .flat_map(|rollout| rollout.old_release().into_iter().chain([rollout.new_release()]));
        if is_purged {
            let names: SortedSet<_> =
                removed.0.values().flat_map(|apply| apply.services.keys()).collect();
            let deployed: SortedSet<_> = deployed.collect();
            let loaded = cluster.systems.get(system).into_iter().flatten();
            unused.extend(loaded.filter(|release| {
                let service =
                    cluster.descriptor(release).and_then(|descriptor| descriptor.service());
                names.iter().any(|name| service == Some(name.as_str()))
                    && (deployed.contains(*release) || !self.was_recently_loaded(**release))
            }));
        } else {
            retained.releases().chain(deployed).for_each(|release| _ = unused.remove(&release));
        }

        unused.retain(|release| {
            cluster.is_loaded(release)
                && self.requested_scale(*release).is_none_or(|(scale, _)| scale == 0)
        });
        if unused.iter().any(|release| self.instance_count(*release) > 0) {
            return;
        }

        let versions = cluster.objects.secret_versions(system);
        let uses = |applies: &ApplyHistory, version: RequestId| {
            applies.0.values().any(|apply| apply.secrets.values().any(|used| *used == version))
        };
        let is_current = |version| versions.iter().any(|entry| entry.1 == version && !entry.2);
        let values = versions.iter().filter(|(_, version, is_retained)| {
            let is_unused = uses(&removed, *version) && !uses(&retained, *version);
            *is_retained && (is_purged || is_unused && !is_current(*version))
        });
        for (name, version, _) in values {
            let id = SecretId { system: system.clone(), name: name.clone() };
            self.remove_object::<Secret>(&Secret::versioned_name(&id, *version));
        }

        unused.into_iter().for_each(|release| self.unload_unconfirmed(release));
        for id in prunable {
            self.remove_object::<Apply>(&rollout_name(system, id.request));
        }
    }
}
