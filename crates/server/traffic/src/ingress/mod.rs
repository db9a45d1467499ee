//! Manages the ingress, which runs in separate processes and outlives the daemon.
//!
//! ```text
//! daemon ── routes, certificates, ports ──▶ supervisor ── config, sockets ──▶ worker ◀── clients
//!        ◀── version, metrics, spans ──────            ◀────────────────────
//! ```
//!
//! `routing.rs` computes the desired state, and this module sends it to the supervisor. `worker.rs`
//! runs `conduct-ingress`.

pub mod metrics;
mod protocol;
mod route_set;
pub mod routing;
mod startup;
mod supervisor;
mod worker;

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use conduct_base::app::App;
use conduct_base::clock;
use conduct_base::history::History;
use conduct_base::node::random_id;
use conduct_base::setup::Setup;
use conduct_helper::channel::{Channel, unpack};
use conduct_helper::process::{self, Startup};
use conduct_helper::socket::SocketKind;
use conduct_io::errors::if_found;
use conduct_io::tasks::spawn_blocking;
use conduct_model::SortedMap;
use conduct_node::Command;
use conduct_runtime::{ingress_socket, reap_orphans, stop_ingress};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::domains::store::watch_certificates;
use crate::ingress::metrics::RequestMetrics;
use crate::ingress::protocol::{LaunchConfig, Message, Report};
use crate::ingress::routing::{DesiredState, Traces, publish_desired_state};
use crate::services::network::PublicPorts;
use crate::services::proxies::Proxies;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often to reap exited processes of a previous ingress, which may be children of this daemon.
const REAP_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the ingress supervisor or worker if the `conductd` arguments select one. Returns `None`
/// otherwise.
pub fn run_ingress_process(arguments: &[OsString]) -> Option<ExitCode> {
    let [_, mode, launch] = arguments else { return None };
    let is_worker = ["ingress", "ingress-worker"].iter().position(|name| mode == name)? == 1;

    // Standard error is a file in the state directory.
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::INFO)
        .with_ansi(false)
        .with_writer(io::stderr)
        .init();

    let run = || {
        let launch = serde_json::from_slice(launch.as_encoded_bytes())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        if is_worker {
            let result = runtime.block_on(worker::run(launch));
            runtime.shutdown_background();
            return result;
        }

        // Abort so that the daemon restarts the supervisor. With a dead task it would only appear
        // healthy.
        std::panic::set_hook(Box::new(|panic| {
            tracing::error!("{panic}");
            std::process::abort();
        }));
        let workers = runtime.block_on(supervisor::run(launch));
        // This closes the listeners, and ends the task that would replace the workers.
        runtime.shutdown_background();
        workers.map(|workers| supervisor::stop_workers(&workers))
    };

    Some(
        run()
            .inspect_err(|error| tracing::error!("{error:#}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}

/// Starts or reconnects to the ingress, or stops it if it is disabled. Fails if an ingress port is
/// in use.
pub async fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let metrics = Arc::new(RequestMetrics::default());
    let runs = setup.app.runtime.runs().to_owned();
    setup.add_extension(Arc::new(Traces::default()));
    setup.add_extension(Arc::clone(&metrics));

    // An ingress that has outlived the previous daemon keeps its ports.
    let is_booting = setup.app.settings.ingress.is_some()
        && Channel::connect(&ingress_socket(&runs), SocketKind::Packets).is_err();
    setup.add_extension(Arc::new(PublicPorts::new(!is_booting)));
    let Some(settings) = &setup.app.settings.ingress else {
        return Ok(spawn_blocking(move || stop_ingress(&runs)).await??);
    };

    let binary = fs::metadata("/proc/self/exe")?;
    let launch = LaunchConfig {
        program: format!("{}-{}-{}-{}", binary.dev(), binary.ino(), binary.mtime(), binary.len()),
        node: setup.app.node.latest_view().node,
        runs,
        range: setup.app.settings.network_range,
        settings: settings.proxy.clone(),
        ports: settings
            .reserved_ports()
            .map(|(port, kind)| ((settings.ip, port).into(), kind))
            .into(),
    };
    let initial_channel = Arc::new(Mutex::new(Some(connect(&launch).await?)));
    metrics.register(&mut setup.app.registry);

    // Offset the versions, because the ingress may still report one from the previous daemon.
    let first_version = clock::time().as_millis() * 1_000_000;
    let desired = watch::Sender::new(None);
    let certificates = watch::Sender::new(None);
    let inputs = Inputs { desired: desired.subscribe(), certificates: certificates.subscribe() };
    let loaded = certificates.subscribe();

    setup.server_task("ingress-startup", move |app| {
        startup::open_ports_when_ready(app, loaded.clone())
    });
    setup.server_task("ingress-routing", move |app| {
        publish_desired_state(app, desired.clone(), first_version)
    });
    setup.server_task("ingress-certificates", move |app| {
        watch_certificates(app, certificates.clone())
    });
    setup.server_task("ingress", move |app| {
        let channel = initial_channel.lock().unwrap_or_else(PoisonError::into_inner).take();
        keep_running(app, launch.clone(), channel, inputs.clone(), first_version)
    });
    Ok(())
}

/// Stops the ingress, and blocks until its in-flight requests have finished or timed out.
pub fn drain(runs: &Path) -> io::Result<()> {
    stop_ingress(runs)?;
    let lock = supervisor::worker_lock_path(runs);
    let Some(workers) = if_found(fs::File::open(lock))? else { return Ok(()) };

    let deadline = Instant::now() + worker::SHUTDOWN_TIMEOUT;
    while workers.try_lock().is_err() {
        if Instant::now() > deadline {
            tracing::warn!("an ingress worker is still running; its requests may be interrupted");
            break;
        }
        std::thread::sleep(DRAIN_POLL_INTERVAL);
    }
    Ok(())
}

/// Connects to the ingress supervisor process. Starts a new one if none is running, or if the
/// running one has a different build or different settings.
async fn connect(launch: &LaunchConfig) -> anyhow::Result<Channel> {
    let path = ingress_socket(&launch.runs);
    let digest = supervisor::digest_of(launch)?;
    let attach = async || {
        let channel = Channel::connect(&path, SocketKind::Packets)?;
        let hello = timeout(HANDSHAKE_TIMEOUT, channel.receive_known()).await??;
        anyhow::ensure!(
            matches!(hello.0, Message::Hello(running_digest) if running_digest == digest),
            "an ingress with a different version or configuration is running"
        );
        channel.send(&Message::Attend, None).await?;
        Ok(channel)
    };
    if let Ok(channel) = attach().await {
        return Ok(channel);
    }

    DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""))?;
    let log = supervisor::log_path(&launch.runs);
    // A full disk must not prevent the ingress from starting.
    let stderr = supervisor::open_log(&log).map_or_else(|_| Stdio::null(), Stdio::from);
    let mut command = supervisor::reexec_command("ingress", launch)?;
    command.stdin(Stdio::null()).stderr(stderr);
    match process::start("ingress-supervisor", command).await? {
        Startup::Ready => attach().await,
        Startup::Failed(reason) => anyhow::bail!("{reason}"),
        Startup::NoResponse => anyhow::bail!("the ingress did not start; see {}", log.display()),
    }
}

#[derive(Clone)]
struct Inputs {
    desired: watch::Receiver<Option<Arc<DesiredState>>>,
    certificates: watch::Receiver<Option<Arc<SortedMap<String, String>>>>,
}

async fn keep_running(
    app: App,
    launch: LaunchConfig,
    mut initial_channel: Option<Channel>,
    inputs: Inputs,
    first_version: u64,
) {
    // Register as a proxy, so that instances are stopped only after the ingress has drained them.
    app.extension::<Proxies>().record_builtin_version("ingress", 0);

    let mut last_error = None;
    loop {
        let channel = match initial_channel.take() {
            Some(channel) => Ok(channel),
            None => connect(&launch).await,
        };
        match channel {
            Ok(channel) => {
                let result = tokio::select! {
                    result = send_updates(&channel, inputs.clone()) => result,
                    received = receive_reports(&app, &channel, first_version) => received,
                };
                last_error = None;
                tracing::warn!(
                    reason = result.err().map(|error| error.to_string()),
                    "ingress exited; restarting"
                );
                sleep(RETRY_DELAY / 20).await;
            }
            Err(error) => {
                let reason = format!("{error:#}");
                if last_error.replace(reason.clone()).as_ref() != Some(&reason) {
                    tracing::error!(reason, "could not start the ingress");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn send_updates(channel: &Channel, inputs: Inputs) -> io::Result<()> {
    let Inputs { mut desired, mut certificates } = inputs;
    let mut sent: Option<Arc<DesiredState>> = None;
    desired.mark_changed();
    certificates.mark_changed();
    loop {
        tokio::select! {
            biased;
            Ok(()) = certificates.changed() => {
                let latest = certificates.borrow_and_update().clone();
                if let Some(pems) = latest {
                    channel.send_with(&Message::Certificates, &*pems).await?;
                }
            }
            Ok(()) = desired.changed() => {
                let Some(state) = desired.borrow_and_update().clone() else { continue };
                let delta = state.routes.delta_since(sent.as_ref().map(|sent| &sent.routes));
                channel.send_with(&Message::RouteDelta, &delta).await?;
                if sent.as_ref().is_none_or(|sent| sent.ports != state.ports) {
                    channel.send_with(&Message::WantedPorts, &state.ports).await?;
                }
                sent = Some(state);
            }
            () = sleep(REAP_INTERVAL) => spawn_blocking(reap_orphans).await?,
        }
    }
}

async fn receive_reports(app: &App, channel: &Channel, first_version: u64) -> io::Result<()> {
    loop {
        match channel.receive_known().await? {
            (Message::Applied(version), _) => {
                let version = version
                    .saturating_sub(first_version)
                    .min(app.node.latest_view().routing_version);
                app.extension::<Proxies>().record_builtin_version("ingress", version);
            }
            (Message::Report, Some(file)) => match unpack(file) {
                Ok(report) => handle_report(app, report).await,
                Err(error) => tracing::warn!(%error, "could not read an ingress report"),
            },
            _ => {}
        }
    }
}

/// Records the metrics and trace spans that an ingress worker reported, and forwards each spec's
/// request statistics to the node that owns its project.
async fn handle_report(app: &App, Report { counts, mut traffic, spans }: Report) {
    let view = app.node.latest_view();
    app.extension::<RequestMetrics>().add(&counts);
    for (instance, ejection) in
        counts.instances.iter().filter_map(|(id, own)| Some((id, own.ejection?)))
    {
        if let Some((id, _)) =
            view.specs.iter().find(|(_, spec)| spec.instances.contains_key(instance))
        {
            traffic.entry(id.to_string()).or_default().ejected.insert(*instance, ejection);
        }
    }
    spans.into_iter().for_each(|span| app.extension::<Traces>().tracer.record(span));

    if !traffic.is_empty() {
        let counts: Vec<_> = view
            .specs
            .keys()
            .filter_map(|id| Some((*id, traffic.remove(&id.to_string())?)))
            .collect();
        app.extension::<History>().add_traffic(clock::now().wall, &counts);
        // Fails only during daemon shutdown.
        let _ = app.node.command(random_id(), Command::Traffic(counts)).await;
    }
}
