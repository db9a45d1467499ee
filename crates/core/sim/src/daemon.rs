//! Simulates the daemon: starts, stops and pauses it, feeds inputs to its node state machine, and
//! executes the resulting effects.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use conduct_model::Time;
use conduct_model::runtime::RuntimeEvent;
use conduct_node::{
    ArchiveEvent, Crash as Panic, Effect, EventKind, ExitReason, Fingerprint, Input, LinkOrder,
    Node, Settled, SettledMember, Write, state_disk_entries,
};
use conduct_state::{RecordKey, State, WriterId};

use crate::bugs::Bug;
use crate::disk::{Crash, DiskFault};
use crate::fact::Fact;
use crate::machine::{Daemon, Pause, address_of, index_of};
use crate::network::Delivery;
use crate::node_loop::{NodeLoop, effect_micros, input_micros};
use crate::time::{SimTime, micros, millis};
use crate::views::find_unlisted_change;
use crate::world::{Event, Requires, World};

/// Maximum time from daemon startup until the instance supervisors and the archive store have
/// reported to the daemon.
const STARTUP_REPORT_DELAY: SimTime = millis(200);
/// How long the simulation waits for the nodes of a new cluster to persist their first status
/// reports. Chosen to expire just before the nodes first retry their connections.
const STARTUP_SYNC_TIMEOUT: SimTime = millis(290);
/// Smallest wall clock skew that is attributed to an injected fault.
const FAULT_SKEW_MILLIS: i64 = 1_000;

/// Number of node steps between checks of the cluster view. The view is updated incrementally, so a
/// missed update also affects all later views, and an occasional check still finds it.
const STEPS_PER_VIEW: u64 = 97;

impl World {
    /// Starts the daemon, unless it is already running or the machine is off or has left the
    /// cluster.
    pub fn start_daemon(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if !machine.is_powered || machine.daemon.is_some() || machine.has_left {
            return;
        }

        let seed = if self.bugs.has(Bug::RepeatedSeed) { node as u64 } else { machine.next_seed() };
        machine.generation += 1;
        let generation = machine.generation;
        let now = machine.clock.read(self.now);
        let mut restored = machine.restore();
        if self.bugs.has(Bug::NoCrashLog) {
            restored.crashes.clear();
        }
        let mut started = Node::new(now, machine.config.clone(), seed, restored);
        if let Some(pool) = &self.pool {
            started = started.with_pool(pool.clone());
        }
        machine.daemon = Some(Daemon {
            view: None,
            served_view: None.into(),
            node: started,
            node_loop: NodeLoop::default(),
            timer: SimTime::NEVER,
            timer_event_at: SimTime::NEVER,
            started_at: self.now,
            skips_poison: false,
            last_scanned: None,
        });

        machine.up_since = Some(self.now);
        self.record_connectivity();
        self.emit(node, &Fact::DaemonStarted);
        self.step(node, Input::Start);
        self.open_volumes(node);
        self.request_floating_ip(node);

        let machine = &mut self.machines[node];
        let archives = machine.archives.iter();
        let archives = archives.map(|(digest, archive)| (*digest, archive.bytes));
        let holdings = ArchiveEvent::Inventory { archives: archives.collect() };
        let adopt_at = self.now + millis(20 + machine.rng.below(150));
        self.schedule_input(node, millis(2), Input::Archive(holdings));

        let requires = Requires::Generation(generation);
        self.schedule_event(adopt_at, node, requires, |world, node| {
            world.replace_supervisors(node);
            let instances = world.machines[node].instances.iter();
            let instances =
                instances.filter_map(|(id, known)| Some((*id, known.adoption_state()?)));
            let instances = instances.collect();
            world.step(node, Input::Runtime(RuntimeEvent::Adopted { instances }));
        });
    }

    pub(crate) fn start_daemon_in(&mut self, node: usize, delay: SimTime) {
        self.schedule_event(self.now + delay, node, Requires::Nothing, World::start_daemon);
    }

    /// Kills the daemon and leaves its instances running. Does nothing and returns false if the
    /// machine is suspended.
    pub fn kill_daemon(&mut self, node: usize) -> bool {
        let is_suspended = self.machines[node].is_suspended();
        if !is_suspended {
            self.terminate_daemon(node, Crash::Process);
        }
        !is_suspended
    }

    pub(crate) fn terminate_daemon(&mut self, node: usize, crash: Crash) {
        let machine = &mut self.machines[node];
        if machine.daemon.take().is_none() {
            return;
        }

        machine.pause = None;
        machine.up_since = None;
        machine.disk.crash(crash, &mut machine.rng);
        machine.transfers.clear();
        self.drop_deferred(node);
        self.drop_preparations(node);
        for end in self.network.connections.ends_of(node) {
            self.network.connections[end].reset();
        }

        self.break_client_connections(node);
        self.record_disruption(node);
        self.record_connectivity();
        self.emit(node, &Fact::DaemonExited);
    }

    /// Pauses the daemon or the whole machine until `resume` is called.
    pub fn pause(&mut self, node: usize, pause: Pause) {
        let machine = &mut self.machines[node];
        if machine.is_up() {
            machine.pause = Some(pause);
            machine.up_since = None;
            self.record_disruption(node);
            self.record_connectivity();
            self.emit(node, &Fact::Paused);
        }
    }

    /// Resumes a paused daemon and delivers the inputs that were queued during the pause.
    pub fn resume(&mut self, node: usize) {
        if self.machines[node].pause.take().is_some() {
            self.requeue_deferred(node);
            self.machines[node].up_since = Some(self.now);
            self.record_disruption(node);
            self.record_connectivity();
            self.emit(node, &Fact::Resumed);
        }
    }

    // Steps.

    /// Limits the daemon on `node` to `1 / divisor` of a CPU.
    pub fn throttle(&mut self, node: usize, divisor: u64) {
        self.machines[node].cpu_divisor = divisor;
        self.record_disruption(node);
    }

    /// Feeds an input to the node, or queues it if the node is busy.
    pub(crate) fn step(&mut self, node: usize, input: Input) {
        let now = self.now;
        let Some(node_loop) = self.node_loop(node) else { return };
        let is_scheduled = node_loop.has_inputs();
        if !is_scheduled && node_loop.busy_until <= now {
            return self.execute_step(node, input);
        }

        if !node_loop.push(input) {
            self.coverage.count("input dropped");
        }
        if !is_scheduled {
            self.schedule_next_step(node);
        }
    }

    fn schedule_next_step(&mut self, node: usize) {
        let requires = Requires::Generation(self.machines[node].generation);
        let Some(node_loop) = self.node_loop(node).filter(|node_loop| node_loop.has_inputs())
        else {
            return;
        };

        let at = node_loop.busy_until;
        self.schedule_event(at.max(self.now), node, requires, |world, node| {
            if let Some(input) = world.node_loop(node).and_then(NodeLoop::pop) {
                world.execute_step(node, input);
                world.schedule_next_step(node);
            }
        });
    }

    fn charge(&mut self, node: usize, cpu_micros: u64) {
        let now = self.now;
        let duration = micros(cpu_micros * self.machines[node].cpu_divisor);
        if let Some(node_loop) = self.node_loop(node) {
            node_loop.busy_until = node_loop.busy_until.max(now) + duration;
        }
    }

    fn node_loop(&mut self, node: usize) -> Option<&mut NodeLoop> {
        Some(&mut self.machines[node].daemon.as_mut()?.node_loop)
    }

    /// Delivers `input` to the node after `delay`. The input is dropped if the daemon exits or
    /// restarts first.
    pub(crate) fn schedule_input(&mut self, node: usize, delay: SimTime, input: Input) {
        let requires = Requires::Generation(self.machines[node].generation);
        self.schedule_event(self.now + delay, node, requires, |world, node| {
            world.step(node, input);
        });
    }

    /// Delivers `input` to the node immediately, or on resume if the daemon is paused.
    fn deliver_input(&mut self, node: usize, input: Input) {
        let requires = Requires::Generation(self.machines[node].generation);
        let action = Box::new(|world: &mut World, node| world.step(node, input));
        self.dispatch(Event { node, requires, action });
    }

    /// Feeds one input to the node and executes the resulting effects.
    fn execute_step(&mut self, node: usize, input: Input) {
        self.charge(node, input_micros(&input));
        let machine = &mut self.machines[node];
        let mut now = machine.clock.read(self.now);
        let skew = machine.clock.wall_skew_millis;
        if skew.abs() >= FAULT_SKEW_MILLIS && self.bugs.has(Bug::WallClockTimeouts) {
            now.time = Time::from_millis(now.time.as_millis().saturating_add_signed(skew));
        }
        let Some(daemon) = &mut machine.daemon else {
            return;
        };

        // A poison record crashes the node when it is read from a packet or from disk.
        let reads_records =
            matches!(input, Input::Start | Input::Datagram { .. } | Input::Frame { .. });
        let mut effects = std::mem::take(&mut self.effects);
        let stepped = AssertUnwindSafe(|| daemon.node.step(now, input, &mut effects));
        let has_panicked = catch_unwind(stepped).is_err();
        self.steps += 1;

        if has_panicked {
            self.report_violation("no node panics", format!("n{node} panicked"));
        } else if reads_records
            && let Some(poison) = self.poison
            && let Some(handling) = daemon.find_poison_record(poison, &effects)
        {
            let at = machine.clock.wall(self.now);
            machine.crashes.push(Panic { input: handling, at });
            self.coverage.count("poison met");
            self.kill_daemon(node);
            self.start_daemon_in(node, millis(500));
        } else {
            // Exit only after all other effects have been executed.
            let end = effects.iter().position(|effect| matches!(effect, Effect::Exit(_)));
            let end = end.map(|index| effects.remove(index));
            for effect in effects.drain(..).chain(end) {
                self.execute_effect(node, effect);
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
            self.views.on_daemon_start(node, generation, &view);
        }

        if self.steps.is_multiple_of(STEPS_PER_VIEW)
            && !self.rules.is_empty()
            && self.views.iter().next().is_some()
            && let Some(daemon) = &mut self.machines[node].daemon
        {
            let next = daemon.node.next_view(daemon.view.as_deref());
            let expected = daemon.node.view();
            let difference =
                (next != expected).then(|| format!("n{node} has {next:?}, expected {expected:?}"));
            let unlisted = daemon.view.as_ref().and_then(|last| find_unlisted_change(last, &next));
            let unlisted = unlisted.map(|spec| format!("n{node} does not list {spec} as changed"));
            daemon.view = Some(Box::new(next));
            if let Some(difference) = difference.or(unlisted) {
                self.report_violation("a view that is made from changes is complete", difference);
            }
        }
    }

    fn execute_effect(&mut self, node: usize, effect: Effect) {
        self.fingerprint.mix_effect(node, &effect);
        self.charge(node, effect_micros(&effect));
        if self.bugs.drops(&effect) {
            return;
        }

        match effect {
            Effect::Datagram { to, bytes } => {
                self.send(node, index_of(to), Delivery::Datagram, bytes);
            }
            Effect::Frame { to, bytes } => self.send(node, index_of(to), Delivery::Frame, bytes),
            Effect::Link(order) => match order {
                // Simulated machines never change their addresses.
                LinkOrder::Address { .. } => {}
                LinkOrder::Keep { peer } => self.keep_connection(node, index_of(peer)),
                LinkOrder::Release { peer } => self.release_connection(node, index_of(peer)),
                LinkOrder::Dial { address } => self.dial(node, address),
                LinkOrder::ProbePort { peer } => self.probe_port(node, index_of(peer)),
            },
            Effect::Persist { n, writes } => self.write(node, n, writes),
            Effect::Runtime(order) => self.execute_runtime_order(node, order),
            Effect::Archive(order) => self.execute_archive_order(node, &order),
            Effect::Publish(event) => self.publish_event(node, event),
            Effect::Reply { client, reply, .. } => self.handle_reply(node, client, &reply),
            Effect::Arm(time) => {
                let at = self.machines[node].clock.sim_time_at(time).max(self.now);
                self.set_timer(node, at);
            }
            Effect::Lease { held, .. } => self.update_floating_ip(node, held),
            Effect::Exit(end) => {
                self.coverage.count(match end {
                    ExitReason::Left => "node left",
                    ExitReason::Stopped => "daemon stopped",
                    ExitReason::Rejected(_) => "node rejected",
                });
                self.machines[node].has_left |= end == ExitReason::Left;
                self.close_connections(node);
                self.kill_daemon(node);
            }
        }
    }

    fn publish_event(&mut self, node: usize, mut event: Box<conduct_node::Event>) {
        if event.kind == EventKind::QuarantineLifted {
            self.machines[node].is_blank = false;
            self.machines[node].has_lost_state = false;
        }
        if event.sequence > 20 && self.bugs.trigger_once(Bug::StreamGap) {
            return;
        }

        let ends = matches!(
            event.kind,
            EventKind::InstanceRemoved { .. } | EventKind::InstanceChanged { active: false, .. }
        );
        if ends && self.bugs.has(Bug::StaleEndpoint) {
            // Hide the event but keep its sequence number, as a faulty cache in front of the stream
            // would.
            event.kind = EventKind::Noted { what: String::new() };
        }

        if let EventKind::Scheduling(conduct_node::Decision::Deployment { .. }) = &event.kind {
            self.record_releases(node);
        }
        self.emit(node, &Fact::Published(&event));
        self.notify_clients(node, &event);
    }

    /// Sets the node's timer to `at`. If an earlier timer event is already queued, no second event
    /// is added. That event reschedules the timer when it fires.
    fn set_timer(&mut self, node: usize, at: SimTime) {
        let machine = &mut self.machines[node];
        let requires = Requires::Generation(machine.generation);
        let Some(daemon) = &mut machine.daemon else {
            return;
        };
        daemon.timer = at;
        if at >= daemon.timer_event_at {
            return;
        }

        daemon.timer_event_at = at;
        self.schedule_event(at.max(self.now), node, requires, |world, node| {
            let now = world.now;
            let Some(daemon) = &mut world.machines[node].daemon else {
                return;
            };
            // This event was superseded by one with an earlier deadline.
            if daemon.timer_event_at > now {
                return;
            }

            daemon.timer_event_at = SimTime::NEVER;
            if daemon.timer > now {
                let at = daemon.timer;
                return world.set_timer(node, at);
            }
            daemon.timer = SimTime::NEVER;
            world.step(node, Input::Timer);
        });
    }

    // Disk I/O.

    fn write(&mut self, node: usize, n: u64, writes: Vec<Write>) {
        if self.bugs.has(Bug::LostWrite) {
            return self.schedule_input(node, millis(1), Input::Stored(n));
        }

        let machine = &mut self.machines[node];
        machine.commits += 1;
        machine.written_since_backup.get_or_insert(self.now);
        let written = machine.disk.write(self.now, n, writes, &mut machine.rng);
        match written {
            Ok(at) => self.sync_at(node, at, n),
            Err(at) => self.fail_write_at(node, at, n),
        }
    }

    fn sync_at(&mut self, node: usize, at: SimTime, n: u64) {
        self.schedule_disk_event(node, at, move |world, node| {
            let disk = &mut world.machines[node].disk;
            if let Some(until) = disk.stalled_until(world.now) {
                world.sync_at(node, until, n);
            } else if disk.sync(n) {
                world.deliver_input(node, Input::Stored(n));
            }
        });
    }

    fn fail_write_at(&mut self, node: usize, at: SimTime, n: u64) {
        self.schedule_disk_event(node, at, move |world, node| {
            world.coverage.count("write failed");
            world.deliver_input(node, Input::StoreFailed { n });
        });
    }

    /// Schedules a disk event. The event fires even while the daemon is paused, but is dropped if
    /// the daemon has exited or restarted.
    fn schedule_disk_event(
        &mut self,
        node: usize,
        at: SimTime,
        action: impl FnOnce(&mut World, usize) + 'static,
    ) {
        let generation = self.machines[node].generation;
        self.schedule_event(at, node, Requires::Nothing, move |world, node| {
            let machine = &world.machines[node];
            if machine.generation == generation && machine.daemon.is_some() {
                action(world, node);
            }
        });
    }

    /// Injects a disk fault on `node`, or clears it with `DiskFault::None`.
    pub fn set_disk_fault(&mut self, node: usize, fault: DiskFault) {
        let machine = &mut self.machines[node];
        let was_stalled = matches!(machine.disk.fault, DiskFault::Stalled(_));
        machine.disk.set_fault(self.now, fault);

        // Writes that were blocked on the stalled disk now complete or fail.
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
        self.record_disruption(node);
    }

    // Large clusters.

    /// Starts all daemons as members of an already converged cluster, skipping the join protocol.
    pub fn start_converged(&mut self) {
        let members = self.machines.iter().map(|machine| SettledMember {
            key: machine.key(),
            address: machine.config.address,
            node_type: machine.config.node_type,
            seed: machine.next_seed(),
        });
        let cluster = Settled { members: members.collect() };

        let nodes = self.machines.len();
        self.network.is_enabled = false;
        for node in 0..nodes {
            self.machines[node].settled = Some(cluster.clone());
            self.start_daemon(node);
            // The node needs seeds to rejoin if it loses its disk.
            let others = (1..=3).map(|step| (node + step) % nodes);
            let seeds = others.filter(|other| *other != node).map(address_of);
            self.machines[node].config.seeds = seeds.collect();
        }

        self.run_until_condition(self.now + STARTUP_SYNC_TIMEOUT, |world| {
            let is_written = |node: usize| {
                let is_writing = world.machines[node].disk.is_writing();
                let state = world.node(node).map(Node::state);
                !is_writing && state.is_some_and(|s| s.version() == s.stored_version())
            };
            world.now >= STARTUP_REPORT_DELAY && (0..nodes).all(is_written)
        });

        self.share_state();
        self.network.is_enabled = true;
    }

    /// Merges the states of all nodes and installs the result on each of them.
    fn share_state(&mut self) {
        let mut known = State::new(self.machines[0].key(), WriterId::from_u64(0));
        for node in self.all_nodes() {
            let state = self.node(node).map(Node::state);
            let delta = state.map(|state| state.delta(&known.digest(), usize::MAX));
            if let Some(Ok(Some(delta))) = delta {
                let applied = known.apply(delta);
                assert!(applied.is_ok(), "a node's own records were rejected");
            }
        }

        let known = known.clone_for_node(self.machines[0].key(), WriterId::from_u64(0));
        let common = Arc::new(state_disk_entries(&known).into_iter().collect());
        for machine in &mut self.machines {
            machine.disk.share(&common);
            if let Some(daemon) = &mut machine.daemon {
                daemon.node.preload_state(&known);
            }
        }
    }
}

impl Daemon {
    /// Finds a spec record that contains the text `poison`, and returns its fingerprint. Such a
    /// record simulates data that triggers a bug: the simulator crashes the node after the current
    /// step.
    fn find_poison_record(&mut self, poison: &str, effects: &[Effect]) -> Option<Fingerprint> {
        self.skips_poison |= effects.iter().any(|effect| {
            matches!(effect, Effect::Publish(event)
                if matches!(event.kind, EventKind::PoisonSkipped { .. }))
        });

        let state = self.node.state();
        let summary = Some(state.summary());
        if self.skips_poison || summary == self.last_scanned {
            self.last_scanned = summary;
            return None;
        }
        self.last_scanned = summary;

        // Only the spec's load record is poisonous, not other records that mention the spec.
        let contains_poison =
            |payload: &[u8]| payload.windows(poison.len()).any(|w| w == poison.as_bytes());
        let is_load = |key: &RecordKey| matches!(key, RecordKey::Spec(_));
        // If the spec was loaded more than once, only the latest record is read.
        let mut read = state.records().filter(|record| state.get(record.key()) == Some(*record));
        let record =
            read.find(|record| is_load(record.key()) && contains_poison(record.payload()))?;
        Some(Fingerprint::of(record.payload()))
    }
}
