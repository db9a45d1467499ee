//! Uses all cores of the real machine, and measures their time.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Calls `play` with each number of a range, on all cores, until it returns false.
pub(crate) fn on_all_cores(from: u64, to: u64, play: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(from);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= to || !play(number) {
                        return;
                    }
                }
            });
        }
    });
}

/// The processor time of this process since `start`; wall time on other kernels than Linux.
pub(crate) struct CpuTime {
    used: Option<Duration>,
    pub(crate) wall: Instant,
}

/// The kernel counts in hundredths of a second.
const TICK: Duration = Duration::from_millis(10);
/// The place of user time behind the program's name in the kernel's line; system time follows.
const USER_FIELD: usize = 11;

impl CpuTime {
    pub(crate) fn start() -> CpuTime {
        let (used, wall) = (CpuTime::used(), Instant::now());
        CpuTime { used, wall }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        let used = CpuTime::used().zip(self.used).map(|(now, begun)| now - begun);
        used.unwrap_or_else(|| self.wall.elapsed())
    }

    pub(crate) fn node_hours_per_minute(&self, node_time: Duration) -> f64 {
        node_time.as_secs_f64() / 60.0 / self.elapsed().as_secs_f64().max(1e-3)
    }

    fn used() -> Option<Duration> {
        let line = fs::read_to_string("/proc/self/stat").ok()?;
        let (_, fields) = line.rsplit_once(')')?;
        let times = fields.split_whitespace().skip(USER_FIELD).take(2);
        let ticks: Option<u32> = times.map(|ticks| ticks.parse::<u32>().ok()).sum();
        Some(TICK * ticks?)
    }
}
