//! The relay, a confined child process of the router. It serves DNS, forwarded ports and outbound
//! IPv6, so the router does not read what containers and their clients send there.
//!
//! The router owns the listening sockets, where new clients wait while the relay restarts. After an
//! upgrade it starts a relay from the new binary, and the old one exits when its last TCP
//! connection has closed. `supervisor` runs in the router; `worker` is the relay's entry point.

mod context;
mod dns;
mod forward;
mod ipv6;
mod lookups;
mod protocol;
mod supervisor;
mod worker;

pub use dns::name_servers;
pub(crate) use protocol::Listener;
pub(crate) use supervisor::Supervisor;
pub use worker::{RELAY_NAME, relay_main};
