//! API types for previews, which are isolated copies of a project that expire.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// Error code for a preview that has expired or is being removed. It can be created again later.
pub const PREVIEW_REMOVING: &str = "preview-removing";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Preview {
    /// The preview's project name, such as `shop~pr-42`.
    pub id: String,
    pub parent: String,
    pub name: String,
    /// The preview can serve only this host and its subdomains.
    pub domain: String,
    pub url: String,
    pub expires_at: Timestamp,
    pub is_removing: bool,
}

/// A request to create or renew a preview.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct PreviewRequest {
    /// Time until the preview expires. Defaults to its previous TTL, or to 7 days.
    pub ttl_ms: Option<u64>,
    /// The preferred host to derive a new preview's domain from. It applies only if the parent
    /// project serves it or the client may use it.
    pub parent_domain: Option<String>,
    /// Whether the preview serves its domain without TLS, which changes its URL.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_plain_http: bool,
}

/// The volumes or secrets that a preview needs from another project.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PreviewSource {
    pub project: String,
    /// Names without the project prefix.
    pub names: Vec<String>,
}

/// A volume that can be cloned into a preview.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SourceVolume {
    pub name: String,
    /// Address of the volume's node, if that is reachable.
    pub host: Option<String>,
    pub size_bytes: Option<u64>,
    /// ID of the newest snapshot.
    pub snapshot: Option<String>,
    pub snapshot_at: Option<Timestamp>,
}
