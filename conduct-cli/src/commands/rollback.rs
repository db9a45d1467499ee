//! `conduct rollback`

use conduct_api::RolloutState;

use crate::errors::Error;
use crate::rollouts::{RolloutOptions, of_service};
use crate::session::Session;
use crate::{Exit, Failure, plain};

/// Go back to the previous release of a service, with the configuration that it had
///
/// This is a rollout too, so a second rollback returns to the release that runs now.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollback shop")]
pub(crate) struct Args {
    /// Name of the bundles
    service: String,
    /// Another release that `conduct history` lists
    #[arg(long, value_name = "DIGEST")]
    to: Option<String>,
    #[command(flatten)]
    rollout: RolloutOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (history, mut all) = (of_service(&args.service, session).await?, session.bundles().await?);
    let service = plain(&history[0].service);
    if history.iter().any(|it| it.ended_at.is_none()) {
        let abort = session.command(&format!("rollout abort {service}"));
        let failure =
            Failure::new(Exit::Refused, format_args!("a rollout of {service} is running"));
        return Err(failure.hint(format_args!("Make it go back: {abort}")).into());
    }
    all.retain(|it| it.name() == history[0].service);
    let runs = |id: &str| all.iter().any(|it| it.bundle_id == id && it.scale() > 0);
    let changes = || {
        history
            .iter()
            .rev()
            .filter(|it| it.state == RolloutState::Succeeded && it.old.as_ref() != Some(&it.new))
    };
    let last = changes().find(|it| runs(&it.new)).or_else(|| changes().next());
    let target = match (&args.to, last.and_then(|it| it.old.as_ref())) {
        (Some(named), _) => session.one_of(&all, named)?.bundle_id,
        (None, Some(old)) if all.iter().any(|it| it.bundle_id == *old) => old.clone(),
        (None, _) => {
            let failure = Failure::new(
                Exit::NotFound,
                format_args!("no previous release of {service} is loaded"),
            );
            return Err(failure
                .hint(format_args!(
                    "See all releases: {}",
                    session.command(&format!("history {service}"))
                ))
                .into());
        }
    };
    let present = last.map(|it| it.new.as_str()).filter(|it| runs(it) && *it != target);
    args.rollout.carry_out(present, &target, session).await
}
