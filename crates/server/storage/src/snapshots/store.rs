//! [`Snapshots`]: lists and restores the snapshots of volumes, and deletes those of removed volumes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use conduct_api::{Snapshot, SnapshotDestination, SnapshotList, Timestamp};
use conduct_base::clock;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::secrets_key::SecretsKey;
use conduct_client::Web;
use conduct_model::{Digest, NodeKey, SortedMap, Span, VolumeCopy, VolumeId, Wall};
use conduct_net::Net;
use conduct_node::{Command, Duty, RemovedVolume, Status, View};
use conduct_runtime::Runtime;
use futures_util::future::try_join_all;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::snapshots::replicas::{self, Nodes, Replicas, volume_path};
use crate::snapshots::restic::{Contents, Location, Repository, Restic};
use crate::snapshots::rules;
use crate::snapshots::status::SnapshotStatus;

pub(super) const SCHEDULE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure to delete the snapshots of a removed volume.
const EXPIRY_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// By then all nodes know of a removal, and all clocks have passed its time.
const REMOVAL_SPREAD_SPAN: Span = Span::secs(60);
/// At a time on one node. Each takes a processor and up to 100 MiB.
const SCHEDULED_MAX: usize = 2;
const LISTINGS_MAX: usize = 2;

pub struct SnapshotSettings {
    pub restic: Restic,
    pub state_dir: PathBuf,
    /// How long the snapshots of a removed volume stay, and those that were taken before a restore.
    pub(crate) undo_span: Span,
    /// How long an instance runs before the first snapshot of a copy.
    pub(crate) first_span: Span,
}

pub struct Snapshots {
    pub settings: SnapshotSettings,
    pub node: NodeHandle,
    pub net: Net,
    pub runtime: Runtime,
    /// For the requests of agents to S3.
    pub web: Web,
    /// `None` on an agent.
    pub key: Option<SecretsKey>,
    pub volumes: Mutex<SortedMap<VolumeId, VolumeState>>,
    /// Instances are paused for one snapshot at a time, because an instance can have several volumes.
    pub(super) pausing: tokio::sync::Mutex<()>,
    pub(super) scheduled: Semaphore,
    pub(super) listings: Semaphore,
    pub failures: Family<Labels, Counter>,
    pub ages: Family<Labels, Gauge>,
}

pub type Labels = [(&'static str, String); 1];

/// What this node remembers of a volume that it has.
#[derive(Clone, Default)]
pub struct VolumeState {
    /// Held while the repositories are changed.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
    /// Ahead of the replicated one while the node has no quorum.
    pub status: Option<SnapshotStatus>,
    pub(super) last_try: Option<Wall>,
    /// A pause that was too short is not repeated before the next interval: it stops the service.
    pub(super) vain_pause: Option<Wall>,
}

impl Snapshots {
    pub fn new(
        settings: SnapshotSettings,
        (node, net, runtime): (NodeHandle, Net, Runtime),
        key: Option<SecretsKey>,
        registry: &mut Registry,
    ) -> Arc<Snapshots> {
        let snapshots = Arc::new(Snapshots {
            settings,
            node,
            net,
            runtime,
            web: Web::default(),
            key,
            volumes: Mutex::default(),
            pausing: tokio::sync::Mutex::default(),
            scheduled: Semaphore::new(SCHEDULED_MAX),
            listings: Semaphore::new(LISTINGS_MAX),
            failures: Family::default(),
            ages: Family::default(),
        });
        let registry = registry.sub_registry_with_prefix("conduct_snapshot");
        let help = "Snapshots of this node's volumes that failed";
        registry.register("failures", help, snapshots.failures.clone());
        let help = "Age of the newest good snapshot of each volume on this node";
        registry.register_with_unit("age", help, Unit::Seconds, snapshots.ages.clone());

        snapshots
    }

    /// Fills the empty folder of a new copy. `wanted` is `latest` or the beginning of an id.
    pub async fn restore(
        &self,
        volume: &VolumeId,
        wanted: &str,
        folder: &Path,
    ) -> anyhow::Result<()> {
        let (found, unreachable) =
            self.read_all(volume, &self.credentials(volume, false).await?).await?;
        let list = SnapshotList { snapshots: self.merge(volume, &found), unreachable };
        let snapshot = list.find(wanted)?;
        let mut repositories =
            found.iter().filter(|(_, it)| it.complete.iter().any(|it| it.id == snapshot.id));
        let (repository, _) = repositories.next().expect("the list was made of them");
        repository.restore(&snapshot.id, folder).await
    }

    /// The repositories of a volume with their snapshots, and the nodes that did not answer. Nodes are
    /// asked with any destination, because they may have snapshots from before it was set.
    pub(super) async fn read_all(
        &self,
        volume: &VolumeId,
        credentials: &Credentials,
    ) -> anyhow::Result<(Vec<(Repository, Contents)>, Vec<String>)> {
        let nodes = self.nodes(volume).await?;
        let found = nodes.find().await;
        let on_nodes = found.repositories.into_iter();
        let on_nodes =
            on_nodes.map(|(id, on)| Location::Nodes(Replicas { nodes: nodes.clone(), id, on }));
        let read = async |location| {
            let repository = self.repository(volume, location, credentials);
            anyhow::Ok(repository.contents().await?.map(|contents| (repository, contents)))
        };
        let external = external(&nodes, &credentials.destination)?;
        let all = try_join_all(on_nodes.chain(external).map(read)).await?;
        Ok((all.into_iter().flatten().collect(), found.unreachable))
    }

    /// The good snapshots of all repositories, oldest first.
    pub(super) fn merge(
        &self,
        volume: &VolumeId,
        found: &[(Repository, Contents)],
    ) -> Vec<Snapshot> {
        let view = self.node.latest_view();
        let removed = view
            .objects
            .get::<RemovedVolume>(&volume.to_string())
            .filter(|_| !exists(&view, volume));
        let removal_ends = removed.map(|it| rules::later(it.at, self.settings.undo_span));
        let snapshots =
            found.iter().flat_map(|(_, contents)| &contents.complete).map(|it| Snapshot {
                expires_at: rules::expiry(it, self.settings.undo_span, removal_ends).map(Timestamp),
                ..it.clone()
            });
        let mut snapshots: Vec<Snapshot> = snapshots.collect();
        snapshots.sort_by_key(|it| it.taken_at);
        snapshots
    }

    pub(super) async fn list_snapshots(&self, volume: &VolumeId) -> anyhow::Result<SnapshotList> {
        let _permit = self.listings.acquire().await?;
        let (found, unreachable) =
            self.read_all(volume, &self.credentials(volume, false).await?).await?;
        Ok(SnapshotList { snapshots: self.merge(volume, &found), unreachable })
    }

    /// Deletes these snapshots and all incomplete ones. Only while this node has the volume's turn.
    pub(super) async fn forget(
        &self,
        found: &[(Repository, Contents)],
        ids: &[&str],
    ) -> anyhow::Result<()> {
        for (repository, contents) in found {
            let complete = contents.complete.iter().map(|it| it.id.as_str());
            let (mut unneeded, kept): (Vec<&str>, Vec<&str>) =
                complete.partition(|id| ids.contains(id));
            unneeded.extend(contents.incomplete.iter().map(String::as_str));
            match &repository.location {
                _ if unneeded.is_empty() => {}
                Location::Nodes(replicas) if kept.is_empty() => replicas.delete_all().await?,
                _ => repository.forget(&unneeded).await?,
            }
        }
        Ok(())
    }

    /// On the first core node that is alive: deletes the snapshots of removed volumes at their time.
    pub(super) async fn expire_removed(self: Arc<Self>) {
        loop {
            conduct_io::tasks::next_tick(SCHEDULE_CHECK_INTERVAL).await;
            let view = self.node.latest_view();
            let mut members = view.members.iter();
            let first = members
                .find(|(_, it)| it.status == Status::Alive && it.duty.is_some_and(Duty::is_core));
            if view.quarantine.is_some() || first.is_none_or(|(node, _)| *node != view.node) {
                continue;
            }
            let mut has_failed = false;
            for (name, removed) in view.objects.iter::<RemovedVolume>() {
                if let Ok(volume) = name.parse()
                    && let Err(error) = self.expire(&volume, removed).await
                {
                    let error = format!("{error:#}");
                    tracing::warn!(%volume, error, "could not delete the snapshots of a removed volume");
                    has_failed = true;
                }
            }
            if has_failed {
                sleep(EXPIRY_RETRY_PAUSE).await;
            }
        }
    }

    /// A volume that exists again keeps its snapshots, under the usual rules.
    async fn expire(&self, volume: &VolumeId, removed: RemovedVolume) -> anyhow::Result<()> {
        let (name, is_back) = (volume.to_string(), exists(&self.node.latest_view(), volume));
        let span = if is_back { REMOVAL_SPREAD_SPAN } else { self.settings.undo_span };
        if clock::wall() < rules::later(removed.at, span) {
            return Ok(());
        }
        if !is_back {
            let (found, unreachable) =
                self.read_all(volume, &self.credentials(volume, false).await?).await?;
            let view = self.node.view().await?;
            if exists(&view, volume) || view.objects.get::<RemovedVolume>(&name) != Some(removed) {
                return Ok(());
            }
            let all = self.merge(volume, &found);
            // After the restore of a cluster, a later snapshot can be the only sign that the volume is back.
            if all.iter().all(|it| it.taken_at.0 <= rules::later(removed.at, REMOVAL_SPREAD_SPAN)) {
                self.forget(&found, &all.iter().map(|it| it.id.as_str()).collect::<Vec<_>>())
                    .await?;
                self.remove_work_folder(volume).await;
                anyhow::ensure!(unreachable.is_empty(), "{} not reachable", unreachable.join(", "));
                self.node.command(random_id(), Command::delete::<SnapshotStatus>(&name)).await?;
                tracing::info!(%volume, count = all.len(), "snapshots of a removed volume deleted");
            }
        }
        self.node.command(random_id(), Command::delete::<RemovedVolume>(&name)).await?;
        Ok(())
    }

    /// Of the newest good snapshot of a volume of this node.
    pub fn age_seconds(&self, volume: &VolumeId) -> Option<i64> {
        Some(self.ages.get(&labels(volume))?.get())
    }

    pub fn volumes(&self) -> MutexGuard<'_, SortedMap<VolumeId, VolumeState>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn update<T>(
        &self,
        volume: &VolumeId,
        change: impl FnOnce(&mut VolumeState) -> T,
    ) -> T {
        change(self.volumes().entry(volume.clone()).or_default())
    }

    pub async fn nodes(&self, volume: &VolumeId) -> anyhow::Result<Nodes> {
        let (view, net) = (self.node.view().await?, self.net.clone());
        Ok(Nodes {
            volume: volume.clone(),
            view,
            net,
            folder: self.replica_folder(),
            is_bucket: false,
        })
    }

    pub(super) fn repository(
        &self,
        volume: &VolumeId,
        location: Location,
        credentials: &Credentials,
    ) -> Repository {
        Repository {
            restic: self.settings.restic.clone(),
            location,
            password: credentials.password.clone(),
            work_folder: self.work_folder(volume),
        }
    }

    fn replica_folder(&self) -> PathBuf {
        self.settings.state_dir.join(replicas::FOLDER)
    }

    fn work_folder(&self, volume: &VolumeId) -> PathBuf {
        self.settings.state_dir.join("snapshot-cache").join(volume_path(volume))
    }

    pub(super) async fn remove_work_folder(&self, volume: &VolumeId) {
        if let Err(error) = tokio::fs::remove_dir_all(self.work_folder(volume)).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%volume, %error, "could not remove the cache of snapshots");
        }
    }
}

/// The repository of a volume outside of the cluster, if the destination is there.
pub(super) fn external(
    nodes: &Nodes,
    destination: &SnapshotDestination,
) -> anyhow::Result<Option<Location>> {
    let Some(base) = destination.location() else {
        return Ok(None);
    };
    let location = format!("{base}/{}", volume_path(&nodes.volume));
    if !matches!(destination, SnapshotDestination::S3 { .. })
        || !nodes.view.is_agent(nodes.view.node)
    {
        return Ok(Some(Location::External(location, destination.clone())));
    }
    // The digest spreads the volumes over the core nodes.
    let turn = |core: &NodeKey| Digest::of(format!("{} {core}", nodes.volume).as_bytes());
    let core = nodes.view.alive_cores().into_iter().min_by_key(turn);
    let on = vec![core.context("no core node answers, and an agent reaches S3 through one")?];
    let nodes = Nodes { is_bucket: true, ..nodes.clone() };
    Ok(Some(Location::Relayed(location, Replicas { nodes, id: 0, on })))
}

pub(super) fn labels(volume: &VolumeId) -> Labels {
    [("volume", volume.to_string())]
}

/// Also while it is being restored.
fn exists(view: &View, volume: &VolumeId) -> bool {
    view.volumes.get(volume).and_then(|it| it.decided.as_ref()?.future()).is_some()
}

pub(super) fn own_copy(view: &View, volume: &VolumeId) -> Option<VolumeCopy> {
    let present = view.volumes.get(volume)?.present().filter(|it| it.node == view.node)?;
    Some(VolumeCopy { volume: volume.clone(), epoch: present.epoch })
}

/// It has no `Debug`, so that no log line can show it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub password: String,
    pub destination: SnapshotDestination,
}
