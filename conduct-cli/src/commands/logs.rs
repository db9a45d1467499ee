//! `conduct logs`

use std::sync::Arc;
use std::time::Duration;

use conduct_api::{LogLevel, LogLine, LogPattern, LogQuery, Timestamp};
use conduct_client::{Client, ClientError};
use conduct_model::SortedMap;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::events::Retry;
use crate::errors::Error;
use crate::projects::Source;
use crate::session::{Format, Session};
use crate::{Exit, Failure, Table, plain, times};

const LINES: u32 = 10;
const LINES_TO_FOLLOW: u32 = 50;
const LINES_IN_PROJECT: u32 = 1_000;
/// ConductR knows only `count`, which has this limit.
const COUNT_MAX: u32 = 100;
/// Of more instances, `--follow` forgets which lines it has shown.
const INSTANCES_MAX: usize = 10_000;
/// Lines that wait to be printed. Then the streams wait.
const QUEUE_MAX: usize = 256;
/// How often `--follow` looks for new releases of its services.
const RELEASES_INTERVAL: Duration = Duration::from_secs(1);

/// Show the output of services, merged from all their instances
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct logs -f web worker")]
pub(crate) struct Args {
    /// Services, a project, or the id of a release [default: all services of the project]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Number of the newest lines of each service, up to 10,000, or all [default: 1,000 in a project, else 10; with --follow 50]
    #[arg(short = 'n', long, visible_alias = "tail", value_name = "NUMBER", value_parser = lines)]
    lines: Option<u32>,
    /// Begin each line of a service with its time
    #[arg(short, long)]
    timestamps: bool,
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

fn lines(text: &str) -> Result<u32, std::num::ParseIntError> {
    if text == "all" { Ok(u32::MAX) } else { text.parse() }
}

enum Received {
    Line(String, LogLine),
    Lagged,
    Connected,
    Failed(ClientError),
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let source = Source::of(&args.services, args.previous, session).await?;
    let has_filter = args.grep.is_some() || args.since.is_some() || args.level.is_some();
    let usual = match (has_filter || source.project.is_some(), args.follow) {
        (true, _) => LINES_IN_PROJECT,
        (false, true) => LINES_TO_FOLLOW,
        (false, false) => LINES,
    };
    let wanted = args.lines.unwrap_or(usual).clamp(1, LogQuery::TAIL_MAX);
    let query = LogQuery {
        count: Some(wanted.min(COUNT_MAX)),
        tail: Some(wanted).filter(|it| *it > COUNT_MAX),
        previous: args.previous,
        grep: args.grep.clone(),
        since: args.since,
        level: args.level,
        ..LogQuery::default()
    };
    let (mut lines, mut warned, mut is_cut, mut is_full) = (Vec::new(), None, false, false);
    // Streams would send the earlier lines of one service after those of the other.
    for (id, service) in source
        .releases
        .iter()
        .filter(|_| !args.follow || source.project.is_some() || args.lines == Some(0))
    {
        let client = session.client()?;
        let own = session.answer(client.logs_with_gaps(id, &query)).await?;
        if let Some(hosts) = own.silent.filter(|it| warned.as_ref() != Some(it)) {
            let hosts = plain(warned.insert(hosts));
            session.output.warning(format_args!(
                "lines may be missing, because these nodes did not answer: {hosts}"
            ));
        }
        is_cut |= own.is_cut;
        is_full |= own.lines.len() >= wanted as usize;
        lines.extend(own.lines.into_iter().map(|line| (service.clone(), line)));
    }
    if is_cut || is_full && args.lines > Some(wanted) {
        session.output.warning(
            "older lines are left out: a service shows at most 10,000, and 3 MiB from each node",
        );
    } else if is_full && args.lines.is_none() && usual == LINES_IN_PROJECT && !args.follow {
        session.hint("These are the newest 1,000 lines of each service. For more, add: --tail all");
    }
    if source.project.is_some() {
        lines.sort_by_key(|(_, line)| line.timestamp);
    }
    if args.follow {
        return tokio::select! {
            followed = follow(args, source, (lines, query), session) => followed,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
        };
    }
    lines.retain(|_| args.lines != Some(0));
    let text = if source.project.is_some() {
        lines
            .iter()
            .map(|(service, line)| text(&source, args, (service, line), session) + "\n")
            .collect()
    } else {
        let mut table = Table::new(&["TIME", "HOST", "LOG"]);
        lines
            .iter()
            .for_each(|(_, it)| table.row([&time(session, it, args.utc), &it.host, &it.message]));
        table.text()
    };
    session.show(&text, &lines.iter().map(|(service, line)| document(service, line)).collect())?;
    Ok(Exit::Done)
}

fn text(
    source: &Source,
    args: &Args,
    (service, line): (&str, &LogLine),
    session: &Session<'_>,
) -> String {
    let time = time(session, line, args.utc);
    if source.project.is_none() {
        return plain(&format!("{time} {} {}", line.host, line.message));
    }
    let (time, width) = (if args.timestamps { time + " " } else { String::new() }, source.width());
    plain(&format!("{service:width$} {:.7} | {time}{}", line.instance, line.message))
}

fn document(service: &str, line: &LogLine) -> serde_json::Value {
    let mut document = json!(line);
    if !service.is_empty() {
        document["service"] = service.into();
    }
    document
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
    mut source: Source,
    (mut earlier, query): (Vec<(String, LogLine)>, LogQuery),
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let (client, (sender, mut received)) = (session.client()?, mpsc::channel(QUEUE_MAX));
    let (mut streams, mut retry, mut shown) = (JoinSet::new(), Retry::default(), SortedMap::new());
    if args.lines == Some(0) {
        shown.extend(earlier.drain(..).map(|(_, it)| (it.instance, it.sequence)));
    }
    let mut show = |source: &Source, service: &str, line: LogLine, session: &mut Session<'_>| {
        // A new stream begins with lines that the one before has had.
        if shown.get(&line.instance).is_none_or(|last| line.sequence > *last || line.sequence == 0)
        {
            session.show_next(
                &text(source, args, (service, &line), session),
                &document(service, &line),
            )?;
            shown.insert(line.instance, line.sequence);
        }
        if shown.len() > INSTANCES_MAX {
            shown.clear();
        }
        Ok::<_, Failure>(())
    };
    earlier.into_iter().try_for_each(|(service, line)| show(&source, &service, line, session))?;
    let mut new: Vec<_> = source.releases.clone().into_iter().collect();
    let mut looks = tokio::time::interval(RELEASES_INTERVAL);
    loop {
        for release in new.drain(..) {
            streams.spawn(read_stream(Arc::clone(&client), release, query.clone(), sender.clone()));
        }
        tokio::select! {
            Some(next) = received.recv() => match next {
                Received::Line(service, line) => show(&source, &service, line, session)?,
                Received::Lagged => session.output.warning("some lines are missing here: they came too fast"),
                Received::Connected => retry = Retry::default(),
                // An old release has left the history.
                Received::Failed(error) if source.project.is_some() && error.status() == Some(404) => {}
                Received::Failed(error) => retry.after(error, session)?,
            },
            _ = looks.tick(), if source.project.is_some() => match client.bundles().await {
                Ok(bundles) => new = source.add_releases(&bundles, args.previous),
                Err(error) => retry.after(error, session)?,
            },
        }
    }
}

/// Connects again after each break, until the node refuses.
async fn read_stream(
    client: Arc<Client>,
    (release, service): (String, String),
    mut query: LogQuery,
    sender: mpsc::Sender<Received>,
) -> Option<()> {
    loop {
        match client.follow_logs(&release, &query).await {
            Ok(mut stream) => {
                sender.send(Received::Connected).await.ok()?;
                while let Ok(Some(frame)) = stream.next().await {
                    if frame.event.as_deref() == Some("lagged") {
                        sender.send(Received::Lagged).await.ok()?;
                    } else if let Ok(line) = serde_json::from_str::<LogLine>(&frame.data) {
                        (query.tail, query.since) =
                            (Some(LogQuery::TAIL_MAX), Some(line.timestamp));
                        sender.send(Received::Line(service.clone(), line)).await.ok()?;
                    }
                }
            }
            Err(error) => {
                let is_final = !error.is_connection();
                sender.send(Received::Failed(error)).await.ok().filter(|()| !is_final)?;
            }
        }
        tokio::time::sleep(Retry::PAUSE).await;
    }
}
