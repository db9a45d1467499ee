//! A bundle as its `bundle.conf` describes it.

use std::borrow::Borrow;
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use crate::acl::Acl;
use crate::check::{Check, Liveness};
use crate::choices::{BindProtocol, FileSystemType, Network, OnQuarantine, Restart, StopSignal};
use crate::container::{Container, HealthChecks, Mount};
use crate::names::{
    BundleName, CompatibilityVersion, ComponentName, EndpointName, FormatVersion, Hostname,
    ServiceName, Tag, VolumeName, text_type,
};
use crate::{
    Constraint, Networking, Resources, Roles, SecretUse, SnapshotPolicy, SortedMap, Span, Spread,
    System, Volume, VolumeAccess, VolumeUse,
};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Descriptor {
    /// Of the descriptor's format.
    pub version: FormatVersion,
    pub name: BundleName,
    pub compatibility_version: CompatibilityVersion,
    pub system: System,
    /// What a node must have free for an instance.
    pub resources: Resources,
    pub roles: Roles,
    pub tags: Vec<Tag>,
    pub annotations: Annotations,
    /// At least one.
    pub components: SortedMap<ComponentName, Component>,
    /// Whether two instances must never run at the same time, even while the cluster is partitioned.
    pub exclusive: bool,
    /// NFS and CIFS volumes whose writers the scheduler limits. They tie no instance to a node.
    pub remote_volumes: Vec<VolumeUse>,
    pub on_quarantine: OnQuarantine,
    /// Instances on one node.
    pub max_per_node: NonZeroU32,
    /// How long an instance may take to end before it is killed. None is the node's default.
    pub stop_grace: Option<Span>,
    /// How long an instance may take to signal its start. None is the node's default.
    pub start_timeout: Option<Span>,
    pub secrets: Vec<SecretUse>,
    pub restart: Restart,
    pub constraints: Vec<Constraint>,
    pub spread: Spread,
    /// Thousandths of a processor that an instance can use at most. `resources` has its weight.
    pub cpu_limit_millis: Option<u64>,
    /// Lets an instance use more memory than `resources` reserves for it.
    pub memory_limit_bytes: Option<u64>,
    /// The same for disk space.
    pub disk_limit_bytes: Option<u64>,
    /// None leaves the choice to the runtime, which looks at the kinds of the components.
    pub network: Option<Network>,
    /// Instances of the same system reach all endpoints of this bundle by these names.
    pub hostnames: Vec<Hostname>,
    pub networking: Networking,
}

/// One process or container of a bundle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Component {
    pub description: String,
    pub file_system_type: FileSystemType,
    /// If it is empty, the image says what to run.
    pub start_command: Vec<Word>,
    pub endpoints: SortedMap<EndpointName, Endpoint>,
    pub volumes: SortedMap<VolumeName, Volume>,
    /// If the start command is `check`.
    pub check: Option<Check>,
    /// Variables that the program gets as they stand.
    pub environment: SortedMap<String, String>,
    /// None is the signal of the image, or SIGTERM.
    pub stop_signal: Option<StopSignal>,
    pub health: Option<HealthChecks>,
    pub container: Container,
}

/// Something that a component listens on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    pub bind_protocol: BindProtocol,
    /// 0 if the node assigns a port.
    pub bind_port: u16,
    /// None hides the endpoint from the service locator.
    pub service_name: Option<ServiceName>,
    /// Callers outside of the cluster reach only endpoints with ACLs.
    pub acls: Vec<Acl>,
}

impl Descriptor {
    /// Whether a new instance may start while the one that it replaces still runs. It may not if the
    /// two would share files or ports.
    pub fn can_overlap(&self) -> bool {
        let has_ports = |it: &Component| it.endpoints.values().any(|it| it.bind_port != 0);
        let conflicts = |it: &Component| {
            let is_process = it.file_system_type == FileSystemType::Universal;
            let mut mounts = it.container.mounts.values();
            !it.volumes.is_empty()
                || mounts.any(|it| matches!(it, Mount::Host(it) if !it.read_only))
                || self.network.map_or(is_process && has_ports(it), |it| it == Network::Host)
        };
        !self.exclusive
            && self.remote_volumes.is_empty()
            && !self.components.values().any(conflicts)
    }

    pub const MAX_PER_NODE_DEFAULT: NonZeroU32 = NonZeroU32::MIN;

    /// The endpoints of all components. No two have the same name.
    pub fn endpoints(&self) -> impl Iterator<Item = (&EndpointName, &Endpoint)> {
        self.components.values().flat_map(|component| &component.endpoints)
    }

    /// The volumes of all components, each once. The path is that of any of its components.
    pub fn volumes(&self) -> SortedMap<&VolumeName, &Volume> {
        self.components.values().flat_map(|component| &component.volumes).collect()
    }

    /// Each with the first component that declares it.
    pub fn snapshot_policies(&self) -> SortedMap<VolumeName, SnapshotPolicy> {
        let policies = self.components.iter().rev().flat_map(|(component, declared)| {
            declared.volumes.iter().filter_map(move |(name, volume)| {
                let component = Some(component.to_string());
                Some((name.clone(), SnapshotPolicy { component, ..volume.snapshots.clone()? }))
            })
        });
        policies.collect()
    }

    /// The volumes that the cluster keeps track of.
    pub fn volume_uses(&self) -> Vec<VolumeUse> {
        let all = self.volumes().into_iter();
        let tracked = all.filter(|(_, volume)| volume.access != VolumeAccess::PerNode);
        let uses = tracked.map(|(name, volume)| VolumeUse {
            name: name.clone(),
            size_bytes: volume.size_bytes,
            access: volume.access.clone(),
            is_mirrored: volume.is_mirrored,
        });
        uses.collect()
    }

    /// The names that have a check, sorted.
    pub fn checked_names(&self) -> Vec<&Hostname> {
        let checks = self.components.values().flat_map(|it| &it.health);
        let mut names: Vec<_> = checks.flat_map(|it| it.names.keys()).collect();
        names.sort();
        names
    }

    /// The components that an instance consists of: all but checks.
    pub fn main_components(&self) -> impl Iterator<Item = (&ComponentName, &Component)> {
        self.components.iter().filter(|(_, component)| component.check.is_none())
    }

    /// The checks that go on after the start.
    pub fn liveness(&self) -> impl Iterator<Item = (&ComponentName, &Check, &Liveness)> {
        self.components.iter().filter_map(|(name, component)| {
            let check = component.check.as_ref()?;
            Some((name, check, check.liveness.as_ref()?))
        })
    }
}

/// Values that a descriptor carries for others. Dots in a name nest.
pub type Annotations = SortedMap<String, Annotation>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Annotation {
    Null,
    Bool(bool),
    /// As it was written.
    Number(String),
    Text(String),
    List(Vec<Annotation>),
    Map(Annotations),
}

impl Annotation {
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Annotation::Text(text) => Some(text),
            _ => None,
        }
    }

    /// `path` has a name for each level: `com`, `example`, `team`.
    pub fn find<'a>(annotations: &'a Annotations, path: &[&str]) -> Option<&'a Annotation> {
        let (first, rest) = path.split_first()?;
        let found = annotations.get(*first)?;
        match found {
            _ if rest.is_empty() => Some(found),
            Annotation::Map(inner) => Annotation::find(inner, rest),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandWordError {
    #[error("a word of a command cannot hold the control character {0:?}")]
    Control(char),
    #[error("a word of a command has at most {max} bytes, this has {0}", max = Word::BYTES_MAX)]
    Long(usize),
    #[error("the command that begins with $( has no end")]
    Unclosed,
    #[error("only a variable's name can stand between ${{ and }}")]
    Braces,
}

text_type!(
    /// A word of a start command. Only `$VAR`, `${VAR}` and `$(command)` have a meaning; spaces,
    /// quotes, braces and all else stand for themselves.
    Word, CommandWordError, |text| {
        if let Some(control) = text.chars().find(|c| c.is_control()) {
            return Err(CommandWordError::Control(control));
        }
        if text.len() > Word::BYTES_MAX {
            return Err(CommandWordError::Long(text.len()));
        }
        let mut rest = text;
        while !rest.is_empty() {
            (_, rest) = next_part(rest)?;
        }
        Ok(())
    }
);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part<'a> {
    Text(&'a str),
    /// The value of this variable, as one piece.
    Variable(&'a str),
    /// The output of this command of bash.
    Command(&'a str),
}

impl Word {
    pub const BYTES_MAX: usize = 8192;

    /// A script has to quote texts and variables, and has nothing to quote in commands.
    pub fn parts(&self) -> impl Iterator<Item = Part<'_>> {
        let mut rest = self.as_str();
        std::iter::from_fn(move || {
            let (part, behind) = next_part(rest).ok().filter(|_| !rest.is_empty())?;
            rest = behind;
            Some(part)
        })
    }
}

/// Takes the first part off a text.
fn next_part(text: &str) -> Result<(Part<'_>, &str), CommandWordError> {
    if let Some(command) = text.strip_prefix("$(") {
        let end = command_end(command).ok_or(CommandWordError::Unclosed)?;
        return Ok((Part::Command(&command[..end]), &command[end + 1..]));
    }
    if let Some(braced) = text.strip_prefix("${") {
        let end = name_end(braced);
        let behind = braced[end..].strip_prefix('}').filter(|_| end > 0);
        return Ok((Part::Variable(&braced[..end]), behind.ok_or(CommandWordError::Braces)?));
    }
    if let Some(name) = text.strip_prefix('$') {
        let end = name_end(name);
        if end > 0 {
            return Ok((Part::Variable(&name[..end]), &name[end..]));
        }
    }
    // A dollar that begins nothing is text, as is all up to the next dollar.
    let next_dollar = text.char_indices().skip(1).find(|(_, c)| *c == '$');
    let (part, behind) = text.split_at(next_dollar.map_or(text.len(), |(at, _)| at));
    Ok((Part::Text(part), behind))
}

/// The length of the variable's name that a text begins with.
fn name_end(text: &str) -> usize {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return 0;
    }
    text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len())
}

/// Where the parenthesis is that closes a command, behind quotes and inner parentheses.
fn command_end(text: &str) -> Option<usize> {
    let mut depth = 0;
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some('"') | None, '\\') => {
                chars.next();
            }
            (None, '\'' | '"') => quote = Some(c),
            (None, '(') => depth += 1,
            (None, ')') if depth == 0 => return Some(at),
            (None, ')') => depth -= 1,
            (Some(_) | None, _) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_annotation_is_found_by_its_names() {
        let inner = Annotations::from([("team".to_owned(), Annotation::Text("shop".to_owned()))]);
        let all = Annotations::from([("com".to_owned(), Annotation::Map(inner))]);
        let found = Annotation::find(&all, &["com", "team"]).unwrap();
        assert_eq!(found.as_text(), Some("shop"));
        assert_eq!(Annotation::find(&all, &["com", "team", "x"]), None);
        assert_eq!(Annotation::find(&all, &[]), None);
    }

    fn parts(text: &str) -> Vec<Part<'static>> {
        let word: Word = text.parse().unwrap();
        Box::leak(Box::new(word)).parts().collect()
    }

    #[test]
    fn only_variables_and_commands_mean_anything() {
        assert_eq!(parts("-Dx={a b}\"';|&"), [Part::Text("-Dx={a b}\"';|&")]);
        assert_eq!(
            parts("http://$WEB_BIND_IP:${WEB_BIND_PORT}/x"),
            [
                Part::Text("http://"),
                Part::Variable("WEB_BIND_IP"),
                Part::Text(":"),
                Part::Variable("WEB_BIND_PORT"),
                Part::Text("/x"),
            ]
        );
        assert_eq!(
            parts("a$(echo \")\" (b) '(')c"),
            [Part::Text("a"), Part::Command("echo \")\" (b) '('"), Part::Text("c")]
        );
        assert_eq!(parts("$5$$?"), [Part::Text("$5"), Part::Text("$"), Part::Text("$?")]);
        assert_eq!(parts("ä$A"), [Part::Text("ä"), Part::Variable("A")]);
        assert_eq!(parts(""), []);
    }

    #[test]
    fn what_no_shell_could_finish_is_refused() {
        let refused = |text: &str| text.parse::<Word>().unwrap_err();
        assert_eq!(refused("a\nb"), CommandWordError::Control('\n'));
        assert_eq!(refused("a\0"), CommandWordError::Control('\0'));
        assert_eq!(refused("$(echo"), CommandWordError::Unclosed);
        assert_eq!(refused("$(echo \")"), CommandWordError::Unclosed);
        assert_eq!(refused("${A:-$(rm -rf /)}"), CommandWordError::Braces);
        assert_eq!(refused("${}"), CommandWordError::Braces);
        assert_eq!(refused(&"x".repeat(9000)), CommandWordError::Long(9000));
    }
}
