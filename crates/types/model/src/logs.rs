//! The log retention of a project.

use serde::{Deserialize, Serialize};

const DAY_MILLIS: u64 = 24 * 3_600_000;

/// Limits on the logs of a project's exited instances. Each node applies them to its own disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogRetention {
    pub size_bytes: u64,
    /// How long an instance's log is kept after its last line.
    pub age_ms: u64,
}

impl LogRetention {
    pub const DEFAULT: Self = LogRetention { size_bytes: 256 << 20, age_ms: 7 * DAY_MILLIS };
    pub const MAX: Self = LogRetention { size_bytes: 2 << 30, age_ms: 90 * DAY_MILLIS };

    /// Fails if a limit exceeds [`LogRetention::MAX`].
    pub fn validate(self) -> Result<LogRetention, &'static str> {
        if self.size_bytes > Self::MAX.size_bytes || self.age_ms > Self::MAX.age_ms {
            return Err(
                "log retention is limited to 2 GiB and 90 days; for more, use a log target",
            );
        }
        Ok(self)
    }

    /// Returns the larger of each limit. Services differ after a deployment of only some of them.
    pub fn union(self, other: LogRetention) -> LogRetention {
        LogRetention {
            size_bytes: self.size_bytes.max(other.size_bytes),
            age_ms: self.age_ms.max(other.age_ms),
        }
    }
}
