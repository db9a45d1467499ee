//! API types for volume snapshots.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::{Timestamp, quoted};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Snapshot {
    /// The restic snapshot ID.
    pub id: String,
    /// The instant that the snapshot shows. Equal for volumes that were captured together.
    pub taken_at: Timestamp,
    pub reason: SnapshotReason,
    /// Total size of the files in the snapshot.
    pub size_bytes: u64,
    /// Storage locations of the snapshot: node addresses, a directory or a URL.
    pub stored_on: Vec<String>,
    /// Expiry time. Only set for snapshots of a removed volume and those taken before a restore or
    /// release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
    /// Whether the snapshot is of an earlier, removed volume with the same name.
    pub is_of_predecessor: bool,
    /// Epoch at which the volume was created, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotReason {
    #[default]
    Manual,
    Scheduled,
    BeforeRestore,
    BeforeRemove,
    BeforeRelease,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SnapshotQuery {
    /// Reason for the snapshot: `manual` (default), `before-restore` or `before-remove`
    #[serde(default)]
    #[param(value_type = Option<String>)]
    pub reason: SnapshotReason,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotList {
    /// The snapshots, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// Nodes that did not respond and may hold more snapshots.
    pub unreachable: Vec<String>,
    /// Why snapshots on reachable nodes are missing from the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_failure: Option<String>,
    /// Why the snapshots in the off-site backup are missing from the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offsite_failure: Option<String>,
}

/// One line of the streamed response to a snapshot request. The last line is `done` or `failed`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum SnapshotEvent {
    Progress(SnapshotProgress),
    Done(SnapshotReport),
    /// The snapshot failed, with a human-readable reason.
    Failed(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotProgress {
    /// Human-readable description of the current step.
    pub step: String,
    pub done_bytes: u64,
    /// Total bytes to read in this step, or 0 if it reads no files.
    pub total_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotReport {
    pub snapshot: Snapshot,
    /// Bytes added to the repository after deduplication against earlier snapshots.
    pub added_bytes: u64,
    /// How long instances were paused. Omitted if none was paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_ms: Option<u64>,
    /// The other volumes that were captured at the same instant.
    pub other_volumes: Vec<String>,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotNotFound {
    #[error("there are no snapshots")]
    None,
    #[error("there is no snapshot {}", quoted(.0))]
    Unknown(String),
    #[error("all snapshots are of a removed volume with the same name; choose one with --snapshot")]
    OnlyPredecessor,
    #[error("{} matches several snapshots; use a longer ID prefix", quoted(.0))]
    Ambiguous(String),
}

impl Snapshot {
    /// Returns the abbreviated ID that restic displays.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

impl SnapshotReason {
    pub const ALL: [SnapshotReason; 5] = [
        Self::Manual,
        Self::Scheduled,
        Self::BeforeRestore,
        Self::BeforeRemove,
        Self::BeforeRelease,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            SnapshotReason::Manual => "manual",
            SnapshotReason::Scheduled => "scheduled",
            SnapshotReason::BeforeRestore => "before-restore",
            SnapshotReason::BeforeRemove => "before-remove",
            SnapshotReason::BeforeRelease => "before-release",
        }
    }
}

impl SnapshotList {
    pub const LATEST: &str = "latest";

    /// Finds a snapshot by ID prefix, exact time or the keyword `latest`. `latest` skips the
    /// snapshots taken automatically before a restore, so that a second restore does not undo the
    /// first.
    pub fn find(&self, reference: &str) -> Result<&Snapshot, SnapshotNotFound> {
        let all = self.snapshots.iter();
        if reference == SnapshotList::LATEST {
            let mut own = all.filter(|snapshot| !snapshot.is_of_predecessor);
            let latest =
                own.clone().rfind(|snapshot| snapshot.reason != SnapshotReason::BeforeRestore);
            return latest.or(own.next_back()).ok_or(if self.snapshots.is_empty() {
                SnapshotNotFound::None
            } else {
                SnapshotNotFound::OnlyPredecessor
            });
        }

        let time = reference.parse::<Timestamp>().ok();
        let mut matching = all.filter(|snapshot| {
            Some(snapshot.taken_at) == time
                || !reference.is_empty() && snapshot.id.starts_with(reference)
        });
        match (matching.next(), matching.next()) {
            (Some(only), None) => Ok(only),
            (None, _) => Err(SnapshotNotFound::Unknown(reference.to_owned())),
            (Some(_), Some(_)) => Err(SnapshotNotFound::Ambiguous(reference.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_skips_pre_restore_snapshots() {
        let snapshot = |id: &str, reason| Snapshot { id: id.into(), reason, ..Snapshot::default() };
        let snapshots = vec![
            snapshot("ab1", SnapshotReason::Manual),
            snapshot("ab2", SnapshotReason::Scheduled),
            snapshot("c", SnapshotReason::BeforeRestore),
        ];
        let list = SnapshotList { snapshots, ..SnapshotList::default() };
        let find = |wanted| list.find(wanted).map(|found| found.id.as_str());

        assert_eq!((find("latest"), find("c"), find("ab1")), (Ok("ab2"), Ok("c"), Ok("ab1")));
        assert_eq!(find("ab"), Err(SnapshotNotFound::Ambiguous("ab".to_owned())));
        assert_eq!(find(""), Err(SnapshotNotFound::Unknown(String::new())));
        assert_eq!(SnapshotList::default().find("latest"), Err(SnapshotNotFound::None));
    }
}
