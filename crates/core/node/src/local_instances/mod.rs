//! The instances of this node: orders of owners, events of the runtime, and reports.
//!
//! A node obeys the orders of owners as far as it has room, but never those of a replaced owner. It
//! writes an instance to disk before it reports that it admitted the instance, and again before it
//! starts a process. So a repeated order finds the same instance, even after a crash of the daemon.
//! Instances without an assignment are ended once the node has synced.
//!
//! `adoption.rs` finds the instances again after a restart of the daemon. `without_owner.rs` restarts
//! them while the node has no quorum. `failing_disk.rs` has what the node still does without its disk.

mod adoption;
mod failing_disk;
mod without_owner;

use std::mem::{replace, take};
use std::net::Ipv4Addr;
use std::sync::Arc;

use conduct_membership::{Delivery, Input as MembershipInput};
use conduct_model::runtime::{
    Descriptor, Exit, ExitStatus, Health, Ports, RuntimeEvent, RuntimeOrder, Seed, SeedEndpoint,
    StartInstance, VolumeOrder,
};
use conduct_model::{
    Blob, BundleId, Digest, InstanceId, NodeKey, Resources, SortedMap, SortedSet, Span, SystemName,
    Time, Wall,
};
use conduct_scheduler::{
    Action, Assignment, Cause, Closed, ComponentKinds, Copies, Decision, DecisionEvent, Epoch,
    InstanceReport, InstanceState, LEASE_SPAN_MAX, Offer, Order, Rejection, ReportedInstance,
    Revision, SchedulerMessage, Termination, Update, Updates, Version, shortage,
};

use crate::archives::Archives;
use crate::cluster::{ListedInstance, digests};
use crate::driver::{Config, Effect, Refusal, Reply};
use crate::event::EventKind;
use crate::local_volumes::LocalVolumes;
use crate::messages::Message;
use crate::persistence::{AfterWrite, Entry, InstanceRecord};
use crate::shared::Shared;

/// Requests to a stopping instance have this long to end. A proxy on a busy machine needs seconds;
/// one that reports nothing for this long counts as gone.
const DRAIN_SPAN_MAX: Span = Span::secs(10);

/// From SIGKILL until the runtime has removed an instance, on a busy machine.
const KILL_SPAN_MAX: Span = Span::secs(15);

/// How long fetching and unpacking may take. Layers add their time at the rate below.
const PREPARE_SPAN_MAX: Span = Span::secs(300);
const LAYER_BYTES_PER_S_MIN: u64 = 1 << 20;

/// How long after the order an instance may still be started.
const LAUNCH_SPAN_MAX: Span = Span::secs(3);

/// A timeout that is later than this means that the daemon stood still.
const PAUSE_SPAN: Span = Span::millis(10);

/// Then a start gets this much more time, once: the news that it was ready may be the next input.
const CATCH_UP_SPAN: Span = Span::millis(500);

/// How long the end of an instance is reported after its assignment dropped it. The owner may be
/// replaced before its decision counts, and the next owner asks again.
const ENDED_SPAN: Span = Span::secs(30);

/// At most this many instances per node.
const INSTANCES_MAX: usize = 1_024;

/// How often the supervisors of instances learn of contact with a quorum. Their leases are many
/// times longer.
const LEASE_RENEWAL_SPAN: Span = Span::millis(500);

/// An instance with a lease starts only if the last contact with a quorum is younger than this.
const CONTACT_AGE_MAX: Span = Span::secs(8);

/// A node without a quorum leaves restarts to the owners for this long: most quarantines are short.
const OWNERS_SPAN: Span = Span::secs(5);

pub(crate) struct LocalInstances {
    instances: SortedMap<InstanceId, LocalInstance>,
    systems: SortedMap<SystemName, LocalSystem>,
    volumes: LocalVolumes,
    /// Instances that the runtime found without a record, until they have ended.
    strays: SortedSet<InstanceId>,
    /// The daemon has started on an empty disk. Until then, instances that it cannot find may still run.
    orphans_until: Time,
    /// Counts the changes of this node's offer and instances.
    revision: Revision,
    /// The resources for all instances together, used or not.
    capacity: Resources,
    /// Why this node takes no instances.
    closed: SortedSet<Closed>,
    failing_disk: Option<FailingDisk>,
    /// The daemon has just started, and the runtime has not reported its instances yet.
    is_adopting: bool,
    due: SortedSet<(Time, InstanceId)>,
    lease_renewed: Time,
    /// This is the only node, so its instances cannot run twice.
    are_leases_suspended: bool,
    /// What membership was told last.
    needs_leases: bool,
    /// In quarantine: when the node next looks for instances to restart.
    next_restarts: Option<Time>,
    /// Owners that get reports of these instances, and these answers, at the end of the step.
    owner_updates: SortedMap<NodeKey, (SortedSet<InstanceId>, Vec<Update>)>,
    has_changed: bool,
    /// Instances whose records are from another version and unreadable. They may run. Their
    /// assignments have the necessary data.
    unreadable: SortedSet<InstanceId>,
    /// Events of the runtime that wait until those assignments are known: at most a few per
    /// instance.
    delayed_events: Vec<RuntimeEvent>,
    /// While the machine shuts down: the instances that owners have ordered to stop. They stop in
    /// [`LocalInstances::continue_shutdown`].
    shutdown: Option<SortedSet<InstanceId>>,
}

/// The part of a system that is on this node.
#[derive(Default)]
struct LocalSystem {
    /// Orders of earlier decisions are refused.
    obeyed: Option<Version>,
    assignment: KnownAssignment,
    instances: SortedSet<InstanceId>,
}

#[derive(Default)]
enum KnownAssignment {
    /// This node has not synced since its daemon started.
    #[default]
    Unsynced,
    /// Nothing of the system is loaded.
    Nothing,
    Known(Arc<Assignment>),
}

struct LocalInstance {
    record: InstanceRecord,
    /// `None` until the node has the record of the bundle.
    descriptor: Option<Arc<Descriptor>>,
    /// It waits for its archives, or for the record of its bundle.
    is_waiting: bool,
    /// An order to start must contain the same time.
    prepared_at: Option<Time>,
    /// When its process was started, or found after a restart of the daemon.
    started_at: Option<Time>,
    /// Whether the runtime knows it, and needs an order to stop it.
    is_handed_over: bool,
    /// The daemon was away for a part of its start.
    daemon_away: bool,
    was_ready: bool,
    /// Its start has got [`CATCH_UP_SPAN`].
    is_late: bool,
    /// Its record is from an older disk, so a start signal may be forgotten. Its owner remembers.
    may_have_signalled: bool,
    /// Why this node ends it.
    stopped_for: Option<Cause>,
    /// It gets no new requests, and SIGTERM was not sent yet.
    is_draining: bool,
    /// Its check fails, but not often enough yet to end it.
    fails_check: bool,
    passed_names: u8,
    pid: Option<u32>,
    since: Wall,
    ports: SortedMap<String, Ports>,
    /// When it ended, if this daemon saw that.
    ended_at: Time,
    /// How often in a row this node has restarted it without a quorum, each time soon after its start.
    own_restarts: u32,
}

/// These times need no timer, because membership wakes the node more often.
struct FailingDisk {
    since: Time,
    next_ends: Time,
}

impl LocalInstances {
    /// With the records on disk. The node takes no instances until the runtime has reported its own
    /// and the quarantine is over. `blank_since` is the time of a start on an empty disk.
    pub(crate) fn new(
        config: &Config,
        generation: u64,
        (records, unreadable): (Vec<InstanceRecord>, SortedSet<InstanceId>),
        obeyed: Vec<(SystemName, Version)>,
        blank_since: Option<Time>,
    ) -> LocalInstances {
        let mut closed = SortedSet::from([Closed::Quarantined]);
        if !config.duty.runs_instances() {
            closed.insert(Closed::CoreOnly);
        }
        let mut systems: SortedMap<SystemName, LocalSystem> = SortedMap::new();
        for (system, version) in obeyed {
            systems.entry(system).or_default().obey(version);
        }
        for record in &records {
            let system = systems.entry(record.system.clone()).or_default();
            system.obey(record.version);
            system.instances.insert(record.instance.id);
        }
        let instances = records.into_iter();
        LocalInstances {
            instances: instances.map(|it| (it.instance.id, LocalInstance::restored(it))).collect(),
            systems,
            volumes: LocalVolumes::default(),
            strays: SortedSet::new(),
            orphans_until: blank_since.map_or(Time::ZERO, |at| at + LEASE_SPAN_MAX),
            revision: Revision { generation, change: 0 },
            capacity: config.capacity,
            closed,
            failing_disk: None,
            is_adopting: true,
            due: SortedSet::new(),
            lease_renewed: Time::ZERO,
            are_leases_suspended: false,
            needs_leases: false,
            next_restarts: None,
            owner_updates: SortedMap::new(),
            has_changed: true,
            unreadable,
            delayed_events: Vec::new(),
            shutdown: None,
        }
    }

    // Queries.

    pub(crate) fn offer(&self, config: &Config) -> Offer {
        Offer {
            is_agent: !config.duty.is_core(),
            revision: self.revision,
            closed: self.closed.first().copied(),
            adopting: self.is_adopting,
            roles: config.roles.clone(),
            kinds: config.kinds.iter().copied().collect(),
            capacity: self.capacity,
            free: self.free(),
            address: Some(config.address.ip()),
            copies: self.copies().clone(),
        }
    }

    pub(crate) const fn copies(&self) -> &Copies {
        &self.volumes.copies
    }

    /// Ended instances stay in the list until their assignment drops them.
    pub(crate) fn list(&self) -> impl Iterator<Item = ListedInstance> {
        self.instances.values().map(|local| {
            let ports = local.ports.iter().filter(|(_, ports)| ports.bind != ports.host);
            ListedInstance {
                scheduled: local.record.instance.clone(),
                pid: local.pid,
                since: local.since,
                bind_ports: ports.map(|(name, ports)| (name.clone(), ports.bind)).collect(),
                fails_check: local.fails_check,
                address: local.record.address,
                passed_names: local.passed_names,
            }
        })
    }

    /// The systems that have or had an instance on this node.
    pub(crate) fn systems(&self) -> Vec<SystemName> {
        self.systems.keys().cloned().collect()
    }

    pub(crate) fn is_adopting(&self) -> bool {
        self.is_adopting
    }

    /// Whether any instance has not ended.
    pub(crate) fn is_busy(&self) -> bool {
        self.instances.values().any(|local| !local.has_ended())
    }

    /// Whether an instance waits for an archive.
    pub(crate) fn needs(&self, archive: &Digest) -> bool {
        let mut waiting = self.instances.values().filter(|local| local.is_waiting);
        waiting.any(|local| local.archives().any(|needed| needed == *archive))
    }

    pub(crate) fn due(&self) -> Time {
        let next = self.due.first().map(|(at, _)| *at);
        next.into_iter().chain(self.next_restarts).min().unwrap_or(Time::NEVER)
    }

    // Changes of the node as a whole.

    /// The others may know a later generation than the one in which the daemon started. Reports of
    /// the earlier one continue under the later one.
    pub(crate) fn begin_generation(&mut self, generation: u64) {
        let before = replace(&mut self.revision.generation, generation);
        for local in self.instances.values_mut() {
            let revision = &mut local.record.instance.revision;
            if revision.generation == before {
                revision.generation = generation;
                // If the record of the generation was lost, this change is from an earlier daemon.
                self.revision.change = self.revision.change.max(revision.change);
            }
        }
    }

    /// A reason for taking no instances begins or ends.
    pub(crate) fn set_closed(&mut self, why: Closed, closed: bool) {
        self.has_changed |= match closed {
            true => self.closed.insert(why),
            false => self.closed.remove(&why),
        };
    }

    pub(crate) fn set_quarantined(&mut self, now: Time, is_quarantined: bool) {
        self.set_closed(Closed::Quarantined, is_quarantined);
        self.next_restarts =
            self.next_restarts.or(Some(now + OWNERS_SPAN)).filter(|_| is_quarantined);
    }

    /// This node had contact with a quorum.
    pub(crate) fn renew_leases(&mut self, shared: &mut Shared, stamp: Time) {
        if stamp.since(self.lease_renewed) >= LEASE_RENEWAL_SPAN {
            (self.lease_renewed, self.are_leases_suspended) = (stamp, shared.is_only_node());
            let stamp = if self.are_leases_suspended { Time::NEVER } else { stamp };
            order(shared, RuntimeOrder::Lease { stamp });
        }
    }

    /// Leases run again as soon as a second node is known, long before it can vote.
    pub(crate) fn resume_leases(&mut self, shared: &mut Shared) {
        if self.are_leases_suspended && !shared.is_only_node() {
            self.are_leases_suspended = false;
            order(shared, RuntimeOrder::Lease { stamp: self.lease_renewed });
        }
    }

    /// From now on, an instance serves until those on this node that depend on it have ended. Returns
    /// how long all of them can take to stop, one after the other.
    pub(crate) fn begin_shutdown(&mut self) -> Span {
        self.shutdown = Some(SortedSet::new());
        let live = self.instances.values().filter(|local| !local.has_ended());
        let graces = live.map(|local| local.record.requirements.stop_grace);
        graces.fold(Span::ZERO, |sum, grace| sum + DRAIN_SPAN_MAX + grace + KILL_SPAN_MAX)
    }

    /// Stops the instances that no other instance on this node needs. Unless `is_final`, only those
    /// that their owners have released, which start a replacement first where they can.
    pub(crate) fn continue_shutdown(&mut self, shared: &mut Shared, is_final: bool) {
        let Some(released) = self.shutdown.as_ref().filter(|_| !self.is_adopting) else {
            return;
        };
        let live = || self.instances.iter().filter(|(_, local)| !local.has_ended());
        let services: SortedSet<_> = live().map(|(_, it)| &it.record.requirements.system).collect();
        let needed: SortedSet<_> =
            services.into_iter().flat_map(|it| shared.cluster.dependencies(it)).collect();
        let due = live().filter(|(id, local)| {
            let is_needed = local.serves() && needed.contains(&local.record.requirements.system);
            !is_needed && (is_final || released.contains(id))
        });
        for instance in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.stop_for(shared, instance, Cause::Shutdown);
        }
    }

    // Orders of owners.

    /// `from` wrote the orders; the transport has proven that.
    pub(crate) fn handle_orders(&mut self, shared: &mut Shared, from: NodeKey, orders: Vec<Order>) {
        for order in orders.into_iter().filter(|order| order.version.epoch.owner == from) {
            self.obey(shared, order);
        }
    }

    /// The owner repeats an order that is ignored.
    pub(crate) fn handle_volume_order(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        (version, order): (Version, VolumeOrder),
    ) {
        let volume = order.copy().volume.clone();
        if version.epoch.owner != from || self.is_adopting || shared.is_quarantined() {
            return;
        }
        let known = shared.cluster.assignments.get(&volume.system).map(|it| it.version.epoch);
        let local = self.systems.entry(volume.system.clone()).or_default();
        let known = known.max(local.highest_epoch());
        if local.obeyed > Some(version)
            || known > Some(version.epoch)
            || !version.epoch.is_likely(known, Epoch::JUMP_MAX)
        {
            return;
        }
        // From now on no late order starts an instance on a copy that is sent or deleted.
        if local.obeyed.replace(version) != Some(version) {
            shared.persistence.write(Entry::Obeyed(&volume.system), Some(&version));
        }
        let is_used = |epoch| {
            let mut live = self.instances.values().filter(|local| !local.has_ended());
            !self.strays.is_empty()
                || live.any(|LocalInstance { record, .. }| {
                    record.system == volume.system
                        && record.volumes.get(&volume.name) == Some(&epoch)
                })
        };
        self.has_changed |= self.volumes.obey(shared, order, is_used);
    }

    /// Obeys an order, or answers why not.
    fn obey(&mut self, shared: &mut Shared, order: Order) {
        let Order { system, version, instance, action } = order;
        let (owner, epoch) = (version.epoch.owner, version.epoch);
        let local = self.systems.entry(system.clone()).or_default();
        let known = local.highest_epoch();
        if !epoch.is_likely(known, Epoch::JUMP_MAX) {
            // Without a known assignment an owner that asks again is obeyed in the end.
            if matches!(local.assignment, KnownAssignment::Unsynced)
                && epoch.number <= Epoch::NUMBER_MAX
            {
                local.obey_epoch(Epoch::furthest(known, Epoch::JUMP_MAX, owner));
            }
            return;
        }
        let is_here = self.instances.contains_key(&instance);
        if let Some(later) = local.later_than(version, instance, is_here) {
            let report = InstanceReport::Superseded(later);
            return self.answer(owner, Update { system, instance, report });
        }
        local.obey(version);
        let Some(here) = self.instances.get_mut(&instance) else {
            return match action {
                Action::Prepare { bundle, requirements, volumes } => {
                    let (state, revision) = (InstanceState::Preparing, Revision::default());
                    let (id, address) = (instance, None);
                    let instance = ReportedInstance {
                        id,
                        bundle,
                        state,
                        revision,
                        address,
                        is_outdated: false,
                    };
                    self.admit(
                        shared,
                        InstanceRecord {
                            system,
                            version,
                            requirements,
                            instance,
                            volumes,
                            address: None,
                        },
                    );
                }
                Action::Start { .. } | Action::Stop | Action::Report => {
                    self.deny(shared, (system, version), instance);
                }
            };
        };
        here.record.version = here.record.version.max(version);
        match action {
            Action::Start { prepared_at, seeds }
                if self.may_start(shared, instance, prepared_at) =>
            {
                self.start(shared, instance, seeds);
            }
            Action::Stop => {
                self.stop(shared, instance);
                self.report(instance);
            }
            Action::Prepare { .. } | Action::Start { .. } | Action::Report => {
                self.report(instance);
            }
        }
    }

    /// Admits an instance, or rejects it. It is on disk before any other node knows.
    fn admit(&mut self, shared: &mut Shared, record: InstanceRecord) {
        let (system, version, id) = (record.system.clone(), record.version, record.instance.id);
        let is_too_new = shared.cluster.too_new.contains(&record.instance.bundle);
        let too_old = is_too_new.then_some(Rejection::TooOld);
        if let Some(rejection) = too_old.or_else(|| self.rejection(&shared.config, &record)) {
            let report = InstanceReport::Rejected(rejection);
            return self.answer(version.epoch.owner, Update { system, instance: id, report });
        }
        shared.persistence.write(Entry::Obeyed(&system), Some(&version));
        self.systems.entry(system).or_default().instances.insert(id);
        self.instances.insert(id, LocalInstance::admitted(record));
        self.note(shared, id);
        shared.persistence.after_writes(AfterWrite::Prepare(id));
    }

    /// Why this node has no room for one more instance, checked in the same order as on owners.
    /// Owners alone check roles and affinity, which need no resources of this node.
    fn rejection(&self, config: &Config, record: &InstanceRecord) -> Option<Rejection> {
        let requirements = &*record.requirements;
        // An instance with volumes can run nowhere else.
        let counts = |why: &Closed| *why != Closed::Draining || requirements.volumes.is_empty();
        let closed = self.closed.iter().copied().find(counts);
        if let Some(closed) = closed.or(self.is_adopting.then_some(Closed::Adopting)) {
            return Some(Rejection::Closed(closed));
        }
        self.lack(config, record)
    }

    /// What an instance needs and this node does not have.
    fn lack(&self, config: &Config, record: &InstanceRecord) -> Option<Rejection> {
        let (bundle, requirements) = (record.instance.bundle, &*record.requirements);
        let kinds: ComponentKinds = config.kinds.iter().copied().collect();
        let lacking = kinds.lacking(requirements.kinds);
        if !lacking.is_empty() {
            return Some(Rejection::Kinds { lacking });
        }
        let live = || self.instances.values().filter(|local| !local.has_ended());
        let writers = live().map(|local| Some(&*local.record.requirements));
        let writers = writers.chain(self.strays.iter().map(|_| None));
        if let Some(rejection) = self.volumes.rejection(requirements, &record.volumes, writers) {
            return Some(rejection);
        }
        let same = live().filter(|local| local.bundle() == bundle).count();
        if same >= requirements.max_per_node as usize {
            return Some(Rejection::MaxPerNode {
                name: requirements.name.clone(),
                max_per_node: requirements.max_per_node,
            });
        }
        if self.instances.len() >= INSTANCES_MAX {
            return Some(Rejection::Full { instances: live().count() as u64 });
        }
        shortage(&requirements.resources, &self.free())
    }

    /// The resources that are neither used nor reserved.
    fn free(&self) -> Resources {
        let live = self.instances.values().filter(|local| !local.has_ended());
        let needs = live.map(|local| &local.record.requirements.resources);
        self.capacity.minus(&needs.fold(Resources::default(), |sum, one| sum.plus(one)))
    }

    /// Reports that an instance does not exist here, once no earlier order can create it any more.
    fn deny(
        &mut self,
        shared: &mut Shared,
        (system, version): (SystemName, Version),
        id: InstanceId,
    ) {
        let report = match self.is_adopting {
            true => InstanceReport::Adopting,
            false => {
                shared.persistence.write(Entry::Obeyed(&system), Some(&version));
                match self.strays.contains(&id) || shared.now.time < self.orphans_until {
                    true => InstanceReport::Orphaned,
                    false => InstanceReport::Unknown,
                }
            }
        };
        self.answer(version.epoch.owner, Update { system, instance: id, report });
    }

    /// Whether an instance with the start gate may start. Not if the order is based on an old
    /// report: then the owner gets a new one.
    fn may_start(&mut self, shared: &Shared, instance: InstanceId, prepared_at: Time) -> bool {
        let (now, quarantined) = (shared.now.time, self.closed.contains(&Closed::Quarantined));
        let Some(local) = self.instances.get_mut(&instance) else {
            return false;
        };
        if *local.state() != InstanceState::Prepared || quarantined {
            return false;
        }
        let contact = shared.membership.quorum_contact();
        if !local.record.requirements.keeps_running
            && contact.is_none_or(|at| now.since(at) > CONTACT_AGE_MAX)
        {
            return false;
        }
        let is_fresh = prepared_at <= now && now.since(prepared_at) <= Action::PREPARED_SPAN_MAX;
        if !is_fresh || local.prepared_at.is_none() {
            local.prepared_at = Some(now);
        }
        is_fresh && local.prepared_at.is_some_and(|latest| prepared_at <= latest)
    }

    // From preparation to the end.

    /// An admitted instance is on disk: fetches and unpacks it, unless it was stopped meanwhile.
    pub(crate) fn prepare(&mut self, shared: &mut Shared, archives: &mut Archives, id: InstanceId) {
        if let Some(local) = self.instances.get_mut(&id)
            && *local.state() == InstanceState::Preparing
        {
            (local.is_handed_over, local.is_waiting) = (true, true);
            self.due.insert((shared.now.time + prepare_span_max(shared, local.bundle()), id));
            self.prepare_if_fetched(shared, archives, id);
            self.report(id);
        }
    }

    /// An archive or the record of a bundle has arrived: instances may wait for it. `bundle` is the
    /// bundle that it belongs to.
    pub(crate) fn prepare_waiting(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        bundle: Option<BundleId>,
    ) {
        let is_meant = |local: &LocalInstance| bundle.is_none_or(|bundle| bundle == local.bundle());
        let waiting = self.instances.iter().filter(|(_, it)| it.is_waiting && is_meant(it));
        for instance in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.prepare_if_fetched(shared, archives, instance);
        }
    }

    /// The record of its bundle must be here first, then its archives.
    fn prepare_if_fetched(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        instance: InstanceId,
    ) {
        let local = self.instances.get_mut(&instance).filter(|local| local.is_waiting);
        let Some(local) = local else {
            return;
        };
        let bundle = local.bundle();
        let Some(known) = shared.cluster.bundles.get(&bundle) else {
            return;
        };
        let mut missing = known.loaded.archives(&bundle);
        missing.retain(|(digest, _)| !archives.has(digest));
        let descriptor = Arc::clone(&known.loaded.descriptor);
        local.descriptor = Some(Arc::clone(&descriptor));
        if missing.is_empty() {
            local.is_waiting = false;
            let volumes = local.record.volumes.clone();
            return order(shared, RuntimeOrder::Prepare { instance, bundle, descriptor, volumes });
        }
        for (digest, bytes) in missing {
            archives.want(shared, digest, bytes, None);
        }
    }

    /// Starts an instance after the disk has the permission to start a process.
    fn start(&mut self, shared: &mut Shared, instance: InstanceId, seeds: Vec<Seed>) {
        if let Some(local) = self.instances.get_mut(&instance) {
            local.record.instance.state = InstanceState::Starting;
            local.prepared_at = None;
            local.daemon_away = false;
            self.note(shared, instance);
            let ordered = shared.now.time;
            shared.persistence.after_writes(AfterWrite::Start { instance, ordered, seeds });
        }
    }

    pub(crate) fn launch(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
        ordered: Time,
        seeds: Vec<Seed>,
    ) {
        let now = shared.now.time;
        let local = self.instances.get_mut(&instance);
        let Some(local) = local.filter(|it| *it.state() == InstanceState::Starting) else {
            return;
        };
        if now.since(ordered) > LAUNCH_SPAN_MAX {
            // This node or its disk was paused. The owner may have been replaced since, and another
            // instance may run already, as if the lease of this one had run out.
            return self.kill(shared, instance, Cause::OrderExpired);
        }
        // The instance may have been admitted before the record came, or by a newer version.
        if shared.cluster.too_new.contains(&local.bundle()) {
            let why = "the node is too old for this release".into();
            return self.end(shared, instance, Cause::NotLaunched(why), false);
        }
        let Some(descriptor) = local.find_descriptor(shared) else {
            let why = "nothing is known of its release here any more".into();
            return self.end(shared, instance, Cause::NotLaunched(why), false);
        };
        local.started_at = Some(now);
        let (bundle, volumes) = (local.bundle(), local.record.volumes.clone());
        let lease = match self.are_leases_suspended {
            _ if local.record.requirements.keeps_running => None,
            true => Some(Time::NEVER),
            false => Some(shared.membership.quorum_contact().unwrap_or_default()),
        };
        self.due.insert((now + local.record.requirements.start_timeout, instance));
        self.report(instance);
        let starting = EventKind::Starting { seeds: seeds.len() as u32 };
        shared.publish_about((bundle, instance), starting);
        let start = StartInstance { instance, bundle, descriptor, seeds, lease, volumes };
        order(shared, RuntimeOrder::Start(Box::new(start)));
    }

    pub(crate) fn handle_runtime_event(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        event: RuntimeEvent,
    ) {
        use InstanceState as S;
        let is_quarantined = self.closed.contains(&Closed::Quarantined);
        // Events that the runtime repeats anyway need not wait, nor those that name no instance.
        let is_repeated = matches!(
            event,
            RuntimeEvent::Health { .. }
                | RuntimeEvent::ChildOutOfMemory { .. }
                | RuntimeEvent::KindAvailable(_)
                | RuntimeEvent::Volume(_)
        );
        if !self.unreadable.is_empty() && is_quarantined && !is_repeated {
            return self.delayed_events.push(event);
        }
        match event {
            RuntimeEvent::Adopted { instances } => self.adopt(shared, archives, instances),
            RuntimeEvent::Prepared { instance } => {
                self.advance(shared, instance, |local, now| match local.state() {
                    S::Preparing => {
                        local.prepared_at = Some(now);
                        Some(S::Prepared)
                    }
                    _ => None,
                });
            }
            RuntimeEvent::Launched { instance, pid, ports, address } => {
                if let Some(local) = self.instances.get_mut(&instance) {
                    local.launched(shared, (pid, shared.now.wall), (address, ports));
                }
                self.publish(shared, instance, EventKind::Launched { pid });
                self.advance(shared, instance, |local, _| match local.state() {
                    S::Starting if local.was_ready => Some(S::Ready),
                    state @ (S::Starting | S::Ready | S::Unhealthy) => Some(state.clone()),
                    _ => None,
                });
            }
            RuntimeEvent::Failed { instance, why } => {
                // A damaged archive is found only when it is unpacked. It is deleted by now.
                let lacks_one = |it: &LocalInstance| it.archives().any(|it| !archives.has(&it));
                let cause = match self.instances.get(&instance).is_some_and(lacks_one) {
                    true => Cause::ArchiveDamaged,
                    false => Cause::NotLaunched(why.into()).shortened(),
                };
                self.end(shared, instance, cause, false);
            }
            RuntimeEvent::Started { instance } => self.signalled(shared, instance),
            RuntimeEvent::Health { instance, health } => {
                if let Some(local) = self.instances.get_mut(&instance) {
                    let fails_check = health != Health::Good;
                    self.has_changed |= replace(&mut local.fails_check, fails_check) != fails_check;
                }
                self.advance(shared, instance, |local, _| match (health, local.state()) {
                    (Health::Good, S::Unhealthy) => Some(S::Ready),
                    (Health::Bad, S::Ready) => Some(S::Unhealthy),
                    _ => None,
                });
            }
            RuntimeEvent::Names { instance, passed } => {
                if let Some(local) = self.instances.get_mut(&instance) {
                    self.has_changed |= replace(&mut local.passed_names, passed) != passed;
                }
            }
            RuntimeEvent::Outdated { instance, is_outdated } => {
                self.advance(shared, instance, |local, _| {
                    let before = replace(&mut local.record.instance.is_outdated, is_outdated);
                    (before != is_outdated).then(|| local.state().clone())
                });
            }
            RuntimeEvent::Stopping { instance, stage } => {
                self.publish(shared, instance, EventKind::Stopping { stage });
            }
            RuntimeEvent::Ended { instance, exit } => {
                self.publish(shared, instance, EventKind::Exited { exit });
                self.end(shared, instance, cause(&exit), exit.while_away);
            }
            RuntimeEvent::ChildOutOfMemory { instance } => {
                self.publish(shared, instance, EventKind::ChildOutOfMemory);
            }
            RuntimeEvent::KindAvailable(kind) => {
                self.has_changed |= shared.config.kinds.insert(kind);
            }
            RuntimeEvent::Volume(event) => {
                self.has_changed |= self.volumes.handle_event(shared, event);
            }
        }
    }

    /// This node left quarantine, so it knows all assignments.
    pub(crate) fn handle_delayed_events(&mut self, shared: &mut Shared, archives: &mut Archives) {
        for event in take(&mut self.delayed_events) {
            self.handle_runtime_event(shared, archives, event);
        }
    }

    /// Moves an instance to the next state, unless the event does not fit its present state.
    fn advance(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
        next: impl FnOnce(&mut LocalInstance, Time) -> Option<InstanceState>,
    ) {
        let local = self.instances.get_mut(&instance).filter(|local| !local.has_ended());
        if let Some(local) = local
            && let Some(next) = next(local, shared.now.time)
        {
            local.record.instance.state = next;
            self.note(shared, instance);
            self.report(instance);
            self.forget_later(shared, instance);
        }
    }

    /// A client reports that an instance is ready.
    pub(crate) fn handle_start_signal(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
    ) -> Reply {
        match self.instances.get(&instance).map(LocalInstance::state) {
            None => Reply::Refused(Refusal::NoSuchInstance(instance)),
            Some(InstanceState::Stopping | InstanceState::Ended(_)) => {
                Reply::Refused(Refusal::SignalLate(instance))
            }
            Some(_) => {
                self.signalled(shared, instance);
                Reply::Done
            }
        }
    }

    fn signalled(&mut self, shared: &mut Shared, instance: InstanceId) {
        self.advance(shared, instance, |local, _| {
            if *local.state() != InstanceState::Starting {
                return None;
            }
            local.was_ready = true;
            // A fast program signals before its address is known. Requests could not reach it yet.
            Some(match local.record.instance.address {
                Some(_) => InstanceState::Ready,
                None => InstanceState::Starting,
            })
        });
    }

    /// The instance has no process any more.
    fn end(&mut self, shared: &mut Shared, instance: InstanceId, cause: Cause, daemon_away: bool) {
        if !self.instances.contains_key(&instance) {
            // It is from before this node had any records.
            self.strays.remove(&instance);
            return order(shared, RuntimeOrder::Forget { instance });
        }
        self.advance(shared, instance, |local, now| {
            local.daemon_away |= daemon_away && !local.was_ready;
            Some(local.ended(now, cause))
        });
    }

    /// Its owner wants an instance to end.
    fn stop(&mut self, shared: &mut Shared, instance: InstanceId) {
        match &mut self.shutdown {
            Some(released) => released.extend([instance]),
            None => self.stop_for(shared, instance, Cause::Stopped),
        }
    }

    /// Begins to end an instance: first it gets no new requests.
    fn stop_for(&mut self, shared: &mut Shared, instance: InstanceId, cause: Cause) {
        let Some(local) = self.instances.get_mut(&instance) else {
            return;
        };
        let grace = match local.state() {
            InstanceState::Stopping | InstanceState::Ended(_) => return,
            InstanceState::Preparing | InstanceState::Prepared => Span::ZERO,
            _ => local.record.requirements.stop_grace,
        };
        local.is_draining = local.serves();
        local.stopped_for = Some(cause.clone());
        local.prepared_at = None;
        local.record.instance.state = match local.is_handed_over {
            true => InstanceState::Stopping,
            false => local.ended(shared.now.time, cause),
        };
        if local.is_draining {
            self.due.insert((shared.now.time + DRAIN_SPAN_MAX, instance));
        } else if local.is_handed_over {
            local.order_stop(shared, grace);
        }
        self.note(shared, instance);
        self.report(instance);
        self.forget_later(shared, instance);
    }

    /// The stopping instance gets no requests any more.
    pub(crate) fn terminate(&mut self, shared: &mut Shared, instance: InstanceId) {
        if let Some(local) = self.instances.get_mut(&instance)
            && take(&mut local.is_draining)
        {
            local.order_stop(shared, local.record.requirements.stop_grace);
        }
    }

    /// Ends an instance at once.
    fn kill(&mut self, shared: &mut Shared, instance: InstanceId, cause: Cause) {
        if let Some(local) = self.instances.get_mut(&instance) {
            local.stopped_for = Some(cause);
            local.record.instance.state = InstanceState::Stopping;
            local.order_stop(shared, Span::ZERO);
        }
        self.note(shared, instance);
        self.report(instance);
    }

    pub(crate) fn tick(&mut self, shared: &mut Shared) {
        self.give_up_starts(shared);
        self.abandon_fenced_writers(shared);
        if self.next_restarts.take_if(|at| *at <= shared.now.time).is_some() {
            self.restart_without_owner(shared);
        }
        while self.due.first().is_some_and(|(at, _)| *at <= shared.now.time) {
            if let Some((at, instance)) = self.due.pop_first() {
                self.expire(shared, instance, shared.now.time.since(at) > PAUSE_SPAN);
            }
        }
    }

    /// A timeout of the instance is over, unless its reason has gone.
    fn expire(&mut self, shared: &mut Shared, instance: InstanceId, was_paused: bool) {
        let Some(local) = self.instances.get_mut(&instance) else {
            return;
        };
        let timeout = local.record.requirements.start_timeout;
        let is_over = |started: Time| shared.now.time.since(started) >= timeout;
        match local.state() {
            InstanceState::Stopping if local.is_draining => self.terminate(shared, instance),
            InstanceState::Ended(_) => self.forget_if_dropped(shared, instance),
            InstanceState::Preparing => {
                let span = prepare_span_max(shared, local.bundle());
                let why = format!("was not fetched and unpacked within {span}");
                self.kill(shared, instance, Cause::NotLaunched(why.into()));
            }
            InstanceState::Starting if was_paused && !local.is_late => {
                local.is_late = true;
                self.due.insert((shared.now.time + CATCH_UP_SPAN, instance));
            }
            InstanceState::Starting if local.started_at.is_some_and(is_over) => {
                self.kill(shared, instance, Cause::StartTimedOut);
            }
            _ => {}
        }
    }

    // Instances without an assignment.

    /// The assignment of a system changed, and this node is synced. `None` if
    /// there is no assignment and no bundle of the system is loaded.
    pub(crate) fn handle_assignment(
        &mut self,
        shared: &mut Shared,
        system: &SystemName,
        assignment: Option<Arc<Assignment>>,
    ) {
        let Some(local) = self.systems.get_mut(system) else {
            return;
        };
        local.assignment = match assignment {
            None => KnownAssignment::Nothing,
            Some(assignment) => {
                local.obey_epoch(assignment.version.epoch);
                KnownAssignment::Known(assignment)
            }
        };
        self.recall_start_signals(shared, system);
        self.end_surplus(shared, system);
        self.forget_system(shared, system);
    }

    /// Ends instances that a confirmed decision has stopped or given up.
    fn end_surplus(&mut self, shared: &mut Shared, system: &SystemName) {
        let Some(local) = self.systems.get(system).filter(|_| !self.is_adopting) else {
            return;
        };
        let assignment = match &local.assignment {
            KnownAssignment::Unsynced => return,
            KnownAssignment::Nothing => None,
            KnownAssignment::Known(assignment) => Some(assignment.clone()),
        };
        let tolerated = assignment.as_ref().map(|it| it.tolerated()).unwrap_or_default();
        let named = assignment.iter().flat_map(|assignment| assignment.instances());
        let named: SortedSet<InstanceId> = named.map(|(_, it)| it.instance).collect();
        for instance in local.instances.clone() {
            let Some(here) = self.instances.get(&instance) else {
                continue;
            };
            match () {
                () if tolerated.contains(&instance) => {}
                () if named.contains(&instance) => self.stop(shared, instance),
                // An order may arrive before its assignment.
                () if assignment.as_ref().is_some_and(|it| it.version < here.record.version) => {}
                () => {
                    if here.stopped_for.is_none() && !here.has_ended() {
                        let (bundle, instance) = (Some(here.bundle()), Some(instance));
                        let decision = Decision::Surplus;
                        shared.publish_decision(DecisionEvent { bundle, instance, decision });
                    }
                    self.stop(shared, instance);
                    self.forget_later(shared, instance);
                }
            }
        }
    }

    /// An ended instance without an assignment is reported for a while, then forgotten.
    fn forget_later(&mut self, shared: &Shared, instance: InstanceId) {
        if self.is_dropped(instance) {
            self.due.insert((shared.now.time + ENDED_SPAN, instance));
        }
    }

    fn forget_if_dropped(&mut self, shared: &mut Shared, instance: InstanceId) {
        if !self.is_dropped(instance) {
            return;
        }
        let Some(local) = self.instances.remove(&instance) else {
            return;
        };
        let system = local.record.system;
        if let Some(local) = self.systems.get_mut(&system) {
            local.instances.remove(&instance);
        }
        shared.persistence.write(Entry::Instance(instance), None::<&InstanceRecord>);
        self.has_changed = true;
        order(shared, RuntimeOrder::Forget { instance });
        self.forget_system(shared, &system);
    }

    /// Whether an instance ended and its assignment no longer has it.
    fn is_dropped(&self, instance: InstanceId) -> bool {
        let ended = self.instances.get(&instance).filter(|local| local.has_ended());
        let Some(record) = ended.map(|local| &local.record) else {
            return false;
        };
        match self.systems.get(&record.system).map(|local| &local.assignment) {
            None | Some(KnownAssignment::Nothing) => true,
            Some(KnownAssignment::Unsynced) => false,
            Some(KnownAssignment::Known(assignment)) => {
                assignment.version >= record.version && assignment.find(instance).is_none()
            }
        }
    }

    /// Forgets a system without loaded bundles and without instances here.
    fn forget_system(&mut self, shared: &mut Shared, system: &SystemName) {
        let is_over = |local: &LocalSystem| {
            matches!(local.assignment, KnownAssignment::Nothing) && local.instances.is_empty()
        };
        if self.systems.get(system).is_some_and(is_over) {
            self.systems.remove(system);
            shared.persistence.write(Entry::Obeyed(system), None::<&Version>);
        }
    }

    // Records and reports.

    /// An instance changed.
    fn note(&mut self, shared: &mut Shared, instance: InstanceId) {
        if let Some(local) = self.instances.get_mut(&instance) {
            local.record.instance.revision =
                Revision { change: self.revision.change + 1, ..self.revision };
            self.has_changed = true;
            shared.persistence.write(Entry::Instance(instance), Some(&local.record));
        }
    }

    fn publish(&self, shared: &mut Shared, instance: InstanceId, kind: EventKind) {
        if let Some(local) = self.instances.get(&instance) {
            shared.publish_about((local.bundle(), instance), kind);
        }
    }

    /// Reports the state of an instance to the present owner of its system, at the end of the step.
    fn report(&mut self, instance: InstanceId) {
        let local = self.instances.get(&instance);
        let system = local.and_then(|local| self.systems.get(&local.record.system));
        if let Some(version) = system.and_then(|system| system.obeyed) {
            self.owner_updates.entry(version.epoch.owner).or_default().0.insert(instance);
        }
    }

    fn answer(&mut self, to: NodeKey, update: Update) {
        self.owner_updates.entry(to).or_default().1.push(update);
    }

    fn update(&self, local: &LocalInstance) -> Update {
        let record = &local.record;
        let obeyed = self.systems.get(&record.system).and_then(|system| system.obeyed);
        Update {
            system: record.system.clone(),
            instance: record.instance.id,
            report: InstanceReport::Admitted {
                instance: record.instance.clone(),
                prepared_at: local.prepared_at,
                epoch: obeyed.map_or(0, |version| version.epoch.number),
            },
        }
    }

    /// Whether [`LocalInstances::send_reports`] has anything to do.
    pub(crate) fn has_reports(&self) -> bool {
        self.has_changed || !self.owner_updates.is_empty()
    }

    /// Sends owners the reports of this step. Returns whether other nodes need them too:
    /// [`LocalInstances::offer`] or [`LocalInstances::list`] changed.
    pub(crate) fn send_reports(&mut self, shared: &mut Shared) -> bool {
        let has_changed = take(&mut self.has_changed);
        self.revision.change += u64::from(has_changed);
        if has_changed {
            let mut live = self.instances.values().filter(|local| !local.has_ended());
            let needs_leases = live.any(|local| !local.record.requirements.keeps_running);
            if replace(&mut self.needs_leases, needs_leases) != needs_leases {
                shared.step_membership(MembershipInput::NeedsLeases(needs_leases));
            }
        }
        self.send_unwritten_ends(shared);
        for (to, (instances, mut updates)) in take(&mut self.owner_updates) {
            let here = instances.iter().filter_map(|instance| self.instances.get(instance));
            updates.extend(here.map(|local| self.update(local)));
            // A rejection changes nothing here. An owner on this node gets reports before they are
            // on disk, except that an instance will never exist: after that it starts another one
            // elsewhere.
            let has_to_wait = updates.iter().any(|update| match update.report {
                InstanceReport::Rejected(_) => false,
                InstanceReport::Unknown | InstanceReport::Orphaned => true,
                _ => to != shared.me,
            });
            let (revision, free) = (self.revision, self.free());
            let message = SchedulerMessage::Updates(Updates { revision, free, updates });
            match has_to_wait {
                true => shared.send_after_writes(to, Message::Scheduling(message)),
                false if to == shared.me => shared.deliver_to_scheduler(to, message),
                false => shared.send(to, Delivery::Stream, &Message::Scheduling(message)),
            }
        }
        has_changed
    }
}

fn prepare_span_max(shared: &Shared, bundle: BundleId) -> Span {
    let bytes = shared.cluster.descriptor(&bundle).map_or(0, |it| Blob::total_bytes(&it.layers));
    PREPARE_SPAN_MAX + Span::secs(bytes / LAYER_BYTES_PER_S_MIN)
}

fn order(shared: &mut Shared, order: RuntimeOrder) {
    shared.effects.push(Effect::Runtime(order));
}

fn cause(exit: &Exit) -> Cause {
    match exit.status {
        _ if exit.out_of_memory => Cause::OutOfMemory,
        _ if exit.out_of_disk => Cause::OutOfDisk,
        _ if exit.by_shutdown => Cause::Shutdown,
        _ if exit.by_lease => Cause::LeaseEnded,
        ExitStatus::Code(code) => Cause::Exited(code),
        ExitStatus::Signal(signal) => Cause::Killed(signal),
        ExitStatus::Unknown => Cause::Lost,
    }
}

impl LocalSystem {
    fn obey(&mut self, version: Version) {
        self.obeyed = self.obeyed.max(Some(version));
    }

    fn obey_epoch(&mut self, epoch: Epoch) {
        if self.obeyed.is_none_or(|obeyed| obeyed.epoch < epoch) {
            self.obeyed = Some(Version { epoch, sequence: 0 });
        }
    }

    fn highest_epoch(&self) -> Option<Epoch> {
        let assigned = match &self.assignment {
            KnownAssignment::Known(assignment) => Some(assignment.version.epoch),
            KnownAssignment::Unsynced | KnownAssignment::Nothing => None,
        };
        self.obeyed.map(|obeyed| obeyed.epoch).max(assigned)
    }

    /// The later decision that replaced `version`, if there is one.
    fn later_than(&self, version: Version, instance: InstanceId, is_here: bool) -> Option<Version> {
        let obeyed = self.obeyed.filter(|obeyed| version < *obeyed);
        obeyed.or(match &self.assignment {
            // An instance that exists already must be reported, and perhaps stopped.
            KnownAssignment::Known(assignment) if !is_here => {
                let is_later = version < assignment.version && assignment.find(instance).is_none();
                is_later.then_some(assignment.version)
            }
            _ => None,
        })
    }
}

impl LocalInstance {
    fn archives(&self) -> impl Iterator<Item = Digest> {
        digests(&self.bundle(), self.descriptor.as_deref())
    }

    fn admitted(record: InstanceRecord) -> LocalInstance {
        LocalInstance {
            record,
            descriptor: None,
            is_waiting: false,
            prepared_at: None,
            started_at: None,
            is_handed_over: false,
            daemon_away: false,
            was_ready: false,
            is_late: false,
            may_have_signalled: false,
            stopped_for: None,
            is_draining: false,
            fails_check: false,
            passed_names: 0,
            pid: None,
            since: Wall::default(),
            ports: SortedMap::new(),
            ended_at: Time::ZERO,
            own_restarts: 0,
        }
    }

    const fn state(&self) -> &InstanceState {
        &self.record.instance.state
    }

    const fn bundle(&self) -> BundleId {
        self.record.instance.bundle
    }

    const fn serves(&self) -> bool {
        matches!(self.state(), InstanceState::Ready | InstanceState::Unhealthy)
    }

    const fn has_ended(&self) -> bool {
        matches!(self.state(), InstanceState::Ended(_))
    }

    fn find_descriptor(&mut self, shared: &Shared) -> Option<Arc<Descriptor>> {
        let known = self.descriptor.take();
        self.descriptor = known.or_else(|| shared.cluster.descriptor(&self.bundle()).cloned());
        self.descriptor.clone()
    }

    /// Notes the process and the ports of an instance, and its address for others.
    fn launched(
        &mut self,
        shared: &Shared,
        (pid, since): (u32, Wall),
        (address, ports): (Option<Ipv4Addr>, SortedMap<String, Ports>),
    ) {
        let descriptor = self.find_descriptor(shared);
        let protocol = |name: &String| {
            let endpoint = descriptor.as_ref().and_then(|it| it.endpoints.get(name));
            endpoint.map_or_else(|| "tcp".to_owned(), |endpoint| endpoint.protocol.clone())
        };
        let endpoints = ports.iter().map(|(name, ports)| {
            let (protocol, port) = (protocol(name), ports.host);
            (name.clone(), SeedEndpoint { protocol, port })
        });
        let seed = Seed { host: shared.config.address.ip(), endpoints: endpoints.collect() };
        self.record.instance.address = Some(Arc::new(seed));
        self.record.address = address;
        (self.pid, self.since, self.ports) = (Some(pid), since, ports);
    }

    fn order_stop(&mut self, shared: &mut Shared, grace: Span) {
        self.is_waiting = false;
        let instance = self.record.instance.id;
        order(shared, RuntimeOrder::Stop { instance, grace });
    }

    /// The state of the instance, if this event ended it.
    fn ended(&mut self, now: Time, cause: Cause) -> InstanceState {
        self.ended_at = now;
        InstanceState::Ended(Termination {
            cause: self.stopped_for.clone().unwrap_or(cause),
            was_ready: self.was_ready,
            daemon_away: self.daemon_away,
            lasted: self.started_at.map(|at| now.since(at)).unwrap_or_default(),
        })
    }
}
