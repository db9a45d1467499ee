//! `conduct project show`

use serde_json::json;

use crate::errors::Error;
use crate::projects::{addresses, release_of};
use crate::session::Session;
use crate::{Exit, Table, plain};

/// Show the services of a project, and what its last release has changed
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the project [default: that of compose.yaml]
    name: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let project = session.project(args.name.as_deref()).await?;
    let bundles = session.bundles().await?;
    let ingress = session.ingress(&bundles).await?;
    let mut table = Table::new(&["SERVICE", "IMAGE", "READY", "STATE", "ADDRESSES"]);
    for it in &project.services {
        table.row([
            it.name.clone(),
            it.image.clone().unwrap_or_default(),
            format!("{} of {}", it.ready, it.scale),
            it.state.clone(),
            addresses(&release_of(it, &bundles), None, &ingress).join(" "),
        ]);
    }
    let mut lines = Vec::new();
    if let Some(last) = project.releases.last() {
        let commit = last.commit.as_ref().map(|it| format!(", commit {it}")).unwrap_or_default();
        lines.extend([
            String::new(),
            format!("Release {} by {}{commit}: {}", last.number, last.by, last.message),
        ]);
        for service in &last.services {
            lines.extend(service.changes.iter().map(|it| format!("  {}: {it}", service.name)));
        }
        lines.extend(last.removed.iter().map(|it| format!("  {it}: removed")));
        lines.extend(last.secrets.iter().map(|it| format!("  secret {it}: new value")));
    }
    let text: String = lines.iter().map(|it| plain(it) + "\n").collect();
    session.show(&(table.text() + &text), &json!(project))?;
    Ok(Exit::Done)
}
