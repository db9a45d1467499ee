//! A bundle that runs HAProxy as the cluster's ingress, with one instance on each node that accepts
//! client traffic.
//!
//! The bundle watches the cluster's routes, generates a configuration on every change and has
//! HAProxy validate it. Added and removed instances are applied through the runtime API, and other
//! changes trigger a hitless reload. An invalid configuration is never applied.

mod apply;
mod cluster;
mod process;
mod settings;

use std::io::IsTerminal;
use std::process::ExitCode;

use anyhow::Context;
use apply::{Applier, Status};
use conduct_io::listener::serve_status_page;
use settings::Settings;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> anyhow::Result<()> {
    let settings = Settings::from_env(|name| std::env::var(name).ok())?;
    let shutdown = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate()).context("could not handle SIGTERM")?;
    let stop = shutdown.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        stop.cancel();
    });

    let (routes_tx, routes) = watch::channel(None);
    let (status_tx, status) = watch::channel(Status::default());
    let (applied_tx, applied) = watch::channel(None);

    let address = settings.status;
    let socket = tokio::net::TcpListener::bind(address)
        .await
        .with_context(|| format!("could not listen on {address} for the status page"))?;
    let report = move || {
        let status = status.borrow();
        let json = serde_json::to_vec(&*status).expect("the status serializes to JSON");
        (status.configured, json)
    };
    tokio::spawn(serve_status_page(socket, shutdown.clone(), report, |_| async { None }));

    tokio::spawn(cluster::watch_routes(settings.client(), routes_tx));
    // Isolated instances can have the same PID, so use the port as the unique name.
    let name = format!("haproxy-{}", address.port());
    tokio::spawn(cluster::report_applied(settings.client(), name, applied));
    let socket = process::AdminSocket(settings.admin_socket());
    tokio::spawn(cluster::report_traffic(settings.client(), socket, routes.clone()));

    Applier::new(settings, routes, status_tx, applied_tx)?.run(shutdown).await
}
