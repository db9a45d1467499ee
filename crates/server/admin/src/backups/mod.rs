//! Backups of the desired state, and its snapshots on each core node.

pub mod routes;
pub(crate) mod saved_state;
pub(crate) mod state_snapshots;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::backups::state_snapshots::StateSnapshots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let snapshots = StateSnapshots::of(&setup.app.settings.state_dir);
    setup.keep(Arc::new(snapshots.clone()));
    if setup.app.settings.duty.is_core() {
        setup.task("state-snapshots", move |app| snapshots.clone().run(app.node.clone()));
    }
    Ok(())
}
