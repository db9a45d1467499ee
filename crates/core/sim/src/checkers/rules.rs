//! The two ways to state a rule, and the times that several rules allow.

use crate::time::{Moment, secs};
use crate::world::{Checker, Recovery, Rule, World};

pub(super) struct Rules(pub(super) Vec<Rule>);

impl Rules {
    pub(super) fn always(&mut self, name: &'static str, checker: impl Checker + 'static) {
        let checker = Box::new(checker);
        self.0.push(Rule { name, checker });
    }

    /// After all faults have ended, `wrong` must find no problem after `within`, which depends on
    /// the number of nodes, and from then on.
    pub(super) fn after_faults(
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
pub(super) fn one_view_within(nodes: usize) -> Moment {
    match nodes {
        0..=10 => secs(5),
        11..=100 => secs(8),
        _ => secs(12),
    }
}

/// A lost node is down after this, so that its instances are replaced.
pub(super) fn down_within(nodes: usize) -> Moment {
    match nodes {
        0..=10 => secs(8),
        11..=100 => secs(10),
        _ => secs(12),
    }
}
