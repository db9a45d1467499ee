//! `conduct node`: commands that add, list, check, drain, reboot and remove nodes.

mod add;
pub(super) mod check;
pub(super) mod df;
mod drain;
mod list;
mod reboot;
mod remove;
pub(super) mod ssh;
mod token;
mod undrain;

use super::tree::{Needs as _, subcommands};

/// Add, list, check, drain, reboot and remove nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node add root@10.0.0.1 root@10.0.0.2 root@10.0.0.3")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

subcommands! {
    List => list needs View,
    Check => check needs View,
    Df => df needs View,
    Add => add,
    Remove => remove needs Admin,
    Drain => drain needs Admin,
    Undrain => undrain needs Admin,
    Reboot => reboot needs Admin,
    Token => token needs Admin,
}
