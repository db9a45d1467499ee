//! API types for volumes and volume operations.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Volume {
    /// Volume name, as `SYSTEM/NAME`.
    pub id: String,
    /// Volume state: `ready`, `degraded`, `full`, `creating`, `moving`, `growing`, `restoring`,
    /// `locked`, `suspended`, `unverified`, `failing over`, `unreachable`, `node down`, `missing`,
    /// `not created`, `not restored` or `removed`.
    pub state: String,
    /// The active copy of the volume, which instances mount.
    pub copy: Option<VolumeLocation>,
    /// The replica, if the volume is replicated.
    pub replica: Option<VolumeReplica>,
    /// Size limit of the volume. Not set if only the node's disk limits it.
    pub size_bytes: Option<u64>,
    /// The copy of the volume that is currently being created.
    pub next_copy: Option<VolumeLocation>,
    /// Whether instances are stopped until the volume's new copy is ready.
    pub is_switching: bool,
    /// Whether the volume is being renamed, which keeps its instances from starting.
    pub is_locked: bool,
    /// The reason why the last volume operation failed.
    pub failure: Option<String>,
    /// The loaded specs that mount the volume.
    pub users: Vec<VolumeUser>,
    /// Inactive copies of the volume, such as one replaced by a restore.
    pub other_copies: Vec<VolumeLocation>,
    /// Time of the latest snapshot stored in an external destination or on another reachable node.
    pub snapshot_at: Option<Timestamp>,
    /// Human-readable description of the data at risk if the volume's node is lost. Not set until
    /// that node has reported its snapshot status.
    pub possible_loss: Option<String>,
    /// Why the volume's services cannot fail over, and what to do about it.
    pub failover_problem: Option<String>,
    /// Whether the volume has one copy because too few nodes qualify.
    pub lacks_nodes: bool,
    /// How to continue if the node that the volume is waiting for never returns.
    pub recovery: Option<VolumeRecovery>,
    /// Whether snapshots should be stored on another node but currently are not.
    pub is_unprotected: bool,
    /// Whether a release that may migrate data takes a snapshot of the volume by default.
    pub has_release_snapshots: bool,
    /// Whether the data originates from an import.
    pub is_imported: bool,
    /// Whether a database was stopped during its first start on the volume, and has not been ready since.
    pub is_interrupted: bool,
    /// Whether a Compose file sets the volume's `name`, by which other projects can find it.
    pub is_named: bool,
    /// Whether a token with a project scope has access to the volume.
    pub has_scoped_access: bool,
    /// The other projects whose current release mounts the volume.
    pub shared_with: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VolumeReplica {
    /// Location of the replica. Not set while no node can host it.
    pub copy: Option<VolumeLocation>,
    pub status: ReplicaStatus,
    /// Resync progress in percent.
    pub percent: Option<u8>,
    /// Whether the last verification found blocks that differ between the primary and the replica.
    pub differs: bool,
    /// Human-readable replication error reported by a node.
    pub problem: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeRecovery {
    /// The copy that the volume is waiting for.
    pub lost: VolumeLocation,
    /// The remaining copy of a replicated volume. Without one, only a snapshot can be restored.
    pub remaining: Option<VolumeLocation>,
    /// Whether the lost copy is the only one that is known to have every write.
    pub is_outdated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum ReplicaStatus {
    /// The replica has every acknowledged write and is ready for failover.
    Current,
    /// The primary has just lost contact with the replica.
    Disconnected,
    /// The replica's node has rebooted, and only the primary knows whether it has missed writes.
    Unverified,
    Resyncing,
    Outdated,
    NodeDown,
    #[default]
    Missing,
}

impl std::fmt::Display for VolumeReplica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.status {
            ReplicaStatus::Current if self.differs => f.write_str("differs"),
            ReplicaStatus::Current => f.write_str("current"),
            ReplicaStatus::Resyncing => write!(f, "resyncing, {}%", self.percent.unwrap_or(0)),
            ReplicaStatus::Disconnected => f.write_str("disconnected"),
            ReplicaStatus::Unverified => f.write_str("unverified"),
            ReplicaStatus::Outdated => f.write_str("outdated"),
            ReplicaStatus::NodeDown => f.write_str("node down"),
            ReplicaStatus::Missing => f.write_str("no eligible node"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VolumeLocation {
    /// Node key, which uniquely identifies the node.
    pub node: String,
    /// IP address of the node.
    pub host: String,
    /// Epoch that identifies this copy of the volume.
    pub epoch: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeUser {
    pub spec_id: String,
    pub name: String,
    pub scale: u32,
    /// Number of ready instances on the volume's node.
    pub ready: u32,
    /// Whether this is a past release, which mounts the volume only after a rollback.
    pub is_spare: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct VolumeChange {
    pub action: VolumeAction,
    /// Address or key of the target node for `create`, `move` and `restore`. Chosen automatically
    /// by default.
    pub node: Option<String>,
    /// Volume size for `create`, `move` and `restore`.
    pub size_bytes: Option<u64>,
    /// ID of the snapshot to restore or clone. With `others`, the `takenAt` of their snapshots.
    pub snapshot: Option<String>,
    /// Epoch that identifies the inactive volume copy to restore or remove.
    pub copy: Option<String>,
    /// Digest of a tar archive with the initial contents for `create`. The archive must have been
    /// pushed to this node as a blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<String>,
    /// For `create`, the volume whose `snapshot` provides the initial contents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// For `restore`, further volumes of the project to restore in the same atomic operation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
}

/// A fault that a failover drill injects into the primary of its volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub kind: FaultKind,
    /// Epoch of the primary, so that a repeated request does not hit its successor.
    pub copy: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum FaultKind {
    /// The primary loses its disk image. The cluster replaces that copy.
    Disk,
    /// The primary's node loses contact with all other nodes for 30 s.
    Isolation,
}

impl Fault {
    pub const ISOLATION_SECONDS: u64 = 30;
}

/// The result of the last sync of project files to a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VolumeSync {
    /// Digest of the list of files that was synced.
    pub digest: Option<String>,
    /// Up to 100 files that were not updated, because a service had changed them.
    pub conflicts: Vec<String>,
    /// Number of files that were deleted because the project no longer has them.
    pub deleted: u32,
    /// The files that came from the project. A later sync deletes those that the project lacks.
    pub files: Vec<String>,
}

/// Reports which of the host directories and devices that a service needs exist on a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct NodePaths {
    /// IP address of the node.
    pub host: String,
    /// The requested paths that exist on the node. Empty directories are not included.
    pub present: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum VolumeAction {
    Create,
    Move,
    Restore,
    /// Deletes the volume's active copy if its node is reachable. Other copies are kept.
    Remove,
    /// Removes the volume from the cluster but keeps all of its copies on disk.
    Abandon,
    Cancel,
    /// Blocks the automatic creation of an empty volume when a service starts. The volume must be
    /// restored or created explicitly.
    AwaitRestore,
    /// Keeps instances from starting on an unused volume, until `cancel` or its removal.
    Lock,
    /// Creates the volume from archives, which the client must then send in an import session.
    Import,
    /// Like `import`, but replaces the data of an existing volume. The replaced copy is kept.
    Replace,
}

impl VolumeChange {
    /// Validates a volume size. The minimum is 1 MiB, which the file system needs for metadata.
    pub fn check_size(bytes: u64) -> Result<u64, &'static str> {
        Some(bytes)
            .filter(|size| *size >= 1 << 20)
            .ok_or("a volume must be at least 1 MiB: specify a unit, such as 10GiB")
    }

    pub const fn new(action: VolumeAction) -> VolumeChange {
        VolumeChange {
            action,
            node: None,
            size_bytes: None,
            snapshot: None,
            copy: None,
            files: None,
            source: None,
            others: Vec::new(),
        }
    }
}
