//! `sandbox cut` and `sandbox heal`

use std::collections::BTreeSet;

use conduct_client::terminal::{Exit, Failure};

use crate::faults::has_voters;
use crate::network::Networks;
use crate::place::LockedSandbox;
use crate::record::{Node, Record};
use crate::session::{Ended, Session};
use crate::status::sandbox_document;

/// Split the network: these nodes on one side, all others on the other
///
/// All packets between both sides are lost, as with a cut wire. A second cut adds to the first. Bundles,
/// and you, still reach all nodes.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox cut 3")]
pub(crate) struct CutArgs {
    /// Nodes by number or address
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// End all cuts, or those of some nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: sandbox heal")]
pub(crate) struct HealArgs {
    /// Nodes by number or address [default: all]
    nodes: Vec<String>,
}

pub(crate) async fn cut(args: &CutArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let mut sandbox = session.place.lock(session.output)?;
    let side = numbers(&sandbox.record, &args.nodes)?;
    if side.len() == sandbox.record.nodes.len() {
        let failure = Failure::new(Exit::Usage, "these are all nodes, and a cut has two sides");
        return Err(failure.hint("Name the nodes of one side."));
    }
    if let Err(signal) = has_voters(session, &sandbox.record).await {
        return Ok(Ended::Signal(signal));
    }
    split(&mut sandbox.record, &side);
    apply(&mut sandbox)?;
    session.output.note(sandbox.record.sides_text());
    session.output.note(format_args!("End it with: {}", session.command("heal")));
    session.show("", &sandbox_document(&sandbox.folder, &sandbox.record))?;
    Ok(Ended::Done)
}

pub(crate) async fn heal(args: &HealArgs, session: &mut Session<'_>) -> Result<Ended, Failure> {
    let mut sandbox = session.place.lock(session.output)?;
    let healed = match args.nodes.as_slice() {
        [] => sandbox.record.nodes.iter().map(|node| node.number).collect(),
        named => numbers(&sandbox.record, named)?,
    };
    join(&mut sandbox.record, &healed);
    apply(&mut sandbox)?;
    session.output.note(sandbox.record.sides_text());
    session.show("", &sandbox_document(&sandbox.folder, &sandbox.record))?;
    Ok(Ended::Done)
}

fn numbers(record: &Record, names: &[String]) -> Result<BTreeSet<usize>, Failure> {
    Ok(record.find(names)?.into_iter().map(|at| record.nodes[at].number).collect())
}

fn split(record: &mut Record, side: &BTreeSet<usize>) {
    let all: Vec<usize> = record.nodes.iter().map(|node| node.number).collect();
    for node in &mut record.nodes {
        let is_here = side.contains(&node.number);
        node.cut_from.extend(all.iter().filter(|other| side.contains(other) != is_here));
    }
}

/// Ends every cut that separates one of these nodes from others.
fn join(record: &mut Record, healed: &BTreeSet<usize>) {
    for node in &mut record.nodes {
        if healed.contains(&node.number) {
            node.cut_from.clear();
        }
        node.cut_from.retain(|other| !healed.contains(other));
    }
}

/// Moves links, or writes the files that daemons read a few times a second. The record comes first: the
/// next command goes by it.
fn apply(sandbox: &mut LockedSandbox) -> Result<(), Failure> {
    let LockedSandbox { folder, record, lock } = sandbox;
    let sides = record.sides();
    if record.has_networks {
        let other_sides = |node: &Node| {
            let own =
                sides.iter().find(|side| side.contains(&node.number)).map_or(0, BTreeSet::len);
            record.nodes.len() - own
        };
        // After some cuts have ended, a node may reach two that do not reach each other.
        if record.nodes.iter().any(|node| node.cut_from.len() != other_sides(node)) {
            let failure = Failure::new(Exit::Usage, "with --netns, a node cannot be on two sides");
            return Err(failure.hint("End all cuts with sandbox heal, then cut again."));
        }
    }
    folder.write(record)?;
    if record.has_networks {
        return Networks { record, lock }.join_sides(&sides);
    }
    folder.write_cuts(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place::Folder;
    use crate::record::tests::{node, running};

    #[test]
    fn both_sides_of_a_cut_lose_each_other() {
        let mut record = running((1..=5).map(|number| node(number, None)).collect());
        split(&mut record, &[2, 4].into());
        assert_eq!(record.sides_text(), "The network is split: 1 3 5 | 2 4");
        split(&mut record, &[1].into());
        assert_eq!(record.sides_text(), "The network is split: 1 | 2 4 | 3 5");
        join(&mut record, &[1].into());
        assert!(record.nodes[0].cut_from.is_empty());
        assert_eq!(record.nodes[1].cut_from, [3, 5].into());
        join(&mut record, &(1..=5).collect());
        assert_eq!(record.sides_text(), "The network is whole.");
    }

    #[test]
    fn a_daemon_reads_its_lost_peers_by_address_and_port() {
        let home = tempfile::tempdir().expect("a folder");
        let folder = Folder::new(home.path());
        let mut record = running((1..=3).map(|number| node(number, None)).collect());
        split(&mut record, &[3].into());
        folder.write_cuts(&record).expect("written");
        let text = std::fs::read_to_string(folder.cut(3)).expect("written");
        assert_eq!(text, "127.0.10.1:9004\n127.0.10.2:9004\n");
        record.nodes[1].is_off = true;
        folder.write_cuts(&record).expect("written");
        let text = std::fs::read_to_string(folder.cut(1)).expect("written");
        assert_eq!(text, "127.0.10.2:9004\n127.0.10.3:9004\n");
    }
}
