//! `conduct project`: commands that list, inspect and export projects.

mod export;
pub(super) mod list;
mod show;

use super::tree::{Needs as _, subcommands};

/// List, inspect and export projects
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
