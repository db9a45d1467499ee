//! Checks that the desired number of instances runs, and never more. A lost node's instances may
//! briefly overlap with their replacements, unless they are `exclusive`.

use conduct_model::runtime::Descriptor;
use conduct_model::{InstanceId, SortedMap, SpecId};
use conduct_node::{Decision, EventKind};

use super::rules::{Rules, down_deadline};
use crate::fact::Fact;
use crate::history::{Request, SimulatedSpec};
use crate::instance::Instance;
use crate::time::{SimTime, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("no more instances run than requested", NoSurplusInstances::default());
    rules.always("exclusive instances never exceed their scale", ExclusiveWithinScale::default());
    rules.after_faults(
        "the requested number of instances runs",
        |nodes| down_deadline(nodes) + REPLACEMENT_TIMEOUT,
        check_scale,
    );
    rules.after_faults(
        "every stop finishes",
        |nodes| down_deadline(nodes) + secs(14),
        check_stops_complete,
    );
}

/// Checks that an exclusive spec never has more processes in the cluster than its replica count.
/// Processes that are stopping count too.
///
/// The check runs whenever an instance starts. The replica count can change over time, so it is
/// recorded each time an instance is scheduled. The limit is the highest count recorded for the
/// starting instance or for any running instance scheduled after it.
#[derive(Default)]
struct ExclusiveWithinScale {
    placed: SortedMap<InstanceId, (SimTime, u32)>,
}

impl Checker for ExclusiveWithinScale {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) => {
                let EventKind::Scheduling(Decision::Placed { .. }) = event.kind else {
                    return None;
                };
                let (spec, _) = world.history.manually_scaled().find(|(id, spec)| {
                    Some(**id) == event.spec && must_not_overlap(&spec.descriptor)
                })?;
                // A fault may have erased the latest request.
                let known = world.stored_scale(world.node(node)?.state(), *spec).unwrap_or(0);
                let requested = world.history.scales(*spec, world.now, SimTime::ZERO).highest();
                self.placed.insert(event.instance?, (world.now, known.max(requested)));
                None
            }
            Fact::Forked(id) => {
                let new = world.instance(node, *id)?;
                let (placed, _) = self.placed.get(id)?;
                // Writers of different copies of a volume are covered by a separate rule that
                // accounts for restores.
                let conflicts = |instance: &Instance| {
                    instance.volumes == new.volumes && can_be_fenced(world, instance)
                };
                let running: Vec<_> = world
                    .running_of(new.spec)
                    .filter(|(_, instance)| conflicts(instance))
                    .collect();
                let later = running.iter().filter_map(|(id, _)| self.placed.get(id));
                let max = later.filter(|(at, _)| at >= placed).map(|(_, scale)| *scale).max()?;
                let nodes: Vec<usize> = running.iter().map(|(_, instance)| instance.node).collect();
                let name = world.spec_name(new.spec);
                world
                    .counted(nodes.len() > max as usize)
                    .then(|| format!("{name} runs on {nodes:?}, but its scale is {max}"))
            }
            _ => None,
        }
    }
}

/// Returns whether an instance must exit before its replacement starts. This is normally true for
/// specs that are marked `exclusive` or have volumes. Overlap is allowed if the spec keeps running
/// without quorum and all of its volumes can be shared between instances.
fn must_not_overlap(descriptor: &Descriptor) -> bool {
    let is_shared = descriptor.volumes.local.iter().all(|volume| volume.access.allows_replicas());
    descriptor.is_exclusive() && !(descriptor.keeps_running() && is_shared)
}

/// Checks that no more instances are running than desired. Only counts instances on machines that
/// have a stable connection to a quorum.
#[derive(Default)]
struct NoSurplusInstances {
    /// When each machine last left quarantine, that is, regained quorum. For a while afterward, it
    /// may still run extra instances left over from a network partition.
    ///
    /// This is recorded as it happens, because the network history can be misleading. Once more
    /// voters have been added, the minority side of a past partition can look like a quorum.
    released: SortedMap<usize, SimTime>,
}

/// How long surplus instances may keep running after a scale-down. Allows time for the change to
/// propagate, and for draining, SIGTERM and SIGKILL.
const GRACE_PERIOD: SimTime = secs(20);
/// Time a reconnected machine has to stop the instances left over from a partition.
const STABLE_PERIOD: SimTime = secs(30);

impl Checker for NoSurplusInstances {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) if event.kind == EventKind::QuarantineLifted => {
                self.released.insert(node, world.now);
                None
            }
            Fact::Forked(id) => self.check(world, world.instance(node, *id)?.spec),
            _ => None,
        }
    }

    /// Rechecks all specs once per second. Surplus instances are allowed for a while after a
    /// scale-down, and no event marks the end of that period.
    fn on_tick(&mut self, world: &World) -> Option<String> {
        if !world.ticks.is_multiple_of(10) {
            return None;
        }
        world.history.manually_scaled().find_map(|(spec, _)| self.check(world, *spec))
    }
}

impl NoSurplusInstances {
    fn check(&self, world: &World, spec: SpecId) -> Option<String> {
        world.history.manually_scaled().find(|(id, _)| **id == spec)?;
        let instances = world.running_of(spec).filter(|(id, _)| !world.moving.contains(id));
        let instances = instances.map(|(_, instance)| instance);
        let running: Vec<&Instance> =
            instances.filter(|instance| instance.stopping_since.is_none()).collect();
        running.first()?;

        let is_stable = world.now.since(world.disrupted_at) >= STABLE_PERIOD;
        let grace = if is_stable { GRACE_PERIOD } else { STABLE_PERIOD + GRACE_PERIOD };
        let max = world.possible_scales(spec, grace).highest() as usize;
        if running.len() <= max {
            if running.first().is_some_and(|instance| self.is_stable(world, instance)) {
                world.count_check();
            }
            return None;
        }

        let counts = |instance: &&&Instance| self.is_stable(world, instance);
        let nodes: Vec<usize> =
            running.iter().filter(counts).map(|instance| instance.node).collect();
        let name = world.spec_name(spec);
        (nodes.len() > max).then(|| {
            format!("{name} runs on {nodes:?}, but at most {max} instances were requested")
        })
    }

    /// Whether the instance's machine has been stable for `STABLE_PERIOD`: up, on a healthy network
    /// and connected to a quorum. Returns false for an instance that keeps running while its node
    /// has no quorum, because such an instance is allowed to run alongside its replacement.
    fn is_stable(&self, world: &World, instance: &Instance) -> bool {
        let node = instance.node;
        let since = world.now.since(STABLE_PERIOD);
        let released = self.released.get(&node);
        let is_kept = !instance.has_lease() && world.views.of(node).quarantined;
        !is_kept
            && world.now > STABLE_PERIOD
            && released.is_none_or(|at| world.now.since(*at) >= STABLE_PERIOD)
            && world.network_healthy_for() >= STABLE_PERIOD
            && world.machines[node].was_up_since(since)
            && world.had_quorum_since(node, since)
    }
}

/// Whether the instance will stop when its lease expires. This requires that its supervisor is
/// running and its machine is not suspended.
pub(super) fn can_be_fenced(world: &World, instance: &Instance) -> bool {
    instance.has_supervisor() && !world.machines[instance.node].is_suspended()
}

/// Maximum time from an instance's exit until its replacement is ready.
const REPLACEMENT_TIMEOUT: SimTime = secs(7);
/// Maximum time until a lost node is unreachable.
const DETECTION_TIMEOUT: SimTime = secs(3);
/// How long nodes then stay unreachable if at least three, and a quarter of the cluster, are lost.
const MASS_FAILURE_TIMEOUT: SimTime = secs(20);
const LEASE_TTL: SimTime = secs(16);
/// Maximum restart backoff for an instance that was killed externally.
pub(super) const BACKOFF_MAX: SimTime = secs(72);
/// How long the cluster may take to replace the instances of a machine that has lost power.
const DEAD_NODE_TIMEOUT: SimTime = secs(8);
/// How long the cluster waits for a daemon to restart while its machine still responds.
const RESTART_TIMEOUT: SimTime = secs(15 + 4);
/// How long the cluster waits for a daemon to restart, plus the time for its leases to expire.
const LEASE_TIMEOUT: SimTime = secs(15 + 16 + 4);

/// Checks that every spec runs its desired number of instances, as far as the cluster's capacity
/// allows.
///
/// Skips specs that start unreliably or failed recently. Instances start one at a time, so it also
/// skips specs that may be waiting behind those. Specs with volumes have a separate check.
fn check_scale(world: &World, recovery: &Recovery) -> Option<String> {
    let healed = &recovery.healed;
    let connected = world.network.sides.current().peers(*healed.first()?);
    let others = connected.filter(|node| !healed.contains(node)).count() as u32;
    let is_schedulable =
        |node: &&usize| !world.history.may_be_drained(**node, world.now, SimTime::ZERO);
    let schedulable = healed.iter().filter(is_schedulable).count() as u32;

    world.history.manually_scaled().find_map(|(id, spec)| {
        if !spec.descriptor.volumes.local.is_empty() || may_be_delayed(world, *id, spec) {
            return None;
        }

        let instances = world.running_of(*id).filter(|(_, instance)| instance.is_ready());
        let instances: Vec<_> =
            instances.filter(|(_, instance)| healed.contains(&instance.node)).collect();
        let running = instances.len() as u32;
        let staying = running
            - u32::from(instances.iter().any(|&(id, instance)| is_moving(world, id, instance)));

        // Instances may also run on unhealed machines that the healed ones can reach.
        let per_node = spec.descriptor.max_per_node;
        let capacity = (schedulable + others) * per_node;
        let elsewhere = others * per_node;
        let is_scaling = was_just_scaled(world, *id, REPLACEMENT_TIMEOUT);
        let grace = if is_scaling { REPLACEMENT_TIMEOUT } else { SimTime::ZERO };
        let scales = world.target_scales(*id, grace);

        // While scaling, any count between the old and the new scale is valid.
        let is_allowed = |scale: &u32| {
            scales.contains(*scale) || is_scaling && (0..*scale).any(|lower| scales.contains(lower))
        };
        let mut allowed = (staying..=scales.highest()).filter(is_allowed);
        let restarting = u32::from(is_restarting_for_secret(world, *id));
        let is_met = allowed.any(|scale| running + restarting + elsewhere >= scale.min(capacity));
        let name = &spec.descriptor.name;
        world.counted(!is_met).then(|| {
            format!("{running} instances of {name} run on the healed nodes, expected {scales}")
        })
    })
}

/// Whether a client tried to scale `spec` less than `within` ago, in which case new instances may
/// still be starting. This can happen long after fault injection ends, because a paused node can
/// delay the request.
fn was_just_scaled(world: &World, spec: SpecId, within: SimTime) -> bool {
    world.history.for_spec(spec).any(|operation| {
        let tried = operation.attempts.last().map_or(SimTime::ZERO, |(_, at)| *at);
        matches!(operation.request, Request::Scale(_) | Request::Offset(_))
            && operation.may_have_effect()
            && world.now.since(tried) < within
    })
}

/// Returns whether an instance is restarting to pick up a changed secret. Instances restart one at
/// a time, so the restarts can outlast fault injection, but can explain only one missing instance.
fn is_restarting_for_secret(world: &World, spec: SpecId) -> bool {
    let instances = world.machines.iter().flat_map(|machine| machine.instances.values());
    let mut stopped = instances.filter(|instance| {
        instance.spec == spec && instance.is_outdated && instance.stopping_since.is_some()
    });
    stopped.any(|instance| {
        instance.exited_at.is_none_or(|at| world.now.since(at) < REPLACEMENT_TIMEOUT)
    })
}

/// Whether the scheduler has a valid reason not to start the spec's instances yet, such as waiting
/// for a backoff or a lease to expire.
pub(super) fn may_be_delayed(world: &World, id: SpecId, spec: &SimulatedSpec) -> bool {
    let restart = if spec.descriptor.is_exclusive() { LEASE_TIMEOUT } else { RESTART_TIMEOUT };
    let is_awaited = |node: usize| {
        let machine = &world.machines[node];
        let since = world.now.since(machine.disrupted_at);
        // A node that lost its records cannot confirm that an instance has exited, so the lease has
        // to expire first.
        let is_unsure = machine.lost_records.is_some() && spec.descriptor.is_exclusive();
        // Only a machine that still responds gets time to restart its daemon.
        let is_dead = !machine.is_powered && !spec.descriptor.is_exclusive();
        !machine.is_up()
            && since < if is_dead { DEAD_NODE_TIMEOUT } else { restart } + world.profile_delay()
            || is_unsure && since < LEASE_TIMEOUT.since(secs(15))
    };

    let failed = world.failed_at(id);
    !spec.behavior.is_reliable()
        || was_gate_blocked(world, spec)
        || awaits_mass_failure(world, spec)
        || world.is_poison(id)
        || failed.is_some_and(|at| world.now.since(at) < BACKOFF_MAX)
        || world.is_lost(id)
        || world.all_nodes().into_iter().any(is_awaited)
}

/// Whether an instance that does not become ready has recently held the spec's start gate.
fn was_gate_blocked(world: &World, spec: &SimulatedSpec) -> bool {
    let mut instances = world.machines.iter().flat_map(|machine| machine.instances.values());
    instances.any(|instance| {
        let has_just_failed =
            |at| instance.ready_at.is_none() && world.now.since(at) < REPLACEMENT_TIMEOUT;
        instance.descriptor.project == spec.descriptor.project
            && (instance.is_starting() || instance.exited_at.is_some_and(has_just_failed))
            && !world.history.specs[&instance.spec].behavior.is_reliable()
    })
}

/// Whether so many nodes were lost at once that the cluster may still be waiting for them, and the
/// spec's project has placed an instance on one of them.
fn awaits_mass_failure(world: &World, spec: &SimulatedSpec) -> bool {
    let Some(recovery) = &world.recovery else { return false };
    let nodes = world.remaining_nodes();
    let sides = world.network.sides.current();
    let is_lost = |node: &&usize| !sides.are_connected(recovery.healed[0], **node);
    let lost = nodes.iter().filter(is_lost).count();
    let is_affected = || {
        let mut placements = world.placements.iter().filter(|(_, node)| is_lost(&node));
        placements.any(|(placed, _)| specs_in_project(world, spec).any(|(id, _)| id == placed))
    };
    let lease = if spec.descriptor.is_exclusive() { LEASE_TTL } else { SimTime::ZERO };
    let down_after =
        world.scale_timeout(DETECTION_TIMEOUT) + MASS_FAILURE_TIMEOUT + world.profile_delay();
    let deadline = down_after + lease + REPLACEMENT_TIMEOUT;
    lost >= 3
        && lost * 4 >= nodes.len()
        && world.now.since(recovery.since) < deadline
        && is_affected()
}

/// Returns the specs in the same project as `spec`. The instances of all these specs start one at a
/// time.
fn specs_in_project<'a>(
    world: &'a World,
    spec: &'a SimulatedSpec,
) -> impl Iterator<Item = (&'a SpecId, &'a SimulatedSpec)> {
    let specs = world.history.specs.iter();
    specs.filter(|(_, other)| other.descriptor.project == spec.descriptor.project)
}

/// Maximum time for surplus instances to exit.
const STOP_TIMEOUT: SimTime = secs(12);

/// Checks that all stops and unloads have completed, leaving no surplus instances.
fn check_stops_complete(world: &World, recovery: &Recovery) -> Option<String> {
    let sides = world.network.sides.current();
    // A machine that reaches the healed nodes only indirectly keeps its leases, because probes are
    // relayed. Orders and state are not, so it stays quarantined.
    let is_relayed = |node: usize| {
        !recovery.healed.contains(&node)
            && world.views.of(node).quarantined
            && recovery.healed.iter().any(|core| sides.are_connected(node, *core))
    };

    world.history.manually_scaled().find_map(|(id, spec)| {
        let running = world.running_of(*id).filter(|(id, instance)| {
            let node = instance.node;
            let can_stop = !world.machines[node].is_suspended() && !is_relayed(node);
            let must_stop = instance.has_lease() || recovery.healed.contains(&node);
            must_stop && can_stop && !is_moving(world, *id, instance)
        });
        let running = running.count();
        if running == 0 || world.is_poison(*id) {
            return None;
        }

        let scales = world.possible_scales(*id, STOP_TIMEOUT);
        let name = &spec.descriptor.name;
        let is_violation = world.counted(running > scales.highest() as usize);
        is_violation
            .then(|| format!("{running} instances of {name} are running, expected {scales}"))
    })
}

/// Returns whether an instance is still moving to another node. The move lasts until shortly after
/// the replacement becomes ready. It has no fixed duration, because the replacement may have to
/// wait for other instances to start first.
fn is_moving(world: &World, id: InstanceId, instance: &Instance) -> bool {
    let is_new = |(other, successor): (InstanceId, &Instance)| {
        other != id && successor.ready_at.is_none_or(|at| world.now.since(at) < STOP_TIMEOUT)
    };
    world.moving.contains(&id) && world.running_of(instance.spec).any(is_new)
}
