//! Requests go only to ready instances, and soon no longer to instances that ended or cannot be
//! reached.
//!
//! Two cases are exempt. If a machine answered after its daemon had gone, requests may go there
//! until the daemon had its 15 s to restart, even if the machine loses power meanwhile. A node in
//! quarantine may lack events of other nodes, so only its own instances are checked.

use std::collections::VecDeque;

use conduct_model::{InstanceId, SortedSet};
use conduct_node::{EventKind, Status};

use super::rules::Rules;
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::machine::index_of;
use crate::time::{Moment, millis, secs};
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("requests go only to instances that are ready", ReadyMeansReady::default());
}

#[derive(Default)]
struct ReadyMeansReady {
    /// With their nodes. A machine forgets that when a restart under the same name fails.
    were_ready: SortedSet<(usize, InstanceId)>,
    /// Instances that ended, with their nodes.
    ended: VecDeque<(Moment, usize, InstanceId)>,
    looked: Moment,
}

/// All nodes know the end of an instance after this.
const WITHDRAWN_AFTER: Moment = secs(2);
/// The check of unreachable nodes allows this much more time.
const UNREACHABLE_SLACK: Moment = secs(1);
/// A node that sends messages but receives none is unreachable after this.
const ONE_WAY_AFTER: Moment = secs(8);
/// A node counts only if it could talk to the other one for this long.
const COULD_TALK_FOR: Moment = secs(5);
const GOOD_NETWORK_FOR: Moment = secs(10);

impl Checker for ReadyMeansReady {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) => {
                let EventKind::InstanceChanged { on, active: true } = event.kind else {
                    return None;
                };
                let (id, on) = (event.instance?, index_of(on));
                let is_ready = self.were_ready.contains(&(on, id));
                let id = id.short();
                (!is_ready).then(|| format!("n{node} sends requests to {id} on n{on}, never ready"))
            }
            Fact::Ready(id) => {
                self.were_ready.insert((node, *id));
                None
            }
            Fact::Ended(id, _) => {
                if world.views.iter().any(|(_, view)| view.serves(*id)) {
                    self.ended.push_back((world.now, node, *id));
                }
                None
            }
            _ => None,
        }
    }

    fn look(&mut self, world: &World) -> Option<String> {
        let is_due =
            |(at, ..): &mut (Moment, usize, InstanceId)| *at + WITHDRAWN_AFTER <= world.now;
        while let Some((at, on, id)) = self.ended.pop_front_if(is_due) {
            if let Some(node) = still_sends(world, at, on, id) {
                let id = id.short();
                return Some(format!(
                    "n{node} sends requests to {id} on n{on}, which ended at {at}"
                ));
            }
        }
        // Looks once at each moment from which a machine must be known as unreachable.
        let looked = std::mem::replace(&mut self.looked, world.now);
        let bridged = world.network.attacker.bridged.values().copied();
        let mut silences = bridged.chain([world.network.sides.unchanged_since()]);
        let is_new = |due: Moment| (looked..world.now).contains(&due);
        silences
            .any(|since| [false, true].into_iter().any(|it| is_new(since + limit(world, it))))
            .then(|| sends_to_unreachable(world))?
    }
}

/// How long a node may send requests to a machine that it cannot reach.
fn limit(world: &World, is_one_way: bool) -> Moment {
    let unreachable_after = match world.machines.len() {
        _ if is_one_way => ONE_WAY_AFTER,
        0..=10 => secs(3),
        11..=100 => millis(4_500),
        _ => secs(6),
    };
    world.noticed_within(unreachable_after) + world.noticed_within(UNREACHABLE_SLACK)
}

/// Finds a node that still sends requests to an instance that ended a while ago.
fn still_sends(world: &World, ended: Moment, on: usize, id: InstanceId) -> Option<usize> {
    let (machine, since) = (&world.machines[on], ended.since(COULD_TALK_FOR));
    // A node that cannot write an event to its disk does not send it.
    let is_excused = world.good_network_for() < GOOD_NETWORK_FOR
        || machine.disk.fault != DiskFault::None
        // Nor does one that has forgotten, until it has synced.
        || machine.has_forgotten
        || world.now.since(machine.disturbed) < COULD_TALK_FOR
        || !machine.was_awake_since(since)
        // Its node has restarted it under the same name.
        || machine.instance(id).is_some_and(|it| it.ready.is_some_and(|at| at > ended));
    let mut nodes = world.views.iter().filter(|_| !is_excused);
    let node = nodes.find(|(node, view)| {
        // An agent hears of changes from one voter, and first has to notice that that one is gone.
        let is_unaware = world.is_agent(*node) && world.now.since(world.disturbed) < COULD_TALK_FOR;
        // Its own reports go through one voter, too, which may keep the news behind a cut.
        let mut voters = view.voters.keys.iter().map(|key| index_of(*key));
        let is_cut_off = |voter: usize| {
            world.machines[voter].is_awake()
                && !world.views.of(voter).serves(id)
                && !world.were_joined(*node, voter, since)
        };
        // And that voter needs its disk to publish them.
        let can_write = |voter: usize| {
            world.machines[voter].is_awake() && world.machines[voter].disk.fault == DiskFault::None
        };
        view.serves(id)
            && (!world.is_agent(on) || voters.clone().any(can_write) && !voters.any(is_cut_off))
            && !is_unaware
            && (!view.quarantined || *node == on)
            && world.machines[*node].was_awake_since(since)
            && world.were_joined(*node, on, since)
    });
    node.map(|(node, _)| node)
}

/// Whether a link of the node works in one direction only, or only by way of a third node. Such a node
/// is heard of through others, or lacks confirmations and waits longer for its own probes.
fn has_broken_link(world: &World, node: usize) -> bool {
    let (network, mut awake) = (&world.network, world.everyone());
    awake.retain(|it| world.machines[*it].is_awake());
    let is_broken = |other: &usize| {
        let links =
            |third: &usize| network.are_linked(node, *third) && network.are_linked(*third, *other);
        network.cut.contains(node, *other) != network.cut.contains(*other, node)
            || !network.are_linked(node, *other) && awake.iter().any(links)
    };
    awake.contains(&node) && awake.iter().any(is_broken)
}

/// Finds a node that sends requests to a machine that is paused or cut off.
fn sends_to_unreachable(world: &World) -> Option<String> {
    let sides = &world.network.sides;
    let since = sides.unchanged_since();
    if world.good_network_for() < GOOD_NETWORK_FOR {
        return None;
    }
    world.views.iter().find_map(|(node, view)| {
        let machine = &world.machines[node];
        // A node in quarantine reports that to its clients.
        if !machine.is_awake() || !machine.was_awake_since(since) || view.quarantined {
            return None;
        }
        let (id, seen) = view.instances.iter().find(|(_, seen)| {
            let there = &world.machines[seen.node];
            let may_be_gone = there.daemon.is_some() || !there.is_powered;
            let is_awaited = view.verdict(seen.node) == Some(Status::Restarting);
            // A node whose packet has just crossed the cut is alive, whoever has carried that.
            let bridged = world.network.attacker.bridged.get(&seen.node);
            let silent = world.now.since(bridged.map_or(since, |at| since.max(*at)));
            let is_one_way = there.is_awake() && !world.network.cut.contains(seen.node, node)
                || [node, seen.node].into_iter().any(|it| has_broken_link(world, it));
            let is_active = silent <= limit(world, is_one_way);
            let is_gone = may_be_gone && !is_awaited && !is_active;
            let is_joined = sides.now().are_joined(node, seen.node);
            seen.serves && seen.node != node && is_gone && !is_joined
        })?;
        let (id, on) = (id.short(), seen.node);
        Some(format!("n{node} sends requests to {id} on n{on}, unreachable since {since}"))
    })
}
