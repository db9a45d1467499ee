//! From the desired state of a system to its actual state, one small step at a time.
//!
//! The owner of a system compares what users want with what it assigned and with what nodes
//! report, changes the assignment, has the change confirmed by a quorum of voters, and only then
//! sends orders. So a new owner that reads the assignment knows everything that the owner before it
//! may have ordered. [`Reconciler::reconcile`] lists the steps.

use std::mem::take;
use std::sync::Arc;

use conduct_model::{NodeKey, SortedMap, SystemName, Time};

use crate::assignment::{Assignment, DesiredState, Epoch, Version};
use crate::cluster_view::{ClusterView, InstanceReport, InstanceState, Order, Update};
use crate::controllers::{Controllers, Effect, Notice};
use crate::explain::DecisionEvent;
use crate::orders::Orders;
use crate::requests::Requests;
use crate::slots::Slots;
use crate::{gate, restarts};

/// The owner's side of one system.
#[derive(Debug)]
pub(crate) struct Reconciler {
    slots: Slots,
    controllers: Controllers,
    orders: Orders,
    decisions: Decisions,
}

/// What comes of one step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decisions {
    pub(crate) events: Vec<DecisionEvent>,
    /// To be put on the disks of a quorum of voters that promised no later epoch.
    pub(crate) proposal: Option<Arc<Assignment>>,
    pub(crate) effects: Vec<Effect>,
    pub(crate) orders: SortedMap<NodeKey, Vec<Order>>,
    /// A node obeys an owner of this later epoch.
    pub(crate) later_epoch: Option<Epoch>,
    /// A node obeyed this epoch before this owner had it: it was forgotten and used again.
    pub(crate) epoch_reused: bool,
}

impl Reconciler {
    /// Begins with the latest assignment that a quorum knew. `generation` is that of this node.
    pub(crate) fn new(
        now: Time,
        generation: u64,
        subject: (SystemName, Epoch),
        assignment: Option<Arc<Assignment>>,
        desired: DesiredState,
    ) -> Reconciler {
        let mut slots = Slots::new(now, generation, subject, assignment);
        let controllers = Controllers::new(&slots);
        slots.set_desired(desired);
        gate::assume_started(&mut slots);
        Reconciler {
            slots,
            controllers,
            orders: Orders::default(),
            decisions: Decisions::default(),
        }
    }

    /// Does whatever follows from what changed.
    pub(crate) fn reconcile(&mut self, now: Time, cluster: &mut ClusterView) -> Decisions {
        let Reconciler { slots, controllers, orders, decisions } = self;
        slots.now = now;
        restarts::follow_instances(slots, controllers, cluster);
        controllers.step(slots, cluster);
        gate::give_start_gate(slots, cluster);
        decisions.proposal = orders.propose(slots);
        if let Some(confirmed) = orders.confirmed {
            decisions.effects = controllers.act(slots, cluster, confirmed);
        }
        decisions.orders = orders.send(slots, cluster);
        decisions.events = take(&mut slots.events);
        take(decisions)
    }

    /// When something has to be done next, if nothing happens before.
    pub(crate) fn next_due(&self, cluster: &ClusterView) -> Option<Time> {
        let due = [
            restarts::due(&self.slots, cluster),
            self.controllers.due(&self.slots, cluster),
            gate::due(&self.slots, cluster),
            self.orders.due(&self.slots, cluster),
        ];
        due.into_iter().flatten().min().filter(|at| *at < Time::NEVER)
    }

    /// Nodes or instances changed, or a moment has come.
    pub(crate) const fn look_again(&mut self) {
        self.slots.replan = true;
    }

    pub(crate) fn set_desired(&mut self, now: Time, desired: DesiredState) {
        self.slots.now = now;
        self.slots.set_desired(desired);
    }

    pub(crate) fn set_requests(&mut self, requests: &Requests) {
        self.controllers.set_requests(&mut self.slots, requests);
    }

    pub(crate) fn notify(&mut self, notice: &Notice<'_>) {
        self.controllers.notify(&mut self.slots, notice);
    }

    /// The proposal is on the disks of a quorum.
    pub(crate) fn handle_confirmed(&mut self, version: Version) {
        self.orders.handle_confirmed(&mut self.slots, version);
    }

    /// Whether a quorum has confirmed any decision of this owner.
    pub(crate) const fn is_confirmed(&self) -> bool {
        self.orders.confirmed.is_some()
    }

    /// Whether something is unplaced or crashing that a change of the cluster may help.
    pub(crate) fn waits_for_change(&self) -> bool {
        self.controllers.wait_for_change(&self.slots)
    }

    /// Whether a decision of this owner's epoch is none of its own.
    pub(crate) fn has_not_decided(&self, version: Version) -> bool {
        version.epoch == self.slots.next_version.epoch && version >= self.slots.next_version
    }

    pub(crate) const fn assignment(&self) -> &Assignment {
        &self.slots.assignment
    }

    /// A node says something of an instance. [`ClusterView`] knows it already.
    pub(crate) fn handle_update(
        &mut self,
        now: Time,
        cluster: &mut ClusterView,
        (from, update): (NodeKey, Update),
    ) {
        self.slots.now = now;
        let found = self.assignment().find(update.instance).filter(|(_, it)| it.node == from);
        match (found.map(|(id, assigned)| (id, *assigned)), update.report) {
            (_, InstanceReport::Superseded(version)) => {
                if version.epoch > self.slots.next_version.epoch {
                    let later = &mut self.decisions.later_epoch;
                    *later = (*later).max(Some(version.epoch));
                } else if self.has_not_decided(version) {
                    self.decisions.epoch_reused = true;
                }
            }
            (Some(found), report) => {
                let Reconciler { slots, controllers, .. } = self;
                restarts::handle_report(slots, controllers, cluster, found, report);
            }
            // An order that came late brought an instance that no decision names.
            (None, InstanceReport::Admitted { instance, .. })
                if !matches!(instance.state, InstanceState::Ended(_) | InstanceState::Stopping) =>
            {
                self.orders.surplus.push((from, update.instance));
            }
            (None, _) => {}
        }
    }
}
