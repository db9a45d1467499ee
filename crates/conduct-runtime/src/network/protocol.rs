//! Calls between the daemon and relays. Each is one Unix connection with one request and one response
//! in JSON, and both can carry a TCP socket. A relay can be older than the daemon, so messages are only
//! ever added.

use std::fs::Permissions;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use conduct_model::InstanceId;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::config::RuntimeConfig;
use crate::folder::{Record, RunFolder, Stage};
use crate::network::spec::SERVICES_SOCKET;
use crate::socket;

/// The kernel delivers a message of this size in one piece.
const MESSAGE_BYTES_MAX: usize = 1024;
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
/// Pause after the kernel had no file descriptor left for a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What an instance has connected to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Destination {
    /// The name is in lower case.
    Name { name: String, port: u16 },
    /// An endpoint on a node with a loopback address.
    HostPort(SocketAddr),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ToDaemon {
    /// The response says whether the name exists.
    Resolve(InstanceId, String),
    /// With the caller's socket. The response is a [`Route`].
    Connect(InstanceId, Destination),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Route {
    /// With the socket of the target. The relay copies the bytes, and then closes the call.
    Local,
    /// The daemon copies the bytes, and then closes the call.
    Remote,
    Refused,
}

/// The response has the socket, or else the reason as a text.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ToRelay {
    Connect(u16, Origin),
}

/// Where a connection into an own network seems to come from.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Origin {
    Outside,
    Loopback,
}

pub(super) struct Call(UnixStream);

impl Call {
    pub(super) fn open(path: &Path) -> io::Result<Call> {
        UnixStream::from_std(socket::connect_without_waiting(path)?).map(Call)
    }

    pub(super) async fn accept(listener: &UnixListener) -> Call {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => return Call(stream),
                Err(error) => tracing::warn!(%error, "could not accept a call, trying again"),
            }
            sleep(ACCEPT_PAUSE).await;
        }
    }

    /// Never waits, because the connection has nothing else in its buffer.
    pub(super) fn send(
        &self,
        message: &impl Serialize,
        socket: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let (bytes, socket) = (serde_json::to_vec(message)?, socket.map(|it| it.as_raw_fd()));
        let rights = [ControlMessage::ScmRights(socket.as_slice())];
        sendmsg::<()>(
            self.0.as_raw_fd(),
            &[IoSlice::new(&bytes)],
            &rights,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        Ok(())
    }

    pub(super) async fn receive<T: DeserializeOwned>(
        &self,
    ) -> io::Result<(T, Option<std::net::TcpStream>)> {
        let receive = || {
            let (mut bytes, mut space) = ([0; MESSAGE_BYTES_MAX], nix::cmsg_space!(RawFd));
            let mut parts = [IoSliceMut::new(&mut bytes)];
            let message = recvmsg::<()>(
                self.0.as_raw_fd(),
                &mut parts,
                Some(&mut space),
                MsgFlags::MSG_CMSG_CLOEXEC,
            )?;
            let mut socket = None;
            if let Some(ControlMessageOwned::ScmRights(descriptors)) = message.cmsgs()?.next() {
                for descriptor in descriptors {
                    #[expect(unsafe_code, reason = "nix returns received files as numbers")]
                    // SAFETY: the kernel has just created this descriptor, so nothing else owns it.
                    let file = unsafe { OwnedFd::from_raw_fd(descriptor) };
                    socket = Some(file.into());
                }
            }
            let length = message.bytes;
            Ok((serde_json::from_slice(&bytes[..length])?, socket))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }

    pub(super) async fn closed(mut self) {
        // No more bytes are sent, so any result means the end.
        let _ = self.0.read_u8().await;
    }
}

/// Replaces the socket of an earlier process. Only the daemon's user can connect.
pub(super) fn listen(path: &Path) -> io::Result<UnixListener> {
    if path.exists() {
        std::fs::remove_file(path)?;
    }
    let listener = socket::listen(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Connects to a port of an instance on this node.
pub(crate) async fn connect(
    config: &RuntimeConfig,
    instance: InstanceId,
    port: u16,
    origin: Origin,
) -> io::Result<TcpStream> {
    let folder = RunFolder::for_instance(&config.runs, instance);
    let connect = async {
        let call = match Call::open(&folder.relay_socket()) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return TcpStream::connect((config.host_ip, host_port(&folder, port)?)).await;
            }
            call => call?,
        };
        call.send(&ToRelay::Connect(port, origin), None)?;
        let (why, socket) = call.receive::<String>().await?;
        TcpStream::from_std(socket.ok_or_else(|| io::Error::other(why))?)
    };
    let socket = timeout(CONNECT_TIME_MAX, connect).await??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// In the node's network, all ports but those of its endpoints belong to others.
fn host_port(folder: &RunFolder, port: u16) -> io::Result<u16> {
    let record =
        Record::read(folder).map_err(io::Error::other)?.filter(|_| !folder.exit().exists());
    let Some(Record { stage: Stage::Started { ports, .. }, .. }) = record else {
        return Err(io::Error::other("the instance does not run on this node"));
    };
    ports.values().find(|it| it.bind == port).map(|it| it.host).ok_or_else(|| {
        io::Error::other(format!(
            "the instance has no own network, and no endpoint with port {port}"
        ))
    })
}

/// Receives what instances in own networks ask the daemon.
pub struct ServiceListener(UnixListener);

impl ServiceListener {
    pub fn open(state_folder: &Path) -> io::Result<ServiceListener> {
        listen(&state_folder.join(SERVICES_SOCKET)).map(ServiceListener)
    }

    pub async fn accept(&self) -> ServiceCall {
        ServiceCall(Call::accept(&self.0).await)
    }
}

/// If a call is dropped without a response, the relay repeats it.
pub struct ServiceCall(Call);

pub enum ServiceRequest {
    /// Whether the instance knows a service by this name, which is in lower case.
    Resolve(String),
    Connect(Destination, std::net::TcpStream),
}

impl ServiceCall {
    pub async fn request(&self) -> io::Result<(InstanceId, ServiceRequest)> {
        match self.0.receive().await? {
            (ToDaemon::Resolve(caller, name), _) => Ok((caller, ServiceRequest::Resolve(name))),
            (ToDaemon::Connect(caller, to), Some(socket)) => {
                Ok((caller, ServiceRequest::Connect(to, socket)))
            }
            (ToDaemon::Connect(..), None) => Err(io::Error::other("the call has no socket")),
        }
    }

    pub fn resolve(self, exists: bool) -> io::Result<()> {
        self.0.send(&exists, None)
    }

    /// The caller's connection is reset.
    pub fn refuse(self) -> io::Result<()> {
        self.0.send(&Route::Refused, None)
    }

    /// Lets the relay join the caller with `target`, and waits for the end of their connection. The
    /// connection does not depend on this process.
    pub async fn hand_over(self, target: TcpStream) -> io::Result<()> {
        self.0.send(&Route::Local, Some(target.as_fd()))?;
        drop(target);
        self.0.closed().await;
        Ok(())
    }

    /// The daemon serves the caller's socket. It counts towards the instance's limit until this call is
    /// dropped.
    pub fn take_over(&self) -> io::Result<()> {
        self.0.send(&Route::Remote, None)
    }
}
