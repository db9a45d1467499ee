//! One seed from beginning to end: a time with faults, then a time without, after which all rules
//! must hold.

use std::time::Duration;

use conduct_model::TraceLine;

use crate::bugs::Bug;
use crate::checkers;
use crate::disk::DiskFault;
use crate::fact::{Coverage, Decision, Line, Recording, Violation};
use crate::machine::address_of;
use crate::machine::index_of;
use crate::plan::Plan;
use crate::time::{Dice, Moment, PerMillion, secs};
use crate::world::World;

#[derive(Clone, Debug)]
pub struct Report {
    pub violations: Vec<Violation>,
    /// Equal for two runs only if everything in them was equal.
    pub fingerprint: u64,
    pub coverage: Coverage,
    pub decisions: Vec<Decision>,
    /// When a request first met wall clocks that are far apart. From then on the run may have
    /// needed another exchange of messages.
    pub clocks_apart: Option<Moment>,
    pub timeline: Vec<Line>,
    pub trace: Vec<TraceLine>,
    pub steps: u64,
    /// The simulated time of all nodes together.
    pub node_time: Duration,
}

/// At most this many nodes join one after the other. Larger clusters begin as members.
const JOINING_NODES_MAX: usize = 12;
const GATHER_TIMEOUT: Moment = secs(20);
/// Clients repeat requests with an unknown outcome this long after all faults ended, and once more
/// when all of these have an answer.
const REPEAT_AFTER: Moment = secs(6);
const REPEAT_AGAIN_AFTER: Moment = secs(22);
/// By then all rules are due, also those for copies of archives, slow starts and spreading.
const ALL_DUE_AFTER: Moment = secs(80);
/// A node has left by then, and an operator has recovered.
const OPERATORS_SPAN: Moment = secs(120);

pub fn run(plan: &Plan, recording: Recording, bug: Option<Bug>) -> Report {
    let mut world = World::new(plan.seed, plan.nodes, checkers::all());
    world.recording = recording;
    if let Some(bug) = bug {
        world.plant(bug);
    }
    world.set_up(plan);
    world.gather();
    if plan.has_address {
        world.add_address();
    }
    world.follow(plan);
    if world.run_until(world.now + plan.lasts) {
        recover(&mut world);
    }
    world.finish();
    Report {
        fingerprint: world.fingerprint.0,
        steps: world.steps,
        node_time: Duration::from_micros(world.now.as_micros() * world.machines.len() as u64),
        violations: world.violations,
        coverage: world.coverage,
        decisions: world.decisions,
        clocks_apart: world.clocks_apart,
        timeline: world.timeline,
        trace: world.trace,
    }
}

/// Ends all faults, heals a majority or all machines, and gives them time.
fn recover(world: &mut World) {
    let is_done = |world: &World| world.survivor.is_none() && !world.is_any_leaving();
    if !world.run_until_fact(world.now + OPERATORS_SPAN, is_done) && world.violations.is_empty() {
        let what = format!("not {OPERATORS_SPAN} s after the last fault");
        world.object("a node that leaves is gone, and a recovery ends", what);
    }
    let mut dice = Dice::of(world.seed, "run", 0);
    let all = dice.hits(PerMillion::percent(60));
    let mut core = world.staying();
    // A node has left, and so many have forgotten that only an operator can help.
    if !world.violations.is_empty() || !can_go_on(world, &core) {
        return world.coverage.count("no quorum left");
    }
    if !all {
        dice.shuffle(&mut core);
        let quorum = (1..core.len()).find(|n| can_go_on(world, &core[..*n]));
        core.truncate(quorum.unwrap_or(core.len()));
        core.sort_unstable();
    }
    world.end_all_faults(&core, all);
    let healed = world.now;
    for repeat_after in [REPEAT_AFTER, REPEAT_AGAIN_AFTER] {
        if world.run_until(healed + repeat_after) {
            world.repeat_unknown(core[0]);
        }
    }
    world.run_until(healed + ALL_DUE_AFTER + world.profile_delay());
}

/// Whether these machines are a quorum, also of the previous voters unless one of them knows better.
fn can_go_on(world: &World, nodes: &[usize]) -> bool {
    let is_committed = |node: &usize| {
        world.views.of(*node).voters == *world.views.newest_voters()
            && world.node(*node).is_some_and(|it| !it.are_voters_changing())
    };
    // A change needs a second disk as long as a second voter answers.
    let voters = world.views.newest_voters().keys.iter().map(|key| index_of(*key));
    let (chosen, others): (Vec<_>, Vec<_>) = voters.partition(|node| nodes.contains(node));
    let has_bad_disk = |node: &usize| world.machines[*node].disk.fault != DiskFault::None;
    world.is_quorum(nodes.iter().copied())
        && (chosen.len() > 1 || !others.iter().any(has_bad_disk))
        && (nodes.iter().any(is_committed)
            || world.is_quorum_of(&world.views.previous_voters, nodes.iter().copied()))
}

impl World {
    /// Starts all daemons and waits until they are one cluster. In a small cluster the nodes join
    /// one after the other. In a large one they begin as members.
    pub fn gather(&mut self) {
        let nodes = self.machines.len();
        if nodes > JOINING_NODES_MAX {
            self.start_settled();
        } else {
            for node in 0..nodes {
                if node != 0 {
                    self.machines[node].config.seeds = vec![address_of(0)];
                }
                self.start_daemon(node);
            }
        }
        let is_gathered =
            self.run_until_fact(self.now + self.noticed_within(GATHER_TIMEOUT), World::is_gathered);
        // The first node needs seeds too, in case it loses its disk.
        self.machines[0].config.seeds = (1..nodes.min(4)).map(address_of).collect();
        if !is_gathered && self.violations.is_empty() {
            self.object(
                "nodes that start become one cluster",
                "the nodes did not become one cluster".to_owned(),
            );
        }
    }
}
