//! Sockets and TLS between nodes.
//!
//! One QUIC endpoint per node carries all messages: datagrams (probes, gossip), frames on an ordered
//! stream per peer (sync, commands), requests, archives on connections of their own that yield to
//! probes, and the one exchange that a machine without certificate may have: asking for one.
//! Byte streams of applications use TCP on the same port number, or QUIC where that is closed.
//! The key of a certificate *is* the node, so the `from` of a [`NetEvent`] is proven.
//!
//! Bytes come in with the name of their sender and go out to a name. What they mean is decided by
//! the callers.

mod admission;
mod archives;
mod congestion;
mod error;
mod identity;
mod join;
mod net;
mod paths;
mod socket;
mod streams;
mod tls;

use std::pin::Pin;

pub use admission::{Admitted, Sender};
pub use archives::{ArchiveBytes, ArchiveReader, ArchiveSource};
pub use error::NetError;
pub use identity::{Authority, CertificateRequest, Identity, Validity, is_core, requesting_node};
pub use join::{JoinHandler, join};
pub use net::{Config, LinkState, Net, NetEvent, RequestHandler};
pub use paths::OtherAddresses;
#[doc(hidden)]
pub use paths::fuzz_relay;
pub use streams::{IncomingStream, PeerStream, open_stream_as};

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
