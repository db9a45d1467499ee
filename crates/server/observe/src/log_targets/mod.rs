//! Log targets: the systems that get logs, events and traces.

mod connection;
mod formats;
mod forwarder;
pub mod progress;
pub mod relay;
pub mod routes;
mod spans;

use std::sync::Arc;

use conduct_base::setup::Setup;

use crate::log_targets::progress::{Progress, ReadProgress};
use crate::log_targets::relay::{LogBatch, LogRelay};

pub(super) fn start(setup: &mut Setup) {
    let progress = Arc::new(Progress::default());
    progress.register(&mut setup.app.registry);
    setup.keep(progress);
    setup.keep(Arc::new(LogRelay::default()));
    setup.peers.answer::<ReadProgress>();
    setup.peers.serve::<LogBatch>();
    setup.task("log-targets", forwarder::run);
}
