//! The rollout API. Each rollout is stored as a request, and the node that schedules the project
//! carries it out; see `rollouts.rs` in `conduct-scheduler`. The stored requests and their results
//! also serve as the rollout history.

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
    TrafficReport, paths, quoted,
};
use conduct_base::app::{App, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::history::History;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::previews::is_preview;
use conduct_model::{RequestId, RolloutPlan, SortedSet, Strategy, TimeSpan, Traffic};
use conduct_node::{
    AdmittedRollout, Command, FinishedRollout, QuotaRequest, Rollout, RolloutAction,
    RolloutCommand, RolloutFailure, RolloutHistoryEntry, RolloutParams, RolloutRequest,
    RolloutResult, Stage, View, rollout_name,
};

/// Number of past rollouts retained per service, along with their specs.
const HISTORY_MAX: usize = 10;

/// How long to wait for the project's owner node to carry out a rollout command. This timeout is
/// only reached if that node has just failed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::ROLLOUTS,
            list,
            "Lists the recent rollouts of each service, oldest first.",
        ),
        Route::post(
            Role::Deploy,
            paths::ROLLOUTS,
            post,
            "Starts a rollout, which replaces a service's running release with a new one. The new \
             release must already be uploaded. The rollout continues even if the client \
             disconnects. If the same rollout is already in progress, the request returns it \
             instead of starting another.",
        )
        .error(300, "Several releases could be replaced")
        .error(
            409,
            "Another rollout of the project is in progress, the spec is already running, \
             or a quota would be exceeded",
        ),
        Route::get(Role::View, paths::ROLLOUT, get, "Describes a rollout.")
            .error(404, "The rollout does not exist"),
        Route::post(
            Role::Deploy,
            paths::ROLLOUT,
            change,
            "Pauses, resumes, aborts or promotes a rollout.",
        )
        .error(404, "The rollout does not exist")
        .error(409, "The rollout has already finished"),
        Route::post(
            Role::Deploy,
            paths::TRAFFIC,
            report_traffic,
            "Lets a proxy report how many requests it has sent to each release. Rollouts and \
             autoscaling use these counts. A proxy should report every release whose `share` field \
             is set in `GET /v2/routes`.",
        )
        .error(204, "Accepted"),
    ]
}

async fn list(app: App, client: Client) -> Result<List<api::Rollout>, ApiError> {
    Ok(List(visible(&*app.view().await?, &client)))
}

pub fn visible(view: &View, client: &Client) -> Vec<api::Rollout> {
    let accessible = view
        .rollout_history()
        .into_iter()
        .filter(|rollout| client.can_see_named(view, &rollout.request.service));
    accessible.map(|rollout| describe(view, &rollout)).collect()
}

async fn get(
    app: App,
    client: Client,
    Path(id): Path<String>,
) -> Result<Json<api::Rollout>, ApiError> {
    let view = app.view().await?;
    Ok(Json(describe(&view, &find(&view, &client, &id)?)))
}

pub(crate) fn find(
    view: &View,
    client: &Client,
    id: &str,
) -> Result<RolloutHistoryEntry, ApiError> {
    let mut all = view.rollout_history().into_iter();
    all.find(|rollout| {
        Some(rollout.id) == id.parse().ok() && client.can_see_named(view, &rollout.request.service)
    })
    .ok_or_else(|| {
        let text = format!("there is no rollout {}", quoted(id));
        ApiError::new(StatusCode::NOT_FOUND, "unknown-rollout", text)
    })
}

async fn post(
    app: App,
    client: Client,
    Json(options): Json<RolloutStart>,
) -> Result<Json<api::Rollout>, ApiError> {
    let id = start(&app, client.clone(), &options).await?;
    get(app, client, Path(id.to_string())).await
}

/// Stores a rollout request and returns the rollout ID. The client's request ID becomes the rollout
/// ID, unless an identical rollout is already in progress.
pub(crate) async fn start(
    app: &App,
    client: Client,
    options: &RolloutStart,
) -> Result<RequestId, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let (view, new) = app.resolve_spec(&client, &options.spec_id).await?;
    let replace = match &options.replace {
        Some(name) => Some(app.resolve_spec(&client, name).await?.1),
        None => None,
    };

    let proposal = RolloutParams {
        id: client.request,
        new,
        replace,
        scale: options.scale,
        is_queued: options.queue,
        has_monitor: options.monitor_ms.is_some(),
        by: client.principal.name.clone(),
        at: wall(),
    };
    let request = match view.admit_rollout(proposal, |can_overlap| plan(options, can_overlap))? {
        AdmittedRollout::New(request) => *request,
        AdmittedRollout::Existing(id) => return Ok(id),
    };

    let descriptor =
        view.specs[&new].descriptor.as_deref().expect("an admitted bundle has a descriptor");
    let service = &descriptor.name;
    let project = &descriptor.project.name;
    if is_preview(project.as_str()) {
        return Err(crate::previews::isolation::violation(service, "rollouts of one-off jobs"));
    }
    let old = request.old;
    let admission = quotas::admit(app, project, QuotaRequest::Rollout(&request)).await?;
    check_secrets_are_set(app, new).await?;
    claims::acquire(app, &view, &client, new, false).await?;

    let id = client.request;
    let subject = format!("{service} {}", new.short());
    let action = if old == Some(new) { "restart" } else { "deploy" };
    app.change(client, action, &subject, Command::set(&rollout_name(project, id), &request))
        .await?;
    drop(admission);

    if let Err(error) = prune(app, service).await {
        tracing::warn!(service, "could not remove old rollouts and releases: {}", error.text);
    }
    Ok(id)
}

pub(crate) fn plan(options: &RolloutStart, can_overlap: bool) -> Result<RolloutPlan, &'static str> {
    let defaults = RolloutPlan::default();
    let span = |millis: Option<u64>, fallback| millis.map_or(fallback, TimeSpan::millis);
    let steps = if options.steps.is_empty() {
        api::RolloutPolicy::DEFAULT_STEPS.to_vec()
    } else {
        options.steps.clone()
    };
    let max_surge = options.max_surge.unwrap_or(can_overlap.into());
    let max_unavailable = options.max_unavailable.unwrap_or((max_surge == 0).into());
    let has_canary_options =
        !options.steps.is_empty() || options.interval_ms.is_some() || options.sticky;
    let is_rolling = options.strategy == RolloutStrategy::Rolling;

    let checks = [
        (
            options.scale == Some(0),
            "the scale must be at least 1; to stop a service, use conduct stop",
        ),
        (max_surge == 0 && max_unavailable == 0, "max-surge and max-unavailable cannot both be 0"),
        (
            !can_overlap && (max_surge > 0 || !is_rolling),
            "an old instance has to stop before a new one starts, because the service is \
             exclusive or uses local volumes or host ports\n\
             use the rolling strategy without max-surge",
        ),
        (max_surge == 0 && !is_rolling, "only the rolling strategy works without a surge"),
        (
            has_canary_options && options.strategy != RolloutStrategy::Canary,
            "steps, interval and sticky require the canary strategy",
        ),
        (
            steps.len() > Rollout::STEPS_MAX
                || !steps.is_sorted_by(|a, b| a < b)
                || !steps.iter().all(|percent| (1..=100).contains(percent)),
            "steps must be at most 20 increasing percentages from 1 to 100, such as 5,25,50",
        ),
        (
            options.min_success.is_some_and(|percent| !(0.0..=100.0).contains(&percent)),
            "min-success must be a percentage from 0 to 100",
        ),
        (options.pause_after == Some(0), "pause-after must be at least 1"),
        (
            span(options.deadline_ms, defaults.deadline)
                <= span(options.min_ready_ms, defaults.min_ready),
            "the deadline must be longer than min-ready",
        ),
    ];
    if let Some((_, message)) = checks.iter().find(|(is_invalid, _)| *is_invalid) {
        return Err(message);
    }

    let (strategy, monitor) = match options.strategy {
        RolloutStrategy::Rolling => (Strategy::Rolling, defaults.monitor),
        RolloutStrategy::BlueGreen => (Strategy::BlueGreen, TimeSpan::secs(30)),
        RolloutStrategy::Canary => {
            let interval = TimeSpan::millis(
                options.interval_ms.unwrap_or(api::RolloutPolicy::DEFAULT_INTERVAL_MS),
            );
            (Strategy::Canary { steps, interval, is_sticky: options.sticky }, defaults.monitor)
        }
    };

    Ok(RolloutPlan {
        strategy,
        max_surge,
        max_unavailable,
        pause_after: options.pause_after,
        min_ready: span(options.min_ready_ms, defaults.min_ready),
        monitor: span(options.monitor_ms, monitor),
        deadline: span(options.deadline_ms, defaults.deadline),
        min_success: options
            .min_success
            .map_or(defaults.min_success, |percent| (percent * 100.0).round() as u32),
        max_p99: options.max_p99_ms.map(TimeSpan::millis),
    })
}

/// Deletes a service's oldest rollouts from the history, along with specs that only those rollouts
/// reference. Always keeps the last successful rollout that changed the spec, so that users can
/// still undo it no matter how many rollouts have failed since.
async fn prune(app: &App, service: &str) -> Result<(), ApiError> {
    let view = app.view().await?;
    let mut history = view.objects.rollouts();
    history.retain(|rollout| rollout.request.service == service);
    let last_change = history
        .iter()
        .rfind(|rollout| rollout.has_succeeded() && rollout.old_spec() != Some(rollout.new_spec()))
        .map(|rollout| rollout.id);

    let surplus = history.len().saturating_sub(HISTORY_MAX);
    let removed: Vec<_> = history
        .extract_if(..surplus, |rollout| {
            rollout.finished.is_some() && Some(rollout.id) != last_change
        })
        .collect();
    for rollout in &removed {
        // Delete the request first: without its result, it would be executed again.
        let name = rollout_name(&rollout.project, rollout.id);
        app.send(Command::delete::<RolloutRequest>(&name)).await?;
        app.send(Command::delete::<RolloutCommand>(&name)).await?;
        app.send(Command::delete::<FinishedRollout>(&name)).await?;
    }

    let specs = removed
        .iter()
        .flat_map(|rollout| rollout.old_spec().into_iter().chain([rollout.new_spec()]));
    let used = app.view().await?.objects.specs_in_histories();
    for spec in specs.collect::<SortedSet<_>>().difference(&used) {
        if view.specs.get(spec).is_some_and(|loaded| loaded.scale() == 0) {
            app.send(Command::Unload { spec: *spec }).await?;
        }
    }
    Ok(())
}

async fn change(
    app: App,
    client: Client,
    Path(id): Path<String>,
    Json(change): Json<RolloutChange>,
) -> Result<Json<api::Rollout>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    let view = app.view().await?;
    let rollout = find(&view, &client, &id)?;
    let service = &view.display_name(&rollout.request.service);
    let project = &rollout.project;
    client.check_project(project.as_str())?;

    let described = describe(&view, &rollout);
    if rollout.finished.is_some() || described.state == RolloutState::RollingBack {
        return Err(ApiError::conflict(format!(
            "the rollout of {service} can no longer be changed: {}",
            described.message
        )));
    }

    let (verb, action) = match change.action {
        api::RolloutAction::Pause => ("pause the rollout of", RolloutAction::Pause),
        api::RolloutAction::Resume => ("resume the rollout of", RolloutAction::Resume),
        api::RolloutAction::Abort => ("abort the rollout of", RolloutAction::Abort),
        api::RolloutAction::Promote => ("promote the rollout of", RolloutAction::Promote),
    };
    let release = view.deployments.get(project).map(|deployment| deployment.release.record);
    if action == RolloutAction::Pause
        && release.is_some_and(|id| {
            view.objects.get::<RolloutCommand>(&rollout_name(project, id)).is_some()
        })
    {
        let text =
            format!("the release of {project} was promoted or aborted, so it cannot be paused");
        return Err(ApiError::conflict(text));
    }

    let name = rollout_name(project, rollout.id);
    let number = view
        .objects
        .get::<RolloutCommand>(&name)
        .map_or(0, |previous| previous.number)
        .saturating_add(1);
    app.change(
        client.clone(),
        verb,
        service,
        Command::set(&name, &RolloutCommand { number, action }),
    )
    .await?;

    let is_pending = |view: &View| {
        view.active_rollouts(project)
            .any(|active| active.id == rollout.id && active.commands < number)
    };
    // The command is already persisted. Waiting only lets the response reflect its effect.
    let mut views = app.node.views();
    drop(tokio::time::timeout(COMMAND_TIMEOUT, views.wait_for(|latest| !is_pending(latest))).await);
    get(app, client, Path(id)).await
}

async fn report_traffic(
    app: App,
    client: Client,
    Json(TrafficReport(counts)): Json<TrafficReport>,
) -> Result<StatusCode, ApiError> {
    let view = app.view().await?;
    let accessible = view.specs.iter().filter(|(_, spec)| client.can_see_spec(spec));
    let counts = accessible.filter_map(|(id, _)| {
        let RequestCount { requests, errors } = *counts.get(&id.to_string())?;
        Some((*id, Traffic { requests, errors, ..Traffic::default() }))
    });
    let counts: Vec<_> = counts.collect();

    for (id, _) in &counts {
        let what =
            format!("report the traffic of {} {}", view.specs[id].display_name(), id.short());
        app.audit().record_access(client.author.clone(), what).await;
    }

    app.extension::<History>().add_traffic(wall(), &counts);
    app.send(Command::Traffic(counts)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub fn describe(view: &View, record: &RolloutHistoryEntry) -> api::Rollout {
    let host = |node| host_of(view, node);
    let current = view
        .rollouts
        .get(&record.project)
        .into_iter()
        .flatten()
        .find(|rollout| rollout.id == record.id && record.finished.is_none());
    let (old, new) = current
        .map_or((record.old_spec(), record.new_spec()), |rollout| (rollout.old, rollout.new));
    let (state, message, failure) = match (&record.finished, current) {
        (Some(FinishedRollout { result, .. }), _) => match result {
            RolloutResult::Succeeded => (RolloutState::Succeeded, result.describe(&host), None),
            RolloutResult::RolledBack(failure) => {
                (RolloutState::RolledBack, failure.describe(&host), Some(failure))
            }
            RolloutResult::Rejected { .. } => {
                (RolloutState::Rejected, result.describe(&host), None)
            }
        },
        (None, Some(rollout)) => match &rollout.stage {
            Stage::RollingBack(failure) | Stage::Ended(RolloutResult::RolledBack(failure)) => {
                (RolloutState::RollingBack, "rolling back".to_owned(), Some(failure))
            }
            _ if rollout.is_paused => (RolloutState::Paused, rollout.describe(&host), None),
            _ => (RolloutState::Running, rollout.describe(&host), None),
        },
        (None, None) => (RolloutState::Queued, "waiting in the queue".to_owned(), None),
    };

    let ready = |id| {
        view.specs.get(&id).map_or(0, |spec| {
            spec.instances.values().filter(|instance| instance.active).count() as u32
        })
    };
    let loaded = view.specs.get(&new);
    let is_external = |cause: &RolloutFailure| {
        matches!(
            cause,
            RolloutFailure::Aborted | RolloutFailure::ScaleChanged | RolloutFailure::Unloaded
        )
    };

    api::Rollout {
        id: record.id.to_string(),
        service: view
            .display_name_of(record.request.new)
            .unwrap_or_else(|| view.display_name(&record.request.service)),
        old: old.map(|id| id.to_string()),
        new: new.to_string(),
        tag: loaded.and_then(|spec| spec.descriptor.as_ref()?.tags.first().cloned()),
        strategy: match record.request.plan.strategy {
            Strategy::Rolling => RolloutStrategy::Rolling,
            Strategy::BlueGreen => RolloutStrategy::BlueGreen,
            Strategy::Canary { .. } => RolloutStrategy::Canary,
        },
        state,
        message,
        old_ready: old.map_or(0, ready),
        new_ready: ready(new),
        percent: current.and_then(Rollout::new_percent),
        steps: match &record.request.plan.strategy {
            Strategy::Canary { steps, .. } => steps.clone(),
            Strategy::Rolling | Strategy::BlueGreen => Vec::new(),
        },
        problem: match loaded {
            Some(spec) if state == RolloutState::Running => spec.error.clone(),
            _ => None,
        },
        has_failed: failure.is_some_and(|cause| !is_external(cause)),
        by: record.request.by.clone(),
        started_at: Timestamp(record.request.at),
        ended_at: record.finished.as_ref().map(|end| Timestamp(end.at)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_plan_is_rejected_with_a_reason() {
        for (text, can_overlap, reason) in [
            (r#"{"maxSurge":0,"maxUnavailable":0}"#, true, "cannot both be 0"),
            (r#"{"strategy":"blue-green"}"#, false, "has to stop before"),
            (r#"{"steps":[5]}"#, true, "require the canary strategy"),
            (r#"{"strategy":"canary","steps":[50,5]}"#, true, "increasing percentages"),
            (r#"{"minSuccess":101}"#, true, "from 0 to 100"),
            (r#"{"deadlineMs":0}"#, true, "longer than"),
        ] {
            let error = plan(&serde_json::from_str(text).unwrap(), can_overlap).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }

        let exclusive = plan(&RolloutStart::default(), false).unwrap();
        assert_eq!((exclusive.max_surge, exclusive.max_unavailable), (0, 1));
    }
}
