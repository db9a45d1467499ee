//! Health and metrics of this node, and the targets for Prometheus.

use std::cell::LazyCell;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{MatchedPath, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use conduct_admin::nodes::losses::risks;
use conduct_api::{MirrorStatus, NodeUsage, ScrapeQuery, ScrapeTarget, Usage, VolumeMirror, paths};
use conduct_base::app::{App, host_of, name_of};
use conduct_base::caller::{ANYONE, Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::members::verdict_name;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, Span};
use conduct_node::{BundleView, Cause, Decision, Event, EventKind, InstanceState, Status, View};
use conduct_storage::snapshots::status::{interval, present_status};
use conduct_storage::snapshots::store::Snapshots;
use conduct_storage::volumes::mirrors::describe_mirror;
use conduct_traffic::services::network::broken_tunnels;
use conduct_workloads::bundles::describe::{replicas, state_name};
use conduct_workloads::bundles::uploads::running_uploads;
use conduct_workloads::instances::usage::read_own_usage;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::series::{CONTENT_TYPE, Page, labels};
use crate::statsd::Statsd;

/// A scrape gets the use of CPU and memory that was read after the scrape before, unless that is older.
const USAGE_AGE_MAX: Duration = Duration::from_secs(90);
const USAGE_PAUSE: Duration = Duration::from_secs(1);
const DISK_USE_PAUSE: Duration = Duration::from_secs(5 * 60);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(ANYONE, "/healthz", healthz, "Answers 200 when the node works.")
            .text("text/plain")
            .error(503, "It does not answer"),
        Route::get(
            ANYONE,
            paths::READY,
            readyz,
            "Answers 200 when the node accepts changes: it has a quorum and knows its instances.",
        )
        .text("text/plain")
        .error(503, "It accepts no changes, with the reason"),
        Route::get(
            Role::View,
            "/metrics",
            metrics,
            "Returns the metrics of the node for Prometheus.",
        )
        .text(CONTENT_TYPE),
        Route::get(
            Role::View,
            paths::SCRAPE_TARGETS,
            scrape_targets,
            "Lists all nodes, and the ready instances of all bundles that declare metrics, for `http_sd_configs` of Prometheus.",
        ),
    ]
}

async fn healthz(app: App) -> Result<&'static str, ApiError> {
    // A node answers within microseconds.
    let answer = tokio::time::timeout(Duration::from_secs(2), app.view()).await;
    let text = "the node does not answer in time";
    answer.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", text))??;
    Ok("ok\n")
}

async fn readyz(app: App) -> Result<&'static str, ApiError> {
    let view = app.view().await?;
    app.check_quorum(&view)?;
    if view.members.get(&view.node).is_some_and(|it| it.adopting) {
        let text = "the node has just started and does not know its instances yet";
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "starting", text));
    }
    Ok("ok\n")
}

async fn metrics(app: App, caller: Caller) -> Result<Response, ApiError> {
    caller.check_sees_all()?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], app.part::<Metrics>().scrape(&app).await?)
        .into_response())
}

async fn scrape_targets(
    app: App,
    caller: Caller,
    Query(ScrapeQuery { kind }): Query<ScrapeQuery>,
) -> Result<List<ScrapeTarget>, ApiError> {
    let (has_nodes, has_bundles) = match kind.as_deref() {
        None => (true, true),
        Some("nodes") => (true, false),
        Some("bundles") => (false, true),
        Some(_) => return Err(ApiError::malformed("kind is nodes or bundles")),
    };
    let (view, mut all) = (app.view().await?, Vec::new());
    let mut add = |address: SocketAddr, labels: &[(&str, &str)]| {
        let node = ("node".to_owned(), address.ip().to_string());
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        all.push(ScrapeTarget {
            targets: vec![address.to_string()],
            labels: labels.chain([node]).collect(),
        });
    };
    // Members do not tell each other this port.
    let port = app.settings.control_port;
    let members = view.members.values().filter(|it| has_nodes && it.status != Status::Left);
    for address in members.filter_map(|it| it.address) {
        add((address.ip(), port).into(), &[]);
    }
    for (id, bundle) in view.bundles.iter().filter(|(_, it)| has_bundles && caller.sees_bundle(it))
    {
        let Some(descriptor) = &bundle.descriptor else { continue };
        let annotations: serde_json::Value =
            serde_json::from_str(&descriptor.annotations).unwrap_or_default();
        let endpoint = annotations["prometheus"]["endpoint"].as_str().unwrap_or("metrics");
        let path = annotations["prometheus"]["path"].as_str().unwrap_or("/metrics");
        for (instance, it) in bundle.instances.iter().filter(|(_, it)| it.active) {
            let Some((host, ports)) = it.host.zip(it.endpoints.get(endpoint)) else { continue };
            add(
                (host, ports.host).into(),
                &[
                    ("__metrics_path__", path),
                    ("bundle", &descriptor.name),
                    ("digest", &id.short()),
                    ("system", descriptor.system.name.as_str()),
                    ("instance_id", &instance.short()),
                ],
            );
        }
    }
    Ok(List(all))
}

/// Measures how long the answer to each request takes.
pub async fn measure(
    State(metrics): State<Arc<Metrics>>,
    request: Request,
    next: Next,
) -> Response {
    let begun = Instant::now();
    // The pattern of the route: there is no end of paths that clients can ask for.
    let route = request.extensions().get::<MatchedPath>();
    let route = route.map_or("other", MatchedPath::as_str).to_owned();
    let method = match request.method().as_str() {
        known @ ("GET" | "HEAD" | "PUT" | "POST" | "DELETE" | "OPTIONS" | "PATCH") => known,
        _ => "other",
    };
    let by = ByRoute { route, method: method.to_owned() };
    tracing::debug!(method, path = request.uri().path(), "request");
    let response = next.run(request).await;
    metrics.count_answer(by, response.status(), begun.elapsed());
    response
}

/// Counts events until the node is gone.
pub(crate) async fn count_events(
    metrics: Arc<Metrics>,
    mut events: broadcast::Receiver<Arc<Event>>,
) {
    loop {
        match events.recv().await {
            Ok(event) => metrics.count_event(&event),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ByRoute {
    route: String,
    method: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ByStatus {
    route: String,
    method: String,
    status: u16,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ByKind {
    kind: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ByState {
    state: String,
}

type ReadGauge = fn(&App, &View) -> usize;

/// Numbers that are read from the node when somebody asks for them.
const GAUGES: [(&str, &str, ReadGauge); 9] = [
    ("bundles", "Loaded bundles", |_, view| view.bundles.len()),
    ("missing_instances", "Requested instances that do not run", |_, view| {
        view.bundles.values().map(|it| missing_instances(it)).sum()
    }),
    ("copies", "Copies of bundles on the disks of nodes", |_, view| copies(view).sum()),
    ("unprotected_bundles", "Bundles with fewer than two copies", |_, view| {
        copies(view).filter(|count| *count < 2).count()
    }),
    ("voters", "Nodes that count for a quorum", |_, view| view.voters.len()),
    ("quarantined", "1 when this node accepts no changes", |_, view| {
        usize::from(view.quarantine.is_some())
    }),
    ("event_streams", "Open event streams", |app, _| app.feed.open_streams()),
    ("waiting_requests", "Requests that wait for the node", |app, _| app.node.waiting_requests()),
    ("uploads", "Running uploads", |app, _| running_uploads(app)),
];

/// The hosts of the live members that report a disk fault.
pub(crate) fn failing_disks(view: &View) -> impl Iterator<Item = String> {
    let alive = view.members.iter().filter(|(_, member)| member.status == Status::Alive);
    alive.filter(|(_, member)| member.has_disk_fault).map(|(key, _)| host_of(view, *key))
}

pub(crate) fn missing_instances(bundle: &BundleView) -> usize {
    let running = bundle.instances.values();
    let running = running.filter(|it| it.state == InstanceState::Ready).count();
    (bundle.scale().saturating_sub(bundle.completed) as usize).saturating_sub(running)
}

/// The number of copies of each bundle.
fn copies(view: &View) -> impl Iterator<Item = usize> {
    view.bundles.values().map(|bundle| replicas(view, bundle).count())
}

/// Seconds. Requests that take longer wait for a quorum or a body.
const LATENCY_BUCKETS: [f64; 10] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.1, 0.5, 2.0, 10.0];
/// Seconds.
const START_BUCKETS: [f64; 9] = [0.1, 0.25, 0.5, 1.0, 2.0, 5.0, 15.0, 60.0, 600.0];

pub struct Metrics {
    answers: Family<ByStatus, Counter>,
    latency: Family<ByRoute, Histogram, fn() -> Histogram>,
    events: Family<ByKind, Counter>,
    starts: Histogram,
    members: Family<ByState, Gauge>,
    instances: Family<ByState, Gauge>,
    gauges: [Gauge; GAUGES.len()],
    /// By reason. Only the owner of a system counts them.
    failures: Mutex<SortedMap<(BundleId, &'static str), u64>>,
    usage: watch::Sender<Option<(Instant, Arc<NodeUsage>)>>,
    disk_use: watch::Sender<SortedMap<InstanceId, u64>>,
    scrapes: watch::Sender<()>,
    pub(crate) statsd: Statsd,
}

impl Metrics {
    pub fn new(registry: &mut Registry) -> Metrics {
        let answers = Family::default();
        let latency =
            Family::new_with_constructor((|| Histogram::new(LATENCY_BUCKETS)) as fn() -> _);
        let events = Family::default();
        let starts = Histogram::new(START_BUCKETS);
        let (members, instances) = (Family::default(), Family::default());
        let own = registry.sub_registry_with_prefix("conduct");
        own.register("http_answers", "Answers by route and status", answers.clone());
        let help = "Time from the head of a request to the head of its answer";
        own.register_with_unit("http_latency", help, Unit::Seconds, latency.clone());
        own.register("events", "Events of this node by name", events.clone());
        let help = "Time from the start of an instance until it is ready";
        own.register_with_unit("start", help, Unit::Seconds, starts.clone());
        own.register("members", "Members by their state", members.clone());
        own.register("instances", "Instances by their state", instances.clone());
        let gauges = GAUGES.map(|(name, help, _)| {
            let gauge = Gauge::default();
            own.register(name, help, gauge.clone());
            gauge
        });
        Metrics {
            answers,
            latency,
            events,
            starts,
            members,
            instances,
            gauges,
            failures: Mutex::default(),
            usage: watch::Sender::default(),
            disk_use: watch::Sender::default(),
            scrapes: watch::Sender::default(),
            statsd: Statsd::default(),
        }
    }

    fn count_answer(&self, by: ByRoute, status: StatusCode, took: Duration) {
        self.latency.get_or_create(&by).observe(took.as_secs_f64());
        let ByRoute { route, method } = by;
        let by = ByStatus { route, method, status: status.as_u16() };
        self.answers.get_or_create(&by).inc();
    }

    fn count_event(&self, event: &Event) {
        let kind = event.kind.name().to_owned();
        self.events.get_or_create(&ByKind { kind }).inc();
        let EventKind::Scheduling(decision) = &event.kind else { return };
        let reason = match decision {
            Decision::Started { took } => {
                return self.starts.observe(took.as_millis() as f64 / 1000.0);
            }
            Decision::NodeDown => "node_down",
            Decision::StartFailed { termination, .. }
            | Decision::Failed { termination, .. }
            | Decision::Interrupted(termination) => match termination.cause {
                Cause::Exited(_) => "exited",
                Cause::Killed(_) => "killed",
                Cause::OutOfMemory => "out_of_memory",
                Cause::OutOfDisk => "out_of_disk",
                Cause::StartTimedOut => "start_timeout",
                Cause::NotLaunched(_) | Cause::ArchiveDamaged => "not_launched",
                Cause::Stopped | Cause::Shutdown => "stopped",
                Cause::LeaseEnded => "lease_ended",
                Cause::OrderExpired => "order_expired",
                Cause::DiskFailing => "disk_failing",
                Cause::Lost => "lost",
            },
            _ => return,
        };
        if let Some(bundle) = event.bundle {
            *self
                .failures
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .entry((bundle, reason))
                .or_default() += 1;
        }
    }

    /// Reads what instances use after each scrape, so that no scrape has to wait for that.
    pub(crate) async fn follow_scrapes(&self, app: &App) {
        let usage = async {
            let mut scrapes = self.scrapes.subscribe();
            while scrapes.changed().await.is_ok() {
                self.read_usage(app).await;
                tokio::time::sleep(USAGE_PAUSE).await;
            }
        };
        let disk_use = async {
            let mut scrapes = self.scrapes.subscribe();
            while scrapes.changed().await.is_ok() {
                let runtime = app.runtime.clone();
                let read = async { anyhow::Ok(spawn_blocking(move || runtime.disk_use()).await??) };
                match read.await {
                    Ok(read) => _ = self.disk_use.send_replace(read),
                    Err(error) => {
                        tracing::warn!(?error, "could not measure the disk space of instances");
                    }
                }
                tokio::time::sleep(DISK_USE_PAUSE).await;
            }
        };
        tokio::join!(usage, disk_use);
    }

    pub(crate) async fn read_usage(&self, app: &App) {
        match read_own_usage(app).await {
            Ok(usage) => _ = self.usage.send_replace(Some((Instant::now(), Arc::new(usage)))),
            Err(error) => tracing::warn!(?error, "could not measure what instances use"),
        }
    }

    pub(crate) async fn scrape(&self, app: &App) -> Result<String, ApiError> {
        if self.usage.borrow().as_ref().is_none_or(|(at, _)| at.elapsed() > USAGE_AGE_MAX) {
            self.read_usage(app).await;
        }
        let view = app.view().await?;
        let tunnels = broken_tunnels(app, &view).await;
        let mut page = self.page(app, &view).map_err(ApiError::internal)?;
        page.add(
            "conduct_tunnel_missing",
            "1 if this node has no working tunnel to the containers of other nodes.",
            [("", f64::from(u8::from(tunnels.is_err())))],
        );
        let broken = tunnels.unwrap_or_default().into_iter();
        page.add(
            "conduct_tunnel_broken",
            "1 for each member whose daemon answers while its tunnel does not.",
            broken.map(|(it, port)| (labels(&[("member", &it), ("port", &port.to_string())]), 1.0)),
        );
        self.statsd.write(&mut page);
        self.scrapes.send_replace(());
        Ok(page.0)
    }

    /// What [`Metrics::read_usage`] has read last.
    pub fn usage(&self) -> Arc<NodeUsage> {
        self.usage.borrow().as_ref().map(|(_, it)| Arc::clone(it)).unwrap_or_default()
    }

    fn page(&self, app: &App, view: &View) -> Result<Page, std::fmt::Error> {
        let members = view.members.values();
        set_states(
            &self.members,
            &["reachable", "unreachable", "restarting", "down", "left"],
            members.map(|it| verdict_name(it.status)),
        );
        let bundles = view.bundles.values();
        set_states(
            &self.instances,
            &["preparing", "prepared", "starting", "running", "unhealthy", "stopping"],
            bundles.flat_map(|it| it.instances.values()).map(|it| state_name(&it.state)),
        );
        for (gauge, (_, _, read)) in self.gauges.iter().zip(GAUGES) {
            gauge.set(read(app, view) as i64);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &app.registry)?;
        let mut page = Page::from_open_metrics(&text);
        let usage = self.usage();
        add_cluster(&mut page, view);
        add_instances(&mut page, view, &usage, &self.disk_use.borrow());
        add_volumes(&mut page, &own_volumes(app, view, &usage));
        let panics = conduct_io::tasks::panics().into_iter();
        let panics = panics.map(|(task, count)| (labels(&[("task", task)]), count as f64));
        page.add("conduct_task_panics_total", "Panics in the daemon, by task", panics);
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|(bundle, _), _| view.bundles.contains_key(bundle));
        let failures = failures.iter().map(|((id, reason), count)| {
            (format!("{},reason=\"{reason}\"", bundle_labels(id, &view.bundles[id])), *count as f64)
        });
        page.add(
            "conduct_instance_failures_total",
            "Instances that ended without being asked to. One node counts each.",
            failures,
        );
        Ok(page)
    }
}

fn bundle_labels(id: &BundleId, bundle: &BundleView) -> String {
    labels(&[("bundle", name_of(bundle)), ("digest", &id.short())])
}

/// All nodes report the same.
fn add_cluster(page: &mut Page, view: &View) {
    let down = view.members.iter().filter(|(_, it)| it.status == Status::Down);
    let down: SortedSet<_> =
        down.map(|(key, _)| labels(&[("member", &host_of(view, *key))])).collect();
    page.add(
        "conduct_member_down",
        "1 for each member that is down.",
        down.iter().map(|it| (it, 1.0)),
    );
    page.add(
        "conduct_member_disk_failing",
        "1 for each member whose disk is full, failing or unresponsive.",
        failing_disks(view).map(|host| (labels(&[("member", &host)]), 1.0)),
    );
    let risks = risks(view).into_iter();
    page.add(
        "conduct_member_loss_risk",
        "1 for each member whose loss would cost the quorum, all data of a volume, or all replicas.",
        risks.map(|(host, risk)| (labels(&[("member", &host), ("risk", risk.label())]), 1.0)),
    );
    let running = view.bundles.iter().filter(|(_, it)| it.scale() > 0 || !it.instances.is_empty());
    let running: Vec<_> = running.map(|(id, it)| (bundle_labels(id, it), it)).collect();
    let mut add = |name, help, read: fn(&BundleView) -> f64| {
        page.add(name, help, running.iter().map(|(labels, it)| (labels, read(it))));
    };
    add("conduct_bundle_desired_instances", "The desired scale.", |it| it.scale().into());
    add("conduct_bundle_missing_instances", "Desired instances that are not ready.", |it| {
        missing_instances(it) as f64
    });
    add("conduct_bundle_restarts_total", "Instances that replaced a failed one.", |it| {
        it.restarts as f64
    });
    add(
        "conduct_bundle_crash_loop",
        "1 while the starts of a bundle fail again and again.",
        |it| it.is_crash_loop.into(),
    );
    let mut rollouts: SortedMap<String, f64> = SortedMap::new();
    for kept in view.objects.rollouts() {
        let state = match kept.ended {
            None => "active",
            Some(_) if kept.has_succeeded() => "succeeded",
            Some(_) => "failed",
        };
        *rollouts
            .entry(labels(&[("bundle", &kept.request.service), ("state", state)]))
            .or_default() += 1.0;
    }
    page.add("conduct_rollouts", "Rollouts that are active, or in the history.", rollouts);
}

/// Those on this node.
fn add_instances(
    page: &mut Page,
    view: &View,
    usage: &NodeUsage,
    disk_use: &SortedMap<InstanceId, u64>,
) {
    let usage: SortedMap<&str, &Usage> =
        usage.instances.iter().map(|it| (&*it.instance, &it.usage)).collect();
    let (mut states, mut instances) = (SortedMap::<String, f64>::new(), Vec::new());
    for (id, bundle) in &view.bundles {
        let of_bundle = LazyCell::new(|| bundle_labels(id, bundle));
        for (instance, it) in bundle.instances.iter().filter(|(_, it)| it.node == view.node) {
            *states
                .entry(format!("{},state=\"{}\"", *of_bundle, state_name(&it.state)))
                .or_default() += 1.0;
            let labels = format!("{},instance_id=\"{}\"", *of_bundle, instance.short());
            instances.push((
                labels,
                usage.get(&*instance.to_string()).copied(),
                disk_use.get(instance),
            ));
        }
    }
    page.add("conduct_bundle_instances", "Instances on this node by their state.", states);
    let mut add = |name, help, read: fn(&Usage) -> Option<f64>| {
        page.add(
            name,
            help,
            instances.iter().filter_map(|(labels, it, _)| Some((labels, read((*it)?)?))),
        );
    };
    add("conduct_instance_cpu_seconds_total", "Processor time.", |it| Some(it.cpu_ms as f64 / 1e3));
    add("conduct_instance_memory_bytes", "Memory, without caches.", |it| {
        Some(it.memory_bytes as f64)
    });
    add("conduct_instance_memory_limit_bytes", "The limit of the memory.", |it| {
        Some(it.memory_limit_bytes? as f64)
    });
    add(
        "conduct_instance_network_bytes_total",
        "Traffic of an own network, in both directions.",
        |it| Some(it.network_bytes? as f64),
    );
    let disks = instances.iter().filter_map(|(labels, _, bytes)| Some((labels, *(*bytes)? as f64)));
    page.add("conduct_instance_disk_bytes", "Files that it has written, without volumes.", disks);
}

/// A volume on this node.
#[derive(Default)]
pub(crate) struct OwnVolume {
    pub(crate) name: String,
    pub(crate) used_bytes: Option<u64>,
    /// In the volume, and on its disk.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) is_full: bool,
    pub(crate) mirror: Option<VolumeMirror>,
    /// `None` while it needs no snapshots.
    pub(crate) snapshot_interval: Option<Span>,
    pub(crate) lacks_restic: bool,
    pub(crate) snapshot_age_seconds: Option<i64>,
}

pub(crate) fn own_volumes(app: &App, view: &View, usage: &NodeUsage) -> Vec<OwnVolume> {
    let volumes = view.volumes.iter().filter_map(|(id, volume)| {
        let present = volume.present().filter(|it| it.node == view.node)?;
        let (name, epoch) = (id.to_string(), present.epoch.to_string());
        let measured = usage.volumes.iter().find(|it| it.volume == name && it.epoch == epoch);
        let used_bytes = measured.map(|it| it.used_bytes);
        let size = volume.decided.as_ref().and_then(|it| it.size_bytes).unwrap_or(u64::MAX);
        let snapshot_interval = interval(view, id);
        Some(OwnVolume {
            name,
            used_bytes,
            free_bytes: used_bytes.map(|it| size.saturating_sub(it).min(usage.disk_free_bytes)),
            is_full: volume.is_full(),
            mirror: describe_mirror(view, volume),
            snapshot_interval,
            lacks_restic: snapshot_interval
                .and(present_status(view, id))
                .is_some_and(|it| it.lacks_restic),
            snapshot_age_seconds: app.part::<Snapshots>().age_seconds(id),
        })
    });
    volumes.collect()
}

fn add_volumes(page: &mut Page, volumes: &[OwnVolume]) {
    let mut add = |name, help, read: fn(&OwnVolume) -> Option<f64>| {
        let series = |it: &OwnVolume| Some((labels(&[("volume", &it.name)]), read(it)?));
        page.add(name, help, volumes.iter().filter_map(series));
    };
    add("conduct_volume_used_bytes", "Data in a volume.", |it| Some(it.used_bytes? as f64));
    add("conduct_volume_free_bytes", "Room that is left in a volume, and on its disk.", |it| {
        Some(it.free_bytes? as f64)
    });
    add("conduct_volume_full", "1 while a volume is nearly full.", |it| Some(it.is_full.into()));
    add(
        "conduct_volume_current_copies",
        "Copies of a mirrored volume that have every write.",
        |it| Some(if it.mirror.as_ref()?.status == MirrorStatus::Current { 2.0 } else { 1.0 }),
    );
    add("conduct_volume_rebuild_ratio", "How far the rebuild of a mirror is, from 0 to 1.", |it| {
        Some(f64::from(it.mirror.as_ref()?.percent?) / 100.0)
    });
    add("conduct_volume_copies_differ", "1 if the last comparison has found a difference.", |it| {
        Some(it.mirror.as_ref()?.differs.into())
    });
    add("conduct_snapshot_interval_seconds", "The time between two snapshots of a volume.", |it| {
        Some(it.snapshot_interval?.as_millis() as f64 / 1e3)
    });
    add(
        "conduct_snapshot_restic_missing",
        "1 while a volume gets no snapshots because its node has no restic.",
        |it| it.snapshot_interval.map(|_| it.lacks_restic.into()),
    );
}

/// Counts how often each state was found. States that were not found are 0.
fn set_states<'a>(
    family: &Family<ByState, Gauge>,
    states: &[&'a str],
    found: impl Iterator<Item = &'a str>,
) {
    let mut counts: SortedMap<&str, i64> = states.iter().map(|state| (*state, 0)).collect();
    found.for_each(|state| *counts.entry(state).or_default() += 1);
    for (state, count) in counts {
        let state = state.to_owned();
        family.get_or_create(&ByState { state }).set(count);
    }
}
