//! An agent harms only what runs on it, also with a changed program. All other rules hold beside a
//! hostile agent too: this one looks for the traces of its lies.

use conduct_node::hostile::{FORGED_INSTANCE, FORGED_NAME};
use conduct_node::{Duty, EventKind};
use conduct_state::{Rank, RecordKey};

use super::rules::Rules;
use crate::fact::Fact;
use crate::machine::index_of;
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("an agent harms only what runs on it", NoLieIsBelieved);
}

struct NoLieIsBelieved;

impl Checker for NoLieIsBelieved {
    fn fact(&mut self, world: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        let Fact::Published(event) = fact else {
            return None;
        };
        match &event.kind {
            EventKind::VotersChanged { voters, .. } => {
                let agent =
                    voters.iter().map(|key| index_of(*key)).find(|it| world.is_agent(*it))?;
                Some(format!("n{node} says that the agent n{agent} votes"))
            }
            EventKind::InstanceAdded { on } if world.is_agent(index_of(*on)) => {
                let (instance, on) = (event.instance?, index_of(*on));
                let is_of_other = |other: usize| world.instance(other, instance).is_some();
                let is_forged =
                    instance == FORGED_INSTANCE || world.others(&[on]).into_iter().any(is_of_other);
                is_forged.then(|| format!("n{node} believes that n{on} runs {}", instance.short()))
            }
            _ => None,
        }
    }

    fn look(&mut self, world: &World) -> Option<String> {
        let has_agents = || (0..world.machines.len()).any(|node| world.is_agent(node));
        if !world.looks.is_multiple_of(10) || !has_agents() {
            return None;
        }
        world.everyone().into_iter().find_map(|node| believed_lie(world, node))
    }
}

fn believed_lie(world: &World, node: usize) -> Option<String> {
    let forged = world.node(node)?.state().records().find(|record| {
        let is_by_agent = record.stamp().is_some_and(|it| world.is_agent(index_of(it.node)));
        let is_named = matches!(record.key(), RecordKey::Object(_, name) if **name == *FORGED_NAME);
        is_by_agent || is_named || record.rank() == Rank::Counted(u64::MAX, u64::MAX)
    });
    if let Some(record) = forged {
        return Some(format!("n{node} has a record of an agent: {}", record.key()));
    }
    let view = world.view(node)?;
    let mut members = view.members.iter().map(|(key, member)| (index_of(*key), member.duty));
    let (agent, _) =
        members.find(|(it, duty)| world.is_agent(*it) && *duty != Some(Duty::Agent))?;
    Some(format!("n{node} says that the agent n{agent} is a core node"))
}
