//! Instances, and the connections to them that wait for the next request.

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
use conduct_model::{Digest, RouteProtocol};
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
use crate::settings::Limits;
use crate::stream::{Connection, Stream};
use crate::threads;

/// How long an instance that has failed gets no requests, if there are others. It doubles with each
/// failure in a row.
const AVOID_TIME: Duration = Duration::from_secs(1);
const AVOID_DOUBLINGS_MAX: u8 = 5;
/// Requests that have waited for an instance reach it so many at a time. It has only just started.
const RESUMED_MAX: usize = 8;
/// Connections to one instance that are opened at a time. A dialer may serve one call after the other, and
/// a probe behind thousands would take the machine for lost.
const DIALS_MAX: usize = 128;
/// What an instance may send over HTTP/2 before the ingress has passed it on. A caller that does not read
/// must leave room for the other calls on the connection.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// A probe waits long enough for the kernel to repeat a lost packet. It counts steps, so that an ingress
/// that had no processor time for a while does not take the others for lost.
const PROBE_STEP: Duration = Duration::from_millis(250);
const PROBE_STEPS: u32 = 5;
/// An answer within this time is prompt.
pub(crate) const PROMPT_TIME: Duration = Duration::from_secs(1);
/// Tries for one caller, and how many more it gets for those that have met a lost machine.
const TRIES_MAX: u8 = 2;
const LOST_TRIES_MAX: u8 = 2;

/// Opens connections to instances. It gets the address of the client, if the instance should see that.
#[derive(Clone)]
pub struct Dialer(pub Arc<dyn Fn(SocketAddr, Option<IpAddr>) -> Dialing + Send + Sync>);

type Dialing = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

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
    pub(crate) endpoint: EndpointId,
    /// Shared by all routes of the endpoint.
    pub(crate) promptness: Arc<Promptness>,
    instances: Vec<Arc<Instance>>,
    next: AtomicUsize,
    /// During a canary: the instances of each release, and the numbers of its requests.
    pub(crate) releases: Vec<(Range<u8>, Instances)>,
    pub(crate) is_sticky: bool,
    requests: AtomicUsize,
    /// There is none, and callers wait for the next one.
    pub(crate) is_awaited: bool,
    pub(crate) resumed: Arc<Semaphore>,
}

impl Instances {
    pub(crate) fn new(endpoint: EndpointId, instances: Vec<Arc<Instance>>) -> Instances {
        let (promptness, next, releases, requests) = Default::default();
        let (is_sticky, is_awaited, resumed) =
            (false, false, Arc::new(Semaphore::new(RESUMED_MAX)));
        Instances {
            endpoint,
            promptness,
            instances,
            next,
            releases,
            is_sticky,
            requests,
            is_awaited,
            resumed,
        }
    }

    /// Whether there are instances, and the last try at each has failed.
    pub(crate) fn have_failed(&self) -> bool {
        !self.instances.is_empty()
            && self.instances.iter().all(|it| it.failures.load(Ordering::Relaxed) > 0)
    }

    /// The instance with this [`Instance::tag`], unless it has failed.
    pub(crate) fn with_tag(&self, tag: &str) -> Option<Arc<Instance>> {
        self.instances.iter().find(|it| it.tag == tag && !it.is_avoided()).cloned()
    }

    /// Whether there are instances, and no packet gets through to the machine of any of them.
    pub(crate) fn are_cut_off(&self) -> bool {
        !self.instances.is_empty() && self.instances.iter().all(|it| it.is_lost())
    }

    /// A number from 0 to 99. Any hundred calls in a row return each once, in a mixed order.
    pub(crate) fn next_number(&self) -> u8 {
        (self.requests.fetch_add(1, Ordering::Relaxed) % 100 * 61 % 100) as u8
    }

    /// The instance for the next try of a caller, if it has one left. The first goes to the release of the
    /// request with this number.
    pub(crate) fn choose_for(&self, number: u8, tries: &Tries) -> Option<Arc<Instance>> {
        let failed = tries.failed.as_ref();
        let release = self.releases.iter().find(|(numbers, _)| numbers.contains(&number));
        let chosen = release.filter(|_| failed.is_none()).and_then(|(_, it)| it.choose(None));
        let chosen = chosen.filter(|it| !it.is_avoided()).or_else(|| self.choose(failed))?;
        let forgiven = if chosen.is_lost() { 0 } else { tries.lost.min(LOST_TRIES_MAX) };
        if chosen.failures.load(Ordering::Relaxed) > 0 {
            // One request finds out whether it is well again.
            chosen.avoid();
        }
        (tries.count - forgiven < TRIES_MAX).then_some(chosen)
    }

    /// The next instance in turn. As long as there are others, not the one that has just `failed`,
    /// and none that has failed a moment ago or has left the routing. A lost machine comes last.
    fn choose(&self, failed: Option<&Arc<Instance>>) -> Option<Arc<Instance>> {
        let next = self.next.fetch_add(1, Ordering::Relaxed);
        let count = self.instances.len();
        let in_turn = || (0..count).map(|step| &self.instances[next.wrapping_add(step) % count]);
        let is_other =
            |instance: &&Arc<Instance>| failed.is_none_or(|failed| !Arc::ptr_eq(failed, instance));
        let chosen = in_turn()
            .find(|instance| is_other(instance) && !instance.is_avoided())
            .or_else(|| in_turn().find(|instance| is_other(instance) && !instance.is_lost()))
            .or_else(|| in_turn().find(|instance| !instance.is_lost()))
            .or_else(|| in_turn().find(is_other))
            .or_else(|| in_turn().next());
        chosen.cloned()
    }
}

/// The failed tries of one caller.
#[derive(Default)]
pub(crate) struct Tries {
    failed: Option<Arc<Instance>>,
    count: u8,
    lost: u8,
}

impl Tries {
    pub(crate) fn add_failure(&mut self, instance: Arc<Instance>) {
        self.count += 1;
        self.lost += u8::from(instance.is_lost());
        self.failed = Some(instance);
    }
}

/// Whether an endpoint answers, and at least four times in five promptly. Only answers change it, so a
/// release that hangs is measured by those before it.
#[derive(Debug, Default)]
pub(crate) struct Promptness(AtomicU8);

impl Promptness {
    const HIGH: u8 = 8;
    const MAX: u8 = 40;
    const LATE_COST: u8 = 4;

    pub(crate) fn add_answer(&self, took: Duration) {
        let before = self.0.load(Ordering::Relaxed);
        let now = match took <= PROMPT_TIME {
            true => (before + 1).min(Promptness::MAX),
            false => before.saturating_sub(Promptness::LATE_COST),
        };
        // Most requests write nothing. An update that is lost in a race does no harm.
        if now != before {
            self.0.store(now, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_high(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= Promptness::HIGH
    }
}

pub(crate) struct Instance {
    pub(crate) address: SocketAddr,
    /// The address as text.
    pub(crate) name: String,
    /// Stands for it in a cookie, on all nodes alike.
    pub(crate) tag: String,
    dialer: Dialer,
    dials: Semaphore,
    /// For each thread. The one that was used last is at the back.
    unused: Box<[Mutex<VecDeque<UnusedConnection>>]>,
    /// Tries in a row that got no answer.
    failures: AtomicU8,
    /// Requests under way.
    requests: AtomicUsize,
    is_removed: AtomicBool,
    known_since: Instant,
    /// Milliseconds after `known_since`.
    avoided_until: AtomicU64,
    failed_at: AtomicU64,
    /// A connection got no answer at all, and no probe has had one since.
    is_unreachable: AtomicBool,
    is_probed: AtomicBool,
    /// Its machine does not answer either.
    is_cut_off: AtomicBool,
    /// Cancelled and replaced when its machine is gone.
    lost: Mutex<CancellationToken>,
    wait: Arc<Wait>,
    silent_since: Mutex<Option<Instant>>,
}

/// Whether anything was sent to an instance after its last sign of life.
#[derive(Debug, Default)]
struct Wait(AtomicU8);

impl Wait {
    const NONE: u8 = 0;
    const BEGUN: u8 = 1;
    const WATCHED: u8 = 2;

    fn begin(&self) {
        if self.0.load(Ordering::Relaxed) == Wait::NONE {
            self.0.store(Wait::BEGUN, Ordering::Relaxed);
        }
    }

    fn end(&self) {
        self.0.store(Wait::NONE, Ordering::Relaxed);
    }

    /// `false` if nobody waits.
    fn watch(&self) -> bool {
        let watch = |it| (it != Wait::NONE).then_some(Wait::WATCHED);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, watch).is_ok()
    }

    /// Whether the instance has been silent since [`Wait::watch`].
    fn lasts(&self) -> bool {
        self.0.load(Ordering::Relaxed) == Wait::WATCHED
    }
}

struct UnusedConnection {
    link: Link,
    protocol: RouteProtocol,
    since: Instant,
}

pub(crate) enum Link {
    Http1(Connection),
    /// All requests of a thread share it.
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
            unused: (0..threads).map(|_| Mutex::default()).collect(),
            failures: AtomicU8::new(0),
            requests: AtomicUsize::new(0),
            is_removed: AtomicBool::new(false),
            known_since: Instant::now(),
            avoided_until: AtomicU64::new(0),
            failed_at: AtomicU64::new(0),
            is_unreachable: AtomicBool::new(false),
            is_probed: AtomicBool::new(false),
            is_cut_off: AtomicBool::new(false),
            lost: Mutex::default(),
            wait: Arc::default(),
            silent_since: Mutex::default(),
        }
    }

    fn is_avoided(&self) -> bool {
        let until = self.avoided_until.load(Ordering::Relaxed);
        self.is_removed.load(Ordering::Relaxed)
            || self.is_unreachable.load(Ordering::Relaxed)
            || (until > 0 && u128::from(until) > self.known_since.elapsed().as_millis())
    }

    fn avoid(&self) {
        let doublings = self.failures.load(Ordering::Relaxed).saturating_sub(1);
        let until =
            self.known_since.elapsed() + AVOID_TIME * (1 << doublings.min(AVOID_DOUBLINGS_MAX));
        self.avoided_until.store(until.as_millis() as u64, Ordering::Relaxed);
    }

    /// It has refused or reset a connection. Requests that fail together count once.
    pub(crate) fn note_failure(&self, begun: Instant) {
        let millis =
            |at: Instant| at.saturating_duration_since(self.known_since).as_millis() as u64;
        if self.failed_at.swap(millis(Instant::now()), Ordering::Relaxed) < millis(begun) + 1 {
            let failures = self.failures.load(Ordering::Relaxed);
            self.failures.store(failures.saturating_add(1), Ordering::Relaxed);
        }
        self.avoid();
    }

    /// Each caller that finds out about it again has to wait for long.
    pub(crate) fn note_timeout(&self) {
        self.failures.store(AVOID_DOUBLINGS_MAX + 1, Ordering::Relaxed);
        self.avoid();
    }

    pub(crate) fn note_answer(&self) {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
            self.avoided_until.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.is_cut_off.load(Ordering::SeqCst)
    }

    fn lost(&self) -> MutexGuard<'_, CancellationToken> {
        lock(&self.lost)
    }

    /// A machine that is switched off resets no connection, so they are broken here.
    fn lose(&self) {
        if !self.is_cut_off.swap(true, Ordering::SeqCst) {
            tracing::warn!(instance = %self.address, "the machine of an instance does not answer");
        }
        std::mem::take(&mut *self.lost()).cancel();
    }

    /// When the first counted request after its last answer began to wait.
    pub(crate) fn silent_since(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.silent_since)
    }

    /// Ends the connections of a removed instance if its machine is gone. If only its daemon is, they go on.
    pub(crate) async fn probe_removed(self: Arc<Instance>, status_port: u16) {
        if !self.has_machine(status_port).await {
            self.lose();
        }
    }

    /// Probes an instance that lets callers wait, and an unreachable one until it answers. The cluster
    /// cannot report the loss of a machine whose daemon has ended before.
    pub(crate) fn probe_if_silent(self: &Arc<Instance>, status_port: u16) {
        let is_unreachable = self.is_unreachable.load(Ordering::SeqCst);
        if !(is_unreachable || self.has_requests()) || self.is_probed.load(Ordering::SeqCst) {
            return;
        }
        if !self.wait.watch() && !is_unreachable {
            return;
        }
        self.is_probed.store(true, Ordering::SeqCst);
        let instance = Arc::clone(self);
        spawn_once("ingress-probe", async move {
            match is_unreachable {
                true => instance.probe_unreachable(status_port).await,
                false => instance.probe_awaited(status_port).await,
            }
            instance.is_probed.store(false, Ordering::SeqCst);
        });
    }

    async fn probe_unreachable(&self, status_port: u16) {
        let is_back = self.answers(self.address.port()).await;
        // The status port tells a broken link from an instance that accepts no more connections.
        match is_back || self.answers(status_port).await {
            true => self.is_cut_off.store(false, Ordering::SeqCst),
            false => self.lose(),
        }
        if is_back {
            self.note_answer();
        }
        self.is_unreachable.store(!is_back, Ordering::SeqCst);
    }

    async fn probe_awaited(&self, status_port: u16) {
        sleep(PROBE_STEP).await;
        if self.wait.lasts() && !self.has_machine(status_port).await && self.wait.lasts() {
            self.is_unreachable.store(true, Ordering::SeqCst);
            self.lose();
        }
    }

    /// A slow instance is not disturbed: its own port is tried later, in case a firewall hides the other.
    async fn has_machine(&self, status_port: u16) -> bool {
        let itself = async {
            sleep(PROBE_STEP).await;
            self.answers(self.address.port()).await
        };
        tokio::select! {
            true = self.answers(status_port) => true,
            true = itself => true,
            else => false,
        }
    }

    /// Whether a connection is accepted or refused.
    async fn answers(&self, port: u16) -> bool {
        let silence = async {
            for _ in 0..PROBE_STEPS {
                sleep(PROBE_STEP).await;
            }
        };
        tokio::select! {
            biased;
            connected = (self.dialer.0)((self.address.ip(), port).into(), None) => {
                !connected.is_err_and(|error| is_silence(&error))
            }
            () = silence => false,
        }
    }

    pub(crate) fn has_requests(&self) -> bool {
        self.requests.load(Ordering::SeqCst) > 0
    }

    /// It gets no more requests.
    pub(crate) fn remove(&self) {
        self.is_removed.store(true, Ordering::SeqCst);
        self.unused.iter().for_each(|it| lock(it).clear());
    }

    pub(crate) fn close_unused(&self, time_max: Duration) {
        self.unused.iter().for_each(|it| lock(it).retain(|it| it.since.elapsed() < time_max));
    }

    /// A new connection. An instance that refuses it is avoided for a moment, and one that does not
    /// answer until a probe reaches it.
    pub(crate) async fn connect(
        &self,
        time_max: Duration,
        client: Option<IpAddr>,
    ) -> io::Result<InstanceStream> {
        let connect = async {
            // With a token of its own, a connection shares no lock with the others.
            let mut lost = Box::pin(self.lost().child_token().cancelled_owned());
            self.wait.begin();
            let dial = async {
                let _turn = self.dials.acquire().await;
                (self.dialer.0)(self.address, client).await
            };
            let socket = tokio::select! {
                socket = timeout(time_max, dial) => socket??,
                () = &mut lost => return Err(io::Error::from(io::ErrorKind::HostUnreachable)),
            };
            socket.set_nodelay(true)?;
            self.wait.end();
            Ok(InstanceStream { socket, lost, wait: Arc::clone(&self.wait) })
        };
        let (begun, connected) = (Instant::now(), connect.await);
        if let Err(error) = &connected {
            self.is_unreachable.fetch_or(is_silence(error), Ordering::SeqCst);
            self.note_failure(begun);
        }
        connected
    }

    /// A connection for one request: an unused one, or else a new one. `host` is the name for TLS.
    pub(crate) async fn reserve(
        self: &Arc<Instance>,
        (protocol, host): (RouteProtocol, &str),
        limits: &Limits,
    ) -> io::Result<ReservedConnection> {
        let request = RequestUnderWay::new(self);
        let (link, is_reused) = match self.take_unused(protocol) {
            Some(link) => (link, true),
            None => (Box::pin(self.open((protocol, host), limits.connect_time_max)).await?, false),
        };
        Ok(ReservedConnection { link, is_reused, protocol, request })
    }

    async fn open(
        &self,
        (protocol, host): (RouteProtocol, &str),
        time_max: Duration,
    ) -> io::Result<Link> {
        let (begun, socket) = (Instant::now(), self.connect(time_max, None).await?);
        let handshake = async {
            let mut stream: Stream = Box::new(socket);
            if protocol.has_tls() {
                let name =
                    ServerName::try_from(host.to_owned()).unwrap_or(self.address.ip().into());
                let connector = TlsConnector::from(client_config(protocol.is_http2()));
                stream = Box::new(connector.connect(name, stream).await?);
            }
            if !protocol.is_http2() {
                return io::Result::Ok(Link::Http1(Connection::new(stream)));
            }
            let handshake = h2::client::Builder::new()
                .enable_push(false)
                .max_send_buffer_size(STREAM_WINDOW_BYTES as usize)
                .initial_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .handshake(stream);
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            // Its requests get the error. It ends when the last of them has, and the sender is dropped.
            spawn_once("ingress-connection", async { _ = connection.await });
            self.keep(Link::Http2(sender.clone()), protocol, usize::MAX);
            Ok(Link::Http2(sender))
        };
        let link = timeout(time_max, handshake).await.unwrap_or_else(|late| Err(late.into()));
        link.inspect_err(|error| {
            tracing::warn!(instance = %self.address, %error, ?protocol, "the handshake with an instance has failed");
            self.note_failure(begun);
        })
    }

    fn take_unused(&self, protocol: RouteProtocol) -> Option<Link> {
        let mut unused = lock(&self.unused[threads::current()]);
        loop {
            let index = unused.iter().rposition(|it| it.protocol == protocol)?;
            let UnusedConnection { link, since, .. } = &mut unused[index];
            let is_open = match link {
                Link::Http1(connection) => connection.reader.is_quiet(),
                Link::Http2(sender) => {
                    let mut sender = sender.clone();
                    if matches!(
                        sender.poll_ready(&mut Context::from_waker(Waker::noop())),
                        Poll::Ready(Ok(()))
                    ) {
                        *since = Instant::now();
                        return Some(Link::Http2(sender));
                    }
                    false
                }
            };
            if let Some(taken) = unused.remove(index).filter(|_| is_open) {
                return Some(taken.link);
            }
        }
    }

    fn keep(&self, link: Link, protocol: RouteProtocol, unused_max: usize) {
        let mut unused = lock(&self.unused[threads::current()]);
        // Checked under the lock: `remove` sets the flag before it empties the queue.
        if !self.is_removed.load(Ordering::SeqCst) && unused.len() < unused_max {
            unused.push_back(UnusedConnection { link, protocol, since: Instant::now() });
        }
    }
}

fn is_silence(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable)
}

/// A connection to an instance. Reading fails when the machine of the instance is lost.
#[derive(Debug)]
pub(crate) struct InstanceStream {
    socket: TcpStream,
    lost: Pin<Box<WaitForCancellationFutureOwned>>,
    wait: Arc<Wait>,
}

impl AsyncRead for InstanceStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.socket).poll_read(cx, buffer);
        if read.is_ready() {
            self.wait.end();
        } else if self.lost.as_mut().poll(cx).is_ready() {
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
        self.wait.begin();
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.wait.begin();
        Pin::new(&mut self.socket).poll_write_vectored(cx, pieces)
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

/// A connection for one request.
pub(crate) struct ReservedConnection {
    pub(crate) link: Link,
    /// The instance may be closing it at this moment.
    pub(crate) is_reused: bool,
    protocol: RouteProtocol,
    request: RequestUnderWay,
}

impl ReservedConnection {
    /// Keeps the connection for the next request: both messages are complete.
    pub(crate) fn release(self, unused_max: usize) {
        if let Link::Http1(mut connection) = self.link
            && connection.detach()
        {
            self.request.0.keep(Link::Http1(connection), self.protocol, unused_max);
        }
    }
}

/// Counts as a request of the instance until it is dropped.
pub(crate) struct RequestUnderWay(Arc<Instance>);

impl RequestUnderWay {
    pub(crate) fn new(instance: &Arc<Instance>) -> RequestUnderWay {
        instance.requests.fetch_add(1, Ordering::SeqCst);
        RequestUnderWay(Arc::clone(instance))
    }
}

impl Drop for RequestUnderWay {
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
            EndpointId { bundle: "shop".parse().unwrap(), endpoint: "web".parse().unwrap() };
        let instance =
            |port| Arc::new(Instance::new(([127, 0, 0, 1], port).into(), Dialer::default(), 1));
        Instances::new(endpoint, (1..=count).map(instance).collect())
    }

    #[test]
    fn every_instance_gets_equally_many_requests() {
        let instances = instances(3);
        let mut counts = SortedMap::new();
        for _ in 0..30 {
            let chosen = instances.choose(None).unwrap();
            *counts.entry(chosen.address).or_insert(0) += 1;
        }
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [10, 10, 10]);
    }

    #[test]
    fn a_lost_machine_costs_a_caller_no_try_at_the_instances_that_are_left() {
        // Each try fails, and finds out whether the machine is lost.
        let tried = |count, lost: &[u16]| {
            let (instances, mut tries, mut ports) = (instances(count), Tries::default(), vec![]);
            while let Some(chosen) = instances.choose_for(0, &tries) {
                ports.push(chosen.address.port());
                chosen.is_unreachable.store(true, Ordering::SeqCst);
                if lost.contains(&chosen.address.port()) {
                    chosen.lose();
                }
                tries.add_failure(chosen);
            }
            ports
        };
        assert_eq!(tried(3, &[]), [1, 2]);
        assert_eq!(tried(2, &[1]), [1, 2, 2]);
        assert_eq!(tried(2, &[2]), [1, 2, 1]);
        assert_eq!(tried(3, &[1, 2]), [1, 2, 3, 3]);
        assert_eq!(tried(2, &[1, 2]), [1, 2]);
        assert_eq!(tried(5, &[1, 2, 3, 4, 5]), [1, 2, 3, 4]);
    }

    #[tokio::test]
    async fn an_instance_that_does_not_answer_is_avoided_until_a_probe_reaches_it() {
        // Once its queue is full, this socket answers no packet.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let full = socket.listen(1).unwrap();
        let instance = Arc::new(Instance::new(full.local_addr().unwrap(), Dialer::default(), 1));
        let mut queue = Vec::new();
        for _ in 0..2 {
            queue.push(instance.connect(Duration::from_secs(60), None).await.unwrap());
        }
        instance.connect(Duration::from_millis(10), None).await.unwrap_err();
        instance.avoided_until.store(0, Ordering::Relaxed);
        let is_avoided_after_probe = async || {
            instance.probe_if_silent(1);
            while instance.is_probed.load(Ordering::SeqCst) {
                sleep(Duration::from_millis(5)).await;
            }
            instance.is_avoided()
        };
        assert!(is_avoided_after_probe().await);
        drop(full);
        assert!(!is_avoided_after_probe().await);
    }

    #[tokio::test]
    async fn a_flood_of_callers_does_not_keep_a_probe_from_the_machine() {
        let link = Arc::new(tokio::sync::Mutex::new(()));
        let dialer = Dialer(Arc::new(move |_, _| {
            let link = Arc::clone(&link);
            Box::pin(async move {
                let _turn = link.lock().await;
                sleep(Duration::from_millis(1)).await;
                Err(io::ErrorKind::ConnectionRefused.into())
            })
        }));
        let instance = Arc::new(Instance::new(([127, 0, 0, 1], 1).into(), dialer, 1));
        let (mut callers, time) = (tokio::task::JoinSet::new(), Duration::from_secs(60));
        for instance in vec![Arc::clone(&instance); 5000] {
            callers.spawn(async move { instance.connect(time, None).await });
        }
        callers.join_next().await;
        assert!(instance.answers(2).await);
    }

    #[tokio::test]
    async fn an_instance_that_refused_a_connection_is_chosen_only_if_there_is_no_other() {
        // Nobody listens at the ports 1 and 2.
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
