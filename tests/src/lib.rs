//! Real daemons for tests: clusters on their own addresses, bundles to run on them, and plain HTTP.
//!
//! * [`Cluster`] starts nodes, waits for conditions, and removes everything at the end
//! * [`Node`] is one daemon: what it shows, and how a test stops or restarts it
//! * [`Bundle`] packs the bundles that tests load
//! * [`client`] runs commands, and creates tokens and secrets
//! * [`backend`] lets `tests/in-process` replace the processes and the clock
//! * [`http`] sends requests byte by byte, also invalid ones
//! * [`images`] builds images of real software, and starts registries
//! * [`machines`] boots fresh Debian servers with systemd and sshd
//! * [`Load`] keeps sending requests while a test changes the cluster
//! * [`databases`] keeps writing to PostgreSQL and Redis, and notices lost writes and second writers
//! * [`history`] checks what clients have seen of a cluster under faults
//! * [`receiver`] and [`prometheus`] are systems outside of the cluster
//! * [`previous`] has the programs of the previous release
//! * [`strace`] delays or fails system calls of a daemon
//! * [`figures`] measures speed and costs of daemons
//! * [`tools`] finds what a test needs of its machine, or reports the test as skipped
//! * [`transcript`] runs the commands of a guide and compares their output

mod addresses;
pub mod audit;
pub mod authority;
pub mod backend;
pub mod backups;
pub mod browser;
pub mod bundle;
pub mod client;
mod cluster;
pub mod databases;
pub mod figures;
pub mod history;
pub mod http;
pub mod images;
pub mod load;
pub mod machines;
pub mod networks;
mod node;
pub mod previous;
mod programs;
pub mod prometheus;
pub mod receiver;
mod shapes;
pub mod strace;
pub mod tools;
pub mod transcript;

pub use addresses::{Addresses, free_port};
pub use backend::run;
pub use bundle::Bundle;
pub use cluster::Cluster;
pub use load::{Load, Tally};
pub use node::{
    Instance, Node, child_names, host_pid, is_alive, kill, unmount_below, variable_of, wait_ended,
};
pub use programs::{Ran, all_programs, derived, lock, program, root, run as run_process, stripped};

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Time limit for conditions without a limit of their own. Machines that run tests are busy.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// [`eventually`] pauses at most this long between two checks.
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// Whether tests run in full that otherwise try only a few cases: `CONDUCT_LONG_TESTS=1`.
pub fn runs_long_tests() -> bool {
    std::env::var_os("CONDUCT_LONG_TESTS").is_some()
}

/// [`TIMEOUT`], or the seconds in `CONDUCT_TEST_TIMEOUT`.
pub fn time_limit() -> Duration {
    let seconds = std::env::var("CONDUCT_TEST_TIMEOUT").ok().and_then(|it| it.parse().ok());
    seconds.map_or(TIMEOUT, Duration::from_secs)
}

/// Repeats `check` until it succeeds. After [`time_limit`], panics with its last error.
///
/// A slow check is repeated less often. So use [`within`] to measure a time, or to catch a state
/// that passes.
#[track_caller]
pub fn eventually<T>(condition: &str, check: impl FnMut() -> Result<T, String>) -> T {
    repeat(time_limit(), condition, check, |took| took.min(PAUSE_MAX))
}

/// Like [`eventually`], with another time limit, and with short pauses also after a slow check.
#[track_caller]
pub fn within<T>(limit: Duration, condition: &str, check: impl FnMut() -> Result<T, String>) -> T {
    repeat(limit, condition, check, |_| Duration::ZERO)
}

/// `pause_min` gets the time that the last check took.
#[track_caller]
fn repeat<T>(
    limit: Duration,
    condition: &str,
    mut check: impl FnMut() -> Result<T, String>,
    pause_min: fn(Duration) -> Duration,
) -> T {
    let begun = backend::now();
    loop {
        let checked_at = Instant::now();
        let found = match check() {
            Ok(value) => return value,
            Err(found) => found,
        };
        let waited = backend::now() - begun;
        assert!(waited < limit, "not within {limit:?}: {condition}. Found: {found}");
        // Checks take the processor from what they wait for.
        let pause_millis = if waited < Duration::from_secs(2) { 20 } else { 100 };
        let pause = Duration::from_millis(pause_millis).max(pause_min(checked_at.elapsed()));
        backend::sleep(pause);
    }
}

/// The result of a check for [`eventually`]: `found` explains why the condition does not hold.
pub fn holds(condition: bool, found: impl Debug) -> Result<(), String> {
    if condition { Ok(()) } else { Err(format!("{found:?}")) }
}
