//! `conduct down`

use serde_json::json;

use crate::compose::{Applier, FileOptions, in_stop_order, releases_of, retry};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, plain};

/// Stop and remove the application of a Compose file
///
/// Volumes and secrets stay, and the next apply uses them again. conduct volume remove deletes a volume.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct down --project shop")]
pub(crate) struct Args {
    #[command(flatten)]
    applier: Applier,
    #[command(flatten)]
    files: FileOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let project = args.files.project_name(session).await?;
    let mut documents = Vec::new();
    for release in in_stop_order(releases_of(&project, session).await?) {
        args.applier.remove(&release, session).await?;
        if !release.bundle.is_spare {
            session.output.note(format_args!("{}: removed", plain(release.service())));
        }
        documents.push(json!({"id": release.bundle.bundle_id, "service": release.service()}));
    }
    let (client, prefix) = (session.client()?, format!("{project}/"));
    for volume in retry(|| client.volumes()).await?.iter().filter(|it| it.id.starts_with(&prefix)) {
        if let Some(copy) = &volume.copy {
            session.output.note(plain(&format!("volume {}: stays on {}", volume.id, copy.host)));
        }
    }
    let text = match documents.len() {
        _ if session.output.quiet => String::new(),
        0 => format!("The cluster has no services of {project}.\n"),
        _ => format!("{project} is down.\n"),
    };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}
