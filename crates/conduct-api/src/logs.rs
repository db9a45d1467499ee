//! Log lines and events, and the queries that select them: of clients, and between nodes.

use std::collections::BTreeMap;
use std::str::FromStr;

use conduct_model::{BundleId, InstanceId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::{Timestamp, from_text};

/// A line that an instance wrote.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct LogLine {
    pub timestamp: Timestamp,
    /// IP address of the node on which the instance ran.
    pub host: String,
    pub message: String,
    pub stream: LogStream,
    /// Id of the instance.
    pub instance: String,
}

#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum LogStream {
    #[default]
    Stdout,
    Stderr,
}

impl FromStr for LogStream {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<LogStream, &'static str> {
        match text {
            "stdout" => Ok(LogStream::Stdout),
            "stderr" => Ok(LogStream::Stderr),
            _ => Err("use stdout or stderr"),
        }
    }
}

/// Something that happened or was decided.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct EventLine {
    pub timestamp: Timestamp,
    /// `conductr.<component>.<event>`
    pub event: String,
    /// A sentence for people, followed by `key=value` pairs.
    pub description: String,
    /// Key of the node that reports the event.
    pub node: String,
    /// IP address of the node that reports the event.
    pub host: String,
    /// Id of the request that caused the event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
}

/// Selects log lines of a bundle.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct LogQuery {
    /// Number of lines, 1 to 100, the newest ones (default: 10)
    #[serde(deserialize_with = "from_text")]
    pub count: Option<u32>,
    /// Only lines written at this time or later
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub since: Option<Timestamp>,
    /// Only `stdout` or only `stderr`
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub stream: Option<LogStream>,
    /// Only lines of this instance
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub instance: Option<InstanceId>,
    /// Only lines of instances that have ended
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub previous: bool,
    /// Send new lines as they are written, as an event stream
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follow: bool,
    /// With `follow`: begin with the first line, and end with an event `end` when no instance is left
    /// to run
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub job: bool,
}

/// Selects events.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct EventQuery {
    /// Number of events, 1 to 100, the newest ones (default: 10)
    #[serde(deserialize_with = "from_text")]
    pub count: Option<u32>,
    /// Only events at this time or later
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub since: Option<Timestamp>,
}

/// Asks one node for log lines of a bundle's instances, also of those that have ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogRequest {
    pub bundle: BundleId,
    pub instance: Option<InstanceId>,
    /// Instances that are left out.
    pub except: Vec<InstanceId>,
    pub since: Option<Timestamp>,
    pub stream: Option<LogStream>,
    pub part: LogPart,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LogPart {
    /// The newest lines, at most so many.
    Newest(usize),
    /// Lines after these positions. Of other instances, all lines are new.
    After(LogPositions),
}

/// How far the log of each instance was read.
pub type LogPositions = BTreeMap<InstanceId, LogPosition>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogPosition {
    /// Inode of the log file, which stays the same when the file is renamed.
    pub file: u64,
    /// Bytes of the file that were read.
    pub offset: u64,
}

/// The answer of a node, oldest line first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LogPage {
    pub lines: Vec<LogLine>,
    /// Where to continue.
    pub positions: LogPositions,
    /// There are more lines after these positions.
    pub has_more: bool,
    /// Lines before these were skipped: the reader is too slow, or the files are gone.
    pub has_gap: bool,
}
