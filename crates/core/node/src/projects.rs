//! Writes secrets and deployment results to the replicated state, and prunes the deployment
//! history. This runs on the node that schedules the project. What to write is decided by
//! `controllers/projects.rs` in `conduct-scheduler`.

use conduct_model::{ProjectName, RequestId, SecretId, SortedSet, SpecId, TimeSpan};
use conduct_scheduler::{DeploymentResult, ProjectWrite, Release, RolloutCommand, ScheduleControl};

use crate::cluster::{Claim, LoadedSpec, ReleaseHistory, Secret, rollout_name};
use crate::node::Node;

/// How long a newly loaded, unreferenced spec is protected from pruning, since it may belong to a
/// deployment that is still uploading.
const UPLOAD_GRACE_PERIOD: TimeSpan = TimeSpan::secs(30 * 60);

impl Node {
    pub(crate) fn write_for_project(&mut self, project: &ProjectName, write: ProjectWrite) {
        if self.write_rejection().is_some() || !self.shared.scheduler.owns(project) {
            return;
        }

        let objects = &self.shared.cluster.objects;
        match write {
            ProjectWrite::Secret(name, version) => {
                let id = SecretId { project: project.clone(), name };
                if let Some(value) = objects.get::<Secret>(&Secret::versioned_name(&id, version)) {
                    self.set_object_unconfirmed(version, &id.to_string(), &value);
                }
            }
            ProjectWrite::Result(request, result) => {
                let name = rollout_name(project, request);
                if let Some(mut release) =
                    objects.get::<Release>(&name).filter(|release| release.finished.is_none())
                {
                    // The replaced data lets the user undo a rollback with data.
                    if let Some(assignment) = self.shared.cluster.assignments.get(project)
                        && let Some(deployment) = &assignment.deployment
                        && deployment.release.record == request
                        && let Some(copies) = deployment.replaced_copies()
                    {
                        release.snapshot =
                            objects.releases(project).describe_data(release.at, copies.clone());
                    }
                    if release.kind.is_down() && result == DeploymentResult::Succeeded {
                        self.remove_claims(project, request);
                    }
                    // Reuse the request ID, so that a client retry does not overwrite the result.
                    let ended = Some((self.shared.now.wall, result));
                    self.set_object_unconfirmed(
                        request,
                        &name,
                        &Release { finished: ended, ..release },
                    );
                    self.remove_step_commands(project);
                    self.remove_schedule_controls(project);
                }
            }
            ProjectWrite::Discard(request) => {
                self.remove_object::<Release>(&rollout_name(project, request));
            }
            ProjectWrite::Verdict(request, verdict) => {
                self.write_verdict(project, request, verdict);
            }
            ProjectWrite::Rollback => self.write_automatic_rollback(project),
            ProjectWrite::Prune => self.prune_project(project),
        }
    }

    /// Frees the service names, routes and ports of a project that the release `down` has removed,
    /// unless a later release needs them again.
    fn remove_claims(&mut self, project: &ProjectName, down: RequestId) {
        let cluster = &self.shared.cluster;
        if cluster.objects.releases(project).0.keys().last().is_some_and(|id| id.record != down) {
            return;
        }

        let loaded = cluster.projects.get(project).into_iter().flatten();
        let services = loaded.filter(|id| {
            cluster.descriptor(id).is_some_and(|descriptor| descriptor.service().is_some())
        });
        for name in services.map(ToString::to_string).collect::<Vec<_>>() {
            self.remove_object::<Claim>(&name);
        }
    }

    fn remove_step_commands(&mut self, project: &ProjectName) {
        let cluster = &self.shared.cluster;
        let deployment =
            cluster.assignments.get(project).and_then(|assignment| assignment.deployment.as_ref());
        let steps = deployment.into_iter().flat_map(conduct_scheduler::Deployment::active_steps);
        let running: Vec<_> = steps.map(|step| step.id).collect();
        let requests = cluster.requests(project, |_| false);
        for id in requests.step_commands.into_keys() {
            if !running.contains(&id)
                && requests.project.releases.keys().all(|release| release.record != id)
            {
                self.remove_object::<RolloutCommand>(&rollout_name(project, id));
            }
        }
    }

    /// Forgets the operator commands for removed cron jobs, so that a later job with the same name
    /// neither starts paused nor repeats a manual run.
    fn remove_schedule_controls(&mut self, project: &ProjectName) {
        let objects = &self.shared.cluster.objects;
        let names = objects
            .of_project::<ScheduleControl>(project)
            .map(|(name, _)| format!("{project}/{name}"));
        let unused =
            names.filter(|name| objects.schedules().all(|(_, used, _)| used != name.as_str()));
        for name in Vec::from_iter(unused) {
            self.remove_object::<ScheduleControl>(&name);
        }
    }

    fn was_recently_loaded(&self, spec: SpecId) -> bool {
        let records = self.shared.state.loads(spec).iter();
        let mut loads = records.filter_map(|record| self.shared.payload::<LoadedSpec>(record));
        let now = self.shared.now.wall.as_millis();
        loads.any(|load| now.saturating_sub(load.at.as_millis()) < UPLOAD_GRACE_PERIOD.as_millis())
    }

    /// Prunes a project's oldest deployments, along with the specs and secret versions that no
    /// other deployment uses. The deployment records list what to delete, so they are removed last.
    /// If the cleanup is interrupted, the project's next owner node can then resume it.
    fn prune_project(&mut self, project: &ProjectName) {
        let cluster = &self.shared.cluster;
        let mut retained = cluster.objects.releases(project);
        let is_purged = retained.is_purged();
        let prunable = retained.prunable();
        let removed =
            ReleaseHistory(prunable.iter().filter_map(|id| retained.0.remove_entry(id)).collect());

        let mut unused: SortedSet<SpecId> = removed.specs().collect();
        let rollouts = cluster.objects.rollouts();
        let deployed = rollouts
            .iter()
            .flat_map(|rollout| rollout.old_spec().into_iter().chain([rollout.new_spec()]));
        if is_purged {
            let names: SortedSet<_> =
                removed.0.values().flat_map(|release| release.services.keys()).collect();
            let deployed: SortedSet<_> = deployed.collect();
            let loaded = cluster.projects.get(project).into_iter().flatten();
            unused.extend(loaded.filter(|spec| {
                let service = cluster.descriptor(spec).and_then(|descriptor| descriptor.service());
                names.iter().any(|name| service == Some(name.as_str()))
                    && (deployed.contains(*spec) || !self.was_recently_loaded(**spec))
            }));
        } else {
            retained.specs().chain(deployed).for_each(|spec| _ = unused.remove(&spec));
        }

        unused.retain(|spec| {
            cluster.is_loaded(spec)
                && self.requested_scale(*spec).is_none_or(|scale| scale.count == 0)
        });
        if unused.iter().any(|spec| self.instance_count(*spec) > 0) {
            return;
        }

        let versions = cluster.objects.secret_versions(project);
        let uses = |releases: &ReleaseHistory, version: RequestId| {
            releases.0.values().any(|release| release.secrets.values().any(|used| *used == version))
        };
        let is_current = |version| versions.iter().any(|entry| entry.1 == version && !entry.2);
        let values = versions.iter().filter(|(_, version, is_retained)| {
            let is_unused = uses(&removed, *version) && !uses(&retained, *version);
            *is_retained && (is_purged || is_unused && !is_current(*version))
        });
        for (name, version, _) in values {
            let id = SecretId { project: project.clone(), name: name.clone() };
            self.remove_object::<Secret>(&Secret::versioned_name(&id, *version));
        }

        unused.into_iter().for_each(|spec| self.unload_unconfirmed(spec));
        for id in prunable {
            self.remove_object::<Release>(&rollout_name(project, id.record));
        }
    }
}
