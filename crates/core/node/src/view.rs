//! The view of a node: everything that it knows, for clients.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use conduct_membership::{Member, Status};
use conduct_model::runtime::{
    ClaimedName, ComponentKind, Descriptor, MirrorState, Ports, Standing,
};
use conduct_model::{
    BundleId, Generation, InstanceId, NodeKey, Now, Resources, Restart, Roles, SortedMap,
    SortedSet, Subnet, SystemName, Time, TunnelEnd, Uid, VolumeId, Wall,
};
use conduct_scheduler::{
    Assignment, Autoscaled, Autoscaling, Closed, ClusterView, Content, CopyState, DesiredState,
    Epoch, InstanceState, Location, Mirror, Move, Project, Rollout, RolloutRequest, Runs,
    Termination, Version, Volume, VolumeProblem, Wait, rebalance, why,
};

use crate::cluster::{
    Declared, Duty, EndedRollout, KeptRollout, ListedInstance, LoadedBundle, Objects, unshared_keys,
};
use crate::driver::Quarantined;
use crate::event::QuarantineReason;
use crate::node::Node;

/// What a node knows at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    pub node: NodeKey,
    pub uid: Uid,
    /// Why it accepts no changes, if so.
    pub quarantine: Option<Quarantined>,
    pub members: SortedMap<NodeKey, MemberView>,
    /// Nodes that were removed lately. Events and instances may still name them.
    pub removed: SortedMap<NodeKey, MemberView>,
    pub voters: Vec<NodeKey>,
    pub voters_epoch: u64,
    /// A view shares those that have not changed with the view before it.
    pub bundles: SortedMap<BundleId, Arc<BundleView>>,
    pub declared: Declared,
    pub volumes: SortedMap<VolumeId, VolumeView>,
    /// The present or last rollout of each system. Requests and results are objects.
    pub rollouts: SortedMap<SystemName, Rollout>,
    /// How far the present or last apply of each project is. Requests and results are objects.
    pub projects: SortedMap<SystemName, Project>,
    /// The node that has last decided for each project.
    pub project_owners: SortedMap<SystemName, NodeKey>,
    /// The history of each schedule, by `SYSTEM/NAME`.
    pub schedules: SortedMap<String, Runs>,
    /// The objects that operators set.
    pub objects: Objects,
    /// Rises whenever active instances or endpoints change. A proxy that has applied this view
    /// answers with [`Command::RoutingApplied`](crate::Command::RoutingApplied).
    pub routing_version: u64,
}

impl View {
    pub fn member_or_removed(&self, node: NodeKey) -> Option<&MemberView> {
        self.members.get(&node).or_else(|| self.removed.get(&node))
    }

    /// The other core nodes that answer, voters first.
    pub fn alive_cores(&self) -> Vec<NodeKey> {
        let cores = self.members.iter().filter(|(key, it)| {
            **key != self.node && it.status == Status::Alive && it.duty.is_some_and(Duty::is_core)
        });
        let mut cores: Vec<NodeKey> = cores.map(|(key, _)| *key).collect();
        cores.sort_by_key(|it| !self.voters.contains(it));
        cores
    }

    pub fn is_agent(&self, node: NodeKey) -> bool {
        self.members.get(&node).is_some_and(|it| it.duty == Some(Duty::Agent))
    }

    /// Whether this node does the tasks that one node does for all. During a change of membership, two
    /// nodes or none may think so for a moment.
    pub fn is_first_voter(&self) -> bool {
        let answers = |key: &&NodeKey| {
            **key == self.node || self.members.get(key).is_some_and(|it| it.status == Status::Alive)
        };
        // These tasks write to the replicated state, which needs a working disk.
        let has_disk_fault =
            |key: &&NodeKey| self.members.get(key).is_some_and(|member| member.has_disk_fault);
        let first = self.voters.iter().filter(answers).min_by_key(has_disk_fault);
        self.quarantine.is_none() && first == Some(&self.node)
    }

    /// Whether the quorum, the health of members, and all objects but claims are the same.
    pub fn differs_only_in_services(&self, other: &View) -> bool {
        self.quarantine == other.quarantine
            && self.voters_epoch == other.voters_epoch
            && is_same_for_instances(&self.members, &other.members)
            && self.objects.without_claims().eq(other.objects.without_claims())
    }

    /// The bundles of which the two views can say different things: of themselves, their policies, their
    /// share of the requests, or the names that they own. It is cheap for views that follow each other.
    pub fn changed_bundles(&self, other: &View) -> SortedSet<BundleId> {
        if !self.objects.without_claims().eq(other.objects.without_claims()) {
            return self.bundles.keys().chain(other.bundles.keys()).copied().collect();
        }
        let claims = self.objects.changed_claims(&other.objects);
        let mut own = Vec::from_iter(claims.iter().flat_map(|it| self.bundles_shown_as(it)));
        own.extend(unshared_keys(&self.bundles, &other.bundles));
        let mut changed = SortedSet::from_iter(own.iter().copied());
        for view in [self, other] {
            let descriptors = own.iter().filter_map(|it| view.bundles.get(it)?.descriptor.as_ref());
            let rivals = descriptors.flat_map(|it| &it.names).filter_map(|it| view.declared.by(it));
            changed.extend(rivals.flat_map(SortedMap::keys));
            let rollouts = view.rollouts.values().filter(|it| !it.has_ended());
            changed.extend(rollouts.flat_map(|it| it.old.into_iter().chain([it.new])));
        }
        changed
    }

    /// The text of an id has only the first half of each digest.
    pub fn bundles_shown_as<'a>(&'a self, text: &'a str) -> impl Iterator<Item = BundleId> {
        let digits = text.split('-').next().unwrap_or_default();
        let lowest = format!("{digits:0<64}").parse().map(BundleId::plain);
        let later = lowest.into_iter().flat_map(|it| self.bundles.range(it..).map(|(id, _)| *id));
        later.take_while(move |it| it.answers_to(digits)).filter(move |it| it.to_string() == text)
    }

    /// The bundles that want a name, whether they own it or not.
    pub fn declarers(&self, name: &ClaimedName) -> impl Iterator<Item = BundleId> + use<'_> {
        self.declared.by(name).into_iter().flat_map(|it| it.keys().copied())
    }

    pub fn autoscaling(&self, service: &Descriptor) -> Option<Autoscaling> {
        self.objects.get(&format!("{}/{}", service.system.name, service.name))
    }

    /// The rollout that involves a bundle, unless it has ended.
    pub fn rollout_of(&self, bundle: BundleId) -> Option<&Rollout> {
        let system = &self.bundles.get(&bundle)?.descriptor.as_ref()?.system.name;
        let rollout = self.rollouts.get(system).filter(|it| !it.has_ended())?;
        (rollout.new == bundle || rollout.old == Some(bundle)).then_some(rollout)
    }

    /// The share of its service's requests that a bundle gets during a rollout. `None`: each ready
    /// instance gets an equal share. That is also so while only one of the two releases is ready.
    pub fn traffic_percent(&self, bundle: BundleId) -> Option<u8> {
        let rollout = self.rollout_of(bundle)?;
        let serves =
            |id| self.bundles.get(&id).is_some_and(|it| it.instances.values().any(|it| it.active));
        let percent = rollout
            .new_percent()
            .filter(|_| serves(rollout.new) && rollout.old.is_some_and(serves))?;
        Some(if bundle == rollout.new { percent } else { 100_u8.saturating_sub(percent) })
    }

    /// The rollouts of clients, oldest first, and then the latest ones of applies.
    pub fn kept_rollouts(&self) -> Vec<KeptRollout> {
        let mut kept = self.objects.rollouts();
        for (system, project) in self.projects.iter().filter(|(_, it)| !it.steps.is_empty()) {
            let applies = self.objects.applies(system).0;
            // The owner has no clock for people, so a step has the times of its apply.
            kept.extend(project.steps.iter().filter_map(|step| {
                let apply = applies.get(&step.apply);
                let (by, at) = match apply {
                    None if step.result.is_some() => return None,
                    _ => apply.map(|it| (it.by.clone(), it.at)).unwrap_or_default(),
                };
                let ended_at = apply.and_then(|it| it.ended.as_ref()).map_or(at, |(at, _)| *at);
                let RolloutRequest { old, new, .. } = step.request;
                Some(KeptRollout {
                    system: system.clone(),
                    id: step.id,
                    request: RolloutRequest { by, at, ..step.request.clone() },
                    ended: step.result.clone().map(|result| EndedRollout {
                        result,
                        at: ended_at,
                        old,
                        new,
                    }),
                })
            }));
        }
        kept
    }

    /// The loaded releases of each service of a project, and of those that it has had.
    pub fn releases_by_service(&self, project: &SystemName) -> SortedMap<String, Vec<BundleId>> {
        let applies = self.objects.applies(project);
        let names = applies.0.into_values().flat_map(|it| it.services.into_keys());
        let mut services: SortedMap<_, _> = names.map(|name| (name, Vec::new())).collect();
        for (id, bundle) in &self.bundles {
            let descriptor = bundle.descriptor.as_ref().filter(|it| it.system.name == *project);
            let service = descriptor.and_then(|it| services.get_mut(it.service()?));
            service.into_iter().for_each(|releases| releases.push(*id));
        }
        services
    }

    /// The release that stands for each service of a project: the one that runs, or else the one that
    /// ran last.
    pub fn services(&self, project: &SystemName) -> SortedMap<String, BundleId> {
        let applies = self.objects.applies(project);
        let Some((_, apply)) = applies.current().or(applies.0.last_key_value()) else {
            return SortedMap::new();
        };
        let rollouts = self.objects.rollouts();
        let chosen = |(name, releases): (String, Vec<BundleId>)| {
            let applied = apply.services.get(&name);
            let deployed = rollouts.iter().rfind(|it| {
                it.has_succeeded() && it.request.at > apply.at && releases.contains(&it.release())
            });
            let last = deployed.map(KeptRollout::release).or(applied.map(|it| it.release));
            let running = releases.iter().copied().filter(|it| self.bundles[it].scale() > 0);
            let release = running.max_by_key(|it| Some(*it) == last);
            Some((name, release.or(applied.and(last).filter(|it| releases.contains(it)))?))
        };
        self.releases_by_service(project).into_iter().filter_map(chosen).collect()
    }

    /// The stopped releases that were replaced, or that have not succeeded. The name of a service
    /// does not mean them.
    pub fn spare_releases(&self) -> SortedSet<BundleId> {
        let mut spare = SortedSet::new();
        for rollout in
            self.objects.rollouts().iter().filter(|it| it.replaced() != Some(it.release()))
        {
            if rollout.has_succeeded() {
                spare.extend(rollout.replaced());
                spare.remove(&rollout.release());
            } else {
                spare.insert(rollout.release());
            }
        }
        for project in self.objects.projects() {
            spare.extend(self.releases_by_service(&project).into_values().flatten());
            self.services(&project).values().for_each(|it| _ = spare.remove(it));
        }
        spare.retain(|it| self.bundles.get(it).is_some_and(|it| it.scale() == 0));
        spare
    }

    /// All bundles except those that a rollout keeps requests away from.
    pub fn serving_bundles(&self) -> impl Iterator<Item = &BundleView> {
        self.bundles
            .iter()
            .filter(|(id, _)| self.traffic_percent(**id) != Some(0))
            .map(|(_, it)| &**it)
    }

    /// The instances of a bundle that get requests.
    pub fn serving(&self, bundle: BundleId) -> impl Iterator<Item = (&InstanceId, &InstanceView)> {
        let bundle = self.bundles.get(&bundle).filter(|_| self.traffic_percent(bundle) != Some(0));
        bundle.into_iter().flat_map(|it| &it.instances).filter(|(_, it)| it.active)
    }

    /// Whether the view contains reports since the start of the daemon, and not only the records on
    /// its disk. After a start proxies and the service locator wait for that.
    pub fn is_settled(&self) -> bool {
        let is_starting = self.quarantine.as_ref().is_some_and(|quarantined| {
            matches!(quarantined.reason, QuarantineReason::Starting | QuarantineReason::Joining)
        });
        let is_adopting = |me: &MemberView| me.adopting;
        let is_silent = |member: &MemberView| member.status == Status::Unreachable;
        !is_starting
            && !self.members.get(&self.node).is_some_and(is_adopting)
            && !self.members.values().any(is_silent)
    }
}

/// A short form of a view: two views of a node with the same mark are equal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ViewMark {
    generation: Generation,
    revision: u64,
    routing_version: u64,
    voters_epoch: u64,
    quarantine: Option<Quarantined>,
    adopting: bool,
    members: Vec<MemberMark>,
}

/// The part of a member's view that is in no record.
#[derive(Clone, PartialEq, Eq, Debug)]
struct MemberMark {
    key: NodeKey,
    generation: Generation,
    address: SocketAddr,
    status: Status,
    is_synced: bool,
}

impl MemberMark {
    fn of(member: &Member) -> MemberMark {
        MemberMark {
            key: member.key,
            generation: member.generation,
            address: member.address(),
            status: member.status(),
            is_synced: member.is_synced(),
        }
    }
}

/// A member, as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberView {
    pub uid: Uid,
    /// The address for its peers.
    pub address: Option<SocketAddr>,
    /// Its tasks. Those of a core node are unknown until its report came.
    pub duty: Option<Duty>,
    pub roles: Roles,
    pub status: Status,
    /// Whether it has synced since it joined.
    pub ready: bool,
    /// The resources for all its instances together.
    pub capacity: Resources,
    /// The resources that are free.
    pub free: Resources,
    /// It gets no new instances, and its own move to other nodes.
    pub draining: bool,
    /// It can keep a copy of a mirrored volume.
    pub has_drbd: bool,
    /// It cannot write its state, or the disk of one of its replicated volumes fails or hangs.
    pub has_disk_fault: bool,
    /// It has started, and has not said yet which of its instances still run.
    pub adopting: bool,
    pub build: String,
    /// How many features its program knows. `None` while it has not reported.
    pub feature_level: Option<u16>,
    /// As images name it. Empty while it has not reported.
    pub platform: String,
    /// The address from which it talks to the cluster. An agent cannot choose it, and NAT changes it.
    pub seen_at: Option<IpAddr>,
    pub tunnel: Option<TunnelEnd>,
    /// The numbers of its subnets, ascending. Normally one; two if two core nodes have granted at once.
    pub subnets: Vec<u16>,
}

impl MemberView {
    /// Before a node has reported what it does, it counts as one that keeps state.
    pub fn counts_as_core(&self) -> bool {
        self.duty.is_none_or(Duty::is_core)
    }
}

/// A bundle, as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BundleView {
    /// `None` if its record is unreadable here.
    pub descriptor: Option<Arc<Descriptor>>,
    /// The feature level that nodes need for it.
    pub feature_level: u16,
    /// The nodes that loaded it, and when.
    pub loads: Vec<(NodeKey, Wall)>,
    /// The nodes that have its archives.
    pub installations: Vec<NodeKey>,
    /// The nodes that its owner has chosen for instances.
    pub assigned: Vec<NodeKey>,
    pub instances: SortedMap<InstanceId, InstanceView>,
    /// `None` until a client sets it.
    pub desired: Option<DesiredView>,
    /// The last decision of the autoscaler since a client has set the scale.
    pub autoscaled: Option<Autoscaled>,
    /// How often an instance replaced one that failed.
    pub restarts: u64,
    pub error: Option<String>,
    /// Its starts fail again and again.
    pub is_crash_loop: bool,
    /// Instances that have ended since the scale was last set, and are not replaced.
    pub completed: u32,
    /// The latest failure since the scale was last set.
    pub last_failure: Option<Termination>,
}

impl BundleView {
    /// The desired number of instances, which a rollout changes only at its end.
    pub fn scale(&self) -> u32 {
        self.desired.map_or(0, |it| it.scale)
    }
}

/// A volume that the cluster knows, or of which a node has a copy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeView {
    pub decided: Option<Volume>,
    /// What the members report, also those that are down.
    pub copies: SortedMap<Location, CopyState>,
    /// The instances that the same decision has on the node of the volume. That node's own report can be
    /// older, and still name an instance of the copy before.
    pub assigned: Vec<InstanceId>,
}

impl VolumeView {
    /// The copy that instances use.
    pub fn present(&self) -> Option<Location> {
        self.decided.as_ref()?.present
    }

    pub fn is_full(&self) -> bool {
        let state = self.present().and_then(|it| self.copies.get(&it));
        state.is_some_and(CopyState::is_full)
    }

    /// What the node of the present copy has reported, if the volume is mirrored.
    pub fn primary(&self) -> Option<&MirrorState> {
        self.copies.get(&self.present()?)?.mirrored()
    }

    pub fn mirror(&self) -> Option<&Mirror> {
        self.decided.as_ref()?.mirror.as_ref()
    }

    /// The second copy, if it has every acknowledged write.
    pub fn current_mirror(&self) -> Option<Location> {
        self.mirror().filter(|it| it.standing == Standing::Current)?.copy
    }
}

/// The desired state of a bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DesiredView {
    /// The desired number of instances: with all offsets, after autoscaling, and with the active
    /// runs of schedules.
    pub scale: u32,
    /// Only on nodes where this bundle runs.
    pub affinity: Option<BundleId>,
    /// The scale before a client stopped it; else 0.
    pub before_stop: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstanceView {
    pub node: NodeKey,
    pub host: Option<IpAddr>,
    /// Its own address. `None` in the network of its node, and where this node has no tunnel.
    pub address: Option<Ipv4Addr>,
    pub pid: Option<u32>,
    /// When its processes were started.
    pub since: Wall,
    pub state: InstanceState,
    /// Whether requests are sent to it: it is ready and healthy, and its node answers.
    pub active: bool,
    /// As in [`RuntimeEvent::Names`](conduct_model::runtime::RuntimeEvent::Names).
    pub passed_names: u8,
    pub endpoints: SortedMap<String, Ports>,
}

/// Why fewer instances run than desired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Why {
    /// How many instances are missing.
    pub missing: u32,
    /// The reason that concerns the whole bundle.
    pub overall: Option<String>,
    /// What the missing instances wait for.
    pub waits: Vec<String>,
    /// How many of them have no node with room for them now.
    pub unplaceable: u32,
    /// The archive cannot be copied to any node.
    pub archive: Option<String>,
    /// Per node, the first reason against it, with its numbers.
    pub nodes: SortedMap<NodeKey, String>,
    /// Why instances keep running on these drained nodes.
    pub stays: SortedMap<NodeKey, String>,
}

impl Node {
    /// Equal for two moments only if both views are equal. A view costs much more.
    pub fn view_mark(&self) -> ViewMark {
        let members = self.shared.membership.members();
        ViewMark {
            generation: self.shared.membership.generation(),
            revision: self.revision,
            routing_version: self.watch.routing_version(),
            voters_epoch: self.shared.membership.voters().epoch,
            quarantine: self.quarantined(),
            adopting: self.instances.is_adopting(),
            members: members.map(MemberMark::of).collect(),
        }
    }

    /// The view, made from all records.
    pub fn view(&self) -> View {
        self.view_after(None)
    }

    /// The same, made from the changes since `last`, which is the previous result of this function.
    pub fn next_view(&mut self, last: Option<&View>) -> View {
        let changed = self.shared.cluster.changed.replace(SortedSet::new());
        self.view_after(last.zip(changed))
    }

    fn view_after(&self, last: Option<(&View, SortedSet<BundleId>)>) -> View {
        let cluster = &self.shared.cluster;
        let mut subnets = cluster.objects.subnets_by_node();
        let members = self.shared.membership.members();
        let (removed, members): (SortedMap<_, _>, SortedMap<_, _>) = members
            .map(|it| (it.key, self.member(it, subnets.get(&it.key).cloned().unwrap_or_default())))
            .partition(|(key, _)| self.shared.is_removed(key));
        let last = last.filter(|(last, _)| {
            is_same_for_instances(&last.members, &members)
                && is_same_for_instances(&last.removed, &removed)
        });
        let (mut bundles, changed) = match last {
            Some((last, mut changed)) => {
                // Their problems depend on the reports of nodes too.
                changed.extend(&cluster.with_volumes);
                (last.bundles.clone(), changed)
            }
            None => (SortedMap::new(), cluster.loaded_bundles().collect()),
        };
        let loaded = changed.iter().filter(|it| cluster.is_loaded(it));
        let mut new: SortedMap<_, _> = loaded.map(|it| (*it, self.bundle(*it))).collect();
        let are_needed = !new.is_empty();
        for (node, instance) in cluster.instances().take_while(|_| are_needed) {
            if let Some(bundle) = new.get_mut(&instance.scheduled.bundle)
                && instance.scheduled.state.takes_room()
                && self.shared.counts(&node)
            {
                let view = self.instance(node, instance, subnets.entry(node).or_default());
                bundle.instances.insert(instance.id(), view);
            }
        }
        let assignments = cluster.beyond_slots.iter().map(|it| (it, &cluster.assignments[it]));
        let assignments: Vec<_> = assignments.collect();
        let volumes = self.volumes(assignments.iter().copied());
        self.note_volume_problems(&mut new, &volumes);
        for id in changed {
            match new.remove(&id) {
                Some(bundle) => bundles.insert(id, Arc::new(bundle)),
                None => bundles.remove(&id),
            };
        }
        let voters = self.shared.membership.voters();
        View {
            node: self.shared.me,
            uid: self.uid(),
            quarantine: self.quarantined(),
            members,
            removed,
            voters: voters.keys.iter().copied().collect(),
            voters_epoch: voters.epoch,
            bundles,
            declared: cluster.declared.clone(),
            volumes,
            rollouts: (assignments.iter())
                .filter_map(|&(system, it)| Some((system.clone(), it.rollout.clone()?)))
                .collect(),
            project_owners: (assignments.iter())
                .filter(|(_, it)| it.project.is_some())
                .map(|&(system, it)| (system.clone(), it.version.epoch.owner))
                .collect(),
            projects: (assignments.iter())
                .filter_map(|&(system, it)| Some((system.clone(), it.project.clone()?)))
                .collect(),
            schedules: (assignments.iter())
                .flat_map(|(system, it)| {
                    it.schedules
                        .iter()
                        .map(move |(name, runs)| (format!("{system}/{name}"), runs.clone()))
                })
                .collect(),
            objects: cluster.objects.clone(),
            routing_version: self.watch.routing_version(),
        }
    }

    fn volumes<'a>(
        &self,
        assignments: impl Iterator<Item = (&'a SystemName, &'a Arc<Assignment>)>,
    ) -> SortedMap<VolumeId, VolumeView> {
        let mut volumes: SortedMap<VolumeId, VolumeView> = SortedMap::new();
        for (system, assignment) in assignments {
            for (name, volume) in &assignment.volumes {
                let id = VolumeId { system: system.clone(), name: name.clone() };
                let view = volumes.entry(id).or_default();
                view.decided = Some(volume.clone());
                let node = volume.present.map(|it| it.node);
                let there = assignment.instances().filter(|(_, it)| Some(it.node) == node);
                view.assigned = there.map(|(_, it)| it.instance).collect();
            }
        }
        for Member { key: node, .. } in self.shared.membership.members() {
            let report = self.shared.report_of(*node);
            for (copy, state) in report.iter().flat_map(|it| it.offer.copies.iter()) {
                let at = Location { node: *node, epoch: copy.epoch };
                volumes.entry(copy.volume).or_default().copies.insert(at, state.clone());
            }
        }
        volumes
    }

    /// The problem of a volume explains the other problems of its bundles.
    fn note_volume_problems(
        &self,
        bundles: &mut SortedMap<BundleId, BundleView>,
        volumes: &SortedMap<VolumeId, VolumeView>,
    ) {
        let mut nodes = None;
        for (id, bundle) in bundles {
            let scale = bundle.desired.map_or(0, |it| it.scale) as usize;
            let descriptor = bundle.descriptor.as_ref();
            let Some(descriptor) = descriptor.filter(|it| scale > 0 && !it.volumes.is_empty())
            else {
                continue;
            };
            // Reports and decisions arrive in any order. Only the owner knows that they contradict each other.
            let lasts = |problem: &VolumeProblem| match problem {
                VolumeProblem::NodeDown(_) => true,
                _ => problem.lasts() && bundle.error.is_some(),
            };
            let wait = (bundle.instances.len() < scale).then(|| {
                let nodes =
                    nodes.get_or_insert_with(|| self.nodes_for_owners(self.shared.now.time));
                let (desired, assignment) = self.inputs_of_why(*id, descriptor);
                why(nodes, &desired, &assignment, *id).waits.into_iter().find_map(|wait| {
                    let lasts = matches!(&wait, Wait::Volume { wait, .. } if lasts(&wait.problem));
                    lasts.then(|| wait.sentence(&|node| self.name_of(node)))
                })
            });
            let problem = wait.flatten().or_else(|| full_volume(descriptor, volumes));
            bundle.error = problem.or(bundle.error.take());
        }
    }

    fn name_of(&self, node: NodeKey) -> String {
        let member = self.shared.membership.member(&node);
        member.map_or_else(|| node.short(), |member| member.address().ip().to_string())
    }

    pub(crate) fn member(&self, member: &Member, subnets: Vec<u16>) -> MemberView {
        let report = self.shared.report_of(member.key);
        let offer = report.as_ref().map(|report| &report.offer);
        let is_draining = offer.is_some_and(|offer| offer.closed == Some(Closed::Emptying));
        MemberView {
            uid: member.key.uid(member.generation),
            address: Some(member.address()),
            duty: match member.is_core {
                true => report.as_ref().map(|report| report.duty),
                false => Some(Duty::Agent),
            },
            roles: offer.map_or_else(Roles::new, |offer| offer.roles.clone()),
            status: member.status(),
            ready: member.is_synced(),
            capacity: offer.map(|offer| offer.capacity).unwrap_or_default(),
            free: offer.map(|offer| offer.free).unwrap_or_default(),
            draining: is_draining || self.shared.cluster.drain(&member.key).is_some(),
            has_drbd: offer.is_some_and(|offer| offer.kinds.has(ComponentKind::Mirror)),
            has_disk_fault: member.key == self.shared.me && self.shared.persistence.is_failing()
                || offer.is_some_and(|offer| {
                    offer.closed == Some(Closed::DiskFailing)
                        || offer.copies.iter().any(|(_, state)| state.has_disk_fault())
                }),
            // The record of this node itself may be from its last generation.
            adopting: match member.key == self.shared.me {
                true => self.instances.is_adopting(),
                false => offer.is_some_and(|offer| {
                    offer.adopting || offer.revision.generation < member.generation.number
                }),
            },
            seen_at: match member.is_core {
                true => Some(member.address().ip().to_canonical()),
                false => offer.and_then(|offer| offer.address),
            },
            tunnel: report.as_ref().and_then(|report| report.tunnel),
            subnets,
            platform: report.as_ref().map(|it| it.platform.clone()).unwrap_or_default(),
            feature_level: match member.key == self.shared.me {
                true => Some(self.shared.config.feature_level),
                false => report.as_ref().map(|it| it.feature_level),
            },
            build: report.map(|report| report.build.clone()).unwrap_or_default(),
        }
    }

    /// A change of what this reads has to be in `Cluster::changed`. The simulator checks that.
    fn bundle(&self, bundle: BundleId) -> BundleView {
        let cluster = &self.shared.cluster;
        let descriptor = cluster.descriptor(&bundle);
        let assignment = descriptor.and_then(|it| cluster.assignments.get(&it.system.name));
        let assigned = assignment.and_then(|it| it.bundles.get(&bundle));
        // Until the owner has seen a new request, the assignment has the results of the one before.
        let recorded = self.requested_scale(bundle);
        let (scale, request) = recorded.unwrap_or_default();
        let current = assigned.filter(|it| it.request == request);
        let scale = assignment.map_or(scale, |it| it.scale(bundle, scale, request));
        let last_failure = current.and_then(|it| it.last_failure.clone());
        let results = current.into_iter().flat_map(|it| it.slots.values());
        let completed = results.filter(|slot| slot.content == Content::Completed).count() as u32;
        let is_job = descriptor.is_some_and(|it| it.restart == Restart::Never);
        let is_crash_loop = matches!(assigned, Some(it) if it.is_crash_loop());
        let error = assigned.and_then(|it| match it {
            _ if is_crash_loop => Some(format!("{} starts failed", it.failed_starts)),
            _ if it.missing > 0 => Some(format!("no node can take {} more", it.missing)),
            _ if is_job && completed > 0 => {
                last_failure.as_ref().map(|end| format!("the job {end}"))
            }
            _ => None,
        });
        let over_quota = assignment.and_then(|it| it.quota.as_ref()?.waiting.get(&bundle));
        let error = error.or(over_quota.map(|(_, excess)| excess.to_string()));
        let loads = self.shared.state.loads(bundle).iter().filter_map(|record| {
            let load = self.shared.payload::<LoadedBundle>(record)?;
            Some((load.by, load.at))
        });
        let replicas = cluster.nodes_with_archives(&bundle);
        let slots = assigned.into_iter().flat_map(|it| it.slots.values());
        BundleView {
            descriptor: descriptor.cloned(),
            feature_level: cluster.bundles.get(&bundle).map_or(0, |it| it.loaded.feature_level),
            loads: loads.collect(),
            installations: replicas.filter(|node| self.shared.counts(node)).collect(),
            assigned: slots.filter_map(|slot| Some(slot.assigned()?.node)).collect(),
            instances: SortedMap::new(),
            desired: (recorded.is_some() || scale > 0).then(|| DesiredView {
                scale,
                affinity: self.affinity(&bundle),
                before_stop: self.scale_before_stop(bundle),
            }),
            autoscaled: current.and_then(|it| it.autoscaled),
            restarts: assigned.map_or(0, |it| it.restarts),
            error,
            is_crash_loop,
            completed,
            last_failure,
        }
    }

    fn instance(&self, node: NodeKey, instance: &ListedInstance, subnets: &[u16]) -> InstanceView {
        // An agent could otherwise lead callers to any address.
        let range = self.shared.config.tunnel.map(|it| it.range);
        let is_its_own = |ip: &Ipv4Addr| {
            let subnet = Subnet::of(*ip);
            *ip > subnet.host()
                && subnets
                    .iter()
                    .any(|it| range.and_then(|range| range.subnet(*it)) == Some(subnet))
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
            address: instance.address.filter(is_its_own),
            pid: instance.pid,
            since: instance.since,
            state: instance.scheduled.state.clone(),
            active: instance.is_ready() && self.shared.serves(&node),
            passed_names: instance.passed_names,
            endpoints: endpoints.collect(),
        }
    }

    /// What the scheduler needs to explain a bundle.
    fn inputs_of_why(
        &self,
        bundle: BundleId,
        descriptor: &Descriptor,
    ) -> (DesiredState, Arc<Assignment>) {
        let nothing = Assignment::empty(Version {
            epoch: Epoch { number: 0, owner: self.shared.me },
            sequence: 0,
        });
        let assignment = self.shared.cluster.assignments.get(&descriptor.system.name);
        let assignment = assignment.map_or_else(|| Arc::new(nothing), Arc::clone);
        let mut desired = self.desired_state(&descriptor.system.name);
        for (id, it) in &mut desired {
            it.scale = assignment.scale(*id, it.scale, it.request);
        }
        // The new release of a rollout has no scale of its own yet.
        let rollout = assignment.rollout.as_ref().filter(|it| it.new == bundle && !it.has_ended());
        if let (Some(_), Some(new)) = (rollout, desired.get_mut(&bundle)) {
            let assigned = assignment.bundles.get(&bundle);
            let over_quota = assignment.quota.as_ref().and_then(|it| it.waiting.get(&bundle));
            let wanted = assigned.map_or(0, |it| it.slots.len() as u32 + it.missing);
            new.scale = new.scale.max(wanted + over_quota.map_or(0, |(missing, _)| *missing));
        }
        (desired, assignment)
    }

    /// Why there are fewer instances of a bundle than desired, or why they stay on a drained node.
    /// `None` if nothing is wrong.
    ///
    /// This only copies what the answer needs. The result computes it, on any thread.
    pub fn why(&self, now: Now, bundle: BundleId) -> Option<impl FnOnce() -> Option<Why> + use<>> {
        let descriptor = &self.shared.cluster.bundles.get(&bundle)?.loaded.descriptor;
        let (desired, assignment) = self.inputs_of_why(bundle, descriptor);
        let (nodes, full) = (
            self.nodes_for_owners(now.time),
            full_volume(descriptor, &self.volumes(self.shared.cluster.assignments.iter())),
        );
        let members = self.shared.membership.members();
        let hosts: SortedMap<NodeKey, IpAddr> =
            members.map(|it| (it.key, it.address().ip())).collect();
        let mut replicas = self.shared.cluster.nodes_with_archives(&bundle);
        let archive = (!replicas.any(|node| self.shared.serves(&node)))
            .then(|| format!("no node that answers has the archive of {}", descriptor.name));
        Some(move || {
            let why = why(&nodes, &desired, &assignment, bundle);
            if why.is_met() && why.stays.is_empty() && full.is_none() {
                return None;
            }
            let name =
                |node: NodeKey| hosts.get(&node).map_or_else(|| node.short(), IpAddr::to_string);
            let waits = why.waits.iter().map(|wait| wait.sentence(&name));
            Some(Why {
                missing: why.desired.saturating_sub(why.running),
                overall: Some(why.headline(&name)),
                waits: waits.chain(full).collect(),
                stays: why.stays.iter().map(|(node, why)| (*node, why.to_string())).collect(),
                unplaceable: why.unplaceable(),
                archive,
                nodes: why.nodes.into_iter().map(|(node, why)| (node, why.to_string())).collect(),
            })
        })
    }

    /// The moves that would even out the load of the nodes. The result computes them, on any thread.
    pub fn rebalance(&self, now: Now) -> impl FnOnce() -> Vec<Move> + use<> {
        let assignments = self.shared.cluster.assignments.iter();
        let (desired, assignments): (Vec<_>, Vec<_>) =
            assignments.map(|(system, it)| (self.desired_state(system), Arc::clone(it))).unzip();
        let nodes = self.nodes_for_owners(now.time);
        move || {
            let systems: Vec<_> =
                desired.into_iter().zip(assignments.iter().map(Arc::as_ref)).collect();
            rebalance(nodes, &systems)
        }
    }

    /// The nodes as owners see them. A node that is no voter computes that on request.
    fn nodes_for_owners(&self, now: Time) -> ClusterView {
        if self.shared.scheduler.is_voter() {
            return self.shared.scheduler.cluster().clone();
        }
        let mut nodes = ClusterView::new(self.shared.config.role_matching);
        for member in self.shared.membership.members() {
            nodes.set_status(now, member.key, self.node_status(member.status()));
            if let Some(report) = self.shared.report_of(member.key) {
                let instances = self.shared.cluster.instances_on(&member.key);
                let instances: Vec<_> = instances.map(|it| it.scheduled.clone()).collect();
                nodes.report(member.key, &report.offer, &instances);
            }
        }
        nodes
    }
}

/// Whether the same instances and archives count on these members, with the same addresses.
fn is_same_for_instances(
    before: &SortedMap<NodeKey, MemberView>,
    now: &SortedMap<NodeKey, MemberView>,
) -> bool {
    before.keys().eq(now.keys())
        && (before.values().zip(now.values()))
            .all(|(a, b)| (a.status, a.address, &a.subnets) == (b.status, b.address, &b.subnets))
}

fn full_volume(
    descriptor: &Descriptor,
    volumes: &SortedMap<VolumeId, VolumeView>,
) -> Option<String> {
    let system = &descriptor.system.name;
    let used = descriptor.volumes.iter();
    let mut used = used.map(|it| VolumeId { system: system.clone(), name: it.name.clone() });
    let full = used.find(|id| volumes.get(id).is_some_and(VolumeView::is_full))?;
    Some(format!("the volume {full} is nearly full. Make room: conduct volume resize {full} SIZE"))
}
