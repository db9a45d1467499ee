//! Runs a background task for each local volume. The task takes scheduled snapshots, ensures that
//! they are stored on another node, and publishes the volume's [`SnapshotStatus`] to the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use conduct_api::{SnapshotList, SnapshotReason};
use conduct_base::app::App;
use conduct_base::members::is_down;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{PeerRequest, call_any_core_node};
use conduct_base::{clock, first_voter};
use conduct_io::tasks::supervise;
use conduct_model::{SnapshotPolicy, SortedMap, Uid, VolumeCopy, VolumeId, WallTime};
use conduct_net::Sender;
use conduct_node::{Command, InstanceState, Status};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::snapshots::replicas::Replicas;
use crate::snapshots::restic::find_restic;
use crate::snapshots::rules;
use crate::snapshots::status::{
    NewestSnapshot, SnapshotStatus, newest, origin, snapshot_group, snapshot_policy,
};
use crate::snapshots::store::{SCHEDULE_CHECK_INTERVAL, Snapshots, labels, local_copy};

/// Delay between attempts to replicate snapshots to another node.
const REPLICATION_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Delay before retrying a failed update of the snapshot status.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(5);

impl Snapshots {
    /// Keeps a schedule task running for each local volume, and updates the snapshot age metrics.
    pub(super) async fn watch_volumes(self: Arc<Self>) {
        let mut tasks: SortedMap<VolumeCopy, AbortOnDropHandle<()>> = SortedMap::new();
        loop {
            conduct_io::tasks::next_tick(SCHEDULE_CHECK_INTERVAL).await;
            let view = self.node.latest_view();
            tasks.retain(|_, task| !task.is_finished());
            for copy in view.volumes.keys().filter_map(|volume| local_copy(&view, volume)) {
                if view.quarantine.is_none()
                    && tasks.keys().all(|running| running.volume != copy.volume)
                {
                    let state = (Arc::clone(&self), copy.clone());
                    let task = supervise("snapshot-schedule", state, |(snapshots, copy)| {
                        snapshots.run_schedule(copy)
                    });
                    tasks.insert(copy, AbortOnDropHandle::new(task));
                }
            }

            for (volume, state) in self.volumes().iter() {
                if let Some(newest) =
                    state.status.as_ref().and_then(|status| status.newest.as_ref())
                {
                    let age = clock::wall().as_millis().saturating_sub(newest.taken_at.as_millis());
                    self.ages.get_or_create(&labels(volume)).set((age / 1000) as i64);
                }
            }
        }
    }

    /// Takes a volume's scheduled snapshots for as long as `copy` is the active on-disk copy of the
    /// volume.
    async fn run_schedule(self: Arc<Self>, copy: VolumeCopy) {
        let volume = &copy.volume;
        let seen_at = clock::wall();
        let mut used_since = None;
        // Create the counter before the first failure, which an alert on its increase would
        // otherwise miss.
        drop(self.failures.get_or_create(&labels(volume)));
        // Publish first: listing snapshots can be slow, and `conduct up` waits for the status.
        self.publish_status(&copy).await;

        let mut replicated_at: Option<Instant> = None;
        let mut last_holders: Option<Vec<_>> = None;
        while local_copy(&self.node.latest_view(), volume).as_ref() == Some(&copy) {
            // List the snapshots again when a holder restarts, since it may have lost them.
            let holders = self.alive_holders(&copy);
            if last_holders
                .replace(holders.clone())
                .is_none_or(|previous| holders.iter().any(|new| !previous.contains(new)))
                && let Err(error) = self.refresh_newest(&copy).await
            {
                // If the problem persists, the next snapshot reports it.
                tracing::warn!(%volume, error = format!("{error:#}"), "could not list snapshots");
            }

            if !self.publish_status(&copy).await {
                sleep(PUBLISH_RETRY_DELAY).await;
            }

            if replicated_at.is_none_or(|at| at.elapsed() >= REPLICATION_RETRY_DELAY)
                && self.needs_replication(&copy)
            {
                if let Err(error) = self.replicate(&copy).await {
                    let error = format!("{error:#}");
                    tracing::warn!(%volume, error, "could not copy snapshots to another node");
                }
                replicated_at = Some(Instant::now());
            } else if self.is_due(&copy, seen_at, &mut used_since) {
                let _permit = self.scheduled.acquire().await;
                // Another volume's snapshot may have included this one in the meantime.
                if self.is_due(&copy, seen_at, &mut used_since) {
                    self.take_scheduled(volume).await;
                }
            }
            conduct_io::tasks::next_tick(SCHEDULE_CHECK_INTERVAL).await;
        }

        let _guard = self.update(volume, |state| Arc::clone(&state.write_lock)).lock_owned().await;
        self.update(volume, |state| {
            state.status = None;
            state.last_failure = None;
            state.pause_timed_out_at = None;
        });
        self.ages.remove(&labels(volume));
        self.remove_work_dir(volume).await;
    }

    /// Takes a snapshot of a volume's group, unless one of its repositories is busy.
    async fn take_scheduled(&self, volume: &VolumeId) {
        let reason = SnapshotReason::Scheduled;
        let group = snapshot_group(&self.node.latest_view(), volume, reason);
        let try_lock = |copy: &VolumeCopy| {
            self.update(&copy.volume, |state| Arc::clone(&state.write_lock)).try_lock_owned().ok()
        };
        let Some(_guards) = group.iter().map(try_lock).collect::<Option<Vec<_>>>() else { return };
        // `take_locked` reports its own outcome.
        let _ = Box::pin(self.take_locked(volume, &group, reason, None, &watch::Sender::default()))
            .await;
    }

    /// Returns whether a local volume's snapshots need a longer pause than its policy allows.
    pub fn exceeds_pause(&self, volume: &VolumeId) -> bool {
        self.volumes().get(volume).is_some_and(|state| state.pause_timed_out_at.is_some())
    }

    /// Returns the UIDs of the alive nodes that store the newest snapshot.
    fn alive_holders(&self, copy: &VolumeCopy) -> Vec<Uid> {
        let view = self.node.latest_view();
        let nodes = self.update_status(copy, |status| status.newest.as_ref()?.nodes.clone());
        let members = nodes.iter().flatten().filter_map(|node| view.members.get(node));
        members.filter(|member| member.status == Status::Alive).map(|member| member.uid).collect()
    }

    /// Returns whether a scheduled snapshot should be taken now. None is taken while instances are
    /// starting or failing. The `before` hook could not run then, and snapshots of a broken
    /// database would push good ones out of retention.
    ///
    /// `used_since` records when the volume first had a ready instance. It is not reset for a new
    /// instance, or a volume with short-lived instances would never get its first snapshot.
    fn is_due(
        &self,
        copy: &VolumeCopy,
        seen_at: WallTime,
        used_since: &mut Option<WallTime>,
    ) -> bool {
        let view = self.node.latest_view();
        let state = self.update(&copy.volume, |state| state.clone());
        let Some((_, spec, SnapshotPolicy { every: Some(every), .. })) =
            snapshot_policy(&view, &copy.volume)
        else {
            return false;
        };

        let ready =
            spec.instances.values().filter(|instance| instance.state == InstanceState::Ready);
        let started_at = ready
            .map(|instance| instance.started_at)
            .min()
            .map(|since| *used_since.get_or_insert(since));
        let is_stopped = spec.scale() <= spec.completed;
        let Some(since) = started_at.or(is_stopped.then_some(seen_at)) else { return false };

        let status = self.update_status(copy, |status| status.clone());
        // Ignore a snapshot of another copy, or one taken before the service started: the data may
        // differ.
        let newest = status.newest.filter(|snapshot| {
            snapshot.copy == Some(copy.epoch)
                && (snapshot.was_in_use || started_at.is_none())
                && snapshot.survives(|node| !is_down(&view, *node))
        });

        let newest = newest.map(|snapshot| snapshot.taken_at);
        let now = clock::wall();
        view.quarantine.is_none()
            && !status.lacks_restic
            && state.write_lock.try_lock().is_ok()
            && (newest.is_some()
                || rules::has_passed(every.min(self.settings.first_snapshot_delay), since, now))
            && state
                .pause_timed_out_at
                .is_none_or(|at| rules::has_passed(every.max(rules::RETRY_DELAY), at, now))
            && rules::is_due(every, newest, state.last_failure, now)
    }

    /// Whether the newest snapshot exists only on this node, although another node could store it.
    /// This happens when a volume moves to the node that stores its snapshots, or when a second
    /// node joins the cluster.
    fn needs_replication(&self, copy: &VolumeCopy) -> bool {
        let view = self.node.latest_view();
        let newest = self.update_status(copy, |status| status.newest.clone());
        let is_local_only = newest.is_some_and(|snapshot| {
            snapshot.survives(|node| *node == view.node)
                && !snapshot.survives(|node| *node != view.node && !is_down(&view, *node))
        });
        is_local_only && view.quarantine.is_none() && !view.alive_cores().is_empty()
    }

    async fn replicate(&self, copy: &VolumeCopy) -> anyhow::Result<()> {
        let guard =
            self.update(&copy.volume, |state| Arc::clone(&state.write_lock)).lock_owned().await;
        Replicas::prepare(self.replica_client(&copy.volume).await?).await?;
        drop(guard);
        self.refresh_newest(copy).await
    }

    /// Reads the volume's snapshot repositories and records the newest snapshot in the volume's
    /// snapshot status.
    async fn refresh_newest(&self, copy: &VolumeCopy) -> anyhow::Result<()> {
        let volume = &copy.volume;
        let _guard = self.update(volume, |state| Arc::clone(&state.write_lock)).lock_owned().await;
        let _permit = self.listings.acquire(&conduct_io::pool::Source::Trusted).await;
        let (found, unreachable) =
            self.read_all(volume, &self.credentials(volume, false).await?).await?;
        let list = SnapshotList {
            snapshots: self.merge(volume, &found),
            unreachable,
            ..SnapshotList::default()
        };

        let listed = list.find(SnapshotList::LATEST).ok().and_then(|latest| {
            let (repository, _) = found.iter().find(|(_, contents)| {
                contents.complete.iter().any(|snapshot| snapshot.id == latest.id)
            })?;
            Some(NewestSnapshot {
                id: latest.id.clone(),
                taken_at: latest.taken_at.0,
                nodes: repository.nodes(),
                copy: None,
                was_in_use: false,
            })
        });

        self.update_status(copy, |status| {
            status.newest = match (status.newest.take(), listed) {
                (Some(known), Some(listed)) if known.id == listed.id => {
                    Some(NewestSnapshot { nodes: listed.nodes, ..known })
                }
                (Some(known), None) if !list.unreachable.is_empty() => Some(known),
                (_, listed) => listed,
            };
        });
        Ok(())
    }

    /// Applies `change` to this node's snapshot status for a volume. On first use, the status is
    /// initialized with the newest snapshot recorded in the cluster state.
    pub(super) fn update_status<T>(
        &self,
        copy: &VolumeCopy,
        change: impl FnOnce(&mut SnapshotStatus) -> T,
    ) -> T {
        let view = self.node.latest_view();
        let origin = origin(&view, &copy.volume);
        let inherited = || SnapshotStatus {
            copy: copy.epoch,
            newest: newest(&view, &copy.volume),
            origin,
            failure: None,
            is_plain_directory: false,
            lacks_restic: false,
            damage: view
                .objects
                .get::<SnapshotStatus>(&copy.volume.to_string())
                .and_then(|status| status.damage),
        };

        self.update(&copy.volume, |state| {
            state.status.take_if(|status| status.origin != origin);
            let status = state.status.get_or_insert_with(inherited);
            status.copy = copy.epoch;
            change(status)
        })
    }

    /// Writes the snapshot status to the cluster if it has changed. On failure, logs the error and
    /// returns false.
    pub(super) async fn publish_status(&self, copy: &VolumeCopy) -> bool {
        let view = self.node.latest_view();
        let volume = &copy.volume;
        if view.quarantine.is_some() || local_copy(&view, volume).as_ref() != Some(copy) {
            return true;
        }

        let is_plain_directory = self.runtime.volumes().is_plain_directory(copy);
        let lacks_restic = find_restic(&self.restic.binary).is_err();
        let status = self.update_status(copy, |status| {
            status.is_plain_directory = is_plain_directory;
            status.lacks_restic = lacks_restic;
            status.clone()
        });

        let name = volume.to_string();
        if view.objects.get::<SnapshotStatus>(&name).as_ref() == Some(&status) {
            return true;
        }

        let stored = if view.is_agent(view.node) {
            let request = RecordSnapshots { volume: volume.clone(), status };
            call_any_core_node(&self.net, &view, &request).await.map_err(anyhow::Error::msg)
        } else {
            first_voter::commit(&self.node, Command::set(&name, &status)).await
        };
        if let Err(error) = &stored {
            tracing::warn!(%volume, error = format!("{error:#}"), "could not record the snapshot status");
        }
        stored.is_ok()
    }
}

/// An agent's request to record the snapshot status of one of its volumes.
#[derive(Serialize, Deserialize)]
pub struct RecordSnapshots {
    volume: VolumeId,
    status: SnapshotStatus,
}

impl PeerRequest for RecordSnapshots {
    const NAME: &'static str = "recordSnapshots";
    type Response = ();

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::VolumeWrite(&self.volume)
    }

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        first_voter::commit(&app.node, Command::set(&self.volume.to_string(), &self.status)).await
    }
}
