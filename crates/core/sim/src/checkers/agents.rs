//! Checks that a compromised agent can affect only its own instances, by looking for forged data
//! that a node has accepted. The simulator's other checks also stay active during the attack.

use conduct_node::hostile::{FORGED_INSTANCE, FORGED_NAME};
use conduct_node::{EventKind, NodeType};
use conduct_state::{Rank, RecordKey};

use super::rules::Rules;
use crate::fact::Fact;
use crate::machine::index_of;
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("an agent harms only what runs on it", NoForgeryAccepted);
}

struct NoForgeryAccepted;

impl Checker for NoForgeryAccepted {
    fn on_fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };

        match &event.kind {
            EventKind::VotersChanged { voters, .. } => {
                let agent =
                    voters.iter().map(|key| index_of(*key)).find(|voter| world.is_agent(*voter))?;
                Some(format!("n{node} lists agent n{agent} as a voter"))
            }
            EventKind::InstanceAdded { on } if world.is_agent(index_of(*on)) => {
                let instance = event.instance?;
                let on = index_of(*on);
                let runs_on = |other: usize| world.instance(other, instance).is_some();
                let is_forged =
                    instance == FORGED_INSTANCE || world.others(&[on]).into_iter().any(runs_on);
                is_forged.then(|| {
                    format!("n{node} accepted a forged report that n{on} runs {}", instance.short())
                })
            }
            _ => None,
        }
    }

    fn on_tick(&mut self, world: &World) -> Option<String> {
        let has_agents = || (0..world.machines.len()).any(|node| world.is_agent(node));
        if !world.ticks.is_multiple_of(10) || !has_agents() {
            return None;
        }
        world.count_check();
        world.all_nodes().into_iter().find_map(|node| find_accepted_forgery(world, node))
    }
}

fn find_accepted_forgery(world: &World, node: usize) -> Option<String> {
    let forged = world.node(node)?.state().records().find(|record| {
        let is_by_agent = record.stamp().is_some_and(|stamp| world.is_agent(index_of(stamp.node)));
        let is_named = matches!(record.key(), RecordKey::Object(_, name) if **name == *FORGED_NAME);
        is_by_agent || is_named || record.rank() == Rank::Counted(u64::MAX, u64::MAX)
    });
    if let Some(record) = forged {
        return Some(format!("n{node} stores a record forged by an agent: {}", record.key()));
    }

    let view = world.view(node)?;
    let mut members = view.members.iter().map(|(key, member)| (index_of(*key), member.node_type));
    let (agent, _) = members.find(|(member, node_type)| {
        world.is_agent(*member) && *node_type != Some(NodeType::Agent)
    })?;
    Some(format!("n{node} lists agent n{agent} as a core node"))
}
