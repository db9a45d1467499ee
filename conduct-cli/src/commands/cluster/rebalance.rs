//! `conduct cluster rebalance`: moves instances from busy nodes to idle ones.

use std::time::Duration;

use conduct_api::Move;
use serde_json::json;
use tokio::time::Instant;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, pluralize, sanitize};

/// Move instances from busy nodes to idle ones, for example after a node rejoins
///
/// Each instance is stopped after its replacement is ready. Jobs, instances with volumes or
/// affinity, and instances of exclusive services are not moved.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster rebalance --dry-run")]
pub(crate) struct Args {
    /// Show which instances would move, without moving them
    #[arg(long)]
    dry_run: bool,
    /// Seconds to wait for each instance to move before canceling the remaining moves
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    wait_timeout: u32,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let moves = session.request(client.rebalance(args.dry_run)).await?;

    let mut table = Table::new(&["SERVICE", "INSTANCE", "FROM", "TO"]);
    moves.iter().for_each(|planned| {
        table.row([
            &planned.service,
            &planned.instance.chars().take(7).collect(),
            &planned.from,
            &planned.to,
        ]);
    });
    let text = if moves.is_empty() {
        "No move would improve the balance.\n".to_owned()
    } else {
        table.text()
    };
    session.show(&text, &json!(moves))?;

    if moves.is_empty() {
        return Ok(Exit::Done);
    }
    if args.dry_run {
        session.hint(format_args!(
            "Nothing was moved. To move them: {}",
            session.command("cluster rebalance")
        ));
        return Ok(Exit::Done);
    }

    let pending =
        wait_for_moves(moves.clone(), Duration::from_secs(args.wait_timeout.into()), session)
            .await?;
    client.cancel_rebalancing().await?;
    let Some(first) = pending.first() else {
        session
            .output
            .note(format_args!("Moved {}.", pluralize(moves.len(), "instance", "instances")));
        return Ok(Exit::Done);
    };

    let why_command = session.command(&format!("why {}", session.id(&first.bundle)));
    let text = format!("{} of {} moves timed out and were canceled", pending.len(), moves.len());
    Err(Failure::unfinished(text)
        .hint(format_args!("See what {} is waiting for: {why_command}", sanitize(&first.service)))
        .into())
}

/// Waits for instances to move to their new nodes, and returns the moves that are still pending.
/// The timeout restarts whenever a move finishes.
async fn wait_for_moves(
    mut pending: Vec<Move>,
    timeout: Duration,
    session: &mut Session<'_>,
) -> Result<Vec<Move>, Error> {
    let client = session.client()?;
    let mut watch = client.watch();
    let mut deadline = Instant::now() + timeout;
    while !pending.is_empty() && Instant::now() < deadline {
        session.output.status(format_args!("{} left", pluralize(pending.len(), "move", "moves")));
        let Some(bundles) = watch.next(deadline).await? else { continue };
        let is_running = |id: &str| {
            bundles
                .iter()
                .flat_map(|bundle| &bundle.bundle_executions)
                .any(|instance| instance.instance == id)
        };
        if pending.extract_if(.., |planned| !is_running(&planned.instance)).count() > 0 {
            deadline = Instant::now() + timeout;
        }
    }
    Ok(pending)
}
