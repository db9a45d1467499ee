//! A node whose disk fails publishes no records. Its running instances go on, and their owners still
//! learn when one ends. A start would keep its gate and never get a request, so it is given up.

use conduct_model::{InstanceId, Restart};
use conduct_scheduler::{Cause, Closed, InstanceState, Phase};

use super::{LocalInstance, LocalInstances};
use crate::shared::Shared;

impl LocalInstances {
    pub(crate) fn set_disk_failing(&mut self, is_failing: bool) {
        self.set_closed(Closed::DiskFailing, is_failing);
        self.repeat_ends();
    }

    /// The reports of ends may wait for the disk already, or have gone to an earlier owner.
    pub(super) fn repeat_ends(&mut self) {
        if self.closed.contains(&Closed::DiskFailing) {
            let ended = self.instances.iter().filter(|(_, it)| it.has_ended());
            for instance in ended.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.report(instance);
            }
        }
    }

    /// Ends the starts that an owner can make elsewhere.
    pub(super) fn give_up_starts(&mut self, shared: &mut Shared) {
        let is_failing = self.closed.contains(&Closed::DiskFailing);
        if !is_failing || self.is_adopting || shared.is_quarantined() || shared.is_only_node() {
            return;
        }
        let stuck = self.instances.iter().filter(|(id, it)| is_stuck(shared, **id, it));
        for (id, has_files) in stuck.map(|(id, it)| (*id, it.is_handed_over)).collect::<Vec<_>>() {
            match has_files {
                true => self.kill(shared, id, Cause::DiskFailing),
                false => self.stop_for(shared, id, Cause::DiskFailing),
            }
        }
    }
}

fn is_stuck(shared: &Shared, id: InstanceId, local: &LocalInstance) -> bool {
    let needs = &local.record.requirements;
    let can_move = !needs.exclusive && needs.volumes.is_empty() && needs.restart != Restart::Never;
    let assigned = shared.cluster.assignments.get(&local.record.system).and_then(|it| it.find(id));
    let is_awaited =
        assigned.is_some_and(|(_, it)| matches!(it.phase, Phase::Pending | Phase::HoldsGate));
    can_move
        && is_awaited
        && match local.state() {
            // Unpacking may be what makes the disk slow.
            InstanceState::Preparing => !local.is_handed_over,
            InstanceState::Stopping | InstanceState::Ended(_) => false,
            _ => true,
        }
}
