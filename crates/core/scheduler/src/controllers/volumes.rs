//! The volume controller, which creates, moves, restores and removes a project's volumes.
//!
//! A volume can have several copies. The scheduler marks one as *current*, and instances use only
//! that one. Every [`Operation`] has the same steps: build a new copy while the instances keep
//! running, stop the instances, then switch to the new copy atomically. Until the switch, the
//! operation can fail or be canceled without data loss.
//!
//! A copy is deleted only once it is marked obsolete: its data was moved, it was never used, or an
//! operator deleted it. All other copies are kept, because they may hold data that exists nowhere
//! else.

use std::sync::Arc;

use conduct_model::runtime::{SyncState, VolumeOrder};
use conduct_model::{
    InstanceId, NodeKey, ProjectName, SortedMap, SortedSet, SpecId, Time, TimeSpan, VolumeCopy,
    VolumeEpoch, VolumeId, VolumeName, VolumeUse,
};

use super::interface::{Controller, Effect};
use crate::assignment::{
    AssignedInstance, Assignment, DataRestore, DataSource, DeploymentStage, DesiredState,
    Initialization, Location, Operation, OperationKind, Phase, Prng, RestoreStage, SlotId,
    StopReason, Switchover, Version, Volume, VolumeDecision, VolumeFailure, VolumeReplica,
};
use crate::cluster_view::{ClosedReason, ClusterView, CopyState, Rejection, Resource};
use crate::explain::{Decision, DecisionEvent};
use crate::placement::place_volumes;
use crate::requests::{Requests, VolumeAction, VolumeRequests};
use crate::slots::{RESEND_INTERVAL, Slots};
use crate::volume_access::{
    declared_size, failover_group, instances_using, specs_using, unknown_copy, volume_group,
    volumes_to_create,
};

/// How long a node is excluded from placement after it fails to create a volume.
const VOLUME_FAILURE_BACKOFF: TimeSpan = TimeSpan::secs(20);

/// The volume controller of one project, with its unreplicated in-memory state.
#[derive(Clone, Debug)]
pub(crate) struct VolumeController {
    project: ProjectName,
    pub(crate) requests: VolumeRequests,
    /// Random number generator for nonces and volume revisions.
    rng: Prng,
    /// Volume resizes that this scheduler has already attempted. Each entry holds the volume, the
    /// target size, and whether the volume was replicated.
    tried_sizes: SortedSet<(VolumeName, u64, bool)>,
    /// Where each volume was last seen, and whether it was out of space.
    observed: SortedMap<VolumeName, (Location, bool)>,
    orders: OrderSender,
}

/// Sends volume commands to nodes, after a quorum has persisted all of the scheduler's volume
/// decisions. Resends each command until the target node has executed it.
#[derive(Clone, Debug, Default)]
pub(super) struct OrderSender {
    sent: Option<(Vec<(NodeKey, VolumeOrder)>, Time)>,
}

impl OrderSender {
    pub(super) fn send(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        confirmed: Version,
        orders: impl FnOnce() -> Vec<(NodeKey, VolumeOrder)>,
    ) -> Vec<Effect> {
        if slots.last_volume_decision > confirmed.sequence {
            return Vec::new();
        }

        let mut orders = orders();
        orders.retain(|(node, _)| cluster.is_reachable(node));
        let is_recent =
            |(sent, at): &(_, Time)| *sent == orders && slots.now.since(*at) < RESEND_INTERVAL;
        if self.sent.as_ref().is_some_and(is_recent) {
            return Vec::new();
        }

        self.sent = (!orders.is_empty()).then(|| (orders.clone(), slots.now));
        orders.into_iter().map(|(node, order)| Effect::Volume(node, confirmed, order)).collect()
    }

    pub(super) fn next_due(&self) -> Option<Time> {
        self.sent.as_ref().map(|(_, at)| *at + RESEND_INTERVAL)
    }
}

/// The output of a volume reconciliation pass ([`VolumeStep`]): events to publish, instances to
/// stop, and nodes that failed to create a volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeChanges {
    pub(crate) events: Vec<(VolumeName, VolumeDecision)>,
    pub(crate) stops: SortedSet<SlotId>,
    /// Nodes that failed to create a volume. A node is listed once for each spec that needs the
    /// volume.
    pub(crate) rejections: Vec<(SpecId, NodeKey, Rejection)>,
}

/// One reconciliation pass over a project's volumes. It edits the assignment in place, so the
/// caller detects changes by comparing it before and after.
pub(crate) struct VolumeStep<'a> {
    pub(crate) controller: &'a mut VolumeController,
    pub(crate) cluster: &'a mut ClusterView,
    pub(crate) desired: &'a DesiredState,
    pub(crate) assignment: &'a mut Assignment,
    pub(crate) changes: VolumeChanges,
}

impl VolumeStep<'_> {
    /// Runs one reconciliation pass over the project's volumes. Each entry in `creations` is a
    /// spec that needs new volumes, and the node to create them on.
    pub(crate) fn run(&mut self, creations: &[(SpecId, NodeKey)]) {
        for (spec, node) in creations {
            self.create_for(*spec, *node);
        }
        self.handle_requests();
        let restoring = self.restore_for_rollback();
        self.grow();

        let others = self.assignment.volumes.iter().filter(|(name, _)| !restoring.contains(name));
        let operations = others.filter_map(|(_, volume)| volume.operation.as_ref());
        for target in operations.map(|operation| operation.target).collect::<SortedSet<_>>() {
            self.advance(target);
        }

        let cluster = &*self.cluster;
        let project = &self.controller.project;
        self.assignment.volumes.retain(|name, volume| {
            !volume.is_removed() || cluster.copies(project, name).next().is_some()
        });
    }

    /// Advances the restore of a rollback with data. Returns the volumes that it is still restoring.
    fn restore_for_rollback(&mut self) -> Vec<VolumeName> {
        let Some(deployment) = &self.assignment.deployment else { return Vec::new() };
        let Some(DataRestore { sources, stage }) = deployment.restore.clone() else {
            return Vec::new();
        };

        let is_wanted = deployment.stage == DeploymentStage::Applying;
        let mut started = Vec::new();
        let next = match stage {
            RestoreStage::Done(_) | RestoreStage::Failed(..) => return started,
            RestoreStage::Requested => self.start_restores(&sources, &mut started),
            stage => {
                started.extend(sources.keys().cloned());
                self.advance_restores(&started, stage, is_wanted)
            }
        };

        let stage = next.unwrap_or_else(|(name, failure)| {
            for member in std::mem::take(&mut started) {
                if let Some(operation) = &self.volume_mut(&member).operation {
                    let target = operation.target;
                    self.abort(
                        target,
                        if member == name { &failure } else { &VolumeFailure::Cancelled },
                    );
                }
            }
            RestoreStage::Failed(name, failure)
        });
        if let Some(deployment) = &mut self.assignment.deployment {
            deployment.restore = Some(DataRestore { sources, stage });
        }
        started
    }

    fn start_restores(
        &mut self,
        sources: &SortedMap<VolumeName, DataSource>,
        started: &mut Vec<VolumeName>,
    ) -> Result<RestoreStage, (VolumeName, VolumeFailure)> {
        for (name, source) in sources {
            let action = match source.clone() {
                DataSource::Snapshot(snapshot) => {
                    VolumeAction::Restore { snapshot, node: None, size_bytes: None }
                }
                DataSource::Copy(epoch) => VolumeAction::UseCopy(epoch),
            };
            self.handle_request(name, action).map_err(|failure| (name.clone(), failure))?;
            started.push(name.clone());
        }
        Ok(RestoreStage::Copying)
    }

    /// Like [`Self::advance`], but switches volumes on several nodes in one decision, and only once
    /// the project's services have stopped.
    fn advance_restores(
        &mut self,
        names: &[VolumeName],
        stage: RestoreStage,
        is_wanted: bool,
    ) -> Result<RestoreStage, (VolumeName, VolumeFailure)> {
        let mut targets = SortedSet::new();
        let mut replaced = SortedMap::new();
        let mut is_copied = true;
        for name in names {
            let volume = self.volume_mut(name).clone();
            let (Some(operation), true) = (&volume.operation, is_wanted) else {
                return Err((name.clone(), VolumeFailure::Cancelled));
            };
            is_copied &= self.is_copied(name, operation).map_err(|error| (name.clone(), error))?;
            targets.insert(operation.target);
            replaced.extend(volume.current.map(|old| (name.clone(), DataSource::Copy(old.epoch))));
        }
        if !is_copied || stage == RestoreStage::Stopping {
            return Ok(stage);
        } else if stage == RestoreStage::Copying {
            return Ok(RestoreStage::Stopping);
        }

        for name in names {
            self.volume_mut(name).operation.iter_mut().for_each(|own| own.is_final = true);
            self.stop_users(name);
        }
        if names.iter().any(|name| self.instances_using(name).next().is_some()) {
            return Ok(stage);
        }
        targets.into_iter().for_each(|target| self.finish(target));
        Ok(RestoreStage::Done(replaced))
    }

    /// Starts creating a spec's missing volumes on `node`. Also reserves capacity there, so that
    /// the spec's instance still fits once the volumes are ready.
    fn create_for(&mut self, spec: SpecId, node: NodeKey) {
        let requirements = &self.desired[&spec].requirements;
        let sizes = volumes_to_create(self.desired, self.assignment, requirements);
        let target = self.start_operation(&OperationKind::Create, node, sizes);
        self.cluster.reserve(node, reservation_id(target), spec, requirements.resources);
    }

    fn handle_requests(&mut self) {
        let revision = |name| self.assignment.volumes.get(name).map(|volume| volume.revision);
        let new = self
            .controller
            .requests
            .iter()
            .filter(|(name, entry)| entry.1.based_on == revision(*name));
        for (name, (id, request)) in new.map(|(a, b)| (a.clone(), b.clone())).collect::<Vec<_>>() {
            let is_known = self.assignment.volumes.contains_key(&name);
            if !is_known && self.assignment.volumes.len() >= Assignment::VOLUMES_MAX {
                continue;
            }

            let revision = self.controller.rng.next_u64();
            let volume = self.volume_mut(&name);
            volume.revision = revision;
            volume.request = Some(id);
            volume.failure = None;
            if let Err(failure) = self.handle_request(&name, request.action) {
                self.fail(&name, failure);
            }
        }
    }

    fn handle_request(
        &mut self,
        name: &VolumeName,
        action: VolumeAction,
    ) -> Result<(), VolumeFailure> {
        let volume = self.volume_mut(name).clone();
        if action == VolumeAction::Cancel {
            self.volume_mut(name).is_locked = false;
        }

        match (action, &volume.operation) {
            (VolumeAction::Cancel, Some(operation)) => {
                self.abort(operation.target, &VolumeFailure::Cancelled);
            }
            (VolumeAction::Cancel, None) => self.cancel_switchover(name),
            (_, Some(_)) => return Err(VolumeFailure::Busy(name.clone())),
            (VolumeAction::Lock | VolumeAction::Restore { .. } | VolumeAction::UseCopy(_), _)
                if volume.is_locked =>
            {
                return Err(VolumeFailure::Locked(name.clone()));
            }
            (VolumeAction::Lock, _) => {
                volume.current.ok_or(VolumeFailure::NotCreated)?;
                self.check_unused(name)?;
                self.volume_mut(name).is_locked = true;
            }
            (VolumeAction::RestoreTogether { snapshot, others, node }, _) => {
                let sizes = self.restorable_sizes(others.iter().chain([name]))?;
                self.start_beside(&OperationKind::Restore { snapshot }, name, node, sizes)?;
            }
            (VolumeAction::Restore { snapshot, .. }, _)
                if volume.current.is_some()
                    && conduct_model::Volume::is_initial_content(&snapshot) =>
            {
                return Err(VolumeFailure::Exists);
            }
            (VolumeAction::Create { .. }, _) if volume.current.is_some() => {
                return Err(VolumeFailure::Exists);
            }
            (VolumeAction::Create { node, size_bytes }, _) => {
                self.start_colocated(&OperationKind::Create, name, node, size_bytes)?;
                self.volume_mut(name).awaits_restore = false;
            }
            (VolumeAction::Restore { snapshot, node, size_bytes }, _) => {
                self.volume_mut(name).awaits_restore = volume.current.is_none();
                let kind = OperationKind::Restore { snapshot };
                self.start_colocated(&kind, name, node, size_bytes.or(volume.size_bytes))?;
            }
            (VolumeAction::AwaitRestore, _) => {
                self.volume_mut(name).awaits_restore = volume.current.is_none();
            }
            (VolumeAction::Move { node, size_bytes }, _) if volume.replica.is_some() => {
                self.update_replicated(name, node, size_bytes)?;
            }
            (VolumeAction::Move { node, size_bytes }, _) => {
                self.start_move(name, node, size_bytes)?;
            }
            (VolumeAction::UseCopy(epoch), _) => {
                let unverified = volume.current.filter(|copy| {
                    let state = self.cluster.copy(*copy, &self.controller.project, name);
                    copy.epoch == epoch && state.is_some_and(CopyState::is_unverified)
                });
                let target = unverified.map_or_else(|| self.find_other_copy(name, epoch), Ok)?;
                let size_bytes = volume.size_bytes.or(declared_size(self.desired, name));
                self.volume_mut(name).obsolete.retain(|obsolete| *obsolete != epoch);
                self.start_operation_at(
                    &OperationKind::UseCopy,
                    target,
                    [(name.clone(), size_bytes)].into(),
                );
            }
            (VolumeAction::DeleteCopy(epoch), _) => {
                let replica = self.volume_mut(name).replica.as_mut();
                match replica.filter(|replica| replica.copy.is_some_and(|copy| copy.epoch == epoch))
                {
                    Some(replica) => _ = replica.take_copy(),
                    None => _ = self.find_other_copy(name, epoch)?,
                }
                self.mark_obsolete(name, epoch);
                self.publish(name, VolumeDecision::CopyDeleted(epoch));
            }
            (VolumeAction::Remove, _) => {
                let is_available =
                    |copy: &_| self.cluster.has_intact_copy(*copy, &self.controller.project, name);
                let deleted = volume.current.filter(is_available);
                self.remove(name, deleted)?;
            }
            (VolumeAction::Abandon, _) => self.remove(name, None)?,
        }
        Ok(())
    }

    /// Requests a move or resize of a replicated volume, which `replication.rs` then executes. If
    /// neither a node nor a size is given, the primary and the replica swap roles.
    fn update_replicated(
        &mut self,
        name: &VolumeName,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    ) -> Result<(), VolumeFailure> {
        let Volume { current: Some(current), size_bytes: size, replica: Some(replica), .. } =
            self.assignment.volumes[name].clone()
        else {
            return Err(VolumeFailure::NotCreated);
        };
        if replica.switchover.is_some() || replica.next_size_bytes.is_some() {
            return Err(VolumeFailure::Busy(name.clone()));
        } else if let (Some(wanted), Some(size)) = (size_bytes, size)
            && wanted < size
        {
            return Err(VolumeFailure::CannotShrink(size));
        } else if self.cluster.is_gone(&current.node) {
            return Err(VolumeFailure::NodeDown(current.node));
        }

        // A move to a third node replaces the replica.
        let keeps_replica = node.is_none_or(|to| {
            to == current.node || replica.copy.is_some_and(|copy| copy.node == to)
        });
        if keeps_replica && let Some(size) = size_bytes {
            self.check_replica_space(name, size)?;
        }

        let to = node.or(size_bytes.map(|_| current.node)).or(replica.copy.map(|copy| copy.node));
        let to = to.ok_or(VolumeFailure::NoNode(Vec::new()))?;
        self.volume_mut(name).replica = Some(VolumeReplica {
            switchover: (to != current.node).then_some(Switchover::to(to)),
            next_size_bytes: size_bytes.filter(|wanted| Some(*wanted) > size),
            ..replica
        });
        Ok(())
    }

    /// Fails if the volume has a replica that cannot grow to `size_bytes`. The primary reserves its
    /// space first, and cannot release it.
    fn check_replica_space(&self, name: &VolumeName, size_bytes: u64) -> Result<(), VolumeFailure> {
        if let Some(VolumeReplica { copy: Some(copy), .. }) = self.assignment.volumes[name].replica
            && let Some(CopyState::Replicated(state)) =
                self.cluster.copy(copy, &self.controller.project, name)
            && self.cluster.is_reachable(&copy.node)
            && state.device.reserved_bytes > 0
            && let Some(free) =
                self.cluster.node(&copy.node).and_then(|node| node.offer.free_disk_bytes)
            && let allocated =
                state.device.reserved_bytes.saturating_sub(state.device.holes.bytes())
            && let needed = size_bytes.saturating_sub(allocated)
            && needed > free
        {
            let reason = Rejection::Insufficient { resource: Resource::Disk, needed, free };
            return Err(VolumeFailure::no_node(vec![(copy.node, reason)]));
        }
        Ok(())
    }

    fn cancel_switchover(&mut self, name: &VolumeName) {
        for member in failover_group(self.desired, self.assignment, name) {
            let replica =
                self.assignment.volumes.get_mut(&member).and_then(|volume| volume.replica.as_mut());
            if let Some(replica) = replica
                && replica.switchover.take().is_some()
            {
                replica.next = None;
                self.fail(&member, VolumeFailure::Cancelled);
            }
        }
    }

    /// Detaches a volume's replica when the primary copy is taken out of use. The replica's data is
    /// deleted only if the primary copy is intact, since the replica could otherwise be the last
    /// good copy.
    fn detach_replica(&mut self, name: &VolumeName, next: Option<Location>) {
        let volume = self.volume_mut(name);
        let current = volume.current;
        let copy = volume.replica.take().and_then(|replica| replica.copy);
        let is_available =
            |location| self.cluster.has_intact_copy(location, &self.controller.project, name);
        if let Some(copy) =
            copy.filter(|copy| Some(*copy) != next && current.is_some_and(is_available))
        {
            self.mark_obsolete(name, copy.epoch);
        }
    }

    /// Finds a complete but unused copy of a volume, identified by its epoch number.
    fn find_other_copy(
        &self,
        name: &VolumeName,
        epoch: VolumeEpoch,
    ) -> Result<Location, VolumeFailure> {
        let current = self.assignment.volumes[name].current;
        let copies = self.cluster.copies(&self.controller.project, name);
        let found = copies
            .filter(|(copy, state)| {
                copy.epoch == epoch && state.is_complete() && Some(*copy) != current
            })
            // Prefer core nodes, because an agent can forge the epoch of another node's copy.
            .min_by_key(|(copy, _)| self.cluster.is_agent(&copy.node));
        found.map(|(copy, _)| copy).ok_or(VolumeFailure::NoSuchCopy(epoch))
    }

    /// Starts creating a new copy of a volume. If `node` is `None`, uses the node that already
    /// hosts the volume or, failing that, a volume that must be on the same node.
    fn start_colocated(
        &mut self,
        kind: &OperationKind,
        name: &VolumeName,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    ) -> Result<(), VolumeFailure> {
        let sizes = [(name.clone(), size_bytes.or(declared_size(self.desired, name)))].into();
        self.start_beside(kind, name, node, sizes)
    }

    /// Returns the sizes of volumes, provided that all of them exist and can be restored now.
    fn restorable_sizes<'n>(
        &self,
        names: impl Iterator<Item = &'n VolumeName>,
    ) -> Result<SortedMap<VolumeName, Option<u64>>, VolumeFailure> {
        let size = |name: &VolumeName| match self.assignment.volumes.get(name) {
            Some(volume) if volume.operation.is_some() => Err(VolumeFailure::Busy(name.clone())),
            Some(volume) if volume.is_locked => Err(VolumeFailure::Locked(name.clone())),
            Some(volume) if volume.current.is_some() => Ok((name.clone(), volume.size_bytes)),
            _ => Err(VolumeFailure::NotCreated),
        };
        names.map(size).collect()
    }

    /// Like [`Self::start_colocated`], for all the volumes in `sizes`.
    fn start_beside(
        &mut self,
        kind: &OperationKind,
        name: &VolumeName,
        node: Option<NodeKey>,
        sizes: SortedMap<VolumeName, Option<u64>>,
    ) -> Result<(), VolumeFailure> {
        let group = volume_group(self.desired, name);
        let known = [name]
            .into_iter()
            .chain(&group)
            .filter_map(|member| self.assignment.volumes.get(member));
        let mut nodes = known.filter_map(Volume::target_location).map(|location| location.node);

        // Skip placement for that node, because the volume's own instances may already be using the
        // capacity that placement would look for.
        let colocated = nodes.find(|candidate| {
            self.cluster.is_reachable(candidate) && node.is_none_or(|n| n == *candidate)
        });
        let choose = || {
            place_volumes(self.cluster, (self.desired, self.assignment), &sizes, (node, &[]), &[])
        };
        let node = colocated.map_or_else(choose, Ok).map_err(VolumeFailure::no_node)?;

        // Replication would reunite the group, but it never runs between a core node and an agent.
        let last_group = failover_group(self.desired, self.assignment, name);
        let others = group.iter().chain(&last_group).filter(|member| !sizes.contains_key(*member));
        let replicated = others.filter_map(|member| self.assignment.volumes.get(member));
        let mut homes =
            replicated.filter(|other| other.replica.is_some()).filter_map(|other| other.current);
        if homes.any(|home| {
            self.cluster.is_reachable(&home.node)
                && self.cluster.is_agent(&home.node) != self.cluster.is_agent(&node)
        }) {
            return Err(VolumeFailure::no_node(vec![(node, Rejection::NodeTypeMismatch)]));
        }
        self.start_operation(kind, node, sizes);
        Ok(())
    }

    fn start_move(
        &mut self,
        name: &VolumeName,
        node: Option<NodeKey>,
        size_bytes: Option<u64>,
    ) -> Result<(), VolumeFailure> {
        let source = self.assignment.volumes[name].current.ok_or(VolumeFailure::NotCreated)?.node;
        let mut sizes = SortedMap::new();
        let mut excluded = Vec::new();
        for member in volume_group(self.desired, name) {
            let Some(volume) = self.assignment.volumes.get(&member) else { continue };
            if volume.operation.is_some() || volume.replica.is_some() {
                return Err(VolumeFailure::Busy(member));
            }
            // The new copy would get a higher epoch number and mask the unknown one.
            if unknown_copy(self.cluster, &self.controller.project, &member, Some(volume)).is_some()
            {
                return Err(VolumeFailure::UnknownCopy(member));
            }
            let size =
                if member == *name { size_bytes.or(volume.size_bytes) } else { volume.size_bytes };
            if volume
                .current
                .is_some_and(|current| Some(current.node) != node || size != volume.size_bytes)
            {
                sizes.insert(member, size);
            }
        }

        let target = match node {
            _ if sizes.is_empty() => return Ok(()),
            Some(node) if node == source => node,
            _ => {
                excluded.push((source, Rejection::HasVolume));
                let needed = sizes
                    .iter()
                    .map(|(name, size)| (name.clone(), size.or_else(|| self.used_bytes(name))));
                place_volumes(
                    self.cluster,
                    (self.desired, self.assignment),
                    &needed.collect(),
                    (node, &excluded),
                    &[],
                )
                .map_err(VolumeFailure::no_node)?
            }
        };
        self.start_operation(&OperationKind::Move, target, sizes);
        Ok(())
    }

    fn used_bytes(&self, name: &VolumeName) -> Option<u64> {
        let current = self.assignment.volumes[name].current?;
        match self.cluster.copy(current, &self.controller.project, name)? {
            CopyState::Complete { used_bytes, .. } => Some(*used_bytes),
            _ => None,
        }
    }

    /// Grows each volume that is smaller than the size requested by a running spec. For an
    /// unreplicated volume, this moves the data to a new, larger copy on the same node.
    fn grow(&mut self) {
        let running = self.desired.values().filter(|desired| desired.scale > 0);
        for VolumeUse { name, size_bytes, .. } in
            running.flat_map(|desired| &desired.requirements.volumes.local)
        {
            if let Some(volume) = self.assignment.volumes.get(name)
                && let (Some(current), Some(size)) = (volume.current, *size_bytes)
                && volume.operation.is_none()
                && volume.size_bytes < Some(size)
                && self.cluster.has_intact_copy(current, &self.controller.project, name)
                && unknown_copy(self.cluster, &self.controller.project, name, Some(volume))
                    .is_none()
                && let Some(state) = self.cluster.copy(current, &self.controller.project, name)
                && state.replica_state().is_some() == volume.replica.is_some()
                && self.controller.tried_sizes.insert((
                    name.clone(),
                    size,
                    volume.replica.is_some(),
                ))
            {
                if let Err(failure) = self.check_replica_space(name, size) {
                    self.fail(name, failure);
                    continue;
                }

                let sizes = [(name.clone(), Some(size))].into();
                match &mut self.volume_mut(name).replica {
                    Some(replica) => {
                        replica.next_size_bytes = replica.next_size_bytes.max(Some(size));
                    }
                    None => _ = self.start_operation(&OperationKind::Move, current.node, sizes),
                }
            }
        }
    }

    fn check_unused(&self, name: &VolumeName) -> Result<(), VolumeFailure> {
        let running =
            specs_using(self.desired, name).into_iter().find(|(_, desired)| desired.scale > 0);
        if let Some((_, user)) = running {
            return Err(VolumeFailure::InUse(Arc::from(user.requirements.display_name())));
        }
        if let Some((SlotId { spec, .. }, _)) = self.instances_using(name).next() {
            let known = self
                .desired
                .get(&spec)
                .map(|desired| Arc::from(desired.requirements.display_name()));
            return Err(VolumeFailure::Stopping(known.unwrap_or_else(|| spec.short().into())));
        }
        Ok(())
    }

    fn remove(
        &mut self,
        name: &VolumeName,
        deleted: Option<Location>,
    ) -> Result<(), VolumeFailure> {
        self.check_unused(name)?;
        if let Some(copy) = deleted {
            self.mark_obsolete(name, copy.epoch);
            self.detach_replica(name, None);
        } else {
            self.keep_earlier_copies(name);
        }

        let volume = self.volume_mut(name);
        volume.replica = None;
        volume.current = None;
        volume.size_bytes = None;
        volume.awaits_restore = false;
        volume.has_had_replica = false;
        volume.origin = None;
        volume.is_locked = false;
        volume.single_copy = None;
        self.publish(name, VolumeDecision::Removed);
        Ok(())
    }

    /// Starts a single operation, such as a move or restore, on all of the given volumes. The
    /// resulting copies get a new volume epoch.
    fn start_operation(
        &mut self,
        kind: &OperationKind,
        node: NodeKey,
        sizes: SortedMap<VolumeName, Option<u64>>,
    ) -> Location {
        let highest = sizes.keys().map(|name| self.highest_epoch_number(name)).max().unwrap_or(0);
        let number = highest.saturating_add(1);
        let nonce = self.controller.rng.next_u64() as u32;
        let target = Location { node, epoch: VolumeEpoch { number, nonce } };
        self.start_operation_at(kind, target, sizes);
        target
    }

    fn start_operation_at(
        &mut self,
        kind: &OperationKind,
        target: Location,
        sizes: SortedMap<VolumeName, Option<u64>>,
    ) {
        for (name, size_bytes) in sizes {
            let last_number = self.highest_epoch_number(&name).max(target.epoch.number);
            let volume = self.volume_mut(&name);
            let operation = Operation { kind: kind.clone(), target, size_bytes, is_final: false };
            volume.operation = Some(operation);
            volume.failure = None;
            volume.last_number = last_number;
            self.publish(&name, VolumeDecision::Started(kind.clone(), target.node));
        }
    }

    fn highest_epoch_number(&self, name: &VolumeName) -> u32 {
        highest_epoch_number(
            self.cluster,
            (&self.controller.project, name),
            self.assignment.volumes.get(name),
        )
    }

    /// Returns the volumes whose create, move or restore operation has `target` as its destination.
    /// These operations complete together, atomically.
    fn members(&self, target: Location) -> Vec<(VolumeName, Operation)> {
        let all = self.assignment.volumes.iter();
        let all = all.filter_map(|(name, volume)| Some((name, volume.operation.as_ref()?)));
        let members = all.filter(|(_, operation)| operation.target == target);
        members.map(|(name, operation)| (name.clone(), operation.clone())).collect()
    }

    fn advance(&mut self, target: Location) {
        let members = self.members(target);
        let mut is_copied = true;
        let mut is_free = true;
        for (name, operation) in &members {
            match self.is_copied(name, operation) {
                Ok(is_done) => is_copied &= is_done,
                Err(failure) => return self.abort(target, &failure),
            }
            is_free &= self.instances_using(name).next().is_none();
        }

        if members.iter().all(|(_, operation)| operation.is_final) {
            if is_copied && is_free {
                self.finish(target);
            } else {
                members.iter().for_each(|(name, _)| self.stop_users(name));
            }
        } else if is_copied {
            for (name, operation) in members {
                self.volume_mut(&name).operation = Some(Operation { is_final: true, ..operation });
            }
            self.advance(target);
        }
    }

    /// Returns whether the nodes have finished copying for the current stage of `operation`.
    fn is_copied(&self, name: &VolumeName, operation: &Operation) -> Result<bool, VolumeFailure> {
        let project = &self.controller.project;
        let target = operation.target;
        let source = self.assignment.volumes[name].source();
        let state = |node| self.cluster.copy(Location { node, ..target }, project, name);
        // After the final pass, the target has all the data. A new owner must not revert to the
        // source, because the previous owner may have finished the operation.
        if source.and_then(state) == Some(&CopyState::Sent { is_final: true })
            || operation.is_final && state(target.node).is_some_and(CopyState::is_complete)
        {
            return Ok(true);
        }

        for node in source.into_iter().chain([target.node]) {
            match state(node) {
                Some(CopyState::Failed(reason)) => {
                    return Err(VolumeFailure::Node(node, reason.clone()));
                }
                _ if self.cluster.is_gone(&node) => return Err(VolumeFailure::NodeDown(node)),
                _ => {}
            }
        }
        // The target may be about to leave the cluster, and would take the volume with it.
        let home = self.assignment.volumes[name].current.map(|copy| copy.node);
        if home != Some(target.node)
            && operation.kind != OperationKind::UseCopy
            && self.cluster.closed_reason(&target.node) == Some(ClosedReason::Emptying)
        {
            let reason = Rejection::Closed(ClosedReason::Emptying);
            return Err(VolumeFailure::no_node(vec![(target.node, reason)]));
        }
        if operation.kind == OperationKind::UseCopy
            && self.cluster.is_copy_missing(target, project, name)
        {
            return Err(VolumeFailure::NoSuchCopy(target.epoch));
        }

        Ok(match source {
            Some(node) => state(node) == Some(&CopyState::Sent { is_final: operation.is_final }),
            None => state(target.node).is_some_and(CopyState::is_complete),
        })
    }

    fn instances_using(
        &self,
        name: &VolumeName,
    ) -> impl Iterator<Item = (SlotId, &AssignedInstance)> {
        instances_using(self.desired, self.assignment, name)
    }

    fn stop_users(&mut self, name: &VolumeName) {
        self.changes.stops.extend(instances_to_stop(
            self.cluster,
            self.desired,
            self.assignment,
            name,
        ));
    }

    fn finish(&mut self, target: Location) {
        self.cluster.release(&target.node, reservation_id(target));
        for (name, Operation { kind, size_bytes, .. }) in self.members(target) {
            if kind != OperationKind::Move {
                self.keep_earlier_copies(&name);
                self.detach_replica(&name, Some(target));
            }

            let volume = self.volume_mut(&name);
            volume.operation = None;
            volume.size_bytes = size_bytes;
            volume.single_copy = None;
            volume.awaits_restore = false;
            let is_seeded = matches!(&kind, OperationKind::Restore { snapshot }
                if conduct_model::Volume::is_initial_content(snapshot));
            if is_seeded || kind == OperationKind::Create {
                volume.origin = Some(target.epoch);
                volume.is_imported = false;
                volume.initialization = Initialization::Pending;
            } else if kind != OperationKind::Move {
                volume.initialization = Initialization::Done;
            }
            volume.is_imported |= matches!(&kind, OperationKind::Restore { snapshot }
                if conduct_model::Volume::is_import(snapshot));
            if let (Some(before), OperationKind::Move) = (volume.current.replace(target), &kind) {
                self.mark_obsolete(&name, before.epoch);
            }
            self.publish(&name, VolumeDecision::Finished(kind, target.node));
        }
    }

    fn abort(&mut self, target: Location, failure: &VolumeFailure) {
        self.cluster.release(&target.node, reservation_id(target));
        for (name, operation) in self.members(target) {
            self.volume_mut(&name).operation = None;
            if operation.kind != OperationKind::UseCopy {
                self.mark_obsolete(&name, target.epoch);
            }
            if let (OperationKind::Create, VolumeFailure::Node(node, reason)) =
                (operation.kind, failure)
            {
                let users = specs_using(self.desired, &name).into_iter();
                let rejection = Rejection::VolumeFailed { reason: Arc::clone(reason) };
                let rejections = users.map(|(spec, _)| (spec, *node, rejection.clone()));
                self.changes.rejections.extend(rejections);
            }

            self.fail(&name, failure.clone());
        }
    }

    fn mark_obsolete(&mut self, name: &VolumeName, epoch: VolumeEpoch) {
        if let Some(volume) = self.assignment.volumes.get_mut(name) {
            mark_obsolete(self.cluster, &self.controller.project, name, volume, epoch);
        }
    }

    /// Cancels the deletion of a volume's older copies, provided that they are complete. Such a
    /// copy can be left on a node that was offline during a move.
    ///
    /// Called when the current copy is taken out of use. If that copy was lost, the older ones may
    /// hold the only remaining data.
    fn keep_earlier_copies(&mut self, name: &VolumeName) {
        let copies = self.cluster.copies(&self.controller.project, name);
        let complete = copies.filter(|(_, state)| state.is_complete());
        let complete: Vec<VolumeEpoch> = complete.map(|(copy, _)| copy.epoch).collect();
        let volume = self.volume_mut(name);
        if volume.current.is_some() {
            volume.obsolete.retain(|epoch| !complete.contains(epoch));
        }
    }

    fn fail(&mut self, name: &VolumeName, failure: VolumeFailure) {
        self.volume_mut(name).failure = Some(failure.clone());
        self.publish(name, VolumeDecision::Failed(failure));
    }

    fn volume_mut(&mut self, name: &VolumeName) -> &mut Volume {
        let new = || Volume { revision: self.controller.rng.next_u64(), ..Volume::default() };
        self.assignment.volumes.entry(name.clone()).or_insert_with(new)
    }

    fn publish(&mut self, name: &VolumeName, decision: VolumeDecision) {
        self.changes.events.push((name.clone(), decision));
    }
}

pub(super) fn highest_epoch_number(
    cluster: &ClusterView,
    id: (&ProjectName, &VolumeName),
    volume: Option<&Volume>,
) -> u32 {
    let (project, name) = id;
    let reported = cluster.trusted_copies(project, name, volume.and_then(|volume| volume.current));
    let numbers = reported.map(|(copy, _)| copy.epoch.number);
    numbers.chain(volume.map(|volume| volume.last_number)).max().unwrap_or(0)
}

pub(super) fn mark_obsolete(
    cluster: &ClusterView,
    project: &ProjectName,
    name: &VolumeName,
    volume: &mut Volume,
    epoch: VolumeEpoch,
) {
    let reported: Vec<VolumeEpoch> =
        cluster.copies(project, name).map(|(copy, _)| copy.epoch).collect();
    volume.last_number = volume.last_number.max(epoch.number);
    volume.obsolete.retain(|obsolete| *obsolete != epoch);
    if volume.obsolete.len() >= Volume::OBSOLETE_MAX {
        let deleted = volume.obsolete.iter().position(|obsolete| !reported.contains(obsolete));
        volume.obsolete.remove(deleted.unwrap_or(0));
    }
    volume.obsolete.push(epoch);
}

/// Returns the instances that must be stopped before the volume can change.
fn instances_to_stop(
    cluster: &ClusterView,
    desired: &DesiredState,
    assignment: &Assignment,
    name: &VolumeName,
) -> Vec<SlotId> {
    let stops = instances_using(desired, assignment, name).filter(|(id, assigned)| {
        let requirements = desired.get(&id.spec).map(|entry| &entry.requirements);
        // Stopping a job would make it run twice, so wait for it to finish. The exception is a job
        // without a lease on a lost node, which would never finish. A skipped spec may be a job.
        let is_job = requirements.is_none_or(|requirements| {
            requirements.lifecycle.runs_once()
                && !(requirements.keeps_running && cluster.is_gone(&assigned.node))
        });
        !assigned.is_stopping() && (!is_job || assigned.phase == Phase::Pending)
    });
    stops.map(|(id, _)| id).collect()
}

/// Returns whether a running job is using the volume. [`stop_users`] lets jobs finish, so calling
/// it now would not free the volume. It would only keep the volume's other instances down until the
/// job is done.
pub(super) fn has_running_job(slots: &Slots, cluster: &ClusterView, name: &VolumeName) -> bool {
    let stoppable = instances_to_stop(cluster, &slots.desired, &slots.assignment, name);
    instances_using(&slots.desired, &slots.assignment, name)
        .any(|(id, assigned)| !assigned.is_stopping() && !stoppable.contains(&id))
}

/// Stops the instances that use the volume. Returns whether all of them have exited.
pub(super) fn stop_users(slots: &mut Slots, cluster: &ClusterView, name: &VolumeName) -> bool {
    for id in instances_to_stop(cluster, &slots.desired, &slots.assignment, name) {
        slots.stop(id, StopReason::VolumeChanges);
    }
    instances_using(&slots.desired, &slots.assignment, name).next().is_none()
}

/// Marks the assignment as changed if its volumes differ from `before`, so that a new version is
/// sent to the voters.
pub(super) fn record_volume_changes(slots: &mut Slots, before: &SortedMap<VolumeName, Volume>) {
    if slots.assignment.volumes != *before {
        slots.has_changed = true;
        slots.replan = true;
        slots.last_volume_decision = slots.next_version.sequence;
    }
}

/// Publishes a volume event under the first spec that uses the volume, which is where users look
/// for it.
pub(super) fn publish(slots: &mut Slots, name: &VolumeName, decision: VolumeDecision) {
    let spec = specs_using(&slots.desired, name).first().map(|(spec, _)| *spec);
    let volume = VolumeId { project: slots.project.clone(), name: name.clone() };
    let decision = Decision::Volume(volume, decision);
    slots.events.push(DecisionEvent { spec, instance: None, decision });
}

/// Returns a placeholder instance ID for a volume that is being created. Node capacity is reserved
/// per instance ID, so the volume needs one to hold a reservation.
pub(crate) fn reservation_id(target: Location) -> InstanceId {
    InstanceId::from_u128(u128::from(target.epoch.number) << 32 | u128::from(target.epoch.nonce))
}

impl Controller for VolumeController {
    fn set_requests(&mut self, _: &mut Slots, requests: &Requests) {
        self.requests.clone_from(&requests.volumes);
    }

    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        self.reconcile_volumes(slots, cluster, &[]);
        self.retry_on_repaired_volumes(slots, cluster);
    }

    fn after_placement(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let creations = std::mem::take(&mut slots.obstacles.missing_volumes);
        if !creations.is_empty() {
            self.reconcile_volumes(slots, cluster, &creations);
        }
    }

    fn collect_effects(
        &mut self,
        slots: &Slots,
        cluster: &ClusterView,
        confirmed: Version,
    ) -> Vec<Effect> {
        let mut sender = std::mem::take(&mut self.orders);
        let orders = || self.orders(cluster, &slots.desired, &slots.assignment);
        let effects = sender.send(slots, cluster, confirmed, orders);
        self.orders = sender;
        effects
    }

    fn next_due(&self, slots: &Slots, _: &ClusterView) -> Option<Time> {
        slots.next_deadline(self.orders.next_due())
    }
}

impl VolumeController {
    /// Resets the backoff of specs whose volumes were repaired. Otherwise a database that crashed
    /// on a full or damaged volume would stay down for minutes after an operator frees space or
    /// restores a snapshot.
    fn retry_on_repaired_volumes(&mut self, slots: &mut Slots, cluster: &ClusterView) {
        for name in self.find_repaired(cluster, &slots.assignment) {
            let failing = slots.assignment.specs.iter().filter(|(spec, entry)| {
                let desired = slots.desired.get(spec);
                desired.is_some_and(|desired| desired.requirements.volume(&name).is_some())
                    && (entry.failed_starts > 0
                        || entry.slots.values().any(|slot| slot.early_exits > 0))
            });
            for spec in failing.map(|(spec, _)| *spec).collect::<Vec<_>>() {
                slots.reset_backoff(spec);
            }
        }
    }

    /// Runs a volume reconciliation pass ([`VolumeStep`]), then publishes its events, stops the
    /// affected instances and records the nodes that failed.
    fn reconcile_volumes(
        &mut self,
        slots: &mut Slots,
        cluster: &mut ClusterView,
        creations: &[(SpecId, NodeKey)],
    ) {
        let before = slots.assignment.volumes.clone();
        let restore = |slots: &Slots| slots.assignment.deployment.as_ref()?.restore.clone();
        let restore_before = restore(slots);
        let mut volumes = VolumeStep {
            controller: self,
            cluster,
            desired: &slots.desired,
            assignment: &mut slots.assignment,
            changes: VolumeChanges::default(),
        };
        volumes.run(creations);

        let VolumeChanges { events, stops, rejections } = volumes.changes;
        record_volume_changes(slots, &before);
        slots.has_changed |= restore(slots) != restore_before;
        for (name, decision) in events {
            publish(slots, &name, decision);
        }
        for id in stops {
            slots.stop(id, StopReason::VolumeChanges);
        }
        for (spec, node, reason) in rejections {
            slots.obstacles.rejections.entry(spec).or_default().push((
                node,
                reason,
                slots.now + VOLUME_FAILURE_BACKOFF,
            ));
        }
    }

    /// Creates the controller. `seed` must be unique across owners.
    pub(crate) fn new(project: ProjectName, seed: u64) -> VolumeController {
        let (requests, tried_sizes, observed, orders) = Default::default();
        VolumeController { project, requests, rng: Prng(seed), tried_sizes, observed, orders }
    }

    /// Returns the volumes that have recovered since the last call: they are no longer full, or now
    /// use a different copy of their data.
    pub(crate) fn find_repaired(
        &mut self,
        cluster: &ClusterView,
        assignment: &Assignment,
    ) -> Vec<VolumeName> {
        self.observed.retain(|name, _| assignment.volumes.contains_key(name));
        let mut repaired = Vec::new();
        for (name, volume) in &assignment.volumes {
            if let Some(copy) = volume.current
                && let Some(state) = cluster.copy(copy, &self.project, name)
                && state.is_intact()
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
        VolumeId { project: self.project.clone(), name: name.clone() }
    }

    fn orders(
        &self,
        cluster: &ClusterView,
        desired: &DesiredState,
        assignment: &Assignment,
    ) -> Vec<(NodeKey, VolumeOrder)> {
        let mut orders = Vec::new();
        for (name, volume) in &assignment.volumes {
            orders.extend(self.deletions(cluster, name, volume));
            let is_free = || instances_using(desired, assignment, name).next().is_none();
            if volume.operation.as_ref().is_some_and(|operation| !operation.is_final || is_free()) {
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
        let state = cluster.copy(Location { node, ..target }, &self.project, name);

        let order = match (kind, state) {
            (OperationKind::Create, None) => {
                VolumeOrder::Create { copy, size_bytes, snapshot: None }
            }
            (OperationKind::Restore { snapshot }, None) => {
                VolumeOrder::Create { copy, size_bytes, snapshot: Some(snapshot.to_string()) }
            }
            (OperationKind::Move, None | Some(CopyState::Sent { is_final: false })) => {
                let from = volume.current?.epoch;
                let to = target.node;
                if state.is_some() && !is_final {
                    return None;
                }
                VolumeOrder::Send { copy, size_bytes, from, to, is_final }
            }
            _ => return None,
        };
        Some((node, order))
    }

    /// Returns the commands that delete obsolete volume copies. The commands also clean up any data
    /// that is left on the source node after a volume operation has finished.
    fn deletions(
        &self,
        cluster: &ClusterView,
        name: &VolumeName,
        volume: &Volume,
    ) -> Vec<(NodeKey, VolumeOrder)> {
        // Keep obsolete copies until the current ones are known to be healthy.
        let secondary =
            volume.replica.as_ref().and_then(|replica| Some((replica.copy?, replica.sync_state)));
        let is_safe = volume
            .current
            .is_none_or(|current| cluster.has_intact_copy(current, &self.project, name))
            && secondary.is_none_or(|(_, sync_state)| sync_state == SyncState::Current);
        let target = volume.operation.as_ref().map(|operation| operation.target.epoch);
        let next_replica = volume.replica.as_ref().and_then(|replica| replica.next);
        let unneeded = cluster.copies(&self.project, name).filter(|(copy, state)| match state {
            _ if state.is_complete() => is_safe && volume.obsolete.contains(&copy.epoch),
            _ if secondary.is_some_and(|(replica, _)| replica == *copy) => false,
            _ if next_replica == Some(*copy) => false,
            CopyState::Deleting => false,
            _ => Some(*copy) != volume.current && Some(copy.epoch) != target,
        });

        // The report may be stale. The copy could be complete by now and hold data that exists
        // nowhere else.
        let is_known = |(copy, state): &(Location, &CopyState)| {
            // The source of a finished move holds only a marker, which can be deleted even after a
            // restore has replaced the moved copy.
            let mut copies = cluster.copies(&self.project, name);
            let has_arrived = matches!(state, CopyState::Sent { .. })
                && copies.any(|(other, state)| other.epoch == copy.epoch && state.is_complete());
            // An incomplete replica can never complete without its primary.
            has_arrived
                || state.replica_state().is_some() && copy.epoch.number <= volume.last_number
                || volume.obsolete.contains(&copy.epoch)
                || volume.current.is_some_and(|current| current.epoch == copy.epoch)
        };

        let delete = |Location { node, epoch }| {
            (node, VolumeOrder::Delete { copy: VolumeCopy { volume: self.id(name), epoch } })
        };
        unneeded.filter(is_known).map(|(copy, _)| delete(copy)).collect()
    }
}
