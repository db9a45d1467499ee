//! The router's control protocol. Each connection starts with a request and its response, which may
//! include a file descriptor. A router can be older than the daemon, so messages may only be added,
//! never changed.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_helper::channel::{Channel, Connection};
use conduct_helper::socket::SocketKind;
use conduct_model::InstanceId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::plan::{Plan, Setup};

pub(crate) const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Timeout for requests to the router. Generous, because a busy machine may be starting many
/// instances.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A request to the router. Every response is a `Result` with a human-readable error.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Request {
    /// Applies the desired network state. The router responds once the new nftables rules are
    /// loaded into the kernel. The attached file is the binary that the relay should run.
    ///
    /// Each further message on this connection is a `PlanDelta` from the connection's previous
    /// plan, and gets the same kind of response.
    Apply(Box<(Setup, Plan)>),
    /// Attaches an instance to the container network. The instance's shim sends this after creating
    /// its network namespace.
    Attach(InstanceId),
    /// Requests a TCP socket in an instance's network namespace.
    Socket(InstanceId),
    /// Restricts this connection to requesting sockets. From now on, the router responds to each
    /// `null` message with a new TCP socket in the container network, and accepts nothing else.
    /// This makes it safe to hand the connection to the unprivileged ingress.
    Sockets,
    /// Asks which instance opened a connection that the relay has proxied. The fields are the
    /// connection's source and destination addresses.
    Client(SocketAddr, SocketAddr),
    /// Asks for the names that a spec has recently failed to resolve.
    FailedLookups(conduct_model::SpecId),
    Status,
    /// A request that never gets a response. The connection stays open until the daemon or the
    /// router exits, which is how the other side detects the exit.
    Watch,
    /// Resets all TCP connections of an instance.
    ResetConnections(InstanceId),
}

/// Paths of the router's files in the node's state directory.
#[derive(Clone)]
pub(crate) struct RouterFiles(pub(crate) PathBuf);

impl RouterFiles {
    /// Locates the directory of the router process's files, which is next to the node's `runs`
    /// directory.
    pub(crate) fn beside(runs: &Path) -> RouterFiles {
        RouterFiles(runs.with_file_name("network"))
    }

    /// Returns the path of the control socket. The router exits when this file is removed.
    pub(crate) fn socket(&self) -> PathBuf {
        self.0.join("router.sock")
    }

    pub(crate) fn key(&self) -> PathBuf {
        self.0.join("wireguard.key")
    }

    pub(crate) fn service_addresses(&self) -> PathBuf {
        self.0.join("service-addresses.json")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.0.join("router.log")
    }

    pub(crate) fn connect(&self) -> io::Result<Channel> {
        Ok(Channel::connect(&self.socket(), SocketKind::Stream)?.with_limit(MESSAGE_BYTES_MAX))
    }

    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> io::Result<(T, Option<OwnedFd>)> {
        exchange(&self.connect()?, request, None).await
    }

    pub(crate) fn request_blocking<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        let connection = Connection::connect(&self.socket(), REQUEST_TIMEOUT)?;
        connection.send(request, None)?;
        connection.receive::<Result<T, String>>()?.0.map_err(io::Error::other)
    }
}

/// Sends a message to the router, and waits for the response.
pub(crate) async fn exchange<T: DeserializeOwned>(
    channel: &Channel,
    message: &impl Serialize,
    file: Option<BorrowedFd<'_>>,
) -> io::Result<(T, Option<OwnedFd>)> {
    let exchange = async {
        channel.send(message, file).await?;
        let (response, socket) = channel.receive::<Result<T, String>>().await?;
        Ok((response.map_err(io::Error::other)?, socket.map(OwnedFd::from)))
    };
    timeout(REQUEST_TIMEOUT, exchange).await?
}

/// Writes an error to stderr, which is redirected to the router's log file.
pub(crate) fn log(error: &io::Error) {
    let _ = writeln!(io::stderr(), "{error}");
}
