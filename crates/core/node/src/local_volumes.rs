//! Manages the volume copies stored on this node. Executes scheduler commands, handles volume store
//! events, and decides which instances may use each copy.
//!
//! The data on disk is the source of truth. If a volume's data is gone, the node reports the loss,
//! even if its other state still lists the volume.

use conduct_model::runtime::{
    Disk, ReplicationState, RuntimeOrder, SyncState, VolumeEvent, VolumeOrder,
};
use conduct_model::{SortedMap, VolumeCopy, VolumeEpoch, VolumeName};
use conduct_scheduler::{Copies, CopyState, Rejection, Requirements};

use crate::driver::Effect;
use crate::event::EventKind;
use crate::shared::Shared;

#[derive(Default)]
pub(crate) struct LocalVolumes {
    pub(crate) copies: Copies,
}

impl LocalVolumes {
    /// Returns why an instance cannot use its volumes on this node, or `None` if it can. `writers`
    /// describes the live instances that might be using the same volumes. An item is `None` if that
    /// instance's volumes are unknown.
    pub(crate) fn rejection<'a>(
        &self,
        requirements: &Requirements,
        epochs: &SortedMap<VolumeName, VolumeEpoch>,
        mut writers: impl Iterator<Item = Option<&'a Requirements>>,
    ) -> Option<Rejection> {
        let first = requirements.local_volumes().next()?;
        let is_available = |name: &VolumeName| {
            let volume = requirements.volume_id(name);
            epochs.get(name).is_some_and(|&epoch| self.is_usable(&VolumeCopy { volume, epoch }))
        };
        if let Some(missing) = requirements.local_volumes().find(|name| !is_available(name)) {
            return Some(Rejection::VolumeMissing(missing.clone()));
        }

        let used = writers.find_map(|writer| {
            writer.map_or(Some(first), |other| requirements.conflicting_volume(other))
        });
        used.cloned().map(Rejection::VolumeInUse)
    }

    /// Returns whether DRBD has suspended the writes to one of an instance's volumes.
    pub(crate) fn is_suspended(
        &self,
        requirements: &Requirements,
        epochs: &SortedMap<VolumeName, VolumeEpoch>,
    ) -> bool {
        epochs.iter().any(|(name, &epoch)| {
            let copy = self.copies.get(&VolumeCopy { volume: requirements.volume_id(name), epoch });
            copy.and_then(CopyState::replica_state).is_some_and(|state| state.device.is_suspended)
        })
    }

    fn is_usable(&self, copy: &VolumeCopy) -> bool {
        match self.copies.get(copy) {
            Some(CopyState::Replicated(state)) => state.is_serving(),
            state => matches!(state, Some(CopyState::Complete { .. })),
        }
    }

    /// Forwards a scheduler command to the local volume store, and returns whether any local volume
    /// copy changed state. Skips commands that have already run. Also skips those that cannot run
    /// yet, since the scheduler resends them.
    ///
    /// `is_used` takes the epoch that identifies a volume copy, and returns whether an instance may
    /// be writing to that copy.
    pub(crate) fn execute_order(
        &mut self,
        shared: &mut Shared,
        order: VolumeOrder,
        is_used: impl Fn(VolumeEpoch) -> bool,
    ) -> bool {
        let copy = order.copy();
        let next = match (&order, self.copies.get(copy)) {
            (VolumeOrder::Create { .. }, None) => CopyState::Incomplete,
            (VolumeOrder::Send { from, is_final: true, .. }, _) if is_used(*from) => return false,
            (&VolumeOrder::Send { from, is_final, .. }, state)
                if state.is_none_or(|state| {
                    is_final && *state == CopyState::Sent { is_final: false }
                }) =>
            {
                if !self.is_usable(&VolumeCopy { epoch: from, ..copy.clone() }) {
                    let failed = CopyState::failed("the volume is missing on its disk");
                    return self.copies.set(copy, Some(failed));
                }
                CopyState::Sending { is_final }
            }
            (VolumeOrder::Delete { .. }, Some(state))
                if *state != CopyState::Deleting
                    && !(state.is_complete() && is_used(copy.epoch)) =>
            {
                CopyState::Deleting
            }
            (VolumeOrder::Replicate { order, .. }, None)
                if !order.is_primary && order.sync_state == SyncState::Blank =>
            {
                CopyState::Replicated(ReplicationState::default())
            }
            (VolumeOrder::Replicate { .. }, Some(&CopyState::Complete { is_full, .. }))
                if !is_used(copy.epoch) =>
            {
                let mut state = ReplicationState { is_full, ..ReplicationState::default() };
                state.device.disk = Disk::Whole;
                CopyState::Replicated(state)
            }
            // Block instance starts until the store has responded.
            (
                VolumeOrder::Replicate { .. } | VolumeOrder::StopReplication { .. },
                Some(CopyState::Replicated(state)),
            ) => match order {
                VolumeOrder::Replicate { order, .. } if state.order == Some(order) => return false,
                _ => CopyState::Replicated(ReplicationState { order: None, ..state.clone() }),
            },
            _ => return false,
        };

        let has_changed = self.copies.set(copy, Some(next));
        shared.effects.push(Effect::Runtime(RuntimeOrder::Volume(order)));
        has_changed
    }

    /// Applies an event from the volume store. Returns whether the state of any local volume copy
    /// changed.
    pub(crate) fn handle_event(&mut self, shared: &mut Shared, event: VolumeEvent) -> bool {
        use CopyState as S;
        const COMPLETE: CopyState = S::Complete { is_full: false, used_bytes: 0 };
        let (copy, next) = match event {
            VolumeEvent::Found { copies } => {
                for copy in copies {
                    self.copies.set(&copy, Some(COMPLETE));
                }
                return true;
            }
            VolumeEvent::Deleted { copy } => return self.copies.set(&copy, None),
            VolumeEvent::Receiving { copy } => (copy, S::Incomplete),
            VolumeEvent::Complete { copy } => (copy, COMPLETE),
            VolumeEvent::Failed { copy, reason } => (copy, S::failed(&reason)),
            VolumeEvent::Sent { copy } => match self.copies.get(&copy) {
                Some(&S::Sending { is_final }) => (copy, S::Sent { is_final }),
                _ => return false,
            },
            VolumeEvent::ReplicationChanged { copy, .. }
            | VolumeEvent::ReplicationStopped { copy }
                if self.copies.get(&copy) == Some(&S::Deleting) =>
            {
                return false;
            }
            VolumeEvent::ReplicationChanged { copy, state } => {
                let is_full = self.copies.get(&copy).is_some_and(S::is_full);
                let next = S::Replicated(ReplicationState { is_full, ..state }).truncated();
                return self.copies.set(&copy, Some(next));
            }
            VolumeEvent::ReplicationStopped { copy } => {
                let is_full = self.copies.get(&copy).is_some_and(S::is_full);
                return self.copies.set(&copy, Some(S::Complete { is_full, used_bytes: 0 }));
            }
            VolumeEvent::Measured { copy, used_bytes } => {
                let Some(&S::Complete { is_full, .. }) = self.copies.get(&copy) else {
                    return false;
                };
                return self.copies.set(&copy, Some(S::Complete { is_full, used_bytes }));
            }
            VolumeEvent::Full { copy, is_full } => {
                let next = match self.copies.get(&copy) {
                    Some(S::Replicated(state)) => {
                        S::Replicated(ReplicationState { is_full, ..state.clone() })
                    }
                    Some(&S::Complete { used_bytes, .. }) => S::Complete { is_full, used_bytes },
                    _ => return false,
                };
                let has_changed = self.copies.set(&copy, Some(next));
                if has_changed {
                    shared.publish(EventKind::VolumeFull { volume: copy.volume, is_full });
                }
                return has_changed;
            }
        };

        // A node that sends a copy to itself receives both the sender's and the receiver's events,
        // in any order.
        match (self.copies.get(&copy), &next) {
            (Some(S::Deleting), S::Failed(_)) => self.copies.set(&copy, Some(next)),
            (Some(S::Complete { .. } | S::Deleting), _) | (Some(_), S::Incomplete) => false,
            _ => self.copies.set(&copy, Some(next)),
        }
    }
}
