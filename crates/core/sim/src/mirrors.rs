//! A model of DRBD 8.4 with the protocol C and the fencing `resource-and-stonith`, and of the programs that
//! write through it. Daemons take the steps of [`MirrorOrder::next_step`], as real ones do.
//!
//! Like DRBD, the model lets both copies be primary while they are apart, and connects again by itself. A
//! write takes two ticks: one to reach both copies, and one to be synced and acknowledged. A power failure
//! loses what was not synced. The kernel goes on while its daemon is away.

use conduct_model::runtime::{
    Device, Disk, MirrorOrder, MirrorState, MirrorStep, Peer, VolumeEvent,
};
use conduct_model::{InstanceId, VolumeCopy};

use crate::bugs::Bug;
use crate::folders::{Data, Folder, Replica, Session};
use crate::instance::Instance;
use crate::time::{Moment, millis, secs};
use crate::world::{Needs, World};

const TICK: Moment = millis(100);

/// A connection without an answer for so long is lost.
const TIMEOUT: Moment = secs(3);

impl World {
    /// The copies on two machines cannot reach each other, or can again. Their daemons notice nothing.
    pub fn split_copies(&mut self, one: usize, other: usize, is_split: bool) {
        for pair in [(one, other), (other, one)] {
            match is_split {
                true => self.volumes.split.insert(pair),
                false => self.volumes.split.remove(&pair),
            };
            self.disturb(pair.0);
        }
    }

    /// The machines with a mirrored copy that is primary.
    pub fn primaries(&self) -> Vec<usize> {
        let mut nodes = self.everyone();
        let replicas = |node: usize| self.machines[node].volumes.replicas.values();
        nodes.retain(|node| replicas(*node).any(|it| it.device.is_primary));
        nodes
    }

    /// The disk below the mirrored copies of a machine fails until the next boot. DRBD detaches it, and
    /// continues on the other disk without holding any write.
    pub fn fail_replicas(&mut self, node: usize) {
        for copy in self.replicas_of(node) {
            let survivor = self.synced_peer(node, &copy);
            let failed = self.replica(node, &copy);
            failed.disk_before_failure = Some(failed.device.disk);
            failed.device.disk = Disk::Failed;
            let Some((other, its_copy)) = survivor else {
                self.disconnect(node, &copy);
                continue;
            };
            failed.device.peer = Peer::Apart;
            let survivor = self.replica(other, &its_copy);
            survivor.device.peer = Peer::Apart;
            survivor.device.has_newer_data = !survivor.device.is_primary;
            (survivor.is_ahead, survivor.has_diverged) = (true, true);
        }
    }

    /// The disk below the mirrored copies of a machine hangs, or works again.
    pub fn stall_replicas(&mut self, node: usize, is_stalled: bool) {
        for copy in self.replicas_of(node) {
            self.replica(node, &copy).device.is_stalled = is_stalled;
        }
    }

    /// Whether a program that writes to this copy now would learn that its write is safe.
    pub(crate) fn can_acknowledge(&self, node: usize, copy: &VolumeCopy) -> bool {
        self.writer(node, copy).is_some() && self.can_write(node, copy)
    }

    // The daemon.

    pub(crate) fn mirror(&mut self, node: usize, copy: &VolumeCopy, order: MirrorOrder) {
        if !std::mem::replace(&mut self.volumes.is_ticking, true) {
            self.plan_tick();
        }
        if !self.machines[node].volumes.replicas.contains_key(copy)
            && let Err(why) = self.create_replica(node, copy, order)
        {
            let failed = VolumeEvent::Failed { copy: copy.clone(), why: why.to_owned() };
            return self.report_volume(node, failed);
        }
        let replica = self.replica(node, copy);
        (replica.order, replica.reported) = (Some(order), None);
    }

    fn create_replica(
        &mut self,
        node: usize,
        copy: &VolumeCopy,
        order: MirrorOrder,
    ) -> Result<(), &'static str> {
        let existing = self.machines[node].volumes.folders.get(copy).map(|it| it.data);
        if existing.is_none() {
            self.write_folder(node, copy, Folder { is_complete: false, data: Data::Empty })?;
        }
        self.volumes.count += 1;
        let (family, synced) = (self.volumes.count, existing.unwrap_or(Data::Empty));
        let settled = self.volumes.settled(synced);
        self.volumes.acknowledged.insert(family, settled);
        let disk = match existing {
            Some(_) if order.may_write_alone() => Disk::Whole,
            Some(_) => Disk::Failed,
            None => Disk::Incomplete,
        };
        let (reserved_bytes, size_bytes) = (order.size_bytes, order.size_bytes);
        let device = Device { disk, reserved_bytes, size_bytes, ..Device::default() };
        let (session, pending, order, reported) = Default::default();
        let new = Replica {
            family,
            synced,
            has_diverged: false,
            is_ahead: disk == Disk::Whole,
            disk_before_failure: None,
            device,
            session,
            pending,
            order,
            reported,
        };
        self.machines[node].volumes.replicas.insert(copy.clone(), new);
        Ok(())
    }

    pub(crate) fn unmirror(&mut self, node: usize, copy: &VolumeCopy) {
        self.release_replica(node, copy);
        let store = &mut self.machines[node].volumes;
        if store.folders.get(copy).is_some_and(|it| it.is_complete) {
            store.replicas.remove(copy);
            self.report_volume(node, VolumeEvent::Unmirrored { copy: copy.clone() });
        }
    }

    pub(crate) fn release_replica(&mut self, node: usize, copy: &VolumeCopy) {
        if let Some(replica) = self.machines[node].volumes.replicas.get_mut(copy) {
            (replica.order, replica.reported) = (None, None);
            while let Some(step) = MirrorOrder::RELEASE.next_step(&self.replica(node, copy).device)
            {
                self.take_step(node, copy, MirrorOrder::RELEASE, step);
            }
        }
    }

    /// A daemon starts, and knows no order.
    pub(crate) fn open_replicas(&mut self, node: usize) {
        for copy in self.replicas_of(node) {
            let replica = self.replica(node, &copy);
            (replica.order, replica.reported) = (None, None);
            self.report_replica(node, &copy);
        }
    }

    fn tend(&mut self, node: usize, copy: &VolumeCopy) {
        self.report_replica(node, copy);
        let Replica { order, device, .. } = *self.replica(node, copy);
        if let Some(order) = order
            && let Some(step) = order.next_step(&device)
            && (step != MirrorStep::Unmount || self.now >= self.volumes.flushed_at)
        {
            self.take_step(node, copy, order, step);
        }
    }

    fn report_replica(&mut self, node: usize, copy: &VolumeCopy) {
        let replica = self.replica(node, copy);
        let state =
            MirrorState { order: replica.order, device: replica.device, ..MirrorState::default() };
        if replica.reported.replace(state.clone()).as_ref() != Some(&state) {
            self.report_volume(node, VolumeEvent::Mirrored { copy: copy.clone(), state });
        }
    }

    fn take_step(&mut self, node: usize, copy: &VolumeCopy, order: MirrorOrder, step: MirrorStep) {
        let is_killing = matches!(step, MirrorStep::Evict | MirrorStep::Unmount);
        while let Some(instance) = self.writer(node, copy).filter(|_| is_killing) {
            self.send_sigkill(node, instance);
        }
        let data = self.volumes.settled(self.machines[node].volumes.folders[copy].data);
        let replica = self.replica(node, copy);
        let (device, family) = (&mut replica.device, replica.family);
        match step {
            MirrorStep::Disconnect => self.disconnect(node, copy),
            MirrorStep::Connect => device.link = Some(order.link),
            MirrorStep::Promote { .. } => {
                (device.is_primary, device.disk) = (true, Disk::Whole);
                replica.is_ahead |= device.peer != Peer::InSync;
                replica.has_diverged |= device.peer != Peer::InSync;
                let latest = self.volumes.acknowledged[&family];
                self.volumes.promotions.push((copy.clone(), data, latest));
                self.coverage.count("mirror promoted");
            }
            MirrorStep::Resume | MirrorStep::Evict => {
                (device.is_suspended, replica.has_diverged) = (false, true);
                replica.is_ahead = true;
                if step == MirrorStep::Evict {
                    self.coverage.count("primary evicted");
                }
                self.finish_write(node, copy);
            }
            MirrorStep::Flush => {
                device.disk = Disk::Whole;
                self.folder(node, copy).is_complete = true;
            }
            MirrorStep::Mount => device.is_mounted = true,
            MirrorStep::Unmount => (device.is_mounted, replica.pending) = (false, None),
            MirrorStep::Demote => device.is_primary = false,
            MirrorStep::Reserve => device.reserved_bytes = order.size_bytes,
            MirrorStep::Grow => device.size_bytes = order.size_bytes,
        }
    }

    // The kernel.

    fn plan_tick(&mut self) {
        self.plan(self.now + TICK, 0, Needs::Nothing, |world, _| {
            world.plan_tick();
            for node in world.everyone() {
                for copy in world.replicas_of(node) {
                    if world.is_running(node) {
                        world.keep_session(node, &copy);
                        world.write_through(node, &copy);
                    }
                    if world.machines[node].is_awake() {
                        world.tend(node, &copy);
                    }
                }
            }
        });
    }

    /// The machine has lost power.
    pub(crate) fn lose_devices(&mut self, node: usize) {
        let trusts_old_metadata = self.bugs.has(Bug::UnverifiedPrimary);
        let store = &mut self.machines[node].volumes;
        for (copy, replica) in &mut store.replicas {
            let Device { reserved_bytes, size_bytes, is_primary, has_newer_data, .. } =
                replica.device;
            let disk = match replica.disk_before_failure.take().unwrap_or(replica.device.disk) {
                Disk::Whole if !replica.is_ahead && !trusts_old_metadata => Disk::Unverified,
                Disk::Unflushed => Disk::Incomplete,
                disk => disk,
            };
            replica.device =
                Device { disk, reserved_bytes, size_bytes, has_newer_data, ..Device::default() };
            (replica.session, replica.pending) = (None, None);
            replica.has_diverged |= is_primary;
            store.folders.entry(copy.clone()).and_modify(|it| it.data = replica.synced);
        }
    }

    fn keep_session(&mut self, node: usize, copy: &VolumeCopy) {
        let (now, peer) = (self.now, self.live_peer(node, copy));
        let Some(session) = &mut self.replica(node, copy).session else {
            return self.connect_copies(node, copy);
        };
        let Some((other, its_copy)) = peer else {
            if now.since(session.heard) >= TIMEOUT {
                self.lose_session(node, copy);
            }
            return;
        };
        session.heard = now;
        session.resync_ticks = session.resync_ticks.map(|it| it.saturating_sub(1));
        if session.resync_ticks.take_if(|it| *it == 0).is_some() {
            let (data, synced) = (self.folder(node, copy).data, self.replica(node, copy).synced);
            if !self.bugs.has(Bug::SkippedResync) {
                (self.folder(other, &its_copy).data, self.replica(other, &its_copy).synced) =
                    (data, synced);
            }
            self.replica(other, &its_copy).device.disk = Disk::Unflushed;
            for (node, copy) in [(node, copy), (other, &its_copy)] {
                let replica = self.replica(node, copy);
                (replica.device.peer, replica.has_diverged) = (Peer::InSync, false);
                (replica.is_ahead, replica.device.has_newer_data) = (false, false);
            }
        }
        let is_primary = self.replica(other, &its_copy).device.is_primary;
        self.replica(node, copy).device.is_peer_primary = is_primary;
    }

    fn connect_copies(&mut self, node: usize, copy: &VolumeCopy) {
        let own = self.replica(node, copy).clone();
        let mut others = self.everyone().into_iter().filter(|it| self.are_copies_joined(node, *it));
        let found = others.find_map(|other| {
            let mut all = self.machines[other].volumes.replicas.iter();
            let found = all.find(|(its_copy, it)| {
                its_copy.volume == copy.volume
                    && it.session.is_none()
                    && it.device.link.is_some_and(|it| Some(it) == own.device.link)
            });
            found.map(|(copy, it)| (other, copy.clone(), it.clone()))
        });
        let Some((other, its_copy, peer)) = found else { return };
        let ends = [(node, copy, &own), (other, &its_copy, &peer)];
        let rank =
            |it: &Replica| (it.device.disk == Disk::Whole, it.has_diverged, it.device.is_primary);
        let [source, target] = if rank(&own) >= rank(&peer) { ends } else { [ends[1], ends[0]] };
        let is_equal =
            matches!(target.2.device.disk, Disk::Whole | Disk::Unflushed) && !source.2.has_diverged;
        if source.2.device.disk != Disk::Whole || target.2.device.is_primary {
            return ends.into_iter().for_each(|(node, copy, _)| self.disconnect(node, copy));
        }
        self.volumes.count += 1;
        let ticks = self.machines[node].dice.within(2..30);
        for ((node, copy, _), (other, its_copy, peer)) in [(source, target), (target, source)] {
            let resync_ticks = (!is_equal && node == source.0).then_some(ticks);
            let (id, heard) = (self.volumes.count, self.now);
            let replica = self.replica(node, copy);
            replica.session =
                Some(Session { id, peer: (other, its_copy.clone()), heard, resync_ticks });
            replica.family = source.2.family;
            replica.device.peer =
                if is_equal { Peer::InSync } else { Peer::Copying { percent: 0 } };
            replica.device.is_peer_primary = peer.device.is_primary;
            replica.device.is_suspended &= !is_equal;
        }
        if !is_equal {
            self.replica(target.0, target.1).device.disk = Disk::Incomplete;
            self.folder(target.0, target.1).is_complete = false;
        }
    }

    /// The other side learns of it at once, if it can be reached.
    fn disconnect(&mut self, node: usize, copy: &VolumeCopy) {
        if let Some((other, its_copy)) = self.live_peer(node, copy) {
            self.lose_session(other, &its_copy);
        }
        self.lose_session(node, copy);
        self.replica(node, copy).device.link = None;
    }

    fn lose_session(&mut self, node: usize, copy: &VolumeCopy) {
        let is_fenced = !self.bugs.has(Bug::NoFencing);
        let Replica { device, session, .. } = self.replica(node, copy);
        let holds_writes = device.is_primary && device.peer == Peer::InSync && is_fenced;
        device.is_suspended |= holds_writes;
        (*session, device.peer, device.is_peer_primary) = (None, Peer::Apart, false);
        if holds_writes {
            self.coverage.count("writes held");
        }
    }

    // The programs.

    fn write_through(&mut self, node: usize, copy: &VolumeCopy) {
        if self.replica(node, copy).pending.is_some() {
            return self.finish_write(node, copy);
        }
        let device = self.replica(node, copy).device;
        let is_open = device.is_mounted && !device.is_suspended;
        let Some(instance) = self.writer(node, copy).filter(|_| is_open) else { return };
        let Some((disk, stored)) = self.working_disk(node, copy) else { return };
        self.volumes.count += 1;
        let write = self.volumes.count;
        let before = std::mem::replace(&mut self.folder(disk, &stored).data, Data::Written(write));
        if let Data::Written(before) = before {
            self.volumes.previous.insert(write, before);
        }
        self.volumes.unacknowledged.insert(write, self.volumes.settled(before));
        self.replica(node, copy).pending = Some((write, instance));
        if let Some((other, its_copy)) = self.synced_peer(node, copy) {
            self.folder(other, &its_copy).data = Data::Written(write);
        }
    }

    fn finish_write(&mut self, node: usize, copy: &VolumeCopy) {
        let pending = self.replica(node, copy).pending;
        let Some((write, instance)) = pending.filter(|_| self.can_write(node, copy)) else {
            return;
        };
        let data = Data::Written(write);
        if let Some((other, its_copy)) = self.synced_peer(node, copy) {
            self.folder(other, &its_copy).data = data;
            if !self.bugs.has(Bug::UnsyncedMirror) {
                self.replica(other, &its_copy).synced = data;
            }
        }
        self.replica(node, copy).pending = None;
        let (disk, stored) = self.working_disk(node, copy).expect("it can write");
        let replica = self.replica(disk, &stored);
        replica.synced = data;
        replica.has_diverged |= replica.device.peer != Peer::InSync;
        let family = replica.family;
        if !self.instance(node, instance).is_some_and(Instance::is_running) {
            return;
        }
        let history = &mut self.volumes;
        let before = history.unacknowledged.remove(&write).expect("it was pending");
        let expected = history.acknowledged.insert(family, data).expect("families are known");
        history.acknowledgements.push((copy.clone(), before, expected));
        history.written_at.insert(copy.volume.clone(), self.now);
        let latest = history.latest.entry(copy.volume.clone()).or_insert(Data::Empty);
        if before == *latest || before == Data::Restored {
            *latest = data;
        }
    }

    /// A primary that has not noticed the loss of its mirror yet waits for it.
    fn can_write(&self, node: usize, copy: &VolumeCopy) -> bool {
        let device = self.machines[node].volumes.replicas[copy].device;
        self.is_running(node)
            && device.is_primary
            && !device.is_suspended
            && self.working_disk(node, copy).is_some()
            && (device.peer == Peer::Apart || self.live_peer(node, copy).is_some())
    }

    /// The copy that stores the writes of a primary: its own, or its peer's after a disk failure.
    fn working_disk(&self, node: usize, copy: &VolumeCopy) -> Option<(usize, VolumeCopy)> {
        let device = self.machines[node].volumes.replicas[copy].device;
        match device.disk {
            Disk::Whole if !device.is_stalled => Some((node, copy.clone())),
            Disk::Failed => self.live_peer(node, copy),
            _ => None,
        }
    }

    fn writer(&self, node: usize, copy: &VolumeCopy) -> Option<InstanceId> {
        self.machines[node].running().find(|(_, it)| it.volumes.contains(copy)).map(|(id, _)| id)
    }

    // Queries.

    fn is_running(&self, node: usize) -> bool {
        self.machines[node].is_powered && !self.machines[node].is_suspended()
    }

    fn are_copies_joined(&self, one: usize, other: usize) -> bool {
        one != other
            && self.is_running(one)
            && self.is_running(other)
            && self.network.are_linked(one, other)
            && !self.volumes.split.contains(&(one, other))
    }

    /// The other end of a connection that works at this moment.
    fn live_peer(&self, node: usize, copy: &VolumeCopy) -> Option<(usize, VolumeCopy)> {
        let session = self.machines[node].volumes.replicas[copy].session.as_ref()?;
        let (other, its_copy) = &session.peer;
        let its_session = self.machines[*other].volumes.replicas.get(its_copy)?.session.as_ref()?;
        (its_session.id == session.id && self.are_copies_joined(node, *other))
            .then(|| session.peer.clone())
    }

    fn synced_peer(&self, node: usize, copy: &VolumeCopy) -> Option<(usize, VolumeCopy)> {
        let is_in_sync = self.machines[node].volumes.replicas[copy].device.peer == Peer::InSync;
        self.live_peer(node, copy).filter(|_| is_in_sync)
    }

    fn replicas_of(&self, node: usize) -> Vec<VolumeCopy> {
        self.machines[node].volumes.replicas.keys().cloned().collect()
    }

    fn replica(&mut self, node: usize, copy: &VolumeCopy) -> &mut Replica {
        self.machines[node].volumes.replicas.get_mut(copy).expect("the copy is mirrored")
    }

    fn folder(&mut self, node: usize, copy: &VolumeCopy) -> &mut Folder {
        self.machines[node].volumes.folders.get_mut(copy).expect("each replica has a folder")
    }
}
