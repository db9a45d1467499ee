//! Authentication and authorization: tokens, sessions, secrets, quotas, node certificates and name
//! ownership.

pub mod check;
pub mod claims;
pub mod first_login;
pub mod identity;
pub mod keys;
pub mod quotas;
pub mod secrets;
pub mod sessions;
pub mod tokens;
pub mod with_secret;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::secrets::{DecryptSecret, Secrets};
use crate::sessions::Sessions;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let sessions = setup.app.settings.state_dir.join("console-sessions");
    setup.keep(Arc::new(Sessions::load(Some(sessions))));
    setup.peers.answer::<DecryptSecret>();
    setup.task("secrets", |app| {
        Secrets::clone(app.part::<Secrets>()).keep_current(app.runtime.clone())
    });
    first_login::start(setup)
}
