//! The UDP socket below QUIC: its size, its timers, and the cuts of tests.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AsyncTimer, AsyncUdpSocket, Endpoint, EndpointConfig, Runtime, ServerConfig, TokioRuntime,
    UdpPoller,
};
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep_until, timeout};

use crate::error::NetError;
use crate::tls::MTU_BYTES_MAX;

/// The kernel's default is full within a millisecond of an archive, and then probes are lost.
const RECEIVE_BUFFER_BYTES: usize = 2 * 1024 * 1024;

const BACKLOG_CONNECTIONS: u32 = 1024;
/// For port 0: a free UDP port can be in use for TCP.
const BIND_ATTEMPTS_MAX: usize = 16;

/// Opens the same port number for UDP and TCP.
pub(crate) fn bind(address: SocketAddr) -> Result<(std::net::UdpSocket, TcpListener), NetError> {
    let failed = |protocol| move |source| NetError::Bind { protocol, address, source };
    let listen = |address| {
        let socket = tcp_socket(address)?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG_CONNECTIONS)
    };
    let mut attempts = 1;
    loop {
        let udp = std::net::UdpSocket::bind(address).map_err(failed("udp"))?;
        match udp.local_addr().and_then(listen) {
            Err(_) if address.port() == 0 && attempts < BIND_ATTEMPTS_MAX => attempts += 1,
            tcp => return Ok((udp, tcp.map_err(failed("tcp"))?)),
        }
    }
}

fn tcp_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

pub(crate) fn open_endpoint(
    socket: std::net::UdpSocket,
    server: ServerConfig,
    cuts: &Cuts,
) -> io::Result<Endpoint> {
    // A machine that allows less gives what it allows.
    SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    let runtime = Arc::new(ExactTimers);
    let socket =
        Arc::new(CutSocket { socket: runtime.wrap_udp_socket(socket)?, cuts: cuts.clone() });
    let mut config = EndpointConfig::default();
    config.max_udp_payload_size(MTU_BYTES_MAX).expect("it is more than the minimum of QUIC");
    Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)
}

/// Tokio as the runtime of QUIC, with a new timer for each moment. A connection postpones its timer
/// with every acknowledgement; a postponed timer of tokio still wakes the process at the earlier
/// moment.
#[derive(Debug)]
struct ExactTimers;

impl Runtime for ExactTimers {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(at.into()))))
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[derive(Debug)]
struct Timer(Pin<Box<Sleep>>);

impl AsyncTimer for Timer {
    fn reset(self: Pin<&mut Self>, at: Instant) {
        self.get_mut().0 = Box::pin(sleep_until(at.into()));
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.get_mut().0.as_mut(), cx)
    }
}

/// Addresses whose packets are dropped in both directions. So a person can try a split network on
/// one machine without being root: everything above sees what a cut wire would show.
#[derive(Clone, Default, Debug)]
pub(crate) struct Cuts {
    addresses: watch::Sender<BTreeSet<SocketAddr>>,
    packets_dropped: Arc<AtomicU64>,
}

impl Cuts {
    pub(crate) fn set(&self, addresses: BTreeSet<SocketAddr>) {
        self.addresses.send_replace(addresses);
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeSet<SocketAddr>> {
        self.addresses.subscribe()
    }

    pub(crate) fn contains(&self, address: &SocketAddr) -> bool {
        self.addresses.borrow().contains(address)
    }

    fn drops_packet(&self, address: &SocketAddr) -> bool {
        let is_cut = self.contains(address);
        self.packets_dropped.fetch_add(u64::from(is_cut), Ordering::Relaxed);
        is_cut
    }

    pub(crate) fn packets_dropped(&self) -> u64 {
        self.packets_dropped.load(Ordering::Relaxed)
    }
}

struct CutSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    cuts: Cuts,
}

impl fmt::Debug for CutSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl AsyncUdpSocket for CutSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.cuts.drops_packet(&transmit.destination) {
            return Ok(());
        }
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let Poll::Ready(received) = self.socket.poll_recv(cx, buffers, metas) else {
                return Poll::Pending;
            };
            let mut kept = 0;
            for at in 0..received? {
                if !self.cuts.drops_packet(&metas[at].addr) {
                    metas.swap(kept, at);
                    buffers.swap(kept, at);
                    kept += 1;
                }
            }
            if kept > 0 {
                return Poll::Ready(Ok(kept));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

const PORT_PROBES: usize = 3;
const PORT_PROBE_TIME: Duration = Duration::from_millis(50);

/// Whether the host answers with ICMP that no process has the port open.
pub(crate) async fn is_port_closed(own: IpAddr, address: SocketAddr) -> bool {
    let probe = async {
        let socket = tokio::net::UdpSocket::bind((own, 0)).await?;
        socket.connect(address).await?;
        for _ in 0..PORT_PROBES {
            // A single byte is no QUIC packet: a daemon ignores it.
            socket.send(&[0]).await?;
            // The refusal comes back as an error of the next receive.
            if let Ok(received) = timeout(PORT_PROBE_TIME, socket.recv(&mut [0; 1])).await {
                received?;
            }
        }
        Ok::<(), io::Error>(())
    };
    matches!(probe.await, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
}
