//! When a snapshot is due, and which ones are forgotten. Both follow from the snapshots that exist, so
//! a restart of the daemon or a move of the volume changes neither.

use conduct_api::{Snapshot, SnapshotReason};
use conduct_model::{SnapshotPolicy, SortedSet, Span, Wall};

/// After a failure, unless the schedule is tighter.
const RETRY_SPAN: Span = Span::secs(5 * 60);
const DAY_MILLIS: u64 = 86_400_000;

/// `last_try` is the last failure.
pub(super) fn is_due(every: Span, newest: Option<Wall>, last_try: Option<Wall>, now: Wall) -> bool {
    newest.is_none_or(|at| has_passed(every, at, now))
        && last_try.is_none_or(|at| has_passed(every.min(RETRY_SPAN), at, now))
}

/// A time far in the future comes from a wrong clock, and must not stop the schedule.
pub(super) fn has_passed(span: Span, since: Wall, now: Wall) -> bool {
    now.as_millis().abs_diff(since.as_millis()) >= span.as_millis()
}

/// The ids of the snapshots that are not needed any more. `snapshots` are all good ones, oldest first.
/// The newest of them always stays. Without a policy, only those go that have expired.
pub(super) fn to_forget<'a>(
    snapshots: &'a [Snapshot],
    policy: Option<&SnapshotPolicy>,
    now: Wall,
) -> Vec<&'a str> {
    let (mut counted, mut days) = (0, SortedSet::new());
    let is_kept = |snapshot: &&Snapshot| match (snapshot.expires_at, policy) {
        (Some(end), _) => now < end.0,
        (None, None) => true,
        (None, Some(policy)) => {
            counted += 1;
            let is_last_of_its_day = days.insert(snapshot.taken_at.0.as_millis() / DAY_MILLIS);
            counted <= policy.keep.get()
                || is_last_of_its_day && days.len() <= policy.keep_daily as usize
                || now < later(snapshot.taken_at.0, policy.keep_for)
        }
    };
    let (_, unneeded): (Vec<_>, Vec<_>) = snapshots.iter().rev().partition(is_kept);
    let unneeded = unneeded.into_iter().filter(|it| Some(*it) != snapshots.last());
    unneeded.map(|it| it.id.as_str()).collect()
}

/// `removal_ends` is set while the volume is removed.
pub(super) fn expiry(
    snapshot: &Snapshot,
    undo_span: Span,
    removal_ends: Option<Wall>,
) -> Option<Wall> {
    let is_for_undo =
        matches!(snapshot.reason, SnapshotReason::BeforeRestore | SnapshotReason::BeforeRemove);
    removal_ends.or(is_for_undo.then(|| later(snapshot.taken_at.0, undo_span)))
}

pub(super) fn later(at: Wall, span: Span) -> Wall {
    Wall::from_millis(at.as_millis().saturating_add(span.as_millis()))
}

#[cfg(test)]
mod tests {
    use conduct_api::Timestamp;

    use super::*;

    const HOUR: Span = Span::secs(3600);

    fn minute(number: u64) -> Wall {
        Wall::from_millis(number * 60_000)
    }

    #[test]
    fn a_snapshot_is_due_an_interval_after_the_newest_and_soon_after_a_failure() {
        let due = |newest: Option<u64>, last_try: Option<u64>, now| {
            is_due(HOUR, newest.map(minute), last_try.map(minute), minute(now))
        };
        assert!(!due(Some(10), None, 69) && due(Some(10), None, 70));
        assert!(!due(Some(10), Some(70), 74) && due(Some(10), Some(70), 75));
        assert!(!due(None, Some(0), 4) && due(None, Some(0), 5));
        assert!(!due(Some(71), None, 70), "the clock of another node is a little ahead");
        assert!(due(Some(100_000), None, 70), "a clock was wrong");
    }

    /// One snapshot an hour, named by the letters. Capitals were taken before a restore.
    fn forgotten(ids: &str, limits: Option<(u32, u64)>, hour: u64) -> String {
        let snapshot = |(at, id): (usize, char)| {
            let reason = match id.is_uppercase() {
                true => SnapshotReason::BeforeRestore,
                false => SnapshotReason::Scheduled,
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
        to_forget(&snapshots, policy.as_ref(), minute(hour * 60)).concat()
    }

    #[test]
    fn a_snapshot_stays_while_its_count_or_its_age_asks_for_it() {
        assert_eq!(forgotten("abcde", Some((2, 0)), 4), "cba");
        assert_eq!(forgotten("abcde", Some((2, 4)), 4), "a");
        assert_eq!(forgotten("abcde", Some((2, 4)), 1000), "cba");
        assert_eq!(forgotten("abcde", None, 1000), "");
    }

    #[test]
    fn by_default_a_day_of_hourly_snapshots_stays_and_one_a_day_for_a_week() {
        let taken = |hour: u64| Snapshot {
            id: hour.to_string(),
            taken_at: Timestamp(minute(hour * 60)),
            ..Snapshot::default()
        };
        let all: Vec<Snapshot> = (0..240).map(taken).collect();
        let forgotten = to_forget(&all, Some(&SnapshotPolicy::default()), minute(240 * 60));
        let kept = (0..240).filter(|it| !forgotten.contains(&it.to_string().as_str()));
        assert!(kept.eq([95, 119, 143, 167, 191, 215].into_iter().chain(216..240)));
    }

    #[test]
    fn snapshots_before_a_restore_push_out_no_others_and_expire() {
        assert_eq!(forgotten("abCDe", Some((2, 0)), 4), "a");
        assert_eq!(forgotten("abCDe", Some((2, 0)), 102), "Ca");
        assert_eq!(forgotten("Ab", None, 100), "A");
    }

    #[test]
    fn the_only_snapshot_is_never_forgotten() {
        assert_eq!(forgotten("a", Some((1, 1)), 1000), "");
        assert_eq!(forgotten("A", Some((1, 1)), 1000), "");
    }
}
