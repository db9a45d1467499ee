//! The view of the cluster that a client of each node has, from the events of that node.
//! `checkers/events.rs` proves that it equals the node's own view.

use std::collections::VecDeque;

use conduct_model::{BundleId, InstanceId, NodeKey, SortedMap, SortedSet, Uid, Voters};
use conduct_node::QuarantineReason::Leaving;
use conduct_node::{Event, EventKind, Status, View};

use crate::machine::index_of;
use crate::time::Moment;

/// The views of all nodes. `Views::default()` has none, which saves much memory in large clusters.
#[derive(Debug, Default)]
pub struct Views {
    nodes: Vec<NodeView>,
    newest_voters: Voters,
    pub(crate) previous_voters: Voters,
    /// When a node last reported that another one returned, or is unreachable.
    returns: SortedMap<(usize, usize), VecDeque<Moment>>,
    losses: SortedMap<(usize, usize), Moment>,
}

const RETURNS_MAX: usize = 4;

/// The cluster according to one node. Machines have their numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeView {
    /// The generation of the daemon; 0 if none runs.
    pub(crate) generation: u32,
    pub quarantined: bool,
    pub voters: Voters,
    pub members: SortedMap<usize, (Uid, Status)>,
    pub bundles: SortedSet<BundleId>,
    pub instances: SortedMap<InstanceId, InstanceView>,
    /// Bundles with the machines that have their archives.
    pub archives: SortedSet<(BundleId, usize)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InstanceView {
    pub bundle: BundleId,
    pub node: usize,
    /// Whether requests are sent to the instance.
    pub serves: bool,
}

/// A bundle that proxies would have to look at again, and that [`View::changed_bundles`] leaves out.
pub(crate) fn unlisted_change(last: &View, next: &View) -> Option<BundleId> {
    let seen = |view: &View, id: BundleId| {
        let bundle = view.bundles.get(&id)?;
        let owned = bundle
            .descriptor
            .as_ref()
            .map(|own| Vec::from_iter(own.names.iter().map(|name| view.owners().allow(name, own))));
        Some((bundle.clone(), view.traffic_percent(id), view.rollout_of(id).cloned(), owned))
    };
    let listed = next.changed_bundles(last);
    let mut all = last.bundles.keys().chain(next.bundles.keys()).copied();
    all.find(|it| !listed.contains(it) && seen(last, *it) != seen(next, *it))
}

impl Views {
    pub(crate) fn new(nodes: usize) -> Views {
        Views { nodes: vec![NodeView::default(); nodes], ..Views::default() }
    }

    pub fn of(&self, node: usize) -> &NodeView {
        &self.nodes[node]
    }

    pub fn iter(&self) -> impl Iterator<Item = (usize, &NodeView)> {
        self.nodes.iter().enumerate()
    }

    /// The voters of the highest epoch that any node knows.
    pub const fn newest_voters(&self) -> &Voters {
        &self.newest_voters
    }

    /// When `node` last reported `other` as unreachable.
    pub(crate) fn lost_at(&self, node: usize, other: usize) -> Option<Moment> {
        self.losses.get(&(node, other)).copied()
    }

    /// How often `node` has reported since `since` that `other` returned.
    pub(crate) fn returns(&self, node: usize, other: usize, since: Moment) -> usize {
        let returns = self.returns.get(&(node, other)).into_iter().flatten();
        returns.filter(|at| **at >= since).count()
    }

    pub(crate) fn add_node(&mut self) {
        self.nodes.push(NodeView::default());
    }

    /// Whether the view is of an earlier daemon than this one.
    pub(crate) fn is_outdated(&self, node: usize, generation: u32) -> bool {
        let view = self.nodes.get(node);
        view.is_some_and(|view| view.generation != generation)
    }

    pub(crate) fn daemon_ended(&mut self, node: usize) {
        if let Some(view) = self.nodes.get_mut(node) {
            *view = NodeView::default();
        }
    }

    pub(crate) fn event(&mut self, now: Moment, node: usize, event: &Event) {
        if self.nodes.is_empty() {
            return;
        }
        match event.kind {
            EventKind::MemberReachable { member } => {
                let returns = self.returns.entry((node, index_of(member))).or_default();
                returns.push_back(now);
                if returns.len() > RETURNS_MAX {
                    returns.pop_front();
                }
            }
            EventKind::MemberUnreachable { member } => {
                self.losses.insert((node, index_of(member)), now);
            }
            _ => {}
        }
        self.nodes[node].apply(event);
        self.note_voters(node);
    }

    /// A new daemon has taken its first step: its disk is its first view.
    pub(crate) fn daemon_started(&mut self, node: usize, generation: u32, view: &View) {
        self.nodes[node] = NodeView { generation, ..NodeView::new(view) };
        self.note_voters(node);
    }

    fn note_voters(&mut self, node: usize) {
        let voters = &self.nodes[node].voters;
        if voters.epoch > self.newest_voters.epoch {
            self.previous_voters = std::mem::replace(&mut self.newest_voters, voters.clone());
        }
    }
}

impl NodeView {
    pub(crate) fn new(view: &View) -> NodeView {
        let mut seen = NodeView {
            // A node that departs refuses changes although it has a quorum. Its event is `Draining`.
            quarantined: view.quarantine.as_ref().is_some_and(|it| it.reason != Leaving),
            voters: Voters {
                epoch: view.voters_epoch,
                keys: view.voters.iter().copied().collect(),
            },
            bundles: view.bundles.keys().copied().collect(),
            ..NodeView::default()
        };
        for (key, member) in &view.members {
            // A node that left stays in the view for a while, though it is not a member any more.
            if member.status != Status::Left {
                let member = (member.uid, member.status);
                seen.members.insert(index_of(*key), member);
            }
        }
        for (&bundle, known) in &view.bundles {
            for (id, instance) in &known.instances {
                let view =
                    InstanceView { bundle, node: index_of(instance.node), serves: instance.active };
                seen.instances.insert(*id, view);
            }
            let copies = known.installations.iter();
            seen.archives.extend(copies.map(|node| (bundle, index_of(*node))));
        }
        seen
    }

    pub fn is_reachable(&self, member: usize) -> bool {
        self.verdict(member) == Some(Status::Alive)
    }

    pub fn verdict(&self, member: usize) -> Option<Status> {
        self.members.get(&member).map(|(_, verdict)| *verdict)
    }

    /// Whether requests are sent to the instance.
    pub fn serves(&self, instance: InstanceId) -> bool {
        self.instances.get(&instance).is_some_and(|seen| seen.serves)
    }

    fn apply(&mut self, event: &Event) {
        let mut judge = |member: &NodeKey, verdict| {
            if let Some((_, known)) = self.members.get_mut(&index_of(*member)) {
                *known = verdict;
            }
        };
        match &event.kind {
            EventKind::Quarantined { .. } => self.quarantined = true,
            EventKind::Released => self.quarantined = false,
            EventKind::VotersChanged { epoch, voters } => {
                let (epoch, keys) = (*epoch, voters.iter().copied().collect());
                self.voters = Voters { epoch, keys };
            }
            EventKind::MemberJoined { member, uid } => {
                let member = index_of(*member);
                self.members.insert(member, (*uid, Status::Alive));
            }
            EventKind::MemberReachable { member } => judge(member, Status::Alive),
            EventKind::MemberUnreachable { member } => judge(member, Status::Unreachable),
            EventKind::MemberRestarting { member } => judge(member, Status::Restarting),
            EventKind::MemberDown { member } => judge(member, Status::Down),
            EventKind::MemberLeft { member } => {
                self.members.remove(&index_of(*member));
            }
            _ => self.apply_to_bundle(event),
        }
    }

    fn apply_to_bundle(&mut self, event: &Event) {
        let Some(bundle) = event.bundle else { return };
        match (&event.kind, event.instance) {
            (EventKind::BundleAdded { .. }, _) => {
                self.bundles.insert(bundle);
            }
            (EventKind::BundleRemoved, _) => {
                self.bundles.remove(&bundle);
                self.instances.retain(|_, seen| seen.bundle != bundle);
                self.archives.retain(|(of, _)| *of != bundle);
            }
            (EventKind::InstallationAdded { on }, _) => {
                self.archives.insert((bundle, index_of(*on)));
            }
            (EventKind::InstallationRemoved { on }, _) => {
                self.archives.remove(&(bundle, index_of(*on)));
            }
            (EventKind::InstanceAdded { on }, Some(instance)) => {
                let (node, serves) = (index_of(*on), false);
                let seen = InstanceView { bundle, node, serves };
                self.instances.insert(instance, seen);
            }
            (EventKind::InstanceChanged { active, .. }, Some(instance)) => {
                if let Some(seen) = self.instances.get_mut(&instance) {
                    seen.serves = *active;
                }
            }
            (EventKind::InstanceRemoved { .. }, Some(instance)) => {
                self.instances.remove(&instance);
            }
            _ => {}
        }
    }
}
