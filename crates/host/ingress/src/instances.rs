//! Upstream instances: load balancing, passive health checks and connection pooling.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use conduct_io::tasks::{lock, spawn_once};
use conduct_model::{Backoff, Digest, RouteProtocol};
use conduct_model::{Subnet, previews};
use conduct_routing::EndpointId;
use h2::client::SendRequest;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::certificates::client_config;
use crate::outliers::{Choice, Peers, Score};
use crate::settings::Limits;
use crate::settings::Settings;
use crate::stream::{Connection, Stream};
use crate::threads;
use crate::verification::{Backend, ConnectionAge, Verifier};

/// How long the load balancer skips a failed instance if others are available. Doubles with each
/// consecutive failure.
const EJECTION_BACKOFF: Backoff = Backoff::secs(1, 32);
/// The round-robin order shifts after this many rounds. Otherwise, a bad request that a client repeats
/// at a fixed interval could always reach the same instance, and get it ejected.
const ROUNDS_PER_SHIFT: usize = 4;
/// Maximum number of queued requests that are sent concurrently to a newly started instance, to
/// avoid overloading it.
const RESUMED_REQUESTS_MAX: usize = 8;
/// Maximum number of concurrent connection attempts per instance. Attempts may be processed one at
/// a time. Without a limit, a reachability probe could queue behind thousands of them, time out,
/// and wrongly report the host as down.
const DIALS_MAX: usize = 128;
/// HTTP/2 flow control window for one upstream response. Much smaller than the connection window,
/// so that a stalled client cannot block the other streams.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// The timeout of a host probe consists of `PROBE_STEPS` sleeps of this length, enough in total for
/// a TCP retransmission. A single long timer could expire while the ingress is starved of CPU,
/// making a healthy host look down. With separate sleeps, such a stall uses up only one step.
const PROBE_STEP: Duration = Duration::from_millis(250);
const PROBE_STEPS: u32 = 5;
/// Maximum latency at which a response counts as fast when scoring an endpoint's responsiveness.
pub(crate) const FAST_RESPONSE_THRESHOLD: Duration = Duration::from_secs(1);
/// Maximum number of attempts to forward one request to an instance.
const ATTEMPTS_MAX: u8 = 2;
/// Maximum number of extra retries that a request gets when earlier attempts failed because the
/// instance's host was down.
const EXTRA_ATTEMPTS_MAX: u8 = 2;

/// Opens connections to instances. The second argument is the client IP address, if it should be
/// preserved as the source address.
#[derive(Clone)]
pub struct Dialer(pub Arc<dyn Fn(SocketAddr, Option<IpAddr>) -> DialFuture + Send + Sync>);

type DialFuture = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

impl Default for Dialer {
    fn default() -> Dialer {
        Dialer(Arc::new(|address, _| Box::pin(TcpStream::connect(address))))
    }
}

impl std::fmt::Debug for Dialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Dialer")
    }
}

/// The ready instances behind a route.
pub(crate) struct Instances {
    /// Name of the route in traffic reports.
    pub(crate) route: Arc<str>,
    pub(crate) endpoint: EndpointId,
    /// Tracks whether the service endpoint usually responds quickly. Shared by all routes to that
    /// endpoint.
    pub(crate) responsiveness: Arc<Responsiveness>,
    instances: Vec<Arc<Instance>>,
    next: AtomicUsize,
    /// Traffic split during a canary rollout. Each request is assigned a bucket from 0 to 99, and
    /// each item holds one spec's range of buckets and its instances.
    pub(crate) specs: Vec<(Range<u8>, Instances)>,
    pub(crate) is_sticky: bool,
    requests: AtomicUsize,
    /// Whether to queue requests instead of failing them. Set while no instance is ready but one is
    /// expected to become ready.
    pub(crate) is_awaited: bool,
    pub(crate) resume_permits: Arc<Semaphore>,
}

impl Instances {
    pub(crate) fn new(endpoint: EndpointId, instances: Vec<Arc<Instance>>) -> Instances {
        let (responsiveness, next, specs, requests) = Default::default();
        let is_sticky = false;
        let is_awaited = false;
        let resume_permits = Arc::new(Semaphore::new(RESUMED_REQUESTS_MAX));
        Instances {
            route: Arc::default(),
            endpoint,
            responsiveness,
            instances,
            next,
            specs,
            is_sticky,
            requests,
            is_awaited,
            resume_permits,
        }
    }

    pub(crate) fn is_preview(&self) -> bool {
        self.endpoint.service.as_str().contains(previews::SEPARATOR)
    }

    /// Returns whether every instance failed the most recent request sent to it. Returns `false` if
    /// there are no instances.
    pub(crate) fn are_all_failing(&self) -> bool {
        !self.instances.is_empty()
            && self.instances.iter().all(|instance| instance.failures.load(Ordering::Relaxed) > 0)
    }

    /// Returns whether a later routing update has removed one of the instances.
    pub(crate) fn is_any_removed(&self) -> bool {
        self.instances.iter().any(|instance| instance.is_removed.load(Ordering::SeqCst))
    }

    /// Returns the instance whose [`Instance::tag`] matches a sticky session cookie, unless that
    /// instance is ejected from load balancing.
    pub(crate) fn find_by_tag(&self, tag: &str) -> Option<Arc<Instance>> {
        self.instances
            .iter()
            .find(|instance| instance.tag == tag && !instance.is_ejected())
            .cloned()
    }

    /// Returns whether the hosts of all instances are unreachable. Returns `false` if there are no
    /// instances.
    pub(crate) fn are_all_hosts_down(&self) -> bool {
        !self.instances.is_empty() && self.instances.iter().all(|instance| instance.is_host_down())
    }

    /// Returns a number from 0 to 99 that decides which spec gets the next request during a canary
    /// rollout. Any 100 consecutive calls return each number once, in shuffled order.
    pub(crate) fn next_bucket(&self) -> u8 {
        (self.requests.fetch_add(1, Ordering::Relaxed) % 100 * 61 % 100) as u8
    }

    /// Selects the instance for the next attempt to forward a request, or `None` if no retries
    /// remain. During a canary rollout, `bucket` (0 to 99) decides which spec gets the first
    /// attempt.
    pub(crate) fn choose_for_attempt(
        &self,
        bucket: u8,
        retries: &RetryState,
    ) -> Option<Arc<Instance>> {
        let failed = retries.last_failed.as_ref();
        let spec = self.specs.iter().find(|(buckets, _)| buckets.contains(&bucket));
        let chosen = match spec {
            Some((_, instances)) if failed.is_none() => instances.choose(None),
            _ => None,
        };
        let chosen =
            chosen.filter(|instance| !instance.is_ejected()).or_else(|| self.choose(failed))?;

        let extra_attempts =
            if chosen.is_host_down() { 0 } else { retries.host_down_count.min(EXTRA_ATTEMPTS_MAX) };
        if chosen.failures.load(Ordering::Relaxed) > 0 {
            // Let only this request test whether the instance has recovered.
            chosen.eject();
        }
        chosen.score.begin_trial();
        (retries.count - extra_attempts < ATTEMPTS_MAX).then_some(chosen)
    }

    /// Selects the next instance in round-robin order. If possible, skips `failed` and instances
    /// that recently failed or were removed. Instances whose host is down are the last resort.
    fn choose(&self, failed: Option<&Arc<Instance>>) -> Option<Arc<Instance>> {
        let count = self.instances.len();
        let take_turn = || {
            let next = self.next.fetch_add(1, Ordering::Relaxed);
            next.wrapping_add(next / (count.max(1) * ROUNDS_PER_SHIFT))
        };
        let is_other =
            |instance: &&Arc<Instance>| failed.is_none_or(|failed| !Arc::ptr_eq(failed, instance));
        let is_fit = |instance: &&Arc<Instance>| is_other(instance) && !instance.is_ejected();
        // A skipped instance uses up its turn, so that the others share its requests evenly.
        if let Some(instance) =
            (0..count).map(|_| &self.instances[take_turn() % count]).find(is_fit)
        {
            return Some(Arc::clone(instance));
        }

        let next = take_turn();
        let round_robin =
            || (0..count).map(|step| &self.instances[next.wrapping_add(step) % count]);
        let chosen = round_robin()
            .find(is_fit)
            .or_else(|| {
                round_robin().find(|instance| is_other(instance) && !instance.is_host_down())
            })
            .or_else(|| round_robin().find(|instance| !instance.is_host_down()))
            .or_else(|| round_robin().find(is_other))
            .or_else(|| round_robin().next());
        chosen.cloned()
    }
}

/// Tracks the failed attempts of one request.
#[derive(Default)]
pub(crate) struct RetryState {
    last_failed: Option<Arc<Instance>>,
    count: u8,
    host_down_count: u8,
}

impl RetryState {
    pub(crate) fn add_failure(&mut self, instance: Arc<Instance>) {
        self.count += 1;
        self.host_down_count += u8::from(instance.is_host_down());
        self.last_failed = Some(instance);
    }
}

/// Tracks whether an endpoint normally responds quickly, to tell a hung instance from one that is
/// always slow. The score is high if at least 80% of responses are fast.
///
/// Requests without a response do not affect the score. Otherwise, a hung spec would make its
/// endpoint look as if it were always slow.
#[derive(Debug, Default)]
pub(crate) struct Responsiveness(AtomicU8);

impl Responsiveness {
    const HIGH: u8 = 8;
    const MAX: u8 = 40;
    const SLOW_PENALTY: u8 = 4;

    pub(crate) fn record_response(&self, latency: Duration) {
        let previous = self.0.load(Ordering::Relaxed);
        let score = if latency <= FAST_RESPONSE_THRESHOLD {
            (previous + 1).min(Responsiveness::MAX)
        } else {
            previous.saturating_sub(Responsiveness::SLOW_PENALTY)
        };
        // Most requests can skip the write. Losing an update in a race is harmless.
        if score != previous {
            self.0.store(score, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_high(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= Responsiveness::HIGH
    }
}

pub(crate) struct Instance {
    pub(crate) address: SocketAddr,
    /// The instance address, preformatted for the access log.
    pub(crate) name: String,
    /// Identifies the instance in sticky session cookies. Identical on all nodes.
    pub(crate) tag: String,
    dialer: Dialer,
    dials: Semaphore,
    /// Idle connection pools, one per thread. The most recently used connection is at the back.
    pools: Box<[Mutex<VecDeque<IdleConnection>>]>,
    /// Number of consecutive requests or connection attempts that this instance failed to respond
    /// to.
    failures: AtomicU8,
    /// Number of in-flight requests.
    requests: AtomicUsize,
    is_removed: AtomicBool,
    created_at: Instant,
    /// Time until which load balancing skips this instance after a failure, in milliseconds since
    /// `created_at`.
    ejected_until: AtomicU64,
    failed_at: AtomicU64,
    /// Whether the instance is unreachable: a connection attempt got no reply, and no reachability
    /// probe has succeeded since.
    is_unreachable: AtomicBool,
    is_probing: AtomicBool,
    /// Whether the instance's host is unreachable, rather than just the instance's port.
    is_host_down: AtomicBool,
    /// Token that aborts all connections to the instance. Canceled and replaced when the host goes
    /// down.
    host_down: Mutex<CancellationToken>,
    silence: Arc<SilenceDetector>,
    silent_since: Mutex<Option<Instant>>,
    /// Set while no daemon would withdraw the route if the instance exited.
    verifier: Mutex<Option<Arc<Verifier>>>,
    /// Whether `verifier` is set. Saves a lock on each request.
    has_verifier: AtomicBool,
    pub(crate) score: Arc<Score>,
    pub(crate) peers: Mutex<Peers>,
}

/// Tracks whether data has been sent to an instance since it last responded.
#[derive(Debug, Default)]
struct SilenceDetector(AtomicU8);

impl SilenceDetector {
    const NONE: u8 = 0;
    const WAITING: u8 = 1;
    const WATCHED: u8 = 2;

    fn record_send(&self) {
        if self.0.load(Ordering::Relaxed) == SilenceDetector::NONE {
            self.0.store(SilenceDetector::WAITING, Ordering::Relaxed);
        }
    }

    fn record_receive(&self) {
        self.0.store(SilenceDetector::NONE, Ordering::Relaxed);
    }

    /// Starts monitoring the instance for a response. Returns `false` if the instance has already
    /// responded to everything that it was sent.
    fn watch(&self) -> bool {
        let watch = |state| (state != SilenceDetector::NONE).then_some(SilenceDetector::WATCHED);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, watch).is_ok()
    }

    /// Returns whether the instance has sent nothing since [`SilenceDetector::watch`].
    fn is_still_silent(&self) -> bool {
        self.0.load(Ordering::Relaxed) == SilenceDetector::WATCHED
    }
}

struct IdleConnection {
    transport: Transport,
    protocol: RouteProtocol,
    since: Instant,
}

pub(crate) enum Transport {
    Http1(Connection),
    /// A multiplexed HTTP/2 connection, shared by all requests on a thread.
    Http2(SendRequest<Bytes>),
}

impl Instance {
    pub(crate) fn new(address: SocketAddr, dialer: Dialer, threads: usize) -> Instance {
        Instance {
            address,
            name: address.to_string(),
            tag: Digest::of(address.to_string().as_bytes()).to_string()[..16].to_owned(),
            dialer,
            dials: Semaphore::new(DIALS_MAX),
            pools: (0..threads).map(|_| Mutex::default()).collect(),
            failures: AtomicU8::new(0),
            requests: AtomicUsize::new(0),
            is_removed: AtomicBool::new(false),
            created_at: Instant::now(),
            ejected_until: AtomicU64::new(0),
            failed_at: AtomicU64::new(0),
            is_unreachable: AtomicBool::new(false),
            is_probing: AtomicBool::new(false),
            is_host_down: AtomicBool::new(false),
            host_down: Mutex::default(),
            silence: Arc::default(),
            silent_since: Mutex::default(),
            verifier: Mutex::default(),
            has_verifier: AtomicBool::new(false),
            score: Arc::default(),
            peers: Mutex::default(),
        }
    }

    /// Sets the process that must be verified before the instance gets a request, if any.
    pub(crate) fn require_verification(&self, backend: Option<Backend>, status_port: u16) {
        let mut verifier = lock(&self.verifier);
        let current = verifier.as_ref().map(|verifier| verifier.backend.process);
        if current != backend.map(|backend| backend.process) {
            *verifier = backend.map(|backend| Arc::new(Verifier::new(backend, status_port)));
            self.has_verifier.store(verifier.is_some(), Ordering::Relaxed);
        }
    }

    async fn verify(&self, connection: ConnectionAge) -> io::Result<()> {
        if !self.has_verifier.load(Ordering::Relaxed) {
            return Ok(());
        }

        let started_at = Instant::now();
        let verifier = lock(&self.verifier).clone();
        if let Some(verifier) = verifier
            && !Box::pin(verifier.allows(connection)).await
        {
            self.record_failure(started_at);
            return Err(io::Error::other("the instance's node did not report it as healthy"));
        }
        Ok(())
    }

    /// Returns whether load balancing should skip the instance because it is removed, unreachable,
    /// an outlier or in backoff.
    fn is_ejected(&self) -> bool {
        let until = self.ejected_until.load(Ordering::Relaxed);
        self.is_removed.load(Ordering::Relaxed)
            || self.is_unreachable.load(Ordering::Relaxed)
            || self.score.is_avoided()
            || (until > 0 && u128::from(until) > self.created_at.elapsed().as_millis())
    }

    fn eject(&self) {
        let retries = self.failures.load(Ordering::Relaxed).saturating_sub(1);
        let until = self.created_at.elapsed() + EJECTION_BACKOFF.delay(retries.into());
        self.ejected_until.store(until.as_millis() as u64, Ordering::Relaxed);
    }

    /// Records a failed or reset connection, so that load balancing skips the instance for a
    /// backoff period. Concurrent failures count once.
    pub(crate) fn record_failure(&self, started_at: Instant) {
        let millis = |at: Instant| at.saturating_duration_since(self.created_at).as_millis() as u64;
        if self.failed_at.swap(millis(Instant::now()), Ordering::Relaxed) < millis(started_at) + 1 {
            let failures = self.failures.load(Ordering::Relaxed);
            self.failures.store(failures.saturating_add(1), Ordering::Relaxed);
        }
        self.eject();
    }

    /// Records a response timeout. Load balancing then skips the instance for the maximum backoff
    /// period, because each further attempt would make a client wait for the full timeout.
    pub(crate) fn record_timeout(&self) {
        self.failures.store(u8::MAX, Ordering::Relaxed);
        self.eject();
    }

    /// Records the outcome of a request that has reached the instance.
    pub(crate) fn record_request(&self, choice: Choice, is_error: bool, latency: Duration) {
        self.score.record(choice, is_error, latency, || Arc::clone(&lock(&self.peers)));
    }

    pub(crate) fn record_broken_body(&self, choice: Choice) {
        self.score.record_broken_body(choice, || Arc::clone(&lock(&self.peers)));
    }

    pub(crate) fn record_success(&self) {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
            self.ejected_until.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_host_down(&self) -> bool {
        self.is_host_down.load(Ordering::SeqCst)
    }

    /// Marks the instance's host as down and aborts all connections to the instance. They would
    /// otherwise hang, because a powered-off machine sends no TCP resets.
    fn mark_host_down(&self) {
        if !self.is_host_down.swap(true, Ordering::SeqCst) {
            tracing::warn!(instance = %self.address, "instance host is not responding");
        }
        std::mem::take(&mut *lock(&self.host_down)).cancel();
    }

    /// Returns when the instance became unresponsive. This is when the first monitored request was
    /// sent to it after its last response.
    pub(crate) fn silent_since(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.silent_since)
    }

    /// Returns the address at which to probe the instance's host. A container decides how its own
    /// address responds, so for a container this is the router of its node.
    pub(crate) fn host_address(&self, settings: &Settings) -> SocketAddr {
        let ip = match (self.address.ip(), settings.container_range) {
            (IpAddr::V4(ip), Some(range)) if range.contains(ip) => Subnet::of(ip).gateway().into(),
            (ip, _) => ip,
        };
        (ip, settings.status_port).into()
    }

    /// Aborts the remaining connections to a removed instance if its host fails a probe. The probe
    /// is needed because only the host's daemon may have stopped, in which case the instance can
    /// still serve its connections.
    pub(crate) async fn probe_removed(self: Arc<Instance>, host: SocketAddr) {
        if !self.probe_host(host).await {
            self.mark_host_down();
        }
    }

    /// Starts probing the instance's host if the instance has unanswered requests or is marked
    /// unreachable. The ingress cannot rely on the cluster's failure detector, which only monitors
    /// daemons. Instances keep running after their daemon exits, so a later failure of that host
    /// would go unnoticed.
    pub(crate) fn probe_if_silent(self: &Arc<Instance>, host: SocketAddr) {
        let is_unreachable = self.is_unreachable.load(Ordering::SeqCst);
        if !(is_unreachable || self.has_requests()) || self.is_probing.load(Ordering::SeqCst) {
            return;
        }
        if !self.silence.watch() && !is_unreachable {
            return;
        }

        self.is_probing.store(true, Ordering::SeqCst);
        let instance = Arc::clone(self);
        spawn_once("ingress-probe", async move {
            if is_unreachable {
                instance.probe_unreachable(host).await;
            } else {
                instance.probe_silent(host).await;
            }
            instance.is_probing.store(false, Ordering::SeqCst);
        });
    }

    async fn probe_unreachable(&self, host: SocketAddr) {
        let has_recovered = self.probe_port(self.address).await;
        // Probing the status port distinguishes a network failure from an instance that has stopped
        // accepting connections.
        if has_recovered || self.probe_port(host).await {
            self.is_host_down.store(false, Ordering::SeqCst);
        } else {
            self.mark_host_down();
        }
        if has_recovered {
            self.record_success();
        }
        self.is_unreachable.store(!has_recovered, Ordering::SeqCst);
    }

    async fn probe_silent(&self, host: SocketAddr) {
        sleep(PROBE_STEP).await;
        if self.silence.is_still_silent()
            && !self.probe_host(host).await
            && self.silence.is_still_silent()
        {
            self.is_unreachable.store(true, Ordering::SeqCst);
            self.mark_host_down();
        }
    }

    /// Returns whether the instance's host is reachable. Probes the host's ingress status port
    /// first, to avoid adding load to a slow instance. Then tries the instance's own port, in case
    /// a firewall blocks the status port.
    async fn probe_host(&self, host: SocketAddr) -> bool {
        let probe_instance = async {
            sleep(PROBE_STEP).await;
            self.probe_port(self.address).await
        };
        tokio::select! {
            true = self.probe_port(host) => true,
            true = probe_instance => true,
            else => false,
        }
    }

    /// Returns whether the host replies to a connection attempt to `address`. "Connection refused"
    /// counts as a reply.
    async fn probe_port(&self, address: SocketAddr) -> bool {
        let deadline = async {
            for _ in 0..PROBE_STEPS {
                sleep(PROBE_STEP).await;
            }
        };
        tokio::select! {
            biased;
            connected = (self.dialer.0)(address, None) => {
                !connected.is_err_and(|error| is_unreachable_error(&error))
            }
            () = deadline => false,
        }
    }

    pub(crate) fn has_requests(&self) -> bool {
        self.requests.load(Ordering::SeqCst) > 0
    }

    /// Takes the instance out of load balancing and closes its idle connections.
    pub(crate) fn remove(&self) {
        self.is_removed.store(true, Ordering::SeqCst);
        self.pools.iter().for_each(|pool| lock(pool).clear());
    }

    pub(crate) fn close_idle_connections(&self, idle_timeout: Duration) {
        self.pools.iter().for_each(|pool| {
            lock(pool).retain(|connection| connection.since.elapsed() < idle_timeout);
        });
    }

    /// Opens a new connection. On failure, the instance is removed from load balancing. If the
    /// connection was refused, the removal is brief. If there was no reply, it lasts until a probe
    /// succeeds.
    pub(crate) async fn connect(
        &self,
        connect_timeout: Duration,
        client: Option<IpAddr>,
    ) -> io::Result<InstanceStream> {
        let connect = async {
            // A child token per connection avoids lock contention between connections.
            let mut host_down = Box::pin(lock(&self.host_down).child_token().cancelled_owned());
            self.silence.record_send();
            let dial = async {
                let _permit = self.dials.acquire().await;
                (self.dialer.0)(self.address, client).await
            };
            let socket = tokio::select! {
                socket = timeout(connect_timeout, dial) => socket??,
                () = &mut host_down => return Err(io::Error::from(io::ErrorKind::HostUnreachable)),
            };

            socket.set_nodelay(true)?;
            self.silence.record_receive();
            Ok(InstanceStream { socket, host_down, silence: Arc::clone(&self.silence) })
        };

        let started_at = Instant::now();
        let stream = connect.await.inspect_err(|error| {
            self.is_unreachable.fetch_or(is_unreachable_error(error), Ordering::SeqCst);
            self.record_failure(started_at);
        })?;
        self.score.record_connection(started_at.elapsed());
        self.verify(ConnectionAge::New).await?;
        Ok(stream)
    }

    /// Takes an idle connection from the pool for one request, or opens a new one. `host` is the
    /// TLS server name.
    pub(crate) async fn checkout(
        self: &Arc<Instance>,
        protocol: RouteProtocol,
        host: &str,
        limits: &Limits,
    ) -> io::Result<PooledConnection> {
        let request = InFlightRequest::new(self);
        let (transport, is_reused) = match self.take_from_pool(protocol) {
            Some(transport) => {
                self.verify(ConnectionAge::Pooled).await?;
                (transport, true)
            }
            None => (Box::pin(self.open(protocol, host, limits.connect_time_max)).await?, false),
        };
        Ok(PooledConnection { transport, is_reused, protocol, request })
    }

    async fn open(
        &self,
        protocol: RouteProtocol,
        host: &str,
        connect_timeout: Duration,
    ) -> io::Result<Transport> {
        let started_at = Instant::now();
        let socket = self.connect(connect_timeout, None).await?;
        let handshake = async {
            let mut stream: Stream = Box::new(socket);
            if protocol.has_tls() {
                let name =
                    ServerName::try_from(host.to_owned()).unwrap_or(self.address.ip().into());
                let connector = TlsConnector::from(client_config(protocol.is_http2()));
                stream = Box::new(connector.connect(name, stream).await?);
            }
            if !protocol.is_http2() {
                return io::Result::Ok(Transport::Http1(Connection::new(stream)));
            }

            let handshake = h2::client::Builder::new()
                .enable_push(false)
                .max_send_buffer_size(STREAM_WINDOW_BYTES as usize)
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .handshake(stream);
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            // Errors surface through the requests. The task exits once they have all finished and
            // the sender is dropped.
            spawn_once("ingress-connection", async { _ = connection.await });
            self.add_to_pool(Transport::Http2(sender.clone()), protocol, usize::MAX);
            Ok(Transport::Http2(sender))
        };

        let transport =
            timeout(connect_timeout, handshake).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        transport.inspect_err(|error| {
            tracing::warn!(instance = %self.address, %error, ?protocol, "upstream handshake failed");
            self.record_failure(started_at);
        })
    }

    fn take_from_pool(&self, protocol: RouteProtocol) -> Option<Transport> {
        let mut pool = lock(&self.pools[threads::current()]);
        loop {
            let index = pool.iter().rposition(|connection| connection.protocol == protocol)?;
            let IdleConnection { transport, since, .. } = &mut pool[index];
            let is_open = match transport {
                Transport::Http1(connection) => connection.reader.is_idle(),
                Transport::Http2(sender) => {
                    let mut sender = sender.clone();
                    if matches!(
                        sender.poll_ready(&mut Context::from_waker(Waker::noop())),
                        Poll::Ready(Ok(()))
                    ) {
                        *since = Instant::now();
                        return Some(Transport::Http2(sender));
                    }
                    false
                }
            };
            let idle = pool.remove(index)?;
            if is_open {
                return Some(idle.transport);
            }
        }
    }

    fn add_to_pool(&self, transport: Transport, protocol: RouteProtocol, pool_size_max: usize) {
        let mut pool = lock(&self.pools[threads::current()]);
        // Checked under the lock: `remove` sets the flag before it empties the queue.
        if !self.is_removed.load(Ordering::SeqCst) && pool.len() < pool_size_max {
            pool.push_back(IdleConnection { transport, protocol, since: Instant::now() });
        }
    }
}

fn is_unreachable_error(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable)
}

/// A TCP connection to an instance. Reads fail once the instance's host is marked as down.
#[derive(Debug)]
pub(crate) struct InstanceStream {
    socket: TcpStream,
    host_down: Pin<Box<WaitForCancellationFutureOwned>>,
    silence: Arc<SilenceDetector>,
}

impl AsyncRead for InstanceStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.socket).poll_read(cx, buffer);
        if read.is_ready() {
            self.silence.record_receive();
        } else if self.host_down.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::HostUnreachable.into()));
        }
        read
    }
}

impl AsyncWrite for InstanceStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.silence.record_send();
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.silence.record_send();
        Pin::new(&mut self.socket).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// An upstream connection that is checked out for one request.
pub(crate) struct PooledConnection {
    pub(crate) transport: Transport,
    /// Whether the connection came from the pool, in which case the instance may already be closing
    /// it.
    pub(crate) is_reused: bool,
    protocol: RouteProtocol,
    request: InFlightRequest,
}

impl PooledConnection {
    /// Returns the connection to the pool. The request and the response must both be complete.
    pub(crate) fn release(self, pool_size_max: usize) {
        if let Transport::Http1(mut connection) = self.transport
            && connection.detach()
        {
            self.request.0.add_to_pool(Transport::Http1(connection), self.protocol, pool_size_max);
        }
    }
}

/// A guard that counts as an in-flight request to an instance until dropped.
pub(crate) struct InFlightRequest(Arc<Instance>);

impl InFlightRequest {
    pub(crate) fn new(instance: &Arc<Instance>) -> InFlightRequest {
        instance.requests.fetch_add(1, Ordering::SeqCst);
        InFlightRequest(Arc::clone(instance))
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use conduct_model::SortedMap;

    use super::*;

    fn instances(count: u16) -> Instances {
        let endpoint =
            EndpointId { service: "shop".parse().unwrap(), endpoint: "web".parse().unwrap() };
        let instance =
            |port| Arc::new(Instance::new(([127, 0, 0, 1], port).into(), Dialer::default(), 1));
        Instances::new(endpoint, (1..=count).map(instance).collect())
    }

    #[test]
    fn requests_are_distributed_evenly() {
        let instances = instances(3);
        let mut counts = SortedMap::new();
        for _ in 0..30 {
            let chosen = instances.choose(None).unwrap();
            *counts.entry(chosen.address).or_insert(0) += 1;
        }
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [10, 10, 10]);
    }

    #[test]
    fn attempts_on_down_hosts_do_not_consume_retries_for_other_instances() {
        // Every attempt fails and detects whether the host is down.
        let attempted_ports = |count, down_ports: &[u16]| {
            let instances = instances(count);
            let mut retries = RetryState::default();
            let mut ports = vec![];
            while let Some(chosen) = instances.choose_for_attempt(0, &retries) {
                ports.push(chosen.address.port());
                chosen.is_unreachable.store(true, Ordering::SeqCst);
                if down_ports.contains(&chosen.address.port()) {
                    chosen.mark_host_down();
                }
                retries.add_failure(chosen);
            }
            ports
        };

        assert_eq!(attempted_ports(3, &[]), [1, 2]);
        assert_eq!(attempted_ports(2, &[1]), [1, 2, 2]);
        assert_eq!(attempted_ports(2, &[2]), [1, 2, 1]);
        assert_eq!(attempted_ports(3, &[1, 2]), [1, 2, 3, 3]);
        assert_eq!(attempted_ports(2, &[1, 2]), [1, 2]);
        assert_eq!(attempted_ports(5, &[1, 2, 3, 4, 5]), [1, 2, 3, 4]);
    }

    #[tokio::test]
    async fn unreachable_instance_is_ejected_until_a_probe_succeeds() {
        // Once its backlog is full, this socket drops SYN packets.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let instance =
            Arc::new(Instance::new(listener.local_addr().unwrap(), Dialer::default(), 1));
        let mut queue = Vec::new();
        for _ in 0..2 {
            queue.push(instance.connect(Duration::from_secs(60), None).await.unwrap());
        }

        instance.connect(Duration::from_millis(10), None).await.unwrap_err();
        instance.ejected_until.store(0, Ordering::Relaxed);
        let is_ejected_after_probe = async || {
            instance.probe_if_silent(([127, 0, 0, 1], 1).into());
            while instance.is_probing.load(Ordering::SeqCst) {
                sleep(Duration::from_millis(5)).await;
            }
            instance.is_ejected()
        };

        assert!(is_ejected_after_probe().await);
        drop(listener);
        assert!(!is_ejected_after_probe().await);
    }

    #[tokio::test]
    async fn connection_flood_does_not_starve_probes() {
        let link = Arc::new(tokio::sync::Mutex::new(()));
        let dialer = Dialer(Arc::new(move |_, _| {
            let link = Arc::clone(&link);
            Box::pin(async move {
                let _guard = link.lock().await;
                sleep(Duration::from_millis(1)).await;
                Err(io::ErrorKind::ConnectionRefused.into())
            })
        }));
        let instance = Arc::new(Instance::new(([127, 0, 0, 1], 1).into(), dialer, 1));

        let mut clients = tokio::task::JoinSet::new();
        let connect_timeout = Duration::from_secs(60);
        for instance in vec![Arc::clone(&instance); 5000] {
            clients.spawn(async move { instance.connect(connect_timeout, None).await });
        }
        clients.join_next().await;

        assert!(instance.probe_port(([127, 0, 0, 1], 2).into()).await);
    }

    #[tokio::test]
    async fn failed_instance_is_chosen_only_as_a_last_resort() {
        // Nothing listens on ports 1 and 2.
        for (count, is_chosen) in [(2, false), (1, true)] {
            let instances = instances(count);
            let failed = instances.choose(None).unwrap();
            failed.connect(Duration::from_secs(5), None).await.unwrap_err();
            for failed_now in [None, Some(&failed)] {
                for _ in 0..4 {
                    let chosen = instances.choose(failed_now).unwrap();
                    assert_eq!(Arc::ptr_eq(&chosen, &failed), is_chosen);
                }
            }
        }
        assert!(instances(0).choose(None).is_none());
    }
}
