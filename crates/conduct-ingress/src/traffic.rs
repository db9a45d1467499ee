//! Counts the requests to autoscaled services, and to the releases of rollouts, which go back if the
//! new release answers badly.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use conduct_model::{Span, Traffic};
use tokio::sync::Notify;

/// By the id of the bundle. Only bundles of the present routing are counted, which limits the size.
#[derive(Debug, Default)]
pub struct TrafficCounter {
    counted: Mutex<BTreeMap<String, Traffic>>,
    has_counted: Notify,
}

impl TrafficCounter {
    pub(crate) fn count(&self, bundle: &str, is_error: bool, took: Duration) {
        let bucket = Traffic::bucket(Span::millis(took.as_millis() as u64));
        let one = Traffic { requests: 1, errors: is_error.into(), latencies: [(bucket, 1)].into() };
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        counted.entry(bundle.to_owned()).or_default().add(&one);
        self.has_counted.notify_one();
    }

    /// Waits for requests, and returns those since the last call.
    pub async fn take(&self) -> BTreeMap<String, Traffic> {
        self.has_counted.notified().await;
        std::mem::take(&mut *self.counted.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
