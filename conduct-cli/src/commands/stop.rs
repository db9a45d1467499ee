//! `conduct stop`

use super::run::scale;
use crate::Exit;
use crate::errors::Error;
use crate::projects::{Chosen, release_of};
use crate::session::{Session, WaitOptions};

/// Stop all instances of services, and wait until they have ended
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct stop worker")]
pub(crate) struct Args {
    /// Services to stop [default: all services of the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    wait: WaitOptions,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long, hide = true)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let services = match session.choose(&args.services).await? {
        Chosen::Bundle(bundle) => return scale(session, &bundle, 0, None, false, &args.wait).await,
        Chosen::Services(_, services) => services,
    };
    let bundles = session.bundles().await?;
    // With a scale of 0, a job that has completed would run again at the next start.
    for service in services.iter().rev().filter(|it| it.state != "completed") {
        scale(session, &release_of(service, &bundles), 0, None, false, &args.wait).await?;
    }
    Ok(Exit::Done)
}
