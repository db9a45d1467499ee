//! What nodes and their instances use, now and in the last hour.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use conduct_api::{NodeUsage, ReleaseTraffic, RolloutTraffic, Timestamp, Usage, UsagePoint, paths};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::clock::wall;
use conduct_base::error::{ApiError, with_causes};
use conduct_base::history::{History, HistoryRequest, SLOT_MILLIS, Sample, Slot, Subject};
use conduct_base::members;
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable};
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{BundleId, NodeKey, SortedMap, SortedSet, Span, Traffic, Wall};
use conduct_net::Sender;
use conduct_node::View;
use conduct_storage::volumes::routes::allowed_id;
use conduct_traffic::ingress::metrics::{RequestCounts, RequestMetrics};
use serde::{Deserialize, Serialize};

use crate::{projects, rollouts};

pub fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::View,
            paths::USAGE,
            usage,
            "Lists the processor time, memory and network traffic of nodes and their instances.",
        ),
        Route::get(
            Role::View,
            "/v2/bundles/{bundle}/usage",
            usage_of_bundle,
            "Lists the use and the requests of all releases with the name of a bundle together, every 10 \
             seconds of the last hour.",
        ),
        Route::get(
            Role::View,
            "/v2/projects/{project}/usage",
            usage_of_project,
            "Lists the use and the requests of all services of a project together, every 10 seconds of \
             the last hour.",
        )
        .error(404, "There is no such project"),
        Route::get(
            Role::View,
            "/v2/members/{member}/usage",
            usage_of_node,
            "Lists what a machine has used, every 10 seconds of the last hour.",
        )
        .error(404, "No such member"),
        Route::get(
            Role::View,
            "/v2/rollouts/{rollout}/traffic",
            traffic,
            "Counts the requests to both releases during a rollout of the last hour.",
        )
        .error(404, "There is no such rollout"),
    ]
}

async fn usage(app: App, caller: Caller) -> Result<List<NodeUsage>, ApiError> {
    let view = app.view().await?;
    let bundles = view.bundles.values().filter(|bundle| caller.sees_bundle(bundle));
    let visible: SortedSet<String> =
        bundles.flat_map(|bundle| bundle.instances.keys()).map(ToString::to_string).collect();
    let answers = ask_nodes(reachable(&view, |_, _| true), |node| app.call(node, ReadUsage)).await;
    let nodes = view.members.keys().map(|node| {
        let answer = answers.iter().find(|(asked, _)| asked == node);
        let mut usage = answer.and_then(|(_, it)| it.as_ref().ok()).cloned().unwrap_or_default();
        usage.instances.retain(|it| visible.contains(&it.instance));
        usage.volumes.retain(|it| allowed_id(&caller, &it.volume).is_ok());
        NodeUsage { host: host_of(&view, *node), ..usage }
    });
    Ok(List(nodes.collect()))
}

/// The counters of this node at one time.
struct Reading {
    usage: NodeUsage,
    requests: Vec<RequestCounts>,
}

/// Adds a sample to the history at the beginning of each slot, until the daemon stops.
pub(crate) async fn record_usage(app: App) {
    let (mut before, mut is_saved) = (None, true);
    loop {
        match app.call(app.own, ReadUsage).await {
            Ok(usage) => {
                let requests = app.part::<RequestMetrics>().request_counts();
                let after = Reading { usage, requests };
                if let Some(before) = &before {
                    let samples = samples_between(&app.node.latest_view(), before, &after);
                    app.part::<History>().add_samples(wall(), samples);
                    let saved = save_history(&app).await;
                    if let (Err(error), true) = (&saved, is_saved) {
                        tracing::warn!("could not store the curves of the console: {error:#}");
                    }
                    is_saved = saved.is_ok();
                }
                before = Some(after);
            }
            Err(error) => tracing::debug!(error = with_causes(&error), "could not read the usage"),
        }
        tokio::time::sleep(Duration::from_millis(SLOT_MILLIS - wall().as_millis() % SLOT_MILLIS))
            .await;
    }
}

async fn save_history(app: &App) -> anyhow::Result<()> {
    let app = app.clone();
    Ok(spawn_blocking(move || app.part::<History>().save()).await??)
}

fn samples_between(view: &View, before: &Reading, after: &Reading) -> Slot {
    let elapsed = after.usage.uptime_ms.saturating_sub(before.usage.uptime_ms).max(1);
    let used = |before: Option<&Usage>, after: &Usage| {
        let cpu_ms = after.cpu_ms.saturating_sub(before.map_or(0, |it| it.cpu_ms));
        let cpu_millis = cpu_ms.saturating_mul(1000) / elapsed;
        Sample { cpu_millis, memory_bytes: after.memory_bytes, ..Sample::default() }
    };
    let mut samples = Slot::new();
    if let Some(machine) = &after.usage.machine {
        samples.insert(Subject::Machine, used(before.usage.machine.as_ref(), machine));
    }
    let usages = [before, after].map(|reading| {
        let instances = reading.usage.instances.iter();
        instances.map(|it| (it.instance.as_str(), &it.usage)).collect::<SortedMap<_, _>>()
    });
    let requests = [before, after].map(|reading| {
        let counts = reading.requests.iter();
        counts.map(|it| (it.digest.as_str(), (it.requests, it.errors))).collect::<SortedMap<_, _>>()
    });
    for (id, bundle) in &view.bundles {
        let Some(release) = bundle.descriptor.as_deref() else { continue };
        let mut add = |it: &Sample| samples.entry(Subject::service(release)).or_default().add(it);
        for (instance, _) in bundle.instances.iter().filter(|(_, it)| it.node == view.node) {
            let instance = instance.to_string();
            let [before, after] = usages.each_ref().map(|it| it.get(instance.as_str()).copied());
            if let Some(after) = after {
                add(&used(before, after));
            }
        }
        let digest = id.short();
        let [before, after] =
            requests.each_ref().map(|it| it.get(digest.as_str()).copied().unwrap_or_default());
        if after.0 > before.0 {
            let (requests, errors) = (after.0 - before.0, after.1.saturating_sub(before.1));
            add(&Sample {
                traffic: Traffic { requests, errors, ..Traffic::default() },
                ..Sample::default()
            });
        }
    }
    samples
}

/// The sums of these nodes. Nodes that do not answer are missing in them.
async fn read_history(
    app: &App,
    nodes: Vec<NodeKey>,
    request: HistoryRequest,
) -> SortedMap<Wall, Sample> {
    let answers = ask_nodes(nodes, |node| app.call(node, request.clone())).await;
    let mut sums: SortedMap<Wall, Sample> = SortedMap::new();
    for (at, sample) in answers.iter().flat_map(|(_, answer)| answer).flatten() {
        sums.entry(*at).or_default().add(sample);
    }
    sums
}

async fn usage_points(app: &App, nodes: Vec<NodeKey>, subjects: Vec<Subject>) -> List<UsagePoint> {
    /// Until then, some nodes may not have their sample of a slot yet.
    const COMPLETE_MILLIS: u64 = 1_000;
    let sums = read_history(app, nodes, HistoryRequest { subjects, since: Wall::default() }).await;
    let complete =
        sums.into_iter().filter(|(at, _)| at.as_millis() + COMPLETE_MILLIS <= wall().as_millis());
    let points = complete.map(|(at, Sample { cpu_millis, memory_bytes, traffic })| {
        let Traffic { requests, errors, .. } = traffic;
        UsagePoint { time: Timestamp(at), cpu_millis, memory_bytes, requests, errors }
    });
    List(points.collect())
}

async fn usage_of_bundle(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<List<UsagePoint>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    Ok(usage_of_services(&app, &view, &[bundle]).await)
}

async fn usage_of_project(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<List<UsagePoint>, ApiError> {
    let view = app.view().await?;
    let services = view.services(&projects::routes::find(&view, &caller, &name)?);
    Ok(usage_of_services(&app, &view, &Vec::from_iter(services.into_values())).await)
}

/// `releases` has one release of each service.
async fn usage_of_services(app: &App, view: &View, releases: &[BundleId]) -> List<UsagePoint> {
    let releases = || releases.iter().map(|it| &view.bundles[it]);
    let mut nodes = reachable(view, |_, _| true);
    nodes.sort_by_key(|node| !releases().any(|it| it.assigned.contains(node)));
    let services = releases().filter_map(|it| it.descriptor.as_deref()).map(Subject::service);
    usage_points(app, nodes, services.collect()).await
}

async fn usage_of_node(app: App, Path(name): Path<String>) -> Result<List<UsagePoint>, ApiError> {
    let view = app.view().await?;
    let node = members::find(&view, &name)?;
    Ok(usage_points(&app, reachable(&view, |key, _| *key == node), vec![Subject::Machine]).await)
}

async fn traffic(
    app: App,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<RolloutTraffic>, ApiError> {
    let view = app.view().await?;
    let rollout = rollouts::find(&view, &caller, &id)?;
    let (since, until) = (rollout.request.at, rollout.ended.as_ref().map_or_else(wall, |it| it.at));
    let count = async |bundle: Option<BundleId>| {
        let mut sum = Traffic::default();
        if let Some(bundle) = bundle {
            let subjects = vec![Subject::Release(bundle)];
            let nodes = reachable(&view, |_, _| true);
            let samples = read_history(&app, nodes, HistoryRequest { subjects, since }).await;
            samples.range(..=until).for_each(|(_, it)| sum.add(&it.traffic));
        }
        ReleaseTraffic {
            requests: sum.requests,
            errors: sum.errors,
            p99_ms: sum.p99().map(Span::as_millis),
        }
    };
    let (old, new) = tokio::join!(count(rollout.replaced()), count(Some(rollout.release())));
    Ok(Json(RolloutTraffic { old, new }))
}

pub async fn read_own_usage(app: &App) -> anyhow::Result<NodeUsage> {
    let runtime = app.runtime.clone();
    Ok(spawn_blocking(move || runtime.usage()).await??)
}

/// Asks a node what it and its instances use.
#[derive(Serialize, Deserialize)]
pub struct ReadUsage;

impl PeerRequest for ReadUsage {
    const NAME: &'static str = "usage";
    type Response = NodeUsage;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        read_own_usage(app).await
    }
}
