//! Who may do what: tokens, sessions of browsers, secrets and quotas. `check.rs` checks the token of
//! each request.

pub(crate) mod check;
pub(crate) mod first_login;
pub(crate) mod quotas;
pub(crate) mod secrets;
pub(crate) mod sessions;
pub(crate) mod tokens;
pub(crate) mod with_secret;

use std::sync::Arc;

use crate::access::secrets::{DecryptSecret, Secrets};
use crate::access::sessions::Sessions;
use crate::base::setup::Setup;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let sessions = setup.app.settings.state_dir.join("console-sessions");
    setup.keep(Arc::new(Sessions::load(Some(sessions))));
    setup.peers.answer::<DecryptSecret>();
    setup.task("secrets", |app| {
        Secrets::clone(app.part::<Secrets>()).keep_current(app.runtime.clone())
    });
    first_login::start(setup)
}
