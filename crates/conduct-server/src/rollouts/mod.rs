//! Rollouts. A rollout is a request to the owner of a system, which carries it out in
//! `conduct-scheduler`, `rollouts.rs`. The requests and their results stay as the history.

pub(crate) mod deployments;

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_api::{
    self as api, RequestCount, RolloutChange, RolloutStart, RolloutState, RolloutStrategy,
    Timestamp, TrafficReport, Unresolved, paths, quoted,
};
use conduct_model::{BundleId, RequestId, RolloutPlan, Span, Strategy, Traffic};
use conduct_node::{
    Command, Descriptor, EndedRollout, KeptRollout, Rollout, RolloutAction, RolloutCommand,
    RolloutFailure, RolloutRequest, RolloutResult, Stage, View, rollout_name,
};

use crate::access::quotas;
use crate::access::secrets::check_secrets_are_set;
use crate::base::app::{App, host_of, name_of};
use crate::base::caller::{Caller, Role};
use crate::base::clock::wall;
use crate::base::error::ApiError;
use crate::base::openapi::List;
use crate::base::route::Route;
use crate::instances::history::History;
use crate::services::claims;

/// Ended rollouts that are kept of each service, with their releases.
const HISTORY_MAX: usize = 10;

/// Rollouts of a system that have not ended.
const QUEUE_MAX: usize = 8;

/// An owner obeys a command within this time, unless it has just died.
const OBEY_TIME_MAX: Duration = Duration::from_secs(8);

/// How long a rolling update watches the last instance of a release that gets requests from the ingress.
/// The ingress needs five seconds to tell that an instance hangs.
const PUBLIC_WATCH_MILLIS: u64 = 8_000;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::ROLLOUTS, list, "Lists the last rollouts of each service, oldest first."),
        Route::post(
            Role::Deploy,
            paths::ROLLOUTS,
            post,
            "Replaces the running release of a service by a loaded one. The cluster carries on without \
             the client. If the same rollout runs already, the response describes that one.",
        )
        .error(300, "Several releases could be replaced")
        .error(409, "Another rollout of the system runs, the release runs already, or a quota has no room"),
        Route::get(Role::View, paths::ROLLOUT, get, "Describes a rollout.")
            .error(404, "There is no such rollout"),
        Route::post(Role::Deploy, paths::ROLLOUT, change, "Pauses, resumes, aborts or promotes a rollout.")
            .error(404, "There is no such rollout")
            .error(409, "The rollout has ended"),
        Route::post(
            Role::Deploy,
            paths::TRAFFIC,
            report,
            "A proxy reports the requests to the releases that have a `share` in the routes.",
        )
        .error(204, "Accepted"),
    ]
}

async fn list(app: App, caller: Caller) -> Result<List<api::Rollout>, ApiError> {
    Ok(List(visible(&*app.view().await?, &caller)))
}

pub(crate) fn visible(view: &View, caller: &Caller) -> Vec<api::Rollout> {
    let seen = view.objects.rollouts().into_iter().filter(|it| caller.sees(&it.request.service));
    seen.map(|it| describe(view, &it)).collect()
}

async fn get(
    app: App,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<api::Rollout>, ApiError> {
    let view = app.view().await?;
    Ok(Json(describe(&view, &find(&view, &caller, &id)?)))
}

pub(crate) fn find(view: &View, caller: &Caller, id: &str) -> Result<KeptRollout, ApiError> {
    let mut all = view.objects.rollouts().into_iter();
    all.find(|it| Some(it.id) == id.parse().ok() && caller.sees(&it.request.service)).ok_or_else(
        || {
            let text = format!("there is no rollout {}", quoted(id));
            ApiError::new(StatusCode::NOT_FOUND, "unknown-rollout", text)
        },
    )
}

async fn post(
    app: App,
    caller: Caller,
    Json(asked): Json<RolloutStart>,
) -> Result<Json<api::Rollout>, ApiError> {
    let id = start(&app, caller.clone(), &asked).await?;
    get(app, caller, Path(id.to_string())).await
}

/// Stores the request for a rollout. Its id is that of the caller's request, unless the same rollout
/// runs already.
pub(crate) async fn start(
    app: &App,
    caller: Caller,
    asked: &RolloutStart,
) -> Result<RequestId, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let (view, new) = app.bundle(&caller, &asked.bundle).await?;
    let descriptor = descriptor_of(&view, new)?;
    let (service, system) = (&descriptor.name, &descriptor.system.name);
    caller.check_system(system.as_str())?;
    let kept = view.objects.rollouts();
    let open: Vec<_> =
        kept.iter().filter(|it| it.system == *system && it.ended.is_none()).collect();
    let is_repeated = kept.iter().find(|it| it.id == caller.request);
    let is_same = |it: &&&KeptRollout| it.request.new == new && it.request.old != Some(new);
    if let Some(same) = is_repeated.or(open.last().filter(is_same).copied()) {
        return Ok(same.id);
    }
    if let Some(other) = open.first().filter(|_| !asked.queue || open.len() >= QUEUE_MAX) {
        let other = &other.request.service;
        let advice = if asked.queue { "the queue is full" } else { "to wait for it, add --queue" };
        let text = format!(
            "a rollout of {other} is running in the system {system}\n{advice}\nsee it: conduct rollout show {other}"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, "rollout-running", text));
    }
    let old = match &asked.replace {
        Some(name) => Some(app.bundle(&caller, name).await?.1),
        None => only_predecessor(&view, descriptor)?,
    };
    let mut can_overlap = descriptor.can_overlap;
    if let Some(old) = old {
        can_overlap &= check_predecessor(&view, old, descriptor)?.can_overlap;
    }
    if old == Some(new) && asked.replace.is_none() && open.is_empty() {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            "unchanged",
            format!("{service} {} runs already", new.short()),
        ));
    }
    if old == Some(new)
        && open.is_empty()
        && (asked.scale.is_some() || asked.strategy != RolloutStrategy::Rolling)
    {
        return Err(ApiError::malformed(
            "a restart keeps the scale, and has no other strategy than rolling",
        ));
    }
    let is_successor =
        |it: &BundleId| descriptor_of(&view, *it).is_ok_and(|it| is_compatible(it, descriptor));
    let mut plan = plan(asked, can_overlap).map_err(ApiError::malformed)?;
    // A rollback must not keep the bad release for longer.
    let has_served = |it: &KeptRollout| it.has_succeeded() && it.replaced() == Some(new);
    if asked.monitor_ms.is_none()
        && plan.strategy == Strategy::Rolling
        && old.is_some_and(|old| old != new)
        && claims::acls_of(descriptor).next().is_some()
        && !kept.iter().any(has_served)
    {
        let rest = PUBLIC_WATCH_MILLIS.saturating_sub(plan.min_ready.as_millis());
        plan.monitor = plan.monitor.max(Span::millis(rest));
    }
    let request = RolloutRequest {
        service: service.clone(),
        old,
        new,
        successors: open.iter().map(|it| it.request.new).filter(is_successor).collect(),
        scale: asked.scale,
        plan,
        is_queued: asked.queue,
        number: kept.iter().map(|it| it.request.number.saturating_add(1)).max().unwrap_or(0),
        by: caller.person.name.clone(),
        at: wall(),
    };
    // What a rollout in a queue needs is known only when it begins.
    if open.is_empty() {
        check_quota(&view, &request)?;
    }
    check_secrets_are_set(app, new).await?;
    claims::acquire(app, &view, &caller, new, false).await?;
    let (id, subject) = (caller.request, format!("{service} {}", new.short()));
    let action = if old == Some(new) { "restart" } else { "deploy" };
    app.change(caller, action, &subject, Command::set(&rollout_name(system, id), &request)).await?;
    if let Err(error) = prune(app, service).await {
        tracing::warn!(service, "could not remove old rollouts and releases: {}", error.text);
    }
    Ok(id)
}

/// Refuses a rollout that a quota has no room for, at its end or while both releases run.
fn check_quota(view: &View, request: &RolloutRequest) -> Result<(), ApiError> {
    let new = descriptor_of(view, request.new)?;
    let (old_cost, old_scale) = match request.old {
        Some(old) => (descriptor_of(view, old)?.cost(), view.bundles[&old].scale()),
        None => Default::default(),
    };
    let scale = request.scale.unwrap_or(old_scale).max(1);
    let (before, after) = (old_cost.times(old_scale), new.cost().times(scale));
    quotas::check(view, new, after.minus(before), None)?;
    let surge = match &request.plan.strategy {
        Strategy::Rolling => 0,
        Strategy::BlueGreen => scale,
        Strategy::Canary { steps, .. } => {
            scale.saturating_mul(steps.last().copied().unwrap_or(0).into()).div_ceil(100)
        }
    };
    let surge = surge.max(request.plan.max_surge).min(scale);
    // The first new instances run beside all old ones, and the last old one beside all new ones.
    let last_old = old_cost.times(surge.min(1));
    let more = new.cost().times(surge).at_least(after.plus(last_old).minus(before));
    let advice =
        "old and new instances run side by side; to stop an old one first, add --max-surge 0";
    quotas::check(view, new, more, Some(advice))
}

fn descriptor_of(view: &View, bundle: BundleId) -> Result<&Descriptor, ApiError> {
    let descriptor = view.bundles.get(&bundle).and_then(|it| it.descriptor.as_deref());
    descriptor.ok_or_else(|| {
        ApiError::conflict(format!("this node cannot read the record of {}", bundle.short()))
    })
}

fn is_compatible(one: &Descriptor, other: &Descriptor) -> bool {
    one.name == other.name && one.compatibility_version == other.compatibility_version
}

/// The running releases with the same name and compatibility version.
pub(crate) fn predecessors<'v>(
    view: &'v View,
    new: &'v Descriptor,
) -> impl Iterator<Item = (BundleId, &'v Descriptor)> {
    let running = view.bundles.iter().filter(|(_, it)| it.scale() > 0);
    let running = running.filter_map(|(id, it)| Some((*id, it.descriptor.as_deref()?)));
    running.filter(|(_, it)| is_compatible(it, new))
}

fn only_predecessor(view: &View, new: &Descriptor) -> Result<Option<BundleId>, ApiError> {
    let candidates: Vec<BundleId> = predecessors(view, new).map(|(id, _)| id).collect();
    match candidates[..] {
        [] | [_] => Ok(candidates.first().copied()),
        _ => Err(Unresolved::Ambiguous { reference: new.name.clone(), candidates }.into()),
    }
}

fn check_predecessor<'v>(
    view: &'v View,
    id: BundleId,
    new: &Descriptor,
) -> Result<&'v Descriptor, ApiError> {
    let old = descriptor_of(view, id)?;
    let problem = match () {
        () if view.bundles[&id].scale() == 0 => {
            format!("does not run\nstart it: conduct run {}", id.short())
        }
        () if old.name != new.name => format!("cannot be replaced by a bundle called {}", new.name),
        () if old.system.name != new.system.name => format!(
            "belongs to the system {}, and the new release to {}\nkeep the system, or run the new release and stop the old one",
            old.system.name, new.system.name
        ),
        () => return Ok(old),
    };
    Err(ApiError::conflict(format!("{} {} {problem}", old.name, id.short())))
}

fn plan(asked: &RolloutStart, can_overlap: bool) -> Result<RolloutPlan, &'static str> {
    let usual = RolloutPlan::default();
    let span = |millis: Option<u64>, usual| millis.map_or(usual, Span::millis);
    let steps = if asked.steps.is_empty() { vec![5, 25, 50] } else { asked.steps.clone() };
    let max_surge = asked.max_surge.unwrap_or(can_overlap.into());
    let max_unavailable = asked.max_unavailable.unwrap_or((max_surge == 0).into());
    let has_canary_options = !asked.steps.is_empty() || asked.interval_ms.is_some() || asked.sticky;
    let is_rolling = asked.strategy == RolloutStrategy::Rolling;
    let mistakes = [
        (asked.scale == Some(0), "the scale is at least 1; to stop a service, use conduct stop"),
        (max_surge == 0 && max_unavailable == 0, "max-surge and max-unavailable cannot both be 0"),
        (
            !can_overlap && (max_surge > 0 || !is_rolling),
            "an old instance has to stop before a new one starts, because the bundle is exclusive, or has \
             volumes or ports of its node\nuse the strategy rolling, without max-surge",
        ),
        (max_surge == 0 && !is_rolling, "only the strategy rolling works without a surge"),
        (
            has_canary_options && asked.strategy != RolloutStrategy::Canary,
            "steps, interval and sticky need the strategy canary",
        ),
        (
            steps.len() > Rollout::STEPS_MAX
                || !steps.is_sorted_by(|a, b| a < b)
                || !steps.iter().all(|it| (1..=100).contains(it)),
            "the steps are at most 20 rising percentages from 1 to 100, such as 5,25,50",
        ),
        (
            asked.min_success.is_some_and(|it| !(0.0..=100.0).contains(&it)),
            "min-success is a percentage from 0 to 100",
        ),
        (asked.pause_after == Some(0), "pause-after is at least 1"),
        (
            span(asked.deadline_ms, usual.deadline) <= span(asked.min_ready_ms, usual.min_ready),
            "the deadline must be longer than min-ready",
        ),
    ];
    if let Some((_, mistake)) = mistakes.iter().find(|(is_made, _)| *is_made) {
        return Err(mistake);
    }
    let (strategy, monitor) = match asked.strategy {
        RolloutStrategy::Rolling => (Strategy::Rolling, usual.monitor),
        RolloutStrategy::BlueGreen => (Strategy::BlueGreen, Span::secs(30)),
        RolloutStrategy::Canary => {
            let interval = span(asked.interval_ms, Span::secs(60));
            (Strategy::Canary { steps, interval, is_sticky: asked.sticky }, usual.monitor)
        }
    };
    Ok(RolloutPlan {
        strategy,
        max_surge,
        max_unavailable,
        pause_after: asked.pause_after,
        min_ready: span(asked.min_ready_ms, usual.min_ready),
        monitor: span(asked.monitor_ms, monitor),
        deadline: span(asked.deadline_ms, usual.deadline),
        min_success: asked.min_success.map_or(usual.min_success, |it| (it * 100.0).round() as u32),
        max_p99: asked.max_p99_ms.map(Span::millis),
    })
}

/// Removes the oldest rollouts of a service, and the releases that only they have used. The last one
/// that changed the release stays, so that a rollback is possible after any number of failures.
async fn prune(app: &App, service: &str) -> Result<(), ApiError> {
    let view = app.view().await?;
    let mut kept = view.objects.rollouts();
    kept.retain(|it| it.request.service == service);
    let last_change = kept
        .iter()
        .rfind(|it| it.has_succeeded() && it.replaced() != Some(it.release()))
        .map(|it| it.id);
    let surplus = kept.len().saturating_sub(HISTORY_MAX);
    let removed: Vec<_> =
        kept.extract_if(..surplus, |it| it.ended.is_some() && Some(it.id) != last_change).collect();
    for rollout in &removed {
        // Without its result, a request would be carried out again. So it goes first.
        let name = rollout_name(&rollout.system, rollout.id);
        app.send(Command::delete::<RolloutRequest>(&name)).await?;
        app.send(Command::delete::<RolloutCommand>(&name)).await?;
        app.send(Command::delete::<EndedRollout>(&name)).await?;
    }
    let releases = |all: &[KeptRollout]| -> BTreeSet<BundleId> {
        all.iter().flat_map(|it| it.replaced().into_iter().chain([it.release()])).collect()
    };
    for bundle in releases(&removed).difference(&releases(&kept)) {
        if view.bundles.get(bundle).is_some_and(|it| it.scale() == 0) {
            app.send(Command::Unload { bundle: *bundle }).await?;
        }
    }
    Ok(())
}

async fn change(
    app: App,
    caller: Caller,
    Path(id): Path<String>,
    Json(change): Json<RolloutChange>,
) -> Result<Json<api::Rollout>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let view = app.view().await?;
    let rollout = find(&view, &caller, &id)?;
    let (service, system) = (&rollout.request.service, &rollout.system);
    caller.check_system(system.as_str())?;
    let described = describe(&view, &rollout);
    if rollout.ended.is_some() || described.state == RolloutState::RollingBack {
        return Err(ApiError::conflict(format!(
            "the rollout of {service} cannot be changed any more: {}",
            described.message
        )));
    }
    let (verb, action) = match change.action {
        api::RolloutAction::Pause => ("pause the rollout of", RolloutAction::Pause),
        api::RolloutAction::Resume => ("resume the rollout of", RolloutAction::Resume),
        api::RolloutAction::Abort => ("abort the rollout of", RolloutAction::Abort),
        api::RolloutAction::Promote => ("promote the rollout of", RolloutAction::Promote),
    };
    let name = rollout_name(system, rollout.id);
    let number =
        view.objects.get::<RolloutCommand>(&name).map_or(0, |it| it.number).saturating_add(1);
    app.change(
        caller.clone(),
        verb,
        service,
        Command::set(&name, &RolloutCommand { number, action }),
    )
    .await?;
    let is_pending = |view: &View| {
        view.rollouts
            .get(system)
            .is_some_and(|it| it.id == rollout.id && it.commands < number && !it.has_ended())
    };
    // The command is stored in any case. Waiting only lets the response show its effect.
    let mut views = app.node.views();
    drop(tokio::time::timeout(OBEY_TIME_MAX, views.wait_for(|it| !is_pending(it))).await);
    get(app, caller, Path(id)).await
}

async fn report(
    app: App,
    caller: Caller,
    Json(TrafficReport(counts)): Json<TrafficReport>,
) -> Result<StatusCode, ApiError> {
    let view = app.view().await?;
    let seen = view.bundles.iter().filter(|(_, it)| caller.sees_bundle(it));
    let counts = seen.filter_map(|(id, _)| {
        let RequestCount { requests, errors } = *counts.get(&id.to_string())?;
        Some((*id, Traffic { requests, errors, ..Traffic::default() }))
    });
    let counts: Vec<_> = counts.collect();
    for (id, _) in &counts {
        let what = format!("report the traffic of {} {}", name_of(&view.bundles[id]), id.short());
        app.audit().record_use(caller.author.clone(), what).await;
    }
    app.part::<History>().add_traffic(wall(), &counts);
    app.send(Command::Traffic(counts)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) fn describe(view: &View, kept: &KeptRollout) -> api::Rollout {
    let host = |node| host_of(view, node);
    let present =
        view.rollouts.get(&kept.system).filter(|it| it.id == kept.id && kept.ended.is_none());
    let (old, new) = present.map_or((kept.replaced(), kept.release()), |it| (it.old, it.new));
    let (state, message, failure) = match (&kept.ended, present) {
        (Some(EndedRollout { result, .. }), _) => match result {
            RolloutResult::Succeeded => (RolloutState::Succeeded, result.sentence(&host), None),
            RolloutResult::RolledBack(failure) => {
                (RolloutState::RolledBack, failure.sentence(&host), Some(failure))
            }
            RolloutResult::Refused { .. } => (RolloutState::Refused, result.sentence(&host), None),
        },
        (None, Some(it)) => match &it.stage {
            Stage::RollingBack(failure) | Stage::Ended(RolloutResult::RolledBack(failure)) => {
                (RolloutState::RollingBack, "going back".to_owned(), Some(failure))
            }
            _ if it.is_paused => (RolloutState::Paused, it.sentence(&host), None),
            _ => (RolloutState::Running, it.sentence(&host), None),
        },
        (None, None) => (RolloutState::Queued, "waiting for its turn".to_owned(), None),
    };
    let ready = |id| {
        view.bundles
            .get(&id)
            .map_or(0, |it| it.instances.values().filter(|it| it.active).count() as u32)
    };
    let loaded = view.bundles.get(&new);
    let is_of_others = |it: &RolloutFailure| {
        matches!(
            it,
            RolloutFailure::Aborted | RolloutFailure::ScaleChanged | RolloutFailure::Unloaded
        )
    };
    api::Rollout {
        id: kept.id.to_string(),
        service: kept.request.service.clone(),
        old: old.map(|it| it.to_string()),
        new: new.to_string(),
        tag: loaded.and_then(|it| it.descriptor.as_ref()?.tags.first().cloned()),
        strategy: match kept.request.plan.strategy {
            Strategy::Rolling => RolloutStrategy::Rolling,
            Strategy::BlueGreen => RolloutStrategy::BlueGreen,
            Strategy::Canary { .. } => RolloutStrategy::Canary,
        },
        state,
        message,
        old_ready: old.map_or(0, ready),
        new_ready: ready(new),
        percent: present.and_then(Rollout::new_percent),
        steps: match &kept.request.plan.strategy {
            Strategy::Canary { steps, .. } => steps.clone(),
            Strategy::Rolling | Strategy::BlueGreen => Vec::new(),
        },
        problem: loaded.and_then(|it| it.error.clone()).filter(|_| state == RolloutState::Running),
        has_failed: failure.is_some_and(|it| !is_of_others(it)),
        by: kept.request.by.clone(),
        started_at: Timestamp(kept.request.at),
        ended_at: kept.ended.as_ref().map(|it| Timestamp(it.at)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_that_cannot_work_is_refused_with_the_reason() {
        for (text, can_overlap, reason) in [
            (r#"{"maxSurge":0,"maxUnavailable":0}"#, true, "cannot both be 0"),
            (r#"{"strategy":"blue-green"}"#, false, "has to stop before"),
            (r#"{"steps":[5]}"#, true, "need the strategy canary"),
            (r#"{"strategy":"canary","steps":[50,5]}"#, true, "rising percentages"),
            (r#"{"minSuccess":101}"#, true, "from 0 to 100"),
            (r#"{"deadlineMs":0}"#, true, "longer than"),
        ] {
            let refused = plan(&serde_json::from_str(text).unwrap(), can_overlap).unwrap_err();
            assert!(refused.contains(reason), "{text}: {refused}");
        }
        let alone = plan(&RolloutStart::default(), false).unwrap();
        assert_eq!((alone.max_surge, alone.max_unavailable), (0, 1));
    }
}
