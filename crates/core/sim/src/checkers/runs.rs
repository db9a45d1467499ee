//! Rules that compare runs, or look at many of them.

use crate::fact::{Coverage, Decision};
use crate::time::Moment;

/// No timeout and no order depends on the wall clock: with and without jumping clocks a seed makes
/// the same decisions at the same moments. The first difference is an error.
///
/// Only stamps depend on the wall clock. They decide between two concurrent requests, and a stamp
/// too far ahead of a peer's clock is made again. That takes an exchange of messages, after which
/// two runs differ by milliseconds. So runs are compared until a request first met clocks that are
/// far apart.
pub fn compare_decisions(
    calm: &[Decision],
    jumping: &[Decision],
    until: Option<Moment>,
) -> Result<(), String> {
    let until = until.unwrap_or(Moment::NEVER);
    let before = |decisions: &[Decision]| decisions.partition_point(|one| one.at < until);
    let (calm, jumping) = (&calm[..before(calm)], &jumping[..before(jumping)]);
    let mut pairs = calm.iter().zip(jumping);
    if let Some((one, other)) = pairs.find(|(one, other)| one != other) {
        return Err(format!("{one:?} with right clocks, {other:?} with jumping ones"));
    }
    if calm.len() != jumping.len() {
        let (calm, jumping) = (calm.len(), jumping.len());
        return Err(format!("{calm} decisions with right clocks, {jumping} with jumping ones"));
    }
    Ok(())
}

/// A thousand seeds must reach each of these states at least this often. A rule that something
/// never happens proves nothing if the situation never occurs.
const REQUIRED: &[(&str, u64)] = &[
    ("acknowledged", 1_000),
    ("quarantined", 100),
    ("unknown", 10),
    ("refused", 10),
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
    ("replay refused", 10),
    ("poison met", 3),
    ("peerDistrusted", 10),
    ("memberUnreachable", 100),
    ("memberRestarting", 10),
    ("memberDown", 100),
    ("released", 100),
    ("generationBegan", 10),
    ("owning", 1_000),
    ("declined", 1),
    ("crashLoop", 10),
    ("superseded", 1),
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
    ("writes held", 10),
    ("primary evicted", 1),
    ("rolloutSucceeded", 100),
    ("rolloutRolledBack", 100),
    ("applySucceeded", 50),
    ("applyRolledBack", 10),
    ("autoscaled", 100),
    ("jobSucceeded", 100),
];

/// States that were reached less often than required.
pub fn missing_coverage(coverage: &Coverage) -> Vec<String> {
    let missing = REQUIRED.iter().filter(|(label, least)| coverage.times(label) < *least);
    let text =
        |(label, least): &(&str, u64)| format!("{label}: {} of {least}", coverage.times(label));
    missing.map(text).collect()
}
