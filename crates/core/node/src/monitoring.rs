//! Derives from a project's history what each release changed, and rolls back a release that has
//! failed monitoring. The verdict comes from `controllers/monitor.rs` in `conduct-scheduler`.
//!
//! A release is responsible for each of its changes until a later release replaces that change. An
//! automatic rollback reverts only those changes, so it never undoes a later release. If it
//! restores a release that was replaced before its verdict, monitoring of that release resumes.

use conduct_model::{
    BundleId, Digest, RequestId, SecretId, SecretName, SortedSet, SystemName, TimeSpan, WallTime,
};
use conduct_scheduler::{
    Apply, ApplyId, ApplyKind, ApplyResult, ProjectRequests, ProjectService, Verdict, WatchRequest,
};

use crate::admission::AdmissionError;
use crate::cluster::{ApplyHistory, Secret, rollout_name};
use crate::node::Node;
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

fn spec_of(apply: &Apply, service: &str) -> Option<BundleId> {
    apply.services.get(service).map(|service| service.release)
}

fn has_failed(apply: &Apply) -> bool {
    matches!(apply.verdict, Some((_, Verdict::Failed { .. })))
}

/// Returns whether `later` runs the same code with the same secrets as `earlier`.
fn repeats(later: &Apply, earlier: &Apply) -> bool {
    let mut names = later.services.keys().chain(earlier.services.keys());
    names.all(|name| spec_of(later, name) == spec_of(earlier, name))
        && (later.secrets.is_empty() || later.secrets == earlier.secrets)
}

impl ApplyHistory {
    /// Returns whether a release is being monitored, or will be once it is deployed.
    pub fn awaits_verdict(&self, apply: &Apply) -> bool {
        apply.verdict.is_none()
            && matches!(apply.finished, None | Some((_, ApplyResult::Succeeded)))
            && apply.services.values().any(|service| service.monitor > TimeSpan::ZERO)
            && self
                .with_inherited(apply)
                .find(|origin| origin.kind.changes_definition())
                .is_some_and(|origin| matches!(origin.kind, ApplyKind::Files | ApplyKind::Deploy))
    }

    /// Returns the release that rolls back `failed` automatically, or the one that superseded it.
    pub fn rollback_of(&self, failed: &Apply) -> Option<&Apply> {
        self.0.values().filter(|apply| apply.is_in_effect()).find(|apply| {
            self.with_inherited(apply).any(|origin| origin.reverts == Some(failed.number))
        })
    }

    /// Returns whether a release has failed monitoring, and its rollback has yet to be written.
    pub fn awaits_rollback(&self, apply: &Apply) -> bool {
        matches!(apply.verdict, Some((_, Verdict::Failed { obstacle: None, .. })))
            && apply.rolls_back
            && self.rollback_of(apply).is_none()
            && !self.changes(apply).is_empty()
    }

    /// Returns whether a release has failed monitoring, or includes the changes of one that has.
    pub(crate) fn is_bad(&self, apply: &Apply) -> bool {
        let mut failed =
            self.0.values().filter(|other| other.number <= apply.number && has_failed(other));
        failed.any(|failed| match self.rollback_of(failed) {
            Some(rollback) => apply.number < rollback.number,
            None => {
                let mut since =
                    self.successors(failed).filter(|later| later.number <= apply.number);
                since.all(|later| {
                    repeats(later, failed) && !matches!(later.verdict, Some((_, Verdict::Passed)))
                })
            }
        })
    }

    /// Returns the numbers of the releases that monitoring needs, and that must not be pruned.
    pub(crate) fn needed_for_monitoring(&self) -> Vec<u64> {
        let open = self
            .0
            .values()
            .filter(|apply| self.awaits_verdict(apply) || self.awaits_rollback(apply));
        let needed =
            open.flat_map(|apply| self.with_inherited(apply).chain(self.predecessor(apply)));
        let rollbacks = self
            .0
            .values()
            .filter(|apply| has_failed(apply))
            .filter_map(|apply| self.rollback_of(apply));
        needed.chain(rollbacks).map(|apply| apply.number).collect()
    }

    /// Tells the scheduler which releases to monitor, and whether one must be rolled back.
    pub(crate) fn request_monitoring(
        &self,
        requests: &mut ProjectRequests,
        uses_secret: impl Fn(BundleId, &SecretName) -> bool,
    ) {
        requests.needs_rollback = self.0.values().any(|apply| self.awaits_rollback(apply));
        for (id, apply) in self.0.iter().filter(|(_, apply)| self.awaits_verdict(apply)) {
            let changes = self.changes(apply);
            let latest = self.successors(apply).next().unwrap_or(apply);
            let mut running =
                apply.services.iter().filter(|(_, service)| !service.is_job && service.scale() > 0);
            let changed = running.clone().filter(|(name, service)| {
                changes.services.contains(name)
                    || changes.secrets.iter().any(|secret| uses_secret(service.release, secret))
            });
            let is_suspect = |later: &Apply| {
                let changes = self.changes(later);
                !changes.is_empty() && (has_failed(later) || changes.period == TimeSpan::ZERO)
            };

            let request = WatchRequest {
                period: changes.period,
                services: changed
                    .filter(|(_, service)| service.monitor > TimeSpan::ZERO)
                    .map(|(name, service)| (service.release, name.clone()))
                    .collect(),
                checks_routes: !self.successors(apply).any(is_suspect),
                has_stopped_service: running.any(|(name, _)| {
                    latest.services.get(name).map_or(0, ProjectService::scale) == 0
                }),
                earlier_failure: self.0.values().find_map(|other| match &other.verdict {
                    Some((_, Verdict::Failed { failure, .. })) if repeats(apply, other) => {
                        Some(failure.clone())
                    }
                    _ => None,
                }),
                is_replaced: changes.is_empty(),
                may_return: self
                    .successors(apply)
                    .any(|later| self.awaits_verdict(later) || self.awaits_rollback(later)),
            };
            requests.watches.insert(*id, request);
        }
    }

    /// Returns a release, followed by the unfinished ones that it superseded.
    fn with_inherited<'a>(&'a self, apply: &'a Apply) -> impl Iterator<Item = &'a Apply> {
        std::iter::successors(Some(apply), move |later| {
            self.0.get(&later.inherits.filter(|id| id.number < later.number)?)
        })
    }

    /// Returns the finished releases that took effect after `apply`, newest first.
    fn successors(&self, apply: &Apply) -> impl Iterator<Item = &Apply> {
        let number = apply.number;
        let later = self.0.values().rev().filter(move |later| later.number > number);
        later.filter(|later| later.finished.is_some() && later.is_in_effect())
    }

    /// Returns the release to compare `apply` with and to roll it back to: the last good one, or
    /// else the last different one.
    fn predecessor(&self, apply: &Apply) -> Option<&Apply> {
        let succeeded = self.succeeded().map(|(_, earlier)| earlier);
        let earlier: Vec<_> = succeeded
            .filter(|earlier| earlier.number < apply.number && earlier.changes_definition)
            .take_while(|earlier| !earlier.kind.is_down())
            .collect();
        let good = earlier.iter().find(|earlier| !self.is_bad(earlier));
        good.or_else(|| earlier.iter().find(|earlier| !repeats(apply, earlier))).copied()
    }

    fn changes<'a>(&'a self, apply: &'a Apply) -> Changes<'a> {
        let before = self.predecessor(apply);
        let names = apply
            .services
            .keys()
            .chain(before.into_iter().flat_map(|before| before.services.keys()));
        let mut services: SortedSet<_> = names
            .filter(|name| spec_of(apply, name) != before.and_then(|before| spec_of(before, name)))
            .collect();
        let mut secrets: SortedSet<_> =
            apply.changed_secrets.iter().filter(|_| before.is_some()).collect();

        let period = if secrets.is_empty() {
            let settings =
                |name: &&String| apply.services.get(*name).or_else(|| before?.services.get(*name));
            services.iter().filter_map(settings).map(|service| service.monitor).max()
        } else {
            apply.services.values().map(|service| service.monitor).max()
        };

        let is_reverted = |later: &Apply| {
            let mut reverted = self.successors(later).filter_map(|rollback| rollback.reverts);
            reverted.any(|failed| apply.number < failed && failed <= later.number)
        };
        for later in self.successors(apply).filter(|later| !is_reverted(later)) {
            let is_up = !later.kind.is_down();
            services.retain(|name| is_up && spec_of(later, name) == spec_of(apply, name));
            secrets.retain(|name| {
                let version = later.secrets.get(*name);
                is_up && (version.is_none() || version == apply.secrets.get(*name))
            });
        }
        Changes { services, secrets, period: period.unwrap_or_default() }
    }
}

impl View {
    fn admit_automatic_rollback(
        &self,
        project: &SystemName,
        applies: &ApplyHistory,
        failed: &Apply,
        at: WallTime,
    ) -> Result<Apply, AdmissionError> {
        let target = applies
            .predecessor(failed)
            .ok_or_else(|| AdmissionError::Conflict("there is no earlier release".to_owned()))?;
        let mut request =
            self.rollback_request(project, None, Some(target.number), "conduct".to_owned(), at)?;
        request.rolls_back = false;

        let changes = applies.changes(failed);
        let latest = applies.successors(failed).next().unwrap_or(failed);
        let is_last_definition = !applies.successors(failed).any(|later| later.changes_definition);
        // The rollback must not depend on the health of a service that it does not change.
        request.services.retain(|name, old| {
            let differs =
                |new: &ProjectService| new.replicas != old.replicas || new.policies != old.policies;
            changes.services.contains(&name)
                || is_last_definition && latest.services.get(name).is_some_and(differs)
        });
        let kept = latest.services.keys().filter(|name| !changes.services.contains(name));
        request.retained_services.get_or_insert_default().extend(kept.cloned());

        for (name, version) in &mut request.secrets {
            let id = SecretId { system: project.clone(), name: name.clone() };
            let current = self.objects.version::<Secret>(&id.to_string());
            if !changes.secrets.contains(&name) || current.as_ref() != failed.secrets.get(name) {
                *version = current.unwrap_or(*version);
            }
        }
        Ok(Apply { reverts: Some(failed.number), ..self.admit_apply(project, request)? })
    }
}

impl Node {
    pub(crate) fn write_verdict(
        &mut self,
        project: &SystemName,
        request: RequestId,
        verdict: Verdict,
    ) {
        let name = rollout_name(project, request);
        if let Some(apply) = self.shared.cluster.objects.get::<Apply>(&name) {
            let verdict = Some((self.shared.now.wall, verdict));
            self.set_object_unconfirmed(request, &name, &Apply { verdict, ..apply });
        }
    }

    /// Writes the rollback of the newest release that needs one, or records why that is impossible.
    pub(crate) fn write_automatic_rollback(&mut self, project: &SystemName) {
        let applies = self.shared.cluster.objects.applies(project);
        let Some((id, failed)) =
            applies.0.iter().rfind(|(_, apply)| applies.awaits_rollback(apply))
        else {
            return;
        };
        if applies.0.values().any(|apply| apply.finished.is_none()) {
            return;
        }

        let obstacle = match self.view().admit_automatic_rollback(
            project,
            &applies,
            failed,
            self.shared.now.wall,
        ) {
            Ok(rollback) => {
                let request = rollback_id(*id, rollback.number);
                return self.set_object_unconfirmed(
                    request,
                    &rollout_name(project, request),
                    &rollback,
                );
            }
            // The scheduler repeats its request.
            Err(AdmissionError::InProgress(_) | AdmissionError::RollingBack(_)) => return,
            Err(AdmissionError::OverQuota(excess, _)) => excess.to_string(),
            Err(
                AdmissionError::Malformed(text)
                | AdmissionError::Conflict(text)
                | AdmissionError::Unchanged(text)
                | AdmissionError::Ambiguous(text, _),
            ) => text,
        };
        if let Some((_, Verdict::Failed { failure, .. })) = failed.verdict.clone() {
            self.write_verdict(
                project,
                id.request,
                Verdict::Failed { failure, obstacle: Some(obstacle) },
            );
        }
    }
}

/// Derives the ID of an automatic rollback, so that two successive owners write the same record.
fn rollback_id(failed: ApplyId, number: u64) -> RequestId {
    let digest = Digest::of(format!("rollback {} {number}", failed.request).as_bytes());
    RequestId::from_u128(u128::from_be_bytes(*digest.as_bytes().first_chunk().expect("32 bytes")))
}
