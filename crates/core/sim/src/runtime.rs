//! Simulates each machine's runtime, which prepares, starts and stops instances. Supervisors
//! enforce leases even while the daemon is down.

use conduct_model::runtime::{
    Exit, ExitStatus, Health, Ports, ReleaseId, RuntimeEvent, RuntimeOrder, StartInstance,
    StopStage,
};
use conduct_model::{InstanceId, SecretId, Time, TimeSpan, VolumeCopy, VolumeId};
use conduct_node::Input;

use crate::bugs::Bug;
use crate::fact::Fact;
use crate::instance::{Behavior, ExitInfo, Instance, Phase, Start};
use crate::time::{SimRng, SimTime, millis, secs};
use crate::world::{Requires, World};

/// Time from the last lease renewal until the supervisor sends SIGTERM.
const LEASE_SIGTERM_DELAY: TimeSpan = TimeSpan::secs(12);
const LEASE_SIGKILL_DELAY: TimeSpan = TimeSpan::secs(15);
/// Interval at which an instance retries its readiness signal while the node is unavailable.
const READY_RETRY_INTERVAL: SimTime = secs(1);
const SECRET_FETCH_TIME: SimTime = millis(50);
const READY_RETRIES_MAX: u8 = 30;
/// Exit status of a process whose readiness signal the node rejects.
const EXIT_REJECTED: i32 = 70;
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

impl World {
    pub(crate) fn execute_runtime_order(&mut self, node: usize, order: RuntimeOrder) {
        match order {
            RuntimeOrder::Prepare { instance: id, spec, descriptor, volumes, replica } => {
                let generation = self.machines[node].generation;
                let project = &descriptor.project.name;
                let copy = |(name, epoch): (conduct_model::VolumeName, _)| VolumeCopy {
                    volume: descriptor
                        .volumes
                        .external
                        .get(&name)
                        .cloned()
                        .unwrap_or(VolumeId { project: project.clone(), name }),
                    epoch,
                };
                let volumes = volumes.into_iter().map(copy).collect();
                let instance = Instance {
                    volumes,
                    replica,
                    ..Instance::new(node, spec, descriptor, generation)
                };
                self.prepare(node, id, instance);
            }
            RuntimeOrder::Volume(order) => self.execute_volume_order(node, order),
            RuntimeOrder::Start(start) => self.start_instance(node, &start),
            RuntimeOrder::Stop { instance, grace } => self.stop_instance(node, instance, grace),
            RuntimeOrder::Lease { stamp } => {
                for instance in self.machines[node].instances.values_mut() {
                    instance.lease = instance.lease.map(|current| {
                        if current == Time::NEVER { stamp } else { current.max(stamp) }
                    });
                }
                self.schedule_lease_check(node);
            }
            RuntimeOrder::Forget { instance } => {
                let known = self.machines[node].instance(instance);
                if known.is_some_and(|known| !known.is_running()) {
                    self.forget_instance(node, instance);
                }
            }
        }
    }

    fn prepare(&mut self, node: usize, id: InstanceId, mut instance: Instance) {
        let earlier = self.machines[node].instances.get(&id);
        instance.is_restarted = earlier.is_some_and(|previous| previous.exited_at.is_some());
        if let Some(known) = earlier.filter(|previous| previous.exited_at.is_none()) {
            if known.phase == Phase::Prepared {
                self.report_instance(node, RuntimeEvent::Prepared { instance: id });
            }
            return;
        }

        let unpack_time = self.behavior(&instance).unpack_time.clone();
        let delay = instance_rng(self.seed, id).duration(&unpack_time);
        self.machines[node].instances.insert(id, instance);
        self.schedule_instance_event(node, delay, move |world| world.finish_preparation(node, id));
    }

    fn finish_preparation(&mut self, node: usize, id: InstanceId) {
        let machine = &mut self.machines[node];
        let generation = machine.generation;
        let Some(instance) = machine.instance(id) else {
            return;
        };
        if instance.phase != Phase::Preparing || instance.prepared_by != generation {
            return;
        }

        let digest = instance.spec.archive;
        if !machine.has_intact_archive(digest) {
            machine.instances.remove(&id);
            self.verify_archive(node, digest);
            let reason = format!("archive {} is damaged or missing", digest.short());
            return self.report_instance(node, RuntimeEvent::Failed { instance: id, reason });
        }

        if let Some(instance) = machine.instance_mut(id) {
            instance.phase = Phase::Prepared;
        }
        self.report_instance(node, RuntimeEvent::Prepared { instance: id });
    }

    fn start_instance(&mut self, node: usize, start: &StartInstance) {
        let id = start.instance;
        let others = start.seeds.len();
        self.emit(node, &Fact::StartOrdered(id, start.spec, others));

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
            let reason = "its run directory is missing".to_owned();
            return self.report_instance(node, RuntimeEvent::Failed { instance: id, reason });
        };
        if instance.phase != Phase::Prepared {
            return;
        }

        instance.phase = Phase::Launching;
        instance.ports = ports;
        instance.lease = start.lease;
        if let Some(secret) = start.descriptor.secrets.first() {
            self.fetch_secret(node, id, secret.id.clone(), start.secrets_release);
        }
        self.schedule_instance_event(node, millis(3), move |world| world.fork(node, id));
        self.schedule_lease_check(node);

        let Some(instance) = self.machines[node].instance(id).cloned() else {
            return;
        };
        if self.bugs.has(Bug::BrokenGate) {
            let is_next = |other: &Instance| {
                let project = &other.descriptor.project;
                other.phase == Phase::Prepared && *project == instance.descriptor.project
            };
            let mut waiting = self.machines[node].instances.iter();
            if let Some((&next, _)) = waiting.find(|(_, other)| is_next(other)) {
                self.schedule_instance_event(node, millis(4), move |world| world.fork(node, next));
            }
        }

        if self.bugs.has(Bug::DoubleInstance) {
            let node = (node + 1) % self.machines.len();
            let duplicate = Instance { node, ..instance };
            self.machines[node].instances.insert(id, duplicate);
            self.schedule_instance_event(node, millis(3), move |world| world.fork(node, id));
        }
    }

    /// Records the secret version that the daemon selects for a starting instance, retrying until
    /// the node has received it.
    fn fetch_secret(
        &mut self,
        node: usize,
        id: InstanceId,
        secret: SecretId,
        release: Option<ReleaseId>,
    ) {
        self.schedule_instance_event(node, SECRET_FETCH_TIME, move |world| {
            let Some(view) = world.view(node) else { return };
            let Some(instance) = world.machines[node].instance_mut(id) else { return };
            instance.secret = view.objects.secret_version(&secret, release);
            if instance.secret.is_none() && instance.is_running() {
                world.fetch_secret(node, id, secret, release);
            }
        });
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

        let behavior = self.history.specs.get(&instance.spec);
        let behavior = behavior.map_or_else(Behavior::default, |spec| spec.behavior.clone());
        let is_unmounted = instance.volumes.iter().any(|copy| {
            machine.volumes.replicas.get(copy).is_some_and(|replica| !replica.drbd.is_mounted)
        });
        if is_unmounted || behavior.start == Start::Fails {
            machine.instances.remove(&id);
            let reason = if is_unmounted {
                "the copy on this node is not the primary".to_owned()
            } else {
                "bin/app: no such file or directory".to_owned()
            };
            return self.report_instance(node, RuntimeEvent::Failed { instance: id, reason });
        }

        machine.last_pid += 1;
        let pid = machine.last_pid;
        let Some(instance) = machine.instance_mut(id) else {
            return;
        };
        instance.phase = Phase::Running { is_supervised: true };
        instance.pid = pid;
        instance.forked_at = now;
        let ports = instance.ports.clone();

        self.emit(node, &Fact::Forked(id));
        self.write_volumes(node, id);
        let launched = |instance| RuntimeEvent::Launched { instance, pid, ports, address: None };
        self.report_instance(node, launched(id));

        let (ready, exit) = behavior.sample_lifecycle(&mut instance_rng(self.seed, id));
        if let Some(after) = ready {
            self.schedule_instance_event(node, after, move |world| {
                world.signal_readiness(node, id, 0);
            });
        }
        if let Some((after, exited)) = exit {
            self.schedule_instance_event(node, after, move |world| {
                world.exit_instance(node, id, exited);
            });
        }
        if self.bugs.has(Bug::EarlyReady) {
            self.send_ready_signal(node, id, 0);
        }
    }

    // Readiness.

    fn signal_readiness(&mut self, node: usize, id: InstanceId, attempts: u8) {
        let machine = &self.machines[node];
        let Some(instance) = machine.instance(id) else {
            return;
        };
        if !instance.is_running() || instance.is_ready_known {
            return;
        }

        let has_health_check = self.behavior(instance).has_health_check;
        let can_report = machine.is_up() || (has_health_check && machine.daemon.is_some());
        if !can_report {
            return self.retry_ready_signal(node, id, attempts);
        }

        if let Some(instance) = self.machines[node].instance_mut(id)
            && instance.ready_at.is_none()
        {
            instance.ready_at = Some(self.now);
            // The supervisor runs the health check itself, and remembers the result.
            instance.is_ready_known = has_health_check;
            self.emit(node, &Fact::Ready(id));
            if self.bugs.has(Bug::UnaskedStop) {
                self.schedule_instance_event(node, secs(10), move |world| {
                    world.send_sigterm(node, id);
                });
            }
        }

        if has_health_check {
            self.report_instance(node, RuntimeEvent::Started { instance: id });
        } else {
            self.send_ready_signal(node, id, attempts);
        }
    }

    /// Schedules a retry of a readiness signal that the node could not handle, unless the retries
    /// are exhausted.
    pub(crate) fn retry_ready_signal(&mut self, node: usize, id: InstanceId, attempts: u8) {
        if attempts < READY_RETRIES_MAX {
            self.schedule_instance_event(node, READY_RETRY_INTERVAL, move |world| {
                world.signal_readiness(node, id, attempts + 1);
            });
        }
    }

    /// Handles the node's response to a readiness signal. The instance exits if the signal was
    /// rejected.
    pub(crate) fn handle_ready_response(&mut self, node: usize, id: InstanceId, is_accepted: bool) {
        if !is_accepted {
            self.exit_instance(
                node,
                id,
                ExitInfo { status: ExitStatus::Code(EXIT_REJECTED), out_of_memory: false },
            );
        } else if let Some(instance) = self.machines[node].instance_mut(id) {
            instance.is_ready_known = true;
        }
    }

    /// Reports a new result of the instance's periodic health check to its node.
    pub fn report_health(&mut self, node: usize, instance: InstanceId, health: Health) {
        self.record_disruption(node);
        self.report_instance(node, RuntimeEvent::Health { instance, health });
    }

    /// Rotates the secrets of all running instances, and marks those instances as needing a
    /// restart.
    pub fn change_secrets(&mut self) {
        let running = self.running().map(|(id, instance)| (instance.node, id));
        for (node, instance) in running.collect::<Vec<_>>() {
            self.record_disruption(node);
            if let Some(running) = self.machines[node].instance_mut(instance) {
                running.is_outdated = true;
            }
            self.report_instance(node, RuntimeEvent::Outdated { instance, is_outdated: true });
        }
    }

    // Termination.

    fn stop_instance(&mut self, node: usize, id: InstanceId, grace: TimeSpan) {
        let machine = &self.machines[node];
        let phase = machine.instance(id).map(|known| known.phase);
        let exit = match phase {
            Some(Phase::Running { .. }) if self.bugs.has(Bug::EarlyEnd) => {
                Exit::observed(ExitStatus::Signal(SIGTERM), machine.clock.wall(self.now))
            }
            Some(Phase::Running { .. }) => {
                self.send_sigterm(node, id);
                let grace = millis(grace.as_millis());
                return self.schedule_instance_event(node, grace, move |world| {
                    world.send_sigkill(node, id);
                });
            }
            Some(Phase::Exited(exit)) => exit,
            _ => {
                self.forget_instance(node, id);
                let at = self.machines[node].clock.wall(self.now);
                Exit::observed(ExitStatus::Unknown, at)
            }
        };
        self.report_instance(node, RuntimeEvent::Ended { instance: id, exit });
    }

    fn send_sigterm(&mut self, node: usize, id: InstanceId) {
        let now = self.now;
        let Some(instance) = self.machines[node].instance_mut(id) else {
            return;
        };
        if !instance.is_running() || instance.stopping_since.is_some() {
            return;
        }

        instance.stopping_since = Some(now);
        let spec = instance.spec;
        self.emit(node, &Fact::Stopping(id));
        let stage = StopStage::Terminating;
        let instance = id;
        self.report_instance(node, RuntimeEvent::Stopping { instance, stage });

        let spec = self.history.specs.get(&spec);
        if let Some(stops) = spec.and_then(|spec| spec.behavior.stop_time.clone()) {
            let after = instance_rng(self.seed ^ 1, id).duration(&stops);
            let exited = ExitInfo { status: ExitStatus::Signal(SIGTERM), out_of_memory: false };
            self.schedule_instance_event(node, after, move |world| {
                world.exit_instance(node, id, exited);
            });
        }
    }

    pub(crate) fn send_sigkill(&mut self, node: usize, id: InstanceId) {
        if self.machines[node].instance(id).is_some_and(Instance::is_running) {
            let stage = StopStage::Killing;
            let instance = id;
            self.report_instance(node, RuntimeEvent::Stopping { instance, stage });
            self.exit_instance(
                node,
                id,
                ExitInfo { status: ExitStatus::Signal(SIGKILL), out_of_memory: false },
            );
        }
    }

    /// Kills the instance with SIGKILL, as an external process would.
    pub fn kill_instance(&mut self, node: usize, id: InstanceId) {
        self.record_disruption(node);
        self.exit_instance(
            node,
            id,
            ExitInfo { status: ExitStatus::Signal(SIGKILL), out_of_memory: false },
        );
    }

    fn exit_instance(&mut self, node: usize, id: InstanceId, exit: ExitInfo) {
        let ExitInfo { status, out_of_memory } = exit;
        let now = self.now;
        let machine = &mut self.machines[node];
        let time = machine.clock.time(now);
        let at = machine.clock.wall(now);
        let while_away = machine.daemon.is_none();
        let instance = machine.instances.get_mut(&id);
        let Some(instance) = instance.filter(|instance| instance.is_running()) else {
            return;
        };

        // A late lease renewal does not cancel a termination that the supervisor has already
        // started.
        let is_expired = instance.has_lease()
            && instance.lease.is_some_and(|stamp| time >= stamp + LEASE_SIGTERM_DELAY);
        let is_stopping = instance.stopping_since.is_some();
        let exit = Exit {
            status,
            out_of_memory,
            out_of_disk: false,
            at,
            while_away,
            by_lease: instance.kill_at.is_some() || (is_stopping && is_expired),
            by_shutdown: false,
            by_request: is_stopping,
        };

        instance.phase = Phase::Exited(exit);
        instance.exited_at = Some(now);
        self.write_volumes(node, id);
        self.emit(node, &Fact::Exited(id, exit));
        self.report_instance(node, RuntimeEvent::Ended { instance: id, exit });
    }

    /// Terminates all of the machine's instances after a power failure, without an exit status.
    pub(crate) fn lose_instances(&mut self, node: usize) {
        let now = self.now;
        let machine = &mut self.machines[node];
        let exit = Exit::observed(ExitStatus::Unknown, machine.clock.wall(now));
        machine.is_lease_check_scheduled = false;
        machine.boot += 1;

        let lost: Vec<InstanceId> = machine.running().map(|(id, _)| id).collect();
        for id in &lost {
            if let Some(instance) = machine.instances.get_mut(id) {
                instance.exited_at = Some(now);
                instance.has_lost_power = true;
            }
        }

        let known: Vec<InstanceId> = machine.instances.keys().copied().collect();
        known.into_iter().for_each(|id| self.forget_instance(node, id));
        for id in lost {
            self.emit(node, &Fact::Exited(id, exit));
        }
    }

    /// Aborts the instance preparations and launches that were in progress when the daemon exited.
    pub(crate) fn drop_preparations(&mut self, node: usize) {
        let instances = &mut self.machines[node].instances;
        instances.retain(|_, instance| instance.phase != Phase::Preparing);
        for instance in instances.values_mut() {
            if instance.phase == Phase::Launching {
                instance.phase = Phase::Prepared;
            }
        }
    }

    /// Removes the instance from the simulated runtime. If the instance has run, its record is kept
    /// so that the checkers can inspect it.
    fn forget_instance(&mut self, node: usize, id: InstanceId) {
        let instances = &mut self.machines[node].instances;
        match instances.get_mut(&id) {
            Some(instance) if instance.exited_at.is_some() || instance.is_restarted => {
                instance.phase = Phase::Forgotten;
            }
            _ => _ = instances.remove(&id),
        }
    }

    // Supervisors.

    /// Schedules a lease check for the machine's earliest lease expiry, unless a check is already
    /// scheduled.
    fn schedule_lease_check(&mut self, node: usize) {
        let machine = &self.machines[node];
        let instances = machine.instances.values();
        let known =
            instances.filter(|instance| instance.phase != Phase::Forgotten && instance.has_lease());
        let next = known.filter_map(|instance| instance.lease).min();
        if let Some(stamp) = next
            && !machine.is_lease_check_scheduled
        {
            self.check_leases_at(node, stamp + LEASE_SIGTERM_DELAY);
        }
    }

    fn check_leases_at(&mut self, node: usize, time: Time) {
        let machine = &mut self.machines[node];
        machine.is_lease_check_scheduled = true;
        let at = machine.clock.sim_time_at(time).max(self.now);
        let requires = Requires::Boot(machine.boot);
        self.schedule_event(at, node, requires, World::check_leases);
    }

    fn check_leases(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        machine.is_lease_check_scheduled = false;
        let time = machine.clock.time(self.now);
        let supervised = machine
            .running()
            .filter(|(_, instance)| instance.has_supervisor() && instance.has_lease());
        let leases =
            supervised.filter_map(|(id, instance)| Some((id, instance.lease?, instance.kill_at)));
        let leases: Vec<(InstanceId, Time, Option<Time>)> = leases.collect();

        let mut next = Time::NEVER;
        for (id, stamp, killing) in leases {
            if self.bugs.has(Bug::EndlessLease) || self.bugs.has(Bug::NoKill) && killing.is_some() {
                continue;
            }
            let kill_at = killing.unwrap_or(stamp + LEASE_SIGKILL_DELAY);
            if time >= kill_at {
                self.coverage.count("lease killed");
                self.send_sigterm(node, id);
                self.send_sigkill(node, id);
            } else if killing.is_some() {
                next = next.min(kill_at);
            } else if time >= stamp + LEASE_SIGTERM_DELAY {
                self.coverage.count("lease terminated");
                self.send_sigterm(node, id);
                if let Some(instance) = self.machines[node].instance_mut(id) {
                    instance.kill_at = Some(kill_at);
                }
                next = next.min(kill_at);
            } else {
                next = next.min(stamp + LEASE_SIGTERM_DELAY);
            }
        }

        if next != Time::NEVER {
            self.check_leases_at(node, next);
        }
    }

    /// Kills the instance's supervisor, as an external process would. A running daemon replaces it
    /// shortly afterward.
    pub fn kill_supervisor(&mut self, node: usize, id: InstanceId) {
        self.record_disruption(node);
        let machine = &mut self.machines[node];
        let has_daemon = machine.daemon.is_some();
        let Some(instance) = machine.instance_mut(id).filter(|instance| instance.has_supervisor())
        else {
            return;
        };

        instance.phase = Phase::Running { is_supervised: false };
        if has_daemon {
            self.schedule_instance_event(node, millis(500), move |world| {
                world.replace_supervisors(node);
            });
        }
    }

    /// Replaces all missing supervisors, if the daemon is running.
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
        self.schedule_lease_check(node);
    }

    // Helpers.

    fn behavior(&self, instance: &Instance) -> &Behavior {
        &self.history.specs[&instance.spec].behavior
    }

    /// Delivers a runtime event to the node, if its daemon is running.
    fn report_instance(&mut self, node: usize, event: RuntimeEvent) {
        if self.machines[node].daemon.is_some() {
            self.schedule_input(node, millis(1), Input::Runtime(event));
        }
    }

    /// Schedules an event for an instance or its supervisor. The event is dropped if the machine
    /// reboots first.
    fn schedule_instance_event(
        &mut self,
        node: usize,
        delay: SimTime,
        action: impl FnOnce(&mut World) + 'static,
    ) {
        let requires = Requires::Boot(self.machines[node].boot);
        self.schedule_event(self.now + delay, node, requires, |world, _| action(world));
    }
}

/// Returns an RNG that depends only on the seed and the instance ID, so that the instance behaves
/// the same on any machine at any time.
fn instance_rng(seed: u64, instance: InstanceId) -> SimRng {
    let number = instance.as_u128();
    SimRng::new(seed, "instance", (number >> 64) as u64 ^ number as u64)
}
