//! `conduct logs`

use conduct_api::{LogLine, LogQuery};
use serde_json::json;

use super::events::Retry;
use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Failure, Table, plain, times};

const LINES: u32 = 10;
const LINES_TO_FOLLOW: u32 = 50;

/// Show the output of a bundle's instances
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct logs shop --follow")]
pub(crate) struct Args {
    /// Bundle whose output to show
    bundle: String,
    /// Number of lines, the newest [default: 10, with --follow 50]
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
    /// Include instances that have ended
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
    let usual = if args.follow { LINES_TO_FOLLOW } else { LINES };
    let count = Some(if args.lines == 0 { usual } else { args.lines });
    let query =
        LogQuery { count, previous: args.previous, follow: args.follow, ..LogQuery::default() };
    if args.follow {
        return tokio::select! {
            followed = follow(args, &bundle, &query, session) => followed,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
        };
    }
    let client = session.client()?;
    let lines = session.answer(client.logs(&bundle, &query)).await?;
    let mut table = Table::new(&["TIME", "HOST", "LOG"]);
    for line in &lines {
        table.row([&time(session, line, args.utc), &line.host, &line.message]);
    }
    session.show(&table.text(), &json!(lines))?;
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
    query: &LogQuery,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut retry = Retry::default();
    loop {
        match client.follow_logs(bundle, query).await {
            Ok(mut stream) => {
                while let Ok(Some(frame)) = stream.next().await {
                    retry = Retry::default();
                    if frame.event.as_deref() == Some("lagged") {
                        session.output.warning("some lines are missing here: they came too fast");
                    } else if let Ok(line) = serde_json::from_str::<LogLine>(&frame.data) {
                        show(session, &line, args.utc)?;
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
