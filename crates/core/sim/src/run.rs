//! Runs the simulation for one seed: a fault injection phase followed by a recovery phase, after
//! which all invariants must hold.

use std::time::Duration;

use conduct_model::TraceLine;

use crate::bugs::Bug;
use crate::checkers;
use crate::disk::DiskFault;
use crate::fact::{Coverage, Decision, Line, Recording, Violation};
use crate::machine::address_of;
use crate::machine::index_of;
use crate::plan::Plan;
use crate::time::{PerMillion, SimRng, SimTime, secs};
use crate::world::{Rule, World};

#[derive(Clone, Debug)]
pub struct Report {
    pub violations: Vec<Violation>,
    /// Hash of all events and effects, which is equal only for identical runs.
    pub fingerprint: u64,
    pub coverage: Coverage,
    /// How often each rule was due and not exempt.
    pub checks: Coverage,
    pub decisions: Vec<Decision>,
    /// Time at which a request first encountered a large wall clock skew. The skew causes extra
    /// round trips, so later events may happen at different times than in a run without skew.
    pub first_skew_at: Option<SimTime>,
    pub timeline: Vec<Line>,
    pub trace: Vec<TraceLine>,
    pub steps: u64,
    /// Simulated time summed over all nodes.
    pub node_time: Duration,
}

/// Largest simulated cluster whose nodes go through the join protocol. In larger clusters, all
/// nodes start out as members.
const JOINING_NODES_MAX: usize = 12;
const FORMATION_TIMEOUT: SimTime = secs(20);
/// How long clients wait after fault injection ends before they resend requests whose outcome is
/// unknown. This is the first of two rounds of resends.
const FIRST_RESEND_DELAY: SimTime = secs(6);
const SECOND_RESEND_DELAY: SimTime = secs(22);
/// How long the simulation continues after the faults end. Slow operations, such as archive
/// replication, start timeouts and rebalancing, must have time to finish before their results are
/// checked.
const RECOVERY_DURATION: SimTime = secs(80);
/// Maximum time for a pending node departure or forced recovery to complete.
const OPERATOR_TIMEOUT: SimTime = secs(120);

pub fn run(plan: &Plan, recording: Recording, bug: Option<Bug>) -> Report {
    run_with_rules(plan, recording, bug, checkers::all())
}

pub fn run_with_rules(
    plan: &Plan,
    recording: Recording,
    bug: Option<Bug>,
    rules: Vec<Rule>,
) -> Report {
    let mut world = World::new(plan.seed, plan.nodes, rules);
    world.recording = recording;
    if let Some(bug) = bug {
        world.inject_bug(bug);
    }

    world.set_up(plan);
    world.form_cluster();
    if plan.has_floating_ip {
        world.add_floating_ip();
    }

    world.schedule_plan(plan);
    if world.run_until(world.now + plan.duration) {
        recover(&mut world);
    }
    world.finish();
    lose_primary(&mut world);

    Report {
        fingerprint: world.fingerprint.0,
        steps: world.steps,
        node_time: Duration::from_micros(world.now.as_micros() * world.machines.len() as u64),
        violations: world.violations,
        coverage: world.coverage,
        checks: world.checks,
        decisions: world.decisions,
        first_skew_at: world.first_skew_at,
        timeline: world.timeline,
        trace: world.trace,
    }
}

/// Runs the recovery phase: repairs and reconnects either all machines or just a quorum, and gives
/// them time to converge.
fn recover(world: &mut World) {
    let is_done = |world: &World| world.survivor.is_none() && !world.is_any_leaving();
    if !world.run_until_condition(world.now + OPERATOR_TIMEOUT, is_done)
        && world.violations.is_empty()
    {
        let message = format!("still in progress {OPERATOR_TIMEOUT} s after the last fault");
        world.report_violation("a node that leaves is gone, and a recovery ends", message);
    }

    let mut rng = SimRng::new(world.seed, "run", 0);
    let heal_all = rng.chance(PerMillion::percent(60));
    let mut nodes = world.remaining_nodes();
    // If a node has left and too many voters lost their state, only an operator can restore the
    // quorum.
    if !world.violations.is_empty() || !can_make_progress(world, &nodes) {
        return world.coverage.count("no quorum left");
    }

    if !heal_all {
        rng.shuffle(&mut nodes);
        let quorum = (1..nodes.len()).find(|n| can_make_progress(world, &nodes[..*n]));
        nodes.truncate(quorum.unwrap_or(nodes.len()));
        nodes.sort_unstable();
    }

    heal(world, &nodes, heal_all);
}

fn heal(world: &mut World, nodes: &[usize], heal_all: bool) {
    world.end_all_faults(nodes, heal_all);
    let healed_at = world.now;
    for repeat_after in [FIRST_RESEND_DELAY, SECOND_RESEND_DELAY] {
        if world.run_until(healed_at + repeat_after) {
            world.resend_unknown(nodes[0]);
            world.move_unreplicable_volumes(nodes[0]);
        }
    }
    world.run_until(healed_at + RECOVERY_DURATION + world.profile_delay());
}

/// Demands a failover, whatever the cluster has been through. Repairs the remaining machines first.
fn lose_primary(world: &mut World) {
    let nodes = world.remaining_nodes();
    let Some(healed) = world.recovery.as_ref().map(|recovery| recovery.healed.clone()) else {
        return;
    };
    if world.primaries().is_empty() || !world.violations.is_empty() {
        return;
    }

    world.coverage.count("seed with a primary");
    if healed != nodes {
        heal(world, &nodes, true);
    }
    if !world.violations.is_empty() {
        return;
    }

    let is_expendable = |primary: &usize| {
        let others: Vec<_> = nodes.iter().copied().filter(|node| node != primary).collect();
        world.redundant_nodes().contains(primary) && can_make_progress(world, &others)
    };
    if let Some(primary) = world.primaries().into_iter().find(is_expendable) {
        checkers::demand_failover(world, primary);
    }
}

/// Whether `nodes` can make progress on their own. They must form a quorum of the current voters.
/// They must also form a quorum of the previous voters, unless one of `nodes` knows that the voter
/// change is committed.
fn can_make_progress(world: &World, nodes: &[usize]) -> bool {
    let is_committed = |node: &usize| {
        world.views.of(*node).voters == *world.views.newest_voters()
            && world.node(*node).is_some_and(|member| !member.are_voters_changing())
    };
    // A change must reach a second disk as long as a second voter is reachable.
    let voters = world.views.newest_voters().keys.iter().map(|key| index_of(*key));
    let (selected, others): (Vec<_>, Vec<_>) = voters.partition(|node| nodes.contains(node));
    let has_bad_disk = |node: &usize| world.machines[*node].disk.fault != DiskFault::None;

    world.is_quorum(nodes.iter().copied())
        && (selected.len() > 1 || !others.iter().any(has_bad_disk))
        && (nodes.iter().any(is_committed)
            || world.is_quorum_of(&world.views.previous_voters, nodes.iter().copied()))
}

impl World {
    /// Starts all daemons and waits until they form a cluster. Small clusters use the join
    /// protocol, and large ones start already converged.
    pub fn form_cluster(&mut self) {
        let nodes = self.machines.len();
        if nodes > JOINING_NODES_MAX {
            self.start_converged();
        } else {
            for node in 0..nodes {
                if node != 0 {
                    self.machines[node].config.seeds = vec![address_of(0)];
                }
                self.start_daemon(node);
            }
        }

        let is_formed = self.run_until_condition(
            self.now + self.scale_timeout(FORMATION_TIMEOUT),
            World::is_converged,
        );
        // The first node needs seeds too, in case it loses its disk.
        self.machines[0].config.seeds = (1..nodes.min(4)).map(address_of).collect();
        if !is_formed && self.violations.is_empty() {
            self.report_violation(
                "nodes that start become one cluster",
                "the nodes did not form a cluster".to_owned(),
            );
        }
    }
}
