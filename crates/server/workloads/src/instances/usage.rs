//! Current resource usage of nodes and instances, and its history over the last day.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use conduct_api::{NodeUsage, ReleaseTraffic, RolloutTraffic, Timestamp, Usage, UsagePoint, paths};
use conduct_base::app::{App, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::clock::wall;
use conduct_base::error::ApiError;
use conduct_base::history::{History, HistoryRequest, Period, SLOT_MILLIS, Sample, Slot, Subject};
use conduct_base::members;
use conduct_base::openapi::List;
use conduct_base::peers::{PeerRequest, query_nodes, reachable};
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::errors::with_causes;
use conduct_model::{NodeKey, SortedMap, SortedSet, SpecId, TimeSpan, Traffic, WallTime};
use conduct_net::Sender;
use conduct_node::View;
use conduct_storage::volumes::routes::allowed_id;
use conduct_traffic::ingress::metrics::{RequestCounts, RequestMetrics};
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

use crate::{projects, rollouts};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::USAGE,
            usage,
            "Lists the CPU time, memory usage and network traffic of nodes and their instances.",
        ),
        Route::get(
            Role::View,
            "/v2/specs/{spec}/usage",
            bundle_usage,
            "Returns the history of resource usage and request counts. \
             The values are totals for all releases of the spec's service.",
        ),
        Route::get(
            Role::View,
            "/v2/projects/{project}/usage",
            project_usage,
            "Returns the history of resource usage and request counts, \
             summed over all services of a project.",
        )
        .error(404, "The project does not exist"),
        Route::get(
            Role::View,
            "/v2/members/{member}/usage",
            node_usage,
            "Returns the history of a node's resource usage.",
        )
        .error(404, "No such member"),
        Route::get(
            Role::View,
            "/v2/rollouts/{rollout}/traffic",
            traffic,
            "Returns the request counts of the old and new release during a rollout. Only the \
             last hour is available.",
        )
        .error(404, "The rollout does not exist"),
    ]
}

async fn usage(app: App, client: Client) -> Result<List<NodeUsage>, ApiError> {
    let view = app.view().await?;
    let specs = view.specs.values().filter(|spec| client.can_see_spec(spec));
    let visible: SortedSet<String> =
        specs.flat_map(|spec| spec.instances.keys()).map(ToString::to_string).collect();

    let responses =
        query_nodes(reachable(&view, |_, _| true), |node| app.call(node, ReadUsage)).await;
    let nodes = view.members.keys().map(|node| {
        let response = responses.iter().find(|(peer, _)| peer == node);
        let mut usage =
            response.and_then(|(_, result)| result.as_ref().ok()).cloned().unwrap_or_default();
        usage.instances.retain(|entry| visible.contains(&entry.instance));
        usage.requests.retain(|instance, _| visible.contains(instance));
        usage.volumes.retain(|entry| allowed_id(&client, &entry.volume).is_ok());
        NodeUsage { host: host_of(&view, *node), ..usage }
    });
    Ok(List(nodes.collect()))
}

/// A snapshot of this node's usage and request counters.
struct Reading {
    usage: NodeUsage,
    requests: Vec<RequestCounts>,
}

/// Adds a resource usage sample to the history at the start of each sampling interval. Runs until
/// the daemon stops.
pub(crate) async fn record_usage(app: App) {
    let mut before = None;
    let mut is_saved = true;
    loop {
        match app.call(app.node_key, ReadUsage).await {
            Ok(usage) => {
                let requests = app.extension::<RequestMetrics>().request_counts();
                let after = Reading { usage, requests };
                if let Some(before) = &before {
                    let samples = samples_between(&app.node.latest_view(), before, &after);
                    app.extension::<History>().add_samples(wall(), samples);
                    let saved = save_history(&app).await;
                    if let (Err(error), true) = (&saved, is_saved) {
                        tracing::warn!("could not save the usage history: {error:#}");
                    }
                    is_saved = saved.is_ok();
                }
                before = Some(after);
            }
            Err(error) => {
                tracing::debug!(error = with_causes(&error), "could not read resource usage");
            }
        }

        tokio::time::sleep(Duration::from_millis(SLOT_MILLIS - wall().as_millis() % SLOT_MILLIS))
            .await;
    }
}

async fn save_history(app: &App) -> anyhow::Result<()> {
    let app = app.clone();
    Ok(spawn_blocking(move || app.extension::<History>().save()).await??)
}

fn samples_between(view: &View, before: &Reading, after: &Reading) -> Slot {
    let elapsed = after.usage.uptime_ms.saturating_sub(before.usage.uptime_ms).max(1);
    let used = |before: Option<&Usage>, after: &Usage| {
        let cpu_ms = after.cpu_ms.saturating_sub(before.map_or(0, |usage| usage.cpu_ms));
        let cpu_millis = cpu_ms.saturating_mul(1000) / elapsed;
        Sample { cpu_millis, memory_bytes: after.memory_bytes, ..Sample::default() }
    };

    let mut samples = Slot::new();
    if let Some(machine) = &after.usage.machine {
        samples.insert(Subject::Machine, used(before.usage.machine.as_ref(), machine));
    }

    let usages = [before, after].map(|reading| {
        let instances = reading.usage.instances.iter();
        instances.map(|entry| (entry.instance.as_str(), &entry.usage)).collect::<SortedMap<_, _>>()
    });
    let requests = [before, after].map(|reading| {
        let counts = reading.requests.iter();
        counts
            .map(|counter| (counter.digest.as_str(), (counter.requests, counter.errors)))
            .collect::<SortedMap<_, _>>()
    });

    for (id, spec) in &view.specs {
        let Some(descriptor) = spec.descriptor.as_deref() else { continue };
        let mut add =
            |sample: &Sample| samples.entry(Subject::service(descriptor)).or_default().add(sample);
        for (instance, _) in spec.instances.iter().filter(|(_, details)| details.node == view.node)
        {
            let instance = instance.to_string();
            let [before, after] =
                usages.each_ref().map(|by_instance| by_instance.get(instance.as_str()).copied());
            if let Some(after) = after {
                add(&used(before, after));
            }
        }

        let digest = id.short();
        let [before, after] = requests
            .each_ref()
            .map(|by_digest| by_digest.get(digest.as_str()).copied().unwrap_or_default());
        if after.0 > before.0 {
            let requests = after.0 - before.0;
            let errors = after.1.saturating_sub(before.1);
            add(&Sample {
                traffic: Traffic { requests, errors, ..Traffic::default() },
                ..Sample::default()
            });
        }
    }

    samples
}

/// Fetches the usage history from `nodes` and sums it per time slot. Unresponsive nodes are
/// omitted.
async fn read_history(
    app: &App,
    nodes: Vec<NodeKey>,
    request: HistoryRequest,
) -> SortedMap<WallTime, Sample> {
    let responses = query_nodes(nodes, |node| app.call(node, request.clone())).await;
    let mut sums: SortedMap<WallTime, Sample> = SortedMap::new();
    for (at, sample) in responses.iter().flat_map(|(_, response)| response).flatten() {
        sums.entry(*at).or_default().add(sample);
    }
    sums
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct UsageQuery {
    /// `hour` at 10-second intervals (default), or `day` at 5-minute intervals
    #[serde(default)]
    #[param(value_type = Option<String>)]
    period: Period,
}

async fn usage_points(
    app: &App,
    nodes: Vec<NodeKey>,
    subjects: Vec<Subject>,
    period: Period,
) -> List<UsagePoint> {
    /// How long after the start of a sampling interval all nodes can be assumed to have recorded
    /// their resource usage.
    const COMPLETE_MILLIS: u64 = 1_000;
    let sums =
        read_history(app, nodes, HistoryRequest { subjects, since: WallTime::default(), period })
            .await;
    let complete =
        sums.into_iter().filter(|(at, _)| at.as_millis() + COMPLETE_MILLIS <= wall().as_millis());
    let points = complete.map(|(at, Sample { cpu_millis, memory_bytes, traffic })| {
        let Traffic { requests, errors, .. } = traffic;
        UsagePoint { time: Timestamp(at), cpu_millis, memory_bytes, requests, errors }
    });
    List(points.collect())
}

async fn bundle_usage(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<UsageQuery>,
) -> Result<List<UsagePoint>, ApiError> {
    let (view, spec) = app.resolve_spec(&client, &name).await?;
    Ok(services_usage(&app, &view, &[spec], query.period).await)
}

async fn project_usage(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<UsageQuery>,
) -> Result<List<UsagePoint>, ApiError> {
    let view = app.view().await?;
    let services = view.services(&projects::routes::find(&view, &client, &name)?);
    Ok(services_usage(&app, &view, &Vec::from_iter(services.into_values()), query.period).await)
}

/// Returns the combined usage history of several services, each identified by any one of its
/// specs.
async fn services_usage(
    app: &App,
    view: &View,
    specs: &[SpecId],
    period: Period,
) -> List<UsagePoint> {
    let specs = || specs.iter().map(|id| &view.specs[id]);
    let mut nodes = reachable(view, |_, _| true);
    nodes.sort_by_key(|node| !specs().any(|spec| spec.assigned.contains(node)));
    let services = specs().filter_map(|spec| spec.descriptor.as_deref()).map(Subject::service);
    usage_points(app, nodes, services.collect(), period).await
}

async fn node_usage(
    app: App,
    Path(name): Path<String>,
    Query(query): Query<UsageQuery>,
) -> Result<List<UsagePoint>, ApiError> {
    let view = app.view().await?;
    let node = members::find(&view, &name)?;
    Ok(usage_points(
        &app,
        reachable(&view, |key, _| *key == node),
        vec![Subject::Machine],
        query.period,
    )
    .await)
}

async fn traffic(
    app: App,
    client: Client,
    Path(id): Path<String>,
) -> Result<Json<RolloutTraffic>, ApiError> {
    let view = app.view().await?;
    let rollout = rollouts::find(&view, &client, &id)?;
    let since = rollout.request.at;
    let until = rollout.finished.as_ref().map_or_else(wall, |end| end.at);

    let count = async |spec: Option<SpecId>| {
        let mut sum = Traffic::default();
        if let Some(spec) = spec {
            let subjects = vec![Subject::Spec(spec)];
            let nodes = reachable(&view, |_, _| true);
            let samples =
                read_history(&app, nodes, HistoryRequest { subjects, since, period: Period::Hour })
                    .await;
            samples.range(..=until).for_each(|(_, sample)| sum.add(&sample.traffic));
        }
        ReleaseTraffic {
            requests: sum.requests,
            errors: sum.errors,
            p99_ms: sum.p99().map(TimeSpan::as_millis),
        }
    };

    let (old, new) = tokio::join!(count(rollout.old_spec()), count(Some(rollout.new_spec())));
    Ok(Json(RolloutTraffic { old, new }))
}

pub async fn read_local_usage(app: &App) -> anyhow::Result<NodeUsage> {
    let runtime = app.runtime.clone();
    let usage = spawn_blocking(move || runtime.usage()).await??;
    Ok(NodeUsage { requests: app.extension::<RequestMetrics>().instance_requests(), ..usage })
}

/// Peer request for the current resource usage of a node and its instances.
#[derive(Serialize, Deserialize)]
pub struct ReadUsage;

impl PeerRequest for ReadUsage {
    const NAME: &'static str = "usage";
    type Response = NodeUsage;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        read_local_usage(app).await
    }
}
