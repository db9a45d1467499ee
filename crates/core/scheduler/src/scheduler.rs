//! The scheduler of one node: which systems it owns, and the owner's side of each.
//!
//! It hands what happens to the owners that it concerns, and what they decide to the outside. On a
//! node that is no voter it only remembers who the owners are.

use std::sync::Arc;

use conduct_model::{
    BundleId, NodeKey, SortedMap, SortedSet, Span, SystemName, Time, Voters, Wall,
};

use crate::assignment::{Assignment, DesiredState, Epoch, Version};
use crate::cluster_view::{
    ClusterView, NodeStatus, Offer, ReportedInstance, RoleMatching, Update, Updates,
};
use crate::controllers::volumes::reservation;
use crate::controllers::{Effect, Notice};
use crate::explain::{Decision, DecisionEvent};
use crate::ownership::{
    ElectionEffect, Elections, Participation, PromiseWrites, PromisesStored, SchedulerMessage,
    StoredPromises,
};
use crate::quotas::{Amounts, Ledger};
use crate::reconcile::{Decisions, Reconciler};
use crate::requests::{ProjectWrite, Requests, RolloutEnd};

/// At most this many owners with unplaced instances look for room per millisecond. With thousands of
/// them, each change of the cluster would otherwise keep this node busy until after the next.
const LOOKS_PER_MILLI: u64 = 10;

/// At most this many orders per message.
const ORDERS_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SchedulerInput {
    /// The moment of [`Scheduler::due`] has come.
    Timer,
    /// First, whenever they change, and once more when the previous ones no longer count.
    Voters { voters: Voters, are_changing: bool },
    /// It begins suspended.
    Participation(Participation),
    /// How any node stands, this one included. Only voters need it; a node that becomes one
    /// asks for everything by [`SchedulerEffect::Refill`].
    Node { node: NodeKey, status: NodeStatus },
    /// What any node reports, this one included. As for `Node`.
    Report { node: NodeKey, offer: Offer, instances: Vec<ReportedInstance> },
    /// A node is no member any more, and no assignment names it.
    Forgotten(NodeKey),
    /// Empty when nothing of the system is loaded. As for `Node`.
    Desired { system: SystemName, desired: DesiredState },
    /// What operators have asked for. As for `Node`.
    Requests { system: SystemName, requests: Requests },
    /// The latest time of a schedule that has come. Only the owner of the system acts on it.
    Due { system: SystemName, name: String, at: Wall, is_late: bool },
    /// As another node wrote it, merged and not yet on the disk of this one; `None` when nothing of
    /// the system is loaded any more.
    Assignment { system: SystemName, assignment: Option<Arc<Assignment>> },
    /// This node cannot read a record of the system, and leaves it to others.
    Barred { system: SystemName, barred: bool },
    /// All nodes that an operator drains.
    Drains(SortedSet<NodeKey>),
    /// All quotas, whenever one changes. As for `Node`.
    Quotas(Ledger),
    /// What a system under a quota has now; `None` if it has no assignment. As for `Node`.
    Reserved { system: SystemName, amounts: Option<Amounts> },
    /// The node has read a quorum after [`SchedulerEffect::ReadQuorum`], and passed on what it got.
    QuorumRead { system: SystemName, version: Version },
    /// After a recovery: owners need an epoch above this number, which the lost voters do not reach.
    EpochFloor(u64),
    Message {
        /// Who wrote it; proven by the transport. This node itself reports its instances here, too.
        from: NodeKey,
        message: SchedulerMessage,
    },
    /// The promises of an [`SchedulerEffect::Persist`] are on disk.
    Stored(PromisesStored),
    /// The proposal is on the disks of a quorum of the voters.
    Confirmed { system: SystemName, version: Version },
    /// A voter would not confirm a proposal: it promised this epoch.
    Refused { system: SystemName, epoch: Epoch },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SchedulerEffect {
    /// Send on a stream. Orders may be for this node itself.
    Send {
        to: NodeKey,
        message: SchedulerMessage,
    },
    /// Write to disk, then [`SchedulerInput::Stored`].
    Persist(PromiseWrites),
    /// Put this on the disks of a quorum of voters, then [`SchedulerInput::Confirmed`]. Each voter
    /// asks its own [`Scheduler::may_confirm`] first. May come again.
    Propose {
        system: SystemName,
        assignment: Arc<Assignment>,
    },
    /// Get the records of a quorum, then [`SchedulerInput::QuorumRead`]. May come again.
    ReadQuorum {
        system: SystemName,
        version: Version,
    },
    Event(Box<DecisionEvent>),
    /// Write these records. May come again until the request has a result.
    EndRollout {
        system: SystemName,
        end: Box<RolloutEnd>,
    },
    Project {
        system: SystemName,
        write: Box<ProjectWrite>,
    },
    /// This node votes now: hand over status and report of every node, and the desired state of
    /// every system.
    Refill,
}

#[derive(Debug)]
pub struct Scheduler {
    me: NodeKey,
    generation: u64,
    role_rule: RoleMatching,
    now: Time,
    voters: Voters,
    elections: Elections,
    cluster: ClusterView,
    desired: SortedMap<SystemName, DesiredState>,
    requests: SortedMap<SystemName, Requests>,
    /// Systems whose assignment still names something.
    assigned: SortedSet<SystemName>,
    barred: SortedSet<SystemName>,
    /// Of the systems that this node owns.
    owned: SortedMap<SystemName, Reconciler>,
    /// The system of every bundle that is desired or assigned.
    systems: SortedMap<BundleId, SystemName>,
    /// Owned systems that a change of the cluster may help.
    waiting: SortedSet<SystemName>,
    /// When they may look for room again, and whether there is any that they have not seen.
    next_look: Time,
    has_room: bool,
    /// [`ClusterView::new_offers`] when they last looked.
    offers: u64,
    due: SortedSet<(Time, SystemName)>,
    due_at: SortedMap<SystemName, Time>,
    effects: Vec<SchedulerEffect>,
}

impl Scheduler {
    pub fn new(
        now: Time,
        (me, generation): (NodeKey, u64),
        role_rule: RoleMatching,
        stored: StoredPromises,
    ) -> Scheduler {
        Scheduler {
            me,
            generation,
            role_rule,
            now,
            voters: Voters::default(),
            elections: Elections::new(now, me, stored),
            cluster: ClusterView::new(role_rule),
            desired: SortedMap::new(),
            requests: SortedMap::new(),
            assigned: SortedSet::new(),
            barred: SortedSet::new(),
            owned: SortedMap::new(),
            systems: SortedMap::new(),
            waiting: SortedSet::new(),
            next_look: Time::ZERO,
            has_room: false,
            offers: 0,
            due: SortedSet::new(),
            due_at: SortedMap::new(),
            effects: Vec::new(),
        }
    }

    /// A message came from `node`, which may be an owner: it keeps what it owns. To be called for every
    /// message of a voter.
    pub fn message_received(&mut self, now: Time, node: NodeKey) {
        self.elections.message_received(now, node);
    }

    /// Whether this voter may acknowledge an assignment of `epoch` to its owner. An acknowledgement
    /// without asking this would let two owners decide at once.
    pub fn may_confirm(&self, system: &SystemName, epoch: Epoch) -> bool {
        self.elections.may_confirm(system, epoch)
    }

    /// What a voter tells an owner whose assignment it may not confirm.
    pub fn highest_epoch(&self, system: &SystemName) -> Option<Epoch> {
        self.elections.highest_epoch(system)
    }

    /// Of all systems, also forgotten ones.
    pub fn highest_epoch_number(&self) -> u64 {
        self.elections.highest_number()
    }

    /// Who owns a system, as far as this node knows.
    pub fn owner(&self, system: &SystemName) -> Option<NodeKey> {
        self.elections.owner(system)
    }

    /// Whether this node owns a system.
    pub fn owns(&self, system: &SystemName) -> bool {
        self.owned.contains_key(system)
    }

    /// The nodes as the owners here see them.
    pub const fn cluster(&self) -> &ClusterView {
        &self.cluster
    }

    pub fn is_voter(&self) -> bool {
        self.voters.contains(&self.me)
    }

    /// When something has to be done next, if nothing happens before.
    pub fn due(&self) -> Time {
        let owners = self.due.first().map(|(at, _)| *at);
        let look = self.has_room.then_some(self.next_look);
        let others = [look, self.cluster.next_due(), self.elections.next_due()];
        others.into_iter().flatten().chain(owners).min().unwrap_or(Time::NEVER)
    }

    /// Handles one input and appends what follows from it.
    pub fn step(&mut self, now: Time, input: SchedulerInput, effects: &mut Vec<SchedulerEffect>) {
        self.now = now;
        self.cluster.set_time(now);
        self.handle_input(input);
        self.do_what_is_due();
        effects.append(&mut self.effects);
    }

    fn handle_input(&mut self, input: SchedulerInput) {
        let now = self.now;
        let changes = match input {
            SchedulerInput::Timer => return,
            SchedulerInput::Voters { voters, are_changing } => {
                return self.handle_voters(voters, are_changing);
            }
            SchedulerInput::Participation(it) => self.elections.set_participation(now, it),
            SchedulerInput::Node { node, status } => return self.handle_node_status(node, status),
            SchedulerInput::Report { node, offer, instances } => {
                return self.handle_report(node, &offer, &instances);
            }
            SchedulerInput::Forgotten(node) => {
                self.cluster.forget(&node);
                return self.look_at_users_of(&node);
            }
            SchedulerInput::Requests { system, requests } => {
                return self.handle_requests(&system, requests);
            }
            SchedulerInput::Desired { system, desired } => {
                return self.handle_desired_state(&system, desired);
            }
            SchedulerInput::Assignment { system, assignment } => {
                return self.handle_assignment(&system, assignment);
            }
            SchedulerInput::Drains(nodes) => {
                self.cluster.set_drain_requests(nodes);
                return self.offer_room();
            }
            SchedulerInput::Quotas(ledger) => return self.handle_quotas(ledger),
            SchedulerInput::Reserved { system, amounts } => {
                return self.handle_reserved(system, amounts);
            }
            SchedulerInput::QuorumRead { system, version } => {
                return self
                    .reconcile(&system, |owner, _| owner.notify(&Notice::QuorumRead(version)));
            }
            SchedulerInput::EpochFloor(floor) => self.elections.set_floor(now, floor),
            SchedulerInput::Barred { system, barred } => {
                match barred {
                    true => self.barred.insert(system.clone()),
                    false => self.barred.remove(&system),
                };
                return self.update_election(&system);
            }
            SchedulerInput::Message { from, message: SchedulerMessage::Updates(updates) } => {
                return self.handle_updates(from, updates);
            }
            SchedulerInput::Message { message: SchedulerMessage::Traffic(counts), .. } => {
                let system = counts.iter().find_map(|(bundle, _)| self.systems.get(bundle));
                let Some(system) = system.cloned() else { return };
                return self.reconcile(&system, |owner, _| {
                    for (bundle, traffic) in &counts {
                        owner.notify(&Notice::Traffic(*bundle, traffic));
                    }
                });
            }
            SchedulerInput::Message { from, message: SchedulerMessage::Load(bundle, sample) } => {
                let owner = self.systems.get(&bundle).and_then(|it| self.owned.get_mut(it));
                return owner.map_or((), |it| it.notify(&Notice::Load(bundle, from, sample)));
            }
            SchedulerInput::Due { system, name, at, is_late } => {
                let due = Notice::Due { schedule: &name, at, is_late };
                return self.reconcile(&system, |owner, _| owner.notify(&due));
            }
            SchedulerInput::Message { from, message } => self.elections.receive(now, from, message),
            SchedulerInput::Stored(stored) => self.elections.stored(now, stored),
            SchedulerInput::Confirmed { system, version } => {
                return self.reconcile(&system, |owner, _| owner.handle_confirmed(version));
            }
            SchedulerInput::Refused { system, epoch } => {
                self.elections.handle_epoch(now, &system, epoch)
            }
        };
        self.follow_elections(changes);
    }

    fn handle_voters(&mut self, voters: Voters, are_changing: bool) {
        let (was_voter, is_new) = (self.is_voter(), voters.epoch > self.voters.epoch);
        if voters.epoch >= self.voters.epoch {
            self.voters = voters.clone();
        }
        let changes = self.elections.set_voters(self.now, voters, are_changing);
        self.follow_elections(changes);
        // The new voters learn of an owner from its first confirmed decision. Without one they could
        // still confirm those of the owner before it.
        let unconfirmed = self.owned.iter().filter(|(_, owner)| is_new && !owner.is_confirmed());
        for system in unconfirmed.map(|(system, _)| system.clone()).collect::<Vec<_>>() {
            let changes = self.elections.claim_again(self.now, &system);
            self.follow_elections(changes);
        }
        match (was_voter, self.is_voter()) {
            (false, true) => self.effects.push(SchedulerEffect::Refill),
            (true, false) => {
                // What it knows of the others is of no use to it any more.
                let before = std::mem::replace(&mut self.cluster, ClusterView::new(self.role_rule));
                self.cluster.drain_requests = before.drain_requests;
                self.systems.clear();
                let requested = std::mem::take(&mut self.requests).into_keys();
                for system in std::mem::take(&mut self.desired).into_keys().chain(requested) {
                    self.update_election(&system);
                }
            }
            _ => {}
        }
    }

    fn handle_quotas(&mut self, ledger: Ledger) {
        if self.cluster.ledger != ledger {
            self.cluster.ledger = ledger;
            for system in self.owned.keys().cloned().collect::<Vec<_>>() {
                self.reconcile(&system, |_, _| ());
            }
        }
    }

    fn handle_reserved(&mut self, system: SystemName, amounts: Option<Amounts>) {
        let before = match amounts {
            Some(amounts) => self.cluster.ledger.reserved.insert(system, amounts),
            None => self.cluster.ledger.reserved.remove(&system),
        };
        if before != amounts {
            self.offer_room();
        }
    }

    fn handle_node_status(&mut self, node: NodeKey, status: NodeStatus) {
        if self.is_voter() {
            self.cluster.set_status(self.now, node, status);
            let answers = status == NodeStatus::Reachable;
            let changes = self.elections.set_reachable(self.now, node, answers);
            self.follow_elections(changes);
            self.look_at_users_of(&node);
            self.offer_room();
        }
    }

    fn handle_report(&mut self, node: NodeKey, offer: &Offer, instances: &[ReportedInstance]) {
        if !self.is_voter() {
            return;
        }
        let closed = self.cluster.closed(&node);
        let copies = self.cluster.node(&node).map(|it| it.offer.copies.clone()).unwrap_or_default();
        let touched = self.cluster.report(node, offer, instances);
        let systems = touched.iter().filter_map(|bundle| self.systems.get(bundle));
        let mut systems: SortedSet<SystemName> = systems.cloned().collect();
        systems.append(&mut copies.differences(&offer.copies));
        for system in systems {
            self.reconcile(&system, |owner, _| owner.look_again());
        }
        if closed != self.cluster.closed(&node) {
            self.look_at_users_of(&node);
        }
        self.offer_room();
    }

    fn handle_updates(&mut self, from: NodeKey, updates: Updates) {
        if !self.is_voter() {
            return;
        }
        self.cluster.update_instances(from, &updates);
        let mut by_system: SortedMap<SystemName, Vec<Update>> = SortedMap::new();
        for update in updates.updates {
            by_system.entry(update.system.clone()).or_default().push(update);
        }
        let now = self.now;
        for (system, updates) in by_system {
            self.reconcile(&system, |owner, cluster| {
                for update in updates {
                    owner.handle_update(now, cluster, (from, update));
                }
            });
        }
        self.offer_room();
    }

    fn handle_desired_state(&mut self, system: &SystemName, desired: DesiredState) {
        if !self.is_voter() {
            return;
        }
        let now = self.now;
        self.reconcile(system, |owner, _| owner.set_desired(now, desired.clone()));
        self.index(system, desired.keys().copied());
        match desired.is_empty() {
            true => self.desired.remove(system),
            false => self.desired.insert(system.clone(), desired),
        };
        self.update_election(system);
    }

    fn handle_requests(&mut self, system: &SystemName, requests: Requests) {
        if !self.is_voter() {
            return;
        }
        self.reconcile(system, |owner, _| owner.set_requests(&requests));
        match requests == Requests::default() {
            true => self.requests.remove(system),
            false => self.requests.insert(system.clone(), requests),
        };
        self.update_election(system);
    }

    fn handle_assignment(&mut self, system: &SystemName, assignment: Option<Arc<Assignment>>) {
        let Some(assignment) = assignment else {
            self.assigned.remove(system);
            self.update_election(system);
            let changes = self.elections.forget(system);
            self.systems.retain(|_, known| known != system);
            return self.follow_elections(changes);
        };
        match assignment.is_in_use() {
            true => self.assigned.insert(system.clone()),
            false => self.assigned.remove(system),
        };
        self.index(system, assignment.bundles.keys().copied());
        let version = assignment.version;
        let owner = self.owned.get(system);
        let is_reused = owner.is_some_and(|owner| owner.has_not_decided(version));
        let mut changes = self.elections.handle_assignment(self.now, system, assignment);
        if is_reused {
            changes.extend(self.elections.claim_again(self.now, system));
        }
        self.follow_elections(changes);
        self.update_election(system);
    }

    fn index(&mut self, system: &SystemName, bundles: impl Iterator<Item = BundleId>) {
        for bundle in bundles {
            if self.systems.get(&bundle) != Some(system) {
                self.systems.insert(bundle, system.clone());
            }
        }
    }

    /// Tells the election whether anything has to be decided for a system.
    fn update_election(&mut self, system: &SystemName) {
        let mut desired = self.desired.get(system).into_iter().flat_map(DesiredState::values);
        let owned = self.owned.get(system).map(Reconciler::assignment);
        let requests = self.requests.get(system);
        let is_wanted = desired.any(|desired| desired.scale > 0)
            || requests.is_some_and(|it| {
                !it.rollouts.is_empty()
                    || !it.project.applies.is_empty()
                    || !it.schedules.is_empty()
                    || it.volumes.values().any(|(_, it)| it.based_on.is_none())
            })
            || owned.is_some_and(Assignment::is_in_use)
            || self.assigned.contains(system);
        let barred = self.barred.contains(system);
        let changes = self.elections.set_wanted(self.now, system, (is_wanted, barred));
        self.follow_elections(changes);
    }

    fn follow_elections(&mut self, changes: Vec<ElectionEffect>) {
        for change in changes {
            match change {
                ElectionEffect::Won { system, epoch, assignment } => {
                    self.begin_owning(&system, epoch, assignment);
                }
                ElectionEffect::Lost { system } => self.end_owning(&system),
                ElectionEffect::Send { to, message } => {
                    self.effects.push(SchedulerEffect::Send { to, message });
                }
                ElectionEffect::Persist(writes) => {
                    self.effects.push(SchedulerEffect::Persist(writes));
                }
            }
        }
    }

    fn begin_owning(&mut self, system: &SystemName, epoch: Epoch, known: Option<Arc<Assignment>>) {
        self.publish(Decision::Owned { system: system.clone(), epoch: epoch.number });
        let bundles = known.iter().flat_map(|assignment| assignment.bundles.keys());
        self.index(system, bundles.copied());
        let desired = self.desired.get(system).cloned().unwrap_or_default();
        let subject = (system.clone(), epoch);
        let is_doubtful =
            known.as_ref().is_some_and(|it| it.version.epoch.number <= self.elections.floor());
        let mut owner = Reconciler::new(self.now, self.generation, subject, known, desired);
        if is_doubtful {
            owner.notify(&Notice::Recovery);
        }
        if let Some(requests) = self.requests.get(system) {
            owner.set_requests(requests);
        }
        self.owned.insert(system.clone(), owner);
        self.reconcile(system, |_, _| ());
    }

    fn end_owning(&mut self, system: &SystemName) {
        let Some(owner) = self.owned.remove(system) else {
            return;
        };
        // What it reserved and never ordered is free again; what it ordered is in the reports.
        for (_, assigned) in owner.assignment().instances() {
            self.cluster.release(&assigned.node, assigned.instance);
        }
        for operation in owner.assignment().volumes.values().filter_map(|it| it.operation.as_ref())
        {
            self.cluster.release(&operation.target.node, reservation(operation.target));
        }
        self.waiting.remove(system);
        self.wake_at(system, None);
        self.publish(Decision::Disowned { system: system.clone() });
    }

    fn publish(&mut self, decision: Decision) {
        let event = DecisionEvent { bundle: None, instance: None, decision };
        self.effects.push(SchedulerEffect::Event(Box::new(event)));
    }

    /// Lets the owner of a system take a change and do what follows, if it is here.
    fn reconcile(
        &mut self,
        system: &SystemName,
        change: impl FnOnce(&mut Reconciler, &mut ClusterView),
    ) {
        let Some(owner) = self.owned.get_mut(system) else {
            return;
        };
        change(owner, &mut self.cluster);
        let decisions = owner.reconcile(self.now, &mut self.cluster);
        let due = owner.next_due(&self.cluster);
        match owner.waits_for_change() {
            true => self.waiting.insert(system.clone()),
            false => self.waiting.remove(system),
        };
        self.wake_at(system, due);
        self.carry_out(system, decisions);
    }

    fn carry_out(&mut self, system: &SystemName, decisions: Decisions) {
        let Decisions { events, proposal, effects, orders, later_epoch, epoch_reused } = decisions;
        self.effects
            .extend(events.into_iter().map(|event| SchedulerEffect::Event(Box::new(event))));
        if let Some(assignment) = proposal {
            self.effects.push(SchedulerEffect::Propose {
                system: system.clone(),
                assignment: Arc::clone(&assignment),
            });
            self.handle_assignment(system, Some(assignment));
        }
        self.effects.extend(effects.into_iter().map(|effect| match effect {
            Effect::ReadQuorum(version) => {
                SchedulerEffect::ReadQuorum { system: system.clone(), version }
            }
            Effect::EndRollout(end) => {
                SchedulerEffect::EndRollout { system: system.clone(), end: Box::new(end) }
            }
            Effect::Project(write) => {
                SchedulerEffect::Project { system: system.clone(), write: Box::new(write) }
            }
            Effect::Volume(to, version, order) => {
                SchedulerEffect::Send { to, message: SchedulerMessage::VolumeOrder(version, order) }
            }
        }));
        for (to, orders) in orders {
            for orders in orders.chunks(ORDERS_MAX) {
                let message = SchedulerMessage::Orders(orders.to_vec());
                self.effects.push(SchedulerEffect::Send { to, message });
            }
        }
        let mut changes = Vec::new();
        if let Some(epoch) = later_epoch {
            changes.extend(self.elections.handle_epoch(self.now, system, epoch));
        }
        if epoch_reused {
            changes.extend(self.elections.claim_again(self.now, system));
        }
        self.follow_elections(changes);
    }

    fn look_at_users_of(&mut self, node: &NodeKey) {
        let uses = |owner: &Reconciler| {
            let mut instances = owner.assignment().instances();
            // Any node may have an obsolete copy of a volume.
            instances.any(|(_, assigned)| assigned.node == *node)
                || !owner.assignment().volumes.is_empty()
        };
        let users = self.owned.iter().filter(|(_, owner)| uses(owner));
        for system in users.map(|(system, _)| system.clone()).collect::<Vec<_>>() {
            self.reconcile(&system, |owner, _| owner.look_again());
        }
    }

    /// Something changed in the cluster: owners with unplaced instances may find a node now.
    fn offer_room(&mut self) {
        // A node that opens may be a better place for instances of any system.
        if std::mem::replace(&mut self.offers, self.cluster.new_offers()) != self.offers {
            self.waiting.extend(self.owned.keys().cloned());
        }
        self.has_room = self.now < self.next_look;
        if self.has_room {
            return;
        }
        let looks = self.waiting.len() as u64;
        self.next_look = self.now + Span::millis(looks / LOOKS_PER_MILLI);
        for system in self.waiting.clone() {
            self.reconcile(&system, |_, _| ());
        }
    }

    fn do_what_is_due(&mut self) {
        let changes = self.cluster.changes();
        self.cluster.tick(self.now);
        let elections = self.elections.tick(self.now);
        self.follow_elections(elections);
        let is_due = self.has_room && self.next_look <= self.now;
        if is_due || self.cluster.changes() != changes {
            self.offer_room();
        }
        let due = self.due.iter().take_while(|(at, _)| *at <= self.now);
        for system in due.map(|(_, system)| system.clone()).collect::<Vec<_>>() {
            self.wake_at(&system, None);
            self.reconcile(&system, |owner, _| owner.look_again());
        }
    }

    fn wake_at(&mut self, system: &SystemName, due: Option<Time>) {
        let before = match due {
            Some(at) => self.due_at.insert(system.clone(), at),
            None => self.due_at.remove(system),
        };
        if before != due {
            self.due.extend(due.map(|at| (at, system.clone())));
            if let Some(before) = before {
                self.due.remove(&(before, system.clone()));
            }
        }
    }
}
