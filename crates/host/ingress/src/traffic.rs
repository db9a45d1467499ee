//! Counts the requests to autoscaled services, and to the releases of rollouts, which go back if the
//! new release answers badly.
//!
//! A slow request is no failure, and some protocols never answer. So silence counts only if the instance
//! answers no request at all, and the endpoint has been answering promptly in its earlier releases.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use conduct_model::{SortedMap, Span, Traffic};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::instances::{Instance, PROMPT_TIME, Promptness};

/// By the id of the bundle. Only bundles of the present routing are counted, which limits the size.
#[derive(Debug)]
pub struct TrafficCounter {
    counted: Mutex<SortedMap<String, Traffic>>,
    has_counted: Notify,
    silence_max: Duration,
}

impl TrafficCounter {
    pub(crate) fn new(silence_max: Duration) -> TrafficCounter {
        TrafficCounter { counted: Mutex::default(), has_counted: Notify::new(), silence_max }
    }

    pub(crate) fn begin(
        self: &Arc<Self>,
        bundle: &str,
        instance: &Arc<Instance>,
        promptness: &Arc<Promptness>,
        begun: Instant,
    ) -> Attempt {
        Attempt {
            counter: Arc::clone(self),
            bundle: Some(bundle.to_owned()),
            instance: Arc::clone(instance),
            promptness: Arc::clone(promptness),
            begun,
        }
    }

    /// Waits for requests, and returns those since the last call.
    pub async fn take(&self) -> SortedMap<String, Traffic> {
        self.has_counted.notified().await;
        std::mem::take(&mut *self.counted.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One request to one instance. It counts at most once. If its caller gives up, it counts only if the
/// instance hangs.
pub(crate) struct Attempt {
    counter: Arc<TrafficCounter>,
    /// `None` once it is counted.
    bundle: Option<String>,
    instance: Arc<Instance>,
    promptness: Arc<Promptness>,
    begun: Instant,
}

impl Attempt {
    /// The request was sent. Returns when to call [`Attempt::count_hang`].
    pub(crate) fn begin_wait(&self) -> Instant {
        let now = Instant::now();
        let silent_since = *self.instance.silent_since().get_or_insert(now);
        (silent_since + self.counter.silence_max).max(now + PROMPT_TIME)
    }

    /// Counts a failure if the instance hangs.
    pub(crate) fn count_hang(&mut self) {
        let silence = self.instance.silent_since().map(|since| since.elapsed());
        if let Some(silence) = silence.filter(|it| *it >= self.counter.silence_max)
            && self.promptness.is_high()
        {
            self.count(true, silence);
        }
    }

    pub(crate) fn count_answer(mut self, is_error: bool) {
        *self.instance.silent_since() = None;
        self.count(is_error, self.begun.elapsed());
    }

    /// The request has ended without an answer.
    pub(crate) fn count_end(mut self, is_error: bool) {
        self.count(is_error, self.begun.elapsed());
    }

    fn count(&mut self, is_error: bool, took: Duration) {
        // The loss of a machine is no fault of a release.
        let Some(bundle) = self.bundle.take().filter(|_| !self.instance.is_lost()) else { return };
        let bucket = Traffic::bucket(Span::millis(took.as_millis() as u64));
        let one = Traffic { requests: 1, errors: is_error.into(), latencies: [(bucket, 1)].into() };
        let mut counted = self.counter.counted.lock().unwrap_or_else(PoisonError::into_inner);
        counted.entry(bundle).or_default().add(&one);
        self.counter.has_counted.notify_one();
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if self.bundle.is_some() {
            self.count_hang();
        }
    }
}
