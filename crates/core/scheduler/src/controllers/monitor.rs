//! The monitor controller, which watches a release after its deployment has succeeded.
//!
//! A release fails if a service that it changed crashes repeatedly, or if the error rate on any
//! route of the project is clearly higher than before. Neither counts during a deployment, or
//! during an outage that the release did not cause, such as a node failure.
//!
//! The baseline, the crash counts and the verdict are replicated in a [`Watch`]. A new owner only
//! restarts the monitoring period. `monitoring.rs` in `conduct-node` determines what each release
//! changed, and builds the rollback.

use std::mem::take;

use conduct_model::errors::shorten;
use conduct_model::{
    Digest, RequestCounts, Restart, SortedMap, SortedSet, SpecId, Time, TimeSpan, Traffic,
};

use super::interface::{Controller, Effect, Notification};
use crate::assignment::{
    AssignedInstance, Cause, DeploymentFailure, DeploymentResult, DeploymentStage, Outcome, Phase,
    ReleaseId, RolloutFailure, ServiceFailure, Slot, SlotContent, SlotId, Termination, Verdict,
    Version, Watch, digest_prefix,
};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{ProjectRequests, ProjectWrite, Requests, WatchRequest};
use crate::slots::{RESEND_INTERVAL, Slots};

/// Number of crashes of one service at which a release fails.
const CRASHES_MAX: u32 = 3;
/// Minimum number of failed requests on a route that had none and now mostly fails.
const BROKEN_ERRORS_MIN: u64 = 5;
/// Minimum number of failed requests for any other increase.
const ERRORS_MIN: u64 = 20;
/// The fraction of a route's requests that may fail because of a release.
const ERROR_TOLERANCE: f64 = 0.05;
/// Significance threshold of the chi-squared test: four standard deviations.
const CHI_SQUARED_MIN: f64 = 16.0;

/// How long errors must persist, and how old a crash must be, to count. A node failure causes both
/// before the failure detector reports it.
const DETECTION_DELAY: TimeSpan = TimeSpan::secs(6);
/// Time that applications get to reconnect after an outage.
const RECOVERY_DELAY: TimeSpan = TimeSpan::secs(10);
/// Maximum extension of the monitoring period while recent errors or crashes are inconclusive.
const OVERTIME_MAX: TimeSpan = TimeSpan::secs(20);
/// Maximum extension of the monitoring period because of outages.
const OUTAGE_MAX: TimeSpan = TimeSpan::secs(120);

const SAMPLE_INTERVAL: TimeSpan = TimeSpan::secs(1);
/// Samples kept per route. Idle intervals have none, so a quiet route has a longer history.
const SAMPLES_MAX: usize = 60;
/// Number of samples that represent a route's most recent state.
const RECENT_SAMPLES: usize = 5;
const ROUTES_MAX: usize = 256;
const ROUTE_NAME_BYTES_MAX: usize = 100;

type Sample = (Time, RequestCounts);

/// The traffic of one route since the last deployment.
#[derive(Debug)]
struct Route {
    name: String,
    samples: Vec<Sample>,
}

/// How long a release has been monitored, and how long outages have prevented it.
#[derive(Clone, Copy, Debug, Default)]
struct Elapsed {
    monitored: TimeSpan,
    outage: TimeSpan,
}

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    requests: ProjectRequests,
    has_read_quorum: bool,
    /// Traffic reports since the last step.
    reports: Vec<(SpecId, Traffic)>,
    /// Keyed like [`Watch::baseline`].
    routes: SortedMap<u32, Route>,
    /// Crashes within the last [`DETECTION_DELAY`], which a node failure may still explain.
    crashes: Vec<(Time, SpecId, RolloutFailure)>,
    /// Services that have no running instance because they crashed.
    crashed: SortedSet<SpecId>,
    last_outage: Option<Time>,
    elapsed: SortedMap<ReleaseId, Elapsed>,
    checked_at: Option<Time>,
    /// Sequence number of the decision that holds the latest verdict.
    last_decision: u64,
    written_at: Option<Time>,
}

impl Controller for Monitor {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        if self.requests != requests.project {
            self.requests = requests.project.clone();
            self.checked_at = None;
            self.written_at = None;
        }
    }

    fn notify(&mut self, slots: &mut Slots, notice: &Notification<'_>) {
        match *notice {
            Notification::Traffic(spec, traffic) if self.requests.has_history => {
                self.reports.push((spec, traffic.clone()));
            }
            Notification::Unhealthy(id, AssignedInstance { instance, node, .. }) => {
                self.add_crash(slots, id.spec, RolloutFailure::Unhealthy { instance, node });
            }
            Notification::NodeDown(_) => self.last_outage = Some(slots.now),
            Notification::QuorumRead(_) => self.has_read_quorum = true,
            _ => {}
        }
    }

    fn handle_termination(
        &mut self,
        slots: &mut Slots,
        id: SlotId,
        assigned: AssignedInstance,
        termination: &Termination,
    ) -> bool {
        let outcome = termination.outcome(slots.restart_policy(id.spec));
        let mut watches =
            slots.assignment.deployment.iter().flat_map(|state| state.watches.values());
        let is_crash = match outcome {
            Outcome::Failed | Outcome::FailedStart => true,
            Outcome::Completed => watches.any(|watch| watch.long_running.contains(&id.spec)),
            Outcome::Interrupted => false,
        };
        if is_crash && termination.cause != Cause::ArchiveDamaged && !assigned.is_stopping() {
            let AssignedInstance { instance, node, .. } = assigned;
            let termination = termination.clone().truncated();
            self.add_crash(slots, id.spec, RolloutFailure::Ended { instance, node, termination });
        }
        false
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let reports = take(&mut self.reports);
        let Some(deployment) = &slots.assignment.deployment else { return };
        let current = deployment.release;
        let mut watches = deployment.watches.clone();

        self.crashed.retain(|id| slots.desired.contains_key(id) && is_down(slots, *id));
        if self.has_outage(slots, cluster) {
            self.last_outage = Some(slots.now);
        }
        if self.is_recovering(slots.now) {
            self.discard_recent_evidence(slots.now);
        } else {
            for (spec, traffic) in reports {
                self.add_traffic(slots, spec, traffic);
            }
        }
        if !self.has_read_quorum {
            return;
        }

        if self.requests.releases.contains_key(&current) {
            self.prepare_watch(current, &mut watches);
            let replacing = deployment.active_steps().map(|step| step.request.new);
            let restarted = replacing.filter(|id| slots.restart_policy(*id) != Restart::Never);
            watches.entry(current).and_modify(|watch| watch.long_running.extend(restarted));
        }
        watches.retain(|id, _| self.requests.watches.contains_key(id));
        self.elapsed.retain(|id, _| watches.contains_key(id));
        if self.requests.releases.is_empty()
            && self.checked_at.is_none_or(|at| slots.now.since(at) >= SAMPLE_INTERVAL)
        {
            self.check_watches(slots, &mut watches);
        }

        if let Some(deployment) = &mut slots.assignment.deployment
            && deployment.watches != watches
        {
            deployment.watches = watches;
            slots.has_changed = true;
        }
    }

    fn collect_effects(
        &mut self,
        slots: &Slots,
        _: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        let deployment = slots.assignment.deployment.as_ref();
        if deployment.is_some() && !self.has_read_quorum
            || !self.requests.releases.is_empty()
            || self.last_decision > confirmed.sequence
            || self.written_at.is_some_and(|at| slots.now.since(at) < RESEND_INTERVAL)
        {
            return Vec::new();
        }

        let verdicts = self.requests.watches.keys().filter_map(|id| {
            let verdict = match deployment.and_then(|deployment| deployment.watches.get(id)) {
                Some(watch) => watch.verdict.clone()?,
                // The release was restored from a backup, or too many releases followed it.
                None => Verdict::Cancelled,
            };
            Some(ProjectWrite::Verdict(id.record, verdict))
        });
        let rollback = self.requests.needs_rollback.then_some(ProjectWrite::Rollback);
        let effects: Vec<_> = verdicts.chain(rollback).map(Effect::Project).collect();
        self.written_at = (!effects.is_empty()).then_some(slots.now);
        effects
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let checked_at = if self.requests.watches.is_empty() { None } else { self.checked_at };
        let check = checked_at.map(|at| at + SAMPLE_INTERVAL);
        slots.next_deadline(check.into_iter().chain(self.written_at.map(|at| at + RESEND_INTERVAL)))
    }
}

impl Monitor {
    /// Returns whether an instance is unreachable, or a service is down although it did not crash.
    fn has_outage(&self, slots: &Slots, cluster: &ClusterView) -> bool {
        let is_interrupted = |id: SpecId| {
            is_down(slots, id) && !self.crashed.contains(&id) && crash_loop(slots, id).is_none()
        };
        slots.assignment.instances().any(|(_, assigned)| !cluster.is_reachable(&assigned.node))
            || !slots.assignment.is_applying() && started_services(slots).any(is_interrupted)
    }

    fn is_recovering(&self, now: Time) -> bool {
        self.last_outage.is_some_and(|at| now.since(at) < RECOVERY_DELAY)
    }

    fn discard_recent_evidence(&mut self, now: Time) {
        self.crashes.clear();
        self.routes.retain(|_, route| {
            route.samples.retain(|(at, _)| now.since(*at) > DETECTION_DELAY);
            !route.samples.is_empty()
        });
    }

    fn add_crash(&mut self, slots: &Slots, spec: SpecId, failure: RolloutFailure) {
        if self.requests.has_history {
            self.crashed.insert(spec);
        }
        if self.requests.releases.is_empty()
            && self.requests.watches.values().any(|watch| watch.services.contains_key(&spec))
        {
            self.crashes.push((slots.now, spec, failure));
        }
    }

    fn add_traffic(&mut self, slots: &Slots, spec: SpecId, traffic: Traffic) {
        let desired = slots.desired.get(&spec);
        let Some(service) = desired.and_then(|desired| desired.requirements.service()) else {
            return;
        };

        let now = slots.now;
        let Traffic { requests, errors, latencies, mut routes, .. } = traffic;
        if routes.is_empty() {
            routes.insert(service.to_owned(), RequestCounts { requests, errors });
        }
        // A request that was sent during an outage may time out long after it.
        let delayed = self.last_outage.map_or(0, |at| {
            let slow = latencies.range(Traffic::bucket(now.since(at))..);
            slow.fold(0, |sum: u64, (_, count)| sum.saturating_add(*count))
        });

        for (name, mut counts) in routes.into_iter().take(ROUTES_MAX) {
            let key = route_key(&name);
            if self.routes.len() >= ROUTES_MAX && !self.routes.contains_key(&key) {
                continue;
            }
            let Route { samples, .. } = self.routes.entry(key).or_insert_with(|| Route {
                name: shorten(&name, ROUTE_NAME_BYTES_MAX),
                samples: Vec::new(),
            });

            counts.errors = counts.errors.min(counts.requests).saturating_sub(delayed);
            match samples.last_mut().filter(|(at, _)| now.since(*at) < SAMPLE_INTERVAL) {
                Some((_, sum)) => *sum = sum.plus(counts),
                None => samples.push((now, counts)),
            }
            samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
        }
    }

    /// Records the baseline when a deployment starts, and discards traffic until it has finished.
    fn prepare_watch(&mut self, id: ReleaseId, watches: &mut SortedMap<ReleaseId, Watch>) {
        let routes = take(&mut self.routes);
        if self.requests.watches.contains_key(&id) && !watches.contains_key(&id) {
            let mut baseline: SortedMap<_, _> =
                routes.iter().map(|(key, route)| (*key, route.baseline())).collect();
            // A route may have had no traffic since the previous release.
            for (key, counts) in watches.values().rev().flat_map(|watch| &watch.baseline) {
                if baseline.len() < ROUTES_MAX {
                    baseline.entry(*key).or_insert(*counts);
                }
            }
            // Errors of an unproven version of the same service must not excuse its successor.
            let changed = |id: &ReleaseId| -> SortedSet<&String> {
                let request = self.requests.watches.get(id);
                request.into_iter().flat_map(|request| request.services.values()).collect()
            };
            let own = changed(&id);
            let replaced = watches
                .iter()
                .filter(|(earlier, _)| changed(earlier).iter().any(|name| own.contains(name)));
            for (key, before) in replaced.flat_map(|(_, watch)| &watch.baseline) {
                if baseline.get(key).is_some_and(|counts| is_elevated(*counts, *before)) {
                    baseline.insert(*key, *before);
                }
            }
            // Neither must the errors of an earlier attempt to deploy the same release.
            if let Some(DeploymentFailure::Errors { route, before, .. }) =
                &self.requests.watches[&id].earlier_failure
            {
                baseline.insert(route_key(route), *before);
            }

            if watches.len() >= Watch::COUNT_MAX {
                watches.pop_first();
            }
            watches.insert(id, Watch { baseline, ..Watch::default() });
        }
    }

    fn check_watches(&mut self, slots: &mut Slots, watches: &mut SortedMap<ReleaseId, Watch>) {
        let now = slots.now;
        let interval = now.since(self.checked_at.replace(now).unwrap_or(now));
        let is_recovering = self.is_recovering(now);
        let crashes: Vec<_> =
            self.crashes.extract_if(.., |(at, ..)| now.since(*at) >= DETECTION_DELAY).collect();
        let mut unexplained: Vec<_> = self.routes.iter().collect();

        for (id, watch) in watches.iter_mut().rev() {
            let request = &self.requests.watches[id];
            if request.is_replaced && request.may_return && request.period > TimeSpan::ZERO {
                continue;
            }

            // A route's errors count against the newest release before which the route did better.
            let baseline = |key: &u32| watch.baseline.get(key).copied().unwrap_or_default();
            let suspects: Vec<_> = unexplained
                .extract_if(.., |(key, route)| {
                    request.checks_routes && is_elevated(route.recent(), baseline(key))
                })
                .map(|(key, route)| (route, baseline(key)))
                .collect();
            if watch.verdict.is_some() {
                continue;
            }

            let elapsed = self.elapsed.entry(*id).or_default();
            if is_recovering && elapsed.outage < OUTAGE_MAX {
                elapsed.outage = elapsed.outage + interval;
            } else {
                elapsed.monitored = elapsed.monitored + interval;
            }
            let is_conclusive = suspects.is_empty() && self.crashes.is_empty();
            let overtime = if is_conclusive { TimeSpan::ZERO } else { OVERTIME_MAX };
            let is_due = elapsed.monitored >= request.period + overtime;

            let is_suspended = is_recovering || request.has_stopped_service;
            let failure = if is_suspended {
                None
            } else {
                count_crashes(slots, request, watch, &crashes)
                    .or_else(|| suspects.iter().find_map(|(route, before)| route.check(*before)))
                    .or_else(|| if is_due { find_crash_loop(slots, request) } else { None })
            };
            watch.verdict = match failure {
                _ if request.period == TimeSpan::ZERO => Some(Verdict::Passed),
                _ if request.is_replaced => Some(Verdict::Cancelled),
                Some(failure) => {
                    publish_failure(slots, *id, request, &failure);
                    Some(Verdict::Failed { failure, obstacle: None })
                }
                None if is_suspended => is_due.then_some(Verdict::Cancelled),
                None => is_due.then_some(Verdict::Passed),
            };
            if watch.verdict.is_some() {
                self.last_decision = slots.next_version.sequence;
            }
        }
    }
}

/// Returns a route's key in [`Watch::baseline`].
fn route_key(name: &str) -> u32 {
    digest_prefix(&Digest::of(shorten(name, ROUTE_NAME_BYTES_MAX).as_bytes())) as u32
}

fn publish_failure(
    slots: &mut Slots,
    id: ReleaseId,
    request: &WatchRequest,
    failure: &DeploymentFailure,
) {
    let stage = Box::new(DeploymentStage::Ended(DeploymentResult::Failed(failure.clone())));
    let decision = Decision::Deployment {
        project: slots.project.clone(),
        number: id.number,
        rollback_to: None,
        stage,
    };
    let changed = request.services.keys().next().copied();
    slots.publish_project_event(failure.spec().or(changed), decision);
}

/// Returns the services that are not stopped.
fn started_services(slots: &Slots) -> impl Iterator<Item = SpecId> {
    slots.desired.iter().filter(|(_, desired)| desired.is_started_service()).map(|(id, _)| *id)
}

fn is_down(slots: &Slots, spec: SpecId) -> bool {
    let is_up = |slot: &Slot| {
        slot.content == SlotContent::Completed
            || slot.assigned().is_some_and(|assigned| assigned.phase == Phase::Running)
    };
    !slots.assignment.specs.get(&spec).is_some_and(|entry| entry.slots.values().any(is_up))
}

/// Returns the last failure of a service that can no longer start.
fn crash_loop(slots: &Slots, spec: SpecId) -> Option<&Termination> {
    let entry = slots.assignment.specs.get(&spec)?;
    if entry.is_crash_loop() { entry.last_failure.as_ref() } else { None }
}

/// Finds a crash loop that began while crashes were not counted. Its retries are minutes apart.
fn find_crash_loop(slots: &Slots, request: &WatchRequest) -> Option<DeploymentFailure> {
    request.services.iter().find_map(|(&spec, name)| {
        let cause = Box::new(ServiceFailure::Ended(crash_loop(slots, spec)?.clone()));
        Some(DeploymentFailure::Service { name: name.clone(), spec, cause })
    })
}

fn count_crashes(
    slots: &Slots,
    request: &WatchRequest,
    watch: &mut Watch,
    crashes: &[(Time, SpecId, RolloutFailure)],
) -> Option<DeploymentFailure> {
    crashes.iter().find_map(|(_, spec, last)| {
        let name = request.services.get(spec)?.clone();
        let count = watch.crashes.entry(*spec).or_default();
        *count = count.saturating_add(1);
        let is_final = slots.assignment.specs.get(spec).is_some_and(|entry| {
            entry.slots.values().any(|slot| slot.content == SlotContent::Completed)
        });
        let cause = match *count {
            CRASHES_MAX.. => ServiceFailure::Crashes { count: *count, last: last.clone() },
            _ if is_final => ServiceFailure::Rollout(last.clone()),
            _ => return None,
        };
        Some(DeploymentFailure::Service { name, spec: *spec, cause: Box::new(cause) })
    })
}

impl Route {
    fn recent(&self) -> RequestCounts {
        sum(&self.samples[self.samples.len().saturating_sub(RECENT_SAMPLES)..])
    }

    /// Returns the traffic to compare the next release with. The route may only just have begun to
    /// fail, which its average would hide.
    fn baseline(&self) -> RequestCounts {
        let all = sum(&self.samples);
        if is_elevated(self.recent(), all) { self.recent() } else { all }
    }

    /// Looks for a period, ending now, throughout which the route did clearly worse than `before`.
    fn check(&self, before: RequestCounts) -> Option<DeploymentFailure> {
        let (end, _) = self.samples.last().filter(|(_, last)| is_elevated(*last, before))?;
        self.samples.iter().enumerate().find_map(|(index, (start, first))| {
            let period = &self.samples[index..];
            let after = sum(period);
            let mut thirds = period.chunks(period.len().div_ceil(3));
            let is_sustained = end.since(*start) >= DETECTION_DELAY
                && is_elevated(*first, before)
                && thirds.all(|third| is_elevated(sum(third), before));
            (is_sustained && is_significant(after, before)).then(|| DeploymentFailure::Errors {
                route: self.name.clone(),
                before,
                after,
            })
        })
    }
}

fn sum(samples: &[Sample]) -> RequestCounts {
    samples.iter().fold(RequestCounts::default(), |sum, (_, counts)| sum.plus(*counts))
}

fn is_elevated(after: RequestCounts, before: RequestCounts) -> bool {
    after.is_worse_than(before, ERROR_TOLERANCE)
}

/// Returns whether there are enough requests to rule out chance.
fn is_significant(after: RequestCounts, before: RequestCounts) -> bool {
    if before.errors == 0 && after.error_rate() > 0.5 {
        return after.errors >= BROKEN_ERRORS_MIN;
    }
    if before.requests == 0 || after.errors < ERRORS_MIN {
        return false;
    }

    let pooled = before.plus(after).error_rate();
    let weight = 1.0 / before.requests as f64 + 1.0 / after.requests as f64;
    let increase = after.error_rate() - before.error_rate();
    increase * increase >= CHI_SQUARED_MIN * pooled * (1.0 - pooled) * weight
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_fails_only_if_its_errors_are_new_sustained_and_significant() {
        let counts = |(errors, requests)| RequestCounts { requests, errors };
        for (case, before, interval, samples, fails) in [
            ("broken", (0, 600), 1, vec![(10, 10); 7], true),
            ("partly broken", (1, 6_000), 1, vec![(10, 100); 7], true),
            ("broken later", (0, 600), 1, [vec![(0, 900); 50], vec![(9, 9); 7]].concat(), true),
            ("low traffic", (0, 3), 3, vec![(1, 1); 5], true),
            ("no baseline, broken", (0, 0), 1, vec![(9, 10); 7], true),
            ("no baseline, some errors", (0, 0), 1, vec![(2, 10); 60], false),
            ("already broken", (60, 60), 1, vec![(10, 10); 60], false),
            ("already flaky", (60, 600), 1, vec![(2, 10); 60], false),
            ("small baseline", (0, 4), 1, vec![(2, 10); 60], false),
            ("a few errors", (0, 600), 1, vec![(1, 5); 15], false),
            ("a few errors when idle", (0, 0), 3, vec![(1, 1); 4], false),
            ("burst", (0, 600), 1, [vec![(0, 99); 9], vec![(99, 99); 6]].concat(), false),
        ] {
            let times = (0..).map(|index: u64| Time::ZERO + TimeSpan::secs(index * interval));
            let samples = times.zip(samples.into_iter().map(counts)).collect();
            let route = Route { name: String::new(), samples };
            assert_eq!(route.check(counts(before)).is_some(), fails, "{case}");
        }
    }
}
