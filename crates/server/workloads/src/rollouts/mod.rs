//! Rollouts. A rollout is a request to the owner of a system, which carries it out in
//! `conduct-scheduler`, `rollouts.rs`. The requests and their results stay as the history.

pub mod deployments;

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use conduct_access::secrets::check_secrets_are_set;
use conduct_access::{claims, quotas};
use conduct_api as api;
use conduct_api::{
    RequestCount, RolloutChange, RolloutStart, RolloutState, RolloutStrategy, Timestamp,
    TrafficReport, Unresolved, paths, quoted,
};
use conduct_base::app::{App, host_of, name_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::history::History;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::{RequestId, RolloutPlan, SortedSet, Span, Strategy, Traffic};
use conduct_node::{
    AdmittedRollout, Command, EndedRollout, KeptRollout, NotAdmitted, Rollout, RolloutAction,
    RolloutAsk, RolloutCommand, RolloutFailure, RolloutRequest, RolloutResult, Stage, View,
    rollout_name,
};

/// Ended rollouts that are kept of each service, with their releases.
const HISTORY_MAX: usize = 10;

/// An owner obeys a command within this time, unless it has just died.
const OBEY_TIME_MAX: Duration = Duration::from_secs(8);

pub fn routes() -> Vec<Route> {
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

pub fn visible(view: &View, caller: &Caller) -> Vec<api::Rollout> {
    let seen = view.kept_rollouts().into_iter().filter(|it| caller.sees(&it.request.service));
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
    let mut all = view.kept_rollouts().into_iter();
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
    let replace = match &asked.replace {
        Some(name) => Some(app.bundle(&caller, name).await?.1),
        None => None,
    };
    let ask = RolloutAsk {
        id: caller.request,
        new,
        replace,
        scale: asked.scale,
        is_queued: asked.queue,
        has_monitor: asked.monitor_ms.is_some(),
        by: caller.person.name.clone(),
        at: wall(),
    };
    let request = match view.admit_rollout(ask, |can_overlap| plan(asked, can_overlap)) {
        Ok(AdmittedRollout::New(request)) => *request,
        Ok(AdmittedRollout::Known(id)) => return Ok(id),
        Err(refusal) => return Err(not_admitted(refusal)),
    };
    let descriptor = view.bundles[&new].descriptor.as_deref().expect("the admission has read it");
    let (service, system, old) = (&descriptor.name, &descriptor.system.name, request.old);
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

pub(crate) fn not_admitted(refusal: NotAdmitted) -> ApiError {
    match refusal {
        NotAdmitted::Malformed(text) => ApiError::malformed(text),
        NotAdmitted::Conflict(text) => ApiError::conflict(text),
        NotAdmitted::Running(text) => ApiError::new(StatusCode::CONFLICT, "rollout-running", text),
        NotAdmitted::Unchanged(text) => ApiError::new(StatusCode::CONFLICT, "unchanged", text),
        NotAdmitted::Ambiguous(reference, candidates) => {
            Unresolved::Ambiguous { reference, candidates }.into()
        }
        NotAdmitted::OverQuota(excess, advice) => {
            quotas::over_quota(excess, advice.unwrap_or(quotas::ADVICE))
        }
    }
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
            "an old instance has to stop before a new one starts, because the service is exclusive, or has \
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
    let releases = removed.iter().flat_map(|it| it.replaced().into_iter().chain([it.release()]));
    let used = app.view().await?.objects.releases_in_histories();
    for bundle in releases.collect::<SortedSet<_>>().difference(&used) {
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

pub fn describe(view: &View, kept: &KeptRollout) -> api::Rollout {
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
        is_step: kept.request.is_step,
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
