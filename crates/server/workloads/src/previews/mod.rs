//! Previews: isolated copies of a project that expire. A preview is deployed like any other project.
//!
//! - `routes.rs` creates and renews previews, and copies into them.
//! - `isolation.rs` decides what a preview may use.
//! - `removal.rs` deletes everything that belongs to a preview.

pub(crate) mod isolation;
mod removal;
pub mod routes;

use conduct_base::setup::Setup;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.server_task("preview-expiry", removal::mark_expired);
    setup.server_task("preview-removal", removal::remove_marked);
    Ok(())
}
