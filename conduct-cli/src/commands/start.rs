//! `conduct start`: starts stopped services.

use super::run::{self, StartOptions};
use crate::errors::Error;
use crate::projects::Target;
use crate::session::Session;
use crate::{Exit, Failure, releases};
use conduct_api::ProjectChange;

/// Start stopped services with their previous number of instances
///
/// Their stopped dependencies start too. A completed job or a service that was scaled to 0 starts
/// only if you name it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct start worker")]
pub(crate) struct Args {
    /// Services to start [default: all services in the project]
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
    let (project, mut services) = match session.target(&args.services).await? {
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
    let mut needed = services.clone();
    for service in deployed.services.iter().rev() {
        if needed.contains(&service.name) {
            needed.extend_from_slice(&service.depends_on);
            // Unlike a restored job, a stopped service has no replicas in the release.
            let mut planned =
                deployed.releases.last().into_iter().flat_map(|release| &release.services);
            if service.replicas > 0
                && planned.any(|entry| entry.name == service.name && entry.replicas == 0)
            {
                services.push(service.name.clone());
            }
        }
    }
    releases::change(&project, &ProjectChange::Start { services }, &options.wait, session).await
}
