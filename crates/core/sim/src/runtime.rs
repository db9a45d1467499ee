//! The runtime of each machine: prepares, starts and stops instances. Supervisors hold their leases
//! whether a daemon runs or not.

use conduct_model::runtime::{
    Exit, ExitStatus, Health, Ports, RuntimeEvent, RuntimeOrder, StartInstance, StopStage,
};
use conduct_model::{InstanceId, Span, Time, VolumeCopy, VolumeId};
use conduct_node::Input;

use crate::bugs::Bug;
use crate::fact::Fact;
use crate::instance::{Exited, Instance, Phase, Program, Start};
use crate::time::{Dice, Moment, millis, secs};
use crate::world::{Needs, World};

/// A supervisor sends SIGTERM this long after the last stamp of its lease, and SIGKILL after that.
const LEASE_TERM: Span = Span::secs(12);
const LEASE_KILL: Span = Span::secs(15);
/// An instance that cannot reach its node tries again after this, this many times.
const READY_RETRY: Moment = secs(1);
const READY_RETRIES_MAX: u8 = 30;
/// The exit code of a program whose node refuses its ready signal.
const EXIT_REFUSED: i32 = 70;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

impl World {
    pub(crate) fn runtime_order(&mut self, node: usize, order: RuntimeOrder) {
        match order {
            RuntimeOrder::Prepare { instance: id, bundle, descriptor, volumes } => {
                let generation = self.machines[node].generation;
                let system = &descriptor.system.name;
                let copy = |(name, epoch)| VolumeCopy {
                    volume: VolumeId { system: system.clone(), name },
                    epoch,
                };
                let volumes = volumes.into_iter().map(copy).collect();
                let instance =
                    Instance { volumes, ..Instance::new(node, bundle, descriptor, generation) };
                self.prepare(node, id, instance);
            }
            RuntimeOrder::Volume(order) => self.volume_order(node, order),
            RuntimeOrder::Start(start) => self.start_instance(node, &start),
            RuntimeOrder::Stop { instance, grace } => self.stop_instance(node, instance, grace),
            RuntimeOrder::Lease { stamp } => {
                for instance in self.machines[node].instances.values_mut() {
                    instance.lease = instance
                        .lease
                        .map(|it| if it == Time::NEVER { stamp } else { it.max(stamp) });
                }
                self.plan_lease_check(node);
            }
            RuntimeOrder::Forget { instance } => {
                let known = self.machines[node].instance(instance);
                if known.is_some_and(|known| !known.is_running()) {
                    self.forget(node, instance);
                }
            }
        }
    }

    fn prepare(&mut self, node: usize, id: InstanceId, mut instance: Instance) {
        let earlier = self.machines[node].instances.get(&id);
        instance.is_restarted = earlier.is_some_and(|it| it.ended.is_some());
        if let Some(known) = earlier.filter(|it| it.ended.is_none()) {
            if known.phase == Phase::Prepared {
                self.report_instance(node, RuntimeEvent::Prepared { instance: id });
            }
            return;
        }
        let unpacks = self.program(&instance).unpacks.clone();
        let delay = dice_of(self.seed, id).moment(&unpacks);
        self.machines[node].instances.insert(id, instance);
        self.instance_event_in(node, delay, move |world| world.prepared(node, id));
    }

    fn prepared(&mut self, node: usize, id: InstanceId) {
        let machine = &mut self.machines[node];
        let generation = machine.generation;
        let Some(instance) = machine.instance(id) else {
            return;
        };
        if instance.phase != Phase::Preparing || instance.prepared_by != generation {
            return;
        }
        let digest = instance.bundle.bundle;
        if !machine.has_good_archive(digest) {
            machine.instances.remove(&id);
            self.find_damaged(node, digest);
            let why = format!("archive {} is damaged or missing", digest.short());
            return self.report_instance(node, RuntimeEvent::Failed { instance: id, why });
        }
        if let Some(instance) = machine.instance_mut(id) {
            instance.phase = Phase::Prepared;
        }
        self.report_instance(node, RuntimeEvent::Prepared { instance: id });
    }

    fn start_instance(&mut self, node: usize, start: &StartInstance) {
        let id = start.instance;
        let others = start.seeds.len();
        self.fact(node, &Fact::StartOrdered(id, start.bundle, others));
        let machine = &mut self.machines[node];
        let next_port = &mut machine.next_port;
        let ports = start.descriptor.endpoints.iter().map(|(name, endpoint)| {
            *next_port = (*next_port + 1) % 1_000;
            let host = 10_000 + *next_port;
            let bind = match endpoint.bind_port {
                0 => host,
                bind => bind,
            };
            (name.clone(), Ports { bind, host })
        });
        let ports = ports.collect();
        let Some(instance) = machine.instance_mut(id) else {
            let why = "its run directory is missing".to_owned();
            return self.report_instance(node, RuntimeEvent::Failed { instance: id, why });
        };
        if instance.phase != Phase::Prepared {
            return;
        }
        instance.phase = Phase::Launching;
        instance.ports = ports;
        instance.lease = start.lease;
        self.instance_event_in(node, millis(3), move |world| world.fork(node, id));
        self.plan_lease_check(node);

        let Some(instance) = self.machines[node].instance(id).cloned() else {
            return;
        };
        if self.bugs.has(Bug::BrokenGate) {
            let is_next = |other: &Instance| {
                let system = &other.descriptor.system;
                other.phase == Phase::Prepared && *system == instance.descriptor.system
            };
            let mut waiting = self.machines[node].instances.iter();
            if let Some((&next, _)) = waiting.find(|(_, other)| is_next(other)) {
                self.instance_event_in(node, millis(4), move |world| world.fork(node, next));
            }
        }
        if self.bugs.has(Bug::DoubleInstance) {
            let node = (node + 1) % self.machines.len();
            let double = Instance { node, ..instance };
            self.machines[node].instances.insert(id, double);
            self.instance_event_in(node, millis(3), move |world| world.fork(node, id));
        }
    }

    fn fork(&mut self, node: usize, id: InstanceId) {
        let now = self.now;
        let machine = &mut self.machines[node];
        let Some(instance) = machine.instance(id) else {
            return;
        };
        if !matches!(instance.phase, Phase::Launching | Phase::Prepared) {
            return;
        }
        let program = self.history.bundles.get(&instance.bundle);
        let program = program.map_or_else(Program::default, |bundle| bundle.program.clone());
        if program.start == Start::Fails {
            machine.instances.remove(&id);
            let why = "bin/app: no such file or directory".to_owned();
            return self.report_instance(node, RuntimeEvent::Failed { instance: id, why });
        }
        machine.last_pid += 1;
        let pid = machine.last_pid;
        let Some(instance) = machine.instance_mut(id) else {
            return;
        };
        instance.phase = Phase::Running { is_supervised: true };
        (instance.pid, instance.forked) = (pid, now);
        let ports = instance.ports.clone();
        self.fact(node, &Fact::Forked(id));
        self.write_volumes(node, id);
        let launched = |instance| RuntimeEvent::Launched { instance, pid, ports, address: None };
        self.report_instance(node, launched(id));
        let (ready, ends) = program.draw_fate(&mut dice_of(self.seed, id));
        if let Some(after) = ready {
            self.instance_event_in(node, after, move |world| {
                world.becomes_ready(node, id, 0);
            });
        }
        if let Some((after, exited)) = ends {
            self.instance_event_in(node, after, move |world| world.ended(node, id, exited));
        }
        if self.bugs.has(Bug::EarlyReady) {
            self.call_node(node, id, 0);
        }
    }

    // Readiness.

    fn becomes_ready(&mut self, node: usize, id: InstanceId, tries: u8) {
        let machine = &self.machines[node];
        let Some(instance) = machine.instance(id) else {
            return;
        };
        if !instance.is_running() || instance.is_ready_known {
            return;
        }
        let is_checked = self.program(instance).is_checked;
        let is_answered = machine.is_awake() || (is_checked && machine.daemon.is_some());
        if !is_answered {
            return self.call_again(node, id, tries);
        }
        if let Some(instance) = self.machines[node].instance_mut(id)
            && instance.ready.is_none()
        {
            instance.ready = Some(self.now);
            self.fact(node, &Fact::Ready(id));
            if self.bugs.has(Bug::UnaskedStop) {
                self.instance_event_in(node, secs(10), move |world| world.send_sigterm(node, id));
            }
        }
        if is_checked {
            self.report_instance(node, RuntimeEvent::Started { instance: id });
        } else {
            self.call_node(node, id, tries);
        }
    }

    /// The node did not run when the instance signalled.
    pub(crate) fn call_again(&mut self, node: usize, id: InstanceId, tries: u8) {
        if tries < READY_RETRIES_MAX {
            self.instance_event_in(node, READY_RETRY, move |world| {
                world.becomes_ready(node, id, tries + 1);
            });
        }
    }

    /// The node has answered the ready signal.
    pub(crate) fn call_answered(&mut self, node: usize, id: InstanceId, is_taken: bool) {
        if !is_taken {
            self.ended(node, id, (ExitStatus::Code(EXIT_REFUSED), false));
        } else if let Some(instance) = self.machines[node].instance_mut(id) {
            instance.is_ready_known = true;
        }
    }

    /// A repeated health check of the instance has a new result.
    pub fn report_health(&mut self, node: usize, instance: InstanceId, health: Health) {
        self.disturb(node);
        self.report_instance(node, RuntimeEvent::Health { instance, health });
    }

    /// All running instances need a restart, because their secrets have changed.
    pub fn change_secrets(&mut self) {
        let running = self.running().map(|(id, instance)| (instance.node, id));
        for (node, instance) in running.collect::<Vec<_>>() {
            self.disturb(node);
            if let Some(running) = self.machines[node].instance_mut(instance) {
                running.is_outdated = true;
            }
            self.report_instance(node, RuntimeEvent::Outdated { instance, is_outdated: true });
        }
    }

    // Ends.

    fn stop_instance(&mut self, node: usize, id: InstanceId, grace: Span) {
        let machine = &self.machines[node];
        let phase = machine.instance(id).map(|known| known.phase);
        let exit = match phase {
            Some(Phase::Running { .. }) if self.bugs.has(Bug::EarlyEnd) => {
                Exit::seen(ExitStatus::Signal(SIGTERM), machine.clock.wall(self.now))
            }
            Some(Phase::Running { .. }) => {
                self.send_sigterm(node, id);
                let grace = millis(grace.as_millis());
                return self
                    .instance_event_in(node, grace, move |world| world.send_sigkill(node, id));
            }
            Some(Phase::Ended(exit)) => exit,
            _ => {
                self.forget(node, id);
                let at = self.machines[node].clock.wall(self.now);
                Exit::seen(ExitStatus::Unknown, at)
            }
        };
        self.report_instance(node, RuntimeEvent::Ended { instance: id, exit });
    }

    fn send_sigterm(&mut self, node: usize, id: InstanceId) {
        let now = self.now;
        let Some(instance) = self.machines[node].instance_mut(id) else {
            return;
        };
        if !instance.is_running() || instance.stopping.is_some() {
            return;
        }
        instance.stopping = Some(now);
        let bundle = instance.bundle;
        self.fact(node, &Fact::Stopping(id));
        let stage = StopStage::Terminating;
        let instance = id;
        self.report_instance(node, RuntimeEvent::Stopping { instance, stage });
        let bundle = self.history.bundles.get(&bundle);
        if let Some(stops) = bundle.and_then(|bundle| bundle.program.stops.clone()) {
            let after = dice_of(self.seed ^ 1, id).moment(&stops);
            let exited = (ExitStatus::Signal(SIGTERM), false);
            self.instance_event_in(node, after, move |world| world.ended(node, id, exited));
        }
    }

    pub(crate) fn send_sigkill(&mut self, node: usize, id: InstanceId) {
        if self.machines[node].instance(id).is_some_and(Instance::is_running) {
            let stage = StopStage::Killing;
            let instance = id;
            self.report_instance(node, RuntimeEvent::Stopping { instance, stage });
            self.ended(node, id, (ExitStatus::Signal(SIGKILL), false));
        }
    }

    /// A process outside of the product kills the instance.
    pub fn kill_instance(&mut self, node: usize, id: InstanceId) {
        self.disturb(node);
        self.ended(node, id, (ExitStatus::Signal(SIGKILL), false));
    }

    fn ended(&mut self, node: usize, id: InstanceId, (status, out_of_memory): Exited) {
        let now = self.now;
        let machine = &mut self.machines[node];
        let (time, at) = (machine.clock.time(now), machine.clock.wall(now));
        let while_away = machine.daemon.is_none();
        let instance = machine.instances.get_mut(&id);
        let Some(instance) = instance.filter(|instance| instance.is_running()) else {
            return;
        };
        // Once a supervisor has begun to end its instance, a later stamp does not stop that.
        let lease = instance.lease.filter(|_| instance.has_lease());
        let is_expired = lease.is_some_and(|stamp| time >= stamp + LEASE_TERM);
        let is_stopping = instance.stopping.is_some();
        let exit = Exit {
            status,
            out_of_memory,
            out_of_disk: false,
            at,
            while_away,
            by_lease: instance.kill_at.is_some() || (is_stopping && is_expired),
            by_shutdown: false,
        };
        instance.phase = Phase::Ended(exit);
        instance.ended = Some(now);
        self.write_volumes(node, id);
        self.fact(node, &Fact::Ended(id, exit));
        self.report_instance(node, RuntimeEvent::Ended { instance: id, exit });
    }

    /// The machine lost power: no process is left, and no exit code.
    pub(crate) fn lose_instances(&mut self, node: usize) {
        let now = self.now;
        let machine = &mut self.machines[node];
        let exit = Exit::seen(ExitStatus::Unknown, machine.clock.wall(now));
        machine.is_lease_check_planned = false;
        machine.boot += 1;
        let lost: Vec<InstanceId> = machine.running().map(|(id, _)| id).collect();
        for id in &lost {
            if let Some(instance) = machine.instances.get_mut(id) {
                instance.ended = Some(now);
            }
        }
        let known: Vec<InstanceId> = machine.instances.keys().copied().collect();
        known.into_iter().for_each(|id| self.forget(node, id));
        for id in lost {
            self.fact(node, &Fact::Ended(id, exit));
        }
    }

    /// The daemon has ended, and its preparations with it.
    pub(crate) fn drop_preparations(&mut self, node: usize) {
        let instances = &mut self.machines[node].instances;
        instances.retain(|_, instance| instance.phase != Phase::Preparing);
        for instance in instances.values_mut() {
            if instance.phase == Phase::Launching {
                instance.phase = Phase::Prepared;
            }
        }
    }

    /// The runtime forgets the instance. The checkers may still need one that had processes.
    fn forget(&mut self, node: usize, id: InstanceId) {
        let instances = &mut self.machines[node].instances;
        match instances.get_mut(&id) {
            Some(it) if it.ended.is_some() || it.is_restarted => it.phase = Phase::Forgotten,
            _ => _ = instances.remove(&id),
        }
    }

    // Supervisors.

    /// Plans the next check of the leases of a machine, for when the next one expires.
    fn plan_lease_check(&mut self, node: usize) {
        let machine = &self.machines[node];
        let instances = machine.instances.values();
        let known = instances.filter(|i| i.phase != Phase::Forgotten && i.has_lease());
        let next = known.filter_map(|instance| instance.lease).min();
        if let Some(stamp) = next.filter(|_| !machine.is_lease_check_planned) {
            self.check_leases_at(node, stamp + LEASE_TERM);
        }
    }

    fn check_leases_at(&mut self, node: usize, time: Time) {
        let machine = &mut self.machines[node];
        machine.is_lease_check_planned = true;
        let at = machine.clock.when(time).max(self.now);
        let needs = Needs::Boot(machine.boot);
        self.plan(at, node, needs, World::check_leases);
    }

    fn check_leases(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        machine.is_lease_check_planned = false;
        let time = machine.clock.time(self.now);
        let supervised = machine.running().filter(|(_, i)| i.has_supervisor() && i.has_lease());
        let leases = supervised.filter_map(|(id, i)| Some((id, i.lease?, i.kill_at)));
        let leases: Vec<(InstanceId, Time, Option<Time>)> = leases.collect();
        let mut next = Time::NEVER;
        for (id, stamp, killing) in leases {
            if self.bugs.has(Bug::EndlessLease) || self.bugs.has(Bug::NoKill) && killing.is_some() {
                continue;
            }
            let kill_at = killing.unwrap_or(stamp + LEASE_KILL);
            if time >= kill_at {
                self.coverage.count("lease killed");
                self.send_sigterm(node, id);
                self.send_sigkill(node, id);
            } else if killing.is_some() {
                next = next.min(kill_at);
            } else if time >= stamp + LEASE_TERM {
                self.coverage.count("lease terminated");
                self.send_sigterm(node, id);
                if let Some(instance) = self.machines[node].instance_mut(id) {
                    instance.kill_at = Some(kill_at);
                }
                next = next.min(kill_at);
            } else {
                next = next.min(stamp + LEASE_TERM);
            }
        }
        if next != Time::NEVER {
            self.check_leases_at(node, next);
        }
    }

    /// A process outside of the product kills the supervisor of an instance. A running daemon
    /// replaces it.
    pub fn kill_supervisor(&mut self, node: usize, id: InstanceId) {
        self.disturb(node);
        let machine = &mut self.machines[node];
        let has_daemon = machine.daemon.is_some();
        let Some(instance) = machine.instance_mut(id).filter(|i| i.has_supervisor()) else {
            return;
        };
        instance.phase = Phase::Running { is_supervised: false };
        if has_daemon {
            self.instance_event_in(node, millis(500), move |world| {
                world.replace_supervisors(node);
            });
        }
    }

    /// A running daemon replaces all missing supervisors.
    pub(crate) fn replace_supervisors(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        if machine.daemon.is_none() {
            return;
        }
        for instance in machine.instances.values_mut() {
            if instance.is_running() {
                instance.phase = Phase::Running { is_supervised: true };
            }
        }
        self.plan_lease_check(node);
    }

    // Helpers.

    fn program(&self, instance: &Instance) -> &Program {
        &self.history.bundles[&instance.bundle].program
    }

    /// Sends the node an event of an instance.
    fn report_instance(&mut self, node: usize, event: RuntimeEvent) {
        if self.machines[node].daemon.is_some() {
            self.input_in(node, millis(1), Input::Runtime(event));
        }
    }

    /// Plans an event of an instance or its supervisor, unless the machine reboots before.
    fn instance_event_in(
        &mut self,
        node: usize,
        delay: Moment,
        act: impl FnOnce(&mut World) + 'static,
    ) {
        let needs = Needs::Boot(self.machines[node].boot);
        self.plan(self.now + delay, node, needs, |world, _| act(world));
    }
}

/// The random numbers of one instance: the same on all machines and at all times.
fn dice_of(seed: u64, instance: InstanceId) -> Dice {
    let number = instance.as_u128();
    Dice::of(seed, "instance", (number >> 64) as u64 ^ number as u64)
}
