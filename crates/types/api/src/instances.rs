//! Running instances: the resources that they use, and sessions that reach into them.

use conduct_model::InstanceId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The health checks of a running instance, as its node reports them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceChecks {
    pub instance: InstanceId,
    /// Whether a check does more than to wait for an open port.
    pub has_check: bool,
    pub failing: Vec<FailingCheck>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailingCheck {
    /// Its protocol or program. The arguments of a program often contain passwords.
    pub name: String,
    /// The instance has not been ready yet.
    pub is_start: bool,
    /// Of the last try. `None` while the first one has not ended.
    pub output: Option<String>,
}

/// What a node and its instances use. Two readings give rates.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeUsage {
    /// IP address of the node.
    pub host: String,
    /// When the numbers were read, since the boot of the machine.
    pub uptime_ms: u64,
    pub cpus: u32,
    /// Of the whole machine. Missing if the node does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<Usage>,
    /// Size of the disk of the state folder.
    pub disk_bytes: u64,
    /// Free space on that disk.
    pub disk_free_bytes: u64,
    pub instances: Vec<InstanceUsage>,
    pub volumes: Vec<VolumeUsage>,
}

/// One copy of a volume. The number is some seconds old, and older for a volume with many files.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeUsage {
    /// `SYSTEM/NAME`.
    pub volume: String,
    pub epoch: String,
    pub used_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct InstanceUsage {
    /// Id of the instance.
    pub instance: String,
    pub usage: Usage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Usage {
    /// Processor time since the start.
    pub cpu_ms: u64,
    /// Without caches that the kernel can drop.
    pub memory_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_limit_bytes: Option<u64>,
    /// In both directions, since the start. Missing for an instance on the network of its node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_bytes: Option<u64>,
}

/// The value of the header `Upgrade` that opens a session.
pub const SESSION_PROTOCOL: &str = "conduct-session";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SessionQuery {
    /// Id of the instance
    pub instance: String,
    /// Name of the component (default: the first)
    pub component: Option<String>,
    /// JSON, such as `{"exec":{"command":["ls"]}}` or `{"connect":{"port":5432}}`
    pub action: String,
}

/// What a session does inside an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SessionAction {
    Exec {
        command: Vec<String>,
        terminal: Option<TerminalSize>,
        #[serde(default)]
        options: ExecOptions,
    },
    /// Input and output are those of a TCP connection.
    Connect { port: u16 },
    /// The output is an archive of this file or folder.
    Download { path: String },
    /// The input is such an archive. If `path` is a folder, the copy gets `name` inside it.
    Upload { path: String, name: String },
}

/// How a command in a container differs from the container's own.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecOptions {
    /// `user` or `user:group`, names or ids.
    pub user: Option<String>,
    pub workdir: Option<String>,
    pub env: Vec<(String, String)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// A session that the control API has admitted, for the node of the instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionRequest {
    pub instance: InstanceId,
    pub component: Option<String>,
    pub action: SessionAction,
    /// Only administrators may enter instances that have access to their node.
    pub is_admin: bool,
}

/// A message of a session: a byte for its kind, four for its length (big-endian), and its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SessionFrame {
    /// Input from the client, or output from the node. Empty at their end.
    Data(Vec<u8>),
    Stderr(Vec<u8>),
    Resize(TerminalSize),
    /// The node sends one every few seconds, so that both sides notice a dead connection.
    Heartbeat,
    /// The last frame, with the exit status.
    Exit(u8),
    /// The last frame of a session that could not do its work, with the reason.
    Failed(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a frame of the session is not understood")]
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
    fn frames_are_read_byte_by_byte_and_a_huge_one_is_refused_before_it_arrives() {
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
