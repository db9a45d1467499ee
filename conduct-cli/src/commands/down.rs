//! `conduct down`

use serde_json::json;

use crate::compose::{FileOptions, Rollout, in_stop_order, releases_of};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, plain};

/// Stop and remove the application of a Compose file
///
/// Volumes and secrets stay. A service with volumes is stopped and stays loaded, so that the next apply
/// knows which node has its data.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct down --project shop")]
pub(crate) struct Args {
    /// Also unload the services with volumes
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    rollout: Rollout,
    #[command(flatten)]
    files: FileOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let project = args.files.project_name(session).await?;
    let mut documents = Vec::new();
    for release in in_stop_order(releases_of(&project, session).await?) {
        let node = release.record.node;
        let is_removed = args.all || node.is_none();
        match is_removed {
            true => args.rollout.remove(&release, session).await?,
            false => args.rollout.stop(&release, 0, session).await?,
        }
        let state = if is_removed { "removed" } else { "stopped" };
        let data = node.map(|it| format!(", its data stays on {it}")).unwrap_or_default();
        session.output.note(format_args!("{}: {state}{data}", plain(release.service())));
        documents.push(json!({
            "id": release.bundle.bundle_id,
            "service": release.service(),
            "isRemoved": is_removed,
            "volumeNode": node,
        }));
    }
    let text = match documents.len() {
        _ if session.output.quiet => String::new(),
        0 => format!("The cluster has no services of {project}.\n"),
        _ => format!("{project} is down.\n"),
    };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}
