//! Health endpoints, Prometheus metrics and Prometheus service discovery.

use std::cell::LazyCell;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{MatchedPath, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use conduct_admin::backups::offsite::backup_problems;
use conduct_admin::nodes::losses::risks;
use conduct_api::{
    NodeUsage, ReplicaStatus, ScrapeQuery, ScrapeTarget, Usage, VolumeReplica, paths,
};
use conduct_base::app::{App, host_of};
use conduct_base::client::{ANYONE, Client, Role};
use conduct_base::error::ApiError;
use conduct_base::members::status_name;
use conduct_base::openapi::List;
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{
    Annotation, InstanceId, METRICS_ENDPOINT, SortedMap, SortedSet, SpecId, TimeSpan,
};
use conduct_node::{Cause, Decision, Event, EventKind, InstanceState, SpecView, Status, View};
use conduct_storage::snapshots::status::{current_status, interval};
use conduct_storage::snapshots::store::Snapshots;
use conduct_storage::volumes::replicas::{describe_replica, growth_problem};
use conduct_traffic::domains::routes::domain_alerts;
use conduct_traffic::ingress::metrics::RequestMetrics;
use conduct_traffic::services::network::broken_tunnels;
use conduct_workloads::bundles::describe::{replicas, state_name};
use conduct_workloads::bundles::uploads::running_uploads;
use conduct_workloads::instances::usage::read_local_usage;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::log_targets::progress::Progress;
use crate::series::{CONTENT_TYPE, Page, labels};
use crate::statsd::Statsd;

/// Maximum age of the cached CPU and memory usage. The cache is refreshed after each Prometheus
/// scrape, and the next scrape uses it unless it is older than this.
const USAGE_AGE_MAX: Duration = Duration::from_secs(90);
const USAGE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const DISK_USAGE_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(ANYONE, "/healthz", healthz, "Returns 200 if the node is responsive.")
            .text("text/plain")
            .error(503, "The node is unresponsive"),
        Route::get(
            ANYONE,
            paths::READY,
            readyz,
            "Returns 200 if the node is ready to accept changes. This means that it has quorum and \
             has finished recovering its instances after startup.",
        )
        .text("text/plain")
        .error(503, "The node does not accept changes; the body gives the reason"),
        Route::get(
            Role::View,
            "/metrics",
            metrics,
            "Returns the node's metrics in the Prometheus text format.",
        )
        .text(CONTENT_TYPE),
        Route::get(
            Role::View,
            paths::SCRAPE_TARGETS,
            scrape_targets,
            "Lists scrape targets for Prometheus `http_sd_configs`. Every node is a target. If a \
             service declares metrics, its ready instances are targets too.",
        ),
    ]
}

async fn healthz(app: App) -> Result<&'static str, ApiError> {
    // A healthy node responds within microseconds.
    let response = tokio::time::timeout(Duration::from_secs(2), app.view()).await;
    let text = "the node did not respond in time";
    response.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", text))??;
    Ok("ok\n")
}

async fn readyz(app: App) -> Result<&'static str, ApiError> {
    let view = app.view().await?;
    app.check_quorum(&view)?;
    if view.members.get(&view.node).is_some_and(|member| member.adopting) {
        let text = "the node has just started and is still recovering its instances";
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "starting", text));
    }
    Ok("ok\n")
}

async fn metrics(app: App, client: Client) -> Result<Response, ApiError> {
    client.check_unscoped()?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], app.extension::<Metrics>().scrape(&app).await?)
        .into_response())
}

async fn scrape_targets(
    app: App,
    client: Client,
    Query(ScrapeQuery { kind }): Query<ScrapeQuery>,
) -> Result<List<ScrapeTarget>, ApiError> {
    let (has_nodes, has_specs) = match kind.as_deref() {
        None => (true, true),
        Some("nodes") => (true, false),
        Some("services") => (false, true),
        Some(_) => return Err(ApiError::malformed("kind must be nodes or services")),
    };

    let view = app.view().await?;
    let mut all = Vec::new();
    let mut add = |address: SocketAddr, labels: &[(&str, &str)]| {
        let node = ("node".to_owned(), address.ip().to_string());
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        all.push(ScrapeTarget {
            targets: vec![address.to_string()],
            labels: labels.chain([node]).collect(),
        });
    };

    // The control port is not gossiped, so assume that all members use the same one.
    let port = app.settings.control_port;
    let members = view.members.values().filter(|member| has_nodes && member.status != Status::Left);
    for address in members.filter_map(|member| member.address) {
        add((address.ip(), port).into(), &[]);
    }

    for (id, spec) in
        view.specs.iter().filter(|(_, candidate)| has_specs && client.can_see_spec(candidate))
    {
        let Some(descriptor) = &spec.descriptor else { continue };
        let setting = |name: &str| {
            Annotation::find(&descriptor.annotations, &["prometheus", name])
                .and_then(Annotation::as_text)
        };
        let endpoint = setting("endpoint").unwrap_or(METRICS_ENDPOINT);
        let path = setting("path").unwrap_or("/metrics");
        for (instance, details) in spec.instances.iter().filter(|(_, details)| details.active) {
            let Some((host, ports)) = details.host.zip(details.endpoints.get(endpoint)) else {
                continue;
            };
            add(
                (host, ports.host).into(),
                &[
                    ("__metrics_path__", path),
                    ("service", &descriptor.display_name()),
                    ("digest", &id.short()),
                    ("project", descriptor.project.name.as_str()),
                    ("instance_id", &instance.short()),
                ],
            );
        }
    }

    Ok(List(all))
}

/// Middleware that records the latency and status of each HTTP request.
pub async fn record_http_metrics(
    State(metrics): State<Arc<Metrics>>,
    request: Request,
    next: Next,
) -> Response {
    let started_at = Instant::now();
    // Label by route pattern, because raw paths have unbounded cardinality.
    let route = request.extensions().get::<MatchedPath>();
    let route = route.map_or("other", MatchedPath::as_str).to_owned();
    let method = match request.method().as_str() {
        known @ ("GET" | "HEAD" | "PUT" | "POST" | "DELETE" | "OPTIONS" | "PATCH") => known,
        _ => "other",
    };
    let route_labels = RouteLabels { route, method: method.to_owned() };
    tracing::debug!(method, path = request.uri().path(), "request");

    let response = next.run(request).await;
    metrics.record_response(route_labels, response.status(), started_at.elapsed());
    response
}

/// Updates the event counters until the node exits.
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
struct RouteLabels {
    route: String,
    method: String,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct StatusLabels {
    route: String,
    method: String,
    status: u16,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct KindLabels {
    kind: String,
}

/// Returns the hosts of the live members that report a disk fault.
pub(crate) fn failing_disks(view: &View) -> impl Iterator<Item = String> {
    let alive = view.members.iter().filter(|(_, member)| member.status == Status::Alive);
    alive.filter(|(_, member)| member.has_disk_fault).map(|(key, _)| host_of(view, *key))
}

pub(crate) fn missing_instances(spec: &SpecView) -> usize {
    let running = spec.instances.values();
    let running = running.filter(|instance| instance.state == InstanceState::Ready).count();
    // A service that its restart policy has given up on counts as completed, but is still missing.
    let has_failed = spec.error.is_some()
        && spec.descriptor.as_ref().is_some_and(|descriptor| !descriptor.lifecycle.runs_once());
    let desired = if has_failed { spec.scale() } else { spec.remaining_scale() };
    (desired as usize).saturating_sub(running)
}

/// Returns the number of stored copies of each spec.
fn copies(view: &View) -> impl Iterator<Item = usize> {
    view.specs.values().map(|spec| replicas(view, spec).count())
}

/// Histogram buckets for HTTP latency, in seconds. No larger buckets are needed, because a request
/// only takes longer if it is waiting for a quorum or for the client to send the body.
const LATENCY_BUCKETS: [f64; 10] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.1, 0.5, 2.0, 10.0];
/// Histogram buckets for instance startup time, in seconds.
const START_BUCKETS: [f64; 9] = [0.1, 0.25, 0.5, 1.0, 2.0, 5.0, 15.0, 60.0, 600.0];

pub struct Metrics {
    responses: Family<StatusLabels, Counter>,
    latency: Family<RouteLabels, Histogram, fn() -> Histogram>,
    events: Family<KindLabels, Counter>,
    starts: Histogram,
    /// Instance failure counts by spec and reason. Only the node that owns the project counts a
    /// failure.
    failures: Mutex<SortedMap<(SpecId, &'static str), u64>>,
    usage: watch::Sender<Option<(Instant, Arc<NodeUsage>)>>,
    disk_use: watch::Sender<SortedMap<InstanceId, u64>>,
    scrapes: watch::Sender<()>,
    pub(crate) statsd: Statsd,
}

impl Metrics {
    pub fn new(registry: &mut Registry) -> Metrics {
        let responses = Family::default();
        let latency =
            Family::new_with_constructor((|| Histogram::new(LATENCY_BUCKETS)) as fn() -> _);
        let events = Family::default();
        let starts = Histogram::new(START_BUCKETS);

        let prefixed = registry.sub_registry_with_prefix("conduct");
        prefixed.register(
            "http_responses",
            "HTTP responses by route and status",
            responses.clone(),
        );
        let help = "Time from request headers to response headers";
        prefixed.register_with_unit("http_latency", help, Unit::Seconds, latency.clone());
        prefixed.register("events", "Events on this node by name", events.clone());
        let help = "Time from the start of an instance until it is ready";
        prefixed.register_with_unit("start", help, Unit::Seconds, starts.clone());

        Metrics {
            responses,
            latency,
            events,
            starts,
            failures: Mutex::default(),
            usage: watch::Sender::default(),
            disk_use: watch::Sender::default(),
            scrapes: watch::Sender::default(),
            statsd: Statsd::default(),
        }
    }

    fn record_response(&self, route_labels: RouteLabels, status: StatusCode, latency: Duration) {
        self.latency.get_or_create(&route_labels).observe(latency.as_secs_f64());
        let RouteLabels { route, method } = route_labels;
        let status_labels = StatusLabels { route, method, status: status.as_u16() };
        self.responses.get_or_create(&status_labels).inc();
    }

    fn count_event(&self, event: &Event) {
        let kind = event.kind.name().to_owned();
        self.events.get_or_create(&KindLabels { kind }).inc();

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
                Cause::Stopped(_) | Cause::Shutdown => "stopped",
                Cause::LeaseExpired => "lease_expired",
                Cause::OrderExpired => "order_expired",
                Cause::DiskFailing => "disk_failing",
                Cause::Lost => "lost",
            },
            _ => return,
        };

        if let Some(spec) = event.spec {
            *self
                .failures
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .entry((spec, reason))
                .or_default() += 1;
        }
    }

    /// Refreshes instance resource usage in the background after each scrape, so that the next
    /// scrape need not wait for it.
    pub(crate) async fn refresh_after_scrapes(&self, app: &App) {
        let usage = async {
            let mut scrapes = self.scrapes.subscribe();
            while scrapes.changed().await.is_ok() {
                self.read_usage(app).await;
                tokio::time::sleep(USAGE_INTERVAL_MIN).await;
            }
        };

        let disk_use = async {
            let mut scrapes = self.scrapes.subscribe();
            while scrapes.changed().await.is_ok() {
                let runtime = app.runtime.clone();
                let read =
                    async { anyhow::Ok(spawn_blocking(move || runtime.disk_usage()).await??) };
                match read.await {
                    Ok(read) => _ = self.disk_use.send_replace(read),
                    Err(error) => {
                        tracing::warn!(?error, "could not measure instance disk usage");
                    }
                }
                tokio::time::sleep(DISK_USAGE_INTERVAL_MIN).await;
            }
        };

        tokio::join!(usage, disk_use);
    }

    pub(crate) async fn read_usage(&self, app: &App) {
        match read_local_usage(app).await {
            Ok(usage) => _ = self.usage.send_replace(Some((Instant::now(), Arc::new(usage)))),
            Err(error) => tracing::warn!(?error, "could not measure instance resource usage"),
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
            "1 if this node has no working tunnel to containers on other nodes.",
            [("", f64::from(u8::from(tunnels.is_err())))],
        );
        let broken = tunnels.unwrap_or_default().into_iter();
        page.add(
            "conduct_tunnel_broken",
            "1 for each member whose daemon is reachable but whose tunnel is down or relayed.",
            broken.map(|(host, port)| {
                (labels(&[("member", &host), ("port", &port.to_string())]), 1.0)
            }),
        );

        app.extension::<Progress>().write_metrics(&mut page);
        self.statsd.write(&mut page);
        self.scrapes.send_replace(());
        Ok(page.0)
    }

    /// Returns the resource usage most recently cached by [`Metrics::read_usage`].
    pub fn usage(&self) -> Arc<NodeUsage> {
        self.usage.borrow().as_ref().map_or_default(|(_, usage)| Arc::clone(usage))
    }

    fn page(&self, app: &App, view: &View) -> Result<Page, std::fmt::Error> {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &app.registry)?;
        let mut page = Page::from_open_metrics(&text);
        let usage = self.usage();
        add_totals(&mut page, app, view);
        add_cluster(&mut page, view);
        add_domains(&mut page, app, view);
        add_instances(&mut page, view, &usage, &self.disk_use.borrow());
        add_instance_requests(
            &mut page,
            view,
            &app.extension::<RequestMetrics>().instance_requests(),
        );
        add_volumes(&mut page, &local_volumes(app, view, &usage));

        let panics = conduct_io::tasks::panics().into_iter();
        let panics = panics.map(|(task, count)| (labels(&[("task", task)]), count as f64));
        page.add("conduct_task_panics_total", "Panics in the daemon, by task", panics);

        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|(spec, _), _| view.specs.contains_key(spec));
        let failures = failures.iter().map(|((id, reason), count)| {
            (format!("{},reason=\"{reason}\"", spec_labels(id, &view.specs[id])), *count as f64)
        });
        page.add(
            "conduct_instance_failures_total",
            "Instances that exited unexpectedly. Each is counted by one node only.",
            failures,
        );

        Ok(page)
    }
}

fn spec_labels(id: &SpecId, spec: &SpecView) -> String {
    labels(&[("service", &spec.display_name()), ("digest", &id.short())])
}

/// Writes the counts of members, instances, specs and open requests.
fn add_totals(page: &mut Page, app: &App, view: &View) {
    let members = count_states(
        &["reachable", "unreachable", "restarting", "down", "left"],
        view.members.values().map(|member| status_name(member.status)),
    );
    page.add("conduct_members", "Members by state.", members);

    let instances = view.specs.values().flat_map(|spec| spec.instances.values());
    let instances = count_states(
        &["preparing", "prepared", "starting", "running", "unhealthy", "stopping"],
        instances.map(|instance| state_name(&instance.state)),
    );
    page.add("conduct_instances", "Instances by state.", instances);

    let missing: usize = view.specs.values().map(|spec| missing_instances(spec)).sum();
    let unprotected = copies(view).filter(|count| *count < 2).count();
    let quarantined = usize::from(view.quarantine.is_some());
    let waiting = app.node.waiting_requests();
    let mut add = |name: &str, help: &str, value: usize| page.add(name, help, [("", value as f64)]);
    add("conduct_releases", "Stored releases of all services.", view.specs.len());
    add("conduct_missing_instances", "Desired instances that are not running.", missing);
    add("conduct_copies", "Release copies stored across all nodes.", copies(view).sum());
    add("conduct_unprotected_releases", "Releases with fewer than two copies.", unprotected);
    add("conduct_voters", "Nodes that count toward quorum.", view.voters.len());
    add("conduct_quarantined", "1 if this node is quarantined and rejects changes.", quarantined);
    add("conduct_event_streams", "Open event streams.", app.feed.open_streams());
    add("conduct_waiting_requests", "Requests queued for the node loop.", waiting);
    add("conduct_uploads", "Uploads in progress.", running_uploads(app));
}

/// Writes the cluster-wide metrics, which are the same on every node.
fn add_cluster(page: &mut Page, view: &View) {
    let down = view.members.iter().filter(|(_, member)| member.status == Status::Down);
    let down: SortedSet<_> =
        down.map(|(key, _)| labels(&[("member", &host_of(view, *key))])).collect();
    page.add(
        "conduct_member_down",
        "1 for each member that is down.",
        down.iter().map(|member| (member, 1.0)),
    );
    page.add(
        "conduct_member_disk_failing",
        "1 for each member whose disk is full, failing or unresponsive.",
        failing_disks(view).map(|host| (labels(&[("member", &host)]), 1.0)),
    );

    let backups = backup_problems(view);
    page.add(
        "conduct_backup_stale",
        "1 for the cluster state and each volume whose off-site backup is missing or outdated.",
        backups.stale.iter().map(|(item, _)| (labels(&[("item", item)]), 1.0)),
    );
    page.add(
        "conduct_backup_damaged",
        "1 for the cluster state and each volume whose backup or snapshots failed verification.",
        backups.damaged.iter().map(|(item, _)| (labels(&[("item", item)]), 1.0)),
    );

    let risks = risks(view).into_iter();
    page.add(
        "conduct_member_loss_risk",
        "1 for each member whose loss would cost the quorum, all data of a volume, or all replicas.",
        risks.map(|(host, risk)| (labels(&[("member", &host), ("risk", risk.label())]), 1.0)),
    );

    let running =
        view.specs.iter().filter(|(_, spec)| spec.scale() > 0 || !spec.instances.is_empty());
    let running: Vec<_> = running.map(|(id, spec)| (spec_labels(id, spec), spec)).collect();
    let mut add = |name, help, read: fn(&SpecView) -> f64| {
        page.add(name, help, running.iter().map(|(labels, spec)| (labels, read(spec))));
    };
    add("conduct_service_desired_instances", "The desired scale.", |spec| spec.scale().into());
    add("conduct_service_missing_instances", "Desired instances that are not ready.", |spec| {
        missing_instances(spec) as f64
    });
    add("conduct_service_restarts_total", "Instances that replaced a failed one.", |spec| {
        spec.restarts as f64
    });
    add("conduct_service_crash_loop", "1 while a service repeatedly fails to start.", |spec| {
        spec.is_crash_loop.into()
    });

    let mut rollouts: SortedMap<String, f64> = SortedMap::new();
    for rollout in view.objects.rollouts() {
        let state = match rollout.finished {
            None => "active",
            Some(_) if rollout.has_succeeded() => "succeeded",
            Some(_) => "failed",
        };
        *rollouts
            .entry(labels(&[
                ("service", &view.display_name(&rollout.request.service)),
                ("state", state),
            ]))
            .or_default() += 1.0;
    }
    page.add("conduct_rollouts", "Active and past rollouts by state.", rollouts);
}

/// Writes the certificate metrics. Only the first voter has samples, as for the built-in alerts.
fn add_domains(page: &mut Page, app: &App, view: &View) {
    let alerts = if view.is_first_voter() { domain_alerts(app, view) } else { Vec::new() };
    let domains = |name: &'static str| {
        let matching = alerts.iter().filter(move |alert| alert.name == name);
        matching.map(|alert| (labels(&[("domain", &alert.domain)]), 1.0))
    };
    page.add(
        "conduct_domain_certificate_missing",
        "1 for each public domain without a trusted certificate.",
        domains("DomainWithoutCertificate"),
    );
    page.add(
        "conduct_domain_certificate_expiring",
        "1 for each domain whose certificate is overdue for renewal.",
        domains("DomainCertificateExpiring"),
    );
}

/// Writes the metrics of the instances to which this node's ingress has sent requests.
fn add_instance_requests(
    page: &mut Page,
    view: &View,
    totals: &SortedMap<String, conduct_api::InstanceRequests>,
) {
    let mut instances = Vec::new();
    for (id, spec) in &view.specs {
        for instance in spec.instances.keys() {
            if let Some(counts) = totals.get(&instance.to_string()) {
                let labels =
                    format!("{},instance_id=\"{}\"", spec_labels(id, spec), instance.short());
                let is_ejected = u8::from(spec.ejected.contains_key(instance));
                let seconds = counts.latency_micros as f64 / 1e6;
                instances.push((
                    labels,
                    [counts.requests as f64, counts.errors as f64, seconds, is_ejected.into()],
                ));
            }
        }
    }

    let metrics = [
        ("conduct_instance_requests_total", "Requests from this node's ingress."),
        ("conduct_instance_errors_total", "Requests that got a 5xx status or no response."),
        ("conduct_instance_latency_seconds_total", "Time until the responses began."),
        ("conduct_instance_ejected", "Whether an ingress avoids the instance."),
    ];
    for (index, (name, help)) in metrics.into_iter().enumerate() {
        page.add(name, help, instances.iter().map(|(labels, values)| (labels, values[index])));
    }
}

/// Writes the metrics of the instances on this node.
fn add_instances(
    page: &mut Page,
    view: &View,
    usage: &NodeUsage,
    disk_use: &SortedMap<InstanceId, u64>,
) {
    let usage: SortedMap<&str, &Usage> =
        usage.instances.iter().map(|entry| (&*entry.instance, &entry.usage)).collect();
    let mut states = SortedMap::<String, f64>::new();
    let mut instances = Vec::new();
    for (id, spec) in &view.specs {
        let base_labels = LazyCell::new(|| spec_labels(id, spec));
        for (instance, details) in
            spec.instances.iter().filter(|(_, details)| details.node == view.node)
        {
            *states
                .entry(format!("{},state=\"{}\"", *base_labels, state_name(&details.state)))
                .or_default() += 1.0;
            let labels = format!("{},instance_id=\"{}\"", *base_labels, instance.short());
            instances.push((
                labels,
                usage.get(&*instance.to_string()).copied(),
                disk_use.get(instance),
            ));
        }
    }

    page.add("conduct_service_instances", "Instances on this node by state.", states);
    let mut add = |name, help, read: fn(&Usage) -> Option<f64>| {
        page.add(
            name,
            help,
            instances.iter().filter_map(|(labels, usage, _)| Some((labels, read((*usage)?)?))),
        );
    };
    add("conduct_instance_cpu_seconds_total", "CPU time.", |usage| Some(usage.cpu_ms as f64 / 1e3));
    add("conduct_instance_memory_bytes", "Memory usage, excluding caches.", |usage| {
        Some(usage.memory_bytes as f64)
    });
    add("conduct_instance_memory_limit_bytes", "Memory limit.", |usage| {
        Some(usage.memory_limit_bytes? as f64)
    });
    add(
        "conduct_instance_network_bytes_total",
        "Bytes sent and received in the instance's network namespace.",
        |usage| Some(usage.network_bytes? as f64),
    );

    let disks = instances.iter().filter_map(|(labels, _, bytes)| Some((labels, *(*bytes)? as f64)));
    page.add(
        "conduct_instance_disk_bytes",
        "Disk space used by the instance, excluding volumes.",
        disks,
    );
}

/// Usage, replication and snapshot status of a volume on this node.
#[derive(Default)]
pub(crate) struct LocalVolume {
    pub(crate) name: String,
    pub(crate) used_bytes: Option<u64>,
    /// Free space in the volume, taking into account both its size limit and the free space on the
    /// underlying disk.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) is_full: bool,
    pub(crate) is_missing: bool,
    pub(crate) growth_problem: Option<String>,
    pub(crate) replica: Option<VolumeReplica>,
    /// Interval between snapshots, or `None` if the volume currently needs none.
    pub(crate) snapshot_interval: Option<TimeSpan>,
    pub(crate) lacks_restic: bool,
    pub(crate) exceeds_pause: bool,
    pub(crate) snapshot_failure: Option<String>,
    pub(crate) snapshot_age_seconds: Option<i64>,
}

pub(crate) fn local_volumes(app: &App, view: &View, usage: &NodeUsage) -> Vec<LocalVolume> {
    let volumes = view.volumes.iter().filter_map(|(id, volume)| {
        let current = volume.current().filter(|copy| copy.node == view.node)?;
        let name = id.to_string();
        let epoch = current.epoch.to_string();
        let measured =
            usage.volumes.iter().find(|entry| entry.volume == name && entry.epoch == epoch);
        let used_bytes = measured.map(|entry| entry.used_bytes);
        let size =
            volume.decided.as_ref().and_then(|decision| decision.size_bytes).unwrap_or(u64::MAX);
        let snapshot_interval = interval(view, id);
        Some(LocalVolume {
            name,
            used_bytes,
            free_bytes: used_bytes.map(|used| size.saturating_sub(used).min(usage.disk_free_bytes)),
            is_full: volume.is_full(),
            is_missing: !volume.copies.contains_key(&current),
            growth_problem: growth_problem(view, volume),
            replica: describe_replica(view, volume),
            snapshot_interval,
            lacks_restic: snapshot_interval
                .and(current_status(view, id))
                .is_some_and(|status| status.lacks_restic),
            exceeds_pause: snapshot_interval.is_some()
                && app.extension::<Snapshots>().exceeds_pause(id),
            snapshot_failure: current_status(view, id).and_then(|status| status.failure),
            snapshot_age_seconds: app.extension::<Snapshots>().age_seconds(id),
        })
    });
    volumes.collect()
}

fn add_volumes(page: &mut Page, volumes: &[LocalVolume]) {
    let mut add = |name, help, read: fn(&LocalVolume) -> Option<f64>| {
        let series =
            |volume: &LocalVolume| Some((labels(&[("volume", &volume.name)]), read(volume)?));
        page.add(name, help, volumes.iter().filter_map(series));
    };
    add("conduct_volume_used_bytes", "Used space in a volume.", |volume| {
        Some(volume.used_bytes? as f64)
    });
    add(
        "conduct_volume_free_bytes",
        "Free space in a volume, limited by the free space on its disk.",
        |volume| Some(volume.free_bytes? as f64),
    );
    add("conduct_volume_full", "1 while a volume is nearly full or cannot grow.", |volume| {
        Some((volume.is_full || volume.growth_problem.is_some()).into())
    });
    add("conduct_volume_missing", "1 while a volume is missing on its node.", |volume| {
        Some(volume.is_missing.into())
    });
    add(
        "conduct_volume_current_copies",
        "Number of up-to-date copies of a replicated volume.",
        |volume| {
            Some(if volume.replica.as_ref()?.status == ReplicaStatus::Current { 2.0 } else { 1.0 })
        },
    );
    add("conduct_volume_resync_ratio", "Progress of a replica's resync, from 0 to 1.", |volume| {
        Some(f64::from(volume.replica.as_ref()?.percent?) / 100.0)
    });
    add(
        "conduct_volume_replica_mismatch",
        "1 if the last comparison found a replica mismatch.",
        |volume| Some(volume.replica.as_ref()?.differs.into()),
    );
    add("conduct_snapshot_interval_seconds", "Interval between snapshots of a volume.", |volume| {
        Some(volume.snapshot_interval?.as_millis() as f64 / 1e3)
    });
    add(
        "conduct_snapshot_pause_exceeded",
        "1 while snapshots fail because they would pause the volume's services for too long.",
        |volume| volume.snapshot_interval.map(|_| volume.exceeds_pause.into()),
    );
    add(
        "conduct_snapshot_restic_missing",
        "1 while snapshots are skipped because restic is not installed on the volume's node.",
        |volume| volume.snapshot_interval.map(|_| volume.lacks_restic.into()),
    );
}

/// Returns one series per state, with the number of times that the state occurs in `found`. States
/// that do not occur count as 0.
fn count_states<'a>(
    states: &[&'a str],
    found: impl Iterator<Item = &'a str>,
) -> Vec<(String, f64)> {
    let mut counts: SortedMap<&str, f64> = states.iter().map(|state| (*state, 0.0)).collect();
    found.for_each(|state| *counts.entry(state).or_default() += 1.0);
    counts.into_iter().map(|(state, count)| (labels(&[("state", state)]), count)).collect()
}
