//! How a release replaces another one, and what proxies have measured meanwhile.

use serde::{Deserialize, Serialize};

use crate::SortedMap;
use crate::time::Span;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RolloutPlan {
    pub strategy: Strategy,
    /// How many instances may run beyond the scale.
    pub max_surge: u32,
    /// How many instances may be missing. One of the two is at least 1.
    pub max_unavailable: u32,
    /// It waits for an operator when so many instances are replaced.
    pub pause_after: Option<u32>,
    /// A new instance replaces an old one when it has been ready for so long.
    pub min_ready: Span,
    /// For so long the old release stays after the last new instance became ready.
    pub monitor: Span,
    /// It goes back after so long without progress.
    pub deadline: Span,
    /// Of the requests to the new release, in hundredths of a percent.
    pub min_success: u32,
    pub max_p99: Option<Span>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Strategy {
    Rolling,
    /// All new instances start without requests, and then get all of them at once.
    BlueGreen,
    /// The new release gets each of these percentages for one interval. A rolling update follows.
    Canary {
        steps: Vec<u8>,
        interval: Span,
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
            min_ready: Span::ZERO,
            monitor: Span::secs(2),
            deadline: Span::secs(600),
            min_success: 9_900,
            max_p99: None,
        }
    }
}

/// Requests to one release.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub requests: u64,
    /// Answered with a status from 500 on, or not at all.
    pub errors: u64,
    /// Numbers of requests by [`Traffic::bucket`]. A proxy may leave them out.
    pub latencies: SortedMap<u8, u64>,
}

impl Traffic {
    pub const BUCKETS: usize = 72;

    /// Each doubling of the time has four buckets, so a percentile is at most a fifth too low.
    pub fn bucket(latency: Span) -> u8 {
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

    /// In hundredths of a percent. Without requests nothing has failed.
    pub fn success(&self) -> u32 {
        let failed = (u128::from(self.errors) * 10_000).div_ceil(self.requests.max(1).into());
        10_000 - failed.min(10_000) as u32
    }

    /// The lower bound of the bucket of the 99th percentile.
    pub fn p99(&self) -> Option<Span> {
        let all = self.latencies.values().fold(0, |sum: u64, it| sum.saturating_add(*it));
        let mut slower = 0_u64;
        let (bucket, _) = self.latencies.iter().rev().find(|(_, count)| {
            slower = slower.saturating_add(**count);
            slower > all / 100
        })?;
        Some(Span::millis((u64::from(4 + bucket % 4) << (bucket / 4)) / 4))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_99th_percentile_ignores_one_slow_request_in_a_hundred_and_is_at_most_a_fifth_too_low() {
        for millis in [1, 3, 7, 100, 499, 500, 60_000] {
            let of = |slow| {
                let latencies = [(0, 100 - slow), (Traffic::bucket(Span::millis(millis)), slow)];
                Traffic { latencies: latencies.into(), ..Traffic::default() }
                    .p99()
                    .unwrap()
                    .as_millis()
            };
            assert_eq!(of(1), 1);
            assert!(of(2) <= millis && of(2) * 5 >= millis * 4, "{millis}: {}", of(2));
        }
    }
}
