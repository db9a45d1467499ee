//! Accepts, opens and splices the TCP connections that are proxied in user space.

use std::io::{self, ErrorKind, PipeReader, PipeWriter};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use conduct_io::listener::{Listener, OverflowPolicy};
use conduct_io::tasks::{lock, spawn_once};
use conduct_model::{AddressRange, Subnet};
use nix::fcntl::{FcntlArg, SpliceFFlags, fcntl, splice};
use socket2::{SockRef, Socket, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::plan::ENTRY_PORT;

pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent connections per port. Further ones wait in the listen backlog.
pub(crate) const CONNECTIONS_MAX: usize = 4096;
/// Idle time after which the kernel starts sending TCP keepalive probes.
pub(crate) const KEEP_ALIVE_TIME: Duration = Duration::from_secs(60);
const PIPE_BYTES: usize = 128 * 1024;
const IDLE_PIPES_MAX: usize = 2;

/// Pool of empty pipes for `splice`. A connection only holds a pipe while it contains data.
static IDLE_PIPES: Mutex<Vec<(PipeReader, PipeWriter)>> = Mutex::new(Vec::new());

/// Accepts connections until the returned task is aborted. They continue in `tasks` after that.
pub(crate) fn listen<F>(
    socket: std::net::TcpListener,
    connections_max: usize,
    tasks: TaskTracker,
    serve: impl Fn(TcpStream, SocketAddr) -> F + Send + Sync + 'static,
) -> io::Result<JoinHandle<()>>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let listener = Listener {
        socket: TcpListener::from_std(socket)?,
        connections_max,
        overflow_policy: OverflowPolicy::Wait,
        tasks,
        shutdown: CancellationToken::new(),
    };

    Ok(spawn_once(
        "listener",
        listener.run(move |socket, source| {
            let keepalive = SockRef::from(&socket)
                .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_TIME));
            let connection = keepalive.map(|()| serve(socket, source));
            async { Ok(connection?.await?) }
        }),
    ))
}

/// Aborts a listener's task, and waits until it has closed its socket.
pub(crate) async fn close_listener(task: JoinHandle<()>) {
    task.abort();
    // The result only reports that the task was aborted.
    let _ = task.await;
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

/// Connects to `target`. If `client` is given, the connection goes through the relay on the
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
pub(crate) fn reset_on_close(socket: &TcpStream) {
    // Setting `SO_LINGER` cannot fail on a valid socket.
    let _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}

/// Copies data between two streams until both directions are closed.
pub(crate) async fn copy_bidirectional(one: &TcpStream, other: &TcpStream) -> io::Result<()> {
    let copied = tokio::try_join!(copy_and_close(one, other), copy_and_close(other, one));
    copied.map(drop).inspect_err(|_| [one, other].into_iter().for_each(reset_on_close))
}

async fn copy_and_close(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    copy(from, to).await?;
    // The receiver may have closed already.
    let _ = SockRef::from(to).shutdown(Shutdown::Write);
    Ok(())
}

/// Copies data in one direction with `splice`, so it never enters user space. A closed receiver
/// is not an error: the opposite direction still delivers its remaining data and then finishes.
pub(crate) async fn copy(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    const FLAGS: SpliceFFlags = SpliceFFlags::SPLICE_F_NONBLOCK;
    loop {
        let fill = || {
            let pipe = take_pipe()?;
            match splice(from, None, &pipe.1, None, PIPE_BYTES, FLAGS) {
                Ok(bytes @ 1..) => Ok(Some((pipe, bytes))),
                eof_or_error => {
                    recycle_pipe(pipe);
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
        recycle_pipe(pipe);
    }
}

fn take_pipe() -> io::Result<(PipeReader, PipeWriter)> {
    if let Some(pipe) = lock(&IDLE_PIPES).pop() {
        return Ok(pipe);
    }
    let pipe = io::pipe()?;
    // Resizing fails once the user has reached the kernel's pipe limit. A smaller pipe works
    // too.
    let _ = fcntl(&pipe.0, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES as i32));
    Ok(pipe)
}

fn recycle_pipe(pipe: (PipeReader, PipeWriter)) {
    let mut pipes = lock(&IDLE_PIPES);
    if pipes.len() < IDLE_PIPES_MAX {
        pipes.push(pipe);
    }
}
