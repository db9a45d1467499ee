//! `conduct restart`: restarts a service's instances one at a time.

use conduct_api::ProjectChange;

use crate::compose::FileOptions;
use crate::errors::Error;
use crate::projects::{Target, starts_with_project};
use crate::rollouts::RolloutOptions;
use crate::session::Session;
use crate::{Exit, releases};

/// Restart services, one container at a time
///
/// Each container stops, and starts again with its hostname and files. Stopped services are started.
/// To start new containers before the old ones stop, use conduct up --force-recreate.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct restart web",
    mut_args = |argument| {
        let is_hidden = ["strategy", "scale", "steps", "interval", "sticky"].contains(&argument.get_id().as_str());
        if is_hidden { argument.hide(true) } else { argument }
    }
)]
pub(crate) struct Args {
    /// Services to restart [default: all services in the active profiles]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Do not restart the services that depend on these with `restart: true`
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    timeout: releases::StopTimeout,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let Some(target) = session.active_target(&args.services, starts_with_project).await? else {
        return Ok(Exit::Done);
    };
    match target {
        Target::Bundle(bundle) => {
            args.timeout.reject_for_bundle()?;
            args.rollout.roll_out(Some(&bundle.bundle_id), &bundle.bundle_id, session).await
        }
        Target::Services { project, mut services } => {
            if !args.no_deps && !args.services.is_empty() {
                // The list is in dependency order, so indirect dependents are found too.
                for other in session.project(Some(&project)).await?.services {
                    if other.scale > 0
                        && !other.is_job
                        && other.restarts_with.iter().any(|name| services.contains(name))
                    {
                        services.push(other.name);
                    }
                }
            }

            if FileOptions::default().mounts_local_files(&services, session).await {
                session.output.note("A restart does not upload edited files; conduct up does.");
            }

            let wait = args.rollout.for_release()?;
            let change =
                ProjectChange::Restart { services, stop_timeout_seconds: args.timeout.seconds };
            releases::change(&project, &change, &args.timeout.extend(&wait), session).await
        }
    }
}
