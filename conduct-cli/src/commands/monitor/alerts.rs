//! `conduct monitor alerts`

use conduct_api::{Alert, Bundle, paths};
use serde_json::json;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

/// List the problems that need a person
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct monitor alerts")]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let alerts: Vec<Alert> = session.answer(client.list(paths::ALERTS)).await?;
    let mut table = Table::new(&["ALERT", "SINCE", "MESSAGE"]);
    for alert in &alerts {
        table.row([&alert.name, &times::age(&alert.since.to_string()), &alert.message]);
    }
    session.show(
        &if alerts.is_empty() { "No alert fires.\n".to_owned() } else { table.text() },
        &json!(alerts),
    )?;
    if let Some(alert) =
        alerts.iter().find(|it| ["CrashLoop", "InstancesMissing"].contains(&it.name.as_str()))
    {
        // An alert is about all releases with its name.
        let all = session.client()?.bundles().await?;
        let releases = all.iter().filter(|it| it.name() == alert.subject);
        let trouble = |it: &&Bundle| (it.has_error, it.scale() as usize > it.started(), it.scale());
        if let Some(bundle) = releases.max_by_key(trouble) {
            let why = format!("why {}", session.reference(bundle).await?);
            session.hint(format_args!("Details: {}", session.command(&why)));
        }
    }
    Ok(Exit::Done)
}

/// Lost logs show nowhere else in `conduct info`.
pub(crate) async fn warn_of_log_targets(session: &mut Session<'_>) -> Result<(), Error> {
    // Servers of others have no such route.
    let alerts: Vec<Alert> = session.client()?.list(paths::ALERTS).await.unwrap_or_default();
    for alert in alerts.iter().filter(|it| it.name.starts_with("Log")) {
        session.output.warning(format_args!(
            "{} Details: {}",
            plain(&alert.message),
            session.command("monitor log-target list")
        ));
    }
    Ok(())
}
