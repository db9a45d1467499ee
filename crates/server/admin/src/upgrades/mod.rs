//! Upgrades and reloads: the daemon starts again in its process, with the program and the settings
//! that are on the disk then.
//!
//! Here the running daemon receives a program, checks it and the settings, and installs it. Then it
//! stops, and `trial` takes over. `keeper` keeps the instances until a daemon runs again.

pub mod files;
pub mod keeper;
pub mod routes;
pub mod trial;
mod versions;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use conduct_api::{
    NodeVersion, Program, Upgrade, UpgradeFile, UpgradeRequest, UpgradeSource, UpgradeState, paths,
};
use conduct_base::app::App;
use conduct_base::node::NodeHandle;
use conduct_base::peer_access::Need;
use conduct_base::peer_server::json;
use conduct_base::peers::{ByteStream, PeerRequest, StreamRequest};
use conduct_base::process::notify_upgrade;
use conduct_base::settings::{NEED_RESTART, RemoteUpgrades, Settings, changed_settings};
use conduct_base::setup::Setup;
use conduct_base::sockets::SOCKETS_VARIABLE;
use conduct_base::state_dir::replace_file;
use conduct_client::file_digest;
use conduct_io::tasks::spawn_blocking;
use conduct_net::Sender;
use conduct_node::View;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::Signal;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::files::{ProgramFolder, RUNNING, install, is_running};
use self::keeper::{AwaitRestart, Keeper, reap_keepers};
use self::trial::{INTERRUPTED, Trial, answers, exec, is_on_trial, same_command};

/// How long a new program may take to print its version or its settings.
const CHECK_TIME_MAX: Duration = Duration::from_secs(60);
/// Between two pieces of a file.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const PIECE_BYTES: usize = 256 * 1024;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<ReadVersion>();
    setup.peers.serve::<StartUpgrade>();
    setup.peers.serve::<AwaitRestart>();
    Ok(())
}

pub struct Upgrades {
    /// Where the program is installed. Another one than the running one may be there.
    program: PathBuf,
    folder: ProgramFolder,
    settings: Settings,
    /// The running settings, as `conductd config` lists them.
    listing: String,
    /// The options by which this daemon finds its settings.
    options: Vec<std::ffi::OsString>,
    /// Gives the service of this machine the unit of a program.
    update_unit: fn(&Path) -> anyhow::Result<()>,
    running: OnceCell<Program>,
    preparation: Mutex<()>,
    /// Set when the daemon is to start again, with whether program or settings change.
    next: OnceLock<(Trial, bool)>,
    is_prepared: CancellationToken,
}

impl Upgrades {
    pub fn new(
        program: &Path,
        settings: &Settings,
        listing: String,
        options: Vec<std::ffi::OsString>,
        update_unit: fn(&Path) -> anyhow::Result<()>,
    ) -> Arc<Upgrades> {
        Arc::new(Upgrades {
            program: program.to_owned(),
            folder: ProgramFolder::of(&settings.state_dir),
            settings: settings.clone(),
            listing,
            options,
            update_unit,
            running: OnceCell::new(),
            preparation: Mutex::new(()),
            next: OnceLock::new(),
            is_prepared: CancellationToken::new(),
        })
    }

    pub fn listing(&self) -> &str {
        &self.listing
    }

    /// Finishes what the last upgrade has left. The state folder must be locked.
    pub fn tidy(&self) {
        let tidy = || match self.folder.history()?.last {
            _ if is_on_trial() => Ok(()),
            Some(Upgrade { state: UpgradeState::Running, .. }) => {
                self.folder.record_failure(INTERRUPTED).and(self.folder.clear_new())
            }
            Some(Upgrade { state: UpgradeState::Done, .. }) => {
                // After an error, the next start tries again.
                let installed = self.folder.install_companions(&self.program);
                installed
                    .and_then(|()| self.folder.clear_new())
                    .and((self.update_unit)(&self.program))
            }
            Some(Upgrade { state: UpgradeState::Failed, .. }) => self.folder.clear_new(),
            None => Ok(()),
        };
        if let Err(error) = tidy().and(reap_keepers().map_err(Into::into)) {
            tracing::warn!(error = format!("{error:#}"), "last upgrade not completed");
        }
    }

    /// Returns when the daemon has to stop for [`Upgrades::hand_over`]. `signal` asks for the program
    /// and the settings on the disk.
    pub async fn prepared(&self, signal: &mut Signal) {
        while self.is_prepared.run_until_cancelled(signal.recv()).await.is_some() {
            let allow = self.folder.take_allowed();
            let request = UpgradeRequest { source: UpgradeSource::Installed, force: true, allow };
            let Ok(_only) =
                self.lock().inspect_err(|error| tracing::warn!(%error, "signal ignored"))
            else {
                continue;
            };
            if let Err(error) = self.prepare(&request, &mut tokio::io::empty()).await {
                self.record_refusal(format!("{error:#}"));
            }
            self.start();
        }
    }

    /// `conductd upgrade` reads the reason in the history.
    fn record_refusal(&self, reason: String) {
        tracing::error!(reason, "daemon not upgraded");
        let recorded = self.folder.change_history(|history| {
            history.last = Some(Upgrade {
                number: history.last.as_ref().map_or(1, |it| it.number + 1),
                state: UpgradeState::Failed,
                from: Program::default(),
                to: Program::default(),
                settings: Vec::new(),
                reason,
            });
        });
        if let Err(error) = recorded {
            tracing::error!(error = format!("{error:#}"), "refused upgrade not recorded");
        }
    }

    /// Prepares an upgrade for a caller of the control API. When the caller has its answer, call
    /// [`Upgrades::start`].
    pub(crate) async fn receive(
        &self,
        request: &UpgradeRequest,
        file: impl AsyncRead + Unpin,
    ) -> Result<Option<Upgrade>, String> {
        let mut file = file.take(request.file_bytes().min(UpgradeFile::BYTES_MAX));
        let prepared = async {
            let _only = self.lock()?;
            self.prepare(request, &mut file).await
        };
        let prepared = prepared.await.map_err(|error| format!("{error:#}"));
        if let Err(reason) = &prepared {
            tracing::warn!(reason, "upgrade refused");
            // The sender reads the answer only after its file. If it has gone, it needs none.
            let _ = copy(&mut file, &mut tokio::io::sink()).await;
        }
        prepared
    }

    /// Lets the daemon stop, if an upgrade is prepared.
    pub fn start(&self) {
        if self.next.get().is_some() {
            self.is_prepared.cancel();
        }
    }

    /// Call this before the daemon stops for [`Upgrades::hand_over`].
    pub fn begin(&self, node: &NodeHandle, net: &conduct_net::Net) {
        notify_upgrade();
        let keeper = Keeper::new(&node.views().borrow(), net);
        if let Some(Err(error)) = self.next.get().map(|(trial, _)| trial.start_keeper(keeper)) {
            tracing::error!(%error, "lease keeper not started; a slow upgrade can end instances");
        }
    }

    /// Replaces the stopped daemon. `sockets` is the value of [`SOCKETS_VARIABLE`].
    pub fn hand_over(&self, sockets: &str) -> anyhow::Result<Infallible> {
        let mut command = match self.next.get() {
            Some((trial, true)) => trial.supervisor(),
            _ => {
                self.folder.change_history(|history| {
                    history.last.iter_mut().for_each(|it| it.state = UpgradeState::Done);
                })?;
                same_command(&self.program)
            }
        };
        exec(command.env(SOCKETS_VARIABLE, sockets))
    }

    /// What only this node knows of its version.
    pub(crate) async fn version(&self, view: &View) -> anyhow::Result<NodeVersion> {
        let history = self.folder.history()?;
        let is_starting = view.members.get(&view.node).is_none_or(|it| it.adopting);
        let quarantine = view.quarantine.as_ref().map(|it| format!("quarantined ({})", it.reason));
        let is_upgrading =
            history.last.as_ref().is_some_and(|it| it.state == UpgradeState::Running);
        let problem = (is_upgrading.then(|| "upgrading".to_owned()))
            .or(quarantine)
            .or(is_starting.then(|| "starting".to_owned()));
        Ok(NodeVersion {
            problem,
            running: self.running().await?,
            architecture: std::env::consts::ARCH.to_owned(),
            previous: history.previous,
            last_upgrade: history.last,
            ..NodeVersion::default()
        })
    }

    async fn running(&self) -> anyhow::Result<Program> {
        let read = async || {
            let version = env!("CARGO_PKG_VERSION").to_owned();
            anyhow::Ok(Program { version, digest: digest(RUNNING.into()).await? })
        };
        self.running.get_or_try_init(read).await.cloned()
    }

    fn lock(&self) -> anyhow::Result<tokio::sync::MutexGuard<'_, ()>> {
        let only = self.preparation.try_lock().ok();
        let only = only.filter(|_| self.next.get().is_none() && !is_on_trial());
        only.context("another upgrade is running")
    }

    /// After an error, the node has the programs that it had before.
    async fn prepare(
        &self,
        request: &UpgradeRequest,
        file: &mut (impl AsyncRead + Unpin),
    ) -> anyhow::Result<Option<Upgrade>> {
        let prepared = self.check_and_install(request, file).await;
        if prepared.is_err() {
            // The next start would take them for the rest of the last successful upgrade.
            self.folder.clear_new()?;
        }
        prepared
    }

    async fn check_and_install(
        &self,
        request: &UpgradeRequest,
        file: &mut (impl AsyncRead + Unpin),
    ) -> anyhow::Result<Option<Upgrade>> {
        let history = self.folder.history()?;
        let new = self.obtain(&request.source, file, history.previous.as_ref()).await?;
        let (from, is_same_file) = (self.running().await?, is_running(&new));
        let to = if is_same_file { from.clone() } else { describe(&new).await? };
        if to == from && !request.force {
            self.folder.clear_new()?;
            return Ok(None);
        }
        self.check_version(request, &from, &to, history.previous.as_ref())?;
        let settings = self.check_settings(&new).await?;
        let trial = Trial {
            program: self.program.clone(),
            state_dir: self.settings.state_dir.clone(),
            needs_quorum: false,
            start_time_max: self.settings.upgrade_start_timeout,
            is_new_program: to != from,
        };
        let number = history.last.map_or(1, |it| it.number + 1);
        let state = UpgradeState::Running;
        let upgrade = Upgrade { number, state, from, to, settings, reason: String::new() };
        let needs_trial = !is_same_file || !upgrade.settings.is_empty();
        let (folder, listing, last) = (self.folder.clone(), self.listing.clone(), upgrade.clone());
        let on_disk = move || {
            replace_file(&folder.fallback_settings(), &listing)?;
            if !is_same_file || !is_running(&trial.program) {
                install(RUNNING.as_ref(), &folder.fallback())?;
            }
            folder.change_history(|history| history.last = Some(last))?;
            if new != trial.program
                && let Err(error) = install(&new, &trial.program)
            {
                folder.record_failure(&format!("{error:#}"))?;
                return Err(error);
            }
            Ok(Trial { needs_quorum: answers(&trial.state_dir, paths::READY), ..trial })
        };
        let trial = spawn_blocking(on_disk).await??;
        let Upgrade { to, settings, .. } = &upgrade;
        tracing::info!(version = to.version, digest = to.digest, ?settings, "daemon upgrades");
        self.next.get_or_init(|| (trial, needs_trial));
        Ok(Some(upgrade))
    }

    /// The path of the new program. Nothing of a file runs or is unpacked before it is verified.
    async fn obtain(
        &self,
        source: &UpgradeSource,
        content: &mut (impl AsyncRead + Unpin),
        previous: Option<&Program>,
    ) -> anyhow::Result<PathBuf> {
        self.folder.clear_new()?;
        let file = match (source, self.settings.remote_upgrades) {
            (UpgradeSource::Installed, _) => return Ok(self.program.clone()),
            (_, RemoteUpgrades::Off) => anyhow::bail!(
                "conduct.upgrade.accept is none\ninstall the new version on the node, then run \
                 conduct cluster upgrade without --to"
            ),
            (UpgradeSource::Previous(digest), _) => {
                let is_kept = previous.is_some_and(|it| it.digest == *digest);
                anyhow::ensure!(is_kept, "the node has not kept this program");
                return Ok(self.folder.previous());
            }
            (UpgradeSource::File(file), RemoteUpgrades::Any) => file,
            (UpgradeSource::File(file), RemoteUpgrades::Signed) => {
                const ADVICE: &str = "for your own builds, set conduct.release-key to the key that \
                                      signs them, or conduct.upgrade.accept = any, on each node";
                let key = self.settings.release_key.with_context(|| {
                    format!("it accepts only signed releases and has no release key\n{ADVICE}")
                })?;
                key.verify(file).map_err(|error| anyhow::anyhow!("{error}\n{ADVICE}"))?;
                file
            }
        };
        let mut download = tokio::fs::File::create(self.folder.download()).await?;
        copy(content, &mut download).await.context("could not receive the file")?;
        drop(download);
        let actual = digest(self.folder.download()).await?;
        anyhow::ensure!(
            actual == file.digest,
            "the file does not have the checksum {}",
            file.digest
        );
        let folder = self.folder.clone();
        spawn_blocking(move || folder.unpack()).await??;
        Ok(self.folder.new_daemon())
    }

    fn check_version(
        &self,
        request: &UpgradeRequest,
        from: &Program,
        to: &Program,
        previous: Option<&Program>,
    ) -> anyhow::Result<()> {
        let (from, to) = (versions::parse(&from.version)?, versions::parse(&to.version)?);
        let minimum = match (&request.source, &self.settings.upgrade_min_version, previous) {
            // Only the operator of the node can have put this program there.
            (UpgradeSource::Installed, ..) => None,
            (_, Some(minimum), _) => Some(minimum.clone()),
            (_, None, Some(previous)) => {
                Some(versions::parse(&previous.version)?.min(from.clone()))
            }
            (_, None, None) => Some(from.clone()),
        };
        versions::check_change(&from, &to, minimum.as_ref(), request.allow)
    }

    /// Lets a program read the settings. Returns those that would change.
    async fn check_settings(&self, program: &Path) -> anyhow::Result<Vec<String>> {
        let arguments = std::iter::once("config".into()).chain(self.options.iter().cloned());
        let listing = output(program, arguments.collect()).await;
        let changed = changed_settings(&self.listing, &listing.context("the settings are wrong")?);
        let fixed = changed.iter().map(String::as_str).filter(|it| NEED_RESTART.contains(it));
        let fixed = fixed.collect::<Vec<_>>().join(", ");
        anyhow::ensure!(
            fixed.is_empty(),
            "a change of {fixed} needs a restart of the daemon: systemctl restart conductd"
        );
        Ok(changed)
    }
}

/// Copies until the end of `from`, which must not be silent for long.
pub(crate) async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> std::io::Result<()> {
    let mut piece = vec![0; PIECE_BYTES];
    let silent = |_| std::io::Error::other(format!("the transfer stood still for {SILENCE_MAX:?}"));
    loop {
        match timeout(SILENCE_MAX, from.read(&mut piece)).await.map_err(silent)?? {
            0 => return to.flush().await,
            length => {
                timeout(SILENCE_MAX, to.write_all(&piece[..length])).await.map_err(silent)??;
            }
        }
    }
}

async fn digest(path: PathBuf) -> anyhow::Result<String> {
    let read =
        move || file_digest(&path).with_context(|| format!("could not read {}", path.display()));
    Ok(spawn_blocking(read).await??.0.to_string())
}

/// Makes sure that a program runs at all, while the old one can still go on.
async fn describe(program: &Path) -> anyhow::Result<Program> {
    let text = output(program, vec!["--version".into()]).await;
    let text = text.context("the new program does not run on this machine")?;
    let version = text.strip_prefix("conductd ").and_then(|it| it.split_whitespace().next());
    let version = version.context("the new program is not conductd")?.to_owned();
    Ok(Program { version, digest: digest(program.to_owned()).await? })
}

async fn output(program: &Path, arguments: Vec<std::ffi::OsString>) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let run = async {
        loop {
            match command.output().await {
                // A child that was forked while the file was written has it open until its exec.
                Err(error) if error.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                output => return output,
            }
        }
    };
    let output = timeout(CHECK_TIME_MAX, run).await.ok();
    let output = output.with_context(|| format!("no answer within {CHECK_TIME_MAX:?}"))??;
    match String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("error: ") {
        _ if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        "" => anyhow::bail!("it ended with {}", output.status),
        said => anyhow::bail!("{said}"),
    }
}

/// Asks a node for what only it knows of its version.
#[derive(Serialize, Deserialize)]
pub struct ReadVersion;

impl PeerRequest for ReadVersion {
    const NAME: &'static str = "version";
    type Response = NodeVersion;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let view = app.node.latest_view();
        app.part::<Upgrades>().version(&view).await
    }
}

/// Replaces the program of the receiver. The file follows, and the receiver answers as to a
/// [`PeerRequest`].
/// Asks a node to upgrade its daemon.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct StartUpgrade(UpgradeRequest);

impl StreamRequest for StartUpgrade {
    const NAME: &'static str = "upgrade";

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn serve(self, app: &App, _: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let upgrades = app.part::<Upgrades>();
        let answer = upgrades.receive(&self.0, &mut stream).await;
        let answered = async {
            stream.write_all(&json(&answer)).await?;
            stream.shutdown().await
        };
        let answered = answered.await;
        upgrades.start();
        Ok(answered?)
    }

    async fn refuse(&self, why: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        // The sender reads only after it has sent the file.
        copy(&mut (&mut *stream).take(self.0.file_bytes()), &mut tokio::io::sink()).await?;
        Ok(stream.write_all(&json::<()>(&Err(why))).await?)
    }
}
