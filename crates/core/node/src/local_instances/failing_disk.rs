//! Instances on a node whose disk fails. Running ones continue, and their owners still learn when one ends.
//! A start that would keep its gate and never get a request is given up.

use conduct_membership::Delivery;
use conduct_model::{InstanceId, Restart, Span, Time, VolumeCopy, VolumeId};
use conduct_scheduler::{
    Cause, Closed, CopyState, InstanceState, Phase, SchedulerMessage, Updates,
};

use super::{FailingDisk, LocalInstance, LocalInstances};
use crate::messages::Message;
use crate::shared::Shared;

/// One failed write costs no start.
const PATIENCE_SPAN: Span = Span::secs(2);

/// Ends are repeated so often: a connection may break, or an owner be replaced.
const REPEAT_SPAN: Span = Span::millis(500);

impl LocalInstances {
    pub(crate) fn set_disk_failing(&mut self, now: Time, is_failing: bool) {
        self.set_closed(Closed::DiskFailing, is_failing);
        self.failing_disk = is_failing.then_some(FailingDisk { since: now, next_ends: now });
    }

    /// Reports ends before they are on disk: no crash undoes the end of a process. A generation that is
    /// not admitted stays silent, because owners would take it for the one that goes down.
    pub(super) fn send_unwritten_ends(&mut self, shared: &mut Shared) {
        let now = shared.now.time;
        let is_due = |it: &&mut FailingDisk| it.next_ends <= now && shared.membership.is_member();
        let Some(disk) = self.failing_disk.as_mut().filter(is_due) else {
            return;
        };
        disk.next_ends = now + REPEAT_SPAN;
        for system in self.systems.values() {
            let owner = system.obeyed.map(|it| it.epoch.owner).filter(|it| *it != shared.me);
            let here = system.instances.iter().filter_map(|id| self.instances.get(id));
            let updates: Vec<_> =
                here.filter(|it| it.has_ended()).map(|it| self.update(it)).collect();
            if let Some(owner) = owner.filter(|_| !updates.is_empty()) {
                let updates = Updates { revision: self.revision, free: self.free(), updates };
                let message = Message::Scheduling(SchedulerMessage::Updates(updates));
                shared.send(owner, Delivery::Stream, &message);
            }
        }
    }

    /// Kills the instances whose volume has failed over from a faulty disk, without waiting for their exit:
    /// a process cannot exit while its I/O hangs. DRBD acknowledges none of their writes any more.
    pub(super) fn abandon_fenced_writers(&mut self, shared: &mut Shared) {
        if !self.copies().iter().any(|(_, state)| state.has_disk_fault()) {
            return;
        }
        let is_fenced = |local: &LocalInstance| {
            let system = &local.record.system;
            local.record.volumes.iter().any(|(name, &epoch)| {
                let assignment = shared.cluster.assignments.get(system);
                let primary = assignment.and_then(|decided| decided.volumes.get(name)?.present);
                let volume = VolumeId { system: system.clone(), name: name.clone() };
                let state = self.copies().get(&VolumeCopy { volume, epoch });
                primary.is_some_and(|copy| copy.epoch != epoch)
                    && state.is_some_and(CopyState::has_disk_fault)
            })
        };
        let running = self.instances.iter().filter(|(_, local)| local.state().has_process());
        let fenced: Vec<_> =
            running.filter(|(_, local)| is_fenced(local)).map(|(id, _)| *id).collect();
        for id in fenced {
            self.kill(shared, id, Cause::DiskFailing);
            self.end(shared, id, Cause::DiskFailing, false);
        }
    }

    /// Ends the starts that an owner can make elsewhere.
    pub(super) fn give_up_starts(&mut self, shared: &mut Shared) {
        let lasts = |it: &FailingDisk| shared.now.time.since(it.since) >= PATIENCE_SPAN;
        let is_failing = self.failing_disk.as_ref().is_some_and(lasts);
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
    let gets_requests =
        || shared.cluster.instances_on(&shared.me).any(|it| it.id() == id && it.is_ready());
    can_move
        && is_awaited
        && !gets_requests()
        && match local.state() {
            // Unpacking may be what makes the disk slow.
            InstanceState::Preparing => !local.is_handed_over,
            InstanceState::Stopping | InstanceState::Ended(_) => false,
            _ => true,
        }
}
