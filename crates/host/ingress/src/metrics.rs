//! HTTP request metrics and the access log. Both are buffered in memory and collected periodically.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use conduct_io::tasks::lock;
use conduct_model::{InstanceId, SortedMap};
use conduct_routing::RoutingTable;
use serde::{Deserialize, Serialize};

use crate::outliers::InstanceStats;
use crate::threads;

/// Upper bounds of the histogram buckets in [`RequestStats::latencies`].
pub const LATENCY_BUCKETS_MICROS: [u64; 12] = [
    1_000,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    10_000_000,
    u64::MAX,
];

/// Maximum size of one thread's access log buffer. Further lines are dropped, and their number is
/// logged.
const LOG_BYTES_MAX: usize = 8 << 20;

/// HTTP request statistics of one spec.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestStats {
    /// Number of requests in each latency bucket.
    pub latencies: [u64; 12],
    pub micros: u64,
    /// Number of responses with status 500 or higher.
    pub errors: u64,
}

impl RequestStats {
    pub fn requests(&self) -> u64 {
        self.latencies.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    pub fn add(&mut self, other: &RequestStats) {
        self.latencies
            .iter_mut()
            .zip(other.latencies)
            .for_each(|(count, increment)| *count = count.saturating_add(increment));
        self.micros = self.micros.saturating_add(other.micros);
        self.errors = self.errors.saturating_add(other.errors);
    }
}

/// Request metrics accumulated since the last collection.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MetricsDelta {
    /// Request statistics, keyed by spec ID.
    pub specs: SortedMap<String, RequestStats>,
    /// Number of responses that the ingress generated without contacting an instance, keyed by
    /// status code.
    pub rejected: SortedMap<u16, u64>,
    /// The instances that have had requests or are ejected, with one entry for each endpoint.
    #[serde(default)]
    pub instances: Vec<(InstanceId, InstanceStats)>,
}

#[derive(Debug, Default)]
pub(crate) struct Meter {
    latencies: [AtomicU64; 12],
    micros: AtomicU64,
    errors: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    meters: Mutex<SortedMap<String, Arc<Meter>>>,
    rejected: Mutex<SortedMap<u16, u64>>,
}

impl Metrics {
    /// Returns the request metrics recorder for each instance in the routing table. Instances of
    /// the same service share a recorder.
    pub(crate) fn meters(&self, table: &RoutingTable) -> SortedMap<SocketAddr, Arc<Meter>> {
        let mut meters = lock(&self.meters);
        let instances = table.services.iter();
        instances
            .map(|(address, (_, id))| (*address, Arc::clone(meters.entry(id.clone()).or_default())))
            .collect()
    }

    /// Records a response in the request metrics. `meter` holds the metrics of the last instance
    /// that the request was sent to, if any.
    pub(crate) fn record_response(&self, meter: Option<&Meter>, status: u16, latency: Duration) {
        let Some(meter) = meter else {
            *lock(&self.rejected).entry(status).or_default() += 1;
            return;
        };

        let micros = latency.as_micros() as u64;
        let bucket = LATENCY_BUCKETS_MICROS.iter().take_while(|bound| **bound < micros).count();
        if status >= 500 {
            meter.errors.fetch_add(1, Ordering::Relaxed);
        }
        meter.micros.fetch_add(micros, Ordering::Relaxed);
        meter.latencies[bucket].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn take(&self) -> MetricsDelta {
        let take = |count: &AtomicU64| match count.load(Ordering::Relaxed) {
            0 => 0,
            _ => count.swap(0, Ordering::Relaxed),
        };

        let mut specs = SortedMap::new();
        lock(&self.meters).retain(|id, meter| {
            let is_used = Arc::strong_count(meter) > 1;
            let latencies = meter.latencies.each_ref().map(take);
            let counts = RequestStats {
                latencies,
                micros: take(&meter.micros),
                errors: take(&meter.errors),
            };
            specs.extend((counts != RequestStats::default()).then(|| (id.clone(), counts)));
            is_used
        });
        let rejected = std::mem::take(&mut *lock(&self.rejected));
        MetricsDelta { specs, rejected, instances: Vec::new() }
    }
}

/// Access log buffer, sharded by thread.
pub(crate) struct AccessLog(Box<[Mutex<LogBuffer>]>);

#[derive(Default)]
struct LogBuffer {
    text: Vec<u8>,
    dropped: u64,
    /// Timestamp of the last access log line, both as Unix seconds and as text. Cached to avoid
    /// formatting it for every line.
    timestamp: (u64, String),
}

impl AccessLog {
    pub(crate) fn new(threads: usize) -> AccessLog {
        AccessLog((0..threads).map(|_| Mutex::default()).collect())
    }

    /// Appends a log line: the timestamp, `words`, `numbers` and `suffix`, separated by spaces.
    pub(crate) fn add(&self, words: &[&str], numbers: &[u64], suffix: &str) {
        let LogBuffer { text, dropped, timestamp } = &mut *lock(&self.0[threads::current()]);
        if text.len() >= LOG_BYTES_MAX {
            *dropped += 1;
            return;
        }

        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        if timestamp.0 != now {
            *timestamp =
                (now, jiff::Timestamp::from_second(now as i64).unwrap_or_default().to_string());
        }

        text.extend_from_slice(timestamp.1.as_bytes());
        for word in words {
            text.push(b' ');
            text.extend_from_slice(if word.is_empty() { b"-" } else { word.as_bytes() });
        }
        for number in numbers {
            text.push(b' ');
            let start = text.len();
            let mut rest = *number;
            while rest > 0 || text.len() == start {
                text.push(b'0' + (rest % 10) as u8);
                rest /= 10;
            }
            text[start..].reverse();
        }

        text.push(b' ');
        text.extend_from_slice(suffix.as_bytes());
        text.push(b'\n');
    }

    pub(crate) fn write_to(&self, file: &mut impl std::io::Write) -> std::io::Result<usize> {
        let mut bytes = 0;
        for lines in &self.0 {
            let (text, dropped) = {
                let mut lines = lock(lines);
                let empty = Vec::with_capacity(lines.text.len() * 5 / 4);
                (std::mem::replace(&mut lines.text, empty), std::mem::take(&mut lines.dropped))
            };
            file.write_all(&text)?;
            bytes += text.len();
            if dropped > 0 {
                writeln!(file, "{dropped} lines were dropped because the disk could not keep up")?;
            }
        }
        Ok(bytes)
    }
}
