//! What nodes report, and what this node knows of all of them: which are reachable, what each
//! offers, and what runs there.

use std::net::IpAddr;
use std::sync::Arc;

use conduct_model::runtime::{ComponentKind, Disk, MirrorState, Seed};
use conduct_model::{
    BundleId, Constraint, InstanceId, NodeKey, Resources, Roles, SortedMap, SortedSet, Span,
    SystemName, Time, VolumeCopy, VolumeEpoch, VolumeId, VolumeName,
};
use serde::{Deserialize, Serialize};

use crate::assignment::{
    Assigned, ComponentKinds, Location, Phase, Requirements, Termination, Version, WHY_BYTES_MAX,
    hash_of_node, shortened,
};
use crate::quotas::Ledger;

/// An instance, as its node reports it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportedInstance {
    pub id: InstanceId,
    pub bundle: BundleId,
    pub state: InstanceState,
    pub revision: Revision,
    /// Known once it was started.
    pub address: Option<Arc<Seed>>,
    /// It runs with an earlier value of a secret, and needs a restart to get the present one.
    pub is_outdated: bool,
}

/// Orders what one node reports: the higher revision is true.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Revision {
    /// Of the node.
    pub generation: u64,
    /// Counts the changes within the generation.
    pub change: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstanceState {
    /// Its archives are fetched and unpacked. It has no process.
    Preparing,
    /// It waits for the start gate. It has no process.
    Prepared,
    /// It has a process, which has not signalled yet.
    Starting,
    /// It signalled that it is ready.
    Ready,
    /// It was ready, and its checks failed as often as its bundle allows.
    Unhealthy,
    /// It gets no more requests, then SIGTERM.
    Stopping,
    /// No process of it is left.
    Ended(Termination),
}

/// What a node offers to new instances.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Offer {
    pub revision: Revision,
    /// Why it takes no instances, if so.
    pub closed: Option<Closed>,
    /// Its daemon has just started and is still asking for its instances: one that it does not
    /// report may live.
    pub adopting: bool,
    pub roles: Roles,
    pub kinds: ComponentKinds,
    /// What it gives to instances, all together.
    pub capacity: Resources,
    /// What of it is neither used nor reserved.
    pub free: Resources,
    /// For constraints. `None` until the node has reported.
    pub address: Option<IpAddr>,
    pub copies: Copies,
    /// The voter that writes the report of an agent sets this.
    pub is_agent: bool,
}

/// The copies of volumes that a node has, or works on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Copies(Arc<SortedMap<SystemName, SortedMap<VolumeName, CopyStates>>>);

type CopyStates = SortedMap<VolumeEpoch, CopyState>;

/// The source of a move reports its progress under the epoch of the new copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyState {
    /// The node creates it, or receives it.
    Incomplete,
    Complete {
        is_full: bool,
    },
    Sending {
        is_final: bool,
    },
    Sent {
        is_final: bool,
    },
    Failed(Arc<str>),
    Deleting,
    /// One of the two copies of a mirrored volume.
    Mirrored(MirrorState),
}

/// Why no instance can start on a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeWait {
    pub volume: VolumeId,
    pub problem: VolumeProblem,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VolumeProblem {
    NotCreated,
    /// It is created on, moved to, or restored on this node.
    Changing(NodeKey),
    /// Its last user has not ended yet.
    Stopping,
    /// By the bundle with this name.
    InUse {
        by: Arc<str>,
    },
    NodeDown(NodeKey),
    /// Its node does not have the present copy.
    Missing(NodeKey),
    NotRestored,
    /// This copy is newer than all that the assignment knows.
    UnknownCopy(Location),
    /// The bundle also needs this volume, which is on another node.
    Apart {
        other: VolumeName,
    },
    /// Its primary is lost, and this mirror may lack acknowledged writes.
    Outdated {
        primary: NodeKey,
        mirror: Location,
    },
    /// This node cannot use its copy, for this reason.
    Unusable(NodeKey, Arc<str>),
    /// It is new, and its mirror on this node is not current yet.
    Mirroring(NodeKey),
    /// It is new, and no node can take its mirror. With the reasons against the first few.
    NoMirror(Vec<(NodeKey, Rejection)>),
    /// The replica on this node is becoming the primary.
    FailingOver(NodeKey),
    /// This copy has rebooted, and the other one, which may be newer, is unavailable.
    Unverified {
        copy: Location,
        other: NodeKey,
    },
    /// DRBD says that this replica is newer than the primary, and the assignment does not.
    NewerReplica(Location),
}

/// Why a node takes no new instances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Closed {
    CoreOnly,
    /// It leaves, shuts down, or is drained by force: its instances stop even if they can run nowhere
    /// else.
    Emptying,
    /// Its instances are moved to other nodes, as far as they can run there.
    Draining,
    Quarantined,
    /// As in [`Offer::adopting`].
    Adopting,
    DiskFailing,
}

/// The first thing that stands against running an instance on a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Rejection {
    Unreachable,
    /// Its daemon is gone and expected back.
    Restarting,
    Down,
    /// It came and went, and has to stay for a while first.
    Flapping,
    /// It has not reported yet.
    Unreported,
    Closed(Closed),
    Kinds {
        lacking: ComponentKinds,
    },
    Roles {
        needed: Roles,
        rule: RoleMatching,
    },
    /// It runs as many instances of the bundle as may share a node.
    MaxPerNode {
        /// What people call the bundle.
        name: Arc<str>,
        max_per_node: u32,
    },
    /// The bundle beside which it has to run does not run there.
    Affinity {
        name: Arc<str>,
    },
    Short {
        of: Resource,
        /// In the resource's unit.
        needed: u64,
        free: u64,
    },
    /// It runs as many instances as a node may.
    Full {
        instances: u64,
    },
    /// Its system has as many instances as one may, wherever they are.
    SystemFull,
    Constraint(Constraint),
    /// The volumes of the bundle are on another node.
    VolumeElsewhere,
    /// It does not have the present copy of this volume.
    VolumeMissing(VolumeName),
    /// Another instance may still write to this volume.
    VolumeInUse(VolumeName),
    /// It could not create a volume.
    VolumeFailed {
        why: Arc<str>,
    },
    TooManyVolumes,
    /// The two copies of a volume are both on core nodes, or both on agents.
    NoPartner,
    /// It has this other numbered replica of the service.
    Sibling {
        name: Arc<str>,
    },
    /// The volume that should move is there.
    HasVolume,
    /// The bundle needs a feature that its version does not know.
    TooOld,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Resource {
    /// In thousandths of a processor.
    Cpu,
    /// In bytes.
    Memory,
    /// In bytes.
    Disk,
}

/// Whether and how the roles of bundles and nodes must agree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum RoleMatching {
    /// Roles are only shown.
    #[default]
    Off,
    /// A node needs every role of the bundle.
    All,
    /// A node needs at least one of them.
    Any,
}

// Between the owner of a system and the nodes that run its instances.

/// Sent again until the node reports that it is done. An order that comes twice does nothing new.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Order {
    pub system: SystemName,
    /// The confirmed decision behind it. A node refuses orders of an earlier decision than the latest
    /// that it knows.
    pub version: Version,
    pub instance: InstanceId,
    pub action: Action,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Admit the instance, fetch and unpack its archives.
    Prepare {
        bundle: BundleId,
        requirements: Arc<Requirements>,
        /// The only copies that it may use.
        volumes: SortedMap<VolumeName, VolumeEpoch>,
    },
    /// Start its process: it holds the start gate.
    Start {
        /// When the node last said that it was prepared. An order that was long on its way is
        /// refused by that, and starts no process.
        prepared_at: Time,
        /// The running instances of its system, oldest first.
        seeds: Vec<Seed>,
    },
    /// Keep callers away, then end it.
    Stop,
    /// Only report it.
    Report,
}

/// What a node reports to an owner at once. The records that it writes for everybody come later.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Updates {
    pub revision: Revision,
    /// What of the node is neither used nor reserved.
    pub free: Resources,
    pub updates: Vec<Update>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Update {
    pub system: SystemName,
    pub instance: InstanceId,
    pub report: InstanceReport,
}

/// What a node says of an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstanceReport {
    Admitted {
        instance: ReportedInstance,
        /// While it waits for the start gate: what [`Action::Start`] has to repeat.
        prepared_at: Option<Time>,
        /// The number of the epoch whose owner the node obeys.
        epoch: u64,
    },
    Rejected(Rejection),
    /// The node does not have it, and obeys no earlier order for it.
    Unknown,
    /// As `Unknown`, but the node has lost records: a process may run on until its lease ends.
    Orphaned,
    /// The node is still asking for its instances.
    Adopting,
    /// The order was of an earlier decision than this one.
    Superseded(Version),
}

impl Action {
    /// The oldest [`Action::Start`] that is obeyed: bounds how long after an owner's last look a
    /// process may begin to start.
    pub const PREPARED_SPAN_MAX: Span = Span::secs(1);
}

/// After this time the last lease of a daemon that is gone has surely ended its instances.
pub const LEASE_SPAN_MAX: Span = Span::secs(16);

impl Copies {
    /// A node gets no more than this many, so that its report fits into one record.
    const COUNT_MAX: usize = 500;

    pub fn get(&self, copy: &VolumeCopy) -> Option<&CopyState> {
        self.0.get(&copy.volume.system)?.get(&copy.volume.name)?.get(&copy.epoch)
    }

    /// Returns whether that changed anything.
    pub fn set(&mut self, copy: &VolumeCopy, state: Option<CopyState>) -> bool {
        if self.get(copy) == state.as_ref() {
            return false;
        }
        let systems = Arc::make_mut(&mut self.0);
        let volumes = systems.entry(copy.volume.system.clone()).or_default();
        let states = volumes.entry(copy.volume.name.clone()).or_default();
        match state {
            Some(state) => states.insert(copy.epoch, state),
            None => states.remove(&copy.epoch),
        };
        volumes.retain(|_, states| !states.is_empty());
        systems.retain(|_, volumes| !volumes.is_empty());
        true
    }

    pub fn iter(&self) -> impl Iterator<Item = (VolumeCopy, &CopyState)> {
        let volumes =
            self.0.iter().flat_map(|(system, all)| all.iter().map(move |it| (system, it)));
        volumes.flat_map(|(system, (name, states))| {
            let volume = || VolumeId { system: system.clone(), name: name.clone() };
            states
                .iter()
                .map(move |(&epoch, state)| (VolumeCopy { volume: volume(), epoch }, state))
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.values().flat_map(SortedMap::values).map(SortedMap::len).sum::<usize>()
            >= Copies::COUNT_MAX
    }

    fn of(&self, system: &SystemName, name: &VolumeName) -> Option<&CopyStates> {
        self.0.get(system)?.get(name)
    }

    /// The systems whose copies differ.
    pub(crate) fn differences(&self, other: &Copies) -> SortedSet<SystemName> {
        let systems = self.0.keys().chain(other.0.keys());
        systems.filter(|system| self.0.get(*system) != other.0.get(*system)).cloned().collect()
    }
}

impl CopyState {
    pub fn failed(why: &str) -> CopyState {
        CopyState::Failed(shortened(why, WHY_BYTES_MAX))
    }

    /// Whether an operator could use it.
    pub fn is_complete(&self) -> bool {
        match self {
            CopyState::Mirrored(it) => {
                !matches!(it.device.disk, Disk::Incomplete | Disk::Unflushed)
            }
            _ => self.is_whole(),
        }
    }

    /// The same, and its node knows of no damage.
    pub fn is_whole(&self) -> bool {
        matches!(self, CopyState::Complete { .. })
            || self.mirrored().is_some_and(|it| it.device.disk == Disk::Whole)
    }

    pub(crate) fn is_unverified(&self) -> bool {
        self.mirrored().is_some_and(|state| state.device.disk == Disk::Unverified)
    }

    pub fn has_disk_fault(&self) -> bool {
        self.mirrored().is_some_and(|state| state.device.has_disk_fault())
    }

    pub fn is_full(&self) -> bool {
        *self == CopyState::Complete { is_full: true }
            || self.mirrored().is_some_and(|it| it.is_full)
    }

    pub const fn mirrored(&self) -> Option<&MirrorState> {
        match self {
            CopyState::Mirrored(state) => Some(state),
            _ => None,
        }
    }

    /// With texts of the length that reports allow.
    pub fn shortened(self) -> CopyState {
        match self {
            CopyState::Failed(why) => CopyState::failed(&why),
            CopyState::Mirrored(state) => {
                let problem = state.problem.map(|why| shortened(&why, WHY_BYTES_MAX));
                CopyState::Mirrored(MirrorState { problem, ..state })
            }
            other => other,
        }
    }
}

impl VolumeProblem {
    /// Whether it needs an operator or another node. The others end by themselves.
    pub const fn lasts(&self) -> bool {
        !matches!(
            self,
            VolumeProblem::NotCreated
                | VolumeProblem::Changing(_)
                | VolumeProblem::Stopping
                | VolumeProblem::Mirroring(_)
                | VolumeProblem::FailingOver(_)
        )
    }
}

impl InstanceState {
    pub const fn has_process(&self) -> bool {
        !matches!(
            self,
            InstanceState::Preparing | InstanceState::Prepared | InstanceState::Ended(_)
        )
    }

    /// Whether it takes room on its node.
    pub const fn takes_room(&self) -> bool {
        !matches!(self, InstanceState::Ended(_))
    }
}

/// The nodes as owners see them: who answers, what is left there, and what runs there.
///
/// All owners on one node share it, so two systems are not promised the same room. Owners on
/// other nodes may be, and then the node rejects the second instance.
#[derive(Clone, Debug)]
pub struct ClusterView {
    role_matching: RoleMatching,
    nodes: SortedMap<NodeKey, Node>,
    /// Nodes that came and went, by the time from which on they get instances again.
    flapping: SortedSet<(Time, NodeKey)>,
    /// Nodes that an operator drains. Their own reports say so only later.
    pub(crate) drain_requests: SortedSet<NodeKey>,
    pub(crate) ledger: Ledger,
    changes: u64,
    new_offers: u64,
    now: Time,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeStatus {
    Reachable,
    /// It gets no new instances, and what it runs still counts.
    Unreachable,
    /// Its daemon is gone while its host answers: as `Unreachable`.
    Restarting,
    /// A quorum gave it up, or it left: what it ran does not count.
    Down {
        /// When this node learned that, by its own clock.
        since: Time,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) key: NodeKey,
    pub(crate) hash: u64,
    pub(crate) status: NodeStatus,
    /// When it was down the last time.
    down_at: Option<Time>,
    /// It gets no instances before; [`Time::NEVER`] while it is down.
    pub(crate) flapping_until: Option<Time>,
    /// Since when it has answered and taken instances without a break.
    pub(crate) open_since: Option<Time>,
    /// When it last became reachable.
    pub(crate) returned_at: Option<Time>,
    pub(crate) has_reported: bool,
    pub(crate) offer: Offer,
    /// Of its last report that named all its instances.
    listed: Revision,
    pub(crate) instances: SortedMap<InstanceId, ReportedInstance>,
    /// For instances that the node does not report yet.
    pub(crate) reserved: SortedMap<InstanceId, (BundleId, Resources)>,
    /// What it offers, less what is reserved.
    pub(crate) free: Resources,
    /// How much of its scarcest resource is taken, from 0 to [`LOAD_MAX`].
    pub(crate) load: u32,
}

/// The load of a node that has nothing left of a resource.
pub(crate) const LOAD_MAX: u32 = 10_000;

/// A node that is down twice within this time is flapping.
const FLAPPING_SPAN: Span = Span::secs(60);

/// How long a flapping node has to stay before it gets an instance.
const STAY_SPAN: Span = Span::secs(10);

impl ClusterView {
    pub const fn new(role_matching: RoleMatching) -> ClusterView {
        ClusterView {
            role_matching,
            nodes: SortedMap::new(),
            flapping: SortedSet::new(),
            drain_requests: SortedSet::new(),
            ledger: Ledger { quotas: SortedMap::new(), reserved: SortedMap::new() },
            changes: 0,
            new_offers: 0,
            now: Time::ZERO,
        }
    }

    /// Rises whenever something may fit that did not fit before.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Rises whenever a node comes, opens, or offers something else than before: a reason to
    /// start again what failed, unlike room that comes and goes with the failing itself.
    pub(crate) const fn new_offers(&self) -> u64 {
        self.new_offers
    }

    pub const fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub(crate) const fn role_matching(&self) -> RoleMatching {
        self.role_matching
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// All nodes, in a circle.
    pub(crate) fn nodes_from(&self, first: NodeKey) -> impl Iterator<Item = &Node> {
        self.nodes.range(first..).chain(self.nodes.range(..first)).map(|(_, node)| node)
    }

    pub(crate) fn node(&self, key: &NodeKey) -> Option<&Node> {
        self.nodes.get(key)
    }

    /// `None` if the node is unknown.
    pub(crate) fn status(&self, node: &NodeKey) -> Option<NodeStatus> {
        self.nodes.get(node).map(|node| node.status)
    }

    pub(crate) fn is_reachable(&self, node: &NodeKey) -> bool {
        self.status(node) == Some(NodeStatus::Reachable)
    }

    /// Whether a node is down, or no member any more.
    pub(crate) fn is_gone(&self, node: &NodeKey) -> bool {
        matches!(self.status(node), None | Some(NodeStatus::Down { .. }))
    }

    /// Whether its instances move to other nodes. A node that is silent as well is judged by that.
    pub(crate) fn is_drained(&self, node: &NodeKey) -> bool {
        self.is_reachable(node)
            && matches!(self.closed(node), Some(Closed::Draining | Closed::Emptying))
    }

    pub(crate) fn closed(&self, node: &NodeKey) -> Option<Closed> {
        self.nodes.get(node)?.closed()
    }

    pub(crate) fn instance(
        &self,
        node: &NodeKey,
        instance: InstanceId,
    ) -> Option<&ReportedInstance> {
        self.nodes.get(node)?.instances.get(&instance)
    }

    pub(crate) fn is_ready(&self, assigned: &Assigned) -> bool {
        let reported = self.instance(&assigned.node, assigned.instance);
        assigned.phase == Phase::Running
            && self.is_reachable(&assigned.node)
            && reported.is_some_and(|it| it.state == InstanceState::Ready)
    }

    /// What all nodes report of a volume, also those that are down.
    pub(crate) fn copies<'a>(
        &'a self,
        system: &SystemName,
        name: &VolumeName,
    ) -> impl Iterator<Item = (Location, &'a CopyState)> {
        self.nodes().flat_map(|node| {
            let states = node.offer.copies.of(system, name).into_iter().flatten();
            states.map(|(&epoch, state)| (Location { node: node.key, epoch }, state))
        })
    }

    /// As [`ClusterView::copies`], but an agent counts only if the volume is on it. Otherwise it could
    /// stop any volume by reporting a newer copy.
    pub(crate) fn believed_copies<'a>(
        &'a self,
        (system, name): (&SystemName, &VolumeName),
        present: Option<Location>,
    ) -> impl Iterator<Item = (Location, &'a CopyState)> {
        self.copies(system, name).filter(move |(copy, _)| {
            present.is_some_and(|it| it.node == copy.node) || !self.is_agent(&copy.node)
        })
    }

    pub(crate) fn offers(&self, node: &NodeKey, kind: ComponentKind) -> bool {
        self.nodes.get(node).is_some_and(|node| node.offer.kinds.has(kind))
    }

    pub(crate) fn is_agent(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|node| node.offer.is_agent)
    }

    pub(crate) fn copy(
        &self,
        at: Location,
        system: &SystemName,
        name: &VolumeName,
    ) -> Option<&CopyState> {
        self.nodes.get(&at.node)?.offer.copies.of(system, name)?.get(&at.epoch)
    }

    /// Whether a node that answers has the whole copy.
    pub(crate) fn has_complete(
        &self,
        at: Location,
        system: &SystemName,
        name: &VolumeName,
    ) -> bool {
        self.is_reachable(&at.node) && self.copy(at, system, name).is_some_and(CopyState::is_whole)
    }

    /// Whether a node has listed its copies, and this one is not among them.
    pub(crate) fn lacks(&self, at: Location, system: &SystemName, name: &VolumeName) -> bool {
        let node = self.nodes.get(&at.node);
        node.is_some_and(|node| node.has_reported && !node.offer.adopting)
            && self.copy(at, system, name).is_none()
    }

    pub fn set_status(&mut self, now: Time, key: NodeKey, status: NodeStatus) {
        self.update(key, |node| node.set_status(now, status));
        let until = self.nodes.get(&key).and_then(|node| node.flapping_until);
        self.flapping.extend(until.filter(|at| *at < Time::NEVER).map(|at| (at, key)));
    }

    pub(crate) const fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    /// Of the last report of a node.
    pub(crate) fn generation(&self, node: &NodeKey) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.offer.revision.generation)
    }

    /// Lets flapping nodes in that have stayed long enough.
    pub(crate) fn tick(&mut self, now: Time) {
        while self.flapping.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, key)) = self.flapping.pop_first() else {
                return;
            };
            if self.nodes.contains_key(&key) {
                self.update(key, |node| {
                    node.flapping_until = node.flapping_until.filter(|at| *at > now);
                });
            }
        }
    }

    /// When [`ClusterView::tick`] has something to do.
    pub(crate) fn next_due(&self) -> Option<Time> {
        self.flapping.first().map(|(at, _)| *at)
    }

    /// A node reports itself. Returns the bundles whose instances changed.
    pub fn report(
        &mut self,
        key: NodeKey,
        offer: &Offer,
        instances: &[ReportedInstance],
    ) -> SortedSet<BundleId> {
        let known = self.nodes.get(&key);
        if known.is_some_and(|node| offer.revision < node.offer.revision) {
            return SortedSet::new();
        }
        self.update(key, |node| {
            node.has_reported = true;
            node.offer.clone_from(offer);
            if !offer.adopting {
                node.listed = offer.revision;
            }
        });
        let reported: SortedSet<InstanceId> = instances.iter().map(|it| it.id).collect();
        let known = self.nodes.get(&key).into_iter().flat_map(|node| node.instances.keys());
        // A node that is still asking for its instances leaves out what it has not found yet.
        let gone = known.filter(|id| !offer.adopting && !reported.contains(id));
        let mut touched = SortedSet::new();
        for id in gone.copied().collect::<Vec<_>>() {
            touched.extend(self.remove(key, id));
        }
        for instance in instances {
            touched.extend(self.put(key, instance));
        }
        touched
    }

    /// What a node says between two reports.
    pub(crate) fn update_instances(&mut self, key: NodeKey, updates: &Updates) {
        self.update(key, |node| {
            if updates.revision >= node.offer.revision {
                (node.offer.revision, node.offer.free) = (updates.revision, updates.free);
            }
        });
        for update in &updates.updates {
            match &update.report {
                InstanceReport::Admitted { instance, .. } => {
                    // A late update of what a report has left out since would never be taken back.
                    if !self.nodes.get(&key).is_some_and(|node| node.has_dropped(instance)) {
                        self.put(key, instance);
                    }
                }
                InstanceReport::Unknown | InstanceReport::Orphaned => {
                    self.remove(key, update.instance);
                }
                InstanceReport::Rejected(_)
                | InstanceReport::Adopting
                | InstanceReport::Superseded(_) => {}
            }
        }
    }

    pub(crate) fn set_drain_requests(&mut self, nodes: SortedSet<NodeKey>) {
        self.changes += u64::from(!self.drain_requests.is_subset(&nodes));
        self.drain_requests = nodes;
    }

    /// A node is no member any more.
    pub(crate) fn forget(&mut self, key: &NodeKey) {
        if let Some(node) = self.nodes.remove(key) {
            self.changes += node.instances.len() as u64;
        }
    }

    /// Takes room until the node's own numbers show the instance.
    pub fn reserve(
        &mut self,
        key: NodeKey,
        (instance, bundle): (InstanceId, BundleId),
        resources: Resources,
    ) {
        if let Some(node) = self.nodes.get_mut(&key)
            && !node.instances.contains_key(&instance)
        {
            node.reserved.entry(instance).or_insert((bundle, resources));
            node.refresh();
        }
    }

    /// Assumes that an instance has ended, to plan with its room.
    pub(crate) fn assume_ended(
        &mut self,
        key: NodeKey,
        instance: InstanceId,
        resources: &Resources,
    ) {
        self.remove(key, instance);
        self.update(key, |node| node.offer.free = node.offer.free.plus(resources));
    }

    /// Gives room back that was reserved, if it still is.
    pub(crate) fn release(&mut self, key: &NodeKey, instance: InstanceId) {
        if let Some(node) = self.nodes.get_mut(key)
            && node.reserved.remove(&instance).is_some()
        {
            node.refresh();
            self.changes += 1;
        }
    }

    /// Notes an instance, unless something later is known of it. Returns its bundle if that is new.
    fn put(&mut self, key: NodeKey, instance: &ReportedInstance) -> Option<BundleId> {
        let node = self.nodes.get_mut(&key)?;
        let known = node.instances.get(&instance.id);
        if known.is_some_and(|known| known.revision >= instance.revision) {
            return None;
        }
        node.instances.insert(instance.id, instance.clone());
        self.release(&key, instance.id);
        self.changes += 1;
        Some(instance.bundle)
    }

    fn remove(&mut self, key: NodeKey, instance: InstanceId) -> Option<BundleId> {
        let removed = self.nodes.get_mut(&key)?.instances.remove(&instance)?;
        self.changes += 1;
        Some(removed.bundle)
    }

    /// Changes what a node offers.
    fn update(&mut self, key: NodeKey, change: impl FnOnce(&mut Node)) {
        let node = self.nodes.entry(key).or_insert_with(|| Node::new(key));
        let offered = |node: &Node| {
            let Offer { kinds, capacity, roles, .. } = &node.offer;
            node.is_open().then(|| (*kinds, *capacity, roles.clone()))
        };
        let before = offered(node);
        change(node);
        node.refresh();
        let after = offered(node);
        node.open_since = node.open_since.or(Some(self.now)).filter(|_| after.is_some());
        self.new_offers += u64::from(after.is_some() && after != before);
        self.changes += 1;
    }
}

impl Node {
    fn new(key: NodeKey) -> Node {
        Node {
            key,
            hash: hash_of_node(&key),
            status: NodeStatus::Reachable,
            down_at: None,
            flapping_until: None,
            open_since: None,
            returned_at: None,
            has_reported: false,
            offer: Offer::default(),
            listed: Revision::default(),
            instances: SortedMap::new(),
            reserved: SortedMap::new(),
            free: Resources::default(),
            load: 0,
        }
    }

    /// Learning a second time that it is down does not begin its absence anew.
    fn set_status(&mut self, now: Time, status: NodeStatus) {
        let was_down = matches!(self.status, NodeStatus::Down { .. });
        if let NodeStatus::Down { since } = status {
            if was_down {
                return;
            }
            let flaps = self.down_at.is_some_and(|at| since.since(at) < FLAPPING_SPAN);
            self.flapping_until = flaps.then_some(Time::NEVER);
            self.down_at = Some(since);
        } else if was_down && self.flapping_until.is_some() {
            self.flapping_until = Some(now + STAY_SPAN);
        }
        let is_new = self.returned_at.is_none() || self.status != status;
        if is_new && status == NodeStatus::Reachable {
            self.returned_at = Some(now);
        }
        self.status = status;
    }

    pub(crate) fn closed(&self) -> Option<Closed> {
        let adopting = self.offer.adopting.then_some(Closed::Adopting);
        self.offer.closed.or(adopting)
    }

    /// Whether it takes instances at all.
    fn is_open(&self) -> bool {
        self.has_reported
            && self.closed().is_none()
            && self.flapping_until.is_none()
            && self.status == NodeStatus::Reachable
    }

    /// Whether the instance was gone when the node last named all its instances.
    fn has_dropped(&self, instance: &ReportedInstance) -> bool {
        instance.revision <= self.listed && !self.instances.contains_key(&instance.id)
    }

    /// Computes what follows from offer and reservations.
    fn refresh(&mut self) {
        let reserved = self.reserved.values().map(|(_, resources)| resources);
        let reserved = reserved.fold(Resources::default(), |sum, one| sum.plus(one));
        self.free = self.offer.free.minus(&reserved);
        self.load = self.load_with(&Resources::default());
    }

    /// The load that it would have with one more instance.
    pub(crate) fn load_with(&self, more: &Resources) -> u32 {
        let taken = |capacity: u64, free: u64| {
            let unit = (capacity / u64::from(LOAD_MAX)).max(1);
            (capacity.saturating_sub(free) / unit).min(u64::from(LOAD_MAX)) as u32
        };
        let (capacity, free) = (&self.offer.capacity, self.free.minus(more));
        taken(capacity.cpu_millis, free.cpu_millis)
            .max(taken(capacity.memory_bytes, free.memory_bytes))
            .max(taken(capacity.disk_bytes, free.disk_bytes))
    }
}
