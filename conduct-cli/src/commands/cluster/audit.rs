//! `conduct cluster audit`: shows and verifies the audit log.

use conduct_api::{AuditQuery, Timestamp};
use conduct_model::AccessRole;
use serde_json::json;

use crate::commands::tree::Needs as _;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, sanitize, times};

/// Show the audit log of changes and rejected requests
///
/// Entries are retained for 90 days. With --output json, each entry is printed on one line.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster audit --since 7d --by anna")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Only show entries since this time: a duration such as 30m, 12h or 90d, a date, or an RFC
    /// 3339 timestamp
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = times::parse)]
    since: Timestamp,
    /// Only show entries for the access token with this name
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Show times in UTC
    #[arg(long)]
    utc: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Verify that a node's audit log has not been tampered with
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

    let mut table = Table::new(&["TIME", "BY", "FROM", "RESULT", "ACTION"]);
    while let Some(entry) = entries.next().await? {
        if !session.is_human_readable() {
            session.show_next("", &json!(entry))?;
            continue;
        }
        let time = times::clock(&entry.timestamp.to_string(), args.utc);
        let parts = [entry.change.unwrap_or(entry.request), entry.reason.unwrap_or_default()];
        let parts: Vec<String> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let suffix = if entry.is_restored { " (from a backup)" } else { "" };
        table.row([
            &time,
            &entry.by,
            &entry.from,
            entry.result.as_str(),
            &(parts.join(": ") + suffix),
        ]);
    }

    if session.is_human_readable() {
        session.output.print(&table.text())?;
    }
    if !entries.is_complete() {
        session.output.warning(
            "entries may be missing: this node has not caught up with a quorum. Try again, or query \
             another node with --host",
        );
    }
    Ok(Exit::Done)
}

async fn verify(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let report = session.request(client.verify_audit()).await?;
    let host = sanitize(&report.host);
    if !report.problems.is_empty() {
        session.show("", &json!(report))?;
        let failure = Failure::new(Exit::Failed, format!("the audit log on {host} has problems"));

        let hint =
            "Move any altered file out of the state directory, and the node will fetch a new copy.";
        return Err(failure.details(&report.problems).hint(hint).into());
    }

    let comparison = match report.compared_with.as_slice() {
        [] => "No other node was available for comparison".to_owned(),
        hosts => format!("It matches the copies on {}", sanitize(&hosts.join(", "))),
    };
    session.show(&format!("The audit log on {host} is intact. {comparison}.\n"), &json!(report))?;
    Ok(Exit::Done)
}
