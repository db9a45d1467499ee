//! Whether an instance may start on its volumes: only on the present copy of each, and not beside
//! another writer. The node checks both again (`conduct-node`, `local_volumes`).

use std::collections::BTreeMap;
use std::sync::Arc;

use conduct_model::{BundleId, NodeKey, SystemName, VolumeEpoch, VolumeId, VolumeName, VolumeUse};

use crate::assignment::{Assignment, Desired, DesiredState, Location, Requirements, Volume};
use crate::cluster_view::{ClusterView, VolumeProblem, VolumeWait};

/// The node that has the volumes of a bundle. `None` if the bundle has no volumes, or if none of them
/// was created yet.
pub(crate) fn node_of(assignment: &Assignment, requirements: &Requirements) -> Option<NodeKey> {
    let volumes = requirements.volumes.iter().filter_map(|it| assignment.volumes.get(&it.name));
    volumes.filter_map(Volume::future).map(|it| it.node).next()
}

/// The present copies of the volumes of a bundle.
pub fn epochs(
    assignment: &Assignment,
    requirements: &Requirements,
) -> BTreeMap<VolumeName, VolumeEpoch> {
    let present =
        |it: &VolumeUse| Some((it.name.clone(), assignment.volumes.get(&it.name)?.present?.epoch));
    requirements.volumes.iter().filter_map(present).collect()
}

/// Why the volumes of a bundle cannot be used now, if so. A problem that lasts comes before others.
pub(crate) fn check(
    cluster: &ClusterView,
    assignment: &Assignment,
    requirements: &Requirements,
) -> Option<VolumeWait> {
    let system = &requirements.system.name;
    let mut first: Option<(&VolumeName, NodeKey)> = None;
    let waits = requirements.volumes.iter().filter_map(|VolumeUse { name, .. }| {
        let volume = assignment.volumes.get(name);
        let problem = problem(cluster, (system, name), volume).or_else(|| {
            let node = volume?.present?.node;
            let (other, its_node) = *first.get_or_insert((name, node));
            (node != its_node).then(|| VolumeProblem::Apart { other: other.clone() })
        })?;
        Some(VolumeWait {
            volume: VolumeId { system: system.clone(), name: name.clone() },
            problem,
        })
    });
    waits.min_by_key(|wait| !wait.problem.lasts())
}

/// A copy that may be newer than the present one. The voters have lost the decision that made it, or it is
/// from an earlier cluster.
pub(crate) fn unknown_copy(
    cluster: &ClusterView,
    (system, name): (&SystemName, &VolumeName),
    volume: Option<&Volume>,
) -> Option<Location> {
    let last_number = volume.map_or(0, |it| it.last_number);
    let copies = cluster.believed_copies((system, name), volume.and_then(|it| it.present));
    let complete = copies.filter(|(_, state)| state.is_complete());
    complete.map(|(copy, _)| copy).find(|copy| copy.epoch.number > last_number)
}

fn problem(
    cluster: &ClusterView,
    (system, name): (&SystemName, &VolumeName),
    volume: Option<&Volume>,
) -> Option<VolumeProblem> {
    if let Some(copy) = unknown_copy(cluster, (system, name), volume) {
        return Some(VolumeProblem::UnknownCopy(copy));
    }
    let Some(volume) = volume else {
        return Some(VolumeProblem::NotCreated);
    };
    let unusable = match volume.present {
        None if volume.awaits_restore => Some(VolumeProblem::NotRestored),
        None => Some(VolumeProblem::NotCreated),
        Some(Location { node, .. }) if cluster.is_gone(&node) => {
            Some(VolumeProblem::NodeDown(node))
        }
        Some(present) if cluster.lacks(present, system, name) => {
            Some(VolumeProblem::Missing(present.node))
        }
        // The source of a move can report its end before the target does.
        Some(present) => cluster
            .copy(present, system, name)
            .filter(|state| !state.is_complete())
            .map(|_| VolumeProblem::Changing(present.node)),
    };
    match &volume.operation {
        Some(operation) if operation.is_final || unusable.is_some() => {
            Some(VolumeProblem::Changing(operation.target.node))
        }
        _ => unusable,
    }
}

/// Why one more instance may not write beside `others`, if so. Each comes with whether it is ending.
pub(crate) fn other_writer(
    desired: &DesiredState,
    requirements: &Requirements,
    others: impl Iterator<Item = (BundleId, bool)>,
) -> Option<VolumeWait> {
    let first = requirements.volumes.first()?;
    let conflicts = others.filter_map(|(bundle, is_ending)| match desired.get(&bundle) {
        Some(Desired { requirements: other, .. }) if !is_ending => {
            let problem = VolumeProblem::InUse { by: Arc::clone(&other.name) };
            Some((requirements.conflict(other)?, problem))
        }
        Some(other) => Some((requirements.conflict(&other.requirements)?, VolumeProblem::Stopping)),
        // Nobody knows the volumes of a bundle that is not loaded any more.
        None => Some((&first.name, VolumeProblem::Stopping)),
    });
    let (name, problem) = conflicts.min_by_key(|(_, problem)| !problem.lasts())?;
    let volume = VolumeId { system: requirements.system.name.clone(), name: name.clone() };
    Some(VolumeWait { volume, problem })
}

/// The bundles that should run with a volume. If there are none, those that are loaded.
pub(crate) fn users<'a>(
    desired: &'a DesiredState,
    name: &VolumeName,
) -> Vec<(BundleId, &'a Desired)> {
    let loaded = desired.iter().filter(|(_, it)| it.requirements.volume(name).is_some());
    let loaded = loaded.map(|(bundle, it)| (*bundle, it));
    let (running, stopped): (Vec<_>, Vec<_>) = loaded.partition(|(_, it)| it.scale > 0);
    if running.is_empty() { stopped } else { running }
}

/// The largest size that a bundle gives a volume.
pub(crate) fn declared_size(desired: &DesiredState, name: &VolumeName) -> Option<u64> {
    let users = users(desired, name).into_iter();
    users.filter_map(|(_, it)| it.requirements.volume(name)?.size_bytes).max()
}

/// The volumes of a bundle that have to be created, with their sizes.
pub(crate) fn uncreated(
    desired: &DesiredState,
    assignment: &Assignment,
    requirements: &Requirements,
) -> BTreeMap<VolumeName, Option<u64>> {
    let names = requirements.volumes.iter().map(|it| &it.name);
    let new = names.filter(|name| assignment.volumes.get(*name).and_then(Volume::future).is_none());
    new.map(|name| (name.clone(), declared_size(desired, name))).collect()
}
