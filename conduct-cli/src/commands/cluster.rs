//! `conduct cluster`

use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

/// Recover from a lost majority, and manage state snapshots
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster snapshots")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Take a snapshot of the desired state now, for conduct restore --undo
    Snapshot,
    /// List the state snapshots of a node
    Snapshots,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match args.action {
        Action::Snapshot => {
            let time = session.answer(client.take_state_snapshot()).await?.taken_at;
            session.show(&format!("{time}\n"), &json!({"id": time}))?;
            let undo = session.command(&format!("restore --undo {time}"));
            session.hint(format_args!("To go back to this state: {undo}"));
        }
        Action::Snapshots => {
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
        }
    }
    Ok(Exit::Done)
}

/// Says that the node refuses changes, why, and what helps.
pub(super) async fn warn_of_quarantine(session: &mut Session<'_>) -> Result<(), Error> {
    let client = session.client()?;
    // Servers of others have no such route.
    let Some(error) = client.ready().await.err().filter(|it| it.code() == Some("quarantined"))
    else {
        return Ok(());
    };
    session.output.warning(session.explain(error).message);
    let members = client.members().await?;
    let silent = members.members.iter().filter(|it| it.voter && !members.is_reachable(it));
    let mut silent: Vec<&str> = silent.map(|it| it.node.host()).collect();
    silent.sort_unstable();
    if silent.is_empty() {
        session.hint("Try again in a few seconds.");
        return Ok(());
    }
    let (silent, recover) = (plain(&silent.join(", ")), session.command("cluster recover"));
    session
        .hint("Without a quorum the node stops its instances, and this list may be out of date.");
    session.hint(format_args!("Start these voters again, or repair the network to them: {silent}"));
    session.hint(format_args!("If they are lost for good: {recover}"));
    Ok(())
}
