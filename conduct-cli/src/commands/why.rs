//! `conduct why`

use conduct_api::{Bundle, ReleaseService, ServiceProgress, Why};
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
    let present = session.bundle(&args.bundle).await?;
    let coming = coming_release(&present, session).await?;
    let bundle = match &coming {
        Some((_, it)) => session.bundle(&it.bundle).await?,
        None => present,
    };
    let client = session.client()?;
    let mut why = session.answer(client.why(&bundle.bundle_id)).await?;
    why.nodes.sort_by_key(|node| by_address(&node.host));
    let id = session.id(&bundle.bundle_id);
    let scale = bundle.bundle_scale.as_ref().map_or(0, |it| it.scale);
    let scale = coming.as_ref().map_or(scale, |(_, it)| bundle.scale_for(it.replicas));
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
        "domains": why.domains,
        "stays": why.stays,
    });
    let name = session.label(bundle.name());
    let subject = match coming {
        Some((number, _)) => format!("{name} of release {number}"),
        None if session.named_project.is_some() => name,
        None => format!("{name} {id}"),
    };
    session.show(&text(&subject, &bundle, scale, &why), &document)?;
    Ok(Exit::Done)
}

/// What an apply puts in the place of a service now, with the number of that apply. The old instances
/// serve meanwhile, so the question is about the new ones.
async fn coming_release(
    present: &Bundle,
    session: &mut Session<'_>,
) -> Result<Option<(u64, ReleaseService)>, Error> {
    let (Some(name), Some(service)) = (session.named_project.clone(), present.service()) else {
        return Ok(None);
    };
    let Some(last) = session.project(Some(&name)).await?.releases.pop() else { return Ok(None) };
    let is_replacing =
        |it: &ReleaseService| it.name == service && it.progress == Some(ServiceProgress::Replacing);
    Ok(last.services.into_iter().find(is_replacing).map(|it| (last.number, it)))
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
    lines.extend(why.domains.iter().map(|it| plain(it)));
    lines.join("\n") + "\n"
}
