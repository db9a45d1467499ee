//! Serves the web console's static assets, which are embedded from this crate's `console`
//! directory.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::OnceLock;

use axum::Extension;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use bytes::Bytes;
use conduct_base::app::App;
use conduct_base::client::{ANYONE, Connection, Transport};
use conduct_base::error::ApiError;
use conduct_base::route::Route;
use conduct_model::Digest;
use flate2::Compression;
use flate2::write::GzEncoder;

/// Maximum number of other voters that the web console can fail over to.
const STANDBY_NODES_MAX: usize = 4;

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
    "vendor/xterm-fit.js",
    "vendor/xterm.css",
    "vendor/xterm.js",
    "views/audit.js",
    "views/backups.js",
    "views/bundle.js",
    "views/bundles.js",
    "views/cron.js",
    "views/domains.js",
    "views/events.js",
    "views/login.js",
    "views/logs.js",
    "views/node.js",
    "views/nodes.js",
    "views/overview.js",
    "views/project.js",
    "views/rollouts.js",
    "views/search.js",
    "views/secrets.js",
    "views/terminal.js",
    "views/upload.js",
    "views/volumes.js",
];

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(ANYONE, "/", page, "Returns the web console.").text("text/html"),
        Route::get(ANYONE, "/console/{*file}", file, "Returns a static asset of the web console.")
            .text("text/javascript")
            .error(404, "The file does not exist"),
    ]
}

async fn page(app: App, Extension(connection): Extension<Connection>) -> Response {
    let view = app.node.latest_view();
    let scheme = if connection.transport == Transport::Tls { "https" } else { "http" };
    let port = connection.ends.destination.port();

    let others = view.voters.iter().filter(|voter| **voter != view.node);
    let others = others
        .filter_map(|voter| Some(SocketAddr::new(view.members.get(voter)?.address?.ip(), port)));
    // The page sends its token to these nodes, so require TLS unless they are on loopback.
    let others = others.filter(|address| scheme == "https" || address.ip().is_loopback());
    let others: Vec<SocketAddr> = others.take(STANDBY_NODES_MAX).collect();
    let origins: Vec<String> =
        others.iter().map(|address| format!("{scheme}://{address}")).collect();

    let sources = if others.iter().any(SocketAddr::is_ipv6) {
        // Content Security Policy does not support IPv6 literals.
        format!("{scheme}://*:{port}")
    } else {
        origins.join(" ")
    };
    let web_sockets = sources.replace("http", "ws");
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self' {sources} {web_sockets}; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'"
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
    /// The ETag and gzipped content of each asset, computed on first use.
    static CACHE: [OnceLock<(String, Bytes)>; FILES.len()] =
        [const { OnceLock::new() }; FILES.len()];

    let index = FILES.iter().position(|(name, _)| *name == path);
    let index = index.ok_or_else(|| ApiError::not_found("the console has no such file"))?;
    let text = FILES[index].1;
    let (tag, compressed) = CACHE[index]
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

    let header_contains = |name, part: &str| {
        request
            .get(name)
            .and_then(|value| value.to_str().ok())
            .is_some_and(|value| value.contains(part))
    };
    Ok(if header_contains(header::IF_NONE_MATCH, tag) {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else if header_contains(header::ACCEPT_ENCODING, "gzip") {
        (headers, [(header::CONTENT_ENCODING, "gzip")], compressed.clone()).into_response()
    } else {
        (headers, text).into_response()
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn compressed_assets_without_the_terminal_fit_in_150_kb() {
        let files = FILES.iter().filter(|(path, _)| !path.starts_with("vendor/xterm"));
        let texts = files.map(|(_, text)| *text).chain([PAGE]);
        let bytes: usize = texts.map(|text| compress(text).len()).sum();
        assert!(bytes <= 150_000, "{bytes}");
    }
}
