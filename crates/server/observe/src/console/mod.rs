//! The web console. Its static assets are in this crate's `console` directory.

pub mod overview;
pub mod page;

use std::sync::Arc;

use conduct_base::setup::Setup;
use conduct_io::pool::Pool;

use crate::console::overview::OverviewSlots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.add_extension(Arc::new(OverviewSlots(Pool::new(overview::STREAMS))));
    Ok(())
}
