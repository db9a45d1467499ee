//! What a bundle needs and a node has.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::SortedSet;
use crate::names::Role;

/// The roles of a node, or those that a bundle asks for.
pub type Roles = SortedSet<Role>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a processor, so that sums are exact.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// For unpacked bundles.
    pub disk_bytes: u64,
}

impl Resources {
    pub fn covers(&self, wanted: &Resources) -> bool {
        self.cpu_millis >= wanted.cpu_millis
            && self.memory_bytes >= wanted.memory_bytes
            && self.disk_bytes >= wanted.disk_bytes
    }

    #[must_use]
    pub fn plus(&self, other: &Resources) -> Resources {
        Resources {
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
        }
    }

    /// Never less than nothing.
    #[must_use]
    pub fn minus(&self, other: &Resources) -> Resources {
        Resources {
            cpu_millis: self.cpu_millis.saturating_sub(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(other.disk_bytes),
        }
    }
}

/// The label over whose values replicas and voters are spread.
pub const ZONE: &str = "zone";

/// The value of a label of a node. The label `rack` with the value `r1` is the role `rack.r1`.
pub fn label<'a>(roles: &'a Roles, name: &str) -> Option<&'a str> {
    roles.iter().find_map(|role| role.as_str().strip_prefix(name)?.strip_prefix('.'))
}

/// Where the instances of a bundle go, beyond being on different nodes and in different zones.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Spread {
    /// One instance on each node that can run it.
    pub is_global: bool,
    /// Labels whose values get equal shares, the most important first. They come before [`ZONE`].
    pub labels: Vec<String>,
    /// Names of bundles of the same system that should run on other nodes.
    pub apart_from: Vec<String>,
    /// The same for all bundles of the system with this group.
    pub group: Option<String>,
    /// The bundles of its group are the replicas of one service. None is replaced while another one starts.
    pub is_numbered: bool,
}

impl Spread {
    pub const LABELS_MAX: usize = 4;
}

/// Limits the nodes that can run a bundle: `role == db`, `node.labels.disk == ssd`, `address != 10.0.0.1`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Constraint {
    property: NodeProperty,
    /// Whether a node must have the property, or must not.
    is_required: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum NodeProperty {
    Role(Role),
    Address(IpAddr),
    /// Nodes have roles instead of labels: `disk.ssd` is the label `disk` with the value `ssd`, and
    /// `db` the label `db` with the value `true`.
    Label {
        name: String,
        value: String,
        role: Role,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("write a constraint such as \"role == db\" or \"address != 10.0.0.1\"")]
pub struct ConstraintError;

impl Constraint {
    pub fn allows(&self, address: Option<IpAddr>, roles: &Roles) -> bool {
        let has_property = match &self.property {
            NodeProperty::Role(role) | NodeProperty::Label { role, .. } => roles.contains(role),
            NodeProperty::Address(wanted) => address == Some(*wanted),
        };
        has_property == self.is_required
    }
}

impl FromStr for Constraint {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Constraint, ConstraintError> {
        let equal = text.split_once("==");
        let (key, value) = equal.or_else(|| text.split_once("!=")).ok_or(ConstraintError)?;
        let (key, value) = (key.trim(), value.trim());
        let property = match key {
            "role" | "node.role" => value.parse().ok().map(NodeProperty::Role),
            "address" | "node.ip" | "node.hostname" => {
                value.parse().ok().map(NodeProperty::Address)
            }
            _ => key.strip_prefix("node.labels.").and_then(|name| {
                let role =
                    if value == "true" { name.to_owned() } else { format!("{name}.{value}") };
                let (name, value) = (name.to_owned(), value.to_owned());
                Some(NodeProperty::Label { name, value, role: role.parse().ok()? })
            }),
        };
        Ok(Constraint { property: property.ok_or(ConstraintError)?, is_required: equal.is_some() })
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = if self.is_required { "==" } else { "!=" };
        match &self.property {
            NodeProperty::Role(role) => write!(f, "role {operator} {role}"),
            NodeProperty::Address(address) => write!(f, "address {operator} {address}"),
            NodeProperty::Label { name, value, .. } => {
                write!(f, "node.labels.{name} {operator} {value}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_constraint_on_a_label_asks_for_a_role_and_is_shown_as_it_was_written() {
        let roles: Roles = ["db", "disk.ssd", "kernel.6.1"].map(|it| it.parse().unwrap()).into();
        for (text, is_met) in [
            ("node.labels.db == true", true),
            ("node.labels.disk == ssd", true),
            ("node.labels.disk != ssd", false),
            ("node.labels.disk == true", false),
            ("node.labels.kernel == 6.1", true),
            ("role == disk.ssd", true),
        ] {
            let constraint: Constraint = text.parse().unwrap();
            assert_eq!(constraint.to_string(), text);
            assert_eq!(constraint.allows(None, &roles), is_met, "{text}");
        }
        for text in ["node.labels.disk == s d", "node.id == 1", "node.labels.disk"] {
            assert_eq!(text.parse::<Constraint>(), Err(ConstraintError), "{text}");
        }
    }
}
