//! `conduct watch`: redeploys services when their source files change.

use super::up;
use crate::compose::PlanOptions;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure};

/// Deploy a project, and redeploy services when their develop.watch paths change
///
/// Every action, including sync, rebuilds the image and replaces the instances.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct watch", mut_arg("prune", |option| option.hide(true)))]
pub(crate) struct Args {
    /// Do not deploy before the first change
    #[arg(long)]
    no_up: bool,
    #[command(flatten)]
    plan: PlanOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    // In Docker, this option removes images instead of services.
    if args.plan.prune {
        return Err(Failure::new(Exit::Usage, "conduct watch has no option --prune")
            .hint("Remove old images from this machine: docker image prune")
            .into());
    }
    up::watch(&up::Args::new(&args.plan), !args.no_up, session).await
}
