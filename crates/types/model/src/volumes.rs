//! Volume identifiers, declarations and access modes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::names::{MountPoint, ProjectName, VolumeName, WordError};
use crate::snapshots::SnapshotPolicy;

/// Identifies a volume, such as `shop/data`. A volume belongs to a project and is shared by all
/// versions of that project.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VolumeId {
    pub project: ProjectName,
    pub name: VolumeName,
}

/// A version number that identifies one on-disk copy of a volume. Creating, moving or restoring the
/// volume produces a copy with a new epoch. Instances only start on the copy that has the current
/// epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VolumeEpoch {
    pub number: u32,
    /// Nonce that keeps this volume copy's ID unique, even if a volume is removed and then
    /// recreated with the same name.
    pub nonce: u32,
}

/// One on-disk copy of a volume on a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub volume: VolumeId,
    pub epoch: VolumeEpoch,
}

/// A component's volume declaration. Components of a spec that share a volume may differ only in
/// `path`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Volume {
    /// Where the volume is mounted. If unset, a host process gets the volume's directory from an
    /// environment variable, and a container must declare the mount itself.
    pub path: Option<MountPoint>,
    pub size_bytes: Option<u64>,
    /// Owner UID and GID inside the container. Applied together with `mode` when the volume is
    /// empty.
    pub owner: Option<(u32, u32)>,
    pub mode: Option<u32>,
    pub access: VolumeAccess,
    pub snapshots: Option<SnapshotPolicy>,
    pub copies: CopyCount,
    /// Path of a [`crate::FileIndex`] in the configuration archive. Its files are synced to the volume
    /// before the instance starts.
    pub files: Option<String>,
    /// Whether the volume is emptied when an instance starts while no other uses it.
    pub is_temporary: bool,
    /// Whether other projects that use the same `name` in their Compose files mean this volume.
    pub is_named: bool,
    /// The volume of another project to mount instead. That project decides where it is stored.
    pub external: Option<VolumeId>,
}

impl Volume {
    /// Name prefix of placeholder volumes, which hold no data. Each stands in for a writable bind
    /// mount, so that the scheduler keeps the instances on the node that has the mounted files.
    pub const HOST_PREFIX: &str = "host.";
    /// Prefix of the snapshot name that creates a volume from uploaded files. Their digest follows.
    pub const INITIAL_FILES_PREFIX: &str = "files-";
    /// The snapshot name that creates a volume from archives that a client streams to its node.
    pub const IMPORT: &str = "import";
    /// Like [`Volume::IMPORT`], but replaces the data of an existing volume.
    pub const REPLACING_IMPORT: &str = "replacing-import";

    pub fn is_import(snapshot: &str) -> bool {
        [Volume::IMPORT, Volume::REPLACING_IMPORT].contains(&snapshot)
    }

    /// Returns the snapshot name that creates a volume from the snapshot `id` of `source`.
    pub fn clone_snapshot(source: &VolumeId, id: &str) -> String {
        format!("{source}@{id}")
    }

    /// Parses the result of [`Volume::clone_snapshot`].
    pub fn clone_source(snapshot: &str) -> Option<(VolumeId, &str)> {
        let (source, id) = snapshot.rsplit_once('@')?;
        Some((source.parse().ok()?, id))
    }

    /// Returns whether restoring `snapshot` creates a new volume, with its own snapshot history.
    pub fn is_initial_content(snapshot: &str) -> bool {
        snapshot.starts_with(Volume::INITIAL_FILES_PREFIX)
            || snapshot == Volume::IMPORT
            || Volume::clone_source(snapshot).is_some()
    }
}

/// The declared number of copies of a volume. If its users disagree, the last variant wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum CopyCount {
    /// Two if the cluster can provide them, and otherwise one.
    #[default]
    Auto,
    One,
    /// Each write is replicated to a second node before it is acknowledged.
    Two,
}

/// Access mode of a volume, which decides which instances may use it concurrently.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum VolumeAccess {
    /// Only one instance may use the volume at a time.
    #[default]
    Exclusive,
    /// Several instances may use the volume, all on the node that stores it.
    Shared,
    /// Each node has its own independent directory, which the cluster does not track.
    PerNode,
    /// Any number of instances may mount the volume read-only.
    ReadOnly,
    /// Only one instance of this spec may write to the volume, but it shares the volume with
    /// readers and with the listed specs. Unlisted writers are locked out. For example, a renamed
    /// database service cannot start while it is still running under its old name.
    SharedWith(Vec<String>),
}

impl VolumeAccess {
    /// Whether several instances of one spec may use the volume at the same time.
    pub const fn allows_replicas(&self) -> bool {
        !matches!(self, VolumeAccess::Exclusive | VolumeAccess::SharedWith(_))
    }

    /// Returns whether spec `name` may use a volume in this mode while spec `other_name` uses it in
    /// mode `other`.
    pub fn is_compatible(&self, name: &str, other: &VolumeAccess, other_name: &str) -> bool {
        use VolumeAccess::{Exclusive, ReadOnly, Shared};

        match (self, other) {
            (Exclusive, _) | (_, Exclusive) => false,
            (ReadOnly, _) | (_, ReadOnly) | (Shared, Shared) => true,
            // One side is enough: a running spec cannot name a service that was added later.
            _ => name != other_name && (self.lists(other_name) || other.lists(name)),
        }
    }

    fn lists(&self, spec: &str) -> bool {
        matches!(self, VolumeAccess::SharedWith(names) if names.iter().any(|name| name == spec))
    }
}

/// The scheduling-relevant settings of a volume that a spec mounts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeUse {
    pub name: VolumeName,
    pub size_bytes: Option<u64>,
    pub access: VolumeAccess,
    pub copies: CopyCount,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeIdError {
    #[error("expected PROJECT/NAME, such as shop/data")]
    NoProject,
    #[error(transparent)]
    Name(#[from] WordError),
    #[error("expected an epoch such as 3-0a1b2c3d")]
    Epoch,
}

impl FromStr for VolumeId {
    type Err = VolumeIdError;

    fn from_str(text: &str) -> Result<VolumeId, VolumeIdError> {
        let (project, name) = text.split_once('/').ok_or(VolumeIdError::NoProject)?;
        Ok(VolumeId { project: project.parse()?, name: name.parse()? })
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.project, self.name)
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
