//! `conduct project list`

use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, times};

/// List all projects, with their last releases
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let projects = session.answer(client.projects()).await?;
    let mut table = Table::new(&["PROJECT", "SERVICES", "RELEASE", "TIME", "BY", "RESULT"]);
    for project in &projects {
        let are_well =
            project.services.iter().filter(|it| ["running", "completed"].contains(&&*it.state));
        let last = project.releases.last().cloned().unwrap_or_default();
        table.row([
            project.name.clone(),
            format!("{} of {}", are_well.count(), project.services.len()),
            last.number.to_string(),
            times::clock(&last.started_at.to_string(), false),
            last.by,
            last.message,
        ]);
    }
    let documents = projects
        .iter()
        .map(|it| json!({"id": it.name, "services": it.services, "releases": it.releases}));
    session.show(&table.text(), &documents.collect())?;
    Ok(Exit::Done)
}
