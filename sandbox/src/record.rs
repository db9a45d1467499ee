//! What is written down about a sandbox, before and after everything that is done to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{SystemTime, UNIX_EPOCH};

use conduct_client::terminal::{Exit, Failure};
use serde::{Deserialize, Serialize};

use crate::process::{Process, State};

pub(crate) const CLUSTER_PORT: u16 = 9004;
pub(crate) const CONTROL_PORT: u16 = 9005;
pub(crate) const STATUS_PORT: u16 = 9007;
pub(crate) const LOCATOR_PORT: u16 = 9008;
pub(crate) const INGRESS_HTTPS_PORT: u16 = 9443;
pub(crate) const INGRESS_STATUS_PORT: u16 = 9009;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub name: String,
    pub phase: Phase,
    /// The words after `sandbox`, for `restart`.
    pub arguments: Vec<String>,
    pub ingress_port: Option<u16>,
    /// The sandbox ends with this process.
    pub owner: Option<Process>,
    /// Its folder is removed when it ends.
    pub is_temporary: bool,
    /// Each node has a network namespace.
    pub has_networks: bool,
    pub started_at_ms: u64,
    pub nodes: Vec<Node>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    /// A command that holds the lock starts or stops it.
    Changing,
    Running,
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Node {
    pub number: usize,
    pub address: IpAddr,
    pub duty: Duty,
    pub roles: Vec<String>,
    /// The arguments of its daemon.
    pub words: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub process: Option<Process>,
    /// By `sandbox kill`.
    pub was_killed: bool,
    /// By `sandbox kill --with-instances`. Not even its kernel answers the other nodes.
    pub is_off: bool,
    /// The numbers of the nodes that it cannot reach.
    pub cut_from: BTreeSet<usize>,
}

/// What a node takes part in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Duty {
    Both,
    /// State and votes.
    Core,
    /// Instances.
    Agent,
}

impl Duty {
    pub(crate) fn is_core(self) -> bool {
        self != Duty::Agent
    }

    pub(crate) fn is_agent(self) -> bool {
        self != Duty::Core
    }
}

impl fmt::Display for Duty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Duty::Both => "core+agent",
            Duty::Core => "core",
            Duty::Agent => "agent",
        })
    }
}

impl Node {
    pub(crate) fn process_state(&self) -> State {
        self.process.as_ref().map_or(State::Gone, Process::state)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process_state() == State::Running
    }

    pub(crate) fn state(&self) -> &'static str {
        match self.process_state() {
            State::Running => "running",
            State::Stopped => "paused",
            State::Gone if self.was_killed => "killed",
            State::Gone => "gone",
        }
    }

    pub(crate) fn at(&self, port: u16) -> String {
        SocketAddr::new(self.address, port).to_string()
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} ({})", self.number, self.address)
    }
}

/// The sandbox of commands that name none.
pub(crate) const DEFAULT_NAME: &str = "default";

/// A command line for the sandbox with this name.
pub(crate) fn command_for(name: &str, words: &str) -> String {
    match name {
        DEFAULT_NAME => format!("sandbox {words}"),
        name => format!("sandbox {words} --name {name}"),
    }
}

impl Record {
    pub(crate) fn new(name: &str, arguments: Vec<String>) -> Record {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Record {
            name: name.to_owned(),
            phase: Phase::Changing,
            arguments,
            ingress_port: None,
            owner: None,
            is_temporary: false,
            has_networks: false,
            started_at_ms: since.as_millis() as u64,
            nodes: Vec::new(),
        }
    }

    /// Whether nobody stopped it although it has ended, or lost its owner. The caller holds the lock, so
    /// a start or a stop under way was given up.
    pub(crate) fn has_crashed(&self) -> bool {
        match self.phase {
            Phase::Changing => true,
            Phase::Stopped => false,
            Phase::Running => {
                let has_lost_owner = self.owner.as_ref().is_some_and(|owner| !owner.is_alive());
                let all_gone = self.nodes.iter().all(|node| node.process_state() == State::Gone);
                has_lost_owner || (all_gone && self.nodes.iter().any(|node| !node.was_killed))
            }
        }
    }

    /// The control APIs, those of running nodes first.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let mut nodes: Vec<&Node> = self.nodes.iter().collect();
        nodes.sort_by_key(|node| (!node.is_running(), node.number));
        nodes.iter().map(|node| node.at(CONTROL_PORT)).collect()
    }

    pub(crate) fn ingress(&self) -> Option<String> {
        Some(format!("http://{}", self.nodes.first()?.at(self.ingress_port?)))
    }

    /// Groups of nodes that reach each other.
    pub(crate) fn sides(&self) -> Vec<BTreeSet<usize>> {
        let mut sides: Vec<BTreeSet<usize>> = Vec::new();
        for node in &self.nodes {
            match sides.iter_mut().find(|side| side.is_disjoint(&node.cut_from)) {
                Some(side) => drop(side.insert(node.number)),
                None => sides.push([node.number].into()),
            }
        }
        sides
    }

    pub(crate) fn sides_text(&self) -> String {
        let numbers = |side: &BTreeSet<usize>| {
            side.iter().map(usize::to_string).collect::<Vec<_>>().join(" ")
        };
        match self.sides().as_slice() {
            [] | [_] => "The network is whole.".to_owned(),
            sides => {
                let sides: Vec<String> = sides.iter().map(numbers).collect();
                format!("The network is split: {}", sides.join(" | "))
            }
        }
    }

    /// The places in the list of the nodes with these numbers or addresses.
    pub(crate) fn find(&self, names: &[String]) -> Result<Vec<usize>, Failure> {
        let mut found = BTreeSet::new();
        for name in names {
            let is_named =
                |node: &Node| node.number.to_string() == *name || node.address.to_string() == *name;
            found.insert(self.nodes.iter().position(is_named).ok_or_else(|| {
                let all =
                    self.nodes.iter().map(|node| format!("{} ({})", node.number, node.address));
                let all: Vec<String> = all.collect();
                let failure = Failure::new(Exit::NotFound, format_args!("there is no node {name}"));
                failure.detail(format_args!("nodes: {}", all.join(", ")))
            })?);
        }
        Ok(found.into_iter().collect())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn node(number: usize, process: Option<Process>) -> Node {
        Node {
            number,
            address: format!("127.0.10.{number}").parse().expect("an address"),
            duty: Duty::Both,
            roles: Vec::new(),
            words: Vec::new(),
            environment: BTreeMap::new(),
            process,
            was_killed: false,
            is_off: false,
            cut_from: BTreeSet::new(),
        }
    }

    pub(crate) fn running(nodes: Vec<Node>) -> Record {
        Record { phase: Phase::Running, nodes, ..Record::new("x", Vec::new()) }
    }

    #[test]
    fn a_sandbox_has_crashed_when_all_its_nodes_ended_by_themselves() {
        let here = || Process::of(std::process::id());
        let killed = |number| Node { was_killed: true, ..node(number, None) };
        assert!(!running(vec![node(1, here()), node(2, None)]).has_crashed());
        assert!(running(vec![killed(1), node(2, None)]).has_crashed());
        assert!(!running(vec![killed(1)]).has_crashed());
        assert!(Record::new("x", Vec::new()).has_crashed());
    }

    #[test]
    fn a_node_is_found_by_its_number_or_its_address() {
        let record = running(vec![node(1, None), node(2, Process::of(std::process::id()))]);
        let find = |names: &[&str]| {
            record.find(&names.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(find(&["2", "127.0.10.1", "2"]).expect("there"), [0, 1]);
        let failure = find(&["3"]).expect_err("not there");
        assert_eq!(failure.exit, Exit::NotFound);
        assert_eq!(failure.details, ["nodes: 1 (127.0.10.1), 2 (127.0.10.2)"]);
        assert_eq!(record.hosts(), ["127.0.10.2:9005", "127.0.10.1:9005"]);
    }
}
