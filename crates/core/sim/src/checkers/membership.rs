//! Checks that nodes agree on cluster membership and never declare a healthy node down.

use conduct_model::{SortedMap, Uid};
use conduct_node::{EventKind, Node, QuarantineReason, Status};

use super::rules::{Rules, convergence_deadline};
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::machine::index_of;
use crate::time::{SimTime, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("no two generations of nodes have the same uid", UniqueUids::default());
    rules.always("a healthy node is not marked down", NoFalseDown);
    rules.after_faults("all nodes see the same members", convergence_deadline, check_members_agree);
}

/// Checks that each member UID belongs to exactly one generation of one node's daemon. A UID must
/// never be reused or attributed to another node.
#[derive(Default)]
struct UniqueUids {
    /// Maps each member UID to the node and daemon generation that used it. A UID is only recorded
    /// once its node accepts changes.
    owners: SortedMap<Uid, (usize, u32)>,
    latest: SortedMap<usize, Uid>,
}

impl Checker for UniqueUids {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };

        match event.kind {
            EventKind::QuarantineLifted | EventKind::GenerationStarted { .. } => {
                let uid = world.node(node).map(Node::uid)?;
                if self.latest.insert(node, uid) == Some(uid) {
                    return None;
                }
                let generation = world.machines[node].generation;
                world.count_check();
                match self.owners.insert(uid, (node, generation))? {
                    (other, _) if other != node => {
                        Some(format!("n{node} and n{other} share the UID {uid}"))
                    }
                    (_, earlier) => Some(format!(
                        "n{node} reuses the UID {uid} of generation {earlier} in generation \
                         {generation}"
                    )),
                }
            }
            EventKind::MemberJoined { member, uid } => {
                let owner = self.owners.get(&uid)?.0;
                let member = index_of(member);
                let is_violation = owner != member;
                is_violation.then(|| {
                    format!(
                        "n{node} reports the UID {uid} for n{member}, but it belongs to n{owner}"
                    )
                })
            }
            _ => None,
        }
    }
}

/// Checks that a running, reachable node is never declared down. Lossy networks are exempt;
/// `--table false-downs` measures their false positive rate.
struct NoFalseDown;

/// How long a node must have been up and connected to a quorum to count as healthy. Declaring a
/// healthy node down is a false positive.
const HEALTHY_PERIOD: SimTime = secs(30);

impl Checker for NoFalseDown {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };
        let EventKind::MemberDown { member } = event.kind else {
            return None;
        };

        let victim = index_of(member);
        let since = world.now.since(HEALTHY_PERIOD);
        let was_healthy = |node: usize| {
            world.machines[node].was_up_since(since) && world.had_quorum_since(node, since)
        };
        // A node that was absent itself may only now learn of an earlier down declaration.
        let is_old = world.views.iter().any(|(other, view)| {
            other != node && other != victim && view.member_status(victim) == Some(Status::Down)
        });
        let is_good = world.network_healthy_for() >= HEALTHY_PERIOD;
        // A restarted daemon cannot rejoin without writing its generation to disk.
        let cannot_rejoin = world.machines[victim].disk.fault != DiskFault::None
            && world.view(victim).is_some_and(|view| {
                view.quarantine.is_some_and(|own| own.reason == QuarantineReason::Starting)
            });
        (is_good
            && !is_old
            && !cannot_rejoin
            && was_healthy(node)
            && world.counted(was_healthy(victim)))
        .then(|| format!("n{node} declared the healthy node n{victim} down"))
    }
}

/// Number of reconnections within `FLAP_WINDOW` that count as flapping. A flapping member is marked
/// alive only after 10 s without a failed probe, so that instances do not move on every flap.
const FLAP_THRESHOLD: usize = 3;
const FLAP_WINDOW: SimTime = secs(40);
const FLAP_QUIET: SimTime = secs(15);

/// Checks that membership converges after the faults end. The repaired nodes must see each other as
/// alive, with the correct UIDs, and must not see any unreachable machine as alive.
fn check_members_agree(world: &World, recovery: &Recovery) -> Option<String> {
    world.count_check();
    let healed = &recovery.healed;
    for &node in healed {
        if !world.machines[node].is_up() {
            return Some(format!("n{node} is not running"));
        }

        let view = world.views.of(node);
        for &other in healed {
            match view.member_status(other) {
                Some(Status::Alive) => {}
                Some(Status::Unreachable) if is_flapping(world, recovery, node, other) => {}
                status => return Some(format!("n{node} reports n{other} as {status:?}")),
            }
        }

        let sides = world.network.sides.current();
        let mut reachable = view.members.keys().filter(|other| view.is_reachable(**other));
        if let Some(other) = reachable.find(|other| !sides.are_connected(node, **other)) {
            return Some(format!("n{node} wrongly reports n{other} as reachable"));
        }
    }

    for &member in healed {
        let own = world.node(member)?.uid();
        for &node in healed.iter().filter(|node| **node != member) {
            let uid = world.views.of(node).members.get(&member).map(|(uid, _)| *uid);
            if uid != Some(own) {
                return Some(format!("n{member} has the UID {own}, but n{node} reports {uid:?}"));
            }
        }
    }
    None
}

fn is_flapping(world: &World, recovery: &Recovery, node: usize, other: usize) -> bool {
    // The peer may have stayed unreachable since then, if the network never allowed 10 s without a
    // failed probe.
    let lost = world.views.lost_at(node, other).unwrap_or(recovery.since);
    let window = lost.min(recovery.since).since(FLAP_WINDOW);
    // The arrival of packets that were delayed for seconds also counts as a reconnection.
    let reconnections = world.network.flows.reconnections(node, other, window);
    // Messages relayed by other nodes can account for one more reconnection.
    let reported = world.views.reconnections(node, other, window) + 1;
    reconnections.max(reported) >= FLAP_THRESHOLD && world.now.since(recovery.since) < FLAP_QUIET
}
