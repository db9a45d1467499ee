//! Log targets, alerts, and the targets for Prometheus.

use std::fmt;
use std::str::FromStr;

use conduct_model::SortedMap;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::Timestamp;

/// The protocol of a log target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogProtocol {
    Syslog,
    Elasticsearch,
    Loki,
    Otlp,
    Webhook,
}

/// What a log target gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogContent {
    /// The output of instances.
    Logs,
    Events,
    /// The log of `conductd`.
    Daemon,
    Traces,
}

macro_rules! words {
    ($type:ident, $help:literal, $($variant:ident = $word:literal),*) => {
        impl FromStr for $type {
            type Err = &'static str;

            fn from_str(text: &str) -> Result<$type, &'static str> {
                match text {
                    $($word => Ok($type::$variant),)*
                    _ => Err($help),
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $($type::$variant => $word,)* })
            }
        }
    };
}

words! {
    LogProtocol, "use syslog, elasticsearch, loki, otlp or webhook",
    Syslog = "syslog", Elasticsearch = "elasticsearch", Loki = "loki", Otlp = "otlp", Webhook = "webhook"
}
words! {
    LogContent, "use logs, events, daemon or traces",
    Logs = "logs", Events = "events", Daemon = "daemon", Traces = "traces"
}

/// What a log target gets, and in which form.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LogTargetSettings {
    pub protocol: LogProtocol,
    /// Empty in a request: all that the protocol can carry.
    #[serde(default)]
    pub content: Vec<LogContent>,
    /// Patterns for the names of bundles, such as `shop-*`. Empty: all bundles, and what concerns none.
    #[serde(default)]
    pub bundles: Vec<String>,
    /// Whether the lines of a stack trace become one record.
    #[serde(default)]
    pub multiline: bool,
    /// The share of requests for which the ingress begins a trace.
    #[serde(default)]
    pub trace_percent: u8,
}

/// How nodes reach a log target. All of it may be secret.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct LogTargetAccess {
    /// `tcp://` or `tls://` for syslog, else `http://` or `https://`.
    pub url: String,
    #[schema(value_type = BTreeMap<String, String>)]
    pub headers: SortedMap<String, String>,
    /// The authority of the server. Without it, nodes trust those of their machines.
    pub ca_pem: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LogTargetRequest {
    pub settings: LogTargetSettings,
    pub access: LogTargetAccess,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct LogTarget {
    pub id: String,
    /// Only the scheme and the host of its URL.
    pub target: String,
    pub settings: LogTargetSettings,
    /// By the IP address of each node that has answered.
    #[schema(value_type = BTreeMap<String, Forwarding>)]
    pub nodes: SortedMap<String, Forwarding>,
}

/// How far one node is with one log target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Forwarding {
    /// Records since the start of the daemon.
    pub sent: u64,
    /// Output of instances that waits on the disk.
    pub pending_bytes: u64,
    /// Lines that the target will never get.
    pub dropped: u64,
    /// Why the last delivery failed.
    pub problem: Option<String>,
}

/// A problem that needs a person.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Alert {
    /// The name of the rule for Prometheus, and of the section in the runbook.
    pub name: String,
    /// The bundle, node, volume or log target.
    pub subject: String,
    pub message: String,
    pub since: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ScrapeQuery {
    /// `nodes` or `bundles` (default: both). Only nodes should get the token of Prometheus
    pub kind: Option<String>,
}

/// An entry of Prometheus' HTTP service discovery.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ScrapeTarget {
    pub targets: Vec<String>,
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: SortedMap<String, String>,
}

/// A file of a support bundle.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct SupportFile {
    pub path: String,
    pub text: String,
}
