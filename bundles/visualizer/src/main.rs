//! The console as a bundle, at the port and the service name of ConductR's visualizer.
//!
//! It redirects to the console of the node that the browser has called. It does not serve the page
//! itself, because people must never give their tokens to a bundle.
//!
//! `conduct-visualizer FOLDER` writes the bundle that runs it.

use std::path::Path;

use anyhow::Context as _;
use axum::Router;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::Redirect;
use conduct_bundle_lib::{Environment, started, termination};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let environment = Environment::of_process();
    let Some(endpoint) = environment.endpoint("web")? else {
        let folder = std::env::args().nth(1).filter(|it| !it.starts_with('-'));
        let folder = folder.context("usage: conduct-visualizer FOLDER && conduct deploy FOLDER")?;
        return write_bundle(Path::new(&folder))
            .with_context(|| format!("could not write the bundle to {folder}"));
    };
    let port = std::env::var("CONTROL_PORT").ok().and_then(|it| it.parse().ok());
    let port = port.context("CONTROL_PORT must be the port of the control API, such as 9005")?;
    let routes = Router::new().fallback(async move |headers: HeaderMap| redirect(&headers, port));
    let (listener, termination) =
        (tokio::net::TcpListener::bind(endpoint.bind).await?, termination()?);
    started(&environment).await?;
    tokio::select! {
        served = axum::serve(listener, routes) => Ok(served?),
        _ = termination.wait() => Ok(()),
    }
}

fn redirect(headers: &HeaderMap, port: u16) -> Result<Redirect, (StatusCode, &'static str)> {
    let called = headers.get(header::HOST).and_then(|it| Authority::try_from(it.as_bytes()).ok());
    let called = called.ok_or((StatusCode::BAD_REQUEST, "the request names no host\n"))?;
    let host = called.host();
    let scheme = if host == "localhost" || host.starts_with("127.") { "http" } else { "https" };
    Ok(Redirect::temporary(&format!("{scheme}://{host}:{port}/#/nodes")))
}

fn write_bundle(folder: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(folder.join("visualizer"))?;
    std::fs::copy(std::env::current_exe()?, folder.join("visualizer/conduct-visualizer"))?;
    std::fs::write(folder.join("bundle.conf"), include_str!("../bundle.conf"))
}
