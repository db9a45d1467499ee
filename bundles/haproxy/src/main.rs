//! HAProxy for a cluster: one instance of this bundle on each node that accepts callers.
//!
//! It follows the routes of the cluster, generates a configuration for every state, and lets HAProxy
//! check it. Then it does the least that is necessary: it tells the running process about instances
//! that came or went, or has it load the file, which costs no request. A configuration that HAProxy
//! refuses is not used.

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

    let (exposed_in, exposed) = watch::channel(None);
    let (status_in, status) = watch::channel(Status::default());
    let (applied_in, applied) = watch::channel(None);
    let address = settings.status;
    let socket = tokio::net::TcpListener::bind(address)
        .await
        .with_context(|| format!("could not listen on {address} for the status"))?;
    tokio::spawn(serve_status_page(socket, shutdown.clone(), move || {
        let status = status.borrow();
        let json = serde_json::to_vec(&*status).expect("numbers and texts are JSON");
        (status.configured, json)
    }));
    tokio::spawn(cluster::follow_routes(settings.client(), exposed_in));
    // Isolated instances can have the same process id, but not the same port.
    let name = format!("haproxy-{}", address.port());
    tokio::spawn(cluster::report_applied(settings.client(), name, applied));
    let socket = process::AdminSocket(settings.admin_socket());
    tokio::spawn(cluster::report_traffic(settings.client(), socket, exposed.clone()));
    Applier::new(settings, exposed, status_in, applied_in)?.run(shutdown).await
}
