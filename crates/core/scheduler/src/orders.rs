//! From decisions to orders: a quorum has each decision on disk before a node is ordered anything.

use std::mem::take;
use std::sync::Arc;

use conduct_model::{InstanceId, NodeKey, SortedMap, Time};

use crate::assignment::{Assigned, Assignment, Phase, SlotId, Version};
use crate::cluster_view::{Action, ClusterView, InstanceState, Order};
use crate::explain::Decision;
use crate::gate;
use crate::slots::{OrderKind, REPEAT_SPAN, Slots};
use crate::volume_access::epochs;

#[derive(Debug, Default)]
pub(crate) struct Orders {
    /// What waits for a quorum, and when it was proposed last.
    proposed: Option<(Arc<Assignment>, Time)>,
    pub(crate) confirmed: Option<Version>,
    /// Instances on nodes that no decision names.
    pub(crate) surplus: Vec<(NodeKey, InstanceId)>,
}

impl Orders {
    /// One proposal at a time: what changes meanwhile is in the next.
    pub(crate) fn propose(&mut self, slots: &mut Slots) -> Option<Arc<Assignment>> {
        let proposal = match &self.proposed {
            Some((proposal, at)) if slots.now.since(*at) >= REPEAT_SPAN => proposal.clone(),
            None if slots.has_changed => slots.decide(),
            _ => return None,
        };
        self.proposed = Some((proposal.clone(), slots.now));
        Some(proposal)
    }

    /// The proposal is on the disks of a quorum.
    pub(crate) fn handle_confirmed(&mut self, slots: &mut Slots, version: Version) {
        let is_it = |(proposal, _): &mut (Arc<Assignment>, Time)| proposal.version == version;
        if let Some((proposal, _)) = self.proposed.take_if(is_it) {
            slots.handle_confirmed(&proposal);
            self.confirmed = Some(version);
        }
    }

    /// Orders only what is confirmed, and only of nodes that answer, again until it is obeyed.
    pub(crate) fn send(
        &mut self,
        slots: &mut Slots,
        cluster: &ClusterView,
    ) -> SortedMap<NodeKey, Vec<Order>> {
        let mut orders: SortedMap<NodeKey, Vec<Order>> = SortedMap::new();
        let Some(version) = self.confirmed else {
            return orders;
        };
        let system = slots.system.clone();
        let mut order = |node, instance, action| {
            let order = Order { system: system.clone(), version, instance, action };
            orders.entry(node).or_default().push(order);
        };
        for (node, instance) in take(&mut self.surplus) {
            if !slots.confirmed_instances.contains(&instance) {
                order(node, instance, Action::Stop);
            }
        }
        let now = slots.now;
        let due = slots.assignment.instances().filter_map(|(id, assigned)| {
            let memory = slots.memory.get(&id).filter(|it| it.last_decision <= version.sequence)?;
            let kind = next_order(slots, cluster, id, assigned)?;
            let is_too_early = |(last, at)| last == kind && now.since(at) < REPEAT_SPAN;
            (!memory.last_order.is_some_and(is_too_early)).then_some((id, *assigned, kind))
        });
        for (id, assigned, kind) in due.collect::<Vec<_>>() {
            let Some(action) = action(slots, cluster, id, kind) else {
                continue;
            };
            if let Action::Start { seeds, .. } = &action
                && slots.memory_mut(id).start_ordered.is_none()
            {
                let until = gate::start_ends(slots, now, id);
                let memory = slots.memory_mut(id);
                (memory.start_ordered, memory.starting_until) = (Some(now), Some(until));
                slots.publish(id, &assigned, Decision::StartOrdered { seeds: seeds.len() as u32 });
            }
            slots.memory_mut(id).last_order = Some((kind, now));
            order(assigned.node, assigned.instance, action);
        }
        orders
    }

    pub(crate) fn due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        let repeats = slots.assignment.instances().filter_map(|(id, assigned)| {
            let (kind, at) = slots.memory.get(&id)?.last_order?;
            (next_order(slots, cluster, id, assigned) == Some(kind)).then_some(at + REPEAT_SPAN)
        });
        let proposed = self.proposed.as_ref().map(|(_, at)| *at + REPEAT_SPAN);
        // An order that is late and was not repeated waits for a change, not for time.
        proposed.into_iter().chain(slots.next_of(repeats)).min()
    }
}

/// What the node of an instance has to do next, if anything.
fn next_order(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    assigned: &Assigned,
) -> Option<OrderKind> {
    if !cluster.is_reachable(&assigned.node) {
        return None;
    }
    let reported = cluster.instance(&assigned.node, assigned.instance);
    let memory = slots.memory.get(&id)?;
    let may_have_started = slots.may_have_started(id, assigned);
    match (assigned.phase, reported.map(|instance| &instance.state)) {
        (Phase::Pending | Phase::HoldsGate, None) if !may_have_started => Some(OrderKind::Prepare),
        (Phase::HoldsGate | Phase::Overdue | Phase::Running, None) => Some(OrderKind::Report),
        (Phase::HoldsGate, Some(InstanceState::Prepared)) => {
            let start = |prepared_at| OrderKind::Start { prepared_at };
            Some(memory.prepared_at.map_or(OrderKind::Report, start))
        }
        // This owner is new, and an order of the last one may still start the instance. A node that
        // answers this order refuses those of the last owner from then on.
        (Phase::HoldsGate, Some(InstanceState::Preparing)) if may_have_started => {
            Some(OrderKind::Report)
        }
        (Phase::Stopping(_), Some(InstanceState::Stopping | InstanceState::Ended(_))) => None,
        (Phase::Stopping(_), _) => Some(OrderKind::Stop),
        _ => None,
    }
}

fn action(slots: &Slots, cluster: &ClusterView, id: SlotId, kind: OrderKind) -> Option<Action> {
    Some(match kind {
        OrderKind::Prepare => {
            let requirements = slots.desired.get(&id.bundle)?.requirements.clone();
            let volumes = epochs(&slots.assignment, &requirements);
            Action::Prepare { bundle: id.bundle, requirements, volumes }
        }
        OrderKind::Start { prepared_at } => {
            Action::Start { prepared_at, seeds: gate::seeds(slots, cluster, id.bundle)? }
        }
        OrderKind::Stop => Action::Stop,
        OrderKind::Report => Action::Report,
    })
}
