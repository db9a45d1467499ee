//! APIs for running instances: health checks, start signals, logs, resource usage and interactive
//! sessions.

pub mod checks;
mod log_retention;
pub mod logs;
pub mod replica_files;
pub mod sessions;
pub mod start_signal;
pub mod usage;

use std::sync::Arc;

use conduct_base::history::{History, HistoryRequest};
use conduct_base::setup::Setup;

use crate::instances::checks::ReadChecks;
use crate::instances::logs::ReadLogs;
use crate::instances::sessions::OpenSession;
use crate::instances::usage::ReadUsage;

pub fn start(setup: &mut Setup) -> anyhow::Result<()> {
    let history = History::load(setup.app.settings.state_dir.join("curves"));
    setup.add_extension(Arc::new(history));
    setup.peers.register::<ReadLogs>();
    setup.peers.register::<ReadChecks>();
    setup.peers.register::<ReadUsage>();
    setup.peers.register::<replica_files::PurgeReplicaFiles>();
    setup.peers.register::<HistoryRequest>();
    setup.peers.register_stream::<OpenSession>();
    setup.server_task("usage-history", usage::record_usage);
    setup.server_task("replica-files", replica_files::remove_unused);
    setup.server_task("log-retention", log_retention::run);
    Ok(())
}
