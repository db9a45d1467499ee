//! The options of `sandbox run` that describe nodes, and the daemons that come of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, ValueEnum};
use conduct_client::terminal::{Exit, Failure};

use crate::place::Folder;
use crate::record::{CLUSTER_PORT, Duty, INGRESS_HTTPS_PORT, INGRESS_STATUS_PORT, Node};

/// More are a typing error.
const NODES_MAX: usize = 250;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct NodeOptions {
    /// Number of nodes, or CORES:AGENTS: how many keep the state, and how many run instances
    /// [default: 3]
    #[arg(
        short = 'n',
        long = "nodes",
        aliases = ["nr-of-instances", "nr-of-containers"],
        value_name = "N",
        hide_default_value = true,
        default_value = "3"
    )]
    pub shape: Shape,
    #[command(flatten)]
    pub groups: Groups,
    /// Start no ingress
    #[arg(long)]
    no_default_features: bool,
    /// Port of the ingress, where requests from outside reach services
    #[arg(
        long,
        value_name = "PORT",
        env = "BUNDLE_HTTP_PORT",
        hide_env_values = true,
        default_value = "9000",
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    bundle_http_port: u16,
    /// Variable for all daemons; repeatable
    #[arg(short, long, value_name = "K=V", value_parser = pair)]
    env: Vec<(String, String)>,
    /// Variable for the daemons of core nodes; repeatable
    #[arg(long, value_name = "K=V", value_parser = pair, hide_short_help = true)]
    env_core: Vec<(String, String)>,
    /// Variable for the daemons of agent nodes; repeatable
    #[arg(long, value_name = "K=V", value_parser = pair, hide_short_help = true)]
    env_agent: Vec<(String, String)>,
    /// Argument for all daemons, such as -Dconduct.start-timeout=5s; repeatable
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    arg: Vec<String>,
    /// Argument for the daemons of core nodes; repeatable
    #[arg(long, value_name = "ARG", allow_hyphen_values = true, hide_short_help = true)]
    arg_core: Vec<String>,
    /// Argument for the daemons of agent nodes; repeatable
    #[arg(long, value_name = "ARG", allow_hyphen_values = true, hide_short_help = true)]
    arg_agent: Vec<String>,
    /// Log level of the daemons
    #[arg(short, long, value_name = "LEVEL", default_value = "info")]
    log_level: Level,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Level {
    Error,
    #[value(alias = "warning")]
    Warn,
    Info,
    Debug,
    Trace,
}

fn pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let (name, value) = pair.ok_or("a variable is written NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// How many nodes keep state, and how many run instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shape {
    cores: usize,
    agents: usize,
}

impl FromStr for Shape {
    type Err = String;

    fn from_str(text: &str) -> Result<Shape, String> {
        let number = |text: &str| match text.parse() {
            Ok(number @ 1..=NODES_MAX) => Ok(number),
            Ok(_) => Err(format!("1 to {NODES_MAX} nodes are possible")),
            Err(_) => Err("it is a number of nodes, or CORES:AGENTS such as 1:3".to_owned()),
        };
        let (cores, agents) = text.split_once(':').unwrap_or((text, text));
        Ok(Shape { cores: number(cores)?, agents: number(agents)? })
    }
}

impl Shape {
    pub(crate) fn duties(self) -> Vec<Duty> {
        let duty = |at| match (at < self.cores, at < self.agents) {
            (true, true) => Duty::Both,
            (true, false) => Duty::Core,
            _ => Duty::Agent,
        };
        (0..self.cores.max(self.agents)).map(duty).collect()
    }
}

/// Options with several words, which clap's derive would join: `-r a b -r c` are two groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Groups {
    /// Nodes take them in turn.
    pub roles: Vec<Vec<String>>,
    pub features: Vec<Vec<String>>,
}

impl clap::Args for Groups {
    fn augment_args(command: Command) -> Command {
        let group = |name: &'static str| Arg::new(name).num_args(1..).action(ArgAction::Append);
        let role = group("role").short('r').long("role").alias("conductr-role").value_name("ROLE");
        let feature = group("feature").short('f').long("feature").value_name("NAME").hide(true);
        command.arg(role.help("Roles of a node; repeat the option for the next node")).arg(feature)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Groups::augment_args(command)
    }
}

impl FromArgMatches for Groups {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Groups, clap::Error> {
        let groups = |name: &str| {
            let groups = matches.get_occurrences::<String>(name).into_iter().flatten();
            groups.map(|words| words.cloned().collect()).collect()
        };
        Ok(Groups { roles: groups("role"), features: groups("feature") })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Groups::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The features that start a bundle.
pub(crate) const LOGGING: &str = "logging";
pub(crate) const VISUALIZATION: &str = "visualization";

/// The other features of ConductR's sandbox, and what replaces them.
const FEATURES: [(&str, &str); 5] = [
    ("proxying", "every node has an ingress"),
    ("lite-logging", "every node keeps the output of its instances: conduct logs BUNDLE"),
    ("oci-in-docker", "containers run through runc, without Docker"),
    ("continuous-delivery", "use conduct load and conduct run"),
    ("monitoring", "every node has /metrics at its control port"),
];

impl NodeOptions {
    /// A note for each feature that is asked for.
    pub(crate) fn feature_notes(&self) -> Result<Vec<String>, Failure> {
        let asked: Vec<&str> =
            self.groups.features.iter().filter_map(|words| Some(words.first()?.as_str())).collect();
        if asked.contains(&LOGGING) && asked.contains(&"lite-logging") {
            return Err(Failure::new(
                Exit::Failed,
                "features logging and lite-logging exclude each other",
            ));
        }
        let note = |name: &&str| match FEATURES.iter().find(|(known, _)| known == name) {
            Some((name, replacement)) => {
                Ok(format!("Feature {name} is not needed: {replacement}."))
            }
            None => {
                let known: Vec<&str> = FEATURES
                    .iter()
                    .map(|(name, _)| *name)
                    .chain([LOGGING, VISUALIZATION])
                    .collect();
                let failure =
                    Failure::new(Exit::Failed, format_args!("there is no feature {name}"));
                Err(failure.detail(format_args!("features: {}", known.join(", "))))
            }
        };
        asked.iter().filter(|it| ![LOGGING, VISUALIZATION].contains(it)).map(note).collect()
    }

    pub(crate) fn has_feature(&self, name: &str) -> bool {
        self.groups.features.iter().any(|words| words[0] == name)
    }

    pub(crate) fn ingress_port(&self) -> Option<u16> {
        let is_asked = self.has_feature("proxying");
        (is_asked || !self.no_default_features).then_some(self.bundle_http_port)
    }

    /// The nodes, each at one of `addresses`.
    pub(crate) fn nodes(&self, folder: &Folder, addresses: &[IpAddr]) -> Vec<Node> {
        let places = self.shape.duties().into_iter().zip(addresses).enumerate();
        let node = |(at, (duty, address)): (usize, (Duty, &IpAddr))| {
            let groups = &self.groups.roles;
            let roles =
                if groups.is_empty() { Vec::new() } else { groups[at % groups.len()].clone() };
            let mut node = Node {
                number: at + 1,
                address: *address,
                duty,
                roles,
                words: Vec::new(),
                environment: self.environment(folder, duty),
                process: None,
                was_killed: false,
                is_off: false,
                cut_from: BTreeSet::new(),
            };
            node.words = self.words(folder, &node, addresses[0]);
            node
        };
        places.map(node).collect()
    }

    fn words(&self, folder: &Folder, node: &Node, first: IpAddr) -> Vec<String> {
        let mut words = vec![
            format!("-Dconduct.ip={}", value(&node.address.to_string())),
            mark(folder, node.number),
        ];
        let mut set =
            |setting: &str, value: &str| words.push(format!("-Dconduct.{setting}={value}"));
        set(
            "duty",
            match node.duty {
                Duty::Both => "both",
                Duty::Core => "core",
                Duty::Agent => "agent",
            },
        );
        if node.number > 1 {
            let seed = std::net::SocketAddr::new(first, CLUSTER_PORT);
            set("seeds", &format!("[{}]", quoted(&seed.to_string())));
        }
        if !node.roles.is_empty() {
            let roles: Vec<String> = node.roles.iter().map(|role| quoted(role)).collect();
            set("roles", &format!("[{}]", roles.join(", ")));
            set("match-roles", "all");
        }
        // Nobody else can reach a sandbox, so nobody has to log in.
        set("control.anonymous", "on");
        // A sandbox also starts on a machine that forbids namespaces, with a warning.
        set("isolation.mode", "auto");
        if let Some(port) = self.ingress_port() {
            set("ingress.enabled", "on");
            set("ingress.port", &port.to_string());
            set("ingress.status-port", &INGRESS_STATUS_PORT.to_string());
            if node.number == 1 {
                // Names such as shop.localhost lead here. Of several sandboxes, the first one gets the port.
                set("ingress.public-ip", "127.0.0.1");
                set("ingress.public-port", "0");
                set("ingress.public-https-port", &INGRESS_HTTPS_PORT.to_string());
            }
        } else {
            set("ingress.enabled", "off");
        }
        let level = self.log_level.to_possible_value().expect("no level is skipped");
        set("log.level", level.get_name());
        set("log.format", "human");
        set("testing.cut-file", &value(&folder.cut(node.number).display().to_string()));
        words.extend(for_duty(node.duty, &self.arg, &self.arg_core, &self.arg_agent));
        words
    }

    fn environment(&self, folder: &Folder, duty: Duty) -> BTreeMap<String, String> {
        let home = ("HOME".to_owned(), folder.home().display().to_string());
        let own = for_duty(duty, &self.env, &self.env_core, &self.env_agent);
        std::iter::once(home).chain(own).collect()
    }
}

/// What is for all nodes, then what is for this kind, which overrides it.
fn for_duty<'a, T: Clone>(
    duty: Duty,
    all: &'a [T],
    core: &'a [T],
    agent: &'a [T],
) -> impl Iterator<Item = T> + 'a {
    let core = core.iter().filter(move |_| duty.is_core());
    all.iter().chain(core).chain(agent.iter().filter(move |_| duty.is_agent())).cloned()
}

/// The argument by which the daemon of a node is found among all processes.
pub(crate) fn mark(folder: &Folder, number: usize) -> String {
    format!("-Dconduct.state-dir={}", value(&folder.state(number).display().to_string()))
}

/// Quoted only where it has to be, so that lists of processes stay readable.
fn value(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '-' | '_');
    if text.chars().all(is_plain) && !text.contains("//") { text.to_owned() } else { quoted(text) }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        options: NodeOptions,
    }

    fn plan(line: &str) -> Vec<Node> {
        let words = std::iter::once("test").chain(line.split_whitespace());
        let options =
            Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}")).options;
        let addresses: Vec<IpAddr> = (1..=9).map(|last| [127, 0, 10, last].into()).collect();
        options.nodes(&Folder::new("/s/x"), &addresses)
    }

    fn has(node: &Node, word: &str) -> bool {
        node.words.iter().any(|one| one.contains(word))
    }

    #[test]
    fn the_first_node_founds_the_cluster_and_the_others_join_it() {
        let nodes = plan("-n 2");
        assert_eq!(nodes.len(), 2);
        assert!(!has(&nodes[0], "conduct.seeds"));
        assert!(has(&nodes[1], "-Dconduct.seeds=[\"127.0.10.1:9004\"]"));
        assert!(has(&nodes[1], "-Dconduct.ip=127.0.10.2"));
        assert!(nodes[1].words.contains(&mark(&Folder::new("/s/x"), 2)));
        assert_eq!(mark(&Folder::new("/s/a b\"c"), 1), r#"-Dconduct.state-dir="/s/a b\"c/node-1""#);
    }

    #[test]
    fn nodes_take_roles_in_turn_and_both_duties_as_long_as_both_numbers_reach() {
        let nodes = plan("-n 2:3 -r a b -r c --no-default-features");
        let roles: Vec<String> = nodes.iter().map(|node| node.roles.join(" ")).collect();
        assert_eq!(roles, ["a b", "c", "a b"]);
        assert_eq!(
            nodes.iter().map(|node| node.duty).collect::<Vec<_>>(),
            [Duty::Both, Duty::Both, Duty::Agent]
        );
        assert!(
            has(&nodes[2], "-Dconduct.roles=[\"a\", \"b\"]") && has(&nodes[2], "match-roles=all")
        );
        assert!(has(&nodes[0], "ingress.enabled=off"));
        assert!(has(&plan("--bundle-http-port 9100")[0], "ingress.port=9100"));
        assert!(!has(&plan("")[0], "match-roles"));
        for text in ["", "x", "0", "3:0", "3:", "1:2:3", "-1", "251"] {
            assert!(text.parse::<Shape>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn options_for_one_kind_of_node_come_last() {
        let nodes = plan(
            "-n 1:2 --arg -Dx=1 --arg-core -Dcore=1 --arg-agent -Da=1 -e K=all --env-core K=core",
        );
        assert!(nodes[0].words.ends_with(&["-Dx=1".into(), "-Dcore=1".into(), "-Da=1".into()]));
        assert!(nodes[1].words.ends_with(&["-Dx=1".into(), "-Da=1".into()]));
        assert_eq!((&*nodes[0].environment["K"], &*nodes[1].environment["K"]), ("core", "all"));
        assert_eq!(nodes[1].environment["HOME"], "/s/x/home");
    }
}
