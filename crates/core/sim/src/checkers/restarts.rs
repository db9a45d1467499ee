//! A crash, restart or upgrade of a daemon stops no instance, and loses none.

use conduct_model::{SortedMap, Wall};

use super::rules::Rules;
use crate::fact::Fact;
use crate::time::{Moment, secs};
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("every instance runs once and is known to its daemon", OneSupervisor);
    rules.always("no node crashes again and again for one cause", NoCrashLoop);
}

/// Every instance runs once and is known to its node.
struct OneSupervisor;

/// A daemon that runs for this long has found all its supervisors.
const ADOPTED_AFTER: Moment = secs(10);

impl Checker for OneSupervisor {
    fn fact(&mut self, world: &World, _: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Forked(id) = fact else {
            return None;
        };
        let count = world.running().filter(|(other, _)| other == id).count();
        (count > 1).then(|| format!("{} runs {count} times", id.short()))
    }

    fn look(&mut self, world: &World) -> Option<String> {
        if !world.looks.is_multiple_of(10) {
            return None;
        }
        let since = world.now.since(ADOPTED_AFTER);
        let (id, instance) = world.running().find(|(id, instance)| {
            let view = world.views.of(instance.node);
            let seen = view.instances.get(id);
            // The instances of a bundle that was unloaded meanwhile are not in the view, and are
            // stopped.
            let is_known = seen.is_some_and(|seen| seen.node == instance.node)
                || !view.bundles.contains(&instance.bundle);
            let awake = world.machines[instance.node].awake_since;
            let is_settled = awake.is_some_and(|at| at < since) && instance.forked < since;
            is_settled && !is_known && instance.stopping.is_none()
        })?;
        Some(format!("{} runs on n{}, and its daemon does not know it", id.short(), instance.node))
    }
}

/// No input crashes a node more than three times within a minute by the node's own clock.
struct NoCrashLoop;

const CRASHES_MAX: usize = 3;
const MINUTE_MILLIS: u64 = 60_000;

impl Checker for NoCrashLoop {
    fn finish(&mut self, world: &World) -> Option<String> {
        world.machines.iter().enumerate().find_map(|(node, machine)| {
            let mut causes: SortedMap<_, Vec<Wall>> = SortedMap::new();
            for crash in &machine.crashes {
                causes.entry(crash.handling).or_default().push(crash.at);
            }
            let is_loop = |times: &[Wall]| {
                let (first, last) = (times[0].as_millis(), times[CRASHES_MAX].as_millis());
                last.saturating_sub(first) <= MINUTE_MILLIS
            };
            let mut loops = causes.values().filter(|at| at.windows(CRASHES_MAX + 1).any(is_loop));
            let times = loops.next()?.len();
            Some(format!("n{node} crashed {times} times of one cause"))
        })
    }
}
