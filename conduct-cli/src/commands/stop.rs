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
    /// Services to stop [default: all services in the active profiles]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    timeout: releases::StopTimeout,
    #[command(flatten)]
    wait: WaitOptions,
    /// Ignored; accepted for ConductR compatibility.
    #[arg(long, hide = true)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let Some(target) = session.active_target(&args.services, |_, _| true).await? else {
        return Ok(Exit::Done);
    };
    match target {
        Target::Bundle(bundle) => {
            args.timeout.reject_for_bundle()?;
            scale(session, &bundle, 0, None, false, &args.wait).await
        }
        Target::Services { project, services } => {
            let change =
                ProjectChange::Stop { services, stop_timeout_seconds: args.timeout.seconds };
            releases::change(&project, &change, &args.timeout.extend(&args.wait), session).await
        }
    }
}
