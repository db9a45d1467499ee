//! The relay: the process that carries connections and DNS queries into and out of an own network.
//!
//! A socket belongs to the network of the thread that created it. The main thread is inside and does
//! all work. A second thread stays in the node's network, and only creates sockets.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, PipeReader, PipeWriter, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::time::Duration;

use conduct_listener::dns::{self, Transport};
use conduct_listener::{Listener, WhenFull, bind};
use hickory_proto::op::{Message, ResponseCode};
use nix::fcntl::{FcntlArg, SpliceFFlags, fcntl, splice};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::{getegid, geteuid};
use serde::de::DeserializeOwned;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket, UnixListener};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::folder::{RunFolder, read_json};
use crate::isolation::enter_user_namespace;
use crate::network::names::{Names, name_servers, queried_name, response};
use crate::network::protocol::{
    CONNECT_TIME_MAX, Call, Destination, Origin, Route, ToDaemon, ToRelay, listen,
};
use crate::network::spec::{
    CALLER_IP, DNS_PORT, DOMAIN, INSTANCE_IP, NODE_IP, NetworkSpec, RELAY_PORT, RESOLV_CONF,
    read_node_file,
};
use crate::processes::{INSTANCE_OOM_SCORE, RELAY_NAME};
use crate::protocol::ShimSpec;

/// Connections to one host port, and from the instance to all services. More wait in the kernel.
const INCOMING_CONNECTIONS_MAX: usize = 16_384;
const OUTGOING_CONNECTIONS_MAX: usize = 2048;

/// Callers of one UDP port, and how long one is remembered after the last response.
const UDP_CALLERS_MAX: usize = 1024;
const UDP_IDLE_MAX: Duration = Duration::from_secs(60);
const UDP_BYTES_MAX: usize = 65_536;

/// How long a connection waits for a daemon that restarts.
const DAEMON_TIME_MAX: Duration = Duration::from_secs(30);
const DAEMON_PAUSE: Duration = Duration::from_millis(50);
const NAME_SERVER_TIME_MAX: Duration = Duration::from_secs(2);
/// Time to deliver what the instance has sent before its end.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(2);
/// Silence after which the kernel checks that a caller still exists.
const KEEP_ALIVE_TIME: Duration = Duration::from_secs(60);

const PIPE_BYTES: usize = 256 * 1024;
const UNUSED_PIPES_MAX: usize = 2;

/// Standard input is a connection to the shim. The relay reports its start there, and ends with it.
pub(crate) fn relay_main(folder: PathBuf) -> ExitCode {
    let run = || {
        let mut shim = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let started = Relay::start(&RunFolder::at(folder));
        let report = started.as_ref().map(drop).map_err(ToString::to_string);
        writeln!(shim, "{}", serde_json::to_string(&report)?)?;
        let (runtime, relay) = started?;
        shim.set_nonblocking(true)?;
        runtime.block_on(async {
            tokio::net::UnixStream::from_std(shim)?.read_to_end(&mut Vec::new()).await?;
            relay.shutdown.cancel();
            relay.sending.close();
            Ok::<_, io::Error>(timeout(DRAIN_TIME_MAX, relay.sending.wait()).await?)
        })
    };
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

type SocketOrder = (Domain, Type, oneshot::Sender<io::Result<Socket>>);

struct Relay {
    spec: NetworkSpec,
    node_sockets: mpsc::Sender<SocketOrder>,
    names: Mutex<Names>,
    /// Empty pipes. A connection holds a pipe only while bytes are in it.
    pipes: Mutex<Vec<(PipeReader, PipeWriter)>>,
    /// Connections with bytes of the instance that may not be delivered yet.
    sending: TaskTracker,
    shutdown: CancellationToken,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Relay {
    fn start(folder: &RunFolder) -> io::Result<(Runtime, Arc<Relay>)> {
        let spec: Option<ShimSpec> = read_json(&folder.shim_spec()).map_err(io::Error::other)?;
        let spec = spec.and_then(|it| it.network).ok_or(ErrorKind::NotFound)?;
        nix::sys::prctl::set_name(RELAY_NAME)?;
        // The instance decides how much the relay buffers, so it must not have the shim's protection.
        let _ = fs::write("/proc/self/oom_score_adj", INSTANCE_OOM_SCORE.to_string());
        let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
        if !geteuid().is_root() {
            enter_user_namespace()?;
        }
        let (node_sockets, orders) = mpsc::channel::<SocketOrder>();
        std::thread::Builder::new().spawn(move || {
            for (domain, kind, reply) in orders {
                // Fails only if the connection was given up.
                let _ = reply.send(Socket::new(domain, kind.nonblocking(), None));
            }
        })?;
        let relay = Arc::new(Relay {
            spec,
            node_sockets,
            names: Mutex::default(),
            pipes: Mutex::default(),
            sending: TaskTracker::new(),
            shutdown: CancellationToken::new(),
        });
        // Its tasks begin to run when the caller runs it, and so inside.
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let entered = runtime.enter();
        relay.open_host_ports()?;
        create_namespace()?;
        relay.open_inside(folder)?;
        drop(entered);
        Ok((runtime, relay))
    }

    fn open_host_ports(self: &Arc<Self>) -> io::Result<()> {
        let failed =
            |port| move |why| io::Error::other(format!("could not open port {port}: {why}"));
        let ip = self.spec.host_ip;
        for ports in self.spec.tcp.iter().copied().filter(|it| it.host != 0) {
            let serve = move |relay: Arc<Relay>, caller| relay.serve_incoming(caller, ports.bind);
            self.listen((ip, ports.host).into(), INCOMING_CONNECTIONS_MAX, serve)
                .map_err(failed(ports.host))?;
        }
        for ports in self.spec.udp.iter().filter(|it| it.host != 0) {
            let socket = bind_udp((ip, ports.host).into()).map_err(failed(ports.host))?;
            tokio::spawn(relay_datagrams(Arc::new(socket), ports.bind));
        }
        Ok(())
    }

    fn open_inside(self: &Arc<Self>, folder: &RunFolder) -> io::Result<()> {
        // The namespace has no addresses yet.
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        self.listen(any(RELAY_PORT), OUTGOING_CONNECTIONS_MAX, Relay::serve_outgoing)?;
        let (udp, tcp) = (bind_udp(any(DNS_PORT))?, TcpListener::from_std(bind(any(DNS_PORT))?)?);
        let relay = Arc::clone(self);
        tokio::spawn(dns::serve(udp, tcp, move |query, by| Arc::clone(&relay).answer(query, by)));
        tokio::spawn(serve_daemon(listen(&folder.relay_socket())?));
        Ok(())
    }

    fn listen<F>(
        self: &Arc<Self>,
        address: SocketAddr,
        connections_max: usize,
        serve: impl Fn(Arc<Relay>, TcpStream) -> F + Send + Sync + 'static,
    ) -> io::Result<()>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let listener = Listener {
            socket: TcpListener::from_std(bind(address)?)?,
            connections: Arc::new(Semaphore::new(connections_max)),
            when_full: WhenFull::Wait,
            tasks: TaskTracker::new(),
            shutdown: self.shutdown.clone(),
        };
        let relay = Arc::clone(self);
        tokio::spawn(listener.run(move |socket, _| {
            let served = serve(Arc::clone(&relay), socket);
            async { Ok(served.await?) }
        }));
        Ok(())
    }

    async fn serve_incoming(self: Arc<Self>, caller: TcpStream, port: u16) -> io::Result<()> {
        SockRef::from(&caller)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_TIME))?;
        let program =
            connect_inside(port, Origin::Outside).await.inspect_err(|_| reset(&caller))?;
        self.join(&program, &caller, self.sending.token()).await
    }

    async fn serve_outgoing(self: Arc<Self>, caller: TcpStream) -> io::Result<()> {
        let sending = self.sending.token();
        let called = SockRef::from(&caller).original_dst_v4()?.as_socket_ipv4();
        let called = called.ok_or(ErrorKind::InvalidData)?;
        let (ip, port) = (*called.ip(), called.port());
        // The status service takes this socket for one of the instance: the relay is below its shim.
        if let Some(service) =
            self.spec.node_services.iter().find(|it| ip == NODE_IP && it.port() == port)
        {
            let target = self.connect_on_node(*service).await.inspect_err(|_| reset(&caller))?;
            return self.join(&caller, &target, sending).await;
        }
        let name = lock(&self.names).name_of(ip);
        let destination = name
            .map_or(Destination::HostPort(called.into()), |name| Destination::Name { name, port });
        let request = ToDaemon::Connect(self.spec.instance, destination);
        match self.ask_until_answered(&request, Some(caller.as_fd())).await {
            Ok((_call, (Route::Local, Some(target)))) => {
                self.join(&caller, &TcpStream::from_std(target)?, sending).await?;
            }
            Ok((call, (Route::Remote, _))) => {
                drop((caller, sending));
                call.closed().await;
            }
            Ok(_) | Err(_) => reset(&caller),
        }
        Ok(())
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        request: &ToDaemon,
        socket: Option<BorrowedFd<'_>>,
    ) -> io::Result<(Call, (T, Option<std::net::TcpStream>))> {
        let call = Call::open(&self.spec.daemon)?;
        call.send(request, socket)?;
        let response = call.receive().await?;
        Ok((call, response))
    }

    async fn ask_until_answered<T: DeserializeOwned>(
        &self,
        request: &ToDaemon,
        socket: Option<BorrowedFd<'_>>,
    ) -> io::Result<(Call, (T, Option<std::net::TcpStream>))> {
        let ask = async {
            loop {
                if let Ok(answered) = self.ask(request, socket).await {
                    return answered;
                }
                sleep(DAEMON_PAUSE).await;
            }
        };
        Ok(timeout(DAEMON_TIME_MAX, ask).await?)
    }

    async fn node_socket(&self, to: SocketAddr, kind: Type) -> io::Result<Socket> {
        let (reply, socket) = oneshot::channel();
        self.node_sockets.send((Domain::for_address(to), kind, reply)).map_err(io::Error::other)?;
        socket.await.map_err(io::Error::other)?
    }

    async fn connect_on_node(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = TcpSocket::from_std_stream(self.node_socket(to, Type::STREAM).await?.into());
        socket.set_nodelay(true)?;
        timeout(CONNECT_TIME_MAX, socket.connect(to)).await?
    }

    /// Copies in both directions until both have ended.
    async fn join(
        &self,
        inside: &TcpStream,
        other: &TcpStream,
        sending: TaskTrackerToken,
    ) -> io::Result<()> {
        let send = async {
            let _sending = sending;
            self.copy(inside, other).await
        };
        let copied = tokio::try_join!(send, self.copy(other, inside));
        copied.map(drop).inspect_err(|_| [inside, other].into_iter().for_each(reset))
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

/// DNS.
impl Relay {
    async fn answer(self: Arc<Self>, bytes: Vec<u8>, transport: Transport) -> Option<Vec<u8>> {
        let query = Message::from_vec(&bytes).ok()?;
        let name = queried_name(&query)?;
        let found = match self.resolve(&name).await {
            Ok(Some(address)) => Ok(address),
            Ok(None) if name.ends_with(DOMAIN) => Err(ResponseCode::NXDomain),
            Ok(None) => match self.forward(&bytes, transport).await {
                Some(response) => return Some(response),
                None => Err(ResponseCode::ServFail),
            },
            Err(_) => Err(ResponseCode::ServFail),
        };
        response(query, found)
    }

    async fn resolve(&self, name: &str) -> io::Result<Option<Ipv4Addr>> {
        if let Some(address) = lock(&self.names).address_of(name) {
            return Ok(Some(address));
        }
        let request = ToDaemon::Resolve(self.spec.instance, name.to_owned());
        let exists = if name.contains('.') && !name.ends_with(DOMAIN) {
            // This is probably an outside name, which must resolve without the daemon too.
            let answered = timeout(NAME_SERVER_TIME_MAX, self.ask(&request, None)).await;
            matches!(answered, Ok(Ok((_, (true, _)))))
        } else {
            matches!(self.ask_until_answered(&request, None).await?, (_, (true, _)))
        };
        Ok(if exists { lock(&self.names).add(name) } else { None })
    }

    /// Asks the node's name servers from the node's network, so they may be on its loopback.
    async fn forward(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        for server in name_servers(&read_node_file(RESOLV_CONF).ok()?) {
            let asked = self.ask_name_server((server, 53).into(), query, transport);
            if let Ok(Ok(response)) = timeout(NAME_SERVER_TIME_MAX, asked).await {
                return Some(response);
            }
        }
        None
    }

    async fn ask_name_server(
        &self,
        server: SocketAddr,
        query: &[u8],
        transport: Transport,
    ) -> io::Result<Vec<u8>> {
        if transport == Transport::Tcp {
            let mut socket = self.connect_on_node(server).await?;
            dns::write_message(&mut socket, query).await?;
            return dns::read_message(&mut socket).await;
        }
        let socket = UdpSocket::from_std(self.node_socket(server, Type::DGRAM).await?.into())?;
        socket.connect(server).await?;
        socket.send(query).await?;
        let mut response = Vec::with_capacity(dns::DATAGRAM_BYTES_MAX);
        socket.recv_buf(&mut response).await?;
        Ok(response)
    }
}

/// Programs of an instance have no capabilities over this namespace, so they cannot change its rules.
fn create_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let groups =
        if geteuid().is_root() { format!("0 {}", i32::MAX) } else { format!("{0} {0}", getegid()) };
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
    // Fails if the node itself is in a user namespace. Then only ping is missing.
    let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", groups);
    // A link-local address would lead to the node past all rules. Loopback keeps IPv6.
    match fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1") {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        written => written,
    }
}

/// Makes the end of a connection an error for the other side.
fn reset(socket: &TcpStream) {
    // This option cannot fail for a socket.
    let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}

async fn connect_inside(port: u16, origin: Origin) -> io::Result<TcpStream> {
    if [RELAY_PORT, DNS_PORT].contains(&port) {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    let connect = async {
        if origin == Origin::Loopback
            && let Ok(socket) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await
        {
            return Ok(socket);
        }
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        // Otherwise every closed connection would block its source port for a minute.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        socket.bind((CALLER_IP, 0).into())?;
        socket.connect((INSTANCE_IP, port).into()).await
    };
    timeout(CONNECT_TIME_MAX, connect).await?
}

async fn serve_daemon(listener: UnixListener) {
    loop {
        let call = Call::accept(&listener).await;
        // After an error the daemon sees the end of its call.
        tokio::spawn(async move {
            let (ToRelay::Connect(port, origin), _) = call.receive().await?;
            match connect_inside(port, origin).await {
                Ok(socket) => call.send(&"", Some(socket.as_fd())),
                Err(why) => call.send(&why.to_string(), None),
            }
        });
    }
}

fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Each caller gets its own socket inside, by which responses find their way back. A datagram that
/// cannot be delivered is lost, as anywhere else on its way.
async fn relay_datagrams(host: Arc<UdpSocket>, port: u16) {
    let mut callers: BTreeMap<SocketAddr, Weak<UdpSocket>> = BTreeMap::new();
    let mut buffer = vec![0; UDP_BYTES_MAX];
    loop {
        let Ok((length, caller)) = host.recv_from(&mut buffer).await else { continue };
        let inside = callers.get(&caller).and_then(Weak::upgrade).or_else(|| {
            callers.retain(|_, socket| socket.strong_count() > 0);
            let socket = (callers.len() < UDP_CALLERS_MAX).then(|| bind_udp((CALLER_IP, 0).into()));
            let socket = Arc::new(socket?.ok()?);
            callers.insert(caller, Arc::downgrade(&socket));
            tokio::spawn(return_datagrams(Arc::clone(&socket), Arc::clone(&host), caller));
            Some(socket)
        });
        if let Some(inside) = inside {
            let _ = inside.send_to(&buffer[..length], (INSTANCE_IP, port)).await;
        }
    }
}

async fn return_datagrams(
    inside: Arc<UdpSocket>,
    host: Arc<UdpSocket>,
    caller: SocketAddr,
) -> io::Result<()> {
    loop {
        let mut datagram = Vec::with_capacity(UDP_BYTES_MAX);
        timeout(UDP_IDLE_MAX, inside.recv_buf(&mut datagram)).await??;
        host.send_to(&datagram, caller).await?;
    }
}
