//! The task of each volume of this node. It takes the snapshots that are due, keeps them on another node,
//! and tells the cluster their [`SnapshotStatus`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use conduct_api::{SnapshotList, SnapshotReason};
use conduct_base::app::App;
use conduct_base::peer_access::Need;
use conduct_base::peers::{PeerRequest, ask_core_nodes};
use conduct_base::{clock, first_voter};
use conduct_io::tasks::supervise;
use conduct_model::{NodeKey, SnapshotPolicy, SortedMap, Uid, VolumeCopy, VolumeId, Wall};
use conduct_net::Sender;
use conduct_node::{Command, InstanceState, Status, View};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::snapshots::replicas::Replicas;
use crate::snapshots::restic::find_restic;
use crate::snapshots::rules;
use crate::snapshots::status::{NewestSnapshot, SnapshotStatus, snapshot_policy};
use crate::snapshots::store::{SCHEDULE_CHECK_INTERVAL, Snapshots, labels, own_copy};

/// Between two tries to copy snapshots to another node.
const SPREAD_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// After the cluster has not stored a status.
const PUBLISH_RETRY_PAUSE: Duration = Duration::from_secs(5);

impl Snapshots {
    /// Runs a task for each volume of this node.
    pub(super) async fn follow_volumes(self: Arc<Self>) {
        let mut tasks: SortedMap<VolumeCopy, AbortOnDropHandle<()>> = SortedMap::new();
        loop {
            conduct_io::tasks::next_tick(SCHEDULE_CHECK_INTERVAL).await;
            let view = self.node.latest_view();
            tasks.retain(|_, task| !task.is_finished());
            for copy in view.volumes.keys().filter_map(|volume| own_copy(&view, volume)) {
                if view.quarantine.is_none() && tasks.keys().all(|it| it.volume != copy.volume) {
                    let state = (Arc::clone(&self), copy.clone());
                    let task = supervise("snapshot-schedule", state, |(it, copy)| {
                        it.follow_schedule(copy)
                    });
                    tasks.insert(copy, AbortOnDropHandle::new(task));
                }
            }
            for (volume, state) in self.volumes().iter() {
                if let Some(newest) = state.status.as_ref().and_then(|it| it.newest.as_ref()) {
                    let age = clock::wall().as_millis().saturating_sub(newest.taken_at.as_millis());
                    self.ages.get_or_create(&labels(volume)).set((age / 1000) as i64);
                }
            }
        }
    }

    /// Ends when the copy is not the present one any more.
    async fn follow_schedule(self: Arc<Self>, copy: VolumeCopy) {
        let (volume, seen_at, mut used_since) = (&copy.volume, clock::wall(), None);
        // The counter must exist before its first failure, or an alert on its increase misses that.
        drop(self.failures.get_or_create(&labels(volume)));
        // A listing can take long, and `conduct apply` waits for the status.
        self.publish_status(&copy).await;
        let (mut spread_at, mut listed_with): (Option<Instant>, Option<Vec<_>>) = (None, None);
        while own_copy(&self.node.latest_view(), volume).as_ref() == Some(&copy) {
            // A node that has started again may have lost its snapshots.
            let keepers = self.keepers(&copy);
            if listed_with
                .replace(keepers.clone())
                .is_none_or(|it| keepers.iter().any(|new| !it.contains(new)))
                && let Err(error) = self.find_newest(&copy).await
            {
                // The next snapshot reports the problem if it lasts.
                tracing::warn!(%volume, error = format!("{error:#}"), "could not list snapshots");
            }
            if !self.publish_status(&copy).await {
                sleep(PUBLISH_RETRY_PAUSE).await;
            }
            if spread_at.is_none_or(|at| at.elapsed() >= SPREAD_RETRY_PAUSE)
                && self.can_spread(&copy)
            {
                if let Err(error) = self.spread(&copy).await {
                    let error = format!("{error:#}");
                    tracing::warn!(%volume, error, "could not copy snapshots to another node");
                }
                spread_at = Some(Instant::now());
            } else if self.is_due(&copy, seen_at, &mut used_since) {
                let _permit = self.scheduled.acquire().await;
                let progress = watch::Sender::default();
                // It has reported its outcome.
                let _ = self.take(volume, SnapshotReason::Scheduled, &progress).await;
            }
            conduct_io::tasks::next_tick(SCHEDULE_CHECK_INTERVAL).await;
        }
        let _turn = self.update(volume, |it| Arc::clone(&it.turn)).lock_owned().await;
        self.update(volume, |it| (it.status, it.last_try) = (None, None));
        self.ages.remove(&labels(volume));
        self.remove_work_folder(volume).await;
    }

    /// The daemons that answer, of the nodes that keep the newest snapshot.
    fn keepers(&self, copy: &VolumeCopy) -> Vec<Uid> {
        let (view, nodes) = (
            self.node.latest_view(),
            self.update_status(copy, |it| it.newest.as_ref()?.nodes.clone()),
        );
        let members = nodes.iter().flatten().filter_map(|it| view.members.get(it));
        members.filter(|it| it.status == Status::Alive).map(|it| it.uid).collect()
    }

    /// The schedule waits while instances start or fail: `before` could not run, and snapshots of a
    /// broken database would push out the good ones. `used_since` remembers when the first instance was
    /// ready, because each may be too short-lived for the first snapshot.
    fn is_due(&self, copy: &VolumeCopy, seen_at: Wall, used_since: &mut Option<Wall>) -> bool {
        let (view, state) = (self.node.latest_view(), self.update(&copy.volume, |it| it.clone()));
        let Some((_, bundle, SnapshotPolicy { every: Some(every), .. })) =
            snapshot_policy(&view, &copy.volume)
        else {
            return false;
        };
        let ready = bundle.instances.values().filter(|it| it.state == InstanceState::Ready);
        let started_at = ready.map(|it| it.since).min().map(|it| *used_since.get_or_insert(it));
        let is_stopped = bundle.scale() <= bundle.completed;
        let Some(since) = started_at.or(is_stopped.then_some(seen_at)) else { return false };
        let status = self.update_status(copy, |it| it.clone());
        // A new copy can have other data than the last snapshot, and so can an empty one after a start.
        let newest = status.newest.filter(|it| {
            it.copy == Some(copy.epoch)
                && (it.was_in_use || started_at.is_none())
                && it.survives(|node| is_member(&view, node))
        });
        let (newest, now) = (newest.map(|it| it.taken_at), clock::wall());
        view.quarantine.is_none()
            && !status.lacks_restic
            && state.turn.try_lock().is_ok()
            && (newest.is_some()
                || rules::has_passed(every.min(self.settings.first_span), since, now))
            && rules::is_due(every, newest.max(state.vain_pause), state.last_try, now)
    }

    /// Whether only this node has the newest snapshot, and another one could keep it. The volume has
    /// moved to its snapshots, or the cluster has got a second node.
    fn can_spread(&self, copy: &VolumeCopy) -> bool {
        let (view, newest) =
            (self.node.latest_view(), self.update_status(copy, |it| it.newest.clone()));
        let is_only_here = newest.is_some_and(|it| {
            it.survives(|node| *node == view.node)
                && !it.survives(|node| *node != view.node && is_member(&view, node))
        });
        is_only_here && view.quarantine.is_none() && !view.alive_cores().is_empty()
    }

    async fn spread(&self, copy: &VolumeCopy) -> anyhow::Result<()> {
        let turn = self.update(&copy.volume, |it| Arc::clone(&it.turn)).lock_owned().await;
        Replicas::prepare(self.nodes(&copy.volume).await?).await?;
        drop(turn);
        self.find_newest(copy).await
    }

    /// Corrects the status by what the repositories have.
    async fn find_newest(&self, copy: &VolumeCopy) -> anyhow::Result<()> {
        let volume = &copy.volume;
        let _turn = self.update(volume, |it| Arc::clone(&it.turn)).lock_owned().await;
        let _permit = self.listings.acquire().await?;
        let (found, unreachable) =
            self.read_all(volume, &self.credentials(volume, false).await?).await?;
        let list = SnapshotList { snapshots: self.merge(volume, &found), unreachable };
        let listed = list.find(SnapshotList::LATEST).ok().and_then(|latest| {
            let (repository, _) =
                found.iter().find(|(_, it)| it.complete.iter().any(|it| it.id == latest.id))?;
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

    /// The status begins with the newest snapshot that the cluster knows.
    pub(super) fn update_status<T>(
        &self,
        copy: &VolumeCopy,
        change: impl FnOnce(&mut SnapshotStatus) -> T,
    ) -> T {
        let view = self.node.latest_view();
        let inherited = || {
            let stored = view.objects.get::<SnapshotStatus>(&copy.volume.to_string());
            SnapshotStatus {
                copy: copy.epoch,
                newest: stored.and_then(|it| it.newest),
                failure: None,
                lacks_restic: false,
                has_destination: false,
            }
        };
        self.update(&copy.volume, |state| {
            let status = state.status.get_or_insert_with(inherited);
            status.copy = copy.epoch;
            change(status)
        })
    }

    /// Stores the status in the cluster, if it has changed. Returns false after a failure, which it logs.
    pub(super) async fn publish_status(&self, copy: &VolumeCopy) -> bool {
        let (view, volume) = (self.node.latest_view(), &copy.volume);
        if view.quarantine.is_some() || own_copy(&view, volume).as_ref() != Some(copy) {
            return true;
        }
        let lacks_restic = find_restic(&self.settings.restic.program).is_err();
        // An agent cannot read it, and always has a core node for its snapshots.
        let has_destination = self.destination().is_ok_and(|it| it.location().is_some());
        let status = self.update_status(copy, |it| {
            (it.lacks_restic, it.has_destination) = (lacks_restic, has_destination);
            it.clone()
        });
        let name = volume.to_string();
        if view.objects.get::<SnapshotStatus>(&name).as_ref() == Some(&status) {
            return true;
        }
        let stored = if view.is_agent(view.node) {
            let request = RecordSnapshots { volume: volume.clone(), status };
            ask_core_nodes(&self.net, &view, &request).await.map_err(anyhow::Error::msg)
        } else {
            first_voter::change(&self.node, Command::set(&name, &status)).await
        };
        if let Err(error) = &stored {
            tracing::warn!(%volume, error = format!("{error:#}"), "could not record the snapshots");
        }
        stored.is_ok()
    }
}

fn is_member(view: &View, node: &NodeKey) -> bool {
    view.members.get(node).is_some_and(|it| !matches!(it.status, Status::Down | Status::Left))
}

/// Records the snapshots of a volume of the sender, which is an agent.
#[derive(Serialize, Deserialize)]
pub struct RecordSnapshots {
    volume: VolumeId,
    status: SnapshotStatus,
}

impl PeerRequest for RecordSnapshots {
    const NAME: &'static str = "recordSnapshots";
    type Response = ();

    fn need(&self) -> Need<'_> {
        Need::RoomForVolume(&self.volume)
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        first_voter::change(&app.node, Command::set(&self.volume.to_string(), &self.status)).await
    }
}
