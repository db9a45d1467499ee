//! How long an instance waits after the one before it has failed.

use conduct_model::{BundleId, InstanceId, SortedMap, SortedSet, Span, Time};

use crate::assignment::{Assignment, mix};

/// How long the next instance waits after this many failures in a row: not at all after the first,
/// then 1 s, 2 s, 4 s … 60 s. Each delay is up to a fifth longer or shorter, so that many instances do
/// not start together.
pub fn restart_delay(failures_in_a_row: u32, instance: InstanceId) -> Span {
    const DELAY_MAX: Span = Span::secs(60);
    let Some(doublings) = failures_in_a_row.checked_sub(2) else {
        return Span::ZERO;
    };
    let millis = (1_000 << doublings.min(6)).min(DELAY_MAX.as_millis());
    let number = instance.as_u128();
    let spread = mix(number as u64 ^ (number >> 64) as u64) % 401;
    Span::millis(millis * (800 + spread) / 1_000)
}

/// An instance that ends within this time after its process was started ended quickly. If the daemon
/// of its node was restarted meanwhile, the time counts from then on.
pub const QUICK_END_SPAN: Span = Span::secs(60);

/// Bundles whose starts fail: when they are started again without standing in the way of others.
///
/// Of all bundles of a system that are in a crash loop one is started every five minutes, or sooner
/// if something changed that may help and is not its own doing.
#[derive(Clone, Debug)]
pub(crate) struct CrashLoops {
    /// When bundles may start again whose starts failed, but not often enough for a crash loop.
    starts_at: SortedMap<BundleId, Time>,
    pub(crate) retrying: Option<BundleId>,
    /// When a bundle was last retried, or its crash loop began.
    last_retry: Time,
    not_before: Time,
    /// The next one after it is the next to be retried.
    last_retried: Option<BundleId>,
    /// Bundles that something changed for since their last start: they are worth an earlier retry.
    worth_retrying: SortedSet<BundleId>,
    /// As in [`ClusterView::new_offers`].
    offers: Option<u64>,
}

const RETRY_SPAN: Span = Span::secs(300);

/// How soon after the last retry another is made because something changed.
const EARLY_RETRY_SPAN: Span = Span::secs(20);

/// How soon after the beginning of a crash loop anything is retried: its three starts were enough
/// for one minute.
const FIRST_RETRY_SPAN: Span = Span::secs(60);

impl CrashLoops {
    pub(crate) const fn new(now: Time) -> CrashLoops {
        CrashLoops {
            starts_at: SortedMap::new(),
            retrying: None,
            last_retry: now,
            not_before: now,
            last_retried: None,
            worth_retrying: SortedSet::new(),
            offers: None,
        }
    }

    pub(crate) fn starts_at(&self, bundle: BundleId) -> Time {
        self.starts_at.get(&bundle).copied().unwrap_or_default()
    }

    pub(crate) fn start_after(&mut self, bundle: BundleId, at: Time) {
        self.starts_at.insert(bundle, at);
    }

    /// A start failed of a bundle that is in a crash loop, since this failure if `is_new`.
    pub(crate) fn begin(&mut self, now: Time, bundle: BundleId, is_new: bool) {
        self.end(bundle);
        self.last_retry = now;
        if is_new {
            self.not_before = now + FIRST_RETRY_SPAN;
        }
    }

    pub(crate) fn end(&mut self, bundle: BundleId) {
        self.starts_at.remove(&bundle);
        self.worth_retrying.remove(&bundle);
        self.stop_retrying(bundle);
    }

    pub(crate) fn stop_retrying(&mut self, bundle: BundleId) {
        self.retrying.take_if(|retrying| *retrying == bundle);
    }

    /// Something changed that may help every bundle but `by`, whose own doing it is.
    pub(crate) fn note_change(&mut self, assignment: &Assignment, by: Option<BundleId>) {
        let looping = assignment.bundles.iter().filter(|(_, it)| it.is_crash_loop());
        let others = looping.map(|(bundle, _)| *bundle).filter(|bundle| Some(*bundle) != by);
        self.worth_retrying.extend(others);
    }

    pub(crate) fn note_offers(&mut self, assignment: &Assignment, offers: u64) {
        if self.offers.replace(offers) != Some(offers) {
            self.note_change(assignment, None);
        }
    }

    /// Chooses the bundle to retry now, if it is time for one.
    pub(crate) fn retry(&mut self, now: Time, looping: &SortedSet<BundleId>) -> Option<BundleId> {
        self.worth_retrying.retain(|bundle| looping.contains(bundle));
        let waited = now.since(self.last_retry);
        if self.retrying.is_some() || waited < EARLY_RETRY_SPAN || now < self.not_before {
            return None;
        }
        let from = if waited >= RETRY_SPAN { looping } else { &self.worth_retrying };
        let next = from.iter().find(|bundle| Some(**bundle) > self.last_retried);
        let bundle = *next.or(from.first())?;
        (self.retrying, self.last_retried) = (Some(bundle), Some(bundle));
        self.last_retry = now;
        self.worth_retrying.remove(&bundle);
        Some(bundle)
    }

    pub(crate) fn next_due(&self, now: Time, looping: &SortedSet<BundleId>) -> Option<Time> {
        let starts_at = self.starts_at.values().filter(|at| **at > now).min().copied();
        let retry_at = match self.worth_retrying.is_empty() {
            true => self.last_retry + RETRY_SPAN,
            false => (self.last_retry + EARLY_RETRY_SPAN).max(self.not_before),
        };
        let is_due = !looping.is_empty() && self.retrying.is_none();
        starts_at.into_iter().chain(is_due.then_some(retry_at)).min()
    }
}
