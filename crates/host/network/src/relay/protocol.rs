//! Messages between the router and the relay. After an upgrade the router is older than the relay,
//! so a relay must keep working with the messages of earlier versions.

use std::net::SocketAddr;

use conduct_model::Transport;
use serde::{Deserialize, Serialize};

use crate::directory::{DirectoryDelta, Port};

/// A group of sockets that the router opens and the relay serves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Listener {
    /// A UDP socket and a TCP listener.
    Dns,
    /// The TCP listener for external connections that arrive through an ingress or another node.
    Entry,
    /// An NFLOG socket for SYN packets, a transparent UDP socket and a raw ICMPv6 socket.
    Ipv6,
    Port(Port),
}

/// A request from the router, on the relay's stdin. The relay responds once it has taken effect,
/// with `null` unless noted otherwise.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RelayRequest {
    /// Updates the relay's directory, which is initially empty.
    Update(Box<DirectoryDelta>),
    /// Carries a socket for the next `Open`.
    Socket,
    Open(Listener),
    /// Closes a listener and its UDP flows. Established TCP connections stay open.
    Close(Listener),
    /// Asks for the IP address of the instance behind a connection that the relay has opened. The
    /// fields are the connection's source and destination addresses.
    FindClient(SocketAddr, SocketAddr),
    /// Asks for the names that a spec has recently failed to resolve.
    FailedLookups(conduct_model::SpecId),
    /// Checks that the relay still responds.
    Ping,
    /// Makes the relay exit when its last connection has closed.
    Drain,
}

/// A request from the relay, on its stdout, for something that it cannot open itself. The router
/// responds to the requests in order, with a `Result` and a file descriptor.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FileRequest {
    /// A socket in the container network, optionally bound to another machine's address.
    Socket(Transport, Option<SocketAddr>),
    /// The current text of the host's `resolv.conf`.
    ResolvConf,
}
