//! Starts the node and its features, and stops them.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use axum::http::Extensions;
use conduct_access::identity::Keyring;
use conduct_access::secrets::Secrets;
use conduct_admin::backups;
use conduct_admin::nodes::joining::{BootstrapPermit, Signer};
use conduct_admin::nodes::{self, key_rotation, shutdown};
use conduct_admin::upgrades::{self, Upgrades};
use conduct_base::app::Shared;
use conduct_base::audit::files::AuditFiles;
use conduct_base::audit::log::Audit;
use conduct_base::clock::Alarm;
use conduct_base::feed::Feed;
use conduct_base::node::NodeHandle;
use conduct_base::node_loop::{EffectHandlers, Ended, Inputs, NodeLoop, OrderHandler, StartedNode};
use conduct_base::peer_access::PeerAccess;
use conduct_base::peer_server::{Handlers, PeerServer};
use conduct_base::process::{self, Heartbeat, Signals, StopReason, notify_service_manager};
use conduct_base::records::Records;
use conduct_base::settings::Settings;
use conduct_base::setup::Setup;
use conduct_base::sockets::Sockets;
use conduct_base::state_dir::{Reserve, StateDir, read_other_addresses, read_seeds};
use conduct_base::trace::Trace;
use conduct_base::{audit, cuts};
use conduct_io::tasks::supervise;
use conduct_model::runtime::RuntimeEvent;
use conduct_net::{JoinHandler, Net};
use conduct_network::end_router;
use conduct_node::{ArchiveEvent, Config};
use conduct_observe::console;
use conduct_observe::event_store::EventStore;
use conduct_runtime::{Runtime, end_ingress};
use conduct_storage::archives::Archives;
use conduct_storage::transfers::{PeerArchives, Transfers};
use conduct_storage::{images, volumes};
use conduct_traffic::{addresses, domains, ingress, services};
use conduct_workloads::{automation, bundles, instances, projects};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use prometheus_client::registry::Registry;
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::runtime;
use crate::servers::Servers;

/// Events that wait for the node. When the queue is full, senders wait; datagrams are dropped.
const NET_EVENTS_MAX: usize = 4096;
const EVENTS_MAX: usize = 1024;

/// An error that lasts until a person acts. Each other error may pass, as a busy port or a full disk does.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct Lasting(pub anyhow::Error);

/// In the order of their start. `routes.rs` has the list of their routes.
const FEATURES: &[fn(&mut Setup) -> anyhow::Result<()>] = &[
    conduct_access::start,
    audit::start,
    nodes::start,
    bundles::start,
    images::start,
    instances::start,
    volumes::start,
    services::start,
    domains::start,
    addresses::start,
    backups::start,
    projects::start,
    automation::start,
    conduct_observe::start,
    upgrades::start,
    console::start,
];

/// Creates the runtime of an embedded node, given the channel for its events.
pub type RuntimeFactory = Box<dyn FnOnce(mpsc::Sender<RuntimeEvent>) -> OrderHandler>;

enum Mode {
    /// The node owns its process, which runs `conductd`.
    Standalone,
    /// The node is a library in another binary.
    Embedded(RuntimeFactory),
}

/// Runs the node of `conductd` until it exits or a signal stops it.
pub async fn run_node(
    settings: &Settings,
    upgrades: &Arc<Upgrades>,
    trace: Option<&Path>,
    sockets: &Sockets,
    program: &Path,
) -> anyhow::Result<(Ended, StopReason)> {
    let mut signals = Signals::listen()?;
    let mut upgrade_signal = signal(SignalKind::user_defined2())?;
    let stop = Box::pin(async {
        tokio::select! {
            () = signals.stop() => StopReason::Stop,
            () = upgrades.prepared(&mut upgrade_signal) => StopReason::Upgrade,
        }
    });
    let running = run(settings, upgrades, trace, sockets, program, Mode::Standalone, stop);
    let (ended, reason) = Box::pin(running).await?;
    // The next binary in this process would miss a signal that arrived in the meantime.
    let reason = signals.stop().now_or_never().map_or(reason, |()| StopReason::Stop);
    Ok((ended, reason))
}

/// Runs a node on the current Tokio runtime until it exits or `stop` is cancelled. It has no signal
/// handlers and no watchdog, and cannot be upgraded. `conductd` is the binary for helper processes.
pub async fn run_embedded_node(
    settings: &Settings,
    conductd: &Path,
    runtime: RuntimeFactory,
    stop: CancellationToken,
) -> anyhow::Result<Ended> {
    let sockets = Sockets::open(settings)?;
    let upgrades = Upgrades::new(conductd, settings, String::new(), Vec::new(), |_| Ok(()));
    let stop = Box::pin(stop.cancelled().map(|()| StopReason::Stop));
    let running = run(settings, &upgrades, None, &sockets, conductd, Mode::Embedded(runtime), stop);
    let (ended, _) = Box::pin(running).await?;
    Ok(ended)
}

/// Starts everything, runs until the node exits or `stop` completes, and stops in reverse order.
async fn run(
    settings: &Settings,
    upgrades: &Arc<Upgrades>,
    trace: Option<&Path>,
    sockets: &Sockets,
    program: &Path,
    mode: Mode,
    stop: LocalBoxFuture<'_, StopReason>,
) -> anyhow::Result<(Ended, StopReason)> {
    let is_standalone = matches!(mode, Mode::Standalone);
    let loop_runtime = if is_standalone { start_loop_thread()? } else { Handle::current() };
    let state_dir = StateDir::lock(&settings.state_dir)?;
    upgrades.tidy();
    let keyring = Keyring::load(settings).map_err(Lasting)?;
    let trace = trace.map(|file| Trace::open(file, keyring.identity().node())).transpose()?;
    let opening = Box::pin(Base::open(settings, &state_dir, keyring, program, mode, &loop_runtime));
    let Some(base) = opening.await? else {
        return Ok((Ended::Panicked, StopReason::Stop));
    };
    let Base { mut setup, peer_server, node, handlers, inputs } = base;
    setup.keep(Arc::clone(upgrades));
    for start in FEATURES {
        start(&mut setup)?;
    }
    ingress::start(&mut setup).await?;

    let (alarm, heartbeat) = (Alarm::new(&loop_runtime)?, Heartbeat::default());
    let node =
        NodeLoop::new(node, handlers, alarm, heartbeat.clone(), trace, &mut setup.app.registry);
    let servers = Servers::start(setup, &peer_server, sockets)?;
    let (app, stop_node) = (servers.app.clone(), inputs.shutdown.clone());
    if is_standalone {
        process::start_watchdog(heartbeat)?;
    }
    let mut running = loop_runtime.spawn(node.run(inputs));
    process::notify_ready();

    let stop_reason = async {
        let reason = stop.await;
        addresses::hand_over(&app).await;
        if reason == StopReason::Stop {
            shutdown::follow_machine(&state_dir).await;
        }
        reason
    };
    let (ended, reason) = tokio::select! {
        ended = &mut running => (ended, StopReason::Stop),
        reason = stop_reason => {
            tracing::info!(?reason, "daemon stops, instances go on");
            match reason {
                StopReason::Stop => notify_service_manager("STOPPING=1"),
                StopReason::Upgrade => upgrades.begin(&app.node, &app.net),
            }
            servers.stop().await;
            stop_node.cancel();
            (running.await, reason)
        }
    };
    servers.finish().await;
    if let Err(error) = app.part::<EventStore>().write() {
        tracing::warn!(%error, "could not write the last events to the disk");
    }
    app.audit().close().await;
    app.net.close().await;
    let (ended, runs) = (ended.unwrap_or(Ended::Panicked), app.runtime.runs().to_owned());
    let helpers: &[fn(&Path) -> std::io::Result<()>] = match ended {
        Ended::Stopped | Ended::Panicked => &[],
        // The router still carries mirrors, and the last connections of the ingress.
        Ended::ShutDown => &[end_ingress],
        Ended::Left | Ended::Refused(_) => &[end_ingress, end_router],
    };
    let end_helpers = move || helpers.iter().try_for_each(|end| end(&runs));
    if let Err(error) = conduct_io::tasks::spawn_blocking(end_helpers).await? {
        tracing::warn!(%error, "could not end the ingress or the network of containers");
    }
    drop(state_dir);
    Ok((ended, reason))
}

/// The node with its disk, its network and its runtime, before the features start.
struct Base {
    setup: Setup,
    peer_server: PeerServer,
    node: StartedNode,
    handlers: EffectHandlers,
    inputs: Inputs,
}

impl Base {
    /// `None` when the first step of the node panicked.
    async fn open(
        settings: &Settings,
        state_dir: &StateDir,
        keyring: Arc<Keyring>,
        program: &Path,
        mode: Mode,
        loop_runtime: &Handle,
    ) -> anyhow::Result<Option<Base>> {
        // What is on disk.
        let (identity, secrets_key) = (keyring.identity(), keyring.secrets_key());
        let own = identity.node();
        let archives = Archives::open(state_dir, settings.archive_bytes_max)?;
        let (archive_events, archive_inputs) = mpsc::channel(EVENTS_MAX);
        archive_events.send(ArchiveEvent::Holdings { archives: archives.list()? }).await?;
        archive_events.send(ArchiveEvent::Space { free_bytes: archives.free_bytes()? }).await?;
        let transfers = Transfers::new(archives, archive_events);
        let (written, record_inputs) = mpsc::unbounded_channel();
        // Fails only when the daemon ends.
        let report = move |outcome| _ = written.send(outcome);
        let reserve = Reserve::new(state_dir);
        let audit_files = AuditFiles::open(state_dir.path().join("audit"), own, reserve.clone())?;
        let events = EventStore::open(&state_dir.path().join("events"))
            .context("could not read the history of events")?;
        let (records, restored) = Records::open(state_dir, reserve, report)?;

        // The node, before anything has left this machine.
        let config = node_config(settings, own)?;
        let (may_bootstrap, has_seeds) = (config.may_bootstrap, !config.seeds.is_empty());
        let kinds = config.kinds.clone();
        let Some(node) = StartedNode::start(config, state_dir.path(), restored) else {
            return Ok(None);
        };
        let view = node.view();
        let (handle, ends) = NodeHandle::new(Arc::clone(&view));
        if may_bootstrap {
            let state = (state_dir.path().to_owned(), handle.views());
            supervise("bootstrap", state, |(it, views)| {
                BootstrapPermit::of(&it).remove_after_use(views)
            });
        } else if !has_seeds && view.voters.is_empty() {
            tracing::error!(
                "this node has the keys of an existing cluster, knows none of its members, and waits \
                 for one; name a member in conduct.seeds, or for a new cluster move keys/ away and run: \
                 conductd init"
            );
        }

        // The network.
        let audit = Audit::new(audit_files, handle.clone(), settings.ip, settings.duty);
        let signer = Signer::new(audit.clone(), Arc::clone(&keyring), handle.clone());
        let (peer_access, peer_server) = (PeerAccess::new(handle.views()), PeerServer::default());
        let (net_events, net_inputs) = mpsc::channel(NET_EVENTS_MAX);
        let config = conduct_net::Config {
            bind: settings.cluster_address(),
            other_addresses: read_other_addresses(state_dir.path())
                .inspect_err(
                    |error| tracing::warn!(%error, "peers behind NAT have to be found again"),
                )
                .unwrap_or_default(),
            admitted: key_rotation::admitted(&view, &identity),
            revoked: view.objects.revoked_nodes(),
            archives: Arc::new(PeerArchives(peer_access.clone(), transfers.clone())),
            join_handler: identity.is_core().then(|| Arc::new(signer) as Arc<dyn JoinHandler>),
            request_handler: Arc::new(peer_server.clone()),
            packet_runtime: loop_runtime.clone(),
            identity,
        };
        let (net, mut registry) = (Net::open(config, net_events)?, Registry::default());
        transfers.connect(net.clone());
        if let Some(file) = &settings.cut_file {
            cuts::follow(file.clone(), net.clone());
        }
        audit.connect(net.clone());
        keyring.connect(net.clone(), &mut registry);

        // Instances.
        let (runtime_events, runtime_inputs) = mpsc::channel(EVENTS_MAX);
        let (key, views) = (secrets_key.clone(), handle.views());
        let secrets = Secrets { key, views, net: net.clone(), received: Arc::default() };
        let mut config = runtime::config(
            settings,
            program,
            transfers.clone(),
            secrets.clone(),
            (own, net.clone()),
            peer_server.clone(),
            services::network::planner(peer_server.clone()),
        )?;
        let isolates_instances = !config.isolation.is_off;
        let state = (settings.clone(), kinds, runtime_events.clone());
        supervise("component-kinds", state, |(it, kinds, events)| {
            runtime::wait_for_missing_kinds(it, kinds, events)
        });
        let (runtime, orders): (Runtime, OrderHandler) = match mode {
            Mode::Standalone => {
                let runtime = Runtime::open(config, runtime_events).await?;
                (runtime.clone(), Box::new(move |order| runtime.order(order)))
            }
            Mode::Embedded(create_runtime) => {
                // Features still use the host runtime, to read archives for example. It gets no
                // orders, and its events are discarded.
                config.running_binary = program.to_owned();
                let (discarded, _) = mpsc::channel(1);
                (Runtime::open(config, discarded).await?, create_runtime(runtime_events))
            }
        };

        let (closed_ports, closed_port_inputs) = mpsc::channel(EVENTS_MAX);
        let (for_orders, for_events) = (transfers.clone(), transfers.clone());
        let handlers = EffectHandlers {
            net: net.clone(),
            closed_ports,
            records,
            runtime: orders,
            archives: Box::new(move |order| for_orders.perform(order)),
            confirm_archive: Box::new(move |event| for_events.confirm(event)),
            events: ends.events,
            views: ends.views,
            leases: ends.leases,
        };
        let inputs = Inputs {
            net: net_inputs,
            closed_ports: closed_port_inputs,
            requests: ends.requests,
            runtime: runtime_inputs,
            archives: archive_inputs,
            records: record_inputs,
            shutdown: CancellationToken::new(),
        };
        let stopping = CancellationToken::new();
        let app = Shared {
            own,
            node: handle,
            net,
            peer_access,
            runtime,
            secrets_key,
            settings: settings.clone(),
            registry,
            feed: Arc::new(Feed::new(stopping.clone())),
            settled: CancellationToken::new(),
            stopping,
            parts: Extensions::new(),
        };
        let (peers, program) = (Handlers::default(), program.to_owned());
        let mut setup = Setup { app, peers, program, isolates_instances, tasks: Vec::new() };
        setup.keep(keyring);
        setup.keep(events);
        setup.keep(Arc::new(audit));
        setup.keep(Arc::new(transfers));
        setup.keep(Arc::new(secrets));
        Ok(Some(Base { setup, peer_server, node, handlers, inputs }))
    }
}

/// The node has a thread of its own, which also handles packets: probes are answered without a change
/// of threads, and callers cannot delay them.
fn start_loop_thread() -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name("loop".to_owned());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

fn node_config(settings: &Settings, key: conduct_model::NodeKey) -> anyhow::Result<Config> {
    let address = settings.cluster_address();
    let mut seeds = settings.seeds.clone();
    // A node that asks only itself would never join.
    seeds.retain(|seed| *seed != address);
    if seeds.is_empty() {
        seeds = read_seeds(&settings.state_dir)?;
    }
    Ok(Config {
        duty: settings.duty,
        roles: settings.roles.clone(),
        capacity: runtime::capacity(settings.capacity, &settings.state_dir),
        kinds: runtime::component_kinds(settings),
        role_matching: settings.role_matching,
        profile: settings.profile,
        nr_of_replicas: settings.replicas,
        start_timeout: settings.start_timeout,
        stop_grace: settings.stop_grace,
        retain: settings.retain,
        seeds,
        may_bootstrap: BootstrapPermit::of(&settings.state_dir).exists()?,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        platform: conduct_image::Platform::here().to_string(),
        tunnel: services::network::tunnel_end(settings),
        ..Config::local(key, address)
    })
}
