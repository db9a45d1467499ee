//! `conduct status`

use conduct_api::{NodeLoss, paths};
use serde_json::json;

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

/// Show what would happen if a node were lost
///
/// For each node that answers: whether the others keep the quorum, which services stop, and which data
/// is lost. An interrupted service starts on another node by itself. A stopped one needs a person.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct status")]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut losses: Vec<NodeLoss> = session.answer(client.list(paths::NODE_LOSSES)).await?;
    losses.sort_by_key(|it| by_address(&it.host));
    let mut table = Table::new(&["IF YOU LOSE", "QUORUM", "SERVICES AND DATA"]);
    for loss in &losses {
        let quorum = if loss.keeps_quorum { "kept" } else { "lost" };
        for (at, effect) in effects(loss).iter().enumerate() {
            table.row(if at == 0 { [&*loss.host, quorum, effect] } else { ["", "", effect] });
        }
    }
    let mut text = table.text();
    text.extend(quorum_note(&losses).map(|it| plain(&it) + "\n"));
    session.show(&text, &json!(losses))?;
    if losses
        .iter()
        .flat_map(|it| &it.volumes)
        .any(|it| it.snapshot_at.is_none() && it.kept_on.is_none())
    {
        let show = session.command("volume show VOLUME");
        session.hint(format_args!("Why a volume has no snapshot on another node: {show}"));
    }
    Ok(Exit::Done)
}

fn effects(loss: &NodeLoss) -> Vec<String> {
    let stopped = loss.stopped.iter().map(|it| format!("{it} stops"));
    let interrupted = loss
        .interrupted
        .iter()
        .map(|it| format!("{it} is interrupted, and starts on another node"));
    let volumes = loss.volumes.iter().map(|it| {
        let mirror =
            it.mirror.as_ref().map(|it| format!(" (its mirror: {it})")).unwrap_or_default();
        match (&it.kept_on, it.snapshot_at) {
            (Some(host), _) => format!("{} goes on with its copy on {host}", it.id),
            (None, Some(at)) => {
                let age = times::age(&at.to_string());
                format!("{} loses the writes since its snapshot, {age} ago{mirror}", it.id)
            }
            (None, None) => format!("{} loses all its data{mirror}", it.id),
        }
    });
    let all: Vec<String> = stopped.chain(interrupted).chain(volumes).collect();
    if all.is_empty() { vec!["no service stops, no data is lost".to_owned()] } else { all }
}

fn quorum_note(losses: &[NodeLoss]) -> Option<String> {
    const WITHOUT: &str =
        "Without a quorum the cluster accepts no changes and replaces no instances.";
    let needed: Vec<&NodeLoss> = losses.iter().filter(|it| !it.keeps_quorum).collect();
    Some(match (losses.len(), needed.as_slice()) {
        (_, []) => return None,
        (1, _) => "No other node answers. A cluster of three survives the loss of any one.".into(),
        (2, [only]) => {
            format!("Only {} keeps the quorum alone. {WITHOUT} Add a third node.", only.host)
        }
        _ => format!("{WITHOUT} It needs three core nodes that answer, or a majority of more."),
    })
}
