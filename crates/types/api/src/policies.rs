//! API types for policies that apply to a service across releases (autoscaling and rate limits),
//! and for job schedules.

use conduct_model::{LogRetention, Rate};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rollouts::RolloutStrategy;
use crate::values::Timestamp;

/// The settings of a project's service that can change without restarting it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ServicePolicies {
    /// Makes the service a cron job, which must have 0 replicas. `job` is unused.
    pub schedule: Option<SchedulePolicy>,
    pub autoscale: Option<AutoscalingPolicy>,
    pub rate_limit: Option<RateLimit>,
    pub rollout: Option<RolloutPolicy>,
    /// The service whose `pre_start` step this job is.
    pub pre_start_of: Option<String>,
    /// Log retention of the whole project: `sizeBytes` per node, and `ageMs`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub logs: Option<LogRetention>,
}

/// How traffic moves to a new version of a service. Rollbacks and restarts are always rolling.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RolloutPolicy {
    pub strategy: RolloutStrategy,
    /// Increasing traffic percentages of a canary. Defaults to 5, 25, 50.
    pub steps: Vec<u8>,
    /// Duration of each canary step. Defaults to 60 s.
    pub interval_ms: Option<u64>,
    /// Whether a cookie pins each client to one version during a canary.
    pub sticky: bool,
    /// Whether to wait for promotion after the last canary step, or before a blue-green switch.
    pub manual: bool,
    /// Rolls back if the new version's 99th percentile latency exceeds both this and the old version's.
    pub max_p99_ms: Option<u64>,
}

impl RolloutPolicy {
    pub const DEFAULT_STEPS: [u8; 3] = [5, 25, 50];
    pub const DEFAULT_INTERVAL_MS: u64 = 60_000;
}

impl AutoscalingPolicy {
    pub const DEFAULT_COOLDOWN_MS: u64 = 300_000;
}

/// Autoscaling policy of a service. At least one target metric is required. If there are several,
/// the one that needs the most instances wins.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AutoscalingPolicy {
    pub min: u32,
    pub max: u32,
    /// Target CPU usage, as a percentage of an instance's CPU reservation.
    pub cpu_percent: Option<u32>,
    /// Target rate of ingress requests per instance.
    pub requests_per_second: Option<f64>,
    /// How long the load must stay low before scaling down. Defaults to 5 minutes.
    pub cooldown_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Autoscaling {
    /// The name of the service.
    pub id: String,
    pub policy: AutoscalingPolicy,
    pub scale: u32,
    /// Human-readable explanation of why the autoscaler chose the current number of instances.
    pub message: String,
}

/// Rate limit of a service. Each proxy enforces it independently.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RateLimit {
    /// Limit per client IP address, such as `10/s`, `600/m` or `1000/h`.
    #[schema(value_type = Option<String>)]
    pub per_client: Option<Rate>,
    /// Request rate limit for all clients combined.
    #[schema(value_type = Option<String>)]
    pub per_service: Option<Rate>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SchedulePolicy {
    /// ID of the job that the next run uses. Set only in the list of schedules.
    pub job: String,
    /// Cron expression with five fields, or six including seconds, or a shorthand such as `@daily`.
    pub cron: String,
    /// Time zone of the cron expression. Defaults to UTC.
    pub time_zone: Option<String>,
    pub allow_overlap: bool,
    /// Whether to run the job once after an outage if a scheduled run was missed.
    pub catch_up: bool,
    pub retries: u32,
    /// Timeout of each attempt, in milliseconds.
    pub timeout_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Schedule {
    /// The name of the service, as in `shop/report`.
    pub id: String,
    pub policy: SchedulePolicy,
    pub is_paused: bool,
    pub next_at: Option<Timestamp>,
    /// The 10 most recent runs, oldest first.
    pub runs: Vec<JobRun>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct JobRun {
    pub number: u32,
    pub due_at: Timestamp,
    /// Spec ID of the job.
    pub job: String,
    /// Instance ID of the last attempt.
    pub instance: Option<String>,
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
    /// Runs the scheduled job immediately.
    Run,
    /// Stops the runs of the scheduled job that are in progress.
    Stop,
    Pause,
    Resume,
}
