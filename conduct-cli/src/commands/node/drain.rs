//! `conduct node drain`

use std::time::Duration;

use conduct_api::{Agent, Bundle, Execution, Volume, VolumeAction, VolumeChange};
use conduct_hocon::nearest_name;
use serde_json::json;
use tokio::time::Instant;

use crate::commands::run::obstacles;
use crate::commands::volume::carry_out;
use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, count, plain, seconds};

const REDRAW: Duration = Duration::from_secs(1);

/// As many characters of a key name a node.
const KEY_CHARS_MIN: usize = 7;

/// Move the instances of a node to other nodes, and give it no new ones
///
/// An instance stops when its replacement is ready. Instances that can run nowhere else stay, and the
/// command ends with 4.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node drain 10.0.0.3")]
pub(crate) struct Args {
    /// Address, key or uid of the node
    #[arg(allow_negative_numbers = true)]
    node: String,
    /// Also move the volumes of the node, one after the other
    #[arg(long, conflicts_with_all = ["force", "no_wait"])]
    move_volumes: bool,
    /// Also stop the instances that can run nowhere else. Their volumes stay on the node
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let node = find_node(session, &args.node).await?;
    let client = session.client()?;
    session.answer(client.drain(node_id(&node), args.force)).await?;
    let (host, begin) = (plain(node.host()), Instant::now());
    let unmoved = match args.move_volumes {
        true => move_volumes(session, &node).await?,
        false => Vec::new(),
    };
    let left = match args.wait.no_wait {
        true => None,
        false => Some(wait_until_empty(session, &node, args.wait.limit()).await?),
    };
    let took = begin.elapsed();
    let is_reached = left.as_ref().map(|left| left.instances == 0 && unmoved.is_empty());
    let text = match is_reached {
        None => format!("{host} is being drained.\n"),
        Some(true) => format!("{host} is drained. It gets no new instances.\n"),
        Some(false) => String::new(),
    };
    let document = json!({
        "id": node.key,
        "host": node.host(),
        "isReached": is_reached,
        "left": left.as_ref().map(|left| left.instances),
        "tookMs": left.as_ref().map(|_| took.as_millis() as u64),
    });
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    if let Some(left) = left.filter(|_| is_reached == Some(false)) {
        let (instances, took) = (count(left.instances, "instance", "instances"), seconds(took));
        let message = format!("{instances} left on {host} after {took}. It gets no new ones.");
        let has_volumes = left.reasons.iter().any(|reason| reason.contains("its volume"));
        let reasons = left.reasons.into_iter().chain(unmoved);
        let mut failure = reasons.fold(Failure::unfinished(message), Failure::detail);
        let drain = session.command(&format!("node drain {host}"));
        if has_volumes && !args.move_volumes {
            failure = failure.hint(format_args!("Move the volumes too: {drain} --move-volumes"));
        }
        return Err(match args.force {
            true => failure.hint("Details: conduct why BUNDLE"),
            false => failure.hint(format_args!("Stop them anyway: {drain} --force")),
        }
        .into());
    }
    let undrain = session.command(&format!("node undrain {host}"));
    session.hint(format_args!("Undo it with: {undrain}"));
    Ok(Exit::Done)
}

/// Returns why volumes are still on the node.
async fn move_volumes(session: &mut Session<'_>, node: &Agent) -> Result<Vec<String>, Error> {
    let client = session.client()?;
    let mut failures = Vec::new();
    for Volume { id, .. } in client.volumes().await? {
        // It may have moved together with another one.
        // One with a mirror switches by itself.
        let volume = client.volume(&id).await?;
        if volume.mirror.is_some() || volume.copy.is_none_or(|it| it.node != node.key) {
            continue;
        }
        match carry_out(session, &id, &VolumeChange::new(VolumeAction::Move)).await {
            Ok(done) => session.output.note(format_args!("  {}", done.said("Moved", "to").text)),
            Err(error) => failures.push(session.explain(error).message),
        }
    }
    Ok(failures)
}

/// The one node that a person names.
pub(crate) async fn find_node(session: &mut Session<'_>, reference: &str) -> Result<Agent, Error> {
    let agents = session.client()?.agents().await?;
    let host = reference.split_once(':').map_or(reference, |(host, _)| host);
    let matches = |it: &&Agent| {
        let uid = it.address.rsplit_once('#').map(|(_, uid)| uid);
        (reference.len() >= KEY_CHARS_MIN && it.key.starts_with(reference))
            || it.address == reference
            || it.host() == reference
            || it.host() == host
            || uid == Some(reference)
    };
    let found: Vec<&Agent> = agents.iter().filter(matches).collect();
    let reference = plain(reference);
    match found.as_slice() {
        [one] => Ok((*one).clone()),
        [] => {
            let failure = Failure::new(Exit::NotFound, format_args!("no node matches {reference}"));
            let failure = match nearest_name(&reference, agents.iter().map(Agent::host)) {
                Some(near) => failure.hint(format_args!("Did you mean {}?", plain(near))),
                None => failure,
            };
            Err(failure.hint(format_args!("All nodes: {}", session.command("node list"))).into())
        }
        several => {
            let message = format!("{reference} matches {} nodes; give a key", several.len());
            let failure = Failure::new(Exit::NotFound, message);
            Err(several
                .iter()
                .fold(failure, |failure, it| failure.detail(plain(node_id(it))))
                .into())
        }
    }
}

pub(crate) fn node_id(node: &Agent) -> &str {
    match node.key.as_str() {
        "" => &node.address,
        key => key,
    }
}

/// What still runs on a drained node.
struct Left {
    instances: usize,
    /// Why bundles stay.
    reasons: Vec<String>,
}

/// Waits until no instance is left, all that are left stay, or the time is up.
async fn wait_until_empty(
    session: &mut Session<'_>,
    node: &Agent,
    limit: Duration,
) -> Result<Left, Error> {
    let client = session.client()?;
    let mut watch = client.watch();
    let (begin, host) = (Instant::now(), node.host());
    let is_here = |it: &&Execution| match it.node.as_str() {
        "" => it.host == host,
        key => key == node.key,
    };
    let count_here = |bundle: &Bundle| bundle.bundle_executions.iter().filter(is_here).count();
    let (mut known, mut shown) = (None, None);
    loop {
        let next = watch.next((Instant::now() + REDRAW).min(begin + limit)).await?;
        // A reason counts once the cluster is calm: a node may have room in a moment.
        let is_calm = next.is_none();
        known = next.or(known);
        let is_late = begin.elapsed() >= limit;
        let Some(bundles) = &known else {
            match is_late {
                true => {
                    return Err(Failure::new(Exit::Timeout, "no node lists its instances").into());
                }
                false => continue,
            }
        };
        let mut left =
            Left { instances: bundles.iter().map(count_here).sum(), reasons: Vec::new() };
        let mut is_final = is_calm;
        for bundle in bundles.iter().filter(|it| count_here(it) > 0 && (is_calm || is_late)) {
            let why = client.why(&bundle.bundle_id).await?;
            let Some(stay) = why.stays.iter().find(|it| it.node == node.key) else {
                is_final = false;
                continue;
            };
            let (name, id) = (bundle.name(), session.id(&bundle.bundle_id));
            left.reasons.push(plain(&format!("{name} {id} stays: {}", stay.reason)));
            left.reasons.extend(obstacles(&why).iter().map(|line| format!("  {line}")));
        }
        if left.instances == 0 || is_final || is_late {
            return Ok(left);
        }
        if shown.replace(left.instances) != Some(left.instances) {
            let instances = count(left.instances, "instance", "instances");
            session.output.note(format_args!("  {instances} left on {}", plain(host)));
        }
        let rest = limit.saturating_sub(begin.elapsed()).as_secs();
        session.output.status(format_args!("waiting for other nodes to take them ({rest} s left)"));
    }
}
