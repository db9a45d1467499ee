//! The rules that must hold in every world, one file for each promise of the product.
//!
//! Some rules hold always. Others must hold some time after all faults have ended, and from then
//! on. To add a rule, write a [`Checker`] or a function in the file of its promise, and add it to
//! `rules` there. A new file is added twice below. Then plant a bug that the rule must notice
//! (`bugs.rs`, `tests/planted.rs`).

mod agents;
mod decisions;
mod durability;
mod events;
mod instances;
mod membership;
mod policies;
mod projects;
mod quorum;
mod restarts;
mod rollouts;
mod runs;
mod spread;
mod start_gate;
mod state;
mod traffic;
mod volumes;

pub use runs::{compare_decisions, missing_coverage};
pub use state::state_bytes;

use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, Rule, World};

const PROMISES: &[fn(&mut Rules)] = &[
    agents::rules,
    decisions::rules,
    durability::rules,
    events::rules,
    instances::rules,
    membership::rules,
    policies::rules,
    projects::rules,
    quorum::rules,
    restarts::rules,
    rollouts::rules,
    spread::rules,
    start_gate::rules,
    state::rules,
    traffic::rules,
    volumes::rules,
];

/// The rules that hold after an operator has forced voters. The others assume that no acknowledged change
/// is missing.
pub(crate) const AFTER_RECOVERY: &[&str] = &[
    "the events of a node add up to its state",
    "no two generations of nodes have the same uid",
    "every instance runs once and is known to its daemon",
    "no node crashes again and again for one cause",
    "states merge to the same in any order",
    "nodes that know the same writes hold the same records",
    "a node that reaches a quorum leaves quarantine",
    "all nodes see the same members",
    "every start ends in time",
];

pub fn all() -> Vec<Rule> {
    let mut rules = Rules(Vec::new());
    PROMISES.iter().for_each(|add| add(&mut rules));
    rules.0
}

struct Rules(Vec<Rule>);

impl Rules {
    fn always(&mut self, name: &'static str, checker: impl Checker + 'static) {
        let checker = Box::new(checker);
        self.0.push(Rule { name, checker });
    }

    /// After all faults have ended, `wrong` must find no problem after `within`, which depends on
    /// the number of nodes, and from then on.
    fn after_faults(
        &mut self,
        name: &'static str,
        within: fn(usize) -> Moment,
        wrong: impl FnMut(&World, &Recovery) -> Option<String> + 'static,
    ) {
        let rule = AfterFaults { within, wrong, has_held: false };
        self.always(name, rule);
    }
}

struct AfterFaults<F> {
    within: fn(usize) -> Moment,
    wrong: F,
    has_held: bool,
}

impl<F: FnMut(&World, &Recovery) -> Option<String>> Checker for AfterFaults<F> {
    fn look(&mut self, world: &World) -> Option<String> {
        let recovery = world.recovery.as_ref()?;
        let long = world.now.since(recovery.since);
        let is_due = long >= (self.within)(world.machines.len()) + world.profile_delay();
        // Once the rule has held, it is checked again every second when it is due.
        if self.has_held && !(is_due && world.looks.is_multiple_of(10)) {
            return None;
        }
        let wrong = (self.wrong)(world, recovery);
        self.has_held |= wrong.is_none();
        let wrong = wrong.filter(|_| is_due)?;
        Some(format!("{long} s after the last fault: {wrong}"))
    }
}

/// All nodes have the same members after this.
fn one_view_within(nodes: usize) -> Moment {
    match nodes {
        0..=10 => secs(5),
        11..=100 => secs(8),
        _ => secs(12),
    }
}

/// A lost node is down after this, so that its instances are replaced.
fn down_within(nodes: usize) -> Moment {
    match nodes {
        0..=10 => secs(8),
        11..=100 => secs(10),
        _ => secs(12),
    }
}
