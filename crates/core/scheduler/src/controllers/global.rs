//! The controller for global services, which run one instance on every eligible node.
//!
//! Like the autoscaler, it overrides the service's replica count, setting it to the number of
//! eligible nodes. No node accepts two instances of a global service, so each node gets exactly
//! one.

use conduct_model::SpecId;

use super::interface::Controller;
use crate::assignment::{AutoscaleDecision, DesiredSpec, Load, Metric, Slot, SlotContent};
use crate::cluster_view::{ClosedReason, ClusterView, Node};
use crate::explain::Decision;
use crate::placement::{NewInstance, is_suitable};
use crate::slots::Slots;

#[derive(Debug)]
pub(crate) struct Global;

impl Controller for Global {
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let services = slots.desired.iter().filter(|(_, desired)| is_global(desired));
        // A rollout has exclusive control of its service's scale.
        let settled = services
            .filter(|(_, desired)| !slots.assignment.is_rolling_out(&desired.requirements.name));
        let changes = settled.filter_map(|(&spec, desired)| {
            let scale = scale_of(cluster, spec, desired)?
                .max(count_occupied_slots(slots, cluster, spec, desired));
            let from = slots.assignment.replica_count(spec, desired.requested);
            let load =
                Load { metric: Metric::Nodes, total: u64::from(scale) * 1_000, target: 1_000 };
            (scale != from).then_some((spec, AutoscaleDecision { from, scale, load: Some(load) }))
        });

        for (spec, autoscaled) in changes.collect::<Vec<_>>() {
            slots.spec_mut(spec).autoscaled = Some(autoscaled);
            slots.publish_spec_event(spec, Decision::Autoscaled(autoscaled));
        }
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        slots.desired.values().any(is_global)
    }
}

/// Returns the scale of a global service, or `None` if the service is not global.
pub(super) fn scale_of(cluster: &ClusterView, spec: SpecId, desired: &DesiredSpec) -> Option<u32> {
    let nodes = cluster.nodes().filter(|node| should_run_on(cluster, node, spec, desired));
    // Ask for one instance even if no node is eligible, so that `conduct why` lists the rejection
    // reasons.
    desired.requirements.placement.spread.is_global.then(|| (nodes.count() as u32).max(1))
}

/// Counts a global service's instances that have completed or should keep running. The replica
/// count must not drop below this number.
///
/// A completed instance still counts as a replica after its node is gone. If the replica count
/// simply followed the number of nodes, the scheduler would then see one replica too many and stop
/// a running instance.
fn count_occupied_slots(
    slots: &Slots,
    cluster: &ClusterView,
    spec: SpecId,
    desired: &DesiredSpec,
) -> u32 {
    let all = slots.assignment.specs.get(&spec).into_iter().flat_map(|entry| entry.slots.values());
    let is_occupied = |slot: &&Slot| match &slot.content {
        SlotContent::Completed => true,
        SlotContent::Assigned(assigned) => {
            let node = cluster.node(&assigned.node);
            assigned.counts_toward_scale()
                && node.is_some_and(|node| should_run_on(cluster, node, spec, desired))
        }
        SlotContent::Empty { .. } => false,
    };
    all.filter(is_occupied).count() as u32
}

fn is_global(desired: &DesiredSpec) -> bool {
    desired.requested > 0 && desired.requirements.placement.spread.is_global
}

/// Returns whether `node` should run an instance of the global service. A node that is only
/// unreachable or temporarily unschedulable keeps its instance.
fn should_run_on(cluster: &ClusterView, node: &Node, spec: SpecId, desired: &DesiredSpec) -> bool {
    !cluster.is_gone(&node.key)
        && !matches!(
            node.closed_reason(),
            Some(ClosedReason::CoreOnly | ClosedReason::Draining | ClosedReason::Emptying)
        )
        && is_suitable(cluster, node, &NewInstance::first(spec, desired))
}
