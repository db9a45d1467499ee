//! Records which instances the ingresses have ejected and which specs fail requests, so that every
//! node can report it. Replaces an instance that stays ejected.

use conduct_model::{
    Ejection, InstanceId, RequestCounts, Restart, SortedMap, SpecId, Time, TimeSpan,
};

use super::interface::{Controller, Notification};
use crate::assignment::{Phase, SlotId, StopReason};
use crate::cluster_view::ClusterView;
use crate::slots::Slots;

/// How long a report counts. An ingress repeats its ejections at least every 2 s.
const REPORT_TTL: TimeSpan = TimeSpan::secs(10);
const REPLACEMENT_DELAY: TimeSpan = TimeSpan::secs(60);
/// Minimum time between two replacements in one spec, because a new container does not cure a slow
/// machine.
const REPLACEMENT_INTERVAL: TimeSpan = TimeSpan::secs(600);
const ERRORS_MIN: u64 = 5;
const ERROR_RATE_MAX: f64 = 0.05;

#[derive(Debug, Default)]
pub(super) struct Outliers {
    ejected: SortedMap<InstanceId, Report>,
    /// The requests of each spec since the given time.
    requests: SortedMap<SpecId, (Time, RequestCounts)>,
    failing_until: SortedMap<SpecId, Time>,
    replaced_at: SortedMap<SpecId, Time>,
}

#[derive(Debug)]
struct Report {
    ejection: Ejection,
    since: Time,
    until: Time,
}

impl Controller for Outliers {
    fn notify(&mut self, slots: &mut Slots, notice: &Notification<'_>) {
        let Notification::Traffic(spec, traffic) = *notice else { return };
        let Some(assigned) = slots.assignment.specs.get(&spec) else { return };
        let now = slots.now;
        let until = now + REPORT_TTL;
        for instance in assigned.instances().map(|assigned| assigned.instance) {
            if let Some(&ejection) = traffic.ejected.get(&instance) {
                let since = self.ejected.get(&instance).map_or(now, |report| report.since);
                self.ejected.insert(instance, Report { ejection, since, until });
            }
        }

        let (_, counts) = self.requests.entry(spec).or_insert((now, RequestCounts::default()));
        *counts = counts.plus(RequestCounts { requests: traffic.requests, errors: traffic.errors });
        if traffic.errors > 0 && counts.errors >= ERRORS_MIN && counts.error_rate() > ERROR_RATE_MAX
        {
            self.failing_until.insert(spec, until);
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let now = slots.now;
        self.ejected.retain(|_, report| report.until > now);
        self.requests.retain(|_, (since, _)| now.since(*since) < REPORT_TTL);
        self.failing_until.retain(|_, until| *until > now);
        self.replaced_at.retain(|_, at| now.since(*at) < REPLACEMENT_INTERVAL);

        self.record(slots);
        if let Some(id) = self.find_replaceable(slots, cluster) {
            self.replaced_at.insert(id.spec, now);
            slots.stop(id, StopReason::Ejected);
        }
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        let reports = self.ejected.values().map(|report| report.until);
        let inherited = slots.owned_since + REPORT_TTL;
        let is_any_ejected = slots.assignment.instances().any(|(_, own)| own.ejection.is_some());
        let inherited = is_any_ejected.then_some(inherited);
        slots.next_deadline(reports.chain(self.failing_until.values().copied()).chain(inherited))
    }
}

impl Outliers {
    fn record(&self, slots: &mut Slots) {
        // A new owner keeps the ejections until the ingresses have had time to repeat them.
        let is_new_owner = slots.now.since(slots.owned_since) < REPORT_TTL;
        let changes = slots.assignment.instances().filter_map(|(id, assigned)| {
            let ejection = self.ejected.get(&assigned.instance).map(|report| report.ejection);
            (ejection != assigned.ejection && (ejection.is_some() || !is_new_owner))
                .then_some((id, ejection))
        });
        for (id, ejection) in Vec::from_iter(changes) {
            slots.set_ejection(id, ejection);
        }

        for (spec, assigned) in &mut slots.assignment.specs {
            let is_failing = self.failing_until.contains_key(spec);
            slots.has_changed |= assigned.has_failing_requests != is_failing;
            assigned.has_failing_requests = is_failing;
        }
    }

    /// Returns an instance that has stayed ejected, while at least half of its spec's instances serve.
    fn find_replaceable(&self, slots: &Slots, cluster: &ClusterView) -> Option<SlotId> {
        if self.ejected.is_empty() || slots.assignment.is_applying() {
            return None;
        }

        let mut instances = slots.assignment.instances();
        let found = instances.find(|(id, assigned)| {
            let replicas = || slots.assignment.specs[&id.spec].instances();
            let serving = replicas().filter(|own| own.ejection.is_none() && cluster.is_ready(own));
            let report = self.ejected.get(&assigned.instance);
            report.is_some_and(|report| slots.now.since(report.since) >= REPLACEMENT_DELAY)
                && assigned.phase == Phase::Running
                && !assigned.moving
                && !self.replaced_at.contains_key(&id.spec)
                && slots.restart_policy(id.spec) != Restart::Never
                && !slots.assignment.active_rollouts().any(|rollout| rollout.involves(id.spec))
                && serving.count() * 2 >= replicas().count()
        });
        found.map(|(id, _)| id)
    }
}
