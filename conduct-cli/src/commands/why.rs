//! `conduct why`

use conduct_api::{Bundle, Why};
use serde_json::json;

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, plain};

/// Explain why instances of a service are missing, or why requests do not reach it
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct why web")]
pub(crate) struct Args {
    /// Service to explain
    #[arg(value_name = "SERVICE")]
    bundle: String,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let bundle = session.bundle(&args.bundle).await?;
    let client = session.client()?;
    let mut why = session.answer(client.why(&bundle.bundle_id)).await?;
    why.nodes.sort_by_key(|node| by_address(&node.host));
    let id = session.id(&bundle.bundle_id);
    let scale = bundle.bundle_scale.as_ref().map_or(0, |it| it.scale);
    let nodes = why.nodes.iter();
    let nodes = nodes.map(|it| json!({"node": it.node, "host": it.host, "reason": it.reason}));
    let document = json!({
        "id": why.bundle_id,
        "name": bundle.name(),
        "scale": scale,
        "ready": bundle.started(),
        "missing": why.missing,
        "overall": why.overall,
        "waits": why.waits,
        "failingChecks": why.failing_checks,
        "archive": why.archive,
        "nodes": nodes.collect::<Vec<_>>(),
        "clashes": why.clashes,
        "stays": why.stays,
    });
    let name = session.label(bundle.name());
    let subject = if session.named_project.is_some() { name } else { format!("{name} {id}") };
    session.show(&text(&subject, &bundle, scale, &why), &document)?;
    Ok(Exit::Done)
}

fn text(subject: &str, bundle: &Bundle, scale: u32, why: &Why) -> String {
    let mut lines = vec![match scale {
        0 => format!("{subject}  not running: nobody has asked for instances"),
        _ => format!("{subject}  {} of {scale} ready", bundle.started()),
    }];
    // Several instances often wait for the same.
    let mut waits: Vec<String> = why.waits.iter().chain(&why.archive).map(|it| plain(it)).collect();
    waits.dedup();
    lines.extend(waits);
    lines.extend(why.failing_checks.iter().map(|it| plain(it)));
    lines.extend(why.stays.iter().map(|it| {
        format!("An instance stays on {}, which is drained: {}", plain(&it.host), plain(&it.reason))
    }));
    let width = why.nodes.iter().map(|it| it.host.chars().count()).max().unwrap_or(0);
    for node in &why.nodes {
        lines.push(format!("  {:width$}  {}", plain(&node.host), plain(&node.reason)));
    }
    lines.extend(
        why.clashes.iter().map(|clash| format!("The ingress does not reach it: {}", plain(clash))),
    );
    lines.join("\n") + "\n"
}
