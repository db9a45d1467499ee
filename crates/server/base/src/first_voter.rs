//! Work that one node does for the whole cluster: a task for each object of a kind, on the first voter
//! that answers.

use std::sync::Arc;
use std::time::Duration;

use conduct_io::tasks::supervise;
use conduct_model::SortedMap;
use conduct_node::{Command, Object, Reply};
use tokio_util::task::AbortOnDropHandle;

use crate::node::{NodeHandle, random_id};

/// Views change much more often than these objects.
pub const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Runs `work` for each object while this node is the first voter. A task begins again when its object
/// changes. For a moment two nodes may run it, so its effects must be safe to repeat.
pub async fn for_each<T, F>(
    node: NodeHandle,
    work: impl Fn(String, T) -> F + Clone + Send + 'static,
) where
    T: Object + Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let (mut views, mut tasks) = (node.views(), SortedMap::new());
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let mut before = std::mem::take(&mut tasks);
        for (name, object) in view.objects.iter::<T>().filter(|_| view.is_first_voter()) {
            let key = (name.to_owned(), view.objects.version::<T>(name));
            let task = before.remove(&key).unwrap_or_else(|| {
                let (work, state) = (work.clone(), (name.to_owned(), object));
                AbortOnDropHandle::new(supervise(T::KIND, state, move |(name, it)| work(name, it)))
            });
            tasks.insert(key, task);
        }
        drop(before);
        tokio::time::sleep(LOOK_INTERVAL).await;
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// Makes a change, and waits until a quorum has it.
pub async fn change(node: &NodeHandle, command: Command) -> anyhow::Result<()> {
    outcome(node.command(random_id(), command).await?)
}

pub fn outcome(reply: Reply) -> anyhow::Result<()> {
    match reply {
        Reply::Acknowledged { .. } | Reply::Done => Ok(()),
        Reply::Refused(refusal) => Err(refusal.into()),
        Reply::Quarantined(_) | Reply::Unknown { .. } => anyhow::bail!("no quorum answers"),
    }
}

/// Doubles from a second to a minute.
pub fn retry_delay(failures: u32) -> Duration {
    Duration::from_secs((1 << failures.saturating_sub(1).min(6)).min(60))
}
