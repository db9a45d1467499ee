//! Runs CPU-heavy jobs outside the event loops: password checks and expensive regular expressions.
//!
//! A project runs one job at a time, and its clients take turns. So a backlog of one project does not
//! delay the others.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use conduct_io::tasks::lock;
use conduct_model::{SortedMap, SystemName};
use conduct_routing::network_of;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// How long a request waits for the result of a job.
const JOB_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Offload {
    queues: Mutex<Queues>,
    threads: Arc<Semaphore>,
}

#[derive(Default)]
struct Queues {
    /// One queue per project, and one in front of it for each of its clients.
    by_owner: SortedMap<(SystemName, Option<IpAddr>), Weak<Semaphore>>,
    /// The number of entries at which unused ones are removed.
    cleanup_threshold: usize,
}

impl Offload {
    pub(crate) fn new(cpus: usize) -> Offload {
        // With a single thread, one project could occupy them all.
        Offload { queues: Mutex::default(), threads: Arc::new(Semaphore::new((cpus / 2).max(2))) }
    }

    /// Returns `None` after [`JOB_TIMEOUT`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        project: &SystemName,
        client: IpAddr,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let run = async {
            let client_turn = self.queue(project, Some(network_of(client))).acquire_owned().await;
            let project_turn = self.queue(project, None).acquire_owned().await;
            let thread = Arc::clone(&self.threads).acquire_owned().await;
            let task = spawn_blocking(move || {
                // A job cannot be canceled, so it keeps its permits even if the request is gone.
                let _permits = (thread, project_turn, client_turn);
                job()
            });
            task.await.ok()
        };
        timeout(JOB_TIMEOUT, run).await.ok()?
    }

    fn queue(&self, project: &SystemName, client: Option<IpAddr>) -> Arc<Semaphore> {
        let Queues { by_owner, cleanup_threshold } = &mut *lock(&self.queues);
        if by_owner.len() > *cleanup_threshold {
            by_owner.retain(|_, queue| queue.strong_count() > 0);
            *cleanup_threshold = 2 * by_owner.len();
        }

        let entry = by_owner.entry((project.clone(), client)).or_default();
        let queue = entry.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        *entry = Arc::downgrade(&queue);
        queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_abandoned_job_blocks_its_project_until_it_finishes_and_no_other_project() {
        let offload = Offload::new(1);
        let [shop, blog] = ["shop", "blog"].map(|name| name.parse::<SystemName>().unwrap());
        let client = IpAddr::from([10, 0, 0, 1]);
        let (finish, finished) = std::sync::mpsc::channel();
        let job = offload.run(&shop, client, move || finished.recv());
        assert!(timeout(Duration::ZERO, job).await.is_err());

        assert_eq!(offload.queue(&shop, None).available_permits(), 0);
        assert_eq!(offload.run(&blog, client, || 1).await, Some(1));

        finish.send(()).unwrap();
        assert_eq!(offload.run(&shop, client, || 2).await, Some(2));
    }
}
