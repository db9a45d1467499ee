//! Instances of a system start one at a time, each after the previous one reported ready.

use conduct_model::{InstanceId, SortedMap, SortedSet};
use conduct_node::{Decision, EventKind};

use super::rules::Rules;
use crate::fact::Fact;
use crate::instance::Instance;
use crate::time::{Moment, millis, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("instances of a system start one at a time", OneStartAtATime::default());
    rules.after_faults("every start ends in time", |_| secs(75), endless_start);
}

/// Of a system at most one instance is starting on a side of a cut, and only the first one of a
/// side gets no addresses of others.
#[derive(Default)]
struct OneStartAtATime {
    /// Instances that their owner has decided to stop: new instances must not join them.
    stopping: SortedSet<InstanceId>,
    /// When a machine last was outside of the majority. Its instances do not count for the owner,
    /// even if machines reach each other through a third one.
    outside: SortedMap<usize, Moment>,
}

/// Two machines that could talk for this long know each other's instances.
const KNOWN_AFTER: Moment = secs(20);

impl Checker for OneStartAtATime {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) => {
                match event.kind {
                    EventKind::Stopping { .. } | EventKind::Scheduling(Decision::Stopping(_)) => {
                        self.stopping.extend(event.instance);
                    }
                    EventKind::Quarantined { .. } | EventKind::Released => {
                        self.outside.insert(node, world.now);
                    }
                    _ => {}
                }
                None
            }
            Fact::Ended(id, _) => {
                self.stopping.remove(id);
                None
            }
            Fact::Forked(id) => {
                let system = &world.instance(node, *id)?.descriptor.system;
                // A node without a quorum can keep only its own restarts in turn.
                let is_restart = world.instance(node, *id)?.is_restarted;
                let (other, at) = world.running().find(|(other, instance)| {
                    (other != id || instance.node != node)
                        && instance.descriptor.system == *system
                        && instance.is_starting()
                        && (!is_restart && !instance.is_restarted
                            || is_restart && instance.is_restarted && instance.node == node)
                        && is_known(world, node, instance, world.now.since(instance.forked))
                })?;
                let (id, other, at) = (id.short(), other.short(), at.node);
                Some(format!("{id} on n{node} and {other} on n{at} of {system} are starting"))
            }
            Fact::StartOrdered(id, bundle, 0) => {
                let system = &world.history.bundles.get(bundle)?.descriptor.system;
                let (other, _) = world.running().find(|(other, instance)| {
                    other != id
                        && instance.descriptor.system == *system
                        && instance.ready.is_some_and(|at| world.now.since(at) > secs(5))
                        && self.counts(world, *other, instance)
                        && is_known(world, node, instance, KNOWN_AFTER)
                })?;
                let (id, other) = (id.short(), other.short());
                Some(format!("n{node} starts {id} as the first of {system}, beside {other}"))
            }
            _ => None,
        }
    }
}

impl OneStartAtATime {
    /// Whether new instances must get the address of this one: its machine has been in the majority
    /// for long enough, and all nodes still send requests to it.
    fn counts(&self, world: &World, id: InstanceId, instance: &Instance) -> bool {
        let outside = self.outside.get(&instance.node);
        let is_served = world.views.iter().all(|(_, view)| {
            let seen = view.instances.get(&id);
            seen.is_none_or(|seen| seen.serves)
        });
        instance.stopping.is_none()
            && !self.stopping.contains(&id)
            && !world.views.of(instance.node).quarantined
            && outside.is_none_or(|at| world.now.since(*at) > KNOWN_AFTER)
            && is_served
    }
}

/// Whether the owner that decides for `node` must know the instance: the two machines were awake
/// and could talk for that long, over a good network.
fn is_known(world: &World, node: usize, instance: &Instance, long: Moment) -> bool {
    let long = long.max(KNOWN_AFTER);
    let (since, other) = (world.now.since(long), instance.node);
    let could_talk = || world.were_joined(node, other, since);
    world.now > long
        && world.machines[node].was_awake_since(since)
        && world.machines[other].was_awake_since(since)
        && world.good_network_for() >= long
        && (node == other || could_talk())
}

/// The time for a start, unless its bundle has another one.
const START_TIMEOUT: Moment = secs(60);
const START_SLACK: Moment = secs(2);

/// No instance of the core is starting for longer than its time.
fn endless_start(world: &World, recovery: &Recovery) -> Option<String> {
    let (id, instance) = world.running().find(|(_, instance)| {
        let limit = instance.descriptor.start_timeout;
        let limit = limit.map_or(START_TIMEOUT, |limit| millis(limit.as_millis()));
        let long = world.now.since(instance.forked.max(recovery.since));
        let is_late = instance.is_starting() && long > limit + START_SLACK;
        is_late && recovery.core.contains(&instance.node)
    })?;
    let (id, node, since) = (id.short(), instance.node, instance.forked);
    Some(format!("{id} on n{node} is starting since {since}"))
}
