//! Shares connections and memory among clients. A client is an IPv4 address or an IPv6 /64.
//!
//! At a limit, the ingress evicts connections of the clients that use the most. Rejecting new ones
//! instead would let whoever came first lock everybody else out.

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
use conduct_routing::network_of;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use crate::memory::take_unbilled_bytes;
use crate::settings::Limits;

/// Handshakes of one address between two turns of an event loop. The others wait, so a flood of them
/// gets the time that other callers leave.
const HANDSHAKES_PER_TURN_MAX: usize = 8;
/// A connection above this size is *heavy*: it buffers data or has many requests. Heavy connections
/// are ranked separately, so that they cannot displace a load balancer's thousands of WebSockets.
const LIGHT_BYTES_MAX: usize = 64 * 1024;
/// A connection below this size can open HTTP/2 streams even while memory is short.
const GUARANTEED_BYTES: usize = 1024 * 1024;
/// Smaller decreases are not billed, so steady traffic does not write to shared counters.
const REFUND_BYTES_MIN: usize = 4 * 1024;
/// A client keeps this many active connections at the connection limit.
const GUARANTEED_CONNECTIONS: usize = 16;
/// An eviction frees one in this many parts of a limit, because it has to rank all connections.
const EVICTION_PARTS: usize = 32;
/// Connections that have had no request for this long are evicted first.
const STALE_TIME: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const NOT_IDLE: u64 = u64::MAX;

pub(crate) struct Clients {
    limits: Limits,
    is_behind_proxy: bool,
    started_at: Instant,
    registry: Mutex<Registry>,
    /// Memory of all connections.
    bytes: AtomicUsize,
    /// Evicted connections that have not freed their memory yet.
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
    /// Memory of its heavy connections. The light ones are limited by their number.
    heavy_bytes: AtomicUsize,
    slow_time: Duration,
    slow: Semaphore,
    pub(crate) handshakes: Semaphore,
}

/// What one connection uses. Only the thread of that connection changes the numbers.
#[derive(Default)]
struct Account {
    bytes: AtomicUsize,
    /// Its part of the shared counters.
    billed_bytes: AtomicUsize,
    /// Milliseconds after [`Clients::started_at`], or [`NOT_IDLE`].
    idle_since_ms: AtomicU64,
    is_evicted: AtomicBool,
    eviction: Notify,
}

/// Counts as a connection of its client until it is dropped.
pub(crate) struct Admitted {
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

/// A connection that could be evicted.
struct Candidate<'a> {
    account: &'a Account,
    address: IpAddr,
    is_stale: bool,
    /// How much of the scarce resource it uses.
    size: usize,
    /// What its client still uses when this connection is the next to go.
    client_size: usize,
}

fn heavy_part(bytes: usize) -> usize {
    if bytes > LIGHT_BYTES_MAX { bytes } else { 0 }
}

impl Clients {
    /// Behind a trusted proxy all clients have its address, so only the total limits apply.
    pub(crate) fn new(mut limits: Limits, is_behind_proxy: bool) -> Arc<Clients> {
        if is_behind_proxy {
            limits.per_address_max = limits.connections_max;
            limits.slow_per_address_max = limits.connections_max;
        }
        Arc::new(Clients {
            limits,
            is_behind_proxy,
            started_at: Instant::now(),
            registry: Mutex::default(),
            bytes: AtomicUsize::new(0),
            pending_evictions: AtomicUsize::new(0),
        })
    }

    /// `None` if the address has too many connections.
    pub(crate) fn admit(self: &Arc<Clients>, address: IpAddr) -> Option<Arc<Admitted>> {
        let address = network_of(address);
        let mut registry = lock(&self.registry);
        registry.last_id += 1;
        let id = registry.last_id;
        let entry = registry.clients.entry(address).or_insert_with(|| Entry {
            client: Arc::new(Client {
                heavy_bytes: AtomicUsize::new(0),
                slow_time: self.limits.slow_time,
                slow: Semaphore::new(self.limits.slow_per_address_max),
                handshakes: Semaphore::new(HANDSHAKES_PER_TURN_MAX),
            }),
            connections: SortedMap::new(),
        });
        if entry.connections.len() >= self.limits.per_address_max {
            return None;
        }

        let account = Arc::new(Account { idle_since_ms: NOT_IDLE.into(), ..Account::default() });
        entry.connections.insert(id, Arc::clone(&account));
        let client = Arc::clone(&entry.client);
        Some(Arc::new(Admitted { clients: Arc::clone(self), address, id, account, client }))
    }

    /// Closes some connections at the connection limit, unless all are active and fairly shared.
    pub(crate) fn free_connections(&self) {
        self.evict(Shortage::Connections);
    }

    fn client_bytes_max(&self) -> usize {
        let total = self.limits.memory_bytes_max;
        if self.is_behind_proxy { total } else { self.limits.client_bytes_max.min(total / 2) }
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
            Shortage::ClientMemory(address) => (
                registry.clients[&address].client.heavy_bytes.load(Relaxed),
                self.client_bytes_max(),
            ),
        };
        if used <= limit {
            return;
        }

        let mut excess = used - limit + limit / EVICTION_PARTS;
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

    /// Orders connections for eviction: stale ones, then always the largest or newest one of the
    /// client that uses the most.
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
            // Light connections may exceed a client's share only while nobody else needs the memory.
            let sizes =
                entry.connections.values().map(|account| account.billed_bytes.load(Relaxed));
            let exceeds_share =
                shortage == Shortage::Memory && sizes.sum::<usize>() > self.client_bytes_max();
            let first = candidates.len();
            for account in entry.connections.values() {
                let idle_ms = now_ms.saturating_sub(account.idle_since_ms.load(Relaxed));
                let is_stale = Duration::from_millis(idle_ms) >= STALE_TIME;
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
                    || !self.is_behind_proxy && candidate.client_size > GUARANTEED_CONNECTIONS
            });
        }
        candidates
            .sort_unstable_by_key(|candidate| Reverse((candidate.is_stale, candidate.client_size)));
        candidates
    }
}

impl Admitted {
    /// Runs a task of this connection and bills its charges. Returns `None` after an eviction.
    /// Every task that holds the connection must run this way, or its eviction would never finish.
    pub(crate) async fn run<F: Future>(
        self: Arc<Admitted>,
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
                // Evicted tasks are at the back of a run queue. Nothing may grow until they have run.
                self.request_eviction(shortage);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            // Discards the refunds of evicted tasks, whose accounts are closed as a whole.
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
            && self.client.heavy_bytes.load(Relaxed) < self.clients.client_bytes_max() / 2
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
        if self.client.heavy_bytes.load(Relaxed) > self.clients.client_bytes_max() {
            return Some(Shortage::ClientMemory(self.address));
        }
        self.clients.is_over_budget().then_some(Shortage::Memory)
    }

    /// Avoids the registry lock while evicted connections need it to finish.
    fn request_eviction(&self, shortage: Shortage) {
        if self.clients.pending_evictions.load(SeqCst) == 0 {
            self.clients.evict(shortage);
        }
    }
}

impl Drop for Admitted {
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
    /// Waits for something that the caller sends. `None` if it is slow, and so are too many others of
    /// the same address.
    pub(crate) async fn unless_too_slow<T>(&self, receive: impl Future<Output = T>) -> Option<T> {
        let mut receive = pin!(receive);
        if let Ok(received) = timeout(self.slow_time, &mut receive).await {
            return Some(received);
        }
        let _slow = self.slow.try_acquire().ok()?;
        Some(receive.await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_light_connections_do_not_get_other_clients_evicted() {
        let clients = Clients::new(Limits::default(), false);
        let connect = |host: u8, bytes: usize| {
            let connection = clients.admit(IpAddr::from([192, 0, 2, host])).unwrap();
            connection.set_billed_bytes(bytes);
            connection
        };
        let flood: Vec<_> = (0..2_000).map(|_| connect(0, 60 << 10)).collect();
        let downloads: Vec<_> = (1..=50).map(|host| connect(host, 1 << 20)).collect();

        clients.evict(Shortage::Memory);

        let is_evicted = |connection: &Arc<Admitted>| connection.account.is_evicted.load(SeqCst);
        assert!(flood.iter().any(is_evicted));
        assert!(!downloads.iter().any(is_evicted));
    }

    #[test]
    fn the_total_budget_grows_with_the_machine_but_that_of_a_client_does_not() {
        for (machine_gib, total_mib) in [(1, 160), (25, 1024)] {
            let clients = Clients::new(Limits::for_machine(machine_gib << 30), false);
            assert_eq!(clients.limits.memory_bytes_max, total_mib << 20);
            assert_eq!(clients.client_bytes_max(), 80 << 20);
        }
    }
}
