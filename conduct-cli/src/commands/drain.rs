//! `conduct drain`

use std::time::Duration;

use conduct_api::{Agent, Bundle, Execution};
use conduct_hocon::nearest_name;
use serde_json::json;
use tokio::time::Instant;

use crate::errors::Error;
use crate::session::{Session, WaitOptions};
use crate::{Exit, Failure, count, plain, seconds};

const REDRAW: Duration = Duration::from_secs(1);

/// As many characters of a key name a node.
const KEY_CHARS_MIN: usize = 7;

/// Move the instances of a node to other nodes, and give it no new ones
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct drain 10.0.0.3")]
pub(crate) struct Args {
    /// Address, key or uid of the node
    #[arg(allow_negative_numbers = true)]
    node: String,
    #[command(flatten)]
    wait: WaitOptions,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let node = find_node(session, &args.node).await?;
    let client = session.client()?;
    session.answer(client.drain(node_id(&node), true)).await?;
    let (host, begin) = (plain(node.host()), Instant::now());
    let left = match args.wait.no_wait {
        true => None,
        false => Some(wait_until_empty(session, &node, args.wait.limit()).await?),
    };
    let took = begin.elapsed();
    let text = match left {
        None => format!("{host} is being drained.\n"),
        Some(0) => format!("{host} is drained. It gets no new instances.\n"),
        Some(_) => String::new(),
    };
    let document = json!({
        "id": node.key,
        "host": node.host(),
        "isReached": left.map(|left| left == 0),
        "left": left,
        "tookMs": left.map(|_| took.as_millis() as u64),
    });
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    if let Some(left @ 1..) = left {
        let (left, took) = (count(left, "instance", "instances"), seconds(took));
        let message = format!("{left} left on {host} after {took}. It gets no new ones.");
        return Err(Failure::unfinished(message)
            .hint("They stay until another node has room. Details: conduct why BUNDLE")
            .into());
    }
    let undrain = session.command(&format!("undrain {host}"));
    session.hint(format_args!("Undo it with: {undrain}"));
    Ok(Exit::Done)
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
            Err(failure.hint(format_args!("All nodes: {}", session.command("agents"))).into())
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

/// Returns how many instances are left on the node: none, unless the time is up.
async fn wait_until_empty(
    session: &mut Session<'_>,
    node: &Agent,
    limit: Duration,
) -> Result<usize, Error> {
    let client = session.client()?;
    let mut watch = client.watch();
    let (begin, host) = (Instant::now(), node.host());
    let is_here = |it: &&Execution| match it.node.as_str() {
        "" => it.host == host,
        key => key == node.key,
    };
    let mut left = None;
    loop {
        if let Some(bundles) = watch.next((Instant::now() + REDRAW).min(begin + limit)).await? {
            let here = |bundle: &Bundle| bundle.bundle_executions.iter().filter(is_here).count();
            let now = bundles.iter().map(here).sum();
            if now == 0 {
                return Ok(0);
            }
            if left.replace(now) != Some(now) {
                session.output.note(format_args!(
                    "  {} left on {}",
                    count(now, "instance", "instances"),
                    plain(host)
                ));
            }
        } else if begin.elapsed() >= limit {
            return left
                .ok_or_else(|| Failure::new(Exit::Timeout, "no node lists its instances").into());
        }
        let rest = limit.saturating_sub(begin.elapsed()).as_secs();
        session.output.status(format_args!("waiting for other nodes to take them ({rest} s left)"));
    }
}
