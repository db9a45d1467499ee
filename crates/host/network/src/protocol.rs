//! Calls to the router. Each is one connection with one request and one response, which can carry a
//! socket. A router can be older than the daemon, so messages are only ever added.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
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
    /// The router responds to each following `null` with a TCP socket in its namespace. The connection
    /// accepts no other request, so it can be passed to the ingress.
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

    pub(crate) fn connect(&self) -> io::Result<Channel> {
        Ok(Channel::connect(&self.socket(), SocketKind::Stream)?.with_limit(MESSAGE_BYTES_MAX))
    }

    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        request: &Request,
    ) -> io::Result<(T, Option<OwnedFd>)> {
        let ask = async {
            let call = self.connect()?;
            call.send(request, None).await?;
            let (response, socket) = call.receive::<Result<T, String>>().await?;
            Ok((response.map_err(io::Error::other)?, socket.map(OwnedFd::from)))
        };
        timeout(CALL_TIME_MAX, ask).await?
    }

    pub(crate) fn ask_blocking<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        let call = Connection::connect(&self.socket(), CALL_TIME_MAX)?;
        call.send(request, None)?;
        call.receive::<Result<T, String>>()?.0.map_err(io::Error::other)
    }
}
