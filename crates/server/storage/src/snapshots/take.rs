//! The steps of one snapshot.
//!
//! 1. The command `before` runs in an instance.
//! 2. restic reads the volume while it is in use.
//! 3. If a file has changed meanwhile, the instances are paused, and restic reads the changed files
//!    again. The snapshot is then what a power failure at that moment would have left.
//! 4. The command `after` runs, also after a failure.
//! 5. The snapshot is marked as complete, and those that are not needed any more are deleted.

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
use conduct_base::peer_access::Need;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_io::tasks::{spawn_blocking, spawn_once};
use conduct_model::{InstanceId, SnapshotPolicy, SortedSet, Span, VolumeId};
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
use crate::snapshots::status::{NewestSnapshot, snapshot_policy, volume_users};
use crate::snapshots::store::{Credentials, Snapshots, external, labels, own_copy};

/// A write can end this long after the time that its file got.
const CHANGE_TIME_ERROR_MAX: Duration = Duration::from_secs(1);
/// Of the output of a command that failed.
const OUTPUT_BYTES_MAX: usize = 300;

/// What restic says when it finds that files of a repository are gone.
const MISSING_DATA: &str = "missing in repo";

const MOVED: &str = "the volume was moved, restored or removed meanwhile";

type Progress = watch::Sender<SnapshotProgress>;

impl Snapshots {
    /// Takes a snapshot of a volume of this node, and writes each [`SnapshotEvent`] as a line. The
    /// snapshot goes on if the caller hangs up.
    async fn serve_request(
        self: Arc<Self>,
        volume: VolumeId,
        reason: SnapshotReason,
        mut caller: impl AsyncWrite + Unpin,
    ) -> anyhow::Result<()> {
        let (progress, latest) = watch::channel(SnapshotProgress::default());
        let mut taking =
            spawn_once("snapshot", async move { self.take(&volume, reason, &progress).await });
        loop {
            let event = match timeout(PROGRESS_INTERVAL, &mut taking).await {
                Ok(ended) => ended?.map_or_else(SnapshotEvent::Failed, SnapshotEvent::Done),
                Err(_) => SnapshotEvent::Progress(latest.borrow().clone()),
            };
            caller.write_all((serde_json::to_string(&event)? + "\n").as_bytes()).await?;
            caller.flush().await?;
            if !matches!(event, SnapshotEvent::Progress(_)) {
                return Ok(caller.shutdown().await?);
            }
        }
    }

    /// Takes a snapshot of a volume of this node, and reports the outcome as an event and in the metrics.
    pub async fn take(
        &self,
        volume: &VolumeId,
        reason: SnapshotReason,
        progress: &Progress,
    ) -> Result<SnapshotReport, String> {
        begin_step(progress, "waiting for another snapshot");
        let _turn = self.update(volume, |it| Arc::clone(&it.turn)).lock_owned().await;
        begin_step(progress, "preparing");
        let copy = own_copy(&self.node.latest_view(), volume);
        let outcome = Box::pin(self.take_in_turn(volume, reason, progress)).await;
        let outcome = outcome.map_err(|error| format!("{error:#}"));
        let told = match &outcome {
            Ok(SnapshotReport { snapshot, paused_ms, warnings, .. }) => {
                self.update(volume, |it| it.last_try = None);
                let kept =
                    format!("{}, kept on {}", snapshot.short_id(), snapshot.kept_on.join(" and "));
                let paused =
                    paused_ms.map(|it| format!("instances paused for {}", Span::millis(it)));
                let parts = [kept].into_iter().chain(paused).chain(warnings.iter().cloned());
                Ok(parts.collect::<Vec<_>>().join("; "))
            }
            Err(why) => {
                self.update(volume, |it| it.last_try = Some(clock::wall()));
                self.failures.get_or_create(&labels(volume)).inc();
                Err(why.clone())
            }
        };
        if let Some(copy) = copy {
            self.update_status(&copy, |it| it.failure = outcome.as_ref().err().cloned());
            self.publish_status(&copy).await;
        }
        let bundle = snapshot_policy(&self.node.latest_view(), volume).map(|(bundle, ..)| bundle);
        let report = Command::ReportSnapshot { volume: volume.clone(), bundle, outcome: told };
        // Fails only when the daemon ends.
        let _ = self.node.command(random_id(), report).await;
        outcome
    }

    async fn take_in_turn(
        &self,
        volume: &VolumeId,
        reason: SnapshotReason,
        progress: &Progress,
    ) -> anyhow::Result<SnapshotReport> {
        let view = self.node.view().await?;
        let host = host_of(&view, view.node);
        find_restic(&self.settings.restic.program).with_context(|| format!("on {host}"))?;
        let copy = own_copy(&view, volume)
            .with_context(|| format!("the volume is not on {host} any more"))?;
        let held = self.runtime.volumes().hold(&copy).await?;
        let credentials = self.credentials(volume, true).await?;
        let repository = self.open_for_writing(volume, &credentials).await?;
        let view = self.node.view().await?;
        let declared = snapshot_policy(&view, volume);
        let policy = declared.as_ref().map(|(.., policy)| policy);
        let instances = declared.iter().flat_map(|(_, bundle, _)| &bundle.instances);
        let mut ready =
            instances.filter(|(_, it)| it.node == view.node && it.state == InstanceState::Ready);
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
            && own_copy(&self.node.latest_view(), volume).as_ref() == Some(&copy)
            && let Err(error) = repository.forget_failed().await
        {
            tracing::warn!(%volume, error = format!("{error:#}"), "could not delete failed snapshots");
        }
        let backup = backup?;
        let (mut report, was_in_use) = (job.report, job.instance.is_some());
        drop(held);
        if matches!(&repository.location, Location::Nodes(replicas) if replicas.on == [view.node]) {
            report.warnings.push(
                "the snapshot is on the same node as the volume, because the cluster has no other \
                 core node; choose another place with: conduct volume destination"
                    .to_owned(),
            );
        }

        begin_step(progress, "finishing");
        let present = self.node.view().await?;
        ensure!(present.quarantine.is_none(), "{host} has lost its quorum");
        ensure!(own_copy(&present, volume).as_ref() == Some(&copy), MOVED);
        repository.complete(&backup, reason).await?;
        let (found, _) = self.read_all(volume, &credentials).await?;
        let all = self.merge(volume, &found);
        let mut originals = found.iter().flat_map(|(_, it)| &it.originals);
        let id = originals.find(|(original, _)| original.starts_with(&backup.summary.snapshot_id));
        let taken = all.iter().find(|it| id.is_some_and(|(_, id)| *id == it.id));
        report.snapshot = taken.context("the repository does not list the new snapshot")?.clone();
        if reason != SnapshotReason::BeforeRestore {
            let newest = NewestSnapshot {
                id: report.snapshot.id.clone(),
                taken_at: report.snapshot.taken_at.0,
                nodes: repository.nodes(),
                copy: Some(copy.epoch),
                was_in_use,
            };
            self.update_status(&copy, |it| it.newest = Some(newest));
        }
        let mut unneeded = rules::to_forget(&all, policy, clock::wall());
        // After a wrong clock the new one is not the newest. A restore is about to read any of them.
        unneeded.retain(|id| *id != report.snapshot.id && reason != SnapshotReason::BeforeRestore);
        if let Err(error) = self.forget(&found, &unneeded).await {
            // The new snapshot builds on the data of earlier ones.
            if format!("{error:#}").contains(MISSING_DATA) {
                self.update_status(&copy, |it| it.newest = None);
                bail!(
                    "the snapshots on {} are damaged: files of the repository are missing. Move that \
                     repository away, and the next snapshot begins a new one",
                    repository.places().join(" and ")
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
        let nodes = self.nodes(volume).await?;
        let (repository, exists) = match external(&nodes, &credentials.destination)? {
            Some(location) => {
                let repository = self.repository(volume, location, credentials);
                let exists = repository.contents().await?.is_some();
                (repository, exists)
            }
            None => {
                let (replicas, exists) = Replicas::prepare(nodes).await?;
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
    /// The one that runs the commands.
    instance: Option<InstanceId>,
    repository: &'a Repository,
    progress: &'a Progress,
    report: SnapshotReport,
}

impl Job<'_> {
    async fn run(&mut self) -> anyhow::Result<Backup> {
        if self.instance.is_none() && !self.policy.before.is_empty() {
            if !self.instances().await?.is_empty() {
                let warning = "the command before did not run, because no instance is ready";
                self.report.warnings.push(warning.to_owned());
            }
            self.policy.pause = self.policy.pause.or(SnapshotPolicy::default().pause);
        }
        let held = self.held;
        let work = async {
            self.run_command("before", &self.policy.before).await?;
            self.read_volume().await
        };
        let backup = tokio::select! {
            () = held.recalled() => Err(anyhow!(MOVED)),
            backup = work => backup,
        };
        match (backup, self.run_command("after", &self.policy.after).await) {
            (Err(first), Err(second)) => bail!("{first:#}; then {second:#}"),
            (backup, after) => {
                self.report.warnings.extend(after.err().map(|error| format!("{error:#}")));
                backup
            }
        }
    }

    async fn read_volume(&mut self) -> anyhow::Result<Backup> {
        let began = SystemTime::now() - CHANGE_TIME_ERROR_MAX;
        let live = self.repository.back_up(self.held.folder(), None, self.show("reading")).await?;
        self.report.added_bytes = live.summary.data_added;
        let Some(limit) = self.policy.pause else {
            self.report
                .warnings
                .extend(live.unread.iter().map(|why| format!("a file is missing: {why}")));
            return Ok(live);
        };
        if live.unread.is_none()
            && self.instances().await?.is_empty()
            && self.inspect(newest_change).await? < began
        {
            return Ok(live);
        }
        let (paused, span) = self.read_paused(began, limit).await?;
        if let Some(why) = &paused.unread {
            bail!("could not read all files: {why}");
        }
        self.report.added_bytes += paused.summary.data_added;
        self.report.paused_ms = span.map(|it| it.as_millis() as u64);
        Ok(paused)
    }

    /// Also returns how long instances were paused, if there were any.
    async fn read_paused(
        &self,
        began: SystemTime,
        limit: Span,
    ) -> anyhow::Result<(Backup, Option<Duration>)> {
        let gate = Gate::create(self.repository)?;
        let _only_pause = self.snapshots.pausing.lock().await;
        let mut backup = pin!(self.repository.back_up(
            self.held.folder(),
            Some(&gate),
            self.show("reading changes")
        ));
        let closed_gate = tokio::select! {
            reached = gate.reached() => reached?,
            ended = &mut backup => return Err(ended.err().unwrap_or(anyhow!("restic did not wait for the pause"))),
        };
        let (instances, since) = (self.instances().await?, Instant::now());
        let time_max = Duration::from_millis(limit.as_millis());
        let paused = async {
            let pauses = instances.iter().map(|it| self.snapshots.runtime.pause(*it, time_max));
            let pauses: Vec<_> = try_join_all(pauses).await?.into_iter().flatten().collect();
            let mapped: SortedSet<u64> =
                pauses.iter().flat_map(|it| it.mapped_files.iter().copied()).collect();
            let newest = self.inspect(move |folder| mark_uncertain(folder, began, &mapped)).await?;
            drop(closed_gate);
            let backup = backup.await?;
            ensure!(
                self.inspect(newest_change).await? == newest,
                "files changed during the pause: an instance has just started, or cannot be paused"
            );
            Ok((backup, (!pauses.is_empty()).then(|| since.elapsed())))
        };
        timeout(time_max, paused).await.map_err(|_| {
            self.snapshots.update(self.volume, |it| it.vain_pause = Some(clock::wall()));
            anyhow!(
                "the files that changed could not be read within a pause of {limit}; raise \
                 snapshots.pause in bundle.conf, or let the command before write a dump and set pause = off"
            )
        })?
    }

    /// All that use the volume.
    async fn instances(&self) -> anyhow::Result<Vec<InstanceId>> {
        let view = self.snapshots.node.view().await?;
        let instances = volume_users(&view, self.volume).flat_map(|(_, bundle)| &bundle.instances);
        Ok(instances.filter(|(_, it)| it.node == view.node).map(|(id, _)| *id).collect())
    }

    async fn inspect(
        &self,
        walk: impl FnOnce(&Path) -> io::Result<SystemTime> + Send + 'static,
    ) -> anyhow::Result<SystemTime> {
        let folder = self.held.folder().to_owned();
        spawn_blocking(move || walk(&folder)).await?.context("could not look for changed files")
    }

    fn show(&self, step: &str) -> impl Fn(&BackupLine) {
        begin_step(self.progress, step);
        |line| {
            self.progress.send_modify(|it| {
                (it.done_bytes, it.total_bytes) = (line.bytes_done, line.total_bytes);
            });
        }
    }

    async fn run_command(&self, name: &str, words: &[String]) -> anyhow::Result<()> {
        let (Some(instance), Some(program)) = (self.instance, words.first()) else {
            return Ok(());
        };
        begin_step(self.progress, &format!("running {program}"));
        let request = SessionRequest {
            instance,
            component: self.policy.component.clone(),
            action: SessionAction::Exec {
                command: words.to_vec(),
                terminal: None,
                options: Default::default(),
            },
            // The command comes from the bundle itself.
            is_admin: true,
        };
        let (mut near, far) = tokio::io::duplex(SessionFrame::CONTENT_BYTES_MAX);
        let session = async move {
            near.write_all(&SessionFrame::Data(Vec::new()).encode()).await?;
            let (mut received, mut output) = (Vec::new(), Vec::new());
            while near.read_buf(&mut received).await? > 0 {
                while let Some(frame) = SessionFrame::take(&mut received)? {
                    match frame {
                        SessionFrame::Exit(0) => return Ok(()),
                        SessionFrame::Exit(status) => {
                            let output = String::from_utf8_lossy(&output);
                            let last = output.lines().rfind(|it| !it.trim().is_empty());
                            bail!(
                                "exited with status {status}{}",
                                last.map(|it| format!(": {it}")).unwrap_or_default()
                            )
                        }
                        SessionFrame::Failed(why) => bail!(why),
                        SessionFrame::Stderr(bytes) => output.extend(bytes),
                        _ => {}
                    }
                    output.drain(..output.len().saturating_sub(OUTPUT_BYTES_MAX));
                }
            }
            bail!("the session ended early")
        };
        let limit = self.policy.timeout;
        let both =
            async { tokio::join!(session, self.snapshots.runtime.serve_session(&request, far)).0 };
        let ended = timeout(Duration::from_millis(limit.as_millis()), Box::pin(both)).await;
        let ended = ended.unwrap_or_else(|_| Err(anyhow!("it did not end within {limit}")));
        ended.with_context(|| format!("the command {name} ({program}) failed"))
    }
}

fn begin_step(progress: &Progress, step: &str) {
    progress
        .send_replace(SnapshotProgress { step: step.to_owned(), ..SnapshotProgress::default() });
}

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Takes a snapshot of a volume of the receiver, and reports its progress.
#[derive(Serialize, Deserialize)]
pub struct TakeSnapshot {
    pub(super) volume: VolumeId,
    pub(super) reason: SnapshotReason,
}

impl StreamRequest for TakeSnapshot {
    const NAME: &'static str = "snapshot";

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn serve(self, app: &App, _: Sender, stream: ByteStream) -> anyhow::Result<()> {
        Arc::clone(app.part::<Snapshots>()).serve_request(self.volume, self.reason, stream).await
    }

    async fn refuse(&self, why: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        let line = serde_json::to_string(&SnapshotEvent::Failed(why))? + "\n";
        Ok(stream.write_all(line.as_bytes()).await?)
    }
}
