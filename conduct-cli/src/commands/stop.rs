//! `conduct stop`: stops all instances of services.

use conduct_api::ProjectChange;

use super::run::scale;
use crate::errors::Error;
use crate::projects::Target;
use crate::session::{Session, WaitOptions};
use crate::{Exit, releases};

/// Stop services and wait for their instances to exit
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct stop worker")]
pub(crate) struct Args {
    /// Services to stop [default: all services in the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    wait: WaitOptions,
    /// Ignored; accepted for ConductR compatibility.
    #[arg(long, hide = true)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match session.target(&args.services).await? {
        Target::Bundle(bundle) => scale(session, &bundle, 0, None, false, &args.wait).await,
        Target::Services { project, services } => {
            releases::change(&project, &ProjectChange::Stop { services }, &args.wait, session).await
        }
    }
}
