//! `conduct apply`

use std::time::Duration;

use conduct_api::Bundle;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::compose::{Applier, Plan, PlanOptions};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table, plain};

/// The default of `conduct.ingress.port`.
const INGRESS_PORT: u16 = 9000;
/// The node of a new volume reports its snapshots within a second or two.
const REPORT_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Run the application of a Compose file, or bring it up to date
///
/// Services start in the order of depends_on. A changed service is replaced, and rolled back if its new
/// instances fail. Unchanged services keep running. Each service is a bundle named PROJECT-SERVICE.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct apply compose.yaml")]
pub(crate) struct Args {
    /// Only check the files; needs no cluster and no images
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    applier: Applier,
    #[command(flatten)]
    plan: PlanOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let project = args.plan.files.read(&args.plan.profile, session).await?;
    if args.check {
        let names: Vec<&str> = project.stages.iter().flatten().map(|it| it.name.as_str()).collect();
        let text = format!("{} is valid: {}\n", project.name, names.join(", "));
        session.show(&text, &json!({"project": project.name, "services": names}))?;
        return Ok(Exit::Done);
    }
    let plan = Plan::new(&project, &args.plan, session).await?;
    args.applier.apply(&plan, session).await?;
    for name in plan.volume_names() {
        say_possible_loss(&format!("{}/{name}", project.name), session).await?;
    }

    let (client, bundles) = (session.client()?, session.bundles().await?);
    let ingress = ingress(session).await?;
    let mut table = Table::new(&["SERVICE", "BUNDLE", "READY", "ADDRESSES"]);
    let mut documents = Vec::new();
    for step in plan.steps() {
        let bundle = bundles.iter().find(|it| it.bundle_id == step.id).cloned().unwrap_or_default();
        let (name, replicas) = (&step.service.name, bundle.scale_for(step.service.replicas));
        let addresses = addresses(&bundle, &ingress);
        if !addresses.is_empty() {
            for clash in client.why(&step.id).await?.clashes {
                session.output.warning(format_args!("{name}: {}", plain(&clash)));
            }
        }
        let ready = match bundle.completed {
            1.. if bundle.started() == 0 => "completed".to_owned(),
            _ => format!("{} of {replicas}", bundle.started()),
        };
        table.row([name, bundle.name(), &ready, &addresses.join(" ")]);
        documents.push(json!({
            "id": step.id,
            "service": name,
            "action": step.action(),
            "scale": replicas,
            "ready": bundle.started(),
            "completed": bundle.completed,
            "addresses": addresses,
        }));
    }
    let text = if session.output.quiet { String::new() } else { table.text() };
    session.show(&text, &json!(documents))?;
    Ok(Exit::Done)
}

/// Says how much a volume could lose, and which copies of it no instance uses.
async fn say_possible_loss(id: &str, session: &mut Session<'_>) -> Result<(), Error> {
    let (client, begin) = (session.client()?, Instant::now());
    let mut volume = client.volume(id).await?;
    while volume.possible_loss.is_none() && begin.elapsed() < REPORT_TIME_MAX {
        sleep(POLL_INTERVAL).await;
        volume = client.volume(id).await?;
    }
    let loss = volume.possible_loss.as_deref().unwrap_or("its node has not reported its snapshots");
    let text = plain(&format!("volume {id}: {loss}"));
    match volume.is_unprotected || volume.possible_loss.is_none() {
        true => session.output.warning(text),
        false => session.output.note(text),
    }
    for copy in &volume.other_copies {
        let text = format!("volume {id}: the unused copy {} stays on {}", copy.epoch, copy.host);
        session.output.note(plain(&text));
    }
    Ok(())
}

/// The URL of an ingress. Nodes do not report theirs, so outside of a sandbox this assumes the defaults.
async fn ingress(session: &mut Session<'_>) -> Result<String, Error> {
    let cluster = session.cluster()?;
    if let Some(known) = cluster.ingress {
        return Ok(known);
    }
    let agents = cluster.client.agents().await?;
    let best = agents.iter().min_by_key(|it| {
        (it.observed_by.is_empty(), !it.roles.iter().any(|role| role == "proxy"), it.host())
    });
    Ok(format!("http://{}:{INGRESS_PORT}", best.map_or("localhost", |it| it.host())))
}

fn addresses(bundle: &Bundle, ingress: &str) -> Vec<String> {
    let (scheme, authority) = ingress.split_once("://").unwrap_or(("http", ingress));
    let (host, http_port) = authority.rsplit_once(':').unwrap_or((authority, "80"));
    let mut all = Vec::new();
    for acl in bundle.bundle_config.endpoints.values().flat_map(|it| it.acls.iter().flatten()) {
        all.extend(acl.tcp.iter().flat_map(|it| &it.requests).map(|port| format!("{host}:{port}")));
        for rule in acl.http.iter().flat_map(|it| &it.requests) {
            let (host, path) = (
                rule.host.as_deref().unwrap_or(host),
                rule.path_beg.as_ref().or(rule.path.as_ref()),
            );
            all.extend(path.map(|path| format!("{scheme}://{host}:{http_port}{path}")));
        }
    }
    all
}
