//! Options that set keys of a `bundle.conf`: those of `bndl`, and of `conduct load`.

use std::num::NonZeroU16;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, ValueEnum};
use conduct_bundle::conf::SECRET_KEYS;
use conduct_hocon::{Path, Value};
use conduct_image::Platform;
use conduct_model::{BindProtocol, Check, EnvName, SecretName};

use super::container;

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ConfOptions {
    #[command(flatten)]
    pub keys: KeyOptions,
    #[command(flatten)]
    pub components: ComponentOptions,
    #[command(flatten)]
    pub check: CheckOptions,
    /// Variable that all components get as it stands; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable, help_heading = "Configuration")]
    pub env: Vec<(String, String)>,
    /// Variable whose $NAME and $(command) the node expands at each start; repeatable
    #[arg(long, value_name = "NAME=VALUE", value_parser = shell_variable, help_heading = "Configuration")]
    pub env_expand: Vec<(EnvName, String)>,
    #[command(flatten)]
    pub image: ImageOptions,
    /// Fill in missing keys with the usual values for this kind of application
    #[arg(long, value_name = "KIND", help_heading = "Defaults and validation")]
    pub with_defaults: Option<Defaults>,
    /// Skip this rule of the validation; repeatable
    #[arg(long, value_name = "RULE", help_heading = "Defaults and validation")]
    pub validation_exclude: Vec<ValidationRule>,
}

/// Keys of the top level.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Keys of the bundle")]
pub(crate) struct KeyOptions {
    /// Name of the bundle
    #[arg(long)]
    pub name: Option<String>,
    /// Version of the format of bundle.conf
    #[arg(long, value_name = "VERSION")]
    pub version: Option<String>,
    /// Bundles with equal values can replace each other
    #[arg(long, value_name = "VERSION")]
    pub compatibility_version: Option<String>,
    /// System: bundles whose instances form a cluster of their own
    #[arg(long)]
    pub system: Option<String>,
    /// Version of the system
    #[arg(long, value_name = "VERSION")]
    pub system_version: Option<String>,
    /// Processors for each instance, such as 0.5
    #[arg(long, value_name = "NUMBER", value_parser = number, allow_negative_numbers = true)]
    pub nr_of_cpus: Option<Value>,
    /// Memory for each instance, in bytes or such as 384MiB
    #[arg(long, value_name = "SIZE", value_parser = size, allow_negative_numbers = true)]
    pub memory: Option<Value>,
    /// Disk space for each instance, in bytes or such as 200MiB
    #[arg(long, value_name = "SIZE", value_parser = size, allow_negative_numbers = true)]
    pub disk_space: Option<Value>,
    /// Processors that an instance can use at most [default: no limit]
    #[arg(long, value_name = "NUMBER", value_parser = number)]
    pub cpu_limit: Option<Value>,
    /// Memory that an instance can use at most [default: --memory]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub memory_limit: Option<Value>,
    /// Disk space that an instance can use at most [default: --disk-space]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub disk_limit: Option<Value>,
    /// Network of an instance: own or host [default: own for images]
    #[arg(long, value_name = "KIND")]
    pub network: Option<String>,
    /// When an instance that has ended is replaced: on-failure, always or never [default: on-failure]
    #[arg(long, value_name = "POLICY")]
    pub restart: Option<String>,
    /// Time until an instance must be ready [default: 60s]
    #[arg(long, value_name = "TIME")]
    pub start_timeout: Option<String>,
    /// Time between the stop signal and SIGKILL [default: 10s, with volumes 60s]
    #[arg(long, value_name = "TIME")]
    pub stop_grace: Option<String>,
    /// Condition that a node must meet; repeatable, replaces all constraints
    #[arg(long = "constraint", value_name = "CONSTRAINT")]
    pub constraints: Vec<String>,
    /// Role that a node must have; repeatable, replaces all roles
    #[arg(long = "role", alias = "roles", value_name = "ROLE")]
    pub roles: Vec<String>,
    /// Tag, such as the release; repeatable, replaces all tags
    #[arg(long = "tag", value_name = "TAG")]
    pub tags: Vec<String>,
    /// Annotation; dots in the key nest; repeatable
    #[arg(long = "annotation", value_name = "KEY=VALUE", value_parser = annotation)]
    pub annotations: Vec<Annotation>,
    /// Secret of the bundle's system that instances get; keys: env, file, on-change, signal; repeatable
    ///
    /// Example: --secret db-password,env=DB_PASSWORD
    #[arg(long = "secret", value_name = "NAME[,KEY=VALUE…]", value_parser = secret)]
    pub secrets: Vec<(SecretName, Value)>,
}

/// The component that reports the start on behalf of the others.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Check")]
pub(crate) struct CheckOptions {
    /// Report the start when these addresses answer, such as '$WEB_HOST/health'
    #[arg(long = "check", value_name = "ADDRESS", num_args = 1.., value_parser = address)]
    pub addresses: Vec<String>,
    /// Seconds before the first try
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub initial_delay: Option<String>,
    /// Seconds that one try may take
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub connection_timeout: Option<String>,
    /// HTTP status that passes the check; repeatable [default: 2xx and 3xx]
    #[arg(long = "status", value_name = "STATUS", value_delimiter = ',', requires = "addresses")]
    pub statuses: Vec<u16>,
}

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Images")]
pub(crate) struct ImageOptions {
    /// Image to take, if the docker archive has several
    #[arg(long, value_name = "NAME")]
    pub image_name: Option<String>,
    /// Tag of the image
    #[arg(long, value_name = "TAG")]
    pub image_tag: Option<String>,
    /// Platform to take, if the image has several, such as linux/arm64 [default: this machine's]
    #[arg(long, value_name = "OS/ARCH[/VARIANT]")]
    pub platform: Option<Platform>,
    /// Make no endpoints for exposed ports
    #[arg(long)]
    pub no_default_endpoints: bool,
    /// Make no health checks: the program signals its start by itself
    #[arg(long)]
    pub no_default_check: bool,
    /// Make no volumes for the volumes of the image
    #[arg(long)]
    pub no_default_volumes: bool,
}

/// Kinds of applications, which differ in what they usually need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Defaults {
    Akka,
    Generic,
    Lagom,
    Play,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ValidationRule {
    /// Unknown keys are allowed
    PropertyNames,
    /// Keys may be missing
    Required,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Annotation {
    /// The keys that lead to it, from the outermost.
    pub keys: Vec<String>,
    pub value: String,
}

impl ConfOptions {
    /// Whether `conduct load` makes a configuration of these. Some matter only while a bundle is made.
    pub(crate) fn make_a_configuration(&self) -> bool {
        let changes_component = |edit: &Edit| !matches!(edit.change, Change::Description(_));
        !(self.keys.values().is_empty()
            && self.keys.annotations.is_empty()
            && self.keys.secrets.is_empty()
            && self.env.is_empty()
            && self.env_expand.is_empty()
            && self.check.addresses.is_empty())
            || self.components.edits.iter().any(changes_component)
    }
}

impl KeyOptions {
    /// The keys that are set, and their values. Annotations are merged with those that are there.
    pub(super) fn values(&self) -> Vec<(&'static str, Value)> {
        let texts = [
            ("name", &self.name),
            ("version", &self.version),
            ("compatibility-version", &self.compatibility_version),
            ("system", &self.system),
            ("system-version", &self.system_version),
            ("network", &self.network),
            ("restart", &self.restart),
        ];
        let texts = texts.map(|(key, text)| (key, text.as_deref().map(Value::from)));
        let numbers = [
            ("nr-of-cpus", self.nr_of_cpus.clone()),
            ("memory", self.memory.clone()),
            ("disk-space", self.disk_space.clone()),
            ("cpu-limit", self.cpu_limit.clone()),
            ("memory-limit", self.memory_limit.clone()),
            ("disk-limit", self.disk_limit.clone()),
            ("start-timeout", self.start_timeout.as_deref().map(container::duration)),
            ("stop-grace", self.stop_grace.as_deref().map(container::duration)),
        ];
        let lists =
            [("roles", &self.roles), ("tags", &self.tags), ("constraints", &self.constraints)];
        let lists = lists.map(|(key, words)| (key, (!words.is_empty()).then(|| unique(words))));
        let all = texts.into_iter().chain(numbers).chain(lists);
        all.filter_map(|(key, value)| Some((key, value?))).collect()
    }
}

fn unique(words: &[String]) -> Value {
    let is_first = |(at, word): &(usize, &String)| !words[..*at].contains(word);
    let words = words.iter().enumerate().filter(is_first);
    Value::list(words.map(|(_, word)| word.as_str().into()))
}

fn number(text: &str) -> Result<Value, String> {
    let value = Value::number(text.trim()).filter(|value| value.as_decimal().is_ok());
    value.ok_or_else(|| "it is not a number".to_owned())
}

/// In plain bytes, whatever the unit was: old readers know no others.
pub(crate) fn size(text: &str) -> Result<Value, String> {
    let bytes = Value::string(text).as_bytes();
    bytes.map(Value::from).map_err(|_| "a size is written 402653184 or 384MiB".to_owned())
}

fn seconds(text: &str) -> Result<String, String> {
    let check = Check::parse(["--initial-delay", text, "$X"]);
    check.map(|_| text.to_owned()).map_err(|error| error.to_string())
}

fn address(text: &str) -> Result<String, String> {
    if text.starts_with('-') {
        return Err("it is not an address".to_owned());
    }
    let hint = "addresses begin with $NAME, http:// or tcp://; write SOURCE before --check";
    Check::parse([text]).map(|_| text.to_owned()).map_err(|error| {
        let cause = std::error::Error::source(&error).map(|cause| format!("{cause}; "));
        format!("{}{hint}", cause.unwrap_or_default())
    })
}

pub(crate) fn variable(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("a variable is written NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn shell_variable(text: &str) -> Result<(EnvName, String), String> {
    let (name, value) = variable(text)?;
    Ok((name.parse::<EnvName>().map_err(|why| why.to_string())?, value))
}

pub(crate) fn secret(text: &str) -> Result<(SecretName, Value), String> {
    const FORM: &str = "write the name without its system, as in db-password,env=DB_PASSWORD";
    let mut parts = text.split(',');
    let name = parts.next().unwrap_or_default().parse().map_err(|why| format!("{why}; {FORM}"))?;
    let mut settings = Value::object();
    for part in parts {
        match part.split_once('=') {
            Some((key, value)) if SECRET_KEYS.contains(&key) => settings.set(&[key], value),
            _ => return Err(format!("{part:?} sets none of {}", SECRET_KEYS.join(", "))),
        }
    }
    Ok((name, settings))
}

fn annotation(text: &str) -> Result<Annotation, String> {
    let (key, value) = text.split_once('=').ok_or("an annotation is written KEY=VALUE")?;
    let keys: Vec<String> = if key.contains('"') {
        let path = Path::parse(key).map_err(|error| error.to_string())?;
        path.keys().map(str::to_owned).collect()
    } else {
        key.split('.').map(str::to_owned).collect()
    };
    if keys.iter().any(String::is_empty) {
        return Err("a part of the key is empty".to_owned());
    }
    Ok(Annotation { keys, value: value.to_owned() })
}

/// Options for components form groups: `--endpoint web --bind-port 0 --acl /shop` sets three things of
/// one endpoint, and a second `--endpoint` begins another. So their order counts, which clap's derive
/// cannot express.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ComponentOptions {
    pub edits: Vec<Edit>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Edit {
    /// None is the only component.
    pub component: Option<String>,
    pub change: Change,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Description(String),
    StartCommand(Vec<String>),
    Volume {
        name: String,
        /// Keys of `bundle.conf` with their values.
        keys: Vec<(String, String)>,
    },
    /// The first one replaces all endpoints of its component.
    Endpoint(EndpointOptions),
    /// A configuration is merged with its bundle. This removes what it would inherit of an endpoint
    /// with these keys.
    RemoveInherited {
        endpoint: String,
        keys: Vec<String>,
    },
    /// One of [`container::OPTIONS`].
    Setting {
        option: String,
        value: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EndpointOptions {
    pub name: String,
    /// None is that of the ACLs.
    pub bind_protocol: Option<BindProtocol>,
    /// 0 lets the node choose one.
    pub bind_port: u16,
    pub service_name: Option<String>,
    pub acls: Vec<AclOption>,
}

const HEADING: &str = "Keys of components (an option belongs to the one before it)";

/// Name, value and help of each. Switches have no value.
const COMPONENT_OPTIONS: [(&str, &str, &str); 13] = [
    ("description", "TEXT", "Description of a component"),
    ("start-command", "HOCON", "Start command of a component, such as '[\"web/bin/run\", \"-v\"]'"),
    (
        "volume",
        "NAME=PATH[,OPTION…]",
        "Volume of a component, with the options size=10GiB, owner=UID[:GID], mode=0750, shared, per-node; repeatable",
    ),
    ("endpoint", "NAME", "Endpoint of a component; repeatable, replaces all endpoints"),
    (
        "component",
        "NAME",
        "Component that the option before this one is for [default: the only one]",
    ),
    (
        "bind-protocol",
        "PROTOCOL",
        "Protocol of the endpoint: http, tcp or udp [default: that of its ACLs]",
    ),
    ("bind-port", "PORT", "Port of the endpoint [default: 0, the node chooses one]"),
    ("service-name", "NAME", "Service name of the endpoint"),
    (
        "acl",
        "[FAMILY:]VALUE",
        "Requests that the ingress passes to the endpoint: /path, tcp:[7000] or udp:[7000]; repeatable",
    ),
    ("path", "", "The ACL matches exactly this path"),
    ("path-beg", "", "The ACL matches paths that begin so [default]"),
    ("path-regex", "", "The ACL is a regular expression"),
    ("rewrite", "PATH", "Path that instances get instead of the path of the ACL"),
];

impl clap::Args for ComponentOptions {
    fn augment_args(command: Command) -> Command {
        let own = COMPONENT_OPTIONS.iter().map(|option| (HEADING, *option));
        let all = own.chain(container::OPTIONS.iter().map(|option| (container::HEADING, *option)));
        command.args(all.map(|(heading, (name, value, help))| {
            let arg = Arg::new(name)
                .long(name)
                .help(help)
                .help_heading(heading)
                .action(ArgAction::Append);
            match value {
                // Without a value of its own a switch would have no place in the order.
                "" => arg.num_args(0).default_missing_value(""),
                value => arg.value_name(value),
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ComponentOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ComponentOptions, clap::Error> {
        let mut given: Vec<(usize, &str, &String)> = Vec::new();
        for &(name, _, _) in COMPONENT_OPTIONS.iter().chain(container::OPTIONS) {
            let places = matches.indices_of(name).into_iter().flatten();
            let values = matches.get_many::<String>(name).into_iter().flatten();
            given.extend(places.zip(values).map(|(place, value)| (place, name, value)));
        }
        given.sort_unstable();
        let edits = group(given.into_iter().map(|(_, name, value)| (name, value.as_str())));
        match edits {
            Ok(edits) => Ok(ComponentOptions { edits }),
            Err(message) => {
                Err(clap::Error::raw(ErrorKind::ArgumentConflict, format!("{message}\n")))
            }
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = ComponentOptions::from_arg_matches(matches)?;
        Ok(())
    }
}

fn group<'a>(given: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Vec<Edit>, String> {
    let mut edits: Vec<Edit> = Vec::new();
    for (option, value) in given {
        match option {
            "description" | "start-command" | "volume" | "endpoint" => {
                edits.push(Edit { component: None, change: change(option, value)? });
            }
            _ if container::OPTIONS.iter().any(|(name, ..)| *name == option) => {
                let change = Change::Setting { option: option.to_owned(), value: value.to_owned() };
                edits.push(Edit { component: None, change });
            }
            "component" => {
                let edit = edits.last_mut().ok_or(
                    "--component must follow an --endpoint, --start-command or another option of a component",
                )?;
                if edit.component.replace(value.to_owned()).is_some() {
                    return Err("two --component follow the same option".to_owned());
                }
            }
            _ => {
                let endpoint = edits.iter_mut().rev().find_map(|edit| match &mut edit.change {
                    Change::Endpoint(endpoint) => Some(endpoint),
                    _ => None,
                });
                let endpoint =
                    endpoint.ok_or_else(|| format!("--{option} must follow an --endpoint"))?;
                endpoint.set(option, value)?;
            }
        }
    }
    for edit in &mut edits {
        if let Change::Endpoint(endpoint) = &mut edit.change {
            endpoint.derive_protocol()?;
        }
    }
    Ok(edits)
}

fn change(option: &str, value: &str) -> Result<Change, String> {
    Ok(match option {
        "description" => Change::Description(value.to_owned()),
        "start-command" => Change::StartCommand(
            container::command_words(value).map_err(|why| format!("--{option} {value}: {why}"))?,
        ),
        "volume" => volume(value).map_err(|why| format!("--volume {value}: {why}"))?,
        _ => Change::Endpoint(EndpointOptions {
            name: value.to_owned(),
            bind_protocol: None,
            bind_port: 0,
            service_name: None,
            acls: Vec::new(),
        }),
    })
}

/// The reader of `bundle.conf` checks the values. A process needs no path: `data=` or `data=,shared`.
fn volume(text: &str) -> Result<Change, String> {
    let mut parts = text.split(',');
    let start = parts.next().and_then(|it| it.split_once('=')).filter(|it| !it.0.is_empty());
    let (name, path) = start.ok_or("a volume is written NAME=PATH")?;
    let options = parts.map(|option| match option.split_once('=') {
        Some(pair @ ("size" | "owner" | "mode", _)) => Ok(pair),
        None if matches!(option, "shared" | "per-node") => Ok((option, "true")),
        _ => Err(format!("{option:?} is none of size=…, owner=…, mode=…, shared and per-node")),
    });
    let keys = (!path.is_empty()).then_some(Ok(("path", path))).into_iter().chain(options);
    let keys = keys.map(|pair| pair.map(|(key, value)| (key.to_owned(), value.to_owned())));
    Ok(Change::Volume { name: name.to_owned(), keys: keys.collect::<Result<_, _>>()? })
}

impl EndpointOptions {
    fn set(&mut self, option: &str, value: &str) -> Result<(), String> {
        match option {
            "bind-protocol" => {
                let protocol = value.parse();
                self.bind_protocol =
                    Some(protocol.map_err(|error| format!("--{option} {value}: {error}"))?);
            }
            "bind-port" => {
                self.bind_port = value.parse().map_err(|_| {
                    format!("--{option} {value}: a port is a number from 0 to 65535")
                })?;
            }
            "service-name" => self.service_name = Some(value.to_owned()),
            "acl" => self.acls.push(AclOption::new(value)),
            _ => {
                let acl = self.acls.last_mut();
                let acl = acl.ok_or_else(|| format!("--{option} must follow an --acl"))?;
                match option {
                    "path" => acl.matching = "path",
                    "path-beg" => acl.matching = PREFIX,
                    "path-regex" => acl.matching = REGEX,
                    _ => acl.rewrite = Some(value.to_owned()),
                }
            }
        }
        Ok(())
    }

    /// The ACLs decide about the protocol, unless an option does.
    fn derive_protocol(&mut self) -> Result<(), String> {
        let families = self.acls.iter().map(AclOption::family).collect::<Result<Vec<_>, _>>()?;
        let first = families.first().copied();
        if self.bind_protocol.is_none() && families.iter().any(|it| Some(*it) != first) {
            return Err(format!(
                "endpoint {} has ACLs of several families: add --bind-protocol",
                self.name
            ));
        }
        self.bind_protocol.get_or_insert(first.unwrap_or(BindProtocol::Tcp));
        Ok(())
    }
}

const PREFIX: &str = "path-beg";
const REGEX: &str = "path-regex";

/// `--acl`: a path, or ports behind `tcp:` or `udp:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AclOption {
    text: String,
    /// The key of `bundle.conf` that says how a path matches.
    matching: &'static str,
    rewrite: Option<String>,
}

impl AclOption {
    fn new(text: &str) -> AclOption {
        AclOption { text: text.to_owned(), matching: PREFIX, rewrite: None }
    }

    fn parts(&self) -> (Option<&str>, &str) {
        let is_word = |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_lowercase());
        match self.text.split_once(':') {
            Some((family, value)) if is_word(family) => (Some(family), value),
            _ => (None, &self.text),
        }
    }

    /// The family, if the value is one of its kind.
    pub(super) fn family(&self) -> Result<BindProtocol, String> {
        let wrong = |why: &str| Err(format!("--acl {}: {why}", self.text));
        let (word, value) = self.parts();
        let Ok(family) = word.unwrap_or("http").parse() else {
            return wrong("a family is http, tcp or udp");
        };
        match (family, self.ports()) {
            (BindProtocol::Http, Some(_)) if word.is_none() => {
                wrong("ports need their family in front, as in tcp:[7000]")
            }
            (BindProtocol::Http, _) if self.matching != REGEX && !value.starts_with('/') => {
                wrong("a path begins with /")
            }
            (BindProtocol::Http, _) => Ok(family),
            _ if self.rewrite.is_some() || self.matching != PREFIX => {
                wrong("--path, --path-regex and --rewrite are for http")
            }
            (_, None) => wrong("ports are written tcp:[7000, 7001]"),
            (_, Some(_)) => Ok(family),
        }
    }

    /// The requests that it adds to the ACL of its family.
    pub(super) fn requests(&self) -> Vec<Value> {
        if self.family() != Ok(BindProtocol::Http) {
            return self.ports().unwrap_or_default();
        }
        let mut request = Value::object();
        request.set(&[self.matching], self.parts().1);
        if let Some(rewrite) = &self.rewrite {
            request.set(&["rewrite"], rewrite.as_str());
        }
        vec![request]
    }

    fn ports(&self) -> Option<Vec<Value>> {
        let text = self.parts().1.trim();
        let list = text.strip_prefix('[').map_or(Some(text), |list| list.strip_suffix(']'))?;
        let port = |text: &str| text.trim().parse::<NonZeroU16>().ok();
        list.split(',').map(|text| Some(Value::from(u32::from(port(text)?.get())))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    #[command(disable_version_flag = true)]
    struct Cli {
        #[command(flatten)]
        options: ConfOptions,
    }

    fn parse(line: &str) -> Result<ConfOptions, String> {
        let words = std::iter::once("test").chain(line.split_whitespace());
        Cli::try_parse_from(words).map(|cli| cli.options).map_err(|error| error.to_string())
    }

    #[test]
    fn misplaced_and_malformed_options_are_refused_with_the_reason() {
        for (line, message) in [
            ("--component x", "--component must follow an --endpoint, --start-command"),
            ("--bind-port 1", "--bind-port must follow an --endpoint"),
            ("--endpoint e --rewrite /x", "--rewrite must follow an --acl"),
            ("--endpoint e --component a --component b", "two --component"),
            ("--endpoint e --bind-port 65536", "a port is a number"),
            ("--endpoint e --acl tcp:[1] --acl /x", "add --bind-protocol"),
            ("--endpoint e --acl orders", "a path begins with /"),
            ("--endpoint e --acl 7000", "ports need their family"),
            ("--endpoint e --acl tcp:[0]", "ports are written"),
            ("--endpoint e --acl tcp:[7000] --path", "are for http"),
            ("--start-command run", "a list of words"),
            ("--annotation a..b=x", "a part of the key is empty"),
            ("--memory -1", "--memory"),
            ("--check $A_HOST shop.zip", "write SOURCE before --check"),
        ] {
            let error = parse(line).expect_err(line);
            assert!(error.contains(message), "{line}: {error}");
        }
    }

    #[test]
    fn annotations_nest_by_dots_unless_quoted() {
        let keys = |text: &str| annotation(text).map(|annotation| annotation.keys.join("|"));
        assert_eq!(keys("a.b=x=y"), Ok("a|b".to_owned()));
        assert_eq!(keys("\"a.b\".c=x"), Ok("a.b|c".to_owned()));
    }

    #[test]
    fn only_options_that_a_cluster_sees_make_a_configuration() {
        let makes = |line: &str| parse(line).expect(line).make_a_configuration();
        for line in ["--memory 5", "--env A=b", "--endpoint e", "--tag x", "--check $A_HOST"] {
            assert!(makes(line), "{line}");
        }
        for line in
            ["", "--description d", "--image-tag x", "--with-defaults play", "--initial-delay 3"]
        {
            assert!(!makes(line), "{line}");
        }
    }
}
