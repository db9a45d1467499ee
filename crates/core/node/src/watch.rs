//! Events for clients that follow the cluster: instances, which of them get requests, and archives.
//!
//! Whether clients see an instance depends on the report of its node, on the status of that node,
//! and on whether its bundle is loaded. When any of these changes, the node compares the published
//! state with the present one. So a client that applies all events has the present view, in
//! whatever order the changes came.

use conduct_membership::ShortKey;
use conduct_model::{BundleId, InstanceId, NodeKey, RequestId, SortedMap, SortedSet, SystemName};
use conduct_scheduler::{InstanceState, Rollout};

use crate::cluster::{ListedInstance, Routing};
use crate::event::EventKind;
use crate::shared::{About, Shared};

/// The effect of a node's status on its instances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Reach {
    /// It is down or no member: its instances do not count.
    #[default]
    Gone,
    /// It does not answer: its instances count, and get no requests.
    Silent,
    Serving,
}

/// An instance, as published in events.
#[derive(PartialEq, Eq)]
struct Published {
    bundle: BundleId,
    state: InstanceState,
    fails_check: bool,
    passed_names: u8,
    gets_requests: bool,
}

type PublishedInstances = SortedMap<InstanceId, Published>;

#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// The last published status of each node, without nodes that are gone. Simulations have one
    /// entry per pair of nodes, so the keys are short.
    reaches: SortedMap<ShortKey, Reach>,
    /// Rises whenever other instances get requests.
    routing_version: u64,
    /// The routes that the proxy on this node has applied, if it has one.
    applied: Option<Routing>,
    /// Stopping instances on all nodes, with their nodes and the first routing version of this node
    /// that does not contain them.
    stopping: SortedMap<InstanceId, (NodeKey, u64)>,
    /// Those of this node that [`Watch::take_withdrawn`] returned.
    withdrawn: SortedSet<InstanceId>,
    /// The rollouts that have not ended, with the shares of their new releases.
    shares: SortedMap<SystemName, (RequestId, Option<u8>)>,
}

impl Watch {
    pub(crate) fn routing_version(&self) -> u64 {
        self.routing_version
    }

    /// Routes may belong to other systems now, or have other settings.
    pub(crate) fn routes_changed(&mut self) {
        self.routing_version += 1;
    }

    pub(crate) fn set_rollout(&mut self, system: &SystemName, rollout: Option<&Rollout>) {
        let now = rollout.filter(|it| !it.has_ended()).map(|it| (it.id, it.new_percent()));
        let before = match now {
            Some(share) => self.shares.insert(system.clone(), share),
            None => self.shares.remove(system),
        };
        self.routing_version += u64::from(before != now);
    }

    pub(crate) fn applied(&self) -> Option<&Routing> {
        self.applied.as_ref()
    }

    /// Notes the status of all members when the daemon starts, without events.
    pub(crate) fn begin(&mut self, shared: &Shared) {
        let members = shared.membership.members().map(|member| member.key);
        let reaches = members.map(|node| (ShortKey::of(&node), reach(shared, &node)));
        self.reaches = reaches.filter(|(_, it)| *it != Reach::Gone).collect();
    }

    fn published_reach(&self, shared: &Shared, node: &NodeKey) -> Reach {
        match *node == shared.me {
            true => Reach::Serving,
            false => {
                let reach = self.reaches.get(&ShortKey::of(node));
                reach.copied().unwrap_or_default()
            }
        }
    }

    /// A node reports other instances on a page than before.
    pub(crate) fn instances_changed(
        &mut self,
        shared: &mut Shared,
        node: NodeKey,
        page: u8,
        before: &[ListedInstance],
    ) {
        let reach = self.published_reach(shared, &node);
        let is_known = |bundle: &BundleId| shared.cluster.is_loaded(bundle);
        let was = published(before, reach, is_known);
        let is = published(shared.cluster.instances_on_page(&node, page), reach, is_known);
        self.publish(shared, node, &was, &is);
        let listed = shared.cluster.instances_on_page(&node, page);
        let stopping = listed.filter(|it| it.scheduled.state == InstanceState::Stopping);
        let stopping: SortedSet<InstanceId> = stopping.map(ListedInstance::id).collect();
        self.stopping.retain(|instance, (of, _)| {
            *of != node || ListedInstance::page(*instance) != page || stopping.contains(instance)
        });
        for instance in stopping {
            let since = (node, self.routing_version);
            self.stopping.entry(instance).or_insert(since);
        }
    }

    /// The status of a node changed.
    pub(crate) fn node_changed(&mut self, shared: &mut Shared, node: NodeKey) {
        let (before, now) = (self.published_reach(shared, &node), reach(shared, &node));
        if before == now {
            return;
        }
        match now {
            Reach::Gone => self.reaches.remove(&ShortKey::of(&node)),
            now => self.reaches.insert(ShortKey::of(&node), now),
        };
        let is_known = |bundle: &BundleId| shared.cluster.is_loaded(bundle);
        let was = published(shared.cluster.instances_on(&node), before, is_known);
        let is = published(shared.cluster.instances_on(&node), now, is_known);
        let installation = match (before, now) {
            (Reach::Gone, _) => Some(EventKind::InstallationAdded { on: node }),
            (_, Reach::Gone) => Some(EventKind::InstallationRemoved { on: node }),
            _ => None,
        };
        self.publish(shared, node, &was, &is);
        if let Some(kind) = installation
            && let Some(known) = shared.cluster.nodes.get(&node)
        {
            let bundles = shared.cluster.loaded_bundles();
            let bundles = bundles.filter(|bundle| shared.cluster.has_all(known, bundle));
            for bundle in bundles.collect::<Vec<_>>() {
                shared.publish_about(bundle, kind.clone());
            }
        }
    }

    /// A bundle is loaded now; its instances and archives may be known already.
    pub(crate) fn bundle_loaded(&mut self, shared: &mut Shared, bundle: BundleId) {
        self.bundle_changed(shared, bundle, true);
        for on in shared.cluster.nodes_with_archives(&bundle).collect::<Vec<_>>() {
            if self.published_reach(shared, &on) != Reach::Gone {
                shared.publish_about(bundle, EventKind::InstallationAdded { on });
            }
        }
    }

    /// A bundle is no longer loaded. Call it before [`EventKind::BundleRemoved`].
    pub(crate) fn bundle_unloaded(&mut self, shared: &mut Shared, bundle: BundleId) {
        self.bundle_changed(shared, bundle, false);
    }

    fn bundle_changed(&mut self, shared: &mut Shared, bundle: BundleId, is_loaded: bool) {
        for node in shared.cluster.nodes.keys().copied().collect::<Vec<_>>() {
            let reach = self.published_reach(shared, &node);
            let instances = shared.cluster.instances_on(&node);
            let instance = published(instances, reach, |other| *other == bundle);
            let (was, is) = match is_loaded {
                true => (PublishedInstances::new(), instance),
                false => (instance, PublishedInstances::new()),
            };
            self.publish(shared, node, &was, &is);
        }
    }

    /// A node has received, or lost, all archives of these bundles.
    pub(crate) fn archives_changed(
        &mut self,
        shared: &mut Shared,
        on: NodeKey,
        got: &[BundleId],
        lost: &[BundleId],
    ) {
        if self.published_reach(shared, &on) == Reach::Gone {
            return;
        }
        for bundle in got {
            shared.publish_about(*bundle, EventKind::InstallationAdded { on });
        }
        for bundle in lost {
            shared.publish_about(*bundle, EventKind::InstallationRemoved { on });
        }
    }

    fn publish(
        &mut self,
        shared: &mut Shared,
        on: NodeKey,
        was: &PublishedInstances,
        is: &PublishedInstances,
    ) {
        let gone = was.iter().filter(|(id, _)| !is.contains_key(id));
        let mut events: Vec<_> = gone
            .map(|(id, instance)| (instance.bundle, *id, EventKind::InstanceRemoved { on }))
            .collect();
        for (id, instance) in is {
            let before = was.get(id);
            if before.is_none() {
                events.push((instance.bundle, *id, EventKind::InstanceAdded { on }));
            }
            if before.map_or(instance.gets_requests, |before| before != instance) {
                let active = instance.gets_requests;
                events.push((instance.bundle, *id, EventKind::InstanceChanged { on, active }));
            }
        }
        if !events.is_empty() {
            self.routing_version += 1;
        }
        for (bundle, instance, kind) in events {
            shared.publish_about(About::from((bundle, instance)), kind);
        }
    }

    /// The proxy on this node has applied this routing version. Returns whether other nodes need to
    /// know.
    pub(crate) fn routing_applied(&mut self, version: u64) -> bool {
        let stopping = self.stopping.iter();
        let withdrawn: Vec<InstanceId> = stopping
            .filter(|(_, (_, since))| *since <= version)
            .map(|(instance, _)| *instance)
            .collect();
        let is_same = |applied: &Routing| applied.withdrawn == withdrawn;
        if self.applied.as_ref().is_some_and(is_same) {
            return false;
        }
        self.applied = Some(Routing { version, withdrawn });
        true
    }

    /// The stopping instances of this node that no answering proxy sends requests to any more, each
    /// of them once.
    pub(crate) fn take_withdrawn(&mut self, shared: &Shared) -> Vec<InstanceId> {
        let Watch { stopping, withdrawn, .. } = self;
        withdrawn.retain(|instance| stopping.contains_key(instance));
        let own = stopping.iter().filter(|(_, (node, _))| *node == shared.me);
        let gets_none = |instance: &InstanceId| {
            !shared.cluster.nodes.iter().any(|(node, known)| {
                let routing = known.routing.as_ref();
                routing.is_some_and(|it| !it.withdrawn.contains(instance))
                    && shared.serves(node)
                    && (*node == shared.me || shared.is_shown_to_others(*instance))
            })
        };
        let own = own.map(|(instance, _)| *instance).filter(gets_none);
        own.filter(|instance| withdrawn.insert(*instance)).collect()
    }
}

fn reach(shared: &Shared, node: &NodeKey) -> Reach {
    match (shared.serves(node), shared.counts(node)) {
        (true, _) => Reach::Serving,
        (false, true) => Reach::Silent,
        (false, false) => Reach::Gone,
    }
}

fn published<'a>(
    instances: impl IntoIterator<Item = &'a ListedInstance>,
    reach: Reach,
    is_known: impl Fn(&BundleId) -> bool,
) -> PublishedInstances {
    let is_known_here = |it: &&ListedInstance| {
        reach != Reach::Gone && it.scheduled.state.takes_room() && is_known(&it.scheduled.bundle)
    };
    let instance = instances.into_iter().filter(is_known_here).map(|instance| {
        let published = Published {
            bundle: instance.scheduled.bundle,
            state: instance.scheduled.state.clone(),
            fails_check: instance.fails_check,
            passed_names: instance.passed_names,
            gets_requests: instance.is_ready() && reach == Reach::Serving,
        };
        (instance.id(), published)
    });
    instance.collect()
}
