//! Converts projects and their releases to their API representation.

use conduct_api as api;
use conduct_api::{
    MonitoringState, ProjectRelease, ReleaseService, ReleaseState, ServiceProgress, ServiceState,
    Timestamp,
};
use conduct_base::app::host_of;
use conduct_base::client::Client;
use conduct_model::{ProjectName, RequestId, ServiceInfo, SortedMap, SpecId};
use conduct_node::{
    DataSnapshot, DeploymentFailure, DeploymentResult, DeploymentStage, Progress, Release,
    ReleaseHistory, ReleaseKind, RestoreStage, RolloutCommand, SnapshotState, Verdict, View,
    rollout_name,
};

/// Returns whether a project exists and is within the client's scope.
fn is_visible(releases: &ReleaseHistory, project: &ProjectName, client: &Client) -> bool {
    !releases.0.is_empty() && client.check_project(project.as_str()).is_ok()
}

pub fn visible(view: &View, client: &Client) -> Vec<api::Project> {
    let all = view.objects.projects().into_iter();
    let accessible =
        all.filter(|project| is_visible(&view.objects.releases(project), project, client));
    accessible.map(|project| describe(view, &project)).collect()
}

fn depends_on(view: &View, spec: SpecId) -> &[String] {
    let descriptor = view.specs.get(&spec).and_then(|spec| spec.descriptor.as_deref());
    descriptor.map_or(&[], |descriptor| &descriptor.depends_on)
}

/// Sorts services topologically, so that each comes after its dependencies.
fn sort_by_dependencies(
    view: &View,
    mut services: SortedMap<String, SpecId>,
) -> Vec<(String, SpecId)> {
    let mut ordered = Vec::new();
    while !services.is_empty() {
        let waiting: Vec<String> = services.keys().cloned().collect();
        let is_unblocked = |id: SpecId| {
            !depends_on(view, id).iter().any(|dependency| waiting.contains(dependency))
        };
        ordered.extend(services.extract_if(.., |_, spec| is_unblocked(*spec)));
        // Specs from different deployments can form a dependency cycle. Break it.
        if services.len() == waiting.len() {
            ordered.extend(services.pop_first());
        }
    }
    ordered
}

fn service_info(spec: &conduct_node::SpecView) -> Option<&ServiceInfo> {
    spec.descriptor.as_ref()?.service.as_ref()
}

fn has_schedule(view: &View, jobs: &[SpecId]) -> bool {
    view.objects.schedules().any(|(.., schedule)| {
        jobs.contains(&schedule.job) && schedule.control != conduct_node::ScheduleControl::STOPPED
    })
}

pub(crate) fn describe(view: &View, project: &ProjectName) -> api::Project {
    let releases = view.objects.releases(project);
    let specs = view.specs_by_service(project);
    let current = releases.current().or(releases.0.last_key_value()).map(|(_, release)| release);

    let service = |(name, spec_id): (String, SpecId)| {
        let spec = &view.specs[&spec_id];
        let all = &specs[&name];
        let instances = all.iter().flat_map(|id| view.specs[id].instances.values());
        let ready = instances.filter(|instance| instance.active).count() as u32;
        let state = match spec.scale() {
            _ if view.active_rollouts(project).any(|active| all.contains(&active.new)) => {
                ServiceState::Updating
            }
            0 if has_schedule(view, all) => ServiceState::Scheduled,
            0 => ServiceState::Stopped,
            _ if spec.error.is_some() => ServiceState::Failing,
            _ if spec.remaining_scale() == 0 => ServiceState::Completed,
            _ if ready < spec.remaining_scale() => ServiceState::Starting,
            _ => ServiceState::Running,
        };

        let applied = releases.0.values().filter_map(|release| release.services.get(&name));
        let image =
            applied.filter(|entry| entry.spec == spec_id).find_map(|entry| entry.image.clone());
        let applied = current.and_then(|release| release.services.get(&name));
        let idle = view.assignments.get(project).and_then(|own| own.idle_replicas.get(&name));
        let stop_status = idle.into_iter().flatten().filter_map(|last| last.stop_status).max();
        api::ProjectService {
            exit_status: if spec.scale() == 0 { stop_status } else { None },
            spec_id: spec_id.to_string(),
            // For a spec created by `conduct deploy`, only the image tag is known.
            image: image.or_else(|| spec.descriptor.as_ref()?.tags.first().cloned()),
            replicas: applied.map_or(spec.scale(), |entry| entry.replicas),
            scale: spec.scale(),
            ready,
            state,
            has_failed: spec.has_failed(),
            problem: if spec.scale() > 0 { spec.error.clone() } else { None },
            is_job: applied.is_some_and(|entry| entry.is_job),
            policies: applied
                .map_or_default(|entry| super::policies::describe(entry.policies.clone())),
            depends_on: depends_on(view, spec_id).to_vec(),
            restarts_with: service_info(spec).map_or_default(|info| info.restarts_with.clone()),
            has_anonymous_volumes: service_info(spec)
                .is_some_and(|info| info.keeps_anonymous_volumes),
            sidecars: service_info(spec).map_or_default(|info| info.sidecars.clone()),
            replica_of: service_info(spec).and_then(|info| Some(info.replica.clone()?.service)),
            name,
        }
    };

    let history =
        releases.0.iter().map(|(id, release)| describe_release(view, project, id.record, release));
    api::Project {
        name: project.to_string(),
        preview: conduct_base::previews::describe(view, project.as_str()).map(Box::new),
        owner: view.project_owners.get(project).map(|owner| host_of(view, *owner)),
        services: sort_by_dependencies(view, view.services(project))
            .into_iter()
            .map(service)
            .collect(),
        releases: history.collect(),
    }
}

/// Returns a release's monitoring state, its stage in view of that, and a suffix for its message.
fn describe_monitoring(
    view: &View,
    project: &ProjectName,
    release: &Release,
    stage: DeploymentStage,
) -> (Option<MonitoringState>, DeploymentStage, String) {
    let (failure, obstacle) = match release.verdict.clone().map(|(_, verdict)| verdict) {
        Some(Verdict::Failed { failure, obstacle }) => (failure, obstacle),
        Some(Verdict::Passed) => return (Some(MonitoringState::Passed), stage, String::new()),
        Some(Verdict::Cancelled) => {
            return (Some(MonitoringState::Cancelled), stage, String::new());
        }
        None if release.finished.is_some()
            && view.objects.releases(project).awaits_verdict(release) =>
        {
            return (Some(MonitoringState::Running), stage, " (monitoring)".to_owned());
        }
        None => return (None, stage, String::new()),
    };

    let releases = view.objects.releases(project);
    let stage = match releases.rollback_of(release).map(|rollback| &rollback.finished) {
        Some(Some((_, DeploymentResult::Succeeded))) => {
            DeploymentStage::Ended(DeploymentResult::RolledBack(failure))
        }
        Some(None) => DeploymentStage::RollingBack(failure),
        None if releases.awaits_rollback(release) => DeploymentStage::RollingBack(failure),
        _ => DeploymentStage::Ended(DeploymentResult::Failed(failure)),
    };
    let remark = obstacle.map(|reason| format!("; cannot roll back: {reason}"));
    (Some(MonitoringState::Failed), stage, remark.unwrap_or_default())
}

pub fn describe_release(
    view: &View,
    project: &ProjectName,
    id: RequestId,
    release: &Release,
) -> ProjectRelease {
    let host = |node| host_of(view, node);
    let current = view.deployments.get(project).filter(|status| status.release.record == id);
    // A deployment only counts as finished once its result has been recorded.
    let stage = match (&release.finished, current.map(|status| &status.stage)) {
        (Some((_, result)), _) => DeploymentStage::Ended(result.clone()),
        (
            None,
            Some(
                DeploymentStage::RollingBack(failure)
                | DeploymentStage::Ended(DeploymentResult::RolledBack(failure)),
            ),
        ) => DeploymentStage::RollingBack(failure.clone()),
        (None, _) => DeploymentStage::Applying,
    };

    let (monitoring, stage, remark) = describe_monitoring(view, project, release, stage);
    let (state, failure) = match &stage {
        DeploymentStage::Applying => (ReleaseState::Deploying, None),
        DeploymentStage::RollingBack(failure) => (ReleaseState::RollingBack, Some(failure)),
        DeploymentStage::Ended(DeploymentResult::Succeeded) => (ReleaseState::Succeeded, None),
        DeploymentStage::Ended(DeploymentResult::RolledBack(failure)) => {
            (ReleaseState::RolledBack, Some(failure))
        }
        DeploymentStage::Ended(DeploymentResult::Failed(failure)) => {
            (ReleaseState::Failed, Some(failure))
        }
        DeploymentStage::Ended(DeploymentResult::Superseded) => (ReleaseState::Superseded, None),
    };

    let service = |(name, spec): (String, SpecId)| {
        let entry = &release.services[&name];
        let planned = current.and_then(|status| status.specs.get(&spec));
        // The rollout may have been started by a deployment that this one superseded.
        let rollout = view.active_rollouts(project).find(|active| active.new == spec);
        let progress = match (state, planned.map(|plan| plan.progress)) {
            (ReleaseState::Deploying, Some(Progress::Waiting)) if rollout.is_some() => {
                Some(ServiceProgress::Replacing)
            }
            (ReleaseState::Deploying, Some(Progress::Replacing)) => {
                Some(ServiceProgress::Replacing)
            }
            _ if entry.is_kept => None,
            (ReleaseState::Succeeded, _)
            | (ReleaseState::Deploying, Some(Progress::Ready | Progress::Done)) => {
                Some(ServiceProgress::Done)
            }
            (ReleaseState::Deploying, Some(Progress::Starting)) => Some(ServiceProgress::Starting),
            (ReleaseState::Deploying, _) => Some(ServiceProgress::Waiting),
            _ if current.is_some_and(|status| {
                status.active_steps().next().is_none()
                    && status.initializing().any(|own| own == spec)
            }) =>
            {
                Some(ServiceProgress::Starting)
            }
            _ => None,
        };
        let rollout = if progress == Some(ServiceProgress::Replacing) { rollout } else { None };
        // A promotion or an abort ends the pause, even if the owner has not acted on it yet.
        let is_paused = rollout.is_some_and(|active| active.is_paused)
            && view.objects.version::<RolloutCommand>(&rollout_name(project, id)).is_none();
        let progress = if is_paused { Some(ServiceProgress::Paused) } else { progress };

        ReleaseService {
            name,
            spec_id: spec.to_string(),
            image: entry.image.clone(),
            replicas: entry.scale(),
            is_restarted: entry.restart > 0,
            is_job: entry.is_job,
            is_scheduled: entry.policies.schedule.is_some() && !entry.is_stopped,
            action: entry.change.into(),
            changes: entry.changes.clone(),
            progress,
            message: rollout.map(|active| active.describe(&host)),
        }
    };

    let services =
        release.services.iter().map(|(name, entry)| (name.clone(), entry.spec)).collect();
    let awaited_job = current.and(view.assignments.get(project)).and_then(|own| own.awaited_job());
    let linked = release.commit.as_deref().and_then(ProjectRelease::linked_commit);
    let mut described = ProjectRelease {
        env_files: release.env_files.clone(),
        is_first: current.is_some_and(|status| !status.has_served),
        id: id.to_string(),
        number: release.number,
        state,
        monitoring,
        reverts: if matches!(release.kind, ReleaseKind::Rollback(_)) {
            release.reverts
        } else {
            None
        },
        waits_for: awaited_job.map(|(spec, job)| api::AwaitedJob {
            service: view.project_service(spec).map_or_default(|(_, name)| name.to_owned()),
            spec_id: spec.to_string(),
            release: job.release,
        }),
        snapshot: match &release.snapshot {
            SnapshotState::Taken(snapshot) => Some(describe_snapshot(release.number, snapshot)),
            _ => None,
        },
        restores: release.restores.as_ref().map(|(before, data)| describe_snapshot(*before, data)),
        data_step: current
            .and_then(|status| describe_data_step(release, status))
            .map(str::to_owned),
        message: stage.describe(&host) + remark.as_str(),
        failure: failure.map(|failure| failure.describe(&host)),
        failed_spec_id: match failure {
            Some(DeploymentFailure::Service { spec, .. }) => Some(spec.to_string()),
            _ => None,
        },
        rollback_to: match release.kind {
            ReleaseKind::Rollback(to) => Some(to),
            _ => None,
        },
        kind: describe_kind(release.kind),
        by: release.by.clone(),
        commit: linked.or(release.commit.as_deref()).map(str::to_owned),
        commit_url: if linked.is_some() { release.commit.clone() } else { None },
        started_at: Timestamp(release.at),
        ended_at: release.finished.as_ref().map(|(at, _)| Timestamp(*at)),
        services: sort_by_dependencies(view, services).into_iter().map(service).collect(),
        removed: release.removed.iter().cloned().collect(),
        secrets: release.changed_secrets.iter().map(ToString::to_string).collect(),
    };
    if described.awaits_promotion() {
        described.message = "waiting for promotion".to_owned();
    } else if let (ReleaseState::Deploying, Some(job)) = (state, &described.waits_for) {
        described.message = job.to_string();
    } else if let Some(step) = &described.data_step {
        described.message.clone_from(step);
    } else if described.failure.is_some()
        && described.snapshot.is_some()
        && release.restores.is_none()
    {
        let number = release.number;
        described.message +=
            &format!("; to roll back its data too: conduct rollback --with-data --before {number}");
    }
    described
}

fn describe_snapshot(before: u64, snapshot: &DataSnapshot) -> api::ReleaseSnapshot {
    api::ReleaseSnapshot {
        before,
        release: snapshot.release,
        taken_at: Timestamp(snapshot.at),
        volumes: snapshot.volumes.keys().map(ToString::to_string).collect(),
    }
}

fn describe_data_step(
    release: &Release,
    status: &conduct_node::Deployment,
) -> Option<&'static str> {
    match (&release.snapshot, status.restore.as_ref().map(|restore| &restore.stage)) {
        _ if status.stage != DeploymentStage::Applying => None,
        (SnapshotState::Pending { .. }, _) => Some("taking a snapshot of the volumes"),
        (_, Some(RestoreStage::Requested | RestoreStage::Copying)) => Some("restoring the volumes"),
        (_, Some(RestoreStage::Stopping | RestoreStage::Stopped)) => {
            Some("waiting for jobs and services to stop, to switch to the restored volumes")
        }
        _ => None,
    }
}

const fn describe_kind(kind: ReleaseKind) -> api::ReleaseKind {
    match kind {
        ReleaseKind::Files => api::ReleaseKind::Up,
        ReleaseKind::Rollback(_) => api::ReleaseKind::Rollback,
        ReleaseKind::Down => api::ReleaseKind::Down,
        ReleaseKind::Purge => api::ReleaseKind::Purge,
        ReleaseKind::Deploy => api::ReleaseKind::Deploy,
        ReleaseKind::Scale => api::ReleaseKind::Scale,
        ReleaseKind::Stop => api::ReleaseKind::Stop,
        ReleaseKind::Start => api::ReleaseKind::Start,
        ReleaseKind::Restart => api::ReleaseKind::Restart,
    }
}
