//! API routes and peer request handlers for volumes and their snapshots.

pub mod bind_mounts;
pub mod replicas;
pub mod routes;
pub mod tar;

use conduct_base::setup::Setup;

use crate::snapshots;
use crate::volumes::routes::ReceiveVolume;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.register::<bind_mounts::FindPaths>();
    setup.peers.register::<bind_mounts::ReadLastSync>();
    setup.peers.register_stream::<ReceiveVolume>();
    setup.peers.register_stream::<tar::ImportVolume>();
    setup.peers.register_stream::<tar::ExportVolume>();
    setup.add_extension(std::sync::Arc::new(tar::Imports::default()));
    snapshots::start(setup);
    Ok(())
}
