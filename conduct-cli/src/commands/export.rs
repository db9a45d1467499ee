//! `conduct export`

use crate::compose::{FileOptions, export, releases_of};
use crate::errors::Error;
use crate::session::{Session, yaml};
use crate::{Exit, Failure};

/// Print a running application as one Compose file
///
/// The file has the values of all variables and the current numbers of instances. It names secrets and
/// mounted files, but does not contain them.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct export shop > shop.yaml")]
pub(crate) struct Args {
    /// Name of the project [default: that of compose.yaml]
    project: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let project = match &args.project {
        Some(name) => name.clone(),
        None => FileOptions::default().project_name(session).await?,
    };
    let releases = releases_of(&project, session).await?;
    if releases.is_empty() {
        let failure = Failure::new(
            Exit::NotFound,
            format_args!("no project {project} was applied to this cluster"),
        );
        return Err(failure
            .hint(format_args!("See what is loaded: {}", session.command("info")))
            .into());
    }
    let file = export(&project, &releases)?;
    session.show(&yaml(&file), &file)?;
    Ok(Exit::Done)
}
