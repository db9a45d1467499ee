//! Starts and controls multi-node test clusters.

use std::ops::{Index, IndexMut};
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::addresses::Addresses;
use crate::node::Node;
use crate::{Bundle, CommandOutput, Instance, binary, eventually, run, test_timeout, within};

/// A test cluster, with reserved loopback addresses and a temporary directory for its files.
#[derive(Debug)]
pub struct Cluster {
    // Field order is drop order: kill the processes before releasing addresses and files.
    nodes: Vec<Node>,
    addresses: Addresses,
    dir: TempDir,
    settings: Vec<String>,
    is_traced: bool,
}

impl Cluster {
    /// Starts a cluster and loads a minimal bundle without running it. Also returns the bundle ID.
    #[track_caller]
    pub fn with_app(nodes: u8) -> (Cluster, String) {
        let cluster = Cluster::start(nodes);
        let id = cluster.load(0, &Bundle::ready(cluster.dir(), "app", ""));
        (cluster, id)
    }

    /// Starts a cluster and runs `instances` instances of a minimal bundle. Also returns the bundle
    /// ID.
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

    /// Starts a cluster as [`Cluster::start`] does, and applies `settings` to all nodes.
    pub fn with(nodes: u8, settings: &[&str]) -> Cluster {
        Cluster::create(nodes, settings, false)
    }

    /// Starts a cluster as [`Cluster::with`] does, and makes its nodes write event traces for
    /// [`Cluster::check_traces`].
    pub fn traced(nodes: u8, settings: &[&str]) -> Cluster {
        Cluster::create(nodes, settings, true)
    }

    fn create(nodes: u8, settings: &[&str], is_traced: bool) -> Cluster {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            addresses: Addresses::reserve(),
            dir: tempfile::tempdir().expect("a directory"),
            settings: settings.iter().map(|setting| (*setting).to_owned()).collect(),
            is_traced,
        };

        for _ in 0..nodes {
            let node = cluster.add();
            cluster.start_node(node);
        }
        cluster.settle();
        cluster
    }

    /// Adds a node and creates its keys, but does not start it. Returns its index.
    pub fn add(&mut self) -> usize {
        let number = self.nodes.len();
        let ip = self.addresses.ip(number as u8 + 1);
        let dir = self.dir.path().join(format!("n{}", number + 1));
        let mut node = Node::new(ip, &dir, &self.settings);
        if self.is_traced {
            node.enable_trace();
        }

        let credentials = node.init(self.nodes.first().map(Node::dir));
        let known = self.nodes.first().and_then(Node::credentials).map(str::to_owned);
        if let Some(admin) = credentials.or(known) {
            node.log_in(&admin);
        }

        self.nodes.push(node);
        number
    }

    /// Adds a node without starting it. Unlike with [`Cluster::add`], the node gets its keys by
    /// joining with a token.
    pub fn add_by_token(&mut self) -> usize {
        self.add_joining(&self.settings.clone())
    }

    /// Adds an agent, a node that only runs instances. It joins with a token, as in
    /// [`Cluster::add_by_token`].
    pub fn add_agent(&mut self) -> usize {
        self.add_joining(&[&self.settings[..], &["conduct.node-type=agent".to_owned()]].concat())
    }

    fn add_joining(&mut self, settings: &[String]) -> usize {
        let number = self.nodes.len();
        let ip = self.addresses.ip(number as u8 + 1);
        let dir = self.dir.path().join(format!("n{}", number + 1));
        let mut node = Node::new(ip, &dir, settings);
        self.join(&node).ok();
        if let Some(credentials) = self.nodes[0].credentials() {
            node.log_in(credentials);
        }
        self.nodes.push(node);
        number
    }

    /// Runs `conductd join` for `node` with a join token issued by the first node.
    pub fn join(&self, node: &Node) -> CommandOutput {
        node.join(self.nodes[0].ip(), &self.nodes[0].join_token())
    }

    /// Starts a node, using all other nodes as its seed nodes for joining the cluster.
    pub fn start_node(&mut self, number: usize) {
        self.start_node_with(number, &[]);
    }

    /// Starts a node as [`Cluster::start_node`] does, with additional settings that apply only
    /// until its daemon exits.
    pub fn start_node_with(&mut self, number: usize, settings: &[&str]) {
        let seeds: Vec<String> =
            self.nodes.iter().map(|node| format!("\"{}:9004\"", node.ip())).collect();
        // The first node has no seeds.
        let seeds = match number {
            0 if self.nodes.len() == 1 => String::new(),
            _ => seeds.join(","),
        };
        let mut all = vec![format!("conduct.seeds=[{seeds}]")];
        all.extend(settings.iter().map(|setting| (*setting).to_owned()));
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
                    .map_or(0, |all| all.iter().filter(|member| member["status"] == "Up").count());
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

    /// Runs the simulator's invariant checker on the traces of all nodes, and returns its output.
    #[track_caller]
    pub fn check_traces(&self) -> String {
        let files = self.nodes.iter().map(Node::trace_file);
        let mut checker = Command::new(binary("conduct-sim"));
        let output = run(checker.arg("--check").args(files));
        assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
        output.stdout
    }

    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the index of the node that runs `instance`.
    pub fn number_of(&self, instance: &Instance) -> usize {
        let position = self.nodes.iter().position(|node| node.ip().to_string() == instance.host);
        position.expect("instances run on nodes of the cluster")
    }

    /// Returns a temporary directory for test files, which is removed when the cluster is dropped.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Loads a bundle through a node, waits until all nodes list it, and returns its ID.
    #[track_caller]
    pub fn load(&self, through: usize, bundle: &Bundle) -> String {
        let id = self.nodes[through].load(bundle);
        for node in &self.nodes {
            eventually("all nodes know the bundle", || node.bundle(&id).map(|_| ()));
        }
        id
    }

    /// Scales a bundle through a node and waits until the instances are ready. Returns the bundle's
    /// JSON as reported by that node.
    #[track_caller]
    pub fn run(&self, through: usize, id: &str, scale: usize) -> Value {
        self.nodes[through].scale(id, scale);
        self.wait_running(through, id, scale)
    }

    /// Waits until a node reports exactly `scale` instances of a bundle, all of them ready.
    #[track_caller]
    pub fn wait_running(&self, through: usize, id: &str, scale: usize) -> Value {
        let node = &self.nodes[through];
        within(test_timeout(), &format!("{scale} instances of {id} are ready"), || {
            let bundle = node.bundle(id)?;
            let executions = bundle["bundleExecutions"].as_array().cloned();
            let executions = executions.unwrap_or_default();
            let started = executions.iter().filter(|execution| execution["isStarted"] == true);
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
