//! The persistent state of a sandbox. The state file is written before and after each change, so
//! that a later command can recover from a crash.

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
    /// The command-line arguments of `sandbox run`, saved for `sandbox restart`.
    pub arguments: Vec<String>,
    pub ingress_port: Option<u16>,
    /// The process that the sandbox's lifetime is tied to, if any.
    pub owner: Option<Process>,
    /// Whether the sandbox directory is deleted when the sandbox stops.
    pub is_temporary: bool,
    /// Whether each node has its own network namespace (`--netns`).
    pub has_networks: bool,
    pub started_at_ms: u64,
    pub nodes: Vec<Node>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    /// A command holding the lock is starting or stopping the sandbox.
    Changing,
    Running,
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Node {
    pub number: usize,
    pub address: IpAddr,
    /// Name of the node's network namespace under `--netns`. It is unique on the machine, even if
    /// a sandbox in another network namespace has the same addresses.
    pub namespace: String,
    pub node_type: NodeType,
    pub roles: Vec<String>,
    /// Command-line arguments of the node's daemon.
    pub args: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub process: Option<Process>,
    /// Whether the daemon was killed deliberately with `sandbox kill`.
    pub was_killed: bool,
    /// Whether `sandbox kill --with-instances` simulated a power failure. Peers get no response
    /// from the node, not even from its kernel.
    pub is_powered_off: bool,
    /// Numbers of the nodes that this node is partitioned from.
    pub partitioned_from: BTreeSet<usize>,
}

/// Whether a node is a core node, an agent or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NodeType {
    Both,
    /// Stores the cluster state and can be a voter, but runs no instances.
    Core,
    /// Runs instances but does not vote.
    Agent,
}

impl NodeType {
    pub(crate) fn is_core(self) -> bool {
        self != NodeType::Agent
    }

    pub(crate) fn is_agent(self) -> bool {
        self != NodeType::Core
    }
}

impl fmt::Display for NodeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NodeType::Both => "core+agent",
            NodeType::Core => "core",
            NodeType::Agent => "agent",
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

    pub(crate) fn host_port(&self, port: u16) -> String {
        SocketAddr::new(self.address, port).to_string()
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} ({})", self.number, self.address)
    }
}

/// The sandbox name used when `--name` is omitted.
pub(crate) const DEFAULT_NAME: &str = "default";

/// Formats a `sandbox` command line for use in hints, adding `--name` unless it is the default.
pub(crate) fn command_for(name: &str, args: &str) -> String {
    match name {
        DEFAULT_NAME => format!("sandbox {args}"),
        name => format!("sandbox {args} --name {name}"),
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

    /// Returns whether the sandbox died without being stopped, or its owner process has exited.
    ///
    /// The caller must hold the sandbox lock. No start or stop can be running then, so one that is
    /// recorded as in progress must have crashed.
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

    /// Returns the control API addresses of all nodes, running nodes first.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let mut nodes: Vec<&Node> = self.nodes.iter().collect();
        nodes.sort_by_key(|node| (!node.is_running(), node.number));
        nodes.iter().map(|node| node.host_port(CONTROL_PORT)).collect()
    }

    pub(crate) fn ingress(&self) -> Option<String> {
        Some(format!("http://{}", self.nodes.first()?.host_port(self.ingress_port?)))
    }

    /// Returns the sides of the current network partition: groups of nodes that can reach each
    /// other.
    pub(crate) fn sides(&self) -> Vec<BTreeSet<usize>> {
        let mut sides: Vec<BTreeSet<usize>> = Vec::new();
        for node in &self.nodes {
            match sides.iter_mut().find(|side| side.is_disjoint(&node.partitioned_from)) {
                Some(side) => drop(side.insert(node.number)),
                None => sides.push([node.number].into()),
            }
        }
        sides
    }

    pub(crate) fn describe_partitions(&self) -> String {
        let numbers = |side: &BTreeSet<usize>| {
            side.iter().map(usize::to_string).collect::<Vec<_>>().join(" ")
        };
        match self.sides().as_slice() {
            [] | [_] => "The network has no partitions.".to_owned(),
            sides => {
                let sides: Vec<String> = sides.iter().map(numbers).collect();
                format!("The network is partitioned: {}", sides.join(" | "))
            }
        }
    }

    /// Resolves node numbers or IP addresses to indices into `nodes`.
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
            namespace: String::new(),
            node_type: NodeType::Both,
            roles: Vec::new(),
            args: Vec::new(),
            environment: BTreeMap::new(),
            process,
            was_killed: false,
            is_powered_off: false,
            partitioned_from: BTreeSet::new(),
        }
    }

    pub(crate) fn running(nodes: Vec<Node>) -> Record {
        Record { phase: Phase::Running, nodes, ..Record::new("x", Vec::new()) }
    }

    #[test]
    fn sandbox_has_crashed_when_its_nodes_exit_unexpectedly() {
        let live_process = || Process::from_pid(std::process::id());
        let killed = |number| Node { was_killed: true, ..node(number, None) };
        assert!(!running(vec![node(1, live_process()), node(2, None)]).has_crashed());
        assert!(running(vec![killed(1), node(2, None)]).has_crashed());
        assert!(!running(vec![killed(1)]).has_crashed());
        assert!(Record::new("x", Vec::new()).has_crashed());
    }

    #[test]
    fn a_node_is_found_by_its_number_or_its_address() {
        let record = running(vec![node(1, None), node(2, Process::from_pid(std::process::id()))]);
        let find = |names: &[&str]| {
            record.find(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(find(&["2", "127.0.10.1", "2"]).expect("the nodes exist"), [0, 1]);
        let failure = find(&["3"]).expect_err("node 3 does not exist");
        assert_eq!(failure.exit, Exit::NotFound);
        assert_eq!(failure.details, ["nodes: 1 (127.0.10.1), 2 (127.0.10.2)"]);
        assert_eq!(record.hosts(), ["127.0.10.2:9005", "127.0.10.1:9005"]);
    }
}
