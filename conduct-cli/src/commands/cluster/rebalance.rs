//! `conduct cluster rebalance`

use std::time::Duration;

use conduct_api::Move;
use serde_json::json;
use tokio::time::Instant;

use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, Table, count, plain};

/// Move instances from busy nodes to idle ones, such as after a node has come back
///
/// Each instance ends after its successor is ready. Jobs stay where they are, and so do instances with
/// volumes, with affinity, or of exclusive bundles.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct cluster rebalance --dry-run")]
pub(crate) struct Args {
    /// Only show the moves
    #[arg(long)]
    dry_run: bool,
    /// Seconds to wait for each move. After that, the remaining moves are cancelled
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    wait_timeout: u32,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let moves = session.answer(client.rebalance(args.dry_run)).await?;
    let mut table = Table::new(&["SERVICE", "INSTANCE", "FROM", "TO"]);
    moves.iter().for_each(|it| {
        table.row([&it.bundle_name, &it.instance.chars().take(7).collect(), &it.from, &it.to]);
    });
    let text = if moves.is_empty() {
        "No move would make the load more even.\n".to_owned()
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
    let left = wait(moves.clone(), Duration::from_secs(args.wait_timeout.into()), session).await?;
    client.cancel_rebalancing().await?;
    let Some(first) = left.first() else {
        session.output.note(format_args!("Moved {}.", count(moves.len(), "instance", "instances")));
        return Ok(Exit::Done);
    };
    let why = session.command(&format!("why {}", session.id(&first.bundle)));
    let text =
        format!("{} of {} moves did not end in time, and are cancelled", left.len(), moves.len());
    Err(Failure::unfinished(text)
        .hint(format_args!("See what {} waits for: {why}", plain(&first.bundle_name)))
        .into())
}

/// Returns the moves that have not ended.
async fn wait(
    mut left: Vec<Move>,
    limit: Duration,
    session: &mut Session<'_>,
) -> Result<Vec<Move>, Error> {
    let client = session.client()?;
    let (mut watch, mut deadline) = (client.watch(), Instant::now() + limit);
    while !left.is_empty() && Instant::now() < deadline {
        session.output.status(format_args!("{} left", count(left.len(), "move", "moves")));
        let Some(bundles) = watch.next(deadline).await? else { continue };
        let runs = |id: &str| {
            bundles.iter().flat_map(|it| &it.bundle_executions).any(|it| it.instance == id)
        };
        if left.extract_if(.., |it| !runs(&it.instance)).count() > 0 {
            deadline = Instant::now() + limit;
        }
    }
    Ok(left)
}
