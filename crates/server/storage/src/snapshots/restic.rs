//! Runs the program restic, version 0.14 or newer, on one [`Repository`].
//!
//! A snapshot counts only after it got the tag `complete`. Those without it were interrupted, or were
//! read while the files changed.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use conduct_api::{Snapshot, SnapshotDestination, SnapshotReason, Timestamp};
use conduct_helper::tool::Tool;
use conduct_model::NodeKey;
use nix::sys::stat::Mode;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::time::{Instant, sleep, timeout_at};

use crate::snapshots::gateway::Gateway;
use crate::snapshots::replicas::{FileName, Kind, Replicas};

/// Tells our snapshots from those that people add with plain restic, which are left alone.
const HOST: &str = "conduct";
const COMPLETE: &str = "complete";
const SIZE_TAG: &str = "bytes=";

/// restic repeats requests to a server that does not answer for a quarter of an hour.
const SHORT_COMMAND_TIME_MAX: Duration = Duration::from_secs(90);
/// For restoring and pruning, which report no progress.
const LONG_COMMAND_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// A backup that gets no further for so long has met a dead server, or a pipe in place of a file.
const STALL_TIME_MAX: Duration = Duration::from_secs(10 * 60);
const GATE_CHECK_INTERVAL: Duration = Duration::from_millis(10);
const ERROR_BYTES_MAX: usize = 4096;
const REASON_CHARS_MAX: usize = 400;
const EXIT_SOME_FILES_UNREAD: i32 = 3;

/// Small packs, one thread and an eager garbage collector keep restic below 100 MiB.
const VARIABLES: [(&str, &str); 5] = [
    ("RESTIC_PACK_SIZE", "8"),
    ("RESTIC_PROGRESS_FPS", "4"),
    ("GOMAXPROCS", "1"),
    ("GOGC", "20"),
    ("GOMEMLIMIT", "64MiB"),
];

/// What an operator may have set for the daemon to reach a server.
const INHERITED: [&str; 7] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
];

/// Finds the program of the setting `conduct.restic`.
pub fn find_restic(program: &Path) -> anyhow::Result<PathBuf> {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let candidates = std::env::split_paths(&folders).map(|folder| folder.join(program));
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    candidates.filter(is_program).find_map(|path| path.canonicalize().ok()).with_context(|| {
        format!(
            "snapshots need the program {}, which is not installed; on Debian: apt-get install restic",
            program.display()
        )
    })
}

/// How this node runs restic.
#[derive(Clone)]
pub struct Restic {
    pub program: PathBuf,
    /// The daemon's binary.
    pub daemon: PathBuf,
    /// False where instances are not isolated either.
    pub(crate) can_confine: bool,
}

#[derive(Clone)]
pub(super) enum Location {
    Nodes(Replicas),
    /// A folder or a URL, below the destination.
    External(String, SnapshotDestination),
    /// A URL in S3, which this agent reaches through a core node.
    Relayed(String, Replicas),
}

#[derive(Clone)]
pub(super) struct Repository {
    pub(super) restic: Restic,
    pub(super) location: Location,
    pub(super) password: String,
    /// For restic's cache and temporary files.
    pub(super) work_folder: PathBuf,
}

/// Oldest first.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) complete: Vec<Snapshot>,
    pub(super) incomplete: Vec<String>,
    /// The id that each complete snapshot had before it got its tags, with its id now.
    pub(super) originals: Vec<(String, String)>,
}

/// A line that `restic backup --json` prints.
#[derive(Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub(super) struct BackupLine {
    pub(super) bytes_done: u64,
    pub(super) total_bytes: u64,
    files_done: u64,
    // Only the last line has these.
    pub(super) snapshot_id: String,
    pub(super) data_added: u64,
    pub(super) total_bytes_processed: u64,
}

pub(super) struct Backup {
    pub(super) summary: BackupLine,
    /// Why a file is missing in the snapshot.
    pub(super) unread: Option<String>,
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    time: Timestamp,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    original: String,
}

/// One run of restic.
#[derive(Clone, Copy, Default)]
struct Run<'a> {
    args: &'a [&'a str],
    /// The folder of a volume, and whether restic writes into it.
    volume: Option<(&'a Path, bool)>,
    /// Without progress. `None`: that of a short command.
    time_max: Option<Duration>,
    is_background: bool,
}

struct Ended {
    status: Option<i32>,
    errors: String,
}

impl Ended {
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
            self.errors.lines().map(text).filter(|it| !it.is_empty()).collect();
        let fatal = lines.iter().find_map(|line| line.strip_prefix("Fatal: "));
        let reason = fatal.or(lines.first().map(String::as_str)).unwrap_or("it was killed");
        reason.chars().take(REASON_CHARS_MAX).collect()
    }
}

impl Repository {
    pub(super) fn places(&self) -> Vec<String> {
        match &self.location {
            Location::Nodes(replicas) => replicas.hosts(),
            Location::External(location, _) | Location::Relayed(location, _) => {
                vec![location.clone()]
            }
        }
    }

    /// `None` if it is outside of the cluster.
    pub(super) fn nodes(&self) -> Option<Vec<NodeKey>> {
        match &self.location {
            Location::Nodes(replicas) => Some(replicas.on.clone()),
            Location::External(..) | Location::Relayed(..) => None,
        }
    }

    pub(super) async fn create(&self) -> anyhow::Result<()> {
        self.run(Run { args: &["init"], ..Run::default() }, |_| false).await?.check()
    }

    /// `None` if the repository does not exist. It takes no lock, so that the lock of a dead node never
    /// delays a restore.
    pub(super) async fn contents(&self) -> anyhow::Result<Option<Contents>> {
        if let Location::External(folder, SnapshotDestination::Folder { path }) = &self.location {
            std::fs::metadata(path)
                .with_context(|| format!("could not open the destination {path}"))?;
            if !Path::new(folder).join("config").try_exists()? {
                return Ok(None);
            }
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
        let ended = self.run(run, read).await?;
        let absent = ["key does not exist", "bucket does not exist", "repository does not exist"];
        if ended.status != Some(0) && absent.iter().any(|text| ended.errors.contains(text)) {
            return Ok(None);
        }
        if ended.errors.contains("wrong password") {
            bail!(
                "the snapshots in {} have another password; enter it with: conduct volume password --set",
                self.places().join(" and ")
            );
        }
        ended.check()?;
        let listed: Option<Vec<Listed>> =
            serde_json::from_str(&json).context("restic printed no list")?;
        let mut listed = listed.unwrap_or_default();
        listed.sort_by_key(|it| it.time);
        let mut contents = Contents::default();
        for Listed { id, time, tags, original, .. } in
            listed.into_iter().filter(|it| it.hostname == HOST)
        {
            let has = |tag: &str| tags.iter().any(|it| it == tag);
            if !has(COMPLETE) {
                contents.incomplete.push(id);
                continue;
            }
            contents.originals.push((original, id.clone()));
            contents.complete.push(Snapshot {
                id,
                taken_at: time,
                reason: SnapshotReason::ALL
                    .into_iter()
                    .find(|it| has(it.as_str()))
                    .unwrap_or_default(),
                size_bytes: tags
                    .iter()
                    .find_map(|it| it.strip_prefix(SIZE_TAG)?.parse().ok())
                    .unwrap_or(0),
                kept_on: self.places(),
                expires_at: None,
            });
        }
        Ok(Some(contents))
    }

    /// Makes an incomplete snapshot. With a `gate`, restic waits there after its slow start, and runs at
    /// full priority.
    pub(super) async fn back_up(
        &self,
        folder: &Path,
        gate: Option<&Gate>,
        progress: impl Fn(&BackupLine),
    ) -> anyhow::Result<Backup> {
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        let gate = gate.map(|gate| format!("--exclude-file={}", gate.0.display()));
        let mut args = vec!["backup", "--json", "--host", HOST, &name];
        args.extend(gate.as_deref());
        let run = Run {
            args: &args,
            volume: Some((folder, false)),
            time_max: Some(STALL_TIME_MAX),
            is_background: gate.is_none(),
        };
        let mut summary = BackupLine::default();
        let read = |line: &str| match serde_json::from_str::<BackupLine>(line) {
            Ok(line) if line != summary && summary.snapshot_id.is_empty() => {
                progress(&line);
                summary = line;
                true
            }
            _ => false,
        };
        let ended = self.run_with_lock(run, read).await?;
        let unread = (ended.status == Some(EXIT_SOME_FILES_UNREAD)).then(|| ended.reason());
        if unread.is_none() || summary.snapshot_id.is_empty() {
            ended.check()?;
        }
        Ok(Backup { summary, unread })
    }

    /// The snapshot gets a new id.
    pub(super) async fn complete(
        &self,
        backup: &Backup,
        reason: SnapshotReason,
    ) -> anyhow::Result<()> {
        let BackupLine { snapshot_id, total_bytes_processed, .. } = &backup.summary;
        anyhow::ensure!(!snapshot_id.is_empty(), "restic named no snapshot");
        let tags = format!("{COMPLETE},{},{SIZE_TAG}{total_bytes_processed}", reason.as_str());
        let run =
            Run { args: &["tag", "--no-lock", "--add", &tags, snapshot_id], ..Run::default() };
        self.run_with_lock(run, |_| false).await?.check()
    }

    /// Also deletes the data that no other snapshot needs.
    pub(super) async fn forget(&self, ids: &[&str]) -> anyhow::Result<()> {
        let args = [&["forget", "--prune", "--max-unused", "10%"], ids].concat();
        let time_max = Some(LONG_COMMAND_TIME_MAX);
        let run = Run { args: &args, time_max, is_background: true, volume: None };
        self.run_with_lock(run, |_| false).await?.check()
    }

    /// Keeps failures from filling the destination. The last incomplete snapshot stays, because the next
    /// one builds on it.
    pub(super) async fn forget_failed(&self) -> anyhow::Result<()> {
        match self.contents().await?.unwrap_or_default().incomplete.as_slice() {
            [] | [_] => Ok(()),
            [older @ .., _] => {
                self.forget(&older.iter().map(String::as_str).collect::<Vec<_>>()).await
            }
        }
    }

    /// `folder` is empty, and has the same last name as the folder that was backed up.
    pub(super) async fn restore(&self, id: &str, folder: &Path) -> anyhow::Result<()> {
        let args = &["restore", "--no-lock", "--no-cache", "--target", ".", id];
        let time_max = Some(LONG_COMMAND_TIME_MAX);
        let run = Run { args, volume: Some((folder, true)), time_max, is_background: false };
        self.run(run, |_| false).await?.check()
    }

    /// A killed restic leaves its lock. Only the node of the volume writes, so a shared lock protects
    /// nothing that counts: a node that has lost the volume does not complete its snapshot. An exclusive
    /// lock may belong to a running prune, so restic decides: it removes the lock at once if its process
    /// on this machine has ended, and otherwise after 30 minutes.
    async fn run_with_lock(
        &self,
        run: Run<'_>,
        mut read: impl FnMut(&str) -> bool,
    ) -> anyhow::Result<Ended> {
        let ended = self.run(run, &mut read).await?;
        if ended.status == Some(0) || !ended.errors.contains("already locked") {
            return Ok(ended);
        }
        let is_exclusive = ended.errors.contains("locked exclusively");
        let args: &[&str] = if is_exclusive { &["unlock"] } else { &["unlock", "--remove-all"] };
        self.run(Run { args, ..Run::default() }, |_| false).await?.check()?;
        self.run(run, read).await
    }

    /// `read` gets each line of the output, and returns whether it shows progress.
    async fn run(&self, run: Run<'_>, mut read: impl FnMut(&str) -> bool) -> anyhow::Result<Ended> {
        let mut command = self.command(run)?;
        let mut gateway = None;
        match &self.location {
            Location::Nodes(replicas) | Location::Relayed(_, replicas) => command.env(
                "RESTIC_REPOSITORY",
                &gateway.insert(Gateway::open(replicas.clone()).await?).url,
            ),
            Location::External(location, _) => command.env("RESTIC_REPOSITORY", location),
        };
        let mut child = command.spawn().context("could not start restic")?;
        let (stdout, stderr) =
            child.stdout.take().zip(child.stderr.take()).expect("both are pipes");
        // restic prints nothing while it derives its key, which a low priority would only prolong.
        let mut to_lower = child.id().filter(|_| run.is_background);
        let time_max = run.time_max.unwrap_or(SHORT_COMMAND_TIME_MAX);
        let output = async {
            let (mut lines, mut deadline) =
                (BufReader::new(stdout).lines(), Instant::now() + time_max);
            while let Some(line) = timeout_at(deadline, lines.next_line()).await?? {
                to_lower.take().into_iter().for_each(Tool::lower_priority);
                if read(&line) {
                    deadline = Instant::now() + time_max;
                }
            }
            Ok::<_, std::io::Error>(child.wait().await?.code())
        };
        let mut errors = Vec::new();
        let status = tokio::select! {
            ended = async { tokio::try_join!(output, read_end(stderr, &mut errors)) } => ended.map(|it| it.0),
            Some(failure) = async { gateway.as_mut()?.failures.recv().await } => return Err(failure),
        };
        let errors = String::from_utf8_lossy(&errors).into_owned();
        match status {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                let last = errors.lines().last().map(|it| format!(": {it}")).unwrap_or_default();
                bail!("restic made no progress for {} s{last}", time_max.as_secs())
            }
            status => Ok(Ended { status: status?, errors }),
        }
    }

    fn command(&self, run: Run<'_>) -> anyhow::Result<tokio::process::Command> {
        let work = &self.work_folder;
        if run.args.first() != Some(&"snapshots") {
            std::fs::create_dir_all(work.join("tmp"))
                .with_context(|| format!("could not create {}", work.display()))?;
        }
        let mut tool = Tool {
            program: find_restic(&self.restic.program)?,
            is_confined: self.restic.can_confine && run.volume.is_some(),
            readable: std::env::var_os("SSL_CERT_FILE").map(PathBuf::from).into_iter().collect(),
            writable: vec![work.clone()],
            working_folder: "/".into(),
        };
        if let Some((folder, is_written)) = run.volume {
            if is_written { &mut tool.writable } else { &mut tool.readable }
                .push(folder.to_owned());
            folder.parent().unwrap_or(folder).clone_into(&mut tool.working_folder);
        }
        let mut keys = Vec::new();
        match &self.location {
            Location::External(folder, SnapshotDestination::Folder { .. }) => {
                tool.writable.push(folder.into());
            }
            Location::External(
                _,
                SnapshotDestination::S3 { region, access_key_id, secret_access_key, .. },
            ) => {
                keys.extend([
                    ("AWS_ACCESS_KEY_ID", access_key_id),
                    ("AWS_SECRET_ACCESS_KEY", secret_access_key),
                ]);
                keys.extend(region.as_ref().map(|region| ("AWS_DEFAULT_REGION", region)));
            }
            Location::External(_, SnapshotDestination::Nodes)
            | Location::Nodes(_)
            | Location::Relayed(..) => {}
        }
        let mut command = tool.command(&self.restic.daemon)?;
        command.args(run.args).args(["-o", "rest.connections=2", "-o", "s3.connections=2"]);
        command.envs(INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.envs(VARIABLES).envs(keys).env("RESTIC_PASSWORD", &self.password);
        command.env("RESTIC_CACHE_DIR", work.join("cache")).env("TMPDIR", work.join("tmp"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }
}

/// Keeps the last bytes of a stream.
async fn read_end(mut source: impl AsyncRead + Unpin, end: &mut Vec<u8>) -> std::io::Result<()> {
    while source.read_buf(end).await? > 0 {
        end.drain(..end.len().saturating_sub(ERROR_BYTES_MAX));
    }
    Ok(())
}

/// A pipe that restic gets as its list of excluded files. It reads that list after it has derived its
/// key and locked the repository, and before it reads a file of the volume.
pub(super) struct Gate(PathBuf);

impl Gate {
    pub(super) fn create(repository: &Repository) -> anyhow::Result<Gate> {
        let path = repository.work_folder.join("gate");
        if !path.exists() {
            let created = nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR);
            created.with_context(|| format!("could not create {}", path.display()))?;
        }
        Ok(Gate(path))
    }

    /// Waits until restic has arrived. It goes on when the result is dropped.
    pub(super) async fn reached(&self) -> std::io::Result<pipe::Sender> {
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
