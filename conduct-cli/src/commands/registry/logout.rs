//! `conduct registry logout`

use conduct_client::RegistryLogins;
use conduct_client::registry::HUB;
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::sources::registries::parse_registry;
use crate::{Exit, Failure};

/// Forget the login to a registry, also for Docker
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct registry logout registry.example")]
pub(crate) struct Args {
    /// Registry, as HOST or HOST:PORT
    #[arg(default_value = HUB)]
    registry: String,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let registry = parse_registry(&args.registry)?;
    let mut logins = RegistryLogins::read()?;
    if !logins.remove(registry).await? {
        let message = format!("{} has no login to {registry}", logins.path().display());
        return Err(Failure::new(Exit::NotFound, message).into());
    }
    let text = format!("Logged out of {registry}.\n");
    session.show(if session.output.quiet { "" } else { &text }, &json!({"id": registry}))?;
    Ok(Exit::Done)
}
