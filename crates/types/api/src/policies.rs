//! What operators set for a service, whichever release runs: autoscaling and rate limits. Also
//! schedules, and moves between nodes.

use conduct_model::Rate;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// At least one target is needed. The one that needs the most instances counts.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AutoscalingPolicy {
    pub min: u32,
    pub max: u32,
    /// Of the CPUs that an instance reserves.
    pub cpu_percent: Option<u32>,
    /// Through the ingress, for each instance.
    pub requests_per_second: Option<f64>,
    pub query: Option<AutoscalingQuery>,
    /// The scale falls after the load has been lower for so long. Default: 5 minutes.
    pub calm_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AutoscalingQuery {
    /// The address of Prometheus.
    pub url: String,
    /// Its results are added up to the load of the whole service.
    pub text: String,
    /// For each instance.
    pub target: f64,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Autoscaling {
    /// The name of the service.
    pub id: String,
    pub policy: AutoscalingPolicy,
    pub scale: u32,
    /// Why it has this scale.
    pub message: String,
}

/// Each proxy counts the requests that it gets itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RateLimit {
    /// The name of the service. A request need not have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// For each IP address, such as `10/s`, `600/m` or `1000/h`.
    #[schema(value_type = Option<String>)]
    pub per_client: Option<Rate>,
    /// For all callers together.
    #[schema(value_type = Option<String>)]
    pub per_service: Option<Rate>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SchedulePolicy {
    /// A loaded bundle with `restart = never`.
    pub job: String,
    /// Five fields, six with seconds, or a word such as `@daily`.
    pub cron: String,
    /// Default: UTC.
    pub time_zone: Option<String>,
    pub allow_overlap: bool,
    /// Run once after an outage, if a time was missed.
    pub catch_up: bool,
    pub retries: u32,
    /// For each attempt.
    pub time_limit_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Schedule {
    /// Its name.
    pub id: String,
    pub policy: SchedulePolicy,
    pub is_paused: bool,
    pub next_at: Option<Timestamp>,
    /// The last 10, oldest first.
    pub runs: Vec<JobRun>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct JobRun {
    pub number: u32,
    pub due_at: Timestamp,
    /// Id of the bundle.
    pub job: String,
    /// Of the last attempt.
    pub instance: Option<String>,
    pub failed_attempts: u32,
    pub state: JobRunState,
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum JobRunState {
    #[default]
    Active,
    Succeeded,
    Failed,
    Stopped,
    Skipped,
    Missed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleChange {
    pub action: ScheduleAction,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ScheduleAction {
    /// Adds a run now.
    Run,
    /// Stops the active runs.
    Stop,
    Pause,
    Resume,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Move {
    pub bundle: String,
    pub bundle_name: String,
    pub instance: String,
    /// IP addresses.
    pub from: String,
    pub to: String,
}
