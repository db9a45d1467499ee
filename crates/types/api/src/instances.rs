//! API types for running instances: health checks, resource usage, and exec, copy and port
//! forwarding sessions.

use conduct_model::InstanceId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Health check status of a running instance, as reported by its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceChecks {
    pub instance: InstanceId,
    /// Whether the instance has a health check beyond waiting for an open port.
    pub has_check: bool,
    pub failing: Vec<FailingCheck>,
    /// `completed`, `failed` or `restarting` for each sidecar component that is not running.
    pub exited_sidecars: conduct_model::SortedMap<String, String>,
    /// Names that its service has recently failed to resolve on this node.
    #[serde(default)]
    pub unresolved: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailingCheck {
    /// Protocol or command name of the health check. Arguments are omitted because they often
    /// contain passwords.
    pub name: String,
    /// Whether the instance is still starting and has never been ready.
    pub is_start: bool,
    /// Output of the last health check attempt, or `None` until the first attempt finishes.
    pub output: Option<String>,
}

/// Resource usage of a node and its instances. Compare two samples to compute rates.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeUsage {
    /// IP address of the node.
    pub host: String,
    /// Uptime of the machine when the sample was taken.
    pub uptime_ms: u64,
    pub cpus: u32,
    /// Resource usage of the whole machine. Omitted if the node does not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<Usage>,
    /// Size of the disk that holds the state directory.
    pub disk_bytes: u64,
    /// Free space on the disk that holds the state directory.
    pub disk_free_bytes: u64,
    pub instances: Vec<InstanceUsage>,
    pub volumes: Vec<VolumeUsage>,
    /// The requests that this node's ingress has sent to the instances of all nodes, by instance ID.
    #[schema(value_type = BTreeMap<String, InstanceRequests>)]
    pub requests: conduct_model::SortedMap<String, InstanceRequests>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct InstanceRequests {
    pub requests: u64,
    /// Number of requests that got a 5xx status or no response.
    pub errors: u64,
    /// Total time until the responses began.
    pub latency_micros: u64,
}

impl InstanceRequests {
    #[must_use]
    pub const fn plus(self, other: InstanceRequests) -> InstanceRequests {
        InstanceRequests {
            requests: self.requests.saturating_add(other.requests),
            errors: self.errors.saturating_add(other.errors),
            latency_micros: self.latency_micros.saturating_add(other.latency_micros),
        }
    }
}

/// Disk usage of one copy of a volume. The value lags by a few seconds, or longer for volumes with
/// many files.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeUsage {
    /// Volume name, as `SYSTEM/NAME`.
    pub volume: String,
    pub epoch: String,
    pub used_bytes: u64,
    /// Disk space that the copy takes on its node, including its free space.
    pub allocated_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct InstanceUsage {
    /// Instance ID.
    pub instance: String,
    pub usage: Usage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Usage {
    /// Cumulative CPU time in milliseconds.
    pub cpu_ms: u64,
    /// Memory in use, excluding reclaimable caches.
    pub memory_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_limit_bytes: Option<u64>,
    /// Cumulative bytes sent and received. Omitted for instances on the host network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_bytes: Option<u64>,
}

/// Value of the HTTP `Upgrade` header that opens an exec, copy or port forwarding session.
pub const SESSION_PROTOCOL: &str = "conduct-session";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SessionQuery {
    /// Instance ID
    pub instance: String,
    /// Name of the instance's component to connect to (default: the first)
    pub component: Option<String>,
    /// The session action as JSON, such as `{"exec":{"command":["ls"]}}` or
    /// `{"connect":{"port":5432}}`
    pub action: String,
}

/// The operation that a session performs inside an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SessionAction {
    Exec {
        command: Vec<String>,
        terminal: Option<TerminalSize>,
        #[serde(default)]
        options: ExecOptions,
    },
    /// Starts a one-off job that waits for its client, and connects to its standard streams.
    Attach { terminal: Option<TerminalSize> },
    /// Sends a signal, given by name or number, to the main process.
    Kill { signal: String },
    /// Forwards the session's input and output to a TCP port of the instance.
    Connect { port: u16 },
    /// Streams an archive of the file or directory at `path` to the client.
    Download { path: String },
    /// Extracts an archive sent by the client. If `path` is a directory, the copy is created inside
    /// it as `name`.
    Upload { path: String, name: String },
    /// Lists the instance's processes as a JSON array of `[UID, PID, PPID, command]`.
    Processes,
}

/// Overrides for the user, working directory and environment of a command executed in a container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecOptions {
    /// User to run as, in the form `user` or `user:group`, by name or ID.
    pub user: Option<String>,
    pub workdir: Option<String>,
    pub env: Vec<(String, String)>,
    /// Whether to leave the command running in the background, and discard its output.
    pub detach: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// A session request that the control API has authorized and forwards to the instance's node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionRequest {
    pub instance: InstanceId,
    pub component: Option<String>,
    pub action: SessionAction,
    /// Whether the client is an administrator. Only administrators may open a session in an
    /// instance that has host access.
    pub is_admin: bool,
}

/// A session message, encoded as a one-byte kind, a four-byte big-endian length and the payload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionFrame {
    /// Input from the client or output from the node. An empty payload signals EOF.
    Data(Vec<u8>),
    Stderr(Vec<u8>),
    Resize(TerminalSize),
    /// Sent by the node every few seconds, so that both sides can detect a dead connection.
    Heartbeat,
    /// The last frame of a session, which carries the exit status.
    Exit(u8),
    /// The last frame of a failed session, with the error message.
    Failed(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid session frame")]
pub struct SessionFrameError;

impl SessionFrame {
    pub const CONTENT_BYTES_MAX: usize = 64 * 1024;

    pub fn encode(&self) -> Vec<u8> {
        let (kind, content): (u8, &[u8]) = match self {
            SessionFrame::Data(bytes) => (b'd', bytes),
            SessionFrame::Stderr(bytes) => (b'e', bytes),
            SessionFrame::Resize(size) => {
                (b'r', &[size.rows, size.columns].map(u16::to_be_bytes).concat())
            }
            SessionFrame::Heartbeat => (b'h', &[]),
            SessionFrame::Exit(status) => (b'x', &[*status]),
            SessionFrame::Failed(reason) => (b'f', reason.as_bytes()),
        };
        [&[kind][..], &(content.len() as u32).to_be_bytes(), content].concat()
    }

    /// Removes the first frame from the bytes received so far, if it is complete.
    pub fn take(received: &mut Vec<u8>) -> Result<Option<SessionFrame>, SessionFrameError> {
        let Some(([kind, length @ ..], rest)) = received.split_first_chunk::<5>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > SessionFrame::CONTENT_BYTES_MAX {
            return Err(SessionFrameError);
        }

        let frame = match (kind, rest.get(..length)) {
            (_, None) => return Ok(None),
            (b'd', Some(bytes)) => SessionFrame::Data(bytes.to_vec()),
            (b'e', Some(bytes)) => SessionFrame::Stderr(bytes.to_vec()),
            (b'r', Some(&[a, b, c, d])) => SessionFrame::Resize(TerminalSize {
                rows: u16::from_be_bytes([a, b]),
                columns: u16::from_be_bytes([c, d]),
            }),
            (b'h', _) => SessionFrame::Heartbeat,
            (b'x', Some(&[status])) => SessionFrame::Exit(status),
            (b'f', Some(text)) => SessionFrame::Failed(String::from_utf8_lossy(text).into_owned()),
            _ => return Err(SessionFrameError),
        };

        received.drain(..5 + length);
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_decode_incrementally_and_oversized_frame_is_rejected_early() {
        let sent = [
            SessionFrame::Data(Vec::new()),
            SessionFrame::Stderr(vec![0, 255]),
            SessionFrame::Resize(TerminalSize { rows: 24, columns: 300 }),
            SessionFrame::Heartbeat,
            SessionFrame::Exit(137),
            SessionFrame::Failed("no".to_owned()),
        ];

        let mut received = Vec::new();
        let read = sent.iter().flat_map(SessionFrame::encode).filter_map(|byte| {
            received.push(byte);
            SessionFrame::take(&mut received).unwrap()
        });
        assert_eq!(read.collect::<Vec<_>>(), sent);
        assert_eq!(SessionFrame::take(&mut b"d\x01\0\0\0".to_vec()), Err(SessionFrameError));
    }
}
