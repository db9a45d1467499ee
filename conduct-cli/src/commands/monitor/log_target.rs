//! `conduct monitor log-target`

use std::path::PathBuf;
use std::time::Duration;

use conduct_api::{
    Done, Forwarding, LogContent, LogProtocol, LogTarget, LogTargetAccess, LogTargetRequest,
    LogTargetSettings, paths,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::notifier::read_url;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, OrFail as _, Table, binary_size, plain};

/// How long `set` waits for the first delivery. With filters there may be nothing to deliver.
const FIRST_DELIVERY_TIME_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Send logs, events and traces to syslog, Elasticsearch, Loki or OpenTelemetry
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct monitor log-target set grafana loki http://10.0.0.9:3100")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add or replace a log target
    Set(Set),
    /// List the log targets, and whether their deliveries succeed
    List,
    /// Remove a log target, and the lines that wait for it
    Remove {
        /// Name of the log target
        name: String,
    },
}

#[derive(Debug, clap::Args)]
struct Set {
    /// Name of the log target
    name: String,
    /// syslog, elasticsearch, loki, otlp, or webhook (only events)
    protocol: LogProtocol,
    /// tcp:// or tls:// for syslog, else http:// or https://; - reads it from stdin
    url: String,
    /// Only bundles with such names, as in shop-*; repeatable [default: all]
    #[arg(long = "bundle", value_name = "PATTERN")]
    bundles: Vec<String>,
    /// Only some of logs, events, daemon and traces [default: all that the protocol can carry]
    #[arg(long, value_name = "CONTENT", value_delimiter = ',')]
    only: Vec<LogContent>,
    /// Send the lines of a stack trace as one record
    #[arg(long)]
    multiline: bool,
    /// Percentage of the requests for which the ingress begins a trace
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = clap::value_parser!(u8).range(..=100))]
    sample: u8,
    /// Header for each request, as in 'X-Scope-OrgID: shop'; repeatable
    #[arg(long = "header", value_name = "HEADER", value_parser = header)]
    headers: Vec<(String, String)>,
    /// Trust only the authorities in this PEM file [default: those of each node]
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
}

fn header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once(':').ok_or("write NAME: VALUE")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    match &args.action {
        Action::Set(wanted) => set(wanted, session).await?,
        Action::List => {
            let all: Vec<LogTarget> = session.answer(client.list(paths::LOG_TARGETS)).await?;
            let mut table = Table::new(&[
                "NAME", "PROTOCOL", "TARGET", ">SENT", ">PENDING", ">DROPPED", "PROBLEM",
            ]);
            for it in &all {
                table.row([
                    it.id.clone(),
                    it.settings.protocol.to_string(),
                    it.target.clone(),
                    sum(it, |it| it.sent).to_string(),
                    binary_size(sum(it, |it| it.pending_bytes)),
                    sum(it, |it| it.dropped).to_string(),
                    problem(it).unwrap_or_else(|| "-".to_owned()),
                ]);
            }
            session.show(&table.text(), &json!(all))?;
        }
        Action::Remove { name } => {
            session.answer(client.delete(paths::LOG_TARGET, name)).await?;
            session.done(name, format_args!("Removed the log target {name}."))?;
        }
    }
    Ok(Exit::Done)
}

fn sum(target: &LogTarget, part: fn(&Forwarding) -> u64) -> u64 {
    target.nodes.values().map(part).sum()
}

fn problem(target: &LogTarget) -> Option<String> {
    target.nodes.iter().find_map(|(host, it)| Some(format!("on {host}: {}", it.problem.as_ref()?)))
}

async fn set(wanted: &Set, session: &mut Session<'_>) -> Result<(), Error> {
    let (client, name) = (session.client()?, &wanted.name);
    let read = |path: &PathBuf| {
        std::fs::read_to_string(path)
            .or_fail(Exit::Failed, format_args!("could not read {}", path.display()))
    };
    let request = LogTargetRequest {
        settings: LogTargetSettings {
            protocol: wanted.protocol,
            content: wanted.only.clone(),
            bundles: wanted.bundles.clone(),
            multiline: wanted.multiline,
            trace_percent: wanted.sample,
        },
        access: LogTargetAccess {
            url: read_url(&wanted.url)?,
            headers: wanted.headers.iter().cloned().collect(),
            ca_pem: wanted.authority.as_ref().map(read).transpose()?,
        },
    };
    let _: Done = session.checked(client.put(paths::LOG_TARGET, name, &request)).await?;
    let begin = Instant::now();
    let target = loop {
        let all: Vec<LogTarget> = client.list(paths::LOG_TARGETS).await?;
        let target = all.into_iter().find(|it| it.id == *name);
        let works =
            target.as_ref().is_some_and(|it| sum(it, |it| it.sent) > 0 && problem(it).is_none());
        if works || begin.elapsed() >= FIRST_DELIVERY_TIME_MAX {
            break target.ok_or_else(|| {
                Failure::new(Exit::NotFound, format_args!("{name} was removed meanwhile"))
            })?;
        }
        sleep(POLL_INTERVAL).await;
    };
    let content: Vec<String> = target.settings.content.iter().map(ToString::to_string).collect();
    session.done(
        name,
        format_args!("{name} sends {} to {}.", content.join(", "), plain(&target.target)),
    )?;
    let Some(problem) = problem(&target) else { return Ok(()) };
    let failure =
        Failure::unfinished(format_args!("the first delivery has failed {}", plain(&problem)));
    Err(failure
        .hint(format_args!(
            "The nodes keep the lines and try again. See it: {}",
            session.command("monitor log-target list")
        ))
        .into())
}
