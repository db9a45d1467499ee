//! The console for the browser. Its files are in the folder `console` of this crate.

pub(crate) mod overview;
pub(crate) mod page;

use std::sync::Arc;

use crate::base::setup::Setup;
use crate::console::overview::OverviewSlots;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.keep(Arc::new(OverviewSlots::default()));
    Ok(())
}
