//! `conduct config`: validates and merges Compose files, and prints the result.

use serde_json::json;

use crate::Exit;
use crate::compose::{FileOptions, usage_error};
use crate::errors::Error;
use crate::session::{Session, yaml};

/// Validate and merge Compose files, and print the result
///
/// Variables are interpolated and keys are expanded to their long form, as in docker compose
/// config. Requires no cluster. To print what is deployed, use conduct project export.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct config --services")]
pub(crate) struct Args {
    /// Only include these services and their dependencies
    #[arg(value_name = "SERVICE")]
    words: Vec<String>,
    /// Only print service names
    #[arg(long)]
    services: bool,
    #[command(flatten)]
    files: FileOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let (files, selected) = args.files.split_file_arg(&args.words, &session.options);
    let mut project = files.read(selected, session).await?.project;
    if !selected.is_empty() {
        project.retain_services(selected, true);
    }

    let (text, document) = if args.services {
        let names: Vec<&str> = project
            .services
            .iter()
            .flat_map(conduct_compose::Service::with_sidecars)
            .map(|service| service.name.as_str())
            .collect();
        (names.iter().map(|name| format!("{name}\n")).collect(), json!(names))
    } else {
        let file = project.merged_file().map_err(usage_error)?;
        (yaml(&file), file)
    };
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    Ok(Exit::Done)
}
