//! Nodes fetch and unpack the images of a release before its rollout begins. An old instance that has to
//! stop first is then away only for the start of the new one. The node of a mirror does the same for the
//! services that it may have to take over.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use axum::Json;
use axum::extract::{Path, Query};
use conduct_api::{UnpackQuery, Unpacking, paths};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::node::random_id;
use conduct_base::peer_access::{Need, is_same_service};
use conduct_base::peers::{PeerRequest, ask_nodes, reachable};
use conduct_base::route::Route;
use conduct_io::tasks::{lock, spawn_blocking, spawn_once};
use conduct_model::runtime::ComponentKind;
use conduct_model::{Blob, BundleId, SortedMap, VolumeId};
use conduct_net::Sender;
use conduct_node::{Command, Duty, Reply, View};
use conduct_volumes::disk::reserve_bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::transfers::Transfers;

/// A request waits so long for the end, and then says that the node is busy.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A result is kept for the requests that wait for other nodes.
const RESULT_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Until a node has the record of a release. Its layers add their time at the rate below.
const FETCH_TIME_MAX: Duration = Duration::from_secs(120);
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// How often the node of a mirror looks for new releases, and how often it tries one that has failed.
const MIRROR_INTERVAL: Duration = Duration::from_secs(5);
const MIRROR_RETRY_TIME: Duration = Duration::from_secs(600);

pub(super) fn routes() -> Vec<Route> {
    vec![Route::post(
        Role::Deploy,
        paths::BUNDLE_UNPACK,
        unpack,
        "Lets the nodes that run another release of the same service fetch and unpack the images of \
         this one. Repeat it until no node is busy.",
    )]
}

async fn unpack(
    app: App,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<UnpackQuery>,
) -> Result<Json<Unpacking>, ApiError> {
    let (view, bundle) = app.bundle(&caller, &name).await?;
    let (new, mut answer) = (&view.bundles[&bundle], Unpacking::default());
    let Some(descriptor) =
        new.descriptor.as_ref().filter(|it| it.kinds.contains(&ComponentKind::OciImage))
    else {
        return Ok(Json(answer));
    };
    let releases = view.bundles.values().filter(|it| is_same_service(it, new));
    let running: Vec<_> = releases.flat_map(|it| &it.assigned).collect();
    let may_move = !running.is_empty()
        && descriptor.volumes.is_empty()
        && (query.stops_first || !descriptor.can_overlap);
    // An agent gets only the images of its own services.
    let nodes = reachable(&view, |node, member| {
        running.contains(&node) || may_move && member.duty == Some(Duty::Both)
    });
    for (node, state) in ask_nodes(nodes, |node| app.call(node, Unpack { bundle })).await {
        match state {
            Ok(None) => answer.busy.push(host_of(&view, node)),
            Ok(Some(Err(why))) if running.contains(&&node) => {
                answer.failures.push(format!("{}: {why}", host_of(&view, node)));
            }
            // The rollout deals with a node that is lost.
            Ok(Some(_)) | Err(_) => {}
        }
    }
    Ok(Json(answer))
}

type Outcome = SetOnce<(Result<(), String>, Instant)>;

#[derive(Default)]
pub(super) struct Tasks(Mutex<SortedMap<BundleId, Arc<Outcome>>>);

#[derive(Serialize, Deserialize)]
pub struct Unpack {
    bundle: BundleId,
}

impl PeerRequest for Unpack {
    const NAME: &'static str = "unpackImages";
    /// `None` while the node is busy with it.
    type Response = Option<Result<(), String>>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let tasks = || lock(&app.part::<Tasks>().0);
        let start = || {
            let (app, outcome) = (app.clone(), Arc::new(Outcome::new()));
            let own = Arc::clone(&outcome);
            spawn_once("unpack-images", async move {
                let result =
                    fetch_and_unpack(app, self.bundle).await.map_err(|it| format!("{it:#}"));
                own.set((result, Instant::now())).expect("only this task sets it");
            });
            outcome
        };
        tasks().retain(|_, it| it.get().is_none_or(|(_, at)| at.elapsed() < RESULT_TIME));
        let outcome = Arc::clone(tasks().entry(self.bundle).or_insert_with(start));
        let result = timeout(WAIT_MAX, outcome.wait()).await.ok().map(|(result, _)| result.clone());
        if matches!(result, Some(Err(_))) {
            tasks().remove(&self.bundle);
        }
        Ok(result)
    }
}

pub(super) async fn unpack_for_mirrors(app: App) {
    // With the time of the next try, if it has failed.
    let mut tried: SortedMap<BundleId, Option<Instant>> = SortedMap::new();
    loop {
        conduct_io::tasks::next_tick(MIRROR_INTERVAL).await;
        let wanted = mirrored_here(&app.node.latest_view());
        tried.retain(|id, next| wanted.contains(id) && next.is_none_or(|it| it > Instant::now()));
        for bundle in wanted {
            if !tried.contains_key(&bundle) {
                let result = fetch_and_unpack(app.clone(), bundle).await;
                if let Err(error) = &result {
                    tracing::warn!(%bundle, "a takeover will have to wait for its image: {error:#}");
                }
                tried.insert(bundle, result.is_err().then(|| Instant::now() + MIRROR_RETRY_TIME));
            }
        }
    }
}

/// The running releases with images whose volumes have a mirror on this node.
fn mirrored_here(view: &View) -> Vec<BundleId> {
    // An agent gets only the images of its own services.
    if view.members.get(&view.node).is_none_or(|it| it.duty != Some(Duty::Both)) {
        return Vec::new();
    }
    let is_here = |id: VolumeId| {
        let copy = view.volumes.get(&id).and_then(|it| it.mirror()?.copy);
        copy.is_some_and(|it| it.node == view.node)
    };
    let running = view.bundles.iter().filter(|(_, it)| !it.assigned.is_empty());
    let wanted = running.filter_map(|(id, it)| {
        let it = it.descriptor.as_ref().filter(|it| it.kinds.contains(&ComponentKind::OciImage))?;
        let mut names = it.volumes.iter().map(|it| it.name.clone());
        names.any(|name| is_here(VolumeId { system: it.system.name.clone(), name })).then_some(*id)
    });
    wanted.collect()
}

async fn fetch_and_unpack(app: App, bundle: BundleId) -> anyhow::Result<()> {
    let mut views = app.node.views();
    let known = views.wait_for(|view| view.bundles.contains_key(&bundle));
    let view =
        timeout(FETCH_TIME_MAX, known).await.context("it does not know the release")??.clone();
    let descriptor =
        view.bundles[&bundle].descriptor.clone().context("it cannot read the release")?;
    let fetch = async || {
        let archives = app.part::<Transfers>().archives();
        let missing = descriptor.layers.iter().filter(|it| archives.path(it.digest).is_none());
        let bytes = Blob::total_bytes(missing);
        if bytes > 0
            && archives.free_bytes()?
                < bytes.saturating_add(reserve_bytes(&app.settings.state_dir)?)
        {
            bail!("the disk has no room for the image; conduct node df shows what takes it");
        }
        let began_at = Instant::now();
        while app.node.command(random_id(), Command::Fetch { bundle }).await? != Reply::Done {
            if began_at.elapsed()
                > FETCH_TIME_MAX + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN)
            {
                bail!("no node has sent it the layers in time");
            }
            sleep(POLL_INTERVAL).await;
        }
        let (runtime, admitted) = (app.runtime.clone(), Arc::clone(&descriptor));
        Ok(spawn_blocking(move || runtime.unpack_images(bundle, &admitted)).await?)
    };
    let Err(error) = fetch().await? else { return Ok(()) };
    // A damaged layer is gone now, and another node may have it.
    let archives = app.part::<Transfers>().archives();
    let is_gone = descriptor.layers.iter().any(|it| archives.path(it.digest).is_none());
    let has_source = view.bundles[&bundle].installations.iter().any(|it| *it != view.node);
    Ok(if is_gone && has_source { fetch().await? } else { Err(error) }?)
}
