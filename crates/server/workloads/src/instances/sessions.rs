//! Sessions with an instance, for `conduct exec`, `cp` and `port-forward`, and for the terminal of
//! the console.

use std::io;
use std::time::Duration;

use axum::extract::{Path, Query, Request};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use conduct_access::sessions::Sessions;
use conduct_api::{
    SESSION_PROTOCOL, SessionAction, SessionFrame, SessionQuery, SessionRequest, paths,
};
use conduct_base::app::{App, host_of, name_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::{ApiError, SourceError, with_causes};
use conduct_base::host_access;
use conduct_base::peer_access::Need;
use conduct_base::peers::{ByteStream, Duplex, StreamRequest};
use conduct_base::route::Route;
use conduct_io::tasks::spawn_once;
use conduct_net::Sender;
use futures_util::{SinkExt as _, StreamExt as _};
use hyper_util::rt::TokioIo;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio_websockets::{Limits, Message, ServerBuilder};

const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Of the description of a session in the audit log.
const ACTION_BYTES_MAX: usize = 200;
/// Of a message of a WebSocket. The largest frame of a session fits.
const MESSAGE_BYTES_MAX: usize = 2 * SessionFrame::CONTENT_BYTES_MAX;

pub fn routes() -> Vec<Route> {
    let raw = Route::post(
        Role::Deploy,
        paths::SESSION,
        session,
        "Runs a command in an instance, copies files, or connects to one of its ports. The \
         connection then carries the frames of a session, which `docs/protocol.md` describes.",
    );
    let web_socket = Route::get(
        Role::Deploy,
        paths::SESSION,
        session,
        "Opens the same session as a WebSocket with the protocol `conduct-session`, for browsers. Its \
         binary messages carry the bytes of the frames.",
    );
    let routes =
        [raw.header("Upgrade", "`conduct-session`"), web_socket.header("Upgrade", "`websocket`")];
    let with_errors = |route: Route| {
        route
            .error(101, "The session is open")
            .error(429, "Too many streams are open")
            .error(502, "The node of the instance does not answer")
    };
    routes.map(with_errors).into()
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
    match bundle.descriptor.as_deref() {
        Some(service) => host_access::check_service(&view, &caller, service)?,
        None if caller.person.role == Role::Admin => {}
        None => {
            return Err(ApiError::conflict(
                "this node cannot read the service's settings, so a session needs the admin role",
            ));
        }
    }
    let is_web_socket = request.method() == Method::GET;
    let switch = match is_web_socket {
        true => accept_web_socket(request.headers())?,
        false => accept_raw(request.headers())?,
    };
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
    let mut to_instance = app.open(running.node, OpenSession(session)).await.map_err(|error| {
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
            let mut to_caller = TokioIo::new(upgrade.await.map_err(io::Error::other)?);
            match is_web_socket {
                true => relay_web_socket(to_caller, to_instance).await,
                false => copy_bidirectional(&mut to_caller, &mut to_instance).await.map(drop),
            }
        };
        tokio::select! {
            relayed = relay => tracing::debug!(?relayed, "session ended"),
            () = token_ends(&app, &caller) => {}
            () = app.feed.stopped() => {}
        }
        drop(slot);
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "upgrade")], switch).into_response())
}

/// The headers with which the connection switches.
fn accept_raw(request: &HeaderMap) -> Result<Response, ApiError> {
    match request.get(header::UPGRADE).is_some_and(|it| it == SESSION_PROTOCOL) {
        true => Ok([(header::UPGRADE, SESSION_PROTOCOL)].into_response()),
        false => {
            Err(ApiError::malformed(format_args!("send the header Upgrade: {SESSION_PROTOCOL}")))
        }
    }
}

/// The same for the handshake of RFC 6455. `access/check.rs` has refused the pages of other origins.
fn accept_web_socket(request: &HeaderMap) -> Result<Response, ApiError> {
    const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let has = |name, word: &str| {
        let words = request.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
        words.split(',').any(|it| it.trim().eq_ignore_ascii_case(word))
    };
    let key = request.get(header::SEC_WEBSOCKET_KEY).filter(|_| {
        has(header::UPGRADE, "websocket")
            && has(header::SEC_WEBSOCKET_VERSION, "13")
            && has(header::SEC_WEBSOCKET_PROTOCOL, SESSION_PROTOCOL)
    });
    let key = key.ok_or_else(|| {
        ApiError::malformed(format_args!("open a WebSocket with the protocol {SESSION_PROTOCOL}"))
    })?;
    let proof = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat());
    let headers = [
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_PROTOCOL, SESSION_PROTOCOL),
        (header::SEC_WEBSOCKET_ACCEPT, &BASE64_STANDARD.encode(proof)),
    ];
    Ok(headers.into_response())
}

/// Ends when either side does.
async fn relay_web_socket(caller: impl Duplex, instance: ByteStream) -> io::Result<()> {
    let limits = Limits::default().max_payload_len(Some(MESSAGE_BYTES_MAX));
    let (mut to_caller, mut from_caller) =
        ServerBuilder::new().limits(limits).serve(caller).split();
    let (mut from_instance, mut to_instance) = tokio::io::split(instance);
    let input = async {
        while let Some(message) = from_caller.next().await {
            let message = message.map_err(io::Error::other)?;
            if message.is_binary() {
                to_instance.write_all(message.as_payload()).await?;
            }
        }
        Ok(())
    };
    let output = async {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        while let count @ 1.. = from_instance.read(&mut buffer).await? {
            let message = Message::binary(Bytes::copy_from_slice(&buffer[..count]));
            to_caller.send(message).await.map_err(io::Error::other)?;
        }
        to_caller.close().await.map_err(io::Error::other)
    };
    tokio::select! {
        ended = input => ended,
        ended = output => ended,
    }
}

/// Completes when the token is revoked or expires, or the person logs out of the console.
async fn token_ends(app: &App, caller: &Caller) {
    let views = app.node.views();
    let is_logged_in =
        || caller.person.session.is_none_or(|it| app.part::<Sessions>().get(it).is_some());
    while caller.check_token(&views.borrow()).is_ok() && is_logged_in() {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
    }
}

/// Without the arguments of a command, which often contain passwords.
fn describe(action: &SessionAction) -> String {
    let mut text = match action {
        SessionAction::Exec { command, options, .. } => {
            let user = options.user.as_ref().map(|it| format!("as {it:.64} ")).unwrap_or_default();
            format!("exec {user}{}", command.first().map_or("", String::as_str))
        }
        SessionAction::Connect { port } => format!("connect to port {port}"),
        SessionAction::Download { path } => format!("copy from {path}"),
        SessionAction::Upload { path, .. } => format!("copy to {path}"),
    };
    text.truncate(text.floor_char_boundary(ACTION_BYTES_MAX));
    text
}

/// Exchanges the frames of a session with an instance of the receiver.
/// Asks a node for a session in one of its instances.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct OpenSession(SessionRequest);

impl StreamRequest for OpenSession {
    const NAME: &'static str = "session";

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        app.runtime.serve_session(&self.0, stream).await;
        Ok(())
    }

    async fn refuse(&self, why: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        Ok(stream.write_all(&SessionFrame::Failed(why).encode()).await?)
    }
}
