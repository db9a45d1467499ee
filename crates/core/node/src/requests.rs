//! The requests with which clients change a project, and the reasons for rejecting them.

use conduct_model::{RequestId, SecretName, SortedMap, SortedSet, SpecId, TimeSpan, WallTime};
use conduct_scheduler::{ProjectService, Release, ScaleChange};
use serde::{Deserialize, Serialize};

/// A request that only a project's owner can apply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum OwnerRequest {
    Release(Box<Edit>),
    Scale(ScaleRequest),
}

/// A request to set one spec's count directly, which leaves no release in the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ScaleRequest {
    pub spec: SpecId,
    pub change: ScaleChange,
    /// A relative change ignores this, and keeps the current affinity.
    pub affinity: Option<SpecId>,
}

impl ScaleRequest {
    pub(crate) fn describe(&self) -> String {
        match self.change {
            ScaleChange::To(scale) => {
                let instances = if scale == 1 { "instance" } else { "instances" };
                let beside = self.affinity.map(|other| format!(" beside {}", other.short()));
                format!("run {scale} {instances}{}", beside.unwrap_or_default())
            }
            ScaleChange::By(by) => {
                format!("run {} {}", by.unsigned_abs(), if by < 0 { "fewer" } else { "more" })
            }
        }
    }
}

/// A client's request to create a release of a project.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Edit {
    pub change: ProjectChange,
    /// Overrides the grace period of the services that the edit changes or removes.
    pub stop_timeout: Option<TimeSpan>,
    pub by: String,
    pub at: WallTime,
    /// The specs that the client is allowed to start. The owner rejects the edit as outdated if other
    /// releases have changed which specs it starts.
    pub checked_specs: Vec<SpecId>,
}

/// An empty list of names selects all services.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ProjectChange {
    Up(Box<Definition>),
    /// Replaces a service's spec. With `replaces`, only if that spec is running and the project is
    /// at rest.
    Deploy {
        service: String,
        spec: SpecId,
        replaces: Option<SpecId>,
    },
    Scale(SortedMap<String, u32>),
    /// ConductR's `run`. Adds `offset` to `scale`, or else to the service's current count.
    Run {
        service: String,
        scale: Option<u32>,
        offset: i32,
    },
    Stop(Vec<String>),
    /// A completed job or a service without replicas starts only if it is named.
    Start(Vec<String>),
    /// Like `Start`, but also restarts running containers.
    Restart(Vec<String>),
    /// The default target is the latest successful release that differs from the current one.
    Rollback {
        service: Option<String>,
        to: Option<u64>,
    },
    Down,
    Purge,
    /// Returns code and data to their state before the given release, by default the latest one that
    /// deployed new code.
    RollbackWithData {
        before: Option<u64>,
    },
}

/// Whether a release begins with a snapshot of the project's volumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum SnapshotChoice {
    /// If it may migrate data, and only of the volumes that can be captured instantly.
    #[default]
    Auto,
    Always,
    Never,
}

/// What `conduct up` has read from the Compose files.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Definition {
    pub services: SortedMap<String, ProjectService>,
    /// Existing services to keep even though they are not in `services`. `None` keeps all of them.
    pub retained_services: Option<SortedSet<String>>,
    pub secrets: SortedMap<SecretName, RequestId>,
    pub rolls_back: bool,
    pub deadline: TimeSpan,
    pub commit: Option<String>,
    /// `None` keeps the env files of the current release.
    pub env_files: Option<Vec<String>>,
    pub snapshot: SnapshotChoice,
}

impl ProjectChange {
    /// Returns whether the change can affect the service.
    pub fn selects(&self, name: &str) -> bool {
        match self {
            ProjectChange::Up(definition) => definition.services.contains_key(name),
            ProjectChange::Deploy { service, .. } | ProjectChange::Run { service, .. } => {
                service == name
            }
            ProjectChange::Scale(counts) => counts.contains_key(name),
            ProjectChange::Stop(names)
            | ProjectChange::Start(names)
            | ProjectChange::Restart(names) => {
                names.is_empty() || names.iter().any(|other| other == name)
            }
            ProjectChange::Rollback { service, .. } => {
                service.as_ref().is_none_or(|service| service == name)
            }
            ProjectChange::Down | ProjectChange::Purge | ProjectChange::RollbackWithData { .. } => {
                true
            }
        }
    }

    /// Returns the specs that the change makes `release` run.
    pub fn started_specs(&self, release: &Release) -> Vec<SpecId> {
        let selected = release.services.iter().filter(|(name, _)| self.selects(name));
        let started = selected.map(|(_, service)| service).filter(|service| {
            !service.is_kept
                && !service.is_stopped
                && (service.replicas > 0 || service.policies.schedule.is_some())
        });
        started.map(|service| service.spec).collect()
    }
}

/// Why a rollout or an edit is rejected.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum AdmissionError {
    #[error("{0}")]
    Malformed(String),
    #[error("{0}")]
    Conflict(String),
    /// Another rollout or deployment in the same project must finish first.
    #[error("{0}")]
    InProgress(String),
    #[error("{0}")]
    Unchanged(String),
    /// Another release came first, so the edit must be checked and sent again.
    #[error("other releases kept changing the project, so nothing was changed\ntry again")]
    Outdated,
    /// More than one running spec with this name is a candidate for replacement.
    #[error("several releases of {0} are running")]
    Ambiguous(String, Vec<SpecId>),
}
