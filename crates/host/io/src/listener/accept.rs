//! TCP listeners with connection limits.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::pool::{Permit, Pool, PoolLimits, Source};
use crate::tasks::supervised;

/// An error that terminated a connection. It is only logged, because the client can no longer be
/// notified.
pub type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// Size of the listen backlog, which also queues clients while the daemon is being upgraded.
const BACKLOG_CONNECTIONS: i32 = 1024;
/// Delay before retrying `accept` after an error such as file descriptor exhaustion.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum unsent bytes that the kernel buffers for a slow client, excluding data in flight
/// (`TCP_NOTSENT_LOWAT`).
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// Maximum number of 503 responses being sent concurrently to clients that exceed the connection
/// limit. Further connections are closed without a response.
const REJECTIONS_MAX: usize = 64;
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
const REJECTED_REQUEST_BYTES_MAX: u64 = 16 * 1024;
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\n\
    content-type: text/plain; charset=UTF-8\r\nretry-after: 1\r\nconnection: close\r\n\
    content-length: 31\r\n\r\nthere are too many connections\n";

/// Binds a non-blocking TCP listener with `SO_REUSEADDR`, so that the address can be reused
/// immediately after it is closed.
pub fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG_CONNECTIONS)?;
    Ok(socket.into())
}

/// A TCP listener that accepts a limited number of concurrent connections until shutdown.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    pub connections_max: usize,
    pub overflow_policy: OverflowPolicy,
    /// Tracks the tasks that serve accepted connections.
    pub tasks: TaskTracker,
    pub shutdown: CancellationToken,
}

/// How a listener handles new clients once it reaches its connection limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OverflowPolicy {
    /// Leave new connections waiting in the listen backlog.
    Wait,
    /// Close a connection of the client IP that has the most, or else respond with HTTP 503. One
    /// client IP can have half of the connections.
    Reject,
    /// Like `Reject`, but closes the connection without a response.
    Close,
}

impl Listener {
    /// Accepts TCP connections and calls `serve` for each one.
    pub async fn run<F>(self, serve: impl Fn(TcpStream, SocketAddr) -> F)
    where
        F: Future<Output = Result<(), ConnectionError>> + Send + 'static,
    {
        let rejections = Arc::new(Semaphore::new(REJECTIONS_MAX));
        let slots = self.connections_max;
        let connections = Pool::new(PoolLimits { slots, share: slots.div_ceil(2), reserve: 0 });

        let accept_all = || async {
            loop {
                let (socket, client, permit) = self.accept(&connections).await;
                if let Err(error) = configure(&socket) {
                    tracing::debug!(%error, %client, "connection closed before it was served");
                } else if let Some(permit) = permit {
                    let served = serve(socket, client);
                    self.tasks.spawn(async move {
                        if let Some(Err(error)) = permit.run(served).await {
                            tracing::debug!(error, %client, "connection ended early");
                        }
                    });
                } else if self.overflow_policy == OverflowPolicy::Reject
                    && let Ok(permit) = Arc::clone(&rejections).try_acquire_owned()
                {
                    self.tasks.spawn(async move {
                        // Best effort: a failure cannot be reported to the client.
                        let _ = timeout(REJECTION_TIMEOUT, reject(socket)).await;
                        drop(permit);
                    });
                }
            }
        };

        self.shutdown.run_until_cancelled(supervised("listener", accept_all)).await;
    }

    /// Accepts the next connection. Also returns a permit that counts it toward the connection
    /// limit. If the limit is reached, the permit is `None` and the connection must be rejected.
    async fn accept(&self, connections: &Pool) -> (TcpStream, SocketAddr, Option<Permit>) {
        match self.overflow_policy {
            OverflowPolicy::Wait => {
                let permit = connections.acquire(&Source::Trusted).await;
                let (socket, client) = accept(&self.socket).await;
                (socket, client, Some(permit))
            }
            OverflowPolicy::Reject | OverflowPolicy::Close => {
                let (socket, client) = accept(&self.socket).await;
                (socket, client, connections.displace(&Source::stranger(client.ip())))
            }
        }
    }
}

/// Accepts the next connection, retrying indefinitely on errors.
pub async fn accept(socket: &TcpListener) -> (TcpStream, SocketAddr) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    loop {
        match socket.accept().await {
            Ok(accepted) => return accepted,
            // The client disconnected before the connection was accepted.
            Err(error)
                if matches!(
                    error.kind(),
                    ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
                ) => {}
            Err(error) => {
                tracing::warn!(%error, "could not accept connections, trying again");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

fn configure(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}

async fn reject(mut socket: TcpStream) -> io::Result<()> {
    socket.write_all(TOO_MANY_CONNECTIONS).await?;
    socket.shutdown().await?;
    // Drain the request. Closing a socket with unread data resets the connection, and the client
    // would lose the response.
    let mut request = socket.take(REJECTED_REQUEST_BYTES_MAX);
    tokio::io::copy(&mut request, &mut tokio::io::sink()).await?;
    Ok(())
}
