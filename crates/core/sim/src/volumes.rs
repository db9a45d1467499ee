//! The store of volumes of each machine, the writes of instances, and an operator who moves and
//! restores volumes.
//!
//! An instance writes once when it starts and once when it ends. A folder remembers the last write
//! that it contains, so a checker sees every write that a move has missed.

use conduct_model::runtime::{RuntimeEvent, VolumeEvent, VolumeOrder};
use conduct_model::{InstanceId, VolumeCopy, VolumeId};
use conduct_node::{Command, Input, VolumeAction, VolumeRequest};

use crate::bugs::Bug;
use crate::disk::DiskFault;
use crate::folders::{Data, Folder, VolumeStore};
use crate::machine::index_of;
use crate::time::millis;
use crate::world::{Needs, World};

impl World {
    pub(crate) fn volume_order(&mut self, node: usize, order: VolumeOrder) {
        match order {
            VolumeOrder::Mirror { copy, order } => return self.mirror(node, &copy, order),
            VolumeOrder::Unmirror { copy } => return self.unmirror(node, &copy),
            VolumeOrder::Delete { ref copy } => self.release_replica(node, copy),
            VolumeOrder::Create { .. } | VolumeOrder::Send { .. } => {}
        }
        self.volumes.count += 1;
        let (job, copy) = (self.volumes.count, order.copy().clone());
        let machine = &mut self.machines[node];
        machine.volumes.jobs.insert(copy.clone(), job);
        let took = millis(match order {
            VolumeOrder::Send { is_final: false, .. }
            | VolumeOrder::Create { snapshot: Some(_), .. } => machine.dice.within(100..3_000),
            _ => machine.dice.within(5..400),
        });
        let data = match &order {
            VolumeOrder::Send { from, .. } => machine
                .volumes
                .folders
                .get(&VolumeCopy { epoch: *from, ..copy.clone() })
                .map(|it| it.data),
            _ => None,
        };
        let needs = Needs::Generation(machine.generation);
        self.plan(self.now + took, node, needs, move |world, node| {
            let jobs = &mut world.machines[node].volumes.jobs;
            if jobs.get(&copy) == Some(&job) {
                jobs.remove(&copy);
                let event = world.finish_job(node, order, data);
                let event =
                    event.unwrap_or_else(|why| VolumeEvent::Failed { copy, why: why.to_owned() });
                world.report_volume(node, event);
            }
        });
    }

    /// `data` is what a `Send` has read when it began.
    fn finish_job(
        &mut self,
        node: usize,
        order: VolumeOrder,
        data: Option<Data>,
    ) -> Result<VolumeEvent, &'static str> {
        match order {
            VolumeOrder::Create { copy, snapshot, .. } => {
                let data = snapshot.map_or(Data::Empty, |_| Data::Restored);
                self.write_folder(node, &copy, Folder { is_complete: true, data })?;
                Ok(VolumeEvent::Complete { copy })
            }
            VolumeOrder::Send { copy, to, is_final, .. } => {
                let to = index_of(to);
                if to != node && !self.can_fetch(to, node) {
                    return Err("the target does not answer");
                }
                let mut data = data.ok_or("the source is missing")?;
                if self.bugs.has(Bug::SkippedFinalPass) {
                    data = self.machines[to].volumes.folders.get(&copy).map_or(data, |it| it.data);
                }
                self.write_folder(to, &copy, Folder { is_complete: is_final, data })?;
                self.report_volume(
                    to,
                    match is_final {
                        true => VolumeEvent::Complete { copy: copy.clone() },
                        false => VolumeEvent::Receiving { copy: copy.clone() },
                    },
                );
                Ok(VolumeEvent::Sent { copy })
            }
            VolumeOrder::Delete { copy } => {
                self.erase_folder(node, &copy);
                Ok(VolumeEvent::Deleted { copy })
            }
            VolumeOrder::Mirror { .. } | VolumeOrder::Unmirror { .. } => Err("these are no jobs"),
        }
    }

    /// A complete folder stays as it is.
    pub(crate) fn write_folder(
        &mut self,
        node: usize,
        copy: &VolumeCopy,
        new: Folder,
    ) -> Result<(), &'static str> {
        let machine = &mut self.machines[node];
        if matches!(machine.disk.fault, DiskFault::Full | DiskFault::Broken) {
            return Err("the disk fails");
        }
        let folder = machine.volumes.folders.entry(copy.clone()).or_insert(new);
        if !folder.is_complete {
            *folder = new;
        }
        Ok(())
    }

    fn erase_folder(&mut self, node: usize, copy: &VolumeCopy) {
        self.machines[node].volumes.replicas.remove(copy);
        let folder = self.machines[node].volumes.folders.remove(copy).filter(|it| it.is_complete);
        let erased = folder.map(|it| (copy.clone(), self.volumes.settled(it.data)));
        self.volumes.erased.extend(erased);
    }

    pub(crate) fn report_volume(&mut self, node: usize, event: VolumeEvent) {
        self.input_in(node, millis(1), Input::Runtime(RuntimeEvent::Volume(event)));
    }

    /// The store of a machine finds that its volumes are full, or have room again.
    pub fn set_volumes_full(&mut self, node: usize, is_full: bool) {
        for copy in self.machines[node].volumes.folders.keys().cloned().collect::<Vec<_>>() {
            self.report_volume(node, VolumeEvent::Full { copy, is_full });
        }
    }

    /// A daemon starts: its store drops what the last one has begun.
    pub(crate) fn open_volumes(&mut self, node: usize) {
        if self.bugs.has(Bug::ReplacedCopyErased) {
            for (copy, folder) in self.machines[node].volumes.folders.clone() {
                if self.volumes.latest.get(&copy.volume) != Some(&folder.data) {
                    self.erase_folder(node, &copy);
                }
            }
        }
        self.open_replicas(node);
        let VolumeStore { folders, jobs, replicas } = &mut self.machines[node].volumes;
        jobs.clear();
        folders.retain(|copy, folder| folder.is_complete || replicas.contains_key(copy));
        let copies = folders.keys().filter(|it| !replicas.contains_key(it)).cloned().collect();
        self.report_volume(node, VolumeEvent::Found { copies });
    }

    pub(crate) fn lose_volumes(&mut self, node: usize) {
        self.machines[node].volumes.replicas.clear();
        let folders = std::mem::take(&mut self.machines[node].volumes.folders);
        self.volumes.wiped.extend(folders.values().map(|it| it.data));
        self.volumes.lost.extend(folders.into_keys().map(|copy| copy.volume));
    }

    /// Whether a machine sends or receives a volume.
    pub(crate) fn is_copying_volume(&self, node: usize) -> bool {
        let store = &self.machines[node].volumes;
        !store.jobs.is_empty() || store.folders.values().any(|folder| !folder.is_complete)
    }

    /// An instance writes to its volumes that are not mirrored. A folder that a restore has replaced no longer counts.
    pub(crate) fn write_volumes(&mut self, node: usize, id: InstanceId) {
        let machine = &mut self.machines[node];
        for copy in machine.instances.get(&id).into_iter().flat_map(|it| &it.volumes) {
            let folder = machine.volumes.folders.get_mut(copy);
            let Some(folder) = folder.filter(|_| !machine.volumes.replicas.contains_key(copy))
            else {
                continue;
            };
            self.volumes.count += 1;
            let before = std::mem::replace(&mut folder.data, Data::Written(self.volumes.count));
            if let Data::Written(before) = before {
                self.volumes.previous.insert(self.volumes.count, before);
            }
            let before = self.volumes.settled(before);
            let latest = self.volumes.latest.entry(copy.volume.clone()).or_insert(Data::Empty);
            if before == *latest || before == Data::Restored {
                *latest = folder.data;
            }
        }
    }

    /// The command for a request, based on what a node knows of the volume.
    pub fn volume_command(
        &mut self,
        node: usize,
        volume: &VolumeId,
        action: VolumeAction,
    ) -> Command {
        let decided = self.view(node).and_then(|mut it| it.volumes.remove(volume)?.decided);
        let based_on = decided.as_ref().map(|it| it.revision);
        let released = match action {
            VolumeAction::DeleteCopy(epoch) => Some(epoch),
            // An operator cannot save, or look at, a copy whose node is away.
            VolumeAction::Remove => decided
                .and_then(|it| it.present)
                .filter(|it| self.machines[index_of(it.node)].daemon.is_some())
                .map(|it| it.epoch),
            _ => None,
        };
        let released = released.map(|epoch| VolumeCopy { volume: volume.clone(), epoch });
        self.volumes.released.extend(released);
        Command::set(&volume.to_string(), &VolumeRequest { based_on, action })
    }

    /// An operator asks any node to move or restore any volume, or to cancel that.
    pub(crate) fn operate_volumes(&mut self) {
        let (nodes, dice) = (self.machines.len() as u64, &mut self.clients.dice);
        let (node, other) = (dice.below(nodes) as usize, dice.below(nodes) as usize);
        let volumes: Vec<VolumeId> = self.volumes.latest.keys().cloned().collect();
        let Some(volume) = dice.pick(&volumes) else { return };
        let (to, size_bytes) = (Some(self.machines[other].key()), None);
        let action = match dice.below(10) {
            // A mirrored volume would otherwise never get older than a few seconds.
            1 | 2 if self.volumes.is_ticking && dice.below(4) > 0 => return,
            0 => VolumeAction::Cancel,
            1 => VolumeAction::Restore { snapshot: "latest".into(), node: None, size_bytes },
            2 => VolumeAction::Restore { snapshot: "latest".into(), node: to, size_bytes },
            3..=5 => VolumeAction::Move { node: to, size_bytes: Some(dice.within(1..9) << 20) },
            _ => VolumeAction::Move { node: None, size_bytes },
        };
        if self.machines[node].daemon.is_some() {
            let command = self.volume_command(node, volume, action);
            self.send_change(node, command);
        }
    }
}
