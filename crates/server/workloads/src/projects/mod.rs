//! Projects: what one Compose file describes.

pub(crate) mod client_program;
pub mod compose;
pub mod describe;
pub mod routes;

use std::sync::Arc;

use conduct_access::identity::Keyring;
use conduct_api::Login;
use conduct_base::setup::Setup;

use crate::projects::client_program::ClientProgram;
use crate::projects::compose::ComposeSlots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let (settings, keyring) = (&setup.app.settings, setup.app.part::<Keyring>());
    // A certificate from files is for a name, and of an authority that the machine trusts.
    let name = settings.control_names.first().filter(|_| settings.has_own_certificate());
    let login = Login {
        token: String::new(),
        host: Some(name.map_or_else(
            || settings.control_address().to_string(),
            |it| format!("{it}:{}", settings.control_port),
        )),
        authority: (!settings.has_own_certificate()).then(|| keyring.identity().cluster()),
    };
    let program = ClientProgram::beside(&setup.program, login, Arc::clone(keyring));
    setup.keep(Arc::new(program));
    setup.keep(Arc::new(ComposeSlots::default()));
    setup.keep(Arc::new(routes::Turns::default()));
    Ok(())
}
