//! Divides the ingress's connection and memory limits fairly among clients. A client is an IPv4
//! address or an IPv6 /64.
//!
//! When a limit is reached, the ingress closes connections of the clients that use the most.
//! Rejecting new connections instead would let the earliest clients lock out all others.

use std::cmp::Reverse;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, Instant};

use conduct_io::tasks::lock;
use conduct_model::SortedMap;
use conduct_routing::client_network;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use crate::memory::take_unbilled_bytes;
use crate::settings::Limits;

/// Maximum number of TLS handshakes per client in one event loop iteration. Further handshakes
/// wait, so a handshake flood cannot starve other clients.
const HANDSHAKES_PER_TICK_MAX: usize = 8;
/// Memory usage above which a connection counts as *heavy*, typically because it buffers data or
/// has many requests. When heavy connections cause a memory shortage, eviction targets them.
/// Otherwise it could close thousands of small WebSocket connections just because they all come
/// from one load balancer.
const LIGHT_BYTES_MAX: usize = 64 * 1024;
/// Memory usage below which a connection can open HTTP/2 streams even under memory pressure.
const GUARANTEED_BYTES: usize = 1024 * 1024;
/// How far a connection's memory usage must drop before the ingress-wide counters are updated. All
/// threads share these counters, so updating them for every small change would cause contention.
const REFUND_BYTES_MIN: usize = 4 * 1024;
/// Number of active connections per client that are exempt from eviction at the connection limit.
const GUARANTEED_CONNECTIONS: usize = 16;
/// Sets the batch size for evicting connections. Once a limit is hit, eviction continues until
/// `limit / EVICTION_BATCH_DIVISOR` is free. Evicting one at a time would be expensive, because
/// each round ranks all connections.
const EVICTION_BATCH_DIVISOR: usize = 32;
/// Idle time after which a connection is stale. Stale connections are evicted first.
const STALE_THRESHOLD: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const NOT_IDLE: u64 = u64::MAX;

pub(crate) struct Clients {
    limits: Limits,
    started_at: Instant,
    registry: Mutex<Registry>,
    /// Total memory usage of all connections.
    bytes: AtomicUsize,
    /// Number of evicted connections that have not freed their memory yet.
    pending_evictions: AtomicUsize,
}

#[derive(Default)]
struct Registry {
    clients: SortedMap<IpAddr, Entry>,
    last_id: u64,
    warned_at: Option<Instant>,
}

struct Entry {
    client: Arc<Client>,
    connections: SortedMap<u64, Arc<Account>>,
}

pub(crate) struct Client {
    /// Whether the address is a trusted proxy. It has many clients, and so no limits of its own.
    pub(crate) is_proxy: bool,
    /// Memory used by the client's heavy connections, those above [`LIGHT_BYTES_MAX`]. Smaller
    /// connections are bounded by the connection limit instead.
    heavy_bytes: AtomicUsize,
    slow_threshold: Duration,
    slow_reads: Semaphore,
    pub(crate) handshakes: Semaphore,
}

/// Resource usage of one connection. Only the connection's own thread updates the counters.
#[derive(Default)]
struct Account {
    bytes: AtomicUsize,
    /// Memory usage of this connection as currently recorded in the ingress-wide counters, in
    /// bytes.
    billed_bytes: AtomicUsize,
    /// When the connection became idle, in milliseconds since [`Clients::started_at`], or
    /// [`NOT_IDLE`].
    idle_since_ms: AtomicU64,
    is_evicted: AtomicBool,
    eviction: Notify,
}

/// A guard that counts a connection toward its client's limits until dropped.
pub(crate) struct Admission {
    clients: Arc<Clients>,
    address: IpAddr,
    id: u64,
    account: Arc<Account>,
    pub(crate) client: Arc<Client>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shortage {
    Connections,
    Memory,
    ClientMemory(IpAddr),
}

/// A client connection that the ingress could close to get below its memory or connection limit.
struct Candidate<'a> {
    account: &'a Account,
    address: IpAddr,
    is_stale: bool,
    /// The amount that would be freed by closing this connection. This is its memory usage in bytes
    /// when evicting for the memory limit, and 1 when evicting for the connection limit.
    size: usize,
    /// Total `size` of this connection and the same client's connections that would be evicted
    /// after it.
    client_size: usize,
}

fn heavy_part(bytes: usize) -> usize {
    if bytes > LIGHT_BYTES_MAX { bytes } else { 0 }
}

impl Clients {
    pub(crate) fn new(limits: Limits) -> Arc<Clients> {
        Arc::new(Clients {
            limits,
            started_at: Instant::now(),
            registry: Mutex::default(),
            bytes: AtomicUsize::new(0),
            pending_evictions: AtomicUsize::new(0),
        })
    }

    /// Registers a new connection. Returns `None` if the client has reached its connection limit.
    pub(crate) fn admit(
        self: &Arc<Clients>,
        address: IpAddr,
        is_proxy: bool,
    ) -> Option<Arc<Admission>> {
        let address = if is_proxy { address } else { client_network(address) };
        let limit = |per_address| if is_proxy { self.limits.connections_max } else { per_address };
        let mut registry = lock(&self.registry);
        registry.last_id += 1;
        let id = registry.last_id;

        let entry = registry.clients.entry(address).or_insert_with(|| Entry {
            client: Arc::new(Client {
                is_proxy,
                heavy_bytes: AtomicUsize::new(0),
                slow_threshold: self.limits.slow_time,
                slow_reads: Semaphore::new(limit(self.limits.slow_per_address_max)),
                handshakes: Semaphore::new(HANDSHAKES_PER_TICK_MAX),
            }),
            connections: SortedMap::new(),
        });
        if entry.connections.len() >= limit(self.limits.per_address_max) {
            return None;
        }

        let account = Arc::new(Account { idle_since_ms: NOT_IDLE.into(), ..Account::default() });
        entry.connections.insert(id, Arc::clone(&account));
        let client = Arc::clone(&entry.client);
        Some(Arc::new(Admission { clients: Arc::clone(self), address, id, account, client }))
    }

    /// Closes client connections to get below the connection limit. Does nothing if all connections
    /// are active and no client has more than its fair share.
    pub(crate) fn free_connections(&self) {
        self.evict(Shortage::Connections);
    }

    fn client_bytes_max(&self, client: &Client) -> usize {
        let total = self.limits.memory_bytes_max;
        if client.is_proxy { total } else { self.limits.client_bytes_max.min(total / 2) }
    }

    fn is_over_budget(&self) -> bool {
        self.bytes.load(Relaxed) > self.limits.memory_bytes_max
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    fn evict(&self, shortage: Shortage) {
        let mut registry = lock(&self.registry);
        if self.pending_evictions.load(SeqCst) > 0 {
            return;
        }

        let (used, limit) = match shortage {
            Shortage::Connections => (self.limits.connections_max + 1, self.limits.connections_max),
            Shortage::Memory => (self.bytes.load(Relaxed), self.limits.memory_bytes_max),
            Shortage::ClientMemory(address) => {
                let client = &registry.clients[&address].client;
                (client.heavy_bytes.load(Relaxed), self.client_bytes_max(client))
            }
        };
        if used <= limit {
            return;
        }

        let mut excess = used - limit + limit / EVICTION_BATCH_DIVISOR;
        let mut largest_client = None;
        for candidate in self.rank_candidates(&registry, shortage) {
            self.pending_evictions.fetch_add(1, SeqCst);
            candidate.account.is_evicted.store(true, SeqCst);
            candidate.account.eviction.notify_waiters();
            if !candidate.is_stale {
                largest_client.get_or_insert(candidate.address);
            }
            excess = excess.saturating_sub(candidate.size);
            if excess == 0 {
                break;
            }
        }

        if let Some(client) = largest_client
            && registry.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            registry.warned_at = Some(Instant::now());
            drop(registry);
            let setting = match shortage {
                Shortage::Connections => "conduct.ingress.max-connections",
                Shortage::Memory | Shortage::ClientMemory(_) => "conduct.ingress.max-memory",
            };
            tracing::warn!(%client, setting, "limit reached; closing connections of the largest clients");
        }
    }

    /// Sorts connections in eviction order. Connections that have been idle for a long time come
    /// first. Each further connection is taken from whichever client still uses the most resources,
    /// starting with that client's largest or newest connection.
    fn rank_candidates<'a>(
        &self,
        registry: &'a Registry,
        shortage: Shortage,
    ) -> Vec<Candidate<'a>> {
        let heavy_bytes =
            registry.clients.values().map(|entry| entry.client.heavy_bytes.load(Relaxed));
        let spares_light = match shortage {
            Shortage::Connections => false,
            Shortage::Memory => heavy_bytes.sum::<usize>() > self.limits.memory_bytes_max / 4,
            Shortage::ClientMemory(_) => true,
        };
        let now_ms = self.now_ms();

        let mut candidates = Vec::new();
        for (&address, entry) in &registry.clients {
            if matches!(shortage, Shortage::ClientMemory(client) if client != address) {
                continue;
            }
            // Light connections may exceed a client's share only while there is no memory pressure.
            let sizes =
                entry.connections.values().map(|account| account.billed_bytes.load(Relaxed));
            let exceeds_share = shortage == Shortage::Memory
                && sizes.sum::<usize>() > self.client_bytes_max(&entry.client);

            let first = candidates.len();
            for account in entry.connections.values() {
                let idle_ms = now_ms.saturating_sub(account.idle_since_ms.load(Relaxed));
                let is_stale = Duration::from_millis(idle_ms) >= STALE_THRESHOLD;
                let bytes = account.billed_bytes.load(Relaxed);
                if bytes > LIGHT_BYTES_MAX
                    || !spares_light
                    || exceeds_share
                    || is_stale && shortage == Shortage::Memory
                {
                    let size = if shortage == Shortage::Connections { 1 } else { bytes };
                    candidates.push(Candidate { account, address, is_stale, size, client_size: 0 });
                }
            }

            candidates[first..].sort_by_key(|candidate| (candidate.is_stale, candidate.size));
            let mut client_size = 0;
            for candidate in &mut candidates[first..] {
                client_size += candidate.size;
                candidate.client_size = client_size;
            }
        }

        if shortage == Shortage::Connections {
            candidates.retain(|candidate| {
                candidate.is_stale
                    || candidate.client_size > GUARANTEED_CONNECTIONS
                        && !registry.clients[&candidate.address].client.is_proxy
            });
        }
        candidates
            .sort_unstable_by_key(|candidate| Reverse((candidate.is_stale, candidate.client_size)));
        candidates
    }
}

impl Admission {
    /// Runs a task and counts its memory toward this client connection. If the connection is
    /// evicted, cancels the task and returns `None`. Every task that holds the connection must run
    /// through this method. Any other task would survive the eviction and keep the connection open.
    pub(crate) async fn run<F: Future>(
        self: Arc<Admission>,
        mut work: Pin<Box<F>>,
    ) -> Option<F::Output> {
        let mut eviction = pin!(self.account.eviction.notified());
        let mut is_subscribed = false;
        poll_fn(|cx| {
            // The waker of a task never changes, so one registration is enough.
            let is_first_poll = !std::mem::replace(&mut is_subscribed, true);
            if is_first_poll && eviction.as_mut().poll(cx).is_ready()
                || self.account.is_evicted.load(SeqCst)
            {
                return Poll::Ready(None);
            }
            if let Some(shortage) = self.shortage() {
                // Evicted tasks are at the back of a run queue. Yield until they have freed their
                // memory.
                self.request_eviction(shortage);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            // Discard refunds left by evicted tasks: their accounts are zeroed on drop.
            take_unbilled_bytes();
            let poll = work.as_mut().poll(cx);
            self.bill_charges();
            poll.map(Some)
        })
        .await
    }

    /// Whether the connection may open another HTTP/2 stream.
    pub(crate) fn can_add_stream(&self) -> bool {
        self.bill_charges();
        !self.account.is_evicted.load(Relaxed)
            && (self.account.bytes.load(Relaxed) < GUARANTEED_BYTES || self.shortage().is_none())
    }

    /// Whether there is enough memory for optional work, such as compression.
    pub(crate) fn has_spare_memory(&self) -> bool {
        self.clients.bytes.load(Relaxed) < self.clients.limits.memory_bytes_max / 8 * 7
            && self.client.heavy_bytes.load(Relaxed)
                < self.clients.client_bytes_max(&self.client) / 2
    }

    /// Records whether the connection is waiting for a request.
    pub(crate) fn set_idle(&self, is_idle: bool) {
        let since = &self.account.idle_since_ms;
        if !is_idle {
            since.store(NOT_IDLE, Relaxed);
        } else if since.load(Relaxed) == NOT_IDLE {
            since.store(self.clients.now_ms(), Relaxed);
        }
    }

    fn bill_charges(&self) {
        let bytes = self.account.bytes.load(Relaxed).saturating_add_signed(take_unbilled_bytes());
        self.account.bytes.store(bytes, Relaxed);
        let billed = self.account.billed_bytes.load(Relaxed);
        if bytes > billed || bytes + REFUND_BYTES_MIN <= billed {
            self.set_billed_bytes(bytes);
            if let Some(shortage) = self.shortage() {
                self.request_eviction(shortage);
            }
        }
    }

    fn set_billed_bytes(&self, bytes: usize) {
        let before = self.account.billed_bytes.swap(bytes, Relaxed);
        self.clients.bytes.fetch_add(bytes.wrapping_sub(before), Relaxed);
        self.client
            .heavy_bytes
            .fetch_add(heavy_part(bytes).wrapping_sub(heavy_part(before)), Relaxed);
    }

    fn shortage(&self) -> Option<Shortage> {
        if self.client.heavy_bytes.load(Relaxed) > self.clients.client_bytes_max(&self.client) {
            return Some(Shortage::ClientMemory(self.address));
        }
        self.clients.is_over_budget().then_some(Shortage::Memory)
    }

    /// Starts evicting client connections, unless previously evicted ones are still closing. Both
    /// evicting and closing need the client registry lock, so another eviction would only slow them
    /// down.
    fn request_eviction(&self, shortage: Shortage) {
        if self.clients.pending_evictions.load(SeqCst) == 0 {
            self.clients.evict(shortage);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut registry = lock(&self.clients.registry);
        self.set_billed_bytes(0);
        if self.account.is_evicted.load(SeqCst) {
            self.clients.pending_evictions.fetch_sub(1, SeqCst);
        }
        if let Some(entry) = registry.clients.get_mut(&self.address) {
            entry.connections.remove(&self.id);
            if entry.connections.is_empty() {
                registry.clients.remove(&self.address);
            }
        }
    }
}

impl Client {
    /// Awaits a read from the client, with protection against Slowloris attacks. Returns `None` if
    /// the read is slow and the client has reached its limit of concurrent slow reads.
    pub(crate) async fn limit_slow_read<T>(&self, receive: impl Future<Output = T>) -> Option<T> {
        let mut receive = pin!(receive);
        if let Ok(received) = timeout(self.slow_threshold, &mut receive).await {
            return Some(received);
        }
        let _permit = self.slow_reads.try_acquire().ok()?;
        Some(receive.await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_light_connections_do_not_get_other_clients_evicted() {
        let clients = Clients::new(Limits::default());
        let connect = |host: u8, bytes: usize| {
            let connection = clients.admit(IpAddr::from([192, 0, 2, host]), false).unwrap();
            connection.set_billed_bytes(bytes);
            connection
        };
        let flood: Vec<_> = (0..2_000).map(|_| connect(0, 60 << 10)).collect();
        let downloads: Vec<_> = (1..=50).map(|host| connect(host, 1 << 20)).collect();

        clients.evict(Shortage::Memory);

        let is_evicted = |connection: &Arc<Admission>| connection.account.is_evicted.load(SeqCst);
        assert!(flood.iter().any(is_evicted));
        assert!(!downloads.iter().any(is_evicted));
    }

    #[test]
    fn total_budget_scales_with_machine_memory_but_client_budget_does_not() {
        for (machine_gib, total_mib) in [(1, 160), (25, 1024)] {
            let clients = Clients::new(Limits::for_machine(machine_gib << 30));
            assert_eq!(clients.limits.memory_bytes_max, total_mib << 20);
            let connection = clients.admit([192, 0, 2, 1].into(), false).unwrap();
            assert_eq!(clients.client_bytes_max(&connection.client), 80 << 20);
        }
    }
}
