//! A node without a quorum refuses changes, and its instances end within 15 s. Any two of three
//! nodes form a quorum.

use conduct_model::SortedMap;
use conduct_node::{EventKind, Reply};

use super::rules::{Rules, one_view_within};
use crate::disk::DiskFault;
use crate::fact::Fact;
use crate::history::Request;
use crate::instance::Instance;
use crate::machine::index_of;
use crate::time::{Moment, millis, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("one voter does the tasks of the whole cluster", OneFirstVoter);
    rules.always("only one side of a cut accepts changes", OneMajority::default());
    rules.always("failures do not shrink the voter set below three", VoterMinimum::default());
    rules.always("any two of three core nodes form a quorum", TwoOfThree::default());
    rules.always(
        "without a quorum changes are refused and instances end within 15 s",
        QuarantineDeadline::default(),
    );
    rules.after_faults(
        "a node that reaches a quorum leaves quarantine",
        one_view_within,
        stuck_in_quarantine,
    );
    rules.after_faults("nothing runs on nodes that reach no quorum", |_| secs(16), running_outside);
}

/// Two sides of a cut never both accept changes, and an epoch has one set of voters.
#[derive(Default)]
struct OneMajority {
    /// How often the sides had changed when these nodes acknowledged a request.
    changes: usize,
    accepted: Vec<usize>,
    /// The voters of each epoch, as each node has adopted them, and when.
    voters: SortedMap<u64, SortedMap<usize, (Vec<usize>, Moment)>>,
}

impl Checker for OneMajority {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let sides = &world.network.sides;
        match fact {
            Fact::Answered(id, Reply::Acknowledged { .. }) => {
                if sides.changes != self.changes {
                    self.changes = sides.changes;
                    self.accepted.clear();
                }
                let mut tries = world.history.get(*id).tries.iter().rev();
                let (_, sent) = tries.find(|(asked, _)| *asked == node)?;
                if *sent < sides.unchanged_since() || self.accepted.contains(&node) {
                    return None;
                }
                self.accepted.push(node);
                let mut others = self.accepted.iter().filter(|other| **other != node);
                let other = others.find(|other| !sides.now().are_joined(**other, node))?;
                Some(format!(
                    "n{other} and n{node} acknowledged changes, and there is a cut between them"
                ))
            }
            Fact::Published(event) => {
                let EventKind::VotersChanged { epoch, voters } = &event.kind else {
                    return None;
                };
                let mut voters: Vec<usize> = voters.iter().map(|key| index_of(*key)).collect();
                voters.sort_unstable();
                let adopted = self.voters.entry(*epoch).or_default();
                // An epoch can be decided again if most voters, and all that had adopted it, have forgotten.
                let is_lost = |(node, (_, at)): (&usize, &(Vec<usize>, Moment))| {
                    let lost = world.machines[*node].lost_records.as_ref();
                    world.majority_forgot > Some(*at) && lost.is_some_and(|(lost, _)| lost > at)
                };
                let mut rivals = adopted.iter().filter(|(_, (known, _))| *known != voters);
                let rival = rivals.find(|it| !is_lost(*it)).map(|(_, (known, _))| known);
                let wrong = rival
                    .map(|it| format!("the voters of epoch {epoch} are {it:?} and {voters:?}"));
                adopted.insert(node, (voters, world.now));
                wrong
            }
            _ => None,
        }
    }
}

/// Whether an operator has removed a node, or asked one to leave.
fn was_shrunk_by_operator(world: &World) -> bool {
    let mut views = world.everyone().into_iter().filter_map(|node| world.view(node));
    world.history.operations.iter().any(|operation| operation.request == Request::Leave)
        || world.machines.iter().any(|machine| machine.has_left)
        || views.any(|view| !view.removed.is_empty())
}

/// One of the last three voters loses its vote only on request, or to rejoin after losing its state.
#[derive(Default)]
struct VoterMinimum {
    checked_epoch: u64,
}

impl Checker for VoterMinimum {
    fn fact(&mut self, world: &World, _: usize, _: &Fact<'_>) -> Option<String> {
        let previous = &world.views.previous_voters;
        let current = world.views.newest_voters();
        let is_new = std::mem::replace(&mut self.checked_epoch, current.epoch) != current.epoch;
        let is_recovery = current.epoch != previous.epoch + 1;
        if !is_new || is_recovery || current.keys.len() >= 3 {
            return None;
        }

        let dropped = index_of(*previous.keys.difference(&current.keys).next()?);
        if world.machines[dropped].lost_records.is_some() || was_shrunk_by_operator(world) {
            return None;
        }
        Some(format!("n{dropped} lost its vote, which leaves {} voters", current.keys.len()))
    }
}

/// Two healthy, connected core nodes of three leave quarantine, even while faults continue. Unlike
/// the other rules, this one does not take the cluster's word for who the voters are.
#[derive(Default)]
struct TwoOfThree {
    has_formed: bool,
    /// Since when each core node has been quarantined although it has a healthy peer.
    stuck_since: [Option<Moment>; 3],
}

const QUORUM_TIMEOUT: Moment = secs(10);

impl Checker for TwoOfThree {
    fn look(&mut self, world: &World) -> Option<String> {
        let mut cores = world.everyone();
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
            world.machines[node].is_awake() && world.machines[node].disk.fault == DiskFault::None
        };
        let timeout = QUORUM_TIMEOUT + world.profile_delay();
        for (&node, stuck_since) in cores.iter().zip(&mut self.stuck_since) {
            let has_peer = cores.iter().any(|&peer| {
                peer != node && is_healthy(peer) && world.network.are_linked(node, peer)
            });
            if !(self.has_formed
                && is_healthy(node)
                && has_peer
                && world.views.of(node).quarantined)
            {
                *stuck_since = None;
                continue;
            }

            let since = *stuck_since.get_or_insert(world.now);
            let is_due = world.now.since(since).min(world.good_network_for()) > timeout;
            if is_due && !was_shrunk_by_operator(world) {
                return Some(format!("n{node} is quarantined, with a healthy peer since {since}"));
            }
        }
        None
    }
}

/// A node without the majority acknowledges no request, and 15 s later runs no instance with a
/// lease.
#[derive(Default)]
struct QuarantineDeadline {
    /// Since when each machine has no majority.
    alone_since: Vec<Option<Moment>>,
    /// Until when each machine could reach each other one; for ever while it can.
    reached: Vec<Vec<Moment>>,
    /// How often the sides had changed, and the epoch of the voters, when that was noted.
    noted: (usize, u64),
}

const DEADLINE: Moment = secs(15);
/// Clocks are read in milliseconds and may be a little slow, and a kill takes a moment.
const DEADLINE_SLACK: Moment = millis(100);

impl Checker for QuarantineDeadline {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        self.update(world);
        let Fact::Answered(id, Reply::Acknowledged { .. }) = fact else {
            return None;
        };
        let asked = world.history.get(*id);
        // The quorum may have confirmed the first try before the node was cut off, and the node
        // answers the second one.
        let (_, sent) = asked.tries.iter().find(|(asked, _)| *asked == node)?;
        let since = self.alone_since[node].filter(|since| sent > since)?;
        Some(format!(
            "n{node} acknowledged {asked}, sent at {sent}, without a majority since {since}"
        ))
    }

    fn look(&mut self, world: &World) -> Option<String> {
        self.update(world);
        world.running().find_map(|(id, instance)| {
            let (node, id) = (instance.node, id.short());
            let since = self.alone_since[node]?;
            let is_late = world.now.since(since) > DEADLINE + DEADLINE_SLACK;
            // The lease needs a running supervisor.
            let is_held = instance.has_supervisor() && !world.machines[node].is_suspended();
            let is_wrong = is_late && is_held && instance.has_lease();
            is_wrong.then(|| format!("{id} runs on n{node}, without a majority since {since}"))
        })
    }
}

impl QuarantineDeadline {
    fn update(&mut self, world: &World) {
        let nodes = world.machines.len();
        let noted = (world.network.sides.changes, world.views.newest_voters().epoch);
        if noted == self.noted && self.alone_since.len() == nodes {
            return;
        }
        self.noted = noted;
        self.alone_since.resize(nodes, None);
        self.reached.resize(nodes, Vec::new());
        for (node, reached) in self.reached.iter_mut().enumerate() {
            reached.resize(nodes, Moment::ZERO);
            reached.iter_mut().for_each(|until| *until = world.now.min(*until));
            for peer in world.network.sides.now().peers(node) {
                reached[peer] = Moment::NEVER;
            }
            // Until when each voter of a quorum could be reached, if not all at the same time: a
            // node that declares this one down needs one of them, and that one had contact.
            let is_quorum = |since: &Moment| {
                world.is_quorum((0..nodes).filter(|other| reached[*other] >= *since))
            };
            let last = reached.iter().copied().filter(is_quorum).max().unwrap_or_default();
            let since = &mut self.alone_since[node];
            *since = match last {
                Moment::NEVER => None,
                last => Some(since.map_or(world.now, |since| since.max(last))),
            };
        }
    }
}

/// The core accepts changes, and so does every node that reaches a quorum directly. Through other
/// nodes only probes arrive, and no state. A node that was declared down needs its disk to return.
fn stuck_in_quarantine(world: &World, recovery: &Recovery) -> Option<String> {
    let first = *recovery.core.first()?;
    let reaches_quorum = |node: usize| {
        let is_linked = |other: &usize| *other == node || world.network.are_linked(node, *other);
        world.is_quorum(world.everyone().into_iter().filter(is_linked))
    };
    let stuck = world.network.sides.now().peers(first).find(|&node| {
        let machine = &world.machines[node];
        world.views.of(node).quarantined
            && !machine.has_left
            && machine.disk.fault == DiskFault::None
            && reaches_quorum(node)
    })?;
    Some(format!("n{stuck} is quarantined"))
}

/// Machines that do not reach the core run no instance with a lease, unless its supervisor was
/// killed and no daemon has replaced it.
fn running_outside(world: &World, recovery: &Recovery) -> Option<String> {
    let first = *recovery.core.first()?;
    let is_outside = |instance: &Instance| {
        let node = instance.node;
        !recovery.core.contains(&node) && !world.network.sides.now().are_joined(first, node)
    };
    let (id, instance) = world.running().find(|(_, instance)| {
        instance.has_lease()
            && is_outside(instance)
            && instance.has_supervisor()
            && !world.machines[instance.node].is_suspended()
    })?;
    Some(format!("{} runs on n{}, outside the core", id.short(), instance.node))
}

/// Triggers, notifiers and the like run on the node that calls itself the first voter.
struct OneFirstVoter;

impl Checker for OneFirstVoter {
    fn finish(&mut self, world: &World) -> Option<String> {
        let recovery = world.recovery.as_ref().filter(|it| it.core == world.staying())?;
        let is_first = |node: &&usize| world.view(**node).is_some_and(|it| it.is_first_voter());
        let first: Vec<_> = recovery.core.iter().filter(is_first).collect();
        let is_due = world.now.since(recovery.since) >= secs(60);
        (is_due && first.len() != 1).then(|| format!("{first:?} call themselves the first voter"))
    }
}
