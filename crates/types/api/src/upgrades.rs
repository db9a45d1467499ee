//! The versions of nodes, and upgrades of their programs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One program `conductd`.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Program {
    pub version: String,
    /// SHA-256 of the file. Two builds of one version differ in it.
    pub digest: String,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeVersion {
    /// The key of the node.
    pub id: String,
    pub host: String,
    pub is_core: bool,
    /// Why the node is not healthy, if so.
    pub problem: Option<String>,
    /// Of a node that does not answer, only the version is known.
    pub running: Program,
    /// As in the names of release archives: `x86_64` or `aarch64`.
    pub architecture: String,
    /// The program before the last upgrade, which the node has kept.
    pub previous: Option<Program>,
    pub last_upgrade: Option<Upgrade>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Upgrade {
    /// Counts the upgrades and reloads of one node.
    pub number: u64,
    pub state: UpgradeState,
    pub from: Program,
    pub to: Program,
    /// The settings that get other values.
    #[serde(default)]
    pub settings: Vec<String>,
    /// Why it has failed.
    #[serde(default)]
    pub reason: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum UpgradeState {
    Running,
    Done,
    /// The node has the program and the settings that it had before.
    Failed,
}

/// The first line of the body. The bytes of the file follow it, if there is one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeRequest {
    pub source: UpgradeSource,
    /// Also if the node runs this program already.
    #[serde(default)]
    pub force: bool,
    #[serde(default)]
    pub allow: AllowedVersions,
}

/// Which versions a node takes besides its own and the next one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AllowedVersions {
    /// A version below the running one, down to `conduct.upgrade.min-version` of the node.
    pub downgrade: bool,
    /// A version that is more than one minor version away.
    pub skip: bool,
}

impl UpgradeRequest {
    pub const LINE_BYTES_MAX: u64 = 64 * 1024;

    pub fn file_bytes(&self) -> u64 {
        match &self.source {
            UpgradeSource::File(file) => file.bytes,
            UpgradeSource::Installed | UpgradeSource::Previous(_) => 0,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub enum UpgradeSource {
    /// The program on the disk of the node, where a package may have replaced it.
    Installed,
    /// The program that the node has kept, if it has this digest.
    Previous(String),
    File(UpgradeFile),
}

/// The archive of a release, or a program `conductd`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeFile {
    pub bytes: u64,
    /// SHA-256 of the file.
    pub digest: String,
    /// The file `SHA256SUMS` of the release.
    pub checksums: Option<String>,
    /// The file `SHA256SUMS.sig` of the release, in base64.
    pub signature: Option<String>,
}

impl UpgradeFile {
    pub const BYTES_MAX: u64 = 1 << 30;
}
