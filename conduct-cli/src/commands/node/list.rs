//! `conduct node list`

use serde_json::json;

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Table};

/// List the nodes with their state and their number of instances
///
/// A core node keeps the state of the cluster, and an agent runs instances. Most nodes do both.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node list")]
pub(crate) struct Args {}

pub(crate) async fn run(_: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    // Only this list has the agents that are down.
    let mut nodes = session.answer(client.versions()).await?;
    nodes.sort_by_key(|it| by_address(&it.host));
    let (agents, bundles) = (client.agents().await?, client.bundles().await?);
    let mut table = Table::new(&["NODE", "STATE", "KIND", ">INSTANCES", "VERSION"]);
    let mut documents = Vec::new();
    for node in &nodes {
        let agent = agents.iter().find(|it| it.key == node.id);
        let state = match node.problem.as_deref() {
            Some(problem) => problem,
            None if agent.is_some_and(|it| it.draining) => "draining",
            None => "alive",
        };
        let kind = match (node.is_core, agent) {
            (true, Some(_)) => "core+agent",
            (true, None) => "core",
            (false, _) => "agent",
        };
        let instances = bundles.iter().flat_map(|it| &it.bundle_executions);
        let instances = instances.filter(|it| it.node == node.id).count();
        let version = &node.running.version;
        table.row([node.host.as_str(), state, kind, &instances.to_string(), version]);
        documents.push(json!({
            "id": node.id,
            "host": node.host,
            "state": state,
            "kind": kind,
            "instances": instances,
            "version": version,
        }));
    }
    session.show(&table.text(), &json!(documents))?;
    Ok(Exit::Done)
}
