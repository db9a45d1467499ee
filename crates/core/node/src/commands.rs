//! Client command handling. Commands that change the cluster, such as loading a spec,
//! draining a node or setting an object, write a replicated record. They are acknowledged only
//! after a quorum of voters has confirmed the write.

use std::sync::Arc;

use conduct_membership::{Input as MembershipInput, RestartResponse};
use conduct_model::{
    Digest, NodeKey, ProjectName, RequestId, SortedMap, SortedSet, SpecId, WallTime,
};
use conduct_scheduler::{
    InstanceState, RolloutEnd, RolloutRequest, ScaleChange, Schedule, SchedulerInput,
    SchedulerMessage,
};
use conduct_state::{
    ClockReading, LostRequest, NodeRecordKind, Record, RecordKey, StateError, WriteId, Written,
    codec,
};

use crate::admission::check_members;
use crate::cluster::{
    Claim, Drain, FinishedRollout, HELD_KINDS, LoadedSpec, NodeState, Object, ObjectRecord,
    Revocation, Secret, UNLOADS_MAX, UnloadEntry, Unloads, digests, project_of_request,
    rollout_name,
};
use crate::confirmations::{Objection, Purpose, Stage};
use crate::driver::{ClientHandle, Command, CommandRejection, Load, Reply, Request};
use crate::event::EventKind;
use crate::features::required_level;
use crate::messages::ConfirmationId;
use crate::node::{ClaimSubject, Node, ReportState};
use crate::persistence::{AfterWrite, Entry, RequestRecord};
use crate::quorum_reads::Reader;
use crate::requests::{OwnerRequest, ScaleRequest};
use crate::shared::EventSubject;

/// Maximum number of commands that can await acknowledgement at once.
const WAITING_MAX: usize = 1_024;

/// Maximum length of an object name, in bytes.
const NAME_BYTES_MAX: usize = 200;

/// Number of removed secrets whose tombstones are kept. A key rotation on a node that has missed the
/// removal rewrites the secret, and only the tombstone overrides that write.
const SECRET_TOMBSTONES_MAX: usize = 1_024;

/// The write that a command produced, which a quorum still has to confirm.
pub(crate) struct CommandWrite {
    /// ID of the write that a quorum has to confirm.
    write: WriteId,
    /// The new write, or `None` if the command is a retry that has already been applied.
    written: Option<Written>,
    /// Spec archives that must be stored on two nodes before the client's command is acknowledged.
    archives: Vec<(Digest, u64)>,
}

impl From<Written> for CommandWrite {
    fn from(written: Written) -> CommandWrite {
        CommandWrite { write: written.id, written: Some(written), archives: Vec::new() }
    }
}

impl From<WriteId> for CommandWrite {
    fn from(write: WriteId) -> CommandWrite {
        CommandWrite { write, written: None, archives: Vec::new() }
    }
}

impl From<StateError> for CommandRejection {
    fn from(error: StateError) -> CommandRejection {
        match error {
            StateError::NotLoaded(spec) => CommandRejection::NotLoaded(spec),
            StateError::Payload { bytes, max } => CommandRejection::RecordTooLarge { bytes, max },
            StateError::Full(what, max) => CommandRejection::Full { what: what.to_owned(), max },
            _ => CommandRejection::DiskFailed,
        }
    }
}

impl Node {
    pub(crate) fn handle_request(&mut self, request: Request) {
        let Request { client, id, command } = request;
        let shared = &mut self.shared;

        let reply = match command {
            Command::Load(load) => {
                let description = format!("load {}", load.descriptor.display_name());
                self.submit_change(client, id, description, Some(load.spec), |node| {
                    node.load(id, *load)
                })
            }
            Command::Unload { spec } if self.requests.contains(&id) => {
                self.submit_unload(client, id, spec)
            }
            Command::Unload { spec } => self
                .write_rejection()
                .or_else(|| self.reads.begin(&mut self.shared, Reader::Unload(client, id, spec))),
            Command::Edit { project, edit } => {
                self.begin_edit(client, id, project, OwnerRequest::Release(edit))
            }
            Command::Scale { spec, scale, affinity } => {
                let change = ScaleChange::To(scale);
                self.begin_scale(client, id, ScaleRequest { spec, change, affinity })
            }
            Command::Offset { spec, by, affinity } => {
                let change = ScaleChange::By(by);
                self.begin_scale(client, id, ScaleRequest { spec, change, affinity })
            }
            Command::Claim { spec, takes_over } => {
                self.begin_claim(client, id, ClaimSubject::Names { spec, takes_over })
            }
            Command::GrantSubnet { node, subnets } => {
                self.begin_claim(client, id, ClaimSubject::Subnet { node, subnets })
            }
            Command::Drain { node, is_forced } => {
                let description = format!("drain {}", node.short());
                self.submit_change(client, id, description, None, |this| {
                    this.set_drain(id, node, Some(&Drain { is_forced }))
                })
            }
            Command::Undrain { node } => {
                let description = format!("undrain {}", node.short());
                self.submit_change(client, id, description, None, |this| {
                    this.set_drain(id, node, None)
                })
            }
            Command::RemoveNode { node } => {
                let description = format!("remove node {}", node.short());
                self.submit_change(client, id, description, None, |this| this.revoke(id, node))
            }
            Command::Set { kind, name, value } => {
                let verb = if value.is_some() { "set" } else { "delete" };
                let description = format!("{verb} {kind} {name}");
                self.submit_change(client, id, description, None, |node| {
                    node.set_object(id, &kind, &name, value)
                })
            }
            Command::Reencrypt { name, version, encrypted } => {
                self.write_rejection().or_else(|| {
                    let written = self.reencrypt(&name, version, encrypted);
                    Some(written.map_or_else(Reply::Rejected, |()| Reply::Done))
                })
            }
            Command::ReadQuorum => self
                .write_rejection()
                .or_else(|| self.reads.begin(&mut self.shared, Reader::Client(client, id))),
            Command::SignalStarted { instance } => {
                Some(self.instances.handle_start_signal(shared, instance))
            }
            Command::AwaitRestart { node, voters_epoch } => {
                Some(match shared.membership.await_restart(shared.now.time, &node, voters_epoch) {
                    RestartResponse::Waits => Reply::Done,
                    RestartResponse::Abstains => Reply::Rejected(CommandRejection::QuorumTimeout),
                    RestartResponse::Down => {
                        Reply::Rejected(CommandRejection::NodeUnresponsive(node))
                    }
                })
            }
            Command::RoutingApplied { version } => {
                if !self.withdrawals.has_proxy() {
                    self.own_records.report = ReportState::Outdated;
                }
                self.withdrawals.set_applied_version(shared.now.time, version);
                self.terminate_drained_instances();
                Some(Reply::Done)
            }
            Command::RequestLease { name, priority } => {
                let priority = if shared.config.node_type.is_core() { priority } else { None };
                self.leases.set_priority(shared, &name, priority);
                Some(Reply::Done)
            }
            Command::Fetch { spec } => Some(match shared.cluster.specs.get(&spec) {
                Some(known) => {
                    let mut needed = known.loaded.archives(&spec);
                    needed.retain(|(digest, _)| !self.archives.has(digest));
                    for (digest, bytes) in &needed {
                        self.archives.ensure_fetched(shared, *digest, *bytes, None);
                    }
                    if needed.is_empty() {
                        Reply::Done
                    } else {
                        Reply::Rejected(CommandRejection::ArchiveMissing(spec))
                    }
                }
                None => Reply::Rejected(CommandRejection::NotLoaded(spec)),
            }),
            Command::Note { spec, message: what } => {
                shared.publish_about(spec, EventKind::Noted { what });
                Some(Reply::Done)
            }
            Command::ReportSnapshot { volume, spec, outcome } => {
                let kind = match outcome {
                    Ok(what) => EventKind::SnapshotTaken { volume, what },
                    Err(reason) => EventKind::SnapshotFailed { volume, reason },
                };
                shared.publish_about(EventSubject { spec, ..EventSubject::default() }, kind);
                Some(Reply::Done)
            }
            Command::RecordSnapshot { project, record, outcome } => {
                self.write_rejection().or_else(|| {
                    self.record_snapshot(&project, record, outcome);
                    Some(Reply::Done)
                })
            }
            Command::Traffic(counts) => {
                let mut projects: SortedMap<ProjectName, Vec<_>> = SortedMap::new();
                for (spec, traffic) in counts {
                    if let Some(descriptor) = shared.cluster.descriptor(&spec) {
                        projects
                            .entry(descriptor.project.name.clone())
                            .or_default()
                            .push((spec, traffic));
                    }
                }
                for (project, counts) in projects {
                    shared.send_to_owner(&project, SchedulerMessage::Traffic(counts));
                }
                Some(Reply::Done)
            }
            Command::ReportLoad { spec, sample } => {
                if let Some(descriptor) = shared.cluster.descriptor(&spec).cloned() {
                    shared.send_to_owner(
                        &descriptor.project.name,
                        SchedulerMessage::Load(spec, sample),
                    );
                }
                Some(Reply::Done)
            }
            Command::ReportDue { project, name, at } => {
                let delay = shared.now.wall.as_millis().saturating_sub(at.as_millis());
                let is_late = delay > Schedule::LATENESS_MAX.as_millis();
                shared.step_scheduler(SchedulerInput::Due { project, name, at, is_late });
                Some(Reply::Done)
            }
            Command::Join { seeds } => {
                shared.step_membership(MembershipInput::Join(seeds));
                Some(Reply::Done)
            }
            Command::ForceMajority(force) => self.force_majority(client, id, force),
            Command::Leave | Command::Shutdown | Command::StopDaemon => {
                self.depart(client, id, &command)
            }
        };

        if let Some(reply) = reply {
            self.shared.reply(client, id, reply);
        }
    }

    /// Applies a client's change locally and asks a quorum to confirm it. Retries are deduplicated
    /// by request ID, and must have the same `description`. Returns the reply for the client, or
    /// `None` if the reply is deferred.
    pub(crate) fn submit_change(
        &mut self,
        client: ClientHandle,
        id: RequestId,
        description: String,
        spec: Option<SpecId>,
        make_change: impl FnOnce(&mut Node) -> Result<CommandWrite, CommandRejection>,
    ) -> Option<Reply> {
        if let Some(request) = self.requests.get(&id) {
            if (&request.record.description, request.record.spec) != (&description, spec) {
                return Some(Reply::Rejected(CommandRejection::RequestIdReused));
            }
            return self.handle_retry(client, id);
        }
        if let Some(rejected) = self.write_rejection() {
            return Some(rejected);
        }

        let about = EventSubject { request: Some(id), spec, instance: None };
        self.shared.publish_about(about, EventKind::Requested { what: description.clone() });
        let change = match make_change(self) {
            Ok(change) => change,
            Err(rejection) => {
                let reason = rejection.to_string();
                self.shared.publish_about(about, EventKind::Rejected { reason });
                return Some(Reply::Rejected(rejection));
            }
        };

        let at = self.shared.now.wall;
        let write = change.write;
        let record = RequestRecord { at, description, spec, write, acknowledged: None };
        self.write_request(id, Some(&record));
        for evicted in self.requests.insert(id, record, Stage::Confirming(vec![client])) {
            self.write_request(evicted, None);
        }
        self.start_confirmation(change, Purpose::Request(id));
        None
    }

    pub(crate) fn start_confirmation(&mut self, change: CommandWrite, purpose: Purpose) {
        let now = self.shared.now.time;
        let write = change.write;
        let confirmation = self.confirmations.begin(now, write, purpose, change.archives);
        match change.written {
            Some(written) => self.apply_written(written),
            None => {
                let Node { shared, archives, .. } = self;
                self.confirmations.check_local_disk(shared, archives, confirmation, write);
            }
        }
    }

    fn write_request(&mut self, id: RequestId, record: Option<&RequestRecord>) {
        self.shared.persistence.write(Entry::Request(id), record);
    }

    /// Handles a client's retry of a known request without applying the change again. Returns the
    /// reply, or `None` if a quorum has yet to confirm the change.
    fn handle_retry(&mut self, client: ClientHandle, id: RequestId) -> Option<Reply> {
        let request = self.requests.get(&id)?;
        let write = request.record.write;
        let spec = request.record.spec;
        match &mut request.stage {
            Stage::Confirmed(durability) => {
                let durability = *durability;
                return Some(self.confirmed_reply(write, durability));
            }
            Stage::Confirming(clients) => clients.push(client),
            stage @ Stage::Unconfirmed => {
                *stage = Stage::Confirming(vec![client]);
                let needed = self.required_archives(spec, write);
                let Node { shared, archives, confirmations, .. } = self;
                let purpose = Purpose::Request(id);
                let confirmation = confirmations.begin(shared.now.time, write, purpose, needed);
                confirmations.check_local_disk(shared, archives, confirmation, write);
            }
        }
        None
    }

    /// Returns the reply with which to reject a change, or `None` if this node currently accepts
    /// changes.
    pub(crate) fn write_rejection(&self) -> Option<Reply> {
        if !self.shared.config.node_type.is_core() {
            let core = self.shared.reachable_cores().next();
            let core = core.and_then(|key| self.shared.membership.member(&key));
            return Some(Reply::Rejected(CommandRejection::NotCore(
                core.map(|member| member.address().ip()),
            )));
        }
        if let Some(quarantined) = self.quarantine_status() {
            return Some(Reply::Quarantined(quarantined));
        }
        if self.shared.persistence.is_failing() {
            return Some(Reply::Rejected(CommandRejection::DiskFailed));
        }

        let waiting = self.confirmations.len();
        (waiting >= WAITING_MAX).then_some(Reply::Rejected(CommandRejection::Busy { waiting }))
    }

    // Replies.

    /// Returns the reply to a request that a quorum has persisted. If this node could not apply the
    /// change, the voters may not be able to either, so it must not report a success.
    fn confirmed_reply(&self, write: WriteId, durability: u32) -> Reply {
        let key = self.shared.state.record(write).map(|record| record.key());
        let Some(RecordKey::Object(kind, name)) = key else {
            return Reply::Acknowledged { durability };
        };
        project_of_request(kind, name)
            .filter(|project| {
                self.unsupported_projects.contains(project)
                    || HELD_KINDS.contains(&&**kind)
                        && self.projects_with_skipped_specs().any(|other| other == *project)
            })
            .map_or(Reply::Acknowledged { durability }, Reply::OnHold)
    }

    /// Acknowledges a request after a quorum has persisted its write.
    pub(crate) fn handle_request_confirmed(&mut self, id: RequestId, durability: u32) {
        let Some(request) = self.requests.get(&id) else {
            return;
        };

        let before = std::mem::replace(&mut request.stage, Stage::Confirmed(durability));
        request.record.acknowledged = Some(durability);
        let record = request.record.clone();
        self.write_request(id, Some(&record));
        let RequestRecord { spec, write, .. } = record;
        self.reply_to_clients(id, before, &self.confirmed_reply(write, durability));

        let about = EventSubject { request: Some(id), spec, instance: None };
        self.shared.publish_about(about, EventKind::Written { durability });

        self.remove_tombstone(write);
    }

    /// Removes a deleted object's tombstone once a quorum has confirmed the deletion. For a secret,
    /// removes only the oldest tombstones beyond [`SECRET_TOMBSTONES_MAX`].
    fn remove_tombstone(&mut self, write: WriteId) {
        let shared = &self.shared;
        let is_tombstone = |record: &&Arc<Record>| {
            object_kind(record.key()).is_some()
                && shared
                    .payload::<ObjectRecord>(record)
                    .is_some_and(|object| object.value.is_none())
        };
        let is_secret = |record: &&Arc<Record>| object_kind(record.key()) == Some(Secret::KIND);
        let Some(tombstone) = shared.state.record(write).filter(is_tombstone) else { return };

        let mut expired = vec![Arc::clone(tombstone)];
        if is_secret(&tombstone) {
            expired =
                shared.state.records().filter(is_secret).filter(is_tombstone).cloned().collect();
            expired.retain(|record| shared.state.get(record.key()) == Some(record));
            expired.sort_by_key(|record| record.stamp());
            expired.truncate(expired.len().saturating_sub(SECRET_TOMBSTONES_MAX));
        }
        expired.iter().for_each(|record| self.remove_record(record.key()));
    }

    /// Stops waiting for the confirmation of name claims. Once this node has been declared down,
    /// another node may have granted the same names.
    pub(crate) fn abandon_unconfirmed_claims(&mut self) {
        let claims = self.confirmations.iter().filter_map(|(id, confirmation)| {
            let Purpose::Request(request) = confirmation.purpose else { return None };
            let key = self.shared.state.record(confirmation.write)?.key();
            (object_kind(key) == Some(Claim::KIND)).then_some((id, request))
        });
        for (confirmation, request) in claims.collect::<Vec<_>>() {
            self.confirmations.remove(confirmation);
            self.handle_request_timeout(request, 0);
        }
    }

    /// Tells the waiting clients that no quorum confirmed their request in time. The change may
    /// still take effect.
    pub(crate) fn handle_request_timeout(&mut self, id: RequestId, durability: u32) {
        if let Some(request) = self.requests.get(&id) {
            let before = std::mem::replace(&mut request.stage, Stage::Unconfirmed);
            self.reply_to_clients(id, before, &Reply::Unknown { durability });
        }
    }

    fn reply_to_clients(&mut self, id: RequestId, stage: Stage, reply: &Reply) {
        if let Stage::Confirming(clients) = stage {
            for client in clients {
                self.shared.reply(client, id, reply.clone());
            }
        }
    }

    /// Rejects a client request that had no effect. Also forgets the request ID, so that a retry is
    /// executed rather than deduplicated.
    fn reject_request(&mut self, id: RequestId, rejection: CommandRejection) {
        if let Some(request) = self.requests.get(&id) {
            let before = std::mem::replace(&mut request.stage, Stage::Unconfirmed);
            self.reply_to_clients(id, before, &Reply::Rejected(rejection));
        }
        self.discard_request(id);
    }

    fn discard_request(&mut self, id: RequestId) {
        self.requests.remove(&id);
        self.write_request(id, None);
    }

    /// Rejects the requests whose writes had not been persisted when the local disk failed.
    pub(crate) fn reject_unpersisted_requests(&mut self) {
        let pending = self.confirmations.iter();
        let undone =
            pending.filter(|(_, confirmation)| self.shared.is_unpersisted(confirmation.write));
        let undone: Vec<_> =
            undone.map(|(id, confirmation)| (id, confirmation.purpose.clone())).collect();
        for (confirmation, purpose) in undone {
            self.confirmations.remove(confirmation);
            if let Purpose::Request(id) = purpose {
                self.reject_request(id, CommandRejection::DiskFailed);
            }
        }
    }

    // Loading.

    fn load(&mut self, request: RequestId, load: Load) -> Result<CommandWrite, CommandRejection> {
        let spec = load.spec;
        if let Some(write) = self.find_previous_load(spec, request) {
            return Ok(CommandWrite {
                archives: self.required_archives(Some(spec), write),
                ..CommandWrite::from(write)
            });
        }

        if !digests(&spec, Some(&load.descriptor)).all(|digest| self.archives.has(&digest)) {
            return Err(CommandRejection::ArchiveMissing(spec));
        }
        if load.descriptor.exclusive && load.descriptor.keeps_running() {
            return Err(CommandRejection::ExclusiveKeepsRunning);
        }
        let feature_level = self.check_features(&load)?;

        let others = self.shared.reachable_cores().filter(|node| *node != self.shared.me);
        let is_full = |node| {
            let known = self.shared.cluster.nodes.get(&node);
            known.is_some_and(NodeState::is_full)
        };
        let others: Vec<bool> = others.map(is_full).collect();
        if !others.is_empty() && others.iter().all(|is_full| *is_full) {
            return Err(CommandRejection::NoSpaceForArchive(spec));
        }

        let loaded = LoadedSpec {
            by: self.shared.me,
            request,
            at: self.shared.now.wall,
            archive_bytes: load.archive_bytes,
            configuration_bytes: load.configuration_bytes,
            feature_level,
            descriptor: load.descriptor,
        };
        let archives = loaded.archives(&spec);
        let clock = ClockReading::Own(self.shared.now.wall);
        let written = self.shared.state.load(clock, spec, loaded)?;
        Ok(CommandWrite { archives, ..CommandWrite::from(written) })
    }

    /// Returns the feature level that a spec requires, or an error if any member does not support
    /// it.
    fn check_features(&self, load: &Load) -> Result<u16, CommandRejection> {
        // A newer node may have derived a higher level from the same archives.
        let known = self.shared.cluster.specs.get(&load.spec);
        let known = known.map_or(0, |spec| spec.loaded.feature_level);
        let level = required_level(&load.descriptor).max(known);
        if level > 0 {
            let members = self.shared.membership.members();
            let members = members.filter(|member| !self.shared.is_removed(&member.key));
            let members: Vec<_> =
                members.map(|member| self.member_view(member, Vec::new())).collect();
            check_members(&load.descriptor.display_name(), level, members.iter())
                .map_err(CommandRejection::NodeTooOld)?;
        }
        Ok(level)
    }

    /// Finds the record of an earlier load of `spec` with the same request ID, regardless of
    /// which node handled it. Used to deduplicate retries.
    fn find_previous_load(&self, spec: SpecId, request: RequestId) -> Option<WriteId> {
        let mut loads = self.shared.state.loads(spec).iter();
        let found = loads.find(|record| {
            let loaded = self.shared.payload::<LoadedSpec>(record);
            loaded.is_some_and(|loaded| loaded.request == request)
        });
        found.map(|record| record.id())
    }

    /// Returns the archives that must be stored on two nodes before `write` is confirmed. The list
    /// is empty unless the write loads a spec.
    fn required_archives(&self, spec: Option<SpecId>, write: WriteId) -> Vec<(Digest, u64)> {
        let record = self.shared.state.record(write);
        let is_load = record.is_some_and(|record| matches!(record.key(), RecordKey::Spec(_)));
        if !is_load {
            return Vec::new();
        }
        let known = spec.and_then(|id| Some((id, self.shared.cluster.specs.get(&id)?)));
        known.map_or_else(Vec::new, |(id, spec)| spec.loaded.archives(&id))
    }

    pub(crate) fn submit_unload(
        &mut self,
        client: ClientHandle,
        id: RequestId,
        spec: SpecId,
    ) -> Option<Reply> {
        self.submit_change(client, id, "unload".to_owned(), Some(spec), |node| {
            node.unload(id, spec)
        })
    }

    fn unload(
        &mut self,
        request: RequestId,
        spec: SpecId,
    ) -> Result<CommandWrite, CommandRejection> {
        if let Some(write) = self.find_previous_unload(request, spec) {
            return Ok(write.into());
        }

        let instances = self.instance_count(spec);
        // A skipped spec cannot be scaled to zero first.
        if instances > 0 && !self.skipped_specs.contains(&spec) {
            return Err(CommandRejection::StillRunning { spec, instances });
        }

        if !self.shared.state.loads(spec).is_empty() {
            // Record the request first, so that any node that sees the unload can deduplicate a
            // retry.
            let known = self
                .shared
                .read::<Unloads>(&RecordKey::Node(self.shared.me, NodeRecordKind::Unloads));
            let mut unloads = known.map_or_else(Unloads::new, |known| Unloads::clone(&known));
            let loads = self.load_requests(spec);
            unloads.push(UnloadEntry { request, spec, loads, at: self.shared.now.wall });
            unloads.drain(..unloads.len().saturating_sub(UNLOADS_MAX));
            self.write_own_record(NodeRecordKind::Unloads, unloads);
        }

        self.remove_object::<Claim>(&spec.to_string());
        Ok(self.shared.state.unload(spec)?.into())
    }

    /// Detects a retried unload by checking whether an earlier attempt of `request` already
    /// unloaded `spec`. If so, returns a write for the caller to wait on: the latest one from the
    /// node that handled that attempt. A node's writes replicate in order, so a quorum that has
    /// this write also has the unload.
    fn find_previous_unload(&self, request: RequestId, spec: SpecId) -> Option<WriteId> {
        let (record, _) = self.recent_unloads().find(|(_, unloads)| {
            unloads.iter().any(|unload| (unload.request, unload.spec) == (request, spec))
        })?;
        let writer = record.writer;
        Some(WriteId::new(writer, self.shared.state.vector().get(writer)))
    }

    /// Returns each member's latest unloads, with the write that lists them.
    fn recent_unloads(&self) -> impl Iterator<Item = (WriteId, Arc<Unloads>)> {
        self.shared.membership.members().filter_map(|member| {
            let key = RecordKey::Node(member.key, NodeRecordKind::Unloads);
            let record = self.shared.state.get(&key)?;
            Some((record.id(), self.shared.payload(record)?))
        })
    }

    fn load_requests(&self, spec: SpecId) -> SortedSet<RequestId> {
        let records = self.shared.state.loads(spec).iter();
        records
            .filter_map(|record| Some(self.shared.payload::<LoadedSpec>(record)?.request))
            .collect()
    }

    pub(crate) fn unload_again(&mut self, spec: SpecId) {
        if self.must_unload_again(spec) {
            self.unload_unconfirmed(spec);
        }
    }

    /// Returns whether this node must remove an unused spec, because its only loads are earlier attempts
    /// of requests that an unload has undone.
    pub(crate) fn must_unload_again(&self, spec: SpecId) -> bool {
        let records = self.shared.state.loads(spec);
        let is_undone = |record: &Arc<Record>| {
            let Some(load) = self.shared.payload::<LoadedSpec>(record) else { return false };
            let undoes = |unload: &UnloadEntry| {
                unload.spec == spec && unload.loads.contains(&load.request) && load.at <= unload.at
            };
            self.recent_unloads().any(|(_, unloads)| unloads.iter().any(undoes))
        };
        !records.is_empty()
            && records.iter().all(is_undone)
            && self.requested_scale(spec).is_none_or(|scale| scale.count == 0)
            && self.instance_count(spec) == 0
            && self.write_rejection().is_none()
    }

    /// Counts a spec's instances that are running or assigned to a node.
    ///
    /// If the spec is scaled to zero, only running instances count. An exited instance stays
    /// assigned until the scheduler notices, but a client that has seen it exit expects it to be
    /// gone.
    pub(crate) fn instance_count(&self, spec: SpecId) -> u32 {
        let cluster = &self.shared.cluster;
        let reported = cluster.instances().filter(|(node, instance)| {
            instance.scheduled.spec == spec
                && !matches!(instance.scheduled.state, InstanceState::Ended(_))
                && self.shared.is_live(node)
        });

        let scale = self.requested_scale(spec);
        let is_rolling = cluster.rollout_of(&spec).is_some_and(|rollout| !rollout.is_finished());
        let is_desired = is_rolling || scale.is_some_and(|scale| scale.count > 0);
        let assignment = if is_desired { cluster.assignment_of(&spec) } else { None };
        let assigned = assignment.map_or(0, |assignment| {
            let instances = assignment.instances();
            instances.filter(|(slot, _)| slot.spec == spec).count()
        });

        reported.count().max(assigned) as u32
    }

    // Nodes and objects.

    fn set_drain(
        &mut self,
        request: RequestId,
        node: NodeKey,
        drain: Option<&Drain>,
    ) -> Result<CommandWrite, CommandRejection> {
        if self.shared.membership.status(&node).is_none() {
            return Err(CommandRejection::NoSuchNode(node));
        }
        let value = drain.map(codec::encode);
        self.set_object(request, Drain::KIND, &node.to_string(), value)
    }

    fn revoke(
        &mut self,
        request: RequestId,
        node: NodeKey,
    ) -> Result<CommandWrite, CommandRejection> {
        let shared = &self.shared;
        if node == shared.me {
            return Err(CommandRejection::SelfRemoval);
        }

        // The node remains a voter until a quorum votes it out, and its own vote will be ignored.
        let remains =
            |voter: &NodeKey| *voter != node && shared.reachable_cores().any(|core| core == *voter);
        if !shared.membership.is_quorum(remains) {
            return Err(CommandRejection::NeededForQuorum(node));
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
    ) -> Result<CommandWrite, CommandRejection> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(CommandRejection::InvalidNameLength { max: NAME_BYTES_MAX });
        }

        let key = RecordKey::Object(kind.into(), name.into());
        if let Some(record) = self.shared.state.get(&key)
            && self
                .shared
                .payload::<ObjectRecord>(record)
                .is_some_and(|object| object.request == request)
        {
            return Ok(record.id().into());
        }

        let clock = ClockReading::Own(self.shared.now.wall);
        Ok(self.shared.state.set(clock, key, ObjectRecord { request, value })?.into())
    }

    fn reencrypt(
        &mut self,
        name: &str,
        version: RequestId,
        encrypted: Vec<u8>,
    ) -> Result<(), CommandRejection> {
        let objects = &self.shared.cluster.objects;
        if objects.version::<Secret>(name) != Some(version) {
            return Ok(());
        }
        let Some(secret) = objects.get::<Secret>(name) else {
            return Ok(());
        };

        let value = Some(codec::encode(&Secret { encrypted, ..secret }));
        let key = RecordKey::Object(Secret::KIND.into(), name.into());
        let written = self.shared.state.reencode(key, ObjectRecord { request: version, value })?;
        written.into_iter().for_each(|written| self.apply_written(written));
        Ok(())
    }

    /// Writes a finished rollout's result. Does not wait for a quorum: if the write is lost, the
    /// project's next owner repeats it.
    pub(crate) fn finish_rollout(&mut self, project: &ProjectName, end: RolloutEnd) {
        let name = rollout_name(project, end.id);
        let cluster = &self.shared.cluster;
        if self.write_rejection().is_some()
            || cluster.objects.version::<FinishedRollout>(&name).is_some()
        {
            return;
        }

        let rollout =
            cluster.assignments.get(project).and_then(|assignment| assignment.rollout(end.id));
        let Some(request) = cluster.objects.get::<RolloutRequest>(&name) else { return };
        let (old, new) =
            rollout.map_or((request.old, request.new), |rollout| (rollout.old, rollout.new));
        let ended = FinishedRollout { result: end.result, at: self.shared.now.wall, old, new };

        self.set_object_unconfirmed(end.id, &name, &ended);
        self.shared.persistence.after_writes(AfterWrite::Requests(project.clone()));
    }

    /// Writes a replicated object without waiting for a quorum. Used by a project's owner node,
    /// which retries if the write is lost.
    pub(crate) fn set_object_unconfirmed<T: Object>(
        &mut self,
        request: RequestId,
        name: &str,
        value: &T,
    ) {
        let outcome = self.try_set_object(request, name, value);
        self.apply_write_result(outcome);
    }

    pub(crate) fn try_set_object<T: Object>(
        &mut self,
        request: RequestId,
        name: &str,
        value: &T,
    ) -> Result<Written, StateError> {
        let object = ObjectRecord { request, value: Some(codec::encode(value)) };
        let key = RecordKey::Object(T::KIND.into(), name.into());
        self.shared.state.set(ClockReading::Own(self.shared.now.wall), key, object)
    }

    pub(crate) fn remove_object<T: Object>(&mut self, name: &str) {
        self.remove_record(&RecordKey::Object(T::KIND.into(), name.into()));
    }

    /// Unloads a spec without waiting for a quorum, like [`Node::set_object_unconfirmed`].
    pub(crate) fn unload_unconfirmed(&mut self, spec: SpecId) {
        self.remove_object::<Claim>(&spec.to_string());
        let outcome = self.shared.state.unload(spec);
        self.apply_write_result(outcome);
    }

    // Concurrent requests.

    /// Handles a write that a voter rejected, either because it was superseded or because its
    /// timestamp is too far in the future.
    pub(crate) fn handle_objection(&mut self, from: NodeKey, objection: &Objection) {
        match *objection {
            Objection::Ahead(id, clock) => self.restamp_request(id, clock),
            Objection::Superseded(write) => match self.find_superseded(write) {
                Some(lost) => _ = self.reissue_request(&lost),
                // Pull the voter's records. The request is reissued once the conflicting write
                // arrives.
                None => self.sync.pull(&mut self.shared, from, None),
            },
        }
    }

    /// Retries a client's write after a voter rejected its timestamp as too far in the future. The
    /// retry uses the voter's clock. Acknowledgments of the original write no longer count.
    fn restamp_request(&mut self, id: ConfirmationId, clock: WallTime) {
        let Some(confirmation) = self.confirmations.get(id) else {
            return;
        };
        let (Purpose::Request(request) | Purpose::Claim(request)) = confirmation.purpose else {
            return;
        };
        let Some(record) = self.shared.state.record(confirmation.write).cloned() else {
            return;
        };

        match self.rewrite(&record, ClockReading::Peer(clock)) {
            None => {}
            Some(Ok(written)) => {
                self.confirmations.restart(id, written.id);
                self.apply_rewritten(request, written);
            }
            Some(Err(error)) => self.apply_write_result(Err(error)),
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

    /// Checks whether `write` has already been superseded, which happens when a client retries an
    /// old request.
    fn find_superseded(&self, write: WriteId) -> Option<LostRequest> {
        let record = self.shared.state.record(write)?;
        let winner = self.shared.state.get(record.key())?.id();
        (winner != write).then(|| LostRequest { record: Arc::clone(record), winner })
    }

    /// Retries a client's write if a concurrent write overrode it before it was acknowledged.
    /// Returns whether the write was retried.
    ///
    /// Two consecutive commands can look concurrent if different nodes handle them, so the second
    /// could lose to the first. The retry is ordered after the winning write, which ensures that
    /// the second command takes effect.
    pub(crate) fn reissue_request(&mut self, lost: &LostRequest) -> bool {
        let write = lost.record.id();
        let waiting =
            self.confirmations.iter().find(|(_, confirmation)| confirmation.write == write);
        let Some((id, confirmation)) = waiting else {
            return false;
        };
        let Purpose::Request(request) = confirmation.purpose else {
            return false;
        };
        if !self.confirmations.may_reissue(id) {
            return false;
        }

        let clock = ClockReading::Own(self.shared.now.wall);
        match self.rewrite(&lost.record, clock) {
            None => return false,
            Some(Ok(written)) => {
                self.confirmations.reissue(id, written.id);
                self.apply_rewritten(request, written);
            }
            Some(Err(error)) => {
                self.confirmations.remove(id);
                self.reject_request(request, error.into());
            }
        }
        true
    }

    /// Repeats a client's write of an object with a new timestamp. Returns `None` for other records.
    fn rewrite(
        &mut self,
        record: &Record,
        clock: ClockReading,
    ) -> Option<Result<Written, StateError>> {
        object_kind(record.key())?;
        let object = self.shared.payload::<ObjectRecord>(record)?;
        Some(self.shared.state.set(clock, record.key().clone(), ObjectRecord::clone(&object)))
    }

    /// Withdraws a write of this node that lost to a concurrent one, so that it cannot resurface if a
    /// node with a slow clock replaces the winner. A retry by a client that got no reply then counts
    /// as a new request.
    ///
    /// Keeps the write if it was or may still be acknowledged: the winner may be restamped from a slow
    /// clock and lose, and withdrawing both would leave no value.
    pub(crate) fn withdraw_request(&mut self, lost: &LostRequest) {
        let write = lost.record.id();
        let Some(request) = self.requests.find_by_write(write) else { return };
        let stage = self.requests.get(&request).map(|request| &request.stage);
        if !matches!(stage, Some(Stage::Unconfirmed)) {
            return;
        }

        match self.shared.state.withdraw(write, lost.winner) {
            Ok(Some(written)) => {
                self.discard_request(request);
                self.apply_written(written);
            }
            Ok(None) => {}
            Err(error) => self.apply_write_result(Err(error)),
        }
    }
}

fn object_kind(key: &RecordKey) -> Option<&str> {
    if let RecordKey::Object(kind, _) = key { Some(kind) } else { None }
}
