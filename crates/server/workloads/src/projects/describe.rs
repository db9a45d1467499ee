//! Converts projects and their releases to their API representation.

use conduct_api as api;
use conduct_api::{
    MonitoringState, ProjectRelease, ReleaseKind, ReleaseService, ReleaseState, ServiceAction,
    ServiceProgress, ServiceState, Timestamp,
};
use conduct_base::app::host_of;
use conduct_base::client::Client;
use conduct_model::{BundleId, RequestId, ServiceInfo, SortedMap, SystemName};
use conduct_node::{
    Apply, ApplyFailure, ApplyHistory, ApplyKind, ApplyResult, ApplyStage, Progress,
    RolloutCommand, ServiceChange, Verdict, View, rollout_name,
};

/// Returns whether a project exists and is within the client's scope.
fn is_visible(applies: &ApplyHistory, project: &SystemName, client: &Client) -> bool {
    !applies.0.is_empty() && client.check_system(project.as_str()).is_ok()
}

pub fn visible(view: &View, client: &Client) -> Vec<api::Project> {
    let all = view.objects.projects().into_iter();
    let accessible =
        all.filter(|project| is_visible(&view.objects.applies(project), project, client));
    accessible.map(|project| describe(view, &project)).collect()
}

fn depends_on(view: &View, release: BundleId) -> &[String] {
    let descriptor = view.bundles.get(&release).and_then(|bundle| bundle.descriptor.as_deref());
    descriptor.map_or(&[], |descriptor| &descriptor.depends_on)
}

/// Sorts services topologically, so that each comes after its dependencies.
fn sort_by_dependencies(
    view: &View,
    mut services: SortedMap<String, BundleId>,
) -> Vec<(String, BundleId)> {
    let mut ordered = Vec::new();
    while !services.is_empty() {
        let waiting: Vec<String> = services.keys().cloned().collect();
        let is_unblocked = |id: BundleId| {
            !depends_on(view, id).iter().any(|dependency| waiting.contains(dependency))
        };
        ordered.extend(services.extract_if(.., |_, release| is_unblocked(*release)));
        // Releases from different deployments can form a dependency cycle. Break it.
        if services.len() == waiting.len() {
            ordered.extend(services.pop_first());
        }
    }
    ordered
}

fn service_info(bundle: &conduct_node::BundleView) -> Option<&ServiceInfo> {
    bundle.descriptor.as_ref()?.service.as_ref()
}

fn has_schedule(view: &View, jobs: &[BundleId]) -> bool {
    view.objects.schedules().any(|(.., schedule)| {
        jobs.contains(&schedule.job) && schedule.control != conduct_node::ScheduleControl::STOPPED
    })
}

pub(crate) fn describe(view: &View, project: &SystemName) -> api::Project {
    let applies = view.objects.applies(project);
    let releases = view.releases_by_service(project);
    let current = applies.current().or(applies.0.last_key_value()).map(|(_, apply)| apply);

    let service = |(name, release): (String, BundleId)| {
        let bundle = &view.bundles[&release];
        let all = &releases[&name];
        let instances = all.iter().flat_map(|id| view.bundles[id].instances.values());
        let ready = instances.filter(|instance| instance.active).count() as u32;
        let state = match bundle.scale() {
            _ if view.active_rollouts(project).any(|active| all.contains(&active.new)) => {
                ServiceState::Updating
            }
            0 if has_schedule(view, all) => ServiceState::Scheduled,
            0 => ServiceState::Stopped,
            _ if bundle.error.is_some() => ServiceState::Failing,
            _ if bundle.remaining_scale() == 0 => ServiceState::Completed,
            _ if ready < bundle.remaining_scale() => ServiceState::Starting,
            _ => ServiceState::Running,
        };

        let applied = applies.0.values().filter_map(|apply| apply.services.get(&name));
        let image =
            applied.filter(|spec| spec.release == release).find_map(|spec| spec.image.clone());
        let applied = current.and_then(|apply| apply.services.get(&name));
        let idle = view.assignments.get(project).and_then(|own| own.idle_replicas.get(&name));
        let stopped = idle.filter(|_| bundle.scale() == 0).into_iter().flatten();
        api::ProjectService {
            exit_status: stopped.filter_map(|last| last.stop_status).max(),
            bundle: release.to_string(),
            // For a release created by `conduct deploy`, only the image tag is known.
            image: image.or_else(|| bundle.descriptor.as_ref()?.tags.first().cloned()),
            replicas: applied.map_or(bundle.scale(), |spec| spec.replicas),
            scale: bundle.scale(),
            ready,
            state,
            problem: bundle.error.clone().filter(|_| bundle.scale() > 0),
            is_job: applied.is_some_and(|spec| spec.is_job),
            policies: applied
                .map(|spec| super::policies::describe(spec.policies.clone()))
                .unwrap_or_default(),
            depends_on: depends_on(view, release).to_vec(),
            restarts_with: service_info(bundle)
                .map(|info| info.restarts_with.clone())
                .unwrap_or_default(),
            has_anonymous_volumes: service_info(bundle)
                .is_some_and(|info| info.keeps_anonymous_volumes),
            sidecars: service_info(bundle).map(|info| info.sidecars.clone()).unwrap_or_default(),
            replica_of: service_info(bundle).and_then(|info| Some(info.replica.clone()?.service)),
            name,
        }
    };

    let history =
        applies.0.iter().map(|(id, apply)| describe_release(view, project, id.request, apply));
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
    project: &SystemName,
    apply: &Apply,
    stage: ApplyStage,
) -> (Option<MonitoringState>, ApplyStage, String) {
    let (failure, obstacle) = match apply.verdict.clone().map(|(_, verdict)| verdict) {
        Some(Verdict::Failed { failure, obstacle }) => (failure, obstacle),
        Some(Verdict::Passed) => return (Some(MonitoringState::Passed), stage, String::new()),
        Some(Verdict::Cancelled) => {
            return (Some(MonitoringState::Cancelled), stage, String::new());
        }
        None if apply.finished.is_some() && view.objects.applies(project).awaits_verdict(apply) => {
            return (Some(MonitoringState::Running), stage, " (monitoring)".to_owned());
        }
        None => return (None, stage, String::new()),
    };

    let applies = view.objects.applies(project);
    let stage = match applies.rollback_of(apply).map(|rollback| &rollback.finished) {
        Some(Some((_, ApplyResult::Succeeded))) => {
            ApplyStage::Ended(ApplyResult::RolledBack(failure))
        }
        Some(None) => ApplyStage::RollingBack(failure),
        None if applies.awaits_rollback(apply) => ApplyStage::RollingBack(failure),
        _ => ApplyStage::Ended(ApplyResult::Failed(failure)),
    };
    let remark = obstacle.map(|reason| format!("; cannot roll back: {reason}"));
    (Some(MonitoringState::Failed), stage, remark.unwrap_or_default())
}

pub fn describe_release(
    view: &View,
    project: &SystemName,
    id: RequestId,
    apply: &Apply,
) -> ProjectRelease {
    let host = |node| host_of(view, node);
    let current = view.projects.get(project).filter(|status| status.apply.request == id);
    // A deployment only counts as finished once its result has been recorded.
    let stage = match (&apply.finished, current.map(|status| &status.stage)) {
        (Some((_, result)), _) => ApplyStage::Ended(result.clone()),
        (
            None,
            Some(
                ApplyStage::RollingBack(failure)
                | ApplyStage::Ended(ApplyResult::RolledBack(failure)),
            ),
        ) => ApplyStage::RollingBack(failure.clone()),
        (None, _) => ApplyStage::Applying,
    };

    let (monitoring, stage, remark) = describe_monitoring(view, project, apply, stage);
    let (state, failure) = match &stage {
        ApplyStage::Applying => (ReleaseState::Applying, None),
        ApplyStage::RollingBack(failure) => (ReleaseState::RollingBack, Some(failure)),
        ApplyStage::Ended(ApplyResult::Succeeded) => (ReleaseState::Succeeded, None),
        ApplyStage::Ended(ApplyResult::RolledBack(failure)) => {
            (ReleaseState::RolledBack, Some(failure))
        }
        ApplyStage::Ended(ApplyResult::Failed(failure)) => (ReleaseState::Failed, Some(failure)),
        ApplyStage::Ended(ApplyResult::Superseded) => (ReleaseState::Superseded, None),
    };

    let service = |(name, release): (String, BundleId)| {
        let spec = &apply.services[&name];
        let planned = current.and_then(|status| status.releases.get(&release));
        // The rollout may have been started by a deployment that this one superseded.
        let rollout = view.active_rollouts(project).find(|active| active.new == release);
        let progress = match (state, planned.map(|plan| plan.progress)) {
            (ReleaseState::Applying, Some(Progress::Waiting)) if rollout.is_some() => {
                Some(ServiceProgress::Replacing)
            }
            (ReleaseState::Applying, Some(Progress::Replacing)) => Some(ServiceProgress::Replacing),
            _ if spec.is_kept => None,
            (ReleaseState::Succeeded, _)
            | (ReleaseState::Applying, Some(Progress::Ready | Progress::Done)) => {
                Some(ServiceProgress::Done)
            }
            (ReleaseState::Applying, Some(Progress::Starting)) => Some(ServiceProgress::Starting),
            (ReleaseState::Applying, _) => Some(ServiceProgress::Waiting),
            _ => None,
        };
        let rollout = rollout.filter(|_| progress == Some(ServiceProgress::Replacing));
        // A promotion or an abort ends the pause, even if the owner has not acted on it yet.
        let is_paused = rollout.is_some_and(|active| active.is_paused)
            && view.objects.version::<RolloutCommand>(&rollout_name(project, id)).is_none();
        let progress = if is_paused { Some(ServiceProgress::Paused) } else { progress };

        ReleaseService {
            name,
            bundle: release.to_string(),
            image: spec.image.clone(),
            replicas: spec.scale(),
            is_restarted: spec.restart > 0,
            is_job: spec.is_job,
            is_scheduled: spec.policies.schedule.is_some() && !spec.is_stopped,
            action: match spec.change {
                ServiceChange::Create => ServiceAction::Create,
                ServiceChange::Replace => ServiceAction::Replace,
                ServiceChange::Scale => ServiceAction::Scale,
                ServiceChange::Retry => ServiceAction::Retry,
                ServiceChange::Update => ServiceAction::Update,
                ServiceChange::Keep => ServiceAction::Keep,
            },
            changes: spec.changes.clone(),
            progress,
            message: rollout.map(|active| active.describe(&host)),
        }
    };

    let services = apply.services.iter().map(|(name, spec)| (name.clone(), spec.release)).collect();
    let linked = apply.commit.as_deref().and_then(ProjectRelease::linked_commit);
    let mut release = ProjectRelease {
        env_files: apply.env_files.clone(),
        is_first: current.is_some_and(|status| !status.has_served),
        id: id.to_string(),
        number: apply.number,
        state,
        monitoring,
        reverts: apply.reverts,
        message: stage.describe(&host) + remark.as_str(),
        failure: failure.map(|failure| failure.describe(&host)),
        failed_bundle: match failure {
            Some(ApplyFailure::Service { release, .. }) => Some(release.to_string()),
            _ => None,
        },
        rollback_to: match apply.kind {
            ApplyKind::Rollback(to) => Some(to),
            _ => None,
        },
        kind: describe_kind(apply.kind),
        by: apply.by.clone(),
        commit: linked.or(apply.commit.as_deref()).map(str::to_owned),
        commit_url: apply.commit.clone().filter(|_| linked.is_some()),
        started_at: Timestamp(apply.at),
        ended_at: apply.finished.as_ref().map(|(at, _)| Timestamp(*at)),
        services: sort_by_dependencies(view, services).into_iter().map(service).collect(),
        removed: apply.removed.iter().cloned().collect(),
        secrets: apply.changed_secrets.iter().map(ToString::to_string).collect(),
    };
    if release.awaits_promotion() {
        release.message = "waiting for promotion".to_owned();
    }
    release
}

const fn describe_kind(kind: ApplyKind) -> ReleaseKind {
    match kind {
        ApplyKind::Files => ReleaseKind::Up,
        ApplyKind::Rollback(_) => ReleaseKind::Rollback,
        ApplyKind::Down => ReleaseKind::Down,
        ApplyKind::Purge => ReleaseKind::Purge,
        ApplyKind::Deploy => ReleaseKind::Deploy,
        ApplyKind::Scale => ReleaseKind::Scale,
        ApplyKind::Stop => ReleaseKind::Stop,
        ApplyKind::Start => ReleaseKind::Start,
        ApplyKind::Restart => ReleaseKind::Restart,
    }
}
