//! `conduct rollout copy`

use conduct_api::{RolloutState, paths};

use crate::archive::open;
use crate::commands::deploy::Deployment;
use crate::errors::Error;
use crate::layers::Origin;
use crate::session::Session;
use crate::upload::download;
use crate::{Exit, Failure, plain};

/// Deploy a release of this cluster to another cluster
///
/// The other cluster gets the same archive, with the configuration that the service has there.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollout copy shop --to production")]
pub(crate) struct Args {
    /// Service or bundle in this cluster
    service: String,
    /// The other cluster, by its name in `conduct context list`
    #[arg(long, value_name = "CONTEXT")]
    to: String,
    /// Also if the release has never been healthy here
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    deployment: Deployment,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundle = session.bundle(&args.service).await?;
    let named = format!("{} {}", plain(bundle.name()), session.id(&bundle.bundle_id));
    let rollouts = session.client()?.rollouts().await?;
    let has_succeeded =
        rollouts.iter().any(|it| it.new == bundle.bundle_id && it.state == RolloutState::Succeeded);
    let is_healthy = bundle.scale() > 0 && bundle.started() > 0 && !bundle.has_error;
    if !(has_succeeded || is_healthy || args.force) {
        let failure = Failure::new(
            Exit::Refused,
            format_args!("{named} is not healthy here, and no rollout of it has succeeded"),
        );
        return Err(failure.hint("To copy it anyway, add --force.").into());
    }
    let archive = open(download(&bundle, paths::BUNDLE_ARCHIVE, session).await?, None)?;
    let archive = archive.with_origin(Some(Origin::OtherCluster(session.client()?)));
    session.switch_to(&args.to)?;
    let runs_there =
        session.bundles().await?.iter().any(|it| it.name() == bundle.name() && it.scale() > 0);
    if bundle.configuration_digest.is_some()
        && !runs_there
        && !args.deployment.changes_configuration()
    {
        let failure = Failure::new(
            Exit::Usage,
            format_args!("{named} has a configuration here, and none in {} yet", plain(&args.to)),
        );
        return Err(failure.hint("Give one as an argument or by options such as --env, or add --reset-configuration.").into());
    }
    args.deployment.deploy(&archive, Some(&bundle), session).await
}
