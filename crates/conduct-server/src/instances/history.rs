//! What this node and its bundles have used in the last hour, and the requests of rollouts. It is kept
//! in memory, for the console. Prometheus is the place for more.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use conduct_api::NodeUsage;
use conduct_model::{BundleId, Traffic, Wall};
use conduct_net::Sender;
use serde::{Deserialize, Serialize};

use crate::base::app::App;
use crate::base::peer_access::Need;
use crate::base::peers::PeerRequest;

pub(crate) const SLOT_MILLIS: u64 = 10_000;
const SPAN_MILLIS: u64 = 3_600_000;

/// Asks a node for its history.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct HistoryRequest {
    /// `None` is the machine.
    pub(crate) bundle: Option<BundleId>,
    pub(crate) since: Wall,
}

/// Ten seconds of a bundle or machine.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// Thousandths of a processor, and bytes of memory.
    pub(crate) usage: Option<(u64, u64)>,
    pub(crate) traffic: Traffic,
}

impl Sample {
    pub(crate) fn add(&mut self, other: &Sample) {
        if let Some((more_cpu, more_memory)) = other.usage {
            let (cpu, memory) = self.usage.get_or_insert_default();
            (*cpu, *memory) = (cpu.saturating_add(more_cpu), memory.saturating_add(more_memory));
        }
        self.traffic.add(&other.traffic);
    }
}

type Slot = BTreeMap<Option<BundleId>, Sample>;

/// Slots with their beginnings, oldest first.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<VecDeque<(Wall, Slot)>>);

/// All nodes begin their slots at the same times, so that the samples of several can be added.
fn slot_of(time: Wall) -> Wall {
    Wall::from_millis(time.as_millis() / SLOT_MILLIS * SLOT_MILLIS)
}

impl History {
    fn change(&self, now: Wall, change: impl FnOnce(&mut Slot)) {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let begin = slot_of(now);
        if slots.back().is_none_or(|(newest, _)| *newest != begin) {
            // The clock may have been set back.
            slots.retain(|(at, _)| *at < begin && begin.as_millis() - at.as_millis() < SPAN_MILLIS);
            slots.push_back((begin, Slot::new()));
        }
        change(&mut slots.back_mut().expect("the present slot was added").1);
    }

    pub(crate) fn add_traffic(&self, now: Wall, counts: &[(BundleId, Traffic)]) {
        self.change(now, |slot| {
            for (bundle, traffic) in counts {
                slot.entry(Some(*bundle)).or_default().traffic.add(traffic);
            }
        });
    }

    /// Records the use between two readings. `bundles` has the bundle of each instance.
    pub(crate) fn add_usage(
        &self,
        now: Wall,
        (before, after): (&NodeUsage, &NodeUsage),
        bundles: &BTreeMap<String, BundleId>,
    ) {
        let elapsed = after.uptime_ms.saturating_sub(before.uptime_ms).max(1);
        let earlier: BTreeMap<_, _> =
            before.instances.iter().map(|it| (&it.instance, &it.usage)).collect();
        let instances = after.instances.iter().filter_map(|it| {
            Some((Some(*bundles.get(&it.instance)?), earlier.get(&it.instance).copied(), &it.usage))
        });
        let machine = after.machine.iter().map(|it| (None, before.machine.as_ref(), it));
        let mut sums = Slot::new();
        for (bundle, before, after) in machine.chain(instances) {
            let cpu_ms = after.cpu_ms.saturating_sub(before.map_or(0, |it| it.cpu_ms));
            let usage = Some((cpu_ms.saturating_mul(1000) / elapsed, after.memory_bytes));
            sums.entry(bundle).or_default().add(&Sample { usage, ..Sample::default() });
        }
        self.change(now, |slot| {
            for (bundle, sum) in sums {
                slot.entry(bundle).or_default().usage = sum.usage;
            }
        });
    }

    pub(crate) fn read(&self, request: HistoryRequest) -> Vec<(Wall, Sample)> {
        let slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = slots.iter().filter(|(at, _)| *at >= slot_of(request.since));
        recent.filter_map(|(at, slot)| Some((*at, slot.get(&request.bundle)?.clone()))).collect()
    }
}

impl PeerRequest for HistoryRequest {
    const NAME: &'static str = "history";
    type Response = Vec<(Wall, Sample)>;

    fn need(&self) -> Need<'_> {
        Need::CoreDuty
    }

    async fn answer(self, app: &App, _: Sender) -> anyhow::Result<Self::Response> {
        Ok(app.part::<History>().read(self))
    }
}

#[cfg(test)]
mod tests {
    use conduct_api::{InstanceUsage, Usage};
    use conduct_model::Digest;

    use super::*;

    #[test]
    fn the_instances_of_a_bundle_are_added_and_only_an_hour_is_kept() {
        let bundle = BundleId { bundle: Digest::of(b"shop"), configuration: None };
        let bundles = BTreeMap::from(["a", "b"].map(|it| (it.to_owned(), bundle)));
        let reading = |slot: u64| {
            let usage = || Usage { cpu_ms: slot * 2_500, memory_bytes: 100, ..Usage::default() };
            let instances = ["a", "b", "other"]
                .map(|it| InstanceUsage { instance: it.to_owned(), usage: usage() });
            NodeUsage {
                uptime_ms: slot * SLOT_MILLIS,
                instances: instances.into(),
                ..NodeUsage::default()
            }
        };
        let history = History::default();
        for slot in 1..1_000 {
            let now = Wall::from_millis(slot * SLOT_MILLIS + 7);
            history.add_usage(now, (&reading(slot - 1), &reading(slot)), &bundles);
        }
        let samples = history.read(HistoryRequest { bundle: Some(bundle), since: Wall::default() });
        assert_eq!(samples.len(), 360);
        assert_eq!(samples[359].0, Wall::from_millis(999 * SLOT_MILLIS));
        assert!(samples.iter().all(|(_, it)| it.usage == Some((500, 200))), "{samples:?}");
    }
}
