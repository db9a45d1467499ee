//! Decides what a deployment does to a service. `conduct diff`, the history and the project's owner
//! all call [`plan`], so a prediction and a deployment follow the same rules.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ServiceChange {
    Create,
    Replace,
    Scale,
    /// The service is unchanged, but its instances have failed.
    Retry,
    /// Only the policies change.
    Update,
    #[default]
    Keep,
}

/// A service as the cluster runs it. `Id` identifies a spec.
#[derive(Clone, Copy, Debug)]
pub struct DeployedService<Id> {
    pub spec: Id,
    pub scale: u32,
    pub has_failed: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct TargetService<Id> {
    pub spec: Id,
    pub count: ReplicaCount,
    pub has_new_policies: bool,
}

/// How many instances a service should have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaCount {
    Fixed(u32),
    /// At least one. The autoscaler or the number of nodes decides.
    Automatic,
    /// One for each run of a cron job.
    Scheduled,
}

impl ReplicaCount {
    pub const fn new(replicas: u32, is_automatic: bool, is_scheduled: bool) -> ReplicaCount {
        match replicas {
            _ if is_scheduled => ReplicaCount::Scheduled,
            1.. if is_automatic => ReplicaCount::Automatic,
            _ => ReplicaCount::Fixed(replicas),
        }
    }

    pub const fn allows(self, scale: u32) -> bool {
        match self {
            ReplicaCount::Fixed(count) => scale == count,
            ReplicaCount::Automatic => scale > 0,
            ReplicaCount::Scheduled => true,
        }
    }
}

pub fn plan<Id: PartialEq>(
    deployed: Option<DeployedService<Id>>,
    target: &TargetService<Id>,
) -> ServiceChange {
    let is_scheduled = target.count == ReplicaCount::Scheduled;
    match deployed {
        None => ServiceChange::Create,
        Some(old) if old.spec != target.spec && old.scale == 0 && !is_scheduled => {
            ServiceChange::Create
        }
        Some(old) if old.spec != target.spec => ServiceChange::Replace,
        Some(old) if !target.count.allows(old.scale) => ServiceChange::Scale,
        Some(old) if old.has_failed && !is_scheduled => ServiceChange::Retry,
        Some(_) if target.has_new_policies => ServiceChange::Update,
        Some(_) => ServiceChange::Keep,
    }
}

/// How a service of a release relates to the project's data.
#[derive(Clone, Debug)]
pub struct DataUse<'a> {
    pub service: &'a str,
    /// Whether the release runs a job, or starts a new version of a service.
    pub runs_new_code: bool,
    pub is_job: bool,
    pub has_volume: bool,
    pub depends_on: Vec<&'a str>,
}

/// Returns whether a release may change the format of the project's data. Many applications migrate
/// their database when they start, so a direct dependency on a service with a volume counts too.
pub fn may_migrate_data(services: &[DataUse<'_>]) -> bool {
    let has_volume =
        |name: &&str| services.iter().any(|service| service.service == *name && service.has_volume);
    services.iter().any(|service| {
        service.runs_new_code
            && (service.is_job || service.has_volume || service.depends_on.iter().any(has_volume))
    })
}
