//! `conduct project`

mod export;
mod list;
mod show;

use super::tree::{Needs as _, subcommands};

/// List the projects of the cluster, show one, or print it as a Compose file
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct project list")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

subcommands! {
    List => list needs View,
    Show => show needs View,
    Export => export needs Deploy,
}
