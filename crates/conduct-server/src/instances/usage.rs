//! What nodes and their instances use, now and in the last hour.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use conduct_api::{NodeUsage, ReleaseTraffic, RolloutTraffic, Timestamp, UsagePoint, paths};
use conduct_model::{BundleId, NodeKey, Span, Traffic, Wall};
use conduct_net::Sender;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::base::app::{App, host_of};
use crate::base::caller::{Caller, Role};
use crate::base::clock::wall;
use crate::base::error::{ApiError, with_causes};
use crate::base::openapi::List;
use crate::base::peer_access::Need;
use crate::base::peers::{PeerRequest, ask_nodes, reachable};
use crate::base::route::Route;
use crate::instances::history::{History, HistoryRequest, SLOT_MILLIS, Sample};
use crate::nodes::members;
use crate::rollouts;
use crate::volumes::routes::allowed_id;

pub(crate) fn routes() -> Vec<Route> {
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
            "Lists what the instances of a bundle have used together, every 10 seconds of the last hour.",
        ),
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
    let visible: BTreeSet<String> =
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

/// Adds a sample to the history at the beginning of each slot, until the daemon stops.
pub(crate) async fn record_usage(app: App) {
    let (views, mut before) = (app.node.views(), None);
    loop {
        let view = views.borrow().clone();
        match app.call(view.node, ReadUsage).await {
            Ok(after) => {
                let bundles = view.bundles.iter().flat_map(|(id, bundle)| {
                    let own = bundle.instances.iter().filter(|(_, it)| it.node == view.node);
                    own.map(|(instance, _)| (instance.to_string(), *id))
                });
                if let Some(before) = &before {
                    app.part::<History>().add_usage(wall(), (before, &after), &bundles.collect());
                }
                before = Some(after);
            }
            Err(error) => tracing::debug!(error = with_causes(&error), "could not read the usage"),
        }
        tokio::time::sleep(Duration::from_millis(SLOT_MILLIS - wall().as_millis() % SLOT_MILLIS))
            .await;
    }
}

/// The sums of these nodes. Nodes that do not answer are missing in them.
async fn read_history(
    app: &App,
    nodes: Vec<NodeKey>,
    request: HistoryRequest,
) -> BTreeMap<Wall, Sample> {
    let answers = ask_nodes(nodes, |node| app.call(node, request)).await;
    let mut sums: BTreeMap<Wall, Sample> = BTreeMap::new();
    for (at, sample) in answers.iter().flat_map(|(_, answer)| answer).flatten() {
        sums.entry(*at).or_default().add(sample);
    }
    sums
}

async fn usage_points(
    app: &App,
    nodes: Vec<NodeKey>,
    bundle: Option<BundleId>,
) -> List<UsagePoint> {
    /// Until then, some nodes may not have their sample of a slot yet.
    const COMPLETE_MILLIS: u64 = 1_000;
    let sums = read_history(app, nodes, HistoryRequest { bundle, since: Wall::default() }).await;
    let complete =
        sums.into_iter().filter(|(at, _)| at.as_millis() + COMPLETE_MILLIS <= wall().as_millis());
    let points = complete.filter_map(|(at, sample)| {
        let (cpu_millis, memory_bytes) = sample.usage?;
        Some(UsagePoint { time: Timestamp(at), cpu_millis, memory_bytes })
    });
    List(points.collect())
}

async fn usage_of_bundle(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<List<UsagePoint>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    let mut nodes = reachable(&view, |_, _| true);
    nodes.sort_by_key(|node| !view.bundles[&bundle].assigned.contains(node));
    Ok(usage_points(&app, nodes, Some(bundle)).await)
}

async fn usage_of_node(app: App, Path(name): Path<String>) -> Result<List<UsagePoint>, ApiError> {
    let view = app.view().await?;
    let node = members::find(&view, &name)?;
    Ok(usage_points(&app, reachable(&view, |key, _| *key == node), None).await)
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
        if bundle.is_some() {
            let nodes = reachable(&view, |_, _| true);
            let samples = read_history(&app, nodes, HistoryRequest { bundle, since }).await;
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

pub(crate) async fn read_own_usage(app: &App) -> anyhow::Result<NodeUsage> {
    let runtime = app.runtime.clone();
    Ok(spawn_blocking(move || runtime.usage()).await??)
}

/// Asks a node what it and its instances use.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadUsage;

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
