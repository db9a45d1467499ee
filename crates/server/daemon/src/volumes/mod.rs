//! Volumes and their snapshots.

pub(crate) mod folders;
pub(crate) mod mirrors;
pub(crate) mod routes;
pub(crate) mod snapshots;

use conduct_model::VolumeCopy;

use crate::base::setup::Setup;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<folders::FindPaths>();
    setup.peers.serve::<VolumeCopy>();
    snapshots::start(setup);
    Ok(())
}
