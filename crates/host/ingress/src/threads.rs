//! The threads that serve connections. Each has its own event loop, and a connection stays on one, with
//! the connections to instances that it uses. So a request wakes no other thread.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::activity::Activity;

pub(crate) const THREADS_MAX: usize = 32;
/// A timer that is earlier than all others costs a system call. With this one, no time-out is.
const TICK: Duration = Duration::from_millis(900);

thread_local! {
    static NUMBER: Cell<usize> = const { Cell::new(0) };
}

/// The number of this thread.
pub(crate) fn current() -> usize {
    NUMBER.get()
}

/// Processors that this process may use now.
fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX)
}

/// They end when this is dropped.
pub(crate) struct Threads {
    /// The clones of each `Arc` count the connections of the thread.
    all: Vec<Arc<Handle>>,
    /// More threads than processors would only interrupt each other.
    usable: Arc<AtomicUsize>,
    _running: DropGuard,
}

impl Threads {
    pub(crate) fn start(activity: &Arc<Activity>) -> io::Result<Threads> {
        let (end, usable) = (CancellationToken::new(), Arc::new(AtomicUsize::new(processors())));
        let start = |number| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let (handle, end) = (runtime.handle().clone(), end.clone());
            let (usable, activity) = (Arc::clone(&usable), Arc::clone(activity));
            std::thread::Builder::new().name(format!("ingress-{number}")).spawn(move || {
                NUMBER.set(number);
                runtime.block_on(end.run_until_cancelled(async {
                    loop {
                        activity.wait_for_caller().await;
                        if number == 0 {
                            usable.store(processors(), Ordering::Relaxed);
                        }
                        tokio::time::sleep(TICK).await;
                    }
                }));
            })?;
            Ok(Arc::new(handle))
        };
        let all = (0..processors()).map(start).collect::<io::Result<_>>()?;
        Ok(Threads { all, usable, _running: end.drop_guard() })
    }

    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// Returns when every event loop has run a task, so never if one is stuck or has exited.
    pub(crate) async fn ping(&self) {
        let pings: Vec<_> = self.all.iter().map(|thread| thread.spawn(async {})).collect();
        for ping in pings {
            if ping.await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// The thread that accepts connections.
    pub(crate) fn first(&self) -> &Handle {
        &self.all[0]
    }

    /// It counts as busy with one more connection until the result is dropped.
    pub(crate) fn least_busy(&self) -> Arc<Handle> {
        let usable = self.all.iter().take(self.usable.load(Ordering::Relaxed));
        Arc::clone(usable.min_by_key(|it| Arc::strong_count(it)).unwrap_or(&self.all[0]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_ping_waits_for_every_event_loop() {
        let threads = Threads::start(&Arc::new(Activity::new(1))).unwrap();
        let (resume, resumed) = std::sync::mpsc::channel();
        threads.all.last().unwrap().spawn(async move { resumed.recv() });
        assert!(tokio::time::timeout(Duration::from_millis(100), threads.ping()).await.is_err());

        resume.send(()).unwrap();
        threads.ping().await;
    }
}
