//! `conduct agents`

use conduct_api::Agent;
use serde_json::{Value, json};

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Table, binary_size, decimal_size};

/// List the nodes that run instances, with what is free on them
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct agents --role web")]
pub(crate) struct Args {
    /// Only nodes with this role
    #[arg(long, value_name = "ROLE")]
    role: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let mut agents = session.answer(client.agents()).await?;
    agents.retain(|it| args.role.as_ref().is_none_or(|role| it.roles.contains(role)));
    agents.sort_by_key(|it| by_address(it.host()));
    let text = match session.format() {
        Format::Table => table(&agents),
        _ => columns(&agents),
    };
    session.show(&text, &agents.iter().map(document).collect())?;
    Ok(Exit::Done)
}

/// Disk, memory and CPUs that are free.
fn free(agent: &Agent) -> [String; 3] {
    let Some(free) = &agent.resource_available else {
        return Default::default();
    };
    [decimal_size(free.disk_space), binary_size(free.memory), free.nr_of_cpus.to_string()]
}

fn table(agents: &[Agent]) -> String {
    let mut table = Table::new(&["NODE", ">FREE CPUS", ">MEMORY", ">DISK", "STATE", "ROLES"]);
    for agent in agents {
        let [disk, memory, cpus] = free(agent);
        let state = match agent.draining {
            true => "draining",
            _ if agent.observed_by.is_empty() => "unreachable",
            _ => "alive",
        };
        table.row([agent.host(), &cpus, &memory, &disk, state, &agent.roles.join(", ")]);
    }
    table.text()
}

/// The columns of ConductR's client.
fn columns(agents: &[Agent]) -> String {
    let has_resources = agents.iter().any(|it| it.resource_available.is_some());
    let mut headings = vec!["ADDRESS", "ROLES", "OBSERVED BY"];
    if has_resources {
        headings.splice(1..1, [">DISK", ">MEM", ">CPUS"]);
    }
    let mut table = Table::new(&headings);
    for agent in agents {
        let observers: Vec<&str> =
            agent.observed_by.iter().map(|it| it.node.address.as_str()).collect();
        let mut cells = vec![agent.address.clone(), agent.roles.join(","), observers.join(",")];
        if has_resources {
            cells.splice(1..1, free(agent));
        }
        table.row(cells);
    }
    table.text()
}

fn document(agent: &Agent) -> Value {
    let observers = agent.observed_by.iter().map(|it| it.node.address.as_str());
    let available = agent.resource_available.as_ref().map(|it| {
        json!({"nrOfCpus": it.nr_of_cpus, "memoryBytes": it.memory, "diskSpaceBytes": it.disk_space})
    });
    json!({
        "id": agent.key,
        "address": agent.address,
        "host": agent.host(),
        "roles": agent.roles,
        "observedBy": observers.collect::<Vec<_>>(),
        "available": available,
        "isDraining": agent.draining,
    })
}
