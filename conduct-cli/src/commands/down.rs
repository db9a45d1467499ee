//! `conduct down`

use serde_json::json;

use crate::compose::{FileOptions, retry};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, plain, releases};

/// Stop and remove a project, with its history
///
/// Volumes and secrets stay, and the next apply uses them again. conduct volume remove deletes a volume.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct down --project shop")]
pub(crate) struct Args {
    /// Compose file, its folder, or a URL [default: compose.yaml]
    file: Option<String>,
    #[command(flatten)]
    files: FileOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (files, services) = args.files.with_words(args.file.as_slice());
    if let Some(name) = services.first() {
        let failure = Failure::new(Exit::Usage, "conduct down removes a whole project");
        let stop = session.command(&format!("stop {}", plain(name)));
        return Err(failure.hint(format_args!("Stop one service: {stop}")).into());
    }
    let (project, client) = (files.project_name(session).await?, session.client()?);
    let present = retry(|| client.project(&project)).await?;
    let mut documents = Vec::new();
    if let Some(present) = &present {
        let release = retry(|| client.remove_project(&project)).await?;
        releases::follow(&project, release, session).await?;
        for service in present.services.iter().rev() {
            session.output.note(format_args!("{}: removed", plain(&service.name)));
            documents.push(json!({"id": service.bundle, "service": service.name}));
        }
    }
    let prefix = format!("{project}/");
    for volume in retry(|| client.volumes()).await?.iter().filter(|it| it.id.starts_with(&prefix)) {
        if let Some(copy) = &volume.copy {
            session.output.note(plain(&format!("volume {}: stays on {}", volume.id, copy.host)));
        }
    }
    let text = match present {
        _ if session.output.quiet => String::new(),
        None => format!("The cluster has no project {project}.\n"),
        Some(_) => format!("{project} is down.\n"),
    };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}
