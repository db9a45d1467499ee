//! Triggers, which deploy new images, and notifiers, which tell other systems what has happened.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::values::Timestamp;

/// Seconds since 1970.
pub const TIMESTAMP_HEADER: &str = "x-conduct-timestamp";
/// `sha256=` and the HMAC-SHA256 of `TIMESTAMP.BODY` in hex digits.
pub const SIGNATURE_HEADER: &str = "x-conduct-signature";
/// The same for each repetition of a message.
pub const DELIVERY_HEADER: &str = "x-conduct-delivery";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct TriggerRequest {
    /// `REGISTRY/NAME:PATTERN`. In the pattern, `*` stands for a version and `**` for any characters.
    pub image: String,
    /// How often the registry is asked. Missing if only the webhook starts a check.
    pub poll_ms: Option<u64>,
    /// Options for `conduct deploy`.
    pub options: Vec<String>,
    pub login: Option<RegistryLogin>,
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct RegistryLogin {
    pub username: String,
    pub password: String,
}

impl std::fmt::Debug for RegistryLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryLogin").field("username", &self.username).finish_non_exhaustive()
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Trigger {
    /// The name of its service.
    pub id: String,
    pub image: String,
    pub poll_ms: Option<u64>,
    pub options: Vec<String>,
    /// What it did last, or why it failed.
    pub message: String,
    pub has_failed: bool,
    pub changed_at: Option<Timestamp>,
}

/// The secret is shown only here.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Webhook {
    pub id: String,
    /// Without parts that may be secret.
    pub url: String,
    pub secret: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NotifierRequest {
    /// Of a webhook, or `smtp://` or `smtps://` with user, password and host of a mail server.
    pub url: String,
    /// For mail.
    pub from: Option<String>,
    /// For mail.
    pub to: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Notifier {
    pub id: String,
    /// Only the scheme and the host of its URL.
    pub target: String,
    /// Notifications that wait for their delivery.
    pub pending: u32,
    /// Why the last delivery failed.
    pub problem: Option<String>,
}

/// What a notifier sends. Slack and Mattermost show `text`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Notification {
    /// The same for each repetition.
    pub id: String,
    pub event: String,
    pub time: Timestamp,
    pub text: String,
    pub data: serde_json::Value,
}
