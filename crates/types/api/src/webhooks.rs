//! API types for triggers, which deploy new images, and notifiers, which send events to external
//! systems.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rollouts::RolloutStart;
use crate::values::Timestamp;

/// Webhook header with the send time, in seconds since the Unix epoch.
pub const TIMESTAMP_HEADER: &str = "x-conduct-timestamp";
/// Webhook signature header: `sha256=` followed by the hex-encoded HMAC-SHA256 of `TIMESTAMP.BODY`.
pub const SIGNATURE_HEADER: &str = "x-conduct-signature";
/// Webhook header with the delivery ID, which stays the same across retries.
pub const DELIVERY_HEADER: &str = "x-conduct-delivery";

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct TriggerRequest {
    /// The images to watch, as `REGISTRY/NAME:PATTERN`. In the pattern, `*` matches a version and
    /// `**` matches any characters.
    pub image: String,
    /// Registry polling interval. If unset, only the webhook triggers a check.
    pub poll_ms: Option<u64>,
    /// How to roll out a new spec. The trigger sets `specId`, `replace` and `queue`.
    /// Not allowed for a project's service, whose release defines the strategy.
    pub rollout: Option<RolloutStart>,
    pub credentials: Option<RegistryCredentials>,
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
pub struct RegistryCredentials {
    pub username: String,
    pub password: String,
}

impl std::fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryCredentials")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Trigger {
    /// Name of the service that the trigger deploys.
    pub id: String,
    pub image: String,
    pub poll_ms: Option<u64>,
    pub rollout: Option<RolloutStart>,
    /// The trigger's most recent action or error.
    pub message: String,
    pub has_failed: bool,
    pub changed_at: Option<Timestamp>,
}

/// A newly created webhook. Its secret cannot be retrieved again.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Webhook {
    pub id: String,
    /// Webhook URL, with potentially sensitive parts removed.
    pub url: String,
    pub secret: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NotifierRequest {
    /// A webhook URL, or an `smtp://` or `smtps://` URL with the mail server's user, password and
    /// host.
    pub url: String,
    /// Sender address for email notifications.
    pub from: Option<String>,
    /// Recipient addresses for email notifications.
    pub to: Vec<String>,
    /// Template of a webhook's body, with the placeholders `{{text}}`, `{{event}}`, `{{time}}` and
    /// `{{id}}`. It is JSON if it begins with `{"`, and plain text otherwise.
    pub body: Option<String>,
    /// Whether to send only a heartbeat, every minute while the cluster has quorum.
    pub heartbeat: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Notifier {
    pub id: String,
    /// The notifier's URL, redacted to its scheme and host.
    pub target: String,
    /// Number of notifications waiting to be delivered.
    pub pending: u32,
    /// Error message of the last delivery, if it failed.
    pub problem: Option<String>,
}

/// The payload that a notifier sends. Slack and Mattermost display the `text` field.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Notification {
    /// Notification ID, which stays the same across retries.
    pub id: String,
    pub event: String,
    pub time: Timestamp,
    pub text: String,
    pub data: serde_json::Value,
}
