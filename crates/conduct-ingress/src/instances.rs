//! Instances, and the connections to them that wait for the next request.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use conduct_routing::EndpointId;
use conduct_tasks::spawn_once;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::body::RequestBody;
use crate::settings::Limits;

/// How long an instance that refused a connection gets no requests, if there are others.
const AVOID_TIME: Duration = Duration::from_secs(1);
/// How long an unused connection may take to finish its last request.
const READY_TIME_MAX: Duration = Duration::from_millis(20);
/// A probe waits long enough for the kernel to repeat a lost packet. It counts steps, so that an ingress
/// that had no processor time for a while does not take the others for lost.
const PROBE_STEP: Duration = Duration::from_millis(250);
const PROBE_STEPS: u32 = 5;
/// An answer within this time is prompt.
pub(crate) const PROMPT_TIME: Duration = Duration::from_secs(1);
const RESPONSE_HEADERS_MAX: usize = 256;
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
#[derive(Debug)]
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
}

impl Instances {
    pub(crate) fn new(endpoint: EndpointId, instances: Vec<Arc<Instance>>) -> Instances {
        let (promptness, next, releases, requests) = Default::default();
        Instances { endpoint, promptness, instances, next, releases, is_sticky: false, requests }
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
        (tries.count - forgiven < TRIES_MAX).then_some(chosen)
    }

    /// The next instance in turn. As long as there are others, not the one that has just `failed`,
    /// and none that refused a connection a moment ago or has left the routing. A lost machine comes last.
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
#[derive(Debug, Default)]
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

    pub(crate) fn have_failed(&self) -> bool {
        self.failed.is_some()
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

#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) address: SocketAddr,
    dialer: Dialer,
    /// The one that was used last is at the back.
    unused: Mutex<VecDeque<UnusedConnection>>,
    /// Requests under way.
    requests: AtomicUsize,
    is_removed: AtomicBool,
    known_since: Instant,
    /// Milliseconds after `known_since`.
    avoided_until: AtomicU64,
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

#[derive(Debug)]
struct UnusedConnection {
    sender: SendRequest<RequestBody>,
    since: Instant,
}

impl Instance {
    pub(crate) fn new(address: SocketAddr, dialer: Dialer) -> Instance {
        Instance {
            address,
            dialer,
            unused: Mutex::default(),
            requests: AtomicUsize::new(0),
            is_removed: AtomicBool::new(false),
            known_since: Instant::now(),
            avoided_until: AtomicU64::new(0),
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

    pub(crate) fn is_lost(&self) -> bool {
        self.is_cut_off.load(Ordering::SeqCst)
    }

    fn lost(&self) -> MutexGuard<'_, CancellationToken> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.silent_since.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.unused().clear();
    }

    pub(crate) fn close_unused(&self, time_max: Duration) {
        self.unused()
            .retain(|unused| unused.since.elapsed() < time_max && !unused.sender.is_closed());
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
            let socket = tokio::select! {
                socket = timeout(time_max, (self.dialer.0)(self.address, client)) => socket??,
                () = &mut lost => return Err(io::Error::from(io::ErrorKind::HostUnreachable)),
            };
            socket.set_nodelay(true)?;
            self.wait.end();
            Ok(InstanceStream { socket, lost, wait: Arc::clone(&self.wait) })
        };
        let connected = connect.await;
        if let Err(error) = &connected {
            self.is_unreachable.fetch_or(is_silence(error), Ordering::SeqCst);
            let until = (self.known_since.elapsed() + AVOID_TIME).as_millis();
            self.avoided_until.store(until as u64, Ordering::Relaxed);
        }
        connected
    }

    /// A connection for one request: an unused one, or else a new one.
    pub(crate) async fn reserve(
        self: &Arc<Instance>,
        limits: &Limits,
    ) -> io::Result<ReservedConnection> {
        let request = RequestUnderWay::new(self);
        let sender = match self.take_unused(limits.unused_time_max).await {
            Some(sender) => sender,
            None => self.connect_http(limits.connect_time_max).await?,
        };
        Ok(ReservedConnection { sender, request, unused_max: limits.unused_max })
    }

    async fn connect_http(&self, time_max: Duration) -> io::Result<SendRequest<RequestBody>> {
        let socket = TokioIo::new(self.connect(time_max, None).await?);
        let handshake = http1::Builder::new().max_headers(RESPONSE_HEADERS_MAX).handshake(socket);
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        let instance = self.address;
        spawn_once("ingress-connection", async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, %instance, "connection to an instance ended early");
            }
        });
        Ok(sender)
    }

    async fn take_unused(&self, time_max: Duration) -> Option<SendRequest<RequestBody>> {
        loop {
            let UnusedConnection { mut sender, since } = self.unused().pop_back()?;
            if since.elapsed() >= time_max || sender.is_closed() {
                continue;
            }
            let is_ready = sender.is_ready()
                || matches!(timeout(READY_TIME_MAX, sender.ready()).await, Ok(Ok(())));
            if is_ready {
                return Some(sender);
            }
        }
    }

    fn unused(&self) -> MutexGuard<'_, VecDeque<UnusedConnection>> {
        // Every change leaves the queue complete, so a panic elsewhere does no harm.
        self.unused.lock().unwrap_or_else(PoisonError::into_inner)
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
#[derive(Debug)]
pub(crate) struct ReservedConnection {
    pub(crate) sender: SendRequest<RequestBody>,
    request: RequestUnderWay,
    unused_max: usize,
}

impl ReservedConnection {
    pub(crate) fn address(&self) -> SocketAddr {
        self.request.0.address
    }

    /// Keeps the connection for something else than requests.
    pub(crate) fn into_sender(self) -> SendRequest<RequestBody> {
        self.sender
    }

    /// Keeps the connection for the next request: the response was read completely.
    pub(crate) fn release(self) {
        let RequestUnderWay(instance) = &self.request;
        let mut unused = instance.unused();
        // Checked under the lock: `remove` sets the flag before it empties the queue.
        let is_removed = instance.is_removed.load(Ordering::SeqCst);
        if !is_removed && !self.sender.is_closed() && unused.len() < self.unused_max {
            unused.push_back(UnusedConnection { sender: self.sender, since: Instant::now() });
        }
    }
}

/// Counts as a request of the instance until it is dropped.
#[derive(Debug)]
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
    use std::collections::BTreeMap;

    use super::*;

    fn instances(count: u16) -> Instances {
        let endpoint =
            EndpointId { bundle: "shop".parse().unwrap(), endpoint: "web".parse().unwrap() };
        let instance =
            |port| Arc::new(Instance::new(([127, 0, 0, 1], port).into(), Dialer::default()));
        Instances::new(endpoint, (1..=count).map(instance).collect())
    }

    #[test]
    fn every_instance_gets_equally_many_requests() {
        let instances = instances(3);
        let mut counts = BTreeMap::new();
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
        let instance = Arc::new(Instance::new(full.local_addr().unwrap(), Dialer::default()));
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
