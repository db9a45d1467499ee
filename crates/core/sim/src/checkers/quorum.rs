//! Checks that a node without a quorum rejects changes and stops its leased instances within 15 s,
//! and that any two of three nodes form a quorum.

use conduct_model::SortedMap;
use conduct_node::{EventKind, Reply};

use super::rules::{Rules, convergence_deadline};
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::history::Request;
use crate::instance::Instance;
use crate::machine::index_of;
use crate::time::{SimTime, millis, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("one voter runs the cluster-wide tasks", OneFirstVoter);
    rules.always("only one side of a partition accepts changes", OneMajority::default());
    rules.always("failures do not shrink the voter set below three", VoterMinimum::default());
    rules.always("any two of three core nodes form a quorum", TwoOfThree::default());
    rules.always(
        "without a quorum changes are rejected and instances stop within 15 s",
        QuarantineDeadline::default(),
    );
    rules.after_faults(
        "a node that reaches a quorum leaves quarantine",
        convergence_deadline,
        check_quarantine_lifted,
    );
    rules.after_faults(
        "nothing runs on nodes without quorum",
        |_| secs(16),
        check_minority_stopped,
    );
}

/// Checks for split brain: only one side of a partition accepts changes, and each epoch has a
/// single voter set.
#[derive(Default)]
struct OneMajority {
    /// Number of network connectivity changes seen so far. Used to clear `accepted` after each
    /// change.
    changes: usize,
    accepted: Vec<usize>,
    /// Voter set that each node adopted and the time of adoption, keyed by epoch and node.
    voters: SortedMap<u64, SortedMap<usize, (Vec<usize>, SimTime)>>,
}

impl Checker for OneMajority {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let sides = &world.network.sides;
        match fact {
            Fact::Responded(id, Reply::Acknowledged { .. }) => {
                if sides.changes != self.changes {
                    self.changes = sides.changes;
                    self.accepted.clear();
                }

                let mut attempts = world.history.get(*id).attempts.iter().rev();
                let (_, sent) = attempts.find(|(target, _)| *target == node)?;
                if *sent < sides.unchanged_since() || self.accepted.contains(&node) {
                    return None;
                }

                world.count_check();
                self.accepted.push(node);
                let mut others = self.accepted.iter().filter(|other| **other != node);
                let other = others.find(|other| !sides.current().are_connected(**other, node))?;
                Some(format!(
                    "n{other} and n{node} acknowledged changes on different sides of a partition"
                ))
            }
            Fact::Published(event) => {
                let EventKind::VotersChanged { epoch, voters } = &event.kind else {
                    return None;
                };
                let mut voters: Vec<usize> = voters.iter().map(|key| index_of(*key)).collect();
                voters.sort_unstable();
                let adopted = self.voters.entry(*epoch).or_default();

                // An epoch can be decided again if a majority of voters, and every node that
                // adopted it, lost their state.
                let is_lost = |(node, (_, at)): (&usize, &(Vec<usize>, SimTime))| {
                    let lost = world.machines[*node].lost_records.as_ref();
                    world.majority_state_lost_at > Some(*at)
                        && lost.is_some_and(|(lost, _)| lost > at)
                };
                let mut conflicts = adopted.iter().filter(|(_, (known, _))| *known != voters);
                let conflict =
                    conflicts.find(|adoption| !is_lost(*adoption)).map(|(_, (known, _))| known);
                let violation = conflict.map(|other| {
                    format!("epoch {epoch} has conflicting voter sets {other:?} and {voters:?}")
                });
                adopted.insert(node, (voters, world.now));
                violation
            }
            _ => None,
        }
    }
}

/// Whether an operator has removed a node, or asked one to leave.
fn was_shrunk_by_operator(world: &World) -> bool {
    let mut views = world.all_nodes().into_iter().filter_map(|node| world.view(node));
    world.history.operations.iter().any(|operation| operation.request == Request::Leave)
        || world.machines.iter().any(|machine| machine.has_left)
        || views.any(|view| !view.removed.is_empty())
}

/// Checks that the voter set shrinks below three only at an operator's request, or so that a voter
/// can rejoin after losing its state.
#[derive(Default)]
struct VoterMinimum {
    checked_epoch: u64,
}

impl Checker for VoterMinimum {
    fn on_fact(&mut self, world: &World, _: usize, _: &Fact<'_>) -> Option<String> {
        let previous = &world.views.previous_voters;
        let current = world.views.newest_voters();
        let is_new = std::mem::replace(&mut self.checked_epoch, current.epoch) != current.epoch;
        let is_recovery = current.epoch != previous.epoch + 1;
        if !is_new || is_recovery {
            return None;
        }

        let dropped = index_of(*previous.keys.difference(&current.keys).next()?);
        if world.machines[dropped].lost_records.is_some() || was_shrunk_by_operator(world) {
            return None;
        }
        world.counted(current.keys.len() < 3).then(|| {
            format!("n{dropped} lost its vote, which leaves {} voters", current.keys.len())
        })
    }
}

/// Checks that a cluster with three core nodes regains quorum whenever two are healthy and
/// connected, even during faults. Unlike other checkers, this one does not rely on the voter set
/// that the cluster reports.
#[derive(Default)]
struct TwoOfThree {
    has_formed: bool,
    /// Time since which each core node has been quarantined despite having a healthy peer.
    stuck_since: [Option<SimTime>; 3],
}

const QUORUM_TIMEOUT: SimTime = secs(10);

impl Checker for TwoOfThree {
    fn on_tick(&mut self, world: &World) -> Option<String> {
        let mut cores = world.all_nodes();
        cores.retain(|node| !world.is_agent(*node));
        let has_lost_state = |node: &usize| world.machines[*node].lost_records.is_some();
        if cores.len() != 3 || cores.iter().any(has_lost_state) {
            return None;
        }

        self.has_formed |= cores.iter().all(|&node| {
            world.views.of(node).voters.keys.len() == 3
                && world.node(node).is_some_and(|node| !node.are_voters_changing())
        });

        let is_healthy = |node: usize| {
            world.machines[node].is_up() && world.machines[node].disk.fault == DiskFault::None
        };
        let timeout = QUORUM_TIMEOUT + world.profile_delay();
        for (&node, stuck_since) in cores.iter().zip(&mut self.stuck_since) {
            let has_peer = cores.iter().any(|&peer| {
                peer != node && is_healthy(peer) && world.network.are_linked(node, peer)
            });
            if !(self.has_formed
                && is_healthy(node)
                && has_peer
                && world.counted(world.views.of(node).quarantined))
            {
                *stuck_since = None;
                continue;
            }

            let since = *stuck_since.get_or_insert(world.now);
            let is_due = world.now.since(since).min(world.network_healthy_for()) > timeout;
            if is_due && !was_shrunk_by_operator(world) {
                return Some(format!("n{node} is quarantined, with a healthy peer since {since}"));
            }
        }
        None
    }
}

/// Checks that a node without a quorum acknowledges no requests and stops all leased instances
/// within 15 s.
#[derive(Default)]
struct QuarantineDeadline {
    /// Time at which each machine lost contact with a quorum, or `None` if it has one.
    quorum_lost_at: Vec<Option<SimTime>>,
    /// Last time each machine could reach each other machine, or `NEVER` while it still can.
    reachable_until: Vec<Vec<SimTime>>,
    /// Cache key: the number of network changes so far, and the version of the voter set. The
    /// checker recomputes which nodes can reach a quorum only when this key changes.
    cache_key: (usize, u64),
}

const DEADLINE: SimTime = secs(15);
/// Tolerance for millisecond clock resolution, clock drift and the time it takes to kill a process.
const DEADLINE_SLACK: SimTime = millis(100);

impl Checker for QuarantineDeadline {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        self.update(world);
        let Fact::Responded(id, Reply::Acknowledged { .. }) = fact else {
            return None;
        };

        let operation = world.history.get(*id);
        // Use the first attempt: a quorum may have confirmed it before the partition, even if the
        // node responds to a retry.
        let (_, sent) = operation.attempts.iter().find(|(asked, _)| *asked == node)?;
        let since = self.quorum_lost_at[node].filter(|since| sent > since)?;
        Some(format!(
            "n{node} acknowledged {operation}, sent at {sent}, without a majority since {since}"
        ))
    }

    fn on_tick(&mut self, world: &World) -> Option<String> {
        self.update(world);
        world.running().find_map(|(id, instance)| {
            let node = instance.node;
            let id = id.short();
            let since = self.quorum_lost_at[node]?;
            let is_late = world.now.since(since) > DEADLINE + DEADLINE_SLACK;
            // Only a running supervisor can enforce the lease.
            let is_enforced = instance.has_supervisor() && !world.machines[node].is_suspended();
            let is_violation = is_enforced && instance.has_lease() && world.counted(is_late);
            is_violation.then(|| format!("{id} runs on n{node}, without a majority since {since}"))
        })
    }
}

impl QuarantineDeadline {
    fn update(&mut self, world: &World) {
        let nodes = world.machines.len();
        let cache_key = (world.network.sides.changes, world.views.newest_voters().epoch);
        if cache_key == self.cache_key && self.quorum_lost_at.len() == nodes {
            return;
        }

        self.cache_key = cache_key;
        self.quorum_lost_at.resize(nodes, None);
        self.reachable_until.resize(nodes, Vec::new());
        for (node, reached) in self.reachable_until.iter_mut().enumerate() {
            reached.resize(nodes, SimTime::ZERO);
            reached.iter_mut().for_each(|until| *until = world.now.min(*until));
            for peer in world.network.sides.current().peers(node) {
                reached[peer] = SimTime::NEVER;
            }

            // Find the latest time since which the node has reached every voter of some quorum, not
            // necessarily at once. Declaring the node down takes at least one of those voters,
            // which has had contact since then.
            let is_quorum = |since: &SimTime| {
                world.is_quorum((0..nodes).filter(|other| reached[*other] >= *since))
            };
            let last = reached.iter().copied().filter(is_quorum).max().unwrap_or_default();
            let since = &mut self.quorum_lost_at[node];
            *since = match last {
                SimTime::NEVER => None,
                last => Some(since.map_or(world.now, |since| since.max(last))),
            };
        }
    }
}

/// Checks that no node stays quarantined if it can directly reach a quorum of voters.
///
/// Reaching them through another node is not enough, because only probes are relayed, not state.
/// Nodes with a failing disk are exempt: once declared down, a node cannot rejoin without writing
/// to disk.
fn check_quarantine_lifted(world: &World, recovery: &Recovery) -> Option<String> {
    let first = *recovery.healed.first()?;
    let reaches_quorum = |node: usize| {
        let is_linked = |other: &usize| *other == node || world.network.are_linked(node, *other);
        world.is_quorum(world.all_nodes().into_iter().filter(is_linked))
    };

    let stuck = world.network.sides.current().peers(first).find(|&node| {
        let machine = &world.machines[node];
        !machine.has_left
            && machine.disk.fault == DiskFault::None
            && reaches_quorum(node)
            && world.counted(world.views.of(node).quarantined)
    })?;
    Some(format!("n{stuck} is quarantined"))
}

/// Checks that machines still partitioned from the cluster have stopped all instances that need a
/// lease. An instance is exempt if its supervisor process was killed and not replaced, because
/// nothing is left to stop it.
fn check_minority_stopped(world: &World, recovery: &Recovery) -> Option<String> {
    let first = *recovery.healed.first()?;
    let is_outside = |instance: &Instance| {
        let node = instance.node;
        !recovery.healed.contains(&node)
            && !world.network.sides.current().are_connected(first, node)
    };

    let mut instances = world.machines.iter().flat_map(|machine| &machine.instances);
    let (id, instance) = instances.find(|(_, instance)| {
        instance.has_lease()
            && is_outside(instance)
            && !world.machines[instance.node].is_suspended()
            && world.counted(instance.is_running() && instance.has_supervisor())
    })?;
    Some(format!("{} runs on n{}, which cannot reach the healed nodes", id.short(), instance.node))
}

/// Checks that exactly one node considers itself the first voter. That node runs the cluster's
/// singleton tasks, such as triggers and notifiers.
struct OneFirstVoter;

impl Checker for OneFirstVoter {
    fn finish(&mut self, world: &World) -> Option<String> {
        let recovery = world
            .recovery
            .as_ref()
            .filter(|recovery| recovery.healed == world.remaining_nodes())?;
        let is_first = |node: &&usize| world.view(**node).is_some_and(|view| view.is_first_voter());
        let first: Vec<_> = recovery.healed.iter().filter(is_first).collect();
        let is_due = world.now.since(recovery.since) >= secs(60);
        (is_due && world.counted(first.len() != 1))
            .then(|| format!("expected exactly one first voter, found {first:?}"))
    }
}
