//! Nodes act only on decisions that a quorum has, and no later owner loses such a decision.

use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, SystemName};
use conduct_node::{Cause, Decision, EventKind, QuarantineReason};

use super::rules::Rules;
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::history::{Operation, Request};
use crate::time::{Moment, secs};
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a decision that a node has acted on is never lost", NoLostDecision::default());
}

/// A lost start leaves an instance that no assignment names, although no owner has given it up. A lost
/// stop leaves an owner that expects an instance which its node has stopped.
#[derive(Default)]
struct NoLostDecision {
    /// The instances that an owner has ordered to start, and when, until any owner gives them up.
    wanted: SortedMap<InstanceId, Moment>,
    /// When an owner learned that each was ready.
    started: SortedMap<InstanceId, Moment>,
    /// The same for owners that cannot write, and so tell no other node of it yet.
    unwritten: SortedMap<InstanceId, usize>,
    /// The daemon under which each instance was started. The next one does not know why an instance
    /// was stopping.
    daemons: SortedMap<InstanceId, (BundleId, usize, u32)>,
    /// The highest epoch of each system, and its owner.
    owners: SortedMap<SystemName, (u64, usize)>,
    /// The daemons that cannot write to their disks.
    failing: SortedSet<(usize, u32)>,
}

impl NoLostDecision {
    /// A node whose disk fails gives up a start, until it knows that the owner has seen it succeed.
    fn is_unreported(&self, world: &World, node: usize, id: InstanceId) -> bool {
        self.failing.contains(&(node, world.machines[node].generation))
            && self.started.get(&id).is_none_or(|at| world.now.since(*at) < secs(5))
    }
}

impl Checker for NoLostDecision {
    fn look(&mut self, world: &World) -> Option<String> {
        let can_write = |owner: usize| world.machines[owner].disk.fault == DiskFault::None;
        let written = self.unwritten.extract_if(.., |_, owner| can_write(*owner));
        self.started.extend(written.map(|(id, _)| (id, world.now)));
        None
    }

    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        if let Fact::Forked(id) = fact {
            let bundle = world.instance(node, *id)?.bundle;
            self.daemons.insert(*id, (bundle, node, world.machines[node].generation));
        }
        // A node that shuts down, or has no record of an instance, ends it without a decision.
        if let Fact::Stopping(id) = fact
            && self.wanted.contains_key(id)
            && world.instance(node, *id)?.lease.is_none()
            && world.instance(node, *id)?.ready.is_some()
            && world.instance(node, *id)?.lost_record.is_none()
            && !self.is_unreported(world, node, *id)
            && world.view(node)?.quarantine.is_none_or(|it| it.reason != QuarantineReason::Leaving)
        {
            return Some(format!("n{node} ends {}, which no owner has given up", id.short()));
        }
        let Fact::Published(event) = fact else { return None };
        let daemon = (node, world.machines[node].generation);
        match event.kind {
            EventKind::DiskFailing => _ = self.failing.insert(daemon),
            EventKind::DiskRecovered => _ = self.failing.remove(&daemon),
            _ => {}
        }
        // The assignment goes with the last bundle of its system. An older one may then return from
        // a node that was cut off.
        if matches!(event.kind, EventKind::BundleRemoved) {
            let system =
                |id: &BundleId| world.history.bundles.get(id).map(|it| &it.descriptor.system.name);
            let emptied = system(&event.bundle?);
            if !world.view(node)?.bundles.keys().any(|id| system(id) == emptied) {
                self.daemons.retain(|_, (bundle, ..)| system(bundle) != emptied);
            }
        }
        if let EventKind::Scheduling(Decision::Owned { system, epoch }) = &event.kind {
            let owner = self.owners.entry(system.clone()).or_default();
            *owner = (*epoch, node).max(*owner);
        }
        let (EventKind::Scheduling(decision), Some(id)) = (&event.kind, event.instance) else {
            return None;
        };
        match decision {
            Decision::StartOrdered { .. } => _ = self.wanted.insert(id, world.now),
            Decision::Surplus => {
                let ordered = self.wanted.remove(&id)?;
                if is_unloaded(world, node, event.bundle?, ordered)
                    || world.majority_forgot >= Some(ordered)
                {
                    return None;
                }
                return Some(format!("n{node} stops {}, which no owner has given up", id.short()));
            }
            Decision::Interrupted(end) if end.cause == Cause::Stopped => {
                let (bundle, on, generation) = *self.daemons.get(&id)?;
                // An owner that was replaced may not know that yet. No quorum confirms what it decides.
                let system = &world.history.bundles.get(&bundle)?.descriptor.system.name;
                self.owners.get(system).filter(|(_, owner)| *owner == node)?;
                return (world.machines[on].generation == generation).then(|| {
                    format!("n{on} has stopped {}, and the owner n{node} expects it", id.short())
                });
            }
            Decision::Started { .. } if world.machines[node].disk.fault != DiskFault::None => {
                self.unwritten.insert(id, node);
            }
            Decision::Started { .. } => _ = self.started.insert(id, world.now),
            Decision::Placed { .. } | Decision::Overdue | Decision::Moving => {}
            _ => _ = self.wanted.remove(&id),
        }
        None
    }
}

/// An unload can race with a run. It ends the instances without their owner, unless the bundle was
/// loaded again before their start.
fn is_unloaded(world: &World, node: usize, bundle: BundleId, ordered: Moment) -> bool {
    let is_undone = |unload: &Operation| {
        let mut loads = world.history.effective(bundle, Request::Load);
        loads.any(|load| unload.is_before(load) && load.is_ok() && load.settled < ordered)
    };
    !world.history.effective(bundle, Request::Unload).all(is_undone)
        && world.view(node).is_some_and(|view| !view.bundles.contains_key(&bundle))
}
