//! Recovery from permanent quorum loss, after an operator forces a new voter set. See "Recovery" in
//! `docs/internals/protocol.md`.
//!
//! The node that forces the new set writes a [`Recovery`] record. The record raises every project's
//! ownership epoch, so that new owner nodes take precedence over any that the lost voters elected.
//! It also lists the writes that the surviving nodes had.
//!
//! A node that missed the recovery may return later with writes that are not on that list. It saves
//! its recent changes as soon as it learns of the new voter set, and then publishes the unlisted
//! ones as [`LateChanges`].

use conduct_model::{RequestId, SortedMap, SortedSet, SpecId, WallTime};
use conduct_scheduler::{SchedulerInput, spec_hash};
use conduct_state::{Record, RecordKey, WriteId};

use crate::cluster::{
    Claim, LateChange, LateChanges, LateOutcome, Object, ObjectRecord, PendingClaim, Recovery,
};
use crate::event::EventKind;
use crate::node::Node;
use crate::persistence::{Entry, KnownChange, PendingRecovery};
use crate::requests::ScaleRequest;
use crate::subnets::{PendingSubnet, SubnetGrant};

/// Object kinds that nodes write automatically rather than at a client's request.
const INTERNAL_KINDS: [&str; 6] = [
    Claim::KIND,
    PendingClaim::KIND,
    SubnetGrant::KIND,
    PendingSubnet::KIND,
    Recovery::KIND,
    LateChanges::KIND,
];

/// Amount added to the epoch of each project's owner when the cluster recovers from quorum loss.
/// The voters that were lost may still be running and electing owners, which raises their epochs
/// too. The gap is large enough that they cannot plausibly catch up. It is 1/16 of the largest jump
/// that nodes accept.
const EPOCH_GAP: u64 = 1 << 16;

/// Maximum number of recent client changes that a node saves when it learns of a recovery from
/// quorum loss. The node later reports those that the recovered cluster missed, and that report
/// must fit in one replicated record.
const CHANGES_MAX: usize = 400;
const DESCRIPTION_BYTES_MAX: usize = 300;

impl Node {
    /// Called after an operator has forced a new voter set. Saves to disk which recovery steps this
    /// node still has to perform. `is_own` is true if the operator ran the command on this node.
    /// `before` is the epoch of the previous voter set.
    pub(crate) fn handle_voters_forced(&mut self, before: u64, is_own: bool) {
        let pending = if is_own {
            PendingRecovery::Forced
        } else if !self.shared.config.node_type.is_core() {
            return;
        } else {
            PendingRecovery::Learned { before, changes: self.latest_changes() }
        };
        self.shared.persistence.write(Entry::Recovery, Some(&pending));
        self.pending_recovery = Some(pending);
    }

    /// Completes recovery from quorum loss on this node by recording the outcome in the replicated
    /// state. Does nothing until the node has synced with a quorum.
    pub(crate) fn continue_recovery(&mut self) {
        if self.pending_recovery.is_none() || self.quarantine_status().is_some() {
            return;
        }

        let latest = self.shared.cluster.objects.get::<Recovery>(Recovery::NAME);
        match (self.pending_recovery.take(), latest) {
            (Some(PendingRecovery::Forced), _) => self.write_recovery(),
            (Some(PendingRecovery::Learned { before, changes }), Some(recovery))
                if recovery.voters_epoch > before =>
            {
                self.write_late_changes(changes, &recovery);
            }
            (pending, _) => return self.pending_recovery = pending,
        }
        self.shared.persistence.write(Entry::Recovery, None::<&()>);
    }

    pub(crate) fn update_scheduler_epoch_floor(&mut self) {
        if let Some(recovery) = self.shared.cluster.objects.get::<Recovery>(Recovery::NAME) {
            self.shared.step_scheduler(SchedulerInput::EpochFloor(recovery.epoch_floor));
        }
    }

    fn write_recovery(&mut self) {
        let known = self.shared.state.vector().iter();
        let recovery = Recovery {
            at: self.shared.now.wall,
            voters_epoch: self.shared.membership.voters().epoch,
            epoch_floor: self.shared.scheduler.highest_epoch_number().saturating_add(EPOCH_GAP),
            known: known.map(|(writer, version)| WriteId::new(writer, version)).collect(),
        };
        self.write_object(Recovery::NAME, &recovery);
    }

    fn write_late_changes(&mut self, mut changes: Vec<KnownChange>, recovery: &Recovery) {
        let known: SortedMap<_, _> =
            recovery.known.iter().map(|write| (write.writer, write.version)).collect();
        let is_new = |write: WriteId| known.get(&write.writer) < Some(&write.version);

        // The recovered cluster's owners replace all assignments, except those of unknown projects.
        let state = &self.shared.state;
        let assignments = self.shared.cluster.assignments.values();
        let applied = assignments.flat_map(|assignment| &assignment.applied_scales);
        let applied: SortedSet<_> = applied.map(|scale| scale.request).collect();
        changes.retain(|change| match change.scale {
            Some((request, load)) if applied.contains(&request) => is_new(load),
            _ => is_new(change.write),
        });
        if changes.is_empty() {
            return;
        }

        let late = |KnownChange { write, at, what, scale }| {
            let is_overridden = |record: &Record| match record.key() {
                RecordKey::Spec(_) | RecordKey::Assignment(_) => false,
                key => state.get(key).is_some_and(|winner| winner.id() != write),
            };
            let outcome = match state.record(write) {
                _ if !state.covers(write) => LateOutcome::Dropped,
                _ if scale.is_some_and(|(request, _)| !applied.contains(&request)) => {
                    LateOutcome::Overridden
                }
                Some(record) if is_overridden(record) => LateOutcome::Overridden,
                _ => LateOutcome::Merged,
            };
            LateChange { at, what, outcome }
        };

        let count = changes.len();
        let late = LateChanges {
            node: self.shared.me,
            recovered_at: recovery.at,
            may_lack_older: count == CHANGES_MAX,
            changes: changes.into_iter().map(late).collect(),
        };
        self.write_object(&format!("{}/{}", recovery.voters_epoch, self.shared.me), &late);
        self.shared.publish(EventKind::LateChanges { count: count as u32 });
    }

    fn write_object<T: Object>(&mut self, name: &str, value: &T) {
        let request = RequestId::from_u128(self.shared.random.next_u64().into());
        self.set_object_unconfirmed(request, name, value);
    }

    /// Returns the latest client changes that this node knows of, oldest first, including those
    /// handled by other nodes. The list is not limited to acknowledged changes, because a node that
    /// crashed may no longer know which ones it acknowledged.
    fn latest_changes(&self) -> Vec<KnownChange> {
        let state = &self.shared.state;
        let records =
            state.records().filter_map(|record| Some((record.id(), self.describe_record(record)?)));
        let mut changes: SortedMap<WriteId, (WallTime, String)> = records.collect();

        // Skip pruned writers, since every member already had their writes.
        let requests =
            self.requests.records().filter(|request| state.vector().covers(request.write));
        for request in requests {
            let what = self.prefix_with_spec(request.spec, &request.description);
            changes.entry(request.write).or_insert((request.at, what));
        }

        let changes = changes.into_iter().map(|(write, (at, mut what))| {
            what.truncate(what.floor_char_boundary(DESCRIPTION_BYTES_MAX));
            KnownChange { write, at, what, scale: None }
        });
        let mut changes: Vec<KnownChange> = changes.chain(self.latest_scales()).collect();
        changes.sort_by_key(|change| (change.at, change.write));
        changes.split_off(changes.len().saturating_sub(CHANGES_MAX))
    }

    fn latest_scales(&self) -> Vec<KnownChange> {
        let cluster = &self.shared.cluster;
        let mut changes = Vec::new();
        for (project, assignment) in &cluster.assignments {
            let Some(record) = self.shared.state.get(&RecordKey::Assignment(project.clone()))
            else {
                continue;
            };
            changes.extend(assignment.applied_scales.iter().filter_map(|applied| {
                let mut specs = cluster.projects.get(project)?.iter();
                let spec = *specs.find(|spec| spec_hash(**spec) == applied.spec)?;
                let request = ScaleRequest { spec, change: applied.change, affinity: None };
                Some(KnownChange {
                    write: record.id(),
                    at: applied.at,
                    what: self.prefix_with_spec(Some(spec), &request.describe()),
                    scale: Some((
                        applied.request,
                        self.shared.state.get(&RecordKey::Spec(spec))?.id(),
                    )),
                })
            }));
        }
        changes
    }

    /// Returns the time and description of the client request that created a record, or `None` for
    /// records that nodes write automatically.
    fn describe_record(&self, record: &Record) -> Option<(WallTime, String)> {
        let description = match record.key() {
            RecordKey::Spec(spec) => self.prefix_with_spec(Some(*spec), "load"),
            RecordKey::Object(kind, name) if !INTERNAL_KINDS.contains(&&**kind) => {
                let is_set = self.shared.payload::<ObjectRecord>(record)?.value.is_some();
                format!("{} {kind} {name}", if is_set { "set" } else { "delete" })
            }
            _ => return None,
        };
        Some((record.stamp()?.hlc.wall(), description))
    }

    fn prefix_with_spec(&self, spec: Option<SpecId>, description: &str) -> String {
        let Some(spec) = spec else {
            return description.to_owned();
        };
        let name = self
            .shared
            .cluster
            .descriptor(&spec)
            .map_or_else(|| "spec".to_owned(), |descriptor| descriptor.display_name());
        format!("{name} {}: {description}", spec.short())
    }
}
