//! A client that takes a snapshot and applies all events has the same view as the node.

use std::fmt::Debug;

use conduct_model::SortedMap;
use conduct_node::Status;

use super::rules::Rules;
use crate::fact::Fact;
use crate::views::NodeView;
use crate::world::{Checker, World};

pub(super) fn rules(rules: &mut Rules) {
    rules.always("the events of a node add up to its state", EventStream::default());
}

/// The events of a daemon are numbered without gaps, and lead to its present view.
#[derive(Default)]
struct EventStream {
    next: SortedMap<usize, u64>,
    turn: usize,
}

impl Checker for EventStream {
    fn fact(&mut self, _: &World, node: usize, fact: &Fact<'_>) -> Option<String> {
        match fact {
            Fact::DaemonEnded => {
                self.next.remove(&node);
                None
            }
            Fact::Published(event) => {
                let number = event.sequence;
                let next = self.next.insert(node, number + 1)?;
                (number != next).then(|| format!("n{node} published event {number}, not {next}"))
            }
            _ => None,
        }
    }

    fn look(&mut self, world: &World) -> Option<String> {
        match world.looks.is_multiple_of(50) {
            true => self.finish(world),
            false => None,
        }
    }

    /// One node after the other.
    fn finish(&mut self, world: &World) -> Option<String> {
        self.turn = (self.turn + 1) % world.machines.len();
        let node = self.turn;
        let view = world.views.of(node);
        let machine = &world.machines[node];
        if !machine.is_awake() || view.generation != machine.generation {
            return None;
        }
        let known = NodeView::new(&world.view(node)?);
        let verdicts = |view: &NodeView| -> SortedMap<usize, Status> {
            view.members.iter().map(|(member, (_, verdict))| (*member, *verdict)).collect()
        };
        let difference = differ(&view.quarantined, &known.quarantined)
            .or_else(|| differ(&view.voters, &known.voters))
            .or_else(|| differ(&view.bundles, &known.bundles))
            .or_else(|| differ(&view.instances, &known.instances))
            .or_else(|| differ(&view.archives, &known.archives))
            .or_else(|| differ(&verdicts(view), &verdicts(&known)))?;
        Some(format!("the events of n{node} do not add up to its state: {difference}"))
    }
}

fn differ<T: PartialEq + Debug>(view: &T, known: &T) -> Option<String> {
    (view != known).then(|| format!("{view:?} and {known:?}"))
}
