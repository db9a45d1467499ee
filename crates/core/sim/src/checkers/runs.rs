//! Checks that need more than one simulation run. They verify that decisions do not depend on the
//! wall clock, and that the runs together cover all required scenarios.

use crate::fact::{Coverage, Decision};
use crate::time::SimTime;

/// Checks that wall clock jumps do not affect scheduling. Compares the decisions and their times in
/// two runs of the same seed, one with jumps and one without. Returns the first difference as an
/// error.
///
/// The comparison stops at `until`, when a request first encountered a large clock skew. A request
/// whose timestamp is too far ahead of a peer's clock is retried with a new timestamp. That extra
/// round trip shifts all later events by milliseconds, so the runs no longer match.
pub fn compare_decisions(
    baseline: &[Decision],
    jumping: &[Decision],
    until: Option<SimTime>,
) -> Result<(), String> {
    let until = until.unwrap_or(SimTime::NEVER);
    let before = |decisions: &[Decision]| decisions.partition_point(|one| one.at < until);
    let expected = &baseline[..before(baseline)];
    let jumping = &jumping[..before(jumping)];

    let mut pairs = expected.iter().zip(jumping);
    if let Some((one, other)) = pairs.find(|(one, other)| one != other) {
        return Err(format!("{one:?} with correct clocks, {other:?} with clock jumps"));
    }
    if expected.len() != jumping.len() {
        let expected_count = expected.len();
        let jumping = jumping.len();
        return Err(format!(
            "{expected_count} decisions with correct clocks, {jumping} with clock jumps"
        ));
    }
    Ok(())
}

/// Minimum number of times that each labeled situation must occur across 1,000 simulation seeds. A
/// safety check proves nothing if the simulation never reaches the situation that it checks.
const REQUIRED: &[(&str, u64)] = &[
    ("acknowledged", 1_000),
    ("quarantined", 100),
    ("unknown", 10),
    ("rejected", 10),
    ("daemon ended", 100),
    ("paused", 100),
    ("power lost", 10),
    ("two of three nodes failed in turn", 3),
    ("disk replaced", 10),
    ("wall clock set", 10),
    ("write failed", 10),
    ("lease terminated", 10),
    ("lease killed", 1),
    ("damaged archive found", 1),
    ("replay rejected", 10),
    ("poison met", 3),
    ("peerDistrusted", 10),
    ("memberUnreachable", 100),
    ("memberRestarting", 10),
    ("memberDown", 100),
    ("quarantineLifted", 100),
    ("generationStarted", 10),
    ("owning", 1_000),
    ("declined", 1),
    ("crashLoop", 10),
    ("surplus", 10),
    ("votersChanged", 10),
    ("archiveLost", 1),
    ("poisonSkipped", 1),
    ("record rotted", 1),
    ("old state put back", 10),
    ("disk rolled back", 1),
    ("node left", 10),
    ("voters forced", 10),
    ("volumeChanged", 100),
    ("volumeFailed", 10),
    ("waitsForVolume", 10),
    ("mirror promoted", 10),
    ("replicated disk failed", 3),
    ("failover demanded", 10),
    ("restart after failover demanded", 3),
    ("writes held", 10),
    ("primary evicted", 1),
    ("rolloutSucceeded", 100),
    ("rolloutRolledBack", 100),
    ("releaseSucceeded", 50),
    ("releaseRolledBack", 10),
    ("autoscaled", 100),
    ("jobSucceeded", 100),
];

/// Describes each coverage label that was hit less often than required.
pub fn missing_coverage(coverage: &Coverage) -> Vec<String> {
    let missing = REQUIRED.iter().filter(|(label, min)| coverage.hits(label) < *min);
    let text = |(label, min): &(&str, u64)| format!("{label}: {} of {min}", coverage.hits(label));
    missing.map(text).collect()
}
