//! Starts the tasks of the daemon, so that no panic ends one unnoticed.
//!
//! | the work | start it with |
//! |---|---|
//! | goes on as long as the daemon, a port or an object exists | [`supervise`], or [`supervised`] inside another task |
//! | belongs to one request, connection or order, whose sender notices a failure | [`spawn_once`] |
//!
//! `tests/system/architecture.rs` refuses `tokio::spawn` in the daemon. A panic anywhere else is logged
//! and counted too, as one of the task `other`.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The pause before a new start doubles with each panic. It is short again after a run that was longer
/// than the longest pause.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);

const OTHER: &str = "other";

static PANICS: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

tokio::task_local! {
    static NAME: &'static str;
}

/// Runs `run` with a clone of `state` in the background, and again after each panic.
pub fn supervise<S, F>(
    name: &'static str,
    state: S,
    run: impl Fn(S) -> F + Send + 'static,
) -> JoinHandle<()>
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    spawn_once(name, supervised(name, move || run(state.clone())))
}

/// Runs the future that `start` makes, and a new one after each panic, until one ends by itself.
pub async fn supervised<F: Future<Output = ()>>(name: &'static str, mut start: impl FnMut() -> F) {
    let mut pause = PAUSE_MIN;
    loop {
        let (started_at, mut running) = (Instant::now(), None);
        let ended = poll_fn(|context| {
            let poll = || running.get_or_insert_with(|| Box::pin(start())).as_mut().poll(context);
            catch_unwind(AssertUnwindSafe(|| NAME.sync_scope(name, poll)))
                .map_or(Poll::Ready(false), |polled| polled.map(|()| true))
        });
        if ended.await {
            return;
        }
        if started_at.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        sleep(pause).await;
        tracing::warn!(task = name, after_ms = pause.as_millis() as u64, "task starts again");
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Sleeps until the next multiple of `interval`. Waking an idle process costs more than most checks do, and
/// tasks that wait here wake it together.
pub async fn next_tick(interval: Duration) {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let passed = FIRST.elapsed().as_nanos() % interval.as_nanos();
    sleep(interval.saturating_sub(Duration::from_nanos(passed as u64))).await;
}

/// Runs work in the background that is not repeated after a panic.
pub fn spawn_once<F>(name: &'static str, work: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    // Tokio compiles its task machinery once for every type that it spawns.
    let work: Pin<Box<dyn Future<Output = F::Output> + Send>> = Box::pin(work);
    tokio::spawn(NAME.scope(name, work))
}

/// Like Tokio's function, but compiled once per result type instead of once per closure.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// Locks what a task may have held when it panicked. The task that starts again needs it too.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// From now on, each panic of this process is counted and goes to its log. The standard library would
/// write it to standard error, and wait for the reader.
pub fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let task = NAME.try_with(|name| *name).unwrap_or(OTHER);
        *lock(&PANICS).entry(task).or_default() += 1;
        let backtrace = match std::env::var_os("RUST_BACKTRACE").is_some_and(|it| it != "0") {
            true => Backtrace::force_capture(),
            false => Backtrace::disabled(),
        };
        let has_backtrace = backtrace.status() == BacktraceStatus::Captured;
        tracing::error!(
            task,
            thread = std::thread::current().name(),
            at = panic.location().map(tracing::field::display),
            reason = panic.payload_as_str(),
            backtrace = has_backtrace.then(|| backtrace.to_string()),
            "task panicked"
        );
    }));
}

/// The number of panics of each task since [`log_panics`].
pub fn panics() -> BTreeMap<&'static str, u64> {
    let mut panics = lock(&PANICS).clone();
    panics.entry(OTHER).or_default();
    panics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_starts_again_after_growing_pauses_until_it_ends_by_itself() {
        let mut starts = Vec::new();
        let task = supervised("test", || {
            starts.push(Instant::now());
            let start = starts.len();
            assert!(start > 1, "before the future exists");
            async move {
                tokio::task::yield_now().await;
                assert!(start > 3, "inside the future");
            }
        });
        task.await;
        assert_eq!(starts.len(), 4);
        for (pair, factor) in starts.windows(2).zip([1, 2, 4]) {
            assert!(pair[1] - pair[0] >= factor * PAUSE_MIN);
        }
    }
}
