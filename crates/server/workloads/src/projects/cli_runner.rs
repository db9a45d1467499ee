//! Runs the `conduct` CLI to prepare deployments for triggers and the web console, so that the
//! daemon itself never parses untrusted images or Compose files.
//!
//! The CLI runs as an unprivileged user if the daemon is root, and its token cannot change the
//! cluster. It prints JSON and writes archives, which the daemon checks like any upload.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use conduct_access::identity::Keyring;
use conduct_access::sessions::Sessions;
use conduct_api::{CliMessage, LoginCredentials};
use conduct_base::app::App;
use conduct_base::client::Client;
use conduct_base::error::ApiError;
use conduct_base::unprivileged::{
    UNPRIVILEGED_ID, create_temp_home, open_output, unprivileged_command,
};
use conduct_model::{BundleId, Digest, TimeSpan};
use conduct_storage::transfers::Upload;
use tempfile::TempDir;

use crate::bundles::uploads::{self, Archives};

/// Timeout for pulling and packaging images.
const TIMEOUT: TimeSpan = TimeSpan::secs(30 * 60);

pub(crate) struct CliRunner {
    path: PathBuf,
    /// Address and CA that the CLI uses to connect to this node. The token is filled in for each
    /// run.
    credentials: LoginCredentials,
    keyring: Arc<Keyring>,
}

pub(crate) struct CliOutput {
    /// The JSON that the CLI printed to stdout. `None` if it failed, in which case `messages`
    /// contains the error.
    pub(crate) document: Option<Vec<u8>>,
    pub(crate) messages: Vec<CliMessage>,
    home: TempDir,
}

impl CliOutput {
    /// Reads the archives that the CLI has written for a bundle.
    pub(crate) async fn archives(&self, app: &App, id: BundleId) -> Result<Archives, ApiError> {
        let configuration = match id.configuration {
            Some(digest) => Some(self.archive(app, digest).await?),
            None => None,
        };
        Ok(Archives { bundle: self.archive(app, id.bundle).await?, configuration })
    }

    async fn archive(&self, app: &App, digest: Digest) -> Result<Upload, ApiError> {
        let file = open_output(&self.home.path().join(digest.to_string()))
            .map_err(|error| ApiError::internal(format!("could not read an archive: {error}")))?;
        let bytes = file.metadata().map_err(ApiError::internal)?.len();
        if bytes > app.settings.archive_bytes_max {
            return Err(ApiError::too_large(app.settings.archive_bytes_max));
        }
        uploads::copy_file(app, file.take(bytes), digest).await
    }
}

impl CliRunner {
    /// Creates a runner for the `conduct` binary in the same directory as `daemon`.
    pub(crate) fn new(
        daemon: &Path,
        credentials: LoginCredentials,
        keyring: Arc<Keyring>,
    ) -> CliRunner {
        CliRunner { path: daemon.with_file_name("conduct"), credentials, keyring }
    }

    /// Runs the CLI in a temporary home directory that contains `files`. It can see what `client`
    /// can see.
    pub(crate) async fn run(
        &self,
        app: &App,
        client: &Client,
        arguments: Vec<String>,
        files: Vec<(PathBuf, String)>,
    ) -> anyhow::Result<CliOutput> {
        let home = create_temp_home(UNPRIVILEGED_ID, files)?;
        let binary = File::open(&self.path)
            .with_context(|| format!("could not open the binary {}", self.path.display()))?;

        let mut command = unprivileged_command(&binary);
        command.arg0("conduct").args(arguments).args(["--output=json", "--json-messages"]);
        // Overriding `PATH` keeps the CLI from finding an image builder.
        command.envs(["HOME", "TMPDIR", "DOCKER_CONFIG", "PATH"].map(|name| (name, home.path())));
        let delegation = app.extension::<Sessions>().delegate(&client.principal);
        let token = delegation.token.clone();
        // The cluster CA may have been rotated since startup.
        let ca = self.credentials.ca_fingerprint.map(|_| self.keyring.identity().ca_digest());
        command.env(
            "CONDUCT_TOKEN",
            LoginCredentials { token, ca_fingerprint: ca, ..self.credentials.clone() }.to_string(),
        );
        command.current_dir(home.path()).stdin(Stdio::null());

        let output =
            tokio::time::timeout(Duration::from_millis(TIMEOUT.as_millis()), command.output())
                .await;
        let output = output.with_context(|| format!("timed out after {TIMEOUT}"))??;

        let error =
            |message| CliMessage { level: "error".to_owned(), message, ..CliMessage::default() };
        // Usage errors are plain text, because they occur before JSON output is enabled.
        let read =
            |line: &str| serde_json::from_str(line).unwrap_or_else(|_| error(line.to_owned()));
        let mut messages: Vec<_> =
            String::from_utf8_lossy(&output.stderr).lines().map(read).collect();
        if !output.status.success() {
            let has_reason = messages.iter().any(|message| message.level == "error");
            messages.extend(
                (!has_reason).then(|| error(format!("conduct failed with {}", output.status))),
            );
        }

        Ok(CliOutput { document: output.status.success().then_some(output.stdout), messages, home })
    }
}
