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
//! | `mirrors` | `mirror` of each volume, and which of its two copies is the present one |
//! | `spreading` | none: it asks `replicas` for one move at a time |
//! | `replicas` | which slots are filled, through [`Slots`] |
//! | `jobs` | the attempts of runs |

mod autoscaling;
mod global;
mod interface;
mod jobs;
mod mirrors;
mod projects;
pub(crate) mod quotas;
pub(crate) mod replicas;
mod rollouts;
mod schedules;
mod spreading;
mod stranded;
pub(crate) mod volumes;

use conduct_model::Time;

use self::interface::Controller;
pub(crate) use self::interface::{Effect, Notice};
use crate::assignment::{Assigned, SlotId, Termination, Version};
use crate::cluster_view::ClusterView;
use crate::requests::Requests;
use crate::slots::Slots;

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
            Box::new(mirrors::Mirrors::new(slots.seed())),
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
