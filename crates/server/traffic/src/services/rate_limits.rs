//! API endpoints for service rate limits, which apply across releases and are enforced by the
//! proxies.

use axum::Json;
use axum::extract::Path;
use conduct_api as api;
use conduct_api::{Done, paths, quoted};
use conduct_base::app::{App, current_view, find_service, name_of, reject_project_service};
use conduct_base::audit::changes::change;
use conduct_base::client::{Client, Role};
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
            "Sets a service's rate limit for HTTP requests. Each proxy enforces the limit \
             separately.",
        )
        .error(404, "No bundle has this name"),
        Route::delete(Role::Deploy, paths::RATE_LIMIT, remove_limit, "Removes a rate limit.")
            .error(404, "The service has no rate limit"),
    ]
}

async fn list_limits(app: App, client: Client) -> Result<List<api::RateLimit>, ApiError> {
    let view = app.view().await?;
    let visible = view.objects.rate_limits().filter(|(name, _)| client.can_see_named(&view, name));
    Ok(List(
        visible
            .map(|(name, RateLimit { per_client, per_service })| api::RateLimit {
                id: view.display_name(name),
                per_client,
                per_service,
            })
            .collect(),
    ))
}

async fn set_limit(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Json(api::RateLimit { per_client, per_service, .. }): Json<api::RateLimit>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    let rates = [("per_client", per_client), ("per_service", per_service)];
    let rates =
        Vec::from_iter(rates.iter().filter_map(|(key, rate)| Some(format!("{key}: {}", (*rate)?))));
    let edit = format!("set x-conduct: {{rate_limit: {{{}}}}}", rates.join(", "));
    reject_project_service(find_service(&view, &client, &name)?, &edit)?;
    if per_client.or(per_service).is_none() {
        return Err(ApiError::malformed("specify a limit: --per-client, --per-service, or both"));
    }

    change(
        &app,
        client,
        "set the rate limit of",
        &name,
        Command::set(&name, &RateLimit { per_client, per_service }),
    )
    .await
}

async fn remove_limit(
    app: App,
    client: Client,
    Path(name): Path<String>,
) -> Result<Json<Done>, ApiError> {
    let view = current_view(&app).await?;
    client.check_bundle(&view.display_name(&name))?;
    if view.bundles.values().any(|bundle| name_of(bundle) == name) {
        let service = find_service(&view, &client, &name)?;
        if view.objects.get::<RateLimit>(&name).is_none() {
            reject_project_service(service, "remove x-conduct.rate_limit")?;
        }
    }
    if view.objects.get::<RateLimit>(&name).is_none() {
        return Err(ApiError::not_found(format_args!("{} has no rate limit", quoted(&name))));
    }

    change(&app, client, "remove the rate limit of", &name, Command::delete::<RateLimit>(&name))
        .await
}
