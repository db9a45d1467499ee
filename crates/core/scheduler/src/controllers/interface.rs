//! The controller trait, with its input notifications and output effects.

use std::fmt::Debug;

use conduct_model::runtime::VolumeOrder;
use conduct_model::{NodeKey, SpecId, Time, Traffic, WallTime};

use crate::assignment::{
    AssignedInstance, ReleaseId, SlotId, StrandedInstance, Termination, Version,
};
use crate::cluster_view::ClusterView;
use crate::requests::{LoadSample, ProjectWrite, Requests, RolloutEnd};
use crate::slots::Slots;

/// An event that is broadcast to all controllers of a project.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notification<'a> {
    Traffic(SpecId, &'a Traffic),
    Load(SpecId, NodeKey, LoadSample),
    Due {
        schedule: &'a str,
        at: WallTime,
        is_late: bool,
    },
    /// A quorum read completed after a quorum had persisted the given assignment version.
    QuorumRead(Version),
    /// The node is about to store this release, and its deployment starts as soon as it has.
    Release(ReleaseId),
    /// The instance is being stopped after too many failed health checks.
    Unhealthy(SlotId, AssignedInstance),
    /// The instance is losing its slot because its node is down.
    NodeDown(StrandedInstance),
    /// An operator has recovered the cluster from quorum loss since the last known scheduling
    /// decision. That decision may be outdated, because the voters that were lost may have made
    /// newer ones.
    Recovery,
}

/// A side effect that the node performs on behalf of a controller.
#[derive(Clone, Debug)]
pub(crate) enum Effect {
    EndRollout(RolloutEnd),
    Project(ProjectWrite),
    /// Perform a quorum read once a quorum has persisted the given assignment version.
    ReadQuorum(Version),
    Volume(NodeKey, Version, VolumeOrder),
}

/// Reconciles one aspect of a project. Controllers are dropped when another node takes over
/// scheduling the project, so any state that must survive belongs in the replicated assignment.
pub(super) trait Controller: Debug + Send {
    fn set_requests(&mut self, _: &mut Slots, _: &Requests) {}

    fn notify(&mut self, _: &mut Slots, _: &Notification<'_>) {}

    /// Updates the assignment based on the current state. Called after every change.
    fn step(&mut self, _: &mut Slots, _: &mut ClusterView) {}

    /// Runs after all controllers have finished `step`, when new instances have been placed.
    fn after_placement(&mut self, _: &mut Slots, _: &mut ClusterView) {}

    /// Handles a terminated instance. Returns `true` if this controller has decided what happens
    /// next. If no controller does, the normal restart policy applies.
    fn handle_termination(
        &mut self,
        _: &mut Slots,
        _: SlotId,
        _: AssignedInstance,
        _: &Termination,
    ) -> bool {
        false
    }

    /// Returns the side effects that are now safe to perform. `confirmed` is the latest version of
    /// the assignment that a quorum has persisted.
    fn collect_effects(&mut self, _: &Slots, _: &ClusterView, _confirmed: Version) -> Vec<Effect> {
        Vec::new()
    }

    /// Returns the next time at which the controller must run even if nothing changes.
    fn next_due(&self, _: &Slots, _: &ClusterView) -> Option<Time> {
        None
    }

    /// Returns whether the controller has work that must finish before the next release.
    fn delays_release(&self, _: &Slots) -> bool {
        false
    }

    /// Returns whether the controller must run after every change to any node.
    fn waits_for_change(&self, _: &Slots) -> bool {
        false
    }
}
