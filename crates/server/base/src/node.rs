//! [`NodeHandle`]: how everything outside the loop of the node reaches it.

use std::sync::Arc;
use std::time::Duration;

use conduct_model::{BundleId, RequestId, SortedMap};
use conduct_node::{Command, Event, HeldLease, LeaseWish, Move, Reply, View, Why};
use rand::TryRng;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};

/// Requests that wait for the node. It answers within microseconds; when the queue is full, callers
/// wait.
const REQUESTS_MAX: usize = 1024;
/// Events that a slow receiver may be behind.
const EVENTS_MAX: usize = 4096;
/// How long requests wait after a start until the node has heard from all others.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(2);

/// Questions whose answers are computed at a time. Each has a copy of what the node knows of all nodes.
const QUESTIONS_MAX: usize = 4;

/// A request to the loop that runs the node.
#[derive(Debug)]
pub enum LoopRequest {
    Command {
        id: RequestId,
        command: Command,
        reply: oneshot::Sender<Reply>,
    },
    /// What the node knows now.
    View(oneshot::Sender<Arc<View>>),
    /// Why a bundle has fewer instances than requested; nothing when it has them.
    Why {
        bundle: BundleId,
        reply: oneshot::Sender<Option<Why>>,
    },
    Rebalance(oneshot::Sender<Vec<Move>>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node is shutting down")]
pub struct NodeGone;

/// The node, for everything outside its loop.
#[derive(Clone, Debug)]
pub struct NodeHandle {
    requests: mpsc::Sender<LoopRequest>,
    views: watch::Receiver<Arc<View>>,
    events: broadcast::Sender<Arc<Event>>,
    leases: watch::Receiver<HeldLeases>,
    questions: Arc<Semaphore>,
}

/// The ends of a handle's channels that belong to the loop.
#[derive(Debug)]
pub struct LoopEnds {
    pub requests: mpsc::Receiver<LoopRequest>,
    pub views: watch::Sender<Arc<View>>,
    pub events: broadcast::Sender<Arc<Event>>,
    pub leases: watch::Sender<HeldLeases>,
}

pub type HeldLeases = SortedMap<String, HeldLease>;

impl NodeHandle {
    pub fn new(first_view: Arc<View>) -> (NodeHandle, LoopEnds) {
        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let (new_views, views) = watch::channel(first_view);
        let (events, _) = broadcast::channel(EVENTS_MAX);
        let questions = Arc::new(Semaphore::new(QUESTIONS_MAX));
        let (new_leases, leases) = watch::channel(HeldLeases::new());
        let handle = NodeHandle { requests, views, events: events.clone(), leases, questions };
        (handle, LoopEnds { requests: received, views: new_views, events, leases: new_leases })
    }

    pub async fn command(&self, id: RequestId, command: Command) -> Result<Reply, NodeGone> {
        self.request(|reply| LoopRequest::Command { id, command, reply }).await
    }

    /// What the node knows now. It includes every command that was answered before.
    pub async fn view(&self) -> Result<Arc<View>, NodeGone> {
        self.request(LoopRequest::View).await
    }

    /// Why a bundle has fewer instances than requested; nothing when it has them.
    pub async fn why(&self, bundle: BundleId) -> Result<Option<Why>, NodeGone> {
        let _turn = self.questions.acquire().await;
        self.request(|reply| LoopRequest::Why { bundle, reply }).await
    }

    /// The moves that would even out the load of the nodes.
    pub async fn rebalance(&self) -> Result<Vec<Move>, NodeGone> {
        let _turn = self.questions.acquire().await;
        self.request(LoopRequest::Rebalance).await
    }

    async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> LoopRequest,
    ) -> Result<T, NodeGone> {
        let (reply, response) = oneshot::channel();
        let sent = self.requests.send(request(reply)).await;
        sent.map_err(|_| NodeGone)?;
        response.await.map_err(|_| NodeGone)
    }

    /// The number of requests that wait for the node.
    pub fn waiting_requests(&self) -> usize {
        self.requests.max_capacity() - self.requests.capacity()
    }

    /// The newest view and all later ones. They may be a few milliseconds late.
    pub fn views(&self) -> watch::Receiver<Arc<View>> {
        self.views.clone()
    }

    /// The same once, without asking the node.
    pub fn latest_view(&self) -> Arc<View> {
        Arc::clone(&self.views.borrow())
    }

    /// Waits until the node knows after its start which instances are ready. Earlier it would say
    /// that there are none.
    pub async fn settled(&self) {
        let mut views = self.views.clone();
        let settled = views.wait_for(|view| view.is_settled());
        // When other nodes are late, or the daemon stops, the present view has to do.
        let _ = tokio::time::timeout(SETTLING_TIME_MAX, settled).await;
    }

    /// The named leases that this node holds.
    pub fn leases(&self) -> watch::Receiver<HeldLeases> {
        self.leases.clone()
    }

    pub async fn wish_lease(&self, name: &str, wish: Option<LeaseWish>) {
        // A node that has ended holds no lease.
        let _ = self.command(random_id(), Command::WishLease { name: name.to_owned(), wish }).await;
    }

    /// Events from now on.
    pub fn events(&self) -> broadcast::Receiver<Arc<Event>> {
        self.events.subscribe()
    }
}

/// An id for a command that has none from a client: a random UUID.
pub fn random_id() -> RequestId {
    let half = || {
        let half = rand::rngs::SysRng.try_next_u64();
        u128::from(half.expect("the kernel has randomness as soon as programs run"))
    };
    let random = half() << 64 | half();
    // Version 4 and variant 1 of RFC 9562.
    let fixed = 0xf << 76 | 0x3 << 62;
    RequestId::from_u128(random & !fixed | 0x4 << 76 | 0x2 << 62)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_ids_are_uuids_of_version_4() {
        let (one, other) = (random_id().to_string(), random_id().to_string());
        assert_ne!(one, other);
        assert_eq!(one.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&one.as_bytes()[19]), "{one}");
    }
}
