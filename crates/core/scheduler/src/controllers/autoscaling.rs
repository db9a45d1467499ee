//! How the owner of a system adapts the scale of a service to its load.
//!
//! The result is in the assignment ([`Autoscaled`]), and counts in place of the scale that a user has
//! set, until a user sets one again. So the autoscaler never overwrites a command: `conduct stop` wins,
//! also against an owner that is cut off.

use std::mem::take;

use conduct_model::{BundleId, NodeKey, SortedMap, SortedSet, Span, Time};

use super::interface::{Controller, Notice};
use crate::assignment::{Autoscaled, Load, Metric, Requirements};
use crate::cluster_view::ClusterView;
use crate::explain::Decision;
use crate::requests::{Autoscaling, LoadSample, Requests};
use crate::slots::Slots;

/// The load is judged so often.
const INTERVAL: Span = Span::secs(15);

/// No instance is added while the load is at most so many percent above the target.
const TOLERANCE_PERCENT: u128 = 10;

/// One step doubles the scale at most, or adds so many instances.
const SMALL_STEP: u32 = 4;

impl Load {
    fn needed(&self) -> u32 {
        u32::try_from(self.total.div_ceil(self.target.max(1))).unwrap_or(u32::MAX)
    }

    fn exceeds(&self, scale: u32) -> bool {
        let capacity = u128::from(self.target) * u128::from(scale);
        u128::from(self.total) * 100 > capacity * (100 + TOLERANCE_PERCENT)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Autoscalers {
    /// By the name of the service.
    policies: SortedMap<String, Autoscaling>,
    /// The services that a rollout is requested for.
    rolling: SortedSet<String>,
    autoscalers: SortedMap<BundleId, Autoscaler>,
}

impl Controller for Autoscalers {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.policies.clone_from(&requests.autoscaling);
        self.rolling = requests.rollouts.values().map(|(it, _)| it.service.clone()).collect();
    }

    fn notify(&mut self, _: &mut Slots, notice: &Notice<'_>) {
        match *notice {
            Notice::Traffic(bundle, traffic) => {
                self.autoscalers.entry(bundle).and_modify(|it| it.add_requests(traffic.requests));
            }
            Notice::Load(bundle, from, sample) => {
                self.autoscalers.entry(bundle).and_modify(|it| it.add_sample(from, sample));
            }
            _ => {}
        }
    }

    /// Judges each running service that asks for it. Rollouts decide
    /// the scales of their services alone.
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        if self.policies.is_empty() && self.autoscalers.is_empty() {
            return;
        }
        let (mut before, mut decisions) = (take(&mut self.autoscalers), Vec::new());
        for (&bundle, desired) in slots.requested.iter().filter(|(_, it)| it.scale > 0) {
            let Requirements { name, resources, .. } = &*desired.requirements;
            let policy =
                self.policies.get(&**name).filter(|_| !desired.requirements.spread.is_global);
            let Some(policy) = policy
                .filter(|_| !slots.assignment.rolls_out(name) && !self.rolling.contains(&**name))
            else {
                continue;
            };
            let ready = slots
                .assignment
                .instances()
                .filter(|(id, it)| id.bundle == bundle && cluster.is_ready(it));
            let service = Service {
                scale: slots.assignment.scale(bundle, desired.scale, desired.request),
                ready: ready.count() as u32,
                cpu_millis: resources.cpu_millis,
            };
            let mut autoscaler = before.remove(&bundle).unwrap_or(Autoscaler::new(slots.now));
            decisions.extend(autoscaler.decide(slots.now, policy, service).map(|it| (bundle, it)));
            self.autoscalers.insert(bundle, autoscaler);
        }
        for (bundle, autoscaled) in decisions {
            slots.change_bundle(bundle).autoscaled = Some(autoscaled);
            slots.publish_about_bundle(bundle, Decision::Autoscaled(autoscaled));
        }
    }

    fn due(&self, _: &Slots, _: &ClusterView) -> Option<Time> {
        self.autoscalers.values().map(Autoscaler::due).min()
    }
}

/// The state of a service at one moment.
#[derive(Clone, Copy, Debug)]
struct Service {
    scale: u32,
    ready: u32,
    /// What one instance reserves.
    cpu_millis: u64,
}

/// What an owner has measured of one bundle. A new owner begins again, so it lowers no scale before
/// it has seen a whole calm period itself.
#[derive(Clone, Debug)]
struct Autoscaler {
    interval_began: Time,
    requests: u64,
    /// The last sample of each node in this interval.
    cpu: SortedMap<NodeKey, (u64, u32)>,
    query: Option<u64>,
    /// Since when fewer instances would do, and the highest load since then.
    calm: Option<(Time, Load)>,
}

impl Autoscaler {
    const fn new(now: Time) -> Autoscaler {
        Autoscaler {
            interval_began: now,
            requests: 0,
            cpu: SortedMap::new(),
            query: None,
            calm: None,
        }
    }

    const fn add_requests(&mut self, requests: u64) {
        self.requests = self.requests.saturating_add(requests);
    }

    fn add_sample(&mut self, from: NodeKey, sample: LoadSample) {
        match sample {
            LoadSample::Cpu { millis, instances } => _ = self.cpu.insert(from, (millis, instances)),
            LoadSample::Query(value) => self.query = Some(value),
        }
    }

    fn due(&self) -> Time {
        self.interval_began + INTERVAL
    }

    /// Another scale, if it is time for one.
    fn decide(&mut self, now: Time, policy: &Autoscaling, service: Service) -> Option<Autoscaled> {
        let from = service.scale;
        let limited = |scale: u32| scale.min(policy.max).max(policy.min).max(1);
        if limited(from) != from {
            *self = Autoscaler::new(now);
            return Some(Autoscaled { from, scale: limited(from), load: None });
        }
        if now < self.due() {
            return None;
        }
        let before = std::mem::replace(self, Autoscaler::new(now));
        let (loads, is_complete) = before.loads(now, policy, service);
        let load = loads.into_iter().max_by_key(|it| (it.needed(), it.exceeds(from)))?;
        let (scale, load) = if load.exceeds(from) {
            (load.needed().min(from.saturating_add(from.max(SMALL_STEP))), load)
        } else if is_complete && limited(load.needed()) < from {
            let (since, peak) = before.calm.unwrap_or((before.interval_began, load));
            let peak = if load.needed() >= peak.needed() { load } else { peak };
            if now.since(since) < policy.calm {
                self.calm = Some((since, peak));
                return None;
            }
            (peak.needed(), peak)
        } else {
            return None;
        };
        Some(Autoscaled { from, scale: limited(scale), load: Some(load) })
            .filter(|it| it.scale != from)
    }

    /// The loads of the interval, and whether no measurement is missing. A part of the load can
    /// justify more instances, but never fewer.
    fn loads(&self, now: Time, policy: &Autoscaling, service: Service) -> (Vec<Load>, bool) {
        let (mut loads, mut is_complete) = (Vec::new(), service.ready > 0);
        if let Some(percent) = policy.cpu_percent {
            let samples = || self.cpu.values();
            let total = samples().fold(0, |sum: u64, (millis, _)| sum.saturating_add(*millis));
            let measured: u64 = samples().map(|(_, instances)| u64::from(*instances)).sum();
            let reserved = Some(service.cpu_millis).filter(|it| *it > 0).unwrap_or(1_000);
            let target = (reserved.saturating_mul(percent.into()) / 100).max(1);
            loads.push(Load { metric: Metric::Cpu, total, target });
            is_complete &= measured >= service.ready.into();
        }
        if let Some(target) = policy.request_millis {
            let millis = now.since(self.interval_began).as_millis().max(1);
            let total = self.requests.saturating_mul(1_000_000) / millis;
            loads.push(Load { metric: Metric::Requests, total, target });
        }
        if let Some(query) = &policy.query {
            let target = query.target_millis;
            loads.extend(self.query.map(|total| Load { metric: Metric::Query, total, target }));
            is_complete &= self.query.is_some();
        }
        (loads, is_complete)
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::Digest;

    use super::*;

    /// The scale after each interval, for these uses of CPUs. `None` is a missing sample.
    fn scales(first: u32, uses: &[Option<u64>]) -> Vec<u32> {
        let policy = Autoscaling {
            min: 2,
            max: 20,
            cpu_percent: Some(50),
            request_millis: None,
            query: None,
            calm: Span::secs(45),
        };
        let (mut now, mut scale) = (Time::ZERO, first);
        let mut autoscaler = Autoscaler::new(now);
        let step = |used: &Option<u64>| {
            if let Some(millis) = *used {
                autoscaler.add_sample(
                    NodeKey::from_digest(Digest::of(b"node")),
                    LoadSample::Cpu { millis, instances: scale },
                );
            }
            now += INTERVAL;
            let service = Service { scale, ready: scale, cpu_millis: 200 };
            scale = autoscaler.decide(now, &policy, service).map_or(scale, |it| it.scale);
            scale
        };
        uses.iter().map(step).collect()
    }

    #[test]
    fn the_scale_rises_in_limited_steps_and_ignores_a_small_excess() {
        assert_eq!(scales(2, &[Some(220), Some(221)]), [2, 3]);
        assert_eq!(scales(2, &[Some(9_000); 4]), [6, 12, 20, 20]);
        assert_eq!(scales(1, &[None]), [2]);
    }

    #[test]
    fn the_scale_falls_to_the_peak_of_a_calm_period_without_gaps() {
        assert_eq!(scales(9, &[Some(100), Some(450), Some(100)]), [9, 9, 5]);
        assert_eq!(
            scales(9, &[Some(0), Some(0), None, Some(0), Some(0), Some(0)]),
            [9, 9, 9, 9, 9, 2]
        );
        assert_eq!(scales(9, &[Some(0), Some(0), Some(900), Some(0)]), [9; 4]);
    }
}
