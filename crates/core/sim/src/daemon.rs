//! Starts, ends and pauses of daemons; the steps of a node, and the execution of its effects.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use conduct_model::Time;
use conduct_model::runtime::RuntimeEvent;
use conduct_node::{
    ArchiveEvent, Crash as Panic, Effect, End, EventKind, Fingerprint, Input, LinkOrder, Node,
    Settled, SettledMember, Write, entries_of,
};
use conduct_state::{OfBundle, RecordKey, State, WriterId};

use crate::bugs::Bug;
use crate::disk::{Crash, DiskFault};
use crate::fact::Fact;
use crate::machine::{Daemon, Pause, address_of, index_of};
use crate::network::Class;
use crate::time::{Moment, millis};
use crate::views::unlisted_change;
use crate::world::{Event, Needs, World};

/// After this a daemon has the reports of its supervisors and of its archive store.
const INTRODUCED: Moment = millis(200);
/// These reports are on its disk after this. Then the first connections are tried again.
const SETTLED_WITHIN: Moment = millis(290);
/// Wall clocks that are wrong by less were not set by a fault.
const SET_MILLIS: i64 = 1_000;

/// A change that a view has missed stays missed, so a few views find it.
const STEPS_PER_VIEW: u64 = 97;

impl World {
    /// Starts the daemon, if the machine has power and none runs.
    pub fn start_daemon(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if !machine.is_powered || machine.daemon.is_some() || machine.has_left {
            return;
        }
        let seed = machine.next_seed();
        machine.generation += 1;
        let generation = machine.generation;
        let now = machine.clock.read(self.now);
        let mut started = Node::new(now, machine.config.clone(), seed, machine.restore());
        if let Some(pool) = &self.pool {
            started = started.sharing(pool.clone());
        }
        machine.daemon = Some(Daemon {
            view: None,
            node: started,
            timer: Moment::NEVER,
            planned: Moment::NEVER,
            since: self.now,
            skips_poison: false,
            harmless: None,
        });
        machine.awake_since = Some(self.now);
        self.note_sides();
        self.fact(node, &Fact::DaemonStarted);
        self.step(node, Input::Start);
        self.open_volumes(node);
        self.wish_address(node);
        let machine = &mut self.machines[node];
        let archives = machine.archives.iter();
        let archives = archives.map(|(digest, archive)| (*digest, archive.bytes));
        let holdings = ArchiveEvent::Holdings { archives: archives.collect() };
        let asks_supervisors = self.now + millis(20 + machine.dice.below(150));
        self.input_in(node, millis(2), Input::Archive(holdings));
        let needs = Needs::Generation(generation);
        self.plan(asks_supervisors, node, needs, |world, node| {
            world.replace_supervisors(node);
            let instances = world.machines[node].instances.iter();
            let instances = instances.filter_map(|(id, known)| Some((*id, known.adopted()?)));
            let instances = instances.collect();
            world.step(node, Input::Runtime(RuntimeEvent::Adopted { instances }));
        });
    }

    pub(crate) fn start_daemon_in(&mut self, node: usize, delay: Moment) {
        self.plan(self.now + delay, node, Needs::Nothing, World::start_daemon);
    }

    /// Kills the daemon; its instances continue. On a suspended machine no process can be killed:
    /// then this returns false.
    pub fn kill_daemon(&mut self, node: usize) -> bool {
        let is_suspended = self.machines[node].is_suspended();
        if !is_suspended {
            self.end_daemon(node, Crash::Process);
        }
        !is_suspended
    }

    pub(crate) fn end_daemon(&mut self, node: usize, crash: Crash) {
        let machine = &mut self.machines[node];
        if machine.daemon.take().is_none() {
            return;
        }
        machine.pause = None;
        machine.awake_since = None;
        machine.disk.crash(crash, &mut machine.dice);
        machine.transfers.clear();
        self.drop_waiting(node);
        self.drop_preparations(node);
        for end in self.network.connections.ends_of(node) {
            self.network.connections[end].forget();
        }
        self.break_client_connections(node);
        self.disturb(node);
        self.note_sides();
        self.fact(node, &Fact::DaemonEnded);
    }

    /// Stops the daemon, or all of the machine, until `resume`.
    pub fn pause(&mut self, node: usize, pause: Pause) {
        let machine = &mut self.machines[node];
        if machine.is_awake() {
            machine.pause = Some(pause);
            machine.awake_since = None;
            self.disturb(node);
            self.note_sides();
            self.fact(node, &Fact::Paused);
        }
    }

    /// The daemon continues, and gets all inputs that arrived meanwhile.
    pub fn resume(&mut self, node: usize) {
        if self.machines[node].pause.take().is_some() {
            self.release_waiting(node);
            self.machines[node].awake_since = Some(self.now);
            self.disturb(node);
            self.note_sides();
            self.fact(node, &Fact::Resumed);
        }
    }

    // Steps.

    /// Gives the node an input after a delay, unless another daemon runs by then.
    pub(crate) fn input_in(&mut self, node: usize, delay: Moment, input: Input) {
        let needs = Needs::Generation(self.machines[node].generation);
        self.plan(self.now + delay, node, needs, |world, node| world.step(node, input));
    }

    /// Gives the node an input at once, or after its pause.
    fn input_now(&mut self, node: usize, input: Input) {
        let needs = Needs::Generation(self.machines[node].generation);
        let act = Box::new(|world: &mut World, node| world.step(node, input));
        self.happen(Event { node, needs, act });
    }

    /// One step of the node, and the execution of its effects.
    pub(crate) fn step(&mut self, node: usize, input: Input) {
        let machine = &mut self.machines[node];
        let mut now = machine.clock.read(self.now);
        let skew = machine.clock.wall_skew_millis;
        if skew.abs() >= SET_MILLIS && self.bugs.has(Bug::WallClockTimeouts) {
            now.time = Time::from_millis(now.time.as_millis().saturating_add_signed(skew));
        }
        let Some(daemon) = &mut machine.daemon else {
            return;
        };
        // A record crashes the node that reads it from a packet or from its disk.
        let reads = matches!(input, Input::Start | Input::Datagram { .. } | Input::Frame { .. });
        let mut effects = std::mem::take(&mut self.effects);
        let stepped = AssertUnwindSafe(|| daemon.node.step(now, input, &mut effects));
        let has_panicked = catch_unwind(stepped).is_err();
        self.steps += 1;
        if has_panicked {
            self.object("no node panics", format!("n{node} panicked"));
        } else if let Some(poison) = self.poison.filter(|_| reads)
            && let Some(handling) = daemon.crashes_on(poison, &effects)
        {
            let at = machine.clock.wall(self.now);
            machine.crashes.push(Panic { handling, at });
            self.coverage.count("poison met");
            self.kill_daemon(node);
            self.start_daemon_in(node, millis(500));
        } else {
            // The daemon ends after all other effects.
            let end = effects.iter().position(|effect| matches!(effect, Effect::End(_)));
            let end = end.map(|place| effects.remove(place));
            for effect in effects.drain(..).chain(end) {
                self.carry_out(node, effect);
            }
            self.update_view(node);
        }
        effects.clear();
        self.effects = effects;
    }

    fn update_view(&mut self, node: usize) {
        let generation = self.machines[node].generation;
        if self.views.is_outdated(node, generation)
            && let Some(view) = self.view(node)
        {
            self.views.daemon_started(node, generation, &view);
        }
        if self.steps.is_multiple_of(STEPS_PER_VIEW)
            && self.views.iter().next().is_some()
            && let Some(daemon) = &mut self.machines[node].daemon
        {
            let (next, whole) = (daemon.node.next_view(daemon.view.as_deref()), daemon.node.view());
            let difference =
                (next != whole).then(|| format!("n{node} has {next:?}, not {whole:?}"));
            let unlisted = daemon.view.as_ref().and_then(|last| unlisted_change(last, &next));
            let unlisted = unlisted.map(|it| format!("n{node} does not list {it} as changed"));
            daemon.view = Some(Box::new(next));
            if let Some(difference) = difference.or(unlisted) {
                self.object("a view that is made from changes is complete", difference);
            }
        }
    }

    fn carry_out(&mut self, node: usize, effect: Effect) {
        self.fingerprint.effect(node, &effect);
        match effect {
            Effect::Datagram { to, bytes } => {
                self.send(node, index_of(to), Class::Datagram, bytes);
            }
            Effect::Frame { to, bytes } => self.send(node, index_of(to), Class::Frame, bytes),
            Effect::Link(order) => match order {
                // The machines of a simulation keep their addresses.
                LinkOrder::Address { .. } => {}
                LinkOrder::Keep { peer } => self.keep_connection(node, index_of(peer)),
                LinkOrder::Release { peer } => self.release_connection(node, index_of(peer)),
                LinkOrder::Dial { address } => self.dial(node, address),
                LinkOrder::AskKernel { peer } => self.ask_kernel(node, index_of(peer)),
            },
            Effect::Persist { n, writes } => self.write(node, n, writes),
            Effect::Runtime(order) => self.runtime_order(node, order),
            Effect::Archive(order) => self.archive_order(node, &order),
            Effect::Publish(event) => self.publish_event(node, event),
            Effect::Reply { client, reply, .. } => self.replied(node, client, &reply),
            Effect::Arm(time) => {
                let at = self.machines[node].clock.when(time).max(self.now);
                self.set_timer(node, at);
            }
            Effect::Lease { held, .. } => self.hold_address(node, held),
            Effect::End(end) => {
                self.coverage.count(match end {
                    End::Left => "node left",
                    End::Stopped => "daemon stopped",
                    End::Refused(_) => "node refused",
                });
                self.machines[node].has_left |= end == End::Left;
                self.close_connections(node);
                self.kill_daemon(node);
            }
        }
    }

    fn publish_event(&mut self, node: usize, mut event: Box<conduct_node::Event>) {
        if event.kind == EventKind::Released {
            (self.machines[node].is_blank, self.machines[node].has_forgotten) = (false, false);
        }
        if event.sequence > 20 && self.bugs.strikes_once(Bug::StreamGap) {
            return;
        }
        let ends = matches!(
            event.kind,
            EventKind::InstanceRemoved { .. } | EventKind::InstanceChanged { active: false, .. }
        );
        if ends && self.bugs.has(Bug::StaleEndpoint) {
            // The number is correct although the event is missing, as with a cache in front of the
            // stream.
            event.kind = EventKind::Noted { what: String::new() };
        }
        self.fact(node, &Fact::Published(&event));
        self.notify_clients(node, &event);
    }

    /// Plans the node's timer, unless an earlier event is planned. That event plans the next one.
    fn set_timer(&mut self, node: usize, at: Moment) {
        let machine = &mut self.machines[node];
        let needs = Needs::Generation(machine.generation);
        let Some(daemon) = &mut machine.daemon else {
            return;
        };
        daemon.timer = at;
        if at >= daemon.planned {
            return;
        }
        daemon.planned = at;
        self.plan(at.max(self.now), node, needs, |world, node| {
            let now = world.now;
            let Some(daemon) = &mut world.machines[node].daemon else {
                return;
            };
            // An earlier event was planned after this one, and has replaced it.
            if daemon.planned > now {
                return;
            }
            daemon.planned = Moment::NEVER;
            if daemon.timer > now {
                let at = daemon.timer;
                return world.set_timer(node, at);
            }
            daemon.timer = Moment::NEVER;
            world.step(node, Input::Timer);
        });
    }

    // The disk.

    fn write(&mut self, node: usize, n: u64, writes: Vec<Write>) {
        if self.bugs.has(Bug::LostWrite) {
            return self.input_in(node, millis(1), Input::Stored(n));
        }
        let machine = &mut self.machines[node];
        machine.written_since_backup.get_or_insert(self.now);
        let written = machine.disk.write(self.now, n, writes, &mut machine.dice);
        match written {
            Ok(at) => self.sync_at(node, at, n),
            Err(at) => self.fail_write_at(node, at, n),
        }
    }

    fn sync_at(&mut self, node: usize, at: Moment, n: u64) {
        self.disk_event_at(node, at, move |world, node| {
            let disk = &mut world.machines[node].disk;
            if let Some(until) = disk.stalled_until(world.now) {
                world.sync_at(node, until, n);
            } else if disk.sync(n) {
                world.input_now(node, Input::Stored(n));
            }
        });
    }

    fn fail_write_at(&mut self, node: usize, at: Moment, n: u64) {
        self.disk_event_at(node, at, move |world, node| {
            world.coverage.count("write failed");
            world.input_now(node, Input::StoreFailed { n });
        });
    }

    /// A disk works while its daemon is paused. Its results for an earlier daemon are dropped.
    fn disk_event_at(
        &mut self,
        node: usize,
        at: Moment,
        act: impl FnOnce(&mut World, usize) + 'static,
    ) {
        let generation = self.machines[node].generation;
        self.plan(at, node, Needs::Nothing, move |world, node| {
            let machine = &world.machines[node];
            if machine.generation == generation && machine.daemon.is_some() {
                act(world, node);
            }
        });
    }

    /// Breaks or repairs a disk.
    pub fn break_disk(&mut self, node: usize, fault: DiskFault) {
        let machine = &mut self.machines[node];
        let was_stalled = matches!(machine.disk.fault, DiskFault::Stalled(_));
        machine.disk.set_fault(self.now, fault);
        // Writes that waited for a stalled disk are executed now, or fail.
        let soon = self.now + millis(1);
        match fault {
            DiskFault::None if was_stalled => {
                if let Some(n) = machine.disk.last_unsynced() {
                    self.sync_at(node, soon, n);
                }
            }
            DiskFault::Full | DiskFault::Broken if was_stalled => {
                if let Some(n) = machine.disk.drop_unsynced() {
                    self.fail_write_at(node, soon, n);
                }
            }
            _ => {}
        }
        self.disturb(node);
    }

    // Large clusters.

    /// Starts all daemons as members of a running cluster: all nodes know the reports of the
    /// others.
    pub fn start_settled(&mut self) {
        let members = self.machines.iter().map(|machine| SettledMember {
            key: machine.key(),
            address: machine.config.address,
            duty: machine.config.duty,
            seed: machine.next_seed(),
        });
        let cluster = Settled { members: members.collect() };
        let nodes = self.machines.len();
        self.network.is_wired = false;
        for node in 0..nodes {
            self.machines[node].settled = Some(cluster.clone());
            self.start_daemon(node);
            // Seeds, in case the node loses its disk.
            let others = (1..=3).map(|step| (node + step) % nodes);
            let seeds = others.filter(|other| *other != node).map(address_of);
            self.machines[node].config.seeds = seeds.collect();
        }
        self.run_until_fact(self.now + SETTLED_WITHIN, |world| {
            let is_written = |node: usize| {
                let is_writing = world.machines[node].disk.is_writing();
                let state = world.node(node).map(Node::state);
                !is_writing && state.is_some_and(|s| s.version() == s.stored_version())
            };
            world.now >= INTRODUCED && (0..nodes).all(is_written)
        });
        self.share_state();
        self.network.is_wired = true;
    }

    /// Merges the reports of all nodes, and gives all nodes the result.
    fn share_state(&mut self) {
        let mut known = State::new(self.machines[0].key(), WriterId::from_u64(0));
        for node in self.everyone() {
            let state = self.node(node).map(Node::state);
            let delta = state.map(|state| state.delta(&known.digest(), usize::MAX));
            if let Some(Ok(Some(delta))) = delta {
                let applied = known.apply(self.machines[node].key(), delta);
                assert!(applied.is_ok(), "a node says of itself what none believes");
            }
        }
        let known = known.in_hands_of(self.machines[0].key(), WriterId::from_u64(0));
        let common = Arc::new(entries_of(&known).into_iter().collect());
        for machine in &mut self.machines {
            machine.disk.share(&common);
            if let Some(daemon) = &mut machine.daemon {
                daemon.node.settle(&known);
            }
        }
    }
}

impl Daemon {
    /// The record that crashes the node after this step, if its state has one with `poison`.
    fn crashes_on(&mut self, poison: &str, effects: &[Effect]) -> Option<Fingerprint> {
        self.skips_poison |= effects.iter().any(|effect| {
            matches!(effect, Effect::Publish(event)
                if matches!(event.kind, EventKind::PoisonSkipped { .. }))
        });
        let state = self.node.state();
        let summary = Some(state.summary());
        if self.skips_poison || summary == self.harmless {
            self.harmless = summary;
            return None;
        }
        self.harmless = summary;
        // Only the record of the bundle counts, not other records about it.
        let holds = |payload: &[u8]| payload.windows(poison.len()).any(|w| w == poison.as_bytes());
        let is_load = |key: &RecordKey| matches!(key, RecordKey::Bundle(_, OfBundle::Load));
        // Of several loads of a bundle the latest counts.
        let mut read = state.records().filter(|r| state.get(r.key()) == Some(*r));
        let record = read.find(|r| is_load(r.key()) && holds(r.payload()))?;
        Some(Fingerprint::of(record.payload()))
    }
}
