//! Sessions with an instance, for `conduct exec`, `cp` and `port-forward`.

use std::time::Duration;

use axum::extract::{Path, Query, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conduct_api::{
    SESSION_PROTOCOL, SessionAction, SessionFrame, SessionQuery, SessionRequest, paths,
};
use conduct_net::Sender;
use conduct_tasks::spawn_once;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt as _, copy_bidirectional};

use crate::base::app::{App, host_of, name_of};
use crate::base::caller::{Caller, Role};
use crate::base::error::{ApiError, SourceError, with_causes};
use crate::base::peer_access::Need;
use crate::base::peers::{ByteStream, StreamRequest};
use crate::base::route::Route;

const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Of the description of a session in the audit log.
const ACTION_BYTES_MAX: usize = 200;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::post(
            Role::Deploy,
            paths::SESSION,
            session,
            "Runs a command in an instance, copies files, or connects to one of its ports. The \
             connection then carries the frames of a session, which `docs/protocol.md` describes.",
        )
        .header("Upgrade", "`conduct-session`")
        .error(101, "The session is open")
        .error(429, "Too many streams are open")
        .error(502, "The node of the instance does not answer"),
    ]
}

async fn session(
    app: App,
    caller: Caller,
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
    app.audit().record(caller.author.clone(), entry).await?;

    let is_admin = caller.person.role == Role::Admin;
    let session = SessionRequest { instance, component: query.component, action, is_admin };
    let mut to_instance = app.open(running.node, session).await.map_err(|error| {
        let error = SourceError::Failed(error.into());
        let (host, why) = (host_of(&view, running.node), with_causes(&error));
        ApiError::new(
            StatusCode::BAD_GATEWAY,
            "silent",
            format_args!("could not reach {host}: {why}"),
        )
    })?;
    let upgrade = hyper::upgrade::on(request);
    spawn_once("session", async move {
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

/// Exchanges the frames of a session with an instance of the receiver.
impl StreamRequest for SessionRequest {
    const NAME: &'static str = "session";

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        app.runtime.serve_session(&self, stream).await;
        Ok(())
    }

    async fn refuse(&self, why: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        Ok(stream.write_all(&SessionFrame::Failed(why).encode()).await?)
    }
}
