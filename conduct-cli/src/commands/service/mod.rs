//! `conduct service`

mod autoscale;
mod rate_limit;

use super::tree::subcommands;

/// Scale a service by its load, or limit its requests
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct service autoscale set shop --max 10 --cpu 70")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

subcommands! {
    Autoscale => autoscale,
    RateLimit => rate_limit,
}
