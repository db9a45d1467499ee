//! Prefetches and unpacks a spec's images before its rollout begins. This keeps the download out of
//! the downtime when an old instance must stop before the new one starts.
//!
//! A node with a volume replica also prefetches the images of the services that may fail over to
//! it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use axum::Json;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use conduct_api::{LAYERS_MISSING, UnpackQuery, UnpackStatus, paths};
use conduct_base::app::{App, host_of};
use conduct_base::client::{Client, Role};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::peer_access::is_same_service;
use conduct_base::peers::{PeerRequest, query_nodes, reachable};
use conduct_base::route::Route;
use conduct_io::tasks::{lock, spawn_blocking, spawn_once};
use conduct_model::runtime::{ComponentKind, Descriptor};
use conduct_model::{Blob, Digest, SortedMap, SpecId, VolumeId};
use conduct_net::Sender;
use conduct_node::{Command, NodeType, Reply, View};
use conduct_volumes::disk::{require_preview_space, reserve_bytes};
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::transfers::Transfers;

/// How long a request waits for unpacking to finish before it reports the node as busy.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node caches the result of unpacking images. Clients poll until all nodes have
/// finished, so a node that finishes early is asked for its result repeatedly.
const RESULT_TTL: Duration = Duration::from_secs(30);
/// How long a deployment waits for a node to verify the layers of a service that does not run.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// A layer is verified when it is received, and not again for this long.
const NEW_LAYER_AGE_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Base timeout for receiving a spec's metadata and image layers. It is extended by the time that
/// the layers take to transfer at `BYTES_PER_SECOND_MIN`.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// How often a node with a volume replica checks for new specs whose images it should prefetch.
const PREFETCH_INTERVAL: Duration = Duration::from_secs(5);
const PREFETCH_RETRY_DELAY: Duration = Duration::from_secs(600);

pub(super) fn routes() -> Vec<Route> {
    vec![Route::post(
        Role::Deploy,
        paths::SPEC_UNPACK,
        unpack,
        "Prepares for a rollout by downloading and unpacking the new release's images in advance. \
         This happens on the nodes that currently run the service. To wait for them to finish, \
         repeat the request until the `busy` list in the response is empty.",
    )
    .error(409, "No node has an intact copy of the image, so the client must load it again")]
}

async fn unpack(
    app: App,
    client: Client,
    Path(name): Path<String>,
    Query(query): Query<UnpackQuery>,
) -> Result<Json<UnpackStatus>, ApiError> {
    let (view, spec_id) = app.resolve_spec(&client, &name).await?;
    let new = &view.specs[&spec_id];
    let mut response = UnpackStatus::default();
    let Some(descriptor) = new
        .descriptor
        .as_ref()
        .filter(|descriptor| descriptor.kinds.contains(&ComponentKind::OciImage))
    else {
        return Ok(Json(response));
    };

    let specs = view.specs.values().filter(|spec| is_same_service(spec, new));
    let running: Vec<_> = specs.flat_map(|spec| &spec.assigned).collect();
    if running.is_empty() {
        let is_intact = has_intact_copy(&app, &view, spec_id).await;
        return if is_intact { Ok(Json(response)) } else { Err(image_lost(descriptor)) };
    }

    let may_move = descriptor.volumes.local.is_empty()
        && (query.stops_first || !descriptor.lifecycle.can_overlap);
    // An agent may only fetch the images of its own services.
    let nodes = reachable(&view, |node, member| {
        running.contains(&node) || may_move && member.node_type == Some(NodeType::Both)
    });

    for (node, state) in query_nodes(nodes, |node| app.call(node, Unpack { spec: spec_id })).await {
        match state {
            Ok(None) => response.busy.push(host_of(&view, node)),
            Ok(Some(Err(reason))) if running.contains(&&node) => {
                response.failures.push(format!("{}: {reason}", host_of(&view, node)));
            }
            // The rollout handles unreachable nodes.
            Ok(Some(_)) | Err(_) => {}
        }
    }

    // The busy nodes keep waiting for the layers, and continue once the client has provided them.
    if !response.busy.is_empty() && new.installations.is_empty() {
        return Err(image_lost(descriptor));
    }
    Ok(Json(response))
}

fn image_lost(descriptor: &Descriptor) -> ApiError {
    let text = format!(
        "no node has an intact copy of the image of {}\ndeploy it again to upload the image",
        descriptor.display_name()
    );
    ApiError::new(StatusCode::CONFLICT, LAYERS_MISSING, text)
}

/// Checks the stored images of a service that does not run, one node at a time. They cannot be
/// unpacked in advance, because the service's nodes are not chosen yet. A node that does not respond
/// in time is assumed to have an intact copy.
async fn has_intact_copy(app: &App, view: &View, spec: SpecId) -> bool {
    let core_holders = |view: &View| {
        let nodes = view.specs.get(&spec).into_iter().flat_map(|spec| &spec.installations);
        Vec::from_iter(nodes.copied().filter(|node| !view.is_agent(*node)))
    };
    let holders = core_holders(view);
    for node in &holders {
        let response = timeout(VERIFY_TIMEOUT, app.call(*node, VerifyLayers { spec })).await;
        if !matches!(response, Ok(Ok(false))) {
            return true;
        }
    }

    // The client uploads only what this node lists as lost. A new spec has no holders yet.
    let mut views = app.node.views();
    let is_lost = |view: &Arc<View>| core_holders(view).is_empty();
    holders.is_empty() || timeout(LONG_POLL_TIMEOUT, views.wait_for(is_lost)).await.is_err()
}

/// Request to delete the corrupt layers of a spec. The response is whether all layers are intact.
#[derive(Serialize, Deserialize)]
pub struct VerifyLayers {
    spec: SpecId,
}

impl PeerRequest for VerifyLayers {
    const NAME: &'static str = "verifyLayers";
    type Response = bool;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<bool> {
        let view = app.node.latest_view();
        let descriptor = view.specs.get(&self.spec).and_then(|spec| spec.descriptor.as_ref());
        let descriptor = descriptor.context("the node cannot read the release")?;
        let archives = app.extension::<Transfers>().archives();
        let is_new = |digest: &Digest| {
            let age = || archives.path(*digest)?.metadata().ok()?.modified().ok()?.elapsed().ok();
            age().is_some_and(|age| age < NEW_LAYER_AGE_MAX)
        };
        let digests = descriptor.layers.iter().map(|layer| layer.digest);
        Ok(find_lost(app, digests.filter(|digest| !is_new(digest)).collect()).await?.is_empty())
    }
}

/// Returns the layers that are missing or corrupt, and deletes the corrupt ones.
async fn find_lost(app: &App, mut digests: Vec<Digest>) -> anyhow::Result<Vec<Digest>> {
    let transfers = Transfers::clone(app.extension::<Transfers>());
    let verify = move || {
        digests.retain(|digest| transfers.verified_path(*digest).is_none());
        digests
    };
    Ok(spawn_blocking(verify).await?)
}

/// Waits until the nodes that run a service have unpacked the images of its new spec.
pub async fn wait_until_unpacked(
    app: &App,
    client: &Client,
    spec: &str,
    stops_first: bool,
) -> Result<(), ApiError> {
    loop {
        let query = Query(UnpackQuery { stops_first });
        let status = unpack(app.clone(), client.clone(), Path(spec.to_owned()), query).await?;
        if let Some(failure) = status.failures.first() {
            return Err(ApiError::conflict(format!("could not unpack the image on {failure}")));
        }
        if status.busy.is_empty() {
            return Ok(());
        }
    }
}

type Outcome = SetOnce<(Result<(), String>, Instant)>;

#[derive(Default)]
pub(super) struct Tasks(Mutex<SortedMap<SpecId, Arc<Outcome>>>);

#[derive(Serialize, Deserialize)]
pub struct Unpack {
    spec: SpecId,
}

impl PeerRequest for Unpack {
    const NAME: &'static str = "unpackImages";
    /// Result of unpacking a spec's images, or `None` while unpacking is still in progress.
    type Response = Option<Result<(), String>>;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let tasks = || lock(&app.extension::<Tasks>().0);
        let start = || {
            let app = app.clone();
            let outcome = Arc::new(Outcome::new());
            let task_outcome = Arc::clone(&outcome);
            spawn_once("unpack-images", async move {
                let result =
                    fetch_and_unpack(app, self.spec).await.map_err(|error| format!("{error:#}"));
                task_outcome.set((result, Instant::now())).expect("only this task sets it");
            });
            outcome
        };

        tasks().retain(|_, outcome| outcome.get().is_none_or(|(_, at)| at.elapsed() < RESULT_TTL));
        let outcome = Arc::clone(tasks().entry(self.spec).or_insert_with(start));
        let result =
            timeout(LONG_POLL_TIMEOUT, outcome.wait()).await.ok().map(|(result, _)| result.clone());
        if matches!(result, Some(Err(_))) {
            tasks().remove(&self.spec);
        }
        Ok(result)
    }
}

pub(super) async fn prefetch_for_failover(app: App) {
    // Specs already attempted, with the retry time of those that failed.
    let mut tried: SortedMap<SpecId, Option<Instant>> = SortedMap::new();
    loop {
        conduct_io::tasks::next_tick(PREFETCH_INTERVAL).await;
        let wanted = specs_with_local_replica(&app.node.latest_view());
        tried.retain(|id, next| {
            wanted.contains(id) && next.is_none_or(|retry_at| retry_at > Instant::now())
        });
        for spec in wanted {
            if !tried.contains_key(&spec) {
                let result = fetch_and_unpack(app.clone(), spec).await;
                if let Err(error) = &result {
                    tracing::warn!(%spec, "could not prefetch an image, so a failover will have to wait for it: {error:#}");
                }
                tried.insert(spec, result.is_err().then(|| Instant::now() + PREFETCH_RETRY_DELAY));
            }
        }
    }
}

/// Returns the running specs that use containers and have a volume whose replica is on this node.
fn specs_with_local_replica(view: &View) -> Vec<SpecId> {
    // An agent may only fetch the images of its own services.
    if view.members.get(&view.node).is_none_or(|member| member.node_type != Some(NodeType::Both)) {
        return Vec::new();
    }

    let has_local_replica = |id: VolumeId| {
        let copy = view.volumes.get(&id).and_then(|volume| volume.replica()?.copy);
        copy.is_some_and(|copy| copy.node == view.node)
    };
    let running = view.specs.iter().filter(|(_, spec)| !spec.assigned.is_empty());
    let wanted = running.filter_map(|(id, spec)| {
        let descriptor = spec
            .descriptor
            .as_ref()
            .filter(|descriptor| descriptor.kinds.contains(&ComponentKind::OciImage))?;
        let mut names = descriptor.volumes.local.iter().map(|volume| volume.name.clone());
        names
            .any(|name| {
                has_local_replica(VolumeId { project: descriptor.project.name.clone(), name })
            })
            .then_some(*id)
    });
    wanted.collect()
}

async fn fetch_and_unpack(app: App, spec: SpecId) -> anyhow::Result<()> {
    let mut views = app.node.views();
    let known = views.wait_for(|view| view.specs.contains_key(&spec));
    let view = timeout(FETCH_TIMEOUT, known)
        .await
        .with_context(|| format!("the node has not received the release after {FETCH_TIMEOUT:?}"))??
        .clone();
    let descriptor =
        view.specs[&spec].descriptor.clone().context("the node cannot read the release")?;

    let fetch = async |lost: Vec<Digest>| {
        let archives = app.extension::<Transfers>().archives();
        let missing =
            descriptor.layers.iter().filter(|layer| archives.path(layer.digest).is_none());
        let bytes = Blob::total_bytes(missing);
        if bytes > 0
            && archives.free_bytes()?
                < bytes.saturating_add(reserve_bytes(&app.settings.state_dir)?)
        {
            bail!("not enough free disk space for the image; conduct node df shows the disk usage");
        }

        if conduct_model::previews::is_preview(descriptor.project.name.as_str()) {
            require_preview_space(&app.settings.state_dir, bytes)?;
        }

        let started_at = Instant::now();
        // The state machine learns of `lost` layers asynchronously.
        while app.node.command(random_id(), Command::Fetch { spec }).await? != Reply::Done
            || lost.iter().any(|digest| archives.path(*digest).is_none())
        {
            if started_at.elapsed()
                > FETCH_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
            {
                let seconds = started_at.elapsed().as_secs();
                bail!("timed out fetching the layers from other nodes after {seconds} s");
            }
            sleep(POLL_INTERVAL).await;
        }

        let runtime = app.runtime.clone();
        let admitted = Arc::clone(&descriptor);
        Ok(spawn_blocking(move || runtime.unpack_images(spec, &admitted)).await?)
    };

    let Err(error) = fetch(Vec::new()).await? else { return Ok(()) };
    // Retry once another node or the client has replaced the corrupt layers.
    let lost =
        find_lost(&app, descriptor.layers.iter().map(|layer| layer.digest).collect()).await?;
    Ok(if lost.is_empty() { Err(error) } else { fetch(lost).await? }?)
}
