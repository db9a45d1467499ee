//! Changes of records, and their consequences for clients, for the scheduler, and for the instances
//! of this node.

use std::mem::{replace, take};
use std::sync::Arc;

use bytes::Bytes;
use conduct_membership::{Delivery, Input as MembershipInput, Status};
use conduct_model::{BundleId, NodeKey, RateLimit, SortedMap, SortedSet, SystemName, Voters, Wall};
use conduct_scheduler::{
    Assignment, Autoscaling, Desired, DesiredState, NodeStatus, Participation, PromiseWrites,
    Quota, SchedulerEffect, SchedulerInput,
};
use conduct_state::{
    Applied, Change as Changed, Delta, Digest, Draft, OfBundle, OfNode, Rank, Record, RecordKey,
    Scale, State, StateError, WriteId, WriterId, Written,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::{
    ArchivePage, Change, Claim, DesiredScale, Drain, EndedRollout, InstancePage, ListedInstance,
    LoadedBundle, NodeReport, Object, PAGES, REQUEST_KINDS, Recovery, Revocation, SCALE_MAX,
    Secret, digests, scale_key,
};
use crate::confirmations::Purpose;
use crate::event::EventKind;
use crate::messages::{Answer, ConfirmAnswer, ConfirmRequest, Message, StateNumber, Subject};
use crate::node::{Node, OwnRecords, ReportIs};
use crate::persistence::{AfterWrite, Entry};
use crate::quorum_reads::Reader;
use crate::shared::mix;
use crate::sync::PART_BYTES;

impl Node {
    // Own writes, and writes of other nodes.

    /// An own write was made: it goes to the disk, and after that to other nodes.
    pub(crate) fn apply_written(&mut self, written: Written) {
        let version = written.id.version;
        self.shared.persistence.after_writes(AfterWrite::OwnRecords(version));
        self.apply(written.applied);
    }

    /// As [`Node::apply_written`], for a write that may be refused.
    pub(crate) fn apply_outcome(&mut self, outcome: Result<Written, StateError>) {
        match outcome {
            Ok(written) => self.apply_written(written),
            Err(error) => self.shared.publish(EventKind::WriteRefused { why: error.to_string() }),
        }
    }

    /// Removes the records of a key, if there are any.
    pub(crate) fn remove_record(&mut self, key: &RecordKey) {
        if let Some(outcome) = self.shared.state.remove(key).transpose() {
            self.apply_outcome(outcome);
        }
    }

    pub(crate) fn apply(&mut self, applied: Applied) {
        if !applied.changes.is_empty() {
            self.sync.changed(self.shared.now.time);
        }
        self.shared.persistence.write_records(applied.writes);
        self.needs_new_writer |= applied.writer_forgotten;
        for changed in applied.changes {
            self.record_changed(changed);
        }
        for lost in applied.lost {
            if !self.request_again(&lost) {
                self.request_lost(&lost);
            }
        }
    }

    /// Applies the writes of a peer. Returns whether the peer has more.
    pub(crate) fn merge(&mut self, from: NodeKey, delta: Delta) -> bool {
        match self.shared.state.apply(from, delta) {
            Ok(applied) => {
                let (gap, more) = (applied.gap, applied.more);
                self.apply(applied);
                if gap && !more {
                    self.sync.pull(&mut self.shared, from, None);
                }
                more
            }
            Err(error) => {
                self.state_refused(from, &error);
                false
            }
        }
    }

    /// A peer answers a pull.
    pub(crate) fn handle_pulled(
        &mut self,
        from: NodeKey,
        number: StateNumber,
        delta: Option<Delta>,
    ) {
        if !self.sync.is_answered(self.shared.now.time, from, number) {
            return;
        }
        let has_more = delta.is_some_and(|delta| self.merge(from, delta));
        let done = self.sync.merged(&mut self.shared, from, has_more);
        if let Some(attempt) = done {
            let pulled = MembershipInput::StatePulled { attempt, from };
            self.shared.step_membership(pulled);
        }
    }

    /// A peer makes a quorum read.
    pub(crate) fn handle_read(&mut self, from: NodeKey, read: u64, known: &Digest) {
        match self.shared.state.delta(known, PART_BYTES) {
            Ok(delta) => {
                let voters = self.shared.membership.written_epoch();
                self.shared.send(
                    from,
                    Delivery::Stream,
                    &Message::ReadAnswer { read, voters, delta },
                );
            }
            Err(error) => self.state_refused(from, &error),
        }
    }

    pub(crate) fn handle_read_answer(
        &mut self,
        from: NodeKey,
        (read, voters): (u64, u64),
        delta: Option<Delta>,
    ) {
        match delta.map(|delta| self.shared.state.apply(from, delta)) {
            None => self.reads.count_answer(&self.shared, read, (from, voters)),
            Some(Ok(applied)) => {
                if !applied.gap && !applied.more {
                    self.reads.count_answer(&self.shared, read, (from, voters));
                }
                self.apply(applied);
            }
            Some(Err(error)) => self.state_refused(from, &error),
        }
    }

    /// The state refused the message of a peer.
    pub(crate) fn state_refused(&mut self, from: NodeKey, error: &StateError) {
        match error {
            StateError::OwnWriterAhead { .. } => {
                self.sync.forget_pull(&from);
                self.needs_new_writer = true;
                self.renew_writer_if_needed();
            }
            StateError::Outdated => self.begin_state_anew(),
            StateError::Incomplete(_) => self.sync.forget_pull(&from),
            // Broken messages, limits, and errors of own writes.
            _ => {}
        }
    }

    /// Own writes are on disk: they may be sent to others, and this node counts as one that has
    /// them.
    pub(crate) fn own_records_stored(&mut self, version: u64) {
        let applied = self.shared.state.stored(version);
        self.apply(applied);
        self.confirmations.own_writes_stored(&mut self.shared, &self.archives);
        self.renew_writer_if_needed();
    }

    /// Continues as another writer, once all writes of the present one are on disk.
    pub(crate) fn renew_writer_if_needed(&mut self) {
        if !self.needs_new_writer {
            return;
        }
        let writer = WriterId::from_u64(self.shared.random.bits());
        if let Ok(writes) = self.shared.state.renew_writer(writer) {
            self.shared.persistence.write_records(writes);
            self.needs_new_writer = false;
            self.own_records_changed();
        }
    }

    /// One node lets the cluster forget old writers.
    pub(crate) fn forget_old_writers(&mut self) {
        if self.may_tidy()
            && let Some(written) = self.sync.tidy(&mut self.shared)
        {
            self.apply_written(written);
        }
    }

    /// Whether this is the one node that removes records which have no other writer.
    pub(crate) fn may_tidy(&self) -> bool {
        self.shared.is_first_voter() && !self.shared.is_quarantined() && !self.needs_new_writer
    }

    // At the start, and after a long absence.

    /// Fills the state with the records on disk, as far as they are reliable.
    pub(crate) fn restore_state(&mut self, entries: Vec<(Bytes, Bytes)>) {
        let me = self.shared.me;
        let drawn = WriterId::from_u64(self.shared.random.bits());
        let names: Vec<Bytes> = entries.iter().map(|(name, _)| name.clone()).collect();
        let restored = State::restore(me, drawn, entries, self.pool());
        self.shared.state = restored.state;
        let is_damaged = !restored.damage.is_empty();
        if let Some(first) = restored.damage.first() {
            let (entries, why) = (restored.damage.len() as u32, first.why.to_string());
            self.shared.publish(EventKind::StateDamaged { entries, why });
        }
        if let Some(salvage) = restored.salvage
            && self.shared.membership.members().all(|member| member.key == me)
        {
            // No other node could fill the gaps.
            let _ = self.shared.state.adopt(salvage);
        }
        if is_damaged || names.is_empty() {
            self.remove_entries(names.iter());
            self.shared.persistence.write_records(self.shared.state.snapshot());
        }
        let mut keys: Vec<RecordKey> =
            self.shared.state.records().map(|it| it.key().clone()).collect();
        keys.dedup();
        for key in keys {
            let record = self.shared.state.get(&key).cloned();
            let _ = self.read_changed(&key, record.as_ref(), false);
            self.shared.crashes.end_record();
        }
    }

    fn remove_entries(&mut self, names: impl Iterator<Item = impl AsRef<[u8]>>) {
        for name in names {
            let entry = Entry::Record(name.as_ref());
            self.shared.persistence.write(entry, None::<&()>);
        }
    }

    /// This state is from before its node was removed from the cluster. Its records must not
    /// spread, so the node drops them and gets the state of the others.
    pub(crate) fn begin_state_anew(&mut self) {
        let snapshot = self.shared.state.snapshot();
        self.remove_entries(snapshot.iter().map(|(name, _)| name));
        let writer = WriterId::from_u64(self.shared.random.bits());
        self.shared.state = self.empty_state(writer);
        self.shared.persistence.write_records(self.shared.state.snapshot());
        for bundle in self.shared.cluster.loaded_bundles().collect::<Vec<_>>() {
            self.watch.bundle_unloaded(&mut self.shared, bundle);
            self.shared.publish_about(bundle, EventKind::BundleRemoved);
        }
        self.shared.cluster = self.shared.cluster.emptied();
        self.update_scheduler_barred();
        self.update_scheduler_drains();
        self.update_scheduler_quotas();
        self.revision += 1;
        self.own_records_changed();
        self.sync.state_dropped();
        self.shared.step_membership(MembershipInput::StateDropped);
        self.shared.publish(EventKind::StateBegunAnew);
    }

    // Consequences of a change.

    fn record_changed(&mut self, Changed { key, before, after }: Changed) {
        self.revision += 1;
        let change = self.read_changed(&key, after.as_ref(), true);
        if let RecordKey::Node(node, OfNode::Instances(_) | OfNode::Archives(_)) = &key
            && *node == self.shared.me
            && after.is_some()
            && !self.is_own_record(&key)
        {
            // The record is from an earlier generation: the node writes the present one.
            self.own_records = OwnRecords::OUTDATED;
        }
        // An owner must give its system up before it acts on a record that it does not understand.
        self.update_scheduler_barred();
        self.follow(change, before.is_some());
        if let Some(record) = after.filter(|_| !self.shared.cluster.unreadable.contains(&key)) {
            self.report_overtaken(&record);
        }
        self.shared.crashes.end_record();
    }

    /// Reads a new or changed record. A crash before the end of the guard counts against this
    /// record.
    fn read_changed(
        &mut self,
        key: &RecordKey,
        record: Option<&Arc<Record>>,
        reports: bool,
    ) -> Change {
        if let RecordKey::Node(node, OfNode::Instances(_)) = key {
            // An agent knows its own instances earlier than their records.
            if *node == self.shared.me && !self.shared.config.duty.is_core() {
                return Change::Other;
            }
            if self.shared.is_other_agent(node) {
                self.shared.cluster.note_agent(*node);
            }
        }
        if let Some(record) = record {
            if self.is_skipped(record.payload()) {
                return self.shared.cluster.leave_unread(key);
            }
            self.shared.crashes.begin_record(record);
        }
        let record = record.map(|record| &**record);
        match self.shared.cluster.update(key, record) {
            Ok(change) => change,
            Err(why) => {
                if reports {
                    let (record, why) = (key.to_string(), why.to_string());
                    self.shared.publish(EventKind::Unreadable { record, why });
                }
                self.shared.cluster.leave_unread(key)
            }
        }
    }

    pub(crate) fn follow(&mut self, change: Change, was_there: bool) {
        match change {
            Change::Bundle { bundle, before } => {
                self.bundle_changed(bundle, was_there, before.as_deref());
            }
            Change::Scale(bundle) => {
                if let Some(descriptor) = self.shared.cluster.descriptor(&bundle) {
                    let system = descriptor.system.name.clone();
                    self.update_scheduler_desired_state(&system);
                }
            }
            Change::Report(node) => _ = self.changed_reports.insert(node),
            Change::Instances { node, page, before } => {
                self.watch.instances_changed(&mut self.shared, node, page, &before);
                self.changed_reports.insert(node);
            }
            Change::Archives { node, got, lost } => {
                self.watch.archives_changed(&mut self.shared, node, &got, &lost);
                for bundle in got.into_iter().chain(lost) {
                    self.copies.bundle_changed(bundle);
                }
            }
            Change::Assignment(system) => {
                let assignment = self.shared.cluster.assignments.get(&system).cloned();
                let (of, system) = (system.clone(), system);
                self.shared.step_scheduler(SchedulerInput::Assignment { system: of, assignment });
                self.apply_assignment(&system);
            }
            Change::Object { kind, name, was_set } if *kind == *Drain::KIND => {
                let on = self.shared.cluster.objects.get::<Drain>(&name).is_some();
                let Ok(node) = name.parse::<NodeKey>() else { return };
                self.follow_own_drain();
                self.update_scheduler_drains();
                if on != was_set {
                    self.shared.publish(EventKind::Draining { node, on });
                }
            }
            Change::Object { kind, name, .. } if REQUEST_KINDS.contains(&&*kind) => {
                // Proxies count the requests to autoscaled services.
                if *kind == *Autoscaling::KIND {
                    self.watch.routes_changed();
                }
                if let Some(Ok(system)) = name.split('/').next().map(str::parse) {
                    self.update_scheduler_requests(system);
                }
            }
            Change::Object { kind, .. } if *kind == *Quota::KIND => self.update_scheduler_quotas(),
            Change::Object { kind, .. } if *kind == *Recovery::KIND => {
                self.update_scheduler_epoch_floor();
            }
            Change::Object { kind, .. } if [Claim::KIND, RateLimit::KIND].contains(&&*kind) => {
                self.watch.routes_changed();
            }
            Change::Object { kind, name, was_set: false } if *kind == *Revocation::KIND => {
                if let Ok(member) = name.parse::<NodeKey>()
                    && self.shared.is_removed(&member)
                    && self.shared.membership.status(&member).is_some_and(|it| it != Status::Left)
                {
                    self.shared.publish(EventKind::MemberLeft { member });
                }
            }
            Change::Object { kind, name, .. } if *kind == *Secret::KIND => {
                if let Some((secret, _)) = Secret::parse_name(&name) {
                    self.update_scheduler_desired_state(&secret.system);
                    self.update_scheduler_requests(secret.system);
                }
            }
            Change::Object { .. } | Change::Other => {}
        }
    }

    fn bundle_changed(&mut self, bundle: BundleId, was_there: bool, before: Option<&LoadedBundle>) {
        let now = self.shared.cluster.descriptor(&bundle).cloned();
        // A bundle with an unreadable record is loaded all the same.
        match (was_there, self.shared.cluster.is_loaded(&bundle)) {
            (false, true) => {
                let name = now.as_ref().map(|descriptor| descriptor.name.clone());
                let name = name.unwrap_or_else(|| bundle.short());
                self.shared.publish_about(bundle, EventKind::BundleAdded { name });
                self.watch.bundle_loaded(&mut self.shared, bundle);
            }
            (true, false) => {
                self.watch.bundle_unloaded(&mut self.shared, bundle);
                self.shared.publish_about(bundle, EventKind::BundleRemoved);
            }
            _ => {}
        }
        // A claim counts only with its bundle, and the two records arrive in any order.
        if self.shared.cluster.objects.get::<Claim>(&bundle.to_string()).is_some() {
            self.watch.routes_changed();
        }
        let needed = digests(&bundle, before.map(|it| &*it.descriptor));
        let needed: SortedSet<_> = needed.chain(digests(&bundle, now.as_deref())).collect();
        let systems = [
            before.map(|before| before.descriptor.system.name.clone()),
            now.map(|now| now.system.name.clone()),
        ];
        for system in systems.into_iter().flatten() {
            self.update_scheduler_desired_state(&system);
            self.apply_assignment(&system);
        }
        for digest in needed {
            self.archives.check_need(&mut self.shared, digest);
        }
        self.copies.bundle_changed(bundle);
        self.instances.prepare_waiting(&mut self.shared, &mut self.archives, Some(bundle));
    }

    // As a voter.

    /// Another node asks this one to have a write on its disk.
    pub(crate) fn handle_confirm_request(&mut self, from: NodeKey, confirm: ConfirmRequest) {
        let (id, write, voters) =
            (confirm.id, confirm.write, self.shared.membership.written_epoch());
        if self.shared.persistence.is_failing() {
            let answer = Answer::DiskFailed;
            let message = Message::ConfirmAnswer(ConfirmAnswer { id, write, answer, voters });
            return self.shared.send(from, Delivery::Stream, &message);
        }
        if let Some(answer) = self.judge(from, confirm) {
            let confirmed = ConfirmAnswer { id, write, answer, voters };
            self.shared.send_after_writes(from, Message::ConfirmAnswer(confirmed));
        }
    }

    /// `None` if the write is unreadable.
    fn judge(&mut self, from: NodeKey, confirm: ConfirmRequest) -> Option<Answer> {
        let ConfirmRequest { id, write, delta, subject } = confirm;
        if let Subject::Assignment(system, epoch) = &subject
            && !self.shared.scheduler.may_confirm(system, *epoch)
        {
            let highest = self.shared.scheduler.highest_epoch(system);
            return Some(Answer::Outvoted(highest.unwrap_or(*epoch)));
        }
        if let Some(delta) = delta {
            match self.shared.state.apply(from, delta) {
                Ok(applied) => self.apply(applied),
                Err(error) => {
                    self.state_refused(from, &error);
                    return None;
                }
            }
        }
        if !self.shared.state.covers(write) {
            return Some(Answer::Behind(self.shared.state.digest()));
        }
        if let Some(clock) = self.clock_behind(write) {
            return Some(Answer::Ahead(clock));
        }
        let archives = match subject {
            Subject::Request(loads) if self.is_overtaken(write, loads.as_ref()) => {
                return Some(Answer::Overtaken);
            }
            Subject::Archives(archives) => {
                let confirmation = (id, write);
                self.archives.keep_for(&mut self.shared, from, confirmation, archives)
            }
            Subject::Nothing | Subject::Assignment(..) | Subject::Request(_) => true,
        };
        Some(Answer::Stored { archives })
    }

    /// Whether another request replaced this one without knowing it. A request that is gone was
    /// replaced by one that knew it, unless its bundle was unloaded: then a later load does not
    /// belong to it.
    fn is_overtaken(&self, write: WriteId, loads: Option<&(BundleId, Vec<WriteId>)>) -> bool {
        match (self.shared.state.record(write), loads) {
            (Some(request), _) => !self.shared.state.is_in_force(request),
            (None, Some((bundle, loads))) => {
                let mut known = self.shared.state.loads(*bundle).iter();
                !known.any(|load| loads.contains(&load.id()))
            }
            (None, None) => false,
        }
    }

    /// This node's clock, if the stamp of a write is too far ahead of it.
    fn clock_behind(&self, write: WriteId) -> Option<Wall> {
        let record = self.shared.state.record(write)?;
        // Loads have stamps too, but no decision depends on them.
        let matters = !matches!(record.key(), RecordKey::Bundle(_, OfBundle::Load));
        let stamp = record.stamp().filter(|_| matters)?;
        let clock = self.shared.now.wall;
        stamp.hlc.is_ahead_of(clock).then_some(clock)
    }

    // The scheduler.

    pub(crate) fn perform_scheduler(&mut self, effect: SchedulerEffect) {
        let shared = &mut self.shared;
        match effect {
            SchedulerEffect::Send { to, message } if to == shared.me => {
                self.handle_scheduler_message(to, message);
            }
            SchedulerEffect::Send { to, message } => {
                shared.send(to, Delivery::Stream, &Message::Scheduling(message));
            }
            SchedulerEffect::Persist(PromiseWrites { promises, forgotten, then }) => {
                for (system, promise) in promises {
                    shared.persistence.write(Entry::Promise(&system), promise.as_ref());
                }
                if let Some(number) = forgotten {
                    shared.persistence.write(Entry::ForgottenPromises, Some(&number));
                }
                shared.persistence.after_writes(AfterWrite::Scheduler(then));
            }
            SchedulerEffect::Propose { system, assignment } => self.propose(&system, &assignment),
            SchedulerEffect::ReadQuorum { system, version } => {
                // With too many reads under way, the owner asks again.
                _ = self.reads.begin(shared, Reader::Owner(system, version));
            }
            SchedulerEffect::Event(event) => shared.publish_decision(*event),
            SchedulerEffect::EndRollout { system, end } => self.end_rollout(&system, *end),
            SchedulerEffect::Project { system, write } => self.write_for_project(&system, *write),
            SchedulerEffect::Refill => self.refill_scheduler(),
        }
    }

    /// This node is a voter now: its scheduler needs the reports of all nodes.
    pub(crate) fn refill_scheduler(&mut self) {
        self.update_scheduler_quotas();
        let members = self.shared.membership.members();
        let members: Vec<_> = members.map(|it| (it.key, it.status())).collect();
        for (node, status) in members {
            let status = self.node_status(status);
            self.shared.step_scheduler(SchedulerInput::Node { node, status });
        }
        let reports = self.shared.state.records().filter_map(|it| match it.key() {
            RecordKey::Node(node, OfNode::Report) => Some(*node),
            _ => None,
        });
        for node in reports.collect::<SortedSet<NodeKey>>() {
            self.update_scheduler_report(node);
        }
        let systems: Vec<SystemName> = self.shared.cluster.systems.keys().cloned().collect();
        for system in systems {
            self.update_scheduler_desired_state(&system);
        }
        for system in self.shared.cluster.requested_systems() {
            self.update_scheduler_requests(system);
        }
    }

    /// The next rollout must not begin while a failing disk can still undo the result of the last one.
    pub(crate) fn update_scheduler_requests(&mut self, system: SystemName) {
        let requests = self.shared.cluster.requests(&system, |name| {
            let result =
                self.shared.state.get(&RecordKey::Object(EndedRollout::KIND.into(), name.into()));
            result.is_some_and(|it| self.shared.is_unstored(it.id()))
        });
        self.shared.step_scheduler(SchedulerInput::Requests { system, requests });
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
    }

    /// Informs the scheduler which decisions this node may take.
    pub(crate) fn update_scheduler_participation(&mut self) {
        let participation = match (self.shared.is_quarantined(), self.departure.is_some()) {
            (_, true) => Participation::Retired,
            (true, false) => Participation::Suspended,
            (false, false) if self.shared.persistence.is_failing() => Participation::Retired,
            (false, false) => Participation::Full,
        };
        self.shared.step_scheduler(SchedulerInput::Participation(participation));
    }

    pub(crate) fn update_scheduler_desired_state(&mut self, system: &SystemName) {
        if self.shared.scheduler.is_voter() {
            let desired = self.recorded_state(system);
            self.shared.step_scheduler(SchedulerInput::Desired { system: system.clone(), desired });
        }
    }

    /// An entry for each loaded bundle of a system, with the scales that applies have set.
    pub(crate) fn desired_state(&self, system: &SystemName) -> DesiredState {
        let recorded = self.recorded_state(system);
        match self.shared.cluster.assignments.get(system) {
            Some(assignment) => assignment.requested(recorded),
            None => recorded,
        }
    }

    /// The scale that an apply has given a bundle, with its request, if that counts.
    pub(crate) fn planned_scale(&self, bundle: BundleId) -> Option<(u32, u64)> {
        let assignment =
            self.shared.cluster.assignment_of(&bundle).filter(|it| it.project.is_some())?;
        assignment.planned(bundle, request_number(self.shared.state.scale(bundle).as_ref()))
    }

    /// The scale that a client or an apply has set last, with its request.
    pub(crate) fn requested_scale(&self, bundle: BundleId) -> Option<(u32, u64)> {
        self.planned_scale(bundle).or_else(|| {
            let scale = self.shared.state.scale(bundle)?;
            Some((scale.desired.min(SCALE_MAX), request_number(Some(&scale))))
        })
    }

    fn recorded_state(&self, system: &SystemName) -> DesiredState {
        let bundles = self.shared.cluster.systems.get(system).into_iter().flatten();
        let desired = bundles.filter_map(|bundle| {
            let known = self.shared.cluster.bundles.get(bundle)?;
            let scale = self.shared.state.scale(*bundle);
            let secrets = known.loaded.descriptor.secrets.iter();
            let objects = &self.shared.cluster.objects;
            let secrets = secrets.filter_map(|it| objects.version::<Secret>(&it.id.to_string()));
            let desired = Desired {
                requirements: Arc::clone(&known.requirements),
                scale: scale.as_ref().map_or(0, |it| it.desired.min(SCALE_MAX)),
                affinity: self.affinity(bundle),
                request: request_number(scale.as_ref()),
                secrets: secrets.fold(0, |all, version| mix(&[all, version.as_u128() as u64])),
                burst: known.loaded.descriptor.burst,
                depends_on: known.loaded.descriptor.depends_on.as_slice().into(),
                starts_after: known.loaded.descriptor.starts_after.as_slice().into(),
            };
            Some((*bundle, desired))
        });
        desired.collect()
    }

    /// 0 unless a client has stopped the bundle, and no apply has set its scale since.
    pub(crate) fn scale_before_stop(&self, bundle: BundleId) -> u32 {
        let record = self.shared.read::<DesiredScale>(&scale_key(bundle));
        record.filter(|_| self.planned_scale(bundle).is_none()).map_or(0, |it| it.scale_before_stop)
    }

    /// Only on nodes where this bundle runs.
    pub(crate) fn affinity(&self, bundle: &BundleId) -> Option<BundleId> {
        self.shared.read::<DesiredScale>(&scale_key(*bundle))?.affinity
    }

    /// Gives the scheduler the reports of nodes from this step: once for all pages that came
    /// together.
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
        self.end_withdrawn_instances();
    }

    /// Ends stopping instances that no proxy sends requests to any more.
    pub(crate) fn end_withdrawn_instances(&mut self) {
        for instance in self.watch.take_withdrawn(&self.shared) {
            self.instances.terminate(&mut self.shared, instance);
        }
    }

    fn update_scheduler_report(&mut self, node: NodeKey) {
        if let Some(report) = self.shared.report_of(node) {
            let instances = self.shared.cluster.instances_on(&node);
            let instances = instances.map(|ListedInstance { scheduled, .. }| scheduled.clone());
            let (offer, instances) = (report.offer.clone(), instances.collect());
            // The scheduler may have forgotten the node, and would take it for a new one.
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

    fn update_scheduler_barred(&mut self) {
        let now = self.shared.cluster.barred_systems();
        for system in now.symmetric_difference(&self.barred) {
            let (system, barred) = (system.clone(), now.contains(system));
            if barred {
                self.shared.publish(EventKind::SystemBarred { system: system.clone() });
            }
            self.shared.step_scheduler(SchedulerInput::Barred { system, barred });
        }
        self.barred = now;
    }

    /// Gives the scheduler all assignments, and the systems that this node may not decide for, at
    /// the start.
    pub(crate) fn update_scheduler_assignments(&mut self) {
        self.update_scheduler_barred();
        for (system, assignment) in self.shared.cluster.assignments.clone() {
            let assignment = Some(assignment);
            self.shared.step_scheduler(SchedulerInput::Assignment { system, assignment });
        }
    }

    // Decisions of owners.

    /// Ends instances of this node without an assignment. A node that has not synced yet may lack
    /// assignments, and ends nothing.
    pub(crate) fn apply_assignment(&mut self, system: &SystemName) {
        self.update_scheduler_reserved(system);
        self.review_instances_of_agents(system);
        let cluster = &self.shared.cluster;
        let rollout = cluster.assignments.get(system).and_then(|it| it.rollout.as_ref());
        self.watch.set_rollout(system, rollout);
        let is_decided = cluster.assignments.contains_key(system);
        let is_sure = is_decided || !cluster.systems.contains_key(system);
        if is_sure && !self.shared.is_quarantined() {
            self.apply_present_assignment(system);
        }
    }

    /// As [`Node::apply_assignment`], even without an assignment: then all instances of
    /// the system here are surplus, although it may have been loaded again meanwhile.
    pub(crate) fn apply_present_assignment(&mut self, system: &SystemName) {
        // An unreadable assignment may name any of the instances.
        if self.shared.cluster.unreadable.contains(&RecordKey::Assignment(system.clone())) {
            return;
        }
        let assignment = self.shared.cluster.assignments.get(system).cloned();
        self.instances.handle_assignment(&mut self.shared, system, assignment);
    }

    /// Writes a decision of an owner to the disks of a quorum.
    pub(crate) fn propose(&mut self, system: &SystemName, assignment: &Arc<Assignment>) {
        let version = assignment.version;
        let purpose = Purpose::Assignment { system: system.clone(), version };
        if self.confirmations.iter().any(|(_, it)| it.purpose == purpose) {
            return;
        }
        if let Some(write) = self.write_assignment(system, assignment) {
            let id = self.confirmations.begin(self.shared.now.time, write, purpose, Vec::new());
            self.confirmations.check_own_disk(&mut self.shared, &self.archives, id, write);
        }
    }

    /// Writes a decision, unless it is written already. Writes nothing if a later one is known, or
    /// if this node may not write.
    pub(crate) fn write_assignment(
        &mut self,
        system: &SystemName,
        assignment: &Arc<Assignment>,
    ) -> Option<WriteId> {
        let key = RecordKey::Assignment(system.clone());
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
                // The scheduler knows its own decision, and need not read it from the record.
                written.applied.changes.retain(|change| change.key != key);
                self.shared.cluster.set_assignment(system, Arc::clone(assignment));
                self.revision += 1;
                self.sync.changed(self.shared.now.time);
                let write = written.id;
                self.apply_written(written);
                self.apply_assignment(system);
                Some(write)
            }
            Err(error) => {
                self.apply_outcome(Err(error));
                None
            }
        }
    }

    /// A system without loaded bundles, assigned instances and volumes: its owner removes the record.
    pub(crate) fn remove_idle_assignments(&mut self) {
        let is_owner =
            |system| self.shared.scheduler.owner(system).is_none_or(|it| it == self.shared.me);
        let assignments = self.shared.cluster.assignments.iter();
        let idle = assignments.filter(|(system, assignment)| {
            !self.shared.cluster.systems.contains_key(*system)
                && !assignment.is_in_use()
                && is_owner(system)
        });
        for system in idle.map(|(system, _)| system.clone()).collect::<Vec<_>>() {
            self.remove_record(&RecordKey::Assignment(system));
        }
    }
}

// The records of this node about itself: its offer, its instances, and its archives.

impl Node {
    /// All records of this node about itself must be written again.
    pub(crate) fn own_records_changed(&mut self) {
        self.own_records = OwnRecords::OUTDATED;
        self.confirmations.forget_known();
    }

    /// Writes the changed records of this node about itself.
    pub(crate) fn write_own_records(&mut self) {
        if !self.shared.config.duty.is_core() {
            // Clients of an agent see its instances at once, even without a voter.
            self.show_own_instances();
            return self.send_own_reports();
        }
        // The disk may be an old copy. After quarantine this node knows what the others know of it.
        // Until then its earlier records stay.
        if !self.has_generation || !self.was_released {
            return self.show_own_instances();
        }
        if self.shared.persistence.is_failing() {
            // Ranks keep rising, whoever writes the records.
            self.own_reports.last_number = self.own_reports.last_number.max(self.revision + 1);
            return self.send_own_reports();
        }
        self.revision = self.revision.max(take(&mut self.own_reports).last_number);
        if self.needs_new_writer {
            return;
        }
        if replace(&mut self.own_records.report, ReportIs::Written) != ReportIs::Written {
            self.write_report();
        }
        // The first write under each writer is the report.
        if !self.is_own_record(&RecordKey::Node(self.shared.me, OfNode::Report)) {
            return;
        }
        if take(&mut self.own_records.archives_changed) | self.archives.take_changed() {
            let pages = ArchivePage::pages(self.archives.digests(), self.archives.is_full());
            self.write_pages(OfNode::Archives, pages);
        }
    }

    /// Shows the instances to clients of this node, while the records are still those of its last
    /// generation: no other node knows which of them have ended.
    pub(crate) fn show_own_instances(&mut self) {
        if self.instances.is_adopting() || self.own_records.report != ReportIs::Outdated {
            return;
        }
        self.own_records.report = ReportIs::Shown;
        let me = self.shared.me;
        let mut pages = self.instance_pages();
        for page in 0..PAGES {
            let now = pages.remove(&page).unwrap_or_default();
            if !now.iter().eq(self.shared.cluster.instances_on_page(&me, page)) {
                self.revision += 1;
                let now = Some(now).filter(|now| !now.is_empty()).map(Arc::new);
                let change = self.shared.cluster.set_instances(me, page, now);
                self.follow(change, true);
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
            duty: config.duty,
            build: config.build.clone(),
            routing: self.watch.applied().cloned(),
            offer: self.instances.offer(config),
            tunnel: config.tunnel,
            platform: config.platform.clone(),
            feature_level: config.feature_level,
        }
    }

    /// The instances first, page by page, then the report with their sum: a node that has the
    /// report also has the pages.
    fn write_report(&mut self) {
        let mut report = self.own_report();
        let pages = self.instance_pages();
        let key = RecordKey::Node(self.shared.me, OfNode::Report);
        if !self.is_own_record(&key) && !pages.is_empty() {
            // The first write of a writer must be a report, so this one says that the list is
            // incomplete.
            let adopting = replace(&mut report.offer.adopting, true);
            self.write_own(OfNode::Report, report.clone());
            report.offer.adopting = adopting;
        }
        self.write_pages(OfNode::Instances, pages);
        self.write_own(OfNode::Report, report);
    }

    /// Whether the record that counts for a key was written in this generation, by this writer.
    pub(crate) fn is_own_record(&self, key: &RecordKey) -> bool {
        let generation = self.shared.membership.generation().number;
        let writer = self.shared.state.writer();
        self.shared.state.get(key).is_some_and(|record| {
            let is_current = matches!(record.rank(), Rank::Counted(of, _) if of == generation);
            is_current && record.id().writer == writer
        })
    }

    /// Writes a record of this node about itself, if it differs from the present one.
    pub(crate) fn write_own<T>(&mut self, part: OfNode, value: T)
    where
        T: Serialize + DeserializeOwned + PartialEq + Send + Sync + 'static,
    {
        let key = RecordKey::Node(self.shared.me, part);
        let known = self.shared.state.get(&key).and_then(|record| record.read::<T>().ok());
        if self.is_own_record(&key) && known.is_some_and(|known| *known == value) {
            return;
        }
        // The revision rises with each write, so the later of two records has the higher rank.
        let generation = self.shared.membership.generation().number;
        let rank = Rank::Counted(generation, self.revision + 1);
        match self.shared.state.put(Draft::new(key, rank, value)) {
            Ok(written) => self.apply_written(written),
            // The others know a later generation of this node. Once the node learns of it, it
            // begins the next one.
            Err(StateError::Outranked(_)) => {}
            Err(error) => self.apply_outcome(Err(error)),
        }
    }

    /// Writes the pages of a list. An empty page has no record.
    fn write_pages<T>(&mut self, part: fn(u8) -> OfNode, mut pages: SortedMap<u8, T>)
    where
        T: Serialize + DeserializeOwned + PartialEq + Send + Sync + 'static,
    {
        for page in 0..PAGES {
            match pages.remove(&page) {
                Some(listed) => self.write_own(part(page), listed),
                None => self.remove_record(&RecordKey::Node(self.shared.me, part(page))),
            }
        }
    }
}

/// Changes with every request for another scale, and is the same on every node.
fn request_number(scale: Option<&Scale>) -> u64 {
    let Some(scale) = scale else { return 0 };
    let stamp = scale.record.as_ref().and_then(|record| record.stamp());
    let stamp = stamp.map_or(0, |stamp| stamp.hlc.as_u64());
    mix(&[stamp, scale.offsets as u64])
}

/// The order of decisions about a system: epoch and sequence. If two nodes claimed the same epoch,
/// the first bytes of the owner's key decide, which differ between voters.
fn rank(assignment: &Assignment) -> Rank {
    let epoch = assignment.version.epoch;
    let key = epoch.owner.digest().as_bytes();
    let owner = u64::from(key[0]) << 16 | u64::from(key[1]) << 8 | u64::from(key[2]);
    Rank::Counted(epoch.number << 24 | owner, assignment.version.sequence)
}
