//! Rollouts: how one is asked for, and how far it is.

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// Only `bundle` is needed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct RolloutStart {
    /// The new release. It must be loaded.
    pub bundle: String,
    /// The old release. Default: the running one with the same name and compatibility version. If it is
    /// `bundle`, the instances are restarted.
    pub replace: Option<String>,
    /// Default: that of the old release, or 1.
    pub scale: Option<u32>,
    /// Wait for other rollouts of the system, instead of being refused.
    pub queue: bool,
    pub strategy: RolloutStrategy,
    /// Instances beyond the scale. Default: 1, or 0 if instances would share files or ports.
    pub max_surge: Option<u32>,
    /// Instances that may be missing. Default: 0, or 1 without a surge.
    pub max_unavailable: Option<u32>,
    /// Pause when so many instances are replaced.
    pub pause_after: Option<u32>,
    /// How long a new instance must be ready before it counts. Default: 0.
    pub min_ready_ms: Option<u64>,
    /// How long the old release stays after the last step. Default: 2 s, up to 8 s for a new release
    /// with routes or published ports, 30 s for blue-green.
    pub monitor_ms: Option<u64>,
    /// Go back after so long without progress. Default: 10 minutes.
    pub deadline_ms: Option<u64>,
    /// Percentage of requests that must succeed. Default: 99.
    pub min_success: Option<f64>,
    pub max_p99_ms: Option<u64>,
    /// For a canary: rising percentages of the requests. Default: 5, 25, 50.
    pub steps: Vec<u8>,
    /// For a canary: how long each step lasts. Default: 60 s.
    pub interval_ms: Option<u64>,
    /// For a canary: a cookie keeps each caller with one release.
    pub sticky: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutStrategy {
    #[default]
    Rolling,
    BlueGreen,
    Canary,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Rollout {
    pub id: String,
    /// The name of both bundles.
    pub service: String,
    /// Missing if no release ran. Equal to `new` for a restart.
    pub old: Option<String>,
    pub new: String,
    /// The first tag of the new release, while that is loaded.
    pub tag: Option<String>,
    /// It is part of a release of its project. Only the last few of those are listed.
    pub is_step: bool,
    pub strategy: RolloutStrategy,
    pub state: RolloutState,
    /// What it does now, or how it has ended.
    pub message: String,
    /// Numbers of instances that are ready now.
    pub old_ready: u32,
    pub new_ready: u32,
    /// The share of the requests that the new release gets, if the rollout sets one.
    pub percent: Option<u8>,
    /// The percentages of a canary.
    pub steps: Vec<u8>,
    /// Why a new instance does not start.
    pub problem: Option<String>,
    /// Whether the output of the new release may explain its failure.
    pub has_failed: bool,
    pub by: String,
    pub started_at: Timestamp,
    pub ended_at: Option<Timestamp>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutState {
    #[default]
    Queued,
    Running,
    Paused,
    RollingBack,
    Succeeded,
    RolledBack,
    Refused,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RolloutChange {
    pub action: RolloutAction,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum RolloutAction {
    Pause,
    Resume,
    Abort,
    Promote,
}

/// The requests since the last report of a proxy, by the id of the bundle.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(value_type = BTreeMap<String, RequestCount>)]
pub struct TrafficReport(pub SortedMap<String, RequestCount>);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RequestCount {
    pub requests: u64,
    /// Answered with a status from 500 on, or not at all.
    pub errors: u64,
}
