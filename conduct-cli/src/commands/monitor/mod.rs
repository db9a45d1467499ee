//! `conduct monitor`

pub(super) mod alerts;
mod log_target;
mod notifier;
pub(super) mod prometheus;

use super::tree::{Needs as _, subcommands};

/// See alerts, and send them, logs and metrics to other systems
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct monitor alerts")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

subcommands! {
    Alerts => alerts needs View,
    Notifier => notifier,
    LogTarget => log_target,
    Prometheus => prometheus,
}
