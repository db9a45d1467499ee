//! Manages the instances on this node. Executes start and stop commands ("orders") from the node
//! that schedules each project (its owner), handles runtime events, and reports back.
//!
//! The node executes a command if it has the capacity, unless the sender has been replaced as
//! owner. It saves an instance to disk before reporting it as accepted, and again before starting
//! its process. A repeated command is therefore recognized, even after a daemon crash. Once the
//! node has synced the cluster state, it stops any instances that are not assigned to it.
//!
//! `adoption.rs` recovers instances after a daemon restart, `without_owner.rs` restarts them while
//! the node has no quorum, and `failing_disk.rs` handles them while the disk is failing.

mod adoption;
mod failing_disk;
mod without_owner;

use std::mem::{replace, take};
use std::net::Ipv4Addr;
use std::sync::Arc;

use conduct_membership::{Delivery, Input as MembershipInput};
use conduct_model::runtime::{
    Descriptor, Exit, ExitStatus, Hardware, Health, Ports, RuntimeEvent, RuntimeOrder, Seed,
    SeedEndpoint, StartInstance, VolumeOrder,
};
use conduct_model::{
    Blob, Digest, InstanceId, NodeKey, ProjectName, Resources, SortedMap, SortedSet, SpecId, Time,
    TimeSpan, WallTime,
};
use conduct_scheduler::{
    Action, Assignment, Cause, ClosedReason, ComponentKinds, Copies, Decision, DecisionEvent,
    Epoch, InstanceReport, InstanceState, LEASE_TTL_MAX, Offer, Order, Rejection, ReportedInstance,
    Requirements, Revision, SchedulerMessage, Termination, Update, Updates, Version, shortage,
};

use crate::archives::Archives;
use crate::cluster::{ListedInstance, digests};
use crate::driver::{CommandRejection, Config, Effect, Reply};
use crate::event::EventKind;
use crate::local_volumes::LocalVolumes;
use crate::messages::Message;
use crate::persistence::{AfterWrite, Entry, InstanceRecord};
use crate::shared::Shared;

/// How long a stopping instance waits for proxies to drain its requests, which can take seconds on
/// a busy machine. A proxy that has not confirmed the drain by then is presumed dead.
const DRAIN_TIMEOUT: TimeSpan = TimeSpan::secs(10);

/// Time allowed for the runtime to remove an instance after SIGKILL on a busy machine.
const KILL_TIMEOUT: TimeSpan = TimeSpan::secs(15);

/// Base timeout for fetching and unpacking a spec. Extra time is added for image layers, assuming a
/// throughput of [`LAYER_BYTES_PER_S_MIN`].
const PREPARE_TIMEOUT: TimeSpan = TimeSpan::secs(300);
const LAYER_BYTES_PER_S_MIN: u64 = 1 << 20;

/// Maximum delay between accepting the scheduler's command to start an instance and launching the
/// instance.
const LAUNCH_TIMEOUT: TimeSpan = TimeSpan::secs(3);

/// How late a timer may fire before the daemon is assumed to have been paused.
const PAUSE_THRESHOLD: TimeSpan = TimeSpan::millis(10);

/// One-time extension of an instance's start timeout after the daemon was paused. The instance may
/// have reported ready during the pause, and the daemon needs time to process that signal.
const CATCH_UP_DELAY: TimeSpan = TimeSpan::millis(500);

/// How long a node keeps reporting an exited instance after the scheduler has unassigned it. If
/// another node takes over the project before a quorum has persisted that change, the new owner
/// still sees the instance as assigned and needs to learn that it exited.
const EXITED_INSTANCE_TTL: TimeSpan = TimeSpan::secs(30);

/// Maximum number of instances per node.
const INSTANCES_MAX: usize = 1_024;

/// Minimum interval between lease renewals sent to instance supervisors. A lease lasts many times
/// longer than this, so skipping renewals in between is safe.
const LEASE_RENEWAL_INTERVAL: TimeSpan = TimeSpan::millis(500);

/// This node only starts an instance that needs a lease if it has heard from a quorum within this
/// time.
const CONTACT_AGE_MAX: TimeSpan = TimeSpan::secs(8);

/// How long a node without quorum waits before it restarts exited instances on its own. Most quorum
/// losses are shorter than this.
const LOCAL_RESTART_DELAY: TimeSpan = TimeSpan::secs(5);

pub(crate) struct LocalInstances {
    instances: SortedMap<InstanceId, LocalInstance>,
    projects: SortedMap<ProjectName, LocalProject>,
    volumes: LocalVolumes,
    /// Instances that were found running on the machine, although this node has no record of them
    /// on disk. They are tracked until they exit.
    strays: SortedSet<InstanceId>,
    /// Time by which any instances that this daemon has lost track of must have stopped. If the
    /// daemon starts with an empty disk, instances from its previous run may still be running.
    /// Nothing renews their leases, so they stop when the leases expire.
    orphans_until: Time,
    /// Revision counter, incremented whenever this node's instances or its advertised capacity and
    /// capabilities change.
    revision: Revision,
    /// Total resources for instances, including those in use.
    capacity: Resources,
    free_disk_bytes: Option<u64>,
    /// The reasons why this node currently rejects new instances.
    closed: SortedSet<ClosedReason>,
    failing_disk: Option<FailingDisk>,
    /// Whether the daemon has just started and is waiting for the runtime to report existing
    /// instances.
    is_adopting: bool,
    timers: SortedSet<(Time, InstanceId)>,
    lease_renewed_at: Time,
    /// Whether lease expiry is disabled because this is a single-node cluster, where no other node
    /// could start a duplicate instance.
    are_leases_suspended: bool,
    /// Whether any live instance needs a lease, as last reported to the membership layer.
    needs_leases: bool,
    /// When to next check for exited instances that this node should restart on its own. Only set
    /// while the node has no quorum.
    next_restart_check: Option<Time>,
    /// Outgoing instance updates and command responses, keyed by the owner node that will receive
    /// them. They are sent after the current input has been handled.
    owner_updates: SortedMap<NodeKey, (SortedSet<InstanceId>, Vec<Update>)>,
    has_changed: bool,
    /// Whether an instance that has no process yet has advanced toward its launch.
    has_advanced: bool,
    /// Instances whose on-disk records cannot be decoded because another daemon version wrote them.
    /// The instances may still be running, so their records are reconstructed from the scheduler's
    /// assignments.
    unreadable: SortedSet<InstanceId>,
    /// Runtime events that cannot be handled yet, because some instance records on disk are
    /// unreadable. They are handled once this node has synced the cluster state and rebuilt those
    /// records from it. The list stays small, since each instance produces only a few events.
    delayed_events: Vec<RuntimeEvent>,
    /// Instances that are waiting to be stopped while the node shuts down or leaves, or else
    /// `None`. The scheduler's stop commands are collected here so that
    /// [`LocalInstances::continue_shutdown`] can run them in dependency order.
    shutdown: Option<SortedSet<InstanceId>>,
}

#[derive(Clone, Copy)]
pub(crate) enum StatusChange {
    /// Only the owner acts on the change, and it gets a direct report.
    Minor,
    Urgent,
}

/// The state that this node keeps about one project and its local instances.
#[derive(Default)]
struct LocalProject {
    /// Version of the newest scheduler command that this node has accepted for the project. Acts as
    /// a fencing token: commands with an older version are rejected.
    accepted_version: Option<Version>,
    assignment: KnownAssignment,
    instances: SortedSet<InstanceId>,
}

#[derive(Default)]
enum KnownAssignment {
    /// The project's instance assignment is unknown, because this node has not synced the cluster
    /// state since its daemon started.
    #[default]
    Unsynced,
    /// The project has no loaded specs and no assignment of instances to nodes.
    Absent,
    Known(Arc<Assignment>),
}

struct LocalInstance {
    record: InstanceRecord,
    /// The spec's descriptor, or `None` until the spec record reaches this node.
    descriptor: Option<Arc<Descriptor>>,
    /// Whether the instance is waiting for its spec's metadata or archives to reach this node.
    is_waiting: bool,
    /// When this node last told the scheduler that the instance is prepared to start. The scheduler
    /// includes this timestamp in its start command, which lets the node detect a command that
    /// arrives too late.
    prepared_at: Option<Time>,
    /// When the process was started, or adopted after a daemon restart.
    started_at: Option<Time>,
    /// Whether the runtime has been told about the instance. If so, the instance must also be
    /// stopped through the runtime.
    is_handed_over: bool,
    /// Whether the daemon was down during part of the instance's startup.
    was_daemon_down: bool,
    was_ready: bool,
    /// Whether the start timeout has already been extended by [`CATCH_UP_DELAY`].
    is_timeout_extended: bool,
    /// Whether this node may have forgotten that the instance signaled readiness, because the
    /// node's disk lost writes. If so, the instance counts as ready once the scheduler's assignment
    /// lists it as running.
    may_have_signaled: bool,
    /// The reason why this node is stopping the instance, if it is.
    stop_cause: Option<Cause>,
    /// Whether the instance is draining: it receives no new requests, but has not been sent SIGTERM
    /// yet.
    is_draining: bool,
    /// Whether the health check is failing, even if it has not reached the failure threshold yet.
    is_check_failing: bool,
    passed_names: u8,
    pid: Option<u32>,
    ports: SortedMap<String, Ports>,
    /// When the instance exited, or zero if this daemon process did not observe the exit.
    exited_at: Time,
    /// How many times in a row this node has restarted the instance on its own while it had no
    /// quorum. The count determines the restart backoff, and resets once the instance stays up long
    /// enough.
    local_restarts: u32,
}

/// Tracks when to abort starting instances and resend exit reports while the local disk is failing.
/// These deadlines need no timer of their own. They are checked when the node wakes up, and the
/// membership protocol wakes it often enough.
struct FailingDisk {
    since: Time,
    next_exit_report: Time,
}

impl LocalInstances {
    /// Restores local instances from their persisted records. No new instances are accepted until
    /// the running ones have been rediscovered and the node leaves quarantine. `blank_since` is the
    /// daemon's start time if it started with an empty disk.
    pub(crate) fn new(
        config: &Config,
        generation: u64,
        records: Vec<InstanceRecord>,
        unreadable: SortedSet<InstanceId>,
        accepted_versions: Vec<(ProjectName, Version)>,
        blank_since: Option<Time>,
    ) -> LocalInstances {
        let mut closed = SortedSet::from([ClosedReason::Quarantined]);
        if !config.node_type.runs_instances() {
            closed.insert(ClosedReason::CoreOnly);
        }

        let mut projects: SortedMap<ProjectName, LocalProject> = SortedMap::new();
        for (project, version) in accepted_versions {
            projects.entry(project).or_default().accept_version(version);
        }
        for record in &records {
            let project = projects.entry(record.project.clone()).or_default();
            project.accept_version(record.version);
            project.instances.insert(record.instance.id);
        }

        let instances = records.into_iter();
        LocalInstances {
            instances: instances
                .map(|record| (record.instance.id, LocalInstance::restore(record)))
                .collect(),
            projects,
            volumes: LocalVolumes::default(),
            strays: SortedSet::new(),
            orphans_until: blank_since.map_or(Time::ZERO, |at| at + LEASE_TTL_MAX),
            revision: Revision { generation, change: 0 },
            capacity: config.capacity,
            free_disk_bytes: None,
            closed,
            failing_disk: None,
            is_adopting: true,
            timers: SortedSet::new(),
            lease_renewed_at: Time::ZERO,
            are_leases_suspended: false,
            needs_leases: false,
            next_restart_check: None,
            owner_updates: SortedMap::new(),
            has_changed: true,
            has_advanced: false,
            unreadable,
            delayed_events: Vec::new(),
            shutdown: None,
        }
    }

    // Queries.

    pub(crate) fn offer(&self, config: &Config) -> Offer {
        // A restarted daemon has not looked for devices yet. Without those that are in use, the
        // node would lose its instances of global services.
        let live = self.instances.values().filter(|local| !local.has_exited());
        let in_use = live.flat_map(|local| &local.record.requirements.hardware.devices);
        let mut devices: SortedSet<String> = in_use.chain(&config.devices).cloned().collect();
        let mut bytes = 0;
        devices.retain(|device| {
            bytes += device.len();
            bytes <= Hardware::DEVICES_BYTES_MAX
        });

        Offer {
            is_agent: !config.node_type.is_core(),
            revision: self.revision,
            closed: self.closed.first().copied(),
            adopting: self.is_adopting,
            roles: config.roles.clone(),
            kinds: config.kinds.iter().copied().collect(),
            capacity: self.capacity,
            free: self.free(),
            free_disk_bytes: self.free_disk_bytes,
            address: Some(config.address.ip()),
            copies: self.copies().clone(),
            platform: config.platform.clone(),
            nearby: config.nearby.clone(),
            devices,
        }
    }

    pub(crate) const fn copies(&self) -> &Copies {
        &self.volumes.copies
    }

    /// Lists the local instances. An exited instance is included until the scheduler no longer
    /// assigns it to this node.
    pub(crate) fn list(&self) -> impl Iterator<Item = ListedInstance> {
        self.instances.values().map(|local| {
            let ports = local.ports.iter().filter(|(_, ports)| ports.bind != ports.host);
            ListedInstance {
                scheduled: local.record.instance.clone(),
                pid: local.pid,
                started_at: local.record.launched_at.unwrap_or_default(),
                bind_ports: ports.map(|(name, ports)| (name.clone(), ports.bind)).collect(),
                is_check_failing: local.is_check_failing,
                address: local.record.address,
                passed_names: local.passed_names,
                replica: local.record.replica,
            }
        })
    }

    /// Returns the projects that have or had an instance on this node.
    pub(crate) fn projects(&self) -> Vec<ProjectName> {
        self.projects.keys().cloned().collect()
    }

    pub(crate) fn is_adopting(&self) -> bool {
        self.is_adopting
    }

    /// Returns whether any instance is waiting for `archive`.
    pub(crate) fn needs_archive(&self, archive: &Digest) -> bool {
        let mut waiting = self.instances.values().filter(|local| local.is_waiting);
        waiting.any(|local| local.archives().any(|needed| needed == *archive))
    }

    pub(crate) fn due(&self) -> Time {
        let next = self.timers.first().map(|(at, _)| *at);
        next.into_iter().chain(self.next_restart_check).min().unwrap_or(Time::NEVER)
    }

    // Node-wide state changes.

    /// Sets a new generation number in the status of each local instance. The generation identifies
    /// this daemon run, and must be higher than that of any earlier run. The node therefore raises
    /// it if peers have already seen a higher one.
    pub(crate) fn begin_generation(&mut self, generation: u64) {
        let before = replace(&mut self.revision.generation, generation);
        for local in self.instances.values_mut() {
            let revision = &mut local.record.instance.revision;
            if revision.generation == before {
                revision.generation = generation;
                // If the generation record was lost, this revision is from a previous daemon
                // process.
                self.revision.change = self.revision.change.max(revision.change);
            }
        }
    }

    /// Adds or removes a reason for rejecting new instances.
    pub(crate) fn set_closed(&mut self, reason: ClosedReason, closed: bool) {
        self.has_changed |=
            if closed { self.closed.insert(reason) } else { self.closed.remove(&reason) };
    }

    pub(crate) fn set_quarantined(&mut self, now: Time, is_quarantined: bool) {
        self.set_closed(ClosedReason::Quarantined, is_quarantined);
        self.next_restart_check =
            is_quarantined.then(|| self.next_restart_check.unwrap_or(now + LOCAL_RESTART_DELAY));
    }

    /// Renews the instance leases after contact with a quorum at time `stamp`.
    pub(crate) fn renew_leases(&mut self, shared: &mut Shared, stamp: Time) {
        if stamp.since(self.lease_renewed_at) >= LEASE_RENEWAL_INTERVAL {
            self.lease_renewed_at = stamp;
            self.are_leases_suspended = shared.is_only_node();
            let stamp = if self.are_leases_suspended { Time::NEVER } else { stamp };
            send_order(shared, RuntimeOrder::Lease { stamp });
        }
    }

    /// Re-enables the expiry of instance leases when a single-node cluster gains a second node.
    /// Leases do not expire while a node is alone. Expiry resumes as soon as the second node is
    /// known, long before it can become a voter.
    pub(crate) fn resume_leases(&mut self, shared: &mut Shared) {
        if self.are_leases_suspended && !shared.is_only_node() {
            self.are_leases_suspended = false;
            send_order(shared, RuntimeOrder::Lease { stamp: self.lease_renewed_at });
        }
    }

    /// Enters shutdown mode. Each instance keeps serving until the local instances that depend on
    /// it have exited. Returns the worst-case shutdown time, which assumes that instances stop one
    /// at a time.
    pub(crate) fn begin_shutdown(&mut self) -> TimeSpan {
        self.shutdown = Some(SortedSet::new());
        let live = self.instances.values().filter(|local| !local.has_exited());
        let graces = live.map(|local| local.record.requirements.stop_grace);
        graces.fold(TimeSpan::ZERO, |sum, grace| sum + DRAIN_TIMEOUT + grace + KILL_TIMEOUT)
    }

    /// Returns the instances that a shutdown waits for. In its final stage, those exclude instances
    /// with a suspended volume, which cannot exit until it is released after the daemon has stopped.
    pub(crate) fn awaited_instances(&self, is_final: bool) -> impl Iterator<Item = &Requirements> {
        let records = self.instances.values().filter(|local| !local.has_exited());
        let awaited = records.map(|local| &local.record).filter(move |record| {
            !(is_final && self.volumes.is_suspended(&record.requirements, &record.volumes))
        });
        awaited.map(|record| &*record.requirements)
    }

    pub(crate) fn cancel_shutdown(&mut self) {
        self.shutdown = None;
    }

    /// Continues a shutdown by stopping the instances that no other local instance depends
    /// on. Unless `is_final` is set, an instance keeps running until the scheduler asks to stop it,
    /// so that its replacement can start first.
    pub(crate) fn continue_shutdown(&mut self, shared: &mut Shared, is_final: bool) {
        if self.is_adopting {
            return;
        }
        let Some(released) = &self.shutdown else {
            return;
        };

        let live = self.instances.iter().filter(|(_, local)| !local.has_exited());
        let services: SortedSet<_> =
            self.awaited_instances(is_final).map(|requirements| &requirements.project).collect();
        let needed: SortedSet<_> =
            services.into_iter().flat_map(|service| shared.cluster.dependencies(service)).collect();
        let due = live.filter(|(id, local)| {
            let is_needed =
                local.is_serving() && needed.contains(&local.record.requirements.project);
            !is_needed && (is_final || released.contains(id))
        });

        for instance in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.stop_with_cause(shared, instance, Cause::Shutdown);
        }
    }

    // Orders from owners.

    /// Executes scheduler commands from the authenticated node `from`. Ignores commands that claim
    /// to come from a different node.
    pub(crate) fn handle_orders(&mut self, shared: &mut Shared, from: NodeKey, orders: Vec<Order>) {
        for order in orders.into_iter().filter(|order| order.version.epoch.owner == from) {
            self.execute_order(shared, order);
        }
    }

    /// Executes a volume command from the project's owner node, unless the command is stale or this
    /// node is not ready. The owner resends ignored commands.
    pub(crate) fn handle_volume_order(
        &mut self,
        shared: &mut Shared,
        from: NodeKey,
        version: Version,
        order: VolumeOrder,
    ) {
        let volume = order.copy().volume.clone();
        if version.epoch.owner != from || self.is_adopting || shared.is_quarantined() {
            return;
        }

        let known = shared
            .cluster
            .assignments
            .get(&volume.project)
            .map(|assignment| assignment.version.epoch);
        let local = self.projects.entry(volume.project.clone()).or_default();
        let known = known.max(local.highest_epoch());
        if local.accepted_version > Some(version)
            || known > Some(version.epoch)
            || !version.epoch.is_plausible(known, Epoch::JUMP_MAX)
        {
            return;
        }

        // Fence off older orders, so that none can start an instance on a copy that is being sent
        // or deleted.
        if local.accepted_version.replace(version) != Some(version) {
            shared.persistence.write(Entry::AcceptedVersion(&volume.project), Some(&version));
        }

        let is_used = |epoch| {
            let mut live = self.instances.values().filter(|local| !local.has_exited());
            !self.strays.is_empty()
                || live.any(|LocalInstance { record, .. }| {
                    record.volumes.iter().any(|(name, used)| {
                        *used == epoch && record.requirements.volume_id(name) == volume
                    })
                })
        };
        self.has_changed |= self.volumes.execute_order(shared, order, is_used);
    }

    /// Executes an instance command from the project's owner node, or tells that node why the
    /// command was rejected.
    fn execute_order(&mut self, shared: &mut Shared, order: Order) {
        let Order { project, version, instance, action } = order;
        let owner = version.epoch.owner;
        let epoch = version.epoch;
        let local = self.projects.entry(project.clone()).or_default();
        let known = local.highest_epoch();
        if !epoch.is_plausible(known, Epoch::JUMP_MAX) {
            // Without a synced assignment, raise the epoch step by step, so that an owner that
            // keeps retrying is eventually accepted.
            if matches!(local.assignment, KnownAssignment::Unsynced)
                && epoch.number <= Epoch::NUMBER_MAX
            {
                local.accept_epoch(Epoch::furthest(known, Epoch::JUMP_MAX, owner));
            }
            return;
        }

        let exists = self.instances.contains_key(&instance);
        if let Some(later) = local.superseding_version(version, instance, exists) {
            let report = InstanceReport::Superseded(later);
            return self.queue_response(owner, Update { project, instance, report });
        }

        local.accept_version(version);
        let Some(existing) = self.instances.get_mut(&instance) else {
            return match action {
                Action::Prepare { spec, requirements, volumes, replica } => {
                    let state = InstanceState::Preparing;
                    let revision = Revision::default();
                    let id = instance;
                    let address = None;
                    let instance =
                        ReportedInstance { id, spec, state, revision, address, is_outdated: false };
                    self.admit(
                        shared,
                        InstanceRecord {
                            project,
                            version,
                            requirements,
                            instance,
                            volumes,
                            address: None,
                            secrets_release: None,
                            replica,
                            launched_at: None,
                        },
                    );
                }
                Action::Start { .. } | Action::Stop { .. } | Action::Report => {
                    self.report_missing(shared, project, version, instance);
                }
            };
        };

        existing.record.version = existing.record.version.max(version);
        match action {
            Action::Start { prepared_at, seeds, secrets_release }
                if self.may_start(shared, instance, prepared_at) =>
            {
                self.instances
                    .entry(instance)
                    .and_modify(|local| local.record.secrets_release = secrets_release);
                self.start(shared, instance, seeds);
            }
            Action::Stop { grace } => {
                self.stop(shared, instance, grace);
                self.queue_report(instance);
            }
            Action::Prepare { .. } | Action::Start { .. } | Action::Report => {
                self.queue_report(instance);
            }
        }
    }

    /// Admits or rejects a new instance. An admitted instance is persisted before any other node
    /// learns of it.
    fn admit(&mut self, shared: &mut Shared, record: InstanceRecord) {
        let project = record.project.clone();
        let version = record.version;
        let id = record.instance.id;
        let is_too_new = shared.cluster.unsupported_specs.contains(&record.instance.spec);
        let too_old = is_too_new.then_some(Rejection::TooOld);
        if let Some(rejection) = too_old.or_else(|| self.rejection(&shared.config, &record)) {
            let report = InstanceReport::Rejected(rejection);
            return self
                .queue_response(version.epoch.owner, Update { project, instance: id, report });
        }

        shared.persistence.write(Entry::AcceptedVersion(&project), Some(&version));
        self.projects.entry(project).or_default().instances.insert(id);
        self.instances.insert(id, LocalInstance::new(record));
        self.persist_instance(shared, id);
        shared.persistence.after_writes(AfterWrite::Prepare(id));
    }

    /// Returns why this node cannot accept an instance, or `None` if it can. Runs the checks in the
    /// same order as the scheduler. Roles and affinity are left to the scheduler, since they do not
    /// depend on local resources.
    fn rejection(&self, config: &Config, record: &InstanceRecord) -> Option<Rejection> {
        let requirements = &*record.requirements;
        // A draining node still accepts instances with volumes, because they cannot run elsewhere.
        let releases = |reason: &ClosedReason| {
            *reason != ClosedReason::Draining || requirements.local_volumes().next().is_none()
        };
        let closed = self.closed.iter().copied().find(releases);
        if let Some(closed) = closed.or(self.is_adopting.then_some(ClosedReason::Adopting)) {
            return Some(Rejection::Closed(closed));
        }
        self.unmet_requirement(config, record)
    }

    /// Returns the first of an instance's requirements that this node cannot meet.
    fn unmet_requirement(&self, config: &Config, record: &InstanceRecord) -> Option<Rejection> {
        let spec = record.instance.spec;
        let requirements = &*record.requirements;
        let kinds: ComponentKinds = config.kinds.iter().copied().collect();
        let lacking = kinds.missing(requirements.kinds);
        if !lacking.is_empty() {
            return Some(Rejection::Kinds { missing: lacking });
        }

        let live = || self.instances.values().filter(|local| !local.has_exited());
        let writers = live().map(|local| Some(&*local.record.requirements));
        let writers = writers.chain(self.strays.iter().map(|_| None));
        if let Some(rejection) = self.volumes.rejection(requirements, &record.volumes, writers) {
            return Some(rejection);
        }

        let spec_instances = live().filter(|local| local.spec() == spec).count();
        if spec_instances >= requirements.max_per_node as usize {
            return Some(Rejection::MaxPerNode {
                name: requirements.display_name().into(),
                max_per_node: requirements.max_per_node,
            });
        }

        if self.instances.len() >= INSTANCES_MAX {
            return Some(Rejection::Full { instances: live().count() as u64 });
        }
        shortage(&requirements.resources, &self.free())
    }

    /// Returns the resources that are neither used nor reserved.
    fn free(&self) -> Resources {
        let live = self.instances.values().filter(|local| !local.has_exited());
        let needs = live.map(|local| &local.record.requirements.resources);
        needs.fold(self.capacity, |free, one| free.saturating_sub(one))
    }

    /// Responds to a scheduler command by reporting that the instance does not exist on this node.
    /// The node first persists the command's version, and rejects older commands from then on.
    /// Otherwise a delayed command could still create the instance after the report.
    fn report_missing(
        &mut self,
        shared: &mut Shared,
        project: ProjectName,
        version: Version,
        id: InstanceId,
    ) {
        let report = if self.is_adopting {
            InstanceReport::Adopting
        } else {
            shared.persistence.write(Entry::AcceptedVersion(&project), Some(&version));
            if self.strays.contains(&id) || shared.now.time < self.orphans_until {
                InstanceReport::Orphaned
            } else if self.closed.contains(&ClosedReason::DiskFailing) {
                // Waiting for the disk would keep the instance's slot and the start gate occupied.
                InstanceReport::Rejected(Rejection::Closed(ClosedReason::DiskFailing))
            } else {
                InstanceReport::Unknown
            }
        };
        self.queue_response(version.epoch.owner, Update { project, instance: id, report });
    }

    /// Returns whether this node may start a prepared instance now.
    ///
    /// The scheduler's start command echoes the `prepared_at` timestamp that this node reported. If
    /// that timestamp is too old, the command is rejected as stale, and the node takes a new
    /// timestamp for the scheduler to retry with.
    fn may_start(&mut self, shared: &Shared, instance: InstanceId, prepared_at: Time) -> bool {
        let now = shared.now.time;
        let quarantined = self.closed.contains(&ClosedReason::Quarantined);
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

        let is_fresh = prepared_at <= now && now.since(prepared_at) <= Action::PREPARED_AGE_MAX;
        if !is_fresh || local.prepared_at.is_none() {
            local.prepared_at = Some(now);
        }
        is_fresh && local.prepared_at.is_some_and(|latest| prepared_at <= latest)
    }

    // Instance lifecycle.

    /// Fetches and unpacks the spec of a newly accepted instance, once the instance's record is on
    /// disk. Does nothing if the instance was stopped in the meantime.
    pub(crate) fn prepare(&mut self, shared: &mut Shared, archives: &mut Archives, id: InstanceId) {
        if let Some(local) = self.instances.get_mut(&id)
            && *local.state() == InstanceState::Preparing
        {
            local.is_handed_over = true;
            local.is_waiting = true;
            self.timers.insert((shared.now.time + prepare_timeout(shared, local.spec()), id));
            self.prepare_if_fetched(shared, archives, id);
            self.queue_report(id);
        }
    }

    /// Resumes preparing the instances that were waiting for an archive or for spec metadata to
    /// arrive. If `spec` is given, only that spec's instances are considered.
    pub(crate) fn prepare_waiting(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        spec: Option<SpecId>,
    ) {
        let is_affected = |local: &LocalInstance| spec.is_none_or(|spec| spec == local.spec());
        let waiting =
            self.instances.iter().filter(|(_, local)| local.is_waiting && is_affected(local));
        for instance in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.prepare_if_fetched(shared, archives, instance);
        }
    }

    /// Tells the runtime to prepare an instance, if the spec's metadata and archives are on this
    /// node. Starts downloading any missing archives.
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
        let spec = local.spec();
        let Some(known) = shared.cluster.specs.get(&spec) else {
            return;
        };

        let mut missing = known.loaded.archives(&spec);
        missing.retain(|(digest, _)| !archives.has(digest));
        let descriptor = Arc::clone(&known.loaded.descriptor);
        local.descriptor = Some(Arc::clone(&descriptor));
        if missing.is_empty() {
            local.is_waiting = false;
            let volumes = local.record.volumes.clone();
            return send_order(
                shared,
                RuntimeOrder::Prepare {
                    instance,
                    spec,
                    descriptor,
                    replica: local.record.replica,
                    volumes,
                },
            );
        }

        for (digest, bytes) in missing {
            archives.ensure_fetched(shared, digest, bytes, None);
        }
    }

    /// Marks an instance as starting. Its process is launched once that state is persisted.
    fn start(&mut self, shared: &mut Shared, instance: InstanceId, seeds: Vec<Seed>) {
        if let Some(local) = self.instances.get_mut(&instance) {
            local.record.instance.state = InstanceState::Starting;
            local.prepared_at = None;
            local.was_daemon_down = false;
            self.persist_instance(shared, instance);
            let ordered_at = shared.now.time;
            shared.persistence.after_writes(AfterWrite::Start { instance, ordered_at, seeds });
        }
    }

    pub(crate) fn launch(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
        ordered_at: Time,
        seeds: Vec<Seed>,
    ) {
        let now = shared.now.time;
        let local = self.instances.get_mut(&instance);
        let Some(local) = local.filter(|local| *local.state() == InstanceState::Starting) else {
            return;
        };

        if now.since(ordered_at) > LAUNCH_TIMEOUT {
            // The node or its disk stalled. A new owner may already have started a replacement,
            // just as if this instance's lease had expired.
            return self.kill(shared, instance, Cause::OrderExpired);
        }
        // The instance may have been admitted before the spec record arrived, or by a newer
        // version.
        if shared.cluster.unsupported_specs.contains(&local.spec()) {
            let reason = "the node is too old for this release".into();
            return self.handle_exit(shared, instance, Cause::NotLaunched(reason), false);
        }
        let Some(descriptor) = local.find_descriptor(shared) else {
            let reason = "its release is no longer loaded on this node".into();
            return self.handle_exit(shared, instance, Cause::NotLaunched(reason), false);
        };

        local.started_at = Some(now);
        let spec = local.spec();
        let secrets_release = local.record.secrets_release;
        let replica = local.record.replica;
        let volumes = local.record.volumes.clone();
        let lease = if local.record.requirements.keeps_running {
            None
        } else if self.are_leases_suspended {
            Some(Time::NEVER)
        } else {
            Some(shared.membership.quorum_contact().unwrap_or_default())
        };
        self.timers.insert((now + local.record.requirements.start_timeout, instance));
        self.queue_report(instance);

        let starting = EventKind::Starting { seeds: seeds.len() as u32 };
        shared.publish_about((spec, instance), starting);
        let start = StartInstance {
            instance,
            spec,
            descriptor,
            replica,
            seeds,
            lease,
            volumes,
            secrets_release,
        };
        send_order(shared, RuntimeOrder::Start(Box::new(start)));
    }

    pub(crate) fn handle_runtime_event(
        &mut self,
        shared: &mut Shared,
        archives: &mut Archives,
        event: RuntimeEvent,
    ) {
        use InstanceState as S;
        let is_quarantined = self.closed.contains(&ClosedReason::Quarantined);
        // Do not defer events that the runtime repeats anyway, or that concern no instance.
        let is_repeated = matches!(
            event,
            RuntimeEvent::Health { .. }
                | RuntimeEvent::ChildOutOfMemory { .. }
                | RuntimeEvent::KindAvailable(_)
                | RuntimeEvent::KindUnavailable(_)
                | RuntimeEvent::Devices(_)
                | RuntimeEvent::Nearby(_)
                | RuntimeEvent::DiskFree { .. }
                | RuntimeEvent::Volume(_)
        );
        if !self.unreadable.is_empty() && is_quarantined && !is_repeated {
            return self.delayed_events.push(event);
        }

        match event {
            RuntimeEvent::Adopted { instances } => self.adopt(shared, archives, instances),
            RuntimeEvent::Prepared { instance } => {
                self.transition(shared, instance, |local, now| match local.state() {
                    S::Preparing => {
                        local.prepared_at = Some(now);
                        Some(S::Prepared)
                    }
                    _ => None,
                });
            }
            RuntimeEvent::Launched { instance, pid, ports, address } => {
                if let Some(local) = self.instances.get_mut(&instance) {
                    local.record_launch(shared, pid, shared.now.wall, address, ports);
                }
                self.publish(shared, instance, EventKind::Launched { pid });
                self.transition(shared, instance, |local, _| match local.state() {
                    S::Starting if local.was_ready => Some(S::Ready),
                    state @ (S::Starting | S::Ready | S::Unhealthy) => Some(state.clone()),
                    _ => None,
                });
            }
            RuntimeEvent::Failed { instance, reason } => {
                // A corrupt archive is only detected during unpacking, and has been deleted by now.
                let is_missing_archive =
                    |local: &LocalInstance| local.archives().any(|digest| !archives.has(&digest));
                let cause = if self.instances.get(&instance).is_some_and(is_missing_archive) {
                    Cause::ArchiveDamaged
                } else {
                    Cause::NotLaunched(reason.into()).truncated()
                };
                self.handle_exit(shared, instance, cause, false);
            }
            RuntimeEvent::Started { instance } => self.mark_started(shared, instance),
            RuntimeEvent::Health { instance, health } => {
                if let Some(local) = self.instances.get_mut(&instance) {
                    let is_failing = health != Health::Good;
                    self.has_changed |=
                        replace(&mut local.is_check_failing, is_failing) != is_failing;
                }
                self.transition(shared, instance, |local, _| match (health, local.state()) {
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
                self.transition(shared, instance, |local, _| {
                    let before = replace(&mut local.record.instance.is_outdated, is_outdated);
                    (before != is_outdated).then(|| local.state().clone())
                });
            }
            RuntimeEvent::Stopping { instance, stage } => {
                self.publish(shared, instance, EventKind::Stopping { stage });
            }
            RuntimeEvent::Ended { instance, exit } => {
                self.publish(shared, instance, EventKind::Exited { exit });
                self.handle_exit(shared, instance, exit_cause(&exit), exit.while_away);
            }
            RuntimeEvent::ChildOutOfMemory { instance } => {
                self.publish(shared, instance, EventKind::ChildOutOfMemory);
            }
            RuntimeEvent::KindAvailable(kind) => {
                self.has_changed |= shared.config.kinds.insert(kind);
            }
            RuntimeEvent::KindUnavailable(kind) => {
                self.has_changed |= shared.config.kinds.remove(&kind);
            }
            RuntimeEvent::Nearby(nodes) => {
                shared.config.nearby = nodes;
                self.has_changed = true;
            }
            RuntimeEvent::DiskFree { bytes } => {
                self.free_disk_bytes = Some(bytes);
                self.has_changed = true;
            }
            RuntimeEvent::Devices(devices) => {
                shared.config.devices = devices;
                self.has_changed = true;
            }
            RuntimeEvent::Volume(event) => {
                self.has_changed |= self.volumes.handle_event(shared, event);
            }
        }
    }

    /// Replays deferred runtime events. A node that cannot read its instance records defers these
    /// events until it regains quorum and learns which instances are assigned to it.
    pub(crate) fn handle_delayed_events(&mut self, shared: &mut Shared, archives: &mut Archives) {
        for event in take(&mut self.delayed_events) {
            self.handle_runtime_event(shared, archives, event);
        }
    }

    /// Applies a state transition to a live instance, then persists and reports it. `next` returns
    /// `None` if no transition applies in the current state.
    fn transition(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
        next: impl FnOnce(&mut LocalInstance, Time) -> Option<InstanceState>,
    ) {
        let local = self.instances.get_mut(&instance).filter(|local| !local.has_exited());
        if let Some(local) = local
            && let Some(next) = next(local, shared.now.time)
        {
            local.record.instance.state = next;
            self.persist_instance(shared, instance);
            self.queue_report(instance);
            self.schedule_removal(shared, instance);
        }
    }

    /// Handles a client's signal that an instance is ready.
    pub(crate) fn handle_start_signal(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
    ) -> Reply {
        match self.instances.get(&instance).map(LocalInstance::state) {
            None => Reply::Rejected(CommandRejection::NoSuchInstance(instance)),
            Some(InstanceState::Stopping | InstanceState::Ended(_)) => {
                Reply::Rejected(CommandRejection::SignalLate(instance))
            }
            Some(_) => {
                self.mark_started(shared, instance);
                Reply::Done
            }
        }
    }

    fn mark_started(&mut self, shared: &mut Shared, instance: InstanceId) {
        self.transition(shared, instance, |local, _| {
            if *local.state() != InstanceState::Starting {
                return None;
            }
            local.was_ready = true;
            // A fast process can signal before its address is known, when it is not routable yet.
            Some(match local.record.instance.address {
                Some(_) => InstanceState::Ready,
                None => InstanceState::Starting,
            })
        });
    }

    /// Records that an instance's process has exited or could not be launched.
    fn handle_exit(
        &mut self,
        shared: &mut Shared,
        instance: InstanceId,
        cause: Cause,
        was_daemon_down: bool,
    ) {
        if !self.instances.contains_key(&instance) {
            // A stray instance that predates this node's records.
            self.strays.remove(&instance);
            return send_order(shared, RuntimeOrder::Forget { instance });
        }
        self.transition(shared, instance, |local, now| {
            local.was_daemon_down |= was_daemon_down && !local.was_ready;
            Some(local.record_exit(now, cause))
        });
    }

    /// Stops an instance at the scheduler's request. During a shutdown, the stop is
    /// deferred to respect dependency order.
    fn stop(&mut self, shared: &mut Shared, instance: InstanceId, grace: Option<TimeSpan>) {
        if let Some((local, grace)) = self.instances.get_mut(&instance).zip(grace) {
            Arc::make_mut(&mut local.record.requirements).stop_grace = grace;
        }
        match &mut self.shutdown {
            Some(released) => released.extend([instance]),
            None => self.stop_with_cause(shared, instance, Cause::Stopped(None)),
        }
    }

    /// Starts a graceful stop. An instance that is serving traffic is drained first.
    fn stop_with_cause(&mut self, shared: &mut Shared, instance: InstanceId, cause: Cause) {
        let Some(local) = self.instances.get_mut(&instance) else {
            return;
        };
        let grace = match local.state() {
            InstanceState::Stopping | InstanceState::Ended(_) => return,
            InstanceState::Preparing | InstanceState::Prepared => TimeSpan::ZERO,
            _ => local.record.requirements.stop_grace,
        };

        local.is_draining = local.is_serving();
        local.stop_cause = Some(cause.clone());
        local.prepared_at = None;
        local.record.instance.state = if local.is_handed_over {
            InstanceState::Stopping
        } else {
            local.record_exit(shared.now.time, cause)
        };

        if local.is_draining {
            self.timers.insert((shared.now.time + DRAIN_TIMEOUT, instance));
        } else if local.is_handed_over {
            local.order_stop(shared, grace);
        }

        self.persist_instance(shared, instance);
        self.queue_report(instance);
        self.schedule_removal(shared, instance);
    }

    /// Sends SIGTERM to a stopping instance that has finished draining.
    pub(crate) fn terminate(&mut self, shared: &mut Shared, instance: InstanceId) {
        if let Some(local) = self.instances.get_mut(&instance)
            && take(&mut local.is_draining)
        {
            local.order_stop(shared, local.record.requirements.stop_grace);
        }
    }

    /// Kills an instance immediately, without a grace period.
    fn kill(&mut self, shared: &mut Shared, instance: InstanceId, cause: Cause) {
        if let Some(local) = self.instances.get_mut(&instance) {
            local.stop_cause = Some(cause);
            local.record.instance.state = InstanceState::Stopping;
            local.order_stop(shared, TimeSpan::ZERO);
        }
        self.persist_instance(shared, instance);
        self.queue_report(instance);
    }

    pub(crate) fn tick(&mut self, shared: &mut Shared) {
        self.abort_stuck_starts(shared);
        self.abandon_fenced_writers(shared);
        if self.next_restart_check.take_if(|at| *at <= shared.now.time).is_some() {
            self.restart_without_owner(shared);
        }
        while self.timers.first().is_some_and(|(at, _)| *at <= shared.now.time) {
            if let Some((at, instance)) = self.timers.pop_first() {
                self.handle_timeout(shared, instance, shared.now.time.since(at) > PAUSE_THRESHOLD);
            }
        }
    }

    /// Handles an instance's expired timer, unless the timer no longer applies in the current
    /// state.
    fn handle_timeout(&mut self, shared: &mut Shared, instance: InstanceId, was_paused: bool) {
        let Some(local) = self.instances.get_mut(&instance) else {
            return;
        };

        let timeout = local.record.requirements.start_timeout;
        let has_timed_out = |started: Time| shared.now.time.since(started) >= timeout;
        match local.state() {
            InstanceState::Stopping if local.is_draining => self.terminate(shared, instance),
            InstanceState::Ended(_) => self.remove_if_unassigned(shared, instance),
            InstanceState::Preparing => {
                let limit = prepare_timeout(shared, local.spec());
                let reason = format!("was not fetched and unpacked within {limit}");
                self.kill(shared, instance, Cause::NotLaunched(reason.into()));
            }
            InstanceState::Starting if was_paused && !local.is_timeout_extended => {
                local.is_timeout_extended = true;
                self.timers.insert((shared.now.time + CATCH_UP_DELAY, instance));
            }
            InstanceState::Starting if local.started_at.is_some_and(has_timed_out) => {
                self.kill(shared, instance, Cause::StartTimedOut);
            }
            _ => {}
        }
    }

    // Instances without an assignment.

    /// Reconciles a project's local instances with `assignment`, which is `None` if the project has
    /// no assignment and no loaded specs. Call this only after the node has synced the cluster
    /// state.
    pub(crate) fn handle_assignment(
        &mut self,
        shared: &mut Shared,
        project: &ProjectName,
        assignment: Option<Arc<Assignment>>,
    ) {
        let Some(local) = self.projects.get_mut(project) else {
            return;
        };
        local.assignment = match assignment {
            None => KnownAssignment::Absent,
            Some(assignment) => {
                local.accept_epoch(assignment.version.epoch);
                KnownAssignment::Known(assignment)
            }
        };

        self.restore_start_signals(shared, project);
        self.stop_surplus(shared, project);
        self.remove_project_if_unused(shared, project);
    }

    /// Stops a project's instances on this node if the scheduler has marked them as stopped or
    /// removed them from the assignment. Only acts on decisions that a quorum has persisted.
    fn stop_surplus(&mut self, shared: &mut Shared, project: &ProjectName) {
        if self.is_adopting {
            return;
        }
        let Some(local) = self.projects.get(project) else {
            return;
        };
        let assignment = match &local.assignment {
            KnownAssignment::Unsynced => return,
            KnownAssignment::Absent => None,
            KnownAssignment::Known(assignment) => Some(assignment.clone()),
        };

        let tolerated =
            assignment.as_ref().map_or_default(|assignment| assignment.allowed_instances());
        let assigned = assignment.iter().flat_map(|assignment| assignment.instances());
        let assigned: SortedSet<InstanceId> = assigned.map(|(_, entry)| entry.instance).collect();

        for instance in local.instances.clone() {
            let Some(existing) = self.instances.get(&instance) else {
                continue;
            };
            if tolerated.contains(&instance) {
                continue;
            }

            // An order may arrive before its assignment.
            let is_ahead_of_assignment =
                assignment.as_ref().is_some_and(|known| known.version < existing.record.version);
            if assigned.contains(&instance) {
                let requirements = &existing.record.requirements;
                let grace = assignment.as_ref().and_then(|known| known.stop_timeout(requirements));
                self.stop(shared, instance, grace);
            } else if !is_ahead_of_assignment {
                if existing.stop_cause.is_none() && !existing.has_exited() {
                    let spec = Some(existing.spec());
                    let instance = Some(instance);
                    let decision = Decision::Surplus;
                    shared.publish_decision(DecisionEvent { spec, instance, decision });
                }
                self.stop(shared, instance, None);
                self.schedule_removal(shared, instance);
            }
        }
    }

    /// Schedules an exited instance to be forgotten after [`EXITED_INSTANCE_TTL`], if the scheduler
    /// no longer assigns it to this node.
    fn schedule_removal(&mut self, shared: &Shared, instance: InstanceId) {
        if self.is_removable(instance) {
            self.timers.insert((shared.now.time + EXITED_INSTANCE_TTL, instance));
        }
    }

    fn remove_if_unassigned(&mut self, shared: &mut Shared, instance: InstanceId) {
        if !self.is_removable(instance) {
            return;
        }
        let Some(local) = self.instances.remove(&instance) else {
            return;
        };

        let project = local.record.project;
        if let Some(local) = self.projects.get_mut(&project) {
            local.instances.remove(&instance);
        }

        shared.persistence.write(Entry::Instance(instance), None::<&InstanceRecord>);
        self.has_changed = true;
        send_order(shared, RuntimeOrder::Forget { instance });
        self.remove_project_if_unused(shared, &project);
    }

    /// Returns whether an instance can be forgotten, because it has exited and the scheduler no
    /// longer assigns it to this node.
    fn is_removable(&self, instance: InstanceId) -> bool {
        let ended = self.instances.get(&instance).filter(|local| local.has_exited());
        let Some(record) = ended.map(|local| &local.record) else {
            return false;
        };
        match self.projects.get(&record.project).map(|local| &local.assignment) {
            None | Some(KnownAssignment::Absent) => true,
            Some(KnownAssignment::Unsynced) => false,
            Some(KnownAssignment::Known(assignment)) => {
                assignment.version >= record.version && assignment.find(instance).is_none()
            }
        }
    }

    /// Drops this node's state for a project that has neither loaded specs nor local instances.
    fn remove_project_if_unused(&mut self, shared: &mut Shared, project: &ProjectName) {
        let is_unused = |local: &LocalProject| {
            matches!(local.assignment, KnownAssignment::Absent) && local.instances.is_empty()
        };
        if self.projects.get(project).is_some_and(is_unused) {
            self.projects.remove(project);
            shared.persistence.write(Entry::AcceptedVersion(project), None::<&Version>);
        }
    }

    // Records and reports.

    /// Bumps an instance's revision and persists its record.
    fn persist_instance(&mut self, shared: &mut Shared, instance: InstanceId) {
        if let Some(local) = self.instances.get_mut(&instance) {
            local.record.instance.revision =
                Revision { change: self.revision.change + 1, ..self.revision };
            match (local.state(), local.pid) {
                (
                    InstanceState::Preparing | InstanceState::Prepared | InstanceState::Starting,
                    None,
                ) => {
                    self.has_advanced = true;
                }
                _ => self.has_changed = true,
            }
            shared.persistence.write(Entry::Instance(instance), Some(&local.record));
        }
    }

    fn publish(&self, shared: &mut Shared, instance: InstanceId, kind: EventKind) {
        if let Some(local) = self.instances.get(&instance) {
            shared.publish_about((local.spec(), instance), kind);
        }
    }

    /// Queues a report of an instance's state. The report is sent to the project's owner node once
    /// the current input has been handled.
    fn queue_report(&mut self, instance: InstanceId) {
        let local = self.instances.get(&instance);
        let project = local.and_then(|local| self.projects.get(&local.record.project));
        if let Some(version) = project.and_then(|project| project.accepted_version) {
            self.owner_updates.entry(version.epoch.owner).or_default().0.insert(instance);
        }
    }

    fn queue_response(&mut self, to: NodeKey, update: Update) {
        self.owner_updates.entry(to).or_default().1.push(update);
    }

    fn build_update(&self, local: &LocalInstance) -> Update {
        let record = &local.record;
        let accepted =
            self.projects.get(&record.project).and_then(|project| project.accepted_version);
        Update {
            project: record.project.clone(),
            instance: record.instance.id,
            report: InstanceReport::Admitted {
                instance: record.instance.clone(),
                prepared_at: local.prepared_at,
                epoch: accepted.map_or(0, |version| version.epoch.number),
            },
        }
    }

    /// Returns whether there are status changes for [`LocalInstances::send_reports`] to report.
    pub(crate) fn has_reports(&self) -> bool {
        self.has_changed || self.has_advanced || !self.owner_updates.is_empty()
    }

    /// Sends the queued instance reports to each project's owner node. Returns how this node's
    /// advertised capacity ([`LocalInstances::offer`]) or instance list ([`LocalInstances::list`])
    /// changed, if at all. The caller must then update the node's replicated status report.
    pub(crate) fn send_reports(&mut self, shared: &mut Shared) -> Option<StatusChange> {
        let minor = take(&mut self.has_advanced).then_some(StatusChange::Minor);
        let change = take(&mut self.has_changed).then_some(StatusChange::Urgent).or(minor);
        if change.is_some() {
            self.revision.change += 1;
            let mut live = self.instances.values().filter(|local| !local.has_exited());
            let needs_leases = live.any(|local| !local.record.requirements.keeps_running);
            if replace(&mut self.needs_leases, needs_leases) != needs_leases {
                shared.step_membership(MembershipInput::NeedsLeases(needs_leases));
            }
        }

        self.send_unpersisted_exits(shared);
        for (to, (instances, mut updates)) in take(&mut self.owner_updates) {
            let locals = instances.iter().filter_map(|instance| self.instances.get(instance));
            updates.extend(locals.map(|local| self.build_update(local)));

            // Rejections change no local state, so they need not wait for the disk. Nor do reports
            // to a local owner, except those saying that an instance will never exist, because the
            // owner then starts a replacement elsewhere.
            let must_persist_first = updates.iter().any(|update| match update.report {
                InstanceReport::Rejected(_) => false,
                InstanceReport::Unknown | InstanceReport::Orphaned => true,
                _ => to != shared.me,
            });
            let revision = self.revision;
            let free = self.free();
            let message = SchedulerMessage::Updates(Updates { revision, free, updates });
            if must_persist_first {
                shared.send_after_writes(to, Message::Scheduling(message));
            } else if to == shared.me {
                shared.deliver_to_scheduler(to, message);
            } else {
                shared.send(to, Delivery::Stream, &Message::Scheduling(message));
            }
        }

        change
    }
}

fn prepare_timeout(shared: &Shared, spec: SpecId) -> TimeSpan {
    let bytes = shared
        .cluster
        .descriptor(&spec)
        .map_or(0, |descriptor| Blob::total_bytes(&descriptor.layers));
    PREPARE_TIMEOUT + TimeSpan::secs(bytes / LAYER_BYTES_PER_S_MIN)
}

fn send_order(shared: &mut Shared, order: RuntimeOrder) {
    shared.effects.push(Effect::Runtime(order));
}

fn exit_cause(exit: &Exit) -> Cause {
    let cause = match exit.status {
        _ if exit.out_of_memory => return Cause::OutOfMemory,
        _ if exit.out_of_disk => return Cause::OutOfDisk,
        _ if exit.by_shutdown => return Cause::Shutdown,
        _ if exit.by_lease => return Cause::LeaseExpired,
        ExitStatus::Code(code) => Cause::Exited(code),
        ExitStatus::Signal(signal) => Cause::Killed(signal),
        ExitStatus::Unknown => return Cause::Lost,
    };
    if exit.by_request { Cause::Stopped(cause.exit_status()) } else { cause }
}

impl LocalProject {
    fn accept_version(&mut self, version: Version) {
        self.accepted_version = self.accepted_version.max(Some(version));
    }

    fn accept_epoch(&mut self, epoch: Epoch) {
        if self.accepted_version.is_none_or(|accepted| accepted.epoch < epoch) {
            self.accepted_version = Some(Version { epoch, sequence: 0 });
        }
    }

    fn highest_epoch(&self) -> Option<Epoch> {
        let assigned = match &self.assignment {
            KnownAssignment::Known(assignment) => Some(assignment.version.epoch),
            KnownAssignment::Unsynced | KnownAssignment::Absent => None,
        };
        self.accepted_version.map(|accepted| accepted.epoch).max(assigned)
    }

    /// Checks whether a scheduler command is outdated. `version` is the version of the assignment
    /// that the command is based on. If this node knows a newer version, returns that version.
    fn superseding_version(
        &self,
        version: Version,
        instance: InstanceId,
        exists: bool,
    ) -> Option<Version> {
        let accepted = self.accepted_version.filter(|obeyed| version < *obeyed);
        accepted.or(match &self.assignment {
            // Orders for an existing instance still apply, since it must be reported and possibly
            // stopped.
            KnownAssignment::Known(assignment) if !exists => {
                let is_later = version < assignment.version && assignment.find(instance).is_none();
                is_later.then_some(assignment.version)
            }
            _ => None,
        })
    }
}

impl LocalInstance {
    fn archives(&self) -> impl Iterator<Item = Digest> {
        digests(&self.spec(), self.descriptor.as_deref())
    }

    fn new(record: InstanceRecord) -> LocalInstance {
        LocalInstance {
            record,
            descriptor: None,
            is_waiting: false,
            prepared_at: None,
            started_at: None,
            is_handed_over: false,
            was_daemon_down: false,
            was_ready: false,
            is_timeout_extended: false,
            may_have_signaled: false,
            stop_cause: None,
            is_draining: false,
            is_check_failing: false,
            passed_names: 0,
            pid: None,
            ports: SortedMap::new(),
            exited_at: Time::ZERO,
            local_restarts: 0,
        }
    }

    const fn state(&self) -> &InstanceState {
        &self.record.instance.state
    }

    const fn spec(&self) -> SpecId {
        self.record.instance.spec
    }

    const fn is_serving(&self) -> bool {
        matches!(self.state(), InstanceState::Ready | InstanceState::Unhealthy)
    }

    const fn has_exited(&self) -> bool {
        matches!(self.state(), InstanceState::Ended(_))
    }

    fn find_descriptor(&mut self, shared: &Shared) -> Option<Arc<Descriptor>> {
        let known = self.descriptor.take();
        self.descriptor = known.or_else(|| shared.cluster.descriptor(&self.spec()).cloned());
        self.descriptor.clone()
    }

    /// Records a launched instance's PID, its ports, and the address at which others can reach it.
    fn record_launch(
        &mut self,
        shared: &Shared,
        pid: u32,
        started_at: WallTime,
        address: Option<Ipv4Addr>,
        ports: SortedMap<String, Ports>,
    ) {
        let descriptor = self.find_descriptor(shared);
        let protocol = |name: &String| {
            let endpoint =
                descriptor.as_ref().and_then(|descriptor| descriptor.endpoints.get(name));
            endpoint.map_or_else(|| "tcp".to_owned(), |endpoint| endpoint.protocol.clone())
        };
        let endpoints = ports.iter().map(|(name, ports)| {
            let protocol = protocol(name);
            let port = ports.host;
            (name.clone(), SeedEndpoint { protocol, port })
        });
        let seed = Seed { host: shared.config.address.ip(), endpoints: endpoints.collect() };

        self.record.instance.address = Some(Arc::new(seed));
        self.record.address = address;
        self.pid = Some(pid);
        self.record.launched_at = Some(started_at);
        self.ports = ports;
    }

    fn order_stop(&mut self, shared: &mut Shared, grace: TimeSpan) {
        self.is_waiting = false;
        let instance = self.record.instance.id;
        send_order(shared, RuntimeOrder::Stop { instance, grace });
    }

    /// Records an instance's exit time and returns its terminal state. If this node was stopping
    /// the instance, the reason for that stop is recorded instead of `cause`.
    fn record_exit(&mut self, now: Time, cause: Cause) -> InstanceState {
        self.exited_at = now;
        let cause = match self.stop_cause.clone() {
            Some(Cause::Stopped(_)) => Cause::Stopped(cause.exit_status()),
            other => other.unwrap_or(cause),
        };
        // Whether a service has completed must not depend on a race with its start check.
        let requirements = &self.record.requirements;
        let has_succeeded = cause == Cause::Exited(0) && requirements.service().is_some();
        InstanceState::Ended(Termination {
            cause,
            was_ready: self.was_ready || has_succeeded,
            daemon_was_down: self.was_daemon_down,
            duration: self.started_at.map_or_default(|at| now.since(at)),
        })
    }
}
