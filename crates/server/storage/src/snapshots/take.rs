//! Takes a snapshot of a volume and of those that are used together with it. `capture.rs` reads
//! them. Each snapshot is then tagged as complete, and the retention policy is applied.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use conduct_api::{SnapshotEvent, SnapshotProgress, SnapshotReason, SnapshotReport};
use conduct_base::app::{App, host_of};
use conduct_base::clock;
use conduct_base::node::random_id;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_io::tasks::spawn_once;
use conduct_model::{InstanceId, SnapshotPolicy, SortedMap, TimeSpan, VolumeCopy, VolumeId};
use conduct_net::Sender;
use conduct_node::{Command, InstanceState, View};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::timeout;

use crate::snapshots::capture::{
    Capture, Frozen, Job, MOVED, PauseExceeded, Progress, Source, begin_step,
};
use crate::snapshots::replicas::Replicas;
use crate::snapshots::restic::{Backup, Location, Repository, find_restic};
use crate::snapshots::rules;
use crate::snapshots::status::{NewestSnapshot, snapshot_group, snapshot_policy};
use crate::snapshots::store::{Credentials, Snapshots, labels, local_copy};

/// Substring of restic's error message when repository files are missing.
const MISSING_DATA: &str = "missing in repo";

impl Snapshots {
    /// Takes a snapshot of a local volume and streams each [`SnapshotEvent`] as a JSON line. The
    /// snapshot continues if the client disconnects.
    async fn serve_request(
        self: Arc<Self>,
        volume: VolumeId,
        reason: SnapshotReason,
        mut client: impl AsyncWrite + Unpin,
    ) -> anyhow::Result<()> {
        let (progress, latest) = watch::channel(SnapshotProgress::default());
        let mut task =
            spawn_once("snapshot", async move { self.take(&volume, reason, &progress).await });
        loop {
            let event = match timeout(PROGRESS_INTERVAL, &mut task).await {
                Ok(result) => result?.map_or_else(SnapshotEvent::Failed, SnapshotEvent::Done),
                Err(_) => SnapshotEvent::Progress(latest.borrow().clone()),
            };
            client.write_all((serde_json::to_string(&event)? + "\n").as_bytes()).await?;
            client.flush().await?;
            if !matches!(event, SnapshotEvent::Progress(_)) {
                return Ok(client.shutdown().await?);
            }
        }
    }

    /// Takes a snapshot of a local volume's group, after any other that is in progress.
    pub async fn take(
        &self,
        volume: &VolumeId,
        reason: SnapshotReason,
        progress: &Progress,
    ) -> Result<SnapshotReport, String> {
        begin_step(progress, "waiting for another snapshot");
        let view = self.node.view().await.map_err(|error| error.to_string())?;
        let group = snapshot_group(&view, volume, reason);
        let _guards = self.lock_all(&group).await;
        Box::pin(self.take_locked(volume, &group, reason, None, progress)).await
    }

    /// Takes the write locks of a group. Groups are sorted, so overlapping ones cannot deadlock.
    pub(crate) async fn lock_all(&self, group: &[VolumeCopy]) -> Vec<OwnedMutexGuard<()>> {
        let mut guards = Vec::new();
        for copy in group {
            let lock = self.update(&copy.volume, |state| Arc::clone(&state.write_lock));
            guards.push(lock.lock_owned().await);
        }
        guards
    }

    /// Takes a snapshot of `volume` and the rest of its `group`, whose write locks the caller
    /// holds, or stores the one in `frozen`. Reports the outcomes as events and in the metrics.
    pub(super) async fn take_locked(
        &self,
        volume: &VolumeId,
        group: &[VolumeCopy],
        reason: SnapshotReason,
        frozen: Option<Frozen>,
        progress: &Progress,
    ) -> Result<SnapshotReport, String> {
        let view = self.node.latest_view();
        if group.is_empty() {
            return Err(format!("the volume is no longer on {}", host_of(&view, view.node)));
        }

        begin_step(progress, "preparing");
        let (sources, capture) = match Box::pin(self.capture(group, reason, frozen, progress)).await
        {
            Ok(captured) => captured,
            Err(error) => {
                let outcome = Err(format!("{error:#}"));
                let every = |id: &VolumeId| snapshot_policy(&view, id)?.2.every;
                for copy in group {
                    // A volume with another schedule may succeed, and must not share the backoff.
                    if every(&copy.volume) != every(volume) {
                        continue;
                    }
                    if error.is::<PauseExceeded>() {
                        self.update(&copy.volume, |state| {
                            state.pause_timed_out_at = Some(clock::wall());
                        });
                    }
                    self.report(copy, &outcome).await;
                }
                return outcome;
            }
        };

        begin_step(progress, "finishing");
        let limit = sources.iter().filter_map(|source| source.policy.pause).max();
        let fits_schedule =
            capture.pause <= limit.map(|span| Duration::from_millis(span.as_millis()));
        let mut outcomes = SortedMap::new();
        for (source, backup) in sources.iter().zip(&capture.backups) {
            if fits_schedule || reason == SnapshotReason::Scheduled {
                self.update(&source.copy.volume, |state| state.pause_timed_out_at = None);
            }
            let outcome = Box::pin(self.finish(source, backup, &capture, reason)).await;
            let outcome = outcome.map_err(|error| format!("{error:#}"));
            self.report(&source.copy, &outcome).await;
            outcomes.insert(source.copy.volume.clone(), outcome);
        }

        let mut report = outcomes.remove(volume).expect("a volume is in its own group")?;
        for (other, outcome) in outcomes {
            match outcome {
                Ok(_) => report.other_volumes.push(other.to_string()),
                Err(error) => {
                    report.warnings.push(format!("the snapshot of {other} failed: {error}"));
                }
            }
        }
        Ok(report)
    }

    pub(super) async fn report(&self, copy: &VolumeCopy, outcome: &Result<SnapshotReport, String>) {
        let volume = &copy.volume;
        let summary = match outcome {
            Ok(SnapshotReport { snapshot, paused_ms, warnings, .. }) => {
                self.update(volume, |state| state.last_failure = None);
                let stored = format!(
                    "{}, stored on {}",
                    snapshot.short_id(),
                    snapshot.stored_on.join(" and ")
                );
                let paused = paused_ms
                    .map(|millis| format!("instances paused for {}", TimeSpan::millis(millis)));
                let parts = [stored].into_iter().chain(paused).chain(warnings.iter().cloned());
                Ok(parts.collect::<Vec<_>>().join("; "))
            }
            Err(error) => {
                self.update(volume, |state| state.last_failure = Some(clock::wall()));
                self.failures.get_or_create(&labels(volume)).inc();
                Err(error.clone())
            }
        };

        self.update_status(copy, |status| status.failure = outcome.as_ref().err().cloned());
        self.publish_status(copy).await;

        let spec = snapshot_policy(&self.node.latest_view(), volume).map(|(spec, ..)| spec);
        let report = Command::ReportSnapshot { volume: volume.clone(), spec, outcome: summary };
        // Only fails while the daemon is shutting down.
        let _ = self.node.command(random_id(), report).await;
    }

    async fn capture(
        &self,
        group: &[VolumeCopy],
        reason: SnapshotReason,
        frozen: Option<Frozen>,
        progress: &Progress,
    ) -> anyhow::Result<(Vec<Source>, Capture)> {
        let mut sources = Vec::new();
        for copy in group {
            sources.push(self.prepare(copy).await?);
        }

        let job = Job { snapshots: self, sources: &sources, reason, progress };
        let capture = match frozen {
            Some(frozen) => job.read_snapshots(frozen).await,
            None => job.run().await,
        };
        for Source { copy, repository, .. } in &sources {
            let volume = &copy.volume;
            if capture.is_err()
                && local_copy(&self.node.latest_view(), volume).as_ref() == Some(copy)
                && let Err(error) = repository.forget_failed().await
            {
                tracing::warn!(%volume, error = format!("{error:#}"), "could not delete failed snapshots");
            }
        }
        Ok((sources, capture?))
    }

    async fn prepare(&self, copy: &VolumeCopy) -> anyhow::Result<Source> {
        let volume = &copy.volume;
        let view = self.node.view().await?;
        let host = host_of(&view, view.node);
        find_restic(&self.restic.binary).with_context(|| format!("on {host}"))?;
        ensure!(local_copy(&view, volume).as_ref() == Some(copy), MOVED);
        let credentials = self.credentials(volume, true).await?;
        let repository = self.open_for_writing(volume, &credentials).await?;

        let (policy, instance) = policy_and_instance(&*self.node.view().await?, volume);
        Ok(Source { copy: copy.clone(), policy, instance, credentials, repository })
    }

    /// Tags a backup as complete and applies the retention policy.
    async fn finish(
        &self,
        source: &Source,
        backup: &Backup,
        capture: &Capture,
        reason: SnapshotReason,
    ) -> anyhow::Result<SnapshotReport> {
        let Source { copy, credentials, repository, .. } = source;
        let volume = &copy.volume;
        let view = self.node.view().await?;
        let mut report = SnapshotReport {
            added_bytes: backup.summary.data_added,
            paused_ms: capture.pause.map(|duration| duration.as_millis() as u64),
            warnings: capture.warnings.clone(),
            ..SnapshotReport::default()
        };
        if matches!(&repository.location, Location::Nodes(replicas) if replicas.holders == [view.node])
        {
            report.warnings.push(
                "the snapshot is on the same node as the volume, because the cluster has no \
                 other core node; for off-site copies, see: conduct backup status"
                    .to_owned(),
            );
        }

        ensure!(view.quarantine.is_none(), "{} has lost quorum", host_of(&view, view.node));
        ensure!(local_copy(&view, volume).as_ref() == Some(copy), MOVED);
        repository.complete(backup, reason, capture.taken_at).await?;

        let (found, _) = self.read_all(volume, credentials).await?;
        let all = self.merge(volume, &found);
        let mut originals = found.iter().flat_map(|(_, contents)| &contents.originals);
        let id = originals.find(|(original, _)| original.starts_with(&backup.summary.snapshot_id));
        let taken = all.iter().find(|snapshot| id.is_some_and(|(_, id)| *id == snapshot.id));
        report.snapshot = taken.context("the repository does not list the new snapshot")?.clone();
        // These snapshots expire, so they must not postpone scheduled ones.
        if !matches!(reason, SnapshotReason::BeforeRestore | SnapshotReason::BeforeRelease) {
            let newest = NewestSnapshot {
                id: report.snapshot.id.clone(),
                taken_at: report.snapshot.taken_at.0,
                nodes: repository.nodes(),
                copy: Some(copy.epoch),
                was_in_use: source.instance.is_some(),
            };
            self.update_status(copy, |status| status.newest = Some(newest));
        }

        let policy = snapshot_policy(&view, volume).map(|(.., policy)| policy);
        let mut unneeded = rules::select_for_deletion(&all, policy.as_ref(), clock::wall());
        // Always keep the new snapshot, which clock skew can make look older. Before a restore,
        // keep all, since it may read any of them.
        unneeded.retain(|id| *id != report.snapshot.id && reason != SnapshotReason::BeforeRestore);
        if let Err(error) = self.forget(&found, &unneeded).await {
            // The new snapshot shares data with earlier ones, so it is affected too.
            if format!("{error:#}").contains(MISSING_DATA) {
                self.update_status(copy, |status| status.newest = None);
                bail!(
                    "the snapshots on {} are damaged: repository files are missing. Move that \
                     repository aside, and the next snapshot will create a new one",
                    repository.locations().join(" and ")
                );
            }
            report.warnings.push(format!("could not delete old snapshots: {error:#}"));
        }
        Ok(report)
    }

    async fn open_for_writing(
        &self,
        volume: &VolumeId,
        credentials: &Credentials,
    ) -> anyhow::Result<Repository> {
        let client = self.replica_client(volume).await?;
        let (replicas, exists) = Replicas::prepare(client).await?;
        let repository = self.repository(volume, Location::Nodes(replicas), credentials);
        if !exists {
            repository.create().await?;
        }
        Ok(repository)
    }
}

/// Returns a local volume's snapshot policy, and the instance in which its hooks run.
pub(super) fn policy_and_instance(
    view: &View,
    volume: &VolumeId,
) -> (SnapshotPolicy, Option<InstanceId>) {
    let Some((_, spec, policy)) = snapshot_policy(view, volume) else { return Default::default() };
    let ready = spec
        .instances
        .iter()
        .find(|(_, instance)| instance.node == view.node && instance.state == InstanceState::Ready);
    (policy, ready.map(|(id, _)| *id))
}

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Request to take a snapshot of a volume on the receiving node and stream its progress.
#[derive(Serialize, Deserialize)]
pub struct TakeSnapshot {
    pub(super) volume: VolumeId,
    pub(super) reason: SnapshotReason,
}

impl StreamRequest for TakeSnapshot {
    const NAME: &'static str = "snapshot";

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        Arc::clone(app.extension::<Snapshots>())
            .serve_request(self.volume, self.reason, stream)
            .await
    }

    async fn reject(&self, reason: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        let line = serde_json::to_string(&SnapshotEvent::Failed(reason))? + "\n";
        Ok(stream.write_all(line.as_bytes()).await?)
    }
}
