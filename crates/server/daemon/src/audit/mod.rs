//! The audit log: who changed what, and who was refused.

pub(crate) mod changes;
pub(crate) mod files;
pub(crate) mod log;
pub(crate) mod routes;

use crate::audit::files::Chunk;
use crate::audit::log::{ListAudit, ReadAudit};
use crate::base::setup::Setup;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    setup.peers.answer::<Chunk>();
    setup.peers.answer::<ListAudit>();
    setup.peers.answer::<ReadAudit>();
    setup.task("audit", |app| app.audit().clone().maintain());
    Ok(())
}
