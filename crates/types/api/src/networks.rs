//! The network of containers: networks that projects share, and the paths between nodes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A network that an administrator has created for several projects.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SharedNetwork {
    /// The name of the network. A request need not have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The projects that may join it.
    pub projects: Vec<String>,
    /// It does not lead to the outside.
    pub is_internal: bool,
    /// The running services that are in it. A request need not have them.
    pub services: Vec<String>,
}

/// The path from the containers of one node to those of another.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkLink {
    /// The address of a node.
    pub from: String,
    /// The address of a node.
    pub to: String,
    /// The address and UDP port at which `to` receives the packets.
    pub endpoint: String,
    /// A third node that carries the packets.
    pub via: Option<String>,
    /// `null` if no path works.
    pub round_trip_micros: Option<u64>,
    pub mtu_bytes: Option<u16>,
    /// A known cause other than a closed port.
    pub problem: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkCheck {
    pub links: Vec<NetworkLink>,
    /// The nodes that gave no answer, or whose network does not work.
    pub failures: Vec<NetworkFailure>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkFailure {
    /// The address of the node.
    pub node: String,
    pub message: String,
}
