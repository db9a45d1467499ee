//! `conduct start`

use super::run::{self, StartOptions, scale};
use crate::errors::Error;
use crate::projects::{Chosen, release_of};
use crate::session::Session;
use crate::{Exit, plain};

/// Start stopped services again, with as many instances as they had
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct start worker")]
pub(crate) struct Args {
    /// Services to start [default: all of the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    options: StartOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    args.options.check(session)?;
    let (project, services) = match session.choose(&args.services).await? {
        Chosen::Bundle(bundle) => return run::start(&bundle, &args.options, session).await,
        Chosen::Services(project, services) => (project, services),
    };
    let (bundles, options) = (session.bundles().await?, &args.options);
    for service in &services {
        // A job runs again only if it is named.
        let is_named =
            args.services.contains(&service.name) && args.services != [project.name.clone()];
        let has_ended =
            ["completed", "failing"].contains(&service.state.as_str()) && service.ready == 0;
        if service.scale > 0 && !(has_ended && is_named) && options.scale.is_none() {
            session.output.note(format_args!(
                "{}: {}",
                plain(&service.name),
                plain(&service.state)
            ));
        } else if let replicas @ 1.. =
            options.scale.unwrap_or(service.replicas.max(is_named.into()))
        {
            scale(session, &release_of(service, &bundles), replicas, None, false, &options.wait)
                .await?;
        }
    }
    Ok(Exit::Done)
}
