//! The rules that must hold in every world, one file for each promise of the product.
//!
//! Some rules hold always. Others must hold some time after all faults have ended, and from then
//! on. To add a rule, write a [`Checker`](crate::world::Checker) or a function in the file of its promise, and add it to
//! `rules` there. A new file is added twice below. Then plant a bug that the rule must notice
//! (`bugs.rs`, `tests/planted.rs`).

mod addresses;
mod agents;
mod decisions;
mod durability;
mod events;
mod instances;
mod membership;
mod mirrors;
mod policies;
mod projects;
mod quorum;
mod restarts;
mod rollouts;
mod rules;
mod runs;
mod spread;
mod start_gate;
mod state;
mod traffic;
mod volumes;

pub use runs::{compare_decisions, missing_coverage};
pub use state::state_bytes;

use self::rules::Rules;
use crate::world::Rule;

const PROMISES: &[fn(&mut Rules)] = &[
    addresses::rules,
    agents::rules,
    decisions::rules,
    durability::rules,
    events::rules,
    instances::rules,
    membership::rules,
    mirrors::rules,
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

pub fn all() -> Vec<Rule> {
    let mut rules = Rules(Vec::new());
    PROMISES.iter().for_each(|add| add(&mut rules));
    rules.0
}
