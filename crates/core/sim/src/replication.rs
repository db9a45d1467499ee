//! A model of DRBD 8.4 with protocol C and `resource-and-stonith` fencing, and of the applications
//! that write to it. Simulated daemons follow [`ReplicationOrder::next_step`], like real ones.
//!
//! Like DRBD, the model allows both copies to be primary while disconnected, and reconnects
//! automatically. A write takes two ticks: one to reach both copies, and one to be synced and
//! acknowledged. A power failure discards unsynced writes. The kernel keeps replicating while the
//! daemon is down.

use conduct_model::runtime::{
    ComponentKind, Device, Disk, Peer, ReplicationOrder, ReplicationState, ReplicationStep,
    VolumeEvent,
};
use conduct_model::{InstanceId, VolumeCopy};

use crate::bugs::Bug;
use crate::instance::Instance;
use crate::time::{SimTime, millis, secs};
use crate::volume_store::{Data, Directory, Replica, Session};
use crate::world::{Requires, World};

const TICK: SimTime = millis(100);

/// Size of a volume without a limit when its replication starts.
const INITIAL_BYTES: u64 = 4 << 20;

/// How long a DRBD peer may be silent before the connection is dropped.
const TIMEOUT: SimTime = secs(3);

impl World {
    /// Breaks or restores the replication link between two machines, without affecting the
    /// connection between their daemons.
    pub fn partition_replicas(&mut self, one: usize, other: usize, is_partitioned: bool) {
        for pair in [(one, other), (other, one)] {
            if is_partitioned {
                self.volumes.broken_links.insert(pair)
            } else {
                self.volumes.broken_links.remove(&pair)
            };
            self.record_disruption(pair.0);
        }
    }

    /// Returns the machines that are primary for a replicated volume.
    pub fn primaries(&self) -> Vec<usize> {
        let mut nodes = self.all_nodes();
        let replicas = |node: usize| self.machines[node].volumes.replicas.values();
        nodes.retain(|node| replicas(*node).any(|replica| replica.device.is_primary));
        nodes
    }

    /// Fails the backing disk of the machine's replicated volumes until the next boot. DRBD
    /// detaches the disk and continues on the peer's disk without suspending writes.
    pub fn fail_replicas(&mut self, node: usize) {
        for copy in self.replicas_of(node) {
            let survivor = self.synced_peer(node, &copy);
            let failed = self.replica(node, &copy);
            failed.disk_before_failure = Some(failed.device.disk);
            failed.device.disk = Disk::Failed;
            let Some((other, peer_copy)) = survivor else {
                self.disconnect(node, &copy);
                continue;
            };

            failed.device.peer = Peer::Disconnected;
            let survivor = self.replica(other, &peer_copy);
            survivor.device.peer = Peer::Disconnected;
            survivor.device.has_newer_data = !survivor.device.is_primary;
            survivor.is_ahead = true;
            survivor.has_diverged = true;
        }
    }

    /// Stalls or resumes the backing disk of the machine's replicated volumes.
    pub fn stall_replicas(&mut self, node: usize, is_stalled: bool) {
        for copy in self.replicas_of(node) {
            self.replica(node, &copy).device.is_stalled = is_stalled;
        }
    }

    /// Whether an application is writing to this volume copy and would currently get its writes
    /// acknowledged.
    pub(crate) fn can_acknowledge(&self, node: usize, copy: &VolumeCopy) -> bool {
        self.writer(node, copy).is_some() && self.can_write(node, copy)
    }

    // Daemon side.

    pub(crate) fn configure_replication(
        &mut self,
        node: usize,
        copy: &VolumeCopy,
        order: ReplicationOrder,
    ) {
        if let Some(error) = self.volumes.setup_error {
            let mut state = ReplicationState {
                order: Some(order),
                problem: Some(error.into()),
                ..ReplicationState::default()
            };
            state.device.disk = Disk::Whole;
            return self.report_volume(
                node,
                VolumeEvent::ReplicationChanged { copy: copy.clone(), state },
            );
        }
        if !std::mem::replace(&mut self.volumes.is_ticking, true) {
            self.schedule_drbd_tick();
        }
        if !self.machines[node].volumes.replicas.contains_key(copy)
            && let Err(reason) = self.create_replica(node, copy, order)
        {
            let failed = VolumeEvent::Failed { copy: copy.clone(), reason: reason.to_owned() };
            return self.report_volume(node, failed);
        }

        let replica = self.replica(node, copy);
        replica.order = Some(order);
        replica.reported = None;
    }

    fn create_replica(
        &mut self,
        node: usize,
        copy: &VolumeCopy,
        order: ReplicationOrder,
    ) -> Result<(), &'static str> {
        let existing = self.machines[node].volumes.dirs.get(copy).map(|stored| stored.data);
        if existing.is_none() {
            self.write_dir(node, copy, Directory { is_complete: false, data: Data::Empty })?;
        }

        self.volumes.last_id += 1;
        let lineage = self.volumes.last_id;
        let synced = existing.unwrap_or(Data::Empty);
        let acknowledged = self.volumes.acknowledged_part(synced);
        self.volumes.acknowledged.insert(lineage, acknowledged);

        let disk = match existing {
            Some(_) if order.may_write_alone() => Disk::Whole,
            Some(_) => Disk::Failed,
            None => Disk::Incomplete,
        };
        let size_bytes =
            existing.map_or(order.size_bytes, |_| order.limit_bytes.unwrap_or(INITIAL_BYTES));
        let device = Device {
            disk,
            reserved_bytes: size_bytes,
            device_bytes: size_bytes,
            size_bytes,
            ..Device::default()
        };
        let (session, pending, order, reported) = Default::default();
        let new = Replica {
            lineage,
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

    pub(crate) fn disable_replication(&mut self, node: usize, copy: &VolumeCopy) {
        self.release_replica(node, copy);
        let store = &mut self.machines[node].volumes;
        if store.dirs.get(copy).is_some_and(|stored| stored.is_complete) {
            store.replicas.remove(copy);
            self.report_volume(node, VolumeEvent::ReplicationStopped { copy: copy.clone() });
        }
    }

    pub(crate) fn release_replica(&mut self, node: usize, copy: &VolumeCopy) {
        if let Some(replica) = self.machines[node].volumes.replicas.get_mut(copy) {
            replica.order = None;
            replica.reported = None;
            while let Some(step) =
                ReplicationOrder::RELEASE.next_step(&self.replica(node, copy).device)
            {
                self.execute_replication_step(node, copy, ReplicationOrder::RELEASE, step);
            }
        }
    }

    /// Simulates daemon startup for replicated volumes: clears the replication commands that the
    /// previous daemon received, and reports the state of each volume copy.
    pub(crate) fn open_replicas(&mut self, node: usize) {
        for copy in self.replicas_of(node) {
            let replica = self.replica(node, &copy);
            replica.order = None;
            replica.reported = None;
            self.report_replica(node, &copy);
        }
    }

    fn reconcile_replica(&mut self, node: usize, copy: &VolumeCopy) {
        self.report_replica(node, copy);
        let Replica { order, device, .. } = *self.replica(node, copy);
        let device = Device { wanted_bytes: self.volumes.wanted_bytes, ..device };
        if let Some(order) = order
            && self.has_drbd(node)
            && let Some(step) = order.next_step(&device)
            && !(matches!(step, ReplicationStep::Reserve { .. })
                && self.volumes.full_disks.contains(&node))
            && (step != ReplicationStep::Unmount || self.now >= self.volumes.flushed_at)
        {
            self.execute_replication_step(node, copy, order, step);
        }
    }

    fn report_replica(&mut self, node: usize, copy: &VolumeCopy) {
        let problem = (!self.has_drbd(node)).then(|| "the drbd kernel module is missing".into());
        let replica = self.replica(node, copy);
        let state = ReplicationState {
            problem,
            order: replica.order,
            device: replica.device,
            ..ReplicationState::default()
        };
        if replica.reported.replace(state.clone()).as_ref() != Some(&state) {
            self.report_volume(node, VolumeEvent::ReplicationChanged { copy: copy.clone(), state });
        }
    }

    fn execute_replication_step(
        &mut self,
        node: usize,
        copy: &VolumeCopy,
        order: ReplicationOrder,
        step: ReplicationStep,
    ) {
        let is_killing = matches!(step, ReplicationStep::Evict | ReplicationStep::Unmount);
        while let Some(instance) = self.writer(node, copy).filter(|_| is_killing) {
            self.send_sigkill(node, instance);
        }

        let data = self.volumes.acknowledged_part(self.machines[node].volumes.dirs[copy].data);
        let replica = self.replica(node, copy);
        let device = &mut replica.device;
        let lineage = replica.lineage;
        match step {
            ReplicationStep::Disconnect => self.disconnect(node, copy),
            ReplicationStep::Connect => device.link = Some(order.link),
            ReplicationStep::Promote { .. } => {
                device.is_primary = true;
                device.disk = Disk::Whole;
                replica.is_ahead |= device.peer != Peer::InSync;
                replica.has_diverged |= device.peer != Peer::InSync;
                let latest = self.volumes.acknowledged[&lineage];
                self.volumes.promotions.push((copy.clone(), data, latest));
                self.coverage.count("mirror promoted");
            }
            ReplicationStep::Resume | ReplicationStep::Evict => {
                device.is_suspended = false;
                replica.has_diverged = true;
                replica.is_ahead = true;
                if step == ReplicationStep::Evict {
                    self.coverage.count("primary evicted");
                }
                self.finish_write(node, copy);
            }
            ReplicationStep::Flush => {
                device.disk = Disk::Whole;
                self.dir(node, copy).is_complete = true;
            }
            ReplicationStep::Mount => device.is_mounted = true,
            ReplicationStep::Unmount => {
                device.is_mounted = false;
                replica.pending = None;
            }
            ReplicationStep::Demote => device.is_primary = false,
            ReplicationStep::Reserve { bytes } => device.reserved_bytes = bytes,
            ReplicationStep::Resize if device.link.is_none() => {
                device.device_bytes = device.reserved_bytes;
            }
            ReplicationStep::Resize => {
                let reserved = device.reserved_bytes;
                if let Some((other, peer_copy)) = self.synced_peer(node, copy) {
                    let bytes = reserved.min(self.replica(other, &peer_copy).device.reserved_bytes);
                    self.replica(other, &peer_copy).device.device_bytes = bytes;
                    self.replica(node, copy).device.device_bytes = bytes;
                }
            }
            ReplicationStep::Grow => {
                device.size_bytes = order.limit_bytes.unwrap_or(device.device_bytes);
            }
        }
    }

    // Kernel side.

    fn schedule_drbd_tick(&mut self) {
        self.schedule_event(self.now + TICK, 0, Requires::Nothing, |world, _| {
            world.schedule_drbd_tick();
            for node in world.all_nodes() {
                for copy in world.replicas_of(node) {
                    if world.is_running(node) {
                        world.maintain_session(node, &copy);
                        world.write_through(node, &copy);
                    }
                    if world.machines[node].is_up() {
                        world.reconcile_replica(node, &copy);
                    }
                }
            }
        });
    }

    /// Resets the machine's DRBD devices after a power failure, discarding unsynced writes.
    pub(crate) fn reset_devices(&mut self, node: usize) {
        let trusts_old_metadata = self.bugs.has(Bug::UnverifiedPrimary);
        let store = &mut self.machines[node].volumes;
        for (copy, replica) in &mut store.replicas {
            let Device {
                reserved_bytes, device_bytes, size_bytes, is_primary, has_newer_data, ..
            } = replica.device;
            let disk = match replica.disk_before_failure.take().unwrap_or(replica.device.disk) {
                Disk::Whole if !replica.is_ahead && !trusts_old_metadata => Disk::Unverified,
                Disk::Unflushed => Disk::Incomplete,
                disk => disk,
            };

            replica.device = Device {
                disk,
                reserved_bytes,
                device_bytes,
                size_bytes,
                has_newer_data,
                ..Device::default()
            };
            replica.session = None;
            replica.pending = None;
            replica.has_diverged |= is_primary;
            store.dirs.entry(copy.clone()).and_modify(|stored| stored.data = replica.synced);
        }
    }

    fn maintain_session(&mut self, node: usize, copy: &VolumeCopy) {
        let now = self.now;
        let peer = self.live_peer(node, copy);
        let Some(session) = &mut self.replica(node, copy).session else {
            return self.connect_copies(node, copy);
        };
        let Some((other, peer_copy)) = peer else {
            if now.since(session.last_contact) >= TIMEOUT {
                self.drop_session(node, copy);
            }
            return;
        };

        session.last_contact = now;
        session.resync_ticks = session.resync_ticks.map(|ticks| ticks.saturating_sub(1));
        if session.resync_ticks.take_if(|ticks| *ticks == 0).is_some() {
            let data = self.dir(node, copy).data;
            let synced = self.replica(node, copy).synced;
            if !self.bugs.has(Bug::SkippedResync) {
                self.dir(other, &peer_copy).data = data;
                self.replica(other, &peer_copy).synced = synced;
            }
            self.replica(other, &peer_copy).device.disk = Disk::Unflushed;
            for (node, copy) in [(node, copy), (other, &peer_copy)] {
                let replica = self.replica(node, copy);
                replica.device.peer = Peer::InSync;
                replica.has_diverged = false;
                replica.is_ahead = false;
                replica.device.has_newer_data = false;
            }
        }

        let is_primary = self.replica(other, &peer_copy).device.is_primary;
        self.replica(node, copy).device.is_peer_primary = is_primary;
    }

    fn connect_copies(&mut self, node: usize, copy: &VolumeCopy) {
        let own = self.replica(node, copy).clone();
        let mut others =
            self.all_nodes().into_iter().filter(|other| self.can_replicate(node, *other));
        let found = others.find_map(|other| {
            let mut all = self.machines[other].volumes.replicas.iter();
            let found = all.find(|(peer_copy, replica)| {
                peer_copy.volume == copy.volume
                    && replica.session.is_none()
                    && replica.device.link.is_some_and(|link| Some(link) == own.device.link)
            });
            found.map(|(copy, replica)| (other, copy.clone(), replica.clone()))
        });
        let Some((other, peer_copy, peer)) = found else { return };

        let ends = [(node, copy, &own), (other, &peer_copy, &peer)];
        let rank = |replica: &Replica| {
            (replica.device.disk == Disk::Whole, replica.has_diverged, replica.device.is_primary)
        };
        let [source, target] = if rank(&own) >= rank(&peer) { ends } else { [ends[1], ends[0]] };
        let is_equal =
            matches!(target.2.device.disk, Disk::Whole | Disk::Unflushed) && !source.2.has_diverged;
        let device_bytes = own.device.reserved_bytes.min(peer.device.reserved_bytes);
        if source.2.device.disk != Disk::Whole
            || device_bytes < source.2.device.device_bytes
            || target.2.device.is_primary
        {
            return ends.into_iter().for_each(|(node, copy, _)| self.disconnect(node, copy));
        }

        self.volumes.last_id += 1;
        let ticks = self.machines[node].rng.in_range(2..30);
        for ((node, copy, _), (other, peer_copy, peer)) in [(source, target), (target, source)] {
            let resync_ticks = (!is_equal && node == source.0).then_some(ticks);
            let id = self.volumes.last_id;
            let heard = self.now;
            let replica = self.replica(node, copy);
            replica.session = Some(Session {
                id,
                peer: (other, peer_copy.clone()),
                last_contact: heard,
                resync_ticks,
            });
            replica.lineage = source.2.lineage;
            replica.device.device_bytes = device_bytes;
            replica.device.peer =
                if is_equal { Peer::InSync } else { Peer::Resyncing { percent: 0 } };
            replica.device.is_peer_primary = peer.device.is_primary;
            replica.device.is_suspended &= !is_equal;
        }

        if !is_equal {
            self.replica(target.0, target.1).device.disk = Disk::Incomplete;
            self.dir(target.0, target.1).is_complete = false;
        }
    }

    /// Disconnects a volume copy from its DRBD peer. A reachable peer sees the disconnect
    /// immediately.
    fn disconnect(&mut self, node: usize, copy: &VolumeCopy) {
        if let Some((other, peer_copy)) = self.live_peer(node, copy) {
            self.drop_session(other, &peer_copy);
        }
        self.drop_session(node, copy);
        self.replica(node, copy).device.link = None;
    }

    fn drop_session(&mut self, node: usize, copy: &VolumeCopy) {
        let is_fenced = !self.bugs.has(Bug::NoFencing);
        let Replica { device, session, .. } = self.replica(node, copy);
        let suspends_writes = device.is_primary && device.peer == Peer::InSync && is_fenced;
        device.is_suspended |= suspends_writes;
        *session = None;
        device.peer = Peer::Disconnected;
        device.is_peer_primary = false;
        if suspends_writes {
            self.coverage.count("writes held");
        }
    }

    // Application writes.

    fn write_through(&mut self, node: usize, copy: &VolumeCopy) {
        if self.replica(node, copy).pending.is_some() {
            return self.finish_write(node, copy);
        }
        let device = self.replica(node, copy).device;
        let is_open = device.is_mounted && !device.is_suspended;
        let Some(instance) = self.writer(node, copy).filter(|_| is_open) else { return };
        let Some((disk, stored)) = self.working_disk(node, copy) else { return };

        self.volumes.last_id += 1;
        let write = self.volumes.last_id;
        let before = std::mem::replace(&mut self.dir(disk, &stored).data, Data::Written(write));
        if let Data::Written(before) = before {
            self.volumes.previous.insert(write, before);
        }
        self.volumes.unacknowledged.insert(write, self.volumes.acknowledged_part(before));
        self.replica(node, copy).pending = Some((write, instance));
        if let Some((other, peer_copy)) = self.synced_peer(node, copy) {
            self.dir(other, &peer_copy).data = Data::Written(write);
        }
    }

    fn finish_write(&mut self, node: usize, copy: &VolumeCopy) {
        let pending = self.replica(node, copy).pending;
        let Some((write, instance)) = pending.filter(|_| self.can_write(node, copy)) else {
            return;
        };

        let data = Data::Written(write);
        if let Some((other, peer_copy)) = self.synced_peer(node, copy) {
            self.dir(other, &peer_copy).data = data;
            if !self.bugs.has(Bug::UnsyncedReplica) {
                self.replica(other, &peer_copy).synced = data;
            }
        }

        self.replica(node, copy).pending = None;
        let (disk, stored) =
            self.working_disk(node, copy).expect("a writable copy has a working disk");
        let replica = self.replica(disk, &stored);
        replica.synced = data;
        replica.has_diverged |= replica.device.peer != Peer::InSync;
        let lineage = replica.lineage;
        if !self.instance(node, instance).is_some_and(Instance::is_running) {
            return;
        }

        let history = &mut self.volumes;
        let before =
            history.unacknowledged.remove(&write).expect("a pending write is unacknowledged");
        let expected =
            history.acknowledged.insert(lineage, data).expect("every lineage has an entry");
        history.acknowledgments.push((copy.clone(), before, expected));
        history.written_at.insert(copy.volume.clone(), self.now);
        let latest = history.latest.entry(copy.volume.clone()).or_insert(Data::Empty);
        if before == *latest || before == Data::Restored {
            *latest = data;
        }
    }

    /// Whether the volume copy is a primary that can complete writes. A primary that has not yet
    /// noticed the loss of its replica cannot, because each write still waits for the replica.
    fn can_write(&self, node: usize, copy: &VolumeCopy) -> bool {
        let device = self.machines[node].volumes.replicas[copy].device;
        self.is_running(node)
            && device.is_primary
            && !device.is_suspended
            && self.working_disk(node, copy).is_some()
            && (device.peer == Peer::Disconnected || self.live_peer(node, copy).is_some())
    }

    /// Returns the volume copy that stores a DRBD primary's writes. This is the primary's own copy,
    /// or its peer's if the local disk has failed.
    fn working_disk(&self, node: usize, copy: &VolumeCopy) -> Option<(usize, VolumeCopy)> {
        let device = self.machines[node].volumes.replicas[copy].device;
        match device.disk {
            Disk::Whole if !device.is_stalled => Some((node, copy.clone())),
            Disk::Failed => self.live_peer(node, copy),
            _ => None,
        }
    }

    fn writer(&self, node: usize, copy: &VolumeCopy) -> Option<InstanceId> {
        self.machines[node]
            .running()
            .find(|(_, instance)| instance.volumes.contains(copy))
            .map(|(id, _)| id)
    }

    // Queries.

    fn has_drbd(&self, node: usize) -> bool {
        self.machines[node].config.kinds.contains(&ComponentKind::Replica)
    }

    fn is_running(&self, node: usize) -> bool {
        self.machines[node].is_powered && !self.machines[node].is_suspended()
    }

    fn can_replicate(&self, one: usize, other: usize) -> bool {
        one != other
            && self.is_running(one)
            && self.is_running(other)
            && self.network.are_linked(one, other)
            && !self.volumes.broken_links.contains(&(one, other))
    }

    /// Returns the DRBD peer's node and volume copy, if the connection to that peer is currently
    /// working.
    fn live_peer(&self, node: usize, copy: &VolumeCopy) -> Option<(usize, VolumeCopy)> {
        let session = self.machines[node].volumes.replicas[copy].session.as_ref()?;
        let (other, peer_copy) = &session.peer;
        let peer_session =
            self.machines[*other].volumes.replicas.get(peer_copy)?.session.as_ref()?;
        (peer_session.id == session.id && self.can_replicate(node, *other))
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
        self.machines[node].volumes.replicas.get_mut(copy).expect("the copy is replicated")
    }

    fn dir(&mut self, node: usize, copy: &VolumeCopy) -> &mut Directory {
        self.machines[node].volumes.dirs.get_mut(copy).expect("each replica has a directory")
    }
}
