//! What the console in the browser needs beyond the other resources.

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::bundles::Bundle;
use crate::members::AgentResources;
use crate::monitoring::Alert;
use crate::projects::Project;
use crate::rollouts::Rollout;
use crate::tokens::Access;
use crate::values::Timestamp;
use crate::volumes::Volume;

/// The state of the cluster, or the part of it that has changed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, ToSchema)]
pub struct Overview {
    pub cluster: ClusterSummary,
    /// By key.
    #[schema(value_type = BTreeMap<String, NodeSummary>)]
    pub nodes: SortedMap<String, NodeSummary>,
    /// By name.
    #[schema(value_type = BTreeMap<String, Project>)]
    pub projects: SortedMap<String, Project>,
    /// By id, without `bundleInstallations`.
    #[schema(value_type = BTreeMap<String, Bundle>)]
    pub bundles: SortedMap<String, Bundle>,
    /// By id.
    #[schema(value_type = BTreeMap<String, Rollout>)]
    pub rollouts: SortedMap<String, Rollout>,
    /// By `SYSTEM/NAME`.
    #[schema(value_type = BTreeMap<String, Volume>)]
    pub volumes: SortedMap<String, Volume>,
    /// Keys of the maps that exist no more.
    pub removed: Vec<String>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSummary {
    /// Key of the node that answers.
    pub node: String,
    /// Why that node accepts no changes, if so.
    pub quarantine: Option<String>,
    /// The HTTP port of its ingress.
    pub ingress_port: Option<u16>,
    /// Where browsers reach domains.
    pub ingress_https_port: Option<u16>,
    pub alerts: Vec<Alert>,
}

#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeSummary {
    pub key: String,
    /// IP address.
    pub host: String,
    /// `reachable`, `unreachable`, `restarting`, `down` or `left`.
    pub verdict: String,
    /// Whether it keeps the cluster's state.
    pub is_core: bool,
    pub is_voter: bool,
    pub is_draining: bool,
    pub runs_instances: bool,
    pub roles: Vec<String>,
    pub version: String,
    pub capacity: AgentResources,
    /// The resources that no instance has reserved.
    pub free: AgentResources,
}

#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
pub struct LoginState {
    /// Missing if the caller is not logged in.
    pub access: Option<Access>,
}

/// What a node, a service or a project used in 10 seconds.
#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsagePoint {
    pub time: Timestamp,
    /// Thousandths of a processor.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// HTTP requests that an ingress has passed to an instance. 0 for a node.
    pub requests: u64,
    /// Those of them that got a status from 500 on.
    pub errors: u64,
}

/// The requests that proxies have counted during a rollout. Nodes remember them for an hour.
#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
pub struct RolloutTraffic {
    pub old: ReleaseTraffic,
    pub new: ReleaseTraffic,
}

#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReleaseTraffic {
    pub requests: u64,
    /// Answered with a status from 500 on, or not at all.
    pub errors: u64,
    /// The 99th percentile of the latency. HAProxy does not report it.
    pub p99_ms: Option<u64>,
}

/// A variable that a bundle sets for its instances.
#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
pub struct Variable {
    pub name: String,
    /// Missing for a variable that all components get.
    pub component: Option<String>,
    /// Missing if it comes from a secret or looks like a credential, and below the role `deploy`.
    pub value: Option<String>,
    /// The secret that has the value.
    pub secret: Option<String>,
}

/// The files of a Compose project.
#[derive(Clone, PartialEq, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ComposeRequest {
    pub project: String,
    /// Texts by the name of their file: Compose files, `.env`, and the files that those name.
    #[schema(value_type = BTreeMap<String, String>)]
    pub files: SortedMap<String, String>,
    /// The names of the Compose files among them. Later ones override earlier ones.
    pub compose_files: Vec<String>,
    /// Only show what would change.
    pub dry_run: bool,
}

/// How `conduct diff` or `conduct apply --detach` has ended.
#[derive(Clone, PartialEq, Debug, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ComposeResult {
    pub has_succeeded: bool,
    pub messages: Vec<ProgramMessage>,
    /// What a dry run has found.
    pub changes: Vec<ComposeChange>,
}

/// A line of `conduct --json-messages`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ProgramMessage {
    /// `note`, `warning` or `error`.
    pub level: String,
    pub message: String,
    pub details: Vec<String>,
    pub hints: Vec<String>,
}

/// An entry of `conduct diff -o json`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ComposeChange {
    /// `create`, `replace`, `scale`, `retry`, `remove` or `set`.
    pub action: String,
    /// `service` or `secret`.
    pub kind: String,
    pub name: String,
    pub details: Vec<String>,
}
