//! `conduct project show`: shows a project's services and latest changes.

use serde_json::json;

use crate::errors::Error;
use crate::projects::{addresses, release_of};
use crate::session::Session;
use crate::{Exit, Table, sanitize};

/// Show a project's services and the changes in its latest release
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Project name [default: from compose.yaml]
    name: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let project = session.project(args.name.as_deref()).await?;
    let bundles = session.bundles().await?;
    let ingress = session.ingress(&bundles).await?;

    let mut table = Table::new(&["SERVICE", "IMAGE", "READY", "STATE", "ADDRESSES"]);
    for service in &project.services {
        table.row([
            service.name.clone(),
            service.image.clone().unwrap_or_default(),
            format!("{} of {}", service.ready, service.scale),
            service.state.to_string(),
            addresses(&release_of(service, &bundles), None, &ingress).join(" "),
        ]);
    }

    let mut lines = Vec::new();
    if let Some(last) = project.releases.last() {
        let commit = last
            .commit_url
            .as_ref()
            .or(last.commit.as_ref())
            .map(|commit| format!(", commit {commit}"))
            .unwrap_or_default();
        lines.extend([
            String::new(),
            format!("Release {} by {}{commit}: {}", last.number, last.by, last.message),
        ]);
        for service in &last.services {
            lines.extend(
                service.changes.iter().map(|change| format!("  {}: {change}", service.name)),
            );
        }
        lines.extend(last.removed.iter().map(|service| format!("  {service}: removed")));
        lines.extend(last.secrets.iter().map(|name| format!("  secret {name}: new value")));
    }

    let text: String = lines.iter().map(|line| sanitize(line) + "\n").collect();
    session.show(&(table.text() + &text), &json!(project))?;
    Ok(Exit::Done)
}
