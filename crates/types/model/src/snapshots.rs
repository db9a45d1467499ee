//! What a bundle says about the snapshots of a volume.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::time::Span;

/// The default applies to every volume that declares nothing. A snapshot stays while `keep`, `keep_for`
/// or `keep_daily` asks for it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotPolicy {
    /// `None`: only by command.
    pub every: Option<Span>,
    pub keep: NonZeroU32,
    pub keep_for: Span,
    /// The last snapshot of each of so many days stays.
    pub keep_daily: u32,
    /// The words of a command that runs in an instance. Empty: none.
    pub before: Vec<String>,
    pub after: Vec<String>,
    /// The component that runs the commands. `None`: the first.
    pub component: Option<String>,
    /// For each of the commands.
    pub timeout: Span,
    /// The longest pause of the instances. `None`: files are read while they change.
    pub pause: Option<Span>,
}

impl Default for SnapshotPolicy {
    fn default() -> SnapshotPolicy {
        SnapshotPolicy {
            every: Some(Span::secs(3600)),
            keep: const { NonZeroU32::new(24).expect("it is not zero") },
            keep_for: Span::ZERO,
            keep_daily: 7,
            before: Vec::new(),
            after: Vec::new(),
            component: None,
            timeout: Span::secs(600),
            pause: Some(Span::secs(30)),
        }
    }
}
