//! Instance sessions, which implement `conduct exec`, `cp`, `port-forward` and the web console's
//! terminal.

use std::io;

use axum::extract::{Path, Query, Request};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use conduct_access::upgrades::{accept_raw, upgrade};
use conduct_api::{
    SESSION_PROTOCOL, SessionAction, SessionFrame, SessionQuery, SessionRequest, paths,
};
use conduct_base::app::{App, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::peers::{ByteStream, Duplex, StreamRequest};
use conduct_base::route::Route;
use conduct_model::errors::with_causes;
use conduct_net::Sender;
use futures_util::{SinkExt as _, StreamExt as _};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio_websockets::{Limits, Message, ServerBuilder};

/// Maximum length of a session's description in the audit log.
const ACTION_BYTES_MAX: usize = 200;
/// Maximum size of a WebSocket message, large enough for any session frame.
const MESSAGE_BYTES_MAX: usize = 2 * SessionFrame::CONTENT_BYTES_MAX;

pub fn routes() -> Vec<Route> {
    let raw = Route::post(
        Role::Deploy,
        paths::SESSION,
        session,
        "Opens a session with an instance to run a command, copy files or connect to a port. The \
         connection is upgraded from HTTP to the session protocol described in \
         `docs/internals/protocol.md`.",
    );
    let web_socket = Route::get(
        Role::Deploy,
        paths::SESSION,
        session,
        "Lets a browser open a session with an instance over a WebSocket. The subprotocol is \
         `conduct-session`. The session uses the same frames as with `POST`, sent as binary \
         WebSocket messages.",
    );

    let routes =
        [raw.header("Upgrade", "`conduct-session`"), web_socket.header("Upgrade", "`websocket`")];
    let with_errors = |route: Route| {
        route
            .error(101, "The session is open")
            .error(429, "Too many streams are open")
            .error(502, "The instance's node is unreachable")
    };
    routes.map(with_errors).into()
}

async fn session(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<SessionQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let (view, id) = app.resolve_spec(&client, &name).await?;
    let spec = &view.specs[&id];
    // A session exposes the project's secrets and volumes, so it requires access to the project.
    client.check_project(
        spec.descriptor.as_ref().map_or("", |descriptor| descriptor.project.name.as_str()),
    )?;
    match spec.descriptor.as_deref() {
        Some(service) => host_access::check_service(&view, &client, service)?,
        None if client.principal.role == Role::Admin => {}
        None => {
            return Err(ApiError::conflict(
                "this node cannot read the service's settings, so a session needs the admin role",
            ));
        }
    }

    let is_web_socket = request.method() == Method::GET;
    let handshake = if is_web_socket {
        accept_web_socket(request.headers())?
    } else {
        accept_raw(request.headers())?
    };
    let action: SessionAction = serde_json::from_str(&query.action)
        .map_err(|error| ApiError::malformed(format_args!("the action is not valid: {error}")))?;
    let found = query
        .instance
        .parse()
        .ok()
        .and_then(|instance_id| spec.instances.get_key_value(&instance_id));
    let (&instance, running) = found.ok_or_else(|| {
        ApiError::not_found(format_args!("{} has no such instance", spec.display_name()))
    })?;

    let slot = app.feed.reserve_stream(&client)?;
    let entry = format!("{} in {} {}", describe(&action), spec.display_name(), instance.short());
    app.audit().record(client.author.clone(), entry).await?;

    let is_admin = client.principal.role == Role::Admin;
    let session = SessionRequest { instance, component: query.component, action, is_admin };
    let mut to_instance = app.open(running.node, OpenSession(session)).await.map_err(|error| {
        let host = host_of(&view, running.node);
        let text = format!("could not reach {host}: {}", with_causes(&error));
        ApiError::new(StatusCode::BAD_GATEWAY, "unreachable", text)
    })?;

    let relay = move |mut to_client| async move {
        if is_web_socket {
            relay_web_socket(to_client, to_instance).await
        } else {
            copy_bidirectional(&mut to_client, &mut to_instance).await.map(drop)
        }
    };
    Ok(upgrade(app, client, request, handshake, slot, relay))
}

/// Validates a WebSocket handshake (RFC 6455) and returns the response headers. Cross-origin
/// requests have already been rejected in `access/check.rs`.
fn accept_web_socket(request: &HeaderMap) -> Result<Response, ApiError> {
    const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let has = |name, word: &str| {
        let words = request.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        words.split(',').any(|token| token.trim().eq_ignore_ascii_case(word))
    };
    let is_handshake = has(header::UPGRADE, "websocket")
        && has(header::SEC_WEBSOCKET_VERSION, "13")
        && has(header::SEC_WEBSOCKET_PROTOCOL, SESSION_PROTOCOL);
    let key = if is_handshake { request.get(header::SEC_WEBSOCKET_KEY) } else { None };
    let key = key.ok_or_else(|| {
        ApiError::malformed(format_args!("open a WebSocket with the protocol {SESSION_PROTOCOL}"))
    })?;

    let accept_key = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat());
    let headers = [
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_PROTOCOL, SESSION_PROTOCOL),
        (header::SEC_WEBSOCKET_ACCEPT, &BASE64_STANDARD.encode(accept_key)),
    ];
    Ok(headers.into_response())
}

/// Relays data between a WebSocket client and an instance until either side closes.
async fn relay_web_socket(client: impl Duplex, instance: ByteStream) -> io::Result<()> {
    let limits = Limits::default().max_payload_len(Some(MESSAGE_BYTES_MAX));
    let (mut to_client, mut from_client) =
        ServerBuilder::new().limits(limits).serve(client).split();
    let (mut from_instance, mut to_instance) = tokio::io::split(instance);

    let input = async {
        while let Some(message) = from_client.next().await {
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
            to_client.send(message).await.map_err(io::Error::other)?;
        }
        to_client.close().await.map_err(io::Error::other)
    };

    tokio::select! {
        ended = input => ended,
        ended = output => ended,
    }
}

/// Describes a session for the audit log. Command arguments are omitted, because they often contain
/// passwords.
fn describe(action: &SessionAction) -> String {
    let mut text = match action {
        SessionAction::Exec { command, options, .. } => {
            let user = options.user.as_ref().map_or_default(|name| format!("as {name:.64} "));
            format!("exec {user}{}", command.first().map_or("", String::as_str))
        }
        SessionAction::Attach { .. } => "attach".to_owned(),
        SessionAction::Kill { signal } => format!("send the signal {signal}"),
        SessionAction::Processes => "list processes".to_owned(),
        SessionAction::Connect { port } => format!("connect to port {port}"),
        SessionAction::Download { path } => format!("copy from {path}"),
        SessionAction::Upload { path, .. } => format!("copy to {path}"),
    };
    text.truncate(text.floor_char_boundary(ACTION_BYTES_MAX));
    text
}

/// Stream request that opens a session with an instance on the receiving node. The stream then
/// carries session frames.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct OpenSession(SessionRequest);

impl StreamRequest for OpenSession {
    const NAME: &'static str = "session";

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        app.runtime.serve_session(&self.0, stream).await;
        Ok(())
    }

    async fn reject(&self, reason: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        Ok(stream.write_all(&SessionFrame::Failed(reason).encode()).await?)
    }
}
