//! The desired state of a cluster, as backups and state snapshots keep it.

use conduct_model::{Blob, BundleId, Digest};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// What operators have asked of a cluster, without anything that depends on its nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SavedState {
    pub taken_at: Timestamp,
    /// In the order in which they were loaded.
    pub bundles: Vec<SavedBundle>,
    /// Access tokens and everything else that operators set.
    pub objects: Vec<SavedObject>,
    /// The names of all secrets.
    pub secrets: Vec<String>,
    /// Without their data.
    pub volumes: Vec<SavedVolume>,
    /// The keys of removed nodes. They are never restored.
    pub removed_nodes: Vec<String>,
}

impl SavedState {
    pub fn has_volume(&self, name: &str) -> bool {
        self.volumes.iter().any(|volume| volume.name == name)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SavedVolume {
    /// Such as `shop/data`.
    pub name: String,
    pub size_bytes: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SavedBundle {
    /// With both digests in full.
    #[schema(value_type = String)]
    pub id: BundleId,
    pub name: String,
    /// Missing if the bundle was never run.
    pub scale: Option<u32>,
    #[schema(value_type = Option<String>)]
    pub affinity: Option<BundleId>,
    /// Of two bundles with the same service name, path or port, the one with the higher number has it.
    pub claim: Option<u64>,
    /// It was not loaded with the role admin, so a restore must not give it more rights.
    #[serde(default)]
    pub is_untrusted: bool,
    /// It was loaded by a token with a scope.
    #[serde(default)]
    pub is_scoped: bool,
    /// Its instances run only once.
    #[serde(default)]
    pub is_job: bool,
    /// The names of the secrets that it needs.
    #[serde(default)]
    pub secrets: Vec<String>,
    /// The names of the volumes that it mounts.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// The layers of its images that are not in its archive, each with `digest` and `bytes`.
    #[serde(default)]
    #[schema(value_type = Vec<Object>)]
    pub layers: Vec<Blob>,
}

impl SavedBundle {
    pub fn archives(&self) -> impl Iterator<Item = Digest> {
        let layers = self.layers.iter().map(|it| it.digest);
        std::iter::once(self.id.bundle).chain(self.id.configuration).chain(layers)
    }
}

/// A replicated record that operators set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SavedObject {
    pub kind: String,
    pub name: String,
    /// As nodes store it, in Base64.
    pub value: String,
}

impl SavedObject {
    pub const TOKEN_KIND: &str = "access-token";
    pub const APPLY_KIND: &str = "apply";
    pub const NETWORK_KIND: &str = "network";
}

/// What only an encrypted backup has.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct SavedSecrets {
    pub secrets: Vec<SavedSecret>,
    /// Only in a backup that was made through the socket of a core node.
    pub authority: Option<SavedAuthority>,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SavedSecret {
    pub name: String,
    /// In Base64.
    pub value: String,
    pub changed_at: Timestamp,
    pub changed_by: String,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SavedAuthority {
    pub certificate_pem: String,
    pub key_pem: String,
}

#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupRequest {
    /// Only this bundle and its secrets.
    pub bundle: Option<String>,
    /// The response has the secrets, and on the socket of a core node also the authority. The caller
    /// must encrypt them.
    pub with_secrets: bool,
}

#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupResponse {
    pub state: SavedState,
    pub secrets: Option<SavedSecrets>,
    pub has_authority: bool,
    /// False if the node could not read a quorum: it may lack the latest changes.
    pub is_current: bool,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreRequest {
    pub item: RestoreItem,
    /// Only find out the effect.
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum RestoreItem {
    Object(SavedObject),
    Secret(SavedSecret),
    /// The scale, the affinity and the claim of a bundle that is loaded.
    Bundle(SavedBundle),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum RestoreEffect {
    Add,
    Replace,
    /// The cluster has this value already, or the token has expired.
    None,
    /// The cluster keeps its own token with this name, or its own setting for snapshots.
    Keep,
}

/// The desired state at an earlier time, on the disk of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct StateSnapshot {
    pub taken_at: Timestamp,
    /// False if an operator or a restore asked for it.
    pub is_hourly: bool,
}
