//! Carries DRBD connections between the host and the tunnel, along the path that `replication`
//! describes. This runs in the router rather than in the relay, so that replication survives a
//! crash of the relay. It reads only the replica ID that starts a connection.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use conduct_io::listener::bind;
use conduct_model::Transport;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::directory::Directory;
use crate::namespace::{HostThread, new_socket};
use crate::plan::REPLICATION_PORT;
use crate::replication::{ReplicaEndpoint, ReplicationPath};
use crate::tcp::{CONNECT_TIMEOUT, CONNECTIONS_MAX, connect_as, copy, listen, reset_on_close};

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
        relay(device, tunnel).await
    }

    async fn serve_device(self, device: TcpStream, own: ReplicaEndpoint) -> io::Result<()> {
        let tunnel = self.connect_to_peer(own).await.inspect_err(|_| reset_on_close(&device))?;
        relay(device, tunnel).await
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
}

async fn relay(device: TcpStream, tunnel: TcpStream) -> io::Result<()> {
    tokio::select! {
        result = copy(&device, &tunnel) => result,
        result = copy(&tunnel, &device) => result,
    }
}
