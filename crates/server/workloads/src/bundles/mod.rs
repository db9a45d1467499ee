//! The bundle API: uploading, downloading, scaling and unloading bundles.

pub mod describe;
pub mod multipart;
pub mod routes;
pub(crate) mod untrusted;
pub mod uploads;

use std::sync::Arc;

use conduct_base::setup::Setup;
use conduct_storage::transfers::{TakeArchive, Transfers};

use crate::bundles::routes::BundleList;
use crate::bundles::uploads::UploadSlots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.add_extension(Arc::new(BundleList::default()));
    setup.add_extension(Arc::new(UploadSlots::default()));
    setup.peers.register::<TakeArchive>();
    setup.task("archive-checks", |app| {
        Transfers::clone(app.extension::<Transfers>()).verify_periodically()
    });
    Ok(())
}
