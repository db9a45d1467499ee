//! `conduct cluster watch`

use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use crate::Exit;
use crate::bundles::document;
use crate::commands::info::list;
use crate::errors::Error;
use crate::session::{Format, Session};

const LONG: Duration = Duration::from_secs(3600);

/// Show the list of bundles after each change, until Ctrl-C
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster watch")]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    tokio::select! {
        watched = watch(session) => watched,
        _ = tokio::signal::ctrl_c() => Ok(Exit::Done),
    }
}

async fn watch(session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut watch = client.watch();
    let mut shown = None;
    loop {
        let Some(bundles) = watch.next(Instant::now() + LONG).await? else {
            continue;
        };
        let text = list(session, &bundles);
        let document: Value = bundles.iter().map(document).collect();
        let next = if session.is_for_people() { text.clone().into() } else { document.clone() };
        if shown.replace(next.clone()) == Some(next) {
            continue;
        }
        match session.format() {
            Format::Table => session.output.redraw(&text)?,
            _ => session.show_next(&text, &document)?,
        }
    }
}
