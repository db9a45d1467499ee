//! Read-only snapshots of a node's knowledge of the cluster, used to serve clients.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use conduct_membership::{Member, Status};
use conduct_model::runtime::{
    ClaimedName, ComponentKind, Descriptor, Ports, ReplicationState, SyncState,
};
use conduct_model::{
    Generation, InstanceId, NodeKey, Now, ProjectName, Replica, Resources, Roles, SortedMap,
    SortedSet, SpecId, Subnet, Time, TunnelEndpoint, Uid, VolumeId, WallTime,
};
use conduct_scheduler::{
    Assignment, AutoscaleDecision, ClosedReason, ClusterView, ComponentKinds, CopyState,
    Deployment, DesiredState, Epoch, InstanceState, Location, Offer, Rollout, RolloutRequest, Runs,
    SlotContent, Termination, Version, Volume, VolumeProblem, VolumeReplica, WaitReason, diagnose,
};

use crate::cluster::{
    DeclaredNames, FinishedRollout, ListedInstance, LoadedSpec, NodeType, Objects,
    RolloutHistoryEntry, unshared_keys,
};
use crate::driver::QuarantineStatus;
use crate::event::QuarantineReason;
use crate::node::Node;

/// A point-in-time snapshot of the cluster as one node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    pub node: NodeKey,
    pub uid: Uid,
    /// The node's quarantine status, or `None` if it is not quarantined.
    pub quarantine: Option<QuarantineStatus>,
    pub members: SortedMap<NodeKey, MemberView>,
    /// Recently removed nodes, which events and instances may still reference.
    pub removed: SortedMap<NodeKey, MemberView>,
    pub voters: Vec<NodeKey>,
    pub voters_epoch: u64,
    /// The voters before an uncommitted change, which still need a quorum too. Otherwise empty.
    pub previous_voters: Vec<NodeKey>,
    /// The loaded specs. Unchanged entries share memory with the previous cluster view.
    pub specs: SortedMap<SpecId, Arc<SpecView>>,
    pub declared: DeclaredNames,
    pub volumes: SortedMap<VolumeId, VolumeView>,
    /// Progress of each project's current and most recent rollouts. The `objects` field holds the
    /// rollout requests and results.
    pub rollouts: SortedMap<ProjectName, Vec<Rollout>>,
    /// Progress of each project's current or most recent deployment. Deployment requests and
    /// results are in `objects`.
    pub deployments: SortedMap<ProjectName, Deployment>,
    /// The assignments of the projects that have replicas or other controller state.
    pub assignments: SortedMap<ProjectName, Arc<Assignment>>,
    /// The owner that wrote each project's latest assignment.
    pub project_owners: SortedMap<ProjectName, NodeKey>,
    /// The projects that this node cannot fully schedule, because it cannot read one of their records.
    pub projects_on_hold: SortedSet<ProjectName>,
    /// Run history of each schedule, keyed by `PROJECT/NAME`.
    pub schedules: SortedMap<String, Runs>,
    /// The replicated objects, such as access tokens, secrets and quotas.
    pub objects: Objects,
    /// Counter that increases whenever active instances or endpoints change. A proxy acknowledges
    /// it with [`Command::RoutingApplied`](crate::Command::RoutingApplied) after applying this
    /// view.
    pub routing_version: u64,
}

impl View {
    /// Returns the name to show to users for a spec name. Scans all specs, so prefer
    /// [`View::display_name_of`] if the ID is known.
    pub fn display_name(&self, spec_name: &str) -> String {
        let mut all = self.specs.values().filter_map(|spec| spec.descriptor.as_deref());
        all.find(|descriptor| descriptor.name == spec_name)
            .map_or_else(|| spec_name.to_owned(), Descriptor::display_name)
    }

    /// Returns the name to show to users for a spec, if it is loaded and readable.
    pub fn display_name_of(&self, spec: SpecId) -> Option<String> {
        Some(self.specs.get(&spec)?.descriptor.as_ref()?.display_name())
    }

    pub fn member_or_removed(&self, node: NodeKey) -> Option<&MemberView> {
        self.members.get(&node).or_else(|| self.removed.get(&node))
    }

    /// Returns the other reachable core nodes, voters first.
    pub fn alive_cores(&self) -> Vec<NodeKey> {
        let cores = self.members.iter().filter(|(key, member)| {
            **key != self.node
                && member.status == Status::Alive
                && member.node_type.is_some_and(NodeType::is_core)
        });
        let mut cores: Vec<NodeKey> = cores.map(|(key, _)| *key).collect();
        cores.sort_by_key(|node| !self.voters.contains(node));
        cores
    }

    pub fn counts_toward_quorum(&self, node: NodeKey) -> bool {
        self.voters.contains(&node) || self.previous_voters.contains(&node)
    }

    pub fn is_agent(&self, node: NodeKey) -> bool {
        self.members.get(&node).is_some_and(|member| member.node_type == Some(NodeType::Agent))
    }

    /// Returns whether this node should run cluster-wide singleton tasks. During a membership
    /// change, this can briefly be true on two nodes or on none.
    pub fn is_first_voter(&self) -> bool {
        self.quarantine.is_none() && self.first_voter() == Some(self.node)
    }

    pub fn first_voter(&self) -> Option<NodeKey> {
        let is_reachable = |key: &&NodeKey| {
            **key == self.node
                || self.members.get(key).is_some_and(|member| member.status == Status::Alive)
        };
        // These tasks write to the replicated state, which needs a working disk.
        let has_disk_fault =
            |key: &&NodeKey| self.members.get(key).is_some_and(|member| member.has_disk_fault);
        self.voters.iter().filter(is_reachable).min_by_key(has_disk_fault).copied()
    }

    /// Returns whether two cluster views agree on quorum state, member health and replicated
    /// objects. Reservations of service names, paths and ports are ignored.
    pub fn differs_only_in_services(&self, other: &View) -> bool {
        self.quarantine == other.quarantine
            && self.voters_epoch == other.voters_epoch
            && has_same_topology(&self.members, &other.members)
            && self.objects.without_claims().eq(other.objects.without_claims())
    }

    /// Returns the specs that may differ between two cluster views, in their state, policies,
    /// traffic share or reserved names. This is cheap for consecutive views.
    pub fn changed_specs(&self, other: &View) -> SortedSet<SpecId> {
        if !self.objects.without_claims().eq(other.objects.without_claims()) {
            return self.specs.keys().chain(other.specs.keys()).copied().collect();
        }

        let claims = self.objects.changed_claims(&other.objects);
        let mut directly_changed =
            Vec::from_iter(claims.iter().flat_map(|name| self.specs_by_display_id(name)));
        directly_changed.extend(unshared_keys(&self.specs, &other.specs));

        let mut changed = SortedSet::from_iter(directly_changed.iter().copied());
        for view in [self, other] {
            let descriptors =
                directly_changed.iter().filter_map(|id| view.specs.get(id)?.descriptor.as_ref());
            let declarers = descriptors
                .flat_map(|descriptor| &descriptor.names)
                .filter_map(|name| view.declared.declarers(name));
            changed.extend(declarers.flat_map(SortedMap::keys));
            let rollouts =
                view.rollouts.values().flatten().filter(|rollout| !rollout.is_finished());
            changed
                .extend(rollouts.flat_map(|rollout| rollout.old.into_iter().chain([rollout.new])));
        }
        changed
    }

    /// Returns the specs whose ID is displayed as `text`. Several can match, because the digests in
    /// a displayed ID are truncated to half their length.
    pub fn specs_by_display_id<'a>(&'a self, text: &'a str) -> impl Iterator<Item = SpecId> {
        let digits = text.split('-').next().unwrap_or_default();
        let lowest = format!("{digits:0<64}").parse().map(SpecId::plain);
        let later =
            lowest.into_iter().flat_map(|start| self.specs.range(start..).map(|(id, _)| *id));
        later
            .take_while(move |id| id.matches_prefix(digits))
            .filter(move |id| id.to_string() == text)
    }

    /// Returns the specs that declare this service name, path or port, whether or not they have
    /// reserved it.
    pub fn declarers(&self, name: &ClaimedName) -> impl Iterator<Item = SpecId> + use<'_> {
        self.declared.declarers(name).into_iter().flat_map(|declarers| declarers.keys().copied())
    }

    /// Returns the unfinished rollout that involves `spec`, if any.
    pub fn rollout_of(&self, spec: SpecId) -> Option<&Rollout> {
        let project = &self.specs.get(&spec)?.descriptor.as_ref()?.project.name;
        self.active_rollouts(project).find(|rollout| rollout.involves(spec))
    }

    /// Returns a project's unfinished rollouts.
    pub fn active_rollouts(
        &self,
        project: &ProjectName,
    ) -> impl Iterator<Item = &Rollout> + use<'_> {
        self.rollouts.get(project).into_iter().flatten().filter(|rollout| !rollout.is_finished())
    }

    /// Returns the percentage of a service's traffic that goes to this spec during a rollout.
    /// `None` means that traffic is split evenly among all ready instances. The result is also
    /// `None` while only one of the old and new specs is ready.
    pub fn traffic_percent(&self, spec: SpecId) -> Option<u8> {
        let rollout = self.rollout_of(spec)?;
        let is_serving = |id| {
            self.specs
                .get(&id)
                .is_some_and(|view| view.instances.values().any(|instance| instance.active))
        };
        let percent = rollout.new_percent()?;
        if !is_serving(rollout.new) || !rollout.old.is_some_and(is_serving) {
            return None;
        }
        Some(if spec == rollout.new { percent } else { 100_u8.saturating_sub(percent) })
    }

    /// Returns the rollout history. Rollouts that clients requested come first, from oldest to
    /// newest, followed by the most recent rollouts that were part of a deployment.
    pub fn rollout_history(&self) -> Vec<RolloutHistoryEntry> {
        let mut history = self.objects.rollouts();
        for (project, deployment) in
            self.deployments.iter().filter(|(_, deployment)| !deployment.steps.is_empty())
        {
            let releases = self.objects.releases(project).0;
            // The scheduler has no wall clock, so each step uses its deployment's timestamps.
            history.extend(deployment.steps.iter().filter_map(|step| {
                let release = releases.get(&step.release);
                let (by, at) = match release {
                    None if step.result.is_some() => return None,
                    _ => release.map_or_default(|release| (release.by.clone(), release.at)),
                };
                let ended_at =
                    release.and_then(|release| release.finished.as_ref()).map_or(at, |(at, _)| *at);
                let RolloutRequest { old, new, .. } = step.request;
                Some(RolloutHistoryEntry {
                    project: project.clone(),
                    id: step.id,
                    request: RolloutRequest { by, at, ..step.request.clone() },
                    finished: step.result.clone().map(|result| FinishedRollout {
                        result,
                        at: ended_at,
                        old,
                        new,
                    }),
                })
            }));
        }
        history
    }

    /// Returns a project's loaded specs grouped by service, including services from earlier
    /// deployments.
    pub fn specs_by_service(&self, project: &ProjectName) -> SortedMap<String, Vec<SpecId>> {
        let releases = self.objects.releases(project);
        let names = releases.0.into_values().flat_map(|release| release.services.into_keys());
        let mut services: SortedMap<_, _> = names.map(|name| (name, Vec::new())).collect();
        for (id, spec) in &self.specs {
            let descriptor =
                spec.descriptor.as_ref().filter(|descriptor| descriptor.project.name == *project);
            let service = descriptor.and_then(|descriptor| services.get_mut(descriptor.service()?));
            service.into_iter().for_each(|specs| specs.push(*id));
        }
        services
    }

    /// Returns the current spec of each service in a project: the running one, or else the one that
    /// ran last.
    pub fn services(&self, project: &ProjectName) -> SortedMap<String, SpecId> {
        let releases = self.objects.releases(project);
        let Some((_, release)) = releases.current().or(releases.0.last_key_value()) else {
            return SortedMap::new();
        };

        let current_spec = |(name, specs): (String, Vec<SpecId>)| {
            let last = release.services.get(&name).map(|service| service.spec);
            // A run of a cron job can outlast the release that started it.
            let is_scheduled = release
                .services
                .get(&name)
                .is_some_and(|service| service.policies.schedule.is_some());
            let running =
                specs.iter().copied().filter(|id| !is_scheduled && self.specs[id].scale() > 0);
            let spec = running.max_by_key(|id| Some(*id) == last);
            Some((name, spec.or(last.filter(|id| specs.contains(id)))?))
        };

        self.specs_by_service(project).into_iter().filter_map(current_spec).collect()
    }

    /// Returns the project and the name of the service that `spec` is a version of.
    pub fn project_service(&self, spec: SpecId) -> Option<(&ProjectName, &str)> {
        let descriptor = self.specs.get(&spec)?.descriptor.as_deref()?;
        Some((&descriptor.project.name, descriptor.service()?))
    }

    /// Returns the stopped specs that were replaced or never rolled out successfully. Service names
    /// do not resolve to these specs.
    pub fn inactive_specs(&self) -> SortedSet<SpecId> {
        let mut inactive = SortedSet::new();
        for rollout in self
            .objects
            .rollouts()
            .iter()
            .filter(|rollout| rollout.old_spec() != Some(rollout.new_spec()))
        {
            if rollout.has_succeeded() {
                inactive.extend(rollout.old_spec());
                inactive.remove(&rollout.new_spec());
            } else {
                inactive.insert(rollout.new_spec());
            }
        }

        for project in self.objects.projects() {
            inactive.extend(self.specs_by_service(&project).into_values().flatten());
            self.services(&project).values().for_each(|spec| _ = inactive.remove(spec));
        }

        inactive.retain(|id| self.specs.get(id).is_some_and(|spec| spec.scale() == 0));
        inactive
    }

    /// Returns all specs except those whose traffic share is 0% because of a rollout.
    pub fn serving_specs(&self) -> impl Iterator<Item = &SpecView> {
        self.specs
            .iter()
            .filter(|(id, _)| self.traffic_percent(**id) != Some(0))
            .map(|(_, spec)| &**spec)
    }

    /// Returns the instances of `spec` that receive traffic.
    pub fn serving_instances(
        &self,
        spec: SpecId,
    ) -> impl Iterator<Item = (&InstanceId, &InstanceView)> {
        let has_traffic = self.traffic_percent(spec) != Some(0);
        let spec = if has_traffic { self.specs.get(&spec) } else { None };
        spec.into_iter().flat_map(|spec| &spec.instances).filter(|(_, instance)| instance.active)
    }

    /// Returns whether the cluster view is up to date after a daemon start. Until then, the view
    /// may show running instances as not ready, so proxies and the service locator wait before
    /// using it.
    pub fn is_settled(&self) -> bool {
        let is_starting = self.quarantine.as_ref().is_some_and(|quarantined| {
            matches!(quarantined.reason, QuarantineReason::Starting | QuarantineReason::Joining)
        });
        let is_adopting = |me: &MemberView| me.adopting;
        let is_unreachable = |member: &MemberView| member.status == Status::Unreachable;
        !is_starting
            && !self.members.get(&self.node).is_some_and(is_adopting)
            && !self.members.values().any(is_unreachable)
    }
}

/// A cheap fingerprint for detecting changes to a node's cluster view. Two views from the same node
/// are equal if their fingerprints are equal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ViewFingerprint {
    generation: Generation,
    revision: u64,
    routing_version: u64,
    voters_epoch: u64,
    are_voters_changing: bool,
    quarantine: Option<QuarantineStatus>,
    adopting: bool,
    members: Vec<MemberFingerprint>,
}

/// The member fields that come from the membership protocol rather than from replicated records.
#[derive(Clone, PartialEq, Eq, Debug)]
struct MemberFingerprint {
    key: NodeKey,
    generation: Generation,
    address: SocketAddr,
    status: Status,
    is_synced: bool,
}

impl MemberFingerprint {
    fn of(member: &Member) -> MemberFingerprint {
        MemberFingerprint {
            key: member.key,
            generation: member.generation,
            address: member.address(),
            status: member.status(),
            is_synced: member.is_synced(),
        }
    }
}

/// A cluster member as seen by this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberView {
    pub uid: Uid,
    /// The address at which peers reach the member.
    pub address: Option<SocketAddr>,
    /// The member's node type. `None` for a core node whose report has not arrived yet.
    pub node_type: Option<NodeType>,
    pub roles: Roles,
    pub status: Status,
    /// Whether the member has synced the replicated state since it joined the cluster.
    pub ready: bool,
    /// Total resources available to instances on the member.
    pub capacity: Resources,
    /// Resources that no instance has reserved.
    pub free: Resources,
    /// Whether the member is draining: it accepts no new instances, and existing ones move to other
    /// nodes.
    pub draining: bool,
    /// Whether the member supports DRBD and can store a copy of a replicated volume.
    pub has_drbd: bool,
    /// The kinds of components that the member can run.
    pub kinds: ComponentKinds,
    /// Whether the member cannot persist its state, or has a replicated volume on a failing or hung
    /// disk.
    pub has_disk_fault: bool,
    pub is_disk_full: bool,
    /// Whether the member has just started and has not yet reported which of its instances are
    /// still running.
    pub adopting: bool,
    pub build: String,
    /// The feature level that the member's binary supports, or `None` until the member has
    /// reported.
    pub feature_level: Option<u16>,
    /// The member's platform in OCI notation, such as `linux/amd64`. Empty until the member has
    /// reported.
    pub platform: String,
    /// Source IP address of the member's cluster traffic. An agent cannot forge it, but NAT changes
    /// it.
    pub source_ip: Option<IpAddr>,
    pub tunnel: Option<TunnelEndpoint>,
    /// The member's subnet numbers in ascending order. A member normally has one subnet, but can
    /// get two if two core nodes allocate one at the same time.
    pub subnets: Vec<u16>,
}

impl MemberView {
    /// Returns whether the member is a core node. A member that has not reported its type yet is
    /// assumed to be one.
    pub fn counts_as_core(&self) -> bool {
        self.node_type.is_none_or(NodeType::is_core)
    }
}

/// A loaded spec as seen by this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecView {
    /// The spec's descriptor, or `None` if this node cannot decode the spec record.
    pub descriptor: Option<Arc<Descriptor>>,
    /// Minimum feature level required to run the spec.
    pub feature_level: u16,
    /// Size of the spec and configuration archives, without separately stored layers.
    pub archive_bytes: u64,
    /// The nodes that loaded the spec, and when each did so.
    pub loads: Vec<(NodeKey, WallTime)>,
    /// The nodes that store all of the spec's archives.
    pub installations: Vec<NodeKey>,
    /// The node that each of the spec's instances is assigned to.
    pub assigned: Vec<NodeKey>,
    pub instances: SortedMap<InstanceId, InstanceView>,
    /// The instances that were ready when their node became unreachable or was declared down. They
    /// may still be running.
    pub stranded: SortedMap<InstanceId, InstanceView>,
    /// The spec's desired state, or `None` if no scale has been set.
    pub desired: Option<DesiredView>,
    /// The autoscaler's latest decision since a client last set the scale.
    pub autoscaled: Option<AutoscaleDecision>,
    /// Number of times that a failed instance was replaced.
    pub restarts: u64,
    pub error: Option<String>,
    /// Whether the spec's instances repeatedly fail to start.
    pub is_crash_loop: bool,
    /// The instances that an ingress avoids.
    pub ejected: SortedMap<InstanceId, conduct_model::Ejection>,
    pub has_failing_requests: bool,
    /// Number of instances that have exited and will not be replaced. Reset when the spec is
    /// scaled.
    pub completed: u32,
    /// The latest failure since the scale was last set.
    pub last_failure: Option<Termination>,
}

impl SpecView {
    /// Returns the name to show to users: `shop/web`, or the name of a plain bundle.
    pub fn display_name(&self) -> String {
        self.descriptor.as_deref().map_or_else(|| "unreadable".to_owned(), Descriptor::display_name)
    }

    /// Returns the desired number of instances. A rollout does not affect this value until the
    /// rollout has finished.
    pub fn scale(&self) -> u32 {
        self.desired.map_or(0, |desired| desired.scale)
    }
}

/// The state of a volume. A volume is listed if the scheduler has a record of it or any node stores
/// its data.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeView {
    /// The volume as recorded in the project's assignment, if it is listed there.
    pub decided: Option<Volume>,
    /// The reported state of each copy of the volume, including copies on nodes that are down.
    pub copies: SortedMap<Location, CopyState>,
    /// The instances that the scheduler has placed on the node that stores the volume. Taken from
    /// the scheduler because the node's own status report can be stale: it may still list instances
    /// that ran before the volume was moved or restored.
    pub assigned: Vec<InstanceId>,
}

impl VolumeView {
    /// Returns the location of the volume copy that instances currently use.
    pub fn current(&self) -> Option<Location> {
        self.decided.as_ref()?.current
    }

    pub fn is_full(&self) -> bool {
        let state = self.current().and_then(|location| self.copies.get(&location));
        state.is_some_and(CopyState::is_full)
    }

    /// Returns the replication state that the primary reported, if the volume is replicated.
    pub fn primary(&self) -> Option<&ReplicationState> {
        self.copies.get(&self.current()?)?.replica_state()
    }

    pub fn replica(&self) -> Option<&VolumeReplica> {
        self.decided.as_ref()?.replica.as_ref()
    }

    /// Returns the replica's location if the replica has every acknowledged write.
    pub fn in_sync_replica(&self) -> Option<Location> {
        self.replica().filter(|replica| replica.sync_state == SyncState::Current)?.copy
    }
}

/// The desired state of a spec.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DesiredView {
    /// The desired number of instances, including autoscaling and running scheduled jobs.
    pub scale: u32,
    /// Restricts instances to nodes that also run the given spec.
    pub affinity: Option<SpecId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstanceView {
    pub node: NodeKey,
    pub host: Option<IpAddr>,
    /// The instance's container IP address. `None` if the instance uses host networking or the
    /// local node has no tunnel.
    pub address: Option<Ipv4Addr>,
    pub pid: Option<u32>,
    /// When the instance's processes were started.
    pub started_at: WallTime,
    pub state: InstanceState,
    /// Whether the instance receives traffic: it is ready and healthy, and its node is reachable.
    pub active: bool,
    /// Bitmask with one bit for each DNS name that has its own health check. A bit is set if the
    /// instance passes that check. See
    /// [`RuntimeEvent::Names`](conduct_model::runtime::RuntimeEvent::Names).
    pub passed_names: u8,
    pub replica: Option<Replica>,
    pub endpoints: SortedMap<String, Ports>,
}

/// Explains why a spec has fewer running instances than desired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecDiagnosis {
    /// Number of desired instances that are not running.
    pub missing: u32,
    /// A summary of why the spec has fewer running instances than desired.
    pub overall: Option<String>,
    /// Descriptions of what the missing instances are waiting for.
    pub waits: Vec<String>,
    /// Number of missing instances for which no node currently has capacity.
    pub unplaceable: u32,
    /// An error message if no reachable node has the spec's archive.
    pub archive: Option<String>,
    /// For each node that cannot run an instance, the first placement check that failed. The
    /// message includes any relevant resource amounts.
    pub nodes: SortedMap<NodeKey, String>,
    /// For each draining node that still runs instances, the reason why they have not moved.
    pub blocked_drains: SortedMap<NodeKey, String>,
}

impl Node {
    /// Returns a fingerprint that changes whenever this node's cluster view changes. This is much
    /// cheaper than building the view.
    pub fn view_fingerprint(&self) -> ViewFingerprint {
        let members = self.shared.membership.members();
        ViewFingerprint {
            generation: self.shared.membership.generation(),
            revision: self.revision,
            routing_version: self.watch.routing_version(),
            voters_epoch: self.shared.membership.voters().epoch,
            are_voters_changing: self.shared.membership.are_voters_changing(),
            quarantine: self.quarantine_status(),
            adopting: self.instances.is_adopting(),
            members: members.map(MemberFingerprint::of).collect(),
        }
    }

    /// Builds a snapshot of the cluster as this node sees it, without reusing an earlier snapshot.
    pub fn view(&self) -> View {
        self.build_view(None)
    }

    /// Builds a cluster view, reusing the unchanged parts of `last`. `last` must be the result of
    /// the previous call.
    pub fn next_view(&mut self, last: Option<&View>) -> View {
        let changed = self.shared.cluster.changed.replace(SortedSet::new());
        self.build_view(last.zip(changed))
    }

    fn build_view(&self, last: Option<(&View, SortedSet<SpecId>)>) -> View {
        let cluster = &self.shared.cluster;
        let mut subnets = cluster.objects.subnets_by_node();
        let members = self.shared.membership.members();
        let (removed, members): (SortedMap<_, _>, SortedMap<_, _>) = members
            .map(|member| {
                (
                    member.key,
                    self.member_view(member, subnets.get(&member.key).cloned().unwrap_or_default()),
                )
            })
            .partition(|(key, _)| self.shared.is_removed(key));

        let last = last.filter(|(last, _)| {
            has_same_topology(&last.members, &members) && has_same_topology(&last.removed, &removed)
        });
        let (mut specs, changed) = match last {
            Some((last, mut changed)) => {
                // Volume problems also depend on node reports, so always refresh these specs.
                changed.extend(&cluster.specs_with_volumes);
                (last.specs.clone(), changed)
            }
            None => (SortedMap::new(), cluster.loaded_specs().collect()),
        };

        let loaded = changed.iter().filter(|id| cluster.is_loaded(id));
        let mut new: SortedMap<_, _> = loaded.map(|id| (*id, self.spec_view(*id))).collect();
        if !new.is_empty() {
            for (node, instance) in cluster.instances() {
                if let Some(spec) = new.get_mut(&instance.scheduled.spec)
                    && instance.scheduled.state.uses_capacity()
                {
                    let view = self.instance_view(node, instance, subnets.entry(node).or_default());
                    let status = members.get(&node).map(|member| member.status);
                    if instance.is_ready()
                        && matches!(status, Some(Status::Unreachable | Status::Down))
                    {
                        spec.stranded.insert(instance.id(), view.clone());
                    }
                    if self.shared.is_live(&node) {
                        spec.instances.insert(instance.id(), view);
                    }
                }
            }
        }

        let assignments = cluster
            .projects_with_controller_state
            .iter()
            .map(|project| (project, &cluster.assignments[project]));
        let assignments: Vec<_> = assignments.collect();
        let volumes = self.volume_views(assignments.iter().copied());
        self.add_volume_errors(&mut new, &volumes);
        for id in changed {
            match new.remove(&id) {
                Some(spec) => specs.insert(id, Arc::new(spec)),
                None => specs.remove(&id),
            };
        }

        let voters = self.shared.membership.voters();
        View {
            node: self.shared.me,
            uid: self.uid(),
            quarantine: self.quarantine_status(),
            members,
            removed,
            voters: voters.keys.iter().copied().collect(),
            voters_epoch: voters.epoch,
            previous_voters: self.shared.membership.previous_voters().collect(),
            projects_on_hold: self
                .projects_with_skipped_specs()
                .chain(self.unsupported_projects.clone())
                .collect(),
            specs,
            declared: cluster.declared.clone(),
            volumes,
            rollouts: (assignments.iter())
                .filter(|(_, assignment)| !assignment.rollouts.is_empty())
                .map(|&(project, assignment)| (project.clone(), assignment.rollouts.clone()))
                .collect(),
            project_owners: (assignments.iter())
                .filter(|(_, assignment)| assignment.deployment.is_some())
                .map(|&(project, assignment)| (project.clone(), assignment.version.epoch.owner))
                .collect(),
            assignments: assignments
                .iter()
                .map(|&(project, assignment)| (project.clone(), Arc::clone(assignment)))
                .collect(),
            deployments: (assignments.iter())
                .filter_map(|&(project, assignment)| {
                    Some((project.clone(), assignment.deployment.clone()?))
                })
                .collect(),
            schedules: (assignments.iter())
                .flat_map(|(project, assignment)| {
                    assignment
                        .schedules
                        .iter()
                        .map(move |(name, runs)| (format!("{project}/{name}"), runs.clone()))
                })
                .collect(),
            objects: cluster.objects.clone(),
            routing_version: self.watch.routing_version(),
        }
    }

    fn volume_views<'a>(
        &self,
        assignments: impl Iterator<Item = (&'a ProjectName, &'a Arc<Assignment>)>,
    ) -> SortedMap<VolumeId, VolumeView> {
        let mut volumes: SortedMap<VolumeId, VolumeView> = SortedMap::new();
        for (project, assignment) in assignments {
            for (name, volume) in &assignment.volumes {
                let id = VolumeId { project: project.clone(), name: name.clone() };
                let view = volumes.entry(id).or_default();
                view.decided = Some(volume.clone());
                let node = volume.current.map(|location| location.node);
                let colocated =
                    assignment.instances().filter(|(_, assigned)| Some(assigned.node) == node);
                view.assigned = colocated.map(|(_, assigned)| assigned.instance).collect();
            }
        }

        for Member { key: node, .. } in self.shared.membership.members() {
            let report = self.shared.report_of(*node);
            for (copy, state) in report.iter().flat_map(|report| report.offer.copies.iter()) {
                let location = Location { node: *node, epoch: copy.epoch };
                volumes.entry(copy.volume).or_default().copies.insert(location, state.clone());
            }
        }
        volumes
    }

    /// Reports a volume problem as the error of each spec that has one. This replaces any other
    /// error, because the volume problem is the root cause.
    fn add_volume_errors(
        &self,
        specs: &mut SortedMap<SpecId, SpecView>,
        volumes: &SortedMap<VolumeId, VolumeView>,
    ) {
        let mut nodes = None;
        for (id, spec) in specs {
            let scale = spec.desired.map_or(0, |desired| desired.scale) as usize;
            let descriptor = spec.descriptor.as_ref();
            let Some(descriptor) =
                descriptor.filter(|descriptor| scale > 0 && descriptor.has_local_volumes())
            else {
                continue;
            };

            // Reports and assignments arrive in any order, so only the owner can tell whether a
            // mismatch is real.
            let is_persistent = |problem: &VolumeProblem| match problem {
                VolumeProblem::NodeDown(_) => true,
                _ => problem.is_persistent() && spec.error.is_some(),
            };
            let wait = (spec.instances.len() < scale).then(|| {
                let nodes =
                    nodes.get_or_insert_with(|| self.scheduler_view(self.shared.now.time));
                let (desired, assignment) = self.diagnosis_inputs(*id, descriptor);
                diagnose(nodes, &desired, &assignment, *id).waits.into_iter().find_map(|wait| {
                    let is_blocked = matches!(&wait, WaitReason::Volume { wait, .. } if is_persistent(&wait.problem));
                    is_blocked.then(|| wait.describe(&|node| self.display_name(node)))
                })
            });

            let problem = wait.flatten().or_else(|| full_volume_message(descriptor, volumes));
            spec.error = problem.or(spec.error.take());
        }
    }

    fn display_name(&self, node: NodeKey) -> String {
        let member = self.shared.membership.member(&node);
        member.map_or_else(|| node.short(), |member| member.address().ip().to_string())
    }

    pub(crate) fn member_view(&self, member: &Member, subnets: Vec<u16>) -> MemberView {
        let report = self.shared.report_of(member.key);
        let offer = report.as_ref().map(|report| &report.offer);
        let is_draining = offer.is_some_and(|offer| offer.closed == Some(ClosedReason::Emptying));

        MemberView {
            uid: member.key.uid(member.generation),
            address: Some(member.address()),
            node_type: if member.is_core {
                report.as_ref().map(|report| report.node_type)
            } else {
                Some(NodeType::Agent)
            },
            roles: offer.map_or_else(Roles::new, |offer| offer.roles.clone()),
            status: member.status(),
            ready: member.is_synced(),
            capacity: offer.map_or_default(|offer| offer.capacity),
            free: offer.map_or_default(|offer| offer.limit_to_free_disk(offer.free)),
            draining: is_draining || self.shared.cluster.drain(&member.key).is_some(),
            kinds: offer.map_or_default(|offer| offer.kinds),
            has_drbd: offer.is_some_and(|offer| offer.kinds.has(ComponentKind::Replica)),
            is_disk_full: offer.is_some_and(Offer::is_disk_full),
            has_disk_fault: member.key == self.shared.me && self.shared.persistence.is_failing()
                || offer.is_some_and(|offer| {
                    offer.closed == Some(ClosedReason::DiskFailing)
                        || offer.copies.iter().any(|(copy, state)| {
                            // A failover drill detaches the disk of its own volume.
                            state.has_disk_fault()
                                && !conduct_model::previews::is_test_project(
                                    copy.volume.project.as_str(),
                                )
                        })
                }),
            // The local node's record may still be from its previous generation.
            adopting: if member.key == self.shared.me {
                self.instances.is_adopting()
            } else {
                offer.is_some_and(|offer| {
                    offer.adopting || offer.revision.generation < member.generation.number
                })
            },
            source_ip: if member.is_core {
                Some(member.address().ip().to_canonical())
            } else {
                offer.and_then(|offer| offer.address)
            },
            tunnel: report.as_ref().and_then(|report| report.tunnel),
            subnets,
            platform: report.as_ref().map_or_default(|report| report.offer.platform.clone()),
            feature_level: if member.key == self.shared.me {
                Some(self.shared.config.feature_level)
            } else {
                report.as_ref().map(|report| report.feature_level)
            },
            build: report.map_or_default(|report| report.build.clone()),
        }
    }

    /// Builds the cluster view's entry for a spec, excluding its instances.
    ///
    /// Entries are rebuilt only for specs that are marked as changed. `Cluster::check_transition`
    /// must therefore detect changes to everything that this function reads. The simulator verifies
    /// this.
    fn spec_view(&self, spec: SpecId) -> SpecView {
        let cluster = &self.shared.cluster;
        let descriptor = cluster.descriptor(&spec);
        let assignment =
            descriptor.and_then(|descriptor| cluster.assignments.get(&descriptor.project.name));
        let assigned = assignment.and_then(|assignment| assignment.specs.get(&spec));

        let requested = self.requested_scale(spec);
        // The results of a spec that was unloaded remain until the owner has noticed.
        let current = assigned.filter(|assigned| assigned.scale == requested);
        let count = requested.map_or(0, |scale| scale.count);
        let scale = assignment.map_or(0, |assignment| assignment.replica_count(spec, count));
        let last_failure = current.and_then(|assigned| assigned.last_failure.clone());
        let results = current.into_iter().flat_map(|assigned| assigned.slots.values());
        let completed =
            results.filter(|slot| slot.content == SlotContent::Completed).count() as u32;

        let is_job = descriptor.is_some_and(|descriptor| descriptor.lifecycle.runs_once());
        let is_crash_loop = matches!(assigned, Some(state) if state.is_crash_loop());
        let error = assigned.and_then(|assigned| match assigned {
            _ if is_crash_loop => Some(format!("{} starts failed", assigned.failed_starts)),
            _ if assigned.missing > 0 => {
                Some(format!("no eligible node for {} more", assigned.missing))
            }
            _ if assigned.has_given_up && completed > 0 => {
                last_failure.as_ref().map(|end| format!("it {end}, and is not restarted"))
            }
            _ if is_job && completed > 0 => {
                last_failure.as_ref().map(|end| format!("the job {end}"))
            }
            _ => None,
        });

        let loads = self.shared.state.loads(spec).iter().filter_map(|record| {
            let load = self.shared.payload::<LoadedSpec>(record)?;
            Some((load.by, load.at))
        });
        let replicas = cluster.nodes_with_archives(&spec);
        let slots = assigned.into_iter().flat_map(|assigned| assigned.slots.values());
        let known = cluster.specs.get(&spec).map(|known| &known.loaded);
        SpecView {
            descriptor: descriptor.cloned(),
            feature_level: known.map_or(0, |loaded| loaded.feature_level),
            archive_bytes: known.map_or(0, |loaded| {
                loaded.archive_bytes.saturating_add(loaded.configuration_bytes)
            }),
            loads: loads.collect(),
            installations: replicas.filter(|node| self.shared.is_live(node)).collect(),
            ejected: (slots.clone())
                .filter_map(|slot| Some((slot.assigned()?.instance, slot.assigned()?.ejection?)))
                .collect(),
            has_failing_requests: assigned.is_some_and(|assigned| assigned.has_failing_requests),
            assigned: slots.filter_map(|slot| Some(slot.assigned()?.node)).collect(),
            instances: SortedMap::new(),
            stranded: SortedMap::new(),
            desired: (requested.is_some() || scale > 0)
                .then(|| DesiredView { scale, affinity: requested.and_then(|own| own.affinity) }),
            autoscaled: current.and_then(|assigned| assigned.autoscaled),
            restarts: assigned.map_or(0, |assigned| assigned.restarts),
            error,
            is_crash_loop,
            completed,
            last_failure,
        }
    }

    fn instance_view(
        &self,
        node: NodeKey,
        instance: &ListedInstance,
        subnets: &[u16],
    ) -> InstanceView {
        // Only accept addresses in the node's own subnets. Otherwise, an agent could redirect
        // clients anywhere.
        let range = self.shared.config.tunnel.map(|tunnel| tunnel.range);
        let is_in_node_subnet = |ip: &Ipv4Addr| {
            let subnet = Subnet::of(*ip);
            *ip > subnet.host()
                && subnets
                    .iter()
                    .any(|number| range.and_then(|range| range.subnet(*number)) == Some(subnet))
        };

        let address = instance.scheduled.address.iter();
        let endpoints = address.flat_map(|seed| &seed.endpoints);
        let endpoints = endpoints.map(|(name, endpoint)| {
            let host = endpoint.port;
            let bind = instance.bind_ports.get(name).copied().unwrap_or(host);
            (name.clone(), Ports { bind, host })
        });

        let member = self.shared.membership.member(&node);
        InstanceView {
            node,
            host: member.map(|member| member.address().ip()),
            address: instance.address.filter(is_in_node_subnet),
            pid: instance.pid,
            started_at: instance.started_at,
            state: instance.scheduled.state.clone(),
            active: instance.is_ready() && self.shared.is_routable(&node),
            passed_names: instance.passed_names,
            replica: instance.replica,
            endpoints: endpoints.collect(),
        }
    }

    /// Returns the desired state and assignment that the scheduler needs to diagnose a spec.
    fn diagnosis_inputs(
        &self,
        spec: SpecId,
        descriptor: &Descriptor,
    ) -> (DesiredState, Arc<Assignment>) {
        let empty = Assignment::empty(Version {
            epoch: Epoch { number: 0, owner: self.shared.me },
            sequence: 0,
        });
        let assignment = self.shared.cluster.assignments.get(&descriptor.project.name);
        let assignment = assignment.map_or_else(|| Arc::new(empty), Arc::clone);

        let mut desired = self.desired_state(&descriptor.project.name);
        assignment.apply_scales(&mut desired);

        // The new spec of a rollout has no scale of its own yet.
        let rollout = assignment.active_rollouts().find(|rollout| rollout.new == spec);
        if let (Some(_), Some(new)) = (rollout, desired.get_mut(&spec)) {
            let assigned = assignment.specs.get(&spec);
            let wanted =
                assigned.map_or(0, |assigned| assigned.slots.len() as u32 + assigned.missing);
            new.scale = new.scale.max(wanted);
        }
        (desired, assignment)
    }

    /// Explains why a spec has fewer instances than desired, or why instances remain on a draining
    /// node.
    ///
    /// This method only copies the inputs. The returned closure does the computation, can run on
    /// any thread, and returns `None` if nothing is wrong.
    pub fn diagnose(
        &self,
        now: Now,
        spec: SpecId,
    ) -> Option<impl FnOnce() -> Option<SpecDiagnosis> + use<>> {
        let descriptor = &self.shared.cluster.specs.get(&spec)?.loaded.descriptor;
        let (desired, assignment) = self.diagnosis_inputs(spec, descriptor);
        let nodes = self.scheduler_view(now.time);
        let full = full_volume_message(
            descriptor,
            &self.volume_views(self.shared.cluster.assignments.iter()),
        );
        let members = self.shared.membership.members();
        let hosts: SortedMap<NodeKey, IpAddr> =
            members.map(|member| (member.key, member.address().ip())).collect();
        let mut replicas = self.shared.cluster.nodes_with_archives(&spec);
        let archive = (!replicas.any(|node| self.shared.is_routable(&node)))
            .then(|| format!("no reachable node has the archive of {}", descriptor.display_name()));

        Some(move || {
            let diagnosis = diagnose(&nodes, &desired, &assignment, spec);
            if diagnosis.is_satisfied() && diagnosis.drain_blockers.is_empty() && full.is_none() {
                return None;
            }

            let name =
                |node: NodeKey| hosts.get(&node).map_or_else(|| node.short(), IpAddr::to_string);
            let waits = diagnosis.waits.iter().map(|wait| wait.describe(&name));
            Some(SpecDiagnosis {
                missing: diagnosis.desired.saturating_sub(diagnosis.running),
                overall: Some(diagnosis.headline(&name)),
                waits: waits.chain(full).collect(),
                blocked_drains: diagnosis
                    .drain_blockers
                    .iter()
                    .map(|(node, reason)| (*node, reason.to_string()))
                    .collect(),
                unplaceable: diagnosis.unplaceable(),
                archive,
                nodes: diagnosis
                    .nodes
                    .into_iter()
                    .map(|(node, reason)| (node, reason.to_string()))
                    .collect(),
            })
        })
    }

    /// Returns the scheduler's view of the nodes. Non-voters do not maintain one, so they build it
    /// on demand.
    fn scheduler_view(&self, now: Time) -> ClusterView {
        if self.shared.scheduler.is_voter() {
            return self.shared.scheduler.cluster().clone();
        }

        let mut nodes = ClusterView::new(self.shared.config.role_matching);
        nodes.assignments.clone_from(&self.shared.scheduler.cluster().assignments);
        for project in self.shared.scheduler.cluster().assignments.keys() {
            nodes.update_standby(project, Some(&self.desired_state(project)));
        }
        for member in self.shared.membership.members() {
            nodes.set_status(now, member.key, self.node_status(member.status()));
            if let Some(report) = self.shared.report_of(member.key) {
                let instances = self.shared.cluster.instances_on(&member.key);
                let instances: Vec<_> =
                    instances.map(|instance| instance.scheduled.clone()).collect();
                nodes.apply_report(member.key, &report.offer, &instances);
            }
        }
        nodes
    }
}

/// Returns whether two member maps agree on each member's status, address and subnets. Only these
/// fields affect how instances and archives appear in the cluster view.
fn has_same_topology(
    before: &SortedMap<NodeKey, MemberView>,
    after: &SortedMap<NodeKey, MemberView>,
) -> bool {
    before.keys().eq(after.keys())
        && (before.values().zip(after.values()))
            .all(|(a, b)| (a.status, a.address, &a.subnets) == (b.status, b.address, &b.subnets))
}

fn full_volume_message(
    descriptor: &Descriptor,
    volumes: &SortedMap<VolumeId, VolumeView>,
) -> Option<String> {
    let project = &descriptor.project.name;
    let used = descriptor.volumes.local.iter();
    let mut used =
        used.map(|volume| VolumeId { project: project.clone(), name: volume.name.clone() });
    let full = used.find(|id| volumes.get(id).is_some_and(VolumeView::is_full))?;
    Some(format!("the volume {full} is nearly full. Resize it: conduct volume resize {full} SIZE"))
}
