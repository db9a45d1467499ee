//! Configures `conduct-runtime`, and detects the host's capacity and the kinds of components (such
//! as processes or containers) that it can run.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use conduct_access::secrets::Secrets;
use conduct_base::peer_access::initial_files_digest;
use conduct_base::peer_server::PeerServer;
use conduct_base::peers::open_stream;
use conduct_base::settings::{Capacity, IsolationMode, Settings};
use conduct_helper::isolation::test_isolation;
use conduct_io::tasks::blocking;
use conduct_io::tasks::spawn_blocking;
use conduct_model::errors::with_causes;
use conduct_model::previews::is_preview;
use conduct_model::runtime::{ComponentKind, Hardware, RuntimeEvent};
use conduct_model::{
    FileSystemType, InstanceId, NodeKey, ProjectName, Resources, SortedSet, WallTime,
};
use conduct_net::Net;
use conduct_network::{NetworkMode, Plan};
use conduct_node::{NEARBY_MAX, NodeType, ReleaseKind, View};
use conduct_runtime::{
    Hook, IsolationPolicy, RuntimeConfig, Service, can_run, default_memory_capacity,
    detect_component_support, has_device,
};
use conduct_storage::snapshots::store::Snapshots;
use conduct_storage::transfers::Transfers;
use conduct_storage::volumes::routes::ReceiveVolume;
use conduct_storage::volumes::{bind_mounts, tar};
use conduct_volumes::disk::{available_bytes, round_for_report};
use conduct_volumes::{check_copy_on_write_support, check_replication_support};
use nix::sys::statvfs::statvfs;
use tokio::sync::{mpsc, watch};

const KINDS: [(FileSystemType, ComponentKind); 4] = [
    (FileSystemType::Universal, ComponentKind::Universal),
    (FileSystemType::OciImage, ComponentKind::OciImage),
    (FileSystemType::OciBundle, ComponentKind::OciBundle),
    (FileSystemType::Docker, ComponentKind::Docker),
];
const KINDS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of quick checks for newly installed runtimes after the daemon starts or software is
/// installed. After that, the host is checked every five minutes.
const EARLY_CHECKS: u32 = 2;
const TICKS_PER_LATE_CHECK: u32 = 60;
/// Number of consecutive failed checks after which Docker counts as stopped rather than busy.
const DOCKER_FAILURES_MAX: u32 = 2;
const DOCKER_PID_FILE: &str = "/run/docker.pid";
const DEVICES_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const NEARBY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most latency that replication may add to a write unless the user asks for two copies.
const NEARBY_ROUND_TRIP_MAX: Duration = Duration::from_millis(5);
/// How long a new instance waits for its project's release to reach this node.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn config(
    settings: &Settings,
    binary: &Path,
    transfers: Transfers,
    secrets: Secrets,
    node: NodeKey,
    peer_server: PeerServer,
    network_plan: Box<dyn Fn() -> Hook<Plan> + Send + Sync>,
) -> anyhow::Result<RuntimeConfig> {
    let net = secrets.net.clone();
    let views = secrets.views.clone();
    let service = |port| Service { ip: settings.local_ip(), port };
    let dir = |name| settings.state_dir.join(name);
    let is_off = match isolation_warning(settings, binary)? {
        Some(reason) => {
            tracing::warn!("{reason}");
            true
        }
        None if settings.node_type == NodeType::Core => !can_isolate_helpers(settings, binary),
        None => false,
    };

    Ok(RuntimeConfig {
        state: settings.state_dir.clone(),
        runs: dir("runs"),
        binary: binary.to_owned(),
        running_binary: "/proc/self/exe".into(),
        host_ip: settings.ip,
        ports: settings.endpoint_ports.clone(),
        daemon_ports: settings.reserved_ports(),
        network: settings.network_mode,
        range: settings.network_range,
        tunnel_port: settings.tunnel_port,
        network_plan,
        has_ingress: settings.ingress.is_some(),
        control: Service { ip: settings.control_address().ip(), port: settings.control_port },
        status: service(settings.status_port),
        locator: service(settings.locator_port),
        archives: settings.archive_dir(),
        archive: Box::new(move |digest| transfers.verified_path(digest)),
        secrets: Box::new(move |start| {
            Box::pin(secrets.clone().fetch_for_start(start.spec, start.secrets_release))
        }),
        project_created_at: Box::new(move |project, instance| {
            let views = views.clone();
            Box::pin(async move { Ok(project_created_at(views, &project, instance).await) })
        }),
        name: conduct_runtime::cgroup_name(settings.ip, &settings.state_dir),
        node,
        volumes: dir("volumes"),
        volume_copy_on_write: settings.volume_copy_on_write,
        restore_snapshot: Box::new(move |copy, snapshot, dir| {
            let peer_server = peer_server.clone();
            Box::pin(async move {
                let app = peer_server.app().await;
                let project = copy.volume.project.to_string();
                let restored = match initial_files_digest(&snapshot) {
                    Some(digest) => {
                        // A dedicated file system has already reserved its space.
                        let is_limited = is_preview(&project) && !dir.ends_with("mount/data");
                        bind_mounts::seed_volume(app, digest, dir, is_limited).await
                    }
                    None if conduct_model::Volume::is_import(&snapshot) => {
                        tar::import_into(app, &copy, &dir).await
                    }
                    None => {
                        let (volume, selector) = conduct_model::Volume::clone_source(&snapshot)
                            .unwrap_or((copy.volume, &snapshot));
                        app.extension::<Snapshots>()
                            .restore(&project, &volume, selector, &dir)
                            .await
                    }
                };
                restored.map_err(|error| format!("{error:#}"))
            })
        }),
        open_volume_stream: Box::new(move |peer, copy| {
            let net = net.clone();
            Box::pin(async move {
                let stream = open_stream(&net, peer, &ReceiveVolume(copy)).await;
                Ok(Box::new(stream.map_err(|error| with_causes(&error))?) as _)
            })
        }),
        runc: settings.runc.clone(),
        docker: settings.docker.clone(),
        images: dir("images"),
        limits: settings.limits,
        memory_capacity_bytes: memory_capacity(settings.capacity),
        isolation: IsolationPolicy { is_disabled: is_off, ..settings.isolation.clone() },
    })
}

/// Identifies the project of a new instance, whose start request can arrive before the project's
/// first release. Until then, the view may still show a purged project with the same name.
async fn project_created_at(
    mut views: watch::Receiver<Arc<View>>,
    project: &ProjectName,
    instance: InstanceId,
) -> Option<WallTime> {
    let deadline = tokio::time::Instant::now() + RELEASE_TIMEOUT;
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let is_known = view.assignments.get(project).is_some_and(|assignment| {
            if assignment.deployment.is_none() {
                return assignment.instances().any(|(_, assigned)| assigned.instance == instance);
            }
            let history = view.objects.releases(project);
            history
                .0
                .last_key_value()
                .is_some_and(|(_, release)| release.kind != ReleaseKind::Purge)
        });
        if is_known {
            return view.project_created_at(project);
        }
        tokio::time::timeout_at(deadline, views.changed()).await.ok()?.ok()?;
    }
}

/// Returns whether helper processes can be isolated in a mount namespace. This is not guaranteed,
/// because a node that runs no instances may start without namespace support. Such a node still
/// uses helpers to parse uploaded archives.
fn can_isolate_helpers(settings: &Settings, binary: &Path) -> bool {
    let warn =
        |reason: &String| tracing::warn!(reason, "archives are read without a mount namespace");
    settings.isolation_mode != IsolationMode::Off
        && test_isolation(binary).inspect_err(warn).is_ok()
}

/// Checks whether instances can be isolated, and returns a warning if not. Fails instead if the
/// settings require isolation.
pub fn isolation_warning(settings: &Settings, binary: &Path) -> anyhow::Result<Option<String>> {
    let result = match settings.isolation_mode {
        _ if settings.node_type == NodeType::Core => Ok(()),
        IsolationMode::Off => Err("conduct.isolation.mode is off".to_owned()),
        IsolationMode::On | IsolationMode::Auto => test_isolation(binary),
    };

    match result {
        Ok(()) => Ok(None),
        Err(reason) if settings.isolation_mode == IsolationMode::On => anyhow::bail!(
            "instances cannot be isolated: {reason}. If you trust all bundles, set \
             conduct.isolation.mode = off"
        ),
        Err(reason) => Ok(Some(format!(
            "instances are not isolated and have the daemon's privileges: {reason}"
        ))),
    }
}

/// Detects which kinds of components, such as processes or Docker containers, the host can run.
/// Logs why each other kind is unavailable.
pub(crate) fn component_kinds(settings: &Settings) -> SortedSet<ComponentKind> {
    let support = detect_component_support(&settings.runc, &settings.docker);
    for warning in support.warnings {
        tracing::warn!("{warning}");
    }
    let kinds = KINDS
        .iter()
        .filter(|(component, _)| support.kinds.contains(component))
        .map(|(_, kind)| *kind);
    kinds
        .chain(replication_unavailable_reason(settings).is_none().then_some(ComponentKind::Replica))
        .collect()
}

/// Returns the reason why new volumes on this node are plain directories, or `None` if they are not.
pub fn copy_on_write_unavailable_reason(settings: &Settings) -> Option<String> {
    if !settings.volume_copy_on_write {
        return Some("conduct.volumes.copy-on-write is off".to_owned());
    }
    check_copy_on_write_support(&settings.state_dir.join("volumes")).err()
}

/// Returns the reason why this node cannot host replicated volumes, or `None` if it can.
pub fn replication_unavailable_reason(settings: &Settings) -> Option<String> {
    match settings.network_mode {
        NetworkMode::Host => Some("conduct.network.mode is host, so it has no tunnel".to_owned()),
        _ => {
            check_replication_support().err().or_else(|| copy_on_write_unavailable_reason(settings))
        }
    }
}

/// Polls for runtimes that become available after daemon startup, and reports them to the node. For
/// example, Docker may start later during boot. Also reports when Docker stops.
pub(crate) async fn watch_kinds(
    settings: Settings,
    mut known: SortedSet<ComponentKind>,
    events: mpsc::Sender<RuntimeEvent>,
) {
    let all = KINDS.map(|(component, kind)| (Some(component), kind)).into_iter();
    let all = all.chain([(None, ComponentKind::Replica)]);
    let settings = Arc::new(settings);
    let mut seen = installation_mtimes(&settings);
    let mut ticks = 0_u32;
    let mut docker_failures = 0;
    let mut had_pid_file = Path::new(DOCKER_PID_FILE).exists();

    while !events.is_closed() {
        conduct_io::tasks::next_tick(KINDS_CHECK_INTERVAL).await;
        // A check spawns processes, which costs more than everything else an idle node does.
        ticks = if std::mem::replace(&mut seen, installation_mtimes(&settings)) == seen {
            ticks + 1
        } else {
            0
        };
        if docker_failures == 0
            && ticks > EARLY_CHECKS
            && !ticks.is_multiple_of(TICKS_PER_LATE_CHECK)
        {
            continue;
        }

        // With socket activation, a check would restart an engine that the operator has stopped.
        let has_pid_file = Path::new(DOCKER_PID_FILE).exists();
        had_pid_file |= has_pid_file;
        let is_docker_stopped = had_pid_file && !has_pid_file;

        for (component, kind) in all.clone() {
            let settings = Arc::clone(&settings);
            let check = move || match component {
                Some(FileSystemType::Docker) if is_docker_stopped => false,
                Some(component) => can_run(component, &settings.runc, &settings.docker),
                None => replication_unavailable_reason(&settings).is_none(),
            };
            if kind == ComponentKind::Docker && known.contains(&kind) {
                let works = spawn_blocking(check).await.is_ok_and(|works| works);
                docker_failures = if works { 0 } else { docker_failures + 1 };
                if docker_failures == DOCKER_FAILURES_MAX {
                    tracing::warn!("the Docker engine has stopped responding");
                    known.remove(&kind);
                    docker_failures = 0;
                    ticks = 0;
                    // Sending only fails during shutdown.
                    let _ = events.send(RuntimeEvent::KindUnavailable(kind)).await;
                }
            } else if !known.contains(&kind) && spawn_blocking(check).await.is_ok_and(|works| works)
            {
                tracing::info!(?kind, "component kind is now available");
                known.insert(kind);
                // Sending only fails during shutdown.
                let _ = events.send(RuntimeEvent::KindAvailable(kind)).await;
            }
        }
    }
}

/// Tells the node which of the devices that loaded specs need are present. Checks again
/// periodically, because devices can be plugged in and removed.
pub(crate) async fn report_devices(
    mut views: watch::Receiver<Arc<View>>,
    events: mpsc::Sender<RuntimeEvent>,
) {
    fn needed_devices(view: &View) -> SortedSet<String> {
        let descriptors = view.specs.values().filter_map(|spec| spec.descriptor.as_ref());
        descriptors.flat_map(|descriptor| &descriptor.hardware.devices).cloned().collect()
    }

    let mut reported = SortedSet::new();
    loop {
        let needed = needed_devices(&views.borrow());
        let candidates = needed.clone().into_iter();
        let find = move || candidates.filter(|device| has_device(device)).collect::<SortedSet<_>>();
        if let Ok(present) = spawn_blocking(find).await
            && present != reported
        {
            if present.iter().map(String::len).sum::<usize>() > Hardware::DEVICES_BYTES_MAX {
                tracing::warn!(
                    devices = present.len(),
                    "too many devices; some are not reported to the scheduler"
                );
            }
            reported.clone_from(&present);
            // Sending only fails during shutdown.
            let _ = events.send(RuntimeEvent::Devices(present)).await;
        }

        let changed = async { views.wait_for(|view| needed_devices(view) != needed).await.is_ok() };
        tokio::select! {
            () = conduct_io::tasks::next_tick(DEVICES_CHECK_INTERVAL), if !needed.is_empty() => {}
            is_running = changed => if !is_running { return },
        }
    }
}

/// Tells the node which core nodes with DRBD are nearby. A member stays nearby while it is down or
/// overloaded.
pub(crate) async fn report_nearby(
    views: watch::Receiver<Arc<View>>,
    net: Net,
    events: mpsc::Sender<RuntimeEvent>,
) {
    let mut reported = SortedSet::new();
    while !events.is_closed() {
        conduct_io::tasks::next_tick(NEARBY_CHECK_INTERVAL).await;
        let view = Arc::clone(&views.borrow());
        let is_near = |node: &NodeKey| {
            reported.contains(node)
                || net.min_round_trip(*node).is_some_and(|time| time <= NEARBY_ROUND_TRIP_MAX)
        };
        let able =
            view.members.iter().filter(|(_, member)| member.has_drbd && member.counts_as_core());
        let nearby: SortedSet<_> =
            able.map(|(node, _)| *node).filter(is_near).take(NEARBY_MAX).collect();
        if nearby != reported {
            reported.clone_from(&nearby);
            // Sending only fails during shutdown.
            let _ = events.send(RuntimeEvent::Nearby(nearby)).await;
        }
    }
}

/// Returns the mtimes of the `PATH` directories, the configured binaries and the Docker socket.
/// They change when a binary is installed or Docker starts or stops.
fn installation_mtimes(settings: &Settings) -> Vec<Option<std::time::SystemTime>> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let files = std::env::split_paths(&path).chain([
        settings.runc.clone(),
        settings.docker.clone(),
        "/run/docker.sock".into(),
        DOCKER_PID_FILE.into(),
    ]);
    files.map(|file| file.metadata().and_then(|metadata| metadata.modified()).ok()).collect()
}

/// Returns the total resources available to instances. Values that are not configured are detected
/// from the host.
pub(crate) fn capacity(configured: Capacity, state_dir: &Path) -> Resources {
    let cpus = || available_parallelism().map_or(1, std::num::NonZero::get) as u64;
    Resources {
        cpu_millis: configured.cpu_millis.unwrap_or_else(|| cpus() * 1000),
        memory_bytes: memory_capacity(configured).unwrap_or(0),
        disk_bytes: configured.disk_bytes.unwrap_or_else(|| disk_size(state_dir)),
    }
}

fn disk_size(state_dir: &Path) -> u64 {
    statvfs(state_dir).map_or(0, |disk| disk.blocks().saturating_mul(disk.fragment_size()))
}

/// Tells the node how much disk space is left beside volumes, images and everything else.
pub(crate) async fn report_free_disk(state_dir: PathBuf, events: mpsc::Sender<RuntimeEvent>) {
    let mut reported = None;
    while !events.is_closed() {
        let dir = state_dir.clone();
        match blocking(move || available_bytes(&dir)).await.map(round_for_report) {
            Ok(bytes) if reported.replace(bytes) == Some(bytes) => {}
            // Sending only fails during shutdown.
            Ok(bytes) => _ = events.send(RuntimeEvent::DiskFree { bytes }).await,
            Err(error) => tracing::warn!(%error, "could not measure the free disk space"),
        }
        conduct_io::tasks::next_tick(DISK_CHECK_INTERVAL).await;
    }
}

fn memory_capacity(configured: Capacity) -> Option<u64> {
    configured.memory_bytes.or_else(default_memory_capacity)
}
