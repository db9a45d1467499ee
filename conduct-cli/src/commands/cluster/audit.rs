//! `conduct cluster audit`

use conduct_api::{AuditQuery, Timestamp};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, plain, times};

/// Show who changed what, and who was refused
///
/// The cluster keeps entries for 90 days. With --output json, each entry is one line.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster audit --since 7d --by anna")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Only newer entries: an age such as 30m, 12h or 90d, a date, or a time as in RFC 3339
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = times::parse)]
    since: Timestamp,
    /// Only entries of the token with this name
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Print times in UTC
    #[arg(long)]
    utc: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Check that nobody has altered the audit log of a node
    #[command(needs = AccessRole::Admin)]
    Verify,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    match args.action {
        None => list(args, session).await,
        Some(Action::Verify) => verify(session).await,
    }
}

async fn list(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let query = AuditQuery { since: Some(args.since), by: args.by.clone() };
    let mut entries = session.client()?.audit(&query).await?;
    let mut table = Table::new(&["TIME", "BY", "FROM", "RESULT", "WHAT"]);
    while let Some(entry) = entries.next().await? {
        if !session.is_for_people() {
            session.show_next("", &json!(entry))?;
            continue;
        }
        let time = times::clock(&entry.timestamp.to_string(), args.utc);
        let parts = [entry.change.unwrap_or(entry.request), entry.reason.unwrap_or_default()];
        let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let mark = if entry.is_restored { " (from a backup)" } else { "" };
        table.row([
            &time,
            &entry.by,
            &entry.from,
            entry.result.as_str(),
            &(parts.join(": ") + mark),
        ]);
    }
    if session.is_for_people() {
        session.output.print(&table.text())?;
    }
    if !entries.is_complete() {
        session.output.warning(
            "entries may be missing: this node has not caught up with a quorum. Try again, or ask \
             another node with --host",
        );
    }
    Ok(Exit::Done)
}

async fn verify(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let found = session.answer(client.verify_audit()).await?;
    let host = plain(&found.host);
    if !found.problems.is_empty() {
        session.show("", &json!(found))?;
        let failure = Failure::new(Exit::Failed, format!("the audit log on {host} has problems"));
        let failure = found.problems.iter().map(|it| plain(it)).fold(failure, Failure::detail);
        let hint = "Move an altered file out of the state folder: the node fetches another copy.";
        return Err(failure.hint(hint).into());
    }
    let compared = match found.compared_with.as_slice() {
        [] => "No other node was there to compare it with".to_owned(),
        hosts => format!("It matches the copies on {}", plain(&hosts.join(", "))),
    };
    session.show(&format!("The audit log on {host} is intact. {compared}.\n"), &json!(found))?;
    Ok(Exit::Done)
}
