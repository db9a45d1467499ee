//! `conduct config`

use serde_json::json;

use crate::Exit;
use crate::compose::{FileOptions, usage};
use crate::errors::Error;
use crate::session::{Session, yaml};

/// Check the Compose files, and print them as one, with the values of all variables
///
/// Keys have the long form, as with docker compose config. It needs no cluster. conduct project export prints what the cluster runs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct config --services")]
pub(crate) struct Args {
    /// Only these services, and those that they depend on
    #[arg(value_name = "SERVICE")]
    words: Vec<String>,
    /// Print only the names of the services
    #[arg(long)]
    services: bool,
    #[command(flatten)]
    files: FileOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (files, named) = args.files.with_words(&args.words);
    let mut project = files.read(named, session).await?.project;
    if !named.is_empty() {
        project.keep_only(named, true);
    }
    let (text, document) = if args.services {
        let names: Vec<&str> = project
            .services
            .iter()
            .flat_map(conduct_compose::Service::parts)
            .map(|it| it.name.as_str())
            .collect();
        (names.iter().map(|it| format!("{it}\n")).collect(), json!(names))
    } else {
        let file = project.merged_file().map_err(usage)?;
        (yaml(&file), file)
    };
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    Ok(Exit::Done)
}
