//! Restart backoff and crash loop throttling.

use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, Time, TimeSpan, mix};

use crate::assignment::Assignment;

/// Returns the restart delay after the given number of consecutive failures: none after the first,
/// then 1 s, 2 s, 4 s, up to 60 s. Adds up to 20% of jitter in either direction, so that instances
/// do not all restart at once.
pub fn restart_delay(consecutive_failures: u32, instance: InstanceId) -> TimeSpan {
    const DELAY_MAX: TimeSpan = TimeSpan::secs(60);
    let Some(doublings) = consecutive_failures.checked_sub(2) else {
        return TimeSpan::ZERO;
    };

    let millis = (1_000 << doublings.min(6)).min(DELAY_MAX.as_millis());
    let number = instance.as_u128();
    let jitter = mix(number as u64 ^ (number >> 64) as u64) % 401;
    TimeSpan::millis(millis * (800 + jitter) / 1_000)
}

/// Uptime below which an exit counts as early and increases the restart backoff. Measured from the
/// process start, or from the last daemon restart if that was later.
pub const EARLY_EXIT_THRESHOLD: TimeSpan = TimeSpan::secs(60);

/// Schedules retries for bundles that fail to start, so that they do not block other bundles.
///
/// A project's crash-looping bundles take turns, with one retry every five minutes. A retry happens
/// sooner if something changes that may fix the failure.
#[derive(Clone, Debug)]
pub(crate) struct CrashLoops {
    /// Earliest next start for bundles that failed to start but are not yet in a crash loop.
    starts_at: SortedMap<BundleId, Time>,
    pub(crate) retrying: Option<BundleId>,
    /// Time of the last retry, or of the last failed start in a crash loop.
    last_retry: Time,
    not_before: Time,
    /// The most recently retried bundle, used as a round-robin cursor.
    last_retried: Option<BundleId>,
    /// Crash-looping bundles that may be retried before their backoff expires, because conditions
    /// have changed since their last start.
    early_retries: SortedSet<BundleId>,
    /// The last seen value of the [`ClusterView::new_offers`] counter. Used to detect that a node
    /// became schedulable or changed its capabilities.
    offers: Option<u64>,
}

const RETRY_INTERVAL: TimeSpan = TimeSpan::secs(300);

/// Minimum interval between early retries of crash-looping bundles. A change in the cluster may fix
/// the crash, so it triggers a retry before the normal backoff ends.
const EARLY_RETRY_INTERVAL: TimeSpan = TimeSpan::secs(20);

/// Delay before the first retry after a bundle enters a crash loop. Ensures that the bundle starts
/// only three times in the first minute.
const FIRST_RETRY_DELAY: TimeSpan = TimeSpan::secs(60);

impl CrashLoops {
    pub(crate) const fn new(now: Time) -> CrashLoops {
        CrashLoops {
            starts_at: SortedMap::new(),
            retrying: None,
            last_retry: now,
            not_before: now,
            last_retried: None,
            early_retries: SortedSet::new(),
            offers: None,
        }
    }

    pub(crate) fn starts_at(&self, bundle: BundleId) -> Time {
        self.starts_at.get(&bundle).copied().unwrap_or_default()
    }

    pub(crate) fn start_after(&mut self, bundle: BundleId, at: Time) {
        self.starts_at.insert(bundle, at);
    }

    /// Records a failed start of a crash-looping bundle. `is_new` is true if this failure started
    /// the crash loop.
    pub(crate) fn record_failure(&mut self, now: Time, bundle: BundleId, is_new: bool) {
        self.reset(bundle);
        self.last_retry = now;
        if is_new {
            self.not_before = now + FIRST_RETRY_DELAY;
        }
    }

    pub(crate) fn reset(&mut self, bundle: BundleId) {
        self.starts_at.remove(&bundle);
        self.early_retries.remove(&bundle);
        self.stop_retrying(bundle);
    }

    pub(crate) fn stop_retrying(&mut self, bundle: BundleId) {
        self.retrying.take_if(|retrying| *retrying == bundle);
    }

    /// Marks crash-looping bundles for an early retry after a change that may fix them. Skips the
    /// bundle that caused the change.
    pub(crate) fn record_change(&mut self, assignment: &Assignment, caused_by: Option<BundleId>) {
        let looping = assignment.bundles.iter().filter(|(_, entry)| entry.is_crash_loop());
        let others = looping.map(|(bundle, _)| *bundle).filter(|bundle| Some(*bundle) != caused_by);
        self.early_retries.extend(others);
    }

    pub(crate) fn record_offers(&mut self, assignment: &Assignment, offers: u64) {
        if self.offers.replace(offers) != Some(offers) {
            self.record_change(assignment, None);
        }
    }

    /// Selects the next crash-looping bundle to retry, if a retry is due.
    pub(crate) fn retry(&mut self, now: Time, looping: &SortedSet<BundleId>) -> Option<BundleId> {
        self.early_retries.retain(|bundle| looping.contains(bundle));
        let waited = now.since(self.last_retry);
        if self.retrying.is_some() || waited < EARLY_RETRY_INTERVAL || now < self.not_before {
            return None;
        }

        let candidates = if waited >= RETRY_INTERVAL { looping } else { &self.early_retries };
        let next = candidates.iter().find(|bundle| Some(**bundle) > self.last_retried);
        let bundle = *next.or(candidates.first())?;
        self.retrying = Some(bundle);
        self.last_retried = Some(bundle);
        self.last_retry = now;
        self.early_retries.remove(&bundle);
        Some(bundle)
    }

    pub(crate) fn next_due(&self, now: Time, looping: &SortedSet<BundleId>) -> Option<Time> {
        let starts_at = self.starts_at.values().filter(|at| **at > now).min().copied();
        let retry_at = if self.early_retries.is_empty() {
            self.last_retry + RETRY_INTERVAL
        } else {
            (self.last_retry + EARLY_RETRY_INTERVAL).max(self.not_before)
        };
        let is_due = !looping.is_empty() && self.retrying.is_none();
        starts_at.into_iter().chain(is_due.then_some(retry_at)).min()
    }
}
