//! Brings the layers of an image to this node without its client: from other nodes, or from a registry.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use conduct_api::{
    ClusterImages, ImagePart, ImagePartRequest, ImageSource, LayersProgress, LayersRequest, paths,
};
use conduct_base::app::App;
use conduct_base::caller::{Caller, Role};
use conduct_base::error::{ApiError, with_causes};
use conduct_base::route::{JSON_LINES, Route, read_json};
use conduct_client::registry::MANIFEST_BYTES_MAX;
use conduct_model::{Blob, Digest, NodeKey, SortedSet};
use conduct_node::{Duty, Status};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use crate::images::pull::Pull;
use crate::images::rights::{Rights, visible_images};
use crate::images::staged::{Part, Staged};

/// Layers at a time, as with Docker.
const FETCHES_MAX: usize = 3;
/// A transfer that breaks off goes on, while each try brings something.
const TRIES_MAX: usize = 8;
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
const BODY_BYTES_MAX: usize = 256 << 10;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            Role::Deploy,
            paths::IMAGES,
            describe,
            "Lists the platforms of the nodes, and the images that were pushed to them.",
        ),
        Route::post(
            Role::Deploy,
            paths::IMAGE_PART,
            read_part,
            "Returns a manifest or a configuration of an image that was pushed to a node, or reads it \
             from its registry.",
        )
        .text("application/json")
        .error(404, "There is no such image")
        .error(424, "The registry does not answer, or refuses the login"),
        Route::post(
            Role::Deploy,
            paths::LAYERS,
            gather,
            "Brings layers to this node, from other nodes or from a registry. The last line says which \
             the client has to push. A bundle with them can then be loaded through this node, for a day.",
        )
        .upload()
        .raw_body::<LayersRequest>("application/json")
        .json_lines::<LayersProgress>(),
    ]
}

async fn describe(app: App, caller: Caller) -> Result<Json<ClusterImages>, ApiError> {
    let view = app.view().await?;
    let members =
        view.members.values().filter(|it| it.status != Status::Left && !it.platform.is_empty());
    let runners = members.filter(|it| it.duty.is_some_and(Duty::runs_instances));
    let platforms: SortedSet<String> = runners.map(|it| it.platform.clone()).collect();
    let pushed = visible_images(&view, &caller).map(|(name, _)| name.to_owned()).collect();
    Ok(Json(ClusterImages { platforms: platforms.into_iter().collect(), pushed }))
}

async fn read_part(
    app: App,
    caller: Caller,
    Json(ImagePartRequest { source, part }): Json<ImagePartRequest>,
) -> Result<Response, ApiError> {
    let view = app.view().await?;
    let name = source.image.split('@').next().unwrap_or_default();
    let pushed = visible_images(&view, &caller).find(|(own, _)| *own == name);
    let mut text = Vec::new();
    if let Some((_, image)) = pushed {
        let wanted = part.digest().unwrap_or(image.top.digest);
        let blob = image.texts.iter().chain([&image.top]).find(|it| it.digest == wanted);
        let blob = *blob.ok_or_else(|| ApiError::not_found("the image has no such part"))?;
        let path = bring(&app, &Rights::of(&view, &caller), blob).await?;
        text = tokio::fs::read(path).await.map_err(ApiError::internal)?;
    } else {
        let mut pull = Pull::begin(&app, &caller, &source, part, 0).await?;
        while let Some(piece) = pull.next().await? {
            text.extend(piece);
            if text.len() as u64 > MANIFEST_BYTES_MAX {
                return Err(ApiError::too_large(MANIFEST_BYTES_MAX));
            }
        }
        // The caller must not read other things that only this node reaches.
        let is_manifest = |it: serde_json::Value| it["schemaVersion"].is_number();
        if !part.digest().map_or(serde_json::from_slice(&text).is_ok_and(is_manifest), |it| {
            it == Digest::of(&text)
        }) {
            return Err(ApiError::not_found("the registry has sent something else"));
        }
    }
    Ok(([(header::CONTENT_TYPE, "application/json")], text).into_response())
}

/// The file of a blob that the caller sees. It is copied from another node if need be.
pub(super) async fn bring(
    app: &App,
    rights: &Rights,
    blob: Blob,
) -> Result<std::path::PathBuf, ApiError> {
    Gathering { app, rights, registry: None, done_bytes: &AtomicU64::new(0) }.fetch(blob).await?;
    let found = app.part::<Staged>().find(rights, blob.digest).map(|(path, _)| path);
    found.ok_or_else(|| ApiError::conflict("no node that answers has the image: push it again"))
}

async fn gather(app: App, caller: Caller, body: Body) -> Result<Response, ApiError> {
    let LayersRequest { layers, source } = read_json(body, BODY_BYTES_MAX).await?;
    if layers.len() > Blob::LAYERS_MAX {
        return Err(ApiError::malformed(format!(
            "a bundle has at most {} layers",
            Blob::LAYERS_MAX
        )));
    }
    let view = app.view().await?;
    app.check_quorum(&view)?;
    let (rights, staged) = (Rights::of(&view, &caller), Arc::clone(app.part::<Staged>()));
    let mut wanted: SortedSet<Blob> = layers.into_iter().collect();
    wanted.retain(|it| !staged.has(&rights, *it));
    let can_come = |it: &&Blob| source.is_some() || rights.visible.contains_key(&it.digest);
    let (total_bytes, done) =
        (Blob::total_bytes(wanted.iter().filter(can_come)), Arc::new(AtomicU64::new(0)));
    let done_bytes = Arc::clone(&done);
    let work = async move {
        let registry = source.as_ref().map(|it| (&caller, it));
        let gathering = Gathering { app: &app, rights: &rights, registry, done_bytes: &done_bytes };
        let fetches = stream::iter(wanted.clone()).map(Ok);
        let fetched = fetches.try_for_each_concurrent(FETCHES_MAX, |it| gathering.fetch(it)).await;
        let missing = wanted.iter().filter(|it| !staged.has(&rights, **it)).map(|it| it.digest);
        (Some(missing.collect()), fetched.err().map(|it| it.text))
    };
    // The work ends with the request. What has come stays for the next one.
    let lines = stream::unfold(Some(work.boxed()), move |work| {
        let done = Arc::clone(&done);
        async move {
            let mut work = work?;
            let (missing, problem) = timeout(REPORT_INTERVAL, &mut work).await.unwrap_or_default();
            let (done_bytes, rest) =
                (done.load(Ordering::Relaxed), missing.is_none().then_some(work));
            let line =
                serde_json::json!(LayersProgress { total_bytes, done_bytes, missing, problem });
            Some((Ok::<_, Infallible>(format!("{line}\n")), rest))
        }
    });
    Ok(([(header::CONTENT_TYPE, JSON_LINES)], Body::from_stream(lines)).into_response())
}

struct Gathering<'a> {
    app: &'a App,
    rights: &'a Rights,
    registry: Option<(&'a Caller, &'a ImageSource)>,
    done_bytes: &'a AtomicU64,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    Node(NodeKey),
    Registry(&'a Caller, &'a ImageSource),
}

impl Gathering<'_> {
    /// Only the failure of the registry is an error: the client can try that by itself.
    async fn fetch(&self, blob: Blob) -> Result<(), ApiError> {
        let view = self.app.node.latest_view();
        let nodes = self.rights.visible.get(&blob.digest).into_iter().flatten();
        let is_alive =
            |it: &&NodeKey| view.members.get(it).is_some_and(|it| it.status == Status::Alive);
        for node in nodes.filter(|it| **it != view.node).filter(is_alive) {
            match self.fetch_from(Source::Node(*node), blob).await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    tracing::info!(peer = %node.short(), why = error.text, "layer not copied");
                }
            }
        }
        match self.registry {
            Some((caller, source)) => self.fetch_from(Source::Registry(caller, source), blob).await,
            None => Ok(()),
        }
    }

    async fn fetch_from(&self, source: Source<'_>, blob: Blob) -> Result<(), ApiError> {
        let (staged, name) = (self.app.part::<Staged>(), blob.digest.to_string());
        let (mut counted, mut tries) = (0, 0);
        loop {
            let part = staged.open(self.rights, &name).await?;
            // Another request may have brought it meanwhile.
            if staged.has(self.rights, blob) {
                return Ok(());
            }
            let before = part.length_bytes();
            let mut count = |bytes: u64| {
                self.done_bytes.fetch_add(bytes.saturating_sub(counted), Ordering::Relaxed);
                counted = bytes.max(counted);
            };
            count(before);
            let Err(error) = self.transfer(source, blob, part, &mut count).await else {
                return Ok(());
            };
            tries += 1;
            // A wrong digest may be the fault of what had come before.
            let may_work = error.code == "pull-failed" && counted > before
                || error.code == "digest" && before > 0;
            if !may_work || tries == TRIES_MAX {
                return Err(error);
            }
        }
    }

    async fn transfer(
        &self,
        source: Source<'_>,
        blob: Blob,
        mut part: Part,
        count: &mut (impl FnMut(u64) + Send),
    ) -> Result<(), ApiError> {
        let mut length = part.length_bytes();
        if length < blob.bytes {
            let mut pieces = match source {
                Source::Node(node) => {
                    let failed = |error| ApiError::conflict(with_causes(&error));
                    let reader =
                        self.app.net.fetch(node, blob.digest, length).await.map_err(failed)?;
                    let next = move |mut it: conduct_net::ArchiveReader| async move {
                        Ok(it.next().await.map_err(failed)?.map(|piece| (piece, it)))
                    };
                    stream::try_unfold(reader, next).boxed()
                }
                Source::Registry(caller, source) => {
                    let pull =
                        Pull::begin(self.app, caller, source, ImagePart::Blob(blob.digest), length)
                            .await?;
                    let next = async |mut it: Pull| {
                        Ok::<_, ApiError>(it.next().await?.map(|piece| (piece, it)))
                    };
                    stream::try_unfold(pull, next).boxed()
                }
            };
            while length <= blob.bytes
                && let Some(piece) = pieces.try_next().await?
            {
                length += piece.len() as u64;
                part = part.write(piece).await?;
                count(length);
            }
        }
        part.finish(self.rights, blob.digest).await
    }
}
