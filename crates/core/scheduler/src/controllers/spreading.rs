//! Spreads a service again when a node has returned or joined.
//!
//! One instance of a system moves at a time, and it ends when its successor is ready. Only instances
//! without files on their node move, and only to a node that has been stable for a while.

use conduct_model::{BundleId, InstanceId, NodeKey, Span, Time};

use super::interface::Controller;
use super::replicas::QUICK_ENDS_MAX;
use crate::assignment::{Desired, Version};
use crate::cluster_view::ClusterView;
use crate::placement::{Crowd, Neighbours, NewInstance, can_move, place, suits};
use crate::slots::Slots;

/// A node gets instances from others when it has answered and been open for so long.
const STABLE_SPAN: Span = Span::secs(30);

/// From a change to the next look, and between looks while a better node is not stable or has no room.
const LOOK_SPAN: Span = Span::secs(3);

/// The pause after a successor has failed to start. It doubles with each failure in a row, up to five hours.
const FAILURE_SPAN: Span = Span::secs(300);
const DOUBLINGS_MAX: u32 = 6;

/// The pause before a replica returns to a node where it crashed grows to four hours.
const RETURN_DOUBLINGS_MAX: u32 = 9;

#[derive(Debug, Default)]
pub(crate) struct Spreading {
    /// The next decision of the owner, and [`ClusterView::new_offers`], at the last step.
    seen: Option<(Version, u64)>,
    next_look: Option<Time>,
    failures: u32,
    /// When an instance may go back to a node on which it crashed again and again.
    return_at: Option<Time>,
    returns: u32,
}

impl Controller for Spreading {
    fn step(&mut self, slots: &mut Slots, cluster: &mut ClusterView) {
        let now = (slots.next_version, cluster.new_offers());
        let has_changed = self.seen.replace(now) != Some(now);
        let is_due = self.next_look.take_if(|at| *at <= slots.now).is_some();
        let mut may_improve = has_changed && slots.desired.values().any(|it| may_spread(slots, it));
        if let Some(moved) = slots.move_back {
            self.follow_move(slots, moved, is_due);
            may_improve = true;
        } else if is_due {
            let found = slots.desired.iter().filter_map(|it| better_node(slots, cluster, it));
            let found: Vec<_> = found.collect();
            let moves = found.iter().filter_map(|(instance, node)| Some((*instance, (*node)?)));
            let first = moves.min_by_key(|(instance, _)| moved_after_crashes(slots, *instance));
            slots.move_back = first
                .filter(|(it, _)| !moved_after_crashes(slots, *it) || self.may_return(slots.now));
            slots.replan |= slots.move_back.is_some();
            may_improve |= !found.is_empty();
        }
        if may_improve {
            self.next_look.get_or_insert(slots.now + LOOK_SPAN);
        }
    }

    fn due(&self, _: &Slots, _: &ClusterView) -> Option<Time> {
        self.next_look
    }
}

impl Spreading {
    /// The node may be the cause of the crashes, so each return waits twice as long as the one before.
    fn may_return(&mut self, now: Time) -> bool {
        self.return_at.get_or_insert(now + STABLE_SPAN.times(1 << self.returns));
        let is_due = self.return_at.take_if(|at| *at <= now).is_some();
        self.returns = (self.returns + u32::from(is_due)).min(RETURN_DOUBLINGS_MAX);
        is_due
    }

    fn follow_move(&mut self, slots: &mut Slots, moved: (InstanceId, NodeKey), is_due: bool) {
        let (instance, target) = moved;
        let is_rejected = |bundle| {
            let rejections = slots.obstacles.rejections.get(&bundle);
            rejections.into_iter().flatten().any(|(node, ..)| *node == target)
        };
        let found = slots.assignment.find(instance).filter(|(_, it)| !it.is_stopping());
        match found.map(|(id, it)| (id.bundle, it.moving)) {
            // The instance stays, and the service has no problem.
            Some((bundle, _)) if slots.assignment.bundles[&bundle].failed_starts > 0 => {
                slots.forgive_failures(bundle);
                self.next_look = Some(slots.now + FAILURE_SPAN.times(1 << self.failures));
                self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
            }
            // The successor would start on a node that is no better.
            Some((bundle, _)) if is_rejected(bundle) => {
                self.next_look = Some(slots.now + STABLE_SPAN);
            }
            Some((_, is_moving)) if is_moving || !is_due => return,
            Some(_) => {}
            None => self.failures = 0,
        }
        (slots.move_back, slots.replan) = (None, true);
    }
}

/// Whether an instance of the same bundle has left a node because it crashed there.
fn moved_after_crashes(slots: &Slots, instance: InstanceId) -> bool {
    slots.assignment.find(instance).is_some_and(|(id, _)| {
        let mut all = slots.assignment.bundles[&id.bundle].slots.values();
        all.any(|slot| slot.quick_ends >= QUICK_ENDS_MAX)
    })
}

fn may_spread(slots: &Slots, desired: &Desired) -> bool {
    let own = &desired.requirements;
    let is_apart = || slots.desired.values().any(|it| own.is_apart_from(&it.requirements));
    own.can_overlap && !own.exclusive && (desired.scale > 1 || desired.scale == 1 && is_apart())
}

/// The most crowded instance of a bundle, if another node is less crowded. With that node, if it can
/// take the instance now.
fn better_node(
    slots: &Slots,
    cluster: &ClusterView,
    (&bundle, desired): (&BundleId, &Desired),
) -> Option<(InstanceId, Option<NodeKey>)> {
    let assigned = slots.assignment.bundles.get(&bundle).filter(|_| may_spread(slots, desired))?;
    let is_settled = assigned.failed_starts == 0
        && assigned.slots.len() == desired.scale as usize
        && assigned.slots.values().all(|slot| {
            let is_movable = |it| can_move(&slots.assignment, it, desired) && cluster.is_ready(it);
            slot.assigned().is_some_and(is_movable)
        });
    let is_followed = slots.desired.values().any(|it| it.affinity == Some(bundle));
    if !is_settled || is_followed {
        return None;
    }
    let mut neighbours =
        Neighbours::of((&slots.desired, &slots.assignment), bundle, std::iter::empty());
    let crowd = Crowd::new(cluster, &desired.requirements, &neighbours);
    let instances = assigned.instances().filter_map(|it| Some((it, cluster.node(&it.node)?)));
    let (instance, from) = instances.max_by_key(|(it, node)| (crowd.at(node), it.since))?;
    neighbours.remove_replica(from.key);
    let crowd = Crowd::new(cluster, &desired.requirements, &neighbours);
    let (new, present) = (NewInstance::first(bundle, desired), crowd.at(from));
    let mut better = cluster.nodes().filter(|it| crowd.at(it) < present);
    better.find(|it| it.open_since.is_some() && suits(cluster, it, &new))?;
    let best = place(cluster, &NewInstance { neighbours: &neighbours, ..new });
    let best = best.and_then(|it| cluster.node(&it)).filter(|it| {
        crowd.at(it) < present && it.open_since.is_some_and(|at| slots.now.since(at) >= STABLE_SPAN)
    });
    Some((instance.instance, best.map(|it| it.key)))
}
