//! `conduct history`

use conduct_api::RolloutState;
use serde_json::json;

use crate::errors::Error;
use crate::rollouts::of_service;
use crate::session::Session;
use crate::{Exit, Table, times};

/// List the last 10 rollouts of a service: who, when, what, and how each ended
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct history shop")]
pub(crate) struct Args {
    /// Name of the bundles
    service: String,
    /// Show times in UTC
    #[arg(long)]
    utc: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let rollouts = of_service(&args.service, session).await?;
    let mut table = Table::new(&["TIME", "BY", "RELEASE", "TAG", "RESULT"]);
    for it in &rollouts {
        let restart = if it.old.as_ref() == Some(&it.new) { "restart " } else { "" };
        let result = match it.state {
            RolloutState::RolledBack => format!("{restart}rolled back: {}", it.message),
            _ => format!("{restart}{}", it.message),
        };
        let time = times::clock(&it.started_at.to_string(), args.utc);
        table.row([
            time,
            it.by.clone(),
            session.id(&it.new),
            it.tag.clone().unwrap_or_default(),
            result,
        ]);
    }
    session.show(&table.text(), &json!(rollouts))?;
    Ok(Exit::Done)
}
