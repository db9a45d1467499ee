//! The owner node's working copy of a project's assignment.
//!
//! Only this module places instances in slots, changes their phase, or removes them. Changes are
//! collected in the next version of the record, which is then proposed to the voters. The resulting
//! commands are sent to nodes only after a quorum has persisted that version.

use std::mem::take;
use std::sync::Arc;

use conduct_model::{
    Digest, Ejection, InstanceId, NodeKey, ProjectName, Replica, Restart, SortedMap, SortedSet,
    SpecId, Time, TimeSpan, mix,
};

use crate::assignment::{
    AppliedScale, AssignedInstance, Assignment, DesiredSpec, DesiredState, Epoch, IdleReplica,
    Initialization, LoadId, Phase, Scale, Slot, SlotContent, SlotId, SpecAssignment, StopReason,
    Version, VolumeFilter, node_hash, spec_hash,
};
use crate::backoff::CrashLoops;
use crate::cluster_view::Rejection;
use crate::explain::{Decision, DecisionEvent};

/// How often a project's owner node resends messages. It resends an assignment until a quorum has
/// stored it, and a command until the target node has executed it.
pub(crate) const RESEND_INTERVAL: TimeSpan = TimeSpan::secs(1);

/// How many stopped bundles of a system keep their count of 0, which ConductR's API shows.
const STOPPED_BUNDLES_MAX: usize = 64;

/// The working state of one owned project, shared by its reconciler and all controllers.
#[derive(Debug)]
pub(crate) struct Slots {
    pub(crate) project: ProjectName,
    /// Salt for deriving instance IDs. The owner node's election epoch is not enough to make them
    /// unique, because an epoch number can be reused once all nodes have forgotten it.
    salt: u64,
    pub(crate) owned_since: Time,
    pub(crate) now: Time,
    /// The loaded specs, with the counts that follow from the assignment.
    pub(crate) desired: DesiredState,
    /// The project's specs that are missing from the desired state only because their records crash
    /// this node. Their running instances are left alone, and releases wait.
    pub(crate) skipped: SortedSet<SpecId>,
    /// The project's assignment, including changes that a quorum has not persisted yet. A
    /// controller that modifies it directly must set `has_changed`.
    pub(crate) assignment: Assignment,
    /// Version that the assignment will have when the pending changes are sent to the voters.
    pub(crate) next_version: Version,
    /// The highest logical timestamp ([`AssignedInstance::since`]) given to an instance so far.
    pub(crate) highest_since: u64,
    /// Whether the assignment has changes that have not been proposed yet.
    pub(crate) has_changed: bool,
    /// Whether the planning inputs may have changed since the last plan.
    pub(crate) replan: bool,
    /// Sequence number of the last scheduling decision that changed a volume. Volume commands are
    /// held back until a quorum has persisted that decision.
    pub(crate) last_volume_decision: u64,
    pub(crate) memory: SortedMap<SlotId, SlotMemory>,
    /// Instances that should run according to the last assignment that a quorum confirmed.
    pub(crate) confirmed_instances: SortedSet<InstanceId>,
    /// The instance that is being moved to spread its service more evenly, and the node that it is
    /// moving to.
    pub(crate) spread_move: Option<(InstanceId, NodeKey)>,
    pub(crate) crash_loops: CrashLoops,
    /// Until when a failure of each newly deployed service can be final under
    /// [`Restart::IfLongRunning`]. Not replicated: a new owner restarts the service.
    pub(crate) first_runs: SortedMap<SpecId, Time>,
    /// Specs that have not become ready since a node failure or a volume move stopped one of their
    /// instances, and since when. Not replicated: under a new owner, other services wait for their
    /// backoff.
    pub(crate) interrupted: SortedMap<SpecId, Time>,
    pub(crate) obstacles: Obstacles,
    pub(crate) events: Vec<DecisionEvent>,
}

/// Conditions that currently block the placement of instances.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    /// For each spec, the nodes that rejected it, with the reason and the time until which
    /// placement skips the node.
    pub(crate) rejections: SortedMap<SpecId, Vec<(NodeKey, Rejection, Time)>>,
    /// Specs whose volumes must be created first, with the node chosen for each.
    pub(crate) missing_volumes: Vec<(SpecId, NodeKey)>,
}

/// The owner's in-memory state for an instance slot. This state is not replicated. Times use the
/// owner's clock unless noted otherwise.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlotMemory {
    /// Sequence number of the last scheduling decision about this instance. Commands for the
    /// instance are held back until a quorum has persisted that decision.
    pub(crate) last_decision: u64,
    /// Whether this owner placed the instance, and it has not run before. Any other pending instance
    /// may have been reset because of a stale report.
    pub(crate) is_new: bool,
    /// Earliest time at which the slot's next instance may be placed.
    pub(crate) restart_at: Time,
    /// Time at which the node last reported the instance as prepared, on the node's clock.
    pub(crate) prepared_at: Option<Time>,
    pub(crate) last_order: Option<(OrderKind, Time)>,
    /// Time at which the node was first ordered to start the instance.
    pub(crate) start_ordered: Option<Time>,
    /// Time at which a scheduled job in this slot times out.
    pub(crate) job_deadline: Option<Time>,
    /// Deadline for the instance's start, or `None` if no start command has been sent. Until then,
    /// the scheduler assumes that the instance may be starting, even if its node has not reported
    /// that yet.
    pub(crate) starting_until: Option<Time>,
    /// When a service that used to work exited without being restarted.
    pub(crate) exited_at: Option<Time>,
}

impl SlotMemory {
    /// Reconstructs a slot's state for a new owner. Any restart delay starts over.
    fn from_slot(now: Time, slot: &Slot) -> SlotMemory {
        let delay = match &slot.content {
            SlotContent::Empty { delay, .. } => *delay,
            SlotContent::Assigned(_) | SlotContent::Completed => TimeSpan::ZERO,
        };
        SlotMemory { restart_at: now + delay, ..SlotMemory::default() }
    }
}

/// The type of an instance command: an [`Action`] without its payload. Used to detect whether the
/// same command is being resent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OrderKind {
    Prepare,
    Start { prepared_at: Time },
    Stop,
    Report,
}

impl Slots {
    /// Creates a project's scheduling state from the latest assignment read from a quorum.
    /// `generation` identifies the current run of this node's daemon.
    pub(crate) fn new(
        now: Time,
        generation: u64,
        project: ProjectName,
        epoch: Epoch,
        assignment: Option<Arc<Assignment>>,
    ) -> Slots {
        let empty = || Assignment::empty(Version { epoch, sequence: 0 });
        let assignment = assignment.map_or_else(empty, Arc::unwrap_or_clone);
        let memory = assignment.slots().map(|(id, slot)| (id, SlotMemory::from_slot(now, slot)));

        Slots {
            project,
            salt: mix(generation) ^ now.as_millis(),
            owned_since: now,
            now,
            desired: DesiredState::new(),
            skipped: SortedSet::new(),
            next_version: Version { epoch, sequence: 1 },
            highest_since: assignment
                .instances()
                .map(|(_, assigned)| assigned.since)
                .max()
                .unwrap_or(0),
            // Always make an initial proposal, so that all nodes learn about the new owner.
            has_changed: true,
            replan: true,
            last_volume_decision: 0,
            memory: memory.collect(),
            confirmed_instances: assignment.allowed_instances(),
            spread_move: None,
            crash_loops: CrashLoops::new(now),
            first_runs: SortedMap::new(),
            interrupted: SortedMap::new(),
            obstacles: Obstacles::default(),
            events: Vec::new(),
            assignment,
        }
    }

    /// Returns a random seed that is unique to this owner.
    pub(crate) fn seed(&self) -> u64 {
        let epoch = self.next_version.epoch;
        self.salt ^ mix(epoch.number) ^ node_hash(&epoch.owner)
    }

    pub(crate) fn set_desired(&mut self, mut desired: DesiredState) {
        self.assignment.apply_scales(&mut desired);
        let before = std::mem::replace(&mut self.desired, desired);
        self.replan = true;
        self.interrupted.retain(|spec, _| self.desired.contains_key(spec));

        for (spec, desired) in self.desired.clone() {
            let previous = before.get(&spec);
            let has_new_secret = previous.is_some_and(|old| old.secrets != desired.secrets);
            if previous.is_none() || has_new_secret {
                self.crash_loops.record_change(&self.assignment, Some(spec));
            }
            if has_new_secret
                && self.assignment.secrets_release(spec).is_none()
                && self.assignment.specs.get(&spec).is_some_and(|entry| entry.failed_starts > 0)
            {
                // Completed instances stay completed, because they no longer count against quotas.
                self.reset_backoff(spec);
            }
        }

        for (spec, assigned) in &mut self.assignment.specs {
            // Clear the errors of specs that are no longer loaded.
            let is_loaded = self.desired.contains_key(spec) || self.skipped.contains(spec);
            if !is_loaded && assigned.has_error() {
                let slots = take(&mut assigned.slots);
                let scale = assigned.scale;
                *assigned = SpecAssignment { slots, scale, ..SpecAssignment::default() };
                self.has_changed = true;
            }
        }
    }

    /// Sets the count of a loaded spec. This also resets its backoff, reruns its completed instances
    /// and discards the autoscaler's decision.
    pub(crate) fn set_scale(&mut self, spec: SpecId, count: u32, affinity: Option<SpecId>) {
        let Some(desired) = self.desired.get(&spec) else { return };
        let Some((&oldest, &newest)) = desired.loads.first().zip(desired.loads.last()) else {
            return;
        };
        let loads = [oldest, newest];
        let is_kept = count > 0 || desired.requirements.service().is_none();
        let scales = self.assignment.specs.values().filter_map(|entry| entry.scale);
        let revision = scales.map(|scale| scale.revision.saturating_add(1)).max().unwrap_or(0);

        self.replace_scale(spec, is_kept.then_some(Scale { count, affinity, loads, revision }));
        self.crash_loops.record_change(&self.assignment, Some(spec));

        let scales = self.assignment.specs.values_mut().map(|entry| &mut entry.scale);
        let mut stopped =
            Vec::from_iter(scales.filter(|scale| scale.is_some_and(|own| own.count == 0)));
        stopped.sort_by_key(|scale| scale.map(|own| own.revision));
        stopped.into_iter().rev().skip(STOPPED_BUNDLES_MAX).for_each(|scale| *scale = None);
    }

    /// Applies a client's scale request, and remembers it.
    pub(crate) fn apply_scale_request(
        &mut self,
        spec: SpecId,
        count: u32,
        affinity: Option<SpecId>,
        applied: AppliedScale,
    ) {
        self.set_scale(spec, count, affinity);

        // A restore starts the services of a project without deploying them.
        if let Some(deployment) = &mut self.assignment.deployment {
            deployment.has_served |=
                self.desired.get(&spec).is_some_and(DesiredSpec::is_started_service);
        }

        let recent = &mut self.assignment.applied_scales;
        recent.push(applied);
        recent.drain(..recent.len().saturating_sub(AppliedScale::COUNT_MAX));
    }

    /// Forgets the count and the failures of a spec, if the count depends on these removed loads.
    pub(crate) fn forget_loads(&mut self, spec: SpecId, loads: [LoadId; 2]) {
        if self.assignment.requested(spec, &loads).is_some_and(|scale| scale.loads == loads) {
            self.replace_scale(spec, None);
            self.spec_mut(spec).restarts = 0;
        }
    }

    fn replace_scale(&mut self, spec: SpecId, scale: Option<Scale>) {
        let entry = self.spec_mut(spec);
        entry.scale = scale;
        entry.autoscaled = None;
        self.reset_spec(spec);
        self.assignment.apply_scales(&mut self.desired);
    }

    /// Resets a spec's backoff, and lets its completed instances run again.
    pub(crate) fn reset_spec(&mut self, spec: SpecId) {
        self.spec_mut(spec).slots.retain(|_, slot| slot.content != SlotContent::Completed);
        self.reset_backoff(spec);
    }

    /// Resets a spec's failure counters and restart delays, so that missing instances start
    /// immediately.
    pub(crate) fn reset_backoff(&mut self, spec: SpecId) {
        self.crash_loops.reset(spec);
        let assigned = self.spec_mut(spec);
        let was_crash_loop = assigned.is_crash_loop();
        for slot in assigned.slots.values_mut() {
            slot.early_exits = 0;
        }
        *assigned = SpecAssignment {
            slots: take(&mut assigned.slots),
            scale: assigned.scale,
            missing: assigned.missing,
            restarts: assigned.restarts,
            is_established: assigned.is_established,
            autoscaled: assigned.autoscaled,
            ..SpecAssignment::default()
        };

        let is_in_spec = |id: &SlotId| id.spec == spec;
        for (_, memory) in self.memory.iter_mut().filter(|(id, _)| is_in_spec(id)) {
            memory.restart_at = self.now;
        }
        if was_crash_loop {
            self.publish_spec_event(spec, Decision::Retried);
        }
    }

    /// Snapshots the assignment with all pending changes as the next version.
    pub(crate) fn next_proposal(&mut self) -> Arc<Assignment> {
        let Slots { assignment, desired, skipped, .. } = self;
        assignment.specs.retain(|spec, assigned| {
            // The record that loads the spec may not have reached this node yet.
            assigned.scale.is_some()
                || skipped.contains(spec)
                || !assigned.is_empty()
                    && (desired.contains_key(spec) || !assigned.slots.is_empty())
        });
        self.assignment.idle_replicas.retain(|_, idle| !idle.is_empty());
        self.assignment.unconfirmed = self
            .confirmed_instances
            .difference(&self.assignment.desired_instances())
            .copied()
            .collect();
        self.assignment.version = self.next_version;
        self.next_version = self.next_version.next();
        self.has_changed = false;
        Arc::new(self.assignment.clone())
    }

    /// Records that a quorum has persisted the assignment `decision`. Any instances that it stops
    /// are still marked as unconfirmed in that version. A new version is therefore scheduled to
    /// tell the nodes that the stops are final.
    pub(crate) fn handle_confirmed(&mut self, decision: &Assignment) {
        self.confirmed_instances = decision.desired_instances();
        self.has_changed |= !decision.unconfirmed.is_empty();
    }

    // Queries.

    /// Returns the earliest of `times` that is still in the future.
    pub(crate) fn next_deadline(&self, times: impl IntoIterator<Item = Time>) -> Option<Time> {
        times.into_iter().filter(|at| *at > self.now).min()
    }

    /// Returns whether `spec` is exclusive, meaning that it must never run more instances than
    /// requested. The settings of an unloaded spec are no longer known, so it counts as exclusive
    /// to be safe. So does a job of a deployment, whose next run must not overlap with it.
    pub(crate) fn is_exclusive(&self, spec: SpecId) -> bool {
        let planned = self.assignment.deployment.as_ref().and_then(|state| state.specs.get(&spec));
        self.desired.get(&spec).is_none_or(|desired| desired.requirements.exclusive)
            || planned.is_some_and(|planned| planned.job.is_some())
    }

    pub(crate) fn restart_policy(&self, spec: SpecId) -> Restart {
        self.desired.get(&spec).map_or_default(|desired| desired.requirements.lifecycle.restart)
    }

    pub(crate) fn has_volumes(&self, spec: SpecId) -> bool {
        self.desired
            .get(&spec)
            .is_some_and(|desired| desired.requirements.local_volumes().next().is_some())
    }

    /// Returns whether the assigned node may already have started the instance. If so, simply
    /// reassigning the instance to another node could leave it running twice.
    pub(crate) fn may_have_started(&self, id: SlotId, assigned: &AssignedInstance) -> bool {
        match assigned.phase {
            Phase::Pending => false,
            Phase::HoldsGate => {
                self.memory.get(&id).is_some_and(|memory| memory.starting_until.is_some())
            }
            Phase::Overdue | Phase::Running | Phase::Stopping(_) => true,
        }
    }

    /// Returns whether an instance must keep its slot even if it has exited or its node is down,
    /// because its restart policy is unknown.
    pub(crate) fn is_held(&self, id: SlotId, assigned: &AssignedInstance) -> bool {
        self.skipped.contains(&id.spec) && assigned.phase == Phase::Running
    }

    /// Returns whether `spec` is backing off after failed starts.
    pub(crate) fn is_backing_off(&self, spec: SpecId) -> bool {
        let assigned = self.assignment.specs.get(&spec);
        assigned.is_some_and(|assigned| {
            if assigned.is_crash_loop() {
                self.crash_loops.retrying != Some(spec)
            } else {
                self.crash_loops.starts_at(spec) > self.now
            }
        })
    }

    /// Returns the crash-looping specs with a nonzero scale.
    pub(crate) fn crash_looping(&self) -> SortedSet<SpecId> {
        let is_desired = |spec| self.desired.get(spec).is_some_and(|desired| desired.scale > 0);
        let specs = self.assignment.specs.iter();
        let looping = specs.filter(|(spec, entry)| entry.is_crash_loop() && is_desired(spec));
        looping.map(|(spec, _)| *spec).collect()
    }

    /// Derives a globally unique ID for a new instance in `slot`, without coordinating with other
    /// nodes.
    pub(crate) fn new_instance_id(&self, slot: SlotId) -> InstanceId {
        let project = &self.project;
        let version = self.next_version;
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(project.as_str().as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(&version.epoch.number.to_be_bytes());
        bytes.extend_from_slice(version.epoch.owner.digest().as_bytes());
        bytes.extend_from_slice(&version.sequence.to_be_bytes());
        bytes.extend_from_slice(&self.salt.to_be_bytes());
        bytes.extend_from_slice(slot.spec.archive.as_bytes());
        if let Some(configuration) = &slot.spec.configuration {
            bytes.extend_from_slice(configuration.as_bytes());
        }
        bytes.extend_from_slice(&slot.number.to_be_bytes());

        let mut name = [0; 16];
        name.copy_from_slice(&Digest::of(&bytes).as_bytes()[..16]);
        InstanceId::from_u128(u128::from_be_bytes(name))
    }

    // Slot mutations.

    pub(crate) fn place(
        &mut self,
        id: SlotId,
        instance: InstanceId,
        node: NodeKey,
        replica: Option<Replica>,
    ) {
        let data_node = replica.and_then(|replica| self.anonymous_volume_node(id.spec, replica));
        self.occupy_replica(id.spec, replica);
        self.highest_since = self.highest_since.saturating_add(1);
        let phase = Phase::Pending;
        let since = self.highest_since;
        let volumes = VolumeFilter::of(&self.desired[&id.spec].requirements);
        let assigned = AssignedInstance {
            node,
            instance,
            phase,
            since,
            moving: false,
            replica,
            volumes,
            ejection: None,
        };
        let early_exits = self.assignment.slot(id).map_or(0, |slot| slot.early_exits);
        let slot = Slot { content: SlotContent::Assigned(assigned), early_exits };
        self.spec_mut(id.spec).slots.insert(id.number, slot);
        self.reset(id);
        self.memory_mut(id).is_new = true;
        self.publish(id, &assigned, Decision::Placed { on: node });
        if let Some(on) = data_node.filter(|on| *on != node) {
            self.publish(id, &assigned, Decision::LeftVolumes { on });
        }
    }

    /// Returns the node on which a replica last had its anonymous volumes.
    fn anonymous_volume_node(&self, spec: SpecId, replica: Replica) -> Option<NodeKey> {
        let own = &self.desired.get(&spec)?.requirements;
        if !own.has_anonymous_volumes {
            return None;
        }

        let service = own.service()?;
        let live = self.assignment.replicas_of(&self.desired, service);
        let idle = self.assignment.idle_replicas.get(service).into_iter().flatten();
        live.map(|(_, assigned, other)| (other, assigned.node))
            .chain(idle.map(|last| (last.replica, last.node)))
            .find_map(|(other, node)| (other.volumes == replica.volumes).then_some(node))
    }

    /// Adds an instance back to the project's assignment. Used when a node that was declared down
    /// returns with the instance still running.
    pub(crate) fn reinstate(&mut self, spec: SpecId, assigned: AssignedInstance) {
        self.occupy_replica(spec, assigned.replica);
        let is_job = self.restart_policy(spec) == Restart::Never;
        let SpecAssignment { slots, last_failure, .. } = self.spec_mut(spec);
        // Jobs are not replaced, so this one was marked as completed when its node went down.
        let completed =
            slots.iter().find(|(_, slot)| is_job && slot.content == SlotContent::Completed);
        if let Some((&number, _)) = completed {
            slots.remove(&number);
            *last_failure = None;
        }

        let number = (0..)
            .find(|number| !slots.contains_key(number))
            .expect("the number of slots is bounded");
        slots.insert(number, Slot { content: SlotContent::Assigned(assigned), early_exits: 0 });
        let id = SlotId { spec, number };
        self.set_phase(id, Phase::Running);
        self.publish(id, &assigned, Decision::Returned);
    }

    /// Resets an instance to `Pending`, so that it waits for the start gate.
    pub(crate) fn reset(&mut self, id: SlotId) {
        self.memory.insert(id, SlotMemory::default());
        self.set_phase(id, Phase::Pending);
    }

    pub(crate) fn set_ejection(&mut self, id: SlotId, ejection: Option<Ejection>) {
        if let Some(SlotContent::Assigned(assigned)) =
            self.slot_mut(id).map(|slot| &mut slot.content)
        {
            assigned.ejection = ejection;
        }
    }

    pub(crate) fn set_moving(&mut self, id: SlotId, moving: bool) {
        if let Some(SlotContent::Assigned(assigned)) =
            self.slot_mut(id).map(|slot| &mut slot.content)
        {
            assigned.moving = moving;
            let assigned = *assigned;
            if moving {
                self.publish(id, &assigned, Decision::Moving);
            }
        }
    }

    /// Records the failure of an instance that had become ready. Returns the slot's updated count
    /// of consecutive early exits ([`Slot::early_exits`]).
    pub(crate) fn record_exit(&mut self, id: SlotId, was_early: bool) -> Option<u32> {
        let slot = self.slot_mut(id)?;
        slot.early_exits = if was_early { slot.early_exits.saturating_add(1) } else { 1 };
        Some(slot.early_exits)
    }

    pub(crate) fn set_phase(&mut self, id: SlotId, phase: Phase) {
        let since = self.highest_since.saturating_add(1);
        if let Some(SlotContent::Assigned(assigned)) =
            self.slot_mut(id).map(|slot| &mut slot.content)
        {
            assigned.phase = phase;
            if phase == Phase::HoldsGate {
                assigned.since = since;
                self.highest_since = since;
            }
        }
    }

    pub(crate) fn stop(&mut self, id: SlotId, reason: StopReason) {
        let assigned = self.assignment.slot(id).and_then(Slot::assigned).copied();
        if let Some(assigned) = assigned {
            self.publish(id, &assigned, Decision::Stopping(reason));
            if self.may_have_started(id, &assigned) {
                self.record_interruption(id.spec);
            }
            self.set_phase(id, Phase::Stopping(reason));
        }
    }

    /// Marks the new volumes of a database that is stopped during its first start.
    fn record_interruption(&mut self, spec: SpecId) {
        let Some(DesiredSpec { requirements, .. }) = self.desired.get(&spec) else { return };
        if !self.assignment.is_initializing(spec, requirements) {
            return;
        }
        for name in requirements.database_volumes() {
            if let Some(volume) = self.assignment.volumes.get_mut(name)
                && volume.initialization == Initialization::Pending
            {
                volume.initialization = Initialization::Interrupted;
            }
        }
    }

    pub(crate) fn complete(&mut self, id: SlotId, assigned: &AssignedInstance) {
        self.vacate_replica(id);
        if assigned.moving || !self.desired.contains_key(&id.spec) {
            self.remove_slot(id);
        } else if let Some(slot) = self.slot_mut(id) {
            slot.content = SlotContent::Completed;
            slot.early_exits = 0;
        }
    }

    /// Empties the slot. Its next instance is placed after `delay`.
    pub(crate) fn empty_slot(&mut self, id: SlotId, last_node: NodeKey, delay: TimeSpan) {
        self.vacate_replica(id);
        let restart_at = self.now + delay;
        self.memory.insert(id, SlotMemory { restart_at, ..SlotMemory::default() });
        if let Some(slot) = self.slot_mut(id) {
            slot.content = SlotContent::Empty { last_node, delay };
        }
    }

    pub(crate) fn remove_slot(&mut self, id: SlotId) {
        self.vacate_replica(id);
        self.memory.remove(&id);
        if self.assignment.slot(id).is_some() {
            self.spec_mut(id.spec).slots.remove(&id.number);
        }
    }

    fn occupy_replica(&mut self, spec: SpecId, replica: Option<Replica>) {
        let service = self.desired.get(&spec).and_then(|desired| desired.requirements.service());
        if let Some((service, replica)) = service.zip(replica)
            && let Some(idle) = self.assignment.idle_replicas.get_mut(service)
        {
            idle.retain(|last| last.replica.number != replica.number);
        }
    }

    /// Remembers the replica of an instance that leaves its slot, unless it has been replaced.
    fn vacate_replica(&mut self, id: SlotId) {
        let Some(own) = self.desired.get(&id.spec).map(|desired| &desired.requirements) else {
            return;
        };
        let assigned = self.assignment.slot(id).and_then(Slot::assigned);
        let left = assigned.and_then(|assigned| Some((assigned.replica?, assigned.node)));
        let Some((service, (replica, node))) = own.service().zip(left) else { return };
        if self
            .assignment
            .replicas_of(&self.desired, service)
            .any(|(slot, _, other)| slot != id && other.number == replica.number)
        {
            return;
        }

        let idle = self.assignment.idle_replicas.entry(service.to_owned()).or_default();
        if let Err(index) = idle.binary_search_by_key(&replica.number, |last| last.replica.number) {
            let spec = spec_hash(id.spec);
            let has_volumes = own.has_anonymous_volumes;
            idle.insert(
                index,
                IdleReplica {
                    replica,
                    node,
                    spec,
                    slot: id.number,
                    has_volumes,
                    stop_status: None,
                },
            );
        }
    }

    /// Forgets the replicas of all other services, so that a later service with the same name
    /// inherits nothing, not even from an instance that has yet to exit.
    pub(crate) fn retain_replicas(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.assignment.idle_replicas.retain(|service, _| is_kept(service));
        for (spec, entry) in &mut self.assignment.specs {
            let service = self.desired.get(spec).and_then(|own| own.requirements.service());
            if service.is_some_and(&is_kept) {
                continue;
            }
            for slot in entry.slots.values_mut() {
                if let SlotContent::Assigned(assigned) = &mut slot.content
                    && assigned.is_stopping()
                {
                    assigned.replica = None;
                }
            }
        }
    }

    /// Returns a mutable reference to an instance's slot. No commands are sent for that instance
    /// until a quorum has persisted the change.
    fn slot_mut(&mut self, id: SlotId) -> Option<&mut Slot> {
        self.assignment.slot(id)?;
        let sequence = self.next_version.sequence;
        self.memory_mut(id).last_decision = sequence;
        self.spec_mut(id.spec).slots.get_mut(&id.number)
    }

    /// Returns a mutable reference to a spec's entry in the assignment, creating the entry if
    /// needed. Marks the assignment as changed.
    pub(crate) fn spec_mut(&mut self, spec: SpecId) -> &mut SpecAssignment {
        self.has_changed = true;
        self.replan = true;
        self.assignment.specs.entry(spec).or_default()
    }

    pub(crate) fn memory_mut(&mut self, id: SlotId) -> &mut SlotMemory {
        self.memory.entry(id).or_default()
    }

    pub(crate) fn publish(&mut self, id: SlotId, assigned: &AssignedInstance, decision: Decision) {
        let spec = Some(id.spec);
        let instance = Some(assigned.instance);
        self.events.push(DecisionEvent { spec, instance, decision });
    }

    /// Publishes an event about a deployment. Events are listed by service, so it is filed under
    /// `service`, or else under any running service.
    pub(crate) fn publish_project_event(&mut self, service: Option<SpecId>, decision: Decision) {
        let mut running = self.desired.iter().filter(|(_, desired)| desired.requested > 0);
        let any = running.find(|(_, desired)| desired.requirements.service().is_some());
        let spec = service.or(any.map(|(id, _)| *id));
        self.events.push(DecisionEvent { spec, instance: None, decision });
    }

    pub(crate) fn publish_spec_event(&mut self, spec: SpecId, decision: Decision) {
        let spec = Some(spec);
        self.events.push(DecisionEvent { spec, instance: None, decision });
    }
}
