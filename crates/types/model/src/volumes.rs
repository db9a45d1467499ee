//! Volumes as people and nodes name them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::names::{MountPoint, SystemName, VolumeName, WordError};
use crate::snapshots::SnapshotPolicy;

/// `shop/data`. All versions of the system share the volume.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VolumeId {
    pub system: SystemName,
    pub name: VolumeName,
}

/// Names one folder of a volume. A volume gets a new epoch when it is created, moved or restored, and
/// instances start only on the folder of the present epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VolumeEpoch {
    pub number: u32,
    /// Tells the folder from one of a removed volume with the same name.
    pub nonce: u32,
}

/// One folder of a volume on one node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub volume: VolumeId,
    pub epoch: VolumeEpoch,
}

/// A volume as a component declares it. The components of a bundle differ only in `path`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Volume {
    /// Without it, a variable tells a process the folder, and a container needs a mount.
    pub path: Option<MountPoint>,
    pub size_bytes: Option<u64>,
    /// User and group in the container. An empty volume gets them, and the mode.
    pub owner: Option<(u32, u32)>,
    pub mode: Option<u32>,
    pub access: VolumeAccess,
    pub snapshots: Option<SnapshotPolicy>,
    /// A second node has a copy of each write before it is acknowledged.
    pub is_mirrored: bool,
}

impl Volume {
    /// A volume whose name begins so has no files. It stands for a folder of its node, and keeps the
    /// instances there that write to that folder.
    pub const HOST_PREFIX: &str = "host.";
}

/// Which instances may use a volume at the same time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum VolumeAccess {
    /// One instance at a time.
    #[default]
    Exclusive,
    /// Several instances on the node of the volume.
    Shared,
    /// Each node has a folder of its own, which the cluster does not know.
    PerNode,
    /// Any number of instances, none of which can write.
    ReadOnly,
    /// One instance at a time, alongside readers and the bundles with these names. Naming the other
    /// writers keeps a renamed database from starting next to its predecessor.
    SharedWith(Vec<String>),
}

impl VolumeAccess {
    /// Whether several instances of one bundle may use the volume at the same time.
    pub const fn allows_replicas(&self) -> bool {
        !matches!(self, VolumeAccess::Exclusive | VolumeAccess::SharedWith(_))
    }

    /// Whether the bundle `name` may use a volume while the bundle `other_name` uses it as `other`.
    pub fn is_compatible(&self, name: &str, other: &VolumeAccess, other_name: &str) -> bool {
        use VolumeAccess::{Exclusive, ReadOnly, Shared};

        match (self, other) {
            (Exclusive, _) | (_, Exclusive) => false,
            (ReadOnly, _) | (_, ReadOnly) | (Shared, Shared) => true,
            // One side is enough: a running release cannot name a service that was added later.
            _ => name != other_name && (self.lists(other_name) || other.lists(name)),
        }
    }

    fn lists(&self, bundle: &str) -> bool {
        matches!(self, VolumeAccess::SharedWith(names) if names.iter().any(|name| name == bundle))
    }
}

/// What the cluster needs to know of a volume that a bundle mounts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeUse {
    pub name: VolumeName,
    pub size_bytes: Option<u64>,
    pub access: VolumeAccess,
    pub is_mirrored: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeIdError {
    #[error("write PROJECT/NAME, such as shop/data")]
    NoSystem,
    #[error(transparent)]
    Name(#[from] WordError),
    #[error("an epoch is written like 3-0a1b2c3d")]
    Epoch,
}

impl FromStr for VolumeId {
    type Err = VolumeIdError;

    fn from_str(text: &str) -> Result<VolumeId, VolumeIdError> {
        let (system, name) = text.split_once('/').ok_or(VolumeIdError::NoSystem)?;
        Ok(VolumeId { system: system.parse()?, name: name.parse()? })
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.system, self.name)
    }
}

impl FromStr for VolumeEpoch {
    type Err = VolumeIdError;

    fn from_str(text: &str) -> Result<VolumeEpoch, VolumeIdError> {
        let parse = |(number, nonce): (&str, &str)| {
            let nonce = u32::from_str_radix(nonce, 16).ok()?;
            Some(VolumeEpoch { number: number.parse().ok()?, nonce })
        };
        text.split_once('-').and_then(parse).ok_or(VolumeIdError::Epoch)
    }
}

impl fmt::Display for VolumeEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.number, self.nonce)
    }
}
