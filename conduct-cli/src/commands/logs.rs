//! `conduct logs`

use std::collections::BTreeMap;

use conduct_api::{LogLevel, LogLine, LogPattern, LogQuery, Timestamp};
use serde_json::json;

use super::events::Retry;
use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Failure, Table, plain, times};

const LINES: u32 = 10;
const LINES_TO_FOLLOW: u32 = 50;
/// The limit of the API.
const LINES_MAX: u32 = 100;
/// Of more instances, `--follow` forgets which lines it has shown.
const INSTANCES_MAX: usize = 10_000;

/// Show the output of a bundle's instances
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct logs shop --follow")]
pub(crate) struct Args {
    /// Bundle whose output to show
    bundle: String,
    /// Number of lines, the newest [default: 10, with --follow 50, with a filter 100]
    #[arg(
        short = 'n',
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        hide_default_value = true
    )]
    lines: u32,
    /// Go on with new lines, until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Only lines that match this regular expression; (?i) at its beginning ignores case
    #[arg(long, value_name = "PATTERN", value_parser = |text: &str| text.parse::<LogPattern>().map(|_| text.to_owned()))]
    grep: Option<String>,
    /// Only lines since this age or time, such as 10m or 2030-01-07T10:00
    #[arg(long, value_name = "TIME", value_parser = times::parse)]
    since: Option<Timestamp>,
    /// Only lines with at least this level: debug, info, warn or error
    #[arg(long)]
    level: Option<LogLevel>,
    /// Only instances that have ended
    #[arg(long)]
    previous: bool,
    /// Scripts for ConductR pass it; without effect.
    #[arg(long = "follow-poll-period", value_name = "SECONDS", hide = true)]
    _follow_poll_period: Option<f64>,
    /// Print times in UTC
    #[arg(long)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundle = session.bundle(&args.bundle).await?.bundle_id;
    let has_filter = args.grep.is_some() || args.since.is_some() || args.level.is_some();
    let usual = match (has_filter, args.follow) {
        (true, _) => LINES_MAX,
        (false, true) => LINES_TO_FOLLOW,
        (false, false) => LINES,
    };
    let count = Some(if args.lines == 0 { usual } else { args.lines });
    let query = LogQuery {
        count,
        previous: args.previous,
        follow: args.follow,
        grep: args.grep.clone(),
        since: args.since,
        level: args.level,
        ..LogQuery::default()
    };
    if args.follow {
        return tokio::select! {
            followed = follow(args, &bundle, query, session) => followed,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
        };
    }
    let client = session.client()?;
    let (lines, silent) = session.answer(client.logs_and_silent_nodes(&bundle, &query)).await?;
    let mut table = Table::new(&["TIME", "HOST", "LOG"]);
    for line in &lines {
        table.row([&time(session, line, args.utc), &line.host, &line.message]);
    }
    session.show(&table.text(), &json!(lines))?;
    if let Some(hosts) = silent {
        session.output.warning(format_args!(
            "lines may be missing, because these nodes did not answer: {}",
            plain(&hosts)
        ));
    }
    if has_filter && args.lines == 0 && lines.len() >= LINES_MAX as usize {
        session.hint(format_args!("These are the newest {LINES_MAX} lines that match."));
    }
    Ok(Exit::Done)
}

fn time(session: &Session<'_>, line: &LogLine, utc: bool) -> String {
    let time = line.timestamp.to_string();
    match session.format() {
        Format::Table => times::clock(&time, utc),
        _ => times::full(&time, utc),
    }
}

async fn follow(
    args: &Args,
    bundle: &str,
    mut query: LogQuery,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let (mut retry, mut shown) = (Retry::default(), BTreeMap::new());
    loop {
        match client.follow_logs(bundle, &query).await {
            Ok(mut stream) => {
                while let Ok(Some(frame)) = stream.next().await {
                    retry = Retry::default();
                    if frame.event.as_deref() == Some("lagged") {
                        session.output.warning("some lines are missing here: they came too fast");
                    } else if let Ok(line) = serde_json::from_str::<LogLine>(&frame.data) {
                        // A new stream begins with lines that the one before has had.
                        if shown
                            .get(&line.instance)
                            .is_none_or(|last| line.sequence > *last || line.sequence == 0)
                        {
                            show(session, &line, args.utc)?;
                            (query.count, query.since) = (Some(LINES_MAX), Some(line.timestamp));
                            shown.insert(line.instance, line.sequence);
                        }
                        if shown.len() > INSTANCES_MAX {
                            shown.clear();
                        }
                    }
                }
            }
            Err(error) => retry.after(error, session)?,
        }
        tokio::time::sleep(Retry::PAUSE).await;
    }
}

fn show(session: &mut Session<'_>, line: &LogLine, utc: bool) -> Result<(), Failure> {
    let text =
        format!("{} {} {}", time(session, line, utc), plain(&line.host), plain(&line.message));
    session.show_next(&text, &json!(line))
}
