//! The audit log: who changed what, and who was refused.

pub mod changes;
pub mod files;
pub mod log;
pub mod routes;

use crate::audit::files::Chunk;
use crate::audit::log::{ListAudit, ReadAudit};
use crate::setup::Setup;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<Chunk>();
    setup.peers.answer::<ListAudit>();
    setup.peers.answer::<ReadAudit>();
    setup.task("audit", |app| app.audit().clone().maintain());
    Ok(())
}
