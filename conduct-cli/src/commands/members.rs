//! `conduct members`

use conduct_api::{Member, Members};
use serde_json::{Value, json};

use crate::bundles::by_address;
use crate::errors::Error;
use crate::session::{Format, Session};
use crate::{Exit, Table};

/// List the nodes that keep the state of the cluster
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct members")]
pub(crate) struct Args {
    /// Only members with this role
    #[arg(long, value_name = "ROLE")]
    role: Option<String>,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let client = session.client()?;
    let all = session.answer(client.members()).await?;
    let has_role = |it: &&Member| args.role.as_ref().is_none_or(|role| it.roles.contains(role));
    let mut members: Vec<&Member> = all.members.iter().filter(has_role).collect();
    members.sort_by_key(|it| by_address(it.node.host()));
    let text = match session.format() {
        Format::Table => table(&members),
        _ => columns(&all, &members),
    };
    session.show(&text, &members.iter().map(|it| document(&all, it)).collect())?;
    Ok(Exit::Done)
}

fn table(members: &[&Member]) -> String {
    let mut table = Table::new(&["NODE", "STATE", "VOTER", "VERSION"]);
    for member in members {
        let state = match member.verdict.as_str() {
            "reachable" if member.draining => "draining",
            "reachable" => "alive",
            "" => &member.status,
            state => state,
        };
        let voter = if member.voter { "yes" } else { "no" };
        table.row([member.node.host(), state, voter, &member.build]);
    }
    table.text()
}

/// The columns of ConductR's client.
fn columns(all: &Members, members: &[&Member]) -> String {
    let mut table = Table::new(&["UID", "ADDRESS", "ROLES", "STATUS", ">REACHABLE"]);
    for member in members {
        let is_reachable = if all.is_reachable(member) { "Yes" } else { "No" };
        let roles = member.roles.join(",");
        table.row([
            &member.node.uid.to_string(),
            &member.node.address,
            &roles,
            &member.status,
            is_reachable,
        ]);
    }
    table.text()
}

fn document(all: &Members, member: &Member) -> Value {
    json!({
        "id": member.key,
        "uid": member.node.uid,
        "address": member.node.address,
        "host": member.node.host(),
        "roles": member.roles,
        "status": member.status,
        "isReachable": all.is_reachable(member),
        "isAnswering": all.self_node == member.node,
        "verdict": member.verdict,
        "isVoter": member.voter,
        "isDraining": member.draining,
        "build": member.build,
    })
}
