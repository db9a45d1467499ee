//! Userspace port forwarding in the router process. It works in both directions:
//!
//! - Into the container network, for host ports and published ports.
//! - Out of the container network, to reach the status service, the service locator and instances
//!   on the host network.

use std::io::{self, ErrorKind, PipeReader, PipeWriter};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use conduct_io::listener::{Listener, OverflowPolicy, bind};
use conduct_io::tasks::lock;
use conduct_model::{AddressRange, SortedMap, Subnet, Transport};
use nix::fcntl::{FcntlArg, SpliceFFlags, fcntl, splice};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::process::{Child, Command};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::namespace::HostThread;
use crate::plan::{ENTRY_PORT, REPLICATION_PORT};
use crate::protocol::log;
use crate::replication::ReplicaEndpoint;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent connections per port. Further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of external connections that other nodes can relay to this router. The limit is
/// high because it covers all published ports together. Each published port also has its own limit.
const ENTRY_CONNECTIONS_MAX: usize = 262_144;
/// Maximum number of connections from one instance to processes on its host. The same limit applies
/// separately to its outbound IPv6 connections. Further connections are reset.
pub(crate) const CONNECTIONS_PER_CLIENT_MAX: usize = 1024;
/// Maximum number of target instances to try when forwarding one connection.
const ATTEMPTS_MAX: usize = 2;

/// Maximum number of clients per UDP port. A new client evicts the least recently used one.
const UDP_CLIENTS_MAX: usize = 1024;
/// How long a UDP flow is kept after the last response.
pub(crate) const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const UDP_BYTES_MAX: usize = 65_536;

/// Idle time after which the kernel starts sending TCP keepalive probes.
pub(crate) const KEEP_ALIVE_TIME: Duration = Duration::from_secs(60);
const REPLICATION_CLOSE_DELAY: Duration = Duration::from_secs(1);
const PIPE_BYTES: usize = 128 * 1024;
const IDLE_PIPES_MAX: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Port {
    /// Direction of the port forward: `true` from the host network into the container network,
    /// `false` for the reverse.
    pub(crate) is_on_host: bool,
    pub(crate) transport: Transport,
    pub(crate) address: SocketAddr,
    /// The volume replica that this port forwards replication traffic to. Each connection starts by
    /// sending the replica's ID to the remote router.
    pub(crate) replica: Option<ReplicaEndpoint>,
}

pub(crate) struct Forwarder {
    range: AddressRange,
    subnet: Subnet,
    host: HostThread,
    round_robin: AtomicUsize,
    /// Local and peer addresses of the connections that the router has opened on behalf of each
    /// instance.
    clients: Mutex<SortedMap<IpAddr, Vec<(SocketAddr, SocketAddr)>>>,
    /// Pool of empty pipes for `splice`. A connection only holds a pipe while it contains data.
    pipes: Mutex<Vec<(PipeReader, PipeWriter)>>,
}

pub(crate) struct OpenPort {
    targets: watch::Sender<Vec<SocketAddr>>,
    task: JoinHandle<()>,
}

impl OpenPort {
    pub(crate) fn set_targets(&self, targets: &[SocketAddr]) {
        self.targets.send_replace(targets.to_vec());
    }

    /// Closes the listener and waits until the port is free. Established TCP connections stay open.
    pub(crate) async fn close(self) {
        self.task.abort();
        // The result only reports that the task was aborted.
        let _ = self.task.await;
    }
}

impl Forwarder {
    pub(crate) fn new(range: AddressRange, subnet: Subnet, host: HostThread) -> Arc<Forwarder> {
        let (round_robin, clients, pipes) = Default::default();
        Arc::new(Forwarder { range, subnet, host, round_robin, clients, pipes })
    }

    /// Returns the IP address of the instance behind a connection that the router has proxied.
    pub(crate) fn find_client(&self, endpoints: (SocketAddr, SocketAddr)) -> Option<IpAddr> {
        lock(&self.clients)
            .iter()
            .find(|(_, connections)| connections.contains(&endpoints))
            .map(|(ip, _)| *ip)
    }

    pub(crate) async fn open(
        self: &Arc<Self>,
        port: Port,
        targets: &[SocketAddr],
    ) -> io::Result<OpenPort> {
        let (targets, current) = watch::channel(targets.to_vec());
        let forwarder = Arc::clone(self);
        let task = if port.transport == Transport::Udp {
            let socket = self.socket(port.is_on_host, port.address, Type::DGRAM).await?;
            socket.bind(&port.address.into())?;
            let socket = Arc::new(UdpSocket::from_std(socket.into())?);
            tokio::spawn(forwarder.serve_datagrams(port, socket, current))
        } else {
            let socket = if port.is_on_host {
                self.host.run(move || bind(port.address)).await?
            } else {
                bind(port.address)?
            };
            listen(socket, CONNECTIONS_MAX, move |stream, source| {
                let targets = current.borrow().clone();
                Arc::clone(&forwarder).serve(port, stream, source.ip(), targets)
            })?
        };
        Ok(OpenPort { targets, task })
    }

    /// Accepts connections from external clients after another node has relayed them with
    /// [`connect_as`]. Forwards a connection only if `is_public` accepts its destination.
    pub(crate) fn open_entry(
        self: &Arc<Self>,
        is_public: impl Fn(SocketAddrV4) -> bool + Clone + Send + Sync + 'static,
    ) -> io::Result<()> {
        let forwarder = Arc::clone(self);
        let serve = move |mut stream: TcpStream, _| {
            let forwarder = Arc::clone(&forwarder);
            let is_public = is_public.clone();
            async move {
                let connect = async {
                    let client = Ipv4Addr::from_bits(stream.read_u32().await?);
                    let target = SocketAddrV4::new(
                        stream.read_u32().await?.into(),
                        stream.read_u16().await?,
                    );
                    if is_public(target) {
                        forwarder.connect_to_instance(target.into(), client.into()).await
                    } else {
                        Err(ErrorKind::ConnectionRefused.into())
                    }
                };

                let target = timeout(CONNECT_TIMEOUT, connect).await??;
                stream.write_u8(0).await?;
                forwarder.copy_bidirectional(&stream, &target).await
            }
        };

        listen(bind((self.subnet.gateway(), ENTRY_PORT).into())?, ENTRY_CONNECTIONS_MAX, serve)
            .map(drop)
    }

    /// Listens for replication connections and forwards them to this node's volume replicas.
    /// `is_planned` decides whether a source address may connect to the requested replica.
    pub(crate) fn open_replication_entry(
        self: &Arc<Self>,
        is_planned: impl Fn(ReplicaEndpoint, IpAddr) -> bool + Clone + Send + Sync + 'static,
    ) -> io::Result<()> {
        let forwarder = Arc::clone(self);
        let serve = move |mut stream: TcpStream, source: SocketAddr| {
            let forwarder = Arc::clone(&forwarder);
            let is_planned = is_planned.clone();
            async move {
                let copy = ReplicaEndpoint(timeout(CONNECT_TIMEOUT, stream.read_u64()).await??);
                if !is_planned(copy, source.ip()) {
                    return Ok(());
                }
                // A lingering socket would keep the tunnel and its port in use for minutes after a
                // crash.
                reset_on_close(&stream);
                let device = forwarder.connect_from_host(copy.device()).await?;
                forwarder.relay_replication(device, stream).await
            }
        };

        listen(bind((self.subnet.gateway(), REPLICATION_PORT).into())?, CONNECTIONS_MAX, serve)
            .map(drop)
    }

    pub(crate) async fn socket(
        &self,
        is_on_host: bool,
        to: SocketAddr,
        kind: Type,
    ) -> io::Result<Socket> {
        let create = move || Socket::new(Domain::for_address(to), kind.nonblocking(), None);
        if is_on_host { self.host.run(create).await } else { create() }
    }

    /// Creates a socket for connecting to `to` on behalf of an external client. If `to` is on this
    /// node, the socket uses the client's IP as its source address (transparent proxying). The
    /// kernel can route the replies back only in that case.
    async fn socket_for_client(
        &self,
        client: IpAddr,
        to: SocketAddr,
        kind: Type,
    ) -> io::Result<Socket> {
        let socket = self.socket(false, to, kind).await?;
        if let Some(client) = external_client_ip(self.range, client).filter(|_| self.is_local(to)) {
            socket.set_ip_transparent_v4(true)?;
            // Otherwise every closed connection would block its source port for a minute.
            setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
            socket.bind(&SocketAddr::from((client, 0)).into())?;
        }
        Ok(socket)
    }

    fn is_local(&self, target: SocketAddr) -> bool {
        matches!(target.ip(), IpAddr::V4(ip) if Subnet::of(ip) == self.subnet)
    }

    async fn connect_to_instance(
        &self,
        target: SocketAddr,
        client: IpAddr,
    ) -> io::Result<TcpStream> {
        let socket = self.socket_for_client(client, target, Type::STREAM).await?;
        let client = external_client_ip(self.range, client).filter(|_| !self.is_local(target));
        connect_as(socket, target, client).await
    }

    pub(crate) async fn connect_from_host(&self, target: SocketAddr) -> io::Result<TcpStream> {
        connect_as(self.socket(true, target, Type::STREAM).await?, target, None).await
    }

    async fn serve(
        self: Arc<Self>,
        port: Port,
        stream: TcpStream,
        client: IpAddr,
        targets: Vec<SocketAddr>,
    ) -> io::Result<()> {
        let is_over_limit = lock(&self.clients)
            .get(&client)
            .is_some_and(|connections| connections.len() >= CONNECTIONS_PER_CLIENT_MAX);
        let first = self.round_robin.fetch_add(1, Ordering::Relaxed);
        for attempt in 0..targets.len().min(if is_over_limit { 0 } else { ATTEMPTS_MAX }) {
            let target = targets[first.wrapping_add(attempt) % targets.len()];
            let connect = async {
                if port.is_on_host {
                    self.connect_to_instance(target, client).await
                } else {
                    self.connect_from_host(target).await
                }
            };
            let Ok(Ok(mut target)) = timeout(CONNECT_TIMEOUT, connect).await else { continue };

            if let Some(copy) = port.replica {
                reset_on_close(&target);
                target.write_u64(copy.id()).await?;
                return self.relay_replication(stream, target).await;
            }
            if port.is_on_host {
                return self.copy_bidirectional(&stream, &target).await;
            }

            let endpoints = (target.local_addr()?, target.peer_addr()?);
            lock(&self.clients).entry(client).or_default().push(endpoints);
            let result = self.copy_bidirectional(&stream, &target).await;
            lock(&self.clients).retain(|ip, open| {
                open.extract_if(.., |connection| *ip == client && *connection == endpoints).next();
                !open.is_empty()
            });
            return result;
        }

        reset_on_close(&stream);
        Ok(())
    }

    /// Forwards UDP datagrams. Each client gets a dedicated socket so that responses can be routed
    /// back to it. Undeliverable datagrams are dropped.
    async fn serve_datagrams(
        self: Arc<Self>,
        port: Port,
        socket: Arc<UdpSocket>,
        targets: watch::Receiver<Vec<SocketAddr>>,
    ) {
        let mut flows: SortedMap<SocketAddr, Flow> = SortedMap::new();
        let mut buffer = vec![0; UDP_BYTES_MAX];
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
            let is_alive = |flow: &Flow| {
                !flow.responses.is_finished() && targets.borrow().contains(&flow.target)
            };
            if !flows.get(&client).is_some_and(is_alive) {
                flows.retain(|_, flow| is_alive(flow));
                if flows.len() >= UDP_CLIENTS_MAX {
                    let oldest = flows
                        .iter()
                        .min_by_key(|(_, flow)| flow.used_at)
                        .map(|(address, _)| *address);
                    oldest.and_then(|address| flows.remove(&address));
                }
                let all = targets.borrow().clone();
                let Ok(flow) = self.open_flow(port, &socket, client, &all).await else { continue };
                flows.insert(client, flow);
            }

            if let Some(flow) = flows.get_mut(&client) {
                flow.used_at = std::time::Instant::now();
                let _ = flow.socket.send(&buffer[..length]).await;
            }
        }
    }

    async fn open_flow(
        &self,
        port: Port,
        listener: &Arc<UdpSocket>,
        client: SocketAddr,
        targets: &[SocketAddr],
    ) -> io::Result<Flow> {
        // Prefer local instances, because only they can see the client's address.
        let local: Vec<_> =
            targets.iter().copied().filter(|target| self.is_local(*target)).collect();
        let targets = if local.is_empty() { targets } else { &local };
        let index = self.round_robin.fetch_add(1, Ordering::Relaxed).checked_rem(targets.len());
        let target = targets[index.ok_or(ErrorKind::ConnectionRefused)?];

        let socket = if port.is_on_host {
            self.socket_for_client(client.ip(), target, Type::DGRAM).await?
        } else {
            self.socket(true, target, Type::DGRAM).await?
        };
        socket.connect(&target.into())?;
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let responses =
            tokio::spawn(relay_responses(Arc::clone(&socket), Arc::downgrade(listener), client));
        Ok(Flow { target, socket, responses, used_at: std::time::Instant::now() })
    }

    /// Relays a DRBD connection, and delays the news that its peer has closed it. DRBD suspends I/O at
    /// that moment, and version 8.4 never completes a flush that is in flight then. During the delay,
    /// such flushes finish, and their writers block on their next write.
    async fn relay_replication(&self, device: TcpStream, tunnel: TcpStream) -> io::Result<()> {
        let started_at = std::time::Instant::now();
        let mut _holder = None;
        let hold = async {
            // Rejected handshakes are frequent, and need no process.
            tokio::time::sleep(REPLICATION_CLOSE_DELAY).await;
            match self.spawn_socket_holder(&device).await {
                Ok(child) => _holder = Some(child),
                Err(error) => log(&error),
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            result = hold => result,
            result = self.copy(&device, &tunnel) => result,
            result = self.copy(&tunnel, &device) => result,
        };
        drop(tunnel);

        // A rejected handshake is retried without delay.
        tokio::time::sleep(started_at.elapsed().min(REPLICATION_CLOSE_DELAY)).await;
        result
    }

    /// Starts a process that keeps `socket` open for [`REPLICATION_CLOSE_DELAY`] after the router has
    /// exited or crashed. Dropping the result kills it.
    async fn spawn_socket_holder(&self, socket: &TcpStream) -> io::Result<Child> {
        let script = format!("read _; exec sleep {}", REPLICATION_CLOSE_DELAY.as_secs());
        let mut command = Command::new("/bin/sh");
        command.arg0("conduct-socket-holder").args(["-c", &script]).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(socket.as_fd().try_clone_to_owned()?);

        // The process must not keep the router's namespace alive, or the next router could not bind
        // the WireGuard port.
        let runtime = tokio::runtime::Handle::current();
        let spawn = move || {
            let _context = runtime.enter();
            command.spawn()
        };
        self.host.run(spawn).await.map_err(|error| {
            io::Error::other(format!("could not start the holder of a replication socket: {error}"))
        })
    }

    /// Copies data between two streams until both directions are closed.
    pub(crate) async fn copy_bidirectional(
        &self,
        one: &TcpStream,
        other: &TcpStream,
    ) -> io::Result<()> {
        let copied =
            tokio::try_join!(self.copy_and_close(one, other), self.copy_and_close(other, one));
        copied.map(drop).inspect_err(|_| [one, other].into_iter().for_each(reset_on_close))
    }

    async fn copy_and_close(&self, from: &TcpStream, to: &TcpStream) -> io::Result<()> {
        self.copy(from, to).await?;
        // The receiver may have closed already.
        let _ = SockRef::from(to).shutdown(Shutdown::Write);
        Ok(())
    }

    /// Copies data in one direction with `splice`, so it never enters user space. A closed receiver
    /// is not an error: the opposite direction still delivers its remaining data and then finishes.
    async fn copy(&self, from: &TcpStream, to: &TcpStream) -> io::Result<()> {
        const FLAGS: SpliceFFlags = SpliceFFlags::SPLICE_F_NONBLOCK;
        loop {
            let fill = || {
                let pipe = self.take_pipe()?;
                match splice(from, None, &pipe.1, None, PIPE_BYTES, FLAGS) {
                    Ok(bytes @ 1..) => Ok(Some((pipe, bytes))),
                    eof_or_error => {
                        self.recycle_pipe(pipe);
                        Ok(eof_or_error.map(|_| None)?)
                    }
                }
            };
            let Some((pipe, mut bytes)) = from.async_io(Interest::READABLE, fill).await? else {
                return Ok(());
            };

            while bytes > 0 {
                let drain = || Ok(splice(&pipe.0, None, to, None, bytes, FLAGS)?);
                let Ok(sent @ 1..) = to.async_io(Interest::WRITABLE, drain).await else {
                    return Ok(());
                };
                bytes -= sent;
            }
            self.recycle_pipe(pipe);
        }
    }

    fn take_pipe(&self) -> io::Result<(PipeReader, PipeWriter)> {
        if let Some(pipe) = lock(&self.pipes).pop() {
            return Ok(pipe);
        }
        let pipe = io::pipe()?;
        // Resizing fails once the user has reached the kernel's pipe limit. A smaller pipe works
        // too.
        let _ = fcntl(&pipe.0, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES as i32));
        Ok(pipe)
    }

    fn recycle_pipe(&self, pipe: (PipeReader, PipeWriter)) {
        let mut pipes = lock(&self.pipes);
        if pipes.len() < IDLE_PIPES_MAX {
            pipes.push(pipe);
        }
    }
}

struct Flow {
    target: SocketAddr,
    socket: Arc<UdpSocket>,
    responses: JoinHandle<io::Result<()>>,
    used_at: std::time::Instant,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.responses.abort();
    }
}

async fn relay_responses(
    from: Arc<UdpSocket>,
    port: Weak<UdpSocket>,
    client: SocketAddr,
) -> io::Result<()> {
    loop {
        timeout(UDP_IDLE_TIMEOUT, from.readable()).await??;
        let mut datagram = Vec::with_capacity(UDP_BYTES_MAX);
        match from.try_recv_buf(&mut datagram) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            received => received?,
        };
        port.upgrade().ok_or(ErrorKind::NotConnected)?.send_to(&datagram, client).await?;
    }
}

fn listen<F>(
    socket: std::net::TcpListener,
    connections_max: usize,
    serve: impl Fn(TcpStream, SocketAddr) -> F + Send + Sync + 'static,
) -> io::Result<JoinHandle<()>>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = Listener {
        socket: TcpListener::from_std(socket)?,
        connections: Arc::new(Semaphore::new(connections_max)),
        overflow_policy: OverflowPolicy::Wait,
        tasks: TaskTracker::new(),
        shutdown: CancellationToken::new(),
    };

    Ok(tokio::spawn(listener.run(move |socket, source| {
        let keepalive = SockRef::from(&socket)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_TIME));
        let connection = keepalive.map(|()| serve(socket, source));
        async { Ok(connection?.await?) }
    })))
}

/// Returns the client IP to show to an instance as the source address. Returns `None` unless the
/// client has an external IPv4 address. Addresses in the container network `range` are excluded so
/// that a client cannot impersonate an instance.
pub(crate) fn external_client_ip(range: AddressRange, client: IpAddr) -> Option<Ipv4Addr> {
    match client.to_canonical() {
        IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() && !range.contains(ip) => {
            Some(ip)
        }
        _ => None,
    }
}

/// Connects to `target`. If `client` is given, the connection goes through the router on the
/// target's node, so that the target sees `client` as the source address.
pub(crate) async fn connect_as(
    socket: Socket,
    target: SocketAddr,
    client: Option<Ipv4Addr>,
) -> io::Result<TcpStream> {
    let socket = TcpSocket::from_std_stream(socket.into());
    socket.set_nodelay(true)?;
    let (Some(client), IpAddr::V4(ip)) = (client, target.ip()) else {
        return socket.connect(target).await;
    };
    let mut stream = socket.connect((Subnet::of(ip).gateway(), ENTRY_PORT).into()).await?;
    stream
        .write_all(&[&client.octets()[..], &ip.octets(), &target.port().to_be_bytes()].concat())
        .await?;
    stream.read_u8().await.map_err(|_| ErrorKind::ConnectionRefused)?;
    Ok(stream)
}

/// Makes the socket send a TCP reset when it is closed, so that the peer sees an error.
fn reset_on_close(socket: &TcpStream) {
    // Setting `SO_LINGER` cannot fail on a valid socket.
    let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}
