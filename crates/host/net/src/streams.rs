//! Byte streams between nodes: each is a TCP connection with mutual TLS. QUIC is handled on the node's
//! own thread, where bulk data would delay probes. So it takes the place of TCP only for a peer that
//! accepts no such connection, as behind NAT.
//!
//! After the handshake the client sends a request with its length, and the server confirms it with one
//! byte. All that follows belongs to the callers.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conduct_io::tasks::spawn_once;
use conduct_io::tls::NODE_NAME;
use conduct_model::NodeKey;
use quinn::{Connection, RecvStream, SendStream};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, join};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsStream;

use crate::BoxFuture;
use crate::admission::{Admitted, Gate, Proof, Sender};
use crate::error::NetError;
use crate::identity::Identity;
use crate::socket::Cuts;
use crate::tls::StreamTls;

/// Beyond this, the oldest handshake is given up. So strangers who stay silent keep no node out.
const HANDSHAKES_MAX: usize = 256;
pub(crate) const OPEN_TIME_MAX: Duration = Duration::from_secs(5);
const REQUEST_BYTES_MAX: usize = 128 * 1024;
/// Pause after the kernel had no file descriptor left for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An idle stream to a dead machine fails after 20 s.
const KEEP_ALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(10))
    .with_interval(Duration::from_secs(2))
    .with_retries(5);

/// How long the last bytes of a stream over QUIC may take after it was dropped.
const LAST_BYTES_TIME_MAX: Duration = Duration::from_secs(60);

/// What TLS runs over.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Transport for T {}

pub(crate) async fn over_tcp(address: SocketAddr) -> io::Result<Box<dyn Transport>> {
    configure(TcpStream::connect(address).await?)
}

pub(crate) fn over_quic(
    connection: Connection,
    (send, receive): (SendStream, RecvStream),
) -> Box<dyn Transport> {
    // A connection ends with its last handle, whatever it has not sent yet.
    let (is_alive, dropped) = tokio::sync::oneshot::channel::<()>();
    let delivered = send.stopped();
    spawn_once("peer-stream", async move {
        let _ = dropped.await;
        let _ = timeout(LAST_BYTES_TIME_MAX, delivered).await;
        drop(connection);
    });
    Box::new(join(Reader { stream: receive, _is_alive: is_alive }, send))
}

struct Reader {
    stream: RecvStream,
    _is_alive: tokio::sync::oneshot::Sender<()>,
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

/// A stream that a peer has opened.
pub struct IncomingStream {
    pub from: Sender,
    pub request: Bytes,
    pub stream: PeerStream,
}

/// Writes need a flush. A shutdown closes only the own direction. If the stream is dropped without
/// one, the peer reads an error.
pub struct PeerStream {
    tls: Box<TlsStream<Box<dyn Transport>>>,
    // One for each direction, because two tasks may wait.
    reading: Permission,
    writing: Permission,
}

/// Ends when the peer is refused or cut off.
struct Permission(Option<BoxFuture<'static, ()>>);

impl Permission {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.0.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_pending()) {
            return Ok(());
        }
        self.0 = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the node was removed or cut off"))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.reading.check(cx)?;
        Pin::new(&mut self.tls).poll_read(cx, buffer)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writing.check(cx)?;
        Pin::new(&mut self.tls).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writing.check(cx)?;
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writing.check(cx)?;
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}

/// Opens a stream to a core node, for a process that has the identity of a node, but not its ports.
pub async fn open_stream_as(
    identity: &Identity,
    peer: NodeKey,
    address: SocketAddr,
    request: &[u8],
) -> Result<PeerStream, NetError> {
    let tls = RwLock::new(StreamTls::new(identity)?);
    // `open` checks the key, and the caller has it from the records of its node.
    let admitted = Admitted { nodes: [(peer, true)].into(), is_closed: true };
    let gate = Gate { authority: identity.authority().clone(), revoked: [].into(), admitted };
    let streams = Streams { tls, gate: watch::Sender::new(gate), cuts: Cuts::default() };
    let socket = timeout(OPEN_TIME_MAX, over_tcp(address)).await.map_err(io::Error::from);
    let socket = socket.flatten().map_err(NetError::unreachable(address))?;
    let mut stream = streams.open((peer, address), socket, request).await?;
    // Nothing in such a process revokes or cuts off a peer.
    stream.reading = Permission(Some(Box::pin(std::future::pending())));
    stream.writing = Permission(Some(Box::pin(std::future::pending())));
    Ok(stream)
}

pub(crate) struct Streams {
    pub(crate) tls: RwLock<StreamTls>,
    pub(crate) gate: watch::Sender<Gate>,
    pub(crate) cuts: Cuts,
}

impl Streams {
    pub(crate) async fn open(
        &self,
        (peer, address): (NodeKey, SocketAddr),
        socket: Box<dyn Transport>,
        request: &[u8],
    ) -> Result<PeerStream, NetError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(NetError::Protocol("a request is too long"));
        }
        let failed = NetError::unreachable::<io::Error>(address);
        let open = async {
            let name = NODE_NAME.try_into().expect("it is a host name");
            let tls = self.tls().client.connect(name, socket).await.map_err(&failed)?.into();
            let proof = self.admit(&tls)?;
            let actual = proof.node;
            if actual != peer {
                return Err(NetError::WrongNode { address, expected: peer, actual });
            }
            let mut stream = self.guard(tls, proof, Some(address));
            let message = [&(request.len() as u32).to_be_bytes(), request].concat();
            stream.write_all(&message).await.map_err(&failed)?;
            stream.flush().await.map_err(&failed)?;
            stream.read_u8().await.map_err(&failed)?;
            Ok(stream)
        };
        let opened = timeout(OPEN_TIME_MAX, Box::pin(open)).await;
        opened.map_err(|_| NetError::unreachable(address)("no answer to a stream"))?
    }

    /// Never returns. `address_of` knows the cluster addresses of peers, by which they are cut off.
    pub(crate) async fn accept_all(
        self: Arc<Self>,
        listener: &TcpListener,
        address_of: impl Fn(NodeKey) -> Option<SocketAddr> + Clone + Send + 'static,
        accepted: mpsc::Sender<IncomingStream>,
    ) {
        let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
        loop {
            let (socket, caller) = match listener.accept().await {
                Ok(connection) => connection,
                Err(error) => {
                    tracing::warn!(%error, "could not accept a stream, trying again");
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() == HANDSHAKES_MAX
                && let Some(oldest) = handshakes.pop_front()
            {
                oldest.abort();
            }
            let (streams, address_of, accepted) =
                (Arc::clone(&self), address_of.clone(), accepted.clone());
            handshakes.push_back(spawn_once("peer-stream", async move {
                let accept = async { streams.accept(configure(socket)?, address_of).await };
                match timeout(OPEN_TIME_MAX, accept).await {
                    // Fails only when the daemon ends.
                    Ok(Ok(stream)) => drop(accepted.send(stream).await),
                    Ok(Err(error)) => tracing::debug!(%caller, %error, "stream refused"),
                    Err(_) => tracing::debug!(%caller, "stream not opened in time"),
                }
            }));
        }
    }

    pub(crate) async fn accept(
        &self,
        socket: Box<dyn Transport>,
        address_of: impl Fn(NodeKey) -> Option<SocketAddr>,
    ) -> io::Result<IncomingStream> {
        let tls = self.tls().server.accept(socket).await?.into();
        let proof = self.admit(&tls).map_err(io::Error::other)?;
        let sender = Sender { key: proof.node, is_core: proof.is_core };
        let mut stream = self.guard(tls, proof, address_of(sender.key));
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

    fn admit(&self, tls: &TlsStream<Box<dyn Transport>>) -> Result<Proof, NetError> {
        let gate = self.gate.borrow();
        let proof = gate.examine(tls.get_ref().1.peer_certificates().unwrap_or_default())?;
        gate.check(proof).map(|_| proof)
    }

    fn guard(
        &self,
        tls: TlsStream<Box<dyn Transport>>,
        peer: Proof,
        address: Option<SocketAddr>,
    ) -> PeerStream {
        let permission = || {
            let (gate, mut cuts) = (self.gate.subscribe(), self.cuts.subscribe());
            Permission(Some(Box::pin(async move {
                tokio::select! {
                    _ = Gate::wait_for_refusal(gate, peer) => {}
                    _ = cuts.wait_for(|all| address.is_some_and(|it| all.contains(&it))) => {}
                }
            })))
        };
        PeerStream { tls: Box::new(tls), reading: permission(), writing: permission() }
    }
}

fn configure(socket: TcpStream) -> io::Result<Box<dyn Transport>> {
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_keepalive(&KEEP_ALIVE)?;
    Ok(Box::new(socket))
}
