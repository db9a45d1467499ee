//! `conduct node remove`

use serde_json::json;

use super::ssh::{Machine, for_each, quote, ssh};
use crate::errors::Error;
use crate::session::Session;
use crate::{Exit, Failure, plain};

/// Remove a node for good: one that is lost, or with --ssh one that works
///
/// All nodes refuse the key of a lost node from now on, and its instances are replaced.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: conduct node remove --ssh root@10.0.0.3")]
pub(crate) struct Args {
    /// Address or key of the node; with --ssh [USER@]HOST, as ssh takes it
    node: String,
    /// Move its instances and volumes to other nodes, then let it leave. Needs root there, and no role
    #[arg(long)]
    ssh: bool,
    /// Remove it although it is not down, or has volumes. With --ssh: do not ask
    #[arg(long)]
    yes: bool,
}

pub(crate) async fn run(args: &Args, session: &mut Session<'_>) -> Result<Exit, Error> {
    let Args { node, yes, .. } = args;
    if args.ssh {
        leave(node, *yes, session)?;
        return Ok(Exit::Done);
    }
    let (client, name) = (session.client()?, plain(node));
    let done = session.answer(client.remove_node(node, *yes)).await.map_err(|error| {
        let needs_yes = matches!(&error, Error::Client(error) if matches!(error.code(), Some("not-down" | "has-volume")));
        let failure = session.explain(error);
        let drain = session.command(&format!("node drain {name} --move-volumes"));
        let remove = session.command(&format!("node remove {name} --yes"));
        match needs_yes {
            true => failure
                .hint(format_args!("Move its instances first: {drain}"))
                .hint(format_args!("Remove it anyway: {remove}")),
            false if failure.exit == Exit::NotFound && node.contains('@') => {
                failure.hint(format_args!("Remove it over SSH: conduct node remove --ssh {name}"))
            }
            false => failure,
        }
    })?;
    let text = format!("Removed {name}. All nodes refuse its key from now on.\n");
    let document = json!({"id": node, "requestId": done.request_id});
    session.show(if session.output.quiet { "" } else { &text }, &document)?;
    // The node is removed, so a lost answer must not fail the command.
    if client.keys().await.map_or(true, |keys| keys.is_exposed) {
        let rotate = session.command("cluster rotate-keys");
        session
            .hint(format_args!("A core node has the keys of the cluster. Replace them: {rotate}"));
    }
    Ok(Exit::Done)
}

fn leave(destination: &str, yes: bool, session: &mut Session<'_>) -> Result<(), Failure> {
    let machine = Machine::inspect(destination)?;
    let (name, folder) = (plain(destination), machine.fact("folder"));
    if !machine.has("cluster") || machine.has("left") {
        return Err(Failure::new(Exit::NotFound, format_args!("{name} is no node of a cluster")));
    }
    session
        .confirm(yes, &format!("{name} leaves its cluster, and can return only as a new node."))?;
    let drain = match machine.fact("duty") {
        "core" => String::new(),
        _ => format!(
            "root env CONDUCT_STATE_DIR={} conduct node drain {} --move-volumes --wait-timeout 300 --quiet; ",
            quote(folder),
            quote(machine.fact("address"))
        ),
    };
    let mut removed = for_each(session, &[&machine], 1, |machine, say| {
        say(&machine.destination, "moving its instances and volumes to other nodes");
        let script = format!("{drain}root conductd leave");
        ssh(&machine.destination, "remove", &script, |_| Ok(()), &|_| {})
    });
    removed.remove(0).map_err(|failure| {
        let address = plain(machine.fact("address"));
        failure.hint(format_args!("To keep the machine instead: conduct node undrain {address}"))
    })?;
    session.done(destination, format_args!("{name} has left the cluster."))?;
    session.hint(format_args!("Its programs and {} are still there.", plain(folder)));
    if machine.has("core") {
        session.hint("It has the keys of the cluster. Erase it, or replace them: conduct cluster rotate-keys");
    }
    Ok(())
}
