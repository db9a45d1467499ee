//! [`Snapshots`]: lists and restores the snapshots of volumes, and deletes those of removed volumes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use conduct_api::{BackupDestination, Snapshot, SnapshotList, Timestamp};
use conduct_base::clock;
use conduct_base::node::{NodeHandle, random_id};
use conduct_base::secrets_key::SecretsKey;
use conduct_base::settings::Settings;
use conduct_base::setup::Setup;
use conduct_client::WebClient;
use conduct_io::pool::{Pool, PoolLimits, Source};
use conduct_io::tasks::blocking;
use conduct_model::{Digest, NodeKey, SortedMap, TimeSpan, VolumeCopy, VolumeId, WallTime};
use conduct_net::Net;
use conduct_node::{Command, RemovedVolume, View};
use conduct_runtime::Runtime;
use conduct_volumes::grow_for;
use futures_util::future::join_all;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Unit;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::snapshots::offsite_status::{OffsiteRecord, OffsiteSettings};
use crate::snapshots::replicas::{self, ReplicaClient, Replicas, volume_path};
use crate::snapshots::restic::{Contents, Location, Repository, Restic};
use crate::snapshots::rules;
use crate::snapshots::status::{SnapshotStatus, origin};

pub(super) const SCHEDULE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a failed deletion of a removed volume's snapshots.
const EXPIRY_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Time allowed for a volume removal to propagate to all nodes, including clock skew.
const REMOVAL_PROPAGATION_DELAY: TimeSpan = TimeSpan::secs(60);
/// Maximum number of concurrent scheduled snapshots per node. Each uses one CPU and up to 100 MiB
/// of memory.
const SCHEDULED_MAX: usize = 2;
const LISTINGS: PoolLimits = PoolLimits { slots: 4, share: 1, reserve: 1 };
/// Limits of concurrent restores per node. Each uses about 256 MiB of memory.
const RESTORES: PoolLimits = PoolLimits { slots: 5, share: 3, reserve: 1 };
/// How long a listing waits for the backup destination if the nodes have snapshots too.
const OFFSITE_LIST_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Snapshots {
    pub(super) settings: Settings,
    pub(crate) restic: Restic,
    pub node: NodeHandle,
    pub net: Net,
    pub runtime: Runtime,
    /// HTTP client for proxying agents' requests to S3.
    pub web: WebClient,
    /// Key for decrypting cluster secrets. `None` on an agent.
    pub key: Option<SecretsKey>,
    pub volumes: Mutex<SortedMap<VolumeId, VolumeState>>,
    /// Ensures that only one snapshot at a time pauses instances, because an instance can have
    /// several volumes.
    pub(super) pause_lock: tokio::sync::Mutex<()>,
    pub(super) scheduled: Semaphore,
    pub(super) listings: Pool,
    restores: Pool,
    pub failures: Family<Labels, Counter>,
    pub ages: Family<Labels, Gauge>,
}

pub type Labels = [(&'static str, String); 1];

/// In-memory snapshot state of a local volume.
#[derive(Clone, Default)]
pub struct VolumeState {
    /// Lock that is held while the volume's snapshot repositories are being modified.
    pub(super) write_lock: Arc<tokio::sync::Mutex<()>>,
    /// Locked for reading from the instant of a release's snapshot until it is stored.
    pub(super) uploads: Uploads,
    /// Local snapshot status. Can be newer than the replicated one while the node has no quorum.
    pub status: Option<SnapshotStatus>,
    pub(super) last_failure: Option<WallTime>,
    /// When a snapshot last failed because it kept the instances paused for too long. A retry would
    /// interrupt the service again, so the next attempt waits for the regular snapshot interval.
    pub(super) pause_timed_out_at: Option<WallTime>,
}

#[derive(Clone)]
pub(super) struct Uploads(pub(super) Arc<tokio::sync::RwLock<()>>);

impl Default for Uploads {
    fn default() -> Uploads {
        /// Each copy-on-write snapshot slows down the volume's writes, and reserves disk space.
        const UPLOADS_MAX: u32 = 3;
        Uploads(Arc::new(tokio::sync::RwLock::with_max_readers((), UPLOADS_MAX)))
    }
}

/// A volume's repositories on the nodes.
struct Listing {
    found: Vec<(Repository, Contents)>,
    unreachable: Vec<String>,
    /// Why a repository is missing from `found`.
    failure: Option<anyhow::Error>,
}

impl Snapshots {
    pub(super) fn new(setup: &mut Setup) -> Arc<Snapshots> {
        let app = &setup.app;
        let snapshots = Arc::new(Snapshots {
            settings: app.settings.clone(),
            restic: Restic {
                binary: app.settings.restic.clone(),
                daemon: setup.binary.clone(),
                can_confine: setup.isolates_instances,
            },
            node: app.node.clone(),
            net: app.net.clone(),
            runtime: app.runtime.clone(),
            web: WebClient::default(),
            key: app.secrets_key.clone(),
            volumes: Mutex::default(),
            pause_lock: tokio::sync::Mutex::default(),
            scheduled: Semaphore::new(SCHEDULED_MAX),
            listings: Pool::new(LISTINGS),
            restores: Pool::new(RESTORES),
            failures: Family::default(),
            ages: Family::default(),
        });

        let registry = setup.app.registry.sub_registry_with_prefix("conduct_snapshot");
        let help = "Snapshots of this node's volumes that failed";
        registry.register("failures", help, snapshots.failures.clone());
        let help = "Age of the newest good snapshot of each volume on this node";
        registry.register_with_unit("age", help, Unit::Seconds, snapshots.ages.clone());

        snapshots
    }

    /// Restores a snapshot into the empty directory of a new volume copy. `selector` is `latest` or
    /// a snapshot ID prefix, and `project` owns the new copy.
    pub async fn restore(
        &self,
        project: &str,
        volume: &VolumeId,
        selector: &str,
        dir: &Path,
    ) -> anyhow::Result<()> {
        // The snapshot may be one that is still being stored.
        let uploads = self.volumes().get(volume).map(|state| state.uploads.clone());
        drop(uploads.unwrap_or_default().0.write().await);

        let _permit = self.restores.acquire(&Source::project(project)).await;
        let (found, list) = self.read_with_offsite(volume).await?;
        let Snapshot { taken_at, size_bytes, .. } = *list.find(selector)?;
        let data = dir.to_owned();
        blocking(move || grow_for(&data, size_bytes)).await.context("could not grow the volume")?;

        // If the snapshot is damaged on the nodes, its off-site copy may still be intact.
        let mut failures = Vec::new();
        for (repository, contents) in &found {
            let Some(snapshot) = contents.taken_at(taken_at) else { continue };
            if !failures.is_empty() {
                clear_dir(dir).await.context("could not delete a partial restore")?;
            }
            match repository.restore(snapshot, dir).await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    let failure = format!("{}: {error:#}", repository.locations().join(" and "));
                    tracing::warn!(%volume, error = failure, "could not restore a snapshot");
                    failures.push(failure);
                }
            }
        }
        anyhow::bail!(failures.join("; "))
    }

    /// Reads a volume's repositories on the nodes, followed by the off-site one. A snapshot that is
    /// in both is listed once, under its ID on the nodes.
    async fn read_with_offsite(
        &self,
        volume: &VolumeId,
    ) -> anyhow::Result<(Vec<(Repository, Contents)>, SnapshotList)> {
        let credentials = self.credentials(volume, false).await?;
        let Listing { mut found, unreachable, failure } =
            self.read_available(volume, &credentials).await?;
        let local_failure = failure.as_ref().map(|error| format!("{error:#}"));

        let reading = Box::pin(self.read_offsite(volume, &credentials));
        let mut offsite_failure = None;
        if found.is_empty() {
            found.extend(reading.await?);
        } else {
            // An outage of the destination must not prevent a restore from the nodes.
            match timeout(OFFSITE_LIST_TIMEOUT, reading).await.context("no response").flatten() {
                Ok(offsite) => found.extend(offsite),
                Err(error) => offsite_failure = Some(format!("{error:#}")),
            }
        }

        let mut snapshots = self.merge(volume, &found);
        if let Some(error) = failure {
            if snapshots.is_empty() {
                return Err(error);
            }
            tracing::warn!(%volume, error = format!("{error:#}"), "could not list a repository");
        }
        snapshots.dedup_by(|copy, original| {
            let is_same = copy.taken_at == original.taken_at;
            if is_same {
                original.stored_on.append(&mut copy.stored_on);
            }
            is_same
        });
        Ok((found, SnapshotList { snapshots, unreachable, local_failure, offsite_failure }))
    }

    async fn read_offsite(
        &self,
        volume: &VolumeId,
        credentials: &Credentials,
    ) -> anyhow::Result<Option<(Repository, Contents)>> {
        let Some(destination) = &credentials.destination else { return Ok(None) };
        let location = external_location(&self.replica_client(volume).await?, destination)?;
        let repository = self.repository(volume, location, credentials);
        Ok(repository.contents().await?.map(|contents| (repository, contents)))
    }

    /// Returns a volume's repositories on the nodes with their snapshots, and the nodes that did not
    /// respond.
    pub(super) async fn read_all(
        &self,
        volume: &VolumeId,
        credentials: &Credentials,
    ) -> anyhow::Result<(Vec<(Repository, Contents)>, Vec<String>)> {
        let Listing { found, unreachable, failure } =
            self.read_available(volume, credentials).await?;
        failure.map_or(Ok((found, unreachable)), Err)
    }

    async fn read_available(
        &self,
        volume: &VolumeId,
        credentials: &Credentials,
    ) -> anyhow::Result<Listing> {
        let client = self.replica_client(volume).await?;
        let found = client.find().await;
        let on_nodes = found.repositories.into_iter();
        let on_nodes = on_nodes
            .map(|(id, holders)| Location::Nodes(Replicas { client: client.clone(), id, holders }));

        let read = async |location| {
            let repository = self.repository(volume, location, credentials);
            anyhow::Ok(repository.contents().await?.map(|contents| (repository, contents)))
        };
        let results = join_all(on_nodes.map(read)).await;

        let mut listing =
            Listing { found: Vec::new(), unreachable: found.unreachable, failure: None };
        for result in results {
            match result {
                Ok(repository) => listing.found.extend(repository),
                Err(error) => listing.failure = Some(error),
            }
        }
        Ok(listing)
    }

    /// Returns the complete snapshots of all repositories, oldest first, with their expiry times.
    pub(super) fn merge(
        &self,
        volume: &VolumeId,
        found: &[(Repository, Contents)],
    ) -> Vec<Snapshot> {
        let view = self.node.latest_view();
        let removed = if exists(&view, volume) {
            None
        } else {
            view.objects.get::<RemovedVolume>(&volume.to_string())
        };
        let removal_expires_at =
            removed.map(|removed| rules::add_span(removed.at, self.settings.volume_undo_window));

        let snapshots =
            found.iter().flat_map(|(_, contents)| &contents.complete).map(|snapshot| Snapshot {
                expires_at: rules::expiry(
                    snapshot,
                    self.settings.volume_undo_window,
                    removal_expires_at,
                )
                .map(Timestamp),
                ..snapshot.clone()
            });
        let mut snapshots: Vec<Snapshot> = snapshots.collect();
        snapshots.sort_by_key(|snapshot| snapshot.taken_at);
        snapshots
    }

    pub(super) async fn list_snapshots(&self, volume: &VolumeId) -> anyhow::Result<SnapshotList> {
        let _permit = self.listings.acquire(&Source::project(volume.project.as_str())).await;
        Ok(self.read_with_offsite(volume).await?.1)
    }

    /// Deletes the snapshots in `ids` and all incomplete ones. The caller must hold the volume's
    /// write lock.
    pub(super) async fn forget(
        &self,
        found: &[(Repository, Contents)],
        ids: &[&str],
    ) -> anyhow::Result<()> {
        for (repository, contents) in found {
            let complete = contents.complete.iter().map(|snapshot| snapshot.id.as_str());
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

    /// Periodically deletes the expired snapshots of removed volumes. This runs on only one node in
    /// the cluster: the first voter.
    pub(super) async fn expire_removed(self: Arc<Self>) {
        loop {
            conduct_io::tasks::next_tick(SCHEDULE_CHECK_INTERVAL).await;
            let view = self.node.latest_view();
            if !view.is_first_voter() {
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
                sleep(EXPIRY_RETRY_DELAY).await;
            }
        }
    }

    /// Deletes a removed volume's snapshots once the period for undoing the removal has passed. If
    /// the volume has been recreated, the normal retention policy applies instead.
    async fn expire(&self, volume: &VolumeId, removed: RemovedVolume) -> anyhow::Result<()> {
        let name = volume.to_string();
        let is_recreated = exists(&self.node.latest_view(), volume);
        let span =
            if is_recreated { REMOVAL_PROPAGATION_DELAY } else { self.settings.volume_undo_window };
        if clock::wall() < rules::add_span(removed.at, span) {
            return Ok(());
        }

        if !is_recreated {
            let credentials = self.credentials(volume, false).await?;
            let (mut found, unreachable) = self.read_all(volume, &credentials).await?;
            // The backup that this cluster was restored from belongs to another cluster.
            let location = credentials.destination.as_ref().map(BackupDestination::location);
            if OffsiteSettings::enabled(&self.node.latest_view())
                .is_some_and(|own| own.location == location)
            {
                found.extend(self.read_offsite(volume, &credentials).await?);
            }

            let view = self.node.view().await?;
            if exists(&view, volume) || view.objects.get::<RemovedVolume>(&name) != Some(removed) {
                return Ok(());
            }

            let all = self.merge(volume, &found);
            // After a cluster restore, a newer snapshot may be the only evidence that the volume
            // was recreated.
            if all.iter().all(|snapshot| {
                snapshot.taken_at.0 <= rules::add_span(removed.at, REMOVAL_PROPAGATION_DELAY)
            }) {
                self.forget(
                    &found,
                    &all.iter().map(|snapshot| snapshot.id.as_str()).collect::<Vec<_>>(),
                )
                .await?;
                self.remove_work_dir(volume).await;
                anyhow::ensure!(unreachable.is_empty(), "{} not reachable", unreachable.join(", "));
                self.node.command(random_id(), Command::delete::<SnapshotStatus>(&name)).await?;
                self.node.command(random_id(), Command::delete::<OffsiteRecord>(&name)).await?;
                tracing::info!(%volume, count = all.len(), "snapshots of a removed volume deleted");
            }
        }

        self.node.command(random_id(), Command::delete::<RemovedVolume>(&name)).await?;
        Ok(())
    }

    /// Returns the age of the newest complete snapshot of a local volume.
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

    pub async fn replica_client(&self, volume: &VolumeId) -> anyhow::Result<ReplicaClient> {
        let view = self.node.view().await?;
        let net = self.net.clone();
        Ok(ReplicaClient {
            volume: volume.clone(),
            view,
            net,
            dir: self.replica_dir(),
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
            origin: origin(&self.node.latest_view(), volume),
            restic: self.restic.clone(),
            location,
            password: credentials.password.clone(),
            work_dir: self.work_dir(volume),
        }
    }

    fn replica_dir(&self) -> PathBuf {
        self.settings.state_dir.join(replicas::DIR)
    }

    fn work_dir(&self, volume: &VolumeId) -> PathBuf {
        self.settings.state_dir.join("snapshot-cache").join(volume_path(volume))
    }

    pub(super) async fn remove_work_dir(&self, volume: &VolumeId) {
        if let Err(error) = tokio::fs::remove_dir_all(self.work_dir(volume)).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%volume, %error, "could not remove the snapshot cache");
        }
    }
}

async fn clear_dir(dir: &Path) -> std::io::Result<()> {
    let mut entries = tokio::fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_type().await?.is_dir() {
            tokio::fs::remove_dir_all(entry.path()).await?;
        } else {
            tokio::fs::remove_file(entry.path()).await?;
        }
    }
    Ok(())
}

/// Directory of a backup destination that holds the repositories of the volumes.
pub(super) const OFFSITE_VOLUMES: &str = "volumes";

/// Returns the path of a volume's repository, relative to the backup destination.
pub(super) fn offsite_path(volume: &VolumeId) -> String {
    format!("{OFFSITE_VOLUMES}/{}", volume_path(volume))
}

fn external_location(
    client: &ReplicaClient,
    destination: &BackupDestination,
) -> anyhow::Result<Location> {
    let location = format!("{}/{}", destination.location(), offsite_path(&client.volume));
    if !matches!(destination, BackupDestination::S3 { .. })
        || !client.view.is_agent(client.view.node)
    {
        return Ok(Location::External(location, destination.clone()));
    }

    // Rendezvous hashing spreads the volumes across the core nodes.
    let rank = |core: &NodeKey| Digest::of(format!("{} {core}", client.volume).as_bytes());
    let core = client.view.alive_cores().into_iter().min_by_key(rank);
    let holders =
        vec![core.context("an agent accesses S3 through a core node, but none is reachable")?];
    let bucket_client = ReplicaClient { is_bucket: true, ..client.clone() };
    Ok(Location::Relayed(location, Replicas { client: bucket_client, id: 0, holders }))
}

pub(super) fn labels(volume: &VolumeId) -> Labels {
    [("volume", volume.to_string())]
}

/// Whether a volume exists, including while it is being restored.
fn exists(view: &View, volume: &VolumeId) -> bool {
    view.volumes.get(volume).and_then(|volume| volume.decided.as_ref()?.target_location()).is_some()
}

pub(super) fn local_copy(view: &View, volume: &VolumeId) -> Option<VolumeCopy> {
    let current = view.volumes.get(volume)?.current().filter(|copy| copy.node == view.node)?;
    Some(VolumeCopy { volume: volume.clone(), epoch: current.epoch })
}

/// Password and destination for one volume's snapshots. Does not implement `Debug`, so that it
/// cannot leak into logs.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub password: String,
    pub destination: Option<BackupDestination>,
}
