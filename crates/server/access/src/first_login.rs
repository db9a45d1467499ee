//! The first administrator: `conductd init` prints a login, and the daemon tells the cluster of its token
//! after the first start.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use conduct_api::Login;
use conduct_base::app::App;
use conduct_base::caller::Author;
use conduct_base::node::random_id;
use conduct_base::settings::Settings;
use conduct_base::setup::Setup;
use conduct_base::state_dir::{DiskError, replace_file};
use conduct_model::{AccessRole, Digest};
use conduct_node::{AccessToken, Command, Reply};
use nix::unistd::geteuid;

use crate::tokens::{TOKEN_LIFE, new_token};

/// Short, because scripts log in as soon as the node is ready.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// This file has the token without its secret, until the cluster knows it.
fn path(state_dir: &Path) -> PathBuf {
    state_dir.join("first-login")
}

/// Makes the login of the first administrator. `authority` is the digest of the new cluster's.
pub fn create_first_login(
    settings: &Settings,
    name: &str,
    authority: Digest,
) -> Result<Login, DiskError> {
    let (token, known) =
        new_token(name, AccessRole::Admin, Vec::new(), "conductd init", TOKEN_LIFE);
    let text = serde_json::to_string(&(name, known)).expect("a token is JSON");
    replace_file(&path(&settings.state_dir), &text)?;
    let authority = settings.control_tls.is_empty().then_some(authority);
    Ok(Login { token, host: Some(settings.control_address().to_string()), authority })
}

/// Whether the cluster does not know the first token yet.
pub fn is_first_login_pending(state_dir: &Path) -> bool {
    path(state_dir).exists()
}

/// The name of the first token and the token, unless the cluster knows it already.
fn read(path: &Path) -> anyhow::Result<Option<(String, AccessToken)>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => Ok(Some(serde_json::from_str(&text?)?)),
    }
}

/// Tells the cluster of the first administrator, if that is still to be done.
pub(super) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let path = path(&setup.app.settings.state_dir);
    let token = read(&path).with_context(|| format!("could not read {}", path.display()))?;
    if let Some((name, token)) = token {
        setup.task("first-login", move |app| {
            store_token(app, path.clone(), name.clone(), token.clone())
        });
    }
    Ok(())
}

async fn store_token(app: App, path: PathBuf, name: String, token: AccessToken) {
    let id = random_id();
    loop {
        match app.node.command(id, Command::set(&name, &token)).await {
            Ok(Reply::Acknowledged { .. } | Reply::Done) => break,
            // The next start tries again.
            Err(_) => return,
            Ok(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
    if let Err(error) = fs::remove_file(&path) {
        tracing::warn!(%error, path = %path.display(), "file not removed");
    }
    // Recorded afterwards, so that the tries while the node starts leave no entries.
    let author = Author::local(geteuid().as_raw(), "conductd init", id);
    let change = format!("create token {name} with the role {}", token.role);
    if let Err(error) = app.audit().record(author, change).await {
        tracing::error!(?error, "first token not recorded in the audit log");
    }
}
