//! Counts each instance's requests, and ejects one whose errors or latency stand out.
//!
//! An instance is compared only with the other instances of its spec, so a bad canary still shows in
//! the statistics of its rollout. At least half of them must be clearly better. Therefore at most
//! half are ejected, and none if they fail alike.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use conduct_io::tasks::lock;
use conduct_model::{Backoff, Ejection};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// An instance may be ejected once half of this many recent requests were bad.
const RECENT: u32 = 16;
/// A peer is clearly better if it has had this many times fewer bad requests among its last 64.
const MARGIN: u32 = 4;
const PEER_REQUESTS_MIN: u32 = 4;
/// A peer is also clearly better if its last bad request is this old, and good ones have followed.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// A request is slow if it takes this many times the usual latency, plus `SLOW_MIN`.
const SLOW_FACTOR: u32 = 8;
const SLOW_MIN: Duration = Duration::from_millis(10);
/// How long an instance that has never been fast may take to warm up.
const WARM_UP: Duration = Duration::from_secs(30);
const TRIAL_BACKOFF: Backoff = Backoff::secs(4, 32);
/// Number of consecutive good trial requests that end an ejection.
const TRIALS: u32 = 8;
/// An ejection expires this long after the last bad request, so that an instance without traffic is
/// not replaced for old errors. Longer than the backoff, and shorter than the replacement delay.
const EJECTION_TTL: Duration = Duration::from_secs(40);

/// The requests that one ingress has sent to one instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct InstanceStats {
    pub requests: u64,
    pub errors: u64,
    /// Total latency.
    pub micros: u64,
    pub ejection: Option<Ejection>,
}

/// How a request got to its instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Choice {
    Balanced,
    /// By a cookie or an open connection. One client could fail all of these, so they are no evidence.
    Pinned,
}

#[derive(Default)]
pub(crate) struct Score {
    history: Mutex<History>,
    /// Whether `history` has a probation. Saves a lock on each request.
    is_ejected: AtomicBool,
}

/// The scores of the instances of one spec's endpoint.
pub(crate) type Peers = Arc<[Arc<Score>]>;

#[derive(Clone, Copy, Default)]
struct History {
    unreported: InstanceStats,
    /// One bit for each of the last 64 requests, with the latest as the lowest.
    errors: u64,
    slow: u64,
    requests: u32,
    mean_latency: Duration,
    /// The time of the fastest connection attempt, which is mostly the network's.
    round_trip: Option<Duration>,
    slow_after: Option<Duration>,
    first_request_at: Option<Instant>,
    is_warm: bool,
    last_bad_at: Option<Instant>,
    probation: Option<Probation>,
}

#[derive(Clone, Copy)]
struct Probation {
    ejection: Ejection,
    trials: u32,
    next_trial_at: Instant,
}

impl History {
    const fn bad(&self, ejection: Ejection) -> u64 {
        match ejection {
            Ejection::Errors => self.errors,
            Ejection::Latency => self.slow,
        }
    }

    fn add(&mut self, is_error: bool, latency: Duration, now: Instant) {
        let network = self.round_trip.unwrap_or_default() * 2;
        let is_slow = self.slow_after.is_some_and(|limit| latency > limit + network);
        self.errors = self.errors << 1 | u64::from(is_error);
        self.slow = self.slow << 1 | u64::from(is_slow);
        if is_error || is_slow {
            self.last_bad_at = Some(now);
        }
        self.requests = self.requests.saturating_add(1);
        let weight = self.requests.min(RECENT);
        self.mean_latency = (self.mean_latency * (weight - 1) + latency) / weight;
        self.is_warm = self.is_warm
            || self.requests >= RECENT && self.slow.trailing_zeros() >= RECENT
            || now - *self.first_request_at.get_or_insert(now) >= WARM_UP;
    }

    /// Returns what is wrong with the latest request and half of the recent ones, if anything.
    fn symptom(&self) -> Option<Ejection> {
        [Ejection::Errors, Ejection::Latency].into_iter().find(|&ejection| {
            let recent = self.bad(ejection) & ((1 << RECENT) - 1);
            recent & 1 == 1
                && recent.count_ones() >= RECENT / 2
                && (ejection == Ejection::Errors || self.is_warm)
        })
    }

    fn stands_out(&self, ejection: Ejection, peers: &[Arc<Score>]) -> bool {
        let is_better = |peer: &&Arc<Score>| {
            let peer = lock(&peer.history);
            let bad = peer.bad(ejection) | peer.errors;
            let has_recovered = bad.trailing_zeros() >= RECENT / 2
                && peer.last_bad_at.is_some_and(|at| at.elapsed() >= RECOVERY_TIME);
            peer.probation.is_none()
                && peer.requests >= PEER_REQUESTS_MIN
                && (has_recovered || bad.count_ones() * MARGIN <= self.bad(ejection).count_ones())
        };
        let better = peers.iter().filter(is_better).count();
        match ejection {
            Ejection::Errors => better > 0 && better * 2 >= peers.len(),
            // Of two instances, the fast one may be the broken one.
            Ejection::Latency => better * 2 > peers.len(),
        }
    }
}

impl Probation {
    fn new(ejection: Ejection, trials: u32, now: Instant) -> Probation {
        Probation { ejection, trials, next_trial_at: now + TRIAL_BACKOFF.delay(trials) }
    }
}

impl Score {
    /// Records a request. `peers` returns the scores to compare with, including this one.
    pub(crate) fn record(
        &self,
        choice: Choice,
        is_error: bool,
        latency: Duration,
        peers: impl FnOnce() -> Peers,
    ) {
        let mut history = lock(&self.history);
        history.unreported.requests += 1;
        history.unreported.errors += u64::from(is_error);
        history.unreported.micros += latency.as_micros() as u64;
        if choice == Choice::Pinned {
            return;
        }

        let now = Instant::now();
        history.add(is_error, latency, now);
        self.judge(history, now, peers);
    }

    /// Turns the latest good request into an error, because its response was cut short.
    pub(crate) fn record_broken_body(&self, choice: Choice, peers: impl FnOnce() -> Peers) {
        let mut history = lock(&self.history);
        history.unreported.errors += 1;
        if choice == Choice::Balanced {
            let now = Instant::now();
            history.errors |= history.errors.wrapping_add(1);
            history.last_bad_at = Some(now);
            self.judge(history, now, peers);
        }
    }

    /// Ejects or releases the instance after a request.
    fn judge(
        &self,
        mut history: MutexGuard<'_, History>,
        now: Instant,
        peers: impl FnOnce() -> Peers,
    ) {
        if let Some(probation) = history.probation {
            match history.bad(probation.ejection).trailing_zeros() {
                0 => {
                    history.probation =
                        Some(Probation::new(probation.ejection, probation.trials, now));
                }
                1..TRIALS => {
                    history.probation = Some(Probation { next_trial_at: now, ..probation });
                }
                TRIALS.. => self.release(&mut history),
            }
        } else if let Some(ejection) = history.symptom() {
            let own = *history;
            drop(history);
            if own.stands_out(ejection, &peers()) {
                let mut history = lock(&self.history);
                history.probation = Some(Probation::new(ejection, 0, now));
                self.is_ejected.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn record_connection(&self, took: Duration) {
        let round_trip = &mut lock(&self.history).round_trip;
        *round_trip = Some(round_trip.map_or(took, |fastest| fastest.min(took)));
    }

    fn release(&self, history: &mut History) {
        *history = History { errors: 0, slow: 0, requests: 0, probation: None, ..*history };
        self.is_ejected.store(false, Ordering::Relaxed);
    }

    /// Forgets everything, because another instance has taken the address.
    pub(crate) fn reset(&self) {
        let mut history = lock(&self.history);
        *history = History::default();
        self.release(&mut history);
    }

    pub(crate) fn is_avoided(&self) -> bool {
        self.is_ejected.load(Ordering::Relaxed)
            && lock(&self.history).probation.is_some_and(|own| own.next_trial_at > Instant::now())
    }

    /// Lets only the request that has just been assigned to an ejected instance try it.
    pub(crate) fn begin_trial(&self) {
        if self.is_ejected.load(Ordering::Relaxed)
            && let Some(own) = &mut lock(&self.history).probation
        {
            *own = Probation::new(own.ejection, own.trials.saturating_add(1), Instant::now());
        }
    }

    pub(crate) fn take_stats(&self) -> InstanceStats {
        let mut history = lock(&self.history);
        // An instance that has passed its last trial must not be replaced.
        let ejection = history.probation.map(|probation| probation.ejection);
        let ejection = ejection.filter(|ejection| history.bad(*ejection) & 1 == 1);
        InstanceStats { ejection, ..std::mem::take(&mut history.unreported) }
    }
}

/// Updates what counts as slow, and releases the instances that no longer stand out.
pub(crate) fn review(peers: &[Arc<Score>]) {
    let histories = Vec::from_iter(peers.iter().map(|score| *lock(&score.history)));
    let known = histories.iter().filter(|own| own.requests > 0);
    let mut latencies = Vec::from_iter(known.map(|own| own.mean_latency));
    latencies.sort_unstable();
    let usual = latencies.get(latencies.len().saturating_sub(1) / 2);

    for (score, own) in peers.iter().zip(histories) {
        let is_cleared =
            own.probation.is_some_and(|probation| !own.stands_out(probation.ejection, peers));
        let mut history = lock(&score.history);
        history.slow_after = usual.map(|usual| *usual * SLOW_FACTOR + SLOW_MIN);
        if is_cleared {
            score.release(&mut history);
        } else if history.last_bad_at.is_some_and(|at| at.elapsed() >= EJECTION_TTL) {
            // The history stays, so that one more bad request ejects it again.
            history.probation = None;
            score.is_ejected.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::mix;

    use super::*;

    const FAST: Duration = Duration::from_millis(2);

    fn scores(count: usize) -> Peers {
        (0..count).map(|_| Arc::default()).collect()
    }

    /// Sends 50 requests per second in turn. `respond` gets the numbers of the instance and the request.
    /// Returns how many requests have failed or were slow.
    async fn send(
        peers: &Peers,
        count: u64,
        respond: impl Fn(usize, u64) -> (bool, Duration),
    ) -> u32 {
        let mut turns = (0..peers.len()).cycle();
        let mut bad = 0;
        for request in 0..count {
            let index = turns.find(|index| !peers[*index].is_avoided()).unwrap();
            let (is_error, latency) = respond(index, request);
            peers[index].begin_trial();
            peers[index].record(Choice::Balanced, is_error, latency, || Arc::clone(peers));
            bad += u32::from(is_error || latency > FAST);
            tokio::time::advance(Duration::from_millis(20)).await;
            if request % 25 == 0 {
                review(peers);
            }
        }
        bad
    }

    fn ejections(peers: &Peers) -> Vec<Option<Ejection>> {
        peers.iter().map(|score| score.take_stats().ejection).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_replica_is_ejected_and_returns_when_it_recovers() {
        let peers = scores(3);
        assert_eq!(send(&peers, 500, |index, _| (index == 1, FAST)).await, 9);
        assert_eq!(ejections(&peers), [None, Some(Ejection::Errors), None]);
        assert!(send(&peers, 6_000, |index, _| (index == 1, FAST)).await <= 6);
        send(&peers, 1_700, |_, _| (false, FAST)).await;
        assert_eq!(ejections(&peers), [None; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_replica_is_ejected_once_it_has_had_time_to_warm_up() {
        let respond = |index, _| (false, if index == 2 { FAST * 30 } else { FAST });
        let peers = scores(3);
        send(&peers, 1_000, respond).await;
        assert_eq!(ejections(&peers), [None; 3]);
        send(&peers, 600, respond).await;
        assert_eq!(ejections(&peers), [None, None, Some(Ejection::Latency)]);

        let peers = scores(3);
        send(&peers, 100, |_, _| (false, FAST)).await;
        assert_eq!(send(&peers, 150, respond).await, 8);
    }

    #[tokio::test(start_paused = true)]
    async fn an_ejection_expires_without_traffic_and_returns_with_the_next_error() {
        let peers = scores(3);
        send(&peers, 50, |index, _| (index == 1, FAST)).await;
        tokio::time::advance(EJECTION_TTL).await;
        review(&peers);
        assert_eq!(ejections(&peers), [None; 3]);
        assert_eq!(send(&peers, 50, |index, _| (index == 1, FAST)).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_earlier_outage_does_not_delay_an_ejection() {
        let peers = scores(3);
        send(&peers, 300, |index, _| (index != 1, FAST)).await;
        tokio::time::advance(RECOVERY_TIME).await;
        assert!(send(&peers, 150, |index, _| (index == 1, FAST)).await <= 9);
    }

    #[tokio::test(start_paused = true)]
    async fn the_slower_of_two_replicas_is_not_ejected() {
        let peers = scores(2);
        send(&peers, 3_000, |index, _| (false, if index == 1 { FAST * 30 } else { FAST })).await;
        assert_eq!(ejections(&peers), [None; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_that_fail_alike_are_not_ejected() {
        for (count, percent) in [(2, 100), (3, 100), (3, 50), (3, 30), (3, 10), (5, 30)] {
            let peers = scores(count);
            send(&peers, 300, |_, _| (false, FAST)).await;
            send(&peers, 3_000, |_, request| {
                assert_eq!(ejections(&peers), vec![None; count], "{percent}% at {request}");
                (mix(request) % 100 < percent, FAST)
            })
            .await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn at_most_half_are_ejected_and_a_general_outage_releases_them() {
        let peers = scores(5);
        send(&peers, 500, |index, _| (index < 3, FAST)).await;
        assert_eq!(ejections(&peers), [None; 5]);

        let peers = scores(4);
        send(&peers, 500, |index, _| (index < 2, FAST)).await;
        assert_eq!(ejections(&peers).iter().flatten().count(), 2);
        send(&peers, 100, |_, _| (true, FAST)).await;
        assert_eq!(ejections(&peers), [None; 4]);
    }
}
