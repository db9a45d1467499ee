//! The ingress runs beside the daemon, and outlives it.
//!
//! ```text
//! daemon ── routes, certificates, ports ──▶ supervisor ── the same, and sockets ──▶ worker ◀── callers
//!        ◀── applied, counts, spans ───────            ◀──────────────────────────
//! ```
//!
//! `routing.rs` says what the ingress should do, and this file tells its supervisor. `worker.rs` runs
//! `conduct-ingress`.

pub mod metrics;
mod protocol;
pub mod routing;
mod startup;
mod supervisor;
mod worker;

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::process::{ExitCode, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conduct_base::app::App;
use conduct_base::clock;
use conduct_base::history::History;
use conduct_base::node::random_id;
use conduct_base::setup::Setup;
use conduct_helper::channel::{Channel, unpack};
use conduct_helper::process::{self, Startup};
use conduct_helper::socket::SocketKind;
use conduct_io::tasks::spawn_blocking;
use conduct_model::SortedMap;
use conduct_node::Command;
use conduct_runtime::{end_ingress, ingress_socket, reap_orphans};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::domains::store::follow_certificates;
use crate::ingress::metrics::RequestMetrics;
use crate::ingress::protocol::{Launch, Message, Report};
use crate::ingress::routing::{Traces, Wanted, follow_view};
use crate::services::network::PublicPorts;
use crate::services::proxies::Proxies;

const START_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Between two looks for ended processes of an earlier ingress, which may be children of this daemon.
const REAP_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the supervisor or the worker, if the arguments of `conductd` say so.
pub fn run_ingress_process(arguments: &[OsString]) -> Option<ExitCode> {
    let [_, mode, launch] = arguments else { return None };
    let is_worker = ["ingress", "ingress-worker"].iter().position(|it| mode == it)? == 1;
    // Standard error is a file in the state folder.
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::INFO)
        .with_ansi(false)
        .with_writer(io::stderr)
        .init();
    let run = || {
        let launch = serde_json::from_slice(launch.as_encoded_bytes())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        if !is_worker {
            // The daemon starts another one. One that has lost a task would only seem to work.
            std::panic::set_hook(Box::new(|panic| {
                tracing::error!("{panic}");
                std::process::abort();
            }));
        }
        let ran = runtime.block_on(async {
            if is_worker { worker::run(launch).await } else { supervisor::run(launch).await }
        });
        runtime.shutdown_background();
        ran
    };
    Some(
        run()
            .inspect_err(|error| tracing::error!("{error:#}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS),
    )
}

/// Fails if a port of the ingress is in use.
pub async fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let (metrics, runs) =
        (Arc::new(RequestMetrics::default()), setup.app.runtime.runs().to_owned());
    setup.keep(Arc::new(Traces::default()));
    setup.keep(Arc::clone(&metrics));
    // An ingress that has outlived the previous daemon keeps its ports.
    let is_booting = setup.app.settings.ingress.is_some()
        && Channel::connect(&ingress_socket(&runs), SocketKind::Packets).is_err();
    setup.keep(Arc::new(PublicPorts::new(!is_booting)));
    let Some(settings) = &setup.app.settings.ingress else {
        return Ok(spawn_blocking(move || end_ingress(&runs)).await??);
    };
    let program = fs::metadata("/proc/self/exe")?;
    let launch = Launch {
        program: format!(
            "{}-{}-{}-{}",
            program.dev(),
            program.ino(),
            program.mtime(),
            program.len()
        ),
        runs,
        range: setup.app.settings.network_range,
        settings: settings.proxy.clone(),
        ports: settings
            .own_ports()
            .map(|(port, purpose)| ((settings.ip, port).into(), purpose))
            .into(),
    };
    let first = Arc::new(Mutex::new(Some(connect(&launch).await?)));
    metrics.register(&mut setup.app.registry);
    // The ingress may still report a version of the daemon before this one.
    let first_version = clock::time().as_millis() * 1_000_000;
    let (wanted, certificates) = (watch::Sender::new(None), watch::Sender::new(None));
    let inputs = (wanted.subscribe(), certificates.subscribe());
    let loaded = certificates.subscribe();
    setup.server_task("ingress-startup", move |app| {
        startup::open_ports_when_ready(app, loaded.clone())
    });
    setup
        .server_task("ingress-routing", move |app| follow_view(app, wanted.clone(), first_version));
    setup.server_task("ingress-certificates", move |app| {
        follow_certificates(app, certificates.clone())
    });
    setup.server_task("ingress", move |app| {
        let first = first.lock().unwrap_or_else(PoisonError::into_inner).take();
        keep_running(app, (launch.clone(), first), inputs.clone(), first_version)
    });
    Ok(())
}

/// Connects to the supervisor. Starts one if none runs, or one of another version or with other settings.
async fn connect(launch: &Launch) -> anyhow::Result<Channel> {
    let (path, digest) = (ingress_socket(&launch.runs), supervisor::digest_of(launch)?);
    let attend = async || {
        let channel = Channel::connect(&path, SocketKind::Packets)?;
        let hello = timeout(START_TIME_MAX, channel.receive_known()).await??;
        anyhow::ensure!(
            matches!(hello.0, Message::Hello(it) if it == digest),
            "another ingress runs"
        );
        channel.send(&Message::Attend, None).await?;
        Ok(channel)
    };
    if let Ok(channel) = attend().await {
        return Ok(channel);
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""))?;
    let log = supervisor::log_path(&launch.runs);
    // A full disk must not stop it.
    let errors = supervisor::open_log(&log).map_or_else(|_| Stdio::null(), Stdio::from);
    let mut command = supervisor::process("ingress", launch)?;
    command.stdin(Stdio::null()).stderr(errors);
    match process::start("ingress-supervisor", command).await? {
        Startup::Ready => attend().await,
        Startup::Failed(why) => anyhow::bail!("{why}"),
        Startup::NoResponse => anyhow::bail!("the ingress did not start; see {}", log.display()),
    }
}

type Inputs =
    (watch::Receiver<Option<Arc<Wanted>>>, watch::Receiver<Option<Arc<SortedMap<String, String>>>>);

async fn keep_running(
    app: App,
    (launch, mut first): (Launch, Option<Channel>),
    inputs: Inputs,
    first_version: u64,
) {
    // Instances are stopped only after the ingress sends no more requests to them.
    app.part::<Proxies>().applied_in_daemon("ingress", 0);
    let mut problem = None;
    loop {
        let channel = match first.take() {
            Some(channel) => Ok(channel),
            None => connect(&launch).await,
        };
        match channel {
            Ok(channel) => {
                let ended = tokio::select! {
                    ended = instruct(&channel, inputs.clone()) => ended,
                    ended = take_reports(&app, &channel, first_version) => ended,
                };
                problem = None;
                tracing::warn!(
                    why = ended.err().map(|it| it.to_string()),
                    "the ingress has ended, and starts again"
                );
                sleep(RETRY_PAUSE / 20).await;
            }
            Err(error) => {
                let why = format!("{error:#}");
                if problem.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::error!(why, "could not start the ingress");
                }
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

async fn instruct(channel: &Channel, (mut wanted, mut certificates): Inputs) -> io::Result<()> {
    let mut ports = None;
    wanted.mark_changed();
    certificates.mark_changed();
    loop {
        tokio::select! {
            biased;
            Ok(()) = certificates.changed() => {
                let all = certificates.borrow_and_update().clone();
                if let Some(all) = all {
                    channel.send_with(&Message::Certificates, &*all).await?;
                }
            }
            Ok(()) = wanted.changed() => {
                let Some(now) = wanted.borrow_and_update().clone() else { continue };
                let routes = Message::Routes { has_instances: now.has_instances };
                channel.send(&routes, Some(now.routes.as_fd())).await?;
                if ports.replace(now.ports.clone()).as_ref() != Some(&now.ports) {
                    channel.send_with(&Message::WantedPorts, &now.ports).await?;
                }
            }
            () = sleep(REAP_INTERVAL) => spawn_blocking(reap_orphans).await?,
        }
    }
}

async fn take_reports(app: &App, channel: &Channel, first_version: u64) -> io::Result<()> {
    loop {
        match channel.receive_known().await? {
            (Message::Applied(version), _) => {
                let version = version
                    .saturating_sub(first_version)
                    .min(app.node.latest_view().routing_version);
                app.part::<Proxies>().applied_in_daemon("ingress", version);
            }
            (Message::Report, Some(file)) => match unpack(file) {
                Ok(report) => take_report(app, report).await,
                Err(error) => tracing::warn!(%error, "could not read a report of the ingress"),
            },
            _ => {}
        }
    }
}

/// Also tells the owners of systems how many requests their releases get, and how they answer.
async fn take_report(app: &App, Report { counts, mut traffic, spans }: Report) {
    app.part::<RequestMetrics>().add(&counts);
    spans.into_iter().for_each(|it| app.part::<Traces>().tracer.record(it));
    if !traffic.is_empty() {
        let view = app.node.latest_view();
        let counts: Vec<_> = view
            .bundles
            .keys()
            .filter_map(|id| Some((*id, traffic.remove(&id.to_string())?)))
            .collect();
        app.part::<History>().add_traffic(clock::now().wall, &counts);
        // Fails only when the daemon ends.
        let _ = app.node.command(random_id(), Command::Traffic(counts)).await;
    }
}
