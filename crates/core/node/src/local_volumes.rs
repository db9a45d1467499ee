//! The copies of volumes on this node: orders of owners, events of the store, and which instances
//! may use them.
//!
//! The disk is the only record of a copy. So a node that has lost its volumes reports that, whatever
//! its other state says.

use conduct_model::runtime::{Disk, MirrorState, RuntimeOrder, Standing, VolumeEvent, VolumeOrder};
use conduct_model::{SortedMap, VolumeCopy, VolumeEpoch, VolumeId, VolumeName};
use conduct_scheduler::{Copies, CopyState, Rejection, Requirements};

use crate::driver::Effect;
use crate::event::EventKind;
use crate::shared::Shared;

#[derive(Default)]
pub(crate) struct LocalVolumes {
    pub(crate) copies: Copies,
}

impl LocalVolumes {
    /// Why an instance may not use these copies. `writers` are the instances that have not ended;
    /// `None` stands for one whose volumes are unknown.
    pub(crate) fn rejection<'a>(
        &self,
        requirements: &Requirements,
        epochs: &SortedMap<VolumeName, VolumeEpoch>,
        mut writers: impl Iterator<Item = Option<&'a Requirements>>,
    ) -> Option<Rejection> {
        let first = &requirements.volumes.first()?.name;
        let is_here = |name: &VolumeName| {
            let volume = VolumeId { system: requirements.system.name.clone(), name: name.clone() };
            epochs.get(name).is_some_and(|&epoch| self.has(&VolumeCopy { volume, epoch }))
        };
        if let Some(missing) = requirements.volumes.iter().find(|it| !is_here(&it.name)) {
            return Some(Rejection::VolumeMissing(missing.name.clone()));
        }
        let used = writers.find_map(|it| it.map_or(Some(first), |it| requirements.conflict(it)));
        used.cloned().map(Rejection::VolumeInUse)
    }

    fn has(&self, copy: &VolumeCopy) -> bool {
        match self.copies.get(copy) {
            Some(CopyState::Mirrored(state)) => state.is_serving(),
            state => matches!(state, Some(CopyState::Complete { .. })),
        }
    }

    /// Passes an order to the store, unless it is done or has to wait: the owner repeats it. `is_used`
    /// says whether an instance may write to the copy of an epoch. Returns whether the copies changed.
    pub(crate) fn obey(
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
                if state
                    .is_none_or(|it| is_final && *it == CopyState::Sent { is_final: false }) =>
            {
                if !self.has(&VolumeCopy { epoch: from, ..copy.clone() }) {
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
            (VolumeOrder::Mirror { order, .. }, None)
                if !order.is_primary && order.standing == Standing::Blank =>
            {
                CopyState::Mirrored(MirrorState::default())
            }
            (VolumeOrder::Mirror { .. }, Some(&CopyState::Complete { is_full }))
                if !is_used(copy.epoch) =>
            {
                let mut state = MirrorState { is_full, ..MirrorState::default() };
                state.device.disk = Disk::Whole;
                CopyState::Mirrored(state)
            }
            // No instance starts until the store has answered.
            (
                VolumeOrder::Mirror { .. } | VolumeOrder::Unmirror { .. },
                Some(CopyState::Mirrored(state)),
            ) => match order {
                VolumeOrder::Mirror { order, .. } if state.order == Some(order) => return false,
                _ => CopyState::Mirrored(MirrorState { order: None, ..state.clone() }),
            },
            _ => return false,
        };
        let has_changed = self.copies.set(copy, Some(next));
        shared.effects.push(Effect::Runtime(RuntimeOrder::Volume(order)));
        has_changed
    }

    /// Returns whether the copies changed.
    pub(crate) fn handle_event(&mut self, shared: &mut Shared, event: VolumeEvent) -> bool {
        use CopyState as S;
        const COMPLETE: CopyState = S::Complete { is_full: false };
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
            VolumeEvent::Failed { copy, why } => (copy, S::failed(&why)),
            VolumeEvent::Sent { copy } => match self.copies.get(&copy) {
                Some(&S::Sending { is_final }) => (copy, S::Sent { is_final }),
                _ => return false,
            },
            VolumeEvent::Mirrored { copy, .. } | VolumeEvent::Unmirrored { copy }
                if self.copies.get(&copy) == Some(&S::Deleting) =>
            {
                return false;
            }
            VolumeEvent::Mirrored { copy, state } => {
                let is_full = self.copies.get(&copy).is_some_and(S::is_full);
                let next = S::Mirrored(MirrorState { is_full, ..state }).shortened();
                return self.copies.set(&copy, Some(next));
            }
            VolumeEvent::Unmirrored { copy } => {
                let is_full = self.copies.get(&copy).is_some_and(S::is_full);
                return self.copies.set(&copy, Some(S::Complete { is_full }));
            }
            VolumeEvent::Full { copy, is_full } => {
                let next = match self.copies.get(&copy) {
                    Some(S::Mirrored(it)) => S::Mirrored(MirrorState { is_full, ..it.clone() }),
                    Some(S::Complete { .. }) => S::Complete { is_full },
                    _ => return false,
                };
                let has_changed = self.copies.set(&copy, Some(next));
                if has_changed {
                    shared.publish(EventKind::VolumeFull { volume: copy.volume, is_full });
                }
                return has_changed;
            }
        };
        // A node that sends a copy to itself gets the events of both sides, in any order.
        match (self.copies.get(&copy), &next) {
            (Some(S::Deleting), S::Failed(_)) => self.copies.set(&copy, Some(next)),
            (Some(S::Complete { .. } | S::Deleting), _) | (Some(_), S::Incomplete) => false,
            _ => self.copies.set(&copy, Some(next)),
        }
    }
}
