//! Health and metrics of this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use conduct_api::paths;
use conduct_node::{BundleView, Decision, Event, EventKind, InstanceState, View};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::access::{ANYONE, Caller, Role};
use crate::app::{App, Shared, UPLOADS_MAX};
use crate::bundles::state_name;
use crate::error::ApiError;
use crate::members::verdict_name;
use crate::route::Route;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(crate) fn routes() -> Vec<Route> {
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
        .text(OPEN_METRICS),
    ]
}

async fn healthz(State(app): State<App>) -> Result<&'static str, ApiError> {
    // A node answers within microseconds.
    let answer = tokio::time::timeout(Duration::from_secs(2), app.view()).await;
    let text = "the node does not answer in time";
    answer.map_err(|_| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", text))??;
    Ok("ok\n")
}

async fn readyz(State(app): State<App>) -> Result<&'static str, ApiError> {
    let view = app.view().await?;
    app.check_quorum(&view)?;
    if view.members.get(&view.node).is_some_and(|it| it.adopting) {
        let text = "the node has just started and does not know its instances yet";
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "starting", text));
    }
    Ok("ok\n")
}

async fn metrics(
    State(app): State<App>,
    Extension(metrics): Extension<Arc<Metrics>>,
    Extension(caller): Extension<Caller>,
) -> Result<Response, ApiError> {
    caller.check_sees_all()?;
    let view = app.view().await?;
    let text = metrics.text(&app, &view).map_err(ApiError::internal)?;
    Ok(([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response())
}

/// Measures how long the answer to each request takes.
pub(crate) async fn measure(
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

type ReadGauge = fn(&Shared, &View) -> usize;

/// Numbers that are read from the node when somebody asks for them.
const GAUGES: [(&str, &str, ReadGauge); 9] = [
    ("bundles", "Loaded bundles", |_, view| view.bundles.len()),
    ("missing_instances", "Requested instances that do not run", |_, view| {
        view.bundles.values().map(missing_instances).sum()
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
    ("uploads", "Running uploads", |app, _| UPLOADS_MAX - app.upload_slots.available_permits()),
];

fn missing_instances(bundle: &BundleView) -> usize {
    let running = bundle.instances.values();
    let running = running.filter(|it| it.state == InstanceState::Ready).count();
    bundle.desired.map_or(0, |desired| desired.scale as usize).saturating_sub(running)
}

/// The number of copies of each bundle.
fn copies(view: &View) -> impl Iterator<Item = usize> {
    view.bundles.values().map(|bundle| bundle.installations.len())
}

/// Seconds. Requests that take longer wait for a quorum or a body.
const LATENCY_BUCKETS: [f64; 10] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.1, 0.5, 2.0, 10.0];
/// Seconds.
const START_BUCKETS: [f64; 9] = [0.1, 0.25, 0.5, 1.0, 2.0, 5.0, 15.0, 60.0, 600.0];

pub(crate) struct Metrics {
    registry: Registry,
    answers: Family<ByStatus, Counter>,
    latency: Family<ByRoute, Histogram, fn() -> Histogram>,
    events: Family<ByKind, Counter>,
    starts: Histogram,
    members: Family<ByState, Gauge>,
    instances: Family<ByState, Gauge>,
    gauges: [Gauge; GAUGES.len()],
}

impl Metrics {
    /// `registry` has the metrics of the rest of the daemon.
    pub(crate) fn new(mut registry: Registry) -> Metrics {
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
        Metrics { registry, answers, latency, events, starts, members, instances, gauges }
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
        if let EventKind::Scheduling(Decision::Started { took }) = &event.kind {
            self.starts.observe(took.as_millis() as f64 / 1000.0);
        }
    }

    fn text(&self, app: &Shared, view: &View) -> Result<String, std::fmt::Error> {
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
        prometheus_client::encoding::text::encode(&mut text, &self.registry)?;
        Ok(text)
    }
}

/// Counts how often each state was found. States that were not found are 0.
fn set_states<'a>(
    family: &Family<ByState, Gauge>,
    states: &[&'a str],
    found: impl Iterator<Item = &'a str>,
) {
    let mut counts: BTreeMap<&str, i64> = states.iter().map(|state| (*state, 0)).collect();
    found.for_each(|state| *counts.entry(state).or_default() += 1);
    for (state, count) in counts {
        let state = state.to_owned();
        family.get_or_create(&ByState { state }).set(count);
    }
}
