//! `conduct create`: adds services to a project without starting them.

use super::up;
use crate::Exit;
use crate::compose::PlanOptions;
use crate::errors::Error;
use crate::session::Session;

/// Create services without starting them
///
/// Running services are left unchanged.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct create && conduct start")]
pub(crate) struct Args {
    #[command(flatten)]
    plan: PlanOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let mut up = up::Args::new(&args.plan);
    up.no_start = true;
    up::run(&up, session).await
}
