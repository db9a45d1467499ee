//! Runs restic, version 0.14 or newer, against a [`Repository`].
//!
//! A snapshot is only valid once it has the tag `complete`. Untagged snapshots were interrupted, or
//! were taken while the files were changing.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use conduct_api::{BackupDestination, Snapshot, SnapshotReason, Timestamp};
use conduct_base::clock;
use conduct_helper::tool::Tool;
use conduct_io::tasks::spawn_blocking;
use conduct_model::errors::shorten;
use conduct_model::{NodeKey, SortedMap, TimeSpan, WallTime};
use futures_util::stream::{self, BoxStream};
use nix::sys::stat::Mode;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::snapshots::gateway::Gateway;
use crate::snapshots::replicas::{FileName, Kind, Replicas};

/// Hostname that marks the snapshots taken by conduct. Snapshots added manually with restic are
/// ignored.
const HOST: &str = "conduct";
const COMPLETE: &str = "complete";
const SIZE_TAG: &str = "bytes=";
const ORIGIN_TAG: &str = "origin=";
/// Tag with the instant that a snapshot shows. Volumes that were captured together share it.
const TIME_TAG: &str = "at=";
const WRITER_TAG: &str = "writer=";

/// Timeout for quick restic commands. restic itself would retry an unresponsive server for 15
/// minutes.
const SHORT_COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for restore and prune commands, which do not report progress.
const LONG_COMMAND_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Time without progress after which a backup is aborted. A backup can stall if the server is dead,
/// or if a file was replaced by a FIFO, which blocks the reader.
const STALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const GATE_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const ERROR_BYTES_MAX: usize = 4096;
const REASON_BYTES_MAX: usize = 400;
const EXIT_SOME_FILES_UNREAD: i32 = 3;
/// Number of scheduled verifications that together read all data of a repository.
const VERIFY_PARTS: u64 = 14;
const DUMP_CHUNK_BYTES: usize = 128 << 10;

/// Environment for restic. Small packs, a single thread and aggressive garbage collection keep its
/// memory usage below 100 MiB.
const RESTIC_ENV: [(&str, &str); 5] = [
    ("RESTIC_PACK_SIZE", "8"),
    ("RESTIC_PROGRESS_FPS", "4"),
    ("GOMAXPROCS", "1"),
    ("GOGC", "20"),
    ("GOMEMLIMIT", "64MiB"),
];

/// Overrides for restores, which are interactive and CPU-bound. restic runs one restore worker per
/// connection.
const RESTORE_ENV: [(&str, &str); 2] = [("GOMAXPROCS", "4"), ("GOMEMLIMIT", "256MiB")];
const RESTORE_CONNECTIONS: u8 = 4;
const CONNECTIONS: u8 = 2;

/// Proxy and TLS environment variables that restic inherits from the daemon.
const INHERITED_ENV: [&str; 7] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
];

/// Resolves the restic binary configured in `conduct.restic`, searching `PATH`.
pub fn find_restic(binary: &Path) -> anyhow::Result<PathBuf> {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let candidates = std::env::split_paths(&dirs).map(|dir| dir.join(binary));
    let is_executable = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    candidates.filter(is_executable).find_map(|path| path.canonicalize().ok()).with_context(|| {
        format!(
            "snapshots require {}, which is not installed; on Debian: apt-get install restic",
            binary.display()
        )
    })
}

/// Settings for running restic on this node.
#[derive(Clone)]
pub struct Restic {
    pub binary: PathBuf,
    /// Path of the daemon's binary.
    pub daemon: PathBuf,
    /// Whether restic can be sandboxed. False on nodes that do not isolate instances either.
    pub(crate) can_confine: bool,
}

#[derive(Clone)]
pub(super) enum Location {
    Nodes(Replicas),
    /// A directory or URL under the backup destination.
    External(String, BackupDestination),
    /// An S3 URL that this agent accesses through a core node.
    Relayed(String, Replicas),
}

#[derive(Clone)]
pub(super) struct Repository {
    /// Epoch at which the current volume was created. Its snapshots are tagged with it.
    pub(super) origin: Option<conduct_model::VolumeEpoch>,
    pub(super) restic: Restic,
    pub(super) location: Location,
    pub(super) password: String,
    /// Directory for restic's cache and temporary files.
    pub(super) work_dir: PathBuf,
}

#[derive(Debug, thiserror::Error)]
#[error("the backup in {0} has a different recovery key")]
pub(super) struct WrongKey(String);

/// The snapshots in a repository, oldest first.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) complete: Vec<Snapshot>,
    pub(super) incomplete: Vec<String>,
    /// The old and new ID of each finished snapshot. There are two because finished snapshots are
    /// tagged as complete, and restic assigns a new ID when it tags a snapshot.
    pub(super) originals: Vec<(String, String)>,
    /// The cluster that wrote each snapshot of the cluster state.
    pub(super) writers: Vec<String>,
}

impl Contents {
    /// Finds a snapshot by its time, which is preserved in a copy, unlike its ID.
    pub(super) fn taken_at(&self, time: Timestamp) -> Option<&Snapshot> {
        self.complete.iter().find(|snapshot| snapshot.taken_at == time)
    }
}

/// How much file data a verification reads. It always checks the metadata and that no file is missing.
#[derive(Clone, Copy)]
pub enum Coverage {
    MetadataOnly,
    All,
    /// One of [`VERIFY_PARTS`] parts, which changes after this interval.
    Rotating(TimeSpan),
}

/// A line that `restic backup --json` prints.
#[derive(Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub(super) struct BackupLine {
    pub(super) bytes_done: u64,
    pub(super) total_bytes: u64,
    files_done: u64,
    // These fields only appear in the final summary line.
    pub(super) snapshot_id: String,
    pub(super) data_added: u64,
    pub(super) total_bytes_processed: u64,
}

impl BackupLine {
    /// Adopts and reports the next line if it shows progress. The summary is never replaced.
    fn advance(&mut self, line: &str, report: impl Fn(&BackupLine)) -> bool {
        match serde_json::from_str::<BackupLine>(line) {
            Ok(line) if line != *self && self.snapshot_id.is_empty() => {
                report(&line);
                *self = line;
                true
            }
            _ => false,
        }
    }
}

pub(super) struct Backup {
    pub(super) summary: BackupLine,
    /// Error message from restic if some files could not be read and are missing from the snapshot.
    pub(super) read_error: Option<String>,
}

#[derive(Deserialize)]
struct ListedSnapshot {
    id: String,
    time: Timestamp,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    original: String,
}

/// Parameters of one restic invocation.
#[derive(Clone, Copy, Default)]
struct Run<'a> {
    args: &'a [&'a str],
    /// Volume directory that restic may access, and whether it needs write access.
    volume: Option<(&'a Path, bool)>,
    /// Maximum time without progress. Defaults to `SHORT_COMMAND_TIMEOUT`.
    timeout: Option<Duration>,
    is_background: bool,
    /// Repository to copy from, which has the same password.
    source: Option<&'a Replicas>,
}

impl Run<'_> {
    /// Returns the defaults for a long command that reports its progress.
    fn background() -> Self {
        Run { timeout: Some(STALL_TIMEOUT), is_background: true, ..Run::default() }
    }
}

/// Returns a function that detects changes in lines such as `[0:12] 50.00%  1 / 2 packs`.
fn detect_progress() -> impl FnMut(&str) -> bool {
    let mut previous = String::new();
    move |line| {
        let progress = line.split_once(']').map_or(line, |(_elapsed, rest)| rest);
        std::mem::replace(&mut previous, progress.to_owned()) != progress
    }
}

struct ResticOutput {
    status: Option<i32>,
    stderr: String,
}

impl ResticOutput {
    fn check(&self) -> anyhow::Result<()> {
        if self.status == Some(0) {
            Ok(())
        } else {
            Err(anyhow!("restic failed: {}", self.reason()))
        }
    }

    fn reason(&self) -> String {
        let text = |line: &str| {
            let json = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
            let message = json["message"].as_str().or(json["error"]["message"].as_str());
            message.unwrap_or(line).lines().next().unwrap_or_default().trim().to_owned()
        };
        let lines: Vec<String> =
            self.stderr.lines().map(text).filter(|line| !line.is_empty()).collect();
        let fatal = lines.iter().find_map(|line| line.strip_prefix("Fatal: "));
        let reason = fatal.or(lines.first().map(String::as_str)).unwrap_or("it was killed");
        shorten(reason, REASON_BYTES_MAX)
    }
}

impl Repository {
    pub(super) fn locations(&self) -> Vec<String> {
        match &self.location {
            Location::Nodes(replicas) => replicas.hosts(),
            Location::External(location, _) | Location::Relayed(location, _) => {
                vec![location.clone()]
            }
        }
    }

    /// Returns the nodes that store the repository, or `None` if it is outside the cluster.
    pub(super) fn nodes(&self) -> Option<Vec<NodeKey>> {
        match &self.location {
            Location::Nodes(replicas) => Some(replicas.holders.clone()),
            Location::External(..) | Location::Relayed(..) => None,
        }
    }

    pub(super) async fn create(&self) -> anyhow::Result<()> {
        self.run(Run { args: &["init"], ..Run::default() }, |_| false).await?.check()
    }

    /// Lists the snapshots, or returns `None` if the repository does not exist. Does not lock the
    /// repository, so a dead node's stale lock cannot delay a restore.
    pub(super) async fn contents(&self) -> anyhow::Result<Option<Contents>> {
        if let Location::External(dir, BackupDestination::Directory { path }) = &self.location
            && !has_repository(path, dir)
                .await
                .with_context(|| format!("could not open the destination {path}"))?
        {
            return Ok(None);
        }
        if let Location::Relayed(_, bucket) = &self.location
            && bucket.read(FileName(Kind::Config, None), 0..0, 0).await?.is_none()
        {
            return Ok(None);
        }

        let mut json = String::new();
        let run =
            Run { args: &["snapshots", "--json", "--no-lock", "--no-cache"], ..Run::default() };
        let read = |line: &str| {
            json.push_str(line);
            false
        };
        let output = self.run(run, read).await?;

        let absent = ["key does not exist", "bucket does not exist", "repository does not exist"];
        if output.status != Some(0) && absent.iter().any(|text| output.stderr.contains(text)) {
            return Ok(None);
        }
        if output.stderr.contains("wrong password") {
            bail!(WrongKey(self.locations().join(" and ")));
        }
        output.check()?;

        let listed: Option<Vec<ListedSnapshot>> =
            serde_json::from_str(&json).context("could not parse restic's snapshot list")?;
        let mut listed = listed.unwrap_or_default();
        listed.sort_by_key(|snapshot| snapshot.time);

        let mut contents = Contents::default();
        for ListedSnapshot { id, time, tags, original, .. } in
            listed.into_iter().filter(|snapshot| snapshot.hostname == HOST)
        {
            let has_tag = |tag: &str| tags.iter().any(|other| other == tag);
            contents.writers.extend(
                tags.iter().find_map(|tag| tag.strip_prefix(WRITER_TAG)).map(str::to_owned),
            );
            if !has_tag(COMPLETE) {
                contents.incomplete.push(id);
                continue;
            }
            contents.originals.push((original, id.clone()));
            contents.complete.push(Snapshot {
                id,
                taken_at: tags
                    .iter()
                    .find_map(|tag| tag.strip_prefix(TIME_TAG)?.parse().ok())
                    .unwrap_or(time),
                reason: SnapshotReason::ALL
                    .into_iter()
                    .find(|reason| has_tag(reason.as_str()))
                    .unwrap_or_default(),
                size_bytes: tags
                    .iter()
                    .find_map(|tag| tag.strip_prefix(SIZE_TAG)?.parse().ok())
                    .unwrap_or(0),
                stored_on: self.locations(),
                expires_at: None,
                origin: tags.iter().find_map(|tag| tag.strip_prefix(ORIGIN_TAG)).map(str::to_owned),
                is_of_predecessor: self
                    .origin
                    .is_some_and(|origin| !has_tag(&format!("{ORIGIN_TAG}{origin}"))),
            });
        }
        Ok(Some(contents))
    }

    /// Creates a snapshot, without tagging it as complete.
    ///
    /// Pass a `gate` to get restic's slow startup done in advance. restic then waits until the
    /// caller releases the gate before it reads the volume. It also runs at normal instead of
    /// background priority.
    pub(super) async fn back_up(
        &self,
        dir: &Path,
        gate: Option<&Gate>,
        progress: impl Fn(&BackupLine),
    ) -> anyhow::Result<Backup> {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let gate = gate.map(|gate| format!("--exclude-file={}", gate.0.display()));
        let mut args = vec!["backup", "--json", "--host", HOST, &name];
        args.extend(gate.as_deref());

        // A power loss can keep a write but lose its ctime, so reread all files once per boot.
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let scan = format!("{boot_id}{}", dir.display());
        let last_scan = self.work_dir.join("last-full-scan");
        let is_full_scan = !std::fs::read_to_string(&last_scan).is_ok_and(|last| last == scan);
        args.extend((is_full_scan && gate.is_none()).then_some("--force"));
        let run = Run {
            args: &args,
            volume: Some((dir, false)),
            timeout: Some(STALL_TIMEOUT),
            is_background: gate.is_none(),
            ..Run::default()
        };

        let mut summary = BackupLine::default();
        let read = |line: &str| summary.advance(line, &progress);
        let output = self.run_with_lock(run, read).await?;

        let read_error = (output.status == Some(EXIT_SOME_FILES_UNREAD)).then(|| output.reason());
        if read_error.is_none() || summary.snapshot_id.is_empty() {
            output.check()?;
        }
        if is_full_scan && let Err(error) = std::fs::write(&last_scan, scan) {
            tracing::warn!(%error, "could not record a full scan; the next snapshot repeats it");
        }

        // A restore reserves this much, and restic counts the holes of sparse files.
        let disk = nix::sys::statvfs::statvfs(dir)?;
        let used_bytes = disk.blocks().saturating_sub(disk.blocks_free()) * disk.fragment_size();
        summary.total_bytes_processed = summary.total_bytes_processed.min(used_bytes);
        Ok(Backup { summary, read_error })
    }

    /// Tags a snapshot as complete, which gives it a new ID.
    pub(super) async fn complete(
        &self,
        backup: &Backup,
        reason: SnapshotReason,
        taken_at: WallTime,
    ) -> anyhow::Result<()> {
        let BackupLine { snapshot_id, total_bytes_processed, .. } = &backup.summary;
        anyhow::ensure!(!snapshot_id.is_empty(), "restic did not report a snapshot ID");
        let mut tags = format!("{COMPLETE},{},{SIZE_TAG}{total_bytes_processed}", reason.as_str());
        tags += &format!(",{TIME_TAG}{}", Timestamp(taken_at));
        tags.extend(self.origin.map(|origin| format!(",{ORIGIN_TAG}{origin}")));
        let run =
            Run { args: &["tag", "--no-lock", "--add", &tags, snapshot_id], ..Run::default() };
        self.run_with_lock(run, |_| false).await?.check()
    }

    /// Deletes snapshots and prunes the data that no other snapshot references.
    pub(super) async fn forget(&self, ids: &[&str]) -> anyhow::Result<()> {
        let args = [&["forget", "--prune", "--max-unused", "10%"], ids].concat();
        let timeout = Some(LONG_COMMAND_TIMEOUT);
        let run = Run { args: &args, timeout, is_background: true, ..Run::default() };
        self.run_with_lock(run, |_| false).await?.check()
    }

    /// Deletes incomplete snapshots so that repeated failures do not fill the backup storage. Keeps
    /// the latest one, because restic uses it as the base for the next incremental snapshot.
    pub(super) async fn forget_failed(&self) -> anyhow::Result<()> {
        match self.contents().await?.unwrap_or_default().incomplete.as_slice() {
            [] | [_] => Ok(()),
            [older @ .., _] => {
                self.forget(&older.iter().map(String::as_str).collect::<Vec<_>>()).await
            }
        }
    }

    /// Restores a snapshot into an empty directory, which must have the same base name as the
    /// one that was backed up.
    pub(super) async fn restore(&self, snapshot: &Snapshot, dir: &Path) -> anyhow::Result<()> {
        let id = snapshot.id.as_str();
        let args = ["restore", "--no-lock", "--no-cache", "--target", ".", id, "--sparse"];
        let timeout = Some(LONG_COMMAND_TIMEOUT);
        let run = |args| Run { args, volume: Some((dir, true)), timeout, ..Run::default() };
        let mut output = self.run(run(&args[..]), |_| false).await?;
        let lacks_sparse = output.stderr.contains("unknown flag: --sparse");
        if lacks_sparse {
            output = self.run(run(&args[..args.len() - 1]), |_| false).await?;
        }

        if output.status != Some(0) && output.stderr.contains("no space left on device") {
            let cause =
                if lacks_sparse { " (restic before 0.15 expands sparse files)" } else { "" };
            bail!(
                "{} MiB of files do not fit{cause}; free disk space. If the volume has a size \
                 limit, restore it alone with a larger --size",
                snapshot.size_bytes.div_ceil(1 << 20)
            );
        }
        output.check()
    }

    /// Creates a complete snapshot of a directory with the cluster state.
    pub(super) async fn back_up_state(&self, dir: &Path, writer: &str) -> anyhow::Result<()> {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let tag = format!("{WRITER_TAG}{writer}");
        // The images are hard links, whose ctime changes with every backup.
        let args = &["backup", "--json", "--ignore-ctime", "--host", HOST, "--tag", &tag, &name];
        let run = Run { args, volume: Some((dir, false)), ..Run::background() };

        let mut summary = BackupLine::default();
        let read = |line: &str| summary.advance(line, |_| {});
        self.run_with_lock(run, read).await?.check()?;
        self.complete(
            &Backup { summary, read_error: None },
            SnapshotReason::Scheduled,
            clock::wall(),
        )
        .await
    }

    /// Copies a snapshot into this repository. restic also reports success if it no longer exists.
    /// The source is not locked, so that a slow upload cannot block new snapshots.
    pub(super) async fn copy_from(&self, source: &Replicas, id: &str) -> anyhow::Result<()> {
        let run =
            Run { args: &["copy", "--no-lock", id], source: Some(source), ..Run::background() };
        self.run_with_lock(run, detect_progress()).await?.check()
    }

    /// Verifies the repository and returns the damage, if any. Nothing may write to it meanwhile.
    pub(super) async fn find_damage(&self, coverage: Coverage) -> anyhow::Result<Option<String>> {
        let data = match coverage {
            Coverage::MetadataOnly => "--read-data=false".to_owned(),
            Coverage::All => "--read-data".to_owned(),
            Coverage::Rotating(interval) => {
                let round = clock::wall().as_millis() / interval.as_millis().max(1);
                format!("--read-data-subset={}/{VERIFY_PARTS}", round % VERIFY_PARTS + 1)
            }
        };
        let run = Run { args: &["check", "--no-lock", &data], ..Run::background() };
        let output = self.run(run, detect_progress()).await?;
        if output.status.is_none() {
            output.check()?;
        }
        Ok((output.status != Some(0)).then(|| output.reason()))
    }

    /// Streams a directory of a snapshot as a zip file. The stream ends with an error if restic fails.
    pub(super) fn dump(
        &self,
        id: &str,
        dir: &str,
    ) -> anyhow::Result<BoxStream<'static, anyhow::Result<Bytes>>> {
        let args = &["dump", "--no-lock", "--no-cache", "--archive", "zip", id, dir];
        let mut command = self.command(Run { args, ..Run::default() })?;
        let child = command.spawn().context("could not start restic")?;
        Ok(Box::pin(stream::try_unfold(child, |mut child| async move {
            let mut chunk = Vec::with_capacity(DUMP_CHUNK_BYTES);
            let reading = child.stdout.as_mut().expect("it is a pipe").read_buf(&mut chunk);
            if tokio::time::timeout(SHORT_COMMAND_TIMEOUT, reading).await?? > 0 {
                return Ok(Some((chunk.into(), child)));
            }
            let output = child.wait_with_output().await?;
            let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            ResticOutput { status: output.status.code(), stderr }.check().map(|()| None)
        })))
    }

    /// Runs restic. If the repository is locked, removes stale locks, which a killed restic leaves
    /// behind, and retries once.
    ///
    /// Shared locks are always removed. Only the volume's node writes snapshots, so another writer
    /// can only be a node that used to host the volume, and its snapshot is never completed anyway.
    ///
    /// An exclusive lock may belong to a running prune, so restic decides whether it is stale. That
    /// is the case if it was held by a local process that has exited, or if it is 30 minutes old.
    async fn run_with_lock(
        &self,
        run: Run<'_>,
        mut on_line: impl FnMut(&str) -> bool,
    ) -> anyhow::Result<ResticOutput> {
        let output = self.run(run, &mut on_line).await?;
        if output.status == Some(0) || !output.stderr.contains("already locked") {
            return Ok(output);
        }
        let is_exclusive = output.stderr.contains("locked exclusively");
        let args: &[&str] = if is_exclusive { &["unlock"] } else { &["unlock", "--remove-all"] };
        self.run(Run { args, ..Run::default() }, |_| false).await?.check()?;
        self.run(run, on_line).await
    }

    /// Runs restic. `on_line` receives each line of stdout and returns whether it indicates
    /// progress, which resets the timeout.
    async fn run(
        &self,
        run: Run<'_>,
        mut on_line: impl FnMut(&str) -> bool,
    ) -> anyhow::Result<ResticOutput> {
        let mut command = self.command(run)?;
        let mut gateway = None;
        if let Location::Nodes(replicas) | Location::Relayed(_, replicas) = &self.location {
            let gateway = gateway.insert(Gateway::open(replicas.clone()).await?);
            command.env("RESTIC_REPOSITORY", &gateway.url);
        } else if let Some(source) = run.source {
            let gateway = gateway.insert(Gateway::open(source.clone()).await?);
            command.env("RESTIC_FROM_REPOSITORY", &gateway.url);
            command.env("RESTIC_FROM_PASSWORD", &self.password);
        }

        let mut child = command.spawn().context("could not start restic")?;
        let (stdout, stderr) =
            child.stdout.take().zip(child.stderr.take()).expect("both are pipes");

        // Only lower the priority after the first output, so that key derivation is not slowed
        // down.
        let mut pid_to_renice = if run.is_background { child.id() } else { None };
        let timeout = run.timeout.unwrap_or(SHORT_COMMAND_TIMEOUT);
        let output = async {
            let mut lines = BufReader::new(stdout).lines();
            let mut deadline = Instant::now() + timeout;
            while let Some(line) = timeout_at(deadline, lines.next_line()).await?? {
                pid_to_renice.take().into_iter().for_each(Tool::lower_priority);
                if on_line(&line) {
                    deadline = Instant::now() + timeout;
                }
            }
            Ok::<_, std::io::Error>(child.wait().await?.code())
        };

        let mut errors = Vec::new();
        let status = tokio::select! {
            result = async { tokio::try_join!(output, read_tail(stderr, &mut errors)) } => result.map(|results| results.0),
            Some(failure) = async { gateway.as_mut()?.failures.recv().await } => return Err(failure),
        };

        let errors = String::from_utf8_lossy(&errors).into_owned();
        match status {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                let last = errors.lines().last().map_or_default(|line| format!(": {line}"));
                bail!("restic made no progress for {} s{last}", timeout.as_secs())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(ResticOutput { status: Some(1), stderr: error.to_string() })
            }
            status => Ok(ResticOutput { status: status?, stderr: errors }),
        }
    }

    fn command(&self, run: Run<'_>) -> anyhow::Result<tokio::process::Command> {
        let work = &self.work_dir;
        if run.args.first() != Some(&"snapshots") {
            std::fs::create_dir_all(work.join("tmp"))
                .with_context(|| format!("could not create {}", work.display()))?;
        }

        let mut tool = Tool {
            program: find_restic(&self.restic.binary)?,
            is_confined: self.restic.can_confine && (run.volume.is_some() || run.source.is_some()),
            readable: std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).into_iter().collect(),
            writable: vec![work.clone()],
            working_dir: "/".into(),
            user_ids: None,
        };
        if let Some((dir, is_writable)) = run.volume {
            if is_writable { &mut tool.writable } else { &mut tool.readable }.push(dir.to_owned());
            dir.parent().unwrap_or(dir).clone_into(&mut tool.working_dir);
        }

        let mut keys = Vec::new();
        match &self.location {
            Location::External(dir, BackupDestination::Directory { .. }) => {
                tool.writable.push(dir.into());
            }
            Location::External(
                _,
                BackupDestination::S3 { region, access_key_id, secret_access_key, .. },
            ) => {
                keys.extend([
                    ("AWS_ACCESS_KEY_ID", access_key_id),
                    ("AWS_SECRET_ACCESS_KEY", secret_access_key),
                ]);
                keys.extend(region.as_ref().map(|region| ("AWS_DEFAULT_REGION", region)));
            }
            Location::Nodes(_) | Location::Relayed(..) => {}
        }

        let mut command = tool.command(&self.restic.daemon)?;
        let is_restore = run.args.first() == Some(&"restore");
        let connections = if is_restore { RESTORE_CONNECTIONS } else { CONNECTIONS };
        command.args(run.args);
        for backend in ["rest", "s3"] {
            command.args(["-o", &format!("{backend}.connections={connections}")]);
        }
        command.envs(INHERITED_ENV.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.envs(RESTIC_ENV).envs(keys).env("RESTIC_PASSWORD", &self.password);
        if is_restore {
            command.envs(RESTORE_ENV);
        }
        command.env("RESTIC_CACHE_DIR", work.join("cache")).env("TMPDIR", work.join("tmp"));
        if let Location::External(location, _) = &self.location {
            command.env("RESTIC_REPOSITORY", location);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }
}

/// Returns whether `dir` contains a repository. Fails if its `destination` is missing or hangs.
async fn has_repository(destination: &str, dir: &str) -> anyhow::Result<bool> {
    // A call to a dead NFS server cannot be canceled, so let each destination block only one thread.
    type Locks = SortedMap<String, Arc<Mutex<()>>>;
    static LOCKS: LazyLock<Mutex<Locks>> = LazyLock::new(Mutex::default);

    let deadline = Instant::now() + SHORT_COMMAND_TIMEOUT;
    let lock = Arc::clone(LOCKS.lock().await.entry(destination.to_owned()).or_default());
    let guard = timeout_at(deadline, lock.lock_owned()).await.context("no response")?;

    let destination = PathBuf::from(destination);
    let config = Path::new(dir).join("config");
    let check = spawn_blocking(move || {
        let _guard = guard;
        std::fs::metadata(destination).and_then(|_| config.try_exists())
    });
    let exists = timeout_at(deadline, check).await.context("no response")??;
    Ok(exists?)
}

/// Reads restic's stderr until EOF, keeping only the last `ERROR_BYTES_MAX` bytes. Fails with
/// `NotFound` as soon as a data file is missing, because restic would retry each for minutes.
async fn read_tail(mut source: impl AsyncRead + Unpin, tail: &mut Vec<u8>) -> std::io::Result<()> {
    while source.read_buf(tail).await? > 0 {
        let is_missing = |line: &str| {
            line.starts_with("Load(<data/")
                && ["does not exist", "no such file"].iter().any(|text| line.contains(text))
        };
        if String::from_utf8_lossy(tail).lines().any(is_missing) {
            return Err(std::io::Error::new(
                ErrorKind::NotFound,
                "data files are missing in repository",
            ));
        }
        tail.drain(..tail.len().saturating_sub(ERROR_BYTES_MAX));
    }
    Ok(())
}

/// A FIFO that pauses restic just before it reads any volume data. The FIFO is passed as the
/// exclude file, so restic blocks on reading it. By then, restic has already derived its key and
/// locked the repository.
pub(super) struct Gate(PathBuf);

impl Gate {
    pub(super) fn create(repository: &Repository) -> anyhow::Result<Gate> {
        let path = repository.work_dir.join("gate");
        if !path.exists() {
            let created = nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR);
            created.with_context(|| format!("could not create {}", path.display()))?;
        }
        Ok(Gate(path))
    }

    /// Waits until restic opens the FIFO and blocks on it. restic continues when the returned
    /// sender is dropped.
    pub(super) async fn wait_for_restic(&self) -> std::io::Result<pipe::Sender> {
        loop {
            match pipe::OpenOptions::new().open_sender(&self.0) {
                Err(error) if error.raw_os_error() == Some(nix::libc::ENXIO) => {
                    sleep(GATE_CHECK_INTERVAL).await;
                }
                opened => return opened,
            }
        }
    }
}
