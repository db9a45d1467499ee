//! The controllers that reconcile a project. Each implements [`Controller`] and manages one part of
//! the assignment.
//!
//! | Controller | Part of the assignment |
//! |---|---|
//! | `projects` | `project` |
//! | `monitor` | `watches` of `project` |
//! | `autoscaling` | `autoscaled` of each spec |
//! | `global` | `autoscaled` of global services |
//! | `schedules` | `schedules` |
//! | `stranded` | `stranded` |
//! | `rollouts` | `rollout` |
//! | `volumes` | `volumes` |
//! | `replication` | `replica` of each volume, and which copy is the primary |
//! | `spreading` | none; requests one move at a time from `replicas` |
//! | `outliers` | `ejection` of each instance, and `has_failing_requests` of each spec |
//! | `replicas` | slot contents, through [`Slots`] |
//! | `jobs` | attempts of scheduled runs |

mod autoscaling;
mod global;
mod interface;
mod jobs;
mod monitor;
mod outliers;
mod projects;
pub(crate) mod replicas;
mod replication;
mod rollouts;
mod schedules;
mod spreading;
mod stranded;
pub(crate) mod volumes;

use conduct_model::Time;

use self::interface::Controller;
pub(crate) use self::interface::{Effect, Notification};
use crate::assignment::{AssignedInstance, SlotId, Termination, Version};
use crate::cluster_view::ClusterView;
use crate::requests::Requests;
use crate::slots::Slots;

/// All controllers of one project.
#[derive(Debug)]
pub(crate) struct Controllers(Vec<Box<dyn Controller>>);

impl Controllers {
    /// Creates the controllers in execution order: scaling first, then placement.
    pub(crate) fn new(slots: &Slots) -> Controllers {
        let mut controllers: Vec<Box<dyn Controller>> = vec![
            Box::new(autoscaling::Autoscalers::default()),
            Box::new(global::Global),
            Box::new(schedules::Schedules::default()),
            Box::new(rollouts::Rollouts::default()),
            Box::new(volumes::VolumeController::new(slots.project.clone(), slots.seed())),
            Box::new(replication::ReplicationController::new(slots.seed())),
            Box::new(stranded::StrandedInstances::default()),
            Box::new(spreading::Spreading::default()),
            Box::new(outliers::Outliers::default()),
            Box::new(replicas::Replicas::new(&slots.assignment)),
            Box::new(jobs::Jobs::default()),
        ];
        // A release can be deployed and monitored only if all of its services are known.
        if slots.skipped.is_empty() {
            controllers.insert(0, Box::new(projects::Projects::default()));
            controllers.insert(1, Box::new(monitor::Monitor::default()));
        }
        Controllers(controllers)
    }

    pub(crate) fn set_requests(&mut self, slots: &mut Slots, requests: &Requests) {
        self.0.iter_mut().for_each(|controller| controller.set_requests(slots, requests));
    }

    pub(crate) fn notify(&mut self, slots: &mut Slots, notice: &Notification<'_>) {
        self.0.iter_mut().for_each(|controller| controller.notify(slots, notice));
    }

    pub(crate) fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.0.iter_mut().for_each(|controller| controller.step(slots, cluster));
        self.0.iter_mut().for_each(|controller| controller.after_placement(slots, cluster));
    }

    pub(crate) fn handle_termination(
        &mut self,
        slots: &mut Slots,
        id: SlotId,
        assigned: AssignedInstance,
        termination: &Termination,
    ) -> bool {
        self.0
            .iter_mut()
            .any(|controller| controller.handle_termination(slots, id, assigned, termination))
    }

    pub(crate) fn collect_effects(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        self.0
            .iter_mut()
            .flat_map(|controller| controller.collect_effects(slots, cluster, confirmed))
            .collect()
    }

    pub(crate) fn next_due(&self, slots: &Slots, cluster: &ClusterView) -> Option<Time> {
        self.0.iter().filter_map(|controller| controller.next_due(slots, cluster)).min()
    }

    pub(crate) fn delay_release(&self, slots: &Slots) -> bool {
        self.0.iter().any(|controller| controller.delays_release(slots))
    }

    pub(crate) fn wait_for_change(&self, slots: &Slots) -> bool {
        self.0.iter().any(|controller| controller.waits_for_change(slots))
    }
}
