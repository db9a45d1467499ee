//! Bundles of users and of attackers: `bundle.conf` and archives.
#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "a failed preparation fails the test")]

mod archives;
mod compatibility;
mod conf;
mod conf_containers;
mod conf_mistakes;
mod hostile;
mod properties;
mod raw_zip;

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// Runs `work` and returns the processor time that it took. Other processes have no influence.
fn processor_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let now = || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap());
    let started_at = now();
    let result = work();
    (result, now().saturating_sub(started_at))
}
