//! Virtual time, shared by the test, its nodes and its commands.
//!
//! The clock advances only when the kernel reports that all threads of the process are asleep.
//! Computation, and waiting for a CPU or a disk, therefore take no virtual time.
//!
//! Tokio's own auto-advance is disabled. It considers only one runtime, so it would fire timeouts
//! while another thread is still computing or syncing a file.
//!
//! Certificates, child processes and the CLI's relative dates (`--undo 5m`) still use the real
//! clock.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::sync::{Condvar, LazyLock, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use conduct_model::{Now, Time, WallTime};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// The step by which the virtual clock advances, and therefore the resolution of all timers.
const TICK: Duration = Duration::from_millis(20);
/// Initial real-time interval between checks of whether all threads are idle. It doubles while the
/// process is busy.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(4);
const INITIAL_UPTIME: Duration = Duration::from_secs(3600);

struct Clock {
    started_at: Instant,
    started_at_unix: Duration,
    elapsed: Mutex<Duration>,
    /// Wakes waiting threads when the virtual clock advances.
    ticked: Condvar,
    /// Wakes Tokio runtimes when the virtual clock advances.
    ticks: watch::Sender<()>,
}

static CLOCK: LazyLock<Clock> = LazyLock::new(|| Clock {
    started_at: Instant::now(),
    started_at_unix: UNIX_EPOCH.elapsed().unwrap(),
    elapsed: Mutex::default(),
    ticked: Condvar::new(),
    ticks: watch::Sender::new(()),
});

fn elapsed() -> Duration {
    *CLOCK.elapsed.lock().unwrap()
}

pub(super) fn now() -> Instant {
    CLOCK.started_at + elapsed()
}

pub(crate) fn sleep(duration: Duration) {
    let elapsed = CLOCK.elapsed.lock().unwrap();
    let deadline = *elapsed + duration;
    drop(CLOCK.ticked.wait_while(elapsed, |elapsed| *elapsed < deadline));
}

/// Advances the clock in one step, as if all machines had been suspended.
pub(crate) fn skip(duration: Duration) {
    *CLOCK.elapsed.lock().unwrap() += duration;
    sleep(Duration::from_secs(2));
}

/// A stopwatch that measures elapsed time on the tests' virtual clock.
pub(crate) struct Stopwatch(Duration);

impl Stopwatch {
    pub(crate) fn start() -> Stopwatch {
        Stopwatch(elapsed())
    }

    pub(crate) fn elapsed(&self) -> Duration {
        elapsed() - self.0
    }
}

/// Creates a single-threaded Tokio runtime whose paused clock follows the virtual clock.
pub(super) fn runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();

    // Tokio does not auto-advance while a blocking task runs. This one runs until the runtime shuts down.
    let (keep_blocking, shutdown) = mpsc::channel::<()>();
    runtime.spawn_blocking(move || shutdown.recv());

    let mut ticks = CLOCK.ticks.subscribe();
    let mut applied = elapsed();
    runtime.spawn(async move {
        let _keep_blocking = keep_blocking;
        while ticks.changed().await.is_ok() {
            let step = elapsed() - applied;
            applied += step;
            tokio::time::advance(step).await;
        }
    });
    runtime
}

pub(super) fn start() {
    conduct_daemon::set_clock_source(|| {
        let elapsed = elapsed();
        Now {
            time: Time::from_millis((INITIAL_UPTIME + elapsed).as_millis() as u64),
            wall: WallTime::from_millis((CLOCK.started_at_unix + elapsed).as_millis() as u64),
        }
    });

    thread::spawn(|| {
        loop {
            wait_until_idle();
            *CLOCK.elapsed.lock().unwrap() += TICK;
            CLOCK.ticks.send_replace(());
            CLOCK.ticked.notify_all();
        }
    });
}

fn wait_until_idle() {
    let last_tick = Instant::now();
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        thread::sleep(interval);
        interval = POLL_INTERVAL_MAX.min(interval * 2);

        // A thread can wake one that was already checked, and then fall asleep before its own check.
        let switches = context_switches_of_other_threads();
        // A child process may be sleeping on the real clock, so the virtual one must not outrun it.
        let is_too_early = has_children() && last_tick.elapsed() < TICK;
        if !is_too_early && is_asleep("self") && switches == context_switches_of_other_threads() {
            return;
        }
    }
}

/// Ignores zombies. Under `cargo test`, one that a test left would slow down all later tests.
fn has_children() -> bool {
    waitid(Id::All, WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT).is_ok()
}

/// Whether all threads of a process and of its descendants are asleep, except for the calling thread.
fn is_asleep(process: &str) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{process}/task")) else {
        return false;
    };

    let own_id = nix::unistd::gettid().to_string();
    let has_children = has_children();
    let are_children_asleep = |thread: &Path| {
        let children = fs::read_to_string(thread.join("children")).unwrap_or_default();
        children.split_whitespace().all(is_asleep)
    };
    let threads = threads.flatten().map(|entry| entry.path());
    threads.filter(|thread| !thread.ends_with(&own_id)).all(|thread| {
        matches!(thread_state(&thread), Some(b'S' | b'T' | b'Z'))
            && (!has_children || are_children_asleep(&thread))
    })
}

/// Reads a thread's state from its `stat` file, which starts with `ID (NAME) STATE`.
fn thread_state(thread: &Path) -> Option<u8> {
    let mut stat = [0; 48];
    File::open(thread.join("stat")).ok()?.read_exact(&mut stat).ok()?;
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    stat.get(name_end + 2).copied()
}

fn context_switches_of_other_threads() -> i64 {
    let count = |who| getrusage(who).unwrap().voluntary_context_switches();
    count(UsageWho::RUSAGE_SELF) - count(UsageWho::RUSAGE_THREAD)
}

#[test]
fn a_timeout_expires_only_after_all_threads_are_idle() {
    super::enter();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    thread::spawn(move || {
        let started_at = Instant::now();
        while started_at.elapsed() < 15 * TICK {}
        sender.send(())
    });

    runtime().block_on(async {
        assert!(tokio::time::timeout(5 * TICK, receiver).await.is_ok());

        let stopwatch = Stopwatch::start();
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(stopwatch.elapsed().as_secs_f64().round(), 5.0);
    });
}
