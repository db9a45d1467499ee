//! Whether the ingress has callers. Waking a process costs more than its periodic work, so that work rests
//! while nobody calls.

use std::sync::Arc;
use std::time::Duration;

use conduct_io::tasks::next_tick;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

/// The longest pause of periodic work.
pub const REST_MAX: Duration = Duration::from_secs(2);

pub struct Activity {
    /// One permit for each connection.
    places: Arc<Semaphore>,
    connections_max: usize,
    first_caller: Notify,
}

impl Activity {
    pub(crate) fn new(connections_max: usize) -> Activity {
        let places = Arc::new(Semaphore::new(connections_max));
        Activity { places, connections_max, first_caller: Notify::new() }
    }

    /// Waits for room. The connection counts until the result is dropped.
    pub(crate) async fn add_connection(&self) -> OwnedSemaphorePermit {
        let place = Arc::clone(&self.places).acquire_owned().await;
        // Only one thread accepts, so the first connection cannot be missed.
        if self.connections() == 1 {
            self.first_caller.notify_waiters();
        }
        place.expect("nobody closes the semaphore")
    }

    pub(crate) fn is_full(&self) -> bool {
        self.places.available_permits() == 0
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections_max - self.places.available_permits()
    }

    /// Returns `pause` after a moment with a caller, or without one after [`REST_MAX`]. The result says
    /// whether there was a caller.
    pub async fn pause(&self, pause: Duration) -> bool {
        let first_caller = self.first_caller.notified();
        if self.connections() == 0 {
            tokio::select! {
                () = first_caller => {}
                () = next_tick(REST_MAX) => return false,
            }
        }
        sleep(pause).await;
        true
    }

    /// Returns when there is a caller.
    pub(crate) async fn wait_for_caller(&self) {
        let first_caller = self.first_caller.notified();
        if self.connections() == 0 {
            first_caller.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_rests_without_callers_and_follows_even_a_short_connection_soon() {
        let (activity, pause) = (Activity::new(2), Duration::from_millis(200));
        assert!(!activity.pause(pause).await);

        let began = Instant::now();
        let call = async { drop(activity.add_connection().await) };
        let (had_caller, ()) = tokio::join!(biased; activity.pause(pause), call);
        assert_eq!((had_caller, began.elapsed()), (true, pause));

        let _open = activity.add_connection().await;
        assert!(activity.pause(pause).await && activity.pause(pause).await);
    }
}
