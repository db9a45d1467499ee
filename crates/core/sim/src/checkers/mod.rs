//! Rules that every simulation must satisfy, with one module per guarantee. Safety rules must
//! always hold. Liveness rules must hold once the cluster has had a set time to recover from the
//! last fault.
//!
//! To add a rule, write a [`Checker`](crate::world::Checker) or a function in the matching module,
//! and register it in that module's `rules`. A new module must be added to both lists below. Then
//! test the rule by injecting a bug that it must detect (`bugs.rs`, `tests/planted.rs`).

mod agents;
mod decisions;
mod durability;
mod events;
mod floating_ips;
mod instances;
mod membership;
mod policies;
mod projects;
mod quorum;
mod replication;
mod restarts;
mod rollouts;
mod rules;
mod runs;
mod spread;
mod start_gate;
mod state;
mod traffic;
mod volumes;

pub use replication::demand_failover;
pub use runs::{compare_decisions, missing_coverage};
pub use state::state_bytes;

use self::rules::Rules;
use crate::world::Rule;

const GUARANTEES: &[fn(&mut Rules)] = &[
    floating_ips::rules,
    agents::rules,
    decisions::rules,
    durability::rules,
    events::rules,
    instances::rules,
    membership::rules,
    replication::rules,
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
    GUARANTEES.iter().for_each(|add| add(&mut rules));
    rules.0
}
