//! `conduct status`

use conduct_api::{Bundle, NodeLoss, NodeVersion, Volume, paths};
use conduct_model::SortedMap;
use serde_json::json;

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain, times};

/// Show current outages, and what would happen if a node were lost
///
/// Unhealthy nodes and services with missing instances come first.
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

    let mut nodes = client.versions().await?;
    nodes.sort_by_key(|node| by_address(&node.host));
    let mut text = describe_outages(&nodes, &client.bundles().await?, &client.volumes().await?);
    text.push_str(&table.text());
    text.extend(quorum_note(&losses, &nodes).map(|note| plain(&note) + "\n"));
    session.show(&text, &json!(losses))?;
    super::cluster::warn_of_quarantine(session).await?;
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

/// A paragraph that lists unhealthy nodes, failovers and services with missing instances. Empty if there are none.
fn describe_outages(nodes: &[NodeVersion], bundles: &[Bundle], volumes: &[Volume]) -> String {
    let mut lines = Vec::new();
    for node in nodes {
        if let Some(problem) = &node.problem {
            lines.push(plain(&format!("Node {}: {problem}", node.host)));
        }
    }

    for volume in volumes.iter().filter(|volume| volume.state == "failing over") {
        lines.push(plain(&format!("Volume {}: failover in progress", volume.id)));
    }

    // During a rollout, a service has instances of two releases.
    let mut services: SortedMap<&str, (usize, usize)> = SortedMap::new();
    for bundle in bundles {
        let scale = bundle.bundle_scale.as_ref().map_or(0, |desired| desired.scale);
        let (ready, desired) = services.entry(bundle.name()).or_default();
        *ready += bundle.bundle_executions.iter().filter(|instance| instance.is_active).count();
        *desired += scale.saturating_sub(bundle.completed) as usize;
    }
    for (name, (ready, desired)) in services {
        if ready < desired {
            lines.push(plain(&format!("Service {name}: {ready} of {desired} ready")));
        }
    }

    if lines.is_empty() { String::new() } else { lines.join("\n") + "\n\n" }
}

fn quorum_note(losses: &[NodeLoss], nodes: &[NodeVersion]) -> Option<String> {
    const WITHOUT: &str =
        "Without a quorum the cluster accepts no changes and replaces no instances.";
    let needed: Vec<&NodeLoss> = losses.iter().filter(|it| !it.keeps_quorum).collect();
    let absent: Vec<&str> = nodes
        .iter()
        .filter(|node| node.is_core)
        .filter(|node| {
            matches!(node.problem.as_deref(), Some("down" | "unreachable" | "restarting"))
        })
        .map(|node| node.host.as_str())
        .collect();
    Some(match (losses.len(), needed.as_slice()) {
        (_, []) => return None,
        _ if !absent.is_empty() => {
            format!("{WITHOUT} Bring back or replace {}.", absent.join(", "))
        }
        (1, _) => "No other node answers. A cluster of three survives the loss of any one.".into(),
        (2, [only]) => {
            format!("Only {} keeps the quorum alone. {WITHOUT} Add a third node.", only.host)
        }
        _ => format!("{WITHOUT} It needs three core nodes that answer, or a majority of more."),
    })
}
