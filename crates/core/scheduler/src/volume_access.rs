//! Whether an instance may start on its volumes: only on the present copy of each, and not beside
//! another writer. The node checks both again (`conduct-node`, `local_volumes`).

use std::sync::Arc;

use conduct_model::runtime::{ComponentKind, Disk, MirrorOrder, MirrorState, Peer, Standing};
use conduct_model::{
    BundleId, NodeKey, SortedMap, SortedSet, SystemName, VolumeEpoch, VolumeId, VolumeName,
    VolumeUse,
};

use crate::assignment::{
    Assignment, Desired, DesiredState, Location, Mirror, Requirements, Volume,
};
use crate::cluster_view::{ClusterView, CopyState, Rejection, VolumeProblem, VolumeWait};

/// A reason against a mirror names at most so many nodes.
const REJECTIONS_MAX: usize = 3;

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
) -> SortedMap<VolumeName, VolumeEpoch> {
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
    let waits = requirements.volumes.iter().filter_map(|used| {
        let (name, volume) = (&used.name, assignment.volumes.get(&used.name));
        let problem = problem(cluster, (system, used), volume).or_else(|| {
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

/// Whether a volume is about to get or lose its mirror. It is mirrored while a bundle that should run says so.
pub(crate) fn changes_copies(
    cluster: &ClusterView,
    (desired, assignment): (&DesiredState, &Assignment),
    name: &VolumeName,
) -> bool {
    let running = users(desired, name).into_iter().filter(|(_, it)| it.scale > 0);
    let declared = running.filter_map(|(_, it)| {
        Some((it.requirements.volume(name)?.is_mirrored, &it.requirements.system.name))
    });
    let (
        Some((is_wanted, system)),
        Some(volume @ &Volume { present: Some(present), operation: None, .. }),
    ) = (declared.max(), assignment.volumes.get(name))
    else {
        return false;
    };
    match (is_wanted, &volume.mirror) {
        (true, None) => {
            volume.size_bytes.is_some()
                && matches!(cluster.copy(present, system, name), Some(CopyState::Complete { .. }))
                && cluster.offers(&present.node, ComponentKind::Mirror)
        }
        (false, Some(_)) => cluster.has_complete(present, system, name),
        _ => false,
    }
}

/// No instance starts on a volume while the others stop for [`changes_copies`].
pub(crate) fn new_copies(
    cluster: &ClusterView,
    system: (&DesiredState, &Assignment),
    requirements: &Requirements,
) -> Option<VolumeWait> {
    let mut names = requirements.volumes.iter().map(|it| &it.name);
    let name = names.find(|name| changes_copies(cluster, system, name))?;
    let problem = VolumeProblem::Changing(system.1.volumes[name].present?.node);
    let volume = VolumeId { system: requirements.system.name.clone(), name: name.clone() };
    Some(VolumeWait { volume, problem })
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
    (system, used): (&SystemName, &VolumeUse),
    volume: Option<&Volume>,
) -> Option<VolumeProblem> {
    let name = &used.name;
    if let Some(copy) = unknown_copy(cluster, (system, name), volume) {
        return Some(VolumeProblem::UnknownCopy(copy));
    }
    let Some(volume) = volume else {
        return Some(VolumeProblem::NotCreated);
    };
    let unusable = match volume.present {
        None if volume.awaits_restore => Some(VolumeProblem::NotRestored),
        None => Some(VolumeProblem::NotCreated),
        Some(_) if volume.mirror.is_some() => {
            Pair::of(cluster, (system, name), volume).and_then(|it| it.problem())
        }
        Some(Location { node, .. }) if cluster.is_gone(&node) => {
            Some(VolumeProblem::NodeDown(node))
        }
        Some(present) if cluster.lacks(present, system, name) => {
            Some(VolumeProblem::Missing(present.node))
        }
        // Without DRBD the node is rejected for that.
        Some(Location { node, .. })
            if used.is_mirrored && cluster.offers(&node, ComponentKind::Mirror) =>
        {
            Some(VolumeProblem::Changing(node))
        }
        // The source of a move can report its end before the target does.
        Some(present) => cluster
            .copy(present, system, name)
            .filter(|state| !matches!(state, CopyState::Complete { .. }))
            .map(|_| VolumeProblem::Changing(present.node)),
    };
    match &volume.operation {
        Some(operation) if operation.is_final || unusable.is_some() => {
            Some(VolumeProblem::Changing(operation.target.node))
        }
        _ => unusable,
    }
}

/// The two copies of a mirrored volume, as their nodes report them.
pub(crate) struct Pair<'a> {
    cluster: &'a ClusterView,
    pub(crate) volume: &'a Volume,
    pub(crate) mirror: &'a Mirror,
    pub(crate) present: Location,
    /// Of the primary and the mirror: the last report, and whether the node has said that it lacks the copy.
    states: [(Option<&'a CopyState>, bool); 2],
}

impl<'a> Pair<'a> {
    pub(crate) fn of(
        cluster: &'a ClusterView,
        (system, name): (&SystemName, &VolumeName),
        volume: &'a Volume,
    ) -> Option<Pair<'a>> {
        let (mirror, present) = (volume.mirror.as_ref()?, volume.present?);
        let state = |at| (cluster.copy(at, system, name), cluster.lacks(at, system, name));
        let states = [Some(present), mirror.copy].map(|it| it.map(state).unwrap_or_default());
        Some(Pair { cluster, volume, mirror, present, states })
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.mirror.next_size_bytes.or(self.volume.size_bytes).unwrap_or(0)
    }

    fn order(&self, is_present: bool) -> MirrorOrder {
        let is_primary = is_present && !self.mirror.is_unmounting();
        let Mirror { standing, link, seed, .. } = *self.mirror;
        MirrorOrder { is_primary, standing, link, size_bytes: self.size_bytes(), seed }
    }

    pub(crate) fn orders(&self) -> Vec<(Location, MirrorOrder)> {
        let second = self.mirror.copy.map(|at| (at, self.order(false)));
        [(self.present, self.order(true))].into_iter().chain(second).collect()
    }

    /// A report counts only if its node answers, and has made it under the present decision.
    fn obeyed(&self, at: Location, is_present: bool) -> Option<&'a MirrorState> {
        let state = self.states[usize::from(!is_present)].0?.mirrored()?;
        (self.cluster.is_reachable(&at.node) && state.order == Some(self.order(is_present)))
            .then_some(state)
    }

    pub(crate) fn primary(&self) -> Option<&'a MirrorState> {
        self.obeyed(self.present, true)
    }

    pub(crate) fn second(&self) -> Option<&'a MirrorState> {
        self.obeyed(self.mirror.copy?, false)
    }

    pub(crate) fn is_primary_whole(&self) -> bool {
        self.cluster.is_reachable(&self.present.node)
            && self.states[0].0.is_some_and(CopyState::is_whole)
    }

    pub(crate) fn is_second_whole(&self) -> bool {
        self.second().is_some_and(|it| it.device.disk == Disk::Whole && !it.device.is_primary)
    }

    /// Whether the node of the primary has reported that the copy is gone or damaged.
    pub(crate) fn is_primary_lost(&self) -> bool {
        let is_damaged = |state: &MirrorState| {
            !self.order(true).trusts(state.device.disk)
                && !matches!(state.device.peer, Peer::Copying { .. })
        };
        self.states[0].1 || self.primary().is_some_and(is_damaged)
    }

    pub(crate) fn can_take_over(&self) -> bool {
        self.mirror.standing == Standing::Current
            && self.volume.operation.is_none()
            && self.is_second_whole()
            && self
                .second()
                .is_some_and(|state| state.problem.is_none() && !state.device.is_stalled)
    }

    /// `Some` if the mirror is gone or damaged, with the reason if its node is to blame.
    pub(crate) fn second_failure(&self) -> Option<Option<Arc<str>>> {
        match (self.states[1], self.mirror.standing) {
            (_, Standing::Joining | Standing::Current) => None,
            ((Some(CopyState::Failed(why)), _), _) => Some(Some(Arc::clone(why))),
            ((Some(CopyState::Mirrored(it)), _), _) if it.device.disk == Disk::Failed => {
                Some(Some("its disk has failed".into()))
            }
            ((_, true), Standing::Outdated) => Some(None),
            _ => None,
        }
    }

    /// Under any order: a node whose disk hangs cannot confirm a new one.
    pub(crate) fn is_primary_stalled(&self) -> bool {
        self.states[0].0.and_then(CopyState::mirrored).is_some_and(|state| state.device.is_stalled)
    }

    /// By the last report, even if it is old or its node is down.
    pub(crate) fn is_second_newer(&self) -> bool {
        self.states[1]
            .0
            .and_then(CopyState::mirrored)
            .is_some_and(|state| state.device.has_newer_data)
    }

    /// What a volume waits for while its primary is down, damaged or unverified.
    fn problem_without_primary(&self) -> VolumeProblem {
        let node = self.present.node;
        let is_gone = self.cluster.is_gone(&node);
        let is_unverified = !is_gone && self.states[0].0.is_some_and(CopyState::is_unverified);
        let is_current = self.mirror.standing == Standing::Current;
        let replica = self.mirror.copy.filter(|copy| !self.cluster.is_gone(&copy.node));

        match (replica.zip(self.states[1].0), self.mirror.copy) {
            (Some((copy, state)), _) if is_current && state.is_whole() => {
                match self.second().and_then(|state| state.problem.clone()) {
                    Some(why) => VolumeProblem::Unusable(copy.node, why),
                    None => VolumeProblem::FailingOver(copy.node),
                }
            }
            (_, Some(copy)) if self.is_second_newer() => VolumeProblem::NewerReplica(copy),
            (Some((_, state)), _) if is_unverified && !state.has_disk_fault() => {
                VolumeProblem::Changing(node)
            }
            (_, Some(other)) if is_unverified => {
                VolumeProblem::Unverified { copy: self.present, other: other.node }
            }
            (Some((copy, state)), _) if is_current && state.is_unverified() => {
                VolumeProblem::Unverified { copy, other: node }
            }
            (Some((mirror, state)), _) if state.is_complete() => {
                VolumeProblem::Outdated { primary: node, mirror }
            }
            _ if is_gone => VolumeProblem::NodeDown(node),
            _ if self.states[0].1 => VolumeProblem::Missing(node),
            _ => VolumeProblem::Unusable(node, "its disk has failed".into()),
        }
    }

    fn problem(&self) -> Option<VolumeProblem> {
        let node = self.present.node;
        if self.cluster.is_gone(&node) || self.is_primary_lost() || self.is_second_newer() {
            return Some(self.problem_without_primary());
        }
        let primary = self.primary();
        match (self.mirror.switch, primary, self.mirror.copy) {
            (Some(switch), ..) if switch.is_final => Some(VolumeProblem::Changing(switch.to)),
            (_, Some(state @ MirrorState { problem: Some(why), .. }), _) if !state.is_serving() => {
                Some(VolumeProblem::Unusable(node, Arc::clone(why)))
            }
            (.., Some(copy))
                if !primary.is_some_and(MirrorState::is_serving)
                    && self.volume.has_had_mirror
                    && self.cluster.is_gone(&copy.node) =>
            {
                Some(VolumeProblem::FailingOver(node))
            }
            _ if !primary.is_some_and(MirrorState::is_serving) => {
                Some(VolumeProblem::Changing(node))
            }
            _ if self.mirror.seed.is_none() || self.volume.has_had_mirror => None,
            (.., None) => Some(VolumeProblem::NoMirror(self.rejections())),
            // A large volume has had one copy so far, and must not stand still for minutes.
            _ if primary.is_some_and(|it| it.device.is_far_ahead) => None,
            (.., Some(copy)) if self.cluster.is_gone(&copy.node) => {
                Some(VolumeProblem::NoMirror(self.rejections()))
            }
            (.., Some(copy)) => Some(VolumeProblem::Mirroring(copy.node)),
        }
    }

    /// What is known against other nodes without the memory of the owner.
    fn rejections(&self) -> Vec<(NodeKey, Rejection)> {
        let failed = self.mirror.failure.clone();
        let failed = failed.map(|(node, why)| (node, Rejection::VolumeFailed { why }));
        let needed = [ComponentKind::Mirror].into_iter().collect();
        let others =
            self.cluster.nodes().filter_map(|node| match node.offer.kinds.lacking(needed) {
                _ if self.cluster.is_gone(&node.key) => Some((node.key, Rejection::Down)),
                lacking if !lacking.is_empty() => Some((node.key, Rejection::Kinds { lacking })),
                _ if node.offer.is_agent != self.cluster.is_agent(&self.present.node) => {
                    Some((node.key, Rejection::NoPartner))
                }
                _ => node.closed().map(|why| (node.key, Rejection::Closed(why))),
            });
        failed.into_iter().chain(others).take(REJECTIONS_MAX).collect()
    }
}

/// The volume and all that must be on the same node, because bundles use them together.
pub(crate) fn group(desired: &DesiredState, name: &VolumeName) -> SortedSet<VolumeName> {
    let (mut group, mut open) = (SortedSet::new(), vec![name]);
    while let Some(name) = open.pop() {
        if group.insert(name.clone()) {
            let volumes = users(desired, name).into_iter().map(|(_, it)| &it.requirements.volumes);
            open.extend(volumes.flatten().map(|it| &it.name));
        }
    }
    group
}

/// Why one more instance may not write beside `others`, if so. Each comes with whether it is ending.
pub(crate) fn other_writer(
    desired: &DesiredState,
    requirements: &Requirements,
    others: impl Iterator<Item = (BundleId, bool)>,
) -> Option<VolumeWait> {
    let first = requirements.volumes.first().or(requirements.remote_volumes.first())?;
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
) -> SortedMap<VolumeName, Option<u64>> {
    let names = requirements.volumes.iter().map(|it| &it.name);
    let new = names.filter(|name| assignment.volumes.get(*name).and_then(Volume::future).is_none());
    new.map(|name| (name.clone(), declared_size(desired, name))).collect()
}
