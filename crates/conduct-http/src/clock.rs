//! The time of day.

use std::time::SystemTime;

use conduct_model::Wall;

/// By the clock of this machine.
pub(crate) fn now() -> Wall {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Wall::from_millis(now.as_millis() as u64)
}
