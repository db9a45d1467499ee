//! Starts the node and its features, and stops them.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use conduct_api::Login;
use conduct_net::{JoinHandler, Net};
use conduct_node::{ArchiveEvent, Config};
use conduct_runtime::{Runtime, ServiceListener};
use conduct_tasks::supervise;
use futures_util::FutureExt as _;
use prometheus_client::registry::Registry;
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::access::first_login;
use crate::access::secret_delivery::{Decrypter, Secrets};
use crate::audit::files::AuditFiles;
use crate::audit::log::Audit;
use crate::automation::{autoscaling, notifiers, triggers};
use crate::backups::state_snapshots::StateSnapshots;
use crate::base::clock::Alarm;
use crate::base::node::{NodeHandle, Services};
use crate::base::node_loop::{EffectHandlers, Ended, Inputs, NodeLoop, StartedNode};
use crate::base::peer_access::{PeerAccess, PeerArchives};
use crate::base::peers::AnyNode;
use crate::base::process::{Heartbeat, Signals, StopReason, notify_service_manager};
use crate::base::records::Records;
use crate::base::settings::Settings;
use crate::base::state_dir::{Reserve, StateDir, read_seeds};
use crate::base::trace::Trace;
use crate::base::{cuts, log, process};
use crate::bundles::archives::Archives;
use crate::bundles::transfers::Transfers;
use crate::instances::history::History;
use crate::instances::runtime;
use crate::instances::runtime::InstanceSignals;
use crate::nodes::identity::Keyring;
use crate::nodes::joining::{BootstrapPermit, Signer};
use crate::nodes::key_rotation::KeyRotation;
use crate::nodes::{key_rotation, shutdown};
use crate::observe::diagnostics::Diagnostics;
use crate::observe::event_copies;
use crate::observe::event_store::EventStore;
use crate::observe::log_targets::{Forwarder, LogRelay, Progress};
use crate::peer_server::{PeerHandler, StreamHandler};
use crate::projects::client_program::ClientProgram;
use crate::servers::{Servers, Sockets};
use crate::services::addresses::ServiceAddresses;
use crate::services::dns;
use crate::upgrades::Upgrades;
use crate::volumes::snapshots::{AnySnapshots, Restic, SnapshotSettings, Snapshots};

/// Events that wait for the node. When the queue is full, senders wait; datagrams are dropped.
const NET_EVENTS_MAX: usize = 4096;
const EVENTS_MAX: usize = 1024;

/// An error that lasts until a person acts. Each other error may pass, as a busy port or a full disk does.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct Lasting(pub anyhow::Error);

/// Starts everything, runs until the node or a signal ends it, and stops in the opposite order.
pub async fn run_node(
    settings: &Settings,
    upgrades: &Arc<Upgrades>,
    trace: Option<&Path>,
    sockets: &Sockets,
    program: &Path,
) -> anyhow::Result<(Ended, StopReason)> {
    let mut signals = Signals::listen()?;
    let mut upgrade_signal = signal(SignalKind::user_defined2())?;
    let loop_runtime = start_loop_thread()?;
    let heartbeat = Heartbeat::default();
    let shutdown = CancellationToken::new();

    // What is on disk.
    let state_dir = StateDir::lock(&settings.state_dir)?;
    upgrades.tidy();
    let keyring = Keyring::load(settings).map_err(Lasting)?;
    let (identity, secrets_key) = (keyring.identity(), keyring.secrets_key());
    let own = identity.node();
    let trace = trace.map(|file| Trace::open(file, own)).transpose()?;
    let archives = Archives::open(&state_dir, settings.archive_bytes_max)?;
    let (archive_events, archive_inputs) = mpsc::channel(EVENTS_MAX);
    let stored = archives.list()?;
    let stored = ArchiveEvent::Holdings { archives: stored };
    archive_events.send(stored).await?;
    let free_bytes = archives.free_bytes()?;
    archive_events.send(ArchiveEvent::Space { free_bytes }).await?;
    let (written, record_inputs) = mpsc::unbounded_channel();
    let report = move |outcome| {
        // Fails only when the daemon ends.
        let _ = written.send(outcome);
    };
    let reserve = Reserve::new(&state_dir);
    let audit_files = AuditFiles::open(state_dir.path().join("audit"), own, reserve.clone())?;
    let events = EventStore::open(&state_dir.path().join("events"))
        .context("could not read the history of events")?;
    let (records, restored) = Records::open(&state_dir, reserve, report)?;

    // The node, before anything has left this machine.
    let config = node_config(settings, own)?;
    let (may_bootstrap, has_seeds) = (config.may_bootstrap, !config.seeds.is_empty());
    let kinds = config.kinds.clone();
    let Some(node) = StartedNode::start(config, state_dir.path(), restored) else {
        return Ok((Ended::Panicked, StopReason::Stop));
    };
    let (handle, ends) = NodeHandle::new(node.view());
    let views = handle.views();
    let host = settings.cluster_address().ip();
    let audit = Audit::new(audit_files, handle.clone(), host, settings.duty);
    if may_bootstrap {
        let state = (state_dir.path().to_owned(), views.clone());
        supervise("bootstrap", state, |(it, views)| {
            BootstrapPermit::of(&it).remove_after_use(views)
        });
    } else if !has_seeds && views.borrow().voters.is_empty() {
        tracing::error!(
            "this node has the keys of an existing cluster, knows none of its members, and waits for \
             one; name a member in conduct.seeds, or for a new cluster move keys/ away and run: \
             conductd init"
        );
    }

    // The network.
    let transfers = Transfers::new(archives, archive_events);
    let (http, started_http) = watch::channel(None);
    let diagnostics = Diagnostics { http: started_http, settings: upgrades.listing().to_owned() };
    let (progress, history) = (Arc::new(Progress::default()), Arc::new(History::default()));
    let (net_events, net_inputs) = mpsc::channel(NET_EVENTS_MAX);
    let (runs, open_runtime) = (state_dir.path().join("runs"), Arc::new(OnceLock::new()));
    let started_snapshots = Arc::new(OnceLock::new());
    let ingress_ip = settings.ingress.as_ref().map(|ingress| ingress.ip);
    let signer = Signer::new(audit.clone(), Arc::clone(&keyring), handle.clone());
    let join_handler = identity.is_core().then(|| Arc::new(signer) as Arc<dyn JoinHandler>);
    let decrypter = secrets_key.clone().map(|key| Decrypter { key, views: views.clone() });
    let access = PeerAccess::new(views.clone());
    let net = conduct_net::Config {
        bind: settings.cluster_address(),
        admitted: key_rotation::admitted(&node.view(), &identity),
        identity: identity.clone(),
        revoked: node.view().objects.revoked_nodes(),
        archives: Arc::new(PeerArchives(access.clone(), transfers.clone())),
        join_handler,
        request_handler: Arc::new(PeerHandler {
            access: access.clone(),
            node: handle.clone(),
            views: views.clone(),
            audit: audit.clone(),
            runs,
            runtime: Arc::clone(&open_runtime),
            ingress_ip,
            events: Arc::clone(&events),
            history: Arc::clone(&history),
            progress: Arc::clone(&progress),
            diagnostics: diagnostics.clone(),
            keyring: Arc::clone(&keyring),
            decrypter: decrypter.clone(),
            transfers: transfers.clone(),
            snapshots: Arc::clone(&started_snapshots),
            upgrades: Arc::clone(upgrades),
        }),
        packet_runtime: loop_runtime.clone(),
    };
    let net = Net::open(net, net_events)?;
    transfers.connect(net.clone());
    if let Some(file) = &settings.cut_file {
        cuts::follow(file.clone(), net.clone());
    }
    audit.connect(net.clone());
    let mut registry = Registry::default();
    log::register(&mut registry);
    keyring.connect(net.clone(), &mut registry);
    supervise("certificate-renewal", (Arc::clone(&keyring), views), |(it, views)| {
        it.keep_valid(views)
    });

    // Instances.
    let (runtime_events, runtime_inputs) = mpsc::channel(EVENTS_MAX);
    let secrets =
        Secrets { decrypter, views: handle.views(), net: net.clone(), received: Arc::default() };
    let runtime = runtime::config(
        settings,
        transfers.clone(),
        secrets.clone(),
        (own, net.clone()),
        Arc::clone(&started_snapshots),
    )?;
    let restic = Restic {
        program: settings.restic.clone(),
        daemon: program.to_owned(),
        can_confine: !runtime.isolation.is_off,
    };
    let state = (settings.clone(), kinds, runtime_events.clone());
    supervise("component-kinds", state, |(it, kinds, events)| {
        runtime::wait_for_missing_kinds(it, kinds, events)
    });
    let runtime = Runtime::open(runtime, runtime_events).await?;
    open_runtime.get_or_init(|| runtime.clone());
    let snapshots = Snapshots::start(
        SnapshotSettings {
            restic,
            state_dir: settings.state_dir.clone(),
            undo_span: settings.volume_undo_span,
            first_span: settings.first_snapshot_span,
        },
        (handle.clone(), net.clone(), runtime.clone()),
        secrets_key.clone(),
        &mut registry,
    );
    started_snapshots.get_or_init(|| Arc::clone(&snapshots));
    supervise("secrets", (secrets, runtime.clone()), |(it, runtime)| it.keep_current(runtime));
    supervise("archive-checks", transfers.clone(), Transfers::verify_regularly);

    // Services by their names.
    let relays = ServiceListener::open(state_dir.path())
        .context("could not open the socket for service addresses")?;
    let addresses = ServiceAddresses::start(relays, handle.clone(), net.clone(), runtime.clone())?;
    let streams = StreamHandler {
        node: handle.clone(),
        access,
        log_relay: secrets_key.clone().map(|key| Arc::new(LogRelay::new(key, handle.views()))),
        addresses,
        runtime: runtime.clone(),
        snapshots: Arc::clone(&snapshots),
        upgrades: Arc::clone(upgrades),
    };
    supervise("peer-streams", (streams, net.clone()), |(it, net)| it.run(net));
    // The cluster does not need this server, so a port in use must not fail an upgrade.
    if let Err(error) = dns::start(settings.dns_address(), handle.clone()).await {
        tracing::error!(address = %settings.dns_address(), %error, "could not start the DNS server; change conduct.dns.port");
    }

    // The loop, and the servers in front of it.
    let (closed_ports, closed_port_inputs) = mpsc::channel(EVENTS_MAX);
    let handlers = EffectHandlers {
        net: net.clone(),
        closed_ports,
        records,
        runtime: runtime.clone(),
        transfers: transfers.clone(),
        events: ends.events,
        views: ends.views,
    };
    let alarm = Alarm::new(&loop_runtime)?;
    let node = NodeLoop::new(node, handlers, alarm, heartbeat.clone(), trace, &mut registry);
    let inputs = Inputs {
        net: net_inputs,
        closed_ports: closed_port_inputs,
        requests: ends.requests,
        runtime: runtime_inputs,
        archives: archive_inputs,
        records: record_inputs,
        shutdown: shutdown.clone(),
    };
    let uploads = Arc::new(transfers);
    let any_node = Arc::new(AnyNode {
        own,
        net: net.clone(),
        runtime: runtime.clone(),
        ingress_ip,
        history: Arc::clone(&history),
        progress: Arc::clone(&progress),
        diagnostics,
        upgrades: Arc::clone(upgrades),
        views: handle.views(),
    });
    let state_snapshots = StateSnapshots::of(state_dir.path());
    if settings.duty.is_core() {
        let state = (state_snapshots.clone(), handle.clone());
        supervise("state-snapshots", state, |(it, node)| it.run(node));
    }
    let rotation = KeyRotation {
        node: handle.clone(),
        net: net.clone(),
        keyring: Arc::clone(&keyring),
        state_snapshots: state_snapshots.clone(),
    };
    supervise("key-rotation", rotation, KeyRotation::run);
    let state = (handle.clone(), runtime.clone());
    supervise("autoscaling", state, |(node, runtime)| autoscaling::report_load(node, runtime));
    // A certificate from files is for a name, and of an authority that the machine trusts.
    let name = settings.control_names.first().filter(|_| !settings.control_tls.is_empty());
    let login = Login {
        token: String::new(),
        host: Some(name.map_or_else(
            || settings.control_address().to_string(),
            |it| format!("{it}:{}", settings.control_port),
        )),
        authority: settings.control_tls.is_empty().then_some(identity.cluster()),
    };
    let client = ClientProgram::beside(program, login, Arc::clone(&keyring));
    if let Some(key) = &secrets_key {
        let state = (handle.clone(), key.clone(), client.clone(), audit.clone());
        supervise("triggers", state, |(node, key, client, audit)| {
            triggers::run(node, key, client, audit)
        });
        supervise("notifiers", (handle.clone(), key.clone()), |(it, key)| notifiers::run(it, key));
    }
    supervise("event-store", Arc::clone(&events), EventStore::keep_writing);
    let state = (Arc::clone(&events), handle.clone(), net.clone());
    supervise("event-copies", state, |(events, node, net)| event_copies::run(events, node, net));
    progress.register(&mut registry);
    let services = Services {
        node: handle.clone(),
        events: Arc::clone(&events),
        audit: Arc::new(audit.clone()),
        secrets_key: secrets_key.clone().map(|key| Arc::new(key) as _),
        keys: Arc::clone(&keyring) as _,
        state_snapshots: Arc::new(state_snapshots),
        uploads: Arc::clone(&uploads) as _,
        archives: uploads,
        instances: Arc::clone(&any_node) as _,
        snapshots: Arc::new(AnySnapshots(snapshots)),
        programs: Arc::clone(&any_node) as _,
        journal: any_node,
        history,
        compose: Arc::new(client),
        signals: Arc::new(InstanceSignals(runtime)),
        registry,
    };
    first_login::store(&settings.state_dir, &services.node, &audit)?;
    let servers = Servers::start(settings, sockets, services, keyring.tls(), audit.clone())?;
    http.send_replace(Some(servers.http()));
    let forwarder = Forwarder {
        node: handle.clone(),
        net: net.clone(),
        key: secrets_key,
        events: Arc::clone(&events),
        tracer: servers.tracer(),
        progress,
        runs: state_dir.path().join("runs"),
        folder: state_dir.path().join("log-targets"),
        spool_bytes_max: settings.spool_bytes_max,
    };
    supervise("log-targets", forwarder, Forwarder::run);
    process::start_watchdog(heartbeat)?;
    let mut running = loop_runtime.spawn(node.run(inputs));
    process::notify_ready();

    let stop_reason = async {
        tokio::select! {
            () = signals.stop() => {}
            () = upgrades.prepared(&mut upgrade_signal) => return StopReason::Upgrade,
        }
        shutdown::follow_machine(&state_dir).await;
        StopReason::Stop
    };
    let (ended, reason) = tokio::select! {
        ended = &mut running => (ended, StopReason::Stop),
        reason = stop_reason => {
            tracing::info!(?reason, "daemon stops, instances go on");
            match reason {
                StopReason::Stop => notify_service_manager("STOPPING=1"),
                StopReason::Upgrade => upgrades.begin(&handle),
            }
            servers.stop().await;
            shutdown.cancel();
            (running.await, reason)
        }
    };
    servers.finish().await;
    if let Err(error) = events.write() {
        tracing::warn!(%error, "could not write the last events to the disk");
    }
    audit.close().await;
    net.close().await;
    drop(state_dir);
    // The next program in this process would never learn of a signal that has come meanwhile.
    let reason = signals.stop().now_or_never().map_or(reason, |()| StopReason::Stop);
    Ok((ended.unwrap_or(Ended::Panicked), reason))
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
        ..Config::local(key, address)
    })
}
