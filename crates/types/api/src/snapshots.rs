//! Snapshots of volumes, and where they are kept.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::{Timestamp, quoted};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Snapshot {
    /// The same as in restic.
    pub id: String,
    pub taken_at: Timestamp,
    pub reason: SnapshotReason,
    /// Of all its files.
    pub size_bytes: u64,
    /// Addresses of nodes, a folder, or a URL.
    pub kept_on: Vec<String>,
    /// For the snapshots of a removed volume, and those that were taken before a restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Timestamp>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotReason {
    #[default]
    Manual,
    Scheduled,
    BeforeRestore,
    BeforeRemove,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SnapshotQuery {
    /// `manual` (default), `before-restore` or `before-remove`
    #[serde(default)]
    #[param(value_type = Option<String>)]
    pub reason: SnapshotReason,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotList {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    /// Nodes that did not answer. They may have more snapshots.
    pub unreachable: Vec<String>,
}

/// A line of the response to a request for a snapshot. The last one is `done` or `failed`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum SnapshotEvent {
    Progress(SnapshotProgress),
    Done(SnapshotReport),
    /// The reason, for people.
    Failed(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotProgress {
    /// For people.
    pub step: String,
    pub done_bytes: u64,
    /// 0 in steps that read no files.
    pub total_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotReport {
    pub snapshot: Snapshot,
    /// What earlier snapshots did not have.
    pub added_bytes: u64,
    /// Missing if no instance was paused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused_ms: Option<u64>,
    pub warnings: Vec<String>,
}

/// Where new snapshots are kept. Each volume has a repository at `SYSTEM/NAME` below it.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum SnapshotDestination {
    #[default]
    Nodes,
    /// All nodes have the same folder mounted at this path.
    Folder { path: String },
    #[serde(rename_all = "camelCase")]
    S3 {
        /// Such as `https://s3.amazonaws.com/BUCKET/PREFIX`.
        url: String,
        region: Option<String>,
        access_key_id: String,
        /// Empty in responses.
        secret_access_key: String,
    },
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SnapshotPassword {
    pub password: String,
    /// Replace another password. Snapshots that were taken with it cannot be read any more.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotNotFound {
    #[error("there are no snapshots")]
    None,
    #[error("there is no snapshot {}", quoted(.0))]
    Unknown(String),
    #[error("{} matches several snapshots; give more of the id", quoted(.0))]
    Ambiguous(String),
}

impl Snapshot {
    /// The beginning of the id, as restic shows it.
    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

impl SnapshotReason {
    pub const ALL: [SnapshotReason; 4] =
        [Self::Manual, Self::Scheduled, Self::BeforeRestore, Self::BeforeRemove];

    pub const fn as_str(self) -> &'static str {
        match self {
            SnapshotReason::Manual => "manual",
            SnapshotReason::Scheduled => "scheduled",
            SnapshotReason::BeforeRestore => "before-restore",
            SnapshotReason::BeforeRemove => "before-remove",
        }
    }
}

impl SnapshotList {
    pub const LATEST: &str = "latest";

    /// Finds `latest` or the beginning of an id. `latest` skips what was taken before a restore, so
    /// that a second restore does not undo the first.
    pub fn find(&self, wanted: &str) -> Result<&Snapshot, SnapshotNotFound> {
        let mut all = self.snapshots.iter();
        if wanted == SnapshotList::LATEST {
            let latest = all.rfind(|it| it.reason != SnapshotReason::BeforeRestore);
            return latest.or(self.snapshots.last()).ok_or(SnapshotNotFound::None);
        }
        let mut matching = all.filter(|it| !wanted.is_empty() && it.id.starts_with(wanted));
        match (matching.next(), matching.next()) {
            (Some(only), None) => Ok(only),
            (None, _) => Err(SnapshotNotFound::Unknown(wanted.to_owned())),
            (Some(_), Some(_)) => Err(SnapshotNotFound::Ambiguous(wanted.to_owned())),
        }
    }
}

impl SnapshotDestination {
    /// As restic names it. `None` for nodes.
    pub fn location(&self) -> Option<String> {
        match self {
            SnapshotDestination::Nodes => None,
            SnapshotDestination::Folder { path } => Some(path.trim_end_matches('/').to_owned()),
            SnapshotDestination::S3 { url, .. } => {
                Some(format!("s3:{}", url.trim_end_matches('/')))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_snapshot_is_not_the_one_that_a_restore_took() {
        let snapshot = |id: &str, reason| Snapshot { id: id.into(), reason, ..Snapshot::default() };
        let snapshots = vec![
            snapshot("ab1", SnapshotReason::Manual),
            snapshot("ab2", SnapshotReason::Scheduled),
            snapshot("c", SnapshotReason::BeforeRestore),
        ];
        let list = SnapshotList { snapshots, ..SnapshotList::default() };
        let find = |wanted| list.find(wanted).map(|it| it.id.as_str());
        assert_eq!((find("latest"), find("c"), find("ab1")), (Ok("ab2"), Ok("c"), Ok("ab1")));
        assert_eq!(find("ab"), Err(SnapshotNotFound::Ambiguous("ab".to_owned())));
        assert_eq!(find(""), Err(SnapshotNotFound::Unknown(String::new())));
        assert_eq!(SnapshotList::default().find("latest"), Err(SnapshotNotFound::None));
    }
}
