//! Turns scheduling decisions into commands for nodes (orders). A command is sent only after a
//! quorum has persisted the decision.

use std::mem::take;
use std::sync::Arc;

use conduct_model::{InstanceId, NodeKey, SortedMap, SortedSet, Time};

use crate::assignment::{AssignedInstance, Assignment, Phase, SlotId, Version};
use crate::cluster_view::{Action, ClusterView, InstanceState, Order};
use crate::explain::Decision;
use crate::gate;
use crate::slots::{OrderKind, RESEND_INTERVAL, Slots};
use crate::volume_access::current_epochs;

#[derive(Debug, Default)]
pub(crate) struct Orders {
    /// The placement update that is waiting for a quorum, and when it was last sent to the voters.
    proposed: Option<(Arc<Assignment>, Time)>,
    pub(crate) confirmed: Option<Version>,
    /// Instances that nodes have reported but that are not in the assignment.
    pub(crate) surplus: Vec<(NodeKey, InstanceId)>,
}

impl Orders {
    /// Returns the assignment to send or resend to the voters, if any. Only one version is in
    /// flight at a time, and later changes are batched into the next.
    pub(crate) fn propose(&mut self, slots: &mut Slots) -> Option<Arc<Assignment>> {
        let proposal = match &self.proposed {
            Some((proposal, at)) if slots.now.since(*at) >= RESEND_INTERVAL => proposal.clone(),
            None if slots.has_changed => slots.next_proposal(),
            _ => return None,
        };
        self.proposed = Some((proposal.clone(), slots.now));
        Some(proposal)
    }

    /// Records that a quorum has persisted the proposed assignment with the given version.
    pub(crate) fn handle_confirmed(&mut self, slots: &mut Slots, version: Version) {
        let is_confirmed =
            |(proposal, _): &mut (Arc<Assignment>, Time)| proposal.version == version;
        if let Some((proposal, _)) = self.proposed.take_if(is_confirmed) {
            slots.handle_confirmed(&proposal);
            self.confirmed = Some(version);
        }
    }

    /// Returns the instance commands to send, grouped by node. A command is sent only if its node
    /// is reachable and a quorum has persisted the decision behind it. It is resent until the node
    /// executes it. Only a limited number of instances are prepared before their turn to start.
    pub(crate) fn send(
        &mut self,
        slots: &mut Slots,
        cluster: &mut ClusterView,
    ) -> SortedMap<NodeKey, Vec<Order>> {
        let mut orders: SortedMap<NodeKey, Vec<Order>> = SortedMap::new();
        let Some(version) = self.confirmed else {
            return orders;
        };

        let project = slots.project.clone();
        let mut order = |node, instance, action| {
            let order = Order { project: project.clone(), version, instance, action };
            orders.entry(node).or_default().push(order);
        };

        for (node, instance) in take(&mut self.surplus) {
            if !slots.confirmed_instances.contains(&instance) {
                order(node, instance, Action::Stop { grace: None });
            }
        }

        release_preparations(slots, cluster);
        let urgent = gate::blocked_by_other_specs(slots);
        let now = slots.now;
        let interval = RESEND_INTERVAL.times(cluster.overload_factor);
        let due = slots.assignment.instances().filter_map(|(id, assigned)| {
            let memory =
                slots.memory.get(&id).filter(|memory| memory.last_decision <= version.sequence)?;
            let kind = next_order(slots, cluster, id, assigned)?;
            let is_too_early = |(last, at)| last == kind && now.since(at) < interval;
            (!memory.last_order.is_some_and(is_too_early)).then_some((id, *assigned, kind))
        });

        for (id, assigned, kind) in due.collect::<Vec<_>>() {
            let is_in_advance = kind == OrderKind::Prepare
                && assigned.phase == Phase::Pending
                && slots.memory_mut(id).last_order.is_none()
                && !urgent.contains(&id);
            let ClusterView { prepare_limit, overload_factor, .. } = cluster;
            if is_in_advance
                && !prepare_limit.admit(now, *overload_factor, &project, assigned.instance)
            {
                continue;
            }
            let Some(action) = build_action(slots, cluster, id, kind) else {
                continue;
            };
            if let Action::Start { seeds, .. } = &action
                && slots.memory_mut(id).start_ordered.is_none()
            {
                let until = gate::start_deadline(slots, now, id);
                let memory = slots.memory_mut(id);
                memory.start_ordered = Some(now);
                memory.starting_until = Some(until);
                slots.publish(id, &assigned, Decision::StartOrdered { seeds: seeds.len() as u32 });
            }
            slots.memory_mut(id).last_order = Some((kind, now));
            order(assigned.node, assigned.instance, action);
        }
        orders
    }

    pub(crate) fn next_due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        let interval = RESEND_INTERVAL.times(cluster.overload_factor);
        let repeats = slots.assignment.instances().filter_map(|(id, assigned)| {
            let (kind, at) = slots.memory.get(&id)?.last_order?;
            (next_order(slots, cluster, id, assigned) == Some(kind)).then_some(at + interval)
        });
        let proposed = self.proposed.as_ref().map(|(_, at)| *at + RESEND_INTERVAL);
        // An overdue order that was not resent is blocked on a state change, so it needs no timer.
        proposed.into_iter().chain(slots.next_deadline(repeats)).min()
    }
}

/// Stops counting the instances that are no longer being prepared in advance.
fn release_preparations(slots: &Slots, cluster: &mut ClusterView) {
    let unprepared = slots.assignment.instances().filter(|(_, assigned)| {
        let reported = cluster.instance(&assigned.node, assigned.instance);
        assigned.phase == Phase::Pending
            && reported.is_none_or(|instance| instance.state == InstanceState::Preparing)
    });
    let unprepared: SortedSet<_> = unprepared.map(|(_, assigned)| assigned.instance).collect();
    cluster.prepare_limit.release(&slots.project, |instance| !unprepared.contains(&instance));
}

/// Returns the next command, such as start or stop, that the instance's node must execute, if any.
fn next_order(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    assigned: &AssignedInstance,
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
        // An order from the previous owner could still start the instance. Once the node responds
        // to this order, it rejects orders from that owner.
        (Phase::HoldsGate, Some(InstanceState::Preparing)) if may_have_started => {
            Some(OrderKind::Report)
        }
        (Phase::Stopping(_), Some(InstanceState::Stopping | InstanceState::Ended(_))) => None,
        (Phase::Stopping(_), _) => Some(OrderKind::Stop),
        _ => None,
    }
}

fn build_action(
    slots: &Slots,
    cluster: &ClusterView,
    id: SlotId,
    kind: OrderKind,
) -> Option<Action> {
    Some(match kind {
        OrderKind::Prepare => {
            let desired = slots.desired.get(&id.spec)?;
            let mut requirements = desired.requirements.clone();
            let start_timeout = gate::start_timeout(slots, id.spec);
            if start_timeout != requirements.start_timeout || desired.is_surging {
                let adjusted = Arc::make_mut(&mut requirements);
                adjusted.start_timeout = start_timeout;
                adjusted.max_per_node = desired.max_per_node();
            }
            let volumes = current_epochs(cluster, &slots.assignment, &requirements);
            let replica = slots.assignment.slot(id)?.assigned()?.replica;
            Action::Prepare { spec: id.spec, requirements, volumes, replica }
        }
        OrderKind::Start { prepared_at } => Action::Start {
            prepared_at,
            seeds: gate::seeds(slots, cluster, id.spec)?,
            secrets_release: slots.assignment.secrets_release(id.spec),
        },
        OrderKind::Stop => Action::Stop {
            grace: slots
                .desired
                .get(&id.spec)
                .and_then(|desired| slots.assignment.stop_timeout(&desired.requirements)),
        },
        OrderKind::Report => Action::Report,
    })
}
