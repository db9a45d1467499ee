//! The audit log: who changed what, and who was refused.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::{Timestamp, from_text};

/// A response has this header when the node could not compare its audit log with those of a quorum.
pub const INCOMPLETE_HEADER: &str = "conduct-incomplete";

/// A change, or a refused request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditEntry {
    pub timestamp: Timestamp,
    /// Name of the access token, `root` or `user 1000` at a socket, or `anyone` without a valid token.
    pub by: String,
    /// IP address of the caller, or `local` for administrators of the node.
    pub from: String,
    /// IP address of the node that got the request.
    pub host: String,
    /// Method and path, or the command of `conductd`.
    pub request: String,
    /// The same as in the events that the request caused.
    pub request_id: String,
    /// What was to change. Missing when the request was refused before that was known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle_id: Option<String>,
    pub result: AuditResult,
    /// Why the result is not `done`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// An administrator has copied the entry from a backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_restored: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum AuditResult {
    Done,
    Refused,
    /// The change may have taken effect: it is under way, no quorum confirmed it, or the node crashed.
    #[default]
    Unknown,
    /// Stands for a line that was altered on the disk.
    Damaged,
}

impl AuditResult {
    pub const fn as_str(self) -> &'static str {
        match self {
            AuditResult::Done => "done",
            AuditResult::Refused => "refused",
            AuditResult::Unknown => "unknown",
            AuditResult::Damaged => "damaged",
        }
    }
}

/// Selects entries of the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// Only entries at this time or later
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub since: Option<Timestamp>,
    /// Only entries of the caller with this name
    pub by: Option<String>,
}

/// The result of checking the audit log of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditVerification {
    /// IP address of the node.
    pub host: String,
    /// IP addresses of the nodes whose copies were compared with its own.
    pub compared_with: Vec<String>,
    /// Sentences that name a file and a line. Empty when the log is intact.
    pub problems: Vec<String>,
}
