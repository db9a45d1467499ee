//! `conduct registry`

mod login;
mod logout;

use super::tree::subcommands;

/// Log in to registries of images
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct registry login registry.example --username me")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

subcommands! {
    Login => login,
    Logout => logout,
}
