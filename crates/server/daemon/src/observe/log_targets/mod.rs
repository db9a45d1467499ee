//! Log targets: the systems that get logs, events and traces.

mod connection;
mod formats;
mod forwarder;
pub(crate) mod progress;
pub(crate) mod relay;
pub(crate) mod routes;
mod spans;

use std::sync::Arc;

use crate::base::setup::Setup;
use crate::observe::log_targets::progress::{Progress, ReadProgress};
use crate::observe::log_targets::relay::{LogBatch, LogRelay};

pub(super) fn start(setup: &mut Setup) {
    let progress = Arc::new(Progress::default());
    progress.register(&mut setup.app.registry);
    setup.keep(progress);
    setup.keep(Arc::new(LogRelay::default()));
    setup.peers.answer::<ReadProgress>();
    setup.peers.serve::<LogBatch>();
    setup.task("log-targets", forwarder::run);
}
