//! `conduct cluster snapshots`

use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, times};

/// List the state snapshots of a node
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let snapshots = session.answer(client.state_snapshots()).await?;
    let mut table = Table::new(&["TIME", "AGE", "TAKEN"]);
    let mut documents = Vec::new();
    for snapshot in snapshots {
        let time = snapshot.taken_at.to_string();
        let why = if snapshot.is_hourly { "hourly" } else { "on request" };
        table.row([&time, &times::age(&time), why]);
        documents.push(json!({"id": time, "isHourly": snapshot.is_hourly}));
    }
    session.show(&table.text(), &json!(documents))?;
    Ok(Exit::Done)
}
