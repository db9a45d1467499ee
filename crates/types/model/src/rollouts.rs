//! Rollout plans and the traffic statistics used to evaluate them.

use serde::{Deserialize, Serialize};

use crate::SortedMap;
use crate::time::TimeSpan;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RolloutPlan {
    pub strategy: Strategy,
    /// Maximum number of instances above the desired scale.
    pub max_surge: u32,
    /// Maximum number of unavailable instances. This and `max_surge` cannot both be 0.
    pub max_unavailable: u32,
    /// Number of replaced instances after which the rollout pauses until an operator resumes it.
    /// With 0, a canary pauses at the end of its last step.
    pub pause_after: Option<u32>,
    /// How long a new instance must stay ready before it replaces an old one.
    pub min_ready: TimeSpan,
    /// How long to keep the old spec after the last new instance becomes ready.
    pub monitor: TimeSpan,
    /// Time without progress after which the rollout is rolled back.
    pub deadline: TimeSpan,
    /// Minimum success rate of requests to the new spec, in basis points.
    pub min_success: u32,
    pub max_p99: Option<TimeSpan>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Strategy {
    Rolling,
    /// Starts all new instances without traffic, then switches all traffic at once.
    BlueGreen,
    /// A canary rollout. The new spec receives each traffic percentage in `steps` for one interval,
    /// and then a rolling update replaces the remaining instances.
    Canary {
        steps: Vec<u8>,
        interval: TimeSpan,
        is_sticky: bool,
    },
}

impl Default for RolloutPlan {
    fn default() -> RolloutPlan {
        RolloutPlan {
            strategy: Strategy::Rolling,
            max_surge: 1,
            max_unavailable: 0,
            pause_after: None,
            min_ready: TimeSpan::ZERO,
            monitor: TimeSpan::secs(2),
            deadline: TimeSpan::secs(600),
            min_success: 9_900,
            max_p99: None,
        }
    }
}

/// Request statistics of one spec.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub requests: u64,
    /// Number of requests that got a 5xx status or no response.
    pub errors: u64,
    /// Latency histogram, keyed by [`Traffic::bucket`]. Empty if the proxy does not report
    /// latencies.
    pub latencies: SortedMap<u8, u64>,
    /// The same requests by route, if the proxy reports that. [`Traffic::add`] omits them.
    pub routes: SortedMap<String, RequestCounts>,
    /// The instances that the proxy currently ejects. [`Traffic::add`] omits them.
    pub ejected: SortedMap<crate::InstanceId, Ejection>,
}

/// What sets an instance apart from the other replicas, so that an ingress avoids it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Ejection {
    Errors,
    Latency,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestCounts {
    pub requests: u64,
    pub errors: u64,
}

impl RequestCounts {
    pub const fn plus(self, other: RequestCounts) -> RequestCounts {
        RequestCounts {
            requests: self.requests.saturating_add(other.requests),
            errors: self.errors.saturating_add(other.errors),
        }
    }

    /// Returns the fraction of requests that failed, or 0 if there were none.
    pub fn error_rate(self) -> f64 {
        self.errors as f64 / self.requests.max(1) as f64
    }

    /// Returns whether the error rate is clearly above that of `before`: it has doubled and risen by
    /// `tolerance` more, or the success rate has halved.
    pub fn is_worse_than(self, before: RequestCounts, tolerance: f64) -> bool {
        let before = before.error_rate();
        self.error_rate() > (2.0 * before + tolerance).min(f64::midpoint(before, 1.0))
    }
}

impl Traffic {
    pub const BUCKETS: usize = 72;

    /// Returns the histogram bucket for a latency. There are four buckets per power of two, so
    /// percentiles are underestimated by at most 20%.
    pub fn bucket(latency: TimeSpan) -> u8 {
        let millis = latency.as_millis().max(1);
        let doublings = millis.ilog2();
        let quarter = (millis.saturating_mul(4) >> doublings) as u32 & 3;
        (doublings * 4 + quarter).min(Traffic::BUCKETS as u32 - 1) as u8
    }

    pub fn add(&mut self, other: &Traffic) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors.min(other.requests));
        for (bucket, count) in other.latencies.range(..Traffic::BUCKETS as u8) {
            let sum = self.latencies.entry(*bucket).or_default();
            *sum = sum.saturating_add(*count);
        }
    }

    /// Returns the success rate in basis points, or 100% if there were no requests.
    pub fn success_rate(&self) -> u32 {
        let failed = (u128::from(self.errors) * 10_000).div_ceil(self.requests.max(1).into());
        10_000 - failed.min(10_000) as u32
    }

    /// Returns the 99th percentile latency, rounded down to the lower bound of its bucket.
    pub fn p99(&self) -> Option<TimeSpan> {
        let total = self.latencies.values().fold(0, |sum: u64, count| sum.saturating_add(*count));
        let mut slower = 0_u64;
        let (bucket, _) = self.latencies.iter().rev().find(|(_, count)| {
            slower = slower.saturating_add(**count);
            slower > total / 100
        })?;
        Some(TimeSpan::millis((u64::from(4 + bucket % 4) << (bucket / 4)) / 4))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p99_ignores_slowest_percent_and_is_within_20_percent() {
        for millis in [1, 3, 7, 100, 499, 500, 60_000] {
            let p99_with = |slow| {
                let latencies =
                    [(0, 100 - slow), (Traffic::bucket(TimeSpan::millis(millis)), slow)];
                Traffic { latencies: latencies.into(), ..Traffic::default() }
                    .p99()
                    .unwrap()
                    .as_millis()
            };
            assert_eq!(p99_with(1), 1);
            assert!(
                p99_with(2) <= millis && p99_with(2) * 5 >= millis * 4,
                "{millis}: {}",
                p99_with(2)
            );
        }
    }
}
