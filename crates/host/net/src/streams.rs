//! Byte streams between nodes, each a TCP connection with mutual TLS. QUIC is only a fallback for
//! peers that cannot accept TCP connections, such as those behind NAT. TCP is preferred because
//! QUIC runs on the node's main thread, where bulk data would delay membership probes.
//!
//! After the handshake, the client sends a length-prefixed request and the server acknowledges it
//! with one byte. The rest of the stream is application data.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conduct_io::listener::accept;
use conduct_io::pool::{Pool, PoolLimits};
use conduct_io::tasks::spawn_once;
use conduct_io::tls::NODE_NAME;
use conduct_model::NodeKey;
use quinn::{Connection, RecvStream, SendStream};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_rustls::TlsStream;

use crate::BoxFuture;
use crate::admission::{
    AdmissionList, ConnectionCounts, ConnectionPermit, PeerCredentials, PeerPolicy, Sender,
};
use crate::error::NetError;
use crate::identity::Identity;
use crate::paths::SharedPaths;
use crate::socket::{Partitions, tcp_socket};
use crate::tls::StreamTls;

/// Limits of incoming handshakes, for TCP and QUIC each. The small share also bounds the CPU time
/// that one address can cost, because a stalled handshake keeps its slot until it times out.
pub(crate) const HANDSHAKES: PoolLimits = PoolLimits { slots: 1024, share: 4, reserve: 128 };
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_BYTES_MAX: usize = 128 * 1024;

/// TCP keepalive settings that detect a dead peer on an idle stream after 20 s.
const KEEP_ALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(10))
    .with_interval(Duration::from_secs(2))
    .with_retries(5);

/// How long a dropped QUIC-backed stream keeps its connection open to deliver buffered data.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// The transport underneath a peer stream's TLS session: a TCP connection or a QUIC stream.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Transport for T {}

/// Connects from the IP address of `local`, by which the peer recognizes a member.
pub(crate) async fn over_tcp(
    local: Option<SocketAddr>,
    address: SocketAddr,
) -> io::Result<Box<dyn Transport>> {
    let socket = tcp_socket(address)?;
    if let Some(local) = local {
        socket.bind((local.ip(), 0).into())?;
    }
    configure(socket.connect(address).await?)
}

pub(crate) fn over_quic(
    connection: Connection,
    send: SendStream,
    receive: RecvStream,
) -> Box<dyn Transport> {
    // Dropping the last handle closes the connection and discards unsent data, so hold one until
    // the data is delivered.
    let (drop_guard, dropped) = tokio::sync::oneshot::channel::<()>();
    let delivered = send.stopped();
    spawn_once("peer-stream", async move {
        let _ = dropped.await;
        let _ = timeout(LINGER_TIMEOUT, delivered).await;
        drop(connection);
    });
    Box::new(join(Reader { stream: receive, _drop_guard: drop_guard }, send))
}

struct Reader {
    stream: RecvStream,
    _drop_guard: tokio::sync::oneshot::Sender<()>,
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.stream), cx, buffer)
    }
}

/// An incoming byte stream that another node has opened to this node.
pub struct IncomingStream {
    pub from: Sender,
    pub request: Bytes,
    pub stream: PeerStream,
}

/// An authenticated byte stream to another node.
///
/// Writes must be flushed. Shutting down closes only the write half. If the stream is dropped
/// without a shutdown, the peer gets a read error.
pub struct PeerStream {
    tls: Box<TlsStream<Box<dyn Transport>>>,
    // One per direction, because separate tasks may be reading and writing.
    read_abort: AbortSignal,
    write_abort: AbortSignal,
    /// Set if the peer opened the stream.
    _permit: Option<ConnectionPermit>,
}

/// Aborts I/O on a stream to another node once that node is no longer authorized, or is cut off by
/// a simulated network partition.
struct AbortSignal(Option<BoxFuture<'static, ()>>);

impl AbortSignal {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.0.as_mut().is_some_and(|signal| signal.as_mut().poll(cx).is_pending()) {
            return Ok(());
        }
        self.0 = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the node was removed or partitioned"))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.read_abort.check(cx)?;
        Pin::new(&mut self.tls).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write_abort.check(cx)?;
        Pin::new(&mut self.tls).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_abort.check(cx)?;
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_abort.check(cx)?;
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}

/// Opens a byte stream to a core node, authenticating with this node's certificate. Meant for
/// processes other than the daemon, because they cannot use the daemon's cluster socket.
pub async fn open_stream_as(
    identity: &Identity,
    peer: NodeKey,
    address: SocketAddr,
    request: &[u8],
) -> Result<PeerStream, NetError> {
    let tls = RwLock::new(StreamTls::new(identity)?);
    // `open` verifies the peer's key, which the caller has read from its node's records.
    let admitted = AdmissionList { nodes: [(peer, true)].into(), is_closed: true };
    let policy = PeerPolicy { ca: identity.ca().clone(), revoked: [].into(), admitted };
    let streams = Streams {
        tls,
        policy: watch::Sender::new(policy),
        partitions: Partitions::default(),
        counts: ConnectionCounts::default(),
    };

    let socket = timeout(OPEN_TIMEOUT, over_tcp(None, address)).await;
    let socket = socket.map_err(|_| NetError::timed_out(address, OPEN_TIMEOUT))?;
    let socket = socket.map_err(NetError::unreachable(address))?;
    let mut stream = streams.open(peer, address, socket, request).await?;

    // This process never revokes or partitions peers.
    stream.read_abort = AbortSignal(Some(Box::pin(std::future::pending())));
    stream.write_abort = AbortSignal(Some(Box::pin(std::future::pending())));
    Ok(stream)
}

pub(crate) struct Streams {
    pub(crate) tls: RwLock<StreamTls>,
    pub(crate) policy: watch::Sender<PeerPolicy>,
    pub(crate) partitions: Partitions,
    pub(crate) counts: ConnectionCounts,
}

impl Streams {
    pub(crate) async fn open(
        &self,
        peer: NodeKey,
        address: SocketAddr,
        socket: Box<dyn Transport>,
        request: &[u8],
    ) -> Result<PeerStream, NetError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(NetError::Protocol("a request is too long"));
        }

        let to_error = NetError::unreachable::<io::Error>(address);
        let open = async {
            let name = NODE_NAME.try_into().expect("NODE_NAME is a valid DNS name");
            let tls = self.tls().client.connect(name, socket).await.map_err(&to_error)?.into();
            let credentials = self.admit(&tls)?;
            let actual = credentials.node;
            if actual != peer {
                return Err(NetError::WrongNode { address, expected: peer, actual });
            }

            let mut stream = self.wrap_stream(tls, credentials, Some(address), None);
            let message = [&(request.len() as u32).to_be_bytes(), request].concat();
            stream.write_all(&message).await.map_err(&to_error)?;
            stream.flush().await.map_err(&to_error)?;
            stream.read_u8().await.map_err(&to_error)?;
            Ok(stream)
        };

        let opened = timeout(OPEN_TIMEOUT, Box::pin(open)).await;
        opened.map_err(|_| NetError::timed_out(address, OPEN_TIMEOUT))?
    }

    /// Accepts TCP streams from other nodes forever and sends them to `accepted`. `address_of`
    /// returns a peer's cluster address, which is used to check whether a simulated network
    /// partition blocks the peer.
    pub(crate) async fn accept_all(
        self: Arc<Self>,
        listener: &TcpListener,
        paths: &SharedPaths,
        address_of: impl Fn(NodeKey) -> Option<SocketAddr> + Clone + Send + 'static,
        accepted: mpsc::Sender<IncomingStream>,
    ) {
        let handshakes = Pool::new(HANDSHAKES);
        loop {
            let (socket, client) = accept(listener).await;
            let source = paths.lock().source_of(client);
            let Some(permit) = handshakes.displace(&source) else { continue };

            let streams = Arc::clone(&self);
            let address_of = address_of.clone();
            let accepted = accepted.clone();
            spawn_once("peer-stream", async move {
                let accept = async { streams.accept(configure(socket)?, address_of).await };
                match permit.run(timeout(OPEN_TIMEOUT, accept)).await {
                    // Fails only during shutdown.
                    Some(Ok(Ok(stream))) => drop(accepted.send(stream).await),
                    Some(Ok(Err(error))) => tracing::debug!(%client, %error, "stream rejected"),
                    Some(Err(_)) | None => {
                        tracing::debug!(%client, "stream handshake timed out or was displaced");
                    }
                }
            });
        }
    }

    pub(crate) async fn accept(
        &self,
        socket: Box<dyn Transport>,
        address_of: impl Fn(NodeKey) -> Option<SocketAddr>,
    ) -> io::Result<IncomingStream> {
        let tls = self.tls().server.accept(socket).await?.into();
        let credentials = self.admit(&tls).map_err(io::Error::other)?;
        let sender = Sender { key: credentials.node, is_core: credentials.is_core };
        let permit = self.counts.acquire(sender)?;
        let mut stream = self.wrap_stream(tls, credentials, address_of(sender.key), Some(permit));

        let length = stream.read_u32().await? as usize;
        if length > REQUEST_BYTES_MAX {
            return Err(io::Error::other("the request is too long"));
        }
        let mut request = BytesMut::zeroed(length);
        stream.read_exact(&mut request).await?;

        stream.write_u8(0).await?;
        stream.flush().await?;
        Ok(IncomingStream { from: sender, request: request.freeze(), stream })
    }

    fn tls(&self) -> StreamTls {
        self.tls.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn admit(&self, tls: &TlsStream<Box<dyn Transport>>) -> Result<PeerCredentials, NetError> {
        let policy = self.policy.borrow();
        let credentials =
            policy.authenticate(tls.get_ref().1.peer_certificates().unwrap_or_default())?;
        policy.authorize(credentials).map(|_| credentials)
    }

    fn wrap_stream(
        &self,
        tls: TlsStream<Box<dyn Transport>>,
        peer: PeerCredentials,
        address: Option<SocketAddr>,
        permit: Option<ConnectionPermit>,
    ) -> PeerStream {
        let abort_signal = || {
            let policy = self.policy.subscribe();
            let mut partitions = self.partitions.subscribe();
            AbortSignal(Some(Box::pin(async move {
                tokio::select! {
                    _ = PeerPolicy::wait_for_rejection(policy, peer) => {}
                    _ = partitions.wait_for(|blocked| address.is_some_and(|address| blocked.contains(&address))) => {}
                }
            })))
        };
        PeerStream {
            tls: Box::new(tls),
            read_abort: abort_signal(),
            write_abort: abort_signal(),
            _permit: permit,
        }
    }
}

fn configure(socket: TcpStream) -> io::Result<Box<dyn Transport>> {
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_keepalive(&KEEP_ALIVE)?;
    Ok(Box::new(socket))
}
