//! Simulated volume state: the volume copies on each machine, and the write history against which
//! their contents are checked.

use conduct_drbd_model::Drbd;
use conduct_model::runtime::{ReplicationOrder, ReplicationState};
use conduct_model::{InstanceId, SortedMap, SortedSet, VolumeCopy, VolumeId};

use crate::time::SimTime;

/// The volume copies stored on one machine.
#[derive(Clone, Debug, Default)]
pub struct VolumeStore {
    pub dirs: SortedMap<VolumeCopy, Directory>,
    /// ID of the latest in-flight background operation, such as a transfer, for each volume copy.
    pub(crate) jobs: SortedMap<VolumeCopy, u64>,
    /// DRBD state of each replicated volume copy.
    pub replicas: SortedMap<VolumeCopy, Replica>,
}

/// DRBD state of one volume copy. The copy's [`Directory`] shows the device's data.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Lineage ID, shared by all volume copies whose data descends from the same primary.
    pub(crate) lineage: u64,
    pub drbd: Drbd<Data>,
    /// Whether the disk counts as failed even after a reboot.
    pub(crate) is_unusable: bool,
    pub(crate) session: Option<Session>,
    /// The instance that submitted the last write.
    pub(crate) writer: Option<InstanceId>,
    /// Latest replication command that the daemon received for this volume copy.
    pub(crate) order: Option<ReplicationOrder>,
    pub(crate) reported: Option<ReplicationState>,
}

/// One end of a DRBD connection between two volume copies.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) id: u64,
    pub(crate) peer: (usize, VolumeCopy),
    pub(crate) last_contact: SimTime,
    pub(crate) resync_ends_at: SimTime,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Directory {
    pub is_complete: bool,
    pub data: Data,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Data {
    Empty,
    /// Data restored from a snapshot at an operator's request and not modified since.
    Restored,
    /// The volume contains all writes up to and including the write with this ID.
    Written(u64),
}

/// Cluster-wide history of volume writes and deletions, which the checkers use as ground truth.
#[derive(Clone, Debug, Default)]
pub struct VolumeHistory {
    pub latest: SortedMap<VolumeId, Data>,
    /// Volumes that lost a copy in a disk replacement.
    pub damaged: SortedSet<VolumeId>,
    /// The latest write of each volume at the time that its last copy was lost in that way.
    pub(crate) lost: SortedMap<VolumeId, Data>,
    /// Contents of the volume copies that were lost in disk replacements.
    pub(crate) wiped: Vec<Data>,
    /// Volume copies that nodes have deleted, with their contents, in deletion order.
    pub(crate) erased: Vec<(VolumeCopy, Data)>,
    /// Volume copies whose deletion an operator has requested.
    pub(crate) released: SortedSet<VolumeCopy>,
    /// Maps each write to the preceding write in the same volume copy.
    pub(crate) previous: SortedMap<u64, u64>,
    pub(crate) last_id: u64,
    /// Maps each unacknowledged write on a replicated volume to the last acknowledged write before
    /// it.
    pub(crate) unacknowledged: SortedMap<u64, Data>,
    /// Last acknowledged write for each lineage, a group of volume copies that descend from the
    /// same primary.
    pub(crate) acknowledged: SortedMap<u64, Data>,
    /// Actual and expected contents of each volume copy when it was promoted to primary.
    pub(crate) promotions: Vec<(VolumeCopy, Data, Data)>,
    /// Actual and expected contents of each volume copy before it acknowledged a write.
    pub(crate) acknowledgments: Vec<(VolumeCopy, Data, Data)>,
    /// When the application's unsynced data will have been flushed. Unmounting a replicated volume
    /// blocks until then.
    pub flushed_at: SimTime,
    /// The size that applications need each replicated volume to have.
    pub wanted_bytes: u64,
    /// Machines that lack the space to grow a replicated volume.
    pub full_disks: SortedSet<usize>,
    /// The error with which every attempt to set up a DRBD device fails.
    pub setup_error: Option<&'static str>,
    /// Time of each volume's last acknowledged write.
    pub written_at: SortedMap<VolumeId, SimTime>,
    /// Pairs of machines whose replication link is down although their daemons can communicate.
    pub(crate) broken_links: SortedSet<(usize, usize)>,
    pub(crate) is_ticking: bool,
}

impl VolumeHistory {
    /// Returns `data` without any trailing writes that were never acknowledged to the application.
    pub(crate) fn acknowledged_part(&self, data: Data) -> Data {
        match data {
            Data::Written(write) => self.unacknowledged.get(&write).copied().unwrap_or(data),
            Data::Empty | Data::Restored => data,
        }
    }

    pub(crate) fn contains(&self, data: Data, write: u64) -> bool {
        let Data::Written(last) = data else { return false };
        std::iter::successors(Some(last), |id| self.previous.get(id).copied()).any(|id| id == write)
    }
}
