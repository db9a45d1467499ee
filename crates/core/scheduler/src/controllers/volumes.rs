//! How the owner of a system creates, moves, restores and removes its volumes.
//!
//! The assignment of a system names the *present* copy of each volume, and instances start on no
//! other. Every [`Operation`] works in the same way: a node makes a new copy while the instances run,
//! the owner stops them, and one decision makes the new copy the present one. Before that decision the
//! operation can fail or be cancelled without any loss.
//!
//! A copy is deleted only if the assignment lists it as obsolete: a move has carried its data to the
//! present copy, it was never used, or an operator has asked for exactly that. Any other copy may hold
//! the only data, so it stays until an operator decides.

use std::sync::Arc;

use conduct_model::runtime::{Standing, VolumeOrder};
use conduct_model::{
    BundleId, InstanceId, NodeKey, Restart, SortedMap, SortedSet, Span, SystemName, Time,
    VolumeCopy, VolumeEpoch, VolumeId, VolumeName, VolumeUse,
};

use super::interface::{Controller, Effect};
use crate::assignment::{
    Assigned, Assignment, DesiredState, Dice, Location, Mirror, Operation, OperationKind, Phase,
    SlotId, StopReason, Switch, Version, Volume, VolumeDecision, VolumeFailure,
};
use crate::cluster_view::{ClusterView, CopyState, Rejection};
use crate::explain::{Decision, DecisionEvent};
use crate::placement::place_volumes;
use crate::quotas::Excess;
use crate::requests::{Requests, VolumeAction, VolumeRequests};
use crate::slots::{REPEAT_SPAN, Slots};
use crate::volume_access::{declared_size, group, uncreated, unknown_copy, users};

/// How long a node that could not create a volume is not asked again.
const VOLUME_FAILURE_SPAN: Span = Span::secs(20);

/// What an owner remembers of its volumes beyond the assignment.
#[derive(Clone, Debug)]
pub(crate) struct VolumeOwner {
    system: SystemName,
    pub(crate) requests: VolumeRequests,
    /// The source of nonces and revisions.
    dice: Dice,
    /// Sizes to which this owner has tried to grow volumes, and whether they were mirrored then.
    tried_sizes: SortedSet<(VolumeName, u64, bool)>,
    /// The present copy of each volume when it was last reported, and whether it was full.
    observed: SortedMap<VolumeName, (Location, bool)>,
    orders: Repeater,
}

/// Sends orders for volumes once a quorum has all decisions about them, and again until they are obeyed.
#[derive(Clone, Debug, Default)]
pub(super) struct Repeater {
    sent: Option<(Vec<(NodeKey, VolumeOrder)>, Time)>,
}

impl Repeater {
    pub(super) fn send(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        confirmed: Version,
        orders: impl FnOnce() -> Vec<(NodeKey, VolumeOrder)>,
    ) -> Vec<Effect> {
        if slots.volumes_decided > confirmed.sequence {
            return Vec::new();
        }
        let mut orders = orders();
        orders.retain(|(node, _)| cluster.is_reachable(node));
        let is_recent =
            |(sent, at): &(_, Time)| *sent == orders && slots.now.since(*at) < REPEAT_SPAN;
        if self.sent.as_ref().is_some_and(is_recent) {
            return Vec::new();
        }
        self.sent = (!orders.is_empty()).then(|| (orders.clone(), slots.now));
        orders.into_iter().map(|(node, order)| Effect::Volume(node, confirmed, order)).collect()
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.sent.as_ref().map(|(_, at)| *at + REPEAT_SPAN)
    }
}

/// What follows from a step.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeChanges {
    pub(crate) events: Vec<(VolumeName, VolumeDecision)>,
    pub(crate) stops: SortedSet<SlotId>,
    /// Nodes that could not create a volume, with the bundles that need it.
    pub(crate) rejections: Vec<(BundleId, NodeKey, Rejection)>,
}

/// One step of the owner for its volumes. The caller finds changes by comparing the assignment.
pub(crate) struct VolumeStep<'a> {
    pub(crate) owner: &'a mut VolumeOwner,
    pub(crate) cluster: &'a mut ClusterView,
    pub(crate) desired: &'a DesiredState,
    pub(crate) assignment: &'a mut Assignment,
    over_quota: &'a SortedMap<VolumeName, Excess>,
    pub(crate) changes: VolumeChanges,
}

impl VolumeStep<'_> {
    /// `creations` are the bundles whose volumes the plan creates, with their nodes.
    pub(crate) fn run(&mut self, creations: &[(BundleId, NodeKey)]) {
        for (bundle, node) in creations {
            self.create_for(*bundle, *node);
        }
        self.handle_requests();
        self.grow();
        let operations = self.assignment.volumes.values().filter_map(|it| it.operation.as_ref());
        for target in operations.map(|it| it.target).collect::<SortedSet<_>>() {
            self.advance(target);
        }
        let (cluster, system) = (&*self.cluster, &self.owner.system);
        self.assignment.volumes.retain(|name, volume| {
            !volume.is_removed() || cluster.copies(system, name).next().is_some()
        });
    }

    /// Creates the volumes that a bundle lacks, and keeps room for its instance meanwhile.
    fn create_for(&mut self, bundle: BundleId, node: NodeKey) {
        let requirements = &self.desired[&bundle].requirements;
        let sizes = uncreated(self.desired, self.assignment, requirements);
        if !sizes.iter().all(|(name, size)| self.assignment.has_share_for(name, *size)) {
            return;
        }
        let target = self.begin(&OperationKind::Create, node, sizes);
        self.cluster.reserve(node, (reservation(target), bundle), requirements.resources);
    }

    fn handle_requests(&mut self) {
        let revision = |name| self.assignment.volumes.get(name).map(|it| it.revision);
        let new = self.owner.requests.iter().filter(|(name, it)| it.1.based_on == revision(*name));
        for (name, (id, request)) in new.map(|(a, b)| (a.clone(), b.clone())).collect::<Vec<_>>() {
            let is_known = self.assignment.volumes.contains_key(&name);
            if !is_known && self.assignment.volumes.len() >= Assignment::VOLUMES_MAX {
                continue;
            }
            let size = requested_size(self.desired, self.assignment, &name, &request.action);
            let excess = match self.over_quota.get(&name) {
                _ if size.is_none() || self.assignment.has_share_for(&name, size) => None,
                Some(excess) => Some(VolumeFailure::Quota(excess.clone())),
                // The owner is claiming the share.
                None => continue,
            };
            let revision = self.owner.dice.draw();
            let volume = self.volume(&name);
            (volume.revision, volume.request, volume.failure) = (revision, Some(id), None);
            if let Some(failure) =
                excess.or_else(|| self.handle_request(&name, request.action).err())
            {
                self.fail(&name, failure);
            }
        }
    }

    fn handle_request(
        &mut self,
        name: &VolumeName,
        action: VolumeAction,
    ) -> Result<(), VolumeFailure> {
        let volume = self.volume(name).clone();
        match (action, &volume.operation) {
            (VolumeAction::Cancel, Some(it)) => self.abort(it.target, &VolumeFailure::Cancelled),
            (VolumeAction::Cancel, None) => self.cancel_switch(name),
            (_, Some(_)) => return Err(VolumeFailure::Busy(name.clone())),
            (VolumeAction::Create { .. }, _) if volume.present.is_some() => {
                return Err(VolumeFailure::Exists);
            }
            (VolumeAction::Create { node, size_bytes }, _) => {
                self.begin_beside(&OperationKind::Create, name, node, size_bytes)?;
                self.volume(name).awaits_restore = false;
            }
            (VolumeAction::Restore { snapshot, node, size_bytes }, _) => {
                self.volume(name).awaits_restore = volume.present.is_none();
                let kind = OperationKind::Restore { snapshot };
                self.begin_beside(&kind, name, node, size_bytes.or(volume.size_bytes))?;
            }
            (VolumeAction::AwaitRestore, _) => {
                self.volume(name).awaits_restore = volume.present.is_none();
            }
            (VolumeAction::Move { node, size_bytes }, _) if volume.mirror.is_some() => {
                self.change_mirrored(name, node, size_bytes)?;
            }
            (VolumeAction::Move { node, size_bytes }, _) => {
                self.begin_move(name, node, size_bytes)?;
            }
            (VolumeAction::UseCopy(epoch), _) => {
                let unverified = volume.present.filter(|copy| {
                    let state = self.cluster.copy(*copy, &self.owner.system, name);
                    copy.epoch == epoch && state.is_some_and(CopyState::is_unverified)
                });
                let target = unverified.map_or_else(|| self.other_copy(name, epoch), Ok)?;
                let size_bytes = volume.size_bytes.or(declared_size(self.desired, name));
                self.volume(name).obsolete.retain(|it| *it != epoch);
                self.begin_with(
                    &OperationKind::UseCopy,
                    target,
                    [(name.clone(), size_bytes)].into(),
                );
            }
            (VolumeAction::DeleteCopy(epoch), _) => {
                let mirror = self.volume(name).mirror.as_mut();
                match mirror.filter(|it| it.copy.is_some_and(|it| it.epoch == epoch)) {
                    Some(mirror) => _ = mirror.take_copy(),
                    None => _ = self.other_copy(name, epoch)?,
                }
                self.make_obsolete(name, epoch);
                self.publish(name, VolumeDecision::CopyDeleted(epoch));
            }
            (VolumeAction::Remove, _) => {
                let is_there = |it: &_| self.cluster.has_complete(*it, &self.owner.system, name);
                let deleted = volume.present.filter(is_there);
                self.remove(name, deleted)?;
            }
            (VolumeAction::Abandon, _) => self.remove(name, None)?,
        }
        Ok(())
    }

    /// `mirrors.rs` carries it out. Without a node and a size, the copies change places.
    fn change_mirrored(
        &mut self,
        name: &VolumeName,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    ) -> Result<(), VolumeFailure> {
        let Volume { present: Some(present), size_bytes: size, mirror: Some(mirror), .. } =
            self.assignment.volumes[name].clone()
        else {
            return Err(VolumeFailure::NotCreated);
        };
        if mirror.switch.is_some() || mirror.next_size_bytes.is_some() {
            return Err(VolumeFailure::Busy(name.clone()));
        } else if size_bytes.is_some() && size_bytes < size {
            return Err(VolumeFailure::Shrinks);
        } else if self.cluster.is_gone(&present.node) {
            return Err(VolumeFailure::NodeDown(present.node));
        }
        let to = node.or(size_bytes.map(|_| present.node)).or(mirror.copy.map(|it| it.node));
        let to = to.ok_or(VolumeFailure::NoNode(Vec::new()))?;
        self.volume(name).mirror = Some(Mirror {
            switch: (to != present.node).then_some(Switch {
                to,
                is_final: false,
                is_unmounting: false,
            }),
            next_size_bytes: size_bytes.filter(|_| size_bytes > size),
            ..mirror
        });
        Ok(())
    }

    fn cancel_switch(&mut self, name: &VolumeName) {
        for member in group(self.desired, name) {
            let mirror = self.assignment.volumes.get_mut(&member).and_then(|it| it.mirror.as_mut());
            if mirror.and_then(|it| it.switch.take()).is_some() {
                self.fail(&member, VolumeFailure::Cancelled);
            }
        }
    }

    /// The present copy is given up. Its mirror is kept like it, unless that would be the same data twice.
    fn give_up_mirror(&mut self, name: &VolumeName, next: Option<Location>) {
        let volume = self.volume(name);
        let (present, copy) = (volume.present, volume.mirror.take().and_then(|it| it.copy));
        let is_there = |it| self.cluster.has_complete(it, &self.owner.system, name);
        if let Some(copy) = copy.filter(|it| Some(*it) != next && present.is_some_and(is_there)) {
            self.make_obsolete(name, copy.epoch);
        }
    }

    /// A complete copy that is not the present one.
    fn other_copy(&self, name: &VolumeName, epoch: VolumeEpoch) -> Result<Location, VolumeFailure> {
        let present = self.assignment.volumes[name].present;
        let copies = self.cluster.copies(&self.owner.system, name);
        let found = copies
            .filter(|(it, state)| it.epoch == epoch && state.is_complete() && Some(*it) != present)
            // An agent can repeat the epoch of another node's copy.
            .min_by_key(|(it, _)| self.cluster.is_agent(&it.node));
        found.map(|(copy, _)| copy).ok_or(VolumeFailure::NoSuchCopy(epoch))
    }

    /// Begins a new copy, by default where the volume and its group are.
    fn begin_beside(
        &mut self,
        kind: &OperationKind,
        name: &VolumeName,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    ) -> Result<(), VolumeFailure> {
        let sizes = [(name.clone(), size_bytes.or(declared_size(self.desired, name)))].into();
        let group = group(self.desired, name);
        let known =
            [name].into_iter().chain(&group).filter_map(|it| self.assignment.volumes.get(it));
        let mut nodes = known.filter_map(Volume::future).map(|it| it.node);
        // The users may run there, and so take the room that a choice would look for.
        let beside =
            nodes.find(|it| self.cluster.is_reachable(it) && node.is_none_or(|n| n == *it));
        let choose = || {
            place_volumes(self.cluster, (self.desired, self.assignment), &sizes, (node, &[]), &[])
        };
        let node = beside.map_or_else(choose, Ok).map_err(VolumeFailure::no_node)?;
        self.begin(kind, node, sizes);
        Ok(())
    }

    fn begin_move(
        &mut self,
        name: &VolumeName,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    ) -> Result<(), VolumeFailure> {
        let own = self.assignment.volumes[name].present.ok_or(VolumeFailure::NotCreated)?.node;
        let (mut sizes, mut excluded) = (SortedMap::new(), Vec::new());
        for member in group(self.desired, name) {
            let Some(volume) = self.assignment.volumes.get(&member) else { continue };
            if volume.operation.is_some() || volume.mirror.is_some() {
                return Err(VolumeFailure::Busy(member));
            }
            // The new copy would get a higher number, and hide the other one.
            if unknown_copy(self.cluster, (&self.owner.system, &member), Some(volume)).is_some() {
                return Err(VolumeFailure::UnknownCopy(member));
            }
            let size = size_bytes.filter(|_| member == *name).or(volume.size_bytes);
            if volume.present.is_some_and(|it| Some(it.node) != node || size != volume.size_bytes) {
                sizes.insert(member, size);
            }
        }
        let target = match node {
            _ if sizes.is_empty() => return Ok(()),
            Some(node) if node == own => node,
            _ => {
                excluded.push((own, Rejection::HasVolume));
                place_volumes(
                    self.cluster,
                    (self.desired, self.assignment),
                    &sizes,
                    (node, &excluded),
                    &[],
                )
                .map_err(VolumeFailure::no_node)?
            }
        };
        self.begin(&OperationKind::Move, target, sizes);
        Ok(())
    }

    /// A volume grows when a running bundle declares a larger size: by a move on its own node, unless it is
    /// mirrored.
    fn grow(&mut self) {
        let running = self.desired.values().filter(|it| it.scale > 0);
        for VolumeUse { name, size_bytes, .. } in running.flat_map(|it| &it.requirements.volumes) {
            if let Some(volume) = self.assignment.volumes.get(name)
                && let (Some(present), Some(size)) = (volume.present, *size_bytes)
                && volume.operation.is_none()
                && volume.size_bytes < Some(size)
                && self.assignment.has_share_for(name, Some(size))
                && self.cluster.has_complete(present, &self.owner.system, name)
                && unknown_copy(self.cluster, (&self.owner.system, name), Some(volume)).is_none()
                && let Some(state) = self.cluster.copy(present, &self.owner.system, name)
                && state.mirrored().is_some() == volume.mirror.is_some()
                && self.owner.tried_sizes.insert((name.clone(), size, volume.mirror.is_some()))
            {
                let sizes = [(name.clone(), Some(size))].into();
                match &mut self.volume(name).mirror {
                    Some(it) => it.next_size_bytes = it.next_size_bytes.max(Some(size)),
                    None => _ = self.begin(&OperationKind::Move, present.node, sizes),
                }
            }
        }
    }

    fn remove(
        &mut self,
        name: &VolumeName,
        deleted: Option<Location>,
    ) -> Result<(), VolumeFailure> {
        let running = users(self.desired, name).into_iter().find(|(_, it)| it.scale > 0);
        if let Some((_, user)) = running {
            return Err(VolumeFailure::InUse(Arc::clone(&user.requirements.name)));
        }
        if let Some((SlotId { bundle, .. }, _)) = self.instances_using(name).next() {
            let known = self.desired.get(&bundle).map(|it| Arc::clone(&it.requirements.name));
            return Err(VolumeFailure::Stopping(known.unwrap_or_else(|| bundle.short().into())));
        }
        if let Some(copy) = deleted {
            self.make_obsolete(name, copy.epoch);
            self.give_up_mirror(name, None);
        } else {
            self.keep_earlier_copies(name);
        }
        let volume = self.volume(name);
        volume.mirror = None;
        (volume.present, volume.size_bytes, volume.awaits_restore) = (None, None, false);
        volume.has_had_mirror = false;
        self.publish(name, VolumeDecision::Removed);
        Ok(())
    }

    /// Begins one operation for these volumes, with a new epoch.
    fn begin(
        &mut self,
        kind: &OperationKind,
        node: NodeKey,
        sizes: SortedMap<VolumeName, Option<u64>>,
    ) -> Location {
        let highest = sizes.keys().map(|name| self.highest_number(name)).max().unwrap_or(0);
        let (number, nonce) = (highest.saturating_add(1), self.owner.dice.draw() as u32);
        let target = Location { node, epoch: VolumeEpoch { number, nonce } };
        self.begin_with(kind, target, sizes);
        target
    }

    fn begin_with(
        &mut self,
        kind: &OperationKind,
        target: Location,
        sizes: SortedMap<VolumeName, Option<u64>>,
    ) {
        for (name, size_bytes) in sizes {
            let last_number = self.highest_number(&name).max(target.epoch.number);
            let volume = self.volume(&name);
            let operation = Operation { kind: kind.clone(), target, size_bytes, is_final: false };
            (volume.operation, volume.failure) = (Some(operation), None);
            volume.last_number = last_number;
            self.publish(&name, VolumeDecision::Began(kind.clone(), target.node));
        }
    }

    fn highest_number(&self, name: &VolumeName) -> u32 {
        highest_number(self.cluster, (&self.owner.system, name), self.assignment.volumes.get(name))
    }

    /// The volumes of one operation. They finish together or not at all.
    fn members(&self, target: Location) -> Vec<(VolumeName, Operation)> {
        let all = self.assignment.volumes.iter();
        let all = all.filter_map(|(name, it)| Some((name, it.operation.as_ref()?)));
        let members = all.filter(|(_, operation)| operation.target == target);
        members.map(|(name, operation)| (name.clone(), operation.clone())).collect()
    }

    fn advance(&mut self, target: Location) {
        let members = self.members(target);
        let (mut is_copied, mut is_free) = (true, true);
        for (name, operation) in &members {
            match self.is_copied(name, operation) {
                Ok(is) => is_copied &= is,
                Err(failure) => return self.abort(target, &failure),
            }
            is_free &= self.instances_using(name).next().is_none();
        }
        if members.iter().all(|(_, operation)| operation.is_final) {
            match is_copied && is_free {
                true => self.finish(target),
                false => members.iter().for_each(|(name, _)| self.stop_users(name)),
            }
        } else if is_copied {
            for (name, operation) in members {
                self.volume(&name).operation = Some(Operation { is_final: true, ..operation });
            }
            self.advance(target);
        }
    }

    /// Whether the nodes have done all that this stage of an operation needs.
    fn is_copied(&self, name: &VolumeName, operation: &Operation) -> Result<bool, VolumeFailure> {
        let (system, target) = (&self.owner.system, operation.target);
        let source = self.assignment.volumes[name].source();
        let state = |node| self.cluster.copy(Location { node, ..target }, system, name);
        // After the final pass the target has all data. A later owner must not go back to the source,
        // because an earlier one may have finished the operation.
        if source.and_then(state) == Some(&CopyState::Sent { is_final: true })
            || operation.is_final && state(target.node).is_some_and(CopyState::is_complete)
        {
            return Ok(true);
        }
        for node in source.into_iter().chain([target.node]) {
            match state(node) {
                Some(CopyState::Failed(why)) => return Err(VolumeFailure::Node(node, why.clone())),
                _ if self.cluster.is_gone(&node) => return Err(VolumeFailure::NodeDown(node)),
                _ => {}
            }
        }
        if operation.kind == OperationKind::UseCopy && self.cluster.lacks(target, system, name) {
            return Err(VolumeFailure::NoSuchCopy(target.epoch));
        }
        Ok(match source {
            Some(node) => state(node) == Some(&CopyState::Sent { is_final: operation.is_final }),
            None => state(target.node).is_some_and(CopyState::is_complete),
        })
    }

    fn instances_using(&self, name: &VolumeName) -> impl Iterator<Item = (SlotId, &Assigned)> {
        instances_using(self.desired, self.assignment, name)
    }

    fn stop_users(&mut self, name: &VolumeName) {
        self.changes.stops.extend(stoppable(self.cluster, (self.desired, self.assignment), name));
    }

    fn finish(&mut self, target: Location) {
        self.cluster.release(&target.node, reservation(target));
        for (name, Operation { kind, size_bytes, .. }) in self.members(target) {
            if kind != OperationKind::Move {
                self.keep_earlier_copies(&name);
                self.give_up_mirror(&name, Some(target));
            }
            let volume = self.volume(&name);
            (volume.operation, volume.size_bytes, volume.awaits_restore) =
                (None, size_bytes, false);
            if let (Some(before), OperationKind::Move) = (volume.present.replace(target), &kind) {
                self.make_obsolete(&name, before.epoch);
            }
            self.publish(&name, VolumeDecision::Finished(kind, target.node));
        }
    }

    fn abort(&mut self, target: Location, failure: &VolumeFailure) {
        self.cluster.release(&target.node, reservation(target));
        for (name, operation) in self.members(target) {
            self.volume(&name).operation = None;
            if operation.kind != OperationKind::UseCopy {
                self.make_obsolete(&name, target.epoch);
            }
            if let (OperationKind::Create, VolumeFailure::Node(node, why)) =
                (operation.kind, failure)
            {
                let users = users(self.desired, &name).into_iter();
                let rejection = Rejection::VolumeFailed { why: Arc::clone(why) };
                let rejections = users.map(|(bundle, _)| (bundle, *node, rejection.clone()));
                self.changes.rejections.extend(rejections);
            }
            self.fail(&name, failure.clone());
        }
    }

    fn make_obsolete(&mut self, name: &VolumeName, epoch: VolumeEpoch) {
        if let Some(volume) = self.assignment.volumes.get_mut(name) {
            make_obsolete(self.cluster, (&self.owner.system, name), volume, epoch);
        }
    }

    /// The present copy is given up, and may be lost. Then what a move has left on a node that was away
    /// is the last copy of its data.
    fn keep_earlier_copies(&mut self, name: &VolumeName) {
        let copies = self.cluster.copies(&self.owner.system, name);
        let complete = copies.filter(|(_, state)| state.is_complete());
        let complete: Vec<VolumeEpoch> = complete.map(|(it, _)| it.epoch).collect();
        let volume = self.volume(name);
        if volume.present.is_some() {
            volume.obsolete.retain(|it| !complete.contains(it));
        }
    }

    fn fail(&mut self, name: &VolumeName, failure: VolumeFailure) {
        self.volume(name).failure = Some(failure.clone());
        self.publish(name, VolumeDecision::Failed(failure));
    }

    fn volume(&mut self, name: &VolumeName) -> &mut Volume {
        let new = || Volume { revision: self.owner.dice.draw(), ..Volume::default() };
        self.assignment.volumes.entry(name.clone()).or_insert_with(new)
    }

    fn publish(&mut self, name: &VolumeName, decision: VolumeDecision) {
        self.changes.events.push((name.clone(), decision));
    }
}

/// The sizes that the open requests ask for.
pub(crate) fn requested_sizes(
    requests: &VolumeRequests,
    desired: &DesiredState,
    assignment: &Assignment,
) -> SortedMap<VolumeName, u64> {
    let revision = |name| assignment.volumes.get(name).map(|it| it.revision);
    let open = requests.iter().filter(|(name, it)| it.1.based_on == revision(*name));
    let sizes = open.filter_map(|(name, (_, it))| {
        Some((name.clone(), requested_size(desired, assignment, name, &it.action)?))
    });
    sizes.collect()
}

/// The size that a request gives its volume, with 0 for none. `None` if it makes no new copy.
fn requested_size(
    desired: &DesiredState,
    assignment: &Assignment,
    name: &VolumeName,
    action: &VolumeAction,
) -> Option<u64> {
    let present = assignment.volumes.get(name).and_then(|it| it.size_bytes);
    let size = match *action {
        VolumeAction::Move { size_bytes, .. } => return size_bytes,
        VolumeAction::Create { size_bytes, .. } => size_bytes,
        VolumeAction::Restore { size_bytes, .. } => size_bytes.or(present),
        VolumeAction::UseCopy(_) => present,
        VolumeAction::DeleteCopy(_)
        | VolumeAction::Remove
        | VolumeAction::Abandon
        | VolumeAction::Cancel
        | VolumeAction::AwaitRestore => return None,
    };
    Some(size.or(declared_size(desired, name)).unwrap_or(0))
}

pub(super) fn highest_number(
    cluster: &ClusterView,
    id: (&SystemName, &VolumeName),
    volume: Option<&Volume>,
) -> u32 {
    let reported = cluster.believed_copies(id, volume.and_then(|it| it.present));
    let numbers = reported.map(|(it, _)| it.epoch.number);
    numbers.chain(volume.map(|it| it.last_number)).max().unwrap_or(0)
}

pub(super) fn make_obsolete(
    cluster: &ClusterView,
    (system, name): (&SystemName, &VolumeName),
    volume: &mut Volume,
    epoch: VolumeEpoch,
) {
    let reported: Vec<VolumeEpoch> = cluster.copies(system, name).map(|(it, _)| it.epoch).collect();
    volume.last_number = volume.last_number.max(epoch.number);
    volume.obsolete.retain(|it| *it != epoch);
    if volume.obsolete.len() >= Volume::OBSOLETE_MAX {
        let deleted = volume.obsolete.iter().position(|it| !reported.contains(it));
        volume.obsolete.remove(deleted.unwrap_or(0));
    }
    volume.obsolete.push(epoch);
}

/// The users of a volume that have to be stopped before it can change.
fn stoppable(
    cluster: &ClusterView,
    (desired, assignment): (&DesiredState, &Assignment),
    name: &VolumeName,
) -> Vec<SlotId> {
    let stops = instances_using(desired, assignment, name).filter(|(id, assigned)| {
        let requirements = desired.get(&id.bundle).map(|it| &it.requirements);
        // A job that was stopped would run twice, so the operation waits for its end.
        // One without a lease never ends on a node that is gone.
        let is_job = requirements.is_some_and(|it| {
            it.restart == Restart::Never && !(it.keeps_running && cluster.is_gone(&assigned.node))
        });
        !assigned.is_stopping() && (!is_job || assigned.phase == Phase::Pending)
    });
    stops.map(|(id, _)| id).collect()
}

/// Whether a user would go on after [`stop_users`]. The others would be down for as long as it runs.
pub(super) fn has_running_job(slots: &Slots, cluster: &ClusterView, name: &VolumeName) -> bool {
    let stoppable = stoppable(cluster, (&slots.desired, &slots.assignment), name);
    instances_using(&slots.desired, &slots.assignment, name)
        .any(|(id, it)| !it.is_stopping() && !stoppable.contains(&id))
}

/// Returns whether all have ended.
pub(super) fn stop_users(slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) -> bool {
    for id in stoppable(cluster, (&slots.desired, &slots.assignment), name) {
        slots.stop(id, StopReason::VolumeChanges);
    }
    instances_using(&slots.desired, &slots.assignment, name).next().is_none()
}

/// Makes what has changed since `before` part of the next proposal.
pub(super) fn note_decision(slots: &mut Slots, before: &SortedMap<VolumeName, Volume>) {
    if slots.assignment.volumes != *before {
        (slots.has_changed, slots.replan) = (true, true);
        slots.volumes_decided = slots.next_version.sequence;
    }
}

/// People look for it in the events of the bundle.
pub(super) fn publish(slots: &mut Slots, name: &VolumeName, decision: VolumeDecision) {
    let bundle = users(&slots.desired, name).first().map(|(bundle, _)| *bundle);
    let volume = VolumeId { system: slots.system.clone(), name: name.clone() };
    let decision = Decision::Volume(volume, decision);
    slots.events.push(DecisionEvent { bundle, instance: None, decision });
}

/// The instances that may write to a volume.
pub(super) fn instances_using<'a>(
    desired: &'a DesiredState,
    assignment: &'a Assignment,
    name: &VolumeName,
) -> impl Iterator<Item = (SlotId, &'a Assigned)> {
    let node = assignment.volumes.get(name).and_then(|it| it.present).map(|it| it.node);
    assignment.instances().filter(move |(id, assigned)| match desired.get(&id.bundle) {
        Some(desired) => desired.requirements.volume(name).is_some(),
        None => Some(assigned.node) == node,
    })
}

/// The name under which room is reserved for the instance that waits for a new volume.
pub(crate) fn reservation(target: Location) -> InstanceId {
    InstanceId::from_u128(u128::from(target.epoch.number) << 32 | u128::from(target.epoch.nonce))
}

impl Controller for VolumeOwner {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.requests.clone_from(&requests.volumes);
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.change_volumes(slots, cluster, &[]);
        self.retry_on_repaired_volumes(slots, cluster);
    }

    fn follow_plan(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let creations = std::mem::take(&mut slots.obstacles.missing_volumes);
        if !creations.is_empty() {
            self.change_volumes(slots, cluster, &creations);
        }
    }

    fn act(&mut self, slots: &Slots, cluster: &ClusterView, confirmed: Version) -> Vec<Effect> {
        let mut repeater = std::mem::take(&mut self.orders);
        let orders = || self.orders(cluster, (&slots.desired, &slots.assignment));
        let effects = repeater.send(slots, cluster, confirmed, orders);
        self.orders = repeater;
        effects
    }

    fn due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        slots.next_of(self.orders.due())
    }
}

impl VolumeOwner {
    /// A database that failed on a full or damaged volume must not stay down for minutes after an
    /// operator has made room or restored a snapshot.
    fn retry_on_repaired_volumes(&mut self, slots: &mut Slots, cluster: &ClusterView) {
        for name in self.find_repaired(cluster, &slots.assignment) {
            let failing = slots.assignment.bundles.iter().filter(|(bundle, it)| {
                let desired = slots.desired.get(bundle);
                desired.is_some_and(|it| it.requirements.volume(&name).is_some())
                    && (it.failed_starts > 0 || it.slots.values().any(|slot| slot.quick_ends > 0))
            });
            for bundle in failing.map(|(bundle, _)| *bundle).collect::<Vec<_>>() {
                slots.forgive_failures(bundle);
            }
        }
    }

    /// Takes a step, and does what follows for instances.
    fn change_volumes(
        &mut self,
        slots: &mut Slots,
        cluster: &mut ClusterView,
        creations: &[(BundleId, NodeKey)],
    ) {
        let before = slots.assignment.volumes.clone();
        let mut volumes = VolumeStep {
            owner: self,
            over_quota: &slots.obstacles.volumes_over_quota,
            cluster,
            desired: &slots.desired,
            assignment: &mut slots.assignment,
            changes: VolumeChanges::default(),
        };
        volumes.run(creations);
        let VolumeChanges { events, stops, rejections } = volumes.changes;
        note_decision(slots, &before);
        for (name, decision) in events {
            publish(slots, &name, decision);
        }
        for id in stops {
            slots.stop(id, StopReason::VolumeChanges);
        }
        for (bundle, node, why) in rejections {
            slots.obstacles.rejections.entry(bundle).or_default().push((
                node,
                why,
                slots.now + VOLUME_FAILURE_SPAN,
            ));
        }
    }

    /// No other owner may have the same `seed`.
    pub(crate) fn new(system: SystemName, seed: u64) -> VolumeOwner {
        let (requests, tried_sizes, observed, orders) = Default::default();
        VolumeOwner { system, requests, dice: Dice(seed), tried_sizes, observed, orders }
    }

    /// The volumes that have got room or another copy since the last call.
    pub(crate) fn find_repaired(
        &mut self,
        cluster: &ClusterView,
        assignment: &Assignment,
    ) -> Vec<VolumeName> {
        self.observed.retain(|name, _| assignment.volumes.contains_key(name));
        let mut repaired = Vec::new();
        for (name, volume) in &assignment.volumes {
            if let Some(copy) = volume.present
                && let Some(state) = cluster.copy(copy, &self.system, name)
                && state.is_whole()
                && let is_full = state.is_full()
                && let Some((before, was_full)) =
                    self.observed.insert(name.clone(), (copy, is_full))
                && (copy != before || was_full && !is_full)
            {
                repaired.push(name.clone());
            }
        }
        repaired
    }

    fn id(&self, name: &VolumeName) -> VolumeId {
        VolumeId { system: self.system.clone(), name: name.clone() }
    }

    fn orders(
        &self,
        cluster: &ClusterView,
        (desired, assignment): (&DesiredState, &Assignment),
    ) -> Vec<(NodeKey, VolumeOrder)> {
        let mut orders = Vec::new();
        for (name, volume) in &assignment.volumes {
            orders.extend(self.deletions(cluster, name, volume));
            let is_free = || instances_using(desired, assignment, name).next().is_none();
            if volume.operation.as_ref().is_some_and(|it| !it.is_final || is_free()) {
                orders.extend(self.next_order(cluster, name, volume));
            }
        }
        orders
    }

    fn next_order(
        &self,
        cluster: &ClusterView,
        name: &VolumeName,
        volume: &Volume,
    ) -> Option<(NodeKey, VolumeOrder)> {
        let Operation { kind, target, size_bytes, is_final } = volume.operation.clone()?;
        let copy = VolumeCopy { volume: self.id(name), epoch: target.epoch };
        let node = volume.source().unwrap_or(target.node);
        let state = cluster.copy(Location { node, ..target }, &self.system, name);
        let order = match (kind, state) {
            (OperationKind::Create, None) => {
                VolumeOrder::Create { copy, size_bytes, snapshot: None }
            }
            (OperationKind::Restore { snapshot }, None) => {
                VolumeOrder::Create { copy, size_bytes, snapshot: Some(snapshot.to_string()) }
            }
            (OperationKind::Move, None | Some(CopyState::Sent { is_final: false })) => {
                let (from, to) = (volume.present?.epoch, target.node);
                if state.is_some() && !is_final {
                    return None;
                }
                VolumeOrder::Send { copy, size_bytes, from, to, is_final }
            }
            _ => return None,
        };
        Some((node, order))
    }

    /// Obsolete copies, and what finished operations have left on their source.
    fn deletions(
        &self,
        cluster: &ClusterView,
        name: &VolumeName,
        volume: &Volume,
    ) -> Vec<(NodeKey, VolumeOrder)> {
        // An obsolete copy is better than none.
        let second = volume.mirror.as_ref().and_then(|it| Some((it.copy?, it.standing)));
        let is_safe = volume.present.is_none_or(|it| cluster.has_complete(it, &self.system, name))
            && second.is_none_or(|(_, standing)| standing == Standing::Current);
        let target = volume.operation.as_ref().map(|it| it.target.epoch);
        let unneeded = cluster.copies(&self.system, name).filter(|(copy, state)| match state {
            _ if state.is_complete() => is_safe && volume.obsolete.contains(&copy.epoch),
            _ if second.is_some_and(|(it, _)| it == *copy) => false,
            CopyState::Deleting => false,
            _ => Some(*copy) != volume.present && Some(copy.epoch) != target,
        });
        // A report can be late: the copy may be complete by now, and the only one with its data.
        let is_known = |(copy, state): &(Location, &CopyState)| {
            // The source of a finished move has only a note, also after a restore has replaced that copy.
            let mut all = cluster.copies(&self.system, name);
            let has_arrived = matches!(state, CopyState::Sent { .. })
                && all.any(|(it, state)| it.epoch == copy.epoch && state.is_complete());
            // Without its primary, an incomplete mirror stays so.
            has_arrived
                || state.mirrored().is_some() && copy.epoch.number <= volume.last_number
                || volume.obsolete.contains(&copy.epoch)
                || volume.present.is_some_and(|it| it.epoch == copy.epoch)
        };
        let delete = |Location { node, epoch }| {
            (node, VolumeOrder::Delete { copy: VolumeCopy { volume: self.id(name), epoch } })
        };
        unneeded.filter(is_known).map(|(copy, _)| delete(copy)).collect()
    }
}
