//! Takes a single snapshot of a volume:
//!
//! 1. The `before` hook runs in an instance.
//! 2. restic reads the volume while it is in use.
//! 3. If files may have changed meanwhile, restic rereads them with the instances paused. This
//!    makes the snapshot crash-consistent.
//! 4. The `after` hook runs, even after a failure.
//! 5. The snapshot is tagged as complete, and the retention policy is applied.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail, ensure};
use conduct_api::{
    SessionAction, SessionFrame, SessionRequest, SnapshotEvent, SnapshotProgress, SnapshotReason,
    SnapshotReport,
};
use conduct_base::app::{App, host_of};
use conduct_base::clock;
use conduct_base::node::random_id;
use conduct_base::peer_access::PeerPermission;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_io::tasks::{spawn_blocking, spawn_once};
use conduct_model::{InstanceId, SnapshotPolicy, SortedSet, TimeSpan, VolumeId};
use conduct_net::Sender;
use conduct_node::{Command, InstanceState};
use conduct_volumes::HeldCopy;
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::snapshots::changes::{mark_uncertain, newest_change};
use crate::snapshots::replicas::Replicas;
use crate::snapshots::restic::{Backup, BackupLine, Gate, Location, Repository, find_restic};
use crate::snapshots::rules;
use crate::snapshots::status::{NewestSnapshot, snapshot_policy};
use crate::snapshots::store::{Credentials, Snapshots, external_location, labels, local_copy};

/// Maximum time that a write can still be in progress after it has updated the file's ctime.
const CTIME_LAG_MAX: Duration = Duration::from_secs(1);
/// Number of trailing stderr bytes kept for the error message of a failed hook.
const OUTPUT_BYTES_MAX: usize = 300;

/// Substring of restic's error message when repository files are missing.
const MISSING_DATA: &str = "missing in repo";

const MOVED: &str = "the volume was moved, restored or removed during the snapshot";

type Progress = watch::Sender<SnapshotProgress>;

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

    /// Takes a snapshot of a local volume, and reports the outcome as an event and in the metrics.
    pub async fn take(
        &self,
        volume: &VolumeId,
        reason: SnapshotReason,
        progress: &Progress,
    ) -> Result<SnapshotReport, String> {
        begin_step(progress, "waiting for another snapshot");
        let _guard = self.update(volume, |state| Arc::clone(&state.write_lock)).lock_owned().await;
        begin_step(progress, "preparing");
        let copy = local_copy(&self.node.latest_view(), volume);
        let outcome = Box::pin(self.take_locked(volume, reason, progress)).await;
        let outcome = outcome.map_err(|error| format!("{error:#}"));

        let summary = match &outcome {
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

        if let Some(copy) = copy {
            self.update_status(&copy, |status| status.failure = outcome.as_ref().err().cloned());
            self.publish_status(&copy).await;
        }

        let bundle = snapshot_policy(&self.node.latest_view(), volume).map(|(bundle, ..)| bundle);
        let report = Command::ReportSnapshot { volume: volume.clone(), bundle, outcome: summary };
        // Only fails while the daemon is shutting down.
        let _ = self.node.command(random_id(), report).await;
        outcome
    }

    async fn take_locked(
        &self,
        volume: &VolumeId,
        reason: SnapshotReason,
        progress: &Progress,
    ) -> anyhow::Result<SnapshotReport> {
        let view = self.node.view().await?;
        let host = host_of(&view, view.node);
        find_restic(&self.settings.restic.binary).with_context(|| format!("on {host}"))?;
        let copy = local_copy(&view, volume)
            .with_context(|| format!("the volume is no longer on {host}"))?;
        let held = self.runtime.volumes().hold(&copy).await?;
        let credentials = self.credentials(volume, true).await?;
        let repository = self.open_for_writing(volume, &credentials).await?;

        let view = self.node.view().await?;
        let declared = snapshot_policy(&view, volume);
        let policy = declared.as_ref().map(|(.., policy)| policy);
        let instances = declared.iter().flat_map(|(_, bundle, _)| &bundle.instances);
        let mut ready = instances.filter(|(_, instance)| {
            instance.node == view.node && instance.state == InstanceState::Ready
        });
        let mut job = Job {
            snapshots: self,
            volume,
            held: &held,
            policy: policy.cloned().unwrap_or_default(),
            instance: ready.next().map(|(id, _)| *id),
            repository: &repository,
            progress,
            report: SnapshotReport::default(),
        };

        let backup = job.run().await;
        if backup.is_err()
            && local_copy(&self.node.latest_view(), volume).as_ref() == Some(&copy)
            && let Err(error) = repository.forget_failed().await
        {
            tracing::warn!(%volume, error = format!("{error:#}"), "could not delete failed snapshots");
        }
        let backup = backup?;

        let mut report = job.report;
        let was_in_use = job.instance.is_some();
        drop(held);
        if matches!(&repository.location, Location::Nodes(replicas) if replicas.holders == [view.node])
        {
            report.warnings.push(
                "the snapshot is on the same node as the volume, because the cluster has no \
                 other core node; choose another destination with: conduct volume destination"
                    .to_owned(),
            );
        }

        begin_step(progress, "finishing");
        let current_view = self.node.view().await?;
        ensure!(current_view.quarantine.is_none(), "{host} has lost quorum");
        ensure!(local_copy(&current_view, volume).as_ref() == Some(&copy), MOVED);
        repository.complete(&backup, reason).await?;

        let (found, _) = self.read_all(volume, &credentials).await?;
        let all = self.merge(volume, &found);
        let mut originals = found.iter().flat_map(|(_, contents)| &contents.originals);
        let id = originals.find(|(original, _)| original.starts_with(&backup.summary.snapshot_id));
        let taken = all.iter().find(|snapshot| id.is_some_and(|(_, id)| *id == snapshot.id));
        report.snapshot = taken.context("the repository does not list the new snapshot")?.clone();
        if reason != SnapshotReason::BeforeRestore {
            let newest = NewestSnapshot {
                id: report.snapshot.id.clone(),
                taken_at: report.snapshot.taken_at.0,
                nodes: repository.nodes(),
                copy: Some(copy.epoch),
                was_in_use,
            };
            self.update_status(&copy, |status| status.newest = Some(newest));
        }

        let mut unneeded = rules::select_for_deletion(&all, policy, clock::wall());
        // Always keep the new snapshot, which clock skew can make look older. Before a restore,
        // keep all, since it may read any of them.
        unneeded.retain(|id| *id != report.snapshot.id && reason != SnapshotReason::BeforeRestore);
        if let Err(error) = self.forget(&found, &unneeded).await {
            // The new snapshot shares data with earlier ones, so it is affected too.
            if format!("{error:#}").contains(MISSING_DATA) {
                self.update_status(&copy, |status| status.newest = None);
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
        let (repository, exists) = match external_location(&client, &credentials.destination)? {
            Some(location) => {
                let repository = self.repository(volume, location, credentials);
                let exists = repository.contents().await?.is_some();
                (repository, exists)
            }
            None => {
                let (replicas, exists) = Replicas::prepare(client).await?;
                (self.repository(volume, Location::Nodes(replicas), credentials), exists)
            }
        };
        if !exists {
            repository.create().await?;
        }
        Ok(repository)
    }
}

struct Job<'a> {
    snapshots: &'a Snapshots,
    volume: &'a VolumeId,
    held: &'a HeldCopy,
    policy: SnapshotPolicy,
    /// Instance in which the snapshot's `before` and `after` hooks run.
    instance: Option<InstanceId>,
    repository: &'a Repository,
    progress: &'a Progress,
    report: SnapshotReport,
}

impl Job<'_> {
    async fn run(&mut self) -> anyhow::Result<Backup> {
        if self.instance.is_none() && !self.policy.before.is_empty() {
            if !self.instances().await?.is_empty() {
                let warning = "the before command did not run, because no instance is ready";
                self.report.warnings.push(warning.to_owned());
            }
            self.policy.pause = self.policy.pause.or(SnapshotPolicy::default().pause);
        }

        let held = self.held;
        let work = async {
            self.run_hook("before", &self.policy.before).await?;
            self.read_volume().await
        };
        let backup = tokio::select! {
            () = held.recalled() => Err(anyhow!(MOVED)),
            backup = work => backup,
        };

        match (backup, self.run_hook("after", &self.policy.after).await) {
            (Err(first), Err(second)) => bail!("{first:#}; then {second:#}"),
            (backup, after) => {
                self.report.warnings.extend(after.err().map(|error| format!("{error:#}")));
                backup
            }
        }
    }

    async fn read_volume(&mut self) -> anyhow::Result<Backup> {
        let started_at = SystemTime::now() - CTIME_LAG_MAX;
        let live = self
            .repository
            .back_up(self.held.dir(), None, self.progress_reporter("reading"))
            .await?;
        self.report.added_bytes = live.summary.data_added;
        let Some(limit) = self.policy.pause else {
            self.report.warnings.extend(
                live.read_error.iter().map(|reason| format!("a file is missing: {reason}")),
            );
            return Ok(live);
        };

        if live.read_error.is_none()
            && self.instances().await?.is_empty()
            && self.inspect(newest_change).await? < started_at
        {
            return Ok(live);
        }

        let (paused, span) = self.read_paused(started_at, limit).await?;
        if let Some(reason) = &paused.read_error {
            bail!("could not read all files: {reason}");
        }
        self.report.added_bytes += paused.summary.data_added;
        self.report.paused_ms = span.map(|duration| duration.as_millis() as u64);
        Ok(paused)
    }

    /// Backs up the changed files while the instances are paused. Also returns the duration of the
    /// pause, if any instance was paused.
    async fn read_paused(
        &self,
        started_at: SystemTime,
        limit: TimeSpan,
    ) -> anyhow::Result<(Backup, Option<Duration>)> {
        let gate = Gate::create(self.repository)?;
        let _guard = self.snapshots.pause_lock.lock().await;
        let mut backup = pin!(self.repository.back_up(
            self.held.dir(),
            Some(&gate),
            self.progress_reporter("reading changes")
        ));
        let closed_gate = tokio::select! {
            reached = gate.wait_for_restic() => reached?,
            result = &mut backup => return Err(result.err().unwrap_or(anyhow!("restic did not wait for the pause"))),
        };

        let instances = self.instances().await?;
        let since = Instant::now();
        let pause_timeout = Duration::from_millis(limit.as_millis());
        let paused = async {
            let pauses = instances
                .iter()
                .map(|instance| self.snapshots.runtime.pause(*instance, pause_timeout));
            let pauses: Vec<_> = try_join_all(pauses).await?.into_iter().flatten().collect();
            let mapped: SortedSet<u64> =
                pauses.iter().flat_map(|pause| pause.mapped_files.iter().copied()).collect();
            let newest = self.inspect(move |dir| mark_uncertain(dir, started_at, &mapped)).await?;
            drop(closed_gate);
            let backup = backup.await?;
            ensure!(
                self.inspect(newest_change).await? == newest,
                "files changed during the pause: an instance has just started, or cannot be paused"
            );
            Ok((backup, (!pauses.is_empty()).then(|| since.elapsed())))
        };

        timeout(pause_timeout, paused).await.map_err(|_| {
            self.snapshots
                .update(self.volume, |state| state.pause_timed_out_at = Some(clock::wall()));
            anyhow!(
                "the files that changed could not be read within a pause of {limit}; raise \
                 the volume's snapshots.pause, or write a dump in the before command and set \
                 pause = off"
            )
        })?
    }

    /// Returns all instances on this node that use the volume.
    async fn instances(&self) -> anyhow::Result<Vec<InstanceId>> {
        let view = self.snapshots.node.view().await?;
        let users = view.bundles.values().filter(|bundle| {
            bundle
                .descriptor
                .as_ref()
                .is_some_and(|descriptor| descriptor.volume_use(self.volume).is_some())
        });
        let instances = users.flat_map(|bundle| &bundle.instances);
        Ok(instances
            .filter(|(_, instance)| instance.node == view.node)
            .map(|(id, _)| *id)
            .collect())
    }

    async fn inspect(
        &self,
        walk: impl FnOnce(&Path) -> io::Result<SystemTime> + Send + 'static,
    ) -> anyhow::Result<SystemTime> {
        let dir = self.held.dir().to_owned();
        spawn_blocking(move || walk(&dir)).await?.context("could not look for changed files")
    }

    fn progress_reporter(&self, step: &str) -> impl Fn(&BackupLine) {
        begin_step(self.progress, step);
        |line| {
            self.progress.send_modify(|progress| {
                progress.done_bytes = line.bytes_done;
                progress.total_bytes = line.total_bytes;
            });
        }
    }

    async fn run_hook(&self, name: &str, args: &[String]) -> anyhow::Result<()> {
        let (Some(instance), Some(binary)) = (self.instance, args.first()) else {
            return Ok(());
        };
        begin_step(self.progress, &format!("running {binary}"));
        let request = SessionRequest {
            instance,
            component: self.policy.component.clone(),
            action: SessionAction::Exec {
                command: args.to_vec(),
                terminal: None,
                options: Default::default(),
            },
            // The command comes from the bundle itself.
            is_admin: true,
        };

        let (mut client, server) = tokio::io::duplex(SessionFrame::CONTENT_BYTES_MAX);
        let session = async move {
            client.write_all(&SessionFrame::Data(Vec::new()).encode()).await?;
            let mut received = Vec::new();
            let mut output = Vec::new();
            while client.read_buf(&mut received).await? > 0 {
                while let Some(frame) = SessionFrame::take(&mut received)? {
                    match frame {
                        SessionFrame::Exit(0) => return Ok(()),
                        SessionFrame::Exit(status) => {
                            let output = String::from_utf8_lossy(&output);
                            let last = output.lines().rfind(|line| !line.trim().is_empty());
                            bail!(
                                "exited with status {status}{}",
                                last.map(|line| format!(": {line}")).unwrap_or_default()
                            )
                        }
                        SessionFrame::Failed(reason) => bail!(reason),
                        SessionFrame::Stderr(bytes) => output.extend(bytes),
                        _ => {}
                    }
                    output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
                }
            }
            bail!("the session ended early")
        };

        let limit = self.policy.timeout;
        let both = async {
            tokio::join!(session, self.snapshots.runtime.serve_session(&request, server)).0
        };
        let timed = timeout(Duration::from_millis(limit.as_millis()), Box::pin(both)).await;
        let result = timed.unwrap_or_else(|_| Err(anyhow!("it did not finish within {limit}")));
        result.with_context(|| format!("the {name} command ({binary}) failed"))
    }
}

fn begin_step(progress: &Progress, step: &str) {
    progress
        .send_replace(SnapshotProgress { step: step.to_owned(), ..SnapshotProgress::default() });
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

    fn permission(&self) -> PeerPermission<'_> {
        PeerPermission::CoreOnly
    }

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
