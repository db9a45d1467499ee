//! This node's end of the network: its port, the connections with its peers, and the frames,
//! datagrams and requests that travel over them.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conduct_io::tasks::{spawn_once, supervise, supervised};
use conduct_io::tls::{CORE_NAME, NODE_NAME};
use conduct_model::{Digest, NodeKey, SortedMap, SortedSet};
use quinn::crypto::rustls::HandshakeData;
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, Incoming, RecvStream, SendStream,
    WriteError,
};
use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::BoxFuture;
use crate::admission::{Admitted, Gate, Proof, Sender};
use crate::archives::{self, ArchiveReader, ArchiveSource, Archives, Pace};
use crate::error::{
    DONE, NO_CERTIFICATE, NOT_ADMITTED, NetError, REPLACED, REVOKED, STUCK, WRONG_NODE,
};
use crate::identity::{Identity, is_core, node_of};
use crate::join::{self, JoinHandler};
use crate::paths::{Neighbour, OtherAddresses, Path, SharedPaths, is_stand_in};
use crate::socket::{self, Cuts};
use crate::streams::{IncomingStream, OPEN_TIME_MAX, PeerStream, Streams, over_quic, over_tcp};
use crate::tls::{self, Clients, StreamTls};

/// Handshakes under way at once.
const HANDSHAKES_MAX: usize = 64;

/// With so many handshakes under way, an address has to be validated by a Retry packet before it
/// gets one. Otherwise packets with forged senders would take the places of nodes.
const UNVALIDATED_HANDSHAKES_MAX: usize = 16;

const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(2);

/// The head starts of better paths. A lost first packet is repeated after 300 ms.
const OTHER_PATH_DELAY: Duration = Duration::from_millis(200);
const RELAYED_PATH_DELAY: Duration = Duration::from_millis(700);
/// While a connection is not on the best path, the better ones are tried again. The pause doubles from
/// the first to the second of these. NAT forgets an attempt after 30 s, and both ends must get through.
const IMPROVE_PAUSE_MIN: Duration = Duration::from_millis(200);
const IMPROVE_PAUSE_MAX: Duration = Duration::from_secs(20);
/// After so long without an answer over TCP, a stream uses QUIC. The kernel tries again after 1 s.
const TCP_CONNECT_TIME_MAX: Duration = Duration::from_millis(1500);

/// Two nodes that connect to each other at once make two; one more comes while an old one dies.
const CONNECTIONS_PER_PEER_MAX: usize = 3;

/// The pause between attempts to connect doubles from the first to the second of these.
const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(100);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_millis(500);

/// How long a closing endpoint waits for its peers to take the last frames, and then the close.
const CLOSE_TIME_MAX: Duration = Duration::from_millis(200);

/// Frames that wait for a peer to take them.
const FRAMES_WAITING_MAX: usize = 256;
const FRAME_BYTES_MAX: usize = 1024 * 1024;
/// The connection of a peer that does not take a frame for so long is closed.
const FRAME_TIME_MAX: Duration = Duration::from_secs(10);
const FRAME_LENGTH_BYTES: usize = 4;

/// How long frames that arrived before the end of their connection may wait for a full queue.
const LAST_FRAMES_TIME_MAX: Duration = Duration::from_secs(1);

/// The longest request names every instance of a bundle on a node, and how far its log was read.
const REQUEST_BYTES_MAX: usize = 128 * 1024;
const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(5);

/// Streams that wait for [`Net::accept_stream`].
const STREAMS_WAITING_MAX: usize = 64;

/// How often round trips are measured while archives are sent.
const PACE_INTERVAL: Duration = Duration::from_millis(100);

pub struct Config {
    /// The address of this node's cluster port.
    pub bind: SocketAddr,
    pub identity: Identity,
    /// What [`Net::other_addresses`] had before the node restarted.
    pub other_addresses: OtherAddresses,
    /// See [`Net::set_revoked`].
    pub revoked: SortedSet<NodeKey>,
    /// See [`Net::set_admitted`].
    pub admitted: Admitted,
    pub archives: Arc<dyn ArchiveSource>,
    /// Without one, nobody joins through this node.
    pub join_handler: Option<Arc<dyn JoinHandler>>,
    pub request_handler: Arc<dyn RequestHandler>,
    /// Handles packets. Best the runtime of the thread that takes the events: a probe is then
    /// answered without a change of threads. Everything slower runs where [`Net::open`] is called.
    pub packet_runtime: Handle,
}

/// Answers the requests of peers.
pub trait RequestHandler: Send + Sync + 'static {
    fn respond(&self, from: Sender, request: Bytes) -> BoxFuture<'_, Bytes>;
}

#[derive(Debug)]
pub enum NetEvent {
    Datagram {
        from: Sender,
        bytes: Bytes,
    },
    /// A whole frame of the peer's ordered stream.
    Frame {
        from: Sender,
        bytes: Bytes,
    },
    /// No node of this cluster answered at an address given to [`Net::dial`].
    DialFailed {
        address: SocketAddr,
    },
    Link {
        peer: NodeKey,
        state: LinkState,
    },
    /// A core node has closed its connection, because this node was removed from the cluster.
    Revoked,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkState {
    /// An attempt to connect is under way: silence means nothing yet.
    Connecting,
    /// Datagrams and frames flow. The peer is at this address, for this node or for their relay.
    Connected(SocketAddr),
    /// The last connection is gone.
    Lost,
}

/// Clones share the port and the connections.
#[derive(Clone)]
pub struct Net {
    shared: Arc<Shared>,
}

struct Shared {
    endpoint: Endpoint,
    own: NodeKey,
    clients: RwLock<Clients>,
    gate: watch::Sender<Gate>,
    events: mpsc::Sender<NetEvent>,
    peers: Mutex<SortedMap<NodeKey, Peer>>,
    archives: Archives,
    join_handler: Option<Arc<dyn JoinHandler>>,
    request_handler: Arc<dyn RequestHandler>,
    packet_runtime: Handle,
    /// For everything that may take longer than a packet does.
    worker_runtime: Handle,
    cuts: Cuts,
    paths: Arc<SharedPaths>,
    streams: Arc<Streams>,
    accepted_streams: mpsc::WeakSender<IncomingStream>,
    incoming_streams: tokio::sync::Mutex<mpsc::Receiver<IncomingStream>>,
    closing: Notify,
}

#[derive(Default)]
struct Peer {
    /// Whether the connection stays open even when there is nothing to send.
    is_kept: bool,
    is_connecting: bool,
    /// The log says once that the peer has refused this node.
    has_refused: bool,
    /// Each with the address that its handshake has proved. QUIC believes a later one at once.
    connections: Vec<(Connection, mpsc::Sender<Bytes>, SocketAddr)>,
    frames_waiting: VecDeque<Bytes>,
}

impl Peer {
    /// The newest connection that is not known to be dead.
    fn connection(&self) -> Option<&(Connection, mpsc::Sender<Bytes>, SocketAddr)> {
        let mut newest_first = self.connections.iter().rev();
        newest_first.find(|(connection, ..)| connection.close_reason().is_none())
    }

    fn needs_connection(&self) -> bool {
        (self.is_kept || !self.frames_waiting.is_empty()) && self.connection().is_none()
    }

    /// Whether the caller has to begin to connect now. No second caller is told so.
    fn begin_connecting(&mut self) -> bool {
        let begins = !self.is_connecting && self.needs_connection();
        self.is_connecting |= begins;
        begins
    }
}

/// What the node uses.
impl Net {
    /// Opens the port and accepts peers. Everything that happens is sent to `events`.
    pub fn open(config: Config, events: mpsc::Sender<NetEvent>) -> Result<Net, NetError> {
        let worker_runtime = Handle::current();
        let packet_runtime = config.packet_runtime.clone();
        let (udp, tcp) = socket::bind(config.bind)?;
        // The socket, its timers and tasks belong to the runtime that is entered when they are made.
        let _entered = packet_runtime.enter();
        let cuts = Cuts::default();
        let server = tls::server(&config.identity)?;
        let paths = Arc::new(SharedPaths::new(config.bind, config.other_addresses));
        let endpoint = socket::open_endpoint(udp, server, &cuts, Arc::clone(&paths));
        let gate = watch::Sender::new(Gate {
            authority: config.identity.authority().clone(),
            revoked: config.revoked,
            admitted: config.admitted,
        });
        let tls = RwLock::new(StreamTls::new(&config.identity)?);
        let streams = Arc::new(Streams { tls, gate: gate.clone(), cuts: cuts.clone() });
        let (accepted, incoming_streams) = mpsc::channel(STREAMS_WAITING_MAX);
        let shared = Arc::new(Shared {
            endpoint: endpoint.map_err(|source| NetError::Bind {
                protocol: "udp",
                address: config.bind,
                source,
            })?,
            own: config.identity.node(),
            clients: RwLock::new(Clients::new(&config.identity)?),
            gate,
            events,
            peers: Mutex::default(),
            archives: Archives { source: config.archives, pace: Pace::default() },
            join_handler: config.join_handler,
            request_handler: config.request_handler,
            packet_runtime: config.packet_runtime,
            worker_runtime,
            cuts,
            paths,
            streams,
            accepted_streams: accepted.downgrade(),
            incoming_streams: incoming_streams.into(),
            closing: Notify::new(),
        });
        let net = Net { shared };
        supervise("peer-connections", net.clone(), Net::accept_connections);
        supervise("round-trips", net.clone(), Net::measure_round_trips);
        net.shared.worker_runtime.spawn(net.clone().accept_streams(tcp, accepted));
        Ok(net)
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    /// Uses another certificate of the same node in all handshakes from now on. Open connections
    /// stay: they were proven when they were made.
    pub fn use_certificate(&self, identity: &Identity) -> Result<(), NetError> {
        let (clients, server) = (Clients::new(identity)?, tls::server(identity)?);
        *self.shared.streams.tls.write().unwrap_or_else(PoisonError::into_inner) =
            StreamTls::new(identity)?;
        let mut current = self.shared.clients.write().unwrap_or_else(PoisonError::into_inner);
        *current = clients;
        self.shared.endpoint.set_server_config(Some(server));
        self.shared.gate.send_modify(|gate| gate.authority = identity.authority().clone());
        Ok(())
    }

    /// Closes the connections with these nodes, and refuses them in every handshake.
    pub fn set_revoked(&self, nodes: SortedSet<NodeKey>) {
        if self.shared.gate.borrow().revoked != nodes {
            self.shared.gate.send_modify(|gate| gate.revoked = nodes);
        }
    }

    /// Closes the connections with all other nodes, and refuses them in every handshake.
    pub fn set_admitted(&self, admitted: Admitted) {
        if self.shared.gate.borrow().admitted != admitted {
            self.shared.gate.send_modify(|gate| gate.admitted = admitted);
        }
    }

    /// Sends a request to the [`JoinHandler`] of a core node. This works with an expired certificate.
    pub async fn request_certificate(
        &self,
        address: SocketAddr,
        request: &[u8],
    ) -> Result<Vec<u8>, NetError> {
        let client = self.clients().renewal.clone();
        let connecting = self.shared.endpoint.connect_with(client, address, CORE_NAME);
        let connection = join::connect(connecting, address).await?;
        self.admit(&connection)?;
        join::ask(&connection, request).await
    }

    /// Sets the address that a peer binds.
    pub fn set_address(&self, peer: NodeKey, address: SocketAddr) {
        self.shared.paths.lock().set_listed(peer, address);
    }

    /// Where a peer was last reached without a relay, or else the address that it binds.
    pub fn address_of(&self, peer: NodeKey) -> Result<SocketAddr, NetError> {
        self.shared.paths.lock().address(peer).ok_or(NetError::UnknownAddress(peer))
    }

    pub fn other_addresses(&self) -> watch::Receiver<OtherAddresses> {
        self.shared.paths.lock().others.subscribe()
    }

    /// Keeps a connection to a peer open from now on, and opens it again whenever it is lost. Other
    /// peers are connected when there is a frame for them, and closed when they are idle.
    pub fn keep(&self, key: NodeKey) {
        let mut peers = self.peers();
        let peer = peers.entry(key).or_default();
        peer.is_kept = true;
        if peer.begin_connecting() {
            self.shared.packet_runtime.spawn(self.clone().connect(key));
        }
    }

    /// Lets the connection to a peer close when it is idle.
    pub fn release(&self, key: NodeKey) {
        if let Some(peer) = self.peers().get_mut(&key) {
            peer.is_kept = false;
        }
    }

    /// Connects to an address once, without knowing which node is there. Answered by
    /// [`LinkState::Connected`] or [`NetEvent::DialFailed`].
    pub fn dial(&self, address: SocketAddr) {
        let net = self.clone();
        self.shared.packet_runtime.spawn(async move {
            let client = net.clients().node.clone();
            match net.connect_to_any(client, address).await {
                Ok((_, peer)) if peer == net.shared.own => {
                    tracing::debug!(%address, "address is the node's own");
                }
                Ok((connection, peer)) => net.add_connection(peer, connection),
                Err(error) => {
                    tracing::debug!(%address, %error, "address not connected");
                    // Fails only when the daemon ends.
                    let _ = net.shared.events.send(NetEvent::DialFailed { address }).await;
                }
            }
        });
    }

    /// Sends a datagram over an open connection, or not at all.
    pub fn send_datagram(&self, to: NodeKey, bytes: Bytes) {
        let sent = self.connection(to).map(|connection| connection.send_datagram(bytes));
        if !matches!(sent, Some(Ok(()))) {
            tracing::debug!(peer = %to.short(), "datagram not sent");
        }
    }

    /// Sends a frame after the frames before it, and connects to the peer if necessary. A frame can
    /// still be lost with its connection: callers that need an answer ask again.
    pub fn send_frame(&self, to: NodeKey, bytes: Bytes) {
        if bytes.len() > FRAME_BYTES_MAX {
            tracing::error!(peer = %to.short(), bytes = bytes.len(), "frame too long to send");
            return;
        }
        let mut peers = self.peers();
        let peer = peers.entry(to).or_default();
        if let Some((_, frames, _)) = peer.connection() {
            if frames.try_send(bytes).is_err() {
                tracing::debug!(peer = %to.short(), "frame dropped: too many wait for the peer");
            }
            return;
        }
        if peer.frames_waiting.len() == FRAMES_WAITING_MAX {
            peer.frames_waiting.pop_front();
            tracing::debug!(peer = %to.short(), "frame dropped: too many wait for a connection");
        }
        peer.frames_waiting.push_back(bytes);
        if peer.begin_connecting() {
            self.shared.packet_runtime.spawn(self.clone().connect(to));
        }
    }

    /// Sends a request to a peer and waits for the response of its [`RequestHandler`].
    pub async fn request(&self, peer: NodeKey, request: Bytes) -> Result<Bytes, NetError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(NetError::Protocol("a request is too long"));
        }
        let client = self.clients().node.clone();
        let connection = match self.connection(peer) {
            Some(connection) => connection,
            None => self.connect_to(client, peer, Path::Relayed).await?,
        };
        let address = self.real_address(&connection);
        let exchange = async {
            let (mut send, mut receive) =
                connection.open_bi().await.map_err(NetError::unreachable(address))?;
            send.write_all(&request).await.map_err(NetError::unreachable(address))?;
            // Fails only where the connection is gone, which the response shows as well.
            let _ = send.finish();
            let response = receive.read_to_end(RESPONSE_BYTES_MAX).await;
            response.map(Bytes::from).map_err(NetError::unreachable(address))
        };
        timeout(RESPONSE_TIME_MAX, exchange)
            .await
            .map_err(|_| NetError::unreachable(address)("no answer"))?
    }

    /// Opens a byte stream. The peer gets it with the request from [`Net::accept_stream`].
    pub async fn open_stream(&self, peer: NodeKey, request: Bytes) -> Result<PeerStream, NetError> {
        let (streams, address) = (&self.shared.streams, self.address_of(peer)?);
        let open = self.connection(peer).map(|it| it.remote_address());
        if !open.is_some_and(is_stand_in) {
            let is_only_way =
                open.is_none() && self.shared.paths.lock().path(peer, address) == Path::Listed;
            let socket = timeout(TCP_CONNECT_TIME_MAX, over_tcp(address)).await;
            match socket.map_err(io::Error::from).flatten() {
                Ok(socket) => match streams.open((peer, address), socket, &request).await {
                    // At this site, or behind the same gateway, another node has that address.
                    Err(NetError::WrongNode { .. }) if self.has_choice(peer) => {}
                    opened => return opened,
                },
                Err(why) if why.kind() == io::ErrorKind::ConnectionRefused && is_only_way => {
                    return Err(NetError::unreachable(address)(why));
                }
                Err(_) => {}
            }
        }
        let client = self.clients().stream.clone();
        let connection = self.connect_beside(client, peer).await?;
        let ends = connection.open_bi().await.map_err(NetError::unreachable(address))?;
        streams.open((peer, address), over_quic(connection, ends), &request).await
    }

    /// The next stream that a peer has opened; `None` after [`Net::close`].
    pub async fn accept_stream(&self) -> Option<IncomingStream> {
        self.shared.incoming_streams.lock().await.recv().await
    }

    /// Reads an archive of a peer from `offset` on.
    pub async fn fetch(
        &self,
        peer: NodeKey,
        archive: Digest,
        offset: u64,
    ) -> Result<ArchiveReader, NetError> {
        let client = self.clients().archive.clone();
        let connection = self.connect_beside(client, peer).await?;
        let reader = archives::request(connection.clone(), archive, offset).await?;
        self.close_when_refused(connection);
        Ok(reader)
    }

    /// Whether the kernel of the peer's machine says that no process has the peer's port open. `false`
    /// means nothing: the daemon may run, the machine may be off, or the network cut.
    pub async fn is_port_closed(&self, peer: NodeKey) -> bool {
        // Without a direct path, the answer would come from a gateway or from another machine.
        let is_relayed = self.connection(peer).is_some_and(|it| is_stand_in(it.remote_address()));
        let address = self.shared.paths.lock().address_with_own_port(peer);
        match (self.address(), address) {
            (Ok(own), Some(address)) if !is_relayed && !self.shared.cuts.contains(&address) => {
                socket::is_port_closed(own.ip(), address).await
            }
            _ => false,
        }
    }

    /// Drops all packets from and to these addresses, below QUIC, until the next call.
    pub fn cut(&self, addresses: SortedSet<SocketAddr>) {
        self.shared.cuts.set(addresses);
    }

    pub fn packets_cut(&self) -> u64 {
        self.shared.cuts.packets_dropped()
    }

    /// Delivers the last frames and tells all peers that this node closes, as far as they take it in
    /// time.
    pub async fn close(&self) {
        self.shared.closing.notify_one();
        // Without a sender of frames each connection closes once its peer has those that were taken.
        for peer in self.peers().values_mut() {
            *peer = Peer::default();
        }
        let _ = timeout(CLOSE_TIME_MAX, self.shared.endpoint.wait_idle()).await;
        self.shared.endpoint.close(DONE, b"closing");
        let _ = timeout(CLOSE_TIME_MAX, self.shared.endpoint.wait_idle()).await;
    }
}

/// What is known of peers.
impl Net {
    fn peers(&self) -> MutexGuard<'_, SortedMap<NodeKey, Peer>> {
        self.shared.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn clients(&self) -> RwLockReadGuard<'_, Clients> {
        self.shared.clients.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_revoked(&self, peer: NodeKey) -> bool {
        self.shared.gate.borrow().revoked.contains(&peer)
    }

    fn proof_at(&self, connection: &Connection) -> Result<Proof, NetError> {
        self.shared.gate.borrow().examine(&chain_at(connection))
    }

    /// The node at the other end. If it is refused, the connection is closed.
    fn admit(&self, connection: &Connection) -> Result<NodeKey, NetError> {
        let proof = self.proof_at(connection)?;
        let checked = self.shared.gate.borrow().check(proof);
        checked.inspect_err(|error| close_refused(connection, error))
    }

    fn close_when_refused(&self, connection: Connection) {
        let (proof, gate) = (self.proof_at(&connection), self.shared.gate.subscribe());
        spawn_once("peer-connection", async move {
            let refused = async {
                match proof {
                    Ok(proof) => Gate::wait_for_refusal(gate, proof).await,
                    Err(error) => error,
                }
            };
            tokio::select! {
                _ = connection.closed() => {}
                error = refused => close_refused(&connection, &error),
            }
        });
    }

    fn has_choice(&self, peer: NodeKey) -> bool {
        self.shared.paths.lock().candidates(peer).len() > 1
    }

    fn real_address(&self, connection: &Connection) -> SocketAddr {
        let address = connection.remote_address();
        self.shared.paths.lock().real_address(address)
    }

    /// Call it after each change of the peer's connections.
    fn update_neighbour(&self, key: NodeKey, peer: &Peer) {
        let open = peer.connections.iter().filter(|(it, ..)| it.close_reason().is_none());
        let direct = open.filter(|(.., address)| !is_stand_in(*address));
        let secret = |connection: &Connection| {
            let mut secret = [0; 16];
            connection.export_keying_material(&mut secret, b"conduct relay", b"").ok()?;
            Some(secret)
        };
        let neighbour = direct.clone().next_back().map(|(newest, _, address)| Neighbour {
            address: *address,
            is_core: sender_at(key, newest).is_core,
            secrets: direct.filter_map(|(it, ..)| secret(it)).collect(),
        });
        self.shared.paths.lock().set_neighbour(key, neighbour);
    }

    fn connection(&self, peer: NodeKey) -> Option<Connection> {
        Some(self.peers().get(&peer)?.connection()?.0.clone())
    }

    fn slowest_round_trip(&self) -> Option<Duration> {
        let peers = self.peers();
        let connections = peers.values().filter_map(Peer::connection);
        connections.map(|(connection, ..)| connection.rtt()).max()
    }

    async fn measure_round_trips(self) {
        let pace = &self.shared.archives.pace;
        loop {
            tokio::select! {
                () = pace.is_needed() => {}
                () = self.shared.events.closed() => return,
            }
            sleep(PACE_INTERVAL).await;
            if let Some(slowest) = self.slowest_round_trip() {
                pace.adapt(slowest);
            }
        }
    }
}

/// Making connections.
impl Net {
    /// Connects to a peer, again and again, until there is a connection or none is necessary.
    async fn connect(self, key: NodeKey) {
        let mut pause = RECONNECT_PAUSE_MIN;
        while let Some(client) = self.next_attempt(key) {
            self.report(key, LinkState::Connecting).await;
            match self.connect_to(client, key, Path::Relayed).await {
                Ok(connection) => {
                    self.peers().entry(key).or_default().is_connecting = false;
                    return self.add_connection(key, connection);
                }
                Err(error) => tracing::debug!(peer = %key.short(), %error, "peer not connected"),
            }
            if self.shared.events.is_closed() {
                return;
            }
            sleep(pause).await;
            pause = (pause * 2).min(RECONNECT_PAUSE_MAX);
        }
    }

    /// How to connect; `None` when the peer has connected meanwhile, or is not needed any more.
    fn next_attempt(&self, key: NodeKey) -> Option<ClientConfig> {
        let mut peers = self.peers();
        let peer = peers.get_mut(&key)?;
        peer.is_connecting =
            peer.needs_connection() && !self.is_revoked(key) && self.address_of(key).is_ok();
        peer.is_connecting.then(|| self.client_for(peer))
    }

    fn client_for(&self, peer: &Peer) -> ClientConfig {
        let clients = self.clients();
        if peer.is_kept { clients.kept.clone() } else { clients.node.clone() }
    }

    /// Replaces a connection as soon as a better path works.
    async fn improve(self, key: NodeKey, connection: Connection) {
        let mut pause = IMPROVE_PAUSE_MIN;
        loop {
            sleep(pause).await;
            pause = (pause * 2).min(IMPROVE_PAUSE_MAX);
            let address = connection.remote_address();
            let worst = match self.shared.paths.lock().path(key, address) {
                Path::Listed => return,
                // The caller may have reached the listed address, from behind NAT. Only it knows.
                Path::Other if connection.side().is_server() => return,
                Path::Other => Path::Listed,
                Path::Relayed => Path::Other,
            };
            let is_this = |it: &Connection| it.stable_id() == connection.stable_id();
            let Some(client) = self.peers().get(&key).and_then(|peer| {
                peer.connection().is_some_and(|(it, ..)| is_this(it)).then(|| self.client_for(peer))
            }) else {
                continue;
            };
            if let Ok(better) = self.connect_to(client, key, worst).await {
                self.add_connection(key, better);
                // Without its sender of frames it closes, once the peer has those that were taken.
                self.peers().entry(key).or_default().connections.retain(|(it, ..)| !is_this(it));
                return;
            }
        }
    }

    /// One more connection, on the path of the one that is open.
    async fn connect_beside(
        &self,
        client: ClientConfig,
        peer: NodeKey,
    ) -> Result<Connection, NetError> {
        match self.connection(peer) {
            Some(open) => self.connect_at(client, peer, open.remote_address()).await,
            None => self.connect_to(client, peer, Path::Relayed).await,
        }
    }

    /// Tries all paths down to `worst`, and takes the first that works.
    async fn connect_to(
        &self,
        client: ClientConfig,
        peer: NodeKey,
        worst: Path,
    ) -> Result<Connection, NetError> {
        let (candidates, mut attempts) =
            (self.shared.paths.lock().candidates(peer), JoinSet::new());
        let mut error = match candidates.first() {
            Some((_, address)) => NetError::unreachable(*address)("no answer"),
            None => return Err(NetError::UnknownAddress(peer)),
        };
        for (path, address) in candidates.into_iter().filter(|(path, _)| *path <= worst) {
            let (net, client) = (self.clone(), client.clone());
            attempts.spawn(async move {
                match path {
                    Path::Listed => {}
                    Path::Other => sleep(OTHER_PATH_DELAY).await,
                    Path::Relayed => sleep(RELAYED_PATH_DELAY).await,
                }
                net.connect_at(client, peer, address).await
            });
        }
        let first = async {
            while let Some(Ok(attempt)) = attempts.join_next().await {
                match attempt {
                    Ok(connection) => return Some(connection),
                    Err(failure) => error = failure,
                }
            }
            None
        };
        timeout(HANDSHAKE_TIME_MAX, first).await.ok().flatten().ok_or(error)
    }

    /// Connects to `peer`, and to nobody else who may be at the address.
    async fn connect_at(
        &self,
        client: ClientConfig,
        peer: NodeKey,
        address: SocketAddr,
    ) -> Result<Connection, NetError> {
        let (connection, actual) = self.connect_to_any(client, address).await?;
        if actual != peer {
            connection.close(WRONG_NODE, b"another node was expected here");
            return Err(NetError::WrongNode { address, expected: peer, actual });
        }
        Ok(connection)
    }

    /// Connects to an address and returns which node is there.
    async fn connect_to_any(
        &self,
        client: ClientConfig,
        address: SocketAddr,
    ) -> Result<(Connection, NodeKey), NetError> {
        let connecting = self.shared.endpoint.connect_with(client, address, NODE_NAME);
        let address = self.shared.paths.lock().real_address(address);
        let connecting = connecting.map_err(NetError::unreachable(address))?;
        let connection = timeout(HANDSHAKE_TIME_MAX, connecting)
            .await
            .map_err(|_| NetError::unreachable(address)("no answer"))?
            .map_err(NetError::unreachable(address))?;
        let node = self.admit(&connection)?;
        Ok((connection, node))
    }

    async fn accept_connections(self) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        while let Some(incoming) = self.shared.endpoint.accept().await {
            let running = HANDSHAKES_MAX - handshakes.available_permits();
            if !incoming.remote_address_validated() && running >= UNVALIDATED_HANDSHAKES_MAX {
                incoming.retry().expect("an address that was not validated may be asked to retry");
                continue;
            }
            let Ok(permit) = Arc::clone(&handshakes).try_acquire_owned() else {
                incoming.refuse();
                continue;
            };
            let net = self.clone();
            spawn_once("peer-connection", async move {
                match net.finish_handshake(incoming).await {
                    Ok((connection, protocol)) => {
                        drop(permit);
                        net.serve(connection, &protocol);
                    }
                    Err(error) => tracing::debug!(%error, "handshake failed"),
                }
            });
        }
    }

    async fn accept_streams(
        self,
        listener: tokio::net::TcpListener,
        accepted: mpsc::Sender<IncomingStream>,
    ) {
        let net = self.clone();
        let address_of = move |peer| net.address_of(peer).ok();
        let accept_all = || {
            Arc::clone(&self.shared.streams).accept_all(
                &listener,
                address_of.clone(),
                accepted.clone(),
            )
        };
        tokio::select! {
            () = supervised("peer-listener", accept_all) => {}
            () = self.shared.closing.notified() => {}
        }
    }

    async fn accept_quic_stream(self, connection: Connection) {
        let accept = async {
            let ends = connection.accept_bi().await?;
            let socket = over_quic(connection.clone(), ends);
            self.shared.streams.accept(socket, |peer| self.address_of(peer).ok()).await
        };
        let stream = timeout(OPEN_TIME_MAX, accept).await.map_err(io::Error::from).flatten();
        match (stream, self.shared.accepted_streams.upgrade()) {
            // Fails only when the daemon ends.
            (Ok(stream), Some(accepted)) => drop(accepted.send(stream).await),
            (Ok(_), None) => {}
            (Err(error), _) => {
                tracing::debug!(%error, "stream refused");
                connection.close(DONE, b"no stream");
            }
        }
    }

    async fn finish_handshake(
        &self,
        incoming: Incoming,
    ) -> Result<(Connection, Vec<u8>), NetError> {
        let address = incoming.remote_address();
        let connecting = incoming.accept().map_err(NetError::unreachable(address))?;
        let connection = timeout(HANDSHAKE_TIME_MAX, connecting)
            .await
            .map_err(|_| NetError::unreachable(address)("the handshake was not finished"))?
            .map_err(NetError::unreachable(address))?;
        let data = connection.handshake_data();
        let data = data.and_then(|data| data.downcast::<HandshakeData>().ok());
        let protocol = data.and_then(|data| data.protocol).unwrap_or_default();
        match node_at(&connection) {
            Err(error) if protocol != tls::JOIN => {
                connection.close(NO_CERTIFICATE, b"a certificate of this cluster is necessary");
                Err(error)
            }
            Ok(node) if node == self.shared.own => {
                connection.close(WRONG_NODE, b"this is the node itself");
                Err(NetError::Protocol("the node connected to itself"))
            }
            Ok(_) => self.admit(&connection).map(|_| (connection, protocol)),
            Err(_) => Ok((connection, protocol)),
        }
    }

    /// Hands an accepted connection to the code of its protocol.
    fn serve(&self, connection: Connection, protocol: &[u8]) {
        let workers = &self.shared.worker_runtime;
        match (protocol, node_at(&connection)) {
            (tls::JOIN, _) => match self.shared.join_handler.clone() {
                // The handler counts tries by the caller's address, and signs it.
                Some(handler) if !is_stand_in(connection.remote_address()) => {
                    workers.spawn(join::answer(connection, handler));
                }
                _ => connection.close(NO_CERTIFICATE, b"nobody joins through this node"),
            },
            (tls::ARCHIVE, Ok(peer)) => {
                self.close_when_refused(connection.clone());
                let (net, sender) = (self.clone(), sender_at(peer, &connection));
                workers.spawn(async move {
                    let round_trip = || net.slowest_round_trip();
                    net.shared.archives.serve(connection, sender, round_trip).await;
                });
            }
            (tls::STREAM, Ok(_)) => _ = workers.spawn(self.clone().accept_quic_stream(connection)),
            (_, Ok(peer)) => self.add_connection(peer, connection),
            (_, Err(_)) => connection.close(NO_CERTIFICATE, b"a certificate is necessary"),
        }
    }
}

/// The node whose certificate the other end has shown.
fn node_at(connection: &Connection) -> Result<NodeKey, NetError> {
    node_of(&certificate_at(connection)?)
}

fn sender_at(key: NodeKey, connection: &Connection) -> Sender {
    Sender { key, is_core: certificate_at(connection).is_ok_and(|it| is_core(&it)) }
}

fn certificate_at(connection: &Connection) -> Result<CertificateDer<'static>, NetError> {
    chain_at(connection).into_iter().next().ok_or(NetError::Protocol("no certificate was shown"))
}

fn chain_at(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_identity().and_then(|it| it.downcast().ok());
    chain.map_or_else(Vec::new, |chain| *chain)
}

fn close_refused(connection: &Connection, why: &NetError) {
    match why {
        NetError::Revoked(_) => {
            connection.close(REVOKED, b"this node was removed from the cluster");
        }
        _ => connection.close(NOT_ADMITTED, b"the key of this node is not known"),
    }
}

/// Using connections.
impl Net {
    /// Uses a new connection, whichever side made it.
    fn add_connection(&self, key: NodeKey, connection: Connection) {
        let (frames, queue) = mpsc::channel(FRAMES_WAITING_MAX);
        {
            let mut peers = self.peers();
            let peer = peers.entry(key).or_default();
            for frame in peer.frames_waiting.drain(..) {
                // The queue is as long as what may have waited.
                let _ = frames.try_send(frame);
            }
            peer.connections.push((connection.clone(), frames, connection.remote_address()));
            if peer.connections.len() > CONNECTIONS_PER_PEER_MAX {
                let (oldest, ..) = peer.connections.remove(0);
                oldest.close(REPLACED, b"newer connections are open");
            }
            self.update_neighbour(key, peer);
        }
        self.close_when_refused(connection.clone());
        spawn_once("peer-connection", self.clone().run_connection(key, connection, queue));
    }

    async fn run_connection(
        self,
        key: NodeKey,
        connection: Connection,
        queue: mpsc::Receiver<Bytes>,
    ) {
        let (address, sender) = (self.real_address(&connection), sender_at(key, &connection));
        self.report(key, LinkState::Connected(address)).await;
        let writer = spawn_once("peer-connection", write_frames(key, connection.clone(), queue));
        let mut reader =
            spawn_once("peer-connection", self.clone().read_frames(sender, connection.clone()));
        let responder = self.clone().serve_requests(sender, connection.clone());
        let responder = self.shared.worker_runtime.spawn(responder);
        let improver = spawn_once("peer-connection", self.clone().improve(key, connection.clone()));
        let reason = self.read_datagrams(sender, &connection).await;
        improver.abort();
        tracing::debug!(peer = %key.short(), %reason, "connection ended");
        writer.abort();
        let was_closed_with = |code| matches!(&reason, ConnectionError::ApplicationClosed(it) if it.error_code == code);
        // An agent must not be able to end the daemons of others.
        if was_closed_with(REVOKED) && sender.is_core {
            // Fails only when the daemon ends.
            let _ = self.shared.events.send(NetEvent::Revoked).await;
        }
        // The peer's last frames may have arrived together with the end of the connection.
        if timeout(LAST_FRAMES_TIME_MAX, &mut reader).await.is_err() {
            reader.abort();
        }
        responder.abort();
        let (is_last, reconnects) = {
            let mut peers = self.peers();
            let peer = peers.entry(key).or_default();
            let ended = connection.stable_id();
            peer.connections.retain(|(it, ..)| it.stable_id() != ended);
            self.update_neighbour(key, peer);
            (peer.connection().is_none(), peer.begin_connecting())
        };
        if is_last {
            self.report(key, LinkState::Lost).await;
        }
        if was_closed_with(NOT_ADMITTED) {
            if !std::mem::replace(&mut self.peers().entry(key).or_default().has_refused, true) {
                tracing::warn!(%address, "peer does not know the key of this node; if this lasts, join as a new node");
            }
            // The handshake has succeeded, so the next one would follow at once.
            sleep(RECONNECT_PAUSE_MAX).await;
        }
        if reconnects {
            spawn_once("peer-connection", self.connect(key));
        }
    }

    async fn report(&self, peer: NodeKey, state: LinkState) {
        // Fails only when the daemon ends.
        let _ = self.shared.events.send(NetEvent::Link { peer, state }).await;
    }

    async fn read_datagrams(&self, from: Sender, connection: &Connection) -> ConnectionError {
        let address = connection.remote_address();
        loop {
            match connection.read_datagram().await {
                // NAT can give the peer another port at any time. The next handshake proves it.
                Ok(_) if connection.remote_address() != address => {
                    connection.close(REPLACED, b"the address has changed");
                }
                Ok(bytes) => {
                    let event = NetEvent::Datagram { from, bytes };
                    if self.shared.events.try_send(event).is_err() {
                        tracing::debug!(peer = %from.key.short(), "datagram dropped: the node is busy");
                    }
                }
                Err(reason) => return reason,
            }
        }
    }

    async fn read_frames(self, from: Sender, connection: Connection) {
        while let Ok(mut stream) = connection.accept_uni().await {
            while let Ok(bytes) = read_frame(&mut stream).await {
                let event = NetEvent::Frame { from, bytes };
                if self.shared.events.send(event).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Answers the requests of one connection, one after the other.
    async fn serve_requests(self, from: Sender, connection: Connection) {
        while let Ok((mut send, mut receive)) = connection.accept_bi().await {
            let exchange = async {
                let request = receive.read_to_end(REQUEST_BYTES_MAX).await;
                let request = Bytes::from(request.map_err(io::Error::other)?);
                let mut response = self.shared.request_handler.respond(from, request).await;
                response.truncate(RESPONSE_BYTES_MAX);
                send.write_all(&response).await?;
                send.finish().map_err(io::Error::other)
            };
            if !matches!(timeout(RESPONSE_TIME_MAX, exchange).await, Ok(Ok(()))) {
                tracing::debug!(peer = %from.key.short(), "request not answered");
            }
            if self.shared.events.is_closed() {
                return;
            }
        }
    }
}

async fn read_frame(stream: &mut RecvStream) -> Result<Bytes, NetError> {
    let ended = |_| NetError::Protocol("the stream of frames ended");
    let mut length = [0; FRAME_LENGTH_BYTES];
    stream.read_exact(&mut length).await.map_err(ended)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(NetError::Protocol("a frame is too long"));
    }
    let mut bytes = BytesMut::zeroed(length);
    stream.read_exact(&mut bytes).await.map_err(ended)?;
    Ok(bytes.freeze())
}

async fn write_frames(to: NodeKey, connection: Connection, mut queue: mpsc::Receiver<Bytes>) {
    let Ok(mut stream) = connection.open_uni().await else {
        return;
    };
    while let Some(bytes) = queue.recv().await {
        match timeout(FRAME_TIME_MAX, write_frame(&mut stream, &bytes)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return,
            Err(_) => {
                tracing::debug!(peer = %to.short(), "connection closed: the peer takes no frames");
                connection.close(STUCK, b"frames were not taken");
                return;
            }
        }
    }
    // This node closes: that was the last frame.
    if stream.finish().is_ok() {
        let _ = stream.stopped().await;
        connection.close(DONE, b"closing");
    }
}

async fn write_frame(stream: &mut SendStream, bytes: &[u8]) -> Result<(), WriteError> {
    let length = u32::try_from(bytes.len()).expect("frames are bounded");
    stream.write_all(&length.to_be_bytes()).await?;
    stream.write_all(bytes).await
}
