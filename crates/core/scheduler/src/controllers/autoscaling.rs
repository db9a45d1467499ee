//! The autoscaling controller, which adjusts a service's replica count to its load.
//!
//! The result ([`AutoscaleDecision`]) is stored separately from the count that the user set, and
//! applies only until the user scales the service again. User commands therefore always win. Even
//! an autoscaler on a partitioned node cannot undo `conduct stop`.

use std::mem::take;

use conduct_model::{NodeKey, SortedMap, SpecId, Time, TimeSpan};

use super::interface::{Controller, Notification};
use crate::assignment::{AutoscaleDecision, Load, Metric, Requirements};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Autoscaling, LoadSample, Requests};
use crate::slots::Slots;

/// Interval between load evaluations.
const INTERVAL: TimeSpan = TimeSpan::secs(15);

/// Percentage by which the load may exceed the target without triggering a scale-up.
const TOLERANCE_PERCENT: u128 = 10;

/// One scale-up step may add this many instances or double the instance count, whichever is more.
const SMALL_STEP: u32 = 4;

impl Load {
    fn required_instances(&self) -> u32 {
        u32::try_from(self.total.div_ceil(self.target.max(1))).unwrap_or(u32::MAX)
    }

    fn exceeds(&self, scale: u32) -> bool {
        let capacity = u128::from(self.target) * u128::from(scale);
        u128::from(self.total) * 100 > capacity * (100 + TOLERANCE_PERCENT)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Autoscalers {
    /// Autoscaling policies, keyed by service name.
    policies: SortedMap<String, Autoscaling>,
    autoscalers: SortedMap<SpecId, Autoscaler>,
}

impl Controller for Autoscalers {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.policies.clone_from(&requests.autoscaling);
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notification<'_>) {
        match *notice {
            Notification::Traffic(spec, traffic) => {
                self.autoscalers
                    .entry(spec)
                    .and_modify(|autoscaler| autoscaler.add_requests(traffic.requests));
            }
            Notification::Load(spec, from, sample) => {
                self.autoscalers
                    .entry(spec)
                    .and_modify(|autoscaler| autoscaler.add_sample(from, sample));
            }
            _ => {}
        }
    }

    /// Runs the autoscaler for every running service that has a policy. Skips services that are
    /// being rolled out, because the rollout controls their replica count.
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.reset_undeclared(slots);
        if self.policies.is_empty() && self.autoscalers.is_empty() {
            return;
        }

        let mut previous = take(&mut self.autoscalers);
        let mut decisions = Vec::new();
        for (&spec, desired) in slots.desired.iter().filter(|(_, desired)| desired.requested > 0) {
            let Requirements { name, resources, .. } = &*desired.requirements;
            let Some(policy) = self.policies.get(&**name) else { continue };
            // A plain bundle can have the name of a service whose spec was unloaded.
            if desired.requirements.service().is_none()
                || desired.requirements.placement.spread.is_global
                || slots.assignment.is_rolling_out(name)
            {
                continue;
            }

            let ready = slots
                .assignment
                .instances()
                .filter(|(id, assigned)| id.spec == spec && cluster.is_ready(assigned));
            let service = Service {
                scale: slots.assignment.replica_count(spec, desired.requested),
                ready: ready.count() as u32,
                cpu_millis: resources.cpu_millis,
            };

            let mut autoscaler = previous.remove(&spec).unwrap_or(Autoscaler::new(slots.now));
            decisions.extend(
                autoscaler.decide(slots.now, policy, service).map(|decision| (spec, decision)),
            );
            self.autoscalers.insert(spec, autoscaler);
        }

        for (spec, autoscaled) in decisions {
            slots.spec_mut(spec).autoscaled = Some(autoscaled);
            slots.publish_spec_event(spec, Decision::Autoscaled(autoscaled));
        }
    }

    fn next_due(&self, _: &Slots, _: &ClusterView) -> Option<Time> {
        self.autoscalers.values().map(Autoscaler::due).min()
    }
}

impl Autoscalers {
    /// Returns a project's services to their replica count once they are no longer autoscaled.
    fn reset_undeclared(&self, slots: &mut Slots) {
        for (spec, entry) in &mut slots.assignment.specs {
            let Some(desired) = entry.autoscaled.and_then(|_| slots.desired.get(spec)) else {
                continue;
            };
            let requirements = &desired.requirements;
            if !requirements.placement.spread.is_global
                && !self.policies.contains_key(&*requirements.name)
            {
                entry.autoscaled = None;
                slots.has_changed = true;
            }
        }
    }
}

/// Snapshot of the service state that the autoscaler evaluates.
#[derive(Clone, Copy, Debug)]
struct Service {
    scale: u32,
    ready: u32,
    /// CPU reserved per instance, in millicores.
    cpu_millis: u64,
}

/// Load measurements for one spec. They are not replicated, so after a scheduler failover, the
/// autoscaler waits a full cooldown period before it scales down.
#[derive(Clone, Debug)]
struct Autoscaler {
    interval_start: Time,
    requests: u64,
    /// The latest CPU sample from each node in the current interval.
    cpu: SortedMap<NodeKey, (u64, u32)>,
    /// Start of the scale-down cooldown, and the peak load since then.
    cooldown: Option<(Time, Load)>,
}

impl Autoscaler {
    const fn new(now: Time) -> Autoscaler {
        Autoscaler { interval_start: now, requests: 0, cpu: SortedMap::new(), cooldown: None }
    }

    const fn add_requests(&mut self, requests: u64) {
        self.requests = self.requests.saturating_add(requests);
    }

    fn add_sample(&mut self, from: NodeKey, sample: LoadSample) {
        self.cpu.insert(from, (sample.cpu_millis, sample.instances));
    }

    fn due(&self) -> Time {
        self.interval_start + INTERVAL
    }

    /// Returns a new scale if the policy limits or the measured load require a change.
    fn decide(
        &mut self,
        now: Time,
        policy: &Autoscaling,
        service: Service,
    ) -> Option<AutoscaleDecision> {
        let from = service.scale;
        let clamp = |scale: u32| scale.min(policy.max).max(policy.min).max(1);
        if clamp(from) != from {
            *self = Autoscaler::new(now);
            return Some(AutoscaleDecision { from, scale: clamp(from), load: None });
        }
        if now < self.due() {
            return None;
        }

        let previous = std::mem::replace(self, Autoscaler::new(now));
        let (loads, is_complete) = previous.loads(now, policy, service);
        let load =
            loads.into_iter().max_by_key(|load| (load.required_instances(), load.exceeds(from)))?;
        let (scale, load) = if load.exceeds(from) {
            (load.required_instances().min(from.saturating_add(from.max(SMALL_STEP))), load)
        } else if is_complete && clamp(load.required_instances()) < from {
            let (since, peak) = previous.cooldown.unwrap_or((previous.interval_start, load));
            let peak =
                if load.required_instances() >= peak.required_instances() { load } else { peak };
            if now.since(since) < policy.cooldown {
                self.cooldown = Some((since, peak));
                return None;
            }
            (peak.required_instances(), peak)
        } else {
            return None;
        };

        Some(AutoscaleDecision { from, scale: clamp(scale), load: Some(load) })
            .filter(|decision| decision.scale != from)
    }

    /// Returns the service's load for each autoscaling metric in the current interval, and whether
    /// all measurements arrived. Partial data can justify scaling up, but never scaling down.
    fn loads(&self, now: Time, policy: &Autoscaling, service: Service) -> (Vec<Load>, bool) {
        let mut loads = Vec::new();
        let mut is_complete = service.ready > 0;
        if let Some(percent) = policy.cpu_percent {
            let samples = || self.cpu.values();
            let total = samples().fold(0, |sum: u64, (millis, _)| sum.saturating_add(*millis));
            let measured: u64 = samples().map(|(_, instances)| u64::from(*instances)).sum();
            let reserved = Some(service.cpu_millis).filter(|millis| *millis > 0).unwrap_or(1_000);
            let target = (reserved.saturating_mul(percent.into()) / 100).max(1);
            loads.push(Load { metric: Metric::Cpu, total, target });
            is_complete &= measured >= service.ready.into();
        }

        if let Some(target) = policy.request_millis {
            let millis = now.since(self.interval_start).as_millis().max(1);
            let total = self.requests.saturating_mul(1_000_000) / millis;
            loads.push(Load { metric: Metric::Requests, total, target });
        }

        (loads, is_complete)
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    /// Feeds the autoscaler one CPU sample per interval and returns the replica count after each.
    /// `None` is a missing sample.
    fn scales(initial: u32, samples: &[Option<u64>]) -> Vec<u32> {
        let policy = Autoscaling {
            min: 2,
            max: 20,
            cpu_percent: Some(50),
            request_millis: None,
            cooldown: TimeSpan::secs(45),
        };
        let mut now = Time::ZERO;
        let mut scale = initial;
        let mut autoscaler = Autoscaler::new(now);

        let step = |used: &Option<u64>| {
            if let Some(millis) = *used {
                autoscaler.add_sample(
                    NodeKey::from_digest(Digest::of(b"node")),
                    LoadSample { cpu_millis: millis, instances: scale },
                );
            }
            now += INTERVAL;
            let service = Service { scale, ready: scale, cpu_millis: 200 };
            scale =
                autoscaler.decide(now, &policy, service).map_or(scale, |decision| decision.scale);
            scale
        };
        samples.iter().map(step).collect()
    }

    #[test]
    fn scale_up_is_rate_limited_and_tolerates_small_excess() {
        assert_eq!(scales(2, &[Some(220), Some(221)]), [2, 3]);
        assert_eq!(scales(2, &[Some(9_000); 4]), [6, 12, 20, 20]);
        assert_eq!(scales(1, &[None]), [2]);
    }

    #[test]
    fn scale_down_uses_peak_of_uninterrupted_cooldown() {
        assert_eq!(scales(9, &[Some(100), Some(450), Some(100)]), [9, 9, 5]);
        assert_eq!(
            scales(9, &[Some(0), Some(0), None, Some(0), Some(0), Some(0)]),
            [9, 9, 9, 9, 9, 2]
        );
        assert_eq!(scales(9, &[Some(0), Some(0), Some(900), Some(0)]), [9; 4]);
    }
}
