//! The reconciliation loop, which moves a project toward its desired state in small steps.
//!
//! The project's owner node compares the desired state with its assignment and with what nodes
//! report. It updates the assignment, waits for a quorum to persist it, and only then sends
//! commands to nodes. After a failover, the assignment therefore tells the new owner which commands
//! may have been sent. See [`Reconciler::reconcile`] for the steps.

use std::mem::take;
use std::sync::Arc;

use conduct_model::{NodeKey, SortedMap, Time};

use crate::assignment::{Assignment, DesiredState, Epoch, Version};
use crate::cluster_view::{ClusterView, InstanceReport, InstanceState, Order, Update};
use crate::controllers::{Controllers, Effect, Notification};
use crate::explain::DecisionEvent;
use crate::orders::Orders;
use crate::requests::Requests;
use crate::slots::Slots;
use crate::{gate, restarts};

/// Reconciles one project that this node owns.
#[derive(Debug)]
pub(crate) struct Reconciler {
    slots: Slots,
    controllers: Controllers,
    orders: Orders,
    decisions: Decisions,
}

/// The output of one reconciliation pass.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decisions {
    pub(crate) events: Vec<DecisionEvent>,
    /// The new assignment, which a quorum of voters must persist. Voters that have already voted in
    /// a newer owner election do not count toward that quorum.
    pub(crate) proposal: Option<Arc<Assignment>>,
    pub(crate) effects: Vec<Effect>,
    pub(crate) orders: SortedMap<NodeKey, Vec<Order>>,
    /// An ownership epoch later than this owner's that some node has already accepted.
    pub(crate) later_epoch: Option<Epoch>,
    /// Whether this scheduler's epoch number turns out to have been used before, which requires a
    /// new election. Set when a node reports a decision that carries this epoch but that this
    /// scheduler never made.
    pub(crate) epoch_reused: bool,
}

impl Reconciler {
    /// Creates the reconciler of a newly elected owner.
    pub(crate) fn new(mut slots: Slots, desired: DesiredState) -> Reconciler {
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

    /// Runs one reconciliation pass.
    pub(crate) fn reconcile(&mut self, now: Time, cluster: &mut ClusterView) -> Decisions {
        let Reconciler { slots, controllers, orders, decisions } = self;
        slots.now = now;
        restarts::reconcile_instances(slots, controllers, cluster);
        controllers.step(slots, cluster);
        gate::grant_start_gate(slots, cluster);

        decisions.proposal = orders.propose(slots);
        if let Some(confirmed) = orders.confirmed {
            decisions.effects = controllers.collect_effects(slots, cluster, confirmed);
        }
        decisions.orders = orders.send(slots, cluster);
        decisions.events = take(&mut slots.events);
        take(decisions)
    }

    /// Returns when the next pass must run if no input arrives earlier.
    pub(crate) fn next_due(&self, cluster: &ClusterView) -> Option<Time> {
        let due = [
            restarts::next_due(&self.slots, cluster),
            self.controllers.next_due(&self.slots, cluster),
            gate::next_due(&self.slots, cluster),
            self.orders.next_due(&self.slots, cluster),
        ];
        due.into_iter().flatten().min().filter(|at| *at < Time::NEVER)
    }

    /// Makes the next pass compute a new plan. Needed after a node or instance changes, or a timer
    /// fires.
    pub(crate) const fn request_replan(&mut self) {
        self.slots.replan = true;
    }

    pub(crate) const fn slots_mut(&mut self, now: Time) -> &mut Slots {
        self.slots.now = now;
        &mut self.slots
    }

    pub(crate) fn set_requests(&mut self, requests: &Requests) {
        self.controllers.set_requests(&mut self.slots, requests);
    }

    pub(crate) fn notify(&mut self, notice: &Notification<'_>) {
        self.controllers.notify(&mut self.slots, notice);
    }

    /// Records that a quorum has persisted the proposed assignment with the given version.
    pub(crate) fn handle_confirmed(&mut self, version: Version) {
        self.orders.handle_confirmed(&mut self.slots, version);
    }

    /// Returns the latest of this owner's decisions that a quorum has confirmed.
    pub(crate) const fn confirmed(&self) -> Option<Version> {
        self.orders.confirmed
    }

    /// Returns the version of the assignment that includes all decisions so far.
    pub(crate) const fn latest_version(&self) -> Version {
        if self.slots.has_changed { self.slots.next_version } else { self.slots.assignment.version }
    }

    pub(crate) fn accepts_release(&self) -> bool {
        self.slots.skipped.is_empty() && !self.controllers.delay_release(&self.slots)
    }

    /// Returns whether the project's scheduling is blocked until the cluster changes, for example
    /// because instances fit on no node or are crash-looping.
    pub(crate) fn waits_for_change(&self) -> bool {
        self.controllers.wait_for_change(&self.slots)
    }

    /// Returns whether `version` is in this owner's epoch but was not issued by this owner.
    pub(crate) fn is_foreign_version(&self, version: Version) -> bool {
        version.epoch == self.slots.next_version.epoch && version >= self.slots.next_version
    }

    pub(crate) const fn assignment(&self) -> &Assignment {
        &self.slots.assignment
    }

    /// Handles an instance update that has already been applied to the [`ClusterView`].
    pub(crate) fn handle_update(
        &mut self,
        now: Time,
        cluster: &mut ClusterView,
        from: NodeKey,
        update: Update,
    ) {
        self.slots.now = now;
        let found =
            self.assignment().find(update.instance).filter(|(_, assigned)| assigned.node == from);
        match (found.map(|(id, assigned)| (id, *assigned)), update.report) {
            (_, InstanceReport::Superseded(version)) => {
                if version.epoch > self.slots.next_version.epoch {
                    let later = &mut self.decisions.later_epoch;
                    *later = (*later).max(Some(version.epoch));
                } else if self.is_foreign_version(version) {
                    self.decisions.epoch_reused = true;
                }
            }
            (Some((id, assigned)), report) => {
                let Reconciler { slots, controllers, .. } = self;
                restarts::handle_report(slots, controllers, cluster, id, assigned, report);
            }
            // A delayed order created an instance that is not in the assignment.
            (None, InstanceReport::Admitted { instance, .. })
                if !matches!(instance.state, InstanceState::Ended(_) | InstanceState::Stopping) =>
            {
                self.orders.surplus.push((from, update.instance));
            }
            (None, _) => {}
        }
    }
}
