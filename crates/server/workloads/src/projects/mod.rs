//! The project API. A project is the set of services described by one Compose file.

pub mod describe;
mod policies;
pub mod routes;

use conduct_base::setup::Setup;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.server_task("upload-cleanup", routes::remove_abandoned_uploads);
    Ok(())
}
