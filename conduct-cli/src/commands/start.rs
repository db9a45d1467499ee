//! `conduct start`: starts stopped services.

use conduct_api::ProjectChange;

use super::run::{self, StartOptions};
use crate::errors::Error;
use crate::projects::{Target, is_stopped, starts_with_project};
use crate::session::Session;
use crate::{Exit, Failure, releases};

/// Start stopped services with their previous number of instances
///
/// Their stopped dependencies start too. A completed job or a service that was scaled to 0 starts
/// only if you name it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct start worker")]
pub(crate) struct Args {
    /// Services to start [default: all services in the active profiles]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Accepted for Docker Compose compatibility. Waiting is the default.
    #[arg(long = "wait", hide = true, conflicts_with = "no_wait")]
    _wait: bool,

    #[command(flatten)]
    options: StartOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let options = &args.options;
    options.validate(session)?;
    let Some(target) = session.active_target(&args.services, starts_with_project).await? else {
        return Ok(Exit::Done);
    };
    let (project, mut services) = match target {
        Target::Bundle(bundle) => return run::start(&bundle, options, session).await,
        Target::Services { project, services } => (project, services),
    };

    if options.affinity.is_some() || options.take_over || options.scale.is_some() {
        let message = "--scale, --affinity and --take-over do not apply to Compose services";
        return Err(Failure::new(Exit::Usage, message)
            .hint("Use conduct scale, and set placement and routes in the Compose file.")
            .into());
    }

    let deployed = session.project(Some(&project)).await?;
    let mut needed = if args.services.is_empty() { Vec::new() } else { services.clone() };
    for service in deployed.services.iter().rev() {
        if needed.contains(&service.name) {
            needed.extend_from_slice(&service.depends_on);
            if is_stopped(&deployed, service) {
                services.push(service.name.clone());
            }
        }
    }
    releases::change(&project, &ProjectChange::Start { services }, &options.wait, session).await
}
