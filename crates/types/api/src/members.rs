//! Nodes: as members that keep the cluster's state, and as agents that run instances.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::{Cpus, Timestamp};

/// A node since its last start. Clients compare the two fields as one value, so it has no others.
#[derive(
    Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, ToSchema,
)]
#[serde(default)]
pub struct UniqueAddress {
    /// `akka.tcp://conductr@10.0.0.1:9004`
    pub address: String,
    /// Another number after every start.
    pub uid: i32,
}

/// The same as a `UniqueAddress`, with the uid as text. Agents are reported in this way.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TextUid {
    pub address: String,
    pub uid: String,
}

impl UniqueAddress {
    /// The member at `authority`, which is `ip:port`.
    pub fn new(authority: &str, uid: i32) -> UniqueAddress {
        UniqueAddress { address: format!("akka.tcp://conductr@{authority}"), uid }
    }

    /// The `ip:port` in the URI of a member or an agent. A bare `ip:port` is returned as it is.
    pub fn authority(uri: &str) -> &str {
        let rest = uri.rsplit_once('@').map_or(uri, |(_, rest)| rest);
        rest.split('/').next().unwrap_or(rest)
    }

    pub fn host(&self) -> &str {
        host(&self.address)
    }
}

/// The host in a URI; an IPv6 address keeps its brackets.
fn host(uri: &str) -> &str {
    let authority = UniqueAddress::authority(uri);
    match authority.find(']') {
        Some(end) => &authority[..=end],
        None => authority.split(':').next().unwrap_or(authority),
    }
}

/// The members of the cluster, as the node that answers sees them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Members {
    /// The node that answers.
    #[serde(default)]
    pub self_node: UniqueAddress,
    pub members: Vec<Member>,
    /// Those of `members` that do not answer.
    #[serde(default)]
    pub unreachable: Vec<Unreachable>,
}

impl Members {
    pub fn is_reachable(&self, member: &Member) -> bool {
        self.unreachable.iter().all(|it| it.node != member.node)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Member {
    pub node: UniqueAddress,
    /// `Joining`, `Up`, `Down` or `Removed`.
    pub status: String,
    /// `replicator` for every node that keeps the cluster's state.
    pub roles: Vec<String>,
    /// Key of the node. Commands accept it as a name.
    pub key: String,
    /// Version of the node's program.
    pub build: String,
    /// Whether the node counts for a quorum.
    pub voter: bool,
    /// `reachable`, `unreachable`, `restarting`, `down` or `left`.
    pub verdict: String,
    /// Whether the instances of the node are being moved to others.
    pub draining: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Unreachable {
    pub node: UniqueAddress,
    /// The members that get no answer from it.
    pub observed_by: Vec<UniqueAddress>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct MemberDetail {
    pub node: UniqueAddress,
    /// `Joining`, `Up`, `Down` or `Removed`.
    pub status: String,
    pub roles: Vec<String>,
    /// The members that get no answer from it.
    pub is_unreachable_from: Vec<UniqueAddress>,
    /// The members from which it gets no answer. Only the node itself reports them.
    pub detected_unreachable: Vec<String>,
    pub key: String,
}

/// The nodes that count for a quorum.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Voters {
    /// Increases with every change of the voters.
    pub epoch: u64,
    /// Keys of the nodes.
    pub voters: Vec<String>,
}

/// A node that runs instances.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Agent {
    /// URI of the node; another one after every start.
    pub address: String,
    /// Roles that the node offers to bundles.
    pub roles: Vec<String>,
    /// The members that reach it. None means that the agent is lost.
    pub observed_by: Vec<AgentObserver>,
    /// Resources that are not taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_available: Option<AgentResources>,
    /// Resources that the node offers to all instances together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_capacity: Option<AgentResources>,
    /// Key of the node. Commands accept it as a name.
    pub key: String,
    /// Whether the instances of the node are being moved to others.
    pub draining: bool,
    /// Whether it can keep a copy of a mirrored volume.
    pub has_drbd: bool,
}

impl Agent {
    /// The URI of the agent at `authority`, which is `ip:port`.
    pub fn uri(authority: &str, uid: i32) -> String {
        format!("akka.tcp://conductr-agent@{authority}/user/reaper/cluster-client#{uid}")
    }

    pub fn host(&self) -> &str {
        host(&self.address)
    }
}

/// A change of the cluster was made.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Done {
    /// Names the request in events and logs.
    pub request_id: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AgentObserver {
    pub node: TextUid,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AgentResources {
    #[schema(value_type = f64)]
    pub nr_of_cpus: Cpus,
    /// Bytes.
    pub memory: u64,
    /// Bytes.
    pub disk_space: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct RemovalQuery {
    /// Remove the node although it is not down, or has volumes
    pub force: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct DrainQuery {
    /// Also stop the instances that can run nowhere else
    pub force: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_found_in_the_uris_of_members_and_agents() {
        let member = UniqueAddress::new("10.0.0.1:9004", 1);
        assert_eq!(member.address, "akka.tcp://conductr@10.0.0.1:9004");
        assert_eq!(member.host(), "10.0.0.1");
        let six = UniqueAddress::new("[fe80::1]:9004", 1);
        assert_eq!(six.host(), "[fe80::1]");
        let agent = Agent::uri("10.0.0.7:9004", -5);
        assert_eq!(UniqueAddress::authority(&agent), "10.0.0.7:9004");
        assert_eq!(UniqueAddress::authority("10.0.0.1:9004"), "10.0.0.1:9004");
    }
}

/// What would happen if one node were lost now, for good.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeLoss {
    /// Key of the node.
    pub node: String,
    /// IP address of the node.
    pub host: String,
    /// Whether the other nodes that answer are a quorum.
    pub keeps_quorum: bool,
    /// The services that have no instance until a person acts.
    pub stopped: Vec<String>,
    /// The services that have no instance until another node has started one.
    pub interrupted: Vec<String>,
    pub volumes: Vec<VolumeLoss>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeLoss {
    /// `SYSTEM/NAME`
    pub id: String,
    /// The writes since this time are lost. Missing if all data is lost.
    pub snapshot_at: Option<Timestamp>,
    /// The address of the node whose copy has every write. Then nothing is lost.
    #[serde(default)]
    pub kept_on: Option<String>,
    /// Why its mirror cannot take over, if it has one.
    #[serde(default)]
    pub mirror: Option<String>,
}
