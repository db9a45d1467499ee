//! Reads a group of volumes into their repositories, as they were at one instant.
//!
//! restic reads copy-on-write snapshots if the volumes have them. Otherwise, it reads the volumes
//! while they are in use, and rereads the changed files with the instances paused. The `before`
//! hooks run first. The `after` hooks run once writes can no longer affect the result, even after a
//! failure.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, anyhow, bail, ensure};
use conduct_api::{SessionAction, SessionFrame, SessionRequest, SnapshotProgress, SnapshotReason};
use conduct_base::clock;
use conduct_io::tasks::spawn_blocking;
use conduct_model::{InstanceId, SnapshotPolicy, SortedSet, TimeSpan, VolumeCopy, WallTime};
use conduct_runtime::Pause;
use conduct_volumes::{HeldCopy, VolumeSnapshot};
use futures_util::future::{select_all, try_join_all};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::snapshots::changes::{
    Tree, is_unchanged, mark_uncertain, mark_unsettled, newest_change, settled_files,
};
use crate::snapshots::restic::{Backup, BackupLine, Gate, Repository};
use crate::snapshots::store::{Credentials, Snapshots};

/// Maximum time that a write can still be in progress after it has updated the file's ctime.
const CTIME_LAG_MAX: Duration = Duration::from_secs(1);
/// Pause limit of a snapshot that a user requested, unless the policy allows more.
const MANUAL_PAUSE_MAX: TimeSpan = TimeSpan::secs(30);
/// Number of trailing stderr bytes kept for the error message of a failed hook.
const OUTPUT_BYTES_MAX: usize = 300;

pub(super) const MOVED: &str = "a volume was moved, restored or removed during the snapshot";

pub(super) type Progress = watch::Sender<SnapshotProgress>;

#[derive(Debug, thiserror::Error)]
#[error(
    "copy-on-write is unavailable (see conductd doctor), and the changed files could not be read \
     within a pause of {0}; raise the volume's snapshots.pause, or write a dump in the before \
     command and set pause to off"
)]
pub(super) struct PauseExceeded(TimeSpan);

#[derive(Debug, thiserror::Error)]
#[error("the copy-on-write snapshot failed: {0}")]
struct CopyOnWriteFailed(io::Error);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    PreferCopyOnWrite,
    Directories,
}

/// A volume to capture, and the repository that receives it.
pub(super) struct Source {
    pub(super) copy: VolumeCopy,
    pub(super) policy: SnapshotPolicy,
    /// Instance in which the `before` and `after` hooks run.
    pub(super) instance: Option<InstanceId>,
    pub(super) credentials: Credentials,
    pub(super) repository: Repository,
}

impl Source {
    fn skips_before_hook(&self) -> bool {
        self.instance.is_none() && !self.policy.before.is_empty()
    }
}

pub(super) struct Capture {
    pub(super) taken_at: WallTime,
    /// One backup for each source, not yet tagged as complete.
    pub(super) backups: Vec<Backup>,
    /// How long instances were paused or their writes were blocked, if at all.
    pub(super) pause: Option<Duration>,
    pub(super) warnings: Vec<String>,
}

/// Copy-on-write snapshots of one instant, which have yet to be read.
pub(super) struct Frozen {
    pub(super) taken_at: WallTime,
    synced_until: SystemTime,
    /// Each snapshot, with the directory of its volume.
    snapshots: Vec<(VolumeSnapshot, PathBuf)>,
    pub(super) warnings: Vec<String>,
}

impl Frozen {
    pub(super) async fn take(snapshots: &Snapshots, held: &[HeldCopy]) -> io::Result<Frozen> {
        let synced_until = SystemTime::now() - CTIME_LAG_MAX;
        let taken = snapshots.runtime.volumes().snapshot(&Vec::from_iter(held)).await?;
        let snapshots =
            taken.into_iter().zip(held.iter().map(|copy| copy.dir().to_owned())).collect();
        Ok(Frozen { taken_at: clock::wall(), synced_until, snapshots, warnings: Vec::new() })
    }
}

pub(super) struct Job<'a> {
    pub(super) snapshots: &'a Snapshots,
    /// The volumes to capture. Must not be empty.
    pub(super) sources: &'a [Source],
    pub(super) reason: SnapshotReason,
    pub(super) progress: &'a Progress,
}

impl Job<'_> {
    pub(super) async fn run(&self) -> anyhow::Result<Capture> {
        let warning = match Box::pin(self.attempt(Method::PreferCopyOnWrite)).await {
            Err(error) if error.is::<CopyOnWriteFailed>() => format!("{error:#}"),
            result => return result,
        };

        // An overflow would happen again. Start over, because the `after` hooks have already run.
        let mut capture =
            Box::pin(self.attempt(Method::Directories)).await.context(warning.clone())?;
        capture.warnings.push(warning);
        Ok(capture)
    }

    async fn attempt(&self, method: Method) -> anyhow::Result<Capture> {
        let mut warnings = Vec::new();
        let mut held = Vec::new();
        for source in self.sources {
            if source.skips_before_hook() && !self.instances(source).await?.is_empty() {
                let warning = "the before command did not run, because no instance is ready";
                warnings.push(warning.to_owned());
            }
            held.push(self.snapshots.runtime.volumes().hold(&source.copy).await?);
        }

        let captured = CancellationToken::new();
        let read = async {
            let result = tokio::select! {
                _ = select_all(held.iter().map(|copy| Box::pin(copy.recalled()))) => {
                    Err(anyhow!(MOVED))
                }
                result = Box::pin(self.read(&held, &captured, method)) => result,
            };
            // A failover must not wait for the hooks.
            drop(held);
            captured.cancel();
            result
        };
        let after = async {
            captured.cancelled().await;
            let mut failures = Vec::new();
            for source in self.sources {
                let result = self.run_hook(source, Hook::After).await;
                failures.extend(result.err().map(|error| format!("{error:#}")));
            }
            failures
        };

        match tokio::join!(read, after) {
            (Ok(mut capture), failures) => {
                capture.warnings.extend(warnings.into_iter().chain(failures));
                Ok(capture)
            }
            (Err(error), failures) if failures.is_empty() => Err(error),
            (Err(error), failures) => {
                Err(error.context(format!("{}; before that", failures.join("; "))))
            }
        }
    }

    async fn read(
        &self,
        held: &[HeldCopy],
        captured: &CancellationToken,
        method: Method,
    ) -> anyhow::Result<Capture> {
        for source in self.sources {
            self.run_hook(source, Hook::Before).await?;
        }
        if method == Method::Directories || !held.iter().all(HeldCopy::has_copy_on_write) {
            return self.read_directories(held).await;
        }

        match Frozen::take(self.snapshots, held).await {
            Ok(frozen) => {
                captured.cancel();
                self.read_snapshots(frozen).await
            }
            // A node whose disk is too full for copy-on-write still needs its backups.
            Err(error) => {
                let warning = format!("could not create a copy-on-write snapshot: {error}");
                let mut capture = self.read_directories(held).await.context(warning.clone())?;
                capture.warnings.push(warning);
                Ok(capture)
            }
        }
    }

    pub(super) async fn read_snapshots(&self, frozen: Frozen) -> anyhow::Result<Capture> {
        let Frozen { taken_at, synced_until, snapshots, warnings } = frozen;
        let is_in_use = self.sources.iter().any(|source| source.instance.is_some());
        let pauses = snapshots.iter().map(|(snapshot, _)| snapshot.pause());
        let pause = if is_in_use { pauses.max() } else { None };

        let mut backups = Vec::new();
        for (source, (mut snapshot, live)) in self.sources.iter().zip(snapshots) {
            let dir = snapshot.mount().await.map_err(CopyOnWriteFailed)?;
            let read = async {
                let settled = inspect(&live, move |tree| settled_files(tree, synced_until)).await?;
                inspect(&dir, move |tree| mark_unsettled(tree, &settled)).await?;
                source.repository.back_up(&dir, None, self.progress_reporter("reading")).await
            };
            let backup = Box::pin(read).await;
            // An overflow is the cause of any read error, so report it first.
            snapshot.release().await.map_err(CopyOnWriteFailed)?;
            backups.push(require_all_files(backup?)?);
        }
        Ok(Capture { taken_at, backups, pause, warnings })
    }

    async fn read_directories(&self, held: &[HeldCopy]) -> anyhow::Result<Capture> {
        let started_at = SystemTime::now() - CTIME_LAG_MAX;
        let mut backups = Vec::new();
        for (source, copy) in self.sources.iter().zip(held) {
            let progress = self.progress_reporter("reading");
            backups.push(source.repository.back_up(copy.dir(), None, progress).await?);
        }

        let mut drafts = Vec::new();
        let mut warnings = Vec::new();
        for ((source, copy), backup) in self.sources.iter().zip(held).zip(&mut backups) {
            if self.pause_limit(source).is_some() {
                drafts.push(Draft { source, dir: copy.dir(), backup });
            } else if let Some(reason) = &backup.read_error {
                warnings.push(format!("a file is missing: {reason}"));
            }
        }

        let limit = self.sources.iter().filter_map(|source| self.pause_limit(source)).max();
        let pause = match limit {
            Some(limit) => self.make_consistent(&mut drafts, started_at, limit).await?,
            None => None,
        };
        Ok(Capture { taken_at: clock::wall(), backups, pause, warnings })
    }

    fn pause_limit(&self, source: &Source) -> Option<TimeSpan> {
        // Disabling the pause relies on the hook's dump. These snapshots are restored as they are.
        let is_required = source.skips_before_hook()
            || matches!(self.reason, SnapshotReason::BeforeRemove | SnapshotReason::BeforeRelease);
        let limit = match source.policy.pause {
            None if is_required => SnapshotPolicy::default().pause?,
            declared => declared?,
        };
        Some(if self.reason == SnapshotReason::Scheduled {
            limit
        } else {
            limit.max(MANUAL_PAUSE_MAX)
        })
    }

    /// Repeats the backups with the instances paused, unless no file has changed since
    /// `started_at`. Returns the duration of the pause, if any instance was paused.
    async fn make_consistent(
        &self,
        drafts: &mut [Draft<'_>],
        started_at: SystemTime,
        limit: TimeSpan,
    ) -> anyhow::Result<Option<Duration>> {
        let _guard = self.snapshots.pause_lock.lock().await;
        let pause_timeout = Duration::from_millis(limit.as_millis());

        // Walking a large tree can exceed the limit, so pause only to list the mapped files.
        let paused = self.pause(drafts, pause_timeout).await?;
        let mapped = paused.mapped_files();
        let duration = paused.resume();
        let mut is_consistent = true;
        for draft in &*drafts {
            let mapped = mapped.clone();
            is_consistent = is_consistent
                && draft.backup.read_error.is_none()
                && inspect(draft.dir, move |dir| is_unchanged(dir, started_at, &mapped)).await?;
        }
        if is_consistent {
            return Ok(duration);
        }

        let (backups, duration) = self.read_paused(drafts, started_at, limit).await?;
        for (draft, mut backup) in drafts.iter_mut().zip(backups) {
            backup.summary.data_added += draft.backup.summary.data_added;
            *draft.backup = require_all_files(backup)?;
        }
        Ok(duration)
    }

    async fn read_paused(
        &self,
        drafts: &[Draft<'_>],
        started_at: SystemTime,
        limit: TimeSpan,
    ) -> anyhow::Result<(Vec<Backup>, Option<Duration>)> {
        let gates: Vec<Gate> = drafts
            .iter()
            .map(|draft| Gate::create(&draft.source.repository))
            .collect::<Result<_, _>>()?;
        let mut backups = Vec::new();
        for (draft, gate) in drafts.iter().zip(&gates) {
            let progress = self.progress_reporter("reading changes");
            backups.push(draft.source.repository.back_up(draft.dir, Some(gate), progress));
        }
        let mut backups = pin!(try_join_all(backups));
        let closed_gates = tokio::select! {
            reached = try_join_all(gates.iter().map(Gate::wait_for_restic)) => reached?,
            result = &mut backups => {
                return Err(result.err().unwrap_or(anyhow!("restic did not wait for the pause")));
            }
        };

        let pause_timeout = Duration::from_millis(limit.as_millis());
        let paused = self.pause(drafts, pause_timeout).await?;
        let read = async {
            let mut marks = Vec::new();
            for draft in drafts {
                let mapped = paused.mapped_files();
                marks.push(
                    inspect(draft.dir, move |dir| mark_uncertain(dir, started_at, &mapped)).await?,
                );
            }
            drop(closed_gates);
            let backups = backups.await?;
            for (draft, mark) in drafts.iter().zip(marks) {
                ensure!(
                    inspect(draft.dir, newest_change).await? == mark,
                    "files changed during the pause: an instance has just started, or cannot be paused"
                );
            }
            Ok(backups)
        };

        let remaining =
            paused.elapsed().map_or(Duration::MAX, |elapsed| pause_timeout.saturating_sub(elapsed));
        let result = timeout(remaining, read).await;
        let duration = paused.resume();
        // Instances resume at the limit even if the daemon notices the timeout late.
        let result = if duration < Some(pause_timeout) { result.ok() } else { None };
        Ok((result.ok_or(PauseExceeded(limit))??, duration))
    }

    async fn pause(
        &self,
        drafts: &[Draft<'_>],
        limit: Duration,
    ) -> anyhow::Result<PausedInstances> {
        let mut instances: SortedSet<InstanceId> = SortedSet::new();
        for draft in drafts {
            instances.extend(self.instances(draft.source).await?);
        }
        let since = Instant::now();
        let pauses = instances.into_iter().map(|id| self.snapshots.runtime.pause(id, limit));
        let pauses = try_join_all(pauses).await?.into_iter().flatten().collect();
        Ok(PausedInstances { since, pauses })
    }

    /// Returns all instances on this node that use the volume.
    async fn instances(&self, source: &Source) -> anyhow::Result<Vec<InstanceId>> {
        let view = self.snapshots.node.view().await?;
        let users = view.specs.values().filter(|spec| {
            spec.descriptor
                .as_ref()
                .is_some_and(|descriptor| descriptor.volume_use(&source.copy.volume).is_some())
        });
        let instances = users.flat_map(|spec| &spec.instances);
        Ok(instances
            .filter(|(_, instance)| instance.node == view.node)
            .map(|(id, _)| *id)
            .collect())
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

    async fn run_hook(&self, source: &Source, hook: Hook) -> anyhow::Result<()> {
        hook.run(self.snapshots, &source.policy, source.instance, self.progress).await
    }
}

#[derive(Clone, Copy)]
pub(super) enum Hook {
    Before,
    After,
}

impl Hook {
    pub(super) async fn run(
        self,
        snapshots: &Snapshots,
        policy: &SnapshotPolicy,
        instance: Option<InstanceId>,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let (name, args) = match self {
            Hook::Before => ("before", &policy.before),
            Hook::After => ("after", &policy.after),
        };
        let (Some(instance), Some(binary)) = (instance, args.first()) else {
            return Ok(());
        };
        begin_step(progress, &format!("running {binary}"));
        let request = SessionRequest {
            instance,
            component: policy.component.clone(),
            action: SessionAction::Exec {
                command: args.clone(),
                terminal: None,
                options: Default::default(),
            },
            // The command comes from the spec itself.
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
                                last.map_or_default(|line| format!(": {line}"))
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

        let limit = policy.timeout;
        let both =
            async { tokio::join!(session, snapshots.runtime.serve_session(&request, server)).0 };
        let timed = timeout(Duration::from_millis(limit.as_millis()), Box::pin(both)).await;
        let result = timed.unwrap_or_else(|_| Err(anyhow!("it did not finish within {limit}")));
        result.with_context(|| format!("the {name} command ({binary}) failed"))
    }
}

pub(super) fn begin_step(progress: &Progress, step: &str) {
    progress
        .send_replace(SnapshotProgress { step: step.to_owned(), ..SnapshotProgress::default() });
}

/// A backup of a directory that was in use while it was read.
struct Draft<'a> {
    source: &'a Source,
    dir: &'a Path,
    backup: &'a mut Backup,
}

struct PausedInstances {
    since: Instant,
    pauses: Vec<Pause>,
}

impl PausedInstances {
    fn mapped_files(&self) -> SortedSet<u64> {
        self.pauses.iter().flat_map(|pause| pause.mapped_files.iter().copied()).collect()
    }

    /// Returns the duration of the pause so far, or `None` if no instance was running.
    fn elapsed(&self) -> Option<Duration> {
        (!self.pauses.is_empty()).then(|| self.since.elapsed())
    }

    fn resume(self) -> Option<Duration> {
        self.elapsed()
    }
}

fn require_all_files(backup: Backup) -> anyhow::Result<Backup> {
    match &backup.read_error {
        Some(reason) => bail!("could not read all files: {reason}"),
        None => Ok(backup),
    }
}

async fn inspect<T: Send + 'static>(
    dir: &Path,
    walk: impl FnOnce(&Tree) -> io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let tree = Tree { dir: dir.to_owned(), cancel: CancellationToken::new() };
    let _guard = tree.cancel.clone().drop_guard();
    spawn_blocking(move || walk(&tree)).await?.context("could not look for changed files")
}
