//! Applies changes to the replicated records, and propagates them to clients, the scheduler and
//! local instances.

use std::mem::{replace, take};
use std::sync::Arc;

use conduct_membership::{Delivery, Input as MembershipInput, Status};
use conduct_model::{
    NodeKey, ProjectName, SortedMap, SortedSet, SpecId, Time, TimeSpan, Voters, WallTime,
};
use conduct_scheduler::{
    Assignment, ClosedReason, DesiredSpec, DesiredState, NodeStatus, Participation, PromiseWrites,
    SchedulerEffect, SchedulerInput,
};
use conduct_state::{
    Applied, Change as Changed, Delta, Digest, Draft, NodeRecordKind, Rank, Record, RecordKey,
    StateError, WriteId, WriterId, Written,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::{
    ArchivePage, Change, Claim, Drain, FinishedRollout, InstancePage, ListedInstance, LoadedSpec,
    NodeReport, Object, PAGES, REQUEST_KINDS, Recovery, Revocation, Secret, Unloads, digests,
};
use crate::confirmations::Purpose;
use crate::event::EventKind;
use crate::local_instances::StatusChange;
use crate::messages::{
    ConfirmCondition, ConfirmRequest, ConfirmResponse, ConfirmResult, Message, StateNumber,
    Withdrawal,
};
use crate::node::{Node, OwnRecords, ReportState};
use crate::persistence::{AfterWrite, Entry};
use crate::quorum_reads::Reader;
use crate::scales::loads_of;
use crate::shared::{Shared, Work};
use crate::sync::DELTA_BYTES_MAX;

/// How long the states before an instance's launch stay unreplicated. Most are superseded by then.
const MINOR_STATUS_DELAY: TimeSpan = TimeSpan::millis(500);

impl Node {
    // Local and remote writes.

    /// Applies a write that this node made to the replicated state. The write is persisted before
    /// it is sent to peers.
    pub(crate) fn apply_written(&mut self, written: Written) {
        let version = written.id.version;
        self.shared.persistence.after_writes(AfterWrite::OwnRecords(version));
        self.apply(written.applied);
    }

    /// Handles the result of a local write. Calls [`Node::apply_written`] on success, and publishes
    /// an event if the write was rejected.
    pub(crate) fn apply_write_result(&mut self, result: Result<Written, StateError>) {
        match result {
            Ok(written) => self.apply_written(written),
            Err(error) => {
                self.shared.publish(EventKind::WriteRejected { reason: error.to_string() });
            }
        }
    }

    /// Removes all records stored under `key`, if any.
    pub(crate) fn remove_record(&mut self, key: &RecordKey) {
        if let Some(outcome) = self.shared.state.remove(key).transpose() {
            self.apply_write_result(outcome);
        }
    }

    pub(crate) fn apply(&mut self, applied: Applied) {
        if !applied.changes.is_empty() {
            self.sync.mark_changed(self.shared.now.time);
        }

        let is_soft_state =
            |change: &Changed| matches!(change.key, RecordKey::Node(..) | RecordKey::Assignment(_));
        if !self.shared.scheduler.is_voter() && applied.changes.iter().all(is_soft_state) {
            self.shared.persistence.write_soft_state(self.shared.now.time, applied.writes);
        } else {
            self.shared.persistence.write_records(applied.writes);
        }
        self.needs_new_writer |= applied.is_writer_pruned;

        for changed in applied.changes {
            self.handle_record_change(changed);
        }
        for lost in applied.lost {
            if !self.shared.state.is_in_effect(&lost.record) && !self.reissue_request(&lost) {
                self.withdraw_request(&lost);
            }
        }
    }

    /// Merges a batch of writes from a peer into the replicated state. Returns whether the peer has
    /// more writes to send.
    pub(crate) fn merge(&mut self, from: NodeKey, delta: Delta) -> bool {
        match self.shared.state.apply(delta) {
            Ok(applied) => {
                let gap = applied.has_gap;
                let more = applied.has_more;
                self.apply(applied);
                if gap && !more {
                    self.sync.pull(&mut self.shared, from, None);
                }
                more
            }
            Err(error) => {
                self.handle_state_error(from, &error);
                false
            }
        }
    }

    /// Merges the writes that a peer sent in response to a sync request. Notifies the membership
    /// layer once the sync is complete.
    pub(crate) fn handle_pull_response(
        &mut self,
        from: NodeKey,
        number: StateNumber,
        delta: Option<Delta>,
    ) {
        if !self.sync.accept_response(self.shared.now.time, from, number) {
            return;
        }
        let has_more = delta.is_some_and(|delta| self.merge(from, delta));
        let done = self.sync.advance_pull(&mut self.shared, from, has_more);
        if let Some(attempt) = done {
            let pulled = MembershipInput::StatePulled { attempt, from };
            self.shared.step_membership(pulled);
        }
    }

    /// Responds to a peer's quorum read with the writes that the peer is missing.
    pub(crate) fn handle_read(&mut self, from: NodeKey, read: u64, known: &Digest) {
        match self.shared.state.delta(known, DELTA_BYTES_MAX) {
            Ok(delta) => {
                let voters = self.shared.membership.written_epoch();
                self.shared.send(
                    from,
                    Delivery::Stream,
                    &Message::ReadResponse { read, voters, delta },
                );
            }
            Err(error) => self.handle_state_error(from, &error),
        }
    }

    pub(crate) fn handle_read_response(
        &mut self,
        from: NodeKey,
        read: u64,
        voters: u64,
        delta: Option<Delta>,
    ) {
        match delta.map(|delta| self.shared.state.apply(delta)) {
            None => self.reads.record_response(&self.shared, read, from, voters),
            Some(Ok(applied)) => {
                if !applied.has_gap && !applied.has_more {
                    self.reads.record_response(&self.shared, read, from, voters);
                }
                self.apply(applied);
            }
            Some(Err(error)) => self.handle_state_error(from, &error),
        }
    }

    /// Handles an error that occurred while applying a peer's message to the replicated state.
    pub(crate) fn handle_state_error(&mut self, from: NodeKey, error: &StateError) {
        match error {
            StateError::OwnWriterAhead { .. } => {
                self.sync.cancel_pull(&from);
                self.needs_new_writer = true;
                self.renew_writer_if_needed();
            }
            StateError::Outdated => self.reset_state(),
            StateError::Incomplete(_) => self.sync.cancel_pull(&from),
            // Malformed messages, exceeded limits and local write errors need no recovery.
            _ => {}
        }
    }

    /// Marks this node's writes up to `version` as persisted. They can now be sent to peers, and
    /// the local copy counts toward their write quorum.
    pub(crate) fn handle_local_writes_stored(&mut self, version: u64) {
        let applied = self.shared.state.mark_stored(version);
        self.apply(applied);
        self.confirmations.handle_local_writes_stored(&mut self.shared, &self.archives);
        self.renew_writer_if_needed();
    }

    /// Replaces the writer ID that tags this node's writes, if a new one is needed. The switch is
    /// postponed until all writes with the old ID are on disk.
    pub(crate) fn renew_writer_if_needed(&mut self) {
        if !self.needs_new_writer {
            return;
        }
        let writer = WriterId::from_u64(self.shared.random.next_u64());
        if let Ok(writes) = self.shared.state.renew_writer(writer) {
            self.shared.persistence.write_records(writes);
            self.needs_new_writer = false;
            self.invalidate_own_records();
        }
    }

    /// Removes obsolete writer IDs from the replicated state, if this node is the one responsible
    /// for garbage collection.
    pub(crate) fn prune_old_writers(&mut self) {
        if self.is_cleanup_node()
            && let Some(written) = self.sync.prune_writers(&mut self.shared)
        {
            self.apply_written(written);
        }
    }

    /// Returns whether this node is the one responsible for garbage-collecting orphaned records.
    pub(crate) fn is_cleanup_node(&self) -> bool {
        self.shared.is_first_voter() && !self.shared.is_quarantined() && !self.needs_new_writer
    }

    // Change propagation.

    fn handle_record_change(&mut self, Changed { key, before, after }: Changed) {
        let existed = match key {
            RecordKey::Spec(spec) if self.shared.cluster.is_loaded(&spec) => true,
            // Clients never see such a spec, because it is removed before this input is finished.
            RecordKey::Spec(spec) if self.must_unload_again(spec) => {
                return self.shared.work.push_back(Work::UnloadAgain(spec));
            }
            RecordKey::Spec(_) => false,
            // The late attempt of a load can also arrive just before the unload.
            RecordKey::Node(_, NodeRecordKind::Unloads) => {
                let unloads = self.shared.read::<Unloads>(&key).unwrap_or_default();
                self.shared
                    .work
                    .extend(unloads.iter().map(|unload| Work::UnloadAgain(unload.spec)));
                before.is_some()
            }
            _ => before.is_some(),
        };

        self.revision += 1;
        let change = self.decode_record(&key, after.as_ref(), true);
        if let RecordKey::Node(node, NodeRecordKind::Instances(_) | NodeRecordKind::Archives(_)) =
            &key
            && *node == self.shared.me
            && after.is_some()
            && !self.is_own_record(&key)
        {
            // The record is from an earlier generation, so rewrite it.
            self.own_records = OwnRecords::OUTDATED;
        }

        // An owner must step down before it acts on a record that it does not understand.
        self.update_scheduler_unsupported();
        self.propagate_change(change, existed);
        self.shared.crashes.end_record();
    }

    /// Decodes a new or changed replicated record. Also tells the crash tracker that this record is
    /// being processed, so that a panic is attributed to it. The caller must call `end_record` when
    /// it is done with the record.
    pub(crate) fn decode_record(
        &mut self,
        key: &RecordKey,
        record: Option<&Arc<Record>>,
        report_errors: bool,
    ) -> Change {
        if let RecordKey::Node(node, NodeRecordKind::Instances(_)) = key {
            // An agent's local knowledge of its instances is newer than the replicated records.
            if *node == self.shared.me && !self.shared.config.node_type.is_core() {
                return Change::Other;
            }
            if self.shared.is_other_agent(node) {
                self.shared.cluster.mark_as_agent(*node);
            }
        }

        if let Some(record) = record {
            if self.should_skip(record.payload()) {
                return self.shared.cluster.mark_unreadable(key);
            }
            self.shared.crashes.begin_record(record);
        }

        let record = record.map(|record| &**record);
        match self.shared.cluster.update(key, record) {
            Ok(change) => change,
            Err(error) => {
                if report_errors {
                    let record = key.to_string();
                    let reason = error.to_string();
                    self.shared.publish(EventKind::Unreadable { record, reason });
                }
                self.shared.cluster.mark_unreadable(key)
            }
        }
    }

    pub(crate) fn propagate_change(&mut self, change: Change, existed: bool) {
        match change {
            Change::Spec { spec, before } => {
                self.handle_spec_change(spec, existed, before.as_deref());
            }
            Change::Report(node) => _ = self.changed_reports.insert(node),
            Change::Instances { node, page, before } => {
                self.watch.handle_instances_change(&mut self.shared, node, page, &before);
                self.withdrawals.update_page(
                    &self.shared,
                    node,
                    page,
                    self.watch.routing_version(),
                );
                self.changed_reports.insert(node);
            }
            Change::Archives { node, gained, lost } => {
                self.watch.handle_archives_change(&mut self.shared, node, &gained, &lost);
                for spec in gained.into_iter().chain(lost) {
                    self.replicator.schedule_check(spec);
                }
            }
            Change::Assignment(project) => {
                let assignment = self.shared.cluster.assignments.get(&project).cloned();
                self.shared.step_scheduler(SchedulerInput::Assignment {
                    project: project.clone(),
                    assignment,
                });
                self.apply_assignment(&project);
            }
            Change::Object { kind, name, was_set } if *kind == *Drain::KIND => {
                let on = self.shared.cluster.objects.get::<Drain>(&name).is_some();
                let Ok(node) = name.parse::<NodeKey>() else { return };
                self.update_drain_state();
                self.update_scheduler_drains();
                if on != was_set {
                    self.shared.publish(EventKind::Draining { node, on });
                }
            }
            Change::Object { kind, name, .. } if REQUEST_KINDS.contains(&&*kind) => {
                // Releases set rate limits.
                if *kind == *conduct_scheduler::Release::KIND {
                    self.watch.invalidate_routes();
                }
                if let Some(Ok(project)) = name.split('/').next().map(str::parse) {
                    self.update_scheduler_requests(project);
                }
            }
            Change::Object { kind, .. } if *kind == *Recovery::KIND => {
                self.update_scheduler_epoch_floor();
            }
            Change::Object { kind, .. } if *kind == *Claim::KIND => {
                self.watch.invalidate_routes();
            }
            Change::Object { kind, name, was_set: false } if *kind == *Revocation::KIND => {
                self.shared.membership.set_removed(self.shared.cluster.objects.revoked_nodes());
                if let Ok(member) = name.parse::<NodeKey>()
                    && self.shared.is_removed(&member)
                    && self
                        .shared
                        .membership
                        .status(&member)
                        .is_some_and(|status| status != Status::Left)
                {
                    self.shared.publish(EventKind::MemberLeft { member });
                }
            }
            Change::Object { kind, name, .. } if *kind == *Secret::KIND => {
                if let Some((secret, _)) = Secret::parse_name(&name) {
                    self.update_scheduler_desired_state(&secret.project);
                    self.update_scheduler_requests(secret.project);
                }
            }
            Change::Object { .. } | Change::Other => {}
        }
    }

    fn handle_spec_change(&mut self, spec: SpecId, existed: bool, before: Option<&LoadedSpec>) {
        let descriptor = self.shared.cluster.descriptor(&spec).cloned();
        // A spec counts as loaded even if its record is unreadable.
        match (existed, self.shared.cluster.is_loaded(&spec)) {
            (false, true) => {
                let name = descriptor.as_ref().map(|descriptor| descriptor.display_name());
                let name = name.unwrap_or_else(|| spec.short());
                self.shared.publish_about(spec, EventKind::SpecAdded { name });
                self.watch.handle_spec_loaded(&mut self.shared, spec);
            }
            (true, false) => {
                self.watch.handle_spec_unloaded(&mut self.shared, spec);
                self.shared.publish_about(spec, EventKind::SpecRemoved);
            }
            _ => {}
        }

        // A claim only takes effect once its spec is loaded, and the two records can arrive in
        // either order.
        if self.shared.cluster.objects.get::<Claim>(&spec.to_string()).is_some() {
            self.watch.invalidate_routes();
        }

        let needed = digests(&spec, before.map(|loaded| &*loaded.descriptor));
        let needed: SortedSet<_> = needed.chain(digests(&spec, descriptor.as_deref())).collect();
        let projects = [
            before.map(|before| before.descriptor.project.name.clone()),
            descriptor.map(|now| now.project.name.clone()),
        ];
        for project in projects.into_iter().flatten() {
            self.update_scheduler_desired_state(&project);
            self.forget_unloaded_scales(&project);
            self.apply_assignment(&project);
        }

        for digest in needed {
            self.archives.update_retention(&mut self.shared, digest);
        }
        self.replicator.schedule_check(spec);
        self.instances.prepare_waiting(&mut self.shared, &mut self.archives, Some(spec));
    }

    // Voter side of write confirmation.

    /// Handles a peer's request to persist and confirm a write.
    pub(crate) fn handle_confirm_request(&mut self, from: NodeKey, request: ConfirmRequest) {
        let id = request.id;
        let write = request.write;
        let voters = self.shared.membership.written_epoch();
        if self.shared.persistence.is_failing() {
            let result = ConfirmResult::DiskFailed;
            let message = Message::ConfirmResponse(ConfirmResponse { id, write, result, voters });
            return self.shared.send(from, Delivery::Stream, &message);
        }

        if let Some(result) = self.evaluate_confirm_request(from, request) {
            let response = ConfirmResponse { id, write, result, voters };
            self.shared.send_after_writes(from, Message::ConfirmResponse(response));
        }
    }

    /// Handles a peer's request that this voter store writes and count toward their quorum. Merges
    /// the writes and returns the response, or `None` if they cannot be applied.
    fn evaluate_confirm_request(
        &mut self,
        from: NodeKey,
        request: ConfirmRequest,
    ) -> Option<ConfirmResult> {
        let ConfirmRequest { id, write, delta, subject } = request;
        if let ConfirmCondition::Assignment(project, epoch, _) = &subject
            && !self.shared.scheduler.may_confirm(project, *epoch)
        {
            let highest = self.shared.scheduler.highest_epoch(project);
            return Some(ConfirmResult::Outvoted(highest.unwrap_or(*epoch)));
        }

        if let Some(delta) = delta {
            match self.shared.state.apply(delta) {
                Ok(applied) => self.apply(applied),
                Err(error) => {
                    self.handle_state_error(from, &error);
                    return None;
                }
            }
        }

        let loads = match &subject {
            ConfirmCondition::Assignment(_, _, loads) => loads.as_slice(),
            _ => &[],
        };
        if !loads.iter().chain([&write]).all(|needed| self.shared.state.covers(*needed)) {
            return Some(ConfirmResult::Behind(self.shared.state.digest()));
        }
        if let Some(clock) = self.check_timestamp_skew(write) {
            return Some(ConfirmResult::Ahead(clock));
        }

        let archives = match subject {
            ConfirmCondition::Request if self.is_superseded(write) => {
                return Some(ConfirmResult::Superseded);
            }
            ConfirmCondition::Archives(archives) => {
                self.archives.store_for_peer(&mut self.shared, from, id, write, archives)
            }
            ConfirmCondition::Nothing
            | ConfirmCondition::Assignment(..)
            | ConfirmCondition::Request => true,
        };
        Some(ConfirmResult::Stored { archives })
    }

    /// Returns whether a write was overridden by a concurrent request. If its record no longer
    /// exists, a later request has replaced it, which is not a conflict.
    fn is_superseded(&self, write: WriteId) -> bool {
        let state = &self.shared.state;
        state.record(write).is_some_and(|request| !state.is_in_effect(request))
    }

    /// Checks whether a write's timestamp is too far ahead of this node's clock. If so, returns
    /// this node's wall-clock time.
    fn check_timestamp_skew(&self, write: WriteId) -> Option<WallTime> {
        let record = self.shared.state.record(write)?;
        // The timestamp of a load cannot override another request.
        if matches!(record.key(), RecordKey::Spec(_)) {
            return None;
        }
        let stamp = record.stamp()?;
        let clock = self.shared.now.wall;
        stamp.hlc.is_ahead_of(clock).then_some(clock)
    }

    // The scheduler.

    pub(crate) fn execute_scheduler_effect(&mut self, effect: SchedulerEffect) {
        let shared = &mut self.shared;
        match effect {
            SchedulerEffect::Send { to, message } if to == shared.me => {
                self.handle_scheduler_message(to, message);
            }
            SchedulerEffect::Send { to, message } => {
                shared.send(to, Delivery::Stream, &Message::Scheduling(message));
            }
            SchedulerEffect::Persist(PromiseWrites { promises, forgotten, then }) => {
                for (project, promise) in promises {
                    shared.persistence.write(Entry::Promise(&project), promise.as_ref());
                }
                if let Some(number) = forgotten {
                    shared.persistence.write(Entry::ForgottenPromises, Some(&number));
                }
                shared.persistence.after_writes(AfterWrite::Scheduler(then));
            }
            SchedulerEffect::Propose { project, assignment } => self.propose(&project, &assignment),
            SchedulerEffect::ReadQuorum { project, version } => {
                // If too many reads are in flight, the owner retries later.
                _ = self.reads.begin(shared, Reader::Owner(project, version));
            }
            SchedulerEffect::Event(event) => shared.publish_decision(*event),
            SchedulerEffect::EndRollout { project, end } => self.finish_rollout(&project, *end),
            SchedulerEffect::Project { project, write } => self.write_for_project(&project, *write),
            SchedulerEffect::Refill => self.populate_scheduler(),
        }
    }

    /// Loads the full cluster state into the scheduler after this node becomes a voter.
    pub(crate) fn populate_scheduler(&mut self) {
        let members = self.shared.membership.members();
        let members: Vec<_> = members.map(|member| (member.key, member.status())).collect();
        for (node, status) in members {
            let status = self.node_status(status);
            self.shared.step_scheduler(SchedulerInput::Node { node, status });
        }

        let reports = self.shared.state.records().filter_map(|record| match record.key() {
            RecordKey::Node(node, NodeRecordKind::Report) => Some(*node),
            _ => None,
        });
        for node in reports.collect::<SortedSet<NodeKey>>() {
            self.update_scheduler_report(node);
        }

        let projects: Vec<ProjectName> = self.shared.cluster.projects.keys().cloned().collect();
        for project in projects {
            self.update_scheduler_desired_state(&project);
        }
        for project in self.shared.cluster.projects_with_requests() {
            self.update_scheduler_requests(project);
        }
    }

    /// Passes a project's pending operator requests to the scheduler. A finished rollout still
    /// counts as pending until its result is on disk. Otherwise the next rollout could start, and a
    /// disk failure could then erase the previous one's result.
    pub(crate) fn update_scheduler_requests(&mut self, project: ProjectName) {
        let requests = self.shared.cluster.requests(&project, |name| {
            let result = self
                .shared
                .state
                .get(&RecordKey::Object(FinishedRollout::KIND.into(), name.into()));
            result.is_some_and(|record| self.shared.is_unpersisted(record.id()))
        });
        self.shared.step_scheduler(SchedulerInput::Requests { project, requests });
    }

    pub(crate) fn node_status(&self, status: Status) -> NodeStatus {
        match status {
            Status::Alive => NodeStatus::Reachable,
            Status::Unreachable => NodeStatus::Unreachable,
            Status::Restarting => NodeStatus::Restarting,
            Status::Down | Status::Left => NodeStatus::Down { since: self.shared.now.time },
        }
    }

    pub(crate) fn update_scheduler_voters(&mut self, voters: Voters) {
        let membership = &self.shared.membership;
        let are_changing = membership.are_voters_changing() || voters != *membership.voters();
        self.shared.step_scheduler(SchedulerInput::Voters { voters, are_changing });
        self.update_scheduler_unsupported();
    }

    /// Tells the scheduler which decisions this node may currently make.
    pub(crate) fn update_scheduler_participation(&mut self) {
        let participation = match (self.shared.is_quarantined(), self.departure.is_some()) {
            (_, true) => Participation::Retired,
            (true, false) => Participation::Suspended,
            (false, false) if self.shared.persistence.is_failing() => Participation::Retired,
            (false, false) => Participation::Full,
        };
        self.shared.step_scheduler(SchedulerInput::Participation(participation));
    }

    pub(crate) fn update_scheduler_desired_state(&mut self, project: &ProjectName) {
        if self.shared.scheduler.is_voter() {
            let desired = self.desired_state(project);
            self.shared
                .step_scheduler(SchedulerInput::Desired { project: project.clone(), desired });
        }
    }

    /// Returns a project's loaded specs. [`Assignment::apply_scales`] adds their counts.
    pub(crate) fn desired_state(&self, project: &ProjectName) -> DesiredState {
        let specs = self.shared.cluster.projects.get(project).into_iter().flatten();
        let desired = specs.filter_map(|spec| {
            let known = self.shared.cluster.specs.get(spec)?;
            let secrets = known.loaded.descriptor.secrets.iter();
            let objects = &self.shared.cluster.objects;
            let secrets = secrets
                .map(|secret| (secret.id.name.clone(), objects.secret_version(&secret.id, None)));
            let desired = DesiredSpec {
                requirements: Arc::clone(&known.requirements),
                loads: loads_of(&self.shared.state, *spec),
                requested: 0,
                scale: 0,
                affinity: None,
                is_surging: false,
                secrets: secrets.collect(),
                depends_on: known.loaded.descriptor.depends_on.as_slice().into(),
                starts_after: known.loaded.descriptor.starts_after.as_slice().into(),
            };
            Some((*spec, desired))
        });
        desired.collect()
    }

    /// Passes changed node status reports to the scheduler. If the current input changed a node's
    /// report several times, the scheduler gets a single update.
    pub(crate) fn update_scheduler_reports(&mut self) {
        if self.changed_reports.is_empty() {
            return;
        }
        let reported = take(&mut self.changed_reports);
        if self.shared.scheduler.is_voter() {
            for node in reported {
                self.update_scheduler_report(node);
            }
        }
        self.terminate_drained_instances();
    }

    pub(crate) fn handle_withdrawal(&mut self, from: NodeKey, withdrawal: Withdrawal) {
        if self.withdrawals.receive(&mut self.shared, from, withdrawal) {
            self.terminate_drained_instances();
        }
    }

    /// Terminates the stopping instances that no proxy routes to anymore.
    pub(crate) fn terminate_drained_instances(&mut self) {
        for instance in self.withdrawals.drained_instances(&self.shared) {
            self.instances.terminate(&mut self.shared, instance);
        }
    }

    fn update_scheduler_report(&mut self, node: NodeKey) {
        if let Some(report) = self.shared.report_of(node) {
            let instances = self.shared.cluster.instances_on(&node);
            let instances = instances.map(|ListedInstance { scheduled, .. }| scheduled.clone());
            let offer = report.offer.clone();
            let instances = instances.collect();
            // The scheduler may have dropped the departed node, and would otherwise treat it as
            // new.
            if self.shared.membership.status(&node) == Some(Status::Left) {
                let status = self.node_status(Status::Left);
                self.shared.step_scheduler(SchedulerInput::Node { node, status });
            }
            self.shared.step_scheduler(SchedulerInput::Report { node, offer, instances });
        }
    }

    pub(crate) fn update_scheduler_drains(&mut self) {
        let drains = self.shared.cluster.objects.iter::<Drain>();
        let nodes = drains.filter_map(|(name, _)| name.parse().ok()).collect();
        self.shared.step_scheduler(SchedulerInput::Drains(nodes));
    }

    pub(crate) fn update_scheduler_departed(&mut self) {
        if self.shared.scheduler.is_voter() {
            let members = self.shared.membership.members();
            let left = members.filter(|member| member.status() == Status::Left);
            let mut nodes = self.shared.cluster.objects.revoked_nodes();
            nodes.extend(left.map(|member| member.key));
            self.shared.step_scheduler(SchedulerInput::Departed(nodes));
        }
    }

    /// Tells the scheduler what this node cannot read. The node leaves the affected projects to other
    /// voters. If a spec crashes all live voters, it schedules the rest of that project itself.
    pub(crate) fn update_scheduler_unsupported(&mut self) {
        let Shared { cluster, crashes, state, .. } = &self.shared;
        let skipped: SortedSet<_> = cluster
            .unreadable_specs()
            .filter(|spec| {
                let record = state.get(&RecordKey::Spec(*spec));
                record.is_some_and(|record| crashes.find_poison(record.payload()).is_some())
            })
            .collect();
        if skipped != self.skipped_specs {
            self.skipped_specs.clone_from(&skipped);
            self.own_records.report = ReportState::Outdated;
            self.shared.step_scheduler(SchedulerInput::Skipped(skipped));
        }

        let skipped = self.skipped_specs.iter().copied();
        let skipped_everywhere = skipped.filter(|id| !self.can_other_voter_schedule(id)).collect();
        let current = self.shared.cluster.unsupported_projects(&skipped_everywhere);
        for project in current.symmetric_difference(&self.unsupported_projects) {
            let barred = current.contains(project);
            let project = project.clone();
            if barred {
                self.shared.publish(EventKind::ProjectUnsupported { project: project.clone() });
            }
            self.shared.step_scheduler(SchedulerInput::Barred { project, barred });
        }
        self.unsupported_projects = current;
    }

    fn can_other_voter_schedule(&self, spec: &SpecId) -> bool {
        let voters = self.shared.membership.voters().keys.iter();
        let others = voters.filter(|voter| **voter != self.shared.me && self.shared.is_live(voter));
        others.filter_map(|voter| self.shared.report_of(*voter)).any(|report| {
            !report.skipped_specs.contains(spec)
                && report.offer.closed != Some(ClosedReason::DiskFailing)
        })
    }

    pub(crate) fn projects_with_skipped_specs(&self) -> impl Iterator<Item = ProjectName> {
        self.skipped_specs.iter().filter_map(|spec| self.shared.cluster.project_of(spec))
    }

    /// Initializes the scheduler at startup. Provides every project's assignment, and lists the
    /// projects that this node must not schedule.
    pub(crate) fn update_scheduler_assignments(&mut self) {
        self.update_scheduler_unsupported();
        for (project, assignment) in self.shared.cluster.assignments.clone() {
            let assignment = Some(assignment);
            self.shared.step_scheduler(SchedulerInput::Assignment { project, assignment });
        }
    }

    // Assignments.

    /// Applies a change to a project's assignment, and stops the local instances that it no longer
    /// lists. Stops nothing until this node has synced the cluster state, because its records may
    /// be incomplete.
    pub(crate) fn apply_assignment(&mut self, project: &ProjectName) {
        self.revalidate_agent_instances(project);
        let cluster = &self.shared.cluster;
        let assignment = cluster.assignments.get(project);
        self.watch.set_rollouts(project, assignment.map_or(&[], |known| &known.rollouts));
        let has_assignment = cluster.assignments.contains_key(project);
        let is_conclusive = has_assignment || !cluster.projects.contains_key(project);
        if is_conclusive && !self.shared.is_quarantined() {
            self.enforce_assignment(project);
        }
    }

    /// Reconciles local instances with a project's assignment. If there is none, stops all of the
    /// project's local instances. [`Node::apply_assignment`] is more cautious: it ignores a missing
    /// record while the project has loaded specs.
    pub(crate) fn enforce_assignment(&mut self, project: &ProjectName) {
        // An unreadable assignment could list any of the instances, so stop none.
        if self.shared.cluster.unreadable.contains(&RecordKey::Assignment(project.clone())) {
            return;
        }
        let assignment = self.shared.cluster.assignments.get(project).cloned();
        self.instances.handle_assignment(&mut self.shared, project, assignment);
    }

    /// Writes a new assignment for a project that this node schedules, and replicates it to a
    /// quorum.
    pub(crate) fn propose(&mut self, project: &ProjectName, assignment: &Arc<Assignment>) {
        let version = assignment.version;
        let purpose = Purpose::Assignment { project: project.clone(), version };
        if self.confirmations.iter().any(|(_, confirmation)| confirmation.purpose == purpose) {
            return;
        }
        if let Some(write) = self.write_assignment(project, assignment) {
            let id = self.confirmations.begin(self.shared.now.time, write, purpose, Vec::new());
            self.confirmations.check_local_disk(&mut self.shared, &self.archives, id, write);
        }
    }

    /// Writes a project's assignment to the replicated state, and returns the write ID. If the
    /// record was already written, returns the existing ID. Returns `None` if a newer assignment
    /// exists or this node is not allowed to write.
    pub(crate) fn write_assignment(
        &mut self,
        project: &ProjectName,
        assignment: &Arc<Assignment>,
    ) -> Option<WriteId> {
        let key = RecordKey::Assignment(project.clone());
        let rank = rank(assignment);
        if let Some(record) = self.shared.state.get(&key)
            && record.id().writer == self.shared.state.writer()
            && record.rank() == rank
        {
            return Some(record.id());
        }
        if self.needs_new_writer {
            return None;
        }

        let draft = Draft::new(key.clone(), rank, Assignment::clone(assignment));
        match self.shared.state.put(draft) {
            Ok(mut written) => {
                // The scheduler already has its own assignment, so skip decoding the record.
                written.applied.changes.retain(|change| change.key != key);
                self.shared.cluster.set_assignment(project, Arc::clone(assignment));
                self.revision += 1;
                self.sync.mark_changed(self.shared.now.time);

                let write = written.id;
                self.apply_written(written);
                self.apply_assignment(project);
                Some(write)
            }
            Err(error) => {
                self.apply_write_result(Err(error));
                None
            }
        }
    }

    /// Garbage-collects the assignments of empty projects, which have no loaded specs, assigned
    /// instances or volumes. Skips projects that another node schedules.
    pub(crate) fn remove_idle_assignments(&mut self) {
        let is_owner = |project| {
            self.shared.scheduler.owner(project).is_none_or(|owner| owner == self.shared.me)
        };
        let assignments = self.shared.cluster.assignments.iter();
        let idle = assignments.filter(|(project, assignment)| {
            !self.shared.cluster.projects.contains_key(*project)
                && !assignment.is_in_use()
                && is_owner(project)
        });
        for project in idle.map(|(project, _)| project.clone()).collect::<Vec<_>>() {
            self.remove_record(&RecordKey::Assignment(project));
        }
    }
}

// The records that describe this node: its offer, instances and archives.

impl Node {
    /// Marks all of this node's replicated status records as out of date, so that they are
    /// rewritten.
    pub(crate) fn invalidate_own_records(&mut self) {
        self.own_records = OwnRecords::OUTDATED;
        self.confirmations.reset_sent_versions();
    }

    /// Writes this node's status report, instance list and archive list to the replicated state, if
    /// they have changed.
    pub(crate) fn write_own_records(&mut self) {
        if !self.shared.config.node_type.is_core() {
            // An agent's clients see its instances immediately, even if no voter is reachable.
            self.expose_instances_locally();
            return self.send_own_reports();
        }

        // The disk may be a stale copy. Leave the existing records alone until the node has left
        // quarantine and knows what its peers have recorded about it.
        if !self.has_generation || !self.has_left_quarantine {
            return self.expose_instances_locally();
        }

        if self.shared.persistence.is_failing() {
            self.expose_instances_locally();
            // Ranks must keep increasing, regardless of which node writes the records.
            self.own_reports.last_number = self.own_reports.last_number.max(self.revision + 1);
            return self.send_own_reports();
        }

        self.revision = self.revision.max(take(&mut self.own_reports).last_number);
        if self.needs_new_writer {
            return;
        }
        if replace(&mut self.own_records.report, ReportState::Written) != ReportState::Written {
            self.write_report();
        }

        // A writer's first write must be its node report.
        if !self.is_own_record(&RecordKey::Node(self.shared.me, NodeRecordKind::Report)) {
            return;
        }
        if take(&mut self.own_records.archives_changed) | self.archives.take_changed() {
            let pages = ArchivePage::pages(self.archives.digests(), self.archives.is_full());
            self.write_pages(NodeRecordKind::Archives, pages);
        }
    }

    /// Updates this node's instance list in its own cluster view, without replicating the change.
    /// Otherwise, the view would show the list from before the node restarted or rejoined,
    /// including instances that have since exited.
    pub(crate) fn expose_instances_locally(&mut self) {
        if self.instances.is_adopting() || self.own_records.report != ReportState::Outdated {
            return;
        }

        self.own_records.report = ReportState::LocalOnly;
        self.update_local_pages();
    }

    /// Sends instance reports to their owners, and decides when to replicate this node's status.
    pub(crate) fn report_instances(&mut self) {
        let now = self.shared.now.time;
        match self.instances.send_reports(&mut self.shared) {
            Some(StatusChange::Minor)
                if !self.instances.is_adopting() && !self.shared.persistence.is_failing() =>
            {
                let delay = MINOR_STATUS_DELAY.times(self.shared.membership.overload_factor());
                self.report_due = self.report_due.min(now + delay);
                self.update_local_pages();
            }
            Some(_) => self.report_due = now,
            None => {}
        }

        if self.report_due <= now {
            self.report_due = Time::NEVER;
            self.own_records.report = ReportState::Outdated;
        }
    }

    fn update_local_pages(&mut self) {
        let me = self.shared.me;
        let mut pages = self.instance_pages();
        for page in 0..PAGES {
            let current = pages.remove(&page).unwrap_or_default();
            if !current.iter().eq(self.shared.cluster.instances_on_page(&me, page)) {
                self.revision += 1;
                let current = Some(current).filter(|now| !now.is_empty()).map(Arc::new);
                let change = self.shared.cluster.set_instances(me, page, current);
                self.propagate_change(change, true);
            }
        }
    }

    pub(crate) fn instance_pages(&self) -> SortedMap<u8, InstancePage> {
        let mut pages: SortedMap<u8, InstancePage> = SortedMap::new();
        for instance in self.instances.list() {
            pages.entry(ListedInstance::page(instance.id())).or_default().push(instance);
        }
        pages
    }

    pub(crate) fn own_report(&self) -> NodeReport {
        let config = &self.shared.config;
        NodeReport {
            address: config.address,
            node_type: config.node_type,
            build: config.build.clone(),
            has_proxy: self.withdrawals.has_proxy(),
            offer: self.instances.offer(config),
            tunnel: config.tunnel,
            feature_level: config.feature_level,
            skipped_specs: self.skipped_specs.clone(),
        }
    }

    /// Writes this node's instance list and then its status report to the replicated state. This
    /// order ensures that any peer that has the report also has the list.
    fn write_report(&mut self) {
        let mut report = self.own_report();
        let pages = self.instance_pages();
        let key = RecordKey::Node(self.shared.me, NodeRecordKind::Report);
        if !self.is_own_record(&key) && !pages.is_empty() {
            // A writer's first write must be a report, so write a preliminary one that marks the
            // instance list as incomplete.
            let adopting = replace(&mut report.offer.adopting, true);
            self.write_own_record(NodeRecordKind::Report, report.clone());
            report.offer.adopting = adopting;
        }
        self.write_pages(NodeRecordKind::Instances, pages);
        self.write_own_record(NodeRecordKind::Report, report);
    }

    /// Returns whether this node wrote the current record for `key`, using its current writer ID
    /// and generation.
    pub(crate) fn is_own_record(&self, key: &RecordKey) -> bool {
        let generation = self.shared.membership.generation().number;
        let writer = self.shared.state.writer();
        self.shared.state.get(key).is_some_and(|record| {
            let is_current = matches!(record.rank(), Rank::Counted(of, _) if of == generation);
            is_current && record.id().writer == writer
        })
    }

    /// Writes one of the records that describe this node, unless its value is unchanged.
    pub(crate) fn write_own_record<T>(&mut self, part: NodeRecordKind, value: T)
    where
        T: Serialize + DeserializeOwned + PartialEq + Send + Sync + 'static,
    {
        let key = RecordKey::Node(self.shared.me, part);
        let known = self.shared.state.get(&key).and_then(|record| record.read::<T>().ok());
        if self.is_own_record(&key) && known.is_some_and(|known| *known == value) {
            return;
        }

        // The revision increases with each write, so later records have higher ranks.
        let generation = self.shared.membership.generation().number;
        let rank = Rank::Counted(generation, self.revision + 1);
        match self.shared.state.put(Draft::new(key, rank, value)) {
            Ok(written) => self.apply_written(written),
            // Peers know a later generation of this node. The node starts a new one once it learns
            // of that.
            Err(StateError::Outranked(_)) => {}
            Err(error) => self.apply_write_result(Err(error)),
        }
    }

    /// Writes this node's instance or archive list to the replicated state. The list is split into
    /// pages, each stored as one record. Records of empty pages are deleted.
    fn write_pages<T>(&mut self, part: fn(u8) -> NodeRecordKind, mut pages: SortedMap<u8, T>)
    where
        T: Serialize + DeserializeOwned + PartialEq + Send + Sync + 'static,
    {
        for page in 0..PAGES {
            match pages.remove(&page) {
                Some(listed) => self.write_own_record(part(page), listed),
                None => self.remove_record(&RecordKey::Node(self.shared.me, part(page))),
            }
        }
    }
}

/// Returns the sort key that orders a project's assignments from oldest to newest: by epoch, then
/// by sequence number. If two owner nodes used the same epoch number, the first three bytes of
/// their node IDs break the tie. No two voters share those bytes.
fn rank(assignment: &Assignment) -> Rank {
    let epoch = assignment.version.epoch;
    let key = epoch.owner.digest().as_bytes();
    let owner = u64::from(key[0]) << 16 | u64::from(key[1]) << 8 | u64::from(key[2]);
    Rank::Counted(epoch.number << 24 | owner, assignment.version.sequence)
}
