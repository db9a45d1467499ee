//! Checks the safety guarantees of volumes:
//!
//! - A volume has a single writer.
//! - Instances never start on empty or stale data, unless an operator restored that data.
//! - Only an operator can delete the last copy of any data.

use conduct_model::runtime::Disk;
use conduct_model::{SortedMap, VolumeAccess, VolumeCopy, VolumeId};
use conduct_node::Location;

use super::instances::{can_be_fenced, may_be_delayed};
use super::rules::Rules;
use crate::fact::Fact;
use crate::instance::{Instance, Phase, Start};
use crate::machine::index_of;
use crate::time::{SimTime, secs};
use crate::volume_store::Data;
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a volume has one writer", OneWriter);
    rules.always("no instance starts on an older directory", NoStaleData);
    rules.always("the latest write to a volume is on a disk", NoWriteDeleted);
    rules.always("the last copy of written data is erased only by request", LastCopyIsKept(0));
    let mut resyncing_at = SortedMap::new();
    rules.after_faults(
        "every move and restore finishes",
        |_| secs(25),
        move |world, recovery| check_operations_complete(world, recovery, &mut resyncing_at),
    );
    rules.after_faults("a bundle runs where its volumes are", |_| secs(30), check_volumes_in_use);
}

struct OneWriter;

impl Checker for OneWriter {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        let new = world.instance(node, *id).filter(|new| !new.volumes.is_empty())?;
        world.count_check();

        let mut others = world.running().filter(|(other, _)| other != id);
        others.find_map(|(other_id, other)| {
            let copy = new.volumes.iter().find(|copy| conflicts(world, new, copy, other))?;
            let volume = &copy.volume;
            let at = other.node;
            Some(format!(
                "{} on n{node} and {} on n{at} write to {volume}",
                id.short(),
                other_id.short()
            ))
        })
    }
}

fn conflicts(world: &World, new: &Instance, copy: &VolumeCopy, other: &Instance) -> bool {
    match other.volumes.iter().find(|mounted| mounted.volume == copy.volume) {
        None => false,
        Some(same) if same == copy => !may_share(new, other, &copy.volume),
        // After a restore, the writer of the superseded copy is stopped only by its lease, if it
        // has one.
        Some(_) => other.has_lease() && new.has_lease() && can_be_fenced(world, other),
    }
}

/// Whether the access modes allow both instances to mount the volume. This deliberately
/// reimplements the scheduler's logic, so that the checker can catch bugs in it.
fn may_share(first: &Instance, second: &Instance, volume: &VolumeId) -> bool {
    let access = |instance: &Instance| {
        let used = instance.descriptor.volume_use(volume);
        used.map_or_default(|used| used.access.clone())
    };
    let original = |own: &Instance| {
        own.descriptor.lifecycle.copy_of.clone().unwrap_or(own.descriptor.name.clone())
    };
    let allows = |own: &Instance, other: &Instance| match (access(own), access(other)) {
        _ if own.descriptor.lifecycle.is_one_off && original(own) != original(other) => true,
        (_, VolumeAccess::Exclusive) => false,
        (VolumeAccess::ReadOnly, _) | (VolumeAccess::Shared, VolumeAccess::Shared) => true,
        (VolumeAccess::SharedWith(names), _) => {
            own.descriptor.name != other.descriptor.name && names.contains(&other.descriptor.name)
        }
        _ => false,
    };
    allows(first, second) || allows(second, first)
}

struct NoStaleData;

impl Checker for NoStaleData {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else { return None };
        world.instance(node, *id)?.volumes.iter().find_map(|copy| {
            let dir = world.machines[node].volumes.dirs.get(copy);
            let data = dir
                .filter(|stored| stored.is_complete)
                .map(|stored| world.volumes.acknowledged_part(stored.data));
            let latest = world.volumes.latest.get(&copy.volume).copied().unwrap_or(Data::Empty);
            let id = id.short();
            let volume = &copy.volume;
            (data != Some(Data::Restored) && world.counted(data != Some(latest)))
                .then(|| format!("{id} on n{node} found {data:?} in {volume}, expected {latest:?}"))
        })
    }
}

/// Checks that each volume's latest write exists on some disk. Assumes that simulated operators
/// never delete data.
struct NoWriteDeleted;

impl Checker for NoWriteDeleted {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        let history = &world.volumes;
        let mut kept = history
            .latest
            .iter()
            .filter(|(volume, latest)| history.lost.get(volume) != Some(latest));
        let (volume, latest) = kept.find(|(volume, latest)| {
            world.counted(world.copies_with(volume, **latest).next().is_none())
        })?;
        Some(format!("no copy of {volume} has {latest:?}"))
    }
}

/// Checks that volume data is only deleted if another copy has it or an operator requested the
/// deletion. This also applies to copies left over from a restore or removal. Holds the number of
/// deletions checked so far.
struct LastCopyIsKept(usize);

impl Checker for LastCopyIsKept {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        let history = &world.volumes;
        let unchecked = &history.erased[std::mem::replace(&mut self.0, history.erased.len())..];
        unchecked.iter().find_map(|(copy, data)| {
            let Data::Written(write) = *data else { return None };
            let dirs = world.machines.iter().flat_map(|machine| machine.volumes.dirs.values());
            let kept = dirs.filter(|stored| stored.is_complete).map(|stored| stored.data);
            let released =
                history.erased.iter().filter(|(erased, _)| history.released.contains(erased));
            // The target disk may be replaced after it receives its copy but before the source gets
            // the delete order.
            let mut others =
                kept.chain(released.map(|(_, contents)| *contents)).chain(history.wiped.clone());
            world.counted(!others.any(|contents| history.contains(contents, write))).then(|| {
                format!(
                    "the deleted copy {} of {} was the last one with {data:?}",
                    copy.epoch, copy.volume
                )
            })
        })
    }
}

/// Returns whether all nodes have been repaired after fault injection. The volume liveness checks
/// wait for this, because a volume cannot recover while its node is down.
pub(super) fn is_fully_healed(world: &World, recovery: &Recovery) -> bool {
    recovery.healed == world.remaining_nodes()
}

/// Returns whether a disk replacement has left no copy that is known to have every write.
fn needs_operator(world: &World, recovery: &Recovery, id: &VolumeId) -> bool {
    let is_usable = |at: Location| {
        let store = &world.machines[index_of(at.node)].volumes;
        let copy = VolumeCopy { volume: id.clone(), epoch: at.epoch };
        let disk = store.replicas.get(&copy).map(|replica| replica.drbd.device().disk);
        store.dirs.contains_key(&copy) && disk.is_none_or(|disk| disk == Disk::Whole)
    };
    let has_usable_copy = || {
        let volume = world.view(recovery.healed[0])?.volumes.remove(id)?;
        Some(volume.current().into_iter().chain(volume.in_sync_replica()).any(is_usable))
    };
    world.volumes.damaged.contains(id) && has_usable_copy() != Some(true)
}

/// Like [`needs_operator`], for any of the volumes that fail over together with `id`.
fn group_needs_operator(world: &World, recovery: &Recovery, id: &VolumeId) -> bool {
    let volumes = world.view(recovery.healed[0]).map_or_default(|view| view.volumes);
    let group = |id: &VolumeId| {
        let name = volumes.get(id)?.decided.as_ref()?.replica.as_ref()?.group.clone()?;
        Some((id.project.clone(), name))
    };
    let others = volumes.keys().filter(|other| group(id).is_some() && group(other) == group(id));
    others.chain([id]).any(|member| needs_operator(world, recovery, member))
}

/// Time to delete the copy that a resync has made obsolete, including the interval between checks.
const DELETION_TIMEOUT: SimTime = secs(2);

/// `resyncing_at` records when each volume was last seen without an in-sync replica.
fn check_operations_complete(
    world: &World,
    recovery: &Recovery,
    resyncing_at: &mut SortedMap<VolumeId, SimTime>,
) -> Option<String> {
    if world.volumes.latest.is_empty() || !is_fully_healed(world, recovery) {
        return None;
    }

    let view = world.view(recovery.healed[0])?;
    view.volumes.iter().find_map(|(id, volume)| {
        let decided = volume.decided.as_ref()?;
        let has_left = |node| world.machines[index_of(node)].has_left;
        let is_lost = needs_operator(world, recovery, id);
        // Until a replica is in sync, it is incomplete and the previous copy is kept.
        if volume.replica().is_some() && volume.in_sync_replica().is_none() {
            resyncing_at.insert(id.clone(), world.now);
        }
        let is_due = resyncing_at.get(id).is_none_or(|at| world.now.since(*at) >= DELETION_TIMEOUT);
        let leftover = volume.copies.iter().find(|(at, state)| {
            let is_unneeded =
                !state.is_complete() || decided.obsolete.contains(&at.epoch) && !is_lost;
            is_due && is_unneeded && !has_left(at.node)
        });

        world.count_check();
        match &decided.operation {
            Some(operation) => Some(format!("{id} has an unfinished operation: {operation:?}")),
            None => leftover
                .map(|(at, state)| format!("{id} has a leftover copy {}: {state:?}", at.epoch)),
        }
    })
}

/// Checks that each spec with volumes is running, unless it is scaled to zero or another spec is
/// using its volumes.
fn check_volumes_in_use(world: &World, recovery: &Recovery) -> Option<String> {
    world.history.specs.iter().find_map(|(id, spec)| {
        let descriptor = &spec.descriptor;
        let id_of = |name| VolumeId { project: descriptor.project.name.clone(), name };
        let volumes: Vec<_> =
            descriptor.volumes.local.iter().map(|volume| id_of(volume.name.clone())).collect();
        let is_drained = |node| world.history.may_be_drained(node, world.now, SimTime::ZERO);
        let is_exempt = volumes.is_empty()
            || !is_fully_healed(world, recovery)
            || volumes.iter().any(|volume| group_needs_operator(world, recovery, volume))
            || world.target_scales(*id, SimTime::ZERO).contains(0)
            || may_be_delayed(world, *id, spec)
            || world.all_nodes().into_iter().all(is_drained);

        let uses = |instance: &Instance| {
            instance.volumes.iter().any(|copy| volumes.contains(&copy.volume))
        };
        // Restoring unreplicated volumes individually can leave them on different nodes until an
        // operator moves one.
        let is_unplaceable = || {
            let view = world.view(recovery.healed[0]);
            let find = |id| view.as_ref()?.volumes.get(id);
            let node = |id| Some(find(id)?.current()?.node);
            volumes.iter().any(|id| node(id) != node(&volumes[0]))
                && volumes.iter().any(|id| find(id).is_none_or(|volume| volume.replica().is_none()))
        };
        // Allow time for the next instance to acquire the volume after one exits.
        let is_recent = |instance: &Instance| {
            instance.exited_at.is_some_and(|at| world.now.since(at) < secs(3))
        };
        // An instance holds the volume from its placement on, even while it waits for the start
        // gate, unless its spec keeps failing.
        let awaits_gate = |instance: &Instance| {
            let holds_gate = |other: &Instance| {
                other.is_starting() && other.descriptor.project == instance.descriptor.project
            };
            let keeps_failing = world.failed_at(instance.spec).is_some()
                && world
                    .history
                    .specs
                    .get(&instance.spec)
                    .is_some_and(|own| !matches!(own.behavior.start, Start::Ready(_)));
            instance.phase == Phase::Prepared
                && !keeps_failing
                && world.running().any(|(_, other)| holds_gate(other))
        };

        let mut all = world.machines.iter().flat_map(|machine| machine.instances.values());
        (!is_exempt
            && !is_unplaceable()
            && world.counted(!all.any(|instance| {
                uses(instance)
                    && (instance.is_running() || is_recent(instance) || awaits_gate(instance))
            })))
        .then(|| format!("{} is not running", descriptor.name))
    })
}
