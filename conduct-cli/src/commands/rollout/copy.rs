//! `conduct rollout copy`: deploys a release from this cluster to another cluster.

use conduct_api::{RolloutState, paths};

use crate::archive::open;
use crate::commands::deploy::Deployment;
use crate::errors::Error;
use crate::layers::Origin;
use crate::session::Session;
use crate::upload::download;
use crate::{Exit, Failure};

/// Deploy the version that runs in this cluster to another cluster
///
/// The target cluster receives the same archive and keeps its own configuration for the service.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollout copy shop --to production")]
pub(crate) struct Args {
    /// Service to copy from this cluster
    service: String,
    /// Target cluster, as listed by `conduct context list`
    #[arg(long, value_name = "CONTEXT")]
    to: String,
    /// Copy the version even if it has never been healthy in this cluster
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    deployment: Deployment,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let spec = session.bundle(&args.service).await?;
    if spec.service().is_some() {
        let failure = Failure::new(Exit::Usage, "a Compose service cannot be copied");
        return Err(failure
            .hint(format_args!(
                "Promote its project: conduct up --context {} --images-from CONTEXT/{}",
                args.to, spec.attributes.system
            ))
            .into());
    }
    let label = format!("{} {}", spec.display_name(), session.id(&spec.bundle_id));
    let rollouts = session.client()?.rollouts().await?;
    let has_succeeded = rollouts
        .iter()
        .any(|rollout| rollout.new == spec.bundle_id && rollout.state == RolloutState::Succeeded);
    let is_healthy = spec.scale() > 0 && spec.ready_count() > 0 && !spec.has_error;
    if !(has_succeeded || is_healthy || args.force) {
        let failure = Failure::new(
            Exit::Rejected,
            format_args!("{label} is not healthy here, and no rollout of it has succeeded"),
        );
        return Err(failure.hint("To copy it anyway, add --force.").into());
    }

    let archive = open(download(&spec, paths::SPEC_ARCHIVE, session).await?, None)?;
    let archive = archive.with_origin(Some(Origin::OtherCluster(session.client()?)));

    session.switch_to(&args.to)?;
    let is_running_on_target = session
        .bundles()
        .await?
        .iter()
        .any(|other| other.name() == spec.name() && other.scale() > 0);
    if spec.configuration_digest.is_some()
        && !is_running_on_target
        && !args.deployment.changes_configuration()
    {
        let failure = Failure::new(
            Exit::Usage,
            format_args!("{label} has a configuration here, and none in {} yet", args.to),
        );
        return Err(failure
            .hint(
                "Pass a configuration as an argument or with options such as --env, or add \
             --reset-configuration.",
            )
            .into());
    }

    args.deployment.deploy(&archive, Some(&spec), session).await
}
