//! API types for rebooting nodes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The predicted impact of rebooting a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebootPlan {
    /// Node key.
    pub id: String,
    /// IP address of the node.
    pub host: String,
    /// The kernel's ID for the current boot.
    pub boot_id: String,
    /// Whether the other nodes form a quorum.
    pub keeps_quorum: bool,
    /// Services that would be down until the node is back.
    pub downtime: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebootRequest {
    /// The boot ID from the plan. A node with another boot ID counts as already rebooted.
    pub boot_id: String,
    /// Reboot even if the other nodes do not form a quorum.
    #[serde(default)]
    pub allow_quorum_loss: bool,
    /// Services that may be down until the node is back.
    #[serde(default)]
    pub allow_downtime: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RebootProgress {
    pub phase: RebootPhase,
    /// The reasons why the phase has not finished.
    pub pending: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum RebootPhase {
    Draining,
    /// The node is shutting down or does not respond.
    Rebooting,
    /// The node has a new boot ID, but the cluster is not healthy yet.
    Recovering,
    Done,
}
