//! `conduct cluster late-changes`

use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, times};

/// List the changes that lost nodes brought back after a recovery
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let changes = session.answer(client.late_changes()).await?;
    let mut table = Table::new(&["TIME", "FROM", "OUTCOME", "CHANGE"]);
    for it in &changes {
        let time = times::clock(&it.requested_at.to_string(), false);
        table.row([&time, &it.hosts.join(","), &it.outcome, &it.change]);
    }
    let none = "No node has come back with changes that the cluster did not have.\n";
    session
        .show(&if changes.is_empty() { none.to_owned() } else { table.text() }, &json!(changes))?;
    if changes.iter().any(|it| it.may_lack_older) {
        session
            .output
            .warning("a node had too many changes to list all; see: conduct cluster audit");
    }
    Ok(Exit::Done)
}
