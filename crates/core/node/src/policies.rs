//! Derives a project's effective schedules, autoscaling policies and rate limits from its release
//! history.
//!
//! Nothing is copied into records of its own, so the policies cannot disagree with the history
//! after a rollback, a failover or a restore. They take effect when a release finishes, which keeps
//! a cron job from running new code before its migration.

use conduct_model::{ProjectName, RateLimit, SortedMap, WallTime, display_name, service_spec_name};
use conduct_scheduler::{Autoscaling, DeploymentResult, Release, Schedule, ScheduleControl};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ProjectPolicies {
    /// Keyed by `PROJECT/SERVICE`. Operator commands are not included.
    pub schedules: SortedMap<String, Schedule>,
    /// Keyed by spec name, like `rate_limits`.
    pub autoscaling: SortedMap<String, Autoscaling>,
    pub rate_limits: SortedMap<String, RateLimit>,
}

impl ProjectPolicies {
    /// `history` lists the newest release first.
    pub(crate) fn derive(project: &ProjectName, history: &[&Release]) -> ProjectPolicies {
        let pending = history.first().filter(|release| release.finished.is_none());
        let deployed = history.iter().filter_map(|release| match release.finished {
            Some((at, DeploymentResult::Succeeded | DeploymentResult::Failed(_))) => {
                Some((at, *release))
            }
            _ => None,
        });
        // A failed deployment may not have run the migrations that its cron jobs need.
        let proven = history.iter().find(|release| {
            release.changes_definition
                && matches!(release.finished, Some((_, DeploymentResult::Succeeded)))
        });
        let mut policies = ProjectPolicies::default();

        for (name, service) in deployed.clone().take(1).flat_map(|(_, release)| &release.services) {
            let spec = service_spec_name(project.as_str(), name);
            if let Some(policy) = &service.policies.autoscaling {
                policies.autoscaling.insert(spec.clone(), policy.clone());
            }
            if let Some(limit) = service.policies.rate_limit {
                policies.rate_limits.insert(spec, limit);
            }
            let Some(policy) = service.policies.schedule.clone() else { continue };
            let job = proven.and_then(|release| release.services.get(name));
            let Some(job) = job.filter(|job| job.policies.schedule.is_some()) else { continue };

            // A release that keeps the cron expression must not hide an occurrence that was due.
            let unchanged = deployed.clone().take_while(|(_, release)| {
                let earlier = release.services.get(name).filter(|earlier| !earlier.is_stopped);
                let earlier = earlier.and_then(|earlier| earlier.policies.schedule.as_ref());
                earlier.is_some_and(|earlier| {
                    earlier.cron == policy.cron && earlier.time_zone == policy.time_zone
                })
            });
            let since: Option<WallTime> = unchanged.last().map(|(at, _)| at);
            // Stopping applies immediately, so that the release can wait for the runs to exit.
            let is_stopping = pending.is_some_and(|release| {
                release.services.get(name).is_none_or(|next| next.is_stopped)
            });
            let control = match since {
                Some(since) if !is_stopping => ScheduleControl { since, ..Default::default() },
                _ => ScheduleControl::STOPPED,
            };

            let schedule = Schedule { job: job.spec, policy, control };
            policies.schedules.insert(display_name(project.as_str(), name), schedule);
        }
        policies
    }
}
