//! What `conduct-runtime` needs from the daemon, and what it tells the node of the machine's resources.

use std::path::Path;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use conduct_access::secrets::Secrets;
use conduct_base::peer_access::first_files;
use conduct_base::peer_server::PeerServer;
use conduct_base::peers::open_stream;
use conduct_base::settings::{Capacity, IsolationMode, Settings};
use conduct_base::state_dir::free_bytes;
use conduct_helper::isolation::test_isolation;
use conduct_io::tasks::spawn_blocking;
use conduct_model::runtime::{ComponentKind, RuntimeEvent};
use conduct_model::{FileSystemType, NodeKey, Resources, SortedSet};
use conduct_net::Net;
use conduct_network::{NetworkMode, Plan};
use conduct_node::Duty;
use conduct_runtime::{
    Hook, IsolationPolicy, RuntimeConfig, Service, can_run, default_memory_capacity,
    detect_component_support,
};
use conduct_storage::snapshots::store::Snapshots;
use conduct_storage::transfers::Transfers;
use conduct_storage::volumes::folders;
use conduct_storage::volumes::routes::ReceiveVolume;
use conduct_volumes::test_mirrors;
use tokio::sync::mpsc;

const KINDS: [(FileSystemType, ComponentKind); 4] = [
    (FileSystemType::Universal, ComponentKind::Universal),
    (FileSystemType::OciImage, ComponentKind::OciImage),
    (FileSystemType::OciBundle, ComponentKind::OciBundle),
    (FileSystemType::Docker, ComponentKind::Docker),
];
const KINDS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// After a start or an installation so many checks follow each other. Then there is one in five minutes.
const EARLY_CHECKS: u32 = 2;
const TICKS_PER_LATE_CHECK: u32 = 60;

pub(crate) fn config(
    settings: &Settings,
    program: &Path,
    transfers: Transfers,
    secrets: Secrets,
    (node, net): (NodeKey, Net),
    peer_server: PeerServer,
    network_plan: Box<dyn Fn() -> Hook<Plan> + Send + Sync>,
) -> anyhow::Result<RuntimeConfig> {
    let service = |port| Service { ip: settings.local_ip(), port };
    let folder = |name| settings.state_dir.join(name);
    let is_off = match isolation_gap(settings, program)? {
        Some(why) => {
            tracing::warn!("{why}");
            true
        }
        None if settings.duty == Duty::Core => !can_isolate_helpers(settings, program),
        None => false,
    };
    Ok(RuntimeConfig {
        state: settings.state_dir.clone(),
        runs: folder("runs"),
        program: program.to_owned(),
        running_binary: "/proc/self/exe".into(),
        host_ip: settings.ip,
        ports: settings.endpoint_ports.clone(),
        daemon_ports: settings.own_ports(),
        network: settings.network_mode,
        range: settings.network_range,
        tunnel_port: settings.tunnel_port,
        network_plan,
        has_ingress: settings.ingress.is_some(),
        control: Service { ip: settings.control_address().ip(), port: settings.control_port },
        status: service(settings.status_port),
        locator: service(settings.locator_port),
        archives: settings.archive_folder(),
        archive: Box::new(move |digest| transfers.verified_path(digest)),
        secrets: Box::new(move |bundle| Box::pin(secrets.clone().fetch_for_start(bundle))),
        name: format!("{}-{}", settings.ip, settings.cluster_port),
        node,
        volumes: folder("volumes"),
        restore_snapshot: Box::new(move |copy, snapshot, folder| {
            let peer_server = peer_server.clone();
            Box::pin(async move {
                let app = peer_server.app().await;
                let restored = match first_files(&snapshot) {
                    Some(digest) => folders::fill(app, digest, folder).await,
                    None => app.part::<Snapshots>().restore(&copy.volume, &snapshot, &folder).await,
                };
                restored.map_err(|error| format!("{error:#}"))
            })
        }),
        open_volume_stream: Box::new(move |peer, copy| {
            let net = net.clone();
            Box::pin(async move {
                let stream = open_stream(&net, peer, &ReceiveVolume(copy)).await;
                let failed = |error| format!("{:#}", anyhow::Error::from(error));
                Ok(Box::new(stream.map_err(failed)?) as _)
            })
        }),
        runc: settings.runc.clone(),
        docker: settings.docker.clone(),
        images: folder("images"),
        limits: settings.limits,
        memory_capacity_bytes: memory_capacity(settings.capacity),
        isolation: IsolationPolicy { is_off, ..settings.isolation.clone() },
    })
}

/// A core-only node runs no instances, so it starts without namespaces. It still reads uploaded archives.
fn can_isolate_helpers(settings: &Settings, program: &Path) -> bool {
    let warn =
        |reason: &String| tracing::warn!(reason, "archives are read without a mount namespace");
    settings.isolation_mode != IsolationMode::Off
        && test_isolation(program).inspect_err(warn).is_ok()
}

/// Says why instances are not isolated, if the settings accept that. Otherwise it is an error.
pub fn isolation_gap(settings: &Settings, program: &Path) -> anyhow::Result<Option<String>> {
    let tested = match settings.isolation_mode {
        _ if settings.duty == Duty::Core => Ok(()),
        IsolationMode::Off => Err("conduct.isolation.mode is off".to_owned()),
        IsolationMode::On | IsolationMode::Auto => test_isolation(program),
    };
    match tested {
        Ok(()) => Ok(None),
        Err(why) if settings.isolation_mode == IsolationMode::On => anyhow::bail!(
            "instances cannot be isolated: {why}. If you trust all bundles, set \
             conduct.isolation.mode = off"
        ),
        Err(why) => {
            Ok(Some(format!("instances are not isolated and have the daemon's rights: {why}")))
        }
    }
}

/// The kinds of components that this machine can run. Logs why it cannot run others.
pub(crate) fn component_kinds(settings: &Settings) -> SortedSet<ComponentKind> {
    let found = detect_component_support(&settings.runc, &settings.docker);
    for note in found.warnings {
        tracing::warn!("{note}");
    }
    let kinds = KINDS.iter().filter(|(it, _)| found.kinds.contains(it)).map(|(_, kind)| *kind);
    kinds.chain(mirror_gap(settings).is_none().then_some(ComponentKind::Mirror)).collect()
}

/// Why this node can keep no copy of a mirrored volume.
pub fn mirror_gap(settings: &Settings) -> Option<String> {
    match settings.network_mode {
        NetworkMode::Host => Some("conduct.network.mode is host, so it has no tunnel".to_owned()),
        _ => test_mirrors().err(),
    }
}

/// Tells the node of programs that are installed or started later, such as a Docker engine after a
/// boot. Ends when no kind is missing.
pub(crate) async fn wait_for_missing_kinds(
    settings: Settings,
    mut known: SortedSet<ComponentKind>,
    events: mpsc::Sender<RuntimeEvent>,
) {
    let all = KINDS.map(|(it, kind)| (Some(it), kind)).into_iter();
    let (all, settings) = (all.chain([(None, ComponentKind::Mirror)]), Arc::new(settings));
    let (mut seen, mut ticks) = (installed_at(), 0_u32);
    while known.len() < all.clone().count() {
        conduct_io::tasks::next_tick(KINDS_CHECK_INTERVAL).await;
        // A check starts programs, which costs more than all else that an idle node does.
        ticks = if std::mem::replace(&mut seen, installed_at()) == seen { ticks + 1 } else { 0 };
        if ticks > EARLY_CHECKS && !ticks.is_multiple_of(TICKS_PER_LATE_CHECK) {
            continue;
        }
        for (component, kind) in all.clone() {
            let settings = Arc::clone(&settings);
            let check = move || match component {
                Some(component) => can_run(component, &settings.runc, &settings.docker),
                None => mirror_gap(&settings).is_none(),
            };
            if !known.contains(&kind) && spawn_blocking(check).await.is_ok_and(|works| works) {
                tracing::info!(?kind, "this node can take such bundles now");
                known.insert(kind);
                // Fails only when the daemon ends.
                let _ = events.send(RuntimeEvent::KindAvailable(kind)).await;
            }
        }
    }
}

/// Changes when a program is installed, or when Docker starts.
fn installed_at() -> Vec<Option<std::time::SystemTime>> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let files = std::env::split_paths(&path).chain(["/run/docker.sock".into()]);
    files.map(|it| it.metadata().and_then(|it| it.modified()).ok()).collect()
}

/// What instances may use together. What the settings do not say is measured.
pub(crate) fn capacity(given: Capacity, state_dir: &Path) -> Resources {
    let cpus = || available_parallelism().map_or(1, std::num::NonZero::get) as u64;
    Resources {
        cpu_millis: given.cpu_millis.unwrap_or_else(|| cpus() * 1000),
        memory_bytes: memory_capacity(given).unwrap_or(0),
        disk_bytes: given.disk_bytes.unwrap_or_else(|| free_bytes(state_dir).unwrap_or(0)),
    }
}

fn memory_capacity(given: Capacity) -> Option<u64> {
    given.memory_bytes.or_else(default_memory_capacity)
}
