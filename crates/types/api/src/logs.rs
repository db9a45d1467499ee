//! Log lines and events, and the queries that select them: of clients, and between nodes.

use std::str::FromStr;

use conduct_model::{BundleId, InstanceId, SortedMap};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::values::{Timestamp, from_text, quoted};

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
    /// Counts the lines of the instance from 1. A missing number is a line that was dropped.
    pub sequence: u64,
    /// In a followed log, the bytes that the instance wrote, unless they are `message` and a newline.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub raw: Vec<u8>,
}

/// How severe a log line is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

impl LogLevel {
    /// The level that a line names: in a field `level` or `severity`, or as a word in capitals near its
    /// beginning. Without one, standard output is `Info` and standard error is `Error`.
    pub fn of(line: &str, stream: LogStream) -> LogLevel {
        const HEAD_BYTES: usize = 80;
        let is_separator = |c: char| !c.is_ascii_alphabetic();
        let in_field = ["\"level\":", "\"severity\":", "level="].iter().find_map(|name| {
            line.split_once(name)?.1.split(is_separator).find(|it| !it.is_empty())?.parse().ok()
        });
        let in_head = || {
            let words = line[..line.floor_char_boundary(HEAD_BYTES)].split(is_separator);
            words
                .filter(|it| it.bytes().all(|it| it.is_ascii_uppercase()))
                .find_map(|it| it.parse().ok())
        };
        in_field.or_else(in_head).unwrap_or(match stream {
            LogStream::Stdout => LogLevel::Info,
            LogStream::Stderr => LogLevel::Error,
        })
    }

    pub const fn name(self) -> &'static str {
        match self {
            LogLevel::Debug => "DEBUG",
            LogLevel::Info => "INFO",
            LogLevel::Warn => "WARN",
            LogLevel::Error => "ERROR",
        }
    }
}

impl FromStr for LogLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<LogLevel, &'static str> {
        let is = |words: &[&str]| words.iter().any(|it| it.eq_ignore_ascii_case(text));
        match () {
            () if is(&["debug", "trace"]) => Ok(LogLevel::Debug),
            () if is(&["info", "notice", "log"]) => Ok(LogLevel::Info),
            () if is(&["warn", "warning"]) => Ok(LogLevel::Warn),
            () if is(&["error", "severe", "critical", "fatal", "panic"]) => Ok(LogLevel::Error),
            () => Err("use debug, info, warn or error"),
        }
    }
}

/// A regular expression that selects log lines. Its time is linear in the length of a line.
#[derive(Debug)]
pub struct LogPattern(regex::bytes::Regex);

impl LogPattern {
    pub fn matches(&self, line: &[u8]) -> bool {
        self.0.is_match(line)
    }
}

impl FromStr for LogPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<LogPattern, String> {
        const COMPILED_BYTES_MAX: usize = 256 * 1024;
        let mut builder = regex::bytes::RegexBuilder::new(text);
        builder.unicode(false).size_limit(COMPILED_BYTES_MAX).build().map(LogPattern).map_err(
            |error| {
                let error = error.to_string();
                let reason = error.rsplit("error: ").next().unwrap_or_default();
                format!("{} is no regular expression: {reason}", quoted(text))
            },
        )
    }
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
    /// The same on all nodes that have the event.
    pub id: String,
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
    /// In place of `count`: up to 10,000 lines. A node sends at most 3 MiB of them; the header
    /// `conduct-cut` says that it has left out older ones
    #[serde(deserialize_with = "from_text")]
    pub tail: Option<u32>,
    /// Only lines written at this time or later
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub since: Option<Timestamp>,
    /// Only `stdout` or only `stderr`
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub stream: Option<LogStream>,
    /// Only lines that match this regular expression
    pub grep: Option<String>,
    /// Only lines with at least this level: `debug`, `info`, `warn` or `error`
    #[serde(deserialize_with = "from_text")]
    #[param(value_type = Option<String>)]
    pub level: Option<LogLevel>,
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
    /// to run. Its data is the number of bytes that the nodes did not store
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub job: bool,
}

impl LogQuery {
    pub const TAIL_MAX: u32 = 10_000;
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
    /// A [`LogPattern`].
    pub grep: Option<String>,
    pub level: Option<LogLevel>,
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
pub type LogPositions = SortedMap<InstanceId, LogPosition>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogPosition {
    /// The number of the first line of the log file, which stays the same when the file is renamed.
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
    /// Lines before these were skipped: the reader is too slow, the files are gone, or the lines are too long.
    pub has_gap: bool,
    /// In a followed log, the bytes that exited instances wrote but the node did not store.
    pub dropped_bytes: u64,
}

/// The header of a response that lists the hosts whose logs or events are missing in it.
pub const SILENT_HEADER: &str = "conduct-silent";
/// The header of a response that has fewer log lines than requested, because they are so long.
pub const CUT_HEADER: &str = "conduct-cut";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_of_a_line_is_found_in_common_formats() {
        for (line, level) in [
            ("2030-01-07 10:00:00 [main] WARN  shop.Cart - empty", LogLevel::Warn),
            (r#"{"time":1,"message":"no ERROR","level":"debug"}"#, LogLevel::Debug),
            ("ts=1 level=info msg=ready", LogLevel::Info),
            ("2030-01-07 10:00:00.000 UTC [1] LOG:  checkpoint", LogLevel::Info),
            ("no warning and no INFORMATION", LogLevel::Error),
        ] {
            assert_eq!(LogLevel::of(line, LogStream::Stderr), level, "{line}");
        }
        assert_eq!(LogLevel::of("an error", LogStream::Stdout), LogLevel::Info);
    }
}
