//! `conduct restart`

use crate::Exit;
use crate::errors::Error;
use crate::rollouts::RolloutOptions;
use crate::session::Session;

/// Replace all instances of a bundle by new ones, one at a time
///
/// A new instance is ready before an old one stops, unless the two would share volumes or ports.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct restart shop",
    mut_args = |it| {
        let is_hidden = ["strategy", "scale", "steps", "interval", "sticky"].contains(&it.get_id().as_str());
        if is_hidden { it.hide(true) } else { it }
    }
)]
pub(crate) struct Args {
    /// Bundle to restart
    bundle: String,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let id = session.bundle(&args.bundle).await?.bundle_id;
    args.rollout.carry_out(Some(&id), &id, session).await
}
