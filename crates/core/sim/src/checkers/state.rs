//! The replicated state converges: nodes that know the same writes have the same records, in
//! whatever order the writes came, and removed records leave nothing behind.

use conduct_model::SortedMap;
use conduct_node::Node;
use conduct_state::{State, Summary, WriterId, codec};

use super::rules::{Rules, one_view_within};
use crate::bugs::Bug;
use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("states merge to the same in any order", OrderOfMerges::default());
    rules.always("nodes that know the same writes hold the same records", SameRecords::default());
    rules.always("the state stays small while things go wrong", BoundedState::default());
    let mut same_state = SameState::default();
    rules.after_faults(
        "all nodes have the same state",
        |nodes| one_view_within(nodes) + secs(1),
        move |world, recovery| same_state.difference(world, recovery),
    );
    rules.after_faults(
        "the state is small again after the faults",
        |_| secs(20),
        |world, recovery| recovery.core.iter().find_map(|node| excess(world, *node, 1)),
    );
}

fn state(world: &World, node: usize) -> Option<&State> {
    world.node(node).map(Node::state)
}

/// Merging is commutative, associative and idempotent: the states of two nodes are merged in both
/// orders, and twice. Each check takes another pair of nodes.
#[derive(Default)]
struct OrderOfMerges {
    turn: usize,
}

/// Merging two states of a simulation takes fewer deltas than this.
const DELTAS_MAX: usize = 64;

impl Checker for OrderOfMerges {
    fn look(&mut self, world: &World) -> Option<String> {
        if !world.looks.is_multiple_of(50) {
            return None;
        }
        let mut awake = world.everyone();
        awake.retain(|node| world.machines[*node].is_awake());
        if awake.len() < 2 {
            return None;
        }
        self.turn += 1;
        let one = awake[self.turn % awake.len()];
        let other = awake[(self.turn + 1 + self.turn / awake.len()) % awake.len()];
        let (a, b) = (state(world, one)?, state(world, other)?);
        // A waiting record is not sent to others yet. The next check finds it.
        if one == other || a.is_waiting() || b.is_waiting() {
            return None;
        }
        let is_one_sided = world.bugs.has(Bug::OneSidedMerge);
        let (ab, ba) = (merge(a, b, is_one_sided)?, merge(b, a, is_one_sided)?);
        if content(&ab) != content(&ba) {
            let difference = difference(&ab, &ba);
            return Some(format!(
                "n{one} and n{other} merge differently in either order: {difference}"
            ));
        }
        let again = merge(&ab, b, is_one_sided)?;
        let is_wrong = content(&again) != content(&ab);
        is_wrong.then(|| format!("merging n{other} into n{one} twice is not merging it once"))
    }
}

/// Merges all writes of `from` into `into`. A planted bug keeps the records that are there already.
fn merge(into: &State, from: &State, is_one_sided: bool) -> Option<State> {
    let mut merged = into.clone();
    if is_one_sided && !into.is_empty() {
        return Some(merged);
    }
    for _ in 0..DELTAS_MAX {
        let Some(delta) = from.delta(&merged.digest(), usize::MAX).ok()? else {
            return Some(merged);
        };
        let _ = merged.apply(from.node(), delta).ok()?;
    }
    None
}

/// The content of a state: the vector, and a hash of the records.
fn content(state: &State) -> (SortedMap<WriterId, u64>, u64) {
    let vector = state.digest().vector().iter().collect();
    (vector, state.summary().records)
}

fn difference(one: &State, other: &State) -> String {
    let (one, other) = (content(one), content(other));
    let mut writers = one.0.keys().chain(other.0.keys());
    match writers.find(|writer| one.0.get(writer) != other.0.get(writer)) {
        Some(writer) => {
            let known = [&one, &other].map(|(vector, _)| vector.get(writer).copied().unwrap_or(0));
            format!("of writer {:016x} they know {known:?} writes", writer.as_u64())
        }
        None => "they know the same writes and hold different records".to_owned(),
    }
}

/// Nodes that know the same writes have the same records.
#[derive(Default)]
struct SameRecords {
    /// The hash of the records for a set of writes, and the node that had them first.
    known: SortedMap<u64, (u64, usize)>,
    /// The state of each node at the last check.
    seen: SortedMap<usize, Summary>,
}

/// The cluster moves on, so only the latest sets of writes matter.
const KNOWN_MAX: usize = 256;

impl Checker for SameRecords {
    fn look(&mut self, world: &World) -> Option<String> {
        if self.known.len() > KNOWN_MAX {
            self.known.clear();
            self.seen.clear();
        }
        world.everyone().into_iter().find_map(|node| {
            let state = state(world, node).filter(|_| world.machines[node].is_awake())?;
            let summary = state.summary();
            if self.seen.insert(node, summary) == Some(summary) {
                return None;
            }
            let known = self.known.entry(summary.vector).or_insert((summary.records, node));
            let (records, first) = *known;
            let is_wrong = records != summary.records;
            is_wrong.then(|| {
                format!("n{first} and n{node} know the same updates, not the same records")
            })
        })
    }
}

/// Every core node has the same state, except for writes of the last moments.
#[derive(Default)]
struct SameState {
    /// The last write of each node, and when that last changed. Nodes also write without an event,
    /// for example when an instance has run for long enough to count as stable.
    writes: Vec<Option<(WriterId, u64)>>,
    written: Moment,
}

const SPREAD_TIME: Moment = secs(2);
/// A daemon has 15 s to restart, and is down 4 s later. An agent then needs 3 s to drop its last write,
/// and some comparisons before and after.
const GIVEN_UP_AFTER: Moment = secs(15 + 4 + 6);

impl SameState {
    fn difference(&mut self, world: &World, recovery: &Recovery) -> Option<String> {
        let writes =
            |node: usize| state(world, node).map(|state| (state.writer(), state.version()));
        let writes: Vec<_> = world.everyone().into_iter().map(writes).collect();
        if writes != self.writes {
            (self.writes, self.written) = (writes, world.now);
        }
        if world.now.since(world.changed.max(self.written)) < SPREAD_TIME {
            return None;
        }
        let summary = |node: &usize| state(world, *node).map(State::summary);
        let mut compared = recovery.core.clone();
        compared.retain(|node| !keeps_last_write(world, recovery, *node));
        let (first, rest) = compared.split_first()?;
        let other = rest.iter().find(|other| summary(other) != summary(first))?;
        let difference = match (state(world, *first), state(world, *other)) {
            (Some(one), Some(other)) => difference(one, other),
            _ => "one of them has none".to_owned(),
        };
        Some(format!("n{first} and n{other} differ in their state: {difference}"))
    }
}

/// Whether an agent is ahead of the core nodes, and a daemon that may have told only the agent can
/// still return. Agents pass nothing on.
fn keeps_last_write(world: &World, recovery: &Recovery, agent: usize) -> bool {
    let vector = |node| state(world, node).map(|it| content(it).0).unwrap_or_default();
    let is_awaited = |node: usize| {
        let machine = &world.machines[node];
        !world.is_agent(node)
            && !machine.is_awake()
            && world.now.since(machine.disturbed) < GIVEN_UP_AFTER + world.profile_delay()
    };
    let is_behind = |core: &usize| {
        let (less, more) = (vector(*core), vector(agent));
        less != more && less.iter().all(|(writer, version)| Some(version) <= more.get(writer))
    };
    world.is_agent(agent)
        && world.everyone().into_iter().any(is_awaited)
        && recovery.core.iter().filter(|it| !world.is_agent(**it)).all(is_behind)
}

/// The size of state and digests depends only on the present machines, bundles and instances. Until
/// all faults have ended, nodes may keep eight times as much. Each check takes another node.
#[derive(Default)]
struct BoundedState {
    turn: usize,
}

/// The limit for a node of an empty cluster, and for each machine, bundle and instance.
const EMPTY_BYTES: usize = 64 << 10;
const MACHINE_BYTES: usize = 8 << 10;
const BUNDLE_BYTES: usize = 4 << 10;
const INSTANCE_BYTES: usize = 2 << 10;
/// The limit for an empty digest, and for each disk of each machine.
const DIGEST_BYTES: usize = 1 << 10;
const DIGEST_BYTES_PER_DISK: usize = 24;
/// The size of a record without its payload.
const RECORD_BYTES: usize = 200;

impl Checker for BoundedState {
    fn look(&mut self, world: &World) -> Option<String> {
        if !world.looks.is_multiple_of(50) {
            return None;
        }
        self.turn = (self.turn + 1) % world.machines.len();
        let is_awake = world.machines[self.turn].is_awake();
        is_awake.then(|| excess(world, self.turn, 8)).flatten()
    }
}

/// How far the state of a node exceeds `slack` times the limit.
fn excess(world: &World, node: usize, slack: usize) -> Option<String> {
    let (records, digest) = state_bytes(state(world, node)?);
    let view = world.views.of(node);
    let most = EMPTY_BYTES
        + MACHINE_BYTES * world.machines.len()
        + BUNDLE_BYTES * view.bundles.len()
        + INSTANCE_BYTES * view.instances.len();
    if records > most * slack {
        return Some(format!("n{node} keeps {records} bytes of records, {most} are enough"));
    }
    let disks: usize = world.machines.iter().map(|machine| machine.disks as usize).sum();
    let most = DIGEST_BYTES + DIGEST_BYTES_PER_DISK * disks;
    let is_wrong = digest > most * slack;
    is_wrong.then(|| format!("the digest of n{node} has {digest} bytes, {most} are enough"))
}

/// The approximate size of all records of a state, and the size of its digest.
pub fn state_bytes(state: &State) -> (usize, usize) {
    let bytes = state.records().map(|record| record.as_bytes().len() + RECORD_BYTES);
    (bytes.sum(), codec::encode(&state.digest()).len())
}
