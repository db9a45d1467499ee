//! The assignment of one system while its owner changes it.
//!
//! Only this file puts an instance into a slot, changes its phase, or takes it out. Each change
//! becomes part of the next proposal, and the orders that follow from it wait until a quorum has it.

use std::mem::take;
use std::sync::Arc;

use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, Restart, SortedMap, SortedSet, Span, SystemName, Time,
    VolumeName,
};

use crate::assignment::{
    Assigned, Assignment, BundleAssignment, Content, DesiredState, Epoch, Phase, Slot, SlotId,
    StopReason, Version, hash_of_node, mix,
};
use crate::backoff::CrashLoops;
use crate::cluster_view::Rejection;
use crate::explain::{Decision, DecisionEvent};
use crate::quotas::Excess;

/// After this time an unconfirmed proposal is proposed again, and an order that was not obeyed is
/// sent again.
pub(crate) const REPEAT_SPAN: Span = Span::secs(1);

/// What all parts of an owner share.
#[derive(Debug)]
pub(crate) struct Slots {
    pub(crate) system: SystemName,
    /// Makes the names of instances unique even where an epoch is used twice, because all nodes had
    /// forgotten it.
    salt: u64,
    pub(crate) began: Time,
    pub(crate) now: Time,
    /// What the records of the scales say.
    pub(crate) recorded: DesiredState,
    /// What users have asked for: the same with the scales of applies.
    pub(crate) requested: DesiredState,
    /// The same with the scales that controllers set.
    pub(crate) desired: DesiredState,
    /// As decided, whether confirmed or not. A controller that changes its own part sets `has_changed`.
    pub(crate) assignment: Assignment,
    /// The decision that changes now become part of.
    pub(crate) next_version: Version,
    /// The highest [`Assigned::since`].
    pub(crate) highest_since: u64,
    /// Whether there is something to propose.
    pub(crate) has_changed: bool,
    /// Whether another plan could differ from the last one.
    pub(crate) replan: bool,
    /// The number of the decision that last changed a volume: orders wait until that is confirmed.
    pub(crate) volumes_decided: u64,
    pub(crate) memory: SortedMap<SlotId, SlotMemory>,
    /// The instances that run on if no further decision is confirmed.
    pub(crate) confirmed_instances: SortedSet<InstanceId>,
    /// The instance that moves to another node because that spreads its service better.
    pub(crate) move_back: Option<(InstanceId, NodeKey)>,
    pub(crate) crash_loops: CrashLoops,
    pub(crate) obstacles: Obstacles,
    pub(crate) events: Vec<DecisionEvent>,
}

/// Why instances are not placed.
#[derive(Debug, Default)]
pub(crate) struct Obstacles {
    /// Who rejected a bundle, and until when it is not asked again.
    pub(crate) rejections: SortedMap<BundleId, Vec<(NodeKey, Rejection, Time)>>,
    /// Bundles whose volumes have to be created first, and on which nodes.
    pub(crate) missing_volumes: Vec<(BundleId, NodeKey)>,
    /// The volumes that a quota has no room for.
    pub(crate) volumes_over_quota: SortedMap<VolumeName, Excess>,
    /// Bundles that the last plan could not place completely.
    pub(crate) unplaced: SortedSet<BundleId>,
}

/// What an owner remembers of a slot beyond its record, by its own clock.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlotMemory {
    /// The number of the decision that last changed it: orders wait until that is confirmed.
    pub(crate) last_decision: u64,
    /// The next instance waits until then.
    pub(crate) restart_at: Time,
    /// When the node last said that the instance was prepared, by the node's clock.
    pub(crate) prepared_at: Option<Time>,
    pub(crate) last_order: Option<(OrderKind, Time)>,
    /// When it was first ordered to start.
    pub(crate) start_ordered: Option<Time>,
    /// When the time limit of its job is over.
    pub(crate) time_limit: Option<Time>,
    /// Until then it may be starting, whatever its node says. `None` if no owner ordered it to start.
    pub(crate) starting_until: Option<Time>,
}

impl SlotMemory {
    /// What a new owner knows of a slot.
    fn restored(now: Time, slot: &Slot) -> SlotMemory {
        let delay = match &slot.content {
            Content::Empty { delay, .. } => *delay,
            Content::Assigned(_) | Content::Completed => Span::ZERO,
        };
        SlotMemory { restart_at: now + delay, ..SlotMemory::default() }
    }
}

/// An [`Action`] without what only the node needs to know: tells whether an order is repeated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OrderKind {
    Prepare,
    Start { prepared_at: Time },
    Stop,
    Report,
}

impl Slots {
    /// Begins with the latest assignment that a quorum knew. `generation` is that of this node.
    pub(crate) fn new(
        now: Time,
        generation: u64,
        (system, epoch): (SystemName, Epoch),
        assignment: Option<Arc<Assignment>>,
    ) -> Slots {
        let empty = || Assignment::empty(Version { epoch, sequence: 0 });
        let assignment = assignment.map_or_else(empty, Arc::unwrap_or_clone);
        let memory = assignment.slots().map(|(id, slot)| (id, SlotMemory::restored(now, slot)));
        Slots {
            system,
            salt: mix(generation) ^ now.as_millis(),
            began: now,
            now,
            recorded: DesiredState::new(),
            requested: DesiredState::new(),
            desired: DesiredState::new(),
            next_version: Version { epoch, sequence: 1 },
            highest_since: assignment.instances().map(|(_, it)| it.since).max().unwrap_or(0),
            // Proposed even if nothing changes: so everybody learns who the owner is.
            has_changed: true,
            replan: true,
            volumes_decided: 0,
            memory: memory.collect(),
            confirmed_instances: assignment.tolerated(),
            move_back: None,
            crash_loops: CrashLoops::new(now),
            obstacles: Obstacles::default(),
            events: Vec::new(),
            assignment,
        }
    }

    /// A number that no other owner has.
    pub(crate) fn seed(&self) -> u64 {
        let epoch = self.next_version.epoch;
        self.salt ^ mix(epoch.number) ^ hash_of_node(&epoch.owner)
    }

    pub(crate) fn set_desired(&mut self, recorded: DesiredState) {
        let desired = self.assignment.requested(recorded.clone());
        self.recorded = recorded;
        let before = std::mem::replace(&mut self.requested, desired.clone());
        self.desired = desired;
        self.replan = true;
        for (bundle, desired) in self.desired.clone() {
            if before.get(&bundle) != Some(&desired) {
                self.crash_loops.note_change(&self.assignment, Some(bundle));
            }
            let has_new_secret =
                before.get(&bundle).is_some_and(|it| it.secrets != desired.secrets);
            if let Some(it) = self.assignment.bundles.get_mut(&bundle) {
                it.autoscaled.take_if(|_| it.request != desired.request);
            }
            if self.assignment.bundles.get(&bundle).is_some_and(|it| {
                it.request != desired.request || has_new_secret && it.failed_starts > 0
            }) {
                self.begin_anew(bundle, desired.request);
            }
        }
        for (bundle, assigned) in &mut self.assignment.bundles {
            // Nothing is remembered of a bundle that is not loaded any more.
            if !self.desired.contains_key(bundle) && (assigned.request != 0 || assigned.has_error())
            {
                let slots = take(&mut assigned.slots);
                *assigned = BundleAssignment { slots, ..BundleAssignment::default() };
                self.has_changed = true;
            }
        }
    }

    /// Somebody set the scale again: failures are forgiven, and completed instances run again.
    pub(crate) fn begin_anew(&mut self, bundle: BundleId, request: u64) {
        let assigned = self.change_bundle(bundle);
        assigned.slots.retain(|_, slot| slot.content != Content::Completed);
        assigned.request = request;
        self.forgive_failures(bundle);
    }

    /// Missing instances start at once, and the next failure counts as the first.
    pub(crate) fn forgive_failures(&mut self, bundle: BundleId) {
        self.crash_loops.end(bundle);
        let assigned = self.change_bundle(bundle);
        let was_crash_loop = assigned.is_crash_loop();
        for slot in assigned.slots.values_mut() {
            slot.quick_ends = 0;
        }
        *assigned = BundleAssignment {
            slots: take(&mut assigned.slots),
            request: assigned.request,
            missing: assigned.missing,
            restarts: assigned.restarts,
            is_established: assigned.is_established,
            autoscaled: assigned.autoscaled,
            ..BundleAssignment::default()
        };
        let all = |id: &SlotId| id.bundle == bundle;
        for (_, memory) in self.memory.iter_mut().filter(|(id, _)| all(id)) {
            memory.restart_at = self.now;
        }
        if was_crash_loop {
            self.publish_about_bundle(bundle, Decision::Retried);
        }
    }

    /// The assignment with all changes, as the next decision.
    pub(crate) fn decide(&mut self) -> Arc<Assignment> {
        let desired = &self.desired;
        self.assignment.bundles.retain(|bundle, assigned| {
            !assigned.is_void() && (desired.contains_key(bundle) || !assigned.slots.is_empty())
        });
        self.assignment.unconfirmed =
            self.confirmed_instances.difference(&self.assignment.wanted()).copied().collect();
        self.assignment.version = self.next_version;
        (self.next_version, self.has_changed) = (self.next_version.next(), false);
        Arc::new(self.assignment.clone())
    }

    /// A quorum has this decision. The next one lets nodes know that.
    pub(crate) fn handle_confirmed(&mut self, decision: &Assignment) {
        self.confirmed_instances = decision.wanted();
        self.has_changed |= !decision.unconfirmed.is_empty();
    }

    // Queries.

    /// The earliest of these times that has not come yet.
    pub(crate) fn next_of(&self, times: impl IntoIterator<Item = Time>) -> Option<Time> {
        times.into_iter().filter(|at| *at > self.now).min()
    }

    /// Of a bundle that is not loaded any more nobody knows whether it is exclusive.
    pub(crate) fn is_exclusive(&self, bundle: BundleId) -> bool {
        self.desired.get(&bundle).is_none_or(|it| it.requirements.exclusive)
    }

    pub(crate) fn restart_policy(&self, bundle: BundleId) -> Restart {
        self.desired.get(&bundle).map(|it| it.requirements.restart).unwrap_or_default()
    }

    pub(crate) fn has_volumes(&self, bundle: BundleId) -> bool {
        self.desired.get(&bundle).is_some_and(|it| !it.requirements.volumes.is_empty())
    }

    /// Whether its node may have started it: only before that it can be placed elsewhere.
    pub(crate) fn may_have_started(&self, id: SlotId, assigned: &Assigned) -> bool {
        match assigned.phase {
            Phase::Pending => false,
            Phase::HoldsGate => {
                self.memory.get(&id).is_some_and(|memory| memory.starting_until.is_some())
            }
            Phase::Overdue | Phase::Running | Phase::Stopping(_) => true,
        }
    }

    /// Whether a bundle waits because of its failed starts.
    pub(crate) fn may_not_start(&self, bundle: BundleId) -> bool {
        let assigned = self.assignment.bundles.get(&bundle);
        assigned.is_some_and(|assigned| match assigned.is_crash_loop() {
            true => self.crash_loops.retrying != Some(bundle),
            false => self.crash_loops.starts_at(bundle) > self.now,
        })
    }

    /// The desired bundles that are in a crash loop.
    pub(crate) fn crash_looping(&self) -> SortedSet<BundleId> {
        let is_desired = |bundle| self.desired.get(bundle).is_some_and(|it| it.scale > 0);
        let problems = self.assignment.bundles.iter();
        let looping = problems.filter(|(bundle, it)| it.is_crash_loop() && is_desired(bundle));
        looping.map(|(bundle, _)| *bundle).collect()
    }

    /// Nothing else ever gets this name, and nobody has to be asked.
    pub(crate) fn name_instance(&self, slot: SlotId) -> InstanceId {
        let (system, version) = (&self.system, self.next_version);
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(system.as_str().as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(&version.epoch.number.to_be_bytes());
        bytes.extend_from_slice(version.epoch.owner.digest().as_bytes());
        bytes.extend_from_slice(&version.sequence.to_be_bytes());
        bytes.extend_from_slice(&self.salt.to_be_bytes());
        bytes.extend_from_slice(slot.bundle.bundle.as_bytes());
        if let Some(configuration) = &slot.bundle.configuration {
            bytes.extend_from_slice(configuration.as_bytes());
        }
        bytes.extend_from_slice(&slot.number.to_be_bytes());
        let mut name = [0; 16];
        name.copy_from_slice(&Digest::of(&bytes).as_bytes()[..16]);
        InstanceId::from_u128(u128::from_be_bytes(name))
    }

    // Changes of slots.

    pub(crate) fn place(&mut self, id: SlotId, instance: InstanceId, node: NodeKey) {
        self.highest_since = self.highest_since.saturating_add(1);
        let (phase, since) = (Phase::Pending, self.highest_since);
        let assigned = Assigned { node, instance, phase, since, moving: false };
        let quick_ends = self.assignment.slot(id).map_or(0, |slot| slot.quick_ends);
        let slot = Slot { content: Content::Assigned(assigned), quick_ends };
        self.change_bundle(id.bundle).slots.insert(id.number, slot);
        self.reset(id);
        self.publish(id, &assigned, Decision::Placed { on: node });
    }

    /// Gives a slot to an instance that runs already.
    pub(crate) fn take_back(&mut self, bundle: BundleId, assigned: Assigned) {
        let is_job = self.restart_policy(bundle) == Restart::Never;
        let BundleAssignment { slots, last_failure, .. } = self.change_bundle(bundle);
        // A job is not replaced. It has counted as ended since its node was down.
        let ended = slots.iter().find(|(_, it)| is_job && it.content == Content::Completed);
        if let Some((&number, _)) = ended {
            slots.remove(&number);
            *last_failure = None;
        }
        let number = (0..).find(|it| !slots.contains_key(it)).expect("slots are limited");
        slots.insert(number, Slot { content: Content::Assigned(assigned), quick_ends: 0 });
        let id = SlotId { bundle, number };
        self.set_phase(id, Phase::Running);
        self.publish(id, &assigned, Decision::Returned);
    }

    /// The instance has not started, and waits for the start gate.
    pub(crate) fn reset(&mut self, id: SlotId) {
        self.memory.insert(id, SlotMemory::default());
        self.set_phase(id, Phase::Pending);
    }

    pub(crate) fn set_moving(&mut self, id: SlotId, moving: bool) {
        if let Some(Content::Assigned(assigned)) = self.change_slot(id).map(|it| &mut it.content) {
            assigned.moving = moving;
            let assigned = *assigned;
            if moving {
                self.publish(id, &assigned, Decision::Moving);
            }
        }
    }

    /// Counts the failure of an instance that had been ready. Returns [`Slot::quick_ends`].
    pub(crate) fn count_end(&mut self, id: SlotId, was_quick: bool) -> Option<u32> {
        let slot = self.change_slot(id)?;
        slot.quick_ends = if was_quick { slot.quick_ends.saturating_add(1) } else { 1 };
        Some(slot.quick_ends)
    }

    pub(crate) fn set_phase(&mut self, id: SlotId, phase: Phase) {
        let since = self.highest_since.saturating_add(1);
        if let Some(Content::Assigned(assigned)) =
            self.change_slot(id).map(|slot| &mut slot.content)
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
            self.set_phase(id, Phase::Stopping(reason));
        }
    }

    pub(crate) fn complete(&mut self, id: SlotId, assigned: &Assigned) {
        if assigned.moving || !self.desired.contains_key(&id.bundle) {
            self.remove_slot(id);
        } else if let Some(slot) = self.change_slot(id) {
            slot.content = Content::Completed;
            slot.quick_ends = 0;
        }
    }

    /// The next instance of the slot waits for `delay`.
    pub(crate) fn empty_slot(&mut self, id: SlotId, last_node: NodeKey, delay: Span) {
        let restart_at = self.now + delay;
        self.memory.insert(id, SlotMemory { restart_at, ..SlotMemory::default() });
        if let Some(slot) = self.change_slot(id) {
            slot.content = Content::Empty { last_node, delay };
        }
    }

    pub(crate) fn remove_slot(&mut self, id: SlotId) {
        self.memory.remove(&id);
        if self.assignment.slot(id).is_some() {
            self.change_bundle(id.bundle).slots.remove(&id.number);
        }
    }

    /// As [`Slots::change_bundle`], for one slot. Orders for it wait for the next proposal.
    fn change_slot(&mut self, id: SlotId) -> Option<&mut Slot> {
        self.assignment.slot(id)?;
        let sequence = self.next_version.sequence;
        self.memory_mut(id).last_decision = sequence;
        self.change_bundle(id.bundle).slots.get_mut(&id.number)
    }

    /// Whatever the caller changes is part of the next proposal.
    pub(crate) fn change_bundle(&mut self, bundle: BundleId) -> &mut BundleAssignment {
        let request = self.desired.get(&bundle).map_or(0, |desired| desired.request);
        (self.has_changed, self.replan) = (true, true);
        let new = || BundleAssignment { request, ..BundleAssignment::default() };
        self.assignment.bundles.entry(bundle).or_insert_with(new)
    }

    pub(crate) fn memory_mut(&mut self, id: SlotId) -> &mut SlotMemory {
        self.memory.entry(id).or_default()
    }

    pub(crate) fn publish(&mut self, id: SlotId, assigned: &Assigned, decision: Decision) {
        let (bundle, instance) = (Some(id.bundle), Some(assigned.instance));
        self.events.push(DecisionEvent { bundle, instance, decision });
    }

    pub(crate) fn publish_about_system(&mut self, decision: Decision) {
        self.events.push(DecisionEvent { bundle: None, instance: None, decision });
    }

    pub(crate) fn publish_about_bundle(&mut self, bundle: BundleId, decision: Decision) {
        let bundle = Some(bundle);
        self.events.push(DecisionEvent { bundle, instance: None, decision });
    }
}
