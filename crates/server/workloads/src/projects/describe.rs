//! Projects and their releases, as clients see them.

use conduct_api as api;
use conduct_api::{
    ProjectRelease, ReleaseService, ReleaseState, ServiceAction, ServiceProgress, Timestamp,
};
use conduct_base::app::host_of;
use conduct_base::caller::Caller;
use conduct_model::{BundleId, RequestId, SortedMap, SystemName};
use conduct_node::{
    Applies, Apply, ApplyFailure, ApplyKind, ApplyResult, ApplyStage, DesiredView, Progress,
    ServiceChange, View,
};

/// A caller with a scope sees a project only as a whole.
pub(crate) fn is_visible(applies: &Applies, project: &SystemName, caller: &Caller) -> bool {
    let mut services = applies.0.values().flat_map(|it| it.services.keys());
    !applies.0.is_empty()
        && caller.check_system(project.as_str()).is_ok()
        && services.all(|it| caller.sees(&format!("{project}-{it}")))
}

pub fn visible(view: &View, caller: &Caller) -> Vec<api::Project> {
    let all = view.objects.projects().into_iter();
    let seen = all.filter(|it| is_visible(&view.objects.applies(it), it, caller));
    seen.map(|it| describe(view, &it)).collect()
}

fn depends_on(view: &View, release: BundleId) -> &[String] {
    let descriptor = view.bundles.get(&release).and_then(|it| it.descriptor.as_deref());
    descriptor.map_or(&[], |it| &it.depends_on)
}

/// Each service after those that it depends on.
fn in_order(view: &View, mut services: SortedMap<String, BundleId>) -> Vec<(String, BundleId)> {
    let mut ordered = Vec::new();
    while !services.is_empty() {
        let waiting: Vec<String> = services.keys().cloned().collect();
        let is_free = |it: BundleId| !depends_on(view, it).iter().any(|it| waiting.contains(it));
        ordered.extend(services.extract_if(.., |_, release| is_free(*release)));
        // Releases of different applies may depend on each other in a circle.
        if services.len() == waiting.len() {
            ordered.extend(services.pop_first());
        }
    }
    ordered
}

fn sidecars(descriptor: &conduct_model::runtime::Descriptor) -> Option<SortedMap<String, String>> {
    let all: serde_json::Value = serde_json::from_str(&descriptor.annotations).ok()?;
    serde_json::from_value(all.get(conduct_compose::SIDECARS_ANNOTATION)?.clone()).ok()
}

pub(crate) fn describe(view: &View, project: &SystemName) -> api::Project {
    let (applies, releases) = (view.objects.applies(project), view.releases_by_service(project));
    let current = applies.current().or(applies.0.last_key_value()).map(|(_, it)| it);
    let rollout = view.rollouts.get(project).filter(|it| !it.has_ended());
    let service = |(name, release): (String, BundleId)| {
        let (bundle, all) = (&view.bundles[&release], &releases[&name]);
        let instances = all.iter().flat_map(|it| view.bundles[it].instances.values());
        let ready = instances.filter(|it| it.active).count() as u32;
        let state = match bundle.scale() {
            _ if rollout.is_some_and(|it| all.contains(&it.new)) => "updating",
            0 => "stopped",
            _ if bundle.error.is_some() => "failing",
            _ if bundle.wanted() == 0 => "completed",
            _ if ready < bundle.wanted() => "starting",
            _ => "running",
        };
        let applied = applies.0.values().filter_map(|it| it.services.get(&name));
        let image = applied.filter(|it| it.release == release).find_map(|it| it.image.clone());
        let applied = current.and_then(|it| it.services.get(&name));
        api::ProjectService {
            bundle: release.to_string(),
            // A release from `conduct deploy` knows only the tag of its image.
            image: image.or_else(|| bundle.descriptor.as_ref()?.tags.first().cloned()),
            replicas: match bundle.desired {
                Some(DesiredView { scale: 0, before_stop: before @ 1.., .. }) => before,
                _ => applied.map_or(bundle.scale(), |it| it.replicas),
            },
            scale: bundle.scale(),
            ready,
            state: state.to_owned(),
            problem: bundle.error.clone().filter(|_| bundle.scale() > 0),
            is_job: applied.is_some_and(|it| it.is_job),
            depends_on: depends_on(view, release).to_vec(),
            sidecars: bundle.descriptor.as_deref().and_then(sidecars).unwrap_or_default(),
            name,
        }
    };
    let history = applies.0.iter().map(|(id, it)| describe_release(view, project, id.request, it));
    api::Project {
        name: project.to_string(),
        owner: view.project_owners.get(project).map(|it| host_of(view, *it)),
        services: in_order(view, view.services(project)).into_iter().map(service).collect(),
        releases: history.collect(),
    }
}

pub fn describe_release(
    view: &View,
    project: &SystemName,
    id: RequestId,
    apply: &Apply,
) -> ProjectRelease {
    let host = |node| host_of(view, node);
    let present = view.projects.get(project).filter(|it| it.apply.request == id);
    // An end counts when its record is there.
    let stage = match (&apply.ended, present.map(|it| &it.stage)) {
        (Some((_, result)), _) => ApplyStage::Ended(result.clone()),
        (
            None,
            Some(ApplyStage::RollingBack(it) | ApplyStage::Ended(ApplyResult::RolledBack(it))),
        ) => ApplyStage::RollingBack(it.clone()),
        (None, _) => ApplyStage::Applying,
    };
    let (state, failure) = match &stage {
        ApplyStage::Applying => (ReleaseState::Applying, None),
        ApplyStage::RollingBack(it) => (ReleaseState::RollingBack, Some(it)),
        ApplyStage::Ended(ApplyResult::Succeeded) => (ReleaseState::Succeeded, None),
        ApplyStage::Ended(ApplyResult::RolledBack(it)) => (ReleaseState::RolledBack, Some(it)),
        ApplyStage::Ended(ApplyResult::Failed(it)) => (ReleaseState::Failed, Some(it)),
        ApplyStage::Ended(ApplyResult::Superseded) => (ReleaseState::Superseded, None),
    };
    let service = |(name, release): (String, BundleId)| {
        let it = &apply.services[&name];
        let planned = present.and_then(|it| it.releases.get(&release));
        // It may have been begun for the apply that this one has taken over from.
        let is_rolling =
            view.rollouts.get(project).is_some_and(|it| it.new == release && !it.has_ended());
        let progress = match (state, planned.map(|it| it.progress)) {
            (ReleaseState::Applying, Some(Progress::Waiting)) if is_rolling => {
                Some(ServiceProgress::Replacing)
            }
            (ReleaseState::Applying, Some(Progress::Replacing)) => Some(ServiceProgress::Replacing),
            _ if it.is_kept => None,
            (ReleaseState::Succeeded, _)
            | (ReleaseState::Applying, Some(Progress::Ready | Progress::Done)) => {
                Some(ServiceProgress::Done)
            }
            (ReleaseState::Applying, Some(Progress::Starting)) => Some(ServiceProgress::Starting),
            (ReleaseState::Applying, _) => Some(ServiceProgress::Waiting),
            _ => None,
        };
        let rollout = view.rollouts.get(project).filter(|it| {
            it.new == release && !it.has_ended() && progress == Some(ServiceProgress::Replacing)
        });
        ReleaseService {
            name,
            bundle: release.to_string(),
            image: it.image.clone(),
            replicas: it.replicas,
            is_job: it.is_job,
            action: match it.change {
                ServiceChange::Create => ServiceAction::Create,
                ServiceChange::Replace => ServiceAction::Replace,
                ServiceChange::Scale => ServiceAction::Scale,
                ServiceChange::Retry => ServiceAction::Retry,
                ServiceChange::Keep => ServiceAction::Keep,
            },
            changes: it.changes.clone(),
            progress,
            message: rollout.map(|it| it.sentence(&host)),
        }
    };
    let services = apply.services.iter().map(|(name, it)| (name.clone(), it.release)).collect();
    ProjectRelease {
        id: id.to_string(),
        number: apply.number,
        state,
        message: stage.sentence(&host),
        failure: failure.map(|it| it.sentence(&host)),
        failed_bundle: match failure {
            Some(ApplyFailure::Service { release, .. }) => Some(release.to_string()),
            _ => None,
        },
        rollback_to: match apply.kind {
            ApplyKind::Rollback(to) => Some(to),
            ApplyKind::Files | ApplyKind::Down => None,
        },
        is_down: apply.kind == ApplyKind::Down,
        by: apply.by.clone(),
        commit: apply.commit.clone(),
        started_at: Timestamp(apply.at),
        ended_at: apply.ended.as_ref().map(|(at, _)| Timestamp(*at)),
        services: in_order(view, services).into_iter().map(service).collect(),
        removed: apply.removed.iter().cloned().collect(),
        secrets: apply.changed_secrets.iter().map(ToString::to_string).collect(),
    }
}
