//! Derives from a project's history what each release changed, and rolls back a release that has
//! failed monitoring. The verdict comes from `controllers/monitor.rs` in `conduct-scheduler`.
//!
//! A release is responsible for each of its changes until a later release replaces that change. An
//! automatic rollback reverts only those changes, so it never undoes a later release. If it
//! restores a release that was replaced before its verdict, monitoring of that release resumes.

use conduct_model::{ProjectName, RequestId, SecretName, SortedSet, SpecId, TimeSpan, WallTime};
use conduct_scheduler::{
    DeploymentResult, ProjectRequests, ProjectService, Release, Verdict, WatchRequest,
};

use crate::cluster::{ReleaseHistory, rollout_name};
use crate::edits::Draft;
use crate::node::Node;
use crate::requests::AdmissionError;
use crate::view::View;

/// The changes of a release that no later release has replaced.
struct Changes<'a> {
    /// The services that were added, replaced or removed.
    services: SortedSet<&'a String>,
    secrets: SortedSet<&'a SecretName>,
    /// The longest monitoring period of everything that the release changed.
    period: TimeSpan,
}

impl Changes<'_> {
    fn is_empty(&self) -> bool {
        self.services.is_empty() && self.secrets.is_empty()
    }
}

fn spec_of(release: &Release, service: &str) -> Option<SpecId> {
    release.services.get(service).map(|service| service.spec)
}

fn has_failed(release: &Release) -> bool {
    matches!(release.verdict, Some((_, Verdict::Failed { .. })))
}

/// Returns whether `later` runs the same code with the same secrets as `earlier`.
fn repeats(later: &Release, earlier: &Release) -> bool {
    let mut names = later.services.keys().chain(earlier.services.keys());
    names.all(|name| spec_of(later, name) == spec_of(earlier, name))
        && later.secrets == earlier.secrets
}

impl ReleaseHistory {
    /// Returns whether a release is being monitored, or will be once it is deployed.
    pub fn awaits_verdict(&self, release: &Release) -> bool {
        release.verdict.is_none()
            && matches!(release.finished, None | Some((_, DeploymentResult::Succeeded)))
            && release.services.values().any(|service| service.monitor > TimeSpan::ZERO)
            && release.is_monitored
    }

    /// Returns the release that rolls back `failed` automatically, or the one that superseded it.
    pub fn rollback_of(&self, failed: &Release) -> Option<&Release> {
        let mut releases = self.0.values();
        releases.find(|release| release.is_in_effect() && release.reverts == Some(failed.number))
    }

    /// Returns whether a release has failed monitoring, and its rollback has yet to be written.
    pub fn awaits_rollback(&self, release: &Release) -> bool {
        matches!(release.verdict, Some((_, Verdict::Failed { obstacle: None, .. })))
            && release.rolls_back
            && self.rollback_of(release).is_none()
            && !self.changes(release).is_empty()
    }

    /// Returns whether a release has failed monitoring, or includes the changes of one that has.
    pub(crate) fn is_bad(&self, release: &Release) -> bool {
        let mut failed =
            self.0.values().filter(|other| other.number <= release.number && has_failed(other));
        failed.any(|failed| match self.rollback_of(failed) {
            Some(rollback) => release.number < rollback.number,
            None => {
                let mut since =
                    self.successors(failed).filter(|later| later.number <= release.number);
                since.all(|later| {
                    repeats(later, failed) && !matches!(later.verdict, Some((_, Verdict::Passed)))
                })
            }
        })
    }

    /// Returns the releases that an automatic rollback may still restore.
    pub(crate) fn rollback_targets(&self) -> impl Iterator<Item = &Release> {
        let may_roll_back = |release: &&Release| {
            release.rolls_back
                && (self.awaits_verdict(release) || self.awaits_rollback(release))
                && !self.changes(release).is_empty()
        };
        self.0.values().filter(may_roll_back).filter_map(|release| self.predecessor(release))
    }

    /// Returns the numbers of the releases that monitoring needs, and that must not be pruned.
    pub(crate) fn needed_for_monitoring(&self) -> Vec<u64> {
        let open = self
            .0
            .values()
            .filter(|release| self.awaits_verdict(release) || self.awaits_rollback(release));
        let needed = open.flat_map(|release| [Some(release), self.predecessor(release)]).flatten();
        let rollbacks = self
            .0
            .values()
            .filter(|release| has_failed(release))
            .filter_map(|release| self.rollback_of(release));
        needed.chain(rollbacks).map(|release| release.number).collect()
    }

    /// Tells the scheduler which releases to monitor, and whether one must be rolled back.
    pub(crate) fn request_monitoring(
        &self,
        requests: &mut ProjectRequests,
        uses_secret: impl Fn(SpecId, &SecretName) -> bool,
    ) {
        requests.needs_rollback = self.0.values().any(|release| self.awaits_rollback(release));
        for (id, release) in self.0.iter().filter(|(_, release)| self.awaits_verdict(release)) {
            let changes = self.changes(release);
            let latest = self.successors(release).next().unwrap_or(release);
            let mut running = release
                .services
                .iter()
                .filter(|(_, service)| !service.is_job && service.scale() > 0);
            // Crashes count against a later release that has restarted the service with a new secret.
            let unproven = self.successors(release).filter(|later| {
                self.awaits_verdict(later) || has_failed(later) && self.rollback_of(later).is_none()
            });
            let newer_secrets =
                Vec::from_iter(unproven.flat_map(|later| self.changes(later).secrets));
            let changed = running.clone().filter(|(name, service)| {
                let is_used = |secret: &&SecretName| uses_secret(service.spec, secret);
                (changes.services.contains(name) || changes.secrets.iter().any(is_used))
                    && !newer_secrets.iter().any(is_used)
            });
            let is_suspect = |later: &Release| {
                let changes = self.changes(later);
                !changes.is_empty() && (has_failed(later) || changes.period == TimeSpan::ZERO)
            };

            let request = WatchRequest {
                period: changes.period,
                services: changed
                    .filter(|(_, service)| service.monitor > TimeSpan::ZERO)
                    .map(|(name, service)| (service.spec, name.clone()))
                    .collect(),
                checks_routes: !self.successors(release).any(is_suspect),
                has_stopped_service: running.any(|(name, _)| {
                    latest.services.get(name).map_or(0, ProjectService::scale) == 0
                }),
                earlier_failure: self.0.values().find_map(|other| match &other.verdict {
                    Some((_, Verdict::Failed { failure, .. })) if repeats(release, other) => {
                        Some(failure.clone())
                    }
                    _ => None,
                }),
                is_replaced: changes.is_empty(),
                may_return: self
                    .successors(release)
                    .any(|later| self.awaits_verdict(later) || self.awaits_rollback(later)),
            };
            requests.watches.insert(*id, request);
        }
    }

    /// Returns the finished releases that took effect after `release`, newest first.
    fn successors(&self, release: &Release) -> impl Iterator<Item = &Release> {
        let number = release.number;
        let later = self.0.values().rev().filter(move |later| later.number > number);
        later.filter(|later| later.finished.is_some() && later.is_in_effect())
    }

    /// Returns the release to compare `release` with and to roll it back to: the last good one, or
    /// else the last different one.
    fn predecessor(&self, release: &Release) -> Option<&Release> {
        let succeeded = self.succeeded().map(|(_, earlier)| earlier);
        let earlier: Vec<_> = succeeded
            .filter(|earlier| earlier.number < release.number && earlier.changes_definition)
            .take_while(|earlier| !earlier.kind.is_down())
            .collect();
        let good = earlier.iter().find(|earlier| !self.is_bad(earlier));
        good.or_else(|| earlier.iter().find(|earlier| !repeats(release, earlier))).copied()
    }

    fn changes<'a>(&'a self, release: &'a Release) -> Changes<'a> {
        let before = self.predecessor(release);
        let names = release
            .services
            .keys()
            .chain(before.into_iter().flat_map(|before| before.services.keys()));
        let mut services: SortedSet<_> = names
            .filter(|name| {
                spec_of(release, name) != before.and_then(|before| spec_of(before, name))
            })
            .collect();
        let mut secrets: SortedSet<_> = if before.is_some() {
            release.changed_secrets.iter().collect()
        } else {
            SortedSet::new()
        };

        let period = if secrets.is_empty() {
            let settings = |name: &&String| {
                release.services.get(*name).or_else(|| before?.services.get(*name))
            };
            services.iter().filter_map(settings).map(|service| service.monitor).max()
        } else {
            release.services.values().map(|service| service.monitor).max()
        };

        let is_reverted = |later: &Release| {
            let mut reverted = self.successors(later).filter_map(|rollback| rollback.reverts);
            reverted.any(|failed| release.number < failed && failed <= later.number)
        };
        for later in self.successors(release).filter(|later| !is_reverted(later)) {
            let is_up = !later.kind.is_down();
            services.retain(|name| is_up && spec_of(later, name) == spec_of(release, name));
            secrets.retain(|name| {
                let version = later.secrets.get(*name);
                is_up && (version.is_none() || version == release.secrets.get(*name))
            });
        }
        Changes { services, secrets, period: period.unwrap_or_default() }
    }
}

impl View {
    fn admit_automatic_rollback(
        &self,
        project: &ProjectName,
        releases: &ReleaseHistory,
        failed: &Release,
        at: WallTime,
    ) -> Result<Release, AdmissionError> {
        let target = releases
            .predecessor(failed)
            .ok_or_else(|| AdmissionError::Conflict("there is no earlier release".to_owned()))?;
        // No client has made this request, so its ID must not match any client's.
        let request = RequestId::from_u128(!failed.request.as_u128());
        let mut draft = Draft::new(self, project, request, "conduct".to_owned(), at)?;
        draft.start_rollback(target);
        draft.release.rolls_back = false;
        draft.release.reverts = Some(failed.number);

        // The rollback must not depend on the health of a service that it does not change.
        let changes = releases.changes(failed);
        let mut names = SortedSet::from_iter(changes.services.into_iter().cloned());
        if !releases.successors(failed).any(|later| later.changes_definition) {
            let changed = failed.services.iter().filter(|(name, new)| {
                target.services.get(*name).is_some_and(|old| {
                    new.declared_replicas != old.declared_replicas || new.policies != old.policies
                })
            });
            names.extend(changed.map(|(name, _)| name.clone()));
        }
        draft.restore_services(&names, target)?;

        for (name, version) in &target.secrets {
            let current = draft.current_secret(name);
            let is_reverted =
                changes.secrets.contains(&name) && current.as_ref() == failed.secrets.get(name);
            let version = if is_reverted { *version } else { current.unwrap_or(*version) };
            draft.release.secrets.insert(name.clone(), version);
        }
        draft.finish()
    }
}

impl Node {
    pub(crate) fn write_verdict(
        &mut self,
        project: &ProjectName,
        request: RequestId,
        verdict: Verdict,
    ) {
        let name = rollout_name(project, request);
        if let Some(release) = self.shared.cluster.objects.get::<Release>(&name) {
            let verdict = Some((self.shared.now.wall, verdict));
            self.set_object_unconfirmed(request, &name, &Release { verdict, ..release });
        }
    }

    /// Writes the rollback of the newest release that needs one, or records why that is impossible.
    pub(crate) fn write_automatic_rollback(&mut self, project: &ProjectName) {
        let releases = self.shared.cluster.objects.releases(project);
        let Some((id, failed)) =
            releases.0.iter().rfind(|(_, release)| releases.awaits_rollback(release))
        else {
            return;
        };
        // The scheduler repeats its request until the rollback exists.
        if !self.can_start_release(project)
            || releases.0.values().any(|release| release.finished.is_none())
        {
            return;
        }

        let now = self.shared.now.wall;
        let rollback = self.view().admit_automatic_rollback(project, &releases, failed, now);
        let obstacle = match rollback.and_then(|rollback| self.start_release(project, &rollback)) {
            Ok(()) | Err(AdmissionError::InProgress(_)) => return,
            Err(error) => error.to_string(),
        };
        if let Some((_, Verdict::Failed { failure, .. })) = failed.verdict.clone() {
            self.write_verdict(
                project,
                id.record,
                Verdict::Failed { failure, obstacle: Some(obstacle) },
            );
        }
    }
}
