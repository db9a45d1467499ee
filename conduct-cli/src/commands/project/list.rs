//! `conduct project list`: lists projects with their latest release.

use conduct_api::ServiceState;
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, times};

/// List projects with their latest release
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let projects = session.request(client.projects()).await?;

    let mut table = Table::new(&["PROJECT", "SERVICES", "RELEASE", "TIME", "BY", "RESULT"]);
    for project in &projects {
        let healthy = project.services.iter().filter(|service| {
            matches!(
                service.state,
                ServiceState::Running | ServiceState::Completed | ServiceState::Scheduled
            )
        });
        let last = project.releases.last().cloned().unwrap_or_default();
        table.row([
            project.name.clone(),
            if project.services.is_empty() {
                "down".to_owned()
            } else {
                format!("{} of {}", healthy.count(), project.services.len())
            },
            last.number.to_string(),
            times::clock(&last.started_at.to_string(), false),
            last.by,
            last.message,
        ]);
    }

    let documents = projects
        .iter()
        .map(|project| json!({"id": project.name, "services": project.services, "releases": project.releases}));
    session.show(&table.text(), &documents.collect())?;
    Ok(Exit::Done)
}
