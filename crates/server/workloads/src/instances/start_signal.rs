//! The status service: an instance reports here that it is ready.

use axum::extract::{Path, Query};
use axum::http::StatusCode;
use conduct_base::app::App;
use conduct_base::caller::{ANYONE, Caller};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::route::Route;
use conduct_io::listener::proxy_protocol::Ends;
use conduct_model::{BundleId, InstanceId};
use conduct_node::{Command, InstanceState, View};
use conduct_runtime::connection_owner;
use serde::Deserialize;

pub fn routes() -> Vec<Route> {
    vec![
        Route::put(
            ANYONE,
            "/bundles/{bundle}",
            signal,
            "An instance of this bundle on this node reports that it is ready. `{bundle}` is the \
             value of `BUNDLE_ID`. Repeating the signal does no harm.",
        )
        .error(204, "The cluster knows it")
        .error(400, "isStarted is not true")
        .error(403, "The caller is not an instance of this bundle")
        .error(404, "No instance of the bundle is on this node")
        .error(410, "The instance was given up before it sent the signal"),
    ]
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct SignalQuery {
    /// Must be `true`
    #[param(required = true)]
    is_started: Option<String>,
    /// Id of the instance, if the caller knows it
    instance: Option<String>,
}

async fn signal(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<SignalQuery>,
) -> Result<StatusCode, ApiError> {
    if query.is_started.as_deref() != Some("true") {
        return Err(ApiError::malformed("the only signal is isStarted=true"));
    }
    let named = query.instance.map(|id| id.parse()).transpose();
    let named = named.map_err(|error: conduct_model::RequestIdError| ApiError::malformed(error))?;
    let view = app.view().await?;
    let bundle = conduct_base::app::find_bundle(&view, &caller, &name)?;
    let instance = find_sender(&app, &view, bundle, caller.connection, named).await?;
    let command = Command::SignalStarted { instance };
    // Instances may send the same headers with every signal, so these name no request.
    let request = random_id();
    app.outcome(request, app.node.command(request, command).await?)?;
    // Its supervisor remembers the signal, also for the next daemon.
    app.runtime.remember_start_signal(instance);
    Ok(StatusCode::NO_CONTENT)
}

/// Finds out which instance of the bundle opened the connection. A caller that has closed it already
/// cannot be identified, and is refused.
async fn find_sender(
    app: &App,
    view: &View,
    bundle: BundleId,
    connection: Ends,
    named: Option<InstanceId>,
) -> Result<InstanceId, ApiError> {
    let executions = view.bundles.get(&bundle).map(|it| &it.instances);
    let here = executions
        .into_iter()
        .flatten()
        .filter(|(_, it)| it.node == view.node && it.state.has_process());
    let mut here: Vec<(bool, InstanceId)> =
        here.map(|(id, it)| (it.state != InstanceState::Starting, *id)).collect();
    here.sort_unstable();
    let instances: Vec<InstanceId> = here.into_iter().map(|(_, id)| id).collect();
    if instances.is_empty() {
        return Err(ApiError::not_found(format!("no instance of bundle {bundle} is on this node")));
    }
    let runs = app.runtime.runs().to_owned();
    let sender =
        move || connection_owner(&runs, connection.source, connection.destination, &instances);
    let sender = conduct_io::tasks::spawn_blocking(sender).await.map_err(ApiError::internal)?;
    sender.filter(|sender| named.is_none_or(|it| it == *sender)).ok_or_else(|| {
        let text = "the caller is no instance of this bundle";
        ApiError::new(StatusCode::FORBIDDEN, "forbidden", text)
    })
}
