//! Authentication and authorization: tokens, sessions, secrets, quotas, node certificates and name
//! ownership.

pub mod check;
pub mod claims;
pub mod identity;
pub mod initial_admin;
pub mod keys;
pub mod oidc;
pub mod quotas;
pub mod secrets;
pub mod sessions;
pub mod tokens;
pub mod upgrades;
pub mod with_secret;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::secrets::{DecryptSecret, Secrets};
use crate::sessions::Sessions;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let sessions = setup.app.settings.state_dir.join("console-sessions");
    setup.add_extension(Arc::new(Sessions::load(Some(sessions))));
    setup.add_extension(Arc::new(quotas::AdmissionLocks::default()));
    setup.peers.register::<DecryptSecret>();
    setup.add_extension(Arc::new(secrets::GenerationLock::default()));
    setup.peers.register::<secrets::CreateSecret>();
    setup.task("secrets", |app| {
        Secrets::clone(app.extension::<Secrets>()).deliver_updates(app.runtime.clone())
    });
    oidc::start(setup);
    initial_admin::start(setup)
}
