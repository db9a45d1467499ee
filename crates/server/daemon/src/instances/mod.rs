//! Running instances: their runtime, start signals, logs, usage and sessions.

pub(crate) mod checks;
pub(crate) mod history;
pub(crate) mod logs;
pub(crate) mod runtime;
pub(crate) mod sessions;
pub(crate) mod start_signal;
pub(crate) mod usage;

use std::sync::Arc;

use crate::base::setup::Setup;
use crate::instances::checks::ReadChecks;
use crate::instances::history::{History, HistoryRequest};
use crate::instances::logs::ReadLogs;
use crate::instances::sessions::OpenSession;
use crate::instances::usage::ReadUsage;

pub(crate) fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let history = History::load(setup.app.settings.state_dir.join("curves"));
    setup.keep(Arc::new(history));
    setup.peers.answer::<ReadLogs>();
    setup.peers.answer::<ReadChecks>();
    setup.peers.answer::<ReadUsage>();
    setup.peers.answer::<HistoryRequest>();
    setup.peers.serve::<OpenSession>();
    setup.server_task("usage-history", usage::record_usage);
    Ok(())
}
