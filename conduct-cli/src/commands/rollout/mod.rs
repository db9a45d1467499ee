//! `conduct rollout`

mod copy;
mod trigger;

use std::time::Duration;

use conduct_api::{Rollout, RolloutAction, RolloutState};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::rollouts::{FollowOptions, follow, headline, of_service};
use crate::session::Session;
use crate::{Exit, Failure, count, plain};

/// An abort stops the new instances, and may have to start old ones.
const ABORT_TIME_MAX: Duration = Duration::from_secs(600);

/// Follow and steer the rollout of a release, or deploy new images automatically
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollout show shop --wait")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the present or last rollout
    #[command(needs = AccessRole::View)]
    Show {
        /// Name of the service
        service: String,
        /// Wait for its end, and exit as conduct deploy does
        #[arg(long)]
        wait: bool,
    },
    /// Replace no more instances. The rollout still goes back if the new release fails
    Pause(Named),
    /// Go on after a pause, and wait for the end
    Resume(Followed),
    /// Go back to the old release
    Abort(Named),
    /// Skip the remaining steps of a canary and all pauses, and wait for the end
    Promote(Followed),
    Copy(Box<copy::Args>),
    #[command(needs = AccessRole::Admin)]
    Trigger(trigger::Args),
}

#[derive(Debug, clap::Args)]
struct Named {
    /// Name of the service
    service: String,
}

#[derive(Debug, clap::Args)]
struct Followed {
    #[command(flatten)]
    named: Named,
    #[command(flatten)]
    follow: FollowOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (service, action, options) = match &args.action {
        Action::Copy(args) => return Box::pin(copy::run(args, session)).await,
        Action::Trigger(args) => return Box::pin(trigger::run(args, session)).await,
        Action::Show { service, wait } => (service, None, wait.then(FollowOptions::default)),
        Action::Pause(it) => (&it.service, Some(RolloutAction::Pause), None),
        Action::Abort(it) => (&it.service, Some(RolloutAction::Abort), None),
        Action::Resume(it) => {
            (&it.named.service, Some(RolloutAction::Resume), Some(it.follow.clone()))
        }
        Action::Promote(it) => {
            (&it.named.service, Some(RolloutAction::Promote), Some(it.follow.clone()))
        }
    };
    let mut all = of_service(service, session).await?;
    let open = all.iter().position(|it| it.ended_at.is_none());
    let mut rollout = all.swap_remove(open.unwrap_or(all.len() - 1));
    if let Some(action) = action {
        let client = session.client()?;
        rollout = session.answer(client.change_rollout(&rollout.id, action)).await?;
    }
    if let Some(options) = options {
        return options.finish(rollout, false, session).await;
    }
    if action == Some(RolloutAction::Abort) {
        rollout = follow(rollout, false, ABORT_TIME_MAX, session).await?;
    }
    session.show(&status(&rollout, session), &json!(rollout))?;
    match (action, rollout.state) {
        (Some(RolloutAction::Abort | RolloutAction::Pause), RolloutState::Succeeded) => {
            let rollback = session.command(&format!("rollback {}", plain(&rollout.service)));
            Err(Failure::new(Exit::Refused, "the rollout had succeeded before")
                .hint(format_args!("Go back: {rollback}"))
                .into())
        }
        (Some(RolloutAction::Abort), _) if rollout.ended_at.is_none() => {
            Err(Failure::unfinished("the rollout is still going back").into())
        }
        _ => Ok(Exit::Done),
    }
}

fn status(rollout: &Rollout, session: &Session<'_>) -> String {
    let state = if rollout.state == RolloutState::RolledBack { "rolled back: " } else { "" };
    let mut lines =
        vec![headline(rollout, session), format!("  {state}{}", plain(&rollout.message))];
    if rollout.ended_at.is_none() && rollout.old.as_ref() != Some(&rollout.new) {
        let new = count(rollout.new_ready as usize, "new instance", "new instances");
        lines.push(format!("  ready: {new}, {} old", rollout.old_ready));
    }
    lines.extend(rollout.problem.iter().map(|it| format!("  {}", plain(it))));
    lines.join("\n") + "\n"
}
