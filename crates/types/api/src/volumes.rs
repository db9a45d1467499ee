//! Volumes, and the changes that operators request.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Volume {
    /// `SYSTEM/NAME`
    pub id: String,
    /// `ready`, `degraded`, `full`, `creating`, `moving`, `growing`, `restoring`, `failing over`, `node down`, `missing`,
    /// `not created` or `removed`.
    pub state: String,
    /// The copy that instances use.
    pub copy: Option<VolumeLocation>,
    /// Its second copy, if it should have two.
    pub mirror: Option<VolumeMirror>,
    /// Missing if only the disk of its node limits it.
    pub size_bytes: Option<u64>,
    /// The copy that a node makes at this moment.
    pub next_copy: Option<VolumeLocation>,
    /// Instances are stopped until the next copy is ready.
    pub is_switching: bool,
    /// Why the last change had no effect.
    pub failure: Option<String>,
    /// The loaded bundles that mount it.
    pub users: Vec<VolumeUser>,
    /// Copies that no instance uses, such as the one that a restore has replaced.
    pub other_copies: Vec<VolumeLocation>,
    /// The time of the newest snapshot that is in a destination, or on another node that answers.
    pub snapshot_at: Option<Timestamp>,
    /// How much the loss of its node would cost, for people. Missing until that node has reported.
    pub possible_loss: Option<String>,
    /// It should get snapshots on another node, and does not.
    pub is_unprotected: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VolumeMirror {
    /// Missing while no node can take it.
    pub copy: Option<VolumeLocation>,
    pub status: MirrorStatus,
    /// How far its rebuild is.
    pub percent: Option<u8>,
    /// The last comparison has found blocks that differ.
    pub differs: bool,
    /// What a node could not do, for people.
    pub problem: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum MirrorStatus {
    /// It has every acknowledged write, and can take over.
    Current,
    Rebuilding,
    Outdated,
    NodeDown,
    #[default]
    Missing,
}

impl std::fmt::Display for VolumeMirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.status {
            MirrorStatus::Current if self.differs => f.write_str("differs"),
            MirrorStatus::Current => f.write_str("current"),
            MirrorStatus::Rebuilding => write!(f, "rebuilding, {} %", self.percent.unwrap_or(0)),
            MirrorStatus::Outdated => f.write_str("outdated"),
            MirrorStatus::NodeDown => f.write_str("node down"),
            MirrorStatus::Missing => f.write_str("no node can take it"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VolumeLocation {
    /// Key of the node.
    pub node: String,
    /// IP address of the node.
    pub host: String,
    /// The name of the copy.
    pub epoch: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeUser {
    pub bundle_id: String,
    pub name: String,
    pub scale: u32,
    /// Number of ready instances on the node of the volume.
    pub ready: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VolumeChange {
    pub action: VolumeAction,
    /// Address or key, for `create`, `move` and `restore`. By default the cluster chooses.
    pub node: Option<String>,
    /// For `create`, `move` and `restore`.
    pub size_bytes: Option<u64>,
    /// The id of the snapshot, for `restore`.
    pub snapshot: Option<String>,
    /// The epoch of another copy, for `restore` and `remove`.
    pub copy: Option<String>,
    /// For `create`: the digest of a tar with the first files, which was pushed to this node as a blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
}

/// Where folders and devices are that a service wants of its node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodePaths {
    /// IP address of the node.
    pub host: String,
    /// Those that it has. An empty folder does not count.
    pub present: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum VolumeAction {
    Create,
    Move,
    Restore,
    /// Deletes the copy that instances use, if its node answers. Other copies stay.
    Remove,
    /// Removes the volume, and keeps all its copies.
    Abandon,
    Cancel,
    /// Keeps bundles from creating the volume empty, until it is restored or created.
    AwaitRestore,
}

impl VolumeChange {
    /// A file system needs 1 MiB for itself.
    pub fn check_size(bytes: u64) -> Result<u64, &'static str> {
        Some(bytes)
            .filter(|it| *it >= 1 << 20)
            .ok_or("a volume has at least 1 MiB: give a unit, such as 10GiB")
    }

    pub const fn new(action: VolumeAction) -> VolumeChange {
        VolumeChange {
            action,
            node: None,
            size_bytes: None,
            snapshot: None,
            copy: None,
            files: None,
        }
    }
}
