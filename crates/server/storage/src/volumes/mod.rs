//! Volumes and their snapshots.

pub mod folders;
pub mod mirrors;
pub mod routes;

use conduct_base::setup::Setup;

use crate::snapshots;
use crate::volumes::routes::ReceiveVolume;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<folders::FindPaths>();
    setup.peers.serve::<ReceiveVolume>();
    snapshots::start(setup);
    Ok(())
}
