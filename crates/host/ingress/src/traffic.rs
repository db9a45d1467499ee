//! Counts requests and failures. The counts drive autoscaling, and decide whether a new spec is
//! rolled back.
//!
//! A request without a response has not necessarily failed: it may be slow, or its protocol may
//! have no responses. It only counts as a failure if the instance responds to nothing at all,
//! although earlier specs responded quickly on the same endpoint.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use conduct_io::tasks::lock;
use conduct_model::{RequestCounts, SortedMap, TimeSpan, Traffic};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::instances::{FAST_RESPONSE_THRESHOLD, Instance, Responsiveness};
use crate::outliers::Choice;
use crate::threads::{self, THREADS_MAX};

/// Request statistics keyed by spec ID and route name.
type Counts = SortedMap<(String, Arc<str>), Traffic>;

/// Collects request statistics. Only specs in the current routing are counted, which
/// bounds memory usage.
#[derive(Debug)]
pub struct TrafficCounter {
    /// One shard per thread, so that requests do not contend for a lock.
    counts: [Mutex<Counts>; THREADS_MAX],
    updated: Notify,
    hang_timeout: Duration,
}

impl TrafficCounter {
    pub(crate) fn new(hang_timeout: Duration) -> TrafficCounter {
        TrafficCounter { counts: Default::default(), updated: Notify::new(), hang_timeout }
    }

    pub(crate) fn start_attempt(
        self: &Arc<Self>,
        spec_id: &str,
        route: &Arc<str>,
        instance: &Arc<Instance>,
        responsiveness: &Arc<Responsiveness>,
        started_at: Instant,
    ) -> Attempt {
        Attempt {
            counter: Arc::clone(self),
            key: (spec_id.to_owned(), Arc::clone(route)),
            outcome: None,
            instance: Arc::clone(instance),
            responsiveness: Arc::clone(responsiveness),
            started_at,
        }
    }

    /// Waits until a request is recorded, then returns and resets the statistics of each spec.
    pub async fn take(&self) -> SortedMap<String, Traffic> {
        self.updated.notified().await;
        let mut by_spec: SortedMap<String, Traffic> = SortedMap::new();
        let shards = self.counts.iter().flat_map(|shard| std::mem::take(&mut *lock(shard)));
        for ((spec_id, route), traffic) in shards {
            let total = by_spec.entry(spec_id).or_default();
            total.add(&traffic);
            let sum = total.routes.entry(route.to_string()).or_default();
            *sum = sum.plus(RequestCounts { requests: traffic.requests, errors: traffic.errors });
        }
        by_spec
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    Error,
}

/// Tracks one request to one instance, and adds its outcome to the traffic statistics at most once.
/// If the client aborts the request, it is only recorded if the instance was unresponsive.
pub(crate) struct Attempt {
    counter: Arc<TrafficCounter>,
    key: (String, Arc<str>),
    /// How the request was counted, if it has been.
    outcome: Option<Outcome>,
    instance: Arc<Instance>,
    responsiveness: Arc<Responsiveness>,
    started_at: Instant,
}

impl Attempt {
    /// Marks the request as sent. Returns the time at which to call [`Attempt::check_for_hang`].
    pub(crate) fn mark_sent(&self) -> Instant {
        let now = Instant::now();
        let silent_since = *self.instance.silent_since().get_or_insert(now);
        (silent_since + self.counter.hang_timeout).max(now + FAST_RESPONSE_THRESHOLD)
    }

    /// Counts the request as failed if the instance has stopped responding to all requests.
    pub(crate) fn check_for_hang(&mut self) {
        let silence = self.instance.silent_since().map(|since| since.elapsed());
        if let Some(silence) = silence.filter(|elapsed| *elapsed >= self.counter.hang_timeout)
            && self.responsiveness.is_high()
            && self.outcome.is_none()
        {
            self.record(true, silence);
            if !self.instance.is_host_down() {
                self.instance.record_request(Choice::Balanced, true, silence);
            }
        }
    }

    /// Returns whether the request has been counted, which before a response means that it hung.
    pub(crate) const fn is_counted(&self) -> bool {
        self.outcome.is_some()
    }

    pub(crate) fn record_response(&mut self, is_error: bool) {
        *self.instance.silent_since() = None;
        self.record(is_error, self.started_at.elapsed());
    }

    /// Records a request that finished without a response.
    pub(crate) fn record_no_response(mut self, is_error: bool) {
        self.record(is_error, self.started_at.elapsed());
    }

    /// Turns a success into an error, because the instance did not finish the response body.
    pub(crate) fn record_broken_body(self) {
        if self.outcome == Some(Outcome::Success) {
            self.update(|traffic| {
                traffic.errors += 1;
                // The request may have been part of an earlier report.
                traffic.requests = traffic.requests.max(traffic.errors);
            });
        }
    }

    fn record(&mut self, is_error: bool, latency: Duration) {
        if self.outcome.is_some() {
            return;
        }
        self.outcome = Some(if is_error { Outcome::Error } else { Outcome::Success });
        let bucket = Traffic::bucket(TimeSpan::millis(latency.as_millis() as u64));
        self.update(|traffic| {
            traffic.requests += 1;
            traffic.errors += u64::from(is_error);
            *traffic.latencies.entry(bucket).or_default() += 1;
        });
    }

    fn update(&self, change: impl FnOnce(&mut Traffic)) {
        // A host failure must not count against the spec.
        if self.instance.is_host_down() {
            return;
        }
        let mut counts = lock(&self.counter.counts[threads::current() % THREADS_MAX]);
        if let Some(traffic) = counts.get_mut(&self.key) {
            return change(traffic);
        }
        change(counts.entry(self.key.clone()).or_default());
        self.counter.updated.notify_one();
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if self.outcome.is_none() {
            self.check_for_hang();
        }
    }
}
