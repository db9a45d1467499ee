//! A volume has one writer, and an instance never starts on an empty or older folder unless an
//! operator has restored it. Only an operator deletes the last copy of any data.

use conduct_model::{VolumeAccess, VolumeCopy, VolumeId};

use super::instances::{can_be_ended, may_wait};
use super::rules::Rules;
use crate::fact::Fact;
use crate::folders::Data;
use crate::instance::{Instance, Phase};
use crate::machine::index_of;
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a volume has one writer", OneWriter);
    rules.always("no instance starts on an older folder", NoOlderFolder);
    rules.always("the latest write to a volume is on a disk", NoWriteDeleted);
    rules.always("the last copy of written data is erased only by request", LastCopyStays(0));
    rules.after_faults("every move and restore ends", |_| secs(25), endless_operation);
    rules.after_faults("a bundle runs where its volumes are", |_| secs(30), idle_volume);
}

struct OneWriter;

impl Checker for OneWriter {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        let new = world.instance(node, *id)?;
        let mut others = world.running().filter(|(other, _)| other != id);
        others.find_map(|(other_id, other)| {
            let copy = new.volumes.iter().find(|copy| conflicts(world, new, copy, other))?;
            let (volume, at) = (&copy.volume, other.node);
            Some(format!(
                "{} on n{node} and {} on n{at} write to {volume}",
                id.short(),
                other_id.short()
            ))
        })
    }
}

fn conflicts(world: &World, new: &Instance, copy: &VolumeCopy, other: &Instance) -> bool {
    match other.volumes.iter().find(|it| it.volume == copy.volume) {
        None => false,
        Some(same) if same == copy => !may_share(new, other, &copy.volume),
        // After a restore, only its lease ends the writer of the replaced folder, if it has one.
        Some(_) => other.has_lease() && new.has_lease() && can_be_ended(world, other),
    }
}

/// Whether the user has allowed both instances on one volume. Deliberately independent of the
/// scheduler's rule.
fn may_share(first: &Instance, second: &Instance, volume: &VolumeId) -> bool {
    let access = |instance: &Instance| {
        let used = instance.descriptor.volumes.iter().find(|used| used.name == volume.name);
        used.map(|used| used.access.clone()).unwrap_or_default()
    };
    let allows = |own: &Instance, other: &Instance| match (access(own), access(other)) {
        (_, VolumeAccess::Exclusive) => false,
        (VolumeAccess::ReadOnly, _) | (VolumeAccess::Shared, VolumeAccess::Shared) => true,
        (VolumeAccess::SharedWith(names), _) => {
            own.descriptor.name != other.descriptor.name && names.contains(&other.descriptor.name)
        }
        _ => false,
    };
    allows(first, second) || allows(second, first)
}

struct NoOlderFolder;

impl Checker for NoOlderFolder {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        world.instance(node, *id)?.volumes.iter().find_map(|copy| {
            let folder = world.machines[node].volumes.folders.get(copy);
            let data = folder.filter(|it| it.is_complete).map(|it| world.volumes.settled(it.data));
            let latest = world.volumes.latest.get(&copy.volume).copied().unwrap_or(Data::Empty);
            let (id, volume) = (id.short(), &copy.volume);
            (data != Some(latest) && data != Some(Data::Restored))
                .then(|| format!("{id} on n{node} finds {data:?} in {volume}, not {latest:?}"))
        })
    }
}

/// No operator of a simulation deletes data.
struct NoWriteDeleted;

impl Checker for NoWriteDeleted {
    fn look(&mut self, world: &World) -> Option<String> {
        let mut kept =
            world.volumes.latest.iter().filter(|(it, _)| !world.volumes.lost.contains(it));
        let (volume, latest) = kept.find(|(volume, latest)| {
            let mut folders = world.machines.iter().flat_map(|machine| &machine.volumes.folders);
            !folders.any(|(copy, it)| {
                copy.volume == **volume
                    && it.is_complete
                    && world.volumes.settled(it.data) == **latest
            })
        })?;
        Some(format!("no folder of {volume} has {latest:?}"))
    }
}

/// Also protects the data that a restore or a removal has left behind. Has the number of erased
/// folders that it has checked.
struct LastCopyStays(usize);

impl Checker for LastCopyStays {
    fn look(&mut self, world: &World) -> Option<String> {
        let history = &world.volumes;
        let unchecked = &history.erased[std::mem::replace(&mut self.0, history.erased.len())..];
        unchecked.iter().find_map(|(copy, data)| {
            let Data::Written(write) = *data else { return None };
            let folders = world.machines.iter().flat_map(|it| it.volumes.folders.values());
            let kept = folders.filter(|it| it.is_complete).map(|it| it.data);
            let released = history.erased.iter().filter(|(it, _)| history.released.contains(it));
            // A disk can be replaced after it has got a copy, and before the order to delete arrives.
            let mut others = kept.chain(released.map(|(_, it)| *it)).chain(history.wiped.clone());
            (!others.any(|it| history.contains(it, write))).then(|| {
                format!("the copy {} of {} was the last with {data:?}", copy.epoch, copy.volume)
            })
        })
    }
}

/// Volumes wait for their nodes, so these rules hold only if all nodes are back.
pub(super) fn is_whole(world: &World, recovery: &Recovery) -> bool {
    recovery.core == world.staying()
}

fn endless_operation(world: &World, recovery: &Recovery) -> Option<String> {
    if world.volumes.latest.is_empty() || !is_whole(world, recovery) {
        return None;
    }
    let view = world.view(recovery.core[0])?;
    view.volumes.iter().find_map(|(id, volume)| {
        let decided = volume.decided.as_ref()?;
        let has_left = |node| world.machines[index_of(node)].has_left;
        let is_lost =
            world.volumes.lost.contains(id) || decided.present.is_some_and(|it| has_left(it.node));
        let left = volume.copies.iter().find(|(at, state)| {
            let is_unneeded =
                !state.is_complete() || decided.obsolete.contains(&at.epoch) && !is_lost;
            // Until a mirror is current, it is incomplete, and the copy before it is kept.
            is_unneeded
                && !has_left(at.node)
                && volume.mirror().is_some() == volume.current_mirror().is_some()
        });
        match &decided.operation {
            Some(operation) => Some(format!("{id} still has the operation {operation:?}")),
            None => {
                left.map(|(at, state)| format!("{id} still has a copy {}: {state:?}", at.epoch))
            }
        }
    })
}

/// If a bundle should run, it runs, or another user of its volumes does.
fn idle_volume(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.bundles.iter().find_map(|(id, bundle)| {
        let descriptor = &bundle.descriptor;
        let id_of = |name| VolumeId { system: descriptor.system.name.clone(), name };
        let volumes: Vec<_> = descriptor.volumes.iter().map(|it| id_of(it.name.clone())).collect();
        let is_drained = |node| world.history.may_be_drained(node, world.now, Moment::ZERO);
        let is_excused = volumes.is_empty()
            || !is_whole(world, recovery)
            || volumes.iter().any(|volume| world.volumes.lost.contains(volume))
            || world.due_scales(*id, Moment::ZERO).contains(0)
            || may_wait(world, *id, bundle)
            || world.everyone().into_iter().all(is_drained);
        let uses = |it: &Instance| it.volumes.iter().any(|copy| volumes.contains(&copy.volume));
        // Restores of single volumes can leave them on different nodes, until an operator moves one. A node
        // that has left has taken its volumes along.
        let is_apart = || {
            let view = world.view(recovery.core[0]);
            let node = |id| Some(view.as_ref()?.volumes.get(id)?.present()?.node);
            let has_left = |node| world.machines[index_of(node)].has_left;
            volumes.iter().any(|id| node(id) != node(&volumes[0]) || node(id).is_some_and(has_left))
        };
        // When one user ends, another takes its turn.
        let is_recent = |it: &Instance| it.ended.is_some_and(|at| world.now.since(at) < secs(3));
        // A user has its turn from its placement on, also while another start holds its gate.
        let awaits_gate = |it: &Instance| {
            let holds_gate = |other: &Instance| {
                other.is_starting() && other.descriptor.system == it.descriptor.system
            };
            it.phase == Phase::Prepared && world.running().any(|(_, other)| holds_gate(other))
        };
        let mut all = world.machines.iter().flat_map(|it| it.instances.values());
        (!is_excused
            && !all.any(|it| uses(it) && (it.is_running() || is_recent(it) || awaits_gate(it)))
            && !is_apart())
        .then(|| format!("{} does not run", descriptor.name))
    })
}
