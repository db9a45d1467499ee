//! Volumes that stand for folders. One is filled from a folder of the client when it is created. Another
//! has no files, and keeps a service on the node whose folder that writes to.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use conduct_api::{NodePaths, paths, quoted};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::host_access;
use conduct_base::openapi::List;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable, silent_nodes};
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{Blob, Digest};
use conduct_net::Sender;
use conduct_node::Duty;
use conduct_runtime::{LayerJob, Layers, has_named_device};
use conduct_volumes::ids::portable_ids;
use serde::{Deserialize, Serialize};

use crate::transfers::Transfers;

pub fn routes() -> Vec<Route> {
    vec![Route::post(
        Role::Deploy,
        paths::NODE_PATHS,
        find,
        "Takes a list of paths and of names of devices, and says for each node which it has. \
         Without the role admin, a scope must grant each path.",
    )]
}

async fn find(
    app: App,
    caller: Caller,
    Json(wanted): Json<Vec<String>>,
) -> Result<(HeaderMap, List<NodePaths>), ApiError> {
    if let Some(path) = wanted.iter().find(|path| !host_access::may_mount(&caller, path)) {
        let text = format!("{} is outside the scope of {}", quoted(path), caller.person.name);
        return Err(ApiError::new(StatusCode::FORBIDDEN, "scope", text));
    }
    let rejects_symlinks = caller.person.role < Role::Admin;
    let view = app.view().await?;
    let nodes = reachable(&view, |_, it| it.duty.is_some_and(Duty::runs_instances));
    let answers = ask_nodes(nodes, |node| {
        app.call(node, FindPaths { wanted: wanted.clone(), rejects_symlinks })
    })
    .await;
    let silent = silent_nodes(&view, &answers);
    let found = answers
        .into_iter()
        .filter_map(|(node, it)| Some(NodePaths { host: host_of(&view, node), present: it.ok()? }));
    Ok((silent, List(found.collect())))
}

#[derive(Serialize, Deserialize)]
pub struct FindPaths {
    wanted: Vec<String>,
    /// A symlink in a granted directory must not reveal what exists outside of it.
    #[serde(default)]
    rejects_symlinks: bool,
}

impl PeerRequest for FindPaths {
    const NAME: &'static str = "findPaths";
    type Response = Vec<String>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, _: &App, _: Sender) -> anyhow::Result<Vec<String>> {
        let rejects_symlinks = self.rejects_symlinks;
        let is_present = move |name: &String| match fs::read_dir(name) {
            _ if !name.starts_with('/') => has_named_device(name),
            _ if rejects_symlinks && Path::new(name).ancestors().any(Path::is_symlink) => false,
            Ok(mut entries) => entries.next().is_some(),
            Err(_) => Path::new(name).exists(),
        };
        Ok(spawn_blocking(move || self.wanted.into_iter().filter(is_present).collect()).await?)
    }
}

/// Unpacks a tar that a client has pushed to a core node into the folder of a new volume.
pub async fn fill(app: &App, digest: Digest, folder: PathBuf) -> anyhow::Result<()> {
    let (transfers, view) = (app.part::<Transfers>(), app.node.latest_view());
    let others = view.alive_cores().into_iter().filter(|it| *it != view.node).collect();
    let bytes =
        transfers.open(digest, others).await.context("could not get its first files")?.bytes;
    let (path, _) = transfers.archives().find(digest).context("its first files are gone")?;
    let job = LayerJob {
        store: path.parent().unwrap_or(&path).to_owned(),
        layers: Layers::Flattened(vec![Blob { digest, bytes }]),
        target: folder,
        ids: portable_ids(),
    };
    let unpacker = app.runtime.unpacker();
    // If the copy is deleted meanwhile, the rest goes to a folder that has no name any more, and fails.
    spawn_blocking(move || unpacker.unpack_layers(job)).await??;
    Ok(())
}
