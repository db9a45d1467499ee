//! Checks that requests are routed only to ready instances, and that routes to exited or
//! unreachable instances are withdrawn promptly.
//!
//! There are two exceptions. If a daemon exits but its machine still responds, peers assume a
//! restart and may keep routing to it for 15 s, even if the machine then loses power. A quarantined
//! node may miss events from other nodes, so only its routes to local instances are checked.

use std::collections::VecDeque;

use conduct_model::{InstanceId, SortedSet};
use conduct_node::{EventKind, Status};

use super::rules::Rules;
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::machine::index_of;
use crate::time::{SimTime, millis, secs};
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("requests go only to instances that are ready", RoutesOnlyToReady::default());
}

#[derive(Default)]
struct RoutesOnlyToReady {
    /// Node and ID of every instance that has ever been ready. The simulated machines cannot
    /// provide this: a restart under the same ID overwrites their record of the instance, so after
    /// a failed restart it would seem never to have been ready.
    were_ready: SortedSet<(usize, InstanceId)>,
    /// Exit time, node and ID of the exited instances whose routes have yet to be checked.
    exited: VecDeque<(SimTime, usize, InstanceId)>,
    last_checked_at: SimTime,
}

/// Maximum time for all nodes to stop routing to an instance after it exits.
const WITHDRAWAL_TIMEOUT: SimTime = secs(2);
/// Additional time to detect several unreachable nodes, which are probed in turn.
const SEVERAL_FAILURES_DELAY: SimTime = secs(1);
/// Maximum time to detect a node that can send but not receive packets.
const ONE_WAY_TIMEOUT: SimTime = secs(8);
/// How long two nodes must have been connected before the checker expects them to have correct
/// routes to each other's instances.
const CONNECTED_PERIOD: SimTime = secs(5);
const HEALTHY_NETWORK_PERIOD: SimTime = secs(10);

impl Checker for RoutesOnlyToReady {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::Published(event) => {
                let EventKind::InstanceChanged { on, active: true } = event.kind else {
                    return None;
                };
                let id = event.instance?;
                let on = index_of(on);
                let is_ready = self.were_ready.contains(&(on, id));
                let id = id.short();
                (!is_ready)
                    .then(|| format!("n{node} routes to {id} on n{on}, which was never ready"))
            }
            Fact::Ready(id) => {
                self.were_ready.insert((node, *id));
                None
            }
            Fact::Exited(id, _) => {
                if world.views.iter().any(|(_, view)| view.routes_to(*id)) {
                    self.exited.push_back((world.now, node, *id));
                }
                None
            }
            _ => None,
        }
    }

    fn on_tick(&mut self, world: &World) -> Option<String> {
        let is_due =
            |(at, ..): &mut (SimTime, usize, InstanceId)| *at + WITHDRAWAL_TIMEOUT <= world.now;
        while let Some((at, on, id)) = self.exited.pop_front_if(is_due) {
            if let Some(node) = find_stale_route(world, at, on, id) {
                let id = id.short();
                return Some(format!("n{node} routes to {id} on n{on}, which exited at {at}"));
            }
        }

        // Check once each time a failure detection deadline passes.
        let last_checked_at = std::mem::replace(&mut self.last_checked_at, world.now);
        let bridged = world.network.attacker.bridged.values().copied();
        let mut silences = bridged.chain([world.network.sides.unchanged_since()]);
        let is_new = |due: SimTime| (last_checked_at..world.now).contains(&due);
        silences
            .any(|since| {
                [false, true]
                    .into_iter()
                    .any(|is_one_way| is_new(since + detection_deadline(world, is_one_way)))
            })
            .then(|| check_unreachable_routes(world))?
    }
}

/// Returns how long a node may keep routing requests to an unreachable machine.
fn detection_deadline(world: &World, is_one_way: bool) -> SimTime {
    let unreachable_after = match world.machines.len() {
        _ if is_one_way => ONE_WAY_TIMEOUT,
        0..=10 => secs(3),
        11..=100 => millis(4_500),
        _ => secs(6),
    };
    let nodes = world.remaining_nodes();
    let reaches_all_but_one =
        |node: &usize| world.network.sides.current().peers(*node).count() + 1 >= nodes.len();
    let is_single = !is_one_way && nodes.iter().any(reaches_all_but_one);
    world.scale_timeout(if is_single {
        unreachable_after
    } else {
        unreachable_after + SEVERAL_FAILURES_DELAY
    })
}

/// Finds a node that still routes to an exited instance, even though the node has had enough time
/// to learn of the exit.
fn find_stale_route(world: &World, exited_at: SimTime, on: usize, id: InstanceId) -> Option<usize> {
    let machine = &world.machines[on];
    let since = exited_at.since(CONNECTED_PERIOD);
    // A node needs seconds to notice that its disk hangs.
    let is_exempt = world.network_healthy_for() < HEALTHY_NETWORK_PERIOD
        || matches!(machine.disk.fault, DiskFault::Stalled(_))
        // A node that lost its state replicates nothing until it has resynced.
        || machine.has_lost_state
        || world.now.since(machine.disrupted_at) < CONNECTED_PERIOD
        || !machine.was_up_since(since)
        // The node has restarted the instance under the same ID.
        || machine.instance(id).is_some_and(|instance| instance.ready_at.is_some_and(|at| at > exited_at));

    if is_exempt {
        return None;
    }

    let node = world.views.iter().find(|(node, view)| {
        // An agent receives changes from a single voter, and needs time to detect that voter's
        // failure.
        let is_unaware =
            world.is_agent(*node) && world.now.since(world.disrupted_at) < CONNECTED_PERIOD;
        // The reports of an agent, or of a node that cannot write, go through a single voter, which
        // may be partitioned from this node.
        let is_relayed =
            *node != on && (world.is_agent(on) || machine.disk.fault != DiskFault::None);
        let mut voters = view.voters.keys.iter().map(|key| index_of(*key));
        let is_partitioned = |voter: usize| {
            world.machines[voter].is_up()
                && !world.views.of(voter).routes_to(id)
                && !world.were_connected(*node, voter, since)
        };
        // A voter with a failing disk announces the exits of agents, once it has noticed the failure.
        let can_publish = |voter: usize| match world.machines[voter].disk.fault {
            _ if !world.machines[voter].is_up() => false,
            DiskFault::None => true,
            DiskFault::Stalled(_) => false,
            _ => world.is_agent(on),
        };

        (!is_relayed || voters.clone().any(can_publish) && !voters.any(is_partitioned))
            && !is_unaware
            && (!view.quarantined || *node == on)
            && world.machines[*node].was_up_since(since)
            && world.were_connected(*node, on, since)
            && world.counted(view.routes_to(id))
    });
    node.map(|(node, _)| node)
}

/// Returns whether `node` has a link that works in only one direction or only through a third node.
/// Such a link slows failure detection. Either peers still hear from the node indirectly, or the
/// node misses acknowledgments and reacts by extending its probe timeout.
fn has_broken_link(world: &World, node: usize) -> bool {
    let network = &world.network;
    let mut up = world.all_nodes();
    up.retain(|other| world.machines[*other].is_up());
    let is_broken = |other: &usize| {
        let links =
            |third: &usize| network.are_linked(node, *third) && network.are_linked(*third, *other);
        network.blocked.contains(node, *other) != network.blocked.contains(*other, node)
            || !network.are_linked(node, *other) && up.iter().any(links)
    };
    up.contains(&node) && up.iter().any(is_broken)
}

/// Checks that all nodes stop routing requests to a paused or partitioned machine within the time
/// allowed for failure detection.
fn check_unreachable_routes(world: &World) -> Option<String> {
    let sides = &world.network.sides;
    let since = sides.unchanged_since();
    if world.network_healthy_for() < HEALTHY_NETWORK_PERIOD {
        return None;
    }

    world.views.iter().find_map(|(node, view)| {
        let machine = &world.machines[node];
        // A quarantined node is exempt because it reports the quarantine to its clients.
        if !machine.is_up() || !machine.was_up_since(since) || view.quarantined {
            return None;
        }

        let (id, seen) = view.instances.iter().find(|(_, seen)| {
            let remote = &world.machines[seen.node];
            let may_be_gone = remote.daemon.is_some() || !remote.is_powered;
            let is_awaited = view.member_status(seen.node) == Some(Status::Restarting);
            // A packet that crosses the partition makes its sender look alive, even if an attacker
            // replayed it.
            let bridged = world.network.attacker.bridged.get(&seen.node);
            let silent = world.now.since(bridged.map_or(since, |at| since.max(*at)));
            let is_one_way = remote.is_up() && !world.network.blocked.contains(seen.node, node)
                || [node, seen.node].into_iter().any(|index| has_broken_link(world, index));
            let is_active = silent <= detection_deadline(world, is_one_way);
            let is_gone = may_be_gone && !is_awaited && !is_active;
            let is_connected = sides.current().are_connected(node, seen.node);
            seen.is_routed && seen.node != node && is_gone && !is_connected
        })?;

        let id = id.short();
        let on = seen.node;
        Some(format!("n{node} routes to {id} on n{on}, which has been unreachable since {since}"))
    })
}
