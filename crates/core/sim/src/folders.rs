//! The folders of volumes: what each machine has, and what all together should have.

use conduct_model::runtime::{Device, Disk, MirrorOrder, MirrorState};
use conduct_model::{InstanceId, SortedMap, SortedSet, VolumeCopy, VolumeId};

use crate::time::Moment;

/// The volumes on one machine.
#[derive(Clone, Debug, Default)]
pub struct VolumeStore {
    pub folders: SortedMap<VolumeCopy, Folder>,
    /// The latest order for each copy that is not answered yet, by a number.
    pub(crate) jobs: SortedMap<VolumeCopy, u64>,
    /// For the folders that are mirrored.
    pub replicas: SortedMap<VolumeCopy, Replica>,
}

/// One copy under DRBD. Its [`Folder`] has what the kernel reads, which a power failure can set back.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The same for all copies that come from one primary.
    pub(crate) family: u64,
    /// What a power failure leaves.
    pub(crate) synced: Data,
    /// It may differ from the other copy, and DRBD knows that.
    pub(crate) has_diverged: bool,
    /// It has begun a data generation that the other copy lacks.
    pub(crate) is_ahead: bool,
    /// What the metadata on its failed disk still says.
    pub(crate) disk_before_failure: Option<Disk>,
    pub device: Device,
    pub(crate) session: Option<Session>,
    /// The write that its instance waits for.
    pub(crate) pending: Option<(u64, InstanceId)>,
    /// What the daemon was told, and has reported.
    pub(crate) order: Option<MirrorOrder>,
    pub(crate) reported: Option<MirrorState>,
}

/// A connection between two copies, as one of them sees it.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) id: u64,
    pub(crate) peer: (usize, VolumeCopy),
    pub(crate) heard: Moment,
    /// On the source of a resync: the ticks that it still takes.
    pub(crate) resync_ticks: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Folder {
    pub is_complete: bool,
    pub data: Data,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Data {
    Empty,
    /// From a snapshot that an operator has asked for, and not used yet.
    Restored,
    /// Up to the write with this number.
    Written(u64),
}

/// What all machines together should have.
#[derive(Clone, Debug, Default)]
pub struct VolumeHistory {
    pub latest: SortedMap<VolumeId, Data>,
    /// Volumes that had a folder on a disk that was replaced.
    pub lost: SortedSet<VolumeId>,
    /// What those folders had.
    pub(crate) wiped: Vec<Data>,
    /// The folders that nodes have deleted, in that order.
    pub(crate) erased: Vec<(VolumeCopy, Data)>,
    /// The copies whose deletion an operator has asked for.
    pub(crate) released: SortedSet<VolumeCopy>,
    /// For each write, the one before it in its folder.
    pub(crate) previous: SortedMap<u64, u64>,
    pub(crate) count: u64,
    /// The writes to mirrored volumes that no program has learned of, each with the last one before it that
    /// a program has.
    pub(crate) unacknowledged: SortedMap<u64, Data>,
    /// The last acknowledged write of each family of copies.
    pub(crate) acknowledged: SortedMap<u64, Data>,
    /// What copies had when they became the primary or acknowledged a write, and what they should have had.
    pub(crate) promotions: Vec<(VolumeCopy, Data, Data)>,
    pub(crate) acknowledgements: Vec<(VolumeCopy, Data, Data)>,
    /// Until then, an unmount of a mirrored volume is busy with what programs have not synced.
    pub flushed_at: Moment,
    /// When each volume last acknowledged a write.
    pub written_at: SortedMap<VolumeId, Moment>,
    /// Pairs of machines whose copies cannot reach each other, although their daemons can.
    pub(crate) split: SortedSet<(usize, usize)>,
    pub(crate) is_ticking: bool,
}

impl VolumeHistory {
    /// Without the latest writes, if no program has learned of them.
    pub(crate) fn settled(&self, data: Data) -> Data {
        match data {
            Data::Written(write) => self.unacknowledged.get(&write).copied().unwrap_or(data),
            Data::Empty | Data::Restored => data,
        }
    }

    pub(crate) fn contains(&self, data: Data, write: u64) -> bool {
        let Data::Written(last) = data else { return false };
        std::iter::successors(Some(last), |it| self.previous.get(it).copied()).any(|it| it == write)
    }
}
