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
    pub(crate) count: u64,
}
