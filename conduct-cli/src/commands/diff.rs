//! `conduct diff`: previews the changes that `conduct up` would make.

use serde_json::json;

use crate::Exit;
use crate::compose::{Plan, PlanOptions, list_changes};
use crate::errors::Error;
use crate::session::Session;

/// Preview the changes that conduct up would make
///
/// Shows what restarts or becomes unavailable, and which volumes start empty, lose files or are
/// orphaned.
///
/// Resolves tags and builds images to detect whether they have changed. The values of secrets,
/// environment variables and commands are not shown.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct diff")]
pub(crate) struct Args {
    /// Exit with status 1 if there are changes
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    plan: PlanOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let has_changes = show(&args.plan, session).await?;
    Ok(if args.exit_code && has_changes { Exit::Failed } else { Exit::Done })
}

/// Prints the changes, and returns whether there are any.
pub(super) async fn show(options: &PlanOptions, session: &mut Session<'_>) -> Result<bool, Error> {
    let project = options.read_for_cluster(session).await?.project;
    let plan = Plan::new(&project, options, session).await?;
    let changes = list_changes(&project, &plan, session).await?;

    let mut text = String::new();
    for change in &changes {
        let mark = if change.is_disruptive { '!' } else { '→' };
        text += &format!("{} {} {}\n", change.action, change.kind, change.name);
        text.extend(change.details.iter().map(|line| format!("  {line}\n")));
        text.extend(change.consequences.iter().map(|line| format!("  {mark} {line}\n")));
    }

    session.show(&text, &json!(changes))?;
    for step in plan.steps.iter().filter(|step| step.reruns) {
        session.output.note(format_args!("{}: unchanged, but up runs it again", step.service.name));
    }
    if changes.is_empty() {
        session.output.note(format_args!("{} is up to date.", project.name));
    }
    Ok(!changes.is_empty())
}
