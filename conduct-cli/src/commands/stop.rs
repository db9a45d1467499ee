//! `conduct stop`

use conduct_api::Bundle;

use super::run::scale;
use crate::errors::Error;
use crate::projects::{Chosen, release_of};
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, plain};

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
        Chosen::Bundle(bundle) if args.services.iter().any(|it| is_instance_of(&bundle, it)) => {
            let stop = session.command_for("stop", &bundle.bundle_id).await?;
            let name = plain(&args.services.join(" "));
            return Err(Failure::new(Exit::Usage, format_args!("{name} is one instance"))
                .hint(format_args!("Stop all instances of its service: {stop}"))
                .into());
        }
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

fn is_instance_of(bundle: &Bundle, name: &str) -> bool {
    !bundle.bundle_id.starts_with(name)
        && !bundle.name().starts_with(name)
        && bundle.bundle_executions.iter().any(|it| it.instance.starts_with(name))
}
