//! `conduct events`

use std::collections::VecDeque;
use std::time::Duration;

use conduct_api::EventLine;
use conduct_client::{ClientError, EventStream};
use serde_json::json;
use tokio::time::Instant;

use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Failure, Table, plain, times};

/// Another node repeats some events. So many ids are remembered to leave them out.
const SHOWN_MAX: usize = 1_000;

/// Show what happened to a bundle or in the whole cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct events shop --follow")]
pub(crate) struct Args {
    /// Only events of this bundle [default: all]
    bundle: Option<String>,
    /// Number of events, the newest
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 10)]
    lines: u32,
    /// Go on with new events, until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Print times in UTC
    #[arg(long)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundle = match &args.bundle {
        Some(reference) => Some(session.bundle(reference).await?.bundle_id),
        None => None,
    };
    if args.follow {
        return tokio::select! {
            followed = follow(args, bundle.as_deref(), session) => followed,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
        };
    }
    let client = session.client()?;
    let events = match &bundle {
        Some(id) => session.answer(client.bundle_events(id, args.lines)).await?,
        None => session.answer(client.events(args.lines)).await?,
    };
    let text = match session.format() {
        Format::Table => table(&events, bundle.is_some()),
        _ => columns(&events, bundle.is_some(), args.utc),
    };
    session.show(&text, &json!(events))?;
    Ok(Exit::Done)
}

fn table(events: &[EventLine], is_single: bool) -> String {
    let mut table = Table::new(&["AGE", "NODE", "EVENT", "DETAILS"]);
    for event in events {
        let name = event.event.rsplit('.').next().unwrap_or_default();
        // The ids of a single bundle say nothing new.
        let details = match event.description.split_once(" bundle=") {
            Some((details, _)) if is_single => details,
            _ => &event.description,
        };
        let age = times::age(&event.timestamp.to_string());
        table.row([age.as_str(), &event.host, name, details]);
    }
    table.text()
}

/// The columns of ConductR's client, and the host where it had none.
fn columns(events: &[EventLine], is_single: bool, utc: bool) -> String {
    let mut headings = vec!["TIME", "HOST", "EVENT", "DESC"];
    if is_single {
        headings.remove(1);
    }
    let mut table = Table::new(&headings);
    for event in events {
        let mut cells = vec![times::full(&event.timestamp.to_string(), utc)];
        if !is_single {
            cells.push(event.host.clone());
        }
        cells.extend([event.event.clone(), event.description.clone()]);
        table.row(cells);
    }
    table.text()
}

/// The stream covers the whole cluster; `only` is the id of a bundle.
async fn follow(args: &Args, only: Option<&str>, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut stream = client.follow_events(None).await;
    // The stream is opened first, so that no event is lost between both.
    let earlier = match only {
        Some(id) => client.bundle_events(id, args.lines).await?,
        None => client.events(args.lines).await?,
    };
    for event in &earlier {
        show(session, event, args.utc)?;
    }
    let (mut retry, mut last_id) = (Retry::default(), None);
    let mut shown = earlier.into_iter().map(|it| it.id).collect();
    loop {
        match stream {
            Ok(open) => {
                retry = Retry::default();
                read(open, (&mut last_id, &mut shown), only, args, session).await?;
            }
            Err(error) => retry.after(error, session)?,
        }
        tokio::time::sleep(Retry::PAUSE).await;
        stream = client.follow_events(last_id.as_deref()).await;
    }
}

/// Shows events until the stream breaks off.
async fn read(
    mut stream: EventStream,
    (last_id, shown): (&mut Option<String>, &mut VecDeque<String>),
    only: Option<&str>,
    args: &Args,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    while let Ok(Some(frame)) = stream.next().await {
        *last_id = stream.last_id().map(str::to_owned);
        if frame.event.as_deref() == Some("lagged") {
            session.output.warning("some events are missing here: they came too fast");
            *last_id = None;
        } else if let Ok(event) = serde_json::from_str::<EventLine>(&frame.data)
            && only.is_none_or(|id| event.bundle_id.as_deref() == Some(id))
            && (event.id.is_empty() || !shown.contains(&event.id))
        {
            show(session, &event, args.utc)?;
            shown.push_front(event.id);
            shown.truncate(SHOWN_MAX);
        }
    }
    Ok(())
}

fn show(session: &mut Session<'_>, event: &EventLine, utc: bool) -> Result<(), Failure> {
    let time = event.timestamp.to_string();
    let time = match session.format() {
        Format::Table => times::clock(&time, utc),
        _ => times::full(&time, utc),
    };
    let line = plain(&format!("{time} {} {} {}", event.host, event.event, event.description));
    session.show_next(line.trim_end(), &json!(event))
}

/// Opens a stream again that has broken off. A daemon that was killed is back within 15 s, or its peers
/// declare it down.
#[derive(Debug, Default)]
pub(crate) struct Retry {
    since: Option<Instant>,
}

impl Retry {
    pub(crate) const PAUSE: Duration = Duration::from_millis(500);
    const LIMIT: Duration = Duration::from_secs(20);

    /// Returns the error when another try is useless.
    pub(crate) fn after(
        &mut self,
        error: ClientError,
        session: &mut Session<'_>,
    ) -> Result<(), Error> {
        if !error.is_connection() {
            return Err(error.into());
        }
        let limit = Retry::LIMIT;
        let since = self.since.get_or_insert_with(|| {
            session.output.warning(format_args!(
                "the node does not answer; trying again for {} s",
                limit.as_secs()
            ));
            Instant::now()
        });
        if since.elapsed() > limit { Err(error.into()) } else { Ok(()) }
    }
}
