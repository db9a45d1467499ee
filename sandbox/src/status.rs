//! The read-only commands `sandbox status`, `ps`, `env` and `version`.

use conduct_api::Bundle;
use conduct_client::ClientError;
use conduct_client::terminal::{Failure, Table};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::daemon;
use crate::record::{CONTROL_PORT, LOCATOR_PORT, Node, Record};
use crate::session::{Format, Outcome, Session};
use crate::store::SandboxDir;

/// Show the state and connectivity of each node
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox status")]
pub(crate) struct StatusArgs {}

/// List the daemon processes
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox ps")]
pub(crate) struct PsArgs {
    /// Show only core nodes
    #[arg(long)]
    core: bool,
    /// Show only nodes that run instances
    #[arg(long)]
    agent: bool,
    /// Show the processes of all sandboxes
    #[arg(long, conflicts_with = "name")]
    all: bool,
}

/// Print the environment variables that point clients at a sandbox
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: eval \"$(sandbox env --name other)\"")]
pub(crate) struct EnvArgs {}

/// Print the sandbox version
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox version")]
pub(crate) struct VersionArgs {}

/// The status that a node reports through its control API.
#[derive(Debug, Clone, Default)]
struct NodeStatus {
    /// The total number of members, and the number that this node can reach.
    members: Option<(usize, usize)>,
    /// The reason why the node is not ready to accept changes, if any.
    problem: Option<String>,
    bundles: Vec<Bundle>,
}

pub(crate) async fn status(_: &StatusArgs, session: &mut Session<'_>) -> Result<Outcome, Failure> {
    let (dir, record) = session.selector.running()?;
    // Query all nodes concurrently, because an unresponsive node blocks until the timeout.
    let mut queries = JoinSet::new();
    for (index, node) in record.nodes.iter().cloned().enumerate() {
        queries.spawn(async move { (index, query_status(&node).await) });
    }
    let mut statuses = queries.join_all().await;
    statuses.sort_by_key(|(index, _)| *index);
    let statuses: Vec<NodeStatus> = statuses.into_iter().map(|(_, status)| status).collect();

    // Prefer a node with quorum, which has the most accurate view of the instances.
    let best = statuses.iter().find(|status| status.problem.is_none()).or(statuses.first());
    let executions =
        best.iter().flat_map(|status| &status.bundles).flat_map(|bundle| &bundle.bundle_executions);
    let instances = |node: &Node| {
        let host = node.address.to_string();
        executions.clone().filter(|execution| execution.host == host).count()
    };

    let mut table = Table::new(&[
        ">NODE",
        "ADDRESS",
        "TYPE",
        "PROCESS",
        "REACHES",
        "ACCEPTS CHANGES",
        ">INSTANCES",
    ]);
    let mut nodes = Vec::new();
    for (node, status) in record.nodes.iter().zip(&statuses) {
        let reaches =
            status.members.map_or("-".to_owned(), |(all, reached)| format!("{reached} of {all}"));
        let accepts =
            status.problem.as_ref().map_or("yes".to_owned(), |reason| format!("no: {reason}"));
        table.row([
            node.number.to_string(),
            node.address.to_string(),
            node.node_type.to_string(),
            node.state().to_owned(),
            reaches,
            accepts,
            instances(node).to_string(),
        ]);

        let mut document = node_document(&dir, &record, node);
        document["members"] = json!(status.members.map(|(all, _)| all));
        document["reachable"] = json!(status.members.map(|(_, reached)| reached));
        document["ready"] = json!(status.problem.is_none());
        document["reason"] = json!(status.problem);
        document["instances"] = json!(instances(node));
        nodes.push(document);
    }

    let mut document = sandbox_document(&dir, &record);
    document["nodes"] = nodes.into();
    session.show(&table.text(), &document)?;
    if session.format == Format::Table {
        session.output.note(record.describe_partitions());
        if let Some(ingress) = record.ingress() {
            session.output.note(format_args!("The ingress is listening on {ingress}"));
        }
        session.output.note(format_args!("Logs and state are in {}", dir.path().display()));
    }
    Ok(Outcome::Done)
}

async fn query_status(node: &Node) -> NodeStatus {
    if !node.is_running() {
        return NodeStatus { problem: Some(node.state().to_owned()), ..NodeStatus::default() };
    }

    let reason = |error: &ClientError| match error {
        ClientError::Status { code, .. } if !code.is_empty() => code.clone(),
        ClientError::Unreachable { .. } => "not responding".to_owned(),
        error => error.to_string(),
    };
    let client = daemon::client(node);
    let members = match client.members().await {
        Ok(members) => members,
        Err(error) => {
            return NodeStatus { problem: Some(reason(&error)), ..NodeStatus::default() };
        }
    };

    let all = members.members.len();
    NodeStatus {
        members: Some((all, all.saturating_sub(members.unreachable.len()))),
        problem: client.ready().await.err().map(|error| reason(&error)),
        bundles: client.bundles().await.unwrap_or_default(),
    }
}

pub(crate) async fn ps(args: &PsArgs, session: &mut Session<'_>) -> Result<Outcome, Failure> {
    let sandboxes = if args.all {
        session.selector.all()?
    } else {
        session.selector.record()?.into_iter().collect()
    };

    // The first columns match the output of ConductR's sandbox.
    let mut table = Table::new(&["PID", ">TYPE", ">IP", ">NODE", "STATE", "SANDBOX"]);
    let mut pids = String::new();
    let mut documents = Vec::new();
    for (dir, record) in &sandboxes {
        for node in &record.nodes {
            let is_selected = args.core == args.agent
                || (args.core && node.node_type.is_core())
                || (args.agent && node.node_type.is_agent());
            let Some(process) =
                node.process.as_ref().filter(|process| is_selected && process.is_alive())
            else {
                continue;
            };
            pids += &format!("{}\n", process.pid);
            documents.push(node_document(dir, record, node));
            table.row([
                process.pid.to_string(),
                node.node_type.to_string(),
                node.address.to_string(),
                node.number.to_string(),
                node.state().to_owned(),
                record.name.clone(),
            ]);
        }
    }

    let text = if session.output.quiet { pids } else { table.text() };
    session.show(&text, &documents)?;
    Ok(Outcome::Done)
}

pub(crate) async fn env(_: &EnvArgs, session: &mut Session<'_>) -> Result<Outcome, Failure> {
    let (_, record) = session.selector.running()?;
    let variables = client_variables(&record);
    let lines: String =
        variables.iter().map(|(name, value)| format!("export {name}={value}\n")).collect();
    let document: serde_json::Map<String, Value> =
        variables.into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect();
    session.show(&lines, &document)?;
    Ok(Outcome::Done)
}

/// Returns the environment variables that point clients at the sandbox. No value needs shell
/// quoting.
pub(crate) fn client_variables(record: &Record) -> Vec<(&'static str, String)> {
    let first = record.nodes.first().map(|node| node.address.to_string());
    let ingress = record.ingress_port.map(|port| port.to_string());
    let all = [
        ("CONDUCTR_HOST", Some(record.hosts().join(","))),
        ("CONDUCTR_IP", first),
        ("BUNDLE_HTTP_PORT", ingress),
        ("SANDBOX_NAME", Some(record.name.clone())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

pub(crate) async fn version(
    _: &VersionArgs,
    session: &mut Session<'_>,
) -> Result<Outcome, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    session.show(&format!("{version}\n"), &json!({ "version": version }))?;
    Ok(Outcome::Done)
}

/// Builds the JSON description of a sandbox for `--output json`.
pub(crate) fn sandbox_document(dir: &SandboxDir, record: &Record) -> Value {
    let nodes = record.nodes.iter().map(|node| node_document(dir, record, node));
    json!({
        "name": record.name,
        "directory": dir.path(),
        "hosts": record.hosts(),
        "ingress": record.ingress(),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

fn node_document(dir: &SandboxDir, record: &Record, node: &Node) -> Value {
    let process = node.process.as_ref().filter(|process| process.is_alive());
    json!({
        "node": node.number,
        "ip": node.address,
        "type": node.node_type.to_string(),
        "state": node.state(),
        "pid": process.map(|process| process.pid),
        "roles": node.roles,
        "control": format!("http://{}", node.host_port(CONTROL_PORT)),
        "serviceLocator": format!("http://{}", node.host_port(LOCATOR_PORT)),
        "partitionedFrom": node.partitioned_from,
        "log": dir.log_file(node.number),
        "networkNamespace": record.has_networks.then_some(&node.namespace),
    })
}
