//! Counts HTTP requests, and writes the lines of the access log. Both are collected from time to time.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use conduct_io::tasks::lock;
use conduct_model::SortedMap;
use conduct_routing::RoutingTable;
use serde::{Deserialize, Serialize};

use crate::threads;

/// The upper ends of the buckets of [`Counts::latencies`].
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

/// Lines of one thread that wait for the disk. More are dropped, and the log says how many.
const LOG_BYTES_MAX: usize = 8 << 20;

/// The HTTP requests for one release.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// The requests in each bucket.
    pub latencies: [u64; 12],
    pub micros: u64,
    /// Those that got a status from 500 on.
    pub errors: u64,
}

impl Counts {
    pub fn requests(&self) -> u64 {
        self.latencies.iter().fold(0, |sum, it| sum.saturating_add(*it))
    }

    pub fn add(&mut self, more: &Counts) {
        self.latencies
            .iter_mut()
            .zip(more.latencies)
            .for_each(|(it, more)| *it = it.saturating_add(more));
        self.micros = self.micros.saturating_add(more.micros);
        self.errors = self.errors.saturating_add(more.errors);
    }
}

/// What was counted since the last time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NewCounts {
    /// By the id of the bundle.
    pub releases: SortedMap<String, Counts>,
    /// Requests that the ingress has answered without an instance, by status.
    pub refused: SortedMap<u16, u64>,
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
    refused: Mutex<SortedMap<u16, u64>>,
}

impl Metrics {
    /// The meter of each instance in a new table.
    pub(crate) fn meters(&self, table: &RoutingTable) -> SortedMap<SocketAddr, Arc<Meter>> {
        let mut meters = lock(&self.meters);
        let instances = table.bundles.iter();
        instances
            .map(|(at, (_, id))| (*at, Arc::clone(meters.entry(id.clone()).or_default())))
            .collect()
    }

    /// `meter` is that of the last instance that was tried.
    pub(crate) fn count(&self, meter: Option<&Meter>, status: u16, took: Duration) {
        let Some(meter) = meter else {
            *lock(&self.refused).entry(status).or_default() += 1;
            return;
        };
        let micros = took.as_micros() as u64;
        let bucket = LATENCY_BUCKETS_MICROS.iter().take_while(|it| **it < micros).count();
        if status >= 500 {
            meter.errors.fetch_add(1, Ordering::Relaxed);
        }
        meter.micros.fetch_add(micros, Ordering::Relaxed);
        meter.latencies[bucket].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn take(&self) -> NewCounts {
        let take = |count: &AtomicU64| match count.load(Ordering::Relaxed) {
            0 => 0,
            _ => count.swap(0, Ordering::Relaxed),
        };
        let mut releases = SortedMap::new();
        lock(&self.meters).retain(|id, meter| {
            let is_used = Arc::strong_count(meter) > 1;
            let latencies = meter.latencies.each_ref().map(take);
            let counts =
                Counts { latencies, micros: take(&meter.micros), errors: take(&meter.errors) };
            releases.extend((counts != Counts::default()).then(|| (id.clone(), counts)));
            is_used
        });
        NewCounts { releases, refused: std::mem::take(&mut *lock(&self.refused)) }
    }
}

/// One part for each thread.
pub(crate) struct AccessLog(Box<[Mutex<Lines>]>);

#[derive(Default)]
struct Lines {
    text: Vec<u8>,
    dropped: u64,
    /// The second of the last line, and its text.
    second: (u64, String),
}

impl AccessLog {
    pub(crate) fn new(threads: usize) -> AccessLog {
        AccessLog((0..threads).map(|_| Mutex::default()).collect())
    }

    /// A line is the time, the words, the numbers and the end, with blanks between them.
    pub(crate) fn add(&self, words: &[&str], numbers: &[u64], end: &str) {
        let Lines { text, dropped, second } = &mut *lock(&self.0[threads::current()]);
        if text.len() >= LOG_BYTES_MAX {
            *dropped += 1;
            return;
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        if second.0 != now {
            *second =
                (now, jiff::Timestamp::from_second(now as i64).unwrap_or_default().to_string());
        }
        text.extend_from_slice(second.1.as_bytes());
        for word in words {
            text.push(b' ');
            text.extend_from_slice(if word.is_empty() { b"-" } else { word.as_bytes() });
        }
        for number in numbers {
            text.push(b' ');
            let (start, mut rest) = (text.len(), *number);
            while rest > 0 || text.len() == start {
                text.push(b'0' + (rest % 10) as u8);
                rest /= 10;
            }
            text[start..].reverse();
        }
        text.push(b' ');
        text.extend_from_slice(end.as_bytes());
        text.push(b'\n');
    }

    pub(crate) fn write_to(&self, file: &mut impl std::io::Write) -> std::io::Result<usize> {
        let mut bytes = 0;
        for lines in &self.0 {
            let (text, dropped) = {
                let mut lines = lock(lines);
                let room = Vec::with_capacity(lines.text.len() * 5 / 4);
                (std::mem::replace(&mut lines.text, room), std::mem::take(&mut lines.dropped))
            };
            file.write_all(&text)?;
            bytes += text.len();
            if dropped > 0 {
                writeln!(file, "{dropped} lines were dropped, because the disk did not take them")?;
            }
        }
        Ok(bytes)
    }
}
