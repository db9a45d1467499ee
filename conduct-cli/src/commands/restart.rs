//! `conduct restart`: replaces a service's instances one at a time.

use crate::errors::Error;
use crate::projects::Target;
use crate::rollouts::RolloutOptions;
use crate::session::Session;
use crate::{Exit, releases};
use conduct_api::ProjectChange;

/// Restart services by replacing their instances one at a time
///
/// Each new instance becomes ready before the old one stops, unless they would share volumes or
/// ports. Stopped services are started.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct restart web",
    mut_args = |argument| {
        let is_hidden = ["strategy", "scale", "steps", "interval", "sticky"].contains(&argument.get_id().as_str());
        if is_hidden { argument.hide(true) } else { argument }
    }
)]
pub(crate) struct Args {
    /// Services to restart [default: all services in the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    timeout: releases::StopTimeout,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match session.target(&args.services).await? {
        Target::Bundle(bundle) => {
            args.timeout.reject_for_bundle()?;
            args.rollout.roll_out(Some(&bundle.bundle_id), &bundle.bundle_id, session).await
        }
        Target::Services { project, services } => {
            let wait = args.rollout.for_release()?;
            let change =
                ProjectChange::Restart { services, stop_timeout_seconds: args.timeout.seconds };
            releases::change(&project, &change, &args.timeout.extend(&wait), session).await
        }
    }
}
