//! Volumes and their snapshots.

pub(crate) mod folders;
pub(crate) mod mirrors;
pub(crate) mod routes;
pub(crate) mod snapshots;

use crate::base::setup::Setup;
use crate::volumes::routes::ReceiveVolume;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<folders::FindPaths>();
    setup.peers.serve::<ReceiveVolume>();
    snapshots::start(setup);
    Ok(())
}
