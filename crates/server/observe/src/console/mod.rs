//! The console for the browser. Its files are in the folder `console` of this crate.

pub mod overview;
pub mod page;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::console::overview::OverviewSlots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.keep(Arc::new(OverviewSlots::default()));
    Ok(())
}
