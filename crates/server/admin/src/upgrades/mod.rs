//! In-place upgrades and configuration reloads. The daemon re-executes itself with the binary and
//! settings that are on disk.
//!
//! In this module, the running daemon receives a new binary, validates it and the settings, and
//! installs it. The daemon then stops. The `trial` module tests the new version, while the `keeper`
//! module keeps the instances running.

pub mod files;
pub mod keeper;
pub mod routes;
pub mod trial;
mod versions;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use conduct_api::{
    BinaryInfo, NodeVersion, Upgrade, UpgradeFile, UpgradeRequest, UpgradeSource, UpgradeState,
    paths,
};
use conduct_base::app::App;
use conduct_base::node::NodeHandle;
use conduct_base::peer_server::json;
use conduct_base::peers::{ByteStream, PeerRequest, StreamRequest};
use conduct_base::process::notify_upgrade;
use conduct_base::settings::{RESTART_REQUIRED, RemoteUpgrades, Settings, changed_settings};
use conduct_base::setup::Setup;
use conduct_base::sockets::SOCKETS_VARIABLE;
use conduct_base::state_dir::replace_file;
use conduct_client::file_digest;
use conduct_io::tasks::{spawn_blocking, spawn_once};
use conduct_net::Sender;
use conduct_node::View;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::Signal;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::files::{CURRENT_EXE, UpgradeDir, install, is_running};
use self::keeper::{AwaitRestart, LeaseKeeper, reap_keepers};
use self::trial::{INTERRUPTED, Trial, exec, is_trial_run, probe_daemon, reexec_command};

/// Timeout for a new binary to print its version or its settings.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for reading or writing one chunk of a file transfer.
const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNK_BYTES: usize = 256 * 1024;

static RUNNING_DIGEST: OnceCell<String> = OnceCell::const_new();

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.register::<ReadVersion>();
    setup.peers.register_stream::<StartUpgrade>();
    setup.peers.register_stream::<AwaitRestart>();
    if is_trial_run() {
        setup.task("downgrade-check", trial::check_downgrade);
    }
    Ok(())
}

pub struct Upgrades {
    /// Install path of the daemon binary. The file there may differ from the running binary.
    binary: PathBuf,
    dir: UpgradeDir,
    settings: Settings,
    /// The active settings, in the output format of `conductd config`.
    listing: String,
    /// The command-line options that determine this daemon's settings.
    options: Vec<std::ffi::OsString>,
    /// Updates the installed systemd unit to match the given binary.
    update_unit: fn(&Path) -> anyhow::Result<()>,
    preparation: Mutex<()>,
    /// The prepared upgrade or restart, if any. The `bool` is true if the binary or the settings
    /// change. In that case, the daemon first does a trial run and rolls back if it fails.
    pending: OnceLock<(Trial, bool)>,
    is_prepared: CancellationToken,
}

impl Upgrades {
    pub fn new(
        binary: &Path,
        settings: &Settings,
        listing: String,
        options: Vec<std::ffi::OsString>,
        update_unit: fn(&Path) -> anyhow::Result<()>,
    ) -> Arc<Upgrades> {
        Arc::new(Upgrades {
            binary: binary.to_owned(),
            dir: UpgradeDir::new(&settings.state_dir),
            settings: settings.clone(),
            listing,
            options,
            update_unit,
            preparation: Mutex::new(()),
            pending: OnceLock::new(),
            is_prepared: CancellationToken::new(),
        })
    }

    pub fn listing(&self) -> &str {
        &self.listing
    }

    /// Completes or cleans up after the last upgrade. The state directory must be locked.
    pub fn clean_up(&self) {
        let clean_up = || match self.dir.history()?.last {
            _ if is_trial_run() => Ok(()),
            Some(Upgrade { state: UpgradeState::Running, .. }) => {
                self.dir.record_failure(INTERRUPTED).and(self.dir.clear_staging())
            }
            Some(Upgrade { state: UpgradeState::Done, .. }) => {
                // On error, the staged files remain so that the next start can retry.
                let installed = self.dir.install_companions(&self.binary);
                installed
                    .and_then(|()| self.dir.clear_staging())
                    .and((self.update_unit)(&self.binary))
            }
            Some(Upgrade { state: UpgradeState::Failed, .. }) => self.dir.clear_staging(),
            None => Ok(()),
        };

        if let Err(error) = clean_up().and(reap_keepers().map_err(Into::into)) {
            tracing::warn!(error = format!("{error:#}"), "failed to complete the last upgrade");
        }
        if !is_trial_run()
            && let Err(error) = self.dir.unlink_fallback(&self.binary)
        {
            tracing::warn!(%error, "could not remove the link to the old binary");
        }
    }

    /// Waits until an upgrade is ready. The daemon must then stop and call [`Upgrades::hand_over`].
    ///
    /// While waiting, treats the Unix `signal` as a request to upgrade, using the binary and
    /// settings that are currently on disk.
    pub async fn wait_until_prepared(&self, signal: &mut Signal) {
        while self.is_prepared.run_until_cancelled(signal.recv()).await.is_some() {
            let allow = self.dir.take_allowed_versions();
            let request = UpgradeRequest { source: UpgradeSource::Installed, force: true, allow };
            let Ok(_guard) =
                self.lock().inspect_err(|error| tracing::warn!(%error, "signal ignored"))
            else {
                continue;
            };
            if let Err(error) = self.prepare(&request, &mut tokio::io::empty()).await {
                self.record_rejection(format!("{error:#}"));
            }
            self.start();
        }
    }

    /// Records a rejected upgrade in the history, where `conductd upgrade` reads the reason.
    fn record_rejection(&self, reason: String) {
        tracing::error!(reason, "daemon not upgraded");
        let recorded = self.dir.update_history(|history| {
            history.last = Some(Upgrade {
                number: history.last.as_ref().map_or(1, |last| last.number + 1),
                state: UpgradeState::Failed,
                from: BinaryInfo::default(),
                to: BinaryInfo::default(),
                settings: Vec::new(),
                reason,
            });
        });
        if let Err(error) = recorded {
            tracing::error!(error = format!("{error:#}"), "failed to record the rejected upgrade");
        }
    }

    /// Prepares an upgrade requested through the control API. Call [`Upgrades::start`] after
    /// responding to the client.
    pub(crate) async fn receive(
        &self,
        request: &UpgradeRequest,
        file: impl AsyncRead + Unpin,
    ) -> Result<Option<Upgrade>, String> {
        let mut file = file.take(request.file_bytes().min(UpgradeFile::BYTES_MAX));
        let prepared = async {
            let _guard = self.lock()?;
            self.prepare(request, &mut file).await
        };
        let prepared = prepared.await.map_err(|error| format!("{error:#}"));

        if let Err(reason) = &prepared {
            tracing::warn!(reason, "upgrade rejected");
            // Drain the upload, because the sender reads the response only after sending the whole
            // file. Errors mean that it has disconnected.
            let _ = copy(&mut file, &mut tokio::io::sink()).await;
        }
        prepared
    }

    /// Starts the prepared upgrade, if there is one, by triggering the daemon's shutdown.
    pub fn start(&self) {
        if self.pending.get().is_some() {
            self.is_prepared.cancel();
        }
    }

    /// Notifies the service manager of the upgrade, and starts the helper process that renews
    /// instance leases while the daemon is down. Call this before stopping the daemon for
    /// [`Upgrades::hand_over`].
    pub fn begin_handover(&self, node: &NodeHandle, net: &conduct_net::Net) {
        notify_upgrade();
        let keeper = LeaseKeeper::new(&node.views().borrow(), net);
        if let Some(Err(error)) = self.pending.get().map(|(trial, _)| trial.start_keeper(keeper)) {
            tracing::error!(%error, "failed to start the lease keeper; a slow upgrade may stop instances");
        }
    }

    /// Continues the upgrade by calling `exec` once the daemon's servers have stopped. `sockets`
    /// describes the listening sockets that the new process inherits. The process reads it from
    /// [`SOCKETS_VARIABLE`].
    pub fn hand_over(&self, sockets: &str) -> anyhow::Result<!> {
        let mut command = match self.pending.get() {
            Some((trial, true)) => trial.supervisor(),
            _ => {
                self.dir.update_history(|history| {
                    history.last.iter_mut().for_each(|last| last.state = UpgradeState::Done);
                })?;
                reexec_command(&self.binary)
            }
        };
        exec(command.env(SOCKETS_VARIABLE, sockets))
    }

    /// Returns this node's daemon version and upgrade status. The caller must fill in the fields
    /// that come from cluster membership.
    pub(crate) async fn version(&self, view: &View) -> anyhow::Result<NodeVersion> {
        let history = self.dir.history()?;
        let is_starting = view.members.get(&view.node).is_none_or(|member| member.adopting);
        let quarantine = view
            .quarantine
            .as_ref()
            .map(|quarantine| format!("quarantined ({})", quarantine.reason));
        let is_upgrading =
            history.last.as_ref().is_some_and(|last| last.state == UpgradeState::Running);
        let problem = (is_upgrading.then(|| "upgrading".to_owned()))
            .or(quarantine)
            .or(is_starting.then(|| "starting".to_owned()));

        Ok(NodeVersion {
            problem,
            running: running_binary().await?,
            architecture: std::env::consts::ARCH.to_owned(),
            previous: history.previous,
            last_upgrade: history.last,
            ..NodeVersion::default()
        })
    }

    fn lock(&self) -> anyhow::Result<tokio::sync::MutexGuard<'_, ()>> {
        match self.preparation.try_lock() {
            Ok(guard) if self.pending.get().is_none() && !is_trial_run() => Ok(guard),
            _ => anyhow::bail!("another upgrade is running"),
        }
    }

    /// Validates and installs an upgrade. On error, the installed binaries are unchanged.
    async fn prepare(
        &self,
        request: &UpgradeRequest,
        file: &mut (impl AsyncRead + Unpin),
    ) -> anyhow::Result<Option<Upgrade>> {
        let prepared = self.check_and_install(request, file).await;
        if prepared.is_err() {
            // Otherwise the next start would install the staged files as part of the last
            // successful upgrade.
            self.dir.clear_staging()?;
        }
        prepared
    }

    async fn check_and_install(
        &self,
        request: &UpgradeRequest,
        file: &mut (impl AsyncRead + Unpin),
    ) -> anyhow::Result<Option<Upgrade>> {
        let history = self.dir.history()?;
        let new = self.obtain_binary(&request.source, file, history.previous.as_ref()).await?;
        let from = running_binary().await?;
        let is_same_file = is_running(&new);
        let to = if is_same_file { from.clone() } else { inspect_binary(&new).await? };
        if to == from && !request.force {
            self.dir.clear_staging()?;
            return Ok(None);
        }

        self.check_version(request, &from, &to, history.previous.as_ref())?;
        let settings = self.check_settings(&new).await?;

        let trial = Trial {
            program: self.binary.clone(),
            state_dir: self.settings.state_dir.clone(),
            needs_quorum: false,
            start_time_max: self.settings.upgrade_start_timeout,
            is_new_binary: to != from,
        };
        let number = history.last.map_or(1, |last| last.number + 1);
        let state = UpgradeState::Running;
        let upgrade = Upgrade { number, state, from, to, settings, reason: String::new() };
        let needs_trial = !is_same_file || !upgrade.settings.is_empty();

        let dir = self.dir.clone();
        let listing = self.listing.clone();
        let last = upgrade.clone();
        let write_files = move || {
            replace_file(&dir.fallback_settings(), &listing)?;
            if !is_same_file || !is_running(&trial.program) {
                install(CURRENT_EXE.as_ref(), &dir.fallback())?;
                // A rootless daemon cannot write there, but its package can still be upgraded.
                if let Err(error) = dir.link_fallback(&trial.program) {
                    tracing::warn!(%error, "could not link to the old binary, so a rollback after a crash depends on the new one");
                }
            }
            dir.update_history(|history| history.last = Some(last))?;
            if new != trial.program
                && let Err(error) = install(&new, &trial.program)
            {
                dir.record_failure(&format!("{error:#}"))?;
                return Err(error);
            }
            Ok(Trial { needs_quorum: probe_daemon(&trial.state_dir, paths::READY), ..trial })
        };
        let trial = spawn_blocking(write_files).await??;

        let Upgrade { to, settings, .. } = &upgrade;
        tracing::info!(version = to.version, digest = to.digest, ?settings, "upgrading daemon");
        self.pending.get_or_init(|| (trial, needs_trial));
        Ok(Some(upgrade))
    }

    /// Returns the path of the binary to upgrade to. If the client is uploading the binary, this
    /// first receives the upload, and verifies it before anything is unpacked or executed.
    async fn obtain_binary(
        &self,
        source: &UpgradeSource,
        content: &mut (impl AsyncRead + Unpin),
        previous: Option<&BinaryInfo>,
    ) -> anyhow::Result<PathBuf> {
        self.dir.clear_staging()?;
        let file = match (source, self.settings.remote_upgrades) {
            (UpgradeSource::Installed, _) => return Ok(self.binary.clone()),
            (_, RemoteUpgrades::Off) => anyhow::bail!(
                "conduct.upgrade.accept is none\ninstall the new version on the node, then run \
                 conduct cluster upgrade without --to"
            ),
            (UpgradeSource::Previous(digest), _) => {
                let is_kept = previous.is_some_and(|binary| binary.digest == *digest);
                anyhow::ensure!(is_kept, "the node no longer has this binary");
                return Ok(self.dir.previous());
            }
            (UpgradeSource::File(file), RemoteUpgrades::Any) => file,
            (UpgradeSource::File(file), RemoteUpgrades::Signed) => {
                const HINT: &str = "for your own builds, set conduct.release-key to the key that \
                                      signs them, or conduct.upgrade.accept = any, on each node";
                let key = self.settings.release_key.with_context(|| {
                    format!("it accepts only signed releases and has no release key\n{HINT}")
                })?;
                key.verify(file).map_err(|error| anyhow::anyhow!("{error}\n{HINT}"))?;
                file
            }
        };

        let mut download = tokio::fs::File::create(self.dir.download()).await?;
        copy(content, &mut download).await.context("could not receive the file")?;
        drop(download);

        let actual = digest(self.dir.download()).await?;
        anyhow::ensure!(
            actual == file.digest,
            "the file does not match the checksum {}",
            file.digest
        );

        let dir = self.dir.clone();
        spawn_blocking(move || dir.unpack()).await??;
        Ok(self.dir.staged_daemon())
    }

    fn check_version(
        &self,
        request: &UpgradeRequest,
        from: &BinaryInfo,
        to: &BinaryInfo,
        previous: Option<&BinaryInfo>,
    ) -> anyhow::Result<()> {
        let from = versions::parse(&from.version)?;
        let to = versions::parse(&to.version)?;
        let minimum = match (&request.source, &self.settings.upgrade_min_version, previous) {
            // No minimum applies, because only the node's operator can have installed this binary.
            (UpgradeSource::Installed, ..) => None,
            (_, Some(minimum), _) => Some(minimum.clone()),
            (_, None, Some(previous)) => {
                Some(versions::parse(&previous.version)?.min(from.clone()))
            }
            (_, None, None) => Some(from.clone()),
        };
        versions::check_change(&from, &to, minimum.as_ref(), request.allow)
    }

    /// Runs the given daemon binary to validate the settings on disk. Returns the names of the
    /// settings that would differ from the active ones.
    async fn check_settings(&self, binary: &Path) -> anyhow::Result<Vec<String>> {
        let arguments = std::iter::once("config".into()).chain(self.options.iter().cloned());
        let listing = run_binary(binary, arguments.collect()).await;
        let changed =
            changed_settings(&self.listing, &listing.context("the settings are invalid")?);
        let non_reloadable =
            changed.iter().map(String::as_str).filter(|key| RESTART_REQUIRED.contains(key));
        let keys = non_reloadable.collect::<Vec<_>>().join(", ");
        anyhow::ensure!(
            keys.is_empty(),
            "a change of {keys} needs a restart of the daemon: systemctl restart conductd"
        );
        Ok(changed)
    }
}

/// Copies `from` to `to` until EOF, failing if either side stalls for [`TRANSFER_IDLE_TIMEOUT`].
pub(crate) async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> std::io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let stalled =
        |_| std::io::Error::other(format!("the transfer stalled for {TRANSFER_IDLE_TIMEOUT:?}"));
    loop {
        match timeout(TRANSFER_IDLE_TIMEOUT, from.read(&mut buffer)).await.map_err(stalled)?? {
            0 => return to.flush().await,
            length => {
                timeout(TRANSFER_IDLE_TIMEOUT, to.write_all(&buffer[..length]))
                    .await
                    .map_err(stalled)??;
            }
        }
    }
}

/// Returns the version and digest of this daemon. On a busy machine, hashing can outlast the request
/// that needs it, so it continues in its own task for the next request.
async fn running_binary() -> anyhow::Result<BinaryInfo> {
    let hashing = RUNNING_DIGEST.get_or_try_init(|| digest(CURRENT_EXE.into()));
    let digest = spawn_once("binary-digest", hashing).await??.clone();
    Ok(BinaryInfo { version: env!("CARGO_PKG_VERSION").to_owned(), digest })
}

async fn digest(path: PathBuf) -> anyhow::Result<String> {
    let read =
        move || file_digest(&path).with_context(|| format!("could not read {}", path.display()));
    Ok(spawn_blocking(read).await??.0.to_string())
}

/// Runs a new daemon binary to get its version, and computes its digest. This also proves that the
/// binary works on this machine before the old daemon stops.
async fn inspect_binary(binary: &Path) -> anyhow::Result<BinaryInfo> {
    let text = run_binary(binary, vec!["--version".into()]).await;
    let text = text.context("the new binary does not run on this machine")?;
    let version = text.strip_prefix("conductd ").and_then(|rest| rest.split_whitespace().next());
    let version = version.context("the new binary is not conductd")?.to_owned();
    Ok(BinaryInfo { version, digest: digest(binary.to_owned()).await? })
}

async fn run_binary(binary: &Path, arguments: Vec<std::ffi::OsString>) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::new(binary);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);

    let run = async {
        loop {
            match command.output().await {
                // Retry on `ETXTBSY`: a child forked while the file was being written holds it open
                // until its `exec`.
                Err(error) if error.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                output => return output,
            }
        }
    };

    let output = timeout(CHECK_TIMEOUT, run).await.ok();
    let output = output.with_context(|| format!("no response within {CHECK_TIMEOUT:?}"))??;
    match String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("error: ") {
        _ if output.status.success() => Ok(String::from_utf8_lossy_owned(output.stdout)),
        "" => anyhow::bail!("it exited with {}", output.status),
        stderr => anyhow::bail!("{stderr}"),
    }
}

/// Peer request for a node's version and upgrade status.
#[derive(Serialize, Deserialize)]
pub struct ReadVersion;

impl PeerRequest for ReadVersion {
    const NAME: &'static str = "version";
    type Response = NodeVersion;

    async fn handle(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        let view = app.node.latest_view();
        app.extension::<Upgrades>().version(&view).await
    }
}

/// Asks another node to upgrade its daemon. The new binary or release archive follows on the same
/// stream. The response is encoded like that of a [`PeerRequest`].
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct StartUpgrade(UpgradeRequest);

impl StreamRequest for StartUpgrade {
    const NAME: &'static str = "upgrade";

    async fn serve(self, app: &App, _: Sender, mut stream: ByteStream) -> anyhow::Result<()> {
        let upgrades = app.extension::<Upgrades>();
        let response = upgrades.receive(&self.0, &mut stream).await;
        let respond = async {
            stream.write_all(&json(&response)).await?;
            stream.shutdown().await
        };
        let result = respond.await;
        upgrades.start();
        Ok(result?)
    }

    async fn reject(&self, reason: String, stream: &mut ByteStream) -> anyhow::Result<()> {
        // Drain the upload, because the sender reads the response only after sending the whole
        // file.
        copy(&mut (&mut *stream).take(self.0.file_bytes()), &mut tokio::io::sink()).await?;
        Ok(stream.write_all(&json::<()>(&Err(reason))).await?)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn hashing_the_running_binary_outlasts_a_canceled_request() {
        assert!(running_binary().now_or_never().is_none());

        let hashed = async {
            while !RUNNING_DIGEST.initialized() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(120), hashed).await.expect("the digest is cached");
    }
}
