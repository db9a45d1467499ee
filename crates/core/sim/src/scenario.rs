//! Scenarios for tests: a small cluster, a few faults or requests, and assertions.
//!
//! ```no_run
//! use conduct_sim::{Request, Sim, bundle, secs};
//!
//! let mut sim = Sim::with_seed(7).nodes(5).start();
//! let web = sim.load(bundle("web").scale(4).per_node(2));
//!
//! sim.cut(&[0, 1], &[2, 3, 4]);
//! sim.run(secs(16));
//! assert_eq!(sim.processes_on(&[0, 1], web), 0);
//! assert_eq!(sim.ready_on(&[2, 3, 4], web), 4);
//!
//! sim.heal();
//! sim.ok(1, web, Request::Scale(2));
//! sim.until_ready(web, 2, secs(20));
//! ```
//!
//! A scenario is a [`World`] with more methods, so all faults are methods too: `sim.power_off(2)`,
//! `sim.kill_daemon(0)`, `sim.break_disk(1, DiskFault::Full)`.

use std::ops::{Deref, DerefMut};

use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, Happening, InstanceId, OnQuarantine, Span, VolumeAccess, VolumeUse};
use conduct_node::{Command, Config, Node, Reply, Status};

use crate::checkers;
use crate::fact::Recording;
use crate::history::{ClientKind, OperationId, Outcome, Request, descriptor};
use crate::instance::Program;
use crate::machine::{Pause, index_of};
use crate::time::{Moment, millis, secs};
use crate::world::World;

/// A cluster that is being set up.
#[derive(Clone, Debug)]
pub struct Setup {
    seed: u64,
    nodes: usize,
    changes: Vec<fn(usize, &mut Config)>,
    only_rules: Option<&'static [&'static str]>,
}

/// A cluster for a scenario. All rules are checked all the time. The first violation ends the
/// scenario, and prints its timeline.
pub struct Sim {
    world: World,
    allows_violations: bool,
}

/// How long a scenario waits without a limit of its own.
const PATIENCE: Moment = secs(60);

impl Setup {
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Setup {
        self.nodes = nodes;
        self
    }

    /// Changes the settings of every node; the function is given its number.
    #[must_use]
    pub fn config(mut self, change: fn(usize, &mut Config)) -> Setup {
        self.changes.push(change);
        self
    }

    /// Checks only the rules with these names, for scenarios in which an operator gives up the others.
    #[must_use]
    pub fn only_rules(mut self, names: &'static [&'static str]) -> Setup {
        self.only_rules = Some(names);
        self
    }

    /// Starts all nodes, and waits until they are one cluster.
    pub fn start(self) -> Sim {
        let mut sim = self.stopped();
        sim.gather();
        // Young clusters still change their voters and their connections.
        sim.run(secs(2));
        sim
    }

    /// Machines whose daemons were not started.
    pub fn stopped(self) -> Sim {
        let mut world = World::new(self.seed, self.nodes, checkers::all());
        self.only_rules.inspect(|names| world.keep_rules(names));
        world.recording = Recording::Everything;
        for (node, machine) in world.machines.iter_mut().enumerate() {
            self.changes.iter().for_each(|change| change(node, &mut machine.config));
        }
        Sim { world, allows_violations: false }
    }
}

impl Sim {
    /// Three nodes by default.
    pub fn with_seed(seed: u64) -> Setup {
        Setup { seed, nodes: 3, changes: Vec::new(), only_rules: None }
    }

    /// The scenario continues when a rule is broken.
    #[must_use]
    pub fn allowing_violations(mut self) -> Sim {
        self.allows_violations = true;
        self
    }

    // Time.

    pub fn run(&mut self, long: Moment) {
        self.world.run_until(self.world.now + long);
        self.check_rules();
    }

    /// Runs until `is_so` returns true. Returns how long that took.
    ///
    /// # Panics
    ///
    /// If it takes longer than `limit`.
    pub fn until(
        &mut self,
        limit: Moment,
        what: &str,
        is_so: impl FnMut(&World) -> bool,
    ) -> Moment {
        let begun = self.world.now;
        let is_so = self.world.run_until_fact(begun + limit, is_so);
        self.check_rules();
        assert!(is_so, "not within {limit} s: {what}\n{}", self.timeline());
        self.world.now - begun
    }

    /// Runs until this many instances of a bundle are ready.
    pub fn until_ready(&mut self, bundle: BundleId, count: usize, limit: Moment) -> Moment {
        let what = format!("{count} ready instances");
        self.until(limit, &what, |world| world.ready(bundle) == count)
    }

    /// Runs until all nodes are one cluster that accepts changes.
    pub fn until_gathered(&mut self, limit: Moment) -> Moment {
        self.until(limit, "one cluster", World::is_gathered)
    }

    // Requests.

    /// Loads a bundle through the first node, starts its instances, and waits until they are ready.
    pub fn load(&mut self, spec: BundleSpec) -> BundleId {
        let (scale, is_sound) = (spec.scale, spec.program.is_sound());
        let bundle = self.add_bundle(spec);
        self.ok(0, bundle, Request::Load);
        if scale > 0 {
            self.ok(0, bundle, Request::Scale(scale));
        }
        if is_sound {
            self.until_ready(bundle, scale as usize, PATIENCE);
        }
        bundle
    }

    /// Makes a bundle known to clients without loading it.
    pub fn add_bundle(&mut self, spec: BundleSpec) -> BundleId {
        self.world.publish(spec.descriptor, spec.program)
    }

    /// Sends a request and waits until it is acknowledged.
    pub fn ok(&mut self, node: usize, bundle: BundleId, request: Request) -> OperationId {
        let operation = self.request(node, bundle, request);
        let outcome = self.wait_for(operation);
        let is_ok = outcome == Outcome::Ok;
        assert!(is_ok, "{request:?} through n{node}: {outcome}\n{}", self.timeline());
        operation
    }

    /// Waits until the client knows the outcome of its request.
    pub fn wait_for(&mut self, operation: OperationId) -> Outcome {
        self.until(PATIENCE + PATIENCE, "an outcome", |world| {
            world.history.get(operation).outcome != Outcome::Pending
        });
        self.outcome(operation)
    }

    pub fn outcome(&self, operation: OperationId) -> Outcome {
        self.world.history.get(operation).outcome.clone()
    }

    /// Sends any command once and waits for the reply. The rules ignore it.
    pub fn command(&mut self, node: usize, command: Command) -> Reply {
        let client = self.world.send_command(node, millis(1), ClientKind::Driver, command);
        self.until(PATIENCE, "a reply", |world| world.clients.reply_to(client).is_some());
        let reply = self.world.clients.reply_to(client).cloned();
        reply.expect("the reply was just there")
    }

    /// The same without waiting for the reply.
    pub fn begin_command(&mut self, node: usize, command: Command) {
        self.world.send_command(node, millis(1), ClientKind::Driver, command);
    }

    // Faults of machines.

    /// Stops a daemon for a while.
    pub fn pause_for(&mut self, node: usize, long: Moment) {
        self.pause(node, Pause::Daemon);
        self.run(long);
        self.resume(node);
    }

    /// Suspends all machines for a while.
    pub fn suspend_all_for(&mut self, long: Moment) {
        let nodes = 0..self.machines.len();
        nodes.clone().for_each(|node| self.pause(node, Pause::Machine));
        self.run(long);
        nodes.for_each(|node| self.resume(node));
    }

    // Queries.

    pub fn ready_on(&self, nodes: &[usize], bundle: BundleId) -> usize {
        let running = self.world.running_of(bundle);
        let here = running.filter(|(_, i)| i.is_ready() && nodes.contains(&i.node));
        here.count()
    }

    /// How many instances have a process.
    pub fn processes_on(&self, nodes: &[usize], bundle: BundleId) -> usize {
        self.instances_on(nodes, bundle).len()
    }

    /// The instances that have processes, with their nodes.
    pub fn instances_on(&self, nodes: &[usize], bundle: BundleId) -> Vec<(usize, InstanceId)> {
        let running = self.world.running_of(bundle);
        let here = running.filter(|(_, instance)| nodes.contains(&instance.node));
        here.map(|(id, instance)| (instance.node, id)).collect()
    }

    /// The nodes on which an instance was started, in that order.
    pub fn starts(&self, bundle: BundleId) -> Vec<usize> {
        let is_start = |what: &Happening| matches!(what, Happening::Forked { bundle: started, .. } if *started == bundle);
        let starts = self.world.trace.iter().filter(|line| is_start(&line.what));
        starts.map(|line| index_of(line.node)).collect()
    }

    /// The nodes that published an event of this name, once for each event.
    pub fn events(&self, name: &str) -> Vec<usize> {
        let is_event =
            |what: &Happening| matches!(what, Happening::Published { event, .. } if event == name);
        let events = self.world.trace.iter().filter(|line| is_event(&line.what));
        events.map(|line| index_of(line.node)).collect()
    }

    /// Whether a node accepts no changes.
    pub fn is_quarantined(&self, node: usize) -> bool {
        self.world.views.of(node).quarantined
    }

    /// The status that a node reports for another one.
    pub fn verdict(&self, node: usize, about: usize) -> Option<Status> {
        self.world.views.of(node).verdict(about)
    }

    /// The desired scale, as a node knows it.
    pub fn desired_scale(&self, node: usize, bundle: BundleId) -> Option<u32> {
        let view = self.world.view(node)?;
        Some(view.bundles.get(&bundle)?.desired?.scale)
    }

    pub fn knows(&self, node: usize, bundle: BundleId) -> bool {
        let view = self.world.view(node);
        view.is_some_and(|view| view.bundles.contains_key(&bundle))
    }

    /// About how many bytes of records a node keeps, and how many its digest has.
    pub fn state_bytes(&self, node: usize) -> (usize, usize) {
        let state = self.world.node(node).map(Node::state);
        state.map(checkers::state_bytes).unwrap_or_default()
    }

    /// The timeline so far.
    pub fn timeline(&self) -> String {
        self.world.timeline.iter().map(|line| format!("{line}\n")).collect()
    }

    fn check_rules(&self) {
        if let Some(violation) = self.world.violations.first()
            && !self.allows_violations
        {
            let (rule, at, what) = (violation.rule, violation.at, &violation.what);
            panic!("broken at {at} s: {rule}\n  {what}\n{}", self.timeline());
        }
    }
}

impl Deref for Sim {
    type Target = World;
    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Sim {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

/// A bundle for a scenario.
#[derive(Clone, Debug)]
pub struct BundleSpec {
    descriptor: Descriptor,
    program: Program,
    scale: u32,
}

/// A bundle with one instance without errors.
pub fn bundle(name: &str) -> BundleSpec {
    BundleSpec { descriptor: descriptor(name, name), program: Program::default(), scale: 1 }
}

impl BundleSpec {
    #[must_use]
    pub fn scale(mut self, scale: u32) -> BundleSpec {
        self.scale = scale;
        self
    }

    /// Instances of one system start one after the other. By default each bundle is a system of its
    /// own.
    #[must_use]
    pub fn system(self, system: &str) -> BundleSpec {
        let system = descriptor(&self.descriptor.name, system).system;
        self.describe(|descriptor| descriptor.system = system)
    }

    #[must_use]
    pub fn exclusive(self) -> BundleSpec {
        self.describe(|descriptor| descriptor.exclusive = true)
    }

    #[must_use]
    pub fn volume(self, name: &str) -> BundleSpec {
        let name = name.parse().expect("simulated volumes have simple names");
        let used = VolumeUse {
            name,
            size_bytes: None,
            access: VolumeAccess::Exclusive,
            is_mirrored: false,
        };
        self.describe(|it| it.volumes.push(used))
    }

    /// All its volumes so far have two copies.
    #[must_use]
    pub fn mirrored(mut self) -> BundleSpec {
        for volume in &mut self.descriptor.volumes {
            (volume.is_mirrored, volume.size_bytes) = (true, Some(4 << 20));
        }
        self
    }

    /// The instances continue on a node without a quorum.
    #[must_use]
    pub fn kept_in_quarantine(self) -> BundleSpec {
        self.describe(|descriptor| descriptor.on_quarantine = OnQuarantine::Keep)
    }

    #[must_use]
    pub fn per_node(self, max: u32) -> BundleSpec {
        self.describe(|descriptor| descriptor.max_per_node = max)
    }

    #[must_use]
    pub fn start_timeout(self, limit: Span) -> BundleSpec {
        self.describe(|descriptor| descriptor.start_timeout = Some(limit))
    }

    /// Changes how the instances behave.
    #[must_use]
    pub fn program(mut self, change: impl FnOnce(&mut Program)) -> BundleSpec {
        change(&mut self.program);
        self
    }

    #[must_use]
    pub fn describe(mut self, change: impl FnOnce(&mut Descriptor)) -> BundleSpec {
        change(&mut self.descriptor);
        self
    }
}
