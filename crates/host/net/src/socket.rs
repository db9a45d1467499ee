//! The UDP socket below QUIC: its size, its timers, the packets of relays, and the cuts of tests.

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
use crate::paths::{Relayed, SharedPaths, is_relayed, is_stand_in};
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
    paths: Arc<SharedPaths>,
) -> io::Result<Endpoint> {
    // A machine that allows less gives what it allows.
    SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    let runtime = Arc::new(ExactTimers);
    let (socket, cuts) = (runtime.wrap_udp_socket(socket)?, cuts.clone());
    let socket = Arc::new(NodeSocket { socket, cuts, paths, unwrapped: Mutex::default() });
    let mut config = EndpointConfig::default();
    // The first byte tells packets of QUIC from those of relays.
    config.grease_quic_bit(false);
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
    addresses: watch::Sender<SortedSet<SocketAddr>>,
    packets_dropped: Arc<AtomicU64>,
}

impl Cuts {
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
        let is_cut = self.contains(address);
        self.packets_dropped.fetch_add(u64::from(is_cut), Ordering::Relaxed);
        is_cut
    }

    pub(crate) fn packets_dropped(&self) -> u64 {
        self.packets_dropped.load(Ordering::Relaxed)
    }
}

struct NodeSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    cuts: Cuts,
    paths: Arc<SharedPaths>,
    /// Packets of the last read that QUIC has not taken yet.
    unwrapped: Mutex<VecDeque<(RecvMeta, Vec<u8>)>>,
}

impl NodeSocket {
    fn is_cut(&self, address: SocketAddr) -> bool {
        self.cuts.drops_packet(&match is_stand_in(address) {
            true => self.paths.lock().real_address(address),
            false => address,
        })
    }

    /// A packet for which the socket has no room is lost, as anywhere else on its way.
    fn send(&self, destination: SocketAddr, contents: &[u8]) {
        if !self.is_cut(destination) {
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

    /// Returns the packet if it is for QUIC on this node.
    fn unwrap(&self, meta: RecvMeta, packet: &[u8]) -> Option<(RecvMeta, Vec<u8>)> {
        let relayed = match is_relayed(packet) {
            true => self.paths.lock().unwrap(meta.addr, packet, Instant::now())?,
            false => Relayed::Deliver(meta.addr, packet.to_vec()),
        };
        match relayed {
            Relayed::PassOn(to, packet) => {
                self.send(to, &packet);
                None
            }
            Relayed::Deliver(addr, packet) => {
                let meta = RecvMeta { addr, len: packet.len(), stride: packet.len(), ..meta };
                (!packet.is_empty() && !self.is_cut(addr)).then_some((meta, packet))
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
        if self.is_cut(destination) {
            return Ok(());
        } else if !is_stand_in(destination) {
            return self.socket.try_send(transmit);
        }
        let (header, relays) = self.paths.lock().wrap(destination, Instant::now());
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
        let mut unwrapped = self.unwrapped.lock().unwrap_or_else(PoisonError::into_inner);
        let mut kept = 0;
        if unwrapped.is_empty() {
            for at in 0..std::task::ready!(self.socket.poll_recv(cx, buffers, metas))? {
                let meta = metas[at];
                if self.cuts.drops_packet(&meta.addr) {
                    continue;
                }
                // The kernel joins the packets of one sender.
                let packets = buffers[at][..meta.len].chunks(meta.stride.max(1));
                if packets.clone().any(is_relayed) {
                    unwrapped.extend(packets.filter_map(|it| self.unwrap(meta, it)));
                } else {
                    metas.swap(kept, at);
                    buffers.swap(kept, at);
                    kept += 1;
                }
            }
        }
        while kept < buffers.len()
            && let Some((meta, packet)) = unwrapped.pop_front()
        {
            buffers[kept][..packet.len()].copy_from_slice(&packet);
            metas[kept] = meta;
            kept += 1;
        }
        if kept == 0 {
            // More may wait, but a busy relay must not keep the node from its thread.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(kept))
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
