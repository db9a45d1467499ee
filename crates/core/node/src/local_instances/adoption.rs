//! After a restart of the daemon: which instances on its disk still run, and in which state.

use std::mem::take;
use std::sync::Arc;

use conduct_model::runtime::{Adopted, RuntimeOrder};
use conduct_model::{InstanceId, SortedMap, Span, SystemName};
use conduct_scheduler::{
    Cause, InstanceState, Phase, ReportedInstance, Requirements, Revision, epochs,
};

use super::{KnownAssignment, LocalInstance, LocalInstances, cause, order};
use crate::archives::Archives;
use crate::event::EventKind;
use crate::persistence::{Entry, InstanceRecord};
use crate::shared::Shared;

/// From SIGTERM to SIGKILL, for unknown instances.
const UNKNOWN_GRACE: Span = Span::secs(8);

impl LocalInstances {
    /// Compares the records on disk with the instances that the runtime found.
    pub(super) fn adopt(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        mut found: SortedMap<InstanceId, Adopted>,
    ) {
        self.is_adopting = false;
        self.has_changed = true;
        let mut unreadable = take(&mut self.unreadable);
        unreadable.retain(|instance| !self.restore_from_assignment(shared, *instance));
        if shared.cluster.unreadable.is_empty() {
            // No assignment has these instances, that is certain now.
            for instance in take(&mut unreadable) {
                shared.persistence.write(Entry::Instance(instance), None::<&InstanceRecord>);
            }
        }
        for instance in self.instances.keys().copied().collect::<Vec<_>>() {
            self.adopt_one(shared, archives, instance, found.remove(&instance));
            self.note(shared, instance);
            self.report(instance);
        }
        let alive = found.iter().filter(|(_, it)| matches!(it, Adopted::Alive { .. }));
        self.strays = alive.map(|(instance, _)| *instance).collect();
        // No record has these instances, so they are not needed.
        for instance in found.into_keys().filter(|instance| !unreadable.contains(instance)) {
            order(shared, RuntimeOrder::Stop { instance, grace: UNKNOWN_GRACE });
        }
        for system in self.systems() {
            self.recall_start_signals(shared, &system);
            self.end_surplus(shared, &system);
        }
    }

    /// Makes a new record for an instance whose own one is unreadable. Returns whether an
    /// assignment has the instance.
    fn restore_from_assignment(&mut self, shared: &Shared, id: InstanceId) -> bool {
        let record = shared.cluster.assignments.iter().find_map(|(system, assignment)| {
            let (slot, assigned) = assignment.find(id).filter(|(_, it)| it.node == shared.me)?;
            let known = shared.cluster.bundles.get(&slot.bundle)?;
            let state = match assigned.phase {
                Phase::Running => InstanceState::Ready,
                Phase::Stopping(_) => InstanceState::Stopping,
                Phase::Pending | Phase::HoldsGate | Phase::Overdue => InstanceState::Starting,
            };
            let (revision, address) = (Revision::default(), None);
            Some(InstanceRecord {
                system: system.clone(),
                version: assignment.version,
                requirements: Arc::clone(&known.requirements),
                volumes: epochs(assignment, &known.requirements),
                address: None,
                instance: ReportedInstance {
                    id,
                    bundle: slot.bundle,
                    state,
                    revision,
                    address,
                    is_outdated: false,
                },
            })
        });
        let Some(record) = record else {
            return false;
        };
        let system = self.systems.entry(record.system.clone()).or_default();
        system.obey_epoch(record.version.epoch);
        system.instances.insert(id);
        self.instances.insert(id, LocalInstance::restored(record));
        true
    }

    fn adopt_one(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        instance: InstanceId,
        found: Option<Adopted>,
    ) {
        if let Some(Adopted::Ended(exit)) = found {
            self.publish(shared, instance, EventKind::Exited { exit });
        }
        let Some(local) = self.instances.get_mut(&instance) else {
            return;
        };
        let now = shared.now.time;
        let Requirements { start_timeout, stop_grace, .. } = *local.record.requirements;
        local.record.instance.state = match (found, local.state().clone()) {
            (_, ended @ InstanceState::Ended(_)) => ended,
            (Some(Adopted::Alive { pid, ports, started, address }), state) => {
                let since =
                    shared.cluster.started_at(&shared.me, instance).unwrap_or(shared.now.wall);
                local.launched(shared, (pid, since), (address, ports));
                local.was_ready |= started;
                local.may_have_signalled = shared.membership.has_forgotten();
                local.started_at = Some(now);
                match state {
                    InstanceState::Stopping => {
                        local.order_stop(shared, stop_grace);
                        state
                    }
                    InstanceState::Unhealthy => state,
                    _ if local.was_ready => InstanceState::Ready,
                    _ => {
                        self.due.insert((now + start_timeout, instance));
                        InstanceState::Starting
                    }
                }
            }
            (Some(Adopted::Ended(exit)), _) => local.ended(now, cause(&exit)),
            (Some(Adopted::Prepared), InstanceState::Stopping) => {
                local.order_stop(shared, Span::ZERO);
                InstanceState::Stopping
            }
            // It never had a process, even if its record says that it was starting.
            (Some(Adopted::Prepared), _) => {
                local.prepared_at = Some(now);
                InstanceState::Prepared
            }
            (None, InstanceState::Preparing | InstanceState::Prepared) => {
                local.record.instance.state = InstanceState::Preparing;
                return self.prepare(shared, archives, instance);
            }
            (None, _) => local.ended(now, Cause::Lost),
        };
    }

    /// An older disk may lack the start signal of an instance. Its assignment remembers it.
    pub(super) fn recall_start_signals(&mut self, shared: &mut Shared, system: &SystemName) {
        let known = self.systems.get(system).map(|it| &it.assignment);
        let Some(KnownAssignment::Known(assignment)) = known else { return };
        let running = assignment.instances().filter(|(_, it)| it.phase == Phase::Running);
        let unsure = running
            .map(|(_, it)| it.instance)
            .filter(|id| self.instances.get(id).is_some_and(|it| it.may_have_signalled));
        for instance in unsure.collect::<Vec<_>>() {
            self.signalled(shared, instance);
        }
    }
}

impl LocalInstance {
    /// An instance of an earlier generation of the daemon.
    pub(super) fn restored(record: InstanceRecord) -> LocalInstance {
        let mut local = LocalInstance::admitted(record);
        local.was_ready = local.serves();
        local.daemon_away = !local.was_ready;
        local.is_handed_over = true;
        let is_stopping = *local.state() == InstanceState::Stopping;
        local.stopped_for = is_stopping.then_some(Cause::Stopped);
        local
    }
}
