//! `sandbox status`, `ps`, `env` and `version`: commands that only look.

use conduct_api::Bundle;
use conduct_client::ClientError;
use conduct_client::terminal::{Failure, Table};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::place::Folder;
use crate::record::{CONTROL_PORT, LOCATOR_PORT, Node, Record};
use crate::session::{Ended, Format, Session};
use crate::{daemon, network};

/// Show every node, and how many others it reaches
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox status")]
pub(crate) struct StatusArgs {}

/// List the processes of the nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox ps")]
pub(crate) struct PsArgs {
    /// Only nodes that keep state
    #[arg(long)]
    core: bool,
    /// Only nodes that run instances
    #[arg(long)]
    agent: bool,
    /// Processes of all sandboxes
    #[arg(long, conflicts_with = "name")]
    all: bool,
}

/// Print the variables by which programs find a sandbox
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: eval \"$(sandbox env --name other)\"")]
pub(crate) struct EnvArgs {}

/// Print the version of this program
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox version")]
pub(crate) struct VersionArgs {}

/// What a node answers.
#[derive(Debug, Clone, Default)]
struct Answer {
    /// Of all members, and those that it reaches.
    members: Option<(usize, usize)>,
    /// Why it accepts no changes.
    problem: Option<String>,
    bundles: Vec<Bundle>,
}

pub(crate) async fn status(_: &StatusArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let (folder, record) = session.place.running()?;
    // All at once: a frozen node does not answer for a while.
    let mut asked = JoinSet::new();
    for (at, node) in record.nodes.iter().cloned().enumerate() {
        asked.spawn(async move { (at, ask(&node).await) });
    }
    let mut answers = asked.join_all().await;
    answers.sort_by_key(|(at, _)| *at);
    let answers: Vec<Answer> = answers.into_iter().map(|(_, answer)| answer).collect();
    // A node with a quorum knows best what runs where.
    let best = answers.iter().find(|answer| answer.problem.is_none()).or(answers.first());
    let executions =
        best.iter().flat_map(|answer| &answer.bundles).flat_map(|it| &it.bundle_executions);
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
    for (node, answer) in record.nodes.iter().zip(&answers) {
        let reaches =
            answer.members.map_or("-".to_owned(), |(all, reached)| format!("{reached} of {all}"));
        let accepts = answer.problem.as_ref().map_or("yes".to_owned(), |why| format!("no: {why}"));
        table.row([
            node.number.to_string(),
            node.address.to_string(),
            node.duty.to_string(),
            node.state().to_owned(),
            reaches,
            accepts,
            instances(node).to_string(),
        ]);
        let mut document = node_document(&folder, &record, node);
        document["members"] = json!(answer.members.map(|(all, _)| all));
        document["reachable"] = json!(answer.members.map(|(_, reached)| reached));
        document["ready"] = json!(answer.problem.is_none());
        document["reason"] = json!(answer.problem);
        document["instances"] = json!(instances(node));
        nodes.push(document);
    }
    let mut document = sandbox_document(&folder, &record);
    document["nodes"] = nodes.into();
    session.show(&table.text(), &document)?;
    if session.format == Format::Table {
        session.output.note(record.sides_text());
        if let Some(ingress) = record.ingress() {
            session.output.note(format_args!("Requests from outside reach services at {ingress}"));
        }
        session.output.note(format_args!("Logs and state are in {}", folder.path().display()));
    }
    Ok(Ended::Done)
}

async fn ask(node: &Node) -> Answer {
    if !node.is_running() {
        return Answer { problem: Some(node.state().to_owned()), ..Answer::default() };
    }
    let reason = |error: &ClientError| match error {
        ClientError::Status { code, .. } if !code.is_empty() => code.clone(),
        ClientError::Unreachable { .. } => "does not answer".to_owned(),
        error => error.to_string(),
    };
    let client = daemon::client(node);
    let members = match client.members().await {
        Ok(members) => members,
        Err(error) => {
            return Answer { problem: Some(reason(&error)), ..Answer::default() };
        }
    };
    let all = members.members.len();
    Answer {
        members: Some((all, all.saturating_sub(members.unreachable.len()))),
        problem: client.ready().await.err().map(|error| reason(&error)),
        bundles: client.bundles().await.unwrap_or_default(),
    }
}

pub(crate) async fn ps(args: &PsArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let sandboxes = match args.all {
        true => session.place.all()?,
        false => session.place.record()?.into_iter().collect(),
    };
    // The first columns are those of ConductR's sandbox.
    let mut table = Table::new(&["PID", ">TYPE", ">IP", ">NODE", "STATE", "SANDBOX"]);
    let (mut pids, mut documents) = (String::new(), Vec::new());
    for (folder, record) in &sandboxes {
        for node in &record.nodes {
            let is_meant = args.core == args.agent
                || (args.core && node.duty.is_core())
                || (args.agent && node.duty.is_agent());
            let Some(process) = node.process.as_ref().filter(|it| is_meant && it.is_alive()) else {
                continue;
            };
            pids += &format!("{}\n", process.pid);
            documents.push(node_document(folder, record, node));
            table.row([
                process.pid.to_string(),
                node.duty.to_string(),
                node.address.to_string(),
                node.number.to_string(),
                node.state().to_owned(),
                record.name.clone(),
            ]);
        }
    }
    let text = if session.output.quiet { pids } else { table.text() };
    session.show(&text, &documents)?;
    Ok(Ended::Done)
}

pub(crate) async fn env(_: &EnvArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let (_, record) = session.place.running()?;
    let variables = variables(&record);
    let lines: String =
        variables.iter().map(|(name, value)| format!("export {name}={value}\n")).collect();
    let document: serde_json::Map<String, Value> =
        variables.into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect();
    session.show(&lines, &document)?;
    Ok(Ended::Done)
}

/// No value needs quotes in a shell.
pub(crate) fn variables(record: &Record) -> Vec<(&'static str, String)> {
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

pub(crate) async fn version(_: &VersionArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    session.show(&format!("{version}\n"), &json!({ "version": version }))?;
    Ok(Ended::Done)
}

/// A sandbox for programs.
pub(crate) fn sandbox_document(folder: &Folder, record: &Record) -> Value {
    let nodes = record.nodes.iter().map(|node| node_document(folder, record, node));
    json!({
        "name": record.name,
        "folder": folder.path(),
        "hosts": record.hosts(),
        "ingress": record.ingress(),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

fn node_document(folder: &Folder, record: &Record, node: &Node) -> Value {
    let process = node.process.as_ref().filter(|process| process.is_alive());
    json!({
        "node": node.number,
        "ip": node.address,
        "type": node.duty.to_string(),
        "state": node.state(),
        "pid": process.map(|process| process.pid),
        "roles": node.roles,
        "control": format!("http://{}", node.at(CONTROL_PORT)),
        "serviceLocator": format!("http://{}", node.at(LOCATOR_PORT)),
        "cutFrom": node.cut_from,
        "log": folder.log(node.number),
        "networkNamespace": record.has_networks.then(|| network::namespace(node)),
    })
}
