//! What takes the space on the disks of the nodes.

use std::os::unix::fs::MetadataExt as _;

use axum::Json;
use axum::http::HeaderMap;
use conduct_api::{DiskReport, NodeDisk, ServiceImages, paths};
use conduct_base::app::{App, host_of};
use conduct_base::caller::{Caller, Role};
use conduct_base::error::ApiError;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_nodes, reachable, silent_nodes};
use conduct_base::route::Route;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{Blob, SortedMap, SortedSet};
use conduct_net::Sender;
use conduct_node::View;
use conduct_volumes::disk::tree_bytes;
use serde::{Deserialize, Serialize};

use crate::archives::{KEPT_FOLDER, STAGED_FOLDER, list};

pub(super) fn routes() -> Vec<Route> {
    vec![Route::get(
        Role::View,
        paths::DISKS,
        report,
        "Lists what takes the space in the state folder of each node, and the layers of each service.",
    )]
}

async fn report(app: App, caller: Caller) -> Result<(HeaderMap, Json<DiskReport>), ApiError> {
    caller.check_sees_all()?;
    let view = app.view().await?;
    let answers =
        ask_nodes(reachable(&view, |_, _| true), |node| app.call(node, MeasureDisk)).await;
    let silent = silent_nodes(&view, &answers);
    let nodes = answers
        .into_iter()
        .filter_map(|(node, it)| Some(NodeDisk { host: host_of(&view, node), ..it.ok()? }));
    let mut nodes: Vec<NodeDisk> = nodes.collect();
    nodes.sort_by_key(|it| it.host.parse::<std::net::IpAddr>().ok());
    Ok((silent, Json(DiskReport { nodes, services: services(&view) })))
}

fn services(view: &View) -> Vec<ServiceImages> {
    let mut all: SortedMap<&str, (u32, SortedSet<Blob>)> = SortedMap::new();
    let mut users: SortedMap<Blob, SortedSet<&str>> = SortedMap::new();
    for release in view.bundles.values().filter_map(|it| it.descriptor.as_deref()) {
        let (releases, layers) = all.entry(&release.name).or_default();
        *releases += 1;
        layers.extend(&release.layers);
        release
            .layers
            .iter()
            .for_each(|it| _ = users.entry(*it).or_default().insert(&release.name));
    }
    let with_layers = all.into_iter().filter(|(_, (_, layers))| !layers.is_empty());
    let services = with_layers.map(|(name, (releases, layers))| ServiceImages {
        name: name.to_owned(),
        releases,
        bytes: Blob::total_bytes(&layers),
        own_bytes: Blob::total_bytes(layers.iter().filter(|it| users[it].len() == 1)),
    });
    let mut services: Vec<_> = services.collect();
    services.sort_by_key(|it| std::cmp::Reverse(it.bytes));
    services
}

#[derive(Serialize, Deserialize)]
pub struct MeasureDisk;

impl PeerRequest for MeasureDisk {
    const NAME: &'static str = "measureDisk";
    type Response = NodeDisk;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<NodeDisk> {
        let app = app.clone();
        spawn_blocking(move || measure(&app)).await?
    }
}

fn measure(app: &App) -> anyhow::Result<NodeDisk> {
    let (usage, folder) = (app.runtime.usage()?, |name| app.settings.state_dir.join(name));
    // A layer can be a link in each of these folders.
    let mut counted = SortedSet::new();
    let mut new_bytes = |name| {
        let files =
            list(&folder(name)).unwrap_or_default().into_iter().filter_map(|it| it.metadata().ok());
        files.filter(|it| counted.insert(it.ino())).map(|it| it.len()).sum::<u64>()
    };
    Ok(NodeDisk {
        host: String::new(),
        size_bytes: usage.disk_bytes,
        free_bytes: usage.disk_free_bytes,
        archive_bytes: new_bytes("archives"),
        spare_bytes: [KEPT_FOLDER, STAGED_FOLDER, "incoming"].into_iter().map(new_bytes).sum(),
        unpacked_bytes: app.runtime.unpacked_bytes()?,
        volume_bytes: usage.volumes.iter().map(|it| it.used_bytes).sum(),
        snapshot_bytes: tree_bytes(&folder("snapshots"))?,
        instance_bytes: tree_bytes(app.runtime.runs())?,
    })
}
