//! What decides for a system, one subject in each file, all through [`Controller`].
//!
//! | controller | its part of the assignment |
//! |---|---|
//! | `projects` | `project` |
//! | `autoscaling` | `autoscaled` of each bundle |
//! | `global` | the same, of global services |
//! | `schedules` | `schedules` |
//! | `stranded` | `stranded` |
//! | `rollouts` | `rollout` |
//! | `quotas` | `quota` |
//! | `volumes` | `volumes` |
//! | `spreading` | none: it asks `replicas` for one move at a time |
//! | `replicas` | which slots are filled, through [`Slots`] |
//! | `jobs` | the attempts of runs |

pub(crate) mod autoscaling;
mod global;
mod jobs;
pub(crate) mod projects;
pub(crate) mod quotas;
pub(crate) mod replicas;
pub(crate) mod rollouts;
pub(crate) mod schedules;
mod spreading;
mod stranded;
pub(crate) mod volumes;

use std::collections::BTreeMap;
use std::fmt::Debug;

use conduct_model::{BundleId, NodeKey, RequestId, Time, Traffic, Wall};

use crate::assignment::{Assigned, SlotId, Stranded, Termination, Version};
use crate::cluster_view::{ClusterView, VolumeOrder};
use crate::placement::Moves;
use crate::slots::Slots;

/// The open requests of operators for one system.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Requests {
    pub volumes: volumes::VolumeRequests,
    pub rollouts: rollouts::RolloutRequests,
    /// For the rollouts of an apply, which have no request among the records.
    pub step_commands: BTreeMap<RequestId, rollouts::RolloutCommand>,
    pub project: projects::ProjectRequests,
    /// By the name of the service.
    pub autoscaling: BTreeMap<String, autoscaling::Autoscaling>,
    /// By name.
    pub schedules: BTreeMap<String, schedules::Schedule>,
    pub moves: Moves,
}

/// Something that happened, and that some controller may care about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Notice<'a> {
    Traffic(BundleId, &'a Traffic),
    Load(BundleId, NodeKey, autoscaling::LoadSample),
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
}

/// What the node does for a controller.
#[derive(Clone, Debug)]
pub(crate) enum Effect {
    EndRollout(rollouts::RolloutEnd),
    Project(projects::ProjectWrite),
    /// Once this decision is confirmed.
    ReadQuorum(Version),
    Volume(NodeKey, Version, VolumeOrder),
}

/// A controller lives as long as its owner. What the next owner must know belongs into the assignment.
trait Controller: Debug + Send {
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

/// All controllers of one system.
#[derive(Debug)]
pub(crate) struct Controllers(Vec<Box<dyn Controller>>);

impl Controllers {
    /// In the order of their steps: scales come before quotas, and both before placement.
    pub(crate) fn new(slots: &Slots) -> Controllers {
        Controllers(vec![
            Box::new(projects::Projects::default()),
            Box::new(autoscaling::Autoscalers::default()),
            Box::new(global::Global),
            Box::new(schedules::Schedules::default()),
            Box::new(rollouts::Rollouts::default()),
            Box::new(quotas::QuotaOwner::new(slots.system.clone(), slots.seed())),
            Box::new(volumes::VolumeOwner::new(slots.system.clone(), slots.seed())),
            Box::new(stranded::StrandedInstances::default()),
            Box::new(spreading::Spreading::default()),
            Box::new(replicas::Replicas::new(&slots.assignment)),
            Box::new(jobs::Jobs::default()),
        ])
    }

    pub(crate) fn set_requests(&mut self, slots: &mut Slots, requests: &Requests) {
        self.0.iter_mut().for_each(|it| it.set_requests(slots, requests));
    }

    pub(crate) fn notify(&mut self, slots: &mut Slots, notice: &Notice<'_>) {
        self.0.iter_mut().for_each(|it| it.notify(slots, notice));
    }

    pub(crate) fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.0.iter_mut().for_each(|it| it.step(slots, cluster));
        self.0.iter_mut().for_each(|it| it.follow_plan(slots, cluster));
    }

    pub(crate) fn handle_end(
        &mut self,
        slots: &mut Slots,
        instance: (SlotId, Assigned),
        termination: &Termination,
    ) -> bool {
        self.0.iter_mut().any(|it| it.handle_end(slots, instance, termination))
    }

    pub(crate) fn act(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        self.0.iter_mut().flat_map(|it| it.act(slots, cluster, confirmed)).collect()
    }

    pub(crate) fn due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        self.0.iter().filter_map(|it| it.due(slots, cluster)).min()
    }

    pub(crate) fn wait_for_change(&self, slots: &Slots) -> bool {
        self.0.iter().any(|it| it.waits_for_change(slots))
    }
}
