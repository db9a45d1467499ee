//! Bundles: their uploads, their archives on this and other nodes, and their scale.

pub mod describe;
pub mod multipart;
pub mod routes;
pub mod uploads;

use std::sync::Arc;

use conduct_base::setup::Setup;
use conduct_storage::transfers::{TakeArchive, Transfers};

use crate::bundles::routes::BundleList;
use crate::bundles::uploads::UploadSlots;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.keep(Arc::new(BundleList::default()));
    setup.keep(Arc::new(UploadSlots::default()));
    setup.peers.answer::<TakeArchive>();
    setup
        .task("archive-checks", |app| Transfers::clone(app.part::<Transfers>()).verify_regularly());
    Ok(())
}
