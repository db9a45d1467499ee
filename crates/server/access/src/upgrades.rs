//! Upgrades an HTTP connection to a byte stream, which lasts only as long as the client has access.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use conduct_api::SESSION_PROTOCOL;
use conduct_base::app::App;
use conduct_base::client::Client;
use conduct_base::error::ApiError;
use conduct_base::peers::ByteStream;
use conduct_io::pool::Permit;
use conduct_io::tasks::spawn_once;
use hyper_util::rt::TokioIo;

use crate::sessions::Sessions;

const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Completes `handshake`, and passes the connection to `relay`. Holds `slot` until that finishes.
pub fn upgrade<F: Future<Output = io::Result<()>> + Send>(
    app: App,
    client: Client,
    request: Request,
    handshake: Response,
    slot: Permit,
    relay: impl FnOnce(ByteStream) -> F + Send + 'static,
) -> Response {
    let upgrade = hyper::upgrade::on(request);
    spawn_once("session", async move {
        let relay =
            async { relay(Box::new(TokioIo::new(upgrade.await.map_err(io::Error::other)?))).await };
        tokio::select! {
            relayed = relay => tracing::debug!(?relayed, "session ended"),
            () = wait_until_unauthorized(&app, &client) => {}
            () = app.feed.stopped() => {}
        }
        drop(slot);
    });
    (StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "upgrade")], handshake).into_response()
}

/// Validates an HTTP upgrade request for the raw `conduct-session` protocol and returns the
/// response headers.
pub fn accept_raw(request: &HeaderMap) -> Result<Response, ApiError> {
    if request.get(header::UPGRADE).is_some_and(|protocol| protocol == SESSION_PROTOCOL) {
        Ok([(header::UPGRADE, SESSION_PROTOCOL)].into_response())
    } else {
        Err(ApiError::malformed(format_args!("send the header Upgrade: {SESSION_PROTOCOL}")))
    }
}

/// Completes when the token is revoked or expires, or when the user logs out of the console.
async fn wait_until_unauthorized(app: &App, client: &Client) {
    let views = app.node.views();
    let is_logged_in = || {
        client
            .principal
            .session
            .is_none_or(|session| app.extension::<Sessions>().get(session).is_some())
    };
    while client.check_token(&views.borrow()).is_ok() && is_logged_in() {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
    }
}
