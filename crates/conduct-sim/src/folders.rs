//! The folders of volumes: what each machine has, and what all together should have.

use std::collections::{BTreeMap, BTreeSet};

use conduct_model::{VolumeCopy, VolumeId};

/// The volumes on one machine.
#[derive(Clone, Debug, Default)]
pub struct VolumeStore {
    pub folders: BTreeMap<VolumeCopy, Folder>,
    /// The latest order for each copy that is not answered yet, by a number.
    pub(crate) jobs: BTreeMap<VolumeCopy, u64>,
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
    pub latest: BTreeMap<VolumeId, Data>,
    /// Volumes that had a folder on a disk that was replaced.
    pub lost: BTreeSet<VolumeId>,
    /// What those folders had.
    pub(crate) wiped: Vec<Data>,
    /// The folders that nodes have deleted, in that order.
    pub(crate) erased: Vec<(VolumeCopy, Data)>,
    /// The copies whose deletion an operator has asked for.
    pub(crate) released: BTreeSet<VolumeCopy>,
    /// For each write, the one before it in its folder.
    pub(crate) previous: BTreeMap<u64, u64>,
    pub(crate) count: u64,
}

impl VolumeHistory {
    pub(crate) fn contains(&self, data: Data, write: u64) -> bool {
        let Data::Written(last) = data else { return false };
        std::iter::successors(Some(last), |it| self.previous.get(it).copied()).any(|it| it == write)
    }
}
