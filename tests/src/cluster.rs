//! Several daemons in a cluster.

use std::ops::{Index, IndexMut};
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::addresses::Addresses;
use crate::node::Node;
use crate::{Bundle, Instance, Ran, eventually, program, run, time_limit, within};

/// Several daemons in a cluster, and a folder for their files.
#[derive(Debug)]
pub struct Cluster {
    // The order matters when this is dropped: first processes, then addresses and files.
    nodes: Vec<Node>,
    addresses: Addresses,
    folder: TempDir,
    settings: Vec<String>,
    is_traced: bool,
}

impl Cluster {
    /// A cluster with a bundle that is not running. Returns the id of the bundle.
    #[track_caller]
    pub fn with_app(nodes: u8) -> (Cluster, String) {
        let cluster = Cluster::start(nodes);
        let id = cluster.load(0, &Bundle::ready(cluster.folder(), "app", ""));
        (cluster, id)
    }

    /// A cluster with a bundle that is running. Returns the id of the bundle.
    #[track_caller]
    pub fn running(nodes: u8, instances: usize) -> (Cluster, String) {
        let (cluster, id) = Cluster::with_app(nodes);
        cluster.run(0, &id, instances);
        (cluster, id)
    }

    /// Starts nodes and waits until they accept commands.
    pub fn start(nodes: u8) -> Cluster {
        Cluster::with(nodes, &[])
    }

    /// Like [`Cluster::start`], with settings for all nodes.
    pub fn with(nodes: u8, settings: &[&str]) -> Cluster {
        Cluster::begin(nodes, settings, false)
    }

    /// Like [`Cluster::with`], with nodes that write traces for [`Cluster::check_traces`].
    pub fn traced(nodes: u8, settings: &[&str]) -> Cluster {
        Cluster::begin(nodes, settings, true)
    }

    fn begin(nodes: u8, settings: &[&str], is_traced: bool) -> Cluster {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            addresses: Addresses::reserve(),
            folder: tempfile::tempdir().expect("a folder"),
            settings: settings.iter().map(|it| (*it).to_owned()).collect(),
            is_traced,
        };
        for _ in 0..nodes {
            let node = cluster.add();
            cluster.start_node(node);
        }
        cluster.settle();
        cluster
    }

    /// Adds a node with keys, but does not start it. Returns its number, which starts at 0.
    pub fn add(&mut self) -> usize {
        let number = self.nodes.len();
        let ip = self.addresses.ip(number as u8 + 1);
        let folder = self.folder.path().join(format!("n{}", number + 1));
        let mut node = Node::new(ip, &folder, &self.settings);
        if self.is_traced {
            node.trace();
        }
        let login = node.init(self.nodes.first().map(Node::folder));
        let known = self.nodes.first().and_then(Node::login).map(str::to_owned);
        if let Some(login) = login.or(known) {
            node.log_in(&login);
        }
        self.nodes.push(node);
        number
    }

    /// Like [`Cluster::add`], but the node joins with a token.
    pub fn add_by_token(&mut self) -> usize {
        self.add_joining(&self.settings.clone())
    }

    /// Like [`Cluster::add_by_token`], for a node that only runs instances.
    pub fn add_agent(&mut self) -> usize {
        self.add_joining(&[&self.settings[..], &["conduct.duty=agent".to_owned()]].concat())
    }

    fn add_joining(&mut self, settings: &[String]) -> usize {
        let number = self.nodes.len();
        let ip = self.addresses.ip(number as u8 + 1);
        let folder = self.folder.path().join(format!("n{}", number + 1));
        let mut node = Node::new(ip, &folder, settings);
        self.join(&node).ok();
        if let Some(login) = self.nodes[0].login() {
            node.log_in(login);
        }
        self.nodes.push(node);
        number
    }

    /// Lets a node join with a token of the first node.
    pub fn join(&self, node: &Node) -> Ran {
        let made = run(&mut self.nodes[0].conductd(&["token", "--quiet"]));
        let mut join = node.conductd(&["join", &format!("{}:9004", self.nodes[0].ip())]);
        run(join.env("CONDUCT_JOIN_TOKEN", made.ok().trim()))
    }

    /// Starts a node with all others as seeds.
    pub fn start_node(&mut self, number: usize) {
        self.start_node_with(number, &[]);
    }

    /// Like [`Cluster::start_node`], with settings for this start.
    pub fn start_node_with(&mut self, number: usize, settings: &[&str]) {
        let seeds: Vec<String> =
            self.nodes.iter().map(|node| format!("\"{}:9004\"", node.ip())).collect();
        // The first node has no seeds.
        let seeds = match number {
            0 if self.nodes.len() == 1 => String::new(),
            _ => seeds.join(","),
        };
        let mut all = vec![format!("conduct.seeds=[{seeds}]")];
        all.extend(settings.iter().map(|it| (*it).to_owned()));
        self.nodes[number].start(&all);
    }

    /// Waits until all nodes are up, are voters, and accept commands.
    #[track_caller]
    pub fn settle(&self) {
        for node in &self.nodes {
            eventually(&format!("{} is ready", node.ip()), || {
                node.ready()?;
                let members = node.json("/v2/members")?;
                let up = members["members"]
                    .as_array()
                    .map_or(0, |all| all.iter().filter(|it| it["status"] == "Up").count());
                let voters = node.json("/v2/voters")?;
                let votes = voters["voters"].as_array().map_or(0, Vec::len);
                let unreachable = members["unreachable"].as_array().map_or(0, Vec::len);
                if up == self.nodes.len() && unreachable == 0 && votes == self.nodes.len().min(9) {
                    Ok(())
                } else {
                    Err(format!("{members}, {voters}"))
                }
            });
        }
    }

    /// Checks the traces of all nodes with the simulator. Returns its output.
    #[track_caller]
    pub fn check_traces(&self) -> String {
        let files = self.nodes.iter().map(Node::trace_file);
        let mut checker = Command::new(program("conduct-sim"));
        let ran = run(checker.arg("--check").args(files));
        assert_eq!(ran.code, 0, "{}{}", ran.stdout, ran.stderr);
        ran.stdout
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The number of the node that runs an instance.
    pub fn number_of(&self, instance: &Instance) -> usize {
        let position = self.nodes.iter().position(|node| node.ip().to_string() == instance.host);
        position.expect("instances run on nodes of the cluster")
    }

    /// A folder for files of the test. It is removed with the cluster.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Loads a bundle through a node and waits until all nodes know it. Returns its id.
    #[track_caller]
    pub fn load(&self, through: usize, bundle: &Bundle) -> String {
        let id = self.nodes[through].load(bundle);
        for node in &self.nodes {
            eventually("all nodes know the bundle", || node.bundle(&id).map(|_| ()));
        }
        id
    }

    /// Scales a bundle through a node and waits for the instances. Returns the bundle as this node
    /// shows it.
    #[track_caller]
    pub fn run(&self, through: usize, id: &str, scale: usize) -> Value {
        self.nodes[through].scale(id, scale);
        self.wait_running(through, id, scale)
    }

    /// Waits until a node shows this number of instances and all of them are ready.
    #[track_caller]
    pub fn wait_running(&self, through: usize, id: &str, scale: usize) -> Value {
        let node = &self.nodes[through];
        within(time_limit(), &format!("{scale} instances of {id} are ready"), || {
            let bundle = node.bundle(id)?;
            let executions = bundle["bundleExecutions"].as_array().cloned();
            let executions = executions.unwrap_or_default();
            let started = executions.iter().filter(|it| it["isStarted"] == true);
            if started.count() == scale && executions.len() == scale {
                Ok(bundle)
            } else {
                Err(bundle.to_string())
            }
        })
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, number: usize) -> &Node {
        &self.nodes[number]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number]
    }
}
