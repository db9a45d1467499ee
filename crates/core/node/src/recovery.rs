//! Recovery from a lost majority: what follows when an operator forces new voters. See "Recovery" in
//! `docs/protocol.md`.
//!
//! The node that forced them writes a [`Recovery`]. It lifts the epochs of all owners above those that the
//! lost voters may still use, and it says which writes the survivors had. A node that learns of the forced
//! voters notes its latest changes first. Those that the survivors did not have are its [`LateChanges`].

use conduct_model::{BundleId, RequestId, SortedMap, Wall};
use conduct_scheduler::SchedulerInput;
use conduct_state::{OfBundle, Record, RecordKey, WriteId};

use crate::cluster::{
    Claim, LateChange, LateChanges, LateOutcome, Object, PendingClaim, Recovery, SetObject,
};
use crate::event::EventKind;
use crate::node::Node;
use crate::persistence::{Entry, KnownChange, PendingRecovery};
use crate::subnets::{PendingSubnet, SubnetGrant};

/// Objects that nodes write by themselves.
const OWN_KINDS: [&str; 6] = [
    Claim::KIND,
    PendingClaim::KIND,
    SubnetGrant::KIND,
    PendingSubnet::KIND,
    Recovery::KIND,
    LateChanges::KIND,
];

/// The lost voters cannot change the owner of one system so often before they are found. Nodes believe a
/// step that is 16 times as large.
const EPOCH_GAP: u64 = 1 << 16;

/// A node notes at most this many of its latest changes. They fit into one record.
const CHANGES_MAX: usize = 400;
const WHAT_BYTES_MAX: usize = 300;

impl Node {
    /// This node has forced new voters, or has learned of forced ones while it knew those of `before`.
    pub(crate) fn voters_forced(&mut self, before: u64, is_own: bool) {
        let pending = match is_own {
            true => PendingRecovery::Forced,
            false if !self.shared.config.duty.is_core() => return,
            false => PendingRecovery::Learned { before, changes: self.latest_changes() },
        };
        self.shared.persistence.write(Entry::Recovery, Some(&pending));
        self.pending_recovery = Some(pending);
    }

    /// Writes what this node owes after a recovery, as soon as it has the state of a quorum.
    pub(crate) fn continue_recovery(&mut self) {
        if self.pending_recovery.is_none() || self.quarantined().is_some() {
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
            recovery.known.iter().map(|it| (it.writer, it.version)).collect();
        changes.retain(|it| known.get(&it.write.writer) < Some(&it.write.version));
        if changes.is_empty() {
            return;
        }
        let state = &self.shared.state;
        let late = |KnownChange { write, at, what }| {
            let is_overridden = |record: &Record| match record.key() {
                RecordKey::Bundle(_, OfBundle::Load) => false,
                RecordKey::Bundle(..) => !state.is_in_force(record),
                key => state.get(key).is_some_and(|counting| counting.id() != write),
            };
            let outcome = match state.record(write) {
                _ if !state.covers(write) => LateOutcome::Dropped,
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
        let request = RequestId::from_u128(self.shared.random.bits().into());
        self.set_for_owner(request, name, value);
    }

    /// The requests through this node, and those of other nodes that it has records of. Oldest first.
    /// After a crash a node may not know which of them it has acknowledged.
    fn latest_changes(&self) -> Vec<KnownChange> {
        let state = &self.shared.state;
        let records = state.records().filter_map(|it| Some((it.id(), self.describe(it)?)));
        let mut changes: SortedMap<WriteId, (Wall, String)> = records.collect();
        // All members had the writes of a forgotten writer.
        let requests = self.requests.records().filter(|it| state.vector().covers(it.write));
        for request in requests {
            let what = self.about(request.bundle, &request.what);
            changes.entry(request.write).or_insert((request.at, what));
        }
        let changes = changes.into_iter().map(|(write, (at, mut what))| {
            what.truncate(what.floor_char_boundary(WHAT_BYTES_MAX));
            KnownChange { write, at, what }
        });
        let mut changes: Vec<KnownChange> = changes.collect();
        changes.sort_by_key(|it| (it.at, it.write));
        changes.split_off(changes.len().saturating_sub(CHANGES_MAX))
    }

    /// When a client asked for a record, and what for. `None` for records that nodes write by themselves.
    fn describe(&self, record: &Record) -> Option<(Wall, String)> {
        let what = match record.key() {
            RecordKey::Bundle(bundle, OfBundle::Load) => self.about(Some(*bundle), "load"),
            RecordKey::Bundle(bundle, OfBundle::Scale) => {
                self.about(Some(*bundle), &format!("scale to {}", record.amount()))
            }
            RecordKey::Bundle(bundle, _) => {
                self.about(Some(*bundle), &format!("scale by {:+}", record.amount()))
            }
            RecordKey::Object(kind, name) if !OWN_KINDS.contains(&&**kind) => {
                let is_set = self.shared.payload::<SetObject>(record)?.value.is_some();
                format!("{} {kind} {name}", if is_set { "set" } else { "delete" })
            }
            _ => return None,
        };
        Some((record.stamp()?.hlc.wall(), what))
    }

    fn about(&self, bundle: Option<BundleId>, what: &str) -> String {
        let Some(bundle) = bundle else {
            return what.to_owned();
        };
        let name = self.shared.cluster.descriptor(&bundle).map_or("bundle", |it| &it.name);
        format!("{name} {}: {what}", bundle.short())
    }
}
