//! What operators set for a service, whichever release runs: autoscaling and rate limits. Also the
//! moves that even out the load of the nodes. `conduct-scheduler` and the proxies act on them.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use conduct_api::{self as api, AutoscalingPolicy, AutoscalingQuery, Done, paths, quoted};
use conduct_model::{RateLimit, Restart, Span, SystemName};
use conduct_node::{Autoscaling, Command, Descriptor, LoadQuery, Move, Rebalancing, View};

use crate::access::check::{Caller, Role};
use crate::base::app::{App, host_of, name_of};
use crate::base::error::ApiError;
use crate::base::node::random_id;
use crate::base::route::Route;
use crate::nodes::members::change;

const CALM: Span = Span::secs(300);
const INSTANCES_MAX: u32 = 1_000;
const QUERY_BYTES_MAX: usize = 2_000;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::AUTOSCALINGS,
            list_autoscaling,
            "Lists the autoscaled services, with the reasons for their scales.",
        )
        .json_list::<api::Autoscaling>(),
        Route::put(
            Role::Deploy,
            paths::AUTOSCALING,
            set_autoscaling,
            "Lets the scale of a service follow its load. A query needs the role admin.",
        )
        .body::<AutoscalingPolicy>("application/json")
        .json::<Done>()
        .error(404, "No bundle has this name"),
        Route::delete(
            Role::Deploy,
            paths::AUTOSCALING,
            remove_autoscaling,
            "Ends autoscaling. The service keeps its scale.",
        )
        .json::<Done>()
        .error(404, "The service is not autoscaled"),
        Route::get(Role::View, paths::RATE_LIMITS, list_limits, "Lists the rate limits.")
            .json_list::<api::RateLimit>(),
        Route::put(
            Role::Deploy,
            paths::RATE_LIMIT,
            set_limit,
            "Limits the HTTP requests to a service at each proxy.",
        )
        .body::<api::RateLimit>("application/json")
        .json::<Done>()
        .error(404, "No bundle has this name"),
        Route::delete(Role::Deploy, paths::RATE_LIMIT, remove_limit, "Removes a rate limit.")
            .json::<Done>()
            .error(404, "The service has no rate limit"),
        Route::get(
            Role::Admin,
            paths::REBALANCING,
            plan_moves,
            "Lists the moves that would even out the load of the nodes.",
        )
        .json_list::<api::Move>(),
        Route::post(
            Role::Admin,
            paths::REBALANCING,
            begin_moves,
            "Begins these moves. Each instance ends after its successor is ready.",
        )
        .json_list::<api::Move>(),
        Route::delete(
            Role::Admin,
            paths::REBALANCING,
            cancel_moves,
            "Cancels the moves that have not begun.",
        )
        .json::<Done>(),
    ]
}

/// The releases of a service, a running one first.
pub(crate) fn service<'v>(
    view: &'v View,
    caller: &Caller,
    name: &str,
) -> Result<&'v Descriptor, ApiError> {
    caller.check_bundle(name)?;
    let releases = view.bundles.values().filter(|it| name_of(it) == name);
    let descriptor = releases.max_by_key(|it| it.scale()).and_then(|it| it.descriptor.as_deref());
    let descriptor = descriptor.ok_or_else(|| {
        ApiError::not_found(format_args!(
            "no bundle is called {}\nsee all: conduct info",
            quoted(name)
        ))
    })?;
    caller.check_system(descriptor.system.name.as_str())?;
    Ok(descriptor)
}

/// A view with all that other nodes have acknowledged, such as a load a moment ago.
pub(crate) async fn current_view(app: &App) -> Result<std::sync::Arc<View>, ApiError> {
    app.send(Command::ReadQuorum).await?;
    app.view().await
}

async fn list_autoscaling(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<api::Autoscaling>>, ApiError> {
    let view = app.view().await?;
    let seen = view.objects.by_system().filter(|(_, name, _)| caller.sees(name));
    Ok(Json(seen.map(|(system, name, policy)| describe(&view, &system, name, policy)).collect()))
}

fn describe(view: &View, system: &SystemName, name: &str, policy: Autoscaling) -> api::Autoscaling {
    let mut releases = view.bundles.iter().filter(|(_, it)| {
        it.descriptor.as_ref().is_some_and(|it| it.name == name && it.system.name == *system)
    });
    let running = releases.find(|(_, it)| it.scale() > 0);
    let message = match running {
        None => "the service is stopped".to_owned(),
        Some((id, _)) if view.rollout_of(*id).is_some() => {
            "waits for the end of a rollout".to_owned()
        }
        Some((_, it)) => it
            .autoscaled
            .map_or_else(|| "unchanged since it was set".to_owned(), |it| it.to_string()),
    };
    let Autoscaling { min, max, cpu_percent, request_millis, query, calm } = policy;
    let query = query.map(|LoadQuery { url, text, target_millis }| AutoscalingQuery {
        url,
        text,
        target: target_millis as f64 / 1e3,
    });
    api::Autoscaling {
        id: name.to_owned(),
        policy: AutoscalingPolicy {
            min,
            max,
            cpu_percent,
            requests_per_second: request_millis.map(|it| it as f64 / 1e3),
            query,
            calm_ms: Some(calm.as_millis()),
        },
        scale: running.map_or(0, |(_, it)| it.scale()),
        message,
    }
}

async fn set_autoscaling(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(asked): Json<AutoscalingPolicy>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let descriptor = service(&view, &caller, &name)?;
    if asked.query.is_some() && caller.person.role < Role::Admin {
        let text =
            "a query needs the role admin, because a node sends it to the address that you name";
        return Err(ApiError::new(StatusCode::FORBIDDEN, "role", text));
    }
    let policy = autoscaling(asked, descriptor).map_err(ApiError::malformed)?;
    let subject = format!("{name} from {} to {}", policy.min, policy.max);
    let command = Command::set(&format!("{}/{name}", descriptor.system.name), &policy);
    change(&app, caller, "autoscale", &subject, command).await
}

fn autoscaling(
    asked: AutoscalingPolicy,
    service: &Descriptor,
) -> Result<Autoscaling, &'static str> {
    let AutoscalingPolicy { min, max, cpu_percent, requests_per_second, query, calm_ms } = asked;
    let targets =
        [cpu_percent.map(f64::from), requests_per_second, query.as_ref().map(|it| it.target)];
    let is_plain = |url: &str| {
        let url = url.parse::<Uri>().unwrap_or_default();
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.query().is_none()
            && url.authority().is_some_and(|it| !it.as_str().contains('@'))
    };
    let mistakes = [
        (
            min == 0 || min > max || max > INSTANCES_MAX,
            "min is at least 1, and max is from min to 1000",
        ),
        (targets.iter().all(Option::is_none), "name a target: --cpu, --requests or --query"),
        (
            targets.iter().flatten().any(|it| !(0.001..1e12).contains(it)),
            "a target is a number above 0",
        ),
        (
            query.as_ref().is_some_and(|it| !is_plain(&it.url)),
            "the address of Prometheus is a URL without a password, such as http://10.0.0.9:9090",
        ),
        (
            query.as_ref().is_some_and(|it| !(1..=QUERY_BYTES_MAX).contains(&it.text.len())),
            "a query has 1 to 2000 characters",
        ),
        (service.restart == Restart::Never, "a job cannot be autoscaled"),
        (
            service.spread.is_global,
            "a global service has one instance on each node, and cannot be autoscaled",
        ),
        (
            service.volumes.iter().any(|it| !it.is_shared),
            "a service with a volume has one instance, and cannot be autoscaled",
        ),
        (
            requests_per_second.is_some()
                && service.endpoints.values().all(|it| it.acls.is_empty()),
            "the ingress counts the requests, and the service has no path there\nscale it by --cpu or --query",
        ),
    ];
    if let Some((_, mistake)) = mistakes.iter().find(|(is_made, _)| *is_made) {
        return Err(mistake);
    }
    let millis = |number: f64| (number * 1e3).round() as u64;
    Ok(Autoscaling {
        min,
        max,
        cpu_percent,
        request_millis: requests_per_second.map(millis),
        query: query.map(|it| LoadQuery {
            url: it.url,
            text: it.text,
            target_millis: millis(it.target),
        }),
        calm: calm_ms.map_or(CALM, Span::millis),
    })
}

async fn remove_autoscaling(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let found =
        view.objects.by_system::<Autoscaling>().find(|(_, it, _)| *it == name && caller.sees(it));
    let (system, ..) = found
        .ok_or_else(|| ApiError::not_found(format_args!("{} is not autoscaled", quoted(&name))))?;
    caller.check_system(system.as_str())?;
    change(
        &app,
        caller,
        "end the autoscaling of",
        &name,
        Command::delete::<Autoscaling>(&format!("{system}/{name}")),
    )
    .await
}

async fn list_limits(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<api::RateLimit>>, ApiError> {
    let view = app.view().await?;
    let seen = view.objects.iter().filter(|(name, _)| caller.sees(name));
    Ok(Json(
        seen.map(|(name, RateLimit { per_client, per_service })| api::RateLimit {
            id: name.to_owned(),
            per_client,
            per_service,
        })
        .collect(),
    ))
}

async fn set_limit(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Json(api::RateLimit { per_client, per_service, .. }): Json<api::RateLimit>,
) -> Result<Json<Done>, ApiError> {
    service(&*current_view(&app).await?, &caller, &name)?;
    if per_client.or(per_service).is_none() {
        return Err(ApiError::malformed("name a limit: --per-client, --per-service, or both"));
    }
    change(
        &app,
        caller,
        "limit the requests to",
        &name,
        Command::set(&name, &RateLimit { per_client, per_service }),
    )
    .await
}

async fn remove_limit(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    caller.check_bundle(&name)?;
    let view = current_view(&app).await?;
    if view.bundles.values().any(|it| name_of(it) == name) {
        service(&view, &caller, &name)?;
    }
    if view.objects.get::<RateLimit>(&name).is_none() {
        return Err(ApiError::not_found(format_args!("{} has no rate limit", quoted(&name))));
    }
    change(&app, caller, "remove the rate limit of", &name, Command::delete::<RateLimit>(&name))
        .await
}

fn describe_moves(view: &View, moves: &[Move]) -> Json<Vec<api::Move>> {
    let describe = |it: &Move| api::Move {
        bundle: it.bundle.to_string(),
        bundle_name: view.bundles.get(&it.bundle).map(name_of).unwrap_or_default().to_owned(),
        instance: it.instance.to_string(),
        from: host_of(view, it.from),
        to: host_of(view, it.to),
    };
    Json(moves.iter().map(describe).collect())
}

async fn plan_moves(State(app): State<App>) -> Result<Json<Vec<api::Move>>, ApiError> {
    Ok(describe_moves(&*app.view().await?, &app.node.rebalance().await?))
}

async fn begin_moves(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<api::Move>>, ApiError> {
    let (view, moves) = (current_view(&app).await?, app.node.rebalance().await?);
    let mut systems: BTreeMap<&SystemName, Rebalancing> = BTreeMap::new();
    for Move { bundle, instance, to, .. } in &moves {
        if let Some(descriptor) = view.bundles.get(bundle).and_then(|it| it.descriptor.as_ref()) {
            systems.entry(&descriptor.system.name).or_default().moves.insert(*instance, *to);
        }
    }
    for (system, moves) in systems {
        let mut caller = caller.clone();
        caller.author.request_id = random_id();
        app.change(caller, "rebalance", system.as_str(), Command::set(system.as_str(), &moves))
            .await?;
    }
    Ok(describe_moves(&view, &moves))
}

async fn cancel_moves(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Done>, ApiError> {
    for (system, _) in current_view(&app).await?.objects.iter::<Rebalancing>() {
        app.send(Command::delete::<Rebalancing>(system)).await?;
    }
    Ok(Json(Done { request_id: caller.request.to_string() }))
}
