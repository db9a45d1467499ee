//! The commands of clients. Loading, scaling, draining and setting objects write a record, which a
//! quorum of the voters confirms before the client gets its answer.

use std::sync::Arc;

use conduct_membership::{Input as MembershipInput, RestartAnswer};
use conduct_model::{BundleId, Digest, NodeKey, RequestId, SortedMap, SystemName, Wall};
use conduct_scheduler::{
    InstanceState, RolloutEnd, RolloutRequest, Schedule, SchedulerInput, SchedulerMessage,
};
use conduct_state::{
    Lost, LostTo, OfBundle, OfNode, Reading, Record, RecordKey, StateError, WriteId, Written, codec,
};

use crate::admission::check_members;
use crate::cluster::{
    Claim, DesiredScale, Drain, EndedRollout, LoadedBundle, NodeState, Object, REPLACED_MAX,
    Revocation, SCALE_MAX, Secret, SetObject, UNLOADS_MAX, Unloaded, Unloads, digests,
    rollout_name, scale_key,
};
use crate::confirmations::{Objection, Purpose, Stage};
use crate::driver::{ClientHandle, Command, Load, Refusal, Reply, Request};
use crate::event::EventKind;
use crate::features::needed_level;
use crate::messages::ConfirmationId;
use crate::node::{Claimed, Node, ReportIs};
use crate::persistence::{AfterWrite, Entry, RequestRecord};
use crate::quorum_reads::Reader;
use crate::shared::About;

/// At most this many commands wait for their acknowledgement at a time.
const WAITING_MAX: usize = 1_024;

/// The longest name of an object.
const NAME_BYTES_MAX: usize = 200;

/// The result of a command.
pub(crate) struct Change {
    /// The write that needs the confirmation.
    write: WriteId,
    /// The write itself, unless the command had its effect before.
    written: Option<Written>,
    /// The archives that must be on two disks.
    archives: Vec<(Digest, u64)>,
}

impl From<Written> for Change {
    fn from(written: Written) -> Change {
        Change { write: written.id, written: Some(written), archives: Vec::new() }
    }
}

impl From<WriteId> for Change {
    fn from(write: WriteId) -> Change {
        Change { write, written: None, archives: Vec::new() }
    }
}

impl From<StateError> for Refusal {
    fn from(error: StateError) -> Refusal {
        match error {
            StateError::NotLoaded(bundle) => Refusal::NotLoaded(bundle),
            StateError::Payload { bytes, max } => Refusal::RecordSize { bytes, max },
            StateError::Full(what, max) => Refusal::Full { what: what.to_owned(), max },
            _ => Refusal::DiskFailed,
        }
    }
}

impl Node {
    pub(crate) fn handle_request(&mut self, request: Request) {
        let Request { client, id, command } = request;
        let shared = &mut self.shared;
        let from = (client, id);
        let reply = match command {
            Command::Load(load) => {
                let what = format!("load {}", load.descriptor.name);
                self.change(from, (what, Some(load.bundle)), |node| node.load(id, *load))
            }
            Command::Unload { bundle } => {
                let what = "unload".to_owned();
                self.change(from, (what, Some(bundle)), |node| node.unload(id, bundle))
            }
            Command::Scale { bundle, scale, affinity } => {
                let instances = if scale == 1 { "instance" } else { "instances" };
                let beside = affinity.map(|other| format!(" beside {}", other.short()));
                let what = format!("run {scale} {instances}{}", beside.unwrap_or_default());
                self.change(from, (what, Some(bundle)), |node| {
                    node.set_scale(id, bundle, scale, affinity)
                })
            }
            Command::Offset { bundle, by } => {
                let more = if by < 0 { "fewer" } else { "more" };
                let what = format!("run {} {more}", by.unsigned_abs());
                self.change(from, (what, Some(bundle)), |node| node.offset(id, bundle, by))
            }
            Command::Claim { bundle, takes_over } => {
                self.begin_claim(from, Claimed::Names { bundle, takes_over })
            }
            Command::GrantSubnet { node, subnets } => {
                self.begin_claim(from, Claimed::Subnet { node, subnets })
            }
            Command::Drain { node, is_forced } => {
                let what = format!("drain {}", node.short());
                self.change(from, (what, None), |it| {
                    it.set_drain(id, node, Some(&Drain { is_forced }))
                })
            }
            Command::Undrain { node } => {
                let what = format!("undrain {}", node.short());
                self.change(from, (what, None), |it| it.set_drain(id, node, None))
            }
            Command::RemoveNode { node } => {
                let what = format!("remove node {}", node.short());
                self.change(from, (what, None), |it| it.revoke(id, node))
            }
            Command::Set { kind, name, value } => {
                let verb = if value.is_some() { "set" } else { "delete" };
                let what = format!("{verb} {kind} {name}");
                self.change(from, (what, None), |node| node.set_object(id, &kind, &name, value))
            }
            Command::Reencrypt { name, version, encrypted } => {
                self.refuses_changes().or_else(|| {
                    let written = self.reencrypt(&name, version, encrypted);
                    Some(written.map_or_else(Reply::Refused, |()| Reply::Done))
                })
            }
            Command::ReadQuorum => self
                .refuses_changes()
                .or_else(|| self.reads.begin(&mut self.shared, Reader::Client(client, id))),
            Command::SignalStarted { instance } => {
                Some(self.instances.handle_start_signal(shared, instance))
            }
            Command::AwaitRestart { node, voters_epoch } => {
                Some(match shared.membership.await_restart(shared.now.time, &node, voters_epoch) {
                    RestartAnswer::Waits => Reply::Done,
                    RestartAnswer::Abstains => Reply::Refused(Refusal::QuorumSilent),
                    RestartAnswer::Down => Reply::Refused(Refusal::NodeSilent(node)),
                })
            }
            Command::RoutingApplied { version } => {
                if self.watch.routing_applied(version) {
                    self.own_records.report = ReportIs::Outdated;
                }
                Some(Reply::Done)
            }
            Command::WishLease { name, wish } => {
                let wish = wish.filter(|_| shared.config.duty.is_core());
                self.leases.wish(shared, &name, wish);
                Some(Reply::Done)
            }
            Command::Fetch { bundle } => Some(match shared.cluster.bundles.get(&bundle) {
                Some(known) => {
                    let mut needed = known.loaded.archives(&bundle);
                    needed.retain(|(digest, _)| !self.archives.has(digest));
                    for (digest, bytes) in &needed {
                        self.archives.want(shared, *digest, *bytes, None);
                    }
                    match needed.is_empty() {
                        true => Reply::Done,
                        false => Reply::Refused(Refusal::ArchiveMissing(bundle)),
                    }
                }
                None => Reply::Refused(Refusal::NotLoaded(bundle)),
            }),
            Command::Note { bundle, what } => {
                shared.publish_about(bundle, EventKind::Noted { what });
                Some(Reply::Done)
            }
            Command::ReportSnapshot { volume, bundle, outcome } => {
                let kind = match outcome {
                    Ok(what) => EventKind::SnapshotTaken { volume, what },
                    Err(why) => EventKind::SnapshotFailed { volume, why },
                };
                shared.publish_about(About { bundle, ..About::default() }, kind);
                Some(Reply::Done)
            }
            Command::Traffic(counts) => {
                let mut systems: SortedMap<SystemName, Vec<_>> = SortedMap::new();
                for (bundle, traffic) in counts {
                    if let Some(descriptor) = shared.cluster.descriptor(&bundle) {
                        systems
                            .entry(descriptor.system.name.clone())
                            .or_default()
                            .push((bundle, traffic));
                    }
                }
                for (system, counts) in systems {
                    shared.send_to_owner(&system, SchedulerMessage::Traffic(counts));
                }
                Some(Reply::Done)
            }
            Command::ReportLoad { bundle, sample } => {
                if let Some(descriptor) = shared.cluster.descriptor(&bundle).cloned() {
                    shared.send_to_owner(
                        &descriptor.system.name,
                        SchedulerMessage::Load(bundle, sample),
                    );
                }
                Some(Reply::Done)
            }
            Command::ReportDue { system, name, at } => {
                let delay = shared.now.wall.as_millis().saturating_sub(at.as_millis());
                let is_late = delay > Schedule::LATE_SPAN.as_millis();
                shared.step_scheduler(SchedulerInput::Due { system, name, at, is_late });
                Some(Reply::Done)
            }
            Command::Join { seeds } => {
                shared.step_membership(MembershipInput::Join(seeds));
                Some(Reply::Done)
            }
            Command::ForceMajority(force) => Some(self.force_majority(force)),
            Command::Leave | Command::Shutdown | Command::StopDaemon => {
                self.depart(client, id, &command)
            }
        };
        if let Some(reply) = reply {
            self.shared.reply(client, id, reply);
        }
    }

    /// Makes a change that a quorum has to confirm, unless the same request came before. `what`
    /// describes it. Returns the reply, or `None` if it comes later.
    pub(crate) fn change(
        &mut self,
        (client, id): (ClientHandle, RequestId),
        (what, bundle): (String, Option<BundleId>),
        make: impl FnOnce(&mut Node) -> Result<Change, Refusal>,
    ) -> Option<Reply> {
        if let Some(request) = self.requests.get(&id) {
            if (&request.record.what, request.record.bundle) != (&what, bundle) {
                return Some(Reply::Refused(Refusal::RequestIdReused));
            }
            return self.repeat(client, id);
        }
        if let Some(refused) = self.refuses_changes() {
            return Some(refused);
        }
        let about = About { request: Some(id), bundle, instance: None };
        self.shared.publish_about(about, EventKind::Requested { what: what.clone() });
        let change = match make(self) {
            Ok(change) => change,
            Err(refusal) => {
                let why = refusal.to_string();
                self.shared.publish_about(about, EventKind::Rejected { why });
                return Some(Reply::Refused(refusal));
            }
        };
        let (at, write) = (self.shared.now.wall, change.write);
        let record = RequestRecord { at, what, bundle, write, acknowledged: None };
        self.write_request(id, Some(&record));
        for forgotten in self.requests.insert(id, record, Stage::Confirming(vec![client])) {
            self.write_request(forgotten, None);
        }
        self.confirm(change, Purpose::Request(id));
        None
    }

    pub(crate) fn confirm(&mut self, change: Change, purpose: Purpose) {
        let (now, write) = (self.shared.now.time, change.write);
        let confirmation = self.confirmations.begin(now, write, purpose, change.archives);
        match change.written {
            Some(written) => self.apply_written(written),
            None => {
                let Node { shared, archives, .. } = self;
                self.confirmations.check_own_disk(shared, archives, confirmation, write);
            }
        }
    }

    fn write_request(&mut self, id: RequestId, record: Option<&RequestRecord>) {
        self.shared.persistence.write(Entry::Request(id), record);
    }

    /// A request that came before is answered, and has no second effect.
    fn repeat(&mut self, client: ClientHandle, id: RequestId) -> Option<Reply> {
        let request = self.requests.get(&id)?;
        let (write, bundle) = (request.record.write, request.record.bundle);
        match &mut request.stage {
            Stage::Confirmed(durability) => {
                let durability = *durability;
                return Some(Reply::Acknowledged { durability });
            }
            Stage::Confirming(clients) => clients.push(client),
            stage @ Stage::Open => {
                *stage = Stage::Confirming(vec![client]);
                let needed = self.archives_of(bundle, write);
                let Node { shared, archives, confirmations, .. } = self;
                let purpose = Purpose::Request(id);
                let confirmation = confirmations.begin(shared.now.time, write, purpose, needed);
                confirmations.check_own_disk(shared, archives, confirmation, write);
            }
        }
        None
    }

    /// Why this node accepts no changes now, if so.
    pub(crate) fn refuses_changes(&self) -> Option<Reply> {
        if !self.shared.config.duty.is_core() {
            let core = self.shared.answering_cores().next();
            let core = core.and_then(|key| self.shared.membership.member(&key));
            return Some(Reply::Refused(Refusal::NoCore(core.map(|it| it.address().ip()))));
        }
        if let Some(quarantined) = self.quarantined() {
            return Some(Reply::Quarantined(quarantined));
        }
        if self.shared.persistence.is_failing() {
            return Some(Reply::Refused(Refusal::DiskFailed));
        }
        let waiting = self.confirmations.len();
        (waiting >= WAITING_MAX).then_some(Reply::Refused(Refusal::Busy { waiting }))
    }

    // Answers.

    /// A quorum has the change on disk.
    pub(crate) fn request_confirmed(&mut self, id: RequestId, durability: u32) {
        let Some(request) = self.requests.get(&id) else {
            return;
        };
        let before = std::mem::replace(&mut request.stage, Stage::Confirmed(durability));
        request.record.acknowledged = Some(durability);
        let record = request.record.clone();
        self.write_request(id, Some(&record));
        self.answer(id, before, &Reply::Acknowledged { durability });
        let RequestRecord { bundle, write, .. } = record;
        let about = About { request: Some(id), bundle, instance: None };
        self.shared.publish_about(about, EventKind::Written { durability });
        self.forget_deleted_object(write);
        if let Some(bundle) = bundle.filter(|it| self.shared.cluster.bundles.contains_key(it)) {
            // Many small steps become one, so that the node need not remember each of them.
            let added_up = self.shared.state.add_up_offsets(self.shared.now.wall, bundle);
            if let Some(outcome) = added_up.transpose() {
                self.apply_outcome(outcome);
            }
        }
    }

    /// Once a quorum knows that an object was deleted, its record can be removed.
    fn forget_deleted_object(&mut self, write: WriteId) {
        if let Some(record) = self.shared.state.record(write).cloned()
            && matches!(record.key(), RecordKey::Object(..))
            && self
                .shared
                .payload::<SetObject>(&record)
                .is_some_and(|object| object.value.is_none())
        {
            self.remove_record(record.key());
        }
    }

    /// No quorum confirmed the change in time. It may still take effect.
    pub(crate) fn request_timed_out(&mut self, id: RequestId, durability: u32) {
        if let Some(request) = self.requests.get(&id) {
            let before = std::mem::replace(&mut request.stage, Stage::Open);
            self.answer(id, before, &Reply::Unknown { durability });
        }
    }

    fn answer(&mut self, id: RequestId, stage: Stage, reply: &Reply) {
        if let Stage::Confirming(clients) = stage {
            for client in clients {
                self.shared.reply(client, id, reply.clone());
            }
        }
    }

    /// The change has no effect, and may be requested again.
    fn refuse_request(&mut self, id: RequestId, refusal: Refusal) {
        if let Some(request) = self.requests.get(&id) {
            let before = std::mem::replace(&mut request.stage, Stage::Open);
            self.answer(id, before, &Reply::Refused(refusal));
        }
        self.forget_request(id);
    }

    fn forget_request(&mut self, id: RequestId) {
        self.requests.remove(&id);
        self.write_request(id, None);
    }

    /// The disk of this node failed: its requests that are not on disk are undone.
    pub(crate) fn refuse_unstored_requests(&mut self) {
        let open = self.confirmations.iter();
        let undone = open.filter(|(_, it)| self.shared.is_unstored(it.write));
        let undone: Vec<_> = undone.map(|(id, it)| (id, it.purpose.clone())).collect();
        for (confirmation, purpose) in undone {
            self.confirmations.end(confirmation);
            if let Purpose::Request(id) = purpose {
                self.refuse_request(id, Refusal::DiskFailed);
            }
        }
    }

    // Loading.

    fn load(&mut self, request: RequestId, load: Load) -> Result<Change, Refusal> {
        let bundle = load.bundle;
        if let Some(write) = self.loaded_by(bundle, request) {
            return Ok(Change {
                archives: self.archives_of(Some(bundle), write),
                ..Change::from(write)
            });
        }
        if !digests(&bundle, Some(&load.descriptor)).all(|digest| self.archives.has(&digest)) {
            return Err(Refusal::ArchiveMissing(bundle));
        }
        if load.descriptor.exclusive && load.descriptor.keeps_running() {
            return Err(Refusal::ExclusiveKept);
        }
        let feature_level = self.check_features(&load)?;
        let others = self.shared.answering_cores().filter(|it| *it != self.shared.me);
        let is_full = |node| {
            let known = self.shared.cluster.nodes.get(&node);
            known.is_some_and(NodeState::is_full)
        };
        let others: Vec<bool> = others.map(is_full).collect();
        if !others.is_empty() && others.iter().all(|is_full| *is_full) {
            return Err(Refusal::NoRoomForArchive(bundle));
        }
        let loaded = LoadedBundle {
            by: self.shared.me,
            request,
            at: self.shared.now.wall,
            bundle_bytes: load.bundle_bytes,
            configuration_bytes: load.configuration_bytes,
            feature_level,
            descriptor: load.descriptor,
        };
        let archives = loaded.archives(&bundle);
        let clock = Reading::Own(self.shared.now.wall);
        let written = self.shared.state.load(clock, bundle, loaded)?;
        Ok(Change { archives, ..Change::from(written) })
    }

    /// Returns the feature level of a bundle, if all members have it.
    fn check_features(&self, load: &Load) -> Result<u16, Refusal> {
        // A newer node may have found more in the same archives.
        let known = self.shared.cluster.bundles.get(&load.bundle);
        let known = known.map_or(0, |it| it.loaded.feature_level);
        let level = needed_level(&load.descriptor).max(known);
        if level > 0 {
            let members = self.shared.membership.members();
            let members = members.filter(|it| !self.shared.is_removed(&it.key));
            let members: Vec<_> = members.map(|it| self.member(it, Vec::new())).collect();
            check_members(&load.descriptor.name, level, members.iter())
                .map_err(Refusal::NodeTooOld)?;
        }
        Ok(level)
    }

    /// The load that a request made before, through any node.
    fn loaded_by(&self, bundle: BundleId, request: RequestId) -> Option<WriteId> {
        let mut loads = self.shared.state.loads(bundle).iter();
        let by_it = loads.find(|record| {
            let loaded = self.shared.payload::<LoadedBundle>(record);
            loaded.is_some_and(|loaded| loaded.request == request)
        });
        by_it.map(|record| record.id())
    }

    /// The archives that have to be on two disks before a load is confirmed; none for other writes.
    fn archives_of(&self, bundle: Option<BundleId>, write: WriteId) -> Vec<(Digest, u64)> {
        let record = self.shared.state.record(write);
        let is_load = record
            .is_some_and(|record| matches!(record.key(), RecordKey::Bundle(_, OfBundle::Load)));
        let known = bundle.filter(|_| is_load);
        let known = known.and_then(|it| Some((it, self.shared.cluster.bundles.get(&it)?)));
        known.map_or_else(Vec::new, |(id, bundle)| bundle.loaded.archives(&id))
    }

    fn unload(&mut self, request: RequestId, bundle: BundleId) -> Result<Change, Refusal> {
        if let Some(write) = self.unloaded_by(request, bundle) {
            return Ok(write.into());
        }
        let instances = self.instances_of(bundle);
        if instances > 0 {
            return Err(Refusal::StillRunning { bundle, instances });
        }
        if !self.shared.state.loads(bundle).is_empty() {
            // This comes first: a node that knows the unload must also know its request.
            let known =
                self.shared.read::<Unloads>(&RecordKey::Node(self.shared.me, OfNode::Unloads));
            let mut unloads = known.map_or_else(Unloads::new, |known| Unloads::clone(&known));
            unloads.push(Unloaded { request, bundle });
            unloads.drain(..unloads.len().saturating_sub(UNLOADS_MAX));
            self.write_own(OfNode::Unloads, unloads);
        }
        self.remove_object::<Claim>(&bundle.to_string());
        Ok(self.shared.state.unload(bundle)?.into())
    }

    /// The latest write of the node through which a request unloaded a bundle before. A node that
    /// has this write knows the unload.
    fn unloaded_by(&self, request: RequestId, bundle: BundleId) -> Option<WriteId> {
        let unloaded = Unloaded { request, bundle };
        let members = self.shared.membership.members();
        let keys = members.map(|member| RecordKey::Node(member.key, OfNode::Unloads));
        let mut records = keys.filter_map(|key| self.shared.state.get(&key));
        let record = records.find(|record| {
            let unloads = self.shared.payload::<Unloads>(record);
            unloads.is_some_and(|unloads| unloads.contains(&unloaded))
        })?;
        let writer = record.id().writer;
        Some(WriteId::new(writer, self.shared.state.vector().get(writer)))
    }

    /// How many instances of a bundle exist or are assigned. If none is desired, an assigned
    /// instance without a process does not count: the client may know the end of an instance before
    /// its owner does.
    pub(crate) fn instances_of(&self, bundle: BundleId) -> u32 {
        let cluster = &self.shared.cluster;
        let reported = cluster.instances().filter(|(node, instance)| {
            instance.scheduled.bundle == bundle
                && !matches!(instance.scheduled.state, InstanceState::Ended(_))
                && self.shared.counts(node)
        });
        let scale = self.requested_scale(bundle);
        let is_rolling = cluster.rollout_of(&bundle).is_some_and(|it| !it.has_ended());
        let is_desired = is_rolling || scale.is_some_and(|(scale, _)| scale > 0);
        let descriptor = cluster.descriptor(&bundle).filter(|_| is_desired);
        let assignment = descriptor.and_then(|it| cluster.assignments.get(&it.system.name));
        let assigned = assignment.map_or(0, |assignment| {
            let instances = assignment.instances();
            instances.filter(|(slot, _)| slot.bundle == bundle).count()
        });
        reported.count().max(assigned) as u32
    }

    // Scaling and draining.

    fn set_scale(
        &mut self,
        request: RequestId,
        bundle: BundleId,
        scale: u32,
        affinity: Option<BundleId>,
    ) -> Result<Change, Refusal> {
        check_scale(scale.into())?;
        let bundles = &self.shared.cluster.bundles;
        if !bundles.contains_key(&bundle) {
            return Err(Refusal::NotLoaded(bundle));
        }
        if let Some(beside) = affinity.filter(|beside| !bundles.contains_key(beside)) {
            return Err(Refusal::AffinityNotLoaded(beside));
        }
        if let Some(record) = self.shared.state.get(&scale_key(bundle))
            && let Some(before) = self.shared.payload::<DesiredScale>(record)
            && (before.request == request || before.replaced.contains(&request))
        {
            return Ok(record.id().into());
        }
        let desired = DesiredScale {
            request,
            affinity,
            replaced: self.replaced_requests(bundle),
            overtook: Vec::new(),
            scale_before_stop: match self.requested_scale(bundle) {
                _ if scale > 0 => 0,
                Some((running @ 1.., _)) => running,
                _ => self.scale_before_stop(bundle),
            },
        };
        let clock = Reading::Own(self.shared.now.wall);
        let written = self.shared.state.set_scale(clock, bundle, scale, desired)?;
        Ok(written.into())
    }

    /// The requests that a new absolute scale replaces, the latest last.
    fn replaced_requests(&self, bundle: BundleId) -> Vec<RequestId> {
        let before = self.shared.read::<DesiredScale>(&scale_key(bundle));
        let mut replaced = before
            .map_or_else(Vec::new, |before| [&before.replaced[..], &[before.request]].concat());
        replaced.extend(self.shared.state.offset_requests(bundle));
        keep_latest(replaced)
    }

    fn offset(&mut self, request: RequestId, bundle: BundleId, by: i32) -> Result<Change, Refusal> {
        // The scale of an apply is in no record that an offset could add to.
        if let Some((scale, _)) = self.planned_scale(bundle) {
            return self.set_scale(request, bundle, scale.saturating_add_signed(by), None);
        }
        let scale = self.shared.state.scale(bundle).map_or(0, |scale| scale.desired);
        check_scale(i64::from(scale) + i64::from(by))?;
        let clock = Reading::Own(self.shared.now.wall);
        if let Some(written) = self.shared.state.offset(clock, bundle, request, by)? {
            return Ok(written.into());
        }
        let key = RecordKey::Bundle(bundle, OfBundle::Offset(request));
        let record = self.shared.state.get(&key).ok_or(Refusal::NotLoaded(bundle))?;
        Ok(record.id().into())
    }

    fn set_drain(
        &mut self,
        request: RequestId,
        node: NodeKey,
        drain: Option<&Drain>,
    ) -> Result<Change, Refusal> {
        if self.shared.membership.status(&node).is_none() {
            return Err(Refusal::NoSuchNode(node));
        }
        let value = drain.map(codec::encode);
        self.set_object(request, Drain::KIND, &node.to_string(), value)
    }

    fn revoke(&mut self, request: RequestId, node: NodeKey) -> Result<Change, Refusal> {
        let shared = &self.shared;
        if node == shared.me {
            return Err(Refusal::RemovesItself);
        }
        // The node stays a voter until a quorum has voted it out, and its own vote is ignored.
        let stays =
            |voter: &NodeKey| *voter != node && shared.answering_cores().any(|it| it == *voter);
        if !shared.membership.is_quorum(stays) {
            return Err(Refusal::NeededForQuorum(node));
        }
        let value = Some(codec::encode(&Revocation {}));
        self.set_object(request, Revocation::KIND, &node.to_string(), value)
    }

    pub(crate) fn set_object(
        &mut self,
        request: RequestId,
        kind: &str,
        name: &str,
        value: Option<Vec<u8>>,
    ) -> Result<Change, Refusal> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(Refusal::NameSize { max: NAME_BYTES_MAX });
        }
        let key = RecordKey::Object(kind.into(), name.into());
        if let Some(record) = self.shared.state.get(&key)
            && self.shared.payload::<SetObject>(record).is_some_and(|it| it.request == request)
        {
            return Ok(record.id().into());
        }
        let clock = Reading::Own(self.shared.now.wall);
        Ok(self.shared.state.set(clock, key, SetObject { request, value })?.into())
    }

    fn reencrypt(
        &mut self,
        name: &str,
        version: RequestId,
        encrypted: Vec<u8>,
    ) -> Result<(), Refusal> {
        let objects = &self.shared.cluster.objects;
        let is_unchanged = objects.version::<Secret>(name) == Some(version);
        let Some(secret) = objects.get::<Secret>(name).filter(|_| is_unchanged) else {
            return Ok(());
        };
        let value = Some(codec::encode(&Secret { encrypted, ..secret }));
        let key = RecordKey::Object(Secret::KIND.into(), name.into());
        let written = self.shared.state.recode(key, SetObject { request: version, value })?;
        written.into_iter().for_each(|written| self.apply_written(written));
        Ok(())
    }

    /// Writes the scales and the result of a rollout, as the owner of its system. No client waits: if
    /// these writes are lost, the next owner makes them again.
    pub(crate) fn end_rollout(&mut self, system: &SystemName, end: RolloutEnd) {
        let name = rollout_name(system, end.id);
        let cluster = &self.shared.cluster;
        if self.refuses_changes().is_some()
            || cluster.objects.version::<EndedRollout>(&name).is_some()
        {
            return;
        }
        let rollout = cluster.assignments.get(system).and_then(|it| it.rollout.as_ref());
        let Some(request) = cluster.objects.get::<RolloutRequest>(&name) else { return };
        let rollout = rollout.filter(|it| it.id == end.id);
        let (old, new) = rollout.map_or((request.old, request.new), |it| (it.old, it.new));
        let ended = EndedRollout { result: end.result, at: self.shared.now.wall, old, new };
        let write = |node: &mut Node| {
            for (bundle, scale, affinity) in end.scales {
                let affinity = affinity.filter(|it| node.shared.cluster.bundles.contains_key(it));
                let change = node.set_scale(end.id, bundle, scale, affinity)?;
                change.written.into_iter().for_each(|written| node.apply_written(written));
            }
            node.set_object(end.id, EndedRollout::KIND, &name, Some(codec::encode(&ended)))
        };
        match write(self) {
            Ok(change) => {
                change.written.into_iter().for_each(|written| self.apply_written(written));
                self.shared.persistence.after_writes(AfterWrite::Requests(system.clone()));
            }
            Err(refusal) => {
                self.shared.publish(EventKind::WriteRefused { why: refusal.to_string() });
            }
        }
    }

    /// Sets an object for an owner. No client waits: the owner asks again if the write is lost.
    pub(crate) fn set_for_owner<T: Object>(&mut self, request: RequestId, name: &str, value: &T) {
        let object = SetObject { request, value: Some(codec::encode(value)) };
        let key = RecordKey::Object(T::KIND.into(), name.into());
        let outcome = self.shared.state.set(Reading::Own(self.shared.now.wall), key, object);
        self.apply_outcome(outcome);
    }

    pub(crate) fn remove_object<T: Object>(&mut self, name: &str) {
        self.remove_record(&RecordKey::Object(T::KIND.into(), name.into()));
    }

    /// As [`Node::set_for_owner`], for an unload.
    pub(crate) fn unload_for_owner(&mut self, bundle: BundleId) {
        self.remove_object::<Claim>(&bundle.to_string());
        let outcome = self.shared.state.unload(bundle);
        self.apply_outcome(outcome);
    }

    // Concurrent requests.

    /// A voter objects to a write that waits for its confirmation.
    pub(crate) fn handle_objection(&mut self, from: NodeKey, objection: &Objection) {
        match *objection {
            Objection::Ahead(id, clock) => self.stamp_anew(id, clock),
            Objection::Overtaken(write) => match self.lost_before(write) {
                Some(lost) => _ = self.request_again(&lost),
                // This node pulls the voter's records, and then makes the request again.
                None => self.sync.pull(&mut self.shared, from, None),
            },
        }
    }

    /// The stamp is too far ahead of the voter's clock. The request gets a new stamp from that
    /// clock, and only the new write can be confirmed.
    fn stamp_anew(&mut self, id: ConfirmationId, clock: Wall) {
        let Some(confirmation) = self.confirmations.get(id) else {
            return;
        };
        let (Purpose::Request(request) | Purpose::Claim(request)) = confirmation.purpose else {
            return;
        };
        let Some(record) = self.shared.state.record(confirmation.write).cloned() else {
            return;
        };
        match self.rewrite(&record, None, Reading::Peer(clock)) {
            None => {}
            Some(Ok(written)) => {
                self.confirmations.restart(id, written.id);
                self.apply_rewritten(request, written);
            }
            Some(Err(error)) => self.apply_outcome(Err(error)),
        }
    }

    fn apply_rewritten(&mut self, id: RequestId, written: Written) {
        if let Some(request) = self.requests.get(&id) {
            request.record.write = written.id;
            let record = request.record.clone();
            self.write_request(id, Some(&record));
        }
        self.apply_written(written);
    }

    /// A request that another one replaced long ago, and whose client asks only now for the result.
    fn lost_before(&self, write: WriteId) -> Option<Lost> {
        let record = self.shared.state.record(write)?;
        // An offset has no winner if an unload has removed its scale, and a concurrent load stays.
        let winner = self.shared.state.get(&scale_key(record.key().bundle()?));
        let to = winner.map_or(LostTo::Unload, |winner| LostTo::Race(winner.id()));
        (!self.shared.state.is_in_force(record)).then(|| Lost { record: Arc::clone(record), to })
    }

    /// Another request replaced this one without knowing it, and this one is not acknowledged yet.
    /// This node makes it again, knowing the other one. So of two commands in a row the later one
    /// wins, whichever nodes handled them. Returns whether it was made again.
    pub(crate) fn request_again(&mut self, lost: &Lost) -> bool {
        let write = lost.record.id();
        let waiting = self.confirmations.iter().find(|(_, it)| it.write == write);
        let Some((id, confirmation)) = waiting else {
            return false;
        };
        let Purpose::Request(request) = confirmation.purpose else {
            return false;
        };
        if !self.confirmations.may_renew(id) {
            return false;
        }
        let winner = match lost.to {
            LostTo::Race(winner) => self.shared.state.record(winner).cloned(),
            LostTo::Unload => None,
        };
        let clock = Reading::Own(self.shared.now.wall);
        match self.rewrite(&lost.record, winner.as_deref(), clock) {
            None => return false,
            Some(Ok(written)) => {
                self.confirmations.renew(id, written.id);
                self.apply_rewritten(request, written);
            }
            Some(Err(error)) => {
                self.confirmations.end(id);
                self.refuse_request(request, error.into());
            }
        }
        true
    }

    /// The same request with a new stamp, and with knowledge of `winner`. `None` for kinds of
    /// requests that are not made again.
    fn rewrite(
        &mut self,
        record: &Record,
        winner: Option<&Record>,
        clock: Reading,
    ) -> Option<Result<Written, StateError>> {
        Some(match *record.key() {
            RecordKey::Bundle(bundle, OfBundle::Scale) => {
                let scale = u32::try_from(record.amount()).unwrap_or(0);
                let mut desired =
                    DesiredScale::clone(&*self.shared.payload::<DesiredScale>(record)?);
                let winner = winner.and_then(|record| self.shared.payload::<DesiredScale>(record));
                desired.overtook.extend(winner.map(|winner| winner.request));
                // It also replaces requests that replaced it meanwhile.
                for request in self.replaced_requests(bundle) {
                    if request != desired.request && !desired.replaced.contains(&request) {
                        desired.replaced.push(request);
                    }
                }
                desired.replaced = keep_latest(desired.replaced);
                self.shared.state.set_scale(clock, bundle, scale, desired)
            }
            RecordKey::Bundle(bundle, OfBundle::Offset(request)) => {
                let by = i32::try_from(record.amount()).unwrap_or(0);
                self.remove_record(record.key());
                let written = self.shared.state.offset(clock, bundle, request, by);
                written.and_then(|written| written.ok_or(StateError::NotLoaded(bundle)))
            }
            RecordKey::Object(..) => {
                let object = self.shared.payload::<SetObject>(record)?;
                self.shared.state.set(clock, record.key().clone(), SetObject::clone(&object))
            }
            _ => return None,
        })
    }

    /// A request through this node no longer counts: its client gets an event.
    pub(crate) fn request_lost(&mut self, lost: &Lost) {
        let write = lost.record.id();
        let request = self.requests.of_write(write);
        if let Some(bundle) = lost.record.key().bundle() {
            let by = match lost.to {
                LostTo::Race(winner) => match self.shared.state.record(winner) {
                    Some(winner) => raced(winner.amount()),
                    None => "another was asked for at the same time".to_owned(),
                },
                LostTo::Unload => "the release was removed".to_owned(),
            };
            self.superseded(request, bundle, by);
        }
        // The lost request is removed, so that it does not return if the winner is replaced under a
        // slow clock. A client that repeats it, because it got no answer, makes a new request. A
        // request that was acknowledged, or may still be, stays: the winner may get a new stamp
        // from a slow clock, and lose. If both were removed, no instances would be desired.
        let (Some(request), LostTo::Race(winner)) = (request, lost.to) else {
            return;
        };
        let stage = self.requests.get(&request).map(|request| &request.stage);
        if !matches!(stage, Some(Stage::Open)) {
            return;
        }
        match self.shared.state.withdraw(write, winner) {
            Ok(Some(written)) => {
                self.forget_request(request);
                self.apply_written(written);
            }
            Ok(None) => {}
            Err(error) => self.apply_outcome(Err(error)),
        }
    }

    /// A scale replaced others that were made at the same moment. Clients that requested one of
    /// them through this node get an event.
    pub(crate) fn report_overtaken(&mut self, scale: &Record) {
        let RecordKey::Bundle(bundle, OfBundle::Scale) = scale.key() else {
            return;
        };
        let desired = self.shared.payload::<DesiredScale>(scale);
        for request in desired.iter().flat_map(|desired| &desired.overtook) {
            if self.requests.contains(request) {
                self.superseded(Some(*request), *bundle, raced(scale.amount()));
            }
        }
    }

    fn superseded(&mut self, request: Option<RequestId>, bundle: BundleId, by: String) {
        let about = About { request, bundle: Some(bundle), instance: None };
        self.shared.publish_about(about, EventKind::Superseded { by });
    }
}

fn raced(scale: i64) -> String {
    format!("scale {scale} was asked for at the same time")
}

fn check_scale(wanted: i64) -> Result<(), Refusal> {
    if wanted <= SCALE_MAX.into() {
        return Ok(());
    }
    Err(Refusal::ScaleSize { wanted: u32::try_from(wanted).unwrap_or(u32::MAX), max: SCALE_MAX })
}

fn keep_latest(mut requests: Vec<RequestId>) -> Vec<RequestId> {
    let surplus = requests.len().saturating_sub(REPLACED_MAX);
    requests.drain(..surplus);
    requests
}
