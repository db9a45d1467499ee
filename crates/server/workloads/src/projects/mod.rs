//! The project API. A project is the set of services described by one Compose file.

pub(crate) mod cli_runner;
pub mod compose;
pub mod describe;
mod policies;
pub mod routes;

use std::sync::Arc;

use conduct_access::identity::Keyring;
use conduct_api::LoginCredentials;
use conduct_base::setup::Setup;

use crate::projects::cli_runner::CliRunner;
use crate::projects::compose::ComposeSlots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let settings = &setup.app.settings;
    let keyring = setup.app.extension::<Keyring>();
    // A user-provided certificate is issued for a host name by a CA in the system trust store.
    let name = settings.control_names.first().filter(|_| settings.has_custom_certificate());
    let credentials = LoginCredentials {
        token: String::new(),
        host: Some(name.map_or_else(
            || settings.control_address().to_string(),
            |hostname| format!("{hostname}:{}", settings.control_port),
        )),
        ca_fingerprint: (!settings.has_custom_certificate())
            .then(|| keyring.identity().ca_digest()),
    };

    let cli = CliRunner::new(&setup.binary, credentials, Arc::clone(keyring));
    setup.add_extension(Arc::new(cli));
    setup.add_extension(Arc::new(ComposeSlots::default()));
    setup.add_extension(Arc::new(routes::ProjectLocks::default()));
    setup.server_task("upload-cleanup", routes::remove_abandoned_uploads);
    Ok(())
}
