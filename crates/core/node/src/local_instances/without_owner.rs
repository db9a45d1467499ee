//! Without a quorum no owner decides. Then the node itself restarts the instances that keep running.

use conduct_model::runtime::Seed;
use conduct_model::{InstanceId, Restart, SortedMap, Span, Time};
use conduct_scheduler::{
    Assignment, Cause, Decision, InstanceState, Phase, QUICK_END_SPAN, ReportedInstance, SlotId,
    restart_delay,
};

use super::{LocalInstance, LocalInstances};
use crate::event::EventKind;
use crate::persistence::{AfterWrite, InstanceRecord};
use crate::shared::Shared;

/// How often the node looks for instances to restart.
const RESTARTS_LOOK_SPAN: Span = Span::millis(250);

impl LocalInstances {
    /// Restarts instances that have ended, under their old names, and one at a time as the start gate does.
    pub(super) fn restart_without_owner(&mut self, shared: &mut Shared) {
        if !self.instances.values().any(|local| local.record.requirements.keeps_running) {
            return;
        }
        self.next_restarts = Some(shared.now.time + RESTARTS_LOOK_SPAN);
        // An older disk may name instances and copies that were replaced long ago.
        if self.is_adopting || self.shutdown.is_some() || shared.membership.has_forgotten() {
            return;
        }
        for system in self.systems() {
            let Some(assignment) = shared.cluster.assignments.get(&system).cloned() else {
                continue;
            };
            let own = assignment.instances().map(|(_, it)| it);
            let own = own.filter(|it| it.node == shared.me && it.phase == Phase::Running);
            // This node may have been the owner, and have replaced an instance when its quorum was gone already.
            let replaced =
                assignment.unconfirmed.iter().filter(|it| assignment.find(**it).is_none());
            let own =
                own.map(|it| &it.instance).chain(replaced).filter_map(|it| self.instances.get(it));
            // For each gate: the instance that is starting, or else the one that has waited longest.
            let mut next: SortedMap<_, (bool, Time, InstanceId)> = SortedMap::new();
            for local in own.filter(|local| local.record.requirements.keeps_running) {
                use InstanceState::{Prepared, Preparing, Starting};
                let is_starting = matches!(local.state(), Preparing | Prepared | Starting);
                if is_starting || self.is_due(shared, &assignment, local) {
                    let rank = (!is_starting, local.ended_at, local.record.instance.id);
                    let gate = local.record.requirements.system.version.clone();
                    next.entry(gate).and_modify(|it| *it = rank.min(*it)).or_insert(rank);
                }
            }
            for (has_ended, _, id) in next.into_values() {
                if has_ended {
                    self.prepare_again(shared, id);
                } else if *self.instances[&id].state() == InstanceState::Prepared {
                    let seeds = seeds(shared, &assignment, &self.instances[&id].record);
                    self.start(shared, id, seeds);
                }
            }
        }
    }

    /// Whether an instance has ended, and its owner would restart it now.
    fn is_due(&self, shared: &Shared, assignment: &Assignment, local: &LocalInstance) -> bool {
        let (record, InstanceState::Ended(end)) = (&local.record, local.state()) else {
            return false;
        };
        let delay = restart_delay(local.quick_ends(), record.instance.id);
        // A later decision may have stopped it, or sent its volumes to another node.
        let obeyed = self.systems.get(&record.system).and_then(|it| it.obeyed);
        let may_be_decided = end.cause == Cause::Stopped || !record.volumes.is_empty();
        let is_undecided = match assignment.find(record.instance.id) {
            Some(_) => !may_be_decided || obeyed <= Some(assignment.version),
            None => obeyed < Some(assignment.version) && end.cause != Cause::Stopped,
        };
        record.requirements.restart != Restart::Never
            && (end.cause == Cause::Stopped || !end.is_completion(record.requirements.restart))
            && local.ended_at + delay <= shared.now.time
            && is_undecided
            && self.lack(&shared.config, record).is_none()
    }

    fn prepare_again(&mut self, shared: &mut Shared, id: InstanceId) {
        let Some(local) = self.instances.get_mut(&id) else { return };
        let (mut record, own_restarts) = (local.record.clone(), local.quick_ends());
        let (state, address, is_outdated) = (InstanceState::Preparing, None, false);
        record.instance = ReportedInstance { state, address, is_outdated, ..record.instance };
        record.address = None;
        *local = LocalInstance { own_restarts, ..LocalInstance::admitted(record) };
        self.due.retain(|(_, instance)| *instance != id);
        self.publish(shared, id, EventKind::Scheduling(Decision::RestartedLocally));
        self.note(shared, id);
        shared.persistence.after_writes(AfterWrite::Prepare(id));
    }
}

impl LocalInstance {
    /// How many runs in a row were short, if it has ended. The last one counts in any case.
    fn quick_ends(&self) -> u32 {
        match self.state() {
            InstanceState::Ended(end) if end.lasted < QUICK_END_SPAN => {
                self.own_restarts.saturating_add(1)
            }
            _ => 1,
        }
    }
}

/// The other running instances of the same version of the system, as far as this node knows them.
fn seeds(shared: &Shared, assignment: &Assignment, own: &InstanceRecord) -> Vec<Seed> {
    let system = |id: SlotId| shared.cluster.descriptor(&id.bundle).map(|it| &it.system);
    let others = assignment.instances().filter(|(id, it)| {
        it.instance != own.instance.id
            && it.phase == Phase::Running
            && system(*id) == Some(&own.requirements.system)
    });
    let mut others: Vec<_> = others.map(|(_, it)| it).collect();
    others.sort_by_key(|it| it.since);
    let addresses = others.into_iter().filter_map(|assigned| {
        let mut listed = shared.cluster.instances_on(&assigned.node);
        let listed = listed.find(|it| it.id() == assigned.instance && it.is_ready())?;
        listed.scheduled.address.as_deref().cloned()
    });
    addresses.collect()
}
