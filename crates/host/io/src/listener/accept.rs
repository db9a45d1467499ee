//! Listening sockets, and how many connections they have at a time.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::tasks::supervised;

/// Why a connection ended early. Only logged: nobody is left who could be told.
pub type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// Callers that the kernel lets wait, also while a new version of the program replaces this one.
const BACKLOG_CONNECTIONS: i32 = 1024;
/// Pause after the kernel had no file descriptor left for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// What the kernel buffers for a caller that does not read, besides what is in flight.
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Callers that are told at a time that there are too many connections. More are closed silently.
const REFUSALS_MAX: usize = 64;
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(1);
const REFUSED_REQUEST_BYTES_MAX: u64 = 16 * 1024;
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\
    content-type: text/plain; charset=UTF-8\r\nretry-after: 1\r\nconnection: close\r\n\
    content-length: 31\r\n\r\nthere are too many connections\n";

/// Opens a socket that listens at `address`. The address can be used again as soon as it is closed.
pub fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG_CONNECTIONS)?;
    Ok(socket.into())
}

/// Accepts connections until the shutdown begins.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    /// One permit per connection. Listeners that share it have one limit together.
    pub connections: Arc<Semaphore>,
    pub when_full: WhenFull,
    /// Connections run as tasks of this tracker.
    pub tasks: TaskTracker,
    pub shutdown: CancellationToken,
}

/// What happens to callers beyond the limit of connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhenFull {
    /// They wait in the kernel's queue.
    Wait,
    /// They get the HTTP status 503. So does an address that has more connections than are free: one
    /// address gets half of all, and leaves the rest to others.
    Refuse,
}

/// The number of connections from each address.
#[derive(Clone, Default)]
struct Callers(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

/// Counts as a connection of its address until it is dropped.
struct Share(Callers, IpAddr);

impl Callers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admit(&self, caller: IpAddr, free: usize) -> Option<Share> {
        // One machine can use all addresses of its IPv6 network.
        let caller = match caller.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip => ip,
        };
        let mut counts = self.lock();
        (counts.get(&caller).copied().unwrap_or(0) <= free).then(|| {
            *counts.entry(caller).or_default() += 1;
            Share(self.clone(), caller)
        })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut counts = self.0.lock();
        if let Some(count @ 2..) = counts.remove(&self.1) {
            counts.insert(self.1, count - 1);
        }
    }
}

impl Listener {
    /// Runs `serve` for every connection.
    pub async fn run<F>(self, serve: impl Fn(TcpStream, SocketAddr) -> F)
    where
        F: Future<Output = Result<(), ConnectionError>> + Send + 'static,
    {
        let refusals = Arc::new(Semaphore::new(REFUSALS_MAX));
        let callers = Callers::default();
        let accept_all = || async {
            loop {
                let (socket, caller, permit) = self.accept(&callers).await;
                if let Err(error) = configure(&socket) {
                    tracing::debug!(%error, %caller, "connection ended before it was served");
                } else if let Some(permit) = permit {
                    let served = serve(socket, caller);
                    self.tasks.spawn(async move {
                        if let Err(error) = served.await {
                            tracing::debug!(error, %caller, "connection ended early");
                        }
                        drop(permit);
                    });
                } else if let Ok(permit) = Arc::clone(&refusals).try_acquire_owned() {
                    self.tasks.spawn(async move {
                        // Nobody is left who could be told that this failed.
                        let _ = timeout(REFUSAL_TIME_MAX, refuse(socket)).await;
                        drop(permit);
                    });
                }
            }
        };
        self.shutdown.run_until_cancelled(supervised("listener", accept_all)).await;
    }

    /// The next connection, with a permit unless it is to be refused.
    async fn accept(
        &self,
        callers: &Callers,
    ) -> (TcpStream, SocketAddr, Option<(OwnedSemaphorePermit, Option<Share>)>) {
        let connections = Arc::clone(&self.connections);
        match self.when_full {
            WhenFull::Wait => {
                let permit = connections.acquire_owned().await;
                let permit = permit.expect("the semaphore of connections is never closed");
                let (socket, caller) = accept(&self.socket).await;
                (socket, caller, Some((permit, None)))
            }
            WhenFull::Refuse => {
                let (socket, caller) = accept(&self.socket).await;
                let share = callers.admit(caller.ip(), connections.available_permits());
                let permit =
                    share.and_then(|it| Some((connections.try_acquire_owned().ok()?, Some(it))));
                (socket, caller, permit)
            }
        }
    }
}

/// Waits for the next connection, however often that fails.
pub async fn accept(socket: &TcpListener) -> (TcpStream, SocketAddr) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    loop {
        match socket.accept().await {
            Ok(accepted) => return accepted,
            // The caller went away before it was accepted.
            Err(error)
                if matches!(
                    error.kind(),
                    ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
                ) => {}
            Err(error) => {
                tracing::warn!(%error, "could not accept connections, trying again");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}

async fn refuse(mut socket: TcpStream) -> io::Result<()> {
    socket.write_all(TOO_MANY_CONNECTIONS).await?;
    socket.shutdown().await?;
    // A socket that is closed with unread bytes resets the connection, and the caller would not
    // see the response.
    let mut request = socket.take(REFUSED_REQUEST_BYTES_MAX);
    tokio::io::copy(&mut request, &mut tokio::io::sink()).await?;
    Ok(())
}
