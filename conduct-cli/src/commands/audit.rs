//! `conduct audit`

use conduct_api::{AuditQuery, Timestamp};
use conduct_model::Wall;
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, plain, times};

/// Show who changed what, and who was refused
///
/// The cluster keeps entries for 90 days. With --output json, each entry is one line.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct audit --since 7d --by anna")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Only newer entries: an age such as 30m, 12h or 90d, a date, or a time as in RFC 3339
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = parse_since)]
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
    Verify,
}

fn parse_since(text: &str) -> Result<Timestamp, &'static str> {
    let now = jiff::Zoned::now();
    let age = || Some(now.checked_sub(text.parse::<jiff::Span>().ok()?.abs()).ok()?.timestamp());
    let local = || {
        let time: jiff::civil::DateTime = text.parse().ok()?;
        Some(time.to_zoned(now.time_zone().clone()).ok()?.timestamp())
    };
    let time = text.parse::<jiff::Timestamp>().ok().or_else(local).or_else(age);
    let time = time.ok_or("use an age such as 30m, 12h or 7d, or a date such as 2030-01-07")?;
    Ok(Timestamp(Wall::from_millis(time.as_millisecond().max(0).unsigned_abs())))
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
        table.row([&time, &entry.by, &entry.from, entry.result.as_str(), &parts.join(": ")]);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_an_age_a_date_or_a_time() {
        let millis = |text| parse_since(text).unwrap().0.as_millis();
        let earlier = millis("2h");
        assert_eq!((millis("30m") - earlier) / 60_000, 90);
        assert_eq!(millis("2030-01-08") - millis("2030-01-07"), 86_400_000);
        assert_eq!(millis("1970-01-01T01:00:01+01:00"), 1000);
        for text in ["", "7", "yesterday", "99999999999999999d"] {
            assert!(parse_since(text).is_err(), "{text}");
        }
    }
}
