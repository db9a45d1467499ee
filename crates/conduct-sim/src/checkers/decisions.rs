//! Nodes act only on decisions that a quorum has, and no later owner loses such a decision.

use std::collections::{BTreeMap, BTreeSet};

use conduct_model::InstanceId;
use conduct_node::{Cause, Decision, EventKind, QuarantineReason};

use super::Rules;
use crate::fact::Fact;
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("a decision that a node has acted on is never lost", NoLostDecision::default());
}

/// A lost start leaves an instance that no assignment names, although no owner has given it up. A lost
/// stop leaves an owner that expects an instance which its node has stopped.
#[derive(Default)]
struct NoLostDecision {
    /// The instances that an owner has ordered to start, until any owner gives them up.
    wanted: BTreeSet<InstanceId>,
    /// The daemon under which each instance was started. The next one does not know why an instance
    /// was stopping.
    daemons: BTreeMap<InstanceId, (usize, u32)>,
}

impl Checker for NoLostDecision {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        if let Fact::Forked(id) = fact {
            self.daemons.insert(*id, (node, world.machines[node].generation));
        }
        // A node that shuts down, or has no record of an instance, ends it without a decision.
        if let Fact::Stopping(id) = fact
            && self.wanted.contains(id)
            && world.instance(node, *id)?.lease.is_none()
            && world.instance(node, *id)?.ready.is_some()
            && !world.machines[node].has_lost_records
            && world.view(node)?.quarantine.is_none_or(|it| it.reason != QuarantineReason::Leaving)
        {
            return Some(format!("n{node} ends {}, which no owner has given up", id.short()));
        }
        let Fact::Published(event) = fact else { return None };
        let (EventKind::Scheduling(decision), Some(id)) = (&event.kind, event.instance) else {
            return None;
        };
        match decision {
            Decision::StartOrdered { .. } => _ = self.wanted.insert(id),
            Decision::Surplus if self.wanted.contains(&id) => {
                return Some(format!("n{node} stops {}, which no owner has given up", id.short()));
            }
            Decision::Interrupted(end) if end.cause == Cause::Stopped => {
                let (on, generation) = *self.daemons.get(&id)?;
                return (world.machines[on].generation == generation).then(|| {
                    format!("n{on} has stopped {}, and the owner n{node} expects it", id.short())
                });
            }
            Decision::Placed { .. }
            | Decision::Started { .. }
            | Decision::Overdue
            | Decision::Moving => {}
            _ => _ = self.wanted.remove(&id),
        }
        None
    }
}
