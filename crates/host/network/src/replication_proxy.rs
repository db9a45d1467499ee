//! Carries DRBD connections between the host and the tunnel, along the path that `replication`
//! describes. This runs in the router rather than in the relay, so that replication survives a
//! crash of the relay. It reads only the replica ID that starts a connection.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use conduct_io::listener::bind;
use conduct_model::Transport;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::directory::Directory;
use crate::namespace::{HostThread, new_socket};
use crate::plan::REPLICATION_PORT;
use crate::protocol::log;
use crate::replication::{ReplicaEndpoint, ReplicationPath};
use crate::tcp::{CONNECT_TIMEOUT, CONNECTIONS_MAX, connect_as, copy, listen, reset_on_close};

const REPLICATION_CLOSE_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct ReplicationProxy {
    directory: watch::Receiver<Arc<Directory>>,
    host: HostThread,
}

impl ReplicationProxy {
    /// Starts to accept connections from other nodes to this node's replicas.
    pub(crate) fn start(
        directory: watch::Receiver<Arc<Directory>>,
        host: HostThread,
    ) -> io::Result<ReplicationProxy> {
        let socket = bind((directory.borrow().setup.subnet.gateway(), REPLICATION_PORT).into())?;
        let proxy = ReplicationProxy { directory, host };
        let server = proxy.clone();
        let serve = move |tunnel, source| server.clone().serve_peer(tunnel, source);
        listen(socket, CONNECTIONS_MAX, TaskTracker::new(), serve)?;
        Ok(proxy)
    }

    /// Accepts connections from a local replica to its peer, until the returned task is aborted.
    pub(crate) async fn open_port(&self, own: ReplicaEndpoint) -> io::Result<JoinHandle<()>> {
        let socket = self.host.run(move || bind(own.relay())).await?;
        let server = self.clone();
        let serve = move |device, _| server.clone().serve_device(device, own);
        listen(socket, CONNECTIONS_MAX, TaskTracker::new(), serve)
    }

    async fn serve_peer(self, mut tunnel: TcpStream, source: SocketAddr) -> io::Result<()> {
        let own = ReplicaEndpoint(timeout(CONNECT_TIMEOUT, tunnel.read_u64()).await??);
        if self.path_of(own)?.other_subnet.gateway() != source.ip() {
            return Err(ErrorKind::PermissionDenied.into());
        }

        // A lingering socket would keep the tunnel and its port in use for minutes after a crash.
        reset_on_close(&tunnel);
        let socket = self.host.run(move || new_socket(Transport::Tcp, own.device())).await?;
        let device = connect_as(socket, own.device(), None).await?;
        self.proxy_replication(device, tunnel).await
    }

    async fn serve_device(self, device: TcpStream, own: ReplicaEndpoint) -> io::Result<()> {
        let tunnel = self.connect_to_peer(own).await.inspect_err(|_| reset_on_close(&device))?;
        self.proxy_replication(device, tunnel).await
    }

    async fn connect_to_peer(&self, own: ReplicaEndpoint) -> io::Result<TcpStream> {
        let path = self.path_of(own)?;
        let target = (path.other_subnet.gateway(), REPLICATION_PORT).into();
        let connect = connect_as(new_socket(Transport::Tcp, target)?, target, None);
        let mut tunnel = timeout(CONNECT_TIMEOUT, connect).await??;
        reset_on_close(&tunnel);
        tunnel.write_u64(path.other.id()).await?;
        Ok(tunnel)
    }

    fn path_of(&self, own: ReplicaEndpoint) -> io::Result<ReplicationPath> {
        let paths = &self.directory.borrow().plan.replication;
        Ok(*paths.iter().find(|path| path.own == own).ok_or(ErrorKind::NotFound)?)
    }

    /// Relays a DRBD connection, and delays the news that its peer has closed it. DRBD suspends I/O at
    /// that moment, and version 8.4 never completes a flush that is in flight then. During the delay,
    /// such flushes finish, and their writers block on their next write.
    async fn proxy_replication(&self, device: TcpStream, tunnel: TcpStream) -> io::Result<()> {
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
            result = copy(&device, &tunnel) => result,
            result = copy(&tunnel, &device) => result,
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
        self.host.spawn(command).await.map_err(|error| {
            io::Error::other(format!("could not start the holder of a replication socket: {error}"))
        })
    }
}
