//! Bundles: their uploads, their archives on this and other nodes, and their scale.

pub(crate) mod archives;
pub(crate) mod describe;
pub(crate) mod multipart;
pub(crate) mod routes;
pub(crate) mod transfers;
pub(crate) mod uploads;

use std::sync::Arc;

use crate::base::setup::Setup;
use crate::bundles::routes::BundleList;
use crate::bundles::transfers::{TakeArchive, Transfers};
use crate::bundles::uploads::UploadSlots;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.keep(Arc::new(BundleList::default()));
    setup.keep(Arc::new(UploadSlots::default()));
    setup.peers.answer::<TakeArchive>();
    setup
        .task("archive-checks", |app| Transfers::clone(app.part::<Transfers>()).verify_regularly());
    Ok(())
}
