//! The rate limits of services, whichever release runs. The proxies enforce them.

use axum::Json;
use axum::extract::Path;
use conduct_api as api;
use conduct_api::{Done, paths, quoted};
use conduct_base::app::{App, current_view, find_service, name_of};
use conduct_base::audit::changes::change;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_model::RateLimit;
use conduct_node::Command;

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(Role::View, paths::RATE_LIMITS, list_limits, "Lists the rate limits."),
        Route::put(
            Role::Deploy,
            paths::RATE_LIMIT,
            set_limit,
            "Limits the HTTP requests to a service at each proxy.",
        )
        .error(404, "No bundle has this name"),
        Route::delete(Role::Deploy, paths::RATE_LIMIT, remove_limit, "Removes a rate limit.")
            .error(404, "The service has no rate limit"),
    ]
}

async fn list_limits(app: App, caller: Caller) -> Result<List<api::RateLimit>, ApiError> {
    let view = app.view().await?;
    let seen = view.objects.iter().filter(|(name, _)| caller.sees(name));
    Ok(List(
        seen.map(|(name, RateLimit { per_client, per_service })| api::RateLimit {
            id: name.to_owned(),
            per_client,
            per_service,
        })
        .collect(),
    ))
}

async fn set_limit(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Json(api::RateLimit { per_client, per_service, .. }): Json<api::RateLimit>,
) -> Result<Json<Done>, ApiError> {
    find_service(&*current_view(&app).await?, &caller, &name)?;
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
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    caller.check_bundle(&name)?;
    let view = current_view(&app).await?;
    if view.bundles.values().any(|it| name_of(it) == name) {
        find_service(&view, &caller, &name)?;
    }
    if view.objects.get::<RateLimit>(&name).is_none() {
        return Err(ApiError::not_found(format_args!("{} has no rate limit", quoted(&name))));
    }
    change(&app, caller, "remove the rate limit of", &name, Command::delete::<RateLimit>(&name))
        .await
}
