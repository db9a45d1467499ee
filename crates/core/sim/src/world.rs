//! The ground truth of the simulated cluster, and the simulation's event loop.
//!
//! Nodes are driven only through `Node::step`. Models of the transport, disk, runtime and archive
//! store execute the effects that nodes return, and schedule the results. Checkers compare the
//! ground truth with each node's cluster view.

use std::cell::Cell;
use std::collections::VecDeque;

use conduct_model::{Digest, InstanceId, NodeKey, SortedMap, SortedSet, SpecId, TraceLine, Voters};
use conduct_node::{Decision as Scheduling, Effect, EventKind, Node, Pool, Profile, View};

use crate::bugs::{Bug, Bugs};
use crate::disk::DiskFault;
use crate::fact::{Coverage, Decision, Fact, Fingerprint, Line, Recording, Violation};
use crate::history::{Clients, History, Outcome, RolloutSpecs, Scales};
use crate::instance::{Instance, Phase};
use crate::machine::{Machine, index_of};
use crate::network::{Conditions, LinkSet, Network};
use crate::time::{EventQueue, SimTime, millis, secs};
use crate::views::Views;
use crate::volume_store::VolumeHistory;

/// The complete state of one simulation: machines, network, clients, pending events and checkers.
pub struct World {
    pub seed: u64,
    pub now: SimTime,
    queue: EventQueue<Event>,
    /// Events deferred until a paused daemon or machine resumes, indexed by machine.
    deferred: Vec<VecDeque<Event>>,
    pub machines: Vec<Machine>,

    pub network: Network,
    pub history: History,
    pub volumes: VolumeHistory,
    pub specs: RolloutSpecs,
    pub(crate) clients: Clients,
    /// Number of archive transfers so far, used to assign transfer IDs.
    pub(crate) transfers: u64,

    /// Last time at which any fault started, ended or was active.
    pub disrupted_at: SimTime,
    /// Last time at which a majority of voters had lost state simultaneously. Earlier writes may no
    /// longer exist on any disk.
    pub(crate) majority_state_lost_at: Option<SimTime>,
    /// Last time at which the network was dropping, corrupting or delaying packets.
    network_degraded_at: Option<SimTime>,
    /// Time of the last change that nodes may need to replicate.
    pub changed_at: SimTime,
    /// Marker string for simulating poison records. A spec record that contains it crashes each
    /// node that reads it, until the node learns to skip that record.
    pub(crate) poison: Option<&'static str>,
    /// For each archive, the number of copies destroyed by corruption or disk loss.
    pub(crate) lost_copies: SortedMap<Digest, usize>,
    /// Archives that at some point had no intact copy.
    pub(crate) lost_archives: SortedSet<Digest>,
    /// State of the recovery phase, or `None` during the fault phase.
    pub recovery: Option<Recovery>,
    pub(crate) bugs: Bugs,
    /// Network timing profile (LAN or WAN) that all nodes use.
    pub(crate) profile: Profile,
    /// Instances that are being moved to another node. Each briefly runs alongside its replacement.
    pub(crate) moving: SortedSet<InstanceId>,
    /// The machines on which each spec has ever been placed.
    pub(crate) placements: SortedSet<(SpecId, usize)>,
    /// The only voter that survived the loss of all other core nodes. Cleared once an operator has
    /// forced a new voter set.
    pub(crate) survivor: Option<usize>,
    /// Whether the core nodes compete for a floating IP.
    pub(crate) has_floating_ip: bool,

    pub(crate) rules: Vec<Rule>,
    /// Whether the checker that is running has called [`World::count_check`].
    pub(crate) has_checked: Cell<bool>,
    /// How often each rule was due and not exempt.
    pub checks: Coverage,
    /// Number of periodic checker ticks so far.
    pub ticks: u64,
    pub views: Views,
    pub violations: Vec<Violation>,
    pub coverage: Coverage,
    pub fingerprint: Fingerprint,
    pub decisions: Vec<Decision>,
    /// Time at which a request first encountered a large wall clock skew.
    pub first_skew_at: Option<SimTime>,
    pub(crate) recording: Recording,
    pub timeline: Vec<Line>,
    pub trace: Vec<TraceLine>,

    /// Total number of state machine steps executed by all nodes.
    pub steps: u64,
    pub(crate) effects: Vec<Effect>,
    /// Deduplicates identical records across nodes to save memory in large clusters.
    pub(crate) pool: Option<Pool>,
    simultaneous_events: u32,
}

/// The recovery phase of a run, which starts when fault injection stops.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// Machines that were repaired and reconnected when the faults ended. They stay up for the rest
    /// of the run.
    pub healed: Vec<usize>,
    pub since: SimTime,
}

/// An action scheduled to run on a machine.
pub(crate) struct Event {
    pub(crate) node: usize,
    pub(crate) requires: Requires,
    pub(crate) action: Action,
}

type Action = Box<dyn FnOnce(&mut World, usize)>;

/// The daemon or machine that must be running for a scheduled event to fire. The event is dropped
/// if that daemon or machine is gone, and deferred while it is paused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Requires {
    Nothing,
    /// The event is delivered if the daemon is running, even if it has restarted since the event
    /// was scheduled. Used for packets.
    Daemon,
    /// The event requires that the daemon of the given generation is still running.
    Generation(u32),
    /// The event only fires if the machine has not rebooted in the meantime. Holds the expected
    /// boot count.
    Boot(u32),
}

/// Checks one rule during a simulation. Each method returns a description of the violation, if it
/// finds one.
pub trait Checker {
    /// Called for every observable simulation event as it occurs on `node`.
    fn on_fact(&mut self, _world: &World, _node: usize, _fact: &Fact<'_>) -> Option<String> {
        None
    }

    /// Called every 100 ms of simulated time.
    fn on_tick(&mut self, _world: &World) -> Option<String> {
        None
    }

    /// Called once at the end of the run.
    fn finish(&mut self, _world: &World) -> Option<String> {
        None
    }
}

pub struct Rule {
    pub name: &'static str,
    pub checker: Box<dyn Checker>,
}

pub(crate) const TICK_INTERVAL: SimTime = millis(100);
/// Largest simulated cluster in which each node keeps its own copy of the replicated records.
/// Larger clusters share records through a pool, which is slower but saves memory.
const UNSHARED_NODES_MAX: usize = 12;
const SIMULTANEOUS_EVENTS_MAX: u32 = 1_000_000;
/// Capacity of a paused daemon's socket buffer. The kernel drops any further packets.
const SOCKET_PACKETS_MAX: usize = 400;
/// How long exited instances are retained for the checkers.
const EXITED_INSTANCE_TTL: SimTime = secs(120);
/// Number of disks that must store a spec's archive before the request to load the spec is
/// acknowledged.
const ARCHIVE_COPIES_MIN: usize = 2;

impl World {
    /// Creates `nodes` machines on a healthy network, without starting their daemons.
    pub fn new(seed: u64, nodes: usize, rules: Vec<Rule>) -> World {
        let mut world = World {
            seed,
            now: SimTime::ZERO,
            queue: EventQueue::default(),
            deferred: (0..nodes).map(|_| VecDeque::new()).collect(),
            machines: (0..nodes).map(|node| Machine::new(seed, node)).collect(),
            network: Network::new(seed, nodes),
            history: History::default(),
            volumes: VolumeHistory::default(),
            specs: RolloutSpecs::default(),
            clients: Clients::new(seed),
            transfers: 0,
            disrupted_at: SimTime::ZERO,
            majority_state_lost_at: None,
            network_degraded_at: None,
            changed_at: SimTime::ZERO,
            poison: None,
            lost_copies: SortedMap::new(),
            lost_archives: SortedSet::new(),
            recovery: None,
            bugs: Bugs::default(),
            profile: Profile::Lan,
            moving: SortedSet::new(),
            placements: SortedSet::new(),
            survivor: None,
            has_floating_ip: false,
            rules,
            has_checked: Cell::default(),
            checks: Coverage::default(),
            ticks: 0,
            views: Views::new(nodes),
            violations: Vec::new(),
            coverage: Coverage::default(),
            fingerprint: Fingerprint::default(),
            decisions: Vec::new(),
            first_skew_at: None,
            recording: Recording::Nothing,
            timeline: Vec::new(),
            trace: Vec::new(),
            steps: 0,
            effects: Vec::new(),
            pool: (nodes > UNSHARED_NODES_MAX).then(Pool::default),
            simultaneous_events: 0,
        };

        world.record_connectivity();
        world.schedule_tick();
        world
    }

    /// Adds a machine without starting its daemon, and returns its index.
    pub fn add_machine(&mut self) -> usize {
        let node = self.machines.len();
        self.machines.push(Machine::new(self.seed, node));
        self.machines[node].config.profile = self.profile;
        self.deferred.push(VecDeque::new());
        self.views.add_node();
        self.network.grow();
        self.record_connectivity();
        node
    }

    // Time.

    /// Runs until `end` or the first rule violation. Returns whether all rules held.
    pub fn run_until(&mut self, end: SimTime) -> bool {
        self.run_until_condition(end, |_| false);
        self.violations.is_empty()
    }

    /// Runs until `condition` holds, `end` is reached or a rule is violated, and returns whether
    /// the condition held. The condition is evaluated once for each millisecond that has an event.
    pub fn run_until_condition(
        &mut self,
        end: SimTime,
        mut condition: impl FnMut(&World) -> bool,
    ) -> bool {
        let mut checked_at = None;
        while self.violations.is_empty() {
            if checked_at.is_none_or(|asked| self.now.since(asked) >= millis(1)) {
                checked_at = Some(self.now);
                if condition(self) {
                    return true;
                }
            }
            if self.queue.next_at().is_none_or(|at| at > end) {
                self.now = self.now.max(end);
                return condition(self);
            }
            self.run_next();
        }
        false
    }

    fn run_next(&mut self) {
        let Some((at, event)) = self.queue.pop() else {
            return;
        };
        self.simultaneous_events = if at == self.now { self.simultaneous_events + 1 } else { 0 };
        self.now = at;
        if self.simultaneous_events > SIMULTANEOUS_EVENTS_MAX {
            let message = format!("{SIMULTANEOUS_EVENTS_MAX} events without any time passing");
            return self.report_violation("no node keeps the others busy for ever", message);
        }

        self.fingerprint.mix(at.as_micros());
        self.fingerprint.mix(event.node as u64);
        self.dispatch(event);
    }

    pub(crate) fn dispatch(&mut self, event: Event) {
        let node = event.node;
        let machine = &self.machines[node];
        let (is_present, is_paused) = match event.requires {
            Requires::Nothing => (true, false),
            Requires::Daemon => (machine.daemon.is_some(), machine.pause.is_some()),
            Requires::Generation(generation) => {
                let is_present = machine.daemon.is_some() && machine.generation == generation;
                (is_present, machine.pause.is_some())
            }
            Requires::Boot(boot) => (machine.boot == boot, machine.is_suspended()),
        };

        if is_present && !is_paused {
            (event.action)(self, node);
        } else if is_present {
            let waiting = &mut self.deferred[node];
            if event.requires != Requires::Daemon || waiting.len() < SOCKET_PACKETS_MAX {
                waiting.push_back(event);
            }
        }
    }

    /// Schedules `action` to run on `node` at time `at`.
    pub(crate) fn schedule_event(
        &mut self,
        at: SimTime,
        node: usize,
        requires: Requires,
        action: impl FnOnce(&mut World, usize) + 'static,
    ) {
        self.queue.push(at, Event { node, requires, action: Box::new(action) });
    }

    /// Requeues the events that were deferred while the machine was paused.
    pub(crate) fn requeue_deferred(&mut self, node: usize) {
        for event in std::mem::take(&mut self.deferred[node]) {
            self.queue.push(self.now, event);
        }
    }

    pub(crate) fn drop_deferred(&mut self, node: usize) {
        self.deferred[node].clear();
    }

    // Checking.

    /// Records an observable simulation event, updates the reconstructed cluster views, and passes
    /// the event to all checkers.
    pub(crate) fn emit(&mut self, node: usize, fact: &Fact<'_>) {
        if !matches!(fact, Fact::Sent(_)) {
            self.changed_at = self.now;
        }

        self.record(node, fact);
        self.coverage.count_fact(fact);
        match fact {
            Fact::DaemonExited => self.views.on_daemon_exit(node),
            Fact::Published(event) => {
                self.views.on_event(self.now, node, event);
                if event.kind == EventKind::Scheduling(Scheduling::Moving) {
                    self.moving.extend(event.instance);
                } else if let EventKind::Scheduling(Scheduling::Placed { on }) = event.kind {
                    self.placements.extend(event.spec.map(|spec| (spec, index_of(on))));
                }
            }
            _ => {}
        }

        self.check(|checker, world| checker.on_fact(world, node, fact));
    }

    fn schedule_tick(&mut self) {
        let at = self.now + TICK_INTERVAL;
        self.schedule_event(at, 0, Requires::Nothing, World::tick);
    }

    fn tick(&mut self, _: usize) {
        self.schedule_tick();
        self.ticks += 1;

        let is_good = self.network.conditions == Conditions::LAN;
        if !is_good || !self.network.clogged.is_empty() {
            self.network_degraded_at = Some(self.now);
        }
        let is_healthy = |machine: &Machine| {
            machine.has_left || (machine.is_up() && machine.disk.fault == DiskFault::None)
        };
        let is_network_healthy = is_good && self.network.blocked.is_empty();
        if !is_network_healthy || !self.machines.iter().all(is_healthy) {
            self.disrupted_at = self.now;
        }

        if self.ticks.is_multiple_of(100) {
            let now = self.now;
            let is_fresh = |ended: SimTime| now.since(ended) < EXITED_INSTANCE_TTL;
            for machine in &mut self.machines {
                let instances = &mut machine.instances;
                instances.retain(|_, instance| {
                    instance.phase != Phase::Forgotten || instance.exited_at.is_some_and(is_fresh)
                });
            }
        }

        self.check(|checker, world| checker.on_tick(world));
    }

    /// Runs the end-of-run checks, unless a rule was already violated.
    pub fn finish(&mut self) {
        if self.violations.is_empty() {
            self.check(|checker, world| checker.finish(world));
        }
    }

    fn check(&mut self, run_checker: impl Fn(&mut dyn Checker, &World) -> Option<String>) {
        let mut rules = std::mem::take(&mut self.rules);
        for rule in &mut rules {
            if let Some(message) = run_checker(&mut *rule.checker, self) {
                self.report_violation(rule.name, message);
            }
            if self.has_checked.take() {
                self.checks.count(rule.name);
            }
        }
        self.rules = rules;
    }

    /// Records that the current rule applies. A checker calls this after it has ruled out its
    /// exemptions, so that a rule that is never due or always exempt is noticed.
    pub(crate) fn count_check(&self) {
        self.has_checked.set(true);
    }

    /// Like [`World::count_check`], for use as the last operand of a condition.
    pub(crate) fn counted(&self, is_violation: bool) -> bool {
        self.count_check();
        is_violation
    }

    pub fn inject_bug(&mut self, bug: Bug) {
        self.bugs.inject(bug);
        self.network.has_hidden_partition |= bug == Bug::SecretCut;
    }

    pub fn report_violation(&mut self, rule: &'static str, message: String) {
        let at = self.now;
        self.violations.push(Violation { rule, at, message });
    }

    // Network faults.

    /// Partitions the two groups by blocking all links between them in both directions.
    pub fn partition(&mut self, one: &[usize], other: &[usize]) {
        self.partition_one_way(one, other);
        self.partition_one_way(other, one);
    }

    pub fn partition_one_way(&mut self, from: &[usize], to: &[usize]) {
        self.network.blocked.set_all(from, to, true);
        self.links_changed(from, to);
    }

    /// Restores all blocked links between the two groups.
    pub fn reconnect(&mut self, one: &[usize], other: &[usize]) {
        self.network.blocked.set_all(one, other, false);
        self.network.blocked.set_all(other, one, false);
        self.links_changed(one, other);
        self.resend_stuck();
    }

    /// Stalls or resumes traffic from the machines in `from` to those in `to`.
    pub fn clog(&mut self, from: &[usize], to: &[usize], is_clogged: bool) {
        self.network.clogged.set_all(from, to, is_clogged);
        self.links_changed(from, to);
        if !is_clogged {
            self.resend_stuck();
        }
    }

    /// Heals all partitions and restores normal network conditions.
    pub fn heal(&mut self) {
        let all_nodes = self.all_nodes();
        self.network.blocked = LinkSet::new(all_nodes.len());
        self.network.clogged = LinkSet::new(all_nodes.len());
        self.network.conditions = Conditions::LAN;
        self.links_changed(&all_nodes, &[]);
        self.resend_stuck();
    }

    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.network.conditions = conditions;
        self.network.conditions_until = SimTime::NEVER;
        (0..self.machines.len()).for_each(|node| self.record_disruption(node));
    }

    fn links_changed(&mut self, one: &[usize], other: &[usize]) {
        one.iter().chain(other).for_each(|node| self.record_disruption(*node));
        self.record_connectivity();
    }

    /// Appends the current network connectivity to its history.
    pub(crate) fn record_connectivity(&mut self) {
        let up: Vec<bool> = self.machines.iter().map(Machine::is_up).collect();
        let is_core = |machine: &Machine| machine.is_up() && machine.config.node_type.is_core();
        let cores_up: Vec<bool> = self.machines.iter().map(is_core).collect();
        self.network.record_connectivity(self.now, &up, &cores_up);
    }

    /// Records that a fault or request has just affected `node`.
    pub(crate) fn record_disruption(&mut self, node: usize) {
        self.disrupted_at = self.now;
        self.machines[node].disrupted_at = self.now;
    }

    /// Returns how long the network has been free of packet loss, corruption and delays.
    pub fn network_healthy_for(&self) -> SimTime {
        self.network_degraded_at.map_or(self.now, |at| self.now.since(at))
    }

    // Queries.

    pub fn all_nodes(&self) -> Vec<usize> {
        (0..self.machines.len()).collect()
    }

    /// Returns all machines that have not permanently left the cluster.
    pub fn remaining_nodes(&self) -> Vec<usize> {
        let mut nodes = self.all_nodes();
        nodes.retain(|node| !self.machines[*node].has_left);
        nodes
    }

    /// Returns the machine's node state machine, or `None` if its daemon is not running.
    pub fn node(&self, node: usize) -> Option<&Node> {
        Some(&self.machines[node].daemon.as_ref()?.node)
    }

    /// Returns the node's own view of the cluster, or `None` if its daemon is not running.
    pub fn view(&self, node: usize) -> Option<View> {
        let daemon = self.machines[node].daemon.as_ref()?;
        let fingerprint = daemon.node.view_fingerprint();
        let mut served = daemon.served_view.borrow_mut();
        served.take_if(|served| served.0 != fingerprint);
        Some(served.get_or_insert_with(|| Box::new((fingerprint, daemon.node.view()))).1.clone())
    }

    /// Returns the running instances on all machines.
    pub fn running(&self) -> impl Iterator<Item = (InstanceId, &Instance)> {
        self.machines.iter().flat_map(Machine::running)
    }

    pub fn running_of(&self, spec: SpecId) -> impl Iterator<Item = (InstanceId, &Instance)> {
        self.running().filter(move |(_, instance)| instance.spec == spec)
    }

    /// Returns the number of ready instances of `spec`.
    pub fn ready(&self, spec: SpecId) -> usize {
        let running = self.running_of(spec);
        running.filter(|(_, instance)| instance.is_ready()).count()
    }

    /// Returns a running or recently exited instance on `node`.
    pub fn instance(&self, node: usize, id: InstanceId) -> Option<&Instance> {
        self.machines[node].instances.get(&id)
    }

    /// Returns the last time that an instance of `spec` exited without being asked to stop. A
    /// power loss does not count, because it must not cause a restart backoff.
    pub fn failed_at(&self, spec: SpecId) -> Option<SimTime> {
        let instances = self.machines.iter().flat_map(|machine| machine.instances.values());
        let failed = instances.filter(|instance| {
            instance.spec == spec && instance.stopping_since.is_none() && !instance.has_lost_power
        });
        failed.filter_map(|instance| instance.exited_at).max()
    }

    /// Returns the number of machines with an intact copy of the spec's archive.
    pub fn intact_archives(&self, spec: SpecId) -> usize {
        let machines = self.machines.iter();
        machines.filter(|machine| machine.has_intact_archive(spec.archive)).count()
    }

    /// Whether the spec's archive is permanently lost: every copy was corrupted or lost before the
    /// cluster could make a new one.
    pub fn is_lost(&self, spec: SpecId) -> bool {
        let copies = self.lost_copies.get(&spec.archive).copied().unwrap_or(0);
        self.lost_archives.contains(&spec.archive)
            && copies >= ARCHIVE_COPIES_MIN
            && self.intact_archives(spec) == 0
    }

    /// Returns whether the replica count of `spec` may have reverted to an old value because a
    /// majority of voters lost their state. This is no longer possible once a client has set the
    /// count again and `grace` has elapsed.
    pub(crate) fn may_have_lost_scale(&self, spec: SpecId, grace: SimTime) -> bool {
        let mut settings = self
            .history
            .for_spec(spec)
            .filter(|operation| operation.sets_scale() && operation.is_ok());
        self.majority_state_lost_at.is_some_and(|lost_at| {
            !settings.any(|operation| {
                operation.started_at > lost_at && self.now.since(operation.completed_at) >= grace
            })
        })
    }

    /// Returns the instance counts that a spec may end up with. Normally only counts that clients
    /// requested are valid. If a fault may have erased a request, any count that a recovered node
    /// has stored is valid too.
    pub(crate) fn target_scales(&self, spec: SpecId, grace: SimTime) -> Scales {
        let requested = self.history.scales(spec, self.now, grace);
        if !self.may_have_lost_scale(spec, grace) {
            return requested;
        }

        let healed = self.recovery.iter().flat_map(|recovery| &recovery.healed);
        let stored = healed.filter_map(|node| {
            Some(self.stored_scale(self.node(*node)?.state(), spec).unwrap_or(0))
        });
        stored.fold(requested, Scales::with)
    }

    /// Returns the count that `state` holds for a spec, if one was set.
    pub fn stored_scale(&self, state: &conduct_state::State, spec: SpecId) -> Option<u32> {
        conduct_node::stored_scale(state, &self.history.specs[&spec].descriptor.project.name, spec)
    }

    /// Returns all scales of `spec` that a node may currently store or act on.
    pub(crate) fn possible_scales(&self, spec: SpecId, grace: SimTime) -> Scales {
        let grace = if self.may_have_lost_scale(spec, grace) { self.now } else { grace };
        self.history.scales(spec, self.now, grace)
    }

    /// Whether the spec's record is a poison record, one that crashes any node that processes it.
    /// Nodes eventually skip the record, and then neither store nor run the spec.
    pub fn is_poison(&self, spec: SpecId) -> bool {
        let spec = self.history.specs.get(&spec);
        self.poison.zip(spec).is_some_and(|(poison, spec)| spec.descriptor.name.contains(poison))
    }

    /// Whether `nodes` form a quorum of the newest voter set. Voters that lost their persisted
    /// state are not counted, unless `nodes` includes every voter.
    pub fn is_quorum(&self, nodes: impl IntoIterator<Item = usize>) -> bool {
        self.is_quorum_of(self.views.newest_voters(), nodes)
    }

    pub(crate) fn is_quorum_of(
        &self,
        voters: &Voters,
        nodes: impl IntoIterator<Item = usize>,
    ) -> bool {
        let keys: Vec<NodeKey> = nodes.into_iter().map(|n| self.machines[n].key()).collect();
        let has_state = |key: &&NodeKey| !self.machines[index_of(**key)].has_lost_state;
        voters.is_quorum(keys.iter().filter(has_state))
            || !voters.keys.is_empty() && voters.keys.iter().all(|key| keys.contains(key))
    }

    /// Scales a failure detection timeout to the active network timing profile. The `wan` profile
    /// takes four times as long as `lan`.
    pub(crate) fn scale_timeout(&self, on_lan: SimTime) -> SimTime {
        if self.profile == Profile::Wan { on_lan + on_lan + on_lan + on_lan } else { on_lan }
    }

    /// Returns how much longer the cluster may take to react when a node fails or comes back. This
    /// is zero unless the cluster uses the slower `wan` timing profile.
    pub(crate) fn profile_delay(&self) -> SimTime {
        if self.profile == Profile::Wan { secs(20) } else { SimTime::ZERO }
    }

    /// Disables all rules except the named ones.
    pub(crate) fn retain_rules(&mut self, names: &[&str]) {
        self.rules.retain(|rule| names.contains(&rule.name));
        assert_eq!(self.rules.len(), names.len(), "unknown rule name");
    }

    /// Whether the two machines have been continuously connected since `since`.
    pub(crate) fn were_connected(&self, one: usize, other: usize, since: SimTime) -> bool {
        let are_cores = !self.is_agent(one) && !self.is_agent(other);
        let sides = if are_cores { &self.network.cores } else { &self.network.sides };
        sides.were_connected(one, other, since)
    }

    /// Whether `node` has been continuously connected to a quorum since `since`.
    pub fn had_quorum_since(&self, node: usize, since: SimTime) -> bool {
        let was_connected =
            |&other: &usize| other == node || self.were_connected(node, other, since);
        self.is_quorum(self.all_nodes().into_iter().filter(was_connected))
    }

    /// Whether all nodes form one cluster, see each other as alive and accept changes.
    pub fn is_converged(&self) -> bool {
        let remaining = self.remaining_nodes();
        let has_joined = |node: &usize| {
            let view = self.views.of(*node);
            let reachable = view.members.keys().filter(|other| view.is_reachable(**other));
            !view.quarantined && view.generation != 0 && reachable.count() >= remaining.len()
        };
        let voters = self.views.newest_voters().keys.len();
        let cores = remaining.iter().filter(|node| !self.is_agent(**node)).count();
        remaining.iter().all(has_joined) && voters >= cores.min(VOTERS_MAX)
    }

    pub fn is_any_request_pending(&self) -> bool {
        let mut operations = self.history.operations.iter();
        operations.any(|operation| operation.outcome == Outcome::Pending)
    }
}

const VOTERS_MAX: usize = 9;
