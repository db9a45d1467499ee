//! Backups of the desired state, and the state snapshots that each core node stores locally.

pub mod offsite;
pub mod offsite_routes;
pub mod routes;
pub(crate) mod saved_state;
pub(crate) mod state_snapshots;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::backups::offsite::{RunBackup, Runner};
use crate::backups::state_snapshots::StateSnapshots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let snapshots = StateSnapshots::new(&setup.app.settings.state_dir);
    setup.add_extension(Arc::new(snapshots.clone()));
    setup.add_extension(Arc::new(Runner::default()));
    setup.peers.register_stream::<RunBackup>();
    if setup.app.settings.node_type.is_core() {
        setup.task("offsite-backup", offsite::run_schedule);
        setup.task("state-snapshots", move |app| snapshots.clone().run(app.node.clone()));
    }
    Ok(())
}
