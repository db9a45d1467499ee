//! The desired number of instances runs, and never too many. Those of a lost node end before or
//! while their replacements run; `exclusive` ones never overlap.

use conduct_model::runtime::Descriptor;
use conduct_model::{BundleId, InstanceId, SortedMap};
use conduct_node::{Decision, EventKind};

use super::rules::{Rules, down_within};
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::history::{Bundle, Request};
use crate::instance::Instance;
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("no more instances run than were asked for", NotTooMany::default());
    rules.always("exclusive instances never exceed their scale", NeverTwice::default());
    rules.after_faults(
        "as many instances run as were asked for",
        |nodes| down_within(nodes) + REPLACED_WITHIN,
        wrong_scale,
    );
    rules.after_faults("every stop ends", |nodes| down_within(nodes) + secs(14), endless_stop);
}

/// An exclusive instance starts only if all processes of its bundle, stopping or not and on whatever
/// machine, are no more than the scale. That is the scale at the moment when its owner has placed it,
/// or has placed a later one.
#[derive(Default)]
struct NeverTwice {
    placed: SortedMap<InstanceId, (Moment, u32)>,
}

impl Checker for NeverTwice {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) => {
                let EventKind::Scheduling(Decision::Placed { .. }) = event.kind else {
                    return None;
                };
                let (bundle, _) = world.history.scaled().find(|(id, it)| {
                    Some(**id) == event.bundle && must_not_overlap(&it.descriptor)
                })?;
                // The owner may not know the latest request yet.
                let known = world.node(node)?.state().scale(*bundle).map_or(0, |it| it.desired);
                let asked = world.history.scales(*bundle, world.now, Moment::ZERO).most();
                self.placed.insert(event.instance?, (world.now, known.max(asked)));
                None
            }
            Fact::Forked(id) => {
                let (new, (placed, _)) = (world.instance(node, *id)?, self.placed.get(id)?);
                // The instances of one volume have a rule of their own, which knows of restores.
                let is_rival = |it: &Instance| it.volumes == new.volumes && can_be_ended(world, it);
                let running: Vec<_> =
                    world.running_of(new.bundle).filter(|(_, it)| is_rival(it)).collect();
                let later = running.iter().filter_map(|(id, _)| self.placed.get(id));
                let most = later.filter(|(at, _)| at >= placed).map(|(_, scale)| *scale).max()?;
                let nodes: Vec<usize> = running.iter().map(|(_, it)| it.node).collect();
                let name = world.bundle_name(new.bundle);
                (nodes.len() > most as usize)
                    .then(|| format!("{name} runs on {nodes:?}, and its scale is {most}"))
            }
            _ => None,
        }
    }
}

/// Instances that keep running and share their volumes need not have ended before others start.
fn must_not_overlap(descriptor: &Descriptor) -> bool {
    let is_shared = descriptor.volumes.iter().all(|volume| volume.access.allows_replicas());
    descriptor.is_exclusive() && !(descriptor.keeps_running() && is_shared)
}

/// Among machines that the majority could always reach, there are no more instances than desired.
#[derive(Default)]
struct NotTooMany {
    /// When each machine left quarantine. It may still run instances from the time of the cut, and
    /// voters that were added since may make a majority of the machines that were cut off.
    released: SortedMap<usize, Moment>,
}

/// Nodes may act on an earlier scale for this long: the change spreads, instances drain, SIGTERM,
/// SIGKILL.
const GRACE: Moment = secs(20);
/// A machine that was reachable for this long has stopped all instances from the time of a cut.
const STEADY: Moment = secs(30);

impl Checker for NotTooMany {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) if event.kind == EventKind::Released => {
                self.released.insert(node, world.now);
                None
            }
            Fact::Forked(id) => self.check(world, world.instance(node, *id)?.bundle),
            _ => None,
        }
    }

    /// Checks again, because a scale may have been lowered long enough ago.
    fn look(&mut self, world: &World) -> Option<String> {
        if !world.looks.is_multiple_of(10) {
            return None;
        }
        world.history.scaled().find_map(|(bundle, _)| self.check(world, *bundle))
    }
}

impl NotTooMany {
    fn check(&self, world: &World, bundle: BundleId) -> Option<String> {
        world.history.scaled().find(|(id, _)| **id == bundle)?;
        let instances = world.running_of(bundle).filter(|(id, _)| !world.moving.contains(id));
        let instances = instances.map(|(_, instance)| instance);
        let running: Vec<&Instance> = instances.filter(|i| i.stopping.is_none()).collect();
        running.first()?;
        let is_calm = world.now.since(world.disturbed) >= STEADY;
        let grace = if is_calm { GRACE } else { STEADY + GRACE };
        let most = world.possible_scales(bundle, grace).most() as usize;
        if running.len() <= most {
            return None;
        }
        let counts = |instance: &&&Instance| self.is_steady(world, instance);
        let nodes: Vec<usize> = running.iter().filter(counts).map(|i| i.node).collect();
        let name = world.bundle_name(bundle);
        (nodes.len() > most).then(|| format!("{name} runs on {nodes:?}, {most} were asked for"))
    }

    /// Whether the machine of this instance had no disturbance lately: it was awake, and reached a
    /// quorum over a good network. Instances that continue in quarantine run beside their
    /// replacements.
    fn is_steady(&self, world: &World, instance: &Instance) -> bool {
        let (node, since) = (instance.node, world.now.since(STEADY));
        let released = self.released.get(&node);
        let is_kept = !instance.has_lease() && world.views.of(node).quarantined;
        !is_kept
            && world.now > STEADY
            && released.is_none_or(|at| world.now.since(*at) >= STEADY)
            && world.good_network_for() >= STEADY
            && world.machines[node].was_awake_since(since)
            && world.reached_a_quorum(node, since)
    }
}

/// Whether a lease can end the instance. That needs its supervisor, and a machine that is not suspended.
pub(super) fn can_be_ended(world: &World, instance: &Instance) -> bool {
    instance.has_supervisor() && !world.machines[instance.node].is_suspended()
}

/// From the end of an instance until its replacement is ready.
const REPLACED_WITHIN: Moment = secs(7);
/// An instance that was killed from outside is started again after this at the latest.
pub(super) const BACK_OFF_MAX: Moment = secs(72);
/// A daemon has this long to restart while its machine answers.
const RESTART_TIMEOUT: Moment = secs(15 + 4);
/// The same, and until the leases there have expired.
const LEASE_TIMEOUT: Moment = secs(15 + 16 + 4);

/// Every bundle has the desired number of instances, or as many as the machines have room for.
/// Exempt are bundles that do not start well or failed lately, and those that share a start gate
/// with them. Bundles with volumes have a rule of their own.
fn wrong_scale(world: &World, recovery: &Recovery) -> Option<String> {
    let core = &recovery.core;
    let joined = world.network.sides.now().peers(*core.first()?);
    let others = joined.filter(|node| !core.contains(node)).count() as u32;
    let is_open = |node: &&usize| !world.history.may_be_drained(**node, world.now, Moment::ZERO);
    let open = core.iter().filter(is_open).count() as u32;
    world.history.scaled().find_map(|(id, bundle)| {
        if !bundle.descriptor.volumes.is_empty() || may_wait(world, *id, bundle) {
            return None;
        }
        let instances = world.running_of(*id).filter(|(_, i)| i.is_ready());
        let instances: Vec<_> = instances.filter(|(_, i)| core.contains(&i.node)).collect();
        let running = instances.len() as u32;
        let staying = running - u32::from(instances.iter().any(|it| is_moving(world, *it)));
        // Instances may also run on machines outside the core that the core can reach.
        let per_node = bundle.descriptor.max_per_node;
        let (capacity, elsewhere) = ((open + others) * per_node, others * per_node);
        let has_surplus = running > world.due_scales(*id, Moment::ZERO).most();
        let drain = if has_surplus { drain_time(world, recovery) } else { Moment::ZERO };
        let within = REPLACED_WITHIN + drain;
        let is_scaling = was_just_scaled(world, *id, within);
        let grace = if is_scaling { within } else { Moment::ZERO };
        let scales = world.due_scales(*id, grace);
        // On the way from one scale to the next, all numbers between them are right.
        let is_allowed = |scale: &u32| {
            scales.contains(*scale) || is_scaling && (0..*scale).any(|it| scales.contains(it))
        };
        let mut allowed = (staying..=scales.most()).filter(is_allowed);
        let restarting = u32::from(restarts_for_a_secret(world, *id));
        let is_met = allowed.any(|scale| running + restarting + elsewhere >= scale.min(capacity));
        let name = &bundle.descriptor.name;
        (!is_met).then(|| format!("{running} of {name} run in the core, {scales} were asked for"))
    })
}

/// A client that tried paused nodes first gets through long after the faults. Starts take their time then, too.
fn was_just_scaled(world: &World, bundle: BundleId, within: Moment) -> bool {
    world.history.about(bundle).any(|it| {
        let tried = it.tries.last().map_or(Moment::ZERO, |(_, at)| *at);
        matches!(it.request, Request::Scale(_) | Request::Offset(_))
            && it.may_have_effect()
            && world.now.since(tried) < within
    })
}

/// Whether an instance with an old secret is stopping or has just ended. Such restarts follow each
/// other, so they can last longer than the faults. They excuse one missing instance, never two.
fn restarts_for_a_secret(world: &World, bundle: BundleId) -> bool {
    let instances = world.machines.iter().flat_map(|machine| machine.instances.values());
    let mut stopped =
        instances.filter(|it| it.bundle == bundle && it.is_outdated && it.stopping.is_some());
    stopped.any(|it| it.ended.is_none_or(|at| world.now.since(at) < REPLACED_WITHIN))
}

pub(super) fn may_wait(world: &World, id: BundleId, bundle: &Bundle) -> bool {
    let restart = match bundle.descriptor.is_exclusive() {
        true => LEASE_TIMEOUT,
        false => RESTART_TIMEOUT,
    };
    let is_awaited = |node: usize| {
        let machine = &world.machines[node];
        let since = world.now.since(machine.disturbed);
        // A node without its records cannot say that an instance has ended, so its lease must run out.
        let is_unsure = machine.lost_records.is_some() && bundle.descriptor.is_exclusive();
        !machine.is_awake() && since < restart + world.profile_delay()
            || is_unsure && since < LEASE_TIMEOUT.since(secs(15))
    };
    let failed = world.failed_at(id);
    gate_of(world, bundle).any(|(_, other)| !other.program.is_sound())
        || shares_gate_with_poison(world, bundle)
        || failed.is_some_and(|at| world.now.since(at) < BACK_OFF_MAX)
        || world.is_lost(id)
        || world.everyone().into_iter().any(is_awaited)
}

/// All bundles of the same system.
fn gate_of<'a>(
    world: &'a World,
    bundle: &'a Bundle,
) -> impl Iterator<Item = (&'a BundleId, &'a Bundle)> {
    let bundles = world.history.bundles.iter();
    bundles.filter(|(_, other)| other.descriptor.system == bundle.descriptor.system)
}

/// A node that skips the record of a bundle does not own the system of that bundle. So perhaps no
/// node decides for the system.
fn shares_gate_with_poison(world: &World, bundle: &Bundle) -> bool {
    gate_of(world, bundle).any(|(other, _)| world.is_poison(*other))
}

/// Surplus instances have ended after this.
const STOP_TIMEOUT: Moment = secs(12);
/// A stop waits so long for a node that cannot write that it sends no more requests.
const DRAIN_TIMEOUT: Moment = secs(10);

/// How much longer a stop takes, because the disk of a node fails.
fn drain_time(world: &World, recovery: &Recovery) -> Moment {
    let sides = world.network.sides.now();
    let is_mute = |node: usize| {
        world.machines[node].disk.fault != DiskFault::None
            && recovery.core.iter().any(|core| sides.are_joined(node, *core))
    };
    if world.everyone().into_iter().any(is_mute) { DRAIN_TIMEOUT } else { Moment::ZERO }
}

/// Every stop and every unload ends: there are no surplus instances.
fn endless_stop(world: &World, recovery: &Recovery) -> Option<String> {
    let sides = world.network.sides.now();
    // A machine that reaches the core only through others keeps its leases, because probes are
    // relayed. Orders and state are not relayed, so it stays in quarantine.
    let is_relayed = |node: usize| {
        !recovery.core.contains(&node)
            && world.views.of(node).quarantined
            && recovery.core.iter().any(|core| sides.are_joined(node, *core))
    };
    let drain = drain_time(world, recovery);
    world.history.scaled().find_map(|(id, bundle)| {
        let running = world.running_of(*id).filter(|(id, instance)| {
            let node = instance.node;
            let can_stop = !world.machines[node].is_suspended() && !is_relayed(node);
            let must_stop = instance.has_lease() || recovery.core.contains(&node);
            must_stop && can_stop && !is_moving(world, (*id, instance))
        });
        let running = running.count();
        if running == 0 || shares_gate_with_poison(world, bundle) {
            return None;
        }
        let scales = world.possible_scales(*id, drain + STOP_TIMEOUT);
        let name = &bundle.descriptor.name;
        let is_wrong = running > scales.most() as usize;
        is_wrong.then(|| format!("{running} of {name} run, {scales} were asked for"))
    })
}

/// Whether the instance has a successor that is starting or just became ready. That may have had to
/// wait for the start gate.
fn is_moving(world: &World, (id, instance): (InstanceId, &Instance)) -> bool {
    let is_new = |(other, it): (InstanceId, &Instance)| {
        other != id && it.ready.is_none_or(|at| world.now.since(at) < STOP_TIMEOUT)
    };
    world.moving.contains(&id) && world.running_of(instance.bundle).any(is_new)
}
