//! What one address may use of the ingress.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use conduct_routing::network_of;
use conduct_tasks::lock;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::settings::Limits;

/// Handshakes of one address between two turns of an event loop. The others wait, so a flood of them
/// gets the time that other callers leave.
const HANDSHAKES_PER_TURN_MAX: usize = 8;

pub(crate) struct Clients {
    limits: Limits,
    /// Those that have a connection.
    all: Mutex<BTreeMap<IpAddr, Arc<Client>>>,
    /// Requests over HTTP/2. With HTTP/1 the connections limit them.
    requests: Arc<AtomicUsize>,
}

pub(crate) struct Client {
    limits: Limits,
    connections: AtomicUsize,
    requests: AtomicUsize,
    all_requests: Arc<AtomicUsize>,
    slow: Semaphore,
    pub(crate) handshakes: Semaphore,
    /// One check of a password at a time.
    pub(crate) logins: Semaphore,
}

/// Counts as a connection of its address until it is dropped.
pub(crate) struct Admitted {
    clients: Arc<Clients>,
    address: IpAddr,
    pub(crate) client: Arc<Client>,
}

/// Counts as a request until it is dropped.
pub(crate) struct Counted(Arc<Client>);

impl Clients {
    /// Behind a trusted proxy all callers have its address, so only the limits for all apply.
    pub(crate) fn new(mut limits: Limits, is_behind_proxy: bool) -> Arc<Clients> {
        if is_behind_proxy {
            (limits.per_address_max, limits.slow_per_address_max) =
                (limits.connections_max, limits.connections_max);
        }
        Arc::new(Clients { limits, all: Mutex::default(), requests: Arc::default() })
    }

    /// `None` if the address has too many connections.
    pub(crate) fn admit(self: &Arc<Clients>, address: IpAddr) -> Option<Admitted> {
        let (address, mut all) = (network_of(address), lock(&self.all));
        let client = all.entry(address).or_insert_with(|| {
            Arc::new(Client {
                limits: self.limits,
                connections: AtomicUsize::new(0),
                requests: AtomicUsize::new(0),
                all_requests: Arc::clone(&self.requests),
                slow: Semaphore::new(self.limits.slow_per_address_max),
                handshakes: Semaphore::new(HANDSHAKES_PER_TURN_MAX),
                logins: Semaphore::new(1),
            })
        });
        (client.connections.load(Ordering::Relaxed) < self.limits.per_address_max).then(|| {
            client.connections.fetch_add(1, Ordering::Relaxed);
            Admitted { clients: Arc::clone(self), address, client: Arc::clone(client) }
        })
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut all = lock(&self.clients.all);
        if self.client.connections.fetch_sub(1, Ordering::Relaxed) == 1 {
            all.remove(&self.address);
        }
    }
}

impl Client {
    /// `None` if the address, or all together, have too many.
    pub(crate) fn count_request(self: &Arc<Client>) -> Option<Counted> {
        let (own, all) = (&self.requests, &self.all_requests);
        let (own, all) = (own.fetch_add(1, Ordering::Relaxed), all.fetch_add(1, Ordering::Relaxed));
        Some(Counted(Arc::clone(self)))
            .filter(|_| own < self.limits.per_address_max && all < self.limits.connections_max)
    }

    /// Waits for something that the caller sends. `None` if it is slow, and so are too many others of
    /// the same address.
    pub(crate) async fn unless_too_slow<T>(&self, receive: impl Future<Output = T>) -> Option<T> {
        let mut receive = pin!(receive);
        if let Ok(received) = timeout(self.limits.slow_time, &mut receive).await {
            return Some(received);
        }
        let _slow = self.slow.try_acquire().ok()?;
        Some(receive.await)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
        self.0.all_requests.fetch_sub(1, Ordering::Relaxed);
    }
}
