//! `conduct events`

use std::collections::VecDeque;
use std::time::Duration;

use conduct_api::{Bundle, EventLine};
use conduct_client::{Client, ClientError, EventStream};
use serde_json::json;
use tokio::time::Instant;

use crate::errors::Error;
use crate::projects::Source;
use crate::session::{Format, Session};
use crate::{Exit, Table, plain, times};

/// Another node repeats some events. So many ids are remembered to leave them out.
const SHOWN_MAX: usize = 1_000;

/// Show what happened to a service, to the project of this folder, or in the whole cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct events web --follow")]
pub(crate) struct Args {
    /// Only events of these services, or of the release with this id
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Events of the whole cluster, also in the folder of a project
    #[arg(short, long, conflicts_with = "services")]
    all: bool,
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
    let is_cluster =
        args.all || args.services.is_empty() && session.present_project().await?.is_none();
    let source = match is_cluster {
        true => None,
        false => Some(Source::of(&args.services, true, session).await?),
    };
    if args.follow {
        return tokio::select! {
            followed = follow(args, source, session) => followed,
            _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
        };
    }
    let client = session.client()?;
    let events = session.answer(newest(&client, source.as_ref(), args.lines)).await?;
    let text = match &source {
        Some(source) if source.project.is_some() => {
            events.iter().map(|it| line(Some(source), it, args, session) + "\n").collect()
        }
        _ if session.format() == Format::Table => table(&events, &session.bundles().await?),
        _ => columns(&events, source.is_some(), args.utc),
    };
    session.show(&text, &json!(events))?;
    Ok(Exit::Done)
}

async fn newest(
    client: &Client,
    source: Option<&Source>,
    count: u32,
) -> Result<Vec<EventLine>, ClientError> {
    let Some(source) = source else { return client.events(count).await };
    let mut events = Vec::new();
    for release in source.releases.keys() {
        match client.bundle_events(release, count).await {
            // An old release has left the history.
            Err(error) if source.project.is_some() && error.status() == Some(404) => {}
            own => events.extend(own?),
        }
    }
    events.sort_by_key(|it| it.timestamp);
    events.drain(..events.len().saturating_sub(count as usize));
    Ok(events)
}

/// Without the ids that follow it.
fn sentence(event: &EventLine) -> &str {
    event.description.split(" bundle=").next().unwrap_or_default()
}

fn table(events: &[EventLine], bundles: &[Bundle]) -> String {
    let mut table = Table::new(&["AGE", "NODE", "SERVICE", "INSTANCE", "EVENT"]);
    for event in events {
        let id = event.bundle_id.as_deref().unwrap_or_default();
        let known = bundles.iter().find(|it| it.bundle_id == id);
        let service = known.map_or_else(|| format!("{id:.7}"), |it| it.name().to_owned());
        let instance = format!("{:.7}", event.instance.as_deref().unwrap_or_default());
        let age = times::age(&event.timestamp.to_string());
        table.row([&age, &event.host, &service, &instance, sentence(event)]);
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

/// The stream covers the whole cluster.
async fn follow(
    args: &Args,
    mut source: Option<Source>,
    session: &mut Session<'_>,
) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut stream = client.follow_events(None).await;
    // The stream is opened first, so that no event is lost between both.
    let earlier = newest(&client, source.as_ref(), args.lines).await?;
    for event in &earlier {
        session.show_next(&line(source.as_ref(), event, args, session), &json!(event))?;
    }
    let (mut retry, mut last_id) = (Retry::default(), None);
    let mut shown = earlier.into_iter().map(|it| it.id).collect();
    loop {
        match stream {
            Ok(open) => {
                retry = Retry::default();
                read(open, (&mut last_id, &mut shown), &mut source, args, session).await?;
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
    source: &mut Option<Source>,
    args: &Args,
    session: &mut Session<'_>,
) -> Result<(), Error> {
    while let Ok(Some(frame)) = stream.next().await {
        if frame.event.as_deref() == Some("lagged") {
            session.output.warning("some events are missing here: they came too fast");
            *last_id = None;
            continue;
        }
        if let Some(source) = source.as_mut().filter(|it| it.project.is_some())
            && frame.event.as_deref() == Some("bundleInfoAdded")
        {
            match session.client()?.bundles().await {
                // The next stream repeats this event.
                Err(error) if error.is_connection() => break,
                all => source.add_releases(&all?, true),
            };
        }
        *last_id = stream.last_id().map(str::to_owned);
        if let Ok(event) = serde_json::from_str::<EventLine>(&frame.data)
            && source.as_ref().is_none_or(|it| service_of(it, &event).is_some())
            && (event.id.is_empty() || !shown.contains(&event.id))
        {
            session.show_next(&line(source.as_ref(), &event, args, session), &json!(event))?;
            shown.push_front(event.id);
            shown.truncate(SHOWN_MAX);
        }
    }
    Ok(())
}

fn service_of<'s>(source: &'s Source, event: &EventLine) -> Option<&'s String> {
    source.releases.get(event.bundle_id.as_ref()?)
}

fn line(source: Option<&Source>, event: &EventLine, args: &Args, session: &Session<'_>) -> String {
    let (time, host) = (event.timestamp.to_string(), &event.host);
    let time = match session.format() {
        Format::Table => times::clock(&time, args.utc),
        _ => times::full(&time, args.utc),
    };
    let source = source.filter(|it| it.project.is_some());
    let line = match source.and_then(|it| Some((service_of(it, event)?, it.width()))) {
        Some((service, width)) => {
            let instance = event.instance.as_deref().unwrap_or_default();
            format!("{time} {host} {service:width$} {instance:7.7} | {}", sentence(event))
        }
        None if session.format() == Format::Table => {
            format!("{time} {host} {}", event.description.replace(" bundle=", " release="))
        }
        None => format!("{time} {host} {} {}", event.event, event.description),
    };
    plain(line.trim_end())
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
