//! Nodes agree on the members, and no working node is declared down.

use conduct_model::{SortedMap, Uid};
use conduct_node::{EventKind, Node, Status};

use super::rules::{Rules, one_view_within};
use crate::fact::Fact;
use crate::machine::index_of;
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("no two generations of nodes have the same uid", OwnGeneration::default());
    rules.always("a node that works is not called down", NoFalseDown);
    rules.after_faults("all nodes see the same members", one_view_within, differing_members);
}

/// A uid belongs to one node and one of its daemons, and never returns after a later one. No node
/// reports it for another node.
#[derive(Default)]
struct OwnGeneration {
    /// The node and the generation that had a uid while the node accepted changes.
    shown: SortedMap<Uid, (usize, u32)>,
    latest: SortedMap<usize, Uid>,
}

impl Checker for OwnGeneration {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };
        match event.kind {
            EventKind::Released | EventKind::GenerationBegan { .. } => {
                let uid = world.node(node).map(Node::uid)?;
                if self.latest.insert(node, uid) == Some(uid) {
                    return None;
                }
                let generation = world.machines[node].generation;
                match self.shown.insert(uid, (node, generation))? {
                    (other, _) if other != node => Some(format!("n{node} and n{other} are {uid}")),
                    (_, earlier) => Some(format!(
                        "n{node} is {uid} in generation {generation}, as it was in {earlier}"
                    )),
                }
            }
            EventKind::MemberJoined { member, uid } => {
                let (owner, member) = (self.shown.get(&uid)?.0, index_of(member));
                let is_wrong = owner != member;
                is_wrong.then(|| format!("n{node} says that n{member} is {uid}, which is n{owner}"))
            }
            _ => None,
        }
    }
}

/// A running and reachable node is not declared down. On a network that loses packets that happens;
/// `--table false-downs` counts it.
struct NoFalseDown;

/// A node that was awake and reached a quorum for this long must not be declared down.
const WELL_FOR: Moment = secs(30);

impl Checker for NoFalseDown {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };
        let EventKind::MemberDown { member } = event.kind else {
            return None;
        };
        let victim = index_of(member);
        let since = world.now.since(WELL_FOR);
        let was_well = |node: usize| {
            world.machines[node].was_awake_since(since) && world.reached_a_quorum(node, since)
        };
        // The node learns only now of an earlier verdict, because it was away itself.
        let is_old = world.views.iter().any(|(other, view)| {
            other != node && other != victim && view.verdict(victim) == Some(Status::Down)
        });
        let is_false = was_well(node) && was_well(victim) && !is_old;
        let is_good = world.good_network_for() >= WELL_FOR;
        (is_false && is_good)
            .then(|| format!("n{node} says that n{victim} is down, and it is well"))
    }
}

/// This many returns within this time are flapping. A flapping member is alive again only after ten
/// seconds without a failed probe, so that instances do not move each time.
const FLAPS: usize = 3;
const FLAP_WINDOW: Moment = secs(40);
const FLAP_QUIET: Moment = secs(15);

/// Every core node has the same members: the core, and the other machines that it can reach.
fn differing_members(world: &World, recovery: &Recovery) -> Option<String> {
    let core = &recovery.core;
    for &node in core {
        if !world.machines[node].is_awake() {
            return Some(format!("n{node} is not running"));
        }
        let view = world.views.of(node);
        for &other in core {
            match view.verdict(other) {
                Some(Status::Alive) => {}
                Some(Status::Unreachable) if flaps(world, recovery, node, other) => {}
                verdict => return Some(format!("n{node} says that n{other} is {verdict:?}")),
            }
        }
        let sides = world.network.sides.now();
        let mut reachable = view.members.keys().filter(|other| view.is_reachable(**other));
        if let Some(other) = reachable.find(|other| !sides.are_joined(node, **other)) {
            return Some(format!("n{node} says that n{other} is reachable, which it is not"));
        }
    }
    for &about in core {
        let own = world.node(about)?.uid();
        for &node in core.iter().filter(|node| **node != about) {
            let uid = world.views.of(node).members.get(&about).map(|(uid, _)| *uid);
            if uid != Some(own) {
                return Some(format!("n{about} is {own}, and n{node} says {uid:?}"));
            }
        }
    }
    None
}

fn flaps(world: &World, recovery: &Recovery, node: usize, other: usize) -> bool {
    // The other may have been away ever since, over a network too bad for ten seconds without a
    // failed probe.
    let lost = world.views.lost_at(node, other).unwrap_or(recovery.since);
    let window = lost.min(recovery.since).since(FLAP_WINDOW);
    // A node whose packets are delayed for seconds also returns when they arrive.
    let returns = world.network.flows.reunions(node, other, window);
    // Its messages may also have come through other nodes, which is one more return.
    let reported = world.views.returns(node, other, window) + 1;
    returns.max(reported) >= FLAPS && world.now.since(recovery.since) < FLAP_QUIET
}
