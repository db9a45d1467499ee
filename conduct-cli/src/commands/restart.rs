//! `conduct restart`

use conduct_api::Bundle;

use super::run::scale;
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::wait::{End, Goal, wait};
use crate::{Exit, Failure, count, plain};

/// Stop all instances of a bundle, then start as many again
///
/// Nothing runs in between. To replace a bundle without a gap, run the new one beside the old one, then
/// stop the old one.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct restart shop")]
pub(crate) struct Args {
    /// Bundle to restart
    bundle: String,
    #[command(flatten)]
    wait: WaitOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundle = session.bundle(&args.bundle).await?;
    let (name, id) = (plain(bundle.name()), bundle.bundle_id.as_str());
    let wanted = bundle.bundle_scale.clone().unwrap_or_default();
    if wanted.scale == 0 {
        let failure = Failure::new(Exit::Failed, format_args!("{name} does not run"));
        return Err(failure
            .hint(format_args!("Start it: {}", session.command(&format!("run {name}"))))
            .into());
    }
    let start = session.command(&format!("run {} --scale {}", session.id(id), wanted.scale));
    let start = format!("Start it again: {start}");
    session.client()?.scale(id, 0, None, false).await?;
    // The old instances have to end first, also with --no-wait.
    let stopped = wait(session, id, Some(&bundle), Goal::Ready(0), args.wait.limit()).await;
    let stopped = stopped.map_err(|error| session.explain(error).hint(&start))?;
    if !matches!(stopped.end, End::Reached) {
        let left = stopped.bundle.map_or(0, |it| it.bundle_executions.len());
        let left = count(left, "instance", "instances");
        let failure =
            Failure::new(Exit::Timeout, format_args!("{left} of {name} did not stop in time"));
        return Err(failure.hint(start).into());
    }
    let before = stopped.bundle.unwrap_or_else(|| Bundle { bundle_scale: None, ..bundle.clone() });
    let started =
        scale(session, &before, wanted.scale, wanted.affinity.as_deref(), false, &args.wait).await;
    started.map_err(|error| session.explain(error).hint(start).into())
}
