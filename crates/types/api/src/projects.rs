//! API types for projects: deployments, services and release history.

use std::fmt;

use conduct_model::{ServiceChange, SortedMap};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::policies::ServicePolicies;
use crate::previews::Preview;
use crate::values::Timestamp;

/// A request to deploy a project, with the desired state of its services. Their specs must
/// already be uploaded.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ProjectApply {
    /// The services to deploy, keyed by name.
    #[schema(value_type = BTreeMap<String, ServiceApply>)]
    pub services: SortedMap<String, ServiceApply>,
    /// Existing services to keep although they are not part of this deployment. Services that are
    /// neither deployed nor listed are removed. If unset, all are kept.
    pub keep: Option<Vec<String>>,
    /// Base64-encoded secret values, keyed by name without the project prefix. `null` keeps the
    /// current value.
    #[schema(value_type = BTreeMap<String, Option<String>>)]
    pub secrets: SortedMap<String, Option<String>>,
    /// Secrets to generate unless they have a value, each with its length. They are not part of the
    /// release, so a rollback keeps them.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u16>)]
    pub generated_secrets: SortedMap<String, u16>,
    /// Do not roll back the project if a service fails.
    pub no_rollback: bool,
    /// Deployment timeout for each service. Defaults to 5 minutes.
    pub deadline_ms: Option<u64>,
    /// The Git commit, or the HTTP(S) URL of its web page, ending in `/commit/HASH`.
    pub commit: Option<String>,
    /// The `--env-file` options that the Compose files were read with. If unset, those of the
    /// current release are kept.
    pub env_files: Option<Vec<String>>,
    /// Overrides `stop_grace_period` for the instances that this request stops.
    pub stop_timeout_seconds: Option<u16>,
    /// Whether to take a snapshot of the volumes first. By default, a release that may migrate data
    /// takes one of the volumes that have copy-on-write snapshots.
    pub snapshot: Option<bool>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ServiceApply {
    /// ID of the service's spec.
    pub spec_id: String,
    pub replicas: u32,
    /// Whether to leave the service stopped.
    pub is_stopped: bool,
    /// Whether the service is a job. Dependent services wait for it to complete.
    pub is_job: bool,
    pub image: Option<String>,
    /// Differences from the running version, recorded in the release history.
    pub changes: Vec<String>,
    /// Whether to stop each old instance before starting its replacement.
    pub stops_first: bool,
    /// Whether to replace the containers even if the service is unchanged.
    pub recreates: bool,
    /// Whether to run a completed service again even if it is unchanged.
    pub reruns: bool,
    /// Like `recreates`, but also replaces the anonymous volumes.
    pub renews_anonymous_volumes: bool,
    /// Number of instances to replace at a time. Defaults to 1.
    pub parallelism: Option<u32>,
    /// How long a new instance must stay ready before it counts as available.
    pub min_ready_ms: u64,
    /// How long the cluster monitors a release that changes this service, once it is serving.
    /// Defaults to 2 minutes. 0 disables monitoring.
    pub monitor_ms: Option<u64>,
    pub policies: ServicePolicies,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct ProjectRollback {
    /// The service to roll back. Defaults to the whole project.
    pub service: Option<String>,
    /// Release number to roll back to. Defaults to the latest release that differs from the running
    /// one.
    pub to: Option<u64>,
    /// Only describe the release that the rollback would create.
    pub dry_run: bool,
    /// Also restore the volumes. Cannot be combined with `service` or `to`.
    pub with_data: bool,
    /// With `withData`, the release whose snapshot to restore. Defaults to the latest one that
    /// deployed new code.
    pub before: Option<u64>,
}

/// A change to services of a deployed project. An empty list selects all services.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "action", rename_all = "camelCase", deny_unknown_fields)]
pub enum ProjectChange {
    /// Replaces a service with an uploaded version of it.
    #[serde(rename_all = "camelCase")]
    Deploy { service: String, spec_id: String },
    Scale {
        #[schema(value_type = BTreeMap<String, u32>)]
        replicas: SortedMap<String, u32>,
    },
    #[serde(rename_all = "camelCase")]
    Stop {
        services: Vec<String>,
        /// Overrides `stop_grace_period` for the instances that this request stops.
        stop_timeout_seconds: Option<u16>,
    },
    /// A completed job or a service without replicas starts only if it is listed.
    Start { services: Vec<String> },
    /// Like `start`, but also restarts running containers.
    #[serde(rename_all = "camelCase")]
    Restart {
        services: Vec<String>,
        /// Overrides `stop_grace_period` for the instances that this request stops.
        stop_timeout_seconds: Option<u16>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query, rename_all = "camelCase")]
pub struct DownQuery {
    /// Also delete the release history, with its images and old secret values
    pub purge: bool,
    /// Overrides `stop_grace_period` for the instances that this request stops.
    pub stop_timeout_seconds: Option<u16>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Project {
    pub name: String,
    /// The node that deploys the project's releases. Ownership fails over if that node fails.
    pub owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<Box<Preview>>,
    /// The project's services, in dependency order.
    pub services: Vec<ProjectService>,
    /// The 10 most recent releases and any older rollback targets, oldest first.
    pub releases: Vec<ProjectRelease>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ProjectService {
    pub name: String,
    /// ID of the spec that the service runs, or of the last one that it ran.
    pub spec_id: String,
    pub image: Option<String>,
    /// Number of replicas in the current release. A stopped service keeps it.
    pub replicas: u32,
    /// Current desired number of instances.
    pub scale: u32,
    /// Number of ready instances across all releases of the service.
    pub ready: u32,
    pub state: ServiceState,
    pub problem: Option<String>,
    /// Whether instances have failed, so that a deployment would retry them.
    pub has_failed: bool,
    pub is_job: bool,
    pub depends_on: Vec<String>,
    /// The dependencies whose restart or update also restarts this service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restarts_with: Vec<String>,
    /// Whether the replicas have anonymous volumes that stay on their nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_anonymous_volumes: bool,
    /// Highest exit status among the replicas of a stopped service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_status: Option<u8>,
    /// Images of the sidecars, keyed by service name. Sidecars run inside this service's instances
    /// and share their network namespace.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub sidecars: SortedMap<String, String>,
    /// The service that this is a numbered replica of, such as `db` for `db-0`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_of: Option<String>,
    pub policies: ServicePolicies,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ServiceState {
    Running,
    Starting,
    Updating,
    Completed,
    /// A cron job that is waiting for its next run.
    Scheduled,
    #[default]
    Stopped,
    Failing,
}

impl fmt::Display for ServiceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The command that created a release.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ReleaseKind {
    #[default]
    Up,
    Rollback,
    Down,
    Purge,
    Deploy,
    Scale,
    Stop,
    Start,
    Restart,
}

impl ReleaseKind {
    pub const fn is_down(self) -> bool {
        matches!(self, ReleaseKind::Down | ReleaseKind::Purge)
    }
}

/// One numbered version of a project.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ProjectRelease {
    pub id: String,
    pub number: u64,
    pub state: ReleaseState,
    /// Human-readable progress or final outcome of the release.
    pub message: String,
    /// The reason why the release failed.
    pub failure: Option<String>,
    /// ID of the spec whose logs may explain the failure.
    pub failed_spec_id: Option<String>,
    /// The target release number, if this release is a rollback.
    pub rollback_to: Option<u64>,
    pub kind: ReleaseKind,
    pub by: String,
    pub commit: Option<String>,
    /// The commit's web page. Always an HTTP(S) URL without credentials.
    pub commit_url: Option<String>,
    pub started_at: Timestamp,
    pub ended_at: Option<Timestamp>,
    /// The release's services, in dependency order.
    pub services: Vec<ReleaseService>,
    /// Names of the services that the release removes.
    pub removed: Vec<String>,
    /// Names of the secrets that the release changes.
    pub secrets: Vec<String>,
    /// State of the monitoring that follows a successful deployment, if there is any.
    pub monitoring: Option<MonitoringState>,
    /// For an automatic rollback, the number of the release that failed monitoring.
    pub reverts: Option<u64>,
    /// The `--env-file` options that the Compose files were read with.
    pub env_files: Vec<String>,
    /// Whether this is the current release, and the project has yet to be deployed successfully.
    /// Such a release is not rolled back.
    pub is_first: bool,
    pub waits_for: Option<AwaitedJob>,
    /// The data from before this release, which a rollback with data can restore.
    pub snapshot: Option<ReleaseSnapshot>,
    /// For a rollback with data, the snapshot that it restores.
    pub restores: Option<ReleaseSnapshot>,
    /// What the release is doing to the volumes before it changes any service.
    pub data_step: Option<String>,
}

/// The contents of a project's volumes before a release.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReleaseSnapshot {
    /// Number of the release that the snapshot precedes.
    pub before: u64,
    /// Number of the release whose code belongs to the data.
    pub release: u64,
    pub taken_at: Timestamp,
    pub volumes: Vec<String>,
}

/// A running job that must finish before a release, or its rollback, can proceed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AwaitedJob {
    pub service: String,
    pub spec_id: String,
    /// Number of the release that started the job.
    pub release: u64,
}

impl fmt::Display for AwaitedJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "waiting for {} of release {} to finish", self.service, self.release)
    }
}

impl ProjectRelease {
    /// Returns the abbreviated hash in the URL of a commit, or `None` if `url` is not safe to link to.
    pub fn linked_commit(url: &str) -> Option<&str> {
        const BYTES_MAX: usize = 200;
        let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"))?;
        let (repository, hash) = rest.rsplit_once("/commit/")?;
        let is_safe = url.len() <= BYTES_MAX
            && repository.chars().all(|c| c.is_ascii_alphanumeric() || ".-_~:/".contains(c))
            && hash.chars().all(|c| c.is_ascii_hexdigit());
        if is_safe { hash.get(..7) } else { None }
    }

    /// Returns whether the release can make no more progress until it is promoted.
    pub fn awaits_promotion(&self) -> bool {
        let has = |progress| self.services.iter().any(|service| service.progress == Some(progress));
        has(ServiceProgress::Paused)
            && !has(ServiceProgress::Starting)
            && !has(ServiceProgress::Replacing)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum MonitoringState {
    Running,
    Passed,
    /// Monitoring was inconclusive, because later releases replaced all changes, a service was
    /// stopped, or an outage lasted too long.
    Cancelled,
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ReleaseState {
    #[default]
    Deploying,
    RollingBack,
    Succeeded,
    RolledBack,
    /// The release failed and was not rolled back.
    Failed,
    /// A newer release replaced this one before it finished.
    Superseded,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ReleaseService {
    pub name: String,
    pub spec_id: String,
    pub image: Option<String>,
    pub replicas: u32,
    pub is_job: bool,
    pub action: ServiceAction,
    /// Whether the release restarts the service or reruns the job.
    pub is_restarted: bool,
    pub changes: Vec<String>,
    /// Deployment progress of the service. Not set if the service is unchanged, or if the release
    /// has failed. During a rollback, only a new database that it waits for is `starting`.
    pub progress: Option<ServiceProgress>,
    /// Status message of the service's rollout.
    pub message: Option<String>,
    /// Whether the service is a cron job that is not stopped.
    pub is_scheduled: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ServiceAction {
    Create,
    Replace,
    Scale,
    /// The service is unchanged, but its instances failed and are retried.
    Retry,
    /// Only the service's policies change, so its instances keep running.
    Update,
    #[default]
    Keep,
}

impl fmt::Display for ServiceAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl From<ServiceChange> for ServiceAction {
    fn from(change: ServiceChange) -> ServiceAction {
        match change {
            ServiceChange::Create => ServiceAction::Create,
            ServiceChange::Replace => ServiceAction::Replace,
            ServiceChange::Scale => ServiceAction::Scale,
            ServiceChange::Retry => ServiceAction::Retry,
            ServiceChange::Update => ServiceAction::Update,
            ServiceChange::Keep => ServiceAction::Keep,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ServiceProgress {
    Waiting,
    Starting,
    /// A rollout is replacing the instances, or restarting them to apply a changed secret.
    Replacing,
    /// The rollout is waiting to be promoted or resumed.
    Paused,
    Done,
}
