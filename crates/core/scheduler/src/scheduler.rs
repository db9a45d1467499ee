//! The scheduler that runs on each node. It takes part in electing each project's owner node, and
//! runs a reconciler for each project that this node owns.
//!
//! It routes inputs to the affected reconcilers and turns their decisions into effects. On a
//! non-voter, it only tracks which node owns each project.

use std::sync::Arc;

use conduct_model::{
    NodeKey, ProjectName, SortedMap, SortedSet, SpecId, Time, TimeSpan, Voters, WallTime,
};

use crate::assignment::{
    AppliedScale, Assignment, DesiredState, Epoch, LoadId, ReleaseId, Version,
};
use crate::cluster_view::{
    ClusterView, NodeStatus, Offer, ReportedInstance, RoleMatching, Update, Updates,
};
use crate::controllers::volumes::reservation_id;
use crate::controllers::{Effect, Notification};
use crate::explain::{Decision, DecisionEvent};
use crate::ownership::{
    ElectionEffect, Elections, Participation, PromiseWrites, PromisesStored, SchedulerMessage,
    StoredPromises,
};
use crate::reconcile::{Decisions, Reconciler};
use crate::requests::{ProjectWrite, Requests, RolloutEnd};
use crate::slots::Slots;

/// Maximum number of placement retries per millisecond, across all projects. Without this limit,
/// retries for thousands of blocked projects would delay the handling of cluster changes.
const RETRIES_PER_MILLI: u64 = 10;

/// Maximum number of instance commands per scheduler message.
const ORDERS_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SchedulerInput {
    /// The deadline returned by [`Scheduler::due`] has been reached.
    Timer,
    /// The current voter set. Sent to the scheduler at startup, when a voter set change begins, and
    /// again when the change commits.
    Voters { voters: Voters, are_changing: bool },
    /// Sets this node's participation in elections. The initial state is `Suspended`.
    Participation(Participation),
    /// The membership status of a node, which may be the local one. Only voters need this input. A
    /// new voter requests the status of all nodes with [`SchedulerEffect::Refill`].
    Node { node: NodeKey, status: NodeStatus },
    /// A node's report of its capacity and instances. The node may be the local one. Only voters
    /// need this input.
    Report { node: NodeKey, offer: Offer, instances: Vec<ReportedInstance> },
    /// The node is no longer a member, and no assignment references it.
    NodeRemoved(NodeKey),
    /// The desired state of a project, which is empty if the project has no loaded specs. Only
    /// voters need this input.
    Desired { project: ProjectName, desired: DesiredState },
    /// A project's pending operator requests. Only voters need them.
    Requests { project: ProjectName, requests: Requests },
    /// The owner is about to store a release. Requires [`Scheduler::accepts_release`].
    Release { project: ProjectName, id: ReleaseId },
    /// A client's request to set a spec's count, which the owner has checked.
    Scale {
        project: ProjectName,
        spec: SpecId,
        count: u32,
        affinity: Option<SpecId>,
        applied: AppliedScale,
    },
    /// The load that a count depends on has been removed, rather than not having arrived yet.
    Unloaded { project: ProjectName, spec: SpecId, loads: [LoadId; 2] },
    /// The latest time at which a cron schedule became due. Only the node that schedules the
    /// project acts on this input.
    Due { project: ProjectName, name: String, at: WallTime, is_late: bool },
    /// A project's assignment arrived from another node and is not on the local disk yet.
    /// `assignment` is `None` if the project has no loaded specs left.
    Assignment { project: ProjectName, assignment: Option<Arc<Assignment>> },
    /// Whether this node must not schedule the project, because it cannot decode one of the
    /// project's records.
    Barred { project: ProjectName, barred: bool },
    /// The full set of specs whose records this node skips, because they crash it. Must be sent
    /// before the desired state that lacks them.
    Skipped(SortedSet<SpecId>),
    /// The full set of nodes that an operator is draining.
    Drains(SortedSet<NodeKey>),
    /// The full set of nodes that have left or were removed. Only voters need it.
    Departed(SortedSet<NodeKey>),
    /// A [`SchedulerEffect::ReadQuorum`] completed. The scheduler has already received the data
    /// that was read, through earlier inputs.
    QuorumRead { project: ProjectName, version: Version },
    /// Lower bound for election epochs after a recovery from quorum loss. It is higher than any
    /// epoch that the lost voters could have reached.
    EpochFloor(u64),
    Message {
        /// The sender, as authenticated by the transport. May be the local node reporting its own
        /// instances.
        from: NodeKey,
        message: SchedulerMessage,
    },
    /// A [`SchedulerEffect::Persist`] write completed.
    Stored(PromisesStored),
    /// A quorum of voters has persisted the proposed assignment.
    Confirmed { project: ProjectName, version: Version },
    /// A voter rejected the proposed assignment, because it has already voted in a newer election
    /// for the project's owner. `epoch` identifies that election.
    Rejected { project: ProjectName, epoch: Epoch },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SchedulerEffect {
    /// Send a scheduler message to a node over a reliable stream. Instance and volume commands may
    /// be addressed to the local node.
    Send {
        to: NodeKey,
        message: SchedulerMessage,
    },
    /// Write the election state changes to disk, then deliver [`SchedulerInput::Stored`].
    Persist(PromiseWrites),
    /// Persist the assignment on a quorum of voters, then reply with [`SchedulerInput::Confirmed`].
    /// Each voter must check [`Scheduler::may_confirm`] before acknowledging. The scheduler may
    /// emit this effect more than once.
    Propose {
        project: ProjectName,
        assignment: Arc<Assignment>,
    },
    /// Perform a quorum read, then deliver [`SchedulerInput::QuorumRead`]. May be emitted
    /// repeatedly.
    ReadQuorum {
        project: ProjectName,
        version: Version,
    },
    Event(Box<DecisionEvent>),
    /// Record a rollout's result. The scheduler may repeat this effect
    /// until it sees the result in the cluster state.
    EndRollout {
        project: ProjectName,
        end: Box<RolloutEnd>,
    },
    Project {
        project: ProjectName,
        write: Box<ProjectWrite>,
    },
    /// Requests the full scheduling state after this node becomes a voter: the status and reports
    /// of all nodes, and the desired state of all projects.
    Refill,
}

#[derive(Debug)]
pub struct Scheduler {
    generation: u64,
    now: Time,
    elections: Elections,
    cluster: ClusterView,
    desired: SortedMap<ProjectName, DesiredState>,
    requests: SortedMap<ProjectName, Requests>,
    /// Projects whose assignment is still in use.
    assigned: SortedSet<ProjectName>,
    barred: SortedSet<ProjectName>,
    skipped: SortedSet<SpecId>,
    /// Reconcilers of the projects that this node owns.
    owned: SortedMap<ProjectName, Reconciler>,
    /// Maps each desired or assigned spec to its project.
    projects: SortedMap<SpecId, ProjectName>,
    /// Projects for which this node's scheduler is waiting on a change in the cluster, such as
    /// capacity becoming free.
    waiting: SortedSet<ProjectName>,
    /// Earliest time at which the waiting projects may retry placement.
    next_retry: Time,
    /// Whether a placement retry was deferred by the rate limit.
    is_retry_pending: bool,
    /// The [`ClusterView::new_offers`] counter at the last placement retry. Used to detect that a
    /// node became schedulable or changed its capabilities.
    offers: u64,
    due: SortedSet<(Time, ProjectName)>,
    due_at: SortedMap<ProjectName, Time>,
    effects: Vec<SchedulerEffect>,
}

impl Scheduler {
    pub fn new(
        now: Time,
        me: NodeKey,
        generation: u64,
        role_rule: RoleMatching,
        stored: StoredPromises,
    ) -> Scheduler {
        Scheduler {
            generation,
            now,
            elections: Elections::new(now, me, stored),
            cluster: ClusterView::new(role_rule),
            desired: SortedMap::new(),
            requests: SortedMap::new(),
            assigned: SortedSet::new(),
            barred: SortedSet::new(),
            skipped: SortedSet::new(),
            owned: SortedMap::new(),
            projects: SortedMap::new(),
            waiting: SortedSet::new(),
            next_retry: Time::ZERO,
            is_retry_pending: false,
            offers: 0,
            due: SortedSet::new(),
            due_at: SortedMap::new(),
            effects: Vec::new(),
        }
    }

    /// Records that a message arrived from `node`. Call this for every message from a voter,
    /// because any message serves as a heartbeat: it shows that the sender is still there to
    /// schedule its projects.
    pub fn message_received(&mut self, now: Time, node: NodeKey) {
        self.elections.message_received(now, node);
    }

    /// Makes the scheduler resend orders less often, and start fewer instances at once.
    pub fn set_overload_factor(&mut self, factor: u64) {
        self.cluster.overload_factor = factor;
    }

    /// Returns whether this voter may acknowledge a scheduling decision made in `epoch`. It may not
    /// once it has accepted a newer epoch. This stops a replaced owner node from scheduling the
    /// project alongside its successor.
    pub fn may_confirm(&self, project: &ProjectName, epoch: Epoch) -> bool {
        self.elections.may_confirm(project, epoch)
    }

    /// Returns the highest election epoch known for `project`. A voter sends it to the proposing
    /// node when rejecting an assignment.
    pub fn highest_epoch(&self, project: &ProjectName) -> Option<Epoch> {
        self.elections.highest_epoch(project)
    }

    /// Returns the highest epoch number across all projects, including removed ones.
    pub fn highest_epoch_number(&self) -> u64 {
        self.elections.highest_number()
    }

    /// Returns the last known owner of `project`.
    pub fn owner(&self, project: &ProjectName) -> Option<NodeKey> {
        self.elections.owner(project)
    }

    pub fn owned_projects(&self) -> impl Iterator<Item = &ProjectName> {
        self.owned.keys()
    }

    /// Returns whether this node owns `project`.
    pub fn owns(&self, project: &ProjectName) -> bool {
        self.owned.contains_key(project)
    }

    /// Returns whether this node owns `project`, and has recorded the results of all releases but the
    /// one in progress.
    pub fn accepts_release(&self, project: &ProjectName) -> bool {
        self.owned.get(project).is_some_and(Reconciler::accepts_release)
    }

    /// Returns the version of an owned project's assignment that includes all decisions so far.
    pub fn latest_version(&self, project: &ProjectName) -> Option<Version> {
        self.owned.get(project).map(Reconciler::latest_version)
    }

    /// Returns an owned project's assignment, including the changes that no quorum has stored yet.
    pub fn assignment(&self, project: &ProjectName) -> Option<&Assignment> {
        self.owned.get(project).map(Reconciler::assignment)
    }

    /// Returns whether a quorum has stored a version that this owner has proposed.
    pub fn has_committed(&self, project: &ProjectName, version: Version) -> bool {
        let confirmed = self.owned.get(project).and_then(Reconciler::confirmed);
        confirmed.is_some_and(|confirmed| confirmed.epoch == version.epoch && confirmed >= version)
    }

    /// Returns the cluster view shared by this node's reconcilers.
    pub const fn cluster(&self) -> &ClusterView {
        &self.cluster
    }

    pub fn is_voter(&self) -> bool {
        self.elections.is_voter()
    }

    /// Returns the time at which [`SchedulerInput::Timer`] must next be delivered.
    pub fn due(&self) -> Time {
        let owners = self.due.first().map(|(at, _)| *at);
        let retry = self.is_retry_pending.then_some(self.next_retry);
        let others = [
            retry,
            self.cluster.next_due(),
            self.cluster.start_limit.next_due(),
            self.cluster.prepare_limit.next_due(),
            self.elections.next_due(),
        ];
        others.into_iter().flatten().chain(owners).min().unwrap_or(Time::NEVER)
    }

    /// Processes one input and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Time, input: SchedulerInput, effects: &mut Vec<SchedulerEffect>) {
        self.now = now;
        self.cluster.set_time(now);
        self.handle_input(input);
        self.run_timers();
        effects.append(&mut self.effects);
    }

    fn handle_input(&mut self, input: SchedulerInput) {
        let now = self.now;
        let changes = match input {
            SchedulerInput::Timer => return,
            SchedulerInput::Voters { voters, are_changing } => {
                return self.handle_voters(voters, are_changing);
            }
            SchedulerInput::Participation(participation) => {
                self.elections.set_participation(now, participation)
            }
            SchedulerInput::Node { node, status } => return self.handle_node_status(node, status),
            SchedulerInput::Report { node, offer, instances } => {
                return self.handle_report(node, &offer, &instances);
            }
            SchedulerInput::NodeRemoved(node) => {
                self.cluster.remove_node(&node);
                return self.reconcile_projects_on(&node);
            }
            SchedulerInput::Requests { project, requests } => {
                return self.handle_requests(&project, requests);
            }
            SchedulerInput::Desired { project, desired } => {
                return self.handle_desired_state(&project, desired);
            }
            SchedulerInput::Assignment { project, assignment } => {
                let have_volumes_changed = self.track_volumes(&project, assignment.as_ref());
                self.handle_assignment(&project, assignment);
                if have_volumes_changed {
                    self.replan_external_users();
                }
                return;
            }
            SchedulerInput::Drains(nodes) => {
                self.cluster.set_drain_requests(nodes);
                return self.retry_waiting_projects();
            }
            SchedulerInput::Departed(nodes) => {
                let before = std::mem::replace(&mut self.cluster.departed, nodes.clone());
                for node in nodes.difference(&before) {
                    self.reconcile_projects_on(node);
                }
                return;
            }
            SchedulerInput::QuorumRead { project, version } => {
                return self.reconcile(&project, |owner, _| {
                    owner.notify(&Notification::QuorumRead(version));
                });
            }
            SchedulerInput::Release { project, id } => {
                if let Some(owner) = self.owned.get_mut(&project) {
                    owner.notify(&Notification::Release(id));
                }
                return;
            }
            SchedulerInput::Scale { project, spec, count, affinity, applied } => {
                return self.reconcile(&project, |owner, _| {
                    owner.slots_mut(now).apply_scale_request(spec, count, affinity, applied);
                });
            }
            SchedulerInput::Unloaded { project, spec, loads } => {
                return self.reconcile(&project, |owner, _| {
                    owner.slots_mut(now).forget_loads(spec, loads);
                });
            }
            SchedulerInput::EpochFloor(floor) => self.elections.set_floor(now, floor),
            SchedulerInput::Skipped(specs) => return self.handle_skipped(specs),
            SchedulerInput::Barred { project, barred } => {
                if barred {
                    self.barred.insert(project.clone())
                } else {
                    self.barred.remove(&project)
                };
                return self.update_election(&project);
            }
            SchedulerInput::Message { from, message: SchedulerMessage::Updates(updates) } => {
                return self.handle_updates(from, updates);
            }
            SchedulerInput::Message { message: SchedulerMessage::Traffic(counts), .. } => {
                let project = counts.iter().find_map(|(spec, _)| self.projects.get(spec));
                let Some(project) = project.cloned() else { return };
                return self.reconcile(&project, |owner, _| {
                    for (spec, traffic) in &counts {
                        owner.notify(&Notification::Traffic(*spec, traffic));
                    }
                });
            }
            SchedulerInput::Message { from, message: SchedulerMessage::Load(spec, sample) } => {
                let owner =
                    self.projects.get(&spec).and_then(|project| self.owned.get_mut(project));
                return owner
                    .map_or((), |owner| owner.notify(&Notification::Load(spec, from, sample)));
            }
            SchedulerInput::Due { project, name, at, is_late } => {
                let due = Notification::Due { schedule: &name, at, is_late };
                return self.reconcile(&project, |owner, _| owner.notify(&due));
            }
            SchedulerInput::Message { from, message } => self.elections.receive(now, from, message),
            SchedulerInput::Stored(stored) => self.elections.handle_stored(now, stored),
            SchedulerInput::Confirmed { project, version } => {
                return self.reconcile(&project, |owner, _| owner.handle_confirmed(version));
            }
            SchedulerInput::Rejected { project, epoch } => {
                self.elections.handle_epoch(now, &project, epoch)
            }
        };
        self.apply_election_effects(changes);
    }

    fn handle_voters(&mut self, voters: Voters, are_changing: bool) {
        let was_voter = self.is_voter();
        let is_new = voters.epoch > self.elections.voters_epoch();
        let changes = self.elections.set_voters(self.now, voters, are_changing);
        self.apply_election_effects(changes);

        // New voters learn about an owner from its first confirmed decision. Without one, they
        // could still confirm writes from the previous owner.
        let unconfirmed =
            self.owned.iter().filter(|(_, owner)| is_new && owner.confirmed().is_none());
        for project in unconfirmed.map(|(project, _)| project.clone()).collect::<Vec<_>>() {
            let changes = self.elections.claim_again(self.now, &project);
            self.apply_election_effects(changes);
        }

        match (was_voter, self.is_voter()) {
            (false, true) => self.effects.push(SchedulerEffect::Refill),
            (true, false) => {
                // A non-voter no longer needs the cluster view.
                let empty = ClusterView::new(self.cluster.role_matching());
                let before = std::mem::replace(&mut self.cluster, empty);
                self.cluster.drain_requests = before.drain_requests;
                self.cluster.assignments = before.assignments;
                self.projects.clear();
                let requested = std::mem::take(&mut self.requests).into_keys();
                for project in std::mem::take(&mut self.desired).into_keys().chain(requested) {
                    self.update_election(&project);
                }
            }
            _ => {}
        }
    }

    fn handle_node_status(&mut self, node: NodeKey, status: NodeStatus) {
        if self.is_voter() {
            self.cluster.set_status(self.now, node, status);
            let is_reachable = status == NodeStatus::Reachable;
            let changes = self.elections.set_reachable(self.now, node, is_reachable);
            self.apply_election_effects(changes);
            self.reconcile_projects_on(&node);
            self.retry_waiting_projects();
        }
    }

    fn handle_report(&mut self, node: NodeKey, offer: &Offer, instances: &[ReportedInstance]) {
        if !self.is_voter() {
            return;
        }

        let closed = self.cluster.closed_reason(&node);
        let copies = self.cluster.node(&node).map_or_default(|known| known.offer.copies.clone());
        let changed = self.cluster.apply_report(node, offer, instances);
        let projects = changed.iter().filter_map(|spec| self.projects.get(spec));
        let mut projects: SortedSet<ProjectName> = projects.cloned().collect();
        projects.append(&mut copies.changed_projects(&offer.copies));
        for project in projects {
            self.reconcile(&project, |owner, _| owner.request_replan());
        }

        if copies != offer.copies {
            self.replan_external_users();
        }
        if closed != self.cluster.closed_reason(&node) {
            self.reconcile_projects_on(&node);
        }
        self.retry_waiting_projects();
    }

    fn handle_updates(&mut self, from: NodeKey, updates: Updates) {
        if !self.is_voter() {
            return;
        }

        self.cluster.update_instances(from, &updates);
        let mut by_project: SortedMap<ProjectName, Vec<Update>> = SortedMap::new();
        for update in updates.updates {
            by_project.entry(update.project.clone()).or_default().push(update);
        }

        let now = self.now;
        for (project, updates) in by_project {
            self.reconcile(&project, |owner, cluster| {
                for update in updates {
                    owner.handle_update(now, cluster, from, update);
                }
            });
        }
        self.retry_waiting_projects();
    }

    fn handle_desired_state(&mut self, project: &ProjectName, desired: DesiredState) {
        if !self.is_voter() {
            return;
        }

        let now = self.now;
        self.reconcile(project, |owner, _| owner.slots_mut(now).set_desired(desired.clone()));
        self.index(project, desired.keys().copied());
        if desired.is_empty() {
            self.desired.remove(project)
        } else {
            self.desired.insert(project.clone(), desired)
        };
        self.update_standby(project);
        self.update_election(project);
    }

    /// Starts a new election for each affected project, because a reconciler's set of skipped
    /// specs is fixed.
    fn handle_skipped(&mut self, specs: SortedSet<SpecId>) {
        let changed = self.skipped.symmetric_difference(&specs);
        let projects: Vec<_> = changed.filter_map(|id| self.projects.get(id).cloned()).collect();
        self.skipped = specs;
        for project in projects {
            let changes = self.elections.claim_again(self.now, &project);
            self.apply_election_effects(changes);
        }
    }

    fn handle_requests(&mut self, project: &ProjectName, requests: Requests) {
        if !self.is_voter() {
            return;
        }

        self.reconcile(project, |owner, _| owner.set_requests(&requests));
        if requests == Requests::default() {
            self.requests.remove(project)
        } else {
            self.requests.insert(project.clone(), requests)
        };
        self.update_election(project);
    }

    fn handle_assignment(&mut self, project: &ProjectName, assignment: Option<Arc<Assignment>>) {
        let Some(assignment) = assignment else {
            self.assigned.remove(project);
            self.update_election(project);
            let changes = self.elections.remove_project(project);
            self.projects.retain(|_, known| known != project);
            return self.apply_election_effects(changes);
        };

        if assignment.is_in_use() {
            self.assigned.insert(project.clone())
        } else {
            self.assigned.remove(project)
        };
        self.index(project, assignment.specs.keys().copied());

        let version = assignment.version;
        let owner = self.owned.get(project);
        let is_reused = owner.is_some_and(|owner| owner.is_foreign_version(version));
        let mut changes = self.elections.handle_assignment(self.now, project, assignment);
        if is_reused {
            changes.extend(self.elections.claim_again(self.now, project));
        }
        self.apply_election_effects(changes);
        self.update_election(project);
    }

    /// Records where a project's volumes are, for other projects. Returns whether they changed.
    fn track_volumes(
        &mut self,
        project: &ProjectName,
        assignment: Option<&Arc<Assignment>>,
    ) -> bool {
        let assignment = assignment.filter(|assignment| !assignment.volumes.is_empty());
        let before = match assignment {
            Some(assignment) => {
                self.cluster.assignments.insert(project.clone(), Arc::clone(assignment))
            }
            None => self.cluster.assignments.remove(project),
        };
        if before.is_some() || assignment.is_some() {
            self.update_standby(project);
        }
        before.as_ref().map(|old| &old.volumes) != assignment.map(|new| &new.volumes)
    }

    fn update_standby(&mut self, project: &ProjectName) {
        self.is_retry_pending |= self.cluster.update_standby(project, self.desired.get(project));
    }

    fn replan_external_users(&mut self) {
        let users = self.desired.iter().filter(|(_, desired)| {
            desired.values().any(|spec| !spec.requirements.volumes.external.is_empty())
        });
        for project in users.map(|(project, _)| project.clone()).collect::<Vec<_>>() {
            self.reconcile(&project, |owner, _| owner.request_replan());
        }
    }

    fn index(&mut self, project: &ProjectName, specs: impl Iterator<Item = SpecId>) {
        for spec in specs {
            if self.projects.get(&spec) != Some(project) {
                self.projects.insert(spec, project.clone());
            }
        }
    }

    /// Tells the election state machine whether `project` needs an owner.
    fn update_election(&mut self, project: &ProjectName) {
        let owned = self.owned.get(project).map(Reconciler::assignment);
        let requests = self.requests.get(project);
        // Only an owner can set a count, so a project has one from its first upload.
        let needs_owner = self.desired.contains_key(project)
            || requests.is_some_and(|requests| {
                !requests.rollouts.is_empty()
                    || requests.project.has_history
                    || !requests.schedules.is_empty()
                    || requests.volumes.values().any(|(_, request)| request.based_on.is_none())
            })
            || owned.is_some_and(Assignment::is_in_use)
            || self.assigned.contains(project);

        let barred = self.barred.contains(project);
        let changes = self.elections.set_needs_owner(self.now, project, needs_owner, barred);
        self.apply_election_effects(changes);
    }

    fn apply_election_effects(&mut self, changes: Vec<ElectionEffect>) {
        for change in changes {
            match change {
                ElectionEffect::Won { project, epoch, assignment } => {
                    self.start_reconciler(&project, epoch, assignment);
                }
                ElectionEffect::Lost { project } => self.stop_reconciler(&project),
                ElectionEffect::Send { to, message } => {
                    self.effects.push(SchedulerEffect::Send { to, message });
                }
                ElectionEffect::Persist(writes) => {
                    self.effects.push(SchedulerEffect::Persist(writes));
                }
            }
        }
    }

    fn start_reconciler(
        &mut self,
        project: &ProjectName,
        epoch: Epoch,
        known: Option<Arc<Assignment>>,
    ) {
        self.publish(Decision::Owned { project: project.clone(), epoch: epoch.number });
        let specs = known.iter().flat_map(|assignment| assignment.specs.keys());
        self.index(project, specs.copied());

        let desired = self.desired.get(project).cloned().unwrap_or_default();
        let predates_recovery = known
            .as_ref()
            .is_some_and(|assignment| assignment.version.epoch.number <= self.elections.floor());
        let mut slots = Slots::new(self.now, self.generation, project.clone(), epoch, known);
        let specs = slots.assignment.specs.keys().copied();
        slots.skipped = specs.filter(|spec| self.skipped.contains(spec)).collect();
        let mut owner = Reconciler::new(slots, desired);
        if predates_recovery {
            owner.notify(&Notification::Recovery);
        }
        if let Some(requests) = self.requests.get(project) {
            owner.set_requests(requests);
        }

        self.owned.insert(project.clone(), owner);
        self.reconcile(project, |_, _| ());
    }

    fn stop_reconciler(&mut self, project: &ProjectName) {
        let Some(owner) = self.owned.remove(project) else {
            return;
        };

        // Release all reservations. Instances that were already ordered show up in node reports.
        for (_, assigned) in owner.assignment().instances() {
            self.cluster.release(&assigned.node, assigned.instance);
        }
        for operation in
            owner.assignment().volumes.values().filter_map(|volume| volume.operation.as_ref())
        {
            self.cluster.release(&operation.target.node, reservation_id(operation.target));
        }

        self.waiting.remove(project);
        self.wake_at(project, None);
        self.publish(Decision::Disowned { project: project.clone() });
    }

    fn publish(&mut self, decision: Decision) {
        let event = DecisionEvent { spec: None, instance: None, decision };
        self.effects.push(SchedulerEffect::Event(Box::new(event)));
    }

    /// Applies `change` and runs a reconciliation pass, if this node owns `project`.
    fn reconcile(
        &mut self,
        project: &ProjectName,
        change: impl FnOnce(&mut Reconciler, &mut ClusterView),
    ) {
        let Some(owner) = self.owned.get_mut(project) else {
            return;
        };

        change(owner, &mut self.cluster);
        let decisions = owner.reconcile(self.now, &mut self.cluster);
        let due = owner.next_due(&self.cluster);
        if owner.waits_for_change() {
            self.waiting.insert(project.clone())
        } else {
            self.waiting.remove(project)
        };
        self.wake_at(project, due);
        self.apply_decisions(project, decisions);
    }

    fn apply_decisions(&mut self, project: &ProjectName, decisions: Decisions) {
        let Decisions { events, proposal, effects, orders, later_epoch, epoch_reused } = decisions;
        self.effects
            .extend(events.into_iter().map(|event| SchedulerEffect::Event(Box::new(event))));
        let have_volumes_changed =
            proposal.is_some() && self.track_volumes(project, proposal.as_ref());
        if let Some(assignment) = proposal {
            self.effects.push(SchedulerEffect::Propose {
                project: project.clone(),
                assignment: Arc::clone(&assignment),
            });
            self.handle_assignment(project, Some(assignment));
        }

        self.effects.extend(effects.into_iter().map(|effect| match effect {
            Effect::ReadQuorum(version) => {
                SchedulerEffect::ReadQuorum { project: project.clone(), version }
            }
            Effect::EndRollout(end) => {
                SchedulerEffect::EndRollout { project: project.clone(), end: Box::new(end) }
            }
            Effect::Project(write) => {
                SchedulerEffect::Project { project: project.clone(), write: Box::new(write) }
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
            changes.extend(self.elections.handle_epoch(self.now, project, epoch));
        }
        if epoch_reused {
            changes.extend(self.elections.claim_again(self.now, project));
        }
        self.apply_election_effects(changes);
        if have_volumes_changed {
            self.replan_external_users();
        }
    }

    fn reconcile_projects_on(&mut self, node: &NodeKey) {
        self.replan_external_users();
        let uses = |owner: &Reconciler| {
            let mut instances = owner.assignment().instances();
            // Any node may have an obsolete copy of a volume.
            instances.any(|(_, assigned)| assigned.node == *node)
                || !owner.assignment().volumes.is_empty()
        };
        let users = self.owned.iter().filter(|(_, owner)| uses(owner));
        for project in users.map(|(project, _)| project.clone()).collect::<Vec<_>>() {
            self.reconcile(&project, |owner, _| owner.request_replan());
        }
    }

    /// Reconciles the waiting projects after a cluster change, subject to a rate limit.
    fn retry_waiting_projects(&mut self) {
        // A newly schedulable node may improve the spread of any project.
        if std::mem::replace(&mut self.offers, self.cluster.new_offers()) != self.offers {
            self.waiting.extend(self.owned.keys().cloned());
        }

        self.is_retry_pending = self.now < self.next_retry;
        if self.is_retry_pending {
            return;
        }

        let retries = self.waiting.len() as u64;
        self.next_retry = self.now + TimeSpan::millis(retries / RETRIES_PER_MILLI);
        for project in self.waiting.clone() {
            self.reconcile(&project, |_, _| ());
        }
    }

    fn run_timers(&mut self) {
        let changes = self.cluster.changes();
        self.cluster.tick(self.now);
        let elections = self.elections.tick(self.now);
        self.apply_election_effects(elections);

        let is_due = self.is_retry_pending && self.next_retry <= self.now;
        if is_due || self.cluster.changes() != changes {
            self.retry_waiting_projects();
        }

        let due = self.due.iter().take_while(|(at, _)| *at <= self.now);
        for project in due.map(|(_, project)| project.clone()).collect::<Vec<_>>() {
            self.wake_at(&project, None);
            self.reconcile(&project, |owner, _| owner.request_replan());
        }

        while let Some(project) = self.next_turn() {
            self.reconcile(&project, |_, _| ());
        }
    }

    /// Returns a waiting project that can now start or prepare an instance.
    fn next_turn(&mut self) -> Option<ProjectName> {
        let ClusterView { start_limit, prepare_limit, overload_factor, .. } = &mut self.cluster;
        let mut limits = [start_limit, prepare_limit].into_iter();
        limits.find_map(|limit| limit.next_turn(self.now, *overload_factor))
    }

    fn wake_at(&mut self, project: &ProjectName, due: Option<Time>) {
        let before = match due {
            Some(at) => self.due_at.insert(project.clone(), at),
            None => self.due_at.remove(project),
        };
        if before != due {
            self.due.extend(due.map(|at| (at, project.clone())));
            if let Some(before) = before {
                self.due.remove(&(before, project.clone()));
            }
        }
    }
}
