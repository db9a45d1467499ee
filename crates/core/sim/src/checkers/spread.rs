//! Replicas are on different nodes while there are enough.

use super::instances::may_wait;
use super::rules::Rules;
use crate::disk::DiskFault;
use crate::time::{Moment, secs};
use crate::world::{Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.after_faults("replicas are spread evenly over the nodes", |_| secs(75), crowded);
}

fn crowded(world: &World, recovery: &Recovery) -> Option<String> {
    let takes_instances = |node: &&usize| {
        let machine = &world.machines[**node];
        machine.config.duty.runs_instances()
            && machine.disk.fault == DiskFault::None
            && !world.history.may_be_drained(**node, world.now, secs(75))
    };
    let nodes: Vec<usize> = recovery.core.iter().filter(takes_instances).copied().collect();
    world.history.scaled().find_map(|(id, bundle)| {
        let count = |node: &usize| {
            world.running_of(*id).filter(|(_, it)| it.node == *node && it.is_ready()).count()
        };
        let counts: Vec<usize> = nodes.iter().map(count).collect();
        let is_uneven = counts.iter().max()? - counts.iter().min()? > 1;
        // An instance on a node outside of the core may not answer, and then nothing moves.
        let is_settled = || {
            let is_in_core = |node| recovery.core.contains(&node);
            world
                .running_of(*id)
                .all(|(_, it)| is_in_core(it.node) && world.now.since(it.forked) > SETTLED)
        };
        let descriptor = &bundle.descriptor;
        (is_uneven && !descriptor.is_exclusive() && !may_wait(world, *id, bundle) && is_settled())
            .then(|| format!("the nodes {nodes:?} run {counts:?} of {}", descriptor.name))
    })
}

/// From the start of one instance until the next has begun to move.
const SETTLED: Moment = secs(10);
