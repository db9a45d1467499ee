//! Runs the program `conduct` against this node, for triggers and for the console. So the daemon never
//! reads an image or a Compose file from outside. If the daemon is root, the program runs as another user.
//! It answers in JSON.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use conduct_access::identity::Keyring;
use conduct_api::{Login, ProgramMessage};
use conduct_base::unprivileged::{UNPRIVILEGED_ID, home_for, unprivileged};
use conduct_model::Span;

#[derive(Clone)]
pub(crate) struct ClientProgram {
    path: PathBuf,
    /// How it reaches this node. The token is missing.
    login: Login,
    keyring: Arc<Keyring>,
}

pub(crate) struct Answer {
    /// The document that the program has printed. Missing if it has failed; then a message says why.
    pub(crate) document: Option<Vec<u8>>,
    pub(crate) messages: Vec<ProgramMessage>,
}

impl ClientProgram {
    pub(crate) fn beside(daemon: &Path, login: Login, keyring: Arc<Keyring>) -> ClientProgram {
        ClientProgram { path: daemon.with_file_name("conduct"), login, keyring }
    }

    /// Runs it in a new home folder with these files.
    pub(crate) async fn run(
        &self,
        arguments: Vec<String>,
        files: Vec<(PathBuf, String)>,
        token: String,
        limit: Span,
    ) -> anyhow::Result<Answer> {
        let home = home_for(UNPRIVILEGED_ID, files)?;
        let program = File::open(&self.path)
            .with_context(|| format!("this needs the program {}", self.path.display()))?;
        let mut command = unprivileged(&program);
        command.arg0("conduct").args(arguments).args(["--output=json", "--json-messages"]);
        // With this PATH it finds no program that builds images.
        command.envs(["HOME", "TMPDIR", "DOCKER_CONFIG", "PATH"].map(|name| (name, home.path())));
        // The keys may have been rotated since the start.
        let authority = self.login.authority.map(|_| self.keyring.identity().cluster());
        command.env("CONDUCT_TOKEN", Login { token, authority, ..self.login.clone() }.to_string());
        command.current_dir(home.path()).stdin(Stdio::null());
        let output =
            tokio::time::timeout(Duration::from_millis(limit.as_millis()), command.output()).await;
        let output = output.with_context(|| format!("it took longer than {limit}"))??;
        let error = |message| ProgramMessage {
            level: "error".to_owned(),
            message,
            ..ProgramMessage::default()
        };
        // The program refuses wrong options before it knows that it is to answer in JSON.
        let read =
            |line: &str| serde_json::from_str(line).unwrap_or_else(|_| error(line.to_owned()));
        let mut messages: Vec<_> =
            String::from_utf8_lossy(&output.stderr).lines().map(read).collect();
        if !output.status.success() {
            let has_reason = messages.iter().any(|it| it.level == "error");
            messages.extend(
                (!has_reason).then(|| error(format!("conduct ended with {}", output.status))),
            );
        }
        Ok(Answer { document: output.status.success().then_some(output.stdout), messages })
    }
}
