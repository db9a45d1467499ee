//! Projects: how one is applied, what it runs, and its releases.

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// The services of a project as they should be. Their releases must be loaded.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ProjectApply {
    /// By name.
    #[schema(value_type = BTreeMap<String, ServiceApply>)]
    pub services: SortedMap<String, ServiceApply>,
    /// The other services that stay as they are. The rest is removed. Default: all stay.
    pub keep: Option<Vec<String>>,
    /// By name, without the project. A value is in Base64; `null` keeps the present one.
    #[schema(value_type = BTreeMap<String, Option<String>>)]
    pub secrets: SortedMap<String, Option<String>>,
    /// Leave the project as it is if a service fails.
    pub no_rollback: bool,
    /// How long each service may take. Default: 5 minutes.
    pub deadline_ms: Option<u64>,
    pub commit: Option<String>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ServiceApply {
    /// The id of a bundle with the name `PROJECT-SERVICE`, the system `PROJECT` and the system version
    /// `SERVICE`.
    pub bundle: String,
    pub replicas: u32,
    /// The services that depend on it wait until it has completed.
    pub is_job: bool,
    pub image: Option<String>,
    /// How it differs from what runs, for the history.
    pub changes: Vec<String>,
    /// An old instance stops before a new one starts.
    pub stops_first: bool,
    /// Instances that are replaced at a time. Default: 1.
    pub parallelism: Option<u32>,
    /// How long a new instance must be ready before it counts.
    pub min_ready_ms: u64,
    /// How long the old release stays after the last step. Default: as for a rollout.
    pub monitor_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ProjectRollback {
    /// Default: the whole project.
    pub service: Option<String>,
    /// The number of a release. Default: the last one that differs from what runs.
    pub to: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Project {
    pub name: String,
    /// The node that carries out its releases. Another takes over if it fails.
    pub owner: Option<String>,
    /// Each comes after those that it depends on.
    pub services: Vec<ProjectService>,
    /// The last ten, oldest first.
    pub releases: Vec<ProjectRelease>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ProjectService {
    pub name: String,
    /// The id of the release that runs, or ran last. Its other releases have the same bundle name.
    pub bundle: String,
    pub image: Option<String>,
    /// As the last apply has asked. If it was stopped since, the number of instances before that.
    pub replicas: u32,
    /// The desired number of instances now.
    pub scale: u32,
    /// Of all its releases.
    pub ready: u32,
    /// `running`, `starting`, `updating`, `completed`, `stopped` or `failing`.
    pub state: String,
    pub problem: Option<String>,
    pub is_job: bool,
    pub depends_on: Vec<String>,
    /// The services that run in its instances and share their network, each with its image.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub sidecars: SortedMap<String, String>,
}

/// One apply or rollback of a project.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ProjectRelease {
    pub id: String,
    pub number: u64,
    pub state: ReleaseState,
    /// What it does now, or how it has ended.
    pub message: String,
    /// Why it has failed.
    pub failure: Option<String>,
    /// The id of the bundle whose output may say more.
    pub failed_bundle: Option<String>,
    /// It goes back to the release with this number.
    pub rollback_to: Option<u64>,
    /// It removes the project.
    pub is_down: bool,
    pub by: String,
    pub commit: Option<String>,
    pub started_at: Timestamp,
    pub ended_at: Option<Timestamp>,
    /// Each comes after those that it depends on.
    pub services: Vec<ReleaseService>,
    /// The names of the services that it removes.
    pub removed: Vec<String>,
    /// The names of the secrets that it changes.
    pub secrets: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ReleaseState {
    #[default]
    Applying,
    RollingBack,
    Succeeded,
    RolledBack,
    /// It has failed, and the project has not gone back.
    Failed,
    /// A later release has taken over.
    Superseded,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ReleaseService {
    pub name: String,
    pub bundle: String,
    pub image: Option<String>,
    pub replicas: u32,
    pub is_job: bool,
    pub action: ServiceAction,
    pub changes: Vec<String>,
    /// Missing if the release leaves the service alone, goes back, or has failed.
    pub progress: Option<ServiceProgress>,
    /// What its rollout does now.
    pub message: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ServiceAction {
    Create,
    Replace,
    Scale,
    /// It is unchanged, and its instances have failed.
    Retry,
    #[default]
    Keep,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ServiceProgress {
    Waiting,
    Starting,
    /// By a rollout, which may be a restart for a new secret.
    Replacing,
    Done,
}
