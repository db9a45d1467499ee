//! The ports that the router holds open: host ports and published ports lead into the network, and the
//! status service, the locator and instances in the node's network out of it.

use std::io::{self, ErrorKind, PipeReader, PipeWriter};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use conduct_io::listener::{Listener, WhenFull, bind};
use conduct_io::tasks::lock;
use conduct_model::{AddressRange, SortedMap, Subnet, Transport};
use nix::fcntl::{FcntlArg, SpliceFFlags, fcntl, splice};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::mirrors::MirrorEnd;
use crate::namespace::Outside;
use crate::plan::{ENTRY_PORT, MIRROR_PORT};

pub const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
/// Connections to one port. More wait in the kernel.
const CONNECTIONS_MAX: usize = 4096;
/// All published ports of all nodes share the entry, and have their own limits.
const ENTRY_CONNECTIONS_MAX: usize = 262_144;
/// Connections of one instance to programs of its node, and those over IPv6. More are reset.
pub(crate) const CONNECTIONS_PER_CALLER_MAX: usize = 1024;
/// Instances that are tried for one connection.
const ATTEMPTS_MAX: usize = 2;

/// Callers of one UDP port. One more takes the place of another.
const UDP_CALLERS_MAX: usize = 1024;
/// How long a caller is remembered after the last response.
pub(crate) const UDP_IDLE_MAX: Duration = Duration::from_secs(120);
pub(crate) const UDP_BYTES_MAX: usize = 65_536;

/// Silence after which the kernel checks that a caller still exists.
pub(crate) const KEEP_ALIVE_TIME: Duration = Duration::from_secs(60);
const PIPE_BYTES: usize = 128 * 1024;
const UNUSED_PIPES_MAX: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Port {
    /// It is in the node's network and leads into that of the router. Else it is the other way round.
    pub(crate) is_outside: bool,
    pub(crate) transport: Transport,
    pub(crate) address: SocketAddr,
    /// It leads to this copy of a mirrored volume, which the router at the target is told first.
    pub(crate) mirror: Option<MirrorEnd>,
}

pub(crate) struct Forwarder {
    range: AddressRange,
    subnet: Subnet,
    outside: Outside,
    turn: AtomicUsize,
    /// For each instance, both ends of the connections that the router has made for it.
    callers: Mutex<SortedMap<IpAddr, Vec<(SocketAddr, SocketAddr)>>>,
    /// Empty pipes. A connection holds a pipe only while bytes are in it.
    pipes: Mutex<Vec<(PipeReader, PipeWriter)>>,
}

pub(crate) struct OpenPort {
    targets: watch::Sender<Vec<SocketAddr>>,
    task: JoinHandle<()>,
}

impl OpenPort {
    pub(crate) fn lead_to(&self, targets: &[SocketAddr]) {
        self.targets.send_replace(targets.to_vec());
    }

    /// The port is free afterwards. Open TCP connections go on.
    pub(crate) async fn close(self) {
        self.task.abort();
        // The result only says that the task was aborted.
        let _ = self.task.await;
    }
}

impl Forwarder {
    pub(crate) fn new(range: AddressRange, subnet: Subnet, outside: Outside) -> Arc<Forwarder> {
        let (turn, callers, pipes) = Default::default();
        Arc::new(Forwarder { range, subnet, outside, turn, callers, pipes })
    }

    /// The address of the instance for which the router has made a connection.
    pub(crate) fn caller(&self, ends: (SocketAddr, SocketAddr)) -> Option<IpAddr> {
        lock(&self.callers).iter().find(|(_, it)| it.contains(&ends)).map(|(ip, _)| *ip)
    }

    pub(crate) async fn open(
        self: &Arc<Self>,
        port: Port,
        targets: &[SocketAddr],
    ) -> io::Result<OpenPort> {
        let (targets, current) = watch::channel(targets.to_vec());
        let forwarder = Arc::clone(self);
        let task = if port.transport == Transport::Udp {
            let socket = self.socket(port.is_outside, port.address, Type::DGRAM).await?;
            socket.bind(&port.address.into())?;
            let socket = Arc::new(UdpSocket::from_std(socket.into())?);
            tokio::spawn(forwarder.serve_datagrams(port, socket, current))
        } else {
            let socket = match port.is_outside {
                true => self.outside.run(move || bind(port.address)).await?,
                false => bind(port.address)?,
            };
            listen(socket, CONNECTIONS_MAX, move |caller, source| {
                let targets = current.borrow().clone();
                Arc::clone(&forwarder).serve(port, caller, source.ip(), targets)
            })?
        };
        Ok(OpenPort { targets, task })
    }

    /// Takes the connections that [`connect_as`] passes on, if `is_public` allows their target.
    pub(crate) fn open_entry(
        self: &Arc<Self>,
        is_public: impl Fn(SocketAddrV4) -> bool + Clone + Send + Sync + 'static,
    ) -> io::Result<()> {
        let forwarder = Arc::clone(self);
        let serve = move |mut caller: TcpStream, _| {
            let (forwarder, is_public) = (Arc::clone(&forwarder), is_public.clone());
            async move {
                let connect = async {
                    let client = Ipv4Addr::from_bits(caller.read_u32().await?);
                    let target = SocketAddrV4::new(
                        caller.read_u32().await?.into(),
                        caller.read_u16().await?,
                    );
                    match is_public(target) {
                        true => forwarder.connect_inside(target.into(), client.into()).await,
                        false => Err(ErrorKind::ConnectionRefused.into()),
                    }
                };
                let target = timeout(CONNECT_TIME_MAX, connect).await??;
                caller.write_u8(0).await?;
                forwarder.join(&caller, &target).await
            }
        };
        listen(bind((self.subnet.gateway(), ENTRY_PORT).into())?, ENTRY_CONNECTIONS_MAX, serve)
            .map(drop)
    }

    /// Takes the connections for copies on this node, if `is_planned` knows the copy and its caller.
    pub(crate) fn open_mirror_entry(
        self: &Arc<Self>,
        is_planned: impl Fn(MirrorEnd, IpAddr) -> bool + Clone + Send + Sync + 'static,
    ) -> io::Result<()> {
        let forwarder = Arc::clone(self);
        let serve = move |mut caller: TcpStream, source: SocketAddr| {
            let (forwarder, is_planned) = (Arc::clone(&forwarder), is_planned.clone());
            async move {
                let copy = MirrorEnd(timeout(CONNECT_TIME_MAX, caller.read_u64()).await??);
                if !is_planned(copy, source.ip()) {
                    return Ok(());
                }
                // Otherwise it would keep the tunnel and its port for minutes after a crash.
                reset(&caller);
                let device = forwarder.connect_outside(copy.device()).await?;
                forwarder.join(&caller, &device).await
            }
        };
        listen(bind((self.subnet.gateway(), MIRROR_PORT).into())?, CONNECTIONS_MAX, serve).map(drop)
    }

    pub(crate) async fn socket(
        &self,
        is_outside: bool,
        to: SocketAddr,
        kind: Type,
    ) -> io::Result<Socket> {
        let create = move || Socket::new(Domain::for_address(to), kind.nonblocking(), None);
        if is_outside { self.outside.run(create).await } else { create() }
    }

    /// A socket that seems to be the client's own, where the kernel can lead the responses back to it.
    async fn socket_of(&self, client: IpAddr, to: SocketAddr, kind: Type) -> io::Result<Socket> {
        let socket = self.socket(false, to, kind).await?;
        if let Some(client) = outside_client(self.range, client).filter(|_| self.is_local(to)) {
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

    async fn connect_inside(&self, target: SocketAddr, client: IpAddr) -> io::Result<TcpStream> {
        let socket = self.socket_of(client, target, Type::STREAM).await?;
        let client = outside_client(self.range, client).filter(|_| !self.is_local(target));
        connect_as(socket, target, client).await
    }

    pub(crate) async fn connect_outside(&self, target: SocketAddr) -> io::Result<TcpStream> {
        connect_as(self.socket(true, target, Type::STREAM).await?, target, None).await
    }

    async fn serve(
        self: Arc<Self>,
        port: Port,
        caller: TcpStream,
        client: IpAddr,
        targets: Vec<SocketAddr>,
    ) -> io::Result<()> {
        let is_greedy = lock(&self.callers)
            .get(&client)
            .is_some_and(|it| it.len() >= CONNECTIONS_PER_CALLER_MAX);
        let first = self.turn.fetch_add(1, Ordering::Relaxed);
        for attempt in 0..targets.len().min(if is_greedy { 0 } else { ATTEMPTS_MAX }) {
            let target = targets[first.wrapping_add(attempt) % targets.len()];
            let connect = async {
                match port.is_outside {
                    true => self.connect_inside(target, client).await,
                    false => self.connect_outside(target).await,
                }
            };
            let Ok(Ok(mut target)) = timeout(CONNECT_TIME_MAX, connect).await else { continue };
            if let Some(copy) = port.mirror {
                reset(&target);
                target.write_u64(copy.id()).await?;
            }
            if port.is_outside {
                return self.join(&caller, &target).await;
            }
            let ends = (target.local_addr()?, target.peer_addr()?);
            lock(&self.callers).entry(client).or_default().push(ends);
            let joined = self.join(&caller, &target).await;
            lock(&self.callers).retain(|ip, open| {
                open.extract_if(.., |it| *ip == client && *it == ends).next();
                !open.is_empty()
            });
            return joined;
        }
        reset(&caller);
        Ok(())
    }

    /// Each caller gets its own socket, by which responses find their way back. A datagram that cannot be
    /// delivered is lost, as anywhere else on its way.
    async fn serve_datagrams(
        self: Arc<Self>,
        port: Port,
        socket: Arc<UdpSocket>,
        targets: watch::Receiver<Vec<SocketAddr>>,
    ) {
        let mut flows: SortedMap<SocketAddr, Flow> = SortedMap::new();
        let mut buffer = vec![0; UDP_BYTES_MAX];
        loop {
            let Ok((length, caller)) = socket.recv_from(&mut buffer).await else { continue };
            let is_alive =
                |it: &Flow| !it.responses.is_finished() && targets.borrow().contains(&it.target);
            if !flows.get(&caller).is_some_and(is_alive) {
                flows.retain(|_, it| is_alive(it));
                if flows.len() >= UDP_CALLERS_MAX {
                    let oldest = flows.iter().min_by_key(|(_, it)| it.used_at).map(|(it, _)| *it);
                    oldest.and_then(|it| flows.remove(&it));
                }
                let all = targets.borrow().clone();
                let Ok(flow) = self.open_flow(port, &socket, caller, &all).await else { continue };
                flows.insert(caller, flow);
            }
            if let Some(flow) = flows.get_mut(&caller) {
                flow.used_at = std::time::Instant::now();
                let _ = flow.socket.send(&buffer[..length]).await;
            }
        }
    }

    async fn open_flow(
        &self,
        port: Port,
        listener: &Arc<UdpSocket>,
        caller: SocketAddr,
        targets: &[SocketAddr],
    ) -> io::Result<Flow> {
        // Only an instance on this node can see the caller's address.
        let near: Vec<_> = targets.iter().copied().filter(|it| self.is_local(*it)).collect();
        let targets = if near.is_empty() { targets } else { &near };
        let turn = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(targets.len());
        let target = targets[turn.ok_or(ErrorKind::ConnectionRefused)?];
        let socket = match port.is_outside {
            true => self.socket_of(caller.ip(), target, Type::DGRAM).await?,
            false => self.socket(true, target, Type::DGRAM).await?,
        };
        socket.connect(&target.into())?;
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let responses =
            tokio::spawn(return_datagrams(Arc::clone(&socket), Arc::downgrade(listener), caller));
        Ok(Flow { target, socket, responses, used_at: std::time::Instant::now() })
    }

    /// Copies in both directions until both have ended.
    pub(crate) async fn join(&self, one: &TcpStream, other: &TcpStream) -> io::Result<()> {
        let copied = tokio::try_join!(self.copy(one, other), self.copy(other, one));
        copied.map(drop).inspect_err(|_| [one, other].into_iter().for_each(reset))
    }

    /// The bytes stay in the kernel. A receiver that is gone is no error here: the other direction
    /// still delivers its last bytes, and then ends too.
    async fn copy(&self, from: &TcpStream, to: &TcpStream) -> io::Result<()> {
        const FLAGS: SpliceFFlags = SpliceFFlags::SPLICE_F_NONBLOCK;
        loop {
            let fill = || {
                let pipe = self.take_pipe()?;
                match splice(from, None, &pipe.1, None, PIPE_BYTES, FLAGS) {
                    Ok(bytes @ 1..) => Ok(Some((pipe, bytes))),
                    nothing => {
                        self.keep_pipe(pipe);
                        Ok(nothing.map(|_| None)?)
                    }
                }
            };
            let Some((pipe, mut bytes)) = from.async_io(Interest::READABLE, fill).await? else {
                let _ = SockRef::from(to).shutdown(Shutdown::Write);
                return Ok(());
            };
            while bytes > 0 {
                let drain = || Ok(splice(&pipe.0, None, to, None, bytes, FLAGS)?);
                let Ok(sent @ 1..) = to.async_io(Interest::WRITABLE, drain).await else {
                    return Ok(());
                };
                bytes -= sent;
            }
            self.keep_pipe(pipe);
        }
    }

    fn take_pipe(&self) -> io::Result<(PipeReader, PipeWriter)> {
        if let Some(pipe) = lock(&self.pipes).pop() {
            return Ok(pipe);
        }
        let pipe = io::pipe()?;
        // A user who has reached the kernel's limit gets a smaller pipe, which works too.
        let _ = fcntl(&pipe.0, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES as i32));
        Ok(pipe)
    }

    fn keep_pipe(&self, pipe: (PipeReader, PipeWriter)) {
        let mut pipes = lock(&self.pipes);
        if pipes.len() < UNUSED_PIPES_MAX {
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

async fn return_datagrams(
    from: Arc<UdpSocket>,
    port: Weak<UdpSocket>,
    caller: SocketAddr,
) -> io::Result<()> {
    loop {
        timeout(UDP_IDLE_MAX, from.readable()).await??;
        let mut datagram = Vec::with_capacity(UDP_BYTES_MAX);
        match from.try_recv_buf(&mut datagram) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            received => received?,
        };
        port.upgrade().ok_or(ErrorKind::NotConnected)?.send_to(&datagram, caller).await?;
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
        when_full: WhenFull::Wait,
        tasks: TaskTracker::new(),
        shutdown: CancellationToken::new(),
    };
    Ok(tokio::spawn(listener.run(move |socket, source| {
        let kept = SockRef::from(&socket)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_TIME));
        let served = kept.map(|()| serve(socket, source));
        async { Ok(served?.await?) }
    })))
}

/// The address that an instance may see of a client. No client can pose as an instance.
pub(crate) fn outside_client(range: AddressRange, client: IpAddr) -> Option<Ipv4Addr> {
    match client.to_canonical() {
        IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_unspecified() && !range.contains(ip) => {
            Some(ip)
        }
        _ => None,
    }
}

/// With a `client`, the router of the target's node makes the last step from that address.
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

/// Makes the end of a connection an error for the other side.
fn reset(socket: &TcpStream) {
    // This option cannot fail for a socket.
    let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}
