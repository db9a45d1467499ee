//! Integration test harness: clusters of real daemons on reserved addresses, test bundles, and a
//! plain HTTP client.
//!
//! * [`Cluster`] starts nodes, waits for conditions, and cleans up on drop
//! * [`Node`] queries, stops and restarts a single daemon
//! * [`SandboxHome`] runs daemons through the `sandbox` binary, with its default settings
//! * [`Bundle`] builds test bundles
//! * [`client`] runs commands, and creates tokens and secrets
//! * [`backend`] lets `tests/in-process` replace the processes and the clock
//! * [`http`] sends raw HTTP requests, including malformed ones
//! * [`images`] builds images of real software, and starts registries
//! * [`machines`] boots fresh Debian servers with systemd and sshd
//! * [`Load`] generates HTTP traffic while a test changes the cluster
//! * [`databases`] writes to PostgreSQL and Redis, and detects lost writes and split brain
//! * [`differential`] compares conduct with Docker Compose
//! * [`gitea`] runs a real Git server and OIDC provider
//! * [`history`] checks client histories recorded under fault injection
//! * [`receiver`] and [`prometheus`] act as external systems
//! * [`previous`] provides the binaries of the previous release
//! * [`strace`] injects delays and errors into a daemon's system calls
//! * [`measurements`] measures daemon latency and resource usage
//! * [`tools`] checks a test's prerequisites, or reports the test as skipped
//! * [`transcript`] runs the commands in a guide and compares their output

pub mod acme;
mod addresses;
pub mod audit;
pub mod backend;
pub mod backups;
mod binaries;
pub mod browser;
pub mod bundle;
pub mod client;
mod cluster;
pub mod databases;
pub mod differential;
pub mod gitea;
pub mod history;
pub mod http;
pub mod images;
pub mod load;
pub mod machines;
pub mod measurements;
pub mod networks;
mod node;
pub mod previous;
pub mod prometheus;
pub mod receiver;
pub mod s3;
mod sandbox;
mod shapes;
pub mod strace;
pub mod tools;
pub mod transcript;

pub use addresses::{Addresses, free_port};
pub use backend::run;
pub use binaries::{
    CommandOutput, all_binaries, binary, derive_file, lock, root, run as run_process, stripped_copy,
};
pub use bundle::Bundle;
pub use cluster::Cluster;
pub use load::{Load, LoadStats};
pub use node::{
    Instance, Node, child_names, host_pid, is_alive, kill, process_env_var, unmount_below,
    wait_exited,
};
pub use sandbox::SandboxHome;

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Default timeout for waiting on a condition. It is generous because test hosts are often
/// overloaded.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum delay between two attempts while [`eventually`] polls a condition.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);

/// Returns whether `CONDUCT_LONG_TESTS` is set, which makes tests run all their cases instead of a
/// sample.
pub fn runs_long_tests() -> bool {
    std::env::var_os("CONDUCT_LONG_TESTS").is_some()
}

/// Returns the timeout set by `CONDUCT_TEST_TIMEOUT` (in seconds), or [`TIMEOUT`] by default.
pub fn test_timeout() -> Duration {
    let seconds = std::env::var("CONDUCT_TEST_TIMEOUT").ok().and_then(|value| value.parse().ok());
    seconds.map_or(TIMEOUT, Duration::from_secs)
}

/// Retries `check` until it succeeds. Panics with its last error after [`test_timeout`].
///
/// Slow checks are retried less often, so use [`within`] to measure a duration or to catch a
/// transient state.
#[track_caller]
pub fn eventually<T>(condition: &str, check: impl FnMut() -> Result<T, String>) -> T {
    retry(test_timeout(), condition, check, |took| took.min(POLL_INTERVAL_MAX))
}

/// Retries `check` until it succeeds, and panics after the given timeout. Unlike [`eventually`], it
/// does not back off after slow checks.
#[track_caller]
pub fn within<T>(
    timeout: Duration,
    condition: &str,
    check: impl FnMut() -> Result<T, String>,
) -> T {
    retry(timeout, condition, check, |_| Duration::ZERO)
}

/// Retries `check` until it succeeds or `timeout` expires. `min_delay` receives the duration of the
/// last attempt, and returns the minimum time to wait before the next.
#[track_caller]
fn retry<T>(
    timeout: Duration,
    condition: &str,
    mut check: impl FnMut() -> Result<T, String>,
    min_delay: fn(Duration) -> Duration,
) -> T {
    let started_at = backend::now();
    loop {
        let checked_at = Instant::now();
        let found = match check() {
            Ok(value) => return value,
            Err(found) => found,
        };

        let waited = backend::now() - started_at;
        assert!(waited < timeout, "timed out after {timeout:?}: {condition}. Found: {found}");

        // Back off, because polling competes for CPU with the system under test.
        let delay_millis = if waited < Duration::from_secs(2) { 20 } else { 100 };
        let delay = Duration::from_millis(delay_millis).max(min_delay(checked_at.elapsed()));
        backend::sleep(delay);
    }
}

/// Converts a condition into a result for [`eventually`]. If it is false, `found` becomes the error
/// message.
pub fn holds(condition: bool, found: impl Debug) -> Result<(), String> {
    if condition { Ok(()) } else { Err(format!("{found:?}")) }
}
