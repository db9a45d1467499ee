//! `conduct stop`

use super::run::scale;
use crate::Exit;
use crate::errors::Error;
use crate::session::{Session, WaitOptions};

/// Stop all instances of a bundle, and wait until they have ended
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct stop shop")]
pub(crate) struct Args {
    /// Bundle to stop
    bundle: String,
    #[command(flatten)]
    wait: WaitOptions,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long, hide = true)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundle = session.bundle(&args.bundle).await?;
    scale(session, &bundle, 0, None, false, &args.wait).await
}
