//! Global services: one instance on every node that can run one.
//!
//! This controller sets the scale to the number of those nodes, in the same way as the autoscaler. A node
//! takes only one instance of such a service, so each gets one.

use conduct_model::BundleId;

use super::interface::Controller;
use crate::assignment::{Autoscaled, Content, Desired, Load, Metric, Slot};
use crate::cluster_view::{Closed, ClusterView, Node};
use crate::explain::Decision;
use crate::placement::{NewInstance, suits};
use crate::slots::Slots;

#[derive(Debug)]
pub(crate) struct Global;

impl Controller for Global {
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let services = slots.requested.iter().filter(|(_, it)| is_global(it));
        // A rollout decides the scales of its service alone.
        let settled = services.filter(|(_, it)| !slots.assignment.rolls_out(&it.requirements.name));
        let changes = settled.filter_map(|(&bundle, desired)| {
            let scale =
                scale_of(cluster, bundle, desired)?.max(taken(slots, cluster, bundle, desired));
            let from = slots.assignment.scale(bundle, desired.scale, desired.request);
            let load =
                Load { metric: Metric::Nodes, total: u64::from(scale) * 1_000, target: 1_000 };
            (scale != from).then_some((bundle, Autoscaled { from, scale, load: Some(load) }))
        });
        for (bundle, autoscaled) in changes.collect::<Vec<_>>() {
            slots.change_bundle(bundle).autoscaled = Some(autoscaled);
            slots.publish_about_bundle(bundle, Decision::Autoscaled(autoscaled));
        }
    }

    fn waits_for_change(&self, slots: &Slots) -> bool {
        slots.requested.values().any(is_global)
    }
}

/// `None` if the service is not global.
pub(super) fn scale_of(cluster: &ClusterView, bundle: BundleId, desired: &Desired) -> Option<u32> {
    let nodes = cluster.nodes().filter(|it| gets_one(cluster, it, bundle, desired));
    // With no such node one instance is missing, and `conduct why` says what stands against each.
    desired.requirements.spread.is_global.then(|| (nodes.count() as u32).max(1))
}

/// The instances that have completed, and those that should go on. A completed one counts towards the
/// scale also when its node is gone, so a lower scale would stop one on another node.
fn taken(slots: &Slots, cluster: &ClusterView, bundle: BundleId, desired: &Desired) -> u32 {
    let all = slots.assignment.bundles.get(&bundle).into_iter().flat_map(|it| it.slots.values());
    let is_taken = |slot: &&Slot| match &slot.content {
        Content::Completed => true,
        Content::Assigned(it) => {
            let node = cluster.node(&it.node).filter(|_| it.counts());
            node.is_some_and(|it| gets_one(cluster, it, bundle, desired))
        }
        Content::Empty { .. } => false,
    };
    all.filter(is_taken).count() as u32
}

fn is_global(desired: &Desired) -> bool {
    desired.scale > 0 && desired.requirements.spread.is_global
}

/// A node that is only silent, or closed for a moment, keeps its instance.
fn gets_one(cluster: &ClusterView, node: &Node, bundle: BundleId, desired: &Desired) -> bool {
    !cluster.is_gone(&node.key)
        && !matches!(node.closed(), Some(Closed::CoreOnly | Closed::Draining | Closed::Emptying))
        && suits(cluster, node, &NewInstance::first(bundle, desired))
}
