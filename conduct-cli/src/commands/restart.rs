//! `conduct restart`

use super::run::scale;
use crate::errors::Error;
use crate::projects::{Chosen, release_of};
use crate::rollouts::RolloutOptions;
use crate::session::Session;
use crate::{Exit, plain};

/// Replace all instances of services by new ones, one at a time
///
/// A new instance is ready before an old one stops, unless the two would share volumes or ports. A stopped
/// service starts.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: conduct restart web",
    mut_args = |it| {
        let is_hidden = ["strategy", "scale", "steps", "interval", "sticky"].contains(&it.get_id().as_str());
        if is_hidden { it.hide(true) } else { it }
    }
)]
pub(crate) struct Args {
    /// Services to restart [default: all of the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let mut ids = Vec::new();
    match session.choose(&args.services).await? {
        Chosen::Bundle(bundle) => ids.push(bundle.bundle_id),
        Chosen::Services(_, services) => {
            for it in services {
                if it.scale > 0 && !it.is_job && it.state != "completed" {
                    ids.push(it.bundle);
                } else if it.scale == 0 && it.replicas > 0 && !it.is_job {
                    let release = release_of(&it, &session.bundles().await?);
                    scale(
                        session,
                        &release,
                        it.replicas,
                        None,
                        false,
                        &args.rollout.wait_options(),
                    )
                    .await?;
                } else {
                    let (name, state) = (plain(&it.name), plain(&it.state));
                    let start = session.command(&format!("start {name}"));
                    session.output.note(format_args!("{name}: {state}; start it with: {start}"));
                }
            }
        }
    }
    let options = args.rollout.queued_if(ids.len() > 1);
    for id in &ids {
        options.carry_out(Some(id), id, session).await?;
    }
    Ok(Exit::Done)
}
