//! The UDP socket underneath QUIC: buffer sizing, timers, relay encapsulation and simulated
//! partitions.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use conduct_model::SortedSet;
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
use crate::paths::{RelayAction, SharedPaths, is_relayed, is_virtual_address};
use crate::tls::MTU_BYTES_MAX;

/// Size of the UDP receive buffer, which archive transfers share with failure detection probes. At
/// the kernel's default size, a transfer would fill it within a millisecond and probes would be
/// dropped.
const RECEIVE_BUFFER_BYTES: usize = 2 * 1024 * 1024;

const BACKLOG_CONNECTIONS: u32 = 1024;
/// Maximum number of bind attempts for port 0, since the UDP port that the kernel picks may be in
/// use for TCP.
const BIND_ATTEMPTS_MAX: usize = 16;

/// Binds a UDP socket and a TCP listener to the same port number.
pub(crate) fn bind(address: SocketAddr) -> Result<(std::net::UdpSocket, TcpListener), NetError> {
    let bind_error = |protocol| move |source| NetError::Bind { protocol, address, source };
    let listen = |address| {
        let socket = tcp_socket(address)?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG_CONNECTIONS)
    };

    let mut attempts = 1;
    loop {
        let udp = std::net::UdpSocket::bind(address).map_err(bind_error("udp"))?;
        match udp.local_addr().and_then(listen) {
            Err(_) if address.port() == 0 && attempts < BIND_ATTEMPTS_MAX => attempts += 1,
            tcp => return Ok((udp, tcp.map_err(bind_error("tcp"))?)),
        }
    }
}

pub(crate) fn tcp_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

pub(crate) fn open_endpoint(
    socket: std::net::UdpSocket,
    server: ServerConfig,
    partitions: &Partitions,
    paths: Arc<SharedPaths>,
) -> io::Result<Endpoint> {
    // The kernel silently caps the size at its configured maximum.
    SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    let runtime = Arc::new(ExactTimers);
    let socket = runtime.wrap_udp_socket(socket)?;
    let partitions = partitions.clone();
    let socket = Arc::new(NodeSocket { socket, partitions, paths, pending: Mutex::default() });

    let mut config = EndpointConfig::default();
    // The first byte distinguishes QUIC packets from relay packets, so the QUIC bit must stay set.
    config.grease_quic_bit(false);
    config.max_udp_payload_size(MTU_BYTES_MAX).expect("MTU_BYTES_MAX is above the QUIC minimum");
    Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)
}

/// A Tokio runtime adapter for QUIC that avoids needless wakeups. QUIC connections postpone their
/// timer on every ack, but a Tokio timer that is reset still wakes the process at its old deadline.
/// This adapter creates a new timer instead.
#[derive(Debug)]
struct ExactTimers;

impl Runtime for ExactTimers {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer(Box::pin(sleep_until(deadline.into()))))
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
    fn reset(self: Pin<&mut Self>, deadline: Instant) {
        self.get_mut().0 = Box::pin(sleep_until(deadline.into()));
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Future::poll(self.get_mut().0.as_mut(), cx)
    }
}

/// Addresses whose packets are dropped in both directions, to simulate a network partition on one
/// machine without root. Higher layers see the same behavior as with a real link failure.
#[derive(Clone, Default, Debug)]
pub(crate) struct Partitions {
    addresses: watch::Sender<SortedSet<SocketAddr>>,
    packets_dropped: Arc<AtomicU64>,
}

impl Partitions {
    pub(crate) fn set(&self, addresses: SortedSet<SocketAddr>) {
        self.addresses.send_replace(addresses);
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<SortedSet<SocketAddr>> {
        self.addresses.subscribe()
    }

    pub(crate) fn contains(&self, address: &SocketAddr) -> bool {
        self.addresses.borrow().contains(address)
    }

    fn drops_packet(&self, address: &SocketAddr) -> bool {
        let is_partitioned = self.contains(address);
        self.packets_dropped.fetch_add(u64::from(is_partitioned), Ordering::Relaxed);
        is_partitioned
    }

    pub(crate) fn packets_dropped(&self) -> u64 {
        self.packets_dropped.load(Ordering::Relaxed)
    }
}

struct NodeSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    partitions: Partitions,
    paths: Arc<SharedPaths>,
    /// Received packets that have not been passed to QUIC yet. Any relay headers are already
    /// stripped.
    pending: Mutex<VecDeque<(RecvMeta, Vec<u8>)>>,
}

impl NodeSocket {
    fn is_partitioned(&self, address: SocketAddr) -> bool {
        self.partitions.drops_packet(&if is_virtual_address(address) {
            self.paths.lock().real_address(address)
        } else {
            address
        })
    }

    /// Sends a packet on a best-effort basis. The packet is dropped if the socket buffer is full.
    fn send(&self, destination: SocketAddr, contents: &[u8]) {
        if !self.is_partitioned(destination) {
            let (ecn, segment_size, src_ip) = Default::default();
            let _ = self.socket.try_send(&Transmit {
                destination,
                ecn,
                contents,
                segment_size,
                src_ip,
            });
        }
    }

    /// Strips any relay header from a packet. Returns the packet if it is for the local QUIC
    /// endpoint, and otherwise forwards or drops it.
    fn decapsulate(&self, meta: RecvMeta, packet: &[u8]) -> Option<(RecvMeta, Vec<u8>)> {
        let action = if is_relayed(packet) {
            self.paths.lock().decapsulate(meta.addr, packet, Instant::now())?
        } else {
            RelayAction::Deliver(meta.addr, packet.to_vec())
        };

        match action {
            RelayAction::Forward(to, packet) => {
                self.send(to, &packet);
                None
            }
            RelayAction::Deliver(addr, packet) => {
                let meta = RecvMeta { addr, len: packet.len(), stride: packet.len(), ..meta };
                (!packet.is_empty() && !self.is_partitioned(addr)).then_some((meta, packet))
            }
        }
    }
}

impl fmt::Debug for NodeSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl AsyncUdpSocket for NodeSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Transmit { destination, contents, segment_size, .. } = *transmit;
        if self.is_partitioned(destination) {
            return Ok(());
        } else if !is_virtual_address(destination) {
            return self.socket.try_send(transmit);
        }

        let (header, relays) = self.paths.lock().route_via_relay(destination, Instant::now());
        for packet in contents.chunks(segment_size.unwrap_or(contents.len()).max(1)) {
            let packet = [&header, packet].concat();
            relays.iter().for_each(|relay| self.send(*relay, &packet));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let mut count = 0;

        if pending.is_empty() {
            for index in 0..std::task::ready!(self.socket.poll_recv(cx, buffers, metas))? {
                let meta = metas[index];
                if self.partitions.drops_packet(&meta.addr) {
                    continue;
                }
                // With GRO, one buffer can hold several packets from the same sender.
                let packets = buffers[index][..meta.len].chunks(meta.stride.max(1));
                if packets.clone().any(is_relayed) {
                    pending.extend(packets.filter_map(|packet| self.decapsulate(meta, packet)));
                } else {
                    metas.swap(count, index);
                    buffers.swap(count, index);
                    count += 1;
                }
            }
        }

        while count < buffers.len()
            && let Some((meta, packet)) = pending.pop_front()
        {
            buffers[count][..packet.len()].copy_from_slice(&packet);
            metas[count] = meta;
            count += 1;
        }

        if count == 0 {
            // More packets may be waiting, but yield so that relay traffic does not starve the
            // node's thread.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(count))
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
const PORT_PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// Returns whether the host responds to UDP probes with ICMP port unreachable.
pub(crate) async fn is_port_closed(local: IpAddr, address: SocketAddr) -> bool {
    let probe = async {
        let socket = tokio::net::UdpSocket::bind((local, 0)).await?;
        socket.connect(address).await?;
        for _ in 0..PORT_PROBES {
            // A single byte is not a valid QUIC packet, so a running daemon ignores it.
            socket.send(&[0]).await?;
            // The ICMP error surfaces on the next receive.
            if let Ok(received) = timeout(PORT_PROBE_TIMEOUT, socket.recv(&mut [0; 1])).await {
                received?;
            }
        }
        Ok::<(), io::Error>(())
    };

    matches!(probe.await, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
}
