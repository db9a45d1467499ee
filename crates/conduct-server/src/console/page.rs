//! Serves the console, whose files are in the folder `console` of this crate, and applies the Compose
//! files that people drop on it.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::OnceLock;

use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use conduct_api::{ComposeRequest, ComposeResult, quoted};
use conduct_model::{Digest, Span};
use conduct_tasks::spawn_once;
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::access::check::{ANYONE, Caller, Connection, Role, Transport};
use crate::base::app::App;
use crate::base::error::ApiError;
use crate::base::route::{BODY_TIME_MAX, Route};

/// Standby nodes are the other voters on which a page can continue.
const STANDBY_NODES_MAX: usize = 4;

const COMPOSE_BYTES_MAX: usize = 2 * 1024 * 1024;
const COMPOSE_FILES_MAX: usize = 100;
/// To pull the images, and to start or replace all services.
const COMPOSE_SPAN_MAX: Span = Span::secs(30 * 60);

macro_rules! files {
    ($($path:literal),* $(,)?) => {
        [$(($path, include_str!(concat!("../../console/", $path)))),*]
    };
}

const PAGE: &str = include_str!("../../console/index.html");
const FILES: &[(&str, &str)] = &files![
    "actions.js",
    "api.js",
    "chart.js",
    "format.js",
    "icon.svg",
    "main.js",
    "router.js",
    "state.js",
    "style.css",
    "widgets.js",
    "vendor/hooks.js",
    "vendor/htm.js",
    "vendor/licenses.txt",
    "vendor/preact.js",
    "vendor/uplot.css",
    "vendor/uplot.js",
    "views/audit.js",
    "views/bundle.js",
    "views/bundles.js",
    "views/events.js",
    "views/login.js",
    "views/logs.js",
    "views/node.js",
    "views/nodes.js",
    "views/overview.js",
    "views/rollouts.js",
    "views/search.js",
    "views/upload.js",
];

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get(ANYONE, "/", page, "Returns the console.").text("text/html"),
        Route::get(ANYONE, "/console/{*file}", file, "Returns a file of the console.")
            .text("text/javascript")
            .error(404, "There is no such file"),
        Route::post(
            Role::Admin,
            "/v2/compose",
            compose,
            "Runs `conduct diff` or `conduct apply` on this node, in the name of the caller. It goes on \
             if the caller hangs up. Images are pulled, but not built.",
        )
        .upload()
        .body::<ComposeRequest>("application/json")
        .json::<ComposeResult>()
        .error(429, "Too many uploads are in progress"),
    ]
}

async fn page(State(app): State<App>, Extension(connection): Extension<Connection>) -> Response {
    let view = app.node.views().borrow().clone();
    let scheme = if connection.transport == Transport::Tls { "https" } else { "http" };
    let port = connection.ends.destination.port();
    let others = view.voters.iter().filter(|it| **it != view.node);
    let others =
        others.filter_map(|it| Some(SocketAddr::new(view.members.get(it)?.address?.ip(), port)));
    // The page sends its token to these nodes, which must not happen as plain text over a network.
    let others = others.filter(|it| scheme == "https" || it.ip().is_loopback());
    let others: Vec<SocketAddr> = others.take(STANDBY_NODES_MAX).collect();
    let origins: Vec<String> = others.iter().map(|it| format!("{scheme}://{it}")).collect();
    let sources = match others.iter().any(SocketAddr::is_ipv6) {
        // A content security policy cannot name an IPv6 address.
        true => format!("{scheme}://*:{port}"),
        false => origins.join(" "),
    };
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self' {sources}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::REFERRER_POLICY, "same-origin".to_owned()),
    ];
    (headers, Html(PAGE.replace("STANDBY_NODES", &origins.join(" ")))).into_response()
}

fn compress(text: &str) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    let compressed = encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish());
    compressed.expect("writing to memory does not fail").into()
}

async fn file(Path(path): Path<String>, request: HeaderMap) -> Result<Response, ApiError> {
    /// The entity tag and the compressed text of each file.
    static PREPARED: [OnceLock<(String, Bytes)>; FILES.len()] =
        [const { OnceLock::new() }; FILES.len()];
    let at = FILES.iter().position(|(it, _)| *it == path);
    let at = at.ok_or_else(|| ApiError::not_found("the console has no such file"))?;
    let text = FILES[at].1;
    let (tag, compressed) = PREPARED[at]
        .get_or_init(|| (format!("W/\"{}\"", Digest::of(text.as_bytes())), compress(text)));
    let kind = match path.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::ETAG, tag),
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept-encoding"),
    ];
    let has = |name, part: &str| {
        request.get(name).and_then(|it| it.to_str().ok()).is_some_and(|it| it.contains(part))
    };
    Ok(if has(header::IF_NONE_MATCH, tag) {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else if has(header::ACCEPT_ENCODING, "gzip") {
        (headers, [(header::CONTENT_ENCODING, "gzip")], compressed.clone()).into_response()
    } else {
        (headers, text).into_response()
    })
}

/// It needs the role admin, because the node fetches whatever the files name, from its own network.
async fn compose(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    body: Body,
) -> Result<Json<ComposeResult>, ApiError> {
    let busy = |_| {
        ApiError::too_many(
            "uploads-busy",
            "this node is applying other Compose files; try again later",
        )
    };
    let slot = app.compose_slots.clone().try_acquire_owned().map_err(busy)?;
    let body = tokio::time::timeout(BODY_TIME_MAX, to_bytes(body, COMPOSE_BYTES_MAX)).await;
    let body = body
        .map_err(|_| ApiError::too_slow())?
        .map_err(|_| ApiError::too_large(COMPOSE_BYTES_MAX as u64))?;
    let request: ComposeRequest = serde_json::from_slice(&body).map_err(ApiError::malformed)?;
    check(&request).map_err(ApiError::malformed)?;
    let work = spawn_once("compose", async move {
        let person = caller.person;
        let delegation =
            person.token.map(|it| app.sessions.delegate(&person.name, it, COMPOSE_SPAN_MAX));
        let token = delegation.as_ref().map(|it| it.token.clone());
        let result = app.compose.run(request, token, COMPOSE_SPAN_MAX).await;
        drop(slot);
        result
    });
    work.await.map_err(ApiError::internal)?.map(Json).map_err(ApiError::internal)
}

fn check(request: &ComposeRequest) -> Result<(), String> {
    let is_name = |name: &str| {
        !["", ".", ".."].contains(&name) && !name.contains(['/', '\0']) && name.len() <= 255
    };
    if let Some(name) = request.files.keys().find(|it| !is_name(it)) {
        return Err(format!(
            "{} is not a valid file name; folders are not supported",
            quoted(name)
        ));
    }
    if request.files.len() > COMPOSE_FILES_MAX {
        return Err(format!(
            "a project has at most {COMPOSE_FILES_MAX} files here; use conduct apply"
        ));
    }
    let are_sent = request.compose_files.iter().all(|it| request.files.contains_key(it));
    match are_sent && (1..=request.files.len()).contains(&request.compose_files.len()) {
        true => Ok(()),
        false => Err("composeFiles must name one or more of the files".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_together_have_at_most_150_kb_when_they_are_compressed() {
        let texts = FILES.iter().map(|(_, text)| *text).chain([PAGE]);
        let bytes: usize = texts.map(|it| compress(it).len()).sum();
        assert!(bytes <= 150_000, "{bytes}");
    }

    #[test]
    fn a_file_of_a_project_cannot_be_written_outside_of_its_folder() {
        for (name, is_valid) in
            [(".env", true), ("../x", false), ("/etc/x", false), ("..", false), ("", false)]
        {
            let files = [name, "compose.yaml"].map(|it| (it.to_owned(), String::new())).into();
            let compose_files = vec!["compose.yaml".to_owned()];
            let request =
                ComposeRequest { project: "shop".to_owned(), files, compose_files, dry_run: true };
            assert_eq!(check(&request).is_ok(), is_valid, "{name}");
        }
    }
}
