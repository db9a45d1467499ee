//! Takes the snapshot that a release waits for. The project's owner asks each node for its volumes.
//! With copy-on-write, a node responds once the snapshot is created, and stores it afterward,
//! unless the user has asked for the snapshot.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use conduct_api::{SnapshotReason, Timestamp};
use conduct_base::app::{App, host_of};
use conduct_base::clock;
use conduct_base::node::random_id;
use conduct_base::peers::{ByteStream, StreamRequest};
use conduct_io::tasks::spawn_once;
use conduct_model::{NodeKey, ProjectName, RequestId, SortedMap, VolumeCopy, VolumeId, WallTime};
use conduct_net::Sender;
use conduct_node::{
    Command, DataSource, Release, SnapshotOutcome, SnapshotState, View, VolumeView,
};
use conduct_volumes::HeldCopy;
use futures_util::future::{select_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::snapshots::capture::{Frozen, Hook, MOVED, Progress};
use crate::snapshots::status::has_release_snapshots;
use crate::snapshots::store::{Snapshots, local_copy};
use crate::snapshots::take::policy_and_instance;

/// Together, the retries outlast the failover of a volume.
const RETRIES_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

/// Runs a task for each release that waits for this node to take its snapshot.
pub(super) async fn watch_releases(app: App) {
    let mut views = app.node.views();
    let mut tasks = SortedMap::new();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let mut running = std::mem::take(&mut tasks);
        for (project, record, release) in view.pending_snapshots() {
            let task = running.remove(&record).unwrap_or_else(|| {
                let task = take_and_record(app.clone(), project.clone(), record, release);
                AbortOnDropHandle::new(spawn_once("release-snapshot", task))
            });
            tasks.insert(record, task);
        }
        drop(running);
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Runs until it is canceled, which happens once the release no longer waits.
async fn take_and_record(app: App, project: ProjectName, record: RequestId, release: Release) {
    let attempts = async {
        for _ in 0..RETRIES_MAX {
            match take(&app, &project, &release).await {
                Ok(taken) => return Ok(taken),
                Err(error) => {
                    tracing::warn!(%project, error, "could not take a snapshot for a release");
                }
            }
            sleep(RETRY_DELAY).await;
        }
        take(&app, &project, &release).await
    };
    let outcome = timeout(Duration::from_millis(release.deadline.as_millis()), attempts).await;
    let outcome =
        outcome.unwrap_or_else(|_| Err(format!("it took longer than {}", release.deadline)));

    // The node ignores the command while it has no quorum.
    let command = Command::RecordSnapshot { project, record, outcome };
    while app.node.command(random_id(), command.clone()).await.is_ok() {
        sleep(RETRY_DELAY).await;
    }
}

async fn take(app: &App, project: &ProjectName, release: &Release) -> SnapshotOutcome {
    let view = app.node.latest_view();
    let is_required = release.snapshot == SnapshotState::Pending { is_required: true };
    let mut groups: SortedMap<NodeKey, Vec<VolumeId>> = SortedMap::new();
    for volume in view.data_volumes(project, release) {
        if let Some(copy) = view.volumes.get(&volume).and_then(VolumeView::current)
            && (is_required || has_release_snapshots(&view, &volume))
        {
            groups.entry(copy.node).or_default().push(volume);
        }
    }

    let started_at = clock::wall();
    let requests = groups.into_iter().map(async |(node, volumes)| {
        let taken_at = request(app, node, CaptureVolumes { volumes: volumes.clone(), is_required })
            .await
            .map_err(|error| format!("{} on {}: {error:#}", volumes[0], host_of(&view, node)))?;
        let source = DataSource::Snapshot(Timestamp(taken_at).to_string().into());
        Ok::<_, String>(volumes.into_iter().map(move |volume| (volume.name, source.clone())))
    });
    Ok((started_at, try_join_all(requests).await?.into_iter().flatten().collect()))
}

async fn request(app: &App, node: NodeKey, capture: CaptureVolumes) -> anyhow::Result<WallTime> {
    let mut response = Vec::new();
    let stream = app.open(node, capture).await.context("no response")?;
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await.context("no response")?;
    let response: Result<_, String> = serde_json::from_slice(&response).context("no response")?;
    response.map_err(anyhow::Error::msg)
}

/// Request to capture volumes of the receiving node at one instant. The response is the time of
/// their snapshots, or an error.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CaptureVolumes {
    volumes: Vec<VolumeId>,
    /// Whether to respond only once the snapshots are stored.
    is_required: bool,
}

impl StreamRequest for CaptureVolumes {
    const NAME: &'static str = "captureVolumes";

    async fn serve(self, app: &App, _: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let snapshots = Arc::clone(app.extension::<Snapshots>());
        let (captured, instant) = oneshot::channel();
        let task = spawn_once("snapshot", async move {
            Box::pin(snapshots.take_for_release(&self.volumes, captured)).await
        });
        let response = match instant.await {
            Ok(taken_at) if !self.is_required => Ok(taken_at),
            _ => task.await?.map_err(|error| format!("{error:#}")),
        };
        stream.write_all(&serde_json::to_vec(&response)?).await?;
        Ok(stream.shutdown().await?)
    }
}

impl Snapshots {
    /// Takes and stores a snapshot, and returns its time. Sends the time to `captured` earlier if
    /// writes can no longer affect the result.
    async fn take_for_release(
        &self,
        volumes: &[VolumeId],
        captured: oneshot::Sender<WallTime>,
    ) -> anyhow::Result<WallTime> {
        let view = self.node.view().await?;
        let group = volumes.iter().map(|volume| local_copy(&view, volume).context(MOVED));
        let group: Vec<VolumeCopy> = group.collect::<Result<_, _>>()?;
        let first = volumes.first().context("no volume was named")?;
        let mut held = Vec::new();
        let mut uploads = Vec::new();
        for copy in &group {
            held.push(self.runtime.volumes().hold(copy).await?);
            uploads.push(
                self.update(&copy.volume, |state| Arc::clone(&state.uploads.0)).read_owned().await,
            );
        }

        let progress = Progress::default();
        let mut frozen = None;
        if held.iter().all(HeldCopy::has_copy_on_write) {
            let frozen = frozen.insert(self.freeze(&view, volumes, &held, &progress).await?);
            // If the owner has stopped waiting, the snapshot only expires unused.
            let _ = captured.send(frozen.taken_at);
        }

        let store = async {
            let _guards = self.lock_all(&group).await;
            let reason = SnapshotReason::BeforeRelease;
            let report = self.take_locked(first, &group, reason, frozen, &progress).await;
            let report = report.map_err(anyhow::Error::msg)?;
            ensure!(report.other_volumes.len() + 1 == group.len(), report.warnings.join("; "));
            Ok(report.snapshot.taken_at.0)
        };
        tokio::select! {
            stored = Box::pin(store) => return stored,
            _ = select_all(held.iter().map(|copy| Box::pin(copy.recalled()))) => {}
        }

        drop(held);
        for copy in &group {
            self.report(copy, &Err(MOVED.to_owned())).await;
        }
        Err(anyhow!(MOVED))
    }

    /// Takes copy-on-write snapshots between the volumes' hooks, without waiting for a repository.
    async fn freeze(
        &self,
        view: &View,
        volumes: &[VolumeId],
        held: &[HeldCopy],
        progress: &Progress,
    ) -> anyhow::Result<Frozen> {
        let hooks = Vec::from_iter(volumes.iter().map(|volume| policy_and_instance(view, volume)));
        let freeze = async {
            for (policy, instance) in &hooks {
                Hook::Before.run(self, policy, *instance, progress).await?;
            }
            Frozen::take(self, held).await.context("could not create a copy-on-write snapshot")
        };

        let mut frozen = freeze.await;
        for (policy, instance) in &hooks {
            let result = Hook::After.run(self, policy, *instance, progress).await;
            if let (Ok(frozen), Err(error)) = (&mut frozen, result) {
                frozen.warnings.push(format!("{error:#}"));
            }
        }
        frozen
    }
}
