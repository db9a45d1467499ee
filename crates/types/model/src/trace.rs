//! A trace of what happened in a cluster, one JSON object per line. Daemons and the simulator write
//! the same, so one checker reads both.

use serde::{Deserialize, Serialize};

use crate::{BundleId, InstanceId, NodeKey, RequestId, System};

/// As JSON: `{"atMs":1700,"node":"…","what":"forked","instance":"…"}`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TraceLine {
    /// Milliseconds since the trace began, on a clock that all nodes of the trace share.
    pub at_ms: u64,
    pub node: NodeKey,
    #[serde(flatten)]
    pub what: Happening,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Happening {
    /// The daemon started.
    Born,
    /// The daemon ended.
    Died,
    /// A client sent a command.
    Asked {
        request: RequestId,
        /// `load`, `unload`, `scale`, `offset`, `drain`, `undrain` or `leave`.
        command: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        bundle: Option<BundleId>,
        /// The requested scale, or the difference to it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        amount: Option<i64>,
    },
    Answered {
        request: RequestId,
        answer: Answer,
    },
    Forked {
        instance: InstanceId,
        bundle: BundleId,
        system: System,
    },
    Healthy {
        instance: InstanceId,
    },
    Stopping {
        instance: InstanceId,
    },
    /// No process of the instance is left.
    Ended {
        instance: InstanceId,
    },
    Published {
        /// Counts the events of this run of the daemon.
        sequence: u64,
        event: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        bundle: Option<BundleId>,
        text: String,
    },
    /// A fault was injected.
    Disturbed {
        text: String,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Answer {
    /// Done, and on the disks of a quorum.
    Acknowledged,
    /// Done on this node.
    Done,
    /// The node has no quorum, so nothing was changed.
    Quarantined,
    /// The command may take effect or not.
    Unknown,
    Refused,
}
