//! The real state of the cluster, and the loop of the simulation.
//!
//! Nodes are driven only through `Node::step`. Models of the transport, the disk, the runtime and
//! the archive store execute the effects of nodes, and plan the results. Checkers compare the real
//! state with the views of nodes.

use std::collections::VecDeque;

use conduct_model::{
    BundleId, Digest, InstanceId, NodeKey, SortedMap, SortedSet, TraceLine, Voters,
};
use conduct_node::{Decision as Scheduling, Effect, EventKind, Node, Pool, Profile, View};

use crate::bugs::{Bug, Bugs};
use crate::disk::DiskFault;
use crate::fact::{Coverage, Decision, Fact, Fingerprint, Line, Recording, Violation};
use crate::folders::VolumeHistory;
use crate::history::{Clients, History, Outcome, Releases, Scales};
use crate::instance::{Instance, Phase};
use crate::machine::{Machine, index_of};
use crate::network::{Conditions, LinkSet, Network};
use crate::time::{Moment, Schedule, millis, secs};
use crate::views::Views;

pub struct World {
    pub seed: u64,
    pub now: Moment,
    schedule: Schedule<Event>,
    /// Events that wait for a paused daemon or machine.
    waiting: Vec<VecDeque<Event>>,
    pub machines: Vec<Machine>,

    pub network: Network,
    pub history: History,
    pub volumes: VolumeHistory,
    pub releases: Releases,
    pub(crate) clients: Clients,
    /// Counts the transfers of archives.
    pub(crate) transfers: u64,

    /// When the last fault of any kind began, ended or was under way.
    pub disturbed: Moment,
    /// When most voters last lacked records at the same time. Earlier writes may be on no disk.
    pub(crate) majority_forgot: Option<Moment>,
    /// When packets last got lost, changed or delayed.
    bad_network: Option<Moment>,
    /// When nodes last had a change to send to each other.
    pub changed: Moment,
    /// A node that reads this text in the record of a bundle crashes, until it skips the record.
    pub(crate) poison: Option<&'static str>,
    /// How many good copies of an archive rotted or were lost with their disk.
    pub(crate) lost_copies: SortedMap<Digest, usize>,
    /// Archives that had no good copy at some time.
    pub(crate) lost_archives: SortedSet<Digest>,
    /// Since all faults ended.
    pub recovery: Option<Recovery>,
    pub(crate) bugs: Bugs,
    /// The profile of all nodes.
    pub(crate) profile: Profile,
    /// Instances that an owner has given a successor. They run beside that for a while.
    pub(crate) moving: SortedSet<InstanceId>,
    /// The only voter that is left, until an operator has made it a quorum.
    pub(crate) survivor: Option<usize>,
    /// Whether the core nodes want a floating address.
    pub(crate) has_address: bool,

    rules: Vec<Rule>,
    /// How often the checkers looked at the world.
    pub looks: u64,
    pub views: Views,
    pub violations: Vec<Violation>,
    pub coverage: Coverage,
    pub fingerprint: Fingerprint,
    pub decisions: Vec<Decision>,
    /// When a request first met wall clocks that are far apart.
    pub clocks_apart: Option<Moment>,
    pub(crate) recording: Recording,
    pub timeline: Vec<Line>,
    pub trace: Vec<TraceLine>,

    /// The number of steps of all nodes.
    pub steps: u64,
    pub(crate) effects: Vec<Effect>,
    /// Shares equal records among many nodes.
    pub(crate) pool: Option<Pool>,
    events_at_once: u32,
}

/// All faults have ended.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// The machines that were healed and stay up.
    pub core: Vec<usize>,
    pub since: Moment,
}

/// A future event of a machine.
pub(crate) struct Event {
    pub(crate) node: usize,
    pub(crate) needs: Needs,
    pub(crate) act: Act,
}

type Act = Box<dyn FnOnce(&mut World, usize)>;

/// The condition of an event. Without it the event is dropped; while it is paused, the event waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Needs {
    Nothing,
    /// Any daemon, for packets.
    Daemon,
    /// The daemon of this generation.
    Generation(u32),
    /// The machine, without a reboot.
    Boot(u32),
}

/// A rule that is checked during a simulation. Each method returns the violation, if there is one.
pub trait Checker {
    /// An event on `node`.
    fn fact(&mut self, _world: &World, _node: usize, _fact: &Fact<'_>) -> Option<String> {
        None
    }

    /// Ten times a second.
    fn look(&mut self, _world: &World) -> Option<String> {
        None
    }

    /// The run is over.
    fn finish(&mut self, _world: &World) -> Option<String> {
        None
    }
}

pub struct Rule {
    pub name: &'static str,
    pub checker: Box<dyn Checker>,
}

pub(crate) const LOOK_EVERY: Moment = millis(100);
/// In clusters of up to this many nodes, each has its own copy of the records, which is faster.
const UNSHARED_NODES_MAX: usize = 12;
const EVENTS_AT_ONCE_MAX: u32 = 1_000_000;
/// The socket of a paused daemon holds this many packets; the kernel drops the others.
const SOCKET_PACKETS_MAX: usize = 400;
/// Ended instances are kept for this long.
const REMEMBER_INSTANCES: Moment = secs(120);
/// A load is acknowledged when this many disks have its archive.
const ARCHIVE_COPIES_MIN: usize = 2;

impl World {
    /// Machines without running daemons, connected by a good network.
    pub fn new(seed: u64, nodes: usize, rules: Vec<Rule>) -> World {
        let mut world = World {
            seed,
            now: Moment::ZERO,
            schedule: Schedule::default(),
            waiting: (0..nodes).map(|_| VecDeque::new()).collect(),
            machines: (0..nodes).map(|node| Machine::new(seed, node)).collect(),
            network: Network::new(seed, nodes),
            history: History::default(),
            volumes: VolumeHistory::default(),
            releases: Releases::default(),
            clients: Clients::new(seed),
            transfers: 0,
            disturbed: Moment::ZERO,
            majority_forgot: None,
            bad_network: None,
            changed: Moment::ZERO,
            poison: None,
            lost_copies: SortedMap::new(),
            lost_archives: SortedSet::new(),
            recovery: None,
            bugs: Bugs::default(),
            profile: Profile::Lan,
            moving: SortedSet::new(),
            survivor: None,
            has_address: false,
            rules,
            looks: 0,
            views: Views::new(nodes),
            violations: Vec::new(),
            coverage: Coverage::default(),
            fingerprint: Fingerprint::default(),
            decisions: Vec::new(),
            clocks_apart: None,
            recording: Recording::Nothing,
            timeline: Vec::new(),
            trace: Vec::new(),
            steps: 0,
            effects: Vec::new(),
            pool: (nodes > UNSHARED_NODES_MAX).then(Pool::default),
            events_at_once: 0,
        };
        world.note_sides();
        world.plan_look();
        world
    }

    /// Adds a machine without a running daemon.
    pub fn add_machine(&mut self) -> usize {
        let node = self.machines.len();
        self.machines.push(Machine::new(self.seed, node));
        self.machines[node].config.profile = self.profile;
        self.waiting.push(VecDeque::new());
        self.views.add_node();
        self.network.grow();
        self.note_sides();
        node
    }

    // Time.

    /// Runs until `end`, or until a rule is broken. Returns whether all rules held.
    pub fn run_until(&mut self, end: Moment) -> bool {
        self.run_until_fact(end, |_| false);
        self.violations.is_empty()
    }

    /// Runs until `is_so` returns true, or until `end`. Calls `is_so` for every millisecond with an
    /// event. Returns whether it was true.
    pub fn run_until_fact(&mut self, end: Moment, mut is_so: impl FnMut(&World) -> bool) -> bool {
        let mut asked = None;
        while self.violations.is_empty() {
            if asked.is_none_or(|asked| self.now.since(asked) >= millis(1)) {
                asked = Some(self.now);
                if is_so(self) {
                    return true;
                }
            }
            if self.schedule.next_at().is_none_or(|at| at > end) {
                self.now = self.now.max(end);
                return is_so(self);
            }
            self.run_next();
        }
        false
    }

    fn run_next(&mut self) {
        let Some((at, event)) = self.schedule.take_next() else {
            return;
        };
        self.events_at_once = if at == self.now { self.events_at_once + 1 } else { 0 };
        self.now = at;
        if self.events_at_once > EVENTS_AT_ONCE_MAX {
            let what = format!("{EVENTS_AT_ONCE_MAX} events without any time passing");
            return self.object("no node keeps the others busy for ever", what);
        }
        self.fingerprint.mix(at.as_micros());
        self.fingerprint.mix(event.node as u64);
        self.happen(event);
    }

    pub(crate) fn happen(&mut self, event: Event) {
        let node = event.node;
        let machine = &self.machines[node];
        let (is_there, is_paused) = match event.needs {
            Needs::Nothing => (true, false),
            Needs::Daemon => (machine.daemon.is_some(), machine.pause.is_some()),
            Needs::Generation(generation) => {
                let is_there = machine.daemon.is_some() && machine.generation == generation;
                (is_there, machine.pause.is_some())
            }
            Needs::Boot(boot) => (machine.boot == boot, machine.is_suspended()),
        };
        if is_there && !is_paused {
            (event.act)(self, node);
        } else if is_there {
            let waiting = &mut self.waiting[node];
            if event.needs != Needs::Daemon || waiting.len() < SOCKET_PACKETS_MAX {
                waiting.push_back(event);
            }
        }
    }

    /// Plans an event of a machine.
    pub(crate) fn plan(
        &mut self,
        at: Moment,
        node: usize,
        needs: Needs,
        act: impl FnOnce(&mut World, usize) + 'static,
    ) {
        self.schedule.plan(at, Event { node, needs, act: Box::new(act) });
    }

    /// The machine continues, and all waiting events happen.
    pub(crate) fn release_waiting(&mut self, node: usize) {
        for event in std::mem::take(&mut self.waiting[node]) {
            self.schedule.plan(self.now, event);
        }
    }

    pub(crate) fn drop_waiting(&mut self, node: usize) {
        self.waiting[node].clear();
    }

    // Checking.

    /// Gives the checkers an event.
    pub(crate) fn fact(&mut self, node: usize, fact: &Fact<'_>) {
        if !matches!(fact, Fact::Sent(_)) {
            self.changed = self.now;
        }
        self.record(node, fact);
        self.coverage.count_fact(fact);
        match fact {
            Fact::DaemonEnded => self.views.daemon_ended(node),
            Fact::Published(event) => {
                self.views.event(self.now, node, event);
                if event.kind == EventKind::Scheduling(Scheduling::Moving) {
                    self.moving.extend(event.instance);
                }
            }
            _ => {}
        }
        self.check(|checker, world| checker.fact(world, node, fact));
    }

    fn plan_look(&mut self) {
        let at = self.now + LOOK_EVERY;
        self.plan(at, 0, Needs::Nothing, World::look);
    }

    fn look(&mut self, _: usize) {
        self.plan_look();
        self.looks += 1;
        let is_good = self.network.conditions == Conditions::LAN;
        if !is_good || !self.network.clogged.is_empty() {
            self.bad_network = Some(self.now);
        }
        let is_well = |machine: &Machine| {
            machine.has_left || (machine.is_awake() && machine.disk.fault == DiskFault::None)
        };
        let is_whole = is_good && self.network.cut.is_empty();
        if !is_whole || !self.machines.iter().all(is_well) {
            self.disturbed = self.now;
        }
        if self.looks.is_multiple_of(100) {
            let now = self.now;
            let is_fresh = |ended: Moment| now.since(ended) < REMEMBER_INSTANCES;
            for machine in &mut self.machines {
                let instances = &mut machine.instances;
                instances
                    .retain(|_, i| i.phase != Phase::Forgotten || i.ended.is_some_and(is_fresh));
            }
        }
        self.check(|checker, world| checker.look(world));
    }

    /// Checks the rules for the end of a run.
    pub fn finish(&mut self) {
        if self.violations.is_empty() {
            self.check(|checker, world| checker.finish(world));
        }
    }

    fn check(&mut self, ask: impl Fn(&mut dyn Checker, &World) -> Option<String>) {
        let mut rules = std::mem::take(&mut self.rules);
        for rule in &mut rules {
            if let Some(what) = ask(&mut *rule.checker, self) {
                self.object(rule.name, what);
            }
        }
        self.rules = rules;
    }

    pub fn plant(&mut self, bug: Bug) {
        self.bugs.plant(bug);
        self.network.is_secretly_cut |= bug == Bug::SecretCut;
    }

    pub fn object(&mut self, rule: &'static str, what: String) {
        let at = self.now;
        self.violations.push(Violation { rule, at, what });
    }

    // The network.

    /// Cuts every link between the two groups, both ways.
    pub fn cut(&mut self, one: &[usize], other: &[usize]) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    pub fn cut_one_way(&mut self, from: &[usize], to: &[usize]) {
        self.network.cut.set_all(from, to, true);
        self.links_changed(from, to);
    }

    /// Mends every cut link between the two groups.
    pub fn join(&mut self, one: &[usize], other: &[usize]) {
        self.network.cut.set_all(one, other, false);
        self.network.cut.set_all(other, one, false);
        self.links_changed(one, other);
        self.resend_stuck();
    }

    /// From now on packets of the first group to the second are delayed, or no longer are.
    pub fn clog(&mut self, from: &[usize], to: &[usize], is_clogged: bool) {
        self.network.clogged.set_all(from, to, is_clogged);
        self.links_changed(from, to);
        if !is_clogged {
            self.resend_stuck();
        }
    }

    /// Repairs all links.
    pub fn heal(&mut self) {
        let everyone = self.everyone();
        self.network.cut = LinkSet::new(everyone.len());
        self.network.clogged = LinkSet::new(everyone.len());
        self.network.conditions = Conditions::LAN;
        self.links_changed(&everyone, &[]);
        self.resend_stuck();
    }

    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.network.conditions = conditions;
        (0..self.machines.len()).for_each(|node| self.disturb(node));
    }

    fn links_changed(&mut self, one: &[usize], other: &[usize]) {
        one.iter().chain(other).for_each(|node| self.disturb(*node));
        self.note_sides();
    }

    /// Notes the sides of the network from now on.
    pub(crate) fn note_sides(&mut self) {
        let up: Vec<bool> = self.machines.iter().map(Machine::is_awake).collect();
        let is_core = |machine: &Machine| machine.is_awake() && machine.config.duty.is_core();
        let cores_up: Vec<bool> = self.machines.iter().map(is_core).collect();
        self.network.note_sides(self.now, &up, &cores_up);
    }

    /// Notes that a fault or a request affects this machine.
    pub(crate) fn disturb(&mut self, node: usize) {
        self.disturbed = self.now;
        self.machines[node].disturbed = self.now;
    }

    /// For how long no packet was lost, changed or delayed.
    pub fn good_network_for(&self) -> Moment {
        self.bad_network.map_or(self.now, |at| self.now.since(at))
    }

    // Queries.

    pub fn everyone(&self) -> Vec<usize> {
        (0..self.machines.len()).collect()
    }

    /// Every machine that has not left for good.
    pub fn staying(&self) -> Vec<usize> {
        let mut nodes = self.everyone();
        nodes.retain(|node| !self.machines[*node].has_left);
        nodes
    }

    /// The node on this machine, while its daemon runs.
    pub fn node(&self, node: usize) -> Option<&Node> {
        Some(&self.machines[node].daemon.as_ref()?.node)
    }

    /// The node's own view.
    pub fn view(&self, node: usize) -> Option<View> {
        Some(self.node(node)?.view())
    }

    /// Every instance that has processes.
    pub fn running(&self) -> impl Iterator<Item = (InstanceId, &Instance)> {
        self.machines.iter().flat_map(Machine::running)
    }

    pub fn running_of(&self, bundle: BundleId) -> impl Iterator<Item = (InstanceId, &Instance)> {
        self.running().filter(move |(_, instance)| instance.bundle == bundle)
    }

    /// How many instances of a bundle are ready.
    pub fn ready(&self, bundle: BundleId) -> usize {
        let running = self.running_of(bundle);
        running.filter(|(_, instance)| instance.is_ready()).count()
    }

    /// A running instance, or one that ended a while ago.
    pub fn instance(&self, node: usize, id: InstanceId) -> Option<&Instance> {
        self.machines[node].instances.get(&id)
    }

    /// When an instance of this bundle last ended without an order.
    pub fn failed_at(&self, bundle: BundleId) -> Option<Moment> {
        let instances = self.machines.iter().flat_map(|machine| machine.instances.values());
        let failed = instances.filter(|i| i.bundle == bundle && i.stopping.is_none());
        failed.filter_map(|instance| instance.ended).max()
    }

    /// How many machines have a good copy of a bundle's archive.
    pub fn good_archives(&self, bundle: BundleId) -> usize {
        let machines = self.machines.iter();
        machines.filter(|machine| machine.has_good_archive(bundle.bundle)).count()
    }

    /// Whether every copy of a bundle's archive rotted or was lost with its disk, the last one
    /// before another could be made.
    pub fn is_lost(&self, bundle: BundleId) -> bool {
        let copies = self.lost_copies.get(&bundle.bundle).copied().unwrap_or(0);
        self.lost_archives.contains(&bundle.bundle)
            && copies >= ARCHIVE_COPIES_MIN
            && self.good_archives(bundle) == 0
    }

    /// Whether most voters have forgotten, and no request has set the scale of this bundle since then,
    /// up to `grace` ago. An earlier scale may then count again.
    pub(crate) fn may_have_lost_scale(&self, bundle: BundleId, grace: Moment) -> bool {
        let mut settings = self.history.about(bundle).filter(|it| it.sets_scale() && it.is_ok());
        self.majority_forgot.is_some_and(|forgot| {
            !settings.any(|it| it.begun > forgot && self.now.since(it.settled) >= grace)
        })
    }

    /// The scales that must be reached: those that were asked for, or those that nodes hold after a loss.
    pub(crate) fn due_scales(&self, bundle: BundleId, grace: Moment) -> Scales {
        let asked = self.history.scales(bundle, self.now, grace);
        let core = self.recovery.iter().flat_map(|it| &it.core);
        let held = core.filter(|_| self.may_have_lost_scale(bundle, grace)).filter_map(|node| {
            Some(self.node(*node)?.state().scale(bundle).map_or(0, |it| it.desired))
        });
        held.fold(asked, Scales::with)
    }

    /// The scales that nodes may hold or act on.
    pub(crate) fn possible_scales(&self, bundle: BundleId, grace: Moment) -> Scales {
        let grace = if self.may_have_lost_scale(bundle, grace) { self.now } else { grace };
        self.history.scales(bundle, self.now, grace)
    }

    /// Whether nodes crash on the record of this bundle until they skip it. Nodes that skip it do
    /// not know the bundle: they have no copy and no instance of it.
    pub fn is_poison(&self, bundle: BundleId) -> bool {
        let bundle = self.history.bundles.get(&bundle);
        self.poison
            .zip(bundle)
            .is_some_and(|(poison, bundle)| bundle.descriptor.name.contains(poison))
    }

    /// Whether these machines are a quorum of the newest voters. Those that have forgotten count only
    /// if all voters are there.
    pub fn is_quorum(&self, nodes: impl IntoIterator<Item = usize>) -> bool {
        self.is_quorum_of(self.views.newest_voters(), nodes)
    }

    pub(crate) fn is_quorum_of(
        &self,
        voters: &Voters,
        nodes: impl IntoIterator<Item = usize>,
    ) -> bool {
        let keys: Vec<NodeKey> = nodes.into_iter().map(|n| self.machines[n].key()).collect();
        let remembers = |key: &&NodeKey| !self.machines[index_of(**key)].has_forgotten;
        voters.is_quorum(keys.iter().filter(remembers))
            || !voters.keys.is_empty() && voters.keys.iter().all(|key| keys.contains(key))
    }

    /// A time limit for noticing a failure: the profile `wan` takes four times as long.
    pub(crate) fn noticed_within(&self, on_lan: Moment) -> Moment {
        if self.profile == Profile::Wan { on_lan + on_lan + on_lan + on_lan } else { on_lan }
    }

    /// What the profile `wan` may add to the time for anything that begins with a failure or a return.
    pub(crate) fn profile_delay(&self) -> Moment {
        if self.profile == Profile::Wan { secs(20) } else { Moment::ZERO }
    }

    /// From now on only the rules with these names are checked.
    pub(crate) fn keep_rules(&mut self, names: &[&str]) {
        self.rules.retain(|rule| names.contains(&rule.name));
        assert_eq!(self.rules.len(), names.len(), "a rule has another name");
    }

    /// Whether two machines could reach each other at all times since `since`.
    pub(crate) fn were_joined(&self, one: usize, other: usize, since: Moment) -> bool {
        let are_cores = !self.is_agent(one) && !self.is_agent(other);
        let sides = if are_cores { &self.network.cores } else { &self.network.sides };
        sides.were_joined(one, other, since)
    }

    /// Whether a machine could reach a quorum at all times since `since`.
    pub fn reached_a_quorum(&self, node: usize, since: Moment) -> bool {
        let was_joined = |&other: &usize| other == node || self.were_joined(node, other, since);
        self.is_quorum(self.everyone().into_iter().filter(was_joined))
    }

    /// Whether all nodes are one cluster, accept changes, and reach each other.
    pub fn is_gathered(&self) -> bool {
        let staying = self.staying();
        let is_in = |node: &usize| {
            let view = self.views.of(*node);
            let reachable = view.members.keys().filter(|other| view.is_reachable(**other));
            !view.quarantined && view.generation != 0 && reachable.count() >= staying.len()
        };
        let voters = self.views.newest_voters().keys.len();
        let cores = staying.iter().filter(|node| !self.is_agent(**node)).count();
        staying.iter().all(is_in) && voters >= cores.min(VOTERS_MAX)
    }

    pub fn is_any_request_pending(&self) -> bool {
        let mut operations = self.history.operations.iter();
        operations.any(|operation| operation.outcome == Outcome::Pending)
    }
}

const VOTERS_MAX: usize = 9;
