//! Recovery from a lost majority: what is left before it, and what turns up after it.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// What is left of a cluster, as one node finds it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Survey {
    pub voters_epoch: u64,
    /// All core nodes, the one that answers first.
    pub nodes: Vec<SurveyedNode>,
    /// Bundles whose archives no node that answers has.
    pub bundles_without_archive: Vec<String>,
    /// Volumes on nodes that do not answer.
    pub unreachable_volumes: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SurveyedNode {
    pub key: String,
    pub host: String,
    pub is_voter: bool,
    /// Missing if the node does not answer.
    pub knowledge: Option<Knowledge>,
}

/// What a node says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Knowledge {
    pub has_quorum: bool,
    pub voters_epoch: u64,
    pub bundles: u32,
    /// Desired instances of all bundles.
    pub instances: u32,
    pub secrets: u32,
}

/// A change that a node brought back after a recovery, and that the survivors did not have.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct LateChange {
    pub requested_at: Timestamp,
    pub change: String,
    /// `merged`; `overridden` by a later change; or `dropped` with the state of a node that was away for
    /// too long.
    pub outcome: String,
    /// The nodes that had it.
    pub hosts: Vec<String>,
    pub recovered_at: Timestamp,
    /// A node had so many that it did not list older ones.
    pub may_lack_older: bool,
}
