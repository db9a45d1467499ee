//! Rules for when to take and delete snapshots. They keep no state of their own and look at the
//! existing snapshots instead, so a daemon restart or a volume move does not affect them.

use conduct_api::{Snapshot, SnapshotReason};
use conduct_model::{SnapshotPolicy, SortedSet, TimeSpan, WallTime};

/// Delay before a failed snapshot is retried, unless the schedule's interval is shorter.
pub(super) const RETRY_DELAY: TimeSpan = TimeSpan::secs(5 * 60);
const CLOCK_SKEW_MAX: TimeSpan = TimeSpan::secs(5 * 60);
/// As many as a project's history has releases.
const RELEASE_SNAPSHOTS_MAX: usize = 10;
const DAY_MILLIS: u64 = 86_400_000;

/// Whether a scheduled snapshot is due, given the times of the newest snapshot and of the last
/// failure.
pub(super) fn is_due(
    every: TimeSpan,
    newest: Option<WallTime>,
    last_failure: Option<WallTime>,
    now: WallTime,
) -> bool {
    newest.is_none_or(|at| has_passed(every, at, now))
        && last_failure.is_none_or(|at| has_passed(every.min(RETRY_DELAY), at, now))
}

/// Returns whether `since` and `now` are at least `span` apart. This also applies if `since` is in
/// the future, so that a timestamp from a wrong clock cannot postpone snapshots indefinitely.
pub fn has_passed(span: TimeSpan, since: WallTime, now: WallTime) -> bool {
    now.as_millis().abs_diff(since.as_millis()) >= span.as_millis()
}

/// Returns whether a snapshot is dated later than clock skew can explain.
pub(super) fn is_future_dated(snapshot: &Snapshot, now: WallTime) -> bool {
    snapshot.taken_at.0 > add_span(now, CLOCK_SKEW_MAX)
}

/// Returns the IDs of the snapshots that are no longer retained. `snapshots` must contain all
/// complete snapshots, oldest first. The newest is always kept. Without a policy, only expired
/// snapshots are returned.
pub(super) fn select_for_deletion<'a>(
    snapshots: &'a [Snapshot],
    policy: Option<&SnapshotPolicy>,
    now: WallTime,
) -> Vec<&'a str> {
    // Future-dated snapshots must not evict others. They are kept, since `now` may be what is wrong.
    let end = snapshots.partition_point(|snapshot| !is_future_dated(snapshot, now));
    let snapshots = &snapshots[..end];

    let mut counted = 0;
    let mut releases = 0;
    let mut days = SortedSet::new();
    let is_kept = |snapshot: &&Snapshot| match (snapshot.expires_at, policy) {
        (Some(expires_at), _) if snapshot.reason == SnapshotReason::BeforeRelease => {
            releases += 1;
            now < expires_at.0 && releases <= RELEASE_SNAPSHOTS_MAX
        }
        (Some(expires_at), _) => now < expires_at.0,
        (None, None) => true,
        (None, Some(policy)) => {
            counted += 1;
            let is_last_of_its_day = days.insert(snapshot.taken_at.0.as_millis() / DAY_MILLIS);
            counted <= policy.keep.get()
                || is_last_of_its_day && days.len() <= policy.keep_daily as usize
                || now < add_span(snapshot.taken_at.0, policy.keep_for)
        }
    };

    let (_, unneeded): (Vec<_>, Vec<_>) = snapshots.iter().rev().partition(is_kept);
    let unneeded = unneeded.into_iter().filter(|snapshot| Some(*snapshot) != snapshots.last());
    unneeded.map(|snapshot| snapshot.id.as_str()).collect()
}

/// Returns when a snapshot expires, if ever. All snapshots of a removed volume expire at
/// `removal_expires_at`. Otherwise, only the snapshots taken to make a restore, release or removal
/// undoable expire, after `undo_window`.
pub(super) fn expiry(
    snapshot: &Snapshot,
    undo_window: TimeSpan,
    removal_expires_at: Option<WallTime>,
) -> Option<WallTime> {
    let is_for_undo =
        !matches!(snapshot.reason, SnapshotReason::Manual | SnapshotReason::Scheduled);
    removal_expires_at.or(is_for_undo.then(|| add_span(snapshot.taken_at.0, undo_window)))
}

pub(super) fn add_span(at: WallTime, span: TimeSpan) -> WallTime {
    WallTime::from_millis(at.as_millis().saturating_add(span.as_millis()))
}

#[cfg(test)]
mod tests {
    use conduct_api::Timestamp;

    use super::*;

    const HOUR: TimeSpan = TimeSpan::secs(3600);

    fn minute(number: u64) -> WallTime {
        WallTime::from_millis(number * 60_000)
    }

    #[test]
    fn a_snapshot_is_due_an_interval_after_the_newest_and_soon_after_a_failure() {
        let due = |newest: Option<u64>, last_failure: Option<u64>, now| {
            is_due(HOUR, newest.map(minute), last_failure.map(minute), minute(now))
        };
        assert!(!due(Some(10), None, 69) && due(Some(10), None, 70));
        assert!(!due(Some(10), Some(70), 74) && due(Some(10), Some(70), 75));
        assert!(!due(None, Some(0), 4) && due(None, Some(0), 5));
        assert!(!due(Some(71), None, 70), "another node's clock is slightly ahead");
        assert!(due(Some(100_000), None, 70), "a clock was wrong");
    }

    /// Creates one hourly snapshot per letter of `ids` and returns the letters of those that the
    /// retention policy deletes. Uppercase letters stand for snapshots taken before a restore.
    fn deleted_ids(ids: &str, limits: Option<(u32, u64)>, hour: u64) -> String {
        let snapshot = |(at, id): (usize, char)| {
            let reason = if id.is_uppercase() {
                SnapshotReason::BeforeRestore
            } else {
                SnapshotReason::Scheduled
            };
            let taken_at = Timestamp(minute(at as u64 * 60));
            let plain = Snapshot { id: id.into(), taken_at, reason, ..Snapshot::default() };
            Snapshot { expires_at: expiry(&plain, HOUR.times(100), None).map(Timestamp), ..plain }
        };

        let snapshots: Vec<Snapshot> = ids.chars().enumerate().map(snapshot).collect();
        let policy = limits.map(|(keep, hours)| SnapshotPolicy {
            keep: keep.try_into().unwrap(),
            keep_for: HOUR.times(hours),
            keep_daily: 0,
            ..SnapshotPolicy::default()
        });
        select_for_deletion(&snapshots, policy.as_ref(), minute(hour * 60)).concat()
    }

    #[test]
    fn snapshots_are_retained_by_count_or_age() {
        assert_eq!(deleted_ids("abcde", Some((2, 0)), 4), "cba");
        assert_eq!(deleted_ids("abcde", Some((2, 4)), 4), "a");
        assert_eq!(deleted_ids("abcde", Some((2, 4)), 1000), "cba");
        assert_eq!(deleted_ids("abcde", None, 1000), "");
    }

    #[test]
    fn default_policy_keeps_hourly_snapshots_for_a_day_and_daily_ones_for_a_week() {
        let taken = |hour: u64| Snapshot {
            id: hour.to_string(),
            taken_at: Timestamp(minute(hour * 60)),
            ..Snapshot::default()
        };
        let all: Vec<Snapshot> = (0..240).map(taken).collect();

        let deleted = select_for_deletion(&all, Some(&SnapshotPolicy::default()), minute(240 * 60));
        let kept = (0..240).filter(|hour| !deleted.contains(&hour.to_string().as_str()));
        assert!(kept.eq([95, 119, 143, 167, 191, 215].into_iter().chain(216..240)));
    }

    #[test]
    fn pre_restore_snapshots_expire_and_do_not_evict_others() {
        assert_eq!(deleted_ids("abCDe", Some((2, 0)), 4), "a");
        assert_eq!(deleted_ids("abCDe", Some((2, 0)), 102), "Ca");
        assert_eq!(deleted_ids("Ab", None, 100), "A");
    }

    #[test]
    fn future_dated_snapshots_do_not_evict_others() {
        assert_eq!(deleted_ids("abcde", Some((2, 0)), 2), "a");
    }

    #[test]
    fn only_remaining_snapshot_is_never_deleted() {
        assert_eq!(deleted_ids("a", Some((1, 1)), 1000), "");
        assert_eq!(deleted_ids("A", Some((1, 1)), 1000), "");
    }
}
