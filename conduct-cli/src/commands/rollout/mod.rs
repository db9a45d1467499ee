//! `conduct rollout`: commands that manage rollouts and automatic deployments.

mod copy;
mod trigger;

use std::time::Duration;

use conduct_api::{ProjectRelease, Rollout, RolloutAction, RolloutChange, RolloutState, paths};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::rollouts::{FollowOptions, follow, headline, service_rollouts};
use crate::session::Session;
use crate::{Exit, Failure, pluralize, releases, sanitize};

/// How long to wait for a rollout to be aborted. Aborting stops the new release's instances and may
/// have to start the old release's again.
const ABORT_TIMEOUT: Duration = Duration::from_secs(600);

/// Manage rollouts and automatic deployments
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct rollout show shop --wait")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show the current or most recent rollout
    #[command(needs = AccessRole::View)]
    Show {
        /// Name of the service
        service: String,
        /// Wait for the rollout to finish, and exit with the same status as conduct deploy
        #[arg(long)]
        wait: bool,
    },
    /// Pause a rollout; it still rolls back if the new version fails
    Pause(ServiceArg),
    /// Resume a paused rollout and wait for it to finish
    Resume(FollowArgs),
    /// Abort a deployment and roll back to the old version
    Abort {
        /// Name of the service [default: the whole project]
        service: Option<String>,
    },
    /// Skip all remaining canary steps and pauses, and wait for the rollout to finish
    Promote {
        /// Name of the service [default: the whole project]
        service: Option<String>,
        #[command(flatten)]
        follow: FollowOptions,
    },
    Copy(Box<copy::Args>),
    #[command(needs = AccessRole::Admin)]
    Trigger(trigger::Args),
}

#[derive(Debug, clap::Args)]
struct ServiceArg {
    /// Name of the service
    service: String,
}

#[derive(Debug, clap::Args)]
struct FollowArgs {
    #[command(flatten)]
    named: ServiceArg,
    #[command(flatten)]
    follow: FollowOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (service, action, options) = match &args.action {
        Action::Copy(args) => return Box::pin(copy::run(args, session)).await,
        Action::Trigger(args) => return Box::pin(trigger::run(args, session)).await,
        Action::Show { service, wait } => (service, None, wait.then(FollowOptions::default)),
        Action::Pause(args) => (&args.service, Some(RolloutAction::Pause), None),
        Action::Abort { service: None } => return abort_release(session).await,
        Action::Promote { service: None, follow } => return promote_release(follow, session).await,
        Action::Abort { service: Some(service) } => (service, Some(RolloutAction::Abort), None),
        Action::Resume(args) => {
            (&args.named.service, Some(RolloutAction::Resume), Some(args.follow.clone()))
        }
        Action::Promote { service: Some(service), follow } => {
            (service, Some(RolloutAction::Promote), Some(follow.clone()))
        }
    };

    let mut rollouts = service_rollouts(service, session).await?;
    let active = rollouts.iter().position(|rollout| rollout.ended_at.is_none());
    let mut rollout = rollouts.swap_remove(active.unwrap_or(rollouts.len() - 1));
    if let Some(action) = action {
        let client = session.client()?;
        rollout = session.request(client.change_rollout(&rollout.id, action)).await?;
    }

    if let Some(options) = options {
        return options.finish(rollout, false, session).await;
    }
    if action == Some(RolloutAction::Abort) {
        rollout = follow(rollout, false, ABORT_TIMEOUT, session).await?;
    }

    session.show(&render_status(&rollout, session), &json!(rollout))?;
    match (action, rollout.state) {
        (Some(RolloutAction::Abort | RolloutAction::Pause), RolloutState::Succeeded) => {
            let rollback = session.command(&format!("rollback {}", rollout.service));
            Err(Failure::new(Exit::Rejected, "the rollout has already succeeded")
                .hint(format_args!("Roll back: {rollback}"))
                .into())
        }
        (Some(RolloutAction::Abort), _) if rollout.ended_at.is_none() => {
            Err(Failure::unfinished("the rollout is still rolling back").into())
        }
        _ => Ok(Exit::Done),
    }
}

/// Sends `action` to the current project. Returns its name and the release in progress.
async fn change_release(
    action: RolloutAction,
    session: &mut Session<'_>,
) -> Result<(String, ProjectRelease), Error> {
    let name = session.project(None).await?.name;
    let client = session.client()?;
    let change = RolloutChange { action };
    let release = session.request(client.post(paths::PROJECT_ROLLOUT, &name, &change)).await?;
    Ok((name, release))
}

async fn promote_release(
    options: &FollowOptions,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let (name, release) = change_release(RolloutAction::Promote, session).await?;
    let text = format!("Release {} of {name} was promoted", release.number);
    if !options.no_wait {
        let limit = Duration::from_secs(options.wait_timeout.into());
        let result = tokio::time::timeout(limit, releases::follow(&name, release, session)).await;
        result.map_err(|_| Failure::unfinished(format_args!("{text}, but has not finished")))??;
    }
    session.report_done(&name, format_args!("{text}."))?;
    Ok(Exit::Done)
}

async fn abort_release(session: &mut Session<'_>) -> Result<Exit, Error> {
    let (name, release) = change_release(RolloutAction::Abort, session).await?;
    let (_, release) = releases::watch(&name, release, session).await?;
    let subject = format!("{} of {name}", release.number);
    if release.state != conduct_api::ReleaseState::RolledBack {
        let text = format!("release {subject} was not rolled back: {}", release.message);
        let hint = match release.restores {
            Some(_) => {
                format!("Its data is restored. Finish: {}", session.command("rollback --with-data"))
            }
            None => format!("Roll back: {}", session.command("rollback")),
        };
        return Err(Failure::new(Exit::Rejected, text).hint(hint).into());
    }
    session.report_done(&name, format_args!("Release {subject} was rolled back."))?;
    Ok(Exit::Done)
}

fn render_status(rollout: &Rollout, session: &Session<'_>) -> String {
    let state = if rollout.state == RolloutState::RolledBack { "rolled back: " } else { "" };
    let mut lines =
        vec![headline(rollout, session), format!("  {state}{}", sanitize(&rollout.message))];
    if rollout.ended_at.is_none() && rollout.old.as_ref() != Some(&rollout.new) {
        let new = pluralize(rollout.new_ready as usize, "new instance", "new instances");
        lines.push(format!("  ready: {new}, {} old", rollout.old_ready));
    }
    lines.extend(rollout.problem.iter().map(|problem| format!("  {}", sanitize(problem))));
    lines.join("\n") + "\n"
}
