//! Instances that keep running on a node that is down.
//!
//! Such an instance is replaced like any other. If its node returns and it is still ready, it gets a slot
//! again, and the most crowded instance of the service ends, usually its replacement. So a daemon that
//! was away for a while costs no restart, and the service is spread again at once.

use std::mem::take;

use conduct_model::{InstanceId, SortedMap, Span, Time};

use super::interface::{Controller, Notice};
use crate::assignment::{Assignment, Phase, Stranded};
use crate::cluster_view::{Closed, ClusterView, NodeStatus};
use crate::slots::Slots;

/// After this time an owner no longer expects the instance back.
const STRANDED_SPAN_MAX: Span = Span::secs(3_600);

#[derive(Debug, Default)]
pub(crate) struct StrandedInstances {
    /// When this owner gives each of them up.
    deadlines: SortedMap<InstanceId, Time>,
}

impl Controller for StrandedInstances {
    fn notify(&mut self, slots: &mut Slots, notice: &Notice<'_>) {
        if let Notice::NodeDown(it) = *notice
            && it.assigned.phase == Phase::Running
            && !it.assigned.moving
            && slots.desired.get(&it.bundle).is_some_and(|it| it.requirements.keeps_running)
            // Replacements need the room more.
            && slots.assignment.slots_taken() < Assignment::SLOTS_MAX / 2
        {
            slots.assignment.stranded.push(it);
        }
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let deadlines = take(&mut self.deadlines);
        for it in take(&mut slots.assignment.stranded) {
            let deadline = deadlines.get(&it.assigned.instance).copied();
            let deadline = deadline.unwrap_or(slots.now + STRANDED_SPAN_MAX);
            let desired = slots.desired.get(&it.bundle).filter(|it| it.scale > 0);
            let is_wanted =
                desired.is_some_and(|it| !slots.assignment.rolls_out(&it.requirements.name));
            match is_fit(cluster, &it) {
                None if is_wanted && slots.now < deadline => {
                    self.deadlines.insert(it.assigned.instance, deadline);
                    slots.assignment.stranded.push(it);
                }
                Some(true) if is_wanted => slots.take_back(it.bundle, it.assigned),
                _ => slots.has_changed = true,
            }
        }
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        slots.next_of(self.deadlines.values().copied())
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        !slots.assignment.stranded.is_empty()
    }
}

/// Whether the instance can have a slot again. `None` until its node has returned and reported.
fn is_fit(cluster: &ClusterView, stranded: &Stranded) -> Option<bool> {
    let Some(node) = cluster.node(&stranded.assigned.node) else { return Some(false) };
    let has_returned = node.status == NodeStatus::Reachable
        && node.offer.revision.generation > stranded.generation
        && !matches!(node.closed(), Some(Closed::Quarantined | Closed::Adopting));
    has_returned.then(|| node.open_since.is_some() && cluster.is_ready(&stranded.assigned))
}
