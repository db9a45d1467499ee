//! Calls to the router. Each is one Unix connection with one request and one response: four bytes of
//! length, which can carry a socket, and JSON. A router can be older than the daemon, so messages are
//! only ever added.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conduct_helper::socket;
use conduct_model::InstanceId;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::plan::{Plan, Setup};

const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// A busy machine that starts many instances needs this long.
const CALL_TIME_MAX: Duration = Duration::from_secs(60);

/// Each response is a `Result` with a reason for people.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Request {
    /// Answered when the kernel has the new rules.
    Apply(Box<(Setup, Plan)>),
    /// From a shim that has created its namespace.
    Attach(InstanceId),
    /// A TCP socket in the namespace of an instance.
    Socket(InstanceId),
    /// From now on each byte is answered with a TCP socket in the router's namespace. Nothing else can be
    /// asked, so the ingress may have this call.
    Sockets,
    /// The instance for which the router has connected from the first address to the second.
    Caller(SocketAddr, SocketAddr),
    Status,
    /// Never answered. The daemon sees the end of the router, and the router that of the daemon.
    Watch,
    /// Resets all TCP connections of an instance.
    ResetConnections(InstanceId),
}

/// The files of a node's network, in its state folder.
#[derive(Clone)]
pub(crate) struct Files(pub(crate) PathBuf);

impl Files {
    /// The folder is next to that of the runs.
    pub(crate) fn beside(runs: &Path) -> Files {
        Files(runs.with_file_name("network"))
    }

    /// The router ends when this file is gone.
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

    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> io::Result<(T, Option<OwnedFd>)> {
        let ask = async {
            let mut call = Call::open(self)?;
            call.send(request, None).await?;
            let (response, socket) = call.receive::<Result<T, String>>().await?;
            Ok((response.map_err(io::Error::other)?, socket))
        };
        timeout(CALL_TIME_MAX, ask).await?
    }

    pub(crate) fn ask_blocking<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        let (mut stream, body) = (socket::connect(&self.socket())?, serde_json::to_vec(request)?);
        stream.set_read_timeout(Some(CALL_TIME_MAX))?;
        stream.write_all(&[&(body.len() as u32).to_be_bytes(), body.as_slice()].concat())?;
        stream.read_exact(&mut [0; 4])?;
        serde_json::from_reader::<_, Result<T, String>>(stream)?.map_err(io::Error::other)
    }
}

pub(crate) struct Call(pub(crate) UnixStream);

impl Call {
    pub(crate) fn open(files: &Files) -> io::Result<Call> {
        UnixStream::from_std(socket::connect_without_waiting(&files.socket())?).map(Call)
    }

    pub(crate) async fn send(
        &mut self,
        message: &impl Serialize,
        socket: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let (body, socket) = (serde_json::to_vec(message)?, socket.map(|it| it.as_raw_fd()));
        let length = (body.len() as u32).to_be_bytes();
        // This never waits, because the connection has nothing else in its buffer.
        let (parts, rights) =
            ([IoSlice::new(&length)], [ControlMessage::ScmRights(socket.as_slice())]);
        sendmsg::<()>(self.0.as_raw_fd(), &parts, &rights, MsgFlags::MSG_NOSIGNAL, None)?;
        self.0.write_all(&body).await
    }

    pub(crate) async fn receive<T: DeserializeOwned>(
        &mut self,
    ) -> io::Result<(T, Option<OwnedFd>)> {
        let receive_length = || {
            let (mut length, mut space) = ([0; 4], nix::cmsg_space!(RawFd));
            let (mut parts, flags) = ([IoSliceMut::new(&mut length)], MsgFlags::MSG_CMSG_CLOEXEC);
            let message = recvmsg::<()>(self.0.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
            let mut socket = None;
            if let Some(ControlMessageOwned::ScmRights(descriptors)) = message.cmsgs()?.next() {
                for descriptor in descriptors {
                    #[expect(unsafe_code, reason = "nix returns received files as numbers")]
                    // SAFETY: the kernel has just created this descriptor, so nothing else owns it.
                    let file = unsafe { OwnedFd::from_raw_fd(descriptor) };
                    socket = Some(file);
                }
            }
            match message.bytes {
                4 => Ok((u32::from_be_bytes(length) as usize, socket)),
                _ => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the router has ended")),
            }
        };
        let (length, socket) = self.0.async_io(Interest::READABLE, receive_length).await?;
        let mut body = vec![0; length.min(MESSAGE_BYTES_MAX)];
        self.0.read_exact(&mut body).await?;
        Ok((serde_json::from_slice(&body)?, socket))
    }

    pub(crate) async fn closed(mut self) {
        // No more bytes are sent, so any result means the end.
        let _ = self.0.read_u8().await;
    }
}
