//! Running instances: what they use, and sessions for `conduct exec`, `cp` and `port-forward`.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use conduct_api::{
    NodeUsage, SESSION_PROTOCOL, SessionAction, SessionQuery, SessionRequest, paths,
};
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;

use crate::access::{Caller, Role};
use crate::app::{App, host_of, name_of};
use crate::error::{ApiError, with_causes};
use crate::events::{ask_nodes, reachable};
use crate::route::Route;
use crate::volumes::allowed_id;

const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Of the description of a session in the audit log.
const ACTION_BYTES_MAX: usize = 200;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::USAGE,
            usage,
            "Lists the processor time, memory and network traffic of nodes and their instances.",
        )
        .json_list::<NodeUsage>(),
        Route::post(
            Role::Deploy,
            paths::SESSION,
            session,
            "Runs a command in an instance, copies files, or connects to one of its ports. The \
             connection then carries the frames of a session, which `docs/protocol.md` describes.",
        )
        .query::<SessionQuery>()
        .header("Upgrade", "`conduct-session`")
        .error(101, "The session is open")
        .error(429, "Too many streams are open")
        .error(502, "The node of the instance does not answer"),
    ]
}

async fn usage(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<NodeUsage>>, ApiError> {
    let view = app.view().await?;
    let bundles = view.bundles.values().filter(|bundle| caller.sees(name_of(bundle)));
    let visible: BTreeSet<String> =
        bundles.flat_map(|bundle| bundle.instances.keys()).map(ToString::to_string).collect();
    let answers = ask_nodes(reachable(&view, |_, _| true), |node| app.instances.usage(node)).await;
    let nodes = view.members.keys().map(|node| {
        let answer = answers.iter().find(|(asked, _)| asked == node);
        let mut usage = answer.and_then(|(_, it)| it.as_ref().ok()).cloned().unwrap_or_default();
        usage.instances.retain(|it| visible.contains(&it.instance));
        usage.volumes.retain(|it| allowed_id(&caller, &it.volume).is_ok());
        NodeUsage { host: host_of(&view, *node), ..usage }
    });
    Ok(Json(nodes.collect()))
}

async fn session(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Query(query): Query<SessionQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let (view, id) = app.bundle(&caller, &name).await?;
    let bundle = &view.bundles[&id];
    // The instance has the secrets and volumes of its system.
    caller.check_system(bundle.descriptor.as_ref().map_or("", |it| it.system.name.as_str()))?;
    if request.headers().get(header::UPGRADE).is_none_or(|it| it != SESSION_PROTOCOL) {
        return Err(ApiError::malformed(format_args!(
            "send the header Upgrade: {SESSION_PROTOCOL}"
        )));
    }
    let action: SessionAction = serde_json::from_str(&query.action)
        .map_err(|error| ApiError::malformed(format_args!("the action is not valid: {error}")))?;
    let found = query.instance.parse().ok().and_then(|it| bundle.instances.get_key_value(&it));
    let (&instance, running) = found.ok_or_else(|| {
        ApiError::not_found(format_args!("{} has no such instance", name_of(bundle)))
    })?;
    let slot = app.feed.reserve_stream()?;
    let entry = format!("{} in {} {}", describe(&action), name_of(bundle), instance.short());
    app.audit.record_access(caller.author.clone(), entry).await?;

    let is_admin = caller.person.role == Role::Admin;
    let session = SessionRequest { instance, component: query.component, action, is_admin };
    let mut to_instance =
        app.instances.open_session(running.node, session).await.map_err(|error| {
            let (host, why) = (host_of(&view, running.node), with_causes(&error));
            ApiError::new(
                StatusCode::BAD_GATEWAY,
                "silent",
                format_args!("could not reach {host}: {why}"),
            )
        })?;
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        let relay = async {
            let mut to_caller = TokioIo::new(upgrade.await.map_err(std::io::Error::other)?);
            copy_bidirectional(&mut to_caller, &mut to_instance).await
        };
        tokio::select! {
            relayed = relay => tracing::debug!(?relayed, "session ended"),
            () = token_ends(&app, &caller) => {}
            () = app.feed.stopped() => {}
        }
        drop(slot);
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, SESSION_PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

async fn token_ends(app: &App, caller: &Caller) {
    let views = app.node.views();
    while caller.check_token(&views.borrow()).is_ok() {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
    }
}

/// Without the arguments of a command, which often contain passwords.
fn describe(action: &SessionAction) -> String {
    let mut text = match action {
        SessionAction::Exec { command, .. } => {
            format!("exec {}", command.first().map_or("", String::as_str))
        }
        SessionAction::Connect { port } => format!("connect to port {port}"),
        SessionAction::Download { path } => format!("copy from {path}"),
        SessionAction::Upload { path, .. } => format!("copy to {path}"),
    };
    text.truncate(text.floor_char_boundary(ACTION_BYTES_MAX));
    text
}
