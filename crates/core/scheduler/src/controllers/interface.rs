//! What a controller is told, and what it can have done.

use std::fmt::Debug;

use conduct_model::runtime::VolumeOrder;
use conduct_model::{BundleId, NodeKey, Time, Traffic, Wall};

use crate::assignment::{Assigned, SlotId, Stranded, Termination, Version};
use crate::cluster_view::ClusterView;
use crate::requests::{LoadSample, ProjectWrite, Requests, RolloutEnd};
use crate::slots::Slots;

/// Something that happened, and that some controller may care about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notice<'a> {
    Traffic(BundleId, &'a Traffic),
    Load(BundleId, NodeKey, LoadSample),
    Due {
        schedule: &'a str,
        at: Wall,
        is_late: bool,
    },
    /// A quorum was read after this decision had been confirmed.
    QuorumRead(Version),
    /// The instance is stopped because its check has failed too often.
    Unhealthy(SlotId, Assigned),
    /// The instance loses its slot.
    NodeDown(Stranded),
    /// An operator has forced new voters since the last decision. The lost ones may have made later ones.
    Recovery,
}

/// What the node does for a controller.
#[derive(Clone, Debug)]
pub(crate) enum Effect {
    EndRollout(RolloutEnd),
    Project(ProjectWrite),
    /// Once this decision is confirmed.
    ReadQuorum(Version),
    Volume(NodeKey, Version, VolumeOrder),
}

/// A controller lives as long as its owner. What the next owner must know belongs into the assignment.
pub(super) trait Controller: Debug + Send {
    fn set_requests(&mut self, _: &mut Slots, _: &Requests) {}

    fn notify(&mut self, _: &mut Slots, _: &Notice<'_>) {}

    /// Decides whatever follows from the present state. Called after every change.
    fn step(&mut self, _: &mut Slots, _: &mut ClusterView) {}

    /// The same after all controllers have taken their step, so new instances are placed.
    fn follow_plan(&mut self, _: &mut Slots, _: &mut ClusterView) {}

    /// An instance has ended. Returns whether this controller has decided what becomes of the slot.
    /// If none has, the instance is restarted as usual.
    fn handle_end(&mut self, _: &mut Slots, _: (SlotId, Assigned), _: &Termination) -> bool {
        false
    }

    /// What may happen outside of the owner, now that a quorum has the decision `confirmed`.
    fn act(&mut self, _: &Slots, _: &ClusterView, _confirmed: Version) -> Vec<Effect> {
        Vec::new()
    }

    /// When it needs a step although nothing has changed.
    fn due(&self, _: &Slots, _: &ClusterView) -> Option<Time> {
        None
    }

    /// Whether it needs a step after any change of any node.
    fn waits_for_change(&self, _: &Slots) -> bool {
        false
    }
}
